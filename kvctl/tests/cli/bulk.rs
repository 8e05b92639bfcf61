//! Tests for `dump` and `load`. Loading a dump must restore all of its data without creating
//! duplicates.

use crate::stub::*;
use proto::v1::Mode;

#[test]
fn dump_and_load_round_trip_siblings_into_another_cluster() {
    let (from, to) = (StubNode::start(1), StubNode::start(2));
    for n in 0..5 {
        let line = format!(
            "{{\"key\":\"key {n}\",\"value\":\"value {n}\"}}
"
        );
        assert_exit(&run_with_stdin(&from.address, &["load", "-"], line.as_bytes()), 0);
    }
    assert_exit(&run(&from.address, &["put", "s", "1", "--blind"]), 0);
    assert_exit(&run(&from.address, &["put", "s", "2", "--blind"]), 0);
    let dump = run(&from.address, &["dump", "--page", "2"]);
    assert_exit(&dump, 0);
    assert_eq!(text(&dump.stdout).lines().count(), 7);
    for _ in 0..2 {
        let load = run_with_stdin(&to.address, &["load", "-"], &dump.stdout);
        assert_exit(&load, 0);
        assert!(text(&load.stderr).starts_with("loaded 6 keys, "), "{}", text(&load.stderr));
        assert!(load.stdout.is_empty());
    }
    let hashes = |node: &StubNode| run(&node.address, &["dump", "--hash", "-q"]).stdout;
    assert_eq!(text(&hashes(&from)), text(&hashes(&to)));
    let again = run_with_stdin(&to.address, &["load", "-", "--on-conflict", "skip"], &dump.stdout);
    assert_exit(&again, 0);
    assert!(text(&again.stderr).contains("6 skipped"), "{}", text(&again.stderr));
}

#[test]
fn dump_waits_for_replicas_and_reports_missing_ones() {
    let node = StubNode::start(1);
    for key in ["back/k", "away/k"] {
        assert_exit(&run(&node.address, &["put", key, "v"]), 0);
    }
    let back = run(&node.address, &["dump", "--prefix", "back/"]);
    assert_exit(&back, 0);
    let away = run(&node.address, &["dump", "--prefix", "away/", "--timeout", "1s"]);
    assert_exit(&away, 12);
    for dump in [&back, &away] {
        assert_eq!(text(&dump.stdout).lines().count(), 1);
    }
    let stderr = text(&away.stderr);
    assert!(
        stderr.contains("error[INCOMPLETE]") && stderr.contains("unavailable nodes: n3"),
        "{stderr}"
    );
}

#[test]
fn directory_tree_round_trips() {
    let node = StubNode::start(1);
    let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    std::fs::create_dir(from.path().join("d")).unwrap();
    std::fs::write(from.path().join("d/empty"), b"").unwrap();
    std::fs::write(from.path().join("d/bytes"), b"\0\xff").unwrap();
    std::fs::write(from.path().join("top"), b"t").unwrap();
    let path = |folder: &tempfile::TempDir| folder.path().to_str().unwrap().to_owned();
    let load = ["load", "--tree", &path(&from), "--prefix", "p/"];
    assert_exit(&run(&node.address, &load), 0);
    assert_eq!(run(&node.address, &["get", "p/d/bytes"]).stdout, b"\0\xff");
    let dump = ["dump", "--tree", &path(&to), "--prefix", "p/"];
    assert_exit(&run(&node.address, &dump), 0);
    for name in ["d/empty", "d/bytes", "top"] {
        let read = |folder: &tempfile::TempDir| std::fs::read(folder.path().join(name)).unwrap();
        assert_eq!(read(&from), read(&to), "{name}");
    }
    assert_exit(&run(&node.address, &["put", "p/../escape", "x"]), 0);
    let escaped = run(&node.address, &dump);
    assert_exit(&escaped, 12);
    assert!(text(&escaped.stderr).contains("error[KEY_NOT_A_PATH]"));
}

#[test]
fn load_lists_failed_keys() {
    let node = StubNode::start(1);
    let lines = b"nonsense\n{\"key\":\"a\",\"value\":\"1\"}\n";
    let load = run_with_stdin(&node.address, &["load", "-"], lines);
    assert_exit(&load, 12);
    let failed = json(&load.stdout);
    assert_eq!((&failed["error"], &failed["line"]), (&"USAGE".into(), &1.into()));
    let load = run_with_stdin(closed_address(), &["load", "-"], &lines[9..]);
    assert_exit(&load, 6);
}

