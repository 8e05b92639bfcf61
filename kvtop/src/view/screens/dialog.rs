//! Renders the admin dialog, in which the user chooses an action, reviews its plan and confirms it.

use crate::app::{App, Confirmation, Dialog, DialogStep, NextStep};
use crate::change::AdminAction;
use crate::event::ClickTarget;
use crate::state::Severity;
use crate::view::canvas::Canvas;
use crate::view::text::{draw_text, truncate_to_width, width, wrap};
use crate::view::theme::{Theme, severity_symbol};
use crate::view::widgets::chrome::TextLines;
use crate::view::widgets::frame::{self, PaneRow};
use crate::view::widgets::plan;
use ratatui_core::layout::Rect;
use ratatui_core::style::Style;

/// Maximum width of the dialog, in columns. The limit keeps lines short enough to read easily.
const COLUMNS_MAX: u16 = 96;

/// Maximum number of lines that a wrapped message may occupy.
const WRAPPED_MAX: usize = 8;

/// Draws the dialog on top of the contents of `area`.
pub(crate) fn render(app: &App, dialog: &Dialog, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let framed = area.width >= 24 && area.height >= 6;
    let columns = if framed { area.width.min(COLUMNS_MAX) } else { area.width };
    let available = usize::from(columns).saturating_sub(if framed { 4 } else { 0 }).max(1);
    let body = wrap_lines(&build_body_lines(app, dialog), available);
    // Leave room for the button row, a blank line and two borders.
    let around = if framed { 4 } else { 1 };
    let height = (body.len() as u16).saturating_add(around).clamp(1, area.height);
    let place = Rect {
        x: area.x + (area.width - columns) / 2,
        y: area.y + (area.height - height) / 2,
        width: columns,
        height,
    };
    buf.clear_for_overlay(place);
    let inside = match framed {
        true => {
            let bands = [PaneRow::single(format_title(dialog), height - 2)];
            let foot = if matches!(dialog.step, DialogStep::Finished { .. }) {
                "Esc close"
            } else {
                "Esc cancel"
            };
            let inside = frame::draw(place, &bands, foot, theme, buf)[0];
            Rect { x: inside.x + 1, width: inside.width.saturating_sub(2), ..inside }
        }
        false => place,
    };
    let last =
        Rect { y: inside.bottom().saturating_sub(1), height: inside.height.min(1), ..inside };
    let above = Rect { height: inside.height.saturating_sub(if framed { 2 } else { 1 }), ..inside };
    match &dialog.step {
        DialogStep::Choose { choices, row } => {
            let words: Vec<&str> = choices.iter().map(|choice| choice.label.as_str()).collect();
            draw_menu(&words, *row, theme, above, buf);
            let command = choices.get(*row).map_or_else(String::new, |choice| match &choice.next {
                NextStep::Prompt(form) => format!("prompts for {}", form.prompt()),
                NextStep::Perform(action) => action.equivalent_command(),
            });
            draw_text(
                buf,
                last,
                last.x,
                last.y,
                &truncate_to_width(&command, available),
                theme.dim(),
            );
        }
        _ => {
            let overflow = body.len().saturating_sub(usize::from(above.height));
            let visible = body.iter().skip(dialog.scroll_offset.min(overflow));
            for (y, (text, level)) in (above.y..above.bottom()).zip(visible) {
                draw_text(buf, above, above.x, y, text, theme.severity_style(*level));
            }
            draw_controls(app, dialog, overflow > 0, theme, last, buf);
        }
    }
}

fn format_title(dialog: &Dialog) -> String {
    match &dialog.step {
        DialogStep::Choose { .. } | DialogStep::Input { .. } => {
            format!("Actions for {}", dialog.subject)
        }
        _ => dialog.equivalent_command().unwrap_or_default(),
    }
}

/// Returns the dialog's body text, without the button row.
fn build_body_lines(app: &App, dialog: &Dialog) -> TextLines {
    let plain = |text: &str| (text.to_owned(), Severity::Ok);
    match &dialog.step {
        DialogStep::Choose { choices, .. } => choices.iter().map(|it| plain(&it.label)).collect(),
        DialogStep::Input { form, error: error_text, .. } => {
            let mut body = vec![plain(&form.prompt())];
            if !error_text.is_empty() {
                body.push((error_text.clone(), Severity::Warn));
            }
            body
        }
        DialogStep::Wait { applying: false, .. } => vec![plain("computing the plan")],
        DialogStep::Wait { applying: true, .. } => vec![plain("applying the change")],
        DialogStep::Finished { messages: body, succeeded: is_success, .. } => {
            let level = if *is_success { Severity::Ok } else { Severity::Warn };
            body.iter().map(|line| (line.clone(), level)).collect()
        }
        DialogStep::Confirm(confirmation) => {
            let mut body = Vec::new();
            if confirmation.replanned {
                let text = "the cluster changed, so nothing was applied; review the updated plan";
                body.push((text.into(), Severity::Warn));
            }
            match &confirmation.plan {
                Some(plan) => body.extend(plan::format_plan_lines(plan)),
                None => {
                    body.extend(confirmation.action.effects().iter().map(|line| plain(line)));
                    body.extend(describe_stop_impact(app, &confirmation.action));
                }
            }
            body
        }
    }
}

