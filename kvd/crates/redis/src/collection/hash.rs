//! The hash commands.

use super::{Draft, to_bulks};
use crate::argument::to_integer;
use crate::error::Error;
use crate::number::{add_floats, add_integer, parse_integer};
use crate::reply::Reply;
use bytes::Bytes;
use proto_base::collection::parse_score;

pub(super) fn run(name: &str, arguments: &[Bytes], hash: &mut Draft<'_>) -> Result<Reply, Error> {
    Ok(match (name, arguments) {
        ("hget", [field]) => hash.get(field)?.into(),
        ("hmget", fields) => hash.look_up_all(fields, Reply::from)?,
        ("hstrlen", [field]) => Reply::count(hash.get(field)?.map_or(0, |it| it.len())),
        ("hkeys", []) => Reply::Array(to_bulks(hash.elements()?.keys())),
        ("hvals", []) => Reply::Array(to_bulks(hash.elements()?.values())),
        ("hgetall", []) => Reply::Map(
            hash.elements()?
                .iter()
                .map(|(field, value)| (field.clone(), Reply::Bulk(value.clone())))
                .collect(),
        ),
        ("hset" | "hmset", pairs) if pairs.len().is_multiple_of(2) => {
            let mut added = 0;
            for pair in pairs.chunks(2) {
                added += usize::from(hash.insert(&pair[0], pair[1].clone())?);
            }
            if name == "hset" { Reply::count(added) } else { Reply::OK }
        }
        ("hsetnx", [field, value]) => {
            (hash.get(field)?.is_none() && hash.insert(field, value.clone())?).into()
        }
        ("hincrby", [field, by]) => {
            let (by, value) = (to_integer(by)?, hash.get(field)?.unwrap_or("0".into()));
            parse_integer(&value).ok_or_else(|| Error::invalid("hash value is not an integer"))?;
            let sum = add_integer(Some(&value), by)?;
            hash.insert(field, sum.to_string().into())?;
            Reply::Integer(sum)
        }
        ("hincrbyfloat", [field, by]) => {
            if parse_score(by).ok_or_else(Error::not_a_float)?.is_infinite() {
                return Err(Error::invalid("value is NaN or Infinity"));
            }
            let value = hash.get(field)?.unwrap_or("0".into());
            parse_score(&value).ok_or_else(|| Error::invalid("hash value is not a float"))?;
            let sum = Bytes::from(add_floats(&value, by)?);
            hash.insert(field, sum.clone())?;
            Reply::Bulk(sum)
        }
        _ => return Err(Error::arity(name)),
    })
}
