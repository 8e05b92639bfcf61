//! The effect of each command on one key. Commands, transactions and scripts all apply operations
//! to a [`Slot`] in memory, whose final state is then written to the store.

use crate::backend::{Database, Entry, Write};
use crate::error::Error;
use crate::number::{add_floats, parse_integer};
use crate::reply::Reply;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The part of a command that applies to one key.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Operation {
    Get,
    Length,
    Exists,
    Type,
    /// Returns the remaining TTL or the expiry time, in multiples of `unit_ms`.
    Ttl {
        unit_ms: u64,
        is_absolute: bool,
    },
    Set(Set),
    Delete,
    GetAndDelete,
    /// Returns the value and sets its expiry time, or removes the expiry time.
    GetAndExpire(Option<Deadline>),
    Expire(Deadline, ExpireFlags),
    Persist,
    Append(Bytes),
    Increment(i64),
    IncrementFloat(Bytes),
}

/// `SET` or one of its variants.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Set {
    pub(crate) value: Bytes,
    pub(crate) expiry: SetExpiry,
    pub(crate) condition: SetCondition,
    pub(crate) reply: SetReply,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum SetExpiry {
    /// The keyspace's default TTL applies, if it has one.
    Default,
    Keep,
    Until(Deadline),
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum SetCondition {
    Always,
    Absent,
    Present,
    Equal(Bytes),
    NotEqual(Bytes),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum SetReply {
    /// `OK`, or null if the condition failed.
    Status,
    /// 1, or 0 if the condition failed.
    Flag,
    PreviousValue,
}

/// An expiry time, as the client specified it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Deadline {
    AfterMs(i64),
    AtMs(i64),
}

/// The conditions `NX`, `XX`, `GT` and `LT` of `EXPIRE`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ExpireFlags {
    pub(crate) if_persistent: bool,
    pub(crate) if_expiring: bool,
    pub(crate) if_later: bool,
    pub(crate) if_earlier: bool,
}

/// The state of a key while operations are applied to it, all at the same instant.
#[derive(Clone, Debug)]
pub(crate) struct Slot {
    value: Option<Bytes>,
    expires_at_ms: Option<u64>,
    /// Whether an operation set the expiry time as a duration, which starts at the write.
    is_expiry_relative: bool,
    /// Whether the stored value has an expiry time that no operation has replaced.
    keeps_ttl: bool,
    now_ms: u64,
    default_ttl_ms: u64,
    value_bytes_max: usize,
    change: Change,
}

/// The part of a [`Slot`] that must be written to the store.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Change {
    None,
    Expiry,
    Value,
}

impl Operation {
    pub(crate) fn is_read_only(&self) -> bool {
        matches!(self, Self::Get | Self::Length | Self::Exists | Self::Type | Self::Ttl { .. })
    }

    /// Returns whether the operation changes at most the expiry time. A deadline that is not after
    /// `now_ms` deletes the value.
    pub(crate) fn keeps_value(&self, now_ms: u64) -> bool {
        match self {
            Self::GetAndExpire(Some(deadline)) | Self::Expire(deadline, _) => {
                deadline.at_ms(now_ms) > now_ms
            }
            Self::GetAndExpire(None) | Self::Persist => true,
            _ => self.is_read_only(),
        }
    }

    /// Returns whether the effect and the reply are independent of the key's state.
    pub(crate) fn is_blind(&self) -> bool {
        matches!(self, Self::Set(set) if set.condition == SetCondition::Always && !set.reads_key())
    }

    /// Returns whether the operation needs the bytes of the value. A linearizable keyspace changes
    /// an expiry time by writing the value again.
    pub(crate) fn needs_value(&self, database: &Database) -> bool {
        match self {
            Self::Exists | Self::Type | Self::Ttl { .. } | Self::Delete => false,
            Self::Expire(..) | Self::Persist => database.is_linearizable,
            _ => true,
        }
    }

    /// Applies the operation and returns its reply. After an error reply, the slot is unchanged.
    pub(crate) fn apply(&self, slot: &mut Slot) -> Reply {
        self.try_apply(slot).unwrap_or_else(Reply::from)
    }

