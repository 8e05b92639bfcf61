//! Helpers that provide faulty endpoints: ports with no listener, and servers that do not behave
//! like a kvd node.

use std::io::{Read, Write};
use std::sync::LazyLock;
use std::time::Duration;
use tokio::net::TcpSocket;

/// Returns an address that refuses connections. The test process keeps the port bound, so no other
/// process can listen on it.
pub(crate) fn closed_address() -> &'static str {
    static PORT: LazyLock<(TcpSocket, String)> = LazyLock::new(reserve_port);
    &PORT.1
}

/// An empty HTTP/2 SETTINGS frame, which a server must send first on a new connection.
const SETTINGS: &[u8] = &[0, 0, 0, 4, 0, 0, 0, 0, 0];

/// Starts a server that sends the HTTP/2 preface and then never responds. Returns its address.
pub(crate) fn start_unresponsive_server() -> String {
    start_http2_server(|_| std::thread::sleep(Duration::from_secs(60)))
}

/// Starts a server that sends the HTTP/2 preface and closes the connection when the first request
/// arrives. Returns its address.
pub(crate) fn start_disconnecting_server() -> String {
    start_http2_server(|mut stream| {
        // Read the client preface and the start of the request.
        let mut received = 0;
        while let Ok(read @ 1..) = stream.read(&mut [0; 1024]) {
            received += read;
            if received > 100 {
                break;
            }
        }
        std::thread::sleep(Duration::from_millis(100));
    })
}

/// Starts a server that sends `reply` to every client and then closes the connection. If `reply` is
/// empty, the connection is left open. Returns the server's address.
pub(crate) fn start_fixed_reply_server(reply: &'static [u8]) -> String {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        let mut held = Vec::new();
        for mut stream in listener.incoming().map_while(Result::ok) {
            // Read first, because closing with unread data would reset the connection and discard
            // the reply.
            let _ = stream.read(&mut [0; 1024]);
            let _ = stream.write_all(reply);
            held.extend(reply.is_empty().then_some(stream));
        }
    });
    address
}

fn start_http2_server(
    handle_connection: impl Fn(std::net::TcpStream) + Send + std::marker::Copy + 'static,
) -> String {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().map_while(Result::ok) {
            std::thread::spawn(move || {
                let _ = stream.write_all(SETTINGS);
                handle_connection(stream);
            });
        }
    });
    address
}

/// Binds a free loopback port without listening on it, and returns the socket and its address.
/// Connections are refused until a stub node listens on the socket.
pub(crate) fn reserve_port() -> (TcpSocket, String) {
    let port = TcpSocket::new_v4().unwrap();
    port.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = port.local_addr().unwrap().to_string();
    (port, address)
}
