//! Threads of their own for what clients ask. What nodes say to each other runs on others, which get
//! the greater share of a core that both want: however many clients there are and whatever they do,
//! a node hears its peers and answers them. On the same threads, under overload, acknowledgements of
//! replicas came too late by the thousand for requests that had been accepted. The price is that a
//! request crosses to the other threads and back where it asks a replica.

use crate::platform;
use rustix::process::getpriority_process;
use std::cell::Cell;
use std::io;
use std::num::NonZero;
use tokio::runtime::{Builder, Handle, Runtime};

/// How much less a client's request counts than a peer's where both wait for a processor, in steps of
/// niceness: a third of its share.
const NICER_BY: i32 = 5;

thread_local! {
    static IS_FOR_CLIENTS: Cell<bool> = const { Cell::new(false) };
}

/// Whether the caller runs on one of them.
pub fn is_for_clients() -> bool {
    IS_FOR_CLIENTS.get()
}

/// How many threads either has: as many as there are processors for both together. With twice as many they wake
/// each other up all the time, and a request takes a sixth more.
pub fn workers() -> usize {
    std::thread::available_parallelism().map_or(1, NonZero::get).div_ceil(2)
}

/// The threads for clients, as long as this lives.
pub struct ClientThreads(Option<Runtime>);

impl ClientThreads {
    /// Starts them.
    ///
    /// # Errors
    /// The system has none left.
    pub fn start() -> io::Result<Self> {
        // Said once and for all: a thread inherits it from whichever thread starts it.
        let niceness = (getpriority_process(None).unwrap_or(0) + NICER_BY).min(19);
        let mut threads = Builder::new_multi_thread();
        threads.enable_all().worker_threads(workers()).thread_name("kvd-clients").on_thread_start(
            move || {
                IS_FOR_CLIENTS.set(true);
                platform::set_thread_niceness(niceness);
            },
        );
        threads.on_thread_unpark(crate::preemption::follow);
        threads.build().map(|runtime| Self(Some(runtime)))
    }

    /// To spawn on them.
    ///
    /// # Panics
    /// Never: they are there until this is dropped.
    pub fn handle(&self) -> &Handle {
        self.0.as_ref().expect("taken when dropped").handle()
    }
}

impl Drop for ClientThreads {
    fn drop(&mut self) {
        // Whoever drops it must not wait, and need not: all that counts was drained before.
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}
