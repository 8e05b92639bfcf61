//! Holes, which let a replica discard an expired value without superseding it.
//!
//! A dot that the clock covers is normally either a sibling or superseded. A hole is a range of dots
//! that are neither. If another replica has extended the TTL of such a value, a merge restores it.
//!
//! Counters are sparse, so the holes of consecutive values would not be adjacent. While a key has a
//! backlog of expired values, each put therefore declares the unused counters before its dot as a
//! hole too. Any number of consecutive values then needs only one hole.

use super::encoding::{DOT_BYTES, DecodeError, decode_count, decode_dot, encode_dot};
use super::{EXPIRED_KEPT, Metadata, Object, Record};
use crate::value::Value;
use crate::version::hlc::Counter;
use crate::version::vector::{Actor, Dot};
use bytes::{Buf, BufMut, Bytes};
use std::collections::BTreeSet;

/// The maximum number of holes after a write. The newest ones are closed, because an unreachable
/// replica is least likely to have received their values.
const HOLES_MAX: usize = 1024;

/// The maximum total size of the expired values that a write keeps. The other expired values are
/// replaced with holes.
const EXPIRED_BYTES_MAX: usize = 64 * 1024;

/// A range of one actor's dots.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Hole {
    first: Dot,
    last: Counter,
    /// The latest expiry time of the discarded values, or 0 if the range has only unused counters.
    expired_ms: u64,
    /// The stamp of a touch that may have shortened the TTL, or 0. Earlier touches are obsolete.
    stamp: u64,
}

impl Hole {
    pub(super) fn actor(&self) -> Actor {
        self.first.actor
    }

    /// Returns the first dot after the range.
    fn end(&self) -> Dot {
        successor(Dot { counter: self.last, ..self.first })
    }
}

fn successor(dot: Dot) -> Dot {
    Dot { counter: Counter(dot.counter.0.saturating_add(1)), ..dot }
}

pub(super) fn encode_holes(out: &mut Vec<u8>, holes: &[Hole]) {
    out.put_u32(holes.len() as u32);
    for hole in holes {
        encode_dot(out, hole.first);
        out.put_u64(hole.last.0);
        out.put_u64(hole.expired_ms);
        out.put_u64(hole.stamp);
    }
}

pub(super) fn decode_holes(bytes: &mut Bytes) -> Result<Vec<Hole>, DecodeError> {
    let mut holes = Vec::<Hole>::new();
    for _ in 0..decode_count(bytes, DOT_BYTES)? {
        let hole = Hole {
            first: decode_dot(bytes)?,
            last: Counter(bytes.try_get_u64()?),
            expired_ms: bytes.try_get_u64()?,
            stamp: bytes.try_get_u64()?,
        };
        if hole.end() <= hole.first || holes.last().is_some_and(|it| hole.first < it.end()) {
            return Err(DecodeError::Malformed("holes are empty or out of order"));
        }
        holes.push(hole);
    }
    Ok(holes)
}

impl Metadata {
    /// Returns whether a replica has discarded expired values without superseding them.
    pub fn has_holes(&self) -> bool {
        !self.holes().is_empty()
    }

    pub(super) fn holes(&self) -> &[Hole] {
        self.fields().map_or(&[], |fields| &fields.holes)
    }

    pub(super) fn find_hole(&self, dot: Dot) -> Option<&Hole> {
        let holes = self.holes();
        holes.get(holes.partition_point(|it| it.end() <= dot)).filter(|it| it.first <= dot)
    }

    /// Returns the first dot of each hole that has discarded values.
    pub(super) fn discarded_dots(&self) -> impl Iterator<Item = Dot> {
        self.holes().iter().filter(|it| it.expired_ms > 0).map(|it| it.first)
    }
}

impl Object {
    /// Replaces the `expired` siblings with holes. Keeps the first few, so that a short outage needs
    /// no holes.
    pub(super) fn discard_expired(&mut self, expired: &[Dot], now_ms: u64) {
        let mut holes = self.metadata.holes().to_vec();
        let mut kept_bytes = 0;
        for (index, &dot) in expired.iter().enumerate() {
            let Some(record) = self.siblings.get(&dot) else { continue };
            let bytes = record.value.as_ref().map_or(0, Value::length);
            if (index < EXPIRED_KEPT && kept_bytes + bytes <= EXPIRED_BYTES_MAX)
                || self.is_in_window_of(self, dot, record)
            {
                kept_bytes += bytes;
                continue;
            }
            let touch =
                self.metadata.touch_of(dot).filter(|_| self.metadata.touched_until_ms() > now_ms);
            holes.push(Hole {
                first: dot,
                last: dot.counter,
                expired_ms: self.expires_at_ms(dot, record).max(1),
                stamp: touch.map_or(0, |touch| touch.stamp),
            });
            self.siblings.remove(&dot);
        }
        self.set_holes(holes);
        if self.metadata.holes().len() > HOLES_MAX {
            let mut holes = self.metadata.holes().to_vec();
            holes.sort_by_key(|hole| hole.last);
            holes.truncate(HOLES_MAX);
            self.set_holes(holes);
        }
    }

