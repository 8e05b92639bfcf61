//! Validation of the invariants that every layout must satisfy, whether it was created locally or
//! received.

use super::Layout;
use super::error::LayoutError;
use super::limits::*;
use super::name::{check_name, is_valid_address};
use crate::placement::member::{Member, WEIGHT_MAX};
use crate::placement::region::RegionId;
use crate::placement::table::Table;
use std::collections::BTreeSet;

impl Layout {
    pub(super) fn check_metadata(&self) -> Result<(), LayoutError> {
        check_name("cluster", &self.cluster_name)?;
        let (depth, parents) = (self.depth, self.parents.len());
        let first = depth == 1 && parents == 0;
        let later = (2..=DEPTH_MAX).contains(&depth) && (1..=PARENTS_MAX).contains(&parents);
        if !first && !later {
            return Err(LayoutError::Depth { depth, parents });
        }
        let (found, stamp) = self.spread;
        if !(1..=N_MAX).contains(&found) || !(1..=depth).contains(&stamp) {
            return Err(LayoutError::Spread { found });
        }
        self.settings.check(depth)?;
        if self.note.len() > NOTE_BYTES_MAX {
            return Err(LayoutError::Note { found: self.note.len() });
        }
        if !(PARTITION_BITS..=PARTITION_BITS_MAX).contains(&self.partition_bits) {
            return Err(LayoutError::PartitionBits { found: self.partition_bits });
        }
        self.check_members()?;
        if let Some((name, stamp)) = &self.default_region {
            if !(1..=depth).contains(stamp) {
                return Err(LayoutError::Encoding);
            }
            check_name("region", name)?;
            let mut named = self.regions().into_keys().filter(|region| !region.is_default());
            if named.any(|region| region.as_str() == name) {
                return Err(LayoutError::Duplicate { what: "region", value: name.clone() });
            }
        }
        self.check_keyspaces()?;
        self.check_redis_databases()
    }

    pub(super) fn check_members(&self) -> Result<(), LayoutError> {
        check_member_count(self.members.len())?;
        self.members.iter().try_for_each(Member::check)?;
        // Check for duplicates first, so that a duplicate UID is not reported as an ordering error.
        check_distinct("uid", self.members.iter().map(|member| member.uid))?;
        check_distinct("name", self.members.iter().map(|member| &member.name))?;
        check_distinct("address", self.members.iter().map(|member| &member.address))?;
        self.removed.values().try_for_each(|removed| check_name("node", &removed.name))?;
        if let Some(both) = self.members.iter().find(|it| self.removed.contains_key(&it.uid)) {
            return Err(LayoutError::MemberAlsoRemoved { uid: both.uid });
        }
        check_ascending("members", self.members.iter().map(|member| member.uid))
    }

    pub(super) fn check_keyspaces(&self) -> Result<(), LayoutError> {
        check_keyspace_count(self.keyspaces.len())?;
        let (mut names, sizes) = (BTreeSet::new(), self.regions());
        for keyspace in self.keyspaces.values() {
            keyspace.validate()?;
            let (name, n) = (keyspace.name.clone(), keyspace.n);
            let (members, depth, stamp) = (self.members.len(), self.depth, keyspace.stamp);
            if usize::from(n) > members && keyspace.regions.is_empty() && sizes.len() == 1 {
                return Err(LayoutError::NAboveMembers { keyspace: name, n, members });
            }
            for (region, n) in keyspace.region_counts() {
                let members = sizes.get(region).copied().unwrap_or(0);
                if usize::from(n) > members {
                    let region = self.region_name(region).to_owned();
                    return Err(LayoutError::NAboveRegion { keyspace: name, region, n, members });
                }
            }
            if !(1..=depth).contains(&stamp) {
                return Err(LayoutError::Stamp { keyspace: name, stamp, depth });
            }
            if self.dropped.contains_key(&keyspace.id()) || !names.insert(&keyspace.name) {
                return Err(LayoutError::DuplicateKeyspace { name });
            }
        }
        match self.keyspace(DEFAULT_KEYSPACE) {
            Some(_) => Ok(()),
            None => Err(LayoutError::NoDefaultKeyspace),
        }
    }

    pub(super) fn check_tables(&self) -> Result<(), LayoutError> {
        let expected = self.table_keys();
        if !self.tables.keys().eq(&expected) {
            let found = self.tables.keys().map(|key| key.n).collect();
            let wanted = expected.iter().map(|key| key.n).collect();
            return Err(LayoutError::Tables { found, wanted });
        }
        // Regions are compared by index, because a table can have millions of entries.
        let regions = Vec::from_iter(self.regions().into_keys());
        let index_of = |region: &RegionId| regions.binary_search(&region).unwrap_or(usize::MAX);
        let by_slot = Vec::from_iter(self.members.iter().map(|member| index_of(&member.region)));
        self.tables.iter().try_for_each(|(key, table)| {
            let by_column = key
                .columns()
                .flat_map(|(region, columns)| std::iter::repeat_n(index_of(region), columns.len()));
            check_table(table, &Vec::from_iter(by_column), &by_slot)
        })
    }
}

impl Member {
    fn check(&self) -> Result<(), LayoutError> {
        check_name("node", &self.name)?;
        check_name("region", self.region.as_str())?;
        check_name("zone", &self.zone)?;
        if !is_valid_address(&self.address) {
            return Err(LayoutError::Address { address: self.address.clone() });
        }
        if !(1..=WEIGHT_MAX).contains(&self.weight) {
            return Err(LayoutError::Weight { name: self.name.clone(), weight: self.weight });
        }
        Ok(())
    }
}

/// Checks that each row lists distinct members of the right regions. `by_column` is the region that
/// each column requires, and `by_slot` is the region of each member.
fn check_table(table: &Table, by_column: &[usize], by_slot: &[usize]) -> Result<(), LayoutError> {
    for (partition, row) in table.slots().chunks_exact(usize::from(table.n())).enumerate() {
        let distinct = (1..row.len()).all(|place| !row[..place].contains(&row[place]));
        let found = row.iter().map(|&slot| by_slot.get(usize::from(slot)));
        if !distinct || !found.eq(by_column.iter().map(Some)) {
            let (partition, row) = (partition as u32, row.to_vec());
            return Err(LayoutError::Row { n: table.n(), partition, row });
        }
    }
    Ok(())
}

pub(super) fn check_member_count(found: usize) -> Result<(), LayoutError> {
    match found {
        0 => Err(LayoutError::NoMembers),
        1..=MEMBERS_MAX => Ok(()),
        _ => Err(LayoutError::TooManyMembers { found }),
    }
}

pub(super) fn check_keyspace_count(found: usize) -> Result<(), LayoutError> {
    let allowed = KEYSPACES_MERGED_MAX;
    if found <= allowed { Ok(()) } else { Err(LayoutError::TooManyKeyspaces { found, allowed }) }
}

fn check_distinct<T: Ord + ToString>(
    what: &'static str,
    values: impl Iterator<Item = T>,
) -> Result<(), LayoutError> {
    let mut values = Vec::from_iter(values);
    values.sort_unstable();
    match values.windows(2).find(|pair| pair[0] == pair[1]) {
        Some(pair) => Err(LayoutError::Duplicate { what, value: pair[0].to_string() }),
        None => Ok(()),
    }
}

pub(super) fn check_ascending<T: Ord>(
    what: &'static str,
    values: impl Iterator<Item = T>,
) -> Result<(), LayoutError> {
    let ascending = values.is_sorted_by(|a, b| a < b);
    if ascending { Ok(()) } else { Err(LayoutError::Order { what }) }
}
