//! Writes each key once, through any node, without retries and sometimes with W=1. Some keys are then
//! deleted.
//!
//! No retry or later write can mask the outcome of such a write. Requests start at a fixed rate, so a
//! fault that blocks some partitions does not stop the writes to the others.

use super::listings::{self, FinalStates};
use super::session::{Clients, Failure, value_names};
use crate::simulation::name_of;
use crate::simulation::swarm::operator::connect;
use crate::simulation::swarm::plan::Workload;
use crate::simulation::swarm::report::{self, Milestone};
use crate::simulation::swarm::shadow;
use crate::simulation::swarm::world::World;
use bytes::Bytes;
use futures_util::future::join_all;
use proto::client::Client;
use proto::v1::{
    DeleteRequest, ErrorDetail, Outcome, PutManyRequest, PutRequest, WriteReply, put_outcome,
};
use std::sync::Arc;
use tonic::{Response, Status};

const VALUE: &str = "inserted";

/// The chance in percent that a run also lists the keys. Listings repair replicas, and can mask a fault.
const LISTING_PERCENT: u8 = 35;

/// The causal context of an acknowledged write, or the reported outcome of a failed one.
type WriteResult = Result<Bytes, Failure>;

/// One put, or one batch of puts.
struct Request {
    workload: Workload,
    via: usize,
    keys: Vec<String>,
    w: Option<u32>,
    deletes_first_key: bool,
}

/// The history of one key.
struct Insert {
    key: String,
    w: Option<u32>,
    put: WriteResult,
    delete: Option<WriteResult>,
}

pub(super) async fn run(mut clients: Clients<'_>) {
    let (world, workload) = (clients.world, clients.workload);
    let (states, mut rng) = (Arc::default(), clients.rng.fork());
    let lists_keys = workload.has_overlapping_quorums() && rng.percent_chance(LISTING_PERCENT);
    let list = async {
        if lists_keys {
            listings::run(world, workload, &states, &mut rng).await;
        }
    };
    let (inserts, ()) = tokio::join!(send_requests(&mut clients, &states), list);

    let auditor = clients.wait_until_healed().await;
    if lists_keys {
        listings::check(world, workload, &states, &mut rng).await;
    }
    let keys = inserts.iter().map(|insert| insert.key.clone());
    for (insert, entry) in inserts.iter().zip(auditor.get_many(keys.collect()).await) {
        insert.check(world, workload, value_names(&entry).iter().any(|value| value == VALUE));
    }
}

async fn send_requests(clients: &mut Clients<'_>, states: &Arc<FinalStates>) -> Vec<Insert> {
    let (world, workload) = (clients.world, clients.workload);
    let mut requests = Vec::new();
    while world.is_running() {
        let rng = &mut clients.rng;
        let (number, count) = (requests.len(), rng.pick(&[1, 1, 3]));
        let request = Request {
            workload: workload.clone(),
            via: rng.below(world.plan.cluster.members),
            keys: Vec::from_iter((0..count).map(|index| format!("i{number}.{index}/"))),
            w: (!workload.is_linearizable() && rng.percent_chance(30)).then_some(1),
            deletes_first_key: rng.percent_chance(30),
        };
        requests.push(tokio::spawn(request.run(Arc::clone(states))));
        world.pause(rng.below_u64(workload.pause_ms)).await;
    }
    join_all(requests).await.into_iter().flat_map(Result::unwrap).collect()
}

impl Request {
    async fn run(self, states: Arc<FinalStates>) -> Vec<Insert> {
        let Some(client) = connect(self.via).await else { return Vec::new() };
        let results = self.put(&client).await;
        let mut inserts = Vec::new();
        for (key, put) in self.keys.iter().cloned().zip(results) {
            let outcome = put.as_ref().map(drop);
            report::log(format_args!("insert {key} through {}: {outcome:?}", name_of(self.via)));
            inserts.push(Insert { key, w: self.w, put, delete: None });
        }

        let first = &mut inserts[0];
        if self.deletes_first_key
            && let Ok(context) = &first.put
        {
            let delete = DeleteRequest {
                keyspace: self.workload.keyspace.name.clone(),
                key: first.key.clone().into(),
                context: context.clone(),
                timeout_ms: self.workload.timeout_ms as u32,
                ..Default::default()
            };
            first.delete = Some(classify(client.kv().delete(delete).await));
        }
        states.lock().extend(inserts.iter().filter_map(Insert::find_final_state));
        inserts
    }

    async fn put(&self, client: &Client) -> Vec<WriteResult> {
        let timeout_ms = self.workload.timeout_ms as u32;
        let mut puts = Vec::from_iter(self.keys.iter().map(|key| PutRequest {
            keyspace: self.workload.keyspace.name.clone(),
            key: key.clone().into(),
            value: VALUE.into(),
            w: self.w,
            ..Default::default()
        }));
        if puts.len() == 1 {
            let put = PutRequest { timeout_ms, ..puts.remove(0) };
            return vec![classify(client.kv().put(put).await)];
        }

        let outcomes = match client.kv().put_many(PutManyRequest { puts, timeout_ms }).await {
            Ok(reply) => reply.into_inner().outcomes,
            Err(status) => return vec![classify(Err(status)); self.keys.len()],
        };
        let results = outcomes.into_iter().map(|put| match put.outcome.unwrap() {
            put_outcome::Outcome::Stored(reply) => Ok(reply.context),
            put_outcome::Outcome::Failed(detail) => Err(classify_error(Some(detail))),
        });
        results.collect()
    }
}

impl Insert {
    /// Returns the key and whether it exists, if a quorum has acknowledged its last write.
    fn find_final_state(&self) -> Option<(String, bool)> {
        match (&self.put, &self.delete) {
            (Ok(_), None) if self.w.is_none() => Some((self.key.clone(), true)),
            (_, Some(Ok(_))) => Some((self.key.clone(), false)),
            _ => None,
        }
    }

    fn check(&self, world: &World, workload: &Workload, exists: bool) {
        let name = format!("{} {}", workload.keyspace.name, self.key);
        let was_stored = shadow::lock().has_stored_value(&world.stored_key(workload, &self.key));
        match (&self.put, was_stored) {
            (Ok(_), false) => report::fail("true outcomes", format!("{name} was never stored")),
            (Err(Failure::NotApplied), true) => report::fail(
                "true outcomes",
                format!("{name} was stored, but reported not applied"),
            ),
            (Err(Failure::NotApplied), false) => Milestone::RejectionVerified.reach(),
            _ => {}
        }

        let w = self.w.unwrap_or(workload.keyspace.w);
        let is_durable = self.put.is_ok() && (w > 1 || !world.plan.may_lose_a_copy());
        match self.delete {
            None | Some(Err(Failure::NotApplied)) if is_durable && !exists => {
                report::fail("durability", format!("{name} is lost"))
            }
            Some(Ok(_)) if exists => report::fail("durability", format!("{name} has reappeared")),
            _ => {}
        }
    }
}

fn classify(result: Result<Response<WriteReply>, Status>) -> WriteResult {
    let reply = result.map_err(|status| classify_error(proto::error::detail(&status)))?;
    Ok(reply.into_inner().context)
}

fn classify_error(detail: Option<ErrorDetail>) -> Failure {
    match detail.map(|detail| detail.outcome()) {
        Some(Outcome::NotApplied) => Failure::NotApplied,
        _ => Failure::Unknown,
    }
}
