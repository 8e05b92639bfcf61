//! Starts a local cluster or one of its nodes, and waits until it is ready.

use super::nodes::{Nodes, POLL_INTERVAL, Views, find_newest};
use super::process::describe_exit;
use super::redis;
use super::settings::Role;
use anyhow::{Context, bail};
use kvd_runtime::clock;
use proto::client::Client;
use proto::v1::{ClusterView, InitClusterRequest, NewMember, NodeState};
use std::time::Duration;
use tokio::time::sleep;

pub(super) const CLUSTER_NAME: &str = "dev";

/// Timeout for the nodes to respond and to connect to each other.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a restarted node is given to connect to its peers. A network partition may prevent it.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Starts the current members and the blank nodes, and initializes the cluster if it is new. Returns the
/// newest view once the members see each other as up.
pub(super) async fn start_cluster(nodes: &mut Nodes) -> anyhow::Result<ClusterView> {
    let deadline = clock::now() + START_TIMEOUT;
    loop {
        while let Some((index, status)) = nodes.reap_any() {
            if !status.success() {
                let name = &nodes.settings.nodes[index].name;
                bail!("{name} {}; see its log above", describe_exit(status));
            }
            // A node exits when it learns of its removal.
            nodes.set_role(index, Role::Removed);
        }
        spawn_missing_nodes(nodes).await?;

        let views = nodes.refresh().await;
        let unresponsive = nodes.processes.keys().find(|index| !views.contains_key(index));
        match (unresponsive, find_newest(&views)) {
            (Some(index), _) if clock::now() > deadline => {
                let address = nodes.settings.nodes[*index].listen;
                bail!("no response from {address} within {} s", START_TIMEOUT.as_secs());
            }
            (Some(_), _) => {}
            (None, None) => initialize(nodes).await?,
            (None, Some(newest)) => {
                newest.nodes.iter().try_for_each(|member| nodes.adopt(member))?;
                if list_missing_nodes(nodes).is_empty() && are_members_connected(nodes, &views) {
                    prepare_redis(nodes, &views).await?;
                    return Ok(newest.clone());
                }
                if clock::now() > deadline {
                    let seconds = START_TIMEOUT.as_secs();
                    bail!("the nodes did not connect to each other within {seconds} s");
                }
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Starts one node and waits until it responds. Returns whether the running members are connected.
pub(super) async fn start_node(nodes: &mut Nodes, index: usize) -> anyhow::Result<bool> {
    let name = nodes.settings.nodes[index].name.clone();
    nodes.spawn(index).await?;

    let started = clock::now();
    loop {
        let views = nodes.refresh().await;
        let exit = nodes.reap(index);
        if exit.is_some_and(|status| status.success()) {
            nodes.set_role(index, Role::Removed);
        }
        let role = nodes.settings.nodes[index].role;
        if role == Role::Removed {
            bail!(describe_removal(&name));
        }
        if let Some(status) = exit {
            bail!("{name} {}; see the cluster's log", describe_exit(status));
        }

        let waited = clock::now() - started;
        if views.contains_key(&index) {
            let is_connected = role == Role::Blank || are_members_connected(nodes, &views);
            if is_connected || waited > RECONNECT_TIMEOUT {
                return Ok(is_connected);
            }
        } else if waited > START_TIMEOUT {
            let seconds = START_TIMEOUT.as_secs();
            bail!(
                "{name} is running but did not respond within {seconds} s; see the cluster's log"
            );
        }
        sleep(POLL_INTERVAL).await;
    }
}

pub(super) fn describe_removal(name: &str) -> String {
    format!(
        "{name} was removed from the cluster and cannot be restarted; to start a new node, use \
         `kvd dev add`"
    )
}

fn list_missing_nodes(nodes: &Nodes) -> Vec<usize> {
    let is_missing = |index: &usize| {
        nodes.settings.nodes[*index].role != Role::Removed && !nodes.processes.contains_key(index)
    };
    (0..nodes.settings.nodes.len()).filter(is_missing).collect()
}

async fn spawn_missing_nodes(nodes: &mut Nodes) -> anyhow::Result<()> {
    for index in list_missing_nodes(nodes) {
        nodes.spawn(index).await?;
    }
    Ok(())
}

/// Returns the members that responded. A member that has lost its data directory is blank, and is omitted
/// so that the cluster can start and the member can be replaced.
fn list_live_members(nodes: &Nodes, views: &Views) -> Vec<usize> {
    let joined = views.iter().filter(|(_, view)| !view.id.is_empty()).map(|(index, _)| *index);
    joined.filter(|index| nodes.settings.nodes[*index].role == Role::Member).collect()
}

fn are_members_connected(nodes: &Nodes, views: &Views) -> bool {
    let members = list_live_members(nodes, views);
    let sees_as_up = |view: &ClusterView, index: usize| {
        let node = &nodes.settings.nodes[index];
        view.nodes.iter().any(|member| node.is(member) && member.state() == NodeState::Up)
    };
    members.iter().all(|observer| members.iter().all(|index| sees_as_up(&views[observer], *index)))
}

async fn initialize(nodes: &Nodes) -> anyhow::Result<()> {
    let members = nodes.settings.members().map(|node| NewMember {
        name: node.name.clone(),
        address: node.advertise.to_string(),
        region: node.region.clone(),
        zone: node.zone.clone(),
        weight: 1,
    });
    let request = InitClusterRequest {
        name: CLUSTER_NAME.into(),
        members: members.collect(),
        default_keyspace: None,
    };
    let client = nodes.processes.values().find_map(|process| process.client.as_ref());
    let client = client.context("all nodes have exited")?;
    client.admin().init_cluster(request).await.context("failed to initialize the cluster")?;
    Ok(())
}

async fn prepare_redis(nodes: &Nodes, views: &Views) -> anyhow::Result<()> {
    if nodes.settings.nodes.iter().all(|node| node.redis.is_none()) {
        return Ok(());
    }
    let members = list_live_members(nodes, views);
    let clients: Vec<Client> =
        members.iter().filter_map(|index| nodes.processes.get(index)?.client.clone()).collect();
    redis::prepare_databases(&clients, &nodes.redis_flags, START_TIMEOUT).await
}
