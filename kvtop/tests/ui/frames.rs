//! Snapshot and rendering tests for every view at every layout size.

use crate::fixture::{
    Scene, app_with_details, app_with_samples, connecting, draw, sample, stale, text,
};
use kvtop::app::App;
use kvtop::event::Event;
use kvtop::keymap::{Action, BINDINGS};
use kvtop::view::theme::{Palette, Theme};
use proto::v1::{RegionLink, RegionTraffic, RegionView};
use ratatui::style::{Color, Modifier};
use rustix::time::{ClockId, clock_gettime};
use std::sync::LazyLock;
use std::time::Duration;

const SIZES: [(u16, u16); 6] = [(120, 40), (80, 24), (60, 15), (40, 10), (20, 5), (10, 1)];

fn make_overview_apps() -> Vec<(&'static str, App)> {
    vec![
        ("connecting", connecting()),
        ("healthy-3", app_with_samples(&Scene::new(3, &[]), 75)),
        ("degraded-3", app_with_samples(&Scene::new(3, &[2]), 75)),
        ("degraded-12", app_with_samples(&Scene::new(12, &[7]), 75)),
        ("stale-12", stale()),
    ]
}

/// Named dashboard fixtures that cover every view except the overview. They are built once and
/// shared by several tests.
static VIEWS: LazyLock<Vec<(String, App)>> = LazyLock::new(make_view_apps);

fn make_view_apps() -> Vec<(String, App)> {
    let scenes = [
        ("healthy-3", app_with_details(&Scene::new(3, &[]), 75), "n2"),
        ("degraded-12", app_with_details(&Scene::troubled(), 75), "n7"),
        ("stale-12", stale(), "n7"),
    ];
    let mut views = Vec::new();
    for (scene, app, name) in scenes {
        for (view, action) in [("lag", Action::Lag), ("nodes", Action::Nodes)] {
            let mut app = app.clone();
            press_keys(&mut app, &[action]);
            views.push((format!("{view}-{scene}"), app));
        }
        views.push((format!("node-{scene}"), open_node_details(app, name)));
    }
    let troubled = app_with_details(&Scene::troubled(), 75);
    for (view, action) in
        [("keyspaces", Action::Keyspaces), ("requests", Action::Requests), ("log", Action::Log)]
    {
        let mut app = troubled.clone();
        press_keys(&mut app, &[action]);
        views.push((format!("{view}-degraded-12"), app));
    }
    let mut app = connecting();
    press_keys(&mut app, &[Action::Lag]);
    views.push(("lag-connecting".into(), app));
    views.push(("traffic-degraded-12".into(), make_traffic_app(troubled.clone())));
    views.extend(make_ring_and_moves_apps());
    for (scene, mut app) in [("cut-9", make_cut_region_app()), ("none-12", troubled)] {
        press_keys(&mut app, &[Action::Regions]);
        views.push((format!("regions-{scene}"), app));
    }
    views
}

pub(crate) fn make_traffic_app(mut app: App) -> App {
    use proto::v1::{ClientTraffic, HotKey, RedisRejection, TrafficReply};
    let client = |rank: u32| ClientTraffic {
        client: format!("token:app{rank}"),
        keyspace: "sessions".into(),
        requests_per_second: (9000 / rank).into(),
        ..Default::default()
    };
    let report = TrafficReply {
        clients: (1..30).map(client).collect(),
        hot_keys: vec![HotKey {
            node: "n2".into(),
            keyspace: "sessions".into(),
            key: "user\x1b[2J".into(),
            share_ratio: 0.6,
            requests_per_second: 5400.0,
            is_group: false,
        }],
        redis_rejections: vec![RedisRejection {
            count: 150,
            client: "10.0.0.7".into(),
            message: "scripts are disabled; to enable them: kvctl redis map 0 sessions --scripts"
                .into(),
            ..Default::default()
        }],
        nodes: 12,
        nodes_reporting: 11,
        ..Default::default()
    };
    app.update(Event::Feed(kvtop::event::FeedEvent::Traffic(Box::new(report))), app.now);
    press_keys(&mut app, &[Action::Traffic]);
    app
}

