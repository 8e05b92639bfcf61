//! Tests of watches on real processes: the replies of each interface, limits, draining and `kvctl`.

use bytes::Bytes;
use prost::Message;
use proto::v1::{ErrorCode, PutRequest, WatchReply, WatchRequest};
use serde_json::{Value, json};
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use tests::http::{HttpResponse, send_request};
use tests::mirror::{self, Contents, apply_items};
use tests::process::{Cluster, binary_path, run, run_ok, to_string_lossy};
use tests::topology::{
    assert_exit_code, extract_error_code, parse_json_output, wait_until_protocol_level_active,
};
use tests::{WAIT_TIMEOUT, eventually, random_bytes};
use tonic::{Status, Streaming};

const WATCHERS_MAX: usize = 8;

fn start_cluster() -> Cluster {
    let limit = || ("KVD_WATCHERS_MAX", WATCHERS_MAX.to_string());
    let cluster = Cluster::start_with(3, |node| node.env.push(limit()));
    let create = "keyspaces create rooms --group-by / --mode strict --compression zstd";
    run_kvctl(&cluster, create);
    wait_until_protocol_level_active(&cluster);
    for via in 0..3 {
        eventually("the keyspace", || {
            (http_get(&cluster, via, "/v1/kv/rooms").status == 200).then_some(())
        });
    }
    cluster
}

fn run_kvctl(cluster: &Cluster, command: &str) -> String {
    to_string_lossy(&run_ok(cluster.kvctl(&Vec::from_iter(command.split(' ')))))
}

fn http_get(cluster: &Cluster, via: usize, path: &str) -> HttpResponse {
    send_request(&cluster.nodes[via].address, "GET", path, &[], b"")
}

fn read_metric(cluster: &Cluster, via: usize, name: &str) -> usize {
    let text = to_string_lossy(&http_get(cluster, via, "/metrics").body);
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    value.unwrap().parse::<f64>().unwrap() as usize
}

fn make_request(key: &'static str, prefix: &'static str) -> WatchRequest {
    WatchRequest {
        keyspace: "rooms".into(),
        key: key.into(),
        prefix: prefix.into(),
        ..Default::default()
    }
}

fn open(
    cluster: &Cluster,
    via: usize,
    request: WatchRequest,
) -> Result<Streaming<WatchReply>, Status> {
    cluster.block_on(async {
        let mut client =
            mirror::connect(&cluster.dial(), &cluster.nodes[via].address).await.unwrap();
        Ok(client.watch(request).await?.into_inner())
    })
}

fn receive(cluster: &Cluster, replies: &mut Streaming<WatchReply>) -> Result<WatchReply, Status> {
    let reply =
        cluster.block_on(async { tokio::time::timeout(WAIT_TIMEOUT, replies.message()).await });
    reply.expect("no reply arrived").map(Option::unwrap)
}

#[test(quick)]
fn each_interface_reports_state_and_changes() {
    let cluster = start_cluster();
    check_key_stream(&cluster);
    check_long_poll(&cluster);
    check_invalid_requests(&cluster);
    check_paging_and_slow_consumer(&cluster);
    check_limit_and_drain(&cluster);
}

fn check_key_stream(cluster: &Cluster) {
    let mut replies = open(cluster, 1, make_request("a/hits", "")).unwrap();
    let snapshot = receive(cluster, &mut replies).unwrap();
    assert_eq!((snapshot.reset, snapshot.more, snapshot.items.len()), (true, false, 0));
    let mut change = |command: &str| {
        run_kvctl(cluster, &format!("-k rooms {command}"));
        let mut reply = receive(cluster, &mut replies).unwrap();
        assert_eq!((reply.reset, reply.items.len()), (false, 1), "{command}");
        (reply.items.remove(0).siblings, reply.cursor)
    };
    assert_eq!(change("incr a/hits").0[0].value, "1");
    assert_eq!(change("incr a/hits").0[0].value, "2");
    assert_eq!(change("delete a/hits").0, []);
    let compressible = "v".repeat(5000);
    assert_eq!(change(&format!("put a/hits {compressible}")).0[0].value, compressible);
    let (touched, cursor) = change("touch a/hits --ttl 1h");
    assert!(touched[0].expires_at_ms > 0);

    let request = WatchRequest { cursor, without_values: true, ..make_request("a/hits", "") };
    let mut resumed = open(cluster, 2, request.clone()).unwrap();
    let first = receive(cluster, &mut resumed).unwrap();
    assert_eq!((first.reset, first.items.len()), (false, 0));
    run_kvctl(cluster, "-k rooms touch a/hits --ttl 2h");
    let sibling = receive(cluster, &mut resumed).unwrap().items.remove(0).siblings.remove(0);
    assert_eq!((sibling.value.len(), sibling.size), (0, 5000));
    run_kvctl(cluster, "-k rooms touch a/hits --ttl 1s");
    while !receive(cluster, &mut resumed).unwrap().items[0].siblings.is_empty() {}

    let mut foreign = open(cluster, 0, WatchRequest { key: "a/other".into(), ..request }).unwrap();
    assert!(receive(cluster, &mut foreign).unwrap().reset);
    assert_eq!(read_metric(cluster, 0, "kvd_watch_resets_total"), 1);
}

