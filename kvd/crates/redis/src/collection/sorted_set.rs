//! The sorted set commands.

use super::range::{self, Member, Query};
use super::{Draft, parse_pop_count, to_bulks};
use crate::argument::is_word;
use crate::error::Error;
use crate::number::format_score;
use crate::reply::Reply;
use bytes::Bytes;
use proto_base::collection::parse_score;

/// The options `NX`, `XX`, `GT`, `LT`, `CH` and `INCR` of `ZADD`.
#[derive(Default)]
struct AddOptions {
    if_absent: bool,
    if_present: bool,
    if_greater: bool,
    if_less: bool,
    counts_updates: bool,
    increments: bool,
}

pub(super) fn run(name: &str, arguments: &[Bytes], set: &mut Draft<'_>) -> Result<Reply, Error> {
    Ok(match name {
        "zadd" | "zincrby" => {
            let mut options = AddOptions { increments: name == "zincrby", ..AddOptions::default() };
            let members = options.parse(arguments)?;
            add(&options, &members, set)?
        }
        "zscore" => stored_score_reply(set.get(&arguments[0])?),
        "zmscore" => set.look_up_all(arguments, stored_score_reply)?,
        "zrank" | "zrevrank" => {
            let members = range::sort(set.elements()?);
            let rank = members.iter().position(|it| *it.name == arguments[0]);
            rank.map_or(Reply::Null, |rank| {
                Reply::count(if name == "zrank" { rank } else { members.len() - 1 - rank })
            })
        }
        "zpopmin" | "zpopmax" => {
            let (count, mut members) = (parse_pop_count(arguments)?, range::sort(set.elements()?));
            if name == "zpopmax" {
                members.reverse();
            }
            members.truncate(count.unwrap_or(1));
            set.remove_all(members.iter().map(|it| it.name))?;
            match (count, &members[..]) {
                (None, [only]) => {
                    Reply::Array(vec![Reply::Bulk(only.name.clone()), score_reply(only.score)])
                }
                _ => pairs_reply(&members),
            }
        }
        _ => {
            let query = Query::parse(name, arguments)?;
            let members = query.select(set.elements()?);
            let names = members.iter().map(|it| it.name);
            match name {
                "zcount" | "zlexcount" => Reply::count(members.len()),
                "zremrangebyrank" | "zremrangebyscore" | "zremrangebylex" => {
                    set.remove_all(names)?
                }
                _ if query.with_scores => pairs_reply(&members),
                _ => Reply::Array(to_bulks(names)),
            }
        }
    })
}

fn add(options: &AddOptions, members: &[Member<'_>], set: &mut Draft<'_>) -> Result<Reply, Error> {
    let (mut count, mut last_score) = (0, None);
    for member in members {
        let old = set.get(member.name)?.and_then(|it| parse_score(&it));
        if (options.if_absent && old.is_some()) || (options.if_present && old.is_none()) {
            continue;
        }
        let new = member.score + old.filter(|_| options.increments).unwrap_or(0.0);
        if new.is_nan() {
            return Err(Error::invalid("resulting score is not a number (NaN)"));
        } else if old.is_some_and(|old| {
            (options.if_greater && new <= old) || (options.if_less && new >= old)
        }) {
            continue;
        }
        last_score = Some(new);
        if old != Some(new) {
            count += usize::from(
                set.insert(member.name, format_score(new).into())? || options.counts_updates,
            );
        }
    }
    Ok(if options.increments {
        last_score.map_or(Reply::Null, score_reply)
    } else {
        Reply::count(count)
    })
}

impl AddOptions {
    /// Reads the options, and returns the members that follow them.
    fn parse<'a>(&mut self, mut arguments: &'a [Bytes]) -> Result<Vec<Member<'a>>, Error> {
        while let [option, rest @ ..] = arguments {
            *match () {
                () if is_word(option, "nx") => &mut self.if_absent,
                () if is_word(option, "xx") => &mut self.if_present,
                () if is_word(option, "gt") => &mut self.if_greater,
                () if is_word(option, "lt") => &mut self.if_less,
                () if is_word(option, "ch") => &mut self.counts_updates,
                () if is_word(option, "incr") => &mut self.increments,
                () => break,
            } = true;
            arguments = rest;
        }
        if arguments.is_empty() || !arguments.len().is_multiple_of(2) {
            return Err(Error::syntax());
        } else if self.if_absent && self.if_present {
            return Err(Error::invalid("XX and NX options at the same time are not compatible"));
        } else if [self.if_absent, self.if_greater, self.if_less].iter().filter(|it| **it).count()
            > 1
        {
            return Err(Error::invalid(
                "GT, LT, and/or NX options at the same time are not compatible",
            ));
        } else if self.increments && arguments.len() > 2 {
            return Err(Error::invalid("INCR option supports a single increment-element pair"));
        }
        arguments
            .chunks(2)
            .map(|pair| {
                Ok(Member {
                    name: &pair[1],
                    score: parse_score(&pair[0]).ok_or_else(Error::not_a_float)?,
                })
            })
            .collect()
    }
}

pub(super) fn stored_score_reply(score: Option<Bytes>) -> Reply {
    score.and_then(|it| parse_score(&it)).map_or(Reply::Null, score_reply)
}

fn score_reply(score: f64) -> Reply {
    Reply::Double(format_score(score).into())
}

fn pairs_reply(members: &[Member<'_>]) -> Reply {
    Reply::Pairs(members.iter().map(|it| (it.name.clone(), score_reply(it.score))).collect())
}
