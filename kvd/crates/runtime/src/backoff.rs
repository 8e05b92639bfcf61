//! The daemon's retry delays. Each delay reflects how long the cause of the
//! failure usually lasts, and how expensive a retry is.

pub use proto_base::backoff::Backoff;
use std::time::Duration;

// Client requests. These delays are a small fraction of a request's timeout.

/// The delay while a new layout propagates or a new member connects.
pub const STALE_LAYOUT: Duration = Duration::from_millis(10);

/// The backoff after a Paxos round that another proposer preempted. Both bounds increase with
/// the round-trip time.
pub const PREEMPTED_ROUND: Backoff = Backoff::from_millis(1, 200);

/// The backoff after a watch fails to read its key.
pub const WATCH_READ: Backoff = Backoff::from_millis(25, 3_000);

/// The minimum jitter window after a competing layout change.
pub const PREEMPTED_LAYOUT: Duration = Duration::from_millis(40);

// Connections.

/// The delay after `accept` fails, for example because the process has no file descriptors left.
pub const ACCEPT: Duration = Duration::from_millis(50);

/// The backoff before reconnecting the request link to a peer. A long heartbeat interval raises the
/// maximum.
pub const REQUEST_LINK: Backoff = Backoff::from_millis(50, 1_000);

/// The delay before reconnecting the bulk link to a peer.
pub const BULK_LINK: Duration = Duration::from_millis(500);

/// The delay before another attempt to replace a connection. The old one remains in use until then.
pub const REPLACEMENT_LINK: Duration = Duration::from_secs(1);

/// The delay after a failure to resolve a host name or to record a new address.
pub const ADDRESS: Duration = Duration::from_secs(5);

// Background work.

/// The delay after a failed call to a peer, such as a transfer or a watch notification.
pub const PEER_CALL: Duration = Duration::from_millis(250);

/// The delay after background work finds the store's write queue full.
pub const FULL_WRITE_QUEUE: Duration = Duration::from_secs(1);

/// The delay after a failure to persist the data-loss flag.
pub const DATA_LOSS_FLAG: Duration = Duration::from_secs(1);

/// The delay after an anti-entropy round is aborted during recovery from data loss. The peer may
/// still be screening its records.
pub const RECOVERY_ROUND: Duration = Duration::from_secs(3);

/// The delay after a purge round leaves some expired records. The next round starts earlier if more
/// records become eligible.
pub const PURGE_ROUND: Duration = Duration::from_secs(10);

/// The delay before repeating work that is expensive for other nodes: a failed anti-entropy round, or
/// a rejected automatic plan.
pub const EXPENSIVE_WORK: Duration = Duration::from_secs(30);

/// The delay after an automatic compaction is aborted.
pub const COMPACTION: Duration = Duration::from_secs(600);
