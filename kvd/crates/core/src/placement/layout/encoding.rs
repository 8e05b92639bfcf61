//! The binary encoding of a layout.
//!
//! Numbers are big-endian. `text` is a length (u8) followed by that many bytes.
//!
//! ```text
//! "KVDL"  version u8 = 1 to 11
//! parents     count u8, each id [16]              ascending
//! depth u64   cluster name text   partition bits u8
//! spread u8, stamp u64                            since version 3
//! default region  name text (empty: not renamed), stamp u64   since version 7
//! settings    fallbacks_max u8 (0: any), stamp u64, full_mesh_max u16, stamp u64
//!                                                 since version 9; stamp 0: never changed
//! chain       is ordered u8, recovery epoch u64, resolution count u16, each epoch u64, id [16]
//!                                                 since version 10; ascending
//! outages     out_after_ms u64, count u16, each uid [16], is out u8, has deferred moves u8,
//!             relapses u8, held_until_ms u64, returned_at_ms u64
//!                                                 since version 10; ascending by uid
//! note        length u32, bytes                   since version 3
//! members     count u16, each uid [16], name text, address text, zone text, weight u32,
//!             region text (since version 7),
//!             stamp u64 (since version 3)         ascending by uid
//! removed     count u16, each uid [16], name text, stamp u64, lost u8
//!                                                 since version 3; ascending by uid
//! keyspaces   count u16, each name text, n u8, r u8, w u8, mode u8 (0 sloppy, 1 strict),
//!             compression u8 (0 off, 1 lz4, 2 zstd; since version 2),
//!             value_bytes_max u32, stamp u64, generation u32 (since version 4),
//!             conflicts u8 (0 siblings, 1 last-write-wins; since version 5;
//!                           2 linearizable; since version 6),
//!             ttl_ms u64 (since version 5),
//!             ttl_max_ms u64, group_by u8 (0: none), original name text (empty: not renamed;
//!             these three since version 6),
//!             is global u8, region count u8, each name text, n u8 (since version 7),
//!             rate_max u32, size_max_bytes u64 (both since version 10),
//!             origin of N u8 (0 unconfirmed, 1 explicit, 2 automatic; since version 11)
//!                                                 ascending by id
//! dropped     count u16, each name text, stamp u64, generation u32 (since version 4),
//!             group_by u8, was linearizable u8 (both since version 6)
//!                                                 since version 3; ascending by id
//! redis       count u16, each database u8, stamp u64, flags u8 (1 mapped, 2 non-atomic multi,
//!             4 weak conditions, 8 scripts, 16 concurrent keys, 32 multi-key scripts),
//!             keyspace id u64 (only if mapped)
//!                                                 since version 8; ascending by database
//! tables      count u8, each n u8, then 2^bits rows of n slots u16
//!                                                 ascending by n and then by regions, one for
//!                                                 every distribution of replicas in use
//! ```
//!
//! A layout is always encoded in the oldest version that can represent it. Each layout therefore
//! has exactly one encoding, whichever release of kvd created it. The layout ID is the first 16
//! bytes of the encoding's SHA-256 hash.

use super::chain::Chain;
use super::check::{check_ascending, check_keyspace_count, check_member_count};
use super::keyspace::DroppedKeyspace;
use super::limits::{
    PARTITION_BITS, REPLICAS_MAX, VERSION, VERSION_CHAIN, VERSION_COMPRESSED, VERSION_GENERATIONS,
    VERSION_GROUPS, VERSION_LWW_TTL, VERSION_N_ORIGIN, VERSION_PLAIN, VERSION_REDIS,
    VERSION_REGIONS, VERSION_SETTINGS, VERSION_STAMPED,
};
use super::outages::{NodeOutage, Outages};
use super::redis::{RedisEntry, RedisOptions, RedisState};
use super::settings::Settings;
use super::{
    ConflictPolicy, Keyspace, LEGACY_SPREAD, Layout, LayoutError, Mode, NOrigin, Quota,
    RemovedNode, STAMP_FIRST, hash_layout,
};
use crate::id::{KeyspaceId, LayoutId, Uid};
use crate::placement::member::Member;
use crate::placement::region::{RegionCounts, RegionId, TableKey};
use crate::placement::table::Table;
use crate::value::Codec;
use std::collections::BTreeMap;

