//! Tests that dumped data loads back completely and without duplicates.

use crate::stub::*;
use proto::v1::Mode;

#[test]
fn dump_and_load_round_trip_siblings_into_another_cluster() {
    let (from, to) = (Node::start(1), Node::start(2));
    for n in 0..5 {
        let line = format!(
            "{{\"key\":\"key {n}\",\"value\":\"value {n}\"}}
"
        );
        exits(&run_with_stdin(&from.address, &["load", "-"], line.as_bytes()), 0);
    }
    exits(&run(&from.address, &["put", "s", "1", "--blind"]), 0);
    exits(&run(&from.address, &["put", "s", "2", "--blind"]), 0);
    let dump = run(&from.address, &["dump", "--page", "2"]);
    exits(&dump, 0);
    assert_eq!(text(&dump.stdout).lines().count(), 7);
    for _ in 0..2 {
        let load = run_with_stdin(&to.address, &["load", "-"], &dump.stdout);
        exits(&load, 0);
        assert!(text(&load.stderr).starts_with("loaded 6 keys, "), "{}", text(&load.stderr));
        assert!(load.stdout.is_empty());
    }
    let hashes = |node: &Node| run(&node.address, &["dump", "--hash", "-q"]).stdout;
    assert_eq!(text(&hashes(&from)), text(&hashes(&to)));
    let again = run_with_stdin(&to.address, &["load", "-", "--on-conflict", "skip"], &dump.stdout);
    exits(&again, 0);
    assert!(text(&again.stderr).contains("6 skipped"), "{}", text(&again.stderr));
}

#[test]
fn a_dump_waits_for_all_replicas_and_says_so_if_it_has_to_do_without() {
    let node = Node::start(1);
    for key in ["back/k", "away/k"] {
        exits(&run(&node.address, &["put", key, "v"]), 0);
    }
    let back = run(&node.address, &["dump", "--prefix", "back/"]);
    exits(&back, 0);
    let away = run(&node.address, &["dump", "--prefix", "away/", "--timeout", "1s"]);
    exits(&away, 12);
    for dump in [&back, &away] {
        assert_eq!(text(&dump.stdout).lines().count(), 1);
    }
    let said = text(&away.stderr);
    assert!(said.contains("error[INCOMPLETE]") && said.contains("unavailable nodes: n3"), "{said}");
}

#[test]
fn a_tree_comes_back_as_it_was() {
    let node = Node::start(1);
    let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    std::fs::create_dir(from.path().join("d")).unwrap();
    std::fs::write(from.path().join("d/empty"), b"").unwrap();
    std::fs::write(from.path().join("d/bytes"), b"\0\xff").unwrap();
    std::fs::write(from.path().join("top"), b"t").unwrap();
    let path = |folder: &tempfile::TempDir| folder.path().to_str().unwrap().to_owned();
    let load = ["load", "--tree", &path(&from), "--prefix", "p/"];
    exits(&run(&node.address, &load), 0);
    assert_eq!(run(&node.address, &["get", "p/d/bytes"]).stdout, b"\0\xff");
    let dump = ["dump", "--tree", &path(&to), "--prefix", "p/"];
    exits(&run(&node.address, &dump), 0);
    for name in ["d/empty", "d/bytes", "top"] {
        let read = |folder: &tempfile::TempDir| std::fs::read(folder.path().join(name)).unwrap();
        assert_eq!(read(&from), read(&to), "{name}");
    }
    exits(&run(&node.address, &["put", "p/../escape", "x"]), 0);
    let escaped = run(&node.address, &dump);
    exits(&escaped, 12);
    assert!(text(&escaped.stderr).contains("error[KEY_NOT_A_PATH]"));
}

#[test]
fn what_load_could_not_store_is_listed() {
    let node = Node::start(1);
    let lines = b"nonsense\n{\"key\":\"a\",\"value\":\"1\"}\n";
    let load = run_with_stdin(&node.address, &["load", "-"], lines);
    exits(&load, 12);
    let failed = json(&load.stdout);
    assert_eq!((&failed["error"], &failed["line"]), (&"USAGE".into(), &1.into()));
    let load = run_with_stdin(nowhere(), &["load", "-"], &lines[9..]);
    exits(&load, 6);
}

