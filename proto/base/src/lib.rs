//! The parts of the kvd API that do not depend on gRPC. The `proto` crate re-exports them.
//!
//! Keeping them in a separate crate lets the daemon's core and storage engine compile without
//! tonic.

pub mod backoff;
pub mod buckets;
pub mod collection;
pub mod context;
pub mod duration;
pub mod prose;
pub mod session;
pub mod shutdown;
pub mod token;
pub mod ttl;
pub mod value_type;

/// The highest protocol level that this build supports. See `docs/operations/upgrades.md`.
pub const PROTOCOL_LEVEL: u32 = 13;

/// The lowest protocol level that this build supports, which is that of version 0.11.0.
pub const PROTOCOL_LEVEL_MIN: u32 = 12;

/// The maximum size of a key, in bytes.
pub const KEY_BYTES_MAX: usize = 4 * 1024;

/// The maximum size of a value, in bytes. A keyspace can set a lower limit.
pub const VALUE_BYTES_MAX: u32 = 8 * 1024 * 1024;

/// The maximum size of a message that a client accepts, in bytes.
///
/// Client writes cannot grow one replica's version of an object beyond 32 MiB (uncompressed), so
/// the limit is large enough for the merged versions of seven replicas.
pub const MESSAGE_BYTES_MAX: usize = 256 * 1024 * 1024;

/// The maximum size of a message between nodes, in bytes. The limit is large enough for the merged
/// versions of all replicas in all regions, which total at most 12 * 32 MiB = 384 MiB.
pub const PEER_MESSAGE_BYTES_MAX: usize = 416 * 1024 * 1024;
