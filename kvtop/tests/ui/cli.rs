//! End-to-end tests of the kvtop binary, in both non-interactive and terminal mode.

use crate::fixture::Scene;
use crate::fixture::server::{FakeNode, cluster};
use crate::session::PtySession;
use clap::CommandFactory;
use rustix::process::Signal;
use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};
use tokio::net::TcpSocket;
use tokio::sync::watch;

/// Returns an address that refuses connections. The test process keeps the port bound, so no other
/// process can listen on it.
fn refusing_address() -> &'static str {
    static PORT: LazyLock<(TcpSocket, String)> = LazyLock::new(|| {
        let socket = TcpSocket::new_v4().expect("failed to create a socket");
        socket.bind(([127, 0, 0, 1], 0).into()).expect("failed to bind a loopback port");
        let address = socket.local_addr().expect("the socket is bound").to_string();
        (socket, address)
    });
    &PORT.1
}

fn build_kvtop_command(args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kvtop"));
    let variables = ["NO_COLOR", "KVCTL_ENDPOINTS", "COLORTERM", "COLORFGBG", "LC_ALL", "LC_CTYPE"];
    variables.iter().for_each(|variable| {
        command.env_remove(variable);
    });
    // Ignore the configuration file of the user who runs the tests.
    command.env("KVCTL_CONFIG", "/dev/null").env_remove("KVCTL_PROFILE");
    command.args(args).env("LANG", "C.UTF-8").env("TERM", "xterm-256color").stdin(Stdio::null());
    command
}

fn run_kvtop(args: &[&str]) -> (Option<i32>, String, String) {
    split_output(build_kvtop_command(args).output().expect("failed to run kvtop"))
}

/// Spawns kvtop and returns a closure that waits for its exit code, stdout and stderr. This lets
/// several kvtop processes collect their samples concurrently.
fn spawn_kvtop(mut command: Command) -> impl FnOnce() -> (Option<i32>, String, String) {
    let child = command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("failed to start kvtop");
    || split_output(child.wait_with_output().expect("failed to wait for kvtop"))
}

fn split_output(output: Output) -> (Option<i32>, String, String) {
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).expect("the output is valid UTF-8");
    (output.status.code(), text(&output.stdout), text(&output.stderr))
}

#[test]
fn help_and_version_go_to_stdout() {
    let (code, out, err) = run_kvtop(&["--help"]);
    assert_eq!((code, err.as_str()), (Some(0), ""));
    for flag in [
        "--endpoint",
        "--interval",
        "--once",
        "--ascii",
        "--color",
        "--size",
        "--for",
        "KVCTL_ENDPOINTS",
    ] {
        assert!(out.contains(flag), "{flag}");
    }
    let (code, out, _) = run_kvtop(&["--version"]);
    proto::build::set_commit(env!("KVD_BUILD_COMMIT"));
    assert_eq!((code, out), (Some(0), format!("kvtop {}\n", proto::build::description())));
}

#[test]
fn usage_error_exits_with_code_2() {
    for args in [
        &["--nonsense"][..],
        &["--interval", "0.1s"],
        &["--endpoint", "nowhere:port"],
        &["--once", "--size", "0x0"],
        &["-o", "json"],
    ] {
        let (code, out, err) = run_kvtop(args);
        assert_eq!((code, out.as_str()), (Some(2), ""), "{args:?}");
        assert!(!err.is_empty());
    }
}

#[test]
fn unreachable_cluster_promptly_causes_exit_code_6_and_no_output() {
    for args in [&["--once"][..], &["--once", "-o", "json"], &[]] {
        // Try three times. A stalled machine may fail one attempt, but waiting for the 5 s timeout
        // would fail all of them.
        let exits_promptly = || {
            let begun = Instant::now();
            let (code, out, err) = run_kvtop(&[args, &["--endpoint", refusing_address()]].concat());
            assert_eq!((code, out.as_str()), (Some(6), ""), "{args:?}");
            assert!(
                err.starts_with(&format!("kvtop: no node reachable: {} ", refusing_address())),
                "{err}"
            );
            begun.elapsed() < Duration::from_secs(4)
        };
        assert!((0..3).any(|_| exits_promptly()), "{args:?}");
    }
}

