//! W3C trace context: to which trace of its client a request belongs. What is logged of the request names it, here
//! and on the nodes that have a part in it.

use crate::spans::{self, Span};
use futures_util::future::BoxFuture;
use http::HeaderMap;
use kvd_runtime::clock;
use proto::v1;
use std::pin::Pin;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tracing::Instrument;

/// The trace of a request. In the extensions of those that have one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Trace {
    id: u128,
    /// What is done for the request belongs under this.
    span: u64,
    /// Under which that belongs, if it is this node's, for the collector.
    under: Option<u64>,
    flags: u8,
}

/// Of the flags: the client has the request recorded.
const SAMPLED: u8 = 1;

tokio::task_local! {
    /// That of the request which is worked on. Most have none, and then nothing is set.
    static CURRENT: Trace;
}

impl Trace {
    /// As `traceparent` says: `00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01`. One that is malformed
    /// counts as none, as the standard wants it.
    pub fn of(headers: &HeaderMap) -> Option<Self> {
        let text = headers.get("traceparent")?.to_str().ok()?;
        let mut parts = text.split('-');
        let mut next = |digits: usize| {
            let is_hex = |digit: u8| matches!(digit, b'0'..=b'9' | b'a'..=b'f');
            let part = parts.next().filter(|it| it.len() == digits && it.bytes().all(is_hex))?;
            u128::from_str_radix(part, 16).ok()
        };
        let (version, id, span, flags) = (next(2)?, next(32)?, next(16)?, next(2)?);
        // Later versions may say more behind that.
        let is_whole = version < 0xff && (version > 0 || parts.next().is_none());
        let trace = Self { id, span: span as u64, under: None, flags: flags as u8 };
        (is_whole && id != 0 && span != 0).then_some(trace)
    }

    /// As another node says with a call.
    pub fn of_peer(said: &v1::Trace) -> Self {
        let id = u128::from(said.id_high) << 64 | u128::from(said.id_low);
        Self { id, span: said.span, under: None, flags: said.flags as u8 }
    }

    /// That of the request which is worked on, for a call to another node.
    pub fn for_peer() -> Option<Box<v1::Trace>> {
        let Self { id, span, flags, .. } = Self::current()?;
        let (id_high, id_low) = ((id >> 64) as u64, id as u64);
        Some(Box::new(v1::Trace { id_high, id_low, span, flags: flags.into() }))
    }

    /// That of the request which is worked on.
    fn current() -> Option<Self> {
        CURRENT.try_with(|trace| *trace).ok()
    }

    /// Whether a collector is to be told of what is done now.
    pub fn is_told_of() -> bool {
        spans::is_on() && Self::current().is_some_and(|trace| trace.under.is_some())
    }

    /// This node has done what it had to for the request that is worked on.
    pub fn has_ended(
        name: &'static str,
        keyspace: impl FnOnce() -> String,
        took: Duration,
        failed: Option<&'static str>,
    ) {
        if spans::is_on()
            && let Some(Self { id: trace, span: id, under: Some(under), flags }) = Self::current()
        {
            let keyspace = keyspace();
            spans::tell(Span { trace, id, under, flags, name, keyspace, took, failed });
        }
    }

    /// Has done what this node has to for its request: each line that is logged meanwhile names it, and so does each
    /// call to another node.
    pub fn begin<T>(
        self,
        work: Pin<Box<impl Future<Output = T> + ?Sized>>,
    ) -> impl Future<Output = T> {
        let own = match spans::is_on() && self.flags & SAMPLED != 0 {
            true => Self { span: clock::random_u64().max(1), under: Some(self.span), ..self },
            false => self,
        };
        own.follow(work)
    }

    fn follow<T>(
        self,
        work: Pin<Box<impl Future<Output = T> + ?Sized>>,
    ) -> impl Future<Output = T> {
        // Of no other: a task would be in its maker's too, and its lines would name the trace twice.
        let trace = format_args!("{:032x}", self.id);
        let span = tracing::error_span!(parent: None, "request", %trace);
        CURRENT.scope(self, work.instrument(span))
    }
}

/// Starts a task. What it does is for the same request as what is done here, if that has a trace.
pub fn spawn<T: Send + 'static>(
    on: &Handle,
    work: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    match Trace::current() {
        None => on.spawn(work),
        Some(trace) => on.spawn(trace.follow(Box::pin(work) as BoxFuture<'static, T>)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trace_is_read_as_the_standard_has_it() {
        let of = |text: &str| {
            let header = ("traceparent".parse().unwrap(), text.parse().unwrap());
            Trace::of(&HeaderMap::from_iter([header]))
        };
        let (trace, parent) = ("4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7");
        let id = 0x4bf9_2f35_77b3_4da6_a3ce_929d_0e0e_4736;
        let known = Some(Trace { id, span: 0x00f0_67aa_0ba9_02b7, under: None, flags: 1 });
        assert_eq!(of(&format!("00-{trace}-{parent}-01")), known);
        assert_eq!(of(&format!("01-{trace}-{parent}-01-more")), known);
        for wrong in [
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
            assert_eq!(of(wrong), None, "{wrong}");
        }
        assert_eq!(Trace::of(&HeaderMap::new()), None);
    }
    #[tokio::test]
    async fn tasks_and_calls_of_a_request_have_its_trace_and_those_of_others_none() {
        let trace = Trace { id: 7 << 64 | 5, span: 3, under: None, flags: 1 };
        let told = || async { Trace::for_peer().map(|said| Trace::of_peer(&said)) };
        let in_a_task = || async move { spawn(&Handle::current(), told()).await.unwrap() };
        assert_eq!(trace.begin(Box::pin(in_a_task())).await, Some(trace));
        assert_eq!(in_a_task().await, None);
    }
}