#[test]
fn narrow_traffic_table_clips_only_its_last_column() {
    let app = make_traffic_app(app_with_samples(&Scene::new(3, &[]), 3));
    let frame = text(&draw(&app, &Theme::MONO, 50, 12));
    assert!(frame.contains("token:ap…  sessions  9.00k") && frame.contains("errors"), "{frame}");
}

#[test]
fn enter_leads_from_a_region_to_a_zone_to_its_nodes_and_escape_leads_back() {
    let (mut view, mut app) = (Scene::new(4, &[]).view(0), connecting());
    view.regions =
        ["eu", "us"].map(|name| RegionView { name: name.into(), ..Default::default() }).into();
    view.zones.clear();
    for (node, (region, zone)) in
        view.nodes.iter_mut().zip([("eu", "a"), ("eu", "b"), ("us", "a"), ("us", "b")])
    {
        (node.region, node.zone) = (region.into(), zone.into());
        view.zones.push(proto::v1::ZoneView {
            region: region.into(),
            zone: zone.into(),
            ..Default::default()
        });
    }
    let now = view.observed_at_ms;
    sample(&mut app, view, now);
    press_keys(
        &mut app,
        &[Action::Regions, Action::Down, Action::Enter, Action::Down, Action::Enter],
    );
    assert_eq!(Vec::from_iter(app.visible_nodes().iter().map(|it| &it.view.name)), ["n4"]);
    press_keys(&mut app, &[Action::Escape, Action::Escape]);
    assert_eq!((app.screen, app.visible_nodes().len()), (kvtop::app::Screen::Regions, 4));
}

/// Builds a dashboard for three regions, of which `ap` has been cut off for 90 seconds.
pub(crate) fn make_cut_region_app() -> App {
    const NAMES: [&str; 3] = ["ap", "eu", "us"];
    let (scene, mut app) = (Scene::new(9, &[7, 8, 9]), connecting());
    for second in 0..10 {
        let mut view = scene.view(second);
        let now = view.observed_at_ms;
        let link = |from: &str, to: &str| match (from, to) {
            ("ap", _) => RegionLink { to: to.into(), ..Default::default() },
            (_, "ap") => RegionLink {
                to: to.into(),
                complete: true,
                since_ms: now - 90_000,
                hint_keys: 5400,
                hint_bytes: 3 << 20,
                ..Default::default()
            },
            _ => RegionLink {
                to: to.into(),
                complete: true,
                round_trip_us: 150_400,
                sent_bytes: second << 20,
                checked_at_ms: now - 20_000,
                ..Default::default()
            },
        };
        let region = |name: &str| RegionView {
            name: name.into(),
            nodes: 3,
            nodes_up: if name == "ap" { 0 } else { 3 },
            keyspaces: vec!["default".into()],
            links: NAMES.iter().filter(|to| **to != name).map(|to| link(name, to)).collect(),
            ..Default::default()
        };
        view.regions = NAMES.map(region).into();
        for (node, (from, to)) in view.nodes.iter_mut().zip([("eu", "us"), ("us", "eu")]) {
            let traffic = RegionTraffic {
                region: to.into(),
                sent_bytes: second << 20,
                round_trip_us: 150_400,
            };
            (node.region, node.stats.get_or_insert_default().region_traffic) =
                (from.into(), vec![traffic]);
        }
        sample(&mut app, view, now);
    }
    app
}

/// Builds named dashboard fixtures for the Ring and Moves views. The fixtures cover a rebalancing
/// cluster, an idle cluster and a dashboard that has not connected yet.
fn make_ring_and_moves_apps() -> Vec<(String, App)> {
    let scenes = [
        ("healthy-3", app_with_details(&Scene::new(3, &[]), 75)),
        ("degraded-12", app_with_details(&Scene::troubled(), 75)),
        ("growing-15", app_with_details(&Scene::growing(), 75)),
        ("many-100", app_with_details(&Scene { bits: 12, ..Scene::new(100, &[23, 61]) }, 3)),
        ("untold-12", app_with_samples(&Scene::new(12, &[]), 75)),
        ("connecting", connecting()),
    ];
    let views = [("ring", Action::Ring), ("moves", Action::Moves)];
    let mut changes = Vec::new();
    for (scene, app) in scenes {
        for (view, action) in views {
            let mut app = app.clone();
            press_keys(&mut app, &[action]);
            changes.push((format!("{view}-{scene}"), app));
        }
        if scene == "growing-15" {
            changes.push((format!("overview-{scene}"), app));
        }
    }
    changes
}

