//! The shared state of this node: its identity, its store and its view of the cluster. The other
//! modules of this crate build on it.

mod call_faults;
pub mod call_flow;
pub mod clock_monitor;
mod cluster;
pub mod damaged_keys;
pub mod data_loss;
pub(crate) mod decisions;
pub mod delta_bases;
mod duplicates;
pub mod events;
pub mod features;
pub mod fence;
pub mod heartbeat;
mod identity;
mod invitations;
pub mod lane;
mod latency;
mod leases;
mod legacy;
pub mod liveness;
mod loss;
pub mod lost_keys;
mod paxos;
pub mod peer;
mod predecessor;
pub mod presence;
mod process;
pub mod proposals;
pub mod quotas;
mod read_eligibility;
pub mod rejoin;
pub mod resolver;
pub mod script_locks;
mod security;
pub mod status;
pub mod survey;
pub mod vitals;
pub mod wire;

pub use cluster::{Cluster, KnownLayouts, Layouts, Locality, SplitPeer};
pub(crate) use cluster::{Sighting, Voter};
pub use identity::Identity;
pub use loss::LatestLoss;
pub use paxos::PaxosState;
pub use process::Process;
pub use read_eligibility::{ReadEligibility, recovered_to_wire};
pub use security::Security;
pub use status::StatusReporter;

use crate::node::events::{EventCode, EventLog};
use clock_monitor::ClockMonitor;
use data_loss::DataLossDriver;
use duplicates::Duplicates;
use features::Features;
use fence::Fence;
use futures_util::future::{BoxFuture, FutureExt};
use invitations::InvitationLimiter;
use kvd_core::id::Uid;
use kvd_core::membership::directory::MemberStatus;
use kvd_core::membership::feature::{Feature, Level};
use kvd_net::access::audit::Caller;
use kvd_net::errors::{self, Failure};
use kvd_net::listener::admission::AdmissionControl;
use kvd_net::listener::trace;
use kvd_net::stats::Stats;
use kvd_runtime::{blocking, panics};
use kvd_storage::Store;
use kvd_storage::identity::DataDirectory;
use leases::Leases;
use liveness::LivenessTable;
use peer::links::LinkPool;
use predecessor::Predecessor;
use proto::v1::{Event, Stamp};
use rejoin::Rejoin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Default timeout for client requests that do not specify one.
const DEADLINE_DEFAULT: Duration = Duration::from_secs(2);

/// The maximum timeout that a request can specify.
const DEADLINE_MAX: Duration = Duration::from_secs(60);

/// The state of one node, which is either a cluster member or an uninitialized (blank) node that is
/// waiting to join a cluster.
pub struct Node {
    /// The node's UID, generated when its data directory was created.
    pub uid: Uid,
    /// The address that the node advertises to its peers.
    pub address: String,
    /// The address that the node advertises to Redis Sentinel clients, if it has a Redis port.
    pub redis_address: OnceLock<String>,
    /// The node's data directory and its startup record (startup count and incarnation).
    pub identity: Identity,
    /// The ID and the uptime of the current process.
    pub process: Process,
    /// The processes that run on copies of members' data directories.
    pub duplicates: Duplicates,
    /// The lost member that this node must replace, if the node is blank.
    pub(crate) predecessor: Predecessor,

    /// The local storage engine.
    pub store: Store,
    /// The state of this node's recovery from a data loss.
    pub data_loss: DataLossDriver,
    /// Tracks whether this node's replicas count toward read quorums.
    pub read_eligibility: ReadEligibility,
    /// The record of this node's latest data loss.
    pub latest_loss: LatestLoss,
    /// The keys whose values are lost on every replica.
    pub lost_keys: lost_keys::LostKeys,
    /// The keys whose local copies were found corrupt.
    pub damaged_keys: damaged_keys::DamagedKeys,
    /// The proposer and acceptor state for linearizable keyspaces.
    pub paxos: PaxosState,

    /// The current snapshot of the cluster and its layouts.
    pub layouts: Layouts,
    /// The protocol levels of the cluster and its members.
    pub features: Features,
    /// The links to peers.
    pub links: Arc<LinkPool>,
    /// The addresses of the members' host names.
    pub resolver: Arc<resolver::Resolver>,
    /// The liveness state of each peer, as seen by this node.
    pub liveness: LivenessTable,
    /// This node's diagnosis of its own health.
    pub vitals: Arc<vitals::OwnVitals>,
    /// The comparison of the system clock with the clocks of peers.
    pub clock: ClockMonitor,
    /// Whether this node has rejoined its cluster since it started.
    pub rejoin: Rejoin,
    /// The limits on sending the whole layout history to other nodes.
    pub(crate) invitations: InvitationLimiter,

    /// The TLS configuration, access control list and audit log.
    pub security: Security,
    /// Admission control for client requests.
    pub admission: Arc<AdmissionControl>,
    /// The state of the keyspaces' rate limits and size limits.
    pub quotas: quotas::Quotas,

    /// Statistics about client requests.
    pub stats: Arc<Stats>,
    /// The statistics that this node reports to its peers.
    pub status: StatusReporter,
    /// The log of recent events, for operators.
    pub events: EventLog,

