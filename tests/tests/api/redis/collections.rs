//! Tests hashes, sets and sorted sets together with their limits, bulk transfers and `RENAME`.

use super::{LAST_WRITE_WINS, LINEARIZABLE, start_cluster};
use tests::process::{run, run_ok, to_string_lossy};
use tests::redis::{RedisClient, RedisServer};
use tests::topology::assert_exit_code;

const FORGED: &str = r#"[["f","v"]]"#;

fn populate(client: &mut RedisClient) {
    client.pipeline(&[vec![&b"HSET"[..], b"h", b"\xff", b"\0", b"f", b"v"]]);
    for command in ["SADD s a", "ZADD z inf a 0.1 b", "EXPIRE h 5000"] {
        client.run(command);
    }
    client.check(&format!("SET forged {FORGED}"), "OK");
}

fn check_contents(client: &mut RedisClient) {
    client.check("HGETALL h", "[f, v, \\xff, \0]");
    client.check("SMEMBERS s", "[a]");
    client.check("ZRANGE z 0 -1 WITHSCORES", "[b, 0.1, a, inf]");
    client.check_error("HGET forged f", "WRONGTYPE");
    assert!((4000..=5010).contains(&client.run("TTL h").parse::<i64>().unwrap()));
}

#[test(needs(REDIS))]
fn types_survive_import_dump_load_and_restore() {
    let cluster = start_cluster(&[(LINEARIZABLE, ""), (LINEARIZABLE, ""), (LAST_WRITE_WINS, "")]);
    let redis = RedisServer::start(&[]);
    let mut source = RedisClient::connect(&redis.address);
    populate(&mut source);
    source.check(&format!("HSET huge f {}", "x".repeat(2 << 20)), "1");
    let output = run(cluster.kvctl(&["load", "-k", "db0", &format!("redis://{}", redis.address)]));
    assert_exit_code(&output, 12);
    assert!(to_string_lossy(&output.stderr).contains("1 hash above the size limits"), "{output:?}");
    let mut client = RedisClient::select(&cluster.nodes[0], 0);
    check_contents(&mut client);
    assert!(
        to_string_lossy(&run_ok(cluster.kvctl(&["ls", "-k", "db0"]))).contains(r#"(set) ["a"]"#)
    );

    let [dump, backups] =
        ["dump", "backups"].map(|it| cluster.dir().join(it).display().to_string());
    std::fs::write(&dump, run_ok(cluster.kvctl(&["dump", "-k", "db0"]))).unwrap();
    run_ok(cluster.kvctl(&["load", "-k", "db1", &dump]));
    check_contents(&mut RedisClient::select(&cluster.nodes[1], 1));
    assert_exit_code(&run(cluster.kvctl(&["load", "-k", "db2", &dump])), 12);
    RedisClient::select(&cluster.nodes[1], 2).check("KEYS *", "[forged]");

    (0..2).for_each(|_| _ = run_ok(cluster.kvctl(&["backup", "create", &backups, "-k", "db0"])));
    // The first two keys keep their bytes, and change only their types.
    for command in [r#"SET s ["a"]"#, "DEL forged", "HSET forged f v", "DEL z"] {
        client.run(command);
    }
    run_ok(cluster.kvctl(&["backup", "restore", &backups, "-k", "db0", "--exact", "--yes"]));
    check_contents(&mut client);
}

#[test]
fn rejected_commands_change_nothing() {
    let cluster = start_cluster(&[
        (LINEARIZABLE, "--non-atomic-multi"),
        (LAST_WRITE_WINS, "--weak-conditions --non-atomic-multi"),
    ]);
    let mut client = RedisClient::select(&cluster.nodes[0], 0);
    let members = String::from_iter((0..16_383).map(|it| format!(" {it}")));
    client.check(&format!("SADD s{members}"), "16383");
    client.check_error("SADD s a b", "limit of 16384");
    client.check_error(&format!("SADD s {}", "x".repeat(1 << 20)), "limit of 1048576");
    client.check_error("SRANDMEMBER s -9999999999", "limit of 32 MiB");
    client.check_error("SETRANGE k 9999999999 x", "limit of");
    client.check_error(&format!("RENAME s {}", "k".repeat(5000)), "key");
    client.check("SCARD s", "16383");
    client.check("SELECT 1", "OK");
    for command in ["HSET k f v", "SADD k a", "ZADD k 1 a", "SETRANGE k 0 v", "RENAME k l"] {
        client.check_error(command, "requires a linearizable keyspace");
    }
}

#[test]
fn opposing_renames_never_lose_the_value() {
    let cluster = start_cluster(&[(LINEARIZABLE, "--non-atomic-multi")]);
    let mut client = RedisClient::select(&cluster.nodes[0], 0);
    client.check("HSET a f v", "1");
    std::thread::scope(|scope| {
        for (node, command) in cluster.nodes.iter().zip(["RENAME a b", "RENAME b a", "RENAME a b"])
        {
            let mut client = RedisClient::select(node, 0);
            scope.spawn(move || (0..100).for_each(|_| _ = client.run(command)));
        }
    });
    assert!(client.run("HGET a f") == "v" || client.run("HGET b f") == "v");
}

#[test]
fn advice_of_edit_and_touch_keeps_a_hash() {
    let cluster = start_cluster(&[(LINEARIZABLE, "")]);
    let (mut client, file) =
        (RedisClient::select(&cluster.nodes[0], 0), cluster.dir().join("file"));
    let file = file.display().to_string();
    for command in [&["edit", "h"][..], &["touch", "h", "--ttl", "1h"]] {
        client.check("HSET h old v", "1");
        client.check("EXPIRE h 5000", "1");
        let output = run(cluster.kvctl(&[&["-k", "db0"], command].concat()));
        let advice = to_string_lossy(&output.stderr);
        let put = advice.lines().find_map(|line| line.rsplit_once(" put ")).expect(&advice).1;
        let put = put.replace("KEY", "h").replace("VALUE", FORGED).replace("CONTEXT", "@FILE");
        run_ok(cluster.kvctl(&["-k", "db0", "get", "h", "--context-out", &file]));
        let put = format!("-k db0 put {}", put.replace("FILE", &file));
        run_ok(cluster.kvctl(&Vec::from_iter(put.split(' '))));
        client.check("HGETALL h", "[f, v]");
        assert!(client.run("TTL h").parse::<i64>().unwrap() > 0);
    }
}
