//! Runs clients against every keyspace kind under a seeded schedule of faults, and checks their
//! histories.

use super::{Simulation, make_keyspace, parse_regions};
use bytes::Bytes;
use proto::client::Client;
use proto::v1::replica_answer::Verdict;
use proto::v1::{
    Conflicts, Consistency, GetRequest, Keyspace, Mode, Outcome, PutRequest, WriteReply,
};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tests::check::assert_consistent;
use tests::check::linearizability::{Observation, Step, check_linearizable};
use tests::load::{Load, LoadOptions};
use tests::rng::{Rng, choose_test_seed};
use tests::{eventually, select_size, time};
use tokio::time::{Instant, sleep, timeout};

const NODES: usize = 6;

/// The time after which the register clients move to a new key. Short histories keep the
/// linearizability check fast.
const REGISTER_PERIOD_MS: u64 = 4000;

#[test(long)]
fn histories_are_consistent_under_random_faults() {
    let seed = choose_test_seed();
    let simulation = Simulation::start(NODES, seed, &["--gc-after", "30s"]);
    let loads = start_loads(&simulation, seed, 30);
    simulation.create_keyspace(0, make_keyspace("registers", Mode::Linearizable));
    simulation.wait_until_settled();
    check_under_faults(simulation, loads, seed, select_size(12, 200));
}

#[test(long)]
fn histories_of_a_sparse_cluster_are_consistent_under_random_faults() {
    let (seed, round_trip) = (choose_test_seed(), Duration::from_millis(20));
    let regions = Simulation::SPARSE_REGIONS;
    let simulation =
        Simulation::start_in_regions(&regions, round_trip, seed, &["--gc-after", "30s"]);
    simulation.make_sparse();
    // The default keyspace is replicated between regions. Each of the others is stored in one region,
    // so its guarantees also apply to the requests that other regions forward.
    let place = |name: &str, mode: Mode, regions: &str| Keyspace {
        n: 0,
        regions: parse_regions(regions),
        ..make_keyspace(name, mode)
    };
    simulation.create_keyspaces([
        place("strict", Mode::Strict, "eu=3"),
        Keyspace { conflicts: Conflicts::Newest.into(), ..place("newest", Mode::Strict, "ap=3") },
        place("registers", Mode::Linearizable, "us=3"),
    ]);
    let loads = start_loads_in_existing_keyspaces(&simulation, seed, 15);
    check_under_faults(simulation, loads, seed, select_size(8, 100));
}

fn check_under_faults(mut simulation: Simulation, mut loads: Vec<Load>, seed: u64, faults: usize) {
    let (mut rng, is_sparse) = (Rng::new(seed), simulation.node(0).cluster().unwrap().is_sparse);
    let (stop, began) = (Arc::new(AtomicBool::new(false)), time::now());
    let mut client = || FaultClient {
        addresses: simulation.addresses(),
        rng: Rng::new(rng.next_u64()),
        stop: Arc::clone(&stop),
    };
    let registers = [(); 3].map(|()| time::runtime().spawn(client().run_register_workload(began)));
    let chains = [0, 1, 2].map(|id| time::runtime().spawn(client().run_chain_workload(id)));
    for _ in 0..faults {
        inject_fault(&mut simulation, &mut rng);
    }
    stop.store(true, Ordering::Relaxed);
    let steps: Vec<_> =
        registers.into_iter().flat_map(|it| simulation.block_on(it).unwrap()).collect();
    let chains: Vec<_> =
        chains.into_iter().flat_map(|it| simulation.block_on(it).unwrap()).collect();
    simulation.wait_until_healed();
    if is_sparse {
        simulation.assert_has_on_demand_links();
        loads.iter_mut().for_each(Load::drain);
        simulation.wait_until_healed();
        repair_across_regions(&simulation);
    }
    loads
        .into_iter()
        .for_each(|load| assert_consistent(&load.stop_and_read_all(3), simulation.dir()));
    check_registers(&steps);
    assert!(chains.len() >= 50, "only {} chains completed", chains.len());
    let client = simulation.client(0);
    let consistency = if is_sparse { Consistency::Each } else { Consistency::Unspecified };
    for (key, replies) in chains {
        let get = GetRequest {
            key: key.clone(),
            r: Some(3),
            consistency: consistency.into(),
            ..Default::default()
        };
        let siblings = simulation.block_on(client.kv().get(get)).unwrap().into_inner().siblings;
        let values = Vec::from_iter(siblings.iter().map(|sibling| &sibling.value));
        assert_eq!(values, ["third"], "{key:?} holds {siblings:?} after {replies:?}");
    }
}

