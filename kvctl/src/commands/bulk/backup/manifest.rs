//! The backup manifest (`manifest.json`), which lists a backup's keyspaces and data files. The
//! manifest is written after all data files.

use crate::args::tunables::Tunables;
use crate::error::Failure;
use crate::exit::Exit;
use crate::keyspace::DEFAULT_N;
use crate::region::{
    RegionReplicas, regions_from_wire, regions_to_wire, scope_from_wire, scope_to_wire,
};
use proto::v1::{Compression, Conflicts, Keyspace, Mode, NOrigin, RedisDatabase, Scope};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::path::Path;

pub(super) const NAME: &str = "manifest.json";

/// File name of the redundant copy of the manifest. The manifest is stored twice because a backup
/// cannot be restored without it.
pub(super) const COPY_NAME: &str = "manifest.copy.json";

/// Backup format version. Increment it when an older kvctl would misread new backups.
const FORMAT: u32 = 2;

/// The format of a backup without collections, which every release can read.
const FORMAT_WITHOUT_COLLECTIONS: u32 = 1;

#[derive(Clone, Debug, Deserialize, PartialEq, Eq, Serialize)]
pub(super) struct Manifest {
    pub format: u32,
    pub cluster: String,
    pub cluster_id: String,
    /// Creation time in Unix milliseconds.
    pub made_at_ms: u64,
    /// The time at which the last key had been read. Backups from earlier releases lack this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub finished_at_ms: Option<u64>,
    /// The backups that already existed with a date in the future. They are older than this one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub misdated_backups: Vec<String>,
    /// Whether all data was read from enough replicas.
    pub complete: bool,
    /// Nodes that were unavailable while some of the data was read.
    pub missing: Vec<String>,
    pub keyspaces: Vec<KeyspaceBackup>,
    /// The cluster's keyspaces that `--keyspace` left out. Backups from earlier releases lack this
    /// field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub omitted_keyspaces: Option<Vec<String>>,
}

/// The manifest entry for one keyspace.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq, Serialize)]
pub(super) struct KeyspaceBackup {
    pub policy: KeyspaceSettings,
    /// Whether the whole keyspace was read. If this field is absent, the `complete` flag of the
    /// whole backup applies.
    pub complete: Option<bool>,
    /// The writes that the backup contains. Backups from earlier releases lack this field. Those
    /// releases read only `complete`, which is therefore false for a local backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub coverage: Option<Coverage>,
    /// Manifest entries for the keyspace's non-empty partitions.
    pub partitions: Vec<PartitionBackup>,
    /// The Redis databases that were mapped to the keyspace. Backups from earlier releases lack this
    /// field.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub redis_databases: Vec<RedisMapping>,
}

/// The acknowledged writes that a backup contains, from the most to the least trustworthy.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Coverage {
    /// The writes of every region.
    Complete,
    /// The writes of at least one region. The backup does not record which regions were read.
    UnknownRegions,
    /// The writes of this region.
    Local(String),
    /// Some of the requested data could not be read.
    Incomplete,
}

impl Coverage {
    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::Complete => "complete",
            Self::UnknownRegions => "unknown-regions",
            Self::Local(_) => "local",
            Self::Incomplete => "incomplete",
        }
    }

    pub(super) fn local_region(&self) -> Option<&str> {
        match self {
            Self::Local(region) => Some(region),
            _ => None,
        }
    }
}

/// The number and the flags of a Redis database.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, Serialize)]
pub(super) struct RedisMapping {
    number: u32,
    non_atomic_multi: bool,
    weak_conditions: bool,
    scripts: bool,
    #[serde(default)]
    concurrent_keys: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    multi_key_scripts: bool,
}

/// The settings of a backed-up keyspace.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq, Serialize)]
pub(super) struct KeyspaceSettings {
    pub name: String,
    pub n: u32,
    pub r: u32,
    pub w: u32,
    pub mode: String,
    pub value_bytes_max: u32,
    pub compression: String,
    pub conflicts: String,
    pub ttl_ms: u64,
    pub ttl_max_ms: u64,
    #[serde(flatten)]
    pub tunables: Tunables,
    pub group_by: String,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub regions: Vec<RegionReplicas>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scope: Option<String>,
    /// The origin of an N below 3. If it is absent, such an N is unconfirmed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub n_origin: Option<String>,
}

