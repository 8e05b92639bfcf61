//! Tests `kvctl redis create`, `INFO`, `CONFIG`, rejections, shared scripts, and `FLUSHDB` under load.

use super::{LAST_WRITE_WINS, LINEARIZABLE, start_cluster};
use std::sync::atomic::{AtomicBool, Ordering};
use tests::eventually;
use tests::process::{run, run_ok, to_string_lossy};
use tests::redis::{RedisClient, Reply};
use tests::topology::assert_exit_code;

#[test]
fn created_database_shares_scripts_and_reports_its_keys() {
    let mut cluster = start_cluster(&[(LAST_WRITE_WINS, "")]);
    let taken = run(cluster.kvctl(&["redis", "create", "0", "app", "--atomic-only", "--yes"]));
    assert_exit_code(&taken, 2);
    // `redis map` would fail, because the keyspace does not exist yet.
    assert!(to_string_lossy(&taken.stderr).contains("kvctl redis unmap 0"), "{taken:?}");
    let flags = ["--non-atomic-multi", "--multi-key-scripts", "--yes"];
    let create = || run(cluster.kvctl(&[&["redis", "create", "3", "app"][..], &flags].concat()));
    eventually("the database to be created", || create().status.success().then_some(()));
    assert_exit_code(&create(), 0);
    let mut client = RedisClient::select(&cluster.nodes[0], 3);
    client.check("MSET a 1 b 2", "OK");
    client.check("EVAL return(redis.call('mget','a','b')) 0", "[1, 2]");
    client.check("EXPIRE a 500", "1");
    client.check("CONFIG GET maxmemory*", "[maxmemory, 0, maxmemory-policy, noeviction]");
    eventually("the key counts", || {
        (client.run("INFO keyspace") == "# Keyspace\r\ndb3:keys=2,expires=1,avg_ttl=0\r\n")
            .then_some(())
    });
    let digest = client.call(&["SCRIPT", "LOAD", "return 7"]).text();
    cluster.nodes[0].kill();
    cluster.nodes[1].stop();
    cluster.nodes[1].start();
    cluster.wait_until_up(1, &["n2", "n3"]);
    let mut client = RedisClient::select(&cluster.nodes[1], 3);
    client.check(&format!("EVALSHA {digest} 0"), "7");
    client.check("SCRIPT FLUSH", "OK");
    RedisClient::select(&cluster.nodes[2], 3).check(&format!("SCRIPT EXISTS {digest}"), "[0]");
}

#[test]
fn flushdb_does_not_fail_other_commands() {
    let cluster = start_cluster(&[(LINEARIZABLE, ""), (LAST_WRITE_WINS, "")]);
    let commands = [
        "SET a v",
        "SET b v",
        "GET c",
        "GET d",
        "SCAN 0",
        "SET e v",
        "PING",
        "EXPIRE e 99",
        "DEL a",
    ]
    .map(|it| Vec::from_iter(it.split(' ')));
    for database in [0, 1] {
        let is_done = AtomicBool::new(false);
        let send = |mut client: RedisClient| {
            while !is_done.load(Ordering::Relaxed) {
                for (command, reply) in commands.iter().zip(client.pipeline(&commands)) {
                    assert!(!matches!(reply, Reply::Error(_)), "{database} {command:?}: {reply:?}");
                }
            }
        };
        std::thread::scope(|scope| {
            for client in cluster.nodes.iter().map(|it| RedisClient::select(it, database)) {
                scope.spawn(move || send(client));
            }
            let replies =
                RedisClient::select(&cluster.nodes[0], database)
                    .pipeline(&vec![vec!["FLUSHDB"]; 8]);
            is_done.store(true, Ordering::Relaxed);
            assert!(replies.iter().all(|it| it.text() == "OK"), "{replies:?}");
        });
    }
}