fn check_long_poll(cluster: &Cluster) {
    run_kvctl(cluster, "-k rooms put b/1 one");
    let poll = |via, previous: &Value, options: &str| {
        let cursor = previous["cursor"].as_str().unwrap_or_default();
        let response =
            http_get(cluster, via, &format!("/v1/watch/rooms?prefix=b/&cursor={cursor}{options}"));
        assert_eq!(response.status, 200, "{response:?}");
        response.json()
    };
    let snapshot = poll(0, &Value::Null, "");
    let listed = http_get(cluster, 0, "/v1/kv/rooms?prefix=b/").json();
    assert_eq!((&snapshot["reset"], &snapshot["items"]), (&json!(true), &json!([listed])));
    let idle = poll(1, &snapshot, "&wait=50ms");
    assert_eq!(
        (&idle["reset"], &idle["more"], &idle["items"]),
        (&json!(false), &json!(false), &json!([]))
    );
    run_kvctl(cluster, "-k rooms delete b/1");
    run_kvctl(cluster, "-k rooms put b/2 two");
    let changed = poll(2, &idle, "&keys_only&wait=0s");
    let [deleted, added] = &changed["items"].as_array().unwrap()[..] else { panic!("{changed}") };
    assert_eq!(
        (&changed["reset"], &deleted["key"], &deleted["values"]),
        (&json!(false), &json!("b/1"), &json!([]))
    );
    assert!(added["values"][0]["written_at_ms"].is_u64() && added["values"][0]["value"].is_null());
}

fn check_invalid_requests(cluster: &Cluster) {
    for (target, code) in [
        ("", "ARGUMENT_INVALID"),
        ("rooms", "ARGUMENT_INVALID"),
        ("rooms/a/1?prefix=a/", "ARGUMENT_INVALID"),
        ("rooms?prefix=a", "ARGUMENT_INVALID"),
        ("rooms?prefix=a/1", "ARGUMENT_INVALID"),
        ("default?prefix=a/", "ARGUMENT_INVALID"),
        ("rooms/a/1?wait=56s", "ARGUMENT_INVALID"),
        ("rooms/a/1?cursor=!", "ARGUMENT_INVALID"),
        ("rooms/a/1?r=1", "ARGUMENT_INVALID"),
        ("rooms/a", "KEY_INVALID"),
        ("nothing/a", "KEYSPACE_UNKNOWN"),
    ] {
        assert_eq!(
            http_get(cluster, 0, &format!("/v1/watch/{target}")).json()["code"],
            code,
            "{target}"
        );
    }
    let oversized = WatchRequest { cursor: vec![0; 100_000].into(), ..make_request("a/1", "") };
    for request in [make_request("", ""), oversized] {
        assert_eq!(
            extract_error_code(&open(cluster, 0, request).unwrap_err()),
            ErrorCode::ArgumentInvalid
        );
    }
    for (command, code) in [
        ("watch", 2),
        ("watch k --prefix k/", 2),
        ("watch --prefix k/", 2),
        ("-k no watch k", 3),
        ("watch k --count 1 --timeout 3s", 7),
    ] {
        assert_exit_code(&run(cluster.kvctl(&Vec::from_iter(command.split(' ')))), code);
    }
}