#[test]
fn a_load_leaves_of_each_key_what_its_source_says_however_often_it_is_said() {
    let node = Node::start(1);
    let at = node.address.as_str();
    exits(&run(at, &["put", "s", "1", "--blind"]), 0);
    exits(&run(at, &["put", "s", "2", "--blind"]), 0);
    exits(&run(at, &["put", "k", "old"]), 0);
    let dump = run(at, &["dump"]).stdout;
    let load = |bytes: &[u8], how: &str| {
        let output = run_with_stdin(at, &["load", "-", "--on-conflict", how], bytes);
        exits(&output, 0);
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
    exits(&run(at, &["put", "k", "new"]), 0);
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
    let (node, folder) = (Node::start(1), tempfile::tempdir().unwrap());
    let at = node.address.as_str();
    let path = folder.path().join("my users.csv");
    let path = path.to_str().unwrap();
    std::fs::write(path, "\u{feff}id;name\r\n7;\"Ann; \"\"A\"\"\"\r\n8;Bo\r\n;\r\n").unwrap();
    let refused = run(at, &["load", path]);
    fails(&refused, 2);
    assert!(text(&refused.stderr).contains(&format!("kvctl load '{path}' --key id\n")));
    exits(&run(at, &["load", path, "--key", "id", "--value", "name"]), 0);
    assert_eq!(text(&run(at, &["get", "7"]).stdout), "Ann; \"A\"");
    exits(&run(at, &["load", path, "--key", "id"]), 0);
    assert_eq!(json(&run(at, &["get", "8"]).stdout), serde_json::json!({"id": "8", "name": "Bo"}));
    fails(&run(at, &["load", path, "--value", "name"]), 2);
    fails(&run(at, &["load", path, "--key", "nope"]), 2);
}

#[test]
fn a_column_without_a_name_is_not_what_an_unset_variable_means() {
    let (node, folder) = (Node::start(1), tempfile::tempdir().unwrap());
    let at = node.address.as_str();
    exits(&run(at, &["put", "7", "precious"]), 0);
    let path = folder.path().join("users.csv");
    let path = path.to_str().unwrap();
    // This is Excel's format, except that the second row omits the last separator.
    std::fs::write(path, "id;name;\r\n7;Ann;\r\n8;Bo\r\n").unwrap();
    for name in ["", " "] {
        for columns in [["--key", "id", "--value", name], ["--key", name, "--value", "name"]] {
            let refused = run(at, &[&["load", path][..], &columns].concat());
            fails(&refused, 2);
            let said = text(&refused.stderr);
            assert!(said.contains("empty column name"), "{said}");
        }
    }
    assert_eq!(text(&run(at, &["get", "7"]).stdout), "precious");
}

#[test]
fn a_load_is_done_when_w_replicas_have_it() {
    let node = Node::start(1);
    let line = b"{\"key\":\"k\",\"value\":\"v\"}\n";
    let load = || run_with_stdin(&node.address, &["load", "-"], line);
    {
        let mut plans = node.plans.lock().unwrap();
        (plans.keyspace.n, plans.keyspace.r, plans.keyspace.w) = (3, 1, 3);
    }
    for _ in 0..2 {
        exits(&load(), 5);
        assert_eq!(run(&node.address, &["get", "k"]).stdout, b"v", "the value must be on one replica");
    }
    let one = run_with_stdin(&node.address, &["load", "-", "--w", "1"], line);
    exits(&one, 0);
    assert!(text(&one.stderr).contains("1 unchanged"), "{}", text(&one.stderr));
    node.plans.lock().unwrap().replicas_up = 3;
    let now = load();
    exits(&now, 0);
    assert!(text(&now.stderr).contains("1 unchanged"), "{}", text(&now.stderr));
}

#[test]
fn values_beside_a_line_that_cannot_be_read_replace_none() {
    let node = Node::start(1);
    let at = node.address.as_str();
    for value in ["v1", "v2", "v3"] {
        exits(&run(at, &["put", "b", value, "--blind"]), 0);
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
    let other = Node::start(2);
    let cut = format!("{}\n{half}", lines[0]);
    exits(&run_with_stdin(&other.address, &["load", "-"], cut.as_bytes()), 12);
    assert_eq!(run(&other.address, &["get", "b"]).stdout, b"v1");
    // An existing value would have to be replaced.
    exits(&run(&other.address, &["put", "b", "newer"]), 0);
    let load = run_with_stdin(&other.address, &["load", "-"], cut.as_bytes());
    exits(&load, 12);
    assert!(text(&load.stdout).contains("SIBLINGS"), "{}", text(&load.stdout));
    assert_eq!(hashes(&other.address).lines().count(), 2);
}

#[test]
fn as_many_siblings_as_a_key_may_have_replace_as_many() {
    let node = Node::start(1);
    let at = node.address.as_str();
    for round in 0..2 {
        let line = |n: usize| {
            format!("{{\"key\":\"k\",\"value\":\"{round} {n}\",\"context\":\"kvc1.AA\"}}\n")
        };
        let lines: String = (0..SIBLINGS_MAX).map(line).collect();
        exits(&run_with_stdin(at, &["load", "-"], lines.as_bytes()), 0);
        let dump = run(at, &["dump", "-q", "-o", "json"]);
        assert_eq!(text(&dump.stdout).lines().count(), SIBLINGS_MAX);
        let last = run(at, &["get", "k", "--sibling", "newest"]).stdout;
        assert!(text(&last).starts_with(&format!("{round} ")), "{}", text(&last));
    }
}

#[test]
fn load_warns_once_about_each_unknown_field() {
    let node = Node::start(1);
    let rows = br#"{"key":"a","value":"1","ttl_ms":5} {"key":"b","value":"2","ttl_ms":5}"#;
    let load = run_with_stdin(&node.address, &["load", "-"], rows);
    exits(&load, 0);
    assert_eq!(text(&load.stderr).matches(r#"ignoring unknown field "ttl_ms""#).count(), 1);
    assert_eq!(run(&node.address, &["get", "b"]).stdout, b"2");
}

#[test]
fn load_rejects_flags_that_do_not_apply_to_its_source() {
    let (node, folder) = (Node::start(1), tempfile::tempdir().unwrap());
    let tree = folder.path().to_str().unwrap();
    fails(&run(&node.address, &["load", "-", "--prefix", "p/"]), 2);
    fails(&run(&node.address, &["load", "--tree", tree, "--value", "name"]), 2);
}

#[test]
fn a_linearizable_load_applies_its_conflict_policy_to_a_concurrent_write() {
    for (policy, winner) in [("skip", "theirs"), ("replace", "ours")] {
        let node = Node::start(1);
        {
            let mut plans = node.plans.lock().unwrap();
            plans.keyspace.mode = Mode::Linearizable.into();
            plans.racing_value = Some("theirs".into());
        }
        let row = br#"{"key":"lock","value":"ours"}"#;
        exits(&run_with_stdin(&node.address, &["load", "-", "--on-conflict", policy], row), 0);
        assert_eq!(text(&run(&node.address, &["get", "lock"]).stdout), winner, "{policy}");
    }
}

#[test]
fn a_put_from_a_lost_batch_is_resent_as_a_retry() {
    let node = Node::start(1);
    node.plans.lock().unwrap().loses_batches = true;
    exits(&run_with_stdin(&node.address, &["load", "-"], br#"{"key":"k","value":"v"}"#), 0);
    let puts = node.plans.lock().unwrap().puts.clone();
    // The batch, the batch again, and the individual put.
    assert_eq!(puts.iter().map(|put| put.retry).collect::<Vec<_>>(), [false, true, true]);
    assert!(puts.iter().all(|put| put.request_id == puts[0].request_id));
}
