//! Passes the reads and writes of a Redis connection to the shared request path.

use super::failures::{is_rejected_with, outcome_unknown_error, to_error, to_write_error};
use super::retry::Retry;
use super::scripts;
use super::truncate::truncate_keyspace;
use crate::api::caller::{get_credentials, get_session};
use crate::api::daemon::Daemon;
use crate::api::kv::traced;
use crate::health::check_keyspace_ready;
use bytes::Bytes;
use kvd_coordinator::batch::KEYS_MAX;
use kvd_coordinator::register::ScriptLease;
use kvd_coordinator::ttl::resolve_ttl_ms;
use kvd_core::key::{Key, compute_token, extract_group_prefix};
use kvd_net::access::token::PresentedToken;
use kvd_net::access::{Credentials, Permission};
use kvd_net::errors::{self, Failure};
use kvd_net::listener::memory::BufferLease;
use kvd_net::listener::session::Session;
use kvd_net::stats::requests::RequestKind;
use kvd_net::stats::traffic::Sender;
use kvd_redis::{
    Backend, Condition, Database, EncodedProgram, Entry, Error, ErrorKind, KeyCount, ScanPage,
    ScannedKey, Write,
};
use proto::v1::script_call::Action;
use proto::v1::{
    BatchWrite, DeleteRequest, ErrorCode, ErrorDetail, GetManyRequest, GetReply, GetRequest,
    OnlyIf, ProgramCall, PutRequest, RedisRejection, ScanRequest, ScriptCall, Sibling, SlowRequest,
    TouchRequest, WriteManyRequest, batch_write, get_outcome, put_outcome,
};
use std::sync::Arc;
use std::time::Duration;
use tonic::Extensions;

/// The timeout of a command in a database with scripts, where it may have to wait for a slow one.
const SCRIPT_TIMEOUT_MS: u32 = 10_000;

/// The maximum number of other nodes that a node lists as sentinels.
const SENTINELS_MAX: usize = 8;

/// The store backend of one Redis connection.
pub(super) struct NodeBackend {
    daemon: Arc<Daemon>,
    /// The client's session and token, in the form that the request path expects.
    extensions: Extensions,
    /// An empty lease, from which the memory for values is reserved.
    lease: BufferLease,
}

impl NodeBackend {
    pub(super) fn new(daemon: Arc<Daemon>, session: Arc<Session>, lease: BufferLease) -> Self {
        let mut extensions = Extensions::new();
        extensions.insert(session);
        Self { daemon, extensions, lease }
    }

    /// Counts and returns the error for a request that exceeds the client memory budget.
    pub(super) fn reject_for_memory(&self) -> Error {
        let failure =
            errors::node_overloaded("the memory limit for client requests has been reached");
        self.daemon.node.stats.count_early_rejection(&failure);
        to_error(&failure)
    }

    fn client_name(&self) -> String {
        let sender = Sender {
            credentials: get_credentials(&self.extensions),
            address: get_session(&self.extensions).map(|it| it.ip()),
        };
        sender.name(&self.daemon.node.security.access.load())
    }
}

impl Backend for NodeBackend {
    fn check_accepting(&self) -> Result<(), Error> {
        self.daemon.node.admission.check_accepting().map_err(read_error)
    }

    fn admission_limit(&self) -> usize {
        self.daemon.node.admission.limit()
    }

    fn is_ready(&self, database: &Database) -> bool {
        check_keyspace_ready(&self.daemon.node, &database.keyspace).is_ok()
    }

    fn list_addresses(&self) -> Vec<String> {
        let node = &self.daemon.node;
        let (Some(own), Ok(cluster)) = (node.redis_address.get(), node.cluster()) else {
            return Vec::new();
        };
        let peers =
            cluster.neighbor_peers().filter(|it| it.remote_region.is_none() && it.is_usable());
        let peers = peers.filter_map(|peer| peer.redis_address()).take(SENTINELS_MAX);
        std::iter::once(own.clone()).chain(peers).collect()
    }

