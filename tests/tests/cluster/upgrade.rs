//! Tests for upgrades and mixed-version clusters.
//!
//! `KVD_OLD` is the path of the previous release's `kvd`, which `.ci/release` builds. The other tests
//! simulate that release with `--protocol-level-max`.

use prost::Message;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, EnumDescriptorProto, FileDescriptorSet};
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use tests::http::send_request;
use tests::load::{Load, LoadOptions, Summary};
use tests::process::{
    Cluster, Kvctl, Node, binary_path, has_listening_message, run, run_ok, to_string_lossy,
};
use tests::redis::{RedisClient, enable_redis};
use tests::requirements::old_release_path;
use tests::samples::{decompress, decompress_dir, sample_path};
use tests::topology::{assert_exit_code, parse_json_output};
use tests::{check, eventually};

/// A three-node cluster in which each node runs either the old or the new release.
struct MixedCluster {
    dir: tempfile::TempDir,
    /// The name, address and data directory of each node. The node processes are stored separately
    /// in `running`.
    nodes: Vec<Node>,
    running: Vec<Child>,
}

impl Drop for MixedCluster {
    fn drop(&mut self) {
        for child in &mut self.running {
            let _ = child.kill(); // the process may already have exited
            let _ = child.wait();
        }
        if std::thread::panicking() {
            self.nodes.iter().for_each(|node| eprintln!("--- {}:\n{}", node.name, node.log()));
        }
    }
}

impl MixedCluster {
    /// Starts one node for each entry in `binaries`, and initializes the cluster through the node
    /// at index `first`.
    fn start(binaries: [&Path; 3], first: usize) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let nodes: Vec<Node> =
            (1..=3).map(|number| Node::new(dir.path(), &format!("n{number}"))).collect();
        let running = nodes.iter().zip(binaries).map(|(node, kvd)| spawn_kvd(kvd, node)).collect();
        let mixed = Self { dir, nodes, running };
        mixed.nodes.iter().for_each(wait_until_listening);
        let members: Vec<String> =
            mixed.nodes.iter().map(|node| format!("{}={}", node.name, node.address)).collect();
        let init = ["cluster", "init", "--name", "mixed", "--yes"];
        let at = &mixed.nodes[first].address;
        run_ok(Kvctl::new(mixed.dir.path(), at, &init).with_args(&members));
        mixed
    }

    fn kvctl(&self, args: &[&str]) -> Kvctl {
        let all: Vec<&str> = self.nodes.iter().map(|node| node.address.as_str()).collect();
        Kvctl::new(self.dir.path(), &all.join(","), args)
    }

    /// Stops a node with SIGTERM and returns its exit status.
    fn stop(&mut self, at: usize) -> ExitStatus {
        let child = &mut self.running[at];
        let pid = rustix::process::Pid::from_child(child);
        rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
        eventually("the node to stop", || child.try_wait().unwrap())
    }

    /// Restarts the node at index `at` with the binary `kvd`, following the procedure in
    /// docs/operations/upgrades.md.
    fn restart(&mut self, at: usize, kvd: &Path) {
        let name = self.nodes[at].name.clone();
        let safe = format!("safe-to-stop:{name}");
        run_ok(self.kvctl(&["check", "--require", &safe, "--wait", "--timeout", "2m"]));
        run_ok(self.kvctl(&["nodes", "drain", &name, "--wait", "--yes"]));
        assert!(self.stop(at).success());
        self.running[at] = spawn_kvd(kvd, &self.nodes[at]);
        run_ok(self.kvctl(&["nodes", "wait", &name, "--for", "in-sync", "--timeout", "2m"]));
    }
}

fn spawn_kvd(kvd: &Path, node: &Node) -> Child {
    let log = node.data_dir.with_extension("log");
    let log = File::options().create(true).append(true).open(log).unwrap();
    let mut command = Command::new(kvd);
    command.args(["--listen", &node.address, "--cache-mib", "16", "--data-dir"]);
    command.arg(&node.data_dir).env("KVD_DISK_FULL_PERCENT", "101");
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn().unwrap()
}

fn wait_until_listening(node: &Node) {
    let listens =
        || has_listening_message(&node.log()) && TcpStream::connect(&node.address).is_ok();
    eventually("the node to listen", || listens().then_some(()));
}

