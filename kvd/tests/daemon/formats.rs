//! Golden-file tests for every version of every on-disk and wire format. The current code must
//! decode each sample to its original value, and re-encode that value to the same bytes.
//!
//! Never modify a sample. An incompatible change needs a new format version with its own sample.
//!
//! Two formats are private to the storage crate and are tested there, in `wal/tests.rs` and
//! `identity.rs`.

use bytes::Bytes;
use kvd_coordinator::value;
use kvd_core::id::{ClusterId, Incarnation, KeyspaceId, RequestId, Uid};
use kvd_core::key::Key;
use kvd_core::paxos::batch::{Batch, BatchResult, Effect, Proposer};
use kvd_core::paxos::{Ballot, Register, change};
use kvd_core::placement::layout::{
    Change, ConflictPolicy, Keyspace, Layout, Member, Mode, RedisOptions,
};
use kvd_core::value::{Codec, Value};
use kvd_core::version::context::ContextSealer;
use kvd_core::version::hlc::{Counter, HybridClock};
use kvd_core::version::object::{
    AttemptTag, CausalContext, ContextScope, DotSource, LocalActor, Object, Rank, ReadCoverage,
    RecentIncrements, Record, ReplicaRead, WriteAction, WriteIntent,
};
use kvd_core::version::vector::{Actor, Clock, Dot};
use kvd_storage::record::{self, LogLocation};
use std::path::Path;

/// Asserts that the golden file `name` equals `written`, and returns the file's contents.
fn assert_matches_golden_file(name: &str, written: &[u8]) -> Bytes {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/formats").join(name);
    let sample = std::fs::read(path).unwrap();
    assert_eq!(written.escape_ascii().to_string(), sample.escape_ascii().to_string(), "{name}");
    sample.into()
}

fn apply_change(
    change: &change::Change,
    proposer: Proposer,
    current: &Register,
) -> (change::Outcome, BatchResult) {
    let mut batch = Batch::new(proposer, current);
    (batch.apply(change, &mut None, |_| 1), batch.finish())
}

fn sample_key() -> Key {
    Key::new(KeyspaceId::from_name("default"), Bytes::from_static(b"k")).unwrap()
}

fn make_dot(actor: u64, ms: u64) -> Dot {
    Dot { actor: Actor(actor), counter: Counter::at_ms(ms) }
}

fn make_record(value: Option<Value>, request: u128, checksum: u32) -> Record {
    Record {
        value,
        request: RequestId(request),
        checksum,
        rank: None,
        expires_at_ms: None,
        attempt_tag: None,
        value_type: Default::default(),
    }
}

fn sample_plain_value() -> Option<Value> {
    Some(Value::Plain("value".into()))
}

/// Builds a version vector that covers all of actor 5's writes up to timestamp 9 ms, plus a single
/// write by actor 6.
fn sample_clock() -> Clock {
    let mut clock = Clock::from_dots([make_dot(6, 20)]);
    clock.advance(make_dot(5, 9));
    clock
}

#[test]
fn object_v1_matches_golden_file() {
    let siblings = [
        (make_dot(5, 9), make_record(sample_plain_value(), 3, 0x1234_5678)),
        (make_dot(6, 20), make_record(None, 4, 7)),
    ];
    let object = Object::from_parts(sample_clock(), siblings);
    assert_eq!(
        Object::decode(assert_matches_golden_file("object-v1.bin", &object.encode())),
        Ok(object)
    );
}

/// Returns a value that consists of 100 `a` bytes compressed with `codec`. The LZ4 block was
/// constructed manually, and the Zstandard frame was produced by Zstandard 1.5.4. Newer compressors
/// may produce different bytes, but kvd must still be able to decompress these samples.
fn sample_compressed_value(codec: Codec) -> Option<Value> {
    let bytes: &[u8] = match codec {
        Codec::Lz4 => b"\x1fa\x01\x00\x4b\x50aaaaa",
        Codec::Zstd => b"\x28\xb5\x2f\xfd\x20\x64\x45\x00\x00\x10aa\x01\x00\x3f\x01\x2c",
    };
    Some(Value::Compressed { codec, bytes: Bytes::from_static(bytes), length: 100 })
}

