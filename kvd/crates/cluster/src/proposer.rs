//! The Paxos proposer: drives [`kvd_core::paxos`] over the local store and the peers. Client requests,
//! lease expiry and anti-entropy all use it.

use crate::membership::exchange::catch_up;
use crate::node::key_locks::{Last, Turn};
use crate::node::lane::{CallError, Lane};
use crate::node::peer::Peer;
use crate::node::{Cluster, Known, Node};
use crate::replica::acceptor::{Promises, Told, ask, encoded};
use crate::replica::selection::{hedge_after, rank};
use crate::replica::{is_of_layout, merge_here, merge_on};
use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt};
use kvd_core::id::{RequestId, Uid};
use kvd_core::key::Key;
use kvd_core::membership::feature::Feature;
use kvd_core::paxos::change::{
    self, Applied, Change, Condition, Done, Effect, Proposer, Sent, What,
};
use kvd_core::paxos::round::{Round, Stand};
use kvd_core::paxos::{Ask, Ballot, Refused, Register};
use kvd_core::placement::preference::{self, Parties};
use kvd_core::version::object::Record;
use kvd_core::version::vector::Dot;
use kvd_net::errors::{self, Failure, Unmet};
use kvd_runtime::clock;
use kvd_storage::record::value_checksum;
use proto::v1::{DecideAnswer, DecideCall, Outcome, ReplicaAnswer, answer, replica_answer};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Maximum backoff before retrying a round that another proposer preempted.
const PAUSE_MAX: Duration = Duration::from_millis(200);

/// Maximum size of a decided value that is cached for the key's next request.
const KEPT_BYTES_MAX: usize = 4 * 1024;

/// The result of a successful Paxos round.
pub struct Decided {
    pub register: Register,
    pub done: Done,
    /// The replicas that are known to store the decided state.
    pub holders: Vec<Uid>,
    /// The replicas that may lack the decided state because they were not asked to accept it.
    behind: Vec<Uid>,
}

/// The number of replicas that must take part in a round.
#[derive(Clone, Copy)]
pub enum Wanted {
    /// A majority of the key's replicas.
    Majority,
    /// At least this many replicas, which is more than a majority.
    AtLeast(u8),
    /// All replicas that respond, so that the round also repairs any that are behind.
    All,
}

impl Wanted {
    /// Returns the quorum size, if the request raises it above a majority.
    pub fn quorum(self) -> Option<u8> {
        match self {
            Self::AtLeast(replicas) => Some(replicas),
            Self::Majority | Self::All => None,
        }
    }
}

/// Applies `change` to a key by consensus, running Paxos rounds until one succeeds or the deadline
/// expires.
pub async fn decide(
    node: &Arc<Node>,
    turn: &mut Turn<'_>,
    key: &Key,
    change: Change,
    wanted: Wanted,
    (started, until): (Instant, Instant),
) -> Result<Decided, Failure> {
    let (mut above, mut pause) = (Ballot::default(), Duration::from_millis(1));
    let mut sent = None;
    loop {
        let cluster = node.cluster()?;
        let (keyspace, token) = (key.keyspace(), key.token());
        let parties = preference::parties(&cluster.history, keyspace, token, wanted.quorum());
        let parties = parties.ok_or_else(errors::layout_stale)?;
        let known = Known { newest: cluster.layout.id(), sets: parties.sets.clone().into() };
        let last = turn.take().filter(|last| last.key == *key && last.known == known);
        // A client's retry needs fresh promises, because they report collected tombstones.
        let is_retry = change.attempt == change::Attempt::Retry;
        let last = last.filter(|_| matches!(wanted, Wanted::Majority) && !is_retry);
        let is_after_another = last.is_some();
        let (ballot, round, promises) = match last {
            Some(last) => {
                let takers: Vec<Uid> = last.promises.keys().copied().collect();
                let round = Round::after(parties.write.clone(), &takers, &last.decided);
                (last.next, round, last.promises.clone())
            }
            None => {
                let ballot = Ballot::above(above, clock::now_ms(), clock::random_u64());
                (ballot, Round::new(parties.write.clone()), Promises::new())
            }
        };
        let mut attempt = Attempt {
            node,
            key,
            cluster: &cluster,
            known: &known,
            parties: &parties,
            ballot,
            next: ballot,
            collected: 0,
            round,
            promises,
            failed: BTreeMap::new(),
            stale: None,
            until,
        };
        if let Some(decided) = attempt.run(&change, wanted, &mut sent).await {
            **turn = attempt.last(&decided).map(Box::new);
            attempt.tell(&decided);
            return Ok(decided);
        }
        above = attempt.round.above().max(ballot);
        if is_after_another && attempt.stale.is_none() && clock::now() < until {
            continue; // the fast path failed; retry immediately with a prepare phase
        }
        let is_late = clock::now() + pause >= until;
        match attempt.stale {
            Some(with) if !is_late => catch_up(node, &cluster, Some(with)).await,
            _ if is_late || attempt.is_hopeless() => {
                return Err(attempt.unmet(&change, wanted, sent.is_some(), started));
            }
            _ => {}
        }
        let chance = clock::random_u64() % (pause.as_micros() as u64).max(1);
        tokio::time::sleep(pause / 2 + Duration::from_micros(chance)).await;
        pause = (2 * pause).min(PAUSE_MAX);
    }
}

