//! The listening port. Connections are limited in total and per address, and must start a request
//! within a time limit. Peers have reserved connection slots that clients at other addresses cannot
//! use.
//!
//! | Module | Contents |
//! |---|---|
//! | `mod` | Accepts connections and logs the reason for each rejection |
//! | `connect_rate` | Per-address connection rate limit |
//! | `session` | Per-connection identity and timeouts |
//! | `serve` | The HTTP/1.1 and HTTP/2 server |
//! | `request` | Rules that apply to every request, around its handler |
//! | `browser` | Protection against cross-origin requests and DNS rebinding |
//! | `failures` | Errors that the listener reports itself |
//! | `coalesce` | Write coalescing for HTTP/2 responses |
//! | `fair_share` | Fair scheduling of requests across connections |
//! | `admission` | Admission control for client requests |
//! | `memory` | Memory limits for request and response bodies |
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
pub mod memory;
pub mod protocol;
pub mod request;
pub mod serve;
pub mod session;
pub mod slow;
pub mod timeout;
pub mod trace;

use crate::tls::Tls;
use coalesce::Coalesced;
use connect_rate::ConnectRate;
use fair_share::FairShare;
use kvd_runtime::clock;
use proto::dial::{PREFACE, sending_away};
use rustls::pki_types::CertificateDer;
use session::{Guarded, LinkCaller, Session, Unread};
use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU32;
use std::os::fd::AsFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio_rustls::TlsAcceptor;
use tokio_util::either::Either;

/// The greeting that both sides exchange at the start of a peer link. Neither HTTP nor TLS starts
/// with these bytes. An older node that supports only gRPC links responds with HTTP, which is how
/// it is detected.
pub const LINK_GREETING: &[u8] = b"\0kvd link 1\n";

/// Time limit for a TLS handshake.
const HANDSHAKE_MAX: Duration = Duration::from_secs(5);

/// Maximum concurrent TLS handshakes for clients and for nodes. Excess connections are closed
/// immediately, because queueing would make them wait behind clients that deliberately stall their
/// handshakes.
const CLIENT_HANDSHAKES_MAX: usize = 256;
const NODE_HANDSHAKES_MAX: usize = 256;

/// Maximum concurrent client handshakes per address, so that one stalling client cannot lock out
/// the others.
const HANDSHAKES_PER_ADDRESS_MAX: usize = 32;

/// Maximum connections delayed by the connection rate limit, per address and in total. Excess
/// connections are closed immediately.
const WAITING_PER_ADDRESS_MAX: u32 = 32;
const WAITING_MAX: usize = 256;

/// Extra connections allowed from a member's address when TLS is off, to leave room for its peer
/// links.
const LINKS_PER_ADDRESS_MAX: usize = 256;

/// Capacity of each queue of accepted connections that are waiting to be served.
const ACCEPTED_MAX: usize = 64;

/// Delay after an accept error, such as running out of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// The reason for closing a connection whose certificate was trusted when it was opened.
const NOT_TRUSTED: &str = "its certificate is no longer trusted";

/// Minimum interval between log lines for the same address and rejection reason.
const TELL_EVERY: Duration = Duration::from_secs(10);

/// Maximum number of distinct log lines tracked for throttling.
const LOGGED_MAX: usize = 256;

/// Limits on the number, rate and lifetime of connections.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    /// Maximum number of client connections.
    pub connections: usize,
    /// Maximum number of client connections from one address.
    pub connections_per_address: usize,
    /// Maximum new connections per second from one address, after a burst of
    /// `connections_per_address`.
    pub connects_per_second: NonZeroU32,
    /// Maximum lifetime of any connection, from a client or a peer.
    pub age: Duration,
}

/// Identifies the IP addresses of cluster members, as far as they are known.
pub trait Members: Send + Sync + 'static {
    /// Returns whether `address` belongs to a cluster member.
    fn has(&self, address: IpAddr) -> bool;
}

/// The queues of accepted connections.
pub struct Entrants {
    /// Connections from nodes, identified by certificate or, without TLS, by address.
    pub nodes: mpsc::Receiver<io::Result<Incoming>>,
    /// Connections from clients.
    pub clients: mpsc::Receiver<io::Result<Incoming>>,
    /// Connections from either queue that opened with the link greeting instead of HTTP.
    pub links: mpsc::Receiver<LinkCaller<Stream>>,
}

