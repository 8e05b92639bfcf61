//! Tests for reading and writing values. They check that values round-trip unchanged, that siblings
//! stay distinct, and that a missing value is never treated as an empty one.

use crate::stub::*;

#[test]
fn invalid_context_causes_exit_code_4() {
    for context in ["nonsense", "kvc1.*", "kvc2.AAAA"] {
        let output = run_kvctl(closed_address(), &["put", "k", "v", "--context", context]);
        assert_failure(&output, 4);
        assert!(as_utf8(&output.stderr).starts_with("error[CONTEXT_INVALID]"));
    }
}

#[test]
fn values_round_trip_byte_for_byte() {
    let node = StubNode::start(1);
    let every_byte: Vec<u8> = (0..=255).cycle().take(100_000).collect();
    for value in [&every_byte[..], b"text", b"\n", b"a\r\n\0"] {
        let put = run_kvctl_with_stdin(&node.address, &["put", "k"], value);
        assert_exit(&put, 0);
        assert!(put.stdout.is_empty() && put.stderr.is_empty());
        let get = run_kvctl(&node.address, &["get", "k"]);
        assert_exit(&get, 0);
        assert!(get.stdout == value);
    }
    assert_exit(&run_kvctl(&node.address, &["put", "k", "-5"]), 0);
    assert_eq!(run_kvctl(&node.address, &["get", "k"]).stdout, b"-5");
    assert_exit(&run_kvctl(&node.address, &["put", "--key-hex", "00ff", "--value-b64", "AP8="]), 0);
    assert_eq!(run_kvctl(&node.address, &["get", "--key-b64", "AP8="]).stdout, b"\0\xff");
    assert_exit(&run_kvctl(&node.address, &["put", "--key-hex", "00ff", "plain"]), 0);
    assert_eq!(run_kvctl(&node.address, &["get", "--key-hex", "00ff"]).stdout, b"plain");
}

#[test]
fn missing_key_is_distinguished_from_empty_value() {
    let node = StubNode::start(1);
    assert_failure(&run_kvctl(&node.address, &["get", "k"]), 3);
    assert_failure(&run_kvctl(&node.address, &["get", "k", "-o", "json"]), 3);
    assert_exit(&run_kvctl(&node.address, &["exists", "k"]), 3);
    assert_exit(&run_kvctl(&node.address, &["put", "k", ""]), 0);
    assert_exit(&run_kvctl(&node.address, &["get", "k"]), 0);
    assert_exit(&run_kvctl(&node.address, &["exists", "k"]), 0);
    assert_exit(&run_kvctl(&node.address, &["delete", "k", "--must-exist"]), 0);
    assert_exit(&run_kvctl(&node.address, &["exists", "k"]), 3);
    assert_exit(&run_kvctl(&node.address, &["delete", "k"]), 0);
    assert_failure(&run_kvctl(&node.address, &["delete", "k", "--must-exist"]), 3);
}

#[test]
fn siblings_are_never_picked_implicitly_or_lost() {
    let node = StubNode::start(1);
    let at = node.address.as_str();
    assert_exit(&run_kvctl(at, &["put", "k", "one", "--blind"]), 0);
    assert_exit(&run_kvctl(at, &["put", "k", "three", "--blind"]), 0);

    let get = run_kvctl(at, &["get", "k"]);
    assert_failure(&get, 4);
    let stderr = as_utf8(&get.stderr);
    assert!(stderr.starts_with("error[SIBLINGS]: k has 2 concurrent values\n"), "{stderr}");
    assert!(stderr.contains("\n  0  3 B  sha256:7692c3ad3540"), "{stderr}");
    assert!(stderr.contains("three"), "{stderr}");

    let all = run_kvctl(at, &["get", "k", "-o", "json"]);
    assert_exit(&all, 0);
    let response = parse_json(&all.stdout);
    assert_eq!(response["schema"], "kvctl.get/v1");
    assert_eq!(response["siblings"].as_array().unwrap().len(), 2);
    assert_eq!(response["siblings"][0]["value_b64"], "b25l");
    assert!(response["siblings"][0]["dot"]["counter"].is_string());
    assert!(response["context"].as_str().unwrap().starts_with("kvc1."));

    assert_eq!(run_kvctl(at, &["get", "k", "--sibling", "1"]).stdout, b"three");
    assert_eq!(run_kvctl(at, &["get", "k", "--sibling", "newest"]).stdout, b"three");
    assert_failure(&run_kvctl(at, &["get", "k", "--sibling", "2"]), 3);
    let folder = tempfile::tempdir().unwrap();
    let into = folder.path().to_str().unwrap();
    assert_exit(&run_kvctl(at, &["get", "k", "--sibling", "all", "--out-dir", into]), 0);
    assert_eq!(std::fs::read(folder.path().join("k~1")).unwrap(), b"three");

    assert_failure(&run_kvctl(at, &["put", "k", "mine"]), 4);
    assert_failure(&run_kvctl(at, &["delete", "k"]), 4);
    assert_exit(&run_kvctl(at, &["put", "k", "merged", "--resolve"]), 0);
    assert_eq!(run_kvctl(at, &["get", "k"]).stdout, b"merged");
}

