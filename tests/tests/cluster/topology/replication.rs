//! Tests that the default settings keep as many copies of the data as an operator expects.

use proto::v1::OpsAction;
use std::collections::BTreeSet;
use std::process::Output;
use tests::eventually;
use tests::process::{Cluster, Node, run, to_string_lossy};
use tests::replicas::read_holders;
use tests::topology::{
    assert_exit_code, control_transfers, fetch_layout_view, format_test_key, get,
    parse_json_output, put, put_all, wait_until_all_up, wait_until_protocol_level_active,
    wait_until_settled,
};

const KEYS: usize = 30;

fn kvctl(cluster: &Cluster, line: &str) -> Output {
    run(cluster.kvctl(&Vec::from_iter(line.split_whitespace())))
}

/// Runs a command that must exit with `exit`, and returns all of its output.
#[track_caller]
fn expect(cluster: &Cluster, line: &str, exit: i32) -> String {
    let output = kvctl(cluster, line);
    assert_exit_code(&output, exit);
    to_string_lossy(&[output.stdout, output.stderr].concat())
}

/// Starts a blank node, and returns it as `NAME=ADDRESS`.
fn start_spare(cluster: &mut Cluster) -> String {
    let index = cluster.start_spare_node();
    format!("{}={}", cluster.nodes[index].name, cluster.nodes[index].address)
}

/// Returns the total N, R and W of a keyspace.
fn fetch_quorums(cluster: &Cluster, name: &str) -> (u32, u32, u32) {
    let layout = fetch_layout_view(cluster, &cluster.client(0)).unwrap();
    let keyspace = layout.keyspaces.iter().find(|keyspace| keyspace.name == name).unwrap();
    (keyspace.n, keyspace.r, keyspace.w)
}

/// Waits until the replicas of each test key are on exactly `copies` nodes.
fn wait_for_copies(cluster: &Cluster, keyspace: &str, copies: usize) {
    wait_until_all_up(cluster);
    let keys = Vec::from_iter((0..KEYS).map(format_test_key));
    eventually(&format!("{copies} copies of each key in {keyspace}"), || {
        let holders = read_holders(cluster, keyspace, &keys);
        holders.iter().all(|nodes| nodes.len() == copies).then_some(())
    });
}

fn assert_readable(cluster: &Cluster, keyspace: &str) {
    let client = cluster.client(0);
    for index in 0..KEYS {
        let read = || get(cluster, &client, keyspace, &format_test_key(index), None).ok();
        assert_eq!(eventually("a get to succeed", read), [format!("v-{index}").into_bytes()]);
    }
}

#[test]
fn third_node_raises_an_automatic_n_but_not_an_explicit_one() {
    let mut cluster = Cluster::start_blank(1).init_with(&["--mode", "strict"]);
    expect(&cluster, "keyspaces create cache --n 1", 0);
    expect(&cluster, "keyspaces create orders", 0);
    put_all(&cluster, &cluster.client(0), "default", KEYS, "v");

    let second = start_spare(&mut cluster);
    expect(&cluster, &format!("nodes add {second} --yes"), 0);
    assert_eq!(fetch_quorums(&cluster, "default"), (1, 1, 1));
    expect(&cluster, "keyspaces create orders --if-not-exists", 0);
    let third = start_spare(&mut cluster);
    expect(&cluster, &format!("nodes add {third} --yes --op-id grow"), 0);
    assert_eq!(fetch_quorums(&cluster, "orders"), (3, 2, 2));
    assert_eq!(fetch_quorums(&cluster, "default"), (3, 2, 2));
    assert_eq!(fetch_quorums(&cluster, "cache"), (1, 1, 1));
    wait_for_copies(&cluster, "default", 3);
    expect(&cluster, "check --require n-confirmed", 0);

    let first = &cluster.nodes[0].address;
    let init = format!("cluster init --name test n1={first} --mode strict --yes --if-not-exists");
    expect(&cluster, &init, 0);
    let undo = expect(&cluster, "plan create --undo grow", 0);
    assert!(undo.contains("default N=1 R=1 W=1"), "{undo}");
    cluster.nodes[1].kill();
    assert_readable(&cluster, "default");
}

#[test]
fn cancelled_growth_keeps_the_data_and_the_automatic_n() {
    let mut cluster = Cluster::start(1);
    put_all(&cluster, &cluster.client(0), "default", KEYS, "v");
    control_transfers(&cluster, &cluster.client(0), OpsAction::Pause);
    let added = [start_spare(&mut cluster), start_spare(&mut cluster)].join(" ");
    expect(&cluster, &format!("nodes add {added} --yes --no-wait --op-id grow"), 0);
    assert_eq!(fetch_quorums(&cluster, "default"), (3, 2, 2));

    wait_until_all_up(&cluster);
    expect(&cluster, "ops cancel grow --yes", 0);
    let added = [start_spare(&mut cluster), start_spare(&mut cluster)].join(" ");
    for mut node in cluster.nodes.drain(1..3) {
        assert!(node.wait_for_exit().success());
    }
    assert_eq!(fetch_quorums(&cluster, "default"), (1, 1, 1));
    assert_readable(&cluster, "default");
    assert!(expect(&cluster, &format!("nodes add {added} --dry-run"), 0).contains("N=3 R=2 W=2"));
}