    /// A token that stops all background tasks when cancelled.
    pub stop: CancellationToken,
    /// The runtime for peer traffic and background work.
    threads: Handle,
}

impl Node {
    /// Creates a node on `store`. The node is uninitialized until it joins a cluster or restores
    /// its persisted cluster state. Peer traffic runs on the runtime that calls this function.
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime.
    pub fn new(
        directory: DataDirectory,
        address: String,
        store: Store,
        security: Security,
        protocol_level: Level,
        lease_bytes_max: usize,
    ) -> Arc<Self> {
        let features = Features::new(protocol_level, directory.protocol_level(), &store);
        Arc::new(Self {
            uid: directory.uid(),
            address,
            redis_address: OnceLock::new(),
            data_loss: DataLossDriver::default(),
            read_eligibility: ReadEligibility::default(),
            latest_loss: LatestLoss::open(&store),
            lost_keys: Default::default(),
            damaged_keys: Default::default(),
            features,
            paxos: PaxosState::new(Leases::open(&store, directory.path().into(), lease_bytes_max)),
            process: Process::start(&directory, &store),
            identity: Identity::new(directory),
            store,
            layouts: Layouts::default(),
            links: Arc::default(),
            resolver: Arc::default(),
            invitations: InvitationLimiter::new(),
            liveness: LivenessTable::default(),
            vitals: Arc::default(),
            clock: ClockMonitor::default(),
            rejoin: Rejoin::default(),
            duplicates: Duplicates::default(),
            predecessor: Predecessor::default(),
            security,
            admission: Arc::default(),
            quotas: quotas::Quotas::default(),
            stats: Arc::default(),
            events: EventLog::default(),
            status: StatusReporter::default(),
            stop: CancellationToken::new(),
            threads: Handle::current(),
        })
    }

    /// Returns the current cluster snapshot, or an error if the node does not belong to a cluster
    /// yet.
    pub fn cluster(&self) -> Result<Arc<Cluster>, Failure> {
        let blank = || self.predecessor.error().unwrap_or_else(errors::node_not_initialized);
        self.layouts.cluster().ok_or_else(blank)
    }

    /// Returns the fence around this node's records.
    pub fn fence(&self) -> &Fence {
        &self.links.fence
    }

    /// Returns an error if the node is blank although a cluster expects a member at its address,
    /// which means that the member's data directory was lost.
    pub fn check_not_emptied(&self) -> Result<(), Failure> {
        self.predecessor.error().filter(|_| self.layouts.cluster().is_none()).map_or(Ok(()), Err)
    }

    /// Returns the node's name in the cluster, or its address if it does not belong to a cluster
    /// yet.
    pub fn name(&self) -> String {
        let name = self.layouts.cluster().map(|cluster| cluster.name_of(self.uid));
        name.unwrap_or_else(|| self.address.clone())
    }

    /// Returns the name of a member, or its UID if it is unknown.
    pub fn name_of(&self, uid: Uid) -> String {
        self.layouts.cluster().map_or_else(|| uid.to_string(), |cluster| cluster.name_of(uid))
    }

    /// Returns whether the node is leaving the cluster. A leaving node transfers its data and
    /// accepts no new hints.
    pub fn is_leaving(&self) -> bool {
        self.cluster().is_ok_and(|cluster| cluster.layout.member(self.uid).is_none())
    }

    /// Fails if a peer reports that this node was removed, and no majority is reachable to contradict it.
    /// After a forced recovery, too few members are left to confirm the removal.
    pub fn check_not_removed(&self) -> Result<(), Failure> {
        let reporters = self.layouts.removed_by();
        let is_removed = |cluster: Arc<Cluster>| {
            reporters.iter().any(|uid| cluster.layout.member(*uid).is_some())
                && !cluster.is_majority_reachable()
        };
        match !reporters.is_empty() && self.cluster().is_ok_and(is_removed) {
            true => Err(errors::node_reported_removed()),
            false => Ok(()),
        }
    }

    /// Returns whether `feature` is enabled. The check is cheap enough for the request path.
    ///
    /// A feature is never disabled again once enabled, even after a restart.
    pub fn has_feature(&self, feature: Feature) -> bool {
        feature.level() <= self.features.active_level()
    }

    /// Returns an error unless `feature` may be used. The error lists the nodes that must be
    /// upgraded.
    pub fn require_feature(&self, feature: Feature) -> Result<(), Failure> {
        match self.has_feature(feature) {
            true => Ok(()),
            false => Err(self.features.unavailable_error(&*self.cluster()?, self.uid, feature)),
        }
    }

