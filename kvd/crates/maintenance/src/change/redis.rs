//! Validates and describes the changes to the mapping of Redis databases.

use kvd_cluster::node::Cluster;
use kvd_core::placement::layout::{Change, Keyspace, Layout, RedisOptions};
use kvd_net::errors::{self, Failure};
use proto::v1::{RedisDatabase, change};

/// The name of a database's keyspace and the database's options, or `None` if it is not mapped.
type Target = Option<(String, RedisOptions)>;

/// A change to one database's mapping.
pub(super) struct MappingChange {
    pub change: Change,
    pub line: String,
    pub undo: change::Change,
}

/// Returns the mapped Redis databases in ascending order.
pub(crate) fn list_databases(layout: &Layout) -> Vec<RedisDatabase> {
    let databases = layout.redis_databases();
    databases.map(|(at, it, options)| to_wire(at, Some((it.name.clone(), options)))).collect()
}

/// Resolves a new, changed or removed mapping. Returns `None` if it equals the mapping after the
/// `planned` changes. The layout checks that the keyspace is suitable.
pub(super) fn resolve_mapping(
    cluster: &Cluster,
    requested: &RedisDatabase,
    planned: &[Change],
) -> Result<Option<MappingChange>, Failure> {
    let RedisDatabase {
        number,
        ref keyspace,
        non_atomic_multi,
        weak_conditions,
        scripts,
        concurrent_keys,
        multi_key_scripts,
    } = *requested;
    let invalid = |reason| errors::invalid_argument("invalid Redis database", reason);
    let number = u8::try_from(number)
        .map_err(|_| invalid(format!("the number must be at most {}, got {number}", u8::MAX)))?;
    let options = RedisOptions {
        non_atomic_multi,
        weak_conditions,
        scripts,
        concurrent_keys,
        multi_key_scripts,
    };
    let is_created =
        |change: &Change| matches!(change, Change::CreateKeyspace(it) if it.name == *keyspace);
    if keyspace.is_empty() && options != RedisOptions::default() {
        return Err(invalid("options require a keyspace".into()));
    } else if !keyspace.is_empty() && !planned.iter().any(is_created) {
        cluster.keyspace(keyspace)?;
    }
    let before = find_planned_target(&cluster.layout, number, planned);
    let after = (!keyspace.is_empty()).then(|| (keyspace.clone(), options));
    Ok(describe_change(number, before, after))
}

/// Returns the mappings that the layout removes when it drops `keyspace`.
pub(super) fn list_dropped_mappings(
    layout: &Layout,
    keyspace: &Keyspace,
    planned: &[Change],
) -> Vec<MappingChange> {
    let removal = |number| {
        let before = find_planned_target(layout, number, planned);
        describe_change(number, before.filter(|(name, _)| *name == keyspace.name), None)
    };
    layout.redis_databases().filter_map(|(number, ..)| removal(number)).collect()
}

fn describe_change(number: u8, before: Target, after: Target) -> Option<MappingChange> {
    let line = match (&before, &after) {
        (Some(old), Some(new)) if old != new => {
            format!("Redis database {number}: {} → {}", describe(old), describe(new))
        }
        (None, Some(new)) => format!("+ Redis database {number}: {}", describe(new)),
        (Some(old), None) => format!("- Redis database {number}: {}", describe(old)),
        _ => return None,
    };
    let undo = change::Change::MapRedisDatabase(to_wire(number, before));
    Some(MappingChange { change: Change::MapRedisDatabase(number, after), line, undo })
}

/// Returns a database's mapping, including the changes that the plan has already made to it.
fn find_planned_target(layout: &Layout, number: u8, planned: &[Change]) -> Target {
    let mut current = layout.redis_database(number);
    for change in planned.iter().rev() {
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
        (options.multi_key_scripts, " --multi-key-scripts"),
        (options.concurrent_keys, " --concurrent-keys"),
    ];
    let flags = String::from_iter(flags.iter().filter(|(is_set, _)| *is_set).map(|it| it.1));
    format!("keyspace {keyspace}{flags}")
}

fn to_wire(number: u8, target: Target) -> RedisDatabase {
    let (keyspace, options) = target.unwrap_or_default();
    let RedisOptions {
        non_atomic_multi,
        weak_conditions,
        scripts,
        concurrent_keys,
        multi_key_scripts,
    } = options;
    RedisDatabase {
        number: number.into(),
        keyspace,
        non_atomic_multi,
        weak_conditions,
        scripts,
        concurrent_keys,
        multi_key_scripts,
    }
}
