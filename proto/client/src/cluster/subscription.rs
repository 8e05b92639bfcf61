//! A watch stream that resumes on another node.

use super::link::{Dialer, Link, StreamChannel};
use super::{Attempt, Call, CallError, Cluster};
use crate::retry::{Fault, RetryPolicy, backoff, classify};
use crate::ring::Route;
use futures_util::FutureExt;
use proto::v1::watch_client::WatchClient;
use proto::v1::{WatchReply, WatchRequest};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tonic::{Status, Streaming};

/// A stream that ends sooner than this counts as a failure, and increases the backoff.
const STREAM_AGE_MIN: Duration = Duration::from_secs(1);

/// The replies of a watch, across any number of connections.
pub struct Subscription {
    cluster: Cluster,
    /// The request, with the cursor of the last reply.
    request: WatchRequest,
    timeout: Duration,
    stream: Option<OpenStream>,
    failures: u32,
}

struct OpenStream {
    replies: Streaming<WatchReply>,
    link: Arc<Link>,
    opened_at: Instant,
    /// Counts this stream toward the connection's limit.
    _channel: StreamChannel,
}

impl Subscription {
    /// Creates a watch that starts with the first call to [`Self::next`]. `timeout` limits each
    /// attempt to start or resume it.
    pub fn new(cluster: Cluster, request: WatchRequest, timeout: Duration) -> Self {
        Self { cluster, request, timeout, stream: None, failures: 0 }
    }

    /// Waits for the next reply. No reply is lost if the future is dropped.
    ///
    /// # Errors
    ///
    /// Fails if no node accepts the watch. A later call tries again from the same position.
    pub async fn next(&mut self) -> Result<WatchReply, CallError> {
        let reply = match self.receive().await {
            Some(reply) => reply,
            None => self.open().await?,
        };
        self.request.cursor = reply.cursor.clone();
        Ok(reply)
    }

    async fn receive(&mut self) -> Option<WatchReply> {
        let stream = self.stream.as_mut()?;
        match stream.replies.message().await {
            Ok(Some(reply)) => return Some(reply),
            Err(status) if matches!(classify(&status).0, Fault::Lost | Fault::Rejecting(_)) => {
                stream.link.mark_failed();
            }
            // If the error is permanent, the attempt to resume reports it.
            _ => {}
        }
        if stream.opened_at.elapsed() >= STREAM_AGE_MIN {
            self.failures = 0;
        }
        self.stream = None;
        None
    }

    async fn open(&mut self) -> Result<WatchReply, CallError> {
        tokio::time::sleep(backoff(self.failures, crate::random::number())).await;
        self.failures = self.failures.saturating_add(1);
        let (cluster, request) = (&self.cluster, &self.request);
        let key = if request.key.is_empty() { &request.prefix } else { &request.key };
        let route = Route::Key { keyspace: &request.keyspace, key };
        let start = |link: &Arc<Link>, _: &Attempt| {
            let mut request = request.clone();
            cluster.enforce_region(&mut request);
            open_stream(Arc::clone(link), cluster.config().dialer.clone(), request).boxed()
        };
        let call = Call { route, policy: RetryPolicy::Read, timeout: self.timeout };
        let (stream, first) = cluster.run(call, &start).await?;
        self.stream = Some(stream);
        Ok(first)
    }
}

/// Starts a watch on one node, and waits for its first reply, which the node sends immediately.
async fn open_stream(
    link: Arc<Link>,
    dialer: Dialer,
    request: WatchRequest,
) -> Result<(OpenStream, WatchReply), Status> {
    let channel = link.stream_channel(&dialer).await?;
    let mut client =
        WatchClient::new((*channel).clone()).max_decoding_message_size(proto::MESSAGE_BYTES_MAX);
    let mut replies = client.watch(link.client().request(request)).await?.into_inner();
    let first = replies.message().await?;
    let first = first.ok_or_else(|| Status::unavailable("the watch ended without a reply"))?;
    Ok((OpenStream { replies, link, opened_at: Instant::now(), _channel: channel }, first))
}
