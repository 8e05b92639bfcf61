//! `load`: imports values from JSON, a table, a directory tree, Redis or another store's export.

mod batcher;
mod expiry;
mod export;
mod input;
mod item;
mod json;
mod padding;
mod preview;
mod puts;
mod queues;
mod redis;
mod repeats;
mod report;
mod source;
mod table;
mod target;
mod unsettled;

use super::tree::TreeFile;
use crate::args::{ExportFormat, IntegerOptions, LoadArgs, OnConflict, WriteQuorum};
use crate::commands::data::get::fetch_key;
use crate::commands::data::write::{PutParams, read_current_values, send_put, strict_override};
use crate::config::Settings;
use crate::confirm::confirm_if_protected;
use crate::connection::Connection;
use crate::connection::batch::item_error;
use crate::error::{Failure, FailureDetails};
use crate::exit::Exit;
use crate::output::progress::{Progress, ProgressTotals};
use crate::value::check_size;
use crate::{counter, key, output, value};
use batcher::Batcher;
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use kvd_client::cluster::AttemptLog;
use proto::v1::replica_answer::Verdict;
use proto::v1::{GetReply, Keyspace, Mode, OnlyIf, PutRequest, get_outcome};
use puts::{
    DesiredState, KeyAction, PlannedPut, merge_empty_values, merge_identical_values, plan_key,
    sum_integers,
};
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

pub(crate) use expiry::Expiry;
pub(crate) use item::{ItemValues, Items, LoadItem, LoadValue, SourcePosition};
pub(crate) use preview::{LoadEffect, predict_effect};
pub(crate) use report::{LoadCounts, LoadReport, ReportFile};
pub(crate) use source::Source;
pub(crate) use target::TargetKeyspace;

/// Memory budget for values that have been read but not yet stored, in KiB. Reading pauses while
/// the budget is exhausted.
const BUDGET_KIB: u32 = 256 * 1024;

/// Maximum number of items that the reader thread buffers for the loader.
const READ_AHEAD_MAX: usize = 1024;

/// Default number of keys in flight for each node that receives batches, which is enough to fill a
/// batch for every node.
const PARALLEL_PER_NODE: usize = 1024;

/// The upper bound of the default number of keys in flight.
const PARALLEL_MAX: usize = 32 * 1024;

/// Maximum number of concurrent unbatched requests.
const UNBATCHED_MAX: usize = 64;

/// Maximum number of items that may be queued while waiting for an earlier write to the same key.
/// Reading from the source pauses when this limit is reached.
const WAITING_MAX: usize = 1024;

/// Maximum number of attempts to write a key when the write conflicts with concurrent writes from
/// other clients.
const ATTEMPTS_MAX: usize = 4;

/// Maximum number of distinct unknown JSON fields for which `kvctl load` prints a warning.
const UNKNOWN_FIELDS_MAX: usize = 16;

/// An item to load, paired with the semaphore permit that accounts for its memory use.
struct BudgetedItem {
    item: LoadItem,
    permit: OwnedSemaphorePermit,
}

/// The JSON output for a key that could not be loaded.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct FailedKey {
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
    words: FailureDetails,
}

impl FailedKey {
    /// Describes a failed key that has no position in a source.
    pub(crate) fn new(key: &[u8], failure: &Failure) -> Self {
        Self {
            error: failure.code(),
            key: key::to_display_string(key),
            key_b64: crate::encoding::to_base64(key),
            line: None,
            file: None,
            words: failure.details(),
        }
    }
}

/// The result of loading one key.
struct KeyResult {
    key: Bytes,
    place: SourcePosition,
    source_bytes: u64,
    /// Whether `--cap-ttl` reduced a value's TTL to the keyspace's maximum.
    is_capped: bool,
    outcome: Result<KeyOutcome, Failure>,
}

/// The outcome for a key that loaded without error.
enum KeyOutcome {
    /// The key was written. Contains the total size of its values.
    Stored(u64),
    /// The key was written without being read first, because no replica could serve the read.
    /// Values that the key had before the write may reappear as siblings.
    StoredBlind(u64),
    /// The write was skipped because the cluster already stored the same values for the key.
    /// Contains the total size of the values.
    Unchanged(u64),
    Skipped,
    /// The keyspace cannot store the key, so it was not read from the source.
    Unsupported,
    /// All of the key's values in the source have expired.
    Expired,
}

