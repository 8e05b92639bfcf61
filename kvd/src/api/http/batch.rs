//! Batch requests over HTTP: `POST /v1/kv/KEYSPACE` with one JSON document per key.

use super::headers::{Operation, Options};
use super::kv::{build_bytes_response, item_to_json, read_body, translate_empty_context};
use super::query::QueryParameters;
use crate::api::caller::check_http_right;
use crate::api::client;
use crate::api::daemon::Daemon;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::request::Parts;
use http::{HeaderName, Response, StatusCode};
use kvd_coordinator::batch::KEYS_MAX;
use kvd_core::quorum::sizes::Quorum;
use kvd_net::access::Permission;
use kvd_net::errors::{self, Failure};
use kvd_net::listener::protocol::{Protocol, error_to_json};
use proto::v1::{
    ErrorDetail, GetManyRequest, PutManyRequest, PutRequest, ScanItem, get_outcome, put_outcome,
};
use proto::{context, ttl};
use serde::Deserialize;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use std::sync::Arc;
use tonic::body::Body;

/// Maximum size of a batch request body, in bytes.
const BODY_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Response header that reports how many operations in the batch failed.
const FAILED_HEADER: HeaderName = HeaderName::from_static("kvd-failed");

/// One operation in a batch request, encoded as a JSON document. The operation is a put if the
/// document contains a value, and a get otherwise.
#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
struct BatchDocument {
    key: Option<String>,
    key_b64: Option<String>,
    value: Option<String>,
    value_b64: Option<String>,
    context: Option<String>,
    ttl: Option<String>,
}

/// The error summary for an oversized batch. The batch handler matches on this string to select
/// HTTP status 413.
const TOO_LARGE: &str = "the batch is too large";

enum BatchOperation {
    Get(Bytes),
    Put(PutRequest),
}

pub(super) async fn handle_batch_request(
    daemon: &Arc<Daemon>,
    head: Parts,
    body: Body,
    keyspace: String,
) -> Result<Response<Body>, Failure> {
    match execute_batch(daemon, head, body, keyspace).await {
        // The error code is ARGUMENT_INVALID, as over gRPC, which on its own maps to 400.
        Err(failure) if failure.what == TOO_LARGE => {
            let mut response = Protocol::Http.error_response(&failure);
            *response.status_mut() = StatusCode::PAYLOAD_TOO_LARGE;
            Ok(response)
        }
        outcome => outcome,
    }
}