/// Waits for the key's lock, which serializes this node's proposals for the key.
pub async fn turn<'a>(node: &'a Node, key: &Key, until: Instant) -> Result<Turn<'a>, Failure> {
    let turn = tokio::time::timeout_at(until.into(), node.turns.of(key.token())).await;
    turn.map_err(|_| errors::overloaded("too many requests are queued for this key"))
}

/// Determines a key's decided state and returns it to a peer that found the replicas divergent.
pub async fn settle(
    node: &Arc<Node>,
    ask: DecideCall,
    patience: Duration,
) -> Result<answer::Body, Failure> {
    let key = crate::node::wire::key_from_peer(ask.keyspace, ask.key)?;
    let started = clock::now();
    let until = started + patience;
    let mut turn = turn(node, &key, until).await?;
    let decided =
        decide(node, &mut turn, &key, Change::read(), Wanted::Majority, (started, until)).await?;
    let object = encoded(&decided.register);
    Ok(answer::Body::Decide(DecideAnswer { object, ..DecideAnswer::default() }))
}

/// Brings all responsive replicas of a key to the same decided state.
///
/// # Errors
/// Returns an error if the key's lock or a quorum is not obtained in time.
pub async fn level(node: &Arc<Node>, key: &Key, until: Instant) -> Result<(), Failure> {
    let started = clock::now();
    let mut turn = turn(node, key, until).await?;
    decide(node, &mut turn, key, Change::read(), Wanted::All, (started, until)).await.map(drop)
}

/// Deletes an expired value, if it still has the lease that the version `origin` started.
///
/// # Errors
/// Returns an error if the round did not complete, in which case the value may or may not have been
/// deleted.
pub async fn end(node: &Arc<Node>, key: &Key, origin: Dot, until: Instant) -> Result<(), Failure> {
    let started = clock::now();
    let request = RequestId(clock::random_u128());
    let checksum = value_checksum(key.bytes(), None);
    let nothing = Record { value: None, request, checksum, rank: None, ends_ms: None };
    let condition = Condition::Leased(origin);
    let change =
        Change { request, attempt: change::Attempt::First, condition, what: What::Expire(nothing) };
    let mut turn = turn(node, key, until).await?;
    decide(node, &mut turn, key, change, Wanted::Majority, (started, until)).await.map(drop)
}

/// The state of one Paxos round.
struct Attempt<'a> {
    node: &'a Arc<Node>,
    key: &'a Key,
    cluster: &'a Arc<Cluster>,
    known: &'a Known,
    parties: &'a Parties,
    ballot: Ballot,
    /// The ballot that replicas promise for the next round when they accept this one.
    next: Ballot,
    /// See [`Proposer::collected`].
    collected: u64,
    round: Round,
    promises: Promises,
    failed: BTreeMap<Uid, String>,
    /// A replica that knows a newer layout.
    stale: Option<Uid>,
    until: Instant,
}

type Answered = (Uid, Result<Result<Told, Refused>, CallError>);

