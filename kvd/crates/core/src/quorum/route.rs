//! Request routing. This module selects the coordinator and forwarding targets for a write, the
//! fallbacks for unavailable replicas, and the order in which a read queries replicas.

use crate::id::{KeyspaceId, Uid};
use crate::placement::layout::{Layout, Mode};
use crate::placement::preference::{self, ReplicaSets, WriteSet};
use crate::quorum::read::ReadSpec;
use crate::quorum::sizes::Quorum;
use crate::quorum::write::{Fallbacks, WriteSpec};
use crate::small_map::SmallMap;
use proto_base::token::Token;
use std::collections::BTreeSet;

/// The latency threshold below which all nodes are ranked equally, so that load is spread evenly
/// among fast nodes.
const FAST_LATENCY_US: u64 = 1000;

/// A node's priority as a request target. Lower values are preferred.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum NodeRank {
    /// The local node, which needs no network round trip.
    Local,
    /// A responsive node, with its latency class.
    Up(u32),
    /// A node that has lost data, has a full disk, is drained, or has an overdue response. The node
    /// can serve requests, but other nodes are preferred.
    Deprioritized,
    /// A [sick](crate::membership::sickness) node, which is used only if a quorum needs it.
    Sick,
    /// A node that does not respond.
    Unreachable,
}

impl NodeRank {
    /// Returns the rank of a responsive node, given its recent latency in microseconds. Pass 0 if
    /// the latency is unknown.
    pub fn from_latency(latency_us: u64) -> Self {
        // Use coarse classes, so that similar nodes keep the key's rotation and share the load.
        Self::Up(latency_us.max(FAST_LATENCY_US).ilog2() / 2)
    }
}

/// Sorts nodes by rank, preserving the order of nodes with equal rank.
pub fn sort_by_rank(nodes: &[Uid], rank: impl Fn(Uid) -> NodeRank) -> Vec<Uid> {
    let mut order = nodes.to_vec();
    order.sort_by_cached_key(|uid| rank(*uid));
    order
}

/// The placement of one key, from which the parameters of its reads and writes are built.
#[derive(Clone, Copy, Debug)]
pub struct KeyPlacement<'a> {
    /// The newest layout, which determines the fallbacks.
    pub layout: &'a Layout,
    pub keyspace: KeyspaceId,
    pub token: Token,
    pub replica_sets: &'a ReplicaSets,
    pub mode: Mode,
}

// === Writes ===

/// The inputs for choosing the coordinator of a write.
#[derive(Clone, Copy, Debug)]
pub struct WriteRouting<'a> {
    /// The node that received the write.
    pub me: Uid,
    /// The replica sets of the key.
    pub replica_sets: &'a ReplicaSets,
    /// The keyspace's quorum mode.
    pub mode: Mode,
    /// Whether the write is a blind delete. A blind delete has no causal context and supersedes
    /// whichever versions its coordinator finds.
    pub is_blind: bool,
    /// Whether another node forwarded the write.
    pub is_forwarded: bool,
    /// Whether this node counts toward read quorums.
    pub is_read_eligible: bool,
    /// Whether this node must not store a hint for the key, because it is leaving the cluster, is
    /// outside the replicas' regions, or is not one of the key's holders.
    pub refuses_hints: bool,
    /// Whether this node's disk is sick, and another replica is healthy.
    pub prefers_forwarding: bool,
    /// Whether this node's disk has stopped responding, and a fallback could coordinate the write.
    pub defers_to_fallbacks: bool,
}

/// The choice of coordinator for a write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Coordinator {
    /// This node coordinates the write.
    Local,
    /// The write is forwarded to a replica. See [`WriteRouting::forward_order`].
    Replica,
    /// This node rejects the forwarded write, and the forwarding node must try another replica. The
    /// write is not forwarded a second time, because it could loop forever if two nodes disagree
    /// about the key's replicas.
    Reject,
}

