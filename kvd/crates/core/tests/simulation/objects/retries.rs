//! Tests that the attempts of a put behave as one write.

use super::node::{
    Node, collect_visible_values, make_delete, make_increment, make_put, make_touch,
    measure_context_text_length,
};
use kvd_core::version::object::{
    AttemptTag, CausalContext, ContextScope, Object, Outline, RETRIED_MAX, ReadCoverage,
    WriteIntent, WriteRejection,
};

fn first_attempt(context: &CausalContext, value: &str, writer: u64, sequence: u32) -> WriteIntent {
    let mut put = make_put(context, value, None);
    put.record.attempt_tag = Some(AttemptTag::Numbered { writer, sequence, number: 0 });
    put
}

fn blind(value: &str, writer: u64) -> WriteIntent {
    first_attempt(&CausalContext::default(), value, writer, 0)
}

fn retry(first: &WriteIntent) -> WriteIntent {
    WriteIntent { is_retry: true, ..first.clone() }
}

/// Returns the retry of a put without a context, for which the context is read from `node`.
fn retry_after_reading(first: &WriteIntent, node: &Node) -> WriteIntent {
    let mut put = WriteIntent { context: Some(read(node)), ..retry(first) };
    let Some(AttemptTag::Numbered { number, .. }) = &mut put.record.attempt_tag else { panic!() };
    *number += 1;
    put
}

fn read(node: &Node) -> CausalContext {
    let context = node.copy.context(ContextScope::VisibleAt(1));
    assert!(measure_context_text_length(&context) < 512);
    context
}

/// Checks the values after merging the nodes' copies in every order.
#[track_caller]
fn assert_converges(mut nodes: [&Node; 3], expected: &[&str]) {
    for step in 0..6 {
        nodes.swap(step % 2, step % 2 + 1);
        let mut all = Node::new(9);
        nodes.iter().for_each(|node| all.receive(&node.copy));
        let mut values =
            Vec::from_iter(collect_visible_values(&all.copy, 1).into_iter().map(|it| it.0));
        values.sort();
        assert_eq!(values, expected);
        for node in nodes {
            let mut copy: Object = node.copy.clone();
            copy.merge(&all.copy);
            assert!(copy.agrees_with(&all.copy));
        }
    }
}

#[test]
fn superseding_either_attempt_supersedes_both() {
    for seen in 0..2 {
        let ([mut a, mut b, mut c], put) = ([0, 1, 2].map(Node::new), blind("old", 1));
        let contexts = [a.apply(&put, 1), b.apply(&retry(&put), 1)];
        assert_converges([&a, &b, &c], &["old"]);
        c.apply(&make_delete(&contexts[seen]), 1);
        assert_converges([&a, &b, &c], &[]);
    }
}

#[test]
fn retry_does_not_replace_the_successors_of_its_first_attempt() {
    let ([mut a, b, c], put) = ([0, 1, 2].map(Node::new), blind("old", 1));
    a.apply(&put, 1);
    for sequence in 0..100 {
        a.apply(&first_attempt(&read(&a), "new", 2, sequence), 1);
    }
    let again = retry_after_reading(&put, &a);
    let unread = WriteIntent { read: None, ..again.clone() };
    assert_eq!(Outline::from_object(&a.copy).base_for_write(&unread), None);
    let context = a.apply(&again, 1);
    a.apply(&make_delete(&context), 1);
    assert_converges([&a, &b, &c], &["new"]);
}

#[test]
fn attempt_is_dropped_after_it_cleans_up_a_successor_that_lacks_its_receipt() {
    let large = "x".repeat(100_000);
    for case in 0..8 {
        let [is_retry, is_deleted, has_read_all] = [1, 2, 4].map(|bit| case & bit != 0);
        let ([mut a, mut b, c], put) = ([0, 1, 2].map(Node::new), blind("old", 1));
        let context = a.apply(&WriteIntent { is_retry: !is_retry, ..put.clone() }, 1);
        let context = a.apply(&make_put(&context, "new", None), 1);
        let expiring = make_put(&context, &large, Some(2));
        b.apply(&if is_deleted { make_delete(&context) } else { expiring }, 1);
        let mut delayed = WriteIntent { is_retry, ..put };
        if has_read_all {
            delayed.read.as_mut().unwrap().coverage = ReadCoverage::All;
        }
        b.apply(&delayed, 3);
        assert_converges([&a, &b, &c], &[]);
    }
}

#[test]
fn delete_that_reuses_a_request_id_removes_a_later_value() {
    let mut node = Node::new(0);
    let mut delete = make_delete(&node.apply(&blind("old", 1), 1));
    node.apply(&delete, 1);
    delete.context = Some(node.apply(&blind("new", 2), 1));
    delete.read.as_mut().unwrap().coverage = ReadCoverage::All;
    node.apply(&delete, 1);
    assert!(!node.copy.has_value(1));
}

#[test]
fn blind_put_removes_tombstones() {
    let mut node = Node::new(0);
    for writer in 0..20 {
        let context = node.apply(&blind("v", writer), 1);
        assert_eq!(node.copy.siblings().len(), 1);
        node.apply(&make_delete(&context), 1);
    }
}