struct Loader<'a> {
    settings: &'a Settings,
    connection: &'a Connection,
    options: &'a LoadOptions,
    target: &'a TargetKeyspace,
    skip_quorum: SkipQuorum,
    batcher: Batcher,
    unbatched_permits: Semaphore,
}

/// Quorum settings for the read that precedes each put. The put is skipped if this read finds that
/// enough replicas already store the value.
struct SkipQuorum {
    /// Number of replicas to read.
    r: u32,
    /// Minimum number of replicas that must hold all of the key's values.
    w: u32,
}

pub(crate) async fn run(
    settings: &Settings,
    connection: &Connection,
    args: LoadArgs,
) -> Result<Exit, Failure> {
    let report = ReportFile::create(args.report.clone(), args.file.as_deref())?;
    let mut counts = LoadCounts::default();
    let result = open_and_load(settings, connection, args, &mut counts).await;
    report.finish(counts, result)
}

async fn open_and_load(
    settings: &Settings,
    connection: &Connection,
    args: LoadArgs,
    counts: &mut LoadCounts,
) -> Result<Exit, Failure> {
    confirm_if_protected(settings, "loading values").await?;
    let args = Arc::new(args);
    let asked = Arc::clone(&args);
    let omissions = redis::Omissions::default();
    let reported = omissions.clone();
    let dropped = export::DroppedMetadata::default();
    let counted = dropped.clone();
    let opened = tokio::task::spawn_blocking(move || {
        redis::open_source(&asked, reported).unwrap_or_else(|| source::open_source(&asked, counted))
    })
    .await;
    let mut source = opened.map_err(|error| Failure::internal(error.to_string())).flatten()?;
    omissions.adapt_to_target(connection, &settings.keyspace).await?;

    let repeats = repeats::Repeats::default();
    // A tree has no repeats, and those of a Redis scan are harmless.
    if args.tree.is_none() && !omissions.is_redis_source() {
        source.items = repeats.track(source.items, args.from == Some(ExportFormat::Dynamodb));
    }

    let options = LoadOptions {
        parallel: args.parallel.map(usize::from),
        on_conflict: args.on_conflict,
        cap_ttl: args.cap_ttl,
        integers: args.integers,
        quorum: args.quorum.clone(),
        warns_about_padded_keys: args.key.is_some(),
    };
    let exit = load_source(settings, connection, &options, source, counts).await;

    repeats.report(counts);
    omissions.print(settings);
    if let Some(format) = args.from {
        dropped.print(format);
    }
    exit
}

/// Options that control how values are stored.
pub(crate) struct LoadOptions {
    /// Maximum number of keys in flight. The default depends on the size of the cluster.
    pub parallel: Option<usize>,
    pub on_conflict: OnConflict,
    /// Whether to reduce a TTL that exceeds the keyspace's maximum to that maximum. If false, the
    /// key is rejected.
    pub cap_ttl: bool,
    pub integers: IntegerOptions,
    pub quorum: WriteQuorum,
    /// Whether to warn about a key that begins or ends with whitespace.
    pub warns_about_padded_keys: bool,
}

