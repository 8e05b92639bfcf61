//! Scans a keyspace page by page, in storage order.

use crate::config::Settings;
use crate::connection::{Connection, RetryPolicy, Route, server_timeout_ms};
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::warn_truncated;
use crate::poller::Poller;
use crate::region::{Locality, find_regional};
use bytes::Bytes;
use kvd_client::cluster::PageSizer;
use parking_lot::Mutex;
use proto::v1::{ScanItem, ScanReply, ScanRequest};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

/// Maximum number of keys per page.
pub(super) const PAGE: usize = 1024;

/// The key filter and page size of a scan.
#[derive(Clone, Debug, Default)]
pub(crate) struct ScanFilter {
    pub prefix: Bytes,
    pub partition: Option<u32>,
    pub limit: u32,
    /// Whether the scan fails if fewer than R (the read quorum) replicas respond for a page.
    pub require_complete: bool,
    /// Whether to omit the values.
    pub keys_only: bool,
    /// The inclusive start of the key range within a key group. The `to` field is the exclusive
    /// end.
    pub from: Bytes,
    pub to: Bytes,
    /// Whether to return keys in descending order.
    pub reverse: bool,
}

/// Fetches the page that starts after `cursor`.
pub(crate) async fn fetch_page(
    settings: &Settings,
    connection: &Connection,
    filter: &ScanFilter,
    cursor: &Bytes,
) -> Result<ScanReply, Failure> {
    let (keyspace, prefix, partition) = (&settings.keyspace, &filter.prefix, filter.partition);
    let route = Route::Scan { keyspace, prefix, partition, cursor };
    let page = connection
        .call_routed("scan", RetryPolicy::Read, route, |budget| ScanRequest {
            keyspace: settings.keyspace.clone(),
            cursor: cursor.clone(),
            limit: filter.limit,
            prefix: filter.prefix.clone(),
            partition: filter.partition,
            timeout_ms: server_timeout_ms(budget),
            // Nodes below protocol level 13 read only `require_complete`.
            require_complete: filter.require_complete,
            allow_gaps: !filter.require_complete,
            without_values: filter.keys_only,
            from: filter.from.clone(),
            to: filter.to.clone(),
            reverse: filter.reverse,
            ..Default::default()
        })
        .await?;
    match !page.next.is_empty() && page.next == cursor {
        true => Err(Failure::internal("the scan cursor did not advance")),
        false => Ok(page),
    }
}

/// A scan that continues past unavailable replicas, and reports them when it finishes.
pub(super) struct Listing<'a> {
    settings: &'a Settings,
    connection: &'a Connection,
    filter: ScanFilter,
    /// The cursor of the next page, or `None` after the last page.
    cursor: Option<Bytes>,
    /// The limit that truncated the listing, if any.
    truncated_at: Option<u32>,
    is_complete: bool,
    missing: BTreeSet<String>,
}

impl<'a> Listing<'a> {
    pub(super) fn new(
        settings: &'a Settings,
        connection: &'a Connection,
        filter: ScanFilter,
    ) -> Self {
        Self {
            settings,
            connection,
            filter,
            cursor: Some(Bytes::new()),
            truncated_at: None,
            is_complete: true,
            missing: BTreeSet::new(),
        }
    }

    /// Returns the next page of up to `size` keys that have a value, or `None` after the last page.
    /// A page can be empty.
    pub(super) async fn next_page(
        &mut self,
        size: usize,
    ) -> Result<Option<Vec<ScanItem>>, Failure> {
        let Some(cursor) = &self.cursor else { return Ok(None) };
        self.filter.limit = size.min(PAGE) as u32;
        let mut page = fetch_page(self.settings, self.connection, &self.filter, cursor).await?;

        self.cursor = Some(page.next).filter(|next| !next.is_empty());
        self.is_complete &= page.complete;
        self.missing.extend(page.missing);
        page.items.retain(|item| !item.siblings.is_empty());
        Ok(Some(page.items))
    }

    /// Returns the first `limit` keys.
    pub(super) async fn collect(&mut self, limit: u32) -> Result<Vec<ScanItem>, Failure> {
        let mut items = Vec::new();
        // Request one extra key to detect whether there are more.
        while let Some(page) = self.next_page(limit as usize - items.len() + 1).await? {
            items.extend(page);
            if self.apply_limit(&mut items, limit) {
                break;
            }
        }
        Ok(items)
    }

    /// Truncates `entries` to `limit`. Returns whether any were removed.
    pub(super) fn apply_limit<T>(&mut self, entries: &mut Vec<T>, limit: u32) -> bool {
        self.truncated_at = (entries.len() > limit as usize).then_some(limit);
        entries.truncate(limit as usize);
        self.is_truncated()
    }

    pub(super) fn is_truncated(&self) -> bool {
        self.truncated_at.is_some()
    }

    /// Prints a note if a limit truncated the listing. Fails if the listing may be missing keys for
    /// any other reason.
    pub(super) async fn finish(self) -> Result<Exit, Failure> {
        if let Some(limit) = self.truncated_at {
            warn_truncated(limit);
        }
        if !self.is_complete {
            return Err(incomplete_error("list", self.missing));
        }
        check_regions_reachable(self.settings, self.connection).await?;
        Ok(Exit::Ok)
    }
}

