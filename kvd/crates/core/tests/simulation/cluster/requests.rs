//! Strict puts and gets, modelled on `kvd/crates/coordinator`.

use super::*;
use kvd_core::id::RequestId;
use kvd_core::placement::history::{Config, Coverage};
use kvd_core::placement::preference::WriteSet;
use kvd_core::placement::preference::{self, Parties};
use kvd_core::quorum::read::{Read, ReadStep};
use kvd_core::quorum::route::{self, Coordinator, Rank, Writer};
use kvd_core::quorum::write::{Write, WriteSpec, WriteStep};
use kvd_core::small_map::SmallSet;
use kvd_core::version::hlc::Counter;
use kvd_core::version::object::{Object, Record};
use kvd_core::version::vector::{Actor, Clock, Dot};

/// The maximum number of attempts per request.
const TRIES_MAX: u8 = 6;

/// An in-flight put or get.
pub(super) struct Op {
    pub(super) at: usize,
    key: usize,
    tries: u8,
    /// The coordinator's layout history when the attempt started.
    known: Arc<History>,
    /// The origin layouts of the replica sets that the request uses.
    sets: Arc<[LayoutId]>,
    work: Work,
}

enum Work {
    Put { copy: Held, w: Option<u8>, write: Write },
    Get { must: Held, r: Option<u8>, under: LayoutId, is_kept: bool, read: Box<Read> },
}

/// The next action for a put or get after its state machine has processed an event.
enum Next {
    Waits,
    Answers,
    Fails,
    /// Restarts the request, after exchanging layouts with the given node, if any.
    Anew(Option<usize>),
}

impl Sim {
    /// Returns the replica sets for a get, or for a put with write quorum `w`, with any injected
    /// bug applied.
    pub(super) fn parties(&self, history: &History, key: usize, w: Option<u8>) -> Option<Parties> {
        let token = self.keys[key];
        let mut parties = preference::parties(history, self.keyspace, token, w)?;
        let configs = history.configs(self.keyspace, token);
        match self.bug {
            Some(Bug::ReadBeforeSync) => {
                let newest = configs.last().expect("the keyspace should have a config");
                parties.under = newest.origin;
                parties.read = newest.readable().collect();
                parties.lacking.clear();
                parties.r = newest.r;
            }
            Some(Bug::WriteOnlyNew) => {
                let newest = configs.last().expect("the keyspace should have a config");
                parties.write.sort_by_key(|set| set.members != newest.members);
                parties.write.truncate(1);
            }
            Some(Bug::NoClose) => {
                let flipped = |config: &Config| {
                    configs.iter().any(|it| it.flipped && config.is_below(it, &configs))
                };
                let of_old = |set: &WriteSet| {
                    configs.iter().any(|it| it.members == set.members && flipped(it))
                };
                let read = parties.write[0].clone();
                parties.write.retain(|set| *set == read || !of_old(set));
            }
            _ => {}
        }
        Some(parties)
    }

    /// Returns a random per-request R or W, or `None` to use the keyspace's default.
    fn some_quorum(&mut self, known: &History) -> Option<u8> {
        let keyspace = known.head().keyspace_by_id(self.keyspace).expect("the keyspace should never be dropped");
        let own = 1 + self.rng.below(keyspace.n.into()) as u8;
        // Override the quorum less often in runs where such writes may be missed.
        let one_in = if self.takes_for_dead { 8 } else { 2 };
        self.rng.one_in(one_in).then_some(own)
    }

    /// Returns whether a get with read quorum `r` on this config is guaranteed to see a write,
    /// which requires R + W > N for the W that acknowledged it.
    fn is_promised(&self, write: usize, r: Option<u8>, config: &Config) -> bool {
        let asked = self.asked[write];
        if asked.is_some() && self.has_missed {
            return false;
        }
        // A write with a reduced W may have been lost together with a replica.
        let n = if asked.is_some() { config.members.len() as u8 } else { config.n() };
        r.unwrap_or(config.r) + asked.unwrap_or(config.w) > n
    }

    // === Puts ===

