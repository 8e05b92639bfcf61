//! Tests for the commands that delete keys in batches: `delete --prefix` and `srem`.

use crate::stub::*;
use proto::v1::{Consistency, ErrorCode};
use serde_json::{Value, json};
use std::process::Output;

/// Starts a stub node that stores `count` keys under each prefix.
fn start_with_keys(prefixes: &[(&str, usize)]) -> StubNode {
    let node = StubNode::start(1);
    let mut rows = String::new();
    for (prefix, count) in prefixes {
        for number in 0..*count {
            rows += &json!({ "key": format!("{prefix}{number:04}"), "value": "v" }).to_string();
        }
    }
    assert_exit(&run_kvctl_with_stdin(&node.address, &["load", "-"], rows.as_bytes()), 0);
    node
}

fn delete_prefix(node: &StubNode, prefix: &str, flags: &[&str]) -> Output {
    run_kvctl(&node.address, &[&["delete", "--prefix", prefix], flags].concat())
}

fn list_keys(node: &StubNode) -> Vec<String> {
    let output = run_kvctl(&node.address, &["ls", "--limit", "10000", "-o", "name"]);
    assert_exit(&output, 0);
    as_utf8(&output.stdout).lines().map(str::to_owned).collect()
}

fn parse_counts(output: &Output) -> [u64; 5] {
    let result = parse_json(&output.stdout);
    ["matched", "deleted", "changed", "failed", "skipped"].map(|it| result[it].as_u64().unwrap())
}

fn parse_error(output: &Output) -> Value {
    let line = as_utf8(&output.stderr).lines().find(|line| line.starts_with('{')).unwrap();
    parse_json(line.as_bytes())["error"].take()
}

#[test]
fn prefix_delete_removes_only_matching_keys() {
    let node = start_with_keys(&[("a/", 1100), ("ab", 1)]);
    let flags = ["--yes", "--w", "1", "--strict", "--consistency", "each"];
    let output = delete_prefix(&node, "a/", &flags);
    assert_exit(&output, 0);
    let summary = "deleted 1100 keys with prefix a/ in keyspace default\n";
    assert!(output.stdout.is_empty() && as_utf8(&output.stderr).ends_with(summary));
    assert_eq!(list_keys(&node), ["ab0000"]);
    let deletes = &node.plans.lock().unwrap().deletes;
    assert_eq!(deletes.len(), 1100);
    for (delete, is_batched) in deletes {
        assert!(*is_batched && !delete.context.is_empty() && !delete.retry);
        let options = (delete.w, delete.strict, delete.consistency());
        assert_eq!(options, (Some(1), Some(true), Consistency::Each));
    }
}

#[test]
fn dry_run_and_unconfirmed_prefix_delete_change_nothing() {
    let node = start_with_keys(&[("a/", 12)]);
    let output = delete_prefix(&node, "a/", &["--dry-run"]);
    assert_exit(&output, 0);
    let text = as_utf8(&output.stdout);
    assert!(
        text.starts_with("found 12 keys") && text.ends_with("  a/0009\n  and 2 more\n"),
        "{text}"
    );
    let output = delete_prefix(&node, "a/", &["--dry-run", "--yes", "-o", "json"]);
    assert_eq!(parse_counts(&output), [12, 0, 0, 0, 0]);
    assert_failure(&delete_prefix(&node, "a/", &[]), 9);
    assert!(node.plans.lock().unwrap().deletes.is_empty());
}

#[test]
fn empty_prefix_and_single_key_options_are_rejected() {
    let output = run_kvctl(closed_address(), &["-k", "logs", "delete", "--prefix", "", "--yes"]);
    assert_failure(&output, 2);
    assert!(as_utf8(&output.stderr).contains("keyspaces truncate logs"), "{output:?}");
    for extra in [
        "k",
        "--key-hex=6b",
        "--blind",
        "--resolve",
        "--must-exist",
        "--explain",
        "--context=kvc1.",
        "--if-context=kvc1.",
    ] {
        assert_failure(
            &run_kvctl(closed_address(), &["delete", "--prefix", "a", "--yes", extra]),
            2,
        );
    }
    for args in [&["delete"][..], &["delete", "--dry-run"], &["delete", "k", "--dry-run"]] {
        assert_failure(&run_kvctl(closed_address(), args), 2);
    }
}

