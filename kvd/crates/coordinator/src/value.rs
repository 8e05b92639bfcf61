//! Compression and verification of values. A value is compressed once, by the coordinator of its
//! put, and is decompressed and verified only when it is returned to a client. Replication, repair,
//! scrubbing and scans between nodes handle only the stored bytes.

use bytes::Bytes;
use kvd_core::key::Key;
use kvd_core::value::{Codec, Value};
use kvd_core::version::object::Record;
use kvd_net::errors::{self, Failure};
use kvd_net::listener::read_memory;
use kvd_storage::record::compute_value_checksum;
use std::cell::RefCell;
use tokio::time::Instant;
use zstd::bulk::{Compressor, Decompressor};

/// Minimum value size for which compression is attempted. Smaller values do not benefit from
/// compression.
pub const COMPRESS_BYTES_MIN: usize = 64;

/// The zstd compression level, on a scale up to 22. Level 1 is used because level 3 takes 50%
/// longer and does not make JSON records any smaller.
const ZSTD_LEVEL: i32 = 1;

/// Maximum size of a value that is compressed or decompressed inline on a request thread. Larger
/// values would block the thread for milliseconds.
const INLINE_BYTES_MAX: usize = 256 * 1024;

thread_local! {
    // The contexts are reused because creating one takes several times as long as processing a 1
    // KiB value. They are `None` if allocation failed.
    static ZSTD_COMPRESSOR: RefCell<Option<Compressor<'static>>> =
        RefCell::new(Compressor::new(ZSTD_LEVEL).ok());
    static ZSTD_DECOMPRESSOR: RefCell<Option<Decompressor<'static>>> =
        RefCell::new(Decompressor::new().ok());
}

/// The error returned when stored bytes do not decompress to their declared length.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the stored bytes do not decompress to the declared length")]
pub struct DecompressError;

/// Compresses a value for storage. Returns the value uncompressed if compression would save less
/// than 1/8 of its size.
pub fn compress(codec: Codec, value: &Bytes) -> Value {
    let plain = || Value::Plain(value.clone());
    if value.len() < COMPRESS_BYTES_MIN {
        return plain();
    }
    let compressed = match codec {
        Codec::Lz4 => Some(lz4_flex::block::compress(value)),
        // Compression fails only if memory is exhausted, and the value can then be stored
        // uncompressed.
        Codec::Zstd => ZSTD_COMPRESSOR.with_borrow_mut(|zstd| zstd.as_mut()?.compress(value).ok()),
    };
    match (compressed, u32::try_from(value.len())) {
        (Some(bytes), Ok(length)) if bytes.len() <= value.len() - value.len() / 8 => {
            // Copy the bytes, because the compressor's buffer is sized for the worst case.
            Value::Compressed { codec, bytes: Bytes::copy_from_slice(&bytes), length }
        }
        _ => plain(),
    }
}

/// Decompresses a stored value. The output is limited to the value's declared length, even if the
/// compressed data is malformed.
pub fn decompress(value: &Value) -> Result<Bytes, DecompressError> {
    let Value::Compressed { codec, bytes, length } = value else {
        return Ok(value.stored_bytes().clone());
    };
    let mut out = vec![0; *length as usize];
    let written = match codec {
        Codec::Lz4 => lz4_flex::block::decompress_into(bytes, &mut out).ok(),
        Codec::Zstd => ZSTD_DECOMPRESSOR
            .with_borrow_mut(|zstd| zstd.as_mut()?.decompress_to_buffer(bytes, &mut out[..]).ok()),
    };
    if written == Some(out.len()) { Ok(out.into()) } else { Err(DecompressError) }
}

/// Converts a client's value to its stored form, compressing it if the keyspace has a codec.
pub async fn encode_for_storage(
    codec: Option<Codec>,
    value: Bytes,
    deadline: Instant,
) -> Result<Value, Failure> {
    match codec {
        None => Ok(Value::Plain(value)),
        Some(codec) => run_or_offload(deadline, value.len(), move || compress(codec, &value)).await,
    }
}

/// Decompresses and verifies the values of `records`. A tombstone yields empty bytes.
pub async fn decode_all(
    key: &Key,
    records: Vec<Record>,
    deadline: Instant,
) -> Result<Vec<Bytes>, Failure> {
    let values = || records.iter().filter_map(|record| record.value.as_ref());
    let total_bytes = values().map(Value::length).sum();
    read_memory::cover_object(total_bytes).await;
    let compressed = values().filter(|value| value.codec().is_some());
    let bytes = compressed.map(Value::length).sum();
    let key = key.clone();
    run_or_offload(deadline, bytes, move || {
        records.iter().map(|record| decode_verified(&key, record)).collect()
    })
    .await?
}

