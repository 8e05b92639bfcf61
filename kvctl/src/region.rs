//! The region options of requests and keyspaces, and their representation in files.

use crate::error::Failure;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use proto::region::{parse_scope, scope_name};
use proto::v1::{self, Consistency, Scope};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::any::Any;

/// The consistency options that apply to every key-value request of a command.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Locality {
    pub consistency: Consistency,
    /// The region that a local quorum refers to. Empty means the connected node's region.
    pub region: String,
}

impl Locality {
    /// Returns `request` with these options, if it is a key-value request.
    pub(crate) fn apply<R: Any>(&self, mut request: R) -> R {
        if *self != Self::default() {
            self.apply_to_any(&mut request);
        }
        request
    }

    /// Returns these options with `each` as the default level. Naming a region implies `local`.
    pub(crate) fn or_each(&self) -> Self {
        let consistency = match self.consistency {
            Consistency::Unspecified if self.region.is_empty() => Consistency::Each,
            Consistency::Unspecified => Consistency::Local,
            level => level,
        };
        Self { consistency, ..self.clone() }
    }

    /// Returns the options for one keyspace of a backup. Requests to a global keyspace take no
    /// level, because its quorums always span all regions.
    pub(crate) fn for_keyspace(&self, keyspace: &v1::Keyspace) -> Self {
        match keyspace.scope() {
            Scope::Global => Self { consistency: Consistency::Unspecified, ..self.clone() },
            _ => self.clone(),
        }
    }

    /// Checks that the consistency level can be honored in an explicitly selected keyspace.
    pub(crate) fn check_keyspace(&self, keyspace: &v1::Keyspace) -> Result<(), Failure> {
        if self.consistency != Consistency::Local || keyspace.scope() != Scope::Global {
            return Ok(());
        }
        Err(Failure::usage(format!(
            "--consistency local does not apply to keyspace {}",
            keyspace.name
        ))
        .why("its quorums always span all of its regions")
        .state("nothing was changed")
        .advice("omit --consistency, or select a regional keyspace with --keyspace"))
    }

    fn apply_to_any(&self, request: &mut dyn Any) {
        macro_rules! apply_to {
            ($($kind:ident),*) => {$(
                if let Some(it) = request.downcast_mut::<v1::$kind>() {
                    (it.consistency, it.region) = (self.consistency.into(), self.region.clone());
                }
            )*};
        }
        apply_to!(
            GetRequest,
            PutRequest,
            DeleteRequest,
            AddRequest,
            TouchRequest,
            ScanRequest,
            GetManyRequest
        );
        if let Some(batch) = request.downcast_mut::<v1::WriteManyRequest>() {
            for write in batch.writes.iter_mut().filter_map(|item| item.write.as_mut()) {
                match write {
                    v1::batch_write::Write::Put(put) => self.apply_to_any(put),
                    v1::batch_write::Write::Delete(delete) => self.apply_to_any(delete),
                }
            }
        }
    }

    /// Returns the options as HTTP query parameters, each preceded by `&`.
    pub(crate) fn to_query(&self) -> String {
        let consistency = match self.consistency {
            Consistency::Unspecified => "",
            Consistency::Local => "&consistency=local",
            Consistency::Each => "&consistency=each",
        };
        match utf8_percent_encode(&self.region, NON_ALPHANUMERIC).to_string() {
            region if region.is_empty() => consistency.to_owned(),
            region => format!("{consistency}&region={region}"),
        }
    }
}

/// Returns the settings of the named keyspace if it has separate quorums in several regions.
pub(crate) fn find_regional<'a>(view: &'a v1::ClusterView, name: &str) -> Option<&'a v1::Keyspace> {
    let mut keyspaces = view.keyspaces.iter().filter_map(|it| it.keyspace.as_ref());
    keyspaces.find(|it| it.name == name && it.scope() == Scope::Regional)
}

/// The number of replicas of a keyspace in one region.
#[derive(Clone, Debug, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RegionReplicas {
    /// Name of the region.
    pub region: String,
    /// Number of replicas in the region.
    pub n: u32,
}

pub(crate) fn regions_from_wire(regions: &[v1::RegionReplicas]) -> Vec<RegionReplicas> {
    regions.iter().map(|it| RegionReplicas { region: it.region.clone(), n: it.n }).collect()
}

pub(crate) fn regions_to_wire(regions: &[RegionReplicas]) -> Vec<v1::RegionReplicas> {
    regions.iter().map(|it| v1::RegionReplicas { region: it.region.clone(), n: it.n }).collect()
}

pub(crate) fn scope_from_wire(scope: Scope) -> Option<String> {
    scope_name(scope).map(str::to_owned)
}

/// Converts a scope from a file. Returns a description of the problem if the name is invalid.
pub(crate) fn scope_to_wire(name: Option<&str>) -> Result<i32, String> {
    let parsed =
        name.map(|name| parse_scope(name).map_err(|why| format!("invalid scope {name}: {why}")));
    Ok(parsed.transpose()?.unwrap_or_default().into())
}
