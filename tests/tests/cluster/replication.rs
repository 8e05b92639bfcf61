//! Tests for reads and writes on three-node and five-node clusters, with and without node failures.

use bytes::Bytes;
use proto::error::detail;
use proto::v1::{ErrorCode, GetRequest, Outcome, PutRequest, ScanItem, ScanRequest};
use rustix::process::Signal;
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};
use tests::process::{
    Cluster, Kvctl, Node, reserve_address, run, run_ok, spawn_kvctl, to_string_lossy,
};
use tests::topology::assert_exit_code;
use tests::{WAIT_TIMEOUT, eventually, random_bytes, try_three_times};
use tonic::{Code, Status};

/// Creates a directory tree of files with varied sizes and with names that contain spaces and
/// non-ASCII characters. Returns the contents of each file, keyed by relative path.
fn create_sample_file_tree(dir: &Path, files: usize) -> BTreeMap<String, Vec<u8>> {
    let mut tree = BTreeMap::new();
    for i in 0..files {
        let len = match i {
            0 => 0,
            1 => 1 << 20,
            _ => (i * 7919) % 9000,
        };
        let name = match i % 4 {
            0 => format!("src/{i}.rs"),
            1 => format!("deep/er/and/deeper/{i}"),
            2 => format!("with space/ü {i}.txt"),
            _ => format!("top{i}"),
        };
        let value = random_bytes(len);
        let path = dir.join(&name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, &value).unwrap();
        tree.insert(name, value);
    }
    tree
}

fn sha256_hex(bytes: &[u8]) -> String {
    proto::format::hex(&Sha256::digest(bytes))
}

#[test]
fn loaded_file_tree_is_readable_while_one_node_is_down() {
    let mut cluster = Cluster::start(3);
    let source = tempfile::tempdir().unwrap();
    let tree = create_sample_file_tree(source.path(), 300);
    let dir = source.path().to_str().unwrap();
    let load = ["load", "--tree", dir];
    let mut cut_off =
        spawn_kvctl(cluster.kvctl_via(0, &[&load[..], &["--parallel", "1"]].concat()));
    let one_of_the_first = tree.keys().nth(2).unwrap();
    eventually("the load to make progress", || {
        run(cluster.kvctl_via(1, &["exists", one_of_the_first])).status.success().then_some(())
    });
    cut_off.kill().unwrap();
    cut_off.wait().unwrap();
    let again = run(cluster.kvctl_via(0, &load));
    assert!(again.status.success() && to_string_lossy(&again.stderr).contains(" unchanged"));
    // Loading a dump into its own keyspace changes nothing, however often it is repeated.
    let dump = run_ok(cluster.kvctl_via(1, &["dump"]));
    for via in [0, 2] {
        run_ok(cluster.kvctl_via(via, &["load", "-"]).stdin(&dump));
    }

    cluster.nodes[1].kill();
    // Read through the third node immediately, before the failure is detected.
    let back = tempfile::tempdir().unwrap();
    run_ok(cluster.kvctl_via(2, &["dump", "--tree", back.path().to_str().unwrap()]));
    for (name, value) in &tree {
        let read = fs::read(back.path().join(name)).unwrap_or_else(|e| panic!("{name}: {e}"));
        assert_eq!(sha256_hex(&read), sha256_hex(value), "{name}");
    }

    // Overwrite some keys while n2 is down, so that it is stale when it returns.
    for name in tree.keys().take(20) {
        run_ok(cluster.kvctl_via(2, &["put", name]).stdin(b"changed while n2 was away"));
    }
    cluster.nodes[1].start();
    cluster.wait_until_up(2, &["n1", "n2", "n3"]);
    let client = cluster.client(2);
    let get_of_all = |name: &String| {
        let request =
            GetRequest { key: name.clone().into_bytes().into(), r: Some(3), ..Default::default() };
        cluster.block_on(async { client.kv().get(request).await })
    };
    // n3 may learn from n1 that n2 is up before it has its own connection to n2.
    eventually("n3 to reach n2", || get_of_all(tree.keys().next()?).ok());
    for name in tree.keys() {
        assert_eq!(get_of_all(name).unwrap().into_inner().siblings.len(), 1, "{name}");
    }
    for name in tree.keys().take(25) {
        eventually("read repair to update n2", || {
            let [one, two] = ["n1", "n2"].map(|on| cluster.read_copy(2, on, name.as_bytes()));
            (two.present && one.digest == two.digest).then_some(())
        });
    }
}

