//! Loads many keys concurrently, decides when to stop early, and prints the summary.

use super::item::{LoadItem, SourcePosition};
use super::options::LoadOptions;
use super::ordering::KeyQueues;
use super::outcome::LoadTotals;
use super::reader::BudgetedItem;
use super::report::LoadCounts;
use super::target::TargetKeyspace;
use super::writer::{KeyWriter, UNBATCHED_MAX};
use crate::args::OnConflict;
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::progress::{Progress, ProgressTotals};
use crate::{key, output};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::mpsc;

/// Default number of keys in flight for each node that receives batches, which is enough to fill a
/// batch for every node.
const PARALLEL_PER_NODE: usize = 1024;

/// The upper bound of the default number of keys in flight.
const PARALLEL_MAX: usize = 32 * 1024;

/// Maximum number of items that may be queued while waiting for an earlier write to the same key.
/// Reading from the source pauses when this limit is reached.
const WAITING_MAX: usize = 1024;

pub(super) struct Loader<'a> {
    pub settings: &'a Settings,
    pub connection: &'a Connection,
    pub options: &'a LoadOptions,
    pub target: &'a TargetKeyspace,
    pub writer: KeyWriter<'a>,
}

impl Loader<'_> {
    pub(super) async fn load_all(
        &self,
        mut items: mpsc::Receiver<Result<BudgetedItem, Failure>>,
        mut progress: Progress,
        counts: &mut LoadCounts,
    ) -> Result<Exit, Failure> {
        let parallel = self.options.parallel.unwrap_or_else(|| self.default_parallelism());
        let (mut queues, mut loading) = (KeyQueues::default(), FuturesUnordered::new());
        let (mut totals, mut stopped, mut at_end) = (LoadTotals::default(), None, false);
        let mut checks_padding = self.options.warns_about_padded_keys;
        loop {
            let has_capacity = !at_end && loading.len() < parallel && queues.waiting < WAITING_MAX;
            tokio::select! {
                item = items.recv(), if has_capacity => match item {
                    Some(Ok(_)) if self.writer.has_too_many_unsettled_keys() => {
                        stopped = Some(unsettled_limit_error());
                        at_end = true;
                    }
                    Some(Ok(next)) => {
                        checks_padding = checks_padding && !self.warn_if_padded(&next.item, &progress);
                        let first = queues.start_or_enqueue(next.item.key.clone(), next);
                        loading.extend(first.map(|item| self.writer.load_item(item)));
                    }
                    end => {
                        stopped = end.and_then(Result::err);
                        at_end = true;
                    }
                },
                Some(loaded) = loading.next() => {
                    loading.extend(queues.finish_and_dequeue(&loaded.key).map(|item| self.writer.load_item(item)));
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
        let mut exits = totals.exits.clone();
        let replaces = self.options.on_conflict == OnConflict::Replace;
        if totals.blind > 0 && replaces && self.target.keeps_siblings() {
            exits.push(blind_writes_error(totals.blind).report(self.settings.error_format()));
        }
        let done = keys + skipped - totals.unsupported;
        match stopped {
            Some(failure) if done == 0 => Err(failure),
            Some(failure) => {
                failure.report(self.settings.error_format());
                Ok(Exit::Partial)
            }
            None => Ok(Exit::from_outcomes(done, &exits)),
        }
    }
}

fn blind_writes_error(count: u64) -> Failure {
    let keys = proto::format::counted(count, "key");
    Failure::new(
        Exit::Partial,
        "INCOMPLETE",
        format!("the earlier values of {keys} were not replaced"),
    )
    .why("none of their replicas could be read")
    .state("the new values are stored, and any earlier values will return as siblings")
    .advice("repeat the command when all nodes are up")
}

fn unsettled_limit_error() -> Failure {
    Failure::new(Exit::Unreachable, "UNREACHABLE", "load stopped: too many batches got no response")
        .why("the nodes may still apply those batches, and the memory for tracking their keys is full")
        .state("the rest of the source was not loaded")
        .advice("repeat the load when all nodes are up")
}
