//! Tests for `kvctl sadd`, `srem` and `smembers` on real clusters.

use tests::eventually;
use tests::process::{Cluster, run, run_ok, to_string_lossy};
use tests::topology::parse_json_output;

/// Starts a cluster with a keyspace for sets.
fn start_cluster(count: usize, policy: &[&str]) -> Cluster {
    let cluster = Cluster::start(count);
    create_keyspace(&cluster, "sets", policy);
    cluster
}

fn create_keyspace(cluster: &Cluster, name: &str, policy: &[&str]) {
    run_ok(cluster.kvctl(&[&["keyspaces", "create", name, "--group-by", "/"], policy].concat()));
}

/// Runs a kvctl command in the `sets` keyspace through node `via`, and returns its standard output.
fn run_kvctl_in_sets(cluster: &Cluster, via: usize, args: &[&str]) -> String {
    to_string_lossy(&run_ok(cluster.kvctl_via(via, &[&["-k", "sets"], args].concat())))
}

/// Runs a kvctl command, asserts that it fails with exit code `exit`, and returns its standard
/// error.
fn expect_failure(cluster: &Cluster, exit: i32, args: &[&str]) -> String {
    let output = run(cluster.kvctl(args));
    assert_eq!(output.status.code(), Some(exit), "{args:?}: {}", to_string_lossy(&output.stderr));
    to_string_lossy(&output.stderr)
}

#[test(quick)]
fn set_members_are_unique_and_sorted() {
    let cluster = start_cluster(3, &[]);
    assert_eq!(run_kvctl_in_sets(&cluster, 0, &["sadd", "tags", "red", "green", "red", "a/b"]), "");
    assert_eq!(run_kvctl_in_sets(&cluster, 1, &["sadd", "tags", "green", "blue"]), "");
    run_kvctl_in_sets(&cluster, 1, &["sadd", "tag", "other"]);
    assert_eq!(run_kvctl_in_sets(&cluster, 2, &["smembers", "tags"]), "a/b\nblue\ngreen\nred\n");
    assert_eq!(
        run_kvctl_in_sets(&cluster, 2, &["smembers", "tags", "--limit", "2"]),
        "a/b\nblue\n"
    );
    assert_eq!(
        run_kvctl_in_sets(&cluster, 0, &["siblings", "list", "-o", "name"]),
        "",
        "set members must not have siblings"
    );
    assert_eq!(run_kvctl_in_sets(&cluster, 0, &["srem", "tags", "a/b", "red", "nobody"]), "");
    assert_eq!(run_kvctl_in_sets(&cluster, 1, &["smembers", "tags"]), "blue\ngreen\n");
    assert_eq!(run_kvctl_in_sets(&cluster, 1, &["smembers", "nothing"]), "");

    let added = parse_json_output(
        run_kvctl_in_sets(&cluster, 0, &["sadd", "tags", "blue", "x", "-o", "json"]).as_bytes(),
    );
    assert_eq!((&added["set"], &added["members"]), (&"tags".into(), &2.into()));
}

