//! The TCP listener. It limits the number of connections, both in total and per address, and
//! requires each connection to start a request within a time limit. Some connection slots are
//! reserved for peers, and clients at other addresses cannot use them.
//!
//! | Module | Contents |
//! |---|---|
//! | `mod` | Accept loop and logging of rejected connections |
//! | `connect_rate` | Per-address connection rate limit |
//! | `overflow` | Slots for probes, admin calls and peers beyond the connection limits |
//! | `session` | Per-connection identity and timeouts |
//! | `serve` | The HTTP/1.1 and HTTP/2 server |
//! | `redis` | The Redis port |
//! | `request` | Request middleware |
//! | `browser` | Protection against cross-origin requests and DNS rebinding |
//! | `failures` | Errors raised outside request handlers |
//! | `coalesce` | Write coalescing for HTTP/2 responses |
//! | `fair_share` | Fair scheduling of requests across connections |
//! | `admission` | Admission control for client requests |
//! | `memory` | Memory limits for request and response bodies |
//! | `read_memory` | The memory limit for the objects that requests read |
//! | `protocol` | Protocol detection and per-protocol error responses |
//! | `timeout` | Client deadlines |
//! | `trace` | W3C trace context propagation |
//! | `slow` | The slow request log |

pub mod admission;
pub mod browser;
pub mod coalesce;
pub mod connect_rate;
pub mod failures;
pub mod fair_share;
pub mod flows;
pub mod large_writes;
pub mod memory;
mod overflow;
pub mod protocol;
pub mod read_memory;
pub mod redis;
pub mod request;
pub mod serve;
pub mod session;
pub mod slow;
pub mod timeout;
pub mod trace;
pub mod window;

use crate::stats::Stats;
use crate::tls::Tls;
use coalesce::CoalescingStream;
use connect_rate::ConnectRateLimiter;
use fair_share::FairShare;
use kvd_runtime::sync::Mutex;
use kvd_runtime::{backoff, clock, task};
use overflow::OverflowSlots;
use proto::dial::{PREFACE, sending_away};
use rustls::pki_types::CertificateDer;
use session::{GuardedStream, InboundLink, ProtocolDetection, Session};
use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU32;
use std::os::fd::AsFd;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::time::Instant;
use tokio_rustls::TlsAcceptor;
use tokio_util::either::Either;

/// The preamble that both sides send at the start of a peer link. It cannot be mistaken for the
/// start of an HTTP or TLS connection.
pub const LINK_GREETING: &[u8] = b"\0kvd link 1\n";

/// Time limit for a TLS handshake.
const HANDSHAKE_MAX: Duration = Duration::from_secs(5);

/// Maximum numbers of concurrent TLS handshakes, with separate limits for clients and peers.
/// Connections over the limit are closed immediately rather than queued, because a queue could be
/// blocked by clients that deliberately stall their handshakes.
const CLIENT_HANDSHAKES_MAX: usize = 512;
const NODE_HANDSHAKES_MAX: usize = 2048;

/// Maximum number of inbound peer connections. In a large cluster, any member may open a
/// short-lived link to this node.
const NODE_CONNECTIONS_MAX: usize = 16 * 1024;

/// Maximum concurrent client handshakes per address, so that one stalling client cannot lock out
/// the others. While half of the slots are in use, the limit is one, which leaves slots for probes.
const HANDSHAKES_PER_ADDRESS_MAX: usize = 32;

/// Maximum number of connections that the rate limiter may delay, per address and in total. Excess
/// connections are closed immediately.
const WAITING_PER_ADDRESS_MAX: u32 = 32;
const WAITING_MAX: usize = 256;

/// Number of additional connections allowed from a cluster member's address when TLS is disabled.
/// The allowance is for that member's peer links. With TLS, this is the maximum number of
/// concurrent handshakes from the address.
const LINKS_PER_ADDRESS_MAX: usize = 256;

/// Capacity of each queue of accepted connections that are waiting to be served.
const ACCEPTED_MAX: usize = 64;

/// The reason given for closing a connection whose certificate is no longer trusted.
const NOT_TRUSTED: &str = "its certificate is no longer trusted";

