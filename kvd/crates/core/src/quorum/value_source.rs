//! Chooses which replica sends the values for a get. One replica sends its full copy, and the
//! others may send only an outline (the object without its values). Most copies are identical, so
//! each value is usually read from disk and transferred only once.

use crate::id::Uid;
use crate::version::object::{Object, Outline};
use std::collections::BTreeSet;

/// A replica's response that omits the values.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OutlineResponse {
    /// The replica that responded.
    pub from: Uid,
    /// The replica's object metadata, without the values.
    pub outline: Outline,
    /// Whether the response counts toward the read quorum.
    pub is_eligible: bool,
    /// The response latency, in microseconds.
    pub latency_us: u64,
}

/// Tracks which replicas a get has asked for values and which replicas have returned only object
/// metadata (outlines).
#[derive(Debug, Default)]
pub struct ValueSources {
    /// The replicas with an outstanding request for the full object.
    requested: BTreeSet<Uid>,
    /// The metadata-only responses whose values have not yet been received from any replica.
    waiting: Vec<OutlineResponse>,
}

impl ValueSources {
    /// Returns whether the request to replica `on` should ask for values. If so, records the
    /// request as outstanding. `has_copies` indicates whether another replica has already returned
    /// the object.
    pub fn should_request_values(&mut self, on: Uid, has_copies: bool) -> bool {
        !has_copies && self.requested.is_empty() && self.requested.insert(on)
    }

    /// Marks the request for values to replica `from` as finished, whether it succeeded or failed.
    pub fn record_response(&mut self, from: Uid) {
        self.requested.remove(&from);
    }

    /// Records a response that omits the values.
    pub fn add_outline(&mut self, response: OutlineResponse) {
        self.waiting.push(response);
    }

    /// Removes the pending metadata-only responses whose values are all present in `merged`.
    /// Returns each removed response with its reconstructed full object.
    pub fn take_completed(&mut self, merged: &Object) -> Vec<(OutlineResponse, Object)> {
        let mut filled = Vec::new();
        for it in std::mem::take(&mut self.waiting) {
            match it.outline.with_values_of(merged) {
                Some(object) => filled.push((it, object)),
                None => self.waiting.push(it),
            }
        }
        filled
    }

    /// Returns the replicas that sent only object metadata and must now be queried for values.
    /// While another request for values is outstanding, returns an empty list, unless `is_late`
    /// indicates that the outstanding request is overdue.
    pub fn take_retries(&mut self, is_late: bool) -> Vec<Uid> {
        if !is_late && !self.requested.is_empty() {
            return Vec::new();
        }
        let again: Vec<Uid> = self.waiting.drain(..).map(|it| it.from).collect();
        self.requested.extend(&again);
        again
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::RequestId;
    use crate::value::Value;
    use crate::version::hlc::Counter;
    use crate::version::object::Record;
    use crate::version::vector::{Actor, Clock, Dot};

    const A: Uid = Uid(1);
    const B: Uid = Uid(2);
    const C: Uid = Uid(3);

    fn make_object(write: u64) -> Object {
        let dot = Dot { actor: Actor(write), counter: Counter(1) };
        let (value, request) = (Some(Value::Plain("v".into())), RequestId(write.into()));
        let record = Record {
            value,
            request,
            checksum: 0,
            rank: None,
            expires_at_ms: None,
            attempt_tag: None,
            value_type: Default::default(),
        };
        Object::from_parts(Clock::from_dots([dot]), [(dot, record)])
    }

    fn make_outline_response(from: Uid, write: u64) -> OutlineResponse {
        OutlineResponse {
            from,
            outline: Outline::from_object(&make_object(write)),
            is_eligible: true,
            latency_us: 0,
        }
    }

    #[test]
    fn identical_copies_are_transferred_once() {
        let mut sources = ValueSources::default();
        assert!(
            sources.should_request_values(A, false) && !sources.should_request_values(B, false)
        );
        sources.add_outline(make_outline_response(B, 1));
        assert!(
            sources.take_completed(&Object::default()).is_empty()
                && sources.take_retries(false).is_empty()
        );
        sources.record_response(A);
        assert_eq!(
            sources.take_completed(&make_object(1)),
            [(make_outline_response(B, 1), make_object(1))]
        );
        assert!(sources.take_retries(false).is_empty() && !sources.should_request_values(C, true));
    }

    #[test]
    fn values_are_requested_again_if_copies_differ_or_source_is_slow() {
        let mut sources = ValueSources::default();
        assert!(sources.should_request_values(A, false));
        [make_outline_response(B, 1), make_outline_response(C, 2)]
            .into_iter()
            .for_each(|it| sources.add_outline(it));
        sources.record_response(A);
        assert_eq!(sources.take_completed(&make_object(1)).len(), 1);
        assert_eq!(sources.take_retries(false), [C]);
        let mut sources = ValueSources::default();
        assert!(sources.should_request_values(A, false));
        sources.add_outline(make_outline_response(B, 1));
        assert_eq!(sources.take_retries(true), [B], "A is slow, so B should be asked for values");
        [A, B].into_iter().for_each(|it| sources.record_response(it));
        assert!(
            sources.should_request_values(C, false),
            "A and B failed, so C should be asked for values"
        );
    }
}
