//! The liveness state that one node assigns to another: up, suspect or down.
//!
//! The state combines two kinds of evidence. *Gossip* is what members report to each other: a
//! member is alive, suspect until it refutes the suspicion, or down. The *link* is this node's own
//! observation of whether the member currently responds to its calls.
//!
//! Direct observation outranks gossip, so a member that responds is up regardless of what others
//! report. A member that stops responding is suspected immediately and has [`SUSPICION_TIMEOUT_MS`]
//! to refute the suspicion through other nodes. A node that only this node cannot reach therefore
//! stays up, and a node that no member can reach goes down. Neither outcome has to wait for a
//! scheduled SWIM probe to time out.

/// The time after which an unresponsive suspect that has not refuted the suspicion is declared
/// down.
pub const DECLARED_AFTER_MS: u64 = 2_500;

/// The time allowed for the first connection to a member after monitoring begins. After that, the
/// member is suspected.
pub const FIRST_LINK_WITHIN_MS: u64 = 1_000;

/// The time without a connection to any other member after which this node stops relying on others
/// to vouch for a member.
pub const UNWITNESSED_AFTER_MS: u64 = 1_000;

/// The time for which gossip must report a down or unknown member as alive before it counts as up
/// without a direct connection. A returning node is usually connected sooner, and can then serve
/// requests as well.
pub const HEARSAY_AFTER_MS: u64 = 500;

/// The interval between announcements to a responsive member that gossip considers down or unknown.
/// From the announcement, the member learns how it is regarded and renews its identity.
pub const GREETED_EVERY_MS: u64 = 500;

/// A gap between observations of at least this length means that this node was paused or starved of
/// CPU. Silence from other nodes during the gap is not evidence of failure.
pub const AWAY_AFTER_MS: u64 = 1_000;

/// The state of a member according to gossip.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Gossip {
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
    /// The member responds to this node or to another node.
    Up,
    /// The member counts as up but may be declared down within seconds.
    Suspect,
    /// As far as this node knows, the member does not respond to any node.
    Down,
}

impl State {
    /// Maps `Suspect` to `Up`, because a suspect counts as up until it is declared down.
    pub fn settled(self) -> Self {
        match self {
            Self::Suspect => Self::Up,
            other => other,
        }
    }
}

/// An action that the caller must take for a member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    /// Gossip that the member is suspect.
    Accuse,
    /// Gossip that the member is down.
    Declare,
    /// Announce this node to the member and learn the member's current identity.
    Greet,
}

/// The evidence about a member's liveness at one point in time.
#[derive(Clone, Copy, Debug)]
pub struct Look {
    /// The member's state according to gossip.
    pub gossip: Gossip,
    /// Whether the member has been seen directly or through gossip, rather than only in the layout.
    pub met: bool,
    /// Whether the member responds to this node's calls.
    pub linked: bool,
    /// Whether this node is connected to another member that could vouch for this one.
    pub witnessed: bool,
    /// The time of the observation, in milliseconds on a monotonic clock.
    pub now_ms: u64,
}

/// Tracks the liveness of one member.
#[derive(Clone, Debug)]
pub struct Watch {
    state: State,
    linked: bool,
    /// The time of the last observation. All times in this struct are monotonic milliseconds.
    looked_ms: u64,
    /// The time from which the member is suspected if it is not connected.
    accused_from_ms: u64,
    accusation: Accusation,
    /// The time since which gossip has reported the member as alive.
    alive_ms: Option<u64>,
    /// The time since which no other member has been connected.
    unwitnessed_ms: Option<u64>,
    greeted_ms: Option<u64>,
}

/// The progress of this node's own suspicion since the link broke.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Accusation {
    None,
    Raised { at_ms: u64 },
    Contradicted,
}

impl Watch {
    /// Starts monitoring a member at `now_ms`.
    pub fn new(now_ms: u64) -> Self {
        Self {
            state: State::default(),
            linked: false,
            looked_ms: now_ms,
            accused_from_ms: now_ms + FIRST_LINK_WITHIN_MS,
            accusation: Accusation::None,
            alive_ms: None,
            unwitnessed_ms: None,
            greeted_ms: None,
        }
    }

    /// Returns the member's current liveness state.
    pub fn state(&self) -> State {
        self.state
    }

    /// Updates the state from an observation and returns the action to take, if any.
    pub fn look(&mut self, look: Look) -> Option<Step> {
        let Look { gossip, linked, now_ms, .. } = look;
        self.forget_absence(now_ms);
        let was_linked = std::mem::replace(&mut self.linked, linked);
        self.alive_ms = match gossip {
            Gossip::Alive => self.alive_ms.or(Some(now_ms)),
            _ => None,
        };
        self.unwitnessed_ms = match look.witnessed {
            true => None,
            false => self.unwitnessed_ms.or(Some(now_ms)),
        };
        let step = match (was_linked, linked) {
            (_, true) => {
                self.accusation = Accusation::None;
                self.greeting(look, was_linked)
            }
            (true, false) => {
                self.accused_from_ms = now_ms;
                self.accuse(look)
            }
            (false, false) => self.pursue(look),
        };
        self.state = self.conclude(look);
        step
    }

