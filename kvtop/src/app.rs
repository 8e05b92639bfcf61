//! The dashboard's UI state and event handling.

mod choices;
mod command;
mod dialog;
mod drill_down;
mod intake;
mod order;
mod paging;
mod recorded;
mod selection;
mod shell;
mod travel;

pub use choices::{Choice, NextStep};
pub use dialog::{Confirmation, Dialog, DialogStep};
pub use drill_down::DrillDown;
pub use paging::Paging;
pub use shell::{CommandOutput, MonitoredCluster, ScrollPosition, Shell};

use crate::change::AdminRequest;
use crate::event::{ClickTarget, Event, ReplayEnd};
use crate::keymap::{Action, Edit};
use crate::state::{
    Cluster, DetailQuery, Filter, LogEntry, Millis, Node, SampleHistory, SortColumn, Uid,
};
use std::collections::BTreeMap;

/// The minimum sampling interval. This value and [`INTERVAL_MAX`] match the limits that the server
/// enforces.
pub const INTERVAL_MIN: Millis = 250;
pub const INTERVAL_MAX: Millis = 60_000;

const INTERVALS: [Millis; 8] =
    [INTERVAL_MIN, 500, 1_000, 2_000, 5_000, 10_000, 30_000, INTERVAL_MAX];

/// The selectable time spans for charts.
const SPANS: [Millis; 7] =
    [2 * MINUTE, 10 * MINUTE, 30 * MINUTE, 2 * HOUR, 12 * HOUR, 48 * HOUR, 168 * HOUR];
const MINUTE: Millis = 60_000;
const HOUR: Millis = 60 * MINUTE;

/// Maximum scroll offset of the help screen, in lines.
const HELP_SCROLL_MAX: u16 = 76;

/// The largest sparse cluster whose details are polled like those of a full mesh. It fits on one page.
const UNPACED_NODES_MAX: usize = 100;

/// Number of rows that Page Up and Page Down scroll by.
const PAGE_ROWS: isize = 10;

/// A side effect that the caller must perform after an event has been handled.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    None,
    /// Change the sampling interval to the given value.
    Interval(Millis),
    /// Enable or disable mouse reporting in the terminal.
    Mouse(bool),
    /// Copy the given text to the clipboard.
    Copy(String),
    /// Send an admin request to the cluster. The first field is the request ID.
    Send(u64, AdminRequest),
    /// Run a kvctl command, replacing any command that is still running. The fields are an ID for
    /// this invocation and the command-line arguments.
    Run(u64, Vec<String>),
    /// Stop the running kvctl command.
    Stop,
    /// Look up tab completions for the last of the given kvctl arguments.
    Complete(Vec<String>),
    /// Clear the terminal and draw the whole screen again.
    Redraw,
    /// Return the terminal to the shell and stop the process.
    Suspend,
    Quit,
}

/// The kinds of commands that the user may run from the dashboard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Permissions {
    /// No commands are allowed, because a recording is being replayed.
    None,
    /// Only read-only commands are allowed.
    Read,
    /// All commands are allowed, but only against the cluster whose ID starts with `cluster_id`. If
    /// the connection profile is protected, `protected` holds its name. The user must type that
    /// name to confirm a change.
    Admin { cluster_id: String, protected: Option<String> },
}

/// The view that is currently displayed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Screen {
    Overview,
    Ring,
    Lag,
    Nodes,
    Keyspaces,
    Requests,
    Moves,
    Log,
    Regions,
    /// The zones of the selected region.
    Zones,
    Traffic,
    /// The detail view of the selected node.
    Node,
}

