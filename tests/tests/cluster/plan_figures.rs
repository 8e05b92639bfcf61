//! Compares what plans predict with what applying them does. The truth comes from the raw replicas,
//! and from requests that are sent while nodes are down.

use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use tests::eventually;
use tests::process::{Cluster, run, run_ok, to_string_lossy};
use tests::replicas::{choose_keys, read_holders};
use tests::scenario::configure_fast_repair;
use tests::topology::{
    control_transfers, fetch_layout_view, get, put, wait_until_all_up, wait_until_settled,
};

const VALUE_BYTES: usize = 2000;

/// The nodes that store each partition, by keyspace.
type Holders = BTreeMap<String, Vec<BTreeSet<usize>>>;

/// Runs a kvctl command that must succeed, and returns its stdout.
pub(super) fn kvctl(cluster: &Cluster, command: &str) -> String {
    to_string_lossy(&run_ok(cluster.kvctl(&Vec::from_iter(command.split(' ')))))
}

pub(super) fn kvctl_json(cluster: &Cluster, command: &str) -> Value {
    let output = kvctl(cluster, &format!("{command} -o json"));
    serde_json::from_str::<Value>(&output).unwrap()["data"].take()
}

/// Applies a change, and returns its plan as JSON and as text.
fn plan_and_apply(cluster: &Cluster, command: &str) -> (Value, String) {
    let dry_run = format!("{command} --dry-run");
    let plan = (kvctl_json(cluster, &dry_run), kvctl(cluster, &dry_run));
    kvctl(cluster, &format!("{command} --yes"));
    plan
}

fn number(value: &Value) -> usize {
    value.as_str().map_or_else(|| value.as_u64().unwrap(), |text| text.parse().unwrap()) as usize
}

#[track_caller]
fn assert_contains(text: &str, expected: &str) {
    assert!(text.contains(expected), "expected {expected:?} in:\n{text}");
}

#[track_caller]
fn assert_bytes(planned: &Value, copies: usize) {
    // Each record also has a key and a causal context.
    let expected = copies * VALUE_BYTES * 95 / 100..=copies * VALUE_BYTES * 115 / 100;
    assert!(expected.contains(&number(planned)), "{planned} is not in {expected:?}");
}

/// Reads the replicas once the nodes have received their new copies and dropped their old ones.
fn measure_holders(cluster: &Cluster, keys: &[String]) -> Holders {
    let layout = wait_until_settled(cluster, "the change to complete", |_| true);
    assert_eq!(keys.len(), 1 << layout.partition_bits);
    let measure = |keyspace: &proto::v1::Keyspace| {
        let holders = eventually("each key to have N copies", || {
            let holders = read_holders(cluster, &keyspace.name, keys);
            holders.iter().all(|nodes| nodes.len() == keyspace.n as usize).then_some(holders)
        });
        (keyspace.name.clone(), holders)
    };
    layout.keyspaces.iter().map(measure).collect()
}

