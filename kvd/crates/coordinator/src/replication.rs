//! A write that its coordinator has made, on its way to the other replicas: drives `dynamo::write` over
//! the peers.

use super::write::Checked;
use super::{mark_silent, wire_dot};
use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt, Shared};
use futures_util::stream::{FuturesUnordered, StreamExt};
use kvd_cluster::membership::exchange::catch_up;
use kvd_cluster::node::lane::{CallError, Lane};
use kvd_cluster::node::{Known, Node};
use kvd_cluster::replica::{hint_on, is_of_layout, keep_hint_here, write_on};
use kvd_core::id::Uid;
use kvd_core::placement::history::Coverage;
use kvd_core::placement::preference::Parties;
use kvd_core::quorum::write::{Write, WriteStep};
use kvd_core::small_map::SmallMap;
use kvd_core::version::object::{Object, Rank};
use kvd_core::version::vector::Dot;
use kvd_net::errors::{self, Failure, Unmet};
use kvd_runtime::clock;
use kvd_storage::{Answer, Prepared, StoreError};
use proto::v1::{self, Outcome, ReplicaAnswer, WriteReply, replica_answer};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Between two looks whether a node that has just been made a member is linked to.
pub(super) const LINK_PAUSE: Duration = Duration::from_millis(20);

/// Before a write sets out anew though nothing new was learned.
const LAYOUT_PAUSE: Duration = Duration::from_millis(10);

/// The coordinator's own disk.
pub(super) type OwnDisk = Shared<BoxFuture<'static, Result<(), String>>>;

/// What the store says of a write there, for all that wait for it.
pub(super) fn own_disk(synced: Answer<()>) -> OwnDisk {
    let synced = async move {
        match synced.await {
            Ok(outcome) => outcome.map_err(|error: StoreError| error.to_string()),
            Err(_) => Err("storage stopped".into()),
        }
    };
    synced.boxed().shared()
}

/// Who may make up for replicas that failed.
enum Back {
    /// This home, which was not asked.
    Home(Uid),
    /// Whoever the layouts have as replicas by now.
    Maybe,
    Nobody,
}

/// How a try ends.
enum End {
    /// W of every set have it on disk.
    Met,
    /// They cannot, or the time is up.
    Unmet,
    /// The layout has changed, as this replica says; `None`: as this node has learned meanwhile.
    Stale(Option<Uid>),
}

/// Who has it on disk, or not; and the rank of a newer write that is there.
type Acked = (Uid, Result<Option<Rank>, CallError>);

/// A write that is made, or about to be, and its other replicas.
pub(super) struct Put {
    node: Arc<Node>,
    checked: Checked,
    homes: Vec<Uid>,
    /// What the write knows of the layouts.
    known: Known,
    write: Write,
    /// The object, for the other replicas, and how many live values it holds.
    object: (Bytes, u32),
    /// The object's outline, if the replicas probably have its values.
    outline: Option<Bytes>,
    under_way: FuturesUnordered<BoxFuture<'static, Acked>>,
    /// The highest rank of newer writes that replicas have.
    outranked_by: Option<Rank>,
    /// Of an addition, as far as this node knows.
    sum: Option<i64>,
    sent: BTreeSet<Uid>,
    heard: SmallMap<Uid, (Duration, Option<String>)>,
    /// A replica that knows more of the layout.
    stale: Option<Uid>,
}

impl Put {
    /// Boxed: it is large, and is handed from future to future.
    pub(super) fn new(
        node: &Arc<Node>,
        checked: Checked,
        parties: Parties,
        write: Write,
        object: (Bytes, u32),
    ) -> Box<Self> {
        let (known, homes) = (checked.known(&parties), parties.homes);
        let (under_way, heard) = (FuturesUnordered::new(), SmallMap::new());
        let (sent, stale, node) = (BTreeSet::new(), None, Arc::clone(node));
        let outranked_by = None;
        Box::new(Self {
            node,
            checked,
            homes,
            known,
            write,
            object,
            outline: None,
            under_way,
            outranked_by,
            sum: None,
            sent,
            heard,
            stale,
        })
    }

