//! `put`: writes a value, replacing the versions covered by the request's causal context.
//!
//! [`PutArgs`] has the flags and the help text.

mod input;

use super::get::{fetch_key, write_context_file};
use super::keyspace::fetch_keyspace;
use super::write::{
    PutParams, TRIES_MAX, WriteOutput, check_replaceable, context_from_flags, parse_precondition,
    print_write_result, read_current_values, send_put,
};
use crate::args::{ContextOptions, KeyArg, WriteQuorum, parse_ttl};
use crate::command::{CHANGE_KEYS, Properties, Run};
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::Schema;
use crate::{key, slips};
use bytes::Bytes;
use clap::Args;
use proto::v1::{Mode, OnlyIf, Sibling, WriteReply};
use std::ffi::OsString;
use std::path::PathBuf;

pub(crate) const SCHEMA: Schema = Schema::bare::<WriteOutput>("kvctl.put/v1");

/// Store a value
#[derive(Debug, Args)]
#[command(
    override_usage = "kvctl put [OPTIONS] KEY [VALUE]",
    after_help = "\
The value comes from the VALUE argument, --value-file, --value-b64, --value-hex or stdin. Stdin is
not used if it is a terminal, the null device or a file that has already been read from. Empty stdin
is rejected. To store an empty value, pass '' or name an empty regular file with --value-file.

Without --context, the key's current context is read first, so the put replaces the existing value.
The put is rejected (exit 4) if the key has siblings.

In a shell loop that reads from a pipe, a put without a value consumes the rest of the pipe. Add `<
/dev/null` to prevent this. A key or value that resembles an option, such as -q or --name, must
follow `--`.

Examples:
  kvctl put user:42 '{\"cart\":[1]}'
  kvctl put photo:7 < photo.jpg
  kvctl put user:42 --context @c --value-file v
  kvctl put user:42 merged --resolve
  list | while read -r key value; do kvctl put -- \"$key\" $value < /dev/null; done"
)]
pub(crate) struct PutArgs {
    /// Key to write, taken literally without decoding
    #[arg(value_name = "KEY", required_unless_present_any = ["key_b64", "key_hex"])]
    pub key: Option<OsString>,
    /// Value to store, taken literally without decoding
    #[arg(value_name = "VALUE", allow_hyphen_values = true)]
    pub value: Option<OsString>,
    /// Base64-encoded key
    #[arg(long, value_name = "BASE64", conflicts_with = "key_hex")]
    pub key_b64: Option<String>,
    /// Hex-encoded key
    #[arg(long, value_name = "HEX")]
    pub key_hex: Option<String>,
    /// Read the value from this file; use `-` for stdin
    #[arg(long, value_name = "FILE", group = "value_source")]
    pub value_file: Option<PathBuf>,
    /// Base64-encoded value
    #[arg(long, value_name = "BASE64", group = "value_source")]
    pub value_b64: Option<String>,
    /// Hex-encoded value
    #[arg(long, value_name = "HEX", group = "value_source")]
    pub value_hex: Option<String>,
    #[command(flatten)]
    pub causality: ContextOptions,
    /// Write only if the key has no value. Otherwise, exit with code 4. Requires a linearizable
    /// keyspace
    #[arg(long, conflicts_with_all = ["context", "blind", "resolve", "if_context"])]
    pub if_absent: bool,
    /// Write only if the key has not changed since this causal context was returned. Otherwise,
    /// exit with code 4. Use @FILE to read the context from a file. Requires a linearizable
    /// keyspace
    #[arg(long, value_name = "CONTEXT|@FILE", conflicts_with_all = ["context", "blind", "resolve"])]
    pub if_context: Option<String>,
    #[command(flatten)]
    pub quorum: WriteQuorum,
    /// Time to live of the value, such as 30m or 7d. Use 0 for no expiry [default: the keyspace's
    /// TTL]
    #[arg(long, value_name = "TIME", value_parser = parse_ttl)]
    pub ttl: Option<u64>,
    /// If the key is a Redis hash, set or sorted set, keep its type instead of storing a string. The
    /// value must be in the JSON form that `kvctl get` prints
    #[arg(long)]
    pub keep_type: bool,
    /// Give the new value the expiry time of the current one
    #[arg(long, conflicts_with = "ttl")]
    pub keep_ttl: bool,
    /// Write the new causal context to this file
    #[arg(long, value_name = "FILE")]
    pub context_out: Option<PathBuf>,
    /// Show the result of the write on each replica
    #[arg(long)]
    pub explain: bool,
}

impl Run for PutArgs {
    const PROPERTIES: Properties = CHANGE_KEYS;
    const SCHEMAS: &[Schema] = &[SCHEMA];

    fn validate(&self) -> Result<(), Failure> {
        // With an encoded key, the only positional argument is the value.
        let has_encoded_key = self.key_b64.is_some() || self.key_hex.is_some();
        let value = if has_encoded_key { &self.key } else { &self.value };
        value.as_ref().map_or(Ok(()), slips::check_value)
    }

