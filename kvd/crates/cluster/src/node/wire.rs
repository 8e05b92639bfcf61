//! Conversions between internal types and the protobuf types that are used in several messages.

use bytes::Bytes;
use kvd_core::id::{Incarnation, KeyspaceId, LayoutId};
use kvd_core::key::Key;
use kvd_core::membership::sickness::Sickness;
use kvd_core::membership::start::StartAnnouncement;
use kvd_core::paxos::Ballot;
use kvd_core::placement::layout::{
    ConflictPolicy, DEFAULT_KEYSPACE, Keyspace, Layout, LayoutError, Mode, NOrigin, Quota,
    RegionCounts, RegionId, TableKey,
};
use kvd_core::value::Codec;
use kvd_net::errors::{self, Failure};
use proto::v1::{self, Compression, LayoutRef, NodeStart};

/// Returns the kvd version that this node reports.
pub fn kvd_version() -> String {
    env!("CARGO_PKG_VERSION").to_owned()
}

/// Returns the limits of a requested keyspace.
pub fn quota_from_wire(requested: &v1::Keyspace) -> Quota {
    Quota { rate_max: requested.rate_max, size_max_bytes: requested.size_max_bytes }
}

/// Builds a key from the keyspace ID and key bytes in a peer's call. The keyspace is not looked up,
/// because this node may not know of it yet.
pub fn key_from_peer(keyspace: u64, key: Bytes) -> Result<Key, Failure> {
    Key::new(KeyspaceId(keyspace), key).map_err(|error| errors::invalid_key(&error))
}

/// Parses a layout ID. Returns `None` if it is absent or malformed.
pub fn parse_layout_id(bytes: &[u8]) -> Option<LayoutId> {
    bytes.try_into().map(LayoutId::from_bytes).ok()
}

/// Returns a reference to `layout`, consisting of its ID and its depth in the layout history.
pub fn layout_to_ref(layout: &Layout) -> LayoutRef {
    LayoutRef { id: layout.id().to_bytes().to_vec().into(), depth: layout.depth() }
}

/// Converts a node's startup announcement to its protobuf form.
pub fn start_to_wire(start: StartAnnouncement) -> NodeStart {
    let StartAnnouncement { count, incarnation, recovered, knows_loss } = start;
    NodeStart { count, incarnation: incarnation.to_bytes().to_vec().into(), recovered, knows_loss }
}

/// Decodes a node's startup announcement. Returns `None` if it is absent or malformed.
pub fn start_from_wire(start: Option<&NodeStart>) -> Option<StartAnnouncement> {
    let NodeStart { count, incarnation, recovered, knows_loss } = start?;
    let incarnation = Incarnation::from_slice(incarnation)?;
    Some(StartAnnouncement {
        count: *count,
        incarnation,
        recovered: *recovered,
        knows_loss: *knows_loss,
    })
}

/// Returns whether two startup announcements have the same start count and incarnation.
pub fn is_same_start(start: Option<&NodeStart>, other: Option<&NodeStart>) -> bool {
    let name = |start: &NodeStart| (start.count, start.incarnation.clone());
    start.map(name) == other.map(name)
}

/// Converts a keyspace to its wire form.
pub fn keyspace_to_wire(keyspace: &Keyspace, layout: &Layout) -> v1::Keyspace {
    let compression = match keyspace.compression {
        None => Compression::Off,
        Some(Codec::Lz4) => Compression::Lz4,
        Some(Codec::Zstd) => Compression::Zstd,
    };
    let conflicts = match keyspace.conflicts {
        ConflictPolicy::Siblings => v1::Conflicts::Siblings,
        ConflictPolicy::LastWriteWins => v1::Conflicts::Newest,
        ConflictPolicy::Linearizable => v1::Conflicts::Unspecified,
    };
    let mode = match keyspace.is_linearizable() {
        true => v1::Mode::Linearizable,
        false => mode_to_wire(keyspace.mode),
    };
    v1::Keyspace {
        name: keyspace.name.clone(),
        n: keyspace.n.into(),
        n_origin: n_origin_to_wire(keyspace).into(),
        r: keyspace.r.into(),
        w: keyspace.w.into(),
        mode: mode.into(),
        value_bytes_max: keyspace.value_bytes_max,
        compression: compression.into(),
        conflicts: conflicts.into(),
        ttl_ms: keyspace.ttl_ms,
        ttl_max_ms: keyspace.ttl_max_ms,
        rate_max: keyspace.quota.rate_max,
        size_max_bytes: keyspace.quota.size_max_bytes,
        group_by: keyspace.group_by.map(|byte| char::from(byte).to_string()).unwrap_or_default(),
        regions: regions_to_wire(&keyspace.table(), layout),
        scope: match (keyspace.is_global, keyspace.is_regional()) {
            (true, _) => v1::Scope::Global.into(),
            (_, true) => v1::Scope::Regional.into(),
            _ => v1::Scope::Unspecified.into(),
        },
    }
}