impl Screen {
    /// The views that have a tab, in the order of the tabs, with their titles and the actions that open them.
    pub const TABS: [(Self, &'static str, Action); 10] = [
        (Self::Overview, "1 Overview", Action::Overview),
        (Self::Ring, "2 Ring", Action::Ring),
        (Self::Lag, "3 Lag", Action::Lag),
        (Self::Nodes, "4 Nodes", Action::Nodes),
        (Self::Keyspaces, "5 Keyspaces", Action::Keyspaces),
        (Self::Requests, "6 Requests", Action::Requests),
        (Self::Moves, "7 Moves", Action::Moves),
        (Self::Log, "8 Log", Action::Log),
        (Self::Regions, "9 Regions", Action::Regions),
        (Self::Traffic, "t Traffic", Action::Traffic),
    ];

    /// Returns the view whose tab is highlighted on this screen.
    pub fn tab(self) -> Self {
        match self {
            Self::Node => Self::Nodes,
            Self::Zones => Self::Regions,
            other => other,
        }
    }

    /// Returns a query for the additional data that this screen needs beyond the periodic cluster
    /// samples.
    fn required_details(self) -> DetailQuery {
        let none = DetailQuery::default();
        match self {
            Self::Overview | Self::Nodes => DetailQuery { safety: true, ..none },
            Self::Requests | Self::Regions | Self::Zones => none,
            Self::Traffic => DetailQuery { traffic: true, ..none },
            Self::Keyspaces => DetailQuery { usage: true, ..none },
            Self::Log => DetailQuery { events: true, ..none },
            Self::Ring => DetailQuery { layout: true, ops: true, safety: true, ..none },
            Self::Lag => DetailQuery { partitions: true, repair: true, ..none },
            Self::Moves => DetailQuery { ops: true, ..none },
            Self::Node => DetailQuery { partitions: true, safety: true, ..none },
        }
    }

    /// Returns the query for a large sparse cluster, in which most details cost a call to every member or
    /// a scan of every partition.
    fn required_sparse_details(self) -> DetailQuery {
        match self {
            Self::Lag | Self::Log => DetailQuery::default(),
            _ => self.required_details(),
        }
    }
}

/// The state of the connection to the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConnectionState {
    /// No connection has been established yet.
    Connecting,
    Live,
    /// The connection to `endpoint` was lost.
    Lost {
        endpoint: String,
        reason: String,
    },
}

/// A connection attempt in progress.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectAttempt {
    pub endpoint: String,
    pub position: usize,
    pub total: usize,
}

/// The dashboard's state, independent of any terminal.
#[derive(Clone, Debug)]
pub struct App {
    pub now: Millis,
    pub started_at: Millis,
    /// The past time to show once the first sample has arrived, on the cluster's clock.
    pub start_at: Option<Millis>,
    pub interval: Millis,
    pub connection: ConnectionState,
    pub attempt: Option<ConnectAttempt>,
    /// The first configured endpoint, whose failure is the one worth reporting.
    first_endpoint: Option<String>,
    /// The endpoint of a failed connection attempt, and the reason for the failure.
    pub failure: Option<(String, String)>,
    pub screen: Screen,
    /// The screen that Esc returns to from the node detail view.
    previous_screen: Screen,
    pub selected: Option<Uid>,
    /// Scroll offset of the help screen, or `None` if it is closed.
    pub help: Option<u16>,
    /// Scroll offset of the list of data transfers in the Moves view.
    pub moves_scroll: usize,
    /// Scroll offset of the log view.
    pub log_scroll: usize,
    /// Scroll offset of the tables in the Traffic view.
    pub traffic_scroll: usize,
    pub drill_down: DrillDown,
    /// The reason why a node rejected the credentials, until the next sample arrives.
    pub denial: Option<String>,
    /// The name of the selected keyspace. If it is `None` or the keyspace no longer exists, the
    /// first keyspace is selected.
    keyspace: Option<String>,
    /// Number of cluster samples received so far.
    pub samples: usize,
    /// The filter that nodes and log entries must match to be shown.
    pub filter: Filter,
    /// The reason why the replay ended, if it has.
    pub replay_end: Option<ReplayEnd>,
    /// Whether the user is editing the filter.
    filtering: bool,
    pub permissions: Permissions,
    /// The open admin dialog, if any.
    pub dialog: Option<Dialog>,
    /// Number of admin requests sent so far, used to assign request IDs.
    requests: u64,
    pub shell: Shell,
    pub paging: Paging,
    /// The sort column chosen by the user. `None` selects the view's default order.
    pub sort: Option<SortColumn>,
    /// Whether the sort order is reversed.
    pub reversed: bool,
    /// Whether mouse reporting is enabled.
    pub mouse: bool,
    /// The time span that charts currently display, as an index into [`SPANS`].
    span: usize,
    /// The time range that charts are zoomed to, if any. When set, it overrides `span`.
    range: Option<(Millis, Millis)>,
    /// The chart selection that the user is currently dragging with the mouse, if any. The values
    /// are the timestamps at the start of the drag and at the current pointer position.
    dragged: Option<(Millis, Millis)>,
    /// The latest notice shown in the footer, and the time it was posted.
    notice: Option<(String, Millis)>,
    live: Option<Cluster>,
    past: SampleHistory,
    recorded: recorded::RecordedHistory,
    /// The time at which the charts end, if the displayed state is too old for them to end now.
    window_end: Option<Millis>,
    /// The snapshot of the cluster state that is displayed while updates are paused, and the
    /// snapshot's timestamp.
    frozen: Option<(Cluster, Millis)>,
    /// Display order of the nodes.
    order: Vec<Uid>,
}

