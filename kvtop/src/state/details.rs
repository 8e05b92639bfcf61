//! On-demand cluster data, such as partition status, anti-entropy status, the layout and
//! operations. This data is not part of the periodic cluster samples, and is fetched only while a
//! view needs it.

use super::{Cluster, Lag, Millis, Operations, PageQuery, QuorumOptions, Ring};
use proto::v1::{
    GetHistoryRequest, KeyspaceUsage, KeyspaceUsageReply, NodeSafety, PairView, PartitionView,
    PartitionsReply, RepairReply, SafetyReply, TrafficReply,
};
use std::collections::BTreeMap;
use std::mem::replace;

/// The age, in milliseconds, after which a cached response is considered stale and is no longer
/// shown.
const AGE_MAX: Millis = 10_000;

/// The equivalent of [`AGE_MAX`] for a sparse cluster, which is polled less often.
const SPARSE_AGE_MAX: Millis = 90_000;

/// A selection of the additional data to poll for a view, beyond the periodic cluster samples.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DetailQuery {
    pub partitions: bool,
    pub repair: bool,
    pub layout: bool,
    pub ops: bool,
    pub safety: bool,
    pub events: bool,
    pub usage: bool,
    pub traffic: bool,
    /// The keyspace for which to evaluate alternative quorum settings.
    pub keyspace: Option<String>,
    /// Whether the query is meant for a sparse cluster.
    pub sparse: bool,
    /// Whether the cluster is so large that it must be polled less often.
    pub is_paced: bool,
    /// See [`Cluster::health_changes`].
    pub health_changes: u64,
    /// The nodes to sample. If the page names a node, only that node's partitions are requested.
    pub page: PageQuery,
    pub history: HistoryQuery,
}

/// The parts of the nodes' history that the dashboard needs. Each is fetched once whenever it changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HistoryQuery {
    /// The samples for the charts.
    pub window: Option<GetHistoryRequest>,
    /// The past state that the user is waiting for.
    pub moment: Option<GetHistoryRequest>,
}

impl DetailQuery {
    /// Returns whether the query requests any additional data.
    pub fn is_any_requested(&self) -> bool {
        *self
            != Self {
                sparse: self.sparse,
                is_paced: self.is_paced,
                health_changes: self.health_changes,
                page: self.page.clone(),
                history: self.history.clone(),
                ..Self::default()
            }
    }

    /// Removes the requests that `fetched` lists, and adds the remaining ones to `fetched`.
    pub fn skip_fetched(&mut self, fetched: &mut Self) {
        if self.partitions && self.page != fetched.page {
            fetched.partitions = false;
            fetched.page.clone_from(&self.page);
        }
        fetched.safety &=
            replace(&mut fetched.health_changes, self.health_changes) == self.health_changes;
        for (is_due, is_fetched) in [
            (&mut self.partitions, &mut fetched.partitions),
            (&mut self.repair, &mut fetched.repair),
            (&mut self.layout, &mut fetched.layout),
            (&mut self.ops, &mut fetched.ops),
            (&mut self.safety, &mut fetched.safety),
            (&mut self.events, &mut fetched.events),
            (&mut self.usage, &mut fetched.usage),
            (&mut self.traffic, &mut fetched.traffic),
        ] {
            *is_due = *is_due && !replace(is_fetched, true);
        }
        if self.keyspace == fetched.keyspace {
            self.keyspace = None;
        } else if self.keyspace.is_some() {
            fetched.keyspace.clone_from(&self.keyspace);
        }
    }
}

/// The latest response for each kind of on-demand data, with the time at which it was received.
#[derive(Clone, Debug, Default)]
pub(super) struct Details {
    /// The partitions, with the worst replica lag of each.
    pub(super) partitions: Option<((PartitionsReply, Vec<Lag>), Millis)>,
    pub(super) repair: Option<(RepairReply, Millis)>,
    /// The placement tables, starting with that of the keyspace "default".
    pub(super) rings: Vec<Ring>,
    traffic: Option<(TrafficReply, Millis)>,
    pub(super) moves: Option<(Operations, Millis)>,
    pub(super) quorum_options: Option<(QuorumOptions, Millis)>,
    /// The usage of each keyspace, keyed by name.
    usage: Option<(BTreeMap<String, KeyspaceUsage>, Millis)>,
    /// Whether each node is safe to stop, keyed by node name.
    pub(super) safety: Option<(BTreeMap<String, NodeSafety>, Millis)>,
}

impl Cluster {
    /// Returns the text that stands for data that the state lacks, such as `the layout`.
    pub fn describe_missing(&self, data: &str) -> String {
        if self.recorded.is_some() {
            "? not recorded".into()
        } else {
            format!("? waiting for {data}")
        }
    }

