//! Tests a cluster whose regions are 150 ms apart.

use crate::simulation::harness::clients::start_registers;
use crate::simulation::{Simulation, make_keyspace, parse_regions};
use bytes::Bytes;
use kvd::simulation::Node;
use proto::v1::{
    BatchWrite, Change, Conflicts, Consistency, DeleteRequest, ErrorCode, GetClusterRequest,
    GetRequest, Keyspace, MakePlanRequest, Mode, PutRequest, RenameRegion, ReplaceNode,
    ScanRequest, Scope, SetKeyspace, WriteManyRequest, batch_write, change, put_outcome,
};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tests::check::assert_consistent;
use tests::load::{Load, LoadOptions};
use tests::register_client::check_registers;
use tests::rng::choose_test_seed;
use tests::topology::{extract_error_code, make_remove_change};
use tests::{eventually, select_size, time};
use tonic::Status;

const ROUND_TRIP: Duration = Duration::from_millis(150);

/// The first node of each region.
const EU: usize = 0;
const US: usize = 3;
const AP: usize = 6;

/// Starts three regions with three nodes each. The default keyspace has replicas in all of them.
fn start() -> Simulation {
    let regions = ["eu", "us", "ap"].map(|region| [region; 3]).concat();
    Simulation::start_in_regions(&regions, ROUND_TRIP, choose_test_seed(), &[])
}

fn nodes_of(region: usize) -> Vec<usize> {
    Vec::from_iter(region..region + 3)
}

fn set_regions(keyspace: &str, regions: &str) -> Change {
    let set = SetKeyspace {
        name: keyspace.into(),
        regions: parse_regions(regions),
        ..Default::default()
    };
    Change { change: Some(change::Change::SetKeyspace(set)) }
}

impl Simulation {
    fn create_in_regions(&self, keyspace: Keyspace, regions: &str) {
        self.create_keyspace(
            0,
            Keyspace { n: 0, r: 0, w: 0, regions: parse_regions(regions), ..keyspace },
        );
        self.wait_until_settled();
    }

    /// Writes the keys with the given numbers, and returns the longest latency.
    fn put_keys(
        &self,
        via: usize,
        template: &PutRequest,
        numbers: Range<u32>,
    ) -> Result<Duration, Status> {
        let (mut kv, mut longest) = (self.client(via).kv(), Duration::ZERO);
        for number in numbers {
            let (put, began) = (
                PutRequest { key: format!("key{number}").into(), ..template.clone() },
                time::now(),
            );
            self.block_on(kv.put(put))?;
            longest = longest.max(time::now() - began);
        }
        Ok(longest)
    }

    /// Returns how many of the keys with the given numbers have a value, and the longest latency.
    fn count_keys(
        &self,
        via: usize,
        template: &PutRequest,
        numbers: Range<u32>,
    ) -> Result<(usize, Duration), Status> {
        let (mut kv, mut found, mut longest) = (self.client(via).kv(), 0, Duration::ZERO);
        for number in numbers {
            let (keyspace, key) = (template.keyspace.clone(), format!("key{number}").into());
            let (get, began) = (
                GetRequest {
                    keyspace,
                    key,
                    consistency: template.consistency,
                    ..Default::default()
                },
                time::now(),
            );
            found += usize::from(!self.block_on(kv.get(get))?.into_inner().siblings.is_empty());
            longest = longest.max(time::now() - began);
        }
        Ok((found, longest))
    }

    fn wait_for_keys(&self, via: usize, template: &PutRequest, numbers: Range<u32>) {
        let is_complete = || {
            self.count_keys(via, template, numbers.clone()).is_ok_and(|it| it.0 == numbers.len())
        };
        eventually("the keys to be replicated", || is_complete().then_some(()));
    }

    /// Starts a checked load whose clients all use one region.
    fn start_load_in(&self, region: usize, keyspace: &str) -> Load {
        let options = LoadOptions {
            seed: choose_test_seed(),
            keyspace: keyspace.into(),
            strict: true,
            sessions: 4,
            per_second: Some(20),
            in_batches: true,
            ..LoadOptions::default()
        };
        Load::start_on(self.names_and_addresses()[region..region + 3].to_vec(), options)
    }

