//! The effect of each command on one key. Commands, transactions and scripts all apply operations
//! to a [`Slot`] in memory, whose final state is then written to the store.

use crate::backend::{Database, Entry, Write};
use crate::collection::CollectionCommand;
use crate::error::Error;
use crate::number::{add_floats, add_integer};
use crate::reply::Reply;
use crate::slot::{Deadline, Slot};
use bytes::Bytes;
use proto_base::value_type::ValueType;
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
    /// `GET` for one key of an `MGET`, which treats a collection as missing.
    GetIfString,
    GetRange {
        start: i64,
        end: i64,
    },
    SetRange {
        offset: usize,
        value: Bytes,
    },
    Collection(CollectionCommand),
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

/// The conditions `NX`, `XX`, `GT` and `LT` of `EXPIRE`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ExpireFlags {
    pub(crate) if_persistent: bool,
    pub(crate) if_expiring: bool,
    pub(crate) if_later: bool,
    pub(crate) if_earlier: bool,
}

impl Operation {
    pub(crate) fn is_read_only(&self) -> bool {
        match self {
            Self::Collection(command) => command.is_read_only,
            Self::Get | Self::GetIfString | Self::GetRange { .. } | Self::Length => true,
            _ => matches!(self, Self::Exists | Self::Type | Self::Ttl { .. }),
        }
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

    /// Applies the operation and returns its reply. After an error, the slot is unchanged.
    pub(crate) fn apply(&self, slot: &mut Slot) -> Result<Reply, Error> {
        let exists = slot.exists();
        Ok(match self {
            Self::Get => slot.string()?.into(),
            Self::GetIfString => slot.string().unwrap_or(None).into(),
            Self::GetRange { start, end } => {
                Reply::Bulk(substring(slot.string()?.unwrap_or_default(), *start, *end))
            }
            Self::SetRange { offset, value } if !value.is_empty() => {
                Reply::count(slot.write_at(*offset, value)?)
            }
            Self::Length | Self::SetRange { .. } => {
                Reply::count(slot.string()?.map_or(0, |it| it.len()))
            }
            Self::Collection(command) => command.apply(slot)?,
            Self::Exists => exists.into(),
            Self::Type => Reply::status(slot.value_type().map_or("none", ValueType::name)),
            Self::Ttl { unit_ms, is_absolute } => Reply::Integer(match slot.expires_at_ms() {
                _ if !exists => -2,
                None => -1,
                Some(at_ms) => {
                    let ms = if *is_absolute { at_ms } else { at_ms.saturating_sub(slot.now_ms()) };
                    ((ms + unit_ms / 2) / unit_ms) as i64
                }
            }),
            Self::Set(set) => set.apply(slot)?,
            Self::Delete => {
                slot.delete();
                exists.into()
            }
            Self::GetAndDelete => {
                let value = slot.string()?;
                slot.delete();
                value.into()
            }
            Self::GetAndExpire(deadline) => {
                let value = slot.string()?;
                slot.set_expiry(*deadline);
                value.into()
            }
            Self::Expire(deadline, flags) => {
                let at_ms = deadline.at_ms(slot.now_ms());
                let is_allowed = exists && flags.allow(slot.expires_at_ms(), at_ms);
                if is_allowed || *flags == ExpireFlags::default() {
                    slot.set_expiry(Some(*deadline));
                }
                is_allowed.into()
            }
            Self::Persist => {
                let was_expiring = slot.expires_at_ms().is_some();
                slot.set_expiry(None);
                was_expiring.into()
            }
            Self::Append(suffix) => {
                let length = slot.string()?.map_or(0, |it| it.len());
                Reply::count(slot.write_at(length, suffix)?)
            }
            Self::Increment(by) => {
                let sum = add_integer(slot.string()?.as_deref(), *by)?;
                slot.update(sum.to_string().into());
                Reply::Integer(sum)
            }
            Self::IncrementFloat(by) => {
                let sum = Bytes::from(add_floats(slot.string()?.as_deref().unwrap_or(b"0"), by)?);
                slot.update(sum.clone());
                Reply::Bulk(sum)
            }
        })
    }
}

/// Returns the bytes between two inclusive offsets. A negative offset counts from the end.
fn substring(value: Bytes, start: i64, end: i64) -> Bytes {
    let length = value.len() as i64;
    let resolve = |offset: i64| if offset < 0 { (length + offset).max(0) } else { offset };
    let (first, last) = (resolve(start), resolve(end).min(length - 1));
    match first > last || (end < start && start < 0) {
        true => Bytes::new(),
        false => value.slice(first as usize..=last as usize),
    }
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
        let compares = matches!(self.condition, SetCondition::Equal(_) | SetCondition::NotEqual(_));
        let previous =
            if compares || self.reply == SetReply::PreviousValue { slot.string()? } else { None };
        let is_applied = match &self.condition {
            SetCondition::Always => true,
            SetCondition::Absent => !slot.exists(),
            SetCondition::Present => slot.exists(),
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

#[cfg(test)]
mod tests {
    use super::*;

    /// Applies `operation` at time 1000 to a key that expires at 5000, and advances to `now_ms`.
    fn apply_and_advance(operation: &Operation, now_ms: u64) -> Slot {
        let database = Database { value_bytes_max: 10, ..Database::default() };
        let value = Some(Bytes::from_static(b"1"));
        let entry = Entry { value, expires_at_ms: Some(5000), ..Entry::default() };
        let mut slot = Slot::new(&entry, &database, 1000);
        operation.apply(&mut slot).unwrap();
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
