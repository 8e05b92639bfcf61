//! Validates and describes the changes to the mapping of Redis databases.

use super::intent::{ResolvedChanges, change_to_wire};
use kvd_cluster::node::{Cluster, Node};
use kvd_core::membership::feature::Feature;
use kvd_core::placement::layout::{Change, Keyspace, Layout, RedisOptions};
use kvd_net::errors::{self, Failure};
use proto::v1::{RedisDatabase, change};

/// The name of a database's keyspace and the database's options, or `None` if it is not mapped.
type Target = Option<(String, RedisOptions)>;

/// Returns the mapped Redis databases in ascending order.
pub(crate) fn list_databases(layout: &Layout) -> Vec<RedisDatabase> {
    let databases = layout.redis_databases();
    databases.map(|(at, it, options)| to_wire(at, Some((it.name.clone(), options)))).collect()
}

/// Resolves a new, changed or removed mapping. The layout checks that the keyspace is suitable.
pub(super) fn resolve_mapping(
    node: &Node,
    cluster: &Cluster,
    requested: &RedisDatabase,
    intent: &mut ResolvedChanges,
) -> Result<(), Failure> {
    node.require_feature(Feature::RedisDatabases)?;
    let RedisDatabase { number, ref keyspace, non_atomic_multi, weak_conditions, scripts } =
        *requested;
    let invalid = |reason| errors::invalid_argument("invalid Redis database", reason);
    let number = u8::try_from(number)
        .map_err(|_| invalid(format!("the number must be at most {}, got {number}", u8::MAX)))?;
    let options = RedisOptions { non_atomic_multi, weak_conditions, scripts };
    let is_created =
        |change: &Change| matches!(change, Change::CreateKeyspace(it) if it.name == *keyspace);
    if keyspace.is_empty() && options != RedisOptions::default() {
        return Err(invalid("options require a keyspace".into()));
    } else if !keyspace.is_empty() && !intent.changes.iter().any(is_created) {
        cluster.keyspace(keyspace)?;
    }
    let before = find_planned_target(&cluster.layout, number, intent);
    let after = (!keyspace.is_empty()).then(|| (keyspace.clone(), options));
    intent.lines.push(match (&before, &after) {
        (Some(old), Some(new)) if old != new => {
            format!("Redis database {number}: {} → {}", describe(old), describe(new))
        }
        (None, Some(new)) => format!("+ Redis database {number}: {}", describe(new)),
        (Some(old), None) => format!("- Redis database {number}: {}", describe(old)),
        _ => return Ok(()),
    });
    intent.undo.push(change_to_wire(change::Change::MapRedisDatabase(to_wire(number, before))));
    intent.changes.push(Change::MapRedisDatabase(number, after));
    Ok(())
}

/// Describes the mappings that are removed with a dropped keyspace, and adds their undo steps.
pub(super) fn describe_dropped_mappings(
    layout: &Layout,
    keyspace: &Keyspace,
    intent: &mut ResolvedChanges,
) {
    for (number, ..) in layout.redis_databases() {
        let planned = find_planned_target(layout, number, intent);
        if let Some(target) = planned.filter(|(name, _)| *name == keyspace.name) {
            intent.lines.push(format!("- Redis database {number}: {}", describe(&target)));
            let undo = change::Change::MapRedisDatabase(to_wire(number, Some(target)));
            intent.undo.push(change_to_wire(undo));
        }
    }
}

/// Returns a database's mapping, including the changes that the plan has already made to it.
fn find_planned_target(layout: &Layout, number: u8, intent: &ResolvedChanges) -> Target {
    let mut current = layout.redis_database(number);
    for change in intent.changes.iter().rev() {
        match change {
            Change::MapRedisDatabase(at, target) if *at == number => return target.clone(),
            Change::DropKeyspace(id) => current = current.filter(|(it, _)| it.id() != *id),
            _ => {}
        }
    }
    current.map(|(keyspace, options)| (keyspace.name.clone(), options))
}

fn describe((keyspace, options): &(String, RedisOptions)) -> String {
    let flags = [
        (options.non_atomic_multi, " --non-atomic-multi"),
        (options.weak_conditions, " --weak-conditions (unsafe for locks)"),
        (options.scripts, " --scripts"),
    ];
    let flags = String::from_iter(flags.iter().filter(|(is_set, _)| *is_set).map(|it| it.1));
    format!("keyspace {keyspace}{flags}")
}

fn to_wire(number: u8, target: Target) -> RedisDatabase {
    let (keyspace, options) = target.unwrap_or_default();
    let RedisOptions { non_atomic_multi, weak_conditions, scripts } = options;
    RedisDatabase { number: number.into(), keyspace, non_atomic_multi, weak_conditions, scripts }
}