/// The manifest entry for one partition.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq, Serialize)]
pub(super) struct PartitionBackup {
    pub partition: u32,
    pub keys: u64,
    pub value_bytes: u64,
    /// The partition's data files, oldest first. The first file is a full snapshot, and each later
    /// file contains the changes since the previous file.
    pub files: Vec<DataFile>,
}

/// A data file in the backup directory.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq, Serialize)]
pub(super) struct DataFile {
    pub name: String,
    pub bytes: u64,
    pub sha256: String,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_collections: bool,
}

/// A backup file that failed verification.
#[derive(Clone, Debug, JsonSchema, Serialize)]
pub(super) struct CorruptFile {
    pub file: String,
    pub problem: String,
}

impl Manifest {
    pub(super) fn new(cluster: String, cluster_id: String, made_at_ms: u64) -> Self {
        Self {
            format: FORMAT_WITHOUT_COLLECTIONS,
            cluster,
            cluster_id,
            made_at_ms,
            finished_at_ms: None,
            misdated_backups: Vec::new(),
            complete: true,
            missing: Vec::new(),
            keyspaces: Vec::new(),
            omitted_keyspaces: None,
        }
    }

    /// Raises the format version if an older kvctl would restore some values with the wrong type.
    pub(super) fn update_format(&mut self) {
        if self.files().any(|file| file.has_collections) {
            self.format = FORMAT;
        }
    }

    pub(super) fn parse(bytes: &[u8]) -> Result<Self, String> {
        #[derive(Deserialize)]
        struct FormatHeader {
            format: u32,
        }
        let text = |error: serde_json::Error| error.to_string();
        let FormatHeader { format } = serde_json::from_slice(bytes).map_err(text)?;
        if format > FORMAT {
            return Err(format!(
                "unsupported backup format {format}, written by a newer kvctl version"
            ));
        }
        let manifest: Self = serde_json::from_slice(bytes).map_err(text)?;
        // The listed files will be opened, so reject names that escape the backup directory.
        let is_plain = |name: &str| Path::new(name).file_name().is_some_and(|it| it == name);
        if let Some(file) = manifest.files().find(|file| !is_plain(&file.name)) {
            return Err(format!(
                "the manifest refers to a file outside the backup directory: {}",
                file.name
            ));
        }
        Ok(manifest)
    }

    /// Returns the time after which no write can be in the backup, or the creation time if the
    /// backup does not record it.
    pub(super) fn end_ms(&self) -> u64 {
        self.finished_at_ms.unwrap_or(self.made_at_ms)
    }

    pub(super) fn has_keyspace(&self, name: &str) -> bool {
        self.keyspaces.iter().any(|keyspace| keyspace.policy.name == name)
    }

    /// Returns the lowest coverage of any keyspace.
    pub(super) fn coverage(&self) -> Coverage {
        self.keyspaces.iter().map(|it| self.coverage_of(it)).max().unwrap_or(Coverage::Complete)
    }

    pub(super) fn coverage_of(&self, keyspace: &KeyspaceBackup) -> Coverage {
        match &keyspace.coverage {
            Some(local @ Coverage::Local(_)) => local.clone(),
            _ if !keyspace.complete.unwrap_or(self.complete) => Coverage::Incomplete,
            Some(coverage) => coverage.clone(),
            None if keyspace.policy.can_miss_region() => Coverage::UnknownRegions,
            None => Coverage::Complete,
        }
    }

    /// Explains why the backup of a keyspace may lack the writes of some regions, if it may.
    pub(super) fn describe_omitted_regions(&self, keyspace: &KeyspaceBackup) -> Option<String> {
        let cause = match self.coverage_of(keyspace) {
            Coverage::Local(region) => format!("is local to region {region}"),
            Coverage::UnknownRegions => "may be local to one region".to_owned(),
            Coverage::Complete | Coverage::Incomplete => return None,
        };
        let name = &keyspace.policy.name;
        Some(format!(
            "the backup of keyspace {name} {cause}, and may be missing writes that other regions had acknowledged"
        ))
    }

