//! Encodes the partition sets in transition progress records.
//!
//! A set is either a bitmap with one bit per partition, or a list of partitions. A list consists of
//! varints, each of which counts the partitions skipped before the next member. A list is used only
//! if it is shorter than the bitmap, so the length identifies the format.

use bytes::Bytes;
use kvd_core::placement::history::PartitionSet;
use prost::encoding::{decode_varint, encode_varint};

/// Encodes `set` for a ring with 2^`bits` partitions. `bits` must be at least `set.bits()`.
pub(super) fn encode_partition_set(set: &PartitionSet, bits: u32) -> Bytes {
    if set.is_empty() {
        return Bytes::new();
    }
    let refined = (set.bits() != bits).then(|| set.refined(bits));
    let (set, bitmap_len) = (refined.as_ref().unwrap_or(set), 1 << (bits - 3));
    let (mut list, mut next) = (Vec::new(), 0);
    for partition in set.iter() {
        encode_varint(u64::from(partition - next), &mut list);
        next = partition + 1;
    }
    if list.len() < bitmap_len {
        return list.into();
    }
    let mut bitmap = vec![0_u8; bitmap_len];
    set.iter().for_each(|partition| bitmap[partition as usize / 8] |= 1 << (partition % 8));
    bitmap.into()
}

/// Decodes a set in either format. Returns `None` if `bytes` does not encode a set of partitions of
/// a ring with 2^`bits` partitions.
pub fn decode_partition_set(bits: u32, mut bytes: &[u8]) -> Option<PartitionSet> {
    if bytes.is_empty() {
        return Some(PartitionSet::default());
    }
    let bitmap_len = 1_usize.checked_shl(bits.checked_sub(3)?).filter(|it| *it >= bytes.len())?;
    if bytes.len() == bitmap_len {
        let set_bits = |(index, byte): (u32, &u8)| {
            let byte = *byte;
            (0..8).filter(move |bit| byte >> bit & 1 == 1).map(move |bit| index * 8 + bit)
        };
        let nonzero = (0..).zip(bytes).filter(|(_, byte)| **byte != 0);
        return PartitionSet::from_sorted(bits, nonzero.flat_map(set_bits));
    }
    let (mut partitions, mut next) = (Vec::new(), 0_u32);
    while !bytes.is_empty() {
        let partition = next.checked_add(decode_varint(&mut bytes).ok()?.try_into().ok()?)?;
        partitions.push(partition);
        next = partition.checked_add(1)?;
    }
    PartitionSet::from_sorted(bits, partitions)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn make_set(bits: u32, partitions: impl IntoIterator<Item = u32>) -> PartitionSet {
        PartitionSet::from_sorted(bits, partitions).unwrap()
    }

    #[test]
    fn formats_are_stable() {
        let set = make_set(5, [1, 2, 31]);
        assert_eq!(decode_partition_set(5, &[0b110, 0, 0, 0x80]).as_ref(), Some(&set));
        assert_eq!(encode_partition_set(&set, 5), [1, 0, 28][..]);
        let as_long_as_a_bitmap = make_set(5, 0..4);
        assert_eq!(encode_partition_set(&as_long_as_a_bitmap, 5), [0b1111, 0, 0, 0][..]);
    }

    #[test]
    fn sets_of_every_density_survive_encoding() {
        for bits in [3, 8, 13, 17] {
            for step in [1, 2, 7, 8, 9, 127, 128, 129, 5_000] {
                let set = make_set(bits, (bits % 4..1 << bits).step_by(step));
                let decoded = decode_partition_set(bits + 1, &encode_partition_set(&set, bits + 1));
                assert_eq!(decoded, Some(set.refined(bits + 1)), "{bits} {step}");
            }
        }
    }

    #[test]
    fn sparse_size_does_not_grow_with_the_ring() {
        let set = make_set(18, (0..1 << 18).step_by(3_300)); // one of 10,000 nodes
        assert!(encode_partition_set(&set, 18).len() <= 2 * set.iter().count());
    }

    #[test]
    fn invalid_sets_are_rejected() {
        let invalid: [(u32, &[u8]); 5] =
            [(5, &[32]), (5, &[0x80]), (5, &[0; 5]), (2, &[1]), (21, &[1])];
        for (bits, bytes) in invalid {
            assert_eq!(decode_partition_set(bits, bytes), None, "{bits} {bytes:?}");
        }
    }
}
