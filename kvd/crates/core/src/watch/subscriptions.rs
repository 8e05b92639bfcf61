//! The subscriptions that other nodes hold on a replica, and the notifications that it owes them.
//! Times are in milliseconds on a monotonic clock.

use super::Target;
use super::list::{ChangeList, Changes, Position};
use crate::id::Uid;
use crate::key::Key;
use std::collections::{BTreeMap, BTreeSet};

/// The time for which a change list outlives its last subscription, so that a client can resume on
/// another node.
const LIST_RETENTION_MS: u64 = 60_000;

/// The maximum total memory use of the change lists on a node.
const LISTS_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The memory that is freed when the lists exceed their total limit. Eviction visits every list, so
/// it must not run for each change.
const EVICTION_BATCH_BYTES: usize = 2 * 1024 * 1024;

/// The result of creating or renewing a subscription.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SubscribeResult {
    /// Whether the target had no entry in the table.
    pub is_new_target: bool,
    /// Whether the subscriber has been notified of every change since its previous request.
    pub was_subscribed: bool,
    /// For a group, the keys that changed after the requested position.
    pub changes: Option<Changes>,
}

#[derive(Debug)]
struct Entry {
    /// The subscribers, with the times at which their leases end.
    leases: Vec<(Uid, u64)>,
    list: Option<Box<ChangeList>>,
    /// The time at which the last lease that was removed ended.
    released_at_ms: u64,
}

/// The subscriptions on one replica.
#[derive(Debug)]
pub struct SubscriptionTable {
    entries: BTreeMap<Target, Entry>,
    targets_max: usize,
    list_bytes: usize,
    /// The changed targets of which each subscriber must still be notified.
    pending: BTreeMap<Uid, BTreeSet<Target>>,
}

impl SubscriptionTable {
    /// Creates a table that holds subscriptions for at most `targets_max` keys and groups.
    pub fn new(targets_max: usize) -> Self {
        Self { entries: BTreeMap::new(), targets_max, list_bytes: 0, pending: BTreeMap::new() }
    }

    /// Returns the number of keys and groups whose changes are tracked.
    pub fn target_count(&self) -> usize {
        self.entries.len()
    }

    /// Subscribes a node to `target` until `until_ms`. `list_id` supplies a random ID if a change list
    /// must be created. Returns `None` if the table is full.
    pub fn subscribe(
        &mut self,
        subscriber: Uid,
        until_ms: u64,
        target: &Target,
        since: Option<Position>,
        list_id: impl FnOnce() -> u64,
    ) -> Option<SubscribeResult> {
        let is_new_target = !self.entries.contains_key(target);
        if is_new_target && self.entries.len() >= self.targets_max {
            return None;
        }
        let entry = self.entries.entry(target.clone()).or_insert_with(|| Entry {
            leases: Vec::with_capacity(1),
            list: target.is_group.then(|| Box::new(ChangeList::new(list_id()))),
            released_at_ms: 0,
        });
        let lease = entry.leases.iter_mut().find(|(uid, _)| *uid == subscriber);
        let had_lease = lease.map(|(_, ends_ms)| *ends_ms = until_ms).is_some();
        if !had_lease {
            entry.leases.push((subscriber, until_ms));
        }
        // A pending notification may be undeliverable, if only the subscriber can open connections.
        let is_pending = self.pending.get(&subscriber).is_some_and(|it| it.contains(target));
        let changes = entry.list.as_ref().map(|list| list.changes_since(since));
        Some(SubscribeResult { is_new_target, was_subscribed: had_lease && !is_pending, changes })
    }

    /// Ends a subscription before its lease expires.
    pub fn unsubscribe(&mut self, subscriber: Uid, target: &Target, now_ms: u64) {
        if let Some(entry) = self.entries.get_mut(target) {
            entry.leases.retain(|(uid, _)| *uid != subscriber);
            entry.released_at_ms = now_ms;
        }
    }