#[test]
fn members_may_be_arbitrary_bytes_and_round_trip_through_a_file() {
    let cluster = start_cluster(1, &["--n", "1"]);
    let odd = [r"C:\x", "two\nlines", "-5", "\x1b[2J"];
    run_kvctl_in_sets(
        &cluster,
        0,
        &[&["sadd", "--member-b64", "AP8=", "odd", "--"], &odd[..]].concat(),
    );
    let shown = ["\\x00\\xff", "\\x1b[2J", "-5", r"C:\\x", "two\\x0alines"];
    assert_eq!(
        run_kvctl_in_sets(&cluster, 0, &["--from-kvtop=read-only", "smembers", "odd"])
            .lines()
            .collect::<Vec<_>>(),
        shown
    );
    let piped = tests::process::run(cluster.kvctl(&["-k", "sets", "smembers", "odd"]));
    assert_eq!((piped.status.code(), piped.stdout.len()), (Some(2), 0));
    run_kvctl_in_sets(&cluster, 0, &["srem", "odd", "two\nlines"]);

    let raw = run_ok(cluster.kvctl(&["-k", "sets", "smembers", "odd", "-o", "raw"]));
    let copy = cluster.kvctl(&["-k", "sets", "sadd", "copy", "--file", "-"]).stdin(&raw);
    run_ok(copy);
    assert_eq!(run_ok(cluster.kvctl(&["-k", "sets", "smembers", "copy", "-o", "raw"])), raw);

    // Use more members than fit in one request, in a file with CRLF line endings and a trailing
    // blank line.
    let many: Vec<String> = (0..1000).map(|number| format!("{number:04}")).collect();
    let file = many.join("\r\n") + "\r\n\r\n";
    run_ok(cluster.kvctl(&["-k", "sets", "sadd", "many", "--file", "-"]).stdin(file.as_bytes()));
    assert_eq!(
        run_kvctl_in_sets(&cluster, 0, &["smembers", "many"]).lines().collect::<Vec<_>>(),
        many
    );
    run_ok(cluster.kvctl(&["-k", "sets", "srem", "many", "--file", "-"]).stdin(file.as_bytes()));
    assert_eq!(run_kvctl_in_sets(&cluster, 0, &["smembers", "many"]), "");

    let marked = "\u{feff}a\r\nb\r\n";
    run_ok(cluster.kvctl(&["-k", "sets", "sadd", "bom", "--file", "-"]).stdin(marked.as_bytes()));
    assert_eq!(run_kvctl_in_sets(&cluster, 0, &["smembers", "bom"]), "a\nb\n");
    let utf16 = Vec::from_iter(marked.encode_utf16().flat_map(u16::to_le_bytes));
    run_ok(cluster.kvctl(&["-k", "sets", "srem", "bom", "--file", "-"]).stdin(&utf16));
    assert_eq!(run_kvctl_in_sets(&cluster, 0, &["smembers", "bom"]), "");
}

/// Makes an add and a remove of the same set member concurrent by running two groups of nodes at
/// different times, so that neither group sees the other's changes.
#[test]
fn add_wins_over_a_concurrent_remove() {
    let mut cluster = start_cluster(3, &["--r", "1", "--w", "1"]);
    run_kvctl_in_sets(&cluster, 0, &["sadd", "s", "again", "gone", "back", "--w", "3"]);
    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    cluster.wait_until_up(0, &["n1"]);
    run_kvctl_in_sets(&cluster, 0, &["sadd", "s", "again", "one"]);
    run_kvctl_in_sets(&cluster, 0, &["srem", "s", "gone", "back"]);
    assert_eq!(run_kvctl_in_sets(&cluster, 0, &["smembers", "s"]), "again\none\n");

    cluster.nodes[0].kill();
    cluster.nodes[1].start();
    cluster.nodes[2].start();
    cluster.wait_until_up(1, &["n2", "n3"]);
    run_kvctl_in_sets(&cluster, 1, &["srem", "s", "again"]);
    run_kvctl_in_sets(&cluster, 1, &["sadd", "s", "back", "other"]);
    assert_eq!(run_kvctl_in_sets(&cluster, 1, &["smembers", "s"]), "back\ngone\nother\n");

    cluster.nodes[0].start();
    for via in 0..3 {
        cluster.wait_until_up(via, &["n1", "n2", "n3"]);
        eventually("both sides to converge", || {
            let members = run_kvctl_in_sets(&cluster, via, &["smembers", "s"]);
            (members == "again\nback\none\nother\n").then_some(())
        });
    }
}

#[test]
fn concurrently_added_member_is_listed_once() {
    let mut cluster = start_cluster(2, &["--n", "2", "--r", "1", "--w", "1"]);
    cluster.nodes[1].kill();
    run_kvctl_in_sets(&cluster, 0, &["sadd", "s", "both"]);
    cluster.nodes[0].kill();
    cluster.nodes[1].start();
    run_kvctl_in_sets(&cluster, 1, &["sadd", "s", "both"]);
    cluster.nodes[0].start();
    (0..2).for_each(|via| cluster.wait_until_up(via, &["n1", "n2"]));
    eventually("both replicas to respond", || {
        let got = run(cluster.kvctl_via(0, &["-k", "sets", "get", "s/both", "--r", "2"]));
        (got.status.code() != Some(5)).then(|| assert!(got.status.success(), "{got:?}"))
    });
    assert_eq!(run_kvctl_in_sets(&cluster, 0, &["smembers", "s"]), "both\n");
    assert_eq!(run_kvctl_in_sets(&cluster, 0, &["siblings", "list", "-o", "name"]), "");
    assert_eq!(run_kvctl_in_sets(&cluster, 0, &["dump"]).lines().count(), 1);
    run_kvctl_in_sets(&cluster, 0, &["srem", "s", "both", "--w", "2"]);
    (0..2).for_each(|via| assert_eq!(run_kvctl_in_sets(&cluster, via, &["smembers", "s"]), ""));
}

