//! Queries the history of the cluster's nodes. The cost of a query does not grow beyond that of
//! `NODES_MAX` nodes.

use crate::recorder::{Recorder, limit_to_present};
use kvd_cluster::node::{Cluster, Node, survey};
use kvd_core::id::Uid;
use kvd_history::events;
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use kvd_runtime::task::boxed;
use proto::v1::{
    ClusterSnapshot, EventsCall, EventsReply, EventsRequest, GetHistoryRequest, HistoryReply,
    NodeEvents, NodeHistory, answer, call,
};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The maximum number of nodes that one query contacts.
const NODES_MAX: usize = 128;

/// The approximate maximum number of samples in a reply.
const SAMPLES_MAX: u64 = 32_768;

/// The maximum number of other nodes that are asked for a snapshot if this node has none.
const SNAPSHOT_SOURCES_MAX: usize = 8;

/// The maximum number of codes in a filter.
const CODES_MAX: usize = 128;

/// Returns the events of the requested nodes. `audit` is whether the caller may see audit entries.
#[boxed]
pub async fn collect_events(
    recorder: &Arc<Recorder>,
    request: EventsRequest,
    audit: bool,
) -> Result<EventsReply, Failure> {
    check_count("codes", request.codes.len(), CODES_MAX)?;
    let EventsRequest { since_ms, until_ms, level_min, ref codes, .. } = request;
    let params = EventsCall { since_ms, until_ms, level_min, codes: codes.clone(), audit };
    let names = Vec::from_iter(Some(request.node.clone()).filter(|name| !name.is_empty()));
    let selection = Selection::new(&recorder.node, &names)?;

    let extract = |answer| match answer {
        answer::Body::Events(events) => Some(events),
        _ => None,
    };
    let local = Arc::clone(recorder).read_events(params.clone());
    let responses =
        selection.call(&recorder.node, call::Body::Events(params), local, extract).await;
    let nodes = responses.into_iter().map(|(node, response)| {
        let mut found =
            response.unwrap_or_else(|error| NodeEvents { node, error, ..NodeEvents::default() });
        // A 0.11.0 node applies only the first filter.
        found.events.retain(|event| events::matches(&request, event));
        found
    });
    Ok(EventsReply { nodes: nodes.collect(), nodes_omitted: selection.omitted })
}

/// Returns the history of the requested nodes.
#[boxed]
pub async fn collect_history(
    recorder: &Arc<Recorder>,
    request: GetHistoryRequest,
) -> Result<HistoryReply, Failure> {
    check_count("nodes", request.nodes.len(), NODES_MAX)?;
    let selection = Selection::new(&recorder.node, &request.nodes)?;
    let span_ms = limit_to_present(request.until_ms).saturating_sub(request.since_ms);
    let step_min_ms = span_ms.div_ceil(SAMPLES_MAX / selection.uids.len().max(1) as u64);
    let step_ms = if request.step_ms == 0 { 0 } else { request.step_ms.max(step_min_ms) };

    let params = GetHistoryRequest { step_ms, snapshot: false, nodes: Vec::new(), ..request };
    let nodes = call_history(recorder, &selection, params).await;
    let snapshot = if request.snapshot {
        find_snapshot(recorder, request.until_ms, &nodes).await
    } else {
        None
    };
    Ok(HistoryReply {
        nodes,
        nodes_omitted: selection.omitted,
        observed_at_ms: clock::now_ms(),
        step_ms,
        snapshot,
    })
}

async fn call_history(
    recorder: &Arc<Recorder>,
    selection: &Selection,
    params: GetHistoryRequest,
) -> Vec<NodeHistory> {
    let extract = |answer| match answer {
        answer::Body::History(history) => Some(*history),
        _ => None,
    };
    let local = Arc::clone(recorder).read_history(params.clone());
    let responses =
        selection.call(&recorder.node, call::Body::History(params), local, extract).await;
    let nodes = responses.into_iter();
    nodes
        .map(|(node, response)| {
            response.unwrap_or_else(|error| NodeHistory { node, error, ..NodeHistory::default() })
        })
        .collect()
}

