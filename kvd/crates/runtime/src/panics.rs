//! The panic policy. A panic fails only the current request if shared state is known to be intact.
//! Any other panic aborts the process.
//!
//! Aborting is the default, because a node in an unknown state must not keep serving as a replica.
//! However, clients and peers retry on other nodes, so a request that always panics could bring
//! down the whole cluster. A panic is therefore contained if both of these conditions hold:
//!
//! - It occurs inside [`contain`]. Storage threads, background loops and tasks that reconfigure the
//!   cluster never run inside it.
//! - The thread holds no [`FailStopGuard`]. Each exclusive [lock](crate::sync) includes one, and each
//!   storage operation takes one, because a panic could leave their state half updated.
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

static CONTAINED: AtomicU64 = AtomicU64::new(0);

thread_local! {
    /// Whether this thread is inside [`contain_sync`].
    static IS_CONTAINING: Cell<bool> = const { Cell::new(false) };
    /// The number of [`FailStopGuard`]s that this thread holds.
    static FAIL_STOP_GUARDS: Cell<usize> = const { Cell::new(0) };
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
            // A destructor may panic again during unwinding, which aborts the process.
            print(info);
            return stderr::flush();
        }
        match info.location() {
            Some(location) if can_contain() => {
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
#[inline]
pub fn enter_fail_stop() -> FailStopGuard {
    FAIL_STOP_GUARDS.set(FAIL_STOP_GUARDS.get() + 1);
    FailStopGuard { _not_send: PhantomData }
}

/// The guard returned by [`enter_fail_stop`]. It is not `Send`, so a task cannot hold it across an
/// await point.
#[must_use]
pub struct FailStopGuard {
    _not_send: PhantomData<*const ()>,
}

impl Drop for FailStopGuard {
    #[inline]
    fn drop(&mut self) {
        FAIL_STOP_GUARDS.set(FAIL_STOP_GUARDS.get() - 1);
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

pub(crate) fn can_contain() -> bool {
    IS_CONTAINING.get() && FAIL_STOP_GUARDS.get() == 0
}
