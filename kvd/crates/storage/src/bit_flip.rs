//! Locates a single flipped bit in checksummed bytes. This module performs no I/O.
//!
//! A checksum that matches after one bit has been inverted shows what was written. Correcting that
//! bit needs no other replica, so it also works for a last copy and for node metadata.

use std::ops::Range;

/// The largest range that is searched exhaustively. The cost grows with the square of the size, and
/// reaches a few seconds at this limit.
const SEARCHED_BYTES_MAX: usize = 64 * 1024;

/// The reflected generator polynomial of CRC-32 (IEEE).
const CRC_POLYNOMIAL: u32 = 0xedb8_8320;

/// Inverts each bit in `range` in turn, and keeps the first change that satisfies `is_valid`. Returns
/// the offset of the corrected byte, or `None` if `bytes` is unchanged.
pub(crate) fn correct(
    bytes: &mut [u8],
    range: Range<usize>,
    is_valid: impl Fn(&[u8]) -> bool,
) -> Option<usize> {
    if range.len() > SEARCHED_BYTES_MAX {
        return None;
    }
    for offset in range {
        for bit in 0..8 {
            bytes[offset] ^= 1 << bit;
            if is_valid(bytes) {
                return Some(offset);
            }
            bytes[offset] ^= 1 << bit;
        }
    }
    None
}

/// Returns the offset and the mask of the bit whose inversion changes the CRC-32 of `length` bytes by
/// `syndrome`, which is the computed checksum XOR the stored one. This takes linear time.
///
/// Other damage matches some bit with a probability of `8 * length / 2^32`, so the caller needs
/// further evidence before it trusts the result.
pub(crate) fn locate_in_crc(syndrome: u32, length: usize) -> Option<(usize, u8)> {
    let mut remainder = 1_u32;
    for offset in (0..length).rev() {
        for bit in (0..8).rev() {
            remainder = (remainder >> 1) ^ ((remainder & 1) * CRC_POLYNOMIAL);
            if remainder == syndrome {
                return Some((offset, 1 << bit));
            }
        }
    }
    None
}

/// Returns the four bytes whose XOR into a message changes its CRC-32 by `syndrome`, if `following`
/// bytes come after them. A solution always exists, so the caller must verify it independently.
pub(crate) fn solve_crc(syndrome: u32, following: usize) -> [u8; 4] {
    let mut remainder = syndrome;
    for _ in 0..8 * (4 + following) {
        let carry = remainder >> 31;
        remainder = ((remainder ^ (carry * CRC_POLYNOMIAL)) << 1) | carry;
    }
    remainder.to_le_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_single_bit_is_located_and_no_pair_is() {
        let original = Vec::from_iter((0..40_u8).map(|byte| byte.wrapping_mul(37)));
        let (checksum, length) = (crc32fast::hash(&original), original.len());
        let is_valid = |bytes: &[u8]| crc32fast::hash(bytes) == checksum;
        for (offset, bit) in (0..length).flat_map(|offset| (0..8).map(move |bit| (offset, bit))) {
            let mut bytes = original.clone();
            bytes[offset] ^= 1 << bit;
            let syndrome = crc32fast::hash(&bytes) ^ checksum;
            assert_eq!(locate_in_crc(syndrome, length), Some((offset, 1 << bit)));
            assert_eq!(correct(&mut bytes, 0..length, is_valid), Some(offset));
            assert_eq!(bytes, original);

            bytes[offset] ^= 1 << bit;
            bytes[(offset + 7) % length] ^= 1;
            let damaged = bytes.clone();
            assert_eq!(locate_in_crc(crc32fast::hash(&bytes) ^ checksum, length), None);
            assert_eq!(correct(&mut bytes, 0..length, is_valid), None);
            assert_eq!(bytes, damaged);
        }
    }
}
