//! Parses the body of a batch request into gets, puts and deletes.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use kvd_net::errors::{self, Failure};
use proto::value_type::ValueType;
use proto::{context, ttl};
use serde::de::{IgnoredAny, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use std::fmt;

/// The way in which a body separates its documents. A response uses the framing of its request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Framing {
    /// The documents follow each other. Newlines between them are optional, because
    /// `curl -d @FILE` strips them.
    Lines,
    /// The documents are the elements of one JSON array.
    Array,
}

/// One operation in a batch request, encoded as a JSON document.
#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a JSON object")]
pub(super) struct BatchDocument {
    key: Option<String>,
    key_b64: Option<String>,
    value: Option<String>,
    value_b64: Option<String>,
    value_type: Option<ValueType>,
    context: Option<String>,
    ttl: Option<String>,
    delete: Option<bool>,
}

/// A validated document, without its key. A write without a context replaces all current values.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum BatchOperation {
    Get,
    Put { value: Bytes, value_type: ValueType, context: Option<Bytes>, ttl_ms: Option<u64> },
    Delete { context: Option<Bytes> },
}

/// Parses a batch request body, and returns at most its first `count_max` documents. The limit
/// bounds memory use, because a parsed document can be much larger than its text.
pub(super) fn parse_documents(
    body: &[u8],
    count_max: usize,
) -> Result<(Framing, Vec<BatchDocument>), Failure> {
    let invalid = |reason: String| errors::invalid_argument("invalid batch", reason);
    if body.starts_with(b"\xff\xfe") || body.starts_with(b"\xfe\xff") {
        return Err(invalid("the body is encoded as UTF-16, but must be UTF-8".into()));
    }
    let text = body.strip_prefix(b"\xef\xbb\xbf").unwrap_or(body);
    let mut json = serde_json::Deserializer::from_slice(text);
    let (framing, documents) = if text.trim_ascii_start().starts_with(b"[") {
        let documents = json.deserialize_seq(ArrayVisitor { count_max });
        (Framing::Array, documents.and_then(|documents| json.end().map(|()| documents)))
    } else {
        (Framing::Lines, json.into_iter().take(count_max).collect())
    };
    let documents = documents.map_err(|error| {
        invalid(format!(
            "{error}; expected documents such as {{\"key\":\"k\",\"value\":\"v\"}}, either one per \
             line or in a single JSON array"
        ))
    })?;
    match documents.is_empty() {
        true => Err(invalid("the request body contains no documents".into())),
        false => Ok((framing, documents)),
    }
}

impl BatchDocument {
    /// Validates the document, and returns its key and its operation.
    pub(super) fn into_operation(self) -> Result<(Bytes, BatchOperation), String> {
        let key = decode_text_or_base64("key", self.key, self.key_b64)?
            .ok_or("the key field is missing")?;
        let value = decode_text_or_base64("value", self.value, self.value_b64)?;
        let context = self.context.map(|text| {
            context::from_text(&text)
                .ok_or("invalid context field: expected a context from an earlier response")
        });
        let ttl_ms = self.ttl.map(|text| {
            ttl::parse(&text).ok_or_else(|| format!("invalid ttl field: expected {}", ttl::WANTED))
        });
        let (context, ttl_ms) = (context.transpose()?, ttl_ms.transpose()?);
        let operation = match (self.delete.unwrap_or(false), value) {
            (_, None) if self.value_type.is_some() => {
                return Err("value_type requires a value".into());
            }
            (true, None) if ttl_ms.is_none() => BatchOperation::Delete { context },
            (true, _) => return Err("a delete cannot have a value or a ttl".into()),
            (false, Some(value)) => BatchOperation::Put {
                value,
                value_type: self.value_type.unwrap_or_default(),
                context,
                ttl_ms,
            },
            (false, None) if context.is_none() && ttl_ms.is_none() => BatchOperation::Get,
            (false, None) => {
                return Err("a get cannot have a context or a ttl; add a value field for a put, \
                            or \"delete\":true for a delete"
                    .into());
            }
        };
        Ok((key, operation))
    }
}

/// Collects the first `count_max` elements of a JSON array and skips the rest.
struct ArrayVisitor {
    count_max: usize,
}

impl<'de> Visitor<'de> for ArrayVisitor {
    type Value = Vec<BatchDocument>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an array of documents")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<Self::Value, A::Error> {
        let mut documents = Vec::new();
        while documents.len() < self.count_max {
            match elements.next_element()? {
                Some(document) => documents.push(document),
                None => return Ok(documents),
            }
        }
        while elements.next_element::<IgnoredAny>()?.is_some() {}
        Ok(documents)
    }
}

