//! Predicts which requests a partition can serve, given the state of the nodes.
//!
//! The prediction counts available replicas. It mirrors the success conditions of the `read` and
//! `write` state machines, and the replica selection in the coordinator's `get` and `put`. All
//! availability information shown to operators is derived from this module: the health summary,
//! which nodes are safe to stop, and the fault tolerance of a quorum setting.
//!
//! The model assumes that a client retries on another node if a node rejects the request because it
//! is drained or its disk is full.

use crate::id::{KeyspaceId, Uid};
use crate::membership::read_eligibility::Recovery;
use crate::placement::history::History;
use crate::placement::layout::{ConflictPolicy, Keyspace, Layout, Mode};
use crate::placement::preference::{self, FALLBACKS_MAX, ReplicaSets, WriteSet};
use crate::placement::region::{Consistency, RegionId};
use crate::quorum::route::{self, KeyPlacement};
use crate::quorum::write::Write;
use proto_base::token::Token;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

/// The current state of the cluster's nodes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct NodeStates {
    /// The nodes that are up.
    pub up: BTreeSet<Uid>,
    /// The nodes that are up and count toward read quorums. A node that lost data is excluded until
    /// it is back in sync.
    pub read_eligible: BTreeSet<Uid>,
    /// The progress of the nodes that are up but lost data.
    pub recoveries: BTreeMap<Uid, Recovery>,
    /// The nodes that reject puts because their disks are full.
    pub full: BTreeSet<Uid>,
    /// The drained nodes. They reject client requests but remain replicas.
    pub drained: BTreeSet<Uid>,
}

impl NodeStates {
    /// Returns whether `uid` counts toward the read quorum of the partition that contains `token`.
    pub(super) fn is_read_eligible(&self, uid: Uid, keyspace: KeyspaceId, token: Token) -> bool {
        self.read_eligible.contains(&uid)
            || self.recoveries.get(&uid).is_some_and(|recovery| recovery.contains(keyspace, token))
    }
}

/// For each region in which a member is up, the number of members that can coordinate puts.
pub(super) type RegionCensus<'a> = BTreeMap<&'a RegionId, i32>;

/// A view of [`NodeStates`] that can treat one additional node as down.
#[derive(Clone, Copy, Debug)]
pub struct NodeStatesView<'a> {
    states: &'a NodeStates,
    stopped: Option<Uid>,
    /// The number of nodes that accept client requests.
    serving: i32,
    /// Precomputed counts that avoid a scan of all members for each partition.
    census: Option<&'a RegionCensus<'a>>,
}

impl<'a> NodeStatesView<'a> {
    /// Creates a view that reflects `node_states` unchanged.
    pub fn new(node_states: &'a NodeStates) -> Self {
        let serving =
            node_states.up.iter().filter(|uid| !node_states.drained.contains(uid)).count();
        Self { states: node_states, stopped: None, serving: serving as i32, census: None }
    }

    /// Returns a view in which the given node is down.
    pub fn without(self, uid: Uid) -> Self {
        Self {
            stopped: Some(uid),
            serving: self.serving - i32::from(self.accepts_clients(uid)),
            census: None,
            ..self
        }
    }

    /// Counts the members of `layout` by region.
    pub(super) fn take_census<'l>(&self, layout: &'l Layout) -> RegionCensus<'l> {
        let mut census = RegionCensus::new();
        for member in layout.members().iter().filter(|member| self.is_up(member.uid)) {
            *census.entry(&member.region).or_default() +=
                i32::from(self.can_coordinate(member.uid));
        }
        census
    }

    /// Returns a view that uses `census`, which must describe the newest layout.
    pub(super) fn with_census(self, census: &'a RegionCensus<'a>) -> Self {
        Self { census: Some(census), ..self }
    }

    fn is_up(&self, uid: Uid) -> bool {
        self.stopped != Some(uid) && self.states.up.contains(&uid)
    }

    fn is_read_eligible(&self, uid: Uid, partition: &PartitionView<'_>) -> bool {
        self.is_up(uid) && self.states.is_read_eligible(uid, partition.keyspace, partition.token)
    }

    /// Returns whether the node is up and has disk space for puts.
    fn accepts_puts(&self, uid: Uid) -> bool {
        self.is_up(uid) && !self.states.full.contains(&uid)
    }

    fn accepts_clients(&self, uid: Uid) -> bool {
        self.is_up(uid) && !self.states.drained.contains(&uid)
    }

    /// Returns whether the node can coordinate a put, either received from a client or forwarded by
    /// a non-replica node.
    fn can_coordinate(&self, uid: Uid) -> bool {
        self.accepts_clients(uid) && self.accepts_puts(uid)
    }
}

/// The availability of one request type (gets or puts) in a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RequestAvailability {
    /// Whether any requests of this type (gets or puts) would fail.
    pub fail: bool,
    /// The number of available replicas in excess of the quorum. A negative value means that
    /// requests fail unless fallbacks cover the shortfall.
    pub spare: i32,
}

