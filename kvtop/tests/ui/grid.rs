//! Draws every view over a grid of terminal sizes and cluster shapes, and looks for layout defects.

use crate::fixture::{Scene, app_with_details, draw, text};
use crate::frames::{make_cut_region_app, make_regional_app, make_traffic_app, press_keys};
use kvtop::app::{App, Permissions};
use kvtop::keymap::Action;
use kvtop::view::theme::{Palette, Theme};
use std::collections::BTreeSet;

const WIDTHS: [u16; 9] = [40, 51, 60, 73, 80, 100, 120, 160, 200];
const HEIGHTS: [u16; 6] = [10, 15, 24, 36, 45, 60];

/// The keys that open each view.
const VIEWS: [&[Action]; 13] = [
    &[Action::Overview],
    &[Action::Ring],
    &[Action::Ring, Action::Right],
    &[Action::Lag],
    &[Action::Nodes],
    &[Action::Nodes, Action::Down, Action::Enter],
    &[Action::Keyspaces],
    &[Action::Requests],
    &[Action::Moves],
    &[Action::Log],
    &[Action::Regions],
    &[Action::Regions, Action::Down, Action::Enter],
    &[Action::Traffic],
];

/// Returns the title of each pane that has no content.
fn find_empty_panes(frame: &str) -> Vec<String> {
    let rows = Vec::from_iter(frame.lines().map(|line| Vec::from_iter(line.chars())));
    let mut empty = Vec::new();
    for (y, row) in rows.iter().enumerate() {
        let has_title =
            |x: &usize| "╭├┬┼".contains(row[*x]) && row[x + 1..].starts_with(&['─', ' ']);
        for x in (0..row.len()).filter(has_title) {
            let inside =
                rows[y + 1..].iter().take_while(|row| matches!(row.get(x), Some('│' | '┤')));
            let mut cells = inside
                .flat_map(|row| row[x + 1..].iter().take_while(|cell| !"│├".contains(**cell)));
            if cells.all(|cell| *cell == ' ') {
                empty.push(row[x + 3..].iter().take_while(|cell| **cell != '─').collect());
            }
        }
    }
    empty
}

/// Returns each figure that ends at an edge or an ellipsis, and is only the start of a figure in
/// `complete`.
fn find_clipped_figures(frame: &str, width: u16, complete: &BTreeSet<&str>) -> Vec<String> {
    let lines = frame.lines().map(|line| format!("{line:<0$}│", usize::from(width)));
    let lines = Vec::from_iter(lines);
    let cells = lines.iter().flat_map(|line| line.split(['│', '╮', '┤', '┬', '╯', '…']));
    let last_words = cells.filter_map(|cell| cell.rsplit(' ').next());
    let is_clipped = |word: &&str| {
        word.starts_with(|first: char| first.is_ascii_digit())
            && !complete.contains(word)
            && complete.iter().any(|figure| figure.starts_with(word))
    };
    last_words.filter(is_clipped).map(str::to_owned).collect()
}

fn check_views(app: App) {
    let (app, mut defects) = (make_traffic_app(app), Vec::new());
    let theme = Theme { palette: Palette::Rgb, ..Theme::MONO };
    for keys in VIEWS {
        let mut app = app.clone();
        press_keys(&mut app, keys);
        let large = text(&draw(&app, &theme, 400, 100));
        let complete = BTreeSet::from_iter(large.split([' ', '│', '…', '\n']));
        for (width, height) in WIDTHS.into_iter().flat_map(|width| HEIGHTS.map(|it| (width, it))) {
            let frame = text(&draw(&app, &theme, width, height));
            let empty = find_empty_panes(&frame);
            let clipped = find_clipped_figures(&frame, width, &complete);
            if !empty.is_empty() || !clipped.is_empty() {
                eprintln!("{frame}");
                defects.push(format!(
                    "{keys:?} {width}x{height}: empty {empty:?}, clipped {clipped:?}"
                ));
            }
        }
    }
    assert!(defects.is_empty(), "{}", defects.join("\n"));
}

#[test]
fn checks_find_an_empty_pane_and_a_clipped_figure() {
    let frame = "╭─ Lag ─┬─ Log ─╮\n│ n7 4m2│       │\n╰───────┴───────╯\n";
    assert_eq!(find_empty_panes(frame), ["Log "]);
    assert_eq!(find_clipped_figures(frame, 17, &["4m27s"].into()), ["4m2"]);
}

#[test]
fn tiny_terminals_never_cause_a_panic() {
    let mut app = make_traffic_app(app_with_details(&Scene::growing(), 3));
    app.permissions = Permissions::Admin { cluster_id: String::new(), protected: None };
    let overlays: [&[Action]; 3] = [&[Action::Help], &[Action::Admin], &[Action::Command]];
    for keys in VIEWS.into_iter().chain(overlays) {
        let mut app = app.clone();
        press_keys(&mut app, keys);
        // These sizes include the smallest of each layout.
        for width in [0, 1, 2, 3, 24, 30, 50, 72] {
            for height in [0, 1, 2, 3, 6, 12, 20] {
                draw(&app, &Theme::MONO, width, height);
            }
        }
    }
}

#[test]
fn small_clusters_have_no_layout_defects() {
    check_views(app_with_details(&Scene::new(1, &[]), 10));
    check_views(app_with_details(&Scene::new(3, &[2]), 10));
}

#[test]
fn changing_clusters_have_no_layout_defects() {
    check_views(app_with_details(&Scene::troubled(), 10));
    check_views(app_with_details(&Scene::growing(), 10));
}

#[test]
fn regional_clusters_have_no_layout_defects() {
    check_views(make_regional_app());
    check_views(make_cut_region_app());
}

#[test]
fn large_cluster_has_no_layout_defects() {
    check_views(app_with_details(&Scene { bits: 10, ..Scene::new(100, &[23, 61]) }, 3));
}