#[test]
fn object_v2_matches_golden_file() {
    let sibling = |actor, value| (make_dot(actor, 9), make_record(value, actor.into(), 7));
    let siblings = [
        sibling(1, sample_compressed_value(Codec::Lz4)),
        sibling(2, sample_compressed_value(Codec::Zstd)),
        sibling(3, None),
        sibling(4, sample_plain_value()),
    ];
    let clock = Clock::from_dots(siblings.iter().map(|(dot, _)| *dot));
    let object = Object::from_parts(clock, siblings);
    let read = Object::decode(assert_matches_golden_file("object-v2.bin", &object.encode()));
    assert_eq!(read, Ok(object));
    for (_, record) in read.unwrap().live_values(0) {
        let decompressed = value::decompress(record.value.as_ref().unwrap()).unwrap();
        assert!(decompressed == [b'a'; 100][..] || decompressed == "value", "{decompressed:?}");
    }
}

/// Checks the encoding of an object in a last-write-wins keyspace.
#[test]
fn object_v3_matches_golden_file() {
    let terms = (Some(Rank(11 << 16)), Some(1_800_000));
    let newest = Record {
        rank: terms.0,
        expires_at_ms: terms.1,
        ..make_record(sample_compressed_value(Codec::Lz4), 3, 7)
    };
    let object = Object::from_parts(Clock::from_dots([make_dot(5, 9)]), [(make_dot(5, 9), newest)]);
    assert_eq!(
        Object::decode(assert_matches_golden_file("object-v3.bin", &object.encode())),
        Ok(object)
    );
}

/// Checks that a linearizable register encodes to the version 4 golden file. The register's history
/// contains one increment, which was committed by a retry.
#[test]
fn object_v4_matches_golden_file() {
    let (attempt, increment) =
        (change::Attempt::Retry, change::Operation::Increment { delta: 7, ends_ms: None });
    let condition = change::Condition::None;
    let add = change::Change {
        request: RequestId(3),
        session: None,
        attempt,
        condition,
        operation: increment,
    };
    let ballot = Ballot { time: 9, tag: 5 };
    let proposer = Proposer { ballot, ..Default::default() };
    let (outcome, added) = apply_change(&add, proposer, &Register::default());
    let stored = Object::decode(assert_matches_golden_file(
        "object-v4.bin",
        &added.register.object().encode(),
    ));
    let (repeated, retried) = apply_change(&add, proposer, &Register::from_object(stored.unwrap()));
    assert_eq!((repeated, retried.effect), (outcome, Effect::None));
}

/// Checks that a linearizable register with a TTL encodes to its version 4 golden file. The
/// register's history records which increment set the TTL.
#[test]
fn object_v4_with_ttl_origin_matches_golden_file() {
    let add = |current: &Register, time: u64| {
        let increment =
            change::Operation::Increment { delta: 7, ends_ms: Some(change::encode_ttl(500)) };
        let (attempt, condition) = (change::Attempt::First, change::Condition::None);
        let add = change::Change {
            request: RequestId(time.into()),
            session: None,
            attempt,
            condition,
            operation: increment,
        };
        let proposer = Proposer {
            ballot: Ballot { time: Counter::at_ms(time).0, tag: 5 },
            now_ms: time,
            ..Default::default()
        };
        apply_change(&add, proposer, current).1.register
    };
    let written = add(&add(&Register::default(), 9), 11).object().encode();
    let stored = Register::from_object(
        Object::decode(assert_matches_golden_file("object-v4-ttl.bin", &written)).unwrap(),
    );
    assert_eq!(
        stored.lease().map(|it| (it.origin, it.expires_at_ms())),
        Some((make_dot(5, 9), 509))
    );
}

#[test]
fn session_table_matches_golden_file() {
    let request = RequestId(proto::session::build_request_id(1, 2));
    let add = change::Change {
        request,
        session: Some(request),
        attempt: change::Attempt::Retry,
        condition: change::Condition::None,
        operation: change::Operation::Increment { delta: 7, ends_ms: None },
    };
    let proposer = Proposer { ballot: Ballot { time: 9, tag: 5 }, ..Default::default() };
    let (_, added) = apply_change(&add, proposer, &Register::default());
    assert_matches_golden_file("object-v4-sessions.bin", &added.register.object().encode());
}

