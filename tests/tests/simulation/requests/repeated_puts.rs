//! Tests the deduplication of a put that repeats a request ID while replicas are slow or unreachable.

use crate::simulation::harness::admin::wrap;
use crate::simulation::{Simulation, ip_of, make_keyspace, parse_regions};
use kvd_core::placement::preference::compute_replica_sets;
use proto::v1::{
    Consistency, ErrorCode, ErrorDetail, GetRequest, Keyspace, Mode, OpsAction, OpsRequest,
    PutManyRequest, PutRequest, Scope, Sibling, change, put_outcome,
};
use std::time::Duration;
use tests::rng::choose_test_seed;
use tests::time;

const KEYSPACE: &str = "carts";

/// A response delay that exceeds the timeout of a best-effort read-before-write.
const SLOW_RESPONSE: Duration = Duration::from_millis(700);

#[derive(Clone, Copy, Debug)]
enum Call {
    Single,
    Batch,
}

/// A key whose value was stored on all replicas by a put with a request ID.
struct StoredPut<'a> {
    simulation: &'a Simulation,
    request: PutRequest,
    /// The key's replicas, followed by its fallbacks.
    nodes: Vec<usize>,
}

impl<'a> StoredPut<'a> {
    fn new(simulation: &'a Simulation, key: &str) -> Self {
        let request = PutRequest {
            keyspace: KEYSPACE.into(),
            key: key.to_owned().into(),
            value: "apples".into(),
            request_id: vec![7; 16].into(),
            ttl_ms: Some(3_600_000),
            ..Default::default()
        };
        let put = Self { simulation, request, nodes: simulation.preference_list(KEYSPACE, key) };
        put.send(Call::Single, put.nodes[0]);
        time::sleep(Duration::from_secs(1)); // a repeated put would now set a later expiry
        put
    }

    fn send(&self, call: Call, via: usize) {
        assert_eq!(self.try_send(call, via), Ok(()), "{call:?} via {via}");
    }

    fn try_send(&self, call: Call, via: usize) -> Result<(), Box<ErrorDetail>> {
        let (mut kv, request) = (self.simulation.client(via).kv(), self.request.clone());
        match call {
            Call::Single => match self.simulation.block_on(kv.put(request)) {
                Ok(_) => Ok(()),
                Err(status) => Err(proto::error::detail(&status).unwrap().into()),
            },
            Call::Batch => {
                let batch = PutManyRequest { timeout_ms: request.timeout_ms, puts: vec![request] };
                let mut reply = self.simulation.block_on(kv.put_many(batch)).unwrap().into_inner();
                match reply.outcomes.remove(0).outcome.unwrap() {
                    put_outcome::Outcome::Stored(_) => Ok(()),
                    put_outcome::Outcome::Failed(detail) => Err(detail.into()),
                }
            }
        }
    }

    /// Heals the network, and returns the key's only value.
    fn heal_and_read(&self) -> Sibling {
        self.simulation.network.heal();
        time::sleep(Duration::from_secs(10)); // delayed messages arrive
        self.simulation.wait_until_healed();
        let PutRequest { keyspace, key, .. } = self.request.clone();
        let get = GetRequest { keyspace, key, r: Some(3), ..Default::default() };
        let reply = self.simulation.block_on(self.simulation.client(self.nodes[0]).kv().get(get));
        let [only] = reply.unwrap().into_inner().siblings.try_into().unwrap();
        only
    }
}

fn start(regions: &[&str], keyspace: Keyspace) -> Simulation {
    let round_trip = Duration::from_millis(10);
    let simulation = Simulation::start_in_regions(regions, round_trip, choose_test_seed(), &[]);
    simulation.wait_until_level_is_active();
    simulation.create_keyspaces([keyspace]);
    simulation
}

fn start_in_two_regions(mode: Mode) -> Simulation {
    let regions = parse_regions("eu=3,us=3");
    let keyspace = Keyspace { n: 0, r: 0, w: 0, regions, ..make_keyspace(KEYSPACE, mode) };
    start(&["eu", "eu", "eu", "us", "us", "us"], keyspace)
}

fn other_region(node: usize) -> Vec<usize> {
    Vec::from_iter((0..6).filter(|it| it / 3 != node / 3))
}

/// Repeats a put while the responses from the nodes that `select_slow` returns are delayed.
fn check_slow_replicas(simulation: &Simulation, select_slow: impl Fn(&[usize]) -> Vec<usize>) {
    for call in [Call::Single, Call::Batch] {
        let mut put = StoredPut::new(simulation, &format!("{call:?}"));
        put.request.timeout_ms = 5_000;
        let (before, coordinator) = (put.heal_and_read(), put.nodes[0]);
        for slow in select_slow(&put.nodes) {
            simulation.network.delay(ip_of(slow), ip_of(coordinator), SLOW_RESPONSE);
        }
        put.send(call, coordinator);
        let after = put.heal_and_read();
        assert_eq!(
            (after.dot, after.expires_at_ms),
            (before.dot, before.expires_at_ms),
            "{call:?}"
        );
    }
}

#[test]
fn slow_replicas_do_not_prevent_deduplication_in_a_sloppy_keyspace() {
    let simulation = start(&[""; 5], make_keyspace(KEYSPACE, Mode::Sloppy));
    check_slow_replicas(&simulation, |nodes| nodes[1..3].to_vec());
}

#[test]
fn slow_replicas_do_not_prevent_deduplication_in_a_strict_keyspace() {
    let simulation = start(&[""; 5], make_keyspace(KEYSPACE, Mode::Strict));
    check_slow_replicas(&simulation, |nodes| nodes[1..3].to_vec());
}

