//! Identifies the client that sent a request and checks its access rights.

use kvd_cluster::node::Node;
use kvd_net::access::Permission;
use kvd_net::errors::Failure;
use kvd_net::listener::session::Session;
use std::sync::Arc;
use tonic::{Extensions, Request, Status};

/// Returns the client session stored in a request's extensions.
pub(super) fn get_session(extensions: &Extensions) -> Option<&Arc<Session>> {
    extensions.get::<Arc<Session>>()
}

fn get_client_name<T>(request: &Request<T>) -> Option<&str> {
    get_session(request.extensions()).and_then(|session| session.name())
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
        .check(get_client_name(request), right, keyspace)
        .map_err(failure_to_status)
}

/// Checks that the client that sent an HTTP request has the permission `right` on `keyspace`.
pub(super) fn check_http_right(
    node: &Node,
    extensions: &Extensions,
    right: Permission,
    keyspace: &str,
) -> Result<(), Failure> {
    let name = get_session(extensions).and_then(|session| session.name());
    node.security.access.load().check(name, right, keyspace)
}

/// Checks that the client has admin rights, which are required to modify the cluster.
pub(super) fn check_admin<T>(node: &Node, request: &Request<T>) -> Result<(), Status> {
    node.security.access.load().check_admin(get_client_name(request)).map_err(failure_to_status)
}

/// Checks that the client is allowed to view cluster status.
pub(super) fn check_status_access<T>(node: &Node, request: &Request<T>) -> Result<(), Status> {
    check_session_status_access(node, get_session(request.extensions()).map(|session| &**session))
}

/// Checks that the session's client is allowed to view cluster status. Long-lived streams repeat
/// this check to detect revoked access.
pub(super) fn check_session_status_access(
    node: &Node,
    session: Option<&Session>,
) -> Result<(), Status> {
    let name = session.and_then(Session::name);
    node.security.access.load().check_status_access(name).map_err(failure_to_status)
}