/// n2 is wiped, and cannot complete its recovery because n3 is down.
#[test(needs(OLD_RELEASE))]
fn recovery_that_the_previous_release_began_is_completed() {
    let (old, new) = (old_release_path(), binary_path("kvd"));
    let mut mixed = MixedCluster::start([&old; 3], 0);
    run_ok(mixed.kvctl(&["put", "k", "v", "--w", "3"]));
    assert!([2, 1].map(|at| mixed.stop(at)).iter().all(ExitStatus::success));
    fs::remove_dir_all(mixed.nodes[1].data_dir.join("store")).unwrap();
    mixed.running[1] = spawn_kvd(&old, &mixed.nodes[1]);
    eventually("n2 to wait for n3", || {
        let status = run(mixed.kvctl(&["status"]));
        to_string_lossy(&status.stdout).contains("n2 needs n3").then_some(())
    });

    assert!(mixed.stop(1).success());
    for at in [1, 2] {
        mixed.running[at] = spawn_kvd(&new, &mixed.nodes[at]);
    }
    eventually("n2 to recover", || {
        mixed.nodes[1].log().contains("read quorums again").then_some(())
    });
    let value = eventually("a get", || {
        Some(run(mixed.kvctl(&["get", "k", "--r", "3"]))).filter(|get| get.status.success())
    });
    assert_eq!(value.stdout, b"v");
}

#[test(needs(OLD_RELEASE))]
fn rolling_upgrade_does_not_fail_requests() {
    let (old, new) = (old_release_path(), binary_path("kvd"));
    for order in [[0, 1, 2], [2, 0, 1]] {
        let mut mixed = MixedCluster::start([&old; 3], 0);
        let options = LoadOptions { per_second: Some(200), keys: 100, ..LoadOptions::default() };
        let load = Load::start(&mixed.nodes, options);
        let more = |count| {
            let enough = load.invoked_count() + count;
            eventually("the load to make progress", || {
                (load.invoked_count() >= enough).then_some(())
            });
        };
        more(200);
        for at in order {
            mixed.restart(at, &new);
            more(200);
        }
        let history = load.stop_and_read_all(3);
        let summary = Summary::from_history(&history);
        for kind in ["get", "put", "delete"] {
            let counts = summary.stats_for(kind);
            assert_eq!(counts.failed + counts.indeterminate, 0, "{kind}s failed\n{summary}");
        }
        check::assert_consistent(&history, mixed.dir.path());

        // Once the new level is active, the old release refuses to open the data directory.
        let activated = || mixed.nodes[2].log().contains("activated protocol level").then_some(());
        eventually("the new protocol level to be active", activated);
        assert!(mixed.stop(2).success());
        mixed.running[2] = spawn_kvd(&old, &mixed.nodes[2]);
        let refused =
            eventually("the old release to exit", || mixed.running[2].try_wait().unwrap());
        assert_eq!(refused.code(), Some(1));
        assert!(mixed.nodes[2].log().contains("has format"), "{}", mixed.nodes[2].log());
    }
}

#[test(needs(OLD_RELEASE))]
fn mixed_version_cluster_can_be_initialized_through_any_node() {
    let (old, new) = (old_release_path(), binary_path("kvd"));
    for first in 0..3 {
        let mixed = MixedCluster::start([&old, &new, &new], first);
        run_ok(mixed.kvctl(&["put", "k", "v", "--w", "3"]));
        for node in &mixed.nodes {
            let get = ["get", "k", "--r", "3"];
            let got = run(Kvctl::new(mixed.dir.path(), &node.address, &get));
            assert_eq!(
                to_string_lossy(&got.stdout),
                "v",
                "{}: {}",
                node.name,
                to_string_lossy(&got.stderr)
            );
        }
    }
}

// === protocol levels ===

const NEWEST_LEVEL: u64 = proto::build::PROTOCOL_LEVEL as u64;

const PREVIOUS_LEVEL: u64 = NEWEST_LEVEL - 1;

/// The format of a data directory in which the newest protocol level is active.
const NEWEST_FORMAT: u32 = proto::build::PROTOCOL_LEVEL + 2;

/// The kvd build that a node runs.
#[derive(Clone, Copy)]
enum Build<'a> {
    Current,
    /// The current build, capped at the previous protocol level.
    Capped,
    Released(&'a Path),
}

