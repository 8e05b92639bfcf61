//! Estimates how much data a layout change moves, and checks that the receiving nodes have space
//! for it.

use kvd_cluster::membership::forming::DiskUsage;
use kvd_cluster::node::{Cluster, Node, survey};
use kvd_core::id::{KeyspaceId, Uid};
use kvd_core::placement::layout::{Keyspace, Layout, RegionId};
use kvd_net::errors::{self, Failure};
use kvd_runtime::blocking;
use proto::v1::{KeyspaceSize, NodeSizes, NodeStats, SizesCall, answer, call};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The upper bound on estimated space amplification: the ratio of disk usage to the logical size of
/// the records. Amplification occurs because database pages can be partly filled or free.
const SPACE_AMPLIFICATION_MAX: f64 = 2.5;

/// Estimates of the data sizes and disk usage in the cluster.
#[derive(Clone, Debug, Default)]
pub(super) struct SizeEstimates {
    /// The estimated size of one full copy of each keyspace, in bytes.
    keyspace_bytes: BTreeMap<KeyspaceId, u64>,
    /// The total and used bytes of each node's disk.
    pub disks: BTreeMap<Uid, DiskUsage>,
    /// The measured ratio of disk usage to the logical size of the records, or 0 if it is unknown.
    space_amplification: f64,
}

impl SizeEstimates {
    /// Collects size and disk usage estimates from every node. Nodes that do not respond are
    /// excluded from the size estimates.
    pub(super) async fn collect(node: &Arc<Node>, cluster: &Cluster) -> Self {
        let extract = |answer| match answer {
            answer::Body::Sizes(sizes) => Some(sizes),
            _ => None,
        };
        let body = call::Body::Sizes(SizesCall {});
        let own = collect_local_sizes(node).await;
        let reports = survey::call_all_members(node, cluster, body, || own.clone(), extract).await;
        let reports = reports.into_iter().filter_map(|(name, sizes)| {
            Some((cluster.layout.member_named(&name)?.uid, sizes.ok()?))
        });
        let reports: Vec<(Uid, NodeSizes)> = reports.collect();
        let others = cluster.peers.values().filter_map(|peer| Some((peer.uid, peer.stats()?.0)));
        let stats: BTreeMap<Uid, NodeStats> = others.chain([(node.uid, node.status())]).collect();
        let disks = stats.iter().map(|(uid, stats)| {
            let used = stats.disk_total_bytes.saturating_sub(stats.disk_free_bytes);
            (*uid, (stats.disk_total_bytes, used))
        });
        let of_both = reports.iter().filter_map(|(uid, sizes)| Some((sizes, stats.get(uid)?)));
        let (records, files) = of_both.fold((0, 0), |(records, files), (sizes, stats)| {
            let held: u64 = sizes.keyspaces.iter().map(|keyspace| keyspace.bytes).sum();
            (records + held, files + stats.data_bytes)
        });
        let on_disk = if records == 0 { 0.0 } else { files as f64 / records as f64 };
        Self {
            keyspace_bytes: estimate_keyspace_bytes(&cluster.layout, &reports),
            disks: disks.collect(),
            space_amplification: on_disk,
        }
    }

    /// Adds the disk usage of the joining nodes to the estimates.
    pub(super) fn with_joining_disks(mut self, disks: &BTreeMap<Uid, DiskUsage>) -> Self {
        self.disks.extend(disks);
        self
    }

    /// Estimates the total size of the records that member `uid` stores under `layout`, in bytes.
    pub(super) fn estimate_stored_bytes(&self, uid: Uid, layout: &Layout) -> u64 {
        let Some(slot) = layout.slot(uid) else { return 0 };
        let of_keyspace = |(id, bytes): (&KeyspaceId, &u64)| {
            let copies =
                layout.copies_by_slot(&layout.keyspace_by_id(*id)?.table())[usize::from(slot)];
            Some(estimate_partition_bytes(*bytes, copies, layout.partition_bits()))
        };
        self.keyspace_bytes.iter().filter_map(of_keyspace).sum()
    }

