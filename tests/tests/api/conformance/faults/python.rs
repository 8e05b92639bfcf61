//! Runs the fault workloads through the Python client library, which does its own routing, failover
//! and retries. The checks rely on the outcomes that the library reports.

use super::{
    Client, Fault, LOCK_TTL, RequestRecord, SharedState, StopOnDrop, check_counters, check_locks,
    check_registers, convergent, inject_fault, join_all,
};
use crate::api::conformance::client::python::PythonDriver;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value as Json, json};
use std::collections::BTreeMap;
use std::time::Instant;
use tests::http::HttpResponse;
use tests::process::run_ok;
use tests::rng::{Rng, choose_test_seed};
use tests::topology::{wait_until_healed, wait_until_protocol_level_active};

/// The deadline of each library call, including its retries.
const TIMEOUT_MS: u64 = 1500;

#[test(long, needs(NETWORK, PYTHON))]
#[ignore = "slow; .ci/release runs this test"]
fn python_library_keeps_the_guarantees_under_faults() {
    tests::net::with_private_network(|net| {
        let mut cluster = net.start_cluster(5);
        let ttl = format!("{}ms", LOCK_TTL.as_millis());
        for args in [
            &["strict", "--mode", "strict", "--ttl-max", "1h"][..],
            &["newest", "--mode", "strict", "--conflicts", "newest", "--ttl", "1h"],
            &["registers", "--mode", "linearizable"],
            &["locks", "--mode", "linearizable", "--ttl", &ttl],
        ] {
            run_ok(cluster.kvctl(&[&["keyspaces", "create"], args].concat()));
        }
        run_ok(cluster.kvctl(&["check", "--require", "no-ops", "--wait"]));
        wait_until_protocol_level_active(&cluster);
        let addresses = cluster.nodes.iter().map(|node| node.address.clone()).collect();
        let (requests, is_stopped) = Default::default();
        let shared = SharedState { addresses, began: Instant::now(), requests, is_stopped };
        let mut rng = Rng::new(choose_test_seed());
        let mut observer = Client::new(&shared, rng.next_u64());
        let mut schedule = Rng::new(rng.next_u64());
        let mut kinds = ["blocking", "asyncio"].into_iter().cycle();
        let mut client = || {
            let python = Some(PythonDriver::start(kinds.next().unwrap(), &shared.addresses));
            Client { python, ..Client::new(&shared, rng.next_u64()) }
        };
        let workload = convergent::Workload::default();
        let (steps, adds, locks) = std::thread::scope(|scope| {
            let registers =
                [(); 2].map(|()| client()).map(|it| scope.spawn(|| it.run_register_workload()));
            let adds = [(); 2].map(|()| client()).map(|it| scope.spawn(|| it.increment_counters()));
            let locks = [(); 2].map(|()| client()).map(|it| scope.spawn(|| it.acquire_locks()));
            workload.spawn(scope, &mut client);
            let stop = StopOnDrop(&shared);
            use Fault::{Crash, Partition, Pause};
            let faults = [Pause, Crash, Crash, Partition, Crash].into_iter().cycle();
            let count = super::super::run_size_from_env("KVD_CONFORMANCE_FAULTS", 5);
            for fault in faults.take(count) {
                inject_fault(fault, net, &mut cluster, &mut schedule, &shared);
            }
            drop(stop);
            (join_all(registers), join_all(adds), join_all(locks))
        });
        check_registers(&steps);
        check_counters(&adds, &mut observer);
        check_locks(locks);
        wait_until_healed(&cluster);
        workload.check(&mut observer);
    });
}

/// Makes the library call that corresponds to an HTTP request of a workload, and records its result
/// as the corresponding HTTP response. A call counts as one attempt, so the checks fail if the
/// library applies an increment twice.
pub(super) fn send(
    driver: &mut PythonDriver,
    began: Instant,
    method: &str,
    path: &str,
    header: Option<(&str, &str)>,
    body: &str,
) -> RequestRecord {
    let command = build_command(method, path, header, body);
    let sent_at = began.elapsed();
    let result = driver.call(&command).remove(0);
    let is_unknown = result["outcome"] == "unknown";
    RequestRecord {
        sent_at,
        completed_at: began.elapsed(),
        response: if is_unknown { None } else { build_response(&result) },
        unknown_attempts: usize::from(is_unknown || result["was_retried"] == true),
    }
}

fn build_command(method: &str, path: &str, header: Option<(&str, &str)>, body: &str) -> Json {
    let target = path.split_once('?').unwrap().0;
    let (keyspace, key) = target.split_once('/').unwrap_or((target, ""));
    let mut command = json!({ "keyspace": keyspace, "timeout_ms": TIMEOUT_MS });
    let (op, item) = match method {
        "GET" => ("get", json!({ "key": key })),
        "PUT" => ("put", json!({ "key": key, "value": STANDARD.encode(body) })),
        "DELETE" => ("delete", json!({ "key": key })),
        "PATCH" => ("touch", json!({ "key": key })),
        _ if key.is_empty() => ("batch delete", serde_json::from_str(body).unwrap()),
        _ => ("add", json!({ "key": key, "by": 1 })),
    };
    command["context"] = item["context"].clone();
    (command["op"], command["items"]) = (json!(op), json!([item]));
    match header {
        None => {}
        Some(("if-none-match", "*")) => command["if_absent"] = json!(true),
        Some(("if-match", tag)) => command["if_match"] = json!(tag),
        Some(("kvd-context", context)) => command["context"] = json!(context),
        Some(("kvd-ttl", "1h")) => command["ttl_ms"] = json!(3_600_000),
        Some(other) => panic!("the driver does not support the header {other:?}"),
    }
    command
}

/// Returns `None` if the cluster was unavailable.
fn build_response(result: &Json) -> Option<HttpResponse> {
    let (status, body) = match (result["code"].as_str(), result["values"].as_array()) {
        (Some("CONDITION_FAILED"), _) => (412, Vec::new()),
        (Some("KEY_UNKNOWN"), _) => (404, Vec::new()),
        (Some("TOO_MANY_SIBLINGS"), _) => (409, Vec::new()),
        (Some(_), _) => {
            assert_eq!(result["type"], "Unavailable", "{result}");
            return None;
        }
        (None, Some(values)) => match &values[..] {
            [] => (404, Vec::new()),
            [only] => (200, STANDARD.decode(only["value_b64"].as_str().unwrap()).unwrap()),
            _ => (409, Vec::new()),
        },
        (None, None) if result["sum"].is_i64() => (200, result["sum"].to_string().into_bytes()),
        (None, None) => (204, Vec::new()),
    };
    let mut headers = BTreeMap::new();
    if let Some(context) = result["context"].as_str() {
        headers.extend(["kvd-context", "etag"].map(|name| (name.to_owned(), context.to_owned())));
    }
    if let Some(revision) = result["revision"].as_u64().filter(|it| *it > 0) {
        headers.insert("kvd-revision".to_owned(), revision.to_string());
    }
    Some(HttpResponse { status, headers, body })
}
