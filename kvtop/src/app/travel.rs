//! Pausing the display and navigating through history.

use super::{App, SPANS, Screen};
use crate::state::{Cluster, HISTORY_SPAN, Mark, Millis, Window};

/// The amount of time by which one key press moves the display backward or forward in history, unless
/// the charts cover hours.
const STEP: Millis = 10_000;

/// The maximum age of a sample that stands for a later time. Old samples are ten seconds apart.
const SAMPLE_AGE_MAX: Millis = 12_000;

/// The minimum time range that a mouse drag must cover to zoom the charts. A shorter drag is
/// treated as a click.
const RANGE_MIN: Millis = 5_000;

impl App {
    /// Returns the time span that charts cover. The span is at least 30 sampling intervals.
    pub fn chart_span(&self) -> Millis {
        SPANS[self.span].max(self.interval * 30)
    }

    /// Returns the time window that charts display. If the charts are zoomed in, this is the zoomed
    /// range. Otherwise, it is the selected chart span, which ends at `end` unless a much
    /// earlier state is displayed.
    pub fn chart_window(&self, end: Millis) -> Window {
        match self.range {
            Some((from, to)) => Window { end: to, span: to - from },
            None => Window { end: self.window_end.unwrap_or(end), span: self.chart_span() },
        }
    }

    /// Returns the time range that charts are zoomed to, if any.
    pub fn zoomed_range(&self) -> Option<(Millis, Millis)> {
        self.range
    }

    /// Returns the time range to highlight in charts. During a mouse drag, this is the range being
    /// selected. Otherwise, it covers only the timestamp of the displayed sample.
    pub fn highlighted_range(&self, cluster: &Cluster) -> (Millis, Millis) {
        let moment = cluster.received_at;
        self.dragged.map_or((moment, moment), |(a, b)| (a.min(b), a.max(b)))
    }

    /// Resets the zoom if the charts are zoomed in, and otherwise switches to a longer or shorter span.
    pub(super) fn cycle_span(&mut self, step: isize) {
        if self.range.take().is_none() {
            // One key cycles through all spans.
            self.span = self.span.saturating_add_signed(step) % SPANS.len();
        }
        self.window_end = None;
        self.scroll_charts_to(self.displayed_sample_time());
    }

    /// Centers the charts on `moment`, unless they already include it.
    pub(super) fn scroll_charts_to(&mut self, moment: Millis) {
        let latest = self.latest_sample_time();
        let Window { end, span } = self.chart_window(latest);
        if !(end.saturating_sub(span)..=end).contains(&moment) {
            self.range = None;
            self.window_end = Some(moment + self.chart_span() / 2).filter(|end| *end < latest);
        }
    }

    /// Handles a click on a timestamp by showing the cluster state at that time. Except in the log
    /// view, the click also starts a drag selection.
    pub(super) fn handle_time_click(&mut self, moment: Millis) {
        self.jump_to(moment);
        self.dragged = (self.screen != Screen::Log).then_some((moment, moment));
    }

    /// Extends the time range being selected with the mouse to the timestamp `moment`.
    pub(super) fn drag_to(&mut self, moment: Millis) {
        if let Some((_, to)) = &mut self.dragged {
            *to = moment;
        }
    }

    /// Ends a mouse drag. Zooms the charts to the selected time range and shows the cluster as of
    /// the end of that range.
    pub(super) fn finish_drag(&mut self) {
        let Some((a, b)) = self.dragged.take().filter(|(a, b)| a.abs_diff(*b) >= RANGE_MIN) else {
            return;
        };
        self.jump_to(a.max(b));
        let is_paused = self.frozen.is_some() || self.is_seeking();
        self.range = is_paused.then_some((a.min(b), a.max(b)));
    }

    /// Pauses the display, or resumes live updates if it is paused.
    pub(super) fn toggle_pause(&mut self) {
        let is_paused = self.frozen.is_some() || self.is_seeking();
        self.return_to_present();
        if !is_paused {
            self.frozen = self.live.clone().map(|cluster| (cluster, self.now));
        }
        self.update_order();
    }

    pub(super) fn return_to_present(&mut self) {
        (self.frozen, self.range, self.window_end) = (None, None, None);
        (self.recorded.sought, self.notice) = (None, None);
    }

    fn step(&self) -> Millis {
        if self.chart_span() > HISTORY_SPAN { self.chart_span() / 24 } else { STEP }
    }

    pub(super) fn step_back(&mut self) {
        self.jump_to(self.displayed_sample_time().saturating_sub(self.step()));
    }

    /// Moves the display one step forward in history. Resumes live updates if the step reaches the
    /// present.
    pub(super) fn step_forward(&mut self) {
        self.move_forward_to(self.displayed_sample_time() + self.step());
    }

    fn move_forward_to(&mut self, timestamp: Millis) {
        if timestamp >= self.latest_sample_time() {
            self.return_to_present();
            self.update_order();
        } else {
            self.jump_to(timestamp);
        }
    }

    /// Shows the latest incident or operation before the displayed time.
    pub(super) fn jump_to_previous_mark(&mut self) {
        let before = self.recorded.find_position(self.displayed_sample_time());
        match self
            .marks()
            .into_iter()
            .filter(|mark| mark.target < before)
            .max_by_key(|mark| mark.target)
        {
            Some(mark) => self.jump_to_mark(mark),
            None => self.show_notice("no earlier incident or operation is recorded".into()),
        }
    }

    /// Shows the first incident or operation after the displayed time, or otherwise the present.
    pub(super) fn jump_to_next_mark(&mut self) {
        let after = self.recorded.find_position(self.displayed_sample_time());
        match self
            .marks()
            .into_iter()
            .filter(|mark| mark.target > after)
            .min_by_key(|mark| mark.target)
        {
            Some(mark) => self.jump_to_mark(mark),
            None => self.move_forward_to(Millis::MAX),
        }
    }

    fn jump_to_mark(&mut self, mark: Mark) {
        self.jump_to(mark.target);
        self.recorded.visited_mark = Some((self.displayed_sample_time(), mark.target));
        self.show_notice(mark.description);
    }

    /// Shows the cluster state as of `timestamp`. If kvtop has no sample of that time, it requests the state
    /// from the nodes. Without their history, it uses its closest sample.
    pub(super) fn jump_to(&mut self, timestamp: Millis) {
        let moment = self.past.sample_time_at(timestamp);
        let age_max = SAMPLE_AGE_MAX.max(self.interval);
        let is_sampled =
            moment.is_some_and(|moment| (moment..=moment + age_max).contains(&timestamp));
        if !is_sampled && self.can_seek() {
            return self.seek(timestamp);
        }
        self.recorded.sought = None;
        let Some(live) = &self.live else { return };
        if let Some(frozen) =
            moment.and_then(|moment| Some((self.past.cluster_at(moment, live)?, moment)))
        {
            self.scroll_charts_to(frozen.1);
            self.frozen = Some(frozen);
            self.update_order();
        }
    }

    /// Returns the time of the displayed state, or of the one that is being fetched.
    fn displayed_sample_time(&self) -> Millis {
        let frozen = self.frozen.as_ref().map(|(cluster, _)| cluster.received_at);
        self.recorded.sought.or(frozen).unwrap_or(self.latest_sample_time())
    }

    pub(super) fn latest_sample_time(&self) -> Millis {
        self.live.as_ref().map_or(self.now, |cluster| cluster.received_at)
    }
}
