//! Reads an S3 object in ranges. A lost connection repeats only one range, and a slow consumer does
//! not hold a request open.

use super::client::Client;
use crate::commands::bulk::backup::storage::Unavailable;
use bytes::{Buf, Bytes};
use std::io::{self, ErrorKind, Read};
use std::sync::Arc;

/// Number of bytes per request.
const RANGE_BYTES: u64 = 4 << 20;

pub(super) struct Download {
    client: Arc<Client>,
    key: String,
    unread: Bytes,
    /// The offset of the next range, or `None` after the last range.
    next: Option<u64>,
}

impl Download {
    /// Creates a download that sends no request until it is read.
    pub(super) fn new(client: Arc<Client>, key: String) -> Self {
        Self { client, key, unread: Bytes::new(), next: Some(0) }
    }

    /// Creates a download and fetches the first range. Fails if the object does not exist.
    pub(super) fn start(client: Arc<Client>, key: String) -> io::Result<Self> {
        let mut download = Self::new(client, key);
        download.fetch_if_empty()?;
        Ok(download)
    }

    fn fetch_if_empty(&mut self) -> io::Result<()> {
        let Some(offset) = self.next.filter(|_| self.unread.is_empty()) else { return Ok(()) };
        let range = self.client.get_range(&self.key, offset, RANGE_BYTES);
        let range = range.map_err(|failure| io::Error::other(Unavailable(failure)))?;
        self.unread = range.ok_or_else(|| io::Error::new(ErrorKind::NotFound, "no such object"))?;
        self.next = (self.unread.len() as u64 == RANGE_BYTES).then_some(offset + RANGE_BYTES);
        Ok(())
    }
}

impl Read for Download {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.fetch_if_empty()?;
        let length = buffer.len().min(self.unread.len());
        self.unread.copy_to_slice(&mut buffer[..length]);
        Ok(length)
    }
}
