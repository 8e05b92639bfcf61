//! An HTTP/1.1 client that keeps one connection open.

use crate::config::Settings;
use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HOST};
use hyper::{HeaderMap, Method, Request, StatusCode};
use hyper_util::rt::TokioIo;
use proto::MESSAGE_BYTES_MAX;
use proto::bearer::{TokenSource, check_transport};
use proto::tls::{ClientFiles, certificates, client_config, key_for, roots};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::pki_types::ServerName;

/// A short error description that is displayed after the node's address.
type ErrorText = String;

type Sender = SendRequest<Full<Bytes>>;

/// Settings for opening HTTP/1.1 connections.
#[derive(Clone)]
pub(crate) struct HttpDialer {
    tls: Option<Arc<ClientConfig>>,
    token: Option<TokenSource>,
    timeout: Duration,
}

/// A persistent HTTP/1.1 connection to one node.
pub(crate) struct Connection {
    sender: Sender,
    address: String,
    token: Option<TokenSource>,
}

/// An HTTP response whose body has been read into memory.
pub(crate) struct HttpResponse {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub body: Bytes,
}

impl HttpDialer {
    pub(crate) fn new(settings: &Settings) -> Result<Self, ErrorText> {
        let tls =
            settings.tls.as_ref().map(|_| build_tls_config(&settings.tls_files)).transpose()?;
        Ok(Self { tls, token: settings.token.clone(), timeout: settings.connect_timeout })
    }

    /// Returns the timeout for connecting and for requests that are not part of a benchmark
    /// workload.
    pub(crate) fn timeout(&self) -> Duration {
        self.timeout
    }

    pub(crate) async fn connect(&self, address: &str) -> Result<Connection, ErrorText> {
        if self.token.is_some() {
            check_transport(address, self.tls.is_some())?;
        }
        let sender = tokio::time::timeout(self.timeout, self.establish(address))
            .await
            .map_err(|_| format!("did not respond within {} ms", self.timeout.as_millis()))??;
        Ok(Connection { sender, address: address.to_owned(), token: self.token.clone() })
    }

    async fn establish(&self, address: &str) -> Result<Sender, ErrorText> {
        let tcp = TcpStream::connect(address).await.map_err(|error| error.to_string())?;
        tcp.set_nodelay(true).map_err(|error| error.to_string())?;
        let Some(tls) = &self.tls else { return perform_http_handshake(tcp).await };
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
        let name = ServerName::try_from(host).map_err(|error| error.to_string())?;
        let secured = TlsConnector::from(Arc::clone(tls)).connect(name, tcp).await;
        perform_http_handshake(secured.map_err(|error| error.to_string())?).await
    }
}

impl Connection {
    pub(crate) async fn send(
        &mut self,
        method: Method,
        path: &str,
        headers: &[(&'static str, &str)],
        body: Bytes,
    ) -> Result<HttpResponse, ErrorText> {
        let mut request = Request::builder().method(method).uri(path).header(HOST, &self.address);
        if !body.is_empty() {
            request = request.header(CONTENT_TYPE, "application/octet-stream");
        }
        if let Some(token) = &self.token {
            request = request.header(AUTHORIZATION, token.current().to_header());
        }
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let request = request.body(Full::new(body)).map_err(|error| error.to_string())?;
        self.sender.ready().await.map_err(|error| error.to_string())?;
        let response =
            self.sender.send_request(request).await.map_err(|error| error.to_string())?;
        let (head, body) = response.into_parts();
        let body = Limited::new(body, MESSAGE_BYTES_MAX).collect().await;
        let body = body.map_err(|error| error.to_string())?.to_bytes();
        Ok(HttpResponse { status: head.status, headers: head.headers, body })
    }
}

async fn perform_http_handshake<S>(stream: S) -> Result<Sender, ErrorText>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let result = handshake(TokioIo::new(stream)).await;
    let (sender, connection) = result.map_err(|error| error.to_string())?;
    // The task ends when the sender is dropped. The next request reports any connection error.
    tokio::spawn(connection);
    Ok(sender)
}

/// Builds the TLS configuration for HTTP/1.1 from the same files that gRPC uses.
fn build_tls_config(files: &ClientFiles) -> Result<Arc<ClientConfig>, ErrorText> {
    let ca = files.ca.as_deref().ok_or("no CA certificate is configured")?;
    let trusted = roots(ca).map_err(|error| error.to_string())?;
    let own = match (&files.cert, &files.key) {
        (Some(cert), Some(key)) => {
            let chain = certificates(cert).map_err(|error| error.to_string())?;
            Some((chain, key_for(key, cert).map_err(|error| error.to_string())?))
        }
        _ => None,
    };
    let mut config = client_config(trusted, own)?;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}
