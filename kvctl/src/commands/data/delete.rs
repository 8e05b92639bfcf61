//! `delete`: deletes a key by writing a tombstone. Deleting a key that does not exist is not an
//! error.

pub(crate) mod bulk;
pub(crate) mod list;
mod prefix;
pub(crate) mod send;

use super::get::not_found_error;
use super::write::{
    TRIES_MAX, WriteOutput, check_replaceable, context_from_flags, parse_precondition,
    print_write_result, read_current_values, strict_override,
};
use crate::args::{ContextOptions, KeyArgs, WriteQuorum};
use crate::command::{CHANGE_KEYS, Properties, Run};
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::{self, Schema};
use crate::{key, slips};
use bytes::Bytes;
use clap::Args;
use proto::v1::{DeleteRequest, Mode, OnlyIf};
use schemars::JsonSchema;
use send::send_delete;
use serde::Serialize;
use std::ffi::OsString;

const SCHEMA: Schema = Schema::bare::<WriteOutput>("kvctl.delete/v1");
const ABSENT_SCHEMA: Schema = Schema::bare::<KeyAbsent>(SCHEMA.name);

/// The JSON output of a delete that found no value.
#[derive(Debug, JsonSchema, Serialize)]
struct KeyAbsent {
    schema: &'static str,
    /// The key as text, or null if it is not UTF-8.
    key: Option<String>,
    key_b64: String,
    keyspace: String,
    /// Whether the key existed before the delete. Always false.
    existed: bool,
}

/// Delete keys, ignoring any that do not exist
#[derive(Debug, Args)]
#[command(mut_arg("keys", |keys| keys.required_unless_present("prefix")))]
#[command(after_help = "\
Without --context, the key's current context is read first. The delete is rejected (exit 4) if the
key has siblings, unless --resolve is given. If the first of several keys is a word such as `node`
or `keyspace`, the keys must follow `--`.

With --prefix, the matching keys are listed and counted, and then deleted after confirmation. A value
that is written after its key was listed is kept, except in a last-write-wins keyspace. The exit code
is 12 if only some keys were deleted or if the listing was incomplete.

Examples:
  kvctl delete user:42
  kvctl delete user:42 user:43 --must-exist
  kvctl delete user:42 --context @c
  kvctl delete --prefix cache/ --dry-run
  kvctl delete --prefix cache/ --yes")]
pub(crate) struct DeleteArgs {
    #[command(flatten)]
    pub keys: KeyArgs,
    #[command(flatten)]
    pub causality: ContextOptions,
    #[command(flatten)]
    pub quorum: WriteQuorum,
    /// Fail with exit code 3 if a key does not exist
    #[arg(long, conflicts_with = "blind")]
    pub must_exist: bool,
    /// Succeed if a key does not exist, which is the default
    #[arg(id = "if_exists", long = "if-exists", conflicts_with_all = ["must_exist", "if_context"])]
    _if_exists: bool,
    /// Delete only if the key has not changed since this causal context was returned. Otherwise,
    /// exit with code 4. Use @FILE to read the context from a file. Requires a linearizable
    /// keyspace
    #[arg(long, value_name = "CONTEXT|@FILE", conflicts_with_all = ["context", "blind", "resolve", "must_exist"])]
    pub if_context: Option<String>,
    /// Show the result of the delete on each replica
    #[arg(long)]
    pub explain: bool,
    /// Delete all keys with this prefix, including keys that have siblings
    #[arg(long, value_name = "TEXT", conflicts_with_all = SINGLE_DELETE_ARGS)]
    pub prefix: Option<OsString>,
    /// Count the keys that --prefix matches and show examples, without deleting anything
    // clap waives `requires` if the required argument conflicts with one that is present.
    #[arg(long, requires = "prefix", conflicts_with_all = SINGLE_DELETE_ARGS)]
    pub dry_run: bool,
}

/// The arguments of `delete` that apply only to keys that are named individually.
const SINGLE_DELETE_ARGS: [&str; 9] = [
    "keys",
    "key_b64",
    "key_hex",
    "context",
    "blind",
    "resolve",
    "must_exist",
    "if_context",
    "explain",
];

impl Run for DeleteArgs {
    const PROPERTIES: Properties = CHANGE_KEYS;
    const SCHEMAS: &[Schema] = &[SCHEMA, ABSENT_SCHEMA, prefix::SCHEMA];

    fn validate(&self) -> Result<(), Failure> {
        slips::check_deleted_keys(&self.keys.keys)
    }

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        if self.prefix.is_some() {
            return prefix::run(settings, connection, self).await;
        }
        let keys = key::parse_many(self.keys.clone())?;
        let explicit_context = match parse_precondition(false, self.if_context.as_deref())? {
            Some((_, context)) => Some(context),
            None => context_from_flags(&self.causality)?,
        };
        if self.causality.context.is_some()
            && explicit_context.as_ref().is_some_and(Bytes::is_empty)
        {
            return Err(Failure::usage("a delete cannot have an empty context")
            .why("the key had no value when it was read, so the delete could only remove a later value")
            .state("nothing was sent")
            .advice("to delete whatever value the key has, omit --context"));
        }
        if keys.len() > 1 && (self.causality.context.is_some() || self.if_context.is_some()) {
            return Err(Failure::usage("a context can only be used with a single key"));
        }
        if let [key] = keys.as_slice() {
            delete_key(settings, connection, &self, key, explicit_context).await?;
            return Ok(Exit::Ok);
        }
        let (mut done, mut failed) = (0, Vec::new());
        for key in &keys {
            match delete_key(settings, connection, &self, key, explicit_context.clone()).await {
                Ok(()) => done += 1,
                Err(failure) if failure.exit == Exit::BrokenPipe => return Err(failure),
                Err(failure) => failed.push(failure.report(settings.error_format())),
            }
        }
        Ok(Exit::from_outcomes(done, &failed))
    }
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
                return print_write_result(settings, SCHEMA.name, key, reply);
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
    print_write_result(settings, SCHEMA.name, key, reply)
}

async fn is_linearizable(settings: &Settings, connection: &Connection) -> Result<bool, Failure> {
    let view = connection.fetch_metadata().await?;
    let mut keyspaces = view.keyspaces.iter().filter_map(|it| it.keyspace.as_ref());
    Ok(keyspaces.any(|it| it.name == settings.keyspace && it.mode() == Mode::Linearizable))
}

fn report_absent(settings: &Settings, key: &[u8]) -> Result<(), Failure> {
    let answer = KeyAbsent {
        schema: SCHEMA.name,
        key: key::to_json_text(key),
        key_b64: crate::encoding::to_base64(key),
        keyspace: settings.keyspace.clone(),
        existed: false,
    };
    output::print_reply(settings, &answer, "")
}
