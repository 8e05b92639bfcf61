//! Plans a layout's partition tables. The planner runs once for each region and replica count, and
//! a table that spans several regions joins their results side by side.

use super::{Layout, LayoutError, Member, RegionId, Table, TableKey};
use crate::id::Uid;
use crate::placement::planner;
use std::collections::{BTreeMap, BTreeSet};

/// A region and a number of replicas in it.
type RegionKey<'a> = (&'a RegionId, u8);

/// The inputs of the planner that are not part of the layout.
#[derive(Default)]
pub(super) struct Replanning {
    /// Whether to balance the existing tables. Otherwise, only missing tables are computed.
    pub(super) rebalances: bool,
    /// The successor of each replaced node.
    pub(super) replacements: BTreeMap<Uid, Uid>,
    /// The members that are down.
    pub(super) down: BTreeSet<Uid>,
}

impl Replanning {
    pub(super) fn all() -> Self {
        Self { rebalances: true, ..Self::default() }
    }
}

impl Layout {
    /// Computes the partition table of every keyspace, starting from the tables in `base`. Those
    /// tables refer to nodes by index into `from`.
    pub(super) fn plan_tables_from(
        &mut self,
        from: &[Member],
        base: &BTreeMap<TableKey, Table>,
        Replanning { rebalances, replacements, down }: &Replanning,
    ) -> Result<(), LayoutError> {
        // Validate first, because the planner requires valid input.
        self.check_metadata()?;
        let keys = self.table_keys();
        let needed: BTreeSet<RegionKey<'_>> = keys.iter().flat_map(region_keys).collect();
        let bits = base.values().map(|table| table.partitions().trailing_zeros()).max();
        self.partition_bits = bits.unwrap_or(0).max(self.partition_bits);
        if *rebalances {
            self.outages.nodes.values_mut().for_each(|node| node.has_deferred_moves = false);
            let largest_n = needed.iter().map(|(_, n)| *n).max().unwrap_or(1);
            let members = self.regions().into_values().max().unwrap_or(0);
            self.partition_bits =
                planner::required_partition_bits(members, largest_n, self.partition_bits);
        }
        let (bits, spread, mut parts) = (self.partition_bits, self.spread.0, BTreeMap::new());
        for (region, n) in needed {
            let members = self.members_in(region);
            let previous = find_nearest_table(base, (region, n)).map(|table| {
                table.split_to(bits).relabelled_with_replacements(from, &members, replacements)
            });
            let table = match previous {
                Some(table) if table.n() == n && !rebalances => table,
                previous => {
                    let assignable = self.assignable_members(region, n);
                    let start = previous.as_ref().map(|it| it.relabelled(&members, &assignable));
                    let planned =
                        planner::plan_table(start.as_ref(), &assignable, n, bits, spread)?;
                    let mut table = planned.relabelled(&assignable, &members);
                    let nodes =
                        planner::Availability { members: &members, assignable: &assignable, down };
                    for uid in
                        previous.iter().flat_map(|it| nodes.defer_moves(it, &mut table, spread))
                    {
                        self.outages.node_mut(uid).has_deferred_moves = true;
                    }
                    table
                }
            };
            parts.insert((region, n), table.relabelled(&members, &self.members));
        }
        self.outages.compact(&self.members);
        let join =
            |key| Table::concatenate(&Vec::from_iter(region_keys(key).map(|it| &parts[&it])));
        self.tables = keys.iter().map(|key| (key.clone(), join(key))).collect();
        Ok(())
    }
}

fn region_keys(key: &TableKey) -> impl Iterator<Item = RegionKey<'_>> {
    key.columns().map(|(region, columns)| (region, columns.len() as u8))
}

/// Returns the assignments within `region` whose replica count is closest to `n`.
fn find_nearest_table(
    base: &BTreeMap<TableKey, Table>,
    (region, n): RegionKey<'_>,
) -> Option<Table> {
    let candidates = base.iter().filter_map(|(key, table)| {
        key.columns().find(|(it, _)| *it == region).map(|(_, columns)| (table, columns))
    });
    let distance = |len: usize| (len.abs_diff(n.into()), len > n.into());
    let (table, columns) = candidates.min_by_key(|(_, columns)| distance(columns.len()))?;
    Some(table.select_columns(columns))
}
