//! Shares scripts between nodes. A script is copied to a few nodes that its digest selects, and any
//! other node fetches it from them on first use. The cost therefore does not grow with the cluster.

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use kvd_cluster::node::{Node, script_locks, survey};
use kvd_net::errors::Failure;
use kvd_redis::Server;
use kvd_runtime::clock;
use proto::v1::script_call::Action;
use proto::v1::{ScriptAnswer, ScriptCall, answer, call};
use std::sync::Arc;
use std::time::Duration;

/// The number of nodes that receive each script.
const HOLDERS: usize = 5;

const CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// The length of a SHA-1 digest in hexadecimal.
const DIGEST_LENGTH: usize = 40;

/// Sends `request` to the holders of a script. Returns as soon as one of them responds with the source.
pub(super) async fn call_holders(node: &Node, digest: &str, request: ScriptCall) -> Option<Bytes> {
    if digest.len() != DIGEST_LENGTH {
        return None;
    }
    let (position, cluster) =
        (u128::from_str_radix(digest.get(..32)?, 16).ok()?, node.cluster().ok()?);
    let members = cluster.layout.members();
    let (before, after) = members.split_at(members.partition_point(|it| it.uid.0 < position));
    let mut calls = FuturesUnordered::new();
    for member in after.iter().chain(before).take(HOLDERS) {
        if let Some(peer) = cluster.peers.get(&member.uid).filter(|it| it.is_usable()) {
            calls.push(peer.call(
                call::Body::Script(request.clone()),
                0,
                clock::now() + CALL_TIMEOUT,
            ));
        }
    }
    while let Some(answer) = calls.next().await {
        if let Ok(answer::Body::Script(ScriptAnswer { source: Some(source) })) = answer {
            return Some(source);
        }
    }
    None
}

pub(super) async fn flush_peers(node: &Arc<Node>, kept_keyspaces: Vec<String>) {
    let action = Some(Action::Flush(true));
    let body = call::Body::Script(ScriptCall { action, kept_keyspaces, ..Default::default() });
    // A script that survives on an unreachable node is harmless, because its digest identifies it.
    let _ = survey::call_members(node, "", body, || (), |_| Some(())).await;
}

pub(in crate::api) async fn handle_script_call(
    node: Arc<Node>,
    server: Arc<Server>,
    call: ScriptCall,
) -> Result<answer::Body, Failure> {
    let mut answer = ScriptAnswer::default();
    match call.action {
        Some(Action::Store(source)) => server.store_script(&call.keyspace, &source),
        Some(Action::Fetch(digest)) => answer.source = server.find_script(&digest),
        Some(Action::Flush(_)) => server.flush_scripts(&call.kept_keyspaces),
        Some(Action::Lock(lease)) => script_locks::acquire(&node, lease, call.locks).await,
        Some(Action::Unlock(lease)) => node.paxos.script_locks.release(lease),
        None => {}
    }
    Ok(answer::Body::Script(answer))
}
