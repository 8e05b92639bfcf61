//! Tests for TTLs and expiry on real clusters.

use proto::v1::{GetClusterRequest, PutRequest};
use std::time::{SystemTime, UNIX_EPOCH};
use tests::eventually;
use tests::http::send_request;
use tests::net;
use tests::process::{Cluster, run, run_ok, to_string_lossy};

/// Environment variables that shorten the anti-entropy interval and the grace period for
/// garbage-collecting expired values.
const SETTINGS: [(&str, &str); 2] = [("KVD_REPAIR_EVERY", "1s"), ("KVD_GC_AFTER", "1s")];

fn start_cluster() -> Cluster {
    let settings = || SETTINGS.map(|(name, value)| (name, value.to_owned()));
    Cluster::start_with(3, |node| node.env.extend(settings()))
}

fn kvctl_get_exit_code(cluster: &Cluster, via: usize, key: &str) -> Option<i32> {
    run(cluster.kvctl_via(via, &["get", key, "--r", "1"])).status.code()
}

fn count_stored_records(cluster: &Cluster) -> Option<u64> {
    let client = cluster.client(0);
    let ask = GetClusterRequest { ask: true, ..Default::default() };
    let view = cluster.block_on(async { client.admin().get_cluster(ask).await }).ok()?;
    view.into_inner().nodes.iter().map(|node| Some(node.stats.as_ref()?.keys)).sum()
}

/// Writes a value with a TTL of 2 seconds, and returns the output of the kvctl command `read`. Both
/// steps are repeated if the machine stalled for so long that the value may have expired.
fn put_and_read_before_expiry(cluster: &Cluster, key: &str, value: &str, read: &[&str]) -> Vec<u8> {
    tests::try_three_times("reading a value before it expires", || {
        let sent_ms = tests::time::now_ms();
        run_ok(cluster.kvctl(&["put", key, value, "--ttl", "2s"]));
        let output = run(cluster.kvctl(read));
        if tests::time::now_ms() >= sent_ms + 2_000 {
            return Err(format!("the TTL elapsed before the read finished: {output:?}"));
        }
        assert!(output.status.success(), "{output:?}");
        Ok(output.stdout)
    })
}

#[test]
fn stale_replica_does_not_resurrect_old_value_after_new_value_expires() {
    let mut cluster = start_cluster();
    run_ok(cluster.kvctl(&["put", "session", "old"]));
    eventually("all replicas to store the old value", || {
        (count_stored_records(&cluster)? == 3).then_some(())
    });
    cluster.nodes[2].kill();
    let read = put_and_read_before_expiry(&cluster, "session", "new", &["get", "session"]);
    assert_eq!(to_string_lossy(&read), "new");
    let gone = |cluster: &Cluster, via| {
        (kvctl_get_exit_code(cluster, via, "session") == Some(3)).then_some(())
    };
    eventually("the new value to expire", || gone(&cluster, 0));
    cluster.nodes[2].start();
    (0..3).for_each(|via| cluster.wait_until_up(via, &["n1", "n2", "n3"]));
    eventually("the restarted node to drop the old value", || gone(&cluster, 2));
    eventually("all records to be collected", || {
        run_ok(cluster.kvctl(&["gc", "run"]));
        (count_stored_records(&cluster)? == 0).then_some(())
    });
    assert!((0..3).all(|via| gone(&cluster, via).is_some()));
}

#[test(quick)]
fn dump_and_load_preserve_expiry_times() {
    let cluster = start_cluster();
    run_ok(cluster.kvctl(&["put", "long", "v", "--ttl", "1h"]));
    let dump = put_and_read_before_expiry(&cluster, "short", "v", &["dump"]);
    assert_eq!(
        to_string_lossy(&dump).matches("expires_at_ms").count(),
        2,
        "{}",
        to_string_lossy(&dump)
    );
    eventually("the short-lived value to expire", || {
        (kvctl_get_exit_code(&cluster, 0, "short") == Some(3)).then_some(())
    });
    run_ok(cluster.kvctl(&["keyspaces", "create", "copy"]));
    run_ok(cluster.kvctl(&["load", "-", "-k", "copy"]).stdin(&dump[..]));
    let shown =
        to_string_lossy(&run_ok(cluster.kvctl(&["get", "long", "-k", "copy", "-o", "json"])));
    assert!(shown.contains("expires_at"), "{shown}");
    assert_eq!(run(cluster.kvctl(&["get", "short", "-k", "copy"])).status.code(), Some(3));
}

