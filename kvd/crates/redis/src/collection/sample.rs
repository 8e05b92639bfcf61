//! `HRANDFIELD`, `SRANDMEMBER` and `ZRANDMEMBER`.

use super::{Draft, sorted_set, to_bulks};
use crate::argument::{is_word, to_integer};
use crate::error::Error;
use crate::reply::{OVERHEAD_BYTES, Reply, check_reply_size};
use bytes::Bytes;
use kvd_runtime::clock;
use proto_base::value_type::ValueType;

pub(super) fn run(
    value_type: ValueType,
    arguments: &[Bytes],
    collection: &Draft<'_>,
) -> Result<Reply, Error> {
    let count = arguments.first().map(|it| to_integer(it)).transpose()?;
    let to_value: Option<fn(Option<Bytes>) -> Reply> = match (value_type, arguments) {
        (_, [] | [_]) => None,
        (ValueType::Hash, [_, option]) if is_word(option, "withvalues") => Some(Reply::from),
        (ValueType::SortedSet, [_, option]) if is_word(option, "withscores") => {
            Some(sorted_set::stored_score_reply)
        }
        _ => return Err(Error::syntax()),
    };
    let elements = collection.elements()?;
    let names = Vec::from_iter(elements.keys());
    let chosen = match count {
        None => return Ok(choose_distinct(names, 1).pop().cloned().into()),
        // A negative count allows repetitions.
        Some(count @ ..0) if !names.is_empty() => {
            check_reply_size((count.unsigned_abs() as usize).saturating_mul(OVERHEAD_BYTES))?;
            (count..0).map(|_| names[random_below(names.len())]).collect()
        }
        Some(count) => choose_distinct(names, count.unsigned_abs() as usize),
    };
    Ok(match to_value {
        Some(to_value) => Reply::Pairs(
            chosen
                .into_iter()
                .map(|it| (it.clone(), to_value(elements.get(it).cloned())))
                .collect(),
        ),
        None => Reply::Array(to_bulks(chosen)),
    })
}

pub(super) fn choose_distinct(mut names: Vec<&Bytes>, count: usize) -> Vec<&Bytes> {
    (0..count.min(names.len())).map(|_| names.swap_remove(random_below(names.len()))).collect()
}

fn random_below(limit: usize) -> usize {
    (clock::random_u64() % limit as u64) as usize
}
