//! Coordinates a client get by driving `kvd_core::quorum::read` over the local store and the peers.
//! Any node can coordinate a get.

use super::response::{self, Purpose};
use super::{mark_silent, register, value};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use kvd_cluster::membership::exchange::catch_up;
use kvd_cluster::node::lane::{CallError, Lane};
use kvd_cluster::node::peer::Peer;
use kvd_cluster::node::{Cluster, Known, Node, deadline};
use kvd_cluster::replica::corrupt::read_healed;
use kvd_cluster::replica::selection::rank;
use kvd_cluster::replica::{
    Confirmed, ReplicaCopy, confirm, is_of_layout, merge_here, read_hints, write_on,
};
use kvd_core::id::{LayoutId, Uid};
use kvd_core::key::Key;
use kvd_core::placement::history::Coverage;
use kvd_core::placement::layout::Mode;
use kvd_core::placement::preference;
use kvd_core::quorum::read::{NoVote, Read, ReadStep};
use kvd_core::quorum::route;
use kvd_core::quorum::sizes::Quorum;
use kvd_core::quorum::value_source::{Outlined, Sources};
use kvd_core::small_map::SmallMap;
use kvd_core::version::object::{Object, ReadCoverage, Record, ReplicaRead, Scope};
use kvd_net::errors::{self, Failure, Unmet};
use kvd_runtime::clock;
use kvd_storage::record;
use proto::v1::{self, GetReply, GetRequest, ReplicaAnswer, Sibling, replica_answer};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Delay before a get is retried when the layout has not changed.
const LAYOUT_PAUSE: Duration = Duration::from_millis(10);

/// Returns all live values of a key. `started` is the time at which the request arrived.
pub async fn get(
    node: &Arc<Node>,
    request: GetRequest,
    started: Instant,
) -> Result<GetReply, Failure> {
    get_for(Purpose::Show, node, request, started).await
}

/// Performs a get and returns a context that is suitable for `purpose`.
pub(super) async fn get_for(
    purpose: Purpose,
    node: &Arc<Node>,
    request: GetRequest,
    started: Instant,
) -> Result<GetReply, Failure> {
    let outcome = try_to_get(purpose, node, request, started).await.map_err(errors::of_a_read);
    node.stats.gets.add();
    match &outcome {
        Ok(reply) => {
            node.stats.get_latency.add(started.elapsed());
            if reply.siblings.len() > 1 {
                node.stats.siblings_seen.add();
            }
        }
        Err(failure) => node.stats.count_failure(failure),
    }
    outcome
}

async fn try_to_get(
    purpose: Purpose,
    node: &Arc<Node>,
    request: GetRequest,
    started: Instant,
) -> Result<GetReply, Failure> {
    if node.cluster()?.keyspace(&request.keyspace)?.is_linearizable() {
        return Box::pin(register::get(node, request, started)).await;
    }
    let (get, is_met) = look(node, &request, started).await?;
    if !is_met {
        return Err(get.unmet());
    }
    let now_ms = clock::now_ms();
    let visible = response::visible(&get.key, get.read.joined(), now_ms);
    let live = visible.iter().map(|it| it.record.clone());
    let values = match request.without_values {
        true => Ok(live.map(|_| Bytes::new()).collect()),
        false => value::show(&get.key, live.collect(), get.deadline).await,
    };
    let explain = request.explain || node.intake.slow.is_slow(started);
    let reply = values.map(|values| {
        let sibling =
            |(it, value)| response::sibling((node, &get.cluster.sealer), &get.key, it, value);
        get.reply(visible.iter().zip(values).map(sibling).collect(), purpose.scope(now_ms), explain)
    });
    get.finish_behind_the_answer();
    reply
}

/// Reads the context for a write that replaces a key's current values. A sloppy write replaces
/// whatever is reachable. Returns `None` if no value was found but too few replicas responded to
/// prove that the key is absent.
pub(super) async fn context_shown(
    node: &Arc<Node>,
    request: &GetRequest,
    mode: Mode,
    started: Instant,
) -> Result<Option<Bytes>, Failure> {
    let (get, is_met) = look(node, request, started).await?;
    if !is_met && mode == Mode::Strict {
        return Err(get.unmet());
    }
    let context = get.context(Scope::Everything);
    get.finish_behind_the_answer();
    Ok((is_met || !context.is_empty()).then_some(context))
}

