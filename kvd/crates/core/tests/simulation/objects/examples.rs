//! Tests of specific scenarios, most of which depend on an exact message order.

use super::node::{
    Node, collect_visible_values, make_delete, make_increment, make_put, make_touch,
    measure_context_text_length,
};
use kvd_core::version::object::{
    CausalContext, ContextScope, Object, RETIREMENT_THRESHOLD, Rank, WriteAction, WriteIntent,
    WriteRejection,
};

fn make_two_nodes() -> [Node; 2] {
    [0, 1].map(Node::new)
}

fn sync_nodes(a: &mut Node, b: &mut Node) {
    a.receive(&b.copy);
    b.receive(&a.copy);
    assert_eq!(a.copy.encode(), b.copy.encode());
}

fn read_context(node: &Node, now_ms: u64) -> CausalContext {
    node.copy.context(ContextScope::VisibleAt(now_ms))
}

#[track_caller]
fn assert_single_value(object: &Object, now_ms: u64, value: &str, expires_at_ms: Option<u64>) {
    assert_eq!(collect_visible_values(object, now_ms), [(value.to_owned(), expires_at_ms)]);
}

fn retire_actors(node: &mut Node) {
    assert!(node.copy.mark_for_retirement());
    assert!(node.copy.complete_retirement(node.copy.retirement_digest().unwrap()));
}

/// Increments the counter by 1 `count` times, crashing the node before each increment so that every
/// increment uses a new incarnation.
fn increment_across_crashes(node: &mut Node, count: u64) {
    for now_ms in 1..=count {
        node.crash();
        assert!(measure_context_text_length(&node.apply(&make_increment(1, None), now_ms)) < 512);
    }
}

#[test]
fn a_delete_resets_only_the_increments_it_observed() {
    let [mut a, mut b] = make_two_nodes();
    a.apply(&make_increment(1000, None), 1);
    let context = read_context(&a, 1);
    a.apply(&make_increment(1, None), 2);
    let etag = read_context(&a, 2);
    b.apply(&make_delete(&context), 3); // b has not received the counter
    sync_nodes(&mut a, &mut b);
    assert_single_value(&a.copy, 4, "1", None);
    assert_ne!(
        read_context(&a, 4),
        etag,
        "the context should change, or a conditional get would keep the old sum"
    );
}

#[test]
fn plain_value_converted_to_a_counter_keeps_its_expiry_and_is_counted_once() {
    let [mut a, mut b] = make_two_nodes();
    a.apply(&make_put(&CausalContext::default(), "100", Some(3000)), 1);
    sync_nodes(&mut a, &mut b);
    a.apply(&make_increment(-1, None), 2);
    b.apply(&make_increment(-2, Some(9000)), 2);
    sync_nodes(&mut a, &mut b);
    assert_single_value(&a.copy, 2999, "97", Some(3000));
    assert_eq!(collect_visible_values(&a.copy, 3000), []);
}

#[test]
fn numeric_siblings_conflict_until_a_client_replaces_them() {
    let [mut a, mut b] = make_two_nodes();
    a.apply(&make_put(&CausalContext::default(), "10", None), 1);
    b.apply(&make_put(&CausalContext::default(), "20", None), 1);
    sync_nodes(&mut a, &mut b);
    assert_eq!((collect_visible_values(&a.copy, 2).len(), a.copy.metadata().is_empty()), (2, true));
    let rejection = a.try_apply(&make_increment(1, None), 2).unwrap_err();
    assert_eq!(rejection, WriteRejection::ConflictingIntegers(2));

    a.apply(&make_put(&read_context(&a, 2), "30", None), 2);
    sync_nodes(&mut a, &mut b);
    let before = read_context(&b, 2);
    a.apply(&make_increment(1, None), 3);
    assert_single_value(&a.copy, 3, "31", None);
    b.apply(&make_delete(&before), 4);
    sync_nodes(&mut a, &mut b);
    assert_single_value(&a.copy, 5, "1", None);
}

#[test]
fn counter_shards_with_overlapping_ttl_windows_expire_together() {
    let [mut a, mut b] = make_two_nodes();
    a.apply(&make_increment(1, Some(100)), 1);
    b.apply(&make_increment(2, Some(150)), 50);
    sync_nodes(&mut a, &mut b);
    assert_single_value(&a.copy, 120, "3", Some(150));
    a.apply(&make_increment(4, Some(999)), 130);
    assert_single_value(&a.copy, 149, "7", Some(150));
    a.apply(&make_increment(8, Some(250)), 150);
    sync_nodes(&mut a, &mut b);
    assert_single_value(&b.copy, 151, "8", Some(250));
}