/// Decodes a field that can be given either as text (`name`) or in base64 (`name_b64`). Returns
/// `None` if neither form is present.
fn decode_text_or_base64(
    name: &str,
    text: Option<String>,
    encoded: Option<String>,
) -> Result<Option<Bytes>, String> {
    match (text, encoded) {
        (Some(_), Some(_)) => Err(format!("{name} and {name}_b64 cannot both be set")),
        (Some(text), None) => Ok(Some(text.into())),
        (None, Some(encoded)) => match STANDARD.decode(encoded) {
            Ok(bytes) => Ok(Some(bytes.into())),
            Err(_) => Err(format!("invalid {name}_b64 field: expected base64")),
        },
        (None, None) => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use serde_json::json;

    const COUNT_MAX: usize = 3;

    fn count_documents(body: &str) -> Option<(Framing, usize)> {
        let (framing, documents) = parse_documents(body.as_bytes(), COUNT_MAX).ok()?;
        Some((framing, documents.len()))
    }

    fn parse_operation(text: &str) -> Result<(Bytes, BatchOperation), String> {
        parse_documents(text.as_bytes(), COUNT_MAX).unwrap().1.remove(0).into_operation()
    }

    #[test]
    fn documents_parse_with_or_without_newlines() {
        let text = "{\"key\":\"a\",\"value\":\"1\"}\r\n{\"key\":\"b\"}";
        for body in [text, &text.replace("\r\n", ""), &format!("\u{feff}{text}\n\n")] {
            assert_eq!(count_documents(body), Some((Framing::Lines, 2)), "{body}");
        }
        for invalid in ["", "[]", "{\"key\":1}", "{\"kye\":\"a\"}", "{\"key\":\"a\"", "\u{fffe}"] {
            assert_eq!(count_documents(invalid), None, "{invalid}");
        }
        let reason = parse_documents(b"\xff\xfe{\0", COUNT_MAX).unwrap_err().why;
        assert!(reason.contains("UTF-16"), "{reason}");
    }

    #[test]
    fn array_parses_in_any_layout() {
        let array = json!([{ "key": "a", "value": "1" }, { "key": "b" }]);
        let windows = format!("\u{feff}\n{array:#}\n").replace('\n', "\r\n");
        for body in [array.to_string(), format!("{array:#}"), windows] {
            assert_eq!(count_documents(&body), Some((Framing::Array, 2)), "{body}");
        }
    }

    #[test]
    fn malformed_array_and_text_after_an_array_are_rejected() {
        let one = r#"{"key":"a"}"#;
        for invalid in ["[@", "[@,]", "[@ @]", "[@][@]", "[@]@", "@[@]", "[[@]]", "[\"a\"]"] {
            assert_eq!(count_documents(&invalid.replace('@', one)), None, "{invalid}");
        }
    }

    #[test]
    fn documents_beyond_the_limit_are_not_collected() {
        let many = ["{}"; 10];
        assert_eq!(count_documents(&many.concat()), Some((Framing::Lines, COUNT_MAX)));
        let array = format!("[{}]", many.join(","));
        assert_eq!(count_documents(&array), Some((Framing::Array, COUNT_MAX)));
    }

    #[test]
    fn fields_of_a_document_select_its_operation() {
        use BatchOperation::{Delete, Get, Put};
        let put = Put {
            value: "v".into(),
            context: None,
            ttl_ms: Some(2000),
            value_type: Default::default(),
        };
        let parsed = parse_operation(r#"{"key_b64":"/w==","value":"v","ttl":"2s"}"#);
        assert_eq!(parsed, Ok((Bytes::from_static(b"\xff"), put)));
        let with_context = Delete { context: Some(Bytes::new()) };
        for (text, operation) in [
            (r#"{"key":"k"}"#, Get),
            (r#"{"key":"k","value":null}"#, Get),
            (r#"{"key":"k","delete":false}"#, Get),
            (r#"{"key":"k","delete":true}"#, Delete { context: None }),
            (r#"{"key":"k","delete":true,"context":"kvc1."}"#, with_context),
        ] {
            assert_eq!(parse_operation(text), Ok(("k".into(), operation)), "{text}");
        }
        for invalid in [
            r#"{"value":"v"}"#,
            r#"{"key":"k","ttl":"2s"}"#,
            r#"{"key":"k","context":"kvc1."}"#,
            r#"{"key":"k","value":"v","ttl":"soon"}"#,
            r#"{"key":"k","value":"v","context":"x"}"#,
            r#"{"key":"k","key_b64":"aw==","value":"v"}"#,
            r#"{"key":"k","value_b64":"?"}"#,
            r#"{"key":"k","delete":true,"value":""}"#,
            r#"{"key":"k","delete":true,"ttl":"2s"}"#,
            r#"{"key":"k","delete":true,"context":"x"}"#,
        ] {
            assert!(parse_operation(invalid).is_err(), "{invalid}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_keys_and_values_round_trip(key: String, value: Vec<u8>) {
            let document = json!({ "key": key, "value_b64": STANDARD.encode(&value) }).to_string();
            let put = BatchOperation::Put { value: value.into(), context: None, ttl_ms: None, value_type: Default::default() };
            prop_assert_eq!(parse_operation(&document), Ok((key.into(), put)));
        }

        #[test]
        fn arbitrary_body_never_panics(body: Vec<u8>) {
            let _ = parse_documents(&body, COUNT_MAX);
            let _ = parse_documents(&[b"[", &body[..]].concat(), COUNT_MAX);
        }
    }
}
