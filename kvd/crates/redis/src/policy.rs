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
        Operation::Append(_)
        | Operation::SetRange { .. }
        | Operation::Increment(_)
        | Operation::IncrementFloat(_)
        | Operation::Collection(_) => return check_linearizable(database, name),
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

/// Checks that the database accepts the command `name`, which derives a value from an earlier one.
pub(crate) fn check_linearizable(database: &Database, name: &str) -> Result<(), Error> {
    if database.is_linearizable {
        return Ok(());
    }
    Err(Error::unsupported(format!(
        "'{name}' requires a linearizable keyspace, because concurrent updates would be lost in \
         last-write-wins keyspace {}",
        database.keyspace
    )))
}

/// Checks that the database accepts a write that depends on the key's state.
pub(crate) fn check_conditions(database: &Database, subject: &str) -> Result<(), Error> {
    if database.is_linearizable || database.weak_conditions {
        return Ok(());
    }
    Err(Error::unsupported(format!(
        "{subject} depends on the key's current state, which last-write-wins keyspace {} cannot \
         check atomically; use a linearizable keyspace, or allow weak conditions, which suit session \
         IDs but are unsafe for locks: {}",
        database.keyspace,
        format_map_command(&Database { weak_conditions: true, ..database.clone() })
    )))
}

/// Checks that the database accepts a write or a transaction with several keys.
pub(crate) fn check_several_keys(database: &Database, subject: &str) -> Result<(), Error> {
    if database.non_atomic_multi {
        return Ok(());
    }
    Err(Error::unsupported(format!(
        "{subject} with several keys cannot be atomic; to allow it without atomicity: {}",
        format_map_command(&Database { non_atomic_multi: true, ..database.clone() })
    )))
}

/// Checks that the database accepts a script that declares `keys` keys.
pub(crate) fn check_script(database: &Database, keys: usize) -> Result<(), Error> {
    check_scripts(database)?;
    if keys <= 1 {
        return Ok(());
    }
    let reason =
        format!("the script has {keys} keys, but only a script with one key can be atomic");
    check_multi_key_scripts(database, &reason)
}

/// Checks that the database accepts scripts.
pub(crate) fn check_scripts(database: &Database) -> Result<(), Error> {
    match database.scripts {
        true => Ok(()),
        false if database.is_linearizable => Err(Error::unsupported(format!(
            "scripts are disabled; to enable them: {}",
            format_map_command(&Database { scripts: true, ..database.clone() })
        ))),
        false => Err(Error::unsupported(format!(
            "scripts are disabled; map database {} to a linearizable keyspace with --scripts",
            database.number
        ))),
    }
}

/// Checks that the database accepts scripts with several keys. `reason` starts the error message.
pub(crate) fn check_multi_key_scripts(database: &Database, reason: &str) -> Result<(), Error> {
    if database.multi_key_scripts {
        return Ok(());
    }
    Err(Error::unsupported(format!(
        "{reason}; to allow scripts with several keys, which are not atomic: {}",
        format_map_command(&Database { multi_key_scripts: true, ..database.clone() })
    )))
}

/// Returns the command that creates the mapping. `kvctl redis map` requires it to list all flags.
pub(crate) fn format_map_command(database: &Database) -> String {
    let flags = [
        (database.non_atomic_multi, " --non-atomic-multi"),
        (database.weak_conditions, " --weak-conditions"),
        (database.scripts, " --scripts"),
        (database.multi_key_scripts, " --multi-key-scripts"),
        (database.concurrent_keys, " --concurrent-keys"),
    ];
    let flags: String = flags.into_iter().filter_map(|(is_set, it)| is_set.then_some(it)).collect();
    format!("kvctl redis map {} {}{flags}", database.number, database.keyspace)
}