#[test]
fn a_counter_created_after_a_delete_does_not_inherit_a_touch() {
    let [mut a, _] = make_two_nodes();
    a.apply(&make_increment(1, Some(100)), 1);
    a.apply(&make_touch(9000), 2);
    a.apply(&make_delete(&read_context(&a, 3)), 3);
    a.apply(&make_increment(2, Some(50)), 4);
    assert_single_value(&a.copy, 5, "2", Some(50));
}

#[test]
fn touch_extends_a_ttl_window_even_after_a_newer_window_started() {
    let [mut a, mut b] = make_two_nodes();
    a.apply(&make_increment(1, Some(100)), 1);
    sync_nodes(&mut a, &mut b);
    b.apply(&make_touch(9000), 50);
    a.apply(&make_increment(2, Some(200)), 100);
    a.apply(&make_increment(4, Some(300)), 200);
    assert_single_value(&a.copy, 201, "4", Some(300));
    sync_nodes(&mut a, &mut b);
    assert_single_value(&a.copy, 400, "7", Some(9000));
}

#[test]
fn shortening_a_ttl_also_applies_to_a_concurrent_increment() {
    let [mut a, mut b] = make_two_nodes();
    a.apply(&make_increment(1, Some(9000)), 1);
    sync_nodes(&mut a, &mut b);
    a.apply(&make_touch(100), 2);
    b.apply(&make_increment(2, None), 2);
    sync_nodes(&mut a, &mut b);
    assert_single_value(&a.copy, 99, "3", Some(100));
    a.apply(&make_increment(4, Some(200)), 100);
    a.apply(&make_touch(300), 101);
    assert_single_value(&a.copy, 102, "4", Some(300));
}

#[test]
fn increment_is_visible_on_a_node_whose_clock_is_behind() {
    let [mut fast, mut slow] = make_two_nodes();
    fast.apply(&make_increment(1, None), 5000);
    fast.apply(&make_put(&read_context(&fast, 5000), "10", Some(100)), 5000);
    sync_nodes(&mut fast, &mut slow);
    slow.apply(&make_increment(2, None), 50);
    assert_eq!(slow.copy.sum(51), Ok(12));
}

#[test]
fn concurrent_increments_beyond_64_bits_are_returned_exactly() {
    let [mut a, mut b] = make_two_nodes();
    a.apply(&make_increment(i64::MAX, None), 1);
    b.apply(&make_increment(i64::MAX, None), 1);
    sync_nodes(&mut a, &mut b);
    assert_single_value(&a.copy, 2, "18446744073709551614", None);
    assert_eq!(a.try_apply(&make_increment(1, None), 2), Err(WriteRejection::NotANumber));
    a.apply(&make_increment(i64::MIN, None), 2);
    assert_eq!(a.copy.sum(3), Ok(i64::MAX - 1));
}

#[test]
fn retried_increment_is_applied_once_by_a_replica_that_already_has_it() {
    let [mut a, mut b] = make_two_nodes();
    let first = make_increment(5, None);
    for intent in [&first, &make_increment(1, None)] {
        a.apply(intent, 1);
        sync_nodes(&mut a, &mut b);
    }
    b.apply(&first, 2);
    assert_single_value(&b.copy, 3, "6", None);
    b.apply(&WriteIntent { action: WriteAction::Add(7), ..first }, 3);
    assert_single_value(&b.copy, 4, "13", None);
}

#[test]
fn touch_is_superseded_by_a_put_a_delete_or_a_later_touch() {
    for rank in [None, Some(Rank(1))] {
        let ranked = |mut intent: WriteIntent, by| {
            intent.record.rank = rank.map(|Rank(rank)| Rank(rank + by));
            intent
        };
        let [mut a, mut b] = make_two_nodes();
        a.apply(&ranked(make_put(&CausalContext::default(), "old", Some(9000)), 0), 1);
        let context = read_context(&a, 1);
        a.apply(&make_touch(20_000), 5000);
        sync_nodes(&mut a, &mut b);
        b.apply(&make_touch(8000), 2); // b's clock is behind
        sync_nodes(&mut a, &mut b);
        assert_single_value(&a.copy, 3, "old", Some(8000));

        a.apply(&make_touch(30_000), 6000);
        b.apply(&ranked(make_put(&context, "new", Some(7000)), 1), 4);
        sync_nodes(&mut a, &mut b);
        assert_single_value(&a.copy, 5, "new", Some(7000));
        assert_eq!(b.copy.metadata().touched_until_ms(), 30_000);

        a.apply(&make_touch(40_000), 6001);
        b.apply(&ranked(make_delete(&read_context(&b, 6)), 2), 6);
        sync_nodes(&mut a, &mut b);
        assert_eq!(collect_visible_values(&a.copy, 7), []);
    }
}

