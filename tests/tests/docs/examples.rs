//! Runs the examples in the documentation against `kvd dev`, and tests `kvd dev` itself.

use crate::api::python_library::python_command;
use rustix::fs::{FallocateFlags, fallocate};
use rustix::process::{Pid, Signal, kill_process};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;
use tests::dev::DevCluster;
use tests::faults::Mount;
use tests::process::{binary_path, reserve_ports};
use tests::requirements::CURL;
use tests::{assert_throughout, eventually, readme};

/// A guard that cleans up nodes that a test starts directly. Dropping the guard
/// stops every such node that was started in the given directory.
struct ManualNodesGuard(PathBuf);

impl Drop for ManualNodesGuard {
    fn drop(&mut self) {
        for name in ["n2", "n4"] {
            let pid = fs::read_to_string(self.0.join(name).join("LOCK")).ok();
            if let Some(pid) = pid.and_then(|pid| Pid::from_raw(pid.trim().parse().ok()?)) {
                let _ = kill_process(pid, Signal::TERM); // the test may not have reached that step
            }
        }
    }
}

/// The number of ports that a page can use. Nine nodes in regions need two each.
const PORTS: u16 = 18;

fn reserve_base_port() -> String {
    reserve_ports(PORTS).to_string()
}

/// Runs a shell command in `dir` and returns its output. The command uses the binaries from the
/// current build and connects to the cluster at `port`.
fn run_shell(dir: &Path, port: &str, command: &str) -> String {
    let output = build_shell_command(dir, port, command).output().unwrap();
    String::from_utf8_lossy(&output.stdout).into_owned()
}

pub(super) fn build_shell_command(dir: &Path, port: &str, command: &str) -> Command {
    let path = binary_path("kvctl").parent().unwrap().display().to_string();
    let mut shell = Command::new("bash");
    shell
        .args(["-c", &format!("{{ {command}\n}} 2>&1")])
        .current_dir(dir)
        .env_clear()
        .env("AWS_EC2_METADATA_DISABLED", "true")
        .env("PATH", format!("{path}:/usr/local/bin:/usr/bin:/bin"))
        .env("HOME", dir)
        .env("LANG", "C.UTF-8")
        .env("KVCTL_ENDPOINTS", format!("127.0.0.1:{port}"))
        .stdin(Stdio::null());
    shell
}

fn workspace_root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

fn read_page(path: &str) -> String {
    fs::read_to_string(workspace_root().join(path)).unwrap()
}

#[test(needs(CURL))]
fn readme_commands_print_the_documented_output() {
    check_page_commands("README.md");
}

#[test(needs(CURL), long)]
fn guide_commands_print_the_documented_output() {
    check_pages(|path| path.starts_with(GUIDES));
}

#[test(needs(CURL))]
fn commands_outside_the_guides_print_the_documented_output() {
    check_pages(|path| !path.starts_with(GUIDES));
}

const GUIDES: &str = "docs/guides/";

/// The first command of a page that starts its own cluster.
const START_DETACHED: &str = "kvd dev --detach";

/// Runs the commands on each selected documentation page. Each page gets its own `kvd dev`
/// cluster, which has three nodes unless the page starts one with regions.
fn check_pages(is_selected: impl Fn(&str) -> bool) {
    let mut pages = tests::sources::list_workspace_files("docs", "md");
    pages.retain(|path| is_selected(path) && !readme::parse_steps(&read_page(path)).is_empty());
    assert!(pages.len() > 1, "too few pages with commands: {pages:?}");
    pages.iter().for_each(|path| check_page_commands(path));
}

/// Extracts a program's expected output from the comments that follow its print calls, as in
/// `print(x)  # expected`.
pub(super) fn extract_expected_output(program: &[&str], print: &str, comment: &str) -> Vec<String> {
    let lines = program.iter().filter(|line| line.trim_start().starts_with(print));
    lines.map(|line| line.rsplit_once(comment).unwrap().1.to_owned()).collect()
}

