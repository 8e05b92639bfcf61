//! Tests for exporting spans to an OpenTelemetry collector. They require the `otlp` feature.

use parking_lot::Mutex;
use std::convert::Infallible;
use std::net::TcpListener;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use tests::eventually;
use tests::http::send_request;
use tests::process::Cluster;
use tests::requirements::{Requirement, UnmetRequirement};
use tokio_stream::wrappers::TcpListenerStream;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service, http};
use tonic::server::{Grpc, NamedService, UnaryService};
use tonic::{Request, Response, Status};
use tonic_prost::ProstCodec;

const TRACE_ID: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
const PARENT_SPAN_ID: &str = "00f067aa0ba902b7";

/// The fields of `opentelemetry.proto.collector.trace.v1.ExportTraceServiceRequest` that the tests
/// inspect.
#[derive(Clone, PartialEq, prost::Message)]
struct ExportRequest {
    #[prost(message, repeated, tag = "1")]
    resource_spans: Vec<ResourceSpans>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct ResourceSpans {
    #[prost(message, repeated, tag = "2")]
    scope_spans: Vec<ScopeSpans>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct ScopeSpans {
    #[prost(message, repeated, tag = "2")]
    spans: Vec<Span>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Span {
    #[prost(bytes = "vec", tag = "1")]
    trace: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    id: Vec<u8>,
    #[prost(bytes = "vec", tag = "4")]
    parent_id: Vec<u8>,
    #[prost(string, tag = "5")]
    name: String,
}

/// A mock OTLP collector that stores the spans it receives.
#[derive(Clone, Default)]
struct Collector(Arc<Mutex<Vec<Span>>>);

impl NamedService for Collector {
    const NAME: &'static str = "opentelemetry.proto.collector.trace.v1.TraceService";
}

impl Service<http::Request<Body>> for Collector {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let this = self.clone();
        let codec = ProstCodec::<(), ExportRequest>::default();
        Box::pin(async move { Ok(Grpc::new(codec).unary(this, request).await) })
    }
}

impl UnaryService<ExportRequest> for Collector {
    type Response = ();
    type Future = std::future::Ready<Result<Response<()>, Status>>;

    fn call(&mut self, exported: Request<ExportRequest>) -> Self::Future {
        let scopes = exported.into_inner().resource_spans.into_iter().flat_map(|it| it.scope_spans);
        self.0.lock().extend(scopes.flat_map(|it| it.spans));
        std::future::ready(Ok(Response::new(())))
    }
}

/// Requires a kvd binary built with the `otlp` feature. If the feature is missing, the test is
/// skipped, or fails if `KVD_OTLP` is set.
const OTLP: Requirement = Requirement {
    name: "the otlp feature",
    probe: || {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        if is_span_export_enabled(&start_cluster_with_collector(1, &listener)) {
            return Ok(());
        }
        assert!(std::env::var_os("KVD_OTLP").is_none(), "kvd is built without the otlp feature");
        Err(UnmetRequirement::new("build with --features kvd/otlp"))
    },
};

fn start_cluster_with_collector(nodes: usize, collector: &TcpListener) -> Cluster {
    let address = format!("http://{}", collector.local_addr().unwrap());
    Cluster::start_with(nodes, |node| {
        node.env.push(("OTEL_EXPORTER_OTLP_ENDPOINT", address.clone()));
        node.env.push(("OTEL_BSP_SCHEDULE_DELAY", "50".to_owned()));
    })
}

fn is_span_export_enabled(cluster: &Cluster) -> bool {
    eventually("the node to log whether it exports spans", || {
        let log = cluster.nodes[0].log();
        let is_disabled = log.contains("built without the otlp feature");
        (is_disabled || log.contains("exporting spans to the OTLP collector"))
            .then_some(!is_disabled)
    })
}

fn send_traced_put(cluster: &Cluster, key: &str, flags: &str) {
    let path = format!("/v1/kv/default/{key}?w=3");
    let traced = format!("00-{TRACE_ID}-{PARENT_SPAN_ID}-{flags}");
    let node = &cluster.nodes[0].address;
    assert_eq!(send_request(node, "PUT", &path, &[("traceparent", &traced)], b"v").status, 204);
}

#[test(needs(OTLP))]
fn collector_receives_coordinator_span_with_replica_child_spans() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let cluster = start_cluster_with_collector(3, &listener);
    assert!(is_span_export_enabled(&cluster));
    let collector = Collector::default();
    let exported = Arc::clone(&collector.0);
    listener.set_nonblocking(true).unwrap();
    let threads =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let threads = threads.unwrap(); // keep the runtime alive until the test ends
    threads.spawn(async {
        let incoming = TcpListenerStream::new(tokio::net::TcpListener::from_std(listener).unwrap());
        tonic::transport::Server::builder()
            .add_service(collector)
            .serve_with_incoming(incoming)
            .await
    });
    send_traced_put(&cluster, "not-recorded", "00");
    send_traced_put(&cluster, "recorded", "01");
    let hex = proto::format::hex;
    let (root_span, spans) = eventually(
        "both replica spans to be exported as children of the coordinator's span",
        || {
            let spans = exported.lock().clone();
            let root_span = spans.iter().find(|span| span.name == "put")?.clone();
            let writes =
                spans.iter().filter(|span| span.name == "write" && span.parent_id == root_span.id);
            (writes.count() == 2).then_some((root_span, spans))
        },
    );
    assert_eq!(hex(&root_span.parent_id), PARENT_SPAN_ID);
    assert!(spans.iter().all(|span| hex(&span.trace) == TRACE_ID), "{spans:?}");
    // Spans of the unsampled request would have arrived by now, because it was sent first.
    let mut others = spans.iter().filter(|span| span.id != root_span.id);
    assert!(others.all(|span| span.parent_id == root_span.id), "{spans:?}");
}

#[test(needs(OTLP))]
fn unresponsive_collector_does_not_delay_requests() {
    // The collector accepts connections but never responds.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let cluster = start_cluster_with_collector(3, &listener);
    assert!(is_span_export_enabled(&cluster));
    let begun = Instant::now();
    (0..100).for_each(|number| send_traced_put(&cluster, &format!("k{number}"), "01"));
    // A single export attempt takes this long to time out.
    assert!(begun.elapsed() < Duration::from_secs(10));
}