/// Fails if a listing that is local only by default cannot have seen another region's writes.
async fn check_regions_reachable(
    settings: &Settings,
    connection: &Connection,
) -> Result<(), Failure> {
    if settings.locality == Locality::default()
        && let Ok(view) = connection.fetch_metadata().await
        && find_regional(&view, &settings.keyspace).is_some()
        && let Some(region) = view
            .regions
            .iter()
            .find(|region| region.nodes_up == 0 && region.keyspaces.contains(&settings.keyspace))
    {
        let name = &region.name;
        let what = "the list may be missing keys or values";
        return Err(Failure::new(Exit::Partial, "INCOMPLETE", what)
            .why(format!("region {name} is unreachable, so its recent writes are not listed"))
            .advice(
                "to list only what this region stores, add --consistency local\nkvctl status",
            ));
    }
    Ok(())
}

/// A scanner for full exports, which tries to read every page from a quorum of R replicas.
///
/// If the quorum cannot be met for a page, the scanner retries until the timeout expires. After the
/// first such timeout, it stops requiring a quorum for the rest of the scan. Any page that is read
/// without a quorum marks the scan as incomplete.
pub(crate) struct FullScan<'a> {
    connection: &'a Connection,
    waits: AtomicBool,
    /// The key density of the current scan of the whole ring.
    sizer: Mutex<PageSizer>,
    /// Names of the replicas that were unavailable for at least one page, or `None` if every page
    /// met the read quorum.
    missing: Mutex<Option<BTreeSet<String>>>,
}

impl<'a> FullScan<'a> {
    pub(crate) fn new(connection: &'a Connection) -> Self {
        let (sizer, missing) = Default::default();
        Self { connection, waits: AtomicBool::new(true), sizer, missing }
    }

    /// Fetches the page that starts after `cursor` from a replica of its partition.
    pub(crate) async fn fetch_page(
        &self,
        settings: &Settings,
        filter: &ScanFilter,
        cursor: &Bytes,
    ) -> Result<ScanReply, Failure> {
        self.connection.enable_routing().await?;
        let limit = self.page_limit(settings, filter, cursor).unwrap_or(filter.limit);
        let mut poller = Poller::new(Some(settings.timeout));
        loop {
            let waits = self.waits.load(Ordering::Relaxed);
            let filter = ScanFilter { require_complete: waits, limit, ..filter.clone() };
            match fetch_page(settings, self.connection, &filter, cursor).await {
                Err(failure) if waits && failure.code() == "QUORUM_UNMET" => {
                    if !poller.sleep_until_next_poll().await {
                        self.waits.store(false, Ordering::Relaxed);
                    }
                }
                Ok(page) => {
                    if !page.complete {
                        self.record_missing(page.missing.iter().cloned());
                    }
                    self.sizer.lock().record(page.items.len());
                    return Ok(page);
                }
                failed => return failed,
            }
        }
    }

    /// Returns a limit that ends the page near the end of its partition, if the scan spans several.
    fn page_limit(&self, settings: &Settings, filter: &ScanFilter, cursor: &[u8]) -> Option<u32> {
        let ring = self.connection.cluster().ring().filter(|_| filter.partition.is_none())?;
        let mut sizer = self.sizer.lock();
        if cursor.is_empty() {
            *sizer = PageSizer::default();
        }
        Some(sizer.limit(ring.placement(&settings.keyspace)?, &filter.prefix, cursor, filter.limit))
    }

    /// Marks the scan as incomplete and records `nodes` as unavailable.
    pub(crate) fn record_missing(&self, nodes: impl IntoIterator<Item = String>) {
        self.missing.lock().get_or_insert_default().extend(nodes);
    }

    /// Returns the unavailable nodes, or `None` if the scan was complete.
    pub(crate) fn unavailable_nodes(&self) -> Option<Vec<String>> {
        let missing = self.missing.lock().clone();
        missing.map(|nodes| nodes.into_iter().collect())
    }

    /// Returns an error if the scan was incomplete. The error message refers to the command's
    /// output as `output_name`, such as "dump".
    pub(crate) fn incomplete_error(&self, output_name: &str) -> Option<Failure> {
        self.unavailable_nodes().map(|missing| incomplete_error(output_name, missing))
    }
}

/// Builds the error reported when a command's output may be incomplete because the nodes in
/// `missing` were unavailable. The error message refers to the output as `output_name`, such as
/// "dump".
pub(crate) fn incomplete_error(
    output_name: &str,
    missing: impl IntoIterator<Item = String>,
) -> Failure {
    let missing: Vec<String> = missing.into_iter().collect();
    let reason = "fewer than R replicas responded with intact copies for part of the keyspace";
    Failure::new(
        Exit::Partial,
        "INCOMPLETE",
        format!("the {output_name} may be missing keys or values"),
    )
    .why(format!("{reason}; damaged or unavailable nodes: {}", missing.join(", ")))
    .state(format!("the {output_name} has the data of the other nodes, which may be outdated"))
    .advice(
        "run the command again after the unavailable nodes recover and any lost keys are replaced\n\
         kvctl status",
    )
    .field("missing", missing.into())
}
