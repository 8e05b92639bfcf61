//! Reads a page of one replica's records, locally or from a peer.

use super::{LIMIT_MAX, ScanExecutor};
use bytes::Bytes;
use kvd_cluster::node::Cluster;
use kvd_cluster::node::lane::{CallError, Lane};
use kvd_cluster::node::wire::parse_layout_id;
use kvd_cluster::replica::corrupt;
use kvd_cluster::store_errors::store_error_to_failure;
use kvd_core::id::{KeyspaceId, LayoutId, Uid};
use kvd_core::key::Key;
use kvd_core::placement::history::ConfigCoverage;
use kvd_core::quorum::pages::PageEntry;
use kvd_core::quorum::scan::{Order, Page, Range, ScanPosition};
use kvd_core::version::object::{Object, Outline};
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use kvd_runtime::task::boxed;
use kvd_storage::StoreError;
use kvd_storage::scan_chunk::ScanDetail;
use proto::token::Token;
use proto::v1::{KeyRange, ScanAnswer, ScanCall, ScanEntry, answer, call};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Timeout for repairing the corrupt records in a scan page before the page is returned.
const REPAIR_TIMEOUT: Duration = Duration::from_millis(500);

/// A request for one page of a replica's records. The range starts after the position `from` and
/// extends up to and including the token `to`.
#[derive(Clone, Debug)]
pub(super) struct PageRequest {
    pub(super) keyspace: KeyspaceId,
    pub(super) from: ScanPosition,
    pub(super) to: Token,
    pub(super) selection: KeySelection,
    /// Whether to omit the values, because another replica sends them.
    pub(super) outlines: bool,
    pub(super) limit: u32,
    /// The size limit of a prefetch. A larger page is replaced by an empty page that ends at `from`.
    pub(super) bytes_max: Option<u32>,
}

/// The filter that selects which keys a scan returns.
#[derive(Clone, Debug)]
pub(super) enum KeySelection {
    /// All keys that start with the given prefix.
    Prefix(Bytes),
    /// A key range within one key group.
    Group(Range),
}

/// A page of records from a replica, and an optional end token. The end token is set if the page
/// reaches the end of the requested range. It indicates that the replica has no further records up
/// to and including that token.
pub(super) type PageResponse = (Page<PageEntry>, Option<Token>);

impl PageRequest {
    fn to_wire(&self, read_layout: LayoutId) -> ScanCall {
        let (prefix, group) = match &self.selection {
            KeySelection::Prefix(prefix) => (prefix.clone(), None),
            KeySelection::Group(Range { low, high, order }) => {
                let (low, high, reverse) = (low.clone(), high.clone(), *order == Order::Descending);
                (Bytes::new(), Some(KeyRange { low, high, reverse }))
            }
        };
        ScanCall {
            keyspace: self.keyspace.0,
            from_token: self.from.0.to_bytes().to_vec().into(),
            after_key: self.from.1.clone(),
            to_token: self.to.to_bytes().to_vec().into(),
            limit: self.limit,
            prefix,
            layout_id: read_layout.to_bytes().to_vec().into(),
            transfer: false,
            group,
            outline: self.outlines,
            bytes_max: self.bytes_max.unwrap_or(0),
        }
    }

    fn from_wire(wire_call: ScanCall) -> Result<Self, Failure> {
        let token = |bytes: &[u8]| bytes.try_into().map(|b| Token(u128::from_be_bytes(b)));
        let (Ok(from), Ok(to)) = (token(&wire_call.from_token), token(&wire_call.to_token)) else {
            return Err(errors::invalid_argument(
                "invalid scan request",
                "a token must be 16 bytes",
            ));
        };
        let selection = match wire_call.group {
            None => KeySelection::Prefix(wire_call.prefix),
            Some(KeyRange { low, high, reverse }) => {
                let order = if reverse { Order::Descending } else { Order::Ascending };
                KeySelection::Group(Range { low, high, order })
            }
        };
        let (keyspace, from) = (KeyspaceId(wire_call.keyspace), (from, wire_call.after_key));
        Ok(Self {
            keyspace,
            from,
            to,
            selection,
            outlines: wire_call.outline,
            limit: wire_call.limit,
            bytes_max: (wire_call.bytes_max > 0).then_some(wire_call.bytes_max),
        })
    }
}

