//! `load`: imports values from JSON, a table or a directory tree.

mod batcher;
mod expiry;
mod item;
mod json;
mod puts;
mod source;
mod table;
mod target;

use super::tree::TreeFile;
use crate::args::{Integers, Load, OnConflict, WriteQuorum};
use crate::commands::data::get::fetch;
use crate::commands::data::put::{Writing, current, send, strict};
use crate::config::Settings;
use crate::confirm::if_protected;
use crate::connection::Connection;
use crate::error::{Explained, Failure};
use crate::exit::Exit;
use crate::output::progress::{Progress, Tally};
use crate::value::check_size;
use crate::{counter, key, output, value};
use batcher::{Batched, Batcher};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use proto::v1::replica_answer::Verdict;
use proto::v1::{GetReply, Keyspace, Mode, OnlyIf, get_outcome, put_outcome};
use puts::{Put, Todo, Wanted, merge_empty, merge_identical, sum_integers, todo};
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use target::Target;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

pub(crate) use expiry::Expiry;
pub(crate) use item::{Item, Place, Value, Values};
pub(crate) use source::{Items, Source};

/// Memory budget for values, in KiB. Reading pauses when it is exhausted.
const BUDGET_KIB: u32 = 256 * 1024;

/// Maximum number of items read ahead of the loader.
const AHEAD: usize = 1024;

/// Maximum number of concurrent unbatched requests.
const ALONE_MAX: usize = 64;

/// Maximum number of items waiting for an earlier line with the same key. Reading pauses at this
/// limit.
const WAITING_MAX: usize = 1024;

/// Maximum number of attempts for a key that other clients write concurrently.
const ROUNDS: usize = 4;

/// Maximum number of unknown field names that a load warns about.
const UNKNOWN_FIELDS_MAX: usize = 16;

/// An item and its permit from the memory budget.
type Loading = (Item, OwnedSemaphorePermit);

/// A key that failed to load, in JSON output.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct Unloaded {
    /// The error code, such as `SIBLINGS`.
    error: &'static str,
    key: String,
    key_b64: String,
    /// The key's line number in the source, if the source is a text file.
    #[serde(skip_serializing_if = "Option::is_none")]
    line: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    file: Option<String>,
    #[serde(flatten)]
    words: Explained,
}

/// The result of loading one key.
struct Loaded {
    key: Bytes,
    place: Place,
    source_bytes: u64,
    /// Whether `--cap-ttl` shortened an expiry.
    is_capped: bool,
    outcome: Result<Done, Failure>,
}

/// The outcome for a key that loaded without error.
enum Done {
    /// The key was written. Contains the total size of its values.
    Stored(u64),
    /// The key was written, but no replica could be read, so earlier values may return as siblings.
    StoredBlind(u64),
    /// The key already had these values. Contains their total size.
    Unchanged(u64),
    Skipped,
    /// All of the key's values in the source have expired.
    Expired,
}

struct Loader<'a> {
    settings: &'a Settings,
    connection: &'a Connection,
    how: &'a How,
    target: &'a Target,
    proof: Proof,
    batcher: Batcher,
    alone: Semaphore,
}

/// The evidence required before the put of an already stored value can be skipped.
struct Proof {
    /// Number of replicas to read.
    r: u32,
    /// Number of those replicas that must hold all of the key's values.
    w: u32,
}

pub(crate) async fn run(
    settings: &Settings,
    connection: &Connection,
    args: Load,
) -> Result<Exit, Failure> {
    if_protected(settings, "loading values").await?;
    let args = Arc::new(args);
    let asked = Arc::clone(&args);
    let opened = tokio::task::spawn_blocking(move || source::open(&asked)).await;
    let source = opened.map_err(|error| Failure::internal(error.to_string())).flatten()?;
    let how = How {
        parallel: args.parallel.into(),
        on_conflict: args.on_conflict,
        cap_ttl: args.cap_ttl,
        integers: args.integers,
        quorum: args.quorum.clone(),
    };
    store(settings, connection, &how, source).await
}

