//! Runs kvtop in a real terminal while nodes fail and join the cluster.

use super::tokens::Tokens;
use rustix::process::{Pid, Signal, kill_process};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use tests::eventually;
use tests::process::{Cluster, binary_path, run, run_ok, to_string_lossy};
use tests::tunnel::Tunnel;

/// A private tmux session that runs kvtop. The terminal settings are recorded before kvtop starts
/// and after it exits.
struct Terminal {
    socket: PathBuf,
    dir: PathBuf,
}

impl Terminal {
    /// Starts kvtop with a clean environment, so that `args` is its only configuration.
    fn start(dir: &Path, args: &str) -> Self {
        let (at, program) = (dir.display(), binary_path("kvtop"));
        let line = format!(
            "stty -a >{at}/before; {} {args}; echo ended $?; stty -a >{at}/after; exec sleep 60",
            program.display()
        );
        Self::run_command(dir, &line)
    }

    /// Starts an interactive shell, which provides job control, and runs kvtop in it.
    fn start_in_shell(dir: &Path, args: &str) -> Self {
        let terminal = Self::run_command(dir, "PS1='ready> ' exec sh -i");
        terminal.wait_for_text(&["ready>"]);
        terminal.type_text(&format!(
            "stty -a >{}/before; {} {args}\n",
            dir.display(),
            binary_path("kvtop").display()
        ));
        terminal
    }

    fn run_command(dir: &Path, line: &str) -> Self {
        let terminal = Self { socket: dir.join("tmux"), dir: dir.to_owned() };
        terminal.run_tmux(&["-f", "/dev/null", "new-session", "-d", "-x", "120", "-y", "40", line]);
        terminal
    }

    /// Returns the value of a tmux format, such as `#{pane_pid}`.
    fn query(&self, format: &str) -> String {
        self.run_tmux(&["display-message", "-p", format]).trim().to_owned()
    }

    /// Waits until the alternate screen, mouse reporting and the hidden cursor are all on or all off.
    fn wait_for_dashboard_modes(&self, are_on: bool) {
        let expected = if are_on { "1 1 0" } else { "0 0 1" };
        eventually(&format!("the terminal modes {expected}"), || {
            (self.query("#{alternate_on} #{mouse_button_flag} #{cursor_flag}") == expected)
                .then_some(())
        });
    }

    fn run_tmux(&self, args: &[&str]) -> String {
        let mut tmux = Command::new("tmux");
        tmux.arg("-S").arg(&self.socket).args(args);
        let variables = std::env::vars().map(|(name, _)| name);
        variables.filter(|name| name.starts_with("KVCTL_") || name == "TMUX").for_each(|name| {
            tmux.env_remove(name);
        });
        tmux.env("HOME", &self.dir).env("LANG", "C.UTF-8").env_remove("XDG_CONFIG_HOME");
        let done = tmux.output().unwrap();
        assert!(done.status.success(), "{args:?}: {}", to_string_lossy(&done.stderr));
        to_string_lossy(&done.stdout)
    }

    fn capture_screen(&self) -> String {
        self.run_tmux(&["capture-pane", "-p"])
    }

    /// Sends `keys` to the terminal as literal text.
    fn type_text(&self, keys: &str) {
        self.run_tmux(&["send-keys", "-l", keys]);
    }

    /// Sends key presses to the terminal. Keys are given by their tmux names, such as `Enter`.
    fn press_keys(&self, keys: &[&str]) {
        self.run_tmux(&[&["send-keys"], keys].concat());
    }

    /// Waits until all of `words` are on the screen, and returns the elapsed time.
    fn wait_for_text(&self, words: &[&str]) -> Duration {
        let begun = Instant::now();
        eventually(
            &format!("{words:?} to appear on this screen:\n{}", self.capture_screen()),
            || {
                let screen = self.capture_screen();
                words.iter().all(|word| screen.contains(word)).then_some(())
            },
        );
        begun.elapsed()
    }

