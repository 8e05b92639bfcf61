//! Parses request options from HTTP headers. If a request sets an option that its operation does
//! not support, the request is rejected before it has any effect.

use bytes::Bytes;
use http::header::{
    CONTENT_ENCODING, CONTENT_RANGE, IF_MATCH, IF_NONE_MATCH, IF_UNMODIFIED_SINCE,
    TRANSFER_ENCODING,
};
use http::{HeaderMap, HeaderName, HeaderValue};
use kvd_net::errors::{self, Failure};
use kvd_net::listener::protocol::{CONTEXT, REQUEST_ID};
use kvd_net::listener::window::NOT_AFTER;
use proto::v1::WriteAttempt;
use proto::value_type::ValueType;
use proto::{context, ttl};

/// Request header that marks a write as a retry of an earlier attempt that may or may not have been
/// applied.
pub(super) const RETRY: HeaderName = HeaderName::from_static("kvd-retry");

/// Request header that identifies one attempt of a write whose request ID is never reused.
const ATTEMPT: HeaderName = HeaderName::from_static("kvd-attempt");

/// Request header that sets the TTL of a value.
const TTL: HeaderName = HeaderName::from_static("kvd-ttl");

/// Request header that makes a put keep the expiry time of the current value.
const KEEP_TTL: HeaderName = HeaderName::from_static("kvd-keep-ttl");

/// Request header that sets the expiry time of a put's value, in Unix milliseconds.
const EXPIRY: HeaderName = HeaderName::from_static("kvd-expiry");

/// Request and response header with the type of a value that is not a string.
pub(super) const VALUE_TYPE: HeaderName = HeaderName::from_static("kvd-value-type");

/// The recognized `Kvd-` header names, without the prefix. The list includes response headers,
/// because a client may copy them into a request. Any other `Kvd-` header is assumed to be
/// misspelled or to belong to a later release.
const KNOWN_HEADERS: [&str; 16] = [
    "attempt",
    "context",
    "expiry",
    "keep-ttl",
    "not-after",
    "request-id",
    "retry",
    "ttl",
    "expires-at-ms",
    "failed",
    "missing",
    "next",
    "revision",
    "time",
    "value-type",
    "values",
];

/// The kind of key-value operation that an HTTP request performs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Operation {
    Get,
    Put,
    Delete,
    Add,
    Touch,
    List,
    Batch,
}

/// The value of `If-Match` or `If-None-Match`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum EntityTags {
    /// The wildcard `*`, which matches any value.
    Any,
    /// The causal contexts decoded from the listed entity tags. Tags that kvd did not issue are
    /// ignored.
    Contexts(Vec<Bytes>),
}

impl EntityTags {
    /// Returns whether these entity tags match a value whose causal context is `context`.
    pub(super) fn matches(&self, context: &Bytes) -> bool {
        match self {
            Self::Any => true,
            Self::Contexts(contexts) => contexts.contains(context),
        }
    }
}

/// The request options parsed from HTTP headers.
#[derive(Debug)]
pub(super) struct Options {
    pub(super) context: Option<Bytes>,
    pub(super) if_match: Option<EntityTags>,
    pub(super) if_none_match: Option<EntityTags>,
    pub(super) ttl_ms: Option<u64>,
    pub(super) keep_ttl: bool,
    pub(super) expires_at_ms: Option<u64>,
    pub(super) value_type: ValueType,
    /// The request ID, or empty if the client sent none.
    pub(super) request_id: Bytes,
    pub(super) is_retry: bool,
    pub(super) attempt: Option<WriteAttempt>,
}