impl WriteRouting<'_> {
    /// Chooses the coordinator for the write. If any replica of the key is up, a replica is chosen,
    /// because only replicas have an actor ID with which to version the write. Replicas that hold a
    /// complete copy of the key's partition are preferred.
    pub fn choose_coordinator(&self, is_up: impl Fn(Uid) -> bool) -> Coordinator {
        let reachable = self.is_any_other_replica_up(&is_up);
        let has_complete_copy = self.replica_sets.read.contains(&self.me) && self.is_read_eligible;
        // A blind delete would supersede more on a replica with a complete copy.
        if self.is_forwarded && self.is_blind && !has_complete_copy {
            let others = self.replica_sets.read.iter().filter(|uid| **uid != self.me);
            if others.copied().any(&is_up) {
                return Coordinator::Reject;
            }
        }
        if self.defers_to_fallbacks {
            return Coordinator::Replica;
        }
        let is_suitable = has_complete_copy && !self.prefers_forwarding;
        match self.replica_sets.primaries.contains(&self.me) {
            true if is_suitable || self.is_forwarded || !reachable => Coordinator::Local,
            false if self.can_act_as_fallback(reachable) && !self.is_forwarded => {
                Coordinator::Local
            }
            _ if self.is_forwarded => Coordinator::Reject,
            _ => Coordinator::Replica,
        }
    }

    /// Returns whether this node may coordinate the write itself after forwarding has failed.
    /// `is_up` must be false for the replicas that a fallback may bypass.
    pub fn can_coordinate_as_last_resort(&self, is_up: impl Fn(Uid) -> bool) -> bool {
        let is_primary = self.replica_sets.primaries.contains(&self.me);
        !self.defers_to_fallbacks
            && ((is_primary && !self.is_blind)
                || self.can_act_as_fallback(self.is_any_other_replica_up(&is_up)))
    }

    /// Returns whether the write can succeed only if a fallback coordinates it.
    pub fn needs_fallback_coordinator(&self, is_up: impl Fn(Uid) -> bool) -> bool {
        self.allows_fallback_coordinator()
            && (self.defers_to_fallbacks || !self.replica_sets.primaries.contains(&self.me))
            && !self.is_any_other_replica_up(is_up)
    }

    /// Returns the replicas to forward the write to, in the order in which to try them.
    pub fn forward_order(&self, rank: impl Fn(Uid) -> NodeRank) -> Vec<Uid> {
        let ReplicaSets { primaries: homes, read, .. } = self.replica_sets;
        // If its read misses the quorum, a blind delete relies on its coordinator's copy. Replicas
        // that are still receiving their copies therefore come last.
        let lacks = |uid: Uid| self.is_blind && !read.contains(&uid);
        let mut order = sort_by_rank(homes, rank);
        order.sort_by_key(|uid| lacks(*uid));
        order.retain(|uid| *uid != self.me);
        order
    }

    fn is_any_other_replica_up(&self, is_up: impl Fn(Uid) -> bool) -> bool {
        self.replica_sets.primaries.iter().any(|uid| *uid != self.me && is_up(*uid))
    }

    fn can_act_as_fallback(&self, reachable: bool) -> bool {
        self.allows_fallback_coordinator() && !reachable && !self.refuses_hints
    }

    /// A blind delete needs a replica, because a fallback does not know which values exist.
    fn allows_fallback_coordinator(&self) -> bool {
        self.mode == Mode::Sloppy && !self.is_blind
    }
}

/// Builds the parameters for a write coordinated by node `me`. The `accepts` callback reports
/// whether a given node is up and can accept the write.
pub fn build_write_spec(
    placement: KeyPlacement<'_>,
    me: Uid,
    accepts: impl Fn(Uid) -> bool,
) -> WriteSpec {
    let KeyPlacement { layout, keyspace, token, replica_sets, .. } = placement;
    let find = || preference::find_fallbacks(layout, keyspace, token, &replica_sets.primaries);
    build_write_spec_with(placement, me, accepts, find)
}