impl LoadOptions {
    /// Checks that the quorum options are valid for the keyspace. The cluster also validates the
    /// options, but not until the first write. Checking them in advance lets a restore fail before
    /// it has modified any keyspace.
    pub(crate) fn validate_quorum(&self, keyspace: &Keyspace) -> Result<(), Failure> {
        let (name, is_linearizable) = (&keyspace.name, keyspace.mode() == Mode::Linearizable);
        let w_max = proto::region::quorum_n(keyspace);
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

    /// Converts a key's source values to the sorted values that the keyspace will store. Returns
    /// whether any TTL was capped.
    fn prepare_values(
        &self,
        target: &TargetKeyspace,
        values: &mut Vec<LoadValue>,
    ) -> Result<bool, Failure> {
        target.check_types(values)?;
        let is_capped = target.apply_ttl_policy(values, self.cap_ttl)?;
        if self.integers.sum_integers {
            sum_integers(values)?;
        }
        values.sort();
        merge_empty_values(values);
        if !target.keeps_siblings() {
            merge_identical_values(values);
        }
        Ok(is_capped)
    }
}

/// Writes all items from a source to the cluster, adds their outcomes to `counts` and returns the
/// exit code.
pub(crate) async fn load_source(
    settings: &Settings,
    connection: &Connection,
    options: &LoadOptions,
    Source { items, total }: Source,
    counts: &mut LoadCounts,
) -> Result<Exit, Failure> {
    let target = &TargetKeyspace::fetch(connection, &settings.keyspace).await?;
    options.validate_quorum(&target.keyspace)?;
    connection.enable_routing().await.map_err(|it| it.state("nothing was loaded"))?;
    // The cluster may serve the load from any of the keyspace's regions, including the smallest.
    let regions = target
        .keyspace
        .regions
        .iter()
        .filter(|_| target.keyspace.scope() == proto::v1::Scope::Regional);
    let n = regions.map(|it| it.n).min().unwrap_or(target.keyspace.n);
    let w = options.quorum.w.unwrap_or(target.keyspace.w);
    let r = w.max(target.keyspace.r).min(n);
    let (batcher, asked) = Batcher::new();
    let unbatched_permits = Semaphore::new(UNBATCHED_MAX);
    let loader = Loader {
        settings,
        connection,
        options,
        target,
        skip_quorum: SkipQuorum { r, w },
        batcher,
        unbatched_permits,
    };
    let progress = Progress::new(settings, "load", total);
    tokio::select! {
        exit = loader.load_all(spawn_reader(items), progress, counts) => exit,
        () = asked.run(settings, connection, target, r) => unreachable!("the batcher runs for as long as the loader exists"),
    }
}

/// Spawns a thread that reads the source ahead of the loader, limited by the memory budget. Returns
/// the channel on which the items arrive.
fn spawn_reader(items: Items) -> mpsc::Receiver<Result<BudgetedItem, Failure>> {
    let (to, from) = mpsc::channel(READ_AHEAD_MAX);
    let runtime = tokio::runtime::Handle::current();
    let budget = Arc::new(Semaphore::new(BUDGET_KIB as usize));
    let error_sender = to.clone();
    let reader = tokio::task::spawn_blocking(move || {
        for item in items {
            let permits = item.as_ref().map_or(0, |item| item.source_bytes / 1024 + 1);
            let permits =
                u32::try_from(permits).map_or(BUDGET_KIB, |permits| permits.min(BUDGET_KIB));
            let Ok(permits) = runtime.block_on(Arc::clone(&budget).acquire_many_owned(permits))
            else {
                return;
            };
            let failed = item.is_err();
            if to.blocking_send(item.map(|item| BudgetedItem { item, permit: permits })).is_err()
                || failed
            {
                return;
            }
        }
    });
    // Report a reader panic, which would otherwise look like the end of the source.
    tokio::spawn(async move {
        if let Err(fault) = reader.await {
            let failure = Failure::internal(format!("failed to read the source: {fault}"));
            let _ = error_sender.send(Err(failure)).await;
        }
    });
    from
}

impl Loader<'_> {
    async fn load_all(
        &self,
        mut items: mpsc::Receiver<Result<BudgetedItem, Failure>>,
        mut progress: Progress,
        counts: &mut LoadCounts,
    ) -> Result<Exit, Failure> {
        let parallel = self.options.parallel.unwrap_or_else(|| self.default_parallelism());
        let (mut queues, mut loading) = (KeyQueues::default(), FuturesUnordered::new());
        let (mut totals, mut stopped, mut at_end) = (LoadTotals::default(), None, false);
        let mut reported_fields = BTreeSet::new();
        let mut checks_padding = self.options.warns_about_padded_keys;
        loop {
            let has_capacity = !at_end && loading.len() < parallel && queues.waiting < WAITING_MAX;
            tokio::select! {
                item = items.recv(), if has_capacity => match item {
                    Some(Ok(_)) if self.batcher.unsettled_keys().is_full() => {
                        stopped = Some(unsettled_limit_error());
                        at_end = true;
                    }
                    Some(Ok(next)) => {
                        self.warn_about_unknown_fields(&next.item, &mut reported_fields, &progress);
                        checks_padding = checks_padding && !self.warn_if_padded(&next.item, &progress);
                        let first = queues.start_or_enqueue(next.item.key.clone(), next);
                        loading.extend(first.map(|item| self.load_item(item)));
                    }
                    end => {
                        stopped = end.and_then(Result::err);
                        at_end = true;
                    }
                },
                Some(loaded) = loading.next() => {
                    loading.extend(queues.finish_and_dequeue(&loaded.key).map(|item| self.load_item(item)));
                    if let Err(failure) = &loaded.outcome
                        && failure.code() == "KEYSPACE_FULL"
                        && !at_end
                    {
                        stopped = Some(failure.clone().state("the rest of the source was not loaded"));
                        at_end = true;
                    }
                    if let Some(failed) = totals.record(&loaded) {
                        let line = output::to_json_line(&failed)?;
                        progress.suspend(|| output::write(line.as_bytes()))?;
                    }
                    progress.show(&totals.tally);
                }
                else => break,
            }
            // If no node is reachable, the remaining keys would only fail slowly, one by one.
            if totals.unreachable > 2 * parallel.min(UNBATCHED_MAX) {
                let what = "load stopped: no node is reachable";
                let failure = Failure::new(Exit::Unreachable, "UNREACHABLE", what);
                stopped = Some(failure.state("the rest of the source was not loaded"));
                break;
            }
        }
        drop(loading);
        totals.add_to(counts);
        counts.stopped_by = counts.stopped_by.or(stopped.as_ref().map(Failure::code));
        self.finish(&totals, stopped, &progress)
    }

