//! Evaluates the countdowns and guards of automatic re-replication from this node's point of view.
//! The decision logic is in [`kvd_core::health::rereplication`].

use kvd_cluster::node::{Cluster, Node, presence};
use kvd_core::health::rereplication::{self, Guard, Observation, RegionOutage};
use kvd_core::id::Uid;
use kvd_core::membership::liveness::State;
use kvd_runtime::clock;
use proto::prose::format_duration;
use proto::v1::Outage;
use std::collections::BTreeMap;

/// An automatic change that takes place if a member stays in its current state.
pub(crate) struct Countdown {
    /// What the member's neighbors must have observed.
    pub(super) claim: Observation,
    pub(super) due_in_ms: u64,
    pub(super) guard: Option<Guard>,
}

/// Returns how long this node has observed a member in its current state.
pub(super) fn observe(node: &Node, uid: Uid) -> Observation {
    let liveness = node.liveness.get(uid);
    let for_ms = liveness.duration().as_millis() as u64;
    match liveness.state {
        _ if uid == node.uid => Observation::Up { for_ms: node.process.uptime_ms() },
        State::Up => Observation::Up { for_ms },
        State::Down => Observation::Down { for_ms },
        State::Suspect | State::Unknown => Observation::Down { for_ms: 0 },
    }
}

/// Returns the countdown of each member that has one.
pub(crate) fn list_countdowns(node: &Node, cluster: &Cluster) -> BTreeMap<Uid, Countdown> {
    let (history, layout, now_ms) = (&cluster.history, &cluster.layout, clock::now_ms());
    let mut countdowns = BTreeMap::new();
    for uid in layout.awaited_members() {
        if let Observation::Up { for_ms: elapsed_ms } = observe(node, uid) {
            let for_ms = rereplication::return_delay_ms(layout, uid);
            let guard = rereplication::check_movable(history, uid, now_ms).err();
            countdowns.insert(
                uid,
                Countdown {
                    claim: Observation::Up { for_ms },
                    due_in_ms: for_ms.saturating_sub(elapsed_ms),
                    guard,
                },
            );
        }
    }
    let Some(for_ms) = layout.out_after_ms() else { return countdowns };
    let (down, mut regions) = (presence::list_down_members(node, cluster), BTreeMap::new());
    for member in
        down.iter().filter(|uid| !layout.outage(**uid).is_out).filter_map(|uid| layout.member(*uid))
    {
        if let Observation::Down { for_ms: elapsed_ms } = observe(node, member.uid) {
            let region = regions
                .entry(&member.region)
                .or_insert_with(|| RegionOutage::new(history, member, &down));
            let guard = region.check_out(member, now_ms).err();
            countdowns.insert(
                member.uid,
                Countdown {
                    claim: Observation::Down { for_ms },
                    due_in_ms: for_ms.saturating_sub(elapsed_ms),
                    guard,
                },
            );
        }
    }
    countdowns
}

/// Describes a member's state for the cluster view, or returns `None` if there is nothing to report.
pub(crate) fn describe_outage(
    node: &Node,
    cluster: &Cluster,
    uid: Uid,
    countdown: Option<&Countdown>,
) -> Option<Outage> {
    let record = cluster.layout.outage(uid);
    let hold_left_ms = record.held_until_ms.saturating_sub(clock::now_ms());
    let blocked_by = countdown.and_then(|it| match &it.guard {
        Some(guard) => Some(guard.to_string()),
        None if !cluster.is_majority_reachable() => {
            Some("no majority of the nodes is reachable".into())
        }
        None => node.layouts.automatic_refusals.load().get(&uid).cloned(),
    });
    let summary = match countdown {
        Some(Countdown { claim, due_in_ms, .. }) => {
            let action = match claim {
                Observation::Down { .. } => "be marked out",
                Observation::Up { .. } => "get its share back",
            };
            match (&blocked_by, due_in_ms) {
                (Some(guard), _) => format!("will not {action} because {guard}"),
                (None, 0) => format!("is due to {action}"),
                (None, ms) => {
                    format!("will {action} in {}", format_duration(ms.next_multiple_of(1000)))
                }
            }
        }
        None if record.is_out => {
            "is out, and blocks tombstone collection until it returns or is removed".into()
        }
        None if hold_left_ms > 0 => {
            format!("is on a maintenance hold for another {}", format_duration(hold_left_ms))
        }
        None if record.has_deferred_moves => "has deferred moves, which run when it returns".into(),
        None => return None,
    };
    Some(Outage {
        out: record.is_out,
        held_until_ms: if hold_left_ms > 0 { record.held_until_ms } else { 0 },
        due_in_ms: countdown.map(|it| it.due_in_ms),
        blocked_by: blocked_by.unwrap_or_default(),
        summary,
    })
}
