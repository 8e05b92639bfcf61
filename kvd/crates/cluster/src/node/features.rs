//! Protocol level state: this node's supported level, its peers' supported levels, and the
//! cluster's active level. `membership::levels` keeps the state up to date.

use super::cluster::Cluster;
use super::legacy;
use kvd_core::id::Uid;
use kvd_core::membership::feature::{Announcement, Announcements, Feature, Level};
use kvd_net::errors::Failure;
use kvd_runtime::sync::{Mutex, MutexGuard};
use kvd_storage::Store;
use proto::v1::{ErrorCode, ErrorDetail, Outcome};
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use tokio::sync::Notify;

/// The maximum number of nodes listed in an error message.
const NAMED_MAX: usize = 16;

/// The protocol level state that determines which features a node may use.
pub struct Features {
    /// The protocol level that this node announces. It is the highest level that the build
    /// supports, capped by `--protocol-level-max`.
    pub supported: Level,
    /// Notified when the active level or a member's announced level changes, or when a peer's digest
    /// of the announcements differs from this node's.
    pub changed: Notify,
    active_level: AtomicU32,
    digest: AtomicU64,
    known: Mutex<Announcements>,
    typed_counters_since_ms: u64,
}

impl Features {
    /// Creates the protocol level state. `supported` is the highest level that this node supports,
    /// and `active` is the level persisted in its data directory.
    pub fn new(supported: Level, active: Level, store: &Store) -> Self {
        Self {
            supported,
            changed: Notify::new(),
            active_level: AtomicU32::new(active.0),
            digest: AtomicU64::new(0),
            known: Mutex::default(),
            typed_counters_since_ms: legacy::load_typed_counters_since_ms(store),
        }
    }

    /// Returns the cluster's active protocol level, as persisted on this node.
    pub fn active_level(&self) -> Level {
        Level(self.active_level.load(Ordering::Acquire))
    }

    /// Sets the in-memory active protocol level. The caller must persist the level first.
    pub fn set_active(&self, level: Level) {
        self.active_level.store(level.0, Ordering::Release);
    }

    /// Returns the time at which typed counters were enabled on this node, in Unix milliseconds. An
    /// integer value written before that time may be part of a counter.
    pub fn typed_counters_since_ms(&self) -> u64 {
        self.typed_counters_since_ms
    }

    /// Returns a digest of all protocol level announcements that this node knows of.
    pub fn digest(&self) -> u64 {
        self.digest.load(Ordering::Relaxed)
    }

    /// Records a member's protocol level announcement, unless a newer one is already recorded.
    /// Calls `save` while holding the lock, so that announcements are persisted in order.
    pub fn record(
        &self,
        member: Uid,
        announcement: Announcement,
        save: impl FnOnce(&Announcement),
    ) {
        let mut known = self.lock();
        if known.merge(member, announcement.clone()) {
            save(&announcement);
            self.changed.notify_one();
        }
    }

    /// Records a member's protocol level announcement in memory without persisting it.
    pub fn restore(&self, member: Uid, announcement: Announcement) {
        self.lock().merge(member, announcement);
    }

    /// Returns a copy of the known protocol level announcements of all members.
    pub fn announcements(&self) -> Announcements {
        self.lock().clone()
    }

    /// Returns the protocol level announcement that `peer` made since its most recent known
    /// restart, if any.
    pub fn announcement(&self, cluster: &Cluster, peer: Uid) -> Option<Announcement> {
        let last_start = cluster.peers.get(&peer)?.latest_start().map_or(0, |start| start.count);
        self.lock().current(peer, last_start).cloned()
    }

    /// Removes the announcements of former members and recomputes the cached digest.
    /// Returns the highest protocol level that all members support, and the UIDs of the
    /// removed members.
    pub fn refresh(&self, cluster: &Cluster, me: Uid) -> (Level, Vec<Uid>) {
        let lowest = self.peer_levels(cluster).map(|(_, level)| level);
        let lowest = lowest.fold(self.supported, Level::min);
        let mut known = self.lock();
        let former = known.retain(|uid| uid == me || cluster.peers.contains_key(&uid));
        self.digest.store(known.digest(), Ordering::Relaxed);
        (lowest, former)
    }

    /// Returns the error for a feature that cannot be used yet. The error lists the members that
    /// must be upgraded.
    pub fn unavailable_error(&self, cluster: &Cluster, me: Uid, feature: Feature) -> Failure {
        let needed = feature.level();
        let levels = self.peer_levels(cluster).chain([(me, self.supported)]);
        let behind: Vec<Uid> = levels.filter(|(_, it)| *it < needed).map(|(uid, _)| uid).collect();
        let message = format!("{} requires protocol level {needed}", feature.description());
        if behind.is_empty() {
            let reason =
                "every member supports that level, but the cluster has not activated it yet";
            return upgrade_required_error(
                message,
                reason.into(),
                "retry when a majority of nodes is up",
            );
        }
        let mut names = cluster.names_of(&behind);
        names.sort();
        let mut named = names[..names.len().min(NAMED_MAX)].join(", ");
        if names.len() > NAMED_MAX {
            named += &format!(" and {} more", names.len() - NAMED_MAX);
        }
        let advice = "upgrade these nodes, or raise their --protocol-level-max";
        upgrade_required_error(message, format!("it is not supported by {named}"), advice)
    }

    fn peer_levels(&self, cluster: &Cluster) -> impl Iterator<Item = (Uid, Level)> {
        cluster.peers.keys().map(move |uid| {
            (*uid, self.announcement(cluster, *uid).map_or(Level::OLDEST, |it| it.level))
        })
    }

    fn lock(&self) -> MutexGuard<'_, Announcements> {
        self.known.lock()
    }
}

/// Checks that a node is compatible with the cluster's active protocol level `active`. `supported`
/// is the highest level that the node supports, and `name` identifies the node in the error.
pub fn require_compatible_level(
    name: impl FnOnce() -> String,
    supported: Level,
    active: Level,
) -> Result<(), Failure> {
    if active.admits(supported) {
        return Ok(());
    }
    let name = name();
    Err(upgrade_required_error(
        format!("{name} must be upgraded"),
        format!("the cluster uses protocol level {active}, which {name} does not support"),
        "upgrade that node, or raise its --protocol-level-max",
    ))
}

/// Returns the error for an invitation from a cluster whose active level is below [`Level::OLDEST`].
pub fn outdated_cluster_error(active: Level) -> Failure {
    upgrade_required_error(
        "this node cannot join the cluster".into(),
        format!(
            "the cluster uses protocol level {active}, and this node requires {}",
            Level::OLDEST
        ),
        "upgrade the cluster first, or run the cluster's release on this node",
    )
}

fn upgrade_required_error(message: String, reason: String, advice: &str) -> Failure {
    Box::new(ErrorDetail {
        code: ErrorCode::UpgradeRequired.into(),
        what: message,
        why: reason,
        outcome: Outcome::NotApplied.into(),
        state: "nothing was changed".into(),
        advice: format!("{advice}\nkvctl nodes list -o wide"),
        ..ErrorDetail::default()
    })
}
