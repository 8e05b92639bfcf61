//! Hashes, sets and sorted sets. They are stored as JSON, so that any client can display them.
//!
//! A set is an array of members. A hash is an array of `[field, value]` pairs, and a sorted set is an
//! array of `[member, score]` pairs. Each item is a string, or `{"b64":"…"}` if it is not text.

use crate::value_type::ValueType;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::de::value::MapAccessDeserializer;
use serde::de::{Error as _, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// The maximum number of elements. Every command reads the whole collection.
pub const ELEMENTS_MAX: usize = 16_384;

/// The maximum encoded size of a collection, in bytes. Every write replicates the whole collection.
pub const COLLECTION_BYTES_MAX: usize = 1024 * 1024;

/// Maps each field or member to its value or score. The members of a set have empty values.
pub type Elements = BTreeMap<Bytes, Bytes>;

/// Changes to a collection. `None` removes an element.
pub type Edits = BTreeMap<Bytes, Option<Bytes>>;

/// A decoded collection that is within the size limits.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Collection {
    value_type: ValueType,
    elements: Elements,
    encoded_len: usize,
}

#[derive(Serialize)]
#[serde(untagged)]
enum Item<'a> {
    Text(Cow<'a, str>),
    Binary(Binary<'a>),
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Binary<'a> {
    #[serde(borrow)]
    b64: Cow<'a, str>,
}

impl Collection {
    /// Creates an empty collection.
    pub fn new(value_type: ValueType) -> Self {
        Self { value_type, elements: Elements::new(), encoded_len: 1 }
    }

    /// Returns the type of the collection.
    pub fn value_type(&self) -> ValueType {
        self.value_type
    }

    /// Returns the elements, ordered by field or member.
    pub fn elements(&self) -> &Elements {
        &self.elements
    }

    /// Returns the size of the stored form, in bytes.
    pub fn encoded_len(&self) -> usize {
        self.encoded_len
    }

    /// Applies all edits, or none if the collection would grow beyond `bytes_max` or a fixed limit.
    pub fn apply(&mut self, edits: Edits, bytes_max: usize) -> Result<(), String> {
        let (mut count, mut bytes) = (self.elements.len(), self.encoded_len);
        for (name, new) in &edits {
            let old = self.elements.get(name);
            let size = |value: Option<&Bytes>| value.map_or(0, |it| self.element_len(name, it));
            count = count + usize::from(new.is_some()) - usize::from(old.is_some());
            bytes = bytes + size(new.as_ref()) - size(old);
        }
        let (name, bytes_max) = (self.value_type.name(), bytes_max.min(COLLECTION_BYTES_MAX));
        if count > ELEMENTS_MAX {
            return Err(format!(
                "the {name} is too large: {count} elements exceed the limit of {ELEMENTS_MAX}"
            ));
        } else if bytes > bytes_max.max(self.encoded_len) {
            return Err(format!(
                "the {name} is too large: its stored size of {bytes} bytes exceeds the limit of {bytes_max}"
            ));
        }
        self.encoded_len = bytes;
        for (name, value) in edits {
            match value {
                Some(value) => self.elements.insert(name, value),
                None => self.elements.remove(&name),
            };
        }
        Ok(())
    }

    /// Returns the stored form of the collection.
    pub fn encode(&self) -> Bytes {
        let encoded = match self.value_type {
            ValueType::Set => {
                serde_json::to_vec(&Vec::from_iter(self.elements.keys().map(Item::new)))
            }
            _ => serde_json::to_vec(&Vec::from_iter(
                self.elements.iter().map(|(name, value)| [name, value].map(Item::new)),
            )),
        };
        encoded.expect("strings should be serializable").into()
    }

    /// Parses and validates the stored form. The order of the elements does not matter.
    pub fn decode(value_type: ValueType, bytes: &[u8]) -> Result<Self, String> {
        let collection = Self::decode_matching(value_type, bytes, usize::MAX, |_| true)?;
        if collection.elements.is_empty() {
            return Err("a collection cannot be empty".into());
        }
        Ok(collection)
    }

    /// Decodes only the elements in `names`, which is much faster than [`Self::decode`].
    pub fn select(value_type: ValueType, bytes: &[u8], names: &[Bytes]) -> Result<Self, String> {
        if let [wanted] = names {
            return Self::decode_matching(value_type, bytes, 1, |name| name == wanted);
        }
        let names = BTreeSet::from_iter(names.iter().map(|name| &name[..]));
        Self::decode_matching(value_type, bytes, names.len(), |name| names.contains(name))
    }

    /// Decodes the first `limit` wanted elements.
    fn decode_matching(
        value_type: ValueType,
        bytes: &[u8],
        limit: usize,
        is_wanted: impl Fn(&[u8]) -> bool,
    ) -> Result<Self, String> {
        if bytes.len() > COLLECTION_BYTES_MAX {
            return Err(format!(
                "{} bytes exceed the limit of {COLLECTION_BYTES_MAX}",
                bytes.len()
            ));
        }
        let text = str::from_utf8(bytes).map_err(|error| error.to_string())?;
        let (mut parser, mut edits) = (serde_json::Deserializer::from_str(text), Edits::new());
        let visitor = ElementsVisitor { value_type, is_wanted, limit, edits: &mut edits };
        let parsed = parser.deserialize_seq(visitor).and_then(|()| parser.end());
        // At the limit, the parser reports the unread elements as an error.
        if edits.len() < limit {
            parsed.map_err(|error| error.to_string())?;
        }
        let mut collection = Self::new(value_type);
        collection.apply(edits, COLLECTION_BYTES_MAX).map(|()| collection)
    }

    /// Returns the encoded size of an element and the delimiter after it.
    fn element_len(&self, name: &[u8], value: &[u8]) -> usize {
        match self.value_type {
            ValueType::Set => item_len(name) + ",".len(),
            _ => item_len(name) + item_len(value) + "[,],".len(),
        }
    }
}

impl<'a> Item<'a> {
    fn new(bytes: &'a Bytes) -> Self {
        as_text(bytes).map_or_else(
            || Self::Binary(Binary { b64: STANDARD.encode(bytes).into() }),
            |it| Self::Text(it.into()),
        )
    }

    fn to_bytes(&self) -> Result<Cow<'_, [u8]>, String> {
        match self {
            Self::Text(text) => Ok(text.as_bytes().into()),
            Self::Binary(Binary { b64 }) => STANDARD
                .decode(b64.as_bytes())
                .map(Cow::Owned)
                .map_err(|error| format!("invalid base64: {error}")),
        }
    }
}

