//! Scripts with several keys, which use optimistic concurrency control. A transaction with `WATCH` and
//! several keys is treated as a script that also reads the watched keys.
//!
//! The keys are read, and the script runs on a [`Workspace`]. Each changed key is then written if its
//! version is still the one that was read, and the other keys are validated.
//!
//! After a conflict, the script runs again. Nothing is rolled back, so once a key has been written,
//! only the keys that remain to be written are read again, and the new run must reproduce the earlier
//! writes. Otherwise, or if the validation then fails, the result is `PARTIAL`.
//!
//! Advisory locks on the declared and watched keys keep scripts from conflicting with each other. The
//! scripts that wait for the same locks on one node run as a batch, with a single commit.

use crate::backend::{Backend, Write};
use crate::error::{Error, ErrorKind, combine_writes};
use crate::executor::{ATTEMPTS_MAX, Executor, contention_error};
use crate::policy;
use crate::program::{Commit, Expiry, Step, Watched};
use crate::reply::{Reply, check_reply_size};
use crate::script::queue::{Queue, QueueId, Waiter};
use crate::script::{self, Invocation, QUEUE_TIME_MAX};
use crate::workspace::{self, CommitPlan, Detail, Fetched, ReadSet, Workspace};
use bytes::Bytes;
use kvd_runtime::clock;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot::{self, error::TryRecvError};
use tokio::time::Instant;

/// The maximum number of scripts in a batch.
const BATCH_SCRIPTS_MAX: usize = 128;

/// The maximum number of keys that a script locks. Each additional proposer costs a round trip. A
/// transaction with `WATCH` locks all its keys, because its client cannot repair a partial result.
const LOCKED_KEYS_MAX: usize = 64;

/// The maximum number of reads or writes that a script has in flight.
const REQUESTS_MAX: usize = 64;

/// The maximum number of declared keys whose values are prefetched. With more keys, the values are
/// fetched only if the script reads one.
const PREFETCHED_VALUES_MAX: usize = 16;

/// The maximum number of times that a script runs before all of its keys have been fetched.
const RUNS_MAX: usize = 64;

/// The time after which a script is not run again.
const RERUN_TIME_MAX: Duration = Duration::from_secs(10);

/// A step with the key that it applies to, or the first key of its script.
pub(crate) type KeyedStep = (Option<Bytes>, Step);

/// The result of a run in which all keys had been fetched.
struct Draft {
    plan: CommitPlan,
    replies: Vec<Reply>,
    rejection: Option<Error>,
}

/// The state that the runs of a script share.
#[derive(Default)]
struct Progress {
    /// The time at which the script appears to run.
    now_ms: u64,
    read_set: ReadSet,
    committed: BTreeMap<Bytes, Write>,
}

impl Progress {
    /// An expiry is a conflict only while the script can still start over.
    fn expiry(&self) -> Expiry {
        if self.committed.is_empty() { Expiry::Conflicts } else { Expiry::Ignored }
    }

    /// Removes the writes that have been committed. Fails unless `plan` repeats all of them.
    fn remove_committed(&self, plan: &mut CommitPlan) -> Result<(), Error> {
        let is_committed = |write: &mut Write| self.committed.get(&write.key) == Some(&*write);
        let repeated =
            plan.writes.iter_mut().map(|group| group.extract_if(.., is_committed).count());
        if repeated.sum::<usize>() == self.committed.len() { Ok(()) } else { Err(conflict_error()) }
    }
}

