//! Tests that a wrong system clock has no lasting effect on expiry times.

use super::fixture::{
    CheckedResponse, HOUR_MS, KeyHandle, SINGLE_REPLICA_QUORUM, create_keyspace, now_ms,
    ttl_header, wait_until_ready,
};
use rustix::process::Signal;
use std::process::Command;
use std::time::Duration;
use tempfile::TempDir;
use tests::eventually;
use tests::faults::Shim;
use tests::process::{Cluster, binary_path, run, run_ok, to_string_lossy};
use tests::redis::{RedisClient, create_database, enable_redis};
use tests::topology::{wait_until_all_up, wait_until_healed};

const DAY_S: i64 = 86_400;

/// The error with which a node may have read the time from its peers.
const ERROR_MS: u64 = 500;

const KEYSPACES: [(&str, &str); 3] = [
    ("plain", SINGLE_REPLICA_QUORUM),
    ("lww", "--conflicts newest"),
    ("locks", "--mode linearizable"),
];

/// Starts a cluster in which the returned shim controls the clock of n1.
fn start_cluster(dir: &TempDir, nodes: usize) -> (Cluster, Shim) {
    let shim = Shim::build(dir.path());
    let mut env = Some(shim.adjustable_clock_env());
    let cluster =
        Cluster::start_with(nodes, |node| node.env.extend(env.take().unwrap_or_default()));
    let cluster = wait_until_ready(cluster);
    for (name, flags) in KEYSPACES {
        create_keyspace(&cluster, name, &format!("{flags} --n {nodes} --ttl-max 3h"));
    }
    (cluster, shim)
}

/// Checks that `write` makes the key expire after `hours`.
#[track_caller]
fn check_ttl(key: &KeyHandle, hours: u64, write: impl FnOnce(&str) -> CheckedResponse) {
    let sent_ms = now_ms();
    let response = write(&format!("{hours}h"));
    assert!(response.status() < 300, "{response:?}");
    let expected = sent_ms - ERROR_MS..now_ms() + ERROR_MS;
    // With W=1, another replica can acknowledge the write before n1 has stored it.
    eventually(&format!("{}/{} to expire after {hours}h", key.keyspace, key.name), || {
        let found = Some(key.get(0)).filter(|it| it.status() == 200)?;
        expected.contains(&(found.expiry_ms()? - hours * HOUR_MS)).then_some(())
    });
}

/// Sends every type of write through n1.
fn check_all_writes(cluster: &Cluster, name: &str) {
    for (keyspace, _) in KEYSPACES {
        let key = KeyHandle::new(cluster, keyspace, name);
        if keyspace != "locks" && key.get(0).status() == 200 {
            check_ttl(&key, 2, |ttl| key.touch(0, ttl));
        }
        if keyspace != "lww" {
            key.delete(0, &[]);
            check_ttl(&key, 3, |ttl| key.add(0, 1, &[ttl_header(ttl)]));
        }
        check_ttl(&key, 1, |ttl| key.put(0, "1", &[ttl_header(ttl)]));
    }
}

fn wait_for_status(cluster: &Cluster, texts: &[&str]) {
    eventually(&format!("the status to contain {texts:?}"), || {
        let status = to_string_lossy(&run(cluster.kvctl_via(1, &["status"])).stdout);
        texts.iter().all(|text| status.contains(text)).then_some(())
    });
}

#[test(needs(PRELOAD))]
fn wrong_clock_is_reported_and_not_used() {
    let dir = TempDir::new().unwrap();
    let (mut cluster, shim) = start_cluster(&dir, 3);
    for (seconds, text) in [(-DAY_S, "n1 is 1d00h behind"), (DAY_S, "n1 is 1d00h ahead")] {
        shim.set_clock_offset(seconds);
        check_all_writes(&cluster, "k");
        wait_for_status(&cluster, &["DEGRADED", "up, clock skew", text]);
    }
    let mut kvtop = Command::new(binary_path("kvtop"));
    kvtop.env("HOME", cluster.dir()).args(["--endpoint", &cluster.nodes[1].address]);
    let frame = kvtop.args(["--once", "--for", "0s", "--size", "120x30"]).output().unwrap();
    let frame = to_string_lossy(&frame.stdout);
    assert!(frame.contains("n1 is 1d00h ahead") && frame.contains("up, clock skew"), "{frame}");

    cluster.nodes[0].kill();
    cluster.nodes[0].start();
    wait_until_all_up(&cluster);
    check_all_writes(&cluster, "k");

    // An isolated node keeps its time, but has only its system clock after a restart.
    cluster.nodes[1..].iter_mut().for_each(|node| node.kill());
    cluster.wait_until_up(0, &["n1"]);
    let key = KeyHandle::new(&cluster, "plain", "isolated");
    check_ttl(&key, 1, |ttl| key.add(0, 1, &[ttl_header(ttl)]));
    cluster.nodes[0].kill();
    cluster.nodes[0].start();
    assert_eq!(key.add(0, 1, &[ttl_header("1h")]).sum(), 1);
    cluster.nodes[1..].iter_mut().for_each(|node| node.start());
    wait_until_healed(&cluster);
    shim.set_clock_offset(0);
    wait_for_status(&cluster, &["OK"]);
    check_all_writes(&cluster, "isolated");
}

