//! A timeline of measurements. It keeps kvtop's own samples for 30 minutes, of which it downsamples the
//! older ones, and the samples that the nodes recorded for the displayed window.

use super::Millis;
use std::collections::VecDeque;

/// The time for which kvtop keeps its own samples.
pub const HISTORY_SPAN: Millis = 30 * 60_000;

/// The resolution of downsampled data.
const STEP: Millis = 10_000;

/// Maximum number of intervals kept at each resolution. This limit bounds memory use even at the
/// fastest sampling rate of four per second. The oldest interval is evicted first.
pub(super) const INTERVALS_MAX: usize = 1_300;

/// A measurement that covers a time interval.
pub(super) trait MeasuredInterval {
    fn from(&self) -> Millis;
    fn to(&self) -> Millis;
    /// Merges the immediately following interval into this one.
    fn merge(&mut self, next: &Self);
}

/// A chronological sequence of measurement intervals. The sequence has gaps for periods without
/// data.
#[derive(Clone, Debug)]
pub(super) struct Timeline<S> {
    fine_span: Millis,
    coarse: VecDeque<S>,
    fine: VecDeque<S>,
    /// The intervals that the nodes recorded. They can overlap the others.
    recorded: VecDeque<S>,
}

impl<S: MeasuredInterval> Timeline<S> {
    /// Creates a timeline that keeps samples at full resolution for the duration `fine_span`.
    pub(super) fn new(fine_span: Millis) -> Self {
        Self {
            fine_span,
            coarse: VecDeque::new(),
            fine: VecDeque::new(),
            recorded: VecDeque::new(),
        }
    }

    /// Replaces the intervals that the nodes recorded.
    pub(super) fn set_recorded(&mut self, intervals: Vec<S>) {
        self.recorded = intervals.into();
    }

    pub(super) fn push(&mut self, sample: S) {
        let now = sample.to();
        self.fine.push_back(sample);
        let fine_span = self.fine_span;
        while self.fine.front().is_some_and(|old| old.to() + fine_span < now)
            || self.fine.len() > INTERVALS_MAX
        {
            let Some(old) = self.fine.pop_front() else { break };
            match self.coarse.back_mut() {
                Some(step) if step.to() == old.from() && old.to() - step.from() <= STEP => {
                    step.merge(&old);
                }
                _ => self.coarse.push_back(old),
            }
        }
        while self.coarse.front().is_some_and(|step| step.to() + HISTORY_SPAN < now)
            || self.coarse.len() > INTERVALS_MAX
        {
            self.coarse.pop_front();
        }
    }

    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = &S> {
        self.coarse.iter().chain(&self.fine)
    }

    /// Returns the intervals that overlap the range from `from` to `to`, newest first. Recorded intervals
    /// are used unless kvtop's own cover the start of the range, and replace those of the same time.
    pub(super) fn overlapping(&self, from: Millis, to: Millis) -> impl Iterator<Item = &S> {
        let own =
            find_overlapping(&self.fine, from, to).chain(find_overlapping(&self.coarse, from, to));
        let is_covered = own.clone().last().is_some_and(|oldest| oldest.from() <= from);
        let recorded = find_overlapping(&self.recorded, from, to).filter(move |_| !is_covered);
        let recorded_until = recorded.clone().next().map_or(0, S::to);
        own.take_while(move |interval| interval.from() >= recorded_until).chain(recorded)
    }
}

/// Returns the intervals that overlap the range from `from` to `to`, newest first.
fn find_overlapping<S: MeasuredInterval>(
    intervals: &VecDeque<S>,
    from: Millis,
    to: Millis,
) -> impl Iterator<Item = &S> + Clone {
    let earlier = intervals.range(..intervals.partition_point(|interval| interval.from() < to));
    earlier.rev().take_while(move |interval| interval.to() > from)
}

/// The time window that charts display.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Window {
    pub end: Millis,
    pub span: Millis,
}

/// A time window divided into equal slices.
#[derive(Clone, Copy, Debug)]
pub struct Slices {
    pub end: Millis,
    pub span: Millis,
    pub columns: usize,
}

impl Slices {
    /// Returns the start and end time of each slice, oldest first.
    pub(super) fn time_ranges(self) -> impl Iterator<Item = (Millis, Millis)> {
        let edge = move |column: usize| {
            let back = u128::from(self.span) * (self.columns - column) as u128;
            self.end.saturating_sub((back / self.columns as u128) as u64)
        };
        (0..self.columns).map(move |column| (edge(column), edge(column + 1)))
    }
}
