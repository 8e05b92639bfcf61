//! The failure detector. It drives `foca`, an implementation of SWIM (DSN'02): members probe each
//! other directly and indirectly, gossip the results, and refute false suspicions about themselves.
//! `kvd_core::membership::liveness` combines that with the state of the direct link.
//!
//! Gossip is sent as calls on the peer links. A packet for a node without a link is dropped, and
//! later packets repeat its contents. Request routing depends only on the links, never on the
//! failure detector.

use crate::node::peer::Peer;
use crate::node::{Cluster, Node};
use foca::{Config, Foca, Member, NoCustomBroadcast, PeriodicParams, Runtime, Timer};
use kvd_core::id::Uid;
use kvd_core::membership::gossip::{self, Name, PACKET_BYTES_MAX, Packets};
use kvd_core::membership::liveness::{AWAY_AFTER_MS, Gossip, Look, State, Step, Watch};
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use proto::v1::{GossipCall, Level, call};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use std::collections::BTreeMap;
use std::num::{NonZeroU8, NonZeroUsize};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;

/// Interval between checks of the links and of `foca`'s timers.
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// Time limit for the response to a gossip packet.
const PACKET_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum gossip packets in flight to all peers. Further packets are dropped.
const PACKETS_MAX: usize = 256;

/// Returns the `foca` configuration.
fn config() -> Config {
    let some = |n| NonZeroUsize::new(n).expect("value is nonzero");
    let every = |ms, members| {
        let frequency = Duration::from_millis(ms);
        Some(PeriodicParams { frequency, num_members: some(members) })
    };
    Config {
        probe_period: Duration::from_secs(1),
        probe_rtt: Duration::from_millis(400),
        num_indirect_probes: some(3),
        // Packets dropped for lack of a link also count, so this must be high enough to outlast a
        // suspicion.
        max_transmissions: NonZeroU8::new(50).expect("50 is nonzero"),
        // Longer than detection through the node's own link, which is the more reliable evidence.
        suspect_to_down_after: Duration::from_secs(6),
        // An identity that was declared down stays down. There is only one per member, so this is
        // bounded.
        remove_down_after: None,
        max_packet_size: some(PACKET_BYTES_MAX),
        notify_down_members: true,
        periodic_announce: every(5_000, 1),
        periodic_announce_to_down_members: None, // a down member that responds is sent an announcement instead
        periodic_gossip: every(200, 3),
    }
}

/// A node's failure detector.
pub struct Detector {
    node: Arc<Node>,
    /// The protocol state, or `None` while the node is blank.
    swim: Mutex<Option<Swim>>,
}

type Protocol = Foca<Name, Packets, SmallRng, NoCustomBroadcast>;

/// The SWIM protocol state, its timers, and the liveness state machine of each peer.
struct Swim {
    foca: Protocol,
    timers: BTreeMap<(Instant, u64), Timer<Name>>,
    timers_set: u64,
    watches: BTreeMap<Uid, Watch>,
    looked: Instant,
    room: Arc<Semaphore>,
}

/// The packets and timers that `foca` requested during one step.
#[derive(Default)]
struct Wanted {
    packets: Vec<(Uid, Vec<u8>)>,
    timers: Vec<(Duration, Timer<Name>)>,
}

impl Runtime<Name> for Wanted {
    /// Ignores notifications, because every check reads the current member states directly.
    fn notify(&mut self, _: foca::Notification<'_, Name>) {}

    fn send_to(&mut self, to: Name, packet: &[u8]) {
        self.packets.push((to.uid, packet.to_vec()));
    }

    fn submit_after(&mut self, event: Timer<Name>, after: Duration) {
        self.timers.push((after, event));
    }
}

impl Swim {
    fn new(node: &Node) -> Self {
        let name = own_name(node);
        let rng = SmallRng::seed_from_u64(clock::random_u64());
        Self {
            foca: Foca::new(name, config(), rng, Packets),
            timers: BTreeMap::new(),
            timers_set: 0,
            watches: BTreeMap::new(),
            looked: clock::now(),
            room: Arc::new(Semaphore::new(PACKETS_MAX)),
        }
    }

