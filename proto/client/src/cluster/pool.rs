//! The bounded pool of connections to discovered nodes.
//!
//! Connections are opened in the background. A request waits only briefly for a new connection. It
//! does not wait for a node that has failed before, so an unreachable address causes no delay.

use super::link::{IDLE_AFTER, Link};
use crate::ring::Node;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use proto::client::Client;
use proto_base::backoff::{Backoff, jitter};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// How long after the start of a connection attempt requests still wait for it.
const CONNECT_WAIT: Duration = Duration::from_millis(250);

/// The time after which an unused connection to a sick node is verified, which also updates its health.
const SICK_IDLE_AFTER: Duration = Duration::from_secs(2);

/// The backoff before reconnecting to a failed node.
const RECONNECT: Backoff = Backoff::from_millis(250, 10_000);

/// Opens a verified connection to an address, or verifies an existing connection again.
pub(super) type Open<'a> =
    &'a (dyn Fn(&str, Option<Client>) -> BoxFuture<'static, Option<Client>> + Sync);

pub(super) struct Pool {
    slots: Mutex<BTreeMap<Arc<str>, Slot>>,
    slots_max: usize,
    /// Whether a wait has timed out since the last successful connection. Behind a firewall, the
    /// first request to each node would otherwise wait.
    is_slow: AtomicBool,
}

struct Slot {
    state: State,
    region: Arc<str>,
    /// The number of consecutive failures.
    failures: u32,
}

enum State {
    /// A connection attempt is in progress. The channel closes when it ends.
    Connecting(watch::Receiver<()>, Instant),
    Ready(Arc<Link>),
    /// The node is avoided until the given time.
    Down(Instant),
}

enum Checkout {
    Ready(Arc<Link>),
    /// The caller may wait for the channel to close until the given time.
    Pending(watch::Receiver<()>, Instant),
    Unavailable,
    Full,
}

impl Pool {
    pub(super) fn new(slots_max: usize) -> Arc<Self> {
        Arc::new(Self { slots: Mutex::default(), slots_max, is_slow: AtomicBool::new(false) })
    }

    /// Returns a connection to the first usable node of `nodes`, preferring healthy ones. If the pool is at its connection
    /// limit, returns a connection to another node in their region instead.
    pub(super) async fn select(
        self: &Arc<Self>,
        nodes: &[&Node],
        open: Open<'_>,
    ) -> Option<Arc<Link>> {
        let (mut is_full, mut sick) = (false, None);
        for node in nodes {
            let mut checkout = self.check_out(node, open);
            if let Checkout::Pending(done, until) = &mut checkout
                && !self.is_slow.load(Relaxed)
                && Instant::now() < *until
            {
                match timeout_at(*until, done.changed()).await {
                    Ok(_) => checkout = self.check_out(node, open),
                    Err(_) => self.is_slow.store(true, Relaxed),
                }
            }
            match checkout {
                Checkout::Ready(link) if link.should_avoid() => sick = sick.or(Some(link)),
                Checkout::Ready(link) => return Some(link),
                Checkout::Full => is_full = true,
                Checkout::Pending(..) | Checkout::Unavailable => {}
            }
        }
        let substitute =
            nodes.first().filter(|_| is_full).and_then(|it| self.select_substitute(it));
        substitute.or(sick)
    }

    /// Connects to `node`, and waits for the result of the attempt.
    pub(super) async fn connect(self: &Arc<Self>, node: &Node, open: Open<'_>) -> bool {
        if let Checkout::Pending(mut done, _) = self.check_out(node, open) {
            let _ = done.changed().await;
        }
        matches!(self.check_out(node, open), Checkout::Ready(_) | Checkout::Full)
    }

    /// Returns whether `node` is known to be unusable or sick, and starts a reconnection if one is due.
    pub(super) fn is_avoided(self: &Arc<Self>, node: &Node, open: Open<'_>) -> bool {
        match self.check_out(node, open) {
            Checkout::Ready(link) => link.should_avoid(),
            Checkout::Unavailable => true,
            Checkout::Pending(..) | Checkout::Full => false,
        }
    }

    /// Returns whether the pool has a working connection to `address`.
    pub(super) fn is_connected(&self, address: &str) -> bool {
        let is_ready = |slot: &Slot| matches!(&slot.state, State::Ready(link) if !link.is_failed());
        self.slots.lock().get(address).is_some_and(is_ready)
    }

