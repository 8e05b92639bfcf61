//! Tests for `dump` and `load`. Loading a dump must restore all of its data without creating
//! duplicates.

use crate::stub::*;
use proto::v1::{Conflicts, Mode};

#[test]
fn dump_and_load_copy_siblings_to_another_cluster() {
    let (from, to) = (StubNode::start(1), StubNode::start(2));
    for n in 0..5 {
        let line = format!(
            "{{\"key\":\"key {n}\",\"value\":\"value {n}\"}}
"
        );
        assert_exit(&run_kvctl_with_stdin(&from.address, &["load", "-"], line.as_bytes()), 0);
    }
    assert_exit(&run_kvctl(&from.address, &["put", "s", "1", "--blind"]), 0);
    assert_exit(&run_kvctl(&from.address, &["put", "s", "2", "--blind"]), 0);
    let dump = run_kvctl(&from.address, &["dump", "--page", "2"]);
    assert_exit(&dump, 0);
    assert_eq!(as_utf8(&dump.stdout).lines().count(), 7);
    for _ in 0..2 {
        let load = run_kvctl_with_stdin(&to.address, &["load", "-"], &dump.stdout);
        assert_exit(&load, 0);
        assert!(as_utf8(&load.stderr).starts_with("loaded 6 keys, "), "{}", as_utf8(&load.stderr));
        assert!(load.stdout.is_empty());
    }
    let hashes = |node: &StubNode| run_kvctl(&node.address, &["dump", "--hash", "-q"]).stdout;
    assert_eq!(as_utf8(&hashes(&from)), as_utf8(&hashes(&to)));
    let again =
        run_kvctl_with_stdin(&to.address, &["load", "-", "--on-conflict", "skip"], &dump.stdout);
    assert_exit(&again, 0);
    assert!(as_utf8(&again.stderr).contains("6 skipped"), "{}", as_utf8(&again.stderr));
}

#[test]
fn dump_waits_for_replicas_and_reports_missing_ones() {
    let node = StubNode::start(1);
    for key in ["back/k", "away/k"] {
        assert_exit(&run_kvctl(&node.address, &["put", key, "v"]), 0);
    }
    let back = run_kvctl(&node.address, &["dump", "--prefix", "back/"]);
    assert_exit(&back, 0);
    let away = run_kvctl(&node.address, &["dump", "--prefix", "away/", "--timeout", "1s"]);
    assert_exit(&away, 12);
    for dump in [&back, &away] {
        assert_eq!(as_utf8(&dump.stdout).lines().count(), 1);
    }
    let stderr = as_utf8(&away.stderr);
    assert!(
        stderr.contains("error[INCOMPLETE]") && stderr.contains("unavailable nodes: n3"),
        "{stderr}"
    );
}

#[test]
fn load_and_dump_preserve_directory_tree() {
    let node = StubNode::start(1);
    let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    std::fs::create_dir(from.path().join("d")).unwrap();
    std::fs::write(from.path().join("d/empty"), b"").unwrap();
    std::fs::write(from.path().join("d/bytes"), b"\0\xff").unwrap();
    std::fs::write(from.path().join("top"), b"t").unwrap();
    let path = |folder: &tempfile::TempDir| folder.path().to_str().unwrap().to_owned();
    let load = ["load", "--tree", &path(&from), "--prefix", "p/"];
    assert_exit(&run_kvctl(&node.address, &load), 0);
    assert_eq!(run_kvctl(&node.address, &["get", "p/d/bytes"]).stdout, b"\0\xff");
    let dump = ["dump", "--tree", &path(&to), "--prefix", "p/"];
    assert_exit(&run_kvctl(&node.address, &dump), 0);
    for name in ["d/empty", "d/bytes", "top"] {
        let read = |folder: &tempfile::TempDir| std::fs::read(folder.path().join(name)).unwrap();
        assert_eq!(read(&from), read(&to), "{name}");
    }
    assert_exit(&run_kvctl(&node.address, &["put", "p/../escape", "x"]), 0);
    let escaped = run_kvctl(&node.address, &dump);
    assert_exit(&escaped, 12);
    assert!(as_utf8(&escaped.stderr).contains("error[KEY_NOT_A_PATH]"));
}