    pub(super) fn files(&self) -> impl Iterator<Item = &DataFile> {
        self.keyspaces
            .iter()
            .flat_map(|keyspace_backup| &keyspace_backup.partitions)
            .flat_map(|part| &part.files)
    }

    pub(super) fn key_count(&self) -> u64 {
        self.keyspaces.iter().map(KeyspaceBackup::key_count).sum()
    }

    pub(super) fn file_bytes(&self) -> u64 {
        self.files().map(|file| file.bytes).sum()
    }
}

impl KeyspaceBackup {
    pub(super) fn key_count(&self) -> u64 {
        self.partitions.iter().map(|part| part.keys).sum()
    }

    pub(super) fn value_bytes(&self) -> u64 {
        self.partitions.iter().map(|part| part.value_bytes).sum()
    }
}

impl RedisMapping {
    pub(super) fn from_wire(database: &RedisDatabase) -> Self {
        let RedisDatabase {
            number,
            non_atomic_multi,
            weak_conditions,
            scripts,
            concurrent_keys,
            multi_key_scripts,
            ..
        } = *database;
        Self {
            number,
            non_atomic_multi,
            weak_conditions,
            scripts,
            concurrent_keys,
            multi_key_scripts,
        }
    }

    pub(super) fn to_wire(self, keyspace: &str) -> RedisDatabase {
        let Self {
            number,
            non_atomic_multi,
            weak_conditions,
            scripts,
            concurrent_keys,
            multi_key_scripts,
        } = self;
        let keyspace = keyspace.to_owned();
        RedisDatabase {
            number,
            keyspace,
            non_atomic_multi,
            weak_conditions,
            scripts,
            concurrent_keys,
            multi_key_scripts,
        }
    }
}

impl KeyspaceSettings {
    pub(super) fn from_keyspace(keyspace: &Keyspace) -> Self {
        let has_low_n =
            keyspace.n < DEFAULT_N || keyspace.regions.iter().any(|count| count.n < DEFAULT_N);
        Self {
            name: keyspace.name.clone(),
            n: keyspace.n,
            r: keyspace.r,
            w: keyspace.w,
            mode: keyspace.mode().as_str_name().to_owned(),
            value_bytes_max: keyspace.value_bytes_max,
            compression: keyspace.compression().as_str_name().to_owned(),
            conflicts: keyspace.conflicts().as_str_name().to_owned(),
            ttl_ms: keyspace.ttl_ms,
            ttl_max_ms: keyspace.ttl_max_ms,
            tunables: Tunables::from_keyspace(keyspace),
            group_by: keyspace.group_by.clone(),
            regions: regions_from_wire(&keyspace.regions),
            scope: scope_from_wire(keyspace.scope()),
            n_origin: has_low_n.then(|| keyspace.n_origin().as_str_name().to_owned()),
        }
    }

    /// Returns the origin of N in a keyspace that is restored with `n` replicas.
    fn choose_n_origin(&self, n: u32) -> NOrigin {
        let recorded = self.n_origin.as_deref().and_then(NOrigin::from_str_name);
        let has_low_n = self.n < DEFAULT_N || self.regions.iter().any(|count| count.n < DEFAULT_N);
        let has_majority_quorums = (self.r, self.w) == (self.n / 2 + 1, self.n / 2 + 1);
        match recorded {
            Some(origin) if n == self.n || origin == NOrigin::Automatic => origin,
            _ if has_low_n => NOrigin::Unconfirmed,
            _ if n >= DEFAULT_N => NOrigin::Unspecified,
            _ if has_majority_quorums => NOrigin::Automatic,
            _ => NOrigin::Unconfirmed,
        }
    }

    /// Returns whether a read at the default consistency can miss the writes of another region.
    fn can_miss_region(&self) -> bool {
        let n: u32 = self.regions.iter().map(|it| it.n).sum();
        let quorums_overlap = self.scope == scope_from_wire(Scope::Global)
            && self.mode != Mode::Sloppy.as_str_name()
            && self.r + self.w > n;
        self.regions.len() > 1 && !quorums_overlap
    }

