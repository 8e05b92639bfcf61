//! Pausing the display and navigating through history.

use super::{App, SPANS, Screen};
use crate::state::{Cluster, Millis, Window};

/// The amount of time by which one key press moves the display backward or forward in history.
const STEP: Millis = 10_000;

/// The minimum time range that a mouse drag must cover to zoom the charts. A shorter drag is
/// treated as a click.
const RANGE_MIN: Millis = 5_000;

impl App {
    /// Returns the time span that charts cover. The span is at least 30 sampling intervals.
    pub fn chart_span(&self) -> Millis {
        SPANS[self.span].max(self.interval * 30)
    }

    /// Returns the time window that charts display. If the charts are zoomed in, this is the zoomed
    /// range. Otherwise, it is the selected chart span, ending at `end`.
    pub fn chart_window(&self, end: Millis) -> Window {
        match self.range {
            Some((from, to)) => Window { end: to, span: to - from },
            None => Window { end, span: self.chart_span() },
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

    /// Resets the zoom if the charts are zoomed in, and otherwise switches to the next chart span.
    pub(super) fn cycle_span(&mut self) {
        if self.range.take().is_none() {
            self.span = (self.span + 1) % SPANS.len();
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
        self.range = self.frozen.is_some().then_some((a.min(b), a.max(b)));
    }

    /// Pauses the display, or resumes live updates if it is paused.
    pub(super) fn toggle_pause(&mut self) {
        self.range = None;
        self.frozen = match self.frozen.take() {
            Some(_) => None,
            None => self.live.clone().map(|cluster| (cluster, self.now)),
        };
        self.update_order();
    }

    pub(super) fn step_back(&mut self) {
        self.jump_to(self.displayed_sample_time().saturating_sub(STEP));
    }

    /// Moves the display one step forward in history. Resumes live updates if the step reaches the
    /// present.
    pub(super) fn step_forward(&mut self) {
        let timestamp = self.displayed_sample_time() + STEP;
        let last = self.live.as_ref().map_or(0, |cluster| cluster.received_at);
        if self.frozen.is_none() || timestamp >= last {
            (self.frozen, self.range) = (None, None);
            self.update_order();
        } else {
            self.jump_to(timestamp);
        }
    }

    /// Shows the cluster state as of `timestamp`, using the closest sample in the history.
    pub(super) fn jump_to(&mut self, timestamp: Millis) {
        let Some(live) = &self.live else { return };
        let moment = self.past.sample_time_at(timestamp);
        let cluster = moment.and_then(|moment| Some((self.past.cluster_at(moment, live)?, moment)));
        if cluster.is_some() {
            self.frozen = cluster;
            self.update_order();
        }
    }

    fn displayed_sample_time(&self) -> Millis {
        let live = self.live.as_ref().map_or(self.now, |cluster| cluster.received_at);
        self.frozen.as_ref().map_or(live, |(cluster, _)| cluster.received_at)
    }
}