#[test]
fn n_is_raised_only_in_the_region_that_reaches_three_nodes() {
    let mut cluster = Cluster::start_in_regions(&["eu", "eu", "us"], |_| {});
    put_all(&cluster, &cluster.client(0), "default", KEYS, "v");
    let added = start_spare(&mut cluster);
    expect(&cluster, &format!("nodes add {added} --region eu --yes"), 0);
    assert_eq!(fetch_quorums(&cluster, "default"), (4, 2, 2));
    wait_for_copies(&cluster, "default", 4);

    let added = [start_spare(&mut cluster), start_spare(&mut cluster)].join(" ");
    let plan = expect(&cluster, &format!("nodes add {added} --region us --dry-run"), 0);
    assert!(plan.contains("eu=3,us=3"), "{plan}");
}

#[test]
fn exported_topology_grows_with_the_cluster_unless_it_declares_n() {
    let mut cluster = Cluster::start(1);
    let mut topology = expect(&cluster, "plan export", 0);
    for _ in 0..2 {
        let member = start_spare(&mut cluster);
        let (name, address) = member.split_once('=').unwrap();
        topology += &format!("\n[[nodes]]\nname = \"{name}\"\naddress = \"{address}\"\n");
    }
    let path = cluster.dir().join("topology.toml");
    let run_with = |text: &str, command: &str| {
        std::fs::write(&path, text).unwrap();
        expect(&cluster, &format!("{command} -f {}", path.display()), 0)
    };

    let with_n = |settings: &str| {
        topology.replace("name = \"default\"\n", &format!("name = \"default\"\n{settings}\n"))
    };
    assert!(run_with(&topology, "apply --dry-run").contains("N=3 R=2 W=2"));
    assert!(!run_with(&with_n("n = 1"), "apply --dry-run").contains("N=3"));
    assert!(run_with(&with_n("n = 3\nr = 1\nw = 1"), "apply --dry-run").contains("N=3 R=1 W=1"));
    run_with(&topology, "apply --yes");
    assert_eq!(fetch_quorums(&cluster, "default"), (3, 2, 2));
    run_with(&topology, "plan diff --exit-code");
}

#[test]
fn n_from_an_earlier_protocol_level_must_be_confirmed_or_raised() {
    let mut cluster =
        Cluster::start_with(1, |node| node.env.push(("KVD_PROTOCOL_LEVEL_MAX", "12".into())));
    expect(&cluster, "keyspaces create cache --n 1", 0);
    assert!(cluster.nodes[0].stop().success());
    cluster.nodes[0].env.retain(|(name, _)| *name != "KVD_PROTOCOL_LEVEL_MAX");
    cluster.nodes[0].start();
    wait_until_protocol_level_active(&cluster);

    let add = [start_spare(&mut cluster), start_spare(&mut cluster)].join(" ");
    let add = format!("nodes add {add} --yes");
    let refusal = expect(&cluster, &add, 8);
    assert!(refusal.contains("--force=low-replication") && refusal.contains("cache"), "{refusal}");
    expect(&cluster, "quorum set -k cache --n 1 --yes", 0);
    expect(&cluster, &add, 8);
    expect(&cluster, &format!("{add} --force=low-replication"), 0);
    assert_eq!(fetch_quorums(&cluster, "default"), (1, 1, 1));

    wait_until_all_up(&cluster);
    let report = expect(&cluster, "doctor", 11);
    assert!(report.contains("FAIL  n-confirmed\n  why  default has fewer"), "{report}");
    assert!(!report.contains("cache has fewer"), "{report}");
    expect(&cluster, "quorum set --n 1 --yes", 0);
    wait_until_settled(&cluster, "the confirmation", |_| true);
    expect(&cluster, "check --require n-confirmed", 0);
}

