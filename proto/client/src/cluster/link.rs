//! A connection to one node, and the detection of a node that has stopped responding.

use crate::retry::{Fault, classify};
use proto::bearer::TokenSource;
use proto::channel::Channel;
use proto::client::{Client, Unreachable};
use proto::dial::{Dial, DialError};
use proto::v1::LocateRequest;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;
use tonic::transport::Endpoint;

/// The time after which an unused connection may be evicted. It is also verified before its next
/// use, because it may have broken unnoticed.
pub(super) const IDLE_AFTER: Duration = Duration::from_secs(10);

/// Maximum number of unary calls in flight per connection, which is a node's limit on streams.
const CALLS_MAX: usize = 128;

/// Maximum number of watches per connection. A node allows 128 streams.
const STREAMS_MAX: usize = 100;

/// The interval between the pings that detect a frozen node during a watch, and their timeout.
const STREAM_PING_INTERVAL: Duration = Duration::from_secs(3);

/// A connection for watches. Each reference counts as one stream.
pub(super) type StreamChannel = Arc<Channel>;

/// The settings for opening connections.
#[derive(Clone, Debug)]
pub struct Dialer {
    /// The TLS configuration and source address.
    pub dial: Dial,
    /// The token that is sent with every request.
    pub token: Option<TokenSource>,
    /// The time limit for each connection attempt.
    pub timeout: Duration,
}

/// A connection that concurrent calls share.
#[derive(Debug)]
pub struct Link {
    client: Client,
    /// Whether the node was selected as a replica rather than as a seed.
    is_routed: bool,
    opened_at: Instant,
    /// The time of the last response, in milliseconds since `opened_at`.
    responded_ms: AtomicU64,
    /// The client's number of disconnects when the node's cluster was last verified.
    verified_disconnects: AtomicU64,
    is_failed: AtomicBool,
    /// Whether the node failed a probe. The lock is held while a probe is in flight.
    is_frozen: tokio::sync::Mutex<bool>,
    stream_channels: tokio::sync::Mutex<Vec<Weak<Channel>>>,
    /// One permit for each unary call in flight.
    pub(super) permits: Semaphore,
}

impl Dialer {
    /// Connects to the first of `endpoints` that responds and that `accept` accepts.
    pub(super) async fn connect<R: Future<Output = Result<(), DialError>>>(
        &self,
        endpoints: &[String],
        accept: impl Fn(Client) -> R,
    ) -> Result<Client, Unreachable> {
        let token = self.token.as_ref();
        Client::connect_with_token(&self.dial, token, endpoints, self.timeout, accept).await
    }
}

impl Link {
    pub(super) fn new(client: Client, is_routed: bool) -> Arc<Self> {
        Arc::new(Self {
            verified_disconnects: AtomicU64::new(client.disconnects()),
            client,
            is_routed,
            opened_at: Instant::now(),
            responded_ms: AtomicU64::new(0),
            is_failed: AtomicBool::new(false),
            is_frozen: tokio::sync::Mutex::new(false),
            stream_channels: tokio::sync::Mutex::default(),
            permits: Semaphore::new(CALLS_MAX),
        })
    }

    /// Returns the gRPC client of this connection.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Returns the node's `host:port`.
    pub fn endpoint(&self) -> &str {
        self.client.endpoint()
    }

    /// Makes later calls avoid this connection. Calls in flight are not affected.
    pub fn mark_failed(&self) {
        self.is_failed.store(true, Relaxed);
    }

    /// Records that the node has responded to a request.
    pub fn record_response(&self) {
        self.responded_ms.store(self.age().as_millis() as u64, Relaxed);
    }

    /// Records that the node has confirmed its cluster.
    pub(super) fn record_verification(&self) {
        self.verified_disconnects.store(self.client.disconnects(), Relaxed);
        self.record_response();
    }

    /// Returns whether the connection can be used without verifying the node's cluster again. The
    /// transport reconnects silently, and the address may have been reassigned in the meantime.
    pub(super) fn is_verified(&self) -> bool {
        self.idle_time() < IDLE_AFTER
            && self.client.disconnects() == self.verified_disconnects.load(Relaxed)
    }

    pub(super) fn is_routed(&self) -> bool {
        self.is_routed
    }

    pub(super) fn is_failed(&self) -> bool {
        self.is_failed.load(Relaxed)
    }

    /// Returns whether the node last reported that it is sick.
    pub(super) fn is_sick(&self) -> bool {
        self.client.avoid_percent() > 0
    }

    /// Decides whether one call should prefer another node.
    pub(super) fn should_avoid(&self) -> bool {
        self.is_sick() && crate::random::number() % 100 < self.client.avoid_percent().into()
    }

    pub(super) fn age(&self) -> Duration {
        self.opened_at.elapsed()
    }

    /// Returns the time since the node's last response.
    pub(super) fn idle_time(&self) -> Duration {
        self.age().saturating_sub(Duration::from_millis(self.responded_ms.load(Relaxed)))
    }

    /// Returns a connection to the same node that is below its stream limit. Watches have their
    /// own connections, so that they cannot use up the streams that requests need.
    pub(super) async fn stream_channel(&self, dialer: &Dialer) -> Result<StreamChannel, Status> {
        let mut channels = self.stream_channels.lock().await;
        channels.retain(|channel| channel.strong_count() > 0);
        let open =
            channels.iter().filter(|it| it.strong_count() < STREAMS_MAX).find_map(Weak::upgrade);
        if let Some(channel) = open {
            return Ok(channel);
        }
        let tune = |endpoint: Endpoint| {
            let endpoint = endpoint.http2_keep_alive_interval(STREAM_PING_INTERVAL);
            endpoint.keep_alive_timeout(STREAM_PING_INTERVAL)
        };
        let channel = dialer.dial.channel(self.endpoint(), dialer.timeout, tune).await;
        let failed = |error| Status::unavailable(format!("{} {error}", self.endpoint()));
        let channel = Arc::new(channel.map_err(failed)?);
        channels.push(Arc::downgrade(&channel));
        Ok(channel)
    }

    /// Completes, and marks the connection as failed, if the node is silent for `interval` and then
    /// does not respond to a probe within `interval`. The probe shares the connection with the
    /// requests, so a saturated connection can also fail it.
    pub(crate) async fn wait_until_frozen(&self, interval: Duration) {
        loop {
            sleep(interval).await;
            let mut is_frozen = self.is_frozen.lock().await;
            if !*is_frozen && self.idle_time() >= interval {
                // A rejection is a response too, so the request does not have to be valid.
                match timeout(interval, self.client.call(LocateRequest::default(), None)).await {
                    Ok(Err(status)) if classify(&status).0 == Fault::Lost => {}
                    Ok(_) => self.record_response(),
                    Err(_) => {}
                }
                *is_frozen = self.idle_time() >= interval;
            }
            if *is_frozen {
                return self.mark_failed();
            }
        }
    }
}