impl Build<'_> {
    fn install(self, node: &mut Node) {
        (node.program, node.env) = match self {
            Self::Current => (None, Vec::new()),
            Self::Capped => (None, vec![("KVD_PROTOCOL_LEVEL_MAX", PREVIOUS_LEVEL.to_string())]),
            Self::Released(kvd) => (Some(kvd.to_owned()), Vec::new()),
        };
    }

    fn restart(self, node: &mut Node) {
        assert!(node.stop().success());
        self.install(node);
        node.start();
    }

    /// Starts an uninitialized node that runs this build. Returns the `NAME=ADDRESS` string that
    /// identifies the node in kvctl commands.
    fn start_blank(self, cluster: &mut Cluster, name: &str) -> String {
        let mut node = Node::new(cluster.dir(), name);
        self.install(&mut node);
        node.start();
        let member = format!("{name}={}", node.address);
        cluster.nodes.push(node);
        member
    }
}

fn run_kvctl_json(cluster: &Cluster, via: usize, args: &[&str]) -> Value {
    parse_json_output(&run_ok(cluster.kvctl_via(via, &[args, &["-o", "json"]].concat())))["data"]
        .take()
}

fn fetch_active_protocol_level(cluster: &Cluster, via: usize) -> Option<u64> {
    run_kvctl_json(cluster, via, &["version"])["protocol_level"].as_u64()
}

fn wait_for_newest_protocol_level(cluster: &Cluster, via: usize) {
    eventually("the protocol level to be activated", || {
        (fetch_active_protocol_level(cluster, via) == Some(NEWEST_LEVEL)).then_some(())
    });
}

fn wait_for_member_levels(cluster: &Cluster, via: usize, expected: &[u64]) {
    eventually(&format!("n{} to see levels {expected:?}", via + 1), || {
        let nodes = run_kvctl_json(cluster, via, &["nodes", "list"]);
        let levels = nodes.as_array()?.iter().map(|node| node["protocol_level"].as_u64());
        (levels.collect::<Option<Vec<_>>>()? == expected).then_some(())
    });
}

fn assert_kvctl_refused(kvctl: Kvctl, reason: &str) {
    let output = run(kvctl);
    assert_exit_code(&output, 8);
    assert!(
        to_string_lossy(&output.stderr).contains(reason),
        "{}",
        to_string_lossy(&output.stderr)
    );
}