/// Minimum interval between log lines for the same address and rejection reason.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Maximum number of distinct log lines tracked for throttling.
const THROTTLED_LINES_MAX: usize = 256;

/// Limits on the number, rate and lifetime of connections.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    /// Maximum number of client connections.
    pub connections: usize,
    /// Maximum number of client connections from one address.
    pub connections_per_address: usize,
    /// Maximum sustained rate of new connections from one address, per second. Bursts of up to
    /// `connections_per_address` connections are allowed.
    pub connects_per_second: NonZeroU32,
    /// Maximum lifetime of any connection, from a client or a peer.
    pub age: Duration,
    /// The number of connections that the open file limit allows, apart from those of peers that have
    /// presented a certificate.
    pub sockets: usize,
}

impl Limits {
    /// Returns the maximum number of connections from peers. It includes an allowance for clients,
    /// because without TLS a client at a member's address counts as a peer.
    pub fn node_connections(&self) -> usize {
        NODE_CONNECTIONS_MAX + self.connections
    }
}

/// A lookup that determines whether an IP address belongs to a known cluster member.
pub trait MemberLookup: Send + Sync + 'static {
    /// Returns whether `address` belongs to a cluster member.
    fn is_member(&self, address: IpAddr) -> bool;
}

/// The queues of accepted connections.
pub struct AcceptedConnections {
    /// Connections from peer nodes. Peers are identified by certificate, or by IP address if TLS is
    /// disabled.
    pub nodes: mpsc::Receiver<io::Result<IncomingConnection>>,
    /// Connections from clients.
    pub clients: mpsc::Receiver<io::Result<IncomingConnection>>,
    /// Connections that started with [`LINK_GREETING`] instead of HTTP, regardless of whether the
    /// sender was identified as a peer or as a client.
    pub links: mpsc::Receiver<InboundLink<Stream>>,
}

/// The sending ends of the [`AcceptedConnections`] queues.
#[derive(Clone)]
struct AcceptSenders {
    nodes: mpsc::Sender<io::Result<IncomingConnection>>,
    clients: mpsc::Sender<io::Result<IncomingConnection>>,
    links: mpsc::Sender<InboundLink<Stream>>,
}

/// The port that an accept loop serves, with the queues for its connections.
#[derive(Clone)]
enum Port {
    Main(AcceptSenders),
    Redis(mpsc::Sender<redis::RedisConnection>),
}

/// A TCP connection that has been accepted but not yet authenticated.
struct AcceptedSocket {
    stream: std::net::TcpStream,
    from: SocketAddr,
    /// Whether the source address belongs to a cluster member.
    is_member: bool,
}

/// A node's listener, which accepts connections and enforces the connection limits.
pub struct Listener {
    tls: Option<Arc<Tls>>,
    limits: Limits,
    members: Arc<dyn MemberLookup>,
    shares: Arc<FairShare>,
    client_handshakes: Arc<Semaphore>,
    node_handshakes: Arc<Semaphore>,
    clients: Arc<Semaphore>,
    nodes: Arc<Semaphore>,
    sockets: Arc<Semaphore>,
    overflow: OverflowSlots,
    stats: Arc<Stats>,
    handshakes_by_address: AddressCounts,
    connect_rate: ConnectRateLimiter,
    waiting: Arc<Semaphore>,
    clients_by_address: AddressCounts,
    nodes_by_address: AddressCounts,
    sessions: Mutex<Vec<Weak<Session>>>,
    log: Arc<ThrottledLog>,
}

/// A plaintext or TLS stream. A plaintext stream is a socket or, in a simulation, an in-memory pipe.
pub type Stream = Either<Either<TcpStream, Pipe>, Box<tokio_rustls::server::TlsStream<TcpStream>>>;

/// A source of new connections.
pub enum ConnectionSource {
    /// A listening socket.
    Socket(TcpListener),
    /// In-memory pipes with their remote addresses, for simulations.
    Pipes(mpsc::Receiver<(Pipe, SocketAddr)>),
}

/// An in-memory connection in a simulation.
pub type Pipe = Box<dyn proto::dial::Stream + Sync>;