    pub(super) fn begin_put(&mut self) {
        let (acting, key) = (self.acting(), self.rng.below(KEYS));
        if self.is_linearizable() {
            let at = self.rng.pick(&acting);
            return at.into_iter().for_each(|at| self.write_register(at, key));
        }
        if self.asked.len() == WRITES_MAX {
            return;
        }
        let Some(at) = self.rng.pick(&acting).and_then(|at| self.coordinator(at, key)) else {
            return;
        };
        let known = Arc::clone(&self.nodes[at].history);
        let w = self.some_quorum(&known);
        let Some(parties) = self.parties(&known, key, w).filter(|it| it.homes.contains(&uid(at)))
        else {
            return;
        };
        let copy = 1 << self.asked.len();
        let spec = self.write_spec(at, key, &known, &parties);
        let Ok((write, steps)) = Write::start(spec) else { return };
        self.asked.push(w);
        let id = self.id();
        self.note(|_| {
            format!("n{at} puts k{key} {copy:b} with {w:?}, op {id}: {:?}", parties.write)
        });
        self.nodes[at].copies[key] |= copy;
        let (tries, sets, work) = (1, parties.sets.into(), Work::Put { copy, w, write });
        self.ops.insert(id, Op { at, key, tries, known, sets, work });
        self.send(at, at, Body::Stored { op: id, is_stale: false });
        self.take_write(id, steps);
    }

    /// Returns the coordinator of a put that `at` receives: either `at` itself or the replica that
    /// it forwards to.
    fn coordinator(&mut self, at: usize, key: usize) -> Option<usize> {
        let ranks = self.ranks();
        let coordinates = |at: usize, parties: &Parties, is_forwarded| {
            let (me, mode, has_vote) = (uid(at), Mode::Strict, true);
            let (is_blind, is_leaving) = (false, false);
            let writer = Writer { me, parties, mode, is_blind, is_forwarded, has_vote, is_leaving };
            let order = writer.order(|uid| ranks[node_of(uid)]);
            (writer.coordinator(|uid| self.reaches(at, node_of(uid))), order)
        };
        let parties = |at: usize| self.parties(&self.nodes[at].history, key, None);
        match coordinates(at, &parties(at)?, false) {
            (Coordinator::Here, _) => Some(at),
            (Coordinator::Elsewhere, _) => None,
            // The target of the forwarded put decides based on its own layout history.
            (Coordinator::Replica, order) => order.into_iter().map(node_of).find(|to| {
                let theirs = parties(*to);
                self.reaches(at, *to)
                    && theirs.is_some_and(|it| coordinates(*to, &it, true).0 == Coordinator::Here)
            }),
        }
    }

    /// Returns a random latency rank for each node.
    fn ranks(&mut self) -> Vec<Rank> {
        (0..NODES).map(|_| Rank::up(1000 << self.rng.below(16))).collect()
    }

    fn write_spec(
        &mut self,
        at: usize,
        key: usize,
        known: &History,
        parties: &Parties,
    ) -> WriteSpec {
        let is_sloppy = self.bug == Some(Bug::SloppyCounted);
        // The coordinator usually knows which nodes are unreachable.
        let believes = is_sloppy || !self.rng.one_in(4);
        let takes = |uid: Uid| !believes || self.reaches(at, node_of(uid));
        let mode = if is_sloppy { Mode::Sloppy } else { Mode::Strict };
        let place = (&**known.head(), self.keyspace, self.keys[key]);
        route::write_spec(place, (uid(at), parties, mode), takes)
    }

    fn take_write(&mut self, id: u64, steps: Vec<WriteStep>) {
        let Some(op) = self.ops.get(&id) else { return };
        let (at, key) = (op.at, op.key);
        let known = (op.known.head().id(), Arc::clone(&op.sets));
        let Work::Put { copy, w, .. } = op.work else { return };
        let mut next = Next::Waits;
        for step in steps {
            match step {
                // Often skip replication for W=1, so that the write exists on only one replica.
                WriteStep::Send(_) if w == Some(1) && !self.healed && self.rng.one_in(2) => {}
                WriteStep::Send(to) => {
                    self.send(
                        at,
                        node_of(to),
                        Body::Store { op: id, key, copy, known: known.clone() },
                    );
                }
                WriteStep::SendHinted { to, .. } => {
                    self.send(at, node_of(to), Body::Hint { op: id, key, copy });
                }
                WriteStep::KeepHint(_) => {}
                WriteStep::Answer if self.covers(at, key, &known) == Coverage::Known => {
                    next = Next::Answers;
                }
                WriteStep::Answer => next = Next::Anew(None),
                WriteStep::Fail => next = Next::Fails,
            }
        }
        match next {
            Next::Waits => {}
            Next::Answers => {
                self.note(|_| format!("op {id} is acknowledged"));
                self.acked[key] |= copy;
                self.counts.acked += 1;
                self.ops.remove(&id);
            }
            Next::Fails => drop(self.ops.remove(&id)),
            Next::Anew(with) => self.put_anew(id, with),
        }
    }

