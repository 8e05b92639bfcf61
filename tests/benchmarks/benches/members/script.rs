//! The state of the scripted peers, and their responses to the daemon's calls.

use crate::layouts::{PeerHistory, id_field};
use bytes::Bytes;
use foca::{Codec, Header, Message};
use kvd_cluster::membership::documents;
use kvd_core::id::{Incarnation, RequestId, Uid};
use kvd_core::membership::feature::{Announcement, Announcements, Level};
use kvd_core::membership::gossip::{GossipIdentity, PacketCodec};
use kvd_core::membership::overlay;
use kvd_core::placement::history::History;
use kvd_core::placement::layout::{Layout, Member};
use kvd_core::value::Value;
use kvd_core::version::hlc::{Counter, HybridClock};
use kvd_core::version::object::{DotSource, Object, Record, WriteIntent};
use kvd_core::version::vector::Actor;
use kvd_storage::record::compute_value_checksum;
use parking_lot::Mutex;
use proto::build::{COMMIT, VERSION};
use proto::v1::{self, answer, call, coordinate_call};
use std::collections::{BTreeSet, HashMap};
use std::sync::OnceLock;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::time::{Duration, Instant};
use tests::time::now_ms;
use tokio::sync::{mpsc, oneshot};

pub(crate) const CLUSTER_ID: &[u8] = &[1; 16];
const INCARNATION: &[u8] = &[2; 16];

/// A call to the daemon, with the channel for its response if the caller waits for it.
pub(crate) type QueuedCall = (call::Body, Option<oneshot::Sender<answer::Body>>);

/// The state that all scripted peers share.
pub(crate) struct Script {
    pub(crate) daemon: Uid,
    pub(crate) down: BTreeSet<Uid>,
    pub(crate) history: PeerHistory,
    pub(crate) heartbeat_interval: Duration,
    /// The call queue of each peer that has a link to the daemon.
    pub(crate) queues: Mutex<HashMap<Uid, mpsc::Sender<QueuedCall>>>,
    /// The last object that was written to each key.
    pub(crate) objects: Mutex<HashMap<Bytes, Bytes>>,
    /// The history digest in the daemon's last response.
    pub(crate) daemon_digest: AtomicU64,
    pub(crate) traffic: AtomicU64,
    pub(crate) links: AtomicUsize,
    announcements: Mutex<Announcements>,
    announcements_digest: AtomicU64,
    failure: OnceLock<String>,
    started: Instant,
    started_at_ms: u64,
}

impl Script {
    pub(crate) fn new(daemon: Uid, down: BTreeSet<Uid>, layout: Layout) -> Self {
        Self {
            daemon,
            down,
            heartbeat_interval: overlay::heartbeat_interval(list_neighbors(&layout, daemon).len()),
            history: PeerHistory::new(History::new(layout)),
            queues: Mutex::default(),
            objects: Mutex::default(),
            daemon_digest: AtomicU64::new(0),
            traffic: AtomicU64::new(0),
            links: AtomicUsize::new(0),
            announcements: Mutex::default(),
            announcements_digest: AtomicU64::new(0),
            failure: OnceLock::new(),
            started: Instant::now(),
            started_at_ms: now_ms(),
        }
    }

    pub(crate) fn traffic_bytes(&self) -> u64 {
        self.traffic.load(Relaxed)
    }

    pub(crate) fn open_links(&self) -> usize {
        self.links.load(Relaxed)
    }

    /// Records the first failure of a background task, whose panic would not end the benchmark.
    pub(crate) fn fail(&self, reason: String) {
        self.failure.get_or_init(|| reason);
    }

    pub(crate) fn assert_no_failure(&self) {
        assert_eq!(self.failure.get(), None, "a scripted peer failed");
    }

    pub(crate) fn build_stamp(&self, peer: Uid) -> v1::Stamp {
        let (snapshot, incarnation) = (self.history.snapshot(), Bytes::from_static(INCARNATION));
        v1::Stamp {
            cluster_id: Bytes::from_static(CLUSTER_ID),
            uid: id_field(peer.to_bytes()),
            start: Some(v1::NodeStart { count: 1, incarnation, ..Default::default() }),
            layout_id: id_field(snapshot.history.head().id().to_bytes()),
            layout_depth: snapshot.history.head().depth(),
            is_ordered: true,
            to_uid: id_field(self.daemon.to_bytes()),
            history: snapshot.digest,
            protocol_level: Level::NEWEST.0,
            active_level: Level::NEWEST.0,
            uptime_ms: self.started.elapsed().as_millis() as u64,
            ..Default::default()
        }
    }

