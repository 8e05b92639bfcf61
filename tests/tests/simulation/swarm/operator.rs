//! Applies a plan's cluster changes through the admin API, and checks that every accepted change
//! completes and stays in effect. The cluster may refuse any change.

use super::plan::{ADMIN_NODE, Change};
use super::report::{self, Milestone, now_ms};
use super::shadow;
use super::world::{Truncation, World, sleep_ms};
use crate::simulation::{address_of, name_of, parse_regions};
use kvd_core::placement::layout::Quota;
use proto::client::Client;
use proto::v1::change::Change as Request;
use proto::v1::{
    self, ApplyPlanRequest, MakePlanRequest, NewMember, OpState, OpsAction, OpsRequest, Outcome,
    RemoveNode, ReplaceNode, SetKeyspace, SetNode,
};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

const ATTEMPTS_MAX: usize = 3;
const RETRY_DELAY_MS: u64 = 2000;

/// The time for the failure detector to report a node that is about to be replaced.
const DETECTION_MS: u64 = 6000;

#[derive(Clone, PartialEq, Eq, Debug)]
enum Submission {
    /// Holds the ID of the operation.
    Accepted(String),
    Refused,
    Unknown,
}

struct Operator {
    world: Arc<World>,
    /// The latest operation that moves data.
    cancellable: Option<String>,
    /// The R and W that each keyspace must end up with.
    quorums: BTreeMap<String, [u32; 2]>,
}

pub(super) async fn run(world: Arc<World>) {
    let mut operator =
        Operator { world: Arc::clone(&world), cancellable: None, quorums: BTreeMap::new() };
    let backup = tokio::spawn(record_backup(world.plan.run_ms / 2));
    for (at_ms, change) in Vec::from_iter(world.plan.changes()) {
        sleep_ms(at_ms.saturating_sub(now_ms())).await;
        if world.is_running() {
            operator.apply(change).await;
            world.changed.notify_waiters();
        }
    }
    operator.revive_members().await;
    operator.raise_limits().await;
    backup.await.unwrap();
    world.wait_until_healed().await;
    operator.check().await;
    while !agree_on_backups(&world) {
        sleep_ms(500).await;
    }
}

impl Operator {
    async fn apply(&mut self, change: Change) {
        report::log(format_args!("request {change:?}"));
        let world = Arc::clone(&self.world);
        let keyspace = |workload: usize| SetKeyspace {
            name: world.plan.workloads[workload].keyspace.name.clone(),
            ..Default::default()
        };
        let member = |index: usize| NewMember {
            name: name_of(index),
            address: address_of(index).to_string(),
            region: world.plan.cluster.regions[index].into(),
            ..Default::default()
        };
        match change {
            Change::Add(node) => self.rebalance(Request::Add(member(node))).await,
            Change::Remove(node) => {
                self.rebalance(Request::Remove(RemoveNode { node: name_of(node), dead: false }))
                    .await;
            }
            Change::Reweight { node, weight } => {
                let set =
                    SetNode { node: name_of(node), weight: Some(weight), ..Default::default() };
                self.rebalance(Request::Set(set)).await;
            }
            Change::ReplaceDead { node, with } => {
                world.state().nodes[node].is_condemned = true;
                shadow::lock().record_outage();
                sleep_ms(DETECTION_MS).await;
                let replace =
                    ReplaceNode { node: name_of(node), with: Some(member(with)), dead: true };
                submit(ADMIN_NODE, Request::Replace(replace), &["data-loss"]).await;
            }
            Change::Cancel => {
                if let Some(id) = self.cancellable.take()
                    && let Submission::Accepted(_) =
                        submit(ADMIN_NODE, Request::Cancel(id), &[]).await
                {
                    Milestone::Cancellation.reach();
                }
            }
            Change::SetQuorum { workload, quorum } => {
                let n =
                    world.plan.workloads[workload].keyspace.regions.is_empty().then_some(quorum.n);
                let set =
                    SetKeyspace { n, r: Some(quorum.r), w: Some(quorum.w), ..keyspace(workload) };
                match submit(ADMIN_NODE, Request::SetKeyspace(set.clone()), &[]).await {
                    Submission::Accepted(_) => {
                        _ = self.quorums.insert(set.name, [quorum.r, quorum.w])
                    }
                    Submission::Unknown => _ = self.quorums.remove(&set.name),
                    Submission::Refused => {}
                }
            }
            Change::SetRegions { workload, regions } => {
                let set = SetKeyspace { regions: parse_regions(regions), ..keyspace(workload) };
                self.rebalance(Request::SetKeyspace(set)).await;
            }
            Change::RaceQuorums { workload } => {
                let r = Request::SetKeyspace(SetKeyspace { r: Some(3), ..keyspace(workload) });
                let w = Request::SetKeyspace(SetKeyspace { w: Some(3), ..keyspace(workload) });
                let name = keyspace(workload).name;
                match tokio::join!(submit(ADMIN_NODE, r, &[]), submit(ADMIN_NODE + 1, w, &[])) {
                    (Submission::Accepted(_), Submission::Accepted(_)) => {
                        self.quorums.insert(name, [3, 3])
                    }
                    _ => self.quorums.remove(&name),
                };
            }
            Change::ForceWeight { node } => {
                let set = SetNode { node: name_of(node), weight: Some(3), ..Default::default() };
                submit(node, Request::Set(set), &["minority"]).await;
            }
            Change::Limit { workload, quota } => _ = self.set_limits(workload, quota).await,
            Change::Truncate { workload } => truncate(&world, keyspace(workload).name).await,
            // The requests block on paused nodes, so they run in the background.
            Change::Maintain => _ = tokio::spawn(start_maintenance()),
        }
    }

