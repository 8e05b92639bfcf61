//! The state of one connection. A session decodes the connection's input, executes the commands in
//! order and encodes their replies.

mod pipeline;

use crate::argument::{is_word, to_integer};
use crate::backend::{Backend, Condition, Database};
use crate::command::{Combine, Command};
use crate::concurrent::Pending;
use crate::error::{Error, ErrorKind, quote, unknown_subcommand_error};
use crate::executor::Executor;
use crate::introspection::{self};
use crate::memory::{ReplyBudget, ReplyMemory};
use crate::number::parse_integer;
use crate::program::Step;
use crate::reply::{OVERHEAD_BYTES, Protocol, Reply};
use crate::request::{Decoder, FrameError};
use crate::sentinel::report_failover;
use crate::server::Server;
use crate::transaction::{Transaction, Watches};
use crate::{policy, script};
use bytes::{Bytes, BytesMut};
use std::collections::VecDeque;
use std::sync::Arc;

/// The maximum number of pipelined commands that are decoded ahead and batched.
const PIPELINE_MAX: usize = 256;

/// The size of the pending replies, in bytes, above which they are sent before the next command runs.
const OUTPUT_BYTES_MAX: usize = 64 * 1024;

/// The maximum length of a connection's name, in bytes.
const NAME_BYTES_MAX: usize = 256;

/// A Redis connection, without its socket.
pub struct Session<B> {
    server: Arc<Server>,
    backend: B,
    id: u64,
    name: Option<Bytes>,
    protocol: Protocol,
    selected: u8,
    decoder: Decoder,
    queue: VecDeque<Command>,
    /// The size of the request of each command in `queue`.
    sizes: VecDeque<usize>,
    /// The rest of the last batch, which precedes `queue`.
    pending: VecDeque<Pending>,
    /// The size of the requests of that batch.
    pending_request_bytes: usize,
    memory: ReplyMemory,
    /// The error that follows the queued commands in the input.
    frame_error: Option<FrameError>,
    transaction: Option<Transaction>,
    watches: Watches,
    is_closed: bool,
}

impl<B> Drop for Session<B> {
    fn drop(&mut self) {
        self.server.close_connection();
    }
}

impl<B: Backend> Session<B> {
    /// Creates the session of a new connection.
    pub fn new(server: Arc<Server>, budget: Arc<ReplyBudget>, backend: B) -> Self {
        Self {
            id: server.open_connection(),
            server,
            backend,
            name: None,
            protocol: Protocol::Resp2,
            selected: 0,
            decoder: Decoder::default(),
            queue: VecDeque::new(),
            sizes: VecDeque::new(),
            pending: VecDeque::new(),
            pending_request_bytes: 0,
            memory: ReplyMemory::new(budget),
            frame_error: None,
            transaction: None,
            watches: Watches::default(),
            is_closed: false,
        }
    }

    /// Returns the session's backend.
    pub fn backend(&self) -> &B {
        &self.backend
    }

    /// Returns the memory that the session holds for decoded commands and watched keys, in bytes.
    pub fn held_bytes(&self) -> usize {
        self.decoder.held_bytes()
            + self.sizes.iter().sum::<usize>()
            + self.transaction.as_ref().map_or(0, Transaction::held_bytes)
            + self.watches.held_bytes()
            + self.pending_request_bytes
    }

    /// Releases the reply memory that neither the unsent `output` nor the replies that follow it need.
    /// Returns the amount that is still reserved, in bytes.
    pub fn trim_reply_memory(&self, output: &[u8]) -> usize {
        self.memory.shrink_to(output.len() + self.pending_reply_bytes())
    }

    /// Returns whether part of a request has been decoded.
    pub fn has_partial_request(&self) -> bool {
        !self.decoder.is_idle()
    }

    /// Returns whether a transaction is open or keys are watched.
    pub fn is_in_transaction(&self) -> bool {
        self.transaction.is_some() || !self.watches.is_empty()
    }

    /// Returns whether the connection must be closed once the pending replies have been sent.
    pub fn is_closed(&self) -> bool {
        self.is_closed
    }

