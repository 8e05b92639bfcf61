//! Converts DynamoDB items, whose attributes are tagged with their types, to keys and plain JSON.

use super::Fields;
use crate::commands::bulk::load::LoadArgs;
use crate::encoding::from_base64;
use crate::error::Failure;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use std::collections::BTreeMap;

const DEFAULT_SEPARATOR: &str = "/";

/// The attributes from which keys and values are built.
#[derive(Clone)]
pub(super) struct KeySchema {
    partition_key: String,
    sort_key: Option<String>,
    separator: String,
    /// The attribute to store. If `None`, the whole item is stored.
    value: Option<String>,
}

/// An attribute value. It is read with its type tag and written without it.
#[derive(Deserialize)]
enum Attribute {
    S(String),
    N(Number),
    B(String),
    #[serde(rename = "BOOL")]
    Bool(bool),
    #[serde(rename = "NULL")]
    Null(serde::de::IgnoredAny),
    M(BTreeMap<String, Attribute>),
    L(Vec<Attribute>),
    #[serde(rename = "SS")]
    StringSet(Vec<String>),
    #[serde(rename = "NS")]
    NumberSet(Vec<Number>),
    #[serde(rename = "BS")]
    BinarySet(Vec<String>),
}

impl Serialize for Attribute {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::S(text) | Self::B(text) => text.serialize(serializer),
            Self::N(number) => number.serialize(serializer),
            Self::Bool(value) => value.serialize(serializer),
            Self::Null(_) => serializer.serialize_unit(),
            Self::M(attributes) => attributes.serialize(serializer),
            Self::L(attributes) => attributes.serialize(serializer),
            Self::StringSet(texts) | Self::BinarySet(texts) => texts.serialize(serializer),
            Self::NumberSet(numbers) => numbers.serialize(serializer),
        }
    }
}

/// A number in its original text, because a float cannot hold DynamoDB's 38 digits.
#[derive(Deserialize, Serialize)]
#[serde(try_from = "String")]
struct Number(Box<RawValue>);

impl TryFrom<String> for Number {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let json = text.parse::<f64>().ok().and_then(|_| RawValue::from_string(text.clone()).ok());
        json.map(Self).ok_or_else(|| format!("{text:?} is not a number"))
    }
}

impl KeySchema {
    pub(super) fn new(args: &LoadArgs) -> Result<Self, Failure> {
        let partition_key = args.key.clone().ok_or_else(|| {
            Failure::usage("--from dynamodb requires --key")
                .why("an export does not identify the key attributes")
                .state("nothing was loaded")
                .advice("add --key PARTITION_KEY, and --sort-key SORT_KEY if the table has one")
        })?;
        Ok(Self {
            partition_key,
            sort_key: args.sort_key.clone(),
            separator: args.separator.clone().unwrap_or_else(|| DEFAULT_SEPARATOR.to_owned()),
            value: args.value.clone(),
        })
    }

    pub(super) fn build_key(&self, item: &Fields) -> Result<Vec<u8>, Failure> {
        let partition_key = extract_bytes(item, &self.partition_key)?;
        let Some(sort_key) = &self.sort_key else { return Ok(partition_key) };
        let separator = self.separator.as_bytes();
        let key = [&partition_key, separator, &extract_bytes(item, sort_key)?].concat();

        // Otherwise, `a/b` with `c` and `a` with `b/c` would become the same key.
        let first_separator = key.windows(separator.len()).position(|part| part == separator);
        if first_separator != Some(partition_key.len()) {
            let shown = crate::key::to_display_string(&partition_key);
            let what = format!("partition key {shown} contains the separator {}", self.separator);
            return Err(Failure::usage(what)
                .why("two items could get the same key")
                .advice("choose another --separator"));
        }
        Ok(key)
    }

    pub(super) fn build_value(&self, item: &Fields) -> Result<Vec<u8>, Failure> {
        if let Some(name) = &self.value {
            return extract_bytes(item, name);
        }
        let attributes = item.keys().map(|name| Ok((name.clone(), parse_attribute(item, name)?)));
        to_json(&Attribute::M(attributes.collect::<Result<_, Failure>>()?))
    }
}

/// Returns whether every field of an object is a DynamoDB attribute value.
pub(super) fn is_item(fields: &Fields) -> bool {
    !fields.is_empty() && fields.keys().all(|name| parse_attribute(fields, name).is_ok())
}

/// Returns the contents of a string or binary attribute, or any other attribute as plain JSON.
fn extract_bytes(item: &Fields, name: &str) -> Result<Vec<u8>, Failure> {
    match parse_attribute(item, name)? {
        Attribute::S(text) => Ok(text.into()),
        Attribute::B(base64) => from_base64(&base64),
        other => to_json(&other),
    }
}

fn parse_attribute(item: &Fields, name: &str) -> Result<Attribute, Failure> {
    let Some(json) = item.get(name) else {
        let names: Vec<&str> = item.keys().map(String::as_str).collect();
        return Err(Failure::usage(format!("the item has no attribute {name}"))
            .why(format!("available attributes: {}", names.join(", "))));
    };
    serde_json::from_str(json.get()).map_err(|error| {
        Failure::usage(format!("attribute {name} is not in DynamoDB JSON")).why(error.to_string())
    })
}

fn to_json(attribute: &Attribute) -> Result<Vec<u8>, Failure> {
    serde_json::to_vec(attribute).map_err(|error| Failure::internal(error.to_string()))
}