#[test]
fn cluster_below_protocol_level_12_is_rejected_with_advice() {
    let (fakes, scene) = cluster(&[]);
    scene.send_modify(|scene| Arc::make_mut(scene).is_old = true);

    let (code, out, err) = run_kvtop(&["--once", "--endpoint", &fakes[0].address]);

    assert_eq!((code, out.as_str()), (Some(6), ""), "{err}");
    assert!(err.contains("below protocol level 12") && err.contains("upgrade every node"), "{err}");
}

#[test]
fn copied_command_is_sent_to_the_terminal() {
    let (fakes, _scene) = cluster(&[]);
    let session = PtySession::start(&fakes[0].address, &[]).wait_for_text("prod-eu");
    // The sequence starts with "kvctl " in Base64.
    session.type_keys("y").wait_for_text("\x1b]52;c;a3ZjdGwg").type_keys("q").expect_exit(0);
}

#[test]
fn exit_codes_are_correct_when_stderr_is_unwritable() {
    let full = || File::options().write(true).open("/dev/full").expect("failed to open /dev/full");
    for (args, expected) in
        [(&["--endpoint", refusing_address()][..], 6), (&["--profile", "none"], 2)]
    {
        let ended = build_kvtop_command(args).stderr(full()).status().expect("failed to run kvtop");
        assert_eq!(ended.code(), Some(expected), "{args:?}");
    }
}

#[test]
fn empty_environment_variables_are_treated_as_unset() {
    let command = kvtop::args::Args::command();
    let variables = command.get_arguments().filter_map(|arg| arg.get_env());
    let mut kvtop = build_kvtop_command(&["--once"]);
    // The default port may belong to another process.
    kvtop.envs(variables.map(|name| (name, ""))).args(["--endpoint", refusing_address()]);
    let (code, _, err) = split_output(kvtop.output().expect("failed to run kvtop"));
    assert_eq!(code, Some(6), "{err}");
}

#[test]
fn once_mode_prints_a_frame_and_reports_health_in_exit_code() {
    let (fakes, _scene) = cluster(&[]);
    let once = ["--once", "--endpoint", &fakes[0].address, "--interval", "0.5s"];
    let healthy = spawn_kvtop(build_kvtop_command(&once));
    let (degraded, _scene) = cluster(&[2]);
    let once = ["--once", "--endpoint", &degraded[0].address, "--interval", "0.5s"];
    let coloured = spawn_kvtop(build_kvtop_command(
        &[&once[..], &["--size", "120x40", "-o", "ansi"]].concat(),
    ));
    let mut forced =
        build_kvtop_command(&[&once[..], &["--color", "always", "-o", "ansi"]].concat());
    forced.env("NO_COLOR", "1");
    let forced = spawn_kvtop(forced);
    let mut mono = build_kvtop_command(&[&once[..], &["-o", "ansi"]].concat());
    mono.env("NO_COLOR", "1");
    let (mono, json) = (
        spawn_kvtop(mono),
        spawn_kvtop(build_kvtop_command(&[&once[..], &["-o", "json"]].concat())),
    );

    let (code, out, err) = healthy();
    assert_eq!((code, err.as_str()), (Some(0), ""), "{out}");
    assert!(out.contains("● OK  all 3 nodes up") && !out.contains('\x1b'), "{out}");
    assert_eq!(out.lines().count(), 24);
    assert!(
        out.contains("/s ─") && !out.contains("─ ? ─"),
        "rates are known after two samples: {out}"
    );

    let (code, out, _) = coloured();
    assert_eq!(code, Some(11));
    assert!(out.contains("▲ DEGRADED") && out.contains("\x1b[48;5;172m"), "{out}");
    assert!(has_color(&forced().1), "--color always must override NO_COLOR");
    let (_, out, _) = mono();
    assert!(!has_color(&out) && out.contains("\x1b[1m"), "{out}");

    let (code, out, _) = json();
    assert_eq!(code, Some(11));
    let facts: serde_json::Value = serde_json::from_str(&out).expect("the output is valid JSON");
    assert_eq!(facts["verdict"]["level"], "DEGRADED");
    assert_eq!(facts["nodes"][0]["name"], "n2");
    assert_eq!(
        facts["nodes"][0]["gets_per_s"],
        serde_json::Value::Null,
        "an unknown rate must be null, not 0"
    );
    assert!(facts["requests"]["gets_per_s"].as_f64().is_some_and(|rate| rate > 0.0), "{facts}");
}

