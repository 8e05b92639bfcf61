//! Measures what the overview draws: the arcs of the ring, the colors of nodes and the scales of charts.

use crate::fixture::{START, Scene, app_with_details, app_with_samples, draw, sample, text};
use kvtop::app::App;
use kvtop::view::theme::{Background, Hue, Palette, Theme};
use ratatui::buffer::Buffer;
use ratatui::style::Color;
use std::collections::BTreeSet;

const SIZES: [(u16, u16); 3] = [(80, 24), (120, 36), (200, 60)];
const COLOR: Theme = Theme { palette: Palette::Rgb, background: Background::Dark, ascii: false };

/// Returns the text inside the first pane, which contains the ring, and the positions of its cells.
fn find_ring(buf: &Buffer) -> (String, Vec<(u16, u16)>) {
    let top = (0..buf.area.height)
        .find(|y| "╭+".contains(buf[(0, *y)].symbol()))
        .expect("the ring has a border");
    let right = (1..buf.area.width)
        .find(|x| "┬+".contains(buf[(*x, top)].symbol()))
        .expect("the ring has a border");
    let rows = (top + 1..buf.area.height).take_while(|y| "│|".contains(buf[(0, *y)].symbol()));
    let cells = Vec::from_iter(rows.flat_map(|y| (1..right).map(move |x| (x, y))));
    (cells.iter().map(|position| buf[*position].symbol()).collect(), cells)
}

/// Counts the quarters of cells in the ring that have the color of a node.
fn measure_arc(buf: &Buffer, name: &str) -> f64 {
    let color = COLOR.color(Hue::for_name(name), 1.0);
    let quarters = find_ring(buf).1.into_iter().map(|position| {
        let cell = &buf[position];
        let groups = ["▘▝▖▗", "▀▄▌▐▞▚", "▛▜▙▟", "█"];
        let filled = groups
            .iter()
            .position(|group| group.contains(cell.symbol()))
            .map_or(0, |index| index + 1);
        usize::from(cell.fg == color) * filled + usize::from(cell.bg == color) * (4 - filled)
    });
    quarters.sum::<usize>() as f64
}

#[test]
fn area_of_each_arc_is_the_share_of_its_node() {
    let shares = [0.2, 0.05, 0.41, 0.14, 0.2];
    let (mut view, mut app) = (Scene::new(5, &[]).view(0), App::new(&[], 1_000, START));
    for (node, share) in view.nodes.iter_mut().zip(shares) {
        node.share_ratio = share;
    }
    sample(&mut app, view, START);

    for (width, height) in SIZES {
        let buf = draw(&app, &COLOR, width, height);
        let areas = ["n1", "n2", "n3", "n4", "n5"].map(|name| measure_arc(&buf, name));
        let drawn = areas.map(|area| area / areas.iter().sum::<f64>());
        assert!(
            drawn.iter().zip(shares).all(|(drawn, share)| (drawn - share).abs() < 0.01),
            "{drawn:?}"
        );
        assert!(text(&buf).contains("n3 owns most"));
    }
}

#[test]
fn arc_of_a_joining_node_shows_what_it_has_received() {
    let scene = Scene { joining: vec![4], ..Scene::new(4, &[]) };
    let before = measure_arc(&draw(&app_with_samples(&scene, 5), &COLOR, 200, 60), "n4");
    // Only the details of the operation tell the current share from the final one.
    let during = measure_arc(&draw(&app_with_details(&scene, 5), &COLOR, 200, 60), "n4");
    assert!((0.5..0.7).contains(&(during / before)), "{during} of {before}");
}

#[test]
fn every_node_is_labeled_with_every_palette() {
    let palettes = [Palette::Mono, Palette::Ansi16, Palette::Indexed, Palette::Rgb];
    let themes = palettes.map(|palette| Theme { palette, ..COLOR });
    for nodes in [1, 3, 12] {
        let app = app_with_samples(&Scene::new(nodes, &[2]), 3);
        for theme in themes.into_iter().chain([Theme { ascii: true, ..COLOR }]) {
            for (width, height) in SIZES {
                let buf = draw(&app, &theme, width, height);
                let (ring, frame) = (find_ring(&buf).0, text(&buf));
                let labels = BTreeSet::from_iter(
                    ring.split(|symbol: char| !matches!(symbol, 'n' | '0'..='9')),
                );
                assert!((1..=nodes).all(|node| labels.contains(&*format!("n{node}"))), "{frame}");
                assert!(nodes == 1 || ring.contains("✖n2") || ring.contains("Xn2"), "{frame}");
                assert!(!theme.ascii || frame.is_ascii(), "{frame}");
            }
        }
    }
}

#[test]
fn node_keeps_its_color_when_others_come_and_go() {
    let find_swatch = |nodes: usize, name: &str| -> Color {
        let buf = draw(&app_with_samples(&Scene::new(nodes, &[]), 1), &COLOR, 200, 60);
        let frame = text(&buf);
        let (row, line) = (0..)
            .zip(frame.lines())
            .find(|(_, line)| line.contains(&format!("│ █ {name} ")))
            .unwrap();
        let column = line[..line.find("│ █ n").unwrap()].chars().count() as u16 + 2;
        buf[(column, row)].fg
    };
    assert_eq!(find_swatch(3, "n2"), find_swatch(12, "n2"));
    let colors = BTreeSet::from_iter(
        (1..=12).map(|node| format!("{:?}", find_swatch(12, &format!("n{node}")))),
    );
    assert_eq!(colors.len(), 12);
}

#[test]
fn scale_of_a_chart_covers_the_value_in_its_title() {
    // A slice of a 30-minute chart averages this burst away.
    let (scene, mut app) = (Scene::new(1, &[]), App::new(&[], 1_000, START));
    for second in 0..=100 {
        let mut view = scene.view(second);
        let stats = view.nodes[0].stats.as_mut().unwrap();
        (stats.gets, stats.puts) = (if second == 100 { 268 } else { 0 }, 0);
        sample(&mut app, view, START + second * 1_000);
    }
    crate::frames::press_keys(&mut app, &[kvtop::keymap::Action::CycleSpan; 2]);

    let frame = text(&draw(&app, &Theme::MONO, 80, 24));
    let mut lines = frame.lines().skip_while(|line| !line.contains("─ Requests "));
    assert!(lines.next().unwrap().contains(" 268/s "), "{frame}");
    assert!(lines.next().unwrap().starts_with("│  300 "), "{frame}");
}

#[test]
fn resources_are_unknown_on_older_nodes() {
    let list_cells = |is_old| {
        let frame = text(&draw(
            &app_with_samples(&Scene { is_old, ..Scene::new(3, &[]) }, 5),
            &Theme::MONO,
            80,
            24,
        ));
        let row = frame.split('│').find(|row| row.starts_with(" █ n2 ")).unwrap();
        Vec::from_iter(row.split_whitespace().skip(7).map(str::to_owned))
    };
    assert_eq!(list_cells(false), ["2.0%", "402MiB", "54%", "1.5ms"]);
    assert_eq!(list_cells(true), ["?", "?", "54%", "?"]);
}
