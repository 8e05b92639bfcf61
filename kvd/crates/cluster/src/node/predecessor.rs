//! Detects that this blank node runs at the address of a member whose data directory was lost.
//!
//! An empty data directory does not show whether a node is new or has lost its volume. The other
//! members keep inviting the lost member at its address, however, and an invitation for another node
//! ID identifies the member that this node must replace.

use kvd_core::id::Uid;
use kvd_core::placement::history::History;
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use kvd_runtime::sync::{Mutex, MutexGuard};
use proto::shell::quoted;
use std::time::Duration;
use tokio::time::Instant;

/// Time after the last invitation at which the lost member is assumed to have been removed from its
/// cluster. Members repeat their invitations every few seconds. The blank node then stops
/// suggesting that it replace that member.
const FORGET_AFTER: Duration = Duration::from_secs(60);

/// Maximum number of member addresses in the suggested command.
const ENDPOINTS_MAX: usize = 3;

/// The member, if any, that a cluster expects to find at this blank node's address.
#[derive(Default)]
pub(crate) struct Predecessor(Mutex<Option<(Failure, Instant)>>);

impl Predecessor {
    /// Records an invitation that was meant for the member `expected`. Returns the resulting error
    /// for clients if no such invitation was received recently.
    pub(crate) fn record(&self, history: &History, expected: Uid) -> Option<Failure> {
        let members = history.members();
        let lost = members.iter().find(|member| member.uid == expected)?;
        // The command must be sent to a member, because this node rejects it.
        let addresses = members.iter().map(|member| member.address.as_str());
        let endpoints: Vec<&str> =
            addresses.filter(|address| *address != lost.address).take(ENDPOINTS_MAX).collect();
        let command = format!(
            "kvctl --endpoint {} nodes replace {} --dead --with {}={}",
            quoted(&endpoints.join(",")),
            quoted(&lost.name),
            quoted(&lost.name),
            quoted(&lost.address),
        );
        let error = errors::node_lost_its_data(&lost.name, history.head().cluster_name(), command);
        let is_first = self.error().is_none();
        *self.lock() = Some((error.clone(), clock::now()));
        is_first.then_some(error)
    }

    /// Returns the error that explains how to replace the lost member, or `None` if no cluster
    /// expects a member at this address.
    pub(crate) fn error(&self) -> Option<Failure> {
        let latest = self.lock();
        let (error, invited_at) = latest.as_ref()?;
        (invited_at.elapsed() < FORGET_AFTER).then(|| error.clone())
    }

    fn lock(&self) -> MutexGuard<'_, Option<(Failure, Instant)>> {
        self.0.lock()
    }
}
