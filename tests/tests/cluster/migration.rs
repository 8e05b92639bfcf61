//! Tests the migration of clusters that earlier releases wrote. The samples are in
//! `kvd/tests/released`, and `recorder/README.md` in that directory lists their states.

mod sample;

use proto::v1::{ErrorCode, GetClusterRequest, OpsAction};
use rustix::process::Signal;
use sample::Sample;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use tests::faults::Shim;
use tests::http::send_request;
use tests::net::with_private_network;
use tests::process::{Cluster, Node, binary_path, run_ok, start_all, to_string_lossy};
use tests::redis::{RedisClient, enable_redis};
use tests::requirements::old_release_path;
use tests::samples::decompress;
use tests::topology::{
    assert_exit_code, control_transfers, extract_error_code, fetch_layout_view, get_node_weight,
    make_weight_change, request_plan, set_transfer_rate_limit, try_apply_plan, wait_until_healed,
    wait_until_op_done, wait_until_settled,
};
use tests::{assert_throughout, eventually};

const WAL: &str = "/log-";
const WAITING: &str = "waiting to migrate";
const MIGRATED: &str = "migrated to protocol level 12";

/// Declares the two tests of each multi-node sample, in a module that is named after it. The lists contain
/// the additional arguments of each test's attribute.
macro_rules! test_samples {
    ($($name:ident [$($plain:ident)?] [$($crashing:ident)?],)*) => {$(
        mod $name {
            #[test($($plain,)? needs(NETWORK))]
            fn keeps_acknowledged_writes() {
                super::check_migration(&stringify!($name).replace('_', "-"));
            }

            #[test($($crashing,)? needs(NETWORK, PRELOAD))]
            fn survives_crashes() {
                super::check_migration_with_crashes(&stringify!($name).replace('_', "-"));
            }
        }
    )*};
}

// CI opens one sample of each format.
test_samples! {
    level_1_join [] [slow],
    level_1_partition [slow] [slow],
    level_2_join [slow] [slow],
    level_2_partition [slow] [slow],
    level_2_stopped [] [],
    level_9_retries [] [slow],
    level_10_marker [] [slow],
    level_11_vote [] [],
    level_12_marker [] [slow],
    pinned_2_outage [slow] [slow],
    pinned_9_partition [slow] [slow],
    pinned_9_retries [slow] [slow],
    pinned_11_provisional [slow] [slow],
    pinned_11_vote [slow] [slow],
}

fn with_sample(name: &str, test: impl FnOnce(Sample, Cluster) + Send) {
    with_private_network(|net| {
        let sample = Sample::load(&format!("clusters/{name}"));
        let cluster = sample.unpack(net);
        test(sample, cluster);
    });
}

fn check_migration(name: &str) {
    with_sample(name, |mut sample, mut cluster| {
        start_all(&mut cluster.nodes);
        check_recovery(&mut sample, &cluster);

        // A clean shutdown takes a checkpoint, which converts the shards.
        cluster.nodes.iter_mut().for_each(|node| assert!(node.stop().success()));
        start_all(&mut cluster.nodes);
        wait_until_healed(&cluster);
        sample.assert_intact(&cluster);
    });
}

fn check_migration_with_crashes(name: &str) {
    with_sample(name, |mut sample, mut cluster| {
        let shim = &Shim::build(cluster.dir());
        // A node migrates only once, so each node crashes on another kind of file.
        let files = ["/identity.toml", "/shard-", WAL].into_iter().cycle().skip(name.len());
        std::thread::scope(|scope| {
            for (node, file) in cluster.nodes.iter_mut().zip(files) {
                scope.spawn(move || {
                    crash_on_writes(node, shim, file);
                    node.env.clear();
                    node.start();
                });
            }
        });
        // The nodes are now merging their histories and committing the first ordered layout.
        wait_for_newest_level(&cluster);
        cluster.nodes.iter_mut().for_each(Node::kill);
        start_all(&mut cluster.nodes);
        check_recovery(&mut sample, &cluster);
    });
}

