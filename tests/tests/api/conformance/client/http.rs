//! Sends conformance requests over HTTP.

use super::{
    ERRORS, TIMEOUT_MS, build_error_response, encode_base64, format_ttl, parse_json_bytes,
    parse_json_context, parse_json_key, parse_json_lines, parse_json_number,
};
use crate::api::conformance::request::{
    Action, Condition, Context, Request, Response, Status, Value, find_listed_keys,
    merge_delete_responses,
};
use crate::api::conformance::step::{ForeignHeader, Op};
use proto::context::{from_text, to_text};
use serde_json::{Value as Json, json};
use tests::http::{Connection, HttpResponse};
use tests::process::to_string_lossy;

pub(super) async fn send(
    connection: &mut Connection,
    request: &Request,
) -> Result<Vec<Response>, String> {
    let key = format!("/{}?", request.key(0));
    let (method, target, body) = match (request.op, &request.items[0].action) {
        (Op::Batch | Op::BatchDelete, _) => ("POST", "?".into(), build_batch_body(request)),
        (Op::PrefixDelete, _) => return delete_prefix(connection, request).await,
        (Op::List, _) => return list_keys(connection, request).await,
        (Op::Head, _) => ("HEAD", key, Vec::new()),
        (_, Action::Read) => ("GET", key, Vec::new()),
        (_, Action::Put(value)) => ("PUT", key, value.to_vec()),
        (_, Action::Delete) => ("DELETE", key, Vec::new()),
        (_, Action::Touch) => ("PATCH", key, Vec::new()),
        (_, Action::Add(by)) => ("POST", format!("{key}add={by}&"), Vec::new()),
        (_, action) => unreachable!("{action:?} has no HTTP request"),
    };
    let answer = send_request(connection, request, method, &target, &body).await?;
    let context = from_text(answer.header("kvd-context"));
    let number = |name| answer.header(name).parse().unwrap_or(0);
    let is_read = matches!(request.op, Op::Get | Op::Head);
    let response = match answer.status {
        200 if request.op.is_batch() => {
            return parse_batch_responses(&answer, &parse_json_lines(&answer.body)?);
        }
        200 if request.op == Op::Add => Response {
            revision: Some(number("kvd-revision")),
            sum: to_string_lossy(&answer.body).parse().ok(),
            ..Response::default()
        },
        200 if is_read => {
            let value = Value {
                bytes: (request.op == Op::Get).then(|| answer.body.clone().into()),
                size: Some(number("content-length")),
                expires_at_ms: Some(number("kvd-expires-at-ms")),
                revision: Some(number("kvd-revision")),
                ..Value::default()
            };
            Response { values: vec![value], ..Response::default() }
        }
        204 if !is_read => Response {
            revision: Some(number("kvd-revision")),
            siblings: Some(number("kvd-values")),
            ..Response::default()
        },
        304 if is_read => Response { status: Status::NotModified, ..Response::default() },
        404 if is_read => Response::default(),
        409 if request.op == Op::Head => Response::with_min_value_count(2),
        409 if is_read => parse_read_response(&answer.json()),
        _ => return Ok(vec![response_from_error(&answer)?; request.items.len()]),
    };
    let etag = context.as_ref().map(|context| format!("\"{}\"", to_text(context)));
    if etag.as_deref() != Some(answer.header("etag")) {
        return Err(format!("the context or the ETag is missing: {answer:?}"));
    }
    Ok(vec![Response { context, ..response }])
}

async fn send_request(
    connection: &mut Connection,
    request: &Request,
    method: &str,
    target: &str,
    body: &[u8],
) -> Result<HttpResponse, String> {
    let mut path = format!("/v1/kv/{}{target}timeout={TIMEOUT_MS}ms", request.keyspace);
    path.extend(request.r.map(|r| format!("&r={r}")));
    path.extend(request.w.map(|w| format!("&w={w}")));
    path.extend(request.strict.map(|strict| format!("&strict={strict}")));
    path.extend(request.consistency_name().map(|name| format!("&consistency={name}")));
    let headers = build_headers(request);
    let headers: Vec<(&str, &str)> = headers.iter().map(|(name, it)| (*name, &it[..])).collect();
    connection.send(method, &path, &headers, body).await.map_err(|error| error.to_string())
}

fn build_headers(request: &Request) -> Vec<(&'static str, String)> {
    let tag = |context: &Context| format!("\"{}\"", to_text(&context.bytes));
    let condition = request.condition.as_ref().map(|condition| match condition {
        Condition::Absent => ("if-none-match", "*".into()),
        Condition::Present => ("if-match", "*".into()),
        Condition::Changed(context) => ("if-none-match", tag(context)),
        Condition::Unchanged(one) if one.len() == 1 => ("if-match", tag(&one[0])),
        Condition::Unchanged(several) => {
            let weak = several.iter().map(|context| format!(", W/{}", tag(context)));
            ("if-match", format!("\"unrelated\"{}", weak.collect::<String>()))
        }
    });
    let context = request.context.as_ref().filter(|_| !request.op.is_batch());
    let foreign = request.header.map(|header| match header {
        ForeignHeader::ContentRange => ("content-range", "bytes 0-0/9".into()),
        ForeignHeader::GrpcContentType => ("content-type", "application/grpc".into()),
    });
    let headers = [
        condition,
        context.map(|context| ("kvd-context", to_text(&context.bytes))),
        request.ttl_ms.map(|ttl_ms| ("kvd-ttl", format_ttl(ttl_ms))),
        request.id.map(|id| ("kvd-request-id", format!("{id:032x}"))),
        request.is_retry.then(|| ("kvd-retry", "true".into())),
        foreign,
    ];
    headers.into_iter().flatten().collect()
}