    fn default_parallelism(&self) -> usize {
        // Each linearizable key needs its own consensus round, however large its batch is.
        let ring = self.connection.cluster().ring().filter(|_| !self.target.is_linearizable());
        let nodes = ring.and_then(|it| Some(it.placement(&self.settings.keyspace)?.nodes().len()));
        (PARALLEL_PER_NODE * nodes.unwrap_or(1)).clamp(PARALLEL_PER_NODE, PARALLEL_MAX)
    }

    /// Prints one warning for each distinct unknown JSON field. Unknown fields are ignored, so the
    /// warning helps the user notice a misspelled field name.
    fn warn_about_unknown_fields(
        &self,
        item: &LoadItem,
        reported: &mut BTreeSet<String>,
        progress: &Progress,
    ) {
        for name in &item.unknown_fields {
            if reported.len() < UNKNOWN_FIELDS_MAX && reported.insert(name.clone()) {
                let warning = format!("warning: ignoring unknown field {name:?}");
                progress.suspend(|| output::print_note(self.settings, &warning));
            }
        }
    }

    /// Prints a warning and returns true if the key begins or ends with whitespace, which is easy
    /// to overlook in a table.
    fn warn_if_padded(&self, item: &LoadItem, progress: &Progress) -> bool {
        let SourcePosition::Line(line) = item.position else { return false };
        let is_padded = item.key.trim_ascii().len() < item.key.len();
        if is_padded {
            let warning = format!(
                "warning: line {line}: the key \"{}\" begins or ends with whitespace; such keys \
                 are stored as written",
                key::to_display_string(&item.key)
            );
            progress.suspend(|| output::print_note(self.settings, &warning));
        }
        is_padded
    }

    fn finish(
        &self,
        totals: &LoadTotals,
        stopped: Option<Failure>,
        progress: &Progress,
    ) -> Result<Exit, Failure> {
        let seconds = progress.finish().as_secs_f64();
        let ProgressTotals { keys, unchanged, skipped, failed, bytes, .. } = totals.tally;
        let size = proto::format::size(bytes);
        let loaded = proto::format::counted(keys, "key");
        let mut text = format!("loaded {loaded}, {size} in {seconds:.1} s, {failed} failed");
        if unchanged > 0 {
            text += &format!(", {unchanged} unchanged");
        }
        if skipped > 0 {
            text += &format!(", {skipped} skipped");
        }
        if totals.expired > 0 {
            text += &format!(" ({} expired)", totals.expired);
        }
        if totals.capped > 0 {
            text += &format!(", {} capped to the maximum TTL", totals.capped);
        }
        output::print_note(self.settings, &text);
        if totals.blind > 0 && self.target.keeps_siblings() {
            let warning = format!(
                "warning: {} keys were written while none of their replicas could be read; \
                 their earlier values, if any, will return as siblings",
                totals.blind
            );
            output::print_note(self.settings, &warning);
        }
        let done = keys + skipped - totals.unsupported;
        match stopped {
            Some(failure) if done == 0 => Err(failure),
            Some(failure) => {
                failure.report(self.settings.error_format());
                Ok(Exit::Partial)
            }
            None => Ok(Exit::from_outcomes(done, &totals.exits)),
        }
    }