pub(super) const MAGIC: &[u8; 4] = b"KVDL";

impl Member {
    fn encode(&self, out: &mut Vec<u8>, version: u8) {
        out.extend(self.uid.to_bytes());
        write_text(out, &self.name);
        write_text(out, &self.address);
        write_text(out, &self.zone);
        out.extend(self.weight.to_be_bytes());
        if version >= VERSION_REGIONS {
            write_text(out, self.region.as_str());
        }
    }

    fn decode(bytes: &mut Reader<'_>, version: u8) -> Result<Self, LayoutError> {
        Ok(Self {
            uid: Uid::from_bytes(bytes.read_array()?),
            name: bytes.read_text()?,
            address: bytes.read_text()?,
            zone: bytes.read_text()?,
            weight: bytes.read_u32()?,
            region: if version >= VERSION_REGIONS {
                read_region(bytes)?
            } else {
                RegionId::DEFAULT
            },
        })
    }

    /// Encodes the member. Layout merges compare the encoded bytes to break ties deterministically.
    pub(super) fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.encode(&mut bytes, VERSION);
        bytes
    }
}

impl RemovedNode {
    fn encode(&self, uid: Uid, out: &mut Vec<u8>) {
        out.extend(uid.to_bytes());
        write_text(out, &self.name);
        out.extend(self.stamp.to_be_bytes());
        out.push(self.lost.into());
    }

    fn decode(bytes: &mut Reader<'_>) -> Result<(Uid, Self), LayoutError> {
        let uid = Uid::from_bytes(bytes.read_array()?);
        let (name, stamp) = (bytes.read_text()?, bytes.read_u64()?);
        match bytes.read_u8()? {
            lost @ 0..=1 => Ok((uid, Self { name, stamp, lost: lost == 1 })),
            _ => Err(LayoutError::Order { what: "removed nodes" }),
        }
    }
}

impl Keyspace {
    fn encode(&self, out: &mut Vec<u8>, version: u8) {
        write_text(out, &self.name);
        let mode = match self.mode {
            Mode::Sloppy => 0,
            Mode::Strict => 1,
        };
        out.extend([self.n, self.r, self.w, mode]);
        if version > VERSION_PLAIN {
            out.push(Codec::to_byte(self.compression));
        }
        out.extend(self.value_bytes_max.to_be_bytes());
        out.extend(self.stamp.to_be_bytes());
        if version >= VERSION_GENERATIONS {
            out.extend(self.generation.to_be_bytes());
        }
        if version >= VERSION_LWW_TTL {
            out.push(match self.conflicts {
                ConflictPolicy::Siblings => 0,
                ConflictPolicy::LastWriteWins => 1,
                ConflictPolicy::Linearizable => 2,
            });
            out.extend(self.ttl_ms.to_be_bytes());
        }
        if version >= VERSION_GROUPS {
            out.extend(self.ttl_max_ms.to_be_bytes());
            out.push(self.group_by.unwrap_or(0));
            write_text(out, self.original_name.as_deref().unwrap_or_default());
        }
        if version >= VERSION_REGIONS {
            out.extend([self.is_global.into(), self.regions.as_slice().len() as u8]);
            for (region, n) in self.regions.as_slice() {
                write_text(out, region.as_str());
                out.push(*n);
            }
        }
        if version >= VERSION_CHAIN {
            out.extend(self.quota.rate_max.to_be_bytes());
            out.extend(self.quota.size_max_bytes.to_be_bytes());
        }
        if version >= VERSION_N_ORIGIN {
            out.push(match self.n_origin {
                NOrigin::Unconfirmed => 0,
                NOrigin::Explicit => 1,
                NOrigin::Automatic => 2,
            });
        }
    }

