//! The admin dialog, in which the user chooses an action, reviews its effects and confirms it. A
//! single key press is never enough to change the cluster.

use super::choices::{Choice, NextStep};
use super::{App, Effect, Permissions};
use crate::change::{AdminAction, AdminRequest, AdminResponse, Form};
use crate::keymap::{Action, Edit};
use proto::format::hex;
use proto::v1::Plan;

/// The state of an open admin dialog.
#[derive(Clone, Debug, PartialEq)]
pub struct Dialog {
    /// The dialog's title, which describes the item being acted on.
    pub subject: String,
    pub step: DialogStep,
    /// Scroll offset, in lines.
    pub scroll_offset: usize,
    /// ID of the dialog's latest admin request. Responses to earlier requests do not update the
    /// dialog.
    request_id: u64,
}

/// The current step of the admin dialog.
#[derive(Clone, Debug, PartialEq)]
pub enum DialogStep {
    Choose {
        choices: Vec<Choice>,
        row: usize,
    },
    /// The user is entering the action's arguments.
    Input {
        form: Form,
        typed: String,
        error: String,
    },
    /// A request to plan or to apply the action is in flight.
    Wait {
        action: AdminAction,
        applying: bool,
    },
    Confirm(Confirmation),
    /// The action has succeeded or failed, and the result is displayed.
    Finished {
        action: AdminAction,
        messages: Vec<String>,
        succeeded: bool,
    },
}

/// The final confirmation prompt for an action.
#[derive(Clone, Debug, PartialEq)]
pub struct Confirmation {
    pub action: AdminAction,
    /// The plan computed by the cluster, or `None` if the action needs no plan.
    pub plan: Option<Box<Plan>>,
    /// Whether this plan replaces an earlier plan that the user confirmed but that turned out to be
    /// stale.
    pub replanned: bool,
    /// The text that the user must type to confirm. Empty if no typing is required.
    pub required_text: String,
    pub typed: String,
    /// Whether the Apply button has focus. If `false`, the Cancel button has focus.
    pub apply_focused: bool,
}

impl Dialog {
    /// Returns whether the current step takes text input.
    pub(super) fn takes_text_input(&self) -> bool {
        match &self.step {
            DialogStep::Input { .. } => true,
            DialogStep::Confirm(question) => !question.required_text.is_empty(),
            _ => false,
        }
    }

    /// Returns the kvctl command equivalent to the selected action, or `None` if the action still
    /// needs user input.
    pub fn equivalent_command(&self) -> Option<String> {
        match &self.step {
            DialogStep::Choose { choices, row } => match &choices.get(*row)?.next {
                NextStep::Perform(action) => Some(action.equivalent_command()),
                NextStep::Prompt(_) => None,
            },
            DialogStep::Input { .. } => None,
            DialogStep::Wait { action, .. } | DialogStep::Finished { action, .. } => {
                Some(action.equivalent_command())
            }
            DialogStep::Confirm(question) => Some(question.action.equivalent_command()),
        }
    }

    fn scroll(&mut self, by: isize) {
        match &mut self.step {
            DialogStep::Choose { choices, row } => {
                *row = row.saturating_add_signed(by).min(choices.len().saturating_sub(1));
            }
            // The view knows the number of lines and clamps the offset to it.
            _ => self.scroll_offset = self.scroll_offset.saturating_add_signed(by).min(1_000),
        }
    }
}

impl App {
    /// Opens the menu of actions for the current selection.
    pub(super) fn open_dialog(&mut self) {
        let Permissions::Admin { cluster_id, .. } = &self.permissions else {
            self.show_notice(
                "kvtop is read-only; restart it with --admin to change the cluster".into(),
            );
            return;
        };
        let id = self.live.as_ref().map(|cluster| hex(&cluster.view.id));
        if id.is_some_and(|id| !id.starts_with(&cluster_id.to_lowercase())) {
            self.show_notice(
                "changes are disabled: the cluster ID does not match the profile".into(),
            );
            return;
        }
        if let Some((subject, choices)) = self.build_admin_menu() {
            self.help = None;
            let step = DialogStep::Choose { choices, row: 0 };
            self.dialog = Some(Dialog { subject, step, scroll_offset: 0, request_id: 0 });
        }
    }

