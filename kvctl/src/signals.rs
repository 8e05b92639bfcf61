//! Ends the process as a shell expects: by the signal that interrupted it, and when its reader exits.

use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::flag::register_usize;
use signal_hook::low_level::emulate_default_handler;
use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::io::Interest;
use tokio::net::unix::pipe::Sender;

/// The last SIGINT or SIGTERM that the process received. Unlike tokio's signal streams, it is set
/// before the command can react to the effects of the same Ctrl-C, such as the end of its input.
#[derive(Default)]
pub(crate) struct ReceivedSignal(Arc<AtomicUsize>);

impl ReceivedSignal {
    pub(crate) fn start_recording(&self) -> io::Result<()> {
        for signal in [SIGINT, SIGTERM] {
            register_usize(signal, Arc::clone(&self.0), signal as usize)?;
        }
        Ok(())
    }

    pub(crate) fn clear(&self) {
        self.0.store(0, Ordering::SeqCst);
    }

    /// Terminates the process with the signal, if there was one. After Ctrl-C, bash continues a script
    /// unless the foreground command died of the signal.
    pub(crate) fn raise_again(&self) {
        let signal = self.0.load(Ordering::SeqCst) as i32;
        // The first process of a container cannot be killed by its own signal.
        if signal != 0 && std::process::id() != 1 {
            let _ = emulate_default_handler(signal); // fails only for an unknown signal
        }
    }
}

/// Completes when the reader of stdout has closed its end. A command that waits for events would
/// otherwise detect this only at its next write.
pub(crate) async fn wait_until_stdout_is_closed() {
    // The checked constructor would make stdout non-blocking, and reject a socket. A regular file
    // cannot be polled, and has no reader.
    let stdout = io::stdout().as_fd().try_clone_to_owned();
    if let Ok(pipe) = stdout.and_then(Sender::from_owned_fd_unchecked) {
        while let Ok(ready) = pipe.ready(Interest::WRITABLE).await {
            if ready.is_write_closed() {
                return;
            }
            // Clear the readiness, so that the next wait lasts until the pipe's state changes.
            let _ = pipe.try_io(|| Err::<(), _>(io::ErrorKind::WouldBlock.into()));
        }
    }
    std::future::pending().await
}