#[test]
fn sets_work_in_linearizable_keyspaces_and_with_ttls() {
    let cluster = start_cluster(3, &["--mode", "linearizable"]);
    run_kvctl_in_sets(&cluster, 0, &["sadd", "s", "a", "b"]);
    run_kvctl_in_sets(&cluster, 1, &["sadd", "s", "b", "c"]);
    run_kvctl_in_sets(&cluster, 2, &["srem", "s", "a", "nobody"]);
    assert_eq!(run_kvctl_in_sets(&cluster, 0, &["smembers", "s"]), "b\nc\n");

    create_keyspace(&cluster, "online", &["--ttl", "1s"]);
    let online = |args: &[&str]| {
        to_string_lossy(&run_ok(cluster.kvctl(&[&["-k", "online"], args].concat())))
    };
    online(&["sadd", "s", "bob", "--ttl", "1h"]);
    online(&["sadd", "s", "ann"]);
    eventually("ann to expire", || (online(&["smembers", "s"]) == "bob\n").then_some(()));
}

#[test]
fn invalid_set_commands_are_rejected_with_a_hint() {
    let cluster = Cluster::start(1);
    let create = "kvctl keyspaces create sets --group-by /";
    let error = expect_failure(&cluster, 2, &["sadd", "tags", "red"]);
    assert!(
        error.contains("keyspace default does not support sets") && error.contains(create),
        "{error}"
    );
    let error = expect_failure(&cluster, 3, &["-k", "sets", "smembers", "tags"]);
    assert!(error.contains("keyspace sets does not exist") && error.contains(create), "{error}");
    run_ok(cluster.kvctl(&["keyspaces", "create", "sets", "--group-by", "/", "--n", "1"]));
    let error = expect_failure(&cluster, 2, &["srem", "tags", "red"]);
    assert!(error.contains("run the command with --keyspace sets"), "{error}");

    let error = expect_failure(&cluster, 2, &["-k", "sets", "sadd", "a/b", "c"]);
    assert!(error.contains("such as a:b"), "{error}");
    let error = expect_failure(&cluster, 2, &["-k", "sets", "smembers", ""]);
    assert!(error.contains("an unset shell variable"), "{error}");
    let error = expect_failure(&cluster, 2, &["-k", "sets", "sadd", "a", "b", ""]);
    assert!(error.contains("an unset shell variable"), "{error}");
    assert_eq!(run_kvctl_in_sets(&cluster, 0, &["smembers", "a"]), "");
}

#[test]
fn failed_members_are_reported_and_the_rest_are_added() {
    let cluster = start_cluster(1, &["--n", "1", "--ttl-max", "1h"]);
    let args = ["-k", "sets", "sadd", "s", "a", "b", "--ttl", "2h"];
    let error = expect_failure(&cluster, 2, &args);
    assert!(error.contains("\n  a\n  b\n"), "{error}");
    let error = expect_failure(&cluster, 2, &[&args[..], &["-o", "json"]].concat());
    let members = &parse_json_output(error.as_bytes())["error"]["members"];
    assert_eq!(members[1]["member_b64"], "Yg==", "{error}");

    run_kvctl_in_sets(&cluster, 0, &["put", "s/b", "a value"]);
    let error = expect_failure(&cluster, 12, &["-k", "sets", "sadd", "s", "a", "b", "c"]);
    assert!(error.contains("s/b already has a value"), "{error}");
    assert_eq!(run_kvctl_in_sets(&cluster, 0, &["get", "s/b"]), "a value");
    assert_eq!(run_kvctl_in_sets(&cluster, 0, &["smembers", "s"]), "a\nb\nc\n");
}

#[test]
fn full_batch_of_failed_members_does_not_block_later_members() {
    let cluster = start_cluster(1, &["--n", "1"]);
    let members: Vec<String> = (0..256).map(|number| format!("{number:03}")).collect();
    let rows: String =
        members.iter().map(|it| format!(r#"{{"key":"s/{it}","value":"v"}}"#)).collect();
    run_ok(cluster.kvctl(&["-k", "sets", "load", "-"]).stdin(rows.as_bytes()));
    let added = run(cluster.kvctl(&["-k", "sets", "sadd", "s", "last"]).with_args(&members));
    assert_eq!(added.status.code(), Some(12), "{}", to_string_lossy(&added.stderr));
    run_kvctl_in_sets(&cluster, 0, &["exists", "s/last"]);
}
