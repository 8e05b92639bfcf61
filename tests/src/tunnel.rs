//! A TCP tunnel to a node, like `ssh -L` or `kubectl port-forward`.

use crate::process::reserve_address;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};

/// Forwards connections until it is dropped. Its address then refuses connections.
pub struct Tunnel {
    /// The local end of the tunnel.
    pub address: String,
    _runtime: Runtime,
}

impl Tunnel {
    /// Opens a tunnel from a new address to `target`.
    pub fn open(target: &str) -> Self {
        Self::open_at(reserve_address(), target)
    }

    /// Opens a tunnel from `address` to `target`.
    pub fn open_at(address: String, target: &str) -> Self {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let listener = runtime.block_on(TcpListener::bind(&address)).unwrap();
        let target = target.to_owned();
        runtime.spawn(async move {
            while let Ok((mut client, _)) = listener.accept().await {
                let Ok(mut node) = TcpStream::connect(&target).await else { continue };
                tokio::spawn(async move { copy_bidirectional(&mut client, &mut node).await });
            }
        });
        Self { address, _runtime: runtime }
    }
}
