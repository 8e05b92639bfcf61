//! The interface to the key-value store, on behalf of one connection.

use crate::error::Error;
use bytes::Bytes;
use proto_base::value_type::ValueType;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// A database number's keyspace and options.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Database {
    /// The database number.
    pub number: u8,
    /// The name of the keyspace.
    pub keyspace: String,
    /// Whether the keyspace is linearizable. Otherwise, it is last-write-wins.
    pub is_linearizable: bool,
    /// The TTL of a value that is written without one, in milliseconds; 0 means no expiry.
    pub default_ttl_ms: u64,
    /// The maximum size of a value, in bytes.
    pub value_bytes_max: usize,
    /// Whether `MSET`, `DEL`, `UNLINK` and transactions may span several keys.
    pub non_atomic_multi: bool,
    /// Whether a last-write-wins keyspace accepts conditional writes.
    pub weak_conditions: bool,
    /// Whether Lua scripts are enabled.
    pub scripts: bool,
    /// Whether a script may access several keys.
    pub multi_key_scripts: bool,
    /// Whether pipelined commands for different keys of a linearizable keyspace may overlap.
    pub concurrent_keys: bool,
    /// The generation of the keyspace, which a truncation increments.
    pub generation: u32,
}

/// The state of a key.
#[derive(Clone, Debug, Default)]
pub struct Entry {
    /// The value, or `None` if the key does not exist.
    pub value: Option<Bytes>,
    /// The type of the value.
    pub value_type: ValueType,
    /// The expiry time in Unix milliseconds, or `None` if the value never expires.
    pub expires_at_ms: Option<u64>,
    /// An opaque version, which changes whenever the key is written.
    pub version: Bytes,
    /// The previous version, if its expiry was the last change. Only programs receive it.
    pub expired_version: Bytes,
}

/// A put or a delete.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Write {
    /// The key to write.
    pub key: Bytes,
    /// The new value, or `None` to delete the key.
    pub value: Option<Bytes>,
    /// The type of the value.
    pub value_type: ValueType,
    /// The time to live in milliseconds; 0 means no expiry.
    pub ttl_ms: u64,
    /// Whether `ttl_ms` is the remainder of the current value's TTL. A linearizable keyspace then
    /// keeps the expiry time exactly.
    pub keeps_ttl: bool,
}

/// The precondition of a write. A last-write-wins keyspace supports only [`Self::Always`].
#[derive(Clone, Debug)]
pub enum Condition {
    /// The write is unconditional.
    Always,
    /// The key must not exist.
    Absent,
    /// The key must exist.
    Present,
}

/// A program for [`Server::run_program`](crate::Server::run_program).
pub struct EncodedProgram {
    /// The encoded steps.
    pub body: Bytes,
    /// Whether the client has the permission to write.
    pub may_write: bool,
    /// Whether the program has a script or many collection commands.
    pub may_be_slow: bool,
    /// Whether the program depends on [`Entry::version`].
    pub needs_version: bool,
}

/// One page of a keyspace's keys, in token order.
#[derive(Debug)]
pub struct ScanPage {
    /// The keys.
    pub keys: Vec<ScannedKey>,
    /// The token and the key after which the scan continues, or `None` at the end.
    pub next: Option<(u128, Bytes)>,
}

/// A key in a [`ScanPage`].
#[derive(Debug)]
pub struct ScannedKey {
    /// The position of the key on the ring.
    pub token: u128,
    /// The key.
    pub key: Bytes,
    /// The type of the key's value.
    pub value_type: ValueType,
}

/// The estimated size of a keyspace.
#[derive(Clone, Debug)]
pub struct KeyCount {
    /// The name of the keyspace.
    pub keyspace: String,
    /// The number of keys.
    pub keys: u64,
    /// The number of keys with a TTL.
    pub expiring: u64,
}

/// The operations that Redis commands are built from.
///
/// A failed write must have the kind [`OutcomeUnknown`](crate::ErrorKind::OutcomeUnknown) unless
/// it is certain to have no effect. A key that the keyspace cannot store is treated as missing.
pub trait Backend: Send + Sync {
    /// Checks that the node accepts client requests.
    fn check_accepting(&self) -> Result<(), Error>;

    /// Returns the number of requests that the node currently allows in flight.
    fn admission_limit(&self) -> usize;

    /// Returns whether this node can serve most keys of the database.
    fn is_ready(&self, database: &Database) -> bool;

    /// Returns the Redis address of this node, followed by those of a few live nodes nearby.
    fn list_addresses(&self) -> Vec<String>;

