//! Puts, increments, touches and deletes of values with TTLs. A value must report the TTL that was
//! requested, and must expire neither early nor late.

use super::session::{Clients, Failure, Session, value_names};
use crate::simulation::swarm::plan::FaultKind;
use crate::simulation::swarm::report::{self, Milestone, now_ms};
use futures_util::future::join_all;
use kvd_client::{Entry, Write};
use std::time::Duration;

const KEYS_PER_SESSION: usize = 3;

/// The error of a node's time if all clocks are correct.
const CLOCK_ERROR_MS: u64 = 500;

/// The largest clock step that a node follows.
const CLOCK_TOLERANCE_MS: u64 = 3000;

/// The time that three replicas have to agree on the expiry of a linearizable value.
const AGREEMENT_MS: u64 = 5000;

/// The elapsed time that a linearizable TTL can lose in a crash.
const LOST_PER_CRASH_MS: u64 = 2000;

/// An acknowledged write.
#[derive(Clone, Debug)]
struct Lease {
    value: String,
    ttl_ms: u64,
    sent_ms: u64,
    acknowledged_ms: u64,
    is_deleted: bool,
}

#[derive(Clone, Copy, Debug)]
enum Request {
    Put,
    /// A put that reuses the request ID and the value of a put that is gone.
    Repeat,
    CreateCounter,
    Increment,
    Touch,
    Delete,
}

#[derive(Default)]
struct Slot {
    /// The slot moves to a new key if a write could still take effect later.
    generation: u32,
    lease: Option<Lease>,
}

pub(super) async fn run(mut clients: Clients<'_>) {
    let keys = join_all(clients.connect(6).await.into_iter().map(run_session)).await.concat();
    let auditor = clients.wait_until_healed().await;
    join_all(keys.iter().map(|key| auditor.audit(key))).await;
}

async fn run_session(mut session: Session<'_>) -> Vec<String> {
    let mut slots: [Slot; KEYS_PER_SESSION] = Default::default();
    let id = session.id;
    let key_of = |index: usize, slot: &Slot| format!("e{id}.{index}.{}/", slot.generation);
    let mut index = 0;
    while session.proceed().await {
        // A key is used in bursts, and is then idle for long enough to be purged.
        if session.rng.percent_chance(25) {
            index = session.rng.below(KEYS_PER_SESSION);
        }
        let slot = &mut slots[index];
        let (key, sent_ms) = (key_of(index, slot), now_ms());
        let Ok(entry) = session.get(&key).await else { continue };
        if let Some(lease) = &slot.lease {
            check(&session, lease, &entry, sent_ms);
        }
        // The first key keeps its TTL until it expires.
        let request = choose_request(&mut session, &entry, slot.lease.as_ref());
        let is_allowed = index > 0 || !entry.exists() || matches!(request, Request::Increment);
        if is_allowed && session.rng.percent_chance(70) {
            session.switch_client();
            match write(&mut session, &entry, request, slot.lease.clone()).await {
                Ok(lease) => slot.lease = Some(lease),
                Err(Failure::Unknown) => {
                    *slot = Slot { generation: slot.generation + 1, lease: None }
                }
                Err(_) => {}
            }
        }
    }
    slots.iter().enumerate().map(|(index, slot)| key_of(index, slot)).collect()
}

/// Chooses a write whose effect is predictable.
fn choose_request(session: &mut Session<'_>, current: &Entry, previous: Option<&Lease>) -> Request {
    let workload = session.workload;
    let mut choices = vec![Request::Put];
    if let Some(lease) = previous.filter(|_| workload.has_overlapping_quorums())
        && let Some(error_ms) = clock_error_ms(session, lease)
    {
        if value_names(current) == [&lease.value[..]] {
            choices.extend([Request::Touch, Request::Delete]);
            if now_ms() + workload.timeout_ms + error_ms < lease.sent_ms + lease.ttl_ms {
                choices.push(Request::Increment);
            }
        } else if !current.exists()
            && (lease.is_deleted || lease.acknowledged_ms + lease.ttl_ms + error_ms < now_ms())
        {
            choices.extend([Request::CreateCounter, Request::Repeat]);
        }
    }
    choices.retain(|request| match request {
        Request::Touch | Request::Repeat => !workload.is_linearizable(),
        Request::CreateCounter | Request::Increment => !workload.is_last_write_wins(),
        Request::Put | Request::Delete => true,
    });
    session.rng.pick(&choices)
}