#[test(needs(PYTHON))]
fn python_examples_print_the_documented_output() {
    let pages = ["python", "applications", "retries", "locks", "examples"];
    let text = pages.map(|name| read_page(&format!("{GUIDES}{name}.md"))).concat();
    let dir = tempfile::tempdir().unwrap();
    let port = reserve_base_port();
    let _dev = DevCluster::start(dir.path(), &["--nodes", "3", "--base-port", &port]);
    for keyspace in text.lines().filter_map(|line| line.strip_prefix("$ kvctl keyspaces create ")) {
        run_shell(dir.path(), &port, &format!("kvctl keyspaces create {keyspace}"));
    }
    let mut ran = 0;
    for (language, program) in readme::parse_code_blocks(&text) {
        if language != "python" {
            continue;
        }
        let mut source = program.join("\n");
        for at in (0..3).rev() {
            let here = (port.parse::<u16>().unwrap() + at).to_string();
            source = source.replace(&format!("127.0.0.1:740{at}"), &format!("127.0.0.1:{here}"));
        }
        fs::write(dir.path().join("it.py"), source).unwrap();
        // The example applications come last. They run twice, and a node is killed in between.
        for node_to_die in [Some("n2"), None] {
            let output = python_command().arg("it.py").current_dir(&dir).output().unwrap();
            let printed = String::from_utf8_lossy(&output.stdout);
            let error = String::from_utf8_lossy(&output.stderr);
            let expected = extract_expected_output(&program, "print(", "# ");
            assert_eq!(printed.lines().collect::<Vec<_>>(), expected, "{error}");
            assert!(output.status.success(), "{error}");
            ran += 1;
            match node_to_die.filter(|_| program.contains(&"# Session store")) {
                Some(node) => _ = run_shell(dir.path(), &port, &format!("kvd dev kill {node}")),
                None => break,
            }
        }
    }
    assert!(ran > 0, "the guides have no Python program");
}

/// Runs the example commands on the documentation page at `path` in order, and checks their output.
fn check_page_commands(path: &str) {
    let steps = readme::parse_steps(&read_page(path));
    assert!(!steps.is_empty(), "{path} has no commands");
    if steps.iter().any(|step| step.command.contains("curl ")) {
        CURL.assert_declared();
    }
    let dir = tempfile::tempdir().unwrap();
    // Disable curl's progress meter, which a terminal would not show for such short transfers.
    fs::write(dir.path().join(".curlrc"), "silent\nshow-error\n").unwrap();
    let port = reserve_base_port();
    let page = read_page(path);
    let flags = page
        .lines()
        .find_map(|line| line.strip_prefix("kvd dev ").filter(|it| it.contains("--regions")));
    let flags =
        Vec::from_iter(flags.unwrap_or("--nodes 3").split(' ').chain(["--base-port", &port]));
    // Deleting the directory stops a cluster that the page has started.
    let starts_cluster = steps[0].command == START_DETACHED;
    let _dev = (!starts_cluster).then(|| DevCluster::start(dir.path(), &flags));
    // Pages use the default ports, starting at 7400.
    let here: Vec<String> =
        (0..9).map(|i| (port.parse::<u16>().unwrap() + i).to_string()).collect();
    for step in &steps {
        // Mark the ports first, because a replacement can itself contain "740".
        let mut command = step.command.replace("740", "\0");
        for (at, port) in here.iter().enumerate() {
            command = command.replace(&format!("\0{at}"), port);
        }
        if command == START_DETACHED {
            command += &format!(" --base-port {port}");
        }
        // The README shows the output of one run instead of patterns.
        let matches = |printed: &str| {
            if path == "README.md" {
                let expected = step.expected.iter().map(String::as_str);
                return expected
                    .map(readme::mask_varying_text)
                    .eq(printed.lines().map(readme::mask_varying_text));
            }
            readme::output_matches(&step.expected, &Vec::from_iter(printed.lines()))
        };

        // Failure detection takes time, so status commands are retried and the last attempt counts.
        let mut printed = String::new();
        let seen = (0..60).any(|attempt| {
            if attempt > 0 {
                std::thread::sleep(Duration::from_millis(250));
            }
            printed = run_shell(dir.path(), &port, &command);
            for (at, port) in here.iter().enumerate() {
                printed = printed.replace(&format!(":{port}"), &format!(":740{at}"));
            }
            matches(&printed)
                || !["kvctl status", "kvctl regions l", "kvtop"]
                    .iter()
                    .any(|it| command.starts_with(it))
        });
        assert!(
            seen && matches(&printed),
            "$ {}\n--- expected by {path}:\n{}\n--- actual:\n{printed}",
            step.command,
            step.expected.join("\n"),
        );
    }
}