#[test]
fn record_v1_matches_golden_file() {
    let stored_key = record::build_stored_key(&sample_key());
    let mut clock = Clock::new();
    clock.advance(make_dot(5, 9));
    let mine = LocalActor { incarnation: Incarnation(8), actor: Actor(5) };
    let object =
        Object::from_parts(clock, [(make_dot(5, 9), make_record(sample_plain_value(), 3, 1))]);
    let object = object.with_local_actor(Some(mine));
    let sample = assert_matches_golden_file("record-v1.bin", &record::encode(&stored_key, &object));
    assert_eq!(record::decode(&stored_key, sample), Ok(object));
}

/// Checks that a record marked as partial encodes to the version 2 golden file. A partial record
/// results from writing to a corrupt record, and does not count toward read quorums.
#[test]
fn record_v2_matches_golden_file() {
    let stored_key = record::build_stored_key(&sample_key());
    let clock = Clock::from_dots([make_dot(5, 9)]);
    let object =
        Object::from_parts(clock, [(make_dot(5, 9), make_record(sample_plain_value(), 3, 1))]);
    let object = object.with_partial(true);
    let sample = assert_matches_golden_file("record-v2.bin", &record::encode(&stored_key, &object));
    assert_eq!(record::decode(&stored_key, sample), Ok(object));
}

/// Checks the encoding of a database entry that points to a record in the value log.
#[test]
fn record_v3_matches_golden_file() {
    let stored_key = record::build_stored_key(&sample_key());
    let mut clock = Clock::new();
    clock.advance(make_dot(5, 9));
    let mine = LocalActor { incarnation: Incarnation(8), actor: Actor(5) };
    let value = Some(Value::Plain(vec![7; 300].into()));
    let object = Object::from_parts(clock, [(make_dot(5, 9), make_record(value, 3, 1))]);
    let whole = Bytes::from(record::encode(&stored_key, &object.with_local_actor(Some(mine))));
    let sample = assert_matches_golden_file(
        "record-v3.bin",
        &record::to_database_entry(&stored_key, &whole, LogLocation { segment: 2, offset: 4096 }),
    );
    let location =
        record::ValuePointer { segment: 2, offset: 4096, full_length: whole.len() as u32 };
    assert_eq!(
        record::decode_pointer_record(&stored_key, &sample).map(|it| it.location),
        Some(location)
    );
    assert_eq!(record::summarize(&stored_key, &sample), record::summarize(&stored_key, &whole));
}

/// Builds a counter that uses every kind of counter metadata. The counter starts as a plain value.
/// It is then incremented, given a new TTL, partially reset and marked for actor retirement.
fn sample_counter() -> Object {
    let (mut clock, mut additions) = (HybridClock::resume(Counter(0)), RecentIncrements::default());
    let number = Some(Value::Plain("-300".into()));
    let mut object = Object::from_parts(
        Clock::from_dots([make_dot(20, 1)]),
        [(make_dot(20, 1), make_record(number, 1, 2))],
    );
    let mut first_add = CausalContext::default();
    for step in 1..=15_u64 {
        let (action, context) = match step {
            14 => (WriteAction::Touch, CausalContext::default()),
            15 => (WriteAction::Write, CausalContext { clock: Clock::new(), ..first_add.clone() }),
            _ => (WriteAction::Add(step as i64 * 100), CausalContext::default()),
        };
        let record = Record { expires_at_ms: Some(9000), ..make_record(None, step.into(), 0) };
        let intent = WriteIntent {
            action,
            context: Some(context),
            record,
            skew_repair: None,
            read: None,
            can_read_quorum: false,
            is_retry: false,
            is_duplicate: false,
            marks_initial_value: false,
        };
        let (incarnation, fresh_actor) = (Incarnation(step.into()), Actor(step));
        let minter = DotSource { incarnation, clock: &mut clock, now_ms: 1 + step, fresh_actor };
        let done = match action {
            WriteAction::Add(by) => additions.coordinate(Some(object), &intent, by, minter),
            _ => Object::coordinate(Some(object), &intent, minter),
        };
        object = done.unwrap().object.with_local_actor(None);
        if step == 1 {
            first_add = object.context(ContextScope::Everything);
        }
    }
    assert!(object.mark_for_retirement());
    object
}

