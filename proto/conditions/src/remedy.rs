//! Chooses the remedy for a condition.
//!
//! A node cannot know whether an outage is permanent. Advice to remove nodes therefore names the
//! alternative, only previews a plan, and is given only if the connected node's view is reliable.

use crate::evidence::Evidence;
use crate::kinds::Kind;
use crate::nodes::{list_awaited_replicas, list_down_nodes};
use crate::text::list;
use proto::shell::quoted;
use proto::v1::{Membership, NodeState, NodeView, Remedy, RemedyAction, Sickness};

/// The maximum number of nodes that a suggested command lists.
const NODES_LISTED_MAX: usize = 16;

/// Formats a remedy as one line.
pub fn format_remedy(text: &str, command: &str) -> String {
    let separator = if text.is_empty() || command.is_empty() { "" } else { ": " };
    format!("{text}{separator}{command}")
}

pub(crate) fn make_remedy(action: RemedyAction, text: &str, command: &str) -> Remedy {
    Remedy {
        action: action.into(),
        targets: Vec::new(),
        text: text.into(),
        command: command.into(),
    }
}

/// Returns the remedy for an active condition, or `None` if it has none of its own.
pub(crate) fn choose(kind: Kind, subjects: &[String], evidence: &Evidence<'_>) -> Option<Remedy> {
    use RemedyAction::{Inspect, Reconfigure, Wait};
    let first = subjects.first().map_or("", String::as_str);
    let inspect = |command: &str| make_remedy(Inspect, "", command);
    let target = |remedy: Remedy| Remedy { targets: vec![first.to_owned()], ..remedy };
    Some(match kind {
        Kind::ClusterSplit => abandon_side(evidence)?,
        Kind::NodeRemoved => {
            let text = "stop this node, and connect to a current member";
            target(make_remedy(RemedyAction::Stop, text, ""))
        }
        Kind::DirectoryUnwritable => {
            let text = format!("keep {first} running, and make its data directory writable");
            make_remedy(Reconfigure, &text, "")
        }
        Kind::QuorumUnavailable => {
            remove_dead_nodes(evidence).or_else(|| remove_full_nodes(evidence))?
        }
        Kind::NoMajority | Kind::CollectionBlocked => remove_dead_nodes(evidence)?,
        Kind::RecoveryBlocked => unblock_recovery(evidence)?,
        Kind::OperationStalled => unblock_operation(evidence),
        Kind::CrashLoop => {
            let text = format!("find the cause in the log on {first}");
            make_remedy(Inspect, &text, "journalctl -u kvd")
        }
        Kind::DuplicateNode => inspect("kvctl events"),
        Kind::RegionUnreachable => inspect("kvctl regions list"),
        Kind::NodeDown if subjects.len() > 1 => inspect("kvctl nodes list --unhealthy"),
        Kind::NodeDown
        | Kind::NodeSuspect
        | Kind::DiskFull
        | Kind::NodeSick
        | Kind::LinkFault
        | Kind::RereplicationBlocked
        | Kind::DiskFilling => inspect(&format!("kvctl nodes show {first}")),
        Kind::NodeDrained if evidence.applies_to_any_node(Kind::RestartReserved) => {
            let text =
                "wait for the rolling restart; if it was interrupted, run it again with --resume";
            make_remedy(Wait, text, "")
        }
        Kind::NodeDrained => {
            target(make_remedy(RemedyAction::Undrain, "", &format!("kvctl nodes undrain {first}")))
        }
        Kind::NodeRecovering | Kind::NodeScreening => inspect("kvctl repair status"),
        Kind::DataFileDeleted => target(make_remedy(
            RemedyAction::Replace,
            &format!("keep {first} running, and replace it"),
            &format!("kvctl nodes replace {first} --with NAME=HOST:PORT"),
        )),
        Kind::KeysLost => make_remedy(
            Inspect,
            "list the keys, and restore, overwrite or delete them",
            "kvctl lost-keys",
        ),
        Kind::CheckingLostKeys => inspect("kvctl lost-keys"),
        Kind::KeysMayBeMissing => {
            let targets = subjects[..subjects.len().min(NODES_LISTED_MAX)].to_vec();
            let text =
                "restore a backup from before the loss with --on-conflict skip, and then run";
            let command = format!("kvctl nodes acknowledge-loss {}", targets.join(" "));
            Remedy { targets, ..make_remedy(RemedyAction::RestoreBackup, text, &command) }
        }
        Kind::ClockSkew => {
            let text = format!("synchronize the clock of {first} with NTP; no restart is required");
            make_remedy(Reconfigure, &text, "")
        }
        Kind::ResourceShortage => inspect("kvctl doctor"),
        Kind::TrustDiffers | Kind::CertificateExpiring => inspect("kvctl certs list"),
        Kind::KeyspaceFull => {
            let command = format!("kvctl keyspaces set {first} --size-max SIZE");
            make_remedy(Reconfigure, "delete keys, or raise the limit", &command)
        }
        Kind::HotKey => inspect(&format!("kvctl clients --node {first}")),
        Kind::NodeStateUnknown => {
            make_remedy(Wait, "wait a few seconds, or connect to another node", "")
        }
        Kind::RereplicationOff => {
            let text = "restore redundancy automatically";
            make_remedy(Reconfigure, text, "kvctl cluster set --out-after 30m")
        }
        Kind::CorruptionFound => make_remedy(Inspect, "check the disk", "kvctl scrub status"),
        Kind::ValuesQuarantined => {
            let text = format!(
                "review the files in DATA_DIR/quarantine on {first}, and load any values that you need"
            );
            make_remedy(Inspect, &text, "")
        }
        Kind::RedisTransactionsSlow => {
            let stats = evidence.nodes(kind).find_map(|node| node.stats.as_ref())?;
            make_remedy(Reconfigure, "", &stats.slow_transaction_remedy)
        }
        Kind::ClientsThrottled | Kind::RedisCommandsRejected => inspect("kvctl clients"),
        Kind::NodeEmpty
        | Kind::NodeBlank
        | Kind::Unclassified
        | Kind::FallbacksInUse
        | Kind::NoSpareReplica
        | Kind::NodeOut
        | Kind::NodeHeld
        | Kind::RereplicationPending
        | Kind::RestartReserved => return None,
    })
}

