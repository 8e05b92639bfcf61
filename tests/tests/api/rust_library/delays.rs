//! Tests that an attempt that reaches its node late cannot replace a later write.

use super::create_keyspaces;
use kvd_client::{Client, Outcome, Write};
use parking_lot::Mutex;
use std::io::{self, Read, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use tests::WAIT_TIMEOUT;
use tests::http::send_request;
use tests::process::Cluster;

const PREFACE_BYTES: usize = 24;
const FRAME_HEADER_BYTES: usize = 9;
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const END_STREAM: u8 = 1;

/// If set, the relay passes the next request to this channel and disconnects the client.
type Trap = Mutex<Option<Sender<HeldRequest>>>;

struct HeldRequest {
    frames: Vec<u8>,
    node: TcpStream,
    responses: Receiver<()>,
}

impl HeldRequest {
    /// Delivers the request, and waits until the node has processed it.
    fn release(mut self) {
        while self.responses.try_recv().is_ok() {}
        self.node.write_all(&self.frames).unwrap();
        self.responses.recv_timeout(WAIT_TIMEOUT).unwrap();
    }
}

/// Starts an HTTP/2 relay, and returns its address.
fn start_relay(target: String, trap: Arc<Trap>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let (target, trap) = (target.clone(), Arc::clone(&trap));
            std::thread::spawn(move || relay(client, &target, &trap));
        }
    });
    address
}

fn relay(mut client: TcpStream, target: &str, trap: &Trap) -> io::Result<()> {
    let mut node = TcpStream::connect(target)?;
    node.set_nodelay(true)?;
    client.set_nodelay(true)?;
    let (mut from_node, mut to_client) = (node.try_clone()?, client.try_clone()?);
    let (responded, responses) = channel();
    std::thread::spawn(move || {
        while let Ok(frame) = read_frame(&mut from_node) {
            if frame[3] == HEADERS {
                let _ = responded.send(());
            }
            let _ = to_client.write_all(&frame);
        }
    });
    let mut preface = [0; PREFACE_BYTES];
    client.read_exact(&mut preface)?;
    node.write_all(&preface)?;
    let mut frames = Vec::new();
    loop {
        let frame = read_frame(&mut client)?;
        frames.extend_from_slice(&frame);
        let is_last = frame[3] == DATA && frame[4] & END_STREAM != 0;
        let mut trap = trap.lock();
        if trap.is_none() {
            node.write_all(&std::mem::take(&mut frames))?;
        } else if let Some(sender) = trap.take_if(|_| is_last) {
            let _ = sender.send(HeldRequest { frames, node, responses });
            return client.shutdown(Shutdown::Both);
        }
    }
}

fn read_frame(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut frame = vec![0; FRAME_HEADER_BYTES];
    stream.read_exact(&mut frame)?;
    let length = u32::from_be_bytes([0, frame[0], frame[1], frame[2]]) as usize;
    frame.resize(FRAME_HEADER_BYTES + length, 0);
    stream.read_exact(&mut frame[FRAME_HEADER_BYTES..])?;
    Ok(frame)
}

#[test]
fn delayed_attempt_does_not_replace_a_later_write() {
    let cluster = Cluster::start(3);
    create_keyspaces(&cluster, &["newest --conflicts newest"]);
    let trap = Arc::new(Trap::default());
    let address = start_relay(cluster.nodes[0].address.clone(), Arc::clone(&trap));
    let builder = Client::builder([address]).without_discovery().timeout(WAIT_TIMEOUT);
    let client = cluster.block_on(builder.connect_timeout(WAIT_TIMEOUT).connect()).unwrap();
    for name in ["newest", "default"] {
        let keyspace = client.keyspace(name);
        for key in ["put", "delete", "batch"] {
            let (sender, held) = channel();
            *trap.lock() = Some(sender);
            cluster.block_on(async {
                let result = match key {
                    "put" => keyspace.put(key, "earlier").await,
                    "delete" => keyspace.delete(key).await,
                    _ => keyspace.write_many([Write::put(key, "earlier")]).await.remove(0),
                };
                // Without discovery, a delete is not retried.
                let expected = (key == "delete").then_some(Outcome::Unknown);
                assert_eq!(result.err().map(|it| it.outcome()), expected, "{name}: {key}");
                keyspace.put(key, "later").await.unwrap();
            });
            held.recv_timeout(WAIT_TIMEOUT).unwrap().release();
            let entry = cluster.block_on(keyspace.get(key)).unwrap();
            assert_eq!(entry.values(), ["later"], "{name}: {key}");
        }
    }
}

#[test]
fn http_write_is_rejected_after_its_window() {
    let cluster = Cluster::start(3);
    let (address, path) = (&cluster.nodes[0].address, "/v1/kv/default/k");
    let ring = send_request(address, "GET", "/v1/ring", &[], b"");
    let now_ms: u64 = ring.header("kvd-time").parse().unwrap();
    let send = |method: &str, path: &str, not_after: &str, body: &str| {
        send_request(address, method, path, &[("kvd-not-after", not_after)], body.as_bytes())
    };
    for future_ms in [now_ms + 600_000, u64::MAX] {
        assert_eq!(send("PUT", path, &future_ms.to_string(), "1").status, 204);
    }
    for (method, path, body) in [
        ("PUT", path, "2"),
        ("DELETE", path, ""),
        ("POST", "/v1/kv/default/k?add=1", ""),
        ("POST", "/v1/kv/default", r#"{"key":"k","value":"2"}"#),
    ] {
        let late = send(method, path, &(now_ms - 1).to_string(), body);
        assert_eq!(late.status, 429, "{method} {path}");
        assert_eq!(late.json()["outcome"], "not_applied");
        // Client libraries recognize the rejection by this text.
        assert_eq!(late.json()["what"], "the write window has expired");
        assert!(late.header("kvd-time").parse::<u64>().unwrap() >= now_ms);
        for malformed in ["soon", "-1", "1.5"] {
            assert_eq!(
                send(method, path, malformed, body).status,
                400,
                "{method} {path}: {malformed}"
            );
        }
    }
    assert_eq!(send("GET", path, "1", "").status, 400);
    let stored = send_request(address, "GET", path, &[], b"");
    assert_eq!(stored.body, b"1");
    assert_eq!(stored.header("kvd-time"), "");
}