impl Attempt<'_> {
    /// Runs the round and returns the decision, if it reached one. Sets `sent` before it proposes a new
    /// value, because another proposer may complete that proposal even if this round fails.
    async fn run(
        &mut self,
        change: &Change,
        wanted: Wanted,
        sent: &mut Option<Sent>,
    ) -> Option<Decided> {
        let all = matches!(wanted, Wanted::All);
        let was_promised = !self.promises.is_empty();
        if !was_promised {
            let mut homes = self.parties.homes.clone();
            homes.sort_by_cached_key(|uid| rank(self.node, self.cluster, *uid, Peer::write_us));
            if !self.ask_all(homes, Ask::Promise(self.ballot), all).await {
                return None;
            }
        }
        let (there, is_decided) = self.round.there();
        let proposer = Proposer {
            ballot: self.ballot,
            now_ms: clock::now_ms(),
            keeps_history: self.node.has_feature(Feature::RequestHistory),
            keeps_ttl_origin: self.node.has_feature(Feature::CounterTtl),
            expired: there.lease().and_then(|_| self.node.leases.expired_origin(self.key)),
            collected: self.collected,
            sent: *sent,
        };
        let checksum = |value: &[u8]| value_checksum(self.key.bytes(), Some(value));
        let Applied { register, done, effect } = change.apply_after(&proposer, &there, checksum);
        match effect {
            // Only fresh promises show whether another proposer has changed the register.
            Effect::None if was_promised => return None,
            Effect::None if is_decided && !all || there.is_blank() => {
                let has = |uid: &Uid| self.round.has_taken(*uid, there.taken());
                let holders: Vec<Uid> = self.promises.keys().copied().filter(has).collect();
                let behind = self.homes_without(&holders);
                return Some(Decided { register: there, done, holders, behind });
            }
            Effect::None | Effect::History => {}
            Effect::Value => *sent = Some(Sent { after: there.last_request() }),
        }
        let promisers = self.round.propose();
        let behind = self.homes_without(&promisers);
        // The next ballot must also exceed the new version, so that revisions increase whichever
        // release writes next.
        let newest = Ballot { time: register.newest_time(), ..self.ballot };
        self.next = Ballot::above(newest, proposer.now_ms, clock::random_u64());
        let take = Ask::Take { ballot: self.ballot, register: register.clone(), next: self.next };
        if !self.ask_all(promisers, take, all).await {
            return None;
        }
        let holders = self.round.takers().iter().copied().collect();
        Some(Decided { register, done, holders, behind })
    }

    fn homes_without(&self, these: &[Uid]) -> Vec<Uid> {
        self.parties.homes.iter().copied().filter(|uid| !these.contains(uid)).collect()
    }

    /// Sends the decision in the background to the replicas that did not take part, so that later
    /// gets find all replicas in agreement. Unreachable replicas are left to anti-entropy.
    fn tell(&self, decided: &Decided) {
        let is_up = |uid: &Uid| {
            *uid == self.node.uid || self.cluster.peers.get(uid).is_some_and(|it| it.is_usable())
        };
        let behind: Vec<Uid> = decided.behind.iter().copied().filter(is_up).collect();
        if behind.is_empty() || decided.register.is_blank() {
            return;
        }
        let (node, cluster) = (Arc::clone(self.node), Arc::clone(self.cluster));
        let (key, object, until) =
            (self.key.clone(), decided.register.object().clone(), self.until);
        self.node.spawn_here(async move {
            let encoded: Bytes = object.encode().into();
            for on in behind {
                // Anti-entropy also repairs a replica for which this fails.
                let _ = match on == node.uid {
                    true => merge_here(&node, &key, object.clone()).await.is_ok(),
                    false => {
                        let lane = (Lane::Requests, on);
                        merge_on(&cluster, lane, &key, encoded.clone(), None, until).await.is_ok()
                    }
                };
            }
        });
    }

    /// Returns how many replicas receive the prepare initially. This is only a quorum, because each
    /// promise costs a disk write, except during a layout transition, when it is all of them.
    fn asked_first(&self, whom: &[Uid]) -> usize {
        match &self.parties.write[..] {
            [set] => usize::from(set.needed).min(whom.len()),
            _ => whom.len(),
        }
    }

    /// Sends a prepare or accept to `targets` and waits for a quorum, or for every response if
    /// `all` is set. Returns whether the quorum was reached.
    async fn ask_all(&mut self, mut whom: Vec<Uid>, what: Ask, all: bool) -> bool {
        let (is_take, promises) = match &what {
            Ask::Take { .. } => (true, self.promises.clone()),
            Ask::Promise(_) => (false, Promises::new()),
        };
        let (node, cluster, known) = (self.node, self.cluster, self.known);
        let (key, until) = (self.key, self.until);
        let asking = |on: Uid| {
            let (of, cluster, known) = (Arc::clone(node), Arc::clone(cluster), known.clone());
            let (key, what, promises) = (key.clone(), what.clone(), promises.clone());
            // Run the call to completion even if the proposer stops waiting, so that a slow replica
            // still receives it.
            let asked = async move {
                let known = (&*cluster, &known);
                ask(&of, known, on, &key, (what, &promises), until).await
            };
            let asked = node.run(kvd_runtime::panics::contain(Box::pin(asked)));
            async move {
                let lost = || Err(CallError::Lost("did not complete the call: the task was aborted".into()));
                (on, asked.await.ok().and_then(Result::ok).unwrap_or_else(lost))
            }
        };
        let first = if all || is_take { whom.len() } else { self.asked_first(&whom) };
        let mut later = whom.split_off(first);
        let mut answers: FuturesUnordered<_> = whom.into_iter().map(asking).collect();
        let hedge = hedge_after(cluster, &self.parties.homes, Peer::write_us);
        let hedge = tokio::time::sleep(hedge);
        tokio::pin!(hedge);
        let mut stand = Stand::Open;
        while stand == Stand::Open || (all && stand == Stand::Met) {
            tokio::select! {
                biased;
                answered = answers.next() => {
                    let Some(answered) = answered else { break };
                    if !matches!(answered, (_, Ok(Ok(_)))) {
                        answers.extend(later.drain(..).map(asking));
                    }
                    stand = self.hear(answered, is_take);
                }
                () = &mut hedge, if !later.is_empty() => {
                    answers.extend(later.drain(..).map(asking));
                }
                () = tokio::time::sleep_until(until.into()) => break,
            }
        }
        stand == Stand::Met
    }

    /// Returns the state that lets the key's next request skip the prepare phase.
    fn last(&self, decided: &Decided) -> Option<Last> {
        let takers = self.round.takers();
        let is_short = decided.register.object().encoded_len() <= KEPT_BYTES_MAX;
        let promises = self.promises.iter().filter(|(uid, _)| takers.contains(uid));
        (is_short && !takers.is_empty()).then(|| Last {
            key: self.key.clone(),
            decided: decided.register.clone(),
            next: self.next,
            promises: promises.map(|(uid, starts)| (*uid, *starts)).collect(),
            known: self.known.clone(),
        })
    }

    fn hear(&mut self, (from, answer): Answered, is_take: bool) -> Stand {
        match answer {
            Ok(Ok(_)) if is_take => self.round.take(from),
            Ok(Ok(Told { register, starts, collected })) => {
                self.collected = self.collected.max(collected);
                self.promises.insert(from, starts);
                self.round.promise(from, register)
            }
            Ok(Err(refused)) => self.round.fail(from, Some(refused)),
            Err(error) => {
                if is_of_layout(&error) {
                    self.stale = Some(from);
                }
                self.failed.insert(from, error.text());
                self.round.fail(from, None)
            }
        }
    }

    /// Returns whether so many replicas have failed that another round cannot reach a quorum.
    fn is_hopeless(&self) -> bool {
        let there = |uid: &&Uid| !self.failed.contains_key(uid);
        let few = |set: &kvd_core::placement::preference::WriteSet| {
            set.members.iter().filter(there).count() < usize::from(set.needed)
        };
        self.stale.is_none() && self.parties.write.iter().any(few)
    }

    fn unmet(&self, change: &Change, wanted: Wanted, was_sent: bool, started: Instant) -> Failure {
        use replica_answer::Verdict;
        let replica = |uid: &Uid| {
            let error = self.failed.get(uid).cloned().unwrap_or_default();
            let verdict = match () {
                () if !error.is_empty() => Verdict::Failed,
                () if self.promises.contains_key(uid) => Verdict::Match,
                () => Verdict::Pending,
            };
            let node = self.cluster.name_of(*uid);
            ReplicaAnswer { node, verdict: verdict.into(), error, ..ReplicaAnswer::default() }
        };
        let (verb, outcome) = match (change.is_read(), was_sent) {
            (true, _) => ("get", None),
            (false, true) => ("write", Some(Outcome::Unknown)),
            (false, false) => ("write", Some(Outcome::NotApplied)),
        };
        let quorum = match wanted {
            Wanted::AtLeast(_) if change.is_read() => "R",
            Wanted::AtLeast(_) => "W",
            Wanted::Majority | Wanted::All => "a majority",
        };
        errors::quorum_unmet(Unmet {
            verb,
            key: self.key.bytes(),
            quorum: (quorum, self.parties.write[0].needed),
            acks: self.cluster.names_of(self.promises.keys()),
            replicas: self.parties.homes.iter().map(replica).collect(),
            waited_ms: started.elapsed().as_millis(),
            outcome,
        })
    }
}
