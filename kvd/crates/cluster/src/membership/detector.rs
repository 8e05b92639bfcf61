//! The failure detector. It drives `foca`, an implementation of SWIM (DSN'02): members probe each
//! other directly and indirectly, gossip the results, and refute false suspicions about themselves.
//! `kvd_core::membership::liveness` combines the gossip state with the state of the direct peer
//! link.
//!
//! Gossip packets are sent as calls on the peer links. A packet addressed to a node without a link
//! is dropped, and its contents are retransmitted in later packets. Request routing depends only on
//! the links, never on SWIM.
//!
//! A sparse cluster uses the member directory instead; see the `directory` module.

use super::directory::DirectoryDetector;
use crate::node::events::EventCode;
use crate::node::peer::Peer;
use crate::node::{Cluster, Node};
use foca::{Config, Foca, Member, NoCustomBroadcast, PeriodicParams, Runtime, Timer};
use kvd_core::id::Uid;
use kvd_core::membership::gossip::{self, GossipIdentity, PACKET_BYTES_MAX, PacketCodec};
use kvd_core::membership::liveness::{
    GossipState, LivenessAction, LivenessMonitor, Observation, PAUSE_THRESHOLD_MS, State,
};
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use kvd_runtime::sync::Mutex;
use kvd_runtime::task::boxed;
use proto::v1::{GossipCall, Level, MemberReports, call};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use std::collections::BTreeMap;
use std::num::{NonZeroU8, NonZeroUsize};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// Minimum interval between checks of the links and of `foca`'s timers.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Maximum interval between checks while every peer is either connected or down. A link change
/// triggers a check sooner.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The minimum and maximum intervals between checks in a sparse cluster.
const SPARSE_CHECK_INTERVAL: Duration = Duration::from_millis(200);
const SPARSE_IDLE_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Time limit for the response to a gossip packet.
const PACKET_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum total number of in-flight gossip packets, across all peers. Packets that would exceed
/// the limit are dropped.
const PACKETS_MAX: usize = 256;

/// Builds the configuration for `foca`, the SWIM gossip library.
fn build_foca_config() -> Config {
    let nonzero = |n| NonZeroUsize::new(n).expect("value is nonzero");
    let every = |ms, members| {
        let frequency = Duration::from_millis(ms);
        Some(PeriodicParams { frequency, num_members: nonzero(members) })
    };
    Config {
        probe_period: Duration::from_secs(1),
        probe_rtt: Duration::from_millis(400),
        num_indirect_probes: nonzero(3),
        // Packets dropped for lack of a link also count, so this must be high enough to outlast a
        // suspicion.
        max_transmissions: NonZeroU8::new(50).expect("50 is nonzero"),
        // Longer than detection through the node's own link, which is the more reliable evidence.
        suspect_to_down_after: Duration::from_secs(6),
        // An identity that was declared down stays down. There is only one per member, so this is
        // bounded.
        remove_down_after: None,
        max_packet_size: nonzero(PACKET_BYTES_MAX),
        notify_down_members: true,
        periodic_announce: every(5_000, 1),
        periodic_announce_to_down_members: None, // a down member that responds is sent an announcement instead
        periodic_gossip: every(250, 3),
    }
}

/// A node's failure detector.
pub struct FailureDetector {
    node: Arc<Node>,
    /// The SWIM protocol state, or `None` unless the node belongs to a full mesh.
    swim: Mutex<Option<Swim>>,
    directory: Arc<DirectoryDetector>,
}

/// The time of the next check: `earliest` if a link changes, and otherwise `latest`.
struct NextCheck {
    earliest: Instant,
    latest: Instant,
}

type SwimProtocol = Foca<GossipIdentity, PacketCodec, SmallRng, NoCustomBroadcast>;

/// The SWIM protocol state, its timers, and the liveness state machine of each peer.
struct Swim {
    foca: SwimProtocol,
    timers: BTreeMap<(Instant, u64), Timer<GossipIdentity>>,
    timers_set: u64,
    watches: BTreeMap<Uid, LivenessMonitor>,
    last_check: Instant,
    /// Whether the current check has already announced this node to a peer.
    has_announced: bool,
    packet_permits: Arc<Semaphore>,
}

