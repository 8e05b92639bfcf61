//! Deterministic hash functions, which let every node compute the same digests and make the same
//! pseudorandom choices during planning.

use crate::id::Uid;

/// Applies the output function of SplitMix64 (Steele, Lea, Flood, OOPSLA '14), which maps adjacent
/// inputs to unrelated outputs.
pub(super) fn splitmix64(input: u64) -> u64 {
    let mut z = input.wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// Hashes a node ID together with a salt.
pub(super) fn hash_uid(uid: Uid, salt: u64) -> u64 {
    let (high, low) = ((uid.0 >> 64) as u64, uid.0 as u64);
    splitmix64(splitmix64(splitmix64(salt) ^ high) ^ low)
}
