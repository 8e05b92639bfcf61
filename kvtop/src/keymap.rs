//! The key binding table. The help screen is generated from this table, so it always matches the
//! actual bindings.

use crossterm::event::{KeyCode, KeyEvent, KeyEventKind, KeyModifiers};

/// An action that can be bound to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Down,
    Up,
    First,
    Last,
    Enter,
    Escape,
    NextView,
    PreviousView,
    Overview,
    Ring,
    Lag,
    Nodes,
    Keyspaces,
    Requests,
    Moves,
    Log,
    Regions,
    Traffic,
    PageDown,
    PageUp,
    NextProblem,
    Filter,
    Sort,
    Reverse,
    Pause,
    Back,
    Forward,
    CycleSpan,
    ZoomIn,
    PreviousMark,
    NextMark,
    Slower,
    Faster,
    Copy,
    Admin,
    Command,
    Left,
    Right,
    ToggleMouse,
    Redraw,
    Suspend,
    Help,
    Quit,
    Page(PageAction),
}

/// An action that selects a region, a zone or a page of nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PageAction {
    Next,
    Previous,
    NextZone,
    PreviousZone,
    ToggleUnhealthy,
    Reset,
}

impl PageAction {
    /// Returns whether the action applies only to a sparse cluster.
    pub fn needs_sparse_cluster(self) -> bool {
        matches!(self, Self::Next | Self::Previous | Self::ToggleUnhealthy)
    }
}

/// An editing operation on a text input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Edit {
    Insert(char),
    /// Deletes the last character.
    Erase,
    /// Deletes the last word.
    EraseWord,
    /// Deletes all text.
    Clear,
    /// Ends editing and keeps the text.
    Submit,
    /// Ends editing and discards the text.
    Cancel,
    /// Moves to the previous history entry or row.
    Previous,
    Next,
    /// Completes the last word to the longest common prefix of the candidates.
    Complete,
}

impl Edit {
    /// Applies the edit to `text`. Navigation and submit operations do not modify the text.
    pub fn apply(self, text: &mut String) {
        match self {
            Self::Insert(c) => text.push(c),
            Self::Erase => {
                text.pop();
            }
            Self::EraseWord => {
                let kept = text.trim_end().rfind(' ').map_or(0, |space| space + 1);
                text.truncate(kept);
            }
            Self::Clear | Self::Cancel => text.clear(),
            Self::Submit | Self::Previous | Self::Next | Self::Complete => {}
        }
    }
}

/// A key binding and its line in the help screen.
#[derive(Debug)]
pub struct Binding {
    pub action: Action,
    /// The names of the bound keys, as shown on the help screen.
    pub keys: &'static str,
    pub description: &'static str,
    /// The short hint for the footer, or an empty string if the binding has none.
    pub hint: &'static str,
    codes: &'static [KeyCode],
}

