//! The admin actions available for the current selection.

use super::{App, Screen};
use crate::change::{AdminAction, Form};
use crate::state::{Cluster, Node, alternatives, mode_word};
use proto::v1::change::Change as ChangeKind;
use proto::v1::{
    KeyspaceView, NodeState, OpState, QuorumMeaning, Rebalance, RemoveNode, SetKeyspace,
};
use std::collections::BTreeSet;

/// An entry in the admin menu.
#[derive(Clone, Debug, PartialEq)]
pub struct Choice {
    pub words: String,
    pub then: Then,
}

/// The step that follows when a menu entry is chosen.
#[derive(Clone, Debug, PartialEq)]
pub enum Then {
    Do(AdminAction),
    Ask(Form),
}

impl App {
    /// Returns a title for the selection and the actions available for it. Always uses the live
    /// cluster state, even while an earlier time is displayed.
    pub(super) fn choices(&self) -> Option<(String, Vec<Choice>)> {
        let cluster = self.live.as_ref()?;
        let selected = cluster.nodes.iter().find(|node| Some(&node.uid) == self.selected.as_ref());
        Some(match (self.screen, selected) {
            (Screen::Keyspaces, _) => {
                let view = cluster.view.keyspaces.get(self.keyspace_row())?;
                (format!("keyspace {}", name_of(view)), of_keyspace(view))
            }
            (Screen::Moves, _) => ("operations".into(), of_operations(self, cluster)),
            (_, Some(node)) => (format!("node {}", node.seen.name), of_node(node)),
            (_, None) => (format!("cluster {}", cluster.view.name), of_cluster(cluster)),
        })
    }
}

fn of_cluster(cluster: &Cluster) -> Vec<Choice> {
    let zones: BTreeSet<&String> = cluster.nodes.iter().map(|node| &node.seen.zone).collect();
    let zones = zones.into_iter().filter(|zone| !zone.is_empty()).cloned().collect();
    vec![asked("add a node", Form::Add { zones }), rebalance()]
}

fn of_node(node: &Node) -> Vec<Choice> {
    let name = || node.seen.name.clone();
    let remove = |dead| AdminAction::Change(ChangeKind::Remove(RemoveNode { node: name(), dead }));
    let mut choices = Vec::new();
    if node.state() == NodeState::Up {
        let draining = node.seen.draining;
        choices.push(match draining {
            true => {
                done("undrain: accept client requests again", AdminAction::Serving { node: name(), on: true })
            }
            false => done(
                "drain: stop accepting client requests before shutdown",
                AdminAction::Serving { node: name(), on: false },
            ),
        });
        choices.push(done(
            "repair: run anti-entropy now",
            AdminAction::Repair { node: name() },
        ));
        choices.push(asked("change weight", Form::Weight { node: name() }));
        choices
            .push(asked("replace with a new node", Form::Replace { node: name(), dead: false }));
        choices.push(done("remove after transferring its data", remove(false)));
    } else {
        choices.push(asked(
            "replace with a new node (permanently dead)",
            Form::Replace { node: name(), dead: true },
        ));
        choices.push(done("remove (permanently dead)", remove(true)));
    }
    choices
}

/// Returns the alternative R, W and mode settings that the keyspaces view compares, followed by
/// deletion of the keyspace.
fn of_keyspace(view: &KeyspaceView) -> Vec<Choice> {
    let settings = view.keyspace.clone().unwrap_or_default();
    let now = QuorumMeaning {
        n: settings.n,
        r: settings.r,
        w: settings.w,
        mode: settings.mode,
        ..Default::default()
    };
    let change = |(r, w, mode)| {
        let words = format!("R {r}, W {w}, {}", mode_word(mode));
        let set = SetKeyspace {
            name: settings.name.clone(),
            r: Some(r),
            w: Some(w),
            mode: Some(mode.into()),
            ..Default::default()
        };
        done(&words, AdminAction::Change(ChangeKind::SetKeyspace(set)))
    };
    let mut choices: Vec<Choice> = alternatives(&now).into_iter().map(change).collect();
    let delete = AdminAction::Change(ChangeKind::DropKeyspace(settings.name.clone()));
    choices.push(done("delete the keyspace and all its data", delete));
    choices
}

fn of_operations(app: &App, cluster: &Cluster) -> Vec<Choice> {
    let mut choices = Vec::new();
    for op in &cluster.view.ops {
        let id = || op.id.clone();
        choices.push(match op.paused {
            true => {
                done(&format!("resume {}", op.id), AdminAction::Moving { op: id(), on: true })
            }
            false => done(&format!("pause {}", op.id), AdminAction::Moving { op: id(), on: false }),
        });
        let cancel = AdminAction::Change(ChangeKind::Cancel(id()));
        choices.push(done(&format!("cancel {} and roll it back", op.id), cancel));
    }
    if choices.is_empty() {
        let ended = cluster.moves(app.now).into_iter().flat_map(|moves| &moves.reply.ops);
        if let Some(op) = ended.into_iter().find(|op| op.state() == OpState::Done) {
            let words = format!("undo {}: {}", op.id, op.lines.join(", "));
            choices.push(done(&words, AdminAction::Change(ChangeKind::Undo(op.id.clone()))));
        }
        choices.push(rebalance());
    }
    choices
}

fn rebalance() -> Choice {
    done(
        "rebalance so that every node has its fair share",
        AdminAction::Change(ChangeKind::Rebalance(Rebalance {})),
    )
}

fn done(words: &str, action: AdminAction) -> Choice {
    Choice { words: words.to_owned(), then: Then::Do(action) }
}

fn asked(words: &str, form: Form) -> Choice {
    Choice { words: words.to_owned(), then: Then::Ask(form) }
}

fn name_of(view: &KeyspaceView) -> &str {
    view.keyspace.as_ref().map_or("", |keyspace| &keyspace.name)
}