#[test(quick)]
fn two_puts_with_the_same_context_create_siblings_on_every_node() {
    let cluster = Cluster::start(3);
    let context = cluster.dir().join("context");
    let context_arg = format!("@{}", context.display());
    let live = |expected: usize| {
        for on in ["n1", "n2", "n3"] {
            eventually(&format!("{expected} values on {on}"), || {
                let copy = cluster.read_copy(0, on, b"cart");
                let live = copy.copies.iter().filter(|copy| !copy.tombstone).count();
                (live == expected).then_some(())
            });
        }
    };
    run_ok(cluster.kvctl(&["put", "cart", "base"]));
    run_ok(cluster.kvctl(&["get", "cart", "--context-out", context.to_str().unwrap()]));
    run_ok(cluster.kvctl_via(0, &["put", "cart", "one", "--context", &context_arg]));
    run_ok(cluster.kvctl_via(1, &["put", "cart", "two", "--context", &context_arg]));
    live(2);
    let get = run(cluster.kvctl_via(2, &["get", "cart"]));
    assert_eq!(
        (get.status.code(), get.stdout.len()),
        (Some(4), 0),
        "{}",
        to_string_lossy(&get.stderr)
    );

    // The merged context resolves both siblings.
    let joined = run_ok(cluster.kvctl_via(
        2,
        &[
            "get",
            "cart",
            "--sibling",
            "all",
            "-o",
            "json",
            "--context-out",
            context.to_str().unwrap(),
        ],
    ));
    assert_eq!(
        serde_json::from_slice::<serde_json::Value>(&joined).unwrap()["siblings"]
            .as_array()
            .unwrap()
            .len(),
        2
    );
    run_ok(cluster.kvctl_via(2, &["put", "cart", "both", "--context", &context_arg]));
    live(1);
    assert_eq!(run_ok(cluster.kvctl_via(0, &["get", "cart"])), b"both");

    // A delete with the context of one sibling removes only that sibling.
    run_ok(cluster.kvctl_via(1, &["put", "cart", "other", "--blind"]));
    live(2);
    let json = run_ok(cluster.kvctl(&["get", "cart", "-o", "json"]));
    let json: serde_json::Value = serde_json::from_slice(&json).unwrap();
    let both = "Ym90aA=="; // "both"
    let sibling =
        json["siblings"].as_array().unwrap().iter().find(|s| s["value_b64"] == both).unwrap();
    run_ok(cluster.kvctl(&["delete", "cart", "--context", sibling["context"].as_str().unwrap()]));
    live(1);
    assert_eq!(run_ok(cluster.kvctl_via(2, &["get", "cart"])), b"other");
}

#[test]
fn context_returned_by_put_does_not_cover_concurrent_values() {
    let cluster = Cluster::start(3);
    let mine = cluster.dir().join("mine");
    run_ok(cluster.kvctl_via(0, &["put", "k", "strangers", "--blind"]));
    run_ok(
        cluster.kvctl_via(
            0,
            &["put", "k", "mine", "--blind", "--context-out", mine.to_str().unwrap()],
        ),
    );
    let again = format!("@{}", mine.display());
    run_ok(cluster.kvctl_via(1, &["put", "k", "mine again", "--context", &again]));
    let json = run_ok(cluster.kvctl_via(2, &["get", "k", "-o", "json"]));
    let json: serde_json::Value = serde_json::from_slice(&json).unwrap();
    let values: Vec<&str> = json["siblings"]
        .as_array()
        .unwrap()
        .iter()
        .map(|s| s["value_b64"].as_str().unwrap())
        .collect();
    assert_eq!(values.len(), 2, "{values:?}");
    assert!(values.contains(&"c3RyYW5nZXJz") && values.contains(&"bWluZSBhZ2Fpbg=="), "{values:?}");
}

#[test]
fn binary_values_round_trip_through_stdin_and_stdout() {
    let cluster = Cluster::start(3);
    for (i, len) in [0, 1, 4096, 1 << 20].into_iter().enumerate() {
        let value = random_bytes(len);
        let key = format!("k{i}");
        // An empty value must be explicit.
        let put: &[&str] = if len == 0 { &["put", &key, ""] } else { &["put", &key] };
        run_ok(cluster.kvctl_via(i % 3, put).stdin(&value));
        assert!(run_ok(cluster.kvctl_via((i + 1) % 3, &["get", &key])) == value, "{len} bytes");
    }
    let missing = run(cluster.kvctl(&["get", "nothing"]));
    assert_eq!((missing.status.code(), missing.stdout.len()), (Some(3), 0));
    run_ok(cluster.kvctl(&["delete", "k1"]));
    assert_eq!(run(cluster.kvctl_via(2, &["get", "k1"])).status.code(), Some(3));
}