/// The packets to send and timers to schedule that one call into the `foca` SWIM library produced.
#[derive(Default)]
struct FocaActions {
    packets: Vec<(Uid, Vec<u8>)>,
    timers: Vec<(Duration, Timer<GossipIdentity>)>,
}

impl Runtime<GossipIdentity> for FocaActions {
    /// Ignores `foca` notifications, because the failure detector polls the member states instead.
    fn notify(&mut self, _: foca::Notification<'_, GossipIdentity>) {}

    fn send_to(&mut self, to: GossipIdentity, packet: &[u8]) {
        self.packets.push((to.uid, packet.to_vec()));
    }

    fn submit_after(&mut self, event: Timer<GossipIdentity>, after: Duration) {
        self.timers.push((after, event));
    }
}

impl Swim {
    /// Returns when the peers must next be checked, unless a link changes first.
    fn next_check(&self, cluster: &Cluster) -> Instant {
        let is_stable = |(uid, peer): (&Uid, &Arc<Peer>)| {
            let expected = if peer.is_reachable() { State::Up } else { State::Down };
            self.watches.get(uid).is_some_and(|monitor| monitor.state() == expected)
        };
        if !cluster.peers.iter().all(is_stable) {
            return self.last_check;
        }
        let idle_check = clock::next_tick(self.last_check, IDLE_CHECK_INTERVAL);
        self.timers.keys().next().map_or(idle_check, |(due, _)| idle_check.min(*due))
    }

    fn new(node: &Node) -> Self {
        let name = build_gossip_identity(node);
        let rng = SmallRng::seed_from_u64(clock::random_u64());
        Self {
            foca: Foca::new(name, build_foca_config(), rng, PacketCodec),
            timers: BTreeMap::new(),
            timers_set: 0,
            watches: BTreeMap::new(),
            last_check: clock::now(),
            has_announced: false,
            packet_permits: Arc::new(Semaphore::new(PACKETS_MAX)),
        }
    }

    /// Makes one call into the `foca` SWIM library, then sends the packets and schedules the timers
    /// that the call produced.
    fn drive(
        &mut self,
        node: &Arc<Node>,
        cluster: &Cluster,
        work: impl FnOnce(&mut SwimProtocol, &mut FocaActions) -> Result<(), foca::Error>,
    ) {
        let mut actions = FocaActions::default();
        if let Err(error) = work(&mut self.foca, &mut actions) {
            tracing::debug!(%error, "ignoring malformed or outdated gossip");
        }
        for (after, event) in actions.timers {
            self.timers_set += 1;
            let after = node.process.scale_timeout(after);
            let due = match event {
                // Gossip on the shared schedule, so that an idle node wakes up less often.
                Timer::PeriodicGossip(_) => clock::next_tick(clock::now(), after),
                _ => clock::now() + after,
            };
            self.timers.insert((due, self.timers_set), event);
        }
        for (to, packet) in actions.packets {
            let Some(peer) = cluster.peers.get(&to).filter(|peer| peer.is_reachable()) else {
                continue;
            };
            let Ok(permit) = Arc::clone(&self.packet_permits).try_acquire_owned() else { continue };
            let peer = Arc::clone(peer);
            node.spawn(async move {
                let _permit = permit;
                let bytes = packet.len();
                let body = call::Body::Gossip(GossipCall { packet: packet.into() });
                // The protocol tolerates lost packets.
                let _ = peer.call(body, bytes, clock::now() + PACKET_TIMEOUT).await;
            });
        }
    }

    fn fire_due_timers(&mut self, node: &Arc<Node>, cluster: &Cluster) {
        while let Some(first) = self.timers.first_entry().filter(|e| e.key().0 <= clock::now()) {
            let event = first.remove();
            self.drive(node, cluster, |foca, actions| foca.handle_timer(event, actions));
        }
    }

