//! The admin dialog: choose an action, review its effects, and confirm. No single key press changes
//! the cluster.

use super::choices::{Choice, Then};
use super::{App, Effect, Rights};
use crate::change::{AdminAction, Answer, Form, Request};
use crate::keymap::{Action, Edit};
use proto::format::hex;
use proto::v1::Plan;

/// The state of an open admin dialog.
#[derive(Clone, Debug, PartialEq)]
pub struct Dialog {
    /// A description of the selected item, used as the title.
    pub about: String,
    pub step: Step,
    /// Scroll offset, in lines.
    pub from: usize,
    /// ID of the latest request. Responses to any other request are outdated.
    asked: u64,
}

/// The current step of the admin dialog.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    Choose {
        choices: Vec<Choice>,
        row: usize,
    },
    /// The user is entering the action's arguments.
    Fill {
        form: Form,
        typed: String,
        wrong: String,
    },
    /// A request to plan or to apply the action is in flight.
    Wait {
        action: AdminAction,
        doing: bool,
    },
    Confirm(Question),
    /// The action has succeeded or failed, and the result is displayed.
    Told {
        action: AdminAction,
        said: Vec<String>,
        well: bool,
    },
}

/// The final confirmation prompt for an action.
#[derive(Clone, Debug, PartialEq)]
pub struct Question {
    pub action: AdminAction,
    /// The plan computed by the cluster, or `None` if the action needs no plan.
    pub plan: Option<Box<Plan>>,
    /// Whether the plan was recomputed because the cluster changed after an earlier confirmation.
    pub anew: bool,
    /// The text that the user must type to confirm. Empty if no typing is required.
    pub name: String,
    pub typed: String,
    /// Whether Apply has the focus rather than Cancel.
    pub yes: bool,
}

impl Dialog {
    /// Returns whether the current step takes text input.
    pub(super) fn is_typed(&self) -> bool {
        match &self.step {
            Step::Fill { .. } => true,
            Step::Confirm(question) => !question.name.is_empty(),
            _ => false,
        }
    }

    /// Returns the equivalent kvctl command, once the action is fully specified.
    pub fn command(&self) -> Option<String> {
        match &self.step {
            Step::Choose { choices, row } => match &choices.get(*row)?.then {
                Then::Do(action) => Some(action.command()),
                Then::Ask(_) => None,
            },
            Step::Fill { .. } => None,
            Step::Wait { action, .. } | Step::Told { action, .. } => Some(action.command()),
            Step::Confirm(question) => Some(question.action.command()),
        }
    }

    fn scroll(&mut self, by: isize) {
        match &mut self.step {
            Step::Choose { choices, row } => {
                *row = row.saturating_add_signed(by).min(choices.len().saturating_sub(1));
            }
            // The view knows the number of lines and clamps the offset to it.
            _ => self.from = self.from.saturating_add_signed(by).min(1_000),
        }
    }
}

impl App {
    /// Opens the menu of actions for the current selection.
    pub(super) fn open_dialog(&mut self) {
        let Rights::Admin { cluster_id, .. } = &self.rights else {
            self.tell("kvtop is read-only; restart it with --admin to change the cluster".into());
            return;
        };
        let id = self.live.as_ref().map(|cluster| hex(&cluster.view.id));
        if id.is_some_and(|id| !id.starts_with(&cluster_id.to_lowercase())) {
            self.tell("changes are disabled: the cluster ID does not match the profile".into());
            return;
        }
        if let Some((about, choices)) = self.choices() {
            self.help = None;
            let step = Step::Choose { choices, row: 0 };
            self.dialog = Some(Dialog { about, step, from: 0, asked: 0 });
        }
    }

    /// Handles a key press in the dialog. Drops `dialog` if the key closes it.
    pub(super) fn in_dialog(&mut self, mut dialog: Dialog, action: Action) -> Effect {
        let page = super::PAGE;
        match action {
            Action::Quit => return Effect::Quit,
            Action::Release => return Effect::None,
            Action::Enter => return self.enter(dialog),
            Action::Down => dialog.scroll(1),
            Action::Up => dialog.scroll(-1),
            Action::PageDown => dialog.scroll(page),
            Action::PageUp => dialog.scroll(-page),
            Action::First => dialog.scroll(isize::MIN),
            Action::Last => dialog.scroll(isize::MAX),
            Action::Left | Action::Right => {
                if let Step::Confirm(question) = &mut dialog.step
                    && question.name.is_empty()
                {
                    question.yes = !question.yes;
                }
            }
            _ => {}
        }
        self.dialog = Some(dialog);
        Effect::None
    }

    /// Handles text input in the dialog.
    pub(super) fn type_in_dialog(&mut self, mut dialog: Dialog, edit: Edit) -> Effect {
        match edit {
            Edit::Drop => return Effect::None,
            Edit::Keep => return self.enter(dialog),
            Edit::Previous => dialog.scroll(-1),
            Edit::Next => dialog.scroll(1),
            edit => match &mut dialog.step {
                Step::Fill { typed, wrong, .. } => {
                    edit.apply(typed);
                    wrong.clear();
                }
                Step::Confirm(question) => {
                    edit.apply(&mut question.typed);
                    question.yes = question.typed == question.name;
                }
                _ => {}
            },
        }
        self.dialog = Some(dialog);
        Effect::None
    }

