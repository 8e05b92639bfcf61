//! Validates and describes the changes to a keyspace: its replication, its value settings and its
//! truncation.

use super::regions;
use super::resolved::{ResolvedChanges, change_to_wire};
use kvd_cluster::node::wire::{
    compression_from_wire, keyspace_from_wire, keyspace_to_wire, mode_from_wire, mode_to_wire,
    n_origin_from_wire, regions_to_wire, replica_count_from_wire,
};
use kvd_cluster::node::{Cluster, Node};
use kvd_core::membership::feature::Feature;
use kvd_core::placement::layout::{
    Change, ConflictPolicy, DEFAULT_N, Keyspace, Layout, Mode, NOrigin, Quota, RegionId,
};
use kvd_core::value::Codec;
use kvd_net::errors::{self, Failure};
use proto::v1::{self, ConfigureKeyspace, SetKeyspace, change};
use std::collections::BTreeMap;

/// Validates the definition of a keyspace that is added to `layout`.
pub(super) fn resolve_definition(
    node: &Node,
    requested: v1::Keyspace,
    layout: &Layout,
) -> Result<Keyspace, Failure> {
    let mut keyspace = keyspace_from_wire(requested, Some(layout))?;
    let origin = keyspace.n_origin;
    record_n_origin(node, &mut keyspace, origin);
    Ok(keyspace)
}

/// Records the origin of a keyspace's N. It stays unconfirmed if some member could not decode it.
fn record_n_origin(node: &Node, keyspace: &mut Keyspace, origin: NOrigin) {
    let is_supported = node.has_feature(Feature::NOrigins);
    keyspace.set_n_origin(if is_supported { origin } else { NOrigin::Unconfirmed });
}

/// Resolves a change to a keyspace's replicas, quorums or mode.
pub(super) fn resolve_replication(
    node: &Node,
    cluster: &Cluster,
    requested: &SetKeyspace,
    intent: &mut ResolvedChanges,
) -> Result<(), Failure> {
    let before = &find_planned_keyspace(cluster, &requested.name, intent)?;
    let mode = mode_from_wire(requested.mode, before.mode);
    if requested.mode() == v1::Mode::Linearizable && !before.is_linearizable() {
        let reason = "its existing values were not committed through consensus";
        return Err(errors::invalid_argument(
            "an existing keyspace cannot be made linearizable",
            reason,
        ));
    }
    let layout = &cluster.layout;
    let mut after = Keyspace { mode, ..before.clone() };
    regions::apply_replica_counts(&mut after, requested, layout)?;
    let [r, w] = [requested.r, requested.w]
        .map(|count| count.map(|count| replica_count_from_wire(Some(count), 0)));
    after.set_quorums(before, r, w);
    if requested.n.is_some() || !requested.regions.is_empty() {
        record_n_origin(node, &mut after, n_origin_from_wire(requested.n_origin()));
    } else if before.n_origin == NOrigin::Automatic && r.or(w).is_some() {
        // Raising N would override the quorum that the operator has chosen.
        after.set_n_origin(NOrigin::Unconfirmed);
    }
    add_replication_change(layout, before, after, intent)
}

/// Lowers the replication factor of each keyspace for which too few nodes remain. A separate change
/// could not do so, because it would wait for the dead or full nodes that are being removed.
pub(super) fn fit_to_survivors(
    node: &Node,
    cluster: &Cluster,
    intent: &mut ResolvedChanges,
) -> Result<(), Failure> {
    let layout = &cluster.layout;
    let sizes = count_planned_nodes(layout, &intent.changes);
    for current in layout.keyspaces().values() {
        let before = find_planned_keyspace(cluster, &current.name, intent)?;
        let mut after = before.clone();
        after.fit_to_regions(&sizes);
        // Replica counts that the operator has requested are applied or rejected as they are.
        if after.table() == before.table()
            || before.table() != current.table()
            || intent.changes.contains(&Change::DropKeyspace(current.id()))
        {
            continue;
        }
        if before.is_linearizable() || before.is_global {
            (after.r, after.w) = (after.quorum_n() / 2 + 1, after.quorum_n() / 2 + 1);
        }
        record_n_origin(node, &mut after, before.n_origin_after_reduction());
        let remedy = if after.n_origin == NOrigin::Automatic
            && before.quorum_n() <= DEFAULT_N
            && !before.is_global
        {
            "it gets three replicas again in each region that grows to three nodes"
        } else {
            "after adding nodes, restore its N, R and W"
        };
        intent.reductions.push(format!(
            "keyspace {} is reduced from {} to {} because too few nodes remain; {remedy}",
            before.name,
            before.n,
            proto::format::counted(after.n.into(), "replica"),
        ));
        add_replication_change(layout, &before, after, intent)?;
    }
    Ok(())
}

