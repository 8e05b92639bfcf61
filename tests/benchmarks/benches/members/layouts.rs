//! The layout history that all scripted peers share, and the transitions that they perform.

use bytes::Bytes;
use kvd_cluster::membership::documents::{self, DecodedHistory};
use kvd_core::id::{LayoutId, Uid};
use kvd_core::placement::history::History;
use kvd_core::placement::layout::{Change, Member};
use parking_lot::Mutex;
use proto::v1;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Converts an ID to a protobuf field.
pub(crate) fn id_field(id: [u8; 16]) -> Bytes {
    Bytes::copy_from_slice(&id)
}

/// One version of the history, with its cached encodings.
pub(crate) struct Snapshot {
    pub(crate) history: History,
    pub(crate) digest: u64,
    without_layouts: v1::History,
}

impl Snapshot {
    fn new(history: History) -> Arc<Self> {
        let is_sparse = history.head().members().len() > history.head().full_mesh_max();
        let digest = documents::compute_digest(&history, is_sparse);
        Arc::new(Self { digest, without_layouts: encode_without_layouts(&history), history })
    }
}

/// The history of every scripted peer.
pub(crate) struct PeerHistory {
    current: Mutex<Arc<Snapshot>>,
    /// Serializes merges, so that `current` is never locked for long.
    merging: Mutex<()>,
    /// The last history from the daemon, which sends the same one to many peers.
    last_received: Mutex<v1::History>,
    /// The layouts that the peers created. The daemon has all others.
    deltas: Mutex<BTreeMap<LayoutId, v1::LayoutDelta>>,
}

impl PeerHistory {
    pub(crate) fn new(history: History) -> Self {
        Self {
            current: Mutex::new(Snapshot::new(history)),
            merging: Mutex::default(),
            last_received: Mutex::default(),
            deltas: Mutex::default(),
        }
    }

    pub(crate) fn snapshot(&self) -> Arc<Snapshot> {
        Arc::clone(&self.current.lock())
    }

    /// Precomputes the transition that adds `member` to `base`, without publishing it.
    pub(crate) fn prepare_join(&self, base: &History, member: Member) -> Transition {
        let parent = base.head();
        let child = parent.with_changes(&[Change::Add(member)], Vec::new(), None).unwrap();
        let (base_id, delta) =
            (id_field(parent.id().to_bytes()), child.encode_delta(parent).into());
        self.deltas.lock().insert(child.id(), v1::LayoutDelta { base_id, delta });
        Transition::plan(base.with_child(child).unwrap())
    }

    pub(crate) fn merge(&self, other: &History) {
        let _merging = self.merging.lock();
        let before = self.snapshot();
        let merged = before.history.merge(other).unwrap();
        if merged != before.history {
            let next = Snapshot::new(merged);
            *self.current.lock() = next;
        }
    }

    /// Merges a history from the daemon. Returns the IDs of the layouts that it lacked.
    pub(crate) fn merge_received(&self, mut received: v1::History) -> Vec<LayoutId> {
        let mut last = self.last_received.lock();
        let ours = self.snapshot();
        if documents::referenced_layout_ids(&received).is_subset(&layout_ids(&ours.history)) {
            received.layouts.clear();
            received.deltas.clear();
        }
        if received != *last {
            match decode(&received, &ours.history) {
                DecodedHistory::Complete(history) => self.merge(&history),
                DecodedHistory::Missing(ids) => return ids,
            }
            *last = received;
        }
        Vec::new()
    }

    /// Encodes the history for the daemon, which has the oldest active layout and those in `known`.
    pub(crate) fn encode(&self, known: &BTreeSet<LayoutId>) -> v1::History {
        let (ours, deltas) = (self.snapshot(), self.deltas.lock());
        let newer = ours.history.layouts()[1..].iter().map(|layout| layout.id());
        let unknown = newer.filter(|id| !known.contains(id));
        let deltas = unknown.filter_map(|id| deltas.get(&id).cloned()).collect();
        v1::History { deltas, ..ours.without_layouts.clone() }
    }
}

/// The successive histories of one layout change.
pub(crate) struct Transition {
    /// The history that introduces the layout.
    pub(crate) start: History,
    /// Three waves of acknowledgements, then the replicas' progress, and then the settled history.
    pub(crate) steps: Vec<History>,
}

impl Transition {
    pub(crate) fn plan(start: History) -> Self {
        assert!(!start.is_settled(), "the history has no layout change in progress");
        let members: Vec<Uid> = start.head().members().iter().map(|member| member.uid).collect();
        let wave = |thirds: usize| acknowledge(&start, &members[..members.len() * thirds / 3]);
        let mut steps: Vec<History> = (1..=3).map(wave).collect();
        let mut replicas = members.clone();
        replicas.retain(|uid| !start.transitions().partitions_in_transition_of(*uid).is_empty());
        let mut history = start.clone();
        for &uid in &replicas {
            history = history.with_synced(uid, &history.transitions().sync_tasks(uid));
        }
        steps.push(history.clone());
        for &uid in &replicas {
            history = history.with_closed(uid).unwrap_or(history);
        }
        history = acknowledge(&history, &members);
        assert!(
            history.settle(tests::time::now_ms(), &Default::default()),
            "the scripted transition did not settle"
        );
        steps.push(history);
        Self { start, steps }
    }

    pub(crate) fn settled(&self) -> &History {
        self.steps.last().unwrap()
    }
}

/// Acknowledges the newest layout for `members`. This edits the wire form, because the methods of
/// `History` would copy the history once per member.
fn acknowledge(history: &History, members: &[Uid]) -> History {
    let mut wire = encode_without_layouts(history);
    let head = id_field(history.head().id().to_bytes());
    let entry = |uid: &Uid| v1::Left { uid: id_field(uid.to_bytes()), layout_id: head.clone() };
    wire.left = members.iter().map(entry).collect();
    match decode(&wire, history) {
        DecodedHistory::Complete(decoded) => history.merge(&decoded).unwrap(),
        DecodedHistory::Missing(_) => unreachable!("a history contains its own layouts"),
    }
}

pub(crate) fn layout_ids(history: &History) -> BTreeSet<LayoutId> {
    history.layouts().iter().map(|layout| layout.id()).collect()
}

fn encode_without_layouts(history: &History) -> v1::History {
    documents::to_wire(history, &layout_ids(history))
}

fn decode(wire: &v1::History, local: &History) -> DecodedHistory {
    let find = |id: LayoutId| local.layouts().iter().find(|layout| layout.id() == id).cloned();
    documents::from_wire(wire, find).unwrap()
}