fn abandon_side(evidence: &Evidence<'_>) -> Option<Remedy> {
    let split = evidence.facts.split.as_ref()?;
    let (side, targets) = if split.is_abandoned {
        ("this", vec![evidence.view.viewpoint.clone()])
    } else {
        ("the other", split.others.clone())
    };
    let text = format!("back up {side} side, remove its nodes with --dead, and restore the backup");
    let command =
        format!("kvctl --endpoint {} backup create split-backup", quoted(&split.endpoint));
    Some(Remedy { targets, ..make_remedy(RemedyAction::AbandonSide, &text, &command) })
}

/// Returns whether the connected node's view of its peers is reliable: it knows their states, and is
/// not impaired itself.
fn can_judge_peers(evidence: &Evidence<'_>) -> bool {
    let is_impaired = |node: &NodeView| {
        matches!(node.sickness(), Sickness::Network | Sickness::Process)
            || node.stats.iter().any(|stats| stats.directory_unwritable)
    };
    !evidence.has_unclassified_nodes()
        && evidence.facts.removed_by.is_empty()
        && evidence.connected_node().is_some_and(|node| !is_impaired(node))
}

fn remove_dead_nodes(evidence: &Evidence<'_>) -> Option<Remedy> {
    let region = &evidence.nodes(Kind::NodeDown).next()?.region;
    if !can_judge_peers(evidence) {
        return None;
    }
    // A node that is rejected until it can write its directory is not dead, and must keep running.
    let (mut names, running) =
        (evidence.names(Kind::NodeDown), evidence.names(Kind::DirectoryUnwritable));
    names.retain(|name| !running.contains(name));
    if names.is_empty() {
        return None;
    }
    let text = format!(
        "start or reconnect {}; if the loss is permanent, preview the removal",
        list(&names)
    );
    if names.len() <= NODES_LISTED_MAX {
        let command = format!("kvctl nodes remove {} --dead --dry-run", names.join(" "));
        return Some(Remedy {
            targets: names,
            ..make_remedy(RemedyAction::RemoveDead, &text, &command)
        });
    }
    let mut nodes = evidence.view.nodes.iter();
    nodes.all(|node| (node.region == *region) == (node.state() == NodeState::Down)).then(|| {
        let command = format!("kvctl regions remove {region} --dead --dry-run");
        let remedy = make_remedy(RemedyAction::RemoveDeadRegion, &text, &command);
        Remedy { targets: vec![region.clone()], ..remedy }
    })
}