#[test]
fn repeated_load_leaves_each_key_matching_the_source() {
    let node = StubNode::start(1);
    let at = node.address.as_str();
    assert_exit(&run(at, &["put", "s", "1", "--blind"]), 0);
    assert_exit(&run(at, &["put", "s", "2", "--blind"]), 0);
    assert_exit(&run(at, &["put", "k", "old"]), 0);
    let dump = run(at, &["dump"]).stdout;
    let load = |bytes: &[u8], how: &str| {
        let output = run_with_stdin(at, &["load", "-", "--on-conflict", how], bytes);
        assert_exit(&output, 0);
        text(&output.stderr).to_owned()
    };
    let hashes = || text(&run(at, &["dump", "--hash", "-q"]).stdout).to_owned();
    let before = hashes();
    for how in ["replace", "sibling", "replace"] {
        load(&dump, how);
        assert_eq!(hashes(), before);
    }
    assert!(load(&dump, "replace").contains("2 unchanged"));

    // Newer values are either replaced or kept as siblings.
    assert_exit(&run(at, &["put", "k", "new"]), 0);
    for _ in 0..2 {
        load(&dump, "sibling");
        assert_eq!(hashes().lines().count(), 4);
    }
    load(&dump, "replace");
    assert_eq!(hashes(), before);

    // With many lines for a few keys loaded in parallel, the last line of each key wins.
    let line = |n: usize| format!("{{\"key\":\"n{}\",\"value\":\"{n}\"}}\n", n % 7);
    let lines: String = (0..500).map(line).collect();
    load(lines.as_bytes(), "replace");
    for n in 493..500 {
        assert_eq!(text(&run(at, &["get", &format!("n{}", n % 7)]).stdout), n.to_string());
    }
}

#[test]
fn a_table_is_loaded_by_its_columns() {
    let (node, folder) = (StubNode::start(1), tempfile::tempdir().unwrap());
    let at = node.address.as_str();
    let path = folder.path().join("my users.csv");
    let path = path.to_str().unwrap();
    std::fs::write(path, "\u{feff}id;name\r\n7;\"Ann; \"\"A\"\"\"\r\n8;Bo\r\n;\r\n").unwrap();
    let refused = run(at, &["load", path]);
    assert_failure(&refused, 2);
    assert!(text(&refused.stderr).contains(&format!("kvctl load '{path}' --key id\n")));
    assert_exit(&run(at, &["load", path, "--key", "id", "--value", "name"]), 0);
    assert_eq!(text(&run(at, &["get", "7"]).stdout), "Ann; \"A\"");
    assert_exit(&run(at, &["load", path, "--key", "id"]), 0);
    assert_eq!(json(&run(at, &["get", "8"]).stdout), serde_json::json!({"id": "8", "name": "Bo"}));
    assert_failure(&run(at, &["load", path, "--value", "name"]), 2);
    assert_failure(&run(at, &["load", path, "--key", "nope"]), 2);
}

#[test]
fn empty_column_name_is_rejected() {
    let (node, folder) = (StubNode::start(1), tempfile::tempdir().unwrap());
    let at = node.address.as_str();
    assert_exit(&run(at, &["put", "7", "precious"]), 0);
    let path = folder.path().join("users.csv");
    let path = path.to_str().unwrap();
    // This is Excel's format, except that the second row omits the last separator.
    std::fs::write(path, "id;name;\r\n7;Ann;\r\n8;Bo\r\n").unwrap();
    for name in ["", " "] {
        for columns in [["--key", "id", "--value", name], ["--key", name, "--value", "name"]] {
            let refused = run(at, &[&["load", path][..], &columns].concat());
            assert_failure(&refused, 2);
            let stderr = text(&refused.stderr);
            assert!(stderr.contains("empty column name"), "{stderr}");
        }
    }
    assert_eq!(text(&run(at, &["get", "7"]).stdout), "precious");
}

#[test]
fn load_succeeds_only_with_w_replicas() {
    let node = StubNode::start(1);
    let line = b"{\"key\":\"k\",\"value\":\"v\"}\n";
    let load = || run_with_stdin(&node.address, &["load", "-"], line);
    {
        let mut plans = node.plans.lock().unwrap();
        (plans.keyspace.n, plans.keyspace.r, plans.keyspace.w) = (3, 1, 3);
    }
    for _ in 0..2 {
        assert_exit(&load(), 5);
        assert_eq!(
            run(&node.address, &["get", "k"]).stdout,
            b"v",
            "the value must be on one replica"
        );
    }
    let one = run_with_stdin(&node.address, &["load", "-", "--w", "1"], line);
    assert_exit(&one, 0);
    assert!(text(&one.stderr).contains("1 unchanged"), "{}", text(&one.stderr));
    node.plans.lock().unwrap().replicas_up = 3;
    let now = load();
    assert_exit(&now, 0);
    assert!(text(&now.stderr).contains("1 unchanged"), "{}", text(&now.stderr));
}

