//! Commits cluster changes: builds the child of the newest layout, has it decided and announces it.

use super::consensus::{self, Electorate, RoundOutcome};
use super::exchange;
use crate::node::{Cluster, Node, presence};
use bytes::Bytes;
use kvd_core::id::{LayoutId, Uid};
use kvd_core::paxos::Ballot;
use kvd_core::placement::history::{ACTIVE_LAYOUTS_MAX, History, HistoryError};
use kvd_core::placement::layout::{Change, Layout};
use kvd_net::errors::{self, Failure};
use kvd_runtime::task::boxed;
use kvd_runtime::{backoff, clock};
use std::sync::Arc;
use std::time::Duration;

/// Maximum time that a layout change waits for the number of active layouts to drop below the
/// limit.
const LAYOUT_SLOT_TIMEOUT: Duration = Duration::from_secs(5);
const LAYOUT_SLOT_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The time after which a proposer starts no further round.
const DECISION_TIMEOUT: Duration = Duration::from_secs(6);
/// The average interval between attempts to start the chain in an upgraded cluster.
const CHAIN_START_INTERVAL: Duration = Duration::from_millis(500);

/// The properties of a change that affect how it is decided.
#[derive(Clone, Copy, Default, Debug)]
pub struct CommitOptions {
    /// Whether the reachable voters may decide the change if they are not a majority.
    pub is_recovery: bool,
    /// Whether this node must not learn of a settlement in the meantime. A leaving node waits for
    /// that before it exits, so it is still running when its removal is cancelled.
    pub is_cancellation: bool,
}

/// The reason why a change was not committed.
#[derive(Debug)]
pub enum CommitError {
    /// No majority is reachable, and the change will never take effect.
    NoMajority(Failure),
    /// The change is invalid, or its outcome is unknown.
    Failed(Failure),
}

impl From<Failure> for CommitError {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}

impl From<CommitError> for Failure {
    fn from(
        (CommitError::NoMajority(failure) | CommitError::Failed(failure)): CommitError,
    ) -> Self {
        failure
    }
}

/// Commits the layout that `build_child` derives from the decided history, and pushes it to the live
/// peers. If another change is decided first, `build_child` is called again.
#[boxed]
pub async fn commit_layout(
    node: &Arc<Node>,
    options: CommitOptions,
    build_child: &(dyn Fn(&History) -> Result<Layout, Failure> + Sync),
) -> Result<LayoutId, CommitError> {
    wait_for_layout_slot(node).await?;
    let build_child = |history: &History| {
        let child = node.offload(|| build_child(history))?;
        let checked = history.check_layout_limit(&child);
        checked.map(|()| child).map_err(|error| too_many_layouts_failure(node, &error))
    };
    let id = Box::pin(decide(node, options, &build_child)).await?;
    exchange::push_to_peers(node).await;
    Ok(id)
}

async fn decide(
    node: &Arc<Node>,
    options: CommitOptions,
    build_child: &(dyn Fn(&History) -> Result<Layout, Failure> + Sync),
) -> Result<LayoutId, CommitError> {
    let _proposing = node.layouts.proposing.lock().await;
    let until = clock::now() + node.process.scale_timeout(DECISION_TIMEOUT);
    let (mut seen, mut electorate) = (Ballot::default(), Electorate::Majority);
    // The layout that some voter may have accepted.
    let mut in_doubt: Option<Layout> = None;
    loop {
        let frozen =
            if options.is_cancellation { Some(node.layouts.changing.lock().await) } else { None };
        let (cluster, started) = (node.cluster()?, clock::now());
        let parent = cluster.decided.head();
        if let Some(id) =
            in_doubt.as_ref().map(Layout::id).filter(|id| cluster.decided.contains_layout(*id))
        {
            return Ok(id);
        }
        in_doubt.take_if(|child| child.parents() != [parent.id()]);
        let child = match (&in_doubt, &electorate) {
            (Some(_), _) if started > until => return Err(errors::change_undecided().into()),
            (None, _) if started > until => {
                return Err(errors::plan_stale(
                    "concurrent changes kept this one from being decided",
                )
                .into());
            }
            (Some(child), _) => child.clone(),
            (None, Electorate::Majority) => build_child(&cluster.decided)?,
            (None, Electorate::Survivors(_)) => build_child(&cluster.decided)?
                .into_recovery()
                .map_err(|it| errors::layout_rejected(&it))?,
        };
        let own = Bytes::from(node.offload(|| child.encode_delta(parent)));
        let round = consensus::run_round(node, &cluster, &electorate, &mut seen, Some(own)).await;
        if round.has_proposed_own {
            in_doubt = Some(child);
        }
        if let Err(failure) = consensus::learn(node, &cluster, &round.outcome, frozen).await {
            return Err(
                if in_doubt.is_some() { errors::change_undecided() } else { failure }.into()
            );
        }
        match round.outcome {
            RoundOutcome::Decided(_) => continue,
            RoundOutcome::NoQuorum(_) if in_doubt.is_some() => {}
            RoundOutcome::NoQuorum(_)
                if cluster.is_connecting_to_new_member()
                    && clock::now() + DECISION_TIMEOUT / 2 < until => {}
            RoundOutcome::NoQuorum(voters) if options.is_recovery => {
                electorate = Electorate::Survivors(voters)
            }
            RoundOutcome::NoQuorum(voters) => {
                return Err(CommitError::NoMajority(no_majority_failure(&cluster, voters.len())));
            }
            RoundOutcome::Void | RoundOutcome::Preempted | RoundOutcome::Superseded(_) => {}
        }
        let backoff =
            (started.elapsed() * 3).clamp(backoff::PREEMPTED_LAYOUT, DECISION_TIMEOUT / 4);
        tokio::time::sleep(clock::jitter(backoff)).await;
    }
}

