//! Replica placement. Each layout is validated and analyzed once, when
//! it is received.

use super::{Cluster, Uid};
use proto::v1::LayoutView;
use std::cmp::Reverse;
use std::collections::BTreeSet;

/// Upper bound on the base-2 logarithm of the partition count. A layout that exceeds it is
/// considered corrupt.
const BITS_MAX: u32 = 24;

/// A cluster member. The partition table refers to each member by its slot, which is its index in
/// the member list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    pub uid: Uid,
    pub name: String,
    pub zone: String,
    pub region: String,
}

/// A placement table.
#[derive(Clone, Debug)]
pub struct Ring {
    /// The layout ID.
    pub id: Vec<u8>,
    pub depth: u64,
    /// The name of a keyspace that uses the table, which is "default" if possible.
    pub keyspace: String,
    /// The names of all keyspaces that use the table.
    pub keyspaces: Vec<String>,
    pub members: Vec<Member>,
    /// The replication factor.
    pub n: usize,
    /// Number of zones that each partition's replicas should span.
    pub required_zones: usize,
    /// Number of partitions whose replicas span too few zones.
    pub under_spread: usize,
    bits: u32,
    slots: Vec<usize>,
}

impl Ring {
    /// Builds the ring from a layout. Returns `None` if the layout is inconsistent or has no
    /// keyspace "default" yet.
    pub fn from_layout(view: &LayoutView) -> Option<Self> {
        let keyspace = view.keyspaces.iter().find(|keyspace| keyspace.name == "default")?;
        Self::for_keyspace(view, keyspace)
    }

    fn for_keyspace(view: &LayoutView, keyspace: &proto::v1::Keyspace) -> Option<Self> {
        let table = view
            .tables
            .iter()
            .find(|table| table.n == keyspace.n && table.regions == keyspace.regions)?;
        let (n, bits) = (table.n as usize, view.partition_bits);
        let is_valid = bits <= BITS_MAX
            && n > 0
            && table.slots.len() == n << bits
            && table.slots.iter().all(|slot| (*slot as usize) < view.members.len());
        if !is_valid {
            return None;
        }
        let member = |it: &proto::v1::Member| Member {
            uid: if it.uid.is_empty() { it.name.clone().into_bytes() } else { it.uid.to_vec() },
            name: it.name.clone(),
            zone: it.zone.clone(),
            region: it.region.clone(),
        };
        let layout = view.layout.clone().unwrap_or_default();
        let mut ring = Self {
            id: layout.id.to_vec(),
            depth: layout.depth,
            keyspace: keyspace.name.clone(),
            keyspaces: Vec::from_iter(
                view.keyspaces
                    .iter()
                    .filter(|other| other.n == table.n && other.regions == table.regions)
                    .map(|other| other.name.clone()),
            ),
            members: view.members.iter().map(member).collect(),
            n,
            required_zones: 0,
            under_spread: 0,
            bits,
            slots: table.slots.iter().map(|slot| *slot as usize).collect(),
        };
        ring.count_zones(view.spread as usize);
        Some(ring)
    }

    pub fn partition_count(&self) -> usize {
        1 << self.bits
    }

    /// Returns the indexes of the members that replicate a partition, in preference list order.
    pub fn replica_slots(&self, partition: usize) -> &[usize] {
        &self.slots[partition * self.n..(partition + 1) * self.n]
    }

    /// Returns the number of replicas that each partition has in a region.
    pub fn count_replicas_in(&self, region: &str) -> usize {
        self.replica_slots(0).iter().filter(|slot| self.members[**slot].region == region).count()
    }

    /// Returns the part of the table in one region: `preferred` if it has replicas, and otherwise the
    /// region of the first replica. The second element is the name of that region.
    pub fn restrict_to_region(&self, preferred: &str) -> (Self, &str) {
        let regions =
            || self.replica_slots(0).iter().map(|slot| self.members[*slot].region.as_str());
        let region = regions().find(|region| *region == preferred).or(regions().next());
        let region = region.unwrap_or_default();
        let mut part = Self { n: self.count_replicas_in(region), ..self.clone() };
        part.slots.retain(|slot| self.members[*slot].region == region);
        // The partitions of a valid table all have the same number of replicas in a region.
        let is_valid = part.slots.len() == part.n << part.bits;
        (if is_valid { part } else { self.clone() }, region)
    }

    pub fn find_slot(&self, uid: &[u8]) -> Option<usize> {
        self.members.iter().position(|member| member.uid == uid)
    }

    /// Returns a member's zero-based position among its region's replicas of each partition. `slot` is
    /// the member's index. An entry is `None` if the member does not replicate that partition.
    pub fn replica_positions(&self, slot: usize) -> Vec<Option<usize>> {
        let rows = self.slots.chunks(self.n);
        let is_local =
            Vec::from_iter(self.members.iter().map(|it| it.region == self.members[slot].region));
        rows.map(|row| row.iter().filter(|it| is_local[**it]).position(|holder| *holder == slot))
            .collect()
    }

    /// Counts the partitions that the member at index `slot` shares with each other member. Returns
    /// (member name, count) pairs in descending order of count, omitting members that share none.
    pub fn shared_partition_counts(&self, slot: usize) -> Vec<(&str, usize)> {
        let mut count = vec![0; self.members.len()];
        for row in self.slots.chunks(self.n).filter(|row| row.contains(&slot)) {
            row.iter().for_each(|holder| count[*holder] += 1);
        }
        let others = count.into_iter().enumerate().filter(|(it, count)| *it != slot && *count > 0);
        let mut shared: Vec<(&str, usize)> =
            others.map(|(it, count)| (self.members[it].name.as_str(), count)).collect();
        shared.sort_by_key(|(_, count)| Reverse(*count));
        shared
    }

