//! Transactions. The queued commands are grouped by key, and each group takes effect in one write.
//!
//! In a linearizable keyspace, a transaction with `WATCH` and several keys is instead committed [like
//! a script with several keys](crate::multi_key), because checking each watched key separately would
//! let two conflicting transactions succeed. So is a transaction that contains such a script.

use crate::backend::{Backend, Database};
use crate::batch::{CONCURRENCY_MAX, CONCURRENT_KEYS_MAX};
use crate::command::Combine;
use crate::error::{Error, ErrorKind};
use crate::executor::Executor;
use crate::operation::Operation;
use crate::policy;
use crate::program::{Step, Watched};
use crate::reply::{OVERHEAD_BYTES, REPLY_BYTES_MAX, Reply, check_reply_size};
use crate::workspace::KEYS_MAX;
use bytes::Bytes;
use kvd_runtime::clock;
use std::collections::BTreeMap;
use std::time::Duration;

/// The maximum number of operations in a transaction. A command has one for each of its keys.
const OPERATIONS_MAX: usize = 16_384;

/// The maximum total size of the commands in a transaction, in bytes.
const TRANSACTION_BYTES_MAX: usize = 32 * 1024 * 1024;

/// The maximum number of keys that a connection can watch.
const WATCHED_MAX: usize = 1024;

/// The duration above which a transaction is reported, because clients may time out and resend it.
const SLOW_AFTER: Duration = Duration::from_secs(1);

/// A slow transaction with at most this many keys is not reported, because it has another cause.
const SERIAL_KEYS_MAX: usize = 3;

/// The commands that were queued since `MULTI`.
#[derive(Default)]
pub(crate) struct Transaction {
    commands: Vec<Queued>,
    groups: Vec<Group>,
    group_of_key: BTreeMap<Option<Bytes>, usize>,
    operations: usize,
    bytes: usize,
    is_aborted: bool,
    has_multi_key_script: bool,
}

enum Queued {
    Constant(Reply),
    /// The group of each of the command's steps.
    Steps(Vec<usize>, Combine),
}

/// The steps that apply to one key. Scripts without a key form a group of their own.
struct Group {
    key: Option<Bytes>,
    steps: Vec<Step>,
}

/// The stages in which groups run.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    /// A conflict on a watched key must precede the other writes.
    Watched,
    /// If a script accesses an undeclared key, the transaction can start over only before any write.
    Scripts,
    Other,
}

/// The keys that a connection watches, which are all in one database.
#[derive(Default)]
pub(crate) struct Watches {
    database: u8,
    keys: BTreeMap<Bytes, Watched>,
    bytes: usize,
    /// Whether a `WATCH` failed. Ignoring it could let a pipelined `EXEC` run unguarded.
    has_failed: bool,
}

impl Transaction {
    pub(crate) fn held_bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the key of a transaction that has exactly one.
    pub(crate) fn only_key(&self) -> Option<&Bytes> {
        match &self.groups[..] {
            [group] if !self.has_multi_key_script => group.key.as_ref(),
            _ => None,
        }
    }

    /// Makes `EXEC` fail, and frees the queued commands.
    pub(crate) fn abort(&mut self) {
        *self = Self { is_aborted: true, ..Self::default() };
    }

    /// Queues a command whose reply is known. `bytes` is the size of the request.
    pub(crate) fn push_constant(&mut self, reply: Reply, bytes: usize) -> Result<(), Error> {
        self.count(1, bytes)?;
        self.commands.push(Queued::Constant(reply));
        Ok(())
    }

    /// Queues the steps of one command. `bytes` is the size of the request.
    pub(crate) fn push_steps(
        &mut self,
        steps: Vec<(Option<Bytes>, Step)>,
        combine: Combine,
        bytes: usize,
    ) -> Result<(), Error> {
        self.count(steps.len(), bytes)?;
        let mut indexes = Vec::with_capacity(steps.len());
        for (key, step) in steps {
            self.has_multi_key_script |= step.script().is_some_and(|it| !it.other_keys.is_empty());
            let index = self.find_or_add_group(key);
            self.groups[index].steps.push(step);
            indexes.push(index);
        }
        self.commands.push(Queued::Steps(indexes, combine));
        Ok(())
    }

    fn count(&mut self, operations: usize, bytes: usize) -> Result<(), Error> {
        (self.operations, self.bytes) = (self.operations + operations, self.bytes + bytes);
        match self.operations <= OPERATIONS_MAX && self.bytes <= TRANSACTION_BYTES_MAX {
            true => Ok(()),
            false => Err(Error::unsupported(format!(
                "the transaction exceeds the limit of {OPERATIONS_MAX} operations or {} MiB",
                TRANSACTION_BYTES_MAX >> 20
            ))),
        }
    }

    fn find_or_add_group(&mut self, key: Option<Bytes>) -> usize {
        *self.group_of_key.entry(key.clone()).or_insert_with(|| {
            self.groups.push(Group { key, steps: Vec::new() });
            self.groups.len() - 1
        })
    }