    async fn set_limits(&self, workload: usize, quota: Quota) -> Submission {
        let set = v1::ConfigureKeyspace {
            name: self.world.plan.workloads[workload].keyspace.name.clone(),
            rate_max: Some(quota.rate_max),
            size_max_bytes: Some(quota.size_max_bytes),
            ..Default::default()
        };
        submit(ADMIN_NODE, Request::ConfigureKeyspace(set), &[]).await
    }

    /// Raises the limits for the final checks. The values differ each time, so that every attempt is a change.
    async fn raise_limits(&self) {
        for (_, change) in Vec::from_iter(self.world.plan.changes()) {
            let Change::Limit { workload, .. } = change else { continue };
            for rate_max in 1_000_000.. {
                if let Submission::Accepted(_) =
                    self.set_limits(workload, Quota { rate_max, size_max_bytes: 0 }).await
                {
                    break;
                }
                sleep_ms(RETRY_DELAY_MS).await;
            }
        }
    }

    async fn rebalance(&mut self, request: Request) {
        for _ in 0..ATTEMPTS_MAX {
            if let Submission::Accepted(id) = submit(ADMIN_NODE, request.clone(), &[]).await {
                self.cancellable = Some(id);
                return;
            }
            sleep_ms(RETRY_DELAY_MS).await;
        }
    }

    /// Lets the nodes restart whose replacement was not applied.
    async fn revive_members(&self) {
        while self.world.is_running() || self.world.state().nodes[ADMIN_NODE].running.is_none() {
            sleep_ms(500).await;
        }
        let mut state = self.world.state();
        let cluster = state.nodes[ADMIN_NODE].running.as_ref().unwrap().cluster().unwrap();
        for (node, uid) in state.nodes.iter_mut().zip(&self.world.uids) {
            node.is_condemned &= cluster.layout.is_lost(*uid);
        }
    }

    async fn check(&self) {
        let operations = list_operations(String::new()).await.unwrap();
        if let Some(running) = operations.iter().find(|it| it.state() == OpState::Running) {
            report::fail("operation completion", format!("{:?} is still running", running.lines));
        }
        let cluster =
            self.world.state().nodes[ADMIN_NODE].running.as_ref().unwrap().cluster().unwrap();
        for (name, expected) in &self.quorums {
            let keyspace = cluster.keyspace(name).unwrap();
            let actual = [keyspace.r, keyspace.w].map(u32::from);
            if actual != *expected {
                report::fail(
                    "change durability",
                    format!("{name} has R and W {actual:?}, not {expected:?}"),
                );
            }
        }
    }
}

