//! A gRPC client that connects to the first reachable node in a list of endpoints.

use crate::MESSAGE_BYTES_MAX;
use crate::bearer::{TokenSource, check_transport};
use crate::channel::Channel;
use crate::dial::{Dial, DialError};
use crate::rpc::{self, Rpc};
use crate::tls::TlsProblem;
use crate::v1::admin_client::AdminClient;
use crate::v1::kv_client::KvClient;
use crate::window::{ClockSample, NOT_AFTER_HEADER};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt, TryFutureExt};
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tonic::Status;
use tonic::metadata::{Ascii, MetadataMap, MetadataValue};
use tonic::transport::Endpoint;

pub use crate::error::root_cause;

/// The time to wait for a pending connection attempt before also trying the next endpoint.
const ATTEMPT_DELAY: Duration = Duration::from_millis(200);

/// A connection to one node.
#[derive(Clone, Debug)]
pub struct Client {
    channel: Channel,
    endpoint: String,
    token: Option<TokenSource>,
    reports: Arc<rpc::NodeReports>,
    disconnects: Arc<AtomicU64>,
}

/// The error returned when no endpoint is reachable. It lists each endpoint with its connection
/// error, in the order in which the endpoints were given.
#[derive(Clone, Debug, Default, thiserror::Error)]
#[error("no node reachable: {}", .tried.iter().map(|(at, why)| format!("{at} {why}")).collect::<Vec<_>>().join(", "))]
pub struct Unreachable {
    /// Each endpoint and the reason why connecting to it failed.
    pub tried: Vec<(String, String)>,
    /// The cause if every endpoint failed with a TLS error.
    pub tls: Option<TlsProblem>,
}

impl Client {
    /// Connects to the first of `endpoints` (`host:port`) that responds.
    ///
    /// The endpoints are tried in order, and the attempts may overlap. Each attempt starts as soon
    /// as the previous one has failed or has been pending for 200 ms, so an unresponsive endpoint
    /// delays the connection by at most 200 ms. `timeout` applies to each attempt separately.
    pub async fn connect(endpoints: &[String], timeout: Duration) -> Result<Self, Unreachable> {
        Self::connect_by(&Dial::default(), endpoints, timeout).await
    }

    /// Connects like [`Self::connect`], using the TLS settings and source address in `dial`.
    pub async fn connect_by(
        dial: &Dial,
        endpoints: &[String],
        timeout: Duration,
    ) -> Result<Self, Unreachable> {
        let any = |_| std::future::ready(Ok(()));
        Self::connect_where(dial, endpoints, timeout, any).await
    }

    /// Connects like [`Self::connect_by`], but passes each connected client to the `accept`
    /// callback and skips the endpoint if the callback returns an error. If no endpoint is
    /// accepted, the returned error includes both the connection errors and the callback's errors.
    pub async fn connect_where<F, R>(
        dial: &Dial,
        endpoints: &[String],
        timeout: Duration,
        accept: F,
    ) -> Result<Self, Unreachable>
    where
        F: Fn(Self) -> R,
        R: Future<Output = Result<(), DialError>>,
    {
        Self::connect_with_token(dial, None, endpoints, timeout, accept).await
    }

    /// Connects like [`Self::connect_where`], and authenticates with `token`. An endpoint is skipped
    /// if the token would be sent to a non-loopback address without TLS.
    ///
    /// [`Self::call`] and [`Self::send`] attach the token automatically. For the generated clients,
    /// wrap each message with [`Self::request`].
    pub async fn connect_with_token<F, R>(
        dial: &Dial,
        token: Option<&TokenSource>,
        endpoints: &[String],
        timeout: Duration,
        accept: F,
    ) -> Result<Self, Unreachable>
    where
        F: Fn(Self) -> R,
        R: Future<Output = Result<(), DialError>>,
    {
        let accept = &accept;
        let begin = |index: usize| {
            let endpoint = endpoints[index].clone();
            async move {
                if token.is_some() {
                    check_transport(&endpoint, dial.tls.is_some())
                        .map_err(|why| DialError::new_tls(TlsProblem::TlsRequired, why))?;
                }
                let disconnects = Arc::<AtomicU64>::default();
                let channel = dial
                    .counting_channel(
                        &endpoint,
                        timeout,
                        enable_keepalive,
                        Arc::clone(&disconnects),
                    )
                    .await?;
                let token = token.cloned();
                let client =
                    Self { channel, endpoint, token, reports: Arc::default(), disconnects };
                accept(client.clone()).await.map(|()| client)
            }
        };
        let failed = match race_connections(endpoints.len(), begin).await {
            Ok(client) => return Ok(client),
            Err(failed) => failed,
        };
        // `None` is the minimum if any error is not a TLS error.
        let tls = failed.iter().map(|refused| refused.tls).min().flatten();
        let tried = endpoints.iter().cloned().zip(failed.into_iter().map(|refused| refused.why));
        Err(Unreachable { tried: tried.collect(), tls })
    }

