//! `kvd dev --redis`: chooses the nodes' Redis ports, and creates and maps two databases.

use super::ports;
use super::settings::Settings;
use crate::config::redis::DevRedisFlags;
use anyhow::Context;
use proto::client::Client;
use proto::v1::change::Change::{self as ChangeKind, CreateKeyspace, MapRedisDatabase};
use proto::v1::{
    ApplyPlanRequest, Change, Conflicts, GetLayoutRequest, Keyspace, LayoutView, MakePlanRequest,
    Mode, RedisDatabase,
};
use std::net::SocketAddr;
use std::time::Duration;

/// The port that Redis clients connect to by default.
const DEFAULT_PORT: u16 = 6379;

/// The keyspaces of databases 0 and 1, and whether each is linearizable.
const KEYSPACES: [(&str, bool); 2] = [("redis", true), ("redis-cache", false)];

/// Gives each node a Redis address if the Redis protocol is enabled.
pub(super) fn assign_addresses(
    flags: &DevRedisFlags,
    settings: &mut Settings,
) -> anyhow::Result<()> {
    let count = settings.nodes.len() as u16;
    let first = if flags.is_enabled && flags.port.is_none() && settings.picks_ports {
        Some(ports::pick(count)?)
    } else {
        let next_port = settings.ports().max().unwrap_or_default().saturating_add(1);
        choose_port(flags, settings.base_port, next_port, count)?
    };

    for (offset, node) in (0..).zip(&mut settings.nodes) {
        node.redis = first.map(|first| (node.listen.ip(), first + offset).into());
    }
    Ok(())
}

/// Returns the Redis port of the first node, or `None` if the Redis protocol is disabled. `next_port`
/// is the first port that the cluster does not use otherwise.
fn choose_port(
    flags: &DevRedisFlags,
    base_port: u16,
    next_port: u16,
    nodes: u16,
) -> anyhow::Result<Option<u16>> {
    let default = if base_port == proto::DEFAULT_PORT { DEFAULT_PORT } else { next_port };
    let port = flags.is_enabled.then(|| flags.port.unwrap_or(default));
    if port.is_some_and(|port| port.checked_add(nodes - 1).is_none()) {
        anyhow::bail!("the Redis ports would exceed port 65535; choose a lower --redis-port");
    }
    Ok(port)
}

/// Checks that a Redis port is free, because a Redis server on this machine may be using it.
pub(super) fn check_available(address: SocketAddr) -> anyhow::Result<()> {
    let bound = std::net::TcpListener::bind(address).map(drop);
    bound.with_context(|| {
        format!("cannot listen on {address}: choose another port with --redis-port")
    })
}

/// Creates the databases unless some are already mapped, adds the requested flags to database 0, and
/// waits until every node has the result.
pub(super) async fn prepare_databases(
    clients: &[Client],
    flags: &DevRedisFlags,
    timeout: Duration,
) -> anyhow::Result<()> {
    let deadline = kvd_runtime::clock::now() + timeout;
    for (index, client) in clients.iter().enumerate() {
        loop {
            let layout = client.admin().get_layout(GetLayoutRequest {}).await?.into_inner();
            let changes = list_missing_changes(&layout, flags)?;
            if changes.is_empty() {
                break;
            }
            // A plan fails until the nodes have activated the protocol level and agree on the layout.
            let result = if index == 0 { apply_changes(client, changes).await } else { Ok(()) };
            if kvd_runtime::clock::now() > deadline {
                result.context("failed to map the Redis databases")?;
                anyhow::bail!("the Redis databases did not reach every node in time");
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
    Ok(())
}

fn list_missing_changes(
    layout: &LayoutView,
    flags: &DevRedisFlags,
) -> anyhow::Result<Vec<ChangeKind>> {
    if layout.redis_databases.is_empty() {
        return Ok(list_initial_changes(layout, flags));
    }
    if !flags.non_atomic_multi && !flags.multi_key_scripts {
        return Ok(Vec::new());
    }
    let current = layout.redis_databases.iter().find(|database| database.number == 0).context(
        "--non-atomic-multi and --multi-key-scripts apply to database 0, which is not mapped; omit \
         them, and see `kvctl redis map --help`",
    )?;
    let mut requested = current.clone();
    requested.non_atomic_multi |= flags.non_atomic_multi;
    requested.multi_key_scripts |= flags.multi_key_scripts;
    Ok(Vec::from_iter((requested != *current).then_some(MapRedisDatabase(requested))))
}

fn list_initial_changes(layout: &LayoutView, flags: &DevRedisFlags) -> Vec<ChangeKind> {
    let in_region = |region| layout.members.iter().filter(|it| it.region == region).count();
    let smallest_region = layout.members.iter().map(|it| in_region(it.region.clone())).min();
    let mut changes = Vec::new();
    for (number, (name, is_linearizable)) in (0..).zip(KEYSPACES) {
        let (mode, conflicts) = match is_linearizable {
            true => (Mode::Linearizable, Conflicts::Unspecified),
            false => (Mode::Sloppy, Conflicts::Newest),
        };
        if !layout.keyspaces.iter().any(|keyspace| keyspace.name == name) {
            changes.push(CreateKeyspace(Keyspace {
                name: name.into(),
                n: smallest_region.unwrap_or(1).min(3) as u32,
                n_origin: proto::v1::NOrigin::Automatic.into(),
                mode: mode.into(),
                conflicts: conflicts.into(),
                ..Default::default()
            }));
        }
        let (keyspace, scripts) = (name.into(), is_linearizable);
        changes.push(MapRedisDatabase(RedisDatabase {
            number,
            keyspace,
            scripts,
            non_atomic_multi: is_linearizable && flags.non_atomic_multi,
            multi_key_scripts: is_linearizable && flags.multi_key_scripts,
            ..Default::default()
        }));
    }
    changes
}

async fn apply_changes(client: &Client, changes: Vec<ChangeKind>) -> anyhow::Result<()> {
    let changes: Vec<Change> = changes.into_iter().map(|it| Change { change: Some(it) }).collect();
    let plan = client
        .admin()
        .make_plan(MakePlanRequest { changes: changes.clone(), bytes_per_second: None })
        .await?;
    let (digest, by) = (plan.into_inner().digest, "kvd dev".into());
    client
        .admin()
        .apply_plan(ApplyPlanRequest { changes, digest, by, ..Default::default() })
        .await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_port_depends_on_the_base_port() {
        let flags = DevRedisFlags { is_enabled: true, ..Default::default() };
        let choose = |base_port: u16| choose_port(&flags, base_port, base_port + 3, 3).unwrap();
        assert_eq!(choose(proto::DEFAULT_PORT), Some(DEFAULT_PORT));
        assert_eq!(choose(9000), Some(9003));
    }
}