#[test]
fn slow_region_does_not_prevent_deduplication() {
    check_slow_replicas(&start_in_two_regions(Mode::Sloppy), |nodes| other_region(nodes[0]));
}

#[test]
fn one_frozen_replica_delays_a_repeated_put_only_briefly() {
    let simulation = start(&[""; 5], make_keyspace(KEYSPACE, Mode::Sloppy));
    let mut put = StoredPut::new(&simulation, "key");
    put.request.timeout_ms = 5_000;
    let before = put.heal_and_read();
    simulation.isolate(&put.nodes[2..3]);
    let started = time::now();
    put.send(Call::Single, put.nodes[0]);
    assert!(time::now() - started < SLOW_RESPONSE);
    assert_eq!(put.heal_and_read().dot, before.dot);
}

#[test]
fn repeated_put_succeeds_in_a_sloppy_keyspace_if_the_other_replicas_are_frozen() {
    let simulation = start(&[""; 5], make_keyspace(KEYSPACE, Mode::Sloppy));
    for call in [Call::Single, Call::Batch] {
        for via in [0, 4] {
            let put = StoredPut::new(&simulation, &format!("{call:?} {via}"));
            simulation.isolate(&put.nodes[1..3]);
            put.send(call, put.nodes[via]);
            assert_eq!(put.heal_and_read().value, "apples");
        }
    }
}

/// Repeats a put in a strict keyspace on five nodes, while two of its three replicas are frozen.
fn check_failure_without_a_read_quorum(simulation: &Simulation) {
    for call in [Call::Single, Call::Batch] {
        for via in [0, 4] {
            let put = StoredPut::new(simulation, &format!("{call:?} {via}"));
            let before = put.heal_and_read();
            put.nodes[1..3].iter().for_each(|frozen| simulation.isolate(&[*frozen]));
            let error = put.try_send(call, put.nodes[via]).unwrap_err();
            assert_eq!(error.code(), ErrorCode::QuorumUnmet, "{error:?}");
            assert!(error.state.contains("an earlier attempt"), "{error:?}");
            assert!(!error.advice.contains("lower R"), "{error:?}");
            let after = put.heal_and_read();
            assert_eq!(after.expires_at_ms, before.expires_at_ms, "{call:?} via {via}");
            assert_eq!(after.dot, before.dot, "{call:?} via {via}");
        }
    }
}

#[test]
fn repeated_put_fails_in_a_strict_keyspace_without_a_read_quorum() {
    check_failure_without_a_read_quorum(&start(&[""; 5], make_keyspace(KEYSPACE, Mode::Strict)));
}

#[test]
fn repeated_put_fails_in_a_global_keyspace_without_a_read_quorum() {
    let (regions, scope) = (parse_regions("eu=2,us=1"), Scope::Global.into());
    let keyspace = Keyspace { regions, scope, ..make_keyspace(KEYSPACE, Mode::Strict) };
    check_failure_without_a_read_quorum(&start(&["eu", "eu", "eu", "us", "us"], keyspace));
}

#[test]
fn strict_quorum_deduplicates_a_put_while_its_key_is_rebalanced() {
    let mut simulation = start(&[""; 3], make_keyspace(KEYSPACE, Mode::Strict));
    let pause = OpsRequest { action: OpsAction::Pause.into(), ..Default::default() };
    simulation.block_on(simulation.client(0).admin().ops(pause)).unwrap();
    let add = wrap(change::Change::Add(simulation.start_blank_node()));
    simulation.apply(vec![add], &[]).unwrap();
    let is_moving = |name: &String| {
        let (key, cluster) = (simulation.stored_key(KEYSPACE, name), simulation.node(0).cluster());
        let sets =
            compute_replica_sets(&cluster.unwrap().history, key.keyspace(), key.token(), None);
        sets.unwrap().primaries.len() == 4
    };
    let key =
        tests::eventually("a key to move", || (0..20).map(|it| it.to_string()).find(is_moving));
    let put = StoredPut::new(&simulation, &key);
    let before = put.heal_and_read();
    simulation.isolate(&[2]);
    put.send(Call::Single, 0);
    assert_eq!(put.heal_and_read().dot, before.dot);
    assert!(is_moving(&key));
}

#[test]
fn repeated_put_succeeds_in_a_strict_keyspace_whose_quorums_do_not_overlap() {
    let simulation =
        start(&[""; 5], Keyspace { r: 1, w: 1, ..make_keyspace(KEYSPACE, Mode::Strict) });
    let put = StoredPut::new(&simulation, "key");
    simulation.isolate(&put.nodes[2..3]);
    put.send(Call::Single, put.nodes[0]);
    assert_eq!(put.heal_and_read().value, "apples");
}

#[test]
fn repeated_put_needs_a_remote_region_only_at_consistency_each() {
    let simulation = start_in_two_regions(Mode::Strict);
    let mut put = StoredPut::new(&simulation, "key");
    let (before, coordinator) = (put.heal_and_read(), put.nodes[0]);
    simulation.isolate(&other_region(coordinator));
    put.request.consistency = Consistency::Each.into();
    assert_eq!(put.try_send(Call::Single, coordinator).unwrap_err().code(), ErrorCode::QuorumUnmet);
    assert_eq!(put.heal_and_read().dot, before.dot);

    simulation.isolate(&other_region(coordinator));
    put.request.consistency = Consistency::Local.into();
    put.send(Call::Single, coordinator);
    assert_eq!(put.heal_and_read().value, "apples");
}
