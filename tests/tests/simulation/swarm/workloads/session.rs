//! Clients that use the Rust library, with its routing, failover and retries.

use crate::simulation::address_of;
use crate::simulation::swarm::plan::{ADMIN_NODE, Workload};
use crate::simulation::swarm::report::{self, Milestone, now_ms};
use crate::simulation::swarm::world::World;
use kvd_client::{Client, Consistency, Entry, Error, ErrorCode, Keyspace, Outcome};
use std::fmt::{Debug, Display};
use std::time::Duration;
use tests::process::to_string_lossy;
use tests::rng::Rng;

/// Creates the sessions of one workload.
pub(super) struct Clients<'a> {
    pub world: &'a World,
    pub workload: &'a Workload,
    pub rng: Rng,
}

/// A client that sends one request at a time.
pub(super) struct Session<'a> {
    pub id: u32,
    pub world: &'a World,
    pub workload: &'a Workload,
    pub keyspace: Keyspace,
    pub rng: Rng,
    last_key: u64,
    /// The clients that the session alternates between, like a user behind a load balancer.
    alternatives: Vec<Keyspace>,
}

/// The reported outcome of a request that did not succeed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Failure {
    NotApplied,
    Unknown,
    /// The request had no effect because of the key's state.
    ConditionFailed,
}

impl<'a> Clients<'a> {
    /// Connects `count` sessions. Some route requests to replicas, and the others rely on forwarding.
    pub(super) async fn connect(&mut self, count: u32) -> Vec<Session<'a>> {
        let mut sessions = Vec::new();
        for id in 0..count {
            let members = self.world.plan.cluster.members;
            let first = self.rng.below(members);
            let mut client = Client::builder(
                (0..members).map(|it| address_of((first + it) % members).to_string()),
            );
            // A session keeps generating load when its region is lost.
            client = client.allow_region_failover();
            if self.rng.percent_chance(40) {
                client = client.without_discovery();
            }
            sessions.push(self.create_session(id, &client.connect().await.unwrap()));
        }
        let keyspaces = Vec::from_iter(sessions.iter().map(|it| it.keyspace.clone()));
        sessions.iter_mut().for_each(|it| it.alternatives.clone_from(&keyspaces));
        sessions
    }

    /// Connects a session that uses only one node.
    pub(super) async fn connect_to(&mut self, node: usize, id: u32) -> Session<'a> {
        let client = Client::builder([address_of(node).to_string()]).without_discovery();
        self.create_session(id, &client.connect().await.unwrap())
    }

    /// Waits until the cluster has healed, and returns a client for the final checks.
    pub(super) async fn wait_until_healed(&self) -> Auditor {
        self.world.wait_until_healed().await;
        let client = Client::connect([address_of(ADMIN_NODE).to_string()]).await.unwrap();
        let keyspace = client.keyspace(&self.workload.keyspace.name);
        Auditor(if self.workload.is_regional() {
            keyspace.with_consistency(Consistency::Each)
        } else {
            keyspace
        })
    }

    fn create_session(&mut self, id: u32, client: &Client) -> Session<'a> {
        let Self { world, workload, .. } = *self;
        let keyspace =
            client.keyspace(&workload.keyspace.name).with_consistency(workload.consistency);
        let keyspace = keyspace.with_timeout(Duration::from_millis(workload.timeout_ms));
        Session {
            id,
            world,
            workload,
            keyspace,
            rng: self.rng.fork(),
            last_key: 0,
            alternatives: Vec::new(),
        }
    }
}

impl Session<'_> {
    /// Pauses, and returns whether the session should send another request.
    pub(super) async fn proceed(&mut self) -> bool {
        // A request often follows its predecessor immediately, while late attempts are in flight.
        let pause_ms = self.rng.pick(&[1, 4 * self.workload.pause_ms as usize]);
        self.world.pause(self.rng.below(pause_ms) as u64).await;
        self.switch_client();
        self.world.is_running()
    }

    pub(super) fn switch_client(&mut self) {
        if !self.alternatives.is_empty() {
            self.keyspace = self.rng.pick(&self.alternatives);
        }
    }

    /// Returns one of a few key numbers. The choice moves on over time, so that later writes do not
    /// hide the damage to a key.
    pub(super) fn choose_key(&mut self) -> u64 {
        if self.rng.percent_chance(40) {
            self.last_key = now_ms() / (8 * self.workload.pause_ms) + self.rng.below(3) as u64;
        }
        self.last_key
    }

    pub(super) fn log(&self, request: impl Display, result: impl Debug) {
        report::log(format_args!(
            "{} client {}: {request}: {result:?}",
            self.workload.keyspace.name, self.id
        ));
    }

    /// Logs a result, and checks that a fault can explain its error.
    pub(super) fn classify<T>(
        &self,
        request: impl Display,
        result: Result<T, Error>,
    ) -> Result<T, Failure> {
        self.log(&request, result.as_ref().map(drop).map_err(|it| (it.outcome(), it.to_string())));
        result.map_err(|error| match (error.outcome(), error.code()) {
            (Outcome::Unknown, _) => {
                Milestone::UnknownOutcome.reach();
                Failure::Unknown
            }
            (_, Some(ErrorCode::ConditionFailed | ErrorCode::KeyUnknown)) => {
                Failure::ConditionFailed
            }
            (_, Some(ErrorCode::KeyspaceFull)) => {
                Milestone::KeyspaceFull.reach();
                Failure::NotApplied
            }
            _ if error.retry_after().is_some() => {
                Milestone::Throttled.reach();
                Failure::NotApplied
            }
            _ if error.is_transient() => Failure::NotApplied,
            _ => {
                let keyspace = &self.workload.keyspace.name;
                report::fail(
                    "request validity",
                    format!("{keyspace} {request}: {:?}: {error}", error.code()),
                )
            }
        })
    }

    pub(super) async fn get(&self, key: &str) -> Result<Entry, Failure> {
        let result = self.keyspace.get(key).await;
        let values = result.as_ref().map(value_names).unwrap_or_default();
        self.classify(format_args!("get {key} {values:?}"), result)
    }
}

/// The client of a healed cluster, whose requests must succeed.
pub(super) struct Auditor(pub Keyspace);

impl Auditor {
    pub(super) async fn get(&self, key: &str) -> Entry {
        self.0
            .get(key)
            .await
            .unwrap_or_else(|error| report::fail("final read", format!("{key}: {error}")))
    }

    pub(super) async fn get_many(&self, keys: Vec<String>) -> Vec<Entry> {
        let results = self.0.get_many(keys).await.into_iter();
        results
            .map(|entry| entry.unwrap_or_else(|error| report::fail("final read", error)))
            .collect()
    }

    /// Returns the final state of a key, and checks that the key is still writable.
    pub(super) async fn audit(&self, key: &str) -> Entry {
        let entry = self.get(key).await;
        if let Err(error) = self.0.with_w(3).put(key, "final").await {
            report::fail("final write", format!("{key}: {error}"));
        }
        let values = value_names(&self.get(key).await);
        if values != ["final"] {
            report::fail("final write", format!("{key} is {values:?} after it was replaced"));
        }
        entry
    }
}

/// Returns the values of an entry without their padding.
pub(super) fn value_names(entry: &Entry) -> Vec<String> {
    entry.siblings.iter().map(|it| to_string_lossy(it.value.trim_ascii_end())).collect()
}