    /// Handles a key press in the admin dialog. Takes ownership of `dialog`, and stores it back in
    /// `self` unless the key closes the dialog.
    pub(super) fn handle_dialog_key(&mut self, mut dialog: Dialog, action: Action) -> Effect {
        let page = super::PAGE_ROWS;
        match action {
            Action::Quit => return Effect::Quit,
            Action::Escape => return Effect::None,
            Action::Enter => return self.advance_dialog(dialog),
            Action::Down => dialog.scroll(1),
            Action::Up => dialog.scroll(-1),
            Action::PageDown => dialog.scroll(page),
            Action::PageUp => dialog.scroll(-page),
            Action::First => dialog.scroll(isize::MIN),
            Action::Last => dialog.scroll(isize::MAX),
            Action::Left | Action::Right | Action::NextView | Action::PreviousView => {
                if let DialogStep::Confirm(question) = &mut dialog.step
                    && question.required_text.is_empty()
                {
                    question.apply_focused = !question.apply_focused;
                }
            }
            _ => {}
        }
        self.dialog = Some(dialog);
        Effect::None
    }

    /// Handles text input in the dialog.
    pub(super) fn handle_dialog_edit(&mut self, mut dialog: Dialog, edit: Edit) -> Effect {
        match edit {
            Edit::Cancel => return Effect::None,
            Edit::Submit => return self.advance_dialog(dialog),
            Edit::Previous => dialog.scroll(-1),
            Edit::Next => dialog.scroll(1),
            edit => match &mut dialog.step {
                DialogStep::Input { typed, error: error_text, .. } => {
                    edit.apply(typed);
                    error_text.clear();
                }
                DialogStep::Confirm(question) => {
                    edit.apply(&mut question.typed);
                    question.apply_focused = question.typed == question.required_text;
                }
                _ => {}
            },
        }
        self.dialog = Some(dialog);
        Effect::None
    }

    /// Handles a click on the menu row or button at `index`. A click on an unfocused item focuses
    /// it, and a click on the focused item activates it.
    pub(super) fn handle_dialog_click(&mut self, index: usize) -> Effect {
        let Some(mut dialog) = self.dialog.take() else { return Effect::None };
        let here = match &mut dialog.step {
            DialogStep::Choose { row, .. } => std::mem::replace(row, index) == index,
            DialogStep::Confirm(question) if question.required_text.is_empty() => {
                std::mem::replace(&mut question.apply_focused, index == 1) == (index == 1)
            }
            DialogStep::Confirm(question) => question.apply_focused == (index == 1),
            _ => true,
        };
        if here {
            return self.advance_dialog(dialog);
        }
        self.dialog = Some(dialog);
        Effect::None
    }

    fn advance_dialog(&mut self, mut dialog: Dialog) -> Effect {
        let request = match dialog.step.clone() {
            DialogStep::Choose { choices, row } => match choices.get(row).map(|it| it.next.clone())
            {
                Some(NextStep::Perform(action)) => self.plan_or_confirm(&mut dialog, action),
                Some(NextStep::Prompt(form)) => {
                    let (typed, error) = (String::new(), String::new());
                    dialog.step = DialogStep::Input { form, typed, error };
                    None
                }
                None => return Effect::None,
            },
            DialogStep::Input { form, typed, .. } => match form.parse_input(&typed) {
                Ok(action) => self.plan_or_confirm(&mut dialog, action),
                Err(error) => {
                    dialog.step = DialogStep::Input { form, typed, error };
                    None
                }
            },
            DialogStep::Confirm(question) if question.apply_focused => {
                let request = match question.plan {
                    Some(plan) => AdminRequest::Apply(plan),
                    None => AdminRequest::Perform(question.action.clone()),
                };
                dialog.step = DialogStep::Wait { action: question.action, applying: true };
                Some(request)
            }
            DialogStep::Wait { .. } => None,
            DialogStep::Confirm(_) | DialogStep::Finished { .. } => return Effect::None,
        };
        dialog.scroll_offset = 0;
        let effect = match request {
            Some(request) => {
                self.requests += 1;
                dialog.request_id = self.requests;
                Effect::Send(self.requests, request)
            }
            None => Effect::None,
        };
        self.dialog = Some(dialog);
        effect
    }

