//! Metrics that describe a node's peers.
//!
//! One series per pair of nodes would overwhelm the monitoring system of a large cluster, so nodes
//! in such a cluster label only the peers with the worst values.

use super::{EncodeResult, MetricWriter};
use proto::v1::{NodeState, NodeStats, NodeView};
use std::collections::BTreeMap;

/// The largest number of peers for which a node exports a series for every peer.
const ALL_PEERS_MAX: usize = 64;

/// The number of peers that each metric labels in a larger cluster.
const WORST_PEERS: usize = 8;

/// A peer's name and its value for one metric.
type Sample = (String, f64);

/// How a metric reports the peers that have no series of their own.
#[derive(Clone, Copy)]
enum Remainder {
    Omitted,
    /// Their values are added up in a series with an empty `peer` label.
    Summed,
}

/// Encodes the liveness and latency of `peers`.
pub(super) fn encode_links(writer: &mut MetricWriter<'_>, peers: &[&NodeView]) -> EncodeResult {
    let is_up = |peer: &NodeView| peer.state() == NodeState::Up;
    let mut zones: BTreeMap<&str, [f64; 2]> = BTreeMap::new();
    peers.iter().for_each(|it| zones.entry(&it.zone).or_default()[usize::from(!is_up(it))] += 1.0);
    let counts = zones.iter().flat_map(|(zone, counts)| {
        let states = ["up", "down"].into_iter().zip(*counts);
        states.map(|(state, count)| ([("zone", *zone), ("state", state)], count))
    });
    writer.write_gauges(
        "kvd_peers",
        "Peers by zone and by the state that this node sees",
        counts,
    )?;

    let mut states: Vec<Sample> =
        peers.iter().map(|it| (it.name.clone(), f64::from(u8::from(is_up(it))))).collect();
    if peers.len() > ALL_PEERS_MAX {
        states.retain(|(_, up)| *up == 0.0);
        states.truncate(ALL_PEERS_MAX);
    }
    write_samples(writer, "kvd_peer_up", "Whether this node considers the peer to be up", &states)?;

    let measured = peers.iter().filter(|it| it.latency_us > 0);
    let round_trips = measured.map(|it| (it.name.clone(), it.latency_us as f64 / 1e6));
    write_samples(
        writer,
        "kvd_peer_round_trip_seconds",
        "Recent round-trip time of requests to the peer",
        &limit_samples(round_trips, peers.len(), Remainder::Omitted),
    )
}

/// Encodes the pending hints and the anti-entropy state in `stats`, for a node with `peer_count`
/// peers. `name` returns the name of the node with a given UID.
pub(super) fn encode_hints_and_repair(
    writer: &mut MetricWriter<'_>,
    stats: &NodeStats,
    peer_count: usize,
    name: impl Fn(&[u8]) -> String,
) -> EncodeResult {
    let mut write = |metric, help, remainder, samples: Vec<Sample>| {
        write_samples(writer, metric, help, &limit_samples(samples, peer_count, remainder))
    };
    let (hints, checks) = (stats.hints.iter(), stats.checks.iter().filter(|it| it.ever));
    write(
        "kvd_hint_keys",
        "Keys with pending hints for the peer",
        Remainder::Summed,
        hints.clone().map(|it| (name(&it.target_uid), it.keys as f64)).collect(),
    )?;
    write(
        "kvd_hint_bytes",
        "Size of the pending hints for the peer",
        Remainder::Summed,
        hints.map(|it| (name(&it.target_uid), it.bytes as f64)).collect(),
    )?;
    write(
        "kvd_compared_age_seconds",
        "Time since anti-entropy last verified that this node and the peer are in sync",
        Remainder::Omitted,
        checks.clone().map(|it| (name(&it.peer_uid), it.ago_ms as f64 / 1e3)).collect(),
    )?;
    write(
        "kvd_differing_keys",
        "Keys that the last anti-entropy round with the peer could not reconcile",
        Remainder::Summed,
        checks.map(|it| (name(&it.peer_uid), it.differing as f64)).collect(),
    )
}

/// Returns all samples in a small cluster, and the highest ones in a large cluster.
fn limit_samples(
    samples: impl IntoIterator<Item = Sample>,
    peer_count: usize,
    remainder: Remainder,
) -> Vec<Sample> {
    let mut samples = Vec::from_iter(samples);
    if peer_count <= ALL_PEERS_MAX || samples.len() <= WORST_PEERS {
        return samples;
    }
    samples.sort_by(|a, b| b.1.total_cmp(&a.1));
    let sum = samples.drain(WORST_PEERS..).map(|(_, value)| value).sum();
    if let Remainder::Summed = remainder {
        samples.push((String::new(), sum));
    }
    samples
}

fn write_samples(
    writer: &mut MetricWriter<'_>,
    metric: &str,
    help: &str,
    samples: &[Sample],
) -> EncodeResult {
    let series = samples.iter().map(|(peer, value)| ([("peer", peer.as_str())], *value));
    writer.write_gauges(metric, help, series)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit(peers: usize, remainder: Remainder) -> Vec<Sample> {
        limit_samples((1..=peers).map(|it| (format!("n{it}"), it as f64)), peers, remainder)
    }

    #[test]
    fn small_cluster_labels_every_peer() {
        assert_eq!(limit(ALL_PEERS_MAX, Remainder::Summed).len(), ALL_PEERS_MAX);
    }

    #[test]
    fn large_cluster_labels_the_worst_peers_and_preserves_sums() {
        let highest = limit(1_000, Remainder::Omitted);
        assert_eq!((highest.len(), &highest[0].0[..]), (WORST_PEERS, "n1000"));
        let summed = limit(1_000, Remainder::Summed);
        assert_eq!((&summed[..WORST_PEERS], &summed[WORST_PEERS].0[..]), (&highest[..], ""));
        assert_eq!(summed.iter().map(|(_, value)| value).sum::<f64>(), 500_500.0);
    }
}
