//! Tests many concurrent clients of one linearizable key, on nodes that are 20 ms apart.

use crate::simulation::{Simulation, ip_of, make_keyspace};
use bytes::Bytes;
use futures_util::future::join_all;
use proto::v1::{AddRequest, ErrorCode, GetRequest, Mode, OnlyIf, Outcome, PutRequest};
use std::time::Duration;
use tests::rng::choose_test_seed;

const NODES: usize = 4;
const INCREMENTS: usize = 30;

/// Returns the cluster and the preference list of the key.
fn start() -> (Simulation, Vec<usize>) {
    let simulation = Simulation::start(NODES, choose_test_seed(), &[]);
    simulation.create_keyspaces([make_keyspace("hot", Mode::Linearizable)]);
    simulation.wait_until_level_is_active();
    for from in 0..NODES {
        for to in 0..NODES {
            simulation.network.delay(ip_of(from), ip_of(to), Duration::from_millis(10));
        }
    }
    let nodes = simulation.preference_list("hot", "k");
    (simulation, nodes)
}

/// Runs 120 clients that never retry, and checks that each increment has its own sum and revision.
/// `fault` is injected while they run. Half of the clients choose their own request IDs.
fn check_increments(simulation: &Simulation, via: &[usize], fault: impl FnOnce()) {
    let clients = Vec::from_iter(via.iter().map(|node| simulation.client(*node)));
    let run_client = async |number: usize| {
        let (mut kv, mut results) = (clients[number / 2 % via.len()].kv(), Vec::new());
        for step in 0..INCREMENTS {
            let own_id = Bytes::from(format!("{number:04}{step:04}00000000"));
            let request_id = if number.is_multiple_of(2) { own_id } else { Bytes::new() };
            let add = AddRequest {
                keyspace: "hot".into(),
                key: "k".into(),
                by: 1,
                request_id,
                ..Default::default()
            };
            let reply = kv.add(add).await.unwrap().into_inner();
            results.push((reply.number, reply.revision));
            if number.is_multiple_of(10) {
                let get =
                    GetRequest { keyspace: "hot".into(), key: "k".into(), ..Default::default() };
                assert!(
                    kv.get(get).await.unwrap().get_ref().siblings[0].revision >= reply.revision
                );
            }
        }
        results
    };
    let inject = async {
        tokio::time::sleep(Duration::from_millis(505)).await;
        fault();
    };
    let mut results = simulation
        .block_on(async { tokio::join!(join_all((0..120).map(run_client)), inject) })
        .0
        .concat();
    results.sort_unstable();
    assert!(results.iter().map(|it| it.0).eq(1..=120 * INCREMENTS as i64));
    assert!(results.is_sorted_by(|a, b| a.1 < b.1), "revisions must increase with the sums");
}

#[test]
fn concurrent_requests_share_the_rounds_of_one_proposer() {
    let (simulation, nodes) = start();
    check_increments(&simulation, &nodes, || {});
    let proposals = &simulation.node(nodes[0]).paxos.proposals;
    assert!(proposals.requests.get() >= 120 * INCREMENTS as u64);
    assert!(
        proposals.requests.get() >= 10 * proposals.rounds.get(),
        "{} rounds",
        proposals.rounds.get()
    );
}

fn check_isolated_replica(position: usize) {
    let (simulation, mut nodes) = start();
    let isolated = nodes.remove(position);
    check_increments(&simulation, &nodes, || simulation.isolate(&[isolated]));
}

#[test]
fn no_increment_fails_if_the_proposer_stops_responding() {
    check_isolated_replica(0);
}

#[test]
fn no_increment_fails_if_an_acceptor_stops_responding() {
    check_isolated_replica(1);
}

#[test]
fn library_retries_each_increment_exactly_once_after_the_proposer_crashes() {
    let (mut simulation, nodes) = start();
    let client = simulation.block_on(kvd_client::Client::connect(simulation.addresses())).unwrap();
    let tasks = Vec::from_iter((0..100).map(|_| {
        let keyspace = client.keyspace("hot");
        simulation.runtime.spawn(async move {
            let mut sums = Vec::new();
            for _ in 0..100 {
                sums.push(keyspace.incr("k", 1).await.unwrap());
            }
            sums
        })
    }));
    tests::eventually("more writes than the history of opaque IDs covers", || {
        (simulation.node(nodes[0]).paxos.proposals.requests.get() > 2000).then_some(())
    });
    assert!(!tasks[0].is_finished());
    simulation.crash(nodes[0]);
    let mut sums =
        Vec::from_iter(simulation.block_on(join_all(tasks)).into_iter().flat_map(Result::unwrap));
    sums.sort_unstable();
    assert!(sums.into_iter().eq(1..=10_000));
}

#[test]
fn failed_condition_has_a_known_outcome_after_a_failover() {
    let (simulation, nodes) = start();
    let client = simulation.client(nodes[3]);
    simulation.isolate(&nodes[..1]);
    let put = PutRequest {
        keyspace: "hot".into(),
        key: "k".into(),
        only_if: OnlyIf::Present.into(),
        ..Default::default()
    };
    let error =
        proto::error::detail(&simulation.block_on(client.kv().put(put)).unwrap_err()).unwrap();
    assert_eq!((error.code(), error.outcome()), (ErrorCode::ConditionFailed, Outcome::NotApplied));
}

#[test]
fn request_that_times_out_in_the_queue_is_never_proposed() {
    let (simulation, nodes) = start();
    let client = simulation.client(nodes[0]);
    // A request that arrives during a round cannot wait for the next one with this timeout.
    let add = async |timeout_ms| {
        let add = AddRequest {
            keyspace: "hot".into(),
            key: "k".into(),
            by: 1,
            timeout_ms,
            ..Default::default()
        };
        client
            .kv()
            .add(add)
            .await
            .map(|it| it.get_ref().number)
            .map_err(|it| proto::error::detail(&it).unwrap().outcome())
    };
    let impatient = async {
        tokio::time::sleep(Duration::from_millis(10)).await;
        join_all((0..20).map(|_| add(8))).await
    };
    let (first, rejected) = simulation.block_on(async { tokio::join!(add(0), impatient) });
    assert_eq!((first, rejected), (Ok(1), vec![Err(Outcome::NotApplied); 20]));
    assert_eq!(simulation.block_on(add(0)), Ok(2));
}
