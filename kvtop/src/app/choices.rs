//! The admin actions available for the current selection.

use super::{App, Screen};
use crate::change::{AdminAction, Form};
use crate::state::{Cluster, Node, alternatives, mode_name};
use proto::v1::change::Change as ChangeKind;
use proto::v1::{
    KeyspaceView, NodeState, OpState, QuorumMeaning, Rebalance, RemoveNode, SetKeyspace,
};
use std::collections::BTreeSet;

/// An entry in the admin menu.
#[derive(Clone, Debug, PartialEq)]
pub struct Choice {
    pub label: String,
    pub next: NextStep,
}

/// The step that follows when a menu entry is chosen.
#[derive(Clone, Debug, PartialEq)]
pub enum NextStep {
    Perform(AdminAction),
    Prompt(Form),
}

impl App {
    /// Returns the title and the entries of the admin menu for the current selection. The menu is
    /// always built from the live cluster state, even while the dashboard displays an earlier time.
    pub(super) fn choices(&self) -> Option<(String, Vec<Choice>)> {
        let cluster = self.live.as_ref()?;
        let selected = cluster.nodes.iter().find(|node| Some(&node.uid) == self.selected.as_ref());
        Some(match (self.screen, selected) {
            (Screen::Keyspaces, _) => {
                let view = cluster.view.keyspaces.get(self.keyspace_row())?;
                (format!("keyspace {}", keyspace_name(view)), keyspace_choices(view))
            }
            (Screen::Moves, _) => ("operations".into(), operation_choices(self, cluster)),
            (_, Some(node)) => (format!("node {}", node.view.name), node_choices(node)),
            (_, None) => (format!("cluster {}", cluster.view.name), cluster_choices(cluster)),
        })
    }
}

fn cluster_choices(cluster: &Cluster) -> Vec<Choice> {
    let zones: BTreeSet<&String> = cluster.nodes.iter().map(|node| &node.view.zone).collect();
    let zones = zones.into_iter().filter(|zone| !zone.is_empty()).cloned().collect();
    vec![form_choice("add a node", Form::Add { zones }), rebalance_choice()]
}

fn node_choices(node: &Node) -> Vec<Choice> {
    let name = || node.view.name.clone();
    let remove = |dead| AdminAction::Change(ChangeKind::Remove(RemoveNode { node: name(), dead }));
    let mut choices = Vec::new();
    if node.state() == NodeState::Up {
        let draining = node.view.draining;
        choices.push(match draining {
            true => action_choice(
                "undrain: accept client requests again",
                AdminAction::SetServing { node: name(), on: true },
            ),
            false => action_choice(
                "drain: stop accepting client requests before shutdown",
                AdminAction::SetServing { node: name(), on: false },
            ),
        });
        choices.push(action_choice(
            "repair: run anti-entropy now",
            AdminAction::Repair { node: name() },
        ));
        choices.push(form_choice("change weight", Form::Weight { node: name() }));
        choices.push(form_choice(
            "replace with a new node",
            Form::Replace { node: name(), dead: false },
        ));
        choices.push(action_choice("remove after transferring its data", remove(false)));
    } else {
        choices.push(form_choice(
            "replace with a new node (permanently dead)",
            Form::Replace { node: name(), dead: true },
        ));
        choices.push(action_choice("remove (permanently dead)", remove(true)));
    }
    choices
}

/// Builds the admin menu for a keyspace. It has one entry for each alternative quorum setting shown
/// in the keyspaces view, and a final entry that deletes the keyspace.
fn keyspace_choices(view: &KeyspaceView) -> Vec<Choice> {
    let settings = view.keyspace.clone().unwrap_or_default();
    let now = QuorumMeaning {
        n: settings.n,
        r: settings.r,
        w: settings.w,
        mode: settings.mode,
        ..Default::default()
    };
    let change = |(r, w, mode)| {
        let label = format!("R {r}, W {w}, {}", mode_name(mode));
        let set = SetKeyspace {
            name: settings.name.clone(),
            r: Some(r),
            w: Some(w),
            mode: Some(mode.into()),
            ..Default::default()
        };
        action_choice(&label, AdminAction::Change(ChangeKind::SetKeyspace(set)))
    };
    let mut choices: Vec<Choice> = alternatives(&now).into_iter().map(change).collect();
    let delete = AdminAction::Change(ChangeKind::DropKeyspace(settings.name.clone()));
    choices.push(action_choice("delete the keyspace and all its data", delete));
    choices
}

fn operation_choices(app: &App, cluster: &Cluster) -> Vec<Choice> {
    let mut choices = Vec::new();
    for op in &cluster.view.ops {
        let id = || op.id.clone();
        choices.push(match op.paused {
            true => action_choice(
                &format!("resume {}", op.id),
                AdminAction::SetTransferring { op: id(), on: true },
            ),
            false => action_choice(
                &format!("pause {}", op.id),
                AdminAction::SetTransferring { op: id(), on: false },
            ),
        });
        let cancel = AdminAction::Change(ChangeKind::Cancel(id()));
        choices.push(action_choice(&format!("cancel {} and roll it back", op.id), cancel));
    }
    if choices.is_empty() {
        let ended = cluster.operations(app.now).into_iter().flat_map(|moves| &moves.reply.ops);
        if let Some(op) = ended.into_iter().find(|op| op.state() == OpState::Done) {
            let label = format!("undo {}: {}", op.id, op.lines.join(", "));
            choices
                .push(action_choice(&label, AdminAction::Change(ChangeKind::Undo(op.id.clone()))));
        }
        choices.push(rebalance_choice());
    }
    choices
}

fn rebalance_choice() -> Choice {
    action_choice(
        "rebalance so that every node has its fair share",
        AdminAction::Change(ChangeKind::Rebalance(Rebalance {})),
    )
}

fn action_choice(label: &str, action: AdminAction) -> Choice {
    Choice { label: label.to_owned(), next: NextStep::Perform(action) }
}

fn form_choice(label: &str, form: Form) -> Choice {
    Choice { label: label.to_owned(), next: NextStep::Prompt(form) }
}

fn keyspace_name(view: &KeyspaceView) -> &str {
    view.keyspace.as_ref().map_or("", |keyspace| &keyspace.name)
}
