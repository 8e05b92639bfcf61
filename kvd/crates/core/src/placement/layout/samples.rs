//! Sample layouts for the tests of this crate and of the crates that depend on it.

use super::{
    Change, ConflictPolicy, DEFAULT_KEYSPACE, Keyspace, Layout, LayoutError, Member, Mode,
    VALUE_BYTES_MAX,
};
use crate::id::Uid;

/// Builds one sample member for each entry in `weights`, and assigns the members round-robin to
/// `zones` zones. Different values of `seed` produce different UIDs.
pub fn sample_members(weights: &[u32], zones: usize, seed: u64) -> Vec<Member> {
    let member = |(i, &weight): (usize, &u32)| Member {
        // Fibonacci hashing scatters the UIDs, so that their order differs from the order of the
        // weights.
        uid: Uid((u128::from(seed) + i as u128 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c)),
        name: format!("n{i}"),
        address: format!("10.0.0.{i}:7400"),
        zone: format!("z{}", i % zones),
        weight,
        region: Default::default(),
    };
    let mut members: Vec<Member> = weights.iter().enumerate().map(member).collect();
    members.sort_by_key(|member| member.uid);
    members
}

pub fn sample_keyspace(name: &str, n: u8) -> Keyspace {
    let (r, w) = (n / 2 + 1, n / 2 + 1);
    let (name, mode) = (name.to_owned(), Mode::Sloppy);
    let value_bytes_max = VALUE_BYTES_MAX;
    let (compression, conflicts) = (None, ConflictPolicy::Siblings);
    let (ttl_ms, stamp, generation) = (0, 0, 0);
    Keyspace {
        name,
        n,
        r,
        w,
        mode,
        compression,
        conflicts,
        group_by: None,
        ttl_ms,
        ttl_max_ms: 0,
        quota: Default::default(),
        value_bytes_max,
        stamp,
        generation,
        original_name: None,
        n_origin: Default::default(),
        is_global: Default::default(),
        regions: Default::default(),
    }
}

/// Returns an initial layout whose default keyspace has N=3.
pub fn sample_layout(weights: &[u32], zones: usize) -> Layout {
    let default = sample_keyspace(DEFAULT_KEYSPACE, 3);
    Layout::genesis("test", sample_members(weights, zones, 0), default)
        .expect("the sample layout should be valid")
}

impl Layout {
    /// Returns a child layout with an additional keyspace.
    pub fn with_keyspace(&self, keyspace: Keyspace) -> Result<Self, LayoutError> {
        self.with_changes(&[Change::CreateKeyspace(keyspace)], Vec::new(), None)
    }
}
