//! Encodes the layout history for storage and for transmission to peers. A layout is sent only if
//! the peer does not already have it, and is delta-encoded against a parent layout where possible.

use super::mark_encoding::{decode_partition_set, encode_partition_set};
use crate::node::wire;
use bytes::Bytes;
use kvd_core::id::{KeyspaceId, LayoutId, Uid};
use kvd_core::placement::history::{
    AddressRecord, BackupRecord, History, HistoryError, PartitionSet, PastLayout, ProgressDelta,
    RebalanceControl, SettledLayout, TransitionMark, TransitionMarks, Undecided,
};
use kvd_core::placement::layout::{Keyspace, Layout, ProvisionalChange};
use prost::Message;
use proto::v1;
use sha2::{Digest, Sha256};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Encodes the layout history for a peer, omitting the contents of the layouts in `known`, which
/// the peer already has.
pub fn to_wire(history: &History, known: &BTreeSet<LayoutId>) -> v1::History {
    let mut result = to_wire_ids_only(history);
    for (at, layout) in history.layouts().iter().enumerate() {
        if !known.contains(&layout.id()) {
            match history.encode_layout_delta(at) {
                Some((base, delta)) => result.deltas.push(v1::LayoutDelta {
                    base_id: base.to_bytes().to_vec().into(),
                    delta: delta.to_vec().into(),
                }),
                None => result.layouts.push(layout.encode().into()),
            }
        }
    }
    result
}

/// Encodes the history with layout IDs only, omitting the layouts themselves.
fn to_wire_ids_only(history: &History) -> v1::History {
    let former = |(uid, set): (&Uid, &PartitionSet)| v1::FormerHolder {
        uid: uid.to_bytes().to_vec().into(),
        bits: set.bits(),
        partitions: encode_partition_set(set, set.bits()),
    };
    let settled = |(id, settled): (&LayoutId, &SettledLayout)| v1::Settled {
        layout_id: id.to_bytes().to_vec().into(),
        at_ms: settled.at_ms,
        past: settled.past.iter().map(past_layout_to_wire).collect(),
        former_holders: settled.former_holders.iter().map(former).collect(),
        tracks_former_replicas: settled.former_replicas.is_some(),
        former_replicas: settled.former_replicas.iter().flatten().map(former).collect(),
    };
    let reports = [history.acknowledged(), history.handed_off()];
    v1::History {
        layout_ids: history.layouts().iter().map(|it| it.id().to_bytes().to_vec().into()).collect(),
        settled: history.settled().iter().map(settled).collect(),
        addresses: history
            .undecided()
            .addresses
            .iter()
            .map(|(uid, it)| address_to_wire(*uid, it))
            .collect(),
        backups: Vec::from_iter(history.undecided().backups.iter().map(|(keyspace, it)| {
            v1::BackupRecord {
                keyspace: keyspace.clone(),
                version: it.version,
                at_ms: it.at_ms,
                by: it.by.clone(),
            }
        })),
        provisional: history.undecided().changes.iter().map(provisional_to_wire).collect(),
        ..encode_progress(history.marks(), reports, history.control())
    }
}

/// Encodes a progress delta as a history without layouts.
pub fn progress_to_wire(delta: &ProgressDelta) -> v1::History {
    let reports = [&delta.acknowledged, &delta.handed_off];
    encode_progress(&delta.marks, reports, delta.control)
}

fn encode_progress(
    marks: &TransitionMarks,
    [acknowledged, handed_off]: [&BTreeMap<Uid, LayoutId>; 2],
    control: RebalanceControl,
) -> v1::History {
    let mark =
        |((layout, keyspace, uid), mark): (&(LayoutId, KeyspaceId, Uid), &TransitionMark)| {
            let bits = mark.synced.bits().max(mark.closed.bits());
            v1::Marks {
                uid: uid.to_bytes().to_vec().into(),
                layout_id: layout.to_bytes().to_vec().into(),
                keyspace: keyspace.0,
                bits,
                synced: encode_partition_set(&mark.synced, bits),
                closed: encode_partition_set(&mark.closed, bits),
            }
        };
    let left = |(uid, layout): (&Uid, &LayoutId)| v1::Left {
        uid: uid.to_bytes().to_vec().into(),
        layout_id: layout.to_bytes().to_vec().into(),
    };
    v1::History {
        marks: marks.iter().map(mark).collect(),
        left: acknowledged.iter().map(left).collect(),
        handed_off: handed_off.iter().map(left).collect(),
        control: Some(v1::OpControl {
            stamp: control.stamp,
            paused: control.paused,
            bytes_per_second: control.bytes_per_second,
        }),
        ..v1::History::default()
    }
}

