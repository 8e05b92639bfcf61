//! Persists the progress of partition transfers so that they can resume after a restart. Saved
//! progress is only an optimization and is not needed for correctness.

use super::{Rebalancer, Transfer};
use kvd_cluster::node::wire::parse_layout_id;
use kvd_core::id::KeyspaceId;
use prost::Message;
use proto::token::Token;

const TRANSFER_PROGRESS_KEY: &str = "copied";

#[derive(Clone, PartialEq, Message)]
struct TransferCursors {
    #[prost(message, repeated, tag = "1")]
    all: Vec<TransferCursor>,
}

#[derive(Clone, PartialEq, Message)]
struct TransferCursor {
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

pub(super) async fn save_transfer_progress(rebalancer: &Rebalancer) {
    let copies = rebalancer.transfers.lock().clone();
    let all = copies.iter().map(|((keyspace, bits, partition, origin), copy)| {
        let (token, key) = match &copy.cursor {
            Some((token, key)) => (token.to_bytes().to_vec(), key.to_vec()),
            None => Default::default(),
        };
        TransferCursor {
            keyspace: keyspace.0,
            bits: *bits,
            partition: *partition,
            origin: origin.to_bytes().to_vec(),
            token,
            key,
            bytes: copy.bytes,
            whole: copy.is_fetched,
        }
    });
    let all = TransferCursors { all: all.collect() }.encode_to_vec();
    let _ = rebalancer.node.store.put_node_metadata(TRANSFER_PROGRESS_KEY, all).await; // a storage failure stops the node anyway
}

pub(super) fn restore_transfer_progress(rebalancer: &Rebalancer) {
    // After data loss the cursors may cover records that are gone, so fetch everything again.
    if !rebalancer.node.read_eligibility.is_eligible() {
        return;
    }
    let Ok(Some(bytes)) = rebalancer.node.store.node_metadata(TRANSFER_PROGRESS_KEY) else {
        return;
    };
    let mut copies = rebalancer.transfers.lock();
    for it in TransferCursors::decode(&bytes[..]).unwrap_or_default().all {
        let Some(origin) = parse_layout_id(&it.origin) else { continue };
        let token = it.token.first_chunk::<16>().map(|token| Token(u128::from_be_bytes(*token)));
        let id = (KeyspaceId(it.keyspace), it.bits, it.partition, origin);
        let cursor = token.map(|token| (token, it.key.into()));
        copies.insert(
            id,
            Transfer { cursor, bytes: it.bytes, is_fetched: it.whole, ..Transfer::default() },
        );
    }
}
