//! Increments. Each one adds a different power of four, so the base-4 digits of a sum show how often
//! each increment was applied.

use super::redis::RedisClient;
use super::session::{Clients, Failure, Session, value_names};
use crate::simulation::swarm::report;
use futures_util::future::join_all;
use parking_lot::Mutex;
use proto::collection::Collection;
use proto::value_type::ValueType;

const INCREMENTS_PER_KEY: usize = 30;

type Outcome = Result<(), Failure>;

pub(super) async fn run(mut clients: Clients<'_>) {
    let outcomes = Mutex::default();
    let is_contended = clients.world.plan.has_busy_keys && clients.workload.is_linearizable();
    let sessions = clients.connect(if is_contended { 14 } else { 3 }).await;
    let (hash_outcomes, mut hash_sessions) = (Mutex::default(), Vec::new());
    for _ in 0..if clients.workload.database.is_some() { 2 } else { 0 } {
        hash_sessions.extend(clients.connect(1).await);
    }
    let strings = sessions.into_iter().map(|it| run_session(it, ValueType::String, &outcomes));
    join_all(strings.chain(
        hash_sessions.into_iter().map(|it| run_session(it, ValueType::Hash, &hash_outcomes)),
    ))
    .await;
    let auditor = clients.wait_until_healed().await;
    for (number, outcomes) in hash_outcomes.into_inner().chunks(INCREMENTS_PER_KEY).enumerate() {
        let key = format!("hash{number}/");
        let sum = auditor.audit(&key).await.siblings.first().map_or(0, |it| {
            assert_eq!(it.stored_type(), ValueType::Hash);
            let hash = Collection::decode(ValueType::Hash, &it.value).unwrap();
            str::from_utf8(&hash.elements()[&b"sum"[..]]).unwrap().parse().unwrap()
        });
        check_sum(&format!("{} {key}", clients.workload.keyspace.name), sum, outcomes);
    }
    let outcomes = outcomes.into_inner();
    for (number, outcomes) in outcomes.chunks(INCREMENTS_PER_KEY).enumerate() {
        let key = format!("c{number}/");
        let sum = value_names(&auditor.audit(&key).await)
            .iter()
            .map(|it| it.parse::<i64>().unwrap())
            .sum();
        check_sum(&format!("{} {key}", clients.workload.keyspace.name), sum, outcomes);
    }
}

async fn run_session(
    mut session: Session<'_>,
    value_type: ValueType,
    outcomes: &Mutex<Vec<Outcome>>,
) {
    let mut redis = RedisClient::for_session(&session);
    while session.proceed().await {
        let index = outcomes.lock().len();
        let (key, digit) = (
            format!(
                "{}{}/",
                value_type.collection_name().unwrap_or("c"),
                index / INCREMENTS_PER_KEY
            ),
            index % INCREMENTS_PER_KEY,
        );
        let mut earlier = outcomes.lock()[index - digit..].to_vec();
        outcomes.lock().push(Err(Failure::Unknown));
        let amount = 1_i64 << (2 * digit);
        let result = if let Some(redis) = &mut redis {
            let amount = amount.to_string();
            let command = if value_type == ValueType::Hash {
                &["HINCRBY", &key, "sum", &amount][..]
            } else {
                &["INCRBY", &key, &amount]
            };
            let reply = redis.call(&mut session, command).await;
            reply.map(|sum| sum.unwrap().parse().unwrap())
        } else {
            let result = session.keyspace.incr(&key, amount).await;
            session.classify(format_args!("increment {digit} of {key}"), result)
        };
        outcomes.lock()[index] = result.map(drop);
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
