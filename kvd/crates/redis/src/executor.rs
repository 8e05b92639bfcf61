//! Executes operations on one key.
//!
//! An operation that the store supports directly is sent as one request. Any other sequence of
//! operations reads the key, computes the new state and writes it. In a linearizable keyspace, it
//! runs as a [program](crate::program) at the key's proposer.

use crate::backend::{Backend, Condition, Database, EncodedProgram, Entry};
use crate::error::{Error, ErrorKind};
use crate::memory::ReplyMemory;
use crate::operation::{ExpireFlags, Operation, SetCondition};
use crate::program::{self, Committed, Evaluation, Program, ProgramReply, Step, Watched};
use crate::reply::{Reply, check_reply_size};
use crate::script::QUEUE_TIME_MAX;
use crate::server::Server;
use crate::slot::{Change, Slot};
use bytes::Bytes;
use kvd_runtime::clock;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The number of times that a command is attempted if its key changes between a read and a write.
pub(crate) const ATTEMPTS_MAX: usize = 16;

/// The memory that is reserved for the reply of a program before its size is known, in bytes.
const PROGRAM_REPLY_BYTES_MIN: usize = 4096;

/// Executes commands in one database, on behalf of one connection.
pub(crate) struct Executor<'a, B> {
    pub(crate) backend: &'a B,
    pub(crate) server: &'a Server,
    pub(crate) memory: &'a ReplyMemory,
    pub(crate) database: Database,
    /// Whether other commands of the connection may be running. A script may then access only
    /// its declared keys, because only those determine its order in the pipeline.
    pub(crate) is_overlapping: bool,
    /// Set if later commands of the pipeline have already run. A script must not access their keys.
    pub(crate) later_keys: Option<LaterKeys>,
}

/// The keys that a concurrent batch has used after one of its commands.
pub(crate) struct LaterKeys {
    /// The position of the last command that may have used each key.
    pub(crate) last_use: Arc<BTreeMap<Bytes, usize>>,
    pub(crate) position: usize,
}

impl LaterKeys {
    pub(crate) fn contains(&self, key: &Bytes) -> bool {
        self.last_use.get(key).is_some_and(|last| *last > self.position)
    }
}

