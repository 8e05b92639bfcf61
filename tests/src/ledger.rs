//! A client-side record of which writes were acknowledged and which are indeterminate. Comparing it
//! with the cluster's contents after a fault reveals lost and fabricated values.

use crate::WAIT_TIMEOUT;
use bytes::Bytes;
use futures_util::future::join_all;
use proto::client::Client;
use proto::v1::{GetRequest, PutRequest};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tonic::Status;

/// The number of keys that each writer overwrites repeatedly.
const KEYS_PER_WRITER: u64 = 64;

/// The request timeout, in milliseconds.
const TIMEOUT_MS: u32 = 10_000;

/// A record of the expected state of every key, maintained by a set of writers that each own a
/// disjoint set of keys.
pub struct Ledger {
    writers: Vec<Writer>,
    value_bytes: usize,
    acknowledged: Arc<AtomicUsize>,
}

struct Writer {
    name: usize,
    next: u64,
    keys: BTreeMap<String, KeyState>,
}

/// The expected state of one key.
#[derive(Default)]
struct KeyState {
    /// The sequence number of the latest acknowledged write, and the causal context returned for
    /// that write.
    acknowledged: Option<(u64, Bytes)>,
    /// The sequence number of a write whose outcome is unknown. Once this field is set, the key is
    /// not written again.
    indeterminate: Option<u64>,
}

impl Ledger {
    /// Creates a ledger with no writes.
    pub fn new(writers: usize, value_bytes: usize) -> Self {
        let writer = |name| Writer { name, next: 0, keys: BTreeMap::new() };
        let writers = (0..writers).map(writer).collect();
        Self { writers, value_bytes, acknowledged: Arc::default() }
    }

    /// Returns a shared counter of acknowledged writes, which can be read while writes are in
    /// progress.
    pub fn acknowledged(&self) -> Arc<AtomicUsize> {
        Arc::clone(&self.acknowledged)
    }

    /// Writes through `client` until `target_count` additional writes are acknowledged or every
    /// writer has failed once. Returns the write errors.
    ///
    /// # Panics
    ///
    /// Panics if neither condition is met within [`WAIT_TIMEOUT`].
    pub async fn write(
        &mut self,
        client: &Client,
        w: Option<u32>,
        target_count: usize,
    ) -> Vec<Status> {
        let (count, bytes) = (&self.acknowledged, self.value_bytes);
        let deadline = Instant::now() + WAIT_TIMEOUT;
        let until = count.load(Ordering::Relaxed).saturating_add(target_count);
        let writers = self.writers.iter_mut().map(|writer| async move {
            while count.load(Ordering::Relaxed) < until {
                assert!(
                    Instant::now() < deadline,
                    "timed out before the target number of writes was acknowledged"
                );
                writer.write_one(client, w, bytes).await?;
                count.fetch_add(1, Ordering::Relaxed);
            }
            Ok(())
        });
        join_all(writers).await.into_iter().filter_map(Result::err).collect()
    }

    /// Reads every key with read quorum `r`, and returns a message for each key that lost an
    /// acknowledged write. Failed reads are retried, because a restarted replica may not be
    /// connected yet.
    ///
    /// # Panics
    ///
    /// Panics if a key has a value that was never written, or cannot be read within
    /// [`WAIT_TIMEOUT`].
    pub async fn find_lost_writes(&self, client: &Client, r: Option<u32>) -> Vec<String> {
        let mut lost = Vec::new();
        for (key, key_state) in self.writers.iter().flat_map(|writer| &writer.keys) {
            let get = GetRequest {
                key: key.clone().into(),
                r,
                timeout_ms: TIMEOUT_MS,
                ..Default::default()
            };
            let until = Instant::now() + WAIT_TIMEOUT;
            let siblings = loop {
                match client.kv().get(get.clone()).await {
                    Ok(found) => break found.into_inner().siblings,
                    Err(error) => assert!(Instant::now() < until, "{key}: {error}"),
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            };
            let found: Vec<u64> = siblings
                .iter()
                .map(|sibling| self.parse_write_number(key, key_state, &sibling.value))
                .collect();
            let sure = key_state.acknowledged.as_ref().map(|(number, _)| *number);
            // An indeterminate write either replaced the previous write or was not applied.
            let is_there = found == sure.as_slice()
                || !found.is_empty() && found == key_state.indeterminate.as_slice();
            if !is_there {
                lost.push(format!("{key}: expected write {sure:?}, found {found:?}"));
            }
        }
        lost
    }

    /// Returns the sequence number of the write that stored `value` under `key`.
    fn parse_write_number(&self, key: &str, key_state: &KeyState, value: &[u8]) -> u64 {
        let text = String::from_utf8_lossy(value);
        let number = text.split('#').nth(1).and_then(|number| number.parse::<u64>().ok());
        let last =
            key_state.indeterminate.max(key_state.acknowledged.as_ref().map(|(number, _)| *number));
        let written = number.filter(|number| {
            Some(*number) <= last && value == make_value(key, *number, self.value_bytes)
        });
        let start = &value[..value.len().min(40)];
        written.unwrap_or_else(|| {
            panic!("{key} has a value that was never written: {}", start.escape_ascii())
        })
    }
}

impl Writer {
    async fn write_one(
        &mut self,
        client: &Client,
        w: Option<u32>,
        bytes: usize,
    ) -> Result<(), Status> {
        let number = self.next;
        self.next += 1;
        let mut keys = (number..).map(|turn| format!("w{}-k{}", self.name, turn % KEYS_PER_WRITER));
        let in_doubt = |key: &String| self.keys.get(key).is_some_and(|k| k.indeterminate.is_some());
        let key = keys
            .find(|key| !in_doubt(key))
            .expect("every key of this writer has an indeterminate write");
        let key_state = self.keys.entry(key.clone()).or_default();
        let put = PutRequest {
            key: key.clone().into(),
            value: make_value(&key, number, bytes).into(),
            context: key_state.acknowledged.clone().unwrap_or_default().1,
            w,
            timeout_ms: TIMEOUT_MS,
            ..Default::default()
        };
        match client.kv().put(put).await {
            Ok(reply) => key_state.acknowledged = Some((number, reply.into_inner().context)),
            Err(error) => {
                key_state.indeterminate = Some(number);
                return Err(error);
            }
        }
        Ok(())
    }
}

fn make_value(key: &str, number: u64, bytes: usize) -> Vec<u8> {
    let start = format!("{key}#{number}#");
    start.bytes().cycle().take(bytes.max(start.len())).collect()
}