/// Executes a batch request. The entire request is validated before any put runs. Errors that occur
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
        errors::invalid_argument(
            TOO_LARGE,
            format!("the limit is {limit}; split it into smaller batches"),
        )
    };
    let too_long = |_| too_large(format!("{BODY_BYTES_MAX} bytes"));
    let body = read_body(&head, body, BODY_BYTES_MAX, too_long).await?;
    let (mut gets, mut puts, mut positions) = (Vec::new(), Vec::new(), Vec::new());
    for (number, item) in parse_documents(&body)?.into_iter().enumerate() {
        let invalid = |reason: String| {
            let summary = format!("invalid document {} in the batch", number + 1);
            errors::invalid_argument(&summary, reason)
        };
        match item.into_operation().map_err(invalid)? {
            BatchOperation::Get(key) => {
                positions.push((false, gets.len()));
                gets.push(key);
            }
            BatchOperation::Put(mut put) => {
                if !put.replace && put.context.is_empty() {
                    put.context = translate_empty_context(&daemon.node, &keyspace, &put.key, false);
                }
                positions.push((true, puts.len()));
                puts.push(PutRequest {
                    keyspace: keyspace.clone(),
                    w,
                    strict,
                    consistency,
                    region: region.clone(),
                    ttl_ms: put.ttl_ms.or(options.ttl_ms),
                    request_id: derive_request_id(&options.request_id, number),
                    retry: options.is_retry,
                    ..put
                });
            }
        }
    }
    if gets.len().max(puts.len()) > KEYS_MAX {
        return Err(too_large(format!("{KEYS_MAX} puts and {KEYS_MAX} gets")));
    }
    if !gets.is_empty() {
        check_http_right(&daemon.node, &head.extensions, Permission::Read, &keyspace)?;
        let cluster = daemon.node.cluster()?;
        let settings = cluster.keyspace(&keyspace)?;
        let n =
            settings.quorum_n_at(&cluster.resolve_consistency(settings, (consistency, &region))?);
        Quorum::new(n, "R", r, settings.r.min(n)).map_err(|it| errors::invalid_quorum(&it))?;
    }
    // Run the puts first so that gets in the same batch see them.
    let put_keys: Vec<Bytes> = puts.iter().map(|put| put.key.clone()).collect();
    let has_puts = !puts.is_empty();
    let puts = match has_puts {
        false => Vec::new(),
        true => {
            let request = PutManyRequest { puts, timeout_ms };
            client::handle_put_many(daemon, head.extensions.clone(), request).await?.outcomes
        }
    };
    let mut not_read = errors::into_read_failure(errors::node_overloaded(
        "the key was not read because the batch response would exceed its size limit",
    ));
    let mut got = Vec::new();
    if !gets.is_empty() {
        let request =
            GetManyRequest { keyspace, keys: gets.clone(), r, timeout_ms, consistency, region };
        match client::handle_get_many(daemon, &head.extensions, request).await {
            Ok(reply) => got = reply.outcomes,
            Err(failure) if has_puts => not_read = failure,
            Err(failure) => return Err(failure),
        }
    }
    let puts = put_keys.iter().zip(puts).map(|(key, outcome)| match outcome.outcome {
        Some(put_outcome::Outcome::Stored(reply)) => {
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
    let puts: Vec<(Value, bool)> = puts.collect();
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
    let all = positions.into_iter().map(|(is_put, at)| if is_put { &puts[at] } else { &gets[at] });
    let (mut text, mut failures) = (String::new(), 0_u32);
    for (document, is_done) in all {
        text += &format!("{document}\n");
        failures += u32::from(!is_done);
    }
    let mut response = build_bytes_response(text.into(), "application/jsonl", false);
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

/// Parses a batch request body into JSON documents. Newlines between documents are optional,
/// because `curl -d @FILE` strips them.
fn parse_documents(body: &[u8]) -> Result<Vec<BatchDocument>, Failure> {
    let invalid = |reason: String| errors::invalid_argument("invalid batch", reason);
    if body.starts_with(b"\xff\xfe") || body.starts_with(b"\xfe\xff") {
        return Err(invalid("the body is encoded as UTF-16, but must be UTF-8".into()));
    }
    let text = body.strip_prefix(b"\xef\xbb\xbf").unwrap_or(body);
    let items = serde_json::Deserializer::from_slice(text).into_iter::<BatchDocument>();
    let items = items.collect::<Result<Vec<BatchDocument>, _>>().map_err(|error| {
        invalid(format!("{error}; expected documents such as {{\"key\":\"k\",\"value\":\"v\"}}"))
    })?;
    match items.is_empty() {
        true => Err(invalid("the request body is empty".into())),
        false => Ok(items),
    }
}

impl BatchDocument {
    fn into_operation(self) -> Result<BatchOperation, String> {
        let key = decode_text_or_base64("key", self.key, self.key_b64)?
            .ok_or("the key field is missing")?;
        let value = decode_text_or_base64("value", self.value, self.value_b64)?;
        let is_get = self.context.is_none() && self.ttl.is_none();
        let Some(value) = value else {
            return if is_get {
                Ok(BatchOperation::Get(key))
            } else {
                Err("the value field is required when context or ttl is set".into())
            };
        };
        let context = self.context.map(|text| context::from_text(&text));
        let ttl_ms = self.ttl.map(|text| ttl::parse(&text));
        if context == Some(None) {
            return Err("invalid context field: expected a context from an earlier response".into());
        }
        if ttl_ms == Some(None) {
            return Err(format!("invalid ttl field: expected {}", ttl::WANTED));
        }
        let (context, ttl_ms) = (context.flatten(), ttl_ms.flatten());
        Ok(BatchOperation::Put(PutRequest {
            key,
            value,
            replace: context.is_none(),
            context: context.unwrap_or_default(),
            ttl_ms,
            ..PutRequest::default()
        }))
    }
}

/// Decodes a field that can be given either as text (`name`) or in base64 (`name_b64`). Returns
/// `None` if neither form is present.
fn decode_text_or_base64(
    name: &str,
    text: Option<String>,
    encoded: Option<String>,
) -> Result<Option<Bytes>, String> {
    match (text, encoded) {
        (Some(_), Some(_)) => Err(format!("{name} and {name}_b64 cannot both be set")),
        (Some(text), None) => Ok(Some(text.into())),
        (None, Some(encoded)) => match STANDARD.decode(encoded) {
            Ok(bytes) => Ok(Some(bytes.into())),
            Err(_) => Err(format!("invalid {name}_b64 field: expected base64")),
        },
        (None, None) => Ok(None),
    }
}

fn build_key_document(key: &Bytes) -> Value {
    item_to_json(&ScanItem { key: key.clone(), ..ScanItem::default() }, true)
}

fn build_error_document(key: &Bytes, failure: &ErrorDetail) -> Value {
    let mut document = build_key_document(key);
    document["error"] = error_to_json(failure);
    document
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn documents_parse_with_or_without_newlines() {
        let text = "{\"key\":\"a\",\"value\":\"1\"}\r\n{\"key\":\"b\"}";
        let count = |body: &str| parse_documents(body.as_bytes()).map(|items| items.len()).ok();
        assert_eq!(count(text), Some(2));
        assert_eq!(count(&text.replace("\r\n", "")), Some(2));
        assert_eq!(count(&format!("\u{feff}{text}\n\n")), Some(2));
        for invalid in ["", "[]", "{\"key\":1}", "{\"kye\":\"a\"}", "{\"key\":\"a\"", "\u{fffe}"] {
            assert_eq!(count(invalid), None, "{invalid}");
        }
        let reason = parse_documents(b"\xff\xfe{\0").unwrap_err().why;
        assert!(reason.contains("UTF-16"), "{reason}");
    }

    #[test]
    fn document_is_a_put_only_if_it_has_a_value() {
        let parse_operation =
            |text: &str| parse_documents(text.as_bytes()).unwrap().remove(0).into_operation();
        let Ok(BatchOperation::Put(put)) =
            parse_operation(r#"{"key_b64":"/w==","value":"v","ttl":"2s"}"#)
        else {
            panic!("expected a put")
        };
        assert_eq!((&put.key[..], put.replace, put.ttl_ms), (&b"\xff"[..], true, Some(2000)));
        assert!(
            matches!(parse_operation(r#"{"key":"k"}"#), Ok(BatchOperation::Get(key)) if key == "k")
        );
        for invalid in [
            r#"{"value":"v"}"#,
            r#"{"key":"k","ttl":"2s"}"#,
            r#"{"key":"k","value":"v","ttl":"soon"}"#,
            r#"{"key":"k","value":"v","context":"x"}"#,
            r#"{"key":"k","key_b64":"aw==","value":"v"}"#,
            r#"{"key":"k","value_b64":"?"}"#,
        ] {
            assert!(parse_operation(invalid).is_err(), "{invalid}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_keys_and_values_round_trip(key: String, value: Vec<u8>) {
            let document = json!({ "key": key, "value_b64": STANDARD.encode(&value) }).to_string();
            let Ok(BatchOperation::Put(put)) = parse_documents(document.as_bytes()).unwrap().remove(0).into_operation() else {
                panic!("expected a put")
            };
            prop_assert_eq!((put.key, put.value), (Bytes::from(key), Bytes::from(value)));
        }

        #[test]
        fn arbitrary_body_never_panics(body: Vec<u8>) {
            let _ = parse_documents(&body);
        }
    }
}
