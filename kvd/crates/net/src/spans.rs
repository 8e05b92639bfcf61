//! Spans: what nodes did for requests whose clients have that recorded. An OpenTelemetry collector is told of them by
//! a kvd that is built with the feature `otlp`; no other knows one.

use std::time::Duration;

#[cfg(feature = "otlp")]
mod collector;
#[cfg(feature = "otlp")]
pub use collector::{finish, is_on, start, tell};

/// What a node did for a request.
#[derive(Clone, Debug)]
pub struct Span {
    /// The trace of the request.
    pub trace: u128,
    /// Its own id.
    pub id: u64,
    /// That of the span it belongs under.
    pub under: u64,
    /// As in `traceparent`.
    pub flags: u8,
    /// What was done.
    pub name: &'static str,
    /// Where.
    pub keyspace: String,
    /// How long it took until now.
    pub took: Duration,
    /// Why it failed, if it did.
    pub failed: Option<&'static str>,
}

/// Where the address of the collector is.
const ENDPOINTS: [&str; 2] = ["OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "OTEL_EXPORTER_OTLP_ENDPOINT"];

/// The first of these variables that says anything.
fn first_of(variables: [&str; 2]) -> Option<String> {
    let said = variables.into_iter().filter_map(|name| std::env::var(name).ok());
    said.map(|value| value.trim().to_owned()).find(|value| !value.is_empty())
}

#[cfg(not(feature = "otlp"))]
mod none {
    use super::{ENDPOINTS, Span, first_of};

    /// Whether a collector is told of spans.
    pub const fn is_on() -> bool {
        false
    }

    /// Says so, if one is named.
    pub fn start(_address: &str) {
        if let Some(collector) = first_of(ENDPOINTS) {
            tracing::info!(
                collector,
                "spans go nowhere: this kvd is built without the feature otlp"
            );
        }
    }

    /// Does nothing.
    pub fn tell(_: Span) {}

    /// Does nothing.
    pub fn finish() {}
}
#[cfg(not(feature = "otlp"))]
pub use none::{finish, is_on, start, tell};
