//! `delete`: deletes a key by writing a tombstone. Deleting a key that does not exist is not an
//! error.

pub(crate) mod bulk;
pub(crate) mod list;
mod prefix;
pub(crate) mod send;

use super::get::not_found_error;
use super::write::{
    TRIES_MAX, check_replaceable, context_from_flags, parse_precondition, print_write_result,
    read_current_values, strict_override,
};
use crate::args::DeleteArgs;
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::{key, output};
use bytes::Bytes;
use proto::v1::{DeleteRequest, Mode, OnlyIf};
use schemars::JsonSchema;
use send::send_delete;
use serde::Serialize;

pub(crate) use prefix::PrefixDeleteOutput;

/// The JSON output of a delete that found no value.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct KeyAbsent {
    schema: &'static str,
    /// The key as text, or null if it is not UTF-8.
    key: Option<String>,
    key_b64: String,
    keyspace: String,
    /// Whether the key existed before the delete. Always false.
    existed: bool,
}

pub(crate) async fn run(
    settings: &Settings,
    connection: &Connection,
    args: DeleteArgs,
) -> Result<Exit, Failure> {
    if args.prefix.is_some() {
        return prefix::run(settings, connection, args).await;
    }
    let keys = key::parse_many(args.keys.clone())?;
    let explicit_context = match parse_precondition(false, args.if_context.as_deref())? {
        Some((_, context)) => Some(context),
        None => context_from_flags(&args.causality)?,
    };
    if args.causality.context.is_some() && explicit_context.as_ref().is_some_and(Bytes::is_empty) {
        return Err(Failure::usage("a delete cannot have an empty context")
            .why("the key had no value when it was read, so the delete could only remove a later value")
            .state("nothing was sent")
            .advice("to delete whatever value the key has, omit --context"));
    }
    if keys.len() > 1 && (args.causality.context.is_some() || args.if_context.is_some()) {
        return Err(Failure::usage("a context can only be used with a single key"));
    }
    if let [key] = keys.as_slice() {
        delete_key(settings, connection, &args, key, explicit_context).await?;
        return Ok(Exit::Ok);
    }
    let (mut done, mut failed) = (0, Vec::new());
    for key in &keys {
        match delete_key(settings, connection, &args, key, explicit_context.clone()).await {
            Ok(()) => done += 1,
            Err(failure) if failure.exit == Exit::BrokenPipe => return Err(failure),
            Err(failure) => failed.push(failure.report(settings.error_format())),
        }
    }
    Ok(Exit::from_outcomes(done, &failed))
}

/// Deletes one key.
///
/// If `explicit_context` is `None`, reads the key first to obtain its causal context. In a
/// linearizable keyspace, the delete fails if another client writes the key after that read. The
/// read and the delete are then retried. A conflict with a context supplied by the user is returned
/// as an error instead.
async fn delete_key(
    settings: &Settings,
    connection: &Connection,
    args: &DeleteArgs,
    key: &Bytes,
    explicit_context: Option<Bytes>,
) -> Result<(), Failure> {
    for _ in 1..TRIES_MAX {
        match try_delete(settings, connection, args, key, explicit_context.clone()).await {
            Err(failure) if explicit_context.is_none() && failure.code() == "CONDITION_FAILED" => {}
            outcome => return outcome,
        }
    }
    try_delete(settings, connection, args, key, explicit_context).await
}

async fn try_delete(
    settings: &Settings,
    connection: &Connection,
    args: &DeleteArgs,
    key: &Bytes,
    explicit_context: Option<Bytes>,
) -> Result<(), Failure> {
    let only_if = if args.if_context.is_some() { OnlyIf::Unchanged } else { OnlyIf::Unspecified };
    let mut delete = DeleteRequest {
        key: key.clone(),
        w: args.quorum.w,
        strict: strict_override(&args.quorum),
        explain: args.explain,
        only_if: only_if.into(),
        ..DeleteRequest::default()
    };
    if let Some(context) = explicit_context {
        if args.must_exist
            && read_current_values(settings, connection, key).await?.reply.siblings.is_empty()
        {
            return Err(not_found_error(settings, key));
        }
        delete.context = context;
    } else {
        // A read omits expired values, whose TTL another replica may have extended. Only `replace`
        // deletes them. In a linearizable keyspace, the replicas agree on each expiry.
        let found = match read_current_values(settings, connection, key).await {
            Err(failure) if failure.code() == "KEY_LOST" => {
                let delete = DeleteRequest { replace: true, ..delete };
                let reply = send_delete(settings, connection, delete).await?;
                return print_write_result(settings, "kvctl.delete/v1", key, reply);
            }
            found => found?,
        };
        let Some(value) = found.reply.siblings.first() else {
            if !found.by_quorum || !is_linearizable(settings, connection).await? {
                send_delete(settings, connection, DeleteRequest { replace: true, ..delete })
                    .await?;
            }
            if args.must_exist {
                return Err(not_found_error(settings, key));
            }
            return report_absent(settings, key);
        };
        check_replaceable(key, &found.reply, args.causality.resolve, "delete")?;
        // Only linearizable values have a revision. `replace` can require a read quorum.
        delete.replace = value.revision == 0 && found.by_quorum;
        delete.context = found.reply.context;
    }
    let reply = send_delete(settings, connection, delete).await?;
    print_write_result(settings, "kvctl.delete/v1", key, reply)
}

async fn is_linearizable(settings: &Settings, connection: &Connection) -> Result<bool, Failure> {
    let view = connection.fetch_metadata().await?;
    let mut keyspaces = view.keyspaces.iter().filter_map(|it| it.keyspace.as_ref());
    Ok(keyspaces.any(|it| it.name == settings.keyspace && it.mode() == Mode::Linearizable))
}

fn report_absent(settings: &Settings, key: &[u8]) -> Result<(), Failure> {
    if !settings.format.is_json() {
        return Ok(());
    }
    let answer = KeyAbsent {
        schema: "kvctl.delete/v1",
        key: key::to_json_text(key),
        key_b64: crate::encoding::to_base64(key),
        keyspace: settings.keyspace.clone(),
        existed: false,
    };
    output::print_json(settings, &answer)
}
