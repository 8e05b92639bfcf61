//! A seeded simulation of one key with three replicas and two fallbacks. It covers clients with
//! stale contexts, crashes, delayed and lost messages, and actor retirement.
//!
//! The results are checked against an oracle that shares no code with the object implementation.
//! The oracle numbers every write and tracks two sets for each copy: the writes that the copy has
//! received, and the writes that a client has read and then replaced. Each increment adds a
//! distinct power of two, so a counter's value identifies the increments that it contains.

use super::node::{
    Node, collect_visible_values, make_delete, make_increment, make_put, make_touch,
    measure_context_text_length,
};
use kvd_core::value::{Codec, Value};
use kvd_core::version::object::{
    CausalContext, ContextScope, Object, RETIREMENT_THRESHOLD, Rank, ReadCoverage, ReplicaRead,
    WriteAction, WriteIntent, WriteRejection,
};
use std::collections::{BTreeMap, BTreeSet};
use test_support::rng::Rng;
use test_support::tier::by_tier;

const REPLICAS: usize = 3;
const NODES: usize = REPLICAS + 2;
const STEPS: u64 = 700;
const STEP_MS: u64 = 10;

/// The time after which an undelivered message is dropped, in milliseconds. It must be shorter than
/// the actor retirement grace period.
const MESSAGE_LIFETIME_MS: u64 = 500;
const GRACE_MS: u64 = MESSAGE_LIFETIME_MS + STEP_MS;

/// The maximum number of counter increments in a simulation run. Each increment adds a distinct
/// power of two, and the sum must fit in an `i64`.
const ADDS_MAX: usize = 62;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Workload {
    Siblings,
    /// A workload that writes values with a TTL and updates their TTLs.
    Sessions,
    /// Like `Sessions`, but with values so large that writes discard them as soon as they expire.
    LargeSessions,
    /// A workload that writes values with a TTL and updates their TTLs in a last-write-wins
    /// keyspace. Only convergence and the algebraic properties of merging are checked.
    LwwSessions,
    Counter,
    /// A workload that increments a counter with a TTL.
    Windows,
    /// A workload that mixes all operations on one key. Only convergence and the algebraic
    /// properties of merging are checked.
    Mixed,
}

/// An injected bug that makes the simulated cluster violate one safety rule.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Bug {
    IgnoresReplicas,
    IgnoresHints,
    NoGracePeriod,
    /// The coordinator falsely claims to have read all replicas before it removes expired values.
    TrustsOwnExpiry,
}

type WriteNumbers = BTreeSet<usize>;

#[derive(Clone, Default, Debug)]
struct Oracle {
    received: WriteNumbers,
    replaced: WriteNumbers,
    /// A lower bound on the expiry time of each write, keyed by write number.
    lasts_until: BTreeMap<usize, u64>,
}

impl Oracle {
    fn merge(&mut self, other: &Self) {
        self.received.extend(&other.received);
        self.replaced.extend(&other.replaced);
        other.lasts_until.iter().for_each(|(write, until)| self.extend(*write, *until));
    }

    fn extend(&mut self, write: usize, until: u64) {
        let known = self.lasts_until.entry(write).or_default();
        *known = until.max(*known);
    }
}

struct Message {
    to: usize,
    sent_ms: u64,
    object: Object,
    oracle: Oracle,
}

#[derive(Clone, Default)]
struct Client {
    context: CausalContext,
    seen_writes: WriteNumbers,
    /// The number of actor retirements that had completed when the client received its causal
    /// context.
    retirements: u64,
}

struct Simulation {
    rng: Rng,
    workload: Workload,
    bug: Option<Bug>,
    now_ms: u64,
    nodes: Vec<Node>,
    oracles: Vec<Oracle>,
    network: Vec<Message>,
    clients: Vec<Client>,
    /// The node that is currently partitioned from all other nodes, if any.
    isolated: Option<usize>,
    /// Whether the isolated node is unreachable from clients as well as from other nodes.
    is_down: bool,
    writes: usize,
    /// The writes that have been superseded by a later write, even if the later write was then
    /// lost.
    replaced: WriteNumbers,
    /// The actor retirement digest that all members confirmed, and the time of the first
    /// confirmation.
    confirmed: Option<(u128, u64)>,
    retirements: u64,
}

