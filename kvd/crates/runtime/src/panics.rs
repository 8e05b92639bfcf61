//! The panic policy. A panic fails only the current request if shared state is known to be intact.
//! Any other panic aborts the process.
//!
//! Aborting is the default, because a node in an unknown state must not keep serving as a replica.
//! However, clients and peers retry on other nodes, so a request that always panics could bring
//! down the whole cluster. A panic is therefore contained if both of these conditions hold:
//!
//! - It occurs inside [`contain`]. Storage threads, background loops and tasks that reconfigure the
//!   cluster never run inside it.
//! - It does not originate in a module that maintains shared state, or in code that runs under a
//!   [`FailStopGuard`]. Such a panic aborts the process even if a request made the call.
//!
//! Unwinding then drops the request's state, just as a timeout or a client disconnect would.

use crate::stderr;
use std::backtrace::{Backtrace, BacktraceStatus};
use std::cell::Cell;
use std::future::poll_fn;
use std::marker::PhantomData;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;

/// Source paths, relative to the `kvd` directory, in which a panic may be caught so that it fails
/// only the current request. A panic in any other kvd module aborts the process, so new modules are
/// fail-stop by default.
const CONTAINABLE_PATHS: [&str; 14] = [
    "crates/cluster/src/proposer",
    "crates/cluster/src/replica/",
    "crates/cluster/src/store_errors",
    "crates/coordinator/",
    "crates/core/",
    "crates/maintenance/src/admin/",
    "crates/maintenance/src/change/",
    "crates/net/src/errors",
    "crates/net/src/listener/failures.rs",
    "crates/net/src/listener/protocol.rs",
    "crates/net/src/listener/timeout.rs",
    "crates/net/src/listener/trace.rs",
    "crates/redis/",
    "src/api/",
];

static CONTAINED: AtomicU64 = AtomicU64::new(0);

thread_local! {
    /// Whether this thread is inside [`contain_sync`].
    static IS_CONTAINING: Cell<bool> = const { Cell::new(false) };
    /// The report for the panic that is currently unwinding. It is logged after unwinding, when the
    /// thread holds no locks.
    static REPORT: Cell<Option<PanicReport>> = const { Cell::new(None) };
}

/// The error returned when a panic is caught while handling a request. The panic has already been
/// logged and counted.
#[derive(Clone, Copy, Debug)]
pub struct PanicError;

struct PanicReport {
    location: String,
    reason: String,
    backtrace: Backtrace,
}

/// Installs the panic hook that aborts the process unless a panic can be contained to one request.
/// `is_handled` must return `true` on threads that catch their own panics. The hook does not abort
/// for those threads.
pub fn install_hook(is_handled: fn() -> bool) {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        if is_handled() {
            return print(info);
        }
        match info.location() {
            Some(location) if IS_CONTAINING.get() && can_contain(location.file()) => {
                REPORT.set(Some(PanicReport {
                    location: location.to_string(),
                    reason: info.payload_as_str().unwrap_or_default().to_owned(),
                    backtrace: Backtrace::capture(),
                }));
            }
            _ => {
                print(info);
                stderr::flush();
                std::process::abort();
            }
        }
    }));
}

/// Runs a request's future and returns [`PanicError`] if it panics. A panic that cannot be safely
/// contained still aborts the process.
pub fn contain<F: Future + Unpin>(
    mut work: F,
) -> impl Future<Output = Result<F::Output, PanicError>> {
    poll_fn(move |context| match contain_sync(|| Pin::new(&mut work).poll(context)) {
        Ok(poll) => poll.map(Ok),
        Err(panicked) => Poll::Ready(Err(panicked)),
    })
}

/// Runs a closure and returns [`PanicError`] if it panics. A panic that cannot be safely contained
/// still aborts the process. This is the synchronous version of [`contain`].
pub fn contain_sync<T>(work: impl FnOnce() -> T) -> Result<T, PanicError> {
    let outer = IS_CONTAINING.replace(true);
    let outcome = catch_unwind(AssertUnwindSafe(work));
    IS_CONTAINING.set(outer);
    outcome.map_err(|_| {
        CONTAINED.fetch_add(1, Ordering::Relaxed);
        if let Some(PanicReport { location, reason, backtrace }) = REPORT.take() {
            let is_captured = backtrace.status() == BacktraceStatus::Captured;
            let backtrace = is_captured.then(|| backtrace.to_string());
            tracing::error!(location, reason, backtrace, "request handler panicked");
        }
        PanicError
    })
}

/// Disables panic containment on this thread until the returned guard is dropped. In the meantime,
/// any panic aborts the process, including a panic in a library.
pub fn enter_fail_stop() -> FailStopGuard {
    FailStopGuard { was_containing: IS_CONTAINING.replace(false), _not_send: PhantomData }
}

/// The guard returned by [`enter_fail_stop`]. It is not `Send`, so a task cannot hold it across an
/// await point.
#[must_use]
pub struct FailStopGuard {
    was_containing: bool,
    _not_send: PhantomData<*const ()>,
}

impl Drop for FailStopGuard {
    fn drop(&mut self) {
        IS_CONTAINING.set(self.was_containing);
    }
}

/// Returns the number of panics contained since the process started.
pub fn contained_count() -> u64 {
    CONTAINED.load(Ordering::Relaxed)
}

/// Panics on demand, for tests. The panic is raised at the caller's location if `KVD_INJECT_PANICS`
/// is set and `key` equals `panic-at-<point>`. Does nothing in builds without debug assertions.
#[track_caller]
#[inline]
pub fn inject_test_panic(point: &str, key: &[u8]) {
    #[cfg(debug_assertions)]
    if key.strip_prefix(b"panic-at-") == Some(point.as_bytes())
        && std::env::var_os("KVD_INJECT_PANICS").is_some()
    {
        panic!("injected panic at {point}");
    }
    #[cfg(not(debug_assertions))]
    let _ = (point, key);
}

/// Returns whether a panic that originates in the given source file can be contained. Panics in
/// third-party libraries can be contained, because libraries hold no node state of their own.
fn can_contain(file: &str) -> bool {
    let source_root = file!().trim_end_matches("crates/runtime/src/panics.rs");
    let own = file.strip_prefix(source_root);
    own.is_none_or(|path| CONTAINABLE_PATHS.iter().any(|prefix| path.starts_with(prefix)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;

    #[test]
    fn a_fail_stop_guard_suspends_containment() {
        let states = contain_sync(|| {
            let guard = enter_fail_stop();
            let guarded = IS_CONTAINING.get();
            drop(guard);
            [guarded, IS_CONTAINING.get()]
        });
        assert_eq!((states.unwrap(), IS_CONTAINING.get()), ([false, true], false));
    }

    #[test]
    fn modules_with_shared_state_are_fail_stop() {
        for file in ["storage/src/lib.rs", "cluster/src/node/lane.rs", "runtime/src/stderr.rs"] {
            assert!(!can_contain(&format!("kvd/crates/{file}")), "{file}");
        }
        assert!(!can_contain("kvd/src/server.rs"));
        assert!(can_contain("kvd/crates/coordinator/src/put.rs"));
        assert!(can_contain("/registry/bytes/src/bytes.rs"));
        for prefix in CONTAINABLE_PATHS {
            let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(prefix);
            assert!(path.exists() || path.with_extension("rs").exists(), "{prefix} has moved");
        }
    }
}
