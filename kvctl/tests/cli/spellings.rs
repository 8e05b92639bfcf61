//! Tests of the spellings of other tools, and of the guards that they must not bypass.

use crate::stub::*;

#[test]
fn aliases_read_and_write_the_same_keys() {
    let node = StubNode::start(1);
    let url = format!("http://{}/", node.address);
    let kvctl =
        |args: &[&str]| run_kvctl(closed_address(), &[&["--endpoints", &url], args].concat());
    assert_exit(&kvctl(&["set", "k", "--", "-y"]), 0);
    assert_eq!(run_kvctl(&node.address, &["get", "k"]).stdout, b"-y");
    assert_exit(&kvctl(&["rm", "k", "-y"]), 0);
    assert_exit(&run_kvctl(&node.address, &["exists", "k"]), 3);
    assert_eq!(parse_json(&kvctl(&["members", "--json"]).stdout)["schema"], "kvctl.nodes.list/v1");
    assert_eq!(kvctl(&["help", "set"]).stdout, kvctl(&["help", "put"]).stdout);
}

#[test]
fn suggestions_target_the_same_cluster() {
    let output = run_kvctl(closed_address(), &["removenode", "n3", "--profile", "prod"]);
    assert_failure(&output, 2);
    let stderr = as_utf8(&output.stderr);
    assert!(stderr.contains("try    kvctl --profile prod nodes remove n3 --dead\n"), "{stderr}");
}

#[test]
fn get_nodes_reads_the_key_and_mentions_the_listing_only_if_there_is_none() {
    let node = StubNode::start(1);
    let missing = run_kvctl(&node.address, &["get", "nodes"]);
    assert_failure(&missing, 3);
    assert!(
        as_utf8(&missing.stderr).ends_with("To list the nodes: kvctl nodes list\n"),
        "{missing:?}"
    );

    assert_exit(&run_kvctl(&node.address, &["put", "nodes", "3"]), 0);
    let found = run_kvctl(&node.address, &["get", "nodes"]);
    assert_eq!((as_utf8(&found.stdout), as_utf8(&found.stderr)), ("3", ""));
}

#[test]
fn noun_after_delete_or_set_is_not_treated_as_a_key() {
    let node = StubNode::start(1);
    let kvctl = |line: &str| run_kvctl(&node.address, &Vec::from_iter(line.split(' ')));
    assert_exit(&kvctl("put node v"), 0);
    assert_exit(&kvctl("put n3 v"), 0);

    for (line, commands) in [
        ("delete node n3", &["nodes remove n3", "delete -- node n3"][..]),
        ("delete node -- n3", &["delete -- node n3"]),
        ("rm Nodes n3 --must-exist", &["nodes remove n3", "delete --must-exist -- Nodes n3"]),
        ("delete keyspace n3 -y", &["keyspaces delete n3"]),
        ("del region n3", &["regions remove n3"]),
        ("set node n3", &["nodes set n3 --weight WEIGHT"]),
    ] {
        let output = kvctl(line);
        assert_failure(&output, 2);
        let stderr = as_utf8(&output.stderr);
        for command in commands {
            assert!(stderr.contains(&format!("try    kvctl {command}\n")), "{line}: {stderr}");
        }
    }
    assert_eq!([kvctl("get node").stdout, kvctl("get n3").stdout], [b"v"; 2]);

    assert_exit(&kvctl("delete -- node n3"), 0);
    assert_eq!(kvctl("ls -o name").stdout, b"");
    assert_exit(&kvctl("delete node"), 0);
}

#[test]
fn no_spelling_bypasses_the_read_only_mode_of_kvtop() {
    let node = StubNode::start(1);
    assert_exit(&run_kvctl(&node.address, &["put", "k", "v"]), 0);
    let run = |line: &str| {
        run_kvctl(
            &node.address,
            &Vec::from_iter(["--from-kvtop=read-only"].into_iter().chain(line.split(' '))),
        )
    };
    for change in [
        "put k 2",
        "set k 2",
        "SET k 2",
        "kv delete k",
        "-y rm k",
        "node rm n1 -y",
        "keyspace drop x",
        "--yes edit k",
    ] {
        let output = run(change);
        assert_failure(&output, 2);
        assert!(as_utf8(&output.stderr).contains("state  nothing was run"), "{change}: {output:?}");
    }
    assert_failure(&run("--from-kvtop=admin put k 2"), 2);
    for read in ["nodes", "members", "-q ring", "keyspace ls", "version"] {
        assert_exit(&run(read), 0);
    }
    assert_eq!(run("get k").stdout, b"v");
}

#[test]
fn no_spelling_confirms_for_a_protected_profile() {
    let (node, home) = (StubNode::start(1), tempfile::tempdir().unwrap());
    let config = home.path().join("config.toml");
    std::fs::write(&config, "profile = 'prod'\n[profiles.prod]\nprotected = true\n").unwrap();
    for args in
        [&["keyspace", "add", "logs", "-y"][..], &["create", "keyspace", "logs", "--assume-yes"]]
    {
        let mut kvctl = build_kvctl_command(home.path(), &node.address, args);
        let output = kvctl.env("KVCTL_CONFIG", &config).output().unwrap();
        assert_failure(&output, 9);
        assert!(
            as_utf8(&output.stderr).contains("keyspaces create logs --yes --confirm prod"),
            "{output:?}"
        );
    }
}
