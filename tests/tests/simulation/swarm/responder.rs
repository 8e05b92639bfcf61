//! An operator who does only what the conditions and the errors advise. The operator knows which
//! nodes are permanently lost, but nothing else about the cluster.

use super::report::{self, Milestone};
use crate::simulation::{Simulation, index_of_name, name_of};
use kvd_conditions::Kind;
use proto::v1::{ApplyPlanRequest, Change, MakePlanRequest, RemedyAction};
use std::collections::{BTreeMap, BTreeSet};
use tests::topology::make_remove_change;

/// The number of plans after which the advice must have restored service.
const PLANS_MAX: usize = 4;

#[derive(Default)]
pub(super) struct Responder {
    /// The nodes that never return.
    pub lost: BTreeSet<usize>,
    /// For each keyspace, the number of partitions in which the applied plans announced a loss.
    pub announced: BTreeMap<String, u32>,
    /// The number of plans applied since the last fault.
    pub plans: usize,
}

/// Returns the running node that the node `via` suggests stopping, so that it can be removed as dead.
pub(super) fn find_node_to_stop(simulation: &Simulation, via: usize) -> Option<usize> {
    let remedy = simulation.view(via).health.unwrap().next?;
    let name =
        remedy.targets.first().filter(|_| remedy.action() == RemedyAction::StopAndRemoveDead)?;
    index_of_name(name).filter(|node| simulation.machines[*node].running().is_some())
}

impl Responder {
    /// Follows the next step that the node `via` suggests, and returns whether that changed the cluster.
    pub(super) fn follow_advice(&mut self, simulation: &Simulation, via: usize) -> bool {
        let view = simulation.view(via);
        report::log(format_args!("{} reports {:?}", name_of(via), view.verdict));
        let health = view.health.unwrap();
        let Some(remedy) = health.next else { return false };
        let (names, is_dead) = match remedy.action() {
            // The operator keeps this side, whichever side the node prefers.
            RemedyAction::AbandonSide => {
                let mut conditions = health.conditions.into_iter();
                (conditions.find(|it| it.code == Kind::ClusterSplit.code()).unwrap().subjects, true)
            }
            RemedyAction::RemoveDead | RemedyAction::StopAndRemoveDead => (remedy.targets, true),
            RemedyAction::Remove => (remedy.targets, false),
            _ => return false,
        };
        let is_lost = |name: &str| self.lost.iter().any(|node| name_of(*node) == name);
        let names = names.iter().filter(|name| is_lost(name) == is_dead);
        let changes = Vec::from_iter(names.map(|name| make_remove_change(name, is_dead)));
        !changes.is_empty() && self.apply(simulation, via, changes)
    }

    /// Applies a plan with the `--force` values that the plan and the errors name.
    fn apply(&mut self, simulation: &Simulation, via: usize, changes: Vec<Change>) -> bool {
        let mut admin = simulation.client(via).admin();
        let outcome = simulation.block_on(async {
            let plan = admin
                .make_plan(MakePlanRequest { changes, bytes_per_second: None })
                .await?
                .into_inner();
            let (changes, digest, force) =
                (plan.changes.clone(), plan.digest.clone(), plan.forces.clone());
            let mut request = ApplyPlanRequest { changes, digest, force, ..Default::default() };
            if let Err(status) = admin.apply_plan(request.clone()).await {
                if !proto::error::detail(&status)
                    .is_some_and(|it| it.advice.contains("--force=minority"))
                {
                    return Err(status);
                }
                request.force.push("minority".into());
                admin.apply_plan(request).await?;
                Milestone::ForcedRecovery.reach();
            }
            Ok(plan)
        });
        let plan = match outcome {
            Ok(plan) => plan,
            Err(status) => {
                report::log(format_args!(
                    "the suggested change failed: {:?}",
                    proto::error::detail(&status)
                ));
                return false;
            }
        };
        report::log(format_args!("applied {:?} despite {:?}", plan.lines, plan.warnings));
        for loss in plan.losses {
            *self.announced.entry(loss.keyspace).or_default() += loss.partitions + loss.thin;
        }
        self.plans += 1;
        if self.plans > PLANS_MAX {
            report::fail("recoverability", format!("the advice took more than {PLANS_MAX} plans"));
        }
        true
    }
}
