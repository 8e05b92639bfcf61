//! Selects the replicas to which a request is sent. This module performs no I/O.
//!
//! Routing affects only the cost of a request, because every node accepts every request.

use bytes::Bytes;
use proto::token::Token;
use proto::v1::{Conflicts, Keyspace, LayoutRef, LayoutView, LocateRequest, Mode, Scope};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, OnceLock};

/// Maximum number of keys in one batch request.
const BATCH_KEYS_MAX: usize = 1024;

/// Maximum number of keys in one batch for a linearizable keyspace, where each key needs its own
/// consensus round within the batch's timeout.
const LINEARIZABLE_BATCH_KEYS_MAX: usize = 256;

/// The data that a request accesses, which determines the node that receives it.
#[derive(Clone, Copy, Debug)]
pub enum Route<'a> {
    /// Any node. The request is sent to the current seed.
    Any,
    /// A replica of a key, or of the key group that the key belongs to.
    Key {
        /// The keyspace name.
        keyspace: &'a str,
        /// The key.
        key: &'a [u8],
    },
    /// A replica of the partition in which a scan page starts.
    Scan {
        /// The keyspace name.
        keyspace: &'a str,
        /// The prefix of the scan, which may name a key group.
        prefix: &'a [u8],
        /// The partition that the scan is limited to.
        partition: Option<u32>,
        /// The cursor of the previous page.
        cursor: &'a [u8],
    },
    /// A specific member, such as the destination of a batch.
    Node(&'a Node),
}

/// A member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Node {
    /// The advertised `host:port`.
    pub address: Arc<str>,
    /// The region, or an empty string if the cluster has never named a region.
    pub region: Arc<str>,
}

/// One layout of a cluster, as seen by a client in one region.
#[derive(Debug)]
pub struct Ring {
    cluster_id: Bytes,
    layout: LayoutRef,
    region: String,
    /// Whether `region` is only that of the node that responded, because the first seed's is unknown.
    is_region_assumed: bool,
    nodes: Arc<[Node]>,
    /// The names of the members outside `region`.
    remote_names: BTreeSet<String>,
    keyspaces: BTreeMap<String, Placement>,
}

/// The replicas of one keyspace.
#[derive(Debug)]
pub struct Placement {
    keyspace: Keyspace,
    partition_bits: u32,
    nodes: Arc<[Node]>,
    /// One row of `keyspace.n` indexes into `nodes` per partition.
    slots: Arc<[u32]>,
    /// The columns of a row that receive this client's requests.
    columns: Range<usize>,
    /// For each partition, the position within `columns` of the replica that receives batches.
    batch_plan: OnceLock<Vec<u8>>,
}

impl Ring {
    /// Builds the ring for a client in `region`. Returns `None` if the cluster has split, or if the
    /// layout has no cluster ID or an invalid size. A keyspace without a valid table is omitted, and
    /// is therefore not routed.
    pub(crate) fn new(view: LayoutView, region: &str) -> Option<Self> {
        let partition_bits = view.partition_bits;
        if view.split || view.cluster_id.is_empty() || !(1..=20).contains(&partition_bits) {
            return None;
        }
        let remote = view.members.iter().filter(|member| member.region != region);
        let remote_names: BTreeSet<String> = remote.map(|member| member.name.clone()).collect();
        let nodes = view.members.into_iter();
        let nodes: Arc<[Node]> =
            nodes.map(|it| Node { address: it.address.into(), region: it.region.into() }).collect();
        let tables = view.tables.into_iter();
        let tables: Vec<(u32, _, Arc<[u32]>)> = tables
            .filter(|it| it.n > 0 && it.slots.len() as u64 == u64::from(it.n) << partition_bits)
            .map(|it| (it.n, it.regions, it.slots.into()))
            .collect();
        let place = |keyspace: Keyspace| {
            let (.., slots) =
                tables.iter().find(|it| it.0 == keyspace.n && it.1 == keyspace.regions)?;
            let placement = Placement {
                partition_bits,
                nodes: Arc::clone(&nodes),
                slots: Arc::clone(slots),
                columns: select_columns(&keyspace, region)?,
                batch_plan: OnceLock::new(),
                keyspace,
            };
            Some((placement.keyspace.name.clone(), placement))
        };
        let keyspaces = view.keyspaces.into_iter().filter_map(place).collect();
        Some(Self {
            cluster_id: Bytes::copy_from_slice(&view.cluster_id),
            layout: view.layout.unwrap_or_default(),
            region: region.to_owned(),
            is_region_assumed: false,
            nodes,
            remote_names,
            keyspaces,
        })
    }

