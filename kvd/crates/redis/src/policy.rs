//! Decides which commands a database accepts. A command that would have weaker guarantees than in
//! Redis is rejected, with an error that names the flag that allows it.

use crate::backend::Database;
use crate::error::Error;
use crate::operation::{ExpireFlags, Operation};
use kvd_runtime::clock;

/// Checks that the database accepts `operation`, which is part of the command `name`.
pub(crate) fn check_operation(
    database: &Database,
    name: &str,
    operation: &Operation,
) -> Result<(), Error> {
    let is_conditional = match operation {
        _ if database.is_linearizable => false,
        Operation::Append(_) | Operation::Increment(_) | Operation::IncrementFloat(_) => {
            return Err(Error::invalid(format!(
                "'{name}' requires a linearizable keyspace, because concurrent updates would be \
                 lost in last-write-wins keyspace {}",
                database.keyspace
            )));
        }
        Operation::Set(_) => !operation.is_blind(),
        Operation::Expire(_, flags) => *flags != ExpireFlags::default(),
        Operation::GetAndDelete => true,
        Operation::GetAndExpire(_) => !operation.keeps_value(clock::now_ms()),
        _ => false,
    };
    match is_conditional {
        true => check_conditions(database, &format!("this '{name}' command")),
        false => Ok(()),
    }
}

/// Checks that the database accepts a write that depends on the key's state.
pub(crate) fn check_conditions(database: &Database, subject: &str) -> Result<(), Error> {
    if database.is_linearizable || database.weak_conditions {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "{subject} depends on the key's current state, which last-write-wins keyspace {} cannot \
         check atomically; use a linearizable keyspace, or map database {} with --weak-conditions, \
         which suits session IDs but is unsafe for locks",
        database.keyspace, database.number
    )))
}

/// Checks that the database accepts a write or a transaction with several keys.
pub(crate) fn check_several_keys(database: &Database, subject: &str) -> Result<(), Error> {
    if database.non_atomic_multi {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "{subject} with several keys cannot be atomic; to run it one key at a time, map database \
         {} with --non-atomic-multi",
        database.number
    )))
}

/// Checks that the database accepts scripts.
pub(crate) fn check_scripts(database: &Database) -> Result<(), Error> {
    match database.scripts {
        true => Ok(()),
        false => Err(Error::invalid(format!(
            "scripts are disabled; map database {} to a linearizable keyspace with --scripts",
            database.number
        ))),
    }
}
