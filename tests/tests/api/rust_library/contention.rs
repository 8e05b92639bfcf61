//! Tests of many concurrent callers that share one client.

use super::routing::count_requests;
use super::{connect, create_keyspaces};
use futures_util::future::join_all;
use kvd_client::{Bytes, Client, ErrorKind, Outcome, Write};
use rustix::process::Signal;
use std::cell::Cell;
use std::time::Duration;
use tests::WAIT_TIMEOUT;
use tests::process::Cluster;
use tokio::time::timeout;

const CALLERS: usize = 50;

#[test]
fn callers_of_one_client_do_not_compete_for_a_key() {
    let cluster = Cluster::start(3);
    create_keyspaces(&cluster, &["values --mode linearizable", "locks --mode linearizable"]);
    let client = connect(&cluster, 0);
    let (values, locks) = (client.keyspace("values"), client.keyspace("locks"));

    let changes = Cell::new(0);
    let append = |values: &[Bytes]| {
        changes.set(changes.get() + 1);
        Some([&values.concat()[..], b"x"].concat())
    };
    for result in cluster.block_on(join_all((0..CALLERS).map(|_| values.update("k", append)))) {
        result.unwrap();
    }
    assert_eq!(cluster.block_on(values.get("k")).unwrap().values(), ["x".repeat(CALLERS)]);
    assert!(changes.get() < 2 * CALLERS, "{} attempts", changes.get());

    let hold = async |_: usize| {
        locks.lock("k", Duration::from_secs(3600)).await.unwrap().release().await.unwrap();
    };
    cluster.block_on(async {
        timeout(WAIT_TIMEOUT, join_all((0..CALLERS).map(&hold))).await.unwrap();
    });
    let requests: u64 = count_requests(&cluster, "locks").into_iter().sum();
    assert!(requests <= 8 * CALLERS as u64, "{requests} requests");
}

#[test]
fn retry_after_a_failed_condition_stays_conditional() {
    let cluster = Cluster::start(3);
    create_keyspaces(&cluster, &["values --mode linearizable"]);
    let values = connect(&cluster, 0).keyspace("values");
    let write = |write: Write| cluster.block_on(values.write(write));
    let read = || cluster.block_on(values.get("k")).unwrap();
    let mine = || Write::put("k", "mine");

    let stale = write(Write::put("k", "first")).unwrap().context;
    write(Write::delete("k")).unwrap();
    let deleted = write(mine().if_unchanged(stale)).unwrap_err();

    write(Write::put("k", "theirs")).unwrap();
    let overwritten = write(mine().if_unchanged_since(&deleted)).unwrap_err();
    assert_eq!(overwritten.kind(), ErrorKind::ConditionFailed);
    assert_eq!(read().values(), ["theirs"]);

    write(Write::delete("k").if_unchanged_since(&overwritten)).unwrap();
    write(mine().if_unchanged_since(&deleted)).unwrap();
    assert_eq!(read().values(), ["mine"]);
}

#[test]
fn writes_that_time_out_in_the_queue_are_not_applied() {
    let cluster = Cluster::start(3);
    create_keyspaces(&cluster, &[]);
    let builder = Client::builder([&cluster.nodes[0].address]).without_discovery();
    cluster.block_on(async {
        let client = builder.timeout(WAIT_TIMEOUT).connect().await.unwrap();
        let keyspace = client.keyspace("default");
        keyspace.get("k").await.unwrap();
        cluster.nodes[0].signal(Signal::STOP);
        let brief = keyspace.with_timeout(Duration::from_secs(2));
        let results = join_all((0..1000).map(|_| brief.incr("k", 1))).await;
        cluster.nodes[0].signal(Signal::CONT);
        let outcomes = results.into_iter().filter_map(Result::err).map(|error| error.outcome());
        let sent = outcomes.filter(|outcome| *outcome != Outcome::NotApplied).count();
        assert!(sent <= 128, "{sent} writes are in doubt, but a connection has 128 streams");
    });
}
