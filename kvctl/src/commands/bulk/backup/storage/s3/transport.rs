//! A blocking HTTP/1.1 client for one S3 endpoint, with a pool of idle connections.
//!
//! The client is separate from the one that connects to kvd nodes, so that cluster credentials can
//! never be sent to the storage service. It does not follow redirects.

use super::config::S3Config;
use crate::error::Failure;
use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::header::{HOST, HeaderValue};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use std::error::Error;
use std::path::Path;
use std::sync::{Arc, LazyLock, Mutex, PoisonError};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::runtime::{Builder, Runtime};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::RootCertStore;
use tokio_rustls::rustls::pki_types::ServerName;

/// Maximum size of a response body.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// Maximum number of idle connections.
const IDLE_MAX: usize = 16;

/// The runtime that drives the connections. The command's runtime is unsuitable, because Ctrl-C
/// shuts it down while blocking threads are still waiting for responses.
static RUNTIME: LazyLock<std::io::Result<Runtime>> =
    LazyLock::new(|| Builder::new_multi_thread().worker_threads(2).enable_all().build());

type Sender = SendRequest<Full<Bytes>>;
type TransportError = Box<dyn Error + Send + Sync>;

pub(super) struct Transport {
    /// The host, and the port unless it is the scheme's default.
    authority: String,
    host: String,
    port: u16,
    tls: Option<TlsConnector>,
    idle: Mutex<Vec<Sender>>,
}

impl Transport {
    pub(super) fn new(config: &S3Config) -> Result<Self, Failure> {
        let url = config.bucket.base_url();
        let tls = config.ca_bundle.as_deref().map(build_connector).transpose().map_err(|why| {
            Failure::usage("cannot load the CA bundle for the S3 endpoint")
                .why(why)
                .state("nothing was changed")
                .advice("set AWS_CA_BUNDLE to a PEM file with the certificate of the server's CA")
        })?;
        Ok(Self {
            authority: url.authority().to_owned(),
            host: url.host_str().unwrap_or_default().trim_matches(['[', ']']).to_owned(),
            port: url.port_or_known_default().unwrap_or_default(),
            tls,
            idle: Mutex::default(),
        })
    }

    pub(super) fn authority(&self) -> &str {
        &self.authority
    }

    /// Sends a request and reads the whole response. On failure, returns the root cause.
    pub(super) fn send(
        &self,
        request: Request<Full<Bytes>>,
        timeout: Duration,
    ) -> Result<Response<Bytes>, String> {
        let runtime = RUNTIME.as_ref().map_err(ToString::to_string)?;
        match runtime
            .block_on(async { tokio::time::timeout(timeout, self.exchange(request)).await })
        {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(error)) => {
                let causes = std::iter::successors(Some(&*error as &dyn Error), |&it| it.source());
                Err(causes.last().map(ToString::to_string).unwrap_or_default())
            }
            Err(_) => Err(format!("no response within {}", proto::duration::format(timeout))),
        }
    }

    async fn exchange(
        &self,
        mut request: Request<Full<Bytes>>,
    ) -> Result<Response<Bytes>, TransportError> {
        request.headers_mut().insert(HOST, HeaderValue::from_str(&self.authority)?);
        let mut sender = match self.take_idle() {
            Some(sender) => sender,
            None => self.connect().await?,
        };
        sender.ready().await?;
        let (head, body) = sender.send_request(request).await?.into_parts();
        let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await?.to_bytes();
        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        if idle.len() < IDLE_MAX {
            idle.push(sender);
        }
        Ok(Response::from_parts(head, body))
    }

    fn take_idle(&self) -> Option<Sender> {
        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        idle.retain(|sender| !sender.is_closed());
        idle.pop()
    }

    async fn connect(&self) -> Result<Sender, TransportError> {
        let tcp = TcpStream::connect((self.host.as_str(), self.port)).await?;
        tcp.set_nodelay(true)?;
        match &self.tls {
            Some(tls) => {
                start_http(tls.connect(ServerName::try_from(self.host.clone())?, tcp).await?).await
            }
            None => start_http(tcp).await,
        }
    }
}

async fn start_http(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
) -> Result<Sender, TransportError> {
    let (sender, connection) = handshake(TokioIo::new(stream)).await?;
    // The task ends when the sender is dropped. The next request reports any connection error.
    tokio::spawn(connection);
    Ok(sender)
}

fn build_connector(ca_bundle: &Path) -> Result<TlsConnector, String> {
    let certificates = proto::tls::certificates(ca_bundle).map_err(|error| error.to_string())?;
    let mut roots = RootCertStore::empty();
    // System bundles can contain old certificates that rustls rejects.
    roots.add_parsable_certificates(certificates);
    let mut config = proto::tls::client_config(roots, None)?;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(TlsConnector::from(Arc::new(config)))
}