/// An accepted connection.
pub type IncomingConnection = CoalescingStream<GuardedStream<Stream>>;

impl Listener {
    /// Creates a listener that does not accept connections until [`Listener::start`] is called.
    pub fn new(
        tls: Option<Arc<Tls>>,
        limits: Limits,
        members: Arc<dyn MemberLookup>,
        stats: Arc<Stats>,
    ) -> Arc<Self> {
        Arc::new(Self {
            tls,
            limits,
            members,
            shares: FairShare::new(),
            client_handshakes: Arc::new(Semaphore::new(CLIENT_HANDSHAKES_MAX)),
            node_handshakes: Arc::new(Semaphore::new(NODE_HANDSHAKES_MAX)),
            clients: Arc::new(Semaphore::new(limits.connections)),
            nodes: Arc::new(Semaphore::new(limits.node_connections())),
            sockets: Arc::new(Semaphore::new(limits.sockets.min(Semaphore::MAX_PERMITS))),
            overflow: OverflowSlots::new(),
            stats,
            handshakes_by_address: AddressCounts::default(),
            connect_rate: ConnectRateLimiter::new(
                limits.connects_per_second,
                limits.connections_per_address as u32,
                WAITING_PER_ADDRESS_MAX,
            ),
            waiting: Arc::new(Semaphore::new(WAITING_MAX)),
            clients_by_address: AddressCounts::default(),
            nodes_by_address: AddressCounts::default(),
            sessions: Mutex::default(),
            log: Arc::default(),
        })
    }

    /// Starts accepting connections from `source`. Client connections are handled on
    /// `client_threads`. The accept loop ends when both the node and client receivers are dropped.
    pub fn start(
        self: &Arc<Self>,
        source: ConnectionSource,
        client_threads: Handle,
    ) -> AcceptedConnections {
        let (nodes, nodes_in) = mpsc::channel(ACCEPTED_MAX);
        let (clients, clients_in) = mpsc::channel(ACCEPTED_MAX);
        let (links, links_in) = mpsc::channel(ACCEPTED_MAX);
        if let Some(tls) = &self.tls {
            task::spawn(Arc::clone(self).watch_certificates(tls.subscribe_to_reloads()));
        }
        let (this, senders) = (Arc::clone(self), AcceptSenders { nodes, clients, links });
        task::spawn(async move {
            let all_gone = async {
                senders.nodes.closed().await;
                senders.clients.closed().await;
            };
            let port = Port::Main(senders.clone());
            tokio::select! {
                () = this.accept(source, &port, &client_threads) => {}
                () = all_gone => {}
            }
        });
        AcceptedConnections { nodes: nodes_in, clients: clients_in, links: links_in }
    }

    /// Waits for certificate reloads, and after each reload closes the connections whose
    /// certificates are no longer trusted.
    async fn watch_certificates(self: Arc<Self>, mut reloads: watch::Receiver<u64>) {
        loop {
            match tokio::time::timeout(self.limits.age, reloads.changed()).await {
                Ok(Ok(())) => self.close_untrusted_connections(|_| true),
                Ok(Err(_)) => return,
                // Without a maximum age, a connection would outlive its certificate.
                Err(_) => self.close_untrusted_connections(|it| {
                    it.is_exempt_from(session::Exemption::IdleTimeAndAge)
                }),
            }
        }
    }

    fn close_untrusted_connections(&self, is_due: fn(&Session) -> bool) {
        let Some(tls) = &self.tls else { return };
        let now = tls.current();
        // Copy the list so that new connections do not wait for the lock during verification.
        let sessions: Vec<_> = self.sessions.lock().iter().filter_map(Weak::upgrade).collect();
        for session in
            sessions.iter().filter(|session| is_due(session) && !now.still_trusts(session.chain()))
        {
            session.close(NOT_TRUSTED);
        }
    }

    async fn accept(self: &Arc<Self>, source: ConnectionSource, port: &Port, threads: &Handle) {
        match source {
            ConnectionSource::Socket(socket) => self.run_accept_loop(socket, port, threads).await,
            ConnectionSource::Pipes(pipes) => self.accept_pipes(pipes, port).await,
        }
    }

