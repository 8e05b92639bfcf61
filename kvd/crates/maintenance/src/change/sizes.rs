//! Estimates how much data a layout change moves, and checks that the receiving nodes have space
//! for it.

use kvd_cluster::membership::forming::DiskUsage;
use kvd_cluster::node::{Cluster, Node, survey};
use kvd_core::id::{KeyspaceId, Uid};
use kvd_core::placement::history::History;
use kvd_core::placement::layout::{Layout, RegionId, TableKey};
use kvd_net::errors::{self, Failure};
use kvd_runtime::blocking;
use kvd_runtime::task::boxed;
use proto::v1::{KeyspaceSize, NodeSizes, NodeStats, SizesCall, answer, call};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The upper bound on estimated space amplification: the ratio of disk usage to the logical size of
/// the records. Amplification occurs because database pages can be partly filled or free.
const SPACE_AMPLIFICATION_MAX: f64 = 2.5;

/// The number of nodes whose data sizes are sampled in a sparse cluster. Keys are spread by hash,
/// so a sample is representative.
const SAMPLED_NODES: usize = 64;

/// The maximum number of keyspace sizes in the metadata of an operation, which every node stores.
const RECORDED_SIZES_MAX: usize = 256;

/// Estimates of the data sizes and disk usage in the cluster.
#[derive(Clone, Debug, Default)]
pub(super) struct SizeEstimates {
    /// The estimated size of one full copy of each keyspace, in bytes.
    keyspace_bytes: BTreeMap<KeyspaceId, u64>,
    pub disks: BTreeMap<Uid, DiskUsage>,
    /// The measured ratio of disk usage to the logical size of the records, or 0 if it is unknown.
    space_amplification: f64,
}

