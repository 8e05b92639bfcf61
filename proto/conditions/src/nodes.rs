//! Determines the kinds of conditions that apply to each node.

use crate::facts::Facts;
use crate::kinds::{Kind, KindSet};
use proto::health::{LINK_DOWN_MS, classify_disk, displayed_state};
use proto::v1::{Level, Membership, NodeState, NodeStats, NodeView, Outage, Sickness, Trust};
use std::collections::{BTreeMap, BTreeSet};

/// The downtime after which automatic re-replication is suggested.
const LONG_OUTAGE_MS: u64 = 30 * 60_000;

/// A guard is reported only if the automatic change is due within this time. A guard always
/// applies in a three-node cluster, and matters only if the outage lasts.
const GUARD_NOTICE_MS: u64 = 15 * 60_000;

/// The maximum downtime during which a node is still reported as being in a crash loop. Kubernetes
/// delays a restart by up to five minutes.
const RESTART_DELAY_MAX_MS: u64 = 10 * 60_000;

/// Returns the kinds that a node's own statistics show.
pub fn list_reported_kinds(stats: &NodeStats) -> KindSet {
    KindSet::from_flags([
        (Kind::DirectoryUnwritable, stats.directory_unwritable),
        (Kind::OperationStalled, stats.stuck.is_some()),
        (Kind::CrashLoop, stats.crash_looping),
        (Kind::DuplicateNode, !stats.duplicates.is_empty()),
        (Kind::NodeDrained, stats.draining),
        (Kind::DiskFull, stats.disk_full),
        (Kind::NodeRecovering, stats.lost_data),
        (Kind::NodeScreening, stats.screening),
        (Kind::DataFileDeleted, stats.uses_deleted_file),
        (Kind::KeysLost, stats.lost_keys > 0),
        // During a recovery, unreadable records are expected.
        (Kind::CheckingLostKeys, stats.checking_lost_keys && !stats.lost_data),
        (Kind::KeysMayBeMissing, stats.has_unrecovered_damage),
        (Kind::ClockSkew, stats.clock_offset_ms != 0),
        (Kind::HotKey, stats.hot.iter().any(|hot| hot.limits && !hot.groups.is_empty())),
        (Kind::RestartReserved, stats.restart_reservation.is_some()),
        (Kind::CertificateExpiring, stats.certificate_expires_at_ms > 0),
        (Kind::ResourceShortage, !stats.shortages.is_empty()),
        (Kind::DiskFilling, classify_disk(stats) != Level::Ok && !stats.disk_full),
        (Kind::ValuesQuarantined, stats.quarantine_bytes > 0),
        (Kind::CorruptionFound, stats.bad_records > 0 && !stats.corruption_is_old),
        (Kind::RedisTransactionsSlow, !stats.slow_transaction_remedy.is_empty()),
        (Kind::ClientsThrottled, stats.throttling),
        (Kind::RedisCommandsRejected, stats.rejects_redis_commands),
    ])
}

/// Returns the kinds that apply to each of `nodes`, in the same order. They include the cluster-wide
/// kinds that a node reports.
pub fn classify_nodes(nodes: &[NodeView], facts: &Facts, now_ms: u64) -> Vec<KindSet> {
    let trust = TrustDifferences::in_view(nodes);
    let faults = list_link_faults(nodes);
    let link_ends = BTreeSet::from_iter(faults.into_keys().flatten());
    let down = list_down_nodes(nodes);
    let backlogs = iter_up(nodes).filter_map(|node| node.stats.as_ref()?.backlog.as_ref());
    let awaited = BTreeSet::from_iter(backlogs.flat_map(|it| &it.awaits).map(|uid| &uid[..]));
    let classify = |node: &NodeView| {
        let (name, own) = (node.name.as_str(), classify_node(node, facts, now_ms));
        let is_down = node.state() == NodeState::Down;
        let is_recovery_blocked = own.contains(Kind::NodeRecovering)
            && (own.contains(Kind::DiskFull) || !list_awaited_replicas(node, &down).is_empty());
        let is_long_outage = is_down && now_ms.saturating_sub(node.since_ms) >= LONG_OUTAGE_MS;
        let is_on_other_side = facts.split.iter().any(|split| split.others.contains(&node.name));
        own.union(KindSet::from_flags([
            (Kind::ClusterSplit, is_on_other_side),
            (Kind::RecoveryBlocked, is_recovery_blocked),
            (Kind::LinkFault, link_ends.contains(name)),
            (Kind::TrustDiffers, trust.cas.contains(name) || trust.access.contains(name)),
            (Kind::RereplicationOff, is_long_outage && facts.is_rereplication_off),
            (Kind::CollectionBlocked, is_down && awaited.contains(&node.uid[..])),
        ]))
    };
    nodes.iter().map(classify).collect()
}