    /// Handles a click on the menu row or button at index `place`. The first click focuses it, and
    /// a click on the focused item activates it.
    pub(super) fn click_in_dialog(&mut self, place: usize) -> Effect {
        let Some(mut dialog) = self.dialog.take() else { return Effect::None };
        let here = match &mut dialog.step {
            Step::Choose { row, .. } => std::mem::replace(row, place) == place,
            Step::Confirm(question) if question.name.is_empty() => {
                std::mem::replace(&mut question.yes, place == 1) == (place == 1)
            }
            Step::Confirm(question) => question.yes == (place == 1),
            _ => true,
        };
        if here {
            return self.enter(dialog);
        }
        self.dialog = Some(dialog);
        Effect::None
    }

    fn enter(&mut self, mut dialog: Dialog) -> Effect {
        let request = match dialog.step.clone() {
            Step::Choose { choices, row } => match choices.get(row).map(|it| it.then.clone()) {
                Some(Then::Do(action)) => self.prepare(&mut dialog, action),
                Some(Then::Ask(form)) => {
                    let (typed, wrong) = (String::new(), String::new());
                    dialog.step = Step::Fill { form, typed, wrong };
                    None
                }
                None => return Effect::None,
            },
            Step::Fill { form, typed, .. } => match form.filled(&typed) {
                Ok(action) => self.prepare(&mut dialog, action),
                Err(wrong) => {
                    dialog.step = Step::Fill { form, typed, wrong };
                    None
                }
            },
            Step::Confirm(question) if question.yes => {
                let request = match question.plan {
                    Some(plan) => Request::Apply(plan),
                    None => Request::Do(question.action.clone()),
                };
                dialog.step = Step::Wait { action: question.action, doing: true };
                Some(request)
            }
            Step::Wait { .. } => None,
            Step::Confirm(_) | Step::Told { .. } => return Effect::None,
        };
        dialog.from = 0;
        let effect = match request {
            Some(request) => {
                self.requests += 1;
                dialog.asked = self.requests;
                Effect::Ask(self.requests, request)
            }
            None => Effect::None,
        };
        self.dialog = Some(dialog);
        effect
    }

    /// Requests a plan, or goes straight to confirmation if the action needs none.
    fn prepare(&self, dialog: &mut Dialog, action: AdminAction) -> Option<Request> {
        if let AdminAction::Change(wanted) = &action {
            let request = Request::Plan(wanted.clone());
            dialog.step = Step::Wait { action, doing: false };
            return Some(request);
        }
        dialog.step = self.question(action, None, false);
        None
    }

    /// Builds the confirmation step, with the focus on Cancel. For a protected profile, the user
    /// must type the profile name. If the plan loses data, the user must type the name of the
    /// affected node or keyspace.
    fn question(&self, action: AdminAction, plan: Option<Box<Plan>>, anew: bool) -> Step {
        let protected = match &self.rights {
            Rights::Admin { protected, .. } => protected.clone(),
            _ => None,
        };
        let loses = plan.as_ref().is_some_and(|plan| !plan.forces.is_empty());
        let lost = loses.then(|| match action.whom() {
            "" => "lose data".to_owned(),
            name => name.to_owned(),
        });
        let name = protected.into_iter().chain(lost).collect::<Vec<_>>().join(" ");
        let typed = String::new();
        Step::Confirm(Question { action, plan, anew, name, typed, yes: false })
    }

    /// Handles the response to the request with ID `number`.
    pub(super) fn answered(&mut self, number: u64, answer: Answer) {
        let waiting = self
            .dialog
            .take_if(|dialog| dialog.asked == number && matches!(dialog.step, Step::Wait { .. }));
        let Some(mut dialog) = waiting else {
            // Report the outcome even if the user has closed the dialog.
            match answer {
                Answer::Done(what) => self.tell(what),
                Answer::Failed(said) => self.tell(said.join("; ")),
                Answer::Planned(_) | Answer::Stale(_) => {}
            }
            return;
        };
        let Step::Wait { action, .. } = dialog.step else { return };
        dialog.step = match answer {
            Answer::Planned(plan) | Answer::Stale(plan) if plan.lines.is_empty() => {
                let said = vec!["nothing to change: the cluster is already in the requested state".into()];
                Step::Told { action, said, well: true }
            }
            Answer::Planned(plan) => self.question(action, Some(plan), false),
            Answer::Stale(plan) => self.question(action, Some(plan), true),
            Answer::Done(what) => Step::Told { action, said: vec![what], well: true },
            Answer::Failed(said) => Step::Told { action, said, well: false },
        };
        self.dialog = Some(dialog);
    }
}
