//! Counts the allocations and peer messages of ordinary requests, so that their cost cannot grow
//! unnoticed. The counts cover all three nodes, the client and the simulated network and disks.

use crate::simulation::{ALLOCATOR, Simulation, make_keyspace};
use bytes::Bytes;
use proto::v1::{GetRequest, Mode, PutRequest};
use stats_alloc::Region;

const KEYS: usize = 101;

#[derive(Debug)]
struct Cost {
    allocations: usize,
    allocated_kib: usize,
    messages: usize,
}

/// Asserts that the median cost of `request` is within `budget`. The median excludes background work.
fn check_cost(simulation: &Simulation, budget: Cost, mut request: impl FnMut(usize)) {
    let mut costs = Vec::from_iter((0..KEYS).map(|key| {
        let (heap, messages) = (Region::new(&ALLOCATOR), simulation.network.peer_messages());
        request(key);
        let heap = heap.change();
        Cost {
            allocations: heap.allocations + heap.reallocations,
            allocated_kib: heap.bytes_allocated / 1024,
            messages: (simulation.network.peer_messages() - messages) as usize,
        }
    }));
    let mut median =
        |field: fn(&Cost) -> usize| field(costs.select_nth_unstable_by_key(KEYS / 2, field).1);
    let cost = Cost {
        allocations: median(|it| it.allocations),
        allocated_kib: median(|it| it.allocated_kib),
        messages: median(|it| it.messages),
    };
    eprintln!("{cost:?}");
    assert!(
        cost.allocations <= budget.allocations
            && cost.allocated_kib <= budget.allocated_kib
            && cost.messages <= budget.messages,
        "a request has {cost:?}, which exceeds {budget:?}; run the contention benchmark before raising the budget"
    );
}

fn check_put_and_get(mode: Mode, put_budget: Cost, get_budget: Cost) {
    let simulation = Simulation::start(3, 1, &[]);
    simulation.create_keyspaces([make_keyspace("k", mode)]);
    simulation.wait_until_level_is_active();
    let (mut kv, value) = (simulation.client(0).kv(), Bytes::from(vec![7; 1024]));
    let mut contexts = vec![Bytes::new(); KEYS];
    let mut put = |key: usize| {
        let put = PutRequest {
            keyspace: "k".into(),
            key: key.to_string().into(),
            value: value.clone(),
            context: contexts[key].clone(),
            ..Default::default()
        };
        contexts[key] = simulation.block_on(kv.put(put)).unwrap().into_inner().context;
    };
    (0..KEYS).for_each(&mut put);
    check_cost(&simulation, put_budget, put);
    check_cost(&simulation, get_budget, |key| {
        let get =
            GetRequest { keyspace: "k".into(), key: key.to_string().into(), ..Default::default() };
        assert_eq!(simulation.block_on(kv.get(get)).unwrap().get_ref().siblings[0].value, value);
    });
}

// The budgets for allocations are up to 5% above the measured counts.

#[test]
fn ordinary_requests_stay_within_their_budget() {
    let put = Cost { allocations: 348, allocated_kib: 124, messages: 4 };
    let get = Cost { allocations: 214, allocated_kib: 88, messages: 2 };
    check_put_and_get(Mode::Sloppy, put, get);
}

#[test]
fn linearizable_requests_stay_within_their_budget() {
    let put = Cost { allocations: 495, allocated_kib: 190, messages: 6 };
    let get = Cost { allocations: 205, allocated_kib: 91, messages: 2 };
    check_put_and_get(Mode::Linearizable, put, get);
}