impl<B: Backend> Executor<'_, B> {
    /// Executes a script. One that uses at most one key runs atomically, at the key's proposer.
    pub(crate) async fn run_script(&self, script: &Arc<Invocation>) -> Result<Reply, Error> {
        if script.other_keys.is_empty() {
            match self.run_step(script.key.as_ref(), Step::Script(Arc::clone(script))).await {
                Err(error) => self.allow_undeclared_key(error)?,
                reply => return reply,
            }
        }
        // A batch would apply one connection's restriction to the scripts of others.
        if self.later_keys.is_some() {
            return Box::pin(self.run_alone(script)).await;
        }
        Box::pin(self.run_in_batch(script)).await
    }

    /// Returns `Ok` if `error` was caused by an undeclared key, and the script may use that key now.
    pub(crate) fn allow_undeclared_key(&self, error: Error) -> Result<(), Error> {
        if !error.is_undeclared_key() {
            return Err(error);
        }
        policy::check_multi_key_scripts(&self.database, &error.message)?;
        if self.is_overlapping { Err(error) } else { Ok(()) }
    }

    async fn run_in_batch(&self, script: &Arc<Invocation>) -> Result<Reply, Error> {
        let (backend, database) = (self.backend, &self.database);
        let keys = Vec::from_iter(script.keys().cloned());
        workspace::check_limits(keys.len(), 0)?;
        let queue = self.server.scripts.queues.get(QueueId {
            keyspace: database.keyspace.clone(),
            keys_hash: BuildHasherDefault::<DefaultHasher>::default().hash_one(&keys),
            may_write: backend.check_permission(database, true).is_ok(),
            is_overlapping: self.is_overlapping,
        });
        let (sender, mut outcome) = oneshot::channel();
        queue.waiting.lock().push_back(Waiter { script: Arc::clone(script), outcome: sender });
        let _turn = queue.turn.lock().await;
        loop {
            match outcome.try_recv() {
                Ok(Some(result)) => return result.inspect(|it| self.memory.overdraw(it.size())),
                Ok(None) => break,
                Err(TryRecvError::Empty) => self.run_batch(&queue, &keys).await,
                Err(TryRecvError::Closed) => {
                    let message =
                        "the script was interrupted, and may or may not have taken effect";
                    return Err(Error::new(ErrorKind::OutcomeUnknown, message));
                }
            }
        }
        self.run_alone(script).await
    }

    async fn run_alone(&self, script: &Arc<Invocation>) -> Result<Reply, Error> {
        let steps = [(None, Step::Script(Arc::clone(script)))];
        let replies = self.run_across_keys(&steps, &BTreeMap::new()).await?;
        Ok(replies.and_then(|mut replies| replies.pop()).unwrap_or(Reply::Null))
    }

    /// Runs the scripts at the front of `queue`, and sends each one its outcome.
    async fn run_batch(&self, queue: &Queue, keys: &[Bytes]) {
        let locked = &keys[..keys.len().min(LOCKED_KEYS_MAX)];
        let _locks = self.backend.lock_keys(&self.database, locked).await;
        let batch = {
            let mut waiting = queue.waiting.lock();
            let count = waiting.len().min(BATCH_SCRIPTS_MAX);
            Vec::from_iter(waiting.drain(..count))
        };
        let steps = Vec::from_iter(batch.iter().map(|it| (None, Step::Script(it.script.clone()))));
        let outcomes = match self.run_until_committed(&steps, &BTreeMap::new()).await {
            Ok(replies) => {
                let replies = replies.unwrap_or_default();
                self.memory.release(replies.iter().map(Reply::size).sum());
                replies.into_iter().map(|reply| Some(Ok(reply))).collect()
            }
            Err(error) => {
                use ErrorKind::{OutcomeUnknown, Partial, TryAgain};
                // Any other error had no effect, and may have been caused by just one script.
                let is_shared = matches!(error.kind, OutcomeUnknown | Partial | TryAgain);
                vec![(is_shared || batch.len() == 1).then_some(Err(error)); batch.len()]
            }
        };
        for (waiter, outcome) in batch.into_iter().zip(outcomes) {
            let _ = waiter.outcome.send(outcome); // the connection may have been closed
        }
    }

    /// Executes `steps` in order. Returns `None`, without writing, if a watched key has changed.
    pub(crate) async fn run_across_keys(
        &self,
        steps: &[KeyedStep],
        watched: &BTreeMap<Bytes, Watched>,
    ) -> Result<Option<Vec<Reply>>, Error> {
        let declared = list_declared_keys(steps, watched);
        let count = if watched.is_empty() { LOCKED_KEYS_MAX } else { workspace::KEYS_MAX };
        let keys = Vec::from_iter(declared.into_iter().take(count).map(|(key, _)| key));
        let _locks = self.backend.lock_keys(&self.database, &keys).await;
        self.run_until_committed(steps, watched).await
    }

    async fn run_until_committed(
        &self,
        steps: &[KeyedStep],
        watched: &BTreeMap<Bytes, Watched>,
    ) -> Result<Option<Vec<Reply>>, Error> {
        let mut progress = Progress::default();
        match self.run_attempts(steps, watched, &mut progress).await {
            result if progress.committed.is_empty() => result,
            Ok(None) => Err(conflict_error()),
            result => result.map_err(Error::into_partial),
        }
    }

    async fn run_attempts(
        &self,
        steps: &[KeyedStep],
        watched: &BTreeMap<Bytes, Watched>,
        progress: &mut Progress,
    ) -> Result<Option<Vec<Reply>>, Error> {
        let deadline = clock::now() + RERUN_TIME_MAX;
        for _ in (0..ATTEMPTS_MAX).take_while(move |_| clock::now() < deadline) {
            if progress.committed.is_empty() {
                // The time precedes the reads, so that a key that exists has a positive TTL.
                *progress = Progress { now_ms: clock::now_ms(), ..Progress::default() };
            }
            let Draft { mut plan, replies, rejection } =
                match self.draft(steps, watched, progress, deadline).await {
                    // The error of a stopped script says that it wrote no data.
                    Err(Error { kind: ErrorKind::Unsupported, .. })
                        if !progress.committed.is_empty() =>
                    {
                        return Err(conflict_error());
                    }
                    result => result?,
                };
            let read_set = &progress.read_set;
            if watched.iter().any(|(key, it)| *it != Watched::new(&read_set[key].entry)) {
                return Ok(None);
            }
            let written =
                plan.writes.iter().flatten().flat_map(|write| &write.value).map(Bytes::len);
            let _memory =
                self.backend.reserve_value(count_bytes(read_set) + written.sum::<usize>())?;
            progress.remove_committed(&mut plan)?;
            let reply_bytes = replies.iter().map(Reply::size).sum();
            self.memory.reserve(reply_bytes)?;
            let result = self.commit(&plan, progress).await;
            if result == Ok(true) {
                self.report(rejection);
                return Ok(Some(replies));
            }
            self.memory.release(reply_bytes);
            result?;
        }
        Err(if progress.committed.is_empty() { contention_error() } else { conflict_error() })
    }

    /// Fetches keys and runs `steps`, until a run needs no further keys.
    async fn draft(
        &self,
        steps: &[KeyedStep],
        watched: &BTreeMap<Bytes, Watched>,
        progress: &mut Progress,
        deadline: Instant,
    ) -> Result<Draft, Error> {
        let Progress { now_ms, read_set, committed } = progress;
        let mut missing = list_declared_keys(steps, watched);
        missing.retain(|(key, _)| !read_set.contains_key(key));
        let mut leases = Vec::new();
        for _ in (0..RUNS_MAX).take_while(move |_| clock::now() < deadline) {
            workspace::check_limits(missing.len(), 0)?;
            for chunk in missing.chunks(REQUESTS_MAX) {
                let reads =
                    Vec::from_iter(chunk.iter().map(|it| Box::pin(self.fetch(it.0.clone(), it.1))));
                for ((key, _), result) in chunk.iter().zip(self.run_concurrently(reads).await) {
                    let (fetched, lease) = result?;
                    read_set.insert(key.clone(), fetched);
                    leases.push(lease);
                }
                workspace::check_limits(read_set.len(), count_bytes(read_set))?;
            }
            let mut workspace = Workspace::new(read_set, &self.database, *now_ms);
            let (steps, watched) = (steps.to_vec(), Vec::from_iter(watched.keys().cloned()));
            let run = self.server.scripts.run_on_thread(QUEUE_TIME_MAX, move || {
                let replies = apply_steps(&mut workspace, &steps, &watched);
                let (missing, rejection) = (workspace.list_missing(), workspace.rejection.take());
                if !missing.is_empty() {
                    return Ok(Err(missing));
                }
                Ok(Ok((replies?, rejection, workspace.into_plan(clock::now_ms()))))
            });
            missing = match run.await? {
                Ok((replies, rejection, plan)) => {
                    return Ok(Draft { plan, replies, rejection });
                }
                Err(missing) => missing,
            };
            if !committed.is_empty() && missing.iter().any(|(key, _)| read_set.contains_key(key)) {
                // The value that belongs to the earlier read may have been overwritten.
                return Err(conflict_error());
            } else if self.is_overlapping
                && missing.iter().any(|(key, _)| !read_set.contains_key(key))
            {
                return Err(Error::undeclared_key());
            } else if let Some(later_keys) = &self.later_keys
                && missing.iter().any(|(key, _)| later_keys.contains(key))
            {
                return Err(Error::script_stopped(
                    "it accessed an undeclared key that a later command in the pipeline has \
                     already used (pass its keys in KEYS, or wait for its reply)",
                ));
            }
        }
        Err(Error::script_stopped(&format!(
            "it was still accessing new undeclared keys after {RUNS_MAX} runs or {RERUN_TIME_MAX:?} (pass its keys in KEYS)"
        )))
    }

    async fn fetch(&self, key: Bytes, detail: Detail) -> Result<(Fetched, impl Send), Error> {
        let entry = self.backend.read(&self.database, &key, detail == Detail::Value).await?;
        let lease = self.backend.reserve_value(entry.value.as_ref().map_or(0, Bytes::len))?;
        Ok((Fetched { entry, detail }, lease))
    }

    /// Commits a plan's writes and validates its reads. Returns `false` if the script must run again.
    async fn commit(&self, plan: &CommitPlan, progress: &mut Progress) -> Result<bool, Error> {
        let CommitPlan { writes, reads } = plan;
        writes.iter().flatten().try_for_each(|it| self.backend.check_write(&self.database, it))?;
        for group in writes {
            // The first write runs alone, so that the script can start over after a conflict.
            let (first, rest) = group.split_at(progress.committed.is_empty().into());
            if !(self.commit_group(first, progress).await?
                && self.commit_group(rest, progress).await?)
            {
                for write in writes.iter().flatten() {
                    if !progress.committed.contains_key(&write.key) {
                        progress.read_set.remove(&write.key);
                    }
                }
                return Ok(false);
            }
        }
        let is_valid = self.validate(reads, &progress.read_set, progress.expiry()).await?;
        if is_valid || progress.committed.is_empty() { Ok(is_valid) } else { Err(conflict_error()) }
    }

    /// Attempts all of `writes`, and returns whether none of them had a conflict.
    async fn commit_group(&self, writes: &[Write], progress: &mut Progress) -> Result<bool, Error> {
        let mut is_complete = true;
        for chunk in writes.chunks(REQUESTS_MAX) {
            let (read_set, expiry) = (&progress.read_set, progress.expiry());
            let commits = Vec::from_iter(
                chunk
                    .iter()
                    .map(|it| Box::pin(self.commit_key(&it.key, Some(it), read_set, expiry))),
            );
            let results = self.run_concurrently(commits).await;
            for (write, _) in chunk.iter().zip(&results).filter(|(_, result)| **result == Ok(true))
            {
                progress.committed.insert(write.key.clone(), write.clone());
            }
            is_complete &= !combine_writes(results)?.contains(&false);
        }
        Ok(is_complete)
    }

    /// Returns whether all of `keys` are still as they were read.
    async fn validate(
        &self,
        keys: &[Bytes],
        read_set: &ReadSet,
        expiry: Expiry,
    ) -> Result<bool, Error> {
        for chunk in keys.chunks(REQUESTS_MAX) {
            let reads = chunk.iter().map(|key| Box::pin(self.fetch(key.clone(), Detail::Metadata)));
            for (key, result) in
                chunk.iter().zip(self.run_concurrently(Vec::from_iter(reads)).await)
            {
                // Only the proposer can distinguish an expiry from a delete.
                if Watched::new(&result?.0.entry) != Watched::new(&read_set[key].entry)
                    && (expiry == Expiry::Conflicts
                        || !self.commit_key(key, None, read_set, expiry).await?)
                {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Applies `write` if the key is still as it was read, and returns whether it is.
    async fn commit_key(
        &self,
        key: &Bytes,
        write: Option<&Write>,
        read_set: &ReadSet,
        expiry: Expiry,
    ) -> Result<bool, Error> {
        let steps = [Step::Commit(Commit { write: write.cloned(), expiry })];
        let program = self.build_program(&steps, Some(Watched::new(&read_set[key].entry)));
        Ok(self.send_program(key, &program, Reply::OK.size()).await?.is_some())
    }
}

/// Returns the distinct keys that `steps` name, in order of first use, followed by the other watched
/// keys. Each key is paired with the part to fetch before the first run.
fn list_declared_keys(
    steps: &[KeyedStep],
    watched: &BTreeMap<Bytes, Watched>,
) -> Vec<(Bytes, Detail)> {
    let scripts = steps.iter().filter_map(|(_, step)| step.script());
    let script_keys = BTreeSet::from_iter(scripts.flat_map(Invocation::keys));
    let is_prefetched = script_keys.len() <= PREFETCHED_VALUES_MAX;
    let script_detail = if is_prefetched { Detail::Value } else { Detail::Metadata };

    let uses = steps.iter().flat_map(|(key, step)| {
        let detail = step.operation().map_or(script_detail, Detail::needed_by);
        let declared = step.script().into_iter().flat_map(Invocation::keys);
        key.iter().chain(declared).map(move |key| (key, detail))
    });
    let (mut keys, mut indexes) = (Vec::new(), BTreeMap::new());
    for (key, detail) in uses.chain(watched.keys().map(|key| (key, Detail::Metadata))) {
        let index = *indexes.entry(key).or_insert(keys.len());
        if index == keys.len() {
            keys.push((key.clone(), detail));
        }
        keys[index].1 = keys[index].1.max(detail);
    }
    keys
}

fn conflict_error() -> Error {
    let message = "another client changed one of the keys while the script or transaction was \
                   running; some or all of its writes were applied";
    Error::new(ErrorKind::Partial, message)
}

fn count_bytes(read_set: &ReadSet) -> usize {
    read_set.values().flat_map(|fetched| &fetched.entry.value).map(Bytes::len).sum()
}

fn apply_steps(
    workspace: &mut Workspace,
    steps: &[KeyedStep],
    watched: &[Bytes],
) -> Result<Vec<Reply>, Error> {
    watched.iter().try_for_each(|key| workspace.exists(key).map(drop))?;
    let (mut replies, mut bytes, deadline) = (Vec::new(), 0, script::compute_deadline());
    for step in steps {
        script::check_deadline(deadline)?;
        let reply = match step {
            (_, Step::Script(invocation)) => script::run(invocation, workspace, deadline)?,
            (Some(key), Step::Operation(operation)) => workspace.apply(key, operation)?,
            _ => unreachable!("clients send only scripts, and operations with a key"),
        };
        bytes += reply.size();
        check_reply_size(bytes)?;
        replies.push(reply);
    }
    Ok(replies)
}
