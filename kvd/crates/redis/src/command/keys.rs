//! Parses the arguments of the commands that operate on one key.

use crate::argument::{is_word, to_integer};
use crate::error::{Error, quote};
use crate::operation::{ExpireFlags, Operation, Set, SetCondition, SetExpiry, SetReply};
use crate::slot::Deadline;
use bytes::Bytes;
use kvd_runtime::clock;

/// The format of a time argument.
#[derive(Clone, Copy, PartialEq, Eq)]
struct TimeFormat {
    unit_ms: i64,
    /// Whether the time is a Unix timestamp.
    is_absolute: bool,
}

const SECONDS: TimeFormat = TimeFormat { unit_ms: 1000, is_absolute: false };
const MILLISECONDS: TimeFormat = TimeFormat { unit_ms: 1, is_absolute: false };
const UNIX_SECONDS: TimeFormat = TimeFormat { unit_ms: 1000, is_absolute: true };
const UNIX_MILLISECONDS: TimeFormat = TimeFormat { unit_ms: 1, is_absolute: true };

/// Parses the arguments that follow the key. The caller has checked their number.
pub(super) fn parse_operation(name: &str, arguments: &[Bytes]) -> Result<Operation, Error> {
    let set = |index: usize| Set::plain(arguments[index].clone());
    let set_with_ttl = |format| {
        let expiry = SetExpiry::Until(parse_positive_time(name, &arguments[0], format)?);
        Ok(Operation::Set(Set { expiry, ..set(1) }))
    };
    let ttl = |TimeFormat { unit_ms, is_absolute }| Operation::Ttl {
        unit_ms: unit_ms as u64,
        is_absolute,
    };
    Ok(match name {
        "get" => Operation::Get,
        "mget" => Operation::GetIfString,
        "getrange" => Operation::GetRange {
            start: to_integer(&arguments[0])?,
            end: to_integer(&arguments[1])?,
        },
        "setrange" => {
            let offset = usize::try_from(to_integer(&arguments[0])?)
                .map_err(|_| Error::invalid("offset is out of range"))?;
            Operation::SetRange { offset, value: arguments[1].clone() }
        }
        "set" => Operation::Set(parse_set(set(0), &arguments[1..])?),
        "setex" => set_with_ttl(SECONDS)?,
        "psetex" => set_with_ttl(MILLISECONDS)?,
        "setnx" => {
            Operation::Set(Set { condition: SetCondition::Absent, reply: SetReply::Flag, ..set(0) })
        }
        "getset" => Operation::Set(Set { reply: SetReply::PreviousValue, ..set(0) }),
        "mset" => Operation::Set(set(0)),
        "getdel" => Operation::GetAndDelete,
        "getex" => parse_getex(arguments)?,
        "del" | "unlink" => Operation::Delete,
        "exists" => Operation::Exists,
        "type" => Operation::Type,
        "strlen" => Operation::Length,
        "append" => Operation::Append(arguments[0].clone()),
        "incr" => Operation::Increment(1),
        "decr" => Operation::Increment(-1),
        "incrby" => Operation::Increment(to_integer(&arguments[0])?),
        "decrby" => {
            let by = to_integer(&arguments[0])?.checked_neg();
            Operation::Increment(by.ok_or_else(|| Error::invalid("decrement would overflow"))?)
        }
        "incrbyfloat" => Operation::IncrementFloat(arguments[0].clone()),
        "expire" => parse_expire(name, arguments, SECONDS)?,
        "pexpire" => parse_expire(name, arguments, MILLISECONDS)?,
        "expireat" => parse_expire(name, arguments, UNIX_SECONDS)?,
        "pexpireat" => parse_expire(name, arguments, UNIX_MILLISECONDS)?,
        "ttl" => ttl(SECONDS),
        "pttl" => ttl(MILLISECONDS),
        "expiretime" => ttl(UNIX_SECONDS),
        "pexpiretime" => ttl(UNIX_MILLISECONDS),
        "persist" => Operation::Persist,
        _ => unreachable!("the command table lists '{name}' with keys, but it has no parser"),
    })
}