    /// Asserts that the terminal settings were restored.
    fn assert_settings_restored(&self) {
        let after = eventually("stty after kvtop", || {
            let after = std::fs::read_to_string(self.dir.join("after")).ok()?;
            (!after.is_empty()).then_some(after)
        });
        assert_eq!(std::fs::read_to_string(self.dir.join("before")).unwrap(), after);
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        // This kills only the tmux server on this test's socket.
        let _ = Command::new("tmux").arg("-S").arg(&self.socket).arg("kill-server").output();
    }
}

#[test(needs(TMUX))]
fn kvtop_passes_its_token_to_kvctl_and_does_not_record_it() {
    let tokens = Tokens::create();
    let cluster = Cluster::start_tls_with(1, |node| tokens.configure(node));
    run_ok(cluster.kvctl(&["put", "k", "stored-value"]));
    let recording = cluster.dir().join("recording");
    let args = format!(
        "--endpoint {} --tls-ca {} --token-file {} --record {}",
        cluster.nodes[0].address,
        cluster.files.ca.as_ref().unwrap().display(),
        tokens.path("app").display(),
        recording.display(),
    );
    let terminal = Terminal::start(cluster.dir(), &args);
    terminal.wait_for_text(&["the only node is up"]);
    terminal.type_text(":get k");
    terminal.press_keys(&["Enter"]);
    terminal.wait_for_text(&["stored-value"]);
    // The second sample comes from the watch stream, which needs the token too.
    let recorded = eventually("several samples to be recorded", || {
        let recorded = to_string_lossy(&std::fs::read(&recording).unwrap());
        (recorded.matches("the only node is up").count() > 2).then_some(recorded)
    });
    assert!(!recorded.contains("permission denied") && !recorded.contains(&tokens.secret("app")));
}

#[test(needs(TMUX))]
fn kvtop_does_not_use_a_discovered_address_of_another_cluster() {
    let (mut cluster, stranger) = (Cluster::start(1), Cluster::start(1));
    let advertised = cluster.nodes[0].address.clone();
    let tunnel = Tunnel::open(&advertised);
    let terminal =
        Terminal::start(cluster.dir(), &format!("--admin --endpoint {}", tunnel.address));
    terminal.wait_for_text(&["the only node is up"]);
    drop(tunnel);
    cluster.nodes[0].kill();
    let _reassigned = Tunnel::open_at(advertised, &stranger.nodes[0].address);
    terminal.type_text(":put k v");
    terminal.press_keys(&["Enter"]);
    terminal.wait_for_text(&["exit "]);
    assert_eq!(run_ok(stranger.kvctl(&["dump", "-q"])), b"", "another cluster received the write");
    terminal.wait_for_text(&["CLUSTER_MISMATCH"]);
}

#[test(needs(TMUX))]
fn kvtop_reports_cluster_changes_and_survives_node_failures() {
    let mut cluster = Cluster::start(3);
    let terminal =
        Terminal::start(cluster.dir(), &format!("--admin --endpoint {}", cluster.nodes[0].address));
    terminal.wait_for_text(&["all 3 nodes up", "via n1", "ADMIN"]);

    cluster.nodes[2].kill();
    let noticed = terminal.wait_for_text(&["n3 down"]);
    // The documented limit is 5 s. The margin allows for machine stalls.
    assert!(noticed < Duration::from_secs(15), "{noticed:?}");
    for key in 0..20 {
        run_ok(cluster.kvctl(&["put", &format!("key-{key}"), "value"]));
    }
    terminal.type_text("3");
    terminal.wait_for_text(&["n3 is behind", "✖ down"]);
    cluster.nodes[2].start();
    terminal.wait_for_text(&["all 3 nodes up", "no node is behind"]);

    add_node_from_kvtop(&mut cluster, &terminal);

    terminal.type_text(":nodes list -o name");
    terminal.press_keys(&["Enter"]);
    terminal.wait_for_text(&["kvctl nodes list -o name", "exit 0", "n4"]);
    terminal.press_keys(&["Escape"]);

    cluster.nodes[0].kill();
    terminal.type_text("1");
    terminal.wait_for_text(&["n1 down", "LIVE"]);
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    terminal.wait_for_text(&["STALE", "unreachable"]);
    let begun = Instant::now();
    terminal.type_text("q");
    terminal.wait_for_text(&["ended 0"]);
    assert!(begun.elapsed() < Duration::from_secs(5), "{:?}", begun.elapsed());
    terminal.assert_settings_restored();
}