    fn report(&self, database: u8, error: &Error) {
        if !error.is_rejection() {
            return;
        }
        let message = error.to_string();
        let keyspace = self.database(database).ok().flatten().map(|it| it.keyspace);
        self.daemon.node.stats.traffic.record_rejection(RedisRejection {
            keyspace: keyspace.unwrap_or_default(),
            database: database.into(),
            message: message.strip_prefix("ERR ").unwrap_or(&message).into(),
            client: self.client_name(),
            ..RedisRejection::default()
        });
    }

    fn report_slow_transaction(&self, database: &Database, duration: Duration, remedy: String) {
        let entry = SlowRequest {
            operation: "transaction".into(),
            node: self.daemon.node.name(),
            keyspace: database.keyspace.clone(),
            client: self.client_name(),
            duration_us: duration.as_micros() as u64,
            ..SlowRequest::default()
        };
        self.daemon.node.stats.traffic.record_slow_transaction(entry, remedy);
    }

    fn check_authenticated(&self) -> Result<(), Error> {
        let access = self.daemon.node.security.access.load();
        match access.is_enabled() {
            true => {
                access.check_status_access(get_credentials(&self.extensions)).map_err(read_error)
            }
            false => Ok(()),
        }
    }

    fn check_permission(&self, database: &Database, is_write: bool) -> Result<(), Error> {
        let right = if is_write { Permission::Write } else { Permission::Read };
        let access = self.daemon.node.security.access.load();
        access
            .check(get_credentials(&self.extensions), right, &database.keyspace)
            .map_err(read_error)
    }

    fn authenticate(&mut self, user: &[u8], token: &[u8]) -> Result<(), Error> {
        let (access, token) = (self.daemon.node.security.access.load(), PresentedToken::new(token));
        // Accepting a password would suggest that it protects the data. A token is accepted, so that
        // clients can start to send theirs before access control is enabled.
        if !access.is_enabled() && token == PresentedToken::Malformed {
            return Err(Error::invalid(
                "AUTH <password> called without any password configured for the default user. \
                 This node has no access file, so remove the password from the client, or start \
                 the node with --access and use a kvd token",
            ));
        }
        let principal = access.authenticate(Credentials { certificate: None, token: Some(token) });
        let is_valid = principal.is_ok_and(|it| user == b"default" || user == it.name.as_bytes());
        if access.is_enabled() && !is_valid {
            let message = "invalid username-password pair: the password must be a kvd token, and \
                           the username must be the token's name or 'default'";
            return Err(Error::new(ErrorKind::WrongPassword, message));
        }
        self.extensions.insert(token);
        Ok(())
    }

    fn database(&self, number: u8) -> Result<Option<Database>, Error> {
        let cluster = self.daemon.node.cluster().map_err(read_error)?;
        Ok(cluster.layout.redis_database(number).map(|(keyspace, options)| Database {
            number,
            keyspace: keyspace.name.clone(),
            is_linearizable: keyspace.is_linearizable(),
            default_ttl_ms: keyspace.effective_ttl(None).unwrap_or(0),
            value_bytes_max: keyspace.value_bytes_max as usize,
            non_atomic_multi: options.non_atomic_multi,
            weak_conditions: options.weak_conditions,
            scripts: options.scripts,
            multi_key_scripts: options.multi_key_scripts,
            concurrent_keys: options.concurrent_keys,
            generation: keyspace.generation,
        }))
    }

    fn reserve_value(&self, bytes: usize) -> Result<impl Send, Error> {
        self.lease.try_lease_more(bytes).ok_or_else(|| self.reject_for_memory())
    }

    async fn read(
        &self,
        database: &Database,
        key: &Bytes,
        with_value: bool,
    ) -> Result<Entry, Error> {
        let request = || GetRequest {
            keyspace: database.keyspace.clone(),
            key: key.clone(),
            without_values: !with_value,
            timeout_ms: timeout_ms(database),
            ..Default::default()
        };
        match Retry::read(&self.daemon.node, database)
            .run(|| traced::handle_get(&self.daemon, &self.extensions, request()))
            .await
        {
            Ok(reply) => Ok(to_entry(reply)),
            Err(failure) => to_missing_entry(&failure),
        }
    }

