//! Tests that background transfers use dedicated connections and do not delay client requests.

use proto::v1::{GetRequest, PutRequest};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};
use tests::eventually;
use tests::process::{Cluster, run, run_ok, to_string_lossy};

/// The number of hints that the test creates.
const HINT_COUNT: usize = 40;
const HINT_BYTES: usize = 512 * 1024;

/// The timeout after which a node drops a stalled peer connection. A request that was queued behind
/// stalled bulk traffic would be delayed by at least this much.
const LINK_TIMEOUT: Duration = Duration::from_secs(5);

/// The request timeout. It exceeds [`LINK_TIMEOUT`], so that a stalled request does not time out
/// before the connection does.
const REQUEST_TIMEOUT_MS: u32 = 20_000;

/// A TCP proxy that simulates stalled connections to a node. If `is_stalling` is set when a
/// connection is accepted, the proxy forwards a small amount of data on that connection and then
/// stops.
struct StallingProxy {
    address: String,
    is_stalling: Arc<AtomicBool>,
    stalled_count: Arc<AtomicUsize>,
}

impl StallingProxy {
    fn start(node: String) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (narrow, stuck) = (Arc::new(AtomicBool::new(false)), Arc::default());
        let proxy =
            Self { address, is_stalling: Arc::clone(&narrow), stalled_count: Arc::clone(&stuck) };
        thread::spawn(move || {
            for from in listener.incoming().map_while(Result::ok) {
                let Ok(to) = TcpStream::connect(&node) else { continue };
                let (back, forth) = (from.try_clone().unwrap(), to.try_clone().unwrap());
                thread::spawn(move || forward_up_to_limit(&to, &back, usize::MAX));
                let remaining_bytes =
                    if narrow.load(Ordering::SeqCst) { HINT_BYTES / 2 } else { usize::MAX };
                let stuck = Arc::clone(&stuck);
                thread::spawn(move || {
                    if forward_up_to_limit(&from, &forth, remaining_bytes) {
                        stuck.fetch_add(1, Ordering::SeqCst);
                        thread::sleep(Duration::from_secs(600)); // both ends stay open
                    }
                });
            }
        });
        proxy
    }
}

/// Copies bytes from `from` to `to` until either connection closes or `remaining_bytes` have been
/// copied. Returns true if the byte limit was reached.
fn forward_up_to_limit(
    mut from: &TcpStream,
    mut to: &TcpStream,
    mut remaining_bytes: usize,
) -> bool {
    let mut buffer = [0; 16 * 1024];
    while remaining_bytes > 0 {
        let read = from.read(&mut buffer).unwrap_or(0);
        if read == 0 || to.write_all(&buffer[..read]).is_err() {
            let _ = from.shutdown(std::net::Shutdown::Both);
            let _ = to.shutdown(std::net::Shutdown::Both);
            return false;
        }
        remaining_bytes = remaining_bytes.saturating_sub(read);
    }
    true
}

/// Returns the number of hints that n1 stores for n3.
fn count_pending_hints(cluster: &Cluster) -> usize {
    let listed = run(cluster.kvctl_via(0, &["hints", "list", "--node", "n1", "-o", "json"]));
    let listed: serde_json::Value = serde_json::from_slice(&listed.stdout).unwrap();
    let of_n3 = listed["data"].as_array().unwrap().iter().filter(|hint| hint["target"] == "n3");
    of_n3.map(|hint| hint["keys"].as_str().unwrap().parse::<usize>().unwrap()).sum()
}

#[test]
fn stalled_bulk_transfer_does_not_delay_requests_to_the_same_node() {
    let off = [("KVD_REPAIR_EVERY", "off".to_owned()), ("KVD_GC_AFTER", "off".to_owned())];
    let mut cluster = Cluster::start_blank_with(3, |node| node.env = off.to_vec());
    let proxy = StallingProxy::start(cluster.nodes[2].address.clone());
    let member = |at: usize| format!("n{}={}", at + 1, cluster.nodes[at].address);
    let members = [member(0), member(1), format!("n3={}", proxy.address)];
    run_ok(cluster.kvctl(&["cluster", "init", "--name", "test", "--yes"]).with_args(&members));

    cluster.nodes[2].kill();
    cluster.wait_until_up(0, &["n1", "n2"]);
    let client = cluster.client(0);
    for i in 0..HINT_COUNT {
        let value = vec![i as u8; HINT_BYTES].into();
        let put = PutRequest { key: format!("large{i}").into(), value, ..Default::default() };
        cluster.block_on(async { client.kv().put(put).await }).unwrap();
    }
    eventually("a hint for every write", || {
        (count_pending_hints(&cluster) == HINT_COUNT).then_some(())
    });
    run_ok(cluster.kvctl_via(0, &["hints", "pause", "--node", "n1"]));
    cluster.nodes[2].start();
    // n3 may count as up before n1 reconnects, and the request link must not be the one that stalls.
    eventually("n1 to reconnect to n3", || {
        let get = GetRequest { key: "k0".into(), r: Some(3), ..Default::default() };
        cluster.block_on(async { client.kv().get(get).await }).ok()
    });

    let log_offset = cluster.nodes[0].log().len();
    proxy.is_stalling.store(true, Ordering::SeqCst);
    run_ok(cluster.kvctl_via(0, &["hints", "resume", "--node", "n1"]));
    eventually("hint delivery to stall", || {
        (proxy.stalled_count.load(Ordering::SeqCst) > 0).then_some(())
    });
    let (began, mut slowest, mut done) = (Instant::now(), Duration::ZERO, 0);
    // Run for as long as it takes to detect a dead connection.
    while began.elapsed() < LINK_TIMEOUT || done < 50 {
        let key = format!("k{}", done % 10);
        let put = PutRequest {
            key: key.clone().into(),
            value: vec![b'v'; 1000].into(),
            w: Some(3),
            timeout_ms: REQUEST_TIMEOUT_MS,
            ..Default::default()
        };
        let (r, timeout_ms) = (Some(3), REQUEST_TIMEOUT_MS);
        let get = GetRequest { key: key.into(), r, timeout_ms, ..Default::default() };
        let started = Instant::now();
        cluster.block_on(async {
            // Pass each get's context to the put, so that siblings do not accumulate.
            let seen = client.kv().get(get).await.unwrap().into_inner();
            client.kv().put(PutRequest { context: seen.context, ..put }).await.unwrap();
        });
        slowest = slowest.max(started.elapsed());
        done += 1;
    }
    eprintln!("{done} puts and gets, the slowest pair {slowest:?}");
    assert!(slowest < LINK_TIMEOUT, "the slowest of {done} took {slowest:?}");
    assert_eq!(count_pending_hints(&cluster), HINT_COUNT, "hint delivery must stay stalled");
    let up = run_ok(cluster.kvctl_via(0, &["nodes", "list", "--state", "up", "-o", "name"]));
    assert_eq!(
        to_string_lossy(&up).split_whitespace().count(),
        3,
        "a stalled bulk connection must not mark the node as down"
    );

    // The stalled connection is dropped and replaced.
    proxy.is_stalling.store(false, Ordering::SeqCst);
    eventually("all hints to be delivered", || (count_pending_hints(&cluster) == 0).then_some(()));
    let [one, three] = ["n1", "n3"].map(|on| cluster.read_copy(0, on, b"large0"));
    assert!(three.present && one.digest == three.digest);
    let log = cluster.nodes[0].log();
    assert!(
        !log[log_offset..].contains("lost peer connection to n3"),
        "the request connection must stay intact: {log}"
    );
}
