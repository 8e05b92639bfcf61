//! Lists a whole keyspace during the faults, in small pages that go to different nodes.

use crate::simulation::swarm::operator::connect;
use crate::simulation::swarm::plan::Workload;
use crate::simulation::swarm::report::{self, Milestone};
use crate::simulation::swarm::world::{World, sleep_ms};
use parking_lot::Mutex;
use proto::v1::{ScanReply, ScanRequest};
use std::collections::{BTreeMap, BTreeSet};
use tests::process::to_string_lossy;
use tests::rng::Rng;
use tonic::Code;

/// The average pause between two listings. It is long because each listing reads every partition.
const INTERVAL_MS: u64 = 3000;
const RETRY_DELAY_MS: u64 = 200;

/// Whether each key exists. A key is added once a quorum has acknowledged its last write.
pub(super) type FinalStates = Mutex<BTreeMap<String, bool>>;

/// Checks listings until the workloads end.
pub(super) async fn run(world: &World, workload: &Workload, states: &FinalStates, rng: &mut Rng) {
    while world.is_running() {
        sleep_ms(rng.below_u64(2 * INTERVAL_MS)).await;
        check(world, workload, states, rng).await;
    }
}

/// Checks that a listing reflects the writes that had completed when it began. In a healed cluster,
/// the listing is retried until it completes, so a permanent error fails the run.
pub(super) async fn check(world: &World, workload: &Workload, states: &FinalStates, rng: &mut Rng) {
    let expected = states.lock().clone();
    let Some(listed) = list_keys(world, workload, rng).await else { return };
    for (key, exists) in expected {
        if listed.contains(&key) != exists {
            let problem = if exists { "is missing" } else { "is listed after its deletion" };
            report::fail("listings", format!("{} {key} {problem}", workload.keyspace.name));
        }
        Milestone::ListingVerified.reach();
    }
}

/// Returns the keys that have a value, or `None` if the workloads end first.
async fn list_keys(world: &World, workload: &Workload, rng: &mut Rng) -> Option<BTreeSet<String>> {
    let mut request = ScanRequest {
        keyspace: workload.keyspace.name.clone(),
        limit: rng.pick(&[3, 20]),
        timeout_ms: workload.timeout_ms as u32,
        without_values: rng.percent_chance(50),
        require_complete: true,
        ..Default::default()
    };
    let mut keys = BTreeSet::new();
    while world.is_running() || *world.is_healed.borrow() {
        let via = rng.below(world.plan.cluster.members);
        let Some(page) = fetch_page(via, request.clone()).await else {
            sleep_ms(RETRY_DELAY_MS).await;
            continue;
        };
        for item in page.items.iter().filter(|item| !item.siblings.is_empty()) {
            if let Some(key) = keys.replace(to_string_lossy(&item.key)) {
                report::fail("listings", format!("{} {key} is listed twice", request.keyspace));
            }
        }
        if page.next.is_empty() {
            return Some(keys);
        }
        request.cursor = page.next;
    }
    None
}

async fn fetch_page(via: usize, request: ScanRequest) -> Option<ScanReply> {
    match connect(via).await?.kv().scan(request).await {
        Ok(page) => Some(page.into_inner()),
        Err(status) if status.code() == Code::InvalidArgument => report::fail("listings", status),
        Err(_) => None,
    }
}