    /// Returns the client's region, or an empty string if the cluster has never named a region.
    pub fn region(&self) -> &str {
        &self.region
    }

    /// Records that the client's own region is unknown, and may differ from this ring's.
    pub(crate) fn with_assumed_region(self) -> Self {
        Self { is_region_assumed: true, ..self }
    }

    pub(crate) fn is_region_assumed(&self) -> bool {
        self.is_region_assumed
    }

    /// Returns whether a keyspace guarantees fresh reads only within each region. A keyspace that was
    /// created after this layout may do so too.
    pub(crate) fn may_be_strict_regional(&self, keyspace: &str) -> bool {
        !self.remote_names.is_empty()
            && self.placement(keyspace).is_none_or(|placement| {
                let keyspace = &placement.keyspace;
                keyspace.mode() == Mode::Strict && keyspace.scope() == Scope::Regional
            })
    }

    /// Returns the members in the client's region.
    pub fn local_nodes(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|node| *node.region == *self.region)
    }

    /// Returns the placement of a keyspace. An empty name means `default`.
    pub fn placement(&self, keyspace: &str) -> Option<&Placement> {
        self.keyspaces.get(if keyspace.is_empty() { "default" } else { keyspace })
    }

    pub(crate) fn addresses_by_region(&self) -> BTreeMap<&str, Vec<&str>> {
        let mut regions = BTreeMap::<&str, Vec<&str>>::new();
        for node in self.nodes.iter() {
            regions.entry(&node.region).or_default().push(&node.address);
        }
        regions
    }

    /// Returns whether `endpoint` leads to another region, or `None` if only the node can tell.
    pub(crate) fn is_remote_endpoint(&self, endpoint: &str) -> Option<bool> {
        if self.remote_names.is_empty() {
            return Some(false);
        }
        let node = self.nodes.iter().find(|node| *node.address == *endpoint)?;
        Some(*node.region != *self.region)
    }

    pub(crate) fn is_remote_member(&self, name: &str) -> bool {
        self.remote_names.contains(name)
    }

    /// Returns a request whose reply names the node that served it.
    pub(crate) fn build_locate_request(&self) -> Option<LocateRequest> {
        let keyspace = &self.keyspaces.values().next()?.keyspace;
        let key = format!("k{}", keyspace.group_by).into();
        Some(LocateRequest { keyspace: keyspace.name.clone(), key })
    }

    pub(crate) fn cluster_id(&self) -> &[u8] {
        &self.cluster_id
    }

    pub(crate) fn layout(&self) -> &LayoutRef {
        &self.layout
    }

    /// Returns whether `view` should replace this ring. A node that lags behind must not revert it.
    pub(crate) fn is_superseded_by(&self, view: &LayoutView) -> bool {
        let is_newer = |it: &LayoutRef| it.id != self.layout.id && it.depth >= self.layout.depth;
        view.cluster_id == self.cluster_id && view.layout.as_ref().is_some_and(is_newer)
    }

    /// Returns the nodes for `route` in order of preference, or `None` if its keyspace is unknown.
    pub(crate) fn resolve<'a>(&'a self, route: Route<'a>) -> Option<Vec<&'a Node>> {
        Some(match route {
            Route::Any => Vec::new(),
            Route::Node(node) => vec![node],
            Route::Key { keyspace, key } => self.placement(keyspace)?.replicas(key),
            Route::Scan { keyspace, prefix, partition, cursor } => {
                self.placement(keyspace)?.scan_replicas(prefix, partition, cursor)
            }
        })
    }
}

impl Placement {
    /// Returns the keyspace's settings.
    pub fn keyspace(&self) -> &Keyspace {
        &self.keyspace
    }

    /// Returns whether the keyspace is linearizable.
    pub fn is_linearizable(&self) -> bool {
        self.keyspace.mode() == Mode::Linearizable
    }

    /// Returns whether the keyspace keeps only the latest write, and therefore ignores contexts.
    pub fn is_last_write_wins(&self) -> bool {
        !self.is_linearizable() && self.keyspace.conflicts() == Conflicts::Newest
    }