impl App {
    /// Creates the initial dashboard state, which shows a connection attempt to the first of
    /// `endpoints`.
    pub fn new(endpoints: &[String], interval: Millis, now: Millis) -> Self {
        let attempt = endpoints.first().map(|endpoint| ConnectAttempt {
            endpoint: endpoint.clone(),
            position: 1,
            total: endpoints.len(),
        });
        Self {
            now,
            started_at: now,
            start_at: None,
            interval: interval.clamp(INTERVAL_MIN, INTERVAL_MAX),
            connection: ConnectionState::Connecting,
            attempt,
            first_endpoint: endpoints.first().cloned(),
            failure: None,
            screen: Screen::Overview,
            previous_screen: Screen::Nodes,
            selected: None,
            help: None,
            moves_scroll: 0,
            log_scroll: 0,
            traffic_scroll: 0,
            drill_down: DrillDown::default(),
            denial: None,
            keyspace: None,
            samples: 0,
            filter: Filter::default(),
            replay_end: None,
            filtering: false,
            permissions: Permissions::Read,
            dialog: None,
            requests: 0,
            shell: Shell::default(),
            paging: Paging::default(),
            sort: None,
            reversed: false,
            mouse: true,
            span: 0,
            range: None,
            dragged: None,
            notice: None,
            live: None,
            past: SampleHistory::default(),
            recorded: Default::default(),
            window_end: None,
            frozen: None,
            order: Vec::new(),
        }
    }

    /// Handles an event that occurred at `now`.
    pub fn update(&mut self, event: Event, now: Millis) -> Effect {
        let then = if let Event::Replayed(_, then) = &event { *then } else { now };
        self.now = self.now.max(then);
        match event {
            Event::Tick => Effect::None,
            Event::ReplayEnded(end) => {
                self.replay_end = Some(end);
                Effect::None
            }
            Event::Key(action) | Event::Click(ClickTarget::Key(action)) => {
                self.handle_action(action)
            }
            Event::Typed(edit) => self.handle_edit(edit),
            Event::Click(ClickTarget::DialogItem(index)) => self.handle_dialog_click(index),
            Event::Click(target) => {
                self.handle_click(target);
                Effect::None
            }
            Event::Dragged(moment) => {
                self.drag_to(moment);
                Effect::None
            }
            Event::MouseReleased => {
                self.finish_drag();
                Effect::None
            }
            Event::AdminResponse(number, response) => {
                self.handle_admin_response(number, response);
                Effect::None
            }
            Event::CommandOutput(run, lines) => {
                self.append_output(run, lines);
                Effect::None
            }
            Event::CommandExited(run, exit_status) => {
                self.record_exit(run, exit_status);
                Effect::None
            }
            Event::Completions(words, candidates) => {
                self.apply_completions(&words, candidates);
                Effect::None
            }
            Event::Feed(feed) | Event::Replayed(feed, _) => {
                self.handle_feed_event(feed);
                Effect::None
            }
        }
    }

