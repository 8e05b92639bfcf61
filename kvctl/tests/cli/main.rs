//! Black-box tests that run the `kvctl` binary and check its exit code, stdout and stderr.
//!
//! Commands that need a cluster run against an in-process stub node. The stub keeps values in
//! memory and uses a write counter to distinguish siblings.

#![allow(clippy::unwrap_used, reason = "a panic in a test reports its location")]

mod bench;
mod bulk;
mod conflicts;
mod deletes;
mod endpoints;
mod imports;
mod plans;
mod s3;
mod spellings;
mod stub;
mod values;
mod views;

use std::io::Read;
use std::time::{Duration, Instant};
use stub::*;

#[test]
fn usage_error_exits_with_code_2() {
    for args in [
        &[] as &[&str],
        &["frobnicate"],
        &["get"],
        &["get", ""],
        &["get", "a", "b"],
        &["get", "a", "--sibling", "all"],
        &["get", "--key-hex", "xyz"],
        &["put", "k", "v", "--value-file", "f"],
        &["put", "k", "v", "--strict", "--sloppy"],
        &["put", "k", "--value-b64", "*"],
        &["--timeout", "soon", "status"],
        &["help", "frobnicate"],
        &["load", "/nonexistent/file"],
    ] {
        let output = run_kvctl(closed_address(), args);
        assert_eq!(output.status.code(), Some(2), "{args:?}");
        assert!(output.stdout.is_empty(), "{args:?}");
    }
}

#[test]
fn unreachable_cluster_fails_fast_with_exit_code_6() {
    let start = Instant::now();
    let output = run_kvctl(closed_address(), &["status"]);
    assert_failure(&output, 6);
    assert!(start.elapsed() < Duration::from_secs(5));
    let stderr = as_utf8(&output.stderr);
    assert!(stderr.starts_with("error[UNREACHABLE]: no node reachable\n"), "{stderr}");
    assert!(stderr.contains(closed_address()) && stderr.contains("  try "), "{stderr}");
    assert!(!stderr.contains('\x1b'), "piped output must not contain color codes");
}

#[test]
fn json_output_prints_errors_as_one_json_line() {
    for (args, exit) in [
        (&["get", "k", "-o", "json"] as &[&str], 6),
        (&["nodes", "list", "-o", "jsonl"], 6),
        (&["get", "-o", "json"], 2),
        (&["get", "k", "-o", "json", "--timeout", "x"], 2),
    ] {
        let output = run_kvctl(closed_address(), args);
        assert_failure(&output, exit);
        assert_eq!(as_utf8(&output.stderr).lines().count(), 1, "{args:?}");
        let error = &parse_json(&output.stderr)["error"];
        assert_eq!(error["exit"], exit, "{args:?}");
        for field in ["code", "what", "why", "state", "try"] {
            assert!(error[field].is_string(), "{args:?} {field}");
        }
        assert!(error.get("outcome").is_some());
    }
}

#[test]
fn help_goes_to_stdout_and_lists_the_exit_codes() {
    for args in [
        &["--help"] as &[&str],
        &["help"],
        &["help", "put"],
        &["help", "nodes", "list"],
        &["get", "--help"],
        &["--version"],
    ] {
        let output = run_kvctl(closed_address(), args);
        assert_exit(&output, 0);
        assert!(!output.stdout.is_empty() && output.stderr.is_empty(), "{args:?}");
    }
    let help = run_kvctl(closed_address(), &["help", "put"]);
    assert!(as_utf8(&help.stdout).contains("Examples:"));
    let codes = run_kvctl(closed_address(), &["help", "exit-codes"]);
    assert_exit(&codes, 0);
    for code in ["0 ", "5 ", "12 ", "141 "] {
        assert!(as_utf8(&codes.stdout).lines().any(|line| line.starts_with(code)));
    }
}

#[test]
fn top_level_help_groups_the_commands_by_topic() {
    for args in [&["--help"] as &[&str], &["-h"], &["help"], &[]] {
        let output = run_kvctl(closed_address(), args);
        let help = as_utf8(if args.is_empty() { &output.stderr } else { &output.stdout });
        if args == ["help"] {
            assert!(help.contains("\nSets:\n  sadd ") && help.contains("--tls-ca"), "{help}");
        } else {
            assert!(help.contains(" sadd srem smembers\n"), "{args:?}: {help}");
            assert!(
                help.lines().count() <= 48 && help.lines().all(|line| line.len() <= 80),
                "{help}"
            );
        }
        assert!(!help.contains("Commands:"), "{args:?}: {help}");
    }
}

