//! Tests keys whose values are lost on every replica: how they are reported, and how they are replaced.

use super::data_directory::{corrupt_value, make_marker_value};
use proto::v1::GetRequest;
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::process::Output;
use tests::eventually;
use tests::http::send_request;
use tests::process::{Cluster, Node, run, run_ok, start_all, to_string_lossy};
use tests::redis::{RedisClient, create_database, enable_redis};
use tests::topology::{assert_exit_code, wait_until_all_up, wait_until_protocol_level_active};

const KEYSPACES: [&str; 4] = ["default", "strict", "newest", "locks"];
const KEYS: [&str; 4] = ["put", "deleted", "blind", "restored"];

/// A keyspace and a key.
type Name = (String, String);

fn kvctl(cluster: &Cluster, command: &str) -> Output {
    run(cluster.kvctl(&Vec::from_iter(command.split(' '))))
}

fn succeed(cluster: &Cluster, command: &str) -> String {
    to_string_lossy(&run_ok(cluster.kvctl(&Vec::from_iter(command.split(' ')))))
}

fn assert_is_lost(cluster: &Cluster, command: &str) {
    let output = kvctl(cluster, command);
    let error = to_string_lossy(&output.stderr);
    assert!(error.contains("is lost") && error.contains("from a backup"), "{command}: {error}");
    assert_exit_code(&output, 5);
}

fn start_cluster(nodes: usize) -> Cluster {
    let cluster = Cluster::start_with(nodes, enable_redis);
    wait_until_protocol_level_active(&cluster);
    cluster
}

/// Stops all nodes, calls `damage` with each store directory, and starts the nodes again.
fn restart_all(cluster: &mut Cluster, damage: impl Fn(&std::path::Path)) {
    for node in &mut cluster.nodes {
        assert!(node.stop().success());
    }
    cluster.nodes.iter().for_each(|node| damage(&node.data_dir.join("store")));
    start_all(&mut cluster.nodes);
    wait_until_all_up(cluster);
}

/// Deletes the log segments that hold the first marker value.
pub(super) fn delete_segments(store: &std::path::Path) {
    for entry in fs::read_dir(store).unwrap().map(Result::unwrap) {
        let has_values = || {
            let bytes = fs::read(entry.path()).unwrap();
            memchr::memmem::find(&bytes, make_marker_value(0).as_bytes()).is_some()
        };
        if entry.file_name().to_string_lossy().starts_with("log-") && has_values() {
            fs::remove_file(entry.path()).unwrap();
        }
    }
}

pub(super) fn make_large_value() -> String {
    make_marker_value(0) + &"x".repeat(2000)
}

fn wait_until_listed(cluster: &Cluster, expected: &BTreeSet<Name>) {
    eventually("the lost keys to be listed", || {
        let output = kvctl(cluster, "lost-keys -o json");
        let data = serde_json::from_slice::<Value>(&output.stdout).ok()?["data"].take();
        let to_name = |lost: &Value| {
            (
                lost["keyspace"].as_str().unwrap().to_owned(),
                lost["key"].as_str().unwrap().to_owned(),
            )
        };
        let listed = BTreeSet::from_iter(data["keys"].as_array()?.iter().map(to_name));
        let code = if expected.is_empty() { 0 } else { 11 };
        (listed == *expected && output.status.code() == Some(code)).then_some(())
    });
}

fn wait_until_reported(cluster: &Cluster) {
    for via in 0..cluster.nodes.len() {
        eventually("the loss to be the only problem", || {
            let check = run(cluster.kvctl_via(via, &["check", "-o", "json"]));
            let text = to_string_lossy(&check.stdout);
            let is_reported = text.contains("lost on every replica") && !text.contains("lost data");
            (is_reported && text.contains("kvctl lost-keys") && !check.status.success())
                .then_some(())
        });
    }
}

fn read_revision(cluster: &Cluster, key: &str) -> u64 {
    let get =
        GetRequest { keyspace: "locks".into(), key: key.to_owned().into(), ..Default::default() };
    cluster.block_on(cluster.client(0).kv().get(get)).unwrap().get_ref().siblings[0].revision
}