    fn try_apply(&self, slot: &mut Slot) -> Result<Reply, Error> {
        let exists = slot.exists();
        Ok(match self {
            Self::Get => slot.value.clone().into(),
            Self::Length => Reply::Integer(slot.value.as_ref().map_or(0, Bytes::len) as i64),
            Self::Exists => exists.into(),
            Self::Type => Reply::status(if exists { "string" } else { "none" }),
            Self::Ttl { unit_ms, is_absolute } => Reply::Integer(match slot.expires_at_ms {
                _ if !exists => -2,
                None => -1,
                Some(at_ms) => {
                    let ms = if *is_absolute { at_ms } else { at_ms.saturating_sub(slot.now_ms) };
                    ((ms + unit_ms / 2) / unit_ms) as i64
                }
            }),
            Self::Set(set) => set.apply(slot)?,
            Self::Delete => {
                slot.delete();
                exists.into()
            }
            Self::GetAndDelete => slot.delete().into(),
            Self::GetAndExpire(deadline) => {
                let value = slot.value.clone();
                slot.set_expiry(*deadline);
                value.into()
            }
            Self::Expire(deadline, flags) => {
                let at_ms = deadline.at_ms(slot.now_ms);
                let is_allowed = exists && flags.allow(slot.expires_at_ms, at_ms);
                if is_allowed || *flags == ExpireFlags::default() {
                    slot.set_expiry(Some(*deadline));
                }
                is_allowed.into()
            }
            Self::Persist => {
                let was_expiring = slot.expires_at_ms.is_some();
                slot.set_expiry(None);
                was_expiring.into()
            }
            Self::Append(suffix) => {
                let length = slot.value.as_ref().map_or(0, Bytes::len) + suffix.len();
                slot.check_size(length)?;
                // The conversion reuses the buffer, so that repeated appends take linear time.
                let mut value =
                    slot.value.as_mut().map(std::mem::take).map_or(Vec::new(), Vec::from);
                value.extend_from_slice(suffix);
                slot.update(value.into());
                Reply::Integer(length as i64)
            }
            Self::Increment(by) => {
                let sum = add_integer(slot.value.as_deref(), *by)?;
                slot.update(sum.to_string().into());
                Reply::Integer(sum)
            }
            Self::IncrementFloat(by) => {
                let sum = Bytes::from(add_floats(slot.value.as_deref().unwrap_or(b"0"), by)?);
                slot.update(sum.clone());
                Reply::Bulk(sum)
            }
        })
    }
}

/// Returns the result of incrementing a value. A missing value counts as 0.
pub(crate) fn add_integer(value: Option<&[u8]>, by: i64) -> Result<i64, Error> {
    let number = value.map_or(Some(0), parse_integer).ok_or_else(Error::not_an_integer)?;
    number.checked_add(by).ok_or_else(|| Error::invalid("increment or decrement would overflow"))
}

impl Set {
    pub(crate) fn plain(value: Bytes) -> Self {
        let (expiry, condition) = (SetExpiry::Default, SetCondition::Always);
        Self { value, expiry, condition, reply: SetReply::Status }
    }

    /// Returns whether the command needs to know more about the key than whether it exists.
    pub(crate) fn reads_key(&self) -> bool {
        self.expiry == SetExpiry::Keep
            || self.reply == SetReply::PreviousValue
            || matches!(self.condition, SetCondition::Equal(_) | SetCondition::NotEqual(_))
    }

    /// Returns the write to send if the command does not [read the key](Self::reads_key).
    pub(crate) fn to_write(&self, key: &Bytes, database: &Database, now_ms: u64) -> Write {
        let mut slot = Slot::new(&Entry::default(), database, now_ms);
        self.store(&mut slot);
        slot.to_write(key)
    }

    /// Returns the reply of a command that does not return the previous value.
    pub(crate) fn outcome_reply(&self, is_applied: bool) -> Reply {
        match self.reply {
            SetReply::Flag => is_applied.into(),
            _ if is_applied => Reply::OK,
            _ => Reply::Null,
        }
    }

    fn apply(&self, slot: &mut Slot) -> Result<Reply, Error> {
        slot.check_size(self.value.len())?;
        let previous = slot.value.clone();
        let is_applied = match &self.condition {
            SetCondition::Always => true,
            SetCondition::Absent => previous.is_none(),
            SetCondition::Present => previous.is_some(),
            SetCondition::Equal(expected) => previous.as_ref() == Some(expected),
            SetCondition::NotEqual(unwanted) => previous.as_ref() != Some(unwanted),
        };
        if is_applied {
            self.store(slot);
        }
        Ok(match self.reply {
            SetReply::PreviousValue => previous.into(),
            _ => self.outcome_reply(is_applied),
        })
    }

    fn store(&self, slot: &mut Slot) {
        if self.expiry != SetExpiry::Keep {
            slot.delete();
        }
        slot.update(self.value.clone());
        if let SetExpiry::Until(deadline) = self.expiry {
            slot.set_expiry(Some(deadline));
        }
    }
}

impl Deadline {
    /// Returns the expiry time in Unix milliseconds.
    pub(crate) fn at_ms(self, now_ms: u64) -> u64 {
        match self {
            Self::AfterMs(ms) => now_ms.saturating_add_signed(ms),
            Self::AtMs(at_ms) => u64::try_from(at_ms).unwrap_or(0),
        }
    }
}

impl ExpireFlags {
    fn allow(self, current_ms: Option<u64>, new_ms: u64) -> bool {
        match current_ms {
            None => !self.if_expiring && !self.if_later,
            Some(current_ms) => {
                !self.if_persistent
                    && (!self.if_later || new_ms > current_ms)
                    && (!self.if_earlier || new_ms < current_ms)
            }
        }
    }
}