/// Every release before 0.11.0 recorded an unfinished recovery only with a flag in the identity file.
/// The flag is set on a node that holds no hints, because screening may quarantine an old hint.
fn check_migration_during_a_recovery(name: &str, recovering: usize) {
    with_sample(name, |mut sample, mut cluster| {
        let identity = cluster.nodes[recovering].data_dir.join("identity.toml");
        let original = fs::read_to_string(&identity).unwrap();
        let lines = original.lines().filter(|line| !line.starts_with("lost_data"));
        let flagged = Vec::from_iter(lines.chain(["lost_data = true"])).join("\n");
        fs::write(&identity, flagged).unwrap();

        start_all(&mut cluster.nodes);
        eventually("the node to recover", || {
            cluster.nodes[recovering].log().contains("read quorums again").then_some(())
        });
        check_recovery(&mut sample, &cluster);
    });
}

#[test(slow, needs(NETWORK))]
fn recovery_that_began_at_level_1_is_completed() {
    check_migration_during_a_recovery("level-1-join", 1);
}

#[test(needs(NETWORK))]
fn recovery_that_began_at_level_2_is_completed() {
    check_migration_during_a_recovery("level-2-stopped", 1);
}

#[test(slow, needs(NETWORK))]
fn recovery_that_began_at_level_10_is_completed() {
    check_migration_during_a_recovery("level-10-marker", 2);
}

#[test(needs(NETWORK))]
fn recovery_that_began_at_level_11_is_completed() {
    check_migration_during_a_recovery("level-11-vote", 1);
}

/// Kills a starting node in the middle of ever later writes to `file`, until its startup completes.
/// Then kills it once more.
fn crash_on_writes(node: &mut Node, shim: &Shim, file: &str) {
    let mut nth = 1;
    loop {
        node.env = shim.torn_write_env(file, nth);
        // The first write to the WAL may follow the startup.
        if (file, nth) == (WAL, 1) {
            node.run_until_exit();
        } else if node.try_start() {
            break;
        }
        let status = node.wait_for_exit();
        assert_eq!(status.code(), None, "exited before write {nth} to {file}:\n{}", node.log());
        nth = (nth + 1).max(nth * 3 / 2);
    }
    assert!(nth > 1, "{} did not write to {file}", node.name);
    // The torn write may still happen, and waiting declares that exit as expected.
    node.signal(Signal::KILL);
    node.wait_for_exit();
}

fn wait_for_newest_level(cluster: &Cluster) {
    for client in (0..cluster.nodes.len()).map(|via| cluster.client(via)) {
        eventually("the newest protocol level", || {
            let request = GetClusterRequest::default();
            let view =
                cluster.block_on(async { client.admin().get_cluster(request).await }).ok()?;
            (view.into_inner().protocol_level == proto::build::PROTOCOL_LEVEL).then_some(())
        });
    }
}

/// Checks that a started sample has its data during and after its transitions, and that it accepts
/// writes and layout changes.
fn check_recovery(sample: &mut Sample, cluster: &Cluster) {
    wait_for_newest_level(cluster);
    for client in (0..cluster.nodes.len()).map(|via| cluster.client(via)) {
        eventually("the acknowledged changes to be in the layout", || {
            let layout = fetch_layout_view(cluster, &client)?;
            let exists = |name| layout.keyspaces.iter().any(|it| it.name == name);
            let weights = layout.members.iter().map(|it| (it.name.clone(), it.weight));
            let has_members = BTreeMap::from_iter(weights) == sample.weights;
            (has_members && sample.keyspaces().into_iter().all(exists)).then_some(())
        });
    }
    wait_until_healed(cluster);
    sample.assert_intact(cluster);

    // The recorder throttled and paused the joins.
    let client = cluster.client(0);
    set_transfer_rate_limit(cluster, &client, 0);
    control_transfers(cluster, &client, OpsAction::Resume);
    wait_until_settled(cluster, "no transition", |_| true);
    sample.assert_intact(cluster);

    sample.retry_requests(cluster);
    sample.update_keys(cluster);
    // A round can first complete a change that was pending, which makes the plan stale.
    let op = eventually("a change to be applied", || {
        let plan = request_plan(cluster, &client, vec![make_weight_change("n1", 5)]);
        match try_apply_plan(cluster, &client, &plan, &[]) {
            Err(status) if extract_error_code(&status) == ErrorCode::PlanStale => None,
            result => Some(result.unwrap()),
        }
    });
    wait_until_op_done(cluster, &client, &op.id);
    wait_until_settled(cluster, "the new weight", |layout| get_node_weight(layout, "n1") == 5);
    sample.assert_intact(cluster);
}

