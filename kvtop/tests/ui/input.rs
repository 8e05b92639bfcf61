//! Tests of keyboard and mouse input: filtering, sorting, selection, history navigation and
//! copying.

use crate::fixture::{START, Scene, app_with_details, app_with_samples, draw, sample, text};
use crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use kvtop::app::{App, Effect, Screen};
use kvtop::event::{ClickTarget, Event, FeedEvent};
use kvtop::keymap::Action;
use kvtop::state::SortColumn;
use kvtop::view::{self, theme::Theme};
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;

pub(crate) fn type_keys(app: &mut App, keys: &str) {
    for c in keys.chars() {
        let code = match c {
            '\n' => KeyCode::Enter,
            '\u{1b}' => KeyCode::Esc,
            c => KeyCode::Char(c),
        };
        let event = Event::from_key(KeyEvent::new(code, KeyModifiers::NONE), app.is_typing());
        app.update(event.expect("the key is bound"), app.now);
    }
}

fn visible_node_names(app: &App) -> Vec<String> {
    app.visible_nodes().iter().map(|node| node.view.name.clone()).collect()
}

pub(crate) fn render_frame(app: &App) -> String {
    text(&draw(app, &Theme::MONO, 120, 40))
}

/// Clicks the first occurrence of `label` on the screen.
fn click_text(app: &mut App, label: &str) {
    let mut buf = Buffer::empty(Rect::new(0, 0, 120, 40));
    let spots = view::render(app, &Theme::MONO, buf.area, &mut buf);
    let (row, line) = (0..)
        .zip(text(&buf).lines().map(str::to_owned).collect::<Vec<_>>())
        .find(|(_, line)| line.contains(label))
        .expect("the text is on screen");
    let column =
        line[..line.find(label).expect("the line contains the text")].chars().count() as u16;
    let target = spots.target_at(column, row).expect("the text is clickable").clone();
    app.update(Event::Click(target), app.now);
}

#[test]
fn unreachable_node_that_may_be_running_is_not_safe_to_stop() {
    let scene = Scene::new(12, &[7]);
    let (mut app, mut safety) = (app_with_samples(&scene, 5), scene.safety());
    safety.nodes[6] = proto::v1::NodeSafety { node: "n7".into(), ..Default::default() };
    app.update(Event::Feed(FeedEvent::Safety(Box::new(safety))), app.now);
    app.show_screen(Screen::Nodes);
    type_keys(&mut app, "/n7\nj");
    let table = render_frame(&app);
    assert!(table.contains(" no ") && !table.contains("no: 0"), "{table}");
    type_keys(&mut app, "\n");
    let details = render_frame(&app);
    assert!(details.contains("no, the node may still be running"), "{details}");
}

#[test]
fn filter_hides_nodes_and_esc_clears_it() {
    let mut app = app_with_samples(&Scene::new(12, &[7]), 5);
    type_keys(&mut app, "/zone:b state!=down");
    assert!(app.is_typing() && render_frame(&app).contains(" /zone:b state!=down_"));
    assert_eq!(visible_node_names(&app), ["n1", "n10", "n4"]);
    type_keys(&mut app, "\n");
    assert!(!app.is_typing() && render_frame(&app).contains("3 of 12 match /zone:b state!=down"));
    type_keys(&mut app, "\u{1b}");
    assert_eq!(visible_node_names(&app).len(), 12);
    type_keys(&mut app, "/qqq\n");
    assert!(render_frame(&app).contains("no nodes match \"qqq\""), "q must not quit while typing");
    type_keys(&mut app, "/\u{1b}");
    assert_eq!(visible_node_names(&app).len(), 12);
}

#[test]
fn selected_node_stays_visible_when_it_stops_matching() {
    let mut app = app_with_samples(&Scene::new(12, &[7]), 5);
    type_keys(&mut app, "j/state:down\n");
    assert_eq!((visible_node_names(&app), app.selected.is_some()), (vec!["n7".to_owned()], true));
    sample(&mut app, Scene::new(12, &[3]).view(6), START + 6_000);
    assert_eq!(visible_node_names(&app), ["n7", "n3"], "n7 is back, and still selected");
    type_keys(&mut app, "/n3\n");
    assert_eq!((visible_node_names(&app), app.selected.clone()), (vec!["n3".to_owned()], None));
}

#[test]
fn header_click_and_sort_key_change_sort_order() {
    let mut app = app_with_samples(&Scene::new(12, &[7]), 5);
    app.show_screen(Screen::Nodes);
    // Include the trailing gap, because the list title also names the sort column.
    click_text(&mut app, "put/s  ");
    assert_eq!(app.sort, Some(SortColumn::Puts));
    assert_eq!(visible_node_names(&app)[0], "n12");
    assert_eq!(visible_node_names(&app)[11], "n7", "unknown values must sort last");
    assert!(
        render_frame(&app).contains("↓put/s") && render_frame(&app).contains("Nodes, by put/s")
    );
    click_text(&mut app, "put/s  ");
    assert!(render_frame(&app).contains("↑put/s"));
    assert_eq!(visible_node_names(&app)[11], "n12");
    while app.sort.is_some() {
        type_keys(&mut app, "s");
    }
    assert_eq!(visible_node_names(&app)[0], "n7", "unhealthy nodes must come first again");
}