fn n_origin_to_wire(keyspace: &Keyspace) -> v1::NOrigin {
    match keyspace.n_origin {
        NOrigin::Automatic => v1::NOrigin::Automatic,
        NOrigin::Unconfirmed if keyspace.has_low_n() => v1::NOrigin::Unconfirmed,
        NOrigin::Unconfirmed | NOrigin::Explicit => v1::NOrigin::Unspecified,
    }
}

/// Converts the origin of a requested N. It is the operator's choice unless the request says otherwise.
pub fn n_origin_from_wire(origin: v1::NOrigin) -> NOrigin {
    match origin {
        v1::NOrigin::Unspecified => NOrigin::Explicit,
        v1::NOrigin::Automatic => NOrigin::Automatic,
        v1::NOrigin::Unconfirmed => NOrigin::Unconfirmed,
    }
}

/// Returns the name of a region, or an empty string if the cluster has never named a region.
pub fn region_to_wire(region: &RegionId, layout: &Layout) -> String {
    let is_named = !region.is_default() || layout.uses_regions();
    if is_named { layout.region_name(region).to_owned() } else { String::new() }
}

/// Returns the replica count of each region, or nothing if the cluster has never named a region.
pub fn regions_to_wire(table: &TableKey, layout: &Layout) -> Vec<v1::RegionReplicas> {
    let regions = table.columns().map(|(region, columns)| v1::RegionReplicas {
        region: region_to_wire(region, layout),
        n: columns.len() as u32,
    });
    regions.filter(|it| !it.region.is_empty()).collect()
}

/// Converts a list of regions from a client. `layout` resolves the name of the default region.
pub fn regions_from_wire(
    requested: &[v1::RegionReplicas],
    layout: Option<&Layout>,
) -> Result<Vec<(RegionId, u8)>, Failure> {
    let convert = |it: &v1::RegionReplicas| {
        let id =
            layout.map_or_else(|| RegionId::new(&it.region), |layout| layout.region_id(&it.region));
        match it.region.is_empty() {
            true => Err(errors::invalid_argument("invalid regions", "a region name is empty")),
            false => Ok((id, replica_count_from_wire(Some(it.n), 0))),
        }
    };
    requested.iter().map(convert).collect()
}

/// Returns whether `scope` is global, or `None` if it is unspecified.
pub fn scope_from_wire(scope: i32) -> Result<Option<bool>, Failure> {
    match v1::Scope::try_from(scope) {
        Ok(v1::Scope::Unspecified) => Ok(None),
        Ok(scope) => Ok(Some(scope == v1::Scope::Global)),
        Err(_) => Err(errors::invalid_argument("unknown scope", "expected regional or global")),
    }
}

/// Sets a keyspace's regions and its requested scope. Fails if the scope cannot be honored.
pub fn apply_regions(
    keyspace: &mut Keyspace,
    counts: Vec<(RegionId, u8)>,
    is_global: Option<bool>,
) -> Result<(), Failure> {
    let is_single = counts.len() == 1;
    keyspace.set_regions(counts, is_global.unwrap_or(false));
    let reason = match is_global {
        Some(_) if is_single => "a scope applies only to a keyspace in several regions",
        Some(false) if keyspace.is_global => {
            "a linearizable keyspace in several regions must have global scope, because local \
             majorities in two regions could decide different values"
        }
        _ => return Ok(()),
    };
    Err(errors::invalid_argument(&format!("invalid scope for keyspace {}", keyspace.name), reason))
}

/// Returns the codec of a compression setting, or `None` if compression is off.
pub fn compression_from_wire(compression: i32) -> Result<Option<Codec>, Failure> {
    match Compression::try_from(compression) {
        Ok(Compression::Unspecified | Compression::Off) => Ok(None),
        Ok(Compression::Lz4) => Ok(Some(Codec::Lz4)),
        Ok(Compression::Zstd) => Ok(Some(Codec::Zstd)),
        Err(_) => Err(errors::invalid_argument("unknown compression", "expected off, lz4 or zstd")),
    }
}

