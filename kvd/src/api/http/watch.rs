//! The HTTP long poll under `/v1/watch/`.

use super::build_method_not_allowed_response;
use super::headers::{Operation, Options};
use super::kv::{build_bytes_response, item_to_json};
use super::query::{PathTarget, QueryParameters};
use crate::api::daemon::Daemon;
use crate::api::watch::ClientWatch;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::{Method, Request, Response};
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use proto::duration;
use proto::v1::{WatchReply, WatchRequest};
use serde_json::{Value, json};
use std::time::Duration;
use tonic::body::Body;

/// The path prefix of the endpoint.
pub(super) const WATCH_PATH: &str = "/v1/watch/";

/// The default and the maximum time that a poll waits for a change. Proxies commonly close a
/// connection after 60 seconds without a response.
const WAIT_DEFAULT: Duration = Duration::from_secs(30);
const WAIT_MAX: Duration = Duration::from_secs(55);

pub(super) async fn handle_watch_request(
    daemon: &Daemon,
    request: Request<Body>,
) -> Result<Response<Body>, Failure> {
    if request.method() != Method::GET {
        return Ok(build_method_not_allowed_response("GET"));
    }
    let (mut watch, wait, keys_only) = open_watch(daemon, request)?;
    if !wait.is_zero() {
        watch.watcher.rely_on_notifications();
    }
    let deadline = clock::now() + wait;
    loop {
        if let Some(reply) = watch.read().await? {
            return Ok(build_response(&reply, keys_only));
        }
        if clock::now() >= deadline
            || tokio::time::timeout_at(deadline, watch.watcher.wait()).await.is_err()
        {
            return Ok(build_response(&watch.watcher.empty_reply()?, keys_only));
        }
    }
}

/// Returns the watch, the time to wait for a change, and whether to omit the values.
fn open_watch(
    daemon: &Daemon,
    request: Request<Body>,
) -> Result<(ClientWatch, Duration, bool), Failure> {
    let (head, _) = request.into_parts();
    let path = head.uri.path().strip_prefix(WATCH_PATH).unwrap_or_default();
    if path.is_empty() || path.starts_with('/') {
        let reason = "expected /v1/watch/KEYSPACE/KEY or /v1/watch/KEYSPACE?prefix=GROUP";
        return Err(errors::invalid_argument("missing keyspace in the path", reason));
    }
    let PathTarget { keyspace, key } = PathTarget::from_path(path)?;
    let params =
        QueryParameters::from_query(head.uri.query(), &["prefix", "cursor", "wait", "keys_only"])?;
    Options::from_headers(&head.headers, Operation::List)?;
    let cursor = URL_SAFE_NO_PAD.decode(params.get_bytes("cursor")).map_err(|_| {
        errors::invalid_argument(
            "invalid query parameter cursor",
            "expected the cursor from the previous response",
        )
    })?;
    let wait = params.get_text("wait")?.map_or(Some(WAIT_DEFAULT), duration::parse);
    let wait = wait.filter(|wait| *wait <= WAIT_MAX).ok_or_else(|| {
        let reason = format!("expected a duration from 0s to {}", duration::format(WAIT_MAX));
        errors::invalid_argument("invalid query parameter wait", reason)
    })?;
    let keys_only = params.parse_flag("keys_only")?.unwrap_or(false);
    let request = WatchRequest {
        keyspace,
        key: key.unwrap_or_default(),
        prefix: params.get_bytes("prefix"),
        cursor: cursor.into(),
        without_values: keys_only,
        consistency: params.parse_consistency()?,
        region: params.parse_region()?,
    };
    Ok((ClientWatch::open(daemon, head.extensions, request)?, wait, keys_only))
}

fn build_response(reply: &WatchReply, keys_only: bool) -> Response<Body> {
    let mut items: Vec<Value> = reply.items.iter().map(|item| item_to_json(item, false)).collect();
    if keys_only {
        // Unlike a listing, a watch keeps the metadata, which distinguishes a put from a delete.
        let values = items.iter_mut().filter_map(|item| item["values"].as_array_mut()).flatten();
        values.filter_map(Value::as_object_mut).for_each(|fields| drop(fields.remove("value")));
    }
    let cursor = URL_SAFE_NO_PAD.encode(&reply.cursor);
    let document =
        json!({ "reset": reply.reset, "more": reply.more, "cursor": cursor, "items": items });
    build_bytes_response(format!("{document}\n").into(), "application/json", false)
}