    /// Sees a write through that is made here, from where it set out.
    pub(super) fn see_through(
        node: &Arc<Node>,
        (checked, parties): (Checked, Parties),
        (write, steps): (Write, Vec<WriteStep>),
        prepared: Prepared,
        own_disk: OwnDisk,
    ) -> impl Future<Output = Result<WriteReply, Failure>> {
        let object = (prepared.encoded, prepared.siblings);
        let mut put = Self::new(node, checked, parties, write, object);
        (put.outranked_by, put.sum) = (prepared.outranked_by, prepared.sum);
        put.outline = prepared.outline;
        let context = put.checked.seal(&prepared.context);
        put.conclude(steps, own_disk, (prepared.dot, context))
    }

    /// Sees it through to the answer, which comes when W have it on disk; the remaining replicas get it
    /// behind that.
    async fn conclude(
        mut self: Box<Self>,
        mut steps: Vec<WriteStep>,
        own_disk: OwnDisk,
        (dot, context): (Dot, Bytes),
    ) -> Result<WriteReply, Failure> {
        self.waits_for(own_disk.clone());
        loop {
            let next = match self.run(steps).await {
                End::Met => {
                    let reply = self.reply(dot, context);
                    self.finish_behind_the_answer();
                    return Ok(reply);
                }
                End::Unmet => match self.who_is_back().await {
                    Back::Home(home) => Ok(self.write.is_back(home)),
                    Back::Maybe => Box::pin(self.begin_again(None, own_disk.clone())).await,
                    Back::Nobody => Err(self.unmet()),
                },
                // Somebody knows of replicas that this write does not: they have to have it too.
                End::Stale(with) => Box::pin(self.begin_again(with, own_disk.clone())).await,
            };
            match next {
                Ok(next) => steps = next,
                Err(unmet) => {
                    self.finish_behind_the_answer();
                    // The write is stored here, whatever ended it.
                    let is_unknown = unmet.outcome() == Outcome::Unknown;
                    return Err(if is_unknown { unmet } else { errors::in_doubt(unmet) });
                }
            }
        }
    }

    /// The disk of this node did not make it in time. It may yet: then the write is kept for all the
    /// others, to whom the `first` steps would have sent it.
    pub(super) fn disk_was_late(
        mut self: Box<Self>,
        prepared: Answer<Prepared>,
        first: Vec<WriteStep>,
    ) -> Failure {
        let waited = (self.checked.started.elapsed(), Some("its disk is slow".into()));
        self.heard.insert(self.node.uid, waited);
        let unmet = self.unmet();
        self.keep_hints_once_made(prepared, first);
        unmet
    }

    fn waits_for(&mut self, own_disk: OwnDisk) {
        let me = self.node.uid;
        let own =
            own_disk.map(move |outcome| (me, outcome.map(|()| None).map_err(CallError::Lost)));
        self.sent.insert(me);
        self.under_way.push(Box::pin(own));
    }

    /// Learns of the layout what `with` knows, and sets out anew with the same object: who has it
    /// already stores nothing.
    async fn begin_again(
        &mut self,
        with: Option<Uid>,
        own_disk: OwnDisk,
    ) -> Result<Vec<WriteStep>, Failure> {
        if clock::now() >= self.checked.deadline {
            return Err(self.unmet());
        }
        let before = self.checked.cluster.digest;
        catch_up(&self.node, &self.checked.cluster, with).await;
        self.checked.goes_on_with(self.node.cluster()?);
        if self.checked.cluster.digest == before {
            tokio::time::sleep(LAYOUT_PAUSE).await; // another is just exchanging with it
            self.checked.goes_on_with(self.node.cluster()?);
        }
        let (write, steps, parties) = loop {
            let parties = self.checked.parties()?;
            match Write::start(self.checked.spec(&self.node, &parties)) {
                Ok((write, steps)) => break (write, steps, parties),
                Err(_too_few) if !self.checked.may_wait() => return Err(self.unmet()),
                Err(_too_few) => tokio::time::sleep(LINK_PAUSE).await,
            }
            self.checked.goes_on_with(self.node.cluster()?);
        };
        self.known = self.checked.known(&parties);
        let (me, key) = (self.node.uid, &self.checked.key);
        if self.checked.cluster.history.is_foreign(me, key.keyspace(), key.token()) {
            // The copy that this write began with.
            self.node.has_stray.store(true, Ordering::Relaxed);
        }
        (self.write, self.homes, self.stale) = (write, parties.homes, None);
        self.under_way = FuturesUnordered::new();
        self.sent.clear();
        self.waits_for(own_disk);
        Ok(steps)
    }

