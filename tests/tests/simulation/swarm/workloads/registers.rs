//! Reads and conditional writes in a linearizable keyspace, checked for linearizability.

use super::redis::{FIRST_EXTRA_SESSION, RedisClient};
use super::scripts;
use super::session::{Clients, Failure, Session, value_names};
use crate::simulation::swarm::report::{self, now_ms};
use futures_util::future::{join, join_all};
use kvd_client::{Entry, Write};
use std::collections::BTreeMap;
use tests::check::linearizability::{Observation, State, Step, check_linearizable};

const SWAP_SCRIPT: &str =
    "local old = redis.call('GET', KEYS[1]); redis.call('SET', KEYS[1], ARGV[1]); return old";

/// What a request observed and wrote, or would have if its outcome is unknown.
struct Attempt {
    observed: Observation,
    written: Option<State>,
    result: Result<(), Failure>,
}

pub(super) async fn run(mut clients: Clients<'_>) {
    let mut histories = BTreeMap::<String, Vec<Step>>::new();
    let sessions = join_all(clients.connect(4).await.into_iter().map(run_session));
    let claimants = clients.connect(3).await.into_iter().map(|mut session| {
        session.id += FIRST_EXTRA_SESSION;
        scripts::run_session(session)
    });
    let (steps, claims) = join(sessions, join_all(claimants)).await;
    for (key, step) in steps.concat() {
        histories.entry(key).or_default().push(step);
    }
    let (auditor, keyspace) = (&clients.wait_until_healed().await, &clients.workload.keyspace.name);
    scripts::check(auditor, claims.concat()).await;
    join_all(histories.into_iter().map(|(key, mut steps)| async move {
        let observed = Observation::Exactly(state_of(&auditor.audit(&key).await));
        steps.push(Step {
            invoked_at: now_ms(),
            completed_at: Some(now_ms()),
            observed,
            written: None,
        });
        if let Err(stuck) = check_linearizable(&steps) {
            report::fail(
                "linearizability",
                format!("{keyspace} {key} has no valid order at {stuck:?}"),
            );
        }
    }))
    .await;
}

async fn run_session(mut session: Session<'_>) -> Vec<(String, Step)> {
    let mut redis = RedisClient::for_session(&session);
    let (mut steps, mut last_reads) = (Vec::new(), BTreeMap::new());
    while session.proceed().await {
        let (key, invoked_at) = (format!("r{}/", session.choose_key()), now_ms());
        let value = invoked_at * 10 + u64::from(session.id);
        let Attempt { observed, written, result } = match &mut redis {
            Some(redis) => send_command(&mut session, redis, &key, value).await,
            None => {
                send_request(&mut session, last_reads.entry(key.clone()).or_default(), &key, value)
                    .await
            }
        };
        let step = Step { invoked_at, completed_at: Some(now_ms()), observed, written };
        let step = match (result, observed) {
            (Ok(()), _) => step,
            (Err(Failure::Unknown), _) => Step { completed_at: None, ..step },
            (Err(Failure::ConditionFailed), Observation::Exactly(state)) => {
                Step { observed: Observation::Not(state), written: None, ..step }
            }
            (Err(_), _) => continue,
        };
        steps.push((key, step));
    }
    steps
}

async fn send_request(
    session: &mut Session<'_>,
    last_read: &mut Option<Entry>,
    key: &str,
    value: u64,
) -> Attempt {
    let put = Write::put(key, value.to_string());
    let (write, observed, written) = match (session.rng.below(7), &last_read) {
        (0..3, _) => {
            let result = session.get(key).await;
            *last_read = result.clone().ok();
            let observed = Observation::Exactly(last_read.as_ref().and_then(state_of));
            return Attempt { observed, written: None, result: result.map(drop) };
        }
        (3, _) => (Write::delete(key), Observation::Any, None),
        (4, _) => (put.if_absent(), Observation::Exactly(None), Some(value)),
        (5, Some(entry)) if entry.exists() => (
            put.if_unchanged(entry.context.clone()),
            Observation::Exactly(state_of(entry)),
            Some(value),
        ),
        _ => (put, Observation::Any, Some(value)),
    };
    let result = if session.rng.percent_chance(20) {
        session.keyspace.write_many([write]).await.remove(0)
    } else {
        session.keyspace.write(write).await
    };
    let result = session.classify(format_args!("write {key} {written:?} if {observed:?}"), result);
    Attempt { observed, written: Some(written), result: result.map(drop) }
}

async fn send_command(
    session: &mut Session<'_>,
    redis: &mut RedisClient,
    key: &str,
    value: u64,
) -> Attempt {
    let text = value.to_string();
    // All of these commands except `SET NX` return the previous value.
    let (command, written) = match session.rng.below(6) {
        0 => (vec!["GET", key], None),
        1 => (vec!["GETDEL", key], Some(None)),
        2 => (vec!["GETSET", key, &text], Some(Some(value))),
        3 => (vec!["EVAL", SWAP_SCRIPT, "1", key, &text], Some(Some(value))),
        // A declared second key makes the script commit conditionally.
        4 => (vec!["EVAL", SWAP_SCRIPT, "2", key, "unused", &text], Some(Some(value))),
        _ => {
            let reply = redis.call(session, &["SET", key, &text, "NX"]).await;
            let result = reply.and_then(|it| it.map(drop).ok_or(Failure::ConditionFailed));
            return Attempt {
                observed: Observation::Exactly(None),
                written: Some(Some(value)),
                result,
            };
        }
    };
    let previous = redis.call(session, &command).await.map(|it| it.map(|it| it.parse().unwrap()));
    Attempt {
        observed: previous.map_or(Observation::Any, Observation::Exactly),
        written,
        result: previous.map(drop),
    }
}

fn state_of(entry: &Entry) -> State {
    value_names(entry).first().map(|value| value.parse().unwrap())
}
