//! Tests for linearizable keyspaces under load and node failures.

use proto::client::Client;
use proto::dial::Dial;
use proto::v1::{AddRequest, ErrorCode, GetRequest, OnlyIf, PutRequest};
use rustix::process::Signal;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tests::eventually;
use tests::faults::Shim;
use tests::http::send_request;
use tests::process::{Cluster, Node, run, run_ok, to_string_lossy};
use tests::register_client::{RegisterLoad, RegisterOptions, check_registers};
use tests::snapshots::{copy_dir, roll_back};
use tests::topology::{
    apply_changes, extract_error_code, make_add_change, make_remove_change, parse_json_output,
    wait_until_op_done,
};
use tonic::Status;

const CREATE_KEYSPACE_ARGS: [&str; 5] = ["keyspaces", "create", "locks", "--mode", "linearizable"];

fn start_cluster(nodes: usize) -> Cluster {
    let cluster = Cluster::start(nodes);
    run_ok(cluster.kvctl(&CREATE_KEYSPACE_ARGS));
    cluster
}

/// A client that retries a request on each node in round-robin order until it receives a definitive
/// outcome.
struct RetryingClient {
    dial: Dial,
    nodes: Vec<String>,
    client: Option<Client>,
    at: usize,
}

impl RetryingClient {
    fn new(cluster: &Cluster, first: usize) -> Self {
        let nodes = cluster.nodes.iter().map(|node| node.address.clone()).collect();
        Self { dial: cluster.dial(), nodes, client: None, at: first }
    }

