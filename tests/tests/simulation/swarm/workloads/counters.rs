//! Increments. Each one adds a different power of four, so the base-4 digits of a sum show how often
//! each increment was applied.

use super::redis::RedisClient;
use super::session::{Clients, Failure, Session, value_names};
use crate::simulation::swarm::report;
use futures_util::future::join_all;
use std::sync::Mutex;

const INCREMENTS_PER_KEY: usize = 30;

type Outcome = Result<(), Failure>;

pub(super) async fn run(mut clients: Clients<'_>) {
    let outcomes = Mutex::default();
    let is_contended = clients.world.plan.has_busy_keys && clients.workload.is_linearizable();
    let sessions = clients.connect(if is_contended { 14 } else { 3 }).await;
    join_all(sessions.into_iter().map(|it| run_session(it, &outcomes))).await;
    let auditor = clients.wait_until_healed().await;
    let outcomes = outcomes.into_inner().unwrap();
    for (number, outcomes) in outcomes.chunks(INCREMENTS_PER_KEY).enumerate() {
        let key = format!("c{number}/");
        let sum = value_names(&auditor.audit(&key).await)
            .iter()
            .map(|it| it.parse::<i64>().unwrap())
            .sum();
        check_sum(&format!("{} {key}", clients.workload.keyspace.name), sum, outcomes);
    }
}

async fn run_session(mut session: Session<'_>, outcomes: &Mutex<Vec<Outcome>>) {
    let mut redis = RedisClient::for_session(&session);
    while session.proceed().await {
        let index = outcomes.lock().unwrap().len();
        let (key, digit) =
            (format!("c{}/", index / INCREMENTS_PER_KEY), index % INCREMENTS_PER_KEY);
        let mut earlier = outcomes.lock().unwrap()[index - digit..].to_vec();
        outcomes.lock().unwrap().push(Err(Failure::Unknown));
        let amount = 1_i64 << (2 * digit);
        let result = if let Some(redis) = &mut redis {
            let reply = redis.call(&mut session, &["INCRBY", &key, &amount.to_string()]).await;
            reply.map(|sum| sum.unwrap().parse().unwrap())
        } else {
            let result = session.keyspace.incr(&key, amount).await;
            session.classify(format_args!("increment {digit} of {key}"), result)
        };
        outcomes.lock().unwrap()[index] = result.map(drop);
        if let Ok(sum) = result
            && session.workload.has_overlapping_quorums()
        {
            earlier.push(Ok(()));
            check_sum(&format!("{} {key}", session.workload.keyspace.name), sum, &earlier);
        }
    }
}

fn check_sum(counter: &str, sum: i64, outcomes: &[Outcome]) {
    for (digit, outcome) in outcomes.iter().enumerate() {
        let count = (sum >> (2 * digit)) % 4;
        if !matches!((count, outcome), (0, Err(_)) | (1, Ok(()) | Err(Failure::Unknown))) {
            report::fail(
                "counters",
                format!(
                    "{counter} counts increment {digit} {count} times; its outcome was {outcome:?}"
                ),
            );
        }
    }
}
