//! The daemon's entry point. All other code is in the library crate, so that it is compiled only
//! once.

/// The global allocator. jemalloc uses slightly less CPU time per request than the system
/// allocator, and returns freed memory to the operating system sooner.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> std::process::ExitCode {
    kvd::command::run()
}