fn assert_placement_figures((plan, text): &(Value, String), before: &Holders, after: &Holders) {
    let pairs = Vec::from_iter(before.values().flatten().zip(after.values().flatten()));
    let total_before: usize = pairs.iter().map(|(old, _)| old.len()).sum();
    let total: usize = pairs.iter().map(|(_, new)| new.len()).sum();
    let moved: usize = pairs.iter().map(|(old, new)| new.difference(old).count()).sum();
    assert_eq!(number(&plan["keyspace_copies_moved"]), moved, "{text}");
    assert_eq!(number(&plan["keyspace_copies_total"]), total, "{text}");
    let changed = pairs.iter().filter(|(old, new)| old != new).count();
    assert_eq!(number(&plan["transitions"]), changed, "{text}");
    assert_bytes(&plan["bytes_moved"], moved);
    let moves = if moved == 0 { "nothing".into() } else { format!("{moved} of {total} copies") };
    assert_contains(text, &format!("moves    {moves}"));

    for (index, node) in plan["nodes"].as_array().unwrap().iter().enumerate() {
        let held = Vec::from_iter(
            pairs.iter().map(|(old, new)| [old, new].map(|nodes| nodes.contains(&index))),
        );
        let copies = held.iter().filter(|[old, _]| *old).count();
        let copies_after = held.iter().filter(|[_, new]| *new).count();
        let copies_in = held.iter().filter(|[old, new]| !old && *new).count();
        let planned = ["copies", "copies_after", "copies_in"].map(|field| number(&node[field]));
        assert_eq!(planned, [copies, copies_after, copies_in], "{node}\n{text}");
        for (field, part, whole) in
            [("share_ratio", copies, total_before), ("share_ratio_after", copies_after, total)]
        {
            let error = node[field].as_f64().unwrap() - part as f64 / whole as f64;
            assert!(error.abs() < 1e-9, "{field}: {node}");
        }
        assert_bytes(&node["bytes_after"], copies_after);
    }

    let mut is_reduced = false;
    for (keyspace, holders) in before {
        let (old, new) = (holders[0].len(), after[keyspace][0].len());
        if new < old {
            is_reduced = true;
            assert_contains(text, &format!("drops from {old} to {new} in keyspace {keyspace}"));
        }
    }
    assert_eq!(text.contains("no partition loses a live replica"), !is_reduced, "{text}");
}

#[test(slow)]
fn placement_figures_match_the_replicas_when_keyspaces_differ_in_n() {
    let mut cluster = Cluster::start_with(5, configure_fast_repair);
    kvctl(&cluster, "keyspaces create twin --n 3 --r 1 --w 1");
    kvctl(&cluster, "keyspaces create single --n 1 --r 1 --w 1");
    let client = cluster.client(0);
    let keys = choose_keys(fetch_layout_view(&cluster, &client).unwrap().partition_bits);
    for keyspace in ["default", "twin", "single"] {
        for key in &keys {
            put(&cluster, &client, keyspace, key, vec![7; VALUE_BYTES], None).unwrap();
        }
    }
    let mut holders = measure_holders(&cluster, &keys);
    let mut check = |cluster: &Cluster, plan| {
        let after = measure_holders(cluster, &keys);
        assert_placement_figures(&plan, &holders, &after);
        holders = after;
    };

    for command in [
        "nodes set n1 --weight 2",
        "quorum set -k twin --n 4",
        "quorum set -k twin --n 3",
        "quorum set -k twin --n 1",
    ] {
        check(&cluster, plan_and_apply(&cluster, command));
    }
    let removal = plan_and_apply(&cluster, "nodes remove n5");
    assert!(cluster.nodes.pop().unwrap().wait_for_exit().success());
    check(&cluster, removal);
}