#[test]
fn requests_fail_fast_with_details_when_two_of_three_nodes_are_down() {
    let mut cluster = Cluster::start(3);
    run_ok(cluster.kvctl(&["keyspaces", "create", "strict", "--mode", "strict"]));
    run_ok(cluster.kvctl(&["put", "-k", "strict", "k", "v"]));
    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    for args in [&["get", "-k", "strict", "k"][..], &["put", "-k", "strict", "k", "w", "--blind"]] {
        try_three_times("an error before the timeout", || {
            let started = Instant::now();
            let failed = run(cluster.kvctl_via(0, &[args, &["--timeout", "5s"]].concat()));
            let (error, took) = (to_string_lossy(&failed.stderr), started.elapsed());
            assert!(failed.stdout.is_empty());
            if failed.status.code() == Some(7) || took > Duration::from_secs(6) {
                return Err(format!("after {took:?}: {error}"));
            }
            assert_eq!(failed.status.code(), Some(5), "{error}");
            assert!(
                error.contains("QUORUM_UNMET") && error.contains("n2") && error.contains("n3"),
                "{error}"
            );
            Ok(())
        });
    }
    // Once both nodes are known to be down, a strict put is rejected before anything is written.
    cluster.wait_until_up(0, &["n1"]);
    let client = cluster.client(0);
    let request = PutRequest {
        keyspace: "strict".into(),
        key: "k".into(),
        value: "w".into(),
        ..Default::default()
    };
    let status = cluster.block_on(async { client.kv().put(request).await }).unwrap_err();
    let error = detail(&status).unwrap();
    assert_eq!((error.code(), error.outcome()), (ErrorCode::QuorumUnmet, Outcome::NotApplied));
    // The error details fit in the response headers even for the longest key.
    let request = PutRequest {
        keyspace: "strict".into(),
        key: vec![0; proto::KEY_BYTES_MAX].into(),
        ..Default::default()
    };
    let status = cluster.block_on(async { client.kv().put(request).await }).unwrap_err();
    assert_eq!(detail(&status).map(|it| it.needed), Some(2), "{status:?}");

    // A scan returns partial results only if it allows gaps.
    let scan = |allow_gaps| {
        let request = ScanRequest { keyspace: "strict".into(), allow_gaps, ..Default::default() };
        cluster.block_on(async { client.kv().scan(request).await })
    };
    let page = scan(true).unwrap().into_inner();
    assert_eq!((page.complete, page.missing), (false, vec!["n2".to_owned(), "n3".to_owned()]));
    assert_eq!(detail(&scan(false).unwrap_err()).unwrap().code(), ErrorCode::QuorumUnmet);

    cluster.nodes[1].start();
    cluster.wait_until_up(0, &["n1", "n2"]);
    assert_eq!(run_ok(cluster.kvctl(&["get", "-k", "strict", "k"])).len(), 1);
}

#[test]
fn no_request_fails_while_one_of_three_nodes_restarts() {
    let mut cluster = Cluster::start(3);
    let client = cluster.client(0);
    let mut put_and_get = |i: usize| {
        let key = format!("k{i}");
        let put = PutRequest {
            key: key.clone().into(),
            value: key.clone().into(),
            timeout_ms: 5_000,
            ..Default::default()
        };
        let get = GetRequest { key: key.clone().into(), timeout_ms: 5_000, ..Default::default() };
        cluster.block_on(async {
            client.kv().put(put).await.unwrap_or_else(|e| panic!("put {i}: {e}"));
            let reply = client.kv().get(get).await.unwrap_or_else(|e| panic!("get {i}: {e}"));
            assert_eq!(reply.into_inner().siblings[0].value, key.as_bytes());
        });
        if i == 50 {
            cluster.nodes[1].kill();
        }
        if i == 150 {
            cluster.nodes[1].start();
        }
    };
    (0..250).for_each(&mut put_and_get);
}

#[test]
fn no_request_fails_while_one_node_is_paused() {
    let mut cluster = Cluster::start(3);
    run_ok(cluster.kvctl(&["put", "k", "v"]));
    cluster.nodes[2].signal(Signal::STOP);
    for i in 0..20 {
        let started = Instant::now();
        run_ok(cluster.kvctl_via(i % 2, &["put", &format!("k{i}"), "v"]));
        run_ok(cluster.kvctl_via((i + 1) % 2, &["get", &format!("k{i}")]));
        assert!(started.elapsed() < Duration::from_secs(5), "{:?}", started.elapsed());
    }
    cluster.wait_until_up(0, &["n1", "n2"]);
    cluster.nodes[2].signal(Signal::CONT);
    cluster.wait_until_up(0, &["n1", "n2", "n3"]);
    assert!(cluster.nodes[2].exit_status().is_none());
}