    /// Records that `key` has changed, for the subscribers of the key and of its group.
    pub fn record_change(&mut self, key: &Key) {
        let of_key = Target { key: key.clone(), is_group: false };
        for target in Target::group_of(key).into_iter().chain([of_key]) {
            let Some(entry) = self.entries.get_mut(&target) else { continue };
            if let Some(list) = &mut entry.list {
                let before = list.bytes();
                list.record(key.bytes());
                self.list_bytes = self.list_bytes + list.bytes() - before;
            }
            for (subscriber, _) in &entry.leases {
                self.pending.entry(*subscriber).or_default().insert(target.clone());
            }
        }
        if self.list_bytes > LISTS_BYTES_MAX {
            self.shrink_largest_lists();
        }
    }

    /// Shrinks the largest lists to a common size, so that busy groups cannot displace the others.
    fn shrink_largest_lists(&mut self) {
        let mut lists: Vec<&mut ChangeList> =
            self.entries.values_mut().filter_map(|entry| entry.list.as_deref_mut()).collect();
        lists.sort_by_key(|list| list.bytes());
        let (count, budget) = (lists.len(), LISTS_BYTES_MAX - EVICTION_BATCH_BYTES);
        let mut kept = 0;
        for (index, list) in lists.into_iter().enumerate() {
            // The larger lists divide the memory that the smaller ones do not need.
            list.shrink_to((budget - kept) / (count - index));
            kept += list.bytes();
        }
        self.list_bytes = kept;
    }

    /// Records that the selected targets may have changed in unknown ways.
    pub fn invalidate(&mut self, is_selected: impl Fn(&Target) -> bool) {
        for (target, entry) in self.entries.iter_mut().filter(|(target, _)| is_selected(target)) {
            if let Some(list) = &mut entry.list {
                self.list_bytes -= list.bytes();
                list.invalidate();
            }
            for (subscriber, _) in &entry.leases {
                self.pending.entry(*subscriber).or_default().insert(target.clone());
            }
        }
    }

    /// Returns the subscribers that have pending notifications.
    pub fn pending_subscribers(&self) -> impl Iterator<Item = Uid> {
        self.pending.keys().copied()
    }

    /// Removes and returns up to `count` pending notifications for `subscriber`.
    pub fn take_pending(&mut self, subscriber: Uid, count: usize) -> Vec<Target> {
        let Some(pending) = self.pending.get_mut(&subscriber) else { return Vec::new() };
        let taken = std::iter::from_fn(|| pending.pop_first()).take(count).collect();
        if pending.is_empty() {
            self.pending.remove(&subscriber);
        }
        taken
    }

    /// Restores notifications that could not be delivered, unless their subscriptions have ended.
    pub fn restore_pending(&mut self, subscriber: Uid, targets: Vec<Target>) {
        for target in targets {
            let entry = self.entries.get(&target);
            if entry.is_some_and(|entry| entry.leases.iter().any(|(uid, _)| *uid == subscriber)) {
                self.pending.entry(subscriber).or_default().insert(target);
            }
        }
    }

    /// Removes expired subscriptions. Returns the targets whose changes are no longer tracked.
    pub fn expire(&mut self, now_ms: u64) -> Vec<Target> {
        let mut removed = Vec::new();
        self.entries.retain(|target, entry| {
            for (subscriber, ends_ms) in
                entry.leases.extract_if(.., |(_, ends_ms)| *ends_ms <= now_ms)
            {
                entry.released_at_ms = entry.released_at_ms.max(ends_ms);
                self.pending.get_mut(&subscriber).map(|pending| pending.remove(target));
            }
            let is_retained = target.is_group && now_ms < entry.released_at_ms + LIST_RETENTION_MS;
            if entry.leases.is_empty() && !is_retained {
                self.list_bytes -= entry.list.as_ref().map_or(0, |list| list.bytes());
                removed.push(target.clone());
                return false;
            }
            true
        });
        self.pending.retain(|_, pending| !pending.is_empty());
        removed
    }
}