    /// Stores the replica status of all partitions.
    pub fn set_partitions(&mut self, reply: PartitionsReply, now: Millis) {
        // Compute the lags once per response. A large cluster has 100,000 replicas, too many to
        // scan in every frame.
        let lags = compute_worst_lags(&reply, reply.observed_at_ms);
        self.details.partitions = Some(((reply, lags), now));
    }

    /// Stores the sources of load.
    pub fn set_traffic(&mut self, reply: TrafficReply, now: Millis) {
        self.details.traffic = Some((reply, now));
    }

    /// Returns the sources of load, unless they are missing or stale.
    pub fn traffic(&self, now: Millis) -> Option<&TrafficReply> {
        self.if_fresh(self.details.traffic.as_ref(), now)
    }

    /// Stores the anti-entropy status.
    pub fn set_repair(&mut self, reply: RepairReply, now: Millis) {
        self.details.repair = Some((reply, now));
    }

    /// Stores the size and request rates of each keyspace.
    pub fn set_usage(&mut self, reply: KeyspaceUsageReply, now: Millis) {
        let keyspaces = reply.keyspaces.into_iter().map(|it| (it.name.clone(), it)).collect();
        self.details.usage = Some((keyspaces, now));
    }

    /// Returns the size and request rates of the named keyspace, unless they are missing or stale.
    pub fn keyspace_usage(&self, name: &str, now: Millis) -> Option<&KeyspaceUsage> {
        self.if_fresh(self.details.usage.as_ref(), now)?.get(name)
    }

    /// Stores the report of which nodes can be stopped safely.
    pub fn set_safety(&mut self, mut reply: SafetyReply, now: Millis) {
        let nodes = self.nodes.iter().map(|node| &node.view);
        kvd_conditions::restrict_each_stop(&self.view, nodes, &mut reply.nodes);
        let nodes = reply.nodes.into_iter().map(|node| (node.node.clone(), node)).collect();
        self.details.safety = Some((nodes, now));
    }

    /// Returns the impact that stopping the named node would have on availability, or `None` if the
    /// data is missing or stale.
    pub fn stop_safety(&self, name: &str, now: Millis) -> Option<&NodeSafety> {
        self.if_fresh(self.details.safety.as_ref(), now)?.get(name)
    }

    /// Returns whether kvtop has an up-to-date stop-safety report, which lists the nodes that can
    /// be stopped safely.
    pub fn has_stop_safety(&self, now: Millis) -> bool {
        self.if_fresh(self.details.safety.as_ref(), now).is_some()
    }

    /// Returns the replica status of all partitions, unless it is missing or stale.
    pub fn partitions(&self, now: Millis) -> Option<&PartitionsReply> {
        self.if_fresh(self.details.partitions.as_ref(), now).map(|(reply, _)| reply)
    }

    /// Returns the worst replica lag of each partition, in ring order, or `None` if the data is
    /// missing or stale.
    pub fn partition_lags(&self, now: Millis) -> Option<&[Lag]> {
        self.if_fresh(self.details.partitions.as_ref(), now).map(|(_, lags)| lags.as_slice())
    }

    /// Returns the anti-entropy status, unless it is missing or stale.
    pub fn repair_status(&self, now: Millis) -> Option<&RepairReply> {
        self.if_fresh(self.details.repair.as_ref(), now)
    }

    /// Returns a fresh replica status that covers the partitions of `node`. In a sparse cluster,
    /// the latest response may be for another node.
    pub fn partitions_covering(&self, node: &str, now: Millis) -> Option<&PartitionsReply> {
        let holds = |it: &PartitionView| it.replicas.iter().any(|replica| replica.node == node);
        self.partitions(now).filter(|reply| !self.view.sparse || reply.partitions.iter().all(holds))
    }

    pub(super) fn if_fresh<'a, T>(
        &self,
        response: Option<&'a (T, Millis)>,
        now: Millis,
    ) -> Option<&'a T> {
        let age_max = if self.view.sparse { SPARSE_AGE_MAX } else { AGE_MAX };
        response.filter(|(_, at)| now.saturating_sub(*at) <= age_max).map(|(response, _)| response)
    }
}

/// Finds the partition's most lagging replica. Returns its lag and the name of its node.
pub fn find_worst_replica_lag(partition: &PartitionView, now: Millis) -> Option<(Lag, &str)> {
    let lags = partition.replicas.iter().map(|it| (Lag::from_replica(it), it.node.as_str()));
    lags.max_by_key(|(lag, _)| lag.rank(now))
}

/// Computes a histogram of the live replicas that would remain if `node` stopped. Only partitions
/// that `node` replicates are counted. Element `i` is the number of those partitions with `i` live
/// replicas on other nodes. The length of the result equals the replication factor.
pub fn count_by_other_live_replicas(reply: &PartitionsReply, node: &str) -> Vec<usize> {
    let mut count = vec![0; (reply.n as usize).clamp(1, 255)];
    for partition in &reply.partitions {
        if !partition.replicas.iter().any(|replica| replica.node == node) {
            continue;
        }
        let others = partition.replicas.iter().filter(|replica| replica.node != node);
        let live = others.filter(|replica| replica.state() == proto::v1::NodeState::Up).count();
        let most = count.len() - 1;
        count[live.min(most)] += 1;
    }
    count
}

