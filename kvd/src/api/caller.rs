//! Who makes a request, and what that one may do.

use kvd_cluster::node::Node;
use kvd_net::access::Right;
use kvd_net::errors::Failure;
use kvd_net::listener::session::Session;
use std::sync::Arc;
use tonic::{Extensions, Request, Status};

/// The session a request came by, which is among what came with it.
pub(super) fn session(from: &Extensions) -> Option<&Arc<Session>> {
    from.get::<Arc<Session>>()
}

fn name<T>(request: &Request<T>) -> Option<&str> {
    session(request.extensions()).and_then(|session| session.name())
}

fn refused(failure: Failure) -> Status {
    proto::error::status(&failure)
}

/// Refuses a request in a keyspace that its sender may not make.
pub(super) fn check<T>(
    node: &Node,
    request: &Request<T>,
    right: Right,
    keyspace: &str,
) -> Result<(), Status> {
    node.security.access.load().check(name(request), right, keyspace).map_err(refused)
}

/// Like [`check`], for an HTTP request.
pub(super) fn check_http(
    node: &Node,
    from: &Extensions,
    right: Right,
    keyspace: &str,
) -> Result<(), Failure> {
    let name = session(from).and_then(|session| session.name());
    node.security.access.load().check(name, right, keyspace)
}

/// The same of a change of the cluster.
pub(super) fn check_admin<T>(node: &Node, request: &Request<T>) -> Result<(), Status> {
    node.security.access.load().check_admin(name(request)).map_err(refused)
}

/// The same of a look at the cluster.
pub(super) fn check_known<T>(node: &Node, request: &Request<T>) -> Result<(), Status> {
    check_known_to(node, session(request.extensions()).map(|session| &**session))
}

/// The same of what goes on for a while, as long as it does.
pub(super) fn check_known_to(node: &Node, session: Option<&Session>) -> Result<(), Status> {
    let name = session.and_then(Session::name);
    node.security.access.load().check_known(name).map_err(refused)
}