/// Like [`build_write_spec`], with the key's fallbacks supplied by the caller.
pub(crate) fn build_write_spec_with(
    KeyPlacement { layout, replica_sets, mode, .. }: KeyPlacement<'_>,
    me: Uid,
    accepts: impl Fn(Uid) -> bool,
    find_fallbacks: impl FnOnce() -> Vec<Uid>,
) -> WriteSpec {
    let primaries = &replica_sets.primaries;
    let is_primary = primaries.contains(&me);
    let is_down = |uid: &Uid| !is_primary || (*uid != me && !accepts(*uid));
    let mut down: BTreeSet<Uid> = primaries.iter().copied().filter(is_down).collect();
    let Fallbacks { nodes: mut fallbacks, regions } = match mode {
        Mode::Sloppy if !down.is_empty() => {
            let mut candidates = find_fallbacks();
            candidates.push(me); // so that `regions` includes the coordinator
            select_fallbacks(layout, replica_sets, candidates, |uid| uid == me || accepts(uid))
        }
        _ => select_fallbacks(layout, replica_sets, Vec::new(), &accepts),
    };
    fallbacks.retain(|uid| *uid != me);
    // A remote replica coordinates only after a layout change has moved the write's region.
    let remote: Vec<Uid> = replica_sets.remote.iter().copied().filter(|uid| *uid != me).collect();
    down.extend(remote.iter().copied().filter(|uid| !accepts(*uid)));
    let (sets, primaries) = (replica_sets.write.clone(), primaries.clone());
    let vacancies = replica_sets.vacancies.clone();
    WriteSpec {
        sets,
        vacancies,
        mode,
        coordinator: me,
        primaries,
        down,
        fallbacks,
        remote,
        regions,
    }
}

/// Returns those of a key's `fallbacks` that can accept a write.
pub fn select_fallbacks(
    layout: &Layout,
    replica_sets: &ReplicaSets,
    mut fallbacks: Vec<Uid>,
    accepts: impl Fn(Uid) -> bool,
) -> Fallbacks {
    fallbacks.retain(|uid| accepts(*uid));
    let mut regions = SmallMap::new();
    let has_replacements = !fallbacks.is_empty() || replica_sets.write.len() > 1;
    if has_replacements && !replica_sets.regions.is_empty() {
        for &uid in &replica_sets.primaries {
            regions.insert(uid, replica_sets.region_of(uid).clone());
        }
        for member in fallbacks.iter().filter_map(|uid| layout.member(*uid)) {
            regions.insert(member.uid, member.region.clone());
        }
    }
    Fallbacks { nodes: fallbacks, regions }
}

/// Selects the replica that acts as the Paxos proposer for a linearizable key. Using a single
/// proposer avoids competing rounds. The first ready replica that is not sick is preferred. A
/// replica with a full disk is a last resort, because it rejects puts.
pub fn select_proposer(
    replica_sets: &ReplicaSets,
    is_ready: impl Fn(Uid) -> bool,
    is_full: impl Fn(Uid) -> bool,
    is_sick: impl Fn(Uid) -> bool,
) -> Option<Uid> {
    let ready = || replica_sets.primaries.iter().copied().filter(|uid| is_ready(*uid));
    let writable = || ready().filter(|uid| !is_full(*uid));
    writable().find(|uid| !is_sick(*uid)).or_else(|| writable().next()).or_else(|| ready().next())
}

/// Returns whether full disks prevent a put to a linearizable key from reaching a quorum in at
/// least one replica set.
pub fn lacks_disk_space(
    replica_sets: &ReplicaSets,
    is_up: impl Fn(Uid) -> bool,
    is_full: impl Fn(Uid) -> bool,
) -> bool {
    replica_sets.write.iter().any(|set| {
        let members = || set.members.iter().copied();
        members().any(&is_full)
            && members().filter(|uid| is_up(*uid) && !is_full(*uid)).count() < set.needed.into()
    })
}

// === Reads ===

/// The error returned when a layout transition leaves too few readable replicas to form a read
/// quorum.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TooFewReadableReplicas {
    /// The number of replicas that serve reads.
    pub readable: u8,
    /// The read quorum, R.
    pub needed: u8,
}

/// Returns the replicas that a read should query, in order. Replicas that are not yet in sync come
/// after the other responsive replicas, because they could report an existing key as absent. A
/// strict read may exclude them entirely; see [`ReplicaSets::strict_read_candidates`].
pub fn select_readers(
    replica_sets: &ReplicaSets,
    mode: Mode,
    needed: u8,
    rank: impl Fn(Uid) -> NodeRank,
) -> Vec<Uid> {
    match mode {
        Mode::Strict => sort_by_rank(&replica_sets.strict_read_candidates(needed), rank),
        Mode::Sloppy => {
            let mut order = replica_sets.read.clone();
            order.sort_by_cached_key(|uid| {
                let rank = rank(*uid);
                (rank == NodeRank::Unreachable, replica_sets.unsynced.contains(uid), rank)
            });
            order
        }
    }
}

