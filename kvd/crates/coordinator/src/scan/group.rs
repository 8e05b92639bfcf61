//! Reads a page of a key group from all reachable replicas, for a watch. Unlike a scan, a watch must
//! know which replicas a page covers, and needs the deleted and expired keys.

use super::ScanExecutor;
use super::replica::{KeySelection, PageRequest, read_page};
use bytes::Bytes;
use futures_util::future::join_all;
use kvd_cluster::membership::exchange::catch_up_layouts;
use kvd_cluster::node::Cluster;
use kvd_cluster::node::peer::Peer;
use kvd_cluster::replica::is_layout_error;
use kvd_cluster::replica::selection::rank_node;
use kvd_core::id::Uid;
use kvd_core::key::Key;
use kvd_core::placement::history::ConfigCoverage;
use kvd_core::placement::layout::Mode;
use kvd_core::placement::preference::{ReplicaSets, WriteSet};
use kvd_core::quorum::pages::PageCollector;
use kvd_core::quorum::route;
use kvd_core::quorum::scan::{MergedPage, Order, Range, merge_pages};
use kvd_net::errors::{self, Failure};
use std::sync::Arc;
use tokio::time::Instant;

/// A request for up to `limit` records of the group `prefix` that follow the key `after`.
pub(crate) struct GroupPageRequest<'a> {
    pub(crate) prefix: &'a Key,
    pub(crate) after: &'a Bytes,
    pub(crate) limit: usize,
}

/// Returns a page of a group, and the replicas that the page covers. A strict keyspace needs a read
/// quorum, and a sloppy one any complete copy.
pub(crate) async fn read_group_page(
    scans: &Arc<ScanExecutor>,
    cluster: &Cluster,
    sets: &ReplicaSets,
    mode: Mode,
    GroupPageRequest { prefix, after, limit }: GroupPageRequest<'_>,
    until: Instant,
) -> Result<(MergedPage, Vec<Uid>), Failure> {
    let node = &scans.node;
    let keyspace = prefix.keyspace();
    let token = prefix.token();
    let range = Range::from_prefix(keyspace, prefix.bytes(), b"", b"", Order::Ascending);
    let range =
        range.ok_or_else(|| errors::internal_error("a watched prefix names no key group"))?;
    let range = if after.is_empty() { range } else { range.after(after) };
    let rank = |uid| rank_node(node, cluster, uid, Peer::read_latency_us);
    let mut quorums = route::select_regional_readers(sets, mode, None, rank);
    if quorums.is_empty() {
        let members = route::select_readers(sets, mode, sets.r, rank);
        quorums.push(WriteSet { members, needed: sets.r });
    }
    let mut covered: Vec<Uid> = quorums.iter().flat_map(|it| it.members.clone()).collect();
    let (mut pages, mut reasons) = (PageCollector::new(keyspace, Order::Ascending), Vec::new());
    // Only the first replica sends values, because most copies are equal.
    let mut requests: Vec<(Uid, bool)> =
        covered.iter().map(|it| (*it, *it != covered[0])).collect();
    while !requests.is_empty() {
        let reads = requests.iter().map(|&(replica, outlines)| {
            let (from, selection) = ((token, Bytes::new()), KeySelection::Group(range.clone()));
            let (to, limit, bytes_max) = (token, limit as u32, None);
            let request = PageRequest { keyspace, from, to, selection, outlines, limit, bytes_max };
            read_page(scans, cluster, replica, sets.read_layout, request, until)
        });
        let responses = join_all(reads.collect::<Vec<_>>()).await;
        for ((replica, _), response) in requests.into_iter().zip(responses) {
            let reason = match response {
                Ok((page, _)) if page.entries.iter().any(|(_, copy)| copy.is_partial()) => {
                    "has corrupt copies".to_owned()
                }
                Ok((page, _)) => {
                    pages.add(replica, page);
                    continue;
                }
                Err(error) if is_layout_error(&error) => {
                    catch_up_layouts(node, cluster, Some(replica)).await;
                    return Err(errors::layout_stale());
                }
                Err(error) => error.describe(),
            };
            reasons.push(format!("{} {reason}", cluster.name_of(replica)));
            covered.retain(|it| *it != replica);
        }
        requests = pages.fill_values().into_iter().map(|replica| (replica, false)).collect();
    }
    for WriteSet { members, needed } in quorums {
        let responded = members.iter().filter(|it| covered.contains(it));
        let count = responded.clone().count();
        let is_met = count >= needed.into()
            || (mode == Mode::Sloppy
                && responded.into_iter().any(|it| !sets.unsynced.contains(it)));
        if !is_met {
            let partition = cluster.layout.partition_of(token);
            let mut failure = errors::scan_quorum_unmet(partition, count, needed, &reasons);
            failure.advice =
                "resume the watch when the replicas are available\nkvctl nodes list".into();
            return Err(failure);
        }
    }

    if mode == Mode::Strict
        && node.cluster()?.history.fencing().check_write(
            cluster.layout.id(),
            &sets.origins,
            keyspace,
            token,
        ) != ConfigCoverage::Known
    {
        return Err(errors::layout_stale());
    }
    Ok((merge_pages(keyspace, pages.into_full_pages(), Order::Ascending), covered))
}
