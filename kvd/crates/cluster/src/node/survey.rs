//! Sends the same admin call to one member or to all members, to start a task or query its
//! progress.

use super::{Cluster, Node, deadline};
use kvd_core::placement::layout::Member;
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use proto::v1::{answer, call};
use std::sync::Arc;

/// Sends a call to the member called `named`, or to all members if it is empty, including leaving
/// members that still hold data. `local` produces this node's response. Returns each member's
/// response or error text, sorted by name.
pub async fn ask<T>(
    node: &Arc<Node>,
    named: &str,
    body: call::Body,
    here: impl Fn() -> T,
    understand: impl Fn(answer::Body) -> Option<T>,
) -> Result<Vec<(String, Result<T, String>)>, Failure> {
    let cluster = node.cluster()?;
    let has_part = |member: &Member| {
        let is_known = cluster.peers.contains_key(&member.uid) || member.uid == node.uid;
        let leaves = cluster.layout.member(member.uid).is_none();
        is_known && !(leaves && cluster.history.has_left(member.uid))
    };
    let mut members = cluster.history.members();
    members.retain(|member| has_part(member) && (named.is_empty() || member.name == named));
    if members.is_empty() {
        return Err(errors::node_unknown(named));
    }
    Ok(ask_each(&cluster, members.iter(), body, here, understand).await)
}

/// Sends a call to every member of the active layouts, including those that are joining or leaving.
pub async fn ask_parties<T>(
    node: &Arc<Node>,
    cluster: &Cluster,
    body: call::Body,
    here: impl Fn() -> T,
    understand: impl Fn(answer::Body) -> Option<T>,
) -> Vec<(String, Result<T, String>)> {
    let parties = cluster.history.members();
    // Skip members that have no peer entry. A node that the others have dropped still includes
    // itself.
    let known =
        |member: &&Member| cluster.peers.contains_key(&member.uid) || member.uid == node.uid;
    ask_each(cluster, parties.iter().filter(known), body, here, understand).await
}

async fn ask_each<'a, T>(
    cluster: &Cluster,
    members: impl Iterator<Item = &'a Member>,
    body: call::Body,
    here: impl Fn() -> T,
    understand: impl Fn(answer::Body) -> Option<T>,
) -> Vec<(String, Result<T, String>)> {
    let asking = members.map(|member| {
        let (peer, body) = (cluster.peers.get(&member.uid), body.clone());
        let (here, understand) = (&here, &understand);
        async move {
            let Some(peer) = peer else { return (member.name.clone(), Ok(here())) };
            let outcome = match peer.call(body, 0, deadline(clock::now(), 0)).await {
                Ok(answer) => understand(answer).ok_or_else(|| "sent an unexpected response type".into()),
                Err(error) => Err(error.text()),
            };
            (member.name.clone(), outcome)
        }
    });
    let mut answers = futures_util::future::join_all(asking).await;
    answers.sort_by(|(a, _), (b, _)| a.cmp(b));
    answers
}
