//! The keyspaces screen: availability under the current and alternative values of N, R and W.

use crate::app::App;
use crate::state::{Level, mode_word};
use crate::view::canvas::Canvas;
use crate::view::number::UNKNOWN;
use crate::view::text::{below, put, shorten};
use crate::view::theme::{Theme, sign};
use crate::view::widgets::chrome::{self, Room, Said, boxes, lines, outdated, top};
use crate::view::widgets::frame::Band;
use crate::view::widgets::table::{At, Column, List};
use proto::v1::{KeyspaceView, QuorumMeaning};
use ratatui_core::layout::Rect;

const KEYSPACES: [Column<KeyspaceView>; 8] = [
    Column { title: "name", rank: 0, least: 10, right: false, cell: name },
    Column { title: "N", rank: 0, least: 1, right: true, cell: |it, _| number(it, |it| it.n) },
    Column { title: "R", rank: 0, least: 1, right: true, cell: |it, _| number(it, |it| it.r) },
    Column { title: "W", rank: 0, least: 1, right: true, cell: |it, _| number(it, |it| it.w) },
    Column { title: "mode", rank: 3, least: 6, right: false, cell: mode },
    Column { title: "gets", rank: 0, least: 9, right: false, cell: |it, _| fail(it, it.gets_fail) },
    Column { title: "puts", rank: 0, least: 9, right: false, cell: |it, _| fail(it, it.puts_fail) },
    Column { title: "one more failure", rank: 1, least: 16, right: false, cell: margin },
];

const MEANINGS: [Column<QuorumMeaning>; 8] = [
    Column {
        title: "N",
        rank: 0,
        least: 1,
        right: true,
        cell: |it, _| (it.n.to_string(), Level::Ok),
    },
    Column {
        title: "R",
        rank: 0,
        least: 1,
        right: true,
        cell: |it, _| (it.r.to_string(), Level::Ok),
    },
    Column {
        title: "W",
        rank: 0,
        least: 1,
        right: true,
        cell: |it, _| (it.w.to_string(), Level::Ok),
    },
    Column {
        title: "mode",
        rank: 2,
        least: 6,
        right: false,
        cell: |it, _| (mode_word(it.mode()).into(), Level::Ok),
    },
    Column {
        title: "gets fail",
        rank: 0,
        least: 9,
        right: true,
        cell: |it, _| failing(it.gets_fail),
    },
    Column {
        title: "puts fail",
        rank: 0,
        least: 9,
        right: true,
        cell: |it, _| failing(it.puts_fail),
    },
    Column { title: "tolerated node failures", rank: 3, least: 17, right: false, cell: survives },
    Column { title: "reads see latest write", rank: 1, least: 23, right: false, cell: overlaps },
];

/// Draws the keyspaces view.
pub(crate) fn render(app: &App, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let table = |at: &At<'_>, inside: Rect, buf: &mut Canvas<'_>| {
        keyspaces(app, at, theme, inside, buf);
    };
    match Room::of(area) {
        Room::Tiny => chrome::tiny(app, theme, area, buf, in_short),
        Room::Brief => chrome::brief(app, theme, area, true, buf, table),
        Room::Pane => chrome::pane(app, theme, area, "Keyspaces", buf, table),
        Room::Full => standard(app, theme, area, buf),
    }
}

fn standard(app: &App, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let Some((cluster, body)) = top(app, theme, area, true, [1, 0, 0], buf) else {
        return;
    };
    let at = At::of(app, cluster);
    let free = body.height.saturating_sub(3);
    let wanted = cluster.view.keyspaces.len() as u16 + 2;
    let upper = wanted.min(free.saturating_sub(8)).max(3);
    let name = app.keyspace().unwrap_or(UNKNOWN);
    let title = format!("{}: alternative quorums, given current node states", shorten(name, 24));
    let bands = [Band::one("Keyspaces", upper), Band::one(title, free - upper)];
    let inside = boxes(app, &bands, true, body, theme, buf);
    keyspaces(app, &at, theme, inside[0], buf);
    what_if(&at, name, theme, inside[1], buf);
    outdated(app, body, buf);
}