#[test]
fn once_mode_waits_for_view_details() {
    let (fakes, scene) = cluster(&[]);
    scene.send_modify(|scene| {
        let scene = Arc::make_mut(scene);
        (scene.catching_up, scene.recovering) = (vec![2], vec![2]);
    });
    let once = ["--once", "--endpoint", &fakes[0].address, "--interval", "0.5s", "--view"];
    let [lag, nodes, facts] =
        [&["lag", "--size", "120x40"][..], &["nodes"], &["lag", "-o", "json"]]
            .map(|view| spawn_kvtop(build_kvtop_command(&[&once[..], view].concat())));
    let (_, lag, _) = lag();
    assert!(lag.contains("Replica lag") && lag.contains("partitions") && lag.contains("running"));
    assert!(!lag.contains("? waiting for"), "{lag}");
    let (_, nodes, _) = nodes();
    assert!(nodes.contains("safe to stop") && nodes.contains("up, syncing"), "{nodes}");
    let (_, facts, _) = facts();
    let facts: serde_json::Value = serde_json::from_str(&facts).expect("the output is valid JSON");
    let node = |name: &str| {
        let nodes = facts["nodes"].as_array().expect("nodes is an array");
        nodes.iter().find(|node| node["name"] == name).expect("the node is listed").clone()
    };
    assert_eq!((&node("n1")["lag_ms"], &node("n1")["lag_known"]), (&0.into(), &true.into()));
    assert_eq!(node("n2")["lost_data"], true);
    assert!(facts["lagging_partitions"].is_u64(), "{facts}");
}

#[test]
fn once_mode_shows_placement_and_transfers() {
    let ((idle, _scene), (growing, scene)) = (cluster(&[]), cluster(&[]));
    scene.send_modify(|scene| Arc::make_mut(scene).joining = vec![3]);
    let once = |fake: &FakeNode, view: &[&str]| {
        spawn_kvtop(build_kvtop_command(
            &[&["--once", "--endpoint", &fake.address, "--interval", "0.5s", "--view"], view]
                .concat(),
        ))
    };
    let still = once(&idle[0], &["moves"]);
    let ring = once(&growing[0], &["ring"]);
    let facts = once(&growing[0], &["moves", "-o", "json"]);
    let (_, still, _) = still();
    assert!(still.contains("no operation in progress") && still.contains("op-7c10e2aa"), "{still}");
    let (_, ring, _) = ring();
    assert!(ring.contains("token order") && ring.contains("128 partitions x 3 replicas"), "{ring}");
    assert!(!ring.contains("? waiting for") && ring.contains("before"), "{ring}");
    let (_, facts, _) = facts();
    let facts: serde_json::Value = serde_json::from_str(&facts).expect("the output is valid JSON");
    assert_eq!(facts["ops"][0]["op"], "op-7f3a1b2c");
    assert_eq!(facts["moves"][0]["stuck"][0]["partition"], 30);
    assert_eq!(facts["moves"][1]["state"], "done");
    let joining = facts["nodes"].as_array().expect("nodes is an array").iter();
    assert_eq!(joining.filter(|node| node["membership"] == "joining").count(), 1);
}

