//! `put`: writes a value, replacing the versions covered by the request's causal context.
//!
//! [`PutArgs`] has the flags and the help text.

use super::get::{fetch_key, write_context_file};
use super::keyspace::fetch_keyspace;
use super::write::{
    PutParams, TRIES_MAX, check_replaceable, context_from_flags, parse_precondition,
    print_write_result, read_current_values, send_put,
};
use crate::args::{KeyArg, PutArgs};
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::{key, value};
use bytes::Bytes;
use proto::v1::{Mode, OnlyIf, Sibling, WriteReply};

pub(crate) async fn run(
    settings: &Settings,
    connection: &Connection,
    mut args: PutArgs,
) -> Result<Exit, Failure> {
    // Check the arguments before reading the value, which may have to wait for stdin.
    let key = key::parse_one(take_key(&mut args)?)?;
    let target = parse_target(&args)?;
    let value = value::read_put_value(&mut args).await?;

    let put = Put { settings, connection, args: &args, key: &key, value };
    let reply = match target {
        Target::Current => put.replace_current_value().await?,
        // A linearizable keyspace would treat the empty context as no condition.
        Target::Context { context, .. }
            if context.is_empty()
                && args.causality.context.is_some()
                && fetch_keyspace(settings, connection).await?.mode() == Mode::Linearizable =>
        {
            put.send(context, OnlyIf::Absent).await?
        }
        Target::Context { context, only_if } => put.send(context, only_if).await?,
    };

    write_context_file(args.context_out.as_deref(), &reply.context)
        .map_err(|failure| failure.state("the value was stored, but its context was not saved"))?;
    print_write_result(settings, "kvctl.put/v1", &key, reply)?;
    Ok(Exit::Ok)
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
