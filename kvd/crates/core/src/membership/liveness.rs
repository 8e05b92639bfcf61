//! Failure detection: classifies each peer as up, suspect or down.
//!
//! The classification combines two kinds of evidence. *Gossip* is the state that members report to
//! each other: alive, suspect (until the member refutes the suspicion) or down. The *link* state is
//! this node's own observation of whether the member currently responds to its calls.
//!
//! Direct observation takes precedence over gossip, so a member that responds is up regardless of
//! what other nodes report. A member that stops responding is suspected immediately, and has
//! [`SUSPICION_TIMEOUT_MS`] to refute the suspicion through other nodes. A member therefore stays
//! up if other nodes can still reach it, and is marked down if no node can. Neither outcome has to
//! wait for a scheduled SWIM probe to time out.

/// How long a suspect member has to refute the suspicion before it is declared down. Gossip takes
/// longer in a large cluster, so the timeout is multiplied by the number of decimal digits in the
/// number of peers.
pub const SUSPICION_TIMEOUT_MS: u64 = 2_500;

/// Timeout for the first connection to a member, measured from the start of monitoring. If the
/// timeout expires, the member is marked as suspect.
pub const FIRST_LINK_TIMEOUT_MS: u64 = 1_000;

/// The time allowed per peer for the first connection to a member, if that exceeds
/// [`FIRST_LINK_TIMEOUT_MS`]. A node that starts connects to all of its peers at once.
const FIRST_LINK_MS_PER_PEER: u64 = 125;

/// The upper limit on the timeout for the first connection to a member.
const FIRST_LINK_TIMEOUT_MAX_MS: u64 = 20_000;

/// Maximum time for which this node trusts gossip while it is disconnected from all other members.
/// After this time, it ignores earlier reports that an unreachable member is alive.
pub const NO_WITNESS_TIMEOUT_MS: u64 = 1_000;

/// Delay before a down or unknown member is marked up based on gossip alone, without a direct
/// connection. A recovering member usually connects within this delay, so it is already reachable
/// by the time it is marked up.
pub const INDIRECT_UP_DELAY_MS: u64 = 500;

/// Interval between SWIM announcements to a member that responds to RPCs but is down or unknown
/// according to gossip. An announcement lets the member discover its gossip state and renew its
/// identity.
pub const ANNOUNCE_INTERVAL_MS: u64 = 500;

/// Threshold for detecting that this node was paused or starved of CPU, as a gap between
/// consecutive liveness observations. Missing responses during such a gap are not treated as
/// evidence of a peer failure.
pub const PAUSE_THRESHOLD_MS: u64 = 1_000;

/// The state of a member according to gossip.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum GossipState {
    /// The member refuted the last suspicion or was never suspected.
    Alive,
    /// Some node cannot reach the member, and the member has not refuted the suspicion yet.
    Suspect,
    /// The member did not refute a suspicion in time.
    Down,
}

/// The liveness state that this node assigns to a member.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum State {
    /// Nothing has been received from or about the member yet.
    #[default]
    Unknown,
    /// The member is reachable from this node or from another node.
    Up,
    /// The member is still treated as up, but may be declared down within seconds.
    Suspect,
    /// No node is known to be able to reach the member.
    Down,
}

impl State {
    /// Maps `Suspect` to `Up`, because a suspect counts as up until it is declared down.
    pub fn suspect_as_up(self) -> Self {
        match self {
            Self::Suspect => Self::Up,
            other => other,
        }
    }
}

/// A gossip action that the caller must perform for a monitored member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LivenessAction {
    /// Report the member as suspect through gossip.
    Suspect,
    /// Report the member as down through gossip.
    DeclareDown,
    /// Announce this node to the member and learn the member's current identity.
    Announce,
}

/// The evidence about a member's liveness at one point in time.
#[derive(Clone, Copy, Debug)]
pub struct Observation {
    /// The member's state according to gossip.
    pub gossip: GossipState,
    /// Whether the member has been observed directly or through gossip. `false` if it is known only
    /// from the layout.
    pub seen: bool,
    /// Whether the member responds to this node's calls.
    pub linked: bool,
    /// Whether this node is connected to at least one other member that could confirm the monitored
    /// member's liveness.
    pub witnessed: bool,
    /// The time of the observation, in milliseconds on a monotonic clock.
    pub now_ms: u64,
}

