//! Executes several commands from the front of a session's queue together.

use super::Session;
use crate::backend::{Backend, Database};
use crate::command::Command;
use crate::concurrent::{ConcurrentBatch, Job};
use crate::executor::Executor;
use crate::policy;
use crate::program::Step;
use bytes::BytesMut;

impl<B: Backend> Session<B> {
    /// Returns whether the selected database has the `--concurrent-keys` option.
    pub fn runs_keys_concurrently(&self) -> bool {
        self.find_database(self.selected).is_ok_and(|it| it.concurrent_keys)
    }

    /// Returns `false` if the next command must run on its own.
    pub(super) async fn execute_batch(&mut self, output: &mut BytesMut) -> bool {
        let Ok(executor) = self.check_access().and_then(|()| self.executor()) else { return false };
        if executor.database.concurrent_keys {
            let database = executor.database;
            return Box::pin(self.execute_concurrently(database, output)).await;
        } else if executor.database.is_linearizable
            || self.transaction.is_some()
            || !self.queue.iter().take(2).all(|it| matches!(it, Command::Key { .. }))
        {
            return false;
        }
        let replies = Box::pin(executor.run_pipeline(&self.queue)).await;
        replies.iter().for_each(|reply| self.reply(reply, output));
        self.queue.drain(..replies.len());
        self.sizes.drain(..replies.len());
        !replies.is_empty()
    }

    async fn execute_concurrently(&mut self, database: Database, output: &mut BytesMut) -> bool {
        let mut batch = ConcurrentBatch::default();
        while !batch.is_full()
            && self.queue.front().is_some_and(|it| self.may_overlap(it))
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
                    match self.prepare_script(&database, name, arguments).await {
                        Ok(call) => batch.push_job(call.key.clone(), Job::Step(Step::Script(call))),
                        Err(error) => batch.push_result(Err(error)),
                    }
                }
                command => batch.push_result(self.dispatch(command, bytes).await),
            }
        }
        let results =
            batch.run(&Executor { backend: &self.backend, server: &self.server, database }).await;
        let has_run = !results.is_empty();
        results.into_iter().for_each(|result| self.finish_command(result, output));
        has_run
    }

    /// Returns whether a command accesses at most one key. Any other command waits for the earlier ones.
    fn may_overlap(&self, command: &Command) -> bool {
        match command {
            Command::Key { .. } | Command::Constant(_) | Command::Rejected(_) => true,
            Command::Keys { .. } => self.transaction.is_some(),
            Command::Other { name: "exec", .. } => {
                self.watches.is_empty()
                    && self.transaction.as_ref().is_some_and(|it| it.only_key().is_some())
            }
            Command::Other { name, .. } => matches!(*name, "multi" | "eval" | "evalsha"),
        }
    }
}