    /// Serves in-memory connections, which have no handshake and are exempt from the connection
    /// limits.
    async fn accept_pipes(&self, mut pipes: mpsc::Receiver<(Pipe, SocketAddr)>, port: &Port) {
        while let Some((pipe, from)) = pipes.recv().await {
            let session = Session::new(from, true, None, self.limits.age, self.shares.register());
            let Ok(session) = session else { continue };
            let (stream, is_node) =
                (Either::Left(Either::Right(pipe)), self.members.is_member(from.ip()));
            let established = EstablishedConnection { stream, session, slot: None, is_node };
            let senders = match port {
                Port::Main(senders) => senders,
                Port::Redis(sender) => {
                    drop(sender.send(established.into()).await); // fails only during shutdown
                    continue;
                }
            };
            let incoming = self.prepare_for_serving(established, senders.links.clone(), false);
            let sender = if is_node { &senders.nodes } else { &senders.clients };
            drop(sender.send(incoming).await); // fails only during shutdown
        }
    }

    async fn run_accept_loop(
        self: &Arc<Self>,
        listener: TcpListener,
        port: &Port,
        client_threads: &Handle,
    ) {
        let is_redis = matches!(port, Port::Redis(_));
        loop {
            let (stream, from) = match listener.accept().await {
                Ok(it) => it,
                Err(error) => {
                    self.log.warn("an unknown address", &format!("could not be accepted: {error}"));
                    tokio::time::sleep(backoff::ACCEPT).await;
                    continue;
                }
            };
            // A dual-stack socket reports IPv4 clients with IPv4-mapped IPv6 addresses.
            let address = from.ip().to_canonical();
            let from = SocketAddr::new(address, from.port());
            let is_member = !is_redis && self.members.is_member(address);
            // Member addresses are exempt from the rate limit, so clients on the same host cannot
            // delay peer links.
            let wait = match is_member {
                true => Some(Duration::ZERO),
                false => self.connect_rate.reserve(address, clock::now()),
            };
            let Some(wait) = wait else {
                let rate = self.limits.connects_per_second;
                let reason = format!("more than {rate} new connections per second");
                self.log.warn(&address.to_string(), &format!("rejected: {reason}"));
                self.stats
                    .connection_shortage
                    .record(format!("is receiving {reason} from {address}"));
                continue;
            };
            let arrival = match wait.is_zero() {
                true => {
                    self.reserve_slot(address, is_member, port).map(ConnectionAdmission::Admitted)
                }
                false => self.reserve_waiting_slot().map(ConnectionAdmission::Delayed),
            };
            let arrival = match arrival {
                Ok(arrival) => arrival,
                Err(reason) => {
                    self.log.warn(&address.to_string(), &reason);
                    continue;
                }
            };
            let (this, port) = (Arc::clone(self), port.clone());
            let [node_runtime, client_runtime] = [Handle::current(), client_threads.clone()];
            let threads = if is_member { node_runtime.clone() } else { client_runtime.clone() };
            let Ok(stream) = stream.into_std() else { continue };
            threads.spawn(async move {
                let reservation = match arrival {
                    ConnectionAdmission::Delayed(slot) => {
                        let rate = this.limits.connects_per_second;
                        let reason =
                            format!("delayed: more than {rate} new connections per second");
                        this.log.warn(&address.to_string(), &reason);
                        tokio::time::sleep(wait).await;
                        drop(slot);
                        this.reserve_slot(address, is_member, &port)
                    }
                    ConnectionAdmission::Admitted(reservation) => Ok(reservation),
                };
                let reservation = match reservation {
                    Ok(reservation) => reservation,
                    Err(reason) => return this.log.warn(&address.to_string(), &reason),
                };
                let socket = AcceptedSocket { stream, from, is_member };
                let established = this.establish_connection(socket, reservation, &port);
                let established = tokio::time::timeout(HANDSHAKE_MAX, established);
                let established = established.await.unwrap_or_else(|_| {
                    Err(format!(
                        "rejected: TLS handshake timed out after {} s",
                        HANDSHAKE_MAX.as_secs()
                    ))
                });
                let established = match established {
                    Ok(established) => established,
                    Err(reason) => return this.log.warn(&address.to_string(), &reason),
                };
                let senders = match port {
                    Port::Main(senders) => senders,
                    Port::Redis(sender) => {
                        return drop(sender.send(established.into()).await); // fails only during shutdown
                    }
                };
                let (sender, threads) = match established.is_node {
                    true => (senders.nodes, node_runtime),
                    false => (senders.clients, client_runtime),
                };
                let changes_runtime = established.is_node != is_member;
                // Create the connection's timers on the runtime that will serve it.
                let links = senders.links;
                let hand_off = async move {
                    match this.prepare_for_serving(established, links, changes_runtime) {
                        Ok(incoming) => drop(sender.send(Ok(incoming)).await), // fails only during shutdown
                        Err(error) => {
                            this.log.warn(&address.to_string(), &format!("lost: {error}"));
                        }
                    }
                };
                match changes_runtime {
                    true => drop(threads.spawn(hand_off)),
                    false => hand_off.await,
                }
            });
        }
    }

