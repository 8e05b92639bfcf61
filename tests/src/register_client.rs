//! A client that sends random operations to a linearizable keyspace and records them for
//! [`crate::check::linearizability`].

use crate::check::linearizability::{Observation, Step};
use crate::process::to_string_lossy;
use crate::rng::Rng;
use bytes::Bytes;
use proto::client::Client;
use proto::dial::Dial;
use proto::v1::{DeleteRequest, ErrorCode, GetRequest, OnlyIf, Outcome, PutRequest};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// The settings and progress that all clients of one run share.
pub struct RegisterLoad {
    /// The connection settings.
    pub dial: Dial,
    /// The node addresses.
    pub nodes: Vec<String>,
    /// The number of distinct keys.
    pub keys: usize,
    /// The origin of the recorded timestamps.
    pub started_at: Instant,
    /// Whether the clients should stop after their current operation.
    pub should_stop: AtomicBool,
    /// The number of operations sent so far.
    pub sent: AtomicU64,
}

/// Sends random operations to randomly chosen nodes, without retries. Returns the recorded
/// operations, each paired with the index of its key.
///
/// # Panics
///
/// Panics if a read returns a value that no test client could have written.
pub async fn run_client(load: &RegisterLoad, client_id: u64, mut rng: Rng) -> Vec<(usize, Step)> {
    let RegisterLoad { dial, nodes, started_at, .. } = load;
    let mut clients: Vec<Option<Client>> = nodes.iter().map(|_| None).collect();
    let (mut steps, mut number) = (Vec::new(), client_id << 32);
    // The last value read from each key, and its context.
    let mut seen: Vec<Option<(u64, Bytes)>> = vec![None; load.keys];
    while !load.should_stop.load(Ordering::Relaxed) {
        tokio::time::sleep(Duration::from_millis(2)).await;
        let (at, key) = (rng.below(nodes.len()), rng.below(load.keys));
        if clients[at].is_none() {
            let node = [nodes[at].clone()];
            clients[at] = Client::connect_by(dial, &node, Duration::from_millis(300)).await.ok();
        }
        let Some(mut kv) = clients[at].as_ref().map(Client::kv) else { continue };
        number += 1;
        load.sent.fetch_add(1, Ordering::Relaxed);
        let (keyspace, name, timeout_ms) = ("locks".to_owned(), format!("any-{key}"), 1000);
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