/// Opens the detail view of the named node.
fn open_node_details(mut app: App, name: &str) -> App {
    let node = app.visible_nodes().into_iter().find(|node| node.view.name == name);
    app.selected = node.map(|node| node.uid.clone());
    press_keys(&mut app, &[Action::Nodes, Action::Enter]);
    app
}

pub(crate) fn press_keys(app: &mut App, actions: &[Action]) {
    for action in actions {
        app.update(Event::Key(*action), app.now);
    }
}

#[test]
fn overview_matches_snapshots_at_every_size() {
    for (scene, app) in make_overview_apps() {
        for (width, height) in SIZES {
            let frame = text(&draw(&app, &Theme::MONO, width, height));
            insta::assert_snapshot!(format!("{scene}-{width}x{height}"), frame);
        }
    }
}

#[test]
fn other_views_match_snapshots_at_every_size() {
    for (view, app) in VIEWS.clone() {
        for (width, height) in SIZES {
            let frame = text(&draw(&app, &Theme::MONO, width, height));
            insta::assert_snapshot!(format!("{view}-{width}x{height}"), frame);
        }
    }
}

#[test]
fn views_fill_a_large_screen() {
    let (mut healthy, mut degraded, mut growing) = (
        app_with_details(&Scene::new(3, &[]), 600),
        app_with_details(&Scene::troubled(), 600),
        app_with_details(&Scene::growing(), 600),
    );
    let views = [("overview", Action::Overview), ("ring", Action::Ring), ("nodes", Action::Nodes)];
    for (scene, app) in
        [("healthy-3", &mut healthy), ("degraded-12", &mut degraded), ("growing-15", &mut growing)]
    {
        for (view, action) in views {
            press_keys(app, &[action]);
            let frame = text(&draw(app, &Theme::MONO, 160, 48));
            insta::assert_snapshot!(format!("{view}-{scene}-160x48"), frame);
        }
    }
}

#[test]
fn syncing_and_unknown_node_details_match_snapshots() {
    let app = app_with_details(&Scene::troubled(), 75);
    for name in ["n4", "n9"] {
        let frame = text(&draw(&open_node_details(app.clone(), name), &Theme::MONO, 80, 24));
        insta::assert_snapshot!(format!("node-{name}-80x24"), frame);
    }
}

#[test]
fn unknown_lag_is_never_shown_as_zero() {
    let mut app = app_with_details(&Scene::troubled(), 75);
    press_keys(&mut app, &[Action::Lag]);
    let order: Vec<_> = app.visible_nodes().iter().map(|node| node.view.name.clone()).collect();
    assert_eq!(order[..3], ["n4", "n7", "n1"], "the worst lag must come first, then unknown lag");
    let frame = text(&draw(&app, &Theme::MONO, 120, 40));
    let row = |name: &str| {
        let start = format!("│ █ {name} ");
        let row = frame.lines().find(|line| line.starts_with(&start)).expect("the node has a row");
        row.split_whitespace().map(str::to_owned).collect::<Vec<_>>()
    };
    assert!(row("n7").contains(&"≥4m27s".to_owned()), "n9 may hold more hints: {:?}", row("n7"));
    assert!(row("n1").contains(&"known".to_owned()) && !row("n1").contains(&"0".to_owned()));
    assert!(frame.contains("? no reply from n7 n9"), "{frame}");
}