fn no_majority_failure(cluster: &Cluster, responses: usize) -> Failure {
    let voters = cluster.history.topology().majority_sample().len();
    let noun = if voters == cluster.layout.members().len() { "nodes" } else { "voting nodes" };
    let reason = match 2 * responses > voters {
        true => format!(
            "{responses} of {voters} {noun} are up, but too many of them have lost data, and with it their votes on cluster changes; all of the nodes must be up to restore those votes"
        ),
        false => format!("only {responses} of {voters} {noun} are up and reachable from this node"),
    };
    errors::plan_rejected(
        reason,
        "connect to a node on the majority side, or retry when more nodes are up",
    )
}

/// Commits the first ordered layout of a cluster that was created below protocol level 10. See [`History::is_ordered`].
#[boxed]
pub async fn start_chain(node: Arc<Node>) {
    let build_marker = |history: &History| match history.head().is_ordered() {
        true => Err(errors::plan_stale("another node has started the chain")),
        false => history
            .head()
            .with_changes(&[Change::StartChain], Vec::new(), None)
            .map_err(|it| errors::layout_rejected(&it)),
    };
    while !node.cluster().is_ok_and(|it| it.layout.is_ordered()) {
        let members = node.cluster().map_or(1, |it| it.layout.members().len() as u32);
        tokio::time::sleep(clock::jitter(CHAIN_START_INTERVAL * members.max(2))).await;
        if let Err(error) = commit_layout(&node, CommitOptions::default(), &build_marker).await {
            tracing::debug!(
                why = Failure::from(error).why,
                "did not commit the first ordered layout"
            );
        }
    }
}

/// Most transitions finish within a second, so a rapid series of changes waits instead of failing.
async fn wait_for_layout_slot(node: &Node) -> Result<(), Failure> {
    let until = clock::now() + LAYOUT_SLOT_TIMEOUT;
    let may_settle_soon = |cluster: &Cluster| {
        let active = cluster.history.placement_layout_count();
        active >= ACTIVE_LAYOUTS_MAX && find_awaited_peer(node, cluster).is_none()
    };
    while may_settle_soon(&*node.cluster()?) && clock::now() < until {
        tokio::time::sleep(LAYOUT_SLOT_POLL_INTERVAL).await;
    }
    Ok(())
}

/// Builds the error for a change that exceeds the limit on active layouts. If the earlier changes
/// are waiting for a node that is down, the error names that node.
fn too_many_layouts_failure(node: &Node, error: &HistoryError) -> Failure {
    let awaited = |cluster: Arc<Cluster>| Some(cluster.name_of(find_awaited_peer(node, &cluster)?));
    let absent = node.cluster().ok().and_then(awaited);
    match absent {
        Some(name) => errors::plan_rejected(
            format!("{error}; the earlier changes are waiting for {name}, which is unreachable"),
            &format!(
                "restart {name}; if it is permanently lost, remove it\nkvctl ops list\nkvctl nodes remove {name} --dead --dry-run"
            ),
        ),
        None => errors::plan_rejected(
            error.to_string(),
            "wait for a running operation to finish\nkvctl ops list",
        ),
    }
}

/// Returns an unreachable peer without which the newest layout cannot settle, if there is one.
fn find_awaited_peer(node: &Node, cluster: &Cluster) -> Option<Uid> {
    let absent = presence::list_unreachable_members(node, cluster);
    absent
        .iter()
        .copied()
        .find(|uid| cluster.history.settlement().find_wait_reason(*uid, &absent).is_some())
}
