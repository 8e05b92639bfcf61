//! Computes the client-visible values of an object at a given time.

use super::counter::{ExpiryWindow, ShardPart};
use super::metadata::NO_EXPIRY;
use super::{CausalContext, Object, Record};
use crate::id::RequestId;
use crate::value::Value;
use crate::version::vector::{Clock, Dot};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

/// A value as it is returned to a client.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VisibleValue {
    /// The dot of the write that produced the value. For a counter, this is the dot of the newest
    /// increment.
    pub dot: Dot,
    /// The value's record, with the expiry time updated to reflect any touch.
    pub record: Record,
    /// Whether the value is the sum of a counter.
    pub is_counter: bool,
    /// A causal context that covers only this value.
    pub context: CausalContext,
}

/// The counter shards and numeric siblings that contribute to a counter's sum in the current expiry
/// window.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(super) struct CounterParts {
    pub(super) shards: Vec<ShardPart>,
    pub(super) siblings: Vec<SiblingPart>,
}

/// A numeric sibling that counts toward a counter's sum.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct SiblingPart {
    pub(super) dot: Dot,
    pub(super) amount: i64,
    pub(super) window: ExpiryWindow,
}

impl CounterParts {
    pub(super) fn is_empty(&self) -> bool {
        self.shards.is_empty() && self.siblings.is_empty()
    }

    pub(super) fn sum(&self) -> i128 {
        let siblings = self.siblings.iter().map(|part| i128::from(part.amount));
        self.shards.iter().map(ShardPart::amount).chain(siblings).fold(0, i128::wrapping_add)
    }

    /// Returns the expiry window that ends last, which determines when the whole counter expires.
    pub(super) fn window(&self) -> Option<ExpiryWindow> {
        let siblings = self.siblings.iter().map(|part| part.window);
        self.shards.iter().map(|part| part.span.window).chain(siblings).max()
    }

    pub(super) fn dots(&self) -> impl Iterator<Item = Dot> {
        self.shards.iter().map(ShardPart::dot).chain(self.siblings.iter().map(|part| part.dot))
    }
}

impl Object {
    /// Returns the values that a client sees at `now_ms`. `checksum` computes the checksum of a
    /// counter's sum.
    pub fn visible_values(
        &self,
        now_ms: u64,
        checksum: impl FnOnce(&[u8]) -> u32,
    ) -> Vec<VisibleValue> {
        let plain = self.live_groups(now_ms).into_iter().filter_map(|group| {
            let &(dot, record) = group.first()?;
            let expires_at_ms =
                group.iter().map(|(dot, record)| self.expires_at_ms(*dot, record)).max()?;
            let mut clock = self.context_of(dot);
            clock.merge(&Clock::from_dots(group.iter().map(|(dot, _)| *dot)));
            let record =
                Record { expires_at_ms: expiry_to_option(expires_at_ms), ..record.clone() };
            Some(VisibleValue { dot, record, is_counter: false, context: self.context_from(clock) })
        });
        let (initial_values, counter) = self.split_live_counter(now_ms);
        let initial_values =
            initial_values.into_iter().filter_map(|SiblingPart { dot, window, .. }| {
                let expires_at_ms = expiry_to_option(window.expires_at_ms);
                let record = Record { expires_at_ms, ..self.siblings.get(&dot)?.clone() };
                let context = self.context_from(Clock::from_dots([dot]));
                Some(VisibleValue { dot, record, is_counter: false, context })
            });
        let counter = counter.and_then(|parts| {
            let text = Bytes::from(parts.sum().to_string());
            let record = Record {
                checksum: checksum(&text),
                value: Some(Value::Plain(text)),
                request: RequestId::default(),
                rank: None,
                expires_at_ms: expiry_to_option(parts.window()?.expires_at_ms),
                attempt_tag: None,
                value_type: Default::default(),
            };
            let dot = parts.dots().max_by_key(|dot| dot.counter)?;
            Some(VisibleValue {
                dot,
                record,
                is_counter: true,
                context: self.counter_context(&parts),
            })
        });
        plain.chain(initial_values).chain(counter).collect()
    }

    /// Returns the number of [visible](Self::visible_values) values.
    pub fn value_count(&self, now_ms: u64) -> usize {
        let (initial_values, counter) = self.split_live_counter(now_ms);
        self.live_groups(now_ms).len() + initial_values.len() + usize::from(counter.is_some())
    }

    /// Returns whether a get at `now_ms` finds the key.
    pub fn has_value(&self, now_ms: u64) -> bool {
        self.live_siblings(now_ms).next().is_some() || self.live_counter_parts(now_ms).is_some()
    }

    /// Returns the live siblings that are not part of a counter. The returned records keep their
    /// original expiry times, without TTL updates applied.
    ///
    /// A put that was retried through another coordinator creates two duplicate siblings, and only
    /// one of them is returned. Both stay in storage until a later write supersedes them.
    pub fn live_values(&self, now_ms: u64) -> Vec<(Dot, &Record)> {
        let mut requests = BTreeSet::new();
        let is_first = |(_, it): &(Dot, &Record)| requests.insert((it.request, it.checksum));
        self.live_siblings(now_ms).filter(is_first).collect()
    }