fn past_layout_to_wire(past: &PastLayout) -> v1::PastLayout {
    v1::PastLayout {
        id: past.id.to_bytes().to_vec().into(),
        depth: past.depth,
        note: past.note.clone().into(),
        ended_at_ms: past.ended_at_ms,
    }
}

/// The result of decoding a layout history received from a peer.
#[derive(Debug)]
pub enum DecodedHistory {
    /// The layout history was decoded in full.
    Complete(History),
    /// The history could not be decoded. Contains the IDs of referenced layouts that are neither
    /// included in the message nor stored on this node.
    Missing(Vec<LayoutId>),
}

/// Returns the IDs of the layouts that a message refers to.
pub fn referenced_layout_ids(wire: &v1::History) -> BTreeSet<LayoutId> {
    wire.layout_ids.iter().filter_map(|id| wire::parse_layout_id(id)).collect()
}

/// Decodes a history received from a peer. `find_local` looks up a layout that this node already
/// has.
///
/// # Errors
/// Returns a description of the problem if the message is malformed.
pub fn from_wire(
    wire: &v1::History,
    find_local: impl Fn(LayoutId) -> Option<Arc<Layout>>,
) -> Result<DecodedHistory, String> {
    // Several peers may send the same new layout, and decoding a large one is expensive.
    let local = wire.layout_ids.iter().map(|id| find_local(wire::parse_layout_id(id)?));
    if let Some(layouts) = local.collect::<Option<Vec<_>>>().filter(|all| !all.is_empty()) {
        return build_history(layouts, wire).map(DecodedHistory::Complete);
    }
    let mut result: BTreeMap<LayoutId, Arc<Layout>> = BTreeMap::new();
    let mut missing = BTreeSet::new();
    for bytes in &wire.layouts {
        let layout = Layout::decode(bytes).map_err(|error| error.to_string())?;
        result.insert(layout.id(), Arc::new(layout));
    }
    for it in &wire.deltas {
        let base = decode_layout_id(&it.base_id)?;
        match result.get(&base).cloned().or_else(|| find_local(base)) {
            Some(base) => {
                let layout = Layout::from_delta(&base, &it.delta).map_err(|e| e.to_string())?;
                result.insert(layout.id(), Arc::new(layout));
            }
            None => _ = missing.insert(base),
        }
    }
    for id in &wire.layout_ids {
        if let Entry::Vacant(entry) = result.entry(decode_layout_id(id)?) {
            match find_local(*entry.key()) {
                Some(layout) => _ = entry.insert(layout),
                None => _ = missing.insert(entry.into_key()),
            }
        }
    }
    if !missing.is_empty() {
        return Ok(DecodedHistory::Missing(missing.into_iter().collect()));
    }
    let layouts = result.into_values().collect();
    build_history(layouts, wire).map(DecodedHistory::Complete)
}

fn build_history(layouts: Vec<Arc<Layout>>, wire: &v1::History) -> Result<History, String> {
    let ProgressDelta { marks, acknowledged, handed_off, control } = progress_from_wire(wire)?;
    let history =
        History::from_parts(layouts, settled_from_wire(wire)?, marks, acknowledged, control);
    let history = history.map_err(|error: HistoryError| error.to_string())?;
    let undecided = undecided_from_wire(wire, history.head())?;
    Ok(history.with_handed_off(&handed_off).with_undecided(&undecided))
}

/// Returns whether a received history differs from `local` at most in its progress.
pub fn has_same_layouts(wire: &v1::History, local: &History) -> bool {
    referenced_layout_ids(wire) == local.layouts().iter().map(|layout| layout.id()).collect()
        && settled_from_wire(wire).is_ok_and(|settled| settled == *local.settled())
        && undecided_from_wire(wire, local.head())
            .is_ok_and(|undecided| undecided == *local.undecided())
}

fn settled_from_wire(wire: &v1::History) -> Result<BTreeMap<LayoutId, SettledLayout>, String> {
    let former = |holder: &v1::FormerHolder| -> Result<(Uid, PartitionSet), String> {
        let partitions = decode_partition_set(holder.bits, &holder.partitions);
        Ok((decode_uid(&holder.uid)?, partitions.ok_or("invalid partition set")?))
    };
    let mut settled = BTreeMap::new();
    for it in &wire.settled {
        let former_replicas = it.former_replicas.iter().map(former).collect::<Result<_, _>>()?;
        let record = SettledLayout {
            at_ms: it.at_ms,
            past: it.past.iter().map(past_layout_from_wire).collect::<Result<_, _>>()?,
            former_holders: it.former_holders.iter().map(former).collect::<Result<_, _>>()?,
            former_replicas: it.tracks_former_replicas.then_some(former_replicas),
        };
        settled.insert(decode_layout_id(&it.layout_id)?, record);
    }
    Ok(settled)
}

