//! Tests that `kvctl bench` counts its requests and deletes the keys that it writes.

use crate::stub::*;
use serde_json::Value;

/// Arguments for a short benchmark run.
const QUICK: [&str; 10] =
    ["--keys", "50", "--clients", "4", "--size", "64B-1KiB", "--warm-up", "none", "--for", "300ms"];

fn run_bench(node: &StubNode, args: &[&str]) -> Value {
    let output =
        run_kvctl(&node.address, &[&["bench"][..], args, &QUICK, &["-o", "json"]].concat());
    assert_exit(&output, 0);
    let found = parse_json(&output.stdout);
    assert_eq!(found["schema"], "kvctl.bench/v1");
    found["data"].clone()
}

fn list_remaining_keys(node: &StubNode) -> String {
    as_utf8(&run_kvctl(&node.address, &["dump", "-q", "-o", "name"]).stdout).to_owned()
}

fn parse_u64_string(value: &Value) -> u64 {
    value.as_str().unwrap().parse().unwrap()
}

#[test]
fn every_workload_passes_verification_and_deletes_its_keys() {
    let node = StubNode::start(1);
    assert_exit(&run_kvctl(&node.address, &["put", "mine", "stays"]), 0);
    for (mix, operations) in [
        ("a", &["get", "put", "all"][..]),
        ("c", &["get"]),
        ("d", &["get", "put", "all"]),
        ("f", &["get", "change", "all"]),
        ("put", &["put"]),
    ] {
        let found = run_bench(&node, &[mix, "--verify"]);
        let rows = found["operations"].as_array().unwrap();
        let is_known = |row: &Value| operations.iter().any(|name| row["operation"] == *name);
        assert!(rows.iter().all(is_known), "{mix}: {found}");
        let all = &rows[rows.len() - 1];
        assert!(
            parse_u64_string(&all["answered"]) > 0 && parse_u64_string(&all["failed"]) == 0,
            "{found}"
        );
        assert!(all["p50_us"].as_u64() <= all["p999_us"].as_u64(), "{found}");
        let verified = &found["verified"];
        assert!(parse_u64_string(&verified["keys"]) >= 50, "{found}");
        for error_field in ["lost", "damaged", "old_reads", "damaged_reads"] {
            assert_eq!(verified[error_field], "0", "{mix}: {found}");
        }
        assert!(
            found["processors"]["us_per_request"].is_null(),
            "the stub node exports no CPU metric"
        );
        assert_eq!(list_remaining_keys(&node), "mine\n", "{mix}");
    }
}

#[test]
fn request_rate_is_respected() {
    let node = StubNode::start(1);
    let found = run_bench(&node, &["get", "--rate", "200"]);
    let all = &found["operations"][0];
    let sent = parse_u64_string(&all["answered"]) + parse_u64_string(&found["unsent"]);
    assert_eq!((sent, &found["wanted_per_second"]), (60, &200.into()));
}

#[test]
fn keep_flag_leaves_keys_until_clean_is_run() {
    let node = StubNode::start(1);
    assert_exit(&run_kvctl(&node.address, &["put", "mine", "stays"]), 0);
    let output = run_kvctl(&node.address, &[&["bench", "get", "--keep"][..], &QUICK].concat());
    assert_exit(&output, 0);
    let stderr = as_utf8(&output.stderr);
    assert!(stderr.contains("writing 50 keys of 64 B to 1.0 KiB under kvctl-bench/"), "{stderr}");
    assert!(stderr.contains("to delete them: kvctl bench --clean"), "{stderr}");
    assert!(
        as_utf8(&output.stdout).contains("\nOPERATION  ANSWERED  RATE"),
        "{}",
        as_utf8(&output.stdout)
    );
    assert_eq!(list_remaining_keys(&node).lines().count(), 51);
    let cleaned = run_kvctl(&node.address, &["bench", "--clean"]);
    assert_exit(&cleaned, 0);
    assert!(as_utf8(&cleaned.stderr).contains("deleted 50 keys"), "{}", as_utf8(&cleaned.stderr));
    assert_eq!(list_remaining_keys(&node), "mine\n");
}

#[test]
fn failed_requests_are_counted_by_error_code_and_cause_exit_code_12() {
    let node = StubNode::start(1);
    let args = [&["bench", "a", "--w", "3", "-o", "json"][..], &QUICK].concat();
    let output = run_kvctl(&node.address, &args);
    assert_exit(&output, 12);
    let found = parse_json(&output.stdout);
    let errors = &found["data"]["errors"];
    assert_eq!(
        (&errors[0]["operation"], &errors[0]["code"]),
        (&"put".into(), &"QUORUM_UNMET".into())
    );
    assert_eq!(list_remaining_keys(&node), "");
}

#[test]
fn invalid_options_are_rejected_before_any_write() {
    let node = StubNode::start(1);
    for args in [
        &["--size", "9MiB"][..],
        &["--size", "2B", "--verify"],
        &["--keys", "10", "--verify"],
        &["--clients", "1024", "--size", "8MiB"],
        &["--rate", "0"],
        &["--clean", "--verify"],
        &["-o", "name"],
    ] {
        assert_failure(&run_kvctl(&node.address, &[&["bench"][..], args].concat()), 2);
    }
    assert_failure(&run_kvctl(&node.address, &["bench", "-k", "nope"]), 3);
    assert_failure(&run_kvctl(&node.address, &["bench", "--via", "n9"]), 3);
    let stats = proto::v1::NodeStats {
        disk_total_bytes: 10 << 20,
        disk_free_bytes: 5 << 20,
        ..Default::default()
    };
    node.plans.lock().unwrap().node.stats = Some(stats);
    let output = run_kvctl(&node.address, &["bench", "--keys", "3000"]);
    assert_failure(&output, 8);
    assert!(as_utf8(&output.stderr).contains("more than half of the free disk space on n1"));
    assert_eq!(list_remaining_keys(&node), "");
}
