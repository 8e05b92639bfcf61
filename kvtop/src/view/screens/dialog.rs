//! The dialog for cluster changes: choose an action, review its plan and confirm.

use crate::app::{App, Dialog, Question, Step, Then};
use crate::change::AdminAction;
use crate::event::Target;
use crate::state::Level;
use crate::view::canvas::Canvas;
use crate::view::text::{put, shorten, width, wrap};
use crate::view::theme::{Theme, sign};
use crate::view::widgets::chrome::Said;
use crate::view::widgets::frame::{self, Band};
use crate::view::widgets::plan;
use ratatui_core::layout::Rect;
use ratatui_core::style::Style;

/// Maximum width of the dialog. Longer lines are hard to read.
const COLUMNS_MAX: u16 = 96;

/// Maximum number of lines that one message wraps to.
const WRAPPED_MAX: usize = 8;

/// Draws the dialog on top of the contents of `area`.
pub(crate) fn render(app: &App, dialog: &Dialog, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let framed = area.width >= 24 && area.height >= 6;
    let columns = if framed { area.width.min(COLUMNS_MAX) } else { area.width };
    let room = usize::from(columns).saturating_sub(if framed { 4 } else { 0 }).max(1);
    let said = wrapped(&said(app, dialog), room);
    // Leave room for the button row, a blank line and two borders.
    let around = if framed { 4 } else { 1 };
    let height = (said.len() as u16).saturating_add(around).clamp(1, area.height);
    let place = Rect {
        x: area.x + (area.width - columns) / 2,
        y: area.y + (area.height - height) / 2,
        width: columns,
        height,
    };
    buf.cover(place);
    let inside = match framed {
        true => {
            let bands = [Band::one(title(dialog), height - 2)];
            let foot =
                if matches!(dialog.step, Step::Told { .. }) { "Esc close" } else { "Esc cancel" };
            let inside = frame::draw(place, &bands, foot, theme, buf)[0];
            Rect { x: inside.x + 1, width: inside.width.saturating_sub(2), ..inside }
        }
        false => place,
    };
    let last =
        Rect { y: inside.bottom().saturating_sub(1), height: inside.height.min(1), ..inside };
    let above = Rect { height: inside.height.saturating_sub(if framed { 2 } else { 1 }), ..inside };
    match &dialog.step {
        Step::Choose { choices, row } => {
            let words: Vec<&str> = choices.iter().map(|choice| choice.words.as_str()).collect();
            list(&words, *row, theme, above, buf);
            let command = choices.get(*row).map_or_else(String::new, |choice| match &choice.then {
                Then::Ask(form) => format!("prompts for {}", form.asks()),
                Then::Do(action) => action.command(),
            });
            put(buf, last, last.x, last.y, &shorten(&command, room), theme.dim());
        }
        _ => {
            let overflow = said.len().saturating_sub(usize::from(above.height));
            let visible = said.iter().skip(dialog.from.min(overflow));
            for (y, (text, level)) in (above.y..above.bottom()).zip(visible) {
                put(buf, above, above.x, y, text, theme.level(*level));
            }
            answers(app, dialog, overflow > 0, theme, last, buf);
        }
    }
}

fn title(dialog: &Dialog) -> String {
    match &dialog.step {
        Step::Choose { .. } | Step::Fill { .. } => format!("Actions for {}", dialog.about),
        _ => dialog.command().unwrap_or_default(),
    }
}

/// Returns the dialog's body text, without the button row.
fn said(app: &App, dialog: &Dialog) -> Said {
    let plain = |text: &str| (text.to_owned(), Level::Ok);
    match &dialog.step {
        Step::Choose { choices, .. } => choices.iter().map(|it| plain(&it.words)).collect(),
        Step::Fill { form, wrong, .. } => {
            let mut said = vec![plain(&form.asks())];
            if !wrong.is_empty() {
                said.push((wrong.clone(), Level::Warn));
            }
            said
        }
        Step::Wait { doing: false, .. } => vec![plain("computing the plan")],
        Step::Wait { doing: true, .. } => vec![plain("applying the change")],
        Step::Told { said, well, .. } => {
            let level = if *well { Level::Ok } else { Level::Warn };
            said.iter().map(|line| (line.clone(), level)).collect()
        }
        Step::Confirm(question) => {
            let mut said = Vec::new();
            if question.anew {
                let text = "the cluster changed, so nothing was applied; review the updated plan";
                said.push((text.into(), Level::Warn));
            }
            match &question.plan {
                Some(plan) => said.extend(plan::lines(plan)),
                None => {
                    said.extend(question.action.effects().iter().map(|line| plain(line)));
                    said.extend(if_stopped(app, &question.action));
                }
            }
            said
        }
    }
}