/// Returns the checksum of every file in a data directory, except the lock, which names a process.
fn checksum_files(dir: &Path) -> BTreeMap<PathBuf, u32> {
    let mut checksums = BTreeMap::new();
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            checksums.extend(checksum_files(&path));
        } else if !path.ends_with("LOCK") {
            checksums.insert(path.clone(), crc32fast::hash(&fs::read(path).unwrap()));
        }
    }
    checksums
}

fn fetch_status(address: &str, path: &str) -> u16 {
    send_request(address, "GET", path, &[], b"").status
}

#[test(slow, needs(NETWORK))]
fn minority_waits_unchanged_and_a_late_node_migrates_when_it_returns() {
    check_staggered_start("pinned-2-outage", 3);
}

#[test(slow, needs(NETWORK))]
fn level_1_store_is_not_converted_while_its_node_waits() {
    check_staggered_start("level-1-join", 1);
}

/// Starts two of four nodes, then a third, and finally the node at index `late`.
fn check_staggered_start(name: &str, late: usize) {
    with_sample(name, |mut sample, mut cluster| {
        let mut early = Vec::from_iter(&mut cluster.nodes);
        early.remove(late);
        let [first, second, third] = &mut early[..] else { panic!("expected four nodes") };
        let minority = [&first, &second].map(|node| {
            (node.address.clone(), node.data_dir.clone(), checksum_files(&node.data_dir))
        });
        let read_log =
            |dir: &Path| fs::read_to_string(dir.with_extension("log")).unwrap_or_default();
        std::thread::scope(|scope| {
            scope.spawn(|| first.start());
            scope.spawn(|| second.start());
            for (_, dir, _) in &minority {
                eventually("the node to wait", || read_log(dir).contains(WAITING).then_some(()));
            }
            assert_throughout(Duration::from_secs(3), || {
                for (address, dir, _) in &minority {
                    let paths = ["/healthz", "/readyz", "/v1/kv/default/first-value?r=1"];
                    assert_eq!(paths.map(|path| fetch_status(address, path)), [200, 503, 503]);
                    assert!(!read_log(dir).contains(MIGRATED), "two of four nodes migrated");
                }
            });
            minority.iter().for_each(|(_, dir, before)| assert_eq!(&checksum_files(dir), before));
            third.start();
        });
        for node in &early {
            eventually("the node to migrate", || node.log().contains(MIGRATED).then_some(()));
        }
        let up = Vec::from_iter(early.iter().map(|node| node.name.clone()));
        cluster.wait_until_up(0, &Vec::from_iter(up.iter().map(String::as_str)));
        assert_eq!(run_ok(cluster.kvctl_via(0, &["get", "outage-value"])), b"new");

        cluster.nodes[late].start();
        check_recovery(&mut sample, &cluster);
        assert!(cluster.nodes[late].log().contains(MIGRATED));
    });
}

#[test(needs(NETWORK))]
fn forced_minority_migrates_and_removes_the_lost_majority() {
    with_sample("level-2-stopped", |mut sample, mut cluster| {
        cluster.nodes.truncate(1);
        cluster.nodes[0].env.push(("KVD_FORCE_MIGRATION", "true".into()));
        cluster.nodes[0].start();
        eventually("n1 to migrate", || cluster.nodes[0].log().contains(MIGRATED).then_some(()));
        let force = "--force=data-loss,minority,second-majority";
        run_ok(cluster.kvctl(&["nodes", "remove", "n2", "n3", "--dead", force, "--yes"]));

        // The keys of `single` have one replica, so most of them are lost.
        sample.forget_keyspace(sample::SINGLE);
        sample.weights.retain(|name, _| name == "n1");
        check_recovery(&mut sample, &cluster);
    });
}

