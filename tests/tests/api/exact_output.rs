//! Tests that the output formats for programs are exact, whatever the keys and values contain.

use super::command_tour::{Step, Tour};
use serde_json::Value;
use std::collections::BTreeSet;
use std::process::Command;
use tests::process::{Cluster, binary_path, run, run_ok, to_string_lossy};
use tests::topology::{assert_exit_code, parse_json_output};

/// Texts that a shell pipeline, a TSV reader or a spreadsheet could misinterpret. The last one has
/// a line break.
pub(super) const AWKWARD: [&[u8]; 9] = [
    br"a\b",
    br"\x41\n",
    b"tab\there",
    b"\"open",
    b"=1+1",
    b"-x",
    b" padded \r",
    b"\xff\x1b[2J",
    b"two\nlines",
];

/// Stores each text as a key with itself as the value.
pub(super) fn put_texts(cluster: &Cluster, texts: &[&[u8]]) {
    for text in texts.iter().map(|text| proto::format::hex(text)) {
        run_ok(cluster.kvctl(&["put", "--key-hex", &text, "--value-hex", &text]));
    }
}

fn run_pipeline(cluster: &Cluster, pipeline: &str) {
    let mut bash = Command::new("bash");
    bash.args(["-o", "pipefail", "-c", pipeline]).env("KVCTL", binary_path("kvctl"));
    bash.env("KVCTL_ENDPOINTS", &cluster.nodes[0].address).env("HOME", cluster.dir());
    assert_exit_code(&bash.output().unwrap(), 0);
}

#[test]
fn listed_keys_can_be_piped_to_delete() {
    let cluster = Cluster::start(1);
    for listing in ["ls", "dump"] {
        for (format, separator, texts) in
            [("name", r"-d '\n'", &AWKWARD[..8]), ("name0", "-0", &AWKWARD)]
        {
            put_texts(&cluster, texts);
            let pipeline =
                format!("$KVCTL {listing} -o {format} | xargs {separator} $KVCTL delete --");
            run_pipeline(&cluster, &pipeline);
            assert_eq!(to_string_lossy(&run_ok(cluster.kvctl(&["dump"]))), "", "{pipeline}");
        }
    }
}

#[test]
fn names_fail_instead_of_splitting_a_key() {
    let cluster = Cluster::start(1);
    for (key, format, advice) in [(&b"a\nb"[..], "name", "-o name0"), (b"a\0b", "name0", "-o json")]
    {
        put_texts(&cluster, &[key]);
        run_ok(cluster.kvctl(&[
            "put",
            "--key-hex",
            &proto::format::hex(key),
            "--value-hex",
            "00",
            "--blind",
        ]));
        for (listing, code) in [(&["ls"][..], 2), (&["siblings", "list"], 2), (&["dump"], 12)] {
            let output = run(cluster.kvctl(&[listing, &["-o", format]].concat()));
            assert_exit_code(&output, code);
            assert!(!output.stdout.windows(3).any(|printed| printed == key), "{listing:?}");
            assert!(to_string_lossy(&output.stderr).contains(advice), "{listing:?}");
        }
    }
    let on_screen = run_ok(cluster.kvctl(&["--from-kvtop=read-only", "ls", "-o", "name"]));
    let on_screen = to_string_lossy(&on_screen);
    assert_eq!(BTreeSet::from_iter(on_screen.lines()), [r"a\x00b", r"a\x0ab"].into());
}

#[test]
fn json_has_the_exact_text_of_a_key_or_null() {
    let cluster = Cluster::start(1);
    for key in AWKWARD {
        let (expected, hex) = (Value::from(str::from_utf8(key).ok()), proto::format::hex(key));
        let print = |command: &[&str]| {
            let args = [command, &["--key-hex", &hex, "-o", "json"]].concat();
            parse_json_output(&run_ok(cluster.kvctl(&args)))
        };
        for command in [&["put", "--value-hex", "31"][..], &["get"], &["exists"], &["incr"]] {
            assert_eq!(print(command)["key"], expected, "{command:?}");
        }
        assert_eq!(print(&["locate"])["data"]["key"], expected);
        let listed = parse_json_output(&run_ok(cluster.kvctl(&["ls", "-o", "json"])));
        assert_eq!(listed["data"][0]["key"], expected);
        assert_eq!(print(&["delete"])["key"], expected);
    }
}

