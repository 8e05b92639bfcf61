//! Finds the acknowledged writes that a scan can miss even though it reaches its read quorum. This
//! happens if fallbacks acknowledged them, or if R + W <= N.

use crate::connection::{Connection, RetryPolicy, Route, call_error};
use crate::error::Failure;
use kvd_client::cluster::{Attempt, Call};
use proto::rpc::Rpc;
use proto::v1::{HintsRequest, Keyspace, LayoutView, Mode, NodeHints, Scope};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

/// Minimum timeout of a request for which the server waits for unresponsive nodes.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(30);

/// Sends a request that polls other nodes.
pub(super) async fn survey<R: Rpc + Default>(
    connection: &Connection,
    action: &str,
) -> Result<R::Reply, Failure> {
    let timeout = connection.settings().timeout.max(SURVEY_TIMEOUT);
    let call = Call { route: Route::Any, policy: RetryPolicy::Read, timeout };
    let reply = connection.cluster().call(call, |_: &Attempt| R::default()).await;
    reply.map_err(|error| call_error(&error, action))
}

/// The unreachable nodes and the undelivered hints of a cluster.
#[derive(Default)]
pub(super) struct Backlog {
    unreachable: BTreeSet<String>,
    /// The nodes that hold hints for each target.
    holders: BTreeMap<String, Vec<String>>,
}

impl Backlog {
    /// Polls the nodes. Hints for writes after `until_ms` are ignored.
    pub(super) async fn fetch(connection: &Connection, until_ms: u64) -> Result<Self, Failure> {
        let reply = survey::<HintsRequest>(connection, "listing hints").await?;
        let mut backlog = Self::default();
        for NodeHints { node, hints, error, .. } in reply.nodes {
            for hint in hints.into_iter().filter(|it| it.keys > 0 && it.since_ms <= until_ms) {
                backlog.holders.entry(hint.target).or_default().push(node.clone());
            }
            backlog.unreachable.extend((!error.is_empty()).then_some(node));
        }
        Ok(backlog)
    }

    /// Returns the nodes that may hold the only copies of acknowledged writes to `keyspace` that a
    /// scan would miss. `region` limits the check to one region of a regional keyspace.
    pub(super) fn find_gaps(
        &self,
        layout: &LayoutView,
        keyspace: &Keyspace,
        region: Option<&str>,
    ) -> BTreeSet<String> {
        let mut gaps = BTreeSet::new();
        let table = layout.tables.iter().find(|it| {
            it.regions == keyspace.regions && (it.n == keyspace.n || !it.regions.is_empty())
        });
        let Some(table) = table.filter(|_| keyspace.mode() != Mode::Linearizable) else {
            return gaps;
        };
        for QuorumGroup { columns, regions } in list_groups(keyspace, table.n as usize) {
            if region.is_some_and(|it| !regions.contains(&it)) {
                continue;
            }
            let n = columns.len();
            let [r, w] = [keyspace.r, keyspace.w].map(|it| n.min(it as usize));
            let is_sloppy = keyspace.mode() == Mode::Sloppy;
            let nodes_in = |regions: &[&str]| {
                let members = layout.members.iter();
                let members =
                    members.filter(|it| regions.is_empty() || regions.contains(&&*it.region));
                BTreeSet::from_iter(members.map(|it| it.name.clone()))
            };
            // With fallbacks, a region that is cut off can form a global write quorum by itself.
            for region in regions.iter().filter(|_| is_sloppy && regions.len() > 1) {
                let nodes = nodes_in(&[region]);
                if nodes.len() >= w && nodes.is_subset(&self.unreachable) {
                    gaps.extend(nodes);
                }
            }
            let nodes = nodes_in(&regions);
            for row in table.slots.chunks_exact(table.n.max(1) as usize) {
                let slots = row.get(columns.clone()).unwrap_or_default().iter();
                let replicas = slots.filter_map(|it| Some(&layout.members.get(*it as usize)?.name));
                let (down, up): (Vec<_>, Vec<_>) =
                    replicas.partition(|it| self.unreachable.contains(*it));
                if r + w <= n && down.len() >= w {
                    gaps.extend(down.into_iter().cloned());
                }
                let hides_writes = |holder: &&String| {
                    nodes.contains(*holder) && (r + w <= n || is_sloppy && !up.contains(holder))
                };
                let stale = up.iter().filter_map(|it| self.holders.get(*it));
                let stale = stale.filter(|holders| holders.iter().any(|it| hides_writes(&it)));
                if stale.clone().count() >= r {
                    gaps.extend(stale.flatten().filter(hides_writes).cloned());
                }
            }
        }
        gaps
    }
}

/// Explains the result of [`Backlog::find_gaps`].
pub(crate) fn describe_gaps(nodes: &BTreeSet<String>) -> String {
    let nodes = Vec::from_iter(nodes.iter().map(String::as_str)).join(", ");
    format!(
        "acknowledged writes may exist only on nodes that are unreachable or have undelivered hints: {nodes}"
    )
}

/// The columns of a placement table that form quorums together.
struct QuorumGroup<'a> {
    columns: Range<usize>,
    /// Empty if the cluster has never named a region.
    regions: Vec<&'a str>,
}

fn list_groups(keyspace: &Keyspace, width: usize) -> Vec<QuorumGroup<'_>> {
    if keyspace.scope() != Scope::Regional {
        let regions = keyspace.regions.iter().map(|it| it.region.as_str()).collect();
        return vec![QuorumGroup { columns: 0..width, regions }];
    }
    let mut end = 0;
    Vec::from_iter(keyspace.regions.iter().map(|it| {
        let start = end;
        end += it.n as usize;
        QuorumGroup { columns: start..end, regions: vec![&it.region] }
    }))
}
