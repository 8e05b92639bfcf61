//! What systemd is told where it started this process and wants to know (`Type=notify`): that the node is ready,
//! and that it is about to end. The protocol is that of sd_notify(3).

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// Tells it. One that does not listen is no reason to fail.
pub fn tell(state: &str) {
    let socket = std::env::var_os("NOTIFY_SOCKET").filter(|name| !name.is_empty());
    if let Some(Err(error)) = socket.map(|name: OsString| send(&name, state)) {
        tracing::warn!(%error, "systemd could not be told: {state}");
    }
}

fn send(name: &OsStr, state: &str) -> io::Result<()> {
    let address = match name.as_bytes() {
        [b'@', name @ ..] => SocketAddr::from_abstract_name(name)?,
        _ => SocketAddr::from_pathname(name)?,
    };
    UnixDatagram::unbound()?.send_to_addr(state.as_bytes(), &address).map(drop)
}
