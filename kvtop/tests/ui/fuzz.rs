//! A property test that applies arbitrary events, renders the dashboard at arbitrary sizes, and
//! checks that nothing panics.

use crate::fixture::{START, Scene, draw, plan, text};
use crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use kvtop::app::{App, Effect, Permissions, Screen};
use kvtop::change::AdminResponse;
use kvtop::event::{Event, FeedEvent};
use kvtop::view;
use kvtop::view::theme::{Background, Palette, Theme};
use proptest::prelude::*;
use proto::v1::RemoveNode;
use proto::v1::change::Change as ChangeKind;
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use test_support::tier::by_tier;
use unicode_width::UnicodeWidthStr;

#[derive(Clone, Debug)]
enum FuzzStep {
    Key(KeyEvent),
    Wait(u64),
    Sample {
        nodes: usize,
        down: Vec<usize>,
        second: u64,
        garble: u8,
    },
    Details {
        nodes: usize,
        down: Vec<usize>,
        second: u64,
        garble: u8,
    },
    /// A click at a position given in thousandths of the screen's width and height.
    Click(u16, u16),
    Lost,
    Trying(usize),
    Failed,
    /// Delivers a response to the latest admin request, as well as some kvctl output.
    AdminResponse(u8),
}

fn arbitrary_step() -> impl Strategy<Value = FuzzStep> {
    let known: Vec<KeyCode> = "jkgG +-=?qx123445678nsSmy[[]z//aaaa::"
        .chars()
        .map(KeyCode::Char)
        .chain([KeyCode::Esc, KeyCode::Up, KeyCode::Down, KeyCode::Enter, KeyCode::Enter])
        .chain([KeyCode::Left, KeyCode::Right, KeyCode::Tab])
        .chain([KeyCode::Backspace, KeyCode::PageDown, KeyCode::PageUp, KeyCode::Char('日')])
        .collect();
    let sample =
        (1_usize..15, prop::collection::vec(1_usize..15, 0..4), 0_u64..1_000_000, any::<u8>());
    let details = (1_usize..15, prop::collection::vec(1_usize..15, 0..4), 0_u64..100, any::<u8>());
    prop_oneof![
        2 => details.prop_map(|(nodes, down, second, garble)| FuzzStep::Details { nodes, down, second, garble }),
        4 => prop::sample::select(known).prop_map(|code| FuzzStep::Key(KeyEvent::new(code, KeyModifiers::NONE))),
        1 => any::<char>().prop_map(|c| FuzzStep::Key(KeyEvent::new(KeyCode::Char(c), KeyModifiers::CONTROL))),
        1 => (0_u64..10_000_000).prop_map(FuzzStep::Wait),
        4 => sample.prop_map(|(nodes, down, second, garble)| FuzzStep::Sample { nodes, down, second, garble }),
        2 => (0_u16..1000, 0_u16..1000).prop_map(|(x, y)| FuzzStep::Click(x, y)),
        1 => Just(FuzzStep::Lost),
        1 => (0_usize..20).prop_map(FuzzStep::Trying),
        1 => Just(FuzzStep::Failed),
        4 => any::<u8>().prop_map(FuzzStep::AdminResponse),
    ]
}

/// Corrupts a cluster view with missing fields, unusual names and out-of-range numbers, to test
/// that kvtop tolerates any response from a node. Each bit of `corruption_mask` enables a different
/// kind of corruption.
fn corrupt_cluster_view(
    mut view: proto::v1::ClusterView,
    corruption_mask: u8,
) -> proto::v1::ClusterView {
    let bit = |n: u8| corruption_mask >> n & 1 == 1;
    if bit(0) {
        view.verdict = None;
        view.layout = None;
    }
    if bit(1) {
        view.live_copies = vec![0, 1, 255, 3, 2].into();
    }
    if bit(2) {
        view.keyspaces.clear();
    }
    for node in view.nodes.iter_mut().filter(|_| bit(3)) {
        node.name = "näme-日本-\u{1b}[31m\n\u{200d}".repeat(3);
        node.share_ratio = f64::NAN;
        node.fair_ratio = f64::INFINITY;
        node.state = 99;
    }
    for node in view.nodes.iter_mut().filter(|_| bit(4)) {
        node.fair_ratio = 1e-300;
        node.since_ms = u64::MAX;
        node.stats_at_ms = u64::MAX;
        node.uid = Vec::new().into();
        node.latency_us = u64::MAX;
    }
    for stats in view.nodes.iter_mut().filter_map(|node| node.stats.as_mut()).filter(|_| bit(5)) {
        stats.gets = u64::MAX;
        stats.keys = u64::MAX;
        stats.disk_total_bytes = 1;
        stats.disk_free_bytes = u64::MAX;
        stats.bad_records = u64::MAX;
    }
    for node in view.nodes.iter_mut().filter(|_| bit(2)) {
        node.seen_by.iter_mut().for_each(|seen| seen.state = 42);
        for lag in node.lag.iter_mut() {
            (lag.since_ms, lag.keys, lag.bytes) = (u64::MAX, u64::MAX, u64::MAX);
            (lag.checked_at_ms, lag.more) = (u64::MAX, bit(4));
        }
        let hints = node.stats.iter_mut().flat_map(|stats| &mut stats.hints);
        hints.for_each(|hints| hints.keys = u64::MAX);
    }
    if bit(6) {
        view.observed_at_ms = u64::MAX - 5;
        view.nodes.truncate(1);
    }
    if bit(7) {
        view.live_copies = Vec::new().into();
        view.nodes.clear();
    }
    view
}