#[test]
fn number_keys_switch_views() {
    let (fakes, _scene) = cluster(&[2]);
    let session = PtySession::start(&fakes[0].address, &[]).wait_for_text("prod-eu");
    let session = session.type_keys("3").wait_for_text("Anti-entropy");
    let session = session.type_keys("j\r").wait_for_text("elsewhere");
    let session = session.type_keys("2").wait_for_text("Shares,");
    let session = session.type_keys("7").wait_for_text("op-7c10e2aa");
    let out = session.type_keys("1:q\r").expect_exit(0);
    assert!(is_terminal_restored(&out));
}

#[test]
fn broken_pipe_is_not_an_error() {
    let (fakes, _scene) = cluster(&[]);
    let args = ["--once", "--endpoint", &fakes[0].address, "--for", "0s", "--interval", "0.25s"];
    let mut child = build_kvtop_command(&args)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("failed to start kvtop");
    drop(child.stdout.take());
    let (code, _, err) = split_output(child.wait_with_output().expect("failed to wait for kvtop"));
    assert_eq!((code, err.as_str()), (Some(0), ""));
}

#[test]
fn piped_stdout_prints_one_frame_and_suggests_once_flag() {
    let (fakes, _scene) = cluster(&[]);
    let (code, out, err) = run_kvtop(&["--endpoint", &fakes[0].address, "--interval", "0.25s"]);
    assert_eq!(code, Some(0));
    assert!(out.contains("OK  all 3 nodes up") && !out.contains('\x1b'));
    assert!(err.contains("--once"), "{err}");
}

fn is_terminal_restored(out: &str) -> bool {
    out.contains("\x1b[?1049h") && out.contains("\x1b[?1049l") && out.contains("\x1b[?25h")
}

#[test]
fn quit_key_exits_immediately_when_no_node_is_reachable() {
    let listener =
        std::net::TcpListener::bind("127.0.0.1:0").expect("failed to bind a loopback port");
    let unresponsive = listener.local_addr().expect("the listener is bound").to_string();
    for (keys, endpoint) in
        [("q", refusing_address()), ("\x03", refusing_address()), (" q", &unresponsive)]
    {
        // Try three times. A stalled machine may fail one attempt, but waiting for a response would
        // fail all of them.
        let exits_promptly = || {
            let session = PtySession::start(endpoint, &[]).wait_for_text("connecting");
            let begun = Instant::now();
            let out = session.type_keys(keys).expect_exit(0);
            let took = begun.elapsed();
            assert!(is_terminal_restored(&out), "{out}");
            took < Duration::from_secs(1)
        };
        assert!((0..3).any(|_| exits_promptly()), "{keys:?}");
    }
}

#[test]
fn terminal_is_restored_after_termination_signal() {
    for (signal, code) in [(Signal::TERM, 143), (Signal::INT, 130), (Signal::HUP, 129)] {
        let out = PtySession::start(refusing_address(), &[])
            .wait_for_text("connecting")
            .send_signal(signal)
            .expect_exit(code);
        assert!(is_terminal_restored(&out), "{signal:?}: {out}");
    }
}

#[test]
fn terminal_is_restored_after_panic() {
    let out = PtySession::start(refusing_address(), &[("KVTOP_TEST_PANIC", "1")]).expect_exit(101);
    assert!(is_terminal_restored(&out), "{out}");
    let (_, after) = out.split_once("\x1b[?1049l").expect("kvtop leaves the alternate screen");
    assert!(
        after.contains("KVTOP_TEST_PANIC"),
        "the panic message must be on the normal screen: {out}"
    );
}

fn start_recording(endpoint: &str, path: &Path) -> PtySession {
    PtySession::start_with_args(&["--endpoint", endpoint, "--record", &path.to_string_lossy()], &[])
}

#[test]
fn recording_is_private_and_never_overwritten() {
    let directory = tempfile::tempdir().expect("failed to create a temporary directory");
    let (path, (fakes, _scene)) = (directory.path().join("incident"), cluster(&[]));
    start_recording(&fakes[0].address, &path).wait_for_text("LIVE").type_keys("q").expect_exit(0);
    let recorded = fs::read(&path).expect("the recording exists");

    let out = start_recording(&fakes[0].address, &path).expect_exit(1);

    assert!(out.contains("already exists"), "{out}");
    assert_eq!(fs::read(&path).expect("the recording exists"), recorded);
    let mode = fs::metadata(&path).expect("the recording exists").permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
}

