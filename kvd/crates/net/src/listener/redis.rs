//! The Redis port. Its connections share the main port's certificates and connection limits, and
//! always count as clients.

use super::session::{GuardedStream, Session};
use super::{ACCEPTED_MAX, ConnectionSource, EstablishedConnection, Listener, Port, Stream};
use kvd_runtime::task;
use socket2::{SockRef, TcpKeepalive};
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

/// The reply to a Redis client that connects to a TLS port in plaintext.
pub(super) const TLS_REQUIRED: &[u8] =
    b"-ERR this port requires TLS: use a rediss:// URL, with the CA that signed its certificate\r\n";

/// The reply to a client that exceeds a connection limit. Client libraries recognize Redis's wording.
pub(super) const TOO_MANY_CLIENTS: &[u8] = b"-ERR max number of clients reached\r\n";

/// The idle time after which TCP starts to probe a client, as in Redis.
const KEEPALIVE_TIME: Duration = Duration::from_secs(300);

/// Enables TCP keepalives. Without an idle timeout, nothing else detects that a client's host has failed.
pub(super) fn enable_keepalive(stream: &tokio::net::TcpStream) -> std::io::Result<()> {
    SockRef::from(stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE_TIME))
}

/// An accepted connection on the Redis port.
pub struct RedisConnection {
    /// The stream, which fails once one of the session's timeouts expires.
    pub stream: GuardedStream<Stream>,
    /// The client's identity and timeouts.
    pub session: Arc<Session>,
}

impl From<EstablishedConnection> for RedisConnection {
    fn from(EstablishedConnection { stream, session, slot, .. }: EstablishedConnection) -> Self {
        session.mark_as_redis();
        let stream = GuardedStream::from_parts(stream, None, Arc::clone(&session), Box::new(slot));
        Self { stream, session }
    }
}

impl Listener {
    /// Starts accepting Redis connections, until the returned receiver is dropped.
    pub fn start_redis(
        self: &Arc<Self>,
        source: ConnectionSource,
        client_threads: Handle,
    ) -> mpsc::Receiver<RedisConnection> {
        let (sender, accepted) = mpsc::channel(ACCEPTED_MAX);
        let (this, port) = (Arc::clone(self), Port::Redis(sender.clone()));
        task::spawn(async move {
            tokio::select! {
                () = this.accept(source, &port, &client_threads) => {}
                () = sender.closed() => {}
            }
        });
        accepted
    }
}
