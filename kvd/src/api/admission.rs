//! The checks before a client request runs: access control, keyspace limits and admission control.

use super::caller::{get_credentials, get_session};
use kvd_cluster::node::{Node, clock_monitor, compute_deadline};
use kvd_core::admission::SMALL_BYTES_MAX;
use kvd_core::placement::layout::Keyspace;
use kvd_net::access::Permission;
use kvd_net::errors::{self, Failure};
use kvd_net::listener::admission::AdmissionPermit;
use kvd_net::listener::flows::Flow;
use kvd_net::listener::large_writes::WritePermit;
use kvd_net::listener::memory::MemoryLease;
use kvd_net::listener::timeout::effective_timeout_ms;
use kvd_net::listener::window::WriteWindow;
use std::sync::Arc;
use tokio::sync::OwnedSemaphorePermit;
use tonic::Extensions;

/// The properties of a request that decide its admission.
pub(super) struct AdmissionRequest<'a> {
    pub(super) permission: Permission,
    /// The request's keyspaces, each with its number of keys.
    pub(super) keys: &'a [(&'a str, usize)],
    /// The size of the values to write.
    pub(super) bytes: usize,
    /// The timeout in the request message.
    pub(super) timeout_ms: u32,
}

/// The admission permits and memory reservation that a request holds while it is in flight.
pub(super) struct RequestPermits<'a> {
    pub(super) admitted: AdmissionPermit<'a>,
    /// The request's timeout, measured from its admission. 0 selects the default.
    pub(super) timeout_ms: u32,
    _large_write: Option<WritePermit<'a>>,
    _connection_permit: Option<OwnedSemaphorePermit>,
    _memory: Option<Arc<MemoryLease>>,
}

/// Admits or rejects a request. An admitted request may first wait behind the large writes to its
/// keyspace, or briefly behind earlier requests on its connection.
pub(super) async fn admit<'a>(
    node: &'a Node,
    extensions: &Extensions,
    properties: AdmissionRequest<'_>,
) -> Result<RequestPermits<'a>, Failure> {
    let AdmissionRequest { permission, keys, bytes, timeout_ms } = properties;
    let (credentials, session) = (get_credentials(extensions), get_session(extensions));
    for (keyspace, _) in keys {
        node.security.access.load().check(credentials, permission, keyspace)?;
    }
    let map_read_failure = |failure| {
        if permission == Permission::Read { errors::into_read_failure(failure) } else { failure }
    };
    let reject = |failure: Failure| {
        node.stats.record_overload(&failure);
        map_read_failure(failure)
    };
    let flow = Flow::new(
        keys.first().map_or("", |(keyspace, _)| keyspace),
        (credentials, session.map(|it| it.ip())),
    );
    let flow = session.map_or(flow, |it| it.record_flow(flow));
    clock_monitor::wait_until_checked(node).await;
    node.fence().admit_client().await.map_err(reject)?;
    node.duplicates.check_not_suspected().map_err(reject)?;
    node.admission.check_capacity(Some(flow)).map_err(reject)?;
    // This precedes the permit, because fast rejections would inflate the measured throughput.
    for (name, count) in keys {
        check_keyspace(node, name, |it| node.quotas.check_rate(it, *count))
            .map_err(map_read_failure)?;
    }
    let admitted = node.admission.admit(flow).map_err(reject)?;
    let timeout_ms = effective_timeout_ms(extensions, timeout_ms);
    let (mut large_write, mut connection_permit) = (None, None);
    if bytes > SMALL_BYTES_MAX {
        let deadline = compute_deadline(admitted.since, timeout_ms);
        let permit = Box::pin(node.admission.large_writes.acquire(flow, bytes, deadline));
        large_write = Some(permit.await.map_err(reject)?);
    } else if let Some(session) = session {
        connection_permit = session.acquire_permit().await;
    }
    let memory = extensions.get::<Arc<MemoryLease>>().cloned();
    if permission == Permission::Write {
        node.check_not_removed()?;
        WriteWindow::from_extensions(extensions).check()?;
        memory.iter().for_each(|it| it.begin_write());
    }
    Ok(RequestPermits {
        admitted,
        timeout_ms,
        _large_write: large_write,
        _connection_permit: connection_permit,
        _memory: memory,
    })
}

/// Fails if the keyspace has reached its size limit.
pub(super) fn check_size_quota(node: &Node, keyspace: &str) -> Result<(), Failure> {
    check_keyspace(node, keyspace, |it| node.quotas.check_size(it))
}

/// Runs `check` if the keyspace exists. The coordinator reports a missing keyspace.
fn check_keyspace(
    node: &Node,
    name: &str,
    check: impl FnOnce(&Keyspace) -> Result<(), Failure>,
) -> Result<(), Failure> {
    node.cluster().map_or(Ok(()), |cluster| cluster.keyspace(name).map_or(Ok(()), check))
}