#[test]
fn completions_and_version_work_without_a_cluster() {
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        let output = run_kvctl(closed_address(), &["completions", shell]);
        assert_exit(&output, 0);
        assert!(as_utf8(&output.stdout).contains("KVCTL_COMPLETE"), "{shell}");
    }
    let output = run_kvctl(closed_address(), &["version", "-o", "json"]);
    assert_exit(&output, 0);
    let version = parse_json(&output.stdout);
    assert_eq!(version["data"]["kvctl"], env!("CARGO_PKG_VERSION"));
    assert!(version["data"]["kvd"].is_null());
}

#[test]
fn completion_offers_commands_and_cluster_names() {
    let (node, home) = (StubNode::start(1), tempfile::tempdir().unwrap());
    let config = home.path().join("config.toml");
    std::fs::write(&config, "[profiles.live]\n[profiles.test]\n").unwrap();
    // Invoke kvctl like the bash script does, completing the last word.
    let completed = |endpoint: &str, line: &str| {
        let words: Vec<&str> = ["--"].into_iter().chain(line.split(' ')).collect();
        let mut command = build_kvctl_command(home.path(), endpoint, &words);
        command.env("KVCTL_COMPLETE", "bash").env("KVCTL_CONFIG", &config);
        let output = command.env("_CLAP_COMPLETE_INDEX", (words.len() - 2).to_string()).output();
        let output = output.unwrap();
        assert_exit(&output, 0);
        assert!(output.stderr.is_empty(), "{line}: {}", as_utf8(&output.stderr));
        as_utf8(&output.stdout).replace('\n', " ")
    };
    let at = node.address.as_str();
    assert_eq!(completed(at, "kvctl keysp"), "keyspaces");
    assert_eq!(completed(at, "kvctl nodes show n"), "n1");
    assert_eq!(completed(at, "kvctl hints list --for n"), "n1");
    assert_eq!(completed(at, "kvctl keyspaces show d"), "default");
    assert_eq!(completed(at, "kvctl get -k d"), "default");
    assert_eq!(completed(at, "kvctl --profile l"), "live");
    assert_eq!(
        completed(closed_address(), "kvctl nodes show n"),
        "",
        "an unreachable cluster must yield no completions"
    );
    let elsewhere = format!("kvctl --endpoint {at} nodes show n");
    assert_eq!(completed(closed_address(), &elsewhere), "n1");
    assert_eq!(completed(at, "kvctl get u"), "", "keys must never be completed");
}

#[test]
fn every_command_has_a_manual_page() {
    let folder = tempfile::tempdir().unwrap();
    let page = run_kvctl(closed_address(), &["man", "nodes", "add"]);
    assert_exit(&page, 0);
    assert!(as_utf8(&page.stdout).contains(".TH kvctl-nodes-add 1"), "{}", as_utf8(&page.stdout));
    assert_failure(&run_kvctl(closed_address(), &["man", "frobnicate"]), 2);
    assert_exit(
        &run_kvctl(closed_address(), &["man", "--out-dir", folder.path().to_str().unwrap()]),
        0,
    );
    for name in ["kvctl.1", "kvctl-get.1", "kvctl-nodes-add.1", "kvctl-bench.1"] {
        assert!(folder.path().join(name).exists(), "{name}");
    }
}

#[test]
fn broken_pipe_causes_exit_without_error_message() {
    for args in [&["completions", "bash"] as &[&str], &["--help"], &["help", "exit-codes"]] {
        let home = tempfile::tempdir().unwrap();
        let mut command = build_kvctl_command(home.path(), closed_address(), args);
        // The reading end is closed before kvctl starts, so the first write must fail.
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let mut child = command.stdout(writer).spawn().unwrap();
        let mut stderr = String::new();
        child.stderr.take().unwrap().read_to_string(&mut stderr).unwrap();
        assert_eq!(child.wait().unwrap().code(), Some(141), "{args:?}");
        assert_eq!(stderr, "", "{args:?}");
    }
}