/// Describes how requests would be affected if the node being drained were stopped. The dialog
/// shows this impact because a drain usually precedes a shutdown. Returns `None` if `action` is not
/// a drain, or if the impact is unknown.
fn describe_stop_impact(app: &App, action: &AdminAction) -> Option<(String, Severity)> {
    let AdminAction::SetServing { node, on: false } = action else { return None };
    let safety = app.cluster()?.stop_safety(node, app.displayed_time())?;
    Some(match safety.safe {
        true => {
            ("stopping the node afterward will not cause requests to fail".into(), Severity::Ok)
        }
        false if safety.partitions == 0 => return None,
        false => {
            let text = format!(
                "{} stopping the node afterward will make requests fail in {} partitions",
                severity_symbol(Severity::Warn),
                safety.partitions
            );
            (text, Severity::Warn)
        }
    })
}

fn wrap_lines(body: &TextLines, available: usize) -> TextLines {
    let lines = |(text, level): &(String, Severity)| {
        let lines = match text.as_str() {
            "" => vec![String::new()],
            text => wrap(text, available, WRAPPED_MAX),
        };
        lines.into_iter().map(|line| (line, *level)).collect::<Vec<_>>()
    };
    body.iter().flat_map(lines).collect()
}

/// Draws the menu, scrolled so that the focused row is visible.
fn draw_menu(rows: &[&str], row: usize, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let available = usize::from(area.height);
    let from = (row + 1).saturating_sub(available);
    for (y, (at, text)) in (area.y..area.bottom()).zip(rows.iter().enumerate().skip(from)) {
        let line = Rect { y, height: 1, ..area };
        let mark = if at == row { ">" } else { " " };
        let text = truncate_to_width(&format!("{mark} {text}"), usize::from(area.width));
        draw_text(buf, line, line.x, y, &text, Style::new());
        if at == row {
            buf.set_style(line, theme.reversed());
        }
        buf.add_click_region(line, ClickTarget::DialogItem(at));
    }
}

/// Draws the bottom row of the dialog, which contains either a text input or the buttons.
fn draw_controls(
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
        let end = draw_text(buf, area, x, area.y, &format!("{mark}{text} "), style);
        buf.add_click_region(
            Rect { x, width: end.saturating_sub(x), ..area },
            ClickTarget::DialogItem(place),
        );
        x = end + 2;
    };
    match &dialog.step {
        DialogStep::Input { typed, .. } => {
            let available = usize::from(area.width).saturating_sub(2);
            draw_text(
                buf,
                area,
                x,
                area.y,
                &format!("{}_", truncate_start(typed, available)),
                theme.reversed(),
            );
        }
        DialogStep::Confirm(Confirmation {
            required_text: name,
            typed,
            apply_focused: false,
            ..
        }) if !name.is_empty() => {
            let text = format!("type {name} to apply: {}_", truncate_start(typed, 24));
            draw_text(buf, area, x, area.y, &text, theme.bold());
        }
        DialogStep::Confirm(confirmation) => {
            button("Cancel", 0, !confirmation.apply_focused, buf);
            let name = app.cluster().map_or("", |cluster| &cluster.view.name);
            button(
                &format!("Apply to {}", truncate_to_width(name, 24)),
                1,
                confirmation.apply_focused,
                buf,
            );
            let scroll = if scrolls { ", ↑ ↓ scroll" } else { "" };
            draw_text(buf, area, x, area.y, &format!("← → choose{scroll}, Enter"), theme.dim());
        }
        DialogStep::Finished { .. } => button("Close", 0, true, buf),
        DialogStep::Wait { .. } | DialogStep::Choose { .. } => {}
    }
}

/// Returns the longest suffix of `text` that fits in `available` columns.
fn truncate_start(text: &str, available: usize) -> String {
    let mut rest = text;
    while width(rest) > available {
        let mut chars = rest.chars();
        chars.next();
        rest = chars.as_str();
    }
    rest.to_owned()
}
