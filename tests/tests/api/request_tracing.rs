//! Tests for trace context propagation and the slow request log.

use proto::token::KeyHash;
use proto::v1::GetRequest;
use rustix::process::Signal;
use tests::eventually;
use tests::http::send_request;
use tests::process::{Cluster, Node, run_ok};

const TRACE_ID: &str = "4bf92f3577b34da6a3ce929d0e0e4736";

fn format_key_field(key: &str) -> String {
    format!("key_hash=\"{}\"", KeyHash::of(key.as_bytes()))
}

fn wait_for_log_line(node: &Node, words: &[&str]) -> String {
    eventually(&format!("{words:?} in the log"), || {
        let log = node.log();
        let mut lines = log.lines().filter(|line| words.iter().all(|word| line.contains(word)));
        lines.next().map(str::to_owned)
    })
}

#[test]
fn slow_request_is_logged_with_its_trace_id_and_replica_timings() {
    let cluster =
        Cluster::start_with(3, |node| node.env.push(("KVD_LOG_SLOW_MS", "300".to_owned())));
    let node = &cluster.nodes[0];
    let traced = format!("00-{TRACE_ID}-00f067aa0ba902b7-01");
    let put =
        |path: &str| send_request(&node.address, "PUT", path, &[("traceparent", &traced)], b"v");
    assert_eq!(put("/v1/kv/default/quick?w=3").status, 204);
    cluster.nodes[2].signal(Signal::STOP);
    assert_eq!(put("/v1/kv/default/slow?w=3&timeout=600ms").status, 504);
    let logged = wait_for_log_line(node, &["slow put", &format_key_field("slow")]);
    for words in
        [TRACE_ID, "WARN", "local disk", "n2 ", "n3 ", "failed=\"QUORUM_UNMET\"", "took_ms="]
    {
        assert!(logged.contains(words), "{words}: {logged}");
    }

    let client = cluster.client(0);
    let (keyspace, key) = ("default".to_owned(), b"slow".to_vec().into());
    let get = GetRequest { keyspace, key, r: Some(3), timeout_ms: 600, ..Default::default() };
    let mut get = tonic::Request::new(get);
    get.metadata_mut().insert("traceparent", traced.parse().unwrap());
    assert!(cluster.block_on(async { client.kv().get(get).await }).is_err());
    assert!(wait_for_log_line(node, &["slow get"]).contains(TRACE_ID));
    cluster.nodes[2].signal(Signal::CONT);
    assert!(!node.log().contains(&format_key_field("quick")), "a fast request must not be logged");
}

#[test]
fn replica_details_are_returned_only_with_explain() {
    let cluster = Cluster::start(3);
    let client = cluster.client(0);
    let get = |explain| {
        let (keyspace, key) = ("default".to_owned(), b"k".to_vec().into());
        let get = GetRequest { keyspace, key, explain, ..Default::default() };
        let reply = cluster.block_on(async { client.kv().get(get).await });
        reply.unwrap().into_inner().replicas.len()
    };
    assert_eq!([get(false), get(true)], [0, 3]);
}

#[test]
fn replicas_log_slow_writes_with_the_trace_id_of_the_request() {
    // Each key has two replicas among three nodes, so one node has to forward the put.
    let cluster = Cluster::start_with(3, |node| node.env.push(("KVD_LOG_SLOW_MS", "1".to_owned())));
    run_ok(cluster.kvctl(&["keyspaces", "create", "pairs", "--n", "2", "--conflicts", "newest"]));
    let value = vec![b'v'; 6 << 20]; // too large to be synced within a millisecond
    for (node, number) in cluster.nodes.iter().zip(1..) {
        let trace = format!("{number:032x}");
        let traced = format!("00-{trace}-00f067aa0ba902b7-01");
        let path = "/v1/kv/pairs/large";
        let stored = send_request(&node.address, "PUT", path, &[("traceparent", &traced)], &value);
        assert_eq!(stored.status, 204, "{stored:?}");
        let logged = eventually("the other replica to log its slow write", || {
            let others = cluster.nodes.iter().filter(|it| it.name != node.name);
            let logs: Vec<String> = others.map(Node::log).collect();
            let mut lines = logs.iter().flat_map(|log| log.lines());
            let is_slow_write =
                |line: &&str| line.contains(&trace) && line.contains("slow write for n");
            lines.find(is_slow_write).map(str::to_owned)
        });
        assert_eq!(logged.matches(&trace).count(), 1, "{logged}");
        let key = format_key_field("large");
        for words in ["queued; local disk ", "keyspace=\"pairs\"", &key, "took_ms="] {
            assert!(logged.contains(words), "{words}: {logged}");
        }
    }
    let passed_on =
        |it: &&Node| it.log().lines().any(|line| line.contains("slow forwarded write for n"));
    eventually("a replica to log the slow forwarded write", || {
        cluster.nodes.iter().find(passed_on)
    });
}
