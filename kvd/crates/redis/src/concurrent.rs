//! Runs part of a linearizable pipeline concurrently. The commands for one key run in order, and the
//! replies keep the order of the commands.

use crate::backend::Backend;
use crate::error::Error;
use crate::executor::Executor;
use crate::program::Step;
use crate::reply::Reply;
use crate::transaction::{Transaction, Watches};
use bytes::Bytes;
use futures_util::future::join_all;
use std::collections::BTreeMap;

/// The maximum number of keys that one connection has in flight.
const KEYS_MAX: usize = 128;

/// The maximum number of jobs for one key. They delay the replies for all other keys.
const JOBS_PER_KEY_MAX: usize = 8;

/// A unit of work on one key.
pub(crate) enum Job {
    Step(Step),
    Transaction(Transaction),
}

/// Consecutive commands of a pipeline. Each one is stored with its position.
#[derive(Default)]
pub(crate) struct ConcurrentBatch {
    jobs: BTreeMap<Option<Bytes>, Vec<(usize, Job)>>,
    results: Vec<(usize, Result<Reply, Error>)>,
    length: usize,
    is_full: bool,
}

impl ConcurrentBatch {
    pub(crate) fn is_full(&self) -> bool {
        self.is_full
    }

    /// Adds a command that has already been executed or rejected.
    pub(crate) fn push_result(&mut self, result: Result<Reply, Error>) {
        self.results.push((self.length, result));
        self.length += 1;
    }

    pub(crate) fn push_job(&mut self, key: Option<Bytes>, job: Job) {
        let jobs = self.jobs.entry(key).or_default();
        jobs.push((self.length, job));
        self.length += 1;
        self.is_full = jobs.len() == JOBS_PER_KEY_MAX || self.jobs.len() == KEYS_MAX;
    }

    pub(crate) async fn run(
        mut self,
        executor: &Executor<'_, impl Backend>,
    ) -> Vec<Result<Reply, Error>> {
        let running = Vec::from_iter(
            self.jobs.into_iter().map(|(key, jobs)| Box::pin(run_in_order(executor, key, jobs))),
        );
        self.results.extend(join_all(running).await.into_iter().flatten());
        self.results.sort_by_key(|(position, _)| *position);
        self.results.into_iter().map(|(_, result)| result).collect()
    }
}

async fn run_in_order(
    executor: &Executor<'_, impl Backend>,
    key: Option<Bytes>,
    jobs: Vec<(usize, Job)>,
) -> Vec<(usize, Result<Reply, Error>)> {
    let mut results = Vec::with_capacity(jobs.len());
    for (position, job) in jobs {
        let result = match (key.as_ref(), job) {
            (Some(key), Job::Step(Step::Operation(operation))) => {
                executor.run(key, &operation).await
            }
            (key, Job::Step(step)) => executor.run_step(key, step).await,
            (_, Job::Transaction(transaction)) => {
                executor.exec(transaction, Watches::default()).await
            }
        };
        results.push((position, result));
    }
    results
}
