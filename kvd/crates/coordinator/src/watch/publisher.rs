//! The replica side of watches. It holds the subscriptions of all nodes, including this one, and
//! notifies them of committed changes. No call waits for a change, so watches hold no call slots.

use super::wire::{self, CALL_TARGETS_MAX};
use kvd_cluster::node::{Cluster, Node};
use kvd_core::id::Uid;
use kvd_core::watch::Target;
use kvd_core::watch::subscriptions::SubscriptionTable;
use kvd_runtime::sync::{Mutex, MutexGuard};
use kvd_runtime::{backoff, clock};
use prost::Message;
use proto::v1::{
    NotifyCall, SubscribeAnswer, SubscribeCall, Subscription, SubscriptionState, answer, call,
};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// The duration of a subscription's lease. The replica stops sending notifications when the lease
/// ends.
pub(super) const LEASE: Duration = Duration::from_secs(60);

/// The timeout of a subscription or notification call, in addition to two network round trips.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// The subscriptions on this node.
pub(super) struct Publisher {
    node: Arc<Node>,
    state: Mutex<State>,
}

struct State {
    table: SubscriptionTable,
    /// The subscribers for which a task is sending notifications.
    sending: BTreeSet<Uid>,
}

impl Publisher {
    pub(super) fn new(node: &Arc<Node>, targets_max: usize) -> Arc<Self> {
        let state = State { table: SubscriptionTable::new(targets_max), sending: BTreeSet::new() };
        Arc::new(Self { node: Arc::clone(node), state: Mutex::new(state) })
    }

    /// Returns the number of keys and groups whose changes this node tracks.
    pub(super) fn target_count(&self) -> usize {
        self.lock().table.target_count()
    }

    /// Creates or renews subscriptions on `replica`, which may be this node. A lease of zero ends
    /// them. Returns `None` if the replica did not respond or does not support watches.
    pub(super) async fn subscribe_at(
        &self,
        replica: Uid,
        subscriptions: Vec<Subscription>,
        lease: Duration,
    ) -> Option<Vec<SubscriptionState>> {
        let request = SubscribeCall { subscriptions, lease_ms: lease.as_millis() as u32 };
        if replica == self.node.uid {
            return Some(self.handle_subscribe(replica, &request).states);
        }
        match self.call(replica, request.encoded_len(), call::Body::Subscribe(request)).await? {
            answer::Body::Subscribe(answer) => Some(answer.states),
            _ => None,
        }
    }

    async fn call(&self, to: Uid, bytes: usize, body: call::Body) -> Option<answer::Body> {
        let peer = Arc::clone(self.node.cluster().ok()?.peers.get(&to)?);
        peer.call(body, bytes, clock::now() + CALL_TIMEOUT + 2 * peer.round_trip()).await.ok()
    }

    pub(super) fn handle_subscribe(&self, from: Uid, request: &SubscribeCall) -> SubscribeAnswer {
        let now_ms = self.node.process.uptime_ms();
        let until_ms = now_ms + u64::from(request.lease_ms).min(LEASE.as_millis() as u64);
        let table = &mut self.lock().table;
        // The response must include every write that this replica has acknowledged.
        self.record_changes(table);
        let subscribe = |subscription: &Subscription| {
            let target = wire::target_from_wire(subscription)?;
            if request.lease_ms == 0 {
                table.unsubscribe(from, &target, now_ms);
                return None;
            }
            let since = subscription.since.map(wire::position_from_wire);
            let result = table.subscribe(from, until_ms, &target, since, clock::random_u64)?;
            if result.is_new_target {
                self.node.store.changes().watch(target.key.token());
            }
            Some(result)
        };
        let states = request.subscriptions.iter().map(subscribe).map(wire::state_to_wire);
        SubscribeAnswer { states: states.collect() }
    }

    fn record_changes(&self, table: &mut SubscriptionTable) {
        match self.node.store.changes().take() {
            Some(keys) => keys.iter().for_each(|key| table.record_change(key)),
            None => table.invalidate(|_| true),
        }
    }

    /// Starts sending the pending notifications to peers, and returns those for this node.
    pub(super) fn dispatch(self: &Arc<Self>) -> Vec<Target> {
        let State { table, sending } = &mut *self.lock();
        self.record_changes(table);
        let local = table.take_pending(self.node.uid, usize::MAX);
        for subscriber in table.pending_subscribers() {
            if sending.insert(subscriber) {
                self.node.spawn(Arc::clone(self).send_notifications(subscriber));
            }
        }
        local
    }

    /// Notifies one peer until nothing is pending for it. Changes that arrive during a call are
    /// combined in the next one.
    async fn send_notifications(self: Arc<Self>, subscriber: Uid) {
        while let Some(targets) = self.take_batch(subscriber) {
            let changed = targets.iter().map(|it| wire::subscription_to_wire(it, None)).collect();
            let request = NotifyCall { changed };
            let bytes = request.encoded_len();
            if self.call(subscriber, bytes, call::Body::Notify(request)).await.is_none() {
                self.lock().table.restore_pending(subscriber, targets);
                tokio::time::sleep(backoff::PEER_CALL).await;
            }
        }
    }

    fn take_batch(&self, subscriber: Uid) -> Option<Vec<Target>> {
        let mut state = self.lock();
        let targets = state.table.take_pending(subscriber, CALL_TARGETS_MAX);
        if targets.is_empty() {
            state.sending.remove(&subscriber);
            return None;
        }
        Some(targets)
    }

    /// Removes the subscriptions whose leases have ended.
    pub(super) fn expire_leases(&self) {
        let removed = self.lock().table.expire(self.node.process.uptime_ms());
        removed.iter().for_each(|target| self.node.store.changes().unwatch(target.key.token()));
    }

    /// Invalidates the change lists of the groups that this node no longer replicates. They miss
    /// writes from now on, and must not appear continuous if the node becomes a replica again.
    pub(super) fn invalidate_foreign_lists(&self, cluster: &Cluster) {
        self.lock().table.invalidate(|Target { key, is_group }| {
            *is_group && cluster.history.is_foreign_key(self.node.uid, key.keyspace(), key.token())
        });
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}
