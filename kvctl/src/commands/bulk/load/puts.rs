//! Computes the puts needed to make a key's stored values match the source. This module performs no
//! I/O.

use super::expiry::Expiry;
use super::item::LoadValue;
use crate::args::OnConflict;
use crate::counter;
use crate::error::Failure;
use bytes::Bytes;
use proto::v1::{GetReply, Sibling};
use proto::value_type::ValueType;
use sha2::{Digest, Sha256};

/// The action to take for a key.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum KeyAction {
    /// The key is skipped because it has existing values that must not be changed.
    Skip,
    /// The key already matches the source.
    UpToDate,
    /// The load would require siblings for the key, but the keyspace stores only one value per key.
    NeedsSiblings,
    /// The load would add an integer as a sibling of a stored integer that is not in the input. A
    /// counter's value is the sum of its integer siblings, so loading a dumped value of 5 alongside
    /// a current value of 7 would inflate the counter to 12.
    InflatesCounter,
    /// The puts to send, in order.
    Put(Vec<PlannedPut>),
}

/// A put to send, consisting of a value and the causal context of the values that it replaces.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct PlannedPut {
    pub value: Bytes,
    pub value_type: ValueType,
    pub expiry: Expiry,
    pub context: Bytes,
    /// The causal context to retry with if the key has reached its sibling limit.
    pub fallback_context: Option<Bytes>,
    /// A 16-byte request ID derived from the put's contents. Rerunning the load produces the same
    /// ID, so the cluster deduplicates the put even if the first attempt is still in flight.
    pub request_id: Bytes,
}

/// The state that a key should have after loading. The values are sorted but not deduplicated,
/// because equal integers may be separate contributions to a counter.
pub(super) struct DesiredState<'a> {
    pub key: &'a [u8],
    pub values: &'a [LoadValue],
    /// Whether `values` is known to contain all of the key's values in the source.
    pub is_complete: bool,
    /// The key's causal context at the time of the dump.
    pub context: Option<&'a Bytes>,
    /// The current time according to the cluster, in Unix milliseconds.
    pub now_ms: u64,
    /// Whether the keyspace can hold several values per key.
    pub keeps_siblings: bool,
    /// Whether to treat integer values as possible counter contributions, and reject loads that
    /// would inflate a counter.
    pub protects_counters: bool,
}