#[test]
fn value_written_after_the_listing_is_kept_and_reported() {
    let node = start_with_keys(&[("a/", 3)]);
    node.plans.lock().unwrap().racing_value = Some("newer".into());
    let output = delete_prefix(&node, "a/", &["--yes", "-o", "json"]);
    assert_exit(&output, 12);
    assert_eq!(parse_counts(&output), [3, 2, 1, 0, 0]);
    let error = parse_error(&output);
    assert_eq!(
        (&error["code"], &error["examples"][0]["key"]),
        (&json!("KEY_CHANGED"), &json!("a/0000"))
    );
    assert_eq!(run_kvctl(&node.address, &["get", "a/0000"]).stdout, b"newer");
}

#[test]
fn unmet_quorum_for_some_keys_does_not_stop_the_other_deletes() {
    let node = start_with_keys(&[("a/down", 1300), ("a/up", 300)]);
    node.plans.lock().unwrap().failing_deletes = Some(("a/down", ErrorCode::QuorumUnmet));
    let output = delete_prefix(&node, "a/", &["--yes", "-o", "json"]);
    assert_exit(&output, 12);
    assert_eq!(parse_counts(&output), [1600, 300, 0, 1300, 0]);
    let error = parse_error(&output);
    assert_eq!(
        (error["keys"].as_u64(), error["examples"].as_array().unwrap().len()),
        (Some(1300), 10)
    );
    assert_exit(&delete_prefix(&node, "a/", &["--yes"]), 5);
}

#[test]
fn error_that_affects_all_keys_stops_the_prefix_delete() {
    let node = start_with_keys(&[("a/", 1100)]);
    node.plans.lock().unwrap().failing_deletes = Some(("", ErrorCode::NotPermitted));
    let output = delete_prefix(&node, "a/", &["--yes", "-o", "json"]);
    assert_exit(&output, 10);
    assert_eq!(parse_counts(&output), [1100, 0, 0, 1024, 76]);
}

#[test]
fn incomplete_listing_is_a_partial_failure() {
    // The stub reports an unavailable replica for this prefix.
    let node = start_with_keys(&[("away/", 2)]);
    for (flag, counts) in [("--dry-run", [2, 0]), ("--yes", [2, 2]), ("--yes", [0, 0])] {
        let output = delete_prefix(&node, "away/", &[flag, "--timeout", "2s", "-o", "json"]);
        assert_exit(&output, 12);
        assert_eq!(parse_counts(&output)[..2], counts);
        assert_eq!(parse_json(&output.stdout)["complete"], false);
        assert_eq!(parse_error(&output)["missing"], json!(["n3"]));
    }
}

#[test]
fn unusable_temporary_directory_fails_before_anything_is_deleted() {
    let node = start_with_keys(&[("a/", 1)]);
    let home = tempfile::tempdir().unwrap();
    let args = ["delete", "--prefix", "a/", "--yes"];
    let mut command = build_kvctl_command(home.path(), &node.address, &args);
    let output = command.env("TMPDIR", home.path().join("missing")).output().unwrap();
    assert_failure(&output, 1);
    assert!(as_utf8(&output.stderr).contains("TMPDIR"), "{output:?}");
    assert_eq!(list_keys(&node), ["a/0000"]);
}

#[test]
fn srem_sends_batches() {
    let node = start_with_keys(&[("s/", 3)]);
    node.plans.lock().unwrap().keyspace.group_by = "/".into();
    assert_exit(&run_kvctl(&node.address, &["srem", "s", "0000", "0002"]), 0);
    assert_eq!(list_keys(&node), ["s/0001"]);
    let deletes = &node.plans.lock().unwrap().deletes;
    assert_eq!(Vec::from_iter(deletes.iter().map(|(_, is_batched)| *is_batched)), [true; 2]);
}

#[test]
fn lost_batch_is_retried_on_another_node_with_the_same_request_ids() {
    let (first, second) = (StubNode::start(1), StubNode::start(1));
    first.plans.lock().unwrap().loses_batches = true;
    for node in [&first, &second] {
        node.plans.lock().unwrap().keyspace.group_by = "/".into();
    }
    let endpoints = format!("{},{}", first.address, second.address);
    assert_exit(&run_kvctl(&endpoints, &["srem", "s", "a"]), 0);
    let [lost, retried] =
        [first, second].map(|node| node.plans.lock().unwrap().deletes.remove(0).0);
    assert!(retried.retry && !lost.retry && retried.request_id == lost.request_id);
}
