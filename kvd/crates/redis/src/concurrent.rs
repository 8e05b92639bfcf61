//! Runs part of a linearizable pipeline concurrently. The commands for one key run in order, and the
//! replies keep the order of the commands.

use crate::backend::Backend;
use crate::batch::CONCURRENT_KEYS_MAX;
use crate::error::Error;
use crate::executor::{Executor, LaterKeys};
use crate::program::Step;
use crate::reply::Reply;
use crate::transaction::{Transaction, Watches};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The maximum number of jobs for one key. They delay the replies for all other keys.
const JOBS_PER_KEY_MAX: usize = 8;

/// A unit of work on one key. A script with several keys belongs to its first key.
pub(crate) enum Job {
    Step(Step),
    Transaction(Transaction),
}

/// A command that has left the session's queue, but whose reply has not been sent.
pub(crate) enum Pending {
    Done(Result<Reply, Error>),
    /// The job lacked memory, needed an undeclared key, or follows such a job for its key. It must
    /// run on its own.
    Deferred(Option<Bytes>, Job, Option<LaterKeys>),
}

/// Consecutive commands of a pipeline. Each one is stored with its position.
#[derive(Default)]
pub(crate) struct ConcurrentBatch {
    jobs: BTreeMap<Option<Bytes>, Vec<(usize, Job)>>,
    /// Maps each key that the jobs declare to the key under which those jobs are stored.
    owners: BTreeMap<Bytes, Bytes>,
    results: Vec<(usize, Pending)>,
    length: usize,
    is_full: bool,
}

impl Job {
    pub(crate) async fn run(
        &self,
        executor: &Executor<'_, impl Backend>,
        key: Option<&Bytes>,
    ) -> Result<Reply, Error> {
        match (key, self) {
            (Some(key), Self::Step(Step::Operation(operation))) => {
                executor.run(key, operation).await
            }
            (_, Self::Step(Step::Script(script))) => executor.run_script(script).await,
            (key, Self::Step(step)) => executor.run_step(key, step.clone()).await,
            (_, Self::Transaction(transaction)) => {
                executor.exec(transaction, &Watches::default()).await
            }
        }
    }
}

impl ConcurrentBatch {
    pub(crate) fn is_full(&self) -> bool {
        self.is_full
    }

    /// Reserves `keys` for the next job. Returns `false` if that job must wait for another key's jobs.
    pub(crate) fn claim(&mut self, keys: &[Bytes]) -> bool {
        let is_free = keys.iter().all(|key| self.owners.get(key).is_none_or(|it| *it == keys[0]));
        if is_free {
            self.owners.extend(keys.iter().map(|key| (key.clone(), keys[0].clone())));
        }
        is_free
    }

    /// Adds a command that has already been executed or rejected.
    pub(crate) fn push_result(&mut self, result: Result<Reply, Error>) {
        self.results.push((self.length, Pending::Done(result)));
        self.length += 1;
    }

    pub(crate) fn push_job(&mut self, key: Option<Bytes>, job: Job) {
        let jobs = self.jobs.entry(key).or_default();
        jobs.push((self.length, job));
        self.length += 1;
        self.is_full = jobs.len() == JOBS_PER_KEY_MAX || self.jobs.len() == CONCURRENT_KEYS_MAX;
    }

    pub(crate) async fn run(mut self, executor: &Executor<'_, impl Backend>) -> Vec<Pending> {
        let owners = Vec::from_iter(self.jobs.keys().cloned());
        let running = Vec::from_iter(
            self.jobs.into_iter().map(|(key, jobs)| Box::pin(run_in_order(executor, key, jobs))),
        );
        let mut last_done = BTreeMap::new();
        for (owner, results) in owners.into_iter().zip(executor.run_concurrently(running).await) {
            let done = results.iter().rfind(|(_, it)| matches!(it, Pending::Done(_)));
            last_done.extend(owner.zip(done.map(|(position, _)| *position)));
            self.results.extend(results);
        }
        let last_use =
            self.owners.into_iter().filter_map(|(key, owner)| Some((key, *last_done.get(&owner)?)));
        let last_use = Arc::new(BTreeMap::from_iter(last_use));
        let end = last_done.into_values().max().unwrap_or(0);
        for (position, pending) in self.results.iter_mut().filter(|it| it.0 < end) {
            if let Pending::Deferred(_, _, later_keys) = pending {
                *later_keys =
                    Some(LaterKeys { last_use: Arc::clone(&last_use), position: *position });
            }
        }
        self.results.sort_by_key(|(position, _)| *position);
        self.results.into_iter().map(|(_, result)| result).collect()
    }
}

async fn run_in_order(
    executor: &Executor<'_, impl Backend>,
    key: Option<Bytes>,
    jobs: Vec<(usize, Job)>,
) -> Vec<(usize, Pending)> {
    let mut results = Vec::with_capacity(jobs.len());
    let mut is_deferred = false;
    for (position, job) in jobs {
        if !is_deferred {
            let result = job.run(executor, key.as_ref()).await;
            is_deferred =
                result.as_ref().is_err_and(|it| it.lacks_memory() || it.is_undeclared_key());
            if !is_deferred {
                results.push((position, Pending::Done(result)));
                continue;
            }
        }
        results.push((position, Pending::Deferred(key.clone(), job, None)));
    }
    results
}
