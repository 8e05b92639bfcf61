//! A client that sends random operations to a linearizable keyspace and records them for
//! [`crate::check::linearizability`].

use crate::check::linearizability::{Observation, Step, check_linearizable};
use crate::cluster::TestCluster;
use crate::process::to_string_lossy;
use crate::rng::{Rng, choose_test_seed};
use crate::time;
use bytes::Bytes;
use proto::client::Client;
use proto::dial::Dial;
use proto::v1::{DeleteRequest, ErrorCode, GetRequest, OnlyIf, Outcome, PutRequest};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;
use tokio::time::Instant;

/// The settings of a [`RegisterLoad`].
pub struct RegisterOptions {
    /// The linearizable keyspace.
    pub keyspace: &'static str,
    /// The number of concurrent clients.
    pub clients: u64,
    /// The number of distinct keys.
    pub keys: usize,
    /// The pause before each operation.
    pub pause: Duration,
    /// The timeout of a request, in milliseconds, or 0 for the default.
    pub timeout_ms: u32,
}

/// Clients that run in the background, in real or virtual time.
pub struct RegisterLoad {
    shared: Arc<SharedState>,
    clients: Vec<JoinHandle<Vec<(usize, Step)>>>,
    runtime: Arc<Runtime>,
}

struct SharedState {
    options: RegisterOptions,
    dial: Dial,
    nodes: Vec<String>,
    /// The origin of the recorded timestamps.
    started_at: Instant,
    should_stop: AtomicBool,
    sent: AtomicU64,
}

impl RegisterLoad {
    /// Starts the clients.
    pub fn start(cluster: &impl TestCluster, options: RegisterOptions) -> Self {
        let shared = Arc::new(SharedState {
            options,
            dial: cluster.dial(),
            nodes: cluster.active_nodes().into_iter().map(|(_, address)| address).collect(),
            started_at: time::now(),
            should_stop: AtomicBool::new(false),
            sent: AtomicU64::new(0),
        });
        let mut rng = Rng::new(choose_test_seed());
        let runtime = time::runtime();
        let start = |id| runtime.spawn(run_client(Arc::clone(&shared), id, rng.fork()));
        Self { clients: (1..=shared.options.clients).map(start).collect(), shared, runtime }
    }

    /// Returns the counter of the operations that have been sent.
    pub fn sent(&self) -> &AtomicU64 {
        &self.shared.sent
    }

    /// Stops the clients, and returns each operation with the index of its key.
    pub fn stop(self) -> Vec<(usize, Step)> {
        self.shared.should_stop.store(true, Ordering::Relaxed);
        let join = |client| self.runtime.block_on(client);
        self.clients
            .into_iter()
            .map(join)
            .flat_map(|steps| steps.expect("a client panicked"))
            .collect()
    }
}

/// Asserts that the history of every key is linearizable, and that at least `writes_min` writes
/// were acknowledged.
pub fn check_registers(steps: &[(usize, Step)], writes_min: usize) {
    let is_write = |step: &Step| step.completed_at.is_some() && step.written.is_some();
    let writes = steps.iter().filter(|(_, step)| is_write(step)).count();
    assert!(
        writes >= writes_min,
        "only {writes} of {} operations were successful writes",
        steps.len()
    );
    let mut histories = BTreeMap::<usize, Vec<Step>>::new();
    steps.iter().for_each(|(key, step)| histories.entry(*key).or_default().push(step.clone()));
    for (key, history) in histories {
        if let Err(stuck) = check_linearizable(&history) {
            panic!("register {key} is not linearizable at {stuck:#?}\nhistory: {history:?}");
        }
    }
}