#[test]
fn acknowledged_writes_survive_killing_all_nodes() {
    let mut cluster = Cluster::start(3);
    for i in 0..30 {
        run_ok(cluster.kvctl_via(i % 3, &["put", &format!("k{i}"), &format!("v{i}")]));
    }
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    cluster.nodes.iter_mut().for_each(|node| node.start());
    cluster.wait_until_up(0, &["n1", "n2", "n3"]);
    for i in 0..30 {
        let value = run_ok(cluster.kvctl_via((i + 1) % 3, &["get", &format!("k{i}"), "--r", "3"]));
        assert_eq!(value, format!("v{i}").as_bytes());
    }
    // A new incarnation coordinates under a new actor, and still supersedes the values that it
    // reads.
    run_ok(cluster.kvctl_via(0, &["put", "k0", "after"]));
    assert_eq!(run_ok(cluster.kvctl_via(1, &["get", "k0"])), b"after");
}

#[test]
fn sigterm_causes_a_graceful_shutdown() {
    let mut cluster = Cluster::start(3);
    run_ok(cluster.kvctl(&["put", "k", "v"]));
    for node in &mut cluster.nodes {
        let status = node.stop();
        assert!(status.success(), "{status}: {}", node.log());
    }
    cluster.nodes.iter_mut().for_each(|node| node.start());
    cluster.wait_until_up(2, &["n1", "n2", "n3"]);
    assert_eq!(run_ok(cluster.kvctl(&["get", "k"])), b"v");
}

#[test(quick)]
fn non_replica_node_forwards_puts_and_coordinates_gets() {
    let mut cluster = Cluster::start(5);
    let keys: Vec<String> = (0..25).map(|i| format!("key {i}")).collect();
    for (i, key) in keys.iter().enumerate() {
        run_ok(cluster.kvctl_via(i % 5, &["put", key, &format!("v{i}")]));
        assert_eq!(
            run_ok(cluster.kvctl_via((i + 2) % 5, &["get", key])),
            format!("v{i}").as_bytes()
        );
    }
    // Copies are stored on exactly the three nodes that `locate` reports.
    let located = run_ok(cluster.kvctl(&["locate", &keys[0], "-o", "json"]));
    let located: serde_json::Value = serde_json::from_slice(&located).unwrap();
    let primaries: Vec<String> = located["data"]["preference"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|node| node["fallback"] == false)
        .map(|node| node["node"].as_str().unwrap().to_owned())
        .collect();
    assert_eq!(primaries.len(), 3, "{located}");
    for on in ["n1", "n2", "n3", "n4", "n5"] {
        eventually("the copies to be on the primary replicas", || {
            let present = cluster.read_copy(0, on, keys[0].as_bytes()).present;
            (present == primaries.iter().any(|primary| primary == on)).then_some(())
        });
    }
    // With one node down, every key can still be read and written through any other node.
    cluster.nodes[4].kill();
    for (i, key) in keys.iter().enumerate() {
        run_ok(cluster.kvctl_via(i % 4, &["put", key, "again"]));
        assert_eq!(run_ok(cluster.kvctl_via((i + 1) % 4, &["get", key])), b"again");
    }
}

