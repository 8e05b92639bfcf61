//! Tests scripts with several keys: their limits, and their contention with each other.

use super::{LINEARIZABLE, start_cluster};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use tests::process::Cluster;
use tests::redis::{RedisClient, Reply};

const FLAGS: &str = "--scripts --multi-key-scripts --non-atomic-multi";

fn run_clients(cluster: &Cluster, work: impl Fn(usize, &mut RedisClient) + Sync) {
    std::thread::scope(|scope| {
        for number in 0..9 {
            let (mut client, work) = (RedisClient::select(&cluster.nodes[number % 3], 0), &work);
            scope.spawn(move || work(number, &mut client));
        }
    });
}

fn expect_integer(reply: &Reply) -> i64 {
    let Reply::Integer(number) = reply else { panic!("{reply:?}") };
    *number
}

/// Clients move to the next window at different times, and the last key keeps expiring.
#[test(quick)]
fn sliding_window_counts_every_hit_without_errors() {
    const HIT: &str = "redis.call('get', KEYS[2]) redis.call('set', KEYS[3], 1, 'px', 5, 'nx') \
        return redis.call('incr', KEYS[1])";
    let (cluster, counts) = (start_cluster(&[(LINEARIZABLE, FLAGS)]), Mutex::new(Vec::new()));
    run_clients(&cluster, |_, client| {
        for window in (0..12).map(|hit| 1 + hit / 3) {
            let keys = [window, window - 1].map(|window| format!("window{window}"));
            let reply = client.call(&["EVAL", HIT, "3", &keys[0], &keys[1], "blocked"]);
            counts.lock().push((window, expect_integer(&reply)));
        }
    });
    let mut counts = counts.into_inner();
    counts.sort_unstable();
    assert_eq!(counts, Vec::from_iter((0..4 * 27).map(|hit| (1 + hit / 27, 1 + hit % 27))));
}

/// The keys are declared in different orders, and are released by scripts with one key.
#[test]
fn lock_over_several_keys_has_one_holder() {
    const LOCK: &str = "if redis.call('exists', unpack(KEYS)) > 0 then return 0 end \
        for _, key in ipairs(KEYS) do redis.call('set', key, ARGV[1]) end return 1";
    const UNLOCK: &str =
        "return redis.call('get', KEYS[1]) == ARGV[1] and redis.call('del', KEYS[1])";
    let (cluster, is_held) = (start_cluster(&[(LINEARIZABLE, FLAGS)]), AtomicBool::new(false));
    run_clients(&cluster, |number, client| {
        let (keys, owner) = ([["a", "b"], ["b", "c"], ["c", "a"]][number / 3], number.to_string());
        for _ in 0..5 {
            while expect_integer(&client.call(&["EVAL", LOCK, "2", keys[0], keys[1], &owner])) == 0
            {
            }
            assert!(!is_held.swap(true, SeqCst), "the lock has two holders");
            client.check(&format!("MGET {}", keys.join(" ")), &format!("[{owner}, {owner}]"));
            is_held.store(false, SeqCst);
            for key in keys {
                assert_eq!(client.call(&["EVAL", UNLOCK, "1", key, &owner]).text(), "1");
            }
        }
    });
}

#[test]
fn failing_script_does_not_affect_its_batch() {
    const INCREMENT: &str = "redis.call('incr', KEYS[1]) local n = redis.call('incr', KEYS[2]) \
        return ARGV[1] == '0' and {map = {}} or n";
    let cluster = start_cluster(&[(LINEARIZABLE, FLAGS)]);
    run_clients(&cluster, |number, client| {
        for _ in 0..10 {
            let reply = client.call(&["EVAL", INCREMENT, "2", "a", "b", &number.to_string()]);
            assert_eq!(matches!(reply, Reply::Error(_)), number == 0, "{reply:?}");
        }
    });
    RedisClient::select(&cluster.nodes[0], 0).check("MGET a b", "[80, 80]");
}