/// Sends random operations to randomly chosen nodes, without retries. Returns the recorded
/// operations, each paired with the index of its key.
///
/// # Panics
///
/// Panics if a read returns a value that no test client could have written.
async fn run_client(load: Arc<SharedState>, client_id: u64, mut rng: Rng) -> Vec<(usize, Step)> {
    let SharedState { options, dial, nodes, started_at, .. } = &*load;
    let mut clients: Vec<Option<Client>> = nodes.iter().map(|_| None).collect();
    let (mut steps, mut number) = (Vec::new(), client_id << 32);
    // The last value read from each key, and its context.
    let mut seen: Vec<Option<(u64, Bytes)>> = vec![None; options.keys];
    while !load.should_stop.load(Ordering::Relaxed) {
        tokio::time::sleep(options.pause).await;
        let (at, key) = (rng.below(nodes.len()), rng.below(options.keys));
        if clients[at].is_none() {
            let node = [nodes[at].clone()];
            clients[at] = Client::connect_by(dial, &node, Duration::from_secs(1)).await.ok();
        }
        let Some(mut kv) = clients[at].as_ref().map(Client::kv) else { continue };
        number += 1;
        load.sent.fetch_add(1, Ordering::Relaxed);
        let keyspace = options.keyspace.to_owned();
        let name = format!("any-{key}");
        let timeout_ms = options.timeout_ms;
        let asked = started_at.elapsed().as_nanos() as u64;
        let choice = rng.below(8);
        if choice < 4 {
            let key_bytes = name.into();
            let get = GetRequest { keyspace, key: key_bytes, timeout_ms, ..GetRequest::default() };
            let Ok(reply) = kv.get(get).await else {
                clients[at] = None;
                continue;
            };
            let (answered, reply) =
                (Some(started_at.elapsed().as_nanos() as u64), reply.into_inner());
            let state = reply.siblings.first().map(|it| {
                to_string_lossy(&it.value).parse().expect("the stored value is not a number")
            });
            seen[key] = state.map(|state| (state, reply.context));
            steps.push((
                key,
                Step {
                    invoked_at: asked,
                    completed_at: answered,
                    observed: Observation::Exactly(state),
                    written: None,
                },
            ));
            continue;
        }
        // Choose the precondition and the state that it requires.
        let (only_if, context, required_state) = match (choice, &seen[key]) {
            (5, _) => (OnlyIf::Absent, Bytes::new(), Some(None)),
            (6, Some((value, context))) => (OnlyIf::Unchanged, context.clone(), Some(Some(*value))),
            _ => (OnlyIf::Unspecified, Bytes::new(), None),
        };
        let (key_bytes, only_if) = (name.into(), only_if.into());
        let (outcome, left) = if choice == 7 {
            let delete =
                DeleteRequest { keyspace, key: key_bytes, timeout_ms, ..Default::default() };
            (kv.delete(delete).await, None)
        } else {
            let value = number.to_string().into();
            let put = PutRequest {
                keyspace,
                key: key_bytes,
                value,
                context,
                only_if,
                timeout_ms,
                ..PutRequest::default()
            };
            (kv.put(put).await, Some(number))
        };
        let found = required_state.map_or(Observation::Any, Observation::Exactly);
        let answered = Some(started_at.elapsed().as_nanos() as u64);
        let step = match outcome {
            Ok(_) => Step {
                invoked_at: asked,
                completed_at: answered,
                observed: found,
                written: Some(left),
            },
            Err(status) => {
                let detail = proto::error::detail(&status);
                match detail.map(|detail| (detail.code(), detail.outcome())) {
                    Some((ErrorCode::ConditionFailed, _)) => {
                        let found = Observation::Not(
                            required_state
                                .expect("only a conditional write can fail its condition"),
                        );
                        Step {
                            invoked_at: asked,
                            completed_at: answered,
                            observed: found,
                            written: None,
                        }
                    }
                    Some((_, Outcome::NotApplied)) => continue,
                    _ => {
                        clients[at] = None;
                        Step {
                            invoked_at: asked,
                            completed_at: None,
                            observed: found,
                            written: Some(left),
                        }
                    }
                }
            }
        };
        steps.push((key, step));
    }
    steps
}
