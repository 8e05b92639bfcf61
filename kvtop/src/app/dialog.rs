//! From what is selected to a change of the cluster: choose, see what it does, confirm. No single key
//! changes anything.

use super::choices::{Choice, Then};
use super::{App, Effect, Rights};
use crate::change::{AdminAction, Answer, Form, Request};
use crate::keymap::{Action, Edit};
use proto::format::hex;
use proto::v1::Plan;

/// A change on its way.
#[derive(Clone, Debug, PartialEq)]
pub struct Dialog {
    /// What was selected.
    pub about: String,
    pub step: Step,
    /// Lines that were scrolled past.
    pub from: usize,
    /// Of the last request: an answer to another one is late.
    asked: u64,
}

/// Where it is.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    Choose {
        choices: Vec<Choice>,
        row: usize,
    },
    /// Words are missing.
    Fill {
        form: Form,
        typed: String,
        wrong: String,
    },
    /// The cluster was asked: to make the plan, or to do it.
    Wait {
        action: AdminAction,
        doing: bool,
    },
    Confirm(Question),
    /// How it ended.
    Told {
        action: AdminAction,
        said: Vec<String>,
        well: bool,
    },
}

/// The last question.
#[derive(Clone, Debug, PartialEq)]
pub struct Question {
    pub action: AdminAction,
    /// What the cluster says that it does; `None`: it needs no plan.
    pub plan: Option<Box<Plan>>,
    /// The cluster has changed since the plan that was confirmed before.
    pub anew: bool,
    /// What has to be typed to go on; empty: nothing.
    pub name: String,
    pub typed: String,
    /// The answer that has the focus.
    pub yes: bool,
}

impl Dialog {
    /// Whether keys are letters.
    pub(super) fn is_typed(&self) -> bool {
        match &self.step {
            Step::Fill { .. } => true,
            Step::Confirm(question) => !question.name.is_empty(),
            _ => false,
        }
    }

    /// The command of kvctl that does the same, once it is known which.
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
            // The view knows how many lines there are, and stops at the last.
            _ => self.from = self.from.saturating_add_signed(by).min(1_000),
        }
    }
}

impl App {
    /// Lists what can be done about what is selected.
    pub(super) fn open_dialog(&mut self) {
        let Rights::Admin { cluster_id, .. } = &self.rights else {
            self.tell("this kvtop only reads; to change the cluster: kvtop --admin".into());
            return;
        };
        let id = self.live.as_ref().map(|cluster| hex(&cluster.view.id));
        if id.is_some_and(|id| !id.starts_with(&cluster_id.to_lowercase())) {
            self.tell("this is not the cluster that the profile is for: nothing is changed".into());
            return;
        }
        if let Some((about, choices)) = self.choices() {
            self.help = None;
            let step = Step::Choose { choices, row: 0 };
            self.dialog = Some(Dialog { about, step, from: 0, asked: 0 });
        }
    }

    /// A key while the dialog is open; the dialog itself goes when it is done with.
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

    /// A letter while the dialog wants some.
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

    /// A click on row or answer number `place`: goes there, and on if it was there.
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

    /// Has a plan made, or asks at once where none is needed.
    fn prepare(&self, dialog: &mut Dialog, action: AdminAction) -> Option<Request> {
        if let AdminAction::Change(wanted) = &action {
            let request = Request::Plan(wanted.clone());
            dialog.step = Step::Wait { action, doing: false };
            return Some(request);
        }
        dialog.step = self.question(action, None, false);
        None
    }

    /// Cancel has the focus. Who changes a protected profile types its name; who loses data, the name
    /// of what it is lost with.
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

    /// Takes in what came of request `number`.
    pub(super) fn answered(&mut self, number: u64, answer: Answer) {
        let waiting = self
            .dialog
            .take_if(|dialog| dialog.asked == number && matches!(dialog.step, Step::Wait { .. }));
        let Some(mut dialog) = waiting else {
            // Whoever closed the dialog still wants to know what was done.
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
                let said = vec!["nothing to change: the cluster is already as wanted".into()];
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
