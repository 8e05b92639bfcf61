//! The JSON representation of a cluster change, used in plan files and output, and its conversion
//! to and from protobuf.

use crate::args::tunables::Tunables;
use crate::error::Failure;
use crate::keyspace::{mode_from_name, mode_name};
use crate::region::{
    RegionReplicas, regions_from_wire, regions_to_wire, scope_from_wire, scope_to_wire,
};
use proto::v1::change::Change as ChangeKind;
use proto::v1::{
    self, ClusterSettings, ConfigureKeyspace, Keyspace, NewMember, Rebalance, RedisDatabase,
    RemoveNode, SetKeyspace, SetNode,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A single requested cluster change, such as `{"add":{"name":"n4",…}}`.
#[derive(Clone, Debug, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub(crate) enum Change {
    Add(Member),
    Remove {
        node: String,
        dead: bool,
    },
    Replace {
        node: String,
        with: Member,
        dead: bool,
    },
    Set {
        node: String,
        weight: Option<u32>,
        zone: Option<String>,
        address: Option<String>,
    },
    CreateKeyspace {
        name: String,
        n: u32,
        r: u32,
        w: u32,
        mode: String,
        value_bytes_max: u32,
        compression: i32,
        /// The conflict resolution policy. Absent from plans written by earlier releases.
        #[serde(default)]
        conflicts: i32,
        #[serde(default)]
        ttl_ms: u64,
        #[serde(default)]
        ttl_max_ms: u64,
        #[serde(flatten)]
        tunables: Tunables,
        #[serde(default)]
        group_by: String,
        /// Number of replicas in each region.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        regions: Vec<RegionReplicas>,
        /// `regional` or `global`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        scope: Option<String>,
        /// The origin of an N below 3: 1 if it is automatic, or 2 if it is unconfirmed.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        n_origin: Option<i32>,
    },
    SetKeyspace {
        /// The origin of an N below 3: 1 if it is automatic, or 2 if it is unconfirmed.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        n_origin: Option<i32>,
        name: String,
        n: Option<u32>,
        r: Option<u32>,
        w: Option<u32>,
        mode: Option<String>,
        /// Number of replicas in each region.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        regions: Vec<RegionReplicas>,
        /// `regional` or `global`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        scope: Option<String>,
    },
    /// Changes the settings that apply to new values. A null setting is unchanged.
    ConfigureKeyspace {
        name: String,
        ttl_ms: Option<u64>,
        compression: Option<i32>,
        value_bytes_max: Option<u32>,
        #[serde(flatten)]
        tunables: Tunables,
    },
    /// Deletes all data in a keyspace.
    TruncateKeyspace {
        name: String,
    },
    DropKeyspace {
        name: String,
    },
    /// Maps a Redis database to a keyspace, or removes the mapping if `keyspace` is empty.
    MapRedisDatabase {
        database: u32,
        keyspace: String,
        non_atomic_multi: bool,
        weak_conditions: bool,
        scripts: bool,
        #[serde(default)]
        concurrent_keys: bool,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        multi_key_scripts: bool,
    },
    /// Changes the cluster settings. A null setting is unchanged.
    SetCluster {
        /// Number of fallbacks per region that may store hints, or 0 for any node.
        fallbacks_max: Option<u32>,
        full_mesh_max: Option<u32>,
        /// Downtime after which a node is marked out, or 0 to disable automatic re-replication.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        out_after_ms: Option<u64>,
    },
    /// Suspends automatic re-replication for a node.
    Hold {
        node: String,
        /// End of the hold in Unix milliseconds, or 0 to release it.
        until_ms: u64,
    },
    Rebalance {},
    /// Renames a region.
    RenameRegion {
        /// Current name of the region.
        region: String,
        /// New name of the region.
        name: String,
    },
    Spread {
        zones: u32,
    },
    Undo {
        op: String,
    },
    Cancel {
        op: String,
    },
}

/// A node to add. If the zone is empty or the weight is 0, the cluster chooses the value.
#[derive(Clone, Debug, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Member {
    name: String,
    address: String,
    zone: String,
    /// Region of the node.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    region: String,
    weight: u32,
}