/// Upgrades a cluster from `older` to the current build, and tests rolling back both before and
/// after the new protocol level is activated.
fn check_upgrade_with_rollbacks(older: Build<'_>) {
    let mut cluster = Cluster::start_with(3, |node| older.install(node));
    let (all, old) = (["n1", "n2", "n3"], PREVIOUS_LEVEL);
    Build::Current.restart(&mut cluster.nodes[0]);
    Build::Current.restart(&mut cluster.nodes[2]);
    wait_for_member_levels(&cluster, 0, &[NEWEST_LEVEL, old, NEWEST_LEVEL]);
    (0..3).for_each(|via| cluster.wait_until_up(via, &all));

    run_ok(cluster.kvctl(&["keyspaces", "create", "counts", "--mode", "linearizable"]));
    run_ok(cluster.kvctl(&["put", "session", "v", "--ttl", "1h"]));
    (0..3).for_each(|via| drop(run_ok(cluster.kvctl_via(via, &["incr", "n", "-k", "counts"]))));

    // A node that was rolled back blocks activation again, even while it is down.
    older.restart(&mut cluster.nodes[0]);
    wait_for_member_levels(&cluster, 2, &[old, old, NEWEST_LEVEL]);
    cluster.wait_until_up(0, &all);
    assert_eq!(to_string_lossy(&run_ok(cluster.kvctl_via(0, &["get", "n", "-k", "counts"]))), "3");
    assert!(cluster.nodes[0].stop().success());
    Build::Current.restart(&mut cluster.nodes[1]);
    for via in [1, 2] {
        wait_for_member_levels(&cluster, via, &[old, NEWEST_LEVEL, NEWEST_LEVEL]);
        assert_eq!(fetch_active_protocol_level(&cluster, via), Some(old));
    }

    // A member that is down counts at its last reported level, which n3 has to relay to n1.
    cluster.nodes[1].kill();
    Build::Current.install(&mut cluster.nodes[0]);
    cluster.nodes[0].start();
    [0, 2].into_iter().for_each(|via| wait_for_newest_protocol_level(&cluster, via));
    wait_for_member_levels(&cluster, 0, &[NEWEST_LEVEL; 3]);

    // That member's directory still opens with the older build, but its peers reject it.
    older.install(&mut cluster.nodes[1]);
    cluster.nodes[1].start();
    eventually("n1 to reject n2", || {
        let n2 = run_kvctl_json(&cluster, 0, &["nodes", "show", "n2"]);
        (n2["why"].as_str()?.contains("n2 must be upgraded") && n2["state"] != "up").then_some(())
    });
    assert_exit_code(&run(cluster.kvctl_via(1, &["get", "n", "-k", "counts"])), 5);
    assert_eq!(fetch_active_protocol_level(&cluster, 0), Some(NEWEST_LEVEL));

    // An older build can neither join nor replace a member.
    let n4 = older.start_blank(&mut cluster, "n4");
    assert_kvctl_refused(
        cluster.kvctl_via(0, &["nodes", "add", &n4, "--yes"]),
        "n4 must be upgraded",
    );
    let replace = ["nodes", "replace", "n2", "--dead", "--with", &n4, "--yes"];
    assert_kvctl_refused(cluster.kvctl_via(0, &replace), "n4 must be upgraded");

    Build::Current.restart(&mut cluster.nodes[1]);
    cluster.wait_until_up(1, &all);
    wait_for_newest_protocol_level(&cluster, 1);
    assert_eq!(to_string_lossy(&run_ok(cluster.kvctl_via(1, &["get", "n", "-k", "counts"]))), "3");

    // The older build refuses to open a directory with a newer active level, and leaves it intact.
    wait_for_member_levels(&cluster, 2, &[NEWEST_LEVEL; 3]);
    assert!(cluster.nodes[2].stop().success());
    older.install(&mut cluster.nodes[2]);
    assert!(!cluster.nodes[2].try_start());
    let log = cluster.nodes[2].log();
    let has_reason = match older {
        Build::Released(_) => log.contains(&format!("has format version {NEWEST_FORMAT}")),
        Build::Current | Build::Capped => log.contains("an active level cannot be lowered"),
    };
    assert!(has_reason, "{log}");
    cluster.nodes[..2].iter_mut().for_each(Node::kill);
    Build::Current.install(&mut cluster.nodes[2]);
    cluster.nodes[2].start();
    assert_eq!(
        fetch_active_protocol_level(&cluster, 2),
        Some(NEWEST_LEVEL),
        "the level must be persisted locally"
    );
    wait_for_member_levels(&cluster, 2, &[NEWEST_LEVEL; 3]);
}

#[test]
fn protocol_level_activates_once_every_member_supports_it() {
    check_upgrade_with_rollbacks(Build::Capped);
}

#[test(needs(OLD_RELEASE))]
fn old_release_is_supported_until_the_next_protocol_level_is_active() {
    check_upgrade_with_rollbacks(Build::Released(&old_release_path()));
}

#[test]
fn new_clusters_and_joining_nodes_start_at_the_newest_level() {
    let mut cluster = Cluster::start(3);
    (0..3)
        .for_each(|via| assert_eq!(fetch_active_protocol_level(&cluster, via), Some(NEWEST_LEVEL)));
    let n4 = Build::Current.start_blank(&mut cluster, "n4");
    run_ok(cluster.kvctl_via(0, &["nodes", "add", &n4, "--yes"]));
    assert_eq!(fetch_active_protocol_level(&cluster, 3), Some(NEWEST_LEVEL));
    for node in &cluster.nodes {
        assert!(
            !node.log().contains("activated protocol level"),
            "{} did not start at the newest level",
            node.name
        );
    }
    wait_for_member_levels(&cluster, 0, &[NEWEST_LEVEL; 4]);
    let wide = to_string_lossy(&run_ok(cluster.kvctl(&["nodes", "list", "-o", "wide"])));
    assert!(wide.contains("PROTOCOL") && wide.contains(proto::build::VERSION), "{wide}");
}