/// Options that control how values are stored.
pub(crate) struct How {
    /// Maximum number of keys in flight.
    pub parallel: usize,
    pub on_conflict: OnConflict,
    /// Whether to shorten an expiry beyond the keyspace's maximum TTL instead of rejecting the key.
    pub cap_ttl: bool,
    pub integers: Integers,
    pub quorum: WriteQuorum,
}

impl How {
    /// Rejects quorum options that the keyspace cannot honour. The cluster checks only the keys
    /// that are written, and a restore must fail before it changes its first keyspace.
    pub(crate) fn check(&self, keyspace: &Keyspace) -> Result<(), Failure> {
        let (name, is_linearizable) = (&keyspace.name, keyspace.mode() == Mode::Linearizable);
        let w_max = keyspace.n;
        let failure = match self.quorum.w {
            Some(w) if !(1..=w_max).contains(&w) => {
                let what = format!("--w {w} is invalid for keyspace {name}");
                Failure::new(Exit::Usage, "QUORUM_INVALID", what)
                    .why(format!("W must be between 1 and {w_max}"))
            }
            _ if is_linearizable && self.quorum.sloppy => {
                let what = format!("--sloppy is invalid for keyspace {name}");
                Failure::new(Exit::Usage, "ARGUMENT_INVALID", what)
                    .why("a linearizable keyspace always writes to a majority of the replicas")
            }
            _ => return Ok(()),
        };
        Err(failure.state("nothing was changed").advice("repeat the command without that option"))
    }
}

/// Stores all items from a source.
pub(crate) async fn store(
    settings: &Settings,
    connection: &Connection,
    how: &How,
    Source { items, total }: Source,
) -> Result<Exit, Failure> {
    let target = &Target::fetch(connection, &settings.keyspace).await?;
    how.check(&target.keyspace)?;
    let w = how.quorum.w.unwrap_or(target.keyspace.w);
    let r = w.max(target.keyspace.r).min(target.keyspace.n);
    let (batcher, asked) = Batcher::new();
    let alone = Semaphore::new(ALONE_MAX);
    let loader =
        Loader { settings, connection, how, target, proof: Proof { r, w }, batcher, alone };
    let progress = Progress::new(settings, "load", total);
    tokio::select! {
        exit = loader.drain(read_ahead(items), progress) => exit,
        () = asked.send(settings, connection, target, r) => unreachable!("the batcher runs for as long as the loader exists"),
    }
}

/// Reads a source on a separate thread, as far ahead as the memory budget allows.
fn read_ahead(items: Items) -> mpsc::Receiver<Result<Loading, Failure>> {
    let (to, from) = mpsc::channel(AHEAD);
    let runtime = tokio::runtime::Handle::current();
    let budget = Arc::new(Semaphore::new(BUDGET_KIB as usize));
    let broken_off = to.clone();
    let reader = tokio::task::spawn_blocking(move || {
        for item in items {
            let room = item.as_ref().map_or(0, |item| item.source_bytes / 1024 + 1);
            let room = u32::try_from(room).map_or(BUDGET_KIB, |room| room.min(BUDGET_KIB));
            let Ok(room) = runtime.block_on(Arc::clone(&budget).acquire_many_owned(room)) else {
                return;
            };
            let failed = item.is_err();
            if to.blocking_send(item.map(|item| (item, room))).is_err() || failed {
                return;
            }
        }
    });
    // Report a reader panic, which would otherwise look like the end of the source.
    tokio::spawn(async move {
        if let Err(fault) = reader.await {
            let failure = Failure::internal(format!("failed to read the source: {fault}"));
            let _ = broken_off.send(Err(failure)).await;
        }
    });
    from
}

