//! Renders the admin dialog, in which the user chooses an action, reviews its plan and confirms it.

use crate::app::{App, Choice, Confirmation, Dialog, DialogStep, NextStep};
use crate::change::AdminAction;
use crate::event::ClickTarget;
use crate::state::Severity;
use crate::view::clicks::ClickMap;
use crate::view::text::{keep_end, truncate_to_width, wrap};
use crate::view::theme::{Theme, severity_symbol};
use crate::view::widgets::key_hints::KeyHints;
use crate::view::widgets::pane::{self, inset};
use crate::view::widgets::plan;
use crate::view::widgets::status_text::{StatusText, TextLines};
use ratatui::buffer::Buffer;
use ratatui::layout::Constraint::{Fill, Length};
use ratatui::layout::{Layout, Rect};
use ratatui::style::Stylize;
use ratatui::text::{Line, Span};
use ratatui::widgets::{Clear, List, ListState, Widget};

/// Maximum width of the dialog, in columns. The limit keeps lines short enough to read easily.
const COLUMNS_MAX: u16 = 96;

/// Maximum number of lines that a wrapped message may occupy.
const WRAPPED_MAX: usize = 8;

/// Renders the dialog on top of the contents of `area`, and returns its clickable regions.
pub(crate) fn render(
    app: &App,
    dialog: &Dialog,
    theme: &Theme,
    area: Rect,
    buf: &mut Buffer,
) -> ClickMap {
    let framed = area.width >= 24 && area.height >= 6;
    let columns = if framed { area.width.min(COLUMNS_MAX) } else { area.width };
    let available = usize::from(columns).saturating_sub(if framed { 4 } else { 0 }).max(1);
    let mut body = wrap_lines(&build_body_lines(app, dialog), available);
    // Leave room for the button row, a blank line and two borders.
    let around = if framed { 4 } else { 1 };
    let height = (body.len() as u16).saturating_add(around).clamp(1, area.height);
    let popup = Rect {
        x: area.x + (area.width - columns) / 2,
        y: area.y + (area.height - height) / 2,
        width: columns,
        height,
    };

    Clear.render(popup, buf);
    let mut inside = popup;
    if framed {
        inside = inset(pane::render(&format_title(dialog), theme, popup, buf));
        let is_finished = matches!(dialog.step, DialogStep::Finished { .. });
        KeyHints::new(if is_finished { "Esc close" } else { "Esc cancel" }, theme)
            .render(pane::footer(popup), buf);
    }
    let [content, controls] =
        Layout::vertical([Fill(1), Length(1)]).spacing(u16::from(framed)).areas(inside);

    if let DialogStep::Choose { choices, row } = &dialog.step {
        let command = choices.get(*row).map_or_else(String::new, |choice| match &choice.next {
            NextStep::Prompt(form) => format!("prompts for {}", form.prompt()),
            NextStep::Perform(action) => action.equivalent_command(),
        });
        truncate_to_width(&command, available).dim().render(controls, buf);
        return render_menu(choices, *row, theme, content, buf);
    }
    let overflow = body.len().saturating_sub(content.height.into());
    StatusText::new(body.split_off(dialog.scroll_offset.min(overflow)), theme).render(content, buf);
    render_controls(app, dialog, overflow > 0, theme, controls, buf)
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
        false if !safety.blocked_by.is_empty() => {
            let symbol = severity_symbol(Severity::Warn);
            (
                format!("{symbol} the node is not safe to stop: {}", safety.blocked_by),
                Severity::Warn,
            )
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

/// Renders the menu, scrolled so that the focused row is visible.
fn render_menu(
    choices: &[Choice],
    focused: usize,
    theme: &Theme,
    area: Rect,
    buf: &mut Buffer,
) -> ClickMap {
    let max_width = usize::from(area.width).saturating_sub(2);
    let list = List::new(choices.iter().map(|choice| truncate_to_width(&choice.label, max_width)))
        .highlight_symbol("> ")
        .highlight_style(theme.reversed());
    let mut state = ListState::default().with_selected(Some(focused));
    ratatui::widgets::StatefulWidget::render(list, area, buf, &mut state);

    let mut clicks = ClickMap::default();
    for (index, line) in (state.offset()..choices.len()).zip(area.rows()) {
        clicks.add(line, ClickTarget::DialogItem(index));
    }
    clicks
}

/// Renders the bottom row of the dialog, which contains either a text input or the buttons.
fn render_controls(
    app: &App,
    dialog: &Dialog,
    scrolls: bool,
    theme: &Theme,
    area: Rect,
    buf: &mut Buffer,
) -> ClickMap {
    let (mut line, mut clicks) = (Line::default(), ClickMap::default());
    let mut add_button = |index: usize, text: &str, is_focused: bool| {
        let button = if is_focused {
            Span::styled(format!(">{text} "), theme.reversed())
        } else {
            Span::raw(format!(" {text} "))
        };
        let button_area =
            Rect { x: area.x + line.width() as u16, width: button.width() as u16, ..area };
        clicks.add(button_area.intersection(area), ClickTarget::DialogItem(index));
        line.extend([button, Span::raw("  ")]);
    };
    match &dialog.step {
        DialogStep::Input { typed, .. } => {
            let typed = keep_end(typed, usize::from(area.width).saturating_sub(2));
            line.push_span(Span::styled(format!("{typed}_"), theme.reversed()));
        }
        DialogStep::Confirm(Confirmation {
            required_text: name,
            typed,
            apply_focused: false,
            ..
        }) if !name.is_empty() => {
            let text = format!("type {name} to apply: {}_", keep_end(typed, 24));
            line.push_span(Span::styled(text, theme.bold()));
        }
        DialogStep::Confirm(confirmation) => {
            let name = app.cluster().map_or("", |cluster| &cluster.view.name);
            add_button(0, "Cancel", !confirmation.apply_focused);
            add_button(
                1,
                &format!("Apply to {}", truncate_to_width(name, 24)),
                confirmation.apply_focused,
            );
            let scroll = if scrolls { ", ↑ ↓ scroll" } else { "" };
            line.push_span(format!("← → choose{scroll}, Enter").dim());
        }
        DialogStep::Finished { .. } => add_button(0, "Close", true),
        DialogStep::Wait { .. } | DialogStep::Choose { .. } => {}
    }
    line.render(area, buf);
    clicks
}
