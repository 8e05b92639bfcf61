//! Requests the history that the nodes recorded, and applies the responses.

use super::{App, Permissions};
use crate::event::HistoryUpdate;
use crate::state::{ClockOffset, Cluster, HistoryQuery, Mark, Marks, Millis, Window};
use proto::v1::{GetHistoryRequest, HistoryReply};

/// The approximate number of samples that are requested for a chart.
const SAMPLES_PER_WINDOW: Millis = 240;

/// The resolution of the nodes' recent samples, and of their older ones.
const FINE_STEP: Millis = 1_000;
const COARSE_STEP: Millis = kvd_history::samples::COARSE_STEP_MS;

/// The interval at which charts that end now are fetched again. kvtop's own samples cover the time between.
const REFRESH_INTERVAL: Millis = 5 * 60_000;

/// The period that the rates and latencies of a past state cover, if the nodes still have fine samples.
const MOMENT_SPAN: Millis = 2_000;

/// What the dashboard knows about the nodes' history.
#[derive(Clone, Debug, Default)]
pub(super) struct RecordedHistory {
    pub(super) clock: ClockOffset,
    /// The time of the past state that is being fetched.
    pub(super) sought: Option<Millis>,
    /// The displayed time after the last jump to a mark, and that mark's target. They differ if kvtop showed
    /// its closest sample.
    pub(super) visited_mark: Option<(Millis, Millis)>,
    marks: Marks,
    /// The description of the nodes that the charts lack, if there are any.
    missing: Option<String>,
    /// Whether the request for the charts has been answered.
    has_window: bool,
    has_marks: bool,
    /// Whether the connected node's release has a history, once it has responded.
    is_supported: Option<bool>,
    /// The reason why the last past state could not be fetched.
    seek_error: Option<String>,
}

impl RecordedHistory {
    /// Returns the time from which to search for the next or the previous mark.
    pub(super) fn find_position(&self, displayed: Millis) -> Millis {
        self.visited_mark
            .filter(|(shown, _)| *shown == displayed)
            .map_or(displayed, |(_, target)| target)
    }
}

impl App {
    /// Returns the incidents and operations for the time axis.
    pub fn marks(&self) -> Vec<Mark> {
        self.recorded.marks.list(self.recorded.clock)
    }

    /// Describes the nodes whose history the charts lack.
    pub fn missing_history(&self) -> Option<&str> {
        self.recorded.missing.as_deref()
    }

    /// Returns whether a past state is being fetched.
    pub fn is_seeking(&self) -> bool {
        self.recorded.sought.is_some()
    }

    /// Returns the reason why the last past state could not be fetched.
    pub fn seek_error(&self) -> Option<&str> {
        self.recorded.seek_error.as_deref()
    }

    /// Returns whether no response for the charts or a past state is outstanding.
    pub fn has_history_responses(&self) -> bool {
        let RecordedHistory { has_window, has_marks, is_supported, .. } = self.recorded;
        let is_expected = self.permissions != Permissions::None && is_supported != Some(false);
        !is_expected || (has_window && has_marks && !self.is_seeking())
    }

    pub(super) fn can_seek(&self) -> bool {
        self.permissions != Permissions::None && self.recorded.is_supported == Some(true)
    }

    /// Requests the state at the local time `moment` from the nodes.
    pub(super) fn seek(&mut self, moment: Millis) {
        // The nodes have not recorded the last second yet.
        let moment = moment.min(self.now.saturating_sub(MOMENT_SPAN));
        self.recorded.sought = Some(moment);
        self.scroll_charts_to(moment);
    }

    pub(super) fn required_history(&self) -> HistoryQuery {
        let Some(live) = self.live.as_ref().filter(|live| !live.view.id.is_empty()) else {
            return HistoryQuery::default();
        };
        // The totals of a sparse cluster cover one page.
        let page = |cluster: &Cluster| {
            Vec::from_iter(
                cluster
                    .nodes
                    .iter()
                    .filter(|_| cluster.view.sparse)
                    .map(|node| node.view.name.clone()),
            )
        };
        let clock = self.recorded.clock;
        let Window { end, span } = self.chart_window(self.cluster().unwrap_or(live).chart_end());
        let since_ms = clock.to_node_time(end).saturating_sub(span);
        let step_ms = match (span / SAMPLES_PER_WINDOW).max(FINE_STEP) {
            // Multiples of the nodes' own steps do not divide their samples.
            step if step < COARSE_STEP => step - step % FINE_STEP,
            step => step - step % COARSE_STEP,
        };
        let window = if self.range.is_some() || self.window_end.is_some() {
            GetHistoryRequest {
                since_ms,
                until_ms: clock.to_node_time(end),
                ..GetHistoryRequest::default()
            }
        } else {
            GetHistoryRequest {
                since_ms: since_ms - since_ms % REFRESH_INTERVAL,
                ..GetHistoryRequest::default()
            }
        };
        let moment = self.recorded.sought.map(|moment| {
            let until_ms = clock.to_node_time(moment).max(1);
            let since_ms = until_ms.saturating_sub(MOMENT_SPAN);
            GetHistoryRequest {
                since_ms,
                until_ms,
                step_ms: FINE_STEP,
                snapshot: true,
                ..GetHistoryRequest::default()
            }
        });
        HistoryQuery {
            window: Some(GetHistoryRequest { step_ms, nodes: page(live), ..window }),
            moment,
        }
    }

    pub(super) fn handle_history(&mut self, update: HistoryUpdate) {
        let HistoryUpdate { request, reply, events, mut error, is_unsupported } = update;
        let (request, events, clock) =
            (request.unwrap_or_default(), events.unwrap_or_default(), self.recorded.clock);
        self.recorded.is_supported = Some(!is_unsupported);
        if is_unsupported {
            error = "the connected node's release does not record it".into();
        }
        let is_sought = self.required_history().moment.as_ref() == Some(&request);
        self.recorded.has_marks |= request.incidents;
        self.recorded.has_window |= !request.incidents && !request.snapshot;

        let Some(live) = &mut self.live else { return };
        match reply {
            Some(reply) if request.incidents => self.recorded.marks.add(&reply, &events),
            Some(reply) if is_sought => {
                let past = Cluster::from_recorded(request.until_ms, reply, events, live, clock);
                self.frozen = Some((past, clock.to_local_time(request.until_ms)));
                (self.recorded.sought, self.recorded.seek_error) = (None, None);
                self.update_order();
            }
            Some(_) if request.snapshot => {} // the user has moved on
            Some(reply) => {
                live.set_recorded(&reply, clock);
                if let Some((frozen, _)) = &mut self.frozen {
                    frozen.set_recorded(&reply, clock);
                }
                self.recorded.missing = describe_missing(&reply);
            }
            None if self.is_seeking() && (is_sought || is_unsupported) => {
                let message = format!("cannot read the cluster's history: {error}");
                (self.recorded.sought, self.recorded.seek_error) = (None, Some(message.clone()));
                self.window_end = None;
                self.show_notice(message);
            }
            None if is_unsupported || request.incidents || request.snapshot => {}
            None => self.recorded.missing = Some("history unavailable".into()),
        }
    }
}

fn describe_missing(reply: &HistoryReply) -> Option<String> {
    let silent = Vec::from_iter(reply.nodes.iter().filter(|node| !node.error.is_empty()));
    match (&silent[..], reply.nodes_omitted) {
        ([], 0) => None,
        ([node], 0) => Some(format!("no history from {}", node.node)),
        (silent, omitted) => {
            Some(format!("no history from {} nodes", silent.len() + omitted as usize))
        }
    }
}
