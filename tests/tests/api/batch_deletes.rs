//! Tests for deletes in batches on real clusters. The conformance test covers their options.

use proto::v1::batch_write::Write;
use proto::v1::{BatchWrite, DeleteRequest, ErrorCode, WriteManyRequest};
use serde_json::{Value, json};
use tests::eventually;
use tests::http::{HttpResponse, send_request};
use tests::process::{Cluster, run_ok, to_string_lossy};
use tests::scenario::wait_until_no_hints;

fn post(cluster: &Cluster, via: usize, keyspace: &str, body: &str) -> HttpResponse {
    let path = format!("/v1/kv/{keyspace}?timeout=30s");
    send_request(&cluster.nodes[via].address, "POST", &path, &[], body.as_bytes())
}

/// Sends a batch as a JSON array, asserts that every item succeeded, and returns the results.
fn run_batch(cluster: &Cluster, via: usize, keyspace: &str, documents: Vec<Value>) -> Vec<Value> {
    let response = post(cluster, via, keyspace, &json!(documents).to_string());
    let body = to_string_lossy(&response.body);
    assert_eq!((response.status, response.header("kvd-failed")), (200, ""), "{body}");
    let results = response.json().as_array().unwrap().clone();
    assert_eq!(results.len(), documents.len());
    results
}

/// Returns one document per key, with the given additional fields.
fn make_documents(keys: usize, fields: &Value) -> Vec<Value> {
    let document = |number| {
        let mut document = fields.clone();
        document["key"] = json!(format!("k{number}"));
        document
    };
    (0..keys).map(document).collect()
}

#[test]
fn batch_deletes_work_with_a_node_down_and_reach_it_later() {
    const KEYS: usize = 120;
    let mut cluster = Cluster::start(5);
    run_ok(cluster.kvctl(&["keyspaces", "create", "strict", "--mode", "strict", "--ttl", "1h"]));
    run_ok(cluster.kvctl(&["keyspaces", "create", "newest", "--conflicts", "newest"]));
    run_ok(cluster.kvctl(&["keyspaces", "create", "locks", "--mode", "linearizable"]));
    run_ok(cluster.kvctl(&["check", "--require", "no-ops", "--wait"]));
    let keyspaces = ["default", "strict", "newest", "locks"];
    let puts = make_documents(KEYS, &json!({ "value": "v" }));
    let stored = keyspaces.map(|keyspace| run_batch(&cluster, 0, keyspace, puts.clone()));
    cluster.nodes[4].kill();
    (0..4).for_each(|via| cluster.wait_until_up(via, &["n1", "n2", "n3", "n4"]));
    for (via, (keyspace, stored)) in keyspaces.into_iter().zip(stored).enumerate() {
        // The last keys were never written, and every second key is deleted with its context.
        let mut deletes = make_documents(KEYS + 10, &json!({ "delete": true }));
        for (delete, put) in deletes.iter_mut().zip(stored).step_by(2) {
            delete["context"] = put["context"].clone();
        }
        run_batch(&cluster, via, keyspace, deletes);
    }
    cluster.nodes[4].start();
    (0..5).for_each(|via| cluster.wait_until_up(via, &["n1", "n2", "n3", "n4", "n5"]));
    wait_until_no_hints(&cluster);
    for keyspace in keyspaces {
        let read = run_batch(&cluster, 4, keyspace, make_documents(KEYS, &json!({})));
        assert!(read.iter().all(|it| it["values"] == json!([])), "{keyspace}: {read:?}");
    }
}

