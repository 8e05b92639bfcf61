//! Measures the cost of compressing and decompressing a value: `cargo bench -p benchmarks --bench
//! value`.

use bytes::Bytes;
use divan::counter::BytesCount;
use divan::{Bencher, black_box};
use kvd_coordinator::value::{compress, decompress};
use kvd_core::value::Codec;

/// The value sizes to benchmark: 1 KiB, 64 KiB and 1 MiB.
const LENGTHS: [usize; 3] = [1 << 10, 64 << 10, 1 << 20];

fn main() {
    for codec in [Codec::Lz4, Codec::Zstd] {
        for length in LENGTHS {
            let kept = compress(codec, &generate_json_records(length)).stored_bytes().len();
            println!("{codec:?}: {length} bytes of records compress to {kept}");
        }
    }
    divan::main();
}

/// Advances a linear congruential generator and returns its next number.
fn next_random(state: &mut u64) -> u64 {
    *state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
    *state >> 33
}

/// Generates typical JSON records, with repeated field names and random numbers.
fn generate_json_records(length: usize) -> Bytes {
    let (mut text, mut state) = (String::new(), 7);
    while text.len() < length {
        let (user, amount, at) =
            (next_random(&mut state), next_random(&mut state) % 10_000, next_random(&mut state));
        text += &format!(r#"{{"user_id":{user},"state":"active","amount":{amount},"at":{at}}},"#);
    }
    text.truncate(length);
    text.into()
}

/// Generates incompressible bytes.
fn generate_incompressible_bytes(length: usize) -> Bytes {
    let mut state = 7;
    std::iter::repeat_with(|| next_random(&mut state) as u8).take(length).collect()
}

fn bench_compress(bencher: Bencher<'_, '_>, codec: Codec, value: Bytes) {
    let bencher = bencher.counter(BytesCount::new(value.len()));
    bencher.bench_local(|| compress(codec, black_box(&value)));
}

fn bench_decompress(bencher: Bencher<'_, '_>, codec: Codec, length: usize) {
    let kept = compress(codec, &generate_json_records(length));
    let bencher = bencher.counter(BytesCount::new(length));
    bencher.bench_local(|| decompress(black_box(&kept)));
}

#[divan::bench(args = LENGTHS)]
fn lz4_compress(bencher: Bencher<'_, '_>, length: usize) {
    bench_compress(bencher, Codec::Lz4, generate_json_records(length));
}

#[divan::bench(args = LENGTHS)]
fn lz4_compress_noise(bencher: Bencher<'_, '_>, length: usize) {
    bench_compress(bencher, Codec::Lz4, generate_incompressible_bytes(length));
}

#[divan::bench(args = LENGTHS)]
fn lz4_decompress(bencher: Bencher<'_, '_>, length: usize) {
    bench_decompress(bencher, Codec::Lz4, length);
}

#[divan::bench(args = LENGTHS)]
fn zstd_compress(bencher: Bencher<'_, '_>, length: usize) {
    bench_compress(bencher, Codec::Zstd, generate_json_records(length));
}

#[divan::bench(args = LENGTHS)]
fn zstd_compress_noise(bencher: Bencher<'_, '_>, length: usize) {
    bench_compress(bencher, Codec::Zstd, generate_incompressible_bytes(length));
}

#[divan::bench(args = LENGTHS)]
fn zstd_decompress(bencher: Bencher<'_, '_>, length: usize) {
    bench_decompress(bencher, Codec::Zstd, length);
}
