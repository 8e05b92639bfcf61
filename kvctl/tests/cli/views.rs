//! Tests for the commands that display cluster state.

use crate::stub::*;

#[test]
fn repair_status_shows_last_match_time_or_null() {
    let node = StubNode::start(1);
    let all = run_kvctl(&node.address, &["repair", "status", "-o", "json"]);
    assert_eq!(all.status.code(), Some(11), "the comparison with n3 must fail");
    let pairs = &parse_json(&all.stdout)["data"][0]["pairs"];
    assert_eq!(pairs[0]["matched_at"], "1970-01-01T00:00:00.005Z");
    assert_eq!(pairs[1]["matched_at"], serde_json::Value::Null);
    assert_eq!((&pairs[0]["state"], &pairs[1]["state"]), (&"matched".into(), &"failed".into()));

    let one = run_kvctl(&node.address, &["repair", "start", "--node", "n1"]);
    assert_exit(&one, 0);
    assert!(as_utf8(&one.stdout).starts_with("NODE  PEER  STATE"), "{}", as_utf8(&one.stdout));
}

#[test]
fn status_and_nodes_commands_print_the_cluster_view() {
    let node = StubNode::start(1);
    let status = run_kvctl(&node.address, &["status"]);
    assert_exit(&status, 0);
    let stdout_text = as_utf8(&status.stdout);
    assert!(stdout_text.starts_with(
        "cluster fake (01010101)  layout 1, agreed by 1 of 1 live nodes  seen via n1\n"
    ));
    assert!(stdout_text.contains("\nNODE  ZONE"), "{stdout_text}");
    assert!(!stdout_text.contains('\x1b'));
    let coloured = run_kvctl(&node.address, &["--color", "always", "status"]);
    assert!(as_utf8(&coloured.stdout).contains('\x1b'));
    let names = run_kvctl(&node.address, &["nodes", "list", "-o", "name"]);
    assert_eq!(names.stdout, b"n1\n");
    let list = parse_json(&run_kvctl(&node.address, &["nodes", "list", "-o", "json"]).stdout);
    assert_eq!(list["schema"], "kvctl.nodes.list/v1");
    assert_eq!((&list["viewpoint"], &list["ring"]), (&"n1".into(), &"1".into()));
    assert!(list["data"][0]["stats"].is_null(), "unreported statistics must be null");
    assert_failure(&run_kvctl(&node.address, &["nodes", "show", "n9"]), 3);
    let version = parse_json(&run_kvctl(&node.address, &["version", "-o", "json"]).stdout);
    assert_eq!(version["data"]["kvd"], "0.0.0-fake");
}

#[test]
fn nodes_are_listed_in_natural_order() {
    let node = StubNode::start(1);
    let others = ["n10", "n11", "n2"].map(|name| proto::v1::NodeView {
        name: name.into(),
        zone: if name == "n2" { "rack10" } else { "rack9" }.into(),
        ..Default::default()
    });
    node.plans.lock().unwrap().others = others.into();
    let listed = |args: &[&str]| {
        let output = run_kvctl(&node.address, &[args, &["-o", "name"]].concat());
        assert_exit(&output, 0);
        as_utf8(&output.stdout).replace('\n', " ")
    };
    assert_eq!(listed(&["nodes", "list"]), "n1 n2 n10 n11 ");
    assert_eq!(listed(&["nodes", "list", "--sort", "zone"]), "n1 n10 n11 n2 ");
    let status = parse_json(&run_kvctl(&node.address, &["status", "-o", "json"]).stdout);
    let names = status["data"]["nodes"].as_array().unwrap().iter().map(|node| &node["name"]);
    assert!(names.eq(["n1", "n2", "n10", "n11"]));
}

/// Reads the next line of a command's output.
fn read_line(stdout: &mut impl std::io::BufRead) -> String {
    let mut line = String::new();
    assert!(stdout.read_line(&mut line).unwrap() > 0, "the command exited early");
    line
}