    /// Shows an error to operators if it is a [rejection](Error::is_rejection), because many client
    /// libraries ignore errors.
    fn report(&self, database: u8, error: &Error);

    /// Shows operators that a transaction was slow, with the `kvctl` command that would prevent it.
    fn report_slow_transaction(&self, database: &Database, duration: Duration, remedy: String);

    /// Checks that the client has valid credentials, or needs none.
    fn check_authenticated(&self) -> Result<(), Error>;

    /// Checks that the client may read the database or, if `is_write` is set, write to it.
    fn check_permission(&self, database: &Database, is_write: bool) -> Result<(), Error>;

    /// Replaces the client's credentials with `token`, unless the token is invalid.
    fn authenticate(&mut self, user: &[u8], token: &[u8]) -> Result<(), Error>;

    /// Returns the mapping of a database number, or `None` if it is not mapped.
    fn database(&self, number: u8) -> Result<Option<Database>, Error>;

    /// Charges `bytes` to the client's memory until the returned guard is dropped.
    fn reserve_value(&self, bytes: usize) -> Result<impl Send, Error>;

    /// Reads a key. Unless `with_value` is set, an existing value may be returned as empty.
    fn read(
        &self,
        database: &Database,
        key: &Bytes,
        with_value: bool,
    ) -> impl Future<Output = Result<Entry, Error>> + Send;

    /// Reads the first of `keys`, and as many of the following ones as fit in one batch.
    fn read_many(
        &self,
        database: &Database,
        keys: &[Bytes],
    ) -> impl Future<Output = Result<Vec<Result<Entry, Error>>, Error>> + Send;

    /// Writes a key. Returns `false` if the condition failed and the write has no effect.
    fn write(
        &self,
        database: &Database,
        write: Write,
        condition: Condition,
    ) -> impl Future<Output = Result<bool, Error>> + Send;

    /// Writes several keys unconditionally, and returns one result for each write.
    fn write_many(
        &self,
        database: &Database,
        writes: Vec<Write>,
    ) -> impl Future<Output = Vec<Result<(), Error>>> + Send;

    /// Returns whether `key` is valid in the database's keyspace.
    fn can_store(&self, database: &Database, key: &Bytes) -> bool;

    /// Checks the client's permission, and the key and the TTL of a write, without sending it.
    fn check_write(&self, database: &Database, write: &Write) -> Result<(), Error>;

    /// Runs a program atomically in a linearizable keyspace, and returns its encoded reply.
    fn run_program(
        &self,
        database: &Database,
        key: &Bytes,
        program: EncodedProgram,
    ) -> impl Future<Output = Result<Bytes, Error>> + Send;

    /// Waits until no other script uses `keys`, and delays such scripts until the guard is dropped.
    /// The locks are advisory, and may be lost or never acquired.
    fn lock_keys(
        &self,
        database: &Database,
        keys: &[Bytes],
    ) -> impl Future<Output = impl Send> + Send;

    /// Sets a value's TTL in a last-write-wins keyspace. Returns `false` if the key is missing.
    fn touch(
        &self,
        database: &Database,
        key: &Bytes,
        ttl_ms: u64,
    ) -> impl Future<Output = Result<bool, Error>> + Send;

    /// Lists up to `limit` keys that start with `prefix`. The position `after` is a token and a
    /// key. With an empty key, the page includes all keys that have the token.
    fn scan(
        &self,
        database: &Database,
        prefix: &Bytes,
        after: (u128, Bytes),
        limit: u32,
    ) -> impl Future<Output = Result<ScanPage, Error>> + Send;

    /// Estimates the size of each keyspace from a sample. Omits those for which no replica responded.
    fn estimate_keys(&self) -> impl Future<Output = Result<Vec<KeyCount>, Error>> + Send;

    /// Sends a script to the nodes that [`Self::fetch_script`] queries, if they are reachable.
    fn publish_script(
        &self,
        database: &Database,
        digest: &str,
        source: &Bytes,
    ) -> impl Future<Output = ()> + Send;

    /// Fetches the source of a script that was loaded through another node.
    fn fetch_script(&self, digest: &str) -> impl Future<Output = Option<Bytes>> + Send;

    /// Empties the script caches of the other reachable nodes, except for the keyspaces in `kept`.
    fn flush_scripts(&self, kept: Vec<String>) -> impl Future<Output = ()> + Send;

    /// Deletes all keys, and waits until no node can return them.
    fn truncate(&self, database: &Database) -> impl Future<Output = Result<(), Error>> + Send;
}