    async fn load_item(&self, budgeted: BudgetedItem) -> KeyResult {
        let BudgetedItem { item, permit: _permit } = budgeted;
        let LoadItem {
            key,
            values,
            is_complete: is_all,
            context,
            position: place,
            source_bytes,
            ..
        } = item;
        let mut is_capped = false;
        let outcome = async {
            let mut values = match values {
                ItemValues::InMemory(values) => values,
                ItemValues::File(file) => vec![read_file(&file).await?.into()],
                ItemValues::Invalid(failure) => return Err(failure),
                ItemValues::Unsupported => return Ok(KeyOutcome::Unsupported),
            };
            is_capped = self.options.prepare_values(self.target, &mut values)?;
            if values.is_empty() {
                return Ok(KeyOutcome::Expired);
            }
            self.store_values(&key, &values, is_all, context.as_ref()).await
        };
        let outcome = outcome.await;
        KeyResult { key, place, source_bytes, is_capped, outcome }
    }

    /// Stores `values` under `key`. `is_all` is true if `values` is known to contain all of the
    /// key's values in the source.
    async fn store_values(
        &self,
        key: &Bytes,
        values: &[LoadValue],
        is_all: bool,
        context: Option<&Bytes>,
    ) -> Result<KeyOutcome, Failure> {
        let bytes = values.iter().map(|value| value.bytes.len() as u64).sum();
        let (now_ms, keeps_siblings) = (self.target.now_ms(), self.target.keeps_siblings());
        let protects_counters = !self.options.integers.plain_integers;
        let desired = DesiredState {
            key,
            values,
            is_complete: is_all,
            context,
            now_ms,
            keeps_siblings,
            protects_counters,
        };
        // A dumped counter that is written blindly would be summed with the original when it
        // returns.
        let may_be_counter = protects_counters
            && keeps_siblings
            && context.is_some()
            && values.iter().any(|value| counter::parse_integer(&value.bytes).is_some());
        let may_write_blind = self.may_write_blind() && !may_be_counter;
        let replaces = self.options.on_conflict == OnConflict::Replace;
        'rounds: for round in 0..ATTEMPTS_MAX {
            let current = self.read_current(key).await;
            let is_lost = current.as_ref().is_err_and(|failure| failure.code() == "KEY_LOST");
            let (found, proven, is_blind) = match current {
                Ok((found, proven)) => (found, proven, false),
                // A lost key has no value to preserve, whatever the conflict policy.
                Err(_) if is_lost => (GetReply::default(), false, false),
                // With all replicas down, fallbacks accept a write but cannot prove a key absent.
                Err(failure) if failure.code() == "QUORUM_UNMET" && may_write_blind => {
                    (GetReply::default(), false, true)
                }
                Err(failure) => return Err(failure),
            };
            let puts = match plan_key(self.options.on_conflict, &found, proven, &desired) {
                KeyAction::Skip => return Ok(KeyOutcome::Skipped),
                KeyAction::NeedsSiblings => {
                    return Err(self.target.siblings_unsupported_error(key, values.len()));
                }
                KeyAction::InflatesCounter => return Err(counter_inflation_error(key)),
                KeyAction::UpToDate if replaces && found.siblings.len() > values.len() => {
                    return Err(not_replaced_error(key));
                }
                KeyAction::UpToDate if round == 0 => return Ok(KeyOutcome::Unchanged(bytes)),
                KeyAction::UpToDate => return Ok(KeyOutcome::Stored(bytes)),
                KeyAction::Put(puts) => puts,
            };
            // In a linearizable keyspace a context makes the put conditional, but an absent key may
            // have none. Only an unconditional put replaces a lost key.
            let is_absent = self.target.is_linearizable() && found.siblings.is_empty() && !is_lost;
            let only_if = if is_absent { OnlyIf::Absent } else { OnlyIf::Unspecified };
            // The memory budget does not cover the old values.
            drop(found);
            let mut siblings = 0;
            for put in puts {
                siblings = match self.put(key, put, only_if).await {
                    // Another client wrote the key after it was read.
                    Err(failure)
                        if failure.code() == "CONDITION_FAILED" && round + 1 < ATTEMPTS_MAX =>
                    {
                        continue 'rounds;
                    }
                    outcome => outcome?,
                };
            }
            // More siblings than were written means that another client wrote the key after it was
            // read.
            if !replaces || siblings <= values.len() {
                return Ok(if is_blind {
                    KeyOutcome::StoredBlind(bytes)
                } else {
                    KeyOutcome::Stored(bytes)
                });
            }
        }
        let what = format!(
            "{} has siblings because other clients keep writing to it",
            key::to_display_string(key)
        );
        Err(Failure::new(Exit::Conflict, "SIBLINGS", what)
            .state("the loaded value is one of the siblings; repeating the load replaces them all"))
    }

    /// Returns whether a key may be written blindly, that is, after the read of its current values
    /// has failed.
    ///
    /// A blind write requires a sloppy quorum. The `--on-conflict` policy must also be `replace`,
    /// or `sibling` in a keyspace that keeps siblings. In all other cases, the loader must know the
    /// existing values in order to preserve them.
    fn may_write_blind(&self) -> bool {
        let is_sloppy = self.target.keyspace.mode() == Mode::Sloppy;
        let is_allowed = match self.options.on_conflict {
            OnConflict::Replace => true,
            OnConflict::Sibling => self.target.keeps_siblings(),
            OnConflict::Skip => false,
        };
        is_allowed && strict_override(&self.options.quorum).map_or(is_sloppy, |strict| !strict)
    }

    /// Reads a key's current values. Also returns whether the values are stored on at least W
    /// replicas.
    async fn read_current(&self, key: &Bytes) -> Result<(GetReply, bool), Failure> {
        let (reply, proven) = self.read_batched(key).await?;
        // A linearizable read only returns what a majority holds, but does not list the replicas.
        let is_majority =
            self.target.is_linearizable() && self.skip_quorum.w <= self.target.keyspace.w;
        Ok((reply, proven || is_majority))
    }

    async fn read_batched(&self, key: &Bytes) -> Result<(GetReply, bool), Failure> {
        if let Some(outcome) = self.batcher.get(key).await
            && let Some(get_outcome::Outcome::Found(reply)) = outcome.outcome
        {
            reply.siblings.iter().try_for_each(|sibling| value::verify_checksum(key, sibling))?;
            return Ok((reply, outcome.held_by >= self.skip_quorum.w));
        }
        // Boxed, like the put below, because few keys take this path and it would enlarge every
        // future.
        Box::pin(self.read_unbatched(key)).await
    }

    async fn read_unbatched(&self, key: &Bytes) -> Result<(GetReply, bool), Failure> {
        let _permit = self.unbatched_permits.acquire().await;
        let SkipQuorum { r, w } = self.skip_quorum;
        match fetch_key(self.settings, self.connection, key, Some(r), true).await {
            Ok(reply) => {
                // A response from a fallback does not prove that a value is stored.
                let answers = reply.replicas.iter().map(|replica| replica.verdict());
                let holding = answers.filter(|verdict| *verdict == Verdict::Match).count();
                return Ok((reply, holding >= w as usize));
            }
            Err(failure) if failure.code() == "QUORUM_UNMET" && !self.target.is_linearizable() => {}
            Err(failure) => return Err(failure),
        }
        Ok((read_current_values(self.settings, self.connection, key).await?.reply, false))
    }

    /// Sends a put and returns the number of siblings that the key has after the write.
    async fn put(&self, key: &Bytes, put: PlannedPut, only_if: OnlyIf) -> Result<usize, Failure> {
        if self.batcher.unsettled_keys().contains(key) {
            return Err(unsettled_key_error(key));
        }
        let PlannedPut {
            value,
            value_type,
            expiry,
            context,
            fallback_context: instead,
            request_id,
        } = put;
        let put = |context: Bytes| async {
            let (settings, quorum) = (self.settings, &self.options.quorum);
            let (value, request_id) = (value.clone(), request_id.clone());
            let request = PutRequest {
                keyspace: settings.keyspace.clone(),
                key: key.clone(),
                value: value.clone(),
                value_type: value_type as i32,
                context: context.clone(),
                request_id: request_id.clone(),
                only_if: only_if.into(),
                w: quorum.w,
                strict: strict_override(quorum),
                ..PutRequest::default()
            };
            let (log, retry) = match self.batcher.put(request, expiry).await {
                Some(Ok(reply)) => return Ok(reply),
                Some(Err(failure)) => match failure.resend {
                    Some(log) => (log, failure.is_in_doubt),
                    None => {
                        let action = format!("put {}", key::to_display_string(key));
                        return Err(item_error(&failure, &action));
                    }
                },
                None => (AttemptLog::default(), false),
            };
            let _permit = self.unbatched_permits.acquire().await;
            let write = PutParams::new(key, value, context, self.target.ttl_ms(expiry))?;
            let write = PutParams { value_type, request_id, only_if, retry, log, ..write };
            let reply = Box::pin(send_put(settings, self.connection, write, quorum)).await;
            reply.map_err(|failure| if retry { failure.with_unknown_outcome() } else { failure })
        };
        let reply = match (put(context).await, instead) {
            (Err(failure), Some(seen)) if is_sibling_limit_error(&failure) => put(seen).await?,
            (reply, _) => reply?,
        };
        Ok(reply.siblings as usize)
    }
}

