//! Tests atomicity and the reported outcomes while nodes fail.

use super::{LAST_WRITE_WINS, LINEARIZABLE, start_cluster};
use rustix::process::Signal;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use tests::redis::{RedisClient, Reply};
use tests::{eventually, select_size};

const APPEND_SCRIPT: &str =
    "return redis.call('set', KEYS[1], (redis.call('get', KEYS[1]) or '') .. ARGV[1])";

/// Every client appends unique entries to one key. The final value shows whether any write was lost,
/// applied twice, or applied although it was reported as not applied.
#[test]
fn outcomes_are_accurate_while_nodes_fail() {
    let mut cluster = start_cluster(&[(LINEARIZABLE, "--scripts"), (LAST_WRITE_WINS, "")]);
    let clients = Vec::from_iter((0..6).map(|it| RedisClient::select(&cluster.nodes[it % 2], 0)));
    let (writes, done) = (select_size(45, 900), AtomicUsize::new(0));
    let outcomes: Vec<(String, Option<bool>)> = std::thread::scope(|scope| {
        let run_client = |(id, mut client): (usize, RedisClient)| {
            let done = &done;
            scope.spawn(move || {
                let append = |number: usize| {
                    let (entry, key) = (format!("{id}.{number},"), format!("log{}", number % 4));
                    let outcome = append_entry(&mut client, &key, &entry, number % 3);
                    done.fetch_add(1, Ordering::Relaxed);
                    (entry, outcome)
                };
                Vec::from_iter((0..writes).map(append))
            })
        };
        let threads = Vec::from_iter(clients.into_iter().enumerate().map(run_client));
        eventually("some writes", || (done.load(Ordering::Relaxed) > 2 * writes).then_some(()));
        cluster.nodes[2].kill();
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    });
    let mut client = RedisClient::select(&cluster.nodes[0], 0);
    let log = String::from_iter((0..4).map(|it| client.run(&format!("GET log{it}"))));
    let entries = BTreeSet::from_iter(log.split_inclusive(','));
    assert_eq!(entries.len(), log.matches(',').count(), "a write was applied twice: {log}");
    for (entry, outcome) in &outcomes {
        assert!(outcome.is_none_or(|it| it == entries.contains(&entry[..])), "{entry} {outcome:?}");
    }
    assert!(entries.len() > outcomes.len() / 2, "too few writes succeeded: {outcomes:?}");

    // A write that reaches only the coordinator may take effect later.
    let mut weak = RedisClient::select(&cluster.nodes[0], 1);
    weak.check("SET k 1", "OK");
    cluster.nodes[1].signal(Signal::STOP);
    let reply = weak.run("SET k 2");
    cluster.nodes[1].kill();
    cluster.wait_until_up(0, &["n1"]);
    weak.check_error("SET k 3", "TRYAGAIN");
    client.check_error("APPEND log0 x", "TRYAGAIN");
    cluster.nodes[1].start();
    cluster.wait_until_up(0, &["n1", "n2"]);
    let value = eventually("a quorum", || weak.run("GET k").parse::<u8>().ok());
    assert!(reply.starts_with(if value == 2 { "OUTCOMEUNKNOWN" } else { "TRYAGAIN" }), "{reply}");
    assert_ne!(value, 3);
}

/// Appends `entry` by one of three methods. Returns whether it was applied, or `None` if unknown.
fn append_entry(client: &mut RedisClient, key: &str, entry: &str, method: usize) -> Option<bool> {
    let reply = match method {
        0 => client.call(&["APPEND", key, entry]),
        1 => client.call(&["EVAL", APPEND_SCRIPT, "1", key, entry]),
        _ => {
            let value = match client.pipeline(&[vec!["WATCH", key], vec!["GET", key]]).remove(1) {
                Reply::Bulk(value) => value + entry,
                Reply::Null(_) => entry.to_owned(),
                _ => return Some(client.run("UNWATCH") != "OK"),
            };
            client.pipeline(&[vec!["MULTI"], vec!["SET", key, &value], vec!["EXEC"]]).remove(2)
        }
    };
    match reply {
        Reply::Error(text) if text.starts_with("OUTCOMEUNKNOWN") => None,
        Reply::Error(_) | Reply::Null(_) => Some(false),
        _ => Some(true),
    }
}
