//! The workloads. Each one sends requests until the faults end, waits for the cluster to heal, and
//! then checks its results.

mod churn;
mod counters;
mod expiry;
mod inserts;
mod listings;
mod locks;
mod long_lived;
mod redis;
mod registers;
mod scripts;
mod session;
mod truncation;
mod values;

use super::plan::{Workload, WorkloadKind};
use super::world::World;
use session::Clients;
use std::sync::Arc;
use tests::rng::Rng;

pub(super) async fn run(world: Arc<World>, workload: Workload, rng: Rng) {
    let clients = Clients { world: &world, workload: &workload, rng };
    match workload.kind {
        WorkloadKind::SharedValues | WorkloadKind::OwnedValues => values::run(clients).await,
        WorkloadKind::Registers => registers::run(clients).await,
        WorkloadKind::Counters => counters::run(clients).await,
        WorkloadKind::Inserts => inserts::run(clients).await,
        WorkloadKind::Locks => locks::run(clients).await,
        WorkloadKind::Expiry => expiry::run(clients).await,
        WorkloadKind::Churn => churn::run(clients).await,
        WorkloadKind::Truncation => truncation::run(clients).await,
        WorkloadKind::LongLivedKeys => long_lived::run(clients).await,
    }
}
