//! The events that drive the dashboard.

use crate::change::AdminResponse;
use crate::keymap::{self, Action, Edit};
use crate::state::{Millis, QuorumOptions, SortColumn, Uid};
use crossterm::event::KeyEvent;
use proto::v1::{
    ClusterView, EventsReply, LayoutView, OpsReply, PartitionsReply, RepairReply, SafetyReply,
};

/// An input to the dashboard's event loop.
#[derive(Clone, Debug)]
pub enum Event {
    /// A bound key was pressed.
    Key(Action),
    /// A key was pressed during text input.
    Typed(Edit),
    /// A clickable region was clicked.
    Click(ClickTarget),
    /// The mouse was dragged to this time in a chart.
    Dragged(Millis),
    /// The mouse button was released.
    MouseReleased,
    /// A timer fired or the terminal was resized.
    Tick,
    /// An update from the network.
    Feed(FeedEvent),
    /// An update from a recording, with the time at which it was recorded.
    Replayed(FeedEvent, Millis),
    /// The response to the admin request with this ID.
    AdminResponse(u64, AdminResponse),
    /// Output lines from the kvctl command with this run ID.
    CommandOutput(u64, Vec<String>),
    /// The kvctl command with this run ID exited with the described status.
    CommandExited(u64, String),
    /// The typed words, and the completion candidates for the last one.
    Completions(Vec<String>, Vec<String>),
}

impl Event {
    /// Translates a key press into an event, if the key is bound. While `typing`, editing keys take
    /// precedence over actions.
    pub fn from_key(key: KeyEvent, typing: bool) -> Option<Self> {
        let action = keymap::action(key).map(Self::Key);
        match keymap::edit(key).filter(|_| typing) {
            Some(edit) => Some(Self::Typed(edit)),
            None => action,
        }
    }
}

/// The effect of clicking a region of the screen.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClickTarget {
    /// Acts like a key press.
    Key(Action),
    /// Selects a node, or opens it if it is already selected.
    Node(Uid),
    /// Sorts by a column, or reverses the order if already sorted by it.
    Sort(SortColumn),
    /// Shows the cluster as of this time.
    Time(Millis),
    /// Focuses a dialog row or button, or activates it if it already has the focus.
    DialogItem(usize),
}

/// An update from the network task.
#[derive(Clone, Debug)]
pub enum FeedEvent {
    /// A connection to endpoint number `position` of `total` is being attempted.
    Trying { endpoint: String, position: usize, total: usize },
    /// A connection attempt failed.
    Failed { endpoint: String, reason: String },
    /// All endpoints failed. The feed retries after a delay.
    Exhausted,
    /// The cluster state as seen by the connected node.
    Sample(Box<ClusterView>),
    /// The replicas of each partition. Fetched only when a view needs them.
    Partitions(Box<PartitionsReply>),
    /// The anti-entropy status. Fetched only when a view needs it.
    Repair(Box<RepairReply>),
    /// The layout. Fetched only when a view needs it.
    Layout(Box<LayoutView>),
    /// Current and past operations. Fetched only when a view needs them.
    Ops(Box<OpsReply>),
    /// Whether each node is safe to stop. Fetched only when a view needs it.
    Safety(Box<SafetyReply>),
    /// The event logs of all nodes. Fetched only when a view needs them. The reply lists no nodes
    /// if the connected node does not support the request.
    Events(Box<EventsReply>),
    /// The effects of alternative quorum settings for a keyspace. Fetched only when a view needs
    /// them.
    QuorumOptions(QuorumOptions),
    /// The sample stream ended.
    Lost { endpoint: String, reason: String },
}