#[test]
fn create_requires_a_choice_about_several_keys() {
    let cluster = start_cluster(&[(LINEARIZABLE, "--scripts --non-atomic-multi")]);
    let kvctl = |line: &str| run(cluster.kvctl(&Vec::from_iter(line.split(' '))));
    for line in ["redis create 1 app --yes", "redis create 1 app --concurrent-keys --yes"] {
        let rejected = kvctl(line);
        assert_exit_code(&rejected, 2);
        for flags in ["--atomic-only", "--non-atomic-multi --multi-key-scripts"] {
            let command = format!("{line} {flags}");
            assert!(to_string_lossy(&rejected.stderr).contains(&command), "{rejected:?}");
        }
    }
    assert_exit_code(&kvctl("redis create 1 app --atomic-only --non-atomic-multi --yes"), 2);
    // An existing mapping is never changed.
    assert_exit_code(&kvctl("redis create 0 db0 --atomic-only --yes"), 2);
    assert_exit_code(&kvctl("redis create 0 db0 --non-atomic-multi --yes"), 0);

    eventually("the database to be created", || {
        kvctl("redis create 1 app --atomic-only --yes").status.success().then_some(())
    });
    let mut client = RedisClient::select(&cluster.nodes[0], 1);
    client.check("EVAL return(1) 1 a", "1");
    client.check_error("MSET a 1 b 2", "--non-atomic-multi");
    client.check_error("EVAL return 2 a b", "--multi-key-scripts");
}

#[test]
fn map_never_drops_a_flag_that_was_not_named() {
    let cluster = start_cluster(&[(LINEARIZABLE, "--scripts --non-atomic-multi")]);
    let map = |flags: &str| {
        let line = format!("redis map 0 db0 --yes {flags}");
        run(cluster.kvctl(&Vec::from_iter(line.split(' '))))
    };
    let list = || to_string_lossy(&run_ok(cluster.kvctl(&["redis", "list"])));
    let rejected = map("--concurrent-keys");
    assert_exit_code(&rejected, 2);
    for flags in ["--non-atomic-multi --scripts", "--without non-atomic-multi,scripts"] {
        let command = format!("--concurrent-keys {flags}");
        assert!(to_string_lossy(&rejected.stderr).contains(&command), "{rejected:?}");
    }
    assert_exit_code(&map("--scripts --non-atomic-multi --without scripts"), 2);
    assert!(list().ends_with("  non-atomic-multi, scripts\n"), "{}", list());

    eventually("the mapping to change", || {
        map("--concurrent-keys --scripts --without non-atomic-multi").status.success().then_some(())
    });
    assert!(list().ends_with("  scripts, concurrent-keys\n"), "{}", list());
}

#[test]
fn every_kind_of_rejection_is_reported() {
    let cluster = start_cluster(&[(LINEARIZABLE, "--scripts")]);
    let mut client = RedisClient::select(&cluster.nodes[0], 0);
    let report = || to_string_lossy(&run_ok(cluster.kvctl(&["clients", "-o", "json"])));
    client.run(&format!("SADD full{}", String::from_iter((0..16_384).map(|it| format!(" {it}")))));
    for ordinary in ["GET full", "INCRBY k x", "EVALSHA 00 0", "GET"] {
        client.check_error(ordinary, "");
    }
    assert!(report().contains(r#""redis_rejections": []"#), "{}", report());
    for (commands, expected) in [
        ("EVAL redis.call('get','b') 1 a", "other than KEYS[1]"),
        ("EVAL redis.pcall('sadd',KEYS[1],'a') 1 full", "16385 elements"),
        ("MULTI;SADD full a b;EXEC", "16386 elements"),
        ("SADD full a b c", "16387 elements"),
        ("EVAL redis.pcall('lpush',KEYS[1],1) 1 k", "lists are out of scope"),
        ("EVAL return(cjson) 1 k", "global variable 'cjson'"),
        ("EVAL redis.pcall('keys','*') 0", "not supported inside a script"),
        ("SET  v", "invalid key"),
        ("SET k v EX 99999999999", "TTL"),
        ("SETRANGE k 9999999999 x", "the value is too large"),
    ] {
        commands.split(';').for_each(|command| _ = client.run(command));
        assert!(report().contains(expected), "{commands}: {}", report());
    }
    assert_eq!(report().matches("elements exceed").count(), 1, "{}", report());
}
