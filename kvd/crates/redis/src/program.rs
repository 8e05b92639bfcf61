//! Programs: sequences of steps that read, modify and write one key. In a linearizable keyspace, a
//! program is sent to the key's proposer and runs there, in order with the key's other writes.
//!
//! Programs and their replies are encoded with postcard, which identifies a field or a variant by its
//! position. A new variant must therefore be added last, and needs a new protocol level.
//!
//! A program is followed by the size of the replies for which the sender has memory. Older releases
//! neither send nor read this number. Likewise, a reply may be followed by a rejection to report.

use crate::backend::{Database, Entry, Write};
use crate::error::{Error, ErrorKind};
use crate::operation::Operation;
use crate::reply::{Reply, check_reply_size};
use crate::script::{self, Invocation};
use crate::server::Server;
use crate::slot::{Change, Slot};
use crate::workspace::Workspace;
use bytes::Bytes;
use kvd_runtime::clock;
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

/// The time for which a program waits for a script thread, during which it blocks its key.
const THREAD_WAIT_MAX: Duration = Duration::from_millis(50);

/// The number of collection commands that may run on a request thread. Each can take milliseconds.
const INLINE_COLLECTION_STEPS_MAX: usize = 8;

/// An operation or a script that applies to one key.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum Step {
    Operation(Operation),
    Script(Arc<Invocation>),
    Commit(Commit),
}

/// The effect of a script with several keys on one of them.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Commit {
    /// The write, or `None` if the key is only validated.
    pub(crate) write: Option<Write>,
    pub(crate) expiry: Expiry,
}

/// Whether the expiry of the watched version counts as a change of the key.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Expiry {
    Conflicts,
    Ignored,
}

/// The effect of a sequence of steps on a key in memory.
pub(crate) struct Evaluation {
    pub(crate) slot: Slot,
    pub(crate) replies: Vec<Reply>,
    pub(crate) rejection: Option<Error>,
}

/// The state of a key when it was watched.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Watched {
    version: Bytes,
    /// In a last-write-wins keyspace, the expiry time can change without a new version.
    expires_at_ms: Option<u64>,
}

/// The result of a sequence of steps.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Committed {
    pub(crate) replies: Vec<Reply>,
    pub(crate) has_written: bool,
    /// A rejection that is embedded in a reply, or that a script caught.
    #[serde(skip)]
    pub(crate) rejection: Option<Error>,
}

impl Step {
    pub(crate) fn operation(&self) -> Option<&Operation> {
        match self {
            Self::Operation(operation) => Some(operation),
            _ => None,
        }
    }

    pub(crate) fn script(&self) -> Option<&Invocation> {
        match self {
            Self::Script(invocation) => Some(invocation),
            _ => None,
        }
    }
}

impl Watched {
    pub(crate) fn new(entry: &Entry) -> Self {
        Self { version: entry.version.clone(), expires_at_ms: entry.expires_at_ms }
    }
}

/// The steps for one key, with the settings of the connection that sent them.
#[derive(Serialize, Deserialize)]
pub(crate) struct Program<'a> {
    pub(crate) steps: Cow<'a, [Step]>,
    pub(crate) watched: Option<Watched>,
    pub(crate) may_write: bool,
    pub(crate) default_ttl_ms: u64,
    pub(crate) value_bytes_max: usize,
    /// Always true. The field is part of the encoding at protocol level 12.
    pub(crate) supports_collections: bool,
}

/// The result of a program, which is `None` if the watched key had changed.
pub(crate) type ProgramReply = Result<Option<Committed>, Error>;

/// The effect of a program and its encoded reply.
pub struct ProgramOutput {
    /// The write to apply, whose key is empty.
    pub write: Option<Write>,
    /// The reply for the node that sent the program.
    pub reply: Bytes,
}

pub(crate) fn encode(message: &impl Serialize) -> Bytes {
    postcard::to_vec(message).expect("programs and their replies should be serializable").into()
}

fn encode_reply(reply: &ProgramReply) -> Bytes {
    match reply {
        Ok(Some(Committed { rejection: Some(rejection), .. })) => encode(&(reply, rejection)),
        _ => encode(reply),
    }
}

pub(crate) fn decode_reply(reply: &[u8]) -> ProgramReply {
    let (reply, rest) = postcard::take_from_bytes::<ProgramReply>(reply).map_err(|error| {
        let message = format!("the command ran, but its reply is malformed: {error}");
        Error::new(ErrorKind::OutcomeUnknown, message)
    })?;
    Ok(reply?.map(|it| Committed { rejection: postcard::from_bytes(rest).ok(), ..it }))
}