impl Loader<'_> {
    async fn drain(
        &self,
        mut items: mpsc::Receiver<Result<Loading, Failure>>,
        mut progress: Progress,
    ) -> Result<Exit, Failure> {
        let parallel = self.how.parallel;
        let (mut turns, mut loading) = (Turns::default(), FuturesUnordered::new());
        let (mut score, mut stopped, mut at_end) = (Score::default(), None, false);
        let mut reported_fields = BTreeSet::new();
        loop {
            let has_room = !at_end && loading.len() < parallel && turns.waiting < WAITING_MAX;
            tokio::select! {
                item = items.recv(), if has_room => match item {
                    Some(Ok(item)) => {
                        self.warn_of_unknown_fields(&item.0, &mut reported_fields, &progress);
                        let first = turns.enter(item.0.key.clone(), item);
                        loading.extend(first.map(|item| self.load(item)));
                    }
                    end => {
                        stopped = end.and_then(Result::err);
                        at_end = true;
                    }
                },
                Some(loaded) = loading.next() => {
                    loading.extend(turns.leave(&loaded.key).map(|item| self.load(item)));
                    if let Some(failed) = score.count(&loaded) {
                        let line = output::one_line(&failed)?;
                        progress.aside(|| output::write(line.as_bytes()))?;
                    }
                    progress.show(&score.tally);
                }
                else => break,
            }
            // If no node is reachable, the remaining keys would only fail slowly, one by one.
            if score.unreachable > 2 * parallel.min(ALONE_MAX) {
                let what = "load stopped: no node is reachable";
                let failure = Failure::new(Exit::Unreachable, "UNREACHABLE", what);
                stopped = Some(failure.state("the rest of the source was not loaded"));
                break;
            }
        }
        drop(loading);
        self.conclude(&score, stopped, &progress)
    }

    /// Warns once about each unknown field. Such fields are accepted, but a misspelled `ttl` must
    /// not go unnoticed.
    fn warn_of_unknown_fields(
        &self,
        item: &Item,
        reported: &mut BTreeSet<String>,
        progress: &Progress,
    ) {
        for name in &item.unknown_fields {
            if reported.len() < UNKNOWN_FIELDS_MAX && reported.insert(name.clone()) {
                let warning = format!("warning: ignoring unknown field {name:?}");
                progress.aside(|| output::note(self.settings, &warning));
            }
        }
    }

    fn conclude(
        &self,
        score: &Score,
        stopped: Option<Failure>,
        progress: &Progress,
    ) -> Result<Exit, Failure> {
        let seconds = progress.finish().as_secs_f64();
        let Tally { keys, unchanged, skipped, failed, bytes, .. } = score.tally;
        let size = proto::format::size(bytes);
        let mut text = format!("loaded {keys} keys, {size} in {seconds:.1} s, {failed} failed");
        if unchanged > 0 {
            text += &format!(", {unchanged} unchanged");
        }
        if skipped > 0 {
            text += &format!(", {skipped} skipped");
        }
        if score.expired > 0 {
            text += &format!(" ({} expired)", score.expired);
        }
        if score.capped > 0 {
            text += &format!(", {} capped to the maximum TTL", score.capped);
        }
        output::note(self.settings, &text);
        if score.blind > 0 && self.target.keeps_siblings() {
            let warning = format!(
                "warning: {} keys were written while none of their replicas could be read; \
                 their earlier values, if any, will return as siblings",
                score.blind
            );
            output::note(self.settings, &warning);
        }
        let done = keys + skipped;
        match stopped {
            Some(failure) if done == 0 => Err(failure),
            Some(failure) => {
                failure.report(self.settings.shape());
                Ok(Exit::Partial)
            }
            None => Ok(Exit::of_many(done, &score.exits)),
        }
    }

    async fn load(&self, (item, _room): Loading) -> Loaded {
        let Item { key, values, is_all, context, place, source_bytes, .. } = item;
        let mut is_capped = false;
        let outcome = async {
            let mut values = match values {
                Values::Here(values) => values,
                Values::File(file) => vec![read_file(&file).await?.into()],
                Values::Bad(failure) => return Err(failure),
            };
            is_capped = self.target.admit(&mut values, self.how.cap_ttl)?;
            if values.is_empty() {
                return Ok(Done::Expired);
            }
            if self.how.integers.sum_integers {
                sum_integers(&mut values)?;
            }
            values.sort();
            merge_empty(&mut values);
            if !self.target.keeps_siblings() {
                merge_identical(&mut values);
            }
            self.store(&key, &values, is_all, context.as_ref()).await
        };
        let outcome = outcome.await;
        Loaded { key, place, source_bytes, is_capped, outcome }
    }

    /// Stores these values under a key. If `is_all` is set, the key ends up with no other values.
    async fn store(
        &self,
        key: &Bytes,
        values: &[Value],
        is_all: bool,
        context: Option<&Bytes>,
    ) -> Result<Done, Failure> {
        let bytes = values.iter().map(|value| value.bytes.len() as u64).sum();
        let (now_ms, keeps_siblings) = (self.target.now_ms(), self.target.keeps_siblings());
        let protects_counters = !self.how.integers.plain_integers;
        let wanted =
            Wanted { key, values, is_all, context, now_ms, keeps_siblings, protects_counters };
        // A dumped counter that is written blindly would be summed with the original when it returns.
        let may_be_counter = protects_counters
            && keeps_siblings
            && context.is_some()
            && values.iter().any(|value| counter::integer(&value.bytes).is_some());
        let may_write_blind = self.may_write_blind() && !may_be_counter;
        let replaces = self.how.on_conflict == OnConflict::Replace;
        'rounds: for round in 0..ROUNDS {
            let (found, proven, is_blind) = match self.look(key).await {
                Ok((found, proven)) => (found, proven, false),
                // With all replicas down, fallbacks accept a write but cannot prove a key absent.
                Err(failure) if failure.code() == "QUORUM_UNMET" && may_write_blind => {
                    (GetReply::default(), false, true)
                }
                Err(failure) => return Err(failure),
            };
            let puts = match todo(self.how.on_conflict, &found, proven, &wanted) {
                Todo::Skip => return Ok(Done::Skipped),
                Todo::NeedsSiblings => {
                    return Err(self.target.siblings_unsupported(key, values.len()));
                }
                Todo::InflatesCounter => return Err(inflates_counter(key)),
                Todo::Nothing if replaces && found.siblings.len() > values.len() => {
                    return Err(replaced_none(key));
                }
                Todo::Nothing if round == 0 => return Ok(Done::Unchanged(bytes)),
                Todo::Nothing => return Ok(Done::Stored(bytes)),
                Todo::Put(puts) => puts,
            };
            // In a linearizable keyspace a context makes the put conditional, but an absent key may
            // have none.
            let only_if = match self.target.is_linearizable() && found.siblings.is_empty() {
                true => OnlyIf::Absent,
                false => OnlyIf::Unspecified,
            };
            let mut siblings = 0;
            for put in puts {
                siblings = match self.put(key, put, only_if).await {
                    // Another client wrote the key after it was read.
                    Err(failure) if failure.code() == "CONDITION_FAILED" && round + 1 < ROUNDS => {
                        continue 'rounds;
                    }
                    outcome => outcome?,
                };
            }
            // More siblings than were written means that another client wrote the key after it was
            // read.
            if !replaces || siblings <= values.len() {
                return Ok(if is_blind { Done::StoredBlind(bytes) } else { Done::Stored(bytes) });
            }
        }
        let what = format!("{} has siblings because other clients keep writing to it", key::show(key));
        Err(Failure::new(Exit::Conflict, "SIBLINGS", what)
            .state("the loaded value is one of the siblings; repeating the load replaces them all"))
    }

    /// Returns whether a key that cannot be read may be written anyway. The write must be sloppy,
    /// and must not displace a value that `--on-conflict` protects.
    fn may_write_blind(&self) -> bool {
        let is_sloppy = self.target.keyspace.mode() == Mode::Sloppy;
        let is_allowed = match self.how.on_conflict {
            OnConflict::Replace => true,
            OnConflict::Sibling => self.target.keeps_siblings(),
            OnConflict::Skip => false,
        };
        is_allowed && strict(&self.how.quorum).map_or(is_sloppy, |strict| !strict)
    }

    /// Reads a key. Also returns whether its values are on as many replicas as a put would require.
    async fn look(&self, key: &Bytes) -> Result<(GetReply, bool), Failure> {
        let (reply, proven) = self.read(key).await?;
        // A linearizable read only returns what a majority holds, but does not list the replicas.
        let is_majority = self.target.is_linearizable() && self.proof.w <= self.target.keyspace.w;
        Ok((reply, proven || is_majority))
    }

    async fn read(&self, key: &Bytes) -> Result<(GetReply, bool), Failure> {
        if let Some(outcome) = self.batcher.get(key).await
            && let Some(get_outcome::Outcome::Found(reply)) = outcome.outcome
        {
            reply.siblings.iter().try_for_each(|sibling| value::verify(key, sibling))?;
            return Ok((reply, outcome.held_by >= self.proof.w));
        }
        // Boxed, like the put below, because few keys take this path and it would enlarge every
        // future.
        Box::pin(self.look_alone(key)).await
    }

    async fn look_alone(&self, key: &Bytes) -> Result<(GetReply, bool), Failure> {
        let _place = self.alone.acquire().await;
        let Proof { r, w } = self.proof;
        match fetch(self.settings, self.connection, key, Some(r), true).await {
            Ok(reply) => {
                // A response from a fallback does not prove that a value is stored.
                let answers = reply.replicas.iter().map(|replica| replica.verdict());
                let holding = answers.filter(|verdict| *verdict == Verdict::Match).count();
                return Ok((reply, holding >= w as usize));
            }
            Err(failure) if failure.code() == "QUORUM_UNMET" && !self.target.is_linearizable() => {}
            Err(failure) => return Err(failure),
        }
        Ok((current(self.settings, self.connection, key).await?.reply, false))
    }

    /// Sends a put and returns the key's resulting number of siblings.
    async fn put(&self, key: &Bytes, put: Put, only_if: OnlyIf) -> Result<usize, Failure> {
        let Put { value, expiry, context, instead, request_id } = put;
        let put = |context: Bytes| async {
            let (settings, quorum) = (self.settings, &self.how.quorum);
            let (value, request_id) = (value.clone(), request_id.clone());
            let what = (value.clone(), context.clone(), request_id.clone());
            let batcher = batcher::request(settings, key, what, only_if, quorum);
            let retry = match self.batcher.put(batcher, expiry).await {
                Batched::Done(put_outcome::Outcome::Stored(reply)) => return Ok(reply),
                Batched::Done(put_outcome::Outcome::Failed(detail)) => {
                    let status = proto::error::status(&detail);
                    return Err(Failure::of_status(&status, &format!("put {}", key::show(key))));
                }
                Batched::NotSent => false,
                Batched::Unknown => true,
            };
            let _place = self.alone.acquire().await;
            let write = Writing::new(key, (value, context), self.target.ttl_ms(expiry))?;
            let write = Writing { request_id, only_if, retry, ..write };
            Box::pin(send(settings, self.connection, write, quorum)).await
        };
        let reply = match (put(context).await, instead) {
            (Err(failure), Some(seen)) if is_full(&failure) => put(seen).await?,
            (reply, _) => reply?,
        };
        Ok(reply.siblings as usize)
    }
}