/// The table of key bindings. [`action_for_key`] handles the combinations with Ctrl separately.
pub const BINDINGS: [Binding; 43] = [
    Binding {
        action: Action::Down,
        keys: "↓ j",
        description: "select the next node, or scroll down",
        hint: "↑↓ select",
        codes: &[KeyCode::Char('j'), KeyCode::Down],
    },
    Binding {
        action: Action::Up,
        keys: "↑ k",
        description: "select the previous node, or scroll up",
        hint: "",
        codes: &[KeyCode::Char('k'), KeyCode::Up],
    },
    Binding {
        action: Action::First,
        keys: "Home g",
        description: "select the first node",
        hint: "",
        codes: &[KeyCode::Char('g'), KeyCode::Home],
    },
    Binding {
        action: Action::Last,
        keys: "End G",
        description: "select the last node",
        hint: "",
        codes: &[KeyCode::Char('G'), KeyCode::End],
    },
    Binding {
        action: Action::PageDown,
        keys: "PgDn",
        description: "move down ten rows",
        hint: "",
        codes: &[KeyCode::PageDown],
    },
    Binding {
        action: Action::PageUp,
        keys: "PgUp",
        description: "move up ten rows",
        hint: "",
        codes: &[KeyCode::PageUp],
    },
    Binding {
        action: Action::NextProblem,
        keys: "n",
        description: "select the next node that has a problem",
        hint: "",
        codes: &[KeyCode::Char('n')],
    },
    Binding {
        action: Action::Enter,
        keys: "Enter",
        description: "open the selected region, zone or node",
        hint: "Enter open",
        codes: &[KeyCode::Enter],
    },
    Binding {
        action: Action::Escape,
        keys: "Esc",
        description: "close help or details; otherwise clear the selection and re-sort",
        hint: "",
        codes: &[KeyCode::Esc],
    },
    Binding {
        action: Action::Filter,
        keys: "/",
        description: "filter, e.g. n7  zone:a  state!=up  lag>10s  disk>70",
        hint: "/ filter",
        codes: &[KeyCode::Char('/')],
    },
    Binding {
        action: Action::Sort,
        keys: "s",
        description: "sort by the next column (or click a column header)",
        hint: "s sort",
        codes: &[KeyCode::Char('s')],
    },
    Binding {
        action: Action::Reverse,
        keys: "S",
        description: "reverse the sort order",
        hint: "",
        codes: &[KeyCode::Char('S')],
    },
    Binding {
        action: Action::NextView,
        keys: "Tab",
        description: "show the next view",
        hint: "Tab view",
        codes: &[KeyCode::Tab],
    },
    Binding {
        action: Action::PreviousView,
        keys: "Shift-Tab",
        description: "show the previous view",
        hint: "",
        codes: &[KeyCode::BackTab],
    },
    Binding {
        action: Action::Overview,
        keys: "1",
        description: "overview: ring ownership, replica lag and node health",
        hint: "1 overview",
        codes: &[KeyCode::Char('1')],
    },
    Binding {
        action: Action::Ring,
        keys: "2",
        description: "ring: shares, token order and partitions",
        hint: "2 ring",
        codes: &[KeyCode::Char('2')],
    },
    Binding {
        action: Action::Lag,
        keys: "3",
        description: "lag: missing writes per replica and catch-up progress",
        hint: "3 lag",
        codes: &[KeyCode::Char('3')],
    },
    Binding {
        action: Action::Nodes,
        keys: "4",
        description: "nodes: node list and node details",
        hint: "4 nodes",
        codes: &[KeyCode::Char('4')],
    },
    Binding {
        action: Action::Keyspaces,
        keys: "5",
        description: "keyspaces: availability with current and alternative quorums",
        hint: "5 keyspaces",
        codes: &[KeyCode::Char('5')],
    },
    Binding {
        action: Action::Requests,
        keys: "6",
        description: "requests: rates, latencies and failures by node",
        hint: "6 requests",
        codes: &[KeyCode::Char('6')],
    },
    Binding {
        action: Action::Moves,
        keys: "7",
        description: "moves: progress of operations and stuck transfers",
        hint: "7 moves",
        codes: &[KeyCode::Char('7')],
    },
    Binding {
        action: Action::Log,
        keys: "8",
        description: "log: cluster events",
        hint: "8 log",
        codes: &[KeyCode::Char('8')],
    },
    Binding {
        action: Action::Regions,
        keys: "9",
        description: "regions: round trips, lag, backlog and throughput between regions",
        hint: "9 regions",
        codes: &[KeyCode::Char('9')],
    },
    Binding {
        action: Action::Traffic,
        keys: "t",
        description: "traffic: top clients, hot keys, large values and slow requests",
        hint: "t traffic",
        codes: &[KeyCode::Char('t')],
    },
    Binding {
        action: Action::Pause,
        keys: "Space",
        description: "pause or resume updates",
        hint: "Space pause",
        codes: &[KeyCode::Char(' ')],
    },
    Binding {
        action: Action::Back,
        keys: "[",
        description: "go back in time (or click or drag in a chart)",
        hint: "[] time",
        codes: &[KeyCode::Char('[')],
    },
    Binding {
        action: Action::Forward,
        keys: "]",
        description: "go forward in time, up to the present",
        hint: "",
        codes: &[KeyCode::Char(']')],
    },
    Binding {
        action: Action::PreviousMark,
        keys: "{",
        description: "go to the previous incident (━) or operation (◆)",
        hint: "{} incidents",
        codes: &[KeyCode::Char('{')],
    },
    Binding {
        action: Action::NextMark,
        keys: "}",
        description: "go to the next incident or operation, or to the present",
        hint: "",
        codes: &[KeyCode::Char('}')],
    },
    Binding {
        action: Action::CycleSpan,
        keys: "z",
        description: "zoom the charts out, from 2 minutes to a week, or reset the zoom",
        hint: "",
        codes: &[KeyCode::Char('z')],
    },
    Binding {
        action: Action::ZoomIn,
        keys: "Z",
        description: "zoom the charts in",
        hint: "",
        codes: &[KeyCode::Char('Z')],
    },
    Binding {
        action: Action::Slower,
        keys: "+",
        description: "increase the sampling interval, up to 60 s",
        hint: "+/- interval",
        codes: &[KeyCode::Char('+'), KeyCode::Char('=')],
    },
    Binding {
        action: Action::Faster,
        keys: "-",
        description: "decrease the sampling interval, down to 0.25 s",
        hint: "",
        codes: &[KeyCode::Char('-')],
    },
    Binding {
        action: Action::Copy,
        keys: "y",
        description: "copy a kvctl command that prints the same information",
        hint: "y copy",
        codes: &[KeyCode::Char('y')],
    },
    Binding {
        action: Action::Admin,
        keys: "a",
        description: "open the admin menu for the selection (requires --admin)",
        hint: "a admin",
        codes: &[KeyCode::Char('a')],
    },
    Binding {
        action: Action::Command,
        keys: ":",
        description: "run a kvctl command; Tab completes, ↑ recalls history",
        hint: ": command",
        codes: &[KeyCode::Char(':')],
    },
    Binding {
        action: Action::Left,
        keys: "←",
        description: "previous keyspace (ring) or button, or scroll output left",
        hint: "",
        codes: &[KeyCode::Left],
    },
    Binding {
        action: Action::Right,
        keys: "→",
        description: "next keyspace (ring) or button, or scroll output right",
        hint: "",
        codes: &[KeyCode::Right],
    },
    Binding {
        action: Action::ToggleMouse,
        keys: "m",
        description: "toggle mouse capture; turn it off to select text",
        hint: "",
        codes: &[KeyCode::Char('m')],
    },
    Binding {
        action: Action::Redraw,
        keys: "Ctrl-L",
        description: "redraw the screen",
        hint: "",
        codes: &[],
    },
    Binding {
        action: Action::Suspend,
        keys: "Ctrl-Z",
        description: "suspend kvtop; the shell command fg resumes it",
        hint: "",
        codes: &[],
    },
    Binding {
        action: Action::Help,
        keys: "?",
        description: "show or close this help",
        hint: "? help",
        codes: &[KeyCode::Char('?'), KeyCode::F(1)],
    },
    Binding {
        action: Action::Quit,
        keys: "q :q",
        description: "quit (also Ctrl-C)",
        hint: "q quit",
        codes: &[KeyCode::Char('q')],
    },
];