/// Adds a node through kvtop's action menu, and confirms the plan that kvtop displays.
fn add_node_from_kvtop(cluster: &mut Cluster, terminal: &Terminal) {
    let new = cluster.start_spare_node();
    let member = format!("{}={}", cluster.nodes[new].name, cluster.nodes[new].address);
    terminal.type_text("1a");
    terminal.wait_for_text(&["Actions for cluster test", "> add a node"]);
    terminal.press_keys(&["Enter"]);
    terminal.type_text(&member);
    terminal.press_keys(&["Enter"]);
    terminal.wait_for_text(&[
        ">Cancel",
        &format!("kvctl nodes add {member}"),
        "no partition loses a live replica",
    ]);
    let dry = run(cluster.kvctl(&["nodes", "add", &member, "--dry-run"]));
    let plan_output = to_string_lossy(&dry.stdout);
    let safety = plan_output
        .lines()
        .find(|line| line.contains("safety"))
        .expect("the plan has a safety line");
    let words = safety.trim().trim_start_matches("safety").trim();
    // The peak disk usage can change between the two plans, so its percentage is not compared.
    let words = words.trim_end_matches('%').trim_end_matches(|it: char| it.is_ascii_digit());
    assert!(
        terminal.capture_screen().contains(words),
        "kvtop must show the same text as kvctl: {words}"
    );
    terminal.press_keys(&["Tab", "Enter"]);
    terminal.wait_for_text(&[" started: "]);
    terminal.press_keys(&["Enter"]);
    terminal.type_text("7");
    terminal.wait_for_text(&[
        "no operation in progress",
        "done",
        &format!("+ {}", cluster.nodes[new].name),
    ]);
    terminal.type_text("1");
    terminal.wait_for_text(&["all 4 nodes up"]);
}

#[test(needs(TMUX))]
fn terminal_is_restored_on_sigterm_during_a_command() {
    let cluster = Cluster::start(1);
    let terminal =
        Terminal::start(cluster.dir(), &format!("--endpoint {}", cluster.nodes[0].address));
    terminal.wait_for_text(&["1 node"]);
    terminal.type_text(":put key value");
    terminal.press_keys(&["Enter"]);
    terminal.wait_for_text(&["this command may change the cluster", "nothing was run"]);
    terminal.press_keys(&["Escape"]);
    terminal.type_text(":status --watch=1s -o jsonl");
    terminal.press_keys(&["Enter"]);
    terminal.wait_for_text(&["running", "kvctl.status"]);
    let kvtop = list_child_pids(&terminal.query("#{pane_pid}")).pop().expect("kvtop is running");
    let kvctl = list_child_pids(&kvtop).pop().expect("kvctl is running");
    kill_process(Pid::from_raw(kvtop.parse().unwrap()).unwrap(), Signal::TERM).unwrap();
    terminal.wait_for_text(&["ended 143"]);
    terminal.assert_settings_restored();
    // A zombie process has an empty command line.
    let line = std::fs::read(format!("/proc/{kvctl}/cmdline")).unwrap_or_default();
    assert!(line.is_empty(), "kvctl must exit with kvtop: {}", to_string_lossy(&line));
}

