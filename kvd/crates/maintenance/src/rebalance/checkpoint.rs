//! Persists transfer progress so that transfers can resume after a restart. This is only an
//! optimization and is not needed for correctness.

use super::{Copy, Moves, lock};
use kvd_cluster::node::wire::layout_id;
use kvd_core::id::KeyspaceId;
use prost::Message;
use proto::token::Token;

const FACT_COPIED: &str = "copied";

#[derive(Clone, PartialEq, Message)]
struct Cursors {
    #[prost(message, repeated, tag = "1")]
    all: Vec<Cursor>,
}

#[derive(Clone, PartialEq, Message)]
struct Cursor {
    #[prost(fixed64, tag = "1")]
    keyspace: u64,
    #[prost(uint32, tag = "2")]
    bits: u32,
    #[prost(uint32, tag = "3")]
    partition: u32,
    #[prost(bytes = "vec", tag = "4")]
    origin: Vec<u8>,
    #[prost(bytes = "vec", tag = "5")]
    token: Vec<u8>,
    #[prost(bytes = "vec", tag = "6")]
    key: Vec<u8>,
    #[prost(uint64, tag = "7")]
    bytes: u64,
    #[prost(bool, tag = "8")]
    whole: bool,
}

pub(super) async fn store(moves: &Moves) {
    let copies = lock(&moves.copies).clone();
    let all = copies.iter().map(|((keyspace, bits, partition, origin), copy)| {
        let (token, key) = match &copy.cursor {
            Some((token, key)) => (token.to_bytes().to_vec(), key.to_vec()),
            None => Default::default(),
        };
        Cursor {
            keyspace: keyspace.0,
            bits: *bits,
            partition: *partition,
            origin: origin.to_bytes().to_vec(),
            token,
            key,
            bytes: copy.bytes,
            whole: copy.whole,
        }
    });
    let all = Cursors { all: all.collect() }.encode_to_vec();
    let _ = moves.node.store.put_fact(FACT_COPIED, all).await; // a storage failure stops the node anyway
}

pub(super) fn restore(moves: &Moves) {
    // After data loss the cursors may cover records that are gone, so fetch everything again.
    if !moves.node.vote.is_given() {
        return;
    }
    let Ok(Some(bytes)) = moves.node.store.fact(FACT_COPIED) else { return };
    let mut copies = lock(&moves.copies);
    for it in Cursors::decode(&bytes[..]).unwrap_or_default().all {
        let Some(origin) = layout_id(&it.origin) else { continue };
        let token = it.token.first_chunk::<16>().map(|token| Token(u128::from_be_bytes(*token)));
        let id = (KeyspaceId(it.keyspace), it.bits, it.partition, origin);
        let cursor = token.map(|token| (token, it.key.into()));
        copies.insert(id, Copy { cursor, bytes: it.bytes, whole: it.whole, ..Copy::default() });
    }
}
