//! The dashboard's UI state and event handling.

mod choices;
mod command;
mod dialog;
mod intake;
mod order;
mod selection;
mod shell;
mod travel;

pub use choices::{Choice, Then};
pub use dialog::{Dialog, Question, Step};
pub use shell::{Output, Place, Shell};

use crate::change::Request;
use crate::event::{Event, Target};
use crate::keymap::{Action, Edit};
use crate::state::{Cluster, Entry, Filter, Millis, Node, Past, Sort, Uid, Wanted};
use std::collections::BTreeMap;

/// Bounds of the sampling interval. They match the bounds that the server enforces.
pub const INTERVAL_MIN: Millis = 250;
pub const INTERVAL_MAX: Millis = 60_000;

const INTERVALS: [Millis; 8] =
    [INTERVAL_MIN, 500, 1_000, 2_000, 5_000, 10_000, 30_000, INTERVAL_MAX];

/// The selectable time spans for charts.
const SPANS: [Millis; 3] = [2 * 60_000, 10 * 60_000, 30 * 60_000];

/// Maximum scroll offset of the help screen, in lines.
const HELP_SCROLL_MAX: u16 = 60;

/// Number of rows that Page Up and Page Down scroll by.
const PAGE: isize = 10;

/// A side effect that the caller must perform after an event has been handled.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    None,
    /// Change the sampling interval.
    Interval(Millis),
    /// Enable or disable mouse reporting in the terminal.
    Mouse(bool),
    /// Copy this text to the clipboard.
    Copy(String),
    /// Send a request to the cluster, tagged with this request ID.
    Ask(u64, Request),
    /// Run kvctl with this run ID and these arguments, replacing any running command.
    Run(u64, Vec<String>),
    /// Stop the running kvctl command.
    Stop,
    /// Look up completions for the last of these arguments.
    Complete(Vec<String>),
    Quit,
}

/// The kinds of commands that the user may run from the dashboard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rights {
    /// No commands are allowed, because a recording is being replayed.
    None,
    /// Only read-only commands are allowed.
    Read,
    /// All commands are allowed on the cluster whose ID starts with `cluster_id`. If the profile is
    /// protected, `protected` holds its name, which the user must type to confirm a change.
    Admin { cluster_id: String, protected: Option<String> },
}

/// The view that fills the screen.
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
    /// The detail view of the selected node.
    Node,
}

impl Screen {
    /// Returns the details that this screen needs in addition to cluster samples.
    fn wants(self) -> Wanted {
        let none = Wanted::default();
        match self {
            Self::Overview | Self::Nodes => Wanted { safety: true, ..none },
            Self::Keyspaces | Self::Requests => none,
            Self::Log => Wanted { events: true, ..none },
            Self::Ring => Wanted { layout: true, ops: true, safety: true, ..none },
            Self::Lag => Wanted { partitions: true, repair: true, ..none },
            Self::Moves => Wanted { ops: true, ..none },
            Self::Node => Wanted { partitions: true, safety: true, ..none },
        }
    }
}

/// The state of the connection to the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Link {
    /// No connection has been established yet.
    Connecting,
    Live,
    /// The connection to `endpoint` was lost.
    Lost {
        endpoint: String,
        why: String,
    },
}

/// A connection attempt in progress.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attempt {
    pub endpoint: String,
    pub position: usize,
    pub total: usize,
}