#[test]
fn malformed_requests_get_a_typed_error_and_store_nothing() {
    let mut cluster = Cluster::start(3);
    run_ok(cluster.kvctl(&["put", "source", "v"]));
    let json = run_ok(cluster.kvctl(&["get", "source", "-o", "json"]));
    assert!(!json.is_empty());
    let client = cluster.client(0);
    let of_source = GetRequest { key: "source".into(), ..Default::default() };
    let of_source =
        cluster.block_on(async { client.kv().get(of_source).await }).unwrap().into_inner();
    let put =
        |key: Vec<u8>| PutRequest { key: key.into(), value: "v".into(), ..Default::default() };
    let cases = [
        (put(vec![]), ErrorCode::KeyInvalid),
        (put(vec![b'k'; 4097]), ErrorCode::KeyInvalid),
        (
            PutRequest { value: vec![0; (8 << 20) + 1].into(), ..put(b"k".into()) },
            ErrorCode::ValueTooLarge,
        ),
        (PutRequest { w: Some(4), ..put(b"k".into()) }, ErrorCode::QuorumInvalid),
        (PutRequest { w: Some(0), ..put(b"k".into()) }, ErrorCode::QuorumInvalid),
        (PutRequest { keyspace: "nowhere".into(), ..put(b"k".into()) }, ErrorCode::KeyspaceUnknown),
        (
            PutRequest { context: of_source.context.clone(), ..put(b"k".into()) },
            ErrorCode::ContextMismatch,
        ),
        (
            PutRequest { context: random_bytes(60).into(), ..put(b"k".into()) },
            ErrorCode::ContextInvalid,
        ),
        (PutRequest { request_id: "short".into(), ..put(b"k".into()) }, ErrorCode::ArgumentInvalid),
    ];
    for (request, expected) in cases {
        let status = cluster.block_on(async { client.kv().put(request).await }).unwrap_err();
        let error = detail(&status).unwrap_or_else(|| panic!("{expected:?}: untyped {status}"));
        assert_eq!(error.code(), expected, "{error:?}");
        assert_eq!(error.outcome(), Outcome::NotApplied, "{error:?}");
    }
    let scan = ScanRequest { cursor: "x".into(), ..Default::default() };
    let status = cluster.block_on(async { client.kv().scan(scan).await }).unwrap_err();
    assert_eq!(detail(&status).unwrap().code(), ErrorCode::ArgumentInvalid);

    // Random bytes on the port close the connection but do not crash the node.
    for _ in 0..20 {
        let mut raw = std::net::TcpStream::connect(&cluster.nodes[0].address).unwrap();
        raw.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        let _ = raw.write_all(&random_bytes(2000)); // the node may close the connection first
        let _ = raw.read(&mut [0; 100]);
    }
    assert!(cluster.nodes[0].exit_status().is_none(), "{}", cluster.nodes[0].log());
    let keys = run_ok(cluster.kvctl(&["dump", "--hash"]));
    assert_eq!(
        to_string_lossy(&keys).lines().count(),
        1,
        "only the valid put must be stored: {}",
        to_string_lossy(&keys)
    );
}

#[test]
fn foreign_node_at_a_member_address_is_rejected_with_a_reason() {
    let mut ours = Cluster::start(3);
    let mut theirs = Cluster::start(1);
    ours.nodes[1].stop();
    theirs.nodes[0].stop();
    theirs.nodes[0].address.clone_from(&ours.nodes[1].address);
    theirs.nodes[0].start();
    eventually("n1 to report the foreign node at n2's address", || {
        let shown = run_ok(ours.kvctl_via(0, &["nodes", "show", "n2"]));
        to_string_lossy(&shown).contains("another cluster").then_some(())
    });
    ours.wait_until_up(0, &["n1", "n3"]);
    let members = Vec::from_iter(ours.nodes.iter().map(|it| format!("{}={}", it.name, it.address)));
    let init = ours.kvctl(&["cluster", "init", "--name", "test", "--if-not-exists", "--yes"]);
    let output = run(init.with_args(&members));
    assert_eq!(output.status.code(), Some(4));
    let error = to_string_lossy(&output.stderr);
    assert!(error.contains("belongs to another cluster"), "{error}");
    run_ok(ours.kvctl_via(0, &["put", "k", "v"]));
    theirs.nodes[0].kill();
    ours.nodes[1].start();
    ours.wait_until_up(0, &["n1", "n2", "n3"]);
}

#[test]
fn concurrently_created_keyspaces_reach_every_node() {
    let mut cluster = Cluster::start(3);
    cluster.nodes[2].kill();
    thread::scope(|scope| {
        for (position, name) in [(0, "left"), (1, "right")] {
            let cluster = &cluster;
            let create = ["keyspaces", "create", name, "--w", "3", "--mode", "strict"];
            scope.spawn(move || run_ok(cluster.kvctl_via(position, &create)));
        }
    });
    cluster.nodes[2].start();
    for position in 0..3 {
        eventually("both keyspaces on every node", || {
            let list = run_ok(cluster.kvctl_via(position, &["keyspaces", "list", "-o", "name"]));
            (to_string_lossy(&list).split_whitespace().collect::<Vec<_>>()
                == ["default", "left", "right"])
            .then_some(())
        });
    }
    eventually("all nodes to agree on the layout", || {
        let status = to_string_lossy(&run_ok(cluster.kvctl(&["status"])));
        status.contains("agreed by 3 of 3").then_some(())
    });
    let again = run(cluster.kvctl(&["keyspaces", "create", "left"]));
    assert_eq!(again.status.code(), Some(4), "{}", to_string_lossy(&again.stderr));
}

