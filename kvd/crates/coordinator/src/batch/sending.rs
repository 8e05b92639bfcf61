//! Puts of a batch that this node makes: together, and on their way to the other replicas.

use super::ALONE_AT_ONCE;
use super::puts::{Ended, OnePut, set_out};
use crate::replication::{OwnDisk, Put, own_disk};
use crate::write::Checked;
use crate::{value, wire_dot};
use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::{self, FuturesUnordered, StreamExt};
use kvd_cluster::node::lane::CallError;
use kvd_cluster::node::{Cluster, Node};
use kvd_cluster::replica::{keep_hint_here, merge_many_on};
use kvd_cluster::store_errors::store_failure;
use kvd_core::id::Uid;
use kvd_core::key::Key;
use kvd_core::placement::preference::Parties;
use kvd_core::quorum::write::{Write, WriteStep};
use kvd_core::value::Value;
use kvd_core::version::object::Object;
use kvd_core::version::vector::Actor;
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use kvd_storage::{Answer, Made, Prepared};
use proto::v1::WriteReply;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

/// A put that this node makes with others.
pub(super) struct Ready {
    pub(super) put: OnePut,
    pub(super) checked: Checked,
    pub(super) parties: Parties,
    /// Should it have to go on by itself.
    pub(super) set_out: (Write, Vec<WriteStep>),
}

/// One that is made.
struct OneMade {
    ready: Ready,
    prepared: Prepared,
}

/// Puts of keys of one keyspace, each with an outcome of its own.
pub(super) async fn put_together(node: &Arc<Node>, mut group: Vec<Ready>) -> Vec<Ended> {
    let mut writes = Vec::with_capacity(group.len());
    for Ready { checked, .. } in &mut group {
        if let (Some(codec), Some(Value::Plain(sent))) =
            (checked.compression, &checked.intent.record.value)
        {
            checked.intent.record.value = Some(value::compress(codec, sent));
        }
        let fresh_actor = Actor(clock::random_u64());
        writes.push((checked.key.clone(), checked.intent.clone(), fresh_actor));
    }
    let (mut prepared, synced) = node.store.coordinate_all(writes, clock::now_ms());
    let until = group[0].checked.deadline;
    let made = match tokio::time::timeout_at(until.into(), &mut prepared).await {
        Ok(Ok(Ok(made))) => made,
        Ok(Ok(Err(error))) => return all_failed(node, group, &store_failure(&error)),
        Ok(Err(_)) => return all_failed(node, group, &errors::storage_dropped()),
        Err(_) => return are_late(node, group, prepared),
    };
    let (mut refused, mut sent) = (Vec::new(), Vec::with_capacity(made.len()));
    for (ready, made) in group.into_iter().zip(made) {
        match made {
            Ok(prepared) => sent.push(OneMade { ready, prepared }),
            Err(error) => refused.push(ready.put.refused(node, error)),
        }
    }
    let mut ended = Vec::new();
    if !sent.is_empty() {
        ended.extend(send(node, sent, own_disk(synced)).await);
    }
    let refused = futures_util::stream::iter(refused).buffer_unordered(ALONE_AT_ONCE);
    ended.extend(refused.collect::<Vec<Ended>>().await);
    ended
}

fn all_failed(node: &Node, group: Vec<Ready>, failure: &Failure) -> Vec<Ended> {
    group.into_iter().map(|ready| ready.put.failed(node, failure.clone())).collect()
}

/// The disk did not make them in time. It may yet: then they are kept for the others.
fn are_late(node: &Arc<Node>, group: Vec<Ready>, prepared: Answer<Vec<Made>>) -> Vec<Ended> {
    let (mut ended, mut waiting) = (Vec::new(), Vec::new());
    for Ready { put, checked, parties, set_out: (write, steps) } in group {
        let (tell, made) = tokio::sync::oneshot::channel();
        waiting.push(tell);
        let late = Put::new(node, checked, parties, write, (Bytes::new(), 0));
        ended.push(put.failed(node, late.disk_was_late(made, steps)));
    }
    node.spawn_here(async move {
        let Ok(Ok(made)) = prepared.await else { return };
        for (tell, made) in waiting.into_iter().zip(made) {
            let _ = tell.send(made); // who waits for it has ended with the node
        }
    });
    ended
}

