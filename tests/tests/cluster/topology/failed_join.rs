//! Tests that a node that dies while it joins does not reduce the number of copies.

use proto::v1::{Change, OpsAction};
use std::time::Duration;
use tests::process::{Cluster, Node, run_ok};
use tests::topology::{
    apply_changes, control_transfers, fetch_record_counts, format_test_key, make_add_change,
    make_replace_change, put, wait_until_settled,
};
use tests::{assert_throughout, eventually, random_bytes};

const KEYS: usize = 200;

/// Longer than it takes the other nodes to stop waiting for a node that is down.
const OBSERVATION: Duration = Duration::from_secs(15);

fn assert_failed_join_keeps_three_copies(make_change: impl FnOnce(&Node) -> Change) {
    let throttle = |node: &mut Node| node.env.push(("KVD_TRANSFER_MIB_PER_SECOND", "1".into()));
    let mut cluster = Cluster::start_with(3, throttle);
    let client = cluster.client(0);
    for i in 0..KEYS {
        let value = random_bytes(64 * 1024);
        put(&cluster, &client, "default", &format_test_key(i), value, Some(3)).unwrap();
    }
    let mut joining = Node::new(cluster.dir(), "n4");
    throttle(&mut joining);
    joining.start();
    let op = apply_changes(&cluster, &client, vec![make_change(&joining)]);
    eventually("n4 to receive a key", || {
        fetch_record_counts(&cluster, &client).filter(|counts| counts["n4"] > 0)
    });
    control_transfers(&cluster, &client, OpsAction::Pause);
    let has_copy =
        |node: &str, i: usize| cluster.read_copy(0, node, format_test_key(i).as_bytes()).present;
    let find_missing = || Vec::from_iter((0..KEYS).filter(|i| !has_copy("n4", *i)));
    let missing = eventually("the transfer to pause", || {
        Some(find_missing()).filter(|missing| *missing == find_missing())
    });
    assert!(missing.len() > KEYS / 3, "the transfer was too fast");
    joining.kill();
    control_transfers(&cluster, &client, OpsAction::Resume);
    cluster.wait_until_up(0, &["n1", "n2", "n3"]);
    let is_on_all = |i: usize| ["n1", "n2", "n3"].iter().all(|node| has_copy(node, i));
    let mut sample = missing.iter().cycle();
    assert_throughout(OBSERVATION, || assert!(is_on_all(*sample.next().unwrap())));
    assert!(missing.iter().copied().all(is_on_all));

    run_ok(cluster.kvctl(&["ops", "cancel", &op.id, "--yes", "--timeout", "90s"]));
    wait_until_settled(&cluster, "the original nodes", |layout| layout.members.len() == 3);
    assert!((0..KEYS).all(is_on_all));
    assert_eq!(cluster.nodes[2].exit_status(), None);
}

#[test(long)]
fn copies_are_kept_when_an_added_node_dies() {
    assert_failed_join_keeps_three_copies(|node| make_add_change(node, "", 0));
}

#[test(long)]
fn copies_are_kept_when_a_replacement_dies() {
    assert_failed_join_keeps_three_copies(|node| make_replace_change("n3", node, false));
}