    /// Restarts a write with the latest layouts. The coordinator's own copy is already stored.
    fn put_anew(&mut self, id: u64, with: Option<usize>) {
        let Some(mut op) = self.ops.remove(&id) else { return };
        let Work::Put { copy, w, .. } = op.work else { return };
        let (at, key) = (op.at, op.key);
        op.tries += 1;
        if op.tries > TRIES_MAX {
            return;
        }
        if let Some(with) = with {
            self.exchange(at, with);
        }
        op.known = Arc::clone(&self.nodes[at].history);
        let Some(parties) = self.parties(&op.known, key, w) else { return };
        let spec = self.write_spec(at, key, &op.known, &parties);
        let Ok((write, steps)) = Write::start(spec) else { return };
        (op.sets, op.work) = (parties.sets.clone().into(), Work::Put { copy, w, write });
        let anew = self.id();
        self.note(|_| format!("op {id} restarts as op {anew}: {:?}", parties.write));
        self.ops.insert(anew, op);
        self.send(at, at, Body::Stored { op: anew, is_stale: false });
        self.take_write(anew, steps);
    }

    /// Handles the response to a put's or a read repair's store request.
    pub(super) fn stored(&mut self, id: u64, from: usize, is_stale: bool) {
        let Some(op) = self.ops.get_mut(&id) else { return };
        match &mut op.work {
            Work::Put { .. } if is_stale => self.put_anew(id, Some(from)),
            Work::Put { write, .. } => {
                let steps = write.ack(uid(from));
                self.take_write(id, steps);
            }
            Work::Get { .. } if is_stale => self.get_anew(id, from),
            Work::Get { read, .. } => {
                let steps = read.repair_ended(uid(from), true);
                self.take_read(id, steps);
            }
        }
    }

    // === Gets ===

    pub(super) fn begin_get(&mut self) {
        let (acting, key) = (self.acting(), self.rng.below(KEYS));
        if let Some(at) = self.rng.pick(&acting) {
            self.begin_get_at(at, key);
        }
    }

    pub(super) fn begin_get_at(&mut self, at: usize, key: usize) {
        if self.is_linearizable() {
            return self.read_register(at, key);
        }
        let r = self.some_quorum(&Arc::clone(&self.nodes[at].history));
        self.set_out_get(at, key, (self.acked[key] | self.seen[key], r), 1);
    }

    fn set_out_get(&mut self, at: usize, key: usize, (must, r): (Held, Option<u8>), tries: u8) {
        let known = Arc::clone(&self.nodes[at].history);
        let Some(parties) = self.parties(&known, key, None) else { return };
        let ranks = self.ranks();
        let spec = route::read_spec(
            (known.head(), self.keyspace, self.keys[key]),
            (parties.homes.len() as u8, r),
            (&parties, Mode::Strict),
            |uid| ranks[node_of(uid)],
            |_| true,
        );
        let Ok(spec) = spec else { return };
        let needed = spec.quorum.needed;
        let (under, is_kept) = (parties.under, needed >= parties.w);
        let (read, steps) = Read::start(spec);
        let id = self.id();
        self.note(|_| {
            format!(
                "n{at} gets k{key}, op {id}: {needed} of {:?} and {:?}",
                parties.read, parties.write
            )
        });
        self.ops.insert(
            id,
            Op {
                at,
                key,
                tries,
                known,
                sets: parties.sets.into(),
                work: Work::Get { must, r, under, is_kept, read: Box::new(read) },
            },
        );
        self.take_read(id, steps);
    }

    fn get_anew(&mut self, id: u64, with: usize) {
        let Some(op) = self.ops.remove(&id) else { return };
        let Work::Get { must, r, .. } = op.work else { return };
        if op.tries < TRIES_MAX {
            self.exchange(op.at, with);
            self.set_out_get(op.at, op.key, (must, r), op.tries + 1);
        }
    }