#[test(needs(NETWORK, OLD_RELEASE))]
fn rolling_upgrade_of_a_pinned_cluster_is_rejected_without_changes() {
    for (name, level) in [("pinned-2-outage", 2), ("pinned-11-provisional", 11)] {
        with_sample(name, |mut sample, mut cluster| {
            let install_old = |node: &mut Node| {
                node.program = Some(old_release_path());
                node.env = vec![("KVD_PROTOCOL_LEVEL_MAX", level.to_string())];
            };
            cluster.nodes.iter_mut().for_each(install_old);
            start_all(&mut cluster.nodes);

            let n1 = &mut cluster.nodes[0];
            assert!(n1.stop().success());
            let before = checksum_files(&n1.data_dir);
            n1.program = None;
            assert_eq!(n1.run_until_exit().code(), Some(2), "the pin must be a usage error");
            n1.env = vec![("KVD_FORCE_MIGRATION", "true".into())];
            assert_eq!(n1.run_until_exit().code(), Some(2), "force waives only the majority");
            n1.env.clear();
            let offset = n1.log().len();
            assert_eq!(n1.run_until_exit().code(), Some(2));
            assert!(n1.log()[offset..].contains("cannot migrate"), "{}", n1.log());
            assert_eq!(checksum_files(&n1.data_dir), before);

            install_old(n1);
            n1.start();
            eventually("the old release to serve reads", || {
                (fetch_status(&n1.address, "/v1/kv/default/first-value?r=3") == 200).then_some(())
            });

            // A full stop is the supported procedure.
            for node in &mut cluster.nodes {
                assert!(node.stop().success());
                (node.program, node.env) = (None, Vec::new());
            }
            start_all(&mut cluster.nodes);
            check_recovery(&mut sample, &cluster);
        });
    }
}

// === the one-node sample of level 12 ===

#[test(needs(NETWORK))]
fn keys_and_settings_written_at_level_12_are_preserved() {
    with_private_network(|net| {
        let mut sample = Sample::load("level-12");
        let mut cluster = sample.unpack(net);
        enable_redis(&mut cluster.nodes[0]);
        cluster.nodes[0].start();
        assert!(!cluster.nodes[0].log().contains(MIGRATED));
        check_recovery(&mut sample, &cluster);
        check_collections(&cluster);
        let settings = to_string_lossy(&run_ok(cluster.kvctl(&["cluster", "settings"])));
        assert!(settings.contains("45m"), "--out-after was lost: {settings}");
    });
}

#[test(quick)]
fn backup_dump_and_recording_written_at_level_12_can_be_read() {
    let mut sample = Sample::load("level-12");
    let cluster = Cluster::start_with(1, enable_redis);
    let [backup, dump] =
        ["backup", "dump.jsonl"].map(|name| sample.dir.join(name).display().to_string());
    run_ok(cluster.kvctl(&["backup", "verify", &backup]));
    run_ok(cluster.kvctl(&["backup", "restore", &backup, "--yes"]));
    sample.assert_intact(&cluster);
    check_collections(&cluster);

    run_ok(cluster.kvctl(&["keyspaces", "truncate", "default", "--force=data-loss", "--yes"]));
    run_ok(cluster.kvctl(&["load", &dump]));
    sample.assert_intact(&cluster);

    let recording = cluster.dir().join("session.kvtop");
    decompress(&sample.dir.join("session.kvtop.zst"), &recording);
    let mut kvtop = Command::new(binary_path("kvtop"));
    let replay = kvtop.args(["--once", "--replay"]).arg(recording).output().unwrap();
    assert_exit_code(&replay, 0);
    assert!(to_string_lossy(&replay.stdout).contains("sample"), "{replay:?}");
}

fn check_collections(cluster: &Cluster) {
    let mut redis = RedisClient::select(&cluster.nodes[0], 4);
    redis.check("HINCRBY hash field 1", "8");
    redis.check("SISMEMBER set member", "1");
    redis.check("ZSCORE zset member", "1.5");
}
