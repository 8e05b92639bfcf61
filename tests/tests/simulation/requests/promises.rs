//! Tests that a Paxos proposal cannot rely on a promise that its acceptor has lost.

use crate::simulation::{Simulation, index_of_name, make_keyspace};
use kvd::simulation::{CallFault, PeerCall, Process};
use kvd_core::id::Uid;
use kvd_core::paxos::{AcceptorRequest, Ballot, Register};
use parking_lot::Mutex;
use proto::v1::call::Body;
use proto::v1::{ErrorCode, Mode, OnlyIf, PutRequest};
use std::any::Any;
use std::sync::Arc;
use std::time::Duration;
use tests::rng::choose_test_seed;
use tests::topology::extract_error_code;
use tests::{eventually, time};

/// The time for which the slow proposer's second promise is delayed.
const DELAY: Duration = Duration::from_secs(15);

/// The faults of the Paxos calls and repairs from one node to another.
static FAULTS: Mutex<Vec<(usize, Uid, CallFault)>> = Mutex::new(Vec::new());

fn intercept(event: &mut dyn Any) {
    let Some(call) = event.downcast_mut::<PeerCall>() else { return };
    let sender = index_of_name(&Process::current().unwrap().name());
    let faults = FAULTS.lock();
    let fault = faults.iter().find(|(from, to, _)| Some(*from) == sender && *to == call.to);
    call.fault = match call.body {
        // A node proposes a write itself if it cannot forward it to a replica.
        Body::Coordinate(_) => Some(CallFault::LoseRequest),
        Body::Decide(_) | Body::Merge(_) => fault.map(|(.., fault)| *fault),
        _ => None,
    };
}

/// The slow proposer is not a replica, so the wiped node cannot learn its ballot from the other replicas.
#[test]
fn lock_is_not_granted_twice_if_an_acceptor_is_wiped_between_two_promises() {
    let mut simulation = Simulation::start(4, choose_test_seed(), &["--repair-every", "off"]);
    simulation.create_keyspaces([make_keyspace("locks", Mode::Linearizable)]);
    simulation.wait_until_level_is_active();
    let [wiped, late, rival, slow] = simulation.preference_list("locks", "lock")[..] else {
        panic!("the preference list does not contain all nodes");
    };

    // An abandoned prepare request pushes the slow proposer's ballot above the rival's later one.
    let key = simulation.stored_key("locks", "lock");
    let abandoned = Ballot::new_above(Ballot::default(), time::now_ms() + 60_000, 0);
    let store = simulation.node(wiped).store.clone();
    let (_, synced) = store.apply_paxos_request(key.clone(), AcceptorRequest::Promise(abandoned));
    simulation.block_on(synced).unwrap().unwrap();

    let [late_uid, rival_uid] = [late, rival].map(|index| simulation.node(index).uid);
    *FAULTS.lock() = vec![
        (slow, late_uid, CallFault::DelayRequest(DELAY)),
        (slow, rival_uid, CallFault::LoseRequest),
        (rival, late_uid, CallFault::LoseRequest),
    ];
    kvd::simulation::set_observer(intercept);

    let put = PutRequest {
        keyspace: "locks".into(),
        key: "lock".into(),
        value: "slow".into(),
        only_if: OnlyIf::Absent.into(),
        timeout_ms: 60_000,
        ..Default::default()
    };
    let mut kv = simulation.client(slow).kv();
    let slow_put = tokio::spawn(async move { kv.put(put).await });
    let read_register = |simulation: &Simulation| {
        simulation.node(wiped).store.read(&key).unwrap().map(Register::from_object)
    };
    let promised = eventually("a promise", || {
        Some(read_register(&simulation)?.promised_ballot()).filter(|ballot| *ballot > abandoned)
    });
    time::sleep(Duration::from_secs(1));
    FAULTS.lock().retain(|(from, to, _)| (*from, *to) != (slow, late_uid));

    simulation.crash(wiped);
    simulation.machines[wiped].storage.disk = Arc::default();
    simulation.restart(wiped);
    let node = simulation.node(wiped);
    eventually("the loss to be detected", || node.identity.start().knows_loss.then_some(()));
    eventually("the node to recover", || node.read_eligibility.is_eligible().then_some(()));

    simulation.acquire(rival, "locks", "lock").unwrap();
    assert!(read_register(&simulation).unwrap().accepted_ballot() < promised);
    assert!(!slow_put.is_finished());

    let status = simulation.block_on(slow_put).unwrap().expect_err("the lock was granted twice");
    assert_eq!(extract_error_code(&status), ErrorCode::ConditionFailed);
}
