//! Tests how closely the rate limit and the size limit of a keyspace hold, on virtual time.

use crate::simulation::{Simulation, make_keyspace, parse_regions};
use futures_util::future::join_all;
use kvd_client::{Client, ErrorKind, Outcome, Write};
use proto::v1::{GetRequest, Keyspace, Mode};
use std::time::Duration;
use tests::eventually;
use tests::rng::choose_test_seed;
use tokio::time::{Instant, interval};

const RATE_MAX: u32 = 40;

fn start(nodes: usize, keyspace: Keyspace) -> Simulation {
    let simulation = Simulation::start(nodes, choose_test_seed(), &[]);
    simulation.wait_until_level_is_active();
    simulation.create_keyspaces([keyspace]);
    simulation
}

fn limit_rate(mode: Mode) -> Keyspace {
    Keyspace { rate_max: RATE_MAX, ..make_keyspace("k", mode) }
}

/// Offers twice the limit through the nodes in `via`, and checks the rate after the shares have adapted.
fn check_admitted_rate(simulation: &Simulation, via: &[usize]) {
    let clients = Vec::from_iter(via.iter().map(|node| simulation.client(*node)));
    let started = Instant::now();
    let admitted = simulation.block_on(join_all(clients.iter().map(async |client| {
        let (mut ticks, mut admitted) =
            (interval(Duration::from_secs(via.len() as u64) / (2 * RATE_MAX)), 0);
        while (ticks.tick().await - started).as_secs() < 25 {
            match client
                .kv()
                .get(GetRequest { keyspace: "k".into(), key: "k".into(), ..Default::default() })
                .await
            {
                Ok(_) => admitted += u32::from(started.elapsed().as_secs() >= 10),
                Err(status) => {
                    assert!(proto::error::detail(&status).unwrap().retry_after_ms > 0, "{status}")
                }
            }
        }
        admitted
    })));
    let expected = 15 * RATE_MAX;
    assert!(
        admitted.iter().sum::<u32>().abs_diff(expected) <= expected / 20,
        "{via:?}: {admitted:?}"
    );
}

#[test]
fn rate_limit_holds_however_the_load_is_spread() {
    let mut simulation = start(5, limit_rate(Mode::Sloppy));
    check_admitted_rate(&simulation, &[0]);
    check_admitted_rate(&simulation, &[0, 1, 2, 3, 4]);
    simulation.crash(4);
    check_admitted_rate(&simulation, &[1, 2]);
}

#[test(slow)]
fn limits_hold_in_a_sparse_cluster_with_regions() {
    let simulation = Simulation::start_in_regions(
        &Simulation::SPARSE_REGIONS,
        Duration::from_millis(4),
        choose_test_seed(),
        &[],
    );
    simulation.make_sparse();
    simulation.create_keyspaces([Keyspace {
        n: 0,
        regions: parse_regions("eu=3"),
        size_max_bytes: 500,
        ..limit_rate(Mode::Sloppy)
    }]);
    let all = Vec::from_iter(0..Simulation::SPARSE_REGIONS.len());
    simulation.fill("k");
    for via in &all {
        let is_full = |status: tonic::Status| status.message().contains("is full");
        eventually("the keyspace to be full", || {
            simulation.put(*via, "k", "k", None).is_err_and(is_full).then_some(())
        });
    }
    check_admitted_rate(&simulation, &all);
    check_admitted_rate(&simulation, &[7]);
}

#[test]
fn library_slows_down_to_the_rate_limit() {
    let simulation = start(3, limit_rate(Mode::Linearizable));
    simulation.block_on(async {
        let keyspace = Client::connect(simulation.addresses()).await.unwrap().keyspace("k");
        let started = Instant::now();
        for sum in 1..=200 {
            assert_eq!(keyspace.incr("n", 1).await.unwrap(), sum);
        }
        for result in
            keyspace.write_many((0..1000).map(|key| Write::put(key.to_string(), "v"))).await
        {
            result.unwrap();
        }
        assert!((20..40).contains(&started.elapsed().as_secs()), "{:?}", started.elapsed());
    });
}

#[test]
fn size_limit_is_exceeded_by_at_most_three_seconds_of_writes() {
    let mut simulation =
        start(5, Keyspace { size_max_bytes: 1 << 20, ..make_keyspace("k", Mode::Strict) });
    let keyspace =
        simulation.block_on(Client::connect(simulation.addresses())).unwrap().keyspace("k");
    let mut ticks = interval(Duration::from_millis(100));
    let mut put = |key: usize| {
        simulation.block_on(async {
            ticks.tick().await;
            keyspace.put(key.to_string(), vec![0; 4096]).await
        })
    };
    let (stored, error) = (0..1000).find_map(|key| Some((key, put(key).err()?))).unwrap();
    assert!((240..=256 + 30).contains(&stored), "{stored}");
    assert_eq!((error.kind(), error.outcome()), (ErrorKind::KeyspaceFull, Outcome::NotApplied));

    simulation.crash(4);
    for key in 0..stored / 2 {
        // Unlike `delete`, this sends a context, so the library can retry it on another node.
        simulation.block_on(keyspace.update(key.to_string(), |_| None::<Vec<u8>>)).unwrap();
    }
    eventually("the keyspace to accept puts", || simulation.put(0, "k", "new", None).ok());
}
