//! Sends conformance requests through the Rust client library.

use super::grpc::{build_read_response, response_from_error_detail};
use crate::api::conformance::request::{
    Action, Condition, Request, Response, find_listed_keys, merge_delete_responses,
};
use crate::api::conformance::step::Op;
use futures_util::TryStreamExt;
use kvd_client::{Client, Entry, Error, Keyspace, ListOptions, Outcome, Write, WriteResult};
use std::time::Duration;

/// Sends a gRPC request through the library. Returns `None` if the library cannot express it.
pub(super) async fn send(
    client: &Client,
    request: &Request,
) -> Option<Result<Vec<Response>, String>> {
    let mut keyspace = client.keyspace(&request.keyspace).with_consistency(request.consistency);
    keyspace = request.r.map_or(keyspace.clone(), |r| keyspace.with_r(r));
    keyspace = request.w.map_or(keyspace.clone(), |w| keyspace.with_w(w));
    keyspace = request.strict.map_or(keyspace.clone(), |strict| keyspace.with_strict(strict));
    let (key, ttl) = (request.key(0), request.ttl_ms.map(Duration::from_millis));
    keyspace = match ttl {
        Some(Duration::ZERO) => keyspace.without_expiry(),
        Some(ttl) => keyspace.with_ttl(ttl),
        None => keyspace,
    };
    // The library rejects an empty context in a delete, and makes it a condition in a linearizable put.
    let ring = client.cluster().ring();
    let placement = ring.as_ref().and_then(|ring| ring.placement(&request.keyspace));
    let may_be_linearizable = placement.is_none_or(|placement| placement.is_linearizable());
    if (may_be_linearizable || matches!(request.items[0].action, Action::Delete))
        && request.context.as_ref().is_some_and(|context| context.bytes.is_empty())
    {
        return None;
    }
    let response = match (request.op, &request.items[0].action) {
        // The library does not send a write that follows one with an unknown outcome.
        (Op::Batch | Op::BatchDelete, _) if request.id.is_some() && key == request.key(1) => {
            return None;
        }
        (Op::Batch | Op::BatchDelete, _) => return Some(send_batch(&keyspace, request).await),
        (Op::PrefixDelete, _) => return Some(delete_prefix(&keyspace, request).await),
        (Op::List, _) => return Some(list_keys(&keyspace, request).await),
        (Op::Head, _) => convert_read(keyspace.head(key).await, false),
        (_, Action::Read) => convert_read(keyspace.get(key).await, true),
        (_, Action::Put(_) | Action::Delete) => {
            convert_write(keyspace.write(build_write(request, 0)).await)
        }
        (_, Action::Touch) if ttl?.is_zero() => convert_write(keyspace.persist(key).await),
        (_, Action::Touch) => convert_write(keyspace.touch(key, ttl?).await),
        (_, &Action::Add(by)) if request.id.is_none() => {
            let sum = keyspace.incr(key, by).await;
            sum.map(|sum| Response { sum: Some(sum), ..Response::default() }).or_else(convert_error)
        }
        _ => return None,
    };
    Some(response.map(|response| vec![response]))
}

fn build_write(request: &Request, index: usize) -> Write {
    let mut write = match &request.items[index].action {
        Action::Put(value) => Write::put(request.key(index), value.clone()),
        _ => Write::delete(request.key(index)),
    };
    // The items of a batch need unrelated IDs.
    let factor = 0x2360_ed05_1fc6_5da4_4385_df64_9fcc_f645 + 2 * index as u128;
    if let Some(id) = request.id {
        let id = if request.op.is_batch() { id.wrapping_mul(factor) } else { id };
        write = write.request_id(id.to_be_bytes(), request.is_retry);
    }
    match (&request.condition, &request.context) {
        _ if index > 0 => write,
        (Some(Condition::Absent), _) => write.if_absent(),
        (Some(Condition::Present), _) => write.if_present(),
        (Some(Condition::Unchanged(seen)), _) => write.if_unchanged(seen[0].bytes.clone()),
        (Some(Condition::Changed(_)), _) => unreachable!("only HTTP has this condition"),
        (None, Some(context)) => write.context(context.bytes.clone()),
        (None, None) => write,
    }
}

async fn send_batch(keyspace: &Keyspace, request: &Request) -> Result<Vec<Response>, String> {
    let writes = keyspace.write_many([0, 1].map(|index| build_write(request, index))).await;
    let reads = keyspace.get_many([request.key(2)]).await;
    let reads = reads.into_iter().map(|entry| convert_read(entry, true));
    writes.into_iter().map(convert_write).chain(reads).collect()
}

async fn delete_prefix(keyspace: &Keyspace, request: &Request) -> Result<Vec<Response>, String> {
    let listing = list_keys(keyspace, request).await?;
    let delete = |(index, context)| Write::delete(request.key(index)).context(context);
    let deletes = keyspace.write_many(find_listed_keys(&listing).into_iter().map(delete)).await;
    merge_delete_responses(
        listing,
        deletes.into_iter().map(convert_write).collect::<Result<_, _>>()?,
    )
}

async fn list_keys(keyspace: &Keyspace, request: &Request) -> Result<Vec<Response>, String> {
    let options = ListOptions::prefix(format!("{}/", request.group)).page_size(request.page_size);
    let convert = |entry: Entry| {
        let key = tests::process::to_string_lossy(&entry.key);
        (key, build_read_response(entry.siblings, entry.context, true))
    };
    match keyspace.list_with(options).map_ok(convert).try_collect().await {
        Ok(listed) => request.split_listing_by_key(listed),
        Err(error) => Ok(vec![convert_error(error)?; request.items.len()]),
    }
}

fn convert_read(entry: Result<Entry, Error>, has_values: bool) -> Result<Response, String> {
    entry.map(|it| build_read_response(it.siblings, it.context, has_values)).or_else(convert_error)
}

fn convert_write(written: Result<WriteResult, Error>) -> Result<Response, String> {
    let convert = |written: WriteResult| Response {
        revision: Some(written.revision),
        siblings: Some(written.siblings.into()),
        context: Some(written.context),
        ..Response::default()
    };
    written.map(convert).or_else(convert_error)
}

fn convert_error(error: Error) -> Result<Response, String> {
    let detail = error.detail().ok_or_else(|| error.to_string())?;
    if detail.outcome() == proto::v1::Outcome::Unknown && error.outcome() != Outcome::Unknown {
        return Err(format!("the library lost an unknown outcome: {error:?}"));
    }
    response_from_error_detail(detail, None)
}
