//! Adds and removes set members in batches, and reports the members that failed.

use super::Member;
use super::set::Set;
use crate::args::WriteQuorum;
use crate::commands::data::delete::send::{BatchDeleter, Deletion};
use crate::commands::data::write::{generate_request_id, strict_override};
use crate::config::Settings;
use crate::connection::batch::item_error;
use crate::connection::{Connection, RetryPolicy, server_timeout_ms};
use crate::error::Failure;
use crate::exit::Exit;
use crate::key;
use crate::output::{self, Schema};
use bytes::Bytes;
use proto::v1::{GetManyRequest, PutRequest, batch_write, get_outcome};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::json;
use std::collections::{BTreeSet, HashSet};
use std::slice::from_ref;

pub(crate) const ADD_SCHEMA: Schema = Schema::bare::<SetChangeOutput>("kvctl.sadd/v1");
pub(crate) const REMOVE_SCHEMA: Schema = Schema::bare::<SetChangeOutput>("kvctl.srem/v1");

/// Maximum number of members per batch.
const BATCH: usize = 256;

/// Maximum number of failed members listed in human-readable output.
const SHOWN_MAX: usize = 10;

/// The JSON output of `sadd` and `srem`.
#[derive(Debug, JsonSchema, Serialize)]
struct SetChangeOutput {
    schema: &'static str,
    /// The set's name as text, or null if it is not UTF-8.
    set: Option<String>,
    set_b64: String,
    keyspace: String,
    /// Number of members processed, including members that were already present (for `sadd`) or
    /// already absent (for `srem`).
    members: usize,
}

/// A request to add members to a set or to remove them from it.
pub(super) struct SetChange<'a> {
    pub settings: &'a Settings,
    pub connection: &'a Connection,
    pub set: Set,
    pub action: SetAction,
    pub quorum: WriteQuorum,
}

#[derive(Clone, Copy)]
pub(super) enum SetAction {
    /// Adds members to the set with the given TTL. A TTL of 0 means no expiry, and `None` selects
    /// the keyspace's default TTL.
    Add {
        ttl_ms: Option<u64>,
    },
    Remove,
}

/// The result of a batch request: either one result per key, or an error if the whole batch failed.
type BatchResult = Result<Vec<Result<(), Failure>>, Failure>;

impl SetChange<'_> {
    /// Adds or removes the set members stored under `keys`, and reports the members for which the
    /// request failed.
    pub(super) async fn apply(self, keys: BTreeSet<Bytes>) -> Result<Exit, Failure> {
        let keys = Vec::from_iter(keys);
        let (mut rest, mut done, mut failed) = (&keys[..], 0, FailureGroups::default());
        let deleter = BatchDeleter::new(self.settings, self.connection, &self.quorum);
        while !rest.is_empty() {
            let (batch, later) = rest.split_at(BATCH.min(rest.len()));
            let mut is_progressing = false;
            let outcomes = match self.action {
                SetAction::Add { ttl_ms } => self.add(batch, ttl_ms).await,
                SetAction::Remove => remove_members(&deleter, batch).await,
            };
            match outcomes {
                Ok(outcomes) => {
                    for (key, outcome) in batch.iter().zip(outcomes) {
                        // A conflict concerns one member and says nothing about the others.
                        is_progressing |=
                            outcome.as_ref().err().is_none_or(|it| it.exit == Exit::Conflict);
                        match outcome {
                            Ok(()) => done += 1,
                            Err(failure) => failed.add(failure, from_ref(key)),
                        }
                    }
                }
                Err(failure) => failed.add(failure, batch),
            }
            rest = later;
            if !is_progressing {
                // All members are stored on the same nodes, so the remaining batches would only
                // fail slowly.
                failed.add_to_last_group(rest);
                break;
            }
        }
        if done > 0 {
            self.report(done)?;
        }
        Ok(Exit::from_outcomes(done as u64, &failed.report(self.settings, &self.set)))
    }

    async fn add(&self, keys: &[Bytes], ttl_ms: Option<u64>) -> BatchResult {
        let with_values = self.find_keys_with_values(keys).await?;
        let mut puts = Vec::with_capacity(keys.len());
        for key in keys.iter().filter(|key| !with_values.contains(*key)) {
            puts.push(batch_write::Write::Put(PutRequest {
                keyspace: self.settings.keyspace.clone(),
                key: key.clone(),
                // Rewrite existing members too, because only a new write survives a concurrent
                // remove.
                replace: true,
                w: self.quorum.w,
                strict: strict_override(&self.quorum),
                ttl_ms,
                request_id: generate_request_id()?,
                ..PutRequest::default()
            }));
        }
        let mut replies =
            self.connection.write_batch(&self.settings.keyspace, None, puts).await.into_iter();
        let outcome = |key: &Bytes| {
            if with_values.contains(key) {
                return Some(Err(value_exists_error(key)));
            }
            Some(replies.next()?.map(drop).map_err(|failure| item_error(&failure, "sadd")))
        };
        Ok(keys.iter().map_while(outcome).collect())
    }

    /// Returns the subset of `keys` that have a non-empty value. Adding such a key as a set member
    /// would overwrite its value.
    async fn find_keys_with_values(&self, keys: &[Bytes]) -> Result<HashSet<Bytes>, Failure> {
        let (mut rest, mut found) = (keys, HashSet::new());
        while !rest.is_empty() {
            let reply = self
                .connection
                .call("sadd", RetryPolicy::Read, |budget| GetManyRequest {
                    keyspace: self.settings.keyspace.clone(),
                    keys: rest.to_vec(),
                    r: None,
                    timeout_ms: server_timeout_ms(budget),
                    ..Default::default()
                })
                .await?;
            // A reply may cover only some of the keys, but always at least one.
            let (answered, later) = rest.split_at(reply.outcomes.len().clamp(1, rest.len()));
            for (key, outcome) in answered.iter().zip(reply.outcomes) {
                // Add an unreadable member anyway, just as a put proceeds without a successful
                // read.
                if let Some(get_outcome::Outcome::Found(reply)) = outcome.outcome
                    && reply.siblings.iter().any(|sibling| !sibling.value.is_empty())
                {
                    found.insert(key.clone());
                }
            }
            rest = later;
        }
        Ok(found)
    }

    /// Prints the number of processed members if the output format is JSON. Prints nothing in other
    /// formats.
    fn report(&self, members: usize) -> Result<(), Failure> {
        let schema = match self.action {
            SetAction::Add { .. } => ADD_SCHEMA.name,
            SetAction::Remove => REMOVE_SCHEMA.name,
        };
        let changed = SetChangeOutput {
            schema,
            set: key::to_json_text(self.set.name()),
            set_b64: crate::encoding::to_base64(self.set.name()),
            keyspace: self.settings.keyspace.clone(),
            members,
        };
        output::print_reply(self.settings, &changed, "")
    }
}

