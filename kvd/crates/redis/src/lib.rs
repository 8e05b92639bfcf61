//! The Redis protocol adapter. It translates Redis commands into the reads and writes of a
//! [`Backend`], and contains no networking or replication logic.
//!
//! | Module | Contents |
//! |---|---|
//! | `session` | The state of one connection, and command dispatch |
//! | `request`, `reply`, `error` | RESP2 and RESP3 framing |
//! | `command`, `argument` | The command table and argument parsing |
//! | `operation`, `slot` | The effect of each command on one key, without I/O |
//! | `collection` | The commands for hashes, sets and sorted sets |
//! | `policy` | The commands that each kind of database accepts |
//! | `executor` | Execution on one key |
//! | `program` | Read-modify-write sequences, which run at a key's proposer |
//! | `batch`, `rename` | Last-write-wins pipelines, and commands with several keys |
//! | `concurrent` | Linearizable pipelines with `--concurrent-keys` |
//! | `fan_out` | The limit on concurrent requests |
//! | `memory` | The memory budget for replies |
//! | `transaction` | `MULTI`, `EXEC` and `WATCH` |
//! | `multi_key`, `workspace` | Scripts with several keys |
//! | `sentinel` | Sentinel discovery |
//! | `scan`, `glob` | `SCAN`, `KEYS` and `DBSIZE` |
//! | `script` | The Lua sandbox and the script cache |
//! | `server`, `introspection` | State that all connections share, `INFO` and `COMMAND` |
//! | `number` | Redis's number formats |

mod argument;
mod backend;
mod batch;
mod collection;
mod command;
mod concurrent;
mod error;
mod executor;
mod fan_out;
mod glob;
mod introspection;
mod memory;
mod multi_key;
mod number;
mod operation;
mod policy;
mod program;
mod rename;
mod reply;
mod request;
mod scan;
mod script;
mod sentinel;
mod server;
mod session;
mod slot;
mod transaction;
mod workspace;

pub use backend::{
    Backend, Condition, Database, EncodedProgram, Entry, KeyCount, ScanPage, ScannedKey, Write,
};
pub use error::{Error, ErrorKind};
pub use memory::ReplyBudget;
pub use program::ProgramOutput;
pub use server::Server;
pub use session::Session;
