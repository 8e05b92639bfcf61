//! Formats replication lag. A lower bound is marked as such, and unknown lag is shown as `?`.

use crate::output::table::{Cell, Tone};
use proto::v1::Lag;
use proto::{duration, health};
use std::time::Duration;

/// Returns whether a node's reported replication lag is exact. The lag is exact if all nodes
/// responded and every write that the lagging node is missing is recorded in a hint.
pub(crate) fn is_known(lag: &Lag) -> bool {
    lag.unheard.is_empty() && !lag.more
}

/// Formats a node's lag as a table cell: `0`, `0 or more`, `3m12s`, `3m12s or more`,
/// `receiving` or `?`.
pub(crate) fn format_node_lag_cell(lag: Option<&Lag>, now_ms: u64) -> Cell {
    match lag {
        None => "?".into(),
        Some(lag) if lag.since_ms == 0 && lag.pending_replicas > 0 => {
            Cell::from("receiving").with_tsv_text("?")
        }
        Some(lag) if lag.since_ms == 0 && !lag.more && !lag.unheard.is_empty() => {
            Cell::from("0 or more").with_tsv_text("?")
        }
        Some(lag) => format_lag_cell(lag.since_ms, is_known(lag), now_ms),
    }
}

/// Formats the lag of a node or replica as a table cell. `since_ms` is the timestamp of the oldest
/// missing write, or 0 if no write is known to be missing.
pub(crate) fn format_lag_cell(since_ms: u64, known: bool, now_ms: u64) -> Cell {
    let Some(age_ms) = compute_lag_ms(since_ms, known, now_ms) else { return "?".into() };
    let tone = Tone::from(health::LAG_MS.classify(age_ms));
    let more = if known { "" } else { " or more" };
    match since_ms {
        0 => "0".into(),
        _ => Cell::with_tone(duration::format(Duration::from_millis(age_ms)) + more, tone),
    }
}

/// Returns the replication lag in milliseconds, measured from `since_ms`, the timestamp of the
/// oldest missing write. If `since_ms` is 0, returns 0 when `known` is true and `None` otherwise.
pub(crate) fn compute_lag_ms(since_ms: u64, known: bool, now_ms: u64) -> Option<u64> {
    match since_ms {
        0 => known.then_some(0),
        since => Some(now_ms.saturating_sub(since)),
    }
}

/// Formats the time since a node was verified in sync, or `?` if `at_ms` is 0.
pub(crate) fn format_verification_cell(at_ms: u64, now_ms: u64) -> Cell {
    let cell = format_age_cell(at_ms, now_ms);
    if at_ms == 0 {
        return cell;
    }
    cell.recolor(health::VERIFICATION_AGE_MS.classify(now_ms.saturating_sub(at_ms)).into())
}

/// Formats the age of a timestamp, or `?` if the timestamp is 0.
pub(crate) fn format_age_cell(at_ms: u64, now_ms: u64) -> Cell {
    match at_ms {
        0 => "?".into(),
        at => duration::format(Duration::from_millis(now_ms.saturating_sub(at))).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lag_is_zero_only_if_all_nodes_responded() {
        let lag = |since_ms, unheard: &[&str], more| {
            let unheard = unheard.iter().map(|name| (*name).to_owned()).collect();
            format_node_lag_cell(
                Some(&Lag { since_ms, unheard, more, ..Default::default() }),
                200_000,
            )
        };
        assert_eq!(lag(0, &[], false), "0".into());
        assert_eq!(lag(0, &["n2"], false), Cell::from("0 or more").with_tsv_text("?"));
        assert_eq!(lag(0, &[], true), "?".into());
        assert_eq!(format_node_lag_cell(None, 5), "?".into());
        assert_eq!(lag(8_000, &[], false), Cell::with_tone("3m12s", Tone::Alarm));
        assert_eq!(lag(8_000, &["n2"], false), Cell::with_tone("3m12s or more", Tone::Alarm));
        assert_eq!(lag(185_000, &[], false), Cell::with_tone("15s", Tone::Warning));
        assert_eq!(
            (compute_lag_ms(0, true, 9), compute_lag_ms(0, false, 9), compute_lag_ms(4, false, 9)),
            (Some(0), None, Some(5))
        );
    }
}