    /// Returns the cluster state to display. This is the frozen snapshot if updates are paused, and
    /// the latest state otherwise.
    pub fn cluster(&self) -> Option<&Cluster> {
        self.frozen.as_ref().map(|(cluster, _)| cluster).or(self.live.as_ref())
    }

    /// Returns the timestamp of the frozen snapshot being displayed, or `None` if updates are not
    /// paused.
    pub fn paused_since(&self) -> Option<Millis> {
        self.frozen.as_ref().map(|(_, since)| *since)
    }

    /// Returns the point in time that the dashboard is showing. If updates are paused, this is the
    /// time of the pause. If the connection is lost or a replay has ended, it is the time of the last
    /// sample. Otherwise, it is the current time.
    pub fn displayed_time(&self) -> Millis {
        let last = self
            .live
            .as_ref()
            .filter(|_| self.is_stale() || self.replay_end.is_some())
            .map(|cluster| cluster.received_at);
        self.paused_since().or(last).unwrap_or(self.now)
    }

    /// Returns whether the last sample is out of date because the connection was lost.
    pub fn is_stale(&self) -> bool {
        matches!(self.connection, ConnectionState::Lost { .. })
    }

    /// Returns the time elapsed since the last cluster sample was received.
    pub fn last_sample_age(&self) -> Option<Millis> {
        self.live.as_ref().map(|cluster| self.now.saturating_sub(cluster.received_at))
    }

    /// Returns the selected node.
    pub fn selected_node(&self) -> Option<&Node> {
        let selected = self.selected.as_ref()?;
        self.cluster()?.nodes.iter().find(|node| node.uid == *selected)
    }

    /// Switches to `screen`, closing the help and re-sorting the nodes.
    pub fn show_screen(&mut self, screen: Screen) {
        self.help = None;
        self.screen = screen;
        self.reset_order();
    }

    /// Returns whether the cluster has several regions.
    pub fn has_regions(&self) -> bool {
        self.cluster().is_some_and(|cluster| cluster.view.regions.len() > 1)
    }

    /// Returns the tabs to show. The regions have one only if there are several, or if they are open.
    pub fn tabs(&self) -> Vec<(Screen, &'static str, Action)> {
        let shows_regions = self.has_regions() || self.screen.tab() == Screen::Regions;
        Screen::TABS
            .into_iter()
            .filter(|(tab, ..)| *tab != Screen::Regions || shows_regions)
            .collect()
    }

    fn cycle_view(&mut self, step: isize) {
        let tabs = self.tabs();
        let current = tabs.iter().position(|(tab, ..)| *tab == self.screen.tab()).unwrap_or(0);
        let next = (current as isize + step).rem_euclid(tabs.len() as isize);
        self.show_screen(tabs[next as usize].0);
    }

    /// Returns a query for the additional data that the current screen needs beyond the periodic
    /// cluster samples. The cluster layout is large, so it is requested only if its ID differs from
    /// that of the cached layout.
    pub fn required_details(&self) -> DetailQuery {
        let details = if let Some(live) = self.live.as_ref().filter(|it| it.view.sparse) {
            let is_paced = live.node_count() > UNPACED_NODES_MAX;
            let details = if is_paced {
                self.screen.required_sparse_details()
            } else {
                self.screen.required_details()
            };
            DetailQuery {
                page: self.required_page(),
                sparse: true,
                is_paced,
                health_changes: live.health_changes,
                ..details
            }
        } else {
            self.screen.required_details()
        };
        let layout = details.layout && self.is_ring_outdated();
        let keyspace = self.selected_keyspace().filter(|_| self.screen == Screen::Keyspaces);
        // The current shares and the remaining time of a transfer come from the running operation.
        let is_changing = self.live.as_ref().is_some_and(|live| !live.view.ops.is_empty());
        let shows_progress = matches!(self.screen, Screen::Overview | Screen::Nodes | Screen::Lag);
        let ops = details.ops || (is_changing && shows_progress && !details.is_paced);
        DetailQuery {
            layout,
            ops,
            keyspace: keyspace.map(str::to_owned),
            history: self.required_history(),
            ..details
        }
    }

