//! The HTTP client for S3 and the credential providers.
//!
//! It is separate from the client that connects to kvd nodes, so that cluster credentials can never
//! be sent to the storage service.

use super::error::{RequestError, config_error};
use crate::error::Failure;
use bytes::Bytes;
use http_body_util::{BodyExt, Limited};
use hyper::{Request, Response, StatusCode};
use object_store::ClientOptions;
use object_store::client::{HttpClient, HttpConnector, HttpError, HttpRequest};
use std::error::Error;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::time::Duration;
use tokio_rustls::rustls::RootCertStore;

/// Maximum size of a response body.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// Maximum number of attempts to reach a server that has never responded. Its address is probably
/// wrong, so the user should not have to wait for the full retry period.
const FIRST_CONTACT_ATTEMPTS_MAX: u32 = 5;

/// Hands a prepared client to `object_store`.
#[derive(Debug)]
pub(super) struct Connector(pub HttpClient);

impl HttpConnector for Connector {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(self.0.clone())
    }
}

#[derive(Debug)]
pub(super) struct Transport {
    client: reqwest::Client,
    timeout: Duration,
    has_responded: AtomicBool,
    attempts: AtomicU32,
}

impl Transport {
    pub(super) fn new(
        roots: &RootCertStore,
        timeout: Duration,
        allows_proxy: bool,
    ) -> Result<Self, Failure> {
        let mut tls = proto::tls::client_config(roots.clone(), None).map_err(Failure::internal)?;
        tls.alpn_protocols = vec![b"http/1.1".to_vec()];
        let builder = reqwest::Client::builder()
            .tls_backend_preconfigured(tls)
            .connect_timeout(timeout)
            // A redirected request needs a new signature.
            .redirect(reqwest::redirect::Policy::none());
        let client = if allows_proxy { builder } else { builder.no_proxy() }.build();
        let client = client
            .map_err(|error| config_error("cannot create the S3 client", error.to_string()))?;
        Ok(Self { client, timeout, has_responded: false.into(), attempts: 0.into() })
    }

    /// Sends a request and reads the whole response, so that a truncated body can be retried like
    /// any other failure. `transfer_time` extends the timeout.
    pub(super) async fn send(
        &self,
        request: Request<Bytes>,
        transfer_time: Duration,
    ) -> Result<Response<Bytes>, RequestError> {
        self.attempts.fetch_add(1, Relaxed);
        let timeout = self.timeout + transfer_time;
        match tokio::time::timeout(timeout, self.exchange(request)).await {
            Ok(outcome) => {
                outcome.map_err(|error| RequestError::from_chain(&*error, RequestError::Transport))
            }
            Err(_) => Err(RequestError::Transport(format!(
                "no response within {}",
                proto::duration::format(timeout)
            ))),
        }
    }

    pub(super) fn should_retry(&self, error: &RequestError) -> bool {
        error.is_transient()
            && !matches!(error, RequestError::Rejected { status: StatusCode::NOT_IMPLEMENTED, .. })
            && (self.has_responded.load(Relaxed)
                || self.attempts.load(Relaxed) < FIRST_CONTACT_ATTEMPTS_MAX)
    }

    async fn exchange(
        &self,
        request: Request<Bytes>,
    ) -> Result<Response<Bytes>, Box<dyn Error + Send + Sync>> {
        let response = self.client.execute(request.try_into()?).await;
        // The URL can contain a web identity token.
        let response = response.map_err(reqwest::Error::without_url)?;
        self.has_responded.store(true, Relaxed);
        let (head, body) = Response::<reqwest::Body>::from(response).into_parts();
        let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await?.to_bytes();
        Ok(Response::from_parts(head, body))
    }
}

/// Collects the body of a request that `object_store` has built.
pub(super) async fn buffer_request(request: HttpRequest) -> Result<Request<Bytes>, HttpError> {
    let (mut head, body) = request.into_parts();
    let body = body.collect().await?.to_bytes();
    if [hyper::Method::PUT, hyper::Method::POST].contains(&head.method) {
        // Servers require this header even if the body is empty.
        head.headers.insert(hyper::header::CONTENT_LENGTH, body.len().into());
    }
    Ok(Request::from_parts(head, body))
}