#[test]
fn lag_view_shows_drain_rate_and_eta_while_catching_up() {
    let mut app = app_with_details(&Scene { catching_up: vec![2], ..Scene::new(3, &[]) }, 75);
    press_keys(&mut app, &[Action::Lag]);
    let frame = text(&draw(&app, &Theme::MONO, 120, 40));
    assert!(
        frame.contains("catching up 40/s") && frame.contains("1m25s"),
        "3,400 keys at 40 per second: {frame}"
    );
    app = app_with_details(&Scene { catching_up: vec![2], ..Scene::new(3, &[]) }, 170);
    press_keys(&mut app, &[Action::Lag]);
    let frame = text(&draw(&app, &Theme::MONO, 120, 40));
    assert!(
        frame.contains("0/128 partitions lagging") && frame.contains("no pending hints"),
        "{frame}"
    );
}

#[test]
fn closing_node_details_returns_to_previous_view() {
    let mut app = app_with_samples(&Scene::new(12, &[7]), 5);
    press_keys(&mut app, &[Action::Lag, Action::Down, Action::Enter]);
    assert_eq!(app.screen, kvtop::app::Screen::Node);
    let first = app.selected.clone();
    press_keys(&mut app, &[Action::Down]);
    assert_ne!(app.selected, first, "the next node must be selected");
    press_keys(&mut app, &[Action::Escape]);
    assert_eq!(app.screen, kvtop::app::Screen::Lag);
    assert!(app.selected.is_some());
    press_keys(&mut app, &[Action::Escape, Action::Overview]);
    assert_eq!(app.selected, None);
    // The detail view closes when its node leaves the cluster.
    press_keys(&mut app, &[Action::Last, Action::Enter]);
    sample(&mut app, Scene::new(3, &[]).view(6), crate::fixture::START + 6_000);
    assert_eq!((app.screen, app.selected), (kvtop::app::Screen::Overview, None));
}

#[test]
fn selection_help_and_ascii_mode_match_snapshots() {
    let mut app = app_with_samples(&Scene::new(12, &[7]), 75);
    let ascii = Theme { ascii: true, ..Theme::MONO };
    let frame = text(&draw(&app, &ascii, 80, 24));
    assert!(frame.is_ascii());
    insta::assert_snapshot!("ascii-80x24", frame);
    press_keys(&mut app, &[Action::Last]);
    insta::assert_snapshot!("selected-80x24", text(&draw(&app, &Theme::MONO, 80, 24)));
    press_keys(&mut app, &[Action::Help]);
    insta::assert_snapshot!("help-80x24", text(&draw(&app, &Theme::MONO, 80, 24)));
}

#[test]
fn text_is_identical_with_and_without_color() {
    let scenes = make_overview_apps().into_iter().map(|(scene, app)| (scene.to_owned(), app));
    for (scene, app) in scenes.chain(VIEWS.clone()) {
        for (width, height) in SIZES {
            let mono = draw(&app, &Theme::MONO, width, height);
            for palette in [Palette::Ansi16, Palette::Indexed, Palette::Rgb] {
                let colour = draw(&app, &Theme { palette, ..Theme::MONO }, width, height);
                // Only the ring is drawn differently, with fills instead of colors.
                if !text(&mono).contains("─ Ring") {
                    assert_eq!(text(&colour), text(&mono), "{scene} {width}x{height}");
                }
                assert_eq!(list_words(&colour), list_words(&mono), "{scene} {width}x{height}");
            }
            assert!(
                mono.content.iter().all(|cell| cell.fg == Color::Reset && cell.bg == Color::Reset),
                "the monochrome theme must not set colors: {scene} {width}x{height}"
            );
        }
    }
}

fn list_words(buf: &ratatui::buffer::Buffer) -> Vec<String> {
    let frame = text(buf);
    let words = frame.split(|symbol: char| !symbol.is_ascii_graphic());
    words.filter(|word| !word.is_empty()).map(str::to_owned).collect()
}

#[test]
fn red_and_amber_appear_only_in_a_degraded_cluster() {
    let theme = Theme { palette: Palette::Rgb, ..Theme::MONO };
    let count_warm_cells = |app: &App| {
        let is_warm = |color| matches!(color, Color::Rgb(r, g, b) if r > g && g > b && r - b > 60);
        draw(app, &theme, 80, 24)
            .content
            .iter()
            .filter(|cell| is_warm(cell.fg) || is_warm(cell.bg))
            .count()
    };
    assert_eq!(count_warm_cells(&app_with_samples(&Scene::new(3, &[]), 75)), 0);
    assert!(count_warm_cells(&app_with_samples(&Scene::new(3, &[2]), 75)) > 20);
}

