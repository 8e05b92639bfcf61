//! Scan cursors. A cursor consists of a token, a key and an optional trailer. The trailer holds the
//! keyspace's generation, so that a listing cannot mix keys from before and after a truncation.

use bytes::Bytes;
use kvd_core::quorum::scan::ScanPosition;
use kvd_net::errors::{self, Failure};
use proto::token::Token;
use std::cmp::Ordering;

/// Arbitrary bytes that end a trailer, and distinguish it from the end of a key.
const TRAILER_MAGIC: &[u8] = b"\xff\x9c\x1e\xd7\x42\xa8\x05\xf3";

pub(super) fn encode((token, key): ScanPosition, generation: u32) -> Bytes {
    [&token.to_bytes()[..], &key, &generation.to_be_bytes(), TRAILER_MAGIC].concat().into()
}

/// Parses a cursor for a keyspace that is now at `generation`. An empty cursor has no position.
pub(super) fn parse(cursor: &Bytes, generation: u32) -> Result<Option<ScanPosition>, Failure> {
    if cursor.is_empty() {
        return Ok(None);
    }
    let Some((token, rest)) = cursor.split_first_chunk() else {
        return Err(errors::invalid_argument(
            "invalid scan cursor",
            "the cursor is malformed; use the cursor returned with the previous page",
        ));
    };
    let trailer = rest.strip_suffix(TRAILER_MAGIC).and_then(<[u8]>::split_last_chunk);
    let (key, issued) =
        trailer.map_or((rest, generation), |(key, it)| (key, u32::from_be_bytes(*it)));
    match issued.cmp(&generation) {
        Ordering::Equal => Ok(Some((Token(u128::from_be_bytes(*token)), cursor.slice_ref(key)))),
        Ordering::Greater => Err(errors::layout_stale()),
        Ordering::Less => Err(errors::invalid_argument(
            "the keyspace was truncated or recreated during the listing",
            "the keys on the earlier pages no longer exist; start the listing again",
        )),
    }
}
