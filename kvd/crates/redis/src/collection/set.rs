//! The set commands.

use super::{Draft, parse_pop_count, sample, to_bulks};
use crate::error::Error;
use crate::reply::Reply;
use bytes::Bytes;

pub(super) fn run(name: &str, arguments: &[Bytes], set: &mut Draft<'_>) -> Result<Reply, Error> {
    Ok(match name {
        "sadd" => {
            let mut added = 0;
            for member in arguments {
                added +=
                    usize::from(set.get(member)?.is_none() && set.insert(member, Bytes::new())?);
            }
            Reply::count(added)
        }
        "smembers" => Reply::Set(to_bulks(set.elements()?.keys())),
        "smismember" => set.look_up_all(arguments, |it| it.is_some().into())?,
        "spop" => {
            let count = parse_pop_count(arguments)?;
            let members =
                sample::choose_distinct(set.elements()?.keys().collect(), count.unwrap_or(1));
            set.remove_all(members.iter().copied())?;
            match count {
                Some(_) => Reply::Set(to_bulks(members)),
                None => members.first().copied().cloned().into(),
            }
        }
        _ => return Err(Error::arity(name)),
    })
}
