//! Seeded mutation fuzzing of the daemon's decoders. Each decoder must either reject an input or
//! produce a value that can be used without a panic. Checksums and integrity tags are recomputed
//! after each mutation, because the input would otherwise be rejected before it reached the parser.

use bytes::Bytes;
use foca::Codec;
use kvd_cluster::membership::documents;
use kvd_cluster::membership::mark_encoding::decode_partition_set;
use kvd_coordinator::value;
use kvd_core::id::{ClusterId, Incarnation, KeyspaceId, RequestId};
use kvd_core::key::Key;
use kvd_core::membership::gossip::PacketCodec;
use kvd_core::paxos::batch::{Batch, Proposer};
use kvd_core::paxos::{Register, change};
use kvd_core::placement::history::History;
use kvd_core::placement::layout::{Change, Layout, Member};
use kvd_core::version::context::ContextSealer;
use kvd_core::version::hlc::{Counter, HybridClock};
use kvd_core::version::object::{ContextScope, DotSource, Object, Outline, Record, WriteIntent};
use kvd_core::version::vector::Actor;
use kvd_maintenance::change::ops;
use kvd_storage::record::{self, BadRecord};
use proptest::prelude::*;
use proptest::test_runner::TestRunner;
use prost::Message;
use proto::tls::Facts;
use proto::v1;
use siphasher::sip128::SipHasher24;
use std::cell::Cell;
use std::fs;
use std::path::Path;
use std::sync::{Arc, LazyLock};

const SECRET: [u8; 16] = [7; 16];

/// The number of mutated inputs that are generated from each sample.
const CASES: u32 = 2000;

/// The decoder for each kind of sample in `formats/`, keyed by file name prefix. A decoder returns
/// whether it accepted the input. `None` marks a format that is private to the storage crate and is
/// covered by that crate's tests.
const FAMILIES: [(&str, Option<Decoder>); 6] = [
    ("object-", Some(decodes_as_object)),
    ("record-", Some(decodes_as_record)),
    ("context-", Some(decodes_as_context)),
    ("layout-", Some(decodes_as_layout)),
    ("log-segment-", None),
    ("identity-", None),
];

type Decoder = fn(&[u8]) -> bool;

#[test]
fn mutated_samples_never_cause_a_panic() {
    for (name, sample) in load_samples("") {
        let family = FAMILIES.iter().find(|(prefix, _)| name.starts_with(prefix));
        if let (_, Some(decode)) = family.unwrap_or_else(|| panic!("{name} has no decoder")) {
            fuzz_decoder(&name, &sample, decode);
        }
    }
}

#[test]
fn mutated_outlines_never_cause_a_panic() {
    for (name, sample) in load_samples("object-") {
        let object = Object::decode(sample.into()).unwrap();
        let mut encoded = Vec::new();
        Outline::from_object(&object).encode_into(&mut encoded);
        fuzz_decoder(&name, &encoded, |bytes| decodes_as_outline(bytes, &object));
    }
}

/// Fuzzes layout deltas. The layout is mutated before it is compressed, because a mutated Zstandard
/// frame rarely decompresses.
#[test]
fn mutated_layout_deltas_never_cause_a_panic() {
    let (name, sample) = load_samples("layout-").pop().unwrap();
    let no_tables = zstd::bulk::compress(&[], 1).unwrap();
    fuzz_decoder(&name, &sample, |bytes| {
        let facts = zstd::bulk::compress(bytes, 1).unwrap();
        let delta = [&(facts.len() as u32).to_be_bytes()[..], &facts, &no_tables].concat();
        Layout::from_delta(&LAYOUT, &delta).is_ok()
    });
}

#[test]
fn mutated_layout_histories_never_cause_a_panic() {
    let heavier = Member { weight: 9, ..LAYOUT.members()[0].clone() };
    let child = LAYOUT.with_changes(&[Change::Set(heavier)], Vec::new(), None).unwrap();
    let history = History::new(Layout::clone(&LAYOUT)).with_child(child).unwrap();
    let stored = |id| history.layouts().iter().find(|layout| layout.id() == id).cloned();
    fuzz_decoder("history", &documents::encode(&history), |bytes| {
        documents::decode(bytes, stored).is_ok()
    });
}

#[test]
fn decoders_do_not_panic_on_random_or_mismatched_input() {
    let samples = load_samples("").into_iter().map(|(_, sample)| sample);
    let samples = prop::sample::select(samples.collect::<Vec<_>>());
    let noise = prop::collection::vec(any::<u8>(), 0..600);
    let input = prop_oneof![3 => noise, 1 => samples.prop_flat_map(arbitrary_mutations)];
    let outcome = make_test_runner(4 * CASES).run(&input, |bytes| {
        FAMILIES.iter().filter_map(|(_, decode)| *decode).for_each(|decode| _ = decode(&bytes));
        decodes_as_outline(&bytes, &COUNTER);
        exercise_message_decoders(&bytes);
        Ok(())
    });
    outcome.unwrap();
}