    /// Returns the endpoint that this client is connected to.
    pub fn endpoint(&self) -> &str {
        &self.endpoint
    }

    /// Returns how often the connection has closed. The client reconnects silently, and the endpoint
    /// may then lead to another node.
    pub fn disconnects(&self) -> u64 {
        self.disconnects.load(Ordering::Relaxed)
    }

    /// Makes a unary call. `timeout` is passed to the server as the call's deadline.
    pub fn call<R: Rpc>(
        &self,
        request: R,
        timeout: Option<Duration>,
    ) -> impl Future<Output = Result<R::Reply, Status>> + Send + use<R> {
        let reply = self.send(Box::new(request), timeout);
        async move { R::decode_reply(reply.await?) }
    }

    /// Makes a unary call like [`Self::call`], but takes a type-erased request and returns the
    /// reply without decoding it.
    pub fn send(
        &self,
        request: Box<dyn rpc::Request>,
        timeout: Option<Duration>,
    ) -> BoxFuture<'static, Result<Bytes, Status>> {
        self.send_in_window(request, timeout, None)
    }

    /// Makes a call like [`Self::send`], with the end of its [write window](crate::window).
    pub fn send_in_window(
        &self,
        request: Box<dyn rpc::Request>,
        timeout: Option<Duration>,
        not_after_ms: Option<u64>,
    ) -> BoxFuture<'static, Result<Bytes, Status>> {
        let mut metadata = self.metadata();
        if let Some(ms) = not_after_ms {
            metadata.insert(NOT_AFTER_HEADER, MetadataValue::<Ascii>::from(ms));
        }
        rpc::send(self.channel.clone(), Arc::clone(&self.reports), metadata, request, timeout)
    }

    /// Returns the node's clock, if a response to [`Self::call`] or [`Self::send`] has reported it.
    pub fn clock(&self) -> Option<ClockSample> {
        self.reports.clock.sample()
    }

    /// Returns the protocol level that the node last reported in response to an admin call, or 0.
    pub fn protocol_level(&self) -> u32 {
        self.reports.protocol_level.load(Ordering::Relaxed)
    }

    /// Returns the percentage of requests that should prefer other nodes, according to the last response
    /// to [`Self::call`] or [`Self::send`]. It is 0 unless the node is sick.
    pub fn avoid_percent(&self) -> u8 {
        self.reports.avoid_percent.load(Ordering::Relaxed)
    }

    /// Wraps `message` in a request for [`Self::kv`] or [`Self::admin`]. The request carries this
    /// client's token, if it has one.
    pub fn request<T>(&self, message: T) -> tonic::Request<T> {
        tonic::Request::from_parts(self.metadata(), tonic::Extensions::new(), message)
    }

    fn metadata(&self) -> MetadataMap {
        let mut metadata = MetadataMap::new();
        if let Some(token) = &self.token {
            metadata.insert("authorization", token.current().to_metadata());
        }
        metadata
    }

    /// Returns a client for the key-value service.
    pub fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel.clone())
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// Returns a client for the admin service.
    pub fn admin(&self) -> AdminClient<Channel> {
        AdminClient::new(self.channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }
}