    fn decode(bytes: &mut Reader<'_>, version: u8) -> Result<Self, LayoutError> {
        let name = bytes.read_text()?;
        let [n, r, w, mode] = bytes.read_array()?;
        let mode = match mode {
            0 => Mode::Sloppy,
            1 => Mode::Strict,
            found => {
                return Err(LayoutError::Mode { keyspace: name, found });
            }
        };
        let compression = match version {
            VERSION_PLAIN => Ok(None),
            _ => Codec::from_byte(bytes.read_u8()?),
        };
        let unknown = |found| LayoutError::Compression { keyspace: name.clone(), found };
        let compression = compression.map_err(unknown)?;
        let (value_bytes_max, stamp) = (bytes.read_u32()?, bytes.read_u64()?);
        let generation = if version >= VERSION_GENERATIONS { bytes.read_u32()? } else { 0 };
        let conflicts = match if version >= VERSION_LWW_TTL { bytes.read_u8()? } else { 0 } {
            0 => ConflictPolicy::Siblings,
            1 => ConflictPolicy::LastWriteWins,
            2 if version >= VERSION_GROUPS => ConflictPolicy::Linearizable,
            found => return Err(LayoutError::Conflicts { keyspace: name, found }),
        };
        let ttl_ms = if version >= VERSION_LWW_TTL { bytes.read_u64()? } else { 0 };
        let (ttl_max_ms, group_by, made_as) = match version {
            VERSION_GROUPS.. => (bytes.read_u64()?, read_separator(bytes)?, bytes.read_text()?),
            _ => (0, None, String::new()),
        };
        let [is_global, count] =
            if version >= VERSION_REGIONS { bytes.read_array()? } else { [0, 0] };
        let counts = (0..count).map(|_| Ok((read_region(bytes)?, bytes.read_u8()?)));
        let regions = RegionCounts::new(counts.collect::<Result<_, LayoutError>>()?);
        let quota = match version {
            VERSION_CHAIN.. => {
                Quota { rate_max: bytes.read_u32()?, size_max_bytes: bytes.read_u64()? }
            }
            _ => Quota::default(),
        };
        let n_origin =
            if version >= VERSION_N_ORIGIN { read_n_origin(bytes)? } else { NOrigin::default() };
        Ok(Self {
            n_origin,
            regions,
            quota,
            is_global: is_global == 1,
            name,
            n,
            r,
            w,
            mode,
            compression,
            conflicts,
            group_by,
            ttl_ms,
            ttl_max_ms,
            value_bytes_max,
            stamp,
            generation,
            original_name: Some(made_as).filter(|name| !name.is_empty()),
        })
    }

    /// Decodes and validates the result of [`Self::to_bytes`].
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, LayoutError> {
        let reader = &mut Reader::new(bytes);
        let mut keyspace = Self::decode(reader, VERSION_CHAIN)?;
        if !reader.rest.is_empty() {
            keyspace.n_origin = read_n_origin(reader)?;
        }
        keyspace.validate().map(|()| keyspace)
    }

    /// Encodes the keyspace. The origin of N comes last, and is omitted unless it is recorded.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.encode(&mut bytes, if self.has_n_origin() { VERSION_N_ORIGIN } else { VERSION_CHAIN });
        bytes
    }

    fn has_n_origin(&self) -> bool {
        self.n_origin != NOrigin::default()
    }
}

impl DroppedKeyspace {
    fn encode(&self, out: &mut Vec<u8>, version: u8) {
        write_text(out, &self.name);
        out.extend(self.stamp.to_be_bytes());
        if version >= VERSION_GENERATIONS {
            out.extend(self.generation.to_be_bytes());
        }
        if version >= VERSION_GROUPS {
            out.extend([self.group_by.unwrap_or(0), self.was_linearizable.into()]);
        }
    }