#[test]
fn uninitialized_node_rejects_requests_and_members_reject_reinit() {
    let cluster = Cluster::start_blank(1);
    let get = run(cluster.kvctl(&["get", "k"]));
    assert_eq!(get.status.code(), Some(8), "{}", to_string_lossy(&get.stderr));
    assert!(
        to_string_lossy(&get.stderr).contains("kvctl cluster init"),
        "{}",
        to_string_lossy(&get.stderr)
    );

    let other = Cluster::start(1);
    let members =
        [format!("a={}", cluster.nodes[0].address), format!("b={}", other.nodes[0].address)];
    let init = cluster.kvctl(&["cluster", "init", "--name", "x", "--yes"]).with_args(&members);
    let refused = run(init);
    assert_eq!(refused.status.code(), Some(4), "{}", to_string_lossy(&refused.stderr));
    // The failed command changed nothing, so the node is still blank.
    assert_eq!(run(cluster.kvctl(&["get", "k"])).status.code(), Some(8));
}

#[test]
fn concurrent_init_commands_succeed_with_if_not_exists() {
    let cluster = Cluster::start_blank(3);
    let members =
        Vec::from_iter(cluster.nodes.iter().map(|it| format!("{}={}", it.name, it.address)));
    thread::scope(|scope| {
        for node in &cluster.nodes {
            let init =
                cluster.kvctl(&["cluster", "init", "--name", "x", "--if-not-exists", "--yes"]);
            let init =
                init.with_args(&members).with_args(&[format!("--endpoint={}", node.address)]);
            scope.spawn(|| run_ok(init));
        }
    });
    cluster.wait_until_up(0, &["n1", "n2", "n3"]);
}

/// Returns a `cluster init` command during which the second of two nodes becomes unreachable.
fn prepare_stalled_init(cluster: &Cluster) -> Kvctl {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let members = [
        format!("n1={}", cluster.nodes[0].address),
        format!("n2={}", listener.local_addr().unwrap()),
    ];
    // Relays only the first connection, on which n1 requests n2's identity.
    let mut server = TcpStream::connect(&cluster.nodes[1].address).unwrap();
    thread::spawn(move || {
        let (mut client, _) = listener.accept().unwrap();
        drop(listener);
        let (mut from, mut to) = (client.try_clone().unwrap(), server.try_clone().unwrap());
        thread::spawn(move || io::copy(&mut from, &mut to));
        io::copy(&mut server, &mut client)
    });
    cluster.kvctl(&["cluster", "init", "--name", "x", "--yes"]).with_args(&members)
}

#[test(long)]
fn init_reports_the_new_cluster_if_a_member_becomes_unreachable() {
    let cluster = Cluster::start_blank(2);
    let error = to_string_lossy(&run(prepare_stalled_init(&cluster)).stderr);
    assert!(error.contains("the cluster was created; n2 will join"), "{error}");
}