    /// Returns a keyspace definition with these settings, named `name`, for a cluster of `nodes`
    /// nodes.
    pub(super) fn to_keyspace(&self, name: &str, nodes: u32) -> Result<Keyspace, Failure> {
        let unknown = |what: &str| {
            let what = format!(
                "keyspace {} in the backup has an unsupported setting value: {what}",
                self.name
            );
            Failure::new(Exit::Refused, "BACKUP_NEWER", what)
                .why("the backup was created by a newer kvctl version")
                .state("nothing was changed")
        };
        // If there are fewer than N nodes, reduce N and use majority quorums.
        let (n, r, w) = match nodes.clamp(1, self.n) {
            n if n < self.n && self.regions.is_empty() => (n, n / 2 + 1, n / 2 + 1),
            _ => (self.n, self.r, self.w),
        };
        let mode = Mode::from_str_name(&self.mode).ok_or_else(|| unknown(&self.mode))?;
        let compression = Compression::from_str_name(&self.compression);
        let compression = compression.ok_or_else(|| unknown(&self.compression))?;
        let conflicts = Conflicts::from_str_name(&self.conflicts);
        let conflicts = conflicts.ok_or_else(|| unknown(&self.conflicts))?;
        Ok(Keyspace {
            name: name.to_owned(),
            n,
            n_origin: self.choose_n_origin(n).into(),
            r,
            w,
            mode: mode.into(),
            value_bytes_max: self.value_bytes_max,
            compression: compression.into(),
            conflicts: conflicts.into(),
            ttl_ms: self.ttl_ms,
            ttl_max_ms: self.ttl_max_ms,
            group_by: self.group_by.clone(),
            regions: regions_to_wire(&self.regions),
            scope: scope_to_wire(self.scope.as_deref()).map_err(|why| unknown(&why))?,
            // A restore sets the tunables after it has loaded the values.
            ..Keyspace::default()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restored_keyspace_keeps_its_settings_but_n_is_capped_at_the_node_count() {
        let keyspace = Keyspace {
            name: "a".to_owned(),
            n: 3,
            r: 1,
            w: 3,
            mode: Mode::Strict.into(),
            compression: Compression::Zstd.into(),
            conflicts: Conflicts::Newest.into(),
            ttl_ms: 5,
            group_by: "/".to_owned(),
            ..Keyspace::default()
        };
        let policy = KeyspaceSettings::from_keyspace(&keyspace);
        assert_eq!(policy.to_keyspace("a", 9).unwrap(), keyspace);
        let smaller = policy.to_keyspace("b", 2).unwrap();
        assert_eq!((smaller.name.as_str(), smaller.n, smaller.r, smaller.w), ("b", 2, 2, 2));
        let newer = KeyspaceSettings { mode: "MODE_OF_TOMORROW".to_owned(), ..policy };
        assert_eq!(newer.to_keyspace("a", 3).unwrap_err().exit, Exit::Refused);
    }

    #[test]
    fn manifest_with_escaping_path_or_newer_format_is_rejected() {
        let manifest = Manifest::new("test".to_owned(), "00".to_owned(), 1);
        let text = |manifest: &Manifest| serde_json::to_vec(manifest).unwrap();
        assert_eq!(Manifest::parse(&text(&manifest)).unwrap(), manifest);
        let newer = Manifest { format: FORMAT + 1, ..manifest.clone() };
        assert!(Manifest::parse(&text(&newer)).unwrap_err().contains("newer"));
        for name in ["../x", "/etc/passwd", "a/b", "..", ""] {
            let file = DataFile {
                name: name.to_owned(),
                bytes: 0,
                sha256: String::new(),
                has_collections: false,
            };
            let part = PartitionBackup { files: vec![file], ..PartitionBackup::default() };
            let keyspace_backup = KeyspaceBackup {
                policy: KeyspaceSettings::from_keyspace(&Keyspace::default()),
                complete: None,
                coverage: None,
                partitions: vec![part],
                redis_databases: Vec::new(),
            };
            let bad = Manifest { keyspaces: vec![keyspace_backup], ..manifest.clone() };
            assert!(Manifest::parse(&text(&bad)).is_err(), "{name}");
        }
    }
}
