//! Plans a layout's partition tables. The planner runs once for each region and replica count, and
//! a table that spans several regions joins their results side by side.

use super::{Layout, LayoutError, Member, RegionId, Table, TableKey};
use crate::id::Uid;
use crate::placement::planner;
use std::collections::{BTreeMap, BTreeSet};

/// A region and a number of replicas in it.
type RegionKey<'a> = (&'a RegionId, u8);

impl Layout {
    /// Computes the partition table of every keyspace, starting from the tables in `base`. Those
    /// tables refer to nodes by index into `from`. `replacements` maps each replaced node to its
    /// successor. If `replans` is `false`, only the assignments that are missing from `base` are
    /// computed.
    pub(super) fn plan_tables_from(
        &mut self,
        from: &[Member],
        base: &BTreeMap<TableKey, Table>,
        replacements: &BTreeMap<Uid, Uid>,
        replans: bool,
    ) -> Result<(), LayoutError> {
        // Validate first, because the planner requires valid input.
        self.check_metadata()?;
        let keys = self.table_keys();
        let needed: BTreeSet<RegionKey<'_>> = keys.iter().flat_map(region_keys).collect();
        let bits = base.values().map(|table| table.partitions().trailing_zeros()).max();
        self.partition_bits = bits.unwrap_or(0).max(self.partition_bits);
        if replans {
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
                Some(table) if table.n() == n && !replans => table,
                previous => planner::plan_table(previous.as_ref(), &members, n, bits, spread)?,
            };
            parts.insert((region, n), table.relabelled(&members, &self.members));
        }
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