impl Change {
    /// Returns whether this change can be reverted by applying another plan.
    ///
    /// A node removal cannot be reverted, because the node must be restarted with an empty data
    /// directory before it can rejoin. Dropping or truncating a keyspace cannot be reverted, because
    /// its data is deleted.
    pub(crate) fn can_be_undone(&self) -> bool {
        matches!(
            self,
            Self::Add(_)
                | Self::Set { .. }
                | Self::SetKeyspace { .. }
                | Self::ConfigureKeyspace { .. }
                | Self::MapRedisDatabase { .. }
                | Self::SetCluster { .. }
                | Self::Spread { .. }
                | Self::RenameRegion { .. }
        )
    }

    /// Converts the change to protobuf. Fails only if a plan file was edited to contain an invalid
    /// value.
    pub(crate) fn to_wire(&self) -> Result<v1::Change, Failure> {
        let kind = match self.clone() {
            Self::Add(member) => ChangeKind::Add(member.into()),
            Self::Remove { node, dead } => ChangeKind::Remove(RemoveNode { node, dead }),
            Self::Replace { node, with, dead } => {
                ChangeKind::Replace(v1::ReplaceNode { node, with: Some(with.into()), dead })
            }
            Self::Set { node, weight, zone, address } => {
                ChangeKind::Set(SetNode { node, weight, zone, address })
            }
            Self::CreateKeyspace {
                name,
                n,
                r,
                w,
                mode,
                value_bytes_max,
                compression,
                conflicts,
                ttl_ms,
                ttl_max_ms,
                tunables,
                group_by,
                regions,
                scope,
                n_origin,
            } => {
                let mode = mode_from_name(&mode)? as i32;
                ChangeKind::CreateKeyspace(tunables.apply_to(Keyspace {
                    name,
                    n,
                    r,
                    w,
                    mode,
                    value_bytes_max,
                    compression,
                    conflicts,
                    ttl_ms,
                    ttl_max_ms,
                    group_by,
                    n_origin: n_origin.unwrap_or_default(),
                    regions: regions_to_wire(&regions),
                    scope: scope_to_wire(scope.as_deref()).map_err(Failure::usage)?,
                    ..Default::default()
                }))
            }
            Self::SetKeyspace { name, n, r, w, mode, regions, scope, n_origin } => {
                let (regions, scope) = (
                    regions_to_wire(&regions),
                    scope_to_wire(scope.as_deref()).map_err(Failure::usage)?,
                );
                let mode = mode.map(|mode| mode_from_name(&mode)).transpose()?;
                let mode = mode.map(|mode| mode as i32);
                let n_origin = n_origin.unwrap_or_default();
                ChangeKind::SetKeyspace(SetKeyspace {
                    name,
                    n,
                    r,
                    w,
                    mode,
                    regions,
                    scope,
                    n_origin,
                })
            }
            Self::ConfigureKeyspace { name, ttl_ms, compression, value_bytes_max, tunables } => {
                let change = tunables.to_change(name);
                ChangeKind::ConfigureKeyspace(ConfigureKeyspace {
                    ttl_ms,
                    compression,
                    value_bytes_max,
                    ..change
                })
            }
            Self::TruncateKeyspace { name } => ChangeKind::TruncateKeyspace(name),
            Self::DropKeyspace { name } => ChangeKind::DropKeyspace(name),
            Self::RenameRegion { region, name } => {
                ChangeKind::RenameRegion(v1::RenameRegion { region, name })
            }
            Self::MapRedisDatabase {
                database: number,
                keyspace,
                non_atomic_multi,
                weak_conditions,
                scripts,
                concurrent_keys,
                multi_key_scripts,
            } => ChangeKind::MapRedisDatabase(RedisDatabase {
                number,
                keyspace,
                non_atomic_multi,
                weak_conditions,
                scripts,
                concurrent_keys,
                multi_key_scripts,
            }),
            Self::SetCluster { fallbacks_max, full_mesh_max, out_after_ms } => {
                ChangeKind::SetCluster(ClusterSettings {
                    fallbacks_max,
                    full_mesh_max,
                    out_after_ms,
                })
            }
            Self::Hold { node, until_ms } => ChangeKind::Hold(v1::HoldNode { node, until_ms }),
            Self::Rebalance {} => ChangeKind::Rebalance(Rebalance {}),
            Self::Spread { zones } => ChangeKind::Spread(zones),
            Self::Undo { op } => ChangeKind::Undo(op),
            Self::Cancel { op } => ChangeKind::Cancel(op),
        };
        Ok(v1::Change { change: Some(kind) })
    }

