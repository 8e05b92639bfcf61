//! Tests of the write-ahead log on a real directory.

use super::format::{BLOCK, GROUP_HEAD_BYTES, UNKNOWN, group_checksum, segment_head};
use super::replay::Segment;
use super::spares::READY_IF_BUSY;
use super::*;
use crate::disk::{Disk, RealDisk};
use crate::mutation::fuzz;
use bytes::{Buf, Bytes};
use std::sync::Arc;

fn record(key: &str, value: &[u8]) -> Entry {
    let key = Bytes::copy_from_slice(key.as_bytes());
    Entry::Record { space: Space::Records, key, value: Bytes::copy_from_slice(value) }
}

fn open(dir: &std::path::Path, applied: u64) -> (Log, Replayed, Vec<Entry>) {
    let mut entries = Vec::new();
    let disk = Arc::new(RealDisk::new(dir).unwrap());
    let (log, replayed) =
        Log::open(disk, SEGMENT_BYTES, (applied, true), |_, entry| entries.push(entry))
            .expect("failed to open the log");
    (log, replayed, entries)
}

fn append(log: &mut Log, entries: &[(&str, &[u8])]) {
    let mut group = Group::default();
    for (key, value) in entries {
        group.record(Space::Records, key.as_bytes(), value);
    }
    log.append(&mut group).unwrap();
}

fn damage(path: &std::path::Path, offset: u64) {
    use std::os::unix::fs::FileExt;
    let file = std::fs::File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).unwrap();
    file.write_all_at(&[byte[0] ^ 1], offset).unwrap();
}

#[test]
fn what_was_appended_is_replayed_in_order() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _, _) = open(dir.path(), 0);
    append(&mut log, &[("a", b"1"), ("b", b"2")]);
    let mut facts = Group::default();
    facts.fact("colour", b"blue");
    log.append(&mut facts).unwrap();
    append(&mut log, &[("a", &[7; 10_000])]);
    drop(log);
    let (_, replayed, entries) = open(dir.path(), 0);
    assert_eq!(replayed, Replayed { groups: 3, damage: vec![] });
    let colour = Entry::Fact { name: "colour".into(), value: "blue".into() };
    let long = record("a", &[7; 10_000]);
    assert_eq!(entries, [record("a", b"1"), record("b", b"2"), colour, long]);
}

#[test]
fn a_value_lies_where_it_is_said_to_when_written_and_when_read_back() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _, _) = open(dir.path(), 0);
    append(&mut log, &[("k", b"before")]);
    let mut group = Group::default();
    group.record(Space::Records, b"other", b"1");
    let within = group.record(Space::Records, b"key", b"the value");
    let (segment, offset) = log.append(&mut group).unwrap();
    let written = (segment, offset + within);
    drop(log);
    let file = std::fs::read(dir.path().join(segment_name(segment))).unwrap();
    assert!(file[written.1 as usize..].starts_with(b"the value"));
    let (mut places, disk) = (Vec::new(), Arc::new(RealDisk::new(dir.path()).unwrap()));
    Log::open(disk, SEGMENT_BYTES, (0, true), |place, _| places.push(place)).unwrap();
    assert_eq!(places.last(), Some(&written));
}