async fn write(
    session: &mut Session<'_>,
    current: &Entry,
    request: Request,
    previous: Option<Lease>,
) -> Result<Lease, Failure> {
    let key = str::from_utf8(&current.key).unwrap();
    let sent_ms = now_ms();
    let mut ttl_ms = session.rng.pick(&[1000, 4000, 15_000, 30_000]);
    if session.workload.keyspace.ttl_max_ms > 0 {
        ttl_ms = ttl_ms.min(session.workload.keyspace.ttl_max_ms);
    }
    let ttl = Duration::from_millis(ttl_ms);
    let keyspace = session.keyspace.with_ttl(ttl);
    let value = match request {
        Request::Put | Request::CreateCounter => sent_ms.to_string(),
        _ => previous.as_ref().unwrap().value.clone(),
    };
    let result = match request {
        Request::Put | Request::Repeat => {
            let put = Write::put(key, value.clone())
                .request_id(value.parse::<u128>().unwrap().to_be_bytes(), false);
            let has_context = matches!(request, Request::Repeat);
            keyspace
                .write(if has_context { put.context(current.context.clone()) } else { put })
                .await
                .map(drop)
        }
        Request::CreateCounter => keyspace.incr(key, sent_ms as i64).await.map(drop),
        Request::Increment => keyspace.incr(key, 0).await.map(drop),
        Request::Touch => keyspace.touch(key, ttl).await.map(drop),
        Request::Delete => session.keyspace.delete(key).await.map(drop),
    };
    session.classify(format_args!("{request:?} {key} {value} for {ttl:?}"), result)?;
    Ok(match request {
        Request::Increment => previous.unwrap(),
        Request::Delete => Lease { is_deleted: true, ..previous.unwrap() },
        _ => Lease { value, ttl_ms, sent_ms, acknowledged_ms: now_ms(), is_deleted: false },
    })
}

/// Checks the result of a read that was sent at `sent_ms` and has just returned.
fn check(session: &Session<'_>, lease: &Lease, entry: &Entry, sent_ms: u64) {
    let workload = session.workload;
    let fail = |guarantee: &str, problem: &str| {
        report::fail(
            guarantee,
            format!("{} {:?} {problem}: {lease:?}", workload.keyspace.name, entry.key),
        )
    };
    let (earliest_ms, latest_ms) =
        (lease.sent_ms + lease.ttl_ms, lease.acknowledged_ms + lease.ttl_ms);
    let error_ms = clock_error_ms(session, lease);
    let (early_ms, late_ms) = if workload.is_linearizable() {
        (Some(0), Some(lateness_max_ms(session, lease)))
    } else {
        (error_ms.filter(|_| workload.has_overlapping_quorums()), error_ms)
    };
    let Some(value) = entry.siblings.iter().find(|it| it.value == lease.value) else {
        if lease.is_deleted {
            return;
        }
        if early_ms.is_some_and(|early_ms| now_ms() + early_ms < earliest_ms) {
            fail("minimum lifetime", &format!("is {:?}", value_names(entry)));
        }
        return Milestone::Expiry.reach();
    };
    if lease.is_deleted {
        fail("deletion", "has reappeared");
    }
    if late_ms.is_some_and(|late_ms| sent_ms > latest_ms + late_ms) {
        fail("maximum lifetime", "has not expired");
    }
    let reported_ms = value.expires_at_ms.saturating_sub(session.world.start_unix_ms);
    if error_ms.is_some_and(|it| reported_ms + it < earliest_ms || reported_ms > latest_ms + it) {
        fail("reported expiry", &format!("expires at {reported_ms} ms"));
    }
}

/// Returns how much the times of the nodes that wrote and read a value can differ. There is no bound
/// while a node that started with a wrong clock may not have reached a peer.
fn clock_error_ms(session: &Session<'_>, lease: &Lease) -> Option<u64> {
    let steps =
        Vec::from_iter(session.world.plan.faults().filter_map(|(at_ms, fault)| match fault.kind {
            FaultKind::ClockStep { offset_ms } if at_ms <= now_ms() => {
                Some((at_ms, fault, offset_ms))
            }
            _ => None,
        }));
    if steps
        .iter()
        .all(|(at_ms, fault, _)| at_ms + fault.duration_ms + CLOCK_TOLERANCE_MS < lease.sent_ms)
    {
        return Some(CLOCK_ERROR_MS);
    }
    // A node keeps the error of a small step while it ignores a later, large one.
    let mut error_ms = CLOCK_ERROR_MS;
    for (_, fault, offset_ms) in steps {
        if offset_ms.unsigned_abs() <= CLOCK_TOLERANCE_MS {
            error_ms += offset_ms.unsigned_abs();
        } else if session.world.state().nodes[fault.nodes[0]].has_restarted {
            return None;
        }
    }
    Some(error_ms)
}

/// Returns how long after its TTL a linearizable value may still be read.
fn lateness_max_ms(session: &Session<'_>, lease: &Lease) -> u64 {
    let (plan, state) = (&session.world.plan, session.world.state());
    let mut losses = Vec::from_iter(
        state.outages.iter().map(|it| it.start.saturating_sub(LOST_PER_CRASH_MS)..it.end),
    );
    let has_moved = state.last_rebalance_ms() >= Some(lease.sent_ms)
        || state.nodes.iter().any(|it| it.has_lost_data);
    // A stalled node cannot save its clock before a crash, and any fault can delay a copy in transit.
    let delays = plan.faults().filter(|(_, fault)| {
        has_moved
            || matches!(
                fault.kind,
                FaultKind::Pause | FaultKind::SlowDisk { .. } | FaultKind::HungDisk
            )
    });
    losses.extend(delays.map(|(at_ms, fault)| at_ms..at_ms + fault.duration_ms));
    losses.sort_by_key(|it| it.start);
    // A value's age passes from node to node, so simultaneous losses count once.
    let (mut lost_ms, mut counted_until_ms) = (0, lease.sent_ms);
    for loss in losses {
        lost_ms += loss.end.min(now_ms()).saturating_sub(loss.start.max(counted_until_ms));
        counted_until_ms = counted_until_ms.max(loss.end);
    }
    AGREEMENT_MS + 6 * plan.cluster.round_trip_ms + lost_ms
}
