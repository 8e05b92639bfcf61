//! Digests for comparing security files between nodes. Different releases compare them, so the
//! algorithm and the encoding of the entries must not change.

use sha2::{Digest, Sha256};
use std::collections::BTreeSet;

/// Returns a digest that does not depend on the order of the entries or on duplicates.
pub(crate) fn digest_set(entries: impl Iterator<Item = impl AsRef<[u8]>>) -> u64 {
    let hashes: BTreeSet<[u8; 32]> = entries.map(|entry| Sha256::digest(entry).into()).collect();
    let digest = hashes.iter().fold(Sha256::new(), Sha256::chain_update).finalize();
    u64::from_be_bytes(std::array::from_fn(|at| digest[at]))
}