/// Returns this node's snapshot for `at_ms`, or otherwise that of one of the nodes that have responded.
async fn find_snapshot(
    recorder: &Arc<Recorder>,
    at_ms: u64,
    responses: &[NodeHistory],
) -> Option<ClusterSnapshot> {
    let cluster = recorder.node.cluster().ok()?;
    // The history directory can outlast the node's membership of another cluster.
    let is_ours = |snapshot: &ClusterSnapshot| {
        snapshot.view.iter().any(|view| view.id[..] == cluster.id.to_bytes())
    };
    let params =
        GetHistoryRequest { until_ms: at_ms, snapshot: true, ..GetHistoryRequest::default() };
    if let Some(own) =
        Arc::clone(recorder).read_history(params.clone()).await.snapshot.filter(is_ours)
    {
        return Some(own);
    }

    let mut sources = Vec::from_iter(responses.iter().filter(|response| response.error.is_empty()));
    sources.sort_by_key(|source| {
        !source.samples.iter().any(|sample| (sample.from_ms..=sample.to_ms).contains(&at_ms))
    });
    let names =
        Vec::from_iter(sources.iter().take(SNAPSHOT_SOURCES_MAX).map(|source| source.node.clone()));
    let selection = Selection::new(&recorder.node, &names).ok().filter(|_| !names.is_empty())?;
    call_history(recorder, &selection, params)
        .await
        .into_iter()
        .filter_map(|history| history.snapshot)
        .find(is_ours)
}

fn check_count(noun: &str, count: usize, limit: usize) -> Result<(), Failure> {
    if count <= limit {
        return Ok(());
    }
    let reason = format!(
        "the request lists {count} {noun}, but the limit is {limit}; send several requests"
    );
    Err(errors::invalid_argument("invalid history query", reason))
}

/// The nodes that a query contacts.
struct Selection {
    /// `None` if this node is blank, and reports only its own history.
    cluster: Option<Arc<Cluster>>,
    uids: BTreeSet<Uid>,
    omitted: u32,
}

impl Selection {
    /// Selects the named nodes. Without names, selects all nodes, or this one and a sample of the others.
    fn new(node: &Node, names: &[String]) -> Result<Self, Failure> {
        let cluster = match node.cluster() {
            Err(_) if names.is_empty() => {
                return Ok(Self { cluster: None, uids: [node.uid].into(), omitted: 0 });
            }
            cluster => cluster?,
        };
        let mut members = node.offload(|| survey::list_participants(node, &cluster));
        if let Some(unknown) =
            names.iter().find(|name| members.iter().all(|member| member.name != **name))
        {
            return Err(errors::node_not_found(unknown));
        }
        members.retain(|member| names.is_empty() || names.contains(&member.name));

        let mut uids = BTreeSet::from_iter(members.iter().map(|member| member.uid));
        if names.is_empty() {
            uids = limit_nodes(uids, node.uid);
        }
        Ok(Self {
            omitted: members.len().saturating_sub(uids.len()) as u32,
            cluster: Some(cluster),
            uids,
        })
    }

    /// Returns each node's name and its response or error, sorted by name. `local` produces this node's.
    async fn call<T>(
        &self,
        node: &Arc<Node>,
        body: call::Body,
        local: impl Future<Output = T>,
        extract: fn(answer::Body) -> Option<T>,
    ) -> Vec<(String, Result<T, String>)> {
        let Some(cluster) = &self.cluster else { return vec![(node.name(), Ok(local.await))] };
        let own = async { if self.uids.contains(&node.uid) { Some(local.await) } else { None } };
        let peers = survey::call_selected(
            node,
            cluster,
            &self.uids,
            body,
            || None,
            |answer| extract(answer).map(Some),
        );
        let (mut own, responses) = tokio::join!(own, peers);
        let fill_in = |(name, response): (String, Result<Option<T>, String>)| {
            Some((name, response.map(|response| response.or_else(|| own.take())).transpose()?))
        };
        responses.into_iter().filter_map(fill_in).collect()
    }
}

/// Returns at most `NODES_MAX` nodes, including `own`. UIDs are random, so the sample is unbiased.
fn limit_nodes(all: BTreeSet<Uid>, own: Uid) -> BTreeSet<Uid> {
    if all.len() <= NODES_MAX {
        return all;
    }
    all.into_iter().filter(|uid| *uid != own).take(NODES_MAX - 1).chain([own]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_contacts_a_bounded_number_of_nodes_including_this_one() {
        for (members, expected) in [(3, 3), (128, 128), (129, 128), (30_000, 128)] {
            let selected = limit_nodes((0..members).map(Uid).collect(), Uid(members - 1));
            assert_eq!(selected.len(), expected);
            assert!(selected.contains(&Uid(members - 1)));
        }
    }
}