/// The availability of one partition of a keyspace.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PartitionAvailability {
    /// The availability of gets for existing keys.
    ///
    /// In a strict keyspace with fewer than W replicas up, a get can also fail if the replicas
    /// disagree on the key. This field does not reflect such failures. The partition is still
    /// reported as failing, because puts also fail with fewer than W replicas up.
    pub gets: RequestAvailability,
    /// The availability of puts. Deletes may succeed when puts fail, because nodes with full disks
    /// still accept deletes.
    pub puts: RequestAvailability,
    /// Whether gets or puts depend on fallbacks in any region, even if other requests fail.
    pub uses_fallbacks: bool,
}

impl PartitionAvailability {
    /// Combines the availability of gets and puts in one quorum group.
    pub(super) fn new(gets: RequestAvailability, puts: RequestAvailability) -> Self {
        let uses_fallbacks = [gets, puts].iter().any(|it| it.spare < 0 && !it.fail);
        Self { gets, puts, uses_fallbacks }
    }

    /// Returns whether some gets or puts fail.
    pub fn has_failures(&self) -> bool {
        self.gets.fail || self.puts.fail
    }

    /// Returns whether fewer than R or W primary replicas are available. Fallbacks are not counted.
    pub fn is_below_quorum(&self) -> bool {
        self.spare() < 0
    }

    /// Returns the quorum margin, which is the number of available replicas in excess of the
    /// quorum. The smaller of the read and write margins is returned.
    pub fn spare(&self) -> i32 {
        self.gets.spare.min(self.puts.spare)
    }
}

/// A partition of a keyspace, as seen by the local requests of each of the keyspace's regions.
#[derive(Debug)]
pub struct Partition<'a> {
    /// One view for each region that has its own quorums, or a single view.
    views: Vec<PartitionView<'a>>,
}

impl<'a> Partition<'a> {
    /// Creates the availability model for `partition`. See [`iter_partitions`].
    pub(super) fn new(history: &'a History, keyspace: &'a Keyspace, partition: u32) -> Self {
        let view = |region| PartitionView::new(history, keyspace, partition, region);
        Self { views: iter_view_regions(keyspace).map(view).collect() }
    }

    /// Returns whether any result so far depended on the partition's fallbacks.
    pub(super) fn has_used_fallbacks(&self) -> bool {
        self.views.iter().any(|view| view.has_used_fallbacks.get())
    }

    /// Returns whether the partition is below quorum in any region that can receive requests.
    pub(super) fn is_below_quorum(&self, nodes: &NodeStatesView<'_>) -> bool {
        self.reachable_views(nodes).any(|view| view.is_below_quorum(nodes))
    }

    /// Returns the views of the partition.
    pub fn views(&self) -> &[PartitionView<'a>] {
        &self.views
    }

    /// Returns the number of nodes in `up` that hold a complete replica of the partition.
    pub fn count_live_copies(&self, up: &BTreeSet<Uid>) -> u8 {
        let replicas = self.views.iter().flat_map(|view| &view.replica_sets.read);
        match &self.views[..] {
            [_] => replicas.filter(|uid| up.contains(uid)).count() as u8,
            _ => BTreeSet::from_iter(replicas.copied()).intersection(up).count() as u8,
        }
    }

    /// Returns the worst availability of gets and puts in any region that can receive requests.
    pub fn availability(&self, nodes: &NodeStatesView<'_>) -> PartitionAvailability {
        let worse = |a: RequestAvailability, b: RequestAvailability| RequestAvailability {
            fail: a.fail || b.fail,
            spare: a.spare.min(b.spare),
        };
        let all = self.reachable_views(nodes).map(|view| view.availability(nodes));
        all.reduce(|a, b| PartitionAvailability {
            gets: worse(a.gets, b.gets),
            puts: worse(a.puts, b.puts),
            uses_fallbacks: a.uses_fallbacks || b.uses_fallbacks,
        })
        .expect("a partition should have at least one view")
    }

    /// Returns the number of additional node failures that gets and puts can tolerate in every
    /// region that can receive requests, as `(gets, puts)`.
    pub fn fault_tolerance(&self, nodes: &NodeStatesView<'_>) -> (u8, u8) {
        let all = self.reachable_views(nodes).map(|view| view.fault_tolerance(nodes));
        all.fold((u8::MAX, u8::MAX), |a, b| (a.0.min(b.0), a.1.min(b.1)))
    }

    /// Returns the views that serve the requests of some node that is up. A region without replicas
    /// is served by the first view.
    fn reachable_views(
        &self,
        nodes: &NodeStatesView<'_>,
    ) -> impl Iterator<Item = &PartitionView<'a>> {
        let mut is_used = vec![false; self.views.len()];
        if self.views.len() > 1 {
            // Returns whether all views are in use, which ends the search.
            let mut mark = |region: &RegionId| {
                let own = self.views.iter().position(|view| view.region == Some(region));
                is_used[own.unwrap_or(0)] = true;
                !is_used.contains(&false)
            };
            let members = self.views[0].history.head().members();
            _ = match nodes.census {
                Some(census) => census.keys().any(|region| mark(region)),
                None => members.iter().any(|it| nodes.is_up(it.uid) && mark(&it.region)),
            };
        }
        is_used[0] |= !is_used.contains(&true);
        self.views.iter().zip(is_used).filter_map(|(view, is_used)| is_used.then_some(view))
    }
}