    /// Returns a clock that covers the sibling `dot` and any duplicates created by retries of the
    /// same request.
    pub fn context_of(&self, dot: Dot) -> Clock {
        let Some(sibling) = self.siblings.get(&dot) else {
            return Clock::new();
        };
        let attempts = self.siblings.iter().filter(|(_, record)| record.request == sibling.request);
        Clock::from_dots(attempts.map(|(dot, _)| *dot))
    }

    pub(super) fn expires_at_ms(&self, dot: Dot, record: &Record) -> u64 {
        self.metadata.expires_at_ms(dot, record.expires_at_ms)
    }

    /// Returns the siblings that have an unexpired value and are not part of a counter.
    pub(super) fn live_siblings(&self, now_ms: u64) -> impl Iterator<Item = (Dot, &Record)> {
        self.siblings.iter().map(|(dot, record)| (*dot, record)).filter(move |(dot, record)| {
            record.value.is_some()
                && now_ms < self.expires_at_ms(*dot, record)
                && !self.metadata.is_adopted(*dot)
        })
    }

    /// Returns the dots of the siblings that have expired, based on the expiry times known to this
    /// replica.
    pub fn expired_siblings(&self, now_ms: u64) -> Vec<Dot> {
        let is_counting = self.live_counter_parts(now_ms).is_some();
        let opened_ms = self.metadata.counter().map_or(0, |counter| counter.opened_ms);
        let expired = self.siblings.iter().filter(|(dot, record)| {
            let expires_at_ms = self.expires_at_ms(**dot, record);
            match self.metadata.is_adopted(**dot) {
                true => !is_counting || expires_at_ms <= opened_ms,
                false => record.value.is_some() && expires_at_ms <= now_ms,
            }
        });
        expired.map(|(dot, _)| *dot).collect()
    }

    /// Returns the live siblings, grouped so that each group is one client-visible value. All empty
    /// values form a single group, so that concurrently adding the same set member does not appear
    /// as a conflict.
    fn live_groups(&self, now_ms: u64) -> Vec<Vec<(Dot, &Record)>> {
        if self.siblings.len() == 1 {
            return self.live_siblings(now_ms).map(|only| vec![only]).collect();
        }
        let (mut groups, mut indexes) = (Vec::<Vec<_>>::new(), BTreeMap::new());
        for (dot, record) in self.live_siblings(now_ms) {
            let is_empty = record.value.as_ref().is_some_and(|value| value.length() == 0);
            let identity = (!is_empty).then_some((record.request, record.checksum));
            let index = *indexes.entry(identity).or_insert(groups.len());
            groups.resize_with(groups.len().max(index + 1), Vec::new);
            groups[index].push((dot, record));
        }
        groups
    }

    /// Returns the counter shards and numeric siblings in the current expiry window, even if that
    /// window has expired.
    pub(super) fn counter_parts(&self) -> CounterParts {
        let Some(counter) = self.metadata.counter() else { return CounterParts::default() };
        let opened_ms = counter.opened_ms;
        let siblings = counter.adopted.iter().filter_map(|&dot| {
            let record = self.siblings.get(&dot)?;
            let window = ExpiryWindow { expires_at_ms: self.expires_at_ms(dot, record), opened_ms };
            let amount = parse_integer(record).filter(|_| window.expires_at_ms > opened_ms)?;
            Some(SiblingPart { dot, amount, window })
        });
        CounterParts { shards: counter.parts(), siblings: siblings.collect() }
    }

    /// Returns the counter's conflicting initial values, and the parts that remain to be summed. The
    /// initial values conflict if different coordinators have incremented concurrent puts. They expire
    /// with the counter.
    pub(super) fn split_live_counter(
        &self,
        now_ms: u64,
    ) -> (Vec<SiblingPart>, Option<CounterParts>) {
        let Some(mut parts) = self.live_counter_parts(now_ms) else { return (Vec::new(), None) };
        let is_initial = |part: &SiblingPart| self.metadata.is_initial_value(part.dot);
        if parts.siblings.len() < 2 || !parts.siblings.iter().any(is_initial) {
            return (Vec::new(), Some(parts));
        }
        let Some(window) = parts.window() else { return (Vec::new(), Some(parts)) };
        let conflicting = parts.siblings.drain(..).map(|part| SiblingPart { window, ..part });
        (conflicting.collect(), Some(parts).filter(|parts| !parts.is_empty()))
    }

    /// Returns the shards and numeric siblings that make up the counter, or `None` if there is no
    /// counter or it has expired by `now_ms`.
    pub(super) fn live_counter_parts(&self, now_ms: u64) -> Option<CounterParts> {
        Some(self.counter_parts())
            .filter(|parts| parts.window().is_some_and(|it| now_ms < it.expires_at_ms))
    }
}

fn expiry_to_option(expires_at_ms: u64) -> Option<u64> {
    (expires_at_ms != NO_EXPIRY).then_some(expires_at_ms)
}

/// Parses the value of a record as a 64-bit integer.
pub(crate) fn parse_integer(record: &Record) -> Option<i64> {
    match &record.value {
        Some(Value::Plain(text)) => str::from_utf8(text).ok()?.trim().parse().ok(),
        _ => None, // a tombstone, or compressed and therefore longer than any integer
    }
}