/// Moving the wall clock of every node at once is how a suspend of their host looks to them.
#[test(needs(PRELOAD))]
fn first_requests_after_a_suspend_use_the_new_time() {
    let dir = TempDir::new().unwrap();
    let shim = Shim::build(dir.path());
    let cluster = wait_until_ready(Cluster::start_with(4, |node| {
        enable_redis(node);
        node.env.extend(shim.adjustable_clock_env());
    }));
    create_database(&cluster, 0, "--conflicts newest --mode strict", "");
    create_database(&cluster, 1, "--mode linearizable", "");
    let mut clients = Vec::from_iter(cluster.nodes.iter().map(|it| RedisClient::select(it, 0)));
    let mut locks = RedisClient::select(&cluster.nodes[0], 1);
    locks.check("SET lock owner EX 86400", "OK");
    locks.check("SET token secret EX 600", "OK");
    // Each node is the first to receive a request once. It forwards the keys that it does not store.
    for (hours, client) in (1..).zip(&mut clients) {
        client.check("SET old v EX 600", "OK");
        let resumed_ms = now_ms() + hours * HOUR_MS;
        shim.set_clock_offset(hours as i64 * 3600);
        for key in 0..16 {
            client.check(&format!("SET {key} v EX 600"), "OK");
            let expiry_ms: u64 = client.run(&format!("PEXPIRETIME {key}")).parse().unwrap();
            assert!(expiry_ms + ERROR_MS > resumed_ms + 600_000, "{key} after {hours}h");
        }
        client.check("GET old", "(nil)");
    }
    // The suspends end only the lease that they have made overdue.
    locks.check("GET token", "(nil)");
    locks.check("SET lock thief NX", "(nil)");
    locks.check("GET lock", "owner");
}

#[test(needs(PRELOAD))]
fn isolated_node_uses_the_suspend_time_that_the_kernel_reports() {
    let dir = TempDir::new().unwrap();
    let shim = Shim::build(dir.path());
    let mut cluster = wait_until_ready(Cluster::start_with(3, |node| {
        node.env.extend(shim.adjustable_clock_env());
        node.env.push(("KVD_SHIM_SUSPEND", "1".into()));
    }));
    create_keyspace(&cluster, "plain", SINGLE_REPLICA_QUORUM);
    cluster.nodes[1..].iter_mut().for_each(|node| node.kill());
    cluster.wait_until_up(0, &["n1"]);
    cluster.nodes[0].signal(Signal::STOP);
    // The pause must exceed the time that the monotonic clock misses, or that clock would run backward.
    std::thread::sleep(Duration::from_secs(6));
    shim.set_clock_offset(5);
    cluster.nodes[0].signal(Signal::CONT);
    let key = KeyHandle::new(&cluster, "plain", "k");
    check_ttl(&key, 1, |ttl| key.put(0, "v", &[ttl_header(ttl)]));
}

/// A single node cannot detect that its clock is wrong, so it stores the wrong times.
#[test(needs(PRELOAD))]
fn keys_written_with_a_wrong_clock_recover() {
    let dir = TempDir::new().unwrap();
    let (cluster, shim) = start_cluster(&dir, 1);
    let key = |keyspace, name| KeyHandle::new(&cluster, keyspace, name);
    let hour = [ttl_header("1h")];
    shim.set_clock_offset(DAY_S);
    for (keyspace, _) in KEYSPACES {
        for name in ["value", "number"] {
            key(keyspace, name).put(0, "1", &hour);
        }
        for name in ["counter", "busy"].into_iter().filter(|_| keyspace != "lww") {
            key(keyspace, name).add(0, 1, &hour).sum();
        }
    }
    shim.set_clock_offset(0);
    check_all_writes(&cluster, "value");
    check_all_writes(&cluster, "counter");
    for (key, hours) in [(key("plain", "busy"), 1), (key("plain", "number"), 3)] {
        check_ttl(&key, hours, |_| key.add(0, 1, &hour));
        assert_eq!(key.get(0).sum(), 2);
    }
    assert_eq!(key("locks", "busy").add(0, 1, &hour).sum(), 2);
    assert!(key("locks", "busy").get(0).expiry_ms().unwrap() < now_ms() + HOUR_MS + ERROR_MS);

    // A truncation raises the ballots of all keys above those from the wrong clock.
    run_ok(cluster.kvctl(&["keyspaces", "truncate", "locks", "--force=data-loss", "--yes"]));
    check_all_writes(&cluster, "unrelated");
    let token = key("locks", "token");
    token.put(0, "v", &[ttl_header("2s")]);
    let backups = dir.path().join("backups").display().to_string();
    run_ok(cluster.kvctl(&["backup", "create", &backups]));
    eventually("the token to expire", || (token.get(0).status() == 404).then_some(()));
    run_ok(cluster.kvctl(&["backup", "restore", &backups, "--keyspace", "locks", "--yes"]));
    token.get(0).expect_status(404);
}