    /// Estimates the disk space needed to store records with a total size of `bytes`.
    pub(super) fn estimate_disk_bytes(&self, bytes: u64) -> u64 {
        let times = if self.space_amplification == 0.0 {
            SPACE_AMPLIFICATION_MAX
        } else {
            self.space_amplification
        };
        (bytes as f64 * times.clamp(1.0, SPACE_AMPLIFICATION_MAX)) as u64
    }
}

/// Estimates the total size in bytes of the given number of partitions, assuming that `total_bytes`
/// is spread evenly over 2^`bits` partitions.
fn estimate_partition_bytes(total_bytes: u64, partitions: u32, bits: u32) -> u64 {
    ((u128::from(total_bytes) * u128::from(partitions)) >> bits) as u64
}

/// Estimates the unreplicated size of each keyspace. The estimate extrapolates from the size that
/// each member reports and the number of partitions that it stores.
fn estimate_keyspace_bytes(
    layout: &Layout,
    reports: &[(Uid, NodeSizes)],
) -> BTreeMap<KeyspaceId, u64> {
    let mut rings = BTreeMap::new();
    for (id, keyspace) in layout.keyspaces() {
        let copies = layout.copies_by_slot(&keyspace.table());
        let (mut bytes, mut held) = (0_u128, 0_u128);
        for (uid, sizes) in reports {
            let Some(slot) = layout.slot(*uid) else { continue };
            let mut of_it = sizes.keyspaces.iter().filter(|it| it.keyspace == id.0);
            bytes += u128::from(of_it.next().map_or(0, |it| it.bytes));
            held += u128::from(copies[usize::from(slot)]);
        }
        rings.insert(*id, ((bytes << layout.partition_bits()) / held.max(1)) as u64);
    }
    rings
}

/// Returns the size of each keyspace on this node.
pub async fn collect_local_sizes(node: &Node) -> NodeSizes {
    let store = node.store.clone();
    let sizes = blocking::spawn(move || store.estimate_keyspace_sizes()).await;
    // Report no data if the store has stopped.
    let sizes = sizes.ok().and_then(Result::ok).unwrap_or_default();
    let keyspaces = sizes.into_iter().map(|(id, bytes)| KeyspaceSize { keyspace: id.0, bytes });
    NodeSizes { keyspaces: keyspaces.collect() }
}

/// The amount of data that must be transferred to change from one layout to another.
#[derive(Debug, Default)]
pub(super) struct DataMovement {
    /// The number of partition replicas that each node receives.
    pub arriving: BTreeMap<Uid, u32>,
    /// The estimated number of bytes that each node receives.
    pub bytes: BTreeMap<Uid, u64>,
    /// The number of (keyspace, partition) pairs whose replicas or quorums change.
    pub transitions: u64,
    /// The estimated number of bytes that are copied from one region to another.
    pub between_regions: BTreeMap<(RegionId, RegionId), u64>,
}

impl DataMovement {
    /// Computes the data movement from `before` to `after`.
    pub(super) fn between(before: &Layout, after: &Layout, sizes: &SizeEstimates) -> Self {
        let mut moved = Self::default();
        let bits = before.partition_bits().max(after.partition_bits());
        let row = |layout: &Layout, keyspace: &Keyspace, partition: u32| -> BTreeSet<Uid> {
            let there = partition >> (bits - layout.partition_bits());
            layout.replicas(&keyspace.table(), there).map(|member| member.uid).collect()
        };
        let mut counted = BTreeSet::new();
        for (id, keyspace) in after.keyspaces() {
            let Some(old) = before.keyspace_by_id(*id) else { continue };
            let tuned = (old.r, old.w) != (keyspace.r, keyspace.w);
            let counts = counted.insert((old.table(), keyspace.table()));
            let mut arriving: BTreeMap<Uid, u32> = BTreeMap::new();
            for partition in 0..1 << bits {
                let (was, is) = (row(before, old, partition), row(after, keyspace, partition));
                moved.transitions += u64::from(tuned || was != is);
                for uid in is.difference(&was) {
                    *arriving.entry(*uid).or_default() += 1;
                }
            }
            let total_bytes = sizes.keyspace_bytes.get(id).copied().unwrap_or(0);
            for (uid, copies) in arriving {
                let bytes = estimate_partition_bytes(total_bytes, copies, bits);
                *moved.bytes.entry(uid).or_default() += bytes;
                // A new replica fetches from its own region if it can, and otherwise from the first
                // region that has nodes left.
                let to = after.member(uid).map(|it| &it.region).filter(|it| !old.is_in_region(it));
                let is_alive =
                    |it: &&RegionId| before.members_in(it).iter().any(|it| !after.is_lost(it.uid));
                let from = old.region_counts().map(|(region, _)| region).find(is_alive);
                if let (Some(from), Some(to)) = (from, to) {
                    *moved.between_regions.entry((from.clone(), to.clone())).or_default() += bytes;
                }
                // Keyspaces can share a partition table, so count each table's copies only once.
                *moved.arriving.entry(uid).or_default() += if counts { copies } else { 0 };
            }
        }
        moved
    }
}