#[test]
fn load_lists_failed_keys() {
    let node = StubNode::start(1);
    let lines = b"nonsense\n{\"key\":\"a\",\"value\":\"1\"}\n";
    let load = run_kvctl_with_stdin(&node.address, &["load", "-"], lines);
    assert_exit(&load, 12);
    let failed = parse_json(&load.stdout);
    assert_eq!((&failed["error"], &failed["line"]), (&"USAGE".into(), &1.into()));
    let load = run_kvctl_with_stdin(closed_address(), &["load", "-"], &lines[9..]);
    assert_exit(&load, 6);
}

#[test]
fn repeated_load_is_idempotent() {
    let node = StubNode::start(1);
    let at = node.address.as_str();
    assert_exit(&run_kvctl(at, &["put", "s", "1", "--blind"]), 0);
    assert_exit(&run_kvctl(at, &["put", "s", "2", "--blind"]), 0);
    assert_exit(&run_kvctl(at, &["put", "k", "old"]), 0);
    let dump = run_kvctl(at, &["dump"]).stdout;
    let load = |bytes: &[u8], policy_name: &str| {
        let output = run_kvctl_with_stdin(at, &["load", "-", "--on-conflict", policy_name], bytes);
        assert_exit(&output, 0);
        as_utf8(&output.stderr).to_owned()
    };
    let hashes = || as_utf8(&run_kvctl(at, &["dump", "--hash", "-q"]).stdout).to_owned();
    let before = hashes();
    for policy_name in ["replace", "sibling", "replace"] {
        load(&dump, policy_name);
        assert_eq!(hashes(), before);
    }
    assert!(load(&dump, "replace").contains("2 unchanged"));

    // Newer values are either replaced or kept as siblings.
    assert_exit(&run_kvctl(at, &["put", "k", "new"]), 0);
    for _ in 0..2 {
        load(&dump, "sibling");
        assert_eq!(hashes().lines().count(), 4);
    }
    load(&dump, "replace");
    assert_eq!(hashes(), before);

    // With many lines for a few keys loaded in parallel, the last line of each key wins.
    let line = |n: usize| format!("{{\"key\":\"n{}\",\"value\":\"{n}\"}}\n", n % 7);
    let lines: String = (0..500).map(line).collect();
    assert_exit(&run_kvctl_with_stdin(at, &["load", "-", "--force=repeats"], lines.as_bytes()), 0);
    for n in 493..500 {
        assert_eq!(as_utf8(&run_kvctl(at, &["get", &format!("n{}", n % 7)]).stdout), n.to_string());
    }
}

#[test]
fn csv_load_uses_selected_key_and_value_columns() {
    let (node, folder) = (StubNode::start(1), tempfile::tempdir().unwrap());
    let at = node.address.as_str();
    let path = folder.path().join("my users.csv");
    let path = path.to_str().unwrap();
    std::fs::write(path, "\u{feff}id;name\r\n7;\"Ann; \"\"A\"\"\"\r\n8;Bo\r\n;\r\n").unwrap();
    let refused = run_kvctl(at, &["load", path]);
    assert_failure(&refused, 2);
    assert!(as_utf8(&refused.stderr).contains("its first line has these fields: id, name\n"));
    assert_exit(&run_kvctl(at, &["load", path, "--key", "id", "--value", "name"]), 0);
    assert_eq!(as_utf8(&run_kvctl(at, &["get", "7"]).stdout), "Ann; \"A\"");
    assert_exit(&run_kvctl(at, &["load", path, "--key", "id"]), 0);
    assert_eq!(
        parse_json(&run_kvctl(at, &["get", "8"]).stdout),
        serde_json::json!({"id": "8", "name": "Bo"})
    );
    assert_failure(&run_kvctl(at, &["load", path, "--value", "name"]), 2);
    assert_failure(&run_kvctl(at, &["load", path, "--key", "nope"]), 2);
}

