//! Checks that a request succeeds, without a client retry, if its node and a quorum are stable. The
//! other nodes may fail in any way, before or during the request.

use super::plan::{Workload, WorkloadKind};
use super::report::{self, Milestone, now_ms};
use super::world::{World, sleep_ms};
use crate::simulation::{address_of, name_of};
use futures_util::future::join_all;
use kvd::simulation::Node;
use kvd_core::id::Uid;
use kvd_core::key::Key;
use proto::client::Client;
use proto::v1::{GetRequest, Mode, PutRequest, Quorum};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tests::rng::Rng;

/// The time for which a node must have been free of faults before a request starts.
const STABLE_MS: u64 = 10_000;

const TIMEOUT_MS: u32 = 20_000;

const INTERVAL_MS: usize = 500;

/// The number of additional requests at the start of each fault.
const PROBES_PER_FAULT: usize = 16;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Request {
    Get,
    Put,
    /// A put that the node precedes with a read.
    Replace,
}

struct Probe {
    world: Arc<World>,
    workload: Workload,
    request: Request,
    key: String,
    via: usize,
    started_ms: u64,
}

pub(super) async fn run(world: Arc<World>, mut rng: Rng) {
    let plan = &world.plan;
    let interval_ms = if plan.has_busy_keys { INTERVAL_MS / 16 } else { INTERVAL_MS };
    let mut times_ms = Vec::from_iter((0..plan.run_ms).step_by(interval_ms));
    let starts_ms = BTreeSet::from_iter(plan.faults().map(|(at_ms, _)| at_ms));
    times_ms.extend(starts_ms.into_iter().flat_map(|at_ms| [at_ms; PROBES_PER_FAULT]));
    times_ms.sort_unstable();
    let mut probes = Vec::new();
    for at_ms in times_ms {
        sleep_ms(at_ms.saturating_sub(now_ms())).await;
        let workload = rng.pick(&plan.workloads);
        let probe = Probe {
            world: Arc::clone(&world),
            request: rng.pick(&[
                Request::Get,
                Request::Get,
                Request::Put,
                Request::Put,
                Request::Replace,
            ]),
            key: choose_key(&world, &workload, &mut rng),
            workload,
            via: rng.below(plan.cluster.members + 1),
            started_ms: now_ms(),
        };
        // A truncation may fail the requests that are in flight.
        if probe.workload.kind != WorkloadKind::Truncation {
            probes.push(tokio::spawn(probe.run()));
        }
    }
    join_all(probes).await;
    world.wait_until_healed().await;
}

/// Returns a new key, preferably one whose replicas are affected by faults.
fn choose_key(world: &World, workload: &Workload, rng: &mut Rng) -> String {
    if world.plan.has_busy_keys && workload.is_linearizable() {
        return "probe/".into();
    }
    let active = world
        .plan
        .faults()
        .filter(|(at_ms, fault)| (*at_ms..at_ms + fault.duration_ms).contains(&now_ms()));
    let affected =
        Vec::from_iter(active.flat_map(|(_, fault)| &fault.nodes).map(|it| world.uids[*it]));
    let cluster = world.state().nodes.iter().find_map(|it| it.running.as_ref()?.cluster().ok());
    let count_affected = |key: &String| {
        let cluster = cluster.as_ref()?;
        let key =
            Key::new(cluster.keyspace(&workload.keyspace.name).ok()?.id(), key.clone().into())
                .ok()?;
        let config = cluster.history.configs(key.keyspace(), key.token()).pop()?;
        Some(config.members.iter().filter(|it| affected.contains(it)).count())
    };
    (0..4).map(|_| format!("probe{:x}/", rng.next_u64())).max_by_key(count_affected).unwrap()
}

impl Probe {
    async fn run(self) {
        let Some(node) = self.world.state().nodes[self.via].running.clone() else { return };
        if !self.must_succeed(&node) {
            return;
        }
        let mut replicas = self.replicas(&node);
        let result = self.send().await;
        replicas.extend(self.replicas(&node));
        let Self { request, key, started_ms, .. } = &self;
        let (keyspace, via) = (&self.workload.keyspace.name, name_of(self.via));
        let summary =
            format!("{request:?} {keyspace} {key} through {via} from {started_ms} ms: {result:?}");
        report::log(format_args!("{summary}"));
        if self.must_succeed(&node) {
            match result {
                Err(_) => report::fail("availability", summary),
                Ok(Some(quorum)) if self.counts_fallbacks(&quorum, &replicas) => {
                    report::fail("read quorum", summary)
                }
                Ok(_) => {}
            }
            if !self.world.uids[..self.world.plan.cluster.members]
                .iter()
                .all(|it| self.is_stable(*it))
            {
                Milestone::ProbeDuringFault.reach();
            }
        }
    }

