//! Polls the reports that an operator acts on, and compares them with the true state of the cluster.

use super::operator::connect;
use super::report::{self, Milestone, now_ms};
use super::shadow;
use super::world::{World, sleep_ms};
use crate::simulation::{index_of_name, name_of};
use kvd::simulation::Cluster;
use kvd_core::placement::layout::Mode;
use proto::v1::{
    ClusterView, GetClusterRequest, GetSafetyRequest, Level, NodeView, OpState, OpsRequest,
};
use std::sync::Arc;
use std::time::Duration;
use tests::rng::Rng;

/// The time after which the reports must reflect a failure.
const DETECTION_MS: u64 = 8000;

/// The maximum time by which a reported anti-entropy round can be later than the state that it compared.
const ROUND_MS: u64 = 10_000;

const INTERVAL_MS: usize = 2000;
const TIMEOUT: Duration = Duration::from_secs(5);

/// One round of requests to a node's admin API.
struct Poll {
    world: Arc<World>,
    via: usize,
    started_ms: u64,
}

pub(super) async fn run(world: Arc<World>, mut rng: Rng) {
    while world.is_running() {
        sleep_ms(rng.below(INTERVAL_MS) as u64).await;
        let via = rng.below(world.plan.cluster.members);
        let poll = Poll { world: Arc::clone(&world), via, started_ms: now_ms() };
        // A node that does not respond makes no claim.
        let _ = tokio::time::timeout(TIMEOUT, poll.run()).await;
    }
    world.wait_until_healed().await;
}

impl Poll {
    async fn run(&self) -> Option<()> {
        let mut admin = connect(self.via).await?.admin();
        let view = admin.get_cluster(GetClusterRequest::default()).await.ok()?.into_inner();
        self.check_health(&view);
        self.check_lag(&view);

        let safety = admin.get_safety(GetSafetyRequest::default()).await.ok()?.into_inner();
        let cluster = self.cluster()?;
        if cluster.history.is_settled() && safety.layout?.depth == cluster.layout.depth() {
            for node in safety.nodes.iter().filter(|node| node.safe && !node.down) {
                self.check_safe_to_stop(&cluster, index_of_name(&node.node).unwrap());
            }
        }

        let operations = admin.ops(OpsRequest::default()).await.ok()?.into_inner().ops;
        let epoch = self.cluster()?.layout.depth();
        let latest = operations
            .iter()
            .find(|op| op.layout.as_ref().is_some_and(|layout| layout.depth == epoch))?;
        // An operation that moves no data can complete before an earlier one.
        let is_any_running = operations.iter().any(|op| op.state() == OpState::Running);
        if latest.state() == OpState::Done && !latest.provisional && !is_any_running {
            if let Some(key) = shadow::lock().find_unmoved_write(self.via, self.started_ms) {
                self.fail(format!("{:?} as done, but a read quorum lacks {key:?}", latest.lines));
            }
            Milestone::OperationVerified.reach();
        }
        Some(())
    }

    /// A member that is not running, reachable and complete is unhealthy, and so is the cluster. An
    /// isolated node attributes its isolation to the other side, and can still reach its own side.
    fn check_health(&self, view: &ClusterView) {
        let is_ok = view.verdict.as_ref().is_some_and(|verdict| verdict.level() == Level::Ok);
        let is_isolated = self.world.state().nodes[self.via].is_unreachable;
        let is_shown_healthy = |node: &&NodeView| {
            is_ok || (node.level() == Level::Ok && node.name != view.viewpoint && !is_isolated)
        };
        for node in view.nodes.iter().filter(is_shown_healthy) {
            let state = self.world.state().nodes[index_of_name(&node.name).unwrap()].clone();
            // The state is sampled, and a recovery can have completed since the last sample.
            let is_recovering =
                state.running.is_none_or(|node| !node.read_eligibility.is_eligible());
            let is_impaired = state.is_unreachable || is_recovering;
            if is_impaired && self.is_detectable(state.impaired_since_ms) {
                self.fail(format!(
                    "{} as healthy, but it has been impaired since {:?} ms",
                    node.name, state.impaired_since_ms
                ));
            }
        }
    }

    /// A node that was verified to be in sync has the writes that its peers had before that.
    fn check_lag(&self, view: &ClusterView) {
        if self.world.plan.has_wrong_clock() || self.world.state().last_rebalance_ms().is_some() {
            return;
        }
        for node in &view.nodes {
            let Some(lag) = node.lag.as_ref().filter(|lag| lag.differing == 0) else { continue };
            let Some(at_ms) = lag.checked_at_ms.checked_sub(self.world.start_unix_ms + ROUND_MS)
            else {
                continue;
            };
            if let Some(key) =
                shadow::lock().find_missing_write(index_of_name(&node.name).unwrap(), at_ms)
            {
                self.fail(format!(
                    "that {} was in sync after {at_ms} ms, but it lacks {key:?}",
                    node.name
                ));
            }
            Milestone::LagVerified.reach();
        }
    }

    /// A node is safe to stop if each of its partitions has both quorums without it.
    fn check_safe_to_stop(&self, cluster: &Cluster, stopped: usize) {
        let (state, uid) = (self.world.state(), self.world.uids[stopped]);
        let is_down = |node: usize| self.is_detectable(state.nodes[node].down_since_ms);
        if is_down(stopped) || !(0..state.nodes.len()).any(is_down) {
            return;
        }
        for keyspace in
            cluster.layout.keyspaces().values().filter(|keyspace| keyspace.mode != Mode::Sloppy)
        {
            for partition in cluster.history.partitions_of(uid, keyspace.id()) {
                let config = cluster.history.partition_configs(keyspace.id(), partition).remove(0);
                let group = config.group_of(uid).unwrap();
                let others = group.members.iter().map(|member| self.world.index_of(*member));
                let running = others.filter(|other| *other != stopped && !is_down(*other)).count();
                if running < group.r().max(group.w()).into() {
                    let (name, keyspace) = (name_of(stopped), &keyspace.name);
                    self.fail(format!(
                        "{name} as safe to stop, which would leave {running} replicas of {keyspace}"
                    ));
                }
            }
        }
    }

    fn is_detectable(&self, since_ms: Option<u64>) -> bool {
        since_ms.is_some_and(|since_ms| since_ms + DETECTION_MS < self.started_ms)
    }

    fn cluster(&self) -> Option<Arc<Cluster>> {
        self.world.state().nodes[self.via].running.as_ref()?.cluster().ok()
    }

    fn fail(&self, claim: String) -> ! {
        report::fail("true reports", format!("{} reports {claim}", name_of(self.via)))
    }
}