#[test]
fn empty_column_name_is_rejected() {
    let (node, folder) = (StubNode::start(1), tempfile::tempdir().unwrap());
    let at = node.address.as_str();
    assert_exit(&run_kvctl(at, &["put", "7", "precious"]), 0);
    let path = folder.path().join("users.csv");
    let path = path.to_str().unwrap();
    // This is Excel's format, except that the second row omits the last separator.
    std::fs::write(path, "id;name;\r\n7;Ann;\r\n8;Bo\r\n").unwrap();
    for name in ["", " "] {
        for columns in [["--key", "id", "--value", name], ["--key", name, "--value", "name"]] {
            let refused = run_kvctl(at, &[&["load", path][..], &columns].concat());
            assert_failure(&refused, 2);
            let stderr = as_utf8(&refused.stderr);
            assert!(stderr.contains("empty column name"), "{stderr}");
        }
    }
    assert_eq!(as_utf8(&run_kvctl(at, &["get", "7"]).stdout), "precious");
}

#[test]
fn load_fails_unless_write_quorum_is_met() {
    let node = StubNode::start(1);
    let line = b"{\"key\":\"k\",\"value\":\"v\"}\n";
    let load = || run_kvctl_with_stdin(&node.address, &["load", "-"], line);
    {
        let mut plans = node.plans.lock().unwrap();
        (plans.keyspace.n, plans.keyspace.r, plans.keyspace.w) = (3, 1, 3);
    }
    for _ in 0..2 {
        assert_exit(&load(), 5);
        assert_eq!(
            run_kvctl(&node.address, &["get", "k"]).stdout,
            b"v",
            "the value must be on one replica"
        );
    }
    let one = run_kvctl_with_stdin(&node.address, &["load", "-", "--w", "1"], line);
    assert_exit(&one, 0);
    assert!(as_utf8(&one.stderr).contains("1 unchanged"), "{}", as_utf8(&one.stderr));
    node.plans.lock().unwrap().replicas_up = 3;
    let now = load();
    assert_exit(&now, 0);
    assert!(as_utf8(&now.stderr).contains("1 unchanged"), "{}", as_utf8(&now.stderr));
}

#[test]
fn load_keeps_existing_values_if_adjacent_line_is_malformed() {
    let node = StubNode::start(1);
    let at = node.address.as_str();
    for value in ["v1", "v2", "v3"] {
        assert_exit(&run_kvctl(at, &["put", "b", value, "--blind"]), 0);
    }
    let dump = as_utf8(&run_kvctl(at, &["dump", "-q"]).stdout).to_owned();
    let lines: Vec<&str> = dump.lines().collect();
    let hashes = |at: &str| as_utf8(&run_kvctl(at, &["dump", "--hash", "-q"]).stdout).to_owned();
    let before = hashes(at);
    let half = &lines[1][..lines[1].len() / 2];
    for damaged in [
        format!("{}\n{{\"key_b64\":\"Yg==\",\"val\n{}\n", lines[0], lines[2]),
        format!("{}\n{half}", lines[0]),
        format!("[{},", lines[0]),
    ] {
        for policy_name in ["replace", "sibling"] {
            let load = run_kvctl_with_stdin(
                at,
                &["load", "-", "--on-conflict", policy_name],
                damaged.as_bytes(),
            );
            assert!(!load.status.success());
            assert_eq!(hashes(at), before, "{damaged}");
        }
    }

    // The values are stored if doing so loses nothing.
    let other = StubNode::start(2);
    let cut = format!("{}\n{half}", lines[0]);
    assert_exit(&run_kvctl_with_stdin(&other.address, &["load", "-"], cut.as_bytes()), 12);
    assert_eq!(run_kvctl(&other.address, &["get", "b"]).stdout, b"v1");
    // An existing value would have to be replaced.
    assert_exit(&run_kvctl(&other.address, &["put", "b", "newer"]), 0);
    let load = run_kvctl_with_stdin(&other.address, &["load", "-"], cut.as_bytes());
    assert_exit(&load, 12);
    assert!(as_utf8(&load.stdout).contains("SIBLINGS"), "{}", as_utf8(&load.stdout));
    assert_eq!(hashes(&other.address).lines().count(), 2);
}

