//! Tests that a node that dies while it joins does not reduce the number of copies.

use crate::simulation::Simulation;
use crate::simulation::harness::admin::{replace_n3, wrap};
use proto::v1::change::Change::Add;
use proto::v1::{Change, NewMember, OpsAction};
use std::time::Duration;
use tests::cluster::TestCluster;
use tests::rng::choose_test_seed;
use tests::topology::{
    apply_changes, control_transfers, fetch_record_counts, format_test_key, make_cancel_change,
    put, wait_until_settled,
};
use tests::{assert_throughout, eventually, random_bytes, time};

const KEYS: usize = 200;

/// Longer than it takes the other nodes to stop waiting for a node that is down.
const OBSERVATION: Duration = Duration::from_secs(15);

fn assert_failed_join_keeps_three_copies(make_change: impl FnOnce(NewMember) -> Change) {
    let mut cluster = Simulation::start(3, choose_test_seed(), &["--transfer-mib-per-second", "1"]);
    let client = cluster.client(0);
    for i in 0..KEYS {
        let value = random_bytes(64 * 1024);
        put(&cluster, &client, "default", &format_test_key(i), value, Some(3)).unwrap();
    }
    let joining = cluster.start_blank_node();
    let op = apply_changes(&cluster, &client, vec![make_change(joining)]);
    eventually("n4 to receive a key", || {
        fetch_record_counts(&cluster, &client).filter(|counts| counts["n4"] > 0)
    });
    control_transfers(&cluster, &client, OpsAction::Pause);
    let keys =
        Vec::from_iter((0..KEYS).map(|i| cluster.stored_key("default", &format_test_key(i))));
    let nodes = cluster.running_nodes();
    let has_copy = |node: usize, i: usize| nodes[node].store.read(&keys[i]).unwrap().is_some();
    let find_missing = || Vec::from_iter((0..KEYS).filter(|i| !has_copy(3, *i)));
    let missing = eventually("the transfer to pause", || {
        let missing = find_missing();
        time::sleep(Duration::from_secs(2));
        (missing == find_missing()).then_some(missing)
    });
    assert!(missing.len() > KEYS / 3, "the transfer was too fast");
    cluster.crash(3);
    control_transfers(&cluster, &client, OpsAction::Resume);
    cluster.wait_until_up(0, &["n1", "n2", "n3"]);
    let is_on_all = |i: usize| (0..3).all(|node| has_copy(node, i));
    let mut sample = missing.iter().cycle();
    assert_throughout(OBSERVATION, || assert!(is_on_all(*sample.next().unwrap())));
    assert!(missing.iter().copied().all(is_on_all));

    apply_changes(&cluster, &client, vec![make_cancel_change(&op)]);
    wait_until_settled(&cluster, "the original nodes", |layout| layout.members.len() == 3);
    assert!((0..KEYS).all(is_on_all));
    assert_eq!(cluster.running_nodes().len(), 3);
}

#[test]
fn copies_are_kept_when_an_added_node_dies() {
    assert_failed_join_keeps_three_copies(|node| wrap(Add(node)));
}

#[test]
fn copies_are_kept_when_a_replacement_dies() {
    assert_failed_join_keeps_three_copies(replace_n3);
}
