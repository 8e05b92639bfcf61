//! The admin actions available for the current selection.

use super::{App, Screen};
use crate::change::{AdminAction, Form};
use crate::state::{Cluster, Node, alternative_quorum_settings, mode_name};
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

/// The next step of the admin dialog after the user chooses a menu entry.
#[derive(Clone, Debug, PartialEq)]
pub enum NextStep {
    Perform(AdminAction),
    Prompt(Form),
}

impl App {
    /// Returns the title and the entries of the admin menu for the current selection. The menu is
    /// always built from the live cluster state, even while the dashboard displays an earlier time.
    pub(super) fn build_admin_menu(&self) -> Option<(String, Vec<Choice>)> {
        let cluster = self.live.as_ref()?;
        let selected = cluster.nodes.iter().find(|node| Some(&node.uid) == self.selected.as_ref());
        Some(match (self.screen, selected) {
            (Screen::Keyspaces, _) => {
                let view = cluster.view.keyspaces.get(self.selected_keyspace_row())?;
                (format!("keyspace {}", keyspace_name(view)), build_keyspace_menu(view))
            }
            (Screen::Moves, _) => ("operations".into(), build_operation_menu(self, cluster)),
            (_, Some(node)) => (format!("node {}", node.view.name), build_node_menu(node)),
            (_, None) => (format!("cluster {}", cluster.view.name), build_cluster_menu(cluster)),
        })
    }
}

fn build_cluster_menu(cluster: &Cluster) -> Vec<Choice> {
    let mut zones: BTreeSet<&String> = cluster.nodes.iter().map(|node| &node.view.zone).collect();
    zones.extend(cluster.view.zones.iter().map(|it| &it.zone));
    let zones = zones.into_iter().filter(|zone| !zone.is_empty()).cloned().collect();
    vec![make_form_choice("add a node", Form::Add { zones }), make_rebalance_choice()]
}

fn build_node_menu(node: &Node) -> Vec<Choice> {
    let name = || node.view.name.clone();
    let remove = |dead| AdminAction::Change(ChangeKind::Remove(RemoveNode { node: name(), dead }));
    let mut choices = Vec::new();
    if node.state() == NodeState::Up {
        let draining = node.view.draining;
        choices.push(match draining {
            true => make_action_choice(
                "undrain: accept client requests again",
                AdminAction::SetServing { node: name(), on: true },
            ),
            false => make_action_choice(
                "drain: stop accepting client requests before shutdown",
                AdminAction::SetServing { node: name(), on: false },
            ),
        });
        choices.push(make_action_choice(
            "repair: run anti-entropy now",
            AdminAction::Repair { node: name() },
        ));
        choices.push(make_form_choice("change weight", Form::Weight { node: name() }));
        choices.push(make_form_choice(
            "replace with a new node",
            Form::Replace { node: name(), dead: false },
        ));
        choices.push(make_action_choice("remove after transferring its data", remove(false)));
    } else {
        choices.push(make_form_choice(
            "replace with a new node (permanently dead)",
            Form::Replace { node: name(), dead: true },
        ));
        choices.push(make_action_choice("remove (permanently dead)", remove(true)));
    }
    choices
}

/// Builds the admin menu for a keyspace. It has one entry for each alternative quorum setting shown
/// in the keyspaces view, and a final entry that deletes the keyspace.
fn build_keyspace_menu(view: &KeyspaceView) -> Vec<Choice> {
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
        make_action_choice(&label, AdminAction::Change(ChangeKind::SetKeyspace(set)))
    };
    let mut choices: Vec<Choice> =
        alternative_quorum_settings(&now).into_iter().map(change).collect();
    let delete = AdminAction::Change(ChangeKind::DropKeyspace(settings.name.clone()));
    choices.push(make_action_choice("delete the keyspace and all its data", delete));
    choices
}

fn build_operation_menu(app: &App, cluster: &Cluster) -> Vec<Choice> {
    let mut choices = Vec::new();
    for op in &cluster.view.ops {
        let id = || op.id.clone();
        choices.push(match op.paused {
            true => make_action_choice(
                &format!("resume {}", op.id),
                AdminAction::SetTransferring { op: id(), on: true },
            ),
            false => make_action_choice(
                &format!("pause {}", op.id),
                AdminAction::SetTransferring { op: id(), on: false },
            ),
        });
        let cancel = AdminAction::Change(ChangeKind::Cancel(id()));
        choices.push(make_action_choice(&format!("cancel {} and roll it back", op.id), cancel));
    }
    if choices.is_empty() {
        let ended = cluster.operations(app.now).into_iter().flat_map(|moves| &moves.reply.ops);
        if let Some(op) = ended.into_iter().find(|op| op.state() == OpState::Done) {
            let label = format!("undo {}: {}", op.id, op.lines.join(", "));
            choices.push(make_action_choice(
                &label,
                AdminAction::Change(ChangeKind::Undo(op.id.clone())),
            ));
        }
        choices.push(make_rebalance_choice());
    }
    choices
}

fn make_rebalance_choice() -> Choice {
    make_action_choice(
        "rebalance so that every node has its fair share",
        AdminAction::Change(ChangeKind::Rebalance(Rebalance {})),
    )
}

fn make_action_choice(label: &str, action: AdminAction) -> Choice {
    Choice { label: label.to_owned(), next: NextStep::Perform(action) }
}

fn make_form_choice(label: &str, form: Form) -> Choice {
    Choice { label: label.to_owned(), next: NextStep::Prompt(form) }
}

fn keyspace_name(view: &KeyspaceView) -> &str {
    view.keyspace.as_ref().map_or("", |keyspace| &keyspace.name)
}