    /// Converts a change from its protobuf representation. Returns `None` if this version of kvctl
    /// does not recognize the kind of change.
    pub(crate) fn from_wire(change: &v1::Change) -> Option<Self> {
        Some(match change.change.clone()? {
            ChangeKind::Add(member) => Self::Add(member.into()),
            ChangeKind::Remove(RemoveNode { node, dead }) => Self::Remove { node, dead },
            ChangeKind::Replace(replace) => Self::Replace {
                node: replace.node,
                with: replace.with.unwrap_or_default().into(),
                dead: replace.dead,
            },
            ChangeKind::Set(SetNode { node, weight, zone, address }) => {
                Self::Set { node, weight, zone, address }
            }
            ChangeKind::CreateKeyspace(keyspace) => Self::CreateKeyspace {
                mode: mode_name(keyspace.mode()).to_owned(),
                regions: regions_from_wire(&keyspace.regions),
                scope: scope_from_wire(keyspace.scope()),
                tunables: Tunables::from_keyspace(&keyspace),
                n_origin: Some(keyspace.n_origin).filter(|origin| *origin != 0),
                name: keyspace.name,
                n: keyspace.n,
                r: keyspace.r,
                w: keyspace.w,
                value_bytes_max: keyspace.value_bytes_max,
                compression: keyspace.compression,
                conflicts: keyspace.conflicts,
                ttl_ms: keyspace.ttl_ms,
                ttl_max_ms: keyspace.ttl_max_ms,
                group_by: keyspace.group_by,
            },
            ChangeKind::SetKeyspace(set) => Self::SetKeyspace {
                mode: set.mode.map(|_| mode_name(set.mode()).to_owned()),
                regions: regions_from_wire(&set.regions),
                scope: scope_from_wire(set.scope()),
                n_origin: Some(set.n_origin).filter(|origin| *origin != 0),
                name: set.name,
                n: set.n,
                r: set.r,
                w: set.w,
            },
            ChangeKind::ConfigureKeyspace(set) => Self::ConfigureKeyspace {
                tunables: Tunables::from_change(&set),
                name: set.name,
                ttl_ms: set.ttl_ms,
                compression: set.compression,
                value_bytes_max: set.value_bytes_max,
            },
            ChangeKind::TruncateKeyspace(name) => Self::TruncateKeyspace { name },
            ChangeKind::DropKeyspace(name) => Self::DropKeyspace { name },
            ChangeKind::RenameRegion(v1::RenameRegion { region, name }) => {
                Self::RenameRegion { region, name }
            }
            ChangeKind::MapRedisDatabase(mapping) => Self::MapRedisDatabase {
                database: mapping.number,
                keyspace: mapping.keyspace,
                non_atomic_multi: mapping.non_atomic_multi,
                weak_conditions: mapping.weak_conditions,
                scripts: mapping.scripts,
                concurrent_keys: mapping.concurrent_keys,
                multi_key_scripts: mapping.multi_key_scripts,
            },
            ChangeKind::SetCluster(ClusterSettings {
                fallbacks_max,
                full_mesh_max,
                out_after_ms,
            }) => Self::SetCluster { fallbacks_max, full_mesh_max, out_after_ms },
            ChangeKind::Hold(v1::HoldNode { node, until_ms }) => Self::Hold { node, until_ms },
            ChangeKind::Rebalance(Rebalance {}) => Self::Rebalance {},
            ChangeKind::Spread(zones) => Self::Spread { zones },
            ChangeKind::Undo(op) => Self::Undo { op },
            ChangeKind::Cancel(op) => Self::Cancel { op },
        })
    }
}

