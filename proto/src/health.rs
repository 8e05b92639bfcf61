//! How a node reports that it is sick, meaning that it runs but cannot do its work in time.

use crate::v1::Sickness;

/// The response header with the percentage of requests that should prefer other nodes. A healthy
/// node omits it.
pub const AVOID_HEADER: &str = "kvd-avoid-percent";

/// Returns a description that completes "the node has a", or `None` for a healthy node.
pub fn describe(sickness: Sickness) -> Option<&'static str> {
    Some(match sickness {
        Sickness::Unspecified => return None,
        Sickness::Network => "faulty network",
        Sickness::Process => "stalling process",
        Sickness::SlowDisk => "slow disk",
        Sickness::StalledDisk => "stalled disk",
        Sickness::HungDisk => "hung disk",
    })
}

/// Returns the name of a sickness in JSON output and in metrics, or `None` for a healthy node.
pub fn name(sickness: Sickness) -> Option<String> {
    let name = sickness.as_str_name().trim_start_matches("SICKNESS_");
    (sickness != Sickness::Unspecified).then(|| name.to_lowercase())
}