#[test]
fn ttl_of_a_put_overrides_the_keyspace_default() {
    let cluster = start_cluster();
    run_ok(cluster.kvctl(&[
        "keyspaces",
        "create",
        "codes",
        "--ttl",
        "1h",
        "--conflicts",
        "newest",
    ]));
    let expires = |key: &str| {
        let (address, path) = (&cluster.nodes[1].address, format!("/v1/kv/codes/{key}"));
        let answer = send_request(address, "GET", &path, &[], b"");
        assert_eq!(answer.status, 200);
        !answer.header("kvd-expires-at-ms").is_empty()
    };
    let put = |key: &str, headers: &[(&str, &str)]| {
        let (address, path) = (&cluster.nodes[0].address, format!("/v1/kv/codes/{key}"));
        send_request(address, "PUT", &path, headers, b"v").status
    };
    assert_eq!((put("a", &[]), put("b", &[("kvd-ttl", "0")])), (204, 204));
    assert_eq!((expires("a"), expires("b")), (true, false));
    for refused in ["-5m", "soon", "5", "200000d", "0s"] {
        assert_eq!(put("c", &[("kvd-ttl", refused)]), 400, "{refused}");
    }
    assert_eq!(run(cluster.kvctl(&["put", "k", "v", "--ttl", "yesterday"])).status.code(), Some(2));
}

#[test]
fn touch_extends_expiry_and_a_later_put_replaces_the_value() {
    let cluster = start_cluster();
    run_ok(cluster.kvctl(&["keyspaces", "create", "sessions", "--conflicts", "newest"]));
    for keyspace in ["default", "sessions"] {
        let path = format!("/v1/kv/{keyspace}/session");
        let http = |method, headers: &[(&str, &str)], value: &[u8]| {
            send_request(&cluster.nodes[1].address, method, &path, headers, value)
        };
        assert_eq!(http("PATCH", &[("kvd-ttl", "1h")], b"").json()["code"], "KEY_UNKNOWN");
        assert_eq!(http("PUT", &[("kvd-ttl", "2s")], b"v").status, 204);
        assert_eq!(http("PATCH", &[], b"").json()["code"], "ARGUMENT_INVALID");
        assert_eq!(http("PATCH", &[("kvd-ttl", "1h")], b"").status, 204);
        let head = http("HEAD", &[], b"");
        assert_eq!((head.header("content-length"), head.body.len()), ("1", 0));
        let ends_ms: u64 = head.header("kvd-expires-at-ms").parse().unwrap();
        let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64;
        assert!(ends_ms > now_ms + 3_000_000, "{ends_ms} {now_ms}");
        assert_eq!(http("PUT", &[], b"new").status, 204);
        assert_eq!(http("GET", &[], b"").body, b"new");
    }
}

#[test]
fn expired_values_are_removed_under_max_ttl_while_a_node_is_down() {
    let mut cluster = start_cluster();
    let create = ["keyspaces", "create", "sessions", "--ttl-max", "2s", "--conflicts", "newest"];
    run_ok(cluster.kvctl(&create));
    for refused in ["0", "3s"] {
        let put = ["put", "-k", "sessions", "--blind", "a", "v", "--ttl", refused];
        let output = run(cluster.kvctl(&put));
        assert_eq!(output.status.code(), Some(2), "{}", to_string_lossy(&output.stderr));
        assert!(
            to_string_lossy(&output.stderr).contains("2s or less"),
            "{}",
            to_string_lossy(&output.stderr)
        );
    }
    cluster.nodes[2].kill();
    let rows: String = (0..5000).map(|number| format!("session-{number},v\n")).collect();
    let table = format!("key,value\n{rows}");
    let load = ["load", "-", "-k", "sessions", "--key", "key", "--value", "value"];
    run_ok(cluster.kvctl(&load).stdin(table.as_bytes()));
    eventually("both live nodes to remove all expired records", || {
        let client = cluster.client(0);
        let view = cluster
            .block_on(async { client.admin().get_cluster(GetClusterRequest::default()).await });
        let view = view.ok()?.into_inner();
        let keys = |name: &str| {
            let node = view.nodes.iter().find(|node| node.name == name)?;
            node.stats.as_ref().map(|stats| stats.keys)
        };
        (keys("n1")? == 0 && keys("n2")? == 0).then_some(())
    });
}