    /// Returns each member's gossip state, identity and SWIM incarnation number.
    fn members(&self) -> BTreeMap<Uid, Member<GossipIdentity>> {
        let members = self.foca.iter_membership_state();
        members.map(|member| (member.id().uid, member.clone())).collect()
    }
}

fn build_gossip_identity(node: &Node) -> GossipIdentity {
    GossipIdentity { uid: node.uid, start: node.identity.start().count, rejoins: 0 }
}

impl FailureDetector {
    /// Creates the failure detector for `node`.
    pub fn new(node: &Arc<Node>) -> Arc<Self> {
        Arc::new(Self { node: Arc::clone(node), swim: Mutex::default(), directory: Arc::default() })
    }

    /// Checks the other members until the node stops, periodically and whenever a link changes.
    #[boxed]
    pub async fn run(self: Arc<Self>) {
        let mut layouts = self.node.layouts.subscribe();
        loop {
            let Ok(cluster) = self.node.cluster() else {
                let _ = layouts.changed().await; // the sender lives as long as the node
                continue;
            };
            let NextCheck { earliest, latest } = if cluster.is_sparse {
                self.check_sparse(&cluster)
            } else {
                self.check_mesh(&cluster)
            };
            drop(cluster);
            let link_changed = self.node.liveness.link_changed.notified();
            if tokio::time::timeout_at(latest, link_changed).await.is_ok() {
                tokio::time::sleep_until(earliest).await;
            }
        }
    }

    fn check_sparse(&self, cluster: &Cluster) -> NextCheck {
        let now = clock::now();
        *self.swim.lock() = None;
        self.directory.check(&self.node, cluster);
        let latest = clock::next_tick(now, SPARSE_IDLE_CHECK_INTERVAL);
        NextCheck { earliest: now + SPARSE_CHECK_INTERVAL, latest }
    }

    fn check_mesh(&self, cluster: &Cluster) -> NextCheck {
        let (earliest, mut swim) = (clock::now() + CHECK_INTERVAL, self.swim.lock());
        let is_current = swim.as_ref().is_some_and(|it| it.watches.keys().eq(cluster.peers.keys()));
        let swim = swim.get_or_insert_with(|| Swim::new(&self.node));
        if !is_current {
            self.directory.reset();
            // The last sparse check may have run concurrently with the layout change.
            cluster.peers.values().for_each(|peer| peer.set_permanent(true));
            self.sync_members(cluster, swim);
        }
        check_all_peers(&self.node, cluster, swim);
        NextCheck { earliest, latest: earliest.max(swim.next_check(cluster)) }
    }

    /// Replaces the gossip member list with the members in the layout. As a result, new members are
    /// probed without a discovery phase, and former members are no longer probed.
    fn sync_members(&self, cluster: &Cluster, swim: &mut Swim) {
        let node = &self.node;
        let now_ms = node.process.uptime_ms();
        swim.watches.retain(|uid, _| cluster.peers.contains_key(uid));
        for uid in cluster.peers.keys() {
            swim.watches
                .entry(*uid)
                .or_insert_with(|| LivenessMonitor::new(now_ms, cluster.peers.len()));
        }
        let known = swim.foca.iter_membership_state().map(|member| *member.id());
        let gone =
            known.filter(|name| name.uid != node.uid && !cluster.peers.contains_key(&name.uid));
        let gone: Vec<Member<GossipIdentity>> = gone.map(Member::down).collect();
        let members =
            cluster.peers.keys().map(|uid| Member::alive(GossipIdentity::placeholder(*uid)));
        let all: Vec<Member<GossipIdentity>> = gone.into_iter().chain(members).collect();
        // Do not broadcast these updates, because every node has the layout.
        swim.drive(node, cluster, |foca, actions| foca.apply_many(all.into_iter(), false, actions));
    }

    /// Handles a peer's updates to the member directory.
    pub fn handle_reports(&self, reports: &MemberReports) -> MemberReports {
        self.directory.handle_reports(&self.node, reports)
    }

