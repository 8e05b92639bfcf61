//! An in-memory network with seeded delays, in which links can be cut.
//!
//! Like TCP, a connection never drops or reorders bytes. Bytes that were sent during a cut arrive
//! after it has healed, even if their sender has closed the connection in the meantime.

use crate::simulation::harness::pipe::Pipe;
use crate::simulation::harness::trace;
use futures_util::FutureExt;
use kvd::simulation::Ports;
use parking_lot::Mutex;
use proto::dial::Stream;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tests::rng::Rng;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};

/// The source address of all clients.
pub(in crate::simulation) const CLIENT: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

pub(in crate::simulation) const REDIS_PORT: u16 = 6379;

/// The maximum number of unread bytes on a connection, within a region and between regions.
const WINDOW_BYTES: usize = 768 * 1024;
const WAN_WINDOW_BYTES: usize = 16 * 1024 * 1024;

const DELAY_MS_MAX: usize = 3;

/// The maximum time between the end of a cut and the next retransmission on a connection.
const RETRANSMIT_MS_MAX: usize = 3000;

type Accepted = (kvd::simulation::Pipe, SocketAddr);

/// A running node's accept queues, and both directions of its connections.
struct Host {
    main: mpsc::Sender<Accepted>,
    redis: mpsc::Sender<Accepted>,
    flows: Vec<Weak<Flow>>,
}

/// One direction of a connection.
struct Flow {
    from: IpAddr,
    to: IpAddr,
    crosses_regions: bool,
    pipe: Mutex<Pipe>,
}

/// One end of a connection.
struct Socket {
    network: Arc<Network>,
    inbound: Arc<Flow>,
    outbound: Arc<Flow>,
}

pub(crate) struct Network {
    hosts: Mutex<BTreeMap<IpAddr, Host>>,
    /// The pairs of source and destination between which no bytes pass.
    cuts: watch::Sender<BTreeSet<(IpAddr, IpAddr)>>,
    /// Additional one-way delays, by source and destination.
    delays: Mutex<BTreeMap<(IpAddr, IpAddr), Duration>>,
    rng: Mutex<Rng>,
    peer_bytes: AtomicU64,
    peer_messages: AtomicU64,
    regions: Mutex<BTreeMap<IpAddr, String>>,
    /// The additional round-trip time between regions.
    round_trip: Duration,
    wan_bytes: AtomicU64,
}

impl Network {
    /// Creates a network, and routes all connections of the calling thread through it.
    pub(in crate::simulation) fn install(seed: u64, round_trip: Duration) -> Arc<Self> {
        let (hosts, cuts, delays, peer_bytes, regions, wan_bytes) = Default::default();
        let rng = Mutex::new(Rng::new(seed));
        let network = Arc::new(Self {
            hosts,
            cuts,
            delays,
            rng,
            peer_bytes,
            peer_messages: AtomicU64::new(0),
            regions,
            round_trip,
            wan_bytes,
        });
        let shared = Arc::clone(&network);
        proto::dial::simulate_network(Box::new(move |from, to| {
            let to: SocketAddr = to.parse().unwrap();
            Arc::clone(&shared).connect(from.unwrap_or(CLIENT), to).boxed()
        }));
        network
    }

    /// Returns the number of bytes that nodes have sent to each other.
    pub(crate) fn peer_bytes(&self) -> u64 {
        self.peer_bytes.load(Ordering::Relaxed)
    }

    /// Returns the number of writes to connections between nodes.
    pub(crate) fn peer_messages(&self) -> u64 {
        self.peer_messages.load(Ordering::Relaxed)
    }

    /// Returns the number of bytes that have crossed region boundaries.
    pub(crate) fn wan_bytes(&self) -> u64 {
        self.wan_bytes.load(Ordering::Relaxed)
    }

    pub(in crate::simulation) fn set_region(&self, address: IpAddr, region: &str) {
        self.regions.lock().insert(address, region.into());
    }

    fn crosses_regions(&self, from: IpAddr, to: IpAddr) -> bool {
        let regions = self.regions.lock();
        regions.get(&from).is_some_and(|region| Some(region) != regions.get(&to))
    }

    /// Removes all cuts and additional delays.
    pub(crate) fn heal(&self) {
        self.cuts.send_replace(BTreeSet::new());
        self.delays.lock().clear();
    }

    /// Delays the traffic from `from` to `to`.
    pub(in crate::simulation) fn delay(&self, from: IpAddr, to: IpAddr, delay: Duration) {
        self.delays.lock().insert((from, to), delay);
    }

    /// Ends the open streams from `from` to `to`. Bytes in the other direction still arrive.
    pub(in crate::simulation) fn close(self: &Arc<Self>, from: IpAddr, to: IpAddr) {
        let flows = self.hosts.lock().get(&from).map(|host| host.flows.clone());
        let flows = flows.iter().flatten().filter_map(Weak::upgrade).filter(|flow| flow.to == to);
        flows.for_each(|flow| self.send(&flow, &[]));
    }

    /// Stops the traffic from the first to the second address of each pair.
    pub(in crate::simulation) fn cut(&self, pairs: impl Iterator<Item = (IpAddr, IpAddr)>) {
        self.cuts.send_modify(|cuts| cuts.extend(pairs));
    }

    pub(in crate::simulation) fn listen(&self, address: IpAddr) -> Ports {
        let [main, redis] = [(); 2].map(|()| mpsc::channel(1024));
        let host = Host { main: main.0, redis: redis.0, flows: Vec::new() };
        self.hosts.lock().insert(address, host);
        Ports { main: main.1, redis: redis.1 }
    }

