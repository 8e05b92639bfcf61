//! Tests of the ranks of last-write-wins writes.

use crate::simulation::{Simulation, make_keyspace};
use kvd::simulation::now_ms;
use kvd_core::version::object::Rank;
use proto::v1::{Conflicts, Keyspace, Mode};
use tests::eventually;
use tests::rng::choose_test_seed;

/// A rank in the future would outrank a later write whose sloppy quorum does not overlap.
#[test]
fn retry_of_a_lost_attempt_is_not_ranked_in_the_future() {
    let mut simulation = Simulation::start(3, choose_test_seed(), &[]);
    let conflicts = Conflicts::Newest.into();
    simulation.create_keyspaces([Keyspace { conflicts, ..make_keyspace("lww", Mode::Sloppy) }]);
    simulation.wait_until_level_is_active();
    let client = simulation.block_on(kvd_client::Client::connect(simulation.addresses())).unwrap();
    let (keyspace, nodes) = (client.keyspace("lww"), simulation.preference_list("lww", "key"));
    for node in client.cluster().ring().unwrap().local_nodes() {
        assert!(simulation.block_on(client.cluster().warm_up(node)));
    }
    simulation.cut_one_way(&nodes[1..], &nodes[..1]); // withholds the acknowledgements
    let put = simulation.runtime.spawn(async move { keyspace.put("key", "value").await });
    let (replica, key) = (simulation.node(nodes[1]), simulation.stored_key("lww", "key"));
    let read_rank = || Some(replica.store.read(&key).unwrap()?.ranked_write()?.0);
    let first = eventually("the first attempt", read_rank);
    simulation.crash(nodes[0]);
    let second = eventually("the retry", || read_rank().filter(|rank| *rank > first));
    assert!(second < Rank::now(now_ms() + 1, None));
    simulation.block_on(put).unwrap().unwrap();
}