    /// Builds the header that is attached to every message sent to the member `to`.
    pub fn build_stamp(&self, cluster: &Cluster, to: Uid) -> Stamp {
        Stamp {
            cluster_id: cluster.id.to_bytes().to_vec().into(),
            uid: self.uid.to_bytes().to_vec().into(),
            start: Some(wire::start_to_wire(self.identity.start())),
            forgot_starts: 0,
            forgot_data: false,
            layout_id: cluster.layout.id().to_bytes().to_vec().into(),
            layout_depth: cluster.layout.depth(),
            to_uid: to.to_bytes().to_vec().into(),
            history: cluster.digest,
            protocol_level: self.features.supported.0,
            active_level: self.features.active_level().0,
            uptime_ms: self.process.uptime_ms(),
            recipient_uptime_ms: 0,
            limits_fallbacks: cluster.history.holders().restricts_keys(),
            is_ordered: cluster.history.is_ordered(),
            health: self.vitals.report(cluster.peers.get(&to).map(|peer| &peer.vitals)),
            log_position: self.reported_wal_position(),
        }
    }

    /// Returns the WAL position that peers record in order to detect a rollback of this node.
    fn reported_wal_position(&self) -> u64 {
        if self.identity.is_position_pinned.load(Ordering::Acquire) {
            return self.identity.start().recovered;
        }
        self.latest_loss.offset_written(self.store.log_position())
    }

    /// Returns the conditions of this node that every member must know.
    pub fn member_status(&self) -> MemberStatus {
        MemberStatus {
            is_draining: self.admission.is_closed(),
            is_disk_full: self.admission.is_disk_full(),
            has_lost_data: !self.read_eligibility.is_eligible(),
            has_lost_keys: self.lost_keys.summary().confirmed > 0,
            is_crash_looping: self.process.is_crash_looping(),
            has_unrecovered_damage: self.store.damage().is_unrecovered(),
            uses_deleted_file: self.store.damage().uses_deleted_file(),
            is_clock_skewed: self.clock.offset_ms() != 0,
            sickness: self.vitals.health().sickness,
            conditions: self.status.own_conditions().gossiped,
            has_link_faults: false, // set by the member directory, which alone reports it
        }
    }

    /// Records an administrative action in the audit log and as an event. The call blocks on disk I/O.
    pub fn audit(
        &self,
        caller: Caller<'_>,
        action: &str,
        target: &str,
        outcome: Result<(), &tonic::Status>,
    ) {
        let description = self.security.audit.record(caller, action, target, outcome);
        let caller = caller.name_or_address();
        let text = if caller.is_empty() {
            description
        } else {
            format!("{caller} requested {description}")
        };
        let (code, level) = (EventCode::Audit.name().into(), proto::v1::Level::Ok.into());
        self.events.add_event(Event { code, level, text, caller, ..Event::default() });
    }

    /// Runs `work`, whose cost grows with the number of members. In a sparse cluster, the other tasks
    /// of the current thread are first moved elsewhere, so that the work cannot stall requests.
    pub fn offload<T>(&self, work: impl FnOnce() -> T) -> T {
        match self.layouts.cluster().is_some_and(|cluster| cluster.is_sparse) {
            true => blocking::run_in_place(work),
            false => work(),
        }
    }

    /// Spawns `task` on the runtime for peer traffic and background work. The task is cancelled
    /// when the node stops.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_boxed(Box::pin(task));
    }

    /// Spawns a boxed task. Boxing keeps the callers' futures small and avoids monomorphizing
    /// the cancellation code for each caller.
    fn spawn_boxed(&self, task: BoxFuture<'static, ()>) {
        let stop = self.stop.clone();
        trace::spawn(&self.threads, async move {
            stop.run_until_cancelled(task).await;
        });
    }

    /// Runs `work` to completion on the node's main runtime, even if the caller is cancelled. Use
    /// this method for cluster changes, because a change blocks all other changes until it
    /// finishes.
    pub fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> oneshot::Receiver<T> {
        let (sender, result) = oneshot::channel();
        trace::spawn(&self.threads, work.map(|output| drop(sender.send(output))));
        result
    }

    /// Spawns `task` on the caller's runtime, so that background work for a client request stays on
    /// the client threads. As with [`Self::spawn`], the task is cancelled when the node stops. A
    /// panic terminates only the task (see [`panics`]).
    pub fn spawn_on_current(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_on_current_boxed(Box::pin(task));
    }

    /// Like [`Self::spawn_on_current`], for a task that serves other requests than the current one too.
    pub(crate) fn spawn_untraced(&self, task: impl Future<Output = ()> + Send + 'static) {
        let stop = self.stop.clone();
        kvd_runtime::task::spawn(async move {
            stop.run_until_cancelled(panics::contain(Box::pin(task))).await;
        });
    }

    fn spawn_on_current_boxed(&self, task: BoxFuture<'static, ()>) {
        let stop = self.stop.clone();
        let task = async move {
            stop.run_until_cancelled(panics::contain(task)).await;
        };
        trace::spawn(&Handle::current(), task);
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.links.clear();
    }
}

/// Returns the deadline of a request that arrived at `since`. A `timeout_ms` of zero selects the
/// default timeout.
pub fn compute_deadline(since: Instant, timeout_ms: u32) -> Instant {
    let timeout = match timeout_ms {
        0 => DEADLINE_DEFAULT,
        ms => Duration::from_millis(ms.into()).min(DEADLINE_MAX),
    };
    since + timeout
}
