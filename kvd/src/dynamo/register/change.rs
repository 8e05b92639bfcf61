//! What clients may ask of a register, and what comes of it.

use super::{Ballot, Register};
use crate::dynamo::node::RequestId;
use crate::dynamo::object::{self, Record};
use crate::dynamo::value::Value;
use crate::dynamo::version::{Clock, Dot};
use bytes::Bytes;

/// One request. Asked twice, it is carried out once.
#[derive(Clone, Debug)]
pub struct Change {
    /// Its name.
    pub request: RequestId,
    /// It may have been carried out before.
    pub is_retry: bool,
    /// Only then.
    pub condition: Condition,
    /// What is to be there.
    pub what: What,
}

/// When a change is made.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Condition {
    /// Always.
    None,
    /// There is no value.
    Absent,
    /// What is there is what this context names.
    Unchanged(Clock),
}

/// What is to be there.
#[derive(Clone, Debug)]
pub enum What {
    /// What there is.
    Same,
    /// This, which may be nothing.
    This(Record),
    /// This much more than there is.
    More(i64),
}

/// What came of it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Done {
    /// It was looked at.
    Read,
    /// It was changed, by the write of this name. If it was tried before and others have written since, it has a
    /// name that nothing else has, and that is below all others: who goes on from it has not seen what there is.
    Written(Dot),
    /// It is not as the condition says.
    Otherwise,
    /// There is no number to add to, or none that is so large.
    NoNumber,
    /// It was tried before, and so much was written since that nobody knows whether it was carried out.
    Forgotten,
}

impl Done {
    /// Whether another try of the same write may still be made once the key has changed: a request that wrote
    /// nothing is not remembered. `Forgotten` tells the client as much by itself.
    pub fn leaves_other_tries_open(&self) -> bool {
        matches!(self, Self::Read | Self::Otherwise | Self::NoNumber)
    }
}

/// A value that is there for so long says so where others say until when, as if it were in a far future: no clock
/// takes it for over, and what ends is found in one place.
const FOR_SO_LONG: u64 = 1 << 62;

/// How long a value of a register is to be there, milliseconds.
pub fn ttl_of(record: &Record) -> Option<u64> {
    record.ends_ms.and_then(|ends_ms| ends_ms.checked_sub(FOR_SO_LONG))
}

/// What a record says that is to be there for so long.
pub fn end_after(ttl_ms: u64) -> u64 {
    FOR_SO_LONG + ttl_ms
}

impl Change {
    /// Nothing but a look.
    pub fn read() -> Self {
        Self {
            request: RequestId(0),
            is_retry: false,
            condition: Condition::None,
            what: What::Same,
        }
    }

    /// Whether it changes nothing, whatever there is.
    pub fn is_read(&self) -> bool {
        matches!(self.what, What::Same)
    }

    /// What it brings, bytes.
    pub fn bytes(&self) -> usize {
        match &self.what {
            What::This(Record { value: Some(value), .. }) => value.stored().len(),
            _ => 0,
        }
    }

    /// What there is to be decided of what there is, under this ballot, and what that makes of the request.
    /// `checksum`: of the number that is put there.
    pub fn apply(
        &self,
        there: &Register,
        ballot: Ballot,
        checksum: impl Fn(&[u8]) -> u32,
    ) -> (Register, Done) {
        self.apply_after(None, there, ballot, checksum)
    }

    /// The same for a proposer that has tried before, to follow the request it was `sent_after`: a register that still
    /// knows that one cannot have forgotten this. Else on a key that many have written every round that met another
    /// would end as unknown.
    pub fn apply_after(
        &self,
        sent_after: Option<RequestId>,
        there: &Register,
        ballot: Ballot,
        checksum: impl Fn(&[u8]) -> u32,
    ) -> (Register, Done) {
        let same = |done| (there.proposed(ballot), done);
        let write = |record: Record| {
            let next = there.written(record, ballot);
            let name = next.name().expect("it was just written");
            (next, Done::Written(name))
        };
        if let What::Same = self.what {
            return same(Done::Read);
        }
        if there.knows(self.request) {
            return same(Done::Written(there.name_of(self.request)));
        }
        let would_know = sent_after.is_some_and(|before| there.knows_all_after(before));
        if self.is_retry && there.has_forgotten() && !would_know {
            return same(Done::Forgotten);
        }
        if !self.condition.holds(there) {
            return same(Done::Otherwise);
        }
        match &self.what {
            What::Same => same(Done::Read),
            What::This(record) if record.value.is_none() && there.value().is_none() => {
                same(Done::Read)
            }
            What::This(record) => write(record.clone()),
            What::More(by) => match number(there).and_then(|number| number.checked_add(*by)) {
                Some(sum) => {
                    let (text, ends_ms) =
                        (Bytes::from(sum.to_string()), there.value().and_then(|it| it.ends_ms));
                    let (request, checksum) = (self.request, checksum(&text));
                    let value = Some(Value::Plain(text));
                    write(Record { value, request, checksum, rank: None, ends_ms })
                }
                None => same(Done::NoNumber),
            },
        }
    }
}

impl Condition {
    fn holds(&self, there: &Register) -> bool {
        match self {
            Self::None => true,
            Self::Absent => there.value().is_none(),
            Self::Unchanged(seen) => match there.name() {
                Some(name) => seen.covers(name),
                None => seen.is_empty(),
            },
        }
    }
}

/// The number that a register holds: 0 if it holds nothing.
pub fn number(there: &Register) -> Option<i64> {
    let held = there.value().filter(|record| record.value.is_some());
    held.map_or(Some(0), object::number)
}
