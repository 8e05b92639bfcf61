//! Tests of the write-ahead log on a real directory.

use super::format::{
    BLOCK, GROUP_HEADER_BYTES, UNKNOWN_GROUP_COUNT, compute_group_checksum, encode_segment_header,
};
use super::replay::Segment;
use super::spares::BUSY_SPARES_MIN;
use super::*;
use crate::disk::{Disk, RealDisk};
use crate::mutation::fuzz_decoder;
use crate::record::LogLocation;
use crate::reserve::Reserve;
use bytes::{Buf, Bytes};
use std::sync::Arc;

fn open_reserve(disk: Arc<RealDisk>) -> Arc<Reserve> {
    Arc::new(Reserve::open(disk, 0).unwrap())
}

fn make_record_entry(key: &str, value: &[u8]) -> Entry {
    let key = Bytes::copy_from_slice(key.as_bytes());
    Entry::Record { space: Namespace::Records, key, value: Bytes::copy_from_slice(value) }
}

fn open_log(dir: &std::path::Path, applied: u64) -> (Log, ReplayReport, Vec<Entry>) {
    let mut entries = Vec::new();
    let disk = Arc::new(RealDisk::new(dir).unwrap());
    let apply = |_, entry| entries.push(entry);
    let (log, replayed) =
        replay(&*disk, SEGMENT_BYTES, applied, LogState::Existing, apply).unwrap();
    let log = Log::open(disk.clone(), open_reserve(disk), SEGMENT_BYTES, log).unwrap();
    (log, replayed, entries)
}

fn append_group(log: &mut Log, entries: &[(&str, &[u8])]) {
    let mut group = CommitGroup::default();
    for (key, value) in entries {
        group.push_record(Namespace::Records, key.as_bytes(), value);
    }
    log.append(&mut group).unwrap();
}

/// Flips two bits, which cannot be corrected.
fn corrupt_byte(path: &std::path::Path, offset: u64) {
    flip_bits(path, offset, 3);
}

fn flip_bits(path: &std::path::Path, offset: u64, mask: u8) {
    use std::os::unix::fs::FileExt;
    let file = std::fs::File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).unwrap();
    file.write_all_at(&[byte[0] ^ mask], offset).unwrap();
}

#[test]
fn appended_entries_are_replayed_in_order() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _, _) = open_log(dir.path(), 0);
    append_group(&mut log, &[("a", b"1"), ("b", b"2")]);
    let mut facts = CommitGroup::default();
    facts.push_node_metadata("colour", b"blue");
    log.append(&mut facts).unwrap();
    append_group(&mut log, &[("a", &[7; 10_000])]);
    drop(log);
    let (_, replayed, entries) = open_log(dir.path(), 0);
    assert_eq!(replayed, ReplayReport { groups: 3, corruptions: vec![], corrected_bits: 0 });
    let colour = Entry::NodeMetadata { name: "colour".into(), value: "blue".into() };
    let long = make_record_entry("a", &[7; 10_000]);
    assert_eq!(entries, [make_record_entry("a", b"1"), make_record_entry("b", b"2"), colour, long]);
}

#[test]
fn append_and_replay_report_the_same_value_location() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _, _) = open_log(dir.path(), 0);
    append_group(&mut log, &[("k", b"before")]);
    let mut group = CommitGroup::default();
    group.push_record(Namespace::Records, b"other", b"1");
    let within = group.push_record(Namespace::Records, b"key", b"the value");
    let LogLocation { segment, offset } = log.append(&mut group).unwrap();
    let written = LogLocation { segment, offset: offset + within };
    drop(log);
    let file = std::fs::read(dir.path().join(segment_file_name(segment))).unwrap();
    assert!(file[written.offset as usize..].starts_with(b"the value"));
    let (mut places, disk) = (Vec::new(), RealDisk::new(dir.path()).unwrap());
    replay(&disk, SEGMENT_BYTES, 0, LogState::Existing, |place, _| places.push(place)).unwrap();
    assert_eq!(places.last(), Some(&written));
}