#[test]
fn a_segment_that_is_gone_or_cut_short_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _, _) = open(dir.path(), 0);
    for key in ["a", "b", "c"] {
        let mut group = Group::default();
        group.record(Space::Records, key.as_bytes(), b"value");
        log.append(&mut group).unwrap();
        log.rotate().unwrap();
    }
    drop(log);
    let damaged = |replayed: Replayed| -> Vec<String> {
        replayed.damage.into_iter().map(|damage| damage.segment).collect()
    };
    let replay = |files: &[u64]| {
        let copy = tempfile::tempdir().unwrap();
        for number in files {
            let name = segment_name(*number);
            std::fs::copy(dir.path().join(&name), copy.path().join(&name)).unwrap();
        }
        (damaged(open(copy.path(), 0).1), copy)
    };
    assert_eq!(replay(&[1, 2, 3, 4]).0, [""; 0]);
    assert_eq!(replay(&[2, 3, 4]).0, [segment_name(1)]);
    assert_eq!(replay(&[1, 3, 4]).0, [segment_name(2)]);
    assert_eq!(replay(&[]).0, [segment_name(1)], "the entire log is missing");
    for length in [0, 3 * BLOCK as u64] {
        let copy = tempfile::tempdir().unwrap();
        let name = segment_name(1);
        std::fs::copy(dir.path().join(&name), copy.path().join(&name)).unwrap();
        let file = std::fs::File::options().write(true).open(copy.path().join(&name)).unwrap();
        file.set_len(length).unwrap();
        assert_eq!(damaged(open(copy.path(), 0).1), [name], "truncated to {length} bytes");
    }
}

/// The sample file is in `kvd/tests/formats` and must never change.
#[test]
fn a_segment_of_format_1_is_read_and_written() {
    let sample = include_bytes!("../../../../tests/formats/log-segment-v1.bin");
    let mut group = Group::default();
    group.record(Space::Records, b"key", b"value");
    group.fact("colour", b"blue");
    let (number, salt) = (3, 0x0123_4567_89ab_cdef);
    let written = [&segment_head(number, UNKNOWN, salt)[..], group.seal(salt, number, 0)];
    assert!(written.concat() == sample, "the encoding changed, which requires a new format version");

    let dir = tempfile::tempdir().unwrap();
    // On disk, a segment is zero-filled to its full length.
    let mut segment = sample.to_vec();
    segment.resize(SEGMENT_BYTES as usize, 0);
    std::fs::write(dir.path().join(segment_name(number)), segment).unwrap();
    let (_, replayed, entries) = open(dir.path(), number - 1);
    assert_eq!(replayed, Replayed { groups: 1, damage: vec![] });
    let colour = Entry::Fact { name: "colour".into(), value: "blue".into() };
    assert_eq!(entries, [record("key", b"value"), colour]);
}

#[test]
fn a_torn_tail_is_cut_and_damage_before_it_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _, _) = open(dir.path(), 0);
    for value in [b"1", b"2", b"3"] {
        append(&mut log, &[("k", value)]);
    }
    let number = log.number();
    drop(log);
    let path = dir.path().join(segment_name(number));
    damage(&path, 3 * BLOCK as u64 + 30);
    let (_, replayed, entries) = open(dir.path(), 0);
    assert_eq!((replayed.groups, replayed.damage.len(), entries.len()), (2, 0, 2));

    damage(&path, BLOCK as u64 + 30);
    let (_, replayed, entries) = open(dir.path(), 0);
    let at = Damage { segment: segment_name(number), offset: Some(BLOCK as u64) };
    assert_eq!((replayed.groups, replayed.damage), (1, vec![at]));
    assert_eq!(entries, [record("k", b"2")]);
}

#[test]
fn a_segment_whose_header_is_damaged_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _, _) = open(dir.path(), 0);
    append(&mut log, &[("k", b"1")]);
    let segment = segment_name(log.number());
    drop(log);
    damage(&dir.path().join(&segment), 9);
    let (_, replayed, entries) = open(dir.path(), 0);
    assert_eq!((entries.len(), replayed.damage), (0, vec![Damage { segment, offset: Some(0) }]));
}

#[test]
fn groups_missing_at_the_end_of_a_segment_that_ended_are_reported() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _, _) = open(dir.path(), 0);
    append(&mut log, &[("k", b"1")]);
    append(&mut log, &[("k", b"2")]);
    let ended = log.rotate().unwrap()[0];
    append(&mut log, &[("k", b"3")]);
    drop(log);
    damage(&dir.path().join(segment_name(ended)), 2 * BLOCK as u64 + 30);
    let (_, replayed, _) = open(dir.path(), 0);
    assert_eq!(replayed.damage, [Damage { segment: segment_name(ended), offset: None }]);
}

