//! The steps that the commands share when they write a key: obtaining its causal context, sending
//! the put and printing the result.

use super::get::{Dot, fetch_key, siblings_error};
use super::participants::{QuorumJson, build_explain_table};
use crate::args::{ContextOptions, WriteQuorum};
use crate::config::Settings;
use crate::connection::{Connection, Route, server_timeout_ms};
use crate::error::Failure;
use crate::exit::Exit;
use crate::replica::ReplicaResponse;
use crate::{context, key, output};
use bytes::Bytes;
use kvd_client::KeptExpiry;
use kvd_client::cluster::AttemptLog;
use proto::v1::{GetReply, OnlyIf, PutRequest, Sibling, WriteReply};
use proto::value_type::ValueType;
use schemars::JsonSchema;
use serde::Serialize;
use std::io::{self, Write};

/// Maximum number of attempts for a read-modify-write that conflicts with concurrent writes from
/// other clients.
pub(crate) const TRIES_MAX: u32 = 100;

/// The JSON output of a write.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct WriteOutput {
    schema: &'static str,
    /// The key as text, or null if it is not UTF-8.
    key: Option<String>,
    key_b64: String,
    keyspace: String,
    coordinator: String,
    context: String,
    dot: Option<Dot>,
    siblings: u32,
    /// The key's revision, which increases with each write (linearizable keyspaces only).
    #[serde(skip_serializing_if = "Option::is_none")]
    revision: Option<String>,
    quorum: QuorumJson,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    replicas: Vec<ReplicaResponse>,
}

/// The parameters of a put.
pub(crate) struct PutParams<'a> {
    pub key: &'a Bytes,
    pub value: Bytes,
    pub value_type: ValueType,
    pub context: Bytes,
    /// The write's precondition (linearizable keyspaces only).
    pub only_if: OnlyIf,
    /// A 16-byte ID that stays the same across retries of this write.
    pub request_id: Bytes,
    /// The TTL in milliseconds. 0 means no expiry, and `None` selects the keyspace's default.
    pub ttl_ms: Option<u64>,
    /// The expiry of the replaced values, which overrides `ttl_ms`.
    pub kept_expiry: Option<KeptExpiry>,
    pub explain: bool,
    /// Whether the write was already sent in a batch whose outcome is unknown.
    pub retry: bool,
    /// The attempts that were made in a batch, if any.
    pub log: AttemptLog,
}

impl<'a> PutParams<'a> {
    /// Creates an unconditional put that replaces the values covered by `context`. A new request ID
    /// is generated for the put.
    pub(crate) fn new(
        key: &'a Bytes,
        value: Bytes,
        context: Bytes,
        ttl_ms: Option<u64>,
    ) -> Result<Self, Failure> {
        Ok(Self {
            key,
            value,
            context,
            only_if: OnlyIf::Unspecified,
            request_id: generate_request_id()?,
            ttl_ms,
            kept_expiry: None,
            explain: false,
            retry: false,
            log: AttemptLog::default(),
            value_type: Default::default(),
        })
    }

    /// Makes the value expire when the longest-lived of `siblings` would have.
    pub(crate) async fn keep_expiry(
        &mut self,
        connection: &Connection,
        siblings: &[Sibling],
    ) -> Result<(), Failure> {
        let timeout = connection.settings().timeout;
        let kept = KeptExpiry::from_siblings(connection.cluster(), siblings, timeout).await;
        self.kept_expiry = Some(kept.map_err(|error| {
            Failure::new(Exit::Unreachable, "NODE_UNREACHABLE", error.to_string())
                .state("nothing was written")
        })?);
        Ok(())
    }
}

/// Sends a put request. Retries reuse the same request ID, so the value is stored only once.
pub(crate) async fn send_put(
    settings: &Settings,
    connection: &Connection,
    write: PutParams<'_>,
    quorum: &WriteQuorum,
) -> Result<WriteReply, Failure> {
    let action = format!("put {}", key::to_display_string(write.key));
    let route = Route::Key { keyspace: &settings.keyspace, key: write.key };
    let with_kept_expiry = |put| match write.kept_expiry {
        Some(expiry) => expiry.apply(put),
        None => put,
    };
    connection
        .call_in(
            &write.log,
            &action,
            connection.write_policy(&settings.keyspace),
            route,
            |attempt| {
                with_kept_expiry(PutRequest {
                    keyspace: settings.keyspace.clone(),
                    key: write.key.clone(),
                    value: write.value.clone(),
                    value_type: write.value_type as i32,
                    context: write.context.clone(),
                    w: quorum.w,
                    strict: strict_override(quorum),
                    timeout_ms: server_timeout_ms(attempt.budget),
                    request_id: write.request_id.clone(),
                    explain: write.explain,
                    replace: false,
                    ttl_ms: write.ttl_ms,
                    only_if: write.only_if.into(),
                    retry: write.retry || attempt.is_retry,
                    adds: None,
                    ..Default::default()
                })
            },
        )
        .await
}

