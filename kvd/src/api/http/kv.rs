//! The HTTP key-value endpoints under `/v1/kv/KEYSPACE/KEY`.

use super::headers::{EntityTags, Operation, Options, VALUE_TYPE};
use super::query::QueryParameters;
use crate::api::caller::check_http_right;
use crate::api::daemon::Daemon;
use crate::api::kv::traced;
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use bytes::{Bytes, BytesMut};
use http::header::{CACHE_CONTROL, CONTENT_LENGTH, CONTENT_TYPE, ETAG};
use http::request::Parts;
use http::{HeaderName, HeaderValue, Method, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use kvd_cluster::node::Node;
use kvd_coordinator::register::merge_contexts;
use kvd_core::key::Key;
use kvd_core::version::vector::Clock;
use kvd_net::access::Permission;
use kvd_net::errors::{self, Failure, format_key};
use kvd_net::listener::memory::ResponseBytes;
use kvd_net::listener::protocol::{CONTEXT, Protocol, build_json_response};
use proto::v1::{
    AddRequest, DeleteRequest, GetRequest, OnlyIf, PutRequest, ScanItem, ScanRequest, Sibling,
    TouchRequest, WriteReply,
};
use proto::{context, ttl};
use serde_json::{Value, json};
use std::mem::take;
use tonic::body::Body;

/// Response header with the cursor for the next page. It is absent on the last page.
const NEXT: HeaderName = HeaderName::from_static("kvd-next");

/// Response header that lists the nodes whose data is missing from a scan page.
const MISSING: HeaderName = HeaderName::from_static("kvd-missing");

/// Response header that reports how many siblings the key has after a write. The header is omitted
/// if the key has fewer than two.
const VALUES: HeaderName = HeaderName::from_static("kvd-values");

/// Response header that contains the key's revision. In a linearizable keyspace, every write
/// increases the revision.
const REVISION: HeaderName = HeaderName::from_static("kvd-revision");

/// Response header with the value's expiry time, in Unix milliseconds.
const EXPIRES_AT_MS: HeaderName = HeaderName::from_static("kvd-expires-at-ms");

pub(super) async fn handle_get(
    daemon: &Daemon,
    head: &Parts,
    keyspace: String,
    key: Bytes,
) -> Result<Response<Body>, Failure> {
    let params = QueryParameters::from_query(head.uri.query(), &["r", "timeout"])?;
    let options = Options::from_headers(&head.headers, Operation::Get)?;
    let request = GetRequest {
        r: params.parse_number("r")?,
        timeout_ms: params.parse_timeout_ms()?,
        consistency: params.parse_consistency()?,
        region: params.parse_region()?,
        keyspace: keyspace.clone(),
        key: key.clone(),
        explain: false,
        without_values: head.method == Method::HEAD,
    };
    let reply = traced::handle_get(daemon, &head.extensions, request).await?;
    let is_head = head.method == Method::HEAD;
    let mut response = match &reply.siblings[..] {
        [] => {
            let summary = format!(
                "key {} not found in {}",
                format_key(&key),
                format_keyspace_label(&keyspace)
            );
            build_json_response(404, &json!({ "code": "NOT_FOUND", "what": summary }))
        }
        // Conditions apply only to a response that would otherwise succeed (RFC 9110, 13.2.1).
        [_] if options.if_match.is_some_and(|tags| !tags.matches(&reply.context)) => {
            Protocol::Http.error_response(&errors::read_condition_failed(&key))
        }
        [only] => {
            let is_cached = options.if_none_match.is_some_and(|tags| tags.matches(&reply.context));
            let collection = only.stored_type().collection_name();
            let content_type =
                collection.map_or("application/octet-stream", |_| "application/json");
            let mut response =
                build_bytes_response(only.value.clone(), content_type, is_head || is_cached);
            if let Some(name) = collection {
                response.headers_mut().insert(VALUE_TYPE, HeaderValue::from_static(name));
            }
            response.headers_mut().insert(CONTENT_LENGTH, only.size.into());
            if is_cached {
                *response.status_mut() = StatusCode::NOT_MODIFIED;
                response.headers_mut().remove(CONTENT_LENGTH);
                response.headers_mut().remove(CONTENT_TYPE);
            }
            if only.revision > 0 {
                response.headers_mut().insert(REVISION, only.revision.into());
            }
            if only.expires_at_ms > 0 {
                response.headers_mut().insert(EXPIRES_AT_MS, only.expires_at_ms.into());
            }
            response
        }
        several => {
            let summary = format!("{} has {} values", format_key(&key), several.len());
            let is_integer = |text: &str| text.trim().parse::<i64>().is_ok();
            let may_be_counter = several.iter().any(|it| !it.is_from_put && !it.is_counter)
                && several.iter().all(|it| str::from_utf8(&it.value).is_ok_and(is_integer));
            let advice = match may_be_counter {
                false => {
                    "put a single value with the context from this response to replace all values"
                }
                true => {
                    "put a single value with the context from this response; if the values are \
                     the parts of a counter, put their sum"
                }
            };
            let mut found = json!({ "code": "SEVERAL_VALUES", "what": summary, "advice": advice });
            found["context"] = json!(context::to_text(&reply.context));
            found["values"] = several.iter().map(|it| sibling_to_json(it, false)).collect();
            let mut response =
                build_bytes_response(format!("{found}\n").into(), "application/json", is_head);
            *response.status_mut() = StatusCode::CONFLICT;
            if is_head {
                response.headers_mut().remove(CONTENT_LENGTH); // the values were not read
            }
            response
        }
    };
    set_context_headers(&mut response, &reply.context);
    Ok(response)
}

pub(super) async fn handle_put(
    daemon: &Daemon,
    head: &mut Parts,
    body: Body,
    keyspace: String,
    key: Bytes,
) -> Result<Response<Body>, Failure> {
    let params = QueryParameters::from_query(head.uri.query(), &["w", "strict", "timeout"])?;
    let options = Options::from_headers(&head.headers, Operation::Put)?;
    let (only_if, context) = resolve_write_condition(daemon, head, &options, &keyspace, &key)?;
    let request = PutRequest {
        only_if: only_if.into(),
        retry: options.is_retry,
        adds: None,
        keep_ttl: options.keep_ttl,
        expires_at_ms: options.expires_at_ms.unwrap_or(0),
        value_type: options.value_type as i32,
        w: params.parse_number("w")?,
        strict: params.parse_flag("strict")?,
        timeout_ms: params.parse_timeout_ms()?,
        consistency: params.parse_consistency()?,
        region: params.parse_region()?,
        replace: context.is_none(),
        context: context.unwrap_or_default(),
        request_id: options.request_id,
        attempt: options.attempt,
        ttl_ms: options.ttl_ms,
        value: read_value(daemon, head, body, &keyspace).await?,
        keyspace,
        key,
        explain: false,
    };
    Ok(build_write_response(traced::handle_put(daemon, take(&mut head.extensions), request).await?))
}

pub(super) async fn handle_delete(
    daemon: &Daemon,
    head: &mut Parts,
    body: Body,
    keyspace: String,
    key: Bytes,
) -> Result<Response<Body>, Failure> {
    let params = QueryParameters::from_query(head.uri.query(), &["w", "strict", "timeout"])?;
    let options = Options::from_headers(&head.headers, Operation::Delete)?;
    let (only_if, context) = resolve_write_condition(daemon, head, &options, &keyspace, &key)?;
    require_no_body(head, body, "a DELETE request must have an empty body").await?;
    let request = DeleteRequest {
        only_if: only_if.into(),
        retry: options.is_retry,
        w: params.parse_number("w")?,
        strict: params.parse_flag("strict")?,
        timeout_ms: params.parse_timeout_ms()?,
        consistency: params.parse_consistency()?,
        region: params.parse_region()?,
        replace: context.is_none(),
        context: context.unwrap_or_default(),
        request_id: options.request_id,
        attempt: options.attempt,
        keyspace,
        key,
        explain: false,
    };
    Ok(build_write_response(
        traced::handle_delete(daemon, take(&mut head.extensions), request).await?,
    ))
}

/// Increments a counter and responds with its new value.
pub(super) async fn handle_add(
    daemon: &Daemon,
    head: &mut Parts,
    body: Body,
    keyspace: String,
    key: Bytes,
) -> Result<Response<Body>, Failure> {
    let params = QueryParameters::from_query(head.uri.query(), &["add", "timeout"])?;
    let Options { request_id, is_retry, ttl_ms, .. } =
        Options::from_headers(&head.headers, Operation::Add)?;
    let by = params.parse_number::<i64>("add")?.ok_or_else(|| {
        errors::invalid_argument(
            "missing query parameter add",
            "specify the increment in the query, for example ?add=1",
        )
    })?;
    require_no_body(head, body, "specify the increment in the query string, for example ?add=1")
        .await?;
    let timeout_ms = params.parse_timeout_ms()?;
    let request = AddRequest {
        keyspace,
        key,
        by,
        timeout_ms,
        request_id,
        retry: is_retry,
        ttl_ms,
        consistency: params.parse_consistency()?,
        region: params.parse_region()?,
    };
    let reply = traced::handle_add(daemon, take(&mut head.extensions), request).await?;
    let mut response = build_bytes_response(reply.number.to_string().into(), "text/plain", false);
    if reply.revision > 0 {
        response.headers_mut().insert(REVISION, reply.revision.into());
    }
    set_context_headers(&mut response, &reply.context);
    Ok(response)
}

/// Handles a `PATCH` request, which changes the TTL of a value.
pub(super) async fn handle_touch(
    daemon: &Daemon,
    head: &mut Parts,
    body: Body,
    keyspace: String,
    key: Bytes,
) -> Result<Response<Body>, Failure> {
    let params = QueryParameters::from_query(head.uri.query(), &["timeout"])?;
    let Options { ttl_ms, .. } = Options::from_headers(&head.headers, Operation::Touch)?;
    if ttl_ms.is_none() {
        let reason = format!("PATCH sets the TTL of a value, which must be {}", ttl::WANTED);
        return Err(errors::invalid_argument("missing Kvd-Ttl header", reason));
    }
    require_no_body(head, body, "PATCH changes only the TTL; use PUT to change the value").await?;
    let request = TouchRequest {
        keyspace,
        key,
        ttl_ms,
        timeout_ms: params.parse_timeout_ms()?,
        consistency: params.parse_consistency()?,
        region: params.parse_region()?,
    };
    Ok(build_write_response(
        traced::handle_touch(daemon, take(&mut head.extensions), request).await?,
    ))
}

/// Handles a scan request. Responds with one page of results in JSON Lines format, with one line
/// per key.
pub(super) async fn handle_scan(
    daemon: &Daemon,
    head: &Parts,
    keyspace: String,
) -> Result<Response<Body>, Failure> {
    const KNOWN: [&str; 9] =
        ["prefix", "from", "to", "reverse", "after", "limit", "keys_only", "complete", "timeout"];
    let params = QueryParameters::from_query(head.uri.query(), &KNOWN)?;
    Options::from_headers(&head.headers, Operation::List)?;
    let cursor = URL_SAFE_NO_PAD.decode(params.get_bytes("after")).map_err(|_| {
        errors::invalid_argument(
            "invalid query parameter after",
            "expected the value of the previous page's Kvd-Next header",
        )
    })?;
    let keys_only = params.parse_flag("keys_only")?.unwrap_or(false);
    let request = ScanRequest {
        without_values: keys_only,
        keyspace,
        cursor: cursor.into(),
        limit: params.parse_number("limit")?.unwrap_or(0),
        prefix: params.get_bytes("prefix"),
        partition: None,
        timeout_ms: params.parse_timeout_ms()?,
        consistency: params.parse_consistency()?,
        region: params.parse_region()?,
        require_complete: false,
        allow_gaps: params.parse_flag("complete")? == Some(false),
        from: params.get_bytes("from"),
        to: params.get_bytes("to"),
        reverse: params.parse_flag("reverse")?.unwrap_or(false),
    };
    let page = traced::handle_scan(daemon, &head.extensions, request).await?;
    let live_items = page.items.iter().filter(|item| !item.siblings.is_empty());
    let lines: String =
        live_items.map(|item| format!("{}\n", item_to_json(item, keys_only))).collect();
    let mut response =
        build_bytes_response(lines.into(), "application/jsonl", head.method == Method::HEAD);
    let mut add = |name, text: String| {
        if let (false, Ok(value)) = (text.is_empty(), text.parse()) {
            response.headers_mut().insert(name, value);
        }
    };
    add(NEXT, URL_SAFE_NO_PAD.encode(&page.next));
    add(MISSING, page.missing.join(", "));
    Ok(response)
}

pub(super) fn item_to_json(item: &ScanItem, keys_only: bool) -> Value {
    let mut line = json!({ "key_b64": STANDARD.encode(&item.key) });
    if let Ok(key) = str::from_utf8(&item.key) {
        line["key"] = json!(key);
    }
    if !keys_only {
        line["context"] = json!(context::to_text(&item.context));
        line["values"] = item.siblings.iter().map(|it| sibling_to_json(it, true)).collect();
    }
    line
}

/// Converts a sibling and its metadata to JSON. The value is base64-encoded unless `as_text` is set
/// and the value is valid UTF-8.
fn sibling_to_json(sibling: &Sibling, as_text: bool) -> Value {
    let mut fields = json!({
        "context": context::to_text(&sibling.context),
        "written_at_ms": sibling.written_at_ms,
    });
    if sibling.expires_at_ms > 0 {
        fields["expires_at_ms"] = json!(sibling.expires_at_ms);
    }
    if let Some(name) = sibling.stored_type().collection_name() {
        fields["value_type"] = json!(name);
    }
    if sibling.revision > 0 {
        fields["revision"] = json!(sibling.revision.to_string());
    }
    match str::from_utf8(&sibling.value) {
        Ok(text) if as_text => fields["value"] = json!(text),
        _ => fields["value_b64"] = json!(STANDARD.encode(&sibling.value)),
    }
    fields
}

fn format_keyspace_label(keyspace: &str) -> String {
    format!("keyspace {keyspace}")
}

/// Reads the body of a put, enforcing the keyspace's value size limit.
async fn read_value(
    daemon: &Daemon,
    head: &Parts,
    body: Body,
    keyspace: &str,
) -> Result<Bytes, Failure> {
    let cluster = daemon.node.cluster()?;
    let keyspace = cluster.keyspace(keyspace)?;
    let max_bytes = keyspace.value_bytes_max;
    let too_large = |bytes| errors::value_too_large(bytes, max_bytes, &keyspace.name);
    read_body(head, body, max_bytes as usize, too_large).await
}

/// Reads the entire request body. Fails with the error from `too_large` if the body exceeds
/// `max_bytes`.
pub(super) async fn read_body(
    head: &Parts,
    mut body: Body,
    max_bytes: usize,
    too_large: impl Fn(usize) -> Failure,
) -> Result<Bytes, Failure> {
    let length = head.headers.get(CONTENT_LENGTH);
    let length = length.and_then(|it| it.to_str().ok()?.parse::<usize>().ok());
    if let Some(length) = length.filter(|length| *length > max_bytes) {
        return Err(too_large(length));
    }
    let mut value = BytesMut::with_capacity(length.unwrap_or(0));
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|status| match proto::error::detail(&status) {
            Some(refused) => Box::new(refused),
            None => errors::invalid_argument("incomplete request body", status.message()),
        })?;
        let Ok(data) = frame.into_data() else { continue };
        if value.len() + data.len() > max_bytes {
            return Err(too_large(value.len() + data.len()));
        }
        value.extend_from_slice(&data);
    }
    Ok(value.freeze())
}