#[test]
fn removing_the_last_old_member_activates_the_new_protocol_level() {
    let mut cluster = Cluster::start_blank(3);
    let n4 = Build::Capped.start_blank(&mut cluster, "n4");
    let mut cluster = cluster.init();
    assert_eq!(fetch_active_protocol_level(&cluster, 0), Some(PREVIOUS_LEVEL), "{n4} is capped");
    cluster.nodes[3].kill();
    cluster.wait_until_up(0, &["n1", "n2", "n3"]);
    run_ok(cluster.kvctl(&["nodes", "remove", "n4", "--dead", "--force=data-loss", "--yes"]));
    (0..3).for_each(|via| wait_for_newest_protocol_level(&cluster, via));
}

#[test]
fn every_program_reports_its_protocol_level() {
    for program in ["kvd", "kvctl", "kvtop"] {
        let output = Command::new(binary_path(program)).arg("--version").output().unwrap();
        let expected =
            format!("{program} {} (protocol level {NEWEST_LEVEL}", proto::build::VERSION);
        assert!(
            to_string_lossy(&output.stdout).starts_with(&expected),
            "{}",
            to_string_lossy(&output.stdout)
        );
    }
}

/// Creates counters, values with refreshed TTLs, and causal contexts on the `older` build. Checks
/// that all of them keep working at every stage of a rolling upgrade.
fn check_data_types_survive_upgrade(older: Build<'_>) {
    let mut cluster = Cluster::start_with(3, |node| older.install(node));
    let request = |cluster: &Cluster, via: usize, method, path: &str, headers: &[(&str, &str)]| {
        let body: &[u8] = if method == "PUT" { b"v" } else { b"" };
        let path = format!("/v1/kv/{path}");
        let answer = send_request(&cluster.nodes[via].address, method, &path, headers, body);
        assert!(
            answer.status < 300,
            "{method} {path}: {} {}",
            answer.status,
            to_string_lossy(&answer.body)
        );
        answer
    };
    // Reading all replicas makes the sums exact.
    let add = |cluster: &Cluster, via, key: &str, by: &str| {
        run(cluster.kvctl_via(via, &["get", key, "--r", "3"]));
        to_string_lossy(&run_ok(cluster.kvctl_via(via, &["incr", key, "--by", by])))
            .trim()
            .parse::<u64>()
            .unwrap()
    };
    let converges = |cluster: &Cluster, key, sum| {
        for via in 0..3 {
            eventually("the counter to converge", || {
                (add(cluster, via, key, "0") == sum).then_some(())
            });
        }
    };
    run_ok(cluster.kvctl(&["keyspaces", "create", "counts", "--mode=linearizable", "--ttl=1h"]));
    run_ok(cluster.kvctl(&["keyspaces", "create", "newest", "--conflicts", "newest"]));
    (0..3).for_each(|via| _ = ["busy", "idle"].map(|key| add(&cluster, via, key, "10")));
    let sessions = ["default/session", "newest/session"];
    for path in sessions {
        request(&cluster, 0, "PUT", path, &[("kvd-ttl", "1h")]);
        request(&cluster, 1, "PATCH", path, &[("kvd-ttl", "2h")]);
    }
    // One key is kept for each stage.
    let contexts = [0, 1, 2, 3].map(|stage| {
        let path = format!("default/chain{stage}");
        let put = |context: String, _| {
            let answer = request(&cluster, 0, "PUT", &path, &[("kvd-context", &context)]);
            answer.header("kvd-context").to_owned()
        };
        let first = request(&cluster, 0, "PUT", &path, &[]).header("kvd-context").to_owned();
        let context = (0..200).fold(first, put);
        (path, context)
    });

    for (stage, (path, context)) in contexts.iter().enumerate() {
        let via = stage.saturating_sub(1);
        if stage > 0 {
            Build::Current.restart(&mut cluster.nodes[via]);
            (0..3).for_each(|via| cluster.wait_until_up(via, &["n1", "n2", "n3"]));
        }
        if stage == 3 {
            (0..3).for_each(|via| wait_for_newest_protocol_level(&cluster, via));
        }
        for via in 0..3 {
            add(&cluster, via, "busy", "1");
            let sum = request(&cluster, via, "POST", "counts/n?add=1", &[]).body;
            assert_eq!(to_string_lossy(&sum), (3 * stage + via + 1).to_string());
        }
        converges(&cluster, "busy", 33 + 3 * stage as u64);
        for path in sessions {
            let expiry = || {
                let answer = request(&cluster, 2, "GET", &format!("{path}?r=3"), &[]);
                answer.header("kvd-expires-at-ms").parse::<u64>().unwrap()
            };
            let before = expiry();
            request(&cluster, via, "PATCH", path, &[("kvd-ttl", &format!("{}h", 3 + stage))]);
            assert!(expiry() >= before + 3_600_000, "{path} at stage {stage}");
        }
        // A put that failed to replace the old value would leave siblings, and the get would fail.
        let put = request(&cluster, via, "PUT", path, &[("kvd-context", context)]);
        request(&cluster, via, "GET", &format!("{path}?r=3"), &[]);
        assert!(put.header("kvd-context").len() < 512, "{put:?}");
    }

    converges(&cluster, "idle", 30);
    assert_eq!(
        ["idle", "busy"].map(|key| to_string_lossy(&run_ok(cluster.kvctl(&["get", key])))),
        ["30", "42"]
    );
    let expiry =
        || request(&cluster, 0, "GET", "counts/n", &[]).header("kvd-expires-at-ms").to_owned();
    let before = expiry();
    request(&cluster, 0, "POST", "counts/n?add=1", &[("kvd-ttl", "2h")]);
    assert_eq!(expiry(), before);
}