    /// Reserves a slot for a new connection, or returns the reason for rejecting the connection. A
    /// TLS connection gets a handshake slot. A plaintext connection has no handshake, so it gets a
    /// connection slot immediately.
    fn reserve_slot(
        self: &Arc<Self>,
        address: IpAddr,
        is_member: bool,
        port: &Port,
    ) -> Result<Reservation, String> {
        match self.tls {
            Some(_) => {
                let slot = self.reserve_handshake_slot(address, is_member).inspect_err(|_| {
                    let shortage = "has reached its limit of concurrent TLS handshakes";
                    self.stats.connection_shortage.record(shortage.into());
                });
                Ok(Reservation::Handshake(slot?))
            }
            None => self.reserve_any_slot(address, is_member, port).map(Reservation::Connection),
        }
    }

    /// Reserves a regular connection slot or, if a limit has been reached, an overflow slot.
    fn reserve_any_slot(
        &self,
        address: IpAddr,
        is_node: bool,
        port: &Port,
    ) -> Result<ConnectionSlot, String> {
        self.reserve_connection_slot(address, is_node).or_else(|limit| {
            let reason = format!("rejected: the limit of {limit} has been reached");
            self.log.warn(&address.to_string(), &reason);
            self.stats.connection_shortage.record(format!("has reached its limit of {limit}"));
            let permit = match port {
                Port::Main(_) => self.overflow.reserve(),
                Port::Redis(_) => self.overflow.reserve_for_error(),
            };
            permit.map(|_permit| ConnectionSlot::Overflow { _permit }).ok_or(reason)
        })
    }

