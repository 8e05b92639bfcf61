//! Queues each keyspace's large writes at a [`WriteGate`].

use super::flows::Flow;
use super::slow;
use crate::errors::{self, Failure};
use kvd_core::admission::write_gate::{self, Grant, WriteGate};
use kvd_runtime::sync::{Mutex, MutexGuard};
use kvd_runtime::{clock, threads};
use std::collections::BTreeMap;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

/// The gates of the keyspaces that have large writes in flight. The limit on in-flight requests bounds
/// their number and their length.
pub struct LargeWrites {
    cpus: usize,
    state: Mutex<State>,
}

type Gate = WriteGate<oneshot::Sender<Grant>>;

struct State {
    gates: BTreeMap<u64, Gate>,
    bytes_max: usize,
    ticks: u64,
}

/// A write's position at its gate, which is released on drop.
pub struct WritePermit<'a> {
    owner: &'a LargeWrites,
    flow: Flow,
    admitted: oneshot::Receiver<Grant>,
    grant: Option<Grant>,
}

impl LargeWrites {
    pub(super) fn new() -> Self {
        let cpus = threads::parallelism();
        let state =
            State { gates: BTreeMap::new(), bytes_max: write_gate::bytes_max(cpus, 0), ticks: 0 };
        Self { cpus, state: Mutex::new(state) }
    }

    /// Waits until a write of `bytes` bytes may start. Fails if that would leave less than a quarter of the
    /// time until `deadline`, because the write could then time out with an unknown outcome.
    pub async fn acquire(
        &self,
        flow: Flow,
        bytes: usize,
        deadline: Instant,
    ) -> Result<WritePermit<'_>, Failure> {
        let (started, (sender, admitted)) = (clock::now(), oneshot::channel());
        self.update(flow, |gate| gate.push(flow.client, bytes, sender));
        let mut permit = WritePermit { owner: self, flow, admitted, grant: None };
        let until = started + deadline.saturating_duration_since(started) * 3 / 4;
        permit.grant = timeout_at(until, &mut permit.admitted).await.ok().and_then(Result::ok);
        slow::record_queue_wait(started.elapsed());
        match permit.grant {
            Some(_) => Ok(permit),
            None => Err(errors::node_overloaded(
                "the write timed out in its keyspace's queue of large writes",
            )),
        }
    }

    /// Expires old grants, and adapts the limit to the longest network round trip.
    pub(super) fn tick(&self, round_trip_ms: u64) {
        let State { gates, bytes_max, ticks } = &mut *self.lock();
        (*bytes_max, *ticks) = (write_gate::bytes_max(self.cpus, round_trip_ms), *ticks + 1);
        gates.retain(|_, gate| {
            gate.tick();
            gate.retain(|sender| !sender.is_closed());
            admit_waiting(gate, *bytes_max);
            !gate.is_idle()
        });
    }

    fn update(&self, flow: Flow, change: impl FnOnce(&mut Gate)) {
        let State { gates, bytes_max, ticks } = &mut *self.lock();
        let gate = gates.entry(flow.keyspace.0).or_insert_with(|| Gate::new(*ticks));
        change(gate);
        admit_waiting(gate, *bytes_max);
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

fn admit_waiting(gate: &mut Gate, bytes_max: usize) {
    while let Some((grant, sender)) = gate.admit(bytes_max) {
        if sender.send(grant).is_err() {
            gate.release(grant);
        }
    }
}

impl Drop for WritePermit<'_> {
    fn drop(&mut self) {
        // A grant can arrive after the write has stopped waiting.
        self.admitted.close();
        if let Some(grant) = self.grant.or_else(|| self.admitted.try_recv().ok()) {
            self.owner.update(self.flow, |gate| gate.release(grant));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::future::try_join_all;
    use proto::v1::Outcome;
    use std::time::Duration;

    #[tokio::test(start_paused = true)]
    async fn full_gate_rejects_only_its_own_keyspace() {
        let writes = LargeWrites::new();
        let acquire = |keyspace| {
            writes.acquire(Flow::new(keyspace, 1), 1 << 30, clock::now() + Duration::from_secs(1))
        };
        let mut held = try_join_all(["a"; 4].map(acquire)).await.unwrap();
        assert_eq!(acquire("a").await.err().unwrap().outcome(), Outcome::NotApplied);
        assert!(acquire("b").await.is_ok());
        let (next, ()) = tokio::join!(acquire("a"), async { drop(held.pop()) });
        drop((next.unwrap(), held));
        writes.tick(0);
        assert!(writes.lock().gates.is_empty());
    }
}