#[test]
fn missing_or_truncated_segment_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _, _) = open_log(dir.path(), 0);
    for key in ["a", "b", "c"] {
        let mut group = CommitGroup::default();
        group.push_record(Namespace::Records, key.as_bytes(), b"value");
        log.append(&mut group).unwrap();
        log.rotate().unwrap();
    }
    drop(log);
    let damaged = |replayed: ReplayReport| -> Vec<String> {
        replayed.corruptions.into_iter().map(|damage| damage.segment).collect()
    };
    let replay = |files: &[u64]| {
        let copy = tempfile::tempdir().unwrap();
        for number in files {
            let name = segment_file_name(*number);
            std::fs::copy(dir.path().join(&name), copy.path().join(&name)).unwrap();
        }
        (damaged(open_log(copy.path(), 0).1), copy)
    };
    assert_eq!(replay(&[1, 2, 3, 4]).0, [""; 0]);
    assert_eq!(replay(&[2, 3, 4]).0, [segment_file_name(1)]);
    assert_eq!(replay(&[1, 3, 4]).0, [segment_file_name(2)]);
    assert_eq!(replay(&[]).0, [segment_file_name(1)], "the entire log is missing");
    for length in [0, 3 * BLOCK as u64] {
        let copy = tempfile::tempdir().unwrap();
        let name = segment_file_name(1);
        std::fs::copy(dir.path().join(&name), copy.path().join(&name)).unwrap();
        let file = std::fs::File::options().write(true).open(copy.path().join(&name)).unwrap();
        file.set_len(length).unwrap();
        assert_eq!(damaged(open_log(copy.path(), 0).1), [name], "truncated to {length} bytes");
    }
}

/// Checks compatibility against the sample file in `kvd/tests/formats`, which must never change.
#[test]
fn format_1_segment_matches_the_sample_file() {
    let sample = include_bytes!("../../../../tests/formats/log-segment-v1.bin");
    let mut group = CommitGroup::default();
    group.push_record(Namespace::Records, b"key", b"value");
    group.push_node_metadata("colour", b"blue");
    let (number, salt) = (3, 0x0123_4567_89ab_cdef);
    let written = [
        &encode_segment_header(number, UNKNOWN_GROUP_COUNT, salt)[..],
        group.seal(salt, number, 0),
    ];
    assert!(
        written.concat() == sample,
        "the encoding changed, which requires a new format version"
    );

    let dir = tempfile::tempdir().unwrap();
    // On disk, a segment is zero-filled to its full length.
    let mut segment = sample.to_vec();
    segment.resize(SEGMENT_BYTES as usize, 0);
    std::fs::write(dir.path().join(segment_file_name(number)), segment).unwrap();
    let (_, replayed, entries) = open_log(dir.path(), number - 1);
    assert_eq!(replayed, ReplayReport { groups: 1, corruptions: vec![], corrected_bits: 0 });
    let colour = Entry::NodeMetadata { name: "colour".into(), value: "blue".into() };
    assert_eq!(entries, [make_record_entry("key", b"value"), colour]);
}

#[test]
fn torn_tail_is_ignored_and_earlier_corruption_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _, _) = open_log(dir.path(), 0);
    for value in [b"1", b"2", b"3"] {
        append_group(&mut log, &[("k", value)]);
    }
    let number = log.active_segment();
    drop(log);
    let path = dir.path().join(segment_file_name(number));
    corrupt_byte(&path, 3 * BLOCK as u64 + 30);
    let (_, replayed, entries) = open_log(dir.path(), 0);
    assert_eq!((replayed.groups, replayed.corruptions.len(), entries.len()), (2, 0, 2));

    corrupt_byte(&path, BLOCK as u64 + 30);
    let (_, replayed, entries) = open_log(dir.path(), 0);
    let at = Corruption { segment: segment_file_name(number), offset: Some(BLOCK as u64) };
    assert_eq!((replayed.groups, replayed.corruptions), (1, vec![at]));
    assert_eq!(entries, [make_record_entry("k", b"2")]);
}

#[test]
fn flipped_bit_in_the_header_or_the_last_group_is_corrected() {
    for offset in (0..29).chain(BLOCK..BLOCK + GROUP_HEADER_BYTES + 8) {
        let dir = tempfile::tempdir().unwrap();
        let (mut log, _, _) = open_log(dir.path(), 0);
        append_group(&mut log, &[("k", b"")]);
        let path = dir.path().join(segment_file_name(log.active_segment()));
        drop(log);
        let original = std::fs::read(&path).unwrap();
        flip_bits(&path, offset as u64, 1 << (offset % 8));
        let (_, replayed, entries) = open_log(dir.path(), 0);
        assert_eq!(replayed, ReplayReport { groups: 1, corruptions: vec![], corrected_bits: 1 });
        assert_eq!(entries, [make_record_entry("k", b"")]);
        assert!(std::fs::read(&path).unwrap() == original, "offset {offset}");
    }
}

#[test]
fn several_corrupt_groups_at_the_end_of_the_log_are_reported() {
    // Offsets in the first corrupt group: its magic, its index and its entries.
    for offset in [0, 15, 30] {
        let dir = tempfile::tempdir().unwrap();
        let (mut log, _, _) = open_log(dir.path(), 0);
        for value in [b"1", b"2", b"3"] {
            append_group(&mut log, &[("k", value)]);
        }
        let segment = segment_file_name(log.active_segment());
        drop(log);
        corrupt_byte(&dir.path().join(&segment), 2 * BLOCK as u64 + offset);
        corrupt_byte(&dir.path().join(&segment), 3 * BLOCK as u64 + 30);
        let (_, replayed, entries) = open_log(dir.path(), 0);
        let corruption = Corruption { segment, offset: Some(2 * BLOCK as u64) };
        assert_eq!(replayed.corruptions, [corruption], "offset {offset}");
        assert_eq!(entries, [make_record_entry("k", b"1")]);
    }
}