    fn decode(bytes: &mut Reader<'_>, version: u8) -> Result<Self, LayoutError> {
        let (name, stamp) = (bytes.read_text()?, bytes.read_u64()?);
        let generation = if version >= VERSION_GENERATIONS { bytes.read_u32()? } else { 0 };
        let (group_by, was_linearizable) = match version {
            VERSION_GROUPS.. => (read_separator(bytes)?, bytes.read_u8()? == 1),
            _ => (None, false),
        };
        Ok(Self { name, generation, group_by, was_linearizable, stamp })
    }
}

impl RedisEntry {
    fn encode(&self, number: u8, out: &mut Vec<u8>) {
        out.push(number);
        out.extend(self.stamp.to_be_bytes());
        let RedisState::Mapped(id, options) = self.state else { return out.push(0) };
        let flags = [
            true,
            options.non_atomic_multi,
            options.weak_conditions,
            options.scripts,
            options.concurrent_keys,
            options.multi_key_scripts,
        ];
        out.push(flags.iter().rev().fold(0, |byte, flag| byte << 1 | u8::from(*flag)));
        out.extend(id.0.to_be_bytes());
    }

    fn decode(bytes: &mut Reader<'_>) -> Result<(u8, Self), LayoutError> {
        let (number, stamp, flags) = (bytes.read_u8()?, bytes.read_u64()?, bytes.read_u8()?);
        let [
            is_mapped,
            non_atomic_multi,
            weak_conditions,
            scripts,
            concurrent_keys,
            multi_key_scripts,
        ] = [1, 2, 4, 8, 16, 32].map(|bit| flags & bit > 0);
        let options = RedisOptions {
            non_atomic_multi,
            weak_conditions,
            scripts,
            concurrent_keys,
            multi_key_scripts,
        };
        let state = match is_mapped {
            true => RedisState::Mapped(KeyspaceId(bytes.read_u64()?), options),
            false => RedisState::Unmapped,
        };
        Ok((number, Self { stamp, state }))
    }
}

impl Settings {
    fn encode(&self, out: &mut Vec<u8>) {
        out.push(self.fallbacks_max.0.unwrap_or(0));
        out.extend(self.fallbacks_max.1.to_be_bytes());
        out.extend(self.full_mesh_max.0.to_be_bytes());
        out.extend(self.full_mesh_max.1.to_be_bytes());
    }

    fn decode(bytes: &mut Reader<'_>) -> Result<Self, LayoutError> {
        let fallbacks_max = (Some(bytes.read_u8()?).filter(|max| *max > 0), bytes.read_u64()?);
        Ok(Self { fallbacks_max, full_mesh_max: (bytes.read_u16()?, bytes.read_u64()?) })
    }
}

impl Chain {
    fn encode(&self, out: &mut Vec<u8>) {
        out.push(self.is_ordered.into());
        out.extend(self.recovered_at.to_be_bytes());
        out.extend((self.resolutions.len() as u16).to_be_bytes());
        for resolution in &self.resolutions {
            out.extend(resolution.epoch.to_be_bytes());
            out.extend(resolution.id.to_bytes());
        }
    }

    fn decode(bytes: &mut Reader<'_>) -> Result<Self, LayoutError> {
        let (is_ordered, recovered_at) = (bytes.read_u8()? == 1, bytes.read_u64()?);
        let mut chain = Self { is_ordered, recovered_at, ..Self::default() };
        for _ in 0..bytes.read_u16()? {
            let epoch = bytes.read_u64()?;
            chain.record_resolution(LayoutId::from_bytes(bytes.read_array()?), epoch);
        }
        Ok(chain)
    }
}

impl Outages {
    fn encode(&self, out: &mut Vec<u8>) {
        out.extend(self.out_after_ms.to_be_bytes());
        out.extend((self.nodes.len() as u16).to_be_bytes());
        for (uid, node) in &self.nodes {
            out.extend(uid.to_bytes());
            out.extend([node.is_out.into(), node.has_deferred_moves.into(), node.relapses]);
            out.extend(node.held_until_ms.to_be_bytes());
            out.extend(node.returned_at_ms.to_be_bytes());
        }
    }

