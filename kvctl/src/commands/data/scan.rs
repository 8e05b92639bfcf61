//! Scans a keyspace page by page, in storage order.

use crate::config::Settings;
use crate::connection::{Connection, Kind, server_ms};
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::note;
use crate::poller::Poller;
use bytes::Bytes;
use proto::v1::{ScanItem, ScanReply, ScanRequest};
use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

/// Keys of a page, at most.
const PAGE: usize = 1024;

/// Which keys, and how many at a time.
#[derive(Clone, Debug, Default)]
pub(crate) struct Wanted {
    pub prefix: Bytes,
    pub partition: Option<u32>,
    pub limit: u32,
    /// Fail rather than answer from fewer than R replicas.
    pub require_complete: bool,
    /// Without the values.
    pub keys_only: bool,
    /// Of a group: from where on, and below what.
    pub from: Bytes,
    pub to: Bytes,
    /// The last first.
    pub reverse: bool,
}

/// The page that begins behind `cursor`.
pub(crate) async fn page(
    settings: &Settings,
    connection: &Connection,
    wanted: &Wanted,
    cursor: &Bytes,
) -> Result<ScanReply, Failure> {
    let page = connection
        .call("scan", Kind::Read, |budget| ScanRequest {
            keyspace: settings.keyspace.clone(),
            cursor: cursor.clone(),
            limit: wanted.limit,
            prefix: wanted.prefix.clone(),
            partition: wanted.partition,
            timeout_ms: server_ms(budget),
            require_complete: wanted.require_complete,
            without_values: wanted.keys_only,
            from: wanted.from.clone(),
            to: wanted.to.clone(),
            reverse: wanted.reverse,
        })
        .await?;
    match !page.next.is_empty() && page.next == cursor {
        true => Err(Failure::internal("the scan does not move on")),
        false => Ok(page),
    }
}

/// The first keys that have a value, from as many pages as it takes.
pub(crate) struct Found {
    pub items: Vec<ScanItem>,
    /// Whether there are more.
    is_cut: bool,
    is_whole: bool,
    missing: BTreeSet<String>,
}

/// Finds up to `limit` keys.
pub(crate) async fn first(
    settings: &Settings,
    connection: &Connection,
    mut wanted: Wanted,
    limit: u32,
) -> Result<Found, Failure> {
    let (limit, mut cursor) = (limit as usize, Bytes::new());
    let (items, missing) = (Vec::new(), BTreeSet::new());
    let mut found = Found { items, is_cut: false, is_whole: true, missing };
    loop {
        // One more than is shown: then it is known whether there are more.
        wanted.limit = (limit + 1 - found.items.len()).min(PAGE) as u32;
        let page = page(settings, connection, &wanted, &cursor).await?;
        found.items.extend(page.items.into_iter().filter(|item| !item.siblings.is_empty()));
        found.is_whole &= page.complete;
        found.missing.extend(page.missing);
        found.is_cut = found.items.len() > limit;
        if found.is_cut || page.next.is_empty() {
            found.items.truncate(limit);
            return Ok(found);
        }
        cursor = page.next;
    }
}

impl Found {
    /// Says what the list may lack, once it is printed.
    pub(crate) fn conclude(self, settings: &Settings, limit: u32) -> Result<Exit, Failure> {
        if self.is_cut {
            note(settings, &format!("there are more than {limit}: see --limit"));
        }
        if self.is_whole { Ok(Exit::Ok) } else { Err(incomplete("list", self.missing)) }
    }
}

/// Pages for who wants all there is: each from R replicas of every part of it. If these cannot be had,
/// they are waited for until that was in vain once; after that those that are there have to do.
pub(crate) struct Whole<'a> {
    connection: &'a Connection,
    waits: AtomicBool,
    /// Replicas that some page had to do without; `None`: every page was complete.
    missing: Mutex<Option<BTreeSet<String>>>,
}

impl<'a> Whole<'a> {
    pub(crate) fn new(connection: &'a Connection) -> Self {
        Self { connection, waits: AtomicBool::new(true), missing: Mutex::default() }
    }

    /// The page that begins behind `cursor`.
    pub(crate) async fn page(
        &self,
        settings: &Settings,
        wanted: &Wanted,
        cursor: &Bytes,
    ) -> Result<ScanReply, Failure> {
        let mut poller = Poller::new(Some(settings.timeout));
        loop {
            let waits = self.waits.load(Ordering::Relaxed);
            let wanted = Wanted { require_complete: waits, ..wanted.clone() };
            match page(settings, self.connection, &wanted, cursor).await {
                Err(failure) if waits && failure.code() == "QUORUM_UNMET" => {
                    if !poller.pause().await {
                        self.waits.store(false, Ordering::Relaxed);
                    }
                }
                Ok(page) => {
                    if !page.complete {
                        self.lacks(page.missing.iter().cloned());
                    }
                    return Ok(page);
                }
                failed => return failed,
            }
        }
    }

    /// Notes that something could not be read, for want of these nodes.
    pub(crate) fn lacks(&self, nodes: impl IntoIterator<Item = String>) {
        if let Ok(mut missing) = self.missing.lock() {
            missing.get_or_insert_default().extend(nodes);
        }
    }

    /// Nodes that were missing, if anything may be.
    pub(crate) fn missing(&self) -> Option<Vec<String>> {
        let missing = self.missing.lock().map_or(None, |missing| missing.clone());
        missing.map(|nodes| nodes.into_iter().collect())
    }

    /// What is to be said of a copy, called `what`, that may lack something.
    pub(crate) fn incomplete(&self, what: &str) -> Option<Failure> {
        self.missing().map(|missing| incomplete(what, missing))
    }
}

/// What was read, called `what`, may lack something, since these nodes were missing.
pub(crate) fn incomplete(what: &str, missing: impl IntoIterator<Item = String>) -> Failure {
    let missing: Vec<String> = missing.into_iter().collect();
    let why = "fewer than R replicas answered for a part of it";
    Failure::new(Exit::Partial, "INCOMPLETE", format!("the {what} may lack keys or values"))
        .why(format!("{why}; missing: {}", missing.join(", ")))
        .state(format!("what the {what} has is intact"))
        .advice("the same command when those nodes are back\nkvctl status")
        .field("missing", missing.into())
}