#[test]
fn set_members_are_listed_exactly() {
    let cluster = Cluster::start(1);
    run_ok(cluster.kvctl(&["keyspaces", "create", "sets", "--group-by", "/"]));
    let sets = |args: &[&str]| run_ok(cluster.kvctl(&[&["-k", "sets"], args].concat()));
    sets(&["sadd", "tags", r"a\b"]);
    assert_eq!(sets(&["smembers", "tags"]), b"a\\b\n");
    assert_eq!(sets(&["smembers", "tags", "-o", "name0"]), b"a\\b\0");
    assert_eq!(
        parse_json_output(&sets(&["smembers", "tags", "-o", "json"]))["data"][0]["member"],
        r"a\b"
    );
}

#[test]
fn piped_watch_prints_whole_values() {
    let cluster = Cluster::start(1);
    let long = "0123456789".repeat(20);
    run_ok(cluster.kvctl(&["put", "k", &format!("{long}\t ")]));
    let printed = to_string_lossy(&run_ok(cluster.kvctl(&["watch", "k", "--count", "0"])));
    assert_eq!(printed, format!("reset\nput     k  {long}\\t \nsynced\n"));
}

#[test]
fn tsv_has_one_line_per_value_and_no_formula() {
    let cluster = Cluster::start(1);
    put_texts(&cluster, &AWKWARD);
    let tsv = String::from_utf8(run_ok(cluster.kvctl(&["ls", "-o", "tsv"]))).unwrap();
    let rows = Vec::from_iter(tsv.lines().skip(1).map(|line| Vec::from_iter(line.split('\t'))));
    assert!(rows.iter().all(|row| row.len() == 4 && row[0] == row[3]), "{tsv}");
    let expected = [
        r"a\\b",
        r"\\x41\\n",
        r"tab\there",
        r#"\"open"#,
        r"\=1+1",
        r"\-x",
        r"\ padded \r",
        r"\xff\x1b[2J",
        r"two\nlines",
    ];
    assert_eq!(BTreeSet::from_iter(rows.iter().map(|row| row[0])), expected.into());
}

/// Runs every command with awkward keys in the cluster, and checks the output of those that support `format`.
fn check_every_command(format: &str, check: fn(&Step, &[u8])) {
    let (tour, mut checked) = (Tour::start(), 0);
    for step in tour.list_steps() {
        let mut output = run(tour.kvctl(&step, format));
        if to_string_lossy(&output.stderr).contains(&format!("does not support -o {format}")) {
            output = run(tour.kvctl(&step, "json"));
        } else if !output.stdout.is_empty() {
            check(&step, &output.stdout);
            checked += 1;
        }
        step.assert_exit(&output);
        if step.name == "cluster init" {
            put_texts(&tour.cluster, &AWKWARD[..8]);
        }
    }
    assert!(checked > 50, "only {checked} commands printed {format}");
}

#[test(slow)]
fn every_tsv_is_a_rectangular_table_without_formulas() {
    check_every_command("tsv", |step, output| {
        let text = std::str::from_utf8(output).unwrap().strip_suffix('\n').unwrap();
        let rows = Vec::from_iter(text.split('\n').map(|row| Vec::from_iter(row.split('\t'))));
        let is_safe = |field: &&str| {
            let is_plain = field.len() < 2 || field.parse::<f64>().is_ok();
            !field.starts_with('"')
                && !field.contains(char::is_control)
                && (is_plain || !field.starts_with(['=', '+', '-', '@']))
        };
        for row in &rows {
            assert!(
                row.len() == rows[0].len() && row.iter().all(is_safe),
                "{}: {row:?}",
                step.line
            );
        }
    });
}

#[test(slow)]
fn every_list_of_names_has_only_terminated_names() {
    check_every_command("name0", |step, output| {
        let shown = output.escape_ascii();
        let names = output.strip_suffix(b"\0").unwrap_or_else(|| panic!("{}: {shown}", step.line));
        let names = Vec::from_iter(names.split(|byte| *byte == 0));
        let is_name = |name: &&[u8]| !name.is_empty() && !name.contains(&b'\n');
        assert!(names.iter().all(is_name), "{}: {shown}", step.line);
        if matches!(step.name.as_str(), "ls" | "dump") {
            assert!(AWKWARD[..8].iter().all(|key| names.contains(key)), "{}: {shown}", step.line);
        }
    });
}
