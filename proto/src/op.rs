//! Helpers that derive the completion state, progress and stall count of a cluster operation.

use crate::legacy;
use crate::v1::{Op, OpState, OpSummary};

/// The value of `Stuck.step` while a change waits for a majority of the nodes.
pub const STEP_DECIDE: &str = "decide";

/// Returns whether the operation is done or cancelled.
pub fn is_over(op: &Op) -> bool {
    matches!(op.state(), OpState::Done | OpState::Cancelled)
}

/// Returns whether the operation ended without adding all of its nodes.
pub fn has_failed(op: &Op) -> bool {
    is_over(op) && !op.failure.is_empty()
}

/// Returns the operation's progress, from 0 to 1. Only a completed operation reaches 1.
pub fn progress(op: &Op) -> f64 {
    if op.state() == OpState::Done {
        return 1.0;
    }
    let estimate = || {
        let (done, total) = legacy::count_work(op);
        compute_fraction_done(done, total)
    };
    normalize_reported_progress(op.progress_ratio).or_else(estimate).unwrap_or(0.0)
}

/// Returns the progress of an operation from its summary in the cluster view, or `None` if it is
/// unknown.
pub fn summary_progress(op: &OpSummary) -> Option<f64> {
    normalize_reported_progress(op.progress_ratio)
        .or_else(|| compute_fraction_done(op.copies_done as f64, op.copies_total))
}

/// Counts the stalled steps of an operation, including stalled partition transfers.
pub fn stuck_count(op: &Op) -> u64 {
    op.stuck.iter().map(|stuck| 1 + u64::from(stuck.more)).fold(0, u64::saturating_add)
}

fn normalize_reported_progress(ratio: Option<f64>) -> Option<f64> {
    ratio.filter(|ratio| ratio.is_finite()).map(clamp_below_completion)
}

fn compute_fraction_done(done: f64, total: u64) -> Option<f64> {
    (total > 0).then(|| clamp_below_completion(done / total as f64))
}

fn clamp_below_completion(ratio: f64) -> f64 {
    ratio.clamp(0.0, 0.99)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_completed_operation_reaches_full_progress() {
        let mut op = Op { copies_total: 4, copies_done: 4, ..Default::default() };
        assert_eq!(progress(&op), 0.99);
        op.progress_ratio = Some(1.0);
        assert_eq!(progress(&op), 0.99);
        op.state = OpState::Done.into();
        assert_eq!(progress(&op), 1.0);
        assert_eq!(progress(&Op::default()), 0.0);
        let quorum = Op { transitions_total: 4, transitions_closed: 1, ..Default::default() };
        assert_eq!(progress(&quorum), 0.25);
    }

    #[test]
    fn summary_progress_prefers_reported_ratio_over_estimate() {
        let summary = |copies_done, copies_total, progress_ratio| {
            let op = OpSummary { copies_done, copies_total, progress_ratio, ..Default::default() };
            summary_progress(&op)
        };
        assert_eq!(summary(0, 0, None), None);
        assert_eq!(summary(1, 2, None), Some(0.5));
        assert_eq!(summary(2, 2, None), Some(0.99));
        assert_eq!(summary(1, 2, Some(0.25)), Some(0.25));
        assert_eq!(summary(1, 2, Some(f64::NAN)), Some(0.5));
    }
}