#[test]
fn selected_row_is_marked_and_highlighted() {
    for (width, height) in [(120, 40), (80, 24), (60, 15), (40, 10)] {
        let mut app = app_with_samples(&Scene::new(12, &[7]), 5);
        for step in 0..12 {
            press_keys(&mut app, &[Action::Down]);
            let name = app.visible_nodes()[step].view.name.clone();
            let buf = draw(&app, &Theme::MONO, width, height);
            let rows = buf.content.chunks(usize::from(width)).skip(if width >= 80 { 3 } else { 2 });
            let mut selected = rows
                .filter(|row| row.iter().any(|cell| cell.modifier.contains(Modifier::REVERSED)));
            let row = selected.next().expect("one row is highlighted");
            let row: String = row.iter().map(|cell| cell.symbol()).collect();
            assert!(
                row.split('│').any(|pane| pane.starts_with('>') && pane.contains(&name)),
                "{width}: {row}"
            );
            assert!(selected.next().is_none(), "only one row may be highlighted");
        }
    }
}

#[test]
fn row_order_is_stable_while_a_node_is_selected() {
    let mut app = app_with_samples(&Scene::new(12, &[]), 3);
    press_keys(&mut app, &[Action::First, Action::Down]);
    let order = |app: &App| {
        app.visible_nodes().iter().map(|node| node.view.name.clone()).collect::<Vec<_>>()
    };
    let (before, selected) = (order(&app), app.selected.clone());
    sample(&mut app, Scene::new(12, &[9]).view(4), crate::fixture::START + 4_000);
    assert_eq!(order(&app), before);
    assert_eq!(app.selected, selected);
    press_keys(&mut app, &[Action::Escape]);
    assert_eq!(order(&app)[0], "n9", "unhealthy nodes must come first again");
}

#[test]
fn paused_display_is_frozen_while_sampling_continues() {
    let scene = Scene::new(3, &[]);
    let mut app = app_with_samples(&scene, 10);
    press_keys(&mut app, &[Action::Pause]);
    let body =
        |app: &App| text(&draw(app, &Theme::MONO, 80, 24)).split_once('\n').unwrap().1.to_owned();
    let held = body(&app);
    for second in 11..30 {
        sample(&mut app, scene.view(second), crate::fixture::START + second * 1000);
    }
    assert_eq!(body(&app), held);
    press_keys(&mut app, &[Action::Pause]);
    let rates = app.cluster().unwrap().total_rates().0.unwrap();
    assert!((rates.gets - 366.0).abs() < 366.0, "no jump after the pause: {}", rates.gets);
    assert_eq!(app.cluster().unwrap().history.count_points_with_rates(), 29);
}

#[test]
fn node_with_stale_counters_is_excluded_from_total_rates() {
    let scene = Scene::new(3, &[]);
    let mut app = app_with_samples(&scene, 10);
    for second in 11..20 {
        let mut view = scene.view(second);
        view.nodes[0].stats_at_ms = crate::fixture::START + 10_000;
        sample(&mut app, view, crate::fixture::START + second * 1000);
    }
    let cluster = app.cluster().unwrap();
    assert!(cluster.nodes[0].load.is_none());
    assert_eq!(cluster.total_rates().1, 2);
    let frame = text(&draw(&app, &Theme::MONO, 80, 24));
    assert!(frame.contains("2/3 reporting"), "{frame}");
}

