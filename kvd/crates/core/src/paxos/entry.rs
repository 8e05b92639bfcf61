//! A request and its result, in the form in which a register records them.

use crate::id::RequestId;
use bytes::{Buf, BufMut};

/// The result of a request, as recorded in the request history.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RecordedResult {
    Written,
    Added { sum: i64 },
    NothingToDelete,
    ConditionFailed,
    NotANumber,
}

impl RecordedResult {
    pub(super) fn is_write(self) -> bool {
        matches!(self, Self::Written | Self::Added { .. })
    }
}

/// A request and its result, as recorded in the request history.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Entry {
    pub(super) request: RequestId,
    /// A hash of the request's content. It distinguishes different requests that a client sent with
    /// the same ID.
    pub(super) fingerprint: u32,
    pub(super) verdict: RecordedResult,
}

impl Entry {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.put_u128(self.request.0);
        out.put_u32(self.fingerprint);
        match self.verdict {
            RecordedResult::Written => out.put_u8(0),
            RecordedResult::Added { sum } => {
                out.put_u8(1);
                out.put_i64(sum);
            }
            RecordedResult::NothingToDelete => out.put_u8(2),
            RecordedResult::ConditionFailed => out.put_u8(3),
            RecordedResult::NotANumber => out.put_u8(4),
        }
    }

    pub(super) fn parse(bytes: &mut &[u8]) -> Option<Self> {
        let request = RequestId(bytes.try_get_u128().ok()?);
        let fingerprint = bytes.try_get_u32().ok()?;
        let verdict = match bytes.try_get_u8().ok()? {
            0 => RecordedResult::Written,
            1 => RecordedResult::Added { sum: bytes.try_get_i64().ok()? },
            2 => RecordedResult::NothingToDelete,
            3 => RecordedResult::ConditionFailed,
            4 => RecordedResult::NotANumber,
            _ => return None,
        };
        Some(Self { request, fingerprint, verdict })
    }
}