async fn require_no_body(head: &Parts, body: Body, reason: &str) -> Result<(), Failure> {
    let refused = |_| errors::invalid_argument("a request body is not allowed", reason);
    read_body(head, body, 0, refused).await.map(drop)
}

/// Returns the precondition and the causal context for a put or a delete.
///
/// If the request has `If-Match` or `If-None-Match`, its `Kvd-Context` header is ignored. The
/// combination is not an error, because a client that retries after a 504 response copies that
/// response's `Kvd-Context` header into the retry, even if the write is conditional.
fn resolve_write_condition(
    daemon: &Daemon,
    head: &Parts,
    options: &Options,
    keyspace: &str,
    key: &Bytes,
) -> Result<(OnlyIf, Option<Bytes>), Failure> {
    let node = &daemon.node;
    // Check access first, because the errors below and those from reading the value reveal keyspace
    // details.
    check_http_right(node, &head.extensions, Permission::Write, keyspace)?;
    let refused = |name: &str, reason: &str| {
        errors::invalid_argument(&format!("invalid {name} header"), reason)
    };
    match (&options.if_match, &options.if_none_match) {
        (Some(_), Some(_)) => {
            Err(refused("If-Match", "the header cannot be combined with If-None-Match"))
        }
        (None, Some(EntityTags::Any)) => Ok((OnlyIf::Absent, None)),
        (None, Some(_)) => Err(refused(
            "If-None-Match",
            "expected *, which is the only value supported for writes",
        )),
        (Some(EntityTags::Any), None) => Ok((OnlyIf::Present, None)),
        (Some(EntityTags::Contexts(contexts)), None) => match &contexts[..] {
            [] => Err(refused("If-Match", "expected * or the ETag from an earlier response")),
            [only] => Ok((OnlyIf::Unchanged, Some(only.clone()))),
            several => Ok((OnlyIf::Unchanged, Some(merge_contexts(node, keyspace, key, several)?))),
        },
        (None, None) if options.context.as_ref().is_some_and(Bytes::is_empty) => {
            let is_delete = head.method == Method::DELETE;
            Ok((OnlyIf::Unspecified, Some(translate_empty_context(node, keyspace, key, is_delete))))
        }
        (None, None) => Ok((OnlyIf::Unspecified, options.context.clone())),
    }
}