    async fn read_many(
        &self,
        database: &Database,
        keys: &[Bytes],
    ) -> Result<Vec<Result<Entry, Error>>, Error> {
        if let [key] = keys {
            return Ok(vec![self.read(database, key, true).await]);
        }
        let request = || GetManyRequest {
            keyspace: database.keyspace.clone(),
            keys: keys[..keys.len().min(KEYS_MAX)].to_vec(),
            timeout_ms: timeout_ms(database),
            ..Default::default()
        };
        let retry = || Retry::read(&self.daemon.node, database);
        let reply = retry()
            .run(|| traced::handle_get_many(&self.daemon, &self.extensions, request()))
            .await
            .map_err(read_error)?;
        let mut entries = Vec::with_capacity(reply.outcomes.len());
        for (key, it) in keys.iter().zip(reply.outcomes) {
            entries.push(match it.outcome {
                Some(get_outcome::Outcome::Found(reply)) => Ok(to_entry(reply)),
                Some(get_outcome::Outcome::Failed(failure)) if retry().applies_to(&failure) => {
                    entries.push(Box::pin(self.read(database, key, true)).await);
                    break; // the caller reads the remaining keys in a new batch
                }
                Some(get_outcome::Outcome::Failed(failure)) => to_missing_entry(&failure),
                None => Err(read_error(errors::internal_error("a batched get has no outcome"))),
            });
        }
        Ok(entries)
    }

    async fn write(
        &self,
        database: &Database,
        write: Write,
        condition: Condition,
    ) -> Result<bool, Error> {
        let is_delete = write.value.is_none();
        let attempt = || async {
            let (daemon, extensions) = (&self.daemon, self.extensions.clone());
            match to_request(database, write.clone(), condition.clone()) {
                batch_write::Write::Put(put) => traced::handle_put(daemon, extensions, put).await,
                batch_write::Write::Delete(delete) => {
                    traced::handle_delete(daemon, extensions, delete).await
                }
            }
        };
        match Retry::write(&self.daemon.node, database).run(attempt).await {
            Ok(_) => Ok(true),

            Err(failure)
                if is_rejected_with(&failure, ErrorCode::ConditionFailed)
                    || (is_delete && is_rejected_with(&failure, ErrorCode::KeyInvalid)) =>
            {
                Ok(false)
            }
            Err(failure) => Err(to_write_error(&failure)),
        }
    }

    async fn write_many(&self, database: &Database, writes: Vec<Write>) -> Vec<Result<(), Error>> {
        if let [write] = &writes[..] {
            return vec![self.write(database, write.clone(), Condition::Always).await.map(drop)];
        }
        let mut results = Vec::with_capacity(writes.len());
        let retry = || Retry::write(&self.daemon.node, database);
        for batch in writes.chunks(KEYS_MAX) {
            let to_item = |write: &Write| BatchWrite {
                write: Some(to_request(database, write.clone(), Condition::Always)),
            };
            let request = || WriteManyRequest {
                writes: batch.iter().map(to_item).collect(),
                timeout_ms: timeout_ms(database),
            };
            match retry()
                .run(|| traced::handle_write_many(&self.daemon, self.extensions.clone(), request()))
                .await
            {
                Ok(reply) => {
                    for (write, it) in batch.iter().zip(reply.outcomes) {
                        results.push(match it.outcome {
                            Some(put_outcome::Outcome::Stored(_)) => Ok(()),
                            Some(put_outcome::Outcome::Failed(failure))
                                if retry().applies_to(&failure) =>
                            {
                                let retried = Box::pin(self.write(
                                    database,
                                    write.clone(),
                                    Condition::Always,
                                ))
                                .await;
                                retried.map(drop).map_err(|it| {
                                    if it.kind == ErrorKind::OutcomeUnknown {
                                        it
                                    } else {
                                        to_write_error(&failure)
                                    }
                                })
                            }
                            Some(put_outcome::Outcome::Failed(failure)) => {
                                Err(to_write_error(&failure))
                            }
                            None => Err(outcome_unknown_error("a batched write has no outcome")),
                        });
                    }
                }
                Err(failure) => results.extend(vec![Err(to_write_error(&failure)); batch.len()]),
            }
        }
        results
    }