/// Returns the replicas that a read should query in each region, in order, with the region's read
/// quorum. `r` overrides that quorum. The result is empty unless the read needs several regions.
pub fn select_regional_readers(
    replica_sets: &ReplicaSets,
    mode: Mode,
    r: Option<u8>,
    rank: impl Fn(Uid) -> NodeRank,
) -> Vec<WriteSet> {
    let mut regions = replica_sets.regional_read_quorums(r);
    for region in &mut regions {
        let read = std::mem::take(&mut region.members);
        let within = ReplicaSets {
            read,
            unsynced: replica_sets.unsynced.clone(),
            ..ReplicaSets::empty(replica_sets.read_layout)
        };
        region.members = select_readers(&within, mode, region.needed, &rank);
    }
    // The first replica that is queried sends the values, so it should be the nearest.
    regions.sort_by_cached_key(|region| region.members.first().map(|uid| rank(*uid)));
    regions
}

/// The replicas to query for one key of a batch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BatchReaders {
    /// The responsive replicas that have complete copies, in order of preference.
    pub order: Vec<Uid>,
    /// The number of matching responses required to return the key without read repair.
    pub needed: usize,
}

/// Selects the replicas to query for one key of a batch. Returns `None` if too few replicas are
/// responsive or a responsive replica is unsynced.
pub fn select_batch_readers(
    replica_sets: &ReplicaSets,
    mode: Mode,
    needed: u8,
    rank: impl Fn(Uid) -> NodeRank,
) -> Option<BatchReaders> {
    let needed = match mode {
        // The result of a strict get must be stored on a write quorum.
        Mode::Strict => needed.max(replica_sets.w),
        Mode::Sloppy => needed,
    };
    let needed = usize::from(needed);
    let mut order = sort_by_rank(&replica_sets.read, &rank);
    order.retain(|uid| rank(*uid) != NodeRank::Unreachable);
    let is_enough =
        order.len() >= needed && order.iter().all(|it| !replica_sets.unsynced.contains(it));
    is_enough.then_some(BatchReaders { order, needed })
}

