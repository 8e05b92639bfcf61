//! Adds the conditions other than quorum availability to the health summary.

use super::trust::Differences;
use kvd_cluster::membership::claims;
use kvd_cluster::node::{Cluster, Node};
use kvd_core::health::fitness::LINK_DOWN_MS;
use kvd_core::health::summary;
use kvd_core::id::Uid;
use kvd_core::membership::directory::MemberStatus;
use kvd_runtime::clock;
use proto::health;
use proto::v1::{self, NodeState, NodeView, OpSummary, Verdict};
use std::collections::{BTreeMap, BTreeSet};

/// The downtime after which the health summary suggests automatic re-replication.
const LONG_OUTAGE_MS: u64 = 30 * 60_000;
/// The time before an automatic change is due from which the health summary reports its guard.
const GUARD_NOTICE_MS: u64 = 15 * 60_000;
/// The maximum number of nodes whose re-replication state the health summary describes.
const OUTAGES_SHOWN_MAX: usize = 2;
/// The maximum number of damaged nodes that the next step names.
const DAMAGED_NODES_SHOWN_MAX: usize = 10;

/// Adds the conditions that the nodes report. An earlier condition takes precedence for the next step.
pub(super) fn add_node_warnings(
    verdict: Verdict,
    node: &Node,
    cluster: &Cluster,
    nodes: &[NodeView],
) -> Verdict {
    let verdict = add_screening_notices(add_duplicate_warning(verdict, nodes), nodes);
    let verdict = add_crash_loop_warning(verdict, cluster, nodes);
    let verdict = add_deleted_file_warning(verdict, cluster, nodes);
    let verdict = add_lost_keys_warning(verdict, cluster, nodes);
    let verdict = add_damage_warning(verdict, cluster, nodes);
    let verdict = add_sickness_warning(verdict, nodes);
    let verdict = add_clock_warning(verdict, cluster, nodes);
    let verdict = add_backlog_notice(add_outage_notices(verdict, cluster, nodes), nodes);
    let verdict = add_resource_notices(add_reservation_notice(verdict, nodes), nodes);
    let verdict = Differences::in_view(nodes).add_warning(verdict);
    let verdict = add_full_keyspace_warning(verdict, node, cluster);
    add_traffic_notices(add_hot_key_warning(verdict, nodes), nodes)
}

/// Returns the status of a peer whose statistics this node lacks, as is usual in a sparse cluster.
fn get_gossiped_status(cluster: &Cluster, node: &NodeView) -> MemberStatus {
    let peer = Uid::from_slice(&node.uid).and_then(|uid| cluster.peers.get(&uid));
    peer.map(|peer| peer.status()).unwrap_or_default()
}

/// Names the nodes that keep crashing. Such a node is up most of the time, so nothing else reveals it.
fn add_crash_loop_warning(mut verdict: Verdict, cluster: &Cluster, nodes: &[NodeView]) -> Verdict {
    let is_looping = |node: &&NodeView| match &node.stats {
        Some(stats) => stats.crash_looping,
        None => get_gossiped_status(cluster, node).is_crash_looping,
    };
    let looping = nodes.iter().filter(|node| node.state() == NodeState::Up).filter(is_looping);
    let names = Vec::from_iter(looping.map(|node| node.name.clone()));
    let Some(subject) = summary::format_names(&names, " keeps", " keep") else { return verdict };
    verdict.headline += &format!("; {subject} crashing and restarting");
    if verdict.next.is_empty() || verdict.level() != v1::Level::Critical {
        verdict.next = format!("find the cause in the log on {}: journalctl -u kvd", names[0]);
    }
    verdict.set_level(verdict.level().max(v1::Level::Degraded));
    verdict
}