async fn remove_members(deleter: &BatchDeleter<'_>, keys: &[Bytes]) -> BatchResult {
    let deletions = keys.iter().map(|key| Deletion { key: key.clone(), context: Bytes::new() });
    let replies = deleter.delete(&Vec::from_iter(deletions), None).await;
    Ok(replies.into_iter().map(|reply| reply.map(drop)).collect())
}

fn value_exists_error(key: &[u8]) -> Failure {
    let key_arg = key::to_shell_argument(key);
    Failure::new(
        Exit::Conflict,
        "VALUE_EXISTS",
        format!("{} already has a value", key::to_display_string(key)),
    )
    .why("set members have empty values, so adding this member would overwrite the value")
    .state("the key was not changed")
    .advice(format!("to discard the value and add the member: kvctl put {key_arg} ''"))
}

/// Failures grouped by error code, each with the affected keys.
#[derive(Default)]
struct FailureGroups(Vec<(Failure, Vec<Bytes>)>);

impl FailureGroups {
    fn add(&mut self, failure: Failure, keys: &[Bytes]) {
        match self.0.iter_mut().find(|(known, _)| known.code() == failure.code()) {
            Some((_, of)) => of.extend_from_slice(keys),
            None => self.0.push((failure, keys.to_vec())),
        }
    }

    fn add_to_last_group(&mut self, keys: &[Bytes]) {
        if let Some((_, of)) = self.0.iter_mut().rfind(|(it, _)| it.exit != Exit::Conflict) {
            of.extend_from_slice(keys);
        }
    }

    fn report(self, settings: &Settings, set: &Set) -> Vec<Exit> {
        let report = |(failure, keys): (Failure, Vec<Bytes>)| {
            let members = keys.iter().map(|key| Member::from_bytes(set.member(key)));
            let members: Vec<Member> = members.collect();
            let failure = failure.field("members", json!(members));
            let failure = if members.len() > 1 {
                failure.lines(list_failed_members(set, &keys))
            } else {
                failure
            };
            failure.report(settings.error_format())
        };
        self.0.into_iter().map(report).collect()
    }
}

/// Formats one line for each of the first `SHOWN_MAX` set members that could not be added or
/// removed.
fn list_failed_members(set: &Set, members: &[Bytes]) -> Vec<String> {
    let mut lines = vec![format!("{} members failed with this error:", members.len())];
    lines.extend(members.iter().take(SHOWN_MAX).map(|key| key::to_display_string(set.member(key))));
    if members.len() > SHOWN_MAX {
        lines.push(format!("and {} more; use -o json to list all", members.len() - SHOWN_MAX));
    }
    lines
}