impl Options {
    /// Parses the request options from `headers`. Fails if `operation` does not support one of the
    /// options.
    pub(super) fn from_headers(headers: &HeaderMap, operation: Operation) -> Result<Self, Failure> {
        use Operation::{Add, Batch, Delete, Get, List, Put, Touch};
        let is_unknown = |name: &&HeaderName| {
            name.as_str()
                .strip_prefix("kvd-")
                .is_some_and(|option| !KNOWN_HEADERS.contains(&option))
        };
        if let Some(name) = headers.keys().find(is_unknown) {
            let reason = "the supported headers are Kvd-Attempt, Kvd-Context, Kvd-Expiry, \
                          Kvd-Keep-Ttl, Kvd-Not-After, Kvd-Request-Id, Kvd-Retry, Kvd-Ttl and \
                          Kvd-Value-Type";
            return Err(errors::invalid_argument(&format!("unknown header {name}"), reason));
        }
        let request_id = parse_request_id_header(headers)?;
        let is_retry = parse_retry_header(headers, !request_id.is_empty())?;
        let attempt = parse_attempt_header(headers, &request_id)?;
        let options = Self {
            context: parse_context_header(headers)?,
            if_match: parse_entity_tags(headers, &IF_MATCH),
            if_none_match: parse_entity_tags(headers, &IF_NONE_MATCH),
            ttl_ms: parse_ttl_header(headers)?,
            keep_ttl: parse_or_default(headers, &KEEP_TTL)?,
            expires_at_ms: parse_expiry_header(headers)?,
            value_type: parse_or_default(headers, &VALUE_TYPE)?,
            is_retry,
            attempt: attempt.map(|attempt| WriteAttempt { is_retry, ..attempt }),
            request_id,
        };
        // Every 504 response includes a context for the retry. That context is empty if the
        // operation does not accept one.
        let has_context = options.context.as_ref().is_some_and(|context| !context.is_empty());
        let is_write = !matches!(operation, Get | List);
        let takes_condition = matches!(operation, Get | Put | Delete);
        let takes_ttl = matches!(operation, Put | Add | Touch | Batch);
        let conditions = "conditions apply to GET, HEAD, PUT and DELETE of a single key";
        let unsupported = [
            (
                "Kvd-Keep-Ttl",
                options.keep_ttl && operation != Put,
                "the header is supported only for PUT",
            ),
            (
                "Kvd-Expiry",
                options.expires_at_ms.is_some() && (operation != Put || options.ttl_ms.is_some()),
                "the header is supported only for PUT, and cannot be combined with Kvd-Ttl",
            ),
            (
                "Kvd-Value-Type",
                options.value_type.is_collection() && is_write && operation != Put,
                "the header is supported only for PUT; in a batch, use the value_type field",
            ),
            (
                "Kvd-Context",
                has_context && !matches!(operation, Put | Delete),
                "the header is supported only for PUT and DELETE of a single key; in a batch, \
                 use the context field",
            ),
            ("If-Match", options.if_match.is_some() && !takes_condition, conditions),
            ("If-None-Match", options.if_none_match.is_some() && !takes_condition, conditions),
            (
                "Kvd-Ttl",
                options.ttl_ms.is_some() && !takes_ttl,
                "the header is supported only for PUT, PATCH, counter increments and batches",
            ),
            (
                "Kvd-Attempt",
                options.attempt.is_some() && !matches!(operation, Put | Delete | Batch),
                "the header is supported only for PUT, DELETE and batches",
            ),
            (
                "Kvd-Not-After",
                !is_write && headers.contains_key(NOT_AFTER),
                "the header is supported only for writes",
            ),
            (
                "Content-Range",
                headers.contains_key(CONTENT_RANGE) && is_write,
                "partial writes are not supported; a write replaces the whole value",
            ),
            (
                "Content-Encoding",
                is_write && has_other_coding(headers, &CONTENT_ENCODING, "identity"),
                "kvd does not decode request bodies; send the body uncompressed, or omit the \
                 header to store the compressed bytes",
            ),
            (
                "Transfer-Encoding",
                is_write && has_other_coding(headers, &TRANSFER_ENCODING, "chunked"),
                "the only supported transfer coding is chunked",
            ),
            (
                "If-Unmodified-Since",
                headers.contains_key(IF_UNMODIFIED_SINCE) && is_write,
                "values have no modification date; use If-Match with an ETag",
            ),
        ];
        match unsupported.into_iter().find(|(_, is_present, _)| *is_present) {
            Some((name, _, reason)) => Err(errors::invalid_argument(
                &format!("{name} is not supported for this request"),
                reason,
            )),
            None => Ok(options),
        }
    }
}

