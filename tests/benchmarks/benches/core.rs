//! Microbenchmarks of the core logic on the request path: `cargo bench -p benchmarks --bench core`.
#![allow(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

use bytes::Bytes;
use divan::{Bencher, black_box};
use kvd_core::id::{ClusterId, Incarnation, KeyspaceId, RequestId, Uid};
use kvd_core::key::Key;
use kvd_core::placement::layout::{ConflictPolicy, Keyspace, Layout, Member, Mode};
use kvd_core::placement::preference::build_preference_list;
use kvd_core::repair::anti_entropy::MerkleDescent;
use kvd_core::repair::merkle::{self, Digest, LEAVES, Leaf, Span};
use kvd_core::value::Value;
use kvd_core::version::context::ContextSealer;
use kvd_core::version::hlc::{Counter, HybridClock};
use kvd_core::version::object::{DotSource, Object, Record, WriteIntent};
use kvd_core::version::vector::{Actor, Clock};
use kvd_storage::record;
use proto::token::Token;

fn main() {
    divan::main();
}

fn sample_key() -> Key {
    Key::new(KeyspaceId::from_name("default"), Bytes::from_static(b"user:00000000000000042"))
        .unwrap()
}

fn make_layout(nodes: u128) -> Layout {
    let member = |i: u128| Member {
        uid: Uid(i.wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835)),
        name: format!("n{i}"),
        address: format!("10.0.{}.{}:7400", i / 250, i % 250),
        zone: format!("z{}", i % 3),
        weight: 1 + i as u32 % 4,
        region: Default::default(),
    };
    let keyspace = Keyspace {
        name: "default".into(),
        n: 3,
        r: 2,
        w: 2,
        mode: Mode::Sloppy,
        compression: None,
        conflicts: ConflictPolicy::Siblings,
        group_by: None,
        ttl_ms: 0,
        ttl_max_ms: 0,
        quota: Default::default(),
        value_bytes_max: proto::VALUE_BYTES_MAX,
        stamp: 1,
        generation: 0,
        original_name: None,
        is_global: Default::default(),
        regions: Default::default(),
    };
    Layout::genesis("bench", (1..=nodes).map(member).collect(), keyspace).unwrap()
}

/// Builds an object with `siblings` values of 1 KiB, each written by a different coordinator.
fn make_object(siblings: u64) -> Object {
    let mut all = Object::default();
    for i in 1..=siblings {
        let mut clock = HybridClock::resume(Counter::at_ms(1_700_000_000_000));
        all.merge(&coordinate_put(None, Some(Clock::new()), i, &mut clock));
    }
    all
}

fn coordinate_put(
    local: Option<Object>,
    context: Option<Clock>,
    actor: u64,
    clock: &mut HybridClock,
) -> Object {
    let value = Some(Value::Plain(vec![7; 1024].into()));
    let record = Record {
        value,
        request: RequestId(u128::from(actor)),
        checksum: 0,
        rank: None,
        expires_at_ms: None,
        attempt_tag: None,
        value_type: Default::default(),
    };
    let minter = DotSource {
        incarnation: Incarnation(u128::from(actor)),
        clock,
        now_ms: 1_700_000_000_000,
        fresh_actor: Actor(actor),
    };
    Object::coordinate(local, &WriteIntent::new(context, record), minter).unwrap().object
}

#[divan::bench(args = [16, 64, 1024])]
fn token(bencher: Bencher<'_, '_>, key_bytes: usize) {
    let key = vec![b'k'; key_bytes];
    bencher.bench_local(|| Token::of(black_box(&key)));
}

#[divan::bench(args = [3, 12, 100])]
fn locate(bencher: Bencher<'_, '_>, nodes: u128) {
    let layout = make_layout(nodes);
    let mut token = Token::of(b"k");
    bencher.bench_local(|| {
        token.0 = token.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        build_preference_list(
            black_box(&layout),
            &kvd_core::placement::layout::TableKey::with_n(3),
            token,
        )
    });
}

#[divan::bench(args = [3, 12, 100])]
fn plan(nodes: u128) -> Layout {
    make_layout(nodes)
}

#[divan::bench(args = [1, 3])]
fn merge(bencher: Bencher<'_, '_>, siblings: u64) {
    let (a, b) = (make_object(siblings), make_object(siblings + 1));
    bencher.with_inputs(|| a.clone()).bench_local_values(|mut a| {
        a.merge(black_box(&b));
        a
    });
}