    pub(crate) fn build_heartbeat(&self, brief: bool) -> Box<v1::Beat> {
        let peer_uid = id_field(self.daemon.to_bytes());
        let stats = v1::NodeStats {
            disk_total_bytes: 1 << 40,
            disk_free_bytes: 1 << 39,
            started_at_ms: self.started_at_ms,
            incarnation: Bytes::from_static(INCARNATION),
            checks: vec![v1::PairCheck { peer_uid, ever: true, ..Default::default() }],
            ..Default::default()
        };
        Box::new(v1::Beat {
            stats: Some(stats),
            version: VERSION.into(),
            now_ms: now_ms(),
            protocol_level: Level::NEWEST.0,
            commit: COMMIT.into(),
            announcements_digest: self.announcements_digest.load(Relaxed),
            quotas: Vec::new(),
            redis_address: String::new(),
            accepts_compact: true,
            brief,
            interval_ms: self.heartbeat_interval.as_millis() as u32,
        })
    }

    /// Returns the response of `peer` to a call.
    pub(crate) fn respond(&self, peer: Uid, body: call::Body) -> answer::Body {
        use answer::Body as Answer;
        use call::Body as Call;
        match body {
            Call::Beat(_) => Answer::Beat(Default::default()),
            Call::Stats(_) => Answer::Stats(self.build_heartbeat(false)),
            Call::Gossip(call) => {
                self.handle_gossip(peer, &call.packet);
                Answer::Gossip(Default::default())
            }
            Call::Reports(call) => Answer::Reports(self.handle_reports(call)),
            Call::Announcements(call) => Answer::Announcements(self.handle_announcements(call)),
            Call::Layout(call) => Answer::Layout(self.handle_layout(call)),
            Call::Merge(call) => {
                self.store(&call.key, &call.object);
                Answer::Merge(Default::default())
            }
            Call::Hint(call) => {
                self.store(&call.key, &call.object);
                Answer::Hint(Default::default())
            }
            Call::Coordinate(call) => {
                if let Some(coordinate_call::Write::Put(put)) = &call.write {
                    self.store(&put.key, &build_object(put).encode());
                }
                Answer::Coordinate(Box::new(v1::WriteReply { siblings: 1, ..Default::default() }))
            }
            Call::Read(call) => {
                let object = self.objects.lock().get(&call.key).cloned();
                let object = object.unwrap_or_default();
                Answer::Read(v1::ReadAnswer { object, ..Default::default() })
            }
            // An empty tree is correct until the first put, and always for the partitions that move.
            // Elsewhere it would make the daemon repair every key.
            Call::Tree(call) => {
                if call.layout_id.is_empty() && !self.objects.lock().is_empty() {
                    return refuse("scripted peers have no Merkle tree");
                }
                let sums = vec![Bytes::from_static(&[0; 16]); call.spans.len()];
                Answer::Tree(v1::TreeAnswer { sums, ..Default::default() })
            }
            // The daemon is the only proposer, so a voter has no reason to reject a ballot.
            Call::Vote(_) => Answer::Vote(Default::default()),
            Call::Digests(_) => Answer::Digests(Default::default()),
            Call::Scan(_) => Answer::Scan(Default::default()),
            Call::Prove(_) => Answer::Prove(Default::default()),
            Call::Sizes(_) => Answer::Sizes(Default::default()),
            Call::Moves(_) => Answer::Moves(Default::default()),
            Call::Partitions(_) => Answer::Partitions(Default::default()),
            Call::Hints(_) => Answer::Hints(Default::default()),
            Call::Events(_) => Answer::Events(Default::default()),
            Call::Usage(_) => Answer::Usage(Default::default()),
            other => {
                self.fail(format!("the script has no response to {other:?}"));
                refuse("scripted peers do not support this call")
            }
        }
    }

    fn store(&self, key: &[u8], object: &[u8]) {
        if !object.is_empty() {
            let [key, object] = [key, object].map(Bytes::copy_from_slice);
            self.objects.lock().insert(key, object);
        }
    }

    /// Ignores a compressed history, which the daemon then resends uncompressed.
    fn handle_layout(&self, call: v1::LayoutCall) -> v1::LayoutAnswer {
        if call.progress_since != 0 {
            // The peers cache no bases, so the daemon has to exchange whole histories with them.
            return v1::LayoutAnswer { base_unknown: true, ..Default::default() };
        }
        let known = call.history.as_ref().map(documents::referenced_layout_ids).unwrap_or_default();
        let missing = call.history.map(|it| self.history.merge_received(it)).unwrap_or_default();
        v1::LayoutAnswer {
            history: Some(self.history.encode(&known)),
            missing: missing.into_iter().map(|id| id_field(id.to_bytes())).collect(),
            ..Default::default()
        }
    }

