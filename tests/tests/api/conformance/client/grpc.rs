//! Sends conformance requests over gRPC.

use super::{TIMEOUT_MS, build_error_response};
use crate::api::conformance::request::{Action, Condition, Request, Response, Value};
use crate::api::conformance::step::Op;
use bytes::Bytes;
use proto::client::Client;
use proto::v1::{self, OnlyIf, get_outcome, put_outcome};
use tonic::{Code, Status};

pub(super) async fn send(client: &Client, request: &Request) -> Result<Vec<Response>, String> {
    let (mut kv, timeout_ms, consistency) = (client.kv(), TIMEOUT_MS, request.consistency.into());
    let (keyspace, key) = (request.keyspace.clone(), Bytes::from(request.key(0)));
    let put = build_put_request(request, 0);
    let response = match (request.op, &request.items[0].action) {
        (Op::Batch, _) => return send_batch(client, request).await,
        (Op::List, _) => return list_keys(client, request).await,
        (_, Action::Read) => {
            let (r, without_values) = (request.r, request.op == Op::Head);
            let get = v1::GetRequest {
                keyspace,
                key,
                r,
                timeout_ms,
                without_values,
                explain: false,
                consistency,
                region: String::new(),
            };
            let reply = kv.get(get).await.map(tonic::Response::into_inner);
            reply.map(|reply| build_read_response(reply.siblings, reply.context, !without_values))
        }
        (_, Action::Put(_)) => {
            kv.put(put).await.map(|reply| build_write_response(reply.into_inner()))
        }
        (_, Action::Delete) => {
            let v1::PutRequest { context, w, strict, request_id, replace, only_if, retry, .. } =
                put;
            let delete = v1::DeleteRequest {
                keyspace,
                key,
                context,
                w,
                strict,
                timeout_ms,
                request_id,
                explain: false,
                replace,
                only_if,
                retry,
                consistency,
                region: String::new(),
            };
            kv.delete(delete).await.map(|reply| build_write_response(reply.into_inner()))
        }
        (_, Action::Touch) => {
            let touch = v1::TouchRequest {
                keyspace,
                key,
                ttl_ms: request.ttl_ms,
                timeout_ms,
                consistency,
                region: String::new(),
            };
            kv.touch(touch).await.map(|reply| build_write_response(reply.into_inner()))
        }
        (_, &Action::Add(by)) => {
            let (request_id, retry) = (put.request_id, put.retry);
            let add = v1::AddRequest {
                keyspace,
                key,
                by,
                timeout_ms,
                request_id,
                retry,
                ttl_ms: request.ttl_ms,
                consistency,
                region: String::new(),
            };
            kv.add(add).await.map(tonic::Response::into_inner).map(|reply| Response {
                sum: Some(reply.number),
                revision: Some(reply.revision),
                context: Some(reply.context),
                ..Response::default()
            })
        }
        (_, action) => unreachable!("{action:?} has no gRPC call"),
    };
    Ok(vec![response.or_else(response_from_status)?])
}

fn build_put_request(request: &Request, index: usize) -> v1::PutRequest {
    let context = request.context.as_ref().map(|context| context.bytes.clone());
    let (only_if, context) = match &request.condition {
        _ if index > 0 => (OnlyIf::Unspecified, None),
        None => (OnlyIf::Unspecified, context),
        Some(Condition::Absent) => (OnlyIf::Absent, None),
        Some(Condition::Present) => (OnlyIf::Present, None),
        Some(Condition::Unchanged(seen)) => (OnlyIf::Unchanged, Some(seen[0].bytes.clone())),
        Some(Condition::Changed(_)) => unreachable!("only HTTP has this condition"),
    };
    // The items of a batch need unrelated IDs.
    let id = request.id.map(|id| match request.op {
        Op::Batch => id.wrapping_mul(0x2360_ed05_1fc6_5da4_4385_df64_9fcc_f645 + 2 * index as u128),
        _ => id,
    });
    v1::PutRequest {
        keyspace: request.keyspace.clone(),
        key: request.key(index).into(),
        value: match &request.items[index].action {
            Action::Put(value) => value.clone(),
            _ => Bytes::new(),
        },
        replace: context.is_none(),
        context: context.unwrap_or_default(),
        only_if: only_if.into(),
        w: request.w,
        strict: request.strict,
        ttl_ms: request.ttl_ms,
        request_id: id.map(|id| id.to_be_bytes().to_vec().into()).unwrap_or_default(),
        retry: request.is_retry,
        timeout_ms: TIMEOUT_MS,
        consistency: request.consistency.into(),
        ..v1::PutRequest::default()
    }
}