impl Simulation {
    fn new(seed: u64, workload: Workload, bug: Option<Bug>) -> Self {
        Self {
            rng: Rng::new(seed),
            workload,
            bug,
            now_ms: 1000,
            nodes: (0..NODES).map(Node::new).collect(),
            oracles: vec![Oracle::default(); NODES],
            network: Vec::new(),
            clients: vec![Client::default(); 3],
            isolated: None,
            is_down: false,
            writes: 0,
            replaced: WriteNumbers::new(),
            confirmed: None,
            retirements: 0,
        }
    }

    fn run(&mut self) -> Result<(), String> {
        for _ in 0..STEPS {
            self.now_ms += STEP_MS;
            self.network.retain(|message| message.sent_ms + MESSAGE_LIFETIME_MS > self.now_ms);
            let (node, client) = (self.rng.below(NODES), self.rng.below(self.clients.len()));
            match self.rng.below(100) {
                0..10 => self.read(client),
                10..30 if self.is_down && self.isolated == Some(node) => {}
                10..30 => self.write(node, client)?,
                30..42 => self.nodes[node].crash(),
                42..58 => {
                    self.send(node, self.nodes[node].copy.clone(), self.oracles[node].clone())
                }
                58..70 => self.deliver(),
                70..84 => self.hand_off(node),
                84 => {
                    self.isolated = (self.rng.below(2) == 0).then_some(node);
                    self.is_down = self.rng.below(2) == 0;
                }
                85..88 => self.check_merge_laws()?,
                _ => self.run_retirement_round(),
            }
            self.check_against_oracle(node)?;
        }
        self.heal()
    }

    fn has_oracle(&self) -> bool {
        !matches!(self.workload, Workload::Mixed | Workload::LwwSessions)
    }

    fn is_counter(&self) -> bool {
        matches!(self.workload, Workload::Counter | Workload::Windows)
    }

    /// Returns the set of writes that contribute to an object's visible values.
    fn visible_writes(&self, object: &Object) -> WriteNumbers {
        let values = collect_visible_values(object, self.now_ms).into_iter();
        let numbers = values.map(|(text, _)| text.parse::<u128>().unwrap_or(u128::MAX));
        match self.is_counter() {
            true => {
                numbers.flat_map(|sum| (0..128).filter(move |bit| sum >> bit & 1 == 1)).collect()
            }
            false => numbers.map(|write| write as usize).collect(),
        }
    }

    /// Reads the key from a random set of nodes. Returns the merged object, the merged oracle
    /// state, and whether every replica was read.
    fn read_random_nodes(&mut self) -> (Object, Oracle, bool) {
        let mask = self.rng.below(1 << NODES) | self.rng.below(1 << NODES);
        let responds = |node: &usize| mask >> node & 1 == 1 && self.isolated != Some(*node);
        let (mut object, mut oracle) = (Object::default(), Oracle::default());
        for node in (0..NODES).filter(responds) {
            object.merge(&self.nodes[node].copy);
            oracle.merge(&self.oracles[node]);
        }
        (object, oracle, (0..REPLICAS).all(|node| responds(&node)))
    }

    fn read(&mut self, client: usize) {
        let (object, ..) = self.read_random_nodes();
        let context = object.context(ContextScope::VisibleAt(self.now_ms));
        assert!(
            object.siblings().len() > 1 || measure_context_text_length(&context) < 512,
            "{context:?}"
        );
        let seen_writes = self.visible_writes(&object);
        self.clients[client] = Client { context, seen_writes, retirements: self.retirements };
    }