fn in_short(at: &At<'_>) -> Said {
    let line = |view: &KeyspaceView| {
        let (text, level) = fail(view, view.puts_fail.max(view.gets_fail));
        (format!("{} {text}", name(view, at).0), level)
    };
    at.cluster.view.keyspaces.iter().map(line).collect()
}

fn keyspaces(app: &App, at: &At<'_>, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let (rows, chosen) = (&at.cluster.view.keyspaces, Some(app.keyspace_row()));
    List { rows, from: 0, chosen, what: "keyspaces", columns: &KEYSPACES }
        .draw(at, theme, area, buf);
}

fn what_if(at: &At<'_>, name: &str, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let Some(meanings) = at.cluster.meanings(name, at.shown) else {
        put(buf, area, area.x + 1, area.y, "? waiting for quorum analysis", theme.dim());
        return;
    };
    let rows = Rect { height: area.height.min(meanings.len() as u16 + 1), ..area };
    List { rows: meanings, from: 0, chosen: None, what: "settings", columns: &MEANINGS }
        .draw(at, theme, rows, buf);
    let words = [
        "first row = current settings; fail = number of unavailable partitions",
        "sloppy: fallbacks accept puts for down nodes, so gets may miss those puts",
        "",
        &format!("to change: kvctl quorum set -k {name} --r 2 --w 2"),
    ];
    let said: Said = words.iter().map(|text| ((*text).to_owned(), Level::Ok)).collect();
    lines(&said, theme, below(area, rows.height + 1), buf);
}

// === cells ===

fn name(view: &KeyspaceView, _: &At<'_>) -> (String, Level) {
    let name = view.keyspace.as_ref().map_or(UNKNOWN, |keyspace| &keyspace.name);
    (shorten(name, 24), Level::Ok)
}

fn number(view: &KeyspaceView, of: fn(&proto::v1::Keyspace) -> u32) -> (String, Level) {
    let text = view.keyspace.as_ref().map_or_else(|| UNKNOWN.into(), |it| of(it).to_string());
    (text, Level::Ok)
}

fn mode(view: &KeyspaceView, _: &At<'_>) -> (String, Level) {
    (view.keyspace.as_ref().map_or(UNKNOWN, |it| mode_word(it.mode())).into(), Level::Ok)
}

/// Formats `ok`, or the number of partitions in which requests fail.
fn fail(view: &KeyspaceView, partitions: u32) -> (String, Level) {
    match partitions {
        0 => ("ok".into(), Level::Ok),
        some => (format!("{} {some}/{}", sign(Level::Critical), view.partitions), Level::Critical),
    }
}

/// Describes the effect of one more node failure.
fn margin(view: &KeyspaceView, _: &At<'_>) -> (String, Level) {
    match (view.no_margin, view.by_fallbacks) {
        (0, 0) => ("no impact".into(), Level::Ok),
        (0, by) => (format!("{} {by} use fallbacks", sign(Level::Warn)), Level::Warn),
        (some, _) => (format!("{} {some} below R or W", sign(Level::Warn)), Level::Warn),
    }
}

fn failing(partitions: u32) -> (String, Level) {
    match partitions {
        0 => ("0 ".into(), Level::Ok),
        some => (format!("{some}{}", sign(Level::Critical)), Level::Critical),
    }
}

fn survives(it: &QuorumMeaning, _: &At<'_>) -> (String, Level) {
    (format!("gets {}, puts {}", it.gets_survive, it.puts_survive), Level::Ok)
}

fn overlaps(it: &QuorumMeaning, _: &At<'_>) -> (String, Level) {
    (if it.overlaps { "always" } else { "not always" }.into(), Level::Ok)
}