    /// Runs one `foca` step, then sends the packets and sets the timers that it requested.
    fn drive(
        &mut self,
        node: &Arc<Node>,
        cluster: &Cluster,
        work: impl FnOnce(&mut Protocol, &mut Wanted) -> Result<(), foca::Error>,
    ) {
        let mut wanted = Wanted::default();
        if let Err(error) = work(&mut self.foca, &mut wanted) {
            tracing::debug!(%error, "ignoring malformed or outdated gossip");
        }
        for (after, event) in wanted.timers {
            self.timers_set += 1;
            self.timers.insert((clock::now() + after, self.timers_set), event);
        }
        for (to, packet) in wanted.packets {
            let Some(peer) = cluster.peers.get(&to).filter(|peer| peer.is_usable()) else {
                continue;
            };
            let Ok(place) = Arc::clone(&self.room).try_acquire_owned() else { continue };
            let peer = Arc::clone(peer);
            node.spawn(async move {
                let _place = place;
                let bytes = packet.len();
                let body = call::Body::Gossip(GossipCall { packet: packet.into() });
                // The protocol tolerates lost packets.
                let _ = peer.call(body, bytes, clock::now() + PACKET_TIMEOUT).await;
            });
        }
    }

    fn drive_timers(&mut self, node: &Arc<Node>, cluster: &Cluster) {
        while let Some(first) = self.timers.first_entry().filter(|e| e.key().0 <= clock::now()) {
            let event = first.remove();
            self.drive(node, cluster, |foca, wanted| foca.handle_timer(event, wanted));
        }
    }

    /// Returns each member's gossip state, identity and SWIM incarnation number.
    fn members(&self) -> BTreeMap<Uid, Member<Name>> {
        let members = self.foca.iter_membership_state();
        members.map(|member| (member.id().uid, member.clone())).collect()
    }
}

fn own_name(node: &Node) -> Name {
    Name { uid: node.uid, start: node.identity.start().count, returned: 0 }
}

impl Detector {
    /// Creates the failure detector for `node`.
    pub fn new(node: &Arc<Node>) -> Arc<Self> {
        Arc::new(Self { node: Arc::clone(node), swim: Mutex::default() })
    }

    /// Monitors the other members until the node stops.
    pub async fn run(self: Arc<Self>) {
        let mut look = tokio::time::interval(LOOK_EVERY);
        look.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut digest = 0;
        loop {
            look.tick().await;
            let Ok(cluster) = self.node.cluster() else { continue };
            if std::mem::replace(&mut digest, cluster.digest) != cluster.digest {
                self.take_members(&cluster);
            }
            if let Some(swim) = lock(&self.swim).as_mut() {
                look_around(&self.node, &cluster, swim);
            }
        }
    }

    /// Replaces the gossip member list with the layout's members. New members need no discovery,
    /// and former members are no longer probed.
    fn take_members(&self, cluster: &Cluster) {
        let node = &self.node;
        let mut swim = lock(&self.swim);
        let swim = swim.get_or_insert_with(|| Swim::new(node));
        let now_ms = now_ms(node);
        swim.watches.retain(|uid, _| cluster.peers.contains_key(uid));
        for uid in cluster.peers.keys() {
            swim.watches.entry(*uid).or_insert_with(|| Watch::new(now_ms));
        }
        let known = swim.foca.iter_membership_state().map(|member| *member.id());
        let gone =
            known.filter(|name| name.uid != node.uid && !cluster.peers.contains_key(&name.uid));
        let gone: Vec<Member<Name>> = gone.map(Member::down).collect();
        let members = cluster.peers.keys().map(|uid| Member::alive(Name::unmet(*uid)));
        let all: Vec<Member<Name>> = gone.into_iter().chain(members).collect();
        // Do not broadcast these updates, because every node has the layout.
        swim.drive(node, cluster, |foca, wanted| foca.apply_many(all.into_iter(), false, wanted));
    }