/// Returns whether the error means that the key has reached its limit on sibling count or total
/// size.
fn is_sibling_limit_error(failure: &Failure) -> bool {
    matches!(failure.code(), "OBJECT_TOO_LARGE" | "TOO_MANY_SIBLINGS")
}

fn unsettled_key_error(key: &[u8]) -> Failure {
    let what = format!("cannot load another value for {}", key::to_display_string(key));
    Failure::new(Exit::Unreachable, "UNREACHABLE", what)
        .why("a node did not respond to an earlier write to the key, and may still apply it")
        .state("this value was not written")
        .advice("repeat the load when all nodes are up")
}

fn unsettled_limit_error() -> Failure {
    Failure::new(Exit::Unreachable, "UNREACHABLE", "load stopped: too many batches got no response")
        .why("the nodes may still apply those batches, and the memory for tracking their keys is full")
        .state("the rest of the source was not loaded")
        .advice("repeat the load when all nodes are up")
}

fn counter_inflation_error(key: &[u8]) -> Failure {
    let what = format!(
        "cannot load {}: the key may be a counter, and loading would change its total",
        key::to_display_string(key)
    );
    Failure::new(Exit::Conflict, "SIBLINGS", what)
        .why(
            "the existing and loaded integers would become siblings, and the next increment \
             would add them together",
        )
        .state("the key was not changed")
        .advice(
            "fix any unreadable line, then use --on-conflict replace or --on-conflict skip\n\
             to keep both integers, add --plain-integers",
        )
}