/// Tracks the liveness of one member.
#[derive(Clone, Debug)]
pub struct LivenessMonitor {
    state: State,
    linked: bool,
    /// The time of the last observation. All times in this struct are monotonic milliseconds.
    observed_ms: u64,
    /// The time after which the member becomes suspect if there is no connection to it, in
    /// monotonic milliseconds.
    suspect_from_ms: u64,
    suspicion: Suspicion,
    suspicion_timeout_ms: u64,
    /// The time since which gossip has reported the member as alive.
    alive_ms: Option<u64>,
    /// The time since which this node has had no connection to any other member.
    unwitnessed_ms: Option<u64>,
    announced_ms: Option<u64>,
}

/// The state of the suspicion that this node raises when its connection to a member fails.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Suspicion {
    None,
    Raised { at_ms: u64 },
    Refuted,
}

impl LivenessMonitor {
    /// Starts monitoring a member at `now_ms`. `peers` is the number of other members.
    pub fn new(now_ms: u64, peers: usize) -> Self {
        let first_link_ms = peers as u64 * FIRST_LINK_MS_PER_PEER;
        Self {
            suspicion_timeout_ms: SUSPICION_TIMEOUT_MS * u64::from(peers.max(1).ilog10() + 1),
            state: State::default(),
            linked: false,
            observed_ms: now_ms,
            suspect_from_ms: now_ms
                + first_link_ms.clamp(FIRST_LINK_TIMEOUT_MS, FIRST_LINK_TIMEOUT_MAX_MS),
            suspicion: Suspicion::None,
            alive_ms: None,
            unwitnessed_ms: None,
            announced_ms: None,
        }
    }

    /// Returns the member's current liveness state.
    pub fn state(&self) -> State {
        self.state
    }

    /// Updates the state from an observation and returns the action to take, if any.
    pub fn observe(&mut self, observation: Observation) -> Option<LivenessAction> {
        let Observation { gossip, linked, now_ms, .. } = observation;
        self.compensate_for_pause(now_ms);
        let was_linked = std::mem::replace(&mut self.linked, linked);
        self.alive_ms = match gossip {
            GossipState::Alive => self.alive_ms.or(Some(now_ms)),
            _ => None,
        };
        self.unwitnessed_ms = match observation.witnessed {
            true => None,
            false => self.unwitnessed_ms.or(Some(now_ms)),
        };
        let step = match (was_linked, linked) {
            (_, true) => {
                self.suspicion = Suspicion::None;
                self.announce_if_due(observation, was_linked)
            }
            (true, false) => {
                self.suspect_from_ms = now_ms;
                self.raise_suspicion(observation)
            }
            (false, false) => self.advance_suspicion(observation),
        };
        self.state = self.next_state(observation);
        step
    }

    /// Extends the liveness deadlines by the length of any local process pause, detected as a gap
    /// between observations.
    fn compensate_for_pause(&mut self, now_ms: u64) {
        let paused_ms = now_ms.saturating_sub(self.observed_ms);
        self.observed_ms = now_ms;
        if paused_ms < PAUSE_THRESHOLD_MS {
            return;
        }
        self.suspect_from_ms += paused_ms;
        if let Suspicion::Raised { at_ms } = &mut self.suspicion {
            *at_ms += paused_ms;
        }
    }

    fn announce_if_due(
        &mut self,
        observation: Observation,
        was_linked: bool,
    ) -> Option<LivenessAction> {
        let unknown = observation.gossip == GossipState::Down || !observation.seen;
        let long_ago = |at: u64| observation.now_ms.saturating_sub(at) >= ANNOUNCE_INTERVAL_MS;
        let due = !was_linked || (unknown && self.announced_ms.is_none_or(long_ago));
        due.then(|| {
            self.announced_ms = Some(observation.now_ms);
            LivenessAction::Announce
        })
    }

    fn raise_suspicion(&mut self, observation: Observation) -> Option<LivenessAction> {
        self.suspicion = Suspicion::Raised { at_ms: observation.now_ms };
        (observation.gossip != GossipState::Down).then_some(LivenessAction::Suspect)
    }

