//! Assigns loopback addresses to the scripted peers, within the open file limit.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::net::{Ipv4Addr, SocketAddr};
use tokio::net::{TcpListener, TcpSocket};

const FIRST_IP: Ipv4Addr = Ipv4Addr::new(127, 1, 0, 1);

/// Number of file descriptors that are reserved for links and for the peers that are down.
const RESERVED_FILES: u64 = 4096;

/// The sockets behind the peers' addresses.
pub(crate) struct Addresses {
    pub(crate) listeners: Vec<TcpListener>,
    /// Sockets that are bound but not listening. They refuse connections, and keep other processes
    /// from taking the address of a peer that is down.
    pub(crate) refusing: Vec<TcpSocket>,
    listeners_max: usize,
    assigned: usize,
}

impl Addresses {
    /// Raises the soft limit on open files, and creates an empty set of addresses.
    pub(crate) fn new() -> Self {
        let limit = getrlimit(Resource::Nofile);
        let files = limit.maximum.unwrap_or(u64::MAX).min(1 << 20);
        let required = 2 * RESERVED_FILES;
        assert!(files >= required, "the open file limit is {files}; raise it to {required}");
        setrlimit(Resource::Nofile, Rlimit { current: Some(files), ..limit }).unwrap();
        let listeners_max = (files - RESERVED_FILES) as usize;
        Self { listeners: Vec::new(), refusing: Vec::new(), listeners_max, assigned: 0 }
    }

    /// Returns a new address that accepts connections. Must be called within a Tokio runtime.
    ///
    /// When the descriptors run out, peers share listeners, which works because every message names
    /// its recipient. A layout requires distinct address strings, so the port gets leading zeros.
    pub(crate) fn assign_listening(&mut self) -> String {
        let (zeros, at) = (self.assigned / self.listeners_max, self.assigned % self.listeners_max);
        self.assigned += 1;
        if zeros == 0 {
            let listener = self.bind_next().listen(16).unwrap();
            self.listeners.push(listener);
        }
        let address = self.listeners[at].local_addr().unwrap();
        format!("{}:{}{}", address.ip(), "0".repeat(zeros), address.port())
    }

    /// Returns a new address that refuses connections.
    pub(crate) fn assign_refusing(&mut self) -> String {
        let socket = self.bind_next();
        let address = socket.local_addr().unwrap().to_string();
        self.refusing.push(socket);
        address
    }

    fn bind_next(&self) -> TcpSocket {
        let offset = (self.listeners.len() + self.refusing.len()) as u32;
        let socket = TcpSocket::new_v4().unwrap();
        let ip = Ipv4Addr::from_bits(FIRST_IP.to_bits() + offset);
        socket.bind(SocketAddr::from((ip, 0))).unwrap();
        socket
    }
}