/// A key's current values, and whether the read that returned them met the read quorum.
pub(crate) struct CurrentValues {
    pub reply: GetReply,
    pub by_quorum: bool,
}

/// Reads a key's current values so that a subsequent write can replace them.
///
/// If the read quorum cannot be met, retries the read with R = 1, because the write may still be
/// able to meet its own quorum. Any values that this read misses are not replaced and become
/// siblings of the new value.
pub(crate) async fn read_current_values(
    settings: &Settings,
    connection: &Connection,
    key: &Bytes,
) -> Result<CurrentValues, Failure> {
    match fetch_key(settings, connection, key, None, false).await {
        Ok(reply) => Ok(CurrentValues { reply, by_quorum: true }),
        Err(failure) if failure.code() == "QUORUM_UNMET" => {
            let reply = fetch_key(settings, connection, key, Some(1), false).await?;
            Ok(CurrentValues { reply, by_quorum: false })
        }
        Err(failure) => Err(failure),
    }
}

/// Fails if the key has siblings and `--resolve` was not given.
pub(crate) fn check_replaceable(
    key: &[u8],
    current: &GetReply,
    resolve: bool,
    verb: &str,
) -> Result<(), Failure> {
    if current.siblings.len() < 2 || resolve {
        return Ok(());
    }
    let key_arg = key::to_shell_argument(key);
    let replace = match verb {
        "put" => format!("kvctl put {key_arg} VALUE --resolve"),
        _ => format!("kvctl delete {key_arg} --resolve"),
    };
    let advice = format!("kvctl get {key_arg} -o json\n{replace}");
    Err(siblings_error(key, &current.siblings, &advice).state("nothing was sent"))
}

/// Returns the causal context specified by `--context` or `--blind`, or `None` if the context must
/// be obtained by reading the key.
pub(crate) fn context_from_flags(causality: &ContextOptions) -> Result<Option<Bytes>, Failure> {
    match &causality.context {
        Some(flag) => context::from_flag(flag).map(Some),
        None if causality.blind => Ok(Some(Bytes::new())),
        None => Ok(None),
    }
}

/// Returns the write's precondition and causal context from `--if-absent` or `--if-context`, or
/// `None` if the write is unconditional.
pub(crate) fn parse_precondition(
    if_absent: bool,
    if_context: Option<&str>,
) -> Result<Option<(OnlyIf, Bytes)>, Failure> {
    match if_context {
        Some(flag) => Ok(Some((OnlyIf::Unchanged, context::from_flag(flag)?))),
        None => Ok(if_absent.then(|| (OnlyIf::Absent, Bytes::new()))),
    }
}

/// Returns `Some(true)` for `--strict`, `Some(false)` for `--sloppy`, or `None` to use the
/// keyspace's quorum mode.
pub(crate) fn strict_override(quorum: &WriteQuorum) -> Option<bool> {
    match (quorum.strict, quorum.sloppy) {
        (true, _) => Some(true),
        (_, true) => Some(false),
        _ => None,
    }
}

/// Generates a random 16-byte request ID. The caller reuses the ID for all retries of a write.
pub(crate) fn generate_request_id() -> Result<Bytes, Failure> {
    let mut id = [0; 16];
    getrandom::fill(&mut id)
        .map_err(|error| Failure::internal(format!("failed to generate a request ID: {error}")))?;
    Ok(Bytes::copy_from_slice(&id))
}

/// Prints the result of a write. Nothing is printed unless JSON output or `--explain` was
/// requested, or the write left the key with siblings.
pub(crate) fn print_write_result(
    settings: &Settings,
    schema: &'static str,
    key: &[u8],
    reply: WriteReply,
) -> Result<(), Failure> {
    if settings.format.is_json() {
        let answer = WriteOutput {
            schema,
            key: key::to_json_text(key),
            key_b64: crate::encoding::to_base64(key),
            keyspace: settings.keyspace.clone(),
            coordinator: reply.coordinator,
            context: context::to_text(&reply.context),
            dot: reply.dot.map(Dot::from_proto),
            siblings: reply.siblings,
            revision: (reply.revision > 0).then(|| reply.revision.to_string()),
            quorum: QuorumJson::from_write(reply.quorum.unwrap_or_default()),
            replicas: reply.replicas.iter().map(ReplicaResponse::from_answer).collect(),
        };
        return output::print_json(settings, &answer);
    }
    if !reply.replicas.is_empty() {
        let table = build_explain_table(&reply.replicas).render(false, settings.stderr);
        let _ = io::stderr().write_all(table.as_bytes());
    }
    if reply.siblings > 1 {
        let shown = key::to_display_string(key);
        let text = format!("note: {shown} now has {} concurrent values", reply.siblings);
        output::print_note(settings, &text);
    }
    Ok(())
}