/// Collects the wanted elements of the stored form, without buffering the others.
struct ElementsVisitor<'a, F> {
    value_type: ValueType,
    is_wanted: F,
    limit: usize,
    edits: &'a mut Edits,
}

impl<'de, F: Fn(&[u8]) -> bool> Visitor<'de> for ElementsVisitor<'_, F> {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an array")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<(), A::Error> {
        for number in 1_usize.. {
            let element = match self.value_type {
                ValueType::Set => elements.next_element()?.map(|it| (it, Item::Text("".into()))),
                _ => elements.next_element::<(Item<'_>, Item<'_>)>()?,
            };
            let Some((name, value)) = &element else { break };
            let name = name.to_bytes().map_err(A::Error::custom)?;
            if !(self.is_wanted)(&name) {
                continue;
            }
            let value = Bytes::from(value.to_bytes().map_err(A::Error::custom)?.into_owned());
            if self.value_type == ValueType::SortedSet && parse_score(&value).is_none() {
                return Err(A::Error::custom(format!(
                    "the score of element {number} is not a number"
                )));
            } else if self.edits.insert(name.into_owned().into(), Some(value)).is_some() {
                return Err(A::Error::custom(format!("element {number} is a duplicate")));
            } else if self.edits.len() == self.limit {
                break;
            }
        }
        Ok(())
    }
}