#[test]
fn counters_touches_and_contexts_survive_the_activation_of_a_level() {
    check_data_types_survive_upgrade(Build::Capped);
}

#[test(needs(OLD_RELEASE))]
fn counters_touches_and_contexts_from_old_release_survive_an_upgrade() {
    check_data_types_survive_upgrade(Build::Released(&old_release_path()));
}

// === stored data ===

#[test]
fn every_kind_of_key_written_at_level_2_can_be_read_and_updated() {
    check_sample_keys(&start_on_sample("keyspaces"), &["flushed", "logged"]);
}

#[test]
fn keys_and_settings_written_at_level_9_are_preserved() {
    check_sample_data_dir("level-9/data");
}

#[test(quick)]
fn keys_and_settings_written_at_level_10_are_preserved() {
    let cluster = check_sample_data_dir("level-10/data");
    check_level_10_keyspaces(&cluster, &["flushed", "logged"]);
    let settings = to_string_lossy(&run_ok(cluster.kvctl(&["cluster", "settings"])));
    assert!(settings.contains("45m"), "--out-after was lost: {settings}");
}

#[test]
fn keys_and_settings_written_at_level_11_are_preserved() {
    let cluster = check_sample_data_dir("level-11/data");
    check_level_10_keyspaces(&cluster, &["flushed", "logged"]);
    assert_eq!(run_kvctl_json(&cluster, 0, &["redis", "list"])[1]["multi_key_scripts"], true);
}

fn check_sample_data_dir(name: &str) -> Cluster {
    let cluster = start_on_sample(name);
    check_sample_keys(&cluster, &["flushed", "logged"]);
    check_level_9_keyspaces(&cluster);
    let settings = run_kvctl_json(&cluster, 0, &["cluster", "settings"]);
    assert!(settings["fallbacks_max"] == 4 && settings["full_mesh_max"] == 9, "{settings}");
    // The sample has already counted these increments.
    let retry = [("kvd-request-id", "0123456789abcdef0123456789abcdef"), ("kvd-retry", "true")];
    for part in ["flushed", "logged"] {
        let path = format!("/v1/kv/registers/{part}-retried?add=5");
        let response = send_request(&cluster.nodes[0].address, "POST", &path, &retry, b"");
        assert_eq!(to_string_lossy(&response.body), "5");
    }
    // A scrub must not mistake the tables of an earlier release for damage.
    run_ok(cluster.kvctl(&["scrub", "start"]));
    let scrub = eventually("the scrub to finish", || {
        Some(run_kvctl_json(&cluster, 0, &["scrub", "status"]))
            .filter(|nodes| nodes[0]["state"] != "running")
    });
    assert!(scrub[0]["state"] == "done" && scrub[0]["bad"] == "0", "{scrub}");
    cluster
}

#[test]
fn backup_dump_and_recording_written_at_level_9_can_be_read() {
    check_sample_files("level-9");
}

#[test]
fn backup_dump_and_recording_written_at_level_10_can_be_read() {
    check_level_10_keyspaces(&check_sample_files("level-10"), &["flushed"]);
}