/// Builds the parameters of a get. `n` is the keyspace's replication factor, and `r` is the read
/// quorum specified in the request, if any.
pub fn build_read_spec(
    placement: KeyPlacement<'_>,
    n: u8,
    r: Option<u8>,
    rank: impl Fn(Uid) -> NodeRank,
    is_up: impl Fn(Uid) -> bool,
) -> Result<ReadSpec, TooFewReadableReplicas> {
    let KeyPlacement { layout, keyspace, token, replica_sets, mode } = placement;
    // Use the R of the config that is read, regardless of the newest layout.
    let mut regions = select_regional_readers(replica_sets, mode, r, &rank);
    let needed = match regions.is_empty() {
        true => r.unwrap_or(replica_sets.r).min(replica_sets.write[0].members.len() as u8),
        false => regions.iter().map(|region| region.needed).sum(),
    };
    let quorums = regions.iter().map(|region| (region.members.len(), region.needed));
    for (readable, needed) in quorums.chain([(replica_sets.read.len(), needed)]) {
        if usize::from(needed) > readable {
            return Err(TooFewReadableReplicas { readable: readable as u8, needed });
        }
    }
    // A fallback can hold a write that no primary has only if a primary is down.
    let fallbacks: Vec<Uid> = match mode {
        Mode::Sloppy if !replica_sets.primaries.iter().copied().all(&is_up) => {
            let others =
                preference::find_fallbacks(layout, keyspace, token, &replica_sets.primaries);
            others.into_iter().filter(|uid| is_up(*uid)).collect()
        }
        _ => Vec::new(),
    };
    let (repair_first, also) = match mode {
        Mode::Strict => {
            (Some(replica_sets.w), replica_sets.write[regions.is_empty().into()..].to_vec())
        }
        Mode::Sloppy => (None, Vec::new()),
    };
    let (n, order) = match regions.is_empty() {
        true => (n, select_readers(replica_sets, mode, needed, rank)),
        false => (
            replica_sets.read.len() as u8,
            regions.iter().flat_map(|it| it.members.clone()).collect(),
        ),
    };
    for region in &mut regions {
        let Some(id) = region.members.first().map(|uid| replica_sets.region_of(*uid)) else {
            continue;
        };
        let is_inside = |uid: &&Uid| layout.member(**uid).is_some_and(|it| it.region == *id);
        region.members.extend(fallbacks.iter().filter(is_inside));
    }
    Ok(ReadSpec {
        quorum: Quorum { n, needed },
        order,
        fallbacks,
        blocking_repair: repair_first,
        other_sets: also,
        regions,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::LayoutId;
    use crate::placement::preference::WriteSet;

    const NODES: [Uid; 5] = [Uid(1), Uid(2), Uid(3), Uid(4), Uid(5)];

    /// Returns replica sets in which nodes 1 to 3 store the key and node 3 is not synced yet.
    fn make_replica_sets() -> ReplicaSets {
        let primaries = NODES[..3].to_vec();
        ReplicaSets {
            read: primaries.clone(),
            unsynced: vec![NODES[2]],
            r: 1,
            w: 2,
            write: vec![WriteSet { members: primaries.clone(), needed: 2 }],
            origins: Vec::new(),
            primaries,
            configs: 1,
            ..ReplicaSets::empty(LayoutId(1))
        }
    }

    fn make_write_routing(me: Uid, replica_sets: &ReplicaSets) -> WriteRouting<'_> {
        WriteRouting {
            me,
            replica_sets,
            mode: Mode::Sloppy,
            is_blind: false,
            is_forwarded: false,
            is_read_eligible: true,
            refuses_hints: false,
            prefers_forwarding: false,
            defers_to_fallbacks: false,
        }
    }

    #[test]
    fn complete_replica_coordinates_and_other_nodes_forward() {
        let sets = make_replica_sets();
        let of = |me, is_read_eligible| WriteRouting {
            is_read_eligible,
            ..make_write_routing(me, &sets)
        };
        let all_up = |_| true;
        assert_eq!(of(NODES[0], true).choose_coordinator(all_up), Coordinator::Local);
        assert_eq!(of(NODES[0], false).choose_coordinator(all_up), Coordinator::Replica);
        assert_eq!(of(NODES[4], true).choose_coordinator(all_up), Coordinator::Replica);
        assert!(
            of(NODES[0], false).can_coordinate_as_last_resort(all_up),
            "an ineligible replica should coordinate as a last resort"
        );
        assert!(!of(NODES[4], true).can_coordinate_as_last_resort(all_up));
    }

    #[test]
    fn non_leaving_fallback_coordinates_sloppy_write_when_replicas_are_down() {
        let sets = make_replica_sets();
        let none_up = |uid: Uid| uid.0 > 3;
        let fallback = make_write_routing(NODES[4], &sets);
        assert_eq!(fallback.choose_coordinator(none_up), Coordinator::Local);
        for other in [
            WriteRouting { mode: Mode::Strict, ..fallback },
            WriteRouting { refuses_hints: true, ..fallback },
        ] {
            assert_eq!(other.choose_coordinator(none_up), Coordinator::Replica);
            assert!(!other.can_coordinate_as_last_resort(none_up));
        }
    }

    #[test]
    fn forwarded_write_is_not_forwarded_again() {
        let sets = make_replica_sets();
        let forwarded = WriteRouting { is_forwarded: true, ..make_write_routing(NODES[4], &sets) };
        assert_eq!(forwarded.choose_coordinator(|_| true), Coordinator::Reject);
        let primary = WriteRouting { me: NODES[0], is_read_eligible: false, ..forwarded };
        assert_eq!(primary.choose_coordinator(|_| true), Coordinator::Local);
        let blind = WriteRouting { is_blind: true, ..primary };
        assert_eq!(
            blind.choose_coordinator(|_| true),
            Coordinator::Reject,
            "a replica with a complete copy should coordinate"
        );
        assert_eq!(
            blind.choose_coordinator(|_| false),
            Coordinator::Local,
            "no other replica is up"
        );
    }

    #[test]
    fn the_proposer_is_the_first_ready_replica_with_disk_space() {
        let sets = make_replica_sets();
        assert_eq!(select_proposer(&sets, |_| true, |_| false, |_| true), Some(NODES[0]));
        let is_sick = |uid: Uid| uid.0 == 1;
        assert_eq!(select_proposer(&sets, |_| true, |_| false, is_sick), Some(NODES[1]));
        assert_eq!(select_proposer(&sets, |_| true, |uid| uid.0 != 1, is_sick), Some(NODES[0]));
        assert_eq!(
            select_proposer(&sets, |uid| uid.0 != 2, |uid| uid.0 == 1, |_| false),
            Some(NODES[2])
        );
        assert_eq!(select_proposer(&sets, |uid| uid.0 != 1, |_| true, |_| false), Some(NODES[1]));
        assert_eq!(select_proposer(&sets, |_| false, |_| false, |_| false), None);
    }

    #[test]
    fn a_put_to_a_register_needs_a_quorum_with_disk_space() {
        let sets = make_replica_sets();
        assert!(!lacks_disk_space(&sets, |_| true, |uid| uid.0 == 1));
        assert!(lacks_disk_space(&sets, |_| true, |uid| uid.0 <= 2));
        assert!(lacks_disk_space(&sets, |uid| uid.0 != 2, |uid| uid.0 == 1));
        assert!(!lacks_disk_space(&sets, |_| false, |_| false), "no disk is full");
    }

    #[test]
    fn nodes_are_sorted_by_rank_and_ties_keep_their_order() {
        let rank = |uid: Uid| match uid.0 {
            1 => NodeRank::Unreachable,
            2 => NodeRank::Deprioritized,
            3 => NodeRank::from_latency(90_000),
            4 => NodeRank::from_latency(500),
            _ => NodeRank::from_latency(900),
        };
        assert_eq!(sort_by_rank(&NODES, rank), [4, 5, 3, 2, 1].map(Uid));
        let swapped = [NODES[4], NODES[3]];
        assert_eq!(sort_by_rank(&swapped, rank), swapped);
    }

    #[test]
    fn batch_read_requires_a_quorum_of_synced_replicas() {
        let all = ReplicaSets { unsynced: Vec::new(), ..make_replica_sets() };
        let up = |_| NodeRank::from_latency(500);
        let readers = |order: &[Uid], needed| Some(BatchReaders { order: order.to_vec(), needed });
        assert_eq!(select_batch_readers(&all, Mode::Sloppy, 1, up), readers(&NODES[..3], 1));
        assert_eq!(select_batch_readers(&all, Mode::Strict, 1, up), readers(&NODES[..3], 2));
        let one_up =
            |uid: Uid| if uid.0 == 3 { NodeRank::from_latency(500) } else { NodeRank::Unreachable };
        assert_eq!(select_batch_readers(&all, Mode::Sloppy, 1, one_up), readers(&[Uid(3)], 1));
        assert_eq!(select_batch_readers(&all, Mode::Sloppy, 2, one_up), None);
        assert_eq!(
            select_batch_readers(&make_replica_sets(), Mode::Sloppy, 1, up),
            None,
            "one replica is not synced"
        );
    }

    #[test]
    fn unsynced_replica_does_not_serve_a_read_alone() {
        let sets = make_replica_sets();
        let here = |uid: Uid| {
            if uid == NODES[2] { NodeRank::Local } else { NodeRank::from_latency(50_000) }
        };
        assert_eq!(select_readers(&sets, Mode::Sloppy, 1, here), [1, 2, 3].map(Uid));
        assert_eq!(select_readers(&sets, Mode::Strict, 1, here), [1, 2].map(Uid));
        let away = |uid: Uid| if uid == NODES[0] { NodeRank::Unreachable } else { here(uid) };
        assert_eq!(select_readers(&sets, Mode::Sloppy, 1, away), [2, 3, 1].map(Uid));
    }
}
