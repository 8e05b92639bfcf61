//! Handles the history of a member that is on another branch of the chain. This module performs the
//! I/O for [`History::leave_branch`].

use super::exchange::persist_and_install;
use crate::node::{Cluster, Node, SplitPeer};
use bytes::Bytes;
use kvd_core::id::{LayoutId, Uid};
use kvd_core::placement::history::{History, RejoinObstacle};
use kvd_core::placement::layout::{Keyspace, Mode, ProvisionalChange};
use kvd_net::errors::Failure;
use kvd_runtime::{blocking, clock};
use prost::Message;
use proto::token::Token;
use proto::v1::{Level, Note, ProvisionalRequest};
use std::collections::BTreeSet;
use std::sync::Arc;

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
            keep_own_keyspaces(node, cluster, next).await.map(|next| (next, epoch))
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
    node.events.add(Level::Degraded, message);
    Ok(())
}

/// Adds the keyspaces that only this node's branch has created to `next` as a provisional change.
/// Their replicas change without a transition, which only a sloppy or empty keyspace tolerates.
async fn keep_own_keyspaces(
    node: &Node,
    cluster: &Cluster,
    next: History,
) -> Result<History, String> {
    let (head, mut created) = (Arc::clone(next.head()), Vec::<Keyspace>::new());
    let describe = |own: &Keyspace| format!("its side has created keyspace {}", own.name);
    for (&id, own) in cluster.decided.head().keyspaces() {
        if head.has_dropped(id)
            || head.keyspace_by_id(id).is_some_and(|it| it.conflicts == own.conflicts)
        {
            continue;
        }
        let store = node.store.clone();
        let scan = move || store.scan(id, &(Token(0), Bytes::new()), Token(u128::MAX), &[], 1);
        let is_empty = matches!(blocking::spawn(scan).await, Ok(Ok(page)) if page.entries.is_empty() && page.through.is_none());
        if head.keyspace(&own.name).is_some() || (own.mode == Mode::Strict && !is_empty) {
            return Err(describe(own));
        }
        created.extend((!own.is_linearizable()).then(|| own.clone()));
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