#[test(quick)]
fn dev_cluster_stops_on_ctrl_c_and_keeps_its_data_across_restarts() {
    let dir = tempfile::tempdir().unwrap();
    let port = reserve_base_port();
    let args = ["--nodes", "3", "--dir", "data", "--base-port", &port, "--zones", "3"];
    let mut dev = DevCluster::start(dir.path(), &args);
    assert_eq!(run_shell(dir.path(), &port, "kvctl put k v"), "");
    assert!(run_shell(dir.path(), &port, "kvctl nodes list").contains("z3"));
    assert_eq!(dev.interrupt(), Some(0), "{}", dev.log());
    assert!(run_shell(dir.path(), &port, "kvctl get k").contains("error[UNREACHABLE]"));

    let mut dev = DevCluster::start(dir.path(), &args);
    assert_eq!(run_shell(dir.path(), &port, "kvctl get k"), "v");

    // `kvd dev` does not restart nodes automatically, but reports the exit and how to restart the
    // node.
    run_shell(dir.path(), &port, "kill -9 $(cat data/n2/LOCK)");
    eventually("kvd dev to report that n2 was killed", || {
        dev.log()
            .contains("n2 was killed by signal 9. To start it again:  kvd dev start n2 --dir data")
            .then_some(())
    });
    assert_eq!(run_shell(dir.path(), &port, "kvctl get k"), "v");

    // A node exits on SIGTERM, although it is also waiting for its standard input to close.
    run_shell(dir.path(), &port, "kill -TERM $(cat data/n3/LOCK)");
    eventually("kvd dev to report that n3 exited", || {
        dev.log().contains("n3 exited with code 0").then_some(())
    });
    assert_eq!(dev.interrupt(), Some(0), "{}", dev.log());
}

/// Restarts a node and adds another one manually, without the subcommands of `kvd dev`.
#[test(quick)]
fn dev_cluster_is_small_and_survives_a_node_failure_and_a_join() {
    let dir = tempfile::tempdir().unwrap();
    let port = reserve_base_port();
    let dev = DevCluster::start(dir.path(), &["--nodes", "3", "--base-port", &port]);
    let _by_hand = ManualNodesGuard(dir.path().join(".kvd-dev"));
    let shell = |command: &str| run_shell(dir.path(), &port, command);
    let wait_for = |command: &str, text: &str| {
        eventually(text, || shell(command).contains(text).then_some(()));
    };
    let address = |number: u16| format!("127.0.0.1:{}", port.parse::<u16>().unwrap() + number - 1);
    let start = |number: u16, flags: &str| {
        let node = format!("--data-dir .kvd-dev/n{number} --listen {}", address(number));
        shell(&format!("kvd {node} {flags} > n{number}.log 2>&1 &"));
        wait_for(&format!("cat n{number}.log"), " listening ");
    };
    let mib: u32 = shell("du -sm .kvd-dev/n1 | cut -f1").trim().parse().unwrap();
    assert!(mib < 40, "an empty node uses {mib} MiB");
    let bench = shell("kvctl bench --keys 1 --clients 1 --for 100ms --warm-up none");
    assert!(bench.contains("developer mode is enabled"), "{bench}");
    for output in [bench, dev.log()] {
        assert_eq!(output.contains("is not optimized"), cfg!(debug_assertions), "{output}");
    }

    shell("kill -9 $(cat .kvd-dev/n2/LOCK)");
    assert_eq!(shell("kvctl put cart apples"), "");
    wait_for("kvtop --once", "n2 down");
    // The data directory does not depend on developer mode.
    start(2, "--disk-full-percent 101");
    wait_for("kvtop --once", "all 3 nodes up");
    assert!(!shell("cat n2.log").contains("corrupt"));

    start(4, "--developer-mode");
    let added = shell(&format!("kvctl nodes add n4={} --yes && echo joined", address(4)));
    assert!(added.ends_with("joined\n"), "{added}");
    wait_for("kvtop --once", "all 4 nodes up");
    assert_eq!(shell(&format!("kvctl --endpoint {} get cart --r 3", address(4))), "apples");
}

