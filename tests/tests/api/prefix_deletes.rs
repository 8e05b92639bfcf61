//! Tests for `kvctl delete --prefix` on real clusters.

use std::io::{Read, Write};
use std::process::{Command, Stdio};
use tests::process::{Cluster, binary_path, run, run_ok, to_string_lossy};
use tests::topology::{assert_exit_code, parse_json_output};

fn load_keys(cluster: &Cluster, keyspace: &str, keys: impl Iterator<Item = String>) {
    let rows =
        keys.fold(String::new(), |rows, key| rows + &format!(r#"{{"key":"{key}","value":"v"}}"#));
    run_ok(
        cluster.kvctl(&["-k", keyspace, "load", "-", "--timeout", "60s"]).stdin(rows.as_bytes()),
    );
}

fn list_keys(cluster: &Cluster, keyspace: &str) -> Vec<String> {
    let names = to_string_lossy(&run_ok(cluster.kvctl(&["-k", keyspace, "ls", "-o", "name"])));
    let mut names: Vec<String> = names.lines().map(str::to_owned).collect();
    names.sort();
    names
}

/// Runs `kvctl delete --prefix a/` on a terminal, calls `at_prompt` when the command asks for
/// confirmation, and then types `answer`. Returns the exit code and the output after the prompt.
fn delete_on_terminal(
    cluster: &Cluster,
    keyspace: &str,
    at_prompt: impl FnOnce(),
    answer: &str,
) -> (i32, String) {
    let delete = format!("{} -k {keyspace} delete --prefix a/", binary_path("kvctl").display());
    let mut terminal = Command::new("script");
    terminal.args(["-qec", &delete, "/dev/null"]).stdin(Stdio::piped()).stdout(Stdio::piped());
    terminal.env("KVCTL_ENDPOINTS", &cluster.nodes[0].address).env("HOME", cluster.dir());
    terminal.env_remove("CI"); // kvctl is never interactive in CI
    let mut child = terminal.spawn().unwrap();
    let (mut input, mut output) = (child.stdin.take().unwrap(), child.stdout.take().unwrap());
    let mut shown = Vec::new();
    while !shown.ends_with(b"Delete 3 keys? [y/N]") {
        let mut byte = [0];
        assert!(output.read_exact(&mut byte).is_ok(), "no prompt: {}", to_string_lossy(&shown));
        shown.extend(byte);
    }
    assert!(to_string_lossy(&shown).contains("Target: cluster "), "{}", to_string_lossy(&shown));
    at_prompt();
    writeln!(input, "{answer}").unwrap();
    let mut rest = String::new();
    output.read_to_string(&mut rest).unwrap();
    (child.wait().unwrap().code().unwrap(), rest)
}

#[test(needs(SCRIPT))]
fn writes_after_the_listing_survive_unless_the_last_write_wins() {
    let cluster = Cluster::start(3);
    run_ok(cluster.kvctl(&["keyspaces", "create", "locks", "--mode", "linearizable"]));
    run_ok(cluster.kvctl(&["keyspaces", "create", "newest", "--conflicts", "newest"]));
    for (keyspace, exit, summary, left) in [
        ("default", 12, "deleted 2 of 3 keys", &["a/changed", "a/new"][..]),
        ("locks", 12, "deleted 2 of 3 keys", &["a/changed", "a/new"]),
        ("newest", 0, "deleted 3 keys", &["a/new"]),
    ] {
        load_keys(
            &cluster,
            keyspace,
            ["a/changed", "a/gone", "a/same"].map(String::from).into_iter(),
        );
        assert_eq!(delete_on_terminal(&cluster, keyspace, || (), "n").0, 9);
        let write = || {
            for args in
                [&["put", "a/changed", "w"][..], &["put", "a/new", "w"], &["delete", "a/gone"]]
            {
                run_ok(cluster.kvctl(&[&["-k", keyspace], args, &["--w", "3"]].concat()));
            }
        };
        let (actual, printed) = delete_on_terminal(&cluster, keyspace, write, "y");
        assert!(actual == exit && printed.contains(summary), "{keyspace}: {actual}: {printed}");
        assert_eq!(list_keys(&cluster, keyspace), left, "{keyspace}");
    }
}

#[test]
fn prefix_delete_spans_pages_and_removes_siblings_and_counters_with_a_node_down() {
    let mut cluster = Cluster::start(4);
    load_keys(
        &cluster,
        "default",
        (0..1100).map(|number| format!("a/{number}")).chain(["a".into()]),
    );
    run_ok(cluster.kvctl(&["put", "a/0", "sibling", "--blind"]));
    run_ok(cluster.kvctl(&["incr", "a/counter"]));
    cluster.nodes[3].kill();
    (0..3).for_each(|via| cluster.wait_until_up(via, &["n1", "n2", "n3"]));
    let delete = ["delete", "--prefix", "a/", "--yes", "--timeout", "60s", "-o", "json"];
    let result = parse_json_output(&run_ok(cluster.kvctl(&delete)));
    assert_eq!((&result["matched"], &result["deleted"]), (&1101.into(), &1101.into()));
    assert_eq!(list_keys(&cluster, "default"), ["a"]);
}

#[test]
fn prefix_delete_without_a_quorum_fails_and_can_be_repeated() {
    let mut cluster = Cluster::start(3);
    run_ok(cluster.kvctl(&["keyspaces", "create", "strict", "--mode", "strict"]));
    for key in ["a/1", "a/2"] {
        run_ok(cluster.kvctl(&["-k", "strict", "put", key, "v", "--w", "3"]));
    }
    cluster.nodes[1..].iter_mut().for_each(|node| node.kill());
    cluster.wait_until_up(0, &["n1"]);
    let delete = ["-k", "strict", "delete", "--prefix", "a/", "--yes", "-o", "json"];
    let output = run(cluster.kvctl(&[&delete[..], &["--timeout", "3s"]].concat()));
    assert_exit_code(&output, 12);
    let result = parse_json_output(&output.stdout);
    assert_eq!((&result["complete"], &result["failed"]), (&false.into(), &2.into()));

    cluster.nodes[1..].iter_mut().for_each(|node| node.start());
    (0..3).for_each(|via| cluster.wait_until_up(via, &["n1", "n2", "n3"]));
    assert_eq!(parse_json_output(&run_ok(cluster.kvctl(&delete)))["deleted"], 2);
}

#[test]
fn prefix_delete_is_partial_while_a_key_exists_only_in_hints() {
    let mut cluster = Cluster::start(5);
    let located = run_ok(cluster.kvctl(&["locate", "user7/token", "-o", "name"]));
    let located = tests::process::to_string_lossy(&located);
    let (replicas, others): (Vec<usize>, Vec<usize>) =
        (0..5).partition(|at| located.lines().take(3).any(|name| name == cluster.nodes[*at].name));
    let via = others[0];
    run_ok(cluster.kvctl(&["hints", "pause"]));
    replicas.iter().for_each(|at| cluster.nodes[*at].kill());
    let names = Vec::from_iter(others.iter().map(|at| cluster.nodes[*at].name.clone()));
    cluster.wait_until_up(via, &[&names[0], &names[1]]);
    run_ok(cluster.kvctl_via(via, &["put", "user7/token", "secret", "--blind"]));
    replicas.iter().for_each(|at| cluster.nodes[*at].start());
    tests::topology::wait_until_all_up(&cluster);

    let delete = ["delete", "--prefix", "user7/", "--yes", "--timeout", "2s"];
    assert_eq!(tests::process::run(cluster.kvctl(&delete)).status.code(), Some(12));
    run_ok(cluster.kvctl(&["hints", "resume"]));
    tests::topology::wait_until_healed(&cluster);
    run_ok(cluster.kvctl(&delete));
    assert_eq!(tests::process::run(cluster.kvctl(&["get", "user7/token"])).status.code(), Some(3));
}
