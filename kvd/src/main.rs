//! The daemon's entry point. All other code is in the library crate, so that it is compiled only
//! once.

/// With glibc's allocator, many long-lived allocations such as idle watchers fragment the heap and
/// slow down every request.
#[cfg(not(feature = "jemalloc"))]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// jemalloc has background threads that return freed memory even while the node is idle.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Limits the free memory that mimalloc retains. Reads from disk can use more than a hundred threads,
/// and by default each of them retains several MiB.
#[cfg(not(feature = "jemalloc"))]
fn configure_allocator() {
    use mimalloc::{option_set, sys};

    // Abandon full pages, so that any thread can reclaim them.
    option_set(sys::mi_option_page_full_retain, 0);
    option_set(sys::mi_option_page_max_reclaim, 0);

    // The number of slow-path allocations after which a thread releases its empty pages.
    option_set(sys::mi_option_generic_collect, 1000);

    // The number of milliseconds after which a free page is returned to the operating system.
    option_set(sys::mi_option_purge_delay, 50);
}

fn main() -> std::process::ExitCode {
    #[cfg(not(feature = "jemalloc"))]
    configure_allocator();
    proto::build::set_commit(env!("KVD_BUILD_COMMIT"));
    kvd::command::run()
}
