//! Keyspace policies: construction from flags, names of settings and the JSON representation.

use crate::args::{CompressionArg, ConflictsArg, ModeArg, Policy};
use crate::error::Failure;
use proto::VALUE_BYTES_MAX;
use proto::v1::{Compression, Conflicts, Keyspace, KeyspaceView, Mode};
use schemars::JsonSchema;
use serde::Serialize;

/// The policy the flags describe: R and W are majorities of N unless they are given.
pub(crate) fn of_policy(name: &str, policy: &Policy, n_usual: u32) -> Keyspace {
    let n = policy.n.unwrap_or(n_usual);
    let majority = n / 2 + 1;
    let mode = match policy.mode {
        Some(ModeArg::Strict) => Mode::Strict,
        Some(ModeArg::Linearizable) => Mode::Linearizable,
        Some(ModeArg::Sloppy) | None => Mode::Sloppy,
    };
    let compression = match policy.compression {
        Some(CompressionArg::Lz4) => Compression::Lz4,
        Some(CompressionArg::Zstd) => Compression::Zstd,
        Some(CompressionArg::Off) | None => Compression::Off,
    };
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
        value_bytes_max: 0,
        compression: compression as i32,
        conflicts: conflicts as i32,
        ttl_ms: policy.ttl.unwrap_or(0),
        ttl_max_ms: policy.ttl_max.unwrap_or(0),
        group_by: policy.group_by.map(String::from).unwrap_or_default(),
    }
}

/// What comes of conflicting writes, as people and scripts read it.
pub(crate) fn conflicts_name(conflicts: Conflicts) -> &'static str {
    match conflicts {
        Conflicts::Unspecified | Conflicts::Siblings => "siblings",
        Conflicts::Newest => "newest",
    }
}

/// A mode as people and scripts read it.
pub(crate) fn mode_name(mode: Mode) -> &'static str {
    match mode {
        Mode::Sloppy => "sloppy",
        Mode::Strict => "strict",
        Mode::Linearizable => "linearizable",
        Mode::Unspecified => "unknown",
    }
}

/// The mode of a name.
pub(crate) fn mode_from_name(name: &str) -> Result<Mode, Failure> {
    match name {
        "sloppy" => Ok(Mode::Sloppy),
        "strict" => Ok(Mode::Strict),
        "linearizable" => Ok(Mode::Linearizable),
        other => {
            let what = format!("mode {other} is neither sloppy nor strict nor linearizable");
            Err(Failure::usage(what))
        }
    }
}

/// A compression as people and scripts read it.
pub(crate) fn compression_name(compression: Compression) -> &'static str {
    match compression {
        Compression::Unspecified | Compression::Off => "off",
        Compression::Lz4 => "lz4",
        Compression::Zstd => "zstd",
    }
}

/// A keyspace, as scripts read it. What is not known of a new one is null.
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
    /// 0: for good.
    ttl_ms: String,
    /// 0: there is none.
    ttl_max_ms: String,
    /// The mark through which a key names its group.
    group_by: Option<String>,
    partitions: Option<u32>,
    gets_fail: Option<u32>,
    puts_fail: Option<u32>,
    no_margin: Option<u32>,
    /// Partitions whose replicas are too few for R or W, and that fallbacks serve.
    by_fallbacks: Option<u32>,
}

impl KeyspaceJson {
    /// A keyspace of the view.
    pub(crate) fn of(view: &KeyspaceView) -> Self {
        Self {
            partitions: Some(view.partitions),
            gets_fail: Some(view.gets_fail),
            puts_fail: Some(view.puts_fail),
            no_margin: Some(view.no_margin),
            // A kvd that does not say how wide its margin is does not say this either.
            by_fallbacks: view.margin.map(|_| view.by_fallbacks),
            ..Self::of_policy(&view.keyspace.clone().unwrap_or_default())
        }
    }

    /// One of which no more is known than what it was made with.
    pub(crate) fn of_policy(keyspace: &Keyspace) -> Self {
        Self {
            name: keyspace.name.clone(),
            n: keyspace.n,
            r: keyspace.r,
            w: keyspace.w,
            mode: mode_name(keyspace.mode()),
            value_bytes_max: limit(keyspace).to_string(),
            compression: compression_name(keyspace.compression()),
            conflicts: conflicts_name(keyspace.conflicts()),
            ttl_ms: keyspace.ttl_ms.to_string(),
            ttl_max_ms: keyspace.ttl_max_ms.to_string(),
            group_by: Some(keyspace.group_by.clone()).filter(|mark| !mark.is_empty()),
            partitions: None,
            gets_fail: None,
            puts_fail: None,
            no_margin: None,
            by_fallbacks: None,
        }
    }
}

/// The maximum value size of a keyspace, in bytes.
pub(crate) fn limit(keyspace: &Keyspace) -> u32 {
    match keyspace.value_bytes_max {
        0 => VALUE_BYTES_MAX,
        limit => limit,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn r_and_w_are_majorities_unless_they_are_given() {
        let quorum = |policy: Policy| {
            let keyspace = of_policy("k", &policy, 3);
            (keyspace.n, keyspace.r, keyspace.w)
        };
        assert_eq!(quorum(Policy::default()), (3, 2, 2));
        let five = Policy { n: Some(5), w: Some(5), ..Policy::default() };
        assert_eq!(quorum(five), (5, 3, 5));
    }
}