    fn can_store(&self, database: &Database, key: &Bytes) -> bool {
        let keyspace =
            self.daemon.node.cluster().and_then(|it| Ok(it.keyspace(&database.keyspace)?.id()));
        !keyspace.is_ok_and(|id| Key::new(id, key.clone()).is_err())
    }

    fn check_write(&self, database: &Database, write: &Write) -> Result<(), Error> {
        self.check_permission(database, true)?;
        let check = || {
            let cluster = self.daemon.node.cluster()?;
            let keyspace = cluster.keyspace(&database.keyspace)?;
            Key::new(keyspace.id(), write.key.clone()).map_err(|it| errors::invalid_key(&it))?;
            if write.value.is_some() && !write.keeps_ttl {
                resolve_ttl_ms(keyspace, Some(write.ttl_ms))?;
            }
            Ok(())
        };
        check().map_err(read_error)
    }

    async fn run_program(
        &self,
        database: &Database,
        key: &Bytes,
        program: EncodedProgram,
    ) -> Result<Bytes, Error> {
        let call = ProgramCall {
            keyspace: database.keyspace.clone(),
            key: key.clone(),
            body: program.body,
            timeout_ms: timeout_ms(database),
            request_id: Bytes::new(),
            may_be_slow: program.may_be_slow,
            needs_context: program.needs_version,
        };
        let kind = if program.may_write { RequestKind::Put } else { RequestKind::Get };
        let reply = Retry::write(&self.daemon.node, database)
            .run(|| {
                traced::handle_program(&self.daemon, self.extensions.clone(), call.clone(), kind)
            })
            .await;
        reply.map_err(|it| if program.may_write { to_write_error(&it) } else { to_error(&it) })
    }

    async fn lock_keys(&self, database: &Database, keys: &[Bytes]) -> impl Send {
        ScriptLease::acquire(&self.daemon.node, &database.keyspace, keys).await
    }

    async fn touch(&self, database: &Database, key: &Bytes, ttl_ms: u64) -> Result<bool, Error> {
        let (keyspace, key) = (database.keyspace.clone(), key.clone());
        let request = TouchRequest { keyspace, key, ttl_ms: Some(ttl_ms), ..Default::default() };
        match Retry::write(&self.daemon.node, database)
            .run(|| traced::handle_touch(&self.daemon, self.extensions.clone(), request.clone()))
            .await
        {
            Ok(_) => Ok(true),
            Err(failure)
                if is_rejected_with(&failure, ErrorCode::KeyUnknown)
                    || is_rejected_with(&failure, ErrorCode::KeyInvalid) =>
            {
                Ok(false)
            }
            Err(failure) => Err(to_write_error(&failure)),
        }
    }

    async fn scan(
        &self,
        database: &Database,
        prefix: &Bytes,
        (token, key): (u128, Bytes),
        limit: u32,
    ) -> Result<ScanPage, Error> {
        let cluster = self.daemon.node.cluster().map_err(read_error)?;
        let id = cluster.keyspace(&database.keyspace).map_err(read_error)?.id();
        // A listing of one key group accepts only cursors within that group.
        let cursor = match extract_group_prefix(id, prefix).filter(|_| key.is_empty()) {
            Some(_) if token > compute_token(id, prefix).0 => {
                return Ok(ScanPage { keys: Vec::new(), next: None });
            }
            Some(_) => Bytes::new(),
            None => [&token.to_be_bytes()[..], &key].concat().into(),
        };
        let request = ScanRequest {
            keyspace: database.keyspace.clone(),
            cursor,
            limit,
            prefix: prefix.clone(),
            without_values: true,
            require_complete: true,
            ..Default::default()
        };
        let page = Retry::read(&self.daemon.node, database)
            .run(|| traced::handle_scan(&self.daemon, &self.extensions, request.clone()))
            .await
            .map_err(read_error)?;
        // A key shares its buffer with the values of its page, which a listing must not retain.
        let keys = page.items.iter().map(|item| ScannedKey {
            token: compute_token(id, &item.key).0,
            key: Bytes::copy_from_slice(&item.key),
            value_type: item.siblings.first().map(Sibling::stored_type).unwrap_or_default(),
        });
        let next = page
            .next
            .first_chunk()
            .map(|token| (u128::from_be_bytes(*token), page.next.slice(16..)));
        Ok(ScanPage { keys: keys.collect(), next })
    }