/// Reports the keys that are lost on every replica. Several nodes count the same key, so only the
/// highest count is certain.
fn add_lost_keys_warning(mut verdict: Verdict, cluster: &Cluster, nodes: &[NodeView]) -> Verdict {
    let up = || nodes.iter().filter(|node| node.state() == NodeState::Up);
    let count_lost = |node: &NodeView| match &node.stats {
        Some(stats) => stats.lost_keys,
        None => get_gossiped_status(cluster, node).has_lost_keys.into(),
    };
    if let Some(count @ 1..) = up().map(count_lost).max() {
        let keys = proto::format::counted(count.into(), "key");
        verdict.headline += &format!("; at least {keys} lost on every replica");
        verdict.impact = verdict.impact.replacen("reads ok", "reads ok except for lost keys", 1);
        verdict.impact += "; restore, overwrite or delete the keys listed by kvctl lost-keys";
    } else {
        // A node that is still recovering has been reported already.
        let is_checking = |stats: &v1::NodeStats| stats.checking_lost_keys && !stats.lost_data;
        let checking = up().filter(|node| node.stats.iter().any(is_checking));
        let names = Vec::from_iter(checking.map(|node| node.name.clone()));
        let Some(subject) = summary::format_names(&names, " is", " are") else { return verdict };
        verdict.headline += &format!("; {subject} checking for lost keys");
    }
    verdict.set_level(verdict.level().max(v1::Level::Degraded));
    if verdict.next.is_empty() {
        verdict.next = "kvctl lost-keys".into();
    }
    verdict
}

fn add_full_keyspace_warning(mut verdict: Verdict, node: &Node, cluster: &Cluster) -> Verdict {
    let full = cluster.layout.keyspaces().values().filter(|it| node.quotas.status(it).is_full);
    if let Some(names) =
        summary::format_names(&Vec::from_iter(full.map(|it| it.name.clone())), "", "")
    {
        verdict.headline += &format!("; size limit reached in {names}");
        verdict.impact = verdict.impact.replacen(
            "writes ok",
            &format!("writes ok except for puts to {names}"),
            1,
        );
        verdict.set_level(verdict.level().max(v1::Level::Degraded));
        if verdict.next.is_empty() {
            verdict.next = "kvctl keyspaces list".into();
        }
    }
    verdict
}

/// Reports rejected requests. The severity stays the same, so that a client cannot fail a health check.
fn add_traffic_notices(mut verdict: Verdict, nodes: &[NodeView]) -> Verdict {
    let stats = || nodes.iter().filter(|it| it.state() == NodeState::Up).flat_map(|it| &it.stats);
    if let Some(remedy) = stats().map(|it| &it.slow_transaction_remedy).find(|it| !it.is_empty()) {
        verdict.impact += "; some Redis transactions are slow without --concurrent-keys";
        if verdict.next.is_empty() {
            verdict.next.clone_from(remedy);
        }
    }
    let notices = [
        stats().any(|it| it.throttling).then_some("; some clients are being throttled"),
        stats()
            .any(|it| it.rejects_redis_commands)
            .then_some("; some Redis commands are being rejected"),
    ];
    for notice in notices.into_iter().flatten() {
        verdict.impact += notice;
        if verdict.next.is_empty() {
            verdict.next = "kvctl clients".into();
        }
    }
    verdict
}

/// Adds a warning to the health summary if an admin operation is stalled. The warning downgrades a
/// healthy cluster to degraded, even though the cluster still serves requests.
pub(super) fn add_stalled_operation_warning(mut verdict: Verdict, ops: &[OpSummary]) -> Verdict {
    let Some(op) = ops.iter().find(|op| op.stuck.is_some()) else { return verdict };
    verdict.headline += &format!("; {} is stalled", op.id);
    if verdict.level() == v1::Level::Ok {
        verdict.set_level(v1::Level::Degraded);
    }
    if verdict.next.is_empty() || verdict.level() != v1::Level::Critical {
        verdict.next = format!("kvctl ops show {}", op.id);
    }
    verdict
}