    /// Returns the number of distinct keys, including the watched keys.
    fn count_keys(&self, watches: &Watches) -> usize {
        let queued = self.groups.iter().filter_map(|group| group.key.as_ref());
        watches.keys.len() + queued.filter(|key| !watches.keys.contains_key(*key)).count()
    }

    /// Returns whether the keys must be locked and validated together.
    fn runs_across_keys(&self, database: &Database, watches: &Watches) -> bool {
        let is_guarded = database.is_linearizable && !watches.keys.is_empty();
        self.has_multi_key_script || (is_guarded && self.count_keys(watches) > 1)
    }

    /// Checks that the database accepts the transaction as a whole.
    fn check(&self, database: &Database, watches: &Watches) -> Result<(), Error> {
        if watches.has_failed {
            return Err(Error::invalid("an earlier WATCH failed"));
        } else if !watches.keys.is_empty() && watches.database != database.number {
            return Err(Error::unsupported("the watched keys are in another database".into()));
        }
        let keys = self.count_keys(watches);
        if keys > 1 {
            policy::check_several_keys(database, "a transaction")?;
        }
        if keys > KEYS_MAX && self.runs_across_keys(database, watches) {
            return Err(Error::unsupported(format!(
                "the transaction has {keys} keys, but the limit is {KEYS_MAX} if it uses WATCH or a \
                 script with several keys"
            )));
        }
        for group in &self.groups {
            // The mapping may have changed since the commands were queued.
            for step in &group.steps {
                match step {
                    Step::Operation(it) => policy::check_operation(database, "exec", it)?,
                    Step::Script(it) => policy::check_script(database, it.keys().count())?,
                    Step::Commit(_) => {}
                }
            }
            if group.reads_before_writing() {
                policy::check_conditions(
                    database,
                    "a transaction that reads a key and then writes it",
                )?;
            }
        }
        Ok(())
    }

    /// Returns the steps in the order in which they were queued, each with its key.
    fn list_steps(&self) -> Vec<(Option<Bytes>, Step)> {
        let mut remaining = Vec::from_iter(self.groups.iter().map(|group| group.steps.iter()));
        let indexes = self.commands.iter().flat_map(|command| match command {
            Queued::Constant(_) => &[][..],
            Queued::Steps(indexes, _) => &indexes[..],
        });
        let next_step = |&index: &usize| {
            Some((self.groups[index].key.clone(), remaining[index].next()?.clone()))
        };
        indexes.filter_map(next_step).collect()
    }

    /// Builds the reply of `EXEC`. `next_reply` returns the reply of the next step in a given group.
    fn build_reply(&self, mut next_reply: impl FnMut(usize) -> Option<Reply>) -> Reply {
        let replies = self.commands.iter().map(|command| match command {
            Queued::Constant(reply) => reply.clone(),
            Queued::Steps(groups, combine) => {
                combine.apply(groups.iter().copied().filter_map(&mut next_reply).collect())
            }
        });
        Reply::Array(replies.collect())
    }
}

impl Group {
    fn phase(&self, database: &Database, watches: &Watches) -> Phase {
        if self.key.as_ref().is_some_and(|key| watches.keys.contains_key(key)) {
            Phase::Watched
        } else if database.concurrent_keys && self.steps.iter().any(|it| it.script().is_some()) {
            Phase::Scripts
        } else {
            Phase::Other
        }
    }

    fn reads_before_writing(&self) -> bool {
        let mut operations = self.steps.iter().filter_map(Step::operation);
        let now_ms = clock::now_ms();
        let keeps_value = |it: &Operation| it.keeps_value(now_ms);
        operations.next().is_some_and(keeps_value) && !operations.all(keeps_value)
    }
}

impl Watches {
    pub(crate) fn held_bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.keys.is_empty() && !self.has_failed
    }

    pub(crate) fn mark_failed(&mut self) {
        self.has_failed = true;
    }
}