#[test]
fn node_details_show_storage_activity() {
    let scene = Scene::new(3, &[]);
    let mut app = app_with_samples(&scene, 10);
    for second in 11..13 {
        let mut view = scene.view(second);
        for stats in view.nodes.iter_mut().flat_map(|node| &mut node.stats) {
            stats.storage = Some(proto::v1::StorageStats {
                runs: 7,
                merged_bytes: second << 20,
                write_stall_ms: second * 250,
                cache_hits: second * 9,
                cache_misses: second,
                reclaimable_bytes: 3 << 30,
                ..Default::default()
            });
            let awaits = vec![vec![1; 16].into()];
            stats.backlog =
                Some(proto::v1::CollectionBacklog { records: 42, awaits, disk_full_in_ms: None });
        }
        sample(&mut app, view, crate::fixture::START + second * 1000);
    }
    press_keys(&mut app, &[Action::Lag, Action::Down, Action::Enter]);
    for (width, height) in [(80, 24), (120, 40)] {
        let frame = text(&draw(&app, &Theme::MONO, width, height));
        assert!(
            frame.contains("runs 7  merging 1.0MiB/s  write stalls 25.0%  cache hits 90.0%"),
            "{frame}"
        );
        let space = "reclaimable 3.0GiB  deleted or expired records 42 (waiting for a node)";
        assert!(frame.contains(space), "{frame}");
    }
}

#[test]
fn help_screen_lists_every_key_binding() {
    let mut app = connecting();
    press_keys(&mut app, &[Action::Help]);
    let help = text(&draw(&app, &Theme::MONO, 80, 47));
    for binding in &BINDINGS {
        assert!(
            help.contains(binding.keys) && help.contains(binding.description),
            "{}",
            binding.keys
        );
    }
}

#[test]
fn narrow_table_drops_columns_without_truncating_numbers() {
    let mut app = app_with_samples(&Scene::new(12, &[7]), 20);
    press_keys(&mut app, &[Action::Nodes]);
    let rows = |width: u16| {
        let frame = text(&draw(&app, &Theme::MONO, width, 40));
        let rows = frame.lines().filter(|line| line.starts_with("│ █ "));
        rows.map(|row| row.replace(['│', '■', '·'], " ")).collect::<Vec<_>>()
    };
    let widest = rows(300);
    assert_eq!(widest.len(), 12);
    for width in 50..200 {
        for (row, whole) in rows(width).iter().zip(&widest) {
            for word in row.split_whitespace() {
                assert!(whole.split_whitespace().any(|w| w == word), "{width}: {word} of {row}");
            }
        }
    }
}

#[test]
fn views_render_a_thousand_nodes_quickly() {
    let scene =
        Scene { joining: (990..=1_000).collect(), bits: 15, ..Scene::new(1_000, &[7, 700]) };
    let app = app_with_details(&scene, 1);
    let views = [Action::Overview, Action::Ring, Action::Nodes, Action::Moves, Action::Requests];
    for action in views {
        let mut app = app.clone();
        press_keys(&mut app, &[action]);
        for (width, height) in SIZES {
            // CPU time, unlike elapsed time, does not depend on the other processes.
            let cpu_time = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap();
            let drawn_within = |limit: Duration| {
                let begun = cpu_time();
                draw(&app, &Theme::MONO, width, height);
                cpu_time() - begun < limit
            };
            // The limit is for debug builds, since release builds take a few milliseconds.
            assert!((0..5).any(|_| drawn_within(Duration::from_millis(250))), "{action:?}");
        }
    }
    let mut app = app;
    press_keys(&mut app, &[Action::Ring]);
    insta::assert_snapshot!("ring-thousand-120x40", text(&draw(&app, &Theme::MONO, 120, 40)));
    insta::assert_snapshot!("ring-thousand-80x24", text(&draw(&app, &Theme::MONO, 80, 24)));
}

#[test]
fn joining_nodes_are_marked_and_sorted_first() {
    let mut app = app_with_details(&Scene::growing(), 75);
    press_keys(&mut app, &[Action::Ring]);
    let order: Vec<_> = app.visible_nodes().iter().map(|node| node.view.name.clone()).collect();
    assert_eq!(
        order[..4],
        ["n13", "n14", "n15", "n1"],
        "joining nodes come first, then the most unbalanced"
    );
    let frame = text(&draw(&app, &Theme::MONO, 80, 24));
    let row = frame.lines().find(|line| line.contains("│ █ n13 ")).expect("the node has a row");
    let shares = Vec::from_iter(row.split_whitespace().filter(|word| word.ends_with('%')));
    assert_eq!(shares, ["0.0%", "4.0%", "6.7%"], "before, now, after: {row}");
    press_keys(&mut app, &[Action::Nodes]);
    let frame = text(&draw(&app, &Theme::MONO, 80, 24));
    assert!(frame.contains("» joining"), "{frame}");
}