/// Reads a key for the coordinator of a write. Unless `is_required` is set, it returns the merge of
/// whichever replicas responded. With `durable_on`, it is a strict read that first repairs that
/// many replicas.
pub(super) async fn before_write(
    node: &Arc<Node>,
    request: &GetRequest,
    durable_on: Option<u8>,
    is_required: bool,
) -> Result<ReplicaRead, Failure> {
    let (get, is_met) = look_with(node, request, durable_on, clock::now()).await?;
    if !is_met && is_required {
        return Err(get.unmet());
    }
    let coverage = ReadCoverage::of(get.read.voters(), get.homes.len(), get.w);
    let read = ReplicaRead { merged: get.read.joined().clone(), coverage };
    get.finish_behind_the_answer();
    Ok(read)
}

/// Returns a key's live records in their stored form, and a context that covers all its versions.
pub(super) async fn shown(
    node: &Arc<Node>,
    request: &GetRequest,
    started: Instant,
) -> Result<(Vec<Record>, Bytes), Failure> {
    let (get, is_met) = look(node, request, started).await?;
    if !is_met {
        return Err(get.unmet());
    }
    let live = get.read.joined().live(clock::now_ms()).into_iter();
    let shown = (live.map(|(_, record)| record.clone()).collect(), get.context(Scope::Everything));
    get.finish_behind_the_answer();
    Ok(shown)
}

/// Returns the merged object of a key in its stored form, including tombstones.
pub(super) async fn joined(
    node: &Arc<Node>,
    request: &GetRequest,
    started: Instant,
) -> Result<Object, Failure> {
    let cluster = node.cluster()?;
    let keyspace = cluster.keyspace(&request.keyspace)?;
    if keyspace.is_linearizable() {
        let key = Key::new(keyspace.id(), request.key.clone());
        let key = key.map_err(|error| errors::key(&error))?;
        let until = deadline(started, request.timeout_ms);
        let register = register::decided(node, &cluster, &key, (started, until)).await?;
        return Ok(register.into_object());
    }
    let (get, is_met) = look(node, request, started).await?;
    if !is_met {
        return Err(get.unmet());
    }
    let joined = get.read.joined().clone();
    get.finish_behind_the_answer();
    Ok(joined)
}

/// Reads the replicas of a key. Returns the read's state, and whether it reached R.
async fn look(
    node: &Arc<Node>,
    request: &GetRequest,
    started: Instant,
) -> Result<(Box<Get>, bool), Failure> {
    look_with(node, request, None, started).await
}

async fn look_with(
    node: &Arc<Node>,
    request: &GetRequest,
    durable_on: Option<u8>,
    started: Instant,
) -> Result<(Box<Get>, bool), Failure> {
    let until = deadline(started, request.timeout_ms);
    loop {
        let mut get = Box::new(Get::new(node, request, durable_on, (started, until))?);
        match get.run().await {
            End::Met => return Ok((get, true)),
            // A newly added member will be connected shortly.
            End::Unmet if get.may_wait() => tokio::time::sleep(LAYOUT_PAUSE).await,
            End::Unmet => return Ok((get, false)),
            End::Stale(_) if clock::now() >= until => return Ok((get, false)),
            // The replica set has changed, so fetch the newer layout and restart the get.
            End::Stale(with) => {
                Box::pin(catch_up(node, &get.cluster, Some(with))).await;
                if node.cluster()?.digest == get.cluster.digest {
                    tokio::time::sleep(LAYOUT_PAUSE).await; // another request is exchanging layouts with that replica
                }
            }
        }
    }
}

/// The outcome of one attempt of a get.
enum End {
    Met,
    Unmet,
    /// The given replica reported a layout change.
    Stale(Uid),
}

enum Heard {
    Copy(Uid, Result<ReplicaCopy, CallError>, Duration),
    Outlined(Outlined),
    Repaired(Uid, Result<(), CallError>),
}

struct Get {
    node: Arc<Node>,
    cluster: Arc<Cluster>,
    key: Key,
    /// The layout whose replicas are read.
    under: LayoutId,
    /// The layouts that this attempt is based on.
    known: Known,
    homes: Vec<Uid>,
    quorum: Quorum,
    /// The write quorum of the replicas that are read.
    w: u8,
    /// The number of replicas that must store the merged object before a strict get returns.
    repair_first: Option<u8>,
    read: Read,
    /// The initial steps, which are consumed when the attempt starts.
    first: Vec<ReadStep>,
    /// A replica that knows a newer layout.
    stale: Option<Uid>,
    under_way: FuturesUnordered<BoxFuture<'static, Heard>>,
    sources: Sources,
    /// The latency of each replica's response, and its error if it failed.
    heard: SmallMap<Uid, (Duration, Option<String>)>,
    started: Instant,
    deadline: Instant,
}