/// Adds a warning to the health summary if a hot key or key group is a bottleneck on some node. The
/// warning downgrades a healthy cluster to degraded, because adding nodes would not relieve the
/// load.
fn add_hot_key_warning(mut verdict: Verdict, nodes: &[NodeView]) -> Verdict {
    let up = nodes.iter().filter(|node| node.state() == NodeState::Up);
    let mut hot = up.filter_map(|node| {
        let hot = node.stats.as_ref()?.hot.as_ref()?;
        Some((&node.name, hot.groups.first().filter(|_| hot.limits)?))
    });
    let Some((name, hot)) = hot.next() else { return verdict };
    let noun = if hot.is_group { "group" } else { "key" };
    let percent = hot.share_ratio * 100.0;
    verdict.headline +=
        &format!("; {name} has a hot {noun} in {}: {percent:.0}% of its requests", hot.keyspace);
    if verdict.level() == v1::Level::Ok {
        verdict.set_level(v1::Level::Degraded);
    }
    if verdict.next.is_empty() {
        verdict.next = "kvctl hot".into();
    }
    verdict
}

/// Adds a warning to the health summary if a node has recently rejected a copy of a member.
fn add_duplicate_warning(mut verdict: Verdict, nodes: &[NodeView]) -> Verdict {
    let up = nodes.iter().filter(|node| node.state() == NodeState::Up);
    let duplicates = up.flat_map(|node| &node.stats).flat_map(|stats| &stats.duplicates);
    let descriptions = BTreeSet::from_iter(duplicates.map(claims::describe_duplicate));
    if let Some(text) = summary::format_names(&Vec::from_iter(descriptions), "", "") {
        verdict.headline += &format!("; {text}");
        verdict.set_level(verdict.level().max(v1::Level::Degraded));
        verdict.next = "kvctl events".into();
    }
    verdict
}

/// Returns the nodes that have lost unknown keys, which their peers may not have had either.
pub(super) fn list_damaged_nodes(cluster: &Cluster, nodes: &[NodeView]) -> Vec<String> {
    let is_damaged = |node: &&NodeView| match &node.stats {
        Some(stats) => stats.has_unrecovered_damage,
        None => get_gossiped_status(cluster, node).has_unrecovered_damage,
    };
    nodes.iter().filter(is_damaged).map(|node| node.name.clone()).collect()
}

fn add_damage_warning(mut verdict: Verdict, cluster: &Cluster, nodes: &[NodeView]) -> Verdict {
    let names = list_damaged_nodes(cluster, nodes);
    let Some(subject) = summary::format_names(&names, "", "") else { return verdict };
    verdict.headline += &format!("; keys may be missing on {subject} after a data loss");
    verdict.impact += "; keys of which no replica kept an intact copy are absent or stale";
    verdict.set_level(verdict.level().max(v1::Level::Degraded));
    if verdict.next.is_empty() {
        let first = names[..names.len().min(DAMAGED_NODES_SHOWN_MAX)].join(" ");
        verdict.next = format!(
            "restore a backup from before the loss with `kvctl backup restore DIR --backup ID \
             --on-conflict skip`, and then run: kvctl nodes acknowledge-loss {first}"
        );
    }
    verdict
}

/// Names the nodes that would lose one of their files if they stopped.
fn add_deleted_file_warning(
    mut verdict: Verdict,
    cluster: &Cluster,
    nodes: &[NodeView],
) -> Verdict {
    let uses_deleted_file = |node: &&NodeView| match &node.stats {
        Some(stats) => stats.uses_deleted_file,
        None => get_gossiped_status(cluster, node).uses_deleted_file,
    };
    let up = nodes.iter().filter(|node| node.state() == NodeState::Up);
    let names = Vec::from_iter(up.filter(uses_deleted_file).map(|node| node.name.clone()));
    let Some(subject) = summary::format_names(&names, " is", " are") else { return verdict };
    verdict.headline += &format!("; {subject} using a deleted data file");
    verdict.impact += "; the data in that file is lost when the node stops";
    verdict.set_level(verdict.level().max(v1::Level::Degraded));
    if verdict.next.is_empty() {
        verdict.next = format!(
            "keep {0} running, and replace it: kvctl nodes replace {0} --with NAME=HOST:PORT",
            names[0]
        );
    }
    verdict
}