#[test]
fn object_v5_matches_golden_file() {
    let object = sample_counter();
    let decoded =
        Object::decode(assert_matches_golden_file("object-v5.bin", &object.encode())).unwrap();
    assert_eq!((decoded.sum(8999), decoded.has_value(9000)), (Ok(8700), false));
    assert_eq!(decoded, object);
}

#[test]
fn object_v5_with_a_retry_record_matches_golden_file() {
    let sample = Bytes::from_static(include_bytes!("../formats/object-v5-retry.bin"));
    let object = Object::decode(sample).unwrap();
    assert_matches_golden_file("object-v5-retry.bin", &object.encode());
    let tag = 6.try_into().ok().map(AttemptTag::Legacy);
    let record = Record { attempt_tag: tag, ..make_record(sample_plain_value(), 3, 1) };
    assert!(object.siblings().values().eq([&record]) && !object.metadata().is_empty());
}

#[test]
fn receipts_holes_and_context_v3_match_golden_files() {
    let (mut object, clock) = (Object::default(), &mut HybridClock::resume(Counter::default()));
    for sequence in 1..=20 {
        let now_ms = u64::from(sequence) * 10;
        let mut put =
            WriteIntent::new(Some(Clock::new()), make_record(sample_plain_value(), 3, sequence));
        put.record.attempt_tag = Some(AttemptTag::Numbered { writer: 6, sequence, number: 1 });
        put.record.expires_at_ms = Some(now_ms + 1);
        let read = ReplicaRead { merged: Object::default(), coverage: ReadCoverage::Partial };
        let put = WriteIntent {
            read: Some(read.into()),
            is_retry: sequence == 20,
            marks_initial_value: false,
            ..put
        };
        let source =
            DotSource { incarnation: Incarnation(8), clock, now_ms, fresh_actor: Actor(5) };
        object = Object::coordinate(Some(object), &put, source).unwrap().object;
    }
    assert!(object.metadata().has_holes());
    let sealer = ContextSealer::new(ClusterId(1), [7; 16]);
    let seen = object.context(ContextScope::VisibleAt(200));
    let sample =
        assert_matches_golden_file("context-v3.bin", &sealer.seal_context(&sample_key(), &seen));
    assert_eq!(sealer.open_context(&sample_key(), &sample), Ok(seen));
    let sample = assert_matches_golden_file("object-v5-receipts.bin", &object.encode());
    assert_eq!(Object::decode(sample), Ok(object.with_local_actor(None)));
}

#[test]
fn context_v2_matches_golden_file() {
    let (sealer, seen) = (
        ContextSealer::new(ClusterId(1), [7; 16]),
        sample_counter().context(ContextScope::Everything),
    );
    let sample =
        assert_matches_golden_file("context-v2.bin", &sealer.seal_context(&sample_key(), &seen));
    assert_eq!(sealer.open_context(&sample_key(), &sample), Ok(seen));
}

/// Checks the encoding of the value pointer that is written when a large record's TTL is changed.
#[test]
fn record_v4_matches_golden_file() {
    let stored_key = record::build_stored_key(&sample_key());
    let value = Some(Value::Plain(vec![7; 2000].into()));
    let object = Object::from_parts(
        Clock::from_dots([make_dot(5, 9)]),
        [(make_dot(5, 9), make_record(value, 3, 1))],
    );
    let logged = Bytes::from(record::encode(&stored_key, &object));
    let pointer = record::decode_pointer_record(
        &stored_key,
        &record::to_database_entry(&stored_key, &logged, LogLocation { segment: 2, offset: 4096 }),
    );
    let expiry = Record { expires_at_ms: Some(5000), ..make_record(None, 0, 0) };
    let intent = WriteIntent { action: WriteAction::Touch, ..WriteIntent::new(None, expiry) };
    let clock = &mut HybridClock::resume(Counter::default());
    let minter =
        DotSource { incarnation: Incarnation(8), clock, now_ms: 10, fresh_actor: Actor(5) };
    let touched = Object::coordinate(Some(object), &intent, minter).unwrap().object;
    let amended = pointer.unwrap().encode_amendment_for(&stored_key, &touched).unwrap();
    let sample = assert_matches_golden_file("record-v4.bin", &amended);
    for bit in 0..sample.len() * 8 {
        let mut corrupt = sample.to_vec();
        corrupt[bit / 8] ^= 1 << (bit % 8);
        assert!(record::summarize(&stored_key, &corrupt.into()).is_corrupt, "bit {bit}");
    }
    let current = record::resolve_pointer(&stored_key, sample.clone(), Some(logged));
    assert_eq!(record::summarize(&stored_key, &sample), record::summarize(&stored_key, &current));
    assert_eq!(record::decode(&stored_key, current), Ok(touched));
}