impl Get {
    /// Prepares a get under the current layouts.
    fn new(
        node: &Arc<Node>,
        request: &GetRequest,
        durable_on: Option<u8>,
        (started, deadline): (Instant, Instant),
    ) -> Result<Self, Failure> {
        let cluster = node.cluster()?;
        let keyspace = cluster.keyspace(&request.keyspace)?;
        let key = Key::new(keyspace.id(), request.key.clone());
        let key = key.map_err(|error| errors::key(&error))?;
        let quorum = Quorum::new(keyspace.n, "R", request.r, keyspace.r);
        let quorum = quorum.map_err(|error| errors::quorum_invalid(&error))?;
        let parties = preference::parties(&cluster.history, keyspace.id(), key.token(), None);
        let mut parties = parties.ok_or_else(errors::layout_stale)?;
        parties.w = parties.w.max(durable_on.unwrap_or(0));
        let mode = if durable_on.is_some() { Mode::Strict } else { keyspace.mode };
        let spec = route::read_spec(
            (&cluster.layout, keyspace.id(), key.token()),
            (keyspace.n, request.r.map(|_| quorum.needed)),
            (&parties, mode),
            |uid| rank(node, &cluster, uid, Peer::read_us),
            |uid| cluster.is_usable(uid),
        );
        let spec =
            spec.map_err(|few| errors::too_few_readable(key.bytes(), few.there, few.needed))?;
        let (quorum, repair_first) = (spec.quorum, spec.repair_first);
        let (read, first) = Read::start(spec);
        let known = Known { newest: cluster.layout.id(), sets: parties.sets.into() };
        Ok(Self {
            node: Arc::clone(node),
            known,
            cluster,
            key,
            under: parties.under,
            homes: parties.homes,
            quorum,
            w: parties.w,
            repair_first,
            read,
            first,
            stale: None,
            under_way: FuturesUnordered::new(),
            sources: Sources::default(),
            heard: SmallMap::new(),
            started,
            deadline,
        })
    }

    /// Runs the attempt until it reaches its quorum or can no longer do so.
    async fn run(&mut self) -> End {
        let steps = std::mem::take(&mut self.first);
        let mut end = self.take(steps);
        let delay =
            kvd_cluster::replica::selection::hedge_after(&self.cluster, &self.homes, Peer::read_us);
        // One timer for both the hedge and the deadline.
        let deadline = self.deadline;
        let next = || (clock::now() + delay).min(deadline).into();
        let timer = tokio::time::sleep_until(next());
        tokio::pin!(timer);
        loop {
            match end {
                Some(ReadStep::Answer) if self.covers_all() => return End::Met,
                Some(ReadStep::Answer) => return End::Stale(self.node.uid),
                Some(_) => return End::Unmet,
                None => {}
            }
            if let Some(with) = self.stale.take() {
                return End::Stale(with);
            }
            let steps = tokio::select! {
                biased;
                Some(heard) = self.under_way.next() => self.feed(heard),
                () = &mut timer => match clock::now() >= deadline {
                    true => self.read.expire(),
                    false => {
                        timer.as_mut().reset(next());
                        kvd_cluster::replica::selection::take_long(&self.cluster, self.read.waiting());
                        self.ask_for_values(true);
                        self.read.hedge()
                    }
                }
            };
            end = self.take(steps);
        }
    }

    /// Returns whether to wait for a newly added member that is still connecting, which requires
    /// enough remaining time to report a failure.
    fn may_wait(&self) -> bool {
        let left = self.deadline.saturating_duration_since(clock::now());
        left > self.started.elapsed() && self.cluster.peers.values().any(|peer| peer.is_new())
    }

    /// Returns whether the result of a strict get is stored on every replica set that this node now
    /// knows of.
    fn covers_all(&self) -> bool {
        let now = self.node.cluster();
        self.repair_first.is_none()
            || now.is_ok_and(|now| now.covers(&self.key, &self.known) == Coverage::Known)
    }

    /// Continues in the background after the response, to repair replicas whose late responses show
    /// that they are stale and to finish in-flight repairs.
    fn finish_behind_the_answer(mut self: Box<Self>) {
        if self.read.is_over() {
            return;
        }
        let node = Arc::clone(&self.node);
        node.spawn_here(async move {
            let deadline = self.deadline.into();
            while let Ok(Some(heard)) =
                tokio::time::timeout_at(deadline, self.under_way.next()).await
            {
                let steps = self.feed(heard);
                self.take(steps);
                if self.read.is_over() {
                    return;
                }
            }
        });
    }

