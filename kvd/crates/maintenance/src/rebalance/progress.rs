//! Reports the progress of partition transfers and the reasons for stalls.

use super::{ATTENTION_AFTER, Rebalancer, Transfer, TransferId};
use kvd_cluster::node::peer::Peer;
use kvd_cluster::node::{Cluster, presence};
use kvd_core::id::{KeyspaceId, LayoutId, Uid};
use kvd_core::placement::history::{FetchReport, KeyspaceSizes, SyncTask, Volume};
use kvd_core::placement::layout::Layout;
use kvd_runtime::clock;
use prost::Message;
use proto::token::Token;
use proto::v1::{Fetched, Move, NodeMoves, Note, Stuck};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// How long a rebalancing step must be blocked before it is reported as stalled, in milliseconds.
/// Shorter waits are normal, because steps depend on each other and failures are retried within a
/// second.
const STUCK_AFTER_MS: u64 = 10_000;

/// Returns whether a wait has lasted long enough to be reported as a stall.
fn exceeds_stall_threshold(since_ms: u64, now_ms: u64) -> bool {
    now_ms.saturating_sub(since_ms) >= STUCK_AFTER_MS
}

/// A tracker for blocked rebalancing steps. Each rebalancing pass rebuilds the list of blocked
/// steps, and status reports use the list from the last completed pass.
#[derive(Debug, Default)]
pub(super) struct StallTracker {
    reported: Vec<Stuck>,
    collecting: Vec<Stuck>,
}

impl StallTracker {
    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }

    pub(super) fn begin_pass(&mut self) {
        self.collecting.clear();
    }

    /// Records a blocked step. Partitions that are blocked for the same reason are merged into one
    /// entry.
    fn add(&mut self, it: Stuck) {
        match self.collecting.iter_mut().find(|other| is_same_stall(other, &it)) {
            Some(same) => same.more += 1 + it.more,
            None => self.collecting.push(it),
        }
    }

    pub(super) fn end_pass(&mut self, now_ms: u64) {
        for it in &mut self.collecting {
            let before = self.reported.iter().find(|other| is_same_stall(other, it));
            // If fewer partitions are waiting than before, there was progress, so restart the
            // timer.
            let before = before.filter(|before| before.more <= it.more);
            it.since_ms = before.map_or(now_ms, |before| before.since_ms);
        }
        self.reported = std::mem::take(&mut self.collecting);
    }

    fn stalls(&self, now_ms: u64) -> Vec<Stuck> {
        self.reported
            .iter()
            .filter(|it| exceeds_stall_threshold(it.since_ms, now_ms))
            .cloned()
            .collect()
    }
}

fn is_same_stall(one: &Stuck, other: &Stuck) -> bool {
    (&one.node, &one.from, &one.step, &one.why)
        == (&other.node, &other.from, &other.step, &other.why)
}

pub(super) fn record_stall(
    moves: &Rebalancer,
    cluster: &Cluster,
    task: &SyncTask,
    from: Uid,
    reason: &str,
) {
    let keyspace = cluster.layout.keyspace_by_id(task.keyspace);
    moves.stalls.lock().add(Stuck {
        keyspace: keyspace.map(|keyspace| keyspace.name.clone()).unwrap_or_default(),
        partition: task.partition,
        node: moves.node.name(),
        from: cluster.name_of(from),
        step: "sync".into(),
        why: reason.into(),
        since_ms: 0,
        more: 0,
    });
}

/// The maximum number of down members without a link that are reported as stalls.
const DISTANT_STALLS_MAX: usize = 8;

