//! Tests of keyspace truncation while nodes are down, cut off or have wrong clocks.

use crate::simulation::{Simulation, make_keyspace, parse_regions};
use kvd_core::key::Key;
use kvd_core::paxos::{AcceptorRequest, Ballot};
use proto::v1::change::Change as ChangeKind;
use proto::v1::{
    Change, ClusterSettings, GetRequest, Keyspace, Mode, OpState, OpsAction, OpsRequest,
    PutRequest, ScanRequest, WriteReply,
};
use std::time::Duration;
use tests::eventually;
use tests::rng::choose_test_seed;
use tests::topology::make_quorum_change;
use tonic::Status;

const KEYSPACE: &str = "data";

fn start(nodes: usize, keyspace: Keyspace) -> Simulation {
    let simulation = Simulation::start(nodes, choose_test_seed(), &[]);
    simulation.create_keyspace(0, keyspace);
    simulation.wait_until_settled();
    simulation
}

fn truncation() -> Change {
    Change { change: Some(ChangeKind::TruncateKeyspace(KEYSPACE.into())) }
}

fn start_truncation(simulation: &Simulation) -> String {
    simulation.apply(vec![truncation()], &["data-loss"]).unwrap()
}

fn is_done(simulation: &Simulation, op: &str) -> bool {
    let request = OpsRequest { op: op.into(), ..Default::default() };
    let reply = simulation.block_on(simulation.client(0).admin().ops(request)).unwrap();
    reply.into_inner().ops[0].state() == OpState::Done
}

fn truncate(simulation: &Simulation) {
    let op = start_truncation(simulation);
    eventually("the truncation to complete", || is_done(simulation, &op).then_some(()));
}

fn put(simulation: &Simulation, via: usize, key: &str) -> Result<WriteReply, Status> {
    let (keyspace, key) = (KEYSPACE.into(), key.to_owned().into());
    let request = PutRequest { keyspace, key, value: "value".into(), ..Default::default() };
    Ok(simulation.block_on(simulation.client(via).kv().put(request))?.into_inner())
}

fn has_key(simulation: &Simulation, via: usize, key: &str) -> Result<bool, Status> {
    let (keyspace, key) = (KEYSPACE.into(), key.to_owned().into());
    let request = GetRequest { keyspace, key, ..Default::default() };
    let reply = simulation.block_on(simulation.client(via).kv().get(request))?;
    Ok(!reply.into_inner().siblings.is_empty())
}

fn list_keys(simulation: &Simulation, via: usize) -> Vec<bytes::Bytes> {
    let (mut request, mut keys) =
        (ScanRequest { keyspace: KEYSPACE.into(), ..Default::default() }, Vec::new());
    loop {
        let page = simulation.block_on(simulation.client(via).kv().scan(request.clone()));
        let page = page.unwrap().into_inner();
        keys.extend(page.items.into_iter().map(|item| item.key));
        if page.next.is_empty() {
            return keys;
        }
        request.cursor = page.next;
    }
}

#[test]
fn node_that_was_down_does_not_bring_back_old_data() {
    for mode in [Mode::Sloppy, Mode::Strict, Mode::Linearizable] {
        let mut simulation = start(4, make_keyspace(KEYSPACE, mode));
        (0..20).for_each(|it| _ = put(&simulation, 0, &format!("early{it}")).unwrap());
        simulation.crash(3);
        simulation.wait_until_connected();
        // These writes leave hints for the old generation.
        (0..20).for_each(|it| _ = put(&simulation, 0, &format!("late{it}")).unwrap());
        truncate(&simulation);
        put(&simulation, 1, "between").unwrap();
        truncate(&simulation);
        put(&simulation, 1, "after").unwrap();
        simulation.restart(3);
        for number in 0..20 {
            let found = has_key(&simulation, 3, &format!("early{number}"));
            assert!(!matches!(found, Ok(true)), "{mode:?}: early{number} was read again");
        }
        simulation.wait_until_settled();
        simulation.wait_until_healed();
        (0..4).for_each(|via| assert_eq!(list_keys(&simulation, via), ["after"], "{mode:?}"));
        let nodes = simulation.running_nodes();
        eventually("the old records to be removed", || {
            (nodes.iter().map(|node| node.store.stats().keys).sum::<u64>() <= 3).then_some(())
        });
    }
}

