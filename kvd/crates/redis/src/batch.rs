//! Executes several keys together: pipelined commands, and commands with more than one key.

use crate::backend::Backend;
use crate::command::{Combine, Command};
use crate::error::{Error, ErrorKind, combine_writes};
use crate::executor::Executor;
use crate::operation::{Operation, Set};
use crate::policy;
use crate::reply::{Reply, check_reply_size};
use bytes::Bytes;
use futures_util::future::{join, join_all};
use kvd_runtime::clock;
use std::collections::{HashMap, HashSet, VecDeque};

/// The maximum number of requests that one connection has in flight, apart from batches.
pub(crate) const CONCURRENCY_MAX: usize = 16;

/// The maximum number of keys that one connection has in flight with `--concurrent-keys`.
pub(crate) const CONCURRENT_KEYS_MAX: usize = 128;

/// The execution route of a pipelined command.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Route {
    BatchedRead,
    BatchedWrite,
    Individual,
}

type Pipelined<'a> = (&'a Bytes, &'a Operation, Route);

impl<B: Backend> Executor<'_, B> {
    /// Executes commands from the front of a last-write-wins pipeline together, and returns their
    /// results. Returns no results if there is nothing to batch.
    ///
    /// A linearizable database cannot use this, because its clients can observe the order of
    /// commands on different keys.
    pub(crate) async fn run_pipeline(
        &self,
        queue: &VecDeque<Command>,
    ) -> Vec<Result<Reply, Error>> {
        let mut batch = self.select_independent_commands(queue);
        if batch.len() < 2 {
            return Vec::new();
        }
        // Reads run first, because the batch may end early to bound its memory.
        let is_read = |it: &&Pipelined<'_>| it.2 == Route::BatchedRead;
        let mut read = self.read_batch(&batch).await;
        if let Err(Error { kind: ErrorKind::ReplyMemory(bytes), .. }) = read {
            // Memory from the queue must not be held by replies that follow a deferred write.
            batch.truncate(batch.iter().take_while(is_read).count());
            if batch.is_empty() {
                return Vec::new();
            }
            read = match self.memory.wait_for(bytes).await {
                Ok(()) => self.memory.run(|| self.read_batch(&batch)).await,
                Err(error) => Err(error),
            };
        }
        let read = read.unwrap_or_else(|error| vec![Err(error)]);
        let unread = batch.iter().enumerate().filter(|(_, it)| is_read(it)).nth(read.len());
        batch.truncate(unread.map_or(usize::MAX, |(index, _)| index));

        let (mut sets, mut others) = (Vec::new(), Vec::new());
        for (key, operation, route) in batch.iter().copied() {
            match (route, operation) {
                (Route::BatchedWrite, Operation::Set(set)) => sets.push((key, set)),
                (Route::Individual, _) => others.push(Box::pin(self.run(key, operation))),
                _ => {}
            }
        }
        let (written, others) = join(self.set_all(&sets), join_all(others)).await;
        let (mut read, mut written, mut others) =
            (read.into_iter(), written.into_iter(), others.into_iter());
        let results = batch.into_iter().filter_map(|(_, _, route)| match route {
            Route::BatchedRead => read.next(),
            Route::BatchedWrite => Some(written.next()?.map(|()| Reply::OK)),
            Route::Individual => others.next(),
        });
        results.collect()
    }

    /// Returns the results of as many of the reads in `batch` as fit in one request. Fails if there is
    /// not enough memory for all of these replies.
    async fn read_batch(
        &self,
        batch: &[Pipelined<'_>],
    ) -> Result<Vec<Result<Reply, Error>>, Error> {
        let reads = || batch.iter().filter(|it| it.2 == Route::BatchedRead);
        let keys = Vec::from_iter(reads().map(|it| it.0.clone()));
        if keys.is_empty() {
            return Ok(Vec::new());
        }
        let entries = self.backend.read_many(&self.database, &keys).await;
        let entries = entries.unwrap_or_else(|error| vec![Err(error); keys.len()]);
        let results = reads().zip(entries).map(|(it, entry)| self.build_read_reply(&entry?, it.1));
        let results = Vec::from_iter(results);
        self.memory.reserve(results.iter().flatten().map(Reply::size).sum())?;
        Ok(results)
    }

    /// Returns the longest prefix of the queue in which no command depends on an earlier one.
    fn select_independent_commands<'a>(&self, queue: &'a VecDeque<Command>) -> Vec<Pipelined<'a>> {
        let mut batch = Vec::with_capacity(queue.len());
        let (mut routes, mut individual) = (HashMap::with_capacity(queue.len()), 0);
        for command in queue {
            let Command::Key { name, key, operation } = command else { break };
            let route = match operation {
                _ if operation.is_read_only() => Route::BatchedRead,
                _ if operation.is_blind() => Route::BatchedWrite,
                _ => Route::Individual,
            };
            individual += usize::from(route == Route::Individual);
            let earlier = routes.insert(key, route);
            if earlier.is_some_and(|earlier| earlier != route || route == Route::Individual)
                || individual > CONCURRENCY_MAX
                || policy::check_operation(&self.database, name, operation).is_err()
            {
                break;
            }
            batch.push((key, operation, route));
        }
        batch
    }

    /// Executes unconditional sets as one batch. Only the last set of each key is sent, and the
    /// earlier ones share its outcome, because it would overwrite them immediately.
    async fn set_all(&self, sets: &[(&Bytes, &Set)]) -> Vec<Result<(), Error>> {
        if sets.is_empty() {
            return Vec::new();
        }
        let (backend, database, now_ms) = (self.backend, &self.database, clock::now_ms());
        let to_write = |index: usize| sets[index].1.to_write(sets[index].0, database, now_ms);
        let (mut batch_index, mut sent) = (HashMap::with_capacity(sets.len()), Vec::new());
        for (index, (key, _)) in sets.iter().enumerate().rev() {
            batch_index.entry(*key).or_insert_with(|| {
                sent.push(index);
                sent.len() - 1
            });
        }
        let outcomes =
            backend.write_many(database, sent.iter().copied().map(to_write).collect()).await;
        let mut results: Vec<_> =
            sets.iter().map(|(key, _)| outcomes[batch_index[*key]].clone()).collect();
        // An invalid set overwrites nothing, so the earlier sets of its key must be sent after all.
        let was_wrongly_skipped = |index: &usize| {
            results[*index].as_ref().is_err_and(|error| error.kind == ErrorKind::Unsupported)
                && sent[batch_index[sets[*index].0]] != *index
        };
        let skipped: Vec<usize> = (0..sets.len()).filter(was_wrongly_skipped).collect();
        if !skipped.is_empty() {
            let writes = skipped.iter().copied().map(to_write).collect();
            for (index, outcome) in skipped.iter().zip(backend.write_many(database, writes).await) {
                results[*index] = outcome;
            }
        }
        results
    }

    /// Executes `MGET`, `EXISTS`, `MSET` or `DEL`. Each key is read or written independently.
    pub(crate) async fn run_keys(
        &self,
        items: &[(Bytes, Operation)],
        combine: Combine,
    ) -> Result<Reply, Error> {
        let replies = match &items[0].1 {
            Operation::Set(_) => self.set_keys(items).await?,
            Operation::Delete => self.delete_keys(items).await?,
            operation => self.memory.run(|| self.read_keys(items, operation)).await?,
        };
        Ok(combine.apply(replies))
    }

    async fn read_keys(
        &self,
        items: &[(Bytes, Operation)],
        operation: &Operation,
    ) -> Result<Vec<Reply>, Error> {
        let keys: Vec<Bytes> = items.iter().map(|(key, _)| key.clone()).collect();
        let (mut replies, mut bytes) = (Vec::with_capacity(keys.len()), 0);
        while replies.len() < keys.len() {
            for entry in self.backend.read_many(&self.database, &keys[replies.len()..]).await? {
                let reply = self.build_read_reply(&entry?, operation)?;
                self.memory.reserve(reply.size())?;
                bytes += reply.size();
                check_reply_size(bytes)?;
                replies.push(reply);
            }
        }
        Ok(replies)
    }

    async fn set_keys(&self, items: &[(Bytes, Operation)]) -> Result<Vec<Reply>, Error> {
        if items.iter().any(|(key, _)| *key != items[0].0) {
            policy::check_several_keys(&self.database, "MSET")?;
        }
        // Only the last value of a key is written, so that no reader sees the earlier ones.
        let (mut seen, mut writes, now_ms) = (HashSet::new(), Vec::new(), clock::now_ms());
        for (key, operation) in items.iter().rev() {
            if let (Operation::Set(set), true) = (operation, seen.insert(key)) {
                writes.push(set.to_write(key, &self.database, now_ms));
            }
        }
        combine_writes(self.backend.write_many(&self.database, writes).await)?;
        Ok(vec![Reply::OK])
    }

    async fn delete_keys(&self, items: &[(Bytes, Operation)]) -> Result<Vec<Reply>, Error> {
        let mut seen = HashSet::new();
        let distinct: Vec<_> = items.iter().filter(|(key, _)| seen.insert(key)).collect();
        if distinct.len() > 1 {
            policy::check_several_keys(&self.database, "DEL or UNLINK")?;
        }
        let mut results = Vec::with_capacity(distinct.len());
        for chunk in distinct.chunks(CONCURRENCY_MAX) {
            let deletes: Vec<_> = chunk.iter().map(|it| Box::pin(self.run(&it.0, &it.1))).collect();
            results.extend(join_all(deletes).await);
            if results.iter().rev().take(chunk.len()).any(Result::is_err) {
                break;
            }
        }
        combine_writes(results)
    }
}