    fn decode(bytes: &mut Reader<'_>) -> Result<Self, LayoutError> {
        let mut outages = Self { out_after_ms: bytes.read_u64()?, ..Self::default() };
        for _ in 0..bytes.read_u16()? {
            let uid = Uid::from_bytes(bytes.read_array()?);
            let node = NodeOutage {
                is_out: bytes.read_u8()? == 1,
                has_deferred_moves: bytes.read_u8()? == 1,
                relapses: bytes.read_u8()?,
                held_until_ms: bytes.read_u64()?,
                returned_at_ms: bytes.read_u64()?,
            };
            insert_ascending(&mut outages.nodes, uid, node, "outages")?;
        }
        Ok(outages)
    }
}

impl Table {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.push(self.n());
        out.extend(self.slots().iter().flat_map(|slot| slot.to_be_bytes()));
    }

    fn decode(bytes: &mut Reader<'_>, bits: u32) -> Result<Self, LayoutError> {
        let n = bytes.read_u8()?;
        if !(1..=REPLICAS_MAX).contains(&n) {
            return Err(LayoutError::N { keyspace: "(table)".into(), n });
        }
        let (slots, _) = bytes.take((usize::from(n) << bits) * 2)?.as_chunks();
        Ok(Self::new(n, slots.iter().copied().map(u16::from_be_bytes).collect()))
    }
}