/// The sending ends of the [`AcceptedConnections`] queues.
#[derive(Clone)]
struct Rooms {
    nodes: mpsc::Sender<io::Result<Incoming>>,
    clients: mpsc::Sender<io::Result<Incoming>>,
    links: mpsc::Sender<LinkCaller<Stream>>,
}

/// A node's listener, which accepts connections and enforces the connection limits.
pub struct Door {
    tls: Option<Arc<Tls>>,
    limits: Limits,
    members: Arc<dyn Members>,
    shares: Arc<FairShare>,
    client_handshakes: Arc<Semaphore>,
    node_handshakes: Arc<Semaphore>,
    clients: Arc<Semaphore>,
    handshakes_of: Tally,
    connect_rate: ConnectRate,
    waiting: Arc<Semaphore>,
    clients_of: Tally,
    nodes_of: Tally,
    sessions: Mutex<Vec<Weak<Session>>>,
    log: Arc<ThrottledLog>,
}

/// A plaintext or TLS stream.
pub type Stream = Either<TcpStream, tokio_rustls::server::TlsStream<TcpStream>>;

/// An accepted connection.
pub type Incoming = Coalesced<Guarded<Stream>>;

impl Door {
    /// Creates a listener that does not accept connections until [`Listener::start`] is called.
    pub fn new(tls: Option<Arc<Tls>>, limits: Limits, members: Arc<dyn Members>) -> Arc<Self> {
        Arc::new(Self {
            tls,
            limits,
            members,
            shares: FairShare::new(),
            client_handshakes: Arc::new(Semaphore::new(CLIENT_HANDSHAKES_MAX)),
            node_handshakes: Arc::new(Semaphore::new(NODE_HANDSHAKES_MAX)),
            clients: Arc::new(Semaphore::new(limits.connections)),
            handshakes_of: Tally::default(),
            connect_rate: ConnectRate::new(
                limits.connects_per_second,
                limits.connections_per_address as u32,
                WAITING_PER_ADDRESS_MAX,
            ),
            waiting: Arc::new(Semaphore::new(WAITING_MAX)),
            clients_of: Tally::default(),
            nodes_of: Tally::default(),
            sessions: Mutex::default(),
            log: Arc::default(),
        })
    }

    /// Starts accepting connections from `listener`. Client connections are handled on
    /// `client_threads`. The accept loop ends when both the node and client receivers are dropped.
    pub fn open(self: &Arc<Self>, listener: TcpListener, client_threads: Handle) -> Entrants {
        let (nodes, nodes_in) = mpsc::channel(ACCEPTED_MAX);
        let (clients, clients_in) = mpsc::channel(ACCEPTED_MAX);
        let (links, links_in) = mpsc::channel(ACCEPTED_MAX);
        if let Some(tls) = &self.tls {
            tokio::spawn(Arc::clone(self).watch_certificates(tls.reloads()));
        }
        let (door, rooms) = (Arc::clone(self), Rooms { nodes, clients, links });
        tokio::spawn(async move {
            let all_gone = async {
                rooms.nodes.closed().await;
                rooms.clients.closed().await;
            };
            tokio::select! {
                () = door.accept(listener, &rooms, &client_threads) => {}
                () = all_gone => {}
            }
        });
        Entrants { nodes: nodes_in, clients: clients_in, links: links_in }
    }

    /// Closes connections that are no longer trusted after each certificate reload.
    async fn watch_certificates(self: Arc<Self>, mut reloads: watch::Receiver<u64>) {
        while reloads.changed().await.is_ok() {
            self.end_untrusted();
        }
    }

    fn end_untrusted(&self) {
        let Some(tls) = &self.tls else { return };
        let now = tls.now();
        // Copy the list so that new connections do not wait for the lock during verification.
        let sessions: Vec<_> = lock(&self.sessions).iter().filter_map(Weak::upgrade).collect();
        for session in sessions.iter().filter(|session| !now.still_trusts(session.chain())) {
            session.end(NOT_TRUSTED);
        }
    }

