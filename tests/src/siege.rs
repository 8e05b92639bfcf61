//! Generates abusive traffic for a test cluster: random bytes, corrupted and truncated requests,
//! floods, and clients that never read responses. The traffic is seeded, bounded and sent only over
//! loopback.

use crate::process::{Cluster, run_ok};
use crate::rng::Rng;
use parking_lot::Mutex;
use proto::client::Client;
use proto::v1::{GetRequest, PutRequest};
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// A kind of abusive traffic. Each attacker thread sends one kind repeatedly, using a new
/// connection each time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Attack {
    /// Sends random bytes.
    Noise,
    /// Sends an HTTP/2 preface followed by random frames.
    Frames,
    /// Replays a recorded request with random bytes corrupted.
    Mutated,
    /// Replays a recorded request that is truncated at a random offset.
    Truncated,
    /// Sends frames and messages that declare the maximum possible length.
    Giant,
    /// Opens and resets streams as fast as possible.
    Resets,
    /// Requests large values and never reads the responses.
    SlowReader,
    /// Sends one byte per second.
    SlowLoris,
    /// Requests large values over HTTP/1.1 and never reads the responses.
    HttpSlowReader,
    /// Uploads a value over HTTP/1.1 at one byte per second.
    HttpSlowWriter,
    /// Sends the peer protocol's preamble followed by garbage.
    Link,
}

/// Every kind of attack.
pub const ATTACKS: [Attack; 11] = [
    Attack::Noise,
    Attack::Frames,
    Attack::Mutated,
    Attack::Truncated,
    Attack::Giant,
    Attack::Resets,
    Attack::SlowReader,
    Attack::SlowLoris,
    Attack::HttpSlowReader,
    Attack::HttpSlowWriter,
    Attack::Link,
];

/// The number of large values that slow readers can request.
const LARGE_VALUE_COUNT: usize = 8;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const WINDOW_UPDATE: u8 = 8;

/// The maximum time for which an attacker keeps a connection open if the node does not close it.
const HOLD_MAX: Duration = Duration::from_secs(2);

/// The maximum time for which a slow reader keeps its connection open.
const SLOW_HOLD_MAX: Duration = Duration::from_secs(12);

/// Encodes one HTTP/2 frame.
pub fn encode_http2_frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut frame = (payload.len() as u32).to_be_bytes()[1..].to_vec();
    frame.extend([kind, flags]);
    frame.extend(stream.to_be_bytes());
    frame.extend(payload);
    frame
}

/// The bytes that a client has sent on one connection.
type Recording = Arc<Mutex<Vec<u8>>>;

/// Records plaintext client traffic to the cluster's first node, with one recording per connection.
/// Returns two lists of recordings. The first contains requests for small values, which the attacks
/// corrupt before replaying. The second contains gets of large values, which the slow-reader attack
/// replays.
///
/// # Panics
///
/// Panics if a request fails.
pub fn record_traffic(cluster: &Cluster) -> (Vec<Vec<u8>>, Vec<Vec<u8>>) {
    let large = vec![7; 1024 * 1024];
    for number in 0..LARGE_VALUE_COUNT {
        run_ok(cluster.kvctl(&["put", &format!("large{number}")]).stdin(&large));
    }
    let address = &cluster.nodes[0].address;
    let small = record_through_proxy(address, |proxy| send_requests(cluster, proxy, 64, 0));
    let large = record_through_proxy(address, |proxy| send_requests(cluster, proxy, 0, 16));
    assert!(small.iter().any(|sent| sent.len() > 1000), "no requests were recorded");
    (small, large)
}