    /// Returns the number of records and hints that the nodes of a region store.
    fn count_stored(&self, region: usize) -> u64 {
        let view = self.block_on(
            self.client(region)
                .admin()
                .get_cluster(GetClusterRequest { ask: true, ..Default::default() }),
        );
        let nodes = &view.unwrap().into_inner().nodes[region..region + 3];
        nodes
            .iter()
            .map(|node| node.stats.as_ref().unwrap())
            .map(|it| it.keys + it.hints.iter().map(|it| it.keys).sum::<u64>())
            .sum()
    }
}

fn put_in(keyspace: &str, consistency: Consistency) -> PutRequest {
    let (keyspace, consistency) = (keyspace.into(), consistency.into());
    PutRequest { keyspace, consistency, value: "value".into(), ..Default::default() }
}

/// Latencies are in virtual time, so they count round trips and do not depend on the machine.
#[test]
fn local_requests_stay_in_the_region_and_each_takes_one_round_trip() {
    let simulation = start();
    simulation.create_in_regions(make_keyspace("strict", Mode::Strict), "eu=3,us=2,ap=2");
    let newest =
        Keyspace { conflicts: Conflicts::Newest.into(), ..make_keyspace("newest", Mode::Sloppy) };
    simulation.create_in_regions(newest, "eu=2,us=2,ap=2");
    for keyspace in ["default", "strict", "newest"] {
        let local = PutRequest { replace: true, ..put_in(keyspace, Consistency::Unspecified) };
        assert!(simulation.put_keys(US, &local, 0..20).unwrap() < ROUND_TRIP / 2, "{keyspace}");
        let (found, latency) = simulation.count_keys(US + 1, &local, 0..20).unwrap();
        assert!(found == 20 && latency < ROUND_TRIP / 2, "{found} keys in {latency:?}");
        time::sleep(ROUND_TRIP);
        assert_eq!(simulation.count_keys(AP, &local, 0..20).unwrap().0, 20);
        let each = PutRequest { replace: true, ..put_in(keyspace, Consistency::Each) };
        let latency = simulation.put_keys(US, &each, 20..40).unwrap();
        assert!((ROUND_TRIP..ROUND_TRIP * 3 / 2).contains(&latency), "{keyspace}: {latency:?}");
    }
}

#[test]
fn a_value_crosses_each_link_once() {
    let simulation = start();
    let value = Bytes::from(tests::random_bytes(4096));
    let put = PutRequest { value, ..put_in("default", Consistency::Local) };
    // The first anti-entropy rounds of a new cluster would also repair the writes in transit.
    eventually("the first anti-entropy rounds", || {
        let is_checked = |node: &Arc<Node>| {
            node.status.collect().checks.iter().filter(|it| it.ever).count() == 8
        };
        simulation.running_nodes().iter().all(is_checked).then_some(())
    });
    let before = simulation.network.wan_bytes();
    simulation.put_keys(EU, &put, 0..300).unwrap();
    [US, AP].iter().for_each(|region| simulation.wait_for_keys(*region, &put, 299..300));
    let copies = (simulation.network.wan_bytes() - before) as f64 / (300 * put.value.len()) as f64;
    assert!((2.0..2.6).contains(&copies), "{copies} copies for two remote regions");
}

#[test(slow)]
fn both_sides_of_a_cut_keep_serving_and_converge() {
    let simulation = start();
    let (local, each) =
        (put_in("default", Consistency::Local), put_in("default", Consistency::Each));
    simulation.create_in_regions(make_keyspace("strict", Mode::Strict), "eu=3,us=3,ap=3");
    let strict = put_in("strict", Consistency::Local);
    simulation.isolate(&nodes_of(AP));
    for round in 0..select_size(6, 60) {
        for (side, via) in [(0, EU + round as usize % 3), (1, AP + round as usize % 3)] {
            let keys = round * 40 + side * 20..round * 40 + side * 20 + 20;
            for put in [&local, &strict] {
                assert!(simulation.put_keys(via, put, keys.clone()).unwrap() < ROUND_TRIP / 2);
                assert_eq!(simulation.count_keys(via, put, keys.clone()).unwrap().0, 20);
            }
        }
        time::sleep(Duration::from_secs(5));
    }
    simulation.put_keys(EU, &each, 9000..9001).unwrap_err();
    simulation.count_keys(AP, &each, 0..1).unwrap_err();
    simulation.network.heal();
    simulation.wait_until_healed();
    for (via, put) in [EU, US, AP].into_iter().flat_map(|via| [(via, &local), (via, &strict)]) {
        let keys = select_size(6, 60) * 40;
        assert_eq!(simulation.count_keys(via, put, 0..keys).unwrap().0, keys as usize);
    }
}