#[divan::bench]
fn coordinate(bencher: Bencher<'_, '_>) {
    let mut clock = HybridClock::resume(Counter::default());
    let local = make_object(1);
    let context = local.clock().clone();
    bencher.with_inputs(|| (local.clone(), context.clone())).bench_local_values(
        |(local, context)| coordinate_put(Some(local), Some(context), 9, &mut clock),
    );
}

#[divan::bench(args = [1, 3])]
fn encode(bencher: Bencher<'_, '_>, siblings: u64) {
    let object = make_object(siblings);
    bencher.bench_local(|| black_box(&object).encode());
}

#[divan::bench(args = [1, 3])]
fn decode(bencher: Bencher<'_, '_>, siblings: u64) {
    let bytes = Bytes::from(make_object(siblings).encode());
    bencher.bench_local(|| Object::decode(black_box(bytes.clone())).unwrap());
}

#[divan::bench]
fn record_encode_1_kib(bencher: Bencher<'_, '_>) {
    let (key, object) = (record::build_stored_key(&sample_key()), make_object(1));
    bencher.bench_local(|| record::encode(black_box(&key), black_box(&object)));
}

#[divan::bench]
fn record_decode_1_kib(bencher: Bencher<'_, '_>) {
    let key = record::build_stored_key(&sample_key());
    let bytes = Bytes::from(record::encode(&key, &make_object(1)));
    bencher.bench_local(|| record::decode(black_box(&key), bytes.clone()).unwrap());
}

#[divan::bench]
fn context_seal(bencher: Bencher<'_, '_>) {
    let (sealer, key, clock) =
        (ContextSealer::new(ClusterId(1), [7; 16]), sample_key(), make_object(3).clock().clone());
    bencher.bench_local(|| sealer.seal(black_box(&key), black_box(&clock)));
}

#[divan::bench]
fn context_open(bencher: Bencher<'_, '_>) {
    let (sealer, key) = (ContextSealer::new(ClusterId(1), [7; 16]), sample_key());
    let context = Bytes::from(sealer.seal(&key, make_object(3).clock()));
    bencher.bench_local(|| sealer.open(black_box(&key), &context).unwrap());
}

/// Measures the computation of an object's Merkle digest. Each put computes two digests: one for
/// the old record and one for the new record.
#[divan::bench(args = [1, 3])]
fn merkle_digest(bencher: Bencher<'_, '_>, siblings: u64) {
    let object = make_object(siblings);
    bencher
        .bench(|| Digest::from_object(black_box(b"user:0000000000000000000"), black_box(&object)));
}

/// Measures the CPU cost of an anti-entropy round between two replicas that store a million keys.
/// `divergent_keys` is the number of keys that differ between the replicas. The round descends the
/// Merkle tree from the partition level to the leaves.
#[divan::bench(args = [0, 10, 10_000])]
fn merkle_compare_million_keys(bencher: Bencher<'_, '_>, divergent_keys: u32) {
    const KEYS: u32 = 1_000_000;
    let mut ours = vec![Leaf::default(); LEAVES as usize];
    let mut theirs = ours.clone();
    for i in 0..KEYS {
        // The multiplication spreads the values like a hash.
        let digest = Digest(u128::from(i).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835));
        let place = (digest.0 >> 110) as usize;
        ours[place].add(digest);
        if i >= divergent_keys {
            theirs[place].add(digest);
        }
    }
    let place = |leaves: Vec<Leaf>| (0..LEAVES).zip(leaves).collect::<Vec<(u32, Leaf)>>();
    let (ours, theirs) = (place(ours), place(theirs));
    let partitions: Vec<Span> = (0..256).map(|p| Span::for_partition(p, 256)).collect();
    bencher.bench(|| {
        let mut descent = MerkleDescent::new(partitions.clone());
        let mut found = 0;
        loop {
            let requested_spans = descent.next_spans();
            let (Some(first), Some(last)) = (requested_spans.first(), requested_spans.last())
            else {
                break;
            };
            // Scan as the store does, from the first requested leaf to the last.
            let walked = first.first as usize..last.end() as usize;
            let sums = |side: &[(u32, Leaf)]| {
                merkle::compute_span_hashes(&requested_spans, side[walked.clone()].to_vec())
            };
            found += descent.compare_hashes(&requested_spans, &sums(&ours), &sums(&theirs)).len();
        }
        found
    });
}