/// Returns whether any header called `name` lists a coding other than `supported`.
fn has_other_coding(headers: &HeaderMap, name: &HeaderName, supported: &str) -> bool {
    let lists = headers.get_all(name).into_iter().map(HeaderValue::as_bytes);
    let mut codings =
        lists.flat_map(|list| list.split(|byte| *byte == b',')).map(<[u8]>::trim_ascii);
    codings.any(|coding| !coding.is_empty() && !coding.eq_ignore_ascii_case(supported.as_bytes()))
}

fn invalid_header_error(name: &str, reason: impl Into<String>) -> Failure {
    errors::invalid_argument(&format!("invalid {name} header"), reason)
}

/// Returns the value of a header that may appear only once.
fn get_single_header_value<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> Result<Option<&'a str>, Failure> {
    let mut values = headers.get_all(name).into_iter();
    match (values.next().map(HeaderValue::to_str), values.next()) {
        (None, _) => Ok(None),
        (Some(Ok(text)), None) => Ok(Some(text)),
        (Some(Err(_)), None) => Err(invalid_header_error(name.as_str(), "expected ASCII text")),
        (Some(_), Some(_)) => {
            Err(invalid_header_error(name.as_str(), "the header appears more than once"))
        }
    }
}

fn parse_or_default<T: std::str::FromStr<Err: ToString> + Default>(
    headers: &HeaderMap,
    name: &HeaderName,
) -> Result<T, Failure> {
    let parsed = get_single_header_value(headers, name)?.map_or(Ok(T::default()), str::parse::<T>);
    parsed.map_err(|error| invalid_header_error(name.as_str(), error.to_string()))
}

fn parse_context_header(headers: &HeaderMap) -> Result<Option<Bytes>, Failure> {
    let refused = || {
        invalid_header_error(
            "Kvd-Context",
            "expected the Kvd-Context value from an earlier response",
        )
    };
    get_single_header_value(headers, &CONTEXT)?
        .map(|text| context::from_text(text).ok_or_else(refused))
        .transpose()
}

/// Parses the entity tags in the header `name`, treating weak tags as strong. This is safe because
/// kvd's tags identify a version of the value regardless of its encoding. A proxy that compresses
/// the response marks the tag as weak but does not otherwise change it.
fn parse_entity_tags(headers: &HeaderMap, name: &HeaderName) -> Option<EntityTags> {
    headers.get(name)?;
    let lines = headers.get_all(name).into_iter().filter_map(|line| line.to_str().ok());
    let tags: Vec<&str> = lines.flat_map(|line| line.split(',')).map(str::trim).collect();
    if tags == ["*"] {
        return Some(EntityTags::Any);
    }
    let parse = |tag: &&str| context::from_text(tag.trim_start_matches("W/").trim_matches('"'));
    Some(EntityTags::Contexts(tags.iter().filter_map(parse).collect()))
}

/// Parses the `Kvd-Request-Id` header, which contains a 16-byte ID in hexadecimal. Dashes are
/// optional.
fn parse_request_id_header(headers: &HeaderMap) -> Result<Bytes, Failure> {
    let Some(text) = get_single_header_value(headers, &REQUEST_ID)? else {
        return Ok(Bytes::new());
    };
    let digits: String = text.chars().filter(|c| *c != '-').collect();
    let is_hex = digits.len() == 32 && digits.bytes().all(|digit| digit.is_ascii_hexdigit());
    let id = u128::from_str_radix(&digits, 16).ok().filter(|_| is_hex);
    let id = id.map(|id| id.to_be_bytes().to_vec().into());
    id.ok_or_else(|| invalid_header_error("Kvd-Request-Id", "expected a UUID or 32 hex digits"))
}

