//! The examples in kvctl's help are commands that work as typed: real processes.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use tests::process::{Cluster, binary, text};

/// Programs that examples hand things to and that may not be here, or would do something elsewhere.
const STAND_INS: [(&str, &str); 5] = [
    ("ssh", "exit 0"),
    ("nano", "exit 0"),
    ("man", "cat > /dev/null"),
    ("edit", "exit 0"),
    ("list", "echo key value"),
];

/// Exit codes of kvctl that no example may have: a fault of it, a command that is not understood.
const WRONG: [&str; 3] = ["1", "2", "101"];

fn help(words: &[String]) -> String {
    let output = Command::new(binary("kvctl")).args(words).arg("--help").output().unwrap();
    text(&output.stdout)
}

/// The examples of a command and of all below it.
fn examples(words: &[String], all: &mut Vec<String>) {
    let help = help(words);
    let part = |head: &str| {
        let lines = help.lines().skip_while(move |line| *line != head).skip(1);
        lines.take_while(|line| line.starts_with("  ")).map(str::to_owned).collect::<Vec<_>>()
    };
    for line in part("Examples:") {
        match all.last_mut().filter(|_| line.starts_with("  --")) {
            Some(begun) => *begun += &line,
            None => all.push(line.trim().to_owned()),
        }
    }
    for line in part("Commands:").iter().filter(|line| !line.starts_with("   ")) {
        let name = line.split_whitespace().next().unwrap();
        if name != "help" {
            examples(&[words, &[name.to_owned()]].concat(), all);
        }
    }
}

/// The same, so that it reaches nobody but the cluster, writes nowhere but here, and ends soon.
fn kept_here(example: &str, endpoint: &str) -> String {
    let mut kept = String::new();
    for word in example.split_inclusive(' ') {
        let (bare, space) = (word.trim_end(), &word[word.trim_end().len()..]);
        kept += &match bare.split_once("=10.0.") {
            // Nobody listens at port 1.
            Some((name, address)) => {
                format!("{name}=127.0.{}:1", address.split(':').next().unwrap())
            }
            None => bare.replace("10.0.", "127.0.").replace(":7400", ":1"),
        };
        kept += space;
    }
    let instead = [
        ("127.0.0.1:1", endpoint),
        ("other:1", endpoint),
        ("--for 1m", "--for 1s"),
        ("bench put", "bench put --for 1s"),
        ("bench get", "bench get --for 1s"),
        ("source <(kvctl completions zsh)", "kvctl completions zsh"),
        // It fails, for nobody is there, and would leave no plan for the examples after it.
        ("-o json > p.json", "-o json > none.json"),
    ];
    let kept = instead.iter().fold(kept, |kept, (there, here)| kept.replace(there, here));
    ["/etc/bash_completion.d", "/usr/local/share/man", "/srv"]
        .iter()
        .fold(kept, |kept, folder| kept.replace(folder, &format!(".{folder}")))
}

fn program(folder: &Path, name: &str, script: &str) {
    let path = folder.join(name);
    fs::write(&path, format!("#!/bin/bash\n{script}\n")).unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
}

#[test]
fn every_example_in_help_is_understood() {
    let cluster = Cluster::start(3);
    let endpoint = &cluster.nodes[0].address;
    let home = tempfile::tempdir().unwrap();
    let (programs, folder) = (home.path().join("bin"), home.path().join("here"));
    for folder in [&programs, &folder.join("etc/bash_completion.d"), &folder.join("srv/www")] {
        fs::create_dir_all(folder).unwrap();
    }
    for (name, script) in STAND_INS {
        program(&programs, name, script);
    }
    if Command::new("jq").arg("--version").stdout(Stdio::null()).status().is_err() {
        program(&programs, "jq", "cat > /dev/null");
    }
    let kvctl = binary("kvctl");
    let script =
        format!("{} \"$@\"; code=$?; echo \"$code $*\" >> ../codes; exit $code", kvctl.display());
    program(&programs, "kvctl", &script);
    for (name, bytes) in [
        ("photo.jpg", "\u{7f}"),
        ("v", "value"),
        ("c", "kvc1."),
        ("backup.jsonl", "{\"key\":\"user:42\",\"value\":\"1\"}"),
        ("users.csv", "id,name\n1,Ann\n"),
        ("topology.toml", "[[keyspaces]]\nname = \"default\"\nw = 1\n"),
    ] {
        fs::write(folder.join(name), bytes).unwrap();
    }

    let mut all = Vec::new();
    examples(&[], &mut all);
    assert!(all.len() > 100, "{all:#?}");
    let mut wrong = Vec::new();
    let path = format!("{}:{}", programs.display(), std::env::var("PATH").unwrap());
    for example in &all {
        let mut bash = Command::new("timeout");
        bash.args(["2", "bash", "-c", &kept_here(example, endpoint)]).current_dir(&folder);
        bash.env("PATH", &path).env("HOME", home.path()).env("EDITOR", "true");
        bash.env("KVCTL_ENDPOINTS", endpoint).stdin(Stdio::null());
        let output = bash.output().unwrap();
        let codes = fs::read_to_string(home.path().join("codes")).unwrap_or_default();
        let _ = fs::remove_file(home.path().join("codes"));
        let is_wrong = |line: &str| WRONG.contains(&line.split(' ').next().unwrap());
        let said = text(&output.stderr);
        let is_no_shell = said.contains("syntax error") || output.status.code() == Some(127);
        if is_no_shell || codes.lines().any(is_wrong) {
            wrong.push(format!("{example}\n{said}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
