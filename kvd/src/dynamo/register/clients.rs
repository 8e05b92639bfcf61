//! The last request of each client that has written a register lately: a retry finds itself there.
//!
//! A request's id is that of its client, 8 bytes, and a number that grows. Ids that are all random do as well: then
//! each request is a client's only one, and its number says nothing of its age. So the order is kept too.
//!
//! They are stored where other objects have the counters of actors:
//! actor: clients that have written since (6 bits) · hash of the client (58 bits); counter: the number.

use crate::dynamo::clock::Counter;
use crate::dynamo::node::RequestId;
use crate::dynamo::small::SmallMap;
use crate::dynamo::version::Actor;

/// Clients that a register remembers. With one more it forgets the one that has not written for longest.
pub(super) const CLIENTS_MAX: usize = 64;

const AGE_BITS: u32 = CLIENTS_MAX.ilog2();
const HASH_BITS: u32 = u64::BITS - AGE_BITS;

/// As they are stored: who wrote last comes first.
pub(super) type Clients = SmallMap<Actor, Counter>;

/// Whether this request was carried out, or a later one of its client.
pub(super) fn know(clients: &Clients, request: RequestId) -> bool {
    let (client, number) = parts_of(request);
    entries(clients).any(|(known, last)| known == client && number <= last)
}

/// Whether this very request is still there, and so is each client that has written since.
pub(super) fn reach_back_to(clients: &Clients, request: RequestId) -> bool {
    entries(clients).any(|entry| entry == parts_of(request))
}

/// The same clients once this request was carried out.
pub(super) fn after(clients: &Clients, request: RequestId) -> Clients {
    let (client, number) = parts_of(request);
    let others = entries(clients).filter(|(other, _)| *other != client);
    let by_age = (0..CLIENTS_MAX as u64).zip([(client, number)].into_iter().chain(others));
    by_age.map(|(age, (client, last))| (Actor(age << HASH_BITS | client), last)).collect()
}

fn entries(clients: &Clients) -> impl Iterator<Item = (u64, Counter)> {
    clients.iter().map(|(actor, last)| (actor.0 & (u64::MAX >> AGE_BITS), *last))
}

fn parts_of(request: RequestId) -> (u64, Counter) {
    // Multiplicative hashing: clients may be told apart by their first digits as well as by their last.
    let client = ((request.0 >> 64) as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> AGE_BITS;
    (client, Counter(request.0 as u64))
}