#[test]
fn context_v1_matches_golden_file() {
    let sealer = ContextSealer::new(ClusterId(1), [7; 16]);
    let sample =
        assert_matches_golden_file("context-v1.bin", &sealer.seal(&sample_key(), &sample_clock()));
    assert_eq!(sealer.open(&sample_key(), &sample), Ok(sample_clock()));
}

fn make_keyspace(name: &str, n: u8, mode: Mode, compression: Option<Codec>) -> Keyspace {
    let (name, value_bytes_max) = (name.to_owned(), 1 << 20);
    let (conflicts, stamp, generation) = (ConflictPolicy::Siblings, 0, 0);
    Keyspace {
        name,
        n,
        r: 1,
        w: n,
        mode,
        compression,
        conflicts,
        group_by: None,
        ttl_ms: 0,
        ttl_max_ms: 0,
        quota: Default::default(),
        value_bytes_max,
        stamp,
        generation,
        original_name: None,
        n_origin: Default::default(),
        is_global: Default::default(),
        regions: Default::default(),
    }
}

fn sample_layout() -> Layout {
    let member = |i: u8| Member {
        uid: Uid(u128::from(i) << 64),
        name: format!("n{i}"),
        address: format!("10.0.0.{i}:7400"),
        zone: format!("z{i}"),
        weight: u32::from(i),
        region: Default::default(),
    };
    let default = make_keyspace("default", 2, Mode::Sloppy, None);
    let first = Layout::genesis("test", vec![member(1), member(2), member(3)], default).unwrap();
    let logs = Change::CreateKeyspace(make_keyspace("logs", 1, Mode::Strict, None));
    first.with_changes(&[logs], Vec::new(), None).unwrap()
}

/// Asserts that a layout sample in the old format decodes correctly and re-encodes to the same
/// bytes. The old format has no zone spread setting.
fn assert_old_layout_round_trips(name: &str, depth: u64, keyspaces: &[&str]) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/formats").join(name);
    let sample = std::fs::read(path).unwrap();
    let layout = Layout::decode(&sample).unwrap();
    assert_eq!(layout.encode(), sample, "{name}");
    assert_eq!((layout.depth(), layout.members()), (depth, self::sample_layout().members()));
    assert_eq!(layout.keyspaces().len(), keyspaces.len());
    assert!(keyspaces.iter().all(|name| layout.keyspace(name).is_some()));
}

#[test]
fn layout_v1_golden_file_round_trips() {
    assert_old_layout_round_trips("layout-v1.bin", 2, &["default", "logs"]);
}

#[test]
fn layout_v2_golden_file_round_trips() {
    assert_old_layout_round_trips("layout-v2.bin", 4, &["default", "logs", "lz4", "zstd"]);
}

#[test]
fn layout_v3_matches_golden_file() {
    let first = sample_layout();
    let mut heavier = first.members()[0].clone();
    heavier.weight = 9;
    let uid = first.members()[2].uid;
    let changes = [
        Change::Set(heavier),
        Change::Remove { uid, lost: true },
        Change::DropKeyspace(KeyspaceId::from_name("logs")),
        Change::Spread(2),
    ];
    let layout = first.with_changes(&changes, b"a note".to_vec(), None).unwrap();
    assert_eq!(
        Layout::decode(&assert_matches_golden_file("layout-v3.bin", &layout.encode())),
        Ok(layout)
    );
}

