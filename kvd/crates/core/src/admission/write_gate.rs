//! Limits the bytes that one keyspace's large writes have in flight on a node.
//!
//! Writes above the limit are queued before replication. Queued writes do not delay other keyspaces,
//! are scheduled fairly among clients, and can still be rejected with a known outcome.

use super::fair_queue::{FairQueue, FlowId};

/// The bytes in flight that keep the disks and the local network busy, for each CPU of the node.
const BYTES_PER_CPU: usize = 2 << 20;

/// The additional bytes for each millisecond of the longest round trip, which fill a 2 Gbit/s link.
const BYTES_PER_ROUND_TRIP_MS: usize = 256 << 10;

/// The number of writes that are admitted regardless of their size, so that the transfer of one can
/// overlap with the commit of another.
const WRITES_MIN: usize = 4;

/// Returns the limit on the bytes in flight.
pub fn bytes_max(cpus: usize, round_trip_ms: u64) -> usize {
    cpus * BYTES_PER_CPU + round_trip_ms as usize * BYTES_PER_ROUND_TRIP_MS
}

/// The state of one keyspace. `T` represents a waiting write.
#[derive(Debug)]
pub struct WriteGate<T> {
    /// The writes in flight that were admitted since the last tick, and in the interval before that.
    in_flight: [Load; 2],
    ticks: u64,
    waiting: FairQueue<(usize, T)>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Load {
    writes: usize,
    bytes: usize,
}

/// An admitted write.
#[derive(Clone, Copy, Debug)]
pub struct Grant {
    bytes: usize,
    tick: u64,
}

impl<T> WriteGate<T> {
    /// Creates an idle gate. `ticks` is the number of ticks so far, so that the grants of an earlier gate
    /// for the keyspace remain expired.
    pub fn new(ticks: u64) -> Self {
        Self { in_flight: Default::default(), ticks, waiting: FairQueue::default() }
    }

    /// Queues a write.
    pub fn push(&mut self, client: FlowId, bytes: usize, write: T) {
        self.waiting.push(client, bytes, (bytes, write));
    }

    /// Admits the next write, if the limit allows it.
    pub fn admit(&mut self, bytes_max: usize) -> Option<(Grant, T)> {
        let [new, old] = &mut self.in_flight;
        if new.bytes + old.bytes >= bytes_max && new.writes + old.writes >= WRITES_MIN {
            return None;
        }
        let (bytes, write) = self.waiting.pop()?;
        (new.writes, new.bytes) = (new.writes + 1, new.bytes + bytes);
        Some((Grant { bytes, tick: self.ticks }, write))
    }

    /// Records that a write has completed.
    pub fn release(&mut self, grant: Grant) {
        if let Some(load) = self.in_flight.get_mut((self.ticks - grant.tick) as usize) {
            (load.writes, load.bytes) = (load.writes - 1, load.bytes - grant.bytes);
        }
    }

    /// Expires the grants that are two ticks old. Those writes probably wait for a failed replica, and must
    /// not block the writes to other partitions.
    pub fn tick(&mut self) {
        self.in_flight = [Load::default(), self.in_flight[0]];
        self.ticks += 1;
    }

    /// Removes the waiting writes for which `keep` returns false.
    pub fn retain(&mut self, keep: impl Fn(&T) -> bool) {
        self.waiting.retain(|(_, write)| keep(write));
    }

    /// Returns whether the gate can be discarded.
    pub fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.in_flight.iter().all(|it| it.writes == 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_take_turns_and_stuck_writes_expire() {
        let mut gate = WriteGate::new(0);
        let admit_all =
            |gate: &mut WriteGate<char>| Vec::from_iter(std::iter::from_fn(|| gate.admit(500)));
        (0..20).for_each(|_| gate.push(FlowId(1), 100, 'a'));
        let first = admit_all(&mut gate);
        assert_eq!(first.len(), 5);
        gate.push(FlowId(2), 100, 'b');
        first[..2].iter().for_each(|(grant, _)| gate.release(*grant));
        assert_eq!(String::from_iter(admit_all(&mut gate).iter().map(|it| it.1)), "ab");
        gate.tick();
        assert!(admit_all(&mut gate).is_empty());
        gate.tick();
        assert_eq!(admit_all(&mut gate).len(), 5);
        gate.release(first[2].0);
        assert!(admit_all(&mut gate).is_empty(), "an expired grant frees nothing");
    }
}
