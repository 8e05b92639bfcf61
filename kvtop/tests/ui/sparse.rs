//! Tests of sparse clusters, whose samples list one page of nodes.

use crate::fixture::{START, Scene, app_with_samples, connecting, draw, sample, text};
use kvtop::app::{App, Screen};
use kvtop::event::{Event, FeedEvent};
use kvtop::keymap::{Action, PageAction};
use kvtop::state::{DetailQuery, PageQuery};
use kvtop::view::theme::Theme;
use proto::v1::{ClusterView, ZoneView};
use std::ops::Range;

const SCREENS: [Screen; 9] = [
    Screen::Overview,
    Screen::Ring,
    Screen::Lag,
    Screen::Nodes,
    Screen::Keyspaces,
    Screen::Requests,
    Screen::Moves,
    Screen::Log,
    Screen::Regions,
];

/// Builds a page of a cluster of 20,000 nodes, three of which are down outside the page.
fn page(nodes: Range<usize>, second: u64) -> ClusterView {
    let zone = |zone: &str, nodes_up| ZoneView {
        region: "eu".into(),
        zone: zone.into(),
        nodes: 10_000,
        nodes_up,
        share_ratio: 0.5,
        ..Default::default()
    };
    let view = Scene::new(12, &[]).view(second);
    ClusterView {
        sparse: true,
        zones: vec![zone("a", 10_000), zone("b", 9_997)],
        next_page: format!("n{}", nodes.end),
        nodes: view.nodes[nodes].to_vec(),
        ..view
    }
}

fn app_with_page(nodes: Range<usize>) -> App {
    let mut app = App::new(&[], 1_000, START);
    for second in 0..3 {
        sample(&mut app, page(nodes.clone(), second), START + second * 1_000);
    }
    app
}

/// Presses a key and returns the page that the dashboard then requests.
fn press(app: &mut App, action: Action) -> PageQuery {
    app.update(Event::Key(action), START);
    app.required_details().page
}

fn frame(app: &App, width: u16, height: u16) -> String {
    text(&draw(app, &Theme::MONO, width, height))
}

#[test]
fn node_counts_include_nodes_outside_the_page() {
    let app = app_with_page(0..4);
    let overview = frame(&app, 80, 24);
    let has_row = |row: [&str; 4]| {
        overview.split('│').any(|cells| cells.replace('▲', "").split_whitespace().take(4).eq(row))
    };
    assert!(has_row(["eu", "(all)", "20000", "3"]), "{overview}");
    assert!(has_row(["eu", "a", "10000", "0"]), "{overview}");
    assert!(overview.contains("Ring by zone") && overview.contains("✖b"), "{overview}");
    let tiny = frame(&app, 28, 10);
    assert!(tiny.contains("3 of 20000 down") && !tiny.contains("nodes up"), "{tiny}");
}

#[test]
fn every_view_labels_its_page_even_if_it_is_empty() {
    for nodes in [0, 4] {
        let mut app = app_with_page(0..nodes);
        for screen in SCREENS {
            app.show_screen(screen);
            for (width, height) in [(50, 13), (72, 21), (120, 37), (160, 50)] {
                let frame = frame(&app, width, height);
                assert!(frame.contains(&format!("cover {nodes} of 20000 nodes")), "{frame}");
            }
        }
    }
}

#[test]
fn keys_turn_and_narrow_pages() {
    let mut app = app_with_page(0..4);
    let next = Action::Page(PageAction::Next);
    assert_eq!(press(&mut app, next).after, "n4");
    assert_eq!(press(&mut app, next).after, "n4", "the second page has not arrived");
    sample(&mut app, page(4..8, 3), START + 3_000);
    assert_eq!(press(&mut app, next).after, "n8");
    assert_eq!(press(&mut app, Action::Page(PageAction::Previous)).after, "n4");
    let zone = PageQuery { region: "eu".into(), zone: "b".into(), ..Default::default() };
    assert_eq!(press(&mut app, Action::Page(PageAction::PreviousZone)), zone);
    let unhealthy = press(&mut app, Action::Page(PageAction::ToggleUnhealthy));
    assert_eq!(unhealthy, PageQuery { unhealthy: true, ..zone });
    assert_eq!(press(&mut app, Action::Enter).to_proto().names.len(), 1);
    assert_eq!(press(&mut app, Action::Escape), unhealthy);
    assert_eq!(press(&mut app, Action::Page(PageAction::Reset)), PageQuery::default());
}

#[test]
fn page_keys_do_nothing_in_a_full_mesh() {
    for mut app in [connecting(), app_with_samples(&Scene::new(3, &[]), 1)] {
        let query = press(&mut app, Action::Page(PageAction::ToggleUnhealthy));
        assert_eq!(query, PageQuery::default());
    }
}

#[test]
fn history_is_dropped_when_the_page_changes() {
    let mut app = app_with_page(0..4);
    let before = app.cluster().unwrap().clone();
    assert!(before.history.count_points_with_rates() > 0);
    sample(&mut app, page(4..8, 3), START + 3_000);
    let after = app.cluster().unwrap();
    assert_eq!(after.history.count_points_with_rates(), 0);
    assert!(after.series(&before.nodes[0]).is_none());
}