#[test]
fn misplaced_group_is_reported_and_costs_only_the_group_that_it_replaces() {
    // The first block holds the segment header, and each of the next four holds one group.
    for (from, to) in [(4, 1), (4, 2), (4, 3), (3, 2), (1, 2), (2, 3), (1, 4), (3, 4)] {
        let dir = tempfile::tempdir().unwrap();
        let (mut log, _, _) = open_log(dir.path(), 0);
        for key in ["a", "b", "c", "d"] {
            append_group(&mut log, &[(key, b"value")]);
        }
        drop(log);

        let segment = segment_file_name(1);
        let mut bytes = std::fs::read(dir.path().join(&segment)).unwrap();
        bytes.copy_within(from * BLOCK..(from + 1) * BLOCK, to * BLOCK);
        std::fs::write(dir.path().join(&segment), bytes).unwrap();

        let (_, replayed, mut entries) = open_log(dir.path(), 0);
        let expected = Corruption { segment, offset: Some((to * BLOCK) as u64) };
        assert_eq!(replayed.corruptions.first(), Some(&expected), "block {from} over block {to}");
        let mut intact = ["a", "b", "c", "d"].map(|key| make_record_entry(key, b"value")).to_vec();
        intact.remove(to - 1);
        entries.dedup();
        assert_eq!(entries, intact, "block {from} over block {to}");
    }
}

#[test]
fn torn_group_whose_value_imitates_a_group_is_not_reported() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _, _) = open_log(dir.path(), 0);
    let number = log.active_segment();
    let mut value = vec![0; BLOCK - GROUP_HEADER_BYTES - encoded_entry_size(1, 0) as usize];
    value.extend(CommitGroup::default().seal(0, number, 1));
    append_group(&mut log, &[("k", &value)]);
    drop(log);
    corrupt_byte(&dir.path().join(segment_file_name(number)), BLOCK as u64 + 100);
    assert_eq!(open_log(dir.path(), 0).1, ReplayReport::default());
}

#[test]
fn last_group_that_is_written_over_the_header_is_reported_and_replayed() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _, _) = open_log(dir.path(), 0);
    let keys = ["a", "b", "c"];
    keys.iter().for_each(|key| append_group(&mut log, &[(key, b"value")]));
    drop(log);
    let segment = segment_file_name(1);
    let mut bytes = std::fs::read(dir.path().join(&segment)).unwrap();
    bytes.copy_within(3 * BLOCK..4 * BLOCK, 0);
    bytes[3 * BLOCK..4 * BLOCK].fill(0);
    std::fs::write(dir.path().join(&segment), bytes).unwrap();

    let (_, replayed, entries) = open_log(dir.path(), 0);
    assert_eq!(replayed.corruptions.first(), Some(&Corruption { segment, offset: Some(0) }));
    assert_eq!(entries, keys.map(|key| make_record_entry(key, b"value")));
}

#[test]
fn lost_segment_header_is_reconstructed_from_two_groups() {
    for first_length in [0, 1, 3 * BLOCK] {
        let dir = tempfile::tempdir().unwrap();
        let (mut log, _, _) = open_log(dir.path(), 0);
        let values = [vec![7; first_length], vec![8; 5]];
        values.iter().for_each(|value| append_group(&mut log, &[("k", value)]));
        drop(log);
        let path = dir.path().join(segment_file_name(1));
        let mut bytes = std::fs::read(&path).unwrap();
        bytes[..512].fill(0);
        std::fs::write(&path, bytes).unwrap();

        for corrected_bits in [1, 0] {
            let (_, replayed, entries) = open_log(dir.path(), 0);
            assert_eq!(replayed, ReplayReport { groups: 2, corruptions: vec![], corrected_bits });
            assert_eq!(entries, values.each_ref().map(|value| make_record_entry("k", value)));
        }
    }
}

#[test]
fn corrupt_header_of_a_segment_with_one_group_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _, _) = open_log(dir.path(), 0);
    append_group(&mut log, &[("k", b"1")]);
    let segment = segment_file_name(log.active_segment());
    drop(log);
    corrupt_byte(&dir.path().join(&segment), 9);
    let (_, replayed, entries) = open_log(dir.path(), 0);
    assert_eq!(
        (entries.len(), replayed.corruptions),
        (0, vec![Corruption { segment, offset: Some(0) }])
    );
}

