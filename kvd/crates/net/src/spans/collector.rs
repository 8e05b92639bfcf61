//! The collector that is told of spans, by OTLP over gRPC. One thread sends them; what it cannot send in time is left
//! out, and no request waits for it.

use super::{ENDPOINTS, Span, first_of};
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

/// Spans that wait to be sent, at most. One more is left out.
const SPANS_MAX: usize = 2048;

/// So long a node that stops waits for the last of them to be sent.
const END_MAX: Duration = Duration::from_secs(1);

/// What the collector is to be spoken to in.
const PROTOCOLS: [&str; 2] = ["OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "OTEL_EXPORTER_OTLP_PROTOCOL"];

static COLLECTOR: OnceLock<BatchSpanProcessor> = OnceLock::new();

/// Whether a collector is told of spans.
pub fn is_on() -> bool {
    COLLECTOR.get().is_some()
}

/// Tells the collector of spans from now on, if the environment names one. `address` is that of this node.
pub fn start(address: &str) {
    let Some(collector) = first_of(ENDPOINTS) else { return };
    let protocol = first_of(PROTOCOLS).filter(|it| it != "grpc");
    let exporter = match protocol {
        Some(protocol) => Err(format!("kvd speaks grpc with it, and not {protocol}")),
        None => SpanExporter::builder().with_tonic().build().map_err(|error| error.to_string()),
    };
    match exporter {
        Ok(exporter) => {
            let config = BatchConfigBuilder::default().with_max_queue_size(SPANS_MAX).build();
            let told = Told { exporter, is_failing: AtomicBool::new(false) };
            let mut processor = BatchSpanProcessor::new(told, config);
            processor.set_resource(&resource(address));
            tracing::info!(collector, "spans go to the collector");
            let _ = COLLECTOR.set(processor); // once, at the start
        }
        Err(why) => tracing::warn!(collector, why, "spans go nowhere"),
    }
}

/// Who tells of them: `kvd`, unless the environment names the service.
fn resource(address: &str) -> Resource {
    let name = Resource::builder().build().get(&Key::from_static_str("service.name"));
    let name = name.map(|name| name.to_string()).filter(|it| !it.starts_with("unknown_service"));
    Resource::builder()
        .with_service_name(name.unwrap_or_else(|| "kvd".to_owned()))
        .with_attribute(KeyValue::new("service.version", env!("CARGO_PKG_VERSION")))
        .with_attribute(KeyValue::new("service.instance.id", address.to_owned()))
        .build()
}

/// Tells of a span that ends now, unless too many wait.
pub fn tell(span: Span) {
    let Some(collector) = COLLECTOR.get() else { return };
    let Span { trace, id, under, flags, name, keyspace, took, failed } = span;
    let end_time = clock::wall();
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

/// Sends what waits, as far as that is quick.
pub fn finish() {
    if let Some(collector) = COLLECTOR.get() {
        let _ = collector.shutdown_with_timeout(END_MAX); // the log has said that it fails
    }
}

/// Says in the log when spans begin to be lost, and when they are taken again.
#[derive(Debug)]
struct Told {
    exporter: SpanExporter,
    is_failing: AtomicBool,
}

impl opentelemetry_sdk::trace::SpanExporter for Told {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let outcome = self.exporter.export(batch).await;
        let was_failing = self.is_failing.swap(outcome.is_err(), Ordering::Relaxed);
        match &outcome {
            Err(why) if !was_failing => tracing::warn!(%why, "the collector takes no spans"),
            Ok(()) if was_failing => tracing::info!("the collector takes spans again"),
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