/// The derived implementation for an untagged enum would buffer and copy every item.
impl<'de> Deserialize<'de> for Item<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ItemVisitor)
    }
}

struct ItemVisitor;

impl<'de> Visitor<'de> for ItemVisitor {
    type Value = Item<'de>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a string or an object with a b64 field")
    }

    fn visit_borrowed_str<E>(self, text: &'de str) -> Result<Self::Value, E> {
        Ok(Item::Text(text.into()))
    }

    fn visit_str<E>(self, text: &str) -> Result<Self::Value, E> {
        Ok(Item::Text(text.to_owned().into()))
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Self::Value, A::Error> {
        Binary::deserialize(MapAccessDeserializer::new(map)).map(Item::Binary)
    }
}

/// Parses the score of a member. As in Redis, only an explicit `inf` may be infinite.
pub fn parse_score(text: &[u8]) -> Option<f64> {
    let score: f64 = str::from_utf8(text).ok()?.parse().ok()?;
    let is_valid =
        score.is_finite() || (score.is_infinite() && !text.iter().any(u8::is_ascii_digit));
    is_valid.then_some(score + 0.0) // adding zero turns -0 into 0
}

/// Excludes the control characters that JSON would expand to six bytes, or that a terminal would interpret.
fn as_text(bytes: &[u8]) -> Option<&str> {
    str::from_utf8(bytes)
        .ok()
        .filter(|text| !text.contains(|it: char| it.is_control() && !"\t\n\r".contains(it)))
}

fn item_len(bytes: &[u8]) -> usize {
    match as_text(bytes) {
        Some(text) => text.len() + text.matches(['"', '\\', '\t', '\n', '\r']).count() + 2,
        None => bytes.len().div_ceil(3) * 4 + r#"{"b64":""}"#.len(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::{btree_map, vec};
    use proptest::prelude::*;

    fn arbitrary_item() -> impl Strategy<Value = Bytes> {
        prop_oneof![
            vec(any::<u8>(), 0..5).prop_map(Bytes::from),
            "[a\"\\\\\né\u{9b}]{0,3}".prop_map(Bytes::from)
        ]
    }

    proptest! {
        #[test]
        fn encoding_round_trips_and_has_the_tracked_length(
            is_set: bool,
            names in vec(arbitrary_item(), 1..4),
            steps in vec(btree_map(arbitrary_item(), proptest::option::of(arbitrary_item()), 1..6), 1..6),
        ) {
            let mut collection = Collection::new(if is_set { ValueType::Set } else { ValueType::Hash });
            for mut edits in steps {
                edits.values_mut().flatten().filter(|_| is_set).for_each(Bytes::clear);
                collection.apply(edits, usize::MAX).unwrap();
            }
            prop_assume!(!collection.elements.is_empty());
            let encoded = collection.encode();
            prop_assert_eq!(encoded.len(), collection.encoded_len);
            let mut expected = collection.elements.clone();
            expected.retain(|name, _| names.contains(name));
            let selected = Collection::select(collection.value_type, &encoded, &names).unwrap();
            prop_assert_eq!(selected.elements, expected);
            prop_assert_eq!(Collection::decode(collection.value_type, &encoded), Ok(collection));
        }
    }

    #[test]
    fn invalid_collections_are_rejected() {
        for text in [
            "",
            "[]",
            "{}",
            r#"["a"]"#,
            r#"[["a","nan"]]"#,
            r#"[["a","1"],["a","2"]]"#,
            r#"[[{"b64":"!"},"1"]]"#,
            r#"[["a","1","2"]]"#,
            r#"[["a","1"]] x"#,
        ] {
            assert!(Collection::decode(ValueType::SortedSet, text.as_bytes()).is_err(), "{text}");
        }
    }
}