    /// Processes a response, and any metadata-only responses that were waiting for its values.
    fn feed(&mut self, heard: Heard) -> Vec<ReadStep> {
        let mut steps = self.hear(heard);
        for (Outlined { from, votes, took_us, .. }, object) in
            self.sources.filled(self.read.joined())
        {
            let copy = Ok(ReplicaCopy { object, votes });
            steps.extend(self.hear(Heard::Copy(from, copy, Duration::from_micros(took_us))));
        }
        self.ask_for_values(false);
        steps
    }

    fn ask_for_values(&mut self, is_late: bool) {
        for from in self.sources.ask_again(is_late) {
            self.under_way.push(self.ask(from, true));
        }
    }

    fn hear(&mut self, heard: Heard) -> Vec<ReadStep> {
        if let Heard::Copy(from, ..) = &heard {
            self.sources.heard(*from);
        }
        match heard {
            Heard::Outlined(by) => {
                self.sources.outlined(by);
                Vec::new()
            }
            Heard::Copy(from, Ok(ReplicaCopy { object, votes }), took) => {
                let (steps, no_vote) = self.read.hear(from, object, votes);
                self.heard.insert(from, (took, no_vote.map(|why| in_words(why).into())));
                steps
            }
            Heard::Copy(from, Err(error), _) if is_of_layout(&error) => {
                self.stale = Some(from);
                Vec::new()
            }
            Heard::Repaired(on, Err(error))
                if is_of_layout(&error) && self.repair_first.is_some() =>
            {
                self.stale = Some(on);
                Vec::new()
            }
            Heard::Copy(from, Err(error), took) => {
                self.heard.insert(from, (took, Some(error.text())));
                if error.is_damaged_copy() { self.read.damaged(from) } else { self.read.fail(from) }
            }
            Heard::Repaired(on, outcome) => self.read.repair_ended(on, outcome.is_ok()),
        }
    }

    /// Executes the steps, and returns the one that ends the attempt, if any.
    fn take(&mut self, steps: Vec<ReadStep>) -> Option<ReadStep> {
        let mut encoded = None;
        let mut end = None;
        for step in steps {
            match step {
                ReadStep::Ask(on) => {
                    let for_values = self.sources.ask(on, !self.read.copies().is_empty());
                    self.under_way.push(self.ask(on, for_values));
                }
                ReadStep::Repair(on) => {
                    let bytes: &Bytes =
                        encoded.get_or_insert_with(|| self.read.joined().encode().into());
                    self.node.stats.read_repairs.add();
                    self.under_way.push(self.repair(on, bytes.clone()));
                }
                ReadStep::Answer | ReadStep::Fail => end = Some(step),
            }
        }
        end
    }

