//! Executes operations on one key.
//!
//! An operation that the store supports directly is sent as one request. Any other sequence of
//! operations reads the key, computes the new state and writes it. In a linearizable keyspace, it
//! runs as a [program](crate::program) at the key's proposer.

use crate::backend::{Backend, Condition, Database, EncodedProgram, Entry};
use crate::error::{Error, ErrorKind};
use crate::number::add_integer;
use crate::operation::{ExpireFlags, Operation, SetCondition};
use crate::program::{self, Committed, Program, ProgramReply, Step, Watched};
use crate::reply::Reply;
use crate::script::QUEUE_TIME_MAX;
use crate::server::Server;
use crate::slot::{Change, Slot};
use bytes::Bytes;
use kvd_runtime::clock;

/// The number of times that a command is attempted if its key changes between a read and a write.
pub(crate) const ATTEMPTS_MAX: usize = 16;

/// Executes commands in one database, on behalf of one connection.
pub(crate) struct Executor<'a, B> {
    pub(crate) backend: &'a B,
    pub(crate) server: &'a Server,
    pub(crate) database: Database,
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
            Operation::Increment(by) if !database.forwards_programs => {
                Box::pin(self.increment(key, *by)).await
            }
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
                // The value stays in memory while the steps wait for their write.
                let _memory = backend.reserve_value(entry.value.as_ref().map_or(0, Bytes::len))?;
                let (slot, replies) =
                    self.server.evaluate(database, &entry, steps, QUEUE_TIME_MAX).await?;
                let bytes: usize = replies.iter().map(Reply::size).sum();
                backend.reserve_reply(bytes.saturating_sub(reserved))?;
                reserved = reserved.max(bytes);
                let Some(key) = key.filter(|_| slot.change() != Change::None) else {
                    return Ok(Some(Committed { replies, has_written: false }));
                };
                let write = slot.to_write(key);
                let is_committed = match slot.change() {
                    // A touch cannot overwrite a concurrent put.
                    Change::Expiry => backend.touch(database, key, write.ttl_ms).await?,
                    _ => backend.write(database, write, Condition::Always).await.map(|_| true)?,
                };
                if is_committed {
                    return Ok(Some(Committed { replies, has_written: true }));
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
        let write_permission = backend.check_permission(database, true);
        let (may_write, &Database { default_ttl_ms, value_bytes_max, supports_collections, .. }) =
            (write_permission.is_ok(), database);
        let body = program::encode(&Program {
            steps: steps.into(),
            watched: watched.cloned(),
            may_write,
            default_ttl_ms,
            value_bytes_max,
            supports_collections,
        });
        let _memory = backend.reserve_value(body.len())?;
        let encoded = EncodedProgram {
            body,
            may_write,
            may_be_slow: program::may_be_slow(steps),
            needs_version: watched.is_some(),
        };
        let reply = program::decode_reply(&backend.run_program(database, key, encoded).await?);
        match &reply {
            Ok(Some(Committed { replies, has_written })) => {
                let reserved = backend.reserve_reply(replies.iter().map(Reply::size).sum());
                // An error would tell the client that nothing was written.
                if !has_written {
                    reserved?;
                }
            }
            Err(error) if error.kind == ErrorKind::NoPermission => write_permission?,
            _ => {}
        }
        reply
    }

    /// Increments a counter while programs cannot be forwarded. The store's increment accepts numbers
    /// such as `007` that Redis rejects, so the value is checked first.
    async fn increment(&self, key: &Bytes, by: i64) -> Result<Reply, Error> {
        for _ in 0..ATTEMPTS_MAX {
            let entry = self.backend.read(&self.database, key, true).await?;
            add_integer(entry.value.as_deref(), by)?;
            if let Some(sum) = self.backend.add(&self.database, key, by).await? {
                return Ok(Reply::Integer(sum));
            }
        }
        Err(contention_error())
    }
}

fn contention_error() -> Error {
    Error::new(ErrorKind::TryAgain, "the key kept changing; no data was written")
}
