//! Runs a script in a new Lua state that has no I/O, and limits its memory, instructions and time.
//!
//! A script changes only a [`Workspace`] in memory, so it can be repeated or abandoned without effect.
//! `prelude.lua` removes the unsafe parts of the standard library and defines the `redis` table.
//! `matcher.lua` matches the string patterns that could block in the library.

use super::convert;
use crate::command::Command;
use crate::error::Error;
use crate::reply::{Reply, check_reply_size};
use crate::workspace::Workspace;
use bytes::Bytes;
use kvd_runtime::clock;
use mlua::chunk::ChunkMode;
use mlua::{
    Function, HookTriggers, Lua, LuaOptions, LuaString, MultiValue, StdLib, Value, VmState,
};
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use serde::{Deserialize, Serialize};
use std::cell::{Cell, OnceCell, RefCell};
use std::rc::Rc;
use std::time::Duration;
use tokio::time::Instant;

/// The maximum memory of a script, in bytes.
const MEMORY_BYTES_MAX: usize = 32 * 1024 * 1024;

/// The maximum number of Lua instructions that a script executes.
const INSTRUCTIONS_MAX: u32 = 10_000_000;

/// The maximum running time of one command's scripts for one key. It bounds the time in library
/// functions, which count as one instruction.
pub(crate) const RUNNING_TIME_MAX: Duration = Duration::from_secs(2);

/// The number of instructions between two checks of the limits.
const CHECK_INTERVAL: u32 = 100;

/// The message of the error that Lua raises when an allocation fails.
const OUT_OF_MEMORY: &[u8] = b"not enough memory";

/// A script with its keys and arguments.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Invocation {
    pub(super) digest: String,
    pub(super) source: Bytes,
    pub(crate) key: Option<Bytes>,
    /// The declared keys after the first. A script that has any is never sent to a proposer.
    #[serde(skip)]
    pub(crate) other_keys: Vec<Bytes>,
    pub(super) arguments: Vec<Bytes>,
}

impl Invocation {
    pub(crate) fn source_bytes(&self) -> usize {
        self.source.len()
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.key.iter().chain(&self.other_keys)
    }
}

/// The state that the callbacks of a running script share.
struct Execution {
    workspace: RefCell<Workspace>,
    deadline: Instant,
    instructions: Cell<u32>,
    /// The reason for abandoning the script. Once it is set, `pcall` no longer catches errors.
    fatal: OnceCell<Error>,
}

/// Returns the time limit for scripts that start now.
pub(crate) fn compute_deadline() -> Instant {
    clock::now() + RUNNING_TIME_MAX
}

/// Fails if the time limit has passed.
pub(crate) fn check_deadline(deadline: Instant) -> Result<(), Error> {
    if clock::now() <= deadline {
        return Ok(());
    }
    Err(Error::script_stopped(&format!("it exceeded the time limit of {RUNNING_TIME_MAX:?}")))
}

/// Runs a script. As in Redis, a script that raises an error keeps its earlier writes, and
/// the error is its reply. An `Err` result means that none of its writes may be stored.
pub(crate) fn run(
    invocation: &Invocation,
    workspace: &mut Workspace,
    deadline: Instant,
) -> Result<Reply, Error> {
    // A short script can finish before the hook runs, and a transaction can queue thousands of them.
    check_deadline(deadline)?;
    let lua = create_state()?;
    let script = match compile(&lua, &invocation.source) {
        Ok(script) => script,
        Err(error) => return Ok(error.into()),
    };
    let execution = Rc::new(Execution {
        workspace: RefCell::new(std::mem::take(workspace)),
        deadline,
        instructions: Cell::new(0),
        fatal: OnceCell::new(),
    });
    let result = call_script(&lua, &execution, invocation, script);
    *workspace = execution.workspace.take();
    if let Some(error) = execution.fatal.get() {
        return Err(error.clone());
    }
    match result.map_err(setup_error)? {
        (true, value) => convert::to_reply(&value),
        (false, error) => {
            let text = match &error {
                Value::Table(table) => convert::get_field(table, "err"),
                Value::String(text) => Some([b"ERR ", &text.as_bytes()[..]].concat().into()),
                _ => None,
            };
            let text = String::from_utf8_lossy(text.as_deref().unwrap_or(b"ERR unknown error"));
            if error.is_string() {
                // This is usually a library that kvd lacks. Other messages may contain values.
                let cause =
                    if text.contains("nonexistent global") { &text[4..] } else { "Lua error" };
                let message = format!("script {} failed: {cause}", invocation.digest);
                workspace.rejection = Some(Error::unsupported(message));
            }
            Ok(Reply::Error(format!("{text} script: {}", invocation.digest)))
        }
    }
}

