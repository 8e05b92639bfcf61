//! The daemon's entry point. Everything else is in the library, so that it is compiled only once.

/// jemalloc uses slightly less CPU time per request than the system allocator, and returns memory sooner.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> std::process::ExitCode {
    kvd::command::run()
}
