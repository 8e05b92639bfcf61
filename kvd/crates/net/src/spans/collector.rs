//! Exports spans to an OpenTelemetry collector using OTLP over gRPC. A background thread sends the
//! spans. If the thread falls behind, spans are dropped so that requests are never blocked.

use super::{ENDPOINTS, Span, first_env_value};
use kvd_runtime::clock;
use opentelemetry::trace::{
    SpanContext, SpanId, SpanKind, Status, TraceFlags, TraceId, TraceState,
};
use opentelemetry::{InstrumentationScope, Key, KeyValue};
use opentelemetry_otlp::SpanExporter;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{
    BatchConfigBuilder, BatchSpanProcessor, SpanData, SpanEvents, SpanLinks, SpanProcessor,
};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Maximum number of spans queued for export. Further spans are dropped.
const SPANS_MAX: usize = 2048;

/// Maximum time to wait for queued spans to be sent at shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// The environment variables that select the OTLP protocol, in order of precedence.
const PROTOCOLS: [&str; 2] = ["OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "OTEL_EXPORTER_OTLP_PROTOCOL"];

static COLLECTOR: OnceLock<BatchSpanProcessor> = OnceLock::new();

/// Returns whether span export is enabled.
pub fn is_on() -> bool {
    COLLECTOR.get().is_some()
}

/// Starts exporting spans if the environment specifies a collector. `address` is this node's
/// address.
pub fn start(address: &str) {
    let Some(collector) = first_env_value(ENDPOINTS) else { return };
    let protocol = first_env_value(PROTOCOLS).filter(|it| it != "grpc");
    let exporter = match protocol {
        Some(protocol) => {
            Err(format!("unsupported OTLP protocol {protocol}: kvd supports only grpc"))
        }
        None => SpanExporter::builder().with_tonic().build().map_err(|error| error.to_string()),
    };
    match exporter {
        Ok(exporter) => {
            let config = BatchConfigBuilder::default().with_max_queue_size(SPANS_MAX).build();
            let logging_exporter = LoggingExporter { exporter, is_failing: AtomicBool::new(false) };
            let mut processor = BatchSpanProcessor::new(logging_exporter, config);
            processor.set_resource(&build_resource(address));
            tracing::info!(collector, "exporting spans to the OTLP collector");
            let _ = COLLECTOR.set(processor); // called only once, at startup
        }
        Err(why) => tracing::warn!(
            collector,
            why,
            "failed to start the OTLP exporter; span export is disabled"
        ),
    }
}

/// Builds the OpenTelemetry resource. The service name is `kvd` unless the environment overrides
/// it.
fn build_resource(address: &str) -> Resource {
    let name = Resource::builder().build().get(&Key::from_static_str("service.name"));
    let name = name.map(|name| name.to_string()).filter(|it| !it.starts_with("unknown_service"));
    Resource::builder()
        .with_service_name(name.unwrap_or_else(|| "kvd".to_owned()))
        .with_attribute(KeyValue::new("service.version", env!("CARGO_PKG_VERSION")))
        .with_attribute(KeyValue::new("service.instance.id", address.to_owned()))
        .build()
}

/// Queues a span for export, using the current time as its end time. Drops the span if the queue is
/// full.
pub fn export(span: Span) {
    let Some(collector) = COLLECTOR.get() else { return };
    let Span { trace, id, parent: under, flags, name, keyspace, took, failed } = span;
    let end_time = clock::system_time();
    let flags = TraceFlags::new(flags);
    let (trace, id) = (TraceId::from(trace), SpanId::from(id));
    let mut attributes = vec![
        KeyValue::new("db.system.name", "kvd"),
        KeyValue::new("db.operation.name", name),
        KeyValue::new("db.namespace", keyspace),
    ];
    attributes.extend(failed.map(|code| KeyValue::new("error.type", code)));
    collector.on_end(SpanData {
        span_context: SpanContext::new(trace, id, flags, false, TraceState::NONE),
        parent_span_id: SpanId::from(under),
        parent_span_is_remote: true,
        span_kind: SpanKind::Server,
        name: name.into(),
        start_time: end_time - took,
        end_time,
        attributes,
        dropped_attributes_count: 0,
        events: SpanEvents::default(),
        links: SpanLinks::default(),
        status: failed.map_or(Status::Unset, Status::error),
        instrumentation_scope: InstrumentationScope::builder("kvd").build(),
    });
}

/// Sends the queued spans, waiting at most `SHUTDOWN_TIMEOUT`.
pub fn finish() {
    if let Some(collector) = COLLECTOR.get() {
        let _ = collector.shutdown_with_timeout(SHUTDOWN_TIMEOUT); // export failures have already been logged
    }
}

/// An exporter wrapper that logs when exports start to fail and when they recover.
#[derive(Debug)]
struct LoggingExporter {
    exporter: SpanExporter,
    is_failing: AtomicBool,
}

impl opentelemetry_sdk::trace::SpanExporter for LoggingExporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let outcome = self.exporter.export(batch).await;
        let was_failing = self.is_failing.swap(outcome.is_err(), Ordering::Relaxed);
        match &outcome {
            Err(why) if !was_failing => {
                tracing::warn!(%why, "failed to export spans to the OTLP collector")
            }
            Ok(()) if was_failing => {
                tracing::info!("span export to the OTLP collector has recovered")
            }
            _ => {}
        }
        outcome
    }

    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.exporter.shutdown_with_timeout(timeout)
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.exporter.set_resource(resource);
    }
}
