//! Routes a request under `/v1/kv` to its handler, by method and by whether the path has a key.

use super::kv::{handle_add, handle_delete, handle_get, handle_put, handle_scan, handle_touch};
use super::query::PathTarget;
use super::{batch, build_method_not_allowed_response};
use crate::api::daemon::Daemon;
use http::{Method, Request, Response};
use kvd_net::errors::Failure;
use kvd_net::listener::protocol::KV_PATH;
use std::sync::Arc;
use tonic::body::Body;

pub(super) async fn handle_kv_request(
    daemon: &Arc<Daemon>,
    request: Request<Body>,
) -> Result<Response<Body>, Failure> {
    let (mut head, body) = request.into_parts();
    let target = PathTarget::from_path(head.uri.path().strip_prefix(KV_PATH).unwrap_or_default())?;
    match (&head.method, target.key) {
        (&(Method::GET | Method::HEAD), Some(key)) => {
            handle_get(daemon, &head, target.keyspace, key).await
        }
        (&Method::PUT, Some(key)) => {
            handle_put(daemon, &mut head, body, target.keyspace, key).await
        }
        (&Method::DELETE, Some(key)) => {
            handle_delete(daemon, &mut head, body, target.keyspace, key).await
        }
        (&Method::PATCH, Some(key)) => {
            handle_touch(daemon, &mut head, body, target.keyspace, key).await
        }
        (&Method::POST, Some(key)) => {
            handle_add(daemon, &mut head, body, target.keyspace, key).await
        }
        (_, Some(_)) => {
            Ok(build_method_not_allowed_response("GET, HEAD, PUT, POST, PATCH, DELETE"))
        }
        (&(Method::GET | Method::HEAD), None) => handle_scan(daemon, &head, target.keyspace).await,
        (&Method::POST, None) => {
            Box::pin(batch::handle_batch_request(daemon, head, body, target.keyspace)).await
        }
        (_, None) => Ok(build_method_not_allowed_response("GET, HEAD, POST")),
    }
}