fn not_replaced_error(key: &[u8]) -> Failure {
    let what = format!("failed to replace all existing values of {}", key::to_display_string(key));
    Failure::new(Exit::Conflict, "SIBLINGS", what)
        .why(
            "an adjacent input line could not be parsed and may contain one of the key's \
             existing values",
        )
        .state("the loaded value is one of the key's siblings")
}

/// Cumulative statistics for one load operation.
#[derive(Default)]
struct LoadTotals {
    tally: ProgressTotals,
    /// Number of keys skipped because all their values had expired.
    expired: u64,
    /// Number of keys skipped because the keyspace cannot store them.
    unsupported: u64,
    /// Number of keys whose TTL was reduced to the keyspace's maximum.
    capped: u64,
    /// Number of keys written without a prior read because no replica could serve the read.
    blind: u64,
    exits: Vec<Exit>,
    /// Number of consecutive keys that failed because no node was reachable.
    unreachable: usize,
}

impl LoadTotals {
    fn add_to(&self, counts: &mut LoadCounts) {
        counts.loaded += self.tally.keys;
        counts.unchanged += self.tally.unchanged;
        counts.skipped += self.tally.skipped;
        counts.expired += self.expired;
        counts.capped += self.capped;
        counts.failed += self.tally.failed;
        counts.bytes += self.tally.bytes;
    }

