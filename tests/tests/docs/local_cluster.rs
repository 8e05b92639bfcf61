//! Tests `kvd dev --detach` and the subcommands of `kvd dev`, and runs the script on the CI page.

use super::examples::build_shell_command;
use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;
use tempfile::TempDir;
use tests::dev::DevCluster;
use tests::process::{reserve_ports, to_string_lossy};
use tests::sources::read_workspace_file;
use tests::{eventually, readme};

/// A directory to run commands in. Deleting it stops the detached clusters of a test that fails.
struct Sandbox(TempDir);

impl Sandbox {
    fn new() -> Self {
        Self(TempDir::new().unwrap())
    }

    fn path(&self) -> &Path {
        self.0.path()
    }

    /// Returns the exit code and the output of a script that stops at its first failure.
    fn run(&self, script: &str) -> (Option<i32>, String) {
        // No cluster can listen on port 0, so kvctl connects only after `kvd dev env`.
        let mut shell = build_shell_command(self.path(), "0", &format!("set -e; {script}"));
        let output = shell.output().unwrap();
        (output.status.code(), to_string_lossy(&output.stdout))
    }

    fn run_ok(&self, script: &str) -> String {
        let (code, output) = self.run(script);
        assert_eq!(code, Some(0), "{script}\n{output}");
        output
    }

    /// Runs a script with kvctl pointed at the cluster in the default directory.
    fn run_connected(&self, script: &str) -> String {
        self.run_ok(&format!("eval \"$(kvd dev env)\"; {script}"))
    }

    fn assert_fails(&self, script: &str, code: i32, text: &str) {
        let (actual, output) = self.run(script);
        assert!(actual == Some(code) && output.contains(text), "{script}: {actual:?}\n{output}");
    }

    /// Returns the number of kvd processes that are running in this directory, according to the kernel.
    fn count_processes(&self) -> usize {
        let dir = self.path().canonicalize().unwrap();
        let is_ours = |process: &Path| {
            fs::read_link(process.join("cwd")).is_ok_and(|cwd| cwd == dir)
                && fs::read_link(process.join("exe")).is_ok_and(|exe| exe.ends_with("kvd"))
        };
        fs::read_dir("/proc").unwrap().flatten().filter(|entry| is_ours(&entry.path())).count()
    }

    /// Returns the name, state and role of each node.
    fn list_nodes(&self) -> Vec<String> {
        let summarize = |row: &str| Vec::from_iter(row.split_whitespace().take(3)).join(" ");
        self.run_ok("kvd dev status").lines().skip(1).map(summarize).collect()
    }

    fn wait_for_processes(&self, count: usize) {
        eventually("the processes to exit", || (self.count_processes() == count).then_some(()));
    }
}

#[test(quick)]
fn detached_cluster_restarts_with_its_current_members() {
    let sandbox = Sandbox::new();
    sandbox.run_ok("kvd dev --detach --base-port 0");
    assert_eq!(sandbox.count_processes(), 4);
    sandbox.run_connected("kvctl put k v --w 3; $(kvd dev add) --yes; kvctl nodes remove n1 --yes");
    let added: serde_json::Value =
        serde_json::from_str(&sandbox.run_ok("kvd dev add -o json")).unwrap();
    let member =
        format!("{}={}", added["name"].as_str().unwrap(), added["address"].as_str().unwrap());
    assert_eq!(added["command"], format!("kvctl nodes add {member} --zone z1"));
    sandbox.run_connected(&format!("kvctl nodes add {member} --dry-run; kvd dev kill n3"));
    sandbox.run_ok("kvd dev stop");
    assert_eq!(sandbox.count_processes(), 0);

    sandbox.run_ok("kvd dev --detach --base-port 0");
    assert_eq!(sandbox.run_connected("kvctl get k --r 3"), "v");
    sandbox.wait_for_processes(5);
    let members = ["n2 running member", "n3 running member", "n4 running member"];
    let expected = [&["n1 stopped removed"][..], &members, &["n5 running blank"]].concat();
    assert_eq!(sandbox.list_nodes(), expected);
    sandbox.assert_fails("kvd dev start n1", 1, "n1 was removed");

    sandbox.run_ok("kvd dev stop; kvd dev stop");
    assert_eq!(sandbox.count_processes(), 0);
}

#[test]
fn foreground_cluster_is_controlled_by_the_subcommands() {
    let sandbox = Sandbox::new();
    let mut dev = DevCluster::start(sandbox.path(), &["--base-port", "0"]);
    sandbox.run_connected("kvctl put k v; kvd dev kill n2; kvd dev kill n2");
    assert_eq!(sandbox.count_processes(), 3);
    assert_eq!(sandbox.list_nodes()[1], "n2 stopped member");

    // The supervisor outlives its last node, which can then be restarted.
    sandbox.run_ok("kvd dev kill n1; kvd dev kill n3");
    assert_eq!(sandbox.count_processes(), 1);
    sandbox.run_ok("for node in n1 n2 n3 n3; do kvd dev start $node; done");
    assert_eq!(sandbox.run_connected("kvctl get k --r 3"), "v");

    sandbox.assert_fails("kvd dev kill n9", 1, "the nodes are n1, n2, n3");
    sandbox.assert_fails("kvd dev add --region eu", 1, "without --regions");
    sandbox.assert_fails("kvd dev --nodes 5 add", 2, "only --dir");
    sandbox.assert_fails("kvd dev --detach", 1, "already running");
    sandbox.run_ok("kvd dev stop");
    assert_eq!(sandbox.count_processes(), 0);
    assert_eq!(dev.child.wait().unwrap().code(), Some(0));
    sandbox.assert_fails("kvd dev status", 1, "kvd dev --detach");
}

