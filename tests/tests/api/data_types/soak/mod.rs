//! A soak test that runs a session store and a rate limiter behind nginx while nodes are killed and
//! restarted.
//!
//! The keyspaces are strict or linearizable, because a sloppy quorum makes no guarantees about
//! individual responses. The conformance test checks the final state of sloppy keyspaces.

mod client;
mod limiter;
mod sessions;

use super::fixture::{create_keyspace, now_ms, start_cluster};
use crate::api::nginx::{NGINX, Nginx};
use client::Client;
use std::time::Duration;
use tests::rng::{Rng, choose_test_seed};
use tests::topology::wait_until_healed;

const SESSION_KEYSPACES: [(&str, &str); 3] = [
    ("sessions", "--mode strict"),
    ("sessions-bounded", "--mode strict --ttl-max 1m"),
    ("sessions-newest", "--mode strict --conflicts newest"),
];

const LIMITER_KEYSPACES: [(&str, &str); 2] =
    [("limits", "--mode strict"), ("limits-exact", "--mode linearizable")];

/// The duration of each phase of the fault cycle. The cycle alternates between a phase with one
/// node down and a phase with all nodes up. nginx stops routing to a failed node for 10 seconds, so
/// with shorter phases it could mark all nodes as failed at the same time.
const PHASE_DURATION: Duration = Duration::from_secs(2);

#[test(long, needs(NGINX))]
#[ignore = "slow; .ci/release runs this test"]
fn sessions_and_rate_limits_keep_their_guarantees_behind_nginx() {
    let mut cluster = start_cluster(5);
    let nginx = Nginx::start(&cluster);
    for (name, flags) in SESSION_KEYSPACES.iter().chain(&LIMITER_KEYSPACES) {
        create_keyspace(&cluster, name, flags);
    }
    let seconds = tests::select_size(15, 600);
    let client = &Client::new(&nginx.address, now_ms() + seconds * 1000);
    let (mut rng, mut kills) = (Rng::new(choose_test_seed()), 0);
    let (stores, limiters) = std::thread::scope(|scope| {
        let stores = SESSION_KEYSPACES.map(|(keyspace, _)| {
            let rng = Rng::new(rng.next_u64());
            scope.spawn(move || sessions::run_workload(client, keyspace, rng))
        });
        let limiters = LIMITER_KEYSPACES.map(|(keyspace, _)| {
            [(); 2].map(|()| scope.spawn(move || limiter::run_workload(client, keyspace)))
        });
        while !client.is_stopped() && !stores.iter().any(|store| store.is_finished()) {
            let victim = &mut cluster.nodes[rng.below(5)];
            victim.kill();
            kills += 1;
            std::thread::sleep(PHASE_DURATION);
            victim.start();
            std::thread::sleep(PHASE_DURATION);
        }
        client.stop();
        let stores = stores.map(|store| store.join().unwrap());
        (stores, limiters.map(|clients| clients.map(|client| client.join().unwrap())))
    });
    wait_until_healed(&cluster);

    eprintln!("{seconds} s, {kills} kills, responses by status: {:?}", client.status_counts());
    assert!(!nginx.log().contains("too big header"), "{}", nginx.log());
    for ((keyspace, _), store) in SESSION_KEYSPACES.iter().zip(stores) {
        eprintln!("{keyspace}: {}", store.check_after_healing(&cluster, keyspace));
    }
    for ((keyspace, flags), calls) in LIMITER_KEYSPACES.iter().zip(limiters) {
        eprintln!("{keyspace}: {}", limiter::check_history(&calls, flags.contains("linearizable")));
    }
}