    fn advance_suspicion(&mut self, observation: Observation) -> Option<LivenessAction> {
        let gone = |since: u64| observation.now_ms.saturating_sub(since) >= NO_WITNESS_TIMEOUT_MS;
        match (self.suspicion, observation.gossip) {
            (Suspicion::None, _) if observation.now_ms >= self.suspect_from_ms => {
                self.raise_suspicion(observation)
            }
            (Suspicion::Raised { at_ms }, GossipState::Suspect) => {
                (observation.now_ms.saturating_sub(at_ms) >= self.suspicion_timeout_ms)
                    .then_some(LivenessAction::DeclareDown)
            }
            // Other nodes can reach the member. From now on, it is up to them to suspect it.
            (Suspicion::Raised { .. }, GossipState::Alive) => {
                self.suspicion = Suspicion::Refuted;
                None
            }
            // The nodes that vouched for the member are unreachable too, so only this node's
            // observation remains.
            (Suspicion::Refuted, _) if self.unwitnessed_ms.is_some_and(gone) => {
                self.raise_suspicion(observation)
            }
            _ => None,
        }
    }

    fn next_state(&self, observation: Observation) -> State {
        let absent = matches!(self.state, State::Unknown | State::Down);
        let for_long =
            |since: u64| observation.now_ms.saturating_sub(since) >= INDIRECT_UP_DELAY_MS;
        match observation.gossip {
            _ if observation.linked => State::Up,
            GossipState::Down => State::Down,
            _ if !observation.seen => self.state,
            GossipState::Suspect if absent => self.state,
            GossipState::Suspect => State::Suspect,
            GossipState::Alive if absent && !self.alive_ms.is_some_and(for_long) => self.state,
            GossipState::Alive => State::Up,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A test fixture that pairs a liveness monitor with simulated gossip. The monitor's actions
    /// update the simulated gossip state.
    struct Scenario {
        monitor: LivenessMonitor,
        gossip: GossipState,
        seen: bool,
        linked: bool,
        witnessed: bool,
        now_ms: u64,
        /// The start time relative to which `steps` and `changes` are recorded.
        from_ms: u64,
        steps: Vec<(u64, LivenessAction)>,
        changes: Vec<(u64, State)>,
    }

    impl Scenario {
        fn new() -> Self {
            Self {
                monitor: LivenessMonitor::new(0, 2),
                gossip: GossipState::Alive,
                seen: false,
                linked: false,
                witnessed: true,
                now_ms: 0,
                from_ms: 0,
                steps: Vec::new(),
                changes: Vec::new(),
            }
        }

        /// Returns a scenario in which the member has been connected for one second.
        fn with_connected_member() -> Self {
            let mut scenario = Self::new();
            (scenario.linked, scenario.seen) = (true, true);
            scenario.advance(1_000);
            scenario.from_ms = scenario.now_ms;
            scenario.steps.clear();
            scenario.changes.clear();
            scenario
        }

        /// Advances the simulated clock by `ms`, making an observation every 50 ms.
        fn advance(&mut self, ms: u64) {
            let until = self.now_ms + ms;
            while self.now_ms < until {
                self.now_ms += 50;
                let before = self.monitor.state();
                let Self { gossip, seen: met, linked, witnessed, now_ms, .. } = *self;
                match self.monitor.observe(Observation {
                    gossip,
                    seen: met,
                    linked,
                    witnessed,
                    now_ms,
                }) {
                    None => {}
                    Some(step) => {
                        match step {
                            LivenessAction::Suspect => self.gossip = GossipState::Suspect,
                            LivenessAction::DeclareDown => self.gossip = GossipState::Down,
                            LivenessAction::Announce => {}
                        }
                        self.steps.push((now_ms - self.from_ms, step));
                    }
                }
                if self.monitor.state() != before {
                    self.changes.push((now_ms - self.from_ms, self.monitor.state()));
                }
            }
        }
    }

    #[test]
    fn unreachable_node_is_suspected_immediately_then_declared_down() {
        let mut scenario = Scenario::with_connected_member();
        scenario.linked = false;
        scenario.advance(5_000);
        assert_eq!(
            scenario.steps,
            [(50, LivenessAction::Suspect), (2_550, LivenessAction::DeclareDown)]
        );
        assert_eq!(scenario.changes, [(100, State::Suspect), (2_600, State::Down)]);
    }

    #[test]
    fn node_reachable_by_others_stays_up() {
        let mut scenario = Scenario::with_connected_member();
        scenario.linked = false;
        scenario.advance(400);
        scenario.gossip = GossipState::Alive; // the member refuted the suspicion
        scenario.advance(30_000);
        assert_eq!(scenario.steps, [(50, LivenessAction::Suspect)]);
        let settled: Vec<State> = scenario.changes.iter().map(|(_, s)| s.suspect_as_up()).collect();
        assert!(settled.iter().all(|state| *state == State::Up), "{settled:?}");
        // Only nodes that had a link to the member can declare it down later.
        scenario.gossip = GossipState::Suspect;
        scenario.advance(10_000);
        assert_eq!(scenario.steps.len(), 1);
        assert_eq!(scenario.monitor.state(), State::Suspect);
        scenario.gossip = GossipState::Down;
        scenario.advance(50);
        assert_eq!(scenario.monitor.state(), State::Down);
    }

    #[test]
    fn isolated_node_relies_on_its_own_observation() {
        let mut scenario = Scenario::with_connected_member();
        scenario.linked = false;
        scenario.advance(400);
        scenario.gossip = GossipState::Alive;
        scenario.advance(10_000);
        assert_eq!(scenario.monitor.state(), State::Up);
        scenario.witnessed = false;
        scenario.advance(NO_WITNESS_TIMEOUT_MS - 100);
        scenario.witnessed = true; // a witness returns before the timeout
        scenario.advance(100);
        scenario.witnessed = false;
        scenario.advance(NO_WITNESS_TIMEOUT_MS + SUSPICION_TIMEOUT_MS);
        assert_eq!(scenario.monitor.state(), State::Suspect);
        scenario.advance(150);
        assert_eq!(scenario.monitor.state(), State::Down);
    }

    #[test]
    fn responsive_node_is_up_despite_gossip() {
        let mut scenario = Scenario::with_connected_member();
        scenario.gossip = GossipState::Down;
        scenario.advance(2_000);
        assert_eq!(scenario.monitor.state(), State::Up);
        assert_eq!(scenario.steps.len(), 4, "{:?}", scenario.steps);
        assert!(scenario.steps.iter().all(|(_, step)| *step == LivenessAction::Announce));
        assert!(scenario.changes.is_empty());
    }

    #[test]
    fn short_outage_does_not_mark_node_down() {
        let mut scenario = Scenario::with_connected_member();
        for _ in 0..10 {
            scenario.linked = false;
            scenario.advance(2_000);
            scenario.linked = true;
            scenario.advance(100);
            scenario.gossip = GossipState::Alive;
        }
        assert!(scenario.changes.iter().all(|(_, state)| state.suspect_as_up() == State::Up));
        assert!(scenario.steps.iter().all(|(_, step)| *step != LivenessAction::DeclareDown));
    }

    #[test]
    fn recovered_node_is_marked_up_on_connect_or_after_gossip_delay() {
        for (linked, within_ms) in [(true, 50), (false, INDIRECT_UP_DELAY_MS + 50)] {
            let mut scenario = Scenario::with_connected_member();
            scenario.linked = false;
            scenario.advance(5_000);
            assert_eq!(scenario.monitor.state(), State::Down);
            (scenario.linked, scenario.gossip) = (linked, GossipState::Alive);
            scenario.advance(within_ms - 50);
            assert_eq!(scenario.monitor.state(), State::Down, "the member should not be up yet");
            scenario.advance(50);
            assert_eq!(scenario.monitor.state(), State::Up);
        }
    }

    #[test]
    fn unseen_node_transitions_from_unknown_to_down() {
        let mut scenario = Scenario::new();
        scenario.advance(FIRST_LINK_TIMEOUT_MS + SUSPICION_TIMEOUT_MS);
        assert_eq!(scenario.monitor.state(), State::Unknown);
        scenario.advance(200);
        assert_eq!(scenario.changes.last().map(|(_, state)| *state), Some(State::Down));
    }

    #[test]
    fn local_pause_does_not_count_toward_suspicion_timeout() {
        let mut scenario = Scenario::with_connected_member();
        scenario.linked = false;
        scenario.advance(500);
        scenario.now_ms += 60_000; // the observing node was paused
        scenario.advance(1_000);
        assert_eq!(scenario.monitor.state().suspect_as_up(), State::Up);
        scenario.advance(2_000);
        assert_eq!(scenario.monitor.state(), State::Down);
    }
}