impl Layout {
    /// Encodes the layout in the format described in the module documentation. Every node produces
    /// the same bytes for the same layout.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = self.encode_metadata();
        out.extend(self.encode_tables());
        out
    }

    /// Encodes the partition tables. Their count saturates at 255, because the exact count follows
    /// from the keyspaces.
    pub(super) fn encode_tables(&self) -> Vec<u8> {
        let mut out = vec![u8::try_from(self.tables.len()).unwrap_or(u8::MAX)];
        self.tables.values().for_each(|table| table.encode(&mut out));
        out
    }

    /// Encodes the layout's metadata, which is every field except the partition tables.
    pub(super) fn encode_metadata(&self) -> Vec<u8> {
        let version = self.min_encoding_version();
        let mut out = Vec::new();
        out.extend(MAGIC);
        out.push(version);
        out.push(self.parents.len() as u8);
        out.extend(self.parents.iter().flat_map(|parent| parent.to_bytes()));
        out.extend(self.depth.to_be_bytes());
        write_text(&mut out, &self.cluster_name);
        out.push(self.partition_bits as u8);
        let has_stamps = version >= VERSION_STAMPED;
        if has_stamps {
            out.push(self.spread.0);
            out.extend(self.spread.1.to_be_bytes());
            if version >= VERSION_REGIONS {
                let (name, stamp) = self.default_region.clone().unwrap_or_default();
                write_text(&mut out, &name);
                out.extend(stamp.to_be_bytes());
            }
            if version >= VERSION_SETTINGS {
                self.settings.encode(&mut out);
            }
            if version >= VERSION_CHAIN {
                self.chain.encode(&mut out);
                self.outages.encode(&mut out);
            }
            out.extend((self.note.len() as u32).to_be_bytes());
            out.extend(&self.note);
        }
        out.extend((self.members.len() as u16).to_be_bytes());
        for member in &self.members {
            member.encode(&mut out, version);
            if has_stamps {
                out.extend(self.stamp_of(member.uid).to_be_bytes());
            }
        }
        if has_stamps {
            out.extend((self.removed.len() as u16).to_be_bytes());
            self.removed.iter().for_each(|(uid, removed)| removed.encode(*uid, &mut out));
        }
        out.extend((self.keyspaces.len() as u16).to_be_bytes());
        self.keyspaces.values().for_each(|keyspace| keyspace.encode(&mut out, version));
        if has_stamps {
            out.extend((self.dropped.len() as u16).to_be_bytes());
            for dropped in self.dropped.values() {
                dropped.encode(&mut out, version);
            }
        }
        if version >= VERSION_REDIS {
            out.extend((self.redis.len() as u16).to_be_bytes());
            self.redis.iter().for_each(|(number, entry)| entry.encode(*number, &mut out));
        }
        out
    }

    /// Returns the oldest encoding version that can represent this layout.
    fn min_encoding_version(&self) -> u8 {
        let has_recreated = self.keyspaces.values().any(|keyspace| keyspace.generation > 0)
            || self.dropped.values().any(|dropped| dropped.generation > 0);
        let has_stamps = self.spread != LEGACY_SPREAD
            || self.partition_bits != PARTITION_BITS
            || !self.note.is_empty()
            || !self.stamps.is_empty()
            || !self.removed.is_empty()
            || !self.dropped.is_empty()
            || self.parents.len() > 2;
        let has_lww_or_ttl =
            |it: &Keyspace| it.conflicts == ConflictPolicy::LastWriteWins || it.ttl_ms > 0;
        let has_lww_or_ttl = self.keyspaces.values().any(has_lww_or_ttl);
        let needs_groups = |it: &Keyspace| {
            it.group_by.is_some()
                || it.original_name.is_some()
                || it.ttl_max_ms > 0
                || it.is_linearizable()
        };
        let needs_groups = self.keyspaces.values().any(needs_groups)
            || self.dropped.values().any(|it| it.group_by.is_some() || it.was_linearizable);
        let compressed = self.keyspaces.values().any(|keyspace| keyspace.compression.is_some());
        match () {
            () if self.keyspaces.values().any(Keyspace::has_n_origin) => VERSION_N_ORIGIN,
            () if self.chain != Chain::default() || self.outages != Outages::default() => {
                VERSION_CHAIN
            }
            () if self.keyspaces.values().any(|it| it.quota.is_limited()) => VERSION_CHAIN,
            () if self.settings != Settings::INITIAL => VERSION_SETTINGS,
            () if !self.redis.is_empty() => VERSION_REDIS,
            () if self.uses_regions() => VERSION_REGIONS,
            () if needs_groups => VERSION_GROUPS,
            () if has_lww_or_ttl => VERSION_LWW_TTL,
            () if has_recreated => VERSION_GENERATIONS,
            () if has_stamps => VERSION_STAMPED,
            () if compressed => VERSION_COMPRESSED,
            () => VERSION_PLAIN,
        }
    }

    /// Decodes and fully validates a layout, and computes its ID from the bytes. The partition
    /// tables are used as stored and are not replanned, because the planner in another release may
    /// produce different tables.
    ///
    /// # Errors
    ///
    /// Fails unless the bytes are exactly what [`Layout::encode`] produces for a valid layout.
    pub fn decode(bytes: &[u8]) -> Result<Self, LayoutError> {
        let (bare, tables_at) = Self::read_metadata(bytes)?;
        bare.read_tables(bytes, tables_at)
    }

    /// Completes the result of [`Self::read_metadata`] with its partition tables and its ID.
    /// `bytes` is the whole encoding, in which the tables start at offset `tables_at`.
    pub(super) fn read_tables(
        mut self,
        bytes: &[u8],
        tables_at: usize,
    ) -> Result<Self, LayoutError> {
        let (metadata, tables) = bytes.split_at(tables_at);
        let mut reader = Reader::new(tables);
        let mut expected = self.table_keys().into_iter();
        let stated = reader.read_u8()?;
        let count = if stated == u8::MAX { expected.len() } else { usize::from(stated) };
        for _ in 0..count {
            let table = Table::decode(&mut reader, self.partition_bits)?;
            // A table's regions are not stored, because they follow from the keyspaces.
            let key = expected.next().filter(|key| key.n == table.n());
            let key = key.unwrap_or_else(|| TableKey::with_n(table.n()));
            insert_ascending(&mut self.tables, key, table, "tables")?;
        }
        self.check_tables()?;
        if !reader.rest.is_empty() {
            return Err(LayoutError::Trailing { bytes: reader.rest.len() });
        }
        // The ID is a hash of the bytes, so a second encoding would give the layout a second ID.
        // Apart from their count, the tables have only one possible encoding.
        if count < usize::from(stated) || self.encode_metadata() != metadata {
            return Err(LayoutError::Encoding);
        }
        self.id = hash_layout(bytes);
        Ok(self)
    }

    /// Decodes and validates the layout's metadata. Returns a layout without partition tables, and
    /// the length of the metadata.
    pub(super) fn read_metadata(bytes: &[u8]) -> Result<(Self, usize), LayoutError> {
        let reader = &mut Reader::new(bytes);
        if reader.take(MAGIC.len())? != MAGIC {
            return Err(LayoutError::Magic);
        }
        let version = match reader.read_u8()? {
            version @ VERSION_PLAIN..=VERSION => version,
            found => return Err(LayoutError::Version { found }),
        };
        let layout = Self::decode_metadata(reader, version)?;
        layout.check_metadata()?;
        if layout.min_encoding_version() != version {
            return Err(LayoutError::NonCanonicalVersion { found: version });
        }
        Ok((layout, bytes.len() - reader.rest.len()))
    }

    /// Decodes the layout's metadata, validating only the length and order of its lists.
    fn decode_metadata(reader: &mut Reader<'_>, version: u8) -> Result<Self, LayoutError> {
        let has_stamps = version >= VERSION_STAMPED;
        let mut parents = Vec::new();
        for _ in 0..reader.read_u8()? {
            parents.push(LayoutId::from_bytes(reader.read_array()?));
        }
        check_ascending("parents", parents.iter())?;
        let depth = reader.read_u64()?;
        let cluster_name = reader.read_text()?;
        let partition_bits = u32::from(reader.read_u8()?);
        let (mut spread, mut default_region, mut note) = (LEGACY_SPREAD, None, Vec::new());
        let mut settings = Settings::INITIAL;
        let (mut chain, mut outages) = (Chain::default(), Outages::default());
        if has_stamps {
            spread = (reader.read_u8()?, reader.read_u64()?);
            if version >= VERSION_REGIONS {
                let renamed = (reader.read_text()?, reader.read_u64()?);
                default_region = Some(renamed).filter(|(name, _)| !name.is_empty());
            }
            if version >= VERSION_SETTINGS {
                settings = Settings::decode(reader)?;
            }
            if version >= VERSION_CHAIN {
                (chain, outages) = (Chain::decode(reader)?, Outages::decode(reader)?);
            }
            let length = reader.read_u32()? as usize;
            note = reader.take(length)?.to_vec();
        }
        let (members, stamps) = Self::decode_members(reader, version)?;
        let mut removed = BTreeMap::new();
        for _ in 0..if has_stamps { reader.read_u16()? } else { 0 } {
            let (uid, it) = RemovedNode::decode(reader)?;
            insert_ascending(&mut removed, uid, it, "removed nodes")?;
        }
        let count = usize::from(reader.read_u16()?);
        check_keyspace_count(count)?;
        let mut keyspaces = BTreeMap::new();
        for _ in 0..count {
            let keyspace = Keyspace::decode(reader, version)?;
            insert_ascending(&mut keyspaces, keyspace.id(), keyspace, "keyspaces")?;
        }
        let mut dropped = BTreeMap::new();
        for _ in 0..if has_stamps { reader.read_u16()? } else { 0 } {
            let it = DroppedKeyspace::decode(reader, version)?;
            insert_ascending(&mut dropped, it.id(), it, "dropped keyspaces")?;
        }
        let mut redis = BTreeMap::new();
        for _ in 0..if version >= VERSION_REDIS { reader.read_u16()? } else { 0 } {
            let (number, entry) = RedisEntry::decode(reader)?;
            insert_ascending(&mut redis, number, entry, "Redis databases")?;
        }
        let (id, tables) = (LayoutId(0), BTreeMap::new());
        Ok(Self {
            id,
            parents,
            depth,
            cluster_name,
            partition_bits,
            spread,
            default_region,
            settings,
            chain,
            outages,
            note,
            members,
            stamps,
            removed,
            keyspaces,
            dropped,
            redis,
            tables,
        })
    }

    fn decode_members(
        reader: &mut Reader<'_>,
        version: u8,
    ) -> Result<(Vec<Member>, BTreeMap<Uid, u64>), LayoutError> {
        let count = usize::from(reader.read_u16()?);
        check_member_count(count)?;
        let (mut members, mut stamps) = (Vec::with_capacity(count), BTreeMap::new());
        for _ in 0..count {
            let member = Member::decode(reader, version)?;
            let stamp = if version >= VERSION_STAMPED { reader.read_u64()? } else { STAMP_FIRST };
            if stamp != STAMP_FIRST {
                stamps.insert(member.uid, stamp);
            }
            members.push(member);
        }
        Ok((members, stamps))
    }
}

