//! Selects the members of a sorted set by rank, score or name.

use crate::argument::{is_word, to_integer};
use crate::error::Error;
use bytes::Bytes;
use proto_base::collection::{Elements, parse_score};
use std::ops::{Bound, RangeBounds};

/// A member of a sorted set.
pub(super) struct Member<'a> {
    pub(super) name: &'a Bytes,
    pub(super) score: f64,
}

/// The arguments of `ZRANGE` or a related command.
pub(super) struct Query<'a> {
    range: Range<'a>,
    is_reversed: bool,
    offset: i64,
    /// The maximum number of members. A negative number means no limit.
    count: i64,
    pub(super) with_scores: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Unit {
    Rank,
    Score,
    Name,
}

enum Range<'a> {
    Ranks { start: i64, stop: i64 },
    Scores(Bound<f64>, Bound<f64>),
    Names(Bound<Name<'a>>, Bound<Name<'a>>),
}

#[derive(Clone, Copy, PartialEq, PartialOrd)]
enum Name<'a> {
    Lowest,
    Text(&'a [u8]),
    Highest,
}

/// Returns the members in order of score, and then of name.
pub(super) fn sort(elements: &Elements) -> Vec<Member<'_>> {
    let mut members = Vec::from_iter(
        elements
            .iter()
            .filter_map(|(name, score)| Some(Member { name, score: parse_score(score)? })),
    );
    members.sort_by(|a, b| a.score.total_cmp(&b.score));
    members
}

impl<'a> Query<'a> {
    /// Parses two bounds and any options.
    pub(super) fn parse(command: &str, arguments: &'a [Bytes]) -> Result<Self, Error> {
        let mut unit = match command {
            "zrangebyscore" | "zrevrangebyscore" | "zremrangebyscore" | "zcount" => Unit::Score,
            "zrangebylex" | "zrevrangebylex" | "zremrangebylex" | "zlexcount" => Unit::Name,
            _ => Unit::Rank,
        };
        let (mut is_reversed, mut with_scores) = (command.starts_with("zrev"), false);
        let (mut offset, mut count) = (0, -1);
        let mut options = &arguments[2..];
        while let Some(option) = options.split_off_first() {
            match options {
                _ if is_word(option, "withscores") => with_scores = true,
                [skipped, limit, rest @ ..] if is_word(option, "limit") => {
                    (offset, count, options) = (to_integer(skipped)?, to_integer(limit)?, rest)
                }
                _ if command != "zrange" => return Err(Error::syntax()),
                _ if is_word(option, "rev") && !is_reversed => is_reversed = true,
                _ if is_word(option, "byscore") && unit == Unit::Rank => unit = Unit::Score,
                _ if is_word(option, "bylex") && unit == Unit::Rank => unit = Unit::Name,
                _ => return Err(Error::syntax()),
            }
        }
        let (first, second) = (&arguments[0], &arguments[1]);
        let (min, max) = if is_reversed { (second, first) } else { (first, second) };
        let range = match unit {
            Unit::Rank if count != -1 => {
                return Err(Error::invalid(
                    "syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX",
                ));
            }
            Unit::Name if with_scores => {
                return Err(Error::invalid(
                    "syntax error, WITHSCORES not supported in combination with BYLEX",
                ));
            }
            Unit::Rank => Range::Ranks { start: to_integer(first)?, stop: to_integer(second)? },
            Unit::Score => Range::Scores(parse_score_bound(min)?, parse_score_bound(max)?),
            Unit::Name => Range::Names(parse_name_bound(min)?, parse_name_bound(max)?),
        };
        Ok(Self {
            range,
            is_reversed,
            offset: if unit == Unit::Rank { 0 } else { offset },
            count,
            with_scores,
        })
    }

    pub(super) fn select<'e>(&self, elements: &'e Elements) -> Vec<Member<'e>> {
        let mut members = sort(elements);
        if self.is_reversed {
            members.reverse();
        }
        let resolve = |rank: i64| if rank < 0 { rank + elements.len() as i64 } else { rank };
        let selected = (0..).zip(members).filter(|(rank, member)| match self.range {
            Range::Ranks { start, stop } => (resolve(start)..=resolve(stop)).contains(rank),
            Range::Scores(min, max) => (min, max).contains(&member.score),
            Range::Names(min, max) => (min, max).contains(&Name::Text(member.name)),
        });
        let [offset, count] =
            [self.offset, self.count].map(|it| usize::try_from(it).unwrap_or(usize::MAX));
        selected.map(|(_, member)| member).skip(offset).take(count).collect()
    }
}

fn parse_score_bound(text: &[u8]) -> Result<Bound<f64>, Error> {
    let bound = match text {
        [b'(', score @ ..] => parse_score(score).map(Bound::Excluded),
        score => parse_score(score).map(Bound::Included),
    };
    bound.ok_or_else(|| Error::invalid("min or max is not a float"))
}

fn parse_name_bound(text: &[u8]) -> Result<Bound<Name<'_>>, Error> {
    Ok(match text {
        b"-" => Bound::Included(Name::Lowest),
        b"+" => Bound::Included(Name::Highest),
        [b'[', name @ ..] => Bound::Included(Name::Text(name)),
        [b'(', name @ ..] => Bound::Excluded(Name::Text(name)),
        _ => return Err(Error::invalid("min or max not valid string range item")),
    })
}