    async fn accept(
        self: &Arc<Self>,
        listener: TcpListener,
        rooms: &Rooms,
        client_threads: &Handle,
    ) {
        loop {
            let (stream, from) = match listener.accept().await {
                Ok(it) => it,
                Err(error) => {
                    self.log.warn("an unknown address", &format!("could not be accepted: {error}"));
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            };
            let address = from.ip().to_canonical();
            let is_member = self.members.has(address);
            // Member addresses are exempt from the rate limit, so clients on the same host cannot
            // delay peer links.
            let wait = match is_member {
                true => Some(Duration::ZERO),
                false => self.connect_rate.book(address, clock::now()),
            };
            let Some(wait) = wait else {
                let often = self.limits.connects_per_second;
                let why = format!("rejected: more than {often} new connections per second");
                self.log.warn(&address.to_string(), &why);
                continue;
            };
            let comes = match wait.is_zero() {
                true => self.enter(address, is_member).map(Comes::In),
                false => self.may_wait().map(Comes::Later),
            };
            let comes = match comes {
                Ok(comes) => comes,
                Err(why) => {
                    self.log.warn(&address.to_string(), &why);
                    continue;
                }
            };
            let (door, rooms) = (Arc::clone(self), rooms.clone());
            let [of_nodes, of_clients] = [Handle::current(), client_threads.clone()];
            let threads = if is_member { of_nodes.clone() } else { of_clients.clone() };
            let Ok(stream) = stream.into_std() else { continue };
            threads.spawn(async move {
                let entered = match comes {
                    Comes::Later(place) => {
                        let often = door.limits.connects_per_second;
                        let why = format!("delayed: more than {often} new connections per second");
                        door.log.warn(&address.to_string(), &why);
                        tokio::time::sleep(wait).await;
                        drop(place);
                        door.enter(address, is_member)
                    }
                    Comes::In(entered) => Ok(entered),
                };
                let entered = match entered {
                    Ok(entered) => entered,
                    Err(why) => return door.log.warn(&address.to_string(), &why),
                };
                let taken = door.take(stream, from, (is_member, entered));
                let taken = tokio::time::timeout(HANDSHAKE_MAX, taken);
                let taken = taken.await.unwrap_or_else(|_| {
                    Err(format!("rejected: TLS handshake timed out after {} s", HANDSHAKE_MAX.as_secs()))
                });
                let taken = match taken {
                    Ok(taken) => taken,
                    Err(why) => return door.log.warn(&address.to_string(), &why),
                };
                let (room, threads) = match taken.is_node {
                    true => (rooms.nodes, of_nodes),
                    false => (rooms.clients, of_clients),
                };
                let moves = taken.is_node != is_member;
                // Create the connection's timers on the runtime that will serve it.
                let links = rooms.links;
                let goes_in = async move {
                    match door.guarded(taken, links, moves) {
                        Ok(incoming) => drop(room.send(Ok(incoming)).await), // fails only during shutdown
                        Err(error) => {
                            door.log.warn(&address.to_string(), &format!("lost: {error}"));
                        }
                    }
                };
                match moves {
                    true => drop(threads.spawn(goes_in)),
                    false => goes_in.await,
                }
            });
        }
    }

    /// Reserves a handshake slot for a new connection, or returns the reason for rejecting it. A
    /// plaintext connection has no handshake to stall, so it gets its connection slot immediately.
    fn enter(self: &Arc<Self>, address: IpAddr, is_member: bool) -> Result<Entered, String> {
        match self.tls {
            Some(_) => Ok(Entered::Handshake(self.handshake(address, is_member)?)),
            None => self.place(address, is_member).map(Entered::Placed),
        }
    }

    /// Reserves a TLS handshake slot, or returns the reason why none is available.
    fn handshake(&self, address: IpAddr, is_member: bool) -> Result<Handshake, &'static str> {
        let (places, most) = match is_member {
            true => (&self.node_handshakes, NODE_HANDSHAKES_MAX),
            false => (&self.client_handshakes, HANDSHAKES_PER_ADDRESS_MAX),
        };
        let permit = Arc::clone(places).try_acquire_owned();
        let permit = permit.map_err(|_| "rejected: too many concurrent TLS handshakes")?;
        let counted = self.handshakes_of.one_more(address, most);
        let counted = counted.ok_or("rejected: too many concurrent TLS handshakes from this address")?;
        Ok(Handshake { _permit: permit, _counted: counted })
    }