pub(super) fn check_syntax(source: &[u8]) -> Result<(), Error> {
    compile(&create_state()?, source).map(drop)
}

pub(super) fn sha1_hex(bytes: &[u8]) -> String {
    digest(&SHA1_FOR_LEGACY_USE_ONLY, bytes).as_ref().iter().map(|it| format!("{it:02x}")).collect()
}

/// Returns the reply to `TIME`. It must never repeat, because rate limiters use it as a request ID.
pub(crate) fn time_reply() -> Reply {
    let now_us = clock::unique_time_us();
    Reply::Array(
        [now_us / 1_000_000, now_us % 1_000_000].map(|part| Reply::text(part.to_string())).into(),
    )
}

fn create_state() -> Result<Lua, Error> {
    let libraries = StdLib::TABLE | StdLib::STRING | StdLib::MATH;
    let lua = Lua::new_with(libraries, LuaOptions::default()).map_err(setup_error)?;
    lua.set_memory_limit(MEMORY_BYTES_MAX).map_err(setup_error)?;
    Ok(lua)
}

fn setup_error(error: mlua::Error) -> Error {
    Error::unsupported(format!("failed to run the script, so it wrote no data: {error}"))
}

fn compile(lua: &Lua, source: &[u8]) -> Result<Function, Error> {
    let compiled = load_text(lua, "@user_script", source);
    compiled.map_err(|error| Error::invalid(format!("Error compiling script: {error}")))
}

fn load_text(lua: &Lua, name: &'static str, source: &[u8]) -> mlua::Result<Function> {
    // Lua 5.1's parser does not protect all of its strings from the garbage collector.
    lua.gc_stop();
    let compiled = lua.load(source).set_name(name).set_mode(ChunkMode::Text).into_function();
    lua.gc_restart();
    compiled
}

/// Returns whether the script succeeded, and its result or error value.
fn call_script(
    lua: &Lua,
    execution: &Rc<Execution>,
    invocation: &Invocation,
    script: Function,
) -> mlua::Result<(bool, Value)> {
    let keys = Vec::from_iter(invocation.keys().cloned());
    for (name, values) in [("KEYS", &keys), ("ARGV", &invocation.arguments)] {
        let table = lua.create_table()?;
        values.iter().try_for_each(|value| table.raw_push(lua.create_string(value)?))?;
        lua.globals().raw_set(name, table)?;
    }
    let shared = Rc::clone(execution);
    let call = lua.create_function(move |lua, values: MultiValue| {
        let command = convert::to_request(values).map_or_else(Command::Rejected, Command::parse);
        let reply = execute(&mut shared.workspace.borrow_mut(), command);
        let reply = reply.map_err(|error| shared.stop(error))?;
        check_reply_size(reply.size()).map_err(|_| shared.stop_for_memory())?;
        shared.check_limits()?;
        convert::to_lua(lua, reply).map_err(|_| shared.stop_for_memory())
    })?;
    let shared = Rc::clone(execution);
    let check = lua.create_function(move |_, error: Value| match error {
        Value::String(text) if *text.as_bytes() == *OUT_OF_MEMORY => Err(shared.stop_for_memory()),
        _ => shared.check_limits(),
    })?;
    let sha1 = lua.create_function(|_, text: LuaString| Ok(sha1_hex(&text.as_bytes())))?;
    let load_matcher = lua
        .create_function(|lua, (): ()| load_text(lua, "@matcher", include_bytes!("matcher.lua")))?;
    let prelude = lua.load(include_str!("prelude.lua")).set_name("@prelude");
    let run: Function = prelude.call((call, check, sha1, load_matcher, create_random(lua)?))?;
    let shared = Rc::clone(execution);
    lua.set_hook(HookTriggers::new().every_nth_instruction(CHECK_INTERVAL), move |_, _| {
        shared.instructions.set(shared.instructions.get().saturating_add(CHECK_INTERVAL));
        shared.check_limits().map(|()| VmState::Continue)
    })?;
    run.call(script)
}

