//! Grants and persists restart reservations. See [`kvd_core::membership::reservation`].

use super::safety::resolve_names;
use futures_util::stream::{self, StreamExt};
use kvd_cluster::node::lane::CallError;
use kvd_cluster::node::{Cluster, Node, compute_deadline, presence};
use kvd_cluster::store_errors::store_error_to_failure;
use kvd_core::id::Uid;
use kvd_core::membership::reservation::{Grant, Reservation, TEXT_BYTES_MAX, find_grantors};
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use kvd_runtime::sync::Mutex;
use kvd_runtime::task::boxed;
use prost::Message;
use proto::v1::{
    ReservationAction, ReserveRestartReply, ReserveRestartRequest, RestartReservation, answer, call,
};
use std::sync::Arc;
use std::time::Duration;

/// The name of the node metadata entry that stores the holder.
const ENTRY: &str = "restart_reservation";

/// The interval at which an expired grant is deleted, so that a restart does not revive it.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(5);

/// The maximum number of calls in flight for one request.
const CALLS_MAX: usize = 256;

/// The restart reservation that this node has granted.
pub struct Reservations {
    node: Arc<Node>,
    /// Changes are submitted to the store under this lock, so that they are stored in order.
    grant: Mutex<Grant>,
}

impl Reservations {
    /// Loads the persisted grant. It gets a full term, because the node's downtime is unknown.
    pub fn load(node: &Arc<Node>) -> Arc<Self> {
        let mut grant = Grant::default();
        // A storage failure stops the node anyway.
        let stored = node.store.node_metadata(ENTRY).ok().flatten();
        if let Some(holder) = stored.and_then(|bytes| RestartReservation::decode(&bytes[..]).ok()) {
            let _ = grant.acquire(from_wire(holder), node.process.uptime_ms()); // has no rival
        }
        Arc::new(Self { node: Arc::clone(node), grant: Mutex::new(grant) })
    }

    /// Returns the current holder of this node's grant.
    pub fn holder(&self) -> Option<RestartReservation> {
        self.grant.lock().holder(self.node.process.uptime_ms()).cloned().map(to_wire)
    }

    /// Deletes expired grants until the node stops.
    #[boxed]
    pub async fn run(self: Arc<Self>) {
        loop {
            clock::sleep_until_tick(EXPIRY_INTERVAL).await;
            let mut grant = self.grant.lock();
            if grant.expire(self.node.process.uptime_ms()) {
                drop(self.node.store.put_node_metadata(ENTRY, Vec::new()));
            }
        }
    }

    /// Sends a client's request to every live grantor, and combines their responses.
    #[boxed]
    pub async fn handle_request(
        &self,
        mut request: ReserveRestartRequest,
    ) -> Result<ReserveRestartReply, Failure> {
        parse_reservation(&request)?;
        let cluster = self.node.cluster()?;
        let stopped = resolve_names(&cluster.history, &std::mem::take(&mut request.nodes))?;
        let grantors = self.node.offload(|| find_grantors(&cluster.history, &stopped));
        let live = &grantors & &presence::list_up_members(&self.node, &cluster);
        let calls = Vec::from_iter(live.iter().map(|uid| self.call(&cluster, *uid, &request)));
        let responses: Vec<_> = stream::iter(calls).buffered(CALLS_MAX).collect().await;
        let mut reply = ReserveRestartReply::default();
        for (name, response) in cluster.names_of(&live).into_iter().zip(responses) {
            match response {
                Ok(response) => reply.rival = reply.rival.or(response.rival),
                Err(error) => reply.failures.push(format!("{name}: {}", error.describe())),
            }
        }
        Ok(reply)
    }

    async fn call(
        &self,
        cluster: &Cluster,
        grantor: Uid,
        request: &ReserveRestartRequest,
    ) -> Result<ReserveRestartReply, CallError> {
        let Some(peer) = cluster.peers.get(&grantor) else {
            return self.handle_local_call(request).await.map_err(CallError::Refused);
        };
        let body = call::Body::ReserveRestart(request.clone());
        match peer.call(body, 0, compute_deadline(clock::now(), 0)).await? {
            answer::Body::ReserveRestart(reply) => Ok(reply),
            _ => Err(CallError::Lost("sent an unexpected response type".into())),
        }
    }

    /// Applies a request to this node's grant, and waits until the result is durable.
    #[boxed]
    pub async fn handle_local_call(
        &self,
        request: &ReserveRestartRequest,
    ) -> Result<ReserveRestartReply, Failure> {
        let reservation = parse_reservation(request)?;
        let stored = {
            let mut grant = self.grant.lock();
            let entry = if request.action() == ReservationAction::Release {
                if !grant.release(&reservation.id) {
                    return Ok(ReserveRestartReply::default());
                }
                Vec::new()
            } else {
                if let Err(rival) =
                    grant.acquire(reservation.clone(), self.node.process.uptime_ms())
                {
                    let rival = Some(to_wire(rival));
                    return Ok(ReserveRestartReply { rival, ..Default::default() });
                }
                to_wire(reservation).encode_to_vec()
            };
            self.node.store.put_node_metadata(ENTRY, entry)
        };
        let stored = stored.await.map_err(|_| errors::storage_writer_exited())?;
        stored.map_err(|error| store_error_to_failure(&error))?;
        Ok(ReserveRestartReply::default())
    }
}

fn parse_reservation(request: &ReserveRestartRequest) -> Result<Reservation, Failure> {
    let Reservation { id, description } =
        from_wire(request.reservation.clone().unwrap_or_default());
    if request.action() == ReservationAction::Unspecified
        || id.is_empty()
        || id.len().max(description.len()) > TEXT_BYTES_MAX
    {
        let reason = format!(
            "an action and an ID are required, and the ID and the description must not exceed \
             {TEXT_BYTES_MAX} bytes each"
        );
        return Err(errors::invalid_argument("invalid restart reservation", reason));
    }
    Ok(Reservation { id, description })
}

fn from_wire(wire: RestartReservation) -> Reservation {
    Reservation { id: wire.id, description: wire.description }
}

fn to_wire(Reservation { id, description }: Reservation) -> RestartReservation {
    RestartReservation { id, description }
}