#[test]
fn init_honors_the_configured_timeout() {
    let cluster = Cluster::start_blank(2);
    let init = prepare_stalled_init(&cluster).with_env("KVCTL_TIMEOUT", "3s");
    let error = to_string_lossy(&run(init).stderr);
    for expected in ["timed out", "the cluster may have been created", "--if-not-exists"] {
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn grpc_health_reports_serving_status_and_streams_every_change() {
    use tonic_health::pb::HealthCheckRequest;
    use tonic_health::pb::health_check_response::ServingStatus::{self, NotServing, Serving};
    use tonic_health::pb::health_client::HealthClient;
    let cluster = Cluster::start_blank(2);
    let uri = format!("http://{}", cluster.nodes[0].address);
    let connect = async { tonic::transport::Endpoint::from_shared(uri).unwrap().connect().await };
    let health = HealthClient::new(cluster.block_on(connect).unwrap());
    let ask = |service: &str| HealthCheckRequest { service: service.into() };
    let mut watches = ["", "kvd.v1.Kv"].map(|service| {
        let mut health = health.clone();
        cluster.block_on(health.watch(ask(service))).unwrap().into_inner()
    });
    let mut is_now = |cluster: &Cluster, expected: ServingStatus| {
        for watch in &mut watches {
            let next = cluster.block_on(watch.message()).unwrap().expect("the watch is still open");
            assert_eq!(next.status(), expected);
        }
        // The admin service is always serving.
        for (service, expected) in [("", expected), ("kvd.v1.Admin", Serving)] {
            let mut health = health.clone();
            let reply = cluster.block_on(health.check(ask(service))).unwrap().into_inner();
            assert_eq!(reply.status(), expected, "{service:?}");
        }
    };
    is_now(&cluster, NotServing); // the node does not belong to a cluster yet
    let mut cluster = cluster.init();
    is_now(&cluster, Serving);
    run_ok(cluster.kvctl_via(1, &["nodes", "drain", "n1", "--yes"]));
    is_now(&cluster, NotServing);
    run_ok(cluster.kvctl_via(1, &["nodes", "undrain", "n1", "--yes"]));
    is_now(&cluster, Serving);
    cluster.nodes[0].signal(Signal::TERM);
    for watch in &mut watches {
        let last = cluster.block_on(watch.message()).unwrap().expect("the watch is still open");
        assert_eq!(last.status(), NotServing);
        // An open watch does not delay the shutdown.
        assert!(cluster.block_on(watch.message()).unwrap().is_none());
    }
    assert!(cluster.nodes[0].wait_for_exit().success());
}

/// Lists the gRPC services through the given version of the reflection API.
macro_rules! services {
    ($version:ident, $channel:expr) => {{
        use tonic_reflection::pb::$version::server_reflection_client::ServerReflectionClient;
        use tonic_reflection::pb::$version::server_reflection_request::MessageRequest;
        use tonic_reflection::pb::$version::server_reflection_response::MessageResponse;
        let ask = tonic_reflection::pb::$version::ServerReflectionRequest {
            host: String::new(),
            message_request: Some(MessageRequest::ListServices(String::new())),
        };
        let mut client = ServerReflectionClient::new($channel);
        let replies = client.server_reflection_info(tokio_stream::iter([ask])).await.unwrap();
        let reply = replies.into_inner().message().await.unwrap().unwrap();
        let Some(MessageResponse::ListServicesResponse(list)) = reply.message_response else {
            panic!("expected a list of services")
        };
        list.service.into_iter().map(|service| service.name).collect::<Vec<String>>()
    }};
}

#[test]
fn grpc_reflection_is_served_in_v1_and_v1alpha() {
    let cluster = Cluster::start_blank(1);
    let uri = format!("http://{}", cluster.nodes[0].address);
    cluster.block_on(async {
        let channel =
            tonic::transport::Endpoint::from_shared(uri).unwrap().connect().await.unwrap();
        for names in [services!(v1, channel.clone()), services!(v1alpha, channel)] {
            for name in ["kvd.v1.Kv", "kvd.v1.Admin", "kvd.v1.Replica"] {
                assert!(names.iter().any(|found| found == name), "{names:?}");
            }
        }
    });
}

#[test]
fn concurrent_large_reads_do_not_break_peer_connections() {
    let cluster = Cluster::start(3);
    let client = cluster.client(0);
    let value = random_bytes(4 << 20);
    let put = |i: usize| PutRequest {
        key: format!("k{i}").into(),
        value: value.clone().into(),
        timeout_ms: 60_000,
        ..Default::default()
    };
    let get = |i: usize| GetRequest {
        key: format!("k{}", i % 4).into(),
        r: Some(3),
        timeout_ms: 60_000,
        ..Default::default()
    };
    cluster.block_on(async {
        for i in 0..4 {
            client.kv().put(put(i)).await.unwrap();
        }
        // Request more data concurrently than fits in one peer message.
        let gets: Vec<_> = (0..80)
            .map(|i| {
                let (mut kv, request) = (client.kv(), get(i));
                // On a busy machine a peer may respond late, or too many responses may be queued.
                let is_busy = |status: &Status| {
                    status.code() == Code::ResourceExhausted
                        || status.message().contains("did not respond for")
                };
                let answered = async move {
                    loop {
                        match kv.get(request.clone()).await {
                            Err(status) if is_busy(&status) => {
                                tokio::time::sleep(Duration::from_millis(50)).await;
                            }
                            outcome => return outcome.unwrap().into_inner(),
                        }
                    }
                };
                tokio::spawn(tokio::time::timeout(WAIT_TIMEOUT, answered))
            })
            .collect();
        for get in gets {
            let reply = get.await.unwrap().expect("the get timed out");
            assert_eq!(reply.siblings[0].value.len(), 4 << 20);
        }
    });
    // A busy peer may miss heartbeats, but no connection may fail for any other reason.
    let log = cluster.nodes[0].log();
    let is_broken = |line: &&str| {
        (line.contains("lost peer connection to") || line.contains("lost bulk connection to"))
            && !line.contains("did not respond for")
    };
    let broken: Vec<&str> = log.lines().filter(is_broken).collect();
    assert!(broken.is_empty(), "{broken:#?}");
}

#[test]
fn unresponsive_peer_is_detected_under_load() {
    let mut cluster = Cluster::start(3);
    cluster.nodes[2].signal(Signal::STOP);
    let client = cluster.client(0);
    let value = random_bytes(2 << 20);
    cluster.block_on(async {
        let puts: Vec<_> = (0..24)
            .map(|i| {
                let request = PutRequest {
                    key: format!("k{i}").into(),
                    value: value.clone().into(),
                    timeout_ms: 60_000,
                    ..Default::default()
                };
                let mut kv = client.kv();
                tokio::spawn(async move { kv.put(request).await })
            })
            .collect();
        for put in puts {
            put.await.unwrap().unwrap();
        }
    });
    cluster.wait_until_up(0, &["n1", "n2"]);
    cluster.nodes[2].signal(Signal::CONT);
    cluster.wait_until_up(0, &["n1", "n2", "n3"]);
    assert!(cluster.nodes[2].exit_status().is_none());
}

#[test]
fn resumed_node_does_not_list_stale_values() {
    const KEYS: usize = 400;
    let cluster = Cluster::start(3);
    let put_all = |byte: u8| {
        let client = cluster.client(0);
        cluster.block_on(async {
            let mut puts = tokio::task::JoinSet::new();
            for i in 0..KEYS {
                let (key, value) = (format!("k{i}").into(), vec![byte; 1500].into());
                let put = PutRequest { key, value, replace: true, ..Default::default() };
                let mut kv = client.kv();
                puts.spawn(async move { kv.put(put).await });
            }
            puts.join_all().await.into_iter().for_each(|put| drop(put.unwrap()));
        });
    };
    put_all(b'o');
    cluster.nodes[2].signal(Signal::STOP);
    put_all(b'n');
    cluster.nodes[2].signal(Signal::CONT);
    let (client, mut listed, mut cursor) = (cluster.client(2), Vec::new(), Bytes::new());
    loop {
        let scan = ScanRequest { cursor, require_complete: true, ..Default::default() };
        let page = cluster.block_on(async { client.kv().scan(scan).await }).unwrap().into_inner();
        listed.extend(page.items);
        cursor = page.next;
        if cursor.is_empty() {
            break;
        }
    }
    assert_eq!(listed.len(), KEYS);
    let is_old = |item: &&ScanItem| item.siblings.iter().any(|sibling| sibling.value[0] != b'n');
    assert_eq!(listed.iter().filter(is_old).count(), 0, "the list contains stale values");
}

#[test]
fn resumed_node_learns_of_a_keyspace_created_while_it_was_paused() {
    let cluster = Cluster::start(3);
    cluster.nodes[1].signal(Signal::STOP);
    run_ok(cluster.kvctl_via(0, &["keyspaces", "create", "billing"]));
    cluster.nodes[1].signal(Signal::CONT);
    eventually("n2 to know the keyspace", || {
        let list = run(cluster.kvctl_via(1, &["keyspaces", "list", "-o", "name"]));
        to_string_lossy(&list.stdout).contains("billing").then_some(())
    });
}

#[test]
fn cluster_recovers_after_all_nodes_change_address() {
    let mut cluster = Cluster::start(3);
    run_ok(cluster.kvctl(&["put", "kept", "here"]));
    cluster.nodes.iter_mut().for_each(Node::kill);
    for node in &mut cluster.nodes {
        node.address = reserve_address();
        node.start();
    }
    assert_exit_code(&run(cluster.kvctl_via(0, &["get", "kept"])), 5);
    // Give one node the new addresses of the others. They learn its address when it connects.
    for node in &cluster.nodes[1..] {
        let set = ["nodes", "set", &node.name, "--address", &node.address, "--yes"];
        run_ok(cluster.kvctl_via(0, &set));
    }
    (0..3).for_each(|via| cluster.wait_until_up(via, &["n1", "n2", "n3"]));
    eventually("all nodes to know n1's address", || {
        let known = |via| to_string_lossy(&run_ok(cluster.kvctl_via(via, &["nodes", "list"])));
        (0..3).all(|via| known(via).contains(&cluster.nodes[0].address)).then_some(())
    });
    assert_eq!(to_string_lossy(&run_ok(cluster.kvctl_via(2, &["get", "kept"]))), "here");
}

#[test]
#[should_panic(expected = "n1: exited unexpectedly")]
fn harness_fails_the_test_if_a_node_exits_unexpectedly() {
    let mut cluster = Cluster::start_blank(1);
    cluster.nodes[0].signal(Signal::KILL);
    eventually("the node to exit", || cluster.nodes[0].exit_status());
}
