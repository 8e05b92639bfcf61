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

fn main() -> std::process::ExitCode {
    proto::build::set_commit(env!("KVD_BUILD_COMMIT"));
    kvd::command::run()
}