#[test]
fn a_region_without_replicas_forwards_requests_and_stores_nothing() {
    let mut simulation = start();
    simulation.create_in_regions(make_keyspace("private", Mode::Sloppy), "eu=3");
    let put = put_in("private", Consistency::Unspecified);
    simulation.put_keys(US, &put, 0..10).unwrap();
    simulation.crash(EU + 2);
    simulation.wait_until_connected();
    simulation.put_keys(US, &put, 10..20).unwrap();
    assert_eq!(simulation.count_keys(AP, &put, 0..20).unwrap().0, 20);
    let (mut scan, mut listed) =
        (ScanRequest { keyspace: "private".into(), ..Default::default() }, 0);
    while listed == 0 || !scan.cursor.is_empty() {
        let page = simulation
            .block_on(simulation.client(AP).kv().scan(scan.clone()))
            .unwrap()
            .into_inner();
        (listed, scan.cursor) = (listed + page.items.len(), page.next);
    }
    assert_eq!(listed, 20);
    simulation.isolate(&nodes_of(EU));
    for _ in 0..4 {
        simulation.put_keys(US, &put, 20..21).unwrap_err();
        simulation.count_keys(US, &put, 0..1).unwrap_err();
        time::sleep(Duration::from_secs(2));
    }
    simulation.put_keys(EU, &put, 30..40).unwrap();
    assert_eq!([US, AP].map(|region| simulation.count_stored(region)), [0, 0]);
}

#[test(slow)]
fn registers_stay_available_and_linearizable_while_any_region_is_cut_off() {
    let simulation = start();
    simulation.create_in_regions(make_keyspace("registers", Mode::Linearizable), "eu=2,us=2,ap=1");
    let local = simulation.put_keys(EU, &put_in("registers", Consistency::Local), 0..1);
    assert_eq!(extract_error_code(&local.unwrap_err()), ErrorCode::ArgumentInvalid);
    let registers = start_registers(&simulation, 8);
    let put = put_in("registers", Consistency::Unspecified);
    for (lost, other) in [(EU, US), (US, AP), (AP, EU)] {
        simulation.isolate(&nodes_of(lost));
        time::sleep(Duration::from_secs(10));
        simulation.put_keys(other, &put, 0..10).unwrap();
        simulation.put_keys(lost, &put, 0..1).unwrap_err();
        simulation.network.heal();
        time::sleep(Duration::from_secs(20));
    }
    check_registers(&registers.stop(), 100);
}

#[test(slow)]
fn clients_read_their_writes_while_regions_are_added_and_removed() {
    let simulation = start();
    let names = ["a", "b", "c"];
    let put = put_in("a", Consistency::Local);
    names
        .iter()
        .for_each(|name| simulation.create_in_regions(make_keyspace(name, Mode::Strict), "eu=3"));
    simulation.put_keys(EU, &put, 0..50).unwrap();
    let loads = Vec::from_iter(
        [EU, US, AP]
            .into_iter()
            .zip(names)
            .map(|(region, name)| simulation.start_load_in(region, name)),
    );
    for regions in ["eu=3,us=3", "us=3", "ap=3,us=2", "ap=3"] {
        simulation.apply(names.map(|name| set_regions(name, regions)).into(), &[]).unwrap();
        // A new region must not answer from its empty replicas.
        [US, AP]
            .iter()
            .for_each(|via| assert_eq!(simulation.count_keys(*via, &put, 0..20).unwrap().0, 20));
        simulation.wait_until_settled();
    }
    simulation.wait_until_healed();
    loads
        .into_iter()
        .for_each(|load| assert_consistent(&load.stop_and_read_all(3), simulation.dir()));
    assert_eq!(simulation.count_keys(EU, &put, 0..50).unwrap().0, 50);
    eventually("the old regions to drop their data", || {
        ([EU, US].map(|it| simulation.count_stored(it)) == [0, 0]).then_some(())
    });
}

