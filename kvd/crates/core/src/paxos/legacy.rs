//! The client table, which records the last request of each client that recently wrote to a
//! register.
//!
//! Only registers that were written at protocol level 2 have such a table. It is read-only, and is
//! dropped the first time the history evicts a write.
//!
//! A request ID is interpreted as a client ID (8 bytes) followed by a sequence number (8 bytes).
//! The table is stored in the object's version vector: the actor holds the entry's age (6 bits) and
//! a hash of the client ID (58 bits), and the counter holds the sequence number.

use crate::id::RequestId;
use crate::small_map::SmallMap;
use crate::version::hlc::Counter;
use crate::version::vector::Actor;

/// Maximum number of clients in a register's client table. When the table is full, the client that
/// wrote least recently is evicted. A retry from an evicted client has the outcome `unknown`.
pub(super) const CLIENTS_MAX: usize = 64;

const AGE_BITS: u32 = CLIENTS_MAX.ilog2();

/// A register's table of each client's last request, ordered from the most recent write to the
/// oldest.
pub(super) type ClientTable = SmallMap<Actor, Counter>;

/// Returns whether `request` is fenced, which means that its client has since sent a later request.
/// The table does not record whether a fenced request was applied.
pub(super) fn is_fenced(clients: &ClientTable, request: RequestId) -> bool {
    let (client, number) = split_request_id(request);
    iter_entries(clients).any(|(known, last)| known == client && number < last)
}

/// Returns whether `request` is the last request applied for its client. If so, the table also
/// contains every client that has written since that request.
pub(super) fn is_last_request_of_client(clients: &ClientTable, request: RequestId) -> bool {
    iter_entries(clients).any(|entry| entry == split_request_id(request))
}

/// Returns whether the client table is full. A full table may have evicted a client.
pub(super) fn is_full(clients: &ClientTable) -> bool {
    clients.len() >= CLIENTS_MAX
}

/// Returns the client table that protocol level 2 stored after applying `request`.
#[cfg(test)]
pub(super) fn record_request(clients: &ClientTable, request: RequestId) -> ClientTable {
    let (client, number) = split_request_id(request);
    let others = iter_entries(clients).filter(|(other, _)| *other != client);
    let by_age = (0..CLIENTS_MAX as u64).zip([(client, number)].into_iter().chain(others));
    by_age
        .map(|(age, (client, last))| (Actor(age << (u64::BITS - AGE_BITS) | client), last))
        .collect()
}

fn iter_entries(clients: &ClientTable) -> impl Iterator<Item = (u64, Counter)> {
    clients.iter().map(|(actor, last)| (actor.0 & (u64::MAX >> AGE_BITS), *last))
}

fn split_request_id(request: RequestId) -> (u64, Counter) {
    // Use multiplicative hashing, because client IDs may differ in their high bits as well as in
    // their low bits.
    let client = ((request.0 >> 64) as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> AGE_BITS;
    (client, Counter(request.0 as u64))
}
