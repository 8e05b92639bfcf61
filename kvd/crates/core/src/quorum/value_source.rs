//! Chooses which replica sends the values of a get. One replica sends its full copy, and the others
//! may send only an outline without values. Because most copies are identical, each value is
//! usually read from one disk and sent once.

use crate::id::Uid;
use crate::version::object::{Object, Outline};
use std::collections::BTreeSet;

/// A replica's response that omits the values.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Outlined {
    /// The replica that responded.
    pub from: Uid,
    /// The replica's copy without its values.
    pub outline: Outline,
    /// Whether the copy counts toward the read quorum.
    pub votes: bool,
    /// The response latency, in microseconds.
    pub took_us: u64,
}

/// Tracks which replicas of a get were asked for values and which sent only outlines.
#[derive(Debug, Default)]
pub struct Sources {
    /// The replicas that were asked for their full copy and have not responded.
    asked: BTreeSet<Uid>,
    /// The outlines whose values have not arrived yet.
    waiting: Vec<Outlined>,
}

impl Sources {
    /// Registers a request to a replica and returns whether it should send its values. `has_copies`
    /// is whether another replica has already sent a copy.
    pub fn ask(&mut self, on: Uid, has_copies: bool) -> bool {
        !has_copies && self.asked.is_empty() && self.asked.insert(on)
    }

    /// Records that a replica sent its full copy or failed.
    pub fn heard(&mut self, from: Uid) {
        self.asked.remove(&from);
    }

    /// Records a response that omits the values.
    pub fn outlined(&mut self, by: Outlined) {
        self.waiting.push(by);
    }

    /// Removes and returns the outlines that can be completed with the values in `merged`, together
    /// with the completed objects.
    pub fn filled(&mut self, joined: &Object) -> Vec<(Outlined, Object)> {
        let mut filled = Vec::new();
        for it in std::mem::take(&mut self.waiting) {
            match it.outline.with_values_of(joined) {
                Some(object) => filled.push((it, object)),
                None => self.waiting.push(it),
            }
        }
        filled
    }

    /// Returns the replicas to query again for values: those that sent outlines, once no other
    /// request for values is outstanding or if `is_late` is set.
    pub fn ask_again(&mut self, is_late: bool) -> Vec<Uid> {
        if !is_late && !self.asked.is_empty() {
            return Vec::new();
        }
        let again: Vec<Uid> = self.waiting.drain(..).map(|it| it.from).collect();
        self.asked.extend(&again);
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

    fn object(write: u64) -> Object {
        let dot = Dot { actor: Actor(write), counter: Counter(1) };
        let (value, request) = (Some(Value::Plain("v".into())), RequestId(write.into()));
        let record = Record { value, request, checksum: 0, rank: None, ends_ms: None };
        Object::from_parts(Clock::of_dots([dot]), [(dot, record)])
    }

    fn outlined(from: Uid, write: u64) -> Outlined {
        Outlined { from, outline: Outline::of(&object(write)), votes: true, took_us: 0 }
    }

    #[test]
    fn equal_copies_are_sent_once() {
        let mut sources = Sources::default();
        assert!(sources.ask(A, false) && !sources.ask(B, false));
        sources.outlined(outlined(B, 1));
        assert!(
            sources.filled(&Object::default()).is_empty() && sources.ask_again(false).is_empty()
        );
        sources.heard(A);
        assert_eq!(sources.filled(&object(1)), [(outlined(B, 1), object(1))]);
        assert!(sources.ask_again(false).is_empty() && !sources.ask(C, true));
    }

    #[test]
    fn who_has_other_values_is_asked_for_them_and_everybody_if_none_come() {
        let mut sources = Sources::default();
        assert!(sources.ask(A, false));
        [outlined(B, 1), outlined(C, 2)].into_iter().for_each(|it| sources.outlined(it));
        sources.heard(A);
        assert_eq!(sources.filled(&object(1)).len(), 1);
        assert_eq!(sources.ask_again(false), [C]);
        let mut sources = Sources::default();
        assert!(sources.ask(A, false));
        sources.outlined(outlined(B, 1));
        assert_eq!(sources.ask_again(true), [B], "A is slow, so B should be asked for values");
        [A, B].into_iter().for_each(|it| sources.heard(it));
        assert!(sources.ask(C, false), "A and B failed, so C should be asked for values");
    }
}