    /// Advances the dialog after the user has chosen an action. If the action needs a plan, returns
    /// the planning request to send. Otherwise, moves directly to the confirmation step.
    fn plan_or_confirm(&self, dialog: &mut Dialog, action: AdminAction) -> Option<AdminRequest> {
        if let AdminAction::Change(change) = &action {
            let request = AdminRequest::Plan(change.clone());
            dialog.step = DialogStep::Wait { action, applying: false };
            return Some(request);
        }
        dialog.step = self.build_confirmation_step(action, None, false);
        None
    }

    /// Builds the confirmation step, with the Cancel button focused.
    ///
    /// If the connection profile is protected, the user must type the profile name to confirm. If
    /// the plan requires a force option, such as accepting data loss, the user must type the name
    /// of the affected node or keyspace, or `lose data` for a cluster-wide action. If both
    /// conditions apply, both are required.
    fn build_confirmation_step(
        &self,
        action: AdminAction,
        plan: Option<Box<Plan>>,
        replanned: bool,
    ) -> DialogStep {
        let protected = match &self.permissions {
            Permissions::Admin { protected, .. } => protected.clone(),
            _ => None,
        };
        let loses = plan.as_ref().is_some_and(|plan| !plan.forces.is_empty());
        let lost = loses.then(|| match action.target() {
            "" => "lose data".to_owned(),
            name => name.to_owned(),
        });
        let name = protected.into_iter().chain(lost).collect::<Vec<_>>().join(" ");
        let typed = String::new();
        DialogStep::Confirm(Confirmation {
            action,
            plan,
            replanned,
            required_text: name,
            typed,
            apply_focused: false,
        })
    }

    /// Handles the response to the admin request with ID `request_id`.
    pub(super) fn handle_admin_response(&mut self, request_id: u64, response: AdminResponse) {
        let waiting = self.dialog.take_if(|dialog| {
            dialog.request_id == request_id && matches!(dialog.step, DialogStep::Wait { .. })
        });
        let Some(mut dialog) = waiting else {
            // Report the outcome even if the user has closed the dialog.
            match response {
                AdminResponse::Done(message) => self.show_notice(message),
                AdminResponse::Failed(messages) => self.show_notice(messages.join("; ")),
                AdminResponse::Planned(_) | AdminResponse::Stale(_) => {}
            }
            return;
        };
        let DialogStep::Wait { action, .. } = dialog.step else { return };
        dialog.step = match response {
            AdminResponse::Planned(plan) | AdminResponse::Stale(plan) if plan.lines.is_empty() => {
                let messages =
                    vec!["nothing to change: the cluster is already in the requested state".into()];
                DialogStep::Finished { action, messages, succeeded: true }
            }
            AdminResponse::Planned(plan) => self.build_confirmation_step(action, Some(plan), false),
            AdminResponse::Stale(plan) => self.build_confirmation_step(action, Some(plan), true),
            AdminResponse::Done(message) => {
                DialogStep::Finished { action, messages: vec![message], succeeded: true }
            }
            AdminResponse::Failed(messages) => {
                DialogStep::Finished { action, messages, succeeded: false }
            }
        };
        self.dialog = Some(dialog);
    }
}