/// Compares a key's stored values with the desired values and returns the action to take.
/// `has_write_quorum` is true if the stored values are known to be on at least W replicas.
pub(super) fn plan_key(
    policy: OnConflict,
    found: &GetReply,
    has_write_quorum: bool,
    desired: &DesiredState<'_>,
) -> KeyAction {
    let stored_expiry = |sibling: &Sibling| Expiry::from_timestamp(sibling.expires_at_ms);
    // Sort like the desired values, so that equal values pair up by expiry.
    let mut existing: Vec<&Sibling> = found.siblings.iter().collect();
    existing.sort_by_key(|sibling| stored_expiry(sibling));
    // An interrupted load leaves some of the desired values and no others.
    let others =
        existing.iter().any(|it| desired.values.iter().all(|value| !value.has_contents_of(it)));
    // Equal parts of a counter each count, so they are matched one to one.
    let has_other_part = existing.iter().any(|it| {
        let stored = existing.iter().filter(|other| other.value == it.value).count();
        let loaded = desired.values.iter().filter(|value| value.bytes == it.value).count();
        stored > loaded && counter::may_be_counter_part(it)
    });
    let held = |at: usize| {
        let mut equal =
            existing.iter().filter(|sibling| desired.values[at].has_contents_of(sibling));
        equal.nth(desired.count_equal_before(at)).copied()
    };
    let keeps = match policy {
        OnConflict::Replace => false,
        // A value edited in a dump replaces the dumped value instead of becoming its sibling.
        OnConflict::Sibling => desired.context != Some(&found.context),
        OnConflict::Skip => true,
    };
    let needs_new_expiry = |at: usize, stored: &Sibling| {
        let (expiry, stored) = (desired.values[at].expiry, stored_expiry(stored));
        match policy {
            OnConflict::Skip => false,
            // As two siblings, the value would last until the later expiry.
            _ if keeps => expiry.outlives(stored, desired.now_ms),
            _ => !expiry.matches(stored),
        }
    };
    let is_current = |at: usize| held(at).is_some_and(|stored| !needs_new_expiry(at, stored));
    let same = existing.len() == desired.values.len() && (0..existing.len()).all(is_current);
    // Only an increment creates a typed counter, so an interrupted load cannot have left it.
    let is_counting = has_other_part || existing.iter().any(|it| it.is_counter);
    if policy == OnConflict::Skip && (others || is_counting || same && has_write_quorum) {
        return KeyAction::Skip;
    }
    if same && has_write_quorum {
        return KeyAction::UpToDate;
    }
    let adds = (keeps || !desired.is_complete) && !existing.is_empty();
    if !desired.keeps_siblings && (desired.values.len() > 1 || adds && others) {
        return KeyAction::NeedsSiblings;
    }
    let is_new_part = |at: usize| {
        held(at).is_none() && counter::parse_integer(&desired.values[at].bytes).is_some()
    };
    let adds_part = adds && (0..desired.values.len()).any(is_new_part);
    if desired.protects_counters && adds_part && has_other_part {
        return KeyAction::InflatesCounter;
    }
    let put = |at: usize, context: &Bytes, seen: &Bytes| PlannedPut {
        value: desired.values[at].bytes.clone(),
        value_type: desired.values[at].value_type,
        expiry: desired.values[at].expiry,
        context: context.clone(),
        fallback_context: None,
        request_id: desired.derive_request_id(at, seen),
    };
    let blind = Bytes::new();
    if adds {
        let puts = (0..desired.values.len()).filter_map(|at| match held(at) {
            // The key may still store an expired copy from an earlier load. With the same request
            // id, this put would be taken for a retry of that one.
            None if matches!(desired.values[at].expiry, Expiry::After(_)) => {
                Some(put(at, &blind, &found.context))
            }
            None => Some(put(at, &blind, &blind)),
            Some(it) if it.context.is_empty() => None,
            // The sibling's own context replaces only that sibling.
            Some(it) if needs_new_expiry(at, it) => Some(put(at, &it.context, &it.context)),
            Some(it) if !has_write_quorum => {
                Some(PlannedPut { expiry: stored_expiry(it), ..put(at, &it.context, &it.context) })
            }
            Some(_) => None,
        });
        let puts: Vec<PlannedPut> = puts.collect();
        return if puts.is_empty() { KeyAction::UpToDate } else { KeyAction::Put(puts) };
    }
    // Only the last put replaces the old values, so an earlier interruption loses nothing.
    let last = desired.values.len() - 1;
    let seen = &found.context;
    let puts = (0..=last).map(|at| match at == last {
        true => put(at, seen, seen),
        false => PlannedPut { fallback_context: Some(seen.clone()), ..put(at, &blind, seen) },
    });
    KeyAction::Put(puts.collect())
}

/// If all elements of `values` have the same contents, keeps only the one that expires last.
/// `values` must be sorted.
///
/// Identical siblings occur when, for example, several clients add the same set member
/// concurrently. Identical integers are all kept, because each may be a separate contribution to a
/// counter.
pub(super) fn merge_identical_values(values: &mut Vec<LoadValue>) {
    if let [first, .., last] = &values[..]
        && first.bytes == last.bytes
        && first.value_type == last.value_type
        && counter::parse_integer(&first.bytes).is_none()
    {
        values.drain(..values.len() - 1);
    }
}

/// Removes all empty values except the one that expires last, as the cluster does when it serves a
/// get. `values` must be sorted.
pub(super) fn merge_empty_values(values: &mut Vec<LoadValue>) {
    let empty = values.iter().take_while(|value| value.bytes.is_empty()).count();
    values.drain(..empty.saturating_sub(1));
}

