//! Tests the behavior that has no counterpart in Redis: mappings, opt-in flags, cursors that move
//! between nodes, and keyspace settings.

use super::{LAST_WRITE_WINS, LINEARIZABLE, start_cluster};
use tests::dev::DevCluster;
use tests::eventually;
use tests::http::send_request;
use tests::process::{Cluster, reserve_ports, run, run_ok, to_string_lossy};
use tests::redis::RedisClient;
use tests::topology::{assert_exit_code, parse_json_output};

#[test(quick)]
fn databases_enforce_their_guarantees() {
    let cluster = start_cluster(&[
        (LINEARIZABLE, ""),
        (LAST_WRITE_WINS, ""),
        (
            "--conflicts newest --group-by / --ttl-max 1h --value-bytes-max 9 --compression lz4",
            "--non-atomic-multi --weak-conditions",
        ),
    ]);
    check_weaker_guarantees_need_flags(&cluster);
    check_keyspace_settings_apply(&cluster);
    check_watched_keys_keep_the_reply_order(&cluster);
    check_expiry(&cluster);
    check_scans_move_between_nodes(&cluster);
    check_flush_keeps_the_mapping(&cluster);
    check_mapping_commands(&cluster);
}

fn check_weaker_guarantees_need_flags(cluster: &Cluster) {
    let [mut strong, mut weak] = [0, 1].map(|it| RedisClient::select(&cluster.nodes[0], it));
    for client in [&mut strong, &mut weak] {
        client.check_error("MSET a 1 b 2", "--non-atomic-multi");
        ["MULTI", "SET a 1", "SET b 2"].iter().for_each(|it| _ = client.run(it));
        client.check_error("EXEC", "--non-atomic-multi");
        client.check("EXISTS a b", "0");
        ["MULTI", "SET a 1", "EXPIRE a 100", "TTL a"].iter().for_each(|it| _ = client.run(it));
        client.check("EXEC", "[OK, 1, 100]");
        client.check_error("DEL a b", "--non-atomic-multi");
        client.check_error("UNLINK a b", "--non-atomic-multi");
        client.check("EXISTS a", "1");
        client.check("DEL b b", "0");
        client.check_error("EVAL return 0", "--scripts");
        client.check_error("LPUSH l v", "lists are out of scope");
        client.check_error("SET  v", "invalid key");
        client.check("GET ", "(nil)");
        client.check("DEL ", "0");
    }
    for command in [
        "SET a 2 NX",
        "SET a 2 KEEPTTL",
        "SETNX a 2",
        "GETSET a 2",
        "GETDEL a",
        "GETEX a PXAT 1",
        "EXPIRE a 9 GT",
        "WATCH a",
    ] {
        weak.check_error(command, "--weak-conditions");
    }
    ["MULTI", "SET a 2"].iter().for_each(|it| _ = weak.run(it));
    weak.check_error("EXEC", "an earlier WATCH failed");
    for delete in ["DEL a", "PEXPIRE a 0", "EXPIREAT a 1"] {
        ["MULTI", "GET a", delete].iter().for_each(|it| _ = weak.run(it));
        weak.check_error("EXEC", "--weak-conditions");
    }
    for command in ["INCR a", "APPEND a x", "INCRBYFLOAT a 1"] {
        weak.check_error(command, "requires a linearizable keyspace");
    }
    weak.check("GET a", "1");
    // After a failed SELECT, commands must not reach the previous database.
    for command in ["SELECT 9", "SET a 2", "FLUSHDB"] {
        weak.check_error(command, "kvctl redis map 9 KEYSPACE");
    }
    weak.check("SELECT 1", "OK");
    weak.check("GET a", "1");

    // A write over HTTP is visible, and aborts a transaction.
    strong.check("WATCH a", "OK");
    let put = send_request(&cluster.nodes[1].address, "PUT", "/v1/kv/db0/a", &[], b"http");
    assert_eq!(put.status / 100, 2);
    ["MULTI", "SET a 3"].iter().for_each(|it| _ = strong.run(it));
    strong.check("EXEC", "(nil)");
    strong.check("SET a 4 IFEQ other", "(nil)");
    strong.check("SET a 4 IFEQ http GET", "http");
    strong.check("DEL a", "1");
    weak.check("DEL a", "1");
}