/// A partition of a keyspace and the replica sets that serve one region's local requests.
#[derive(Debug)]
pub struct PartitionView<'a> {
    /// The region of the replicas, or `None` if the keyspace is global.
    pub region: Option<&'a RegionId>,
    history: &'a History,
    keyspace: KeyspaceId,
    token: Token,
    mode: Mode,
    conflicts: ConflictPolicy,
    /// The number of responses that a get waits for.
    r: u8,
    replica_sets: ReplicaSets,
    has_used_fallbacks: Cell<bool>,
}

/// Returns an iterator over the partitions of a keyspace, in ring order. `keyspace` must be the
/// definition from the newest layout, but the caller may override its R, W or mode.
///
/// [`super::sweep`] is much faster on a large ring.
pub fn iter_partitions<'a>(
    history: &'a History,
    keyspace: &'a Keyspace,
) -> impl Iterator<Item = Partition<'a>> + 'a {
    (0..1_u32 << history.partition_bits()).map(move |at| Partition::new(history, keyspace, at))
}

/// Returns the region of each view of the keyspace's partitions.
pub(super) fn iter_view_regions(keyspace: &Keyspace) -> impl Iterator<Item = Option<&RegionId>> {
    let is_global = keyspace.is_global;
    let regional = keyspace.region_counts().filter(move |_| !is_global);
    is_global.then_some(None).into_iter().chain(regional.map(|(region, _)| Some(region)))
}

impl<'a> PartitionView<'a> {
    /// Creates the availability model for `partition`. The ring has 2^[`History::partition_bits`]
    /// partitions.
    fn new(
        history: &'a History,
        keyspace: &Keyspace,
        partition: u32,
        region: Option<&'a RegionId>,
    ) -> Self {
        let (id, head) = (keyspace.id(), history.serving());
        let token = Token::range(partition, history.partition_bits()).0;
        let asked = |it: &Keyspace| (it.r, it.w);
        let is_default_quorum =
            head.keyspace_by_id(id).is_some_and(|it| asked(it) == asked(keyspace));
        // Fast path: most partitions have a single replica set.
        let is_open = history
            .transitions()
            .partitions_in_transition()
            .binary_search(&(id, partition))
            .is_ok();
        let replica_sets = match is_open {
            false => build_stable_replica_sets(history, keyspace, token, region),
            true => {
                let replica_sets = preference::compute_replica_sets_at(
                    history,
                    id,
                    token,
                    (!is_default_quorum).then_some(keyspace.w),
                    &region.cloned().map_or(Consistency::Each, Consistency::Local),
                );
                replica_sets.expect("keyspace should exist in the newest layout")
            }
        };
        let replica_count = replica_sets.write[0].members.len() as u8;
        let r = if is_default_quorum { replica_sets.r } else { keyspace.r.min(replica_count) };
        let (mode, has_used_fallbacks) = (keyspace.mode, Cell::new(false));
        Self {
            region,
            history,
            keyspace: id,
            token,
            mode,
            conflicts: keyspace.conflicts,
            r,
            replica_sets,
            has_used_fallbacks,
        }
    }

    /// Returns the primary replicas of all active replica sets.
    pub fn primaries(&self) -> &[Uid] {
        &self.replica_sets.primaries
    }

    /// Returns the availability of gets and puts in this partition.
    pub fn availability(&self, nodes: &NodeStatesView<'_>) -> PartitionAvailability {
        PartitionAvailability::new(self.get_availability(nodes), self.put_availability(nodes))
    }

    /// Returns whether fewer than R or W primary replicas are available.
    pub(super) fn is_below_quorum(&self, nodes: &NodeStatesView<'_>) -> bool {
        self.count_spare_readers(nodes) < 0 || self.count_spare_writers(nodes) < 0
    }

    fn count_spare_readers(&self, nodes: &NodeStatesView<'_>) -> i32 {
        let (read, r) = (&self.replica_sets.read, i32::from(self.r));
        if self.mode == Mode::Strict {
            let voters = count_matching(&self.replica_sets.strict_read_candidates(self.r), |uid| {
                nodes.is_read_eligible(uid, self)
            });
            // A result must be stored on W replicas of every other set before it is returned.
            let others = self.replica_sets.write[1..].iter();
            let held = others.map(|set| compute_quorum_surplus(set, |uid| nodes.is_up(uid)));
            return held.chain([voters - r, nodes.serving - 1]).min().unwrap_or(0);
        }
        // Only a replica that counts toward read quorums can confirm that a key is absent.
        let voters = count_matching(read, |uid| nodes.is_read_eligible(uid, self));
        let readers = count_matching(read, |uid| nodes.is_up(uid));
        (readers - r).min(voters - 1).min(nodes.serving - 1)
    }

