//! Sends the same admin call to one member or to all members, to start a task or query its
//! progress.

use super::{Cluster, Node, compute_deadline};
use futures_util::stream::{self, StreamExt};
use kvd_core::id::Uid;
use kvd_core::placement::layout::Member;
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use proto::v1::{answer, call};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The maximum number of calls in flight for one survey.
const CALLS_MAX: usize = 256;

/// Sends a call to the member named `name`, or to all members if `name` is empty. Leaving members
/// are included while they still hold data. `local` produces this node's own response. Returns each
/// member's response or error message, sorted by member name.
pub async fn call_members<T>(
    node: &Arc<Node>,
    name: &str,
    body: call::Body,
    local: impl Fn() -> T,
    decode: impl Fn(answer::Body) -> Option<T>,
) -> Result<Vec<(String, Result<T, String>)>, Failure> {
    let cluster = node.cluster()?;
    let mut members = list_participants(node, &cluster);
    members.retain(|member| name.is_empty() || member.name == name);
    if members.is_empty() {
        return Err(errors::node_not_found(name));
    }
    Ok(call_each(&cluster, members.iter(), body, local, decode).await)
}

/// Returns the members that an admin call can reach, including leaving members that still hold data.
pub fn list_participants(node: &Node, cluster: &Cluster) -> Vec<Member> {
    let mut members = cluster.history.members();
    members.retain(|member| {
        let is_known = cluster.peers.contains_key(&member.uid) || member.uid == node.uid;
        let leaves = cluster.layout.member(member.uid).is_none();
        is_known && !(leaves && cluster.history.has_acknowledged_head(member.uid))
    });
    members
}

/// Sends a call to every member of the active layouts, including those that are joining or leaving.
pub async fn call_all_members<T>(
    node: &Arc<Node>,
    cluster: &Cluster,
    body: call::Body,
    local: impl Fn() -> T,
    decode: impl Fn(answer::Body) -> Option<T>,
) -> Vec<(String, Result<T, String>)> {
    let members = cluster.history.members();
    // Skip members that have no peer entry. A node that the others have dropped still includes
    // itself.
    let known =
        |member: &&Member| cluster.peers.contains_key(&member.uid) || member.uid == node.uid;
    call_each(cluster, members.iter().filter(known), body, local, decode).await
}

/// Sends a call to the members in `uids`, which may include this node.
pub async fn call_selected<T>(
    node: &Arc<Node>,
    cluster: &Cluster,
    uids: &BTreeSet<Uid>,
    body: call::Body,
    local: impl Fn() -> T,
    decode: impl Fn(answer::Body) -> Option<T>,
) -> Vec<(String, Result<T, String>)> {
    let known = uids.iter().filter(|uid| cluster.peers.contains_key(uid) || **uid == node.uid);
    let find = |uid: &Uid| cluster.history.layouts().iter().rev().find_map(|it| it.member(*uid));
    let members: Vec<&Member> = known.filter_map(find).collect();
    call_each(cluster, members.into_iter(), body, local, decode).await
}

async fn call_each<'a, T>(
    cluster: &Cluster,
    members: impl Iterator<Item = &'a Member>,
    body: call::Body,
    local: impl Fn() -> T,
    decode: impl Fn(answer::Body) -> Option<T>,
) -> Vec<(String, Result<T, String>)> {
    let calls = members.map(|member| {
        let (peer, body) = (cluster.peers.get(&member.uid), body.clone());
        let (local, decode) = (&local, &decode);
        async move {
            let Some(peer) = peer else { return (member.name.clone(), Ok(local())) };
            let outcome = match peer.call(body, 0, compute_deadline(clock::now(), 0)).await {
                Ok(answer) => {
                    decode(answer).ok_or_else(|| "sent an unexpected response type".into())
                }
                Err(error) => Err(error.describe()),
            };
            (member.name.clone(), outcome)
        }
    });
    let calls = stream::iter(Vec::from_iter(calls));
    let mut answers: Vec<_> = calls.buffer_unordered(CALLS_MAX).collect().await;
    answers.sort_by(|(a, _), (b, _)| a.cmp(b));
    answers
}