    /// Runs until W have it on disk, or cannot.
    async fn run(&mut self, steps: Vec<WriteStep>) -> End {
        let mut end = self.take(steps);
        let deadline = tokio::time::sleep_until(self.checked.deadline.into());
        tokio::pin!(deadline);
        loop {
            match end {
                Some(WriteStep::Answer) if self.covers_all() => return End::Met,
                Some(WriteStep::Answer) => return End::Stale(None),
                Some(_) => return End::Unmet,
                None => {}
            }
            if let Some(with) = self.stale.take() {
                return End::Stale(Some(with));
            }
            let steps = tokio::select! {
                biased;
                Some((from, outcome)) = self.under_way.next() => self.feed(from, outcome),
                () = &mut deadline => self.write.expire(),
            };
            end = self.take(steps);
        }
    }

    /// Waits for a home that was not asked and takes this write now, as long as one is just being linked
    /// to and there is time to tell the client if it does not help.
    async fn who_is_back(&mut self) -> Back {
        while self.checked.has_time() {
            // What is known of peers is known anew with a layout.
            if self.node.cluster().is_ok_and(|now| now.digest != self.checked.cluster.digest) {
                return Back::Maybe;
            }
            let away = self.homes.iter().filter(|uid| !self.sent.contains(uid));
            let peers = &self.checked.cluster.peers;
            let away: Vec<_> = away.filter_map(|uid| Some((*uid, peers.get(uid)?))).collect();
            if let Some((home, _)) = away.iter().find(|(_, peer)| self.checked.is_taken_by(peer)) {
                return Back::Home(*home);
            }
            if !away.iter().any(|(_, peer)| peer.is_new()) {
                break;
            }
            tokio::time::sleep(LINK_PAUSE).await;
        }
        Back::Nobody
    }

    /// Whether this node has learned of no other replicas since the write set out. Were it not
    /// asked, the write might be where nobody reads.
    fn covers_all(&self) -> bool {
        let now = self.node.cluster();
        now.is_ok_and(|now| now.covers(&self.checked.key, &self.known) == Coverage::Known)
    }

    /// The remaining replicas get it too.
    fn finish_behind_the_answer(mut self: Box<Self>) {
        if self.write.is_over() {
            return;
        }
        let node = Arc::clone(&self.node);
        node.spawn_here(async move {
            kvd_runtime::panics::inject("background", self.checked.key.bytes());
            let deadline = self.checked.deadline.into();
            while let Ok(Some((from, outcome))) =
                tokio::time::timeout_at(deadline, self.under_way.next()).await
            {
                let steps = self.feed(from, outcome);
                self.take(steps);
            }
            let steps = self.write.expire();
            self.take(steps);
        });
    }

    fn keep_hints_once_made(
        mut self: Box<Self>,
        prepared: Answer<Prepared>,
        first: Vec<WriteStep>,
    ) {
        let node = Arc::clone(&self.node);
        node.spawn_here(async move {
            let Ok(Ok(made)) = prepared.await else { return };
            self.object = (made.encoded, made.siblings);
            let steps = first.into_iter().chain(self.write.expire());
            let hints = steps.filter(|step| matches!(step, WriteStep::KeepHint(_)));
            self.take(hints.collect());
        });
    }

    fn feed(&mut self, from: Uid, outcome: Result<Option<Rank>, CallError>) -> Vec<WriteStep> {
        if let Ok(newer) = &outcome {
            self.outranked_by = self.outranked_by.max(*newer);
        }
        let error = outcome.as_ref().err().map(CallError::text);
        self.heard.insert(from, (self.checked.started.elapsed(), error));
        if outcome.as_ref().is_err_and(is_of_layout) {
            self.stale = Some(from);
            return Vec::new();
        }
        if outcome.is_ok() { self.write.ack(from) } else { self.write.fail(from) }
    }

    fn take(&mut self, steps: Vec<WriteStep>) -> Option<WriteStep> {
        let mut end = None;
        for step in steps {
            match step {
                WriteStep::Send(to) => {
                    self.sent.insert(to);
                    self.under_way.push(self.send(to));
                }
                WriteStep::SendHinted { to, home } => {
                    self.sent.insert(to);
                    self.under_way.push(self.send_hinted(to, home));
                }
                WriteStep::KeepHint(home) => self.keep_hint(home),
                WriteStep::Answer | WriteStep::Fail => end = Some(step),
            }
        }
        end
    }