#[test]
fn truncation_waits_while_a_cut_off_side_has_a_quorum() {
    let simulation = start(5, make_keyspace(KEYSPACE, Mode::Linearizable));
    let is_cut_off = |node: &usize| *node >= 3;
    let mut locks = (0..).map(|number| format!("lock{number}"));
    let has_majority_there = |key: &String| {
        simulation.preference_list(KEYSPACE, key)[..3].iter().filter(|it| is_cut_off(it)).count()
            == 2
    };
    let lock = locks.find(has_majority_there).unwrap();
    simulation.isolate(&[3, 4]);
    let op = eventually("the majority to apply the plan", || {
        simulation.apply(vec![truncation()], &["data-loss"]).ok()
    });
    eventually("the cut-off side to renew the lock", || put(&simulation, 3, &lock).ok());
    assert!(put(&simulation, 0, &lock).is_err(), "the lock has two holders");
    assert!(!is_done(&simulation, &op));
    simulation.network.heal();
    eventually("the truncation to complete", || is_done(&simulation, &op).then_some(()));
    for via in 0..5 {
        assert!(!eventually("a read", || has_key(&simulation, via, &lock).ok()));
    }
}

#[test]
fn informed_replicas_reject_a_coordinator_that_missed_the_truncation() {
    for mode in [Mode::Strict, Mode::Linearizable] {
        let simulation = start(3, make_keyspace(KEYSPACE, mode));
        put(&simulation, 2, "old").unwrap();
        // While n3 holds this lock, it cannot install a layout.
        let stale = simulation.running_nodes().remove(2);
        let _guard = simulation.block_on(stale.layouts.changing.lock());
        truncate(&simulation);
        assert!(has_key(&simulation, 2, "old").is_err(), "{mode:?}");
        assert!(put(&simulation, 2, "lost").is_err(), "{mode:?}");
        let scan = ScanRequest { keyspace: KEYSPACE.into(), ..Default::default() };
        let page = simulation.block_on(simulation.client(2).kv().scan(scan));
        assert!(!page.is_ok_and(|page| !page.into_inner().items.is_empty()), "{mode:?}");
    }
}