fn read_region(bytes: &mut Reader<'_>) -> Result<RegionId, LayoutError> {
    Ok(RegionId::new(&bytes.read_text()?))
}

fn read_n_origin(bytes: &mut Reader<'_>) -> Result<NOrigin, LayoutError> {
    match bytes.read_u8()? {
        0 => Ok(NOrigin::Unconfirmed),
        1 => Ok(NOrigin::Explicit),
        2 => Ok(NOrigin::Automatic),
        _ => Err(LayoutError::Encoding),
    }
}

fn read_separator(bytes: &mut Reader<'_>) -> Result<Option<u8>, LayoutError> {
    Ok(Some(bytes.read_u8()?).filter(|byte| *byte > 0))
}

fn insert_ascending<K: Ord, V>(
    map: &mut BTreeMap<K, V>,
    key: K,
    value: V,
    what: &'static str,
) -> Result<(), LayoutError> {
    if map.last_key_value().is_some_and(|(last, _)| *last >= key) {
        return Err(LayoutError::Order { what });
    }
    map.insert(key, value);
    Ok(())
}

/// Writes a length-prefixed string. Names and addresses have already been validated to be at most
/// 255 bytes.
fn write_text(out: &mut Vec<u8>, text: &str) {
    out.push(u8::try_from(text.len()).expect("validated text should be at most 255 bytes"));
    out.extend(text.as_bytes());
}