fn check_keyspace_settings_apply(cluster: &Cluster) {
    let mut client = RedisClient::select(&cluster.nodes[1], 2);
    client.check("SET g/a 1", "OK");
    assert!((3500..=3600).contains(&client.run("TTL g/a").parse::<i64>().unwrap()));
    client.check_error("PERSIST g/a", "TTL");
    client.check_error("SET ungrouped 1", "invalid key");
    client.check_error("MSET g/a 2 g/b 0123456789", "PARTIAL");
    // The second write is invalid, so it must not swallow the first.
    let replies = client.pipeline(&[
        vec!["SET", "g/a", "3"],
        vec!["SET", "g/a", "0123456789"],
        vec!["GET", "g/a"],
    ]);
    assert!(replies[1].text().contains("too large"), "{replies:?}");
    assert_eq!([replies[0].text(), replies[2].text()], ["OK", "3"]);
    client.check("DEL g/a g/b", "1");
}

fn check_watched_keys_keep_the_reply_order(cluster: &Cluster) {
    let mut client = RedisClient::select(&cluster.nodes[1], 2);
    client.check("WATCH g/y", "OK");
    ["MULTI", "SET g/x 1", "SET g/y 2", "GET g/x", "GET g/y"]
        .iter()
        .for_each(|it| _ = client.run(it));
    client.check("EXEC", "[OK, OK, 1, 2]");
    client.check("DEL g/x g/y", "2");
}

fn check_expiry(cluster: &Cluster) {
    for database in [0, 1] {
        let mut client = RedisClient::select(&cluster.nodes[2], database);
        client.check("SET brief v PX 50", "OK");
        eventually("the key to expire", || (client.run("EXISTS brief") == "0").then_some(()));
    }
    // Writes that keep the TTL must not keep the key alive.
    let mut client = RedisClient::select(&cluster.nodes[2], 0);
    client.check("SET busy v PX 200", "OK");
    while client.run("APPEND busy x") != "1" {}
    client.check("DEL busy", "1");
}

fn check_scans_move_between_nodes(cluster: &Cluster) {
    for database in [1, 2] {
        let mut clients =
            Vec::from_iter(cluster.nodes.iter().map(|it| RedisClient::select(it, database)));
        // In database 2, the group `big/` is larger than a page.
        let mut keys = Vec::from_iter(
            (0..350).map(|it| format!("big/{it}")).chain((0..250).map(|it| format!("{it}/k"))),
        );
        keys.sort();
        clients[0].pipeline(&Vec::from_iter(keys.iter().map(|key| vec!["SET", key, "v"])));
        for (pattern, prefix) in [("*", ""), ("big/1*", "big/1"), ("1*", "1")] {
            let (mut cursor, mut found, mut calls) = ("0".to_owned(), Vec::new(), 0);
            while calls == 0 || cursor != "0" {
                let mut reply =
                    clients[calls % 3].call(&["SCAN", &cursor, "MATCH", pattern]).into_items();
                found.extend(reply.remove(1).into_items().iter().map(|key| key.text()));
                (cursor, calls) = (reply[0].text(), calls + 1);
                assert!(cursor.parse::<u64>().unwrap() < 1 << 53);
            }
            found.sort();
            assert_eq!(
                found,
                Vec::from_iter(keys.iter().filter(|it| it.starts_with(prefix)).cloned())
            );
            assert!(calls > 1 || !prefix.is_empty());
        }
        clients[1].check("DBSIZE", "600");
    }
}