#[test]
fn non_interactive_init_requires_yes_flag_and_suggests_command() {
    let member = format!("n1={}", closed_address());
    let args = ["cluster", "init", "--name", "it's", &member, "--zone", "a"];
    let output = run_kvctl(closed_address(), &args);
    assert_failure(&output, 9);
    let command = format!(r"kvctl cluster init --name 'it'\''s' {member} --zone a --yes");
    assert!(as_utf8(&output.stderr).contains(&command), "{}", as_utf8(&output.stderr));
    let confirmed = [&args[..], &["--yes"]].concat();
    assert_failure(&run_kvctl(closed_address(), &confirmed), 6);
}

#[test]
fn malformed_config_file_causes_exit_code_2() {
    let home = tempfile::tempdir().unwrap();
    let folder = home.path().join(".config/kvctl");
    std::fs::create_dir_all(&folder).unwrap();
    std::fs::write(folder.join("config.toml"), "keyspace = [").unwrap();
    assert_failure(
        &build_kvctl_command(home.path(), closed_address(), &["status"]).output().unwrap(),
        2,
    );
}

#[test]
fn output_files_keep_their_links_and_permissions() {
    use std::os::unix::fs::{PermissionsExt, symlink};
    let (node, folder) = (StubNode::start(1), tempfile::tempdir().unwrap());
    let at = node.address.as_str();
    assert_exit(&run_kvctl(at, &["put", "k", "value"]), 0);
    let file = |name: &str| folder.path().join(name);
    let path = |name: &str| file(name).to_str().unwrap().to_owned();
    std::fs::write(file("secret"), "a longer value").unwrap();
    std::fs::set_permissions(file("secret"), PermissionsExt::from_mode(0o600)).unwrap();
    symlink("secret", file("link")).unwrap();
    symlink("secret", file("k")).unwrap();
    let into = path("");
    for args in [
        ["--out", &path("secret")],
        ["--out", &path("link")],
        ["--out-dir", &into],
        ["--context-out", &path("link")],
    ] {
        assert_exit(&run_kvctl(at, &[&["get", "k"][..], &args].concat()), 0);
        assert!(file("link").is_symlink() && file("k").is_symlink(), "{args:?}");
        assert_eq!(file("secret").metadata().unwrap().permissions().mode() & 0o777, 0o600);
        let written = std::fs::read_to_string(file("secret")).unwrap();
        assert!(written == "value" || written.starts_with("kvc1."), "{written}");
    }

    // This link is equivalent to /dev/stdout. If stdout is a file, output continues at its current
    // position.
    symlink("/proc/self/fd/1", file("stdout")).unwrap();
    let script = format!(
        "echo head; {} get k --out {}; echo; echo tail",
        env!("CARGO_BIN_EXE_kvctl"),
        path("stdout")
    );
    let mut shell = std::process::Command::new("sh");
    shell.args(["-c", &script]).env_clear().env("HOME", folder.path()).env("KVCTL_ENDPOINTS", at);
    let log = std::fs::File::create(file("log")).unwrap();
    assert!(shell.stdout(log).status().unwrap().success());
    assert_eq!(std::fs::read_to_string(file("log")).unwrap(), "head\nvalue\ntail\n");
    assert!(file("stdout").is_symlink());
}