    /// Records a key's outcome. Returns a failure report if the key failed.
    fn record(&mut self, loaded: &KeyResult) -> Option<FailedKey> {
        self.tally.source_bytes += loaded.source_bytes;
        match &loaded.outcome {
            Ok(KeyOutcome::Skipped) => self.tally.skipped += 1,
            Ok(KeyOutcome::Unsupported) => {
                self.tally.skipped += 1;
                self.unsupported += 1;
            }
            Ok(KeyOutcome::Expired) => {
                self.tally.skipped += 1;
                self.expired += 1;
            }
            Ok(
                KeyOutcome::Stored(bytes)
                | KeyOutcome::StoredBlind(bytes)
                | KeyOutcome::Unchanged(bytes),
            ) => {
                self.blind += u64::from(matches!(loaded.outcome, Ok(KeyOutcome::StoredBlind(_))));
                self.tally.keys += 1;
                self.tally.bytes += bytes;
                self.tally.unchanged +=
                    u64::from(matches!(loaded.outcome, Ok(KeyOutcome::Unchanged(_))));
                self.capped += u64::from(loaded.is_capped);
                self.unreachable = 0;
            }
            Err(failure) => {
                self.tally.failed += 1;
                self.exits.push(failure.exit);
                self.unreachable += usize::from(failure.exit == Exit::Unreachable);
                return Some(build_failure_report(loaded, failure));
            }
        }
        None
    }
}

/// Per-key queues that allow different keys to load concurrently while items with the same key are
/// loaded in source order.
struct KeyQueues<T> {
    /// For each key with a write in flight, the later items for that key that are waiting to be
    /// written.
    queues: HashMap<Bytes, VecDeque<T>>,
    waiting: usize,
}

impl<T> Default for KeyQueues<T> {
    fn default() -> Self {
        Self { queues: HashMap::new(), waiting: 0 }
    }
}

impl<T> KeyQueues<T> {
    /// Returns the item if no other item with the same key is in flight. Otherwise queues the item
    /// and returns `None`.
    fn start_or_enqueue(&mut self, key: Bytes, item: T) -> Option<T> {
        if let Some(after) = self.queues.get_mut(&key) {
            after.push_back(item);
            self.waiting += 1;
            return None;
        }
        self.queues.insert(key, VecDeque::new());
        Some(item)
    }

    /// Marks the in-flight item for `key` as finished and returns the next queued item for that
    /// key, if any.
    fn finish_and_dequeue(&mut self, key: &Bytes) -> Option<T> {
        let next = self.queues.get_mut(key)?.pop_front();
        match next {
            Some(_) => self.waiting -= 1,
            None => drop(self.queues.remove(key)),
        }
        next
    }
}

async fn read_file(file: &TreeFile) -> Result<Bytes, Failure> {
    check_size(usize::try_from(file.length).unwrap_or(usize::MAX))?;
    let read = tokio::fs::read(&file.path).await;
    read.map(Bytes::from).map_err(|error| Failure::file(&file.path, &error))
}

fn build_failure_report(loaded: &KeyResult, failure: &Failure) -> FailedKey {
    let (line, file) = match &loaded.place {
        SourcePosition::Line(number) => (Some(*number), None),
        SourcePosition::File(path) => (None, Some(path.display().to_string())),
        SourcePosition::Server => (None, None),
    };
    FailedKey { line, file, ..FailedKey::new(&loaded.key, failure) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reader_panic_is_not_mistaken_for_end_of_input() {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let next = runtime.block_on(async {
            let faulty = std::iter::once_with(|| panic!("simulated reader panic"));
            spawn_reader(Box::new(faulty)).recv().await
        });
        assert_eq!(next.unwrap().err().unwrap().exit, Exit::Internal);
    }

    #[test]
    fn items_of_one_key_run_in_order_without_blocking_other_keys() {
        let [a, b] = ["a", "b"].map(Bytes::from);
        let mut queues = KeyQueues::default();
        assert_eq!(queues.start_or_enqueue(a.clone(), 1), Some(1));
        assert_eq!(
            (queues.start_or_enqueue(a.clone(), 2), queues.start_or_enqueue(a.clone(), 3)),
            (None, None)
        );
        assert_eq!((queues.start_or_enqueue(b.clone(), 4), queues.waiting), (Some(4), 2));
        assert_eq!((queues.finish_and_dequeue(&a), queues.finish_and_dequeue(&b)), (Some(2), None));
        assert_eq!(
            (queues.finish_and_dequeue(&a), queues.finish_and_dequeue(&a), queues.waiting),
            (Some(3), None, 0)
        );
        assert_eq!(queues.start_or_enqueue(a, 5), Some(5));
        assert_eq!(queues.queues.len(), 1, "finished keys must be removed");
    }
}