#[test]
fn layouts_v8_and_v9_match_golden_files() {
    let (conflicts, keyspace) =
        (ConflictPolicy::LastWriteWins, make_keyspace("cache", 2, Mode::Sloppy, None));
    let options =
        RedisOptions { non_atomic_multi: true, weak_conditions: true, ..RedisOptions::default() };
    let changes = [
        Change::CreateKeyspace(Keyspace { conflicts, ..keyspace }),
        Change::MapRedisDatabase(0, None),
        Change::MapRedisDatabase(3, Some(("cache".into(), options))),
        Change::FallbacksMax(Some(4)),
        Change::FullMeshMax(300),
    ];
    for (name, changes) in [("layout-v8.bin", &changes[..3]), ("layout-v9.bin", &changes[..])] {
        let layout = sample_layout().with_changes(changes, Vec::new(), None).unwrap();
        assert_eq!(Layout::decode(&assert_matches_golden_file(name, &layout.encode())), Ok(layout));
    }
}

#[test]
fn layout_v7_matches_golden_file() {
    let (first, us) = (sample_layout(), kvd_core::placement::region::RegionId::new("us"));
    let (uid, name, address) = (Uid(4), "n4".into(), "10.0.0.4:7400".into());
    let member = Member { uid, name, address, region: us.clone(), ..first.members()[0].clone() };
    let mut both = make_keyspace("both", 2, Mode::Strict, None);
    both.set_regions(vec![(Default::default(), 2), (us, 1)], true);
    let changes = [
        Change::RenameDefaultRegion("eu".into()),
        Change::Add(member),
        Change::CreateKeyspace(both),
    ];
    let layout = first.with_changes(&changes, Vec::new(), None).unwrap();
    assert_eq!(
        Layout::decode(&assert_matches_golden_file("layout-v7.bin", &layout.encode())),
        Ok(layout)
    );
}

#[test]
fn layout_v4_matches_golden_file() {
    let create = |name: &str| Change::CreateKeyspace(make_keyspace(name, 2, Mode::Strict, None));
    let drop_it = |layout: &Layout| {
        let id = layout.keyspace("logs").unwrap().id();
        layout.with_changes(&[Change::DropKeyspace(id)], Vec::new(), None).unwrap()
    };
    let dropped = drop_it(&sample_layout());
    let again = dropped.with_changes(&[create("logs")], Vec::new(), None).unwrap();
    let layout = drop_it(&again).with_changes(&[create("logs")], Vec::new(), None).unwrap();
    assert_eq!(
        Layout::decode(&assert_matches_golden_file("layout-v4.bin", &layout.encode())),
        Ok(layout)
    );
}

#[test]
fn layout_v5_matches_golden_file() {
    let sessions = make_keyspace("sessions", 2, Mode::Strict, None);
    let sessions =
        Keyspace { conflicts: ConflictPolicy::LastWriteWins, ttl_ms: 1_800_000, ..sessions };
    let layout = sample_layout()
        .with_changes(&[Change::CreateKeyspace(sessions)], Vec::new(), None)
        .unwrap();
    assert_eq!(
        Layout::decode(&assert_matches_golden_file("layout-v5.bin", &layout.encode())),
        Ok(layout)
    );
}

#[test]
fn layout_v6_matches_golden_file() {
    let events = make_keyspace("events", 2, Mode::Strict, None);
    let events = Keyspace { group_by: Some(b'/'), ttl_max_ms: 60_000, ..events };
    let current = sample_layout()
        .with_changes(&[Change::CreateKeyspace(events.clone())], Vec::new(), None)
        .unwrap();
    let locks = Keyspace {
        r: 2,
        conflicts: ConflictPolicy::Linearizable,
        ..make_keyspace("locks", 2, Mode::Strict, None)
    };
    let current = current.with_changes(&[Change::CreateKeyspace(locks)], Vec::new(), None).unwrap();
    let id = current.keyspace("events").unwrap().id();
    let changes = [Change::DropKeyspace(id), Change::CreateKeyspace(events)];
    let layout = current.with_changes(&changes, Vec::new(), None).unwrap();
    assert_eq!(
        Layout::decode(&assert_matches_golden_file("layout-v6.bin", &layout.encode())),
        Ok(layout)
    );
}