    /// Returns the maximum number of keys to send in one batch request.
    pub fn batch_keys_max(&self) -> usize {
        let keys_max =
            if self.is_linearizable() { LINEARIZABLE_BATCH_KEYS_MAX } else { BATCH_KEYS_MAX };
        match self.keyspace.rate_max {
            0 => keys_max,
            // After a batch, a node rejects other requests until its token bucket has refilled.
            rate_max => keys_max.min(rate_max.div_ceil(16) as usize),
        }
    }

    /// Returns the nodes to which this client routes the keyspace's requests.
    pub fn nodes(&self) -> Vec<&Node> {
        let rows = self.slots.chunks_exact(self.keyspace.n as usize);
        let slots: BTreeSet<u32> = rows.flat_map(|it| &it[self.columns.clone()]).copied().collect();
        slots.into_iter().filter_map(|slot| self.nodes.get(slot as usize)).collect()
    }

    /// Returns the replicas of a key in the cluster's own order of preference, so that all clients
    /// in a region use the same coordinator and Paxos proposer. The order is rotated by the token,
    /// which gives each replica an equal share of a partition's keys.
    pub fn replicas(&self, key: &[u8]) -> Vec<&Node> {
        let token = self.token(key);
        let row = self.row(token.partition(self.partition_bits));
        if self.keyspace.scope() != Scope::Global {
            return self.rotate(row, token.0 as u64);
        }
        let first = (token.0 as u64 % row.len() as u64) as usize;
        let columns = (first..row.len()).chain(0..first).filter(|it| self.columns.contains(it));
        columns.filter_map(|column| self.nodes.get(row[column] as usize)).collect()
    }

    /// Returns the replicas of a key in order of preference for a batch. All keys of a partition
    /// have the same order, so that a batch involves few replica sets.
    pub(crate) fn batch_replicas(&self, key: &[u8]) -> Vec<&Node> {
        // Any other replica would forward the write to the key's proposer.
        if self.is_linearizable() {
            return self.replicas(key);
        }
        let partition = self.token(key).partition(self.partition_bits);
        let plan = self.batch_plan.get_or_init(|| self.plan_batches());
        self.rotate(self.row(partition), plan[partition as usize].into())
    }

    pub(crate) fn partition_bits(&self) -> u32 {
        self.partition_bits
    }

    /// Returns the key group prefix of `key`, including the separator.
    pub(crate) fn group<'a>(&self, key: &'a [u8]) -> Option<&'a [u8]> {
        let separator = self.keyspace.group_by.as_bytes().first()?;
        key.iter().position(|byte| byte == separator).map(|end| &key[..=end])
    }

    fn scan_replicas(&self, prefix: &[u8], partition: Option<u32>, cursor: &[u8]) -> Vec<&Node> {
        if self.group(prefix).is_some() {
            return self.replicas(prefix);
        }
        let partition =
            partition.unwrap_or_else(|| cursor_token(cursor).partition(self.partition_bits));
        if partition >> self.partition_bits > 0 {
            return Vec::new();
        }
        self.rotate(self.row(partition), partition.into())
    }

    /// Chooses the replica of each partition that receives its batches.
    ///
    /// A coordinator makes one call, and causes one fsync, for each peer that a batch involves. The
    /// plan therefore prefers a replica that already replicates to the partition's other replicas,
    /// unless that replica coordinates 25% more than its share.
    fn plan_batches(&self) -> Vec<u8> {
        let rows = || self.slots.chunks_exact(self.keyspace.n as usize);
        let mut held = BTreeMap::<u32, usize>::new();
        for slot in rows().flat_map(|row| &row[self.columns.clone()]) {
            *held.entry(*slot).or_default() += 1;
        }
        let (mut pairs, mut assigned) = (BTreeSet::new(), BTreeMap::<u32, usize>::new());
        let choose = |row: &[u32]| {
            let cost = |(_, slot): &(usize, &u32)| {
                let count = assigned.get(*slot).copied().unwrap_or(0);
                let load_percent = 100 * count * self.columns.len() / held[*slot];
                let new_pairs = row.iter().filter(|it| !pairs.contains(&(**slot, **it))).count();
                (load_percent.max(124), new_pairs, load_percent)
            };
            let candidates = row[self.columns.clone()].iter().enumerate();
            let Some((position, &slot)) = candidates.min_by_key(cost) else { return 0 };
            pairs.extend(row.iter().map(|peer| (slot, *peer)));
            *assigned.entry(slot).or_default() += 1;
            position as u8
        };
        rows().map(choose).collect()
    }

    fn token(&self, key: &[u8]) -> Token {
        Token::of(self.group(key).unwrap_or(key))
    }

    fn row(&self, partition: u32) -> &[u32] {
        let n = self.keyspace.n as usize;
        &self.slots[partition as usize * n..][..n]
    }

    fn rotate(&self, row: &[u32], rotation: u64) -> Vec<&Node> {
        let slots = &row[self.columns.clone()];
        let (before, after) = slots.split_at((rotation % slots.len() as u64) as usize);
        after.iter().chain(before).filter_map(|slot| self.nodes.get(*slot as usize)).collect()
    }
}

