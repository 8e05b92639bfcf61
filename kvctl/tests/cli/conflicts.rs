//! Tests for listing, resolving and editing siblings.

use crate::stub::*;
use std::io::Read;

/// Starts a stub node and stores each of `values` as a sibling under the key `k`.
fn start_node_with_siblings(values: &[&str]) -> StubNode {
    let node = StubNode::start(1);
    for value in values {
        assert_exit(&run_kvctl(&node.address, &["put", "k", value, "--blind"]), 0);
    }
    node
}

fn get_value(node: &StubNode) -> String {
    let output = run_kvctl(&node.address, &["get", "k"]);
    assert_exit(&output, 0);
    as_utf8(&output.stdout).to_owned()
}

#[test]
fn keys_with_siblings_are_listed() {
    let node = start_node_with_siblings(&["one", "two"]);
    assert_exit(&run_kvctl(&node.address, &["put", "alone", "x"]), 0);
    assert_exit(&run_kvctl(&node.address, &["put", "other", "1", "--blind"]), 0);
    assert_exit(&run_kvctl(&node.address, &["put", "other", "2", "--blind"]), 0);
    let list =
        |args: &[&str]| run_kvctl(&node.address, &[&["siblings", "list"][..], args].concat());
    assert_eq!(list(&["-o", "name"]).stdout, b"k\nother\n");
    assert_eq!(list(&["-o", "name", "--prefix", "o"]).stdout, b"other\n");
    let cut = list(&["--limit", "1", "-o", "json"]);
    assert_exit(&cut, 0);
    let found = parse_json(&cut.stdout);
    assert_eq!(found["data"].as_array().unwrap().len(), 1);
    let first = &found["data"][0];
    assert_eq!((&first["key_b64"], &first["values"]), (&"aw==".into(), &2.into()));
    assert!(as_utf8(&cut.stderr).contains("truncated to 1 entries"));
    // The stub cannot read this prefix from enough replicas.
    assert_exit(&list(&["--prefix", "away/"]), 12);
}

#[test]
fn picked_value_replaces_all_siblings() {
    for (pick, left) in [("1", "two"), ("newest", "two"), ("sha256:7692", "one")] {
        let node = start_node_with_siblings(&["one", "two"]);
        let resolve = ["resolve", "k", "--pick", pick];
        let dry = run_kvctl(&node.address, &[&resolve[..], &["--dry-run"]].concat());
        assert_exit(&dry, 0);
        assert_eq!(as_utf8(&dry.stdout), left, "{pick}");
        assert_failure(&run_kvctl(&node.address, &["get", "k"]), 4);
        let done = run_kvctl(&node.address, &resolve);
        assert_exit(&done, 0);
        assert!(done.stdout.is_empty() && done.stderr.is_empty());
        assert_eq!(get_value(&node), left, "{pick}");
        assert_exit(&run_kvctl(&node.address, &resolve), 0);
    }
    let node = start_node_with_siblings(&["one", "two"]);
    assert_failure(&run_kvctl(&node.address, &["resolve", "k", "--pick", "2"]), 3);
    assert_failure(&run_kvctl(&node.address, &["resolve", "nothing", "--pick", "0"]), 3);
    assert_failure(&run_kvctl(&node.address, &["resolve", "k"]), 2);
}

#[test]
fn resolve_exec_merges_siblings_only_if_command_succeeds() {
    let node = start_node_with_siblings(&["b\na", "c\na"]);
    let resolve = |command: &str| run_kvctl(&node.address, &["resolve", "k", "--exec", command]);
    assert_failure(&resolve("echo half; exit 3"), 8);
    assert_failure(&resolve("true"), 8);
    assert_failure(&run_kvctl(&node.address, &["get", "k"]), 4);
    assert_exit(&resolve("sort -u; cat \"$2\""), 0);
    assert_eq!(get_value(&node), "a\nb\nc\nc\na");
}

#[test]
fn value_written_during_a_merge_is_also_merged() {
    let node = start_node_with_siblings(&["1", "2"]);
    // The merge command itself writes the key the first time it runs.
    let home = tempfile::tempdir().unwrap();
    let program = env!("CARGO_BIN_EXE_kvctl");
    let once = home.path().join("once").display().to_string();
    let command =
        format!("mkdir {once} 2>/dev/null && {program} put k 3 --blind; sort -n | tr -d '\\n'");
    let resolve = ["resolve", "k", "--exec", &command];
    assert_exit(&build_kvctl_command(home.path(), &node.address, &resolve).output().unwrap(), 0);
    assert_eq!(
        get_value(&node),
        "312",
        "the result must contain the first merge and the concurrent write"
    );
}

