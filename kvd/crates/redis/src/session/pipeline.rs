//! Executes several commands from the front of a session's queue together.

use super::Session;
use crate::backend::{Backend, Database};
use crate::command::Command;
use crate::concurrent::{ConcurrentBatch, Job, Pending};
use crate::executor::Executor;
use crate::policy;
use crate::program::Step;
use crate::reply::Reply;
use crate::script;
use bytes::{Bytes, BytesMut};

impl<B: Backend> Session<B> {
    /// Returns whether the selected database has the `--concurrent-keys` option.
    pub fn runs_keys_concurrently(&self) -> bool {
        self.find_database(self.selected).is_ok_and(|it| it.concurrent_keys)
    }

    /// Appends the pending replies up to the first deferred command. That command runs only if
    /// `output` is empty, because it may wait for the memory that the earlier replies hold.
    pub(super) async fn finish_pending(&mut self, output: &mut BytesMut) {
        while let Some(pending) = self.pending.pop_front() {
            let result = match pending {
                Pending::Done(result) => result,
                Pending::Deferred(key, job, later_keys) if output.is_empty() => {
                    Box::pin(async {
                        let executor = Executor { later_keys, ..self.executor()? };
                        self.memory.run(|| job.run(&executor, key.as_ref())).await
                    })
                    .await
                }
                deferred => return self.pending.push_front(deferred),
            };
            self.finish_command(result, output);
        }
        self.pending_request_bytes = 0;
    }

    /// Returns the size of the replies that wait for a deferred command, in bytes.
    pub(super) fn pending_reply_bytes(&self) -> usize {
        let replies = self.pending.iter().filter_map(|pending| match pending {
            Pending::Done(result) => result.as_ref().ok(),
            Pending::Deferred(..) => None,
        });
        replies.map(Reply::size).sum()
    }

    /// Moves commands from the queue to the pending ones, unless the next one must run on its own.
    pub(super) async fn execute_batch(&mut self) {
        let Ok(executor) = self.check_access().and_then(|()| self.executor()) else { return };
        if executor.database.concurrent_keys {
            let database = executor.database;
            return Box::pin(self.execute_concurrently(database)).await;
        } else if executor.database.is_linearizable
            || self.transaction.is_some()
            || !self.queue.iter().take(2).all(|it| matches!(it, Command::Key { .. }))
        {
            return;
        }
        let results = Box::pin(executor.run_pipeline(&self.queue)).await;
        self.sizes.drain(..results.len());
        for (command, result) in self.queue.drain(..results.len()).zip(results) {
            self.pending.push_back(match (command, result) {
                (Command::Key { key, operation, .. }, Err(error))
                    if error.lacks_memory() && !operation.is_blind() =>
                {
                    Pending::Deferred(Some(key), Job::Step(Step::Operation(operation)), None)
                }
                (_, result) => Pending::Done(result),
            });
        }
    }

    async fn execute_concurrently(&mut self, database: Database) {
        let mut batch = ConcurrentBatch::default();
        while !batch.is_full()
            && self
                .queue
                .front()
                .and_then(|it| self.list_keys(it))
                .is_some_and(|it| batch.claim(it))
            && let Some((command, bytes)) = self.queue.pop_front().zip(self.sizes.pop_front())
        {
            match command {
                Command::Other { name: "exec", .. } => {
                    let transaction = self.transaction.take().unwrap_or_default();
                    batch.push_job(transaction.only_key().cloned(), Job::Transaction(transaction));
                }
                Command::Key { name, key, operation } if self.transaction.is_none() => {
                    match policy::check_operation(&database, name, &operation) {
                        Ok(()) => batch.push_job(Some(key), Job::Step(Step::Operation(operation))),
                        Err(error) => batch.push_result(Err(error)),
                    }
                }
                Command::Other { name: name @ ("eval" | "evalsha"), arguments }
                    if self.transaction.is_none() =>
                {
                    match self
                        .server
                        .scripts
                        .prepare(&self.backend, &database, name, arguments)
                        .await
                    {
                        Ok(call) => batch.push_job(call.key.clone(), Job::Step(Step::Script(call))),
                        Err(error) => batch.push_result(Err(error)),
                    }
                }
                command => batch.push_result(self.dispatch(command, bytes).await),
            }
        }
        let (backend, server, memory) = (&self.backend, &*self.server, &self.memory);
        let executor =
            Executor { backend, server, memory, database, is_overlapping: true, later_keys: None };
        self.pending = batch.run(&executor).await.into();
    }

    /// Returns the keys that order a command in a concurrent batch, or `None` if the command must wait
    /// for all earlier ones.
    fn list_keys<'a>(&'a self, command: &'a Command) -> Option<&'a [Bytes]> {
        let is_queued = self.transaction.is_some();
        match command {
            Command::Key { key, .. } if !is_queued => Some(std::slice::from_ref(key)),
            Command::Other { name: "eval" | "evalsha", arguments } if !is_queued => {
                script::parse_keys(arguments).ok()
            }
            Command::Other { name: "exec", .. } if self.watches.is_empty() => {
                self.transaction.as_ref()?.only_key().map(std::slice::from_ref)
            }
            Command::Keys { .. } => is_queued.then_some(&[]),
            Command::Other { name, .. } => {
                matches!(*name, "multi" | "eval" | "evalsha").then_some(&[])
            }
            Command::Key { .. } | Command::Constant(_) | Command::Rejected(_) => Some(&[]),
        }
    }
}
