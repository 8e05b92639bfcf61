//! Paginated scans, either over a keyspace in token order or over a key group in key order.

mod budget;
mod cursor;
mod divergent;
mod group;
mod page;
mod prefetch;
mod replica;
mod scanner;

pub(crate) use group::{GroupPageRequest, read_group_page};
pub use replica::handle_scan_call;

use super::value;
use bytes::Bytes;
use kvd_cluster::node::{Cluster, Locality, Node, compute_deadline};
use kvd_core::key::{Key, extract_group_prefix};
use kvd_core::placement::layout::Keyspace;
use kvd_core::quorum::prefetch::PrefetchWindow;
use kvd_core::quorum::scan::{Order, Range, ScanPosition};
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use kvd_runtime::task::boxed;
use page::{PageBuilder, ResponseSummary};
use proto::token::Token;
use proto::v1::{GetRequest, ScanReply, ScanRequest};
use replica::KeySelection;
use scanner::Scanner;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use tokio::sync::Semaphore;
use tokio::time::Instant;

const LIMIT_DEFAULT: u32 = 256;
const LIMIT_MAX: u32 = 1024;

/// Approximate memory needed to build one page: the current and prefetched replica responses, the
/// merged keys and the reply.
const PAGE_BUILD_BYTES: usize = 16 * 1024 * 1024;

/// Maximum number of scan pages that are built concurrently. Additional scan requests are queued. A
/// queued request fails with `OVERLOADED` after half of its timeout.
const PAGE_BUILDS_MAX: usize = 16;

/// Maximum number of concurrent page reads from the local store. The limit is shared by scans
/// coordinated on this node and on its peers.
const LOCAL_READS_MAX: usize = 32;

/// Executes scans and limits the number of concurrent scans on a node.
pub struct ScanExecutor {
    node: Arc<Node>,
    build_permits: Semaphore,
    read_permits: Semaphore,
}

impl ScanExecutor {
    /// Creates the scan executor. `client_bytes` is the node's memory budget for client requests,
    /// and is used to derive the concurrency limit.
    pub fn new(node: &Arc<Node>, client_bytes: usize) -> Arc<Self> {
        let concurrency = (client_bytes / PAGE_BUILD_BYTES).clamp(1, PAGE_BUILDS_MAX);
        let (build_permits, read_permits) =
            (Semaphore::new(concurrency), Semaphore::new(LOCAL_READS_MAX));
        Arc::new(Self { node: Arc::clone(node), build_permits, read_permits })
    }

    /// Returns one page, starting at the request's cursor. `started` is the time at which the
    /// request arrived.
    pub async fn scan(
        self: &Arc<Self>,
        request: ScanRequest,
        started: Instant,
    ) -> Result<ScanReply, Failure> {
        let outcome = scan_page(self, request, started).await.map_err(errors::into_read_failure);
        if let Err(failure) = &outcome {
            self.node.stats.record_overload(failure);
        }
        outcome
    }
}