/// Sends `small` put/get pairs with small values, followed by `large` gets of large values.
fn send_requests(cluster: &Cluster, address: &str, small: usize, large: usize) {
    let address = [address.to_owned()];
    let client = cluster
        .block_on(Client::connect(&address, Duration::from_secs(10)))
        .expect("failed to connect through the proxy");
    cluster.block_on(async {
        let mut kv = client.kv();
        let get = |key: String| GetRequest { key: key.into_bytes().into(), ..Default::default() };
        for number in 0..small {
            let key = format!("r{number}").into_bytes().into();
            let value = vec![1; 100].into();
            kv.put(PutRequest { key, value, ..Default::default() }).await.expect("put failed");
            kv.get(get(format!("r{number}"))).await.expect("get failed");
        }
        for number in 0..large {
            kv.get(get(format!("large{}", number % LARGE_VALUE_COUNT))).await.expect("get failed");
        }
        let ask = proto::v1::GetClusterRequest::default();
        client.admin().get_cluster(ask).await.expect("failed to get the cluster view");
    });
}

/// Starts a recording proxy for `address` and calls `run_client` with the proxy's address. Returns
/// the bytes that clients sent on each connection.
///
/// # Panics
/// Panics if the proxy cannot listen on the loopback interface.
fn record_through_proxy(address: &str, run_client: impl FnOnce(&str)) -> Vec<Vec<u8>> {
    let listener = TcpListener::bind("127.0.0.1:0").expect("failed to bind the proxy");
    let proxy = listener.local_addr().expect("failed to get the proxy's address").to_string();
    let recorded: Arc<Mutex<Vec<Recording>>> = Arc::default();
    let (to, all) = (address.to_owned(), Arc::clone(&recorded));
    std::thread::spawn(move || {
        for client in listener.incoming() {
            let Ok(client) = client else { return };
            let Ok(server) = TcpStream::connect(&to) else { return };
            let sent = Arc::new(Mutex::new(Vec::new()));
            all.lock().push(Arc::clone(&sent));
            let (from_client, to_server) = (clone_stream(&client), clone_stream(&server));
            std::thread::spawn(move || forward_bytes(from_client, to_server, Some(&sent)));
            std::thread::spawn(move || forward_bytes(server, client, None));
        }
    });
    run_client(&proxy);
    let recorded = recorded.lock();
    recorded.iter().map(|sent| sent.lock().clone()).collect()
}

fn clone_stream(stream: &TcpStream) -> TcpStream {
    stream.try_clone().expect("failed to duplicate the socket")
}

fn forward_bytes(mut from: TcpStream, mut to: TcpStream, keep: Option<&Mutex<Vec<u8>>>) {
    let mut bytes = [0; 16 * 1024];
    while let Ok(read @ 1..) = from.read(&mut bytes) {
        if let Some(keep) = keep {
            keep.lock().extend(&bytes[..read]);
        }
        if to.write_all(&bytes[..read]).is_err() {
            break;
        }
    }
    let _ = to.shutdown(Shutdown::Both); // the connection may already be closed
}

/// A set of running attacker threads. Dropping the `Siege` stops the threads.
pub struct Siege {
    stop: Arc<AtomicBool>,
    connections: Arc<AtomicU64>,
    attackers: Vec<std::thread::JoinHandle<()>>,
}

impl Siege {
    /// Starts one attacker thread for each entry in `attacks`. Each connection goes to a node
    /// chosen at random from `addresses`. `recorded` contains the requests to corrupt, and `large`
    /// contains the gets of large values.
    pub fn start(
        attacks: &[Attack],
        addresses: Vec<String>,
        recorded: Vec<Vec<u8>>,
        large: Vec<Vec<u8>>,
        seed: u64,
    ) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let connections = Arc::new(AtomicU64::new(0));
        let addresses = Arc::new(addresses);
        let (recorded, large) = (Arc::new(recorded), Arc::new(large));
        let attack = |(number, attack): (usize, &Attack)| {
            let attack = *attack;
            let (stop, connections) = (Arc::clone(&stop), Arc::clone(&connections));
            let addresses = Arc::clone(&addresses);
            let recorded = match attack {
                Attack::SlowReader => Arc::clone(&large),
                _ => Arc::clone(&recorded),
            };
            let mut rng = Rng::new(seed + number as u64);
            std::thread::spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    let address = &addresses[rng.below(addresses.len())];
                    // Errors are expected, because the node may close the connection at any time.
                    let _ = attack_once(attack, address, &recorded, &mut rng, &stop);
                    connections.fetch_add(1, Ordering::Relaxed);
                }
            })
        };
        let attackers = attacks.iter().enumerate().map(attack).collect();
        Self { stop, connections, attackers }
    }

    /// Returns the number of connections made so far.
    pub fn connections(&self) -> u64 {
        self.connections.load(Ordering::Relaxed)
    }
}

