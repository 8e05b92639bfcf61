//! Batch requests over HTTP: `POST /v1/kv/KEYSPACE` with one JSON document per key.

use super::batch_body::{BatchOperation, Framing, parse_documents};
use super::headers::{Operation, Options, RETRY};
use super::kv::{build_bytes_response, item_to_json, read_body, translate_empty_context};
use super::query::QueryParameters;
use crate::api::caller::check_http_right;
use crate::api::client;
use crate::api::daemon::Daemon;
use crate::api::kv::traced;
use bytes::Bytes;
use http::request::Parts;
use http::{HeaderName, HeaderValue, Response, StatusCode};
use kvd_cluster::node::Locality;
use kvd_coordinator::batch::KEYS_MAX;
use kvd_core::quorum::sizes::Quorum;
use kvd_net::access::Permission;
use kvd_net::errors::{self, Failure};
use kvd_net::listener::protocol::{Protocol, error_to_json};
use proto::context;
use proto::v1::batch_write::Write;
use proto::v1::{
    DeleteRequest, ErrorCause, ErrorDetail, GetManyRequest, PutRequest, ScanItem, get_outcome,
    put_outcome,
};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use std::sync::Arc;
use tonic::body::Body;

/// Maximum size of a batch request body, in bytes.
const BODY_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Maximum number of documents in a batch. Writes and gets are each limited to half of this.
const DOCUMENTS_MAX: usize = 2 * KEYS_MAX;

/// Response header that reports how many operations in the batch failed.
const FAILED_HEADER: HeaderName = HeaderName::from_static("kvd-failed");

pub(super) async fn handle_batch_request(
    daemon: &Arc<Daemon>,
    head: Parts,
    body: Body,
    keyspace: String,
) -> Result<Response<Body>, Failure> {
    match execute_batch(daemon, head, body, keyspace).await {
        // The error code is ARGUMENT_INVALID, as over gRPC, which on its own maps to 400.
        Err(failure) if failure.cause() == ErrorCause::BatchTooLarge => {
            let mut response = Protocol::Http.error_response(&failure);
            *response.status_mut() = StatusCode::PAYLOAD_TOO_LARGE;
            Ok(response)
        }
        outcome => outcome,
    }
}

