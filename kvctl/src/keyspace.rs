//! Builds keyspace settings from flags, and converts the settings to display names and JSON.

use crate::args::tunables::{Tunables, TunablesJson};
use crate::args::{CompressionArg, ConflictsArg, KeyspaceOptions, ModeArg};
use crate::error::Failure;
use crate::region::{RegionReplicas, regions_from_wire, scope_from_wire};
use proto::VALUE_BYTES_MAX;
use proto::v1::{Compression, Conflicts, Keyspace, KeyspaceUsage, KeyspaceView, Mode};
use schemars::JsonSchema;
use serde::Serialize;

/// The replication factor for a keyspace that does not specify one.
pub(crate) const DEFAULT_N: u32 = 3;

/// Builds a keyspace definition from command-line flags. The read and write quorums default to a
/// majority of the replicas.
pub(crate) fn keyspace_from_options(
    name: &str,
    policy: &KeyspaceOptions,
    default_n: u32,
) -> Keyspace {
    let regions = policy.placement.regions.clone();
    // With regions, the cluster chooses the defaults, because they depend on the scope.
    let n = if regions.is_empty() { policy.n.unwrap_or(default_n) } else { 0 };
    let majority = if n == 0 && !regions.is_empty() { 0 } else { n / 2 + 1 };
    let mode = match policy.mode {
        Some(ModeArg::Strict) => Mode::Strict,
        Some(ModeArg::Linearizable) => Mode::Linearizable,
        Some(ModeArg::Sloppy) | None => Mode::Sloppy,
    };
    let compression = policy.compression.map_or(Compression::Off, compression_from_arg);
    let conflicts = match policy.conflicts {
        Some(ConflictsArg::Newest) => Conflicts::Newest,
        Some(ConflictsArg::Siblings) | None => Conflicts::Siblings,
    };
    Keyspace {
        name: name.to_owned(),
        n,
        r: policy.r.unwrap_or(majority),
        w: policy.w.unwrap_or(majority),
        mode: mode as i32,
        compression: compression as i32,
        conflicts: conflicts as i32,
        ttl_ms: policy.ttl.unwrap_or(0),
        ttl_max_ms: policy.ttl_max.unwrap_or(0),
        group_by: policy.group_by.map(String::from).unwrap_or_default(),
        regions,
        scope: policy.placement.scope.unwrap_or_default().into(),
        ..Default::default()
    }
}

/// Converts a `--compression` value to its protobuf form.
pub(crate) fn compression_from_arg(codec: CompressionArg) -> Compression {
    match codec {
        CompressionArg::Off => Compression::Off,
        CompressionArg::Lz4 => Compression::Lz4,
        CompressionArg::Zstd => Compression::Zstd,
    }
}

/// Returns the display name of a conflict resolution policy.
pub(crate) fn conflicts_name(conflicts: Conflicts) -> &'static str {
    match conflicts {
        Conflicts::Unspecified | Conflicts::Siblings => "siblings",
        Conflicts::Newest => "newest",
    }
}

/// Returns the display name of a quorum mode.
pub(crate) fn mode_name(mode: Mode) -> &'static str {
    match mode {
        Mode::Sloppy => "sloppy",
        Mode::Strict => "strict",
        Mode::Linearizable => "linearizable",
        Mode::Unspecified => "unknown",
    }
}

/// Parses the name of a quorum mode.
pub(crate) fn mode_from_name(name: &str) -> Result<Mode, Failure> {
    match name {
        "sloppy" => Ok(Mode::Sloppy),
        "strict" => Ok(Mode::Strict),
        "linearizable" => Ok(Mode::Linearizable),
        other => {
            let message = format!("invalid mode {other}: expected sloppy, strict or linearizable");
            Err(Failure::usage(message))
        }
    }
}

/// Returns the display name of a compression codec.
pub(crate) fn compression_name(compression: Compression) -> &'static str {
    match compression {
        Compression::Unspecified | Compression::Off => "off",
        Compression::Lz4 => "lz4",
        Compression::Zstd => "zstd",
    }
}