impl From<Member> for NewMember {
    fn from(member: Member) -> Self {
        let Member { name, address, zone, region, weight } = member;
        Self { name, address, zone, region, weight }
    }
}

impl From<NewMember> for Member {
    fn from(member: NewMember) -> Self {
        let NewMember { name, address, zone, region, weight } = member;
        Self { name, address, zone, region, weight }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::Mode;

    fn sample_changes_of_every_kind() -> Vec<ChangeKind> {
        let name = || "x".to_owned();
        let member = || NewMember { name: name(), address: "h:1".into(), ..Default::default() };
        let strict = Mode::Strict as i32;
        let with = Some(member());
        let keyspace = Keyspace {
            name: name(),
            n: 3,
            w: 2,
            mode: strict,
            compression: 2,
            conflicts: 2,
            ttl_ms: 5,
            ttl_max_ms: 6,
            rate_max: 7,
            size_max_bytes: 8,
            group_by: "/".into(),
            ..Default::default()
        };
        vec![
            ChangeKind::Add(member()),
            ChangeKind::Remove(RemoveNode { node: name(), dead: true }),
            ChangeKind::Replace(v1::ReplaceNode { node: name(), with, dead: false }),
            ChangeKind::Set(SetNode { node: name(), weight: Some(2), ..Default::default() }),
            ChangeKind::CreateKeyspace(keyspace),
            ChangeKind::SetKeyspace(SetKeyspace {
                name: name(),
                mode: Some(strict),
                ..Default::default()
            }),
            ChangeKind::SetKeyspace(SetKeyspace { name: name(), w: Some(1), ..Default::default() }),
            ChangeKind::ConfigureKeyspace(ConfigureKeyspace {
                name: name(),
                ttl_ms: Some(0),
                rate_max: Some(0),
                size_max_bytes: Some(9),
                ..Default::default()
            }),
            ChangeKind::TruncateKeyspace(name()),
            ChangeKind::DropKeyspace(name()),
            ChangeKind::MapRedisDatabase(RedisDatabase {
                number: 2,
                keyspace: name(),
                scripts: true,
                ..Default::default()
            }),
            ChangeKind::Rebalance(Rebalance {}),
            ChangeKind::SetCluster(ClusterSettings {
                fallbacks_max: Some(0),
                full_mesh_max: None,
                out_after_ms: Some(0),
            }),
            ChangeKind::Hold(v1::HoldNode { node: name(), until_ms: 7 }),
            ChangeKind::Spread(3),
            ChangeKind::Undo(name()),
            ChangeKind::Cancel(name()),
        ]
    }

    /// A change must round-trip through a plan file exactly, because the plan's digest covers it.
    #[test]
    fn every_change_round_trips_through_json() {
        for kind in sample_changes_of_every_kind() {
            let wire = v1::Change { change: Some(kind) };
            let json = serde_json::to_string(&Change::from_wire(&wire).unwrap()).unwrap();
            let back: Change = serde_json::from_str(&json).unwrap();
            assert_eq!(back.to_wire().unwrap(), wire, "{json}");
        }
    }

    /// serde does not document that `deny_unknown_fields` works together with `flatten`.
    #[test]
    fn misspelled_setting_is_rejected() {
        let parse = |setting: &str| {
            let json = format!(r#"{{"configure_keyspace":{{"name":"x","{setting}":5}}}}"#);
            serde_json::from_str::<Change>(&json)
        };
        assert!(parse("rate_max").is_ok());
        assert!(parse("rate_mux").unwrap_err().to_string().contains("unknown field `rate_mux`"));
    }

    #[test]
    fn change_is_tagged_by_name_in_json() {
        let json = |change: ChangeKind| {
            let wire = v1::Change { change: Some(change) };
            serde_json::to_string(&Change::from_wire(&wire).unwrap()).unwrap()
        };
        assert_eq!(json(ChangeKind::Rebalance(Rebalance {})), r#"{"rebalance":{}}"#);
        assert_eq!(json(ChangeKind::DropKeyspace("x".into())), r#"{"drop_keyspace":{"name":"x"}}"#);
        assert!(serde_json::from_str::<Change>(r#"{"explode":{}}"#).is_err());
    }
}