    async fn run(mut self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        // Check the arguments before reading the value, which may have to wait for stdin.
        let key = key::parse_one(take_key(&mut self)?)?;
        let target = parse_target(&self)?;
        let value = input::read_put_value(&mut self).await?;

        let put = Put { settings, connection, args: &self, key: &key, value };
        let reply = match target {
            Target::Current => put.replace_current_value().await?,
            // A linearizable keyspace would treat the empty context as no condition.
            Target::Context { context, .. }
                if context.is_empty()
                    && self.causality.context.is_some()
                    && fetch_keyspace(settings, connection).await?.mode() == Mode::Linearizable =>
            {
                put.send(context, OnlyIf::Absent).await?
            }
            Target::Context { context, only_if } => put.send(context, only_if).await?,
        };

        write_context_file(self.context_out.as_deref(), &reply.context).map_err(|failure| {
            failure.state("the value was stored, but its context was not saved")
        })?;
        print_write_result(settings, SCHEMA.name, &key, reply)?;
        Ok(Exit::Ok)
    }
}

/// The values that a put replaces.
enum Target {
    /// The key's current value, which kvctl must read first.
    Current,
    /// The values that are covered by a context from the command line. An empty context covers none.
    Context { context: Bytes, only_if: OnlyIf },
}

fn parse_target(args: &PutArgs) -> Result<Target, Failure> {
    if let Some((only_if, context)) =
        parse_precondition(args.if_absent, args.if_context.as_deref())?
    {
        return Ok(Target::Context { context, only_if });
    }
    if let Some(context) = context_from_flags(&args.causality)? {
        return Ok(Target::Context { context, only_if: OnlyIf::Unspecified });
    }
    Ok(Target::Current)
}

/// Extracts the key from the arguments. If the key is given with `--key-b64` or `--key-hex`, the
/// first positional argument is treated as the value instead of the key.
fn take_key(args: &mut PutArgs) -> Result<KeyArg, Failure> {
    let encoded = args.key_b64.is_some() || args.key_hex.is_some();
    if encoded && args.value.is_some() {
        return Err(Failure::usage("the key was specified more than once"));
    }
    if encoded {
        args.value = args.key.take();
    }
    Ok(KeyArg { key: args.key.take(), key_b64: args.key_b64.take(), key_hex: args.key_hex.take() })
}

/// A put whose arguments have been validated.
struct Put<'a> {
    settings: &'a Settings,
    connection: &'a Connection,
    args: &'a PutArgs,
    key: &'a Bytes,
    value: Bytes,
}

impl Put<'_> {
    /// Reads the key's context, and replaces the value that it covers.
    async fn replace_current_value(&self) -> Result<WriteReply, Failure> {
        let mut tries = 0;
        loop {
            let context = self.read_context().await?;
            let outcome = self.send(context, OnlyIf::Unspecified).await;
            tries += 1;

            // In a linearizable keyspace, the put fails if another client wrote the key after the read.
            // The user did not ask for a condition, so try again with the new value.
            let has_lost_race =
                outcome.as_ref().is_err_and(|failure| failure.code() == "CONDITION_FAILED");
            if !has_lost_race || tries == TRIES_MAX {
                return outcome;
            }
        }
    }

    /// Returns the context of the key's current value. Fails if it has siblings that the user has
    /// not agreed to replace.
    async fn read_context(&self) -> Result<Bytes, Failure> {
        let current = match read_current_values(self.settings, self.connection, self.key).await {
            Ok(current) => current.reply,
            // With all replicas down, fallbacks accept a write but cannot serve a read. Values that
            // the put has not seen remain as siblings. A lost key has nothing to replace.
            Err(failure) if matches!(failure.code(), "QUORUM_UNMET" | "KEY_LOST") => {
                return Ok(Bytes::new());
            }
            Err(failure) => return Err(failure),
        };

        check_replaceable(self.key, &current, self.args.causality.resolve, "put")?;
        Ok(current.context)
    }

    async fn send(&self, context: Bytes, only_if: OnlyIf) -> Result<WriteReply, Failure> {
        let mut write = PutParams::new(self.key, self.value.clone(), context, self.args.ttl)?;
        write.only_if = only_if;
        write.explain = self.args.explain;
        if self.args.keep_type || self.args.keep_ttl {
            self.keep_metadata(&mut write).await?;
        }

        send_put(self.settings, self.connection, write, &self.args.quorum).await
    }

    /// Gives `write` the type or the expiry time of the current value. In a linearizable keyspace,
    /// the write's context makes it fail if the key changes after this read.
    async fn keep_metadata(&self, write: &mut PutParams<'_>) -> Result<(), Failure> {
        let current = fetch_key(self.settings, self.connection, self.key, None, false).await?;

        if self.args.keep_type {
            write.value_type =
                current.siblings.first().map(Sibling::stored_type).unwrap_or_default();
        }
        if self.args.keep_ttl {
            // The value that the user read may have expired, and its replacement must not outlive it.
            if current.siblings.is_empty() && self.args.causality.context.is_some() {
                return Err(super::get::not_found_error(self.settings, self.key)
                    .why("--keep-ttl with --context requires a value whose TTL can be kept")
                    .state("nothing was written"));
            }
            write.keep_expiry(self.connection, &current.siblings).await?;
        }
        Ok(())
    }
}