    /// Handles a gossip packet from a peer.
    pub fn handle_packet(
        &self,
        cluster: &Cluster,
        from: Uid,
        packet: &[u8],
    ) -> Result<(), Failure> {
        let is_member = |uid| uid == self.node.uid || cluster.peers.contains_key(&uid);
        let packet = gossip::sanitize_packet(packet, from, is_member).map_err(|error| {
            errors::invalid_argument("invalid gossip packet", error.to_string())
        })?;
        if let Some(swim) = self.swim.lock().as_mut() {
            swim.drive(&self.node, cluster, |foca, actions| foca.handle_data(&packet, actions));
        }
        Ok(())
    }
}

fn check_all_peers(node: &Arc<Node>, cluster: &Cluster, swim: &mut Swim) {
    let now = clock::now();
    let away = now.duration_since(std::mem::replace(&mut swim.last_check, now));
    if away >= Duration::from_millis(PAUSE_THRESHOLD_MS) {
        // This node was paused and could not receive anything, so postpone the timers instead of
        // suspecting its peers.
        let timers = std::mem::take(&mut swim.timers).into_iter();
        swim.timers = timers.map(|((at, number), event)| ((at + away, number), event)).collect();
    }
    let name = build_gossip_identity(node);
    if name.start > swim.foca.identity().start {
        // The start count has increased because a peer reported later starts of this node.
        swim.drive(node, cluster, |foca, actions| foca.change_identity(name, actions));
    }
    swim.fire_due_timers(node, cluster);
    let members = swim.members();
    let linked = cluster.peers.values().filter(|peer| peer.is_reachable()).count();
    swim.has_announced = false;
    for peer in cluster.peers.values() {
        if let Some(member) = members.get(&peer.uid) {
            check_peer(node, cluster, swim, peer, member, linked);
        }
    }
}

fn check_peer(
    node: &Arc<Node>,
    cluster: &Cluster,
    swim: &mut Swim,
    peer: &Peer,
    member: &Member<GossipIdentity>,
    linked_peers: usize,
) {
    let Some(watch) = swim.watches.get_mut(&peer.uid) else { return };
    let look = Observation {
        gossip: match member.state() {
            foca::State::Alive => GossipState::Alive,
            foca::State::Suspect => GossipState::Suspect,
            foca::State::Down => GossipState::Down,
        },
        seen: *member.id() != GossipIdentity::placeholder(peer.uid),
        linked: peer.is_reachable(),
        witnessed: linked_peers > usize::from(peer.is_reachable()),
        now_ms: node.process.uptime_ms(),
    };
    let step = watch.observe(look);
    update_liveness(node, cluster, peer, watch.state(), look.linked);
    let with_state = |state| Member::new(*member.id(), member.incarnation(), state);
    let update = match step {
        None => return,
        Some(LivenessAction::Announce) => {
            // The response lists dozens of members, so a large cluster needs few announcements.
            let is_redundant = std::mem::replace(&mut swim.has_announced, true);
            if is_redundant && !cluster.is_small() && look.gossip != GossipState::Down {
                return;
            }
            swim.drive(node, cluster, |foca, actions| foca.announce(*member.id(), actions));
            return;
        }
        Some(LivenessAction::Suspect) => with_state(foca::State::Suspect),
        Some(LivenessAction::DeclareDown) => with_state(foca::State::Down),
    };
    swim.drive(node, cluster, |foca, actions| {
        foca.apply_many([update].into_iter(), true, &mut *actions)?;
        foca.gossip(actions)
    });
}

/// Stores the peer's liveness state, and logs an event if the peer changed between up and down.
fn update_liveness(node: &Node, cluster: &Cluster, peer: &Peer, state: State, linked: bool) {
    let (state, linked) =
        if peer.vitals.is_hung() { (State::Down, peer.is_reachable()) } else { (state, linked) };
    if !node.liveness.update(peer.uid, state, linked) {
        return;
    }
    let name = cluster.name_of(peer.uid);
    match state.suspect_as_up() {
        State::Down => {
            node.events.add(
                EventCode::PeerDown,
                Level::Degraded,
                format!("{name} down: {}", peer.unavailable_reason()),
            );
        }
        _ => node.events.add(EventCode::PeerUp, Level::Ok, format!("{name} up")),
    }
}