/// Records a stall for each down node that is blocking the layout transition.
pub(super) fn record_down_node_stalls(moves: &Rebalancer, cluster: &Cluster) {
    // A node that has just joined is about to be connected, so it does not count as down.
    let is_down = |peer: &&Arc<Peer>| !peer.is_usable() && !peer.is_new();
    let mut candidates = cluster.linked_peers();
    if cluster.is_sparse {
        // Each member is examined by the nodes that monitor it. A few more let any node name a cause.
        candidates.extend(cluster.peers.values().filter(is_down).take(DISTANT_STALLS_MAX).cloned());
    }
    let down = candidates.iter().filter(is_down);
    let absent = presence::list_unreachable_members(&moves.node, cluster);
    let explain = |peer: &Arc<Peer>| {
        let reason = cluster
            .history
            .settlement()
            .find_wait_reason(peer.uid, &absent)?
            .describe(&cluster.history);
        Some((peer.uid, format!("{}; it is needed because {reason}", peer.unavailable_reason())))
    };
    let down: BTreeMap<Uid, String> = moves.node.offload(|| down.filter_map(explain).collect());
    if down.is_empty() {
        return;
    }
    let mut stalls: BTreeMap<(Uid, &'static str), (KeyspaceId, u32, u32)> = BTreeMap::new();
    // In a sparse cluster, each node reports only the partitions that it stores.
    let own = cluster.history.transitions().partitions_in_transition_of(moves.node.uid);
    let is_reported =
        |partition: &&(KeyspaceId, u32)| !cluster.is_sparse || own.binary_search(partition).is_ok();
    for &uid in down.keys() {
        for &(keyspace, partition) in cluster
            .history
            .transitions()
            .partitions_in_transition_of(uid)
            .iter()
            .filter(is_reported)
        {
            let configs = cluster.history.partition_configs(keyspace, partition);
            let Some((newest, before)) = configs.split_last() else { continue };
            let mut note =
                |step| stalls.entry((uid, step)).or_insert((keyspace, partition, 0)).2 += 1;
            if newest.members.contains(&uid) && !newest.synced.contains(&uid) {
                note("sync");
            }
            let mut open = before.iter().filter(|config| !config.is_retired && newest.is_readable);
            if open.any(|config| config.readable_members().any(|it| it == uid)) {
                note("close");
            }
        }
    }
    for uid in down.keys().filter(|uid| cluster.history.settlement().is_awaiting(**uid)) {
        if cluster.layout.member(*uid).is_none() {
            stalls.insert((*uid, "hand over"), (KeyspaceId(0), 0, 1));
        } else if !stalls.keys().any(|(stalled, _)| stalled == uid) {
            stalls.insert((*uid, "acknowledge"), (KeyspaceId(0), 0, 1));
        }
    }
    let mut found = moves.stalls.lock();
    for ((uid, step), (keyspace, partition, count)) in stalls {
        let keyspace = cluster.layout.keyspace_by_id(keyspace);
        let name = cluster.name_of(uid);
        found.add(Stuck {
            keyspace: keyspace.map(|keyspace| keyspace.name.clone()).unwrap_or_default(),
            partition,
            node: name.clone(),
            from: String::new(),
            step: step.into(),
            why: format!("{name} is down: {}", down[&uid]),
            since_ms: 0,
            more: count - 1,
        });
    }
}

/// Returns the fraction of a partition that has been fetched, from 0 to 1.
fn compute_fetched_ratio(copy: &Transfer, bits: u32, partition: u32) -> f64 {
    if copy.is_fetched {
        return 1.0;
    }
    let (first, last) = Token::range(partition, bits);
    let walked = copy.cursor.as_ref().map_or(0, |(token, _)| token.0.saturating_sub(first.0));
    walked as f64 / (last.0 - first.0) as f64
}

/// Returns the keyspace sizes with which a layout was planned.
pub(crate) fn planned_sizes(layout: &Layout) -> KeyspaceSizes {
    let note = Note::decode(layout.note()).unwrap_or_default();
    note.sizes.iter().map(|it| (KeyspaceId(it.keyspace), it.bytes)).collect()
}

/// Returns a function that looks up the planned size of a transfer.
fn index_planned_bytes(cluster: &Cluster) -> impl Fn(&TransferId) -> f64 {
    let sizes = BTreeMap::from_iter(
        cluster.history.layouts().iter().map(|it| (it.id(), planned_sizes(it))),
    );
    move |(keyspace, bits, _, origin)| {
        let size = sizes.get(origin).and_then(|it| it.get(keyspace));
        size.map_or(0.0, |size| *size as f64 / f64::from(1_u32 << bits))
    }
}

impl Rebalancer {
    /// Returns the number of partitions that this node has fetched for each layout. Partly fetched
    /// partitions count as fractions.
    pub fn fetch_progress(&self) -> Vec<Fetched> {
        let Some(cluster) = self.node.layouts.cluster().filter(|it| !it.history.is_settled())
        else {
            return Vec::new();
        };
        let planned_bytes = index_planned_bytes(&cluster);
        let mut all: BTreeMap<LayoutId, FetchReport> = BTreeMap::new();
        for (id @ (_, bits, partition, origin), copy) in self.transfers.lock().iter() {
            let copies = compute_fetched_ratio(copy, *bits, *partition);
            let report = all.entry(*origin).or_default();
            report.fetched += Volume { copies, bytes: copies * planned_bytes(id) };
            report.received_bytes += copy.bytes;
        }
        Vec::from_iter(all.into_iter().map(|(id, report)| Fetched {
            layout_id: id.to_bytes().to_vec().into(),
            copies: report.fetched.copies,
            bytes: report.received_bytes,
            planned_bytes: report.fetched.bytes.ceil() as u64,
        }))
    }

    /// Returns the status of this node's partition transfers.
    pub fn local_status(&self) -> NodeMoves {
        let Ok(cluster) = self.node.cluster() else { return NodeMoves::default() };
        let now_ms = clock::now_ms();
        let planned_bytes = index_planned_bytes(&cluster);
        let one =
            |(id @ (keyspace, bits, partition, origin), copy): (&TransferId, &Transfer)| Move {
                layout_id: origin.to_bytes().to_vec().into(),
                bytes_left: (planned_bytes(id)
                    * (1.0 - compute_fetched_ratio(copy, *bits, *partition)))
                    as u64,
                keyspace: lookup_keyspace_name(&cluster, *keyspace),
                partition: *partition,
                from_uid: copy.from.map(|uid| uid.to_bytes().to_vec().into()).unwrap_or_default(),
                done: copy.synced,
                begun: copy.running || copy.cursor.is_some() || copy.is_fetched,
                bytes_done: copy.bytes,
                progress_ratio: compute_fetched_ratio(copy, *bits, *partition),
                state: if copy.is_fetched { "comparing" } else { "copying" }.into(),
                why: get_stall_reason(copy, now_ms),
            };
        let moves = self.transfers.lock().iter().map(one).collect();
        let rates = self.received.lock().rates();
        NodeMoves {
            node: self.node.name(),
            moves,
            bytes_per_second: rates.iter().map(|it| it.bytes_per_second).sum(),
            rate_limit: Some(self.rate_limit()),
            stuck: self.collect_stalls(&cluster),
            rates,
            moved_at_ms: self.moved_at_ms.load(Ordering::Relaxed),
        }
    }

    /// Returns the oldest stalled rebalancing step on this node. Returns `None` unless rebalancing
    /// has made no progress for [`ATTENTION_AFTER`].
    pub fn prolonged_stall(&self) -> Option<Stuck> {
        let cluster = self.node.cluster().ok().filter(|cluster| !cluster.history.is_settled())?;
        let moved_at_ms = self.moved_at_ms.load(Ordering::Relaxed);
        find_oldest_prolonged_stall(self.collect_stalls(&cluster), moved_at_ms, clock::now_ms())
    }

    /// Returns the stalled rebalancing steps on this node, with the reason for each stall.
    fn collect_stalls(&self, cluster: &Cluster) -> Vec<Stuck> {
        let now_ms = clock::now_ms();
        let mut stuck = self.stalls.lock().stalls(now_ms);
        for it in self
            .transfers
            .lock()
            .iter()
            .filter(|(_, copy)| !get_stall_reason(copy, now_ms).is_empty())
        {
            let ((keyspace, _, partition, _), copy) = it;
            stuck.push(Stuck {
                keyspace: lookup_keyspace_name(cluster, *keyspace),
                partition: *partition,
                node: self.node.name(),
                from: copy.from.map(|uid| cluster.name_of(uid)).unwrap_or_default(),
                step: "sync".into(),
                why: copy.why.clone(),
                since_ms: copy.since_ms,
                more: 0,
            });
        }
        // A blocked handoff stalls the transition only if this node is leaving, or if the cluster
        // limits its fallbacks.
        let me = self.node.uid;
        let is_awaited =
            cluster.layout.member(me).is_none() || !cluster.history.holders().has_handed_off(me);
        let blocker = self.handoff_blocker.lock().clone();
        if let Some((reason, since_ms)) =
            blocker.filter(|(_, since)| is_awaited && exceeds_stall_threshold(*since, now_ms))
        {
            let (node, step) = (self.node.name(), "hand over".into());
            stuck.push(Stuck { node, step, why: reason, since_ms, ..Stuck::default() });
        }
        stuck
    }
}

fn find_oldest_prolonged_stall(stuck: Vec<Stuck>, moved_at_ms: u64, now_ms: u64) -> Option<Stuck> {
    let first = stuck.into_iter().filter(|it| it.since_ms > 0).min_by_key(|it| it.since_ms)?;
    let stood_ms = now_ms.saturating_sub(first.since_ms.max(moved_at_ms));
    (stood_ms > ATTENTION_AFTER.as_millis() as u64).then_some(first)
}

/// Returns the reason why a transfer is stalled, or an empty string if it has been blocked for less
/// than `STUCK_AFTER_MS`.
fn get_stall_reason(copy: &Transfer, now_ms: u64) -> String {
    match exceeds_stall_threshold(copy.since_ms, now_ms) {
        true => copy.why.clone(),
        false => String::new(),
    }
}

fn lookup_keyspace_name(cluster: &Cluster, id: KeyspaceId) -> String {
    let keyspace = cluster.layout.keyspace_by_id(id);
    keyspace.map(|keyspace| keyspace.name.clone()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stall_is_reported_after_a_minute_without_progress() {
        let stuck =
            |reason: &str, since_ms| Stuck { why: reason.into(), since_ms, ..Stuck::default() };
        let both = || vec![stuck("later", 50_000), stuck("first", 10_000)];
        let reported =
            |moved_at_ms, now_ms| find_oldest_prolonged_stall(both(), moved_at_ms, now_ms);
        assert_eq!(reported(0, 70_001).unwrap().why, "first");
        assert_eq!(reported(0, 70_000), None);
        assert_eq!(reported(30_000, 80_000), None, "there was progress after the stall began");
        assert_eq!(find_oldest_prolonged_stall(Vec::new(), 0, 90_000), None);
    }

    /// Simulates one rebalancing pass in which `partitions` partitions are blocked for the same
    /// reason. Returns the reported stalls.
    fn run_pass(stalls: &mut StallTracker, partitions: u32, now_ms: u64) -> Vec<Stuck> {
        stalls.begin_pass();
        let one = |partition| Stuck { partition, why: "n2 is busy".into(), ..Stuck::default() };
        (0..partitions).for_each(|partition| stalls.add(one(partition)));
        stalls.end_pass(now_ms);
        stalls.stalls(now_ms)
    }

    #[test]
    fn only_long_waits_without_progress_count_as_stalls() {
        let mut stalls = StallTracker::default();
        assert_eq!(run_pass(&mut stalls, 83, 1_000), []);
        assert_eq!(run_pass(&mut stalls, 83, 10_999), []);
        let stuck = run_pass(&mut stalls, 83, 11_000);
        assert_eq!((stuck.len(), stuck[0].more, stuck[0].since_ms), (1, 82, 1_000));
        assert_eq!(run_pass(&mut stalls, 12, 11_500), [], "the other partitions made progress");
        assert_eq!(run_pass(&mut stalls, 0, 12_000), []);
        assert_eq!(run_pass(&mut stalls, 12, 30_000), [], "a new wait restarts the timer");
        assert_eq!(run_pass(&mut stalls, 12, 40_000).len(), 1);
    }
}