#[test]
fn writes_to_one_key_run_in_order_and_deletes_are_counted_as_deletes() {
    let cluster = Cluster::start(3);
    let (put, delete) =
        (|key| json!({ "key": key, "value": "v" }), |key| json!({ "key": key, "delete": true }));
    let reads = [json!({ "key": "a" }), json!({ "key": "b" })];
    let writes = [put("a"), delete("a"), delete("b"), put("b"), delete("c")];
    let results = run_batch(&cluster, 0, "default", [&reads[..], &writes].concat());
    assert_eq!(
        (&results[0]["values"], &results[1]["values"][0]["value"]),
        (&json!([]), &json!("v"))
    );
    assert!(!cluster.read_copy(0, "n1", b"c").present, "an absent key needs no tombstone");

    let metrics = send_request(&cluster.nodes[0].address, "GET", "/metrics", &[], b"");
    let metrics = to_string_lossy(&metrics.body);
    let is_delete_count =
        |line: &&str| line.starts_with("kvd_requests_total") && line.contains("kind=\"delete\"");
    let counts = metrics.lines().filter(is_delete_count).map(|it| it.rsplit(' ').next().unwrap());
    assert_eq!(counts.map(|count| count.parse::<f64>().unwrap()).sum::<f64>(), 3.0);
}

#[test]
fn full_disk_rejects_the_puts_of_a_batch_but_accepts_its_deletes() {
    let mut cluster = Cluster::start(1);
    run_ok(cluster.kvctl(&["put", "old", "v"]));
    cluster.nodes[0].stop();
    cluster.nodes[0].disk_full_percent = 1; // any disk is more than 1% full
    cluster.nodes[0].start();
    let put = json!({ "key": "new", "value": "v" });
    eventually("the node to reject puts", || {
        let response = post(&cluster, 0, "default", &json!([put]).to_string());
        (response.json()[0]["error"]["code"] == "DISK_FULL").then_some(())
    });
    let batch = json!([put, { "key": "old", "delete": true }, { "key": "old" }]);
    let response = post(&cluster, 0, "default", &batch.to_string());
    assert_eq!(response.header("kvd-failed"), "1");
    assert_eq!(response.json()[2]["values"], json!([]));
}

#[test]
fn json_array_is_accepted_within_the_batch_limits() {
    let cluster = Cluster::start(1);
    let array = json!([{ "key": "k0", "value": "v" }, { "key": "k0" }]);
    let response =
        post(&cluster, 0, "default", &format!("\u{feff}{array:#}\n").replace('\n', "\r\n"));
    assert_eq!((response.status, response.header("content-type")), (200, "application/json"));
    assert_eq!(response.json()[1]["values"][0]["value"], "v");

    let deletes = |keys| make_documents(keys, &json!({ "delete": true }));
    let invalid = json!({ "key": "k1", "delete": true, "value": "v" });
    for (documents, status) in [
        ([deletes(1024), make_documents(1, &json!({ "value": "v" }))].concat(), 413),
        (deletes(3000), 413),
        ([deletes(1), vec![invalid]].concat(), 400),
    ] {
        assert_eq!(post(&cluster, 0, "default", &json!(documents).to_string()).status, status);
        assert_eq!(run_ok(cluster.kvctl(&["get", "k0"])), b"v");
    }
    let full = [deletes(1024), make_documents(1024, &json!({}))].concat();
    assert_eq!(run_batch(&cluster, 0, "default", full)[1024]["values"], json!([]));
}

#[test]
fn batch_with_an_unknown_kind_of_write_is_rejected_as_a_whole() {
    let cluster = Cluster::start(1);
    run_ok(cluster.kvctl(&["put", "k", "v"]));
    let delete =
        Write::Delete(DeleteRequest { key: "k".into(), replace: true, ..Default::default() });
    let writes = vec![BatchWrite { write: Some(delete) }, BatchWrite { write: None }];
    let (mut kv, request) = (cluster.client(0).kv(), WriteManyRequest { writes, timeout_ms: 0 });
    let status = cluster.block_on(kv.write_many(request)).unwrap_err();
    assert_eq!(proto::error::detail(&status).unwrap().code(), ErrorCode::ArgumentInvalid);
    assert_eq!(run_ok(cluster.kvctl(&["get", "k"])), b"v");
}
