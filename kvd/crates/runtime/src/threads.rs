//! The dedicated thread pool for client requests.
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
use std::time::Duration;
use tokio::runtime::{Builder, Handle, Runtime};

pub use proto_base::shutdown::shut_down_runtime;

/// The amount added to the nice value of client threads. On a contended core, a client thread gets
/// one third as much CPU time as a peer thread.
const CLIENT_NICENESS_OFFSET: i32 = 5;

thread_local! {
    static IS_CLIENT_THREAD: Cell<bool> = const { Cell::new(false) };
}

/// Returns whether the caller is running on a client thread.
pub fn is_client_thread() -> bool {
    IS_CLIENT_THREAD.get()
}

/// Returns the number of worker threads for each tokio runtime: half the number of CPUs, rounded
/// up. The client and peer runtimes together therefore have about one thread per CPU. Using twice
/// as many threads increases CPU time per request by about 17% because of more frequent wakeups.
pub fn worker_count() -> usize {
    cpu_count().div_ceil(2)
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
            .worker_threads(worker_count())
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