#[test]
fn values_next_to_an_unreadable_line_replace_nothing() {
    let node = StubNode::start(1);
    let at = node.address.as_str();
    for value in ["v1", "v2", "v3"] {
        assert_exit(&run(at, &["put", "b", value, "--blind"]), 0);
    }
    let dump = text(&run(at, &["dump", "-q"]).stdout).to_owned();
    let lines: Vec<&str> = dump.lines().collect();
    let hashes = |at: &str| text(&run(at, &["dump", "--hash", "-q"]).stdout).to_owned();
    let before = hashes(at);
    let half = &lines[1][..lines[1].len() / 2];
    for damaged in [
        format!("{}\n{{\"key_b64\":\"Yg==\",\"val\n{}\n", lines[0], lines[2]),
        format!("{}\n{half}", lines[0]),
        format!("[{},", lines[0]),
    ] {
        for how in ["replace", "sibling"] {
            let load = run_with_stdin(at, &["load", "-", "--on-conflict", how], damaged.as_bytes());
            assert!(!load.status.success());
            assert_eq!(hashes(at), before, "{damaged}");
        }
    }

    // The values are stored if doing so loses nothing.
    let other = StubNode::start(2);
    let cut = format!("{}\n{half}", lines[0]);
    assert_exit(&run_with_stdin(&other.address, &["load", "-"], cut.as_bytes()), 12);
    assert_eq!(run(&other.address, &["get", "b"]).stdout, b"v1");
    // An existing value would have to be replaced.
    assert_exit(&run(&other.address, &["put", "b", "newer"]), 0);
    let load = run_with_stdin(&other.address, &["load", "-"], cut.as_bytes());
    assert_exit(&load, 12);
    assert!(text(&load.stdout).contains("SIBLINGS"), "{}", text(&load.stdout));
    assert_eq!(hashes(&other.address).lines().count(), 2);
}

#[test]
fn maximum_sibling_count_can_replace_maximum_sibling_count() {
    let node = StubNode::start(1);
    let at = node.address.as_str();
    for round in 0..2 {
        let line = |n: usize| {
            format!("{{\"key\":\"k\",\"value\":\"{round} {n}\",\"context\":\"kvc1.AA\"}}\n")
        };
        let lines: String = (0..SIBLINGS_MAX).map(line).collect();
        assert_exit(&run_with_stdin(at, &["load", "-"], lines.as_bytes()), 0);
        let dump = run(at, &["dump", "-q", "-o", "json"]);
        assert_eq!(text(&dump.stdout).lines().count(), SIBLINGS_MAX);
        let last = run(at, &["get", "k", "--sibling", "newest"]).stdout;
        assert!(text(&last).starts_with(&format!("{round} ")), "{}", text(&last));
    }
}

#[test]
fn load_warns_once_about_each_unknown_field() {
    let node = StubNode::start(1);
    let rows = br#"{"key":"a","value":"1","ttl_ms":5} {"key":"b","value":"2","ttl_ms":5}"#;
    let load = run_with_stdin(&node.address, &["load", "-"], rows);
    assert_exit(&load, 0);
    assert_eq!(text(&load.stderr).matches(r#"ignoring unknown field "ttl_ms""#).count(), 1);
    assert_eq!(run(&node.address, &["get", "b"]).stdout, b"2");
}

#[test]
fn load_rejects_flags_that_do_not_apply_to_its_source() {
    let (node, folder) = (StubNode::start(1), tempfile::tempdir().unwrap());
    let tree = folder.path().to_str().unwrap();
    assert_failure(&run(&node.address, &["load", "-", "--prefix", "p/"]), 2);
    assert_failure(&run(&node.address, &["load", "--tree", tree, "--value", "name"]), 2);
}

#[test]
fn a_linearizable_load_applies_its_conflict_policy_to_a_concurrent_write() {
    for (policy, winner) in [("skip", "theirs"), ("replace", "ours")] {
        let node = StubNode::start(1);
        {
            let mut plans = node.plans.lock().unwrap();
            plans.keyspace.mode = Mode::Linearizable.into();
            plans.racing_value = Some("theirs".into());
        }
        let row = br#"{"key":"lock","value":"ours"}"#;
        assert_exit(
            &run_with_stdin(&node.address, &["load", "-", "--on-conflict", policy], row),
            0,
        );
        assert_eq!(text(&run(&node.address, &["get", "lock"]).stdout), winner, "{policy}");
    }
}

#[test]
fn a_put_from_a_lost_batch_is_resent_as_a_retry() {
    let node = StubNode::start(1);
    node.plans.lock().unwrap().loses_batches = true;
    assert_exit(&run_with_stdin(&node.address, &["load", "-"], br#"{"key":"k","value":"v"}"#), 0);
    let puts = node.plans.lock().unwrap().puts.clone();
    // The batch, the batch again, and the individual put.
    assert_eq!(puts.iter().map(|put| put.retry).collect::<Vec<_>>(), [false, true, true]);
    assert!(puts.iter().all(|put| put.request_id == puts[0].request_id));
}