    fn check_out(self: &Arc<Self>, node: &Node, open: Open<'_>) -> Checkout {
        let (mut slots, now) = (self.slots.lock(), Instant::now());
        let (mut idle, mut failures) = (None::<Arc<Link>>, 0);
        if let Some(slot) = slots.get_mut(&node.address) {
            match &slot.state {
                State::Ready(link) if link.is_failed() => {
                    // A draining node accepts connections, so the backoff is reset only after a
                    // long-lived connection.
                    if link.age() > RECONNECT.max {
                        slot.failures = 0;
                    }
                    slot.record_failure();
                    return Checkout::Unavailable;
                }
                State::Ready(link) if link.is_sick() && link.idle_time() >= SICK_IDLE_AFTER => {
                    // Counting this as a failure keeps requests from waiting for the verification.
                    (idle, failures) = (Some(Arc::clone(link)), slot.failures.max(1));
                }
                State::Ready(link) if link.is_verified() => {
                    return Checkout::Ready(Arc::clone(link));
                }
                State::Ready(link) => idle = Some(Arc::clone(link)),
                State::Connecting(done, until) if slot.failures == 0 => {
                    return Checkout::Pending(done.clone(), *until);
                }
                State::Down(until) if *until <= now => failures = slot.failures,
                State::Connecting(..) | State::Down(_) => return Checkout::Unavailable,
            }
        } else if slots.len() >= self.slots_max {
            // Evicting a busy connection would make a large cluster cost a handshake per request.
            let unused = slots.iter().find(|(_, slot)| slot.is_evictable(now));
            let Some(address) = unused.map(|(address, _)| Arc::clone(address)) else {
                return Checkout::Full;
            };
            slots.remove(&address);
        }
        let ((sender, done), until) = (watch::channel(()), now + CONNECT_WAIT);
        let (state, region) = (State::Connecting(done.clone(), until), Arc::clone(&node.region));
        slots.insert(Arc::clone(&node.address), Slot { state, region, failures });
        drop(slots);
        let (pool, address) = (Arc::clone(self), Arc::clone(&node.address));
        let opening = open(&address, idle.as_ref().map(|link| link.client().clone()));
        tokio::spawn(async move {
            pool.finish_connecting(&address, opening.await, idle);
            drop(sender);
        });
        if failures == 0 { Checkout::Pending(done, until) } else { Checkout::Unavailable }
    }

    fn finish_connecting(&self, address: &str, client: Option<Client>, idle: Option<Arc<Link>>) {
        let mut slots = self.slots.lock();
        let Some(slot) = slots.get_mut(address) else { return };
        match client {
            Some(client) => {
                // An idle link is kept, so that new watches share its watch connections.
                let link = idle.unwrap_or_else(|| Link::new(client, true));
                link.record_verification();
                slot.state = State::Ready(link);
                self.is_slow.store(false, Relaxed);
            }
            None => slot.record_failure(),
        }
    }

    /// Returns a random open connection in the region of `node`, so that the seed does not have to
    /// forward all requests while the pool is at its connection limit.
    fn select_substitute(&self, node: &Node) -> Option<Arc<Link>> {
        let slots = self.slots.lock();
        let local = slots.values().filter(|slot| slot.region == node.region);
        let links = Vec::from_iter(local.filter_map(|slot| match &slot.state {
            State::Ready(link) if link.is_failed() || link.is_sick() => None,
            State::Ready(link) if link.is_verified() => Some(link),
            _ => None,
        }));
        let index = (crate::random::number() as usize).checked_rem(links.len())?;
        Some(Arc::clone(links[index]))
    }
}

impl Slot {
    fn record_failure(&mut self) {
        let delay = RECONNECT.delay(self.failures);
        self.state = State::Down(Instant::now() + jitter(delay, crate::random::number()));
        self.failures = self.failures.saturating_add(1);
    }

    fn is_evictable(&self, now: Instant) -> bool {
        match &self.state {
            State::Connecting(..) => false,
            State::Ready(link) => link.idle_time() >= IDLE_AFTER,
            State::Down(until) => *until + IDLE_AFTER <= now,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use std::sync::atomic::AtomicUsize;

    fn make_node(number: usize) -> Node {
        Node { address: number.to_string().into(), region: "".into() }
    }

    #[tokio::test(start_paused = true)]
    async fn thousands_of_silent_addresses_cost_one_wait_and_few_sockets() {
        let (pool, start, opened) = (Pool::new(16), Instant::now(), AtomicUsize::new(0));
        let open = |_: &str, _| {
            opened.fetch_add(1, Relaxed);
            std::future::pending().boxed()
        };
        for number in 0..4_000 {
            assert!(pool.select(&[&make_node(number)], &open).await.is_none());
        }
        assert_eq!((start.elapsed(), opened.into_inner()), (CONNECT_WAIT, 16));
    }

    #[tokio::test(start_paused = true)]
    async fn failed_node_is_tried_again_after_a_delay() {
        let (pool, node, opened) = (Pool::new(16), make_node(0), AtomicUsize::new(0));
        let open = |_: &str, _| {
            opened.fetch_add(1, Relaxed);
            std::future::ready(None).boxed()
        };
        for expected in [1, 2] {
            for _ in 0..10 {
                assert!(pool.select(&[&node], &open).await.is_none());
            }
            assert!(pool.is_avoided(&node, &open));
            assert_eq!(opened.load(Relaxed), expected);
            tokio::time::sleep(RECONNECT.first).await;
        }
    }
}
