//! Where the values of a get come from. One replica sends its whole copy, and the others may say only what they
//! have: most copies are equal, and then each value is read from one disk and sent once.

use crate::id::Uid;
use crate::version::object::{Object, Outline};
use std::collections::BTreeSet;

/// What a replica said that left the values out.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Outlined {
    /// The replica.
    pub from: Uid,
    /// What it has.
    pub outline: Outline,
    /// As of a copy.
    pub votes: bool,
    /// How long it took, microseconds.
    pub took_us: u64,
}

/// The replicas of one get by what they were asked for.
#[derive(Debug, Default)]
pub struct Sources {
    /// Asked for all they have, and not heard yet.
    asked: BTreeSet<Uid>,
    /// Whose values have not come yet.
    waiting: Vec<Outlined>,
}

impl Sources {
    /// Whether a replica that is about to be asked is to send its values; `has_copies`: another has.
    pub fn ask(&mut self, on: Uid, has_copies: bool) -> bool {
        !has_copies && self.asked.is_empty() && self.asked.insert(on)
    }

    /// One sent its whole copy, or failed.
    pub fn heard(&mut self, from: Uid) {
        self.asked.remove(&from);
    }

    /// One left its values out.
    pub fn outlined(&mut self, by: Outlined) {
        self.waiting.push(by);
    }

    /// Copies that are whole with the values that have come.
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

    /// Who is to be asked anew, for values: those who left them out, once nobody else is to send any, or `is_late`.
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
        assert_eq!(sources.ask_again(true), [B], "A takes long");
        [A, B].into_iter().for_each(|it| sources.heard(it));
        assert!(sources.ask(C, false), "both failed");
    }
}
