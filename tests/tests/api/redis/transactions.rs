//! Tests concurrent transactions that have `WATCH` and several keys.

use super::{LINEARIZABLE, start_cluster};
use std::sync::Barrier;
use tests::process::Cluster;
use tests::redis::{RedisClient, Reply};

/// Runs `work` on one connection to each of the first `count` nodes, and returns the results.
fn run_clients<T: Send>(
    cluster: &Cluster,
    count: usize,
    work: impl Fn(usize, &mut RedisClient) -> T + Sync,
) -> Vec<T> {
    std::thread::scope(|scope| {
        let threads = Vec::from_iter((0..count).map(|number| {
            let (mut client, work) = (RedisClient::select(&cluster.nodes[number % 3], 0), &work);
            scope.spawn(move || work(number, &mut client))
        }));
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    })
}

/// Runs `commands` as a transaction, and returns the reply of `EXEC`.
fn exec(client: &mut RedisClient, commands: &[String]) -> Reply {
    let queued = commands.iter().map(|command| Vec::from_iter(command.split(' ')));
    let pipeline = Vec::from_iter([vec!["MULTI"]].into_iter().chain(queued).chain([vec!["EXEC"]]));
    client.pipeline(&pipeline).pop().unwrap()
}

/// Returns whether a transaction was committed. Panics unless the reply is one that Redis can give.
fn is_committed(reply: &Reply) -> bool {
    assert!(!matches!(reply, Reply::Error(_)), "{reply:?}");
    matches!(reply, Reply::Array(_))
}

fn read_integer(client: &mut RedisClient, key: &str) -> i64 {
    client.run(&format!("GET {key}")).parse().unwrap()
}

#[test(quick)]
fn concurrent_transfers_preserve_the_total() {
    let cluster = start_cluster(&[(LINEARIZABLE, "--non-atomic-multi")]);
    let accounts = ["a", "b", "c"];
    let mut client = RedisClient::select(&cluster.nodes[0], 0);
    client.check("MSET a 1000 b 1000 c 1000", "OK");
    let choose = |number: usize| (number % 3, (number + 1 + number / 3) % 3, 1 + number as i64);

    run_clients(&cluster, 6, |number, client| {
        let (from, to, amount) = choose(number);
        let (from, to, mut transfers) = (accounts[from], accounts[to], 0);
        while transfers < 10 {
            client.check(&format!("WATCH {from} {to}"), "OK");
            let debit = format!("SET {from} {}", read_integer(client, from) - amount);
            let credit = format!("SET {to} {}", read_integer(client, to) + amount);
            transfers += usize::from(is_committed(&exec(client, &[debit, credit])));
        }
    });

    let mut expected = [1000; 3];
    for (from, to, amount) in (0..6).map(choose) {
        expected[from] -= 10 * amount;
        expected[to] += 10 * amount;
    }
    assert_eq!(accounts.map(|account| read_integer(&mut client, account)), expected);
}

/// Each transaction writes only one of the keys, so they conflict only through their watches. The
/// other watched keys exceed the number that a script locks.
#[test]
fn exactly_one_of_two_transactions_with_the_same_watches_commits() {
    for (flags, padding) in [("", 0), ("--concurrent-keys", 0), ("", 70)] {
        let cluster = start_cluster(&[(LINEARIZABLE, &format!("--non-atomic-multi {flags}"))]);
        let watched = Barrier::new(2);
        let replies = run_clients(&cluster, 2, |number, client| {
            let others = String::from_iter((0..padding).map(|key| format!("a{number}.{key} ")));
            Vec::from_iter((0..10).map(|race| {
                client.run(&format!("WATCH {others}k{race}.0 k{race}.1"));
                watched.wait();
                exec(client, &[format!("SET k{race}.{number} 1")])
            }))
        });
        let mut client = RedisClient::select(&cluster.nodes[2], 0);
        for (race, (first, second)) in replies[0].iter().zip(&replies[1]).enumerate() {
            assert_ne!(is_committed(first), is_committed(second), "race {race} with {flags:?}");
            client.check(&format!("EXISTS k{race}.0 k{race}.1"), "1");
        }
    }
}

/// If the transaction succeeds, it precedes the plain write of its watched key, and that writer must
/// then see its effect.
#[test]
fn competing_plain_command_never_causes_a_false_success() {
    let cluster = start_cluster(&[(LINEARIZABLE, "--non-atomic-multi")]);
    let watched = Barrier::new(2);
    let replies = run_clients(&cluster, 2, |number, client| {
        Vec::from_iter((0..60).map(|race| {
            if number == 0 {
                client.run(&format!("WATCH guard{race}"));
                watched.wait();
                let keys = (0..8).map(|key| format!("SET k{race}.{key} 1"));
                return exec(client, &Vec::from_iter(keys));
            }
            watched.wait();
            client.run(&format!("SET guard{race} 1"));
            client.call(&["EXISTS", &format!("k{race}.7")])
        }))
    });
    for (transaction, seen) in replies[0].iter().zip(&replies[1]) {
        match transaction {
            Reply::Array(_) => assert_eq!(seen.text(), "1"),
            Reply::Error(_) => {
                assert!(transaction.text().starts_with("PARTIAL"), "{transaction:?}")
            }
            _ => assert_eq!(seen.text(), "0"),
        }
    }
}

#[test]
fn transaction_with_watch_and_too_many_keys_writes_nothing() {
    let cluster = start_cluster(&[(LINEARIZABLE, "--non-atomic-multi")]);
    let mut client = RedisClient::select(&cluster.nodes[0], 0);
    client.check("WATCH guard", "OK");
    let reply = exec(&mut client, &Vec::from_iter((0..2048).map(|key| format!("SET k{key} 1"))));
    assert!(reply.text().starts_with("EXECABORT") && reply.text().contains("2048"), "{reply:?}");
    client.check("DBSIZE", "0");
}