/// Replaces multiple integer values with their sum. The sum gets the latest expiry of the integers
/// that it replaces.
pub(super) fn sum_integers(values: &mut Vec<LoadValue>) -> Result<(), Failure> {
    let Some(sum) = counter::sum_counter_parts(values.iter().map(|value| &value.bytes[..])) else {
        return Ok(());
    };
    if i64::try_from(sum).is_err() {
        let what = format!("the sum {sum} does not fit in a signed 64-bit counter");
        return Err(Failure::usage(what).state("the key was not changed"));
    }
    let parts = values.extract_if(.., |value| counter::parse_integer(&value.bytes).is_some());
    let expiry = parts.map(|part| part.expiry).max().unwrap_or(Expiry::Never);
    values.push(LoadValue {
        bytes: sum.to_string().into(),
        expiry,
        value_type: Default::default(),
    });
    Ok(())
}

impl DesiredState<'_> {
    /// Counts the values that precede index `at` and are equal to the value at that index.
    fn count_equal_before(&self, at: usize) -> usize {
        let bytes = &self.values[at].bytes;
        self.values[..at].iter().rev().take_while(|value| value.bytes == *bytes).count()
    }

    /// Derives a deterministic request ID for the put that writes the value at index `at`.
    fn derive_request_id(&self, at: usize, seen: &[u8]) -> Bytes {
        let mut hasher = Sha256::new();
        for part in [self.key, seen, &self.values[at].bytes] {
            hasher.update((part.len() as u64).to_be_bytes());
            hasher.update(part);
        }
        hasher.update((self.count_equal_before(at) as u64).to_be_bytes());
        if let Expiry::At(ms) | Expiry::After(ms) = self.values[at].expiry {
            hasher.update(ms.to_be_bytes());
        }
        Bytes::copy_from_slice(&hasher.finalize()[..16])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    /// A model of a stored key for property tests. A causal context is modelled as a bit set of the
    /// observed writes.
    #[derive(Clone, Debug, Default)]
    struct ModelKey {
        seen: u64,
        siblings: Vec<(u32, Bytes, Bytes)>,
    }

    impl ModelKey {
        fn get(&self) -> GetReply {
            let context = if self.seen == 0 { Vec::new() } else { self.seen.to_be_bytes().into() };
            let sibling = |value: &Bytes| Sibling { value: value.clone(), ..Default::default() };
            GetReply {
                siblings: self.siblings.iter().map(|(_, value, _)| sibling(value)).collect(),
                context: context.into(),
                ..Default::default()
            }
        }

        fn put(&mut self, put: &PlannedPut) {
            let tried =
                |(_, value, id): &(u32, Bytes, Bytes)| *id == put.request_id && *value == put.value;
            if self.siblings.iter().any(tried) {
                return;
            }
            let context = <[u8; 8]>::try_from(put.context.as_ref()).map_or(0, u64::from_be_bytes);
            self.siblings.retain(|(dot, ..)| context & 1 << dot == 0);
            let dot = self.seen.trailing_ones();
            self.seen |= 1 << dot;
            self.siblings.push((dot, put.value.clone(), put.request_id.clone()));
        }

        /// Simulates a write by another client.
        fn put_from_other_client(&mut self, value: &Bytes, context: Bytes) {
            let request_id = Bytes::copy_from_slice(&self.seen.to_le_bytes());
            let (value, expiry) = (value.clone(), Expiry::Never);
            self.put(&PlannedPut {
                value,
                expiry,
                context,
                fallback_context: None,
                request_id,
                value_type: Default::default(),
            });
        }

        fn values(&self) -> Vec<&Bytes> {
            let mut values: Vec<&Bytes> = self.siblings.iter().map(|(_, value, _)| value).collect();
            values.sort();
            values
        }

        fn plan_key(&self, policy: OnConflict, values: &[Bytes]) -> Vec<PlannedPut> {
            match plan_key(
                policy,
                &self.get(),
                true,
                &make_desired_state(&make_permanent_values(values)),
            ) {
                KeyAction::Put(puts) => puts,
                _ => Vec::new(),
            }
        }
    }

    fn make_permanent_values(values: &[Bytes]) -> Vec<LoadValue> {
        values
            .iter()
            .map(|bytes| LoadValue {
                bytes: bytes.clone(),
                expiry: Expiry::Never,
                value_type: Default::default(),
            })
            .collect()
    }

    fn make_desired_state(values: &[LoadValue]) -> DesiredState<'_> {
        DesiredState {
            key: b"k",
            values,
            is_complete: true,
            context: None,
            now_ms: 0,
            keeps_siblings: true,
            protects_counters: true,
        }
    }

    fn arbitrary_values(count: std::ops::Range<usize>) -> impl Strategy<Value = Vec<Bytes>> {
        let value = prop::sample::select(vec!["a", "b", "c", "d"]).prop_map(Bytes::from);
        prop::collection::vec(value, count)
    }

    fn deduplicate(values: Vec<Bytes>) -> Vec<Bytes> {
        BTreeSet::from_iter(values).into_iter().collect()
    }

    #[test]
    fn duplicate_values_are_all_stored() {
        // The parts of a counter that three nodes have incremented.
        let parts = ["2", "5", "5"].map(Bytes::from);
        for cut_off in 0..=3 {
            let mut key = ModelKey::default();
            key.put_from_other_client(&parts[0], Bytes::new());
            let begun = key.plan_key(OnConflict::Replace, &parts);
            begun.iter().take(cut_off).for_each(|put| key.put(put));
            let again = key.plan_key(OnConflict::Replace, &parts);
            again.iter().for_each(|put| key.put(put));
            assert_eq!(key.values(), [&parts[0], &parts[1], &parts[2]]);
            assert_eq!(key.plan_key(OnConflict::Replace, &parts), vec![]);
        }
    }

    fn arbitrary_conflict_policy() -> impl Strategy<Value = OnConflict> {
        prop::sample::select(vec![OnConflict::Replace, OnConflict::Sibling, OnConflict::Skip])
    }

    fn arbitrary_counter_parts() -> impl Strategy<Value = Vec<Bytes>> {
        let part = prop::sample::select(vec!["1", "5", "5\n", "text"]).prop_map(Bytes::from);
        prop::collection::vec(part, 1..4)
    }

    proptest! {
        #[test]
        fn loaded_counter_has_either_its_original_sum_or_the_source_sum(
            before in arbitrary_counter_parts(),
            mut source in arbitrary_counter_parts(),
            policy in arbitrary_conflict_policy(),
            is_all: bool,
        ) {
            let sum = |values: Vec<&Bytes>| -> i64 {
                values.into_iter().filter_map(|value| counter::parse_integer(value)).sum()
            };
            let mut key = ModelKey::default();
            before.iter().for_each(|value| key.put_from_other_client(value, Bytes::new()));
            let original = sum(key.values());
            source.sort();
            let values = make_permanent_values(&source);
            let desired = DesiredState { is_complete: is_all, ..make_desired_state(&values) };
            if let KeyAction::Put(puts) = plan_key(policy, &key.get(), true, &desired) {
                puts.iter().for_each(|put| key.put(put));
            }
            prop_assert!([original, sum(source.iter().collect())].contains(&sum(key.values())));
        }

        #[test]
        fn repeating_an_interrupted_load_completes_it(
            before in arbitrary_values(0..4),
            desired in arbitrary_values(1..4),
            policy in arbitrary_conflict_policy(),
            sent in 0_usize..4,
            is_last_late: bool,
        ) {
            let mut key = ModelKey::default();
            before.iter().for_each(|value| key.put_from_other_client(value, Bytes::new()));
            let desired = deduplicate(desired);
            let mut begun = key.plan_key(policy, &desired);
            begun.truncate(sent);
            // This put from the killed load arrives after the next load has read the key.
            let late = if is_last_late { begun.pop() } else { None };
            begun.iter().for_each(|put| key.put(put));
            let again = key.plan_key(policy, &desired);
            late.iter().chain(&again).for_each(|put| key.put(put));
            if policy == OnConflict::Replace {
                // The loader rereads a key that has more values than it wrote.
                key.plan_key(policy, &desired).iter().for_each(|put| key.put(put));
            }

            let missing = desired.iter().filter(|value| !before.contains(value));
            let mut expected: Vec<&Bytes> = match policy {
                OnConflict::Replace => desired.iter().collect(),
                // The key has another client's value.
                OnConflict::Skip if before.iter().any(|value| !desired.contains(value)) => {
                    before.iter().collect()
                }
                _ => before.iter().chain(missing).collect(),
            };
            expected.sort();
            prop_assert_eq!(key.values(), expected);
            prop_assert_eq!(key.plan_key(policy, &desired), vec![], "the load must be idempotent");
        }

        #[test]
        fn old_values_remain_until_all_new_values_are_written(
            before in arbitrary_values(1..4),
            desired in arbitrary_values(2..4),
            sent in 0_usize..3,
        ) {
            let mut key = ModelKey::default();
            before.iter().for_each(|value| key.put_from_other_client(value, Bytes::new()));
            let desired = deduplicate(desired);
            prop_assume!(sent < desired.len());
            let puts = key.plan_key(OnConflict::Replace, &desired);
            puts.iter().take(sent).for_each(|put| key.put(put));
            prop_assert!(before.iter().all(|value| key.values().contains(&value)));
        }
    }

    #[test]
    fn edited_dump_replaces_dumped_values_and_keeps_later_writes() {
        let [old, new, since] = ["old", "new", "since"].map(Bytes::from);
        let mut key = ModelKey::default();
        key.put_from_other_client(&old, Bytes::new());
        let context = key.get().context;
        let load = |key: &mut ModelKey, policy| {
            let values = make_permanent_values(std::slice::from_ref(&new));
            let desired = DesiredState { context: Some(&context), ..make_desired_state(&values) };
            if let KeyAction::Put(puts) = plan_key(policy, &key.get(), true, &desired) {
                puts.iter().for_each(|put| key.put(put));
            }
        };
        let mut changed = key.clone();
        load(&mut key, OnConflict::Sibling);
        assert_eq!(key.values(), [&new]);
        changed.put_from_other_client(&since, context.clone());
        load(&mut changed, OnConflict::Sibling);
        assert_eq!(changed.values(), [&new, &since]);
        load(&mut changed, OnConflict::Replace);
        assert_eq!(changed.values(), [&new]);
    }

    #[test]
    fn the_conflict_policy_decides_the_expiry_of_a_value_that_is_already_stored() {
        use OnConflict::{Replace, Sibling as Keep, Skip};
        let (stored, earlier, later) = (50_000, Expiry::At(10_000), Expiry::At(90_000));
        let (value, context) = (Bytes::from("v"), Bytes::from("c"));
        let sibling = Sibling {
            value: value.clone(),
            context: context.clone(),
            expires_at_ms: stored,
            ..Sibling::default()
        };
        let found = GetReply { siblings: vec![sibling], context, ..GetReply::default() };
        for (policy, has_write_quorum, expiry, written) in [
            (Replace, true, Expiry::At(stored - 100), None),
            (Replace, true, earlier, Some(earlier)),
            (Replace, true, Expiry::Never, Some(Expiry::Never)),
            (Replace, true, Expiry::After(stored), Some(Expiry::After(stored))),
            (Keep, true, earlier, None),
            (Keep, true, later, Some(later)),
            (Keep, false, earlier, Some(Expiry::At(stored))),
            (Skip, true, later, None),
            (Skip, false, later, Some(Expiry::At(stored))),
        ] {
            let values =
                [LoadValue { bytes: value.clone(), expiry, value_type: Default::default() }];
            let put = match plan_key(policy, &found, has_write_quorum, &make_desired_state(&values))
            {
                KeyAction::Put(puts) => Some(puts[0].expiry),
                _ => None,
            };
            assert_eq!(put, written, "{policy:?}, proven: {has_write_quorum}, {expiry:?}");
        }
    }

    #[test]
    fn under_replicated_value_is_rewritten() {
        let mut key = ModelKey::default();
        let values = [Bytes::from("a")];
        key.plan_key(OnConflict::Replace, &values).iter().for_each(|put| key.put(put));
        let values = make_permanent_values(&values);
        let desired = make_desired_state(&values);
        let todo = |has_write_quorum| {
            plan_key(OnConflict::Replace, &key.get(), has_write_quorum, &desired)
        };
        assert_eq!(todo(true), KeyAction::UpToDate);
        assert!(matches!(todo(false), KeyAction::Put(puts) if puts.len() == 1));
    }
}