    /// Sends the request, and returns the quorum of a get.
    async fn send(&self) -> Result<Option<Quorum>, String> {
        let address = [address_of(self.via).to_string()];
        let client = Client::connect(&address, Duration::from_secs(2)).await;
        let mut kv = client.map_err(|error| format!("{error:?}"))?.kv();
        let (keyspace, key) = (self.workload.keyspace.name.clone(), self.key.clone().into());
        let result = if self.request == Request::Get {
            let get = GetRequest { keyspace, key, timeout_ms: TIMEOUT_MS, ..Default::default() };
            kv.get(get).await.map(|reply| reply.into_inner().quorum)
        } else {
            let replace = self.request == Request::Replace;
            let put =
                PutRequest { keyspace, key, replace, timeout_ms: TIMEOUT_MS, ..Default::default() };
            kv.put(PutRequest { value: "probe".into(), ..put }).await.map(|_| None)
        };
        result.map_err(|status| status.message().to_owned())
    }

    /// Returns whether a get relied on a fallback, which may lack a write that a replica has.
    fn counts_fallbacks(&self, quorum: &Quorum, replicas: &[String]) -> bool {
        let responses = quorum.replied.iter().filter(|name| replicas.contains(name)).count();
        self.workload.keyspace.mode() == Mode::Sloppy && responses < quorum.needed as usize
    }

    /// Returns the names of the key's replicas in all active layouts.
    fn replicas(&self, node: &Node) -> Vec<String> {
        let cluster = node.cluster().unwrap();
        let keyspace = cluster.keyspace(&self.workload.keyspace.name).unwrap().id();
        let token = Key::new(keyspace, self.key.clone().into()).unwrap().token();
        cluster.names_of(cluster.history.configs(keyspace, token).iter().flat_map(|it| &it.members))
    }

    fn is_stable(&self, uid: Uid) -> bool {
        let since_ms = self.started_ms.saturating_sub(STABLE_MS);
        self.world.state().nodes[self.world.index_of(uid)].is_stable_since(since_ms)
    }

    fn must_succeed(&self, node: &Node) -> bool {
        let Ok(cluster) = node.cluster() else { return false };
        if !self.is_stable(node.uid) || cluster.layout.member(node.uid).is_none() {
            return false;
        }
        let keyspace = cluster.keyspace(&self.workload.keyspace.name).unwrap();
        if keyspace.quota.is_limited() {
            return false;
        }
        let token = Key::new(keyspace.id(), self.key.clone().into()).unwrap().token();
        let configs = cluster.history.configs(keyspace.id(), token);
        let region_of = |uid: Uid| self.world.plan.cluster.regions[self.world.index_of(uid)];
        let uses_fallbacks =
            self.workload.keyspace.mode() == Mode::Sloppy && self.request != Request::Get;
        let mut fallbacks = Vec::from_iter(cluster.layout.members().iter().map(|it| it.uid));
        fallbacks.retain(|uid| {
            uses_fallbacks
                && self.is_stable(*uid)
                && cluster.history.holders().may_store(*uid, keyspace.id(), token)
                && configs.iter().all(|config| !config.members.contains(uid))
        });
        let mut groups = configs.iter().flat_map(|config| {
            let is_local = config.has_group(&cluster.region);
            let region = &cluster.region;
            config.groups().filter(move |it| !is_local || it.region.is_none_or(|it| it == region))
        });
        // A fallback replaces one replica, in its own region.
        groups.all(|group| {
            let mut take_fallback = |replica: Uid| {
                let position = fallbacks.iter().position(|it| region_of(*it) == region_of(replica));
                position.map(|position| fallbacks.remove(position)).is_some()
            };
            let available =
                group.members.iter().filter(|it| self.is_stable(**it) || take_fallback(**it));
            let needed = if uses_fallbacks { group.w() } else { group.r().max(group.w()) };
            available.count() >= needed.into()
        })
    }
}