#[test(long)]
fn a_cluster_without_regions_gains_a_name_and_a_second_region() {
    let mut simulation =
        Simulation::start_in_regions(&[""; 3], ROUND_TRIP, choose_test_seed(), &[]);
    simulation.create_keyspace(0, make_keyspace("strict", Mode::Strict));
    let (load, put) =
        (simulation.start_load_in(EU, "strict"), put_in("strict", Consistency::Local));
    simulation.put_keys(EU, &put, 0..50).unwrap();
    let rename = RenameRegion { region: "default".into(), name: "eu".into() };
    simulation
        .apply(vec![Change { change: Some(change::Change::RenameRegion(rename)) }], &[])
        .unwrap();
    let add = |member| Change { change: Some(change::Change::Add(member)) };
    let added = [(); 3].map(|()| add(simulation.start_blank_node_in("us")));
    simulation.apply(added.into(), &[]).unwrap();
    simulation.wait_until_connected();
    simulation.wait_until_settled();
    let request = MakePlanRequest {
        changes: vec![set_regions("strict", "eu=3,us=3")],
        bytes_per_second: None,
    };
    let transfers = eventually("the plan to estimate the transfer", || {
        let plan = simulation.block_on(simulation.client(0).admin().make_plan(request.clone()));
        Some(plan.unwrap().into_inner().region_transfers)
            .filter(|it| it.iter().any(|it| it.bytes > 0))
    });
    assert_eq!(
        Vec::from_iter(transfers.iter().map(|it| (&it.from[..], &it.to[..]))),
        [("eu", "us")]
    );
    simulation.apply(request.changes, &[]).unwrap();
    simulation.wait_until_settled();
    assert_consistent(&load.stop_and_read_all(3), simulation.dir());
    simulation.isolate(&nodes_of(US));
    assert_eq!(simulation.count_keys(US, &put, 0..50).unwrap().0, 50);
}

#[test(long)]
fn removing_a_dead_region_reports_the_writes_at_risk() {
    let mut simulation = start();
    let (local, each) =
        (put_in("default", Consistency::Local), put_in("default", Consistency::Each));
    simulation.put_keys(AP, &each, 0..20).unwrap();
    nodes_of(AP).into_iter().for_each(|node| simulation.crash(node));
    simulation.wait_until_connected();
    simulation.put_keys(EU, &local, 20..40).unwrap();
    let mut changes = vec![set_regions("default", "eu=3,us=3")];
    changes.extend(["n7", "n8", "n9"].map(|name| make_remove_change(name, true)));
    let request = MakePlanRequest { changes: changes.clone(), bytes_per_second: None };
    let plan =
        simulation.block_on(simulation.client(0).admin().make_plan(request)).unwrap().into_inner();
    assert!(plan.warnings.iter().any(|it| it.contains("region ap")), "{:?}", plan.warnings);
    simulation.apply(changes.clone(), &[]).unwrap_err();
    simulation.apply(changes, &["data-loss"]).unwrap();
    simulation.wait_until_settled();
    simulation.wait_until_healed();
    assert_eq!(simulation.count_keys(US, &each, 0..40).unwrap().0, 40);
    simulation.put_keys(US, &each, 40..50).unwrap();
}

#[test]
fn a_region_is_still_needed_while_its_keyspaces_move_out() {
    let simulation = start();
    simulation.create_in_regions(make_keyspace("locks", Mode::Linearizable), "ap=3");
    simulation.isolate(&nodes_of(AP));
    let moves = vec![set_regions("default", "eu=3,us=3"), set_regions("locks", "eu=3")];
    eventually("the majority to apply the plan", || simulation.apply(moves.clone(), &[]).ok());
    let mut admin = simulation.client(EU).admin();
    let view = simulation.block_on(admin.get_cluster(GetClusterRequest::default())).unwrap();
    let ap = view.into_inner().regions.into_iter().find(|region| region.name == "ap").unwrap();
    assert!(ap.needed_by.contains(&"locks".to_owned()), "{ap:?}");
    let changes = Vec::from(["n7", "n8", "n9"].map(|name| make_remove_change(name, true)));
    let plan =
        eventually("the region to be reported down", || {
            simulation
                .block_on(admin.make_plan(MakePlanRequest {
                    changes: changes.clone(),
                    bytes_per_second: None,
                }))
                .ok()
        });
    let plan = plan.into_inner();
    assert!(plan.forces.contains(&"second-majority".to_owned()), "{plan:?}");
    assert!(plan.warnings.iter().any(|it| it.contains("region ap")), "{:?}", plan.warnings);
}