/// Decodes the transition progress in a history.
///
/// # Errors
/// Returns a description of the problem if the message is malformed.
pub fn progress_from_wire(wire: &v1::History) -> Result<ProgressDelta, String> {
    let mut marks = TransitionMarks::default();
    for it in &wire.marks {
        let key = (decode_layout_id(&it.layout_id)?, KeyspaceId(it.keyspace), decode_uid(&it.uid)?);
        let parts = |bytes: &[u8]| {
            decode_partition_set(it.bits, bytes)
                .ok_or("partition set does not match the partition count")
        };
        let mark = TransitionMark { synced: parts(&it.synced)?, closed: parts(&it.closed)? };
        marks.merge_mark(key, &mark);
    }
    let decode = |reports: &[v1::Left]| -> Result<BTreeMap<Uid, LayoutId>, String> {
        reports
            .iter()
            .map(|it| Ok((decode_uid(&it.uid)?, decode_layout_id(&it.layout_id)?)))
            .collect()
    };
    let (acknowledged, handed_off) = (decode(&wire.left)?, decode(&wire.handed_off)?);
    let control = wire.control.unwrap_or_default();
    let control = RebalanceControl {
        stamp: control.stamp,
        paused: control.paused,
        bytes_per_second: control.bytes_per_second,
    };
    Ok(ProgressDelta { marks, acknowledged, handed_off, control })
}

fn address_to_wire(uid: Uid, record: &AddressRecord) -> v1::AddressRecord {
    let AddressRecord { epoch, version, address } = record.clone();
    v1::AddressRecord { uid: uid.to_bytes().to_vec().into(), epoch, version, address }
}

fn provisional_to_wire(change: &ProvisionalChange) -> v1::ProvisionalChange {
    let encode = |all: &[Keyspace]| all.iter().map(|it| it.to_bytes().into()).collect();
    v1::ProvisionalChange {
        id: change.id.to_bytes().to_vec().into(),
        epoch: change.epoch,
        sequence: change.sequence,
        cancels: change.cancels.map(|id| id.to_bytes().to_vec().into()).unwrap_or_default(),
        created: encode(&change.created),
        updated: encode(&change.updated),
        request: change.request.clone().into(),
    }
}

/// Decodes the undecided records. A backup applies to the keyspace in the sender's newest layout, `head`.
fn undecided_from_wire(wire: &v1::History, head: &Layout) -> Result<Undecided, String> {
    let mut undecided = Undecided::default();
    for v1::BackupRecord { keyspace: name, version, at_ms, by } in wire.backups.clone() {
        let Some(keyspace) = head.keyspace(&name).map(Keyspace::id) else { continue };
        undecided.backups.insert(name, BackupRecord { version, at_ms, by, keyspace });
    }
    for v1::AddressRecord { uid, epoch, version, address } in wire.addresses.clone() {
        undecided.addresses.insert(decode_uid(&uid)?, AddressRecord { epoch, version, address });
    }
    let decode = |all: &[Bytes]| -> Result<Vec<Keyspace>, String> {
        all.iter().map(|it| Keyspace::from_bytes(it).map_err(|error| error.to_string())).collect()
    };
    for it in &wire.provisional {
        undecided.changes.push(ProvisionalChange {
            id: decode_layout_id(&it.id)?,
            epoch: it.epoch,
            sequence: it.sequence,
            cancels: wire::parse_layout_id(&it.cancels),
            created: decode(&it.created)?,
            updated: decode(&it.updated)?,
            request: it.request.to_vec(),
        });
    }
    Ok(undecided)
}

fn past_layout_from_wire(past: &v1::PastLayout) -> Result<PastLayout, String> {
    Ok(PastLayout {
        id: decode_layout_id(&past.id)?,
        depth: past.depth,
        note: past.note.to_vec(),
        ended_at_ms: past.ended_at_ms,
    })
}

fn decode_layout_id(bytes: &[u8]) -> Result<LayoutId, String> {
    let id = bytes.try_into().map(LayoutId::from_bytes);
    id.map_err(|_| "invalid layout ID: expected 16 bytes".into())
}

