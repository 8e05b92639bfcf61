//! Readiness notification for a systemd service of `Type=notify`; see sd_notify(3).

use crate::platform;
use sd_notify::NotifyState;
use std::os::unix::ffi::OsStrExt;

/// Notifies systemd that the node is ready to accept requests.
pub fn notify_ready() {
    notify(NotifyState::Ready);
}

/// Notifies systemd that the node is shutting down.
pub fn notify_stopping() {
    notify(NotifyState::Stopping);
}

/// Sends a state notification to systemd. Errors are logged but not returned, because the node does
/// not depend on a service manager.
fn notify(state: NotifyState<'_>) {
    let socket = std::env::var_os("NOTIFY_SOCKET").unwrap_or_default();
    let sent = match socket.as_bytes() {
        [] => return,
        // The protocol allows an abstract socket, which the sd-notify crate would treat as a path.
        [b'@', name @ ..] => {
            platform::send_to_abstract_socket(name, format!("{state}\n").as_bytes())
        }
        _ => sd_notify::notify(std::slice::from_ref(&state)),
    };
    if let Err(error) = sent {
        tracing::warn!(%error, %state, "failed to notify systemd");
    }
}
