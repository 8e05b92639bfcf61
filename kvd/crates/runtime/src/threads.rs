//! The number of cores that a node is sized for, and the dedicated runtime for client requests.
//!
//! Peer traffic runs on separate threads, which have a higher CPU priority. A node therefore keeps
//! responding to its peers regardless of client load. If the threads were shared, an overload would
//! delay replica acknowledgements until thousands of accepted requests timed out. The cost of the
//! separation is a switch to the peer threads and back whenever a request calls a replica.

use crate::{platform, simulation};
use rustix::process::getpriority_process;
use std::cell::Cell;
use std::io;
use std::num::NonZero;
use std::sync::OnceLock;
use std::time::Duration;
use tokio::runtime::{Builder, Handle, Runtime};

pub use proto_base::shutdown::shut_down_runtime;

/// The amount added to the nice value of client threads. On a contended core, a client thread gets
/// one third as much CPU time as a peer thread.
const CLIENT_NICENESS_OFFSET: i32 = 5;

/// The number of cores up to which the limits on concurrent work have their base values.
const BASE_LIMIT_CORES: usize = 8;

static PARALLELISM: OnceLock<usize> = OnceLock::new();

thread_local! {
    static IS_CLIENT_THREAD: Cell<bool> = const { Cell::new(false) };
}

/// Returns whether the caller is running on a client thread.
pub fn is_client_thread() -> bool {
    IS_CLIENT_THREAD.get()
}

/// Overrides the number of cores that the process is sized for. Has no effect once [`parallelism`]
/// has been called.
pub fn set_parallelism(cores: usize) {
    PARALLELISM.get_or_init(|| cores);
}

/// Returns the number of cores that the runtimes, pools and admission limits are sized for.
pub fn parallelism() -> usize {
    if simulation::is_active() { cpu_count() } else { *PARALLELISM.get_or_init(cpu_count) }
}

/// Returns a limit on concurrent work that is `base` on up to eight cores, and proportionally higher
/// on more.
pub fn scale_limit(base: usize) -> usize {
    base * parallelism().max(BASE_LIMIT_CORES) / BASE_LIMIT_CORES
}

/// Returns the number of worker threads for peer connections and background work. Half of the cores
/// are enough, because a replica's part of a request costs less than the coordinator's.
pub fn peer_worker_count() -> usize {
    parallelism().div_ceil(2)
}

/// Returns the number of worker threads for client requests.
///
/// On two cores, the peer and storage threads already keep the second core busy, and another worker
/// would only add wakeups.
pub fn client_worker_count() -> usize {
    if parallelism() <= 2 { 1 } else { parallelism() }
}

/// Returns the number of CPUs that the process can use.
pub fn cpu_count() -> usize {
    if simulation::is_active() {
        return 2;
    }
    std::thread::available_parallelism().map_or(1, NonZero::get)
}

/// The tokio runtime that serves client requests. Dropping this value shuts it down.
pub struct ClientThreads(Option<Runtime>);

impl ClientThreads {
    /// Starts the client threads.
    ///
    /// # Errors
    ///
    /// Fails if the operating system cannot create the threads.
    pub fn start() -> io::Result<Self> {
        // Compute an absolute value once, because a thread inherits the niceness of its parent.
        let niceness = (getpriority_process(None).unwrap_or(0) + CLIENT_NICENESS_OFFSET).min(19);
        let mut threads = Builder::new_multi_thread();
        threads
            .enable_all()
            .worker_threads(client_worker_count())
            .thread_name("kvd-clients")
            .on_thread_start(move || {
                IS_CLIENT_THREAD.set(true);
                platform::set_thread_niceness(niceness);
            });
        threads.on_thread_unpark(crate::preemption::apply_policy);
        threads.build().map(|runtime| Self(Some(runtime)))
    }

    /// Returns a handle for spawning tasks on the client threads.
    ///
    /// # Panics
    ///
    /// Never panics, because the runtime exists until this value is dropped.
    pub fn handle(&self) -> &Handle {
        self.0.as_ref().expect("the runtime is taken only on drop").handle()
    }
}

impl Drop for ClientThreads {
    fn drop(&mut self) {
        // The caller must not block, and has already drained all requests that matter.
        if let Some(runtime) = self.0.take() {
            shut_down_runtime(runtime, Duration::ZERO);
        }
    }
}
