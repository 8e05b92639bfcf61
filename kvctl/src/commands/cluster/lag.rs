//! Formats replication lag. A lower bound is marked as such, and unknown lag is shown as `?`.

use crate::output::table::{Cell, Tone};
use proto::lag::Lag;
use proto::v1::NodeView;
use proto::{duration, health};
use std::time::Duration;

/// Formats a node's lag as a table cell: `0`, `0 or more`, `3m12s`, `3m12s or more`,
/// `receiving` or `?`.
pub(crate) fn format_node_lag_cell(node: &NodeView, now_ms: u64) -> Cell {
    match Lag::from_node(node) {
        Lag::Unknown if node.lag.iter().any(|lag| lag.pending_replicas > 0) => {
            Cell::from("receiving").with_tsv_text("?")
        }
        lag => format_lag_cell(lag, now_ms),
    }
}

pub(crate) fn format_lag_cell(lag: Lag, now_ms: u64) -> Cell {
    match lag {
        Lag::Unknown => "?".into(),
        Lag::NoneReported => Cell::from("0 or more").with_tsv_text("?"),
        Lag::InSync => "0".into(),
        Lag::Since { at_ms, more } => {
            let age = duration::format(Duration::from_millis(now_ms.saturating_sub(at_ms)));
            Cell::with_tone(age + if more { " or more" } else { "" }, Tone::from(lag.level(now_ms)))
        }
    }
}

/// Returns the `lag_ms` field of JSON output, which is 0 only if the lag is known to be 0.
pub(crate) fn to_json_ms(lag: Lag, now_ms: u64) -> Option<u64> {
    lag.age(now_ms).filter(|_| lag != Lag::NoneReported)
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
            let lag = Some(proto::v1::Lag { since_ms, unheard, more, ..Default::default() });
            format_node_lag_cell(&NodeView { lag, ..Default::default() }, 200_000)
        };
        assert_eq!(lag(0, &[], false), "0".into());
        assert_eq!(lag(0, &["n2"], false), Cell::from("0 or more").with_tsv_text("?"));
        assert_eq!(lag(0, &[], true), "?".into());
        assert_eq!(format_node_lag_cell(&NodeView::default(), 5), "?".into());
        assert_eq!(lag(8_000, &[], false), Cell::with_tone("3m12s", Tone::Alarm));
        assert_eq!(lag(8_000, &["n2"], false), Cell::with_tone("3m12s or more", Tone::Alarm));
        assert_eq!(lag(185_000, &[], false), Cell::with_tone("15s", Tone::Warning));
        let lags = [Lag::InSync, Lag::NoneReported, Lag::Since { at_ms: 4, more: true }];
        assert_eq!(lags.map(|lag| to_json_ms(lag, 9)), [Some(0), None, Some(5)]);
    }
}
