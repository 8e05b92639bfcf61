//! Writes unique keys while the keyspace is truncated. A truncation must remove exactly the earlier
//! writes.

use super::session::{Clients, Session};
use crate::simulation::swarm::plan::{ADMIN_NODE, Workload};
use crate::simulation::swarm::report::{self, now_ms};
use crate::simulation::swarm::world::{Truncation, World};
use futures_util::future::join_all;
use std::ops::Range;

/// The sessions whose node learns of each truncation first.
const INFORMED_SESSIONS: Range<u32> = 2..5;

/// An acknowledged put.
#[derive(Clone, Debug)]
struct Put {
    key: String,
    session: u32,
    sent_ms: u64,
    acknowledged_ms: u64,
}

struct Read {
    sent_ms: u64,
    exists: bool,
}

pub(super) async fn run(mut clients: Clients<'_>) {
    let mut sessions = clients.connect(INFORMED_SESSIONS.start).await;
    for id in INFORMED_SESSIONS {
        sessions.push(clients.connect_to(ADMIN_NODE, id).await);
    }
    let puts = join_all(sessions.into_iter().map(run_session)).await.concat();
    let auditor = clients.wait_until_healed().await;
    for puts in puts.chunks(32) {
        let sent_ms = now_ms();
        for (put, entry) in
            puts.iter().zip(join_all(puts.iter().map(|put| auditor.get(&put.key))).await)
        {
            check(clients.world, clients.workload, put, Read { sent_ms, exists: entry.exists() });
        }
    }
}

async fn run_session(mut session: Session<'_>) -> Vec<Put> {
    let mut puts = Vec::<Put>::new();
    // With W=1, no other replica can stop a coordinator that has missed a truncation.
    let lowers_w = session.id > INFORMED_SESSIONS.start
        && !session.workload.is_linearizable()
        && !session.world.plan.may_lose_a_copy();
    if lowers_w {
        session.keyspace = session.keyspace.with_w(1);
    }
    while session.proceed().await {
        let sent_ms = now_ms();
        if !puts.is_empty()
            && !lowers_w
            && session.workload.has_overlapping_quorums()
            && session.rng.percent_chance(50)
        {
            let put = session.rng.pick(&puts);
            if let Ok(entry) = session.get(&put.key).await {
                check(
                    session.world,
                    session.workload,
                    &put,
                    Read { sent_ms, exists: entry.exists() },
                );
            }
        } else {
            let key = format!("t{}.{sent_ms}/", session.id);
            let result = session.keyspace.put(&key, "value").await;
            if session.classify(format_args!("put {key}"), result).is_ok() {
                puts.push(Put { key, session: session.id, sent_ms, acknowledged_ms: now_ms() });
            }
        }
    }
    puts
}

fn check(world: &World, workload: &Workload, put: &Put, read: Read) {
    let keyspace = &workload.keyspace.name;
    let truncations = world.state().truncations.get(keyspace).cloned().unwrap_or_default();
    let removes = |it: &Truncation| {
        put.acknowledged_ms < it.requested_at_ms
            && it.completed_at_ms.is_some_and(|at| at < read.sent_ms)
    };
    // A node that has missed a truncation can still reach a sloppy quorum in the old generation.
    let spares = |it: &Truncation| {
        let fenced_at_ms = match put.session {
            id if INFORMED_SESSIONS.contains(&id) => it.applied_at_ms,
            _ => it.completed_at_ms.filter(|_| workload.has_overlapping_quorums()),
        };
        fenced_at_ms.is_some_and(|at| at < put.sent_ms)
    };
    if read.exists && truncations.iter().any(removes) {
        report::fail("truncation", format!("{keyspace} {put:?} survived {truncations:?}"));
    }
    if !read.exists && truncations.iter().all(spares) {
        report::fail("truncation", format!("{keyspace} {put:?} is lost after {truncations:?}"));
    }
}