impl Slot {
    pub(crate) fn new(entry: &Entry, database: &Database, now_ms: u64) -> Self {
        Self {
            value: entry.value.clone(),
            expires_at_ms: entry.expires_at_ms,
            is_expiry_relative: false,
            keeps_ttl: entry.expires_at_ms.is_some(),
            now_ms,
            default_ttl_ms: database.default_ttl_ms,
            value_bytes_max: database.value_bytes_max,
            change: Change::None,
        }
    }

    pub(crate) fn exists(&self) -> bool {
        self.value.is_some()
    }

    pub(crate) fn now_ms(&self) -> u64 {
        self.now_ms
    }

    pub(crate) fn change(&self) -> Change {
        self.change
    }

    /// Prepares the slot to be written at `now_ms`. An inherited or absolute expiry time stays fixed,
    /// so that the time spent on the operations does not extend the TTL. A duration is not shortened.
    pub(crate) fn advance_to(&mut self, now_ms: u64) {
        if !self.is_expiry_relative {
            self.now_ms = now_ms;
        }
    }

    /// Returns the write that stores the slot's state.
    pub(crate) fn to_write(&self, key: &Bytes) -> Write {
        let ttl_ms = self.expires_at_ms.map_or(0, |at| at.saturating_sub(self.now_ms).max(1));
        Write { key: key.clone(), value: self.value.clone(), ttl_ms, keeps_ttl: self.keeps_ttl }
    }

    fn check_size(&self, bytes: usize) -> Result<(), Error> {
        match bytes <= self.value_bytes_max {
            true => Ok(()),
            false => Err(Error::invalid(format!(
                "the value is too large: {bytes} bytes exceed the keyspace's limit of {}",
                self.value_bytes_max
            ))),
        }
    }

    /// Replaces the value. An existing key keeps its expiry time, and a new one gets the default.
    fn update(&mut self, value: Bytes) {
        if self.value.replace(value).is_none() && self.default_ttl_ms > 0 {
            self.expires_at_ms = Some(self.now_ms + self.default_ttl_ms);
            self.is_expiry_relative = true;
        }
        self.change = Change::Value;
    }

    /// Deletes the value. This is a change even if the key appears to be missing, because another
    /// replica may have a value or a later expiry time.
    fn delete(&mut self) -> Option<Bytes> {
        (self.expires_at_ms, self.keeps_ttl, self.change) = (None, false, Change::Value);
        self.value.take()
    }

    fn set_expiry(&mut self, deadline: Option<Deadline>) {
        let at_ms = deadline.map(|it| it.at_ms(self.now_ms));
        self.keeps_ttl = false;
        self.is_expiry_relative = matches!(deadline, Some(Deadline::AfterMs(_)));
        if at_ms.is_some_and(|at_ms| at_ms <= self.now_ms) {
            self.delete();
        } else if self.exists() && (at_ms.is_some() || self.expires_at_ms.is_some()) {
            (self.expires_at_ms, self.change) = (at_ms, self.change.max(Change::Expiry));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Applies `operation` at time 1000 to a key that expires at 5000, and advances to `now_ms`.
    fn apply_and_advance(operation: &Operation, now_ms: u64) -> Slot {
        let database = Database { value_bytes_max: 10, ..Database::default() };
        let value = Some(Bytes::from_static(b"1"));
        let entry = Entry { value, expires_at_ms: Some(5000), ..Entry::default() };
        let mut slot = Slot::new(&entry, &database, 1000);
        operation.apply(&mut slot);
        slot.advance_to(now_ms);
        slot
    }

    #[test]
    fn execution_time_does_not_move_a_fixed_expiry_time() {
        let expire = |deadline| Operation::Expire(deadline, ExpireFlags::default());
        for (operation, ttl_ms) in [
            (Operation::Increment(1), 2000),
            (expire(Deadline::AtMs(9000)), 6000),
            (expire(Deadline::AfterMs(500)), 500),
            (Operation::Persist, 0),
        ] {
            let write = apply_and_advance(&operation, 3000).to_write(&Bytes::new());
            assert_eq!(write.ttl_ms, ttl_ms, "{operation:?}");
        }
    }

    #[test]
    fn only_an_update_of_the_value_keeps_the_ttl() {
        let keeps_ttl = |it| apply_and_advance(&it, 3000).to_write(&Bytes::new()).keeps_ttl;
        assert!(keeps_ttl(Operation::Increment(1)));
        assert!(!keeps_ttl(Operation::Persist));
        assert!(!keeps_ttl(Operation::Set(Set::plain(Bytes::new()))));
        assert!(!keeps_ttl(Operation::GetAndExpire(Some(Deadline::AfterMs(9)))));
    }
}