/// Calls `connect` for the indexes below `count`, with the overlap that [`Client::connect`] describes.
/// Returns the first success, or all errors in index order.
pub async fn race_connections<T, E, F: Future<Output = Result<T, E>>>(
    count: usize,
    connect: impl Fn(usize) -> F,
) -> Result<T, Vec<E>> {
    let mut waiting = 0..count;
    let mut racing = FuturesUnordered::new();
    let mut failed = Vec::new();
    loop {
        match waiting.next() {
            Some(index) => racing.push(connect(index).map_err(move |error| (index, error))),
            None if racing.is_empty() => break,
            None => {}
        }
        let outcome = tokio::select! {
            outcome = racing.next() => outcome,
            () = tokio::time::sleep(ATTEMPT_DELAY), if !waiting.is_empty() => None,
        };
        match outcome {
            Some(Ok(connection)) => return Ok(connection),
            Some(Err(failure)) => failed.push(failure),
            None => {}
        }
    }
    failed.sort_unstable_by_key(|(index, _)| *index);
    Err(failed.into_iter().map(|(_, error)| error).collect())
}

fn enable_keepalive(endpoint: Endpoint) -> Endpoint {
    // Without a keepalive a half-open connection would hang until the request's deadline.
    endpoint
        .http2_keep_alive_interval(Duration::from_secs(10))
        .keep_alive_timeout(Duration::from_secs(5))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Instant;
    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpListener;

    /// An empty HTTP/2 SETTINGS frame, as sent by a server at the start of a connection.
    const SETTINGS: &[u8] = &[0, 0, 0, 4, 0, 0, 0, 0, 0];

    /// Starts a test listener and returns its address. If `sends_settings` is set, the listener
    /// sends an HTTP/2 SETTINGS frame on each accepted connection.
    async fn start_listener(sends_settings: bool) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move {
            let mut taken = Vec::new();
            while let Ok((mut stream, _)) = listener.accept().await {
                if sends_settings {
                    let _ = stream.write_all(SETTINGS).await;
                }
                taken.push(stream);
            }
        });
        address
    }

    #[tokio::test]
    async fn unreachable_endpoints_do_not_block_connecting() {
        let (silent, good) = (start_listener(false).await, start_listener(true).await);
        let refusing = tokio::net::TcpSocket::new_v4().unwrap();
        refusing.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let mut endpoints = vec![refusing.local_addr().unwrap().to_string(); 20];
        endpoints.extend([silent, good.clone()]);
        let start = Instant::now();
        let client = Client::connect(&endpoints, Duration::from_secs(30)).await.unwrap();
        assert_eq!(client.endpoint(), good);
        assert!(start.elapsed() < Duration::from_secs(3), "{:?}", start.elapsed());
    }

    #[tokio::test]
    async fn requests_carry_the_token_but_debug_output_does_not() {
        let token = TokenSource::from(crate::bearer::BearerToken::from_random_bytes(&[0xab; 32]));
        let (dial, endpoints) = (Dial::default(), [start_listener(true).await]);
        let (timeout, any) = (Duration::from_secs(30), |_| std::future::ready(Ok(())));
        let client = Client::connect_with_token(&dial, Some(&token), &endpoints, timeout, any);
        let client = client.await.unwrap();
        let request = client.request(());
        assert_eq!(request.metadata().get("authorization"), Some(&token.current().to_metadata()));
        assert!(!format!("{client:?} {request:?}").contains("abab"));
    }

    #[tokio::test]
    async fn rejected_endpoint_is_skipped_and_reported() {
        let (rejected_endpoint, accepted_endpoint) =
            (start_listener(true).await, start_listener(true).await);
        let refuse = |refused: &str| {
            let refused = refused.to_owned();
            move |client: Client| {
                let taken = client.endpoint() != refused;
                let why = || DialError::from("is another's".to_owned());
                std::future::ready(taken.then_some(()).ok_or_else(why))
            }
        };
        let (dial, long) = (Dial::default(), Duration::from_secs(30));
        let both = [rejected_endpoint.clone(), accepted_endpoint.clone()];
        let client =
            Client::connect_where(&dial, &both, long, refuse(&rejected_endpoint)).await.unwrap();
        assert_eq!(client.endpoint(), accepted_endpoint);
        let none = Client::connect_where(&dial, &both[..1], long, refuse(&rejected_endpoint)).await;
        assert_eq!(none.unwrap_err().tried, [(rejected_endpoint, "is another's".to_owned())]);
    }
}