    /// Extends the deadlines by any period in which this node was paused and made no observations.
    fn forget_absence(&mut self, now_ms: u64) {
        let away_ms = now_ms.saturating_sub(self.looked_ms);
        self.looked_ms = now_ms;
        if away_ms < AWAY_AFTER_MS {
            return;
        }
        self.accused_from_ms += away_ms;
        if let Accusation::Raised { at_ms } = &mut self.accusation {
            *at_ms += away_ms;
        }
    }

    fn greeting(&mut self, look: Look, was_linked: bool) -> Option<Step> {
        let unknown = look.gossip == Gossip::Down || !look.met;
        let long_ago = |at: u64| look.now_ms.saturating_sub(at) >= GREETED_EVERY_MS;
        let due = !was_linked || (unknown && self.greeted_ms.is_none_or(long_ago));
        due.then(|| {
            self.greeted_ms = Some(look.now_ms);
            Step::Greet
        })
    }

    fn accuse(&mut self, look: Look) -> Option<Step> {
        self.accusation = Accusation::Raised { at_ms: look.now_ms };
        (look.gossip != Gossip::Down).then_some(Step::Accuse)
    }

    fn pursue(&mut self, look: Look) -> Option<Step> {
        let gone = |since: u64| look.now_ms.saturating_sub(since) >= UNWITNESSED_AFTER_MS;
        match (self.accusation, look.gossip) {
            (Accusation::None, _) if look.now_ms >= self.accused_from_ms => self.accuse(look),
            (Accusation::Raised { at_ms }, Gossip::Suspect) => {
                (look.now_ms.saturating_sub(at_ms) >= DECLARED_AFTER_MS).then_some(Step::Declare)
            }
            // Other nodes can reach the member. From now on, it is up to them to suspect it.
            (Accusation::Raised { .. }, Gossip::Alive) => {
                self.accusation = Accusation::Contradicted;
                None
            }
            // The nodes that vouched for the member are unreachable too, so only this node's
            // observation remains.
            (Accusation::Contradicted, _) if self.unwitnessed_ms.is_some_and(gone) => {
                self.accuse(look)
            }
            _ => None,
        }
    }