#[test]
fn concurrent_empty_values_are_returned_as_a_single_value() {
    let [mut a, mut b] = make_two_nodes();
    a.apply(&make_put(&CausalContext::default(), "", Some(100)), 1);
    b.apply(&make_put(&CausalContext::default(), "", Some(200)), 1);
    sync_nodes(&mut a, &mut b);
    assert_single_value(&a.copy, 2, "", Some(200));
    a.apply(&make_delete(&a.copy.visible_values(2, |_| 0)[0].context), 2);
    assert_eq!(collect_visible_values(&a.copy, 3), []);
}

#[test]
fn alternating_writers_keep_small_contexts_and_preserve_both_values() {
    let [mut node, _] = make_two_nodes();
    let mut contexts = [CausalContext::default(), CausalContext::default()];
    for now_ms in 1..=2000 {
        let writer = now_ms as usize % 2;
        contexts[writer] =
            node.apply(&make_put(&contexts[writer], &now_ms.to_string(), None), now_ms);
        assert!(measure_context_text_length(&contexts[writer]) < 512);
    }
    assert_eq!(
        collect_visible_values(&node.copy, 2000),
        ["1999", "2000"].map(|it| (it.to_owned(), None))
    );
}

#[test]
#[ignore = "slow without optimizations; .ci/run runs this test"]
fn thousands_of_actors_yield_a_small_context_and_can_be_retired() {
    let [mut node, _] = make_two_nodes();
    for now_ms in 1..=4200 {
        node.crash();
        node.apply(&make_put(&read_context(&node, now_ms), "v", None), now_ms);
    }
    assert_eq!(node.copy.clock().len(), 4200);
    assert!(measure_context_text_length(&read_context(&node, 4200)) < 512);
    retire_actors(&mut node);
    assert!(node.copy.clock().len() <= RETIREMENT_THRESHOLD);
    assert_single_value(&node.copy, 4200, "v", None);
}

#[test]
fn delete_of_a_counter_with_many_shards_is_exact_or_rejected() {
    let [mut a, mut b] = make_two_nodes();
    b.apply(&make_increment(1000, None), 0);
    increment_across_crashes(&mut a, 500);
    let context = read_context(&a, 500);
    a.apply(&make_increment(7, None), 501);
    let deleted = a.prepare(&make_delete(&context), 502).unwrap();
    assert_single_value(&deleted.object, 502, "7", None);
    // Add an old shard that the context did not see to the range that its fingerprint covers.
    sync_nodes(&mut a, &mut b);
    assert_eq!(a.try_apply(&make_delete(&context), 503), Err(WriteRejection::StaleContext));
}

#[test]
fn delete_concurrent_with_actor_retirement_resets_the_counter() {
    let [mut a, mut b] = make_two_nodes();
    increment_across_crashes(&mut a, 30);
    let unmarked = read_context(&a, 30);
    assert!(a.copy.mark_for_retirement());
    sync_nodes(&mut a, &mut b);
    assert!(a.copy.complete_retirement(b.copy.retirement_digest().unwrap()));
    assert_single_value(&a.copy, 31, "30", None);
    assert!(a.copy.metadata().shard_count() <= RETIREMENT_THRESHOLD);
    assert_eq!(a.try_apply(&make_delete(&unmarked), 31), Err(WriteRejection::StaleContext));
    b.apply(&make_delete(&unmarked), 31);
    sync_nodes(&mut a, &mut b);
    assert_eq!(collect_visible_values(&a.copy, 32), []);
}

#[test]
fn touch_concurrent_with_actor_retirement_sets_the_counter_expiry() {
    let [mut a, mut b] = make_two_nodes();
    increment_across_crashes(&mut a, 30);
    assert!(a.copy.mark_for_retirement());
    sync_nodes(&mut a, &mut b);
    assert!(a.copy.complete_retirement(b.copy.retirement_digest().unwrap()));
    b.apply(&make_touch(100), 31);
    sync_nodes(&mut a, &mut b);
    assert_single_value(&a.copy, 99, "30", Some(100));
}
