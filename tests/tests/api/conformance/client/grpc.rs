//! Sends conformance requests over gRPC.

use super::{TIMEOUT_MS, build_error_response};
use crate::api::conformance::request::{
    Action, Condition, Request, Response, Value, find_listed_keys, merge_delete_responses,
};
use crate::api::conformance::step::Op;
use bytes::Bytes;
use proto::client::Client;
use proto::v1::batch_write::Write;
use proto::v1::{self, OnlyIf, get_outcome, put_outcome};
use tonic::{Code, Status};

pub(super) async fn send(client: &Client, request: &Request) -> Result<Vec<Response>, String> {
    let (mut kv, timeout_ms, consistency) = (client.kv(), TIMEOUT_MS, request.consistency.into());
    let (keyspace, key) = (request.keyspace.clone(), Bytes::from(request.key(0)));
    let put = build_put_request(request, 0);
    let response = match (request.op, &request.items[0].action) {
        (Op::Batch | Op::BatchDelete, _) => return send_batch(client, request).await,
        (Op::PrefixDelete, _) => return delete_prefix(client, request).await,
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
            let delete = build_delete_request(request, 0);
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
        Op::Batch | Op::BatchDelete => {
            id.wrapping_mul(0x2360_ed05_1fc6_5da4_4385_df64_9fcc_f645 + 2 * index as u128)
        }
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

fn build_delete_request(request: &Request, index: usize) -> v1::DeleteRequest {
    let put = build_put_request(request, index);
    v1::DeleteRequest {
        keyspace: put.keyspace,
        key: put.key,
        context: put.context,
        w: put.w,
        strict: put.strict,
        timeout_ms: put.timeout_ms,
        request_id: put.request_id,
        explain: false,
        replace: put.replace,
        only_if: put.only_if,
        retry: put.retry,
        attempt: None,
        consistency: put.consistency,
        region: put.region,
    }
}

async fn write_many(client: &Client, writes: Vec<Write>) -> Result<Vec<Response>, String> {
    let writes = writes.into_iter().map(|write| v1::BatchWrite { write: Some(write) }).collect();
    let reply =
        client.kv().write_many(v1::WriteManyRequest { writes, timeout_ms: TIMEOUT_MS }).await;
    parse_write_outcomes(reply.map_err(|status| status.to_string())?.into_inner().outcomes)
}

fn parse_write_outcomes(outcomes: Vec<v1::PutOutcome>) -> Result<Vec<Response>, String> {
    let response = |write: v1::PutOutcome| match write.outcome {
        Some(put_outcome::Outcome::Stored(reply)) => Ok(build_write_response(reply)),
        Some(put_outcome::Outcome::Failed(detail)) => response_from_error_detail(&detail, None),
        None => Err("the batch reply has no outcome for a write".into()),
    };
    outcomes.into_iter().map(response).collect()
}

async fn delete_prefix(client: &Client, request: &Request) -> Result<Vec<Response>, String> {
    let listing = list_keys(client, &request.to_listing()).await?;
    let delete = |(index, context)| {
        let delete = build_delete_request(request, index);
        Write::Delete(v1::DeleteRequest { context, replace: false, ..delete })
    };
    let deletes = find_listed_keys(&listing).into_iter().map(delete).collect();
    merge_delete_responses(listing, write_many(client, deletes).await?)
}

/// Sends a `PutMany` or `WriteMany` request with two writes, followed by a `GetMany` request with
/// one key.
async fn send_batch(client: &Client, request: &Request) -> Result<Vec<Response>, String> {
    let timeout_ms = TIMEOUT_MS;
    let mut responses = if request.op == Op::Batch {
        let puts = vec![build_put_request(request, 0), build_put_request(request, 1)];
        let reply = client.kv().put_many(v1::PutManyRequest { puts, timeout_ms }).await;
        parse_write_outcomes(reply.map_err(|status| status.to_string())?.into_inner().outcomes)?
    } else {
        let write = |index: usize| match request.items[index].action {
            Action::Delete => Write::Delete(build_delete_request(request, index)),
            _ => Write::Put(build_put_request(request, index)),
        };
        write_many(client, vec![write(0), write(1)]).await?
    };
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
        // A complete listing is the same with either option and with neither.
        require_complete: request.page_size % 3 == 1,
        allow_gaps: request.page_size % 3 == 2,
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

pub(super) fn response_from_error_detail(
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
    build_error_response(code, outcome, format!("{detail:?}"), has_status)
}
