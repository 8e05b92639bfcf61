//! Handles the history of a member that is on another branch of the chain. This module performs the
//! I/O for [`History::leave_branch`].

use super::exchange::persist_and_install;
use crate::node::events::EventCode;
use crate::node::{Cluster, Node, SplitPeer};
use bytes::Bytes;
use kvd_core::id::{KeyspaceId, LayoutId, Uid};
use kvd_core::placement::history::{History, KeyspaceFate, RejoinObstacle, decide_keyspace_fate};
use kvd_core::placement::layout::{Keyspace, ProvisionalChange};
use kvd_net::errors::Failure;
use kvd_runtime::{blocking, clock};
use kvd_storage::{Store, StoreError};
use prost::Message;
use proto::token::Token;
use proto::v1::change::Change;
use proto::v1::{Level, Note, ProvisionalRequest};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The number of hints that are read at a time.
const PAGE_HINTS: usize = 256;

/// Adopts `theirs` if this node may leave its own branch, and otherwise records the reason for the
/// health summary. The caller must hold the lock on the history.
pub(super) async fn rejoin_or_report(
    node: &Arc<Node>,
    cluster: &Cluster,
    sender: Option<Uid>,
    theirs: &History,
) -> Result<(), Failure> {
    let mut report = SplitPeer {
        head: Some(theirs.head().id()),
        is_preferred: theirs.head().recovered_at() > cluster.layout.recovered_at(),
        obstacle: String::new(),
    };
    let mut adopted = BTreeSet::from_iter(sender);
    for (uid, peer) in node.layouts.split_peers.lock().iter() {
        let is_theirs = |id| theirs.contains_layout(id) && !cluster.decided.contains_layout(id);
        adopted.extend(peer.head.is_some_and(is_theirs).then_some(*uid));
    }
    // Only address changes have no note.
    let keeps_data =
        |note: &[u8]| note.is_empty() || Note::decode(note).is_ok_and(|it| it.keeps_data);
    let next = match node
        .offload(|| cluster.decided.leave_branch(theirs, node.uid, &adopted, keeps_data))
    {
        Ok((next, epoch)) => {
            keep_own_keyspaces(node, cluster, next, epoch).await.map(|next| (next, epoch))
        }
        Err(RejoinObstacle::OwnRecovery) => Err("its side has made a forced recovery".into()),
        Err(RejoinObstacle::NotListed) => Err("the other side does not list it".into()),
        Err(RejoinObstacle::DataMoved) => Err("its side has moved or deleted data".into()),
        Err(RejoinObstacle::MemberRemains(uid)) => {
            Err(format!("{} may still be on its side", cluster.name_of(uid)))
        }
    };
    let (next, epoch) = match next {
        Ok(next) => next,
        Err(obstacle) => {
            report.obstacle = obstacle;
            let sender = sender.filter(|uid| cluster.peers.contains_key(uid));
            node.layouts.split_peers.lock().extend(sender.map(|uid| (uid, report)));
            return Ok(());
        }
    };
    // The history is persisted before it is installed, so no restart returns to the old branch.
    persist_and_install(node, cluster.id, cluster.secret, next).await?;
    node.layouts.split_peers.lock().clear();
    node.layouts.flag_stray_records();
    node.layouts.exchange_needed.notify_one();
    let notes = cluster.decided.notes_after(epoch).unwrap_or_default();
    let lines = notes.into_iter().flat_map(|note| Note::decode(note).unwrap_or_default().lines);
    let message = format!(
        "rejoined the cluster after a forced recovery; check whether these earlier changes need to be reapplied: {}",
        Vec::from_iter(lines).join("; ")
    );
    node.events.add(EventCode::Membership, Level::Degraded, message);
    Ok(())
}