    fn send(&self, to: Uid) -> BoxFuture<'static, Acked> {
        let cluster = Arc::clone(&self.checked.cluster);
        let (key, object) =
            (self.checked.key.clone(), (self.object.0.clone(), self.outline.clone()));
        let (deadline, known) = (self.checked.deadline, Some(self.known.clone()));
        Box::pin(async move {
            let lane = (Lane::Requests, to);
            (to, write_on(&cluster, lane, &key, object, known, deadline).await)
        })
    }

    fn send_hinted(&self, to: Uid, home: Uid) -> BoxFuture<'static, Acked> {
        let cluster = Arc::clone(&self.checked.cluster);
        let (key, object) = (self.checked.key.clone(), self.object.0.clone());
        let deadline = self.checked.deadline;
        Box::pin(async move {
            let kept = hint_on(&cluster, to, home, &key, object, deadline).await;
            (to, kept.map(|()| None))
        })
    }

    /// Behind the answer: it counts for nothing. Without room for it, that is remembered.
    fn keep_hint(&self, home: Uid) {
        let (node, key) = (Arc::clone(&self.node), self.checked.key.clone());
        let Ok(object) = Object::decode(self.object.0.clone()) else { return };
        self.node.spawn_here(async move {
            if let Err(failure) = keep_hint_here(&node, home, &key, object).await {
                tracing::debug!(why = failure.why, "a hint is not kept");
            }
        });
    }

    fn reply(&self, dot: Dot, context: Bytes) -> WriteReply {
        let (cluster, acked) = (&self.checked.cluster, self.write.acked());
        let explain = self.checked.explain || self.node.intake.slow.is_slow(self.checked.started);
        let quorum = v1::Quorum {
            n: self.checked.quorum.n.into(),
            needed: self.checked.quorum.needed.into(),
            replied: cluster.names_of(acked),
            missing: cluster.names_of(self.homes.iter().filter(|uid| !acked.contains(uid))),
            repaired: Vec::new(),
            hinted: cluster.names_of(self.write.hinted().keys()),
        };
        WriteReply {
            context,
            dot: Some(wire_dot(dot)),
            quorum: Some(quorum),
            siblings: self.object.1,
            replicas: if explain { self.answers() } else { Vec::new() },
            coordinator: cluster.name_of(self.node.uid),
            outranked_by: match self.outranked_by {
                Some(by) if !self.checked.is_above => by.0,
                _ => 0,
            },
            number: self.sum.unwrap_or_default(),
            revision: 0,
        }
    }

    fn answers(&self) -> Vec<ReplicaAnswer> {
        use replica_answer::Verdict;
        // A node whose store stops drops its links at once: the others' failures may come before its own.
        let own_end = self.node.store.stopped().borrow().clone();
        let answer = |uid: &Uid| {
            let heard = self.heard.get(uid);
            let peer = self.checked.cluster.peers.get(uid);
            let (took, error) = heard.cloned().unwrap_or_default();
            let (verdict, error) = match heard {
                Some((_, Some(_))) => (Verdict::Failed, error),
                Some((_, None)) => (Verdict::Acked, None),
                None if *uid == self.node.uid && own_end.is_some() => {
                    (Verdict::Failed, own_end.clone())
                }
                None if self.sent.contains(uid) => (Verdict::Pending, None),
                None => (Verdict::NotAsked, peer.filter(|p| !p.takes_puts()).map(|p| p.why_not())),
            };
            ReplicaAnswer {
                node: self.checked.cluster.name_of(*uid),
                verdict: verdict.into(),
                latency_us: took.as_micros() as u64,
                error: error.unwrap_or_default(),
                ..Default::default()
            }
        };
        self.homes.iter().map(answer).collect()
    }

    fn unmet(&self) -> Failure {
        let mut replicas = self.answers();
        mark_silent(&mut replicas, self.checked.started, self.checked.deadline);
        errors::quorum_unmet(Unmet {
            verb: self.checked.verb,
            key: self.checked.key.bytes(),
            quorum: ("W", self.checked.quorum.needed),
            acks: self.checked.cluster.names_of(self.write.acked()),
            replicas,
            waited_ms: self.checked.started.elapsed().as_millis(),
            outcome: Some(Outcome::Unknown),
        })
    }
}