/// Returns whether the error means that the key cannot take another sibling.
fn is_full(failure: &Failure) -> bool {
    matches!(failure.code(), "OBJECT_TOO_LARGE" | "TOO_MANY_SIBLINGS")
}

fn inflates_counter(key: &[u8]) -> Failure {
    let what = format!("{} may be a counter, and loading it would change its sum", key::show(key));
    Failure::new(Exit::Conflict, "SIBLINGS", what)
        .why("the load has to keep the current integer, and the next increment would sum both")
        .state("the key was not changed")
        .advice(
            "fix any unreadable line, then use --on-conflict replace or --on-conflict skip\n\
             to keep both integers, add --plain-integers",
        )
}

fn replaced_none(key: &[u8]) -> Failure {
    let what = format!("{} has other values, which were not replaced", key::show(key));
    Failure::new(Exit::Conflict, "SIBLINGS", what)
        .why("an adjacent line is unreadable and may contain one of those values")
        .state("the loaded value is one of the key's siblings")
}

/// Totals for all keys of a load.
#[derive(Default)]
struct Score {
    tally: Tally,
    /// Number of keys skipped because all their values had expired.
    expired: u64,
    /// Number of keys written with a shortened expiry.
    capped: u64,
    /// Number of keys written although none of their replicas could be read.
    blind: u64,
    exits: Vec<Exit>,
    /// Number of consecutive keys that failed because no node was reachable.
    unreachable: usize,
}