/// Runs `decode` on many mutations of `sample`, and asserts that it accepts a minimum fraction of
/// them. This confirms that mutated inputs get past checksum validation and reach the code that
/// uses the decoded value.
fn fuzz_decoder(name: &str, sample: &[u8], decode: impl Fn(&[u8]) -> bool) {
    assert!(decode(sample), "{name} is rejected");
    let accepted = Cell::new(0);
    let outcome = make_test_runner(CASES).run(&arbitrary_mutations(sample.to_vec()), |bytes| {
        // A decoder recomputes checksums, so a change of the checksum alone also counts.
        accepted.set(accepted.get() + u32::from(bytes != sample && decode(&bytes)));
        Ok(())
    });
    outcome.unwrap_or_else(|error| panic!("{name}: {error}"));
    let accepted = accepted.get();
    // A layout has no checksum, but consists mostly of a table in which few changes are valid.
    let percent = if name.starts_with("layout-") { 2 } else { 8 };
    assert!(100 * accepted >= percent * CASES, "{name}: only {accepted} of {CASES} were accepted");
}

fn make_test_runner(cases: u32) -> TestRunner {
    let config = ProptestConfig { cases, failure_persistence: None, ..Default::default() };
    TestRunner::new_with_rng(config, TestRunner::deterministic().new_rng())
}

/// Generates variants of `sample` with one to three random edits each. An edit changes one byte,
/// overwrites a byte range with extreme values, truncates the sample or repeats its tail.
fn arbitrary_mutations(sample: Vec<u8>) -> impl Strategy<Value = Vec<u8>> {
    let edit = (0..12_u8, any::<prop::sample::Index>(), any::<u8>());
    prop::collection::vec(edit, 1..4).prop_map(move |edits| {
        let mut bytes = sample.clone();
        for (kind, at, byte) in edits {
            let at = at.index(bytes.len());
            let run = at..bytes.len().min(at + 1 + usize::from(byte % 16));
            match kind {
                0..=3 => bytes[at] = byte,
                4 | 5 => bytes[at] = bytes[at].wrapping_add(1),
                6 => bytes[at] = bytes[at].wrapping_sub(1),
                7 | 8 => bytes[run].fill(0xff),
                9 => bytes[run].fill(0),
                10 => bytes.truncate(at + 1),
                _ => bytes.extend_from_within(at..),
            }
        }
        bytes
    })
}

/// Loads the sample files in `formats/` whose names start with `prefix`. Returns their names and
/// contents, sorted by name.
fn load_samples(prefix: &str) -> Vec<(String, Vec<u8>)> {
    let files = fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/formats")).unwrap();
    let mut samples: Vec<_> = files
        .map(|file| file.unwrap())
        .map(|file| (file.file_name().into_string().unwrap(), fs::read(file.path()).unwrap()))
        .filter(|(name, _)| name.starts_with(prefix))
        .collect();
    assert!(!samples.is_empty(), "no sample starts with {prefix}");
    samples.sort();
    samples
}

/// The key that was used to encode all sample files.
static KEY: LazyLock<Key> =
    LazyLock::new(|| Key::new(KeyspaceId::from_name("default"), Bytes::from_static(b"k")).unwrap());

static COUNTER: LazyLock<Object> =
    LazyLock::new(|| Object::decode(load_samples("object-v5").remove(0).1.into()).unwrap());

static LAYOUT: LazyLock<Arc<Layout>> =
    LazyLock::new(|| Arc::new(Layout::decode(&load_samples("layout-v2").remove(0).1).unwrap()));

fn decodes_as_object(bytes: &[u8]) -> bool {
    Object::decode(Bytes::copy_from_slice(bytes)).map(exercise_object).is_ok()
}

fn exercise_object(object: Object) {
    assert_eq!(Object::decode(object.encode().into()).unwrap().encode(), object.encode());
    for visible in object.visible_values(0, |_| 0) {
        let _ = visible.record.value.as_ref().map(value::decompress);
    }
    let _ = (object.context(ContextScope::VisibleAt(0)), object.retirement_digest(), object.sum(0));
    COUNTER.clone().merge(&object);

    // A register parses its request history only when it needs it.
    if !object.history().is_empty() {
        let register = Register::from_object(object);
        let _ = register.lease().map(|lease| lease.expires_at_ms());
        let retry = change::Change {
            request: RequestId(3),
            session: Some(RequestId(4)),
            attempt: change::Attempt::Retry,
            condition: change::Condition::None,
            operation: change::Operation::Increment { delta: 7, ends_ms: None },
        };
        let proposer = Proposer { ..Default::default() };
        let mut batch = Batch::new(proposer, &register);
        batch.apply(&retry, &mut None, |_| 1);
        batch.finish();
    }
}