#[test]
fn backup_dump_and_recording_written_at_level_11_can_be_read() {
    check_level_10_keyspaces(&check_sample_files("level-11"), &["flushed"]);
}

fn check_sample_files(sample: &str) -> Cluster {
    let cluster = Cluster::start_in_regions(&["eu"], enable_redis);
    let [backup, dump, recording] = ["backup", "dump.jsonl", "session.kvtop.zst"]
        .map(|name| sample_path(sample).join(name).display().to_string());
    run_ok(cluster.kvctl(&["backup", "verify", &backup]));
    run_ok(cluster.kvctl(&["backup", "restore", &backup, "--yes"]));
    check_sample_keys(&cluster, &["flushed"]);
    check_level_9_keyspaces(&cluster);

    run_ok(cluster.kvctl(&["delete", "--prefix", "flushed", "--yes"]));
    run_ok(cluster.kvctl(&["load", &dump]));
    assert_eq!(run_ok(cluster.kvctl(&["get", "flushed-value"])), b"new");
    assert_eq!(run_ok(cluster.kvctl(&["incr", "flushed-counter"])), b"4\n");

    let unpacked = cluster.dir().join("session.kvtop");
    decompress(recording.as_ref(), &unpacked);
    let mut kvtop = Command::new(binary_path("kvtop"));
    let replay = kvtop.args(["--once", "--replay"]).arg(unpacked).output().unwrap();
    assert_exit_code(&replay, 0);
    assert!(to_string_lossy(&replay.stdout).contains("sample"), "{replay:?}");
    cluster
}

fn check_level_10_keyspaces(cluster: &Cluster, prefixes: &[&str]) {
    let mapping = &run_kvctl_json(cluster, 0, &["redis", "list"])[1];
    assert!(mapping["database"] == 4 && mapping["concurrent_keys"] == true, "{mapping}");
    let keyspaces = run_kvctl_json(cluster, 0, &["keyspaces", "list"]).to_string();
    assert!(keyspaces.contains("54321"), "the rate limit was lost: {keyspaces}");
    let mut redis = RedisClient::select(&cluster.nodes[0], 4);
    for part in prefixes {
        redis.check(&format!("HINCRBY {part}-hash field 1"), "8");
        redis.check(&format!("SISMEMBER {part}-set member"), "1");
        redis.check(&format!("ZSCORE {part}-zset member"), "1.5");
    }
}

fn check_level_9_keyspaces(cluster: &Cluster) {
    let mapping = &run_kvctl_json(cluster, 0, &["redis", "list"])[0];
    assert!(mapping["database"] == 3 && mapping["weak_conditions"] == true, "{mapping}");
    let keyspaces = run_kvctl_json(cluster, 0, &["keyspaces", "list"]);
    let mapped = keyspaces.as_array().unwrap().iter().find(|it| it["name"] == mapping["keyspace"]);
    assert_eq!(mapped.unwrap()["regions"][0]["region"], "eu");
    assert_exit_code(&run(cluster.kvctl(&["get", "-k", "groups", "truncated/a"])), 3);
}

/// Starts a one-node cluster on the data directory of a killed node. Keys with the `flushed` prefix
/// are in the database, and keys with the `logged` prefix are only in the WAL.
fn start_on_sample(name: &str) -> Cluster {
    let sample = sample_path(name);
    let cluster = Cluster::start_blank_with(1, |node| {
        enable_redis(node);
        decompress_dir(&sample, &node.data_dir);
    });
    wait_for_newest_protocol_level(&cluster, 0);
    cluster
}