/// Handles a scan RPC from a peer by returning one page of local records.
#[boxed]
pub async fn handle_scan_call(
    scans: &Arc<ScanExecutor>,
    sender: Uid,
    wire_call: ScanCall,
) -> Result<ScanAnswer, Failure> {
    let node = &scans.node;
    let read_layout = parse_layout_id(&wire_call.layout_id);
    let request = PageRequest::from_wire(wire_call)?;
    let (keyspace, token) = (request.keyspace, request.from.0);
    let last = request.to;
    let is_eligible = || node.read_eligibility.covers_range(keyspace, token, last);
    let was_intact = node.read_eligibility.is_eligible();
    let was_eligible = is_eligible(); // checked both before and after the read
    let read = read_local_page(scans, request).await;
    let (page, nothing_through) = read.map_err(|error| store_error_to_failure(&error))?;
    let mut is_sure = false;
    // Check after reading, because once this replica is closed for reads, newer writes may exist
    // only elsewhere.
    if let Some(read_layout) = read_layout {
        let cluster = node.cluster()?;
        if cluster.history.fencing().check_read(node.uid, read_layout, keyspace, token)
            != ConfigCoverage::Known
        {
            tracing::debug!(%sender, "rejected scan: this node no longer serves reads under the requested layout");
            return Err(errors::replica_closed_for_reads());
        }
        is_sure = was_intact && is_only_read_layout(&cluster, keyspace, read_layout);
    }
    let entry = |(key, copy): (Bytes, PageEntry)| match copy {
        PageEntry::Full(object) => {
            let partial = object.is_partial();
            let lease_age_ms = node.paxos.leases.age_of_copy_ms(keyspace, &object);
            ScanEntry {
                key,
                object: object.encode().into(),
                partial,
                lease_age_ms,
                ..ScanEntry::default()
            }
        }
        PageEntry::Outline(outline) => {
            let mut bytes = Vec::new();
            outline.encode_into(&mut bytes);
            ScanEntry { key, outline: bytes.into(), ..ScanEntry::default() }
        }
    };
    let (through_token, through_key) = match page.through {
        Some((token, key)) => (token.to_bytes().to_vec().into(), key),
        None => Default::default(),
    };
    Ok(ScanAnswer {
        entries: page.entries.into_iter().map(entry).collect(),
        through_token,
        through_key,
        no_vote: !(was_eligible && is_eligible()),
        nothing_through_token: match nothing_through.filter(|_| is_sure) {
            Some(token) => token.to_bytes().to_vec().into(),
            None => Bytes::new(),
        },
    })
}

/// Reads a page from the replica `target`, which may be this node. Fails if the replica no longer
/// serves reads for `read_layout`.
pub(super) async fn read_page(
    scans: &Arc<ScanExecutor>,
    cluster: &Cluster,
    target: Uid,
    read_layout: LayoutId,
    request: PageRequest,
    until: Instant,
) -> Result<PageResponse, CallError> {
    let node = &scans.node;
    if target == node.uid {
        let was_intact = node.read_eligibility.is_eligible();
        if !node.read_eligibility.covers_range(request.keyspace, request.from.0, request.to) {
            return Err(CallError::NotSent("is excluded from read quorums".into()));
        }
        let (keyspace, token) = (request.keyspace, request.from.0);
        let response = read_local_page(scans, request).await;
        let now = node.cluster().map_err(CallError::Refused)?;
        if now.history.fencing().check_read(target, read_layout, keyspace, token)
            != ConfigCoverage::Known
        {
            return Err(CallError::Refused(errors::replica_closed_for_reads()));
        }
        let (page, empty_through) =
            response.map_err(|error| CallError::Refused(store_error_to_failure(&error)))?;
        return Ok((
            page,
            empty_through
                .filter(|_| was_intact && is_only_read_layout(&now, keyspace, read_layout)),
        ));
    }
    let Some(peer) = cluster.peers.get(&target) else {
        return Err(CallError::NotSent("is not a cluster member".into()));
    };
    match peer.call(call::Body::Scan(request.to_wire(read_layout)), 0, until).await? {
        answer::Body::Scan(ScanAnswer { no_vote: true, .. }) => {
            Err(CallError::Lost("is excluded from read quorums".into()))
        }
        answer::Body::Scan(answer) => parse_page(answer),
        _ => Err(CallError::Lost("sent an unexpected response type".into())),
    }
}