/// Creates a script's own random number generator (SplitMix64). The function sets the seed if it gets one,
/// and returns a number from 0 to 1. Lua's generator would be shared by all scripts of the process.
fn create_random(lua: &Lua) -> mlua::Result<Function> {
    let state = Cell::new(None);
    lua.create_function(move |_, seed: Option<f64>| {
        let previous = seed.map(f64::to_bits).or(state.get()).unwrap_or_else(clock::random_u64);
        let mut bits = previous.wrapping_add(0x9e37_79b9_7f4a_7c15);
        state.set(Some(bits));
        bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        Ok(((bits ^ (bits >> 31)) >> 11) as f64 / (1_u64 << 53) as f64)
    })
}

impl Execution {
    fn stop(&self, error: Error) -> mlua::Error {
        mlua::Error::runtime(self.fatal.get_or_init(|| error))
    }

    fn stop_for_memory(&self) -> mlua::Error {
        let reason = format!("it exceeded the memory limit of {} MiB", MEMORY_BYTES_MAX >> 20);
        self.stop(Error::script_stopped(&reason))
    }

    fn check_limits(&self) -> mlua::Result<()> {
        if let Some(error) = self.fatal.get() {
            Err(mlua::Error::runtime(error))
        } else if self.instructions.get() > INSTRUCTIONS_MAX {
            let reason = format!("it exceeded the limit of {INSTRUCTIONS_MAX} instructions");
            Err(self.stop(Error::script_stopped(&reason)))
        } else {
            check_deadline(self.deadline).map_err(|error| self.stop(error))
        }
    }
}

/// Executes the command of a `redis.call`. An `Err` result stops the script.
fn execute(workspace: &mut Workspace, command: Command) -> Result<Reply, Error> {
    let result = match command {
        Command::Key { key, operation, .. } => return workspace.apply(&key, &operation),
        Command::Keys { items, combine, .. } => {
            let replies = items.iter().map(|(key, operation)| workspace.apply(key, operation));
            Ok(combine.apply(replies.collect::<Result<_, _>>()?))
        }
        Command::Constant(reply) => Ok(reply),
        Command::Rejected(error) => Err(error),
        Command::Other { name: "time", .. } => Ok(time_reply()),
        Command::Other { name: name @ ("rename" | "renamenx"), arguments } => {
            let (source, target) = (&arguments[0], &arguments[1]);
            if !workspace.exists(source)? {
                Err(Error::invalid("no such key"))
            } else if name == "renamenx" && workspace.exists(target)? {
                Ok(false.into())
            } else {
                workspace.rename(source, target)?;
                Ok(if name == "rename" { Reply::OK } else { true.into() })
            }
        }
        Command::Other { name, .. } => {
            Err(Error::unsupported(format!("'{name}' is not supported inside a script")))
        }
    };
    Ok(Reply::from_result(result, &mut workspace.rejection))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn script_does_not_start_after_the_deadline() {
        let source = Bytes::from_static(b"return 1");
        let invocation = Invocation {
            digest: String::new(),
            source,
            key: None,
            other_keys: Vec::new(),
            arguments: Vec::new(),
        };
        let deadline = clock::now() - Duration::from_millis(1);
        let error = run(&invocation, &mut Workspace::default(), deadline).unwrap_err();
        assert!(error.message.contains("time limit"), "{error}");
    }
}