/// Decompresses the value of `record` and verifies it against the checksum computed when it was
/// written.
pub fn decode_verified(key: &Key, record: &Record) -> Result<Bytes, Failure> {
    let Some(value) = &record.value else { return Ok(Bytes::new()) };
    match decompress(value) {
        Ok(value) if compute_value_checksum(key.bytes(), Some(&value)) == record.checksum => {
            Ok(value)
        }
        _ => {
            let key_hash = proto::token::KeyHash::of(key.bytes());
            Err(errors::internal_error(format!(
                "corrupt value for the key with hash {key_hash}: integrity check failed"
            )))
        }
    }
}

/// Runs `work` inline if `bytes` is at most `INLINE_BYTES_MAX`. Otherwise, runs it on a blocking
/// thread and waits until `deadline`.
pub async fn run_or_offload<T: Send + 'static>(
    deadline: Instant,
    bytes: usize,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Failure> {
    if bytes <= INLINE_BYTES_MAX {
        return Ok(work());
    }
    match tokio::time::timeout_at(deadline, kvd_runtime::blocking::spawn(work)).await {
        Ok(Ok(done)) => Ok(done),
        Ok(Err(_)) => Err(errors::internal_error(
            "the task that compresses or decompresses a large value was aborted",
        )),
        Err(_) => Err(errors::node_overloaded(
            "deadline exceeded while compressing or decompressing a value",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvd_core::id::{KeyspaceId, RequestId};
    use proptest::prelude::*;
    use proto::v1::ErrorCode;

    const CODECS: [Codec; 2] = [Codec::Lz4, Codec::Zstd];

    fn make_compressible_bytes(length: usize) -> Bytes {
        b"to be compressed or not to be ".iter().copied().cycle().take(length).collect()
    }

    /// Generates `length` pseudo-random bytes that do not compress.
    fn make_incompressible_bytes(length: usize) -> Bytes {
        let mut state = 1u64;
        let step = || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (state >> 56) as u8
        };
        std::iter::repeat_with(step).take(length).collect()
    }

    fn with_declared_length(value: &Value, length: u32) -> Value {
        let codec = value.codec().expect("the value is compressed");
        Value::Compressed { codec, bytes: value.stored_bytes().clone(), length }
    }

    #[test]
    fn only_compressible_values_are_stored_compressed() {
        for codec in CODECS {
            for length in [COMPRESS_BYTES_MIN, 1000, 1 << 20] {
                let stored = compress(codec, &make_compressible_bytes(length));
                assert_eq!((stored.codec(), stored.length()), (Some(codec), length));
                assert_eq!(decompress(&stored), Ok(make_compressible_bytes(length)));
            }
            for value in [
                Bytes::new(),
                make_compressible_bytes(COMPRESS_BYTES_MIN - 1),
                make_incompressible_bytes(64),
                make_incompressible_bytes(1 << 20),
            ] {
                assert_eq!(compress(codec, &value), Value::Plain(value));
            }
        }
    }

    #[test]
    fn compression_must_save_at_least_one_eighth() {
        for codec in CODECS {
            let mixed = |zeros: usize| {
                Bytes::from(
                    [&vec![0; zeros], &make_incompressible_bytes(8192 - zeros)[..]].concat(),
                )
            };
            assert_eq!(compress(codec, &mixed(900)).codec(), None, "{codec:?}");
            let stored = compress(codec, &mixed(1400));
            assert!(stored.stored_bytes().len() <= 8192 / 8 * 7, "{codec:?}");
            assert_eq!(stored.codec(), Some(codec));
        }
    }

    #[test]
    fn decompressed_length_must_match_declared_length() {
        for codec in CODECS {
            let stored = compress(codec, &vec![0; 8 << 20].into());
            assert!(
                stored.stored_bytes().len() < 100_000,
                "the test value must be a decompression bomb"
            );
            assert_eq!(decompress(&with_declared_length(&stored, 1 << 20)), Err(DecompressError));
            assert_eq!(
                decompress(&with_declared_length(&stored, (8 << 20) - 1)),
                Err(DecompressError)
            );
            assert_eq!(
                decompress(&with_declared_length(&stored, (8 << 20) + 1)),
                Err(DecompressError)
            );
        }
    }

    #[test]
    fn corrupt_value_is_never_returned() {
        let key = Key::new(KeyspaceId::from_name("default"), Bytes::from_static(b"k")).unwrap();
        let checksum = compute_value_checksum(key.bytes(), Some(&make_compressible_bytes(1000)));
        let decoded = |value| {
            let record = Record {
                value: Some(value),
                request: RequestId(1),
                checksum,
                rank: None,
                expires_at_ms: None,
                attempt_tag: None,
                value_type: Default::default(),
            };
            decode_verified(&key, &record).map_err(|failure| failure.code())
        };
        for codec in CODECS {
            assert_eq!(
                decoded(compress(codec, &make_compressible_bytes(1000))),
                Ok(make_compressible_bytes(1000))
            );
            assert_eq!(
                decoded(compress(codec, &make_compressible_bytes(1001))),
                Err(ErrorCode::Internal)
            );
            let stored = compress(codec, &make_compressible_bytes(1000));
            for bit in 0..stored.stored_bytes().len() * 8 {
                let mut bytes = stored.stored_bytes().to_vec();
                bytes[bit / 8] ^= 1 << (bit % 8);
                let flipped = Value::Compressed { codec, bytes: bytes.into(), length: 1000 };
                // The codec may ignore some bits, but any value that is returned must be the
                // original.
                if let Ok(value) = decoded(flipped) {
                    assert_eq!(value, make_compressible_bytes(1000), "{codec:?}, bit {bit}");
                }
            }
        }
    }

    #[tokio::test]
    async fn inline_and_offloaded_values_round_trip() {
        let key = Key::new(KeyspaceId::from_name("default"), Bytes::from_static(b"k")).unwrap();
        let later = kvd_runtime::clock::now() + std::time::Duration::from_secs(60);
        for value in [
            make_compressible_bytes(100),
            make_compressible_bytes(INLINE_BYTES_MAX * 2),
            make_incompressible_bytes(INLINE_BYTES_MAX * 2),
        ] {
            for codec in [None, Some(Codec::Lz4), Some(Codec::Zstd)] {
                let stored = encode_for_storage(codec, value.clone(), later).await.unwrap();
                let checksum = compute_value_checksum(key.bytes(), Some(&value));
                let record = Record {
                    value: Some(stored),
                    request: RequestId(1),
                    checksum,
                    rank: None,
                    expires_at_ms: None,
                    attempt_tag: None,
                    value_type: Default::default(),
                };
                let tombstone = Record { value: None, ..record.clone() };
                let decoded = decode_all(&key, vec![record, tombstone], later).await.unwrap();
                assert_eq!(decoded, [value.clone(), Bytes::new()]);
            }
        }
    }

    proptest! {
        #[test]
        fn compression_round_trips(
            chunks in prop::collection::vec((any::<u8>(), 1usize..300, any::<bool>()), 0..60)
        ) {
            let runs = chunks.iter().map(|&(byte, length, same)| match same {
                true => vec![byte; length],
                false => make_incompressible_bytes(length + usize::from(byte))[usize::from(byte)..].to_vec(),
            });
            let value = Bytes::from(runs.collect::<Vec<_>>().concat());
            for codec in CODECS {
                let stored = compress(codec, &value);
                prop_assert!(stored.stored_bytes().len() <= value.len());
                prop_assert_eq!(decompress(&stored), Ok(value.clone()));
            }
        }

        #[test]
        fn random_bytes_decompress_to_declared_length_or_fail(
            bytes in prop::collection::vec(any::<u8>(), 0..300), length in 0u32..10_000
        ) {
            for codec in CODECS {
                let value = Value::Compressed { codec, bytes: bytes.clone().into(), length };
                match decompress(&value) {
                    Ok(restored) => prop_assert_eq!(restored.len(), length as usize),
                    Err(DecompressError) => prop_assert!(length > 0 || !bytes.is_empty()),
                }
            }
        }

        #[test]
        fn decompressing_corrupt_bytes_never_panics(
            spots in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..4)
        ) {
            for codec in CODECS {
                let stored = compress(codec, &[make_compressible_bytes(2000), make_incompressible_bytes(300)].concat().into());
                let mut bytes = stored.stored_bytes().to_vec();
                for (spot, byte) in &spots {
                    *spot.get_mut(&mut bytes) = *byte;
                }
                let length = stored.length() as u32;
                let restored = decompress(&Value::Compressed { codec, bytes: bytes.into(), length });
                prop_assert!(restored.is_err() || restored.is_ok_and(|r| r.len() == 2300));
            }
        }
    }
}