/// The dashboard's state, independent of any terminal.
#[derive(Clone, Debug)]
pub struct App {
    pub now: Millis,
    pub started_at: Millis,
    pub interval: Millis,
    pub link: Link,
    pub attempt: Option<Attempt>,
    /// The last endpoint that could not be reached, and the reason.
    pub failure: Option<(String, String)>,
    pub screen: Screen,
    /// The screen that Esc returns to from the node detail view.
    behind: Screen,
    pub selected: Option<Uid>,
    /// Scroll offset of the help screen, or `None` if it is closed.
    pub help: Option<u16>,
    /// Scroll offset of the transfer list in the moves view.
    pub moves_from: usize,
    /// Scroll offset of the log view.
    pub events_from: usize,
    /// The selected keyspace. The first keyspace is used if this is `None` or no longer exists.
    keyspace: Option<String>,
    /// Number of samples received.
    pub samples: usize,
    /// The filter that nodes and log entries must match to be shown.
    pub filter: Filter,
    /// Whether the user is editing the filter.
    filtering: bool,
    pub rights: Rights,
    /// The open admin dialog, if any.
    pub dialog: Option<Dialog>,
    /// Number of admin requests sent so far, used to assign request IDs.
    requests: u64,
    pub shell: Shell,
    /// The sort column chosen by the user. `None` selects the view's default order.
    pub sort: Option<Sort>,
    /// Whether the sort order is reversed.
    pub reversed: bool,
    /// Whether mouse reporting is enabled.
    pub mouse: bool,
    /// Index into [`SPANS`] of the current chart span.
    span: usize,
    /// The time range that charts are zoomed to. It overrides the span.
    range: Option<(Millis, Millis)>,
    /// The chart times at which a mouse drag started and where it is now.
    dragged: Option<(Millis, Millis)>,
    /// The latest notice shown in the footer, and the time it was posted.
    told: Option<(String, Millis)>,
    live: Option<Cluster>,
    past: Past,
    /// The frozen cluster state shown while paused, and the time it refers to.
    held: Option<(Cluster, Millis)>,
    /// Display order of the nodes.
    order: Vec<Uid>,
}

impl App {
    /// Creates a dashboard that is about to try `endpoints` in order.
    pub fn new(endpoints: &[String], interval: Millis, now: Millis) -> Self {
        let attempt = endpoints.first().map(|endpoint| Attempt {
            endpoint: endpoint.clone(),
            position: 1,
            total: endpoints.len(),
        });
        Self {
            now,
            started_at: now,
            interval: interval.clamp(INTERVAL_MIN, INTERVAL_MAX),
            link: Link::Connecting,
            attempt,
            failure: None,
            screen: Screen::Overview,
            behind: Screen::Nodes,
            selected: None,
            help: None,
            moves_from: 0,
            events_from: 0,
            keyspace: None,
            samples: 0,
            filter: Filter::default(),
            filtering: false,
            rights: Rights::Read,
            dialog: None,
            requests: 0,
            shell: Shell::default(),
            sort: None,
            reversed: false,
            mouse: true,
            span: 0,
            range: None,
            dragged: None,
            told: None,
            live: None,
            past: Past::default(),
            held: None,
            order: Vec::new(),
        }
    }

    /// Handles an event that occurred at `now`.
    pub fn update(&mut self, event: Event, now: Millis) -> Effect {
        let then = if let Event::Replayed(_, then) = &event { *then } else { now };
        self.now = self.now.max(then);
        match event {
            Event::Tick => Effect::None,
            Event::Key(action) | Event::Click(Target::Key(action)) => self.act(action),
            Event::Typed(edit) => self.edit(edit),
            Event::Click(Target::Place(place)) => self.click_in_dialog(place),
            Event::Click(target) => {
                self.click(target);
                Effect::None
            }
            Event::Dragged(moment) => {
                self.drag_to(moment);
                Effect::None
            }
            Event::Dropped => {
                self.drop_range();
                Effect::None
            }
            Event::Answer(number, answer) => {
                self.answered(number, answer);
                Effect::None
            }
            Event::Printed(run, lines) => {
                self.printed(run, lines);
                Effect::None
            }
            Event::Ended(run, how) => {
                self.ended(run, how);
                Effect::None
            }
            Event::Completed(words, candidates) => {
                self.completed(&words, candidates);
                Effect::None
            }
            Event::Feed(feed) | Event::Replayed(feed, _) => {
                self.feed(feed);
                Effect::None
            }
        }
    }