fn parse_set(mut set: Set, options: &[Bytes]) -> Result<Set, Error> {
    let (mut options, mut time) = (options.iter(), None);
    while let Some(option) = options.next() {
        let mut operand = || options.next().ok_or_else(Error::syntax);
        let condition = if is_word(option, "nx") {
            SetCondition::Absent
        } else if is_word(option, "xx") {
            SetCondition::Present
        } else if is_word(option, "ifeq") {
            SetCondition::Equal(operand()?.clone())
        } else if is_word(option, "ifne") {
            SetCondition::NotEqual(operand()?.clone())
        } else {
            match parse_time_option(option) {
                Some(format) if set.expiry != SetExpiry::Keep => {
                    replace_time(&mut time, format, operand()?)?;
                }
                None if is_word(option, "keepttl") && time.is_none() => {
                    set.expiry = SetExpiry::Keep
                }
                None if is_word(option, "get") => set.reply = SetReply::PreviousValue,
                _ => return Err(Error::syntax()),
            }
            continue;
        };
        if set.condition != SetCondition::Always && set.condition != condition {
            return Err(Error::syntax());
        }
        set.condition = condition;
    }
    if let Some((format, text)) = time {
        set.expiry = SetExpiry::Until(parse_positive_time("set", text, format)?);
    }
    Ok(set)
}

fn parse_getex(options: &[Bytes]) -> Result<Operation, Error> {
    let (mut options, mut time, mut persists) = (options.iter(), None, false);
    while let Some(option) = options.next() {
        match parse_time_option(option) {
            Some(format) if !persists => {
                replace_time(&mut time, format, options.next().ok_or_else(Error::syntax)?)?;
            }
            None if is_word(option, "persist") && time.is_none() => persists = true,
            _ => return Err(Error::syntax()),
        }
    }
    let deadline = time.map(|(format, text)| parse_positive_time("getex", text, format));
    Ok(match deadline.transpose()? {
        None if !persists => Operation::Get,
        deadline => Operation::GetAndExpire(deadline),
    })
}

fn parse_expire(name: &str, arguments: &[Bytes], format: TimeFormat) -> Result<Operation, Error> {
    let mut flags = ExpireFlags::default();
    for option in &arguments[1..] {
        *match () {
            () if is_word(option, "nx") => &mut flags.if_persistent,
            () if is_word(option, "xx") => &mut flags.if_expiring,
            () if is_word(option, "gt") => &mut flags.if_later,
            () if is_word(option, "lt") => &mut flags.if_earlier,
            () => return Err(Error::invalid(format!("Unsupported option {}", quote(option)))),
        } = true;
    }
    if flags.if_persistent && (flags.if_expiring || flags.if_later || flags.if_earlier) {
        return Err(Error::invalid(
            "NX and XX, GT or LT options at the same time are not compatible",
        ));
    } else if flags.if_later && flags.if_earlier {
        return Err(Error::invalid("GT and LT options at the same time are not compatible"));
    }
    Ok(Operation::Expire(to_deadline(name, to_integer(&arguments[0])?, format)?, flags))
}

fn parse_time_option(option: &[u8]) -> Option<TimeFormat> {
    let options = [
        ("ex", SECONDS),
        ("px", MILLISECONDS),
        ("exat", UNIX_SECONDS),
        ("pxat", UNIX_MILLISECONDS),
    ];
    options.into_iter().find(|(word, _)| is_word(option, word)).map(|(_, format)| format)
}

/// Records a time option. As in Redis, an option may be repeated but not combined with another.
fn replace_time<'a>(
    time: &mut Option<(TimeFormat, &'a Bytes)>,
    format: TimeFormat,
    text: &'a Bytes,
) -> Result<(), Error> {
    match time.replace((format, text)) {
        Some((earlier, _)) if earlier != format => Err(Error::syntax()),
        _ => Ok(()),
    }
}

fn parse_positive_time(name: &str, text: &[u8], format: TimeFormat) -> Result<Deadline, Error> {
    match to_integer(text)? {
        ..=0 => Err(invalid_time_error(name)),
        time => to_deadline(name, time, format),
    }
}

fn to_deadline(name: &str, time: i64, format: TimeFormat) -> Result<Deadline, Error> {
    match time.checked_mul(format.unit_ms) {
        Some(ms) if format.is_absolute => Ok(Deadline::AtMs(ms)),
        Some(ms) if ms.checked_add_unsigned(clock::now_ms()).is_some() => Ok(Deadline::AfterMs(ms)),
        _ => Err(invalid_time_error(name)),
    }
}

fn invalid_time_error(name: &str) -> Error {
    Error::invalid(format!("invalid expire time in '{name}' command"))
}