    /// Reserves a TLS handshake slot, or returns the reason why none is available.
    fn reserve_handshake_slot(
        &self,
        address: IpAddr,
        is_member: bool,
    ) -> Result<HandshakeSlot, &'static str> {
        let is_crowded = self.client_handshakes.available_permits() <= CLIENT_HANDSHAKES_MAX / 2;
        let (slots, limit) = match is_member {
            true => (&self.node_handshakes, LINKS_PER_ADDRESS_MAX),
            false if is_crowded => (&self.client_handshakes, 1),
            false => (&self.client_handshakes, HANDSHAKES_PER_ADDRESS_MAX),
        };
        let permit = Arc::clone(slots).try_acquire_owned();
        let permit = permit.map_err(|_| "rejected: too many concurrent TLS handshakes")?;
        let counted = self.handshakes_by_address.try_increment(address, limit);
        let counted =
            counted.ok_or("rejected: too many concurrent TLS handshakes from this address")?;
        Ok(HandshakeSlot { _permit: permit, _counted: counted })
    }

    /// Reserves a slot for a connection that the rate limiter is delaying. If no slot is free,
    /// returns the reason for rejecting the connection.
    fn reserve_waiting_slot(&self) -> Result<OwnedSemaphorePermit, String> {
        let slot = Arc::clone(&self.waiting).try_acquire_owned();
        slot.map_err(|_| {
            "rejected: the connection rate limit was exceeded and the queue of delayed \
             connections is full"
                .into()
        })
    }

    /// Completes the TLS handshake, if any, and reserves a connection slot. On failure, returns the
    /// reason for rejecting the connection.
    async fn establish_connection(
        self: &Arc<Self>,
        AcceptedSocket { stream, from, is_member }: AcceptedSocket,
        reservation: Reservation,
        port: &Port,
    ) -> Result<EstablishedConnection, String> {
        let is_redis = matches!(port, Port::Redis(_));
        let stream = TcpStream::from_std(stream).map_err(|error| error.to_string())?;
        // Without `TCP_NODELAY`, a small message would wait up to 40 ms for the ACK of the previous
        // one.
        stream.set_nodelay(true).map_err(|error| error.to_string())?;
        if is_redis {
            redis::enable_keepalive(&stream).map_err(|error| error.to_string())?;
        }
        let (mut stream, chain) = match &self.tls {
            None => (Either::Left(Either::Left(stream)), None),
            Some(tls) => {
                let tls_stream = accept_tls(stream, tls, is_redis).await?;
                let chain = tls_stream.get_ref().1.peer_certificates();
                let chain =
                    chain.map(|chain| chain.iter().map(|it| it.clone().into_owned()).collect());
                (Either::Right(Box::new(tls_stream)), chain)
            }
        };
        let chain: Option<Vec<CertificateDer<'static>>> = chain;
        let has_node_certificate = match &self.tls {
            Some(tls) => tls.current().is_node_certificate(chain.as_deref().unwrap_or_default()),
            None => true,
        };
        let session = Session::new(
            from,
            has_node_certificate,
            chain,
            self.limits.age,
            self.shares.register(),
        );
        let session = session.map_err(|error| error.to_string())?;
        let is_node =
            if self.tls.is_some() { has_node_certificate && !is_redis } else { is_member };
        let slot = match reservation {
            Reservation::Connection(slot) => slot,
            Reservation::Handshake(handshake_slot) => {
                drop(handshake_slot);
                self.reserve_any_slot(from.ip(), is_node, port)?
            }
        };
        if matches!(slot, ConnectionSlot::Overflow { .. }) {
            if is_redis {
                send_final_response(&mut stream, redis::TOO_MANY_CLIENTS).await;
                return Err("rejected: too many clients".into());
            }
            self.overflow.track(&session);
        }
        self.track_session(&session);
        // The certificates may have been reloaded since the handshake began, and a resumed TLS
        // session does not present its certificate again.
        if self.tls.as_ref().is_some_and(|tls| !tls.current().still_trusts(session.chain())) {
            return Err(format!("rejected: {NOT_TRUSTED}"));
        }
        Ok(EstablishedConnection { stream, session, slot: Some(slot), is_node })
    }

    /// Prepares an established connection to be served on the current runtime. `changes_runtime`
    /// indicates that the handshake ran on a different runtime.
    fn prepare_for_serving(
        &self,
        established: EstablishedConnection,
        links: mpsc::Sender<InboundLink<Stream>>,
        changes_runtime: bool,
    ) -> io::Result<IncomingConnection> {
        let EstablishedConnection { mut stream, session, slot: place, .. } = established;
        let socket = match &mut stream {
            Either::Left(Either::Left(tcp)) => Some(tcp),
            Either::Left(Either::Right(_)) => None,
            Either::Right(tls_stream) => Some(tls_stream.get_mut().0),
        };
        if let Some(tcp) = socket.filter(|_| changes_runtime) {
            // Register the socket with this runtime. Otherwise the other runtime would have to wake
            // this one for every I/O event.
            let same = std::net::TcpStream::from(tcp.as_fd().try_clone_to_owned()?);
            *tcp = TcpStream::from_std(same)?;
        }
        let plaintext_log = self.tls.is_none().then(|| Arc::clone(&self.log));
        let unread = ProtocolDetection { plaintext_log, links };
        Ok(CoalescingStream::new(GuardedStream::new(stream, unread, session, Box::new(place))))
    }

    fn track_session(&self, session: &Arc<Session>) {
        let mut sessions = self.sessions.lock();
        // Prune closed sessions only when the vector would otherwise grow.
        if sessions.len() == sessions.capacity() {
            sessions.retain(|session| session.strong_count() > 0);
        }
        sessions.push(Arc::downgrade(session));
    }

    /// Reserves a connection slot, or describes the limit that has been reached. Peers and clients have
    /// separate slots. A node that authenticated with a certificate is exempt from the other limits.
    fn reserve_connection_slot(
        &self,
        address: IpAddr,
        is_node: bool,
    ) -> Result<ConnectionSlot, String> {
        let acquire = |slots: &Arc<Semaphore>| Arc::clone(slots).try_acquire_owned();
        let Limits { connections, connections_per_address, sockets, .. } = self.limits;
        let _permit = acquire(if is_node { &self.nodes } else { &self.clients }).map_err(|_| {
            if is_node {
                format!("{} peer connections", self.limits.node_connections())
            } else {
                format!("{connections} client connections (--connections-max)")
            }
        })?;
        let is_exempt = is_node && self.tls.is_some();
        let _socket = (!is_exempt).then(|| acquire(&self.sockets)).transpose();
        let _socket = _socket.map_err(|_| format!("{sockets} sockets (the open file limit)"))?;
        let (tally, limit) = match is_node {
            true if is_exempt => (&self.nodes_by_address, usize::MAX),
            true => (&self.nodes_by_address, connections_per_address + LINKS_PER_ADDRESS_MAX),
            false => (&self.clients_by_address, connections_per_address),
        };
        let counted = tally.try_increment(address, limit);
        let _counted = counted.ok_or_else(|| format!("{limit} connections per address"))?;
        Ok(ConnectionSlot::Regular { _permit, _socket, _counted })
    }
}