#[test]
fn a_segment_used_again_shows_nothing_of_its_earlier_use() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _, _) = open(dir.path(), 0);
    for _ in 0..5 {
        append(&mut log, &[("old", b"x")]);
    }
    let ended = log.rotate().unwrap()[0];
    log.spares().recycle(ended, false).unwrap();
    log.rotate().unwrap(); // takes the spare
    append(&mut log, &[("new", b"y")]);
    drop(log);
    assert!(!dir.path().join(segment_name(ended)).exists());
    let (_, replayed, entries) = open(dir.path(), ended);
    assert_eq!((entries, replayed.damage), (vec![record("new", b"y")], vec![]));
}

#[test]
fn a_checkpoint_right_after_a_full_segment_finds_one_ready() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _, _) = open(dir.path(), 0);
    let most = vec![9; SEGMENT_BYTES as usize * 2 / 3];
    for _ in 0..3 {
        while !log.spares().are_enough() {
            log.spares().prepare().unwrap();
        }
        append(&mut log, &[("k", &most)]);
    }
    assert_eq!(log.room_for_next(), 0, "the writer would have to zero-fill a segment");
}

#[test]
fn spare_segments_that_are_not_needed_are_removed() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _, _) = open(dir.path(), 0);
    let ended: Vec<u64> = (0..4).flat_map(|_| log.rotate().unwrap()).collect();
    ended.into_iter().for_each(|it| log.spares().recycle(it, false).unwrap());
    log.spares().trim().unwrap();
    (0..READY_IF_BUSY).for_each(|_| _ = log.rotate().unwrap());
    let names = RealDisk::new(dir.path()).unwrap().list().unwrap();
    assert!(names.len() == 3 && names.iter().all(|it| is_segment(it)), "{names:?}");
}

#[test]
fn a_group_larger_than_a_segment_gets_one_of_its_own() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _, _) = open(dir.path(), 0);
    let large = vec![9; SEGMENT_BYTES as usize + 5];
    append(&mut log, &[("large", &large)]);
    append(&mut log, &[("small", b"s")]);
    drop(log);
    let (_, _, entries) = open(dir.path(), 0);
    assert_eq!(entries, [record("large", &large), record("small", b"s")]);
}

#[test]
fn segments_that_are_applied_are_not_replayed() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _, _) = open(dir.path(), 0);
    append(&mut log, &[("k", b"1")]);
    let ended = log.rotate().unwrap()[0];
    append(&mut log, &[("k", b"2")]);
    drop(log);
    let (_, _, entries) = open(dir.path(), ended);
    assert_eq!(entries, [record("k", b"2")]);
}

#[test]
fn a_mutated_group_with_a_valid_checksum_is_skipped_or_replayed() {
    let (number, salt) = (3, 0x0123_4567_89ab_cdef);
    let mut group = Group::default();
    group.record(Space::Records, b"key", &[7; 30]);
    group.record(Space::Hints, b"hint", &[8; 30]);
    group.fact("colour", b"blue");
    let length = group.bytes();
    fuzz(&group.seal(salt, number, 0)[..length], |mut group| {
        group.resize(BLOCK, 0);
        let (head, rest) = group.split_at_mut(GROUP_HEAD_BYTES);
        let (index, length) = ((&head[12..]).get_u32(), (&head[16..]).get_u32());
        if let Some(body) = rest.get(..length as usize) {
            head[20..].copy_from_slice(&group_checksum(salt, number, index, body).to_be_bytes());
        }
        let bytes = Bytes::from([segment_head(number, UNKNOWN, salt), group].concat());
        let mut replayed = Replayed::default();
        let segment = Segment { number, bytes: bytes.clone() };
        segment.replay((true, 0), &mut replayed, &mut |(_, offset), entry| {
            let (Entry::Record { value, .. } | Entry::Fact { value, .. }) = entry;
            assert!(bytes[offset as usize..].starts_with(&value));
        });
        replayed.groups == 1
    });
}
