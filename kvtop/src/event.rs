//! The events that drive the dashboard.

use crate::change::AdminResponse;
use crate::keymap::{self, Action, Edit};
use crate::state::{Millis, QuorumOptions, SortColumn, Uid};
use crossterm::event::KeyEvent;
use proto::v1::{
    ClusterView, EventsReply, GetHistoryRequest, HistoryReply, KeyspaceUsageReply, LayoutView,
    OpsReply, PartitionsReply, RepairReply, SafetyReply,
};

/// An input to the dashboard's event loop.
#[derive(Clone, Debug)]
pub enum Event {
    /// The user pressed a key that is bound to an action.
    Key(Action),
    /// A key was pressed during text input.
    Typed(Edit),
    /// A clickable region was clicked.
    Click(ClickTarget),
    /// The mouse was dragged within a chart. Contains the timestamp under the pointer.
    Dragged(Millis),
    /// The mouse button was released.
    MouseReleased,
    /// A timer fired or the terminal was resized.
    Tick,
    /// An update from the network task that monitors the cluster.
    Feed(FeedEvent),
    /// An update replayed from a recording, with its original timestamp.
    Replayed(FeedEvent, Millis),
    /// The replay has no more updates.
    ReplayEnded(ReplayEnd),
    /// The response to an admin request. The first field is the request ID.
    AdminResponse(u64, AdminResponse),
    /// Output lines from a kvctl command. The first field identifies the kvctl invocation.
    CommandOutput(u64, Vec<String>),
    /// A kvctl command exited. The fields are the ID of the invocation and a description of its
    /// exit status.
    CommandExited(u64, String),
    /// The result of a tab completion. The fields are the typed words and the candidates for the
    /// last word.
    Completions(Vec<String>, Vec<String>),
}

impl Event {
    /// Translates a key press into an event, or returns `None` if the key is not bound. If `typing`
    /// is true, text editing keys take precedence over action bindings.
    pub fn from_key(key: KeyEvent, typing: bool) -> Option<Self> {
        // Shift-Tab edits nothing, but must not change the view behind a prompt.
        let action =
            keymap::action_for_key(key).filter(|action| !typing || *action != Action::PreviousView);
        let action = action.map(Self::Key);
        match keymap::edit_for_key(key).filter(|_| typing) {
            Some(edit) => Some(Self::Typed(edit)),
            None => action,
        }
    }
}

/// The effect of clicking a region of the screen.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClickTarget {
    /// Performs the given action, as if its key had been pressed.
    Key(Action),
    /// Selects a node, or opens its detail view if it is already selected.
    Node(Uid),
    /// Restricts the views to a zone, or to a region if `zone` is empty.
    Group { region: String, zone: String },
    /// Sorts by the given column, or reverses the order if the table is already sorted by that
    /// column.
    Sort(SortColumn),
    /// Shows the cluster state as of the given timestamp.
    Time(Millis),
    /// Focuses a dialog row or button, or activates it if it already has the focus.
    DialogItem(usize),
}

/// An update from the network task.
#[derive(Clone, Debug)]
pub enum FeedEvent {
    /// A connection attempt has started. `position` is the one-based index of the endpoint, and
    /// `total` is the number of endpoints to try.
    Trying { endpoint: String, position: usize, total: usize },
    /// A connection attempt failed.
    Failed { endpoint: String, reason: String },
    /// Connection attempts to all endpoints have failed. The network task retries after a delay.
    Exhausted,
    /// The cluster state as seen by the connected node.
    Sample(Box<ClusterView>),
    /// The replica status of every partition. It is fetched only while a view needs it.
    Partitions(Box<PartitionsReply>),
    /// The anti-entropy status of every node. It is fetched only while a view needs it.
    Repair(Box<RepairReply>),
    /// The size and request rates of each keyspace. They are fetched only while a view needs them.
    Usage(Box<KeyspaceUsageReply>),
    /// The sources of load. They are fetched only while a view needs them.
    Traffic(Box<proto::v1::TrafficReply>),
    /// A node is reachable, but rejected the credentials for the given reason.
    Denied(String),
    /// The cluster layout. It is fetched only while a view needs it.
    Layout(Box<LayoutView>),
    /// The list of running and finished operations. It is fetched only while a view needs it.
    Ops(Box<OpsReply>),
    /// A report of whether each node can be stopped safely. It is fetched only while a view needs
    /// it.
    Safety(Box<SafetyReply>),
    /// The event logs of all nodes, which are fetched only while a view needs them. The reply can be
    /// empty in a recording of an old release.
    Events(Box<EventsReply>),
    /// The availability of a keyspace under its current and alternative quorum settings. It is
    /// fetched only while a view needs it.
    QuorumOptions(QuorumOptions),
    /// A part of the history that the nodes recorded.
    History(Box<HistoryUpdate>),
    /// The stream of cluster samples from `endpoint` ended.
    Lost { endpoint: String, reason: String },
}

/// The response to a request for the nodes' history. It is a protobuf message so that it can be recorded.
#[derive(Clone, prost::Message)]
pub struct HistoryUpdate {
    #[prost(message, optional, tag = "1")]
    pub request: Option<GetHistoryRequest>,
    /// `None` if the request failed.
    #[prost(message, optional, tag = "2")]
    pub reply: Option<HistoryReply>,
    /// The events before a requested snapshot, or the layout changes during the requested incidents.
    #[prost(message, optional, tag = "3")]
    pub events: Option<EventsReply>,
    #[prost(string, tag = "4")]
    pub error: String,
    /// Whether the request failed because the node's release has no history.
    #[prost(bool, tag = "5")]
    pub is_unsupported: bool,
}

/// The reason why a replay ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplayEnd {
    /// Every record was replayed.
    Complete,
    /// A record is corrupt or cannot be read, so the later records were not replayed.
    UnreadableRecord,
}