    /// Decodes the complete requests at the start of `input`. Returns whether there is work for
    /// [`Self::execute`].
    pub fn decode(&mut self, input: &mut BytesMut) -> bool {
        if !input.is_empty() {
            // The next command may be `AUTH`, which lifts the size limit for the one after it.
            let is_authenticated = self.backend.check_authenticated().is_ok();
            let count_max = if is_authenticated { PIPELINE_MAX } else { 1 };
            while self.queue.len() < count_max && self.frame_error.is_none() {
                match self.decoder.decode(input, is_authenticated) {
                    Ok(Some(request)) => {
                        self.sizes
                            .push_back(request.iter().map(|it| it.len() + OVERHEAD_BYTES).sum());
                        self.queue.push_back(Command::parse(request));
                    }
                    Ok(None) => break,
                    Err(error) => self.frame_error = Some(error),
                }
            }
        }
        !self.pending.is_empty() || !self.queue.is_empty() || self.frame_error.is_some()
    }

    /// Executes decoded commands and appends their replies to `output`. Returns after each command
    /// or batch that may have waited, so that a long pipeline does not delay its first replies.
    pub async fn execute(&mut self, output: &mut BytesMut) {
        while !self.is_closed && output.len() < OUTPUT_BYTES_MAX {
            if self.pending.is_empty()
                && self.queue.front().is_some_and(Command::uses_keys)
                && self.server.sentinel.must_fail_over(&self.backend, self.selected)
            {
                // Clients pass an error reply to the application, but handle a disconnection.
                report_failover(&self.backend, self.selected);
                self.is_closed = true;
                return;
            }
            if self.pending.is_empty() && self.queue.len() > 1 {
                let held_bytes = self.held_bytes();
                self.execute_batch().await;
                self.pending_request_bytes = held_bytes.saturating_sub(self.held_bytes());
            }
            if !self.pending.is_empty() {
                return self.finish_pending(output).await;
            }
            let (Some(command), Some(bytes)) = (self.queue.pop_front(), self.sizes.pop_front())
            else {
                if let Some(FrameError::Malformed(reason)) = self.frame_error {
                    self.close_with(
                        Error::unsupported(format!("Protocol error: {reason}")),
                        output,
                    );
                }
                self.is_closed = self.frame_error.is_some();
                return;
            };
            let is_immediate = matches!(command, Command::Constant(_) | Command::Rejected(_))
                || (self.transaction.is_some() && !matches!(command, Command::Other { .. }));
            let result = self.dispatch(command, bytes).await;
            if result.as_ref().is_err_and(|error| error.kind == ErrorKind::FailOver) {
                self.is_closed = true;
                return;
            }
            self.finish_command(result, output);
            if !is_immediate {
                return;
            }
        }
    }

    /// Closes the session, and appends `error` to `output` as the last reply.
    pub fn close_with(&mut self, error: Error, output: &mut BytesMut) {
        self.finish_command(Err(error), output);
        self.is_closed = true;
    }

    fn finish_command(&self, result: Result<Reply, Error>, output: &mut BytesMut) {
        let result = result.inspect_err(|error| self.backend.report(self.selected, error));
        let reply = result.unwrap_or_else(Reply::from);
        self.server.commands.increment();
        if matches!(reply, Reply::Error(_)) {
            self.server.errors.increment();
        }
        reply.encode(self.protocol, output);
    }

    fn check_access(&self) -> Result<(), Error> {
        self.backend.check_accepting()?;
        self.backend.check_authenticated()
    }

    fn find_database(&self, number: u8) -> Result<Database, Error> {
        self.backend.database(number)?.ok_or_else(|| {
            Error::unsupported(format!( "database {number} is not mapped to a keyspace; run `kvctl redis create {number} KEYSPACE`, \
                 or `kvctl redis map {number} KEYSPACE` for an existing keyspace"
            ))
        })
    }