/// Puts that go to the same replicas, and wait for as many of them: one write.
struct Set {
    write: Write,
    /// Its puts, by their places in [`Sending`].
    puts: Vec<usize>,
    /// Whether W have them on disk, once that is known.
    is_met: Option<bool>,
    /// Replicas that do not get them now.
    missed: Vec<Uid>,
}

/// What a replica was sent of some sets: the puts, the sets; and the ranks of newer writes that it has.
type Acked = (Uid, Arc<Call>, Result<Vec<u64>, CallError>);

/// What goes to one replica.
struct Call {
    sets: Vec<usize>,
    puts: Vec<usize>,
}

/// What is made here and on its way to the other replicas: one call to each, whatever sets it is in.
struct Sending {
    node: Arc<Node>,
    cluster: Arc<Cluster>,
    until: Instant,
    sets: Vec<Set>,
    keys: Vec<Key>,
    objects: Vec<Bytes>,
    waiting: FuturesUnordered<BoxFuture<'static, Acked>>,
    /// The ranks of newer writes that replicas have; 0: none.
    newer: Vec<u64>,
}

impl Sending {
    /// Until it is known of each set whether W have it on disk, or time is up.
    async fn run(&mut self, mut steps: Vec<(usize, WriteStep)>) {
        loop {
            self.take(steps);
            if self.sets.iter().all(|set| set.is_met.is_some()) {
                return;
            }
            steps = match tokio::time::timeout_at(self.until.into(), self.waiting.next()).await {
                Ok(Some(acked)) => self.feed(acked),
                Ok(None) | Err(_) => return,
            };
        }
    }

    /// Sets the steps of these sets going.
    fn take(&mut self, steps: Vec<(usize, WriteStep)>) {
        let mut sends = BTreeMap::<Uid, Vec<usize>>::new();
        for (number, step) in steps {
            let set = &mut self.sets[number];
            match step {
                WriteStep::Send(home) => sends.entry(home).or_default().push(number),
                WriteStep::KeepHint(home) | WriteStep::SendHinted { home, .. } => {
                    set.missed.push(home);
                }
                WriteStep::Answer => drop(set.is_met.get_or_insert(true)),
                WriteStep::Fail => drop(set.is_met.get_or_insert(false)),
            }
        }
        for (home, sets) in sends {
            let puts: Vec<usize> =
                sets.iter().flat_map(|number| self.sets[*number].puts.iter().copied()).collect();
            let keys: Vec<Key> = puts.iter().map(|put| self.keys[*put].clone()).collect();
            let objects = puts.iter().map(|put| self.objects[*put].clone()).collect();
            let (cluster, until) = (Arc::clone(&self.cluster), self.until);
            let call = Arc::new(Call { sets, puts });
            self.waiting.push(Box::pin(async move {
                let merged = merge_many_on(&cluster, home, &keys, objects, until).await;
                (home, call, merged)
            }));
        }
    }

    fn feed(&mut self, (from, call, outcome): Acked) -> Vec<(usize, WriteStep)> {
        if let Ok(ranks) = &outcome {
            for (put, rank) in call.puts.iter().zip(ranks) {
                self.newer[*put] = self.newer[*put].max(*rank);
            }
        }
        let mut steps = Vec::new();
        for number in &call.sets {
            let write = &mut self.sets[*number].write;
            let next = if outcome.is_ok() { write.ack(from) } else { write.fail(from) };
            steps.extend(next.into_iter().map(|step| (*number, step)));
        }
        steps
    }

    /// Keeps it here for those that missed it, a few keys at a time: the disk has others to serve.
    async fn keep_hints(&mut self) {
        for set in self.sets.iter_mut().filter(|set| set.is_met == Some(true)) {
            for home in std::mem::take(&mut set.missed) {
                for puts in set.puts.chunks(ALONE_AT_ONCE) {
                    let kept = puts.iter().filter_map(|put| {
                        let object = Object::decode(self.objects[*put].clone()).ok()?;
                        Some(keep_hint_here(&self.node, home, &self.keys[*put], object))
                    });
                    for failure in join_all(kept).await.into_iter().filter_map(Result::err) {
                        tracing::debug!(why = failure.why, "a hint is not kept");
                    }
                }
            }
        }
    }