    fn handle_gossip(&self, peer: Uid, packet: &[u8]) {
        let header = PacketCodec.decode_header(packet).unwrap();
        match header.message {
            Message::Ping(number) => self.send_gossip(peer, header.src, Message::Ack(number)),
            Message::Announce => self.send_gossip(peer, header.src, Message::Feed),
            _ => {}
        }
    }

    /// Queues a SWIM packet from `peer`. The packet is dropped if the peer has no link.
    pub(crate) fn send_gossip(
        &self,
        peer: Uid,
        dst: GossipIdentity,
        message: Message<GossipIdentity>,
    ) {
        let src = GossipIdentity { uid: peer, start: 1, rejoins: 0 };
        let header = Header { src, src_incarnation: 0, dst, message };
        let mut packet = Vec::<u8>::new();
        PacketCodec.encode_header(&header, &mut packet).unwrap();
        let body = call::Body::Gossip(v1::GossipCall { packet: packet.into() });
        if let Some(queue) = self.queues.lock().get(&peer) {
            let _ = queue.try_send((body, None));
        }
    }

    /// Returns the directory entries of the peers that are down.
    pub(crate) fn build_down_reports(&self) -> v1::MemberReports {
        let report = |uid: &Uid| v1::MemberReport {
            uid: id_field(uid.to_bytes()),
            version: 1,
            suspected: true,
            ..Default::default()
        };
        v1::MemberReports { reports: self.down.iter().map(report).collect(), ..Default::default() }
    }

    /// Refutes every suspicion of a peer that is up, as that peer would.
    fn handle_reports(&self, call: v1::MemberReports) -> v1::MemberReports {
        let mut response =
            if call.fetch_all { self.build_down_reports() } else { Default::default() };
        for report in call.reports {
            let uid = Uid::from_slice(&report.uid).unwrap();
            if report.suspected && uid != self.daemon && !self.down.contains(&uid) {
                let version = report.version + 1;
                response.reports.push(v1::MemberReport { version, suspected: false, ..report });
            }
        }
        response
    }

    /// Announces this build for each of `members`.
    pub(crate) fn announce(&self, members: &[Member]) {
        self.merge_announcements(members.iter().map(|member| {
            // The daemon's own announcement has a later start, so it replaces this one.
            let start = u64::from(member.uid != self.daemon);
            let (version, commit) = (VERSION.into(), COMMIT.into());
            (member.uid, Announcement { start, level: Level::NEWEST, version, commit })
        }));
    }

    fn merge_announcements(&self, entries: impl Iterator<Item = (Uid, Announcement)>) {
        let mut known = self.announcements.lock();
        for (uid, announcement) in entries {
            known.merge(uid, announcement);
        }
        self.announcements_digest.store(known.digest(), Relaxed);
    }

    fn handle_announcements(&self, call: v1::Announcements) -> v1::Announcements {
        self.merge_announcements(call.members.into_iter().map(|it| {
            let (uid, level) = (Uid::from_slice(&it.uid).unwrap(), Level(it.protocol_level));
            (uid, Announcement { start: it.start, level, version: it.version, commit: it.commit })
        }));
        let known = self.announcements.lock();
        let members = known.iter().map(|(uid, it)| v1::Announcement {
            uid: id_field(uid.to_bytes()),
            start: it.start,
            protocol_level: it.level.0,
            version: it.version.clone(),
            commit: it.commit.clone(),
        });
        v1::Announcements { members: members.collect() }
    }
}

pub(crate) fn is_sparse(layout: &Layout) -> bool {
    layout.members().len() > layout.full_mesh_max()
}

/// Returns the peers that keep a permanent link to the daemon.
pub(crate) fn list_neighbors(layout: &Layout, daemon: Uid) -> BTreeSet<Uid> {
    match is_sparse(layout) {
        true => layout.neighbors(daemon),
        false => layout.members().iter().map(|it| it.uid).filter(|uid| *uid != daemon).collect(),
    }
}

fn refuse(why: &str) -> answer::Body {
    let (what, why) = ("call rejected".into(), why.into());
    answer::Body::Refused(Box::new(v1::ErrorDetail { what, why, ..Default::default() }))
}

/// Builds the object that a replica would store for the first put of a key.
fn build_object(put: &v1::PutRequest) -> Object {
    let record = Record {
        value: Some(Value::Plain(put.value.clone())),
        request: RequestId(1),
        checksum: compute_value_checksum(&put.key, Some(&put.value)),
        rank: None,
        expires_at_ms: None,
        attempt_tag: None,
        value_type: Default::default(),
    };
    let clock = &mut HybridClock::resume(Counter::default());
    let source =
        DotSource { incarnation: Incarnation(1), clock, now_ms: now_ms(), fresh_actor: Actor(1) };
    Object::coordinate(None, &WriteIntent::new(None, record), source).unwrap().object
}