impl Score {
    /// Records a key's outcome. Returns a failure report if the key failed.
    fn count(&mut self, loaded: &Loaded) -> Option<Unloaded> {
        self.tally.source_bytes += loaded.source_bytes;
        match &loaded.outcome {
            Ok(Done::Skipped) => self.tally.skipped += 1,
            Ok(Done::Expired) => {
                self.tally.skipped += 1;
                self.expired += 1;
            }
            Ok(Done::Stored(bytes) | Done::StoredBlind(bytes) | Done::Unchanged(bytes)) => {
                self.blind += u64::from(matches!(loaded.outcome, Ok(Done::StoredBlind(_))));
                self.tally.keys += 1;
                self.tally.bytes += bytes;
                self.tally.unchanged += u64::from(matches!(loaded.outcome, Ok(Done::Unchanged(_))));
                self.capped += u64::from(loaded.is_capped);
                self.unreachable = 0;
            }
            Err(failure) => {
                self.tally.failed += 1;
                self.exits.push(failure.exit);
                self.unreachable += usize::from(failure.exit == Exit::Unreachable);
                return Some(report(loaded, failure));
            }
        }
        None
    }
}

/// Per-key queues that let different keys load concurrently while items with the same key stay in
/// source order.
struct Turns<T> {
    /// The items queued behind each key in flight.
    after: HashMap<Bytes, VecDeque<T>>,
    waiting: usize,
}