    /// Returns a query for the additional data that any screen may need. Used while recording, so
    /// that every view works during replay. That would overload a sparse cluster, for which the
    /// query covers only the current screen.
    pub fn all_details(&self) -> DetailQuery {
        if self.is_sparse() {
            return self.required_details();
        }
        DetailQuery {
            partitions: true,
            repair: true,
            layout: self.is_ring_outdated(),
            ops: true,
            safety: true,
            events: true,
            usage: true,
            traffic: true,
            keyspace: self.selected_keyspace().map(str::to_owned),
            history: self.required_history(),
            ..DetailQuery::default()
        }
    }

    fn is_ring_outdated(&self) -> bool {
        self.live.as_ref().is_none_or(Cluster::is_ring_outdated)
    }

    /// Returns the displayed nodes in display order.
    pub fn visible_nodes(&self) -> Vec<&Node> {
        let Some(cluster) = self.cluster() else {
            return Vec::new();
        };
        let by_uid: BTreeMap<&Uid, &Node> =
            cluster.nodes.iter().map(|node| (&node.uid, node)).collect();
        self.order.iter().filter_map(|uid| by_uid.get(uid).copied()).collect()
    }

    /// Returns the index of the selected node in [`Self::visible_nodes`].
    pub fn selected_row(&self) -> Option<usize> {
        let selected = self.selected.as_ref()?;
        self.visible_nodes().iter().position(|node| node.uid == *selected)
    }

    /// Returns the name of the node at `endpoint`, or `endpoint` itself if the node is unknown.
    pub fn endpoint_display_name<'a>(&'a self, endpoint: &'a str) -> &'a str {
        let nodes = self.live.iter().flat_map(|cluster| &cluster.nodes);
        nodes
            .filter(|node| node.view.address == endpoint)
            .map(|node| node.view.name.as_str())
            .next()
            .unwrap_or(endpoint)
    }

    /// Returns whether key presses are currently treated as text input.
    pub fn is_typing(&self) -> bool {
        let dialog = || self.dialog.as_ref().is_some_and(Dialog::takes_text_input);
        self.filtering || self.shell.line.is_some() || dialog()
    }

