//! Executes operations on one key.
//!
//! An operation that the store supports directly is sent as one request. Any other sequence of
//! operations reads the key, computes the new state and writes it. In a linearizable keyspace that
//! write is a compare-and-set, which is repeated only if it is certain to have had no effect.

use crate::backend::{Backend, Condition, Database, Entry};
use crate::error::{Error, ErrorKind};
use crate::operation::{Change, ExpireFlags, Operation, SetCondition, Slot, add_integer};
use crate::reply::{Reply, check_reply_size};
use crate::script::{self, Invocation};
use crate::server::Server;
use bytes::Bytes;
use kvd_runtime::clock;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};

/// The time after which a command stops retrying its compare-and-set.
const RETRY_TIME_MAX: Duration = Duration::from_secs(10);

/// The maximum pause between two attempts of a compare-and-set, unless an attempt takes longer.
const BACKOFF_MAX: Duration = Duration::from_millis(50);

/// An operation or a script that applies to one key.
#[derive(Clone)]
pub(crate) enum Step {
    Operation(Operation),
    Script(Arc<Invocation>),
}

/// The state of a key when it was watched.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Watched {
    version: Bytes,
    /// In a last-write-wins keyspace, the expiry time can change without a new version.
    expires_at_ms: Option<u64>,
}

/// The result of a sequence of steps.
pub(crate) struct Committed {
    pub(crate) replies: Vec<Reply>,
    pub(crate) has_written: bool,
}

/// Executes commands in one database, on behalf of one connection.
pub(crate) struct Executor<'a, B> {
    pub(crate) backend: &'a B,
    pub(crate) server: &'a Server,
    pub(crate) database: Database,
}

impl Step {
    pub(crate) fn operation(&self) -> Option<&Operation> {
        match self {
            Self::Operation(operation) => Some(operation),
            Self::Script(_) => None,
        }
    }
}

impl Watched {
    pub(crate) fn new(entry: &Entry) -> Self {
        Self { version: entry.version.clone(), expires_at_ms: entry.expires_at_ms }
    }
}