#[test]
fn put_reports_that_it_stored_the_value_if_it_cannot_save_the_context() {
    let (node, folder) = (StubNode::start(1), tempfile::tempdir().unwrap());
    let unwritable = folder.path().join("missing/context");

    let put =
        run_kvctl(&node.address, &["put", "k", "v", "--context-out", unwritable.to_str().unwrap()]);

    assert_exit(&put, 1);
    assert!(String::from_utf8_lossy(&put.stderr).contains("the value was stored"));
    assert_eq!(run_kvctl(&node.address, &["get", "k"]).stdout, b"v");
}

#[test]
fn read_modify_write_replaces_only_the_value_read() {
    let node = StubNode::start(1);
    let at = node.address.as_str();
    let folder = tempfile::tempdir().unwrap();
    let file = |name: &str| folder.path().join(name).to_str().unwrap().to_owned();
    let (context, value) = (file("c"), file("v"));
    let from_file = format!("@{context}");
    assert_exit(&run_kvctl(at, &["put", "k", "1"]), 0);
    assert_exit(&run_kvctl(at, &["get", "k", "--context-out", &context, "--out", &value]), 0);
    assert_eq!(std::fs::read(&value).unwrap(), b"1");
    assert_exit(&run_kvctl(at, &["put", "k", "2", "--context", &from_file]), 0);
    assert_eq!(run_kvctl(at, &["get", "k"]).stdout, b"2");

    // The context predates "2", so "3" does not replace that value.
    let put = run_kvctl(at, &["put", "k", "3", "--context", &from_file]);
    assert_exit(&put, 0);
    assert_eq!(as_utf8(&put.stderr), "note: k now has 2 concurrent values\n");
    assert_failure(&run_kvctl(at, &["get", "k", "--out", &value]), 4);
    assert_eq!(std::fs::read(&value).unwrap(), b"1", "a failed get must leave the file unchanged");
}

#[test]
fn multi_key_get_reports_each_key_separately() {
    let node = StubNode::start(1);
    let at = node.address.as_str();
    assert_exit(&run_kvctl(at, &["put", "a", "1"]), 0);
    assert_exit(&run_kvctl(at, &["put", "x/y", "2"]), 0);
    let folder = tempfile::tempdir().unwrap();
    let into = folder.path().to_str().unwrap();
    assert_exit(&run_kvctl(at, &["get", "a", "x/y", "--out-dir", into]), 0);
    assert_eq!(std::fs::read(folder.path().join("x%2Fy")).unwrap(), b"2");
    let partly = run_kvctl(at, &["get", "a", "nope", "-o", "jsonl"]);
    assert_exit(&partly, 12);
    assert_eq!(parse_json(&partly.stdout)["key"], "a");
    assert_eq!(parse_json(&partly.stderr)["error"]["code"], "NOT_FOUND");
}

#[test]
fn corrupt_value_is_not_returned() {
    let node = StubNode::start(1);
    assert_exit(&run_kvctl(&node.address, &["put", "damaged", "v"]), 0);
    let get = run_kvctl(&node.address, &["get", "damaged"]);
    assert_failure(&get, 1);
    assert!(as_utf8(&get.stderr).starts_with("error[CHECKSUM_MISMATCH]"));
}

#[test]
fn server_error_keeps_its_code_and_outcome() {
    let node = StubNode::start(1);
    let put = run_kvctl(&node.address, &["put", "k", "v", "--w", "9", "-o", "json"]);
    assert_failure(&put, 2);
    let error = &parse_json(&put.stderr)["error"];
    assert_eq!(error["code"], "QUORUM_INVALID");
    assert_eq!(error["outcome"], "not_applied");
}