    fn take_read(&mut self, id: u64, steps: Vec<ReadStep>) {
        let Some(op) = self.ops.get(&id) else { return };
        let (at, key) = (op.at, op.key);
        let known = (op.known.head().id(), Arc::clone(&op.sets));
        let Work::Get { under, ref read, .. } = op.work else { return };
        let copy = writes_in(read.joined());
        let mut next = Next::Waits;
        for step in steps {
            match step {
                ReadStep::Ask(on) => self.send(at, node_of(on), Body::Read { op: id, key, under }),
                ReadStep::Repair(on) => {
                    self.send(
                        at,
                        node_of(on),
                        Body::Store { op: id, key, copy, known: known.clone() },
                    );
                }
                ReadStep::Answer if self.covers(at, key, &known) == Coverage::Known => {
                    next = Next::Answers;
                }
                ReadStep::Answer => next = Next::Anew(Some(at)),
                ReadStep::Fail => next = Next::Fails,
            }
        }
        match next {
            Next::Waits => {}
            Next::Answers => self.answer_get(id, copy),
            Next::Fails => drop(self.ops.remove(&id)),
            Next::Anew(_) => self.get_anew(id, at),
        }
    }

    fn answer_get(&mut self, id: u64, copy: Held) {
        let Some(op) = self.ops.remove(&id) else { return };
        let Work::Get { must, r, under, is_kept, .. } = op.work else { return };
        self.note(|_| format!("op {id} returns {copy:b}"));
        self.counts.read += 1;
        let configs = op.known.configs(self.keyspace, self.keys[op.key]);
        self.counts.read_moving += u64::from(configs.len() > 1);
        if is_kept && self.monotonic {
            self.seen[op.key] |= copy;
        }
        let config = configs.iter().find(|config| config.origin == under).expect("the config that was read should exist");
        let missed = (0..self.asked.len())
            .filter(|write| (must & !copy & !self.gone[op.key]) >> write & 1 == 1)
            .filter(|write| self.is_promised(*write, r, config))
            .fold(0, |missed: Held, write| missed | 1 << write);
        if missed != 0 {
            let what = match missed & self.acked[op.key] {
                0 => "which an earlier get returned",
                _ => "which was acknowledged earlier",
            };
            self.fails(Failure::Stale(format!(
                "op {id} at n{} misses {missed:b} of k{}, {what}",
                op.at, op.key
            )));
        }
    }

    pub(super) fn copy_came(&mut self, id: u64, from: usize, copy: Option<Held>) {
        let Some(op) = self.ops.get_mut(&id) else { return };
        let Work::Get { read, .. } = &mut op.work else { return };
        match copy {
            None => self.get_anew(id, from),
            Some(copy) => {
                let steps = read.reply(uid(from), object_of(copy));
                self.take_read(id, steps);
            }
        }
    }

    // === Timeouts ===

    /// Makes a random request time out on one replica, hedge, or give up.
    pub(super) fn lose_patience(&mut self) {
        if self.is_linearizable() {
            return self.lose_patience_with_a_replica();
        }
        let ids: Vec<u64> = self.ops.keys().copied().collect();
        let Some(id) = self.rng.pick(&ids) else { return };
        if self.rng.one_in(4) {
            self.ops.remove(&id);
            return;
        }
        let (hedges, silent) = (self.rng.one_in(2), uid(self.rng.below(NODES)));
        let Some(op) = self.ops.get_mut(&id) else { return };
        match &mut op.work {
            Work::Put { write, .. } => {
                let steps = write.fail(silent);
                self.take_write(id, steps);
            }
            Work::Get { read, .. } => {
                let steps = match () {
                    () if hedges => read.hedge(),
                    () if read.repairing().contains(&silent) => read.repair_ended(silent, false),
                    () => read.fail(silent),
                };
                self.take_read(id, steps);
            }
        }
    }
}

/// Builds an object with these writes as siblings, each from a different actor.
fn object_of(copy: Held) -> Object {
    let writes = (0..WRITES_MAX as u64).filter(|write| copy >> write & 1 == 1);
    let dot = |write| Dot { actor: Actor(write), counter: Counter(1) };
    let record = |write: u64| Record {
        value: None,
        request: RequestId(write.into()),
        checksum: 0,
        rank: None,
        ends_ms: None,
    };
    let upto = writes.clone().map(|write| (Actor(write), Counter(1))).collect();
    Object::from_parts(
        Clock::from_parts(upto, SmallSet::new()),
        writes.map(|write| (dot(write), record(write))),
    )
}

fn writes_in(object: &Object) -> Held {
    object.clock().upto().keys().fold(0, |copy, actor| copy | 1 << actor.0)
}