    fn executor(&self) -> Result<Executor<'_, B>, Error> {
        let database = self.find_database(self.selected)?;
        Ok(Executor {
            backend: &self.backend,
            server: &self.server,
            memory: &self.memory,
            database,
            is_overlapping: false,
            later_keys: None,
        })
    }

    async fn dispatch(&mut self, command: Command, bytes: usize) -> Result<Reply, Error> {
        let name = if let Command::Other { name, .. } = command { name } else { "" };
        if self.transaction.is_some()
            && !["exec", "discard", "multi", "watch", "quit"].contains(&name)
        {
            let queued = self.enqueue(command, bytes).await;
            if let (Err(_), Some(transaction)) = (&queued, &mut self.transaction) {
                transaction.abort();
            }
            return queued.map(|()| Reply::status("QUEUED"));
        }
        if let Command::Other { name, arguments } = command {
            return Box::pin(self.run_other(name, arguments)).await;
        }
        self.check_access()?;
        match command {
            Command::Key { name, key, operation } => {
                let executor = self.executor()?;
                policy::check_operation(&executor.database, name, &operation)?;
                self.memory.run(|| executor.run(&key, &operation)).await
            }
            Command::Keys { items, combine, .. } => {
                Box::pin(self.executor()?.run_keys(&items, combine)).await
            }
            Command::Constant(reply) => Ok(reply),
            Command::Rejected(error) => Err(error),
            Command::Other { .. } => unreachable!("these commands were handled above"),
        }
    }

    /// Adds a command to the open transaction.
    async fn enqueue(&mut self, command: Command, bytes: usize) -> Result<(), Error> {
        self.check_access()?;
        let database = self.find_database(self.selected)?;
        let transaction = self.transaction.get_or_insert_default();
        let (name, items, combine) = match command {
            Command::Key { name, key, operation } => (name, vec![(key, operation)], Combine::First),
            Command::Keys { name, items, combine } => (name, items, combine),
            Command::Constant(reply) => return transaction.push_constant(reply, bytes),
            Command::Rejected(error) => return Err(error),
            Command::Other { name: "unwatch", .. } => {
                return transaction.push_constant(Reply::OK, bytes);
            }
            Command::Other { name: name @ ("eval" | "evalsha"), arguments } => {
                let prepared =
                    self.server.scripts.prepare(&self.backend, &database, name, arguments).await;
                let transaction = self.transaction.get_or_insert_default();
                return match prepared {
                    Ok(call) => {
                        let bytes = bytes + call.source_bytes();
                        let step = (call.key.clone(), Step::Script(call));
                        transaction.push_steps(vec![step], Combine::First, bytes)
                    }
                    Err(error) if error.kind == ErrorKind::NoScript => {
                        transaction.push_constant(error.into(), bytes)
                    }
                    Err(error) => Err(error),
                };
            }
            Command::Other { name, .. } => {
                return Err(Error::unsupported(format!(
                    "'{name}' is not supported inside a transaction"
                )));
            }
        };
        policy::check_operation(&database, name, &items[0].1)?;
        let steps = items.into_iter().map(|(key, it)| (Some(key), Step::Operation(it)));
        transaction.push_steps(steps.collect(), combine, bytes)
    }

    /// Executes a command that has no fixed key arguments.
    async fn run_other(&mut self, name: &str, arguments: Vec<Bytes>) -> Result<Reply, Error> {
        // These commands come first because they change the session even if access is denied.
        match name {
            "quit" => {
                self.is_closed = true;
                return Ok(Reply::OK);
            }
            "hello" => return self.hello(&arguments),
            "auth" => return self.authenticate(&arguments).map(|()| Reply::OK),
            "multi" | "exec" | "discard" | "watch" | "unwatch" => {
                return self.control_transaction(name, arguments).await;
            }
            "select" => return self.select(&arguments[0]),
            // A drained node must still direct clients to another one.
            "sentinel" => {
                self.backend.check_authenticated()?;
                return self.server.sentinel.run(&self.backend, &arguments);
            }
            // redis-rb sends this command to a sentinel, and raises an exception on an error reply.
            "client" if is_word(&arguments[0], "setname") => self.backend.check_authenticated()?,
            _ => self.check_access()?,
        }
        match name {
            "client" => self.client(&arguments),
            "command" => introspection::describe_commands(&arguments),
            "info" => {
                Ok(introspection::describe_server(&self.server, &self.backend, &arguments).await)
            }
            "config" => introspection::describe_settings(&arguments),
            "rename" => self
                .executor()?
                .rename(&arguments[0], &arguments[1], Condition::Always)
                .await
                .map(|_| Reply::OK),
            "renamenx" => self
                .executor()?
                .rename(&arguments[0], &arguments[1], Condition::Absent)
                .await
                .map(Reply::from),
            "eval" | "evalsha" => {
                let executor = self.executor()?;
                let call = self
                    .server
                    .scripts
                    .prepare(&self.backend, &executor.database, name, arguments)
                    .await?;
                self.memory.run(|| executor.run_script(&call)).await
            }
            "role" => Ok(Reply::Array(vec![
                Reply::text("master"),
                Reply::Integer(0),
                Reply::Array(Vec::new()),
            ])),
            "time" => Ok(script::time_reply()),
            "scan" => self.executor()?.scan(&arguments).await,
            "keys" => self.executor()?.keys(&arguments[0]).await,
            "dbsize" => self.executor()?.count_keys().await,
            "flushdb" => match &arguments[..] {
                [mode] if !is_word(mode, "sync") && !is_word(mode, "async") => Err(Error::syntax()),
                [] | [_] => {
                    self.backend.truncate(&self.executor()?.database).await.map(|()| Reply::OK)
                }
                _ => Err(Error::syntax()),
            },
            _ => self.manage_scripts(arguments).await,
        }
    }

    /// Executes `SELECT`. A number in range is selected even if the command fails, because a client
    /// that ignores the error would otherwise write to the previous database.
    fn select(&mut self, argument: &[u8]) -> Result<Reply, Error> {
        let number = to_integer(argument).and_then(|number| {
            u8::try_from(number).map_err(|_| Error::invalid("DB index is out of range"))
        });
        if let Ok(number) = &number {
            self.selected = *number;
        }
        self.check_access()?;
        self.find_database(number?).map(|_| Reply::OK)
    }

    async fn control_transaction(&mut self, name: &str, keys: Vec<Bytes>) -> Result<Reply, Error> {
        let is_open = self.transaction.is_some();
        match name {
            "multi" if is_open => return Err(Error::invalid("MULTI calls can not be nested")),
            "multi" => {
                // If MULTI failed, the pipelined commands that follow could run on their own.
                self.backend.check_authenticated()?;
                self.transaction = Some(Transaction::default());
            }
            "watch" if is_open => return Err(Error::invalid("WATCH inside MULTI is not allowed")),
            "watch" => {
                let mut watches = std::mem::take(&mut self.watches);
                let watched = async {
                    self.check_access()?;
                    self.executor()?.watch(&mut watches, keys).await
                };
                let result = watched.await.inspect_err(|_| watches.mark_failed());
                self.watches = watches;
                result?;
            }
            "exec" => {
                let transaction = self.transaction.take();
                let transaction =
                    transaction.ok_or_else(|| Error::invalid("EXEC without MULTI"))?;
                let watches = std::mem::take(&mut self.watches);
                self.check_access()?;
                let executor = self.executor()?;
                return self.memory.run(|| executor.exec(&transaction, &watches)).await;
            }
            "discard" if !is_open => return Err(Error::invalid("DISCARD without MULTI")),
            _ => (self.transaction, self.watches) = (None, Watches::default()),
        }
        Ok(Reply::OK)
    }

    /// Executes `SCRIPT`.
    async fn manage_scripts(&self, arguments: Vec<Bytes>) -> Result<Reply, Error> {
        let (executor, scripts) = (self.executor()?, &self.server.scripts);
        self.backend.check_permission(&executor.database, false)?;
        policy::check_scripts(&executor.database)?;
        match &arguments[..] {
            [name, source] if is_word(name, "load") => scripts
                .load(&self.backend, &executor.database, source.clone())
                .await
                .map(Reply::text),
            [name, digests @ ..] if is_word(name, "exists") && !digests.is_empty() => {
                let mut found = Vec::new();
                for digest in digests {
                    found.push(
                        scripts
                            .resolve(&self.backend, &executor.database, digest)
                            .await
                            .is_some()
                            .into(),
                    );
                }
                Ok(Reply::Array(found))
            }
            [name, mode @ ..] if is_word(name, "flush") && mode.len() <= 1 => {
                if mode.iter().any(|mode| !is_word(mode, "sync") && !is_word(mode, "async")) {
                    return Err(Error::syntax());
                }
                self.backend.check_permission(&executor.database, true)?;
                let databases = (0..=u8::MAX).filter_map(|it| self.backend.database(it).ok()?);
                let foreign =
                    databases.filter(|it| self.backend.check_permission(it, true).is_err());
                let kept = Vec::from_iter(foreign.map(|database| database.keyspace));
                scripts.flush(&kept);
                self.backend.flush_scripts(kept).await;
                Ok(Reply::OK)
            }
            _ => Err(unknown_subcommand_error(&arguments[0], "EXISTS, FLUSH and LOAD")),
        }
    }

    fn authenticate(&mut self, arguments: &[Bytes]) -> Result<(), Error> {
        match arguments {
            [token] => self.backend.authenticate(b"default", token),
            [user, token] => self.backend.authenticate(user, token),
            _ => Err(Error::syntax()),
        }
    }

    fn hello(&mut self, arguments: &[Bytes]) -> Result<Reply, Error> {
        let protocol = match arguments.first().map(|version| parse_integer(version)) {
            None => self.protocol,
            Some(Some(2)) => Protocol::Resp2,
            Some(Some(3)) => Protocol::Resp3,
            Some(Some(_)) => {
                return Err(Error::new(ErrorKind::NoProtocol, "unsupported protocol version"));
            }
            Some(None) => {
                return Err(Error::invalid("Protocol version is not an integer or out of range"));
            }
        };
        let (mut options, mut credentials, mut name) =
            (arguments.get(1..).unwrap_or_default(), None, None);
        while let [option, rest @ ..] = options {
            options = match rest {
                [_, _, tail @ ..] if is_word(option, "auth") => {
                    credentials = Some(&rest[..2]);
                    tail
                }
                [value, tail @ ..] if is_word(option, "setname") => {
                    name = Some(parse_name(value)?);
                    tail
                }
                _ => {
                    return Err(Error::invalid(format!(
                        "Syntax error in HELLO option '{}'",
                        quote(option)
                    )));
                }
            };
        }
        credentials.map(|credentials| self.authenticate(credentials)).transpose()?;
        self.check_access()?;
        (self.protocol, self.name) = (protocol, name.unwrap_or(self.name.take()));
        Ok(introspection::describe_connection(protocol, self.id))
    }

    fn client(&mut self, arguments: &[Bytes]) -> Result<Reply, Error> {
        Ok(match arguments {
            [name] if is_word(name, "id") => Reply::Integer(self.id as i64),
            [name] if is_word(name, "getname") => self.name.clone().into(),
            [name, value] if is_word(name, "setname") => {
                self.name = parse_name(value)?;
                Reply::OK
            }
            [name, _, _] if is_word(name, "setinfo") => Reply::OK,
            [name] if is_word(name, "info") => {
                let name = String::from_utf8_lossy(self.name.as_deref().unwrap_or_default());
                let (id, database, protocol) = (self.id, self.selected, self.protocol as u8);
                Reply::text(format!("id={id} name={name} db={database} resp={protocol}\n"))
            }
            _ => {
                let supported = "GETNAME, ID, INFO, SETINFO and SETNAME";
                return Err(unknown_subcommand_error(&arguments[0], supported));
            }
        })
    }
}

/// Validates a connection's name. An empty name removes the current one.
fn parse_name(name: &Bytes) -> Result<Option<Bytes>, Error> {
    if name.len() > NAME_BYTES_MAX {
        return Err(Error::unsupported(format!("the client name exceeds {NAME_BYTES_MAX} bytes")));
    } else if !name.iter().all(u8::is_ascii_graphic) {
        return Err(Error::invalid(
            "Client names cannot contain spaces, newlines or special characters.",
        ));
    }
    Ok(Some(name.clone()).filter(|name| !name.is_empty()))
}
