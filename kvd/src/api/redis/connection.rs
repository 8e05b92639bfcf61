//! Transfers the requests and replies of one Redis connection, within the client memory budget.

use super::backend::NodeBackend;
use super::failures::to_write_error;
use crate::api::daemon::Daemon;
use bytes::{Buf, BytesMut};
use kvd_cluster::node::clock_monitor;
use kvd_net::listener::memory::{BufferLease, ClientMemory};
use kvd_net::listener::redis::RedisConnection;
use kvd_net::listener::session::{Exemption, GuardedStream, Session};
use kvd_net::listener::{Stream, failures};
use kvd_redis::{Backend, ReplyBudget};
use kvd_runtime::panics;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{sleep, timeout};

/// The minimum free space in the input buffer before a read, in bytes.
const READ_BYTES_MIN: usize = 8 * 1024;

/// The size above which a buffer is freed once its contents have been processed, in bytes.
const KEPT_BYTES_MAX: usize = 32 * 1024;

/// The pause between commands that lets a connection close at its maximum age. Clients fail or
/// resend the commands that they have in flight when a connection closes.
const QUIET_PERIOD: Duration = Duration::from_millis(100);

/// The maximum time that a connection past its maximum age waits for such a pause.
const QUIET_WAIT_MAX: Duration = Duration::from_secs(10);

/// The maximum time for which a closing connection discards input.
const LINGER_MAX: Duration = Duration::from_secs(1);

/// The interval at which an idle connection checks whether its token has been revoked.
const REVOCATION_INTERVAL: Duration = Duration::from_secs(60);

/// The maximum input that is read ahead to find commands that can run concurrently, in bytes.
const READ_AHEAD_BYTES_MAX: usize = 256 * 1024;

/// While memory is short, a connection is closed if it sends less than [`SLOW_READER_BYTES_MIN`] of its
/// replies in this time.
const SLOW_READER_TIME_MAX: Duration = Duration::from_secs(2);
const SLOW_READER_BYTES_MIN: usize = 64 * 1024;

struct Connection {
    stream: GuardedStream<Stream>,
    client: Arc<Session>,
    session: kvd_redis::Session<NodeBackend>,
    input: BytesMut,
    output: BytesMut,
    request_lease: BufferLease,
    reply_lease: BufferLease,
    reply_budget: Arc<ReplyBudget>,
    /// The size of the replies that read no data, such as that of `ECHO`. They count as requests.
    unreserved_output_bytes: usize,
    /// The most data that the input buffer has held since it was allocated.
    input_peak: usize,
    /// Whether the client has closed its side of the connection.
    is_input_closed: bool,
    /// Whether the input exceeded the memory budget, so that no more of it may be read.
    is_over_budget: bool,
}

/// Serves a connection until either side closes it.
pub(super) async fn serve(
    daemon: Arc<Daemon>,
    memory: &Arc<ClientMemory>,
    reply_budget: Arc<ReplyBudget>,
    age: Option<Duration>,
    RedisConnection { stream, session: client }: RedisConnection,
) {
    let lease = || BufferLease::new(memory, client.ip());
    let backend = NodeBackend::new(Arc::clone(&daemon), Arc::clone(&client), lease());
    let mut connection = Connection {
        stream,
        session: kvd_redis::Session::new(
            Arc::clone(&daemon.redis),
            Arc::clone(&reply_budget),
            backend,
        ),
        input: BytesMut::new(),
        output: BytesMut::new(),
        request_lease: lease(),
        reply_lease: BufferLease::without_address(memory),
        reply_budget,
        unreserved_output_bytes: 0,
        input_peak: 0,
        is_input_closed: false,
        is_over_budget: false,
        client,
    };
    match connection.run(&daemon, age).await {
        Ok(()) => connection.close().await,
        Err(error) => tracing::trace!(%error, "Redis connection failed"),
    }
}

impl Connection {
    async fn run(&mut self, daemon: &Daemon, age: Option<Duration>) -> io::Result<()> {
        // A child token, because polling the shared one would take a lock that all connections contend for.
        let stop = daemon.node.stop.child_token();
        let exemption = if age.is_some() { Exemption::IdleTime } else { Exemption::IdleTimeAndAge };
        let age = age.unwrap_or(Duration::MAX);
        let mut revocation_timer = pin!(sleep(REVOCATION_INTERVAL));
        let (mut stopped, mut max_age_timer) = (pin!(stop.cancelled()), pin!(sleep(age)));
        let overdue_at = max_age_timer.deadline() + QUIET_WAIT_MAX.min(age / 2);
        loop {
            let mut has_replied = false;
            while !self.session.is_closed() && self.session.decode(&mut self.input) {
                // Commands such as `EXPIREAT` read the time before they reach the request path.
                clock_monitor::wait_until_checked(&daemon.node).await;
                self.execute().await;
                self.flush().await?;
                has_replied = true;
            }
            if self.is_over_budget && !self.session.is_closed() {
                let error = self.session.backend().reject_for_memory();
                self.session.close_with(error, &mut self.output);
                self.flush().await?;
            }
            let is_partial = !self.input.is_empty() || self.session.has_partial_request();
            let is_between_commands = !is_partial && !self.session.is_in_transaction();
            // After a drain error, closing the connection makes the client try another node.
            let is_drained = has_replied && !is_partial && daemon.node.admission.is_closed();
            if self.session.is_closed() || self.is_input_closed || is_drained {
                return Ok(());
            }
            if has_replied {
                self.client.record_activity();
                self.stream.restart_stall_timeout();
            }
            self.client.set_pending_bytes(is_partial.into());
            let is_authenticated = self.session.backend().check_authenticated().is_ok();
            self.client.set_exemption(if is_authenticated { exemption } else { Exemption::None });
            let is_past_max_age = max_age_timer.is_elapsed();
            if is_past_max_age && is_between_commands && kvd_runtime::clock::now() > overdue_at {
                return Ok(());
            }
            tokio::select! {
                biased;
                result = poll_fn(|context| self.poll_read_ahead(context)) => result?,
                () = &mut revocation_timer => revocation_timer.set(sleep(REVOCATION_INTERVAL)),
                () = &mut stopped => return Ok(()),
                () = &mut max_age_timer, if !is_past_max_age => {}
                () = async { sleep(QUIET_PERIOD).await }, if is_past_max_age && is_between_commands => return Ok(()),
            }
        }
    }