#[test]
fn configuration_file_can_disable_developer_mode_in_a_dev_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let port = reserve_base_port();
    fs::write(dir.path().join("kvd.toml"), "developer_mode = false").unwrap();
    let shell = |command: &str| run_shell(dir.path(), &port, command);
    // The timeout stops the cluster if the test fails.
    let dev = format!("timeout 120 kvd dev --nodes 1 --base-port {port}");
    shell(&format!("KVD_CONFIG=kvd.toml {dev} > dev.log 2>&1 &"));
    eventually("the cluster", || shell("cat dev.log").contains(" is up").then_some(()));
    let arguments = shell("cat /proc/$(cat .kvd-dev/n1/LOCK)/cmdline");
    shell("kvd dev stop");
    assert!(arguments.contains("--listen"), "{arguments}");
    assert!(!arguments.contains("--developer-mode"), "{arguments}");
}

#[test(needs(TMPFS))]
fn dev_cluster_rejects_puts_only_when_space_runs_out() {
    let disk = Mount::tmpfs(1400);
    let dir = tempfile::tempdir().unwrap();
    let port = reserve_base_port();
    let args = ["--nodes", "1", "--base-port", &port, "--dir", disk.path().to_str().unwrap()];
    let ballast = fs::File::create(disk.path().join("ballast")).unwrap();
    let fill = |mib: u64| fallocate(&ballast, FallocateFlags::empty(), 0, mib << 20).unwrap();
    fill(1320); // with the node's reserve, the disk is 97% full
    let _dev = DevCluster::start(dir.path(), &args);
    let shell = |command: &str| run_shell(dir.path(), &port, command);
    assert_throughout(Duration::from_secs(2), || assert_eq!(shell("kvctl put k v"), ""));
    fill(1360);
    eventually("a rejection", || shell("kvctl put k v").contains("DISK_FULL").then_some(()));
    assert_eq!(shell("kvctl get k"), "v");
    ballast.set_len(0).unwrap();
    eventually("a put to succeed", || shell("kvctl put k v").is_empty().then_some(()));
}

#[test]
fn dev_cluster_does_not_restart_removed_nodes_or_accept_changed_flags() {
    let dir = tempfile::tempdir().unwrap();
    let port = reserve_base_port();
    let mut dev = DevCluster::start(dir.path(), &["--nodes", "2", "--base-port", &port]);
    run_shell(dir.path(), &port, "kvctl quorum set --n 1 --r 1 --w 1 --yes");
    run_shell(dir.path(), &port, "kvctl nodes remove n2 --yes");
    eventually("kvd dev to report that n2 was removed", || {
        dev.log().contains("n2 exited with code 0. It was removed").then_some(())
    });
    assert!(!dev.log().contains("To start it again"), "{}", dev.log());
    dev.interrupt();
    let other = Command::new(binary_path("kvd"))
        .current_dir(dir.path())
        .args(["dev", "--nodes", "3"])
        .output()
        .unwrap();
    let error = String::from_utf8_lossy(&other.stderr);
    assert_eq!(other.status.code(), Some(1));
    assert!(error.contains("created with --nodes 2"), "{error}");
}
