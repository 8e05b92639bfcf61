//! Caches the member addresses of previously contacted clusters, so that later commands work even
//! if the configured endpoint is down.
//!
//! An endpoint such as a tunnel or the default address can lead to a different cluster each time, so
//! the cache is used only if the settings identify the cluster: by its ID, or by the advertised
//! address of a member.

use crate::config::Settings;
use crate::time::now_ms;
use crate::value::sha256_hex;
use proto::format::hex;
use proto::v1::ClusterView;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};

/// How long cached member addresses remain valid without a refresh, in milliseconds.
const FRESH_MS: u64 = 60_000;

/// Maximum number of cached addresses, all of which kvctl may try when it connects.
const ADDRESSES_MAX: usize = 128;

/// The cached member addresses for one set of endpoints, and the ID of their cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Seeds {
    pub cluster_id: String,
    /// The addresses, starting with those in `region`.
    pub addresses: Vec<String>,
    /// The region of the configured endpoints. Empty if the cluster has no named regions.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub region: String,
    pub at_ms: u64,
}

impl Seeds {
    /// Extracts the member addresses from a cluster view. Returns `None` if the view came from a
    /// node that does not belong to a cluster yet. The region of `cached` is kept while it exists,
    /// because the view may have come from another region after a failover.
    pub(crate) fn from_view(view: &ClusterView, cached: Option<&Self>) -> Option<Self> {
        let exists = |region: &&str| view.nodes.iter().any(|node| node.region == *region);
        let region =
            cached.map(|it| &it.region[..]).filter(exists).unwrap_or(connected_region(view));
        let mut nodes = Vec::from_iter(&view.nodes);
        nodes.sort_by_key(|node| node.region != region);
        nodes.truncate(ADDRESSES_MAX);
        let addresses: Vec<String> = nodes.iter().map(|node| node.address.clone()).collect();
        (!view.id.is_empty() && !addresses.is_empty()).then(|| Self {
            cluster_id: hex(&view.id),
            addresses,
            region: region.to_owned(),
            at_ms: now_ms(),
        })
    }

    /// Reads the cache entry for the configured endpoints, unless it may describe another cluster
    /// than the one that the user means.
    pub(crate) fn load(settings: &Settings) -> Option<Self> {
        let seeds = Self::read(find_cache_folder(settings)?, &settings.endpoints)?;
        let expected = settings.cluster_id.as_deref().unwrap_or_default();
        seeds.cluster_id.starts_with(expected).then_some(seeds)
    }

    /// Stores the addresses that were extracted from `view`. If the settings do not identify the
    /// cluster, the entry has no addresses, and serves only to delay the next refresh.
    pub(crate) fn store(&self, settings: &Settings, view: &ClusterView) {
        let Some(folder) = find_cache_folder(settings) else { return };
        // A page of a sparse cluster may omit the endpoint. Membership is also checked before a
        // cached address is used.
        let may_identify_cluster = settings.cluster_id.is_some()
            || view.sparse
            || view.nodes.iter().any(|node| settings.endpoints.contains(&node.address));
        let addresses = if may_identify_cluster { self.addresses.clone() } else { Vec::new() };
        Self { addresses, ..self.clone() }.write(folder, &settings.endpoints);
    }

    /// Reads the cache entry for these endpoints. Returns `None` if it is missing or unreadable.
    fn read(folder: &Path, endpoints: &[String]) -> Option<Self> {
        let text = std::fs::read(cache_file_path(folder, endpoints)).ok()?;
        serde_json::from_slice(&text).ok()
    }

    /// Writes the cache entry, ignoring errors.
    fn write(&self, folder: &Path, endpoints: &[String]) {
        let Ok(text) = serde_json::to_vec(self) else {
            return;
        };
        if std::fs::create_dir_all(folder).is_ok() {
            let _ = crate::value::write_file(&cache_file_path(folder, endpoints), &text);
        }
    }

    /// Returns whether the cached addresses are recent enough to be used without a refresh.
    pub(crate) fn is_fresh(&self, now_ms: u64) -> bool {
        now_ms.abs_diff(self.at_ms) < FRESH_MS
    }
}

/// Returns the directory of the cache, or `None` if the cache must not be used.
pub(crate) fn find_cache_folder(settings: &Settings) -> Option<&Path> {
    let is_ambiguous = settings.has_default_endpoint && settings.cluster_id.is_none();
    settings.seeds.as_deref().filter(|_| !is_ambiguous)
}

fn connected_region(view: &ClusterView) -> &str {
    view.nodes.iter().find(|node| node.name == view.viewpoint).map_or("", |node| &node.region)
}

/// Returns the path of the cache file for a set of endpoints. The order of the endpoints does not
/// affect the path.
pub(crate) fn cache_file_path(folder: &Path, endpoints: &[String]) -> PathBuf {
    let mut sorted = endpoints.to_vec();
    sorted.sort_unstable();
    let name = &sha256_hex(sorted.join(",").as_bytes())[..16];
    folder.join(format!("{name}.json"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failover_prefers_the_original_region() {
        let node = |name: &str| proto::v1::NodeView {
            name: name.into(),
            address: name.into(),
            region: name[..2].into(),
            ..Default::default()
        };
        let view = |viewpoint: &str| ClusterView {
            id: vec![1].into(),
            viewpoint: viewpoint.into(),
            nodes: ["eu1", "us1", "us2"].map(node).into(),
            ..Default::default()
        };
        let first = Seeds::from_view(&view("us1"), None).unwrap();
        let after_failover = Seeds::from_view(&view("eu1"), Some(&first)).unwrap();
        assert_eq!(after_failover.addresses, ["us1", "us2", "eu1"]);
    }

    #[test]
    fn default_endpoint_uses_the_cache_only_for_a_configured_cluster_id() {
        let home = tempfile::tempdir().unwrap();
        let load = |cluster_id: &str| {
            let env = |name: &str| match name {
                "HOME" => Some(home.path().display().to_string()),
                "KVCTL_CLUSTER_ID" => Some(cluster_id.to_owned()),
                _ => None,
            };
            let settings = Settings::resolve(&Default::default(), &env).unwrap();
            let addresses = vec![settings.endpoints[0].clone(), "a:1".into()];
            let seeds =
                Seeds { cluster_id: "5d0c".into(), addresses, region: String::new(), at_ms: 0 };
            seeds.write(settings.seeds.as_deref().unwrap(), &settings.endpoints);
            Seeds::load(&settings).is_some()
        };
        assert_eq!(["", "5d", "ff"].map(load), [false, true, false]);
    }

    #[test]
    fn seeds_are_cached_per_set_of_endpoints() {
        let folder = tempfile::tempdir().unwrap();
        let seeds = Seeds {
            cluster_id: "5d".into(),
            addresses: vec!["a:1".into()],
            region: String::new(),
            at_ms: 1_000,
        };
        let endpoints = ["x:1".to_owned(), "y:1".to_owned()];
        seeds.write(folder.path(), &endpoints);
        let swapped = [endpoints[1].clone(), endpoints[0].clone()];
        assert_eq!(Seeds::read(folder.path(), &swapped), Some(seeds.clone()));
        assert_eq!(Seeds::read(folder.path(), &endpoints[..1]), None);
        assert!(seeds.is_fresh(60_999) && !seeds.is_fresh(61_000));
    }
}