/// Raises each automatic replication factor in the regions that the plan gives enough nodes.
pub(super) fn raise_automatic_n(
    cluster: &Cluster,
    intent: &mut ResolvedChanges,
) -> Result<(), Failure> {
    let layout = &cluster.layout;
    let sizes = count_planned_nodes(layout, &intent.changes);
    for current in layout.keyspaces().values() {
        if !intent.changes.contains(&Change::DropKeyspace(current.id())) {
            let before = find_planned_keyspace(cluster, &current.name, intent)?;
            let mut after = before.clone();
            after.raise_automatic_n(&sizes);
            add_replication_change(layout, &before, after, intent)?;
        }
    }
    Ok(())
}

/// Returns the number of nodes that each region has after `changes`, up to 255.
fn count_planned_nodes(layout: &Layout, changes: &[Change]) -> BTreeMap<RegionId, u8> {
    let mut regions = BTreeMap::from_iter(layout.members().iter().map(|it| (it.uid, &it.region)));
    for change in changes {
        if let Change::Remove { uid, .. } | Change::Replace { uid, .. } = change {
            regions.remove(uid);
        }
        if let Change::Add(member) | Change::Replace { with: member, .. } = change {
            regions.insert(member.uid, &member.region);
        }
    }
    let mut sizes = BTreeMap::<RegionId, u8>::new();
    for region in regions.into_values() {
        let size = sizes.entry(region.clone()).or_default();
        *size = size.saturating_add(1);
    }
    sizes
}

fn add_replication_change(
    layout: &Layout,
    before: &Keyspace,
    after: Keyspace,
    intent: &mut ResolvedChanges,
) -> Result<(), Failure> {
    after.validate().map_err(|error| errors::layout_rejected(&error))?;
    if after != *before {
        let [old, new] = [before, &after].map(|keyspace| format_quorum_settings(keyspace, layout));
        intent.lines.push(match after.n_origin {
            _ if old != new => format!("keyspace {old} → {new}"),
            NOrigin::Explicit => format!("keyspace {new}: confirm N, which stays when nodes join"),
            NOrigin::Automatic => format!("keyspace {new}: raise N when a region has three nodes"),
            NOrigin::Unconfirmed => {
                format!("keyspace {new}: N needs a confirmation when nodes join")
            }
        });
        let v1::Keyspace { regions, scope, n_origin, .. } = keyspace_to_wire(before, layout);
        intent.undo.push(change_to_wire(change::Change::SetKeyspace(SetKeyspace {
            name: before.name.clone(),
            n: regions.is_empty().then_some(before.n.into()),
            regions,
            scope,
            n_origin,
            r: Some(before.r.into()),
            w: Some(before.w.into()),
            mode: Some(mode_to_wire(before.mode).into()),
        })));
        intent.changes.push(Change::SetKeyspace(after));
    }
    Ok(())
}

/// Resolves a change to a keyspace's default TTL, compression or limits.
pub(super) fn resolve_value_settings(
    cluster: &Cluster,
    requested: &ConfigureKeyspace,
    intent: &mut ResolvedChanges,
) -> Result<(), Failure> {
    let before = find_planned_keyspace(cluster, &requested.name, intent)?;
    let after = Keyspace {
        ttl_ms: requested.ttl_ms.unwrap_or(before.ttl_ms),
        compression: requested.compression.map_or(Ok(before.compression), compression_from_wire)?,
        value_bytes_max: requested.value_bytes_max.unwrap_or(before.value_bytes_max),
        quota: Quota {
            rate_max: requested.rate_max.unwrap_or(before.quota.rate_max),
            size_max_bytes: requested.size_max_bytes.unwrap_or(before.quota.size_max_bytes),
        },
        ..before.clone()
    };
    after.validate().map_err(|error| errors::layout_rejected(&error))?;
    if after == before {
        return Ok(());
    }
    let pairs = format_value_settings(&before).into_iter().zip(format_value_settings(&after));
    let changed = pairs.filter(|(old, new)| old != new);
    let changed: Vec<String> =
        changed.map(|((setting, old), (_, new))| format!("{setting} {old} → {new}")).collect();
    intent.lines.push(format!("keyspace {} {}", before.name, changed.join(", ")));
    let compression = keyspace_to_wire(&before, &cluster.layout).compression;
    intent.undo.push(change_to_wire(change::Change::ConfigureKeyspace(ConfigureKeyspace {
        name: before.name,
        ttl_ms: requested.ttl_ms.map(|_| before.ttl_ms),
        compression: requested.compression.map(|_| compression),
        value_bytes_max: requested.value_bytes_max.map(|_| before.value_bytes_max),
        rate_max: requested.rate_max.map(|_| before.quota.rate_max),
        size_max_bytes: requested.size_max_bytes.map(|_| before.quota.size_max_bytes),
    })));
    intent.changes.push(Change::SetKeyspace(after));
    Ok(())
}

