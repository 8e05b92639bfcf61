//! Tests the creation of a cluster.

use crate::simulation::Simulation;
use futures_util::future::join_all;
use proto::v1::{ErrorCode, InitClusterRequest, Outcome};
use std::collections::BTreeSet;
use std::ops::Range;
use tests::eventually;
use tests::rng::choose_test_seed;

/// The nodes of the new cluster. Node 0 belongs to the simulation's own cluster.
const MEMBERS: Range<usize> = 1..4;

fn start_blank_nodes() -> (Simulation, InitClusterRequest) {
    let mut simulation = Simulation::start(1, choose_test_seed(), &[]);
    let members = MEMBERS.map(|_| simulation.start_blank_node()).collect();
    (simulation, InitClusterRequest { name: "new".into(), members, default_keyspace: None })
}

fn assert_forms_one_cluster(simulation: &Simulation) {
    let ids: BTreeSet<_> = eventually("all members to join", || {
        MEMBERS.map(|index| Some(simulation.node(index).cluster().ok()?.id.0)).collect()
    });
    assert_eq!(ids.len(), 1);
}

fn assert_one_request_succeeds(receivers: Range<usize>) {
    let (simulation, mut request) = start_blank_nodes();
    let calls = join_all(receivers.map(|via| {
        request.members.rotate_left(1);
        let request = request.clone();
        let mut admin = simulation.client(via).admin();
        async move { admin.init_cluster(request).await }
    }));
    let results = simulation.block_on(calls);
    assert_forms_one_cluster(&simulation);
    assert_eq!(results.iter().flatten().count(), 1, "{results:?}");
    for status in results.into_iter().filter_map(Result::err) {
        assert_eq!(proto::error::detail(&status).unwrap().code(), ErrorCode::ClusterExists);
    }
}

#[test]
fn concurrent_requests_to_all_members_create_one_cluster() {
    assert_one_request_succeeds(MEMBERS);
}

#[test]
fn concurrent_requests_to_members_other_than_the_first_create_one_cluster() {
    assert_one_request_succeeds(2..4);
}

#[test]
fn outcome_is_unknown_if_the_first_member_stalls_while_joining() {
    let (simulation, request) = start_blank_nodes();
    let first = &simulation.machines[1].running().unwrap().process;
    let init =
        |via| simulation.block_on(simulation.client(via).admin().init_cluster(request.clone()));
    first.set_disk_hung(true);
    let failure = proto::error::detail(&init(2).unwrap_err()).unwrap();
    assert_eq!(failure.outcome(), Outcome::Unknown, "{failure:?}");
    first.set_disk_hung(false);
    if let Err(status) = init(3) {
        assert_eq!(proto::error::detail(&status).unwrap().code(), ErrorCode::ClusterExists);
    }
    assert_forms_one_cluster(&simulation);
}