    fn handle_action(&mut self, action: Action) -> Effect {
        match action {
            Action::Redraw => return Effect::Redraw,
            Action::Suspend => return Effect::Suspend,
            _ if let Some(dialog) = self.dialog.take() => {
                return self.handle_dialog_key(dialog, action);
            }
            _ if let Some(output) = self.shell.output.take() => {
                return self.handle_output_key(output, action);
            }
            Action::Quit => return Effect::Quit,
            Action::Help => self.help = if self.help.is_some() { None } else { Some(0) },
            Action::Escape if self.help.is_some() => self.help = None,
            Action::Escape if self.range.is_some() => self.range = None,
            Action::Escape if self.screen == Screen::Node => self.show_screen(self.previous_screen),
            Action::Escape if self.screen == Screen::Zones => self.show_screen(Screen::Regions),
            Action::Escape
                if self.screen == Screen::Nodes
                    && self.filter.is_empty()
                    && !self.paging.query.zone.is_empty() =>
            {
                self.close_zone()
            }
            Action::Escape if self.selected.is_none() => self.set_filter(""),
            Action::Escape => self.select_node(None),
            Action::Down => self.move_cursor(1),
            Action::Up => self.move_cursor(-1),
            Action::First => self.move_cursor(isize::MIN),
            Action::Last => self.move_cursor(isize::MAX),
            Action::PageDown => self.move_cursor(PAGE_ROWS),
            Action::PageUp => self.move_cursor(-PAGE_ROWS),
            Action::Page(action) => self.change_page(action),
            Action::NextProblem => self.select_next_problem(),
            Action::Filter if self.help.is_none() => {
                self.filtering = true;
                self.set_filter("");
            }
            Action::Filter => {}
            Action::Sort => self.sort_by_next_column(),
            Action::Reverse => self.sort_by(self.sort, !self.reversed),
            Action::NextView => self.cycle_view(1),
            Action::PreviousView => self.cycle_view(-1),
            Action::Overview => self.show_screen(Screen::Overview),
            Action::Ring => self.show_screen(Screen::Ring),
            Action::Lag => self.show_screen(Screen::Lag),
            Action::Nodes => self.show_screen(Screen::Nodes),
            Action::Keyspaces => self.show_screen(Screen::Keyspaces),
            Action::Requests => self.show_screen(Screen::Requests),
            Action::Moves => self.show_screen(Screen::Moves),
            Action::Log => self.show_screen(Screen::Log),
            Action::Regions => self.show_screen(Screen::Regions),
            Action::Traffic => self.show_screen(Screen::Traffic),
            Action::Enter
                if self.help.is_none()
                    && matches!(self.screen, Screen::Regions | Screen::Zones) =>
            {
                self.open_location()
            }
            Action::Enter => self.open_node_details(),
            Action::Pause => self.toggle_pause(),
            Action::Back => self.step_back(),
            Action::Forward => self.step_forward(),
            Action::CycleSpan => self.cycle_span(1),
            Action::ZoomIn => self.cycle_span(-1),
            Action::PreviousMark => self.jump_to_previous_mark(),
            Action::NextMark => self.jump_to_next_mark(),
            Action::Copy => return self.copy_command(self.equivalent_command()),
            Action::Admin => self.open_dialog(),
            Action::Command => self.open_shell(),
            Action::Left if self.screen == Screen::Ring => self.cycle_ring_keyspace(-1),
            Action::Right if self.screen == Screen::Ring => self.cycle_ring_keyspace(1),
            Action::Left | Action::Right => {}
            Action::ToggleMouse => {
                self.mouse = !self.mouse;
                return Effect::Mouse(self.mouse);
            }
            Action::Slower => {
                return self.set_interval(INTERVALS.into_iter().find(|i| *i > self.interval));
            }
            Action::Faster => {
                return self.set_interval(INTERVALS.into_iter().rev().find(|i| *i < self.interval));
            }
        }
        Effect::None
    }

    fn handle_edit(&mut self, edit: Edit) -> Effect {
        if self.shell.line.is_some() {
            return self.handle_prompt_edit(edit);
        }
        if let Some(dialog) = self.dialog.take() {
            return self.handle_dialog_edit(dialog, edit);
        }
        let mut text = self.filter.text().to_owned();
        match edit {
            Edit::Previous => self.move_cursor(-1),
            Edit::Next => self.move_cursor(1),
            edit => {
                edit.apply(&mut text);
                self.filtering &= !matches!(edit, Edit::Submit | Edit::Cancel);
                self.set_filter(&text);
                if let Some(term) = self.filter.first_ignored_term().filter(|_| !self.filtering) {
                    self.show_notice(format!(
                        "ignored {term}: expected a term such as zone:a or lag>10s"
                    ));
                }
            }
        }
        Effect::None
    }

    fn handle_click(&mut self, target: ClickTarget) {
        match target {
            ClickTarget::Key(_) | ClickTarget::DialogItem(_) => {}
            ClickTarget::Node(uid) if self.selected.as_ref() == Some(&uid) => {
                self.open_node_details()
            }
            ClickTarget::Node(uid) => self.select_node(Some(uid)),
            ClickTarget::Group { region, zone } => self.open_group(region, zone),
            ClickTarget::Sort(sort) => {
                let again = self.sort == Some(sort);
                self.sort_by(Some(sort), again && !self.reversed);
            }
            ClickTarget::Time(moment) => self.handle_time_click(moment),
        }
    }

    /// Returns the log entries that match the filter, newest first.
    pub fn visible_log_entries(&self) -> Vec<&LogEntry> {
        let Some(cluster) = self.cluster() else { return Vec::new() };
        let matches = |entry: &&LogEntry| self.filter.matches(&entry.search_text(), |_| None);
        cluster.log.newest_first().filter(matches).collect()
    }

    fn set_interval(&mut self, interval: Option<Millis>) -> Effect {
        let Some(interval) = interval else {
            return Effect::None;
        };
        self.interval = interval;
        Effect::Interval(interval)
    }
}