    fn conclude(&self, look: Look) -> State {
        let absent = matches!(self.state, State::Unknown | State::Down);
        let for_long = |since: u64| look.now_ms.saturating_sub(since) >= HEARSAY_AFTER_MS;
        match look.gossip {
            _ if look.linked => State::Up,
            Gossip::Down => State::Down,
            _ if !look.met => self.state,
            Gossip::Suspect if absent => self.state,
            Gossip::Suspect => State::Suspect,
            Gossip::Alive if absent && !self.alive_ms.is_some_and(for_long) => self.state,
            Gossip::Alive => State::Up,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A monitor and the gossip state it observes. The monitor's own actions feed back into that
    /// state.
    struct Scene {
        watch: Watch,
        gossip: Gossip,
        met: bool,
        linked: bool,
        witnessed: bool,
        now_ms: u64,
        /// The time origin for `steps` and `changes`.
        from_ms: u64,
        steps: Vec<(u64, Step)>,
        changes: Vec<(u64, State)>,
    }

    impl Scene {
        fn new() -> Self {
            Self {
                watch: Watch::new(0),
                gossip: Gossip::Alive,
                met: false,
                linked: false,
                witnessed: true,
                now_ms: 0,
                from_ms: 0,
                steps: Vec::new(),
                changes: Vec::new(),
            }
        }

        /// Returns a scenario in which the member has been connected for one second.
        fn linked() -> Self {
            let mut scene = Self::new();
            (scene.linked, scene.met) = (true, true);
            scene.pass(1_000);
            scene.from_ms = scene.now_ms;
            scene.steps.clear();
            scene.changes.clear();
            scene
        }

        /// Advances the time, making an observation every 50 ms.
        fn pass(&mut self, ms: u64) {
            let until = self.now_ms + ms;
            while self.now_ms < until {
                self.now_ms += 50;
                let before = self.watch.state();
                let Self { gossip, met, linked, witnessed, now_ms, .. } = *self;
                match self.watch.look(Look { gossip, met, linked, witnessed, now_ms }) {
                    None => {}
                    Some(step) => {
                        match step {
                            Step::Accuse => self.gossip = Gossip::Suspect,
                            Step::Declare => self.gossip = Gossip::Down,
                            Step::Greet => {}
                        }
                        self.steps.push((now_ms - self.from_ms, step));
                    }
                }
                if self.watch.state() != before {
                    self.changes.push((now_ms - self.from_ms, self.watch.state()));
                }
            }
        }
    }

    #[test]
    fn a_node_that_nobody_reaches_is_suspect_at_once_and_down_in_time() {
        let mut scene = Scene::linked();
        scene.linked = false;
        scene.pass(5_000);
        assert_eq!(scene.steps, [(50, Step::Accuse), (2_550, Step::Declare)]);
        assert_eq!(scene.changes, [(100, State::Suspect), (2_600, State::Down)]);
    }

    #[test]
    fn a_node_that_others_reach_stays_up_however_long_this_one_cannot() {
        let mut scene = Scene::linked();
        scene.linked = false;
        scene.pass(400);
        scene.gossip = Gossip::Alive; // the member refuted the suspicion
        scene.pass(30_000);
        assert_eq!(scene.steps, [(50, Step::Accuse)]);
        let settled: Vec<State> = scene.changes.iter().map(|(_, s)| s.settled()).collect();
        assert!(settled.iter().all(|state| *state == State::Up), "{settled:?}");
        // Only nodes that had a link to the member can declare it down later.
        scene.gossip = Gossip::Suspect;
        scene.pass(10_000);
        assert_eq!(scene.steps.len(), 1);
        assert_eq!(scene.watch.state(), State::Suspect);
        scene.gossip = Gossip::Down;
        scene.pass(50);
        assert_eq!(scene.watch.state(), State::Down);
    }

    #[test]
    fn with_nobody_left_to_vouch_for_it_a_nodes_own_eyes_decide() {
        let mut scene = Scene::linked();
        scene.linked = false;
        scene.pass(400);
        scene.gossip = Gossip::Alive;
        scene.pass(10_000);
        assert_eq!(scene.watch.state(), State::Up);
        scene.witnessed = false;
        scene.pass(UNWITNESSED_AFTER_MS - 100);
        scene.witnessed = true; // a witness returns before the timeout
        scene.pass(100);
        scene.witnessed = false;
        scene.pass(UNWITNESSED_AFTER_MS + DECLARED_AFTER_MS);
        assert_eq!(scene.watch.state(), State::Suspect);
        scene.pass(150);
        assert_eq!(scene.watch.state(), State::Down);
    }

    #[test]
    fn a_node_that_answers_is_up_whatever_is_said_and_is_told_so() {
        let mut scene = Scene::linked();
        scene.gossip = Gossip::Down;
        scene.pass(2_000);
        assert_eq!(scene.watch.state(), State::Up);
        assert_eq!(scene.steps.len(), 4, "{:?}", scene.steps);
        assert!(scene.steps.iter().all(|(_, step)| *step == Step::Greet));
        assert!(scene.changes.is_empty());
    }

    #[test]
    fn a_short_silence_is_no_death() {
        let mut scene = Scene::linked();
        for _ in 0..10 {
            scene.linked = false;
            scene.pass(2_000);
            scene.linked = true;
            scene.pass(100);
            scene.gossip = Gossip::Alive;
        }
        assert!(scene.changes.iter().all(|(_, state)| state.settled() == State::Up));
        assert!(scene.steps.iter().all(|(_, step)| *step != Step::Declare));
    }

    #[test]
    fn a_node_that_comes_back_is_up_at_once_when_linked_and_soon_by_hearsay() {
        for (linked, within_ms) in [(true, 50), (false, HEARSAY_AFTER_MS + 50)] {
            let mut scene = Scene::linked();
            scene.linked = false;
            scene.pass(5_000);
            assert_eq!(scene.watch.state(), State::Down);
            (scene.linked, scene.gossip) = (linked, Gossip::Alive);
            scene.pass(within_ms - 50);
            assert_eq!(scene.watch.state(), State::Down, "the member should not be up yet");
            scene.pass(50);
            assert_eq!(scene.watch.state(), State::Up);
        }
    }

    #[test]
    fn a_node_never_met_is_unknown_then_down() {
        let mut scene = Scene::new();
        scene.pass(FIRST_LINK_WITHIN_MS + DECLARED_AFTER_MS);
        assert_eq!(scene.watch.state(), State::Unknown);
        scene.pass(200);
        assert_eq!(scene.changes.last().map(|(_, state)| *state), Some(State::Down));
    }

    #[test]
    fn a_node_that_was_itself_away_blames_nobody_for_that_time() {
        let mut scene = Scene::linked();
        scene.linked = false;
        scene.pass(500);
        scene.now_ms += 60_000; // the observing node was paused
        scene.pass(1_000);
        assert_eq!(scene.watch.state().settled(), State::Up);
        scene.pass(2_000);
        assert_eq!(scene.watch.state(), State::Down);
    }
}