    async fn execute(&mut self) {
        let complete = self.output.len();
        let result = panics::contain(pin!(self.session.execute(&mut self.output))).await;
        if result.is_err() {
            self.output.truncate(complete);
            self.session
                .close_with(to_write_error(&failures::handler_panicked()), &mut self.output);
        }
        self.update_leases();
    }

    /// Sends the pending replies. Input is still read while the socket is full, because many clients
    /// send a whole pipeline before they read any reply.
    async fn flush(&mut self) -> io::Result<()> {
        let is_large = self.output.len() > KEPT_BYTES_MAX;
        self.client.set_pending_bytes(self.output.len());
        match poll_fn(|context| Poll::Ready(self.poll_send(context))).await {
            Poll::Ready(result) => result?,
            Poll::Pending => Box::pin(self.wait_until_sent()).await?,
        }
        if is_large {
            self.output = BytesMut::new();
        }
        if self.input_peak > KEPT_BYTES_MAX && self.input.len() <= self.input_peak / 4 {
            (self.input_peak, self.input) = (self.input.len(), BytesMut::from(&self.input[..]));
        }
        self.update_leases();
        Ok(())
    }

    fn poll_transfer(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let sent = self.poll_send(context);
        while sent.is_pending()
            && !self.is_input_closed
            && !self.is_over_budget
            && self.request_lease.has_headroom()
        {
            ready!(self.poll_read(context))?;
        }
        sent
    }

    /// Waits until the replies have been sent. Fails if the client does not read them, and holds memory
    /// that other clients need.
    async fn wait_until_sent(&mut self) -> io::Result<()> {
        loop {
            let unsent = self.output.len();
            let transfer = poll_fn(|context| self.poll_transfer(context));
            if let Ok(result) = timeout(SLOW_READER_TIME_MAX, transfer).await {
                return result;
            }
            let blocks_others = !self.request_lease.has_headroom()
                || (self.reply_lease.is_charged() && self.reply_budget.has_waiters());
            if blocks_others && unsent - self.output.len() < SLOW_READER_BYTES_MIN {
                tracing::warn!(
                    client = self.client.describe(),
                    unsent_bytes = self.output.len(),
                    "closing Redis connection: memory is short and the client is not reading its replies"
                );
                return Err(io::Error::other(self.session.backend().reject_for_memory().message));
            }
        }
    }

    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.output.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(context, &self.output))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                sent => self.output.advance(sent),
            }
        }
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_read(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.input.reserve(READ_BYTES_MIN);
        let read = ready!(pin!(self.stream.read_buf(&mut self.input)).poll(context))?;
        self.input_peak = self.input_peak.max(self.input.len());
        self.is_input_closed = read == 0;
        self.is_over_budget = !self.request_lease.resize(self.request_bytes(), false);
        Poll::Ready(Ok(()))
    }

    /// Waits for input. With `--concurrent-keys`, also reads the rest of a pipeline that has already arrived.
    fn poll_read_ahead(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_read(context))?;
        while (READ_BYTES_MIN..READ_AHEAD_BYTES_MAX).contains(&self.input.len())
            && !self.is_input_closed
            && !self.is_over_budget
            && self.session.runs_keys_concurrently()
            && self.poll_read(context)?.is_ready()
        {}
        Poll::Ready(Ok(()))
    }

    fn request_bytes(&self) -> usize {
        self.input.len() + self.session.held_bytes() + self.unreserved_output_bytes
    }

    /// Charges what the connection holds. The requests were admitted as they arrived, and the replies
    /// by the reply budget.
    fn update_leases(&mut self) {
        let reserved = self.session.trim_reply_memory(&self.output);
        self.unreserved_output_bytes = self.output.len().saturating_sub(reserved);
        self.request_lease.resize(self.request_bytes(), true);
        self.reply_lease.resize(reserved, true);
    }

    /// Closes the connection. Closing a socket with unread input would reset the connection, and the
    /// client could lose the replies to commands that were executed.
    async fn close(self) {
        let mut stream = { self }.stream;
        let linger = async {
            stream.shutdown().await?;
            tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
        };
        let _ = timeout(LINGER_MAX, linger).await; // the connection is dropped in any case
    }
}