    fn get_availability(&self, nodes: &NodeStatesView<'_>) -> RequestAvailability {
        let spare = self.count_spare_readers(nodes);
        if spare >= 0 || self.mode == Mode::Strict {
            return RequestAvailability { fail: spare < 0, spare };
        }
        let (read, r) = (&self.replica_sets.read, i32::from(self.r));
        let voters = count_matching(read, |uid| nodes.is_read_eligible(uid, self));
        let readers = count_matching(read, |uid| nodes.is_up(uid));
        let refused = voters < 1 || nodes.serving < 1 || (read.len() as i32) < r;
        let is_short = || readers + count_matching(&self.fallbacks(), |uid| nodes.is_up(uid)) < r;
        RequestAvailability { fail: refused || is_short(), spare }
    }

    fn count_spare_writers(&self, nodes: &NodeStatesView<'_>) -> i32 {
        let primaries = &self.replica_sets.primaries;
        let coordinators = count_matching(primaries, |uid| nodes.can_coordinate(uid));
        let stored = self
            .replica_sets
            .write
            .iter()
            .map(|set| compute_quorum_surplus(set, |uid| nodes.accepts_puts(uid)));
        // A linearizable write reads first, so nodes that lost data do not count toward its quorum.
        let readers = (self.conflicts == ConflictPolicy::Linearizable)
            .then(|| self.count_spare_readers(nodes));
        stored.chain([coordinators - 1]).chain(readers).min().unwrap_or(0)
    }

    fn put_availability(&self, nodes: &NodeStatesView<'_>) -> RequestAvailability {
        let spare = self.count_spare_writers(nodes);
        let fail = spare < 0 && (self.mode == Mode::Strict || !self.can_start_sloppy_put(nodes));
        RequestAvailability { fail, spare }
    }

    /// Returns whether the `write` state machine finds enough nodes for every key in the partition.
    fn can_start_sloppy_put(&self, nodes: &NodeStatesView<'_>) -> bool {
        let (layout, replica_sets) = (self.history.head(), &self.replica_sets);
        let can_coordinate = |uid: &Uid| nodes.can_coordinate(*uid);
        let primary = replica_sets.primaries.iter().copied().find(can_coordinate);
        // During a region outage, this avoids finding the fallbacks of every partition.
        if primary.is_none() && self.count_other_coordinators(nodes) == 0 {
            return false;
        }
        let fallbacks = self.fallbacks();
        let coordinator = match primary.or_else(|| fallbacks.iter().copied().find(can_coordinate)) {
            None if layout.fallbacks_max().is_none() => self.non_replicas().find(can_coordinate),
            found => found,
        };
        let Some(coordinator) = coordinator else { return false };
        let Self { keyspace, token, mode, .. } = *self;
        let placement = KeyPlacement { layout, keyspace, token, replica_sets, mode };
        let accepts = |uid| nodes.accepts_puts(uid);
        let spec = route::build_write_spec_with(placement, coordinator, accepts, || fallbacks);
        if spec.sets.len() == 1 {
            return Write::start(spec).is_ok();
        }
        // With several sets, the assignment of fallbacks depends on the key's preference order.
        let replica_count = spec.sets[0].members.len();
        (0..replica_count).all(|offset| {
            let mut spec = spec.clone();
            spec.primaries[..replica_count].rotate_left(offset);
            Write::start(spec).is_ok()
        })
    }

    /// Returns the members in the replicas' regions that are not replicas of this partition.
    fn non_replicas(&self) -> impl Iterator<Item = Uid> {
        let members = self.history.head().members().iter();
        let members =
            members.filter(|it| self.replica_sets.has_primary_in(&it.region)).map(|it| it.uid);
        members.filter(|uid| !self.replica_sets.primaries.contains(uid))
    }

    /// Returns the number of non-replicas in the replicas' regions that can coordinate a put.
    fn count_other_coordinators(&self, nodes: &NodeStatesView<'_>) -> i32 {
        let Some(census) = nodes.census else {
            return self.non_replicas().filter(|uid| nodes.can_coordinate(*uid)).count() as i32;
        };
        let (sets, head) = (&self.replica_sets, self.history.head());
        let regions = census.iter().filter(|(region, _)| sets.has_primary_in(region));
        let is_counted = |uid| nodes.can_coordinate(uid) && head.member(uid).is_some();
        regions.map(|(_, count)| *count).sum::<i32>() - count_matching(&sets.primaries, is_counted)
    }

    /// Returns the nodes that may act as fallbacks for this partition, in no particular order.
    fn fallbacks(&self) -> Vec<Uid> {
        self.has_used_fallbacks.set(true);
        let head = self.history.head();
        if head.fallbacks_max().is_none() {
            let others: Vec<Uid> = self.non_replicas().take(FALLBACKS_MAX + 1).collect();
            if others.len() <= FALLBACKS_MAX {
                return others; // faster than computing the preference order
            }
        }
        preference::find_fallbacks(head, self.keyspace, self.token, &self.replica_sets.primaries)
    }