/// Checks that reads and writes succeed in every partition exactly if the plans said so.
fn assert_fault_tolerance(
    cluster: &Cluster,
    via: usize,
    failures: usize,
    quorums: &BTreeMap<&str, Value>,
) {
    let (client, keys) = (cluster.client(via), choose_keys(6));
    for (keyspace, quorum) in quorums {
        let read = |key: &String| get(cluster, &client, keyspace, key, None).is_ok();
        let write = |key: &String| {
            put(cluster, &client, keyspace, &format!("{key}-{failures}"), vec![1], None).is_ok()
        };
        type Request<'a> = &'a dyn Fn(&String) -> bool;
        let requests: [(&str, Request<'_>); 2] =
            [("gets_survive", &read), ("puts_survive", &write)];
        for (field, request) in requests {
            let claim = format!("{field} of {keyspace} to hold with {failures} down: {quorum}");
            if failures <= number(&quorum[field]) {
                eventually(&claim, || keys.iter().all(request).then_some(()));
            } else {
                assert!(!keys.iter().all(request), "expected {claim}");
            }
        }
    }
}

#[test(slow)]
fn quorum_guarantees_match_the_requests_that_succeed_during_failures() {
    let mut cluster = Cluster::start_with(4, configure_fast_repair);
    let mut quorums = BTreeMap::new();
    for (keyspace, initial, change) in [
        ("fast", "--mode strict", "--r 1 --w 1"),
        ("read-one", "--mode strict", "--r 1 --w 3"),
        ("sloppy", "--mode strict", "--mode sloppy"),
        ("strict", "--mode sloppy", "--mode strict"),
        ("locks", "--mode linearizable --n 1", "--n 3"),
    ] {
        kvctl(&cluster, &format!("keyspaces create {keyspace} {initial}"));
        let (mut plan, _) = plan_and_apply(&cluster, &format!("quorum set -k {keyspace} {change}"));
        quorums.insert(keyspace, plan["keyspaces"][0]["quorum_after"].take());
    }
    wait_until_settled(&cluster, "the new quorums", |_| true);

    for (failures, up) in [(1, &["n1", "n2", "n3"][..]), (2, &["n1", "n2"])] {
        cluster.nodes[4 - failures].kill();
        cluster.wait_until_up(0, up);
        assert_fault_tolerance(&cluster, 0, failures, &quorums);
    }

    // Write to one half of the cluster, and then read from the other half.
    let client = cluster.client(0);
    let write_keys = |keyspace: &&str| {
        let keys = (0..64).map(|index| format!("last-{index}"));
        Vec::from_iter(
            keys.filter(|key| put(&cluster, &client, keyspace, key, vec![1], None).is_ok()),
        )
    };
    let acknowledged = Vec::from_iter(quorums.keys().map(write_keys));
    cluster.nodes[..2].iter_mut().for_each(|node| node.kill());
    cluster.nodes[2..].iter_mut().for_each(|node| node.start());
    cluster.wait_until_up(2, &["n3", "n4"]);
    let client = cluster.client(2);
    for ((keyspace, quorum), keys) in quorums.iter().zip(acknowledged) {
        let is_missed = |key: &String| {
            get(&cluster, &client, keyspace, key, None).is_ok_and(|values| values.is_empty())
        };
        assert_eq!(quorum["overlaps"], !keys.iter().any(is_missed), "{keyspace}");
    }

    cluster.nodes[3].kill();
    cluster.wait_until_up(2, &["n3"]);
    assert_fault_tolerance(&cluster, 2, 3, &quorums);
}

#[test]
fn every_kind_of_plan_describes_a_quorum_change_in_plain_words() {
    let cluster = Cluster::start(3);
    kvctl(&cluster, "quorum set --mode strict --yes");
    let expected = "
  reads    in keyspace default can now miss the last write even if all nodes are up (R+W is at most N)
  reads    in keyspace default now tolerate 2 node failures instead of 1
  writes   in keyspace default now tolerate 2 node failures instead of 1
";
    let direct = kvctl(&cluster, "quorum set --r 1 --w 1 --dry-run");
    assert_contains(&direct, expected);
    assert!(
        !direct.contains("live replica") && !direct.to_lowercase().contains("disk"),
        "{direct}"
    );

    let [topology, saved] = ["topology.toml", "plan.json"].map(|name| cluster.dir().join(name));
    let exported = kvctl(&cluster, "plan export");
    std::fs::write(&topology, exported.replace("\nr = 2", "\nr = 1").replace("\nw = 2", "\nw = 1"))
        .unwrap();
    let [topology, saved] = [topology.display(), saved.display()];
    for command in [
        format!("plan create -f {topology} --out {saved}"),
        format!("plan show {saved}"),
        format!("keyspaces set default --ttl 1h --from {saved} --dry-run"),
    ] {
        assert_contains(&kvctl(&cluster, &command), expected);
    }
}

#[test]
fn regional_quorum_plan_limits_its_guarantees_to_one_region() {
    let cluster = Cluster::start_in_regions(&["eu", "eu", "us", "us"], |_| {});
    let command = "quorum set --regions eu=2,us=2 --r 1 --w 2 --mode strict --dry-run";
    let plan = kvctl(&cluster, command);
    assert_contains(&plan, "now see the last write in their region, but can miss one from another");
    assert_contains(&plan, "reads    in keyspace default now tolerate 1 node failure per region");
    assert_contains(&plan, "tolerate 0 node failures");
}

#[test]
fn lowering_n_below_the_quorums_lowers_them_too() {
    let cluster = Cluster::start(3);
    kvctl(&cluster, "keyspaces create locks --mode linearizable");
    assert_eq!(kvctl_json(&cluster, "-k locks quorum")["now"]["mode"], "linearizable");

    kvctl(&cluster, "quorum set --n 1 --yes");
    let layout = wait_until_settled(&cluster, "N=1", |layout| {
        layout.keyspaces.iter().any(|keyspace| (keyspace.n, keyspace.r, keyspace.w) == (1, 1, 1))
    });
    assert!(
        layout.keyspaces.iter().all(|keyspace| (keyspace.n == 1) == (keyspace.name == "default"))
    );
}

#[test]
fn grown_cluster_reports_its_single_copy_until_n_is_raised() {
    const NOTICE: &str = "keyspace default still has only one copy of its data";
    let mut cluster = Cluster::start_blank(1).init_with(&["--n", "1"]);
    let keys = ["key".to_owned()];
    kvctl(&cluster, "put key value");
    let add = cluster.kvctl(&["nodes", "add", "--yes", "--op-id", "grow"]);
    let members = [cluster.start_spare_node(), cluster.start_spare_node()]
        .map(|index| format!("{}={}", cluster.nodes[index].name, cluster.nodes[index].address));

    let added = run(add.with_args(&members));
    let (plan, result) = (to_string_lossy(&added.stderr), to_string_lossy(&added.stdout));
    assert_contains(&plan, NOTICE);
    assert_contains(&result, NOTICE);
    wait_until_all_up(&cluster);
    eventually("one copy", || {
        (read_holders(&cluster, "default", &keys)[0].len() == 1).then_some(())
    });

    let operation = kvctl_json(&cluster, "ops show grow");
    let (_, command) = operation["warnings"][0].as_str().unwrap().split_once(": kvctl ").unwrap();
    assert_contains(&result, command);
    kvctl(&cluster, &format!("{command} --yes"));
    eventually("three copies", || {
        (read_holders(&cluster, "default", &keys)[0].len() == 3).then_some(())
    });
    wait_until_settled(&cluster, "N=3", |layout| layout.keyspaces[0].n == 3);
    assert!(kvctl_json(&cluster, "ops show grow")["warnings"].is_null());
}

#[test(slow)]
fn cancellation_plan_matches_what_the_cancellation_does() {
    let mut cluster = Cluster::start_with(3, configure_fast_repair);
    let client = cluster.client(0);
    let keys = choose_keys(fetch_layout_view(&cluster, &client).unwrap().partition_bits);
    for key in &keys {
        put(&cluster, &client, "default", key, vec![7; VALUE_BYTES], None).unwrap();
    }
    let before = measure_holders(&cluster, &keys);
    let new = cluster.start_spare_node();
    let add = format!("nodes add n4={} --yes", cluster.nodes[new].address);
    control_transfers(&cluster, &client, proto::v1::OpsAction::Pause);
    kvctl(&cluster, &format!("{add} --no-wait --op-id join"));

    let (plan, text) = plan_and_apply(&cluster, "ops cancel join");
    let mut joining = cluster.take_node("n4");
    assert!(joining.wait_for_exit().success());
    assert_eq!(measure_holders(&cluster, &keys), before);
    assert_eq!(number(&plan["bytes_moved"]), 0);
    let copies = plan["nodes"].as_array().unwrap().iter().map(|node| number(&node["copies"]));
    assert_eq!(Vec::from_iter(copies), [keys.len(), keys.len(), keys.len(), 0], "{text}");
    for node in plan["nodes"].as_array().unwrap() {
        assert!(
            node["disk_ratio"].is_f64() && node["disk_ratio_after"] == node["disk_ratio"],
            "{node}"
        );
    }

    assert_contains(
        &text,
        "n4 will leave the cluster and exit; to add it again, start it with an empty",
    );
    joining.run_until_exit(); // it does not stay up with its old data directory
    std::fs::remove_dir_all(&joining.data_dir).unwrap();
    joining.start();
    kvctl(&cluster, &add);
}

#[test]
fn plan_reports_only_the_zones_that_the_replicas_lose() {
    let cluster = Cluster::start_blank(5).init_with(&["--n", "5", "--zone", "a,b,c,a,b"]);
    let text = kvctl(&cluster, "nodes set n1 --zone c --dry-run");
    let safety = text.lines().find(|line| line.starts_with("  safety")).unwrap();
    assert!(!safety.contains("zone"), "{text}");
    assert_contains(&kvctl(&cluster, "nodes set n3 --zone a --dry-run"), "span only 2 zones");
}

#[test]
fn error_for_replacing_a_dead_node_suggests_the_replacement() {
    let mut cluster = Cluster::start(3);
    let new = cluster.start_spare_node();
    cluster.nodes[2].kill();
    cluster.wait_until_up(0, &["n1", "n2"]);
    let with = format!("n4={}", cluster.nodes[new].address);
    let refused = run(cluster.kvctl(&["nodes", "replace", "n3", "--with", &with, "--weight", "2"]));
    let error = to_string_lossy(&refused.stderr);
    let (_, advice) = error.trim_end().rsplit_once("kvctl ").unwrap();
    assert_contains(&kvctl(&cluster, advice), "n3 (dead) → n4 zone default weight 2");
}

#[test]
fn keyspace_is_named_by_position_in_every_way_to_change_its_quorums() {
    let cluster = Cluster::start(3);
    kvctl(&cluster, "keyspaces create orders");
    let fetch_w = |keyspace: &str| {
        number(&kvctl_json(&cluster, &format!("quorum show {keyspace}"))["now"]["w"])
    };
    for (command, w) in [
        ("quorum set orders --w 1", 1),
        ("keyspaces set orders --w 3", 3),
        ("keyspaces set orders --w 1 --ttl 1h", 1),
    ] {
        kvctl(&cluster, &format!("{command} --yes"));
        assert_eq!((fetch_w("orders"), fetch_w("default")), (w, 2), "{command}");
    }
    let layout = wait_until_settled(&cluster, "the new settings", |_| true);
    let orders = layout.keyspaces.iter().find(|keyspace| keyspace.name == "orders").unwrap();
    assert_eq!((orders.w, orders.ttl_ms), (1, 3_600_000));

    for ambiguous in [&["orders", "-k", "default"][..], &[""]] {
        let command = [&["quorum", "set", "--w", "3", "--yes"], ambiguous].concat();
        assert_eq!(run(cluster.kvctl(&command)).status.code(), Some(2), "{command:?}");
    }
}

#[test]
fn plan_that_moves_nothing_has_only_its_change() {
    let cluster = Cluster::start(3);
    let plan = kvctl(&cluster, "keyspaces set default --rate-max 500 --dry-run");
    assert_eq!(plan.lines().count(), 2, "{plan}");
    let result = kvctl(&cluster, "keyspaces set default --rate-max 500 --yes");
    assert_eq!(Vec::from_iter(result.lines().skip(1)), Vec::from_iter(plan.lines().skip(1)));
}

#[test]
fn plan_warns_if_a_new_size_limit_is_already_exceeded() {
    let cluster = Cluster::start(1);
    let client = cluster.client(0);
    put(&cluster, &client, "default", "large", vec![7; 2 << 20], None).unwrap();
    let plan =
        |limit| kvctl(&cluster, &format!("keyspaces set default --size-max {limit} --dry-run"));
    eventually("the size to be known", || {
        plan("1MiB").contains("stores about 2.0 MiB").then_some(())
    });
    assert!(!plan("3MiB").contains("rejected"));

    kvctl(&cluster, "keyspaces set default --size-max 1MiB --yes");
    eventually("a rejected put", || {
        put(&cluster, &client, "default", "small", vec![7], None).err()
    });
}