/// Returns the ring position of a scan cursor, which starts with its token.
pub(crate) fn cursor_token(cursor: &[u8]) -> Token {
    Token(cursor.first_chunk().map_or(0, |bytes| u128::from_be_bytes(*bytes)))
}

/// Returns the table columns that serve a client in `region`: that region's replicas if it has any,
/// and otherwise the replicas to which the cluster would forward the request.
fn select_columns(keyspace: &Keyspace, region: &str) -> Option<Range<usize>> {
    let (n, mut start) = (keyspace.n as usize, 0);
    let mut columns = match keyspace.regions.first() {
        Some(first) if keyspace.scope() != Scope::Global => 0..first.n as usize,
        _ => 0..n,
    };
    for replicas in &keyspace.regions {
        let end = start + replicas.n as usize;
        if replicas.region == region {
            columns = start..end;
        }
        start = end;
    }
    (!columns.is_empty() && columns.end <= n).then_some(columns)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::{Member, RegionReplicas, Table};

    /// Returns a layout of 256 partitions with one keyspace. Each region is given as its name, its
    /// number of nodes and its number of replicas.
    fn make_layout(regions: &[(&str, u32, u32)], keyspace: Keyspace) -> LayoutView {
        let (mut members, mut slots) = (Vec::new(), Vec::new());
        for &(region, nodes, _) in regions {
            let member = |number| Member {
                address: format!("{region}{number}"),
                region: region.into(),
                ..Member::default()
            };
            members.extend((0..nodes).map(member));
        }
        for partition in 0..256 {
            let mut first = 0;
            for &(_, nodes, n) in regions {
                let mut row = Vec::from_iter(first..first + nodes);
                row.sort_by_key(|slot| Token::of(format!("{partition}/{slot}").as_bytes()));
                slots.extend(&row[..n as usize]);
                first += nodes;
            }
        }
        let n = regions.iter().map(|it| it.2).sum();
        let named = regions.iter().filter(|it| !it.0.is_empty());
        let regions: Vec<_> =
            named.map(|it| RegionReplicas { region: it.0.into(), n: it.2 }).collect();
        LayoutView {
            cluster_id: "id".into(),
            layout: Some(LayoutRef { id: "a".into(), depth: 2 }),
            partition_bits: 8,
            members,
            tables: vec![Table { n, slots, regions: regions.clone() }],
            keyspaces: vec![Keyspace { name: "default".into(), n, regions, ..keyspace }],
            ..LayoutView::default()
        }
    }

    fn make_keys() -> impl Iterator<Item = Vec<u8>> {
        (0..20_000).map(|number| format!("key{number}").into_bytes())
    }

    #[test]
    fn share_of_requests_follows_the_share_of_replicas() {
        let mut layout = make_layout(&[("", 7, 3)], Keyspace::default());
        // Nodes 0 and 1 hold three times as many replicas as nodes 2 and 3.
        let row =
            |it: u32| [it % 2, [2, 3, 1 - it % 2, 1 - it % 2][it as usize / 2 % 4], 4 + it % 3];
        layout.tables[0].slots = (0..256).flat_map(row).collect();
        let slots = layout.tables[0].slots.clone();
        let ring = Ring::new(layout, "").unwrap();
        let mut served = [0.0; 7];
        for key in make_keys() {
            let first = ring.placement("").unwrap().replicas(&key)[0];
            served[first.address.parse::<usize>().unwrap()] += 1.0 / 20_000.0;
        }
        for (slot, served) in served.into_iter().enumerate() {
            let held = slots.iter().filter(|it| **it as usize == slot).count() as f64 / 768.0;
            assert!((served / held - 1.0).abs() < 0.1, "node {slot}: {served} and {held}");
        }
    }

    #[test]
    fn keys_and_scans_of_a_group_have_the_same_route() {
        let keyspace = Keyspace { group_by: "/".into(), ..Keyspace::default() };
        let ring = Ring::new(make_layout(&[("", 24, 3)], keyspace), "").unwrap();
        let route = |key: &'static [u8]| ring.resolve(Route::Key { keyspace: "default", key });
        let scan = Route::Scan { keyspace: "", prefix: b"a/b", partition: None, cursor: b"" };
        assert_eq!(route(b"a/1"), route(b"a/2/3"));
        assert_eq!(route(b"a/1"), ring.resolve(scan));
        assert_ne!(route(b"a/1"), route(b"b/1"));
        assert_eq!(ring.resolve(Route::Key { keyspace: "other", key: b"k" }), None);
    }

    #[test]
    fn requests_stay_in_the_region_if_it_has_replicas() {
        for (scope, region, expected) in [
            (Scope::Regional, "us", &["us"; 2][..]),
            (Scope::Regional, "ap", &["eu"; 3]),
            (Scope::Global, "us", &["us"; 2]),
            (Scope::Global, "ap", &["eu", "eu", "eu", "us", "us"]),
        ] {
            let keyspace = Keyspace { scope: scope.into(), ..Keyspace::default() };
            let layout = make_layout(&[("eu", 5, 3), ("us", 4, 2)], keyspace);
            let ring = Ring::new(layout, region).unwrap();
            let placement = ring.placement("").unwrap();
            for key in make_keys().take(100) {
                for nodes in [placement.replicas(&key), placement.batch_replicas(&key)] {
                    let mut regions = Vec::from_iter(nodes.iter().map(|it| &*it.region));
                    regions.sort_unstable();
                    assert_eq!(regions, expected);
                }
            }
        }
    }

    #[test]
    fn batches_involve_few_peers_and_are_spread_over_the_nodes() {
        let ring = Ring::new(make_layout(&[("", 24, 3)], Keyspace::default()), "").unwrap();
        let placement = ring.placement("").unwrap();
        let (mut single, mut batched) = (BTreeSet::new(), BTreeSet::new());
        let mut counts = BTreeMap::<&Node, u32>::new();
        for key in make_keys() {
            let (one, many) = (placement.replicas(&key), placement.batch_replicas(&key));
            assert_eq!(BTreeSet::from_iter(&one), BTreeSet::from_iter(&many));
            single.extend([(one[0], one[1]), (one[0], one[2])]);
            batched.extend([(many[0], many[1]), (many[0], many[2])]);
            *counts.entry(many[0]).or_default() += 1;
        }
        assert!(batched.len() * 5 < single.len() * 3, "{} and {}", batched.len(), single.len());
        assert!(counts.values().all(|count| *count < 2 * 20_000 / 24), "{counts:?}");
    }

    #[test]
    fn malformed_layouts_are_not_routed() {
        let valid = make_layout(&[("", 3, 3)], Keyspace::default());
        assert!(Ring::new(LayoutView { partition_bits: 21, ..valid.clone() }, "").is_none());
        assert!(Ring::new(LayoutView { split: true, ..valid.clone() }, "").is_none());
        let short = Ring::new(LayoutView { partition_bits: 9, ..valid.clone() }, "").unwrap();
        assert!(short.placement("").is_none());
        let empty = Ring::new(LayoutView { members: Vec::new(), ..valid }, "").unwrap();
        assert!(empty.placement("").unwrap().batch_replicas(b"k").is_empty());
        let scan = Route::Scan { keyspace: "", prefix: b"", partition: Some(256), cursor: b"" };
        assert_eq!(empty.resolve(scan), Some(Vec::new()));
    }

    #[test]
    fn only_a_newer_layout_of_the_same_cluster_replaces_the_ring() {
        let layout = make_layout(&[("", 3, 3)], Keyspace::default());
        let ring = Ring::new(layout, "").unwrap();
        for (cluster, id, depth, expected) in [
            ("id", "a", 2, false),
            ("id", "b", 1, false),
            ("id", "b", 3, true),
            ("other", "b", 3, false),
        ] {
            let layout = Some(LayoutRef { id: id.into(), depth });
            let view = LayoutView { cluster_id: cluster.into(), layout, ..LayoutView::default() };
            assert_eq!(ring.is_superseded_by(&view), expected, "{cluster} {id} {depth}");
        }
    }
}