/// Reads the load's keys in the default keyspace until all regions agree. The load's final reads are
/// local, and a coordinator may have crashed before it sent an acknowledged write to other regions.
fn repair_across_regions(simulation: &Simulation) {
    let mut kv = simulation.client(0).kv();
    for number in 0..LoadOptions::default().keys {
        let get = GetRequest {
            key: format!("k{number}").into(),
            r: Some(3),
            consistency: Consistency::Each.into(),
            explain: true,
            ..Default::default()
        };
        eventually("the regions to converge", || {
            let replicas = simulation.block_on(kv.get(get.clone())).ok()?.into_inner().replicas;
            let all_are = |verdict: Verdict| replicas.iter().all(|it| it.verdict() == verdict);
            (all_are(Verdict::Match) || all_are(Verdict::Absent)).then_some(())
        });
    }
}

/// Creates a strict keyspace and a last-write-wins keyspace, and starts a recorded load on each of
/// them and on the default keyspace.
pub(super) fn start_loads(simulation: &Simulation, seed: u64, per_second: u32) -> Vec<Load> {
    simulation.create_keyspace(0, make_keyspace("strict", Mode::Strict));
    let conflicts = Conflicts::Newest.into();
    simulation.create_keyspace(0, Keyspace { conflicts, ..make_keyspace("newest", Mode::Strict) });
    start_loads_in_existing_keyspaces(simulation, seed, per_second)
}

fn start_loads_in_existing_keyspaces(
    simulation: &Simulation,
    seed: u64,
    per_second: u32,
) -> Vec<Load> {
    let start = |(offset, keyspace): (u64, &str)| {
        let options = LoadOptions {
            seed: seed.wrapping_add(offset),
            keyspace: keyspace.into(),
            strict: keyspace != "default",
            last_write_wins: keyspace == "newest",
            sessions: 4,
            per_second: Some(per_second),
            in_batches: true,
            // A retry in an LWW keyspace is a second write, which the checker does not model.
            tries: if keyspace == "newest" { 1 } else { 2 },
            ..LoadOptions::default()
        };
        Load::start_on(simulation.names_and_addresses(), options)
    };
    (0..).zip(["default", "strict", "newest"]).map(start).collect()
}

fn inject_fault(simulation: &mut Simulation, rng: &mut Rng) {
    let nodes = simulation.storage.len();
    let one = rng.below(nodes);
    let other = (one + 1 + rng.below(nodes - 1)) % nodes;
    let (kind, mut crashed) = (rng.below(7), Vec::new());
    match kind {
        0 => simulation.cut_one_way(&[one], &[other]),
        1 => simulation.cut_one_way(&[one], &Vec::from_iter(0..nodes)),
        2 => simulation.isolate(&[one]),
        3 => simulation.isolate(&[one, other]),
        4 => crashed = vec![one],
        5 => crashed = vec![one, other],
        _ => crashed = Vec::from_iter(0..nodes),
    }
    crashed.iter().for_each(|node| simulation.crash(*node));
    // Some faults end before the failure detector notices them, and some outlast it.
    let duration = Duration::from_millis([300, 1200, 6000][rng.below(3)]);
    eprintln!("fault {kind} on nodes {one} and {other} for {duration:?}");
    time::sleep(duration);
    simulation.network.heal();
    crashed.iter().for_each(|node| simulation.restart(*node));
    time::sleep(Duration::from_secs(4));
}

