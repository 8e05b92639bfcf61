//! Converts between Lua values and Redis's arguments and replies.

use crate::error::Error;
use crate::reply::{OVERHEAD_BYTES, Reply, check_reply_size};
use bytes::Bytes;
use mlua::{Lua, MultiValue, Table, Value};

/// The maximum nesting of the tables that a script returns.
const DEPTH_MAX: usize = 32;

/// Converts the arguments of `redis.call`.
pub(super) fn to_request(values: MultiValue) -> Result<Vec<Bytes>, Error> {
    if values.is_empty() {
        return Err(Error::invalid("Please specify at least one argument for this redis lib call"));
    }
    let mut bytes = 0;
    let to_argument = |value: Value| {
        let argument = match value {
            Value::String(text) => Bytes::copy_from_slice(&text.as_bytes()),
            Value::Integer(number) => number.to_string().into(),
            Value::Number(number) => number.to_string().into(),
            _ => {
                return Err(Error::invalid(
                    "Lua redis lib command arguments must be strings or integers",
                ));
            }
        };
        // Lua's memory limit does not cover the copies of a string that is passed many times.
        bytes += argument.len();
        check_reply_size(bytes).map_err(|_| {
            Error::unsupported(format!(
                "the command's arguments are too large: the limit is {} MiB",
                crate::reply::REPLY_BYTES_MAX >> 20
            ))
        })?;
        Ok(argument)
    };
    values.into_iter().map(to_argument).collect()
}

/// Converts the reply of `redis.call`, by the rules for RESP2.
pub(super) fn to_lua(lua: &Lua, reply: Reply) -> mlua::Result<Value> {
    let wrap =
        |field: &str, text: &[u8]| lua.create_table_from([(field, lua.create_string(text)?)]);
    Ok(match reply {
        Reply::Status(text) => Value::Table(wrap("ok", &text)?),
        Reply::Error(text) => Value::Table(wrap("err", text.as_bytes())?),
        Reply::Integer(number) => Value::Number(number as f64),
        Reply::Bulk(bytes) | Reply::Double(bytes) => Value::String(lua.create_string(bytes)?),
        Reply::Null | Reply::NullArray => Value::Boolean(false),
        Reply::Map(pairs) | Reply::Pairs(pairs) => {
            let items = pairs.into_iter().flat_map(|(name, value)| [Reply::Bulk(name), value]);
            to_lua(lua, Reply::Array(items.collect()))?
        }
        Reply::Array(items) | Reply::Set(items) => {
            let table = lua.create_table()?;
            items.into_iter().try_for_each(|item| table.raw_push(to_lua(lua, item)?))?;
            Value::Table(table)
        }
    })
}

/// Converts the result of a script.
pub(super) fn to_reply(value: &Value) -> Result<Reply, Error> {
    convert_result(value, 0, &mut 0)
}

/// Returns a string field of a table, without calling its metamethods.
pub(super) fn get_field(table: &Table, name: &str) -> Option<Bytes> {
    match table.raw_get(name) {
        Ok(Value::String(text)) => Some(Bytes::copy_from_slice(&text.as_bytes())),
        _ => None,
    }
}

/// Rejects a table that Redis converts to a RESP3 type, because it would become an empty array.
fn check_is_array(table: &Table) -> Result<(), Error> {
    for name in ["double", "map", "set", "big_number", "verbatim_string"] {
        if !matches!(table.raw_get(name), Ok(Value::Nil)) {
            return Err(Error::unsupported(format!(
                "the script returned a '{name}' table, which is not supported, so it wrote no data; \
                 return a string or an array"
            )));
        }
    }
    Ok(())
}

/// `bytes` is the size so far. A small table can refer to the same large value many times.
fn convert_result(value: &Value, depth: usize, bytes: &mut usize) -> Result<Reply, Error> {
    let reply = match value {
        Value::Boolean(true) => Reply::Integer(1),
        Value::Integer(number) => Reply::Integer(*number),
        Value::Number(number) => Reply::Integer(*number as i64),
        Value::String(text) => Reply::Bulk(Bytes::copy_from_slice(&text.as_bytes())),
        Value::Table(table) => match (get_field(table, "err"), get_field(table, "ok")) {
            (Some(text), _) => Reply::Error(String::from_utf8_lossy(&text).into_owned()),
            (None, Some(text)) => Reply::Status(text),
            (None, None) if depth == DEPTH_MAX => {
                return Err(Error::unsupported(format!(
                    "the script's result has more than {DEPTH_MAX} levels"
                )));
            }
            (None, None) => {
                check_is_array(table)?;
                *bytes += OVERHEAD_BYTES;
                check_reply_size(*bytes)?;
                let items = table.sequence_values::<Value>().map(|item| {
                    let item = item.map_err(|error| Error::invalid(error.to_string()))?;
                    convert_result(&item, depth + 1, bytes)
                });
                return items.collect::<Result<_, _>>().map(Reply::Array);
            }
        },
        _ => Reply::Null,
    };
    *bytes += reply.size();
    check_reply_size(*bytes).map(|()| reply)
}