impl<B: Backend> Executor<'_, B> {
    /// Executes a single operation.
    pub(crate) async fn run(&self, key: &Bytes, operation: &Operation) -> Result<Reply, Error> {
        let (backend, database, now_ms) = (self.backend, &self.database, clock::now_ms());
        match operation {
            _ if operation.is_read_only() => {
                let entry = backend.read(database, key, operation.needs_value(database)).await?;
                self.reply_to_read(&entry, operation)
            }
            Operation::Set(set)
                if operation.is_blind() || (database.is_linearizable && !set.reads_key()) =>
            {
                let condition = match set.condition {
                    SetCondition::Absent => Condition::Absent,
                    SetCondition::Present => Condition::Present,
                    _ => Condition::Always,
                };
                let write = set.to_write(key, database, now_ms);
                Ok(set.outcome_reply(backend.write(database, write, condition).await?))
            }
            Operation::Delete if database.is_linearizable => {
                let write = Slot::new(&Entry::default(), database, now_ms).to_write(key);
                Ok(backend.write(database, write, Condition::Present).await?.into())
            }
            Operation::Expire(deadline, flags)
                if !database.is_linearizable
                    && *flags == ExpireFlags::default()
                    && deadline.at_ms(now_ms) > now_ms =>
            {
                Ok(backend.touch(database, key, deadline.at_ms(now_ms) - now_ms).await?.into())
            }
            Operation::Increment(by) => Box::pin(self.increment(key, *by)).await,
            _ => Box::pin(self.run_step(Some(key), Step::Operation(operation.clone()))).await,
        }
    }

    /// Returns the reply of a read-only operation.
    pub(crate) fn reply_to_read(
        &self,
        entry: &Entry,
        operation: &Operation,
    ) -> Result<Reply, Error> {
        let reply = operation.apply(&mut Slot::new(entry, &self.database, clock::now_ms()));
        self.backend.reserve_reply(reply.size())?;
        Ok(reply)
    }

    /// Executes a single step. Only a script can lack a key.
    pub(crate) async fn run_step(&self, key: Option<&Bytes>, step: Step) -> Result<Reply, Error> {
        let committed = self.run_steps(key, &[step], None).await?;
        Ok(committed.and_then(|mut it| it.replies.pop()).unwrap_or(Reply::Null))
    }

    /// Executes `steps` with at most one effective write. Returns `None`, without writing, if the
    /// key is no longer in the `watched` state.
    pub(crate) async fn run_steps(
        &self,
        key: Option<&Bytes>,
        steps: &[Step],
        watched: Option<&Watched>,
    ) -> Result<Option<Committed>, Error> {
        let (backend, database) = (self.backend, &self.database);
        let is_read_only =
            steps.iter().all(|it| it.operation().is_some_and(Operation::is_read_only));
        let with_value =
            steps.iter().any(|it| it.operation().is_none_or(|it| it.needs_value(database)));
        // The stored value is irrelevant if the first step is certain to replace it.
        let is_blind = watched.is_none()
            && matches!(steps.first(), Some(Step::Operation(first @ Operation::Set(set)))
                if first.is_blind() && set.value.len() <= database.value_bytes_max);
        let is_compared = database.is_linearizable && !is_blind && !is_read_only;
        let (mut retries, mut reserved) = (Retries::new(), 0);
        loop {
            let guard = match key.filter(|_| is_compared) {
                Some(key) => {
                    let lock = self.server.key_lock(&database.keyspace, key).lock();
                    Some(timeout_at(retries.deadline, lock).await.map_err(|_| contention_error())?)
                }
                None => None,
            };
            let started = clock::now();
            let entry = match key.filter(|_| !is_blind) {
                Some(key) => backend.read(database, key, with_value).await?,
                None => Entry::default(),
            };
            if watched.is_some_and(|watched| *watched != Watched::new(&entry)) {
                return Ok(None);
            }
            // The value stays in memory while the steps wait for a script thread or for their write.
            let _memory = backend.reserve_value(entry.value.as_ref().map_or(0, Bytes::len))?;
            let (mut slot, replies) = self.evaluate(&entry, steps).await?;
            slot.advance_to(clock::now_ms());
            let bytes: usize = replies.iter().map(Reply::size).sum();
            backend.reserve_reply(bytes.saturating_sub(reserved))?;
            reserved = reserved.max(bytes);
            let is_noop = slot.change() == Change::None
                || (is_compared && entry.value.is_none() && !slot.exists());
            let Some(key) = key.filter(|_| !is_noop) else {
                return Ok(Some(Committed { replies, has_written: false }));
            };
            if self.commit(key, &slot, is_compared.then_some(entry.version)).await? {
                return Ok(Some(Committed { replies, has_written: true }));
            }
            drop(guard);
            retries.pause(started.elapsed()).await?;
        }
    }

    /// Writes a slot's changes. Returns `false` if nothing was written and the steps must be repeated.
    async fn commit(
        &self,
        key: &Bytes,
        slot: &Slot,
        version: Option<Bytes>,
    ) -> Result<bool, Error> {
        let (backend, database, write) = (self.backend, &self.database, slot.to_write(key));
        match version {
            Some(version) => backend.write(database, write, Condition::Unchanged(version)).await,
            // A touch cannot overwrite a concurrent put.
            None if slot.change() == Change::Expiry => {
                backend.touch(database, key, write.ttl_ms).await
            }
            None => backend.write(database, write, Condition::Always).await.map(|_| true),
        }
    }

    async fn evaluate(&self, entry: &Entry, steps: &[Step]) -> Result<(Slot, Vec<Reply>), Error> {
        let slot = Slot::new(entry, &self.database, clock::now_ms());
        if steps.iter().all(|step| step.operation().is_some()) {
            return apply_steps(slot, steps);
        }
        let steps = steps.to_vec();
        self.server.scripts.run_on_thread(move || apply_steps(slot, &steps)).await
    }

    /// Increments a counter. The store's increment keeps the TTL and needs no compare-and-set, but
    /// accepts numbers such as `007` that Redis rejects, so the value is checked first.
    async fn increment(&self, key: &Bytes, by: i64) -> Result<Reply, Error> {
        let mut retries = Retries::new();
        loop {
            let entry = self.backend.read(&self.database, key, true).await?;
            add_integer(entry.value.as_deref(), by)?;
            if let Some(sum) = self.backend.add(&self.database, key, by).await? {
                return Ok(Reply::Integer(sum));
            }
            retries.pause(Duration::ZERO).await?;
        }
    }
}

fn apply_steps(mut slot: Slot, steps: &[Step]) -> Result<(Slot, Vec<Reply>), Error> {
    let (mut replies, mut bytes) = (Vec::with_capacity(steps.len()), 0);
    let mut budget = None;
    for step in steps {
        let reply = match step {
            Step::Operation(operation) => operation.apply(&mut slot),
            Step::Script(invocation) => {
                let deadline = *budget.get_or_insert_with(script::compute_deadline);
                script::run(invocation, &mut slot, deadline)?
            }
        };
        bytes += reply.size();
        check_reply_size(bytes)?;
        replies.push(reply);
    }
    Ok((slot, replies))
}

/// The schedule of a command's attempts: exponential backoff with jitter, until a deadline.
struct Retries {
    deadline: Instant,
    backoff: Duration,
}

impl Retries {
    fn new() -> Self {
        Self { deadline: clock::now() + RETRY_TIME_MAX, backoff: Duration::from_millis(1) }
    }

    /// Waits before the next attempt. Writers that pause for less than the duration of an attempt
    /// would keep invalidating each other.
    async fn pause(&mut self, attempt: Duration) -> Result<(), Error> {
        self.backoff = (2 * self.backoff).min(BACKOFF_MAX);
        let window_us = self.backoff.max(attempt).as_micros() as u64;
        sleep(Duration::from_micros(clock::random_u64() % window_us)).await;
        if clock::now() < self.deadline { Ok(()) } else { Err(contention_error()) }
    }
}

fn contention_error() -> Error {
    Error::new(ErrorKind::TryAgain, "the key kept changing; no data was written")
}