    /// Returns the displayed cluster state: the frozen state while paused, otherwise the latest.
    pub fn cluster(&self) -> Option<&Cluster> {
        self.held.as_ref().map(|(cluster, _)| cluster).or(self.live.as_ref())
    }

    /// Returns the time at which the display is frozen, or `None` if it is not paused.
    pub fn paused_since(&self) -> Option<Millis> {
        self.held.as_ref().map(|(_, since)| *since)
    }

    /// Returns the displayed time. It stops while paused, and at the last sample while the
    /// connection is lost.
    pub fn shown_now(&self) -> Millis {
        let last = self.live.as_ref().filter(|_| self.stale()).map(|cluster| cluster.received_at);
        self.paused_since().or(last).unwrap_or(self.now)
    }

    /// Returns whether the last sample is out of date because the connection was lost.
    pub fn stale(&self) -> bool {
        matches!(self.link, Link::Lost { .. })
    }

    /// Returns the age of the last sample.
    pub fn age(&self) -> Option<Millis> {
        self.live.as_ref().map(|cluster| self.now.saturating_sub(cluster.received_at))
    }

    /// Returns the selected node.
    pub fn node(&self) -> Option<&Node> {
        let selected = self.selected.as_ref()?;
        self.cluster()?.nodes.iter().find(|node| node.uid == *selected)
    }

    /// Switches to `screen`, closing the help and re-sorting the nodes.
    pub fn show(&mut self, screen: Screen) {
        self.help = None;
        self.screen = screen;
        self.sort_anew();
    }

    /// Returns the details that the current screen needs in addition to cluster samples. The layout
    /// is large, so it is requested only when the cluster reports a different layout ID.
    pub fn wants(&self) -> Wanted {
        let wanted = self.screen.wants();
        let layout = wanted.layout && self.ring_is_old();
        let keyspace = self.keyspace().filter(|_| self.screen == Screen::Keyspaces);
        Wanted { layout, keyspace: keyspace.map(str::to_owned), ..wanted }
    }

    /// Returns the details that all screens need, so that a recording can be replayed in any view.
    pub fn wants_all(&self) -> Wanted {
        Wanted {
            partitions: true,
            repair: true,
            layout: self.ring_is_old(),
            ops: true,
            safety: true,
            events: true,
            keyspace: self.keyspace().map(str::to_owned),
        }
    }

    fn ring_is_old(&self) -> bool {
        self.live.as_ref().is_none_or(Cluster::ring_is_old)
    }

    /// Returns the displayed nodes in display order.
    pub fn nodes(&self) -> Vec<&Node> {
        let Some(cluster) = self.cluster() else {
            return Vec::new();
        };
        let by_uid: BTreeMap<&Uid, &Node> =
            cluster.nodes.iter().map(|node| (&node.uid, node)).collect();
        self.order.iter().filter_map(|uid| by_uid.get(uid).copied()).collect()
    }

    /// Returns the index of the selected node in [`Self::nodes`].
    pub fn selected_row(&self) -> Option<usize> {
        let selected = self.selected.as_ref()?;
        self.nodes().iter().position(|node| node.uid == *selected)
    }

    /// Returns the name of the node at `endpoint`, or `endpoint` itself if the node is unknown.
    pub fn name_of<'a>(&'a self, endpoint: &'a str) -> &'a str {
        let nodes = self.live.iter().flat_map(|cluster| &cluster.nodes);
        nodes
            .filter(|node| node.seen.address == endpoint)
            .map(|node| node.seen.name.as_str())
            .next()
            .unwrap_or(endpoint)
    }

    /// Returns whether key presses are currently treated as text input.
    pub fn typing(&self) -> bool {
        let dialog = || self.dialog.as_ref().is_some_and(Dialog::is_typed);
        self.filtering || self.shell.line.is_some() || dialog()
    }