    /// Declares the unused counters before the new sibling `dot` as a hole, if the sibling is likely to
    /// be discarded. The clock must not cover `dot` yet.
    pub(super) fn bridge_to(&mut self, dot: Dot, now_ms: u64) {
        let has_backlog = self.metadata.discarded_dots().next().is_some()
            || self.expired_siblings(now_ms).len() >= EXPIRED_KEPT;
        let previous = self.clock.upto().get(&dot.actor).filter(|_| has_backlog);
        let first = previous.map_or(dot, |&counter| successor(Dot { counter, ..dot }));
        if first < dot {
            let unused = Hole { first, last: Counter(dot.counter.0 - 1), expired_ms: 0, stamp: 0 };
            self.set_holes([self.metadata.holes(), &[unused]].concat());
        }
    }

    /// Returns whether `other` has discarded this copy's sibling without knowing that it lives longer.
    pub(super) fn outlives_hole_in(&self, other: &Self, dot: Dot, record: &Record) -> bool {
        other.metadata.find_hole(dot).is_some_and(|hole| {
            let touch = self.metadata.touch_of(dot);
            touch.is_some_and(|it| it.stamp >= hole.stamp && it.expires_at_ms > hole.expired_ms)
                || self.is_in_window_of(other, dot, record)
        })
    }

    /// Returns whether a sibling belongs to a counter window that `other` has not replaced. It then
    /// lives as long as any part of that counter.
    fn is_in_window_of(&self, other: &Self, dot: Dot, record: &Record) -> bool {
        let opened_ms = other.metadata.counter().map_or(0, |counter| counter.opened_ms);
        self.metadata.is_adopted(dot) && self.expires_at_ms(dot, record) > opened_ms
    }

    /// Returns the parts of both copies' holes that neither copy has superseded. A sibling's dot is
    /// always a separate part.
    pub(super) fn intersect_holes(&self, other: &Self) -> Vec<Hole> {
        if !self.metadata.has_holes() && !other.metadata.has_holes() {
            return Vec::new();
        }
        let mut bounds = BTreeSet::new();
        for copy in [self, other] {
            bounds.extend(copy.metadata.holes().iter().flat_map(|it| [it.first, it.end()]));
            let upto = copy.clock.upto().iter().map(|(&actor, &counter)| Dot { actor, counter });
            let dots = copy.siblings.keys().chain(copy.clock.dots()).copied().chain(upto);
            bounds.extend(dots.flat_map(|dot| [dot, successor(dot)]));
        }
        let parts = bounds.iter().zip(bounds.iter().skip(1)).filter_map(|(&first, end)| {
            let holes = [self, other].map(|copy| copy.metadata.find_hole(first));
            let expired_ms = holes.iter().flatten().map(|it| it.expired_ms).max()?;
            let stamp = holes.iter().flatten().map(|it| it.stamp).max()?;
            Some(Hole { first, last: Counter(end.counter.0 - 1), expired_ms, stamp })
        });
        parts
            .filter(|it| !self.has_superseded(it.first) && !other.has_superseded(it.first))
            .collect()
    }

    pub(super) fn has_superseded(&self, dot: Dot) -> bool {
        self.clock.covers(dot)
            && !self.siblings.contains_key(&dot)
            && self.metadata.find_hole(dot).is_none()
    }

    /// Replaces the holes with the canonical form of the given disjoint ranges.
    pub(super) fn set_holes(&mut self, mut holes: Vec<Hole>) {
        holes.retain(|hole| !self.siblings.contains_key(&hole.first));
        holes.sort_unstable();
        holes.dedup_by(|next, hole| {
            let is_adjacent = hole.end() == next.first && hole.stamp == next.stamp;
            if is_adjacent {
                hole.last = next.last;
                hole.expired_ms = hole.expired_ms.max(next.expired_ms);
            }
            is_adjacent
        });
        holes.retain(|hole| hole.expired_ms > 0 || self.siblings.contains_key(&hole.end()));
        if holes != self.metadata.holes() {
            self.metadata.fields_mut().holes = holes;
            self.prune_metadata();
        }
    }
}
