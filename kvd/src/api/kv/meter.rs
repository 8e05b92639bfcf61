//! Measures a request for the node's traffic summaries.

use crate::api::caller::get_session;
use bytes::Bytes;
use http::Extensions;
use kvd_cluster::node::Node;
use kvd_core::placement::layout::NAME_BYTES_MAX;
use kvd_net::access::Credentials;
use kvd_net::access::token::PresentedToken;
use kvd_net::errors::Failure;
use kvd_net::listener::flows::Flow;
use kvd_net::listener::session::Session;
use kvd_net::listener::slow::{Participants, RequestSummary};
use kvd_net::listener::trace::Trace;
use kvd_net::stats::traffic::{Counts, FinishedRequest, Sender, SizedKey};
use kvd_runtime::clock;
use proto::v1::{ErrorCode, Sibling, SlowRequest};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use tokio::time::Instant;

/// A request in flight. It is recorded when the meter is dropped, so cancelled requests count too.
pub(super) struct RequestMeter<'a> {
    node: &'a Node,
    pub(super) summary: RequestSummary,
    session: Option<Arc<Session>>,
    token: Option<PresentedToken>,
    trace: Option<Trace>,
    started_at: Instant,
    /// `None` until the request has ended.
    outcome: Option<Result<(), ErrorCode>>,
    pub(super) counts: Counts,
    /// The keyspaces of a batch that differ from the one in `summary`, by position.
    pub(super) other_keyspaces: BTreeMap<u64, String>,
    largest: Option<SizedKey>,
}

impl<'a> RequestMeter<'a> {
    pub(super) fn start(node: &'a Node, extensions: &Extensions, summary: RequestSummary) -> Self {
        Self {
            node,
            summary,
            session: get_session(extensions).cloned(),
            token: extensions.get().copied(),
            trace: extensions.get().copied(),
            started_at: clock::now(),
            outcome: None,
            counts: Counts { requests: 1, ..Counts::default() },
            other_keyspaces: BTreeMap::new(),
            largest: None,
        }
    }

    /// Runs `work` in the request's trace context, if there is one, and logs the request if it is slow.
    pub(super) async fn run<T>(
        &mut self,
        work: impl Future<Output = Result<T, Failure>>,
        get_participants: impl Fn(&T) -> Participants<'_>,
    ) -> Result<T, Failure> {
        let work = self.node.admission.slow.track(
            &self.summary,
            || self.node.name(),
            work,
            get_participants,
        );
        let outcome = match self.trace {
            None => work.await,
            // Boxed so that it does not enlarge the futures of untraced requests.
            Some(trace) => trace.run_traced(Box::pin(work)).await,
        };
        self.outcome = Some(outcome.as_ref().map(drop).map_err(|failure| failure.code()));
        outcome
    }

    pub(super) fn count_written(&mut self, keyspace: &str, key: &Bytes, value: &[u8]) {
        self.counts.bytes_in += value.len() as u64;
        // A key of another keyspace in the same batch would be shown to the wrong readers.
        if keyspace == self.summary.keyspace {
            self.track_size(key, value.len() as u64);
        }
    }

    pub(super) fn count_read(&mut self, key: &Bytes, siblings: &[Sibling]) {
        let bytes = siblings.iter().map(|it| it.value.len() as u64).sum();
        self.counts.bytes_out += bytes;
        self.track_size(key, bytes);
    }

    /// Counts the failure of the requests with these positions in the batch.
    pub(super) fn count_failures(&mut self, code: ErrorCode, positions: Range<u64>) {
        let mut requests = positions.end - positions.start;
        match code {
            ErrorCode::Overloaded => self.counts.throttled += requests,
            ErrorCode::KeyUnknown | ErrorCode::ConditionFailed => return,
            _ => self.counts.errors += requests,
        }

        let (node, cluster) = (self.node, self.node.cluster().ok());
        let count = |name: &str, requests| {
            // The name in a rejected request can be arbitrary text.
            let name = if name.is_empty() { "default" } else { name };
            let exists = cluster.iter().any(|cluster| cluster.layout.keyspace(name).is_some());
            node.stats.count_failures(if exists { name } else { "" }, code, requests);
        };
        for (_, keyspace) in self.other_keyspaces.range(positions) {
            count(keyspace, 1);
            requests -= 1;
        }
        if requests > 0 {
            count(&self.summary.keyspace, requests);
        }
    }

    fn track_size(&mut self, key: &Bytes, bytes: u64) {
        if bytes > self.largest.as_ref().map_or(0, |it| it.bytes)
            && key.len() <= proto::KEY_BYTES_MAX
        {
            self.largest = Some(SizedKey { key: key.clone(), bytes });
        }
    }
}

impl Drop for RequestMeter<'_> {
    fn drop(&mut self) {
        let error = match self.outcome {
            Some(Ok(())) => "",
            Some(Err(code)) => {
                self.count_failures(code, 0..self.counts.requests);
                proto::error::code_name(code)
            }
            None => {
                self.counts.errors = self.counts.requests;
                "CANCELLED"
            }
        };
        let (node, session, now) = (self.node, self.session.as_deref(), clock::now());
        let credentials =
            Credentials { certificate: session.and_then(Session::name), token: self.token };
        let sender = Sender { credentials, address: session.map(Session::ip) };
        let keyspace = match self.summary.keyspace.as_str() {
            "" => "default",
            name if name.len() > NAME_BYTES_MAX => "",
            name => name,
        };
        let request = FinishedRequest {
            sender,
            flow: Flow::new(&self.summary.keyspace, ()).keyspace,
            keyspace,
            counts: self.counts,
            largest: self.largest.as_ref().filter(|_| error.is_empty()),
        };
        node.stats.traffic.record(&request, now);
        let duration = now - self.started_at;
        if node.admission.slow.exceeds_threshold(duration) {
            node.stats.traffic.record_slow(SlowRequest {
                keyspace: keyspace.into(),
                key: self.summary.key.iter().copied().take(proto::KEY_BYTES_MAX).collect(),
                operation: self.summary.verb.into(),
                client: sender.name(&node.security.access.load()),
                node: node.name(),
                ago_ms: 0,
                duration_us: duration.as_micros() as u64,
                error: error.into(),
            });
        }
    }
}
