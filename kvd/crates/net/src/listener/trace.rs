//! W3C trace context propagation. A request's log lines include its trace ID, both on this node and
//! on the peers that take part in the request.

use crate::spans::{self, Span};
use futures_util::future::BoxFuture;
use http::HeaderMap;
use kvd_runtime::{clock, task};
use proto::v1;
use std::pin::Pin;
use std::time::Duration;
use tokio::runtime::Handle;
use tracing::Instrument;

/// The W3C trace context of a request. It is stored in the extensions of each request that has a
/// `traceparent` header.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Trace {
    id: u128,
    /// The ID of the current span, which becomes the parent of any spans created for this request.
    span: u64,
    /// The ID of the current span's parent. Set only if this node created the current span and will
    /// export it.
    parent: Option<u64>,
    flags: u8,
}

/// The W3C `sampled` trace flag, which a client sets to have the request's spans recorded.
const SAMPLED: u8 = 1;

tokio::task_local! {
    /// The trace context of the current request. Unset if the request is not traced.
    static CURRENT: Trace;
}

impl Trace {
    /// Parses the `traceparent` header, such as
    /// `00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01`. A malformed header is ignored, as
    /// the standard requires.
    pub fn from_headers(headers: &HeaderMap) -> Option<Self> {
        let text = headers.get("traceparent")?.to_str().ok()?;
        let mut parts = text.split('-');
        let mut next = |digits: usize| {
            let is_hex = |digit: u8| matches!(digit, b'0'..=b'9' | b'a'..=b'f');
            let part = parts.next().filter(|it| it.len() == digits && it.bytes().all(is_hex))?;
            u128::from_str_radix(part, 16).ok()
        };
        let (version, id, span, flags) = (next(2)?, next(32)?, next(16)?, next(2)?);
        // Later versions of the format may append more fields.
        let is_valid = version < 0xff && (version > 0 || parts.next().is_none());
        let trace = Self { id, span: span as u64, parent: None, flags: flags as u8 };
        (is_valid && id != 0 && span != 0).then_some(trace)
    }

    /// Creates a trace context from the protobuf representation included in a peer RPC.
    pub fn from_wire(wire: &v1::Trace) -> Self {
        let id = u128::from(wire.id_high) << 64 | u128::from(wire.id_low);
        Self { id, span: wire.span, parent: None, flags: wire.flags as u8 }
    }

    /// Returns the current request's trace context in wire form, for inclusion in calls to peers.
    pub fn current_to_wire() -> Option<Box<v1::Trace>> {
        let Self { id, span, flags, .. } = Self::current()?;
        let (id_high, id_low) = ((id >> 64) as u64, id as u64);
        Some(Box::new(v1::Trace { id_high, id_low, span, flags: flags.into() }))
    }

    /// Returns the current request's trace context.
    pub fn current() -> Option<Self> {
        CURRENT.try_with(|trace| *trace).ok()
    }

    /// Returns whether the current request's span will be exported to a collector.
    pub fn is_exported() -> bool {
        spans::is_on() && Self::current().is_some_and(|trace| trace.parent.is_some())
    }

    /// Ends this node's span for the current request, and exports it if the request is sampled.
    pub fn end_span(
        name: &'static str,
        keyspace: impl FnOnce() -> String,
        took: Duration,
        failed: Option<&'static str>,
    ) {
        if spans::is_on()
            && let Some(Self { id: trace, span: id, parent: Some(parent_id), flags }) =
                Self::current()
        {
            let keyspace = keyspace();
            spans::export(Span {
                trace,
                id,
                parent: parent_id,
                flags,
                name,
                keyspace,
                took,
                failed,
            });
        }
    }

    /// Runs the future `work` with this trace context, so that its log lines and peer RPCs carry
    /// the trace ID. Starts a new span if the request is sampled and span export is enabled.
    pub fn run_traced<T>(
        self,
        work: Pin<Box<impl Future<Output = T> + ?Sized>>,
    ) -> impl Future<Output = T> {
        let own = match spans::is_on() && self.flags & SAMPLED != 0 {
            true => Self { span: clock::random_u64().max(1), parent: Some(self.span), ..self },
            false => self,
        };
        own.in_scope(work)
    }

    /// Runs `work` in a context that [`Self::current`] returned, without starting a new span.
    pub async fn resume<T>(trace: Option<Self>, work: Pin<Box<impl Future<Output = T>>>) -> T {
        match trace {
            Some(trace) => trace.in_scope(work).await,
            None => work.await,
        }
    }

    fn in_scope<T>(
        self,
        work: Pin<Box<impl Future<Output = T> + ?Sized>>,
    ) -> impl Future<Output = T> {
        // The span has no parent. Otherwise a spawned task would also be inside its spawner's span,
        // and its log lines would show the trace ID twice.
        let trace = format_args!("{:032x}", self.id);
        let span = tracing::error_span!(parent: None, "request", %trace);
        CURRENT.scope(self, work.instrument(span))
    }
}

/// Spawns a task that inherits the current request's trace context, if there is one.
pub fn spawn(runtime: &Handle, work: impl Future<Output = ()> + Send + 'static) {
    match Trace::current() {
        None => task::spawn_on(runtime, work),
        Some(trace) => {
            task::spawn_on(runtime, trace.in_scope(Box::pin(work) as BoxFuture<'static, ()>))
        }
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn traceparent_header_is_parsed_per_w3c_standard() {
        let parse = |text: &str| {
            let header = ("traceparent".parse().unwrap(), text.parse().unwrap());
            Trace::from_headers(&HeaderMap::from_iter([header]))
        };
        let (trace, parent) = ("4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7");
        let id = 0x4bf9_2f35_77b3_4da6_a3ce_929d_0e0e_4736;
        let known = Some(Trace { id, span: 0x00f0_67aa_0ba9_02b7, parent: None, flags: 1 });
        assert_eq!(parse(&format!("00-{trace}-{parent}-01")), known);
        assert_eq!(parse(&format!("01-{trace}-{parent}-01-more")), known);
        for invalid in [
            "",
            trace,
            &format!("00-{trace}-{parent}"),
            &format!("00-{trace}-{parent}-01-more"),
            &format!("ff-{trace}-{parent}-01"),
            &format!("00-{}-{parent}-01", trace.to_uppercase()),
            &format!("00-{}-{parent}-01", "0".repeat(32)),
            &format!("00-{trace}-{}-01", "0".repeat(16)),
            &format!("00-+{}-{parent}-01", &trace[1..]),
        ] {
            assert_eq!(parse(invalid), None, "{invalid}");
        }
        assert_eq!(Trace::from_headers(&HeaderMap::new()), None);
    }
    #[tokio::test]
    async fn trace_propagates_only_to_tasks_and_calls_of_its_request() {
        let trace = Trace { id: 7 << 64 | 5, span: 3, parent: None, flags: 1 };
        let round_trip = || async { Trace::current_to_wire().map(|wire| Trace::from_wire(&wire)) };
        let in_a_task = || async move {
            let (sender, result) = tokio::sync::oneshot::channel();
            spawn(&Handle::current(), async move { sender.send(round_trip().await).unwrap() });
            result.await.unwrap()
        };
        assert_eq!(trace.run_traced(Box::pin(in_a_task())).await, Some(trace));
        assert_eq!(in_a_task().await, None);
    }
}
