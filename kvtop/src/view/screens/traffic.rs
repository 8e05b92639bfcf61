//! The traffic screen, which shows the clients and keys that cause the load.

use crate::app::App;
use crate::view::canvas::Canvas;
use crate::view::text::{draw_text, truncate_to_width, width, wrap};
use crate::view::theme::Theme;
use crate::view::widgets::chrome::{self, SizeClass};
use crate::view::widgets::frame::PaneRow;
use crate::view::widgets::trends::{self, Trends};
use proto::traffic::{self, Section};
use ratatui_core::layout::Rect;
use ratatui_core::style::Style;

/// The maximum width of every column but the last.
const COLUMN_WIDTH_MAX: usize = 22;

/// The maximum number of lines over which the last column wraps.
const ROW_LINES_MAX: usize = 8;

/// The number of lines that each table gets before the charts get any. Longer tables scroll.
const TABLE_LINES_BEFORE_CHARTS: usize = 13;

/// The height of a pane with its border, its header and one row.
const PANE_HEIGHT_MIN: u16 = 3;

pub(crate) fn render(app: &App, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let with_tabs = match SizeClass::from_area(area) {
        SizeClass::Tiny => return super::compact::draw_tiny(app, theme, area, buf),
        SizeClass::Brief => return super::compact::draw_brief(app, theme, area, buf),
        SizeClass::Pane => false,
        SizeClass::Full => true,
    };
    let Some((cluster, body)) =
        chrome::draw_header_and_health(app, theme, area, with_tabs, chrome::HEADLINE_ONLY, buf)
    else {
        return;
    };
    let Some(report) = cluster.traffic(app.displayed_time()) else {
        let inside = chrome::draw_panes(
            app,
            &[PaneRow::single("Traffic", body.height - 2)],
            with_tabs,
            body,
            theme,
            buf,
        )[0];
        draw_text(
            buf,
            inside,
            inside.x + 1,
            inside.y,
            "? waiting for the report (requires version 0.9)",
            theme.dim(),
        );
        return;
    };
    let mut sections = traffic::sections(report);
    sections.truncate(usize::from((body.height - 1) / PANE_HEIGHT_MIN));
    let tables =
        Vec::from_iter(sections.iter().map(|it| format_table(it, usize::from(body.width) - 4)));

    // Charts use the lines that the tables do not need.
    let needed: usize =
        tables.iter().map(|lines| lines.len().clamp(2, TABLE_LINES_BEFORE_CHARTS) + 1).sum();
    let spare = usize::from(body.height - 1).saturating_sub(needed) as u16;
    let chart_lines = if spare > trends::HEIGHT_MIN { spare } else { 0 };
    let mut panes =
        Vec::from_iter(sections.iter().map(|it| PaneRow::single(it.title, PANE_HEIGHT_MIN - 1)));
    panes[0].titles[0].extend(traffic::describe_coverage(report).map(|note| format!("; {note}")));
    for _ in 0..body.height - 1 - chart_lines - PANE_HEIGHT_MIN * panes.len() as u16 {
        // Earlier tables are more important, so they grow faster.
        let incomplete =
            (0..panes.len()).filter(|at| usize::from(panes[*at].height) < tables[*at].len());
        let next = incomplete
            .min_by_key(|at| usize::from(panes[*at].height) * (2 + at))
            .unwrap_or(panes.len() - 1);
        panes[next].height += 1;
    }
    panes.extend((chart_lines > 0).then(|| PaneRow::single("", chart_lines - 1)));
    let panes = chrome::draw_panes(app, &panes, with_tabs, body, theme, buf);
    if let Some(charts) = panes.get(tables.len()) {
        Trends::for_requests(app, cluster).draw(theme, *charts, buf);
    }
    for (inside, lines) in panes.into_iter().zip(tables) {
        let skipped = app.traffic_scroll.min(lines.len().saturating_sub(inside.height.into()));
        draw_text(buf, inside, inside.x + 1, inside.y, &lines[0], theme.dim());
        for (y, line) in (inside.y + 1..inside.bottom()).zip(&lines[1 + skipped..]) {
            draw_text(buf, inside, inside.x + 1, y, line, Style::new());
        }
    }
    chrome::dim_if_stale(app, body, buf);
}

/// Returns the header line and the lines of the rows.
fn format_table(section: &Section, max_width: usize) -> Vec<String> {
    let header = Vec::from_iter(section.columns.iter().map(|it| it.to_lowercase()));
    let rows = || std::iter::once(&header).chain(&section.rows);
    let last = header.len() - 1;
    let widths = Vec::from_iter((0..last).map(|at| {
        rows()
            .map(|row| width(&row[at]))
            .max()
            .unwrap_or(0)
            .min(COLUMN_WIDTH_MAX.min(max_width / 5))
    }));
    let mut lines = Vec::new();
    for row in rows() {
        let mut start = String::new();
        for (cell, column) in row.iter().zip(&widths) {
            let cell = truncate_to_width(cell, *column);
            start += &format!("{cell}{}", " ".repeat(column + 2 - width(&cell)));
        }
        let indent = width(&start);
        let mut parts =
            wrap(&row[last], max_width.saturating_sub(indent), ROW_LINES_MAX).into_iter();
        lines.push(start + &parts.next().unwrap_or_default());
        lines.extend(parts.map(|part| " ".repeat(indent) + &part));
    }
    lines
}