/// The key bindings that select a subset of the nodes.
pub const PAGE_BINDINGS: [Binding; 6] = [
    Binding {
        action: Action::Page(PageAction::Next),
        keys: ">",
        description: "show the next page of nodes",
        hint: "",
        codes: &[KeyCode::Char('>')],
    },
    Binding {
        action: Action::Page(PageAction::Previous),
        keys: "<",
        description: "show the previous page of nodes",
        hint: "",
        codes: &[KeyCode::Char('<')],
    },
    Binding {
        action: Action::Page(PageAction::NextZone),
        keys: "o",
        description: "restrict the views to the next region or zone",
        hint: "",
        codes: &[KeyCode::Char('o')],
    },
    Binding {
        action: Action::Page(PageAction::PreviousZone),
        keys: "O",
        description: "restrict the views to the previous region or zone",
        hint: "",
        codes: &[KeyCode::Char('O')],
    },
    Binding {
        action: Action::Page(PageAction::ToggleUnhealthy),
        keys: "u",
        description: "show only unhealthy nodes, or all nodes",
        hint: "",
        codes: &[KeyCode::Char('u')],
    },
    Binding {
        action: Action::Page(PageAction::Reset),
        keys: "0",
        description: "show all regions and zones again",
        hint: "",
        codes: &[KeyCode::Char('0')],
    },
];

/// Returns the action bound to `key`, if any.
pub fn action_for_key(key: KeyEvent) -> Option<Action> {
    if key.kind == KeyEventKind::Release {
        return None;
    }
    if key.modifiers.contains(KeyModifiers::CONTROL) {
        return match key.code {
            KeyCode::Char('c') => Some(Action::Quit),
            KeyCode::Char('l') => Some(Action::Redraw),
            KeyCode::Char('z') => Some(Action::Suspend),
            _ => None,
        };
    }
    let mut bindings = BINDINGS.iter().chain(&PAGE_BINDINGS);
    bindings.find(|binding| binding.codes.contains(&key.code)).map(|binding| binding.action)
}

/// Returns the editing operation that `key` performs during text input, if any.
pub fn edit_for_key(key: KeyEvent) -> Option<Edit> {
    if key.kind == KeyEventKind::Release {
        return None;
    }
    let control = key.modifiers.contains(KeyModifiers::CONTROL);
    match key.code {
        KeyCode::Char('u') if control => Some(Edit::Clear),
        KeyCode::Char('w') if control => Some(Edit::EraseWord),
        KeyCode::Char(c) if !control && !c.is_control() => Some(Edit::Insert(c)),
        KeyCode::Backspace => Some(Edit::Erase),
        KeyCode::Enter => Some(Edit::Submit),
        KeyCode::Esc => Some(Edit::Cancel),
        KeyCode::Up => Some(Edit::Previous),
        KeyCode::Down => Some(Edit::Next),
        KeyCode::Tab => Some(Edit::Complete),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_key_is_bound_to_one_action() {
        for binding in BINDINGS.iter().chain(&PAGE_BINDINGS) {
            for code in binding.codes {
                let key = KeyEvent::new(*code, KeyModifiers::NONE);
                assert_eq!(action_for_key(key), Some(binding.action), "{code:?}");
            }
        }
    }

    #[test]
    fn control_keys_do_not_trigger_the_actions_of_plain_keys() {
        let control = |c| KeyEvent::new(KeyCode::Char(c), KeyModifiers::CONTROL);
        assert_eq!(action_for_key(control('c')), Some(Action::Quit));
        assert_eq!(action_for_key(control('z')), Some(Action::Suspend));
        assert_eq!(action_for_key(control('j')), None);
    }
}