#[test(slow)]
fn keys_in_deleted_log_segments_are_reported_until_they_are_replaced() {
    let mut cluster = start_cluster(4);
    succeed(&cluster, "keyspaces create strict --mode strict");
    succeed(&cluster, "keyspaces create newest --conflicts newest");
    succeed(&cluster, "keyspaces create locks --mode linearizable");
    let (value, mut lost) = (make_large_value(), BTreeSet::new());
    for keyspace in KEYSPACES {
        succeed(&cluster, &format!("put -k {keyspace} small intact"));
        for key in KEYS {
            succeed(&cluster, &format!("put -k {keyspace} {key} {value} --w 3"));
            lost.insert((keyspace.to_owned(), key.to_owned()));
        }
    }
    let revision = read_revision(&cluster, "put");
    let backups = cluster.dir().join("backups").display().to_string();
    succeed(&cluster, &format!("backup create {backups}"));

    // The loss is reported without any read, and also after another restart.
    restart_all(&mut cluster, delete_segments);
    wait_until_listed(&cluster, &lost);
    wait_until_reported(&cluster);
    for node in &cluster.nodes {
        assert!(!node.log().contains("recovered lost data"), "{}", node.log());
    }
    restart_all(&mut cluster, |_| {});
    wait_until_listed(&cluster, &lost);
    wait_until_reported(&cluster);
    assert_eq!(
        to_string_lossy(&kvctl(&cluster, "lost-keys --limit 3 -o name").stdout).lines().count(),
        3
    );

    for keyspace in KEYSPACES {
        assert_is_lost(&cluster, &format!("get -k {keyspace} put"));
        for node in &cluster.nodes {
            let get =
                send_request(&node.address, "GET", &format!("/v1/kv/{keyspace}/put"), &[], b"");
            assert!(to_string_lossy(&get.body).contains("KEY_LOST"), "{get:?}");
        }
    }
    for keyspace in ["default", "strict", "locks"] {
        assert_is_lost(&cluster, &format!("incr -k {keyspace} put"));
    }
    assert_is_lost(&cluster, "put -k locks put mine --if-absent");
    assert_exit_code(&kvctl(&cluster, "dump -k locks --timeout 1s"), 12);
    assert_exit_code(&kvctl(&cluster, &format!("backup create {backups}2 --timeout 1s")), 12);
    wait_until_listed(&cluster, &lost);

    for keyspace in KEYSPACES {
        succeed(&cluster, &format!("put -k {keyspace} put new"));
        succeed(&cluster, &format!("delete -k {keyspace} deleted"));
        assert_exit_code(&kvctl(&cluster, &format!("get -k {keyspace} deleted")), 3);
        let path = format!("/v1/kv/{keyspace}/blind");
        let put = send_request(&cluster.nodes[3].address, "PUT", &path, &[], b"new");
        assert!(put.status < 300, "{put:?}");
    }
    assert!(read_revision(&cluster, "put") > revision);
    lost.retain(|(_, key)| key == "restored");
    wait_until_listed(&cluster, &lost);

    succeed(&cluster, &format!("backup restore {backups} --on-conflict skip --yes"));
    for keyspace in KEYSPACES {
        let get = |key| succeed(&cluster, &format!("get -k {keyspace} {key} --r 3"));
        assert_eq!(
            ["put", "blind", "restored", "small"].map(get),
            ["new", "new", &value, "intact"]
        );
    }
    wait_until_listed(&cluster, &BTreeSet::new());
    succeed(&cluster, "check --wait");
}

#[test]
fn key_is_not_lost_while_a_replica_is_silent() {
    let mut cluster = start_cluster(3);
    succeed(&cluster, "keyspaces create locks --mode linearizable");
    let value = make_large_value();
    for keyspace in ["default", "locks"] {
        succeed(&cluster, &format!("put -k {keyspace} key {value} --w 3"));
    }
    for node in &mut cluster.nodes {
        assert!(node.stop().success());
    }
    for node in &mut cluster.nodes[..2] {
        assert!(corrupt_value(&node.data_dir.join("store"), 0) > 0);
        node.start();
    }
    (0..2).for_each(|via| cluster.wait_until_up(via, &["n1", "n2"]));

    for command in ["get key", "incr key", "get -k locks key", "put -k locks key new --blind"] {
        let output = kvctl(&cluster, &format!("{command} --timeout 2s"));
        assert!(!output.status.success(), "{command}");
        assert!(!to_string_lossy(&output.stderr).contains("is lost"), "{command}");
    }
    assert_exit_code(&kvctl(&cluster, "lost-keys"), 12);

    cluster.nodes[2].start();
    wait_until_all_up(&cluster);
    assert_eq!(succeed(&cluster, "get key"), value);
    assert_eq!(succeed(&cluster, "get -k locks key"), value);
}