#[test]
fn omitted_value_is_not_treated_as_empty() {
    let (node, home) = (StubNode::start(1), tempfile::tempdir().unwrap());
    let at = node.address.as_str();
    assert_exit(&run_kvctl(at, &["put", "mode", "strict"]), 0);
    // The test's stdin is the null device, as in cron and CI.
    for option in ["-q", "-v", "--yes"] {
        assert_failure(&run_kvctl(at, &["put", "mode", option]), 2);
    }
    assert_exit(&run_kvctl(at, &["put", "option", "--", "-q"]), 0);
    assert_eq!(run_kvctl(at, &["get", "option"]).stdout, b"-q");

    let list = home.path().join("list");
    std::fs::write(&list, "a 1\nmode\nb 2\n").unwrap();
    let script = format!(
        "while read -r key value; do {} put \"$key\" $value || echo $?; done",
        env!("CARGO_BIN_EXE_kvctl")
    );
    let mut shell = std::process::Command::new("sh");
    shell.args(["-c", &script]).env_clear().env("HOME", home.path()).env("KVCTL_ENDPOINTS", at);
    let output = shell.stdin(std::fs::File::open(&list).unwrap()).output().unwrap();
    assert_eq!(as_utf8(&output.stdout), "2\n", "{}", as_utf8(&output.stderr));
    for (key, value) in [("a", "1"), ("mode", "strict"), ("b", "2")] {
        assert_eq!(as_utf8(&run_kvctl(at, &["get", key]).stdout), value);
    }

    // An unread file is a valid value, unless an argument gives another.
    for (args, expected) in [(&["put", "k"][..], "a 1\nmode\nb 2\n"), (&["put", "k", ""], "")] {
        let mut put = build_kvctl_command(home.path(), at, args);
        assert_exit(&put.stdin(std::fs::File::open(&list).unwrap()).output().unwrap(), 0);
        assert_eq!(as_utf8(&run_kvctl(at, &["get", "k"]).stdout), expected);
    }
}

#[test]
fn empty_input_does_not_blank_a_value() {
    let (node, file) = (StubNode::start(1), tempfile::NamedTempFile::new().unwrap());
    let at = node.address.as_str();
    assert_exit(&run_kvctl(at, &["put", "cfg", "old"]), 0);

    for source in [&[][..], &["--value-file", "-"], &["--value-file", "/dev/stdin"]] {
        let output = run_kvctl_with_stdin(at, &[&["put", "cfg"], source].concat(), b"");
        assert_failure(&output, 2);
        assert!(as_utf8(&output.stderr).contains("try    kvctl put KEY ''\n"), "{output:?}");
    }
    assert_eq!(run_kvctl(at, &["get", "cfg"]).stdout, b"old");

    assert_exit(&run_kvctl(at, &["put", "cfg", "--value-file", file.path().to_str().unwrap()]), 0);
    let get = run_kvctl(at, &["get", "cfg"]);
    assert_exit(&get, 0);
    assert_eq!(get.stdout, b"");
}

#[test]
fn misspelled_option_is_not_stored_as_the_value() {
    let node = StubNode::start(1);
    let at = node.address.as_str();
    assert_exit(&run_kvctl(at, &["put", "cfg", "old"]), 0);

    let options = ["--tll=5m", "--json", "-x", "-"];
    for option in options {
        let output = run_kvctl_with_stdin(at, &["put", "cfg", option, "--resolve"], b"new");
        assert_failure(&output, 2);
        let explicit = format!("try    kvctl put cfg --resolve -- {option}\n");
        assert!(as_utf8(&output.stderr).contains(&explicit), "{output:?}");
    }
    assert_failure(&run_kvctl(at, &["put", "--key-hex", "636667", "-"]), 2);
    assert_eq!(run_kvctl(at, &["get", "cfg"]).stdout, b"old");

    let explicit = options.map(|option| vec!["--", option]);
    let unambiguous = ["-1.5", "-----BEGIN", "- item"].map(|value| vec![value]);
    for value in explicit.into_iter().chain(unambiguous) {
        assert_exit(&run_kvctl(at, &[&["put", "cfg"], &value[..]].concat()), 0);
        assert_eq!(as_utf8(&run_kvctl(at, &["get", "cfg"]).stdout), value[value.len() - 1]);
    }
}