fn check_paging_and_slow_consumer(cluster: &Cluster) {
    const KEYS: usize = 5;
    let (client, mut expected) = (cluster.client(0), Contents::new());
    let mut write_all = || {
        for number in 0..KEYS {
            let (key, value): (Bytes, Bytes) =
                (format!("c/{number}").into(), random_bytes(900_000).into());
            expected.insert(key.clone(), vec![(value.clone(), 0)]);
            let put = PutRequest {
                keyspace: "rooms".into(),
                key,
                value,
                replace: true,
                timeout_ms: 60_000,
                ..Default::default()
            };
            cluster.block_on(client.call(put, None)).unwrap();
        }
        expected.clone()
    };
    let mut contents = Contents::new();
    let mut catch_up = |replies: &mut Streaming<WatchReply>, expected: Contents| {
        let mut items = 0;
        loop {
            let reply = receive(cluster, replies).unwrap();
            assert!(reply.encoded_len() < 4 << 20);
            items += reply.items.len();
            apply_items(&mut contents, reply.items);
            if contents == expected && !reply.more {
                return items;
            }
        }
    };
    let initial = write_all();
    let mut replies = open(cluster, 1, make_request("", "c/")).unwrap();
    assert_eq!(catch_up(&mut replies, initial), KEYS);
    // Flow control stops the stream, so the node skips states instead of queuing them.
    let latest = (0..4).map(|_| write_all()).last().unwrap();
    let items = catch_up(&mut replies, latest);
    assert!(items < 4 * KEYS, "{items}");
}

fn check_limit_and_drain(cluster: &Cluster) {
    eventually("earlier watches to end", || {
        (read_metric(cluster, 2, "kvd_watchers") == 0).then_some(())
    });
    let open_one = |_| open(cluster, 2, make_request("d/1", "")).unwrap();
    let mut streams: Vec<_> = (0..WATCHERS_MAX).map(open_one).collect();
    assert_eq!(read_metric(cluster, 2, "kvd_watchers"), WATCHERS_MAX);
    assert_eq!(read_metric(cluster, 2, "kvd_requests_under_way"), 0);
    assert_eq!(http_get(cluster, 2, "/v1/watch/rooms/d/1").json()["code"], "OVERLOADED");
    run_kvctl(cluster, "nodes drain n3 --yes");
    for replies in &mut streams {
        assert!(receive(cluster, replies).unwrap().reset);
        assert_eq!(
            extract_error_code(&receive(cluster, replies).unwrap_err()),
            ErrorCode::Draining
        );
    }
    assert_eq!(http_get(cluster, 2, "/v1/watch/rooms/d/1").json()["code"], "DRAINING");
    eventually("the subscriptions to end", || {
        // Only the change lists of the groups b/ and c/ are retained.
        (read_metric(cluster, 0, "kvd_watch_subscriptions") <= 2).then_some(())
    });
}

#[test]
fn kvctl_watch_resumes_after_its_node_is_killed_or_stopped() {
    let mut cluster = start_cluster();
    run_kvctl(&cluster, "-k rooms put a/1 one");
    assert_eq!(
        run_kvctl(&cluster, "-k rooms watch a/1 --count 0"),
        "reset\nput     a/1  one\nsynced\n"
    );
    let mut kvctl = Command::new(binary_path("kvctl"));
    kvctl.env_clear().env("HOME", cluster.dir()).stdout(Stdio::piped());
    kvctl.args(["--endpoint", &cluster.nodes[0].address, "-k", "rooms", "-o", "jsonl"]);
    let mut child = kvctl.args(["watch", "--prefix", "a/", "--count", "3"]).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let mut expect = |event: &str, key: Option<&str>| {
        let line = parse_json_output(lines.next().unwrap().unwrap().as_bytes());
        assert_eq!((line["event"].as_str(), line["key"].as_str()), (Some(event), key), "{line}");
    };
    [("reset", None), ("put", Some("a/1")), ("synced", None)]
        .into_iter()
        .for_each(|it| expect(it.0, it.1));
    cluster.nodes[0].kill();
    run_kvctl(&cluster, "-k rooms put a/2 two");
    expect("put", Some("a/2"));
    cluster.nodes[0].start();
    (0..3).for_each(|via| cluster.wait_until_up(via, &["n1", "n2", "n3"]));
    run_kvctl(&cluster, "-k rooms delete a/1");
    expect("delete", Some("a/1"));

    let mut replies = open(&cluster, 1, make_request("a/2", "")).unwrap();
    assert!(receive(&cluster, &mut replies).unwrap().reset);
    assert!(cluster.nodes[1].stop().success());
    assert_eq!(
        extract_error_code(&receive(&cluster, &mut replies).unwrap_err()),
        ErrorCode::Draining
    );
    eventually("a put", || {
        run(cluster.kvctl(&["-k", "rooms", "put", "a/3", "three"])).status.success().then_some(())
    });
    expect("put", Some("a/3"));
    assert!(child.wait().unwrap().success());
}