    /// Generates the next client request. Returns the request and the set of writes that it
    /// replaces.
    fn next_request(&mut self, node: usize, client: usize) -> Option<(WriteIntent, WriteNumbers)> {
        let has_ttl = !matches!(self.workload, Workload::Siblings | Workload::Counter);
        let ttl_ms = 200 + self.rng.below(if self.is_counter() { 3000 } else { 400 }) as u64;
        let expires_at_ms = has_ttl.then_some(self.now_ms + ttl_ms);
        if self.rng.below(4) > 0 {
            self.read(client);
        }
        let Client { context, seen_writes: saw, retirements } = self.clients[client].clone();
        let (choice, is_mixed) = (self.rng.below(12), self.workload == Workload::Mixed);
        let (mut intent, replaces) = match choice {
            // A fallback that has never merged a replica's copy cannot detect that a context
            // predates a fold.
            0 if node >= REPLICAS && retirements < self.retirements && self.is_counter() => {
                return None;
            }
            0 => (make_delete(&context), saw),
            _ if self.is_counter() && self.writes >= ADDS_MAX => return None,
            _ if self.is_counter() => {
                (make_increment(1 << self.writes, expires_at_ms), WriteNumbers::new())
            }
            1..4 if has_ttl && node < REPLICAS => {
                // When the oracle is used, a touch only extends the TTL, so that the latest touch
                // also has the latest expiry.
                let ttl_ms = if self.has_oracle() { 2000 } else { ttl_ms };
                (make_touch(self.now_ms + ttl_ms), WriteNumbers::new())
            }
            6.. if is_mixed => (make_increment(1, expires_at_ms), WriteNumbers::new()),
            4 => (
                make_put(&CausalContext::default(), &self.writes.to_string(), expires_at_ms),
                WriteNumbers::new(),
            ),
            _ => (make_put(&context, &self.writes.to_string(), expires_at_ms), saw),
        };
        if let (Workload::LargeSessions, Some(value)) = (self.workload, &mut intent.record.value) {
            // Only the declared length matters, because the simulation never decompresses a value.
            let bytes = value.stored_bytes().clone();
            *value = Value::Compressed { codec: Codec::Lz4, length: 100_000, bytes };
        }
        if self.workload == Workload::LwwSessions {
            intent.record.rank = Some(Rank(self.now_ms + self.rng.below(100) as u64));
        }
        Some((intent, replaces))
    }

    fn write(&mut self, node: usize, client: usize) -> Result<(), String> {
        let Some((mut intent, replaces)) = self.next_request(node, client) else { return Ok(()) };
        let (merged, mut oracle, is_complete) = match self.isolated == Some(node) {
            true => Default::default(),
            false => self.read_random_nodes(),
        };
        let is_complete = is_complete || self.bug == Some(Bug::TrustsOwnExpiry);
        let coverage = if is_complete { ReadCoverage::All } else { ReadCoverage::Partial };
        intent.read = Some(Box::new(ReplicaRead { merged, coverage }));
        let done = match self.nodes[node].prepare(&intent, self.now_ms) {
            Ok(done) => done,
            Err(WriteRejection::StaleContext | WriteRejection::NotOneValue(_)) => return Ok(()),
            Err(WriteRejection::ConflictingIntegers(_)) if self.workload == Workload::Mixed => {
                return Ok(());
            }
            Err(refused) => return Err(format!("a write was rejected: {refused}")),
        };
        oracle.merge(&self.oracles[node]);
        oracle.replaced.extend(&replaces);
        self.replaced.extend(&replaces);
        let mut seen_writes = WriteNumbers::new();
        match intent.action {
            WriteAction::Touch => seen_writes = self.visible_writes(&done.object),
            _ if intent.record.value.is_none() => {}
            _ => {
                seen_writes.insert(self.writes);
                oracle.received.insert(self.writes);
                self.writes += 1;
            }
        }
        let expires_at_ms = match intent.action {
            WriteAction::Add(_) => {
                collect_visible_values(&done.object, self.now_ms).last().and_then(|(_, at)| *at)
            }
            _ => intent.record.expires_at_ms,
        };
        seen_writes
            .iter()
            .for_each(|write| oracle.extend(*write, expires_at_ms.unwrap_or(u64::MAX)));
        if intent.action != WriteAction::Write {
            seen_writes = self.visible_writes(&done.object);
        }
        self.send(node, done.object.clone(), oracle.clone());
        if intent.action != WriteAction::Touch && self.rng.below(10) == 0 {
            self.nodes[node].crash(); // crash after sending the write but before syncing it
            return Ok(());
        }
        let context = done.context(&intent, self.now_ms);
        self.clients[client] = Client { context, seen_writes, retirements: self.retirements };
        (self.nodes[node].copy, self.oracles[node]) = (done.object, oracle);
        Ok(())
    }

