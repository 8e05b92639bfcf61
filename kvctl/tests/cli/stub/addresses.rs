//! Addresses where there is no node, or something that behaves like none.

use std::io::{Read, Write};
use std::sync::LazyLock;
use std::time::Duration;
use tokio::net::TcpSocket;

/// An address that refuses connections. This process holds the port, so nothing else can listen there.
pub(crate) fn nowhere() -> &'static str {
    static PORT: LazyLock<(TcpSocket, String)> = LazyLock::new(held_port);
    &PORT.1
}

/// What a server says first: settings, all as usual.
const SETTINGS: &[u8] = &[0, 0, 0, 4, 0, 0, 0, 0, 0];

/// An address where HTTP/2 is spoken, and nothing more said than that.
pub(crate) fn says_nothing() -> String {
    speaks_first(|_| std::thread::sleep(Duration::from_secs(60)))
}

/// An address where HTTP/2 is spoken, and hung up on the first request.
pub(crate) fn hangs_up() -> String {
    speaks_first(|mut stream| {
        // The preface, then what the client wants.
        let mut heard = 0;
        while let Ok(read @ 1..) = stream.read(&mut [0; 1024]) {
            heard += read;
            if heard > 100 {
                break;
            }
        }
        std::thread::sleep(Duration::from_millis(100));
    })
}

/// An address where somebody takes connections, says this to who comes, and hangs up if it was
/// anything.
pub(crate) fn says(words: &'static [u8]) -> String {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        let mut held = Vec::new();
        for mut stream in listener.incoming().map_while(Result::ok) {
            // Unread words would have the end of the connection take ours along.
            let _ = stream.read(&mut [0; 1024]);
            let _ = stream.write_all(words);
            held.extend(words.is_empty().then_some(stream));
        }
    });
    address
}

fn speaks_first(then: impl Fn(std::net::TcpStream) + Send + std::marker::Copy + 'static) -> String {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().map_while(Result::ok) {
            std::thread::spawn(move || {
                let _ = stream.write_all(SETTINGS);
                then(stream);
            });
        }
    });
    address
}

/// A port that nobody else gets, and its address. Connections are refused until a node listens there.
pub(crate) fn held_port() -> (TcpSocket, String) {
    let port = TcpSocket::new_v4().unwrap();
    port.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = port.local_addr().unwrap().to_string();
    (port, address)
}