    /// Returns the leading hex digits of a partition's first and last token, with enough digits to
    /// distinguish adjacent partitions.
    pub fn token_range(&self, partition: usize) -> (String, String) {
        let digits = self.bits.div_ceil(4).max(4) as usize;
        let shift = 4 * digits as u32 - self.bits;
        let (first, next) = ((partition as u64) << shift, (partition as u64 + 1) << shift);
        (format!("{first:0digits$x}"), format!("{:0digits$x}", next - 1))
    }

    fn count_zones(&mut self, spread: usize) {
        let zones = Vec::from_iter(BTreeSet::from_iter(
            self.members.iter().map(|it| (&it.region, &it.zone)),
        ));
        let zone_of = Vec::from_iter(
            self.members.iter().map(|it| zones.binary_search(&(&it.region, &it.zone))),
        );
        let by_region = zones.chunk_by(|a, b| a.0 == b.0);
        self.required_zones = by_region
            .map(|zones| spread.max(1).min(zones.len()).min(self.count_replicas_in(zones[0].0)))
            .sum();
        let touched = |row: &&[usize]| {
            let first = |at: usize| !row[..at].iter().any(|it| zone_of[*it] == zone_of[row[at]]);
            (0..row.len()).filter(|at| first(*at)).count() < self.required_zones
        };
        self.under_spread = self.slots.chunks(self.n).filter(touched).count();
    }
}

impl Cluster {
    /// Validates and caches the cluster layout. An invalid layout is not cached, which causes kvtop
    /// to request the layout again.
    pub fn set_layout(&mut self, view: &LayoutView) {
        let Some(default) = Ring::from_layout(view) else { return };
        let mut rings = vec![default];
        for keyspace in &view.keyspaces {
            if !rings.iter().any(|ring| ring.keyspaces.contains(&keyspace.name)) {
                rings.extend(Ring::for_keyspace(view, keyspace));
            }
        }
        self.details.rings = rings;
    }

    /// Returns the first placement table with replicas in a node's region, or otherwise the default one.
    pub fn ring_of(&self, node: Option<&super::Node>) -> Option<&Ring> {
        self.details
            .rings
            .iter()
            .find(|ring| node.is_some_and(|it| ring.count_replicas_in(&it.view.region) > 0))
            .or(self.ring())
    }

    /// Returns the placement table that a keyspace uses.
    pub fn ring_of_keyspace(&self, name: &str) -> Option<&Ring> {
        self.details.rings.iter().find(|ring| ring.keyspaces.iter().any(|user| user == name))
    }

    /// Returns the most recently fetched partition table, which may be outdated.
    pub fn ring(&self) -> Option<&Ring> {
        self.details.rings.first()
    }

    /// Returns whether the stored layout's ID differs from the layout ID in the latest cluster
    /// sample.
    pub fn is_ring_outdated(&self) -> bool {
        let id = self.view.layout.as_ref().map(|layout| &layout.id[..]);
        self.ring().map(|ring| &ring.id[..]) != id
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::{Keyspace, Table};

    fn make_layout_view(zones: [&str; 4], spread: u32, slots: &[u32]) -> LayoutView {
        let member = |(at, zone): (usize, &str)| proto::v1::Member {
            uid: vec![at as u8].into(),
            name: format!("n{}", at + 1),
            zone: zone.into(),
            ..Default::default()
        };
        LayoutView {
            partition_bits: 2,
            members: zones.into_iter().enumerate().map(member).collect(),
            keyspaces: vec![Keyspace { name: "default".into(), n: 2, ..Default::default() }],
            tables: vec![Table { n: 2, slots: slots.to_vec(), ..Default::default() }],
            spread,
            ..Default::default()
        }
    }

    #[test]
    fn ring_reports_replica_positions_and_shared_partitions() {
        let ring = Ring::from_layout(&make_layout_view(
            ["a", "a", "b", "b"],
            2,
            &[0, 2, 2, 1, 3, 2, 0, 1],
        ))
        .unwrap();
        assert_eq!(ring.replica_positions(2), [Some(1), Some(0), Some(1), None]);
        assert_eq!(ring.shared_partition_counts(2), [("n1", 1), ("n2", 1), ("n4", 1)]);
        assert_eq!(ring.token_range(1), ("4000".into(), "7fff".into()));
        assert_eq!(
            (ring.required_zones, ring.under_spread),
            (2, 2),
            "one partition is only in zone b, and one only in zone a"
        );
    }

    #[test]
    fn inconsistent_layout_is_rejected() {
        let zones = ["a", "b", "c", "d"];
        assert!(Ring::from_layout(&make_layout_view(zones, 1, &[0, 1])).is_none(), "too few slots");
        assert!(
            Ring::from_layout(&make_layout_view(zones, 1, &[0, 1, 0, 1, 0, 1, 0, 4])).is_none(),
            "slot 4 has no member"
        );
        let many = LayoutView { partition_bits: 40, ..make_layout_view(zones, 1, &[]) };
        assert!(Ring::from_layout(&many).is_none());
        assert!(Ring::from_layout(&LayoutView::default()).is_none());
    }
}
