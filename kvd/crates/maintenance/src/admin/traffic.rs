//! Combines the nodes' traffic summaries into one report.

use super::{hot, usage};
use kvd_cluster::node::{Cluster, Node, survey};
use kvd_net::errors::{self, Failure};
use kvd_net::stats::traffic::{BYTES_PER_REQUEST, classify_rejection};
use proto::v1::{ClientTraffic, GetTrafficRequest, HotKey, TrafficReply, answer, call};
use std::cmp::Reverse;
use std::sync::Arc;

/// The maximum length of each list in a report.
const ENTRIES_MAX: usize = 100;

/// Returns this node's summaries.
pub fn report_local(node: &Node, cluster: &Cluster) -> TrafficReply {
    let mut report = node.stats.traffic.report(&node.security.access.load());
    // The name in a rejected request can be arbitrary text.
    let names = report
        .clients
        .iter_mut()
        .map(|it| &mut it.keyspace)
        .chain(report.slow_requests.iter_mut().map(|it| &mut it.keyspace));
    names.filter(|name| cluster.layout.keyspace(name).is_none()).for_each(String::clear);
    let hot = hot::build_hot_key_report(cluster);
    report.hot_keys.extend(hot.groups.into_iter().map(|it| HotKey {
        keyspace: it.keyspace,
        key: it.name,
        is_group: it.is_group,
        node: node.name(),
        share_ratio: it.share_ratio,
        requests_per_second: it.share_ratio * hot.requests_per_second,
    }));
    // On an idle node, a few old samples make up a large share.
    report.hot_keys.retain(|it| it.requests_per_second >= 1.0);
    report
}

/// Polls the nodes, and returns the entries for the keyspaces that `may_read` accepts.
pub async fn collect(
    node: &Arc<Node>,
    request: &GetTrafficRequest,
    may_read: impl Fn(&str) -> bool,
) -> Result<TrafficReply, Failure> {
    let cluster = node.cluster()?;
    cluster.keyspace(&request.keyspace)?;
    let extract = |answer| match answer {
        answer::Body::Traffic(report) => Some(report),
        _ => None,
    };
    let body = call::Body::Traffic(GetTrafficRequest::default());
    let local = || report_local(node, &cluster);
    let mut all = TrafficReply { nodes: 1, ..TrafficReply::default() };
    let reports = if request.node.is_empty() {
        all.nodes += cluster.peers.len() as u32;
        let (polled, _) = node.offload(|| usage::sample_members(&cluster));
        survey::call_selected(node, &cluster, &polled, body, local, extract).await
    } else {
        survey::call_members(node, &request.node, body, local, extract).await?
    };
    if let [(name, Err(reason))] = &reports[..] {
        return Err(errors::node_unreachable(name, reason));
    }
    let is_shown = |keyspace: &str| {
        (request.keyspace.is_empty() || request.keyspace == keyspace) && may_read(keyspace)
    };
    for report in reports.into_iter().filter_map(|(_, report)| report.ok()) {
        all.nodes_reporting += 1;
        all.clients.extend(report.clients.into_iter().filter(|it| is_shown(&it.keyspace)));
        all.hot_keys.extend(report.hot_keys.into_iter().filter(|it| is_shown(&it.keyspace)));
        all.large_keys.extend(report.large_keys.into_iter().filter(|it| is_shown(&it.keyspace)));
        all.slow_requests
            .extend(report.slow_requests.into_iter().filter(|it| is_shown(&it.keyspace)));
        all.redis_rejections
            .extend(report.redis_rejections.into_iter().filter(|it| is_shown(&it.keyspace)));
    }
    node.offload(|| summarize(&mut all));
    Ok(all)
}

fn summarize(all: &mut TrafficReply) {
    merge(&mut all.clients, |it| (it.client.clone(), it.keyspace.clone()), add_rates);
    keep_first(&mut all.clients, |it| {
        let weight = it.requests_per_second * BYTES_PER_REQUEST
            + it.bytes_in_per_second
            + it.bytes_out_per_second;
        Reverse(weight as u64)
    });
    merge(
        &mut all.hot_keys,
        |it| (it.keyspace.clone(), it.key.clone()),
        |kept, other| {
            if other.requests_per_second > kept.requests_per_second {
                *kept = other;
            }
        },
    );
    keep_first(&mut all.hot_keys, |it| Reverse((it.requests_per_second * 1000.0) as u64));
    merge(
        &mut all.large_keys,
        |it| (it.keyspace.clone(), it.key.clone()),
        |kept, other| kept.bytes = kept.bytes.max(other.bytes),
    );
    keep_first(&mut all.large_keys, |it| Reverse(it.bytes));
    keep_first(&mut all.slow_requests, |it| it.ago_ms);
    all.redis_rejections.sort_by_key(|it| it.ago_ms);
    merge(&mut all.redis_rejections, classify_rejection, |kept, other| kept.count += other.count);
    keep_first(&mut all.redis_rejections, |it| it.ago_ms);
}

fn add_rates(sum: &mut ClientTraffic, other: ClientTraffic) {
    sum.requests_per_second += other.requests_per_second;
    sum.bytes_in_per_second += other.bytes_in_per_second;
    sum.bytes_out_per_second += other.bytes_out_per_second;
    sum.errors_per_second += other.errors_per_second;
    sum.throttled_per_second += other.throttled_per_second;
}

/// Combines the entries that have the same key into the first of them.
fn merge<T, K: Ord>(entries: &mut Vec<T>, key: fn(&T) -> K, combine: fn(&mut T, T)) {
    let mut merged = std::collections::BTreeMap::new();
    for entry in entries.drain(..) {
        let key = key(&entry);
        match merged.get_mut(&key) {
            Some(kept) => combine(kept, entry),
            None => _ = merged.insert(key, entry),
        }
    }
    entries.extend(merged.into_values());
}

fn keep_first<T, K: Ord>(entries: &mut Vec<T>, rank: fn(&T) -> K) {
    proto::sort::by_key(entries, rank);
    entries.truncate(ENTRIES_MAX);
}