fn build_batch_body(request: &Request) -> Vec<u8> {
    let mut body = Vec::new();
    for (index, item) in request.items.iter().enumerate() {
        let mut document = json!({ "key": request.key(index) });
        match &item.action {
            Action::Put(value) => document["value_b64"] = json!(encode_base64(value)),
            Action::Delete => document["delete"] = json!(true),
            _ => {}
        }
        if let (0, Some(context)) = (index, &request.context) {
            document["context"] = json!(to_text(&context.bytes));
        }
        body.extend(format!("{document}\n").into_bytes());
    }
    body
}

fn parse_batch_responses(answer: &HttpResponse, lines: &[Json]) -> Result<Vec<Response>, String> {
    let failures = lines.iter().filter(|line| line["error"].is_object()).count();
    if answer.header("kvd-failed").parse().unwrap_or(0) != failures {
        return Err(format!(
            "the Kvd-Failed header does not match the number of failed items: {answer:?}"
        ));
    }
    let response = |line: &Json| match line {
        _ if line["error"].is_object() => response_from_json_error(&line["error"], None),
        _ if line["values"].is_array() => Ok(parse_read_response(line)),
        _ => Ok(Response {
            revision: Some(parse_json_number(&line["revision"]).unwrap_or(0)),
            siblings: Some(parse_json_number(&line["siblings"]).unwrap_or(1)),
            context: parse_json_context(line),
            ..Response::default()
        }),
    };
    lines.iter().map(response).collect()
}

/// Lists the keys and deletes them in a batch that is sent as a JSON array.
async fn delete_prefix(
    connection: &mut Connection,
    request: &Request,
) -> Result<Vec<Response>, String> {
    let listing = list_keys(connection, &request.to_listing()).await?;
    let documents = find_listed_keys(&listing).into_iter().map(|(index, context)| {
        json!({ "key": request.key(index), "delete": true, "context": to_text(&context) })
    });
    let documents: Vec<Json> = documents.collect();
    if documents.is_empty() {
        return Ok(listing);
    }
    let body = format!("{:#}", json!(documents));
    let answer = send_request(connection, request, "POST", "?", body.as_bytes()).await?;
    let Json::Array(results) = answer.json() else {
        return Err(format!("the response to an array is not an array: {answer:?}"));
    };
    merge_delete_responses(listing, parse_batch_responses(&answer, &results)?)
}

async fn list_keys(
    connection: &mut Connection,
    request: &Request,
) -> Result<Vec<Response>, String> {
    let (mut listed, mut after) = (Vec::new(), String::new());
    loop {
        let (group, limit) = (&request.group, request.page_size);
        let target = format!("?prefix={group}/&limit={limit}&after={after}&");
        let answer = send_request(connection, request, "GET", &target, b"").await?;
        if answer.status != 200 {
            return Ok(vec![response_from_error(&answer)?; request.items.len()]);
        }
        let lines = parse_json_lines(&answer.body)?;
        after = answer.header("kvd-next").to_owned();
        if lines.len() > limit as usize || (lines.is_empty() && !after.is_empty()) {
            return Err(format!("listing returned an empty or oversized page: {answer:?}"));
        }
        listed.extend(lines.iter().map(|line| (parse_json_key(line), parse_read_response(line))));
        if after.is_empty() {
            return request.split_listing_by_key(listed);
        }
    }
}

fn parse_read_response(document: &Json) -> Response {
    let value = |value: &Json| Value {
        bytes: parse_json_bytes(value, "value"),
        expires_at_ms: Some(parse_json_number(&value["expires_at_ms"]).unwrap_or(0)),
        revision: Some(parse_json_number(&value["revision"]).unwrap_or(0)),
        ..Value::default()
    };
    let values = document["values"].as_array().into_iter().flatten().map(value).collect();
    Response { values, context: parse_json_context(document), ..Response::default() }
}

fn response_from_error(answer: &HttpResponse) -> Result<Response, String> {
    if let [error] = &parse_json_lines(&answer.body)?[..] {
        return response_from_json_error(error, Some(answer.status));
    }
    // The response to HEAD has only a status.
    let codes = ERRORS.iter().filter(|error| error.1 == answer.status).map(|error| error.0);
    let (status, message) = (Status::Rejected(codes.collect()), format!("{answer:?}"));
    Ok(Response { status, message, ..Response::default() })
}

fn response_from_json_error(error: &Json, actual: Option<u16>) -> Result<Response, String> {
    let field = |name: &str| error[name].as_str().unwrap_or_default();
    let has_status = |(expected, _, _)| actual.is_none_or(|actual| actual == expected);
    build_error_response(field("code"), field("outcome"), format!("{actual:?} {error}"), has_status)
}
