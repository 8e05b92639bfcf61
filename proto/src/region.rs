//! Text forms of regions and consistency levels, shared by the programs and the HTTP API.

use crate::v1::{Consistency, Keyspace, RegionReplicas, Scope};

/// Returns the number of replicas that a keyspace's R and W refer to. For a regional keyspace, this
/// is the largest number of replicas in one region.
pub fn quorum_n(keyspace: &Keyspace) -> u32 {
    let largest = keyspace.regions.iter().map(|it| it.n).max();
    largest.filter(|_| keyspace.scope() == Scope::Regional).unwrap_or(keyspace.n)
}

/// Returns the name of a scope, or `None` if it is unspecified.
pub fn scope_name(scope: Scope) -> Option<&'static str> {
    match scope {
        Scope::Unspecified => None,
        Scope::Regional => Some("regional"),
        Scope::Global => Some("global"),
    }
}

/// Parses the name of a scope.
///
/// # Errors
///
/// Returns a description of the valid names.
pub fn parse_scope(name: &str) -> Result<Scope, String> {
    let mut scopes = [Scope::Regional, Scope::Global].into_iter();
    scopes
        .find(|it| scope_name(*it) == Some(name))
        .ok_or_else(|| "expected regional or global".into())
}

/// Formats a zone as `eu/a`, or as `a` if the cluster has no named regions.
pub fn format_zone(region: &str, zone: &str) -> String {
    if region.is_empty() { zone.to_owned() } else { format!("{region}/{zone}") }
}

/// Formats replica counts as `eu=3,us=3`.
pub fn format_counts(counts: &[RegionReplicas]) -> String {
    Vec::from_iter(counts.iter().map(|it| format!("{}={}", it.region, it.n))).join(",")
}

/// Parses one replica count, such as `eu=3`.
///
/// # Errors
///
/// Returns a description of the expected form.
pub fn parse_count(text: &str) -> Result<RegionReplicas, String> {
    let count = text.split_once('=').and_then(|(region, n)| {
        Some(RegionReplicas { region: region.trim().to_owned(), n: n.trim().parse().ok()? })
    });
    count.filter(|it| !it.region.is_empty()).ok_or_else(|| "expected REGION=N, such as eu=3".into())
}

/// Parses the name of a consistency level.
///
/// # Errors
///
/// Returns a description of the valid names.
pub fn parse_consistency(name: &str) -> Result<Consistency, String> {
    match name {
        "local" => Ok(Consistency::Local),
        "each" => Ok(Consistency::Each),
        _ => Err("expected local or each".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_are_parsed_as_they_are_formatted() {
        let counts = ["eu=3", " us = 12 "].map(|text| parse_count(text).unwrap());
        assert_eq!(format_counts(&counts), "eu=3,us=12");
        for text in ["", "eu", "=3", "eu=", "eu=-1", "eu=3=3", "eu=4294967296"] {
            assert!(parse_count(text).is_err(), "{text}");
        }
    }
}
