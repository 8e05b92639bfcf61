//! The store's operations for linearizable keyspaces.

use super::job::{Completion, Job, PaxosResult};
use super::store::Store;
use kvd_core::key::Key;
use kvd_core::paxos::{AcceptorRequest, LostRegister};
use kvd_runtime::panics::enter_fail_stop;
use tokio::sync::oneshot;

impl Store {
    /// Submits a Paxos prepare or accept request to the local replica of a linearizable key.
    ///
    /// Returns two completions. The first yields the key's previous Paxos state, or the reason why
    /// the request was rejected. The second resolves when the change is durable.
    pub fn apply_paxos_request(
        &self,
        key: Key,
        request: AcceptorRequest,
    ) -> (Completion<PaxosResult>, Completion<()>) {
        self.apply_paxos_request_with(key, request, LostRegister::Reject)
    }

    /// Like [`Self::apply_paxos_request`], but `if_lost` applies if nothing of the local record is left.
    pub fn apply_paxos_request_with(
        &self,
        key: Key,
        request: AcceptorRequest,
        if_lost: LostRegister,
    ) -> (Completion<PaxosResult>, Completion<()>) {
        let _fail_stop = enter_fail_stop();
        let (decided, when_decided) = oneshot::channel();
        let bytes = match &request {
            AcceptorRequest::Promise(_) => 0,
            AcceptorRequest::Accept { register, .. } => register.object().encoded_len(),
        };
        let read = self.inner.read_early(&key);
        (
            when_decided,
            self.inner.submit(Job::Paxos { key, read, request, if_lost, decided }, bytes),
        )
    }

    /// Returns an upper bound on the timestamp of every ballot that this node has promised,
    /// including promises adopted from other nodes.
    pub fn max_promised_time(&self) -> u64 {
        let _fail_stop = enter_fail_stop();
        let ballots = self.inner.ballots.lock();
        ballots.max_promised.max(ballots.floor)
    }

    /// Returns an upper bound on the ballot timestamp of any garbage-collected tombstone of `key`.
    pub fn max_collected_ballot_time(&self, key: &Key) -> u64 {
        self.inner.ballots.lock().max_collected_time(key)
    }

    /// Raises the ballot floor so that this node rejects all ballots with a timestamp at or below
    /// `through`.
    pub fn raise_ballot_floor(&self, through: u64) -> Completion<()> {
        self.inner.submit(Job::RaiseBallotFloor { through }, 0)
    }
}