    /// Returns the number of additional node failures that gets and puts can tolerate, as `(gets,
    /// puts)`. During rebalancing, both numbers are lower bounds.
    pub fn fault_tolerance(&self, nodes: &NodeStatesView<'_>) -> (u8, u8) {
        let PartitionAvailability { gets, puts, .. } = self.availability(nodes);
        let most = |answers: RequestAvailability, with_fallbacks: &dyn Fn() -> i32| match self.mode
        {
            _ if answers.fail => 0,
            Mode::Strict => answers.spare,
            Mode::Sloppy => with_fallbacks(),
        };
        let gets = most(gets, &|| self.get_fault_tolerance(nodes));
        let puts = most(puts, &|| match self.replica_sets.write.as_slice() {
            [only] => self.put_fault_tolerance(only, nodes),
            _ => puts.spare,
        });
        [gets, puts].map(|nodes| nodes.clamp(0, u8::MAX.into()) as u8).into()
    }

    fn get_fault_tolerance(&self, nodes: &NodeStatesView<'_>) -> i32 {
        let read = &self.replica_sets.read;
        let answer = count_matching(read, |uid| nodes.is_up(uid))
            + count_matching(&self.fallbacks(), |uid| nodes.is_up(uid));
        let voters = count_matching(read, |uid| nodes.is_read_eligible(uid, self));
        (answer - i32::from(self.r)).min(voters - 1).min(nodes.serving - 1)
    }

    fn put_fault_tolerance(&self, set: &WriteSet, nodes: &NodeStatesView<'_>) -> i32 {
        let mut fallbacks = self.fallbacks();
        fallbacks.retain(|uid| nodes.accepts_puts(*uid));
        let mut writable = fallbacks.clone();
        writable.extend(set.members.iter().filter(|uid| nodes.accepts_puts(**uid)));
        let coordinators = count_matching(&set.members, |uid| nodes.can_coordinate(uid));
        let other_coordinators = match self.history.head().fallbacks_max() {
            Some(_) => count_matching(&fallbacks, |uid| nodes.can_coordinate(uid)),
            None => self.count_other_coordinators(nodes),
        };
        // Once no replica can coordinate, the fallbacks must reach W among themselves.
        let without_replicas =
            other_coordinators.min(self.count_failures_to_lose_quorum(set, &fallbacks));
        self.count_failures_to_lose_quorum(set, &writable).min(coordinators + without_replicas) - 1
    }

    /// Returns the minimum number of nodes in `writable` that must fail for `set` to lose its quorum.
    /// A fallback replaces only a replica in its own region, so a region never contributes more copies
    /// than it has replicas.
    fn count_failures_to_lose_quorum(&self, set: &WriteSet, writable: &[Uid]) -> i32 {
        let region_of = |uid| self.history.region_of(uid);
        // `fewest[k]` is the minimum number of failures that leave at most `k` copies in the regions
        // processed so far.
        let mut fewest = vec![0; set.needed.into()];
        for region in BTreeSet::from_iter(set.members.iter().copied().map(region_of)) {
            let [replicas, available] = [&set.members, writable]
                .map(|uids| count_matching(uids, |uid| region_of(uid) == region));
            let failures_to_leave =
                |copies: i32| if copies < replicas { (available - copies).max(0) } else { 0 };
            for total in (0..fewest.len()).rev() {
                let splits =
                    (0..=total).map(|here| fewest[total - here] + failures_to_leave(here as i32));
                fewest[total] = splits.fold(i32::MAX, i32::min);
            }
        }
        fewest.last().copied().unwrap_or(0)
    }
}

/// Returns the replica sets of a partition that is not in a layout transition.
fn build_stable_replica_sets(
    history: &History,
    keyspace: &Keyspace,
    token: Token,
    region: Option<&RegionId>,
) -> ReplicaSets {
    let head = history.head();
    let members = head.replicas(&keyspace.table(), head.partition_of(token));
    let members: Vec<_> =
        members.filter(|it| region.is_none_or(|region| it.region == *region)).collect();
    let named = members.iter().filter(|member| !member.region.is_default());
    let row: Vec<Uid> = members.iter().map(|member| member.uid).collect();
    let [r, w] = [keyspace.r, keyspace.w].map(|needed| needed.min(row.len() as u8));
    ReplicaSets {
        r,
        w,
        write: vec![WriteSet { members: row.clone(), needed: w }],
        primaries: row.clone(),
        read: row,
        configs: 1,
        regions: named.map(|member| (member.uid, member.region.clone())).collect(),
        ..ReplicaSets::empty(head.id())
    }
}

fn count_matching(uids: &[Uid], predicate: impl Fn(Uid) -> bool) -> i32 {
    uids.iter().filter(|uid| predicate(**uid)).count() as i32
}