#[test]
fn proposal_that_was_accepted_before_a_truncation_has_an_unknown_outcome() {
    let simulation = start(3, make_keyspace(KEYSPACE, Mode::Linearizable));
    let stale = simulation.running_nodes().remove(2);
    // After this write, n3 can skip the prepare phase of the key's next write.
    let mut keys = (0..100).map(|number| format!("key{number}"));
    let key = keys.find(|key| put(&simulation, 2, key).unwrap().coordinator == "n3").unwrap();
    let keyspace = stale.cluster().unwrap().keyspace(KEYSPACE).unwrap().id();
    let stored_key = Key::new(keyspace, key.clone().into()).unwrap();
    let read_dots = || stale.store.read(&stored_key).unwrap().unwrap().siblings().clone();
    let before = read_dots();
    let guard = simulation.block_on(stale.layouts.changing.lock());
    truncate(&simulation);

    let (keyspace, key) = (KEYSPACE.into(), key.into());
    let request = PutRequest { keyspace, key, value: "new".into(), ..Default::default() };
    let mut kv = simulation.client(2).kv();
    let install_layout_after_accept = async {
        while read_dots() == before {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        drop(guard);
    };
    let (result, accepted) = simulation.block_on(async {
        let accepted = tokio::time::timeout(Duration::from_secs(10), install_layout_after_accept);
        tokio::join!(kv.put(request), accepted)
    });
    accepted.expect("n3 did not accept its own proposal");
    let failure = proto::error::detail(&result.unwrap_err()).unwrap();
    assert_eq!(failure.outcome(), proto::v1::Outcome::Unknown, "{failure:?}");
}

#[test]
fn write_is_not_forwarded_into_the_old_generation() {
    let simulation = start(5, make_keyspace(KEYSPACE, Mode::Sloppy));
    let stale = simulation.running_nodes().remove(4);
    let guard = simulation.block_on(stale.layouts.changing.lock());
    truncate(&simulation);
    let mut keys =
        Vec::from_iter((0..100).map(|number| bytes::Bytes::from(format!("key{number}"))));
    for key in keys.iter().cloned() {
        let put = PutRequest { keyspace: KEYSPACE.into(), key, w: Some(1), ..Default::default() };
        simulation.block_on(simulation.client(0).kv().put(put)).unwrap();
    }
    drop(guard);
    simulation.wait_until_settled();
    simulation.wait_until_healed();
    let mut found = list_keys(&simulation, 0);
    found.sort();
    keys.sort();
    assert_eq!(found, keys);
}

#[test]
fn revisions_increase_even_if_the_old_proposers_clock_was_ahead() {
    let mut simulation = start(3, make_keyspace(KEYSPACE, Mode::Linearizable));
    let in_an_hour = Ballot::new_above(Ballot::default(), kvd::simulation::now_ms() + 3_600_000, 1);
    for node in simulation.running_nodes() {
        let keyspace = node.cluster().unwrap().keyspace(KEYSPACE).unwrap().id();
        let key = Key::new(keyspace, "lock".into()).unwrap();
        let (_, synced) = node.store.apply_paxos_request(key, AcceptorRequest::Promise(in_an_hour));
        simulation.block_on(synced).unwrap().unwrap();
    }
    let mut revision = put(&simulation, 0, "lock").unwrap().revision;
    assert!(revision >= in_an_hour.time);
    for restarts in [false, true] {
        truncate(&simulation);
        for index in (0..3).filter(|_| restarts) {
            simulation.crash(index);
            simulation.restart(index);
        }
        let next = eventually("a write", || put(&simulation, 0, "lock").ok()).revision;
        assert!(next > revision, "{next} follows {revision}");
        revision = next;
    }
}

#[test]
fn truncation_is_rejected_with_other_changes_or_while_locks_are_rebalanced() {
    let mut simulation = start(3, make_keyspace(KEYSPACE, Mode::Linearizable));
    let reason = |simulation: &Simulation, changes| {
        proto::error::detail(&simulation.apply(changes, &["data-loss"]).unwrap_err()).unwrap().why
    };
    let combined = vec![truncation(), make_quorum_change("default", 3, 3, 3)];
    assert!(reason(&simulation, combined).contains("cannot be combined"));
    let pause = OpsRequest { action: OpsAction::Pause.into(), ..Default::default() };
    simulation.block_on(simulation.client(0).admin().ops(pause)).unwrap();
    let add = Change { change: Some(ChangeKind::Add(simulation.start_blank_node())) };
    simulation.apply(vec![add], &[]).unwrap();
    assert!(reason(&simulation, vec![truncation()]).contains("being rebalanced"));
}

#[test]
fn truncation_waits_for_a_cut_off_region_and_discards_its_writes() {
    let regions = ["eu", "eu", "eu", "us", "us"];
    let simulation =
        Simulation::start_in_regions(&regions, Duration::from_millis(100), choose_test_seed(), &[]);
    let keyspace = Keyspace {
        name: KEYSPACE.into(),
        regions: parse_regions("eu=3,us=2"),
        ..Default::default()
    };
    simulation.create_keyspace(0, keyspace);
    simulation.wait_until_settled();
    simulation.isolate(&[3, 4]);
    let op = eventually("the majority to apply the plan", || {
        simulation.apply(vec![truncation()], &["data-loss"]).ok()
    });
    put(&simulation, 0, "kept").unwrap();
    put(&simulation, 3, "discarded").unwrap();
    assert!(!is_done(&simulation, &op));
    simulation.network.heal();
    simulation.wait_until_settled();
    simulation.wait_until_healed();
    [0, 3].into_iter().for_each(|via| assert_eq!(list_keys(&simulation, via), ["kept"]));
}

#[test]
fn joins_complete_if_their_data_is_truncated_before_it_has_moved() {
    let mut simulation = start(4, make_keyspace(KEYSPACE, Mode::Strict));
    simulation.configure(ClusterSettings { fallbacks_max: Some(1), ..Default::default() });
    (0..100).for_each(|number| _ = put(&simulation, 0, &format!("key{number}")).unwrap());
    let absent = simulation.node(3).uid;
    simulation.crash(3);
    let add_node = |simulation: &mut Simulation| {
        let change = Some(ChangeKind::Add(simulation.start_blank_node()));
        simulation.apply(vec![Change { change }], &[]).unwrap();
    };
    add_node(&mut simulation);
    simulation.wait_for_all_nodes("the first join to wait only for n4", |node, _| {
        node.cluster().is_ok_and(|it| {
            it.history.transitions().released_partition_count(absent) > 0
                && it.history.transitions().sync_tasks(node.uid).is_empty()
        })
    });
    add_node(&mut simulation);
    simulation.crash(5);
    start_truncation(&simulation);
    simulation.restart(3);
    simulation.restart(5);
    simulation.wait_until_settled();
}
