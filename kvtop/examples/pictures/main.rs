//! Renders the pictures in the documentation from a kvtop recording. `pictures.sh` makes that recording.
//!
//! - `pictures RECORDING DIRECTORY` writes the README's animation and the manual's screenshots.
//! - `pictures RECORDING DIRECTORY THEME` writes every view in every state at three sizes, for review.
//!   `THEME` is `dark`, `light`, `default`, `256`, `16`, `mono` or `ascii`.

mod svg;

use anyhow::{Context, Result, bail};
use kvtop::app::{App, Screen};
use kvtop::event::Event;
use kvtop::keymap::Action;
use kvtop::record::RecordingReader;
use kvtop::state::{Cluster, Millis, Severity};
use kvtop::view::theme::{Background, Palette, Theme};
use proto::v1::NodeState;
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use std::fs::File;
use std::io::BufReader;
use std::path::Path;

const DARK: Theme = Theme { palette: Palette::Rgb, background: Background::Dark, ascii: false };

/// The terminal sizes of the published pictures and of those for review.
const PUBLISHED_SIZE: (u16, u16) = (132, 34);
const REVIEW_SIZES: [(u16, u16); 3] = [(80, 24), (120, 36), (200, 60)];

/// The recorded time between two frames of the animation, and the time for which each is shown.
const FRAME_INTERVAL: Millis = 2_000;
const FRAME_SECONDS: f64 = 0.45;

/// The number of frames that precede the outage.
const HEALTHY_FRAMES: usize = 5;

/// The dashboard at regular intervals, and the indexes of the states worth a picture.
struct Replay {
    frames: Vec<App>,
    healthy: usize,
    degraded: usize,
    rebalancing: usize,
}

fn main() -> Result<()> {
    let args = Vec::from_iter(std::env::args().skip(1));
    let (recording, directory, theme) = match &args[..] {
        [recording, directory] => (recording, Path::new(directory), None),
        [recording, directory, theme] => {
            (recording, Path::new(directory), Some(parse_theme(theme)?))
        }
        _ => bail!("usage: pictures RECORDING DIRECTORY [THEME]"),
    };
    let replay =
        Replay::read(recording).with_context(|| format!("failed to replay {recording}"))?;
    let pictures = match theme {
        Some(theme) => replay.render_for_review(&theme),
        None => replay.render_for_documentation(),
    };
    for (name, svg) in pictures {
        let path = directory.join(name).with_extension("svg");
        std::fs::write(&path, svg)
            .with_context(|| format!("failed to write {}", path.display()))?;
    }
    Ok(())
}

fn parse_theme(name: &str) -> Result<Theme> {
    let default = Theme { background: Background::Unknown, ..DARK };
    Ok(match name {
        "dark" => DARK,
        "light" => Theme { background: Background::Light, ..DARK },
        "default" => default,
        "256" => Theme { palette: Palette::Indexed, ..default },
        "16" => Theme { palette: Palette::Ansi16, ..default },
        "mono" => Theme::MONO,
        "ascii" => Theme { ascii: true, ..Theme::MONO },
        _ => bail!("unknown theme {name:?}; see the comment in kvtop/examples/pictures/main.rs"),
    })
}

impl Replay {
    fn read(path: &str) -> Result<Self> {
        let mut recording = RecordingReader::new(BufReader::new(File::open(path)?))?;
        let (mut app, mut frames, mut next_frame_at) = (App::new(&[], 1_000, 0), Vec::new(), 0);
        while let Some((time, event)) = recording.read_record()? {
            app.update(Event::Replayed(event, time), time);
            if app.samples > 0 && time >= next_frame_at {
                frames.push(app.clone());
                next_frame_at = (time / FRAME_INTERVAL + 1) * FRAME_INTERVAL;
            }
        }

        let clusters = Vec::from_iter(frames.iter().filter_map(App::cluster));
        let has_node_down =
            |cluster: &&Cluster| cluster.nodes.iter().any(|node| node.state() == NodeState::Down);
        // In the last frame of the outage, some of the polled details already show the node as up.
        let degraded = clusters
            .iter()
            .rposition(has_node_down)
            .context("no node went down")?
            .saturating_sub(1);
        let healthy =
            clusters[..degraded].iter().rposition(|cluster| cluster.severity() == Severity::Ok);
        let rebalancing = clusters
            .iter()
            .position(|cluster| cluster.current_gauges().transfer_progress >= Some(50.0));
        Ok(Self {
            healthy: healthy.context("the cluster was not healthy before the outage")?,
            degraded,
            rebalancing: rebalancing.context("no operation was half complete")?,
            frames,
        })
    }

    fn render_for_documentation(&self) -> Vec<(String, String)> {
        let first = self.healthy.saturating_sub(HEALTHY_FRAMES);
        let frames = Vec::from_iter(
            self.frames[first..].iter().map(|app| draw(app, &[], &DARK, PUBLISHED_SIZE)),
        );
        let animation =
            svg::render_animation(&frames, self.degraded - first, FRAME_SECONDS, DARK.background);

        let screenshots = [
            ("kvtop-overview", self.degraded, Action::Overview),
            ("kvtop-ring", self.rebalancing, Action::Ring),
            ("kvtop-lag", self.degraded, Action::Lag),
        ];
        let screenshots = screenshots.map(|(name, index, key)| {
            let frame = draw(&self.frames[index], &[key], &DARK, PUBLISHED_SIZE);
            (name.to_owned(), svg::render_frame(&frame, DARK.background))
        });
        screenshots.into_iter().chain([("kvtop-demo".into(), animation)]).collect()
    }

    fn render_for_review(&self, theme: &Theme) -> Vec<(String, String)> {
        let states = [
            ("healthy", self.healthy),
            ("degraded", self.degraded),
            ("rebalancing", self.rebalancing),
        ];
        let mut views = Vec::from_iter(Screen::TABS.map(|(screen, _, key)| (screen, vec![key])));
        views.push((Screen::Node, vec![Action::Nodes, Action::Enter]));

        let mut pictures = Vec::new();
        for (state, index) in states {
            for (screen, keys) in &views {
                pictures.extend(REVIEW_SIZES.map(|size| {
                    let frame = draw(&self.frames[index], keys, theme, size);
                    let name = format!("{screen:?}-{state}-{}x{}", size.0, size.1).to_lowercase();
                    (name, svg::render_frame(&frame, theme.background))
                }));
            }
        }
        pictures
    }
}

/// Draws the dashboard as it looks after `keys` have been pressed.
fn draw(app: &App, keys: &[Action], theme: &Theme, (columns, lines): (u16, u16)) -> Buffer {
    let mut app = app.clone();
    for key in keys {
        app.update(Event::Key(*key), app.now);
    }
    let mut frame = Buffer::empty(Rect::new(0, 0, columns, lines));
    kvtop::view::render(&app, theme, frame.area, &mut frame);
    frame
}