pub(super) fn check_registers(steps: &[(u64, Step)]) {
    let writes = steps.iter().filter(|(_, it)| it.completed_at.is_some() && it.written.is_some());
    assert!(writes.count() >= 100, "too few register writes succeeded");
    for key in 0..=steps.iter().map(|(key, _)| *key).max().unwrap() {
        let of_key: Vec<Step> =
            steps.iter().filter(|it| it.0 == key).map(|it| it.1.clone()).collect();
        if let Err(stuck) = check_linearizable(&of_key) {
            panic!("register {key} is not linearizable at {stuck:#?}\nhistory: {of_key:?}");
        }
    }
}

/// A client that sends each request to a random node and never retries.
pub(super) struct FaultClient {
    pub(super) addresses: Vec<String>,
    pub(super) rng: Rng,
    pub(super) stop: Arc<AtomicBool>,
}

impl FaultClient {
    /// Pauses, and then connects to a running node. Returns `None` when the run is over.
    async fn connect(&mut self) -> Option<Client> {
        while !self.stop.load(Ordering::Relaxed) {
            sleep(Duration::from_millis(100)).await;
            let address =
                std::slice::from_ref(&self.addresses[self.rng.below(self.addresses.len())]);
            if let Ok(client) = Client::connect(address, Duration::from_secs(1)).await {
                return Some(client);
            }
        }
        None
    }

    /// Reads and writes linearizable keys, and returns each operation with its key.
    pub(super) async fn run_register_workload(mut self, began: Instant) -> Vec<(u64, Step)> {
        let (mut steps, now) = (Vec::new(), || began.elapsed().as_millis() as u64);
        while let Some(client) = self.connect().await {
            let (invoked_at, number) = (now(), now() / REGISTER_PERIOD_MS);
            let (keyspace, key) = ("registers".to_owned(), Bytes::from(number.to_string()));
            let (observed, written, has_completed) = if self.rng.percent_chance(50) {
                let get = GetRequest { keyspace, key, ..Default::default() };
                let Ok(reply) = client.kv().get(get).await else { continue };
                let value = reply.into_inner().siblings.pop();
                let value = value.map(|it| u64::from_be_bytes(it.value[..].try_into().unwrap()));
                (Observation::Exactly(value), None, true)
            } else {
                let id = self.rng.next_u64();
                let value = id.to_be_bytes().to_vec().into();
                let result = client
                    .kv()
                    .put(PutRequest { keyspace, key, value, ..Default::default() })
                    .await;
                let failure = result.as_ref().err().and_then(proto::error::detail);
                if failure.is_some_and(|it| it.outcome() == Outcome::NotApplied) {
                    continue;
                }
                (Observation::Any, Some(Some(id)), result.is_ok())
            };
            let completed_at = has_completed.then(now);
            steps.push((number, Step { invoked_at, completed_at, observed, written }));
        }
        steps
    }

    /// Writes chains of puts, in which each put has the context of the previous one. Returns the key
    /// and the responses of each chain in which every put succeeded.
    async fn run_chain_workload(mut self, id: usize) -> Vec<(Bytes, Vec<WriteReply>)> {
        let mut chains = Vec::new();
        'chains: for number in 0.. {
            let mut put =
                PutRequest { key: format!("chain-{id}-{number}").into(), ..Default::default() };
            let mut replies = Vec::new();
            for value in ["first", "second", "third"] {
                let Some(client) = self.connect().await else { break 'chains };
                (put.value, put.timeout_ms) = (value.into(), 500);
                match timeout(Duration::from_secs(1), client.kv().put(put.clone())).await {
                    Ok(Ok(reply)) => {
                        put.context = reply.get_ref().context.clone();
                        replies.push(reply.into_inner());
                    }
                    _ => continue 'chains,
                }
            }
            chains.push((put.key, replies));
        }
        chains
    }
}
