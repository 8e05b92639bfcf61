//! Gets, puts, deletes, batches, listings and a watch in a siblings or last-write-wins keyspace,
//! verified by the history checkers. A library call is one write, however many attempts it makes.

use super::redis::RedisClient;
use super::session::{Clients, Failure, Session, value_names};
use crate::simulation::swarm::plan::WorkloadKind;
use crate::simulation::swarm::report::{self, Milestone};
use crate::simulation::swarm::world::sleep_ms;
use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{StreamExt, TryStreamExt};
use kvd_client::{Entry, Keyspace, Write};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tests::check;
use tests::history::{Action, Dot, OpResponse, Outcome, Recorder, RunInfo, Version};

/// The time that a watch has to catch up after the cluster has healed.
const WATCH_SECONDS_MAX: u32 = 45;

/// The values of each key, according to a watch.
type Mirror = Mutex<BTreeMap<Bytes, Vec<String>>>;

/// The versions that a session's next write of a key supersedes.
#[derive(Clone, Default)]
struct Seen {
    versions: Vec<Version>,
    context: Bytes,
}

struct Client<'a> {
    session: Session<'a>,
    redis: Option<RedisClient>,
    recorder: &'a Recorder,
    seen: BTreeMap<String, Seen>,
    /// The number of times that the session has moved to new keys.
    generation: u32,
}

pub(super) async fn run(mut clients: Clients<'_>) {
    let workload = clients.workload;
    let recorder = Recorder::new(RunInfo {
        seed: clients.world.plan.seed,
        keyspace: workload.keyspace.name.clone(),
        strict: workload.has_overlapping_quorums(),
        reads_few: workload.keyspace.r == 1,
        newest_wins: workload.is_last_write_wins(),
    });
    let sessions = clients.connect(6).await;
    let mirror = (!workload.keyspace.group_by.is_empty()).then(Arc::<Mirror>::default);
    if let Some(mirror) = &mirror {
        tokio::spawn(follow(sessions[0].keyspace.clone(), Arc::clone(mirror)));
    }
    join_all(sessions.into_iter().map(|session| {
        let redis = RedisClient::for_session(&session);
        Client { session, redis, recorder: &recorder, seen: BTreeMap::new(), generation: 0 }.run()
    }))
    .await;

    let auditor = clients.wait_until_healed().await;
    if let Some(mirror) = &mirror {
        check_mirror(&auditor.0, mirror).await;
    }
    let keys = BTreeSet::from_iter(recorder.history().ops.into_iter().map(|op| op.key));
    join_all(keys.iter().map(|key| async {
        let id = recorder.invoke(0, key, Action::Final).unwrap();
        let versions = to_versions(value_names(&auditor.audit(key).await));
        complete(&recorder, id, Ok(versions));
    }))
    .await;
    if let Some(violation) = check::run_all(&recorder.history()).first() {
        let (keyspace, key) = (&workload.keyspace.name, &violation.key);
        report::fail(violation.check, format!("{keyspace} {key}: {}", violation.message));
    }
}