/// Names the sick nodes and the faulty links, and downgrades a healthy cluster to degraded.
fn add_sickness_warning(mut verdict: Verdict, nodes: &[NodeView]) -> Verdict {
    let sick = nodes.iter().filter_map(|node| {
        Some((&node.name, format!("{} has a {}", node.name, health::describe(node.sickness())?)))
    });
    let is_up = |node: &&NodeView| node.state() == NodeState::Up;
    let up = BTreeMap::from_iter(nodes.iter().filter(is_up).map(|node| (&node.uid[..], node)));
    let mut links = BTreeMap::new();
    for node in up.values().filter(|node| node.sickness() == v1::Sickness::Unspecified) {
        let Some(stats) = &node.stats else { continue };
        for fault in &stats.link_faults {
            let Some(other) = up.get(&fault.uid[..]) else { continue };
            let state = match fault.down_for_ms {
                None if !stats.has_slow_links => "is slow or flapping",
                Some(ms) if ms >= LINK_DOWN_MS => "is down",
                _ => continue,
            };
            links.insert([(&node.name).min(&other.name), (&node.name).max(&other.name)], state);
        }
    }
    let links = links
        .into_iter()
        .map(|([one, other], state)| (one, format!("the link between {one} and {other} {state}")));
    let (names, problems): (Vec<_>, Vec<_>) = sick.chain(links).unzip();
    if let Some(text) = summary::format_names(&problems, "", "") {
        verdict.headline += &format!("; {text}");
        verdict.set_level(verdict.level().max(v1::Level::Degraded));
        if verdict.next.is_empty() {
            verdict.next = format!("kvctl nodes show {}", names[0]);
        }
    }
    verdict
}

/// Adds a warning to the health summary if a node's system clock is wrong.
fn add_clock_warning(mut verdict: Verdict, cluster: &Cluster, nodes: &[NodeView]) -> Verdict {
    let describe = |node: &NodeView| {
        let offset = match node.stats.as_ref().map(|stats| stats.clock_offset_ms) {
            Some(0) => return None,
            Some(offset_ms) => summary::describe_clock_offset(offset_ms),
            None => {
                let peer = cluster.peers.get(&Uid::from_slice(&node.uid)?)?;
                peer.is_clock_skewed().then(|| "wrong".to_owned())?
            }
        };
        Some(format!("the clock of {} is {offset}", node.name))
    };
    let up = nodes.iter().filter(|node| node.state() == NodeState::Up);
    if let Some(text) = summary::format_names(&Vec::from_iter(up.filter_map(describe)), "", "") {
        verdict.headline += &format!("; {text}");
        verdict.set_level(verdict.level().max(v1::Level::Degraded));
        if verdict.next.is_empty() {
            verdict.next = "kvctl doctor".into();
        }
    }
    verdict
}

/// Reports that tombstone collection is waiting for a node. The count includes records that are
/// only in their grace period, so the message must not attribute all of them to that node.
fn add_backlog_notice(mut verdict: Verdict, nodes: &[NodeView]) -> Verdict {
    let up = nodes.iter().filter(|node| node.state() == NodeState::Up);
    let backlogs = up.filter_map(|node| Some((&node.name, node.stats.as_ref()?.backlog.as_ref()?)));
    let backlogs = Vec::from_iter(backlogs.filter(|(_, backlog)| !backlog.awaits.is_empty()));
    let awaited = BTreeSet::from_iter(backlogs.iter().flat_map(|(_, backlog)| &backlog.awaits));
    let down =
        nodes.iter().filter(|node| node.state() == NodeState::Down && awaited.contains(&node.uid));
    let down = Vec::from_iter(down.map(|node| node.name.clone()));
    let Some(names) = summary::format_names(&down, "", "") else { return verdict };
    let records = backlogs.iter().map(|(_, backlog)| backlog.records).sum();
    let first_full =
        backlogs.iter().filter_map(|(name, it)| Some((it.disk_full_in_ms?, name))).min();
    let deadline = first_full.map_or_else(String::new, |(left_ms, name)| {
        let left = summary::format_duration(left_ms);
        format!("; at its current growth rate, {name}'s file system will be full in about {left}")
    });
    verdict.impact += &format!(
        "; tombstone collection is waiting for {names} (start {first}, or run kvctl nodes remove \
         {first} --dead if it is permanently lost), and the affected nodes store {}{deadline}",
        proto::format::counted(records, "deleted or expired record"),
        first = down[0],
    );
    verdict
}