/// Records a backup during the faults, and retries until a node has accepted the record.
async fn record_backup(at_ms: u64) {
    sleep_ms(at_ms).await;
    let request = v1::RecordBackupRequest { keyspaces: vec!["default".into()], duration_ms: 0 };
    loop {
        if let Some(client) = connect(ADMIN_NODE).await
            && client.admin().record_backup(request.clone()).await.is_ok()
        {
            return;
        }
        sleep_ms(RETRY_DELAY_MS).await;
    }
}

async fn start_maintenance() {
    let Some(mut admin) = connect(ADMIN_NODE).await.map(|client| client.admin()) else { return };
    let results = [
        admin.scrub(v1::ScrubRequest { start: true, ..Default::default() }).await.map(drop),
        admin.repair(v1::RepairRequest { start: true, ..Default::default() }).await.map(drop),
        admin.gc(v1::GcRequest { run: true, ..Default::default() }).await.map(drop),
    ];
    report::log(format_args!("started maintenance: {results:?}"));
}

fn agree_on_backups(world: &World) -> bool {
    let state = world.state();
    let reference = state.nodes[ADMIN_NODE].running.as_ref().unwrap().cluster().unwrap();
    let nodes = state.nodes.iter().filter_map(|it| it.running.as_ref());
    nodes.filter(|node| reference.layout.member(node.uid).is_some()).all(|node| {
        node.cluster().unwrap().history.undecided().backups == reference.history.undecided().backups
    })
}

async fn truncate(world: &Arc<World>, keyspace: String) {
    let request = Request::TruncateKeyspace(keyspace.clone());
    let truncation =
        Truncation { requested_at_ms: now_ms(), applied_at_ms: None, completed_at_ms: None };
    world.state().truncations.entry(keyspace.clone()).or_default().push(truncation);
    let submission = submit(ADMIN_NODE, request, &["data-loss"]).await;
    let mut state = world.state();
    let truncations = state.truncations.get_mut(&keyspace).unwrap();
    let index = truncations.len() - 1;
    let id = match submission {
        Submission::Accepted(id) => id,
        Submission::Refused => return truncations.truncate(index),
        Submission::Unknown => return,
    };
    truncations[index].applied_at_ms = Some(now_ms());
    let world = Arc::clone(world);
    tokio::spawn(async move {
        let is_done = |operations: Vec<v1::Op>| operations[0].state() == OpState::Done;
        while !list_operations(id.clone()).await.is_some_and(is_done) {
            sleep_ms(500).await;
        }
        world.state().truncations.get_mut(&keyspace).unwrap()[index].completed_at_ms =
            Some(now_ms());
        Milestone::Truncation.reach();
    });
}

pub(super) async fn connect(node: usize) -> Option<Client> {
    Client::connect(&[address_of(node).to_string()], CONNECT_TIMEOUT).await.ok()
}

pub(super) async fn list_operations(op: String) -> Option<Vec<v1::Op>> {
    let request = OpsRequest { action: OpsAction::List.into(), op, ..Default::default() };
    Some(connect(ADMIN_NODE).await?.admin().ops(request).await.ok()?.into_inner().ops)
}

async fn submit(via: usize, request: Request, force: &[&str]) -> Submission {
    let Some(mut admin) = connect(via).await.map(|it| it.admin()) else {
        return Submission::Refused;
    };
    let changes = vec![v1::Change { change: Some(request) }];
    let v1::Plan { changes, digest, .. } =
        match admin.make_plan(MakePlanRequest { changes, bytes_per_second: None }).await {
            Ok(plan) => plan.into_inner(),
            Err(status) => {
                report::log(format_args!("change refused: {}", status.message()));
                return Submission::Refused;
            }
        };
    let force = force.iter().map(|it| (*it).to_owned()).collect();
    match admin.apply_plan(ApplyPlanRequest { changes, digest, force, ..Default::default() }).await
    {
        Ok(operation) => {
            report::log(format_args!("change accepted: {:?}", operation.get_ref().lines));
            Submission::Accepted(operation.into_inner().id)
        }
        Err(status) => {
            report::log(format_args!("change failed: {}", status.message()));
            match proto::error::detail(&status).map(|detail| detail.outcome()) {
                Some(Outcome::NotApplied) => Submission::Refused,
                _ => Submission::Unknown,
            }
        }
    }
}
