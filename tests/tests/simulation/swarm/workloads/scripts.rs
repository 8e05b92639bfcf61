//! Redis scripts and transactions that claim one key of a pair if they find both keys absent. Those
//! that write different keys conflict only through their reads, and at most one may succeed for a pair.

use super::redis::RedisClient;
use super::session::{Auditor, Failure, Session, value_names};
use crate::simulation::swarm::report::{self, Milestone, now_ms};
use std::collections::BTreeMap;

/// The second key is undeclared if there is only one in `KEYS`, so no lock prevents the race.
const CLAIM_SCRIPT: &str = "if redis.call('EXISTS', KEYS[1], KEYS[2] or ARGV[2]) > 0 then return 0 end \
    redis.call('SET', KEYS[1], ARGV[1]) return 1";

/// The time for which all sessions compete for one pair.
const PAIR_MS: u64 = 1500;

/// One execution of the script or the transaction.
#[derive(Clone, Debug)]
pub(super) struct Claim {
    pair: u64,
    key: String,
    value: String,
    /// Whether the script wrote its key.
    result: Result<bool, Failure>,
}

pub(super) async fn run_session(mut session: Session<'_>) -> Vec<Claim> {
    let (mut claims, Some(mut redis)) = (Vec::new(), RedisClient::for_session(&session)) else {
        return Vec::new();
    };
    while session.proceed().await {
        session.world.pause(PAIR_MS - now_ms() % PAIR_MS).await;
        let (pair, side) = (now_ms() / PAIR_MS, session.rng.below(2));
        let [key, other] = [side, 1 - side].map(|side| format!("pair{pair}.{side}"));
        let value = format!("{}@{}", session.id, now_ms());
        let command = if session.rng.percent_chance(50) {
            ["EVAL", CLAIM_SCRIPT, "2", &key, &other, &value]
        } else {
            ["EVAL", CLAIM_SCRIPT, "1", &key, &value, &other]
        };
        let result = if session.rng.percent_chance(33) {
            claim_in_transaction(&mut redis, &mut session, [&key, &other], &value).await
        } else {
            redis.call(&mut session, &command).await.map(|reply| reply.as_deref() == Some("1"))
        };
        claims.push(Claim { pair, key, value, result });
    }
    claims
}

async fn claim_in_transaction(
    redis: &mut RedisClient,
    session: &mut Session<'_>,
    [key, other]: [&str; 2],
    value: &str,
) -> Result<bool, Failure> {
    let mut call = async |command: &[&str]| {
        let reply = redis.call(session, command).await;
        reply.map_err(|failure| if command == ["EXEC"] { failure } else { Failure::NotApplied })
    };
    call(&["WATCH", key, other]).await?;
    if call(&["EXISTS", key, other]).await?.as_deref() != Some("0") {
        return call(&["UNWATCH"]).await.map(|_| false);
    }
    call(&["MULTI"]).await?;
    call(&["SET", key, value]).await?;
    Ok(call(&["EXEC"]).await?.is_some())
}

pub(super) async fn check(auditor: &Auditor, claims: Vec<Claim>) {
    let mut winners = BTreeMap::new();
    for claim in claims.iter().filter(|claim| claim.result == Ok(true)) {
        Milestone::MultiKeyScript.reach();
        if let Some(other) = winners.insert(claim.pair, claim) {
            report::fail("scripts", format!("both {claim:?} and {other:?} succeeded"));
        }
    }
    let checks = claims.iter().map(|claim| async move {
        let is_stored = value_names(&auditor.get(&claim.key).await).contains(&claim.value);
        if claim.result != Err(Failure::Unknown) && is_stored != (claim.result == Ok(true)) {
            report::fail("scripts", format!("{claim:?} contradicts the final value of its key"));
        }
    });
    futures_util::future::join_all(checks).await;
}
