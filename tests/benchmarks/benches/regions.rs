//! Measures three `kvd dev` clusters, each with nine nodes in three regions, that differ only in
//! the delay between their regions. Latency rounds alternate between the clusters. Then one region
//! of every cluster is cut off under load, and the clusters are reconnected one at a time.
//!
//! `cargo build --release --workspace && cargo bench -p benchmarks --bench regions`
//!
//! `KVD_BENCH_CUT_SECONDS` is the duration of the cut, and defaults to 300.
#![allow(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

pub mod measure;

use bytes::Bytes;
use futures_util::future::join_all;
use proto::client::Client;
use proto::v1::{
    Consistency, GetClusterRequest, GetManyRequest, GetRequest, PutRequest, RegionLink, get_outcome,
};
use std::time::Duration;
use tests::WAIT_TIMEOUT;
use tests::dev::{REGIONS, RegionCluster};
use tests::process::run_ok;
use tokio::time::{Instant, sleep, sleep_until};

/// The round-trip time and the maximum jitter of each cluster.
const DELAYS: [(&str, &str); 3] = [("0ms", "0ms"), ("150ms", "0ms"), ("300ms", "30ms")];

const ROUNDS: u64 = 5;
const VALUE_BYTES: usize = 4096;

/// A cluster and a client for each of its nodes, by region.
struct Subject {
    cluster: RegionCluster,
    clients: Vec<Vec<Client>>,
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    println!("{}", measure::describe_machine());
    let mut subjects = Vec::new();
    for delays in DELAYS {
        subjects.push(Subject::start(delays).await);
    }
    let mut latencies = DELAYS.map(|_| [(); 4].map(|()| Vec::new()));
    for round in 0..ROUNDS {
        for (subject, [puts, gets, each, visible]) in subjects.iter().zip(&mut latencies) {
            let key = |kind: &str, number: u64| Bytes::from(format!("{kind}-{round}-{number}"));
            puts.extend(
                run_at_rate(100, 500, |it| {
                    subject.time_put(it, key("local", it), Consistency::Local)
                })
                .await,
            );
            gets.extend(run_at_rate(100, 500, |it| subject.time_get(it, key("local", it))).await);
            each.extend(
                run_at_rate(20, 40, |it| subject.time_put(it, key("each", it), Consistency::Each))
                    .await,
            );
            visible.extend(
                run_at_rate(10, 40, |it| subject.time_visibility(it, key("visible", it))).await,
            );
        }
    }
    println!(
        "round trip  p50/p99 in ms: local put, local get, each put, visible in another region"
    );
    for ((delay, _), all) in DELAYS.iter().zip(latencies) {
        let columns = all.map(|mut us| {
            us.sort_unstable();
            format!(
                "{:>8.1}/{:<6.1}",
                measure::quantile_ms(&us, 0.5),
                measure::quantile_ms(&us, 0.99)
            )
        });
        println!("{delay:>10}  {}", columns.concat());
    }
    println!(
        "payload bytes per value byte and remote region: {:.2}",
        subjects[1].measure_wan_bytes().await
    );

    let seconds = measure::number_from_env("KVD_BENCH_CUT_SECONDS", 300);
    let results = join_all(subjects.iter().map(|subject| subject.write_during_cut(seconds))).await;
    println!(
        "round trip  local puts  failed  failed linearizable  hints  seconds to drain  hints/s  lost"
    );
    for ((subject, (keys, failed, failed_locks)), (delay, _)) in
        subjects.iter().zip(results).zip(DELAYS)
    {
        let (hints, seconds) = subject.reconnect().await;
        let (puts, rate, lost) =
            (keys.len(), hints as f64 / seconds, subject.count_missing(&keys).await);
        println!(
            "{delay:>10}  {puts:>10}  {failed:>6}  {failed_locks:>19}  {hints:>5}  {seconds:>16.1}  {rate:>7.0}  {lost:>4}"
        );
    }
}

/// Starts `count` requests at a fixed rate per second, without waiting for earlier responses.
async fn run_at_rate<F: Future>(
    rate: u32,
    count: u64,
    request: impl Fn(u64) -> F,
) -> Vec<F::Output> {
    let (began, request) = (Instant::now(), &request);
    let run = |number: u64| async move {
        sleep_until(began + Duration::from_secs(number) / rate).await;
        request(number).await
    };
    join_all((0..count).map(run)).await
}

impl Subject {
    async fn start((delay, jitter): (&str, &str)) -> Self {
        let cluster = RegionCluster::start(&["--region-delay", delay, "--region-jitter", jitter]);
        let locks = [
            "keyspaces",
            "create",
            "locks",
            "--mode",
            "linearizable",
            "--regions",
            "eu=2,us=2,ap=1",
        ];
        run_ok(cluster.kvctl("eu", &locks));
        run_ok(cluster.kvctl("eu", &["check", "--require", "no-ops", "--wait"]));
        let mut clients = Vec::new();
        for region in REGIONS {
            let connect =
                |address| async { Client::connect(&[address], WAIT_TIMEOUT).await.unwrap() };
            clients.push(join_all(cluster.addresses(region).into_iter().map(connect)).await);
        }
        Self { cluster, clients }
    }

