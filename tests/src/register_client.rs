//! A client that sends random operations to a linearizable keyspace and records them for
//! [`crate::check::linearizability`].

use crate::check::linearizability::{Found, Step};
use crate::process::text;
use crate::rng::Rng;
use bytes::Bytes;
use proto::client::Client;
use proto::dial::Dial;
use proto::v1::{DeleteRequest, ErrorCode, GetRequest, OnlyIf, Outcome, PutRequest};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Sends random operations through random nodes, without retries, and returns them by key index.
///
/// # Panics
/// If a read returns a value that these clients cannot have written.
pub async fn run_client(
    (who, keys): (u64, usize),
    (dial, nodes): (Dial, Vec<String>),
    mut rng: Rng,
    began: Instant,
    (is_over, done): (&AtomicBool, &AtomicU64),
) -> Vec<(usize, Step)> {
    let mut clients: Vec<Option<Client>> = nodes.iter().map(|_| None).collect();
    let (mut steps, mut number) = (Vec::new(), who << 32);
    // The last value read from each key, and its context.
    let mut seen: Vec<Option<(u64, Bytes)>> = vec![None; keys];
    while !is_over.load(Ordering::Relaxed) {
        tokio::time::sleep(Duration::from_millis(2)).await;
        let (at, key) = (rng.below(nodes.len()), rng.below(keys));
        if clients[at].is_none() {
            let node = [nodes[at].clone()];
            clients[at] = Client::connect_by(&dial, &node, Duration::from_millis(300)).await.ok();
        }
        let Some(mut kv) = clients[at].as_ref().map(Client::kv) else { continue };
        number += 1;
        done.fetch_add(1, Ordering::Relaxed);
        let (keyspace, name, timeout_ms) = ("locks".to_owned(), format!("any-{key}"), 1000);
        let asked = began.elapsed().as_nanos() as u64;
        let what = rng.below(8);
        if what < 4 {
            let key_of_it = name.into();
            let get = GetRequest { keyspace, key: key_of_it, timeout_ms, ..GetRequest::default() };
            let Ok(reply) = kv.get(get).await else {
                clients[at] = None;
                continue;
            };
            let (answered, reply) = (Some(began.elapsed().as_nanos() as u64), reply.into_inner());
            let state = reply.siblings.first().map(|it| text(&it.value).parse().expect("the value is a number"));
            seen[key] = state.map(|state| (state, reply.context));
            steps.push((key, Step { asked, answered, found: Found::This(state), left: None }));
            continue;
        }
        // Choose the precondition and the state that it requires.
        let (only_if, context, wanted) = match (what, &seen[key]) {
            (5, _) => (OnlyIf::Absent, Bytes::new(), Some(None)),
            (6, Some((value, context))) => (OnlyIf::Unchanged, context.clone(), Some(Some(*value))),
            _ => (OnlyIf::Unspecified, Bytes::new(), None),
        };
        let (key_of_it, only_if) = (name.into(), only_if.into());
        let (outcome, left) = if what == 7 {
            let delete =
                DeleteRequest { keyspace, key: key_of_it, timeout_ms, ..Default::default() };
            (kv.delete(delete).await, None)
        } else {
            let value = number.to_string().into();
            let put = PutRequest {
                keyspace,
                key: key_of_it,
                value,
                context,
                only_if,
                timeout_ms,
                ..PutRequest::default()
            };
            (kv.put(put).await, Some(number))
        };
        let found = wanted.map_or(Found::Whatever, Found::This);
        let answered = Some(began.elapsed().as_nanos() as u64);
        let step = match outcome {
            Ok(_) => Step { asked, answered, found, left: Some(left) },
            Err(status) => {
                let detail = proto::error::detail(&status);
                match detail.map(|detail| (detail.code(), detail.outcome())) {
                    Some((ErrorCode::ConditionFailed, _)) => {
                        let found = Found::Not(wanted.expect("only a conditional write can fail its condition"));
                        Step { asked, answered, found, left: None }
                    }
                    Some((_, Outcome::NotApplied)) => continue,
                    _ => {
                        clients[at] = None;
                        Step { asked, answered: None, found, left: Some(left) }
                    }
                }
            }
        };
        steps.push((key, step));
    }
    steps
}