impl<T> Default for Turns<T> {
    fn default() -> Self {
        Self { after: HashMap::new(), waiting: 0 }
    }
}

impl<T> Turns<T> {
    /// Returns the item if it can start immediately, and otherwise queues it.
    fn enter(&mut self, key: Bytes, item: T) -> Option<T> {
        if let Some(after) = self.after.get_mut(&key) {
            after.push_back(item);
            self.waiting += 1;
            return None;
        }
        self.after.insert(key, VecDeque::new());
        Some(item)
    }

    /// Marks the key's current item as finished and returns the next one, if any.
    fn leave(&mut self, key: &Bytes) -> Option<T> {
        let next = self.after.get_mut(key)?.pop_front();
        match next {
            Some(_) => self.waiting -= 1,
            None => drop(self.after.remove(key)),
        }
        next
    }
}

async fn read_file(file: &TreeFile) -> Result<Bytes, Failure> {
    check_size(usize::try_from(file.length).unwrap_or(usize::MAX))?;
    let read = tokio::fs::read(&file.path).await;
    read.map(Bytes::from).map_err(|error| Failure::file(&file.path, &error))
}

fn report(loaded: &Loaded, failure: &Failure) -> Unloaded {
    let (line, file) = match &loaded.place {
        Place::Line(number) => (Some(*number), None),
        Place::File(path) => (None, Some(path.display().to_string())),
    };
    Unloaded {
        error: failure.code(),
        key: key::show(&loaded.key),
        key_b64: value::base64(&loaded.key),
        line,
        file,
        words: failure.explained(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_of_the_reader_is_not_taken_for_the_end_of_the_source() {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let next = runtime.block_on(async {
            let faulty = std::iter::once_with(|| panic!("simulated reader panic"));
            read_ahead(Box::new(faulty)).recv().await
        });
        assert_eq!(next.unwrap().err().unwrap().exit, Exit::Internal);
    }

    #[test]
    fn what_is_said_of_one_key_is_done_in_order_and_holds_nobody_up() {
        let [a, b] = ["a", "b"].map(Bytes::from);
        let mut turns = Turns::default();
        assert_eq!(turns.enter(a.clone(), 1), Some(1));
        assert_eq!((turns.enter(a.clone(), 2), turns.enter(a.clone(), 3)), (None, None));
        assert_eq!((turns.enter(b.clone(), 4), turns.waiting), (Some(4), 2));
        assert_eq!((turns.leave(&a), turns.leave(&b)), (Some(2), None));
        assert_eq!((turns.leave(&a), turns.leave(&a), turns.waiting), (Some(3), None, 0));
        assert_eq!(turns.enter(a, 5), Some(5));
        assert_eq!(turns.after.len(), 1, "finished keys must be removed");
    }
}
