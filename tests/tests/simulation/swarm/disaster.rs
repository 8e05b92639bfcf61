//! Runs a series of permanent faults, mixed with network partitions and tombstone collection. After
//! each one, the [`Responder`] must restore service, every surviving node must rejoin, and no key or
//! lock may be lost that a plan did not announce.

use super::ledger::Ledger;
use super::plan::Plan;
use super::report::{self, Milestone, now_ms};
use super::responder::{Responder, find_node_to_stop};
use super::run::start_cluster;
use super::shadow;
use crate::simulation::harness::admin::wrap;
use crate::simulation::harness::machine::Storage;
use crate::simulation::{Simulation, address_of, harness::trace, make_keyspace, name_of};
use proto::v1::change::Change;
use proto::v1::{Keyspace, Level, Mode, NewMember, SetKeyspace};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tests::rng::Rng;
use tests::time;

/// The time that the advice has to restore service.
const RECOVERY_MS: u64 = 180_000;
/// The time for the nodes to detect a failure, or the end of one.
const DETECTION_MS: u64 = 6000;
const STEP_MS: u64 = 500;
const PROBES_PER_KEYSPACE: usize = 12;

/// The longest tombstone grace period that a run waits for.
const COLLECTION_MS_MAX: u64 = 20_000;

const RECREATED_KEYSPACE: &str = "recreated";
/// There are several keys, so that the returning node is likely to be a replica of one.
const ABANDONED_KEYS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

/// The node that the operator connects to. It is never lost and never loses data.
const SURVIVOR: usize = 0;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Disaster {
    NodeLoss,
    MajorityLoss,
    RegionLoss,
    /// The survivor misses a change. Most others are lost, and one returns after the recovery.
    StaleSurvivor,
    Wipe,
    Restore,
    FullDisk,
    /// Both sides of a partition accept writes. It lasts until the operator starts the recovery.
    Partition,
}

struct Run<'a> {
    plan: &'a Plan,
    simulation: Simulation,
    rng: Rng,
    responder: Responder,
    ledger: Ledger,
    full: BTreeSet<usize>,
    /// A copy of each member's disk from before the first disaster.
    snapshots: BTreeMap<usize, Storage>,
}

pub(super) fn run(plan: &Plan) {
    use Disaster::{FullDisk, MajorityLoss, NodeLoss, RegionLoss, Restore, StaleSurvivor, Wipe};
    eprint!("{plan}");
    report::install();
    let (simulation, rng) = (start_cluster(plan), Rng::new(plan.seed));
    report::start_clock();
    let (responder, ledger, full, snapshots) = Default::default();
    let mut run = Run { plan, simulation, rng, responder, ledger, full, snapshots };
    run.write_keys(SURVIVOR);
    for node in run.list_victims() {
        run.snapshots.insert(node, run.simulation.machines[node].storage.snapshot());
    }
    for _ in 0..2 + run.rng.below(2) {
        run.write_keys(SURVIVOR);
        run.delete_keys();
        run.responder.plans = 0;
        if run.rng.percent_chance(25) {
            run.start_join();
        }
        if run.rng.percent_chance(40) {
            run.inject(Disaster::Partition);
        }
        for _ in 0..1 + run.rng.below(2) {
            let all = [
                NodeLoss,
                NodeLoss,
                MajorityLoss,
                RegionLoss,
                StaleSurvivor,
                StaleSurvivor,
                Wipe,
                Wipe,
                Restore,
                Restore,
                FullDisk,
            ];
            let disaster = run.rng.pick(&all);
            run.inject(disaster);
            time::sleep(Duration::from_millis(run.rng.pick(&[0, 500, 15_000])));
        }
        run.recover();
    }
    eprintln!("passed after {} ms", now_ms());
    trace::flush();
}