/// A cursor over the bytes that remain to be decoded.
struct Reader<'a> {
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    fn new(rest: &'a [u8]) -> Self {
        Self { rest }
    }

    fn take(&mut self, needed: usize) -> Result<&'a [u8], LayoutError> {
        let short = LayoutError::Truncated { wanted: needed, left: self.rest.len() };
        let (taken, rest) = self.rest.split_at_checked(needed).ok_or(short)?;
        self.rest = rest;
        Ok(taken)
    }

    fn read_array<const LEN: usize>(&mut self) -> Result<[u8; LEN], LayoutError> {
        let taken = self.take(LEN)?;
        Ok(*taken.first_chunk().expect("the slice should have the requested length"))
    }

    fn read_u8(&mut self) -> Result<u8, LayoutError> {
        let [byte] = self.read_array()?;
        Ok(byte)
    }

    fn read_u16(&mut self) -> Result<u16, LayoutError> {
        Ok(u16::from_be_bytes(self.read_array()?))
    }

    fn read_u32(&mut self) -> Result<u32, LayoutError> {
        Ok(u32::from_be_bytes(self.read_array()?))
    }

    fn read_u64(&mut self) -> Result<u64, LayoutError> {
        Ok(u64::from_be_bytes(self.read_array()?))
    }

    /// Reads a length-prefixed UTF-8 string.
    fn read_text(&mut self) -> Result<String, LayoutError> {
        let len = self.read_u8()?;
        String::from_utf8(self.take(usize::from(len))?.to_vec()).map_err(|_| LayoutError::Encoding)
    }
}
