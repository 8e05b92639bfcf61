//! A temporary file for the lease deadlines that do not fit in memory. Each start rebuilds it from
//! the stored registers, so the file is unlinked as soon as it has been opened.

use crate::record::{build_stored_key, parse_key};
use bytes::Bytes;
use kvd_core::key::Key;
use kvd_core::paxos::Ballot;
use kvd_core::paxos::deadlines::{Deadline, LeaseState, entry_bytes};
use kvd_core::version::hlc::Counter;
use kvd_core::version::vector::{Actor, Dot};
use kvd_runtime::permissions::private_file_options;
use redb::backends::FileBackend;
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition};
use std::path::Path;

pub use redb::Error as DeadlineFileError;

/// A ballot, an origin and a deadline, followed by their checksum. A corrupt deadline could
/// otherwise release a lock early.
type Row = ([u64; 5], u32);

const BY_KEY: TableDefinition<&[u8], Row> = TableDefinition::new("by_key");
const BY_DEADLINE: TableDefinition<(u64, &[u8]), ()> = TableDefinition::new("by_deadline");

/// Lease deadlines on disk, indexed by key and by deadline. All methods block.
pub struct DeadlineFile(Database);

impl DeadlineFile {
    /// Creates an empty file on the file system of `directory`.
    pub fn create(directory: &Path, cache_bytes: usize) -> Result<Self, DeadlineFileError> {
        let path = directory.join("deadlines.tmp");
        let file = private_file_options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .open(&path)?;
        std::fs::remove_file(path)?;
        let file = Self(
            redb::Builder::new()
                .set_cache_size(cache_bytes)
                .create_with_backend(FileBackend::new(file))?,
        );
        file.merge(&[])?; // creates the tables
        Ok(file)
    }

    /// Merges each state into its key's entry, and deletes the entries whose leases have ended.
    pub fn merge(&self, states: &[(Key, LeaseState)]) -> Result<(), DeadlineFileError> {
        let transaction = self.0.begin_write()?;
        let mut by_key = transaction.open_table(BY_KEY)?;
        let mut by_deadline = transaction.open_table(BY_DEADLINE)?;
        for (key, state) in states {
            let key = &build_stored_key(key)[..];
            let known = by_key.remove(key)?.map(|row| decode(row.value())).transpose()?;
            if let Some(deadline) = known.and_then(|known| known.deadline) {
                by_deadline.remove((deadline.at_ms, key))?;
            }
            let state = known.map_or(*state, |known| known.merge(*state));
            if let Some(deadline) = state.deadline {
                by_key.insert(key, encode(state.ballot, deadline))?;
                by_deadline.insert((deadline.at_ms, key), ())?;
            }
        }
        drop((by_key, by_deadline));
        Ok(transaction.commit()?)
    }

    /// Returns the key's deadline.
    pub fn get(&self, key: &Key) -> Result<Option<Deadline>, DeadlineFileError> {
        let by_key = self.0.begin_read()?.open_table(BY_KEY)?;
        let row = by_key.get(&build_stored_key(key)[..])?;
        Ok(row.map(|row| decode(row.value())).transpose()?.and_then(|state| state.deadline))
    }

    /// Returns the earliest deadline, or `None` if the file is empty.
    pub fn earliest_ms(&self) -> Result<Option<u64>, DeadlineFileError> {
        let by_deadline = self.0.begin_read()?.open_table(BY_DEADLINE)?;
        Ok(by_deadline.first()?.map(|(entry, _)| entry.value().0))
    }

    /// Removes and returns the entries that are due by `until_ms`, earliest first, until they would
    /// occupy `bytes_max` bytes of memory.
    pub fn take_due(
        &self,
        until_ms: u64,
        bytes_max: usize,
    ) -> Result<Vec<(Key, LeaseState)>, DeadlineFileError> {
        let transaction = self.0.begin_write()?;
        let mut by_key = transaction.open_table(BY_KEY)?;
        let mut by_deadline = transaction.open_table(BY_DEADLINE)?;
        let (mut due, mut bytes) = (Vec::new(), 0);
        while bytes < bytes_max
            && by_deadline.first()?.is_some_and(|(entry, _)| entry.value().0 <= until_ms)
        {
            let (entry, _) = by_deadline.pop_first()?.ok_or_else(corrupt_entry)?;
            let (_, stored_key) = entry.value();
            let state = decode(by_key.remove(stored_key)?.ok_or_else(corrupt_entry)?.value())?;
            let (_, keyspace, key) = parse_key(stored_key).ok_or_else(corrupt_entry)?;
            let key =
                Key::new(keyspace, Bytes::copy_from_slice(key)).map_err(|_| corrupt_entry())?;
            bytes += entry_bytes(&key);
            due.push((key, state));
        }
        drop((by_key, by_deadline));
        transaction.commit()?;
        Ok(due)
    }
}

fn encode(ballot: Ballot, Deadline { origin, at_ms }: Deadline) -> Row {
    let fields = [ballot.time, ballot.tag, origin.actor.0, origin.counter.0, at_ms];
    (fields, compute_checksum(fields))
}

fn decode((fields, checksum): Row) -> Result<LeaseState, DeadlineFileError> {
    if checksum != compute_checksum(fields) {
        return Err(corrupt_entry());
    }
    let [time, tag, actor, counter, at_ms] = fields;
    let origin = Dot { actor: Actor(actor), counter: Counter(counter) };
    Ok(LeaseState { ballot: Ballot { time, tag }, deadline: Some(Deadline { origin, at_ms }) })
}

fn compute_checksum(fields: [u64; 5]) -> u32 {
    crc32fast::hash(fields.map(u64::to_le_bytes).as_flattened())
}

fn corrupt_entry() -> DeadlineFileError {
    DeadlineFileError::Corrupted("invalid lease deadline".into())
}