#[test(slow)]
fn a_region_that_lost_all_replicas_reads_from_the_others_until_it_is_rebuilt() {
    let mut simulation = start();
    simulation.create_in_regions(make_keyspace("strict", Mode::Strict), "eu=3,ap=1");
    let (local, each) = (put_in("strict", Consistency::Local), put_in("strict", Consistency::Each));
    simulation.put_keys(EU, &each, 0..30).unwrap();
    simulation.crash(AP + 2);
    simulation.wait_until_connected();
    let with = Some(simulation.start_blank_node_in("ap"));
    let replace = change::Change::Replace(ReplaceNode { node: "n9".into(), with, dead: true });
    simulation.apply(vec![Change { change: Some(replace) }], &["data-loss"]).unwrap();
    simulation.wait_until_connected();
    assert_eq!(simulation.count_keys(AP, &local, 0..30).unwrap().0, 30);
    simulation.wait_until_settled();
    simulation.isolate(&[AP, AP + 1, AP + 3]);
    assert_eq!(simulation.count_keys(AP, &local, 0..30).unwrap().0, 30);
}

#[test]
fn a_delete_at_each_covers_the_values_of_all_regions() {
    let simulation = start();
    let (key, consistency) = ("key0".into(), Consistency::Each.into());
    let delete = DeleteRequest { key, consistency, replace: true, ..Default::default() };
    simulation.isolate(&nodes_of(US));
    simulation.put_keys(US, &put_in("default", Consistency::Local), 0..1).unwrap();
    simulation.block_on(simulation.client(EU).kv().delete(delete.clone())).unwrap_err();
    simulation.network.heal();
    simulation.wait_until_connected();
    eventually("the delete to succeed", || {
        simulation.block_on(simulation.client(EU).kv().delete(delete.clone())).ok()
    });
    assert_eq!(
        simulation.count_keys(US, &put_in("default", Consistency::Local), 0..1).unwrap().0,
        0
    );
}

#[test]
fn a_batch_delete_at_each_covers_the_values_of_all_regions() {
    let simulation = start();
    let (key, consistency) = ("key0".into(), Consistency::Each.into());
    let delete = DeleteRequest { key, consistency, replace: true, ..Default::default() };
    let writes = vec![BatchWrite { write: Some(batch_write::Write::Delete(delete)) }];
    let batch = WriteManyRequest { writes, timeout_ms: 0 };
    let is_deleted = || {
        let reply = simulation.block_on(simulation.client(EU).kv().write_many(batch.clone()));
        let outcome = reply.unwrap().into_inner().outcomes.remove(0).outcome;
        matches!(outcome, Some(put_outcome::Outcome::Stored(_)))
    };
    let local = put_in("default", Consistency::Local);
    simulation.isolate(&nodes_of(US));
    simulation.put_keys(US, &local, 0..1).unwrap();
    assert!(!is_deleted());
    simulation.network.heal();
    simulation.wait_until_connected();
    eventually("the delete to succeed", || is_deleted().then_some(()));
    assert_eq!(simulation.count_keys(US, &local, 0..1).unwrap().0, 0);
}

#[test]
fn a_fallback_in_either_region_coordinates_a_put_to_a_global_keyspace() {
    let regions = ["eu", "us", "eu", "us"];
    let mut simulation =
        Simulation::start_in_regions(&regions, ROUND_TRIP, choose_test_seed(), &[]);
    let keyspace = Keyspace { scope: Scope::Global.into(), ..make_keyspace("both", Mode::Sloppy) };
    simulation.create_in_regions(keyspace, "eu=1,us=1");
    simulation.crash(2);
    simulation.crash(3);
    simulation.wait_until_connected();
    let put = PutRequest { w: Some(2), ..put_in("both", Consistency::Unspecified) };
    for via in [0, 1] {
        simulation.put_keys(via, &put, 0..40).unwrap();
    }
}

#[test]
fn a_blind_put_over_expired_values_rarely_waits_for_another_region() {
    let simulation = start();
    let put = PutRequest { ttl_ms: Some(200), ..put_in("default", Consistency::Local) };
    let is_slow = |_: &u32| {
        time::sleep(Duration::from_millis(300));
        simulation.put_keys(EU, &put, 0..1).unwrap() > ROUND_TRIP / 2
    };
    let slow = (0..40).filter(is_slow).count();
    assert!((1..=2).contains(&slow), "{slow} of 40 puts waited");
}