/// Adds the keyspaces that this node's branch has created since `epoch` to `next` as a provisional
/// change. Fails if the node stores keys that `next` cannot take over.
async fn keep_own_keyspaces(
    node: &Node,
    cluster: &Cluster,
    next: History,
    epoch: u64,
) -> Result<History, String> {
    let (head, mut created) = (Arc::clone(next.head()), Vec::<Keyspace>::new());
    let describe = |own: &Keyspace| format!("its side has created keyspace {}", own.name);
    let new_names = list_created_names(&cluster.decided, epoch);
    for (&id, own) in cluster.decided.head().keyspaces() {
        let is_known = head.has_dropped(id)
            || head.keyspace_by_id(id).is_some_and(|theirs| theirs.conflicts == own.conflicts);
        // An ID is derived from the name, so both sides may have created it. Only the ID of a
        // provisional keyspace is unique.
        if is_known && (own.original_name.is_some() || !new_names.contains(&own.name)) {
            continue;
        }
        match decide_keyspace_fate(own, &head, is_empty(node, id).await) {
            KeyspaceFate::Yield => {}
            KeyspaceFate::Keep => created.push(own.clone()),
            KeyspaceFate::PreventRejoin => return Err(describe(own)),
        }
    }
    let mut next = next.with_undecided(cluster.decided.undecided());
    if !created.is_empty() {
        let id = LayoutId(clock::random_u128());
        let note = Note {
            by: format!("{} (automatic)", node.name()),
            at_ms: clock::now_ms(),
            lines: created.iter().map(|own| format!("keep keyspace {}", own.name)).collect(),
            provisional_id: id.to_bytes().to_vec().into(),
            ..Note::default()
        };
        let request = ProvisionalRequest { note: Some(note), ..Default::default() }.encode_to_vec();
        let change = ProvisionalChange::new(id, &head, &[], request);
        next = next.with_provisional(ProvisionalChange { created: created.clone(), ..change });
    }
    // A keyspace's data is accessible only under its original ID.
    let effective = Arc::new(next.clone()).effective(None);
    let orphan = created.iter().find(|own| effective.head().keyspace_by_id(own.id()).is_none());
    orphan.map_or(Ok(next), |own| Err(describe(own)))
}

/// Returns the names of the keyspaces that were created after `epoch`. An operation that creates a
/// keyspace is recognized by its inverse.
fn list_created_names(history: &History, epoch: u64) -> BTreeSet<String> {
    let notes = history.notes_after(epoch).unwrap_or_default();
    let inverses = notes.into_iter().flat_map(|note| Note::decode(note).unwrap_or_default().undo);
    let names = inverses.filter_map(|inverse| match inverse.change {
        Some(Change::DropKeyspace(name)) => Some(name),
        _ => None,
    });
    names.collect()
}

/// Returns whether this node is known to store no record and no hint in a keyspace.
async fn is_empty(node: &Node, keyspace: KeyspaceId) -> bool {
    // Wait for the writes that are still queued.
    if !matches!(node.store.merge_all(Vec::new()).await, Ok(Ok(()))) {
        return false;
    }
    let store = node.store.clone();
    let has_data = blocking::spawn(move || {
        Ok::<_, StoreError>(has_records(&store, keyspace)? || has_hints(&store, keyspace)?)
    });
    matches!(has_data.await, Ok(Ok(false)))
}

fn has_records(store: &Store, keyspace: KeyspaceId) -> Result<bool, StoreError> {
    let mut next = Some((Token(0), Bytes::new()));
    while let Some(from) = next {
        let page = store.scan_outlines(keyspace, &from, Token(u128::MAX), &[], 1)?;
        if !page.entries.is_empty() {
            return Ok(true);
        }
        next = page.through;
    }
    Ok(false)
}

fn has_hints(store: &Store, keyspace: KeyspaceId) -> Result<bool, StoreError> {
    for target in store.hint_targets()? {
        let mut page = store.list_hints(target, None, PAGE_HINTS)?;
        while let Some((last, _)) = page.last() {
            if page.iter().any(|(key, _)| key.keyspace() == keyspace) {
                return Ok(true);
            }
            page = store.list_hints(target, Some(last), PAGE_HINTS)?;
        }
    }
    Ok(false)
}