/// A rate-limited log of rejected connections, which emits each distinct line at most once per
/// `LOG_INTERVAL`.
#[derive(Default)]
pub struct ThrottledLog(Mutex<HashMap<String, Instant>>);

impl ThrottledLog {
    fn warn(&self, remote: &str, message: &str) {
        let mut logged = self.0.lock();
        let line = format!("{remote} {message}");
        let now = clock::now();
        logged.retain(|_, at| at.elapsed() < LOG_INTERVAL);
        if logged.len() < THROTTLED_LINES_MAX && logged.insert(line, now).is_none() {
            tracing::warn!("connection from {remote} {message}");
        }
    }
}

/// A connection that has completed its handshake.
struct EstablishedConnection {
    stream: Stream,
    session: Arc<Session>,
    slot: Option<ConnectionSlot>,
    is_node: bool,
}

/// The admission decision for a new connection: admitted immediately, or delayed by the rate limit.
enum ConnectionAdmission {
    Admitted(Reservation),
    /// The connection is delayed by the rate limit and holds a waiting slot.
    Delayed(OwnedSemaphorePermit),
}

/// The handshake slot or connection slot reserved for a connection that has passed the rate limit.
enum Reservation {
    Handshake(HandshakeSlot),
    Connection(ConnectionSlot),
}

/// A slot for one TLS handshake, released on drop.
struct HandshakeSlot {
    _permit: OwnedSemaphorePermit,
    _counted: AddressCountGuard,
}

/// A slot for one connection, released on drop.
enum ConnectionSlot {
    Regular {
        _permit: OwnedSemaphorePermit,
        _socket: Option<OwnedSemaphorePermit>,
        _counted: AddressCountGuard,
    },
    Overflow {
        _permit: OwnedSemaphorePermit,
    },
}

/// The number of open connections or handshakes for each IP address.
#[derive(Clone, Default)]
struct AddressCounts(Arc<Mutex<HashMap<IpAddr, usize>>>);

/// A guard that decrements an IP address's entry in [`AddressCounts`] on drop.
struct AddressCountGuard {
    counts: AddressCounts,
    address: IpAddr,
}