    fn ask(&self, on: Uid, for_values: bool) -> BoxFuture<'static, Heard> {
        let (node, cluster, key) =
            (Arc::clone(&self.node), Arc::clone(&self.cluster), self.key.clone());
        let (deadline, is_home) = (self.deadline, self.homes.contains(&on));
        let under = Some(self.under);
        Box::pin(async move {
            let asked = clock::now();
            if is_home && !for_values && on != node.uid {
                let copy = match confirm(&cluster, on, &key, under, deadline).await {
                    Ok(Confirmed::Outline(outline, votes)) => {
                        let took_us = asked.elapsed().as_micros() as u64;
                        return Heard::Outlined(Outlined { from: on, outline, votes, took_us });
                    }
                    Ok(Confirmed::Copy(copy)) => Ok(copy),
                    Err(error) => Err(error),
                };
                return Heard::Copy(on, copy, asked.elapsed());
            }
            let copy = match is_home {
                true => {
                    read_healed(&node, &cluster, (Lane::Requests, on), &key, under, deadline).await
                }
                false => read_hints(&node, &cluster, on, &key, deadline).await,
            };
            Heard::Copy(on, copy, asked.elapsed())
        })
    }

    fn repair(&self, on: Uid, encoded: Bytes) -> BoxFuture<'static, Heard> {
        let (node, cluster) = (Arc::clone(&self.node), Arc::clone(&self.cluster));
        let (key, object, deadline) = (self.key.clone(), self.read.joined().clone(), self.deadline);
        // A background repair guarantees nothing, so it may go to a node that is no longer a
        // replica.
        let known = self.repair_first.map(|_| self.known.clone());
        let has_values = |copy: &&Object| copy.siblings().keys().eq(object.siblings().keys());
        let copy = self.read.copies().get(&on).filter(has_values);
        let encoded = (encoded, copy.and_then(|_| record::outline_to_send(&object)));
        Box::pin(async move {
            let done = match on == node.uid {
                true => merge_here(&node, &key, object).await.map_err(CallError::Refused),
                false => write_on(&cluster, (Lane::Requests, on), &key, encoded, known, deadline)
                    .await
                    .map(drop),
            };
            Heard::Repaired(on, done)
        })
    }

    fn reply(&self, siblings: Vec<Sibling>, scope: Scope, explain: bool) -> GetReply {
        let replied: BTreeSet<Uid> = self.read.copies().keys().copied().collect();
        let repaired: BTreeSet<Uid> = self.read.repaired() | self.read.repairing();
        GetReply {
            siblings,
            context: self.context(scope),
            quorum: Some(self.quorum(&replied, &repaired)),
            replicas: if explain { self.answers() } else { Vec::new() },
            coordinator: self.cluster.name_of(self.node.uid),
        }
    }

    fn context(&self, scope: Scope) -> Bytes {
        self.cluster.sealer.seal_seen(&self.key, &self.read.joined().context(scope))
    }

    fn quorum(&self, replied: &BTreeSet<Uid>, repaired: &BTreeSet<Uid>) -> v1::Quorum {
        v1::Quorum {
            n: self.quorum.n.into(),
            needed: self.quorum.needed.into(),
            replied: self.cluster.names_of(replied),
            missing: self.cluster.names_of(self.homes.iter().filter(|uid| !replied.contains(uid))),
            repaired: self.cluster.names_of(repaired),
            hinted: Vec::new(),
        }
    }

    /// Returns the result from each replica.
    fn answers(&self) -> Vec<ReplicaAnswer> {
        use replica_answer::Verdict;
        let joined = self.read.joined();
        let answer = |uid: &Uid| {
            let (took, error) = self.heard.get(uid).cloned().unwrap_or_default();
            let copy = self.read.copies().get(uid);
            let repaired =
                self.read.repaired().contains(uid) || self.read.repairing().contains(uid);
            let verdict = match copy {
                _ if error.is_some() => Verdict::Failed,
                Some(copy) if repaired && !copy.clock().is_empty() => Verdict::Behind,
                Some(copy) if copy.clock().is_empty() && copy.siblings().is_empty() => {
                    Verdict::Absent
                }
                Some(copy) if copy.agrees_with(joined) => Verdict::Match,
                Some(_) => Verdict::Behind,
                None if self.heard.contains_key(uid) => Verdict::Failed,
                None if self.read.waiting().contains(uid) => Verdict::Pending,
                None => Verdict::NotAsked,
            };
            ReplicaAnswer {
                node: self.cluster.name_of(*uid),
                verdict: verdict.into(),
                latency_us: took.as_micros() as u64,
                clock: copy.map(|copy| copy.clock().to_string()).unwrap_or_default(),
                error: error.unwrap_or_default(),
                repaired,
            }
        };
        self.homes.iter().map(answer).collect()
    }

    fn unmet(&self) -> Failure {
        let mut replicas = self.answers();
        mark_silent(&mut replicas, self.started, self.deadline);
        let met = self.read.copies().len() >= usize::from(self.quorum.needed);
        if let Some(w) = self.repair_first.filter(|_| met) {
            let held: Vec<Uid> = self.read.holding().collect();
            return errors::repair_unmet(
                self.key.bytes(),
                self.cluster.names_of(&held),
                w,
                replicas,
            );
        }
        errors::quorum_unmet(Unmet {
            verb: "get",
            key: self.key.bytes(),
            quorum: ("R", self.quorum.needed),
            acks: self.cluster.names_of(self.read.copies().keys()),
            replicas,
            waited_ms: self.started.elapsed().as_millis(),
            outcome: None,
        })
    }
}

/// Describes why a replica's response does not count toward the quorum.
fn in_words(why: NoVote) -> &'static str {
    match why {
        NoVote::Lost => "has a corrupt copy, and no other node has the key",
        NoVote::Damaged => "has a corrupt copy, and too few other replicas responded to repair it",
        NoVote::LostData => "is excluded from read quorums: it lost data and is not yet in sync",
    }
}