/// The JSON output for a keyspace. The partition statistics are null for a newly created keyspace.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct KeyspaceJson {
    pub name: String,
    n: u32,
    r: u32,
    w: u32,
    mode: &'static str,
    value_bytes_max: String,
    compression: &'static str,
    conflicts: &'static str,
    /// The default TTL in milliseconds, where 0 means no expiry.
    ttl_ms: String,
    /// The maximum TTL in milliseconds, where 0 means no limit.
    ttl_max_ms: String,
    #[serde(flatten)]
    tunables: TunablesJson,
    /// The delimiter that separates a key's group prefix from the rest of the key.
    group_by: Option<String>,
    /// Number of replicas in each region. Omitted if the cluster has never named a region.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    regions: Vec<RegionReplicas>,
    /// `regional` or `global`. Omitted unless the keyspace has several regions.
    #[serde(skip_serializing_if = "Option::is_none")]
    scope: Option<String>,
    partitions: Option<u32>,
    gets_fail: Option<u32>,
    puts_fail: Option<u32>,
    no_margin: Option<u32>,
    /// Number of partitions that rely on fallback nodes because too few of their primary replicas
    /// are live to meet R or W.
    by_fallbacks: Option<u32>,
    /// The start of the last complete backup, in Unix milliseconds. Omitted if none is recorded.
    #[serde(skip_serializing_if = "Option::is_none")]
    backup_at_ms: Option<String>,
    /// The client that reported that backup. Omitted if it is unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    backup_by: Option<String>,
    /// Size and request rates. Omitted if the command does not report them.
    #[serde(skip_serializing_if = "Option::is_none")]
    usage: Option<UsageJson>,
}

/// The size and request rates of a keyspace. A figure is null if it is unknown.
#[derive(Debug, JsonSchema, Serialize)]
struct UsageJson {
    /// Number of keys that are neither deleted nor expired.
    live_keys: Option<String>,
    /// Stored size of one copy of the live keys, after compression and including metadata.
    live_bytes: Option<String>,
    /// Whether `live_keys` and `live_bytes` are estimates.
    estimated: bool,
    reads_per_second: Option<f64>,
    writes_per_second: Option<f64>,
    /// Whether the size limit is rejecting puts.
    full: bool,
    /// Whether the rate limit has recently rejected requests.
    throttled: bool,
}

impl KeyspaceJson {
    /// Builds the JSON output for a keyspace from its entry in the cluster view.
    pub(crate) fn from_view(view: &KeyspaceView, usage: Option<&KeyspaceUsage>) -> Self {
        Self {
            usage: usage.map(|usage| UsageJson {
                live_keys: usage.live_keys.map(|keys| keys.to_string()),
                live_bytes: usage.live_bytes.map(|bytes| bytes.to_string()),
                estimated: usage.is_estimate,
                reads_per_second: usage.reads_per_second,
                writes_per_second: usage.writes_per_second,
                full: usage.is_full,
                throttled: usage.is_throttled,
            }),
            backup_at_ms: (view.backup_at_ms > 0).then(|| view.backup_at_ms.to_string()),
            backup_by: Some(view.backup_by.clone()).filter(|name| !name.is_empty()),
            partitions: Some(view.partitions),
            gets_fail: Some(view.gets_fail),
            puts_fail: Some(view.puts_fail),
            no_margin: Some(view.no_margin),
            by_fallbacks: Some(view.by_fallbacks),
            ..Self::from_settings(&view.keyspace.clone().unwrap_or_default())
        }
    }

    /// Builds the JSON output for a keyspace from its settings alone, without partition statistics.
    pub(crate) fn from_settings(keyspace: &Keyspace) -> Self {
        Self {
            name: keyspace.name.clone(),
            n: keyspace.n,
            r: keyspace.r,
            w: keyspace.w,
            mode: mode_name(keyspace.mode()),
            value_bytes_max: max_value_bytes(keyspace).to_string(),
            compression: compression_name(keyspace.compression()),
            conflicts: conflicts_name(keyspace.conflicts()),
            ttl_ms: keyspace.ttl_ms.to_string(),
            ttl_max_ms: keyspace.ttl_max_ms.to_string(),
            tunables: Tunables::from_keyspace(keyspace).to_json(),
            group_by: Some(keyspace.group_by.clone()).filter(|mark| !mark.is_empty()),
            regions: regions_from_wire(&keyspace.regions),
            scope: scope_from_wire(keyspace.scope()),
            backup_at_ms: None,
            backup_by: None,
            partitions: None,
            gets_fail: None,
            puts_fail: None,
            no_margin: None,
            by_fallbacks: None,
            usage: None,
        }
    }
}

/// Returns the maximum value size of a keyspace, in bytes.
pub(crate) fn max_value_bytes(keyspace: &Keyspace) -> u32 {
    match keyspace.value_bytes_max {
        0 => VALUE_BYTES_MAX,
        limit => limit,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn r_and_w_default_to_a_majority_of_n() {
        let quorum = |policy: KeyspaceOptions| {
            let keyspace = keyspace_from_options("k", &policy, 3);
            (keyspace.n, keyspace.r, keyspace.w)
        };
        assert_eq!(quorum(KeyspaceOptions::default()), (3, 2, 2));
        let five = KeyspaceOptions { n: Some(5), w: Some(5), ..KeyspaceOptions::default() };
        assert_eq!(quorum(five), (5, 3, 5));
    }
}