impl AddressCounts {
    /// Increments the count for `address`, unless it has already reached `limit`.
    fn try_increment(&self, address: IpAddr, limit: usize) -> Option<AddressCountGuard> {
        let mut counts = self.0.lock();
        let count = counts.entry(address).or_default();
        // With a nonzero limit, this early return never leaves a zero count in the map.
        if *count >= limit {
            return None;
        }
        *count += 1;
        Some(AddressCountGuard { counts: self.clone(), address })
    }
}

impl Drop for AddressCountGuard {
    fn drop(&mut self) {
        let mut counts = self.counts.0.lock();
        if let Some(count) = counts.get_mut(&self.address) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.address);
            }
        }
    }
}

/// Performs the TLS handshake with the current certificates.
async fn accept_tls(
    mut stream: TcpStream,
    tls: &Tls,
    is_redis: bool,
) -> Result<tokio_rustls::server::TlsStream<TcpStream>, String> {
    const HANDSHAKE: u8 = 22;
    let mut first = [0];
    match stream.peek(&mut first).await {
        Ok(0) => return Err("closed before sending any data".into()),
        Ok(_) if first[0] != HANDSHAKE => {
            reject_plaintext(&mut stream, is_redis).await;
            return Err("rejected: the client does not use TLS, which this port requires".into());
        }
        Ok(_) => {}
        Err(error) => return Err(format!("lost: {error}")),
    }
    let acceptor = TlsAcceptor::from(Arc::clone(&tls.current().server));
    acceptor
        .accept(stream)
        .await
        .map_err(|error| format!("rejected: the client {}", proto::tls::words(&error)))
}

/// Tells a client that connected without TLS that this port requires TLS. The error response uses
/// the client's protocol. Version 0.11.0 of `kvctl` matches on the text "speaks TLS".
async fn reject_plaintext(stream: &mut TcpStream, is_redis: bool) {
    const MESSAGE: &str = "speaks TLS: connect over https, with the CA that signed its certificate";
    let mut received = [0; PREFACE.len()];
    let read = stream.read(&mut received).await.unwrap_or(0);
    let response = match PREFACE.starts_with(&received[..read]) {
        _ if is_redis => redis::TLS_REQUIRED.to_vec(),
        true => sending_away(MESSAGE),
        false => format!(
            "HTTP/1.1 400 Bad Request\r\nconnection: close\r\ncontent-length: {}\r\n\r\nthis port {MESSAGE}\n",
            MESSAGE.len() + 11
        )
        .into_bytes(),
    };
    send_final_response(stream, &response).await;
}

/// Sends the response to a rejected client, and waits briefly for the client to disconnect.
async fn send_final_response(stream: &mut (impl AsyncRead + AsyncWrite + Unpin), response: &[u8]) {
    let _ = stream.write_all(response).await; // the client may have disconnected
    let _ = stream.shutdown().await;
    // Drain a bounded amount of input. Closing a socket with unread data resets the connection,
    // which would discard the response.
    let mut rest = [0; 4096];
    for _ in 0..16 {
        match tokio::time::timeout(Duration::from_millis(200), stream.read(&mut rest)).await {
            Ok(Ok(1..)) => {}
            _ => break,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv4Addr;

    struct AllMembers;

    impl MemberLookup for AllMembers {
        fn is_member(&self, _: IpAddr) -> bool {
            true
        }
    }

    #[test]
    fn peer_connections_are_bounded_and_leave_no_state() {
        let limits = Limits {
            connections: 1,
            connections_per_address: 1,
            connects_per_second: NonZeroU32::MIN,
            age: Duration::ZERO,
            sockets: usize::MAX,
        };
        let listener = Listener::new(None, limits, Arc::new(AllMembers), Arc::default());
        let reserve = |number: usize, is_node| {
            listener.reserve_connection_slot(Ipv4Addr::from(number as u32).into(), is_node)
        };
        let slots: Vec<_> =
            (0..limits.node_connections()).map(|number| reserve(number, true).unwrap()).collect();
        assert!(reserve(0, true).is_err());
        assert!(reserve(0, false).is_ok(), "clients have their own slots");
        drop(slots);
        assert!(listener.nodes_by_address.0.lock().is_empty());
        assert!(reserve(0, true).is_ok());
    }
}