#[test]
fn status_watch_reports_changes() {
    let (node, home) = (StubNode::start(1), tempfile::tempdir().unwrap());
    let watch = |args: &[&str]| {
        let args = [&["status", "--watch=10ms", "--ascii"][..], args].concat();
        let mut child = build_kvctl_command(home.path(), &node.address, &args).spawn().unwrap();
        let stdout = std::io::BufReader::new(child.stdout.take().unwrap());
        (child, stdout)
    };
    let (mut lines, mut text_output) = watch(&[]);
    let (mut documents, mut json_output) = watch(&["-o", "jsonl"]);
    assert!(read_line(&mut text_output).ends_with("Z  OK  all 1 nodes up\n"));
    assert_eq!(parse_json(read_line(&mut json_output).as_bytes())["schema"], "kvctl.status/v1");
    let other = proto::v1::NodeView { name: "n2".into(), state: 1, ..Default::default() };
    node.plans.lock().unwrap().others = vec![other];
    assert!(read_line(&mut text_output).ends_with("Z  n2 was added: up\n"));
    assert_eq!(
        parse_json(read_line(&mut json_output).as_bytes())["data"]["nodes"][1]["name"],
        "n2"
    );
    drop(node);
    assert_eq!(lines.wait().unwrap().code(), Some(6), "no node is reachable any more");
    assert_eq!(documents.wait().unwrap().code(), Some(6));
    assert_failure(&run_kvctl(closed_address(), &["status", "--watch", "-o", "json"]), 2);
}

#[test]
fn duplicate_events_are_merged_and_list_reporting_nodes() {
    use proto::v1::{Event, Level, NodeEvents};
    let (node, home) = (StubNode::start(1), tempfile::tempdir().unwrap());
    let event = |seq, text: &str| {
        let level = Level::Degraded as i32;
        Event { seq, at_ms: seq * 1000, level, text: text.into(), ..Default::default() }
    };
    let seen_by =
        |node: &str, events| NodeEvents { node: node.into(), events, ..Default::default() };
    let down = || vec![event(1, "n3 down")];
    node.plans.lock().unwrap().events = vec![seen_by("n10", down()), seen_by("n2", down())];
    let listed = run_kvctl(&node.address, &["events", "-o", "tsv"]);
    assert_exit(&listed, 0);
    let expected =
        "at\tlevel\tevent\tseen_by\tcode\n1970-01-01T00:00:01.000Z\tdegraded\tn3 down\tn2 n10\t-\n";
    assert_eq!(as_utf8(&listed.stdout), expected);

    let mut follow =
        build_kvctl_command(home.path(), &node.address, &["events", "--follow", "-o", "jsonl"]);
    let mut child = follow.spawn().unwrap();
    let mut stdout = std::io::BufReader::new(child.stdout.take().unwrap());
    assert_eq!(
        parse_json(read_line(&mut stdout).as_bytes())["nodes"],
        serde_json::json!(["n2", "n10"])
    );
    let both = vec![event(1, "n3 down"), event(2, "n3 up")];
    node.plans.lock().unwrap().events = vec![seen_by("n2", both)];
    assert_eq!(
        parse_json(read_line(&mut stdout).as_bytes())["text"],
        "n3 up",
        "the first event must not be repeated"
    );
    child.kill().unwrap();
    child.wait().unwrap();

    let silent = NodeEvents { node: "n3".into(), error: "not up".into(), ..Default::default() };
    node.plans.lock().unwrap().events = vec![silent];
    assert_exit(&run_kvctl(&node.address, &["events"]), 12);
    assert_failure(&run_kvctl(&node.address, &["events", "--follow", "-o", "json"]), 2);
}