#[test]
fn scripts_are_bounded_and_write_nothing_beyond_a_limit() {
    let cluster = start_cluster(&[(LINEARIZABLE, FLAGS), (LINEARIZABLE, "--scripts")]);
    let mut client = RedisClient::select(&cluster.nodes[0], 0);
    for (script, expected) in [
        ("for i = 1, 2048 do redis.call('get', i) end", "limit of 2048 keys"),
        ("for i = 1, 99 do redis.call('setrange', i, 999999, 'x') end", "32 MiB of values"),
        ("redis.call('get', table.concat(redis.call('spop', 's', 9)))", "pass its keys in KEYS"),
        ("redis.call('set', ('k'):rep(5000), 1)", "invalid key"),
        ("redis.call('set', 'other', 1, 'ex', 99999999999)", "invalid TTL"),
    ] {
        client.run(&format!("SADD s{}", String::from_iter((0..50).map(|it| format!(" {it}")))));
        let script = format!("redis.call('set', KEYS[1], 1) {script}");
        let reply = client.call(&["EVAL", &script, "1", "k"]).text();
        assert!(reply.starts_with("ERR") && reply.contains(expected), "{script}: {reply}");
        client.check("EXISTS k", "0");
    }

    // With this many keys, the values are fetched only on demand.
    let keys = Vec::from_iter((0..100).map(|number| format!("n{number}")));
    let mut call = |script| {
        let command = ["EVAL", script, "100"].into_iter().chain(keys.iter().map(String::as_str));
        client.call(&Vec::from_iter(command)).text()
    };
    assert_eq!(call("for i, key in ipairs(KEYS) do redis.call('set', key, i) end return 1"), "1");
    let sum =
        "local n = 0 for _, key in ipairs(KEYS) do n = n + redis.call('get', key) end return n";
    assert_eq!(call(sum), "5050");
    assert_eq!(call("return redis.call('del', unpack(KEYS))"), "100");

    client.check("SELECT 1", "OK");
    for command in ["EVAL return 2 a b", "EVAL redis.call('get','b') 1 a"] {
        client.check_error(command, "kvctl redis map 1 db1 --scripts --multi-key-scripts");
    }
}

#[test]
fn concurrent_transaction_keeps_its_order_around_an_undeclared_key() {
    let cluster = start_cluster(&[(LINEARIZABLE, &format!("{FLAGS} --concurrent-keys"))]);
    let mut client = RedisClient::select(&cluster.nodes[0], 0);
    for command in
        ["MULTI", "SET a 1", "SET b 2", "EVAL return(redis.call('get','b')) 1 a", "DEL b"]
    {
        client.run(command);
    }
    client.check("EXEC", "[OK, OK, 2, 1]");
}

#[test]
fn pipelined_command_never_overtakes_a_script_at_an_undeclared_key() {
    let cluster = start_cluster(&[(LINEARIZABLE, &format!("{FLAGS} --concurrent-keys"))]);
    let mut client = RedisClient::select(&cluster.nodes[0], 0);
    let mut run = |commands: &str| {
        let commands = commands.replace("SCRIPT", "EVAL return(redis.call('set','z',1)) 1 a");
        let commands = commands.split("; ").map(|it| Vec::from_iter(it.split(' ')));
        Vec::from_iter(client.pipeline(&Vec::from_iter(commands)).iter().map(Reply::text))
    };
    for commands in ["SCRIPT; SET z 2; MGET z z", "MULTI; SCRIPT; EXEC; SET z 2; MGET z z"] {
        let replies = run(commands);
        assert_eq!(replies.last().unwrap(), "[2, 2]", "{replies:?}");
        let script = &replies[replies.len() - 3];
        assert!(script.contains("OK") || script.contains("a later command"), "{script}");
    }
    // Earlier commands on that key, and later ones on other keys, do not stop the script.
    assert_eq!(
        run("SET z 3; SCRIPT; SET b 1; INCR a; MGET z z"),
        ["OK", "OK", "OK", "1", "[1, 1]"]
    );
}