impl Server {
    /// Runs an encoded program on the state of its key. Returns `None` if all script threads are busy.
    pub async fn run_program(&self, body: &[u8], entry: Entry) -> Option<ProgramOutput> {
        let mut write = None;
        let run = async {
            let (program, rest) = postcard::take_from_bytes(body)
                .map_err(|error| Error::invalid(format!("malformed program: {error}")))?;
            let Program { steps, watched, may_write, default_ttl_ms, value_bytes_max, .. } =
                program;
            let ignores_expiry =
                matches!(&steps[..], [Step::Commit(commit)] if commit.expiry == Expiry::Ignored);
            let has_expired = |it: &Watched| ignores_expiry && it.version == entry.expired_version;
            if watched.is_some_and(|it| it != Watched::new(&entry) && !has_expired(&it)) {
                return Ok(None);
            }
            let database = Database { default_ttl_ms, value_bytes_max, ..Database::default() };
            let Evaluation { slot, replies, rejection } =
                self.evaluate(&database, &entry, &steps, THREAD_WAIT_MAX).await?;
            let has_written =
                slot.change() != Change::None && (entry.value.is_some() || slot.exists());
            if has_written && !may_write {
                return Err(Error::new(
                    ErrorKind::NoPermission,
                    "the client may not write to this database",
                ));
            }
            let reply_bytes = replies.iter().map(Reply::size).sum();
            if reply_bytes > postcard::from_bytes(rest).unwrap_or(usize::MAX) {
                return Err(Error::reply_memory(reply_bytes));
            }
            write = has_written.then(|| slot.to_write(&Bytes::new()));
            ProgramReply::Ok(Some(Committed { replies, has_written, rejection }))
        };
        match run.await {
            Err(error) if error.kind == ErrorKind::TryAgain => None,
            reply => Some(ProgramOutput { write, reply: encode_reply(&reply) }),
        }
    }

    /// Applies `steps` to `entry`, and returns the state to write and the reply of each step.
    pub(crate) async fn evaluate(
        &self,
        database: &Database,
        entry: &Entry,
        steps: &[Step],
        thread_wait_max: Duration,
    ) -> Result<Evaluation, Error> {
        let slot = Slot::new(entry, database, clock::now_ms());
        let mut evaluation = if may_be_slow(steps) {
            let steps = steps.to_vec();
            Box::pin(self.scripts.run_on_thread(thread_wait_max, move || apply_steps(slot, &steps)))
                .await?
        } else {
            apply_steps(slot, steps)?
        };
        evaluation.slot.advance_to(clock::now_ms());
        Ok(evaluation)
    }
}

/// Returns whether the steps must run on a script thread.
pub(crate) fn may_be_slow(steps: &[Step]) -> bool {
    let collection_steps =
        steps.iter().filter(|it| matches!(it, Step::Operation(Operation::Collection(_))));
    steps.iter().any(|step| step.script().is_some())
        || collection_steps.count() > INLINE_COLLECTION_STEPS_MAX
}

fn apply_steps(mut slot: Slot, steps: &[Step]) -> Result<Evaluation, Error> {
    let (mut replies, mut bytes) = (Vec::with_capacity(steps.len()), 0);
    let (mut budget, mut rejection) = (None, None);
    for step in steps {
        let reply = match step {
            Step::Operation(Operation::Collection(_))
                if clock::now() > *budget.get_or_insert_with(script::compute_deadline) =>
            {
                return Err(Error::unsupported(format!(
                    "the transaction exceeded the time limit of {:?} for one key, which was not changed",
                    script::RUNNING_TIME_MAX
                )));
            }
            Step::Operation(operation) => {
                Reply::from_result(operation.apply(&mut slot), &mut rejection)
            }
            Step::Script(invocation) => {
                let deadline = *budget.get_or_insert_with(script::compute_deadline);
                let mut workspace = Workspace::for_one_key(invocation.key.clone(), slot.clone());
                let reply = script::run(invocation, &mut workspace, deadline)?;
                rejection = workspace.rejection.take().or(rejection);
                slot = workspace.into_slot().unwrap_or(slot);
                reply
            }
            Step::Commit(commit) => {
                commit.write.iter().for_each(|write| slot.apply_write(write));
                Reply::OK
            }
        };
        bytes += reply.size();
        check_reply_size(bytes)?;
        replies.push(reply);
    }
    Ok(Evaluation { slot, replies, rejection })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Uses the last variant of each enum, whose number changes if another one is inserted or removed.
    #[test]
    fn encoding_is_stable() {
        let command = crate::collection::CollectionCommand {
            name: "z".into(),
            value_type: proto_base::value_type::ValueType::SortedSet,
            is_read_only: false,
            arguments: vec!["1".into()],
        };
        let steps = [Step::Operation(Operation::Collection(command))];
        let program = Program {
            supports_collections: true,
            steps: steps[..].into(),
            watched: None,
            may_write: true,
            default_ttl_ms: 5,
            value_bytes_max: 6,
        };
        assert_eq!(encode(&program)[..], [1, 0, 17, 1, b'z', 3, 0, 1, 1, b'1', 0, 1, 5, 6, 1]);
        // An older release decodes only the program.
        assert!(postcard::from_bytes::<Program<'_>>(&encode(&(&program, 4096_usize))).is_ok());
        assert_eq!(decode_reply(&[1, 13, 7, 0]).err().unwrap().kind, ErrorKind::ReplyMemory(7));
        let replies = decode_reply(&[0, 1, 1, 10, 1, 0, 2, 4, 1]).unwrap().unwrap().replies;
        assert_eq!(replies, [Reply::Pairs(vec![(Bytes::new(), Reply::Integer(2))])]);
        assert_eq!(decode_reply(&[1, 12, 0]).err(), Some(Error::new(ErrorKind::WrongType, "")));
    }
}
