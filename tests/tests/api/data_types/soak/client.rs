//! A client that sends requests through nginx and classifies their outcomes.

use crate::api::data_types::fixture::{CheckedResponse, now_ms};
use crate::api::nginx::ATTEMPTS_HEADER;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tests::http::send_request;
use tests::random_bytes;

/// The delay before each request. The delay limits the request rate and is not used for
/// synchronization.
const THINK_TIME: Duration = Duration::from_millis(15);

pub(super) struct Client {
    address: String,
    until_ms: AtomicU64,
    statuses: Mutex<BTreeMap<u16, usize>>,
}

#[derive(Debug)]
pub(super) struct RequestRecord {
    pub(super) sent_ms: u64,
    pub(super) completed_ms: u64,
    /// The response, or `None` if the cluster was unavailable.
    pub(super) reply: Option<CheckedResponse>,
    /// Whether the request may have been applied by an attempt that received no definitive
    /// response. This is also true if nginx retried a put or delete, because the first attempt may
    /// have reached a node.
    pub(super) is_in_doubt: bool,
}

impl RequestRecord {
    pub(super) fn status(&self) -> Option<u16> {
        self.reply.as_ref().map(CheckedResponse::status)
    }
}

impl Client {
    pub(super) fn new(address: &str, until_ms: u64) -> Self {
        Self { address: address.into(), until_ms: until_ms.into(), statuses: Mutex::default() }
    }

    pub(super) fn is_stopped(&self) -> bool {
        now_ms() >= self.until_ms.load(Ordering::Relaxed)
    }

    pub(super) fn stop(&self) {
        self.until_ms.store(0, Ordering::Relaxed);
    }

    pub(super) fn status_counts(&self) -> BTreeMap<u16, usize> {
        self.statuses.lock().clone()
    }

    /// Sends a request without retrying it. `path` is relative to `/v1/kv/`.
    pub(super) fn send(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> RequestRecord {
        std::thread::sleep(THINK_TIME);
        let id = proto::format::hex(&random_bytes(16));
        let headers = [headers, &[("kvd-request-id", &id)]].concat();
        let (path, sent_ms) = (format!("/v1/kv/{path}"), now_ms());
        let answer = send_request(&self.address, method, &path, &headers, body.as_bytes());
        let answered_ms = now_ms();
        *self.statuses.lock().entry(answer.status).or_default() += 1;

        let sent_bytes = answer.header(ATTEMPTS_HEADER).split(", ");
        let mut failed: Vec<u64> = sent_bytes.map(|bytes| bytes.parse().unwrap()).collect();
        if answer.status != 502 {
            failed.pop(); // the attempt that produced this response
        }
        let is_in_doubt = answer.status == 504 || failed.iter().any(|bytes| *bytes > 0);
        let is_definite = !matches!(answer.status, 429 | 502 | 503 | 504);
        let response = CheckedResponse(answer).expect_small_headers();
        let reply = is_definite.then_some(response);
        RequestRecord { sent_ms, completed_ms: answered_ms, reply, is_in_doubt }
    }
}
