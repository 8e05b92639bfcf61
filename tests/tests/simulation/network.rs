//! An in-memory network with seeded delays, in which links can be cut.
//!
//! Like TCP, a connection never drops or reorders bytes. Bytes that were sent during a cut arrive
//! after it has healed, even if their sender has closed the connection in the meantime.

use futures_util::FutureExt;
use proto::dial::Stream;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tests::rng::Rng;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, ReadHalf, WriteHalf, duplex, split};
use tokio::sync::{broadcast, mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

/// The source address of all clients.
const CLIENT: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

const SOCKET_BUFFER_BYTES: usize = 256 * 1024;
const WAN_CHUNKS_MAX: usize = 1024;
const DELAY_MS_MAX: usize = 3;

/// The maximum time between the end of a cut and the next retransmission on a connection.
const RETRANSMIT_MS_MAX: usize = 3000;

type Accepted = (DuplexStream, SocketAddr);

/// A running node's accept queue, and a token that resets its connections.
type Host = (mpsc::Sender<Accepted>, CancellationToken);

pub(crate) struct Network {
    hosts: Mutex<BTreeMap<IpAddr, Host>>,
    /// The pairs of source and destination between which no bytes pass.
    cuts: watch::Sender<BTreeSet<(IpAddr, IpAddr)>>,
    /// Additional one-way delays, by source and destination.
    delays: Mutex<BTreeMap<(IpAddr, IpAddr), Duration>>,
    /// Announces the source and destination of streams that must end now.
    closing: broadcast::Sender<(IpAddr, IpAddr)>,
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
    pub(super) fn install(seed: u64, round_trip: Duration) -> Arc<Self> {
        let (hosts, cuts, delays, peer_bytes, regions, wan_bytes) = Default::default();
        let (closing, rng) = (broadcast::Sender::new(16), Mutex::new(Rng::new(seed)));
        let network = Arc::new(Self {
            hosts,
            cuts,
            delays,
            closing,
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
            Arc::clone(&shared).connect(from.unwrap_or(CLIENT), to.ip()).boxed()
        }));
        network
    }

    /// Returns the number of bytes that nodes have sent to each other.
    pub(crate) fn peer_bytes(&self) -> u64 {
        self.peer_bytes.load(Ordering::Relaxed)
    }

    /// Returns the number of writes to connections between nodes. Writes that follow each other within
    /// the network delay may count as one.
    pub(crate) fn peer_messages(&self) -> u64 {
        self.peer_messages.load(Ordering::Relaxed)
    }

    /// Returns the number of bytes that have crossed region boundaries.
    pub(crate) fn wan_bytes(&self) -> u64 {
        self.wan_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn set_region(&self, address: IpAddr, region: &str) {
        self.regions.lock().unwrap().insert(address, region.into());
    }

    fn crosses_regions(&self, from: IpAddr, to: IpAddr) -> bool {
        let regions = self.regions.lock().unwrap();
        regions.get(&from).is_some_and(|region| Some(region) != regions.get(&to))
    }

    /// Removes all cuts and additional delays.
    pub(crate) fn heal(&self) {
        self.cuts.send_replace(BTreeSet::new());
        self.delays.lock().unwrap().clear();
    }

    /// Delays the traffic from `from` to `to`.
    pub(super) fn delay(&self, from: IpAddr, to: IpAddr, delay: Duration) {
        self.delays.lock().unwrap().insert((from, to), delay);
    }

    /// Ends the open streams from `from` to `to`. Bytes in the other direction still arrive.
    pub(super) fn close(&self, from: IpAddr, to: IpAddr) {
        self.closing.send((from, to)).unwrap();
    }

    /// Stops the traffic from the first to the second address of each pair.
    pub(super) fn cut(&self, pairs: impl Iterator<Item = (IpAddr, IpAddr)>) {
        self.cuts.send_modify(|cuts| cuts.extend(pairs));
    }

    pub(super) fn listen(&self, address: IpAddr) -> mpsc::Receiver<Accepted> {
        let (accept, accepted) = mpsc::channel(1024);
        self.hosts.lock().unwrap().insert(address, (accept, CancellationToken::new()));
        accepted
    }

    /// Resets all connections from and to `address`, and refuses new ones.
    pub(super) fn disconnect(&self, address: IpAddr) {
        self.hosts.lock().unwrap().remove(&address).unwrap().1.cancel();
    }

    async fn connect(self: Arc<Self>, from: IpAddr, to: IpAddr) -> io::Result<Box<dyn Stream>> {
        self.transmit(from, to).await;
        self.transmit(to, from).await;
        let find = |address| self.hosts.lock().unwrap().get(&address).cloned();
        let refused = || io::Error::other("Connection refused");
        let (accept, reset) = find(to).ok_or_else(refused)?;
        let local_reset = match from {
            CLIENT => CancellationToken::new(),
            _ => find(from).ok_or_else(refused)?.1,
        };
        let [(client, near), (server, far)] = [(); 2].map(|()| duplex(SOCKET_BUFFER_BYTES));
        accept.send((server, SocketAddr::new(from, 0))).await.map_err(|_| refused())?;
        let ((near_in, mut near_out), (far_in, mut far_out)) = (split(near), split(far));
        if self.crosses_regions(from, to) {
            sleep(self.round_trip).await; // the TCP handshake
            [near_out, far_out] = [near_out, far_out].map(|out| self.add_wan_delay(out));
        }
        tokio::spawn(async move {
            let both = async {
                tokio::join!(
                    self.pump((from, near_in), (to, far_out)),
                    self.pump((to, far_in), (from, near_out))
                )
            };
            local_reset.run_until_cancelled(reset.run_until_cancelled(both)).await;
        });
        Ok(Box::new(client))
    }

    /// Returns a stream whose bytes reach `destination` after half the round trip between regions.
    fn add_wan_delay(
        self: &Arc<Self>,
        mut destination: WriteHalf<DuplexStream>,
    ) -> WriteHalf<DuplexStream> {
        let (network, (entrance, mut source)) = (Arc::clone(self), duplex(SOCKET_BUFFER_BYTES));
        let (sender, mut in_flight) = mpsc::channel(WAN_CHUNKS_MAX);
        tokio::spawn(async move {
            let mut buffer = Vec::with_capacity(1024);
            while let Ok(length @ 1..) = source.read_buf(&mut buffer).await {
                network.wan_bytes.fetch_add(length as u64, Ordering::Relaxed);
                let chunk = (Instant::now() + network.round_trip / 2, buffer.clone());
                buffer.reserve(length); // grow the buffer if it was filled
                buffer.clear();
                if sender.send(chunk).await.is_err() {
                    break;
                }
            }
        });
        tokio::spawn(async move {
            while let Some((due, bytes)) = in_flight.recv().await {
                sleep_until(due).await;
                destination.write_all(&bytes).await?;
            }
            destination.shutdown().await
        });
        split(entrance).1
    }

    /// Carries the bytes of one direction of a connection.
    async fn pump(
        &self,
        (from, mut source): (IpAddr, ReadHalf<DuplexStream>),
        (to, mut destination): (IpAddr, WriteHalf<DuplexStream>),
    ) {
        let mut bytes = Vec::with_capacity(1024);
        let mut closing = self.closing.subscribe();
        loop {
            let is_open = tokio::select! {
                biased;
                () = async { while closing.recv().await != Ok((from, to)) {} } => false,
                read = source.read_buf(&mut bytes) => read.is_ok_and(|read| read > 0),
            };
            self.transmit(from, to).await;
            if ![from, to].contains(&CLIENT) {
                self.peer_messages.fetch_add(1, Ordering::Relaxed);
                self.peer_bytes.fetch_add(bytes.len() as u64, Ordering::Relaxed);
            }
            if !is_open || destination.write_all(&bytes).await.is_err() {
                return drop(destination.shutdown().await);
            }
            bytes.reserve(bytes.len()); // grow the buffer if it was filled
            bytes.clear();
        }
    }

    /// Waits for as long as a packet takes to get from `from` to `to`.
    async fn transmit(&self, from: IpAddr, to: IpAddr) {
        let random_delay = |max_ms| {
            sleep(Duration::from_millis(1 + self.rng.lock().unwrap().below(max_ms) as u64))
        };
        while self.cuts.borrow().contains(&(from, to)) {
            drop(self.cuts.subscribe().wait_for(|cuts| !cuts.contains(&(from, to))).await);
            random_delay(RETRANSMIT_MS_MAX).await;
        }
        let delay = self.delays.lock().unwrap().get(&(from, to)).copied();
        if let Some(delay) = delay {
            sleep(delay).await;
        }
        random_delay(DELAY_MS_MAX).await;
    }
}