/// Executes a batch request. The entire request is validated before any write runs. Errors that occur
/// during execution are reported per document.
async fn execute_batch(
    daemon: &Arc<Daemon>,
    head: Parts,
    body: Body,
    keyspace: String,
) -> Result<Response<Body>, Failure> {
    let params = QueryParameters::from_query(head.uri.query(), &["r", "w", "strict", "timeout"])?;
    let options = Options::from_headers(&head.headers, Operation::Batch)?;
    let (r, w) = (params.parse_number("r")?, params.parse_number("w")?);
    let (strict, timeout_ms) = (params.parse_flag("strict")?, params.parse_timeout_ms()?);
    let (consistency, region) = (params.parse_consistency()?, params.parse_region()?);
    let too_large = |limit: String| {
        let reason = format!("the limit is {limit}; split it into smaller batches");
        errors::with_cause(
            errors::invalid_argument("the batch is too large", reason),
            ErrorCause::BatchTooLarge,
        )
    };
    let too_long = |_| too_large(format!("{BODY_BYTES_MAX} bytes"));
    let body = read_body(&head, body, BODY_BYTES_MAX, too_long).await?;
    let too_many = || too_large(format!("{KEYS_MAX} writes and {KEYS_MAX} gets"));
    let (framing, documents) = parse_documents(&body, DOCUMENTS_MAX + 1)?;
    if documents.len() > DOCUMENTS_MAX {
        return Err(too_many());
    }
    let (mut gets, mut writes, mut positions) = (Vec::new(), Vec::new(), Vec::new());
    for (number, document) in documents.into_iter().enumerate() {
        let invalid = |reason: String| {
            let summary = format!("invalid document {} in the batch", number + 1);
            errors::invalid_argument(&summary, reason)
        };
        let (key, operation) = document.into_operation().map_err(invalid)?;
        let translate = |context: Option<Bytes>, is_delete| match context {
            Some(context) if context.is_empty() => {
                translate_empty_context(&daemon.node, &keyspace, &key, is_delete)
            }
            context => context.unwrap_or_default(),
        };
        let write = match operation {
            BatchOperation::Get => {
                positions.push((false, gets.len()));
                gets.push(key);
                continue;
            }
            BatchOperation::Put { value, value_type, context, ttl_ms } => Write::Put(PutRequest {
                value_type: value_type as i32,
                replace: context.is_none(),
                context: translate(context, false),
                keyspace: keyspace.clone(),
                key,
                value,
                w,
                strict,
                consistency,
                region: region.clone(),
                ttl_ms: ttl_ms.or(options.ttl_ms),
                request_id: derive_request_id(&options.request_id, number),
                retry: options.is_retry,
                attempt: options.attempt,
                ..PutRequest::default()
            }),
            BatchOperation::Delete { context } => Write::Delete(DeleteRequest {
                replace: context.is_none(),
                context: translate(context, true),
                keyspace: keyspace.clone(),
                key,
                w,
                strict,
                consistency,
                region: region.clone(),
                request_id: derive_request_id(&options.request_id, number),
                retry: options.is_retry,
                attempt: options.attempt,
                ..DeleteRequest::default()
            }),
        };
        positions.push((true, writes.len()));
        writes.push(write);
    }
    if gets.len().max(writes.len()) > KEYS_MAX {
        return Err(too_many());
    }
    if !gets.is_empty() {
        check_http_right(&daemon.node, &head.extensions, Permission::Read, &keyspace)?;
        let cluster = daemon.node.cluster()?;
        let settings = cluster.keyspace(&keyspace)?;
        let n = settings.quorum_n_at(
            &cluster.resolve_consistency(settings, Locality::new(consistency, &region))?,
        );
        Quorum::new(n, "R", r, settings.r.min(n)).map_err(|it| errors::invalid_quorum(&it))?;
    }
    // Run the writes first so that gets in the same batch see them.
    let written_keys: Vec<Bytes> =
        writes.iter().map(|write| client::describe_write(write).2.clone()).collect();
    let has_writes = !writes.is_empty();
    let writes = match has_writes {
        false => Vec::new(),
        true => traced::handle_writes(daemon, head.extensions.clone(), writes, timeout_ms).await?,
    };
    let mut not_read = errors::into_read_failure(errors::node_overloaded(
        "the key was not read because the batch response would exceed its size limit",
    ));
    let mut got = Vec::new();
    if !gets.is_empty() {
        let request =
            GetManyRequest { keyspace, keys: gets.clone(), r, timeout_ms, consistency, region };
        match traced::handle_get_many(daemon, &head.extensions, request).await {
            Ok(reply) => got = reply.outcomes,
            Err(failure) if has_writes => not_read = failure,
            Err(failure) => return Err(failure),
        }
    }
    let mut is_retry = false;
    let writes = written_keys.iter().zip(writes).map(|(key, outcome)| match outcome.outcome {
        Some(put_outcome::Outcome::Stored(reply)) => {
            is_retry |= reply.is_retry;
            let mut stored = build_key_document(key);
            stored["context"] = json!(context::to_text(&reply.context));
            if reply.revision > 0 {
                stored["revision"] = json!(reply.revision.to_string());
            }
            if reply.siblings > 1 {
                stored["siblings"] = json!(reply.siblings);
            }
            (stored, true)
        }
        Some(put_outcome::Outcome::Failed(failure)) => (build_error_document(key, &failure), false),
        None => (build_key_document(key), false),
    });
    let writes: Vec<(Value, bool)> = writes.collect();
    let mut got = got.into_iter();
    let gets = gets.iter().map(|key| match got.next().and_then(|outcome| outcome.outcome) {
        Some(get_outcome::Outcome::Found(reply)) => {
            let (siblings, context) = (reply.siblings, reply.context);
            (item_to_json(&ScanItem { key: key.clone(), siblings, context }, false), true)
        }
        Some(get_outcome::Outcome::Failed(failure)) => (build_error_document(key, &failure), false),
        None => (build_error_document(key, &not_read), false),
    });
    let gets: Vec<(Value, bool)> = gets.collect();
    let results =
        positions.into_iter().map(|(is_write, at)| if is_write { &writes[at] } else { &gets[at] });
    let (mut lines, mut failures) = (Vec::new(), 0_u32);
    for (document, is_done) in results {
        lines.push(document.to_string());
        failures += u32::from(!is_done);
    }
    let (text, content_type) = match framing {
        Framing::Lines => (lines.join("\n") + "\n", "application/jsonl"),
        Framing::Array => (format!("[\n{}\n]\n", lines.join(",\n")), "application/json"),
    };
    let mut response = build_bytes_response(text.into(), content_type, false);
    if is_retry {
        response.headers_mut().insert(RETRY, HeaderValue::from_static("true"));
    }
    if failures > 0 {
        response.headers_mut().insert(FAILED_HEADER, failures.into());
    }
    Ok(response)
}

/// Derives the request ID of the document at `index` from the batch's request ID. The derivation is
/// deterministic, so a retried batch uses the same IDs.
fn derive_request_id(batch: &Bytes, index: usize) -> Bytes {
    if batch.is_empty() {
        return Bytes::new();
    }
    let hash = Sha256::new().chain_update(batch).chain_update((index as u64).to_be_bytes());
    Bytes::copy_from_slice(&hash.finalize()[..16])
}

fn build_key_document(key: &Bytes) -> Value {
    item_to_json(&ScanItem { key: key.clone(), ..ScanItem::default() }, true)
}

fn build_error_document(key: &Bytes, failure: &ErrorDetail) -> Value {
    let mut document = build_key_document(key);
    document["error"] = error_to_json(failure);
    document
}