    async fn estimate_keys(&self) -> Result<Vec<KeyCount>, Error> {
        let usage = self.daemon.usage.collect().await.map_err(read_error)?.keyspaces.into_iter();
        Ok(usage
            .filter_map(|it| {
                Some(KeyCount {
                    keys: it.live_keys?,
                    expiring: it.expiring_keys,
                    keyspace: it.name,
                })
            })
            .collect())
    }

    async fn publish_script(&self, database: &Database, digest: &str, source: &Bytes) {
        let (action, keyspace) = (Some(Action::Store(source.clone())), database.keyspace.clone());
        let request = ScriptCall { action, keyspace, ..Default::default() };
        scripts::call_holders(&self.daemon.node, digest, request).await;
    }

    async fn fetch_script(&self, digest: &str) -> Option<Bytes> {
        let request =
            ScriptCall { action: Some(Action::Fetch(digest.into())), ..Default::default() };
        scripts::call_holders(&self.daemon.node, digest, request).await
    }

    async fn flush_scripts(&self, kept: Vec<String>) {
        scripts::flush_peers(&self.daemon.node, kept).await;
    }

    async fn truncate(&self, database: &Database) -> Result<(), Error> {
        Box::pin(truncate_keyspace(&self.daemon, &self.extensions, &database.keyspace)).await
    }
}

/// Returns the timeout of a request, where 0 selects the default.
fn timeout_ms(database: &Database) -> u32 {
    if database.scripts { SCRIPT_TIMEOUT_MS } else { 0 }
}

fn read_error(failure: Failure) -> Error {
    to_error(&failure)
}

/// Converts the reply to a get. A mapped keyspace never has siblings.
fn to_entry(GetReply { mut siblings, context, .. }: GetReply) -> Entry {
    let sibling = siblings.pop();
    let expires_at_ms = sibling.as_ref().map(|it| it.expires_at_ms).filter(|at_ms| *at_ms > 0);
    let value_type = sibling.as_ref().map(Sibling::stored_type).unwrap_or_default();
    let value = sibling.map(|it| it.value);
    Entry { value_type, value, expires_at_ms, version: context, expired_version: Bytes::new() }
}

/// Treats a key that the keyspace cannot store as missing.
fn to_missing_entry(failure: &ErrorDetail) -> Result<Entry, Error> {
    match failure.code() {
        ErrorCode::KeyInvalid => Ok(Entry::default()),
        _ => Err(to_error(failure)),
    }
}

fn to_request(database: &Database, write: Write, condition: Condition) -> batch_write::Write {
    let only_if = match condition {
        Condition::Always => OnlyIf::Unspecified,
        Condition::Absent => OnlyIf::Absent,
        Condition::Present => OnlyIf::Present,
    };
    let Write { key, value, value_type, ttl_ms, .. } = write;
    let (keyspace, only_if, replace) = (database.keyspace.clone(), only_if.into(), true);
    match value {
        Some(value) => batch_write::Write::Put(PutRequest {
            keyspace,
            key,
            value,
            value_type: value_type as i32,
            replace,
            ttl_ms: Some(ttl_ms),
            only_if,
            timeout_ms: timeout_ms(database),
            ..Default::default()
        }),
        None => batch_write::Write::Delete(DeleteRequest {
            keyspace,
            key,
            replace,
            only_if,
            timeout_ms: timeout_ms(database),
            ..Default::default()
        }),
    }
}
