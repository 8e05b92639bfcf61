//! Identifies the client that sent a request and checks its access rights.

use kvd_cluster::node::Node;
use kvd_net::access::audit::Caller;
use kvd_net::access::token::PresentedToken;
use kvd_net::access::{Access, Credentials, Permission};
use kvd_net::errors::Failure;
use kvd_net::listener::session::Session;
use std::sync::Arc;
use tonic::{Extensions, Request, Status};

/// Returns the client session stored in a request's extensions.
pub(super) fn get_session(extensions: &Extensions) -> Option<&Arc<Session>> {
    extensions.get::<Arc<Session>>()
}

/// Returns the credentials that were presented with a request.
pub(super) fn get_credentials(extensions: &Extensions) -> Credentials<'_> {
    let certificate = get_session(extensions).and_then(|session| session.name());
    Credentials { certificate, token: extensions.get().copied() }
}

/// Reduces a request to its credentials. A long-lived stream keeps them to detect revoked access,
/// but must release the request's other resources, such as its lease on client memory.
pub(super) fn retain_credentials<T>(request: Request<T>) -> Request<()> {
    let mut retained = Request::new(());
    if let Some(session) = get_session(request.extensions()) {
        retained.extensions_mut().insert(Arc::clone(session));
    }
    if let Some(token) = request.extensions().get::<PresentedToken>() {
        retained.extensions_mut().insert(*token);
    }
    retained
}

/// Returns the entry for the client in the audit log, or `None` if the client has no permissions at
/// all. Requests from such clients are not logged, because they could flood the audit log.
pub(super) fn identify_for_audit<'a>(
    access: &'a Access,
    extensions: &'a Extensions,
) -> Option<Caller<'a>> {
    let credentials = get_credentials(extensions);
    access.check_status_access(credentials).ok()?;
    let (name, method) =
        access.authenticate(credentials).ok().map(|it| (it.name, it.method)).unzip();
    Some(Caller { name, method, from: get_session(extensions).map(|session| session.from) })
}

/// Returns the name of the client's credential or, if it presented none, its IP address.
pub(super) fn name_client(access: &Access, extensions: &Extensions) -> String {
    identify_for_audit(access, extensions).unwrap_or_default().name_or_address()
}

fn failure_to_status(failure: Failure) -> Status {
    proto::error::status(&failure)
}

/// Checks that the client has the permission `right` on `keyspace`.
pub(super) fn check_keyspace_right<T>(
    node: &Node,
    request: &Request<T>,
    right: Permission,
    keyspace: &str,
) -> Result<(), Status> {
    node.security
        .access
        .load()
        .check(get_credentials(request.extensions()), right, keyspace)
        .map_err(failure_to_status)
}

/// Checks that the client that sent an HTTP request has the permission `right` on `keyspace`.
pub(super) fn check_http_right(
    node: &Node,
    extensions: &Extensions,
    right: Permission,
    keyspace: &str,
) -> Result<(), Failure> {
    node.security.access.load().check(get_credentials(extensions), right, keyspace)
}

/// Checks that the client has admin rights, which are required to modify the cluster.
pub(super) fn check_admin(access: &Access, extensions: &Extensions) -> Result<(), Status> {
    access.check_admin(get_credentials(extensions)).map_err(failure_to_status)
}

/// Checks that the client is allowed to view cluster status.
pub(super) fn check_status_access<T>(node: &Node, request: &Request<T>) -> Result<(), Status> {
    let credentials = get_credentials(request.extensions());
    node.security.access.load().check_status_access(credentials).map_err(failure_to_status)
}