    /// The remaining replicas get it too.
    async fn finish(mut self) {
        while let Some(acked) = self.waiting.next().await {
            let steps = self.feed(acked);
            self.take(steps);
        }
        self.keep_hints().await;
    }
}

/// Sends what was made to the other replicas, and answers when W of its own have each on disk.
async fn send(node: &Arc<Node>, made: Vec<OneMade>, own_disk: OwnDisk) -> Vec<Ended> {
    let mut by_replicas = BTreeMap::<(Vec<Uid>, u8), Vec<usize>>::new();
    for (place, OneMade { ready, .. }) in made.iter().enumerate() {
        let mut homes = ready.parties.homes.clone();
        homes.sort_unstable();
        by_replicas.entry((homes, ready.parties.write[0].needed)).or_default().push(place);
    }
    let (mut sets, mut steps) = (Vec::with_capacity(by_replicas.len()), Vec::new());
    for puts in by_replicas.into_values() {
        let first = &made[puts[0]].ready;
        // Without enough replicas by now, these go on by themselves.
        if let Some((write, first_steps)) = set_out(node, &first.checked, &first.parties) {
            steps.extend(first_steps.into_iter().map(|step| (sets.len(), step)));
            sets.push(Set { write, puts, is_met: None, missed: Vec::new() });
        }
    }
    let all = Call { sets: (0..sets.len()).collect(), puts: Vec::new() };
    let (me, disk) = (node.uid, own_disk.clone());
    let own: BoxFuture<'static, Acked> = Box::pin(async move {
        (me, Arc::new(all), disk.await.map(|()| Vec::new()).map_err(CallError::Lost))
    });
    let first = &made[0].ready.checked;
    let rank = |one: &OneMade| one.prepared.outranked_by.map_or(0, |rank| rank.0);
    let mut sending = Sending {
        node: Arc::clone(node),
        cluster: Arc::clone(&first.cluster),
        until: first.deadline,
        sets,
        keys: made.iter().map(|one| one.ready.checked.key.clone()).collect(),
        objects: made.iter().map(|one| one.prepared.encoded.clone()).collect(),
        waiting: FuturesUnordered::from_iter([own]),
        newer: made.iter().map(rank).collect(),
    };
    sending.run(steps).await;
    // Were there other replicas by now, the writes might be where nobody reads.
    let is_current = node.cluster().is_ok_and(|now| now.digest == sending.cluster.digest);
    let mut is_met = vec![false; made.len()];
    for set in &mut sending.sets {
        let all_have_it = set.is_met == Some(true) && is_current;
        set.is_met = Some(all_have_it);
        set.puts.iter().for_each(|put| is_met[*put] = all_have_it);
    }
    // Before the answer: else a load would leave more of them behind than the disk takes.
    sending.keep_hints().await;
    // Cloned because replicas that acknowledge after the response still record their ranks.
    let newer = sending.newer.clone();
    node.spawn_here(sending.finish());
    let outcomes = made.into_iter().zip(newer).zip(is_met).map(|((one, newer), is_met)| {
        let own_disk = own_disk.clone();
        async move {
            let Ready { put, checked, parties, set_out } = one.ready;
            let outcome = match is_met {
                true => Ok(WriteReply {
                    context: checked.seal(&one.prepared.context),
                    dot: Some(wire_dot(one.prepared.dot)),
                    siblings: one.prepared.siblings,
                    outranked_by: if checked.is_above { 0 } else { newer },
                    ..WriteReply::default()
                }),
                // Something is not well: it goes on as any other write that is made here and not on W replicas yet.
                false => {
                    let what = (checked, parties);
                    Box::pin(Put::see_through(node, what, set_out, one.prepared, own_disk)).await
                }
            };
            put.ends(node, outcome).await
        }
    });
    stream::iter(outcomes).buffer_unordered(ALONE_AT_ONCE).collect().await
}