/// Checks that each node's incoming data would use at most 90% of its free disk space.
pub(super) fn check_disk_space(
    cluster: &Cluster,
    child: &Layout,
    moved: &DataMovement,
    sizes: &SizeEstimates,
) -> Result<(), Failure> {
    for (uid, bytes) in &moved.bytes {
        let Some((total, used)) = sizes.disks.get(uid) else { continue };
        let (free, incoming) = (total - used, sizes.estimate_disk_bytes(*bytes));
        if *total > 0 && incoming > free / 10 * 9 {
            let name = child.member(*uid).map(|member| member.name.clone());
            let name = name.unwrap_or_else(|| cluster.name_of(*uid));
            let (free, incoming) = (free >> 20, incoming >> 20);
            let reason =
                format!("{name} would receive {incoming} MiB, but has only {free} MiB free");
            return Err(errors::plan_rejected(reason, "add more nodes or use larger disks"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvd_core::placement::layout::Change;
    use kvd_core::placement::layout::samples::{sample_layout, sample_members};

    const MIB: u64 = 1 << 20;

    fn make_size_reports(layout: &Layout, bytes: u64) -> Vec<(Uid, NodeSizes)> {
        let keyspace = KeyspaceId::from_name("default").0;
        let sizes = NodeSizes { keyspaces: vec![KeyspaceSize { keyspace, bytes }] };
        layout.members().iter().map(|member| (member.uid, sizes.clone())).collect()
    }

    /// Checks that a node joining a fully replicated three-node cluster is estimated to receive a
    /// quarter of all partition replicas.
    #[test]
    fn moved_data_is_estimated_in_record_bytes() {
        let before = sample_layout(&[1, 1, 1], 1);
        let fourth = sample_members(&[1; 4], 1, 0);
        let fourth = fourth.into_iter().find(|member| before.member(member.uid).is_none()).unwrap();
        let after = before.with_changes(&[Change::Add(fourth.clone())], Vec::new(), None).unwrap();
        let sizes = SizeEstimates {
            keyspace_bytes: estimate_keyspace_bytes(&before, &make_size_reports(&before, 4 * MIB)),
            ..SizeEstimates::default()
        };
        let held = sizes.estimate_stored_bytes(before.members()[0].uid, &before);
        assert_eq!(held, 4 * MIB);
        let moved = DataMovement::between(&before, &after, &sizes);
        assert_eq!(moved.bytes.keys().collect::<Vec<_>>(), [&fourth.uid]);
        assert_eq!(moved.bytes[&fourth.uid], sizes.estimate_stored_bytes(fourth.uid, &after));
        assert!(moved.bytes[&fourth.uid].abs_diff(3 * MIB) < MIB / 10, "{moved:?}");
        // The estimate is the same if one node does not report.
        let some = estimate_keyspace_bytes(&before, &make_size_reports(&before, 4 * MIB)[1..]);
        assert_eq!(some, sizes.keyspace_bytes);
    }
}