/// Sends a `PutMany` request with two puts, followed by a `GetMany` request with one key.
async fn send_batch(client: &Client, request: &Request) -> Result<Vec<Response>, String> {
    let (puts, timeout_ms) =
        (vec![build_put_request(request, 0), build_put_request(request, 1)], TIMEOUT_MS);
    let reply = client.kv().put_many(v1::PutManyRequest { puts, timeout_ms }).await;
    let mut responses = Vec::new();
    for put in reply.map_err(|status| status.to_string())?.into_inner().outcomes {
        responses.push(match put.outcome.ok_or("the batch reply has no outcome for a put")? {
            put_outcome::Outcome::Stored(reply) => build_write_response(reply),
            put_outcome::Outcome::Failed(detail) => response_from_error_detail(&detail, None)?,
        });
    }
    let (keyspace, keys) = (request.keyspace.clone(), vec![request.key(2).into()]);
    let consistency = request.consistency.into();
    let get = v1::GetManyRequest {
        keyspace,
        keys,
        r: request.r,
        timeout_ms,
        consistency,
        region: String::new(),
    };
    let outcomes = match client.kv().get_many(get).await {
        Ok(reply) => reply.into_inner().outcomes,
        Err(status) => return Ok([responses, vec![response_from_status(status)?]].concat()),
    };
    for get in outcomes {
        responses.push(match get.outcome.ok_or("the batch reply has no outcome for a get")? {
            get_outcome::Outcome::Found(reply) => {
                build_read_response(reply.siblings, reply.context, true)
            }
            get_outcome::Outcome::Failed(detail) => response_from_error_detail(&detail, None)?,
        });
    }
    Ok(responses)
}

async fn list_keys(client: &Client, request: &Request) -> Result<Vec<Response>, String> {
    let mut scan = v1::ScanRequest {
        keyspace: request.keyspace.clone(),
        prefix: format!("{}/", request.group).into(),
        limit: request.page_size,
        timeout_ms: TIMEOUT_MS,
        consistency: request.consistency.into(),
        ..v1::ScanRequest::default()
    };
    let mut listed = Vec::new();
    loop {
        let page = match client.kv().scan(scan.clone()).await {
            Ok(page) => page.into_inner(),
            Err(status) => return Ok(vec![response_from_status(status)?; request.items.len()]),
        };
        let is_stalled = page.items.is_empty() && !page.next.is_empty();
        if !page.complete || is_stalled || page.items.len() > request.page_size as usize {
            return Err(format!("scan returned an incomplete, empty or oversized page: {page:?}"));
        }
        let key = |item: &v1::ScanItem| tests::process::to_string_lossy(&item.key);
        listed.extend(
            page.items
                .into_iter()
                .map(|it| (key(&it), build_read_response(it.siblings, it.context, true))),
        );
        if page.next.is_empty() {
            return request.split_listing_by_key(listed);
        }
        scan.cursor = page.next;
    }
}

pub(super) fn build_read_response(
    siblings: Vec<v1::Sibling>,
    context: Bytes,
    has_values: bool,
) -> Response {
    let value = |sibling: v1::Sibling| Value {
        bytes: has_values.then_some(sibling.value),
        size: Some(sibling.size),
        expires_at_ms: Some(sibling.expires_at_ms),
        revision: Some(sibling.revision),
        dot: sibling.dot.map(|dot| (dot.actor, dot.counter)),
        is_counter: Some(sibling.is_counter),
    };
    let values = siblings.into_iter().map(value).collect();
    Response { values, context: Some(context), ..Response::default() }
}

fn build_write_response(reply: v1::WriteReply) -> Response {
    Response {
        revision: Some(reply.revision),
        siblings: Some(reply.siblings.into()),
        context: Some(reply.context),
        ..Response::default()
    }
}

fn response_from_status(status: Status) -> Result<Response, String> {
    let detail = proto::error::detail(&status).ok_or_else(|| status.to_string())?;
    response_from_error_detail(&detail, Some(status.code()))
}

fn response_from_error_detail(
    detail: &v1::ErrorDetail,
    actual: Option<Code>,
) -> Result<Response, String> {
    let outcome = match detail.outcome() {
        v1::Outcome::Unspecified => "",
        v1::Outcome::Applied => "applied",
        v1::Outcome::NotApplied => "not_applied",
        v1::Outcome::Unknown => "unknown",
    };
    let code = detail.code().as_str_name().trim_start_matches("ERROR_CODE_");
    let has_status = |(_, expected, _)| actual.is_none_or(|actual| actual == expected);
    build_error_response((code, outcome), format!("{detail:?}"), has_status)
}