#[test]
fn recording_requires_a_terminal() {
    let directory = tempfile::tempdir().expect("failed to create a temporary directory");
    let (path, (fakes, _scene)) = (directory.path().join("incident"), cluster(&[]));

    let (code, _, err) =
        run_kvtop(&["--endpoint", &fakes[0].address, "--record", &path.to_string_lossy()]);

    assert_eq!(code, Some(2), "{err}");
    assert!(err.contains("requires a terminal") && !path.exists(), "{err}");
}

#[test]
fn failed_write_to_a_recording_ends_the_session() {
    let directory = tempfile::tempdir().expect("failed to create a temporary directory");
    let (path, (fakes, _scene)) = (directory.path().join("pipe"), cluster(&[]));
    assert!(Command::new("mkfifo").arg(&path).status().expect("failed to run mkfifo").success());
    let session = start_recording(&fakes[0].address, &path);

    // Like a disk that fills up, the pipe accepts the header and rejects later writes.
    let mut pipe = File::open(&path).expect("failed to open the pipe");
    pipe.read_exact(&mut [0; 8]).expect("failed to read the header");
    drop(pipe);

    let out = session.expect_exit(1);
    assert!(out.contains("failed to write recording") && is_terminal_restored(&out), "{out}");
}

/// Returns whether the output contains an SGR sequence that sets a color.
fn has_color(out: &str) -> bool {
    let sequences = out.split("\x1b[").filter_map(|rest| {
        let end = rest.find(|c: char| c.is_ascii_alphabetic())?;
        rest[end..].starts_with('m').then(|| &rest[..end])
    });
    let mut parameters =
        sequences.flat_map(|sequence| sequence.split(';')).filter_map(|p| p.parse::<u8>().ok());
    parameters.any(|p| matches!(p, 30..=38 | 40..=48 | 90..=107))
}

#[test]
fn selection_is_highlighted_without_color() {
    let (fakes, _scene) = cluster(&[2]);
    let session =
        PtySession::start(&fakes[0].address, &[("NO_COLOR", "1")]).wait_for_text("prod-eu");
    let out = session.type_keys("j").wait_for_text("m>").type_keys("q").expect_exit(0);
    // The order of the attributes depends on whether the same frame has redrawn the clock.
    assert!(out.contains("\x1b[7m\x1b[1m>") || out.contains("\x1b[1m\x1b[7m>"), "{out:?}");
    assert!(
        !out.contains("\x1b[m") && !out.contains("\x1b[;m"),
        "a full reset would erase the selection"
    );
    assert!(!has_color(&out), "{out:?}");
}

/// Serves a fake cluster for manual testing. Run `cargo test -p kvtop --test ui serve -- --ignored
/// --nocapture`, then start kvtop in another terminal. Node 2 alternates between up and down every
/// 30 seconds.
#[test]
#[ignore = "serves for five minutes"]
fn serve_fake_cluster_for_manual_testing() {
    let nodes = std::env::var("NODES").ok().and_then(|nodes| nodes.parse().ok()).unwrap_or(3);
    let (sender, scene) = watch::channel(Arc::new(Scene::new(nodes, &[])));
    let fakes: Vec<FakeNode> = (1..=nodes)
        .map(|node| FakeNode::start(&format!("127.0.0.1:{}", 7500 + node), node, scene.clone()))
        .collect();
    let addresses: Vec<String> = fakes.iter().map(|fake| fake.address.clone()).collect();
    for half_minute in 0..10 {
        let down = if half_minute % 2 == 1 { vec![2] } else { vec![] };
        sender.send_replace(Arc::new(Scene {
            addresses: addresses.clone(),
            ..Scene::new(nodes, &down)
        }));
        std::thread::sleep(Duration::from_secs(30));
    }
}