#[test]
fn removing_an_expired_value_keeps_a_later_tombstone() {
    // Anti-entropy would cause checkpoints, and so keep the expiry index current.
    let settings = [("KVD_REPAIR_EVERY", "off"), ("KVD_GC_AFTER", "1s")];
    let settings = || settings.map(|(name, value)| (name, value.to_owned()));
    let mut cluster = Cluster::start_with(3, |node| node.env.extend(settings()));
    run_ok(cluster.kvctl(&["keyspaces", "create", "s", "--ttl-max", "4s", "--mode", "strict"]));
    let address = cluster.nodes[0].address.clone();
    let write = |method, key: &str, headers: &[(&str, &str)]| {
        let body: &[u8] = if method == "PUT" { b"v" } else { b"" };
        let answer = send_request(&address, method, &format!("/v1/kv/s/{key}"), headers, body);
        assert_eq!(answer.status, 204, "{}", to_string_lossy(&answer.body));
    };
    // The marker expires last: once it has been removed, the other two have been considered.
    for key in ["replaced?w=3", "sibling?w=3", "marker?w=3"] {
        write("PUT", key, &[("kvd-ttl", "100ms")]);
    }
    eventually("the values to expire", || {
        (send_request(&address, "GET", "/v1/kv/s/marker", &[], b"").status == 404).then_some(())
    });
    // `gc run` exits with 12 while a layout transition is in progress or a node is not yet
    // connected.
    let run_gc =
        |cluster: &Cluster| run(cluster.kvctl(&["gc", "run"])).status.success().then_some(());
    eventually("a checkpoint of the expiry index", || run_gc(&cluster));
    write("PUT", "replaced?w=3", &[]);
    let client = cluster.client(0);
    let (keyspace, key) = ("s".to_owned(), "sibling".into());
    let blind = PutRequest { keyspace, key, value: "v".into(), w: Some(3), ..Default::default() };
    let written = cluster.block_on(async { client.kv().put(blind).await }).unwrap().into_inner();
    let only_the_sibling = proto::context::to_text(&written.context);

    cluster.nodes[2].kill();
    write("DELETE", "replaced", &[]);
    write("DELETE", "sibling", &[("kvd-context", &only_the_sibling)]);
    for node in ["n1", "n2"] {
        let copy = |key: &str| cluster.read_copy_in("s", 0, node, key.as_bytes());
        eventually("the marker to be removed", || (!copy("marker").present).then_some(()));
        // n3 missed the deletes, so only these tombstones prevent its values from being
        // resurrected.
        let has_tombstone = |key| copy(key).copies.iter().any(|it| it.tombstone);
        assert_eq!(["replaced", "sibling"].map(has_tombstone), [true, true], "{node}");
    }

    cluster.nodes[2].start();
    eventually("the tombstones to be collected", || {
        run_gc(&cluster)?;
        (count_stored_records(&cluster)? == 0).then_some(())
    });
}

/// Sends an HTTP request with a `Kvd-TTL` header and returns the response status. The request path
/// is relative to `/v1/kv/`.
fn send_with_ttl(
    cluster: &Cluster,
    via: usize,
    method: &str,
    path: &str,
    ttl: &str,
    body: &[u8],
) -> u16 {
    let path = format!("/v1/kv/{path}");
    send_request(&cluster.nodes[via].address, method, &path, &[("kvd-ttl", ttl)], body).status
}

#[test(slow, needs(NETWORK))]
fn overwrite_on_an_isolated_replica_survives_touches_of_the_old_value() {
    net::with_private_network(|net| {
        let settings = || SETTINGS.map(|(name, value)| (name, value.to_owned()));
        let cluster = net.start_cluster_with(3, |node| node.env.extend(settings()));
        let create = ["keyspaces", "create", "--ttl-max", "4s", "--mode", "strict"];
        run_ok(cluster.kvctl(&[&create[..], &["s"]].concat()));
        run_ok(cluster.kvctl(&[&create[..], &["marks", "--n", "1"]].concat()));
        let stored_on_n3 =
            |keyspace, key: &str| cluster.read_copy_in(keyspace, 2, "n3", key.as_bytes());
        let marker = (0..).map(|number| format!("m{number}")).find(|key| {
            assert_eq!(send_with_ttl(&cluster, 2, "PUT", &format!("marks/{key}"), "4s", b"v"), 204);
            stored_on_n3("marks", key).present
        });
        let marker = marker.unwrap();
        for key in ["s/replaced?w=3", "s/extended?w=3"] {
            assert_eq!(send_with_ttl(&cluster, 0, "PUT", key, "4s", b"old"), 204);
        }

        let n3 = &cluster.nodes[2].address;
        let read = send_request(n3, "GET", "/v1/kv/s/replaced", &[], b"");
        net.split(&[0, 1], &[2]);
        std::thread::scope(|scope| {
            let faults = scope.spawn(|| {
                // Until then the overwrite would be queued on a connection, and arrive after healing.
                cluster.wait_until_up(2, &["n3"]);
                let context = read.header("kvd-context");
                let headers = [("kvd-context", context), ("kvd-ttl", "1s")];
                assert_eq!(
                    send_request(n3, "PUT", "/v1/kv/s/replaced?w=1", &headers, b"new").status,
                    204
                );
                // The marker has one replica and expires last. Once it is removed, n3 has had the
                // opportunity to remove the other two keys unilaterally.
                let path = format!("marks/{marker}");
                assert_eq!(send_with_ttl(&cluster, 2, "PUT", &path, "4s", b"v"), 204);
                eventually("n3 to remove the marker", || {
                    // The command updates the expiry index, and then fails because the other
                    // members are unreachable.
                    run(cluster.kvctl_via(2, &["gc", "run", "--node", "n3"]));
                    (!stored_on_n3("marks", &marker).present).then_some(())
                });
                for target in ["n1", "n2"] {
                    let drop = [
                        "hints",
                        "drop",
                        "--for",
                        target,
                        "--node",
                        "n3",
                        "--yes",
                        "--force=data-loss",
                    ];
                    run_ok(cluster.kvctl_via(2, &drop));
                }
            });
            eventually("the partition to outlast the maximum TTL", || {
                for key in ["s/replaced", "s/extended"] {
                    assert_ne!(send_with_ttl(&cluster, 0, "PATCH", key, "4s", b""), 404, "{key}");
                }
                faults.is_finished().then_some(())
            });
        });

        net.heal();
        let (replaced, extended) = eventually("a read of all replicas", || {
            // Both values must still be extended, or they would simply expire.
            send_with_ttl(&cluster, 0, "PATCH", "s/replaced", "4s", b"");
            send_with_ttl(&cluster, 0, "PATCH", "s/extended", "4s", b"");
            let get = |key| {
                let path = format!("/v1/kv/s/{key}?r=3&timeout=300ms");
                let answer = send_request(&cluster.nodes[0].address, "GET", &path, &[], b"");
                (answer.status < 500).then(|| (answer.status, to_string_lossy(&answer.body)))
            };
            Some((get("replaced")?, get("extended")?))
        });
        assert_eq!(replaced.0, 404, "the replaced value was resurrected: {}", replaced.1);
        assert_eq!(extended, (200, "old".to_owned()));
        eventually("every record to be removed", || {
            (count_stored_records(&cluster)? == 0).then_some(())
        });
    });
}