    /// Resets all connections from and to `address`, and refuses new ones.
    pub(in crate::simulation) fn disconnect(&self, address: IpAddr) {
        let Some(Host { flows, .. }) = self.hosts.lock().remove(&address) else { return };
        for flow in flows.iter().filter_map(Weak::upgrade) {
            // Bytes that are already on their way to another region still arrive.
            flow.pipe.lock().reset(Instant::now() + self.wan_delay(&flow));
        }
    }

    async fn connect(
        self: Arc<Self>,
        from: IpAddr,
        target: SocketAddr,
    ) -> io::Result<Box<dyn Stream>> {
        let to = target.ip();
        self.transmit(from, to).await;
        self.transmit(to, from).await;
        let crosses_regions = self.crosses_regions(from, to);
        let flows = [(from, to), (to, from)]
            .map(|(from, to)| Arc::new(Flow { from, to, crosses_regions, pipe: Mutex::default() }));
        let refused = || io::Error::new(io::ErrorKind::ConnectionRefused, "Connection refused");
        let accept = self.register(target, &flows).ok_or_else(refused)?;
        if from != CLIENT {
            self.register(SocketAddr::new(from, 0), &flows).ok_or_else(refused)?;
        }
        let [client, server] = [0, 1].map(|side| {
            Box::new(Socket {
                network: Arc::clone(&self),
                outbound: Arc::clone(&flows[side]),
                inbound: Arc::clone(&flows[1 - side]),
            })
        });
        accept.send((server, SocketAddr::new(from, 0))).await.map_err(|_| refused())?;
        if crosses_regions {
            sleep(self.round_trip).await; // the TCP handshake
        }
        Ok(client)
    }

    /// Adds a connection to the node at `address`. Returns its accept queue, unless it is down.
    fn register(&self, address: SocketAddr, flows: &[Arc<Flow>]) -> Option<mpsc::Sender<Accepted>> {
        let mut hosts = self.hosts.lock();
        let Host { main, redis, flows: known } = hosts.get_mut(&address.ip())?;
        if known.len() + flows.len() > known.capacity() {
            known.retain(|flow| flow.strong_count() > 0);
            known.reserve_exact(known.len() / 2);
        }
        known.extend(flows.iter().map(Arc::downgrade));
        Some(if address.port() == REDIS_PORT { redis.clone() } else { main.clone() })
    }

    /// Sends `bytes`, or the end of the stream if `bytes` is empty.
    fn send(self: &Arc<Self>, flow: &Arc<Flow>, bytes: &[u8]) {
        let (Flow { from, to, .. }, mut pipe) = (&**flow, flow.pipe.lock());
        if pipe.is_closed() {
            return;
        }
        trace::record(format_args!("{from} to {to}"), bytes);
        if ![from, to].contains(&&CLIENT) {
            self.peer_messages.fetch_add(1, Ordering::Relaxed);
            self.peer_bytes.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        }
        if flow.crosses_regions {
            self.wan_bytes.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        }
        let (is_held, is_cut) = (pipe.is_held(), self.cuts.borrow().contains(&(*from, *to)));
        let arrival = self.choose_arrival(flow);
        pipe.push((!is_held && !is_cut).then_some(arrival), bytes);
        if is_cut && !is_held {
            let (network, flow) = (Arc::clone(self), Arc::clone(flow));
            tokio::spawn(async move {
                network.wait_until_uncut(flow.from, flow.to).await;
                flow.pipe.lock().release(network.choose_arrival(&flow));
            });
        }
    }

    /// Waits for as long as a packet takes to get from `from` to `to`.
    async fn transmit(&self, from: IpAddr, to: IpAddr) {
        self.wait_until_uncut(from, to).await;
        sleep(self.choose_delay(from, to)).await;
    }

    async fn wait_until_uncut(&self, from: IpAddr, to: IpAddr) {
        while self.cuts.borrow().contains(&(from, to)) {
            drop(self.cuts.subscribe().wait_for(|cuts| !cuts.contains(&(from, to))).await);
            sleep(self.random_delay(RETRANSMIT_MS_MAX)).await;
        }
    }

    fn choose_arrival(&self, flow: &Flow) -> Instant {
        Instant::now() + self.choose_delay(flow.from, flow.to) + self.wan_delay(flow)
    }

    fn wan_delay(&self, flow: &Flow) -> Duration {
        if flow.crosses_regions { self.round_trip / 2 } else { Duration::ZERO }
    }

    fn choose_delay(&self, from: IpAddr, to: IpAddr) -> Duration {
        let extra = self.delays.lock().get(&(from, to)).copied();
        self.random_delay(DELAY_MS_MAX) + extra.unwrap_or_default()
    }

    fn random_delay(&self, max_ms: usize) -> Duration {
        Duration::from_millis(1 + self.rng.lock().below(max_ms) as u64)
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.inbound.pipe.lock().poll_read(context, out).map(Ok)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let mut pipe = self.outbound.pipe.lock();
        if pipe.is_reset() {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        let window = if self.outbound.crosses_regions { WAN_WINDOW_BYTES } else { WINDOW_BYTES };
        let length = ready!(pipe.poll_space(context, window)).min(bytes.len());
        drop(pipe);
        if length > 0 {
            self.network.send(&self.outbound, &bytes[..length]);
        }
        Poll::Ready(Ok(length))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.network.send(&self.outbound, &[]);
        Poll::Ready(Ok(()))
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        // There is no current runtime if the test's thread is exiting.
        if Handle::try_current().is_ok() {
            self.inbound.pipe.lock().close();
            self.network.send(&self.outbound, &[]);
        }
    }
}
