//! Commands for hashes, sets and sorted sets. Each command computes its reply and a set of edits,
//! which are applied together or not at all.

mod hash;
mod range;
mod sample;
mod set;
mod sorted_set;

use crate::argument::{is_word, to_integer};
use crate::error::Error;
use crate::glob::Glob;
use crate::number::parse_integer;
use crate::reply::Reply;
use crate::slot::Slot;
use bytes::Bytes;
use proto_base::collection::{Edits, Elements};
use proto_base::value_type::ValueType;
use serde::{Deserialize, Serialize};

/// The maximum product of the lengths of a pattern and of the names that it is matched against.
const COMPARISONS_MAX: usize = 64 * 1024 * 1024;

/// A command whose number of arguments has been checked.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct CollectionCommand {
    pub(crate) name: String,
    pub(crate) value_type: ValueType,
    pub(crate) is_read_only: bool,
    /// The arguments after the key.
    pub(crate) arguments: Vec<Bytes>,
}

/// A collection and the pending edits of one command.
struct Draft<'a> {
    /// A type error is deferred, because Redis reports most argument errors first.
    stored: Result<&'a Elements, &'a Error>,
    edits: Edits,
}

impl CollectionCommand {
    pub(crate) fn apply(&self, slot: &mut Slot) -> Result<Reply, Error> {
        let collection = match self.name.as_str() {
            "hexists" | "hget" | "hmget" | "hstrlen" | "sismember" | "smismember" | "zmscore"
            | "zscore" => slot.select_elements(self.value_type, &self.arguments),
            _ => slot.collection(self.value_type),
        };
        let mut draft =
            Draft { stored: collection.as_ref().map(|it| it.elements()), edits: Edits::new() };
        let (name, arguments) = (self.name.as_str(), &self.arguments[..]);
        let reply = match name {
            "hlen" | "scard" | "zcard" => Reply::count(draft.elements()?.len()),
            "hdel" | "srem" | "zrem" => draft.remove_all(arguments)?,
            "hexists" | "sismember" => draft.get(&arguments[0])?.is_some().into(),
            "hscan" | "sscan" | "zscan" => self.scan(&draft)?,
            "hrandfield" | "srandmember" | "zrandmember" => {
                sample::run(self.value_type, arguments, &draft)?
            }
            _ if self.value_type == ValueType::Hash => hash::run(name, arguments, &mut draft)?,
            _ if self.value_type == ValueType::Set => set::run(name, arguments, &mut draft)?,
            _ => sorted_set::run(name, arguments, &mut draft)?,
        };
        // A command can request the same large element many times.
        crate::reply::check_reply_size(reply.size())?;
        let edits = draft.edits;
        drop(collection);
        if !edits.is_empty() {
            slot.edit(self.value_type, edits)?;
        }
        Ok(reply)
    }

    /// Returns all matching elements in one page, as Redis does for small collections.
    fn scan(&self, draft: &Draft<'_>) -> Result<Reply, Error> {
        str::from_utf8(&self.arguments[0])
            .ok()
            .and_then(|it| it.parse::<u64>().ok())
            .ok_or_else(|| Error::invalid("invalid cursor"))?;
        let (elements, mut pattern) = (draft.elements()?, &b"*"[..]);
        for option in self.arguments[1..].chunks(2).filter(|_| !elements.is_empty()) {
            match option {
                [name, value] if is_word(name, "match") => pattern = value,
                [name, value] if is_word(name, "count") && to_integer(value)? > 0 => {}
                _ => return Err(Error::syntax()),
            }
        }
        let (glob, mut items) = (Glob::parse(pattern)?, Vec::new());
        let pattern_bytes_max =
            COMPARISONS_MAX / elements.keys().map(Bytes::len).sum::<usize>().max(1);
        if pattern.len() > pattern_bytes_max {
            return Err(Error::unsupported(format!(
                "the pattern exceeds the limit of {pattern_bytes_max} bytes for a collection of this size"
            )));
        }
        for (name, value) in
            elements.iter().filter(|(name, _)| pattern == b"*" || glob.matches(name))
        {
            items.push(Reply::Bulk(name.clone()));
            items.extend((self.value_type != ValueType::Set).then(|| Reply::Bulk(value.clone())));
        }
        Ok(Reply::Array(vec![Reply::text("0"), Reply::Array(items)]))
    }
}

impl<'a> Draft<'a> {
    /// Returns the elements as they were before the command.
    fn elements(&self) -> Result<&'a Elements, Error> {
        self.stored.map_err(Error::clone)
    }

    /// Returns the value of an element, including the edits so far.
    fn get(&self, name: &[u8]) -> Result<Option<Bytes>, Error> {
        let stored = self.elements()?;
        Ok(self.edits.get(name).map_or_else(|| stored.get(name).cloned(), Option::clone))
    }

    /// Sets an element, and returns whether it is new.
    fn insert(&mut self, name: &Bytes, value: Bytes) -> Result<bool, Error> {
        let is_new = self.get(name)?.is_none();
        self.edits.insert(name.clone(), Some(value));
        Ok(is_new)
    }

    /// Removes elements, and replies with the number that existed.
    fn remove_all<'n>(
        &mut self,
        names: impl IntoIterator<Item = &'n Bytes>,
    ) -> Result<Reply, Error> {
        let stored = self.elements()?;
        self.edits.extend(
            names.into_iter().filter(|it| stored.contains_key(*it)).map(|it| (it.clone(), None)),
        );
        Ok(Reply::count(self.edits.len()))
    }

    /// Replies with one item for each of `names`.
    fn look_up_all(
        &self,
        names: &[Bytes],
        to_reply: impl Fn(Option<Bytes>) -> Reply,
    ) -> Result<Reply, Error> {
        let items = names.iter().map(|name| self.get(name).map(&to_reply));
        items.collect::<Result<_, _>>().map(Reply::Array)
    }
}

/// Parses the optional count of `SPOP`, `ZPOPMIN` or `ZPOPMAX`.
fn parse_pop_count(arguments: &[Bytes]) -> Result<Option<usize>, Error> {
    match arguments {
        [] => Ok(None),
        [count] => parse_integer(count)
            .and_then(|it| usize::try_from(it).ok())
            .map(Some)
            .ok_or_else(|| Error::invalid("value is out of range, must be positive")),
        _ => Err(Error::syntax()),
    }
}

fn to_bulks<'a>(items: impl IntoIterator<Item = &'a Bytes>) -> Vec<Reply> {
    items.into_iter().cloned().map(Reply::Bulk).collect()
}
