//! A copy of a key or key group that is fed only by a watch. It follows the documented protocol
//! without a client library, and resumes on the next node after any error.

use crate::http::Connection;
use crate::{WAIT_TIMEOUT, time};
use anyhow::{Context, Result, ensure};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use parking_lot::Mutex;
use proto::MESSAGE_BYTES_MAX;
use proto::channel::Channel;
use proto::dial::Dial;
use proto::v1::watch_client::WatchClient;
use proto::v1::{ScanItem, Sibling, WatchReply, WatchRequest};
use serde_json::Value;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;

const RESUME_DELAY: Duration = Duration::from_millis(100);

/// The sorted values of each key, with their expiry times.
pub type Contents = BTreeMap<Bytes, Vec<(Bytes, u64)>>;

/// The API through which a mirror watches.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Transport {
    /// A gRPC stream.
    Grpc,
    /// HTTP long polls. Keys must need no percent-encoding, and values must be text.
    Http,
}

/// What a mirror has received.
#[derive(Clone, Default, Debug)]
pub struct Received {
    /// The mirrored keys.
    pub contents: Contents,
    /// The number of snapshots, including the first.
    pub resets: usize,
    /// The number of items outside snapshots.
    pub changes: usize,
    /// The number of times that a key's revision decreased.
    pub regressions: usize,
    /// The number of errors after which the watch was resumed.
    pub resumes: usize,
    /// The last error, until the next reply.
    pub error: Option<String>,
    /// Whether a snapshot is incomplete.
    pub is_in_snapshot: bool,
    revisions: BTreeMap<Bytes, u64>,
}

/// A running mirror, which stops when it is dropped.
pub struct Mirror {
    /// The transport of the watch.
    pub transport: Transport,
    /// The initial request.
    pub request: WatchRequest,
    received: Arc<Mutex<Received>>,
    task: JoinHandle<()>,
    _runtime: Arc<Runtime>,
}

impl Mirror {
    /// Starts watching on the first of `addresses`.
    pub fn start(transport: Transport, addresses: Vec<String>, request: WatchRequest) -> Self {
        let (runtime, received) = (time::runtime(), Arc::<Mutex<Received>>::default());
        let (shared, mut next) = (Arc::clone(&received), request.clone());
        let task = runtime.spawn(async move {
            for address in addresses.iter().cycle() {
                let ended = match transport {
                    Transport::Grpc => follow_stream(address, &mut next, &shared).await,
                    Transport::Http => follow_polls(address, &mut next, &shared).await,
                };
                shared.lock().error = ended.err().map(|error| format!("{error:#}"));
                shared.lock().resumes += 1;
                tokio::time::sleep(RESUME_DELAY).await;
            }
        });
        Self { transport, request, received, task, _runtime: runtime }
    }

    /// Returns what the mirror has received so far.
    pub fn received(&self) -> Received {
        self.received.lock().clone()
    }

    /// Returns whether the mirror holds exactly the watched part of `listing`.
    pub fn equals(&self, listing: &Contents) -> bool {
        let WatchRequest { key, prefix, .. } = &self.request;
        let is_watched =
            |it: &Bytes| if key.is_empty() { it.starts_with(prefix) } else { it == key };
        let received = self.received.lock();
        received.resets > 0
            && !received.is_in_snapshot
            && received.contents.iter().eq(listing.iter().filter(|(key, _)| is_watched(key)))
    }
}

impl Drop for Mirror {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Applies the items of a listing or a watch reply to `contents`.
pub fn apply_items(contents: &mut Contents, items: Vec<ScanItem>) {
    for ScanItem { key, siblings, .. } in items {
        let mut values: Vec<_> =
            siblings.into_iter().map(|it| (it.value, it.expires_at_ms)).collect();
        values.sort();
        match values.is_empty() {
            true => contents.remove(&key),
            false => contents.insert(key, values),
        };
    }
}

/// Connects to the watch service of a node.
pub async fn connect(dial: &Dial, address: &str) -> Result<WatchClient<Channel>> {
    let channel = dial.channel(address, WAIT_TIMEOUT, |endpoint| endpoint).await?;
    Ok(WatchClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX))
}

async fn follow_stream(
    address: &str,
    request: &mut WatchRequest,
    received: &Mutex<Received>,
) -> Result<()> {
    let mut client = connect(&Dial::default(), address).await?;
    let mut replies = client.watch(request.clone()).await?.into_inner();
    loop {
        request.cursor =
            apply_reply(received, replies.message().await?.context("the stream ended")?);
    }
}

async fn follow_polls(
    address: &str,
    request: &mut WatchRequest,
    received: &Mutex<Received>,
) -> Result<()> {
    let mut connection = Connection::open(address).await?;
    let target = match request.key.is_empty() {
        true => format!("?prefix={}&", str::from_utf8(&request.prefix)?),
        false => format!("/{}?", str::from_utf8(&request.key)?),
    };
    loop {
        let cursor = URL_SAFE_NO_PAD.encode(&request.cursor);
        let path = format!("/v1/watch/{}{target}cursor={cursor}", request.keyspace);
        let response = connection.send("GET", &path, &[], b"").await?;
        ensure!(response.status == 200, "{}", response.json());
        request.cursor =
            apply_reply(received, parse_reply(&response.json()).context("malformed reply")?);
    }
}

fn parse_reply(reply: &Value) -> Option<WatchReply> {
    let to_bytes = |text: &Value| text.as_str().map(|text| Bytes::from(text.to_owned()));
    let parse_value = |value: &Value| {
        Some(Sibling {
            value: to_bytes(&value["value"])?,
            expires_at_ms: value["expires_at_ms"].as_u64().unwrap_or(0),
            revision: value["revision"].as_str().map_or(Some(0), |it| it.parse().ok())?,
            ..Sibling::default()
        })
    };
    let parse_item = |item: &Value| {
        let siblings = item["values"].as_array()?.iter().map(parse_value).collect::<Option<_>>()?;
        Some(ScanItem { key: to_bytes(&item["key"])?, siblings, ..ScanItem::default() })
    };
    Some(WatchReply {
        reset: reply["reset"].as_bool()?,
        more: reply["more"].as_bool()?,
        cursor: URL_SAFE_NO_PAD.decode(reply["cursor"].as_str()?).ok()?.into(),
        items: reply["items"].as_array()?.iter().map(parse_item).collect::<Option<_>>()?,
    })
}

/// Applies a reply and returns its cursor.
fn apply_reply(received: &Mutex<Received>, reply: WatchReply) -> Bytes {
    let received = &mut *received.lock();
    if reply.reset {
        received.contents.clear();
        (received.resets, received.is_in_snapshot) = (received.resets + 1, true);
    }
    if !received.is_in_snapshot {
        received.changes += reply.items.len();
    }
    for item in &reply.items {
        let Some(Sibling { revision, .. }) = item.siblings.first() else { continue };
        let before = received.revisions.insert(item.key.clone(), *revision);
        received.regressions += usize::from(before > Some(*revision));
    }
    apply_items(&mut received.contents, reply.items);
    received.is_in_snapshot &= reply.more;
    received.error = None;
    reply.cursor
}
