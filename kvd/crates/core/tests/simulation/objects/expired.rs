//! Tests of writes to a key whose expired values cannot be checked against the other replicas.

use super::node::{Node, collect_visible_values, make_delete, make_put, make_touch};
use kvd_core::version::object::{ContextScope, OBJECT_BYTES_MAX, ReadCoverage};

const FAR_MS: u64 = 1_000_000;

/// Reads the key, and puts a value that expires after 5 ms.
fn put(node: &mut Node, value: &str, now_ms: u64) {
    let context = node.copy.context(ContextScope::VisibleAt(now_ms));
    node.apply(&make_put(&context, value, Some(now_ms + 5)), now_ms);
}

fn delete(node: &mut Node, now_ms: u64) {
    node.apply(&make_delete(&node.copy.context(ContextScope::VisibleAt(now_ms))), now_ms);
}

/// Returns a replica that has received the current value and extended it.
fn extend_elsewhere(node: &Node, now_ms: u64) -> Node {
    let mut remote = Node::new(9);
    remote.receive(&node.copy);
    remote.apply(&make_touch(FAR_MS), now_ms);
    remote
}

fn merge_and_read(node: &mut Node, remotes: &[Node]) -> Vec<String> {
    for remote in remotes {
        let mut reversed = remote.copy.clone();
        reversed.merge(&node.copy);
        node.receive(&remote.copy);
        assert_eq!(node.copy.encode(), reversed.encode());
    }
    collect_visible_values(&node.copy, FAR_MS - 1).into_iter().map(|it| it.0).collect()
}

#[test]
fn discarded_value_returns_if_it_was_extended_and_not_superseded() {
    let (mut nodes, mut remotes) = ([0, 1].map(Node::new), Vec::new());
    for step in 1..=3000 {
        nodes.swap(0, 1);
        let ([node, peer], now_ms) = (&mut nodes, step * 10);
        put(node, &step.to_string(), now_ms);
        if [2, 500, 1500, 2000, 2500].contains(&step) {
            remotes.push(extend_elsewhere(node, now_ms));
        }
        if step == 1500 {
            delete(node, now_ms);
        } else if step == 2000 {
            node.receive(&remotes[3].copy);
            node.apply(&make_touch(now_ms + 5), now_ms);
        }
        peer.receive(&node.copy);
        assert!(peer.copy.agrees_with(&node.copy) && node.copy.encoded_len() < 2000);
    }
    let [mut node, peer] = nodes;
    assert_eq!(merge_and_read(&mut node, &remotes), ["2", "500", "2500"]);
    delete(&mut node, 40_000);
    remotes.insert(0, peer);
    assert!(merge_and_read(&mut node, &remotes).is_empty());

    let mut last = make_put(&Default::default(), "v", None);
    last.read.as_mut().unwrap().coverage = ReadCoverage::All;
    node.apply(&last, 40_001);
    node.receive(&remotes[0].copy);
    assert!(node.copy.siblings().len() == 1 && !node.copy.metadata().has_holes());
}

#[test]
fn expired_values_do_not_count_toward_the_size_limit() {
    let (mut node, value) = (Node::new(0), "v".repeat(OBJECT_BYTES_MAX / 2));
    put(&mut node, &value, 10);
    let remote = extend_elsewhere(&node, 10);
    put(&mut node, &value, 20);
    put(&mut node, "small", 30);
    assert!(node.copy.encoded_len() < 1000);
    assert!(merge_and_read(&mut node, &[remote]) == [value]);
}

#[test]
#[ignore = "slow without optimizations; .ci/run runs this test"]
fn holes_are_bounded_if_expired_and_replaced_values_alternate() {
    let mut node = Node::new(0);
    for step in 1..1200 {
        put(&mut node, "replaced", step * 10);
        put(&mut node, "expired", step * 10 + 1);
    }
    assert!(node.copy.encoded_len() < 43_000);
}
