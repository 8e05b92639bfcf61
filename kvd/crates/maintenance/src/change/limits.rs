//! Rejects plans that are too large, and explains how to split them.

use super::resolved::ResolvedChanges;
use kvd_core::placement::layout::NOTE_BYTES_MAX;
use kvd_net::errors::{self, Failure};
use prost::Message;
use proto::v1::Note;

/// Maximum number of changes in one plan.
const CHANGES_MAX: usize = 1024;

/// An upper bound on the encoded size of the IDs, requester, time and digest of an operation.
const NOTE_HEADER_BYTES: usize = 192;

/// Checks the number of requested changes.
pub(super) fn check_change_count(count: usize) -> Result<(), Failure> {
    if (1..=CHANGES_MAX).contains(&count) {
        return Ok(());
    }
    let reason = format!("a plan must have between 1 and {CHANGES_MAX} changes, got {count}");
    let mut failure = errors::invalid_argument("invalid plan", reason);
    if count > 0 {
        failure.advice = format_split_advice(CHANGES_MAX);
    }
    Err(failure)
}

/// Checks that the descriptions and undo steps fit in a layout. They are stored only when the plan
/// is applied, but the operator should learn of the limit before confirming the plan.
pub(super) fn check_note_size(intent: &ResolvedChanges) -> Result<(), Failure> {
    let note = Note { lines: intent.lines.clone(), undo: intent.undo.clone(), ..Note::default() };
    let (bytes, count) = (note.encoded_len() + NOTE_HEADER_BYTES, intent.changes.len());
    if bytes <= NOTE_BYTES_MAX {
        return Ok(());
    }
    let reason = format!(
        "the descriptions and undo steps of {count} changes take {bytes} bytes, but an operation \
         can store only {NOTE_BYTES_MAX}"
    );
    // Leave a margin, because names and addresses vary in length.
    let batch = count * NOTE_BYTES_MAX / bytes * 9 / 10;
    Err(errors::plan_rejected(reason, &format_split_advice(batch.max(1))))
}

fn format_split_advice(batch: usize) -> String {
    format!("split the changes into plans of at most {batch}, and apply them one after another")
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvd_core::placement::layout::Change;

    #[test]
    fn oversized_plan_is_rejected_with_a_size_that_fits() {
        let check = |count: usize| {
            let (changes, lines) = (vec![Change::Rebalance; count], vec!["x".repeat(98); count]);
            check_note_size(&ResolvedChanges { changes, lines, ..ResolvedChanges::default() })
        };
        assert_eq!(check(1000).unwrap_err().advice, format_split_advice(588));
        assert!(check(588).is_ok());
        assert_eq!(check_change_count(2000).unwrap_err().advice, format_split_advice(1024));
    }
}
