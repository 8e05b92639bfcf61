//! A simulated wide-area network for `kvd dev`. Each node advertises the address of a TCP proxy,
//! which delays or blocks the traffic from other regions. The third byte of an IP address is the
//! index of its region.

use anyhow::Context;
use kvd_runtime::clock;
use kvd_runtime::stderr::print_line;
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// Name of the file that lists the regions to cut off.
pub(super) const CUT_FILE: &str = "cut";

/// Interval between reads of the file that lists the regions to cut off.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Time after which a blocked connection is closed. Its nodes have given up on it by then.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum size of one read from a connection.
const CHUNK_BYTES: usize = 64 * 1024;

/// The maximum number of chunks in flight in one direction of a connection.
const CHUNKS_MAX: usize = 1024;

/// The path between the two regions of a connection.
#[derive(Clone)]
struct Route {
    regions: [usize; 2],
    delays: Delays,
    /// The indexes of the regions that are cut off.
    cut: watch::Receiver<BTreeSet<usize>>,
}

/// The latency between regions.
#[derive(Clone, Copy)]
pub(super) struct Delays {
    pub(super) round_trip: Duration,
    /// The maximum random delay that is added.
    pub(super) jitter: Duration,
}

/// The proxies of a cluster.
pub(super) struct Wan {
    delays: Delays,
    cut: watch::Receiver<BTreeSet<usize>>,
    /// The advertised addresses that have a proxy.
    proxied: BTreeSet<SocketAddr>,
}

impl Wan {
    /// Starts watching the cut file in `dir`.
    pub(super) fn start(regions: &[String], delays: Delays, dir: &Path) -> Self {
        let cut_file = dir.join(CUT_FILE);
        // The nodes must be able to reach each other when the cluster starts.
        let _ = std::fs::remove_file(&cut_file); // the file usually does not exist
        let (sender, cut) = watch::channel(BTreeSet::new());
        tokio::spawn(watch_cut_file(cut_file, regions.to_vec(), sender));
        Self { delays, cut, proxied: BTreeSet::new() }
    }

    /// Starts a proxy from a node's advertised address to its listen address, unless one is running.
    pub(super) async fn proxy(
        &mut self,
        advertised: SocketAddr,
        node: SocketAddr,
    ) -> anyhow::Result<()> {
        if self.proxied.contains(&advertised) {
            return Ok(());
        }
        let listener = TcpListener::bind(advertised).await;
        let listener = listener.with_context(|| {
            format!("cannot listen on {advertised}; choose another --base-port")
        })?;
        self.proxied.insert(advertised);

        let (delays, cut) = (self.delays, self.cut.clone());
        tokio::spawn(async move {
            loop {
                let Ok((stream, from)) = listener.accept().await else {
                    sleep(POLL_INTERVAL).await; // the process may be out of file descriptors
                    continue;
                };
                let route =
                    Route { regions: [from, node].map(region_index), delays, cut: cut.clone() };
                tokio::spawn(route.proxy(stream, node));
            }
        });
        Ok(())
    }
}

fn region_index(address: SocketAddr) -> usize {
    match address.ip() {
        IpAddr::V4(ip) => ip.octets()[2].into(),
        IpAddr::V6(_) => 0,
    }
}

async fn watch_cut_file(file: PathBuf, regions: Vec<String>, cut: watch::Sender<BTreeSet<usize>>) {
    let mut before = String::new();
    loop {
        sleep(POLL_INTERVAL).await;
        let text = std::fs::read_to_string(&file).unwrap_or_default();
        if text == before {
            continue;
        }
        let names =
            text.split(|it: char| it.is_whitespace() || it == ',').filter(|it| !it.is_empty());
        let (known, unknown): (Vec<&str>, Vec<&str>) =
            names.partition(|name| regions.iter().any(|it| it == name));
        for name in unknown {
            print_line(&format!("{}: ignoring unknown region {name:?}", file.display()));
        }
        match &known[..] {
            [] => print_line("all regions are connected"),
            known => print_line(&format!("cut off: {}", known.join(", "))),
        }
        cut.send_replace(
            (0..regions.len()).filter(|at| known.contains(&&regions[*at][..])).collect(),
        );
        before = text;
    }
}

impl Route {
    fn is_local(&self) -> bool {
        self.regions[0] == self.regions[1]
    }

    /// Waits until neither region is cut off. Returns `None` if that takes too long.
    async fn wait_until_open(&mut self) -> Option<()> {
        let regions = self.regions;
        let open = self.cut.wait_for(|cut| !regions.iter().any(|it| cut.contains(it)));
        timeout(BLOCKED_TIMEOUT, open).await.ok()?.ok().map(drop)
    }

    async fn proxy(mut self, mut near: TcpStream, node: SocketAddr) -> Option<()> {
        if !self.is_local() {
            self.wait_until_open().await?;
            sleep(self.delays.round_trip).await; // the TCP handshake
        }
        let mut far = TcpStream::connect(node).await.ok()?;
        near.set_nodelay(true).and(far.set_nodelay(true)).ok()?;
        if self.is_local() {
            return tokio::io::copy_bidirectional(&mut near, &mut far).await.ok().map(drop);
        }
        let ((near_in, near_out), (far_in, far_out)) = (near.split(), far.split());
        tokio::select! {
            ended = self.clone().carry(near_in, far_out) => ended,
            ended = self.carry(far_in, near_out) => ended,
        }
    }

    /// Forwards the traffic in one direction of a connection between regions until it ends.
    async fn carry(
        mut self,
        mut source: ReadHalf<'_>,
        mut destination: WriteHalf<'_>,
    ) -> Option<()> {
        let (sender, mut in_flight) = mpsc::channel::<(Instant, Vec<u8>)>(CHUNKS_MAX);
        let Delays { round_trip, jitter } = self.delays;
        let read = async {
            let mut buffer = vec![0; CHUNK_BYTES];
            loop {
                let length = source.read(&mut buffer).await.unwrap_or(0);
                let extra =
                    Duration::from_micros(clock::random_u64() % (jitter.as_micros() as u64 + 1));
                let chunk = (clock::now() + (round_trip + extra) / 2, buffer[..length].to_vec());
                if sender.send(chunk).await.is_err() || length == 0 {
                    return std::future::pending().await;
                }
            }
        };
        let write = async {
            loop {
                let (due, bytes) = in_flight.recv().await?;
                if due > clock::now() {
                    sleep_until(due).await;
                }
                self.wait_until_open().await.filter(|()| !bytes.is_empty())?;
                destination.write_all(&bytes).await.ok()?;
            }
        };
        tokio::select! {
            ended = read => ended,
            ended = write => ended,
        }
    }
}