#[test]
fn removed_node_is_shown_while_it_hands_off_data() {
    let mut app = app_with_samples(&Scene::new(12, &[]), 3);
    let mut ops = Scene::growing().ops(3);
    let leaves = &mut ops.ops[0].nodes[12];
    (leaves.share_before, leaves.share_now, leaves.share_after) = (0.1, 0.07, 0.0);
    ops.ops[0].nodes.truncate(13);
    app.update(Event::Feed(kvtop::event::FeedEvent::Ops(Box::new(ops))), app.now);
    press_keys(&mut app, &[Action::Ring]);
    let frame = text(&draw(&app, &Theme::MONO, 80, 24));
    assert!(frame.contains("» n13 leaving, at 7.0%"), "{frame}");
}

#[test]
fn stuck_transfer_shows_partition_nodes_step_and_reason() {
    let mut app = app_with_details(&Scene::growing(), 75);
    press_keys(&mut app, &[Action::Moves]);
    let frame = text(&draw(&app, &Theme::MONO, 80, 24));
    for words in ["#30 n4 → n13 sync: n4: disk queue full, and 2 more", "▲ 3 stuck", "57.1/91.6GiB"]
    {
        assert!(frame.contains(words), "{words}: {frame}");
    }
    // Stale details must not be shown as current.
    let mut app = app_with_details(&Scene::growing(), 75);
    press_keys(&mut app, &[Action::Moves]);
    for second in 76..90 {
        let view = Scene::growing().view(second);
        sample(&mut app, view, crate::fixture::START + second * 1_000);
    }
    let frame = text(&draw(&app, &Theme::MONO, 80, 24));
    assert!(
        frame.contains("op-7f3a1b2c") && frame.contains("waiting for progress details"),
        "{frame}"
    );
}

#[test]
fn transfer_list_scrolls_and_stops_at_its_end() {
    let mut app = app_with_details(&Scene::growing(), 75);
    press_keys(&mut app, &[Action::Moves, Action::Down, Action::Down]);
    let frame = text(&draw(&app, &Theme::MONO, 80, 24));
    assert!(frame.contains("more pairs, 2 above"), "{frame}");
    press_keys(&mut app, &[Action::Last, Action::Down, Action::Enter]);
    let frame = text(&draw(&app, &Theme::MONO, 80, 24));
    assert!(
        frame.contains("n3   → n15") && frame.contains("done"),
        "the last pair must be visible: {frame}"
    );
    press_keys(&mut app, &[Action::First]);
    assert_eq!(app.moves_scroll, 0);
    assert_eq!(app.selected, None, "scrolling must not select a node");
}

#[test]
fn layout_is_requested_only_when_its_id_changes() {
    let mut app = app_with_samples(&Scene::new(3, &[]), 3);
    press_keys(&mut app, &[Action::Ring]);
    assert!(app.required_details().layout && app.required_details().ops);
    app = app_with_details(&Scene::new(3, &[]), 3);
    press_keys(&mut app, &[Action::Ring]);
    assert!(!app.required_details().layout && app.required_details().ops);
    let mut view = Scene::new(3, &[]).view(4);
    view.layout = Some(proto::v1::LayoutRef { id: vec![8; 16].into(), depth: 119 });
    sample(&mut app, view, crate::fixture::START + 4_000);
    assert!(app.required_details().layout);
    let frame = text(&draw(&app, &Theme::MONO, 80, 24));
    assert!(frame.contains("outdated layout"), "{frame}");
}

#[test]
fn samples_of_a_thousand_nodes_are_processed_quickly() {
    let scene = Scene::new(1_000, &[7, 700]);
    let views = [scene.view(0), scene.view(1), scene.view(2)];
    let begun = std::time::Instant::now();
    let mut app = App::new(&["n1:7400".to_owned()], 1_000, crate::fixture::START);
    for (second, view) in (0..).zip(views) {
        sample(&mut app, view, crate::fixture::START + second * 1_000);
    }
    press_keys(&mut app, &[Action::Last]);
    let frame = text(&draw(&app, &Theme::MONO, 120, 40));
    let last = app.visible_nodes()[999].view.name.clone();
    assert!(frame.contains(&format!(">█ {last} ")), "{frame}");
    // Release builds take a few milliseconds. This generous limit still detects superlinear growth
    // in debug builds on a busy machine.
    assert!(begun.elapsed() < Duration::from_secs(10), "{:?}", begun.elapsed());
}