fn remove_full_nodes(evidence: &Evidence<'_>) -> Option<Remedy> {
    // A node that is already leaving cannot be removed again.
    let full =
        evidence.nodes(Kind::DiskFull).filter(|node| node.membership() != Membership::Leaving);
    let targets = Vec::from_iter(full.take(NODES_LISTED_MAX).map(|node| node.name.clone()));
    let alternative = if evidence.facts.needs_full_nodes {
        "add nodes; as a last resort, preview a removal that reduces the replication factor"
    } else {
        "move the data to other nodes"
    };
    let text = format!("free disk space on {}, or {alternative}", list(&targets));
    let command = format!("kvctl nodes remove {} --dry-run", targets.join(" "));
    (!targets.is_empty())
        .then(|| Remedy { targets, ..make_remedy(RemedyAction::Remove, &text, &command) })
}

/// A leaving node that has lost data, and has no disk space to recover it, may be unable to hand off
/// its partitions.
fn stop_node_that_cannot_leave(evidence: &Evidence<'_>) -> Option<Remedy> {
    let (NodeView { name, .. }, _) =
        evidence.view.nodes.iter().zip(&evidence.node_kinds).find(|(node, kinds)| {
            node.membership() == Membership::Leaving
                && kinds.contains(Kind::DiskFull)
                && kinds.contains(Kind::NodeRecovering)
        })?;
    let text = format!("free disk space on {name}, or else stop it and preview its removal");
    let command = format!("kvctl nodes remove {name} --dead --dry-run");
    let remedy = make_remedy(RemedyAction::StopAndRemoveDead, &text, &command);
    Some(Remedy { targets: vec![name.clone()], ..remedy })
}

fn unblock_recovery(evidence: &Evidence<'_>) -> Option<Remedy> {
    let down = list_down_nodes(&evidence.view.nodes);
    let mut blocked = evidence.nodes(Kind::RecoveryBlocked);
    if blocked.any(|node| !list_awaited_replicas(node, &down).is_empty()) {
        remove_dead_nodes(evidence)
    } else if evidence.view.ops.iter().any(|op| op.stuck.is_some()) {
        Some(unblock_operation(evidence))
    } else {
        remove_full_nodes(evidence)
    }
}

fn unblock_operation(evidence: &Evidence<'_>) -> Remedy {
    let ops = &evidence.view.ops;
    let down = evidence.names(Kind::NodeDown);
    let awaits_down_node = ops.iter().flat_map(|op| &op.stuck).any(|stall| {
        stall.step == proto::op::STEP_DECIDE
            || down.contains(&stall.node)
            || down.contains(&stall.from)
    });
    let command = match ops.iter().find(|op| op.stuck.is_some()) {
        Some(op) => format!("kvctl ops show {}", op.id),
        None => "kvctl ops list".into(),
    };
    (if awaits_down_node { remove_dead_nodes(evidence) } else { None })
        .or_else(|| remove_full_nodes(evidence))
        .or_else(|| stop_node_that_cannot_leave(evidence))
        .unwrap_or_else(|| make_remedy(RemedyAction::Inspect, "", &command))
}
