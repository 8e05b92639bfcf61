//! Tests `kvctl load` with a Redis server as the source.

use super::{LAST_WRITE_WINS, start_cluster};
use tests::process::{run, to_string_lossy};
use tests::redis::{RedisClient, RedisServer};
use tests::topology::assert_exit_code;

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
    assert_exit_code(&output, 0);
    let report = to_string_lossy(&output.stderr);
    assert!(report.contains("loaded 701 keys") && report.contains("2 hashes, 1 list"), "{report}");
    assert!(report.contains("0 failed, 3 skipped"), "{report}");

    let url = format!("redis://:p%40ss@{}/2", redis.address);
    let quiet = run(cluster.kvctl(&["load", "-q", "-k", "db0", &url]));
    assert_exit_code(&quiet, 0);
    let warnings = to_string_lossy(&quiet.stderr);
    for expected in ["h1", "h2", "list: l\n", "not loaded: db0 (1 key);"] {
        assert!(warnings.contains(expected), "{warnings}");
    }

    let mut client = RedisClient::select(&cluster.nodes[0], 0);
    client.check("DBSIZE", "701");
    assert_eq!(client.run("GET key699"), source.run("GET key699"));
    client.check("TTL key699", "-1");
    assert!((4000..=5000).contains(&client.run("TTL session").parse::<i64>().unwrap()));

    source.check("SET  empty-key", "OK");
    assert_exit_code(&load(":p%40ss@"), 12);
}