/// Parses the `Kvd-Attempt` header. The request ID supplies the writer and the sequence number.
fn parse_attempt_header(
    headers: &HeaderMap,
    request_id: &[u8],
) -> Result<Option<WriteAttempt>, Failure> {
    let Some(text) = get_single_header_value(headers, &ATTEMPT)? else { return Ok(None) };
    let parse = || {
        let id = u128::from_be_bytes(request_id.try_into().ok()?);
        let mut parts = text.split(';').map(str::trim);
        let mut attempt = WriteAttempt {
            writer: (id >> 64) as u64,
            sequence: id as u32,
            number: parts.next()?.parse().ok()?,
            ..WriteAttempt::default()
        };
        for part in parts {
            match part.split_once('=')? {
                ("min-rank", rank) => attempt.min_rank = rank.parse().ok()?,
                ("max-rank", rank) => attempt.max_rank = rank.parse().ok()?,
                _ => return None,
            }
        }
        Some(attempt)
    };
    let expected = "expected NUMBER[; min-rank=RANK][; max-rank=RANK], and a Kvd-Request-Id header";
    parse().map(Some).ok_or_else(|| invalid_header_error("Kvd-Attempt", expected))
}

fn parse_retry_header(headers: &HeaderMap, has_request_id: bool) -> Result<bool, Failure> {
    match get_single_header_value(headers, &RETRY)? {
        None | Some("false") => Ok(false),
        Some("true") if has_request_id => Ok(true),
        Some("true") => Err(invalid_header_error(
            "Kvd-Retry",
            "a retry requires the Kvd-Request-Id of the first attempt",
        )),
        Some(_) => Err(invalid_header_error("Kvd-Retry", "expected true or false")),
    }
}

fn parse_expiry_header(headers: &HeaderMap) -> Result<Option<u64>, Failure> {
    let refused = || invalid_header_error("Kvd-Expiry", "expected a time in Unix milliseconds");
    get_single_header_value(headers, &EXPIRY)?
        .map(|text| text.parse().ok().filter(|at_ms| *at_ms > 0).ok_or_else(refused))
        .transpose()
}

fn parse_ttl_header(headers: &HeaderMap) -> Result<Option<u64>, Failure> {
    let refused = || invalid_header_error("Kvd-Ttl", format!("expected {}", ttl::WANTED));
    get_single_header_value(headers, &TTL)?
        .map(|text| ttl::parse(text).ok_or_else(refused))
        .transpose()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn make_headers(lines: &[(&'static str, &str)]) -> HeaderMap {
        let line = |(name, value): &(&'static str, &str)| {
            (HeaderName::from_static(name), value.parse().unwrap())
        };
        lines.iter().map(line).collect()
    }

    #[test]
    fn a_repeated_option_is_rejected() {
        let twice = make_headers(&[("kvd-ttl", "1s"), ("kvd-ttl", "2s")]);
        assert!(
            Options::from_headers(&twice, Operation::Put)
                .unwrap_err()
                .why
                .contains("more than once")
        );
    }

    proptest! {
        #[test]
        fn all_contexts_in_entity_tag_list_are_parsed(contexts: Vec<(Vec<u8>, bool)>, junk in "[a-j\"W/ ]{0,9}") {
            let tag = |(context, is_weak): &(Vec<u8>, bool)| {
                format!("{}\"{}\"", if *is_weak { "W/" } else { "" }, context::to_text(context))
            };
            let list = contexts.iter().map(tag).collect::<Vec<_>>().join(" , ");
            let found = parse_entity_tags(&make_headers(&[("if-match", &junk), ("if-match", &list)]), &IF_MATCH);
            let expected = contexts.into_iter().map(|(context, _)| context.into()).collect();
            prop_assert_eq!(found, Some(EntityTags::Contexts(expected)));
        }
    }
}