/// Returns whether `requested` specifies each setting, and the name of that setting.
pub(super) fn list_value_settings(requested: &ConfigureKeyspace) -> [(bool, &'static str); 5] {
    [
        (requested.ttl_ms.is_some(), "default TTL"),
        (requested.compression.is_some(), "compression"),
        (requested.value_bytes_max.is_some(), "maximum value size"),
        (requested.rate_max.is_some(), "rate limit"),
        (requested.size_max_bytes.is_some(), "size limit"),
    ]
}

/// Resolves the truncation of a keyspace. A truncation has no undo step.
pub(super) fn resolve_truncation(
    cluster: &Cluster,
    name: &str,
    intent: &mut ResolvedChanges,
) -> Result<(), Failure> {
    // Other requests treat an empty name as the default keyspace. A truncation requires a name.
    if name.is_empty() {
        return Err(errors::invalid_argument("invalid truncation", "the keyspace name is empty"));
    }
    let keyspace = cluster.keyspace(name)?;
    if keyspace.is_linearizable() && cluster.history.transitions().is_rebalancing(keyspace.id()) {
        let reason = format!(
            "cannot truncate linearizable keyspace {name} while it is being rebalanced, because a lock could have two holders"
        );
        return Err(errors::plan_rejected(
            reason,
            "wait for the operation to finish\nkvctl ops list",
        ));
    }
    let change = Change::TruncateKeyspace(keyspace.clone());
    if !intent.changes.contains(&change) {
        intent.lines.push(format!("truncate keyspace {name}"));
        intent.changes.push(change);
    }
    Ok(())
}

/// Checks that truncations are not combined with other changes, which could assign the two
/// generations to different replicas.
pub(super) fn reject_mixed_truncation(changes: &[Change]) -> Result<(), Failure> {
    let is_truncation = |change: &Change| matches!(change, Change::TruncateKeyspace(_));
    if changes.iter().any(is_truncation) && !changes.iter().all(is_truncation) {
        let reason = "a truncation cannot be combined with other changes";
        return Err(errors::plan_rejected(reason, "apply the truncation separately"));
    }
    Ok(())
}

/// Returns a keyspace's settings, including the changes that the plan has already made to them.
fn find_planned_keyspace(
    cluster: &Cluster,
    name: &str,
    intent: &ResolvedChanges,
) -> Result<Keyspace, Failure> {
    let current = cluster.keyspace(name)?;
    let planned = intent.changes.iter().rev().find_map(|change| match change {
        Change::SetKeyspace(planned) if planned.id() == current.id() => Some(planned),
        _ => None,
    });
    Ok(planned.unwrap_or(current).clone())
}

/// Describes a new keyspace, including each setting that differs from its default.
pub(super) fn describe_creation(keyspace: &Keyspace, layout: &Layout) -> String {
    let [ttl, compression, limit, rate, size] =
        format_value_settings(keyspace).map(|(name, value)| format!("{name} {value}"));
    let settings = [
        (keyspace.conflicts == ConflictPolicy::LastWriteWins).then(|| "last-write-wins".to_owned()),
        keyspace.group_by.map(|byte| format!("grouped by {}", char::from(byte))),
        (keyspace.ttl_ms > 0).then_some(ttl),
        (keyspace.ttl_max_ms > 0)
            .then(|| format!("maximum TTL {}", proto::ttl::text(keyspace.ttl_max_ms))),
        keyspace.compression.map(|_| compression),
        (keyspace.value_bytes_max != proto::VALUE_BYTES_MAX).then_some(limit),
        (keyspace.quota.rate_max > 0).then_some(rate),
        (keyspace.quota.size_max_bytes > 0).then_some(size),
    ];
    let settings = String::from_iter(settings.into_iter().flatten().map(|it| format!(", {it}")));
    format!("+ keyspace {}{settings}", format_quorum_settings(keyspace, layout))
}

fn format_value_settings(keyspace: &Keyspace) -> [(&'static str, String); 5] {
    let ttl = match (keyspace.ttl_ms, keyspace.ttl_max_ms) {
        (0, 0) => "none".into(),
        (0, maximum) => format!("{} (the maximum)", proto::ttl::text(maximum)),
        (ttl_ms, _) => proto::ttl::text(ttl_ms),
    };
    let compression = match keyspace.compression {
        None => "off",
        Some(Codec::Lz4) => "lz4",
        Some(Codec::Zstd) => "zstd",
    };
    let limit = proto::format::counted(keyspace.value_bytes_max.into(), "byte");
    [
        ("default TTL", ttl),
        ("compression", compression.into()),
        ("maximum value size", limit),
        ("rate limit", proto::format::rate_limit(keyspace.quota.rate_max)),
        ("size limit", proto::format::size_limit(keyspace.quota.size_max_bytes)),
    ]
}

/// Formats a keyspace's name, quorum settings and mode for display.
fn format_quorum_settings(keyspace: &Keyspace, layout: &Layout) -> String {
    let mode = match keyspace.mode {
        _ if keyspace.is_linearizable() => "linearizable",
        Mode::Sloppy => "sloppy",
        Mode::Strict => "strict",
    };
    let replicas = match proto::region::format_counts(&regions_to_wire(&keyspace.table(), layout)) {
        regions if regions.is_empty() => format!("N={}", keyspace.n),
        regions if keyspace.is_global => format!("{regions} global"),
        regions => regions,
    };
    format!("{} {replicas} R={} W={} {mode}", keyspace.name, keyspace.r, keyspace.w)
}
