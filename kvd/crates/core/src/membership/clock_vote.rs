//! Decides whether a node may use its system clock.
//!
//! The **reference** is the time on which a majority of the system clocks agree. Without a majority,
//! it is the time that the peers verified if the system clock confirms that time, as after a
//! suspend. Otherwise, it is the time that the node last verified or, failing that, the peers' time.
//! A node uses its system clock unless that is more than [`TOLERANCE_MS`] from the reference. Only
//! system clocks vote, so correcting a majority of them always corrects the cluster.
//!
//! A clock is represented by its **base**: its reading in Unix microseconds, minus the local
//! monotonic clock. A base stays constant while time passes, and changes when the clock is stepped or
//! the host is suspended.

/// The maximum difference between two clocks that agree. A node whose system clock is further from
/// the reference uses the reference instead.
pub const TOLERANCE_MS: u64 = 3000;

/// The maximum round-trip time of a usable reading of a peer's clock. The error is half of that.
pub const ROUND_TRIP_MS_MAX: u64 = 1000;

/// The number of clocks that must be eligible to vote before their majority confirms a time.
const CONFIRMING_VOTERS_MIN: usize = 3;

/// Returns whether `time_ms` is too far ahead of `now_ms` to have come from a tolerated clock.
pub fn is_in_future(time_ms: u64, now_ms: u64) -> bool {
    time_ms > now_ms.saturating_add(2 * TOLERANCE_MS)
}

/// The bases of one node's clocks.
#[derive(Clone, Copy, Debug)]
pub struct Clocks {
    /// The operating system's clock.
    pub system: u64,
    /// The time that the node uses, if it has had a reference since it started.
    pub verified: Option<u64>,
}

/// The result of comparing a node's clock with those of its peers.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct ClockDecision {
    /// The base to use, or `None` if there is no reference.
    pub verified: Option<u64>,
    /// How far the system clock is ahead, or 0 if it is not known to be wrong.
    pub offset_ms: i64,
    /// Whether the base comes from a majority of at least three clocks, which one wrong clock cannot
    /// mislead.
    pub is_confirmed: bool,
}

/// Chooses a node's time. `peers` holds the recent readings, and `expected` is the number of peers
/// that would respond if all were reachable.
pub fn decide(own: Clocks, peers: &[Clocks], expected: usize) -> ClockDecision {
    let majority = find_majority(own, peers, expected);
    let is_confirmed = majority.is_some() && count_voters(peers, expected) >= CONFIRMING_VOTERS_MIN;
    let of_peers = find_median(&mut Vec::from_iter(peers.iter().filter_map(|it| it.verified)));
    let reference =
        majority.or(of_peers.filter(|base| agree(*base, own.system))).or(own.verified).or(of_peers);
    let offset_from = |base: u64| own.system.wrapping_sub(base) as i64 / 1000;
    if let Some(reference) = reference.filter(|it| !agree(*it, own.system)) {
        // The node's own time is steadier than a measurement over the network.
        let is_close = |base: &u64| base.abs_diff(reference) <= ROUND_TRIP_MS_MAX * 1000 / 2;
        let base = own.verified.filter(is_close).unwrap_or(reference);
        return ClockDecision { verified: Some(base), offset_ms: offset_from(base), is_confirmed };
    }
    // Without a majority, nodes can keep using different times, which the operator must resolve. A
    // peer without a reference is about to adopt this node's reference.
    let in_use = |peer: &Clocks| peer.verified.or(reference).unwrap_or(peer.system);
    let mut others = Vec::from_iter(peers.iter().map(in_use).filter(|it| !agree(*it, own.system)));
    let other =
        find_median(&mut others).filter(|_| majority.is_none() && 2 * others.len() > peers.len());
    ClockDecision {
        verified: reference.map(|_| own.system),
        offset_ms: other.map_or(0, offset_from),
        is_confirmed,
    }
}

/// Returns whether the readings of the remaining peers could not change the result of [`decide`].
pub fn is_conclusive(own: Clocks, peers: &[Clocks], expected: usize) -> bool {
    peers.len() >= expected || find_majority(own, peers, expected).is_some()
}

/// Returns whether two bases are within the tolerance of each other.
pub fn agree(one: u64, other: u64) -> bool {
    one.abs_diff(other) <= TOLERANCE_MS * 1000
}

fn find_majority(own: Clocks, peers: &[Clocks], expected: usize) -> Option<u64> {
    let mut votes = Vec::from_iter(peers.iter().chain([&own]).map(|clocks| clocks.system));
    let voters = count_voters(peers, expected);
    let median = find_median(&mut votes)?;
    (2 * votes.iter().filter(|it| agree(**it, median)).count() > voters).then_some(median)
}

fn count_voters(peers: &[Clocks], expected: usize) -> usize {
    expected.max(peers.len()) + 1
}

fn find_median(bases: &mut [u64]) -> Option<u64> {
    bases.sort_unstable();
    bases.get(bases.len() / 2).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_uses_the_best_available_reference() {
        const RIGHT: u64 = 1 << 50;
        const WRONG: u64 = RIGHT + 60_000_000;
        let new = |system| Clocks { system, verified: None };
        let old = |system| Clocks { system, verified: Some(RIGHT) };
        let resumed = Clocks { system: RIGHT, verified: Some(RIGHT - 60_000_000) };
        for (case, own, peers, expected, verified, offset_ms) in [
            ("outvoted", new(WRONG), vec![new(RIGHT); 2], 2, Some(RIGHT), 60_000),
            ("one verified peer", new(WRONG), vec![old(RIGHT)], 4, Some(RIGHT), 60_000),
            ("stepped in isolation", old(WRONG), vec![], 2, Some(RIGHT), 60_000),
            ("started in isolation", new(WRONG), vec![], 2, None, 0),
            ("wrong minority", old(RIGHT), vec![new(WRONG); 2], 4, Some(RIGHT), 0),
            ("majority stepped", old(WRONG), vec![old(WRONG)], 2, Some(WRONG), 0),
            ("resumed in a minority", resumed, vec![old(RIGHT)], 4, Some(RIGHT), 0),
            ("two clocks", old(RIGHT), vec![old(RIGHT)], 1, Some(RIGHT), 0),
            ("tie", new(RIGHT), vec![new(WRONG)], 1, None, -60_000),
            ("only node", old(WRONG), vec![], 0, Some(WRONG), 0),
        ] {
            let is_confirmed = ["outvoted", "majority stepped"].contains(&case);
            assert_eq!(
                decide(own, &peers, expected),
                ClockDecision { verified, offset_ms, is_confirmed },
                "{case}"
            );
        }
    }
}