impl Run<'_> {
    /// Returns the running members, other than the survivor.
    fn list_victims(&self) -> Vec<usize> {
        let cluster = self.simulation.node(SURVIVOR).cluster().unwrap();
        let is_member = |node: &usize| {
            let daemon = self.simulation.machines[*node].running();
            daemon.is_some_and(|daemon| cluster.layout.member(daemon.node.uid).is_some())
        };
        (1..self.simulation.machines.len()).filter(is_member).collect()
    }

    fn write_keys(&mut self, via: usize) {
        self.ledger.write_keys(&self.simulation, via, &self.plan.workloads, &mut self.rng);
    }

    /// Deletes some keys, and sometimes waits until their tombstones can be collected.
    fn delete_keys(&mut self) {
        self.ledger.delete_keys(&self.simulation, SURVIVOR, &mut self.rng);
        let grace_period_ms = self.plan.cluster.gc_after_ms;
        if grace_period_ms <= COLLECTION_MS_MAX && self.rng.percent_chance(50) {
            self.wait(2 * grace_period_ms);
        }
    }

    fn wait(&self, duration_ms: u64) {
        for _ in 0..duration_ms.div_ceil(STEP_MS) {
            time::sleep(Duration::from_millis(STEP_MS));
            shadow::lock().check_step();
        }
    }

    fn start_join(&mut self) {
        let (spare, regions) = (self.plan.cluster.members, &self.plan.cluster.regions);
        let (name, address) = (name_of(spare), address_of(spare).to_string());
        let member =
            NewMember { name, address, region: regions[spare].into(), ..Default::default() };
        let outcome = self.simulation.apply(vec![wrap(Change::Add(member))], &[]);
        report::log(format_args!("join: {outcome:?}"));
    }

    fn inject(&mut self, disaster: Disaster) {
        let mut victims = self.list_victims();
        victims.sort_by_cached_key(|_| self.rng.below(1 << 30));
        let Some(&victim) = victims.first() else { return };
        eprintln!("{:6} {disaster:?}, starting with {}", now_ms(), name_of(victim));
        shadow::lock().record_outage();
        let regions = &self.plan.cluster.regions;
        match disaster {
            Disaster::NodeLoss => self.lose(&[victim]),
            Disaster::MajorityLoss => self.lose(&victims[..victims.len() / 2 + 1]),
            Disaster::RegionLoss => {
                victims.retain(|node| regions[*node] == regions[victim]);
                self.lose(&victims);
            }
            Disaster::StaleSurvivor => self.recover_through_stale_node(&victims),
            Disaster::Wipe | Disaster::Restore => {
                self.crash(victim);
                shadow::lock().record_loss(victim);
                self.ledger.record_wipe(&self.simulation);
                let storage = &mut self.simulation.machines[victim].storage;
                match self.snapshots.get(&victim).filter(|_| disaster == Disaster::Restore) {
                    Some(snapshot) => *storage = snapshot.snapshot(),
                    None => storage.disk = Arc::default(),
                }
                if disaster == Disaster::Restore {
                    // The guarantees assume that a restored node can reach a node that knows better.
                    self.simulation.network.heal();
                }
                self.full.remove(&victim);
                self.simulation.restart(victim);
            }
            Disaster::FullDisk => {
                self.simulation.machines[victim].storage.disk.set_full(true);
                self.full.insert(victim);
            }
            Disaster::Partition => {
                self.simulation.isolate(&victims[..victims.len().min(2)]);
                self.wait(DETECTION_MS);
                [victim, SURVIVOR].into_iter().for_each(|via| self.write_keys(via));
                self.delete_keys();
            }
        }
    }

    fn crash(&mut self, node: usize) {
        self.simulation.crash(node);
        shadow::lock().record_crash(node);
    }

    /// Stops `nodes` permanently.
    fn lose(&mut self, nodes: &[usize]) {
        nodes.iter().for_each(|node| self.crash(*node));
        self.responder.lost.extend(nodes);
        self.ledger.record_loss(&self.simulation);
    }

    fn recover_through_stale_node(&mut self, victims: &[usize]) {
        // A transition in progress would be a change that moves data.
        self.recover();
        let victims =
            Vec::from_iter(self.list_victims().into_iter().filter(|it| victims.contains(it)));
        let [returning, others @ ..] = &victims[..] else { return };
        // With a second stale node, the recovered side has a majority without the returning one.
        let (also_stale, lost) = others.split_at(usize::from(others.len() >= 3));
        let stale = [&[SURVIVOR], also_stale].concat();
        if lost.is_empty()
            || !self.responder.lost.is_subset(&self.list_removed())
            || !self.full.is_empty()
        {
            return;
        }
        stale.iter().for_each(|node| self.crash(*node));
        let r = self.simulation.node(*returning).cluster().unwrap().keyspace("").unwrap().r;
        let set = SetKeyspace {
            name: "default".into(),
            r: Some(if r == 1 { 2 } else { 1 }),
            ..Default::default()
        };
        let outcome =
            self.simulation.apply_via(*returning, vec![wrap(Change::SetKeyspace(set))], &[]);
        let has_abandoned_keyspace =
            self.rng.percent_chance(50) && self.abandon_keyspace(*returning);
        time::sleep(Duration::from_millis(self.rng.pick(&[0, 3000])));
        self.simulation.isolate(&stale);
        stale.iter().for_each(|node| self.simulation.restart(*node));
        self.write_keys(*returning);
        self.lose(lost);
        self.crash(*returning);
        self.simulation.network.heal();
        let until_ms = now_ms() + RECOVERY_MS;
        while !self.responder.follow_advice(&self.simulation, SURVIVOR) {
            if now_ms() > until_ms {
                report::fail("recoverability", "the stale node does not accept a forced recovery");
            }
            time::sleep(Duration::from_secs(5));
        }
        if outcome.is_ok() {
            Milestone::AbandonedBranch.reach();
        }
        if has_abandoned_keyspace {
            self.check_abandoned_keyspace(*returning);
        } else {
            self.simulation.restart(*returning);
        }
        self.recover();
    }

    /// Creates and fills a keyspace that the survivor does not know of, and returns whether that worked.
    fn abandon_keyspace(&mut self, via: usize) -> bool {
        let was_created = self.create_keyspace(via);
        time::sleep(Duration::from_secs(1));
        let is_stored =
            |key: &&str| self.simulation.put(via, RECREATED_KEYSPACE, key, None).is_ok();
        was_created && ABANDONED_KEYS.into_iter().filter(is_stored).count() > 0
    }

    /// Creates the abandoned keyspace again, and checks that the returning node does not bring its key.
    /// That node must stay out of the cluster, so the operator gives it up.
    fn check_abandoned_keyspace(&mut self, returning: usize) {
        self.wait(DETECTION_MS);
        let is_recreated = self.create_keyspace(SURVIVOR);
        self.simulation.restart(returning);
        time::sleep(Duration::from_secs(15));
        if is_recreated {
            let exists = |key| self.simulation.exists(SURVIVOR, RECREATED_KEYSPACE, key, None);
            if ABANDONED_KEYS.into_iter().any(|key| exists(key).is_ok_and(|exists| exists)) {
                report::fail(
                    "abandoned data",
                    "a key has reappeared in a new keyspace of the same name",
                );
            }
            Milestone::KeyspaceRecreated.reach();
        }
        self.lose(&[returning]);
    }

    fn create_keyspace(&self, via: usize) -> bool {
        // A forced recovery can leave only two members.
        let keyspace =
            Keyspace { n: 2, r: 2, w: 1, ..make_keyspace(RECREATED_KEYSPACE, Mode::Strict) };
        let changes = vec![wrap(Change::CreateKeyspace(keyspace))];
        // Only a decided change can be abandoned. A provisional one is merged with the recovery.
        let force: &[&str] = if via == SURVIVOR { &["minority"] } else { &[] };
        let created = self.simulation.apply_via(via, changes, force);
        report::log(format_args!(
            "{} creates a keyspace: {:?}",
            name_of(via),
            created.as_ref().err()
        ));
        created.is_ok()
    }

    fn list_removed(&self) -> BTreeSet<usize> {
        let layout = Arc::clone(&self.simulation.node(SURVIVOR).cluster().unwrap().layout);
        let nodes = 0..self.simulation.machines.len();
        nodes.filter(|node| layout.member_named(&name_of(*node)).is_none()).collect()
    }

    /// Follows the advice until the cluster serves requests, and then checks the keys.
    fn recover(&mut self) {
        self.simulation.network.heal();
        let until_ms = now_ms() + RECOVERY_MS;
        loop {
            self.wait(DETECTION_MS);
            if let Some(node) = find_node_to_stop(&self.simulation, SURVIVOR) {
                self.lose(&[node]);
                continue;
            }
            if self.responder.follow_advice(&self.simulation, SURVIVOR) {
                continue;
            }
            match self.check_service().and_then(|()| self.check_keys()) {
                Ok(()) => return,
                Err(problem) if now_ms() < until_ms => report::log(format_args!("{problem}")),
                Err(problem) => {
                    let view = self.simulation.view(SURVIVOR);
                    let stuck = Vec::from_iter(
                        self.simulation.list_ops(SURVIVOR).into_iter().flat_map(|op| op.stuck),
                    );
                    report::fail(
                        "recoverability",
                        format!("{problem}; {:?}; {stuck:?}", view.verdict),
                    );
                }
            }
        }
    }

    fn check_service(&self) -> Result<(), String> {
        let cluster = self.simulation.node(SURVIVOR).cluster().unwrap();
        for index in self.list_victims().into_iter().chain([SURVIVOR]) {
            let (node, name) = (self.simulation.node(index), name_of(index));
            if !node.cluster().is_ok_and(|own| own.layout.id() == cluster.layout.id()) {
                return Err(format!("{name} has not rejoined"));
            }
            if !node.read_eligibility.is_eligible() {
                return Err(format!("{name} has not recovered its data"));
            }
        }
        let has_exited = |member: &&kvd_core::placement::layout::Member| {
            let index = member.name[1..].parse::<usize>().unwrap() - 1;
            !self.responder.lost.contains(&index)
                && self.simulation.machines[index].running().is_none()
        };
        if let Some(member) = cluster.layout.members().iter().find(has_exited) {
            report::fail("node liveness", format!("{} has exited", member.name));
        }
        let view = self.simulation.view(SURVIVOR);
        // The plans have announced any data loss, which only a restore from a backup resolves.
        let losses = [kvd_conditions::Kind::KeysLost, kvd_conditions::Kind::KeysMayBeMissing];
        let is_critical = view.health.unwrap().conditions.iter().any(|condition| {
            condition.level() == Level::Critical
                && losses.iter().all(|it| it.code() != condition.code)
        });
        if is_critical || !view.ops.is_empty() {
            return Err("the cluster is critical, or an operation is in progress".into());
        }
        for keyspace in cluster.layout.keyspaces().values() {
            for number in 0..PROBES_PER_KEYSPACE {
                let key = format!("probe{}-{number}/", now_ms());
                let put = self.simulation.put(SURVIVOR, &keyspace.name, &key, None);
                put.map_err(|status| {
                    format!("a put to {} failed: {}", keyspace.name, status.message())
                })?;
            }
        }
        Ok(())
    }

    /// Checks that a key is missing only if a plan announced the loss of its only copies.
    fn check_keys(&mut self) -> Result<(), String> {
        let lost = self.ledger.check(&self.simulation, SURVIVOR)?;
        // A lost node that is still a member has not been given up yet.
        if self.responder.lost.is_subset(&self.list_removed()) {
            for (keyspace, partitions) in lost {
                let announced = self.responder.announced.get(&keyspace).copied().unwrap_or(0);
                if partitions.len() > announced as usize {
                    let count = partitions.len();
                    return Err(format!(
                        "{count} partitions of {keyspace} lost keys, but the plans announced {announced}"
                    ));
                }
                Milestone::AnnouncedLoss.reach();
            }
        }
        Ok(())
    }
}