impl Drop for Siege {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for attacker in self.attackers.drain(..) {
            let _ = attacker.join(); // a panic has already been printed
        }
    }
}

fn attack_once(
    attack: Attack,
    address: &str,
    recorded: &[Vec<u8>],
    rng: &mut Rng,
    stop: &AtomicBool,
) -> io::Result<()> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_write_timeout(Some(HOLD_MAX))?;
    stream.set_read_timeout(Some(Duration::from_millis(100)))?;
    match attack {
        Attack::Noise => stream.write_all(&generate_noise(rng, 4096))?,
        Attack::Frames => {
            stream.write_all(PREFACE)?;
            stream.write_all(&encode_http2_frame(SETTINGS, 0, 0, &[]))?;
            for _ in 0..rng.below(64) {
                let (kind, flags) = (rng.below(12) as u8, rng.below(256) as u8);
                let stream_id = rng.below(16) as u32;
                stream.write_all(&encode_http2_frame(
                    kind,
                    flags,
                    stream_id,
                    &generate_noise(rng, 256),
                ))?;
            }
        }
        Attack::Mutated => {
            let mut sent = pick_recording(recorded, rng);
            for _ in 0..=rng.below(8) {
                if !sent.is_empty() {
                    let at = rng.below(sent.len());
                    sent[at] = rng.below(256) as u8;
                }
            }
            stream.write_all(&sent)?;
        }
        Attack::Truncated => {
            let sent = pick_recording(recorded, rng);
            let end = rng.below(sent.len() + 1);
            stream.write_all(&sent[..end])?;
            if rng.below(2) == 0 {
                stream.shutdown(Shutdown::Write)?;
            }
        }
        Attack::Giant => {
            stream.write_all(PREFACE)?;
            stream.write_all(&encode_http2_frame(SETTINGS, 0, 0, &[]))?;
            match rng.below(2) {
                // Declare a 16 MiB frame but send only a little of it.
                0 => stream.write_all(&[255, 255, 255, rng.below(10) as u8, 0, 0, 0, 0, 1])?,
                // Declare a 4 GiB message on the stream of a recorded request.
                _ => {
                    let (headers, stream_id) = pick_header_block(recorded, rng);
                    stream.write_all(&encode_http2_frame(HEADERS, 4, stream_id, &headers))?;
                    stream.write_all(&encode_http2_frame(
                        0,
                        0,
                        stream_id,
                        &[0, 255, 255, 255, 255, 1, 2, 3],
                    ))?;
                }
            }
            stream.write_all(&generate_noise(rng, 1024))?;
        }
        Attack::Resets => {
            stream.write_all(PREFACE)?;
            stream.write_all(&encode_http2_frame(SETTINGS, 0, 0, &[]))?;
            let (headers, _) = pick_header_block(recorded, rng);
            for number in 0..2000 {
                let stream_id = number * 2 + 1;
                let mut both = encode_http2_frame(HEADERS, 4, stream_id, &headers);
                both.extend(encode_http2_frame(RST_STREAM, 0, stream_id, &8_u32.to_be_bytes()));
                stream.write_all(&both)?;
            }
        }
        Attack::SlowReader => {
            replay_requests(&mut stream, recorded)?;
            hold_connection(&stream, SLOW_HOLD_MAX, stop);
            return Ok(());
        }
        Attack::SlowLoris => return send_slowly(&mut stream, &PREFACE[..20], stop),
        Attack::HttpSlowReader => {
            for number in 0..2 * LARGE_VALUE_COUNT {
                let path = format!("/v1/kv/default/large{}", number % LARGE_VALUE_COUNT);
                write!(stream, "GET {path} HTTP/1.1\r\nhost: kvd\r\n\r\n")?;
            }
            hold_connection(&stream, SLOW_HOLD_MAX, stop);
            return Ok(());
        }
        Attack::HttpSlowWriter => {
            let length = format!("content-length: {}", 1024 * 1024);
            write!(stream, "PUT /v1/kv/default/slow HTTP/1.1\r\nhost: kvd\r\n{length}\r\n\r\n")?;
            return send_slowly(&mut stream, &[7; 12], stop);
        }
        Attack::Link => {
            stream.write_all(b"\0kvd link 1\n")?;
            // Declare a message of up to 256 MiB but send only a little of it.
            stream.write_all(&[1, rng.below(16) as u8, 0, 0, rng.below(64) as u8])?;
            stream.write_all(&generate_noise(rng, 4096))?;
        }
    }
    let until = Instant::now() + HOLD_MAX;
    let mut received = [0; 4096];
    while Instant::now() < until && !stop.load(Ordering::Relaxed) {
        match stream.read(&mut received) {
            Ok(0) => break,
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Replays all recorded requests, after enlarging the HTTP/2 connection's flow-control window to
/// about 1 GiB.
///
/// # Errors
/// Returns an error if the node closes the connection before all requests are sent.
pub fn replay_requests(stream: &mut TcpStream, recorded: &[Vec<u8>]) -> io::Result<()> {
    stream.write_all(PREFACE)?;
    stream.write_all(&encode_http2_frame(SETTINGS, 0, 0, &[]))?;
    stream.write_all(&encode_http2_frame(WINDOW_UPDATE, 0, 0, &0x3fff_0000_u32.to_be_bytes()))?;
    for sent in recorded {
        // Replay the recorded requests as the first streams of this connection.
        stream.write_all(sent.strip_prefix(PREFACE).unwrap_or(sent))?;
    }
    Ok(())
}

/// Sends one byte per second.
fn send_slowly(stream: &mut TcpStream, bytes: &[u8], stop: &AtomicBool) -> io::Result<()> {
    for byte in bytes {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        stream.write_all(&[*byte])?;
        hold_connection(stream, Duration::from_secs(1), stop);
    }
    Ok(())
}

/// Keeps the connection open without reading from it.
fn hold_connection(_: &TcpStream, at_most: Duration, stop: &AtomicBool) {
    let until = Instant::now() + at_most;
    while Instant::now() < until && !stop.load(Ordering::Relaxed) {
        std::thread::sleep(Duration::from_millis(50));
    }
}

fn generate_noise(rng: &mut Rng, max_len: usize) -> Vec<u8> {
    (0..rng.below(max_len)).map(|_| rng.below(256) as u8).collect()
}

fn pick_recording(recorded: &[Vec<u8>], rng: &mut Rng) -> Vec<u8> {
    recorded[rng.below(recorded.len())].clone()
}

/// Returns the header block and stream ID of a random recorded request.
fn pick_header_block(recorded: &[Vec<u8>], rng: &mut Rng) -> (Vec<u8>, u32) {
    let sent = pick_recording(recorded, rng);
    let mut rest = sent.strip_prefix(PREFACE).unwrap_or(&sent);
    while let Some((header, more)) = rest.split_at_checked(9) {
        let length =
            usize::from(header[0]) << 16 | usize::from(header[1]) << 8 | usize::from(header[2]);
        let Some((payload, after)) = more.split_at_checked(length) else { break };
        if header[3] == HEADERS && header[4] & 0x28 == 0 {
            let stream = u32::from_be_bytes([header[5], header[6], header[7], header[8]]);
            return (payload.to_vec(), stream);
        }
        rest = after;
    }
    (Vec::new(), 1)
}