    /// Sends an object to a random replica, or to a fallback node as a hint.
    fn send(&mut self, from: usize, object: Object, oracle: Oracle) {
        let to =
            if self.rng.below(8) == 0 { self.rng.below(NODES) } else { self.rng.below(REPLICAS) };
        // Only a replica's write or repair creates a hint. A hint itself is sent only to a replica.
        if self.isolated != Some(from)
            && !object.clock().is_empty()
            && (from < REPLICAS || to < REPLICAS)
        {
            self.network.push(Message { to, sent_ms: self.now_ms, object, oracle });
        }
    }

    fn deliver(&mut self) {
        if self.network.is_empty() {
            return;
        }
        let index = self.rng.below(self.network.len());
        let Message { to, object, oracle, .. } = self.network.swap_remove(index);
        if self.isolated != Some(to) {
            self.nodes[to].receive(&object);
            self.oracles[to].merge(&oracle);
        }
    }

    fn copy_between_nodes(&mut self, from: usize, to: usize) {
        let (object, oracle) = (self.nodes[from].copy.clone(), self.oracles[from].clone());
        self.nodes[to].receive(&object);
        self.oracles[to].merge(&oracle);
    }

    /// Copies a node's object to a random replica. If the source is a fallback, this simulates a
    /// hinted handoff and drops the hint. If the source is a replica, it simulates a repair.
    fn hand_off(&mut self, from: usize) {
        let to = self.rng.below(REPLICAS);
        if self.isolated != Some(from) && self.isolated != Some(to) {
            self.copy_between_nodes(from, to);
            if from >= REPLICAS {
                (self.nodes[from].copy, self.oracles[from]) = Default::default();
            }
        }
    }

    /// Runs one round of actor retirement on the first replica.
    fn run_retirement_round(&mut self) {
        // Usually let the replicas converge first, because they would otherwise rarely agree.
        if self.rng.below(4) > 0 {
            (0..NODES).chain(0..REPLICAS).for_each(|node| self.hand_off(node));
        }
        self.nodes[0].copy.mark_for_retirement();
        let Some(digest) = self.nodes[0].copy.retirement_digest() else { return };
        let (replicas, fallbacks) = self.nodes.split_at(REPLICAS);
        let is_agreed = (self.bug == Some(Bug::IgnoresReplicas)
            || replicas.iter().all(|node| node.copy.retirement_digest() == Some(digest)))
            && (self.bug == Some(Bug::IgnoresHints)
                || fallbacks.iter().all(|node| node.copy.clock().is_empty()));
        let since_ms =
            self.confirmed.filter(|(it, _)| *it == digest).map_or(self.now_ms, |it| it.1);
        self.confirmed = is_agreed.then_some((digest, since_ms));
        if is_agreed && (self.now_ms >= since_ms + GRACE_MS || self.bug == Some(Bug::NoGracePeriod))
        {
            assert!(self.nodes[0].copy.complete_retirement(digest));
            self.retirements += 1;
        }
    }

    fn check_against_oracle(&self, node: usize) -> Result<(), String> {
        if !self.has_oracle() {
            return Ok(());
        }
        let (oracle, visible) = (&self.oracles[node], self.visible_writes(&self.nodes[node].copy));
        let is_live = |write: &&usize| {
            !self.replaced.contains(write) && oracle.lasts_until[write] > self.now_ms + STEP_MS
        };
        if let Some(write) = oracle.received.iter().filter(is_live).find(|it| !visible.contains(it))
        {
            return Err(format!("node {node} lost write {write} at {} ms", self.now_ms));
        }
        if let Some(write) = visible.intersection(&oracle.replaced).next() {
            return Err(format!("node {node} resurrected write {write} at {} ms", self.now_ms));
        }
        match visible.difference(&oracle.received).next() {
            Some(write) => {
                Err(format!("node {node} returns write {write}, which it did not receive"))
            }
            None => Ok(()),
        }
    }

