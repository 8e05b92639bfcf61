//! Chance that every node draws alike: hashes of numbers and of nodes.

use crate::id::Uid;

/// The output step of splitmix64 (Steele, Lea, Flood, OOPSLA'14): scatters neighbouring inputs.
pub(super) fn scramble(input: u64) -> u64 {
    let mut z = input.wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// A hash of a node and a number.
pub(super) fn mix(uid: Uid, salt: u64) -> u64 {
    let (high, low) = ((uid.0 >> 64) as u64, uid.0 as u64);
    scramble(scramble(scramble(salt) ^ high) ^ low)
}