#[test]
fn views_and_recordings_do_not_request_all_partitions_or_logs() {
    let mut app = app_with_page(0..4);
    let mut query = app.required_details();
    assert!(std::mem::take(&mut query.safety) && !query.is_any_requested());
    for screen in SCREENS {
        app.show_screen(screen);
        let query = app.all_details();
        assert!(!query.partitions && !query.events && !query.repair, "{query:?}");
    }
}

#[test]
fn switching_views_does_not_repeat_requests() {
    let (mut app, mut fetched) = (app_with_page(0..4), DetailQuery::default());
    let due = [Screen::Keyspaces, Screen::Nodes, Screen::Keyspaces, Screen::Nodes].map(|screen| {
        app.show_screen(screen);
        let mut query = app.required_details();
        query.skip_fetched(&mut fetched);
        query.is_any_requested()
    });
    assert_eq!(due, [true, true, false, false]);
}

#[test]
fn stop_safety_lasts_between_polls_until_a_node_fails() {
    let mut app = app_with_page(0..4);
    app.update(Event::Feed(FeedEvent::Safety(Box::new(Scene::new(12, &[]).safety()))), START);
    sample(&mut app, page(0..4, 30), START + 30_000);
    assert!(app.cluster().unwrap().has_stop_safety(app.now));
    let mut view = page(0..4, 31);
    view.zones[0].nodes_up -= 1;
    sample(&mut app, view, START + 31_000);
    assert!(!app.cluster().unwrap().has_stop_safety(app.now));
}

#[test]
fn replicas_outside_the_page_are_not_unknown_or_leaving() {
    let (mut app, scene) = (app_with_page(0..1), Scene::growing());
    app.update(Event::Feed(FeedEvent::Layout(Box::new(scene.layout()))), START);
    app.update(Event::Feed(FeedEvent::Ops(Box::new(scene.ops(2)))), START);
    app.show_screen(Screen::Ring);
    let ring = frame(&app, 160, 50);
    assert!(ring.contains("n2 ") && !ring.contains("n2?") && !ring.contains("leaving"), "{ring}");
}

fn app_with_view(view: ClusterView) -> App {
    let mut app = App::new(&[], 1_000, START);
    sample(&mut app, view, START);
    app
}

#[test]
fn many_zones_do_not_displace_nodes_or_hide_an_unhealthy_region() {
    let zone = |at: u32| ZoneView {
        region: format!("r{}", at / 5),
        zone: format!("z{}", at % 5),
        nodes: 10,
        nodes_up: 10 - u32::from(at == 39),
        share_ratio: 0.025,
        ..Default::default()
    };
    let mut view = ClusterView { zones: (0..40).map(zone).collect(), ..page(0..12, 0) };
    view.verdict = Scene::new(12, &[7]).view(0).verdict;
    let app = app_with_view(view);
    for (width, height) in [(60, 24), (80, 24), (80, 28), (110, 32), (120, 37), (160, 50)] {
        let frame = frame(&app, width, height);
        let is_listed = |node: &u32| frame.contains(&format!("│ █ n{node} "));
        assert!((1..=12).filter(is_listed).count() >= 6, "{frame}");
        assert!(frame.contains(" r7 ") || frame.contains("✖r7"), "{frame}");
    }
}

#[test]
fn failing_partitions_are_marked_although_default_has_all_replicas() {
    let mut view = page(0..12, 0);
    let mut other = view.keyspaces[0].clone();
    other.keyspace.as_mut().unwrap().name = "orders".into();
    other.puts_fail = 1;
    view.keyspaces.push(other);
    let older_kvd = frame(&app_with_view(view.clone()), 110, 32);
    assert!(older_kvd.contains("│ ??????") && older_kvd.contains("? may fail"), "{older_kvd}");

    let mut bitmap = vec![0_u8; 16];
    bitmap[1] = 0b10; // Partition 9, which is in the third cell.
    view.failing_partitions = bitmap.into();
    let app = app_with_view(view);
    let (large, small) = (frame(&app, 110, 32), frame(&app, 80, 24));
    assert!(large.contains("│ ▆▆F▆▆▆") && large.contains("F failing"), "{large}");
    assert!(large.contains("keyspace default"), "{large}");
    assert!(small.contains("1 failing"), "{small}");
}

#[test]
fn page_is_reset_when_its_zone_is_removed() {
    let mut app = app_with_page(0..4);
    press(&mut app, Action::Page(PageAction::PreviousZone));
    sample(&mut app, page(0..4, 3), START + 3_000);
    assert_eq!(app.required_details().page.zone, "b");
    let mut view = page(0..0, 4);
    view.zones.pop();
    sample(&mut app, view, START + 4_000);
    assert_eq!(app.required_details().page, PageQuery::default());
    assert!(app.notice().is_some());
}