fn corrupt_layout_and_ops(
    layout: &mut proto::v1::LayoutView,
    ops: &mut proto::v1::OpsReply,
    corruption_mask: u8,
) {
    let bit = |n: u8| corruption_mask >> n & 1 == 1;
    if bit(1) {
        layout.spread = u32::MAX;
        layout.members.truncate(usize::from(corruption_mask >> 4));
    }
    if bit(2) {
        layout.partition_bits = u32::from(corruption_mask);
    }
    for member in layout.members.iter_mut().filter(|_| bit(3)) {
        (member.uid, member.name) = (Vec::new().into(), "日本\n".repeat(9));
        member.zone = member.name.clone();
    }
    for op in ops.ops.iter_mut().filter(|_| bit(4)) {
        (op.state, op.at_ms, op.ended_at_ms, op.eta_ms) = (77, u64::MAX, 0, u64::MAX);
        (op.copies_done, op.bytes_done, op.bytes_total) = (u64::MAX, u64::MAX, 1);
        op.lines = vec!["\u{1b}".repeat(300); usize::from(corruption_mask)];
        op.pairs.iter_mut().for_each(|pair| pair.bytes_done = u64::MAX);
        let moving = op.pairs.iter_mut().flat_map(|pair| &mut pair.moving);
        moving.for_each(|moving| moving.progress_ratio = f64::NAN);
        for node in &mut op.nodes {
            (node.share_before, node.share_after, node.waiting) = (f64::NAN, -1.0, u64::MAX);
        }
        for stuck in &mut op.stuck {
            (stuck.since_ms, stuck.more, stuck.from) = (u64::MAX, u32::MAX, String::new());
        }
    }
}