/// Returns, in ring order, the partitions that would drop below quorum if `node` stopped. `quorum`
/// is the required number of live replicas.
pub fn partitions_below_quorum_if_stopped(
    reply: &PartitionsReply,
    node: &str,
    quorum: usize,
) -> Vec<u32> {
    let is_below_quorum = |partition: &&PartitionView| {
        let holds = partition.replicas.iter().any(|replica| replica.node == node);
        let others = partition.replicas.iter().filter(|replica| replica.node != node);
        holds && others.filter(|it| it.state() == proto::v1::NodeState::Up).count() < quorum
    };
    reply.partitions.iter().filter(is_below_quorum).map(|partition| partition.partition).collect()
}

/// A summary of the anti-entropy rounds of all nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RepairSummary {
    /// The node pairs that are currently running an anti-entropy round. Each pair is listed once.
    pub running: Vec<(String, String)>,
    /// Number of keys repaired in each node pair's most recent anti-entropy round, summed over all
    /// pairs.
    pub repaired_last: u64,
    pub repaired: u64,
    /// Number of completed anti-entropy rounds, summed over all node pairs.
    pub completed: u64,
    /// The first anti-entropy failure, if any, as a (source, error message) pair. The source is the
    /// name of an unreachable node, or of a node pair whose round failed.
    pub failed: Option<(String, String)>,
}

impl RepairSummary {
    /// Summarizes an anti-entropy status reply.
    pub fn from_reply(reply: &RepairReply) -> Self {
        let mut all = Self::default();
        for view in &reply.nodes {
            if !view.error.is_empty() {
                all.failed.get_or_insert_with(|| (view.node.clone(), view.error.clone()));
            }
            for pair in &view.pairs {
                all.add_pair(&view.node, pair);
            }
        }
        all
    }

    fn add_pair(&mut self, node: &str, pair: &PairView) {
        let two = match node <= pair.peer.as_str() {
            true => (node.to_owned(), pair.peer.clone()),
            false => (pair.peer.clone(), node.to_owned()),
        };
        if pair.running && !self.running.contains(&two) {
            self.running.push(two);
        } else if !pair.error.is_empty() {
            let pair_name = format!("{node} with {}", pair.peer);
            self.failed.get_or_insert_with(|| (pair_name, pair.error.clone()));
        }
        self.repaired_last = self.repaired_last.saturating_add(pair.repaired_last);
        self.repaired = self.repaired.saturating_add(pair.repaired);
        self.completed = self.completed.saturating_add(pair.rounds);
    }
}

/// Computes the worst replica lag of each partition, in ring order.
pub fn compute_worst_lags(reply: &PartitionsReply, now: Millis) -> Vec<Lag> {
    let lag =
        |partition| find_worst_replica_lag(partition, now).map_or(Lag::Unknown, |(lag, _)| lag);
    reply.partitions.iter().map(lag).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::{NodeState, RepairView, ReplicaView};

    #[test]
    fn only_replicas_on_other_live_nodes_are_counted() {
        let replica = |node: &str, state: NodeState| ReplicaView {
            node: node.into(),
            state: state.into(),
            ..Default::default()
        };
        let partition = |states: [NodeState; 3]| PartitionView {
            replicas: ["n1", "n2", "n3"].iter().zip(states).map(|(n, s)| replica(n, s)).collect(),
            ..Default::default()
        };
        let (up, down) = (NodeState::Up, NodeState::Down);
        let partitions = vec![partition([down, up, up]), partition([up, up, down])];
        let reply = PartitionsReply { n: 3, partitions, ..Default::default() };
        assert_eq!(count_by_other_live_replicas(&reply, "n1"), [0, 1, 1]);
        assert_eq!(count_by_other_live_replicas(&reply, "n9"), [0, 0, 0]);
    }

    #[test]
    fn round_reported_by_both_nodes_is_counted_once() {
        let pair = |peer: &str| PairView {
            peer: peer.into(),
            running: true,
            repaired: 4,
            repaired_last: 1,
            ..Default::default()
        };
        let view = |node: &str, peer: &str| RepairView {
            node: node.into(),
            pairs: vec![pair(peer)],
            ..Default::default()
        };
        let lost = RepairView { node: "n3".into(), error: "gone".into(), ..Default::default() };
        let reply = RepairReply { nodes: vec![view("n2", "n1"), view("n1", "n2"), lost] };
        let rounds = RepairSummary::from_reply(&reply);
        assert_eq!(rounds.running, [("n1".to_owned(), "n2".to_owned())]);
        assert_eq!((rounds.repaired, rounds.repaired_last), (8, 2));
        assert_eq!(rounds.failed, Some(("n3".into(), "gone".into())));
    }
}