fn decodes_as_outline(bytes: &[u8], original: &Object) -> bool {
    let Ok(outline) = Outline::decode(Bytes::copy_from_slice(bytes)) else { return false };
    let _ = (outline.expires_at_ms(), outline.horizon_ms(), outline.ranked_write());
    let _ =
        (Outline::from_object(original).merge(None, &outline), outline.base_for_merge(original));
    outline.with_values_of(original).map(|object| object.visible_values(0, |_| 0));
    true
}

/// Recomputes the CRC in bytes 1 to 4 of the input, and returns whether the result decodes as a
/// record or a value pointer.
fn decodes_as_record(bytes: &[u8]) -> bool {
    let (stored_key, mut bytes) = (record::build_stored_key(&KEY), bytes.to_vec());
    if let Some(covered) = bytes.get(5..) {
        let checksum = crc32fast::hash(&[&stored_key, covered].concat());
        bytes[1..5].copy_from_slice(&checksum.to_be_bytes());
    }
    let bytes = Bytes::from(bytes);
    let decoded = record::decode(&stored_key, bytes.clone());
    assert!(!matches!(decoded, Err(BadRecord::Checksum { .. })), "the CRC was not recomputed");
    decoded.into_iter().for_each(exercise_object);
    if record::parse_value_pointer(&stored_key, &bytes).is_some() {
        let logged = record::encode(&stored_key, &COUNTER);
        let _ = record::resolve_pointer(&stored_key, bytes.clone(), Some(logged.into()));
        let _ = record::extract_outline(&bytes);
    }
    let _ = (record::decode_lww_version(&stored_key, &bytes), record::parse_key(&bytes));
    !record::summarize(&stored_key, &bytes).is_corrupt
}

/// Recomputes the integrity tag in the last 16 bytes of the input, and returns whether the result
/// decodes as a causal context. If it does, the context is also passed to a delete operation to
/// check for panics.
fn decodes_as_context(bytes: &[u8]) -> bool {
    let mut bytes = bytes.to_vec();
    if let Some((body, seal)) = bytes.split_last_chunk_mut() {
        *seal = SipHasher24::new_with_key(&SECRET).hash(body).as_u128().to_be_bytes();
    }
    let Ok(seen) = ContextSealer::new(ClusterId(1), SECRET).open_context(&KEY, &bytes.into())
    else {
        return false;
    };
    let record = Record {
        value: None,
        request: RequestId(99),
        checksum: 0,
        rank: None,
        expires_at_ms: None,
        attempt_tag: None,
        value_type: Default::default(),
    };
    let intent = WriteIntent { context: Some(seen), ..WriteIntent::new(None, record) };
    let clock = &mut HybridClock::resume(Counter::default());
    let minter =
        DotSource { incarnation: Incarnation(8), clock, now_ms: 20, fresh_actor: Actor(99) };
    let _ = Object::coordinate(Some(COUNTER.clone()), &intent, minter);
    true
}

fn decodes_as_layout(bytes: &[u8]) -> bool {
    let Ok(layout) = Layout::decode(bytes) else { return false };
    assert_eq!(layout.encode(), bytes);
    true
}

/// Passes `bytes` to the decoder of each message type that has no sample file, to check that none
/// of the decoders panics.
fn exercise_message_decoders(bytes: &[u8]) {
    let shared = Bytes::copy_from_slice(bytes);
    for bits in [0, 8, 20, u32::MAX] {
        let _ = decode_partition_set(bits, bytes);
    }
    let _ = PacketCodec.decode_header(bytes);
    let _ = PacketCodec.decode_member(bytes);
    let _ = ops::decode_operation_note(bytes);
    let _ = documents::decode(bytes, |_| None);
    let history = v1::History { layouts: vec![shared.clone()], ..Default::default() };
    let _ = documents::from_wire(&history, |_| None);
    let base_id = LAYOUT.id().to_bytes().to_vec().into();
    let delta = v1::LayoutDelta { base_id, delta: shared.clone() };
    let history = v1::History { deltas: vec![delta], ..Default::default() };
    let _ = documents::from_wire(&history, |_| Some(Arc::clone(&LAYOUT)));

    let _ = v1::LinkRequest::decode(bytes);
    let _ = v1::LinkReply::decode(bytes);
    let _ = v1::PutRequest::decode(bytes);
    let _ = v1::ApplyPlanRequest::decode(bytes);
    let status = tonic::Status::with_details(tonic::Code::Internal, "", shared);
    let _ = proto::error::detail(&status);
    let _ = Facts::of(bytes);
}