    async fn send_until_definitive_outcome<T>(
        &mut self,
        send: impl AsyncFn(&Client, bool) -> Result<T, Status>,
    ) -> Result<T, Status> {
        let (begun, mut was_sent) = (Instant::now(), false);
        loop {
            assert!(
                begun.elapsed() < Duration::from_secs(60),
                "timed out after 60 s waiting for a definitive outcome"
            );
            if self.client.is_none() {
                let node = [self.nodes[self.at % self.nodes.len()].clone()];
                let connect_timeout = Duration::from_secs(1);
                self.client = Client::connect_by(&self.dial, &node, connect_timeout).await.ok();
            }
            if let Some(client) = &self.client {
                match send(client, std::mem::replace(&mut was_sent, true)).await {
                    Err(status) if extract_error_code(&status) != ErrorCode::ConditionFailed => {}
                    outcome => return outcome,
                }
            }
            (self.client, self.at) = (None, self.at + 1);
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

/// Builds a request ID from a client ID and a sequence number.
fn make_request_id(client: u64, number: u64) -> Vec<u8> {
    [client.to_be_bytes(), (number + 1).to_be_bytes()].concat()
}

#[test]
fn exactly_one_client_acquires_a_lock_despite_a_node_crash() {
    const ROUNDS: u64 = 40;
    let mut cluster = start_cluster(3);
    for round in 0..ROUNDS {
        if round == ROUNDS / 2 {
            cluster.nodes[1].kill();
        }
        let winners = cluster.block_on(async {
            let tries = (0..5_u64).map(|client_id| {
                let mut client = RetryingClient::new(&cluster, client_id as usize);
                async move {
                    let put = PutRequest {
                        keyspace: "locks".into(),
                        key: format!("lock-{round}").into(),
                        value: client_id.to_string().into(),
                        only_if: OnlyIf::Absent.into(),
                        request_id: make_request_id(client_id, round).into(),
                        ..PutRequest::default()
                    };
                    let send = async |client: &Client, retry| {
                        client.kv().put(PutRequest { retry, ..put.clone() }).await
                    };
                    client.send_until_definitive_outcome(send).await.is_ok()
                }
            });
            futures_util::future::join_all(tries).await
        });
        assert_eq!(winners.iter().filter(|won| **won).count(), 1, "round {round}: {winners:?}");
    }
}

#[test]
fn every_increment_counts_once_despite_node_crashes() {
    const CLIENTS: u64 = 8;
    const INCREMENTS_PER_CLIENT: u64 = 125;
    let mut cluster = start_cluster(3);
    let clients: Vec<_> =
        (0..CLIENTS).map(|client_id| RetryingClient::new(&cluster, client_id as usize)).collect();
    let done = AtomicU64::new(0);
    std::thread::scope(|scope| {
        let done = &done;
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let counting = scope.spawn(move || {
            runtime.block_on(async {
                let sums = (0_u64..).zip(clients).map(|(client_id, mut client)| async move {
                    let mut sums = Vec::new();
                    for number in 0..INCREMENTS_PER_CLIENT {
                        let add = AddRequest {
                            keyspace: "locks".into(),
                            key: "hits".into(),
                            by: 1,
                            request_id: make_request_id(client_id, number).into(),
                            ..AddRequest::default()
                        };
                        let send = async |client: &Client, retry| {
                            client.kv().add(AddRequest { retry, ..add.clone() }).await
                        };
                        let sum = client.send_until_definitive_outcome(send).await.unwrap();
                        sums.push(sum.into_inner().number);
                        done.fetch_add(1, Ordering::Relaxed);
                    }
                    sums
                });
                futures_util::future::join_all(sums).await
            })
        });
        for (victim, after) in [(0, 200), (1, 500)] {
            let passed = || (done.load(Ordering::Relaxed) >= after).then_some(());
            eventually("the increments to make progress", passed);
            cluster.nodes[victim].kill();
            eventually("the increments to make progress", || {
                (done.load(Ordering::Relaxed) >= after + 50).then_some(())
            });
            cluster.nodes[victim].start();
            cluster.wait_until_up(2, &["n1", "n2", "n3"]);
        }
        let sums = counting.join().unwrap();
        assert!(sums.iter().all(|sums| sums.is_sorted()), "each client must see increasing sums");
    });
    let total =
        to_string_lossy(&run_ok(cluster.kvctl(&["-k", "locks", "incr", "hits", "--by", "0"])));
    assert_eq!(total.trim(), (CLIENTS * INCREMENTS_PER_CLIENT).to_string());
}

const LIST_COUNT: u64 = 6;

/// One observed state of a list value, as `(invocation time, response time, list contents)`.
type ListObservation = (Duration, Duration, Vec<u8>);

/// Checks that compare-and-swap appends to lists are linearizable while `inject_faults` runs.
///
/// Each list value contains all earlier appends in order, so the write order can be read directly
/// from the values.
fn check_appends_are_linearizable(cluster: &mut Cluster, inject_faults: impl FnOnce(&mut Cluster)) {
    let clients: Vec<_> = (0..LIST_COUNT as usize * 2)
        .map(|client_id| RetryingClient::new(cluster, client_id))
        .collect();
    let is_stopped = AtomicBool::new(false);
    let observed = std::thread::scope(|scope| {
        let is_stopped = &is_stopped;
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let working = scope.spawn(move || {
            let began = Instant::now();
            let appending = (0_u64..).zip(clients);
            let appending = appending
                .map(|(client_id, client)| run_append_loop(client_id, client, began, is_stopped));
            runtime.block_on(futures_util::future::join_all(appending))
        });
        inject_faults(cluster);
        is_stopped.store(true, Ordering::Relaxed);
        working.join().unwrap()
    });
    for list in 0..LIST_COUNT as usize {
        check_list_history([&observed[list][..], &observed[list + LIST_COUNT as usize]].concat());
    }
}

async fn run_append_loop(
    client_id: u64,
    mut client: RetryingClient,
    began: Instant,
    is_stopped: &AtomicBool,
) -> Vec<ListObservation> {
    let (mut observed, mut number) = (Vec::new(), 0);
    let (keyspace, key) = ("locks".to_owned(), format!("list-{}", client_id % LIST_COUNT));
    while !is_stopped.load(Ordering::Relaxed) {
        number += 1;
        let invoked_at = began.elapsed();
        let (keyspace, key) = (keyspace.clone(), key.clone());
        let get = GetRequest { keyspace, key: key.into(), ..GetRequest::default() };
        let read = async |client: &Client, _| client.kv().get(get.clone()).await;
        let reply = client.send_until_definitive_outcome(read).await.unwrap().into_inner();
        let list = reply.siblings.first().map(|it| it.value.to_vec()).unwrap_or_default();
        observed.push((invoked_at, began.elapsed(), list.clone()));
        let put = PutRequest {
            value: [&list[..], format!("{client_id}.{number} ").as_bytes()].concat().into(),
            context: reply.context,
            only_if: OnlyIf::Unchanged.into(),
            request_id: make_request_id(client_id, number).into(),
            keyspace: get.keyspace.clone(),
            key: get.key.clone(),
            ..PutRequest::default()
        };
        let invoked_at = began.elapsed();
        let send = async |client: &Client, retry| {
            client.kv().put(PutRequest { retry, ..put.clone() }).await
        };
        if client.send_until_definitive_outcome(send).await.is_ok() {
            observed.push((invoked_at, began.elapsed(), put.value.to_vec()));
        }
    }
    observed
}

fn check_list_history(mut observed: Vec<ListObservation>) {
    observed.sort_by_key(|(_, _, list)| list.len());
    for pair in observed.windows(2) {
        let (shorter, longer) = (&pair[0].2, &pair[1].2);
        assert!(
            longer.starts_with(shorter),
            "{}\n{}",
            to_string_lossy(shorter),
            to_string_lossy(longer)
        );
    }
    let longest = to_string_lossy(&observed.last().unwrap().2);
    let names: Vec<&str> = longest.split_whitespace().collect();
    assert_eq!(
        names.iter().collect::<BTreeSet<_>>().len(),
        names.len(),
        "an append was applied twice"
    );
    assert!(names.len() > 20, "too few appends: {longest}");
    // A request that starts after another has completed must observe at least the same appends.
    let (mut by_start, mut by_end): (Vec<_>, Vec<_>) =
        (observed.iter().collect(), observed.iter().collect());
    by_start.sort_by_key(|(invoked_at, ..)| *invoked_at);
    by_end.sort_by_key(|(_, answered, _)| *answered);
    let (mut answered, mut most) = (by_end.into_iter().peekable(), 0);
    for (invoked_at, _, list) in by_start {
        while let Some((.., before)) = answered.next_if(|(_, answered, _)| answered < invoked_at) {
            most = most.max(before.len());
        }
        assert!(
            list.len() >= most,
            "stale read: an earlier response contained a longer list than {}",
            to_string_lossy(list)
        );
    }
}

/// Runs random register operations while `inject_faults` runs, and checks that each key's history
/// is linearizable. `clients` is the number of concurrent clients, and `keys` is the number of
/// distinct keys. Returns the number of operations performed.
fn check_registers_are_linearizable(
    cluster: &mut Cluster,
    clients: u64,
    keys: usize,
    inject_faults: impl FnOnce(&mut Cluster, &AtomicU64),
) -> usize {
    let pause = Duration::from_millis(2);
    let options = RegisterOptions { keyspace: "locks", clients, keys, pause, timeout_ms: 1000 };
    let load = RegisterLoad::start(cluster, options);
    inject_faults(cluster, load.sent());
    let steps = load.stop();
    let mut completed = vec![0; keys];
    steps.iter().for_each(|(key, step)| completed[*key] += u32::from(step.completed_at.is_some()));
    assert!(completed.iter().all(|count| *count > 30), "too few operations: {completed:?}");
    check_registers(&steps, keys);
    steps.len()
}

#[test]
fn random_operations_are_linearizable_under_crashes_and_pauses() {
    check_registers_are_linearizable(&mut start_cluster(3), 8, 6, |cluster, _| {
        for victim in [0, 1, 2] {
            let_clients_run();
            cluster.nodes[victim].kill();
            let_clients_run();
            cluster.nodes[victim].start();
            wait_until_three_nodes_up(cluster);
            pause_briefly(cluster, (victim + 1) % 3);
        }
    });
}

/// A long-running linearizability test for release validation. It is run by `.ci/release`.
#[test]
#[ignore = "takes 15 minutes; KVD_STEPS overrides the default of one million steps"]
fn one_million_operations_are_linearizable() {
    let target_steps = std::env::var("KVD_STEPS").map_or(1_000_000, |steps| steps.parse().unwrap());
    let count =
        check_registers_are_linearizable(&mut start_cluster(3), 64, 4000, |cluster, done| {
            for round in 0.. {
                let steps = done.load(Ordering::Relaxed);
                eprintln!("round {round}: {steps} steps");
                if steps >= target_steps {
                    return;
                }
                let victim = round % 3;
                let_clients_run();
                cluster.nodes[victim].kill();
                let_clients_run();
                if round % 4 == 3 {
                    restart_without_data(cluster, victim);
                } else {
                    cluster.nodes[victim].start();
                    wait_until_three_nodes_up(cluster);
                }
                pause_briefly(cluster, (victim + 1) % 3);
            }
        });
    eprintln!("{count} steps");
}

/// Sleeps for 700 ms to let the background clients issue requests. Does not check that the requests
/// succeed.
fn let_clients_run() {
    std::thread::sleep(Duration::from_millis(700));
}

/// Pauses a node briefly with SIGSTOP.
fn pause_briefly(cluster: &Cluster, victim: usize) {
    cluster.nodes[victim].signal(Signal::STOP);
    let_clients_run();
    cluster.nodes[victim].signal(Signal::CONT);
}

fn wait_until_three_nodes_up(cluster: &Cluster) {
    (0..3).for_each(|via| cluster.wait_until_up(via, &["n1", "n2", "n3"]));
}

/// Deletes a stopped node's data, restarts the node, and waits until it counts toward read quorums
/// again.
fn restart_without_data(cluster: &mut Cluster, victim: usize) {
    let node = &mut cluster.nodes[victim];
    let observed = node.log().len();
    std::fs::remove_dir_all(node.data_dir.join("store")).unwrap();
    node.start();
    // Check the node's own log, because the other nodes' view of it may be stale.
    let node = &cluster.nodes[victim];
    eventually("the node to count toward read quorums again", || {
        node.log()[observed..].contains("this node counts toward read quorums again").then_some(())
    });
    wait_until_three_nodes_up(cluster);
}

#[test]
#[ignore = "slow; .ci/release runs this test"]
fn appends_are_linearizable_when_most_replicas_are_replaced() {
    check_appends_are_linearizable(&mut start_cluster(3), |cluster| {
        let_clients_run();
        let client = cluster.client(2);
        let new: Vec<usize> = (0..2).map(|_| cluster.start_spare_node()).collect();
        let adds = new.iter().map(|at| make_add_change(&cluster.nodes[*at], "", 0)).collect();
        let op = apply_changes(cluster, &client, adds);
        wait_until_op_done(cluster, &client, &op.id);
        let op = apply_changes(
            cluster,
            &client,
            vec![make_remove_change("n1", false), make_remove_change("n2", false)],
        );
        wait_until_op_done(cluster, &client, &op.id);
        let_clients_run();
    });
}

#[test]
fn replacing_a_node_without_a_live_majority_requires_force() {
    let mut cluster = start_cluster(3);
    run_ok(cluster.kvctl(&["-k", "locks", "put", "k", "v"]));
    let new = cluster.start_spare_node();
    let with = format!("n4={}", cluster.nodes[new].address);
    let replace = |cluster: &Cluster, forces: &str| {
        let replace = ["nodes", "replace", "n2", "--dead", "--with", &with, "--yes", "--no-wait"];
        run(cluster.kvctl_via(0, &[&replace[..], &["--force", forces]].concat()))
    };
    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    cluster.wait_until_up(0, &["n1"]);
    let refused = replace(&cluster, "data-loss,minority");
    assert_eq!(refused.status.code(), Some(8));
    assert!(
        to_string_lossy(&refused.stderr).contains("second-majority"),
        "{}",
        to_string_lossy(&refused.stderr)
    );
    // With two of three replicas up, no second majority can exist.
    cluster.nodes[2].start();
    cluster.wait_until_up(0, &["n1", "n3"]);
    let replaced = replace(&cluster, "data-loss");
    assert!(replaced.status.success(), "{}", to_string_lossy(&replaced.stderr));
}

#[test(slow, needs(PRELOAD))]
fn appends_are_linearizable_despite_clock_skew() {
    let mut cluster = start_cluster(3);
    let shim = Shim::build(cluster.dir());
    shim.restart_with_clock_offsets(&mut cluster.nodes, &[0, 10, -10]);
    wait_until_three_nodes_up(&cluster);
    check_appends_are_linearizable(&mut cluster, |cluster| {
        for victim in [1, 0, 2, 1] {
            let_clients_run();
            cluster.nodes[victim].kill();
            let_clients_run();
            cluster.nodes[victim].start();
            wait_until_three_nodes_up(cluster);
        }
    });
}

#[test(long)]
fn expired_token_does_not_return_after_downtime_or_a_restore_of_every_node() {
    let mut cluster = start_cluster(3);
    let get =
        |cluster: &Cluster| run(cluster.kvctl(&["-k", "locks", "get", "token"])).status.code();
    run_ok(cluster.kvctl(&["-k", "locks", "put", "token", "secret", "--ttl", "8s", "--w", "3"]));
    let written = Instant::now();
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    let snapshots = Vec::from_iter(cluster.nodes.iter().map(|node| {
        let snapshot = Node::new(cluster.dir(), &format!("{}-snapshot", node.name));
        copy_dir(&node.data_dir, &snapshot.data_dir);
        snapshot
    }));
    eventually("the token to be overdue", || {
        (written.elapsed() > Duration::from_secs(18)).then_some(())
    });

    cluster.nodes.iter_mut().for_each(|node| node.start());
    wait_until_three_nodes_up(&cluster);
    assert_eq!(get(&cluster), Some(3));

    for (node, snapshot) in cluster.nodes.iter_mut().zip(&snapshots) {
        roll_back(node, snapshot);
    }
    cluster.nodes.iter_mut().for_each(|node| node.start());
    wait_until_three_nodes_up(&cluster);
    assert_eq!(get(&cluster), Some(3));
}

#[test]
fn lock_is_released_after_its_ttl_and_not_before() {
    let cluster = start_cluster(3);
    let lock = |client_id: &str, ttl: &str| {
        let args = ["-k", "locks", "put", "leader", client_id, "--if-absent", "--ttl", ttl];
        run(cluster.kvctl(&args)).status.code()
    };
    let taken = tests::try_three_times("requesting a lock before it expires", || {
        let taken = Instant::now();
        let codes = (lock("ann", "2s"), lock("bob", "1m"));
        if codes == (Some(0), Some(0)) && taken.elapsed() >= Duration::from_secs(2) {
            run_ok(cluster.kvctl(&["-k", "locks", "delete", "leader"]));
            return Err("the TTL elapsed before the second request finished".into());
        }
        assert_eq!(codes, (Some(0), Some(4)));
        Ok(taken)
    });
    // The second holder's TTL is long, so that its lock cannot expire before the renewal.
    eventually("the lock to be free", || (lock("bob", "1m") == Some(0)).then_some(()));
    assert!(taken.elapsed() >= Duration::from_secs(2), "{:?}", taken.elapsed());
    // Only the holder of the current context can renew the lock.
    let context = cluster.dir().join("context");
    let context = context.to_str().unwrap();
    run_ok(cluster.kvctl(&["-k", "locks", "get", "leader", "--context-out", context]));
    let from_file = format!("@{context}");
    let again = ["-k", "locks", "put", "leader", "bob", "--if-context", &from_file, "--ttl", "1m"];
    run_ok(cluster.kvctl(&again));
    let failed = run(cluster.kvctl(&again));
    assert_eq!(
        failed.status.code(),
        Some(4),
        "the context is stale: {}",
        to_string_lossy(&failed.stderr)
    );
}

/// Increments a counter by 1 over HTTP. Returns the counter's new value, or `None` if the request
/// failed.
fn increment(cluster: &Cluster, via: usize, path: &str, headers: &[(&str, &str)]) -> Option<i64> {
    let path = format!("/v1/kv/{path}?add=1");
    let answer = send_request(&cluster.nodes[via].address, "POST", &path, headers, b"");
    (answer.status == 200).then(|| to_string_lossy(&answer.body).parse().unwrap())
}

fn get_expiry_header(cluster: &Cluster, via: usize, path: &str) -> String {
    let answer =
        send_request(&cluster.nodes[via].address, "GET", &format!("/v1/kv/{path}"), &[], b"");
    answer.header("kvd-expires-at-ms").to_owned()
}

#[test]
fn only_the_increment_that_creates_a_counter_sets_its_expiry() {
    let cluster = start_cluster(3);
    run_ok(cluster.kvctl(&["-k", "locks", "incr", "added", "--ttl", "1h"]));
    run_ok(cluster.kvctl(&["-k", "locks", "put", "put", "1", "--ttl", "1h"]));
    run_ok(cluster.kvctl(&["-k", "locks", "incr", "permanent"]));
    for path in ["locks/added", "locks/put", "locks/permanent"] {
        let before = get_expiry_header(&cluster, 0, path);
        assert_eq!(before.is_empty(), path == "locks/permanent");
        for (via, headers) in
            [&[][..], &[("kvd-ttl", "1ms")], &[("kvd-ttl", "0")]].iter().enumerate()
        {
            assert_eq!(increment(&cluster, via, path, headers), Some(via as i64 + 2));
            assert_eq!(get_expiry_header(&cluster, via, path), before, "{path}");
        }
    }
    run_ok(cluster.kvctl(&["keyspaces", "create", "short", "--mode=linearizable", "--ttl-max=1h"]));
    for ttl in ["2h", "0"] {
        let refused = run(cluster.kvctl(&["-k", "short", "incr", "n", "--ttl", ttl]));
        assert_eq!(refused.status.code(), Some(2), "{}", to_string_lossy(&refused.stderr));
    }
}

#[test(needs(PRELOAD))]
fn busy_counter_expires_no_earlier_than_its_ttl_despite_clock_skew() {
    const TTL: Duration = Duration::from_secs(2);
    let mut cluster = start_cluster(3);
    run_ok(cluster.kvctl(&["keyspaces", "create", "limits", "--mode=linearizable", "--ttl=2s"]));
    let shim = Shim::build(cluster.dir());
    shim.restart_with_clock_offsets(&mut cluster.nodes, &[0, 10, -10]);
    wait_until_three_nodes_up(&cluster);
    // The key's first replica dies in one of the rounds.
    for victim in 0..3 {
        let (via, sent) = ((victim + 1) % 3, Instant::now());
        run_ok(cluster.kvctl_via(via, &["-k", "limits", "put", "n", "1000", "--ttl", "2s"]));
        cluster.nodes[victim].kill();
        let mut last = 1000;
        eventually("the next window", || {
            let sum = increment(&cluster, via, "limits/n", &[])?;
            (std::mem::replace(&mut last, sum) >= sum).then_some(())
        });
        assert!(last < 1000 && sent.elapsed() >= TTL, "{last} after {:?}", sent.elapsed());
        cluster.nodes[victim].start();
        wait_until_three_nodes_up(&cluster);
    }
}

/// No process lives as long as the TTL, so the value expires only if their uptimes add up.
#[test]
fn value_expires_although_its_node_keeps_restarting() {
    const TTL: Duration = Duration::from_secs(4);
    let mut cluster = Cluster::start(1);
    run_ok(cluster.kvctl(&[&CREATE_KEYSPACE_ARGS[..], &["--n", "1"]].concat()));
    let sent = Instant::now();
    run_ok(cluster.kvctl(&["-k", "locks", "put", "token", "v", "--ttl", "4s"]));
    let node = &mut cluster.nodes[0];
    for round in 0..8 {
        let started = Instant::now();
        let is_gone = eventually("the value to expire or a restart to be due", || {
            let status = send_request(&node.address, "GET", "/v1/kv/locks/token", &[], b"").status;
            (status == 404 || started.elapsed() > TTL / 3).then_some(status == 404)
        });
        if is_gone {
            return assert!(sent.elapsed() >= TTL, "expired after {:?}", sent.elapsed());
        }
        if round % 2 == 0 {
            node.kill();
        } else {
            assert!(node.stop().success());
        }
        node.start();
    }
    panic!("the value still exists after {:?}", sent.elapsed());
}

#[test]
fn first_increment_after_expiry_starts_a_new_window() {
    let cluster = Cluster::start(1);
    run_ok(cluster.kvctl(&[&CREATE_KEYSPACE_ARGS[..], &["--n", "1"]].concat()));
    let first = [("kvd-ttl", "20ms"), ("kvd-request-id", "00000000000000010000000000000001")];
    assert_eq!(increment(&cluster, 0, "locks/n", &first), Some(1));
    for ttl in ["20ms"; 10].into_iter().chain(["1h"]) {
        // The deadline itself is under test, and it is shorter than the expiry task's interval.
        // The lease clock counts whole milliseconds, so a value can outlive its TTL slightly.
        std::thread::sleep(Duration::from_millis(22));
        assert_eq!(increment(&cluster, 0, "locks/n", &[("kvd-ttl", ttl)]), Some(1));
    }
    assert_eq!(increment(&cluster, 0, "locks/n", &[]), Some(2));
    assert_eq!(increment(&cluster, 0, "locks/n", &first), Some(1), "a retry from an old window");
    assert_eq!(increment(&cluster, 0, "locks/n", &[]), Some(3));
}

#[test(quick)]
fn http_supports_conditional_writes_and_increments() {
    let cluster = start_cluster(3);
    let (node, other) = (&cluster.nodes[0].address, &cluster.nodes[2].address);
    let put = |headers: &[(&str, &str)], value: &[u8]| {
        send_request(node, "PUT", "/v1/kv/locks/k", headers, value)
    };
    let first = put(&[("if-none-match", "*")], b"1");
    assert_eq!(first.status, 204);
    let refused = put(&[("if-none-match", "*")], b"2");
    assert_eq!((refused.status, &refused.json()["code"]), (412, &"CONDITION_FAILED".into()));
    let tag = first.header("etag").to_owned();
    let second = put(&[("if-match", &tag)], b"2");
    assert_eq!((second.status, put(&[("if-match", &tag)], b"3").status), (204, 412));
    assert_eq!(put(&[("if-match", "\"nonsense\"")], b"3").status, 400);
    assert_eq!(send_request(other, "GET", "/v1/kv/locks/k", &[], b"").body, b"2");
    let add = |query: &str| send_request(other, "POST", &format!("/v1/kv/locks/{query}"), &[], b"");
    assert_eq!((add("k?add=40").body, add("k?add=-2").body), (b"42".to_vec(), b"40".to_vec()));
    assert_eq!(put(&[], b"text").status, 204);
    assert_eq!((add("k?add=1").status, add("k").status), (409, 400));
    let elsewhere = send_request(node, "PUT", "/v1/kv/default/k", &[("if-none-match", "*")], b"1");
    assert_eq!(elsewhere.status, 400);
    assert!(to_string_lossy(&elsewhere.body).contains("--mode linearizable"));
    let listed = parse_json_output(&run_ok(cluster.kvctl(&["-k", "locks", "ls", "-o", "json"])));
    assert_eq!(listed["data"][0]["values"][0]["value_b64"], "dGV4dA==");
}

#[test]
fn increments_on_diverged_replicas_are_all_counted() {
    let mut cluster = Cluster::start(3);
    let add = |cluster: &Cluster, via, by| {
        let sum = run(cluster.kvctl_via(via, &["incr", "hits", "--by", by, "--timeout", "5s"]));
        to_string_lossy(&sum.stdout).trim().parse::<i64>().ok()
    };
    assert_eq!((add(&cluster, 0, "5"), add(&cluster, 1, "-2")), (Some(5), Some(3)));
    // Each of two nodes accepts an increment that the other one misses.
    cluster.nodes[0].kill();
    assert!(add(&cluster, 1, "10").is_some());
    cluster.nodes[1].kill();
    cluster.nodes[0].start();
    cluster.wait_until_up(0, &["n1", "n3"]);
    assert!(add(&cluster, 0, "100").is_some());
    cluster.nodes[1].start();
    wait_until_three_nodes_up(&cluster);
    for via in 0..3 {
        eventually("the counter to include all increments", || {
            (add(&cluster, via, "0") == Some(113)).then_some(())
        });
    }
    run_ok(cluster.kvctl(&["put", "text", "v"]));
    assert_eq!(run(cluster.kvctl(&["incr", "text"])).status.code(), Some(4));
}

#[test(quick)]
fn requests_fail_without_a_majority_and_succeed_once_it_returns() {
    let mut cluster = start_cluster(3);
    run_ok(cluster.kvctl(&["-k", "locks", "put", "k", "v"]));
    cluster.nodes[0].kill();
    run_ok(cluster.kvctl_via(1, &["-k", "locks", "put", "k", "w"]));
    cluster.nodes[2].kill();
    for args in [&["get", "k"][..], &["put", "k", "x", "--blind"], &["incr", "n"]] {
        let args = [&["-k", "locks", "--timeout", "2s"], args].concat();
        assert_eq!(run(cluster.kvctl_via(1, &args)).status.code(), Some(5), "{args:?}");
    }
    cluster.nodes[0].start();
    cluster.wait_until_up(0, &["n1", "n2"]);
    eventually("the majority to respond", || {
        let got = run(cluster.kvctl_via(0, &["-k", "locks", "get", "k"]));
        got.status.success().then(|| assert_eq!(to_string_lossy(&got.stdout), "w"))
    });
}