#[test(needs(NETWORK))]
fn a_touch_neither_rewrites_nor_resends_a_large_value() {
    const TOUCHES: u64 = 100;
    const VALUE_BYTES: u64 = 1 << 20;
    // In a private network, the loopback interface carries only this cluster's traffic.
    net::with_private_network(|net| {
        let mut cluster =
            net.start_cluster_with(3, |node| node.env.push(("KVD_REPAIR_EVERY", "off".into())));
        let value: Vec<u8> = (0..VALUE_BYTES).map(|at| (at % 251) as u8).collect();
        assert_eq!(send_with_ttl(&cluster, 0, "PUT", "default/k?w=3", "1h", &value), 204);
        let counter = |position: usize, file: &str, label: &str| -> u64 {
            let path = format!("/proc/{}/{file}", cluster.nodes[position].pid());
            let all = std::fs::read_to_string(path).unwrap();
            all.split_once(label).unwrap().1.split_whitespace().next().unwrap().parse().unwrap()
        };
        let written = || [0, 1, 2].map(|position| counter(position, "io", "wchar:"));
        let sent = || counter(0, "net/dev", "lo:");
        let (written_before, sent_before) = (written(), sent());
        for turn in 0..TOUCHES {
            let via = turn as usize % 3;
            assert_eq!(send_with_ttl(&cluster, via, "PATCH", "default/k", "2h", b""), 204);
        }
        // The margin is for the log, which may fill a spare segment with zeros at any time.
        let limit = TOUCHES * VALUE_BYTES / 2;
        for (after, before) in written().into_iter().zip(written_before) {
            assert!(after - before < limit, "a node wrote {} bytes", after - before);
        }
        let sent = sent() - sent_before;
        assert!(sent < limit / 2, "the nodes sent {sent} bytes");

        // A replica that lacks the value must receive it before it acknowledges the touch.
        cluster.nodes[2].kill();
        assert_eq!(send_with_ttl(&cluster, 0, "PUT", "default/missed", "1h", &value), 204);
        for position in 0..2 {
            let node = format!("n{}", position + 1);
            run_ok(cluster.kvctl(&["hints", "pause", "--node", &node]));
        }
        cluster.nodes[2].start();
        (0..3).for_each(|via| cluster.wait_until_up(via, &["n1", "n2", "n3"]));
        for key in ["k", "missed"] {
            let copy = |node| cluster.read_copy_in("default", 0, node, key.as_bytes());
            eventually("the touch to reach n3", || {
                let path = format!("default/{key}");
                assert_eq!(send_with_ttl(&cluster, 0, "PATCH", &path, "3h", b""), 204);
                (copy("n3").digest == copy("n1").digest).then_some(())
            });
            assert!(copy("n3").copies[0].value == value, "{key}");
        }
    });
}