/// Reports connection limits, DNS failures and expiring certificates. The severity stays the same,
/// because the nodes still serve requests.
fn add_resource_notices(mut verdict: Verdict, nodes: &[NodeView]) -> Verdict {
    let (mut shortages, mut certificates) = (Vec::new(), Vec::new());
    for NodeView { name, stats, .. } in nodes.iter().filter(|it| it.state() == NodeState::Up) {
        let Some(stats) = stats else { continue };
        shortages.extend(stats.shortages.iter().map(|shortage| format!("{name} {shortage}")));
        let expires_at_ms = Some(stats.certificate_expires_at_ms).filter(|at_ms| *at_ms > 0);
        certificates.extend(expires_at_ms.map(
            |at_ms| match at_ms.saturating_sub(clock::now_ms()) {
                0 => format!("the certificate of {name} has expired"),
                left_ms => format!(
                    "the certificate of {name} expires in {}",
                    summary::format_duration(left_ms)
                ),
            },
        ));
    }
    for (notices, next) in [(certificates, "kvctl certs list"), (shortages, "kvctl doctor")] {
        let Some(text) = summary::format_names(&notices, "", "") else { continue };
        verdict.headline += &format!("; {text}");
        if verdict.next.is_empty() {
            verdict.next = next.into();
        }
    }
    verdict
}

/// Names the rolling restarts that are in progress. The severity stays the same.
fn add_reservation_notice(mut verdict: Verdict, nodes: &[NodeView]) -> Verdict {
    let stats = nodes.iter().filter(|it| it.state() == NodeState::Up).flat_map(|it| &it.stats);
    let holders = stats.flat_map(|stats| &stats.restart_reservation);
    let descriptions = BTreeSet::from_iter(holders.map(|holder| holder.description.clone()));
    if let Some(text) = summary::format_names(&Vec::from_iter(descriptions), "", "") {
        verdict.headline += &format!("; reserved for the restart of {text}");
        if verdict.next.contains("nodes undrain") {
            verdict.next =
                "wait for the restart, or if its command was interrupted, repeat it with --resume"
                    .into();
        }
    }
    verdict
}

/// Adds the state of automatic re-replication, or suggests enabling it after a long outage.
fn add_outage_notices(mut verdict: Verdict, cluster: &Cluster, nodes: &[NodeView]) -> Verdict {
    // A guard always applies in a three-node cluster, and matters only if the outage lasts.
    let is_distant = |outage: &v1::Outage| {
        !outage.blocked_by.is_empty()
            && !outage.out
            && outage.held_until_ms == 0
            && outage.due_in_ms > Some(GUARD_NOTICE_MS)
    };
    let outages = nodes.iter().filter_map(|node| {
        Some((&node.name, &node.outage.as_ref().filter(|outage| !is_distant(outage))?.summary))
    });
    let is_uniform = BTreeSet::from_iter(outages.clone().map(|(_, summary)| summary)).len() == 1;
    let shown = if is_uniform { 1 } else { OUTAGES_SHOWN_MAX };
    let described = outages.clone().take(shown).map(|(name, summary)| format!("{name} {summary}"));
    let mut notices = Vec::from_iter(described);
    let others = Vec::from_iter(outages.skip(shown).map(|(name, _)| name.clone()));
    notices.extend(summary::format_names(&others, "", "").map(|names| {
        if is_uniform {
            format!("the same applies to {names}")
        } else {
            format!("details for {names} are omitted")
        }
    }));
    let is_long = |it: &NodeView| {
        it.state() == NodeState::Down
            && clock::now_ms().saturating_sub(it.since_ms) >= LONG_OUTAGE_MS
    };
    if cluster.history.is_ordered()
        && cluster.layout.out_after_ms().is_none()
        && nodes.iter().any(is_long)
    {
        notices.push(
            "to restore redundancy automatically, run kvctl cluster set --out-after 30m".into(),
        );
    }
    // kvtop truncates a long impact, so only failing requests are described before the notices.
    let is_failing = verdict.level() == v1::Level::Critical;
    let at = verdict.impact.find("; ").filter(|_| !is_failing).unwrap_or(verdict.impact.len());
    verdict.impact.insert_str(at, &String::from_iter(notices.iter().map(|it| format!("; {it}"))));
    verdict
}

