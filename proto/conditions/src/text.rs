//! Describes a condition for operators. No program may parse this text.

use crate::availability::{describe_failures, describe_fallbacks, describe_missing_spares};
use crate::evidence::Evidence;
use crate::kinds::Kind;
use crate::nodes::{
    LinkProblem, TrustDifferences, iter_up, list_awaited_replicas, list_down_nodes,
    list_link_faults,
};
use proto::format::counted;
use proto::prose::{describe_clock_offset, format_duration, format_names};
use proto::v1::{DuplicateNode, NodeState, NodeStats, NodeView};
use std::collections::BTreeSet;

/// The maximum number of nodes whose state is described in a sentence of its own.
const DESCRIBED_NODES_MAX: usize = 2;

/// Returns the summary and the impact of an active condition.
pub(crate) fn describe(
    kind: Kind,
    subjects: &[String],
    evidence: &Evidence<'_>,
) -> (String, String) {
    (summarize(kind, subjects, evidence), describe_impact(kind, subjects, evidence))
}

fn summarize(kind: Kind, subjects: &[String], evidence: &Evidence<'_>) -> String {
    let (view, facts) = (evidence.view, evidence.facts);
    let names = list(subjects);
    let conjugate = |singular, plural| format_names(subjects, singular, plural).unwrap_or_default();
    let stats = || evidence.nodes(kind).filter_map(|node| node.stats.as_ref());
    // Describes each node from its statistics, which a sparse cluster lacks for most nodes.
    let describe_each = |detailed: &dyn Fn(&str, &NodeStats) -> Option<String>, brief: &str| {
        let describe = |NodeView { name, stats, .. }: &NodeView| {
            let details = stats.as_ref().and_then(|stats| detailed(name, stats));
            details.unwrap_or_else(|| format!("{name} {brief}"))
        };
        list(&Vec::from_iter(evidence.nodes(kind).map(describe)))
    };
    match kind {
        Kind::ClusterSplit => {
            let obstacle = facts.split.as_ref().and_then(|split| split.obstacle.as_ref());
            let obstacle =
                obstacle.map(|it| format!("; {} cannot rejoin because {it}", view.viewpoint));
            let subject = conjugate(" is", " are");
            format!(
                "the cluster has split, and {subject} on the other side{}",
                obstacle.unwrap_or_default()
            )
        }
        Kind::NodeRemoved => format!(
            "{} removed this node from the cluster, and will not receive its writes",
            format_names(&facts.removed_by, " has", " have").unwrap_or_default()
        ),
        Kind::NodeEmpty | Kind::NodeBlank | Kind::Unclassified => kind.definition().meaning.into(),
        Kind::DirectoryUnwritable if !facts.unrecorded_losses.is_empty() => conjugate(
            " is running, but is rejected because it has not recorded a data loss",
            " are running, but are rejected because they have not recorded a data loss",
        ),
        Kind::DirectoryUnwritable => conjugate(
            " cannot record a data loss, because its data directory is not writable",
            " cannot record a data loss, because their data directories are not writable",
        ),
        Kind::QuorumUnavailable => describe_failures(view),
        Kind::NoMajority => format!("{} cannot reach a majority of the nodes", view.viewpoint),
        Kind::RecoveryBlocked => describe_blocked_recoveries(evidence),
        Kind::OperationStalled => match view.ops.iter().find(|op| op.stuck.is_some()) {
            Some(op) => format!("{} is stalled", op.id),
            None => format!("an operation is stalled on {}", list(&evidence.names(kind))),
        },
        Kind::CrashLoop => conjugate(" keeps", " keep") + " crashing and restarting",
        Kind::DuplicateNode => {
            let copies = stats().flat_map(|stats| &stats.duplicates).map(describe_duplicate);
            let copies = format_names(&deduplicate(copies), "", "");
            format!("{names} rejected {}", copies.as_deref().unwrap_or("a copy of a member"))
        }
        Kind::RegionUnreachable if subjects.len() == 1 => format!("region {names} is unreachable"),
        Kind::RegionUnreachable => format!("regions {names} are unreachable"),
        Kind::NodeDown => list(&Vec::from_iter(evidence.nodes(kind).map(|node| {
            let state = if view.sparse || node.stats.is_some() { "down" } else { "not seen for" };
            let duration = format_duration(view.observed_at_ms.saturating_sub(node.since_ms));
            format!("{} {state} {duration}", node.name)
        }))),
        Kind::NodeSuspect => conjugate(
            " is suspect because no member can reach it",
            " are suspect because no member can reach them",
        ),
        Kind::NodeDrained => {
            conjugate(" is drained and rejects", " are drained and reject") + " client requests"
        }
        Kind::DiskFull => conjugate(
            " rejects puts because its disk is full",
            " reject puts because their disks are full",
        ),
        Kind::NodeRecovering => conjugate(
            " lost data and is excluded from read quorums until it is in sync",
            " lost data and are excluded from read quorums until they are in sync",
        ),
        Kind::NodeScreening => {
            conjugate(" rejects", " reject")
                + " client requests until the check for deleted values completes"
        }
        Kind::DataFileDeleted => conjugate(" is", " are") + " using a deleted data file",
        Kind::KeysLost => {
            // Several nodes count the same key, so only the highest count is certain.
            let count = stats().map(|stats| stats.lost_keys).fold(1, u32::max);
            format!("at least {} lost on every replica", counted(count.into(), "key"))
        }
        Kind::CheckingLostKeys => conjugate(" is", " are") + " checking for lost keys",
        Kind::KeysMayBeMissing => format!("keys may be missing on {names} after a data loss"),
        Kind::NodeSick => list(&Vec::from_iter(evidence.nodes(kind).filter_map(|node| {
            Some(format!("{} has a {}", node.name, proto::health::describe(node.sickness())?))
        }))),
        Kind::LinkFault => describe_links(&view.nodes)
            .unwrap_or_else(|| conjugate(" has a faulty link", " have faulty links")),
        Kind::ClockSkew => describe_each(
            &|name, stats| {
                let offset_ms = Some(stats.clock_offset_ms).filter(|ms| *ms != 0)?;
                Some(format!("the clock of {name} is {}", describe_clock_offset(offset_ms)))
            },
            "has a wrong clock",
        ),
        Kind::TrustDiffers => describe_trust(&view.nodes, subjects),
        Kind::KeyspaceFull => format!("size limit reached in {names}"),
        Kind::HotKey => describe_each(&describe_hot_key, "has a hot key"),
        Kind::NodeStateUnknown => format!("{} has no recent report from {names}", view.viewpoint),
        Kind::FallbacksInUse => describe_fallbacks(view),
        Kind::NoSpareReplica => describe_missing_spares(view),
        Kind::RereplicationBlocked
        | Kind::NodeOut
        | Kind::NodeHeld
        | Kind::RereplicationPending => describe_outages(evidence.nodes(kind)),
        Kind::RereplicationOff => {
            format!("the partitions of {names} are not re-replicated, because --out-after is off")
        }
        Kind::CollectionBlocked => format!("tombstone collection is waiting for {names}"),
        Kind::RestartReserved => {
            let holders = stats().flat_map(|stats| &stats.restart_reservation);
            let descriptions = deduplicate(holders.map(|holder| holder.description.clone()));
            format!("reserved for the restart of {}", list(&descriptions))
        }
        Kind::CertificateExpiring => describe_each(
            &|name, stats| {
                Some(match stats.certificate_expires_at_ms.saturating_sub(view.observed_at_ms) {
                    0 => format!("the certificate of {name} has expired"),
                    ms => format!("the certificate of {name} expires in {}", format_duration(ms)),
                })
            },
            "has an expiring certificate",
        ),
        Kind::ResourceShortage => describe_each(
            &|name, stats| Some(format!("{name} {}", format_names(&stats.shortages, "", "")?)),
            "is short of a resource",
        ),
        Kind::DiskFilling => describe_each(
            &|name, stats| {
                let used = proto::disk_used_percent(stats.disk_total_bytes, stats.disk_free_bytes)?;
                Some(format!("the disk of {name} is {used}% full"))
            },
            "is low on disk space",
        ),
        Kind::ValuesQuarantined => {
            conjugate(" has", " have") + " quarantined values to review in DATA_DIR/quarantine"
        }
        Kind::CorruptionFound => conjugate(" has", " have") + " found corrupt records or files",
        Kind::RedisTransactionsSlow => {
            "some Redis transactions are slow without --concurrent-keys".into()
        }
        Kind::ClientsThrottled => format!("some clients are being throttled by {names}"),
        Kind::RedisCommandsRejected => format!("some Redis commands are being rejected by {names}"),
    }
}

