//! Process-wide services that the other crates of the daemon share.
//!
//! | Module | Contents |
//! |---|---|
//! | [`clock`] | The only source of time and randomness |
//! | [`backoff`] | The delays before retries |
//! | [`logging`] | Log setup and filters |
//! | [`stderr`] | Non-blocking standard error |
//! | [`metrics`] | Counters and latency histograms |
//! | [`panics`] | The panic policy |
//! | [`sync`] | Locks that follow the panic policy |
//! | [`lock_times`] | The time for which those locks are held, for benchmarks |
//! | [`weak_map`] | Per-key state that exists only while it is in use |
//! | [`threads`] | The number of threads, and the runtime for client requests |
//! | [`task`] | Task spawning |
//! | [`worker`] | Dedicated threads |
//! | [`pool`] | Pools of reusable threads |
//! | [`blocking`] | Blocking work |
//! | [`preemption`] | Batch scheduling under load |
//! | [`permissions`] | Owner-only file modes |
//! | [`platform`] | Linux-only system calls and their portable fallbacks |
//! | [`systemd`] | Readiness notification |
//! | [`simulation`] | Simulated processes for tests |

pub mod backoff;
pub mod blocking;
pub mod clock;
pub mod lock_times;
pub mod logging;
pub mod metrics;
pub mod panics;
pub mod permissions;
pub mod platform;
pub mod pool;
pub mod preemption;
pub mod simulation;
pub mod stderr;
pub mod sync;
pub mod systemd;
pub mod task;
pub mod threads;
mod wall_clock;
pub mod weak_map;
pub mod worker;
