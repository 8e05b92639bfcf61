//! Tracing spans for requests whose trace context has the sampled flag set. Spans are exported to
//! an OpenTelemetry collector only if kvd is built with the `otlp` feature.

use std::time::Duration;

#[cfg(feature = "otlp")]
mod collector;
#[cfg(feature = "otlp")]
pub use collector::{export, finish, is_on, start};

/// A tracing span that covers one node's work on a request.
#[derive(Clone, Debug)]
pub struct Span {
    /// The trace ID of the request.
    pub trace: u128,
    /// The span ID.
    pub id: u64,
    /// The ID of the parent span.
    pub parent: u64,
    /// The trace flags, as in the `traceparent` header.
    pub flags: u8,
    /// The name of the operation.
    pub name: &'static str,
    /// The keyspace that the operation accessed.
    pub keyspace: String,
    /// The duration of the span. The end time is the time at which the span is queued for export.
    pub took: Duration,
    /// The error code, if the operation failed.
    pub failed: Option<&'static str>,
}

/// The environment variables that specify the collector's address, in order of precedence.
const ENDPOINTS: [&str; 2] = ["OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "OTEL_EXPORTER_OTLP_ENDPOINT"];

/// Returns the value of the first environment variable in `variables` that is set and not empty.
fn first_env_value(variables: [&str; 2]) -> Option<String> {
    let values = variables.into_iter().filter_map(|name| std::env::var(name).ok());
    values.map(|value| value.trim().to_owned()).find(|value| !value.is_empty())
}

#[cfg(not(feature = "otlp"))]
mod none {
    use super::{ENDPOINTS, Span, first_env_value};

    /// Returns `false`, because this build cannot export spans.
    pub const fn is_on() -> bool {
        false
    }

    /// Logs that this build cannot export spans. Does nothing if no collector is configured.
    pub fn start(_address: &str) {
        if let Some(collector) = first_env_value(ENDPOINTS) {
            tracing::info!(
                collector,
                "span export is disabled: kvd was built without the otlp feature"
            );
        }
    }

    /// Discards the span, because this build cannot export it.
    pub fn export(_: Span) {}

    /// Does nothing, because this build has no spans to flush.
    pub fn finish() {}
}
#[cfg(not(feature = "otlp"))]
pub use none::{export, finish, is_on, start};