/// Reads and updates the sample keys that start with each of `prefixes`.
fn check_sample_keys(cluster: &Cluster, prefixes: &[&str]) {
    for part in prefixes {
        let kvctl = |keyspace, verb, name: &str, rest: &[&str]| {
            let key = format!("{part}-{name}");
            cluster.kvctl(&[&[verb, "-k", keyspace, &key], rest].concat())
        };
        for keyspace in ["registers", "newest", "default"] {
            let get = |name| to_string_lossy(&run_ok(kvctl(keyspace, "get", name, &[])));
            assert_eq!([get("value"), get("large"), get("ttl")], ["new", &"x".repeat(3000), "v"]);
            let shown = parse_json_output(&run_ok(kvctl(keyspace, "get", "ttl", &["-o", "json"])));
            assert!(shown["siblings"][0]["expires_at"].is_string(), "{shown}");
            assert_exit_code(&run(kvctl(keyspace, "get", "deleted", &[])), 3);
            for name in ["value", "ttl", "deleted"] {
                run_ok(kvctl(keyspace, "put", name, &["updated"]));
                assert_eq!(get(name), "updated");
            }
        }
        for keyspace in ["newest", "default"] {
            assert_exit_code(&run(kvctl(keyspace, "get", "expired", &[])), 3);
        }
        for keyspace in ["registers", "default"] {
            assert_eq!(
                to_string_lossy(&run_ok(kvctl(keyspace, "incr", "counter", &[]))).trim(),
                "4"
            );
        }
        let group =
            run_ok(cluster.kvctl(&["ls", "-k", "groups", &format!("{part}/"), "-o", "name"]));
        assert_eq!(to_string_lossy(&group), format!("{part}/a\n{part}/b\n"));
    }
}

// === wire compatibility ===

#[test(quick)]
fn released_protobuf_definitions_are_preserved() {
    let set = FileDescriptorSet::decode(proto::DESCRIPTORS).unwrap();
    let mut now = BTreeSet::new();
    for file in &set.file {
        file.message_type
            .iter()
            .for_each(|message| collect_field_signatures(&mut now, "", message));
        file.enum_type.iter().for_each(|it| collect_enum_values(&mut now, "", it));
        for service in &file.service {
            for method in &service.method {
                let name = |path: &str| path.rsplit('.').next().unwrap().to_owned();
                let stream = |is_stream| if is_stream { "stream " } else { "" };
                now.insert(format!(
                    "{} {} {}{} {}{}",
                    service.name(),
                    method.name(),
                    stream(method.client_streaming()),
                    name(method.input_type()),
                    stream(method.server_streaming()),
                    name(method.output_type()),
                ));
            }
        }
    }
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cluster/upgrade/contract.txt");
    let released = fs::read_to_string(&path).unwrap();
    assert!(released.lines().count() > 800);
    // A removed field is acceptable if its number is reserved, because the number can never be
    // reused.
    let is_reserved = |line: &str| {
        line.rsplit_once(' ').is_some_and(|(number, _)| now.contains(&format!("{number} reserved")))
    };
    let missing = released.lines().filter(|line| !now.contains(*line) && !is_reserved(line));
    let missing: Vec<&str> = missing.collect();
    assert!(missing.is_empty(), "released protobuf definitions are missing: {missing:#?}");
    if std::env::var_os("KVD_RECORD_API").is_some() {
        now.retain(|line| !released.lines().any(|known| known == line));
        fs::write(path, now.iter().fold(released, |text, line| text + line + "\n")).unwrap();
    }
}

/// Collects a signature for each field of a protobuf message. A signature consists of the message
/// name, field number and field type, such as `GetRequest 2 bytes`. Field names are omitted because
/// they are not part of the wire format.
fn collect_field_signatures(
    found: &mut BTreeSet<String>,
    name_prefix: &str,
    message: &DescriptorProto,
) {
    let name = format!("{name_prefix}{}", message.name());
    for field in &message.field {
        let kind = match field.r#type() {
            Type::Message | Type::Enum => {
                field.type_name().trim_start_matches(".kvd.v1.").to_owned()
            }
            plain => plain.as_str_name().trim_start_matches("TYPE_").to_lowercase(),
        };
        let repeated = if field.label() == Label::Repeated { "repeated " } else { "" };
        found.insert(format!("{name} {} {repeated}{kind}", field.number()));
    }
    for range in &message.reserved_range {
        found
            .extend((range.start()..range.end()).map(|number| format!("{name} {number} reserved")));
    }
    message.enum_type.iter().for_each(|it| collect_enum_values(found, &format!("{name}."), it));
    message
        .nested_type
        .iter()
        .for_each(|it| collect_field_signatures(found, &format!("{name}."), it));
}

fn collect_enum_values(
    found: &mut BTreeSet<String>,
    name_prefix: &str,
    descriptor: &EnumDescriptorProto,
) {
    for value in &descriptor.value {
        found.insert(format!(
            "{name_prefix}{} {} {}",
            descriptor.name(),
            value.number(),
            value.name()
        ));
    }
}