fn decode_uid(bytes: &[u8]) -> Result<Uid, String> {
    Uid::from_slice(bytes).ok_or_else(|| "invalid node UID: expected 16 bytes".into())
}

/// Encodes the layout history for storage, with layouts referenced by ID only.
pub fn encode(history: &History) -> Vec<u8> {
    to_wire_ids_only(history).encode_to_vec()
}

/// Returns the digest with which nodes compare their histories. A full mesh hashes the whole encoded
/// history. That would take too long while a sparse cluster rebalances.
pub fn compute_digest(history: &History, is_sparse: bool) -> u64 {
    if is_sparse && !history.is_settled() {
        return compute_digest(&history.without_progress(), false) ^ history.progress_digest();
    }
    let mut wire = to_wire_ids_only(history);
    // The digest of protocol level 12 does not cover this field.
    wire.backups.iter_mut().for_each(|backup| backup.by.clear());
    let digest: [u8; 32] = Sha256::digest(wire.encode_to_vec()).into();
    u64::from_be_bytes(*digest.first_chunk().expect("a SHA-256 digest has at least 8 bytes"))
}

/// Decodes a stored history. `stored` looks up a layout by its ID.
///
/// # Errors
/// Returns a description of the problem if the data is malformed or a layout is missing.
pub fn decode(
    bytes: &[u8],
    stored: impl Fn(LayoutId) -> Option<Arc<Layout>>,
) -> Result<History, String> {
    let wire = v1::History::decode(bytes).map_err(|error| error.to_string())?;
    match from_wire(&wire, stored)? {
        DecodedHistory::Complete(history) => Ok(history),
        DecodedHistory::Missing(ids) => Err(format!("{} layouts are missing", ids.len())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvd_core::placement::layout::{Change, samples};

    fn collect_layout_ids(history: &History) -> BTreeSet<LayoutId> {
        history.layouts().iter().map(|layout| layout.id()).collect()
    }

    fn find_layout(history: &History, id: LayoutId) -> Option<Arc<Layout>> {
        history.layouts().iter().find(|layout| layout.id() == id).cloned()
    }

    /// Returns a layout history before and after a change. The first history has a single layout.
    /// The second adds a child layout whose transition has not started.
    fn make_histories_before_and_after_change() -> (History, History) {
        let first = samples::sample_layout(&[1; 5], 1);
        let weightier =
            kvd_core::placement::layout::Member { weight: 3, ..first.members()[2].clone() };
        let child = first.with_changes(&[Change::Set(weightier)], Vec::new(), None).unwrap();
        let before = History::new(first);
        let after = before.with_child(child).unwrap();
        (before, after)
    }

    #[test]
    fn missing_layout_is_sent_as_delta_and_known_layout_is_omitted() {
        let (before, after) = make_histories_before_and_after_change();
        let wire = to_wire(&after, &collect_layout_ids(&before));
        assert_eq!((wire.layouts.len(), wire.deltas.len()), (0, 1));
        assert!(wire.deltas[0].delta.len() < after.head().encode().len() / 4);
        let DecodedHistory::Complete(decoded) =
            from_wire(&wire, |id| find_layout(&before, id)).unwrap()
        else {
            panic!()
        };
        assert_eq!(decoded, after);
        let again = to_wire(&after, &collect_layout_ids(&after));
        assert!(again.layouts.is_empty() && again.deltas.is_empty());
    }

    #[test]
    fn new_peer_receives_full_history_and_missing_layouts_are_reported() {
        let (before, after) = make_histories_before_and_after_change();
        let whole = to_wire(&after, &BTreeSet::new());
        assert_eq!((whole.layouts.len(), whole.deltas.len()), (1, 1));
        let DecodedHistory::Complete(decoded) = from_wire(&whole, |_| None).unwrap() else {
            panic!()
        };
        assert_eq!(decoded, after);
        let wire = to_wire(&after, &collect_layout_ids(&before));
        let DecodedHistory::Missing(missing) = from_wire(&wire, |_| None).unwrap() else {
            panic!()
        };
        assert_eq!(missing, collect_layout_ids(&after).into_iter().collect::<Vec<_>>());
    }

    #[test]
    fn stored_history_refers_to_layouts_by_id() {
        let (_, after) = make_histories_before_and_after_change();
        let bytes = encode(&after);
        assert!(bytes.len() < 100);
        assert_eq!(decode(&bytes, |id| find_layout(&after, id)).unwrap(), after);
        let error = decode(&bytes, |_| None).unwrap_err();
        assert_eq!(error, "2 layouts are missing");
    }
}