    /// Handles a gossip packet from a peer.
    pub fn hear(&self, cluster: &Cluster, from: Uid, packet: &[u8]) -> Result<(), Failure> {
        let is_member = |uid| uid == self.node.uid || cluster.peers.contains_key(&uid);
        let packet = gossip::admit(packet, from, is_member)
            .map_err(|error| errors::argument("invalid gossip packet", error.to_string()))?;
        if let Some(swim) = lock(&self.swim).as_mut() {
            swim.drive(&self.node, cluster, |foca, wanted| foca.handle_data(&packet, wanted));
        }
        Ok(())
    }
}

fn look_around(node: &Arc<Node>, cluster: &Cluster, swim: &mut Swim) {
    let now = clock::now();
    let away = now.duration_since(std::mem::replace(&mut swim.looked, now));
    if away >= Duration::from_millis(AWAY_AFTER_MS) {
        // This node was paused and could not receive anything, so postpone the timers instead of
        // suspecting its peers.
        let timers = std::mem::take(&mut swim.timers).into_iter();
        swim.timers = timers.map(|((at, number), event)| ((at + away, number), event)).collect();
    }
    let name = own_name(node);
    if name.start > swim.foca.identity().start {
        // The start count has increased because a peer reported later starts of this node.
        swim.drive(node, cluster, |foca, wanted| foca.change_identity(name, wanted));
    }
    swim.drive_timers(node, cluster);
    let members = swim.members();
    let linked = cluster.peers.values().filter(|peer| peer.is_usable()).count();
    for peer in cluster.peers.values() {
        if let Some(member) = members.get(&peer.uid) {
            let witnessed = linked > usize::from(peer.is_usable());
            look_at(node, cluster, swim, (peer, member), witnessed);
        }
    }
}

fn look_at(
    node: &Arc<Node>,
    cluster: &Cluster,
    swim: &mut Swim,
    (peer, member): (&Peer, &Member<Name>),
    witnessed: bool,
) {
    let Some(watch) = swim.watches.get_mut(&peer.uid) else { return };
    let look = Look {
        gossip: match member.state() {
            foca::State::Alive => Gossip::Alive,
            foca::State::Suspect => Gossip::Suspect,
            foca::State::Down => Gossip::Down,
        },
        met: *member.id() != Name::unmet(peer.uid),
        linked: peer.is_usable(),
        witnessed,
        now_ms: now_ms(node),
    };
    let step = watch.look(look);
    conclude(node, cluster, peer, watch.state(), look.linked);
    let say = |state| Member::new(*member.id(), member.incarnation(), state);
    let said = match step {
        None => return,
        Some(Step::Greet) => {
            swim.drive(node, cluster, |foca, wanted| foca.announce(*member.id(), wanted));
            return;
        }
        Some(Step::Accuse) => say(foca::State::Suspect),
        Some(Step::Declare) => say(foca::State::Down),
    };
    swim.drive(node, cluster, |foca, wanted| {
        foca.apply_many([said].into_iter(), true, &mut *wanted)?;
        foca.gossip(wanted)
    });
}

/// Stores the peer's liveness state, and adds an event if it changed between up and down.
fn conclude(node: &Node, cluster: &Cluster, peer: &Peer, state: State, linked: bool) {
    if !node.opinions.conclude(peer.uid, state, linked) {
        return;
    }
    let name = cluster.name_of(peer.uid);
    match state.settled() {
        State::Down => {
            node.events.add(Level::Degraded, format!("{name} down: {}", peer.why_not()));
        }
        _ => node.events.add(Level::Ok, format!("{name} up")),
    }
}

fn now_ms(node: &Node) -> u64 {
    clock::now().duration_since(node.started).as_millis() as u64
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