#[test]
fn ring_show_reports_replicas_liveness_and_lag() {
    let node = StubNode::start(1);
    let ring = run_kvctl(&node.address, &["ring", "show", "--ascii"]);
    assert_exit(&ring, 0);
    let expected = "\
layout   4 partitions  keyspace default N=1
  #0      ..X.
  . 1/1 live  o one missing  ! more missing  X none live
PART  TOKENS       REPLICAS  LIVE  LAG       CHECKED
#0    000..-3ff..  n1        1/1   0         1m00s
#1    400..-7ff..  n1        1/1   n1 3m12s  1m00s
#2    800..-bff..  n1X       0/1   0         ?
#3    c00..-fff..  n1        1/1   n1 ?      1m00s
";
    let (_, rest) = as_utf8(&ring.stdout).split_once('\n').unwrap();
    assert_eq!(rest, expected);
    let lagging =
        run_kvctl(&node.address, &["ring", "show", "--lagging", "--node", "n1", "-o", "name"]);
    assert_eq!(as_utf8(&lagging.stdout), "1\n3\n");
    let ring = run_kvctl(&node.address, &["ring", "show", "--ascii", "--by", "node"]);
    assert_exit(&ring, 0);
    let expected = "\
layout   4 partitions  keyspace default N=1
  #0      ..X.
  . 1/1 live  o one missing  ! more missing  X none live
NODE  ZONE  WEIGHT  STATE  COPIES  FIRST  SHARE   FAIR  DEV
n1    a     1       up     4       4      100.0%  0.0%  -
";
    let (head, rest) = as_utf8(&ring.stdout).split_once('\n').unwrap();
    assert!(head.starts_with("cluster fake"));
    assert_eq!(rest, expected);
    let ring = parse_json(&run_kvctl(&node.address, &["ring", "show", "-o", "json"]).stdout);
    assert_eq!(ring["data"]["partitions"][2]["live"], 0);
    assert_eq!(ring["data"]["partitions"][2]["nodes"][0], "n1");
    let replica = |partition: usize| &ring["data"]["partitions"][partition]["replicas"][0];
    assert_eq!((&replica(1)["lag_ms"], &replica(1)["lag_known"]), (&192_000.into(), &true.into()));
    assert!(replica(2)["checked_ms"].is_null() && replica(3)["lag_ms"].is_null());
    let wide = run_kvctl(&node.address, &["ring", "show", "-o", "tsv"]);
    assert_eq!(as_utf8(&wide.stdout).lines().count(), 5);
    assert_failure(&run_kvctl(&node.address, &["ring", "show", "-k", "nope"]), 3);
}

#[test]
fn locate_reports_md5_token_and_partition() {
    let node = StubNode::start(1);
    let located = run_kvctl(&node.address, &["locate", "user:42"]);
    assert_exit(&located, 0);
    let stdout_text = as_utf8(&located.stdout);
    assert!(stdout_text.contains("token      56dadf1868c3ba340467c942a86c29de\n"), "{stdout_text}");
    assert!(
        stdout_text.contains("partition  #1  tokens 40000000… to 7fffffff…\n"),
        "{stdout_text}"
    );
    let located =
        parse_json(&run_kvctl(&node.address, &["locate", "user:42", "-o", "json"]).stdout);
    assert_eq!(located["data"]["preference"][0]["state"], "up");
    assert_eq!(located["data"]["token"], "56dadf1868c3ba340467c942a86c29de");
}

#[test]
fn keyspaces_are_created_and_shown() {
    let node = StubNode::start(1);
    let list = run_kvctl(&node.address, &["keyspaces", "list"]);
    assert_exit(&list, 0);
    assert!(
        as_utf8(&list.stdout).contains("\ndefault   1  1  1  sloppy  8.0 MiB    off          4 ")
    );
    assert_exit(&run_kvctl(&node.address, &["keyspaces", "show", "default"]), 0);
    assert_failure(&run_kvctl(&node.address, &["keyspaces", "show", "nope"]), 3);
    assert_failure(&run_kvctl(&node.address, &["keyspaces", "create", "default"]), 4);
    let create = ["keyspaces", "create", "b", "--w", "3", "--mode", "strict", "-o", "json"];
    let created = parse_json(&run_kvctl(&node.address, &create).stdout);
    assert_eq!((&created["data"]["r"], &created["data"]["w"]), (&2.into(), &3.into()));
    assert_eq!(created["data"]["mode"], "strict");
    assert_eq!(created["data"]["compression"], "off");
    for codec in ["off", "lz4", "zstd"] {
        let create = ["keyspaces", "create", "c", "--compression", codec];
        let table = run_kvctl(&node.address, &create);
        assert!(as_utf8(&table.stdout).contains(&format!("8.0 MiB    {codec} ")), "{codec}");
        let created =
            parse_json(&run_kvctl(&node.address, &[&create[..], &["-o", "json"]].concat()).stdout);
        assert_eq!(created["data"]["compression"], codec);
    }
    assert_failure(
        &run_kvctl(&node.address, &["keyspaces", "create", "c", "--compression", "gzip"]),
        2,
    );
}

#[test]
fn cluster_is_created_through_its_first_member() {
    let node = StubNode::start(1);
    let member = format!("n1={}", node.address);
    let created =
        run_kvctl(closed_address(), &["cluster", "init", "--name", "fake", &member, "--yes"]);
    assert_exit(&created, 0);
    assert!(as_utf8(&created.stdout).starts_with("cluster fake (01010101)"));
    assert_failure(
        &run_kvctl(closed_address(), &["cluster", "init", "--name", "taken", &member, "--yes"]),
        4,
    );
}