    fn client(&self, region: usize, number: u64) -> &Client {
        &self.clients[region][number as usize % 3]
    }

    async fn time_put(&self, number: u64, key: Bytes, consistency: Consistency) -> u64 {
        let value = tests::random_bytes(VALUE_BYTES).into();
        let put = PutRequest { key, value, consistency: consistency.into(), ..Default::default() };
        let began = Instant::now();
        self.client(0, number).kv().put(put).await.unwrap();
        began.elapsed().as_micros() as u64
    }

    async fn time_get(&self, number: u64, key: Bytes) -> u64 {
        let began = Instant::now();
        assert!(self.has_key(0, number, key).await);
        began.elapsed().as_micros() as u64
    }

    async fn has_key(&self, region: usize, number: u64, key: Bytes) -> bool {
        let reply =
            self.client(region, number).kv().get(GetRequest { key, ..Default::default() }).await;
        !reply.unwrap().into_inner().siblings.is_empty()
    }

    /// Returns the time from sending a local put until a local get in another region returns it.
    async fn time_visibility(&self, number: u64, key: Bytes) -> u64 {
        let began = Instant::now();
        self.time_put(number, key.clone(), Consistency::Local).await;
        while !self.has_key(1, number, key.clone()).await {
            sleep(Duration::from_millis(5)).await;
        }
        began.elapsed().as_micros() as u64
    }

    /// Returns the links that start in `region`, as reported by that region.
    async fn links_from(&self, region: usize) -> Vec<RegionLink> {
        let request = GetClusterRequest { ask: true, events_since: u64::MAX };
        let view = self.client(region, 0).admin().get_cluster(request).await.unwrap().into_inner();
        view.regions.into_iter().find(|it| it.name == REGIONS[region]).unwrap().links
    }

    async fn sum_over_links(&self, value: fn(&RegionLink) -> u64) -> u64 {
        join_all((0..3).map(|region| self.links_from(region)))
            .await
            .iter()
            .flatten()
            .map(value)
            .sum()
    }

    async fn measure_wan_bytes(&self) -> f64 {
        let (before, puts) = (self.sum_over_links(|it| it.sent_bytes).await, 1000);
        run_at_rate(100, puts, |it| {
            self.time_put(it, format!("wan-{it}").into(), Consistency::Local)
        })
        .await;
        let sent = self.sum_over_links(|it| it.sent_bytes).await - before;
        sent as f64 / (2 * puts * VALUE_BYTES as u64) as f64
    }

    /// Cuts off the last region, and writes on both sides. Returns the acknowledged keys, and the
    /// numbers of failed local requests and of failed linearizable puts.
    async fn write_during_cut(&self, seconds: u64) -> (Vec<Bytes>, usize, usize) {
        self.cluster.cut_off(&["ap"]);
        let local = run_at_rate(60, 60 * seconds, |number| async move {
            let (key, region) = (Bytes::from(format!("cut-{number}")), (number / 3 % 3) as usize);
            let put =
                PutRequest { key: key.clone(), value: vec![7; 100].into(), ..Default::default() };
            self.client(region, number).kv().put(put).await.ok()?;
            self.has_key(region, number + 1, key.clone()).await.then_some(key)
        });
        let locks = run_at_rate(2, 2 * seconds, |number| async move {
            let put = PutRequest {
                keyspace: "locks".into(),
                key: number.to_string().into(),
                ..Default::default()
            };
            self.client(0, number).kv().put(put).await.is_err()
        });
        let (local, locks) = tokio::join!(local, locks);
        let failed = local.iter().filter(|key| key.is_none()).count();
        (local.into_iter().flatten().collect(), failed, locks.into_iter().filter(|it| *it).count())
    }

    /// Ends the cut. Returns the number of hints, and the seconds from the start of their delivery
    /// until its end.
    async fn reconnect(&self) -> (u64, f64) {
        let hints = self.sum_over_links(|it| it.hint_keys).await;
        self.cluster.cut_off(&[]);
        let mut began = Instant::now();
        loop {
            let polled = Instant::now();
            match self.sum_over_links(|it| it.hint_keys).await {
                0 => return (hints, began.elapsed().as_secs_f64()),
                left if left >= hints => began = polled,
                _ => {}
            }
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// Returns the number of local gets, in all regions together, that do not find their key.
    async fn count_missing(&self, keys: &[Bytes]) -> usize {
        let mut found = 0;
        for (region, keys) in
            (0..3).flat_map(|region| keys.chunks(200).map(move |keys| (region, keys)))
        {
            let request = GetManyRequest { keys: keys.to_vec(), ..Default::default() };
            let outcomes =
                self.client(region, 0).kv().get_many(request).await.unwrap().into_inner().outcomes;
            let has_value = |it: &get_outcome::Outcome| matches!(it, get_outcome::Outcome::Found(it) if !it.siblings.is_empty());
            found += outcomes
                .iter()
                .filter_map(|it| it.outcome.as_ref())
                .filter(|it| has_value(it))
                .count();
        }
        3 * keys.len() - found
    }
}