#[test]
fn key_is_not_lost_while_a_hint_may_hold_it() {
    let mut cluster = start_cluster(4);
    let located = succeed(&cluster, "locate key -o name");
    let is_replica = |node: &Node| located.lines().take(3).any(|name| name == node.name);
    cluster.nodes.sort_by_key(|node| !is_replica(node));

    // The third replica misses the put, and the fallback stops before it can deliver its hint.
    let value = make_large_value();
    assert!(cluster.nodes[2].stop().success());
    eventually("the put to reach the fallback", || {
        kvctl(&cluster, &format!("put key {value} --w 3")).status.success().then_some(())
    });
    for position in [0, 1, 3] {
        assert!(cluster.nodes[position].stop().success());
    }
    for node in &cluster.nodes[..2] {
        assert!(corrupt_value(&node.data_dir.join("store"), 0) > 0);
    }
    start_all(&mut cluster.nodes[..3]);

    let silent = format!("no response from {}", cluster.nodes[3].name);
    eventually("the repair to wait for the fallback", || {
        let error = to_string_lossy(&kvctl(&cluster, "get key --r 3 --timeout 2s").stderr);
        assert!(!error.contains("is lost"), "{error}");
        assert_exit_code(&kvctl(&cluster, "lost-keys"), 12);
        error.contains(&silent).then_some(())
    });

    cluster.nodes[3].start();
    eventually("the value to be restored", || {
        let get = kvctl(&cluster, "get key --r 3");
        assert!(!to_string_lossy(&get.stderr).contains("is lost"), "{get:?}");
        (get.stdout == value.as_bytes()).then_some(())
    });
}

#[test]
fn key_that_reverts_to_an_earlier_value_is_reported() {
    let mut cluster = start_cluster(3);
    succeed(&cluster, "keyspaces create strict --mode strict");
    succeed(&cluster, "put -k strict key earlier --w 3");
    assert!(cluster.nodes[2].stop().success());
    succeed(&cluster, &format!("put -k strict key {}", make_large_value()));
    for node in &mut cluster.nodes[..2] {
        assert!(node.stop().success());
    }
    for node in &cluster.nodes[..2] {
        assert!(corrupt_value(&node.data_dir.join("store"), 0) > 0);
    }
    start_all(&mut cluster.nodes);
    wait_until_all_up(&cluster);

    eventually("the key to be repaired", || {
        (kvctl(&cluster, "get -k strict key").stdout == b"earlier").then_some(())
    });
    eventually("the status to report the loss", || {
        let check = kvctl(&cluster, "check");
        let is_reported = to_string_lossy(&check.stdout).contains("keys may be missing");
        (is_reported && !check.status.success()).then_some(())
    });
}

#[test]
fn redis_commands_fail_on_a_lost_key_until_it_is_set_or_deleted() {
    let mut cluster = start_cluster(3);
    create_database(&cluster, 1, "--mode linearizable", "--scripts");
    create_database(&cluster, 2, "--conflicts newest", "");
    for name in ["db1 a", "db1 b", "db2 a", "db2 b"] {
        succeed(&cluster, &format!("put -k {name} {} --w 3", make_large_value()));
    }
    restart_all(&mut cluster, |store| assert!(corrupt_value(store, 0) > 0));

    let conditional =
        ["GET a", "SET a mine NX", "INCR a", "EVAL return(redis.call('get',KEYS[1])) 1 a"];
    for (database, commands) in [(1, &conditional[..]), (2, &conditional[..1])] {
        let mut redis = RedisClient::select(&cluster.nodes[1], database);
        for command in commands {
            let reply = redis.run(command);
            assert!(
                reply.contains("is lost") && reply.contains("SET or DEL"),
                "{command}: {reply}"
            );
        }
        wait_until_reported(&cluster);
        redis.check("SET a new", "OK");
        redis.check("GET a", "new");
        redis.check("DEL b", "1");
        redis.check("EXISTS b", "0");
    }
    succeed(&cluster, "check --wait");
}
