//! Additions and conditional writes that are sent again: real processes, over HTTP.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use rustix::process::Signal;
use tests::eventually;
use tests::http::{Answer, ask};
use tests::process::{Cluster, ok, text};

fn with_locks() -> Cluster {
    let cluster = Cluster::start(3);
    ok(cluster.kvctl(&["keyspaces", "create", "locks", "--mode", "linearizable"]));
    cluster
}

/// Looks as random as a UUID.
fn id(number: u128) -> String {
    format!("{:032x}", number.wrapping_mul(0x2360_ed05_1fc6_5da4_4385_df64_9fcc_f645))
}

fn post(cluster: &Cluster, via: usize, path: &str, headers: &[(&str, &str)]) -> Answer {
    ask(&cluster.nodes[via].address, ("POST", &format!("/v1/kv/{path}")), headers, b"")
}

fn sum(answer: &Answer) -> u128 {
    assert_eq!(answer.status, 200, "{}", text(&answer.body));
    text(&answer.body).parse().unwrap()
}

#[test]
fn a_register_knows_its_last_requests_and_never_repeats_an_older_one() {
    let cluster = with_locks();
    let add = |number, retry| {
        let headers = [("kvd-request-id", &id(number)[..]), ("kvd-retry", retry)];
        post(&cluster, number as usize % 3, "locks/n?add=1&timeout=30s", &headers)
    };
    (1..=200).for_each(|number| assert_eq!(sum(&add(number, "false")), number));
    (137..=200).for_each(|number| assert_eq!(sum(&add(number, "true")), 200, "{number}"));
    let forgotten = add(136, "true");
    assert_eq!((forgotten.status, forgotten.header("kvd-request-id")), (504, &id(136)[..]));
    assert_eq!(add(201, "yes").status, 400);
    assert_eq!(post(&cluster, 0, "locks/n?add=1", &[("kvd-retry", "true")]).status, 400);
    assert_eq!(sum(&add(201, "false")), 201);
}

#[test]
fn what_was_forwarded_to_a_frozen_replica_is_not_said_to_be_unapplied() {
    let cluster = with_locks();
    let others = |signal| cluster.nodes[1..].iter().for_each(|node| node.signal(signal));
    let node = &cluster.nodes[0].address;
    others(Signal::STOP);
    let answers: Vec<Answer> = std::thread::scope(|scope| {
        let put = |key| ask(node, ("PUT", &format!("/v1/kv/locks/{key}?timeout=1s")), &[], b"v");
        let all: Vec<_> = (0..12).map(|key| scope.spawn(move || put(key))).collect();
        all.into_iter().map(|it| it.join().unwrap()).collect()
    });
    others(Signal::CONT);
    (0..3).for_each(|via| cluster.wait_until_up(via, &["n1", "n2", "n3"]));
    for (key, answer) in answers.iter().enumerate() {
        let found = eventually("a majority to answer", || {
            let got = ask(node, ("GET", &format!("/v1/kv/locks/{key}")), &[], b"");
            Some(got.status).filter(|status| *status < 500)
        });
        match answer.status {
            504 => assert_eq!(answer.header("kvd-request-id").len(), 32),
            status => assert_eq!((status, found), (503, 404), "{}", text(&answer.body)),
        }
    }
}

#[test]
fn who_was_refused_a_lock_does_not_get_it_when_a_frozen_replica_wakes() {
    let cluster = with_locks();
    let node = &cluster.nodes[0].address;
    let all = |method, headers: &[(&str, &str)], timeout| -> Vec<u16> {
        let one = |key| {
            let path = format!("/v1/kv/locks/{key}?timeout={timeout}");
            ask(node, (method, &path), headers, b"").status
        };
        std::thread::scope(|scope| {
            let all: Vec<_> = (0..12).map(|key| scope.spawn(move || one(key))).collect();
            all.into_iter().map(|it| it.join().unwrap()).collect()
        })
    };
    assert_eq!(all("PUT", &[], "30s"), [204; 12]);
    cluster.nodes[1].signal(Signal::STOP);
    let refused = all("PUT", &[("if-none-match", "*")], "2s");
    eventually("the locks to be freed", || (all("DELETE", &[], "5s") == [204; 12]).then_some(()));
    cluster.nodes[1].signal(Signal::CONT);
    (0..3).for_each(|via| cluster.wait_until_up(via, &["n1", "n2", "n3"]));
    for (refused, found) in refused.into_iter().zip(all("GET", &[], "30s")) {
        assert!(refused == 504 || found == 404, "answered {refused}, and then a get {found}");
    }
}

#[test]
fn an_addition_counts_once_at_every_replica_that_was_sent_it() {
    let cluster = Cluster::start(3);
    ok(cluster.kvctl(&["keyspaces", "create", "all", "--w", "3"]));
    let add = |via, number| {
        sum(&post(&cluster, via, "all/n?add=1&timeout=30s", &[("kvd-request-id", &id(number))]))
    };
    (1..=9).for_each(|number| assert_eq!(add(0, number), number));
    (1..=9).for_each(|number| assert_eq!(add(number as usize % 3, number), 9));
}

#[test]
fn an_addition_tried_on_both_sides_of_a_cut_hides_no_other() {
    let mut cluster = Cluster::start(2);
    ok(cluster.kvctl(&["keyspaces", "create", "one", "--n", "2", "--r", "1", "--w", "1"]));
    let add = |cluster: &Cluster, via, by: u32, number| {
        let path = format!("one/n?add={by}&timeout=30s");
        sum(&post(cluster, via, &path, &[("kvd-request-id", &id(number))]))
    };
    cluster.nodes[1].kill();
    assert_eq!((add(&cluster, 0, 100, 1), add(&cluster, 0, 1, 3)), (100, 101));
    cluster.nodes[0].kill();
    cluster.nodes[1].start();
    assert_eq!((add(&cluster, 1, 100, 2), add(&cluster, 1, 1, 3)), (100, 101));
    cluster.nodes[0].start();
    cluster.wait_until_up(0, &["n1", "n2"]);
    let parts = ask(&cluster.nodes[0].address, ("GET", "/v1/kv/one/n?r=2"), &[], b"");
    assert_eq!(parts.status, 409, "both parts are shown: {}", text(&parts.body));
    eventually("both parts to count", || (add(&cluster, 0, 0, 4) == 202).then_some(()));
}