#[test]
fn n_that_a_restore_or_a_dead_node_lowered_is_raised_again() {
    let mut cluster = Cluster::start(3);
    expect(&cluster, "keyspaces create orders", 0);
    put_all(&cluster, &cluster.client(0), "orders", KEYS, "v");
    let backups = cluster.dir().join("backups").display().to_string();
    expect(&cluster, &format!("backup create {backups} -k orders"), 0);

    cluster.nodes.pop().unwrap().kill();
    cluster.wait_until_up(0, &["n1", "n2"]);
    expect(&cluster, "nodes remove n3 --dead --yes --force=data-loss", 0);
    expect(&cluster, &format!("backup restore {backups} -k orders --into copy --yes"), 0);
    assert_eq!(fetch_quorums(&cluster, "copy"), (2, 2, 2));

    let mut spare = Node::new(cluster.dir(), "n4");
    spare.start();
    let add = format!("nodes add n4={} --yes", spare.address);
    cluster.nodes.push(spare);
    expect(&cluster, &add, 0);
    for keyspace in ["orders", "copy"] {
        assert_eq!(fetch_quorums(&cluster, keyspace), (3, 2, 2));
        wait_for_copies(&cluster, keyspace, 3);
    }
}

#[test]
fn changing_n_keeps_reads_and_writes_overlapping() {
    let cluster = Cluster::start_blank(3).init_with(&["--n", "1", "--mode", "strict"]);
    let preview = kvctl(&cluster, "quorum what-if --n 3 -o json");
    assert_eq!(parse_json_output(&preview.stdout)["data"]["then"]["r"], 2);
    for (flags, expected) in [
        ("--n 3", (3, 2, 2)),
        ("--n 1", (1, 1, 1)),
        ("--n 3 --w 1", (3, 3, 1)),
        ("--r 1", (3, 1, 1)),
        ("--n 2", (2, 1, 1)),
    ] {
        expect(&cluster, &format!("quorum set {flags} --yes"), 0);
        wait_until_settled(&cluster, flags, |layout| {
            let keyspace = &layout.keyspaces[0];
            (keyspace.n, keyspace.r, keyspace.w) == expected
        });
    }
}

#[test]
fn node_without_a_zone_joins_the_only_zone_or_is_rejected() {
    let mut cluster = Cluster::start_blank(2);
    let members = cluster.nodes.iter().map(|node| format!("{}={}", node.name, node.address));
    let init = format!("cluster init --name test --yes {}", Vec::from_iter(members).join(" "));
    assert!(
        to_string_lossy(&kvctl(&cluster, &format!("{init} --zone a,")).stderr).contains("no zone")
    );
    expect(&cluster, &format!("{init} --zone a --n 1"), 0);

    let add = format!("nodes add {} --yes --if-not-exists", start_spare(&mut cluster));
    expect(&cluster, &add, 0);
    expect(&cluster, &add, 0);
    let layout = wait_until_settled(&cluster, "three nodes", |layout| layout.members.len() == 3);
    assert_eq!(BTreeSet::from_iter(layout.members.iter().map(|node| &node.zone[..])), ["a"].into());

    expect(&cluster, "nodes set n1 --zone b --yes", 0);
    let add = format!("nodes add {} --dry-run", start_spare(&mut cluster));
    assert!(expect(&cluster, &add, 8).contains("--zone"));
    expect(&cluster, &format!("{add} --zone b"), 0);
}

#[test]
fn dropping_hints_keeps_the_only_copies_of_a_write_unless_forced() {
    let mut cluster = Cluster::start_blank(2).init_with(&["--n", "1"]);
    expect(&cluster, "keyspaces create mirrored --n 2 --r 1 --w 1", 0);
    let count_hints = |cluster: &Cluster| {
        let list = kvctl(cluster, "hints list --node n1 -o json");
        let list = parse_json_output(&list.stdout);
        list["data"][0]["keys"].as_str().map_or(0, |keys| keys.parse::<usize>().unwrap())
    };
    let write_without_n2 = |cluster: &mut Cluster, keyspace: &str| {
        cluster.nodes[1].kill();
        cluster.wait_until_up(0, &["n1"]);
        let client = cluster.client(0);
        for index in 0..KEYS {
            let value = format!("v-{index}").into_bytes();
            put(cluster, &client, keyspace, &format_test_key(index), value, None).unwrap();
        }
    };
    let drop = "hints drop --for n2 --yes";

    // n1 is a replica of `mirrored`, so these hints are redundant.
    write_without_n2(&mut cluster, "mirrored");
    eventually("a hint for each key", || (count_hints(&cluster) == KEYS).then_some(()));
    expect(&cluster, drop, 0);
    eventually("the hints to be dropped", || (count_hints(&cluster) == 0).then_some(()));

    put_all(&cluster, &cluster.client(0), "default", KEYS, "v");
    assert!(expect(&cluster, drop, 12).contains("--force=data-loss"));
    cluster.nodes[1].start();
    eventually("the hints to be delivered", || (count_hints(&cluster) == 0).then_some(()));
    assert_readable(&cluster, "default");

    write_without_n2(&mut cluster, "default");
    assert!(count_hints(&cluster) > 0);
    expect(&cluster, &format!("{drop} --force=data-loss"), 0);
    assert_eq!(count_hints(&cluster), 0);
}