#[boxed]
async fn scan_page(
    scans: &Arc<ScanExecutor>,
    request: ScanRequest,
    started: Instant,
) -> Result<ScanReply, Failure> {
    if request.allow_gaps && request.require_complete {
        let reason = "`allow_gaps` cannot be combined with `require_complete`";
        return Err(errors::invalid_argument("conflicting scan options", reason));
    }

    let locality = Locality::new(request.consistency, &request.region);
    let timeout_ms =
        scans.node.cluster()?.resolve_timeout_ms(&request.keyspace, locality, request.timeout_ms);
    let deadline = compute_deadline(started, timeout_ms);
    let half = started + deadline.saturating_duration_since(started) / 2;
    let permit = tokio::time::timeout_at(half, scans.build_permits.acquire()).await;
    let _permit = permit.map_err(|_| errors::node_overloaded("too many scans are queued"))?;
    let node = Arc::clone(&scans.node);
    let cluster = node.cluster()?;
    let keyspace = cluster.keyspace(&request.keyspace)?.clone();
    let consistency = cluster.resolve_consistency(&keyspace, locality)?;
    let get = GetRequest {
        keyspace: keyspace.name.clone(),
        consistency: request.consistency,
        region: request.region.clone(),
        ..GetRequest::default()
    };
    let page = PageBuilder {
        keyspace: keyspace.id(),
        limit: match request.limit {
            0 => LIMIT_DEFAULT,
            limit => limit.min(LIMIT_MAX),
        } as usize,
        now_ms: clock::now_ms(),
        without_values: request.without_values,
        keys: Vec::new(),
        skipped: 0,
        bytes: 0,
        is_full: false,
    };
    let cursor = cursor::parse(&request.cursor, keyspace.generation)?;
    let (selection, from, end) = match resolve_group_range(&keyspace, &request, cursor.as_ref())? {
        Some((token, range)) => (KeySelection::Group(range), (token, Bytes::new()), token),
        None => {
            let (first, last) = resolve_token_range(&cluster, request.partition)?;
            (KeySelection::Prefix(request.prefix), cursor.unwrap_or((first, Bytes::new())), last)
        }
    };
    let window = PrefetchWindow::new(cluster.layout.members().len());
    let mut scanner = Scanner {
        scans: Arc::clone(scans),
        cluster,
        keyspace,
        consistency,
        get,
        selection,
        from,
        end,
        deadline,
        require_complete: !request.allow_gaps,
        page,
        responses: ResponseSummary::default(),
        empty_ranges: BTreeMap::new(),
        window,
        prefetched: VecDeque::new(),
    };
    let next = scanner.run().await?;
    scanner.prefetched.clear();
    let Scanner { cluster, keyspace, page, responses, .. } = scanner;
    let bytes = page.bytes;
    let reply = move || page.into_reply(&node, &cluster, &keyspace, &responses, next);
    value::run_or_offload(deadline, bytes, reply).await?
}

/// Returns the first and last token of the requested partition, or of the whole ring if no
/// partition is specified.
fn resolve_token_range(
    cluster: &Cluster,
    partition_filter: Option<u32>,
) -> Result<(Token, Token), Failure> {
    let bits = cluster.layout.partition_bits();
    let last = (1 << bits) - 1;
    match partition_filter {
        Some(partition) if partition > last => {
            let reason = format!("partition {partition} is outside the valid range 0 to {last}");
            Err(errors::invalid_argument("the partition does not exist", reason))
        }
        Some(partition) => Ok(Token::range(partition, bits)),
        None => Ok((Token(0), Token(u128::MAX))),
    }
}

/// Returns the token of the requested key group and the key range to scan within it. Returns `None`
/// if the scan is not limited to one key group.
fn resolve_group_range(
    keyspace: &Keyspace,
    request: &ScanRequest,
    cursor: Option<&ScanPosition>,
) -> Result<Option<(Token, Range)>, Failure> {
    let order = if request.reverse { Order::Descending } else { Order::Ascending };
    let ScanRequest { prefix, from, to, .. } = request;
    let Some(range) = Range::from_prefix(keyspace.id(), prefix, from, to, order) else {
        return match (request.reverse, &from[..], &to[..]) {
            (false, [], []) => Ok(None),
            _ => Err(errors::keys_not_ordered(keyspace)),
        };
    };
    let group_name =
        extract_group_prefix(keyspace.id(), &request.prefix).map(Bytes::copy_from_slice);
    let group_key = Key::new(keyspace.id(), group_name.unwrap_or_default());
    let group_key = group_key.map_err(|error| errors::invalid_key(&error))?;
    let range = match cursor {
        Some((token, key)) if *token == group_key.token() => range.after(key),
        Some(_) => {
            return Err(errors::invalid_argument(
                "invalid scan cursor",
                "the cursor belongs to a different key group",
            ));
        }
        None => range,
    };
    Ok(Some((group_key.token(), range)))
}