#[test]
fn picking_an_integer_sibling_requires_plain_integers_flag() {
    let node = start_node_with_siblings(&["10", "20\n"]);
    for pick in ["newest", "0", "sha256:4a44"] {
        let refused = run_kvctl(&node.address, &["resolve", "k", "--pick", pick]);
        assert_failure(&refused, 4);
        assert!(as_utf8(&refused.stderr).contains("sum is 30"), "{}", as_utf8(&refused.stderr));
    }
    assert_failure(
        &run_kvctl(&node.address, &["resolve", "k", "--exec", "cat", "--plain-integers"]),
        2,
    );
    assert_exit(&run_kvctl(&node.address, &["resolve", "k", "--pick", "0", "--plain-integers"]), 0);
    assert_eq!(get_value(&node), "10");

    let node = start_node_with_siblings(&["10", "text"]);
    assert_exit(&run_kvctl(&node.address, &["resolve", "k", "--pick", "0"]), 0);
}

#[test]
fn increment_is_retried_only_in_a_linearizable_keyspace() {
    let node = StubNode::start(1);
    let lost = run_kvctl(&node.address, &["incr", "k"]);
    assert!(!lost.status.success() && as_utf8(&lost.stderr).contains("unknown"), "{lost:?}");
    node.plans.lock().unwrap().keyspace.set_mode(proto::v1::Mode::Linearizable);
    assert_exit(&run_kvctl(&node.address, &["incr", "k"]), 0);
}

#[test]
fn edit_command_requires_a_terminal() {
    let node = start_node_with_siblings(&["one"]);
    assert_failure(&run_kvctl(&node.address, &["edit", "k"]), 9);
}

/// Runs `kvctl edit k` in a pseudo-terminal. Returns its output, followed by `exit CODE`.
fn run_edit(node: &StubNode, editor: &str) -> String {
    let home = tempfile::tempdir().unwrap();
    let (mut terminal, device) = pty_process::blocking::open().unwrap();
    let mut child = pty_process::blocking::Command::new(env!("CARGO_BIN_EXE_kvctl"))
        .args(["edit", "k"])
        .env_clear()
        .env("PATH", std::env::var_os("PATH").unwrap_or_default())
        .env("HOME", home.path())
        .env("EDITOR", editor)
        .env("KVCTL_ENDPOINTS", &node.address)
        .spawn(device)
        .unwrap();
    let mut output = Vec::new();
    // Linux reports the end of a terminal's output as EIO.
    let _ = terminal.read_to_end(&mut output);
    format!("{}exit {}", as_utf8(&output), child.wait().unwrap().code().unwrap())
}

#[test]
fn edited_value_replaces_the_value_that_was_read() {
    let node = start_node_with_siblings(&["one line"]);
    assert!(run_edit(&node, "true").contains("the value is unchanged"));
    assert!(run_edit(&node, "sed -i s/one/two/").contains("exit 0"));
    assert_eq!(get_value(&node), "two line");
    // Editors add a trailing newline.
    assert!(run_edit(&node, "printf 'three\\n' >").contains("exit 0"));
    assert_eq!(get_value(&node), "three");
    assert!(run_edit(&node, "false").contains("EDITOR_FAILED"));
    assert_eq!(get_value(&node), "three");
}

#[test]
fn siblings_are_merged_in_an_editor() {
    let node = start_node_with_siblings(&["one", "two"]);
    let output_text = run_edit(&node, "sed -i s/one/1/");
    assert!(
        output_text.contains("exit 4") && output_text.contains("your edits are saved in "),
        "{output_text}"
    );
    let kept =
        output_text.split("your edits are saved in ").nth(1).unwrap().lines().next().unwrap();
    let kept = std::path::Path::new(kept.trim());
    assert!(std::fs::read_to_string(kept).unwrap().contains("\n1\n"));
    std::fs::remove_dir_all(kept.parent().unwrap()).unwrap();
    assert!(run_edit(&node, "sed -i '/^<<<<<<< /d'").contains("exit 0"));
    assert_eq!(get_value(&node), "one\ntwo\n");
}
