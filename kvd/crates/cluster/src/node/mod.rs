//! This node: who it is, what it holds, and the cluster as it knows it. What goes on in it is in the
//! folders beside this one, which all build on this.

mod cluster;
pub mod events;
pub mod features;
mod identity;
pub mod key_locks;
pub mod lane;
mod latency;
mod leases;
pub mod liveness;
pub mod peer;
pub mod presence;
mod read_eligibility;
mod security;
pub mod survey;
pub mod wire;

pub use cluster::{Cluster, Known, Layouts};
pub use identity::Identity;
pub use read_eligibility::Vote;
pub use security::Security;

use crate::node::events::Events;
use features::Features;
use futures_util::future::{BoxFuture, FutureExt};
use key_locks::Turns;
use kvd_core::id::Uid;
use kvd_core::membership::feature::{Feature, Level};
use kvd_net::errors::{self, Failure};
use kvd_net::listener::admission::Intake;
use kvd_net::listener::trace;
use kvd_net::stats::Stats;
use kvd_runtime::{clock, panics};
use kvd_storage::Store;
use kvd_storage::identity::Directory;
use leases::Leases;
use liveness::Opinions;
use proto::v1::{Beat, NodeStats, Stamp};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// How long a request may take when its caller does not say.
const DEADLINE_DEFAULT: Duration = Duration::from_secs(2);

/// The longest deadline a caller may ask for.
const DEADLINE_MAX: Duration = Duration::from_secs(60);

/// One node of a cluster, or a blank one that waits for a cluster.
pub struct Node {
    /// Its uid, made with its data directory.
    pub uid: Uid,
    /// Where the others reach it.
    pub address: String,
    /// Its data directory, and which start of it this is.
    pub identity: Identity,
    /// Its records.
    pub store: Store,
    /// Whether its copies count in gets.
    pub vote: Vote,
    /// The layouts it knows.
    pub layouts: Layouts,
    /// The protocol levels of the cluster and its members.
    pub features: Features,
    /// Whom it thinks up.
    pub opinions: Opinions,
    /// What secures its connections, and who may do what.
    pub security: Security,
    /// Which client requests it takes.
    pub intake: Arc<Intake>,
    /// What it counts.
    pub stats: Arc<Stats>,
    /// What it saw happen.
    pub events: Events,
    /// Whose turn it is to change a key of a linearizable keyspace.
    pub turns: Turns,
    /// Values there that end.
    pub leases: Leases,
    /// A copy was stored that this node is not to hold: it has to be given up.
    pub has_stray: AtomicBool,
    /// When it started, Unix milliseconds; and by the clock that deadlines go by.
    pub started_at_ms: u64,
    pub started: Instant,
    /// Ends every loop.
    pub stop: CancellationToken,
    /// The threads on which nodes speak to each other.
    threads: Handle,
    status: OnceLock<Box<dyn Fn() -> NodeStats + Send + Sync>>,
}

impl Node {
    /// A node on this store. It is blank until it is given a cluster. What nodes say to each other goes
    /// by the runtime this is called on.
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    pub fn new(
        directory: Directory,
        address: String,
        store: Store,
        security: Security,
        protocol_level: Level,
    ) -> Arc<Self> {
        let features = Features::new(protocol_level, directory.protocol_level());
        features.record_typed_counters(&store);
        Arc::new(Self {
            uid: directory.uid(),
            address,
            vote: Vote::of(&directory),
            features,
            identity: Identity::of(directory),
            store,
            layouts: Layouts::default(),
            opinions: Opinions::default(),
            security,
            intake: Arc::default(),
            stats: Arc::default(),
            events: Events::default(),
            turns: Turns::default(),
            leases: Leases::default(),
            has_stray: AtomicBool::new(false),
            started_at_ms: clock::now_ms(),
            started: clock::now(),
            stop: CancellationToken::new(),
            threads: Handle::current(),
            status: OnceLock::new(),
        })
    }