    /// Reserves a slot for a connection that the rate limit delays, or returns the reason why none
    /// is available.
    fn may_wait(&self) -> Result<OwnedSemaphorePermit, String> {
        let place = Arc::clone(&self.waiting).try_acquire_owned();
        place.map_err(|_| "rejected: too many connections are already delayed by the connection rate limit".into())
    }

    /// Completes the TLS handshake, if any, and reserves a connection slot. Returns the reason on
    /// failure.
    async fn take(
        self: &Arc<Self>,
        stream: std::net::TcpStream,
        from: SocketAddr,
        (is_member, entered): (bool, Entered),
    ) -> Result<Taken, String> {
        let stream = TcpStream::from_std(stream).map_err(|error| error.to_string())?;
        // Without `TCP_NODELAY`, a small message would wait up to 40 ms for the ACK of the previous
        // one.
        stream.set_nodelay(true).map_err(|error| error.to_string())?;
        let (stream, chain) = match &self.tls {
            None => (Either::Left(stream), None),
            Some(tls) => {
                let secured = secure(stream, tls).await?;
                let chain = secured.get_ref().1.peer_certificates();
                let chain =
                    chain.map(|chain| chain.iter().map(|it| it.clone().into_owned()).collect());
                (Either::Right(secured), chain)
            }
        };
        let chain: Option<Vec<CertificateDer<'static>>> = chain;
        let shows_node = match &self.tls {
            Some(tls) => tls.now().is_node(chain.as_deref().unwrap_or_default()),
            None => true,
        };
        let session = Session::new(from, shows_node, chain, self.limits.age, self.shares.join());
        let session = session.map_err(|error| error.to_string())?;
        let is_node = if self.tls.is_some() { shows_node } else { is_member };
        let place = match entered {
            Entered::Placed(place) => place,
            Entered::Handshake(over) => {
                drop(over);
                self.place(from.ip().to_canonical(), is_node)?
            }
        };
        self.remember(&session);
        // The certificates may have been reloaded since the handshake began, and a resumed TLS
        // session does not present its certificate again.
        if self.tls.as_ref().is_some_and(|tls| !tls.now().still_trusts(session.chain())) {
            return Err(format!("rejected: {NOT_TRUSTED}"));
        }
        Ok(Taken { stream, session, place, is_node })
    }

    /// Wraps an established connection for serving on the current runtime. `moves` indicates that
    /// its handshake ran on the other runtime.
    fn guarded(
        &self,
        taken: Taken,
        links: mpsc::Sender<LinkCaller<Stream>>,
        moves: bool,
    ) -> io::Result<Incoming> {
        let Taken { mut stream, session, place, .. } = taken;
        if moves {
            let tcp = match &mut stream {
                Either::Left(tcp) => tcp,
                Either::Right(secured) => secured.get_mut().0,
            };
            // Register the socket with this runtime. Otherwise the other runtime would have to wake
            // this one for every I/O event.
            let same = std::net::TcpStream::from(tcp.as_fd().try_clone_to_owned()?);
            *tcp = TcpStream::from_std(same)?;
        }
        let in_the_clear = self.tls.is_none().then(|| Arc::clone(&self.log));
        let unread = Unread { in_the_clear, links };
        Ok(Coalesced::new(Guarded::new(stream, unread, session, Box::new(place))))
    }

    fn remember(&self, session: &Arc<Session>) {
        let mut sessions = lock(&self.sessions);
        // Prune closed sessions only when the vector would otherwise grow.
        if sessions.len() == sessions.capacity() {
            sessions.retain(|session| session.strong_count() > 0);
        }
        sessions.push(Arc::downgrade(session));
    }

    /// Reserves a connection slot. A node authenticated by certificate needs none, because the
    /// number of members bounds those connections. Without TLS, connections from a member's address
    /// are counted separately from client connections.
    fn place(self: &Arc<Self>, address: IpAddr, is_node: bool) -> Result<Option<Place>, String> {
        if is_node && self.tls.is_some() {
            return Ok(None);
        }
        let permit = match is_node {
            true => None,
            false => Some(Arc::clone(&self.clients).try_acquire_owned().map_err(|_| {
                let most = self.limits.connections;
                format!("rejected: the limit of {most} client connections has been reached")
            })?),
        };
        let (tally, most) = match (is_node, self.limits.connections_per_address) {
            (true, most) => (&self.nodes_of, most + LINKS_PER_ADDRESS_MAX),
            (false, most) => (&self.clients_of, most),
        };
        match tally.one_more(address, most) {
            Some(counted) => Ok(Some(Place { _permit: permit, _counted: counted })),
            None => Err(format!(
                "rejected: the limit of {most} connections per address has been reached"
            )),
        }
    }
}

