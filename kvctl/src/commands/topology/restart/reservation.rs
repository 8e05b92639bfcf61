//! Holds the cluster's reservation for a restart, which makes concurrent restarts take turns.

use crate::commands::topology::propose::format_requester;
use crate::connection::{Connection, RetryPolicy};
use crate::error::Failure;
use proto::v1::{
    NodeView, ReservationAction, ReserveRestartReply, ReserveRestartRequest, RestartReservation,
};
use std::convert::Infallible;
use std::time::Duration;

/// The interval between renewals, and the time limit of each. A reservation lasts for 30 seconds.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(5);

/// The maximum random pause after a conflict, in milliseconds. Without it, two commands could keep
/// taking some grants each.
const CONFLICT_PAUSE_MS_MAX: u32 = 200;

/// The right to stop one batch of nodes.
pub(super) struct Reservation<'a> {
    connection: &'a Connection,
    request: ReserveRestartRequest,
}

impl<'a> Reservation<'a> {
    pub(super) fn new(
        connection: &'a Connection,
        id: &str,
        subject: &str,
        nodes: &[&NodeView],
    ) -> Self {
        let description = format!("{subject} by {}", format_requester());
        let request = ReserveRestartRequest {
            reservation: Some(RestartReservation { id: id.to_owned(), description }),
            nodes: nodes.iter().map(|node| node.name.clone()).collect(),
            ..Default::default()
        };
        Self { connection, request }
    }

    /// Acquires the reservation, or confirms that it is still held. Returns the obstacle, if any.
    pub(super) async fn acquire(&self) -> Result<Option<String>, Failure> {
        let reply = self.send(ReservationAction::Acquire).await?;
        if let Some(rival) = reply.rival {
            let pause_ms = getrandom::u32().unwrap_or_default() % CONFLICT_PAUSE_MS_MAX;
            tokio::time::sleep(Duration::from_millis(pause_ms.into())).await;
            return Ok(Some(format!("reserved for the restart of {}", rival.description)));
        }
        Ok(reply.failures.first().map(|failure| format!("no reservation from {failure}")))
    }

    /// Renews the reservation until the future is dropped. A failed renewal is not an error: no node
    /// is stopped without a confirmation, and a node that is drained or down blocks other restarts.
    pub(super) async fn keep_alive(&self) -> Infallible {
        loop {
            tokio::time::sleep(RENEWAL_INTERVAL).await;
            self.try_send(ReservationAction::Renew).await;
        }
    }

    /// Releases the reservation. If that fails, the reservation expires.
    pub(super) async fn release(&self) {
        self.try_send(ReservationAction::Release).await;
    }

    async fn try_send(&self, action: ReservationAction) {
        if tokio::time::timeout(RENEWAL_INTERVAL, self.send(action)).await.is_err() {
            self.connection.switch_node().await;
        }
    }

    async fn send(&self, action: ReservationAction) -> Result<ReserveRestartReply, Failure> {
        let request = |_| ReserveRestartRequest { action: action.into(), ..self.request.clone() };
        // Every action is idempotent, so it is retried like a read.
        self.connection.call("reserving the restart", RetryPolicy::Read, request).await
    }
}