    fn act(&mut self, action: Action) -> Effect {
        if let Some(dialog) = self.dialog.take() {
            return self.in_dialog(dialog, action);
        }
        if let Some(output) = self.shell.output.take() {
            return self.in_output(output, action);
        }
        match action {
            Action::Quit => return Effect::Quit,
            Action::Help => self.help = if self.help.is_some() { None } else { Some(0) },
            Action::Release if self.help.is_some() => self.help = None,
            Action::Release if self.range.is_some() => self.range = None,
            Action::Release if self.screen == Screen::Node => self.show(self.behind),
            Action::Release if self.selected.is_none() => self.set_filter(""),
            Action::Release => self.select(None),
            Action::Down => self.step(1),
            Action::Up => self.step(-1),
            Action::First => self.step(isize::MIN),
            Action::Last => self.step(isize::MAX),
            Action::PageDown => self.step(PAGE),
            Action::PageUp => self.step(-PAGE),
            Action::NextProblem => self.next_problem(),
            Action::Filter if self.help.is_none() => {
                self.filtering = true;
                self.set_filter("");
            }
            Action::Filter => {}
            Action::Sort => self.sort_by_next(),
            Action::Reverse => self.sort_by(self.sort, !self.reversed),
            Action::Overview => self.show(Screen::Overview),
            Action::Ring => self.show(Screen::Ring),
            Action::Lag => self.show(Screen::Lag),
            Action::Nodes => self.show(Screen::Nodes),
            Action::Keyspaces => self.show(Screen::Keyspaces),
            Action::Requests => self.show(Screen::Requests),
            Action::Moves => self.show(Screen::Moves),
            Action::Log => self.show(Screen::Log),
            Action::Enter => self.open(),
            Action::Pause => self.pause(),
            Action::Back => self.travel_back(),
            Action::Forward => self.travel_forward(),
            Action::Span => self.widen(),
            Action::Copy => return self.copy(self.command()),
            Action::Admin => self.open_dialog(),
            Action::Command => self.open_shell(),
            Action::Left | Action::Right => {}
            Action::Mouse => {
                self.mouse = !self.mouse;
                return Effect::Mouse(self.mouse);
            }
            Action::Slower => return self.pace(INTERVALS.into_iter().find(|i| *i > self.interval)),
            Action::Faster => {
                return self.pace(INTERVALS.into_iter().rev().find(|i| *i < self.interval));
            }
        }
        Effect::None
    }

    fn edit(&mut self, edit: Edit) -> Effect {
        if self.shell.line.is_some() {
            return self.type_command(edit);
        }
        if let Some(dialog) = self.dialog.take() {
            return self.type_in_dialog(dialog, edit);
        }
        let mut text = self.filter.text().to_owned();
        match edit {
            Edit::Previous => self.step(-1),
            Edit::Next => self.step(1),
            edit => {
                edit.apply(&mut text);
                self.filtering &= !matches!(edit, Edit::Keep | Edit::Drop);
                self.set_filter(&text);
            }
        }
        Effect::None
    }

    fn click(&mut self, target: Target) {
        match target {
            Target::Key(_) | Target::Place(_) => {}
            Target::Node(uid) if self.selected.as_ref() == Some(&uid) => self.open(),
            Target::Node(uid) => self.select(Some(uid)),
            Target::Sort(sort) => {
                let again = self.sort == Some(sort);
                self.sort_by(Some(sort), again && !self.reversed);
            }
            Target::Moment(moment) => self.point_at(moment),
        }
    }

    /// Returns the log entries that match the filter, newest first.
    pub fn events(&self) -> Vec<&Entry> {
        let Some(cluster) = self.cluster() else { return Vec::new() };
        let holds = |entry: &&Entry| self.filter.holds(&entry.haystack(), |_| None);
        cluster.log.newest().filter(holds).collect()
    }

    fn pace(&mut self, interval: Option<Millis>) -> Effect {
        let Some(interval) = interval else {
            return Effect::None;
        };
        self.interval = interval;
        Effect::Interval(interval)
    }
}