#[test]
fn load_can_replace_key_at_sibling_limit() {
    let node = StubNode::start(1);
    let at = node.address.as_str();
    for round in 0..2 {
        let line = |n: usize| {
            format!("{{\"key\":\"k\",\"value\":\"{round} {n}\",\"context\":\"kvc1.AA\"}}\n")
        };
        let lines: String = (0..SIBLINGS_MAX).map(line).collect();
        assert_exit(&run_kvctl_with_stdin(at, &["load", "-"], lines.as_bytes()), 0);
        let dump = run_kvctl(at, &["dump", "-q", "-o", "json"]);
        assert_eq!(as_utf8(&dump.stdout).lines().count(), SIBLINGS_MAX);
        let last = run_kvctl(at, &["get", "k", "--sibling", "newest"]).stdout;
        assert!(as_utf8(&last).starts_with(&format!("{round} ")), "{}", as_utf8(&last));
    }
}

#[test]
fn load_rejects_flags_that_do_not_apply_to_its_source() {
    let (node, folder) = (StubNode::start(1), tempfile::tempdir().unwrap());
    let tree = folder.path().to_str().unwrap();
    assert_failure(&run_kvctl(&node.address, &["load", "-", "--prefix", "p/"]), 2);
    assert_failure(&run_kvctl(&node.address, &["load", "--tree", tree, "--value", "name"]), 2);
}

#[test]
fn linearizable_load_applies_conflict_policy_to_concurrent_write() {
    for (policy, winner) in [("skip", "theirs"), ("replace", "ours")] {
        let node = StubNode::start(1);
        {
            let mut plans = node.plans.lock().unwrap();
            plans.keyspace.mode = Mode::Linearizable.into();
            plans.racing_value = Some("theirs".into());
        }
        let row = br#"{"key":"lock","value":"ours"}"#;
        assert_exit(
            &run_kvctl_with_stdin(&node.address, &["load", "-", "--on-conflict", policy], row),
            0,
        );
        assert_eq!(as_utf8(&run_kvctl(&node.address, &["get", "lock"]).stdout), winner, "{policy}");
    }
}

#[test]
fn puts_of_failed_batch_are_resent_with_retry_flag() {
    [Conflicts::Siblings, Conflicts::Newest].into_iter().for_each(check_resent_puts);
}

fn check_resent_puts(conflicts: Conflicts) {
    let node = StubNode::start(1);
    node.plans.lock().unwrap().keyspace.set_conflicts(conflicts);
    node.plans.lock().unwrap().loses_batches = true;
    assert_exit(
        &run_kvctl_with_stdin(&node.address, &["load", "-"], br#"{"key":"k","value":"v"}"#),
        0,
    );
    let puts = node.plans.lock().unwrap().puts.clone();
    // The batch, the batch again, and the individual put.
    assert_eq!(puts.iter().map(|put| put.retry).collect::<Vec<_>>(), [false, true, true]);
    for put in &puts {
        let (first, attempt) = (puts[0].attempt.unwrap(), put.attempt.unwrap());
        assert_eq!((attempt.writer, attempt.sequence), (first.writer, first.sequence));
        assert_eq!(attempt.is_retry, put.retry);
    }
    assert!(puts.iter().all(|put| put.request_id == puts[0].request_id));
}
