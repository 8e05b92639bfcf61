//! Tests that a delete removes a value that has expired in one region but was extended in another.

use kvd_client::{Client, Write};
use tests::eventually;
use tests::http::send_request;
use tests::process::{Cluster, run, run_ok, to_string_lossy};
use tests::redis::{RedisClient, create_database, enable_redis};
use tests::topology::{assert_exit_code, wait_until_all_up};

const EU: usize = 0;
const US: usize = 2;

/// The keys in both keyspaces, named after the way in which they are deleted.
const KEYS: &str =
    "kept single several1 several2 resolve blind must-exist rewritten prefix http grpc batch";
const LAST_WRITE_WINS_KEYS: &str = "update del getdel expire getex";

#[test]
fn every_delete_removes_a_value_that_an_unreachable_region_has_extended() {
    // With one replica in eu, about half of the requests arrive at a non-replica.
    let mut cluster = Cluster::start_in_regions(&["eu", "eu", "us"], enable_redis);
    run_ok(cluster.kvctl(&["keyspaces", "create", "siblings", "--regions", "eu=1,us=1"]));
    create_database(&cluster, 0, "--conflicts newest --regions eu=1,us=1", "--weak-conditions");
    run_ok(cluster.kvctl(&["check", "--require", "no-ops", "--wait"]));
    wait_until_all_up(&cluster);
    let newest = KEYS.split(' ').chain(LAST_WRITE_WINS_KEYS.split(' '));
    let siblings = KEYS.split(' ').map(|key| format!("siblings/{key}"));
    let paths = Vec::from_iter(siblings.chain(newest.map(|key| format!("db0/{key}"))));
    for path in &paths {
        assert_eq!(send(&cluster, EU, "PUT", &format!("{path}?consistency=each"), None), 204);
    }

    // The regions run in turn, so neither sees the other's touch. The later touch wins.
    cluster.nodes[US].kill();
    for path in &paths {
        assert_eq!(send(&cluster, EU, "PATCH", path, Some("1s")), 204);
    }
    cluster.nodes[..US].iter_mut().for_each(|node| node.kill());
    cluster.nodes[US].start();
    for path in &paths {
        eventually("a touch", || {
            (send(&cluster, US, "PATCH", path, Some("1h")) == 204).then_some(())
        });
    }
    cluster.nodes[US].kill();
    cluster.nodes[..US].iter_mut().for_each(|node| node.start());
    (EU..US).for_each(|via| cluster.wait_until_up(via, &["n1", "n2"]));
    for path in &paths {
        eventually("an expiry", || (send(&cluster, EU, "GET", path, None) == 404).then_some(()));
    }

    let client = cluster.block_on(Client::connect([&cluster.nodes[EU].address])).unwrap();
    for name in ["siblings", "db0"] {
        for (command, code) in [
            ("delete single", 0),
            ("delete several1 several2", 0),
            ("delete resolve --resolve", 0),
            ("delete blind --blind", 0),
            ("delete must-exist --must-exist", 3),
            ("put rewritten v", 0),
            ("delete rewritten", 0),
            ("put prefix-local v", 0),
            // No local listing can find the extended key, so the command must not report success.
            ("delete --prefix prefix --yes --timeout 3s", 12),
            ("get prefix-local", 3),
        ] {
            let args = Vec::from_iter(command.split(' ').chain(["-k", name]));
            assert_exit_code(&run(cluster.kvctl_via(EU, &args)), code);
        }
        assert_eq!(send(&cluster, EU, "DELETE", &format!("{name}/http"), None), 204);
        let keyspace = client.keyspace(name);
        cluster.block_on(keyspace.delete("grpc")).unwrap();
        cluster.block_on(keyspace.write_many([Write::delete("batch")])).remove(0).unwrap();
    }
    let newest = client.keyspace("db0").allow_lost_updates();
    cluster.block_on(newest.update("update", |_| None::<String>)).unwrap();
    let mut redis = RedisClient::select(&cluster.nodes[EU], 0);
    let missing = redis.run("GET kept");
    redis.check("DEL del", "0");
    redis.check("EXPIRE expire 0", "0");
    redis.check("GETDEL getdel", &missing);
    redis.check("GETEX getex EXAT 1", &missing);

    cluster.nodes[US].start();
    wait_until_all_up(&cluster);
    let remaining = ["siblings", "db0"].map(|name| {
        run_ok(cluster.kvctl(&["-k", name, "delete", "--prefix", "prefix", "--yes"]));
        to_string_lossy(&run_ok(cluster.kvctl(&[
            "-k",
            name,
            "ls",
            "--consistency=each",
            "-o",
            "name",
        ])))
    });
    assert_eq!(remaining, ["kept\n"; 2]);
}

fn send(cluster: &Cluster, via: usize, method: &str, path: &str, ttl: Option<&str>) -> u16 {
    let header = ttl.map(|ttl| ("kvd-ttl", ttl));
    let path = format!("/v1/kv/{path}");
    send_request(&cluster.nodes[via].address, method, &path, header.as_slice(), b"").status
}