impl Client<'_> {
    async fn run(mut self) {
        while self.session.proceed().await {
            let is_batch = self.redis.is_none() && self.session.rng.percent_chance(20);
            let count = if is_batch { 6 } else { 1 };
            let keys = Vec::from_iter(BTreeSet::from_iter((0..count).map(|_| self.choose_key())));
            if self.session.rng.percent_chance(45) {
                self.read(&keys).await;
            } else {
                self.write(&keys).await;
            }
        }
    }

    fn choose_key(&mut self) -> String {
        let number = self.session.choose_key();
        match self.session.workload.kind {
            WorkloadKind::OwnedValues => {
                format!("g{}/{}.{}", self.session.id, self.generation, number / 2)
            }
            _ => format!("g{}/{number}", number % 4),
        }
    }

    /// Returns whether writes can omit the context, because the values that they replace are known.
    fn can_replace(&self) -> bool {
        let workload = self.session.workload;
        workload.is_last_write_wins()
            || (workload.kind == WorkloadKind::OwnedValues && workload.has_overlapping_quorums())
    }

    async fn read(&mut self, keys: &[String]) {
        let session = &mut self.session;
        let ids = Vec::from_iter(
            keys.iter().map(|key| self.recorder.invoke(session.id, key, Action::Get).unwrap()),
        );
        let to_seen = |entry: Entry| Seen {
            versions: to_versions(value_names(&entry)),
            context: entry.context,
        };
        let can_list =
            !session.workload.keyspace.group_by.is_empty() && session.rng.percent_chance(30);
        let results = match (&mut self.redis, keys) {
            (Some(redis), [key]) => {
                let reply = redis.call(session, &["GET", key]).await;
                vec![
                    reply.map(|value| Seen { versions: to_versions(value), context: Bytes::new() }),
                ]
            }
            (_, [key]) if can_list => {
                let listing = session.keyspace.list(key).try_collect::<Vec<_>>().await;
                let entry = listing.map(|entries| entries.into_iter().find(|it| it.key == key));
                let entry = session.classify(format_args!("list {key}"), entry);
                vec![entry.map(|entry| entry.map(to_seen).unwrap_or_default())]
            }
            (_, [key]) => vec![session.get(key).await.map(to_seen)],
            _ => {
                let results = session.keyspace.get_many(keys.to_vec()).await.into_iter().zip(keys);
                results
                    .map(|(it, key)| {
                        session.classify(format_args!("batch get {key}"), it).map(to_seen)
                    })
                    .collect()
            }
        };
        for ((key, id), result) in keys.iter().zip(ids).zip(results) {
            complete(self.recorder, id, result.clone().map(|seen| seen.versions));
            self.seen.extend(result.map(|seen| (key.clone(), seen)));
        }
    }

    async fn write(&mut self, keys: &[String]) {
        let (mut ids, mut values, mut writes) = (Vec::new(), Vec::new(), Vec::new());
        let can_replace = self.can_replace();
        let session = &mut self.session;
        for key in keys {
            let Seen { versions: covers, context } =
                self.seen.get(key).cloned().unwrap_or_default();
            let is_delete = !covers.is_empty() && session.rng.percent_chance(35);
            let value = (!is_delete).then(|| format!("v{}", self.recorder.len()));
            // Large values are stored in the value log, and are replicated and read differently.
            let widest = if session.world.plan.has_busy_keys { 17_000 } else { 2500 };
            let width = session.rng.pick(&[0, 0, 300, widest]);
            let (write, action) = match value.clone() {
                Some(value) => (
                    Write::put(key, value.clone() + &" ".repeat(width)),
                    Action::Put { value, covers, context: String::new() },
                ),
                None => (Write::delete(key), Action::Delete { covers, context: String::new() }),
            };
            writes.push(if can_replace { write } else { write.context(context) });
            ids.push(self.recorder.invoke(session.id, key, action).unwrap());
            values.push(value);
        }
        let results = if let Some(redis) = &mut self.redis {
            let reply = match &values[0] {
                Some(value) => redis.call(session, &["SET", &keys[0], value]).await,
                None => redis.call(session, &["DEL", &keys[0]]).await,
            };
            vec![reply.map(|_| Bytes::new())]
        } else {
            let results = match keys {
                [_] => vec![session.keyspace.write(writes.remove(0)).await],
                _ => session.keyspace.write_many(writes).await,
            };
            let results = results.into_iter().enumerate().map(|(at, result)| {
                let request = format!(
                    "write {} {:?} (op {}, one of {})",
                    keys[at],
                    values[at],
                    ids[at],
                    keys.len()
                );
                session.classify(request, result).map(|it| it.context)
            });
            results.collect()
        };
        for (at, result) in results.into_iter().enumerate() {
            complete(self.recorder, ids[at], result.clone().map(|_| Vec::new()));
            match result {
                Ok(context) => {
                    let versions = to_versions(values[at].take());
                    self.seen.insert(keys[at].clone(), Seen { versions, context });
                }
                // The write can still take effect, and would then replace any later value.
                Err(Failure::Unknown) if can_replace => self.generation += 1,
                Err(_) => {}
            }
        }
    }
}

/// Identifies each version by its value alone, so that all attempts of a write are one version.
fn to_versions(values: impl IntoIterator<Item = String>) -> Vec<Version> {
    let to_version = |value: String| Version {
        dot: Dot { actor: 0, counter: value[1..].parse().unwrap() },
        value,
    };
    values.into_iter().map(to_version).collect()
}

fn complete(recorder: &Recorder, id: u64, result: Result<Vec<Version>, Failure>) {
    let outcome = match result {
        Ok(versions) => Outcome::Ok(OpResponse { versions, ..Default::default() }),
        Err(Failure::Unknown) => Outcome::Indeterminate("unknown".into()),
        Err(_) => Outcome::DefiniteFail("not applied".into()),
    };
    recorder.complete(id, Vec::new(), outcome);
}

async fn follow(keyspace: Keyspace, mirror: Arc<Mirror>) {
    let mut events = keyspace.watch_group("g1/");
    while let Some(event) = events.next().await {
        match event {
            Ok(event) => {
                let mut mirror = mirror.lock();
                let entries =
                    Vec::from_iter(event.entries.iter().map(|it| (&it.key, sorted_names(it))));
                report::log(format_args!("watch received {entries:?}, reset: {}", event.is_reset));
                if event.is_reset {
                    mirror.clear();
                }
                mirror.extend(event.entries.iter().map(|it| (it.key.clone(), sorted_names(it))));
                mirror.retain(|_, values| !values.is_empty());
            }
            Err(error) if error.is_transient() => {}
            Err(error) => report::fail("watch", error),
        }
    }
}

async fn check_mirror(keyspace: &Keyspace, mirror: &Mirror) {
    let listing: Vec<Entry> = keyspace.list("g1/").try_collect().await.unwrap();
    let stored = BTreeMap::from_iter(listing.iter().map(|it| (it.key.clone(), sorted_names(it))));
    for _ in 0..WATCH_SECONDS_MAX {
        if *mirror.lock() == stored {
            if !stored.is_empty() {
                Milestone::WatchVerified.reach();
            }
            return;
        }
        sleep_ms(1000).await;
    }
    report::fail("watch", format!("received {:?}, but the group is {stored:?}", mirror.lock()));
}

fn sorted_names(entry: &Entry) -> Vec<String> {
    BTreeSet::from_iter(value_names(entry)).into_iter().collect()
}