#[test]
fn explicit_output_format_is_used_or_rejected_if_unsupported() {
    let (node, home) = (StubNode::start(1), tempfile::tempdir().unwrap());
    let at = node.address.as_str();
    assert_exit(&run_kvctl(at, &["put", "a", "1", "--blind"]), 0);
    assert_exit(&run_kvctl(at, &["put", "a", "2", "--blind"]), 0);
    assert_exit(&run_kvctl(at, &["put", "b c", "3"]), 0);
    for (args, refused) in [
        (&["get", "b c"][..], &["name", "tsv", "wide"][..]),
        (&["put", "b c", "3"], &["name", "tsv", "wide", "raw"]),
        (&["exists", "a"], &["name", "tsv", "wide", "raw"]),
        (&["delete", "x"], &["name", "tsv", "wide", "raw"]),
        (&["load", "-", "--force=empty"], &["name", "tsv", "wide", "raw"]),
        (&["dump"], &["tsv", "wide", "raw", "table"]),
        (&["dump", "--hash"], &["json", "jsonl", "name", "tsv", "wide", "raw"]),
        (&["bench", "--clean"], &["name", "tsv", "wide", "raw"]),
        (&["ring", "export"], &["table", "name", "tsv", "wide", "raw"]),
        (&["schema", "get"], &["table", "name", "tsv", "wide", "raw"]),
        (&["completions", "bash"], &["json", "jsonl", "name", "tsv", "wide", "raw"]),
        (&["help"], &["json", "jsonl", "name", "tsv", "wide", "raw"]),
        (&["status"], &["raw"]),
        (&["nodes", "list"], &["raw"]),
        (&["keyspaces", "list"], &["raw"]),
        (&["locate", "a"], &["raw"]),
        (&["version"], &["raw"]),
        (&["nodes", "show", "n1"], &["raw"]),
        (&["ring", "show"], &["raw"]),
        (&["quorum", "show"], &["raw"]),
        (&["quorum", "what-if", "--w", "1"], &["raw"]),
        (&["ops", "list"], &["raw"]),
        (&["certs", "list"], &["raw"]),
        (&["repair", "status", "--node", "n1"], &["raw"]),
        (&["rebalance", "--dry-run"], &["raw"]),
    ] {
        for format in ["table", "wide", "json", "jsonl", "tsv", "name", "raw", "svg"] {
            let output = run_kvctl(at, &[args, &["-o", format]].concat());
            if refused.contains(&format) || format == "svg" && args != ["ring", "export"] {
                assert_failure(&output, 2);
                continue;
            }
            assert_exit(&output, 0);
            let stdout_text = as_utf8(&output.stdout);
            match format {
                // Each line of a dump is a separate object.
                "json" if args == ["dump"] => {}
                "json" => assert!(stdout_text.is_empty() || parse_json(&output.stdout).is_object()),
                "jsonl" => stdout_text.lines().for_each(|line| drop(parse_json(line.as_bytes()))),
                "tsv" => {
                    assert!(stdout_text.lines().all(|line| line.contains('\t')), "{stdout_text}")
                }
                _ => {}
            }
        }
        // An unsupported default format is not an error.
        let mut preferring = build_kvctl_command(home.path(), at, args);
        assert_exit(&preferring.env("KVCTL_OUTPUT", "name").output().unwrap(), 0);
    }

    let dumped = |args: &[&str]| run_kvctl(at, &[&["dump", "-q"], args].concat()).stdout;
    assert_eq!(as_utf8(&dumped(&["-o", "name"])), "a\nb c\n");
    let lines = dumped(&[]);
    assert_eq!(as_utf8(&lines).lines().count(), 3);
    assert_eq!(dumped(&["-o", "json", "--page", "1"]), lines);
    let mut preferring = build_kvctl_command(home.path(), at, &["dump", "-q"]);
    assert_eq!(preferring.env("KVCTL_OUTPUT", "name").output().unwrap().stdout, lines);
}

#[test]
fn full_disk_leaves_the_output_file_unchanged() {
    use std::os::unix::fs::symlink;
    let (node, folder) = (StubNode::start(1), tempfile::tempdir().unwrap());
    let file = |name: &str| folder.path().join(name);
    std::fs::write(file("value"), vec![b'v'; 100_000]).unwrap();
    let value = file("value");
    assert_exit(
        &run_kvctl(&node.address, &["put", "k", "--value-file", value.to_str().unwrap()]),
        0,
    );
    std::fs::write(file("precious"), "precious").unwrap();
    symlink("precious", file("link")).unwrap();
    // The file size limit simulates a full disk.
    let script = format!(
        "trap '' XFSZ; ulimit -f 8; exec {} get k --out {}",
        env!("CARGO_BIN_EXE_kvctl"),
        file("link").display()
    );
    let mut shell = std::process::Command::new("sh");
    shell.args(["-c", &script]).env_clear().env("HOME", folder.path());
    let output = shell.env("KVCTL_ENDPOINTS", &node.address).output().unwrap();
    assert_failure(&output, 1);
    assert_eq!(std::fs::read_to_string(file("precious")).unwrap(), "precious");
}