/// Returns whether `read_layout` determines the read replicas of every partition of `keyspace`.
fn is_only_read_layout(cluster: &Cluster, keyspace: KeyspaceId, read_layout: LayoutId) -> bool {
    cluster.history.stable_origin(keyspace) == Some(read_layout)
}

async fn read_local_page(
    scans: &Arc<ScanExecutor>,
    request: PageRequest,
) -> Result<PageResponse, StoreError> {
    let store = scans.node.store.clone();
    let _permit = scans.read_permits.acquire().await;
    let PageRequest { keyspace, from, to, selection, outlines, limit, bytes_max } = request;
    let start = from.clone();
    let limit = limit.min(LIMIT_MAX) as usize;
    // Use a blocking thread, because a page may read thousands of uncached records.
    let walk = kvd_runtime::blocking::spawn(move || match selection {
        KeySelection::Group(range) => {
            let detail = if outlines { ScanDetail::Outlines } else { ScanDetail::Full };
            Ok((store.scan_group(keyspace, to, &range, detail, limit)?, None))
        }
        KeySelection::Prefix(prefix) => {
            let page = match outlines {
                true => store.scan_outlines(keyspace, &from, to, &prefix, limit)?,
                false => store.scan(keyspace, &from, to, &prefix, limit)?.into(),
            };
            let nothing_through = match page.through {
                Some(_) => None,
                None => Some(store.find_end_of_empty_range(keyspace, to)?),
            };
            Ok::<_, StoreError>((page, nothing_through))
        }
    });
    let (mut page, nothing_through) = match walk.await {
        Ok(response) => response?,
        Err(_) => return Err(StoreError::Stopped("the scan task was aborted".into())),
    };
    let partial = page.entries.iter_mut().filter(|(_, copy)| copy.is_partial());
    let partial =
        partial.filter_map(|(key, copy)| Some((Key::new(keyspace, key.clone()).ok()?, copy)));
    let (keys, copies): (Vec<Key>, Vec<&mut PageEntry>) = partial.unzip();
    let healed =
        corrupt::repair_copies(&scans.node, &keys, Lane::Requests, clock::now() + REPAIR_TIMEOUT)
            .await;
    for (copy, healed) in copies.into_iter().zip(healed) {
        // If the repair failed, the copy stays marked as partial, so it proves nothing about the
        // key's value.
        if let Ok(healed) = healed {
            *copy = PageEntry::Full(healed);
        }
    }
    if bytes_max.is_some_and(|bytes_max| page.size() > bytes_max as usize) {
        return Ok((Page { entries: Vec::new(), through: Some(start) }, None));
    }
    Ok((page, nothing_through))
}

fn parse_page(answer: ScanAnswer) -> Result<PageResponse, CallError> {
    let bad = |error| CallError::Lost(format!("sent an object that could not be decoded: {error}"));
    let entries = answer
        .entries
        .into_iter()
        .map(|entry| {
            let copy = match entry.outline.is_empty() {
                true => Object::decode(entry.object)
                    .map(|object| PageEntry::Full(object.with_partial(entry.partial))),
                false => Outline::decode(entry.outline).map(PageEntry::Outline),
            };
            Ok((entry.key, copy.map_err(bad)?))
        })
        .collect::<Result<_, _>>()?;
    let token = |bytes: &Bytes| bytes.first_chunk().map(|token| Token(u128::from_be_bytes(*token)));
    let through = token(&answer.through_token).map(|token| (token, answer.through_key));
    Ok((Page { entries, through }, token(&answer.nothing_through_token)))
}