impl SizeEstimates {
    /// Collects size and disk usage estimates from every node, or from a sample in a sparse
    /// cluster. Nodes that do not respond are excluded from the size estimates.
    pub(super) async fn collect(node: &Arc<Node>, cluster: &Cluster) -> Self {
        let extract = |answer| match answer {
            answer::Body::Sizes(sizes) => Some(sizes),
            _ => None,
        };
        let body = call::Body::Sizes(SizesCall {});
        let own = collect_local_sizes(node).await;
        let selected = select_reporters(node.uid, cluster);
        let reports =
            survey::call_selected(node, cluster, &selected, body, || own.clone(), extract).await;
        let uids = BTreeMap::from_iter(selected.iter().map(|uid| (cluster.name_of(*uid), *uid)));
        let reports =
            reports.into_iter().filter_map(|(name, sizes)| Some((*uids.get(&name)?, sizes.ok()?)));
        let reports: Vec<(Uid, NodeSizes)> = reports.collect();
        let others = cluster.peers.values().filter_map(|peer| Some((peer.uid, peer.stats()?.0)));
        let stats: BTreeMap<Uid, NodeStats> =
            others.chain([(node.uid, node.status.collect())]).collect();
        let disks = stats.iter().map(|(uid, stats)| {
            let disk = DiskUsage {
                total_bytes: stats.disk_total_bytes,
                free_bytes: stats.disk_free_bytes,
                warn_percent: stats.disk_warn_percent,
            };
            (*uid, disk)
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

    /// Returns the sizes of the largest keyspaces whose placement differs between two layouts.
    pub(super) fn list_moving(&self, before: &Layout, after: &Layout) -> Vec<KeyspaceSize> {
        let is_moving = |id: KeyspaceId| {
            let [old, new] = [before, after]
                .map(|it| it.keyspace_by_id(id).map(|keyspace| &it.tables()[&keyspace.table()]));
            before.members() != after.members() || old != new
        };
        let moving =
            self.keyspace_bytes.iter().filter(|(id, bytes)| **bytes > 0 && is_moving(**id));
        let mut sizes = Vec::from_iter(
            moving.map(|(id, bytes)| KeyspaceSize { keyspace: id.0, bytes: *bytes }),
        );
        sizes.sort_by_key(|it| std::cmp::Reverse(it.bytes));
        sizes.truncate(RECORDED_SIZES_MAX);
        sizes
    }

    /// Describes each keyspace whose new size limit is below its estimated size.
    pub(super) fn describe_exceeded_limits(&self, before: &Layout, after: &Layout) -> Vec<String> {
        let describe = |(id, &bytes): (&KeyspaceId, &u64)| {
            let (old, new) = (before.keyspace_by_id(*id)?, after.keyspace_by_id(*id)?);
            let limit = new.quota.size_max_bytes;
            (limit != old.quota.size_max_bytes && (1..bytes).contains(&limit)).then(|| {
                let (name, size) = (&new.name, proto::format::size(bytes));
                format!("keyspace {name} already stores about {size}, so its puts may be rejected")
            })
        };
        self.keyspace_bytes.iter().filter_map(describe).collect()
    }

    /// Adds the disk usage of the joining nodes to the estimates.
    pub(super) fn with_joining_disks(mut self, disks: &BTreeMap<Uid, DiskUsage>) -> Self {
        self.disks.extend(disks);
        self
    }

    /// Estimates the total size in bytes of the records that each member stores under `layout`, in
    /// member list order.
    pub(super) fn estimate_stored_bytes(&self, layout: &Layout) -> Vec<u64> {
        let (copies, mut stored) = (count_copies_by_table(layout), vec![0; layout.members().len()]);
        for (id, bytes) in &self.keyspace_bytes {
            let Some(keyspace) = layout.keyspace_by_id(*id) else { continue };
            for (stored, copies) in stored.iter_mut().zip(&copies[&keyspace.table()]) {
                *stored += estimate_partition_bytes(*bytes, *copies, layout.partition_bits());
            }
        }
        stored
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

/// Returns the members to query for their data sizes.
fn select_reporters(me: Uid, cluster: &Cluster) -> BTreeSet<Uid> {
    let members = cluster.layout.members().iter().map(|member| member.uid);
    if !cluster.is_sparse {
        return members.collect();
    }
    let is_usable = |uid: &Uid| cluster.peers.get(uid).is_some_and(|peer| peer.is_usable());
    // Neighbors come first, because they are already connected.
    let peers = cluster.neighbors.iter().copied().chain(members).filter(is_usable);
    sample_each_region(&cluster.layout, std::iter::once(me).chain(peers))
}

/// Returns the first few `candidates` in each region, because a keyspace may be stored in only one.
fn sample_each_region(layout: &Layout, candidates: impl Iterator<Item = Uid>) -> BTreeSet<Uid> {
    let quota = (SAMPLED_NODES / layout.regions().len()).max(1);
    let mut samples: BTreeMap<&RegionId, BTreeSet<Uid>> = BTreeMap::new();
    for member in candidates.filter_map(|uid| layout.member(uid)) {
        let sample = samples.entry(&member.region).or_default();
        if sample.len() < quota {
            sample.insert(member.uid);
        }
    }
    samples.into_values().flatten().collect()
}

fn count_copies_by_table(layout: &Layout) -> BTreeMap<TableKey, Vec<u32>> {
    layout.tables().keys().map(|key| (key.clone(), layout.copies_by_slot(key))).collect()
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
    let (copies, mut rings) = (count_copies_by_table(layout), BTreeMap::new());
    for (id, keyspace) in layout.keyspaces() {
        let copies = &copies[&keyspace.table()];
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
#[boxed]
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
    /// The number of partition replicas that each node fetches, counted once for each keyspace.
    pub fetched: BTreeMap<Uid, u32>,
    /// The estimated number of bytes that each node receives.
    pub bytes: BTreeMap<Uid, u64>,
    /// The number of (keyspace, partition) pairs whose replicas or quorums change.
    pub transitions: u64,
    /// The number of entries that the partition tables gain, including replicas that a node still
    /// holds.
    pub table_copies: u64,
    /// The estimated number of bytes that are copied from one region to another.
    pub between_regions: BTreeMap<(RegionId, RegionId), u64>,
}

impl DataMovement {
    /// Computes the data movement from the newest layout of `history` to `after`.
    pub(super) fn between(history: &History, after: &Layout, sizes: &SizeEstimates) -> Self {
        let before = &**history.head();
        let retained = history.transitions().count_retained_copies(after);
        let mut moved = Self::default();
        let bits = before.partition_bits().max(after.partition_bits());
        let survivors = before.members().iter().filter(|it| !after.is_lost(it.uid));
        let live_regions = BTreeSet::from_iter(survivors.map(|it| &it.region));
        let mut compared: BTreeMap<(TableKey, TableKey), TableDifference> = BTreeMap::new();
        for (id, keyspace) in after.keyspaces() {
            let Some(old) = before.keyspace_by_id(*id) else { continue };
            let tuned = (old.r, old.w) != (keyspace.r, keyspace.w);
            let tables = (old.table(), keyspace.table());
            let counts = !compared.contains_key(&tables);
            let difference = compared
                .entry(tables)
                .or_insert_with_key(|(was, is)| compare_tables(before, was, after, is, bits));
            moved.transitions += if tuned { 1_u64 << bits } else { difference.partitions };
            let total_bytes = sizes.keyspace_bytes.get(id).copied().unwrap_or(0);
            for (&uid, &copies) in &difference.arriving {
                let fetched = copies.saturating_sub(*retained.get(&(*id, uid)).unwrap_or(&0));
                let bytes = estimate_partition_bytes(total_bytes, fetched, bits);
                *moved.fetched.entry(uid).or_default() += fetched;
                *moved.bytes.entry(uid).or_default() += bytes;
                // A new replica fetches from its own region if it can, and otherwise from the first
                // region that has nodes left.
                let to = after.member(uid).map(|it| &it.region).filter(|it| !old.is_in_region(it));
                let from = old
                    .region_counts()
                    .map(|(region, _)| region)
                    .find(|it| live_regions.contains(it));
                if let (Some(from), Some(to)) = (from, to) {
                    *moved.between_regions.entry((from.clone(), to.clone())).or_default() += bytes;
                }
                // Keyspaces can share a partition table, so count each table's copies only once.
                moved.table_copies += if counts { u64::from(copies) } else { 0 };
            }
        }
        moved
    }
}

/// The difference between two partition tables.
#[derive(Default)]
struct TableDifference {
    /// The number of partitions whose replicas differ.
    partitions: u64,
    /// The number of partitions that each node gains.
    arriving: BTreeMap<Uid, u32>,
}

/// Compares two partition tables, each split into 2^`bits` partitions.
fn compare_tables(
    before: &Layout,
    old: &TableKey,
    after: &Layout,
    new: &TableKey,
    bits: u32,
) -> TableDifference {
    let old = before.tables()[old].relabelled(before.members(), after.members());
    let (new, mut difference) = (&after.tables()[new], TableDifference::default());
    for partition in 0..1_u32 << bits {
        let was = old.row(partition >> (bits - before.partition_bits()));
        let is = new.row(partition >> (bits - after.partition_bits()));
        let mut differs = was.len() != is.len();
        for slot in is.iter().filter(|slot| !was.contains(slot)) {
            *difference.arriving.entry(after.members()[usize::from(*slot)].uid).or_default() += 1;
            differs = true;
        }
        difference.partitions += u64::from(differs);
    }
    difference
}

/// Checks that each node's incoming data would use at most 90% of its free disk space.
pub(super) fn check_disk_space(
    cluster: &Cluster,
    child: &Layout,
    moved: &DataMovement,
    sizes: &SizeEstimates,
) -> Result<(), Failure> {
    for (uid, bytes) in &moved.bytes {
        let Some(disk) = sizes.disks.get(uid) else { continue };
        let (free, incoming) = (disk.free_bytes, sizes.estimate_disk_bytes(*bytes));
        if disk.total_bytes > 0 && incoming > free / 10 * 9 {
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
    use kvd_core::placement::layout::samples::{sample_keyspace, sample_layout, sample_members};

    const MIB: u64 = 1 << 20;

    fn make_size_reports(layout: &Layout, bytes: u64) -> Vec<(Uid, NodeSizes)> {
        let keyspace = KeyspaceId::from_name("default").0;
        let sizes = NodeSizes { keyspaces: vec![KeyspaceSize { keyspace, bytes }] };
        layout.members().iter().map(|member| (member.uid, sizes.clone())).collect()
    }

    #[test]
    fn sample_is_bounded_and_covers_every_region() {
        let mut members = sample_members(&[1; 40], 1, 0);
        members[39].region = RegionId::new("us");
        let layout = Layout::genesis("test", members, sample_keyspace("default", 3)).unwrap();
        let sample = sample_each_region(&layout, layout.members().iter().map(|it| it.uid));
        assert_eq!(sample.len(), SAMPLED_NODES / 2 + 1);
        assert!(sample.contains(&layout.members()[39].uid));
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
        let held = sizes.estimate_stored_bytes(&before)[0];
        assert_eq!(held, 4 * MIB);
        let moved = DataMovement::between(&History::new(before.clone()), &after, &sizes);
        assert_eq!(moved.bytes.keys().collect::<Vec<_>>(), [&fourth.uid]);
        let slot = usize::from(after.slot(fourth.uid).unwrap());
        assert_eq!(moved.bytes[&fourth.uid], sizes.estimate_stored_bytes(&after)[slot]);
        assert!(moved.bytes[&fourth.uid].abs_diff(3 * MIB) < MIB / 10, "{moved:?}");
        // The estimate is the same if one node does not report.
        let some = estimate_keyspace_bytes(&before, &make_size_reports(&before, 4 * MIB)[1..]);
        assert_eq!(some, sizes.keyspace_bytes);
    }
}
