//! Log setup and filters.

use crate::stderr::{self, LogFormat};

/// Starts logging to standard error. `filter` is a tracing filter such as `info` or `kvd=debug`.
/// Targets match by prefix, so `kvd` covers every crate of the daemon.
pub fn start(format: LogFormat, filter: &str) -> Result<(), String> {
    let filter = tracing_subscriber::EnvFilter::try_new(filter)
        .map_err(|error| format!("invalid log filter {filter:?}: {error}"))?;
    stderr::set_format(format);
    let logs = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(|| stderr::Stderr)
        // The subscriber would print its internal errors directly, and panic if that failed.
        .log_internal_errors(false);
    let started = match format {
        LogFormat::Text => logs.with_target(false).with_ansi(false).try_init(),
        LogFormat::Json => logs.json().try_init(),
    };
    started.map_err(|error| error.to_string())
}
