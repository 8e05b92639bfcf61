//! Tests read-modify-write commands on a key that other clients keep writing.

use super::{LINEARIZABLE, start_cluster};
use parking_lot::Mutex;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use tests::redis::{RedisClient, Reply};

const CLIENTS: usize = 12;

fn run_clients(work: impl Fn(usize, &mut RedisClient) + Sync) {
    let cluster = start_cluster(&[(LINEARIZABLE, "--scripts")]);
    std::thread::scope(|scope| {
        for number in 0..CLIENTS {
            let (mut client, work) = (RedisClient::select(&cluster.nodes[number % 3], 0), &work);
            scope.spawn(move || work(number, &mut client));
        }
    });
}

#[test]
fn rate_limit_expires_while_its_counter_is_incremented() {
    let windows = AtomicUsize::new(0);
    run_clients(|_, client| {
        while windows.load(Relaxed) < 5 {
            let count: u64 = client.run("INCR k").parse().unwrap();
            assert!(count < 100_000, "the counter never expired");
            if count == 1 {
                client.check("PEXPIRE k 100", "1");
                windows.fetch_add(1, Relaxed);
            }
        }
    });
}

#[test]
fn commands_transactions_and_scripts_each_take_effect_once() {
    let lengths = Mutex::new(Vec::new());
    run_clients(|number, client| {
        for _ in 0..20 {
            let reply = match number / 4 {
                0 => client.call(&["APPEND", "k", "x"]),
                1 => client.call(&["EVAL", "return redis.call('append', KEYS[1], 'x')", "1", "k"]),
                _ => {
                    let commands = [
                        vec!["MULTI"],
                        vec!["APPEND", "k", "x"],
                        vec!["EXPIRE", "k", "900"],
                        vec!["EXEC"],
                    ];
                    client.pipeline(&commands).remove(3).into_items().remove(0)
                }
            };
            let Reply::Integer(length) = reply else { panic!("{reply:?}") };
            lengths.lock().push(length);
        }
    });
    let mut lengths = lengths.into_inner();
    lengths.sort_unstable();
    assert!(lengths.into_iter().eq(1..=20 * CLIENTS as i64));
}

#[test]
fn slow_script_fails_no_other_command() {
    run_clients(|number, client| {
        if number == 0 {
            let reply = client.call(&["EVAL", "while true do end", "1", "slow"]);
            assert!(reply.text().contains("it exceeded the"), "{reply:?}");
            return client.check("SET done 1", "OK");
        }
        let key = if number % 2 == 0 { "slow" } else { "other" };
        while client.run("EXISTS done") == "0" {
            let reply = client.call(&["INCR", key]);
            assert!(matches!(reply, Reply::Integer(_)), "{key}: {reply:?}");
        }
    });
}