#[test]
fn node_that_was_removed_while_it_was_down_is_not_restarted() {
    let sandbox = Sandbox::new();
    sandbox.run_ok("kvd dev --detach --base-port 0 --nodes 4; kvd dev kill n1");
    eventually("n1 to be reported as down", || {
        sandbox.run_connected("kvctl status").contains("n1 down").then_some(())
    });
    sandbox.run_connected("kvctl nodes remove n1 --dead --yes");
    sandbox.run_ok("kvd dev stop; kvd dev --detach");
    sandbox.wait_for_processes(4);
    assert_eq!(sandbox.list_nodes()[0], "n1 stopped removed");
    sandbox.run_connected("kvctl put k v --w 3; kvd dev stop");
}

#[test]
fn cluster_of_an_earlier_release_restarts_with_a_manually_added_member() {
    let sandbox = Sandbox::new();
    let port = reserve_ports(3);
    let address = format!("127.0.0.1:{}", port + 2);
    sandbox.run_ok(&format!("kvd dev --detach --nodes 2 --base-port {port}"));
    sandbox.run_connected(&format!(
        "kvd --data-dir .kvd-dev/n3 --listen {address} --developer-mode > n3.log 2>&1 &
         trap 'kill $!; wait' EXIT
         until grep -qs blank n3.log; do sleep 0.1; done
         kvctl quorum set --n 2 --yes
         kvctl nodes add n3={address} --zone z1 --yes; kvctl nodes remove n1 --yes; kvd dev stop"
    ));
    let settings = format!("nodes = 2\nbase_port = {port}\nzones = 1\n");
    fs::write(sandbox.path().join(".kvd-dev/dev.toml"), settings).unwrap();

    sandbox.run_ok("kvd dev --detach --nodes 2");
    sandbox.run_connected("kvctl put k v --w 2");
    assert_eq!(sandbox.list_nodes()[1..], ["n2 running member", "n3 running member"]);
    sandbox.run_ok("kvd dev stop");
}

#[test]
fn added_node_gets_the_regions_tls_and_redis_of_its_cluster() {
    let sandbox = Sandbox::new();
    sandbox.run_ok("kvd dev --detach --base-port 0 --nodes 2 --regions eu,us --tls --redis");
    sandbox.run_connected("join=$(kvd dev add --region us); cd /; $join --yes; kvctl put k v");
    sandbox.run_ok("kvd dev stop; kvd dev --detach --redis");

    let status = sandbox.run_ok("kvd dev status");
    let added: Vec<&str> = status.lines().last().unwrap().split_whitespace().collect();
    let ["n3", "running", "member", _, address, redis] = added[..] else { panic!("{status}") };
    assert!(address.starts_with("127.0.1.1:"), "{status}");
    assert_eq!(sandbox.run_connected(&format!("kvctl --endpoint {address} get k")), "v");
    std::net::TcpStream::connect(redis).unwrap();
    sandbox.run_ok("kvd dev stop");
}

#[test]
fn stale_files_of_a_crashed_cluster_do_not_affect_other_processes() {
    let sandbox = Sandbox::new();
    // The path of the control socket does not fit in a socket address.
    let dir = format!("{}/my cluster", "d".repeat(120));
    let mut dev = DevCluster::start(sandbox.path(), &["--base-port", "0", "--dir", &dir]);
    dev.child.kill().unwrap();
    dev.child.wait().unwrap();
    sandbox.run_ok(&format!("kvd dev stop --dir '{dir}'"));
    sandbox.wait_for_processes(0);

    let mut bystander = Command::new("sleep").arg("600").spawn().unwrap();
    fs::write(sandbox.path().join(&dir).join("n1/LOCK"), bystander.id().to_string()).unwrap();
    sandbox.assert_fails(&format!("kvd dev kill n1 --dir '{dir}'"), 1, "no cluster is running");
    for args in ["stop", "--detach", "kill n1", "stop"] {
        sandbox.run_ok(&format!("kvd dev --dir '{dir}' {args}"));
    }
    let has_survived = bystander.try_wait().unwrap().is_none();
    bystander.kill().unwrap();
    bystander.wait().unwrap();
    assert!(has_survived);
}

#[test]
fn detached_cluster_reports_a_failed_start_and_stops_if_its_directory_is_deleted() {
    let sandbox = Sandbox::new();
    let port = reserve_ports(1);
    let _occupant = TcpListener::bind(("127.0.0.1", port)).unwrap();
    let start = "kvd dev --detach --nodes 1 --base-port";
    sandbox.assert_fails(&format!("{start} {port}"), 1, "--base-port 0");
    sandbox.assert_fails(&format!("KVD_TLS_CA=ca.pem {start} 0"), 1, "TLS requires");
    assert_eq!(sandbox.count_processes(), 0);

    sandbox.run_ok(&format!("{start} 0; rm -r .kvd-dev"));
    sandbox.wait_for_processes(0);
}

#[test]
fn ci_script_passes_twice_in_a_row() {
    let sandbox = Sandbox::new();
    let page = read_workspace_file("docs/operations/ci.md");
    let blocks = readme::parse_code_blocks(&page);
    for (language, file) in [("toml", "topology.toml"), ("sh", "ci.sh")] {
        let (_, lines) = blocks.iter().find(|block| block.0 == language).unwrap();
        fs::write(sandbox.path().join(file), lines.join("\n")).unwrap();
    }

    for _ in 0..2 {
        sandbox.run_ok("sh ci.sh");
        assert_eq!(sandbox.count_processes(), 0);
    }
    sandbox.run_ok("kvd dev --detach");
    assert_eq!(sandbox.run_connected("kvctl -k orders get order:1"), "new");
    sandbox.run_ok("kvd dev stop");
}