#[test(needs(TMUX))]
fn control_l_redraws_a_screen_that_another_program_overwrote() {
    let cluster = Cluster::start(1);
    let terminal =
        Terminal::start(cluster.dir(), &format!("--endpoint {}", cluster.nodes[0].address));
    terminal.wait_for_text(&["the only node is up"]);
    // The output pane does not change, so kvtop has no other reason to write to the terminal.
    terminal.type_text(":nodes list -o name");
    terminal.press_keys(&["Enter"]);
    terminal.wait_for_text(&["exit 0", "Esc close"]);
    std::fs::write(terminal.query("#{pane_tty}"), "\x1b[2J\x1b[20;20Hbroadcast").unwrap();
    terminal.wait_for_text(&["broadcast"]);

    terminal.press_keys(&["C-l"]);

    terminal.wait_for_text(&["exit 0", "Esc close"]);
    assert!(!terminal.capture_screen().contains("broadcast"));
}

#[test(needs(TMUX))]
fn control_z_returns_the_terminal_to_the_shell_and_fg_takes_it_back() {
    let cluster = Cluster::start(1);
    let terminal = Terminal::start_in_shell(
        cluster.dir(),
        &format!("--endpoint {}", cluster.nodes[0].address),
    );
    terminal.wait_for_text(&["the only node is up"]);

    terminal.press_keys(&["C-z"]);
    terminal.wait_for_text(&["Stopped"]);
    terminal.wait_for_dashboard_modes(false);
    terminal.type_text(&format!("stty -a >{}/after\n", cluster.dir().display()));
    terminal.assert_settings_restored();

    terminal.type_text("fg\n");
    terminal.wait_for_text(&["1 Overview", "the only node is up"]);
    terminal.wait_for_dashboard_modes(true);
    // Without raw mode, kvtop would not receive a key until the end of the line.
    terminal.type_text("q");
    terminal.wait_for_dashboard_modes(false);
}

#[test(needs(TMUX))]
fn screen_is_redrawn_after_sigstop_and_fg() {
    let cluster = Cluster::start(1);
    let terminal = Terminal::start_in_shell(
        cluster.dir(),
        &format!("--endpoint {}", cluster.nodes[0].address),
    );
    terminal.wait_for_text(&["the only node is up"]);
    let kvtop = list_child_pids(&terminal.query("#{pane_pid}")).pop().expect("kvtop is running");
    kill_process(Pid::from_raw(kvtop.parse().unwrap()).unwrap(), Signal::STOP).unwrap();
    terminal.wait_for_text(&["ready>"]);

    terminal.type_text("stty sane; printf '\\033[2J'; echo cleared $?\n");
    terminal.wait_for_text(&["cleared 0"]);
    terminal.type_text("fg\n");

    terminal.wait_for_text(&["1 Overview", "the only node is up"]);
    terminal.type_text("q");
    terminal.wait_for_dashboard_modes(false);
}

/// Returns the PIDs of all child processes of process `pid`, including those spawned by any of its
/// threads.
fn list_child_pids(pid: &str) -> Vec<String> {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).unwrap();
    let started = threads.map(|thread| {
        std::fs::read_to_string(thread.unwrap().path().join("children")).unwrap_or_default()
    });
    let started: Vec<String> = started.collect();
    started.iter().flat_map(|it| it.split_whitespace()).map(str::to_owned).collect()
}

#[test(needs(TMUX))]
fn kvtop_shows_the_countdown_and_the_guard_of_an_outage() {
    let mut cluster = Cluster::start(4);
    run_ok(cluster.kvctl(&["cluster", "set", "--out-after", "1h", "--yes"]));
    let terminal =
        Terminal::start(cluster.dir(), &format!("--endpoint {}", cluster.nodes[0].address));
    cluster.nodes[3].kill();
    terminal.wait_for_text(&["writes ok", "n4 will be marked out in"]);
    run_ok(cluster.kvctl_via(0, &["nodes", "hold", "n4", "--for", "1h", "--yes"]));
    terminal.wait_for_text(&["n4 will not be marked out", ", held"]);
}
