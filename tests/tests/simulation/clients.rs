//! Background clients for the scripted scenarios.

use super::{Simulation, make_keyspace};
use bytes::Bytes;
use proto::client::Client;
use proto::v1::{Conflicts, GetRequest, Keyspace, Mode, Outcome, PutRequest};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tests::check::linearizability::{Observation, Step, check_linearizable};
use tests::load::{Load, LoadOptions};
use tests::rng::Rng;
use tokio::time::{Instant, sleep};

/// The time after which the register clients move to a new key. Short histories keep the
/// linearizability check fast.
const REGISTER_PERIOD_MS: u64 = 4000;

/// Creates a strict keyspace and a last-write-wins keyspace, and starts a recorded load on each of
/// them and on the default keyspace.
pub(super) fn start_loads(simulation: &Simulation, seed: u64, per_second: u32) -> Vec<Load> {
    simulation.create_keyspace(0, make_keyspace("strict", Mode::Strict));
    let conflicts = Conflicts::Newest.into();
    simulation.create_keyspace(0, Keyspace { conflicts, ..make_keyspace("newest", Mode::Strict) });
    let start = |(offset, keyspace): (u64, &str)| {
        let options = LoadOptions {
            seed: seed.wrapping_add(offset),
            keyspace: keyspace.into(),
            strict: keyspace != "default",
            last_write_wins: keyspace == "newest",
            sessions: 4,
            per_second: Some(per_second),
            in_batches: true,
            // A retry in an LWW keyspace is a second write, which the checker does not model.
            tries: if keyspace == "newest" { 1 } else { 2 },
            ..LoadOptions::default()
        };
        Load::start_on(simulation.names_and_addresses(), options)
    };
    (0..).zip(["default", "strict", "newest"]).map(start).collect()
}

pub(super) fn check_registers(steps: &[(u64, Step)]) {
    let writes = steps.iter().filter(|(_, it)| it.completed_at.is_some() && it.written.is_some());
    assert!(writes.count() >= 100, "too few register writes succeeded");
    for key in 0..=steps.iter().map(|(key, _)| *key).max().unwrap() {
        let of_key: Vec<Step> =
            steps.iter().filter(|it| it.0 == key).map(|it| it.1.clone()).collect();
        if let Err(stuck) = check_linearizable(&of_key) {
            panic!("register {key} is not linearizable at {stuck:#?}\nhistory: {of_key:?}");
        }
    }
}

/// A client that sends each request to a random node and never retries.
pub(super) struct FaultClient {
    pub(super) addresses: Vec<String>,
    pub(super) rng: Rng,
    pub(super) stop: Arc<AtomicBool>,
}

impl FaultClient {
    /// Pauses, and then connects to a running node. Returns `None` when the run is over.
    async fn connect(&mut self) -> Option<Client> {
        while !self.stop.load(Ordering::Relaxed) {
            sleep(Duration::from_millis(100)).await;
            let address =
                std::slice::from_ref(&self.addresses[self.rng.below(self.addresses.len())]);
            if let Ok(client) = Client::connect(address, Duration::from_secs(1)).await {
                return Some(client);
            }
        }
        None
    }

    /// Reads and writes linearizable keys, and returns each operation with its key.
    pub(super) async fn run_register_workload(mut self, began: Instant) -> Vec<(u64, Step)> {
        let (mut steps, now) = (Vec::new(), || began.elapsed().as_millis() as u64);
        while let Some(client) = self.connect().await {
            let (invoked_at, number) = (now(), now() / REGISTER_PERIOD_MS);
            let (keyspace, key) = ("registers".to_owned(), Bytes::from(number.to_string()));
            let (observed, written, has_completed) = if self.rng.percent_chance(50) {
                let get = GetRequest { keyspace, key, ..Default::default() };
                let Ok(reply) = client.kv().get(get).await else { continue };
                let value = reply.into_inner().siblings.pop();
                let value = value.map(|it| u64::from_be_bytes(it.value[..].try_into().unwrap()));
                (Observation::Exactly(value), None, true)
            } else {
                let id = self.rng.next_u64();
                let value = id.to_be_bytes().to_vec().into();
                let result = client
                    .kv()
                    .put(PutRequest { keyspace, key, value, ..Default::default() })
                    .await;
                let failure = result.as_ref().err().and_then(proto::error::detail);
                if failure.is_some_and(|it| it.outcome() == Outcome::NotApplied) {
                    continue;
                }
                (Observation::Any, Some(Some(id)), result.is_ok())
            };
            let completed_at = has_completed.then(now);
            steps.push((number, Step { invoked_at, completed_at, observed, written }));
        }
        steps
    }
}