#[test]
fn missing_groups_at_the_end_of_a_closed_segment_are_reported() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _, _) = open_log(dir.path(), 0);
    append_group(&mut log, &[("k", b"1")]);
    append_group(&mut log, &[("k", b"2")]);
    let ended = log.rotate().unwrap()[0];
    append_group(&mut log, &[("k", b"3")]);
    drop(log);
    corrupt_byte(&dir.path().join(segment_file_name(ended)), 2 * BLOCK as u64 + 30);
    let (_, replayed, _) = open_log(dir.path(), 0);
    assert_eq!(
        replayed.corruptions,
        [Corruption { segment: segment_file_name(ended), offset: None }]
    );
}

#[test]
fn recycled_segment_does_not_replay_old_entries() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _, _) = open_log(dir.path(), 0);
    for _ in 0..5 {
        append_group(&mut log, &[("old", b"x")]);
    }
    let ended = log.rotate().unwrap()[0];
    log.spares().recycle(ended, false).unwrap();
    log.rotate().unwrap(); // takes the spare
    append_group(&mut log, &[("new", b"y")]);
    drop(log);
    assert!(!dir.path().join(segment_file_name(ended)).exists());
    let (_, replayed, entries) = open_log(dir.path(), ended);
    assert_eq!((entries, replayed.corruptions), (vec![make_record_entry("new", b"y")], vec![]));
}

#[test]
fn spare_segment_is_ready_for_a_checkpoint_after_a_rotation() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _, _) = open_log(dir.path(), 0);
    let most = vec![9; SEGMENT_BYTES as usize * 2 / 3];
    for _ in 0..3 {
        while !log.spares().has_enough_spares() {
            log.spares().create_spare_if_needed().unwrap();
        }
        append_group(&mut log, &[("k", &most)]);
    }
    assert_eq!(log.space_for_rotation(), 0, "the writer would have to zero-fill a segment");
}

#[test]
fn spare_segments_that_are_not_needed_are_removed() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _, _) = open_log(dir.path(), 0);
    let ended: Vec<u64> = (0..4).flat_map(|_| log.rotate().unwrap()).collect();
    ended.into_iter().for_each(|it| log.spares().recycle(it, false).unwrap());
    log.spares().trim().unwrap();
    (0..BUSY_SPARES_MIN).for_each(|_| _ = log.rotate().unwrap());
    let names = RealDisk::new(dir.path()).unwrap().list().unwrap();
    assert!(names.len() == 3 && names.iter().all(|it| is_segment_file(it)), "{names:?}");
}

#[test]
fn oversized_group_gets_its_own_segment() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _, _) = open_log(dir.path(), 0);
    let large = vec![9; SEGMENT_BYTES as usize + 5];
    append_group(&mut log, &[("large", &large)]);
    append_group(&mut log, &[("small", b"s")]);
    drop(log);
    let (_, _, entries) = open_log(dir.path(), 0);
    assert_eq!(entries, [make_record_entry("large", &large), make_record_entry("small", b"s")]);
}

#[test]
fn applied_segments_are_not_replayed() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _, _) = open_log(dir.path(), 0);
    append_group(&mut log, &[("k", b"1")]);
    let ended = log.rotate().unwrap()[0];
    append_group(&mut log, &[("k", b"2")]);
    drop(log);
    let (_, _, entries) = open_log(dir.path(), ended);
    assert_eq!(entries, [make_record_entry("k", b"2")]);
}

#[test]
fn a_mutated_group_with_a_valid_checksum_is_skipped_or_replayed() {
    let (number, salt) = (3, 0x0123_4567_89ab_cdef);
    let mut group = CommitGroup::default();
    group.push_record(Namespace::Records, b"key", &[7; 30]);
    group.push_record(Namespace::Hints, b"hint", &[8; 30]);
    group.push_node_metadata("colour", b"blue");
    let length = group.bytes();
    fuzz_decoder(&group.seal(salt, number, 0)[..length], |mut group| {
        group.resize(BLOCK, 0);
        let (head, rest) = group.split_at_mut(GROUP_HEADER_BYTES);
        let (index, length) = ((&head[12..]).get_u32(), (&head[16..]).get_u32());
        if let Some(body) = rest.get(..length as usize) {
            head[20..]
                .copy_from_slice(&compute_group_checksum(salt, number, index, body).to_be_bytes());
        }
        let bytes =
            Bytes::from([encode_segment_header(number, UNKNOWN_GROUP_COUNT, salt), group].concat());
        let mut replayed = ReplayReport::default();
        let segment = Segment { number, bytes: bytes.clone() };
        segment.replay(
            LogState::Existing,
            0,
            &mut replayed,
            &mut |LogLocation { offset, .. }, entry| {
                let (Entry::Record { value, .. } | Entry::NodeMetadata { value, .. }) = entry;
                assert!(bytes[offset as usize..].starts_with(&value));
            },
        );
        replayed.groups == 1
    });
}