/// Returns the kinds that do not depend on the reports of other nodes.
fn classify_node(node: &NodeView, facts: &Facts, now_ms: u64) -> KindSet {
    let state = displayed_state(node);
    let observed = facts.members.get(&node.uid[..]).copied().unwrap_or_default();
    let reported = node.stats.as_ref().map(list_reported_kinds).unwrap_or_default();
    let is_stopping = node.stats.iter().any(|stats| stats.stopping);
    let is_current = |kind: &Kind| match kind {
        // These conditions are stored on disk, so they outlast the process.
        Kind::KeysMayBeMissing | Kind::ValuesQuarantined => true,
        Kind::CrashLoop if state == NodeState::Down => {
            !is_stopping && now_ms.saturating_sub(node.since_ms) < RESTART_DELAY_MAX_MS
        }
        Kind::CrashLoop => true,
        // Such a node rejects requests too, but it must not be undrained.
        Kind::NodeDrained if is_stopping || node.membership() == Membership::Leaving => false,
        _ => state == NodeState::Up,
    };
    let drained = node.draining.then_some(Kind::NodeDrained);
    let liveness = match state {
        NodeState::Up => None,
        NodeState::Suspect => Some(Kind::NodeSuspect),
        NodeState::Down => Some(Kind::NodeDown),
        NodeState::Unknown | NodeState::Unspecified => Some(Kind::NodeStateUnknown),
    };
    let sickness = (node.sickness() != Sickness::Unspecified).then_some(Kind::NodeSick);
    let outage = node.outage.as_ref().and_then(classify_outage);
    let current = observed.union(reported).iter().chain(drained).filter(is_current);
    // If the node is up, the rejected process is a copy of it.
    let is_rejected = state != NodeState::Up && facts.unrecorded_losses.contains(&node.uid[..]);
    let unwritable = is_rejected.then_some(Kind::DirectoryUnwritable);
    current.chain(liveness).chain(unwritable).chain(sickness).chain(outage).collect()
}

fn classify_outage(outage: &Outage) -> Option<Kind> {
    let is_blocked = !outage.blocked_by.is_empty() && outage.held_until_ms == 0;
    match outage.due_in_ms {
        Some(0) if is_blocked => Some(Kind::RereplicationBlocked),
        _ if outage.out => Some(Kind::NodeOut),
        _ if outage.held_until_ms > 0 => Some(Kind::NodeHeld),
        Some(due_in_ms) if is_blocked && due_in_ms > GUARD_NOTICE_MS => None,
        _ => Some(Kind::RereplicationPending),
    }
}

pub(crate) fn iter_up(nodes: &[NodeView]) -> impl Iterator<Item = &NodeView> + Clone {
    nodes.iter().filter(|node| displayed_state(node) == NodeState::Up)
}

/// The names of the nodes that have been declared down, by UID.
pub(crate) type DownNodes<'a> = BTreeMap<&'a [u8], &'a String>;

pub(crate) fn list_down_nodes(nodes: &[NodeView]) -> DownNodes<'_> {
    let down = nodes.iter().filter(|node| node.state() == NodeState::Down);
    down.map(|node| (&node.uid[..], &node.name)).collect()
}

/// Returns the replicas that a recovering node needs and that are down.
pub(crate) fn list_awaited_replicas(node: &NodeView, down: &DownNodes<'_>) -> Vec<String> {
    let awaited = node.stats.iter().flat_map(|stats| &stats.recovery_awaits);
    awaited.filter_map(|uid| down.get(&uid[..]).copied().cloned()).collect()
}

/// The problem of a link between two nodes that are up.
#[derive(Clone, Copy)]
pub(crate) enum LinkProblem {
    Slow,
    Down,
}

/// Returns the faulty links that the statistics show, by the sorted names of their ends. The sickness
/// of a node already explains the faults that it reports.
pub(crate) fn list_link_faults(nodes: &[NodeView]) -> BTreeMap<[&str; 2], LinkProblem> {
    let healthy = iter_up(nodes).filter(|node| node.sickness() == Sickness::Unspecified);
    let mut links = BTreeMap::new();
    let mut names = BTreeMap::new();
    for (node, stats) in healthy.filter_map(|node| Some((node, node.stats.as_ref()?))) {
        for fault in &stats.link_faults {
            let problem = match fault.down_for_ms {
                None if !stats.has_slow_links => LinkProblem::Slow,
                Some(ms) if ms >= LINK_DOWN_MS => LinkProblem::Down,
                _ => continue,
            };
            if names.is_empty() {
                names.extend(iter_up(nodes).map(|node| (&node.uid[..], node.name.as_str())));
            }
            if let Some(&other) = names.get(&fault.uid[..]) {
                let name = node.name.as_str();
                links.insert([name.min(other), name.max(other)], problem);
            }
        }
    }
    links
}

/// The names of the nodes whose files differ from those of the majority. Without a majority, all nodes
/// differ. Each node loads its own files, so a revoked credential works on a node that was not updated.
#[derive(Debug)]
pub struct TrustDifferences {
    /// The nodes that trust other CAs.
    pub cas: BTreeSet<String>,
    /// The nodes that have other tokens, certificate names or permissions.
    pub access: BTreeSet<String>,
}

impl TrustDifferences {
    /// Compares the nodes that are up and have reported their digests.
    pub fn in_view(nodes: &[NodeView]) -> Self {
        let up = iter_up(nodes);
        Self::find(up.filter_map(|node| Some((node.name.as_str(), node.stats.as_ref()?.trust?))))
    }

    /// Compares the digests of the named nodes.
    pub fn find<'a>(nodes: impl Iterator<Item = (&'a str, Trust)>) -> Self {
        let nodes = Vec::from_iter(nodes);
        let find_minority = |digest: fn(&Trust) -> u64| {
            let mut groups = BTreeMap::<u64, Vec<&str>>::new();
            for (name, trust) in &nodes {
                groups.entry(digest(trust)).or_default().push(name);
            }
            let minorities = groups.into_values().filter(|group| 2 * group.len() <= nodes.len());
            minorities.flatten().map(str::to_owned).collect()
        };
        Self { cas: find_minority(|it| it.ca_digest), access: find_minority(|it| it.access_digest) }
    }
}