/// Builds a dashboard for nine nodes in three regions.
pub(crate) fn make_regional_app() -> App {
    use proto::v1::{Keyspace, KeyspaceView, Table};
    let (scene, mut app) = (Scene::new(9, &[]), app_with_details(&Scene::new(9, &[]), 10));
    let (mut view, mut layout) = (scene.view(11), scene.layout());
    for (index, (node, member)) in view.nodes.iter_mut().zip(&mut layout.members).enumerate() {
        member.region = ["ap", "eu", "us"][index / 3].into();
        node.region.clone_from(&member.region);
    }
    // `default` is on all nine nodes, and `local` only on those in `us`.
    let partitions = 0..1_u32 << layout.partition_bits;
    let table = |first: u32| {
        let row = |partition| (first..9).map(move |slot| slot / 3 * 3 + (slot + partition) % 3);
        Table { n: 9 - first, slots: partitions.clone().flat_map(row).collect(), regions: vec![] }
    };
    layout.tables = vec![table(0), table(6)];
    let keyspace = |name: &str, n| Keyspace { name: name.into(), n, ..Default::default() };
    layout.keyspaces = vec![keyspace("default", 9), keyspace("local", 3)];
    let to_view = |it: &Keyspace| KeyspaceView { keyspace: Some(it.clone()), ..Default::default() };
    view.keyspaces = layout.keyspaces.iter().map(to_view).collect();
    let now = view.observed_at_ms;
    sample(&mut app, view, now);
    app.update(Event::Feed(kvtop::event::FeedEvent::Layout(Box::new(layout))), now);
    app
}

#[test]
fn keyspaces_that_share_a_placement_show_their_own_failing_partitions() {
    let scene = Scene::new(3, &[]);
    let mut app = app_with_details(&scene, 10);
    let (mut view, mut layout) = (scene.view(11), scene.layout());
    for (name, bitmap) in [("orders", 0b01), ("users", 0b10)] {
        let keyspace = proto::v1::Keyspace { name: name.into(), ..layout.keyspaces[0].clone() };
        layout.keyspaces.push(keyspace.clone());
        view.keyspaces.push(proto::v1::KeyspaceView {
            keyspace: Some(keyspace),
            puts_fail: 1,
            failing_partitions: vec![bitmap].into(),
            ..Default::default()
        });
    }
    view.failing_partitions = vec![0b11].into();
    let now = view.observed_at_ms;
    sample(&mut app, view, now);
    app.update(Event::Feed(kvtop::event::FeedEvent::Layout(Box::new(layout))), now);
    press_keys(&mut app, &[Action::Ring]);

    for expected in [&[][..], &["0"], &["1"]] {
        let screen = text(&draw(&app, &Theme::MONO, 120, 40));
        let failing = screen.split('│').filter(|row| row.contains("3/3 ✖"));
        let failing = failing.filter_map(|row| row.split_whitespace().next());
        assert_eq!(Vec::from_iter(failing), expected, "{screen}");
        press_keys(&mut app, &[Action::Right]);
    }
}

#[test]
fn ring_of_the_chosen_keyspace_is_drawn_in_a_cluster_with_regions() {
    let mut app = make_regional_app();
    press_keys(&mut app, &[Action::Ring]);

    let theme = Theme { palette: Palette::Rgb, ..Theme::MONO };
    for keyspace in ["default", "local", "default"] {
        for (width, height) in [(80, 24), (120, 36), (200, 60)] {
            let screen = text(&draw(&app, &theme, width, height));
            assert!(screen.contains(&format!("Replicas of {keyspace} in token order")), "{screen}");
            assert!(keyspace == "local" || screen.contains("replicas in order"), "{screen}");
        }
        press_keys(&mut app, &[Action::Right]);
    }
}