impl<B: Backend> Executor<'_, B> {
    /// Executes a single operation.
    pub(crate) async fn run(&self, key: &Bytes, operation: &Operation) -> Result<Reply, Error> {
        let (backend, database, now_ms) = (self.backend, &self.database, clock::now_ms());
        match operation {
            _ if operation.is_read_only() => {
                let entry = backend.read(database, key, operation.needs_value(database)).await?;
                let reply = self.build_read_reply(&entry, operation)?;
                self.memory.reserve(reply.size()).map(|()| reply)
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
            Operation::Delete => self.delete(key).await,
            Operation::Expire(deadline, flags)
                if !database.is_linearizable
                    && *flags == ExpireFlags::default()
                    && deadline.at_ms(now_ms) > now_ms =>
            {
                Ok(backend.touch(database, key, deadline.at_ms(now_ms) - now_ms).await?.into())
            }
            _ => Box::pin(self.run_step(Some(key), Step::Operation(operation.clone()))).await,
        }
    }

    /// Executes `DEL` for one key.
    async fn delete(&self, key: &Bytes) -> Result<Reply, Error> {
        let (backend, database) = (self.backend, &self.database);
        let tombstone = || Slot::new(&Entry::default(), database, clock::now_ms()).to_write(key);
        let reply = if database.is_linearizable {
            backend.write(database, tombstone(), Condition::Present).await.map(Reply::from)
        } else {
            Box::pin(self.run_step(Some(key), Step::Operation(Operation::Delete))).await
        };
        match reply {
            // The reply depends on whether the key had a value, and a lost key counts as having one.
            Err(error) if error.kind == ErrorKind::KeyLost => {
                Ok(Box::pin(backend.write(database, tombstone(), Condition::Always)).await?.into())
            }
            reply => reply,
        }
    }

    /// Returns the reply of a read-only operation. The caller must reserve its memory.
    pub(crate) fn build_read_reply(
        &self,
        entry: &Entry,
        operation: &Operation,
    ) -> Result<Reply, Error> {
        let reply = operation.apply(&mut Slot::new(entry, &self.database, clock::now_ms()))?;
        check_reply_size(reply.size())?;
        Ok(detach(reply, entry))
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
        if let Some(key) = key.filter(|_| database.is_linearizable && !is_blind && !is_read_only)
            && backend.can_store(database, key)
        {
            return self.run_at_proposer(key, steps, watched).await;
        }
        Box::pin(async move {
            let mut reserved = 0;
            for _ in 0..ATTEMPTS_MAX {
                let entry = match key.filter(|_| !is_blind) {
                    Some(key) => backend.read(database, key, with_value).await?,
                    None => Entry::default(),
                };
                if watched.is_some_and(|watched| *watched != Watched::new(&entry)) {
                    return Ok(None);
                }
                let value_bytes = entry.value.as_ref().map_or(0, Bytes::len);
                let evaluating = backend.reserve_value(value_bytes)?;
                let Evaluation { slot, replies, rejection } =
                    self.server.evaluate(database, &entry, steps, QUEUE_TIME_MAX).await?;
                drop(evaluating);
                self.report(rejection);
                let mut bytes: usize = replies.iter().map(Reply::size).sum();
                if slot.change() != Change::None {
                    // The value stays in memory while the steps wait for their write.
                    bytes = bytes.max(value_bytes);
                }
                self.memory.reserve(bytes.saturating_sub(reserved))?;
                reserved = reserved.max(bytes);
                let replies = replies.into_iter().map(|reply| detach(reply, &entry)).collect();
                let Some(key) = key.filter(|_| slot.change() != Change::None) else {
                    return Ok(Some(Committed { replies, has_written: false, rejection: None }));
                };
                let write = slot.to_write(key);
                let is_committed = match slot.change() {
                    // A touch cannot overwrite a concurrent put.
                    Change::Expiry => backend.touch(database, key, write.ttl_ms).await?,
                    _ => backend.write(database, write, Condition::Always).await.map(|_| true)?,
                };
                if is_committed {
                    return Ok(Some(Committed { replies, has_written: true, rejection: None }));
                }
            }
            Err(contention_error())
        })
        .await
    }

    async fn run_at_proposer(
        &self,
        key: &Bytes,
        steps: &[Step],
        watched: Option<&Watched>,
    ) -> ProgramReply {
        let (backend, database) = (self.backend, &self.database);
        backend.check_permission(database, false)?;
        let program = self.build_program(steps, watched.cloned());
        let mut expected_bytes = PROGRAM_REPLY_BYTES_MIN;
        for _ in 0..ATTEMPTS_MAX {
            let allowed_bytes = self.memory.reserve_at_least(expected_bytes)?;
            let reply = self.send_program(key, &program, allowed_bytes).await;
            self.memory.release(allowed_bytes);
            match &reply {
                Ok(Some(Committed { replies, has_written, rejection })) => {
                    self.report(rejection.clone());
                    let bytes = replies.iter().map(Reply::size).sum();
                    match self.memory.reserve(bytes) {
                        // An older proposer ignores the limit, and its write must be acknowledged.
                        Err(_) if *has_written => self.memory.overdraw(bytes),
                        reserved => reserved?,
                    }
                }
                Err(Error { kind: ErrorKind::ReplyMemory(bytes), .. }) => {
                    // The margin lets the value grow before the next attempt.
                    expected_bytes = bytes + bytes / 8;
                    continue;
                }
                Err(error) if error.kind == ErrorKind::NoPermission => {
                    backend.check_permission(database, true)?
                }
                _ => {}
            }
            return reply;
        }
        Err(contention_error())
    }

    /// Runs `requests` concurrently, as far as the node's load allows.
    pub(crate) async fn run_concurrently<F: Future>(&self, requests: Vec<F>) -> Vec<F::Output> {
        let fan_out = self.server.fan_outs.get(self.database.keyspace.clone());
        fan_out.resize(self.backend.admission_limit());
        fan_out.run(requests).await
    }

    pub(crate) fn report(&self, rejection: Option<Error>) {
        rejection.inspect(|error| self.backend.report(self.database.number, error));
    }

    pub(crate) fn build_program<'a>(
        &self,
        steps: &'a [Step],
        watched: Option<Watched>,
    ) -> Program<'a> {
        let Database { default_ttl_ms, value_bytes_max, .. } = self.database;
        let may_write = self.backend.check_permission(&self.database, true).is_ok();
        Program {
            steps: steps.into(),
            watched,
            may_write,
            default_ttl_ms,
            value_bytes_max,
            supports_collections: true,
        }
    }

    /// Runs a program, which has no effect if its replies would exceed `reply_bytes_max`.
    pub(crate) async fn send_program(
        &self,
        key: &Bytes,
        program: &Program<'_>,
        reply_bytes_max: usize,
    ) -> ProgramReply {
        let body = program::encode(&(program, reply_bytes_max));
        let _memory = self.backend.reserve_value(body.len())?;
        let encoded = EncodedProgram {
            body,
            may_write: program.may_write,
            may_be_slow: program::may_be_slow(&program.steps),
            needs_version: program.watched.is_some(),
        };
        program::decode_reply(&self.backend.run_program(&self.database, key, encoded).await?)
    }
}

/// Copies a reply that is a small part of a value, because it would keep the whole value in memory.
fn detach(reply: Reply, entry: &Entry) -> Reply {
    if entry.value.as_ref().is_some_and(|value| value.len() > 2 * reply.size()) {
        return postcard::from_bytes(&program::encode(&reply)).unwrap_or(reply);
    }
    reply
}

pub(crate) fn contention_error() -> Error {
    Error::new(ErrorKind::TryAgain, "the key kept changing; no data was written")
}