fn check_flush_keeps_the_mapping(cluster: &Cluster) {
    for database in [0, 1] {
        let [mut one, mut other] =
            [0, 1].map(|it| RedisClient::select(&cluster.nodes[it], database));
        one.check("SET old v", "OK");
        one.check("FLUSHDB", "OK");
        other.check("DBSIZE", "0");
        other.check("SET new v", "OK");
        one.check("KEYS *", "[new]");
    }
    let audit = std::fs::read_to_string(cluster.nodes[0].data_dir.join("audit.jsonl")).unwrap();
    assert!(
        audit.lines().any(|it| it.contains("FLUSHDB") && it.contains("truncate keyspace db1")),
        "{audit}"
    );
}

fn check_mapping_commands(cluster: &Cluster) {
    let kvctl = |command: &str| cluster.kvctl(&Vec::from_iter(command.split(' ')));
    let list = || to_string_lossy(&run_ok(kvctl("redis list -o name"))).replace('\n', " ");
    for (command, expected) in [
        ("redis map 5 default --yes", "cannot receive siblings"),
        ("redis map 5 db1 --scripts --yes", "requires a linearizable keyspace"),
        ("redis map 5 db0 --weak-conditions --yes", "only to last-write-wins"),
    ] {
        let output = run(kvctl(command));
        assert_exit_code(&output, 8);
        assert!(to_string_lossy(&output.stderr).contains(expected), "{output:?}");
    }
    let op = parse_json_output(&run_ok(kvctl("redis unmap 1 --yes -o json")));
    assert_eq!(list(), "0 2 ");
    let plan = cluster.dir().join("undo.json").display().to_string();
    run_ok(kvctl(&format!(
        "plan create --undo {} --out {plan}",
        op["data"]["op"].as_str().unwrap()
    )));
    run_ok(kvctl(&format!("plan apply {plan} --yes")));
    RedisClient::select(&cluster.nodes[2], 1).check("GET new", "v");
    run_ok(kvctl("keyspaces delete db2 --yes --force=data-loss"));
    assert_eq!(list(), "0 1 ");
}

#[test(quick)]
fn dev_cluster_is_ready_for_redis_clients() {
    let (dir, port) = (tempfile::tempdir().unwrap(), reserve_ports(6));
    let [base_port, redis_port] = [port + 3, port].map(|it| it.to_string());
    let dev = DevCluster::start(
        dir.path(),
        &["--redis", "--base-port", &base_port, "--redis-port", &redis_port],
    );
    let address = format!("127.0.0.1:{}", port + 2);
    assert!(dev.log().contains(&format!("redis://{address}/0")));
    let mut client = RedisClient::connect(&address);
    client.check("EVAL return(redis.call('incr',KEYS[1])) 1 k", "1");
    client.check_error("MSET a 1 b 2", "--non-atomic-multi");
    client.check_error("EVAL return 2 a b", "--multi-key-scripts");
    client.check("SELECT 1", "OK");
    client.check("SET k v", "OK");
}

#[test]
fn dev_cluster_accepts_several_keys_only_on_request() {
    let (dir, port) = (tempfile::tempdir().unwrap(), reserve_ports(2));
    let [base_port, redis_port] = [port + 1, port].map(|port| port.to_string());
    let flags = ["--nodes", "1", "--redis", "--base-port", &base_port, "--redis-port", &redis_port];
    let connect = || RedisClient::connect(&format!("127.0.0.1:{port}"));
    let mut dev = DevCluster::start(dir.path(), &[&flags[..], &["--non-atomic-multi"]].concat());
    connect().check("MSET a 1 b 2", "OK");
    connect().check_error("EVAL return(1) 2 a b", "--multi-key-scripts");
    dev.interrupt();

    let _dev = DevCluster::start(dir.path(), &[&flags[..], &["--multi-key-scripts"]].concat());
    connect().check("MSET a 1 b 2", "OK");
    connect().check("EVAL return(1) 2 a b", "1");
}
