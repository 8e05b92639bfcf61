//! Benchmarks kvtop's rendering time for a 1,000-node cluster, and its CPU usage while monitoring a
//! 12-node cluster.
//!
//! Run it with `cargo bench -p kvtop`. The results are documented in docs/reference/kvtop.md.

#[path = "../tests/ui/fixture/mod.rs"]
mod fixture;

use fixture::server::FakeNode;
use fixture::{START, Scene, app_with_details, draw, sample};
use kvtop::event::Event;
use kvtop::keymap::Action;
use kvtop::view::theme::{Background, Palette, Theme};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;

const VIEWS: [(&str, Action); 8] = [
    ("overview", Action::Overview),
    ("ring", Action::Ring),
    ("lag", Action::Lag),
    ("nodes", Action::Nodes),
    ("keyspaces", Action::Keyspaces),
    ("requests", Action::Requests),
    ("moves", Action::Moves),
    ("log", Action::Log),
];

/// Number of frames rendered per view. The median and maximum times are reported.
const FRAMES: u64 = 31;

/// The duration of the CPU usage measurement for each view.
const MEASUREMENT_TIME: Duration = Duration::from_secs(30);

fn main() {
    // Skip the benchmark when Cargo runs it in test mode.
    if std::env::args().any(|arg| arg == "--test") {
        return;
    }
    measure_rendering();
    measure_cpu_usage();
}

fn measure_rendering() {
    let theme = Theme { palette: Palette::Rgb, background: Background::Dark, ascii: false };
    let scene =
        Scene { joining: (991..=1_000).collect(), bits: 15, ..Scene::new(1_000, &[7, 700]) };
    let mut app = app_with_details(&scene, 5);
    println!("1,000 nodes, 32,768 partitions; median and maximum of {FRAMES} frames, in ms");
    println!("{:<10} {:>14} {:>14}", "view", "160x48", "80x24");
    for (name, action) in VIEWS {
        app.update(Event::Key(action), app.now);
        let results = [(160, 48), (80, 24)].map(|(width, height)| {
            format_median_and_max((0..FRAMES).map(|_| {
                let begun = Instant::now();
                draw(&app, &theme, width, height);
                begun.elapsed()
            }))
        });
        println!("{name:<10} {:>14} {:>14}", results[0], results[1]);
    }
    let taken = (6..15).map(|second| {
        let view = scene.view(second);
        let begun = Instant::now();
        sample(&mut app, view, START + second * 1_000);
        begun.elapsed()
    });
    println!("{:<10} {:>14}", "sample", format_median_and_max(taken));
}

fn format_median_and_max(times: impl Iterator<Item = Duration>) -> String {
    let mut times: Vec<f64> = times.map(|time| time.as_secs_f64() * 1e3).collect();
    times.sort_by(f64::total_cmp);
    format!("{:.1} {:.1}", times[times.len() / 2], times[times.len() - 1])
}

/// Measures the CPU usage of the kvtop binary while it monitors twelve fake nodes. kvtop runs in a
/// pseudo-terminal provided by the `script` utility.
fn measure_cpu_usage() {
    let (sender, scene) = watch::channel(Arc::new(Scene::new(12, &[7])));
    let fakes: Vec<FakeNode> =
        (1..=12).map(|node| FakeNode::start("127.0.0.1:0", node, scene.clone())).collect();
    let addresses = fakes.iter().map(|fake| fake.address.clone()).collect();
    sender.send_replace(Arc::new(Scene { addresses, ..Scene::new(12, &[7]) }));
    println!(
        "12 nodes, one sample per second, 160x48: CPU time over {} s",
        MEASUREMENT_TIME.as_secs()
    );
    for name in ["overview", "ring", "requests"] {
        let program = env!("CARGO_BIN_EXE_kvtop");
        let line = format!(
            "stty rows 48 cols 160; echo $$; exec {program} --endpoint {} --view {name}",
            fakes[0].address
        );
        let mut child = Command::new("script")
            .args(["-qec", &line, "/dev/null"])
            .env("TERM", "xterm-256color")
            .env("LANG", "C.UTF-8")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("failed to run `script` from util-linux");
        let mut out = std::io::BufReader::new(child.stdout.take().expect("stdout is piped"));
        let mut pid = String::new();
        std::io::BufRead::read_line(&mut out, &mut pid).expect("failed to read kvtop's process ID");
        let written = std::thread::spawn(move || std::io::copy(&mut out, &mut std::io::sink()));
        // Exclude startup, connecting and the first frame from the measurement.
        std::thread::sleep(Duration::from_secs(3));
        let before = read_cpu_time_ms(pid.trim());
        std::thread::sleep(MEASUREMENT_TIME);
        let used = read_cpu_time_ms(pid.trim()) - before;
        let part = used as f64 / MEASUREMENT_TIME.as_millis() as f64 * 100.0;
        println!("{name:<10} {used:>5} ms = {part:.2} % of a core");
        drop(child.stdin.take());
        let _ = Command::new("kill").arg(pid.trim()).status();
        let _ = child.wait();
        let _ = written.join();
    }
}

/// Returns the CPU time that a process has used, in milliseconds, with a resolution of 10 ms.
fn read_cpu_time_ms(pid: &str) -> u64 {
    let stat =
        std::fs::read_to_string(format!("/proc/{pid}/stat")).expect("kvtop is still running");
    let fields = stat.rsplit(')').next().unwrap_or_default();
    let ticks = |at: usize| fields.split_whitespace().nth(at).and_then(|it| it.parse().ok());
    10 * (ticks(11).unwrap_or(0) + ticks(12).unwrap_or(0))
}