fn describe_impact(kind: Kind, subjects: &[String], evidence: &Evidence<'_>) -> String {
    match kind {
        Kind::NoMajority => "cluster changes fail".into(),
        Kind::RegionUnreachable
            if evidence.unreachable_regions().any(|region| !region.keyspaces.is_empty()) =>
        {
            format!("requests that need a quorum in {} fail", list(subjects))
        }
        Kind::NodeScreening => "the check requires an intact replica of each partition".into(),
        Kind::DataFileDeleted => "the data in that file is lost when the node stops".into(),
        Kind::KeysLost => "reads of the lost keys fail".into(),
        Kind::KeysMayBeMissing => {
            "keys with no intact copy on any replica are absent or stale".into()
        }
        Kind::KeyspaceFull => format!("puts to {} fail", list(subjects)),
        Kind::FallbacksInUse => "reads may be stale and listings may miss keys".into(),
        Kind::CollectionBlocked => describe_backlog(&evidence.view.nodes),
        _ => String::new(),
    }
}

/// Formats a list such as "a, b and 3 more".
pub(crate) fn list(items: &[String]) -> String {
    format_names(items, "", "").unwrap_or_default()
}

fn deduplicate(texts: impl Iterator<Item = String>) -> Vec<String> {
    BTreeSet::from_iter(texts).into_iter().collect()
}