/// Returns the write quorum margin of `set`, counting only the members that satisfy `predicate`.
/// The result is negative if there are too few such members.
fn compute_quorum_surplus(set: &WriteSet, predicate: impl Fn(Uid) -> bool) -> i32 {
    count_matching(&set.members, predicate) - i32::from(set.needed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::margins::{QuorumMargins, compute_margins};
    use crate::id::RequestId;
    use crate::placement::layout::samples::{sample_keyspace, sample_members};
    use crate::placement::layout::{Change, Layout};
    use crate::placement::region::RegionCounts;
    use crate::quorum::read::{Read, ReadStep};
    use crate::quorum::route::{Coordinator, NodeRank, WriteRouting};
    use crate::quorum::write::WriteStep;
    use crate::version::hlc::Counter;
    use crate::version::object::{Object, Record};
    use crate::version::vector::{Actor, Clock, Dot};
    use proptest::prelude::*;
    use std::sync::LazyLock;
    use test_support::tier::by_tier;

    /// A simulated cluster for testing availability predictions. It drives the real read and write
    /// state machines in the same way as the coordinator. Each node responds immediately, according
    /// to its configured state.
    struct TestCluster<'a> {
        history: &'a History,
        keyspace: &'a Keyspace,
        states: &'a NodeStates,
        token: Token,
    }

    impl TestCluster<'_> {
        fn is_up(&self, uid: Uid) -> bool {
            self.states.up.contains(&uid)
        }

        fn is_full(&self, uid: Uid) -> bool {
            self.states.full.contains(&uid)
        }

        /// Returns the nodes that accept client requests.
        fn entry_nodes(&self) -> impl Iterator<Item = Uid> {
            self.states.up.iter().copied().filter(|uid| !self.states.drained.contains(uid))
        }

        fn replica_sets(&self) -> ReplicaSets {
            let w = Some(self.keyspace.w);
            preference::compute_replica_sets(self.history, self.keyspace.id(), self.token, w)
                .unwrap()
        }

        fn placement<'a>(&'a self, replica_sets: &'a ReplicaSets) -> KeyPlacement<'a> {
            KeyPlacement {
                layout: self.history.head(),
                keyspace: self.keyspace.id(),
                token: self.token,
                replica_sets,
                mode: self.keyspace.mode,
            }
        }

        /// Sends a put to node `at` and returns whether the put succeeded. Returns `None` if the
        /// node rejected the put but another node might accept it.
        fn put(&self, at: Uid, is_forwarded: bool) -> Option<bool> {
            let replica_sets = self.replica_sets();
            let writer = WriteRouting {
                me: at,
                replica_sets: &replica_sets,
                mode: self.keyspace.mode,
                is_blind: false,
                is_forwarded,
                is_read_eligible: self.states.read_eligible.contains(&at),
                refuses_hints: self.history.head().member(at).is_none(),
                prefers_forwarding: false,
                defers_to_fallbacks: false,
            };
            let is_up = |uid| self.is_up(uid);
            match writer.choose_coordinator(is_up) {
                Coordinator::Local => self.coordinate(at),
                Coordinator::Reject => panic!("puts should be forwarded only to replicas"),
                Coordinator::Replica => {
                    let takes = |home: &Uid| self.entry_nodes().any(|uid| uid == *home);
                    let mut order = writer
                        .forward_order(|_| NodeRank::from_latency(0))
                        .into_iter()
                        .filter(takes);
                    let given = order.find_map(|home| self.put(home, true));
                    let may_coordinate_as_fallback =
                        writer.can_coordinate_as_last_resort(|_| false);
                    given.or_else(|| {
                        if may_coordinate_as_fallback { self.coordinate(at) } else { Some(false) }
                    })
                }
            }
        }

        fn coordinate(&self, at: Uid) -> Option<bool> {
            if self.is_full(at) {
                return None;
            }
            let takes = |uid: Uid| self.is_up(uid) && !self.is_full(uid);
            let replica_sets = self.replica_sets();
            let spec = route::build_write_spec(self.placement(&replica_sets), at, takes);
            let Ok((mut write, steps)) = Write::start(spec) else { return Some(false) };
            let stored = steps.iter().filter_map(|step| match step {
                WriteStep::Send(to) | WriteStep::SendHinted { to, .. } => Some(*to),
                _ => None,
            });
            let mut ends = stored.chain([at]).flat_map(|uid| write.record_ack(uid));
            Some(ends.any(|step| step == WriteStep::Respond))
        }

        /// Sends a get to node `at` and returns whether the get succeeded. `holders` lists the
        /// nodes that store the key.
        fn get(&self, at: Uid, holders: &BTreeSet<Uid>) -> bool {
            let replica_sets = self.replica_sets();
            let own = (self.keyspace.r, self.keyspace.w);
            let default = self.history.head().keyspace_by_id(self.keyspace.id()).unwrap();
            let asked = (own != (default.r, default.w)).then_some(self.keyspace.r);
            let spec = route::build_read_spec(
                self.placement(&replica_sets),
                7,
                asked,
                |_| NodeRank::from_latency(0),
                |uid| uid == at || self.is_up(uid),
            );
            let Ok(spec) = spec else { return false };
            let primaries = replica_sets.primaries;
            let (mut read, mut steps) = Read::start(spec);
            while let Some(step) = steps.pop() {
                steps.extend(match step {
                    ReadStep::Respond => return true,
                    ReadStep::Fail => return false,
                    ReadStep::Query(uid) if !self.is_up(uid) => read.record_failure(uid),
                    ReadStep::Query(uid) => {
                        let copy = if holders.contains(&uid) {
                            sample_object()
                        } else {
                            Object::default()
                        };
                        match primaries.contains(&uid) && !self.states.read_eligible.contains(&uid)
                        {
                            true => read.record_ineligible_reply(uid, copy),
                            false => read.record_reply(uid, copy),
                        }
                    }
                    ReadStep::Repair(uid) => read.record_repair(uid, self.is_up(uid)),
                });
            }
            panic!("the read ended without a result or a failure");
        }
    }

    fn sample_object() -> Object {
        let dot = Dot { actor: Actor(1), counter: Counter(1) };
        let mut clock = Clock::new();
        clock.advance(dot);
        let record = Record {
            value: None,
            request: RequestId(1),
            checksum: 0,
            rank: None,
            expires_at_ms: None,
            attempt_tag: None,
            value_type: Default::default(),
        };
        Object::from_parts(clock, [(dot, record)])
    }

    /// Returns the history of six nodes, three in `eu` and three in `us`. The default keyspace has the
    /// settings of `keyspace`, and the given number of replicas in each region.
    fn build_two_region_history(keyspace: Keyspace, replicas: [u8; 2]) -> History {
        let regions = ["eu", "us"].map(RegionId::new);
        let mut members = sample_members(&[1; 6], 1, 0);
        for (member, region) in members.iter_mut().zip(regions.iter().cycle()) {
            member.region = region.clone();
        }
        let regions = RegionCounts::new(regions.into_iter().zip(replicas).collect());
        History::new(Layout::genesis("test", members, Keyspace { regions, ..keyspace }).unwrap())
    }

    fn build_global_history() -> History {
        let keyspace = Keyspace { is_global: true, ..sample_keyspace("default", 3) };
        build_two_region_history(keyspace, [2, 1])
    }

    /// Returns the default keyspace's margins when the given numbers of nodes are up in `eu` and `us`.
    fn compute_margins_with_nodes_up(history: &History, counts: [usize; 2]) -> QuorumMargins {
        let mut up = BTreeSet::new();
        for (region, count) in ["eu", "us"].map(RegionId::new).into_iter().zip(counts) {
            let members = history.head().members().iter().filter(|it| it.region == region);
            up.extend(members.take(count).map(|it| it.uid));
        }
        let states = NodeStates { read_eligible: up.clone(), up, ..NodeStates::default() };
        let nodes = NodeStatesView::new(&states);
        let keyspace = history.head().keyspace("default").unwrap();
        compute_margins(
            keyspace,
            iter_partitions(history, keyspace).map(|it| it.availability(&nodes)),
        )
    }

    #[test]
    fn gets_that_use_fallbacks_are_reported_while_puts_fail() {
        let margins = compute_margins_with_nodes_up(&build_global_history(), [0, 3]);
        assert_eq!((margins.gets_fail, margins.puts_fail), (0, margins.partitions));
        assert_eq!(margins.by_fallbacks, margins.partitions);
    }

    #[test]
    fn use_of_fallbacks_is_reported_while_requests_fail_in_another_region() {
        let keyspace = Keyspace { r: 2, w: 2, ..sample_keyspace("default", 4) };
        let history = build_two_region_history(keyspace, [2, 2]);
        let degraded = compute_margins_with_nodes_up(&history, [2, 3]);
        assert!(degraded.by_fallbacks > 0 && degraded.gets_fail == 0, "{degraded:?}");
        let failing = compute_margins_with_nodes_up(&history, [2, 1]);
        assert_eq!(failing.gets_fail, failing.partitions);
        assert_eq!(failing.by_fallbacks, degraded.by_fallbacks);
    }

    /// Layout histories for clusters of various sizes and replication factors. The histories at the
    /// end of the list have a node join in progress.
    static HISTORIES: LazyLock<Vec<History>> = LazyLock::new(|| {
        let settled = [(1, 1), (2, 2), (3, 3), (4, 2), (5, 3), (6, 1), (7, 5), (24, 3)];
        let first = |(nodes, n): (usize, u8)| {
            let members = sample_members(&vec![1; nodes], 1, 0);
            History::new(Layout::genesis("test", members, sample_keyspace("default", n)).unwrap())
        };
        let mut histories: Vec<History> = settled.map(first).into();
        histories.push(build_global_history());
        for (nodes, n) in [(3, 3), (5, 3), (4, 2)] {
            let before = first((nodes, n));
            let mut more = sample_members(&vec![1; nodes + 1], 1, 0);
            more.retain(|member| before.head().member(member.uid).is_none());
            let child =
                before.head().with_changes(&[Change::Add(more.remove(0))], Vec::new(), None);
            let mut moving = before.with_child(child.unwrap()).unwrap();
            for member in moving.members() {
                histories.push(moving.clone());
                moving =
                    moving.with_synced(member.uid, &moving.transitions().sync_tasks(member.uid));
                moving = moving.with_closed(member.uid).unwrap_or(moving);
            }
        }
        histories
    });

    /// Random node states, together with the keyspace and partition under test.
    #[derive(Clone, Debug)]
    struct Scenario {
        history: usize,
        keyspace: Keyspace,
        states: NodeStates,
        partition: u32,
    }

    impl Scenario {
        fn history(&self) -> &'static History {
            &HISTORIES[self.history]
        }

        fn partition(&self) -> PartitionView<'_> {
            PartitionView::new(self.history(), &self.keyspace, self.partition, None)
        }

        /// Sends requests to every node, for every rotation of the preference list. Returns whether
        /// any get failed and whether any put failed.
        fn run_requests(&self) -> (bool, bool) {
            let Self { keyspace, states: node_states, .. } = self;
            let (mut gets_fail, mut puts_fail) = (false, false);
            for turn in 0..u128::from(keyspace.n) {
                let token = Token::range(self.partition, self.history().partition_bits()).0;
                let token = Token(token.0 + turn);
                let world =
                    TestCluster { history: self.history(), keyspace, states: node_states, token };
                let primaries: BTreeSet<Uid> = world.replica_sets().primaries.into_iter().collect();
                // In a strict keyspace, the replicas that are up agree. In a sloppy one, the
                // replicas that are down may have newer data.
                let down = primaries.difference(&node_states.up).copied().collect();
                let holders = [primaries, down];
                let holders = &holders[..if keyspace.mode == Mode::Strict { 1 } else { 2 }];
                let get_fails = |at: Uid| holders.iter().any(|holders| !world.get(at, holders));
                gets_fail |=
                    world.entry_nodes().next().is_none() || world.entry_nodes().any(get_fails);
                let with_space: Vec<Uid> =
                    world.entry_nodes().filter(|uid| !world.is_full(*uid)).collect();
                let put_fails = |at: &Uid| world.put(*at, false) != Some(true);
                puts_fail |= with_space.is_empty() || with_space.iter().any(put_fails);
            }
            (gets_fail, puts_fail)
        }
    }

    /// Generates scenarios that range from a healthy cluster to one with almost all nodes down.
    fn arbitrary_scenario() -> impl Strategy<Value = Scenario> {
        let odds = prop::collection::vec(prop::array::uniform4(0u8..10), 25);
        let quorum = (1u8..=5, 1u8..=5, any::<bool>());
        let all = (0..HISTORIES.len(), 0u32..256, 0u8..10, quorum, odds);
        all.prop_map(|(history, partition, bad, (r, w, strict), odds)| {
            let default = HISTORIES[history].head().keyspace("default").unwrap().clone();
            let mode = if strict { Mode::Strict } else { Mode::Sloppy };
            let keyspace = Keyspace { r: r.min(default.n), w: w.min(default.n), mode, ..default };
            let members = HISTORIES[history].members();
            let those = |predicate: &dyn Fn(&[u8; 4]) -> bool| -> BTreeSet<Uid> {
                let chosen = members.iter().zip(&odds).filter(|(_, odds)| predicate(odds));
                chosen.map(|(member, _)| member.uid).collect()
            };
            let node_states = NodeStates {
                recoveries: BTreeMap::new(),
                up: those(&|odds| odds[0] >= bad),
                read_eligible: those(&|odds| odds[0] >= bad && odds[1] >= bad / 3),
                full: those(&|odds| odds[2] < bad / 3),
                drained: those(&|odds| odds[3] < bad / 2),
            };
            Scenario { history, keyspace, states: node_states, partition }
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(by_tier(200, 4_000)))]

        #[test]
        fn predicted_availability_matches_actual_requests(state in arbitrary_scenario()) {
            let predicted = state.partition().availability(&NodeStatesView::new(&state.states));
            prop_assert_eq!((predicted.gets.fail, predicted.puts.fail), state.run_requests(), "{:?}", predicted);
            // Fallbacks make up for missing replicas only in sloppy keyspaces.
            let is_strict = state.keyspace.mode == Mode::Strict;
            prop_assert!(predicted.is_below_quorum() == predicted.has_failures() || (predicted.is_below_quorum() && !is_strict));
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(500))]

        #[test]
        fn fault_tolerance_matches_exhaustive_search(state in arbitrary_scenario()) {
            let Scenario { states: node_states, .. } = &state;
            let (partition, up) = (state.partition(), node_states.up.iter().copied());
            let up: Vec<Uid> = up.collect();
            if up.len() > 6 {
                return Ok(());
            }
            let (mut gets, mut puts) = (usize::MAX, usize::MAX);
            for failed_mask in 0_u32..1 << up.len() {
                let is_gone = |uid: &Uid| (0..up.len()).any(|at| failed_mask >> at & 1 == 1 && up[at] == *uid);
                let mut left = node_states.clone();
                left.up.retain(|uid| !is_gone(uid));
                left.read_eligible.retain(|uid| !is_gone(uid));
                let (then, lost) = (partition.availability(&NodeStatesView::new(&left)), failed_mask.count_ones() as usize);
                gets = if then.gets.fail { gets.min(lost) } else { gets };
                puts = if then.puts.fail { puts.min(lost) } else { puts };
            }
            let is_exact = partition.replica_sets.write.len() == 1 && partition.non_replicas().count() <= FALLBACKS_MAX;
            let predicted = partition.fault_tolerance(&NodeStatesView::new(node_states));
            for (predicted, fewest) in [(predicted.0, gets), (predicted.1, puts)] {
                let most = fewest.saturating_sub(1);
                prop_assert!(usize::from(predicted) <= most, "predicted tolerance {}, actual tolerance {}", predicted, most);
                prop_assert!(!is_exact || usize::from(predicted) == most, "predicted tolerance {}, actual tolerance {}", predicted, most);
            }
        }
    }
}
