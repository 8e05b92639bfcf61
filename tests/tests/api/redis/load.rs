//! Tests `kvctl load` with a Redis server as the source.

use super::{LAST_WRITE_WINS, start_cluster};
use std::collections::BTreeSet;
use tests::process::{Cluster, reserve_address, run, to_string_lossy};
use tests::redis::{RedisClient, RedisServer};
use tests::topology::{assert_exit_code, parse_json_output};

#[test(needs(REDIS))]
fn load_imports_strings_with_their_ttls() {
    let cluster = start_cluster(&[(&format!("{LAST_WRITE_WINS} --ttl 1m"), "")]);
    let redis = RedisServer::start(&["--requirepass", "p@ss"]);
    let mut source = RedisClient::connect(&redis.address);
    for command in [
        "AUTH p@ss",
        "SET elsewhere v",
        "SELECT 2",
        "SET session v EX 5000",
        "HSET h1 f v",
        "HSET h2 f v",
        "LPUSH l v",
    ] {
        source.run(command);
    }
    let keys = Vec::from_iter((0..700).map(|it| format!("key{it}")));
    source.pipeline(&Vec::from_iter(
        keys.iter().map(|key| vec![b"SET", key.as_bytes(), b"\xff\r\n"]),
    ));
    let load = |credentials: &str| {
        run(cluster.kvctl(&[
            "load",
            "-k",
            "db0",
            &format!("redis://{credentials}{}/2", redis.address),
        ]))
    };
    assert_exit_code(&load(""), 10);
    let output = load(":p%40ss@");
    assert_exit_code(&output, 12);
    let report = to_string_lossy(&output.stderr);
    assert!(report.contains("loaded 701 keys") && report.contains("2 hashes, 1 list"), "{report}");
    let failed = to_string_lossy(&output.stdout);
    let failed = failed.lines().map(|line| parse_json_output(line.as_bytes())["key"].to_string());
    assert_eq!(BTreeSet::from_iter(failed), ["h1", "h2", "l"].map(|key| format!("{key:?}")).into());

    let url = format!("redis://:p%40ss@{}/2", redis.address);
    let force = |url: &str| run(cluster.kvctl(&["load", "-k", "db0", url, "--force=unsupported"]));
    let forced = force(&url);
    assert_exit_code(&forced, 0);
    assert!(
        to_string_lossy(&forced.stderr).contains("0 failed, 700 unchanged, 3 skipped"),
        "{forced:?}"
    );

    let without_database = force(url.trim_end_matches("/2"));
    assert_exit_code(&without_database, 8);
    let error = to_string_lossy(&without_database.stderr);
    assert!(
        error.contains("not be loaded: db2 (704 keys)") && !error.contains("p%40ss"),
        "{error}"
    );

    let mut client = RedisClient::select(&cluster.nodes[0], 0);
    client.check("DBSIZE", "701");
    assert_eq!(client.run("GET key699"), source.run("GET key699"));
    client.check("TTL key699", "-1");
    assert!((4000..=5000).contains(&client.run("TTL session").parse::<i64>().unwrap()));

    source.check("SET  empty-key", "OK");
    assert_exit_code(&force(&url), 12);
}

#[test(needs(REDIS))]
fn one_node_of_a_redis_cluster_is_loaded_only_on_request() {
    let (cluster, bus) = (Cluster::start(1), reserve_address());
    let (_, port) = bus.split_once(':').unwrap();
    let redis = RedisServer::start(&["--cluster-enabled", "yes", "--cluster-port", port]);
    let url = format!("redis://{}", redis.address);
    assert_exit_code(&run(cluster.kvctl(&["load", &url])), 8);
    assert_exit_code(&run(cluster.kvctl(&["load", &url, "--force=redis-cluster"])), 0);
}