#[test]
fn mouse_can_select_nodes_and_switch_tabs() {
    let mut app = app_with_samples(&Scene::new(12, &[7]), 5);
    click_text(&mut app, "█ n10 ");
    assert_eq!(app.selected_node().map(|node| node.view.name.as_str()), Some("n10"));
    click_text(&mut app, ">█ n10 ");
    assert_eq!(app.screen, Screen::Node);
    click_text(&mut app, "3 Lag");
    assert_eq!(app.screen, Screen::Lag);
    type_keys(&mut app, "\u{1b}1n");
    assert_eq!(
        app.selected_node().map(|node| node.view.name.as_str()),
        Some("n7"),
        "the next unhealthy node must be selected"
    );
}

#[test]
fn history_navigation_shows_earlier_states() {
    let mut app = app_with_samples(&Scene::new(3, &[2]), 40);
    for second in 41..=100 {
        sample(&mut app, Scene::new(3, &[]).view(second), START + second * 1_000);
    }
    assert!(render_frame(&app).contains("all 3 nodes up"));
    type_keys(&mut app, "[[[[[[[");
    let then = render_frame(&app);
    assert!(then.contains("n2 down") && then.contains("PAUSED 1m10s"), "{then}");
    let gets = app
        .cluster()
        .and_then(|cluster| cluster.total_rates().0)
        .expect("the past state has rates")
        .gets;
    assert!(gets > 0.0);
    type_keys(&mut app, "]]]]]]]");
    assert!(app.paused_since().is_none() && render_frame(&app).contains("LIVE"));
    app.update(Event::Click(ClickTarget::Time(START + 20_000)), app.now);
    assert_eq!(app.paused_since(), Some(START + 20_000));
    type_keys(&mut app, " ");
    assert!(app.paused_since().is_none());
}

#[test]
fn copy_key_copies_equivalent_kvctl_command() {
    let mut app = app_with_details(&Scene::growing(), 5);
    let mut copied = |keys: &str| {
        type_keys(&mut app, keys);
        match app.update(Event::Key(Action::Copy), app.now) {
            Effect::Copy(command) => {
                assert!(render_frame(&app).contains(&format!("copied: {command}")));
                command
            }
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(copied("1"), "kvctl status");
    assert_eq!(copied("7"), "kvctl ops show op-7f3a1b2c");
    assert_eq!(copied("2gj"), "kvctl ring show --node n14");
    assert_eq!(copied("4"), "kvctl nodes show n14");
}

#[test]
fn dragging_over_a_chart_zooms_to_that_range() {
    let mut app = app_with_samples(&Scene::new(3, &[]), 100);
    let at = |second: u64| START + second * 1_000;
    app.update(Event::Click(ClickTarget::Time(at(80))), app.now);
    app.update(Event::Dragged(at(30)), app.now);
    let cluster = app.cluster().expect("a sample has arrived");
    assert_eq!(
        app.highlighted_range(cluster),
        (at(30), at(80)),
        "the range must be highlighted during the drag"
    );
    app.update(Event::MouseReleased, app.now);
    assert_eq!((app.zoomed_range(), app.paused_since()), (Some((at(30), at(80))), Some(at(80))));
    type_keys(&mut app, "6");
    let zoomed = render_frame(&app);
    let is_axis = |line: &str| line.contains("22:13:50") && line.contains("22:14:40");
    assert!(zoomed.lines().any(is_axis), "{zoomed}");
    type_keys(&mut app, "z");
    assert!(!render_frame(&app).contains("22:13:50") && app.paused_since().is_some());
    type_keys(&mut app, " ");
    // A very short drag counts as a click.
    app.update(Event::Click(ClickTarget::Time(at(80))), app.now);
    app.update(Event::Dragged(at(82)), app.now);
    app.update(Event::MouseReleased, app.now);
    assert_eq!((app.zoomed_range(), app.paused_since()), (None, Some(at(80))));
    type_keys(&mut app, " ");
    assert!(app.paused_since().is_none());
}

#[test]
fn tab_cycles_through_the_views_except_at_a_prompt() {
    let mut app = app_with_samples(&Scene::new(3, &[]), 5);
    let press = |app: &mut App, code| {
        let event = Event::from_key(KeyEvent::new(code, KeyModifiers::NONE), app.is_typing());
        if let Some(event) = event {
            app.update(event, app.now);
        }
        app.screen
    };
    assert_eq!(press(&mut app, KeyCode::Tab), Screen::Ring);
    assert_eq!(press(&mut app, KeyCode::BackTab), Screen::Overview);
    assert_eq!(press(&mut app, KeyCode::BackTab), Screen::Traffic);
    assert_eq!(press(&mut app, KeyCode::BackTab), Screen::Log, "there is only one region");

    for prompt in [":", "/"] {
        type_keys(&mut app, prompt);
        assert_eq!(press(&mut app, KeyCode::Tab), Screen::Log);
        assert_eq!(press(&mut app, KeyCode::BackTab), Screen::Log);
        type_keys(&mut app, "\u{1b}");
    }
}

#[test]
fn zone_of_a_large_cluster_opens_with_a_click_or_a_key() {
    let (mut view, mut app) = (Scene::new(30, &[]).view(0), App::new(&[], 1_000, START));
    let zone = |name: &str| proto::v1::ZoneView { zone: name.into(), ..Default::default() };
    view.zones = ["a", "b", "c"].map(zone).into();
    sample(&mut app, view, START);
    assert!(render_frame(&app).contains("Ring by zone"));

    click_text(&mut app, " b ░");
    let frame = render_frame(&app);
    assert!(frame.contains("Ring in b") && frame.contains(" n28 "), "{frame}");
    assert_eq!(visible_node_names(&app).len(), 10);
    type_keys(&mut app, "o");
    assert!(render_frame(&app).contains("Ring in c"));
    type_keys(&mut app, "0");
    assert_eq!(visible_node_names(&app).len(), 30);
}