/// Translates an empty causal context from the HTTP API into its gRPC equivalent.
///
/// Over HTTP, an empty context means that the client has not seen any value, so the write must not
/// overwrite an existing value. Over gRPC, an empty context means that the client did not send a
/// context at all.
///
/// The two meanings differ for deletes in non-linearizable keyspaces, and for all writes in
/// linearizable keyspaces once the cluster supports request histories. In those cases, this
/// function returns a context that encodes an empty version vector. Otherwise, it returns empty
/// bytes. It also returns empty bytes for an invalid keyspace or key, because the subsequent write
/// reports that error.
pub(super) fn translate_empty_context(
    node: &Node,
    keyspace: &str,
    key: &Bytes,
    is_delete: bool,
) -> Bytes {
    let sealed = || {
        let cluster = node.cluster().ok()?;
        let keyspace = cluster.keyspace(keyspace).ok()?;
        let key = Key::new(keyspace.id(), key.clone()).ok()?;
        let differs = keyspace.is_linearizable() || is_delete;
        differs.then(|| cluster.sealer.seal(&key, &Clock::new()).into())
    };
    sealed().unwrap_or_default()
}

fn build_write_response(reply: WriteReply) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::NO_CONTENT;
    set_context_headers(&mut response, &reply.context);
    if reply.revision > 0 {
        response.headers_mut().insert(REVISION, reply.revision.into());
    }
    if reply.is_retry {
        response.headers_mut().insert(super::headers::RETRY, HeaderValue::from_static("true"));
    }
    if reply.siblings > 1 {
        response.headers_mut().insert(VALUES, reply.siblings.into());
    }
    response
}

fn set_context_headers(response: &mut Response<Body>, context: &[u8]) {
    let tag = Bytes::from(["\"", &context::to_text(context), "\""].concat());
    let text = tag.slice(1..tag.len() - 1);
    if let [Ok(text), Ok(tag)] = [text, tag].map(HeaderValue::from_maybe_shared) {
        response.headers_mut().insert(CONTEXT, text);
        response.headers_mut().insert(ETAG, tag);
    }
}

/// Builds an HTTP response and charges its body to the client memory budget. Rejects the request if
/// the body would exceed the budget.
pub(super) fn build_bytes_response(
    bytes: Bytes,
    content_type: &'static str,
    is_head: bool,
) -> Response<Body> {
    let length = bytes.len();
    let body = if is_head { Bytes::new() } else { bytes };
    let held = ResponseBytes(body.len());
    let mut response = Response::new(Body::new(Full::new(body)));
    response.extensions_mut().insert(held);
    let headers = response.headers_mut();
    headers.insert(CONTENT_LENGTH, length.into());
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}
