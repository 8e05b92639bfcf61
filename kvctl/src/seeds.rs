//! Caches the member addresses of previously contacted clusters, so that later commands work even
//! if the configured endpoint is down.

use crate::time::now_ms;
use crate::value::sha256_hex;
use proto::format::hex;
use proto::v1::ClusterView;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};

/// How long cached member addresses remain valid without a refresh, in milliseconds.
const FRESH_MS: u64 = 60_000;

/// The cached member addresses for one set of endpoints, and the ID of their cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Seeds {
    pub cluster_id: String,
    pub addresses: Vec<String>,
    pub at_ms: u64,
}

impl Seeds {
    /// Extracts the member addresses from a cluster view. Returns `None` if the view came from a
    /// node that does not belong to a cluster yet.
    pub(crate) fn from_view(view: &ClusterView) -> Option<Self> {
        let addresses: Vec<String> = view.nodes.iter().map(|node| node.address.clone()).collect();
        (!view.id.is_empty() && !addresses.is_empty()).then(|| Self {
            cluster_id: hex(&view.id),
            addresses,
            at_ms: now_ms(),
        })
    }

    /// Reads the cache entry for these endpoints. Returns `None` if it is missing or unreadable.
    pub(crate) fn read(folder: &Path, endpoints: &[String]) -> Option<Self> {
        let text = std::fs::read(cache_file_path(folder, endpoints)).ok()?;
        serde_json::from_slice(&text).ok()
    }

    /// Writes the cache entry, ignoring errors.
    pub(crate) fn write(&self, folder: &Path, endpoints: &[String]) {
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
    fn seeds_are_cached_per_set_of_endpoints() {
        let folder = tempfile::tempdir().unwrap();
        let seeds = Seeds { cluster_id: "5d".into(), addresses: vec!["a:1".into()], at_ms: 1_000 };
        let endpoints = ["x:1".to_owned(), "y:1".to_owned()];
        seeds.write(folder.path(), &endpoints);
        let swapped = [endpoints[1].clone(), endpoints[0].clone()];
        assert_eq!(Seeds::read(folder.path(), &swapped), Some(seeds.clone()));
        assert_eq!(Seeds::read(folder.path(), &endpoints[..1]), None);
        assert!(seeds.is_fresh(60_999) && !seeds.is_fresh(61_000));
    }
}
