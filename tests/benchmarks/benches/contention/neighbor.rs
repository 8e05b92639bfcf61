//! The latency of one client's 1 KiB puts while 128 other clients put 256 KiB values.

use crate::Tally;
use crate::measure::{quantile_ms, settle};
use bytes::Bytes;
use futures_util::future::join_all;
use proto::v1::PutRequest;
use std::path::Path;
use std::time::{Duration, Instant};
use tests::process::{Cluster, assign_own_address, run_ok};
use tests::random_bytes;

/// The time in which the heavy load builds its backlog, before the light client is measured.
const RAMP_UP: Duration = Duration::from_secs(1);
const ROUND: Duration = Duration::from_secs(2);

#[derive(Clone, Copy)]
struct Workload {
    keyspace: &'static str,
    clients: usize,
    value_bytes: usize,
}

const LIGHT: Workload = Workload { keyspace: "default", clients: 1, value_bytes: 1 << 10 };
const HEAVY: Workload = Workload { keyspace: "heavy", clients: 128, value_bytes: 256 << 10 };

#[derive(Default)]
struct Results {
    tally: Tally,
    latencies_us: Vec<u64>,
}

impl Results {
    /// Puts new keys, with a separate runtime and separate connections as another program would.
    fn measure(&mut self, addresses: &[String], workload: Workload, duration: Duration) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let connect = |address| proto::client::Client::connect(address, Duration::from_secs(5));
        let nodes = runtime.block_on(join_all(addresses.chunks(1).map(connect)));
        let (value, started) = (Bytes::from(random_bytes(workload.value_bytes)), Instant::now());
        let clients = (0..workload.clients).map(async |client| {
            let mut latencies_us = Vec::new();
            while started.elapsed() < duration {
                let put = PutRequest {
                    keyspace: workload.keyspace.into(),
                    key: random_bytes(16).into(),
                    value: value.clone(),
                    ..Default::default()
                };
                let node = nodes[(client + latencies_us.len()) % nodes.len()].as_ref().unwrap();
                let sent = Instant::now();
                self.tally.count(node.kv().put(put).await.is_ok());
                latencies_us.push(sent.elapsed().as_micros() as u64);
            }
            latencies_us
        });
        let latencies_us = runtime.block_on(join_all(clients)).concat();
        self.tally.elapsed.update(|it| it + started.elapsed());
        self.latencies_us.extend(latencies_us);
        self.latencies_us.sort_unstable();
    }
}

pub(crate) fn run(program: &Path, rounds: u64) {
    let cluster = Cluster::start_with(3, |node| {
        assign_own_address(node);
        node.program = Some(program.into());
    });
    run_ok(cluster.kvctl(&["keyspaces", "create", HEAVY.keyspace]));
    settle(&cluster);
    let addresses = Vec::from_iter(cluster.nodes.iter().map(|it| it.address.clone()));
    let [mut light_alone, mut heavy_alone, mut light, mut heavy]: [Results; 4] = Default::default();
    light_alone.measure(&addresses, LIGHT, ROUND);
    for _ in 0..rounds {
        heavy_alone.measure(&addresses, HEAVY, RAMP_UP + ROUND);
        std::thread::scope(|scope| {
            scope.spawn(|| heavy.measure(&addresses, HEAVY, RAMP_UP + ROUND));
            // The unmeasured puts keep the heavy load contended for its whole duration.
            Results::default().measure(&addresses, LIGHT, RAMP_UP);
            light.measure(&addresses, LIGHT, ROUND);
        });
    }
    let [alone, median] = [&light_alone, &light].map(|it| quantile_ms(&it.latencies_us, 0.5));
    let name = program.file_name().unwrap().display();
    println!(
        "light client, {name}: median {median:.1} ms, {:.1} times that alone, p99 {:.0} ms, {} failed",
        median / alone,
        quantile_ms(&light.latencies_us, 0.99),
        light.tally.failed.get()
    );
    println!(
        "heavy clients, {name}: {:.0}/s, {:.2} of their rate alone, {} failed",
        heavy.tally.rate(),
        heavy.tally.rate() / heavy_alone.tally.rate(),
        heavy.tally.failed.get()
    );
}