/// Describes the effect of stopping a node that is to be drained, since draining usually precedes a
/// shutdown.
fn if_stopped(app: &App, action: &AdminAction) -> Option<(String, Level)> {
    let AdminAction::Serving { node, on: false } = action else { return None };
    let safety = app.cluster()?.safety(node, app.shown_now())?;
    Some(match safety.safe {
        true => ("stopping the node afterward will not cause requests to fail".into(), Level::Ok),
        false => {
            let text = format!(
                "{} stopping the node afterward will make requests fail in {} partitions",
                sign(Level::Warn),
                safety.partitions
            );
            (text, Level::Warn)
        }
    })
}

fn wrapped(said: &Said, room: usize) -> Said {
    let lines = |(text, level): &(String, Level)| {
        let lines = match text.as_str() {
            "" => vec![String::new()],
            text => wrap(text, room, WRAPPED_MAX),
        };
        lines.into_iter().map(|line| (line, *level)).collect::<Vec<_>>()
    };
    said.iter().flat_map(lines).collect()
}

/// Draws the menu, scrolled so that the focused row is visible.
fn list(rows: &[&str], row: usize, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let room = usize::from(area.height);
    let from = (row + 1).saturating_sub(room);
    for (y, (at, text)) in (area.y..area.bottom()).zip(rows.iter().enumerate().skip(from)) {
        let line = Rect { y, height: 1, ..area };
        let mark = if at == row { ">" } else { " " };
        let text = shorten(&format!("{mark} {text}"), usize::from(area.width));
        put(buf, line, line.x, y, &text, Style::new());
        if at == row {
            buf.set_style(line, theme.reversed());
        }
        buf.spot(line, Target::Place(at));
    }
}

/// Draws the bottom row: either the text input or the buttons, with Cancel first.
fn answers(
    app: &App,
    dialog: &Dialog,
    scrolls: bool,
    theme: &Theme,
    area: Rect,
    buf: &mut Canvas<'_>,
) {
    let mut x = area.x;
    let mut button = |text: &str, place: usize, focus: bool, buf: &mut Canvas<'_>| {
        let mark = if focus { ">" } else { " " };
        let style = if focus { theme.reversed() } else { Style::new() };
        let end = put(buf, area, x, area.y, &format!("{mark}{text} "), style);
        buf.spot(Rect { x, width: end.saturating_sub(x), ..area }, Target::Place(place));
        x = end + 2;
    };
    match &dialog.step {
        Step::Fill { typed, .. } => {
            let room = usize::from(area.width).saturating_sub(2);
            put(buf, area, x, area.y, &format!("{}_", tail(typed, room)), theme.reversed());
        }
        Step::Confirm(Question { name, typed, yes: false, .. }) if !name.is_empty() => {
            let text = format!("type {name} to apply: {}_", tail(typed, 24));
            put(buf, area, x, area.y, &text, theme.bold());
        }
        Step::Confirm(question) => {
            button("Cancel", 0, !question.yes, buf);
            let name = app.cluster().map_or("", |cluster| &cluster.view.name);
            button(&format!("Apply to {}", shorten(name, 24)), 1, question.yes, buf);
            let scroll = if scrolls { ", ↑ ↓ scroll" } else { "" };
            put(buf, area, x, area.y, &format!("← → choose{scroll}, Enter"), theme.dim());
        }
        Step::Told { .. } => button("Close", 0, true, buf),
        Step::Wait { .. } | Step::Choose { .. } => {}
    }
}

/// Returns the longest suffix of `text` that fits in `room` columns.
fn tail(text: &str, room: usize) -> String {
    let mut rest = text;
    while width(rest) > room {
        let mut chars = rest.chars();
        chars.next();
        rest = chars.as_str();
    }
    rest.to_owned()
}