    /// Checks that merging is commutative, associative and idempotent, using three objects from the
    /// current simulation state.
    fn check_merge_laws(&mut self) -> Result<(), String> {
        let count = NODES + self.network.len();
        let [a, b, c] = [(); 3].map(|()| self.rng.below(count)).map(|index| match index {
            ..NODES => &self.nodes[index].copy,
            _ => &self.network[index - NODES].object,
        });
        let join = |a: &Object, b: &Object| {
            let mut joined = a.clone().with_local_actor(None);
            let has_changed = joined.merge(b);
            assert_eq!(has_changed, !joined.agrees_with(a));
            assert_eq!(joined.encode().len(), joined.encoded_len());
            joined
        };
        let ab = join(a, b);
        let laws = [
            ("commutative", ab == join(b, a)),
            ("associative", join(&ab, c) == join(a, &join(b, c))),
            ("idempotent", join(&ab, &ab) == ab && join(&ab, a) == ab),
        ];
        match laws.iter().find(|(_, holds)| !holds) {
            Some((law, _)) if self.bug.is_none() => {
                Err(format!("merge is not {law}:\n{a:?}\n{b:?}\n{c:?}"))
            }
            _ => Ok(()),
        }
    }

    fn heal(&mut self) -> Result<(), String> {
        self.isolated = None;
        while !self.network.is_empty() {
            self.deliver();
        }
        (REPLICAS..NODES).for_each(|node| self.hand_off(node));
        for _ in 0..8 {
            (1..REPLICAS).for_each(|node| self.copy_between_nodes(node, 0));
            (1..REPLICAS).for_each(|node| self.copy_between_nodes(0, node));
            self.check_against_oracle(0)?;
            let copy = &self.nodes[0].copy;
            if !self.nodes[..REPLICAS].iter().all(|node| node.copy.encode() == copy.encode()) {
                return Err("the replicas did not converge".into());
            }
            self.now_ms += GRACE_MS;
            self.run_retirement_round();
        }
        let copy = &self.nodes[0].copy;
        let entries = copy.clock().len().max(copy.metadata().shard_count());
        match entries <= RETIREMENT_THRESHOLD + copy.siblings().len() {
            true => Ok(()),
            false => Err(format!("{entries} entries remain: {copy:?}")),
        }
    }
}

/// Returns the seeds to run. Set `KVD_SIM_SEEDS` for a longer run.
fn select_seeds() -> std::ops::Range<u64> {
    0..std::env::var("KVD_SIM_SEEDS").map_or(by_tier(2, 20), |count| count.parse().unwrap())
}

#[test]
fn nothing_is_lost_or_resurrected_and_the_merge_laws_hold() {
    use Workload::{Counter, LargeSessions, LwwSessions, Mixed, Sessions, Siblings, Windows};
    for workload in [Siblings, Sessions, LargeSessions, LwwSessions, Counter, Windows, Mixed] {
        let mut retirements = 0;
        for seed in select_seeds() {
            let mut simulation = Simulation::new(seed, workload, None);
            simulation.run().unwrap_or_else(|reason| panic!("{workload:?}, seed {seed}: {reason}"));
            retirements += simulation.retirements;
        }
        println!("{workload:?}: {retirements} retirements");
        assert!(workload == LwwSessions || retirements >= select_seeds().end, "{workload:?}");
    }
}

#[test]
fn violating_any_safety_rule_is_detected() {
    // Each search starts at a seed that is known to expose the bug.
    for (bug, workload, first) in [
        (Bug::IgnoresReplicas, Workload::Siblings, 6),
        (Bug::IgnoresReplicas, Workload::Counter, 6),
        (Bug::IgnoresHints, Workload::Siblings, 50),
        (Bug::IgnoresHints, Workload::Counter, 50),
        (Bug::NoGracePeriod, Workload::Siblings, 0),
        (Bug::NoGracePeriod, Workload::Counter, 0),
        (Bug::TrustsOwnExpiry, Workload::Sessions, 55),
    ] {
        let fails = |seed| Simulation::new(seed, workload, Some(bug)).run().is_err();
        assert!((first..first + 200).any(fails), "{bug:?} was not detected in {workload:?}");
    }
}