fn describe_duplicate(DuplicateNode { node, address }: &DuplicateNode) -> String {
    let address = if address.is_empty() { "an unknown address" } else { address };
    format!("a process at {address} that claims to be {node}")
}

fn describe_blocked_recoveries(evidence: &Evidence<'_>) -> String {
    let down = list_down_nodes(&evidence.view.nodes);
    let describe = |node: &NodeView| match format_names(&list_awaited_replicas(node, &down), "", "")
    {
        Some(awaited) => {
            format!(
                "{} needs {awaited} to recover its copies of their shared partitions",
                node.name
            )
        }
        None => format!("{} needs disk space to recover its data", node.name),
    };
    let blocked = evidence.nodes(Kind::RecoveryBlocked);
    let mut sentences = Vec::from_iter(blocked.clone().take(DESCRIBED_NODES_MAX).map(describe));
    let others = Vec::from_iter(blocked.skip(DESCRIBED_NODES_MAX).map(|node| node.name.clone()));
    sentences.extend(format_names(&others, " cannot recover either", " cannot recover either"));
    sentences.join("; ")
}

fn describe_links(nodes: &[NodeView]) -> Option<String> {
    let describe = |([one, other], problem): ([&str; 2], LinkProblem)| {
        let state = match problem {
            LinkProblem::Slow => "slow or flapping",
            LinkProblem::Down => "down",
        };
        format!("the link between {one} and {other} is {state}")
    };
    format_names(&Vec::from_iter(list_link_faults(nodes).into_iter().map(describe)), "", "")
}

fn describe_trust(nodes: &[NodeView], subjects: &[String]) -> String {
    let TrustDifferences { cas, access } = TrustDifferences::in_view(nodes);
    // Gossip does not say which file differs.
    let gossiped = subjects.iter().filter(|name| !cas.contains(*name) && !access.contains(*name));
    let gossiped = BTreeSet::from_iter(gossiped.cloned());
    let groups =
        [("trusted CAs", cas), ("access rules", access), ("CAs or access rules", gossiped)];
    let sentences = groups.into_iter().filter_map(|(files, names)| {
        Some(format!("{files} differ on {}", format_names(&Vec::from_iter(names), "", "")?))
    });
    Vec::from_iter(sentences).join("; ")
}

fn describe_hot_key(name: &str, stats: &NodeStats) -> Option<String> {
    let hot = stats.hot.as_ref()?.groups.first()?;
    let (noun, percent) = (if hot.is_group { "group" } else { "key" }, hot.share_ratio * 100.0);
    Some(format!("{name} has a hot {noun} in {}: {percent:.0}% of its requests", hot.keyspace))
}

fn describe_outages<'a>(nodes: impl Iterator<Item = &'a NodeView> + Clone) -> String {
    let outages = nodes.filter_map(|node| Some((&node.name, &node.outage.as_ref()?.summary)));
    let is_uniform = BTreeSet::from_iter(outages.clone().map(|(_, summary)| summary)).len() == 1;
    let shown = if is_uniform { 1 } else { DESCRIBED_NODES_MAX };
    let described = outages.clone().take(shown).map(|(name, summary)| format!("{name} {summary}"));
    let others = Vec::from_iter(outages.skip(shown).map(|(name, _)| name.clone()));
    let others = format_names(&others, "", "").map(|names| {
        if is_uniform {
            format!("the same applies to {names}")
        } else {
            format!("details for {names} are omitted")
        }
    });
    Vec::from_iter(described.chain(others)).join("; ")
}

/// The count includes records that are only in their grace period, so the text must not attribute all
/// of them to the outage.
fn describe_backlog(nodes: &[NodeView]) -> String {
    let backlogs =
        iter_up(nodes).filter_map(|it| Some((&it.name, it.stats.as_ref()?.backlog.as_ref()?)));
    let backlogs = backlogs.filter(|(_, backlog)| !backlog.awaits.is_empty());
    let records = backlogs.clone().map(|(_, backlog)| backlog.records).fold(0, u64::saturating_add);
    let first_full = backlogs.filter_map(|(name, it)| Some((it.disk_full_in_ms?, name))).min();
    let deadline = first_full.map_or_else(String::new, |(left_ms, name)| {
        let left = format_duration(left_ms);
        format!("; at its current growth rate, {name}'s file system will be full in about {left}")
    });
    format!("the affected nodes store {}{deadline}", counted(records, "deleted or expired record"))
}

/// Describes how many nodes are up.
pub(crate) fn describe_nodes(nodes: &[NodeView]) -> String {
    let has_unknown = nodes.iter().any(|node| node.state() == NodeState::Unknown);
    match (iter_up(nodes).count(), nodes.len()) {
        (1, 1) => "the only node is up".into(),
        (up, all) if up == all => format!("all {all} nodes up"),
        (up, all) if has_unknown => format!("{up} of {all} nodes known to be up"),
        (up, all) => format!("{up} of {all} nodes up"),
    }
}