    /// The cluster it belongs to.
    pub fn cluster(&self) -> Result<Arc<Cluster>, Failure> {
        self.layouts.cluster().ok_or_else(errors::blank)
    }

    /// Its name in the cluster; its address while it is blank.
    pub fn name(&self) -> String {
        let name = self.layouts.cluster().map(|cluster| cluster.name_of(self.uid));
        name.unwrap_or_else(|| self.address.clone())
    }

    /// The name of a member, or its uid if there is no such.
    pub fn name_of(&self, uid: Uid) -> String {
        self.layouts.cluster().map_or_else(|| uid.to_string(), |cluster| cluster.name_of(uid))
    }

    /// Whether it is leaving the cluster, and gives away what it has: it keeps nothing new for others.
    pub fn is_leaving(&self) -> bool {
        self.cluster().is_ok_and(|cluster| cluster.layout.member(self.uid).is_none())
    }

    /// Whether `feature` may be used. Cheap enough for the request path. Once this has returned true
    /// for a feature above [`Level::UNANNOUNCED`], it always will, also after a restart.
    pub fn has_feature(&self, feature: Feature) -> bool {
        feature.level() <= self.features.usable()
    }

    /// Fails unless `feature` may be used. The error names the nodes to upgrade.
    pub fn require_feature(&self, feature: Feature) -> Result<(), Failure> {
        match self.has_feature(feature) {
            true => Ok(()),
            false => Err(self.features.refusal(&*self.cluster()?, self.uid, feature)),
        }
    }

    /// What every message to another member carries.
    pub fn stamp(&self, cluster: &Cluster, to: Uid) -> Stamp {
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
            active_level: self.features.active().0,
        }
    }

    /// What it tells the others of itself.
    pub fn status(&self) -> NodeStats {
        self.status.get().map(|status| status()).unwrap_or_default()
    }

    /// A sign of life, with that.
    pub fn beat(&self) -> Beat {
        let (stats, now_ms) = (Some(self.status()), clock::now_ms());
        Beat {
            stats,
            version: wire::version(),
            now_ms,
            protocol_level: self.features.supported.0,
            commit: proto::build::COMMIT.into(),
            announcements_digest: self.features.digest(),
        }
    }

    /// How [`Self::status`] is made: of all that goes on in the node, which this file does not know.
    pub fn set_status(&self, status: impl Fn() -> NodeStats + Send + Sync + 'static) {
        let _ = self.status.set(Box::new(status)); // once, at the start
    }

    /// Runs `task` until it ends or the node stops, on the threads of nodes.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_boxed(Box::pin(task));
    }

    /// Boxing keeps the enclosing futures small, and lets all callers share one copy of tokio's task code.
    fn spawn_boxed(&self, task: BoxFuture<'static, ()>) {
        let stop = self.stop.clone();
        trace::spawn(&self.threads, async move { stop.run_until_cancelled(task).await });
    }

    /// Runs `work` on the threads of nodes, whether anybody waits for it or not: for what is done to
    /// the cluster, and holds up others meanwhile.
    pub fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        trace::spawn(&self.threads, work.boxed())
    }

    /// As [`Self::spawn`] where the caller runs: for what a request leaves to be done behind its answer. A
    /// client's then stays on the threads of clients. A panic ends only the task: see [`panics`].
    pub fn spawn_here(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_here_boxed(Box::pin(task));
    }

    fn spawn_here_boxed(&self, task: BoxFuture<'static, ()>) {
        let stop = self.stop.clone();
        let task = async move { stop.run_until_cancelled(panics::contain(task)).await };
        trace::spawn(&Handle::current(), task);
    }
}

/// When a request that came at `since` and says `timeout_ms` (0: nothing) must be answered.
pub fn deadline(since: Instant, timeout_ms: u32) -> Instant {
    let timeout = match timeout_ms {
        0 => DEADLINE_DEFAULT,
        ms => Duration::from_millis(ms.into()).min(DEADLINE_MAX),
    };
    since + timeout
}
