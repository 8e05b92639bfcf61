//! Builds the kvctl command that is equivalent to the current view, and manages the notices shown
//! in the footer.

use super::{App, Effect, Screen};
use crate::state::Millis;
use proto::shell::quoted;

/// The time for which a notice is displayed in the footer, in milliseconds.
const NOTICE_DURATION: Millis = 8_000;

impl App {
    /// Copies a command to the clipboard. The command is also shown in the footer, because not
    /// every terminal allows programs to set the clipboard.
    pub(super) fn copy_command(&mut self, command: String) -> Effect {
        self.show_notice(format!("copied: {command}"));
        Effect::Copy(command)
    }

    /// Shows a temporary notice in the footer.
    pub(super) fn show_notice(&mut self, text: String) {
        self.notice = Some((text, self.now));
    }

    /// Returns the current notice, unless it has expired.
    pub fn notice(&self) -> Option<&str> {
        let (text, at) = self.notice.as_ref()?;
        (self.now.saturating_sub(*at) < NOTICE_DURATION).then_some(text)
    }

    /// Returns the kvctl command that prints the same information as the current screen.
    pub fn equivalent_command(&self) -> String {
        let node = self.selected_node().map(|node| quoted(&node.view.name));
        let op = self.cluster().and_then(|cluster| cluster.view.ops.first());
        match (self.screen, node, op) {
            (Screen::Ring, Some(node), _) => format!("kvctl ring show --node {node}"),
            (Screen::Ring, None, _) => "kvctl ring show --by node".into(),
            (Screen::Traffic, _, _) => "kvctl clients".into(),
            (Screen::Regions, _, _) => "kvctl regions list".into(),
            (Screen::Lag, _, _) => "kvctl ring show --lagging".into(),
            (Screen::Keyspaces, _, _) => match self.selected_keyspace() {
                Some(name) => format!("kvctl quorum show -k {}", quoted(name)),
                None => "kvctl keyspaces list".into(),
            },
            (Screen::Moves, _, Some(op)) => format!("kvctl ops show {}", quoted(&op.id)),
            (Screen::Moves, _, None) => "kvctl ops list".into(),
            (_, Some(node), _) => format!("kvctl nodes show {node}"),
            (Screen::Nodes, None, _) => "kvctl nodes list".into(),
            (_, None, _) => "kvctl status".into(),
        }
    }
}