/// Lists the nodes that are screening their records or have quarantined values. The severity already
/// reflects the data loss, and a quarantine does not make a node unhealthy.
fn add_screening_notices(mut verdict: Verdict, nodes: &[NodeView]) -> Verdict {
    let up = nodes.iter().filter(|node| node.state() == NodeState::Up);
    let screening = up.filter(|node| node.stats.iter().any(|it| it.screening));
    let names = Vec::from_iter(screening.map(|node| node.name.clone()));
    if let Some(subject) = summary::format_names(&names, " rejects", " reject") {
        verdict.impact += &format!(
            "; {subject} client requests until the check for deleted values completes, which \
             requires an intact replica of each partition"
        );
    }
    let affected = nodes.iter().filter(|node| node.stats.iter().any(|it| it.quarantine_bytes > 0));
    let names = Vec::from_iter(affected.map(|node| node.name.clone()));
    if let Some(subject) = summary::format_names(&names, " has", " have") {
        verdict.headline +=
            &format!("; {subject} quarantined values to review in DATA_DIR/quarantine");
    }
    verdict
}
#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::NodeStats;

    #[test]
    fn stalled_operation_degrades_the_health_summary() {
        let ok = || Verdict {
            level: v1::Level::Ok.into(),
            headline: "all 4 nodes up".into(),
            ..Verdict::default()
        };
        let op = |stuck| OpSummary { id: "op-1".into(), stuck, ..OpSummary::default() };
        assert_eq!(add_stalled_operation_warning(ok(), &[op(None)]), ok());
        let verdict = add_stalled_operation_warning(ok(), &[op(Some(v1::Stuck::default()))]);
        assert_eq!(verdict.level(), v1::Level::Degraded);
        assert_eq!(verdict.headline, "all 4 nodes up; op-1 is stalled");
        assert!(verdict.next.contains("kvctl ops show op-1"));
    }
    #[test]
    fn hot_key_group_degrades_the_health_summary() {
        let ok = || Verdict { level: v1::Level::Ok.into(), ..Verdict::default() };
        let group = v1::HotGroup {
            keyspace: "events".into(),
            name: "ann/".into(),
            is_group: true,
            share_ratio: 0.714,
        };
        let node = |state: NodeState, limits| NodeView {
            name: "n3".into(),
            state: state.into(),
            stats: Some(NodeStats {
                hot: Some(v1::Hot { groups: vec![group.clone()], limits, ..v1::Hot::default() }),
                ..NodeStats::default()
            }),
            ..NodeView::default()
        };
        assert_eq!(add_hot_key_warning(ok(), &[node(NodeState::Up, false)]), ok());
        assert_eq!(add_hot_key_warning(ok(), &[node(NodeState::Down, true)]), ok());
        let verdict = add_hot_key_warning(ok(), &[node(NodeState::Up, true)]);
        assert_eq!(verdict.level(), v1::Level::Degraded);
        let reported = "; n3 has a hot group in events: 71% of its requests";
        assert_eq!((verdict.headline.as_str(), verdict.next.as_str()), (reported, "kvctl hot"));
    }
}