fn apply_step(app: &mut App, step: FuzzStep) -> Effect {
    let now = app.now;
    match step {
        FuzzStep::Key(key) => {
            let event = Event::from_key(key, app.is_typing());
            event.map_or(Effect::None, |event| app.update(event, now))
        }
        FuzzStep::Click(x, y) => {
            let (width, height) = (160, 48);
            let mut buf = Buffer::empty(Rect::new(0, 0, width, height));
            let spots = view::render(app, &Theme::MONO, buf.area, &mut buf);
            let at = |part: u16, of: u16| (u32::from(part) * u32::from(of) / 1000) as u16;
            let target = spots.target_at(at(x, width), at(y, height)).cloned();
            target.map_or(Effect::None, |target| app.update(Event::Click(target), now))
        }
        FuzzStep::Wait(millis) => app.update(Event::Tick, now + millis),
        FuzzStep::Sample { nodes, down, second, garble } => {
            let view =
                Box::new(corrupt_cluster_view(Scene::new(nodes, &down).view(second % 100), garble));
            app.update(Event::Feed(FeedEvent::Sample(view)), now + second % 5_000)
        }
        FuzzStep::Details { nodes, down, second, garble } => {
            let joining: Vec<usize> = (5..nodes).collect();
            let scene = Scene {
                never_seen: vec![2],
                catching_up: vec![3],
                joining,
                ..Scene::new(nodes, &down)
            };
            let (mut layout, mut ops) = (scene.layout(), scene.ops(second));
            corrupt_layout_and_ops(&mut layout, &mut ops, garble);
            let mut meanings = scene.quorum_options();
            if garble & 1 == 1 {
                meanings.all.iter_mut().for_each(|it| (it.n, it.mode) = (u32::MAX, 77));
            }
            app.update(Event::Feed(FeedEvent::QuorumOptions(meanings)), now);
            app.update(Event::Feed(FeedEvent::Safety(Box::new(scene.safety()))), now);
            app.update(Event::Feed(FeedEvent::Layout(Box::new(layout))), now);
            app.update(Event::Feed(FeedEvent::Ops(Box::new(ops))), now);
            let (mut partitions, mut repair) = (scene.partitions(second), scene.repair(second));
            if garble & 1 == 1 {
                partitions.n = u32::MAX;
                partitions.partitions.truncate(usize::from(garble));
                for replica in partitions.partitions.iter_mut().flat_map(|it| &mut it.replicas) {
                    (replica.since_ms, replica.keys, replica.state) = (u64::MAX, u64::MAX, 77);
                }
                for pair in repair.nodes.iter_mut().flat_map(|it| &mut it.pairs) {
                    (pair.repaired, pair.rounds, pair.peer) = (u64::MAX, u64::MAX, "\n".into());
                }
            }
            app.update(Event::Feed(FeedEvent::Partitions(Box::new(partitions))), now);
            app.update(Event::Feed(FeedEvent::Repair(Box::new(repair))), now)
        }
        FuzzStep::Lost => app.update(
            Event::Feed(FeedEvent::Lost {
                endpoint: "10.0.1.1:7400".into(),
                reason: "it ended".into(),
            }),
            now,
        ),
        FuzzStep::Trying(position) => {
            let endpoint = format!("10.0.1.{position}:7400");
            app.update(Event::Feed(FeedEvent::Trying { endpoint, position, total: 12 }), now)
        }
        FuzzStep::AdminResponse(garble) => {
            let dead = garble & 1 == 1;
            let node = "日本\n".repeat(usize::from(garble));
            let mut plan = plan(ChangeKind::Remove(RemoveNode { node, dead }), garble.into());
            if garble & 2 == 2 {
                (plan.partition_bits_after, plan.seconds) = (u32::MAX, u64::MAX);
                (plan.disk_peak_ratio, plan.nodes[0].share_ratio) = (f64::NAN, f64::NAN);
                plan.warnings = vec!["\u{1b}x ".repeat(200); 40];
            }
            let messages = vec!["x\u{1b}[31m 日".repeat(60); usize::from(garble / 8)];
            for number in 0..25 {
                let response = match garble % 3 {
                    0 => AdminResponse::Planned(Box::new(plan.clone())),
                    1 => AdminResponse::Stale(Box::new(plan.clone())),
                    _ => AdminResponse::Failed(messages.clone()),
                };
                app.update(Event::AdminResponse(number, response), now);
                app.update(Event::CommandOutput(number, messages.clone()), now);
            }
            let words = proto::shell::split(app.shell.line.as_deref().unwrap_or(""));
            app.update(Event::Completions(words.unwrap_or_default(), messages), now)
        }
        FuzzStep::Failed => app.update(
            Event::Feed(FeedEvent::Failed { endpoint: "x".into(), reason: "y".repeat(500) }),
            now,
        ),
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: by_tier(5, 200), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn arbitrary_events_and_sizes_never_panic(steps in prop::collection::vec(arbitrary_step(), 0..25), width in 0_u16..=300, height in 0_u16..=300) {
        let mut app = App::new(&["127.0.0.1:7400".to_owned()], 1_000, START);
        let protected = (width % 3 == 0).then(|| "日".repeat(50));
        app.permissions = Permissions::Admin { cluster_id: String::new(), protected };
        for step in steps {
            apply_step(&mut app, step);
        }
        for (palette, ascii) in [(Palette::Mono, false), (Palette::Mono, true), (Palette::Rgb, false)] {
            let theme = Theme { palette, background: Background::Light, ascii };
            let frame = text(&draw(&app, &theme, width, height));
            prop_assert!(frame.lines().all(|line| ascii == line.is_ascii() || !ascii));
            prop_assert!(frame.lines().all(|line| line.width() <= usize::from(width) + 60));
        }
        kvtop::once::render_json(&app);
        kvtop::once::render_ansi(&app, &Theme::MONO, (width, height));
        let screens = [
            Screen::Overview, Screen::Ring, Screen::Lag, Screen::Nodes, Screen::Node, Screen::Moves,
            Screen::Keyspaces, Screen::Requests, Screen::Log,
        ];
        for screen in screens {
            app.screen = screen;
            for (width, height) in [(width, height), (80, 24), (120, 40), (60, 15), (40, 10)] {
                draw(&app, &Theme::MONO, width, height);
            }
            let hues = Theme { palette: Palette::Indexed, ..Theme::MONO };
            draw(&app, &hues, 120, 40);
        }
        prop_assert_eq!(app.selected.is_some(), app.selected_row().is_some());
    }
}