#[test]
fn put_survives_if_an_unseen_attempt_has_replaced_its_successor() {
    for is_duplicate in [false, true] {
        let ([mut a, mut b, mut c], put) = ([0, 1, 2].map(Node::new), blind("p", 1));
        let context = a.apply(&put, 1);
        a.apply(&make_put(&context, "q", None), 1);
        let second = retry_after_reading(&put, &a);
        b.apply(&second, 1);
        let last = match is_duplicate {
            true => WriteIntent { is_duplicate, ..second },
            false => retry_after_reading(&second, &a),
        };
        let context = a.apply(&last, 1);
        c.apply(&blind("r", 3), 1);
        assert_converges([&a, &b, &c], &["p", "r"]);
        a.apply(&make_delete(&context), 1);
        assert_converges([&a, &b, &c], &["r"]);
    }
}

#[test]
fn touch_applies_to_an_attempt_that_arrives_after_the_touched_value_is_gone() {
    for coverage in [ReadCoverage::Partial, ReadCoverage::All] {
        let ([mut a, mut b], put) = ([0, 1].map(Node::new), blind(&"x".repeat(100_000), 1));
        a.apply(&put, 1);
        b.apply(&retry(&put), 1);
        b.apply(&make_touch(5), 2);
        let mut next = blind("new", 2);
        next.read.as_mut().unwrap().coverage = coverage;
        b.apply(&next, 10);
        assert_eq!(b.copy.siblings().len(), 1);
        let abandoned = a.copy.clone();
        a.receive(&b.copy);
        b.receive(&abandoned);
        assert!(a.copy.agrees_with(&b.copy));
        assert_eq!(collect_visible_values(&b.copy, 10).len(), 1);
    }
}

#[test]
fn retries_that_replace_each_others_first_attempt_both_survive() {
    let ([mut a, mut b, mut c], p, q) = ([0, 1, 2].map(Node::new), blind("p", 1), blind("q", 2));
    a.apply(&p, 1);
    b.apply(&q, 1);
    a.apply(&retry_after_reading(&q, &a), 1);
    b.apply(&retry_after_reading(&p, &b), 1);
    c.apply(&blind("r", 3), 1);
    assert_converges([&a, &b, &c], &["p", "q", "r"]);
}

#[test]
fn retry_that_reads_its_own_first_attempt_survives() {
    let ([mut a, mut b, mut c], put) = ([0, 1, 2].map(Node::new), blind("p", 1));
    a.apply(&put, 1);
    b.apply(&retry_after_reading(&put, &a), 1);
    c.apply(&blind("q", 2), 1);
    assert_converges([&a, &b, &c], &["p", "q"]);
}

#[test]
fn new_write_that_reuses_a_request_id_survives_at_a_replica_that_missed_the_delete() {
    for tag in [None, blind("", 2).record.attempt_tag] {
        let ([mut a, mut b, c], mut put) = ([0, 1, 2].map(Node::new), blind("v", 1));
        b.apply(&make_delete(&a.apply(&retry(&put), 1)), 1);
        put.record.attempt_tag = tag;
        let context = a.apply(&put, 1);
        assert_converges([&a, &b, &c], &["v"]);
        a.apply(&make_delete(&context), 1);
        assert!(!a.copy.has_value(1));
    }
}

#[test]
fn counter_counts_a_retried_put_once() {
    for (ids, sum) in [([0, 1, 2], "101"), ([1, 0, 2], "101"), ([0, 1, 2], "102")] {
        let ([mut a, mut b, mut c], put) = (ids.map(Node::new), blind("100", 1));
        a.apply(&put, 1);
        b.apply(&retry(&put), 1);
        let context = a.apply(&make_increment(1, None), 1);
        if sum == "102" {
            b.apply(&make_increment(1, None), 1);
        }
        assert_converges([&a, &b, &c], &[sum]);
        c.apply(&make_delete(&context), 1);
        assert_converges([&a, &b, &c], if sum == "102" { &["1"] } else { &[] });
    }
}

#[test]
fn receipts_of_retried_puts_are_bounded_and_removed_only_by_retirement() {
    let [mut a, mut b, c] = [0, 1, 2].map(Node::new);
    for writer in 0..RETRIED_MAX as u64 {
        let put = blind("old", writer);
        if writer % 50 == 0 {
            a.apply(&put, 1);
        }
        let context = b.apply(&retry(&put), 1);
        b.apply(&make_delete(&context), 1 + writer * 60_000);
    }
    let refused = retry(&blind("v", u64::MAX));
    assert_eq!(b.try_apply(&refused, 1), Err(WriteRejection::TooManyRetries));
    for writer in 5000..5100 {
        b.apply(&first_attempt(&read(&b), "new", writer, 0), 1);
    }
    assert_converges([&a, &b, &c], &["new"]);
    assert!(b.copy.mark_for_retirement());
    a.receive(&b.copy);
    assert!(b.copy.complete_retirement(a.copy.retirement_digest().unwrap()));
    b.receive(&a.copy);
    assert!(b.copy.encoded_len() < 700, "{:?}", b.copy);
    b.apply(&refused, 1);
}

#[test]
fn receipts_have_exactly_one_encoding() {
    let mut node = Node::new(0);
    let context = node.apply(&blind("old", 1), 1);
    node.apply(&make_delete(&context), 1);
    let (bytes, metadata_bytes) = (node.copy.encode(), node.copy.metadata().encoded_len());
    assert!(metadata_bytes > 0 && bytes.len() == node.copy.encoded_len());
    for bit in 8 * (bytes.len() - metadata_bytes)..8 * bytes.len() {
        let mut flipped = bytes.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        if let Ok(decoded) = kvd_core::version::object::Object::decode(flipped.clone().into()) {
            assert_eq!((decoded.encoded_len(), decoded.encode()), (flipped.len(), flipped));
        }
    }
}