impl<B: Backend> Executor<'_, B> {
    /// Records the current state of `keys`.
    pub(crate) async fn watch(&self, watches: &mut Watches, keys: Vec<Bytes>) -> Result<(), Error> {
        policy::check_conditions(&self.database, "WATCH")?;
        if !watches.keys.is_empty() && watches.database != self.database.number {
            return Err(Error::unsupported("all watched keys must be in one database".into()));
        }
        watches.database = self.database.number;
        for key in keys {
            if watches.keys.contains_key(&key) {
                continue;
            } else if watches.keys.len() == WATCHED_MAX {
                return Err(Error::unsupported(format!(
                    "at most {WATCHED_MAX} keys can be watched"
                )));
            }
            let entry = self.backend.read(&self.database, &key, false).await?;
            watches.bytes += key.len() + entry.version.len() + OVERHEAD_BYTES;
            watches.keys.insert(key, Watched::new(&entry));
        }
        Ok(())
    }

    /// Executes `EXEC`. A null reply means that a watched key changed and nothing was written.
    pub(crate) async fn exec(
        &self,
        transaction: &Transaction,
        watches: &Watches,
    ) -> Result<Reply, Error> {
        let discard = |reason: &str| {
            Error::new(ErrorKind::ExecAbort, format!("Transaction discarded because of{reason}"))
        };
        if transaction.is_aborted {
            return Err(discard(" previous errors."));
        }
        transaction
            .check(&self.database, watches)
            .inspect_err(|it| self.backend.report(self.database.number, it))
            .map_err(|it| discard(&format!(": {}", it.message)))?;
        if !transaction.runs_across_keys(&self.database, watches) {
            let started = clock::now();
            let result = self.exec_by_key(transaction, watches).await;
            let (database, duration) = (&self.database, started.elapsed());
            let is_serial = database.is_linearizable && !database.concurrent_keys;
            if is_serial && transaction.groups.len() > SERIAL_KEYS_MAX && duration > SLOW_AFTER {
                let concurrent = Database { concurrent_keys: true, ..database.clone() };
                let remedy = policy::format_map_command(&concurrent);
                self.backend.report_slow_transaction(database, duration, remedy);
            }
            match result {
                Err(error) => self.allow_undeclared_key(error)?,
                reply => return reply,
            }
        }
        let steps = transaction.list_steps();
        let replies = Box::pin(self.run_across_keys(&steps, &watches.keys)).await?;
        let Some(mut replies) = replies.map(Vec::into_iter) else { return Ok(Reply::NullArray) };
        Ok(transaction.build_reply(|_| replies.next()))
    }

    async fn exec_by_key(
        &self,
        transaction: &Transaction,
        watches: &Watches,
    ) -> Result<Reply, Error> {
        let groups = &transaction.groups;
        let mut order: Vec<usize> = (0..groups.len()).collect();
        order.sort_by_key(|&index| groups[index].phase(&self.database, watches));
        let groups: Vec<&Group> = order.iter().map(|&index| &groups[index]).collect();
        // The first group checks its own key before anything is written.
        let first_key = groups.first().and_then(|group| group.key.as_ref());
        for (key, watched) in &watches.keys {
            if Some(key) != first_key
                && *watched != Watched::new(&self.backend.read(&self.database, key, false).await?)
            {
                return Ok(Reply::NullArray);
            }
        }
        let Some(replies) = self.run_groups(&groups, watches).await? else {
            return Ok(Reply::NullArray);
        };
        let mut replies: Vec<(usize, Vec<Reply>)> = order.into_iter().zip(replies).collect();
        replies.sort_by_key(|it| it.0);
        let mut replies: Vec<_> = replies.into_iter().map(|it| it.1.into_iter()).collect();
        Ok(transaction.build_reply(|group| replies[group].next()))
    }

    /// Returns the replies of each group, or `None` if a watched key changed before the first write.
    async fn run_groups(
        &self,
        groups: &[&Group],
        watches: &Watches,
    ) -> Result<Option<Vec<Vec<Reply>>>, Error> {
        let (mut replies, mut bytes, mut has_written) = (Vec::new(), 0, false);
        let run = |index: usize| {
            let Group { key, steps } = groups[index];
            let watched = key.as_ref().and_then(|key| watches.keys.get(key));
            Box::pin(self.run_steps(key.as_ref(), steps, watched))
        };
        let chunk_size = if self.database.concurrent_keys {
            CONCURRENT_KEYS_MAX
        } else if self.database.is_linearizable || !watches.keys.is_empty() {
            1
        } else {
            CONCURRENCY_MAX
        };
        let (mut wait, mut first) = (None, 0);
        let phases = Vec::from_iter(groups.iter().map(|it| it.phase(&self.database, watches)));
        while let Some(&phase) = phases.get(first) {
            let size = if phase == Phase::Watched { 1 } else { chunk_size };
            let chunk = first..phases.partition_point(|it| *it <= phase).min(first + size);
            first = chunk.end;
            let mut failures = Vec::new();
            let results = self.run_concurrently(chunk.clone().map(run).collect()).await;
            for (index, mut result) in chunk.zip(results) {
                if chunk_size > 1
                    && result.as_ref().is_err_and(|it| it.kind == ErrorKind::ReadMemory)
                {
                    result = run(index).await;
                }
                // With several keys, the whole transaction cannot be repeated.
                if let Err(Error { kind: ErrorKind::ReplyMemory(_), .. }) = result
                    && groups.len() > 1
                {
                    let waited = match wait.take() {
                        Some(waited) => waited,
                        None => self.memory.wait_for(REPLY_BYTES_MAX).await,
                    };
                    result = match wait.insert(waited) {
                        Ok(()) => run(index).await,
                        Err(error) => Err(error.clone()),
                    };
                }
                match result {
                    Ok(Some(committed)) => {
                        has_written |= committed.has_written;
                        bytes += committed.replies.iter().map(Reply::size).sum::<usize>();
                        replies.push(committed.replies);
                    }
                    Ok(None) if !has_written => return Ok(None),
                    Ok(None) => failures.push(Error::invalid("a watched key changed")),
                    Err(error) => failures.push(error),
                }
            }
            failures.extend(check_reply_size(bytes).err());
            if let Some(error) =
                failures.into_iter().min_by_key(|it| it.kind != ErrorKind::OutcomeUnknown)
            {
                return Err(if has_written { error.into_partial() } else { error });
            }
        }
        Ok(Some(replies))
    }
}