/// Validates and converts a keyspace definition from a client. Zero values select the defaults.
/// `layout` is the layout that the keyspace is added to, or `None` for the first keyspace of a
/// cluster. The caller must clear the origin of N if some member cannot decode it.
pub fn keyspace_from_wire(
    requested: v1::Keyspace,
    layout: Option<&Layout>,
) -> Result<Keyspace, Failure> {
    let compression = compression_from_wire(requested.compression)?;
    let n_origin = n_origin_from_wire(requested.n_origin());
    let is_linearizable = requested.mode == v1::Mode::Linearizable as i32;
    let conflicts = match v1::Conflicts::try_from(requested.conflicts) {
        Ok(v1::Conflicts::Unspecified | v1::Conflicts::Siblings) if is_linearizable => {
            ConflictPolicy::Linearizable
        }
        Ok(v1::Conflicts::Newest) if is_linearizable => {
            let reason = "last-write-wins does not apply to a linearizable keyspace, which has no \
                 concurrent writes";
            return Err(errors::invalid_argument("cannot create the keyspace", reason));
        }
        Ok(v1::Conflicts::Unspecified | v1::Conflicts::Siblings) => ConflictPolicy::Siblings,
        Ok(v1::Conflicts::Newest) => ConflictPolicy::LastWriteWins,
        Err(_) => {
            return Err(errors::invalid_argument(
                "cannot create the keyspace",
                "this version of kvd does not support the requested conflict resolution policy; \
                 upgrade the node",
            ));
        }
    };
    let or_default = |requested: u32, or_default: u32| {
        let requested = if requested == 0 { or_default } else { requested };
        u8::try_from(requested).unwrap_or(u8::MAX) // rejected below, like any other out-of-range value
    };
    let mut counts = regions_from_wire(&requested.regions, layout)?;
    if counts.is_empty() {
        let inherited =
            layout.and_then(|layout| layout.keyspace(DEFAULT_KEYSPACE)).map(Keyspace::table);
        let (inherited, n) = (inherited.unwrap_or(TableKey::with_n(1)), or_default(requested.n, 3));
        let regions = inherited.columns().take(if is_linearizable { 1 } else { usize::MAX });
        counts = regions.map(|(region, _)| (region.clone(), n)).collect();
    } else if requested.n != 0
        && requested.n != counts.iter().map(|(_, n)| u32::from(*n)).sum::<u32>()
    {
        let reason = "N must be omitted, or be the sum of the regions' replica counts";
        return Err(errors::invalid_argument("cannot create the keyspace", reason));
    }
    let mut keyspace = Keyspace {
        n: 0,
        n_origin,
        regions: RegionCounts::default(),
        is_global: false,
        r: 0,
        w: 0,
        mode: match is_linearizable {
            true => Mode::Strict,
            false => mode_from_wire(Some(requested.mode), Mode::Sloppy),
        },
        compression,
        conflicts,
        ttl_ms: requested.ttl_ms,
        ttl_max_ms: requested.ttl_max_ms,
        quota: quota_from_wire(&requested),
        group_by: match requested.group_by.as_bytes() {
            [] => None,
            [byte] => Some(*byte),
            _ => {
                return Err(errors::layout_rejected(&LayoutError::GroupBy {
                    keyspace: requested.name,
                }));
            }
        },
        value_bytes_max: match requested.value_bytes_max {
            0 => proto::VALUE_BYTES_MAX,
            bytes => bytes,
        },
        name: requested.name,
        stamp: 1,
        generation: 0,
        original_name: None,
    };
    apply_regions(&mut keyspace, counts, scope_from_wire(requested.scope)?)?;
    let majority = u32::from(keyspace.quorum_n()) / 2 + 1;
    (keyspace.r, keyspace.w) =
        (or_default(requested.r, majority), or_default(requested.w, majority));
    keyspace.validate().map_err(|error| errors::layout_rejected(&error))?;
    keyspace.set_n_origin(n_origin);
    if let Some(layout) = layout {
        keyspace.raise_automatic_n(&layout.region_capacities());
    }
    Ok(keyspace)
}

/// Converts a keyspace mode to its wire form.
pub fn mode_to_wire(mode: Mode) -> v1::Mode {
    match mode {
        Mode::Sloppy => v1::Mode::Sloppy,
        Mode::Strict => v1::Mode::Strict,
    }
}

/// Returns the requested mode, or `current` if none is specified.
pub fn mode_from_wire(requested: Option<i32>, current: Mode) -> Mode {
    match requested.map(v1::Mode::try_from) {
        Some(Ok(v1::Mode::Sloppy)) => Mode::Sloppy,
        Some(Ok(v1::Mode::Strict)) => Mode::Strict,
        _ => current,
    }
}

/// Returns the requested value of N, R or W, or `current` if none is specified. The range is not
/// checked here; [`Keyspace::validate`] rejects values that are too large.
pub fn replica_count_from_wire(requested: Option<u32>, current: u8) -> u8 {
    requested.map_or(current, |requested| u8::try_from(requested).unwrap_or(u8::MAX))
}

pub(crate) fn ballot_to_wire(ballot: Ballot) -> v1::Ballot {
    v1::Ballot { time: ballot.time, tag: ballot.tag }
}

pub(crate) fn ballot_from_wire(ballot: &v1::Ballot) -> Ballot {
    Ballot { time: ballot.time, tag: ballot.tag }
}

/// Each sickness and its protobuf representation.
const SICKNESSES: [(Sickness, v1::Sickness); 5] = [
    (Sickness::Network, v1::Sickness::Network),
    (Sickness::Process, v1::Sickness::Process),
    (Sickness::SlowDisk, v1::Sickness::SlowDisk),
    (Sickness::StalledDisk, v1::Sickness::StalledDisk),
    (Sickness::HungDisk, v1::Sickness::HungDisk),
];

/// Converts a node's sickness, if it has one, to its protobuf representation.
pub fn sickness_to_wire(sickness: Option<Sickness>) -> v1::Sickness {
    SICKNESSES.iter().find(|pair| Some(pair.0) == sickness).map(|pair| pair.1).unwrap_or_default()
}

pub(crate) fn sickness_from_wire(wire: v1::Sickness) -> Option<Sickness> {
    SICKNESSES.iter().find(|pair| pair.1 == wire).map(|pair| pair.0)
}