/// Logs rejected connections, emitting each distinct line at most once per `LOG_INTERVAL`.
#[derive(Default)]
pub struct ThrottledLog(Mutex<HashMap<String, Instant>>);

impl ThrottledLog {
    fn warn(&self, who: &str, what: &str) {
        let mut logged = lock(&self.0);
        let line = format!("{who} {what}");
        let now = clock::now();
        logged.retain(|_, at| at.elapsed() < TELL_EVERY);
        if logged.len() < LOGGED_MAX && logged.insert(line, now).is_none() {
            tracing::warn!("connection from {who} {what}");
        }
    }
}

/// A connection that has completed its handshake.
struct Taken {
    stream: Stream,
    session: Arc<Session>,
    place: Option<Place>,
    is_node: bool,
}

/// The reservation given to a newly arrived connection.
enum Comes {
    In(Entered),
    /// The connection is delayed by the rate limit and holds a waiting slot.
    Later(OwnedSemaphorePermit),
}

/// The slot held by a connection that has passed the rate limit.
enum Entered {
    Handshake(Handshake),
    Placed(Option<Place>),
}

/// A slot for one TLS handshake, released on drop.
struct Handshake {
    _permit: OwnedSemaphorePermit,
    _counted: Counted,
}

/// A slot for one connection, released on drop.
struct Place {
    _permit: Option<OwnedSemaphorePermit>,
    _counted: Counted,
}

/// Counts connections or handshakes per IP address.
#[derive(Clone, Default)]
struct Tally(Arc<Mutex<HashMap<IpAddr, usize>>>);

/// A guard that decrements an address's count on drop.
struct Counted {
    tally: Tally,
    address: IpAddr,
}

impl Tally {
    /// Increments the count for `address`, unless it has already reached `limit`.
    fn one_more(&self, address: IpAddr, most: usize) -> Option<Counted> {
        let mut counts = lock(&self.0);
        let count = counts.entry(address).or_default();
        // With a nonzero limit, this early return never leaves a zero count in the map.
        if *count >= most {
            return None;
        }
        *count += 1;
        Some(Counted { tally: self.clone(), address })
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        let mut counts = lock(&self.tally.0);
        if let Some(count) = counts.get_mut(&self.address) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.address);
            }
        }
    }
}

/// Performs the TLS handshake with the current certificates.
async fn secure(
    mut stream: TcpStream,
    tls: &Tls,
) -> Result<tokio_rustls::server::TlsStream<TcpStream>, String> {
    const HANDSHAKE: u8 = 22;
    let mut first = [0];
    match stream.peek(&mut first).await {
        Ok(0) => return Err("closed before sending any data".into()),
        Ok(_) if first[0] != HANDSHAKE => {
            send_away(&mut stream).await;
            return Err("rejected: the client does not use TLS, which this port requires".into());
        }
        Ok(_) => {}
        Err(error) => return Err(format!("lost: {error}")),
    }
    let acceptor = TlsAcceptor::from(Arc::clone(&tls.now().server));
    acceptor
        .accept(stream)
        .await
        .map_err(|error| format!("rejected: the client {}", proto::tls::words(&error)))
}

/// Tells a plaintext client, in its own HTTP version, that this port requires TLS. `kvctl` matches
/// on the text "speaks TLS".
async fn send_away(stream: &mut TcpStream) {
    const WORDS: &str = "speaks TLS: connect over https, with the CA that signed its certificate";
    let mut said = [0; PREFACE.len()];
    let read = stream.read(&mut said).await.unwrap_or(0);
    let answer = match PREFACE.starts_with(&said[..read]) {
        true => sending_away(WORDS),
        false => format!(
            "HTTP/1.1 400 Bad Request\r\nconnection: close\r\ncontent-length: {}\r\n\r\nthis port {WORDS}\n",
            WORDS.len() + 11
        )
        .into_bytes(),
    };
    let _ = stream.write_all(&answer).await; // the client may have disconnected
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

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
