//! Splits an export into records without holding it in memory. etcd and `aws dynamodb scan` wrap
//! all of their records in one JSON object, called the envelope here.
//!
//! Every byte of an export passes through this module. A `serde_json` visitor needs over ten times
//! the CPU time, because it reads a stream byte by byte, and must run on its own thread to feed an
//! iterator.

use super::super::json::{ObjectReader, ObjectText, check_length};
use crate::commands::bulk::load::ExportFormat;
use std::io::{self, BufRead};

pub(super) struct RecordReader<R> {
    json: ObjectReader<R>,
    format: ExportFormat,
    /// The top-level object that is being read.
    object: Option<OpenObject>,
    is_in_array: bool,
    /// Whether the latest envelope states that more records follow on another page.
    has_next_page: bool,
}

/// A top-level object, which is itself a record unless it turns out to be an envelope.
struct OpenObject {
    record: ObjectText,
    is_envelope: bool,
}

impl<R: BufRead> RecordReader<R> {
    pub(super) fn new(source: R, format: ExportFormat) -> Self {
        Self {
            json: ObjectReader::new(source),
            format,
            object: None,
            is_in_array: false,
            has_next_page: false,
        }
    }

    pub(super) fn line(&self) -> u64 {
        self.json.line
    }

    /// Returns whether only whitespace remains.
    pub(super) fn is_at_end(&mut self) -> io::Result<bool> {
        Ok(self.json.peek_token()?.is_none())
    }

    /// Returns the next record, or `None` at the end of a complete export.
    pub(super) fn next(&mut self) -> io::Result<Option<ObjectText>> {
        while let Some(byte) = self.json.peek_token()? {
            let record = if self.is_in_array {
                self.read_element(byte)?
            } else if let Some(object) = self.object.take() {
                self.read_field(object, byte)?
            } else {
                self.open_document(byte)?;
                None
            };
            if record.is_some() {
                return Ok(record);
            }
        }
        self.check_complete().map(|()| None)
    }

    fn open_document(&mut self, byte: u8) -> io::Result<()> {
        match byte {
            b'[' => self.is_in_array = true,
            b'{' => {
                let record = ObjectText { text: vec![b'{'], line: self.line() };
                self.object = Some(OpenObject { record, is_envelope: false });
            }
            _ => return Err(io::Error::other("expected a JSON object or array")),
        }
        self.json.skip_byte(byte);
        self.has_next_page = false;
        Ok(())
    }

    fn read_element(&mut self, byte: u8) -> io::Result<Option<ObjectText>> {
        if byte != b']' {
            return self.json.read_value().map(Some);
        }
        self.json.skip_byte(byte);
        self.is_in_array = false;
        Ok(None)
    }

    fn read_field(&mut self, mut object: OpenObject, byte: u8) -> io::Result<Option<ObjectText>> {
        use ExportFormat::{Dynamodb, Etcd};

        if byte == b'}' {
            self.json.skip_byte(byte);
            object.record.text.push(byte);
            return Ok((!object.is_envelope).then_some(object.record));
        }
        let name = self.json.read_value()?.text;
        if self.json.peek_token()? != Some(b':') {
            return Err(io::Error::other("the export is truncated or is not valid JSON"));
        }
        self.json.skip_byte(b':');

        let mut record = None;
        match (self.format, name.as_slice(), self.json.peek_token()?) {
            (Etcd, br#""kvs""#, Some(b'[')) | (Dynamodb, br#""Items""#, Some(b'[')) => {
                self.json.skip_byte(b'[');
                (self.is_in_array, object.is_envelope) = (true, true);
            }
            (Dynamodb, br#""Item""#, Some(b'{')) => {
                record = Some(self.json.read_value()?);
                object.is_envelope = true;
            }
            // The export of an empty range has only a header.
            (Etcd, br#""header""#, _) => {
                self.json.read_value()?;
                object.is_envelope = true;
            }
            (Etcd, br#""more""#, Some(b't'))
            | (Dynamodb, br#""LastEvaluatedKey""#, Some(b'{'))
            | (Dynamodb, br#""NextToken""#, Some(b'"')) => {
                self.json.read_value()?;
                self.has_next_page = true;
            }
            _ => object.append_field(&name, &self.json.read_value()?.text)?,
        }
        self.object = Some(object);
        Ok(record)
    }

    fn check_complete(&self) -> io::Result<()> {
        if self.is_in_array || self.object.is_some() {
            return Err(io::Error::other("the export is truncated"));
        }
        if self.has_next_page {
            return Err(io::Error::other("the export is only one page of a longer result"));
        }
        Ok(())
    }
}

impl OpenObject {
    fn append_field(&mut self, name: &[u8], value: &[u8]) -> io::Result<()> {
        let text = &mut self.record.text;
        if text.len() > 1 {
            text.push(b',');
        }
        text.extend([name, b":", value].concat());
        check_length(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;
    use serde_json::{Value, json};
    use std::io::BufReader;

    fn split(text: &[u8], format: ExportFormat, buffer_size: usize) -> io::Result<Vec<Value>> {
        let mut reader = RecordReader::new(BufReader::with_capacity(buffer_size, text), format);
        let mut records = Vec::new();
        while let Some(record) = reader.next()? {
            records.push(serde_json::from_slice(&record.text).unwrap_or_default());
        }
        Ok(records)
    }

    fn arbitrary_records() -> impl Strategy<Value = Vec<Value>> {
        let text = "[a-c{}\\[\\],:\"\\\\\n é]{0,8}";
        let record = (text, text, any::<i32>())
            .prop_map(|(name, text, n)| json!({ name: text, "n": n, "list": [{ "kvs": [] }] }));
        prop::collection::vec(record, 0..5)
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn records_are_found_and_truncation_is_detected(
            records in arbitrary_records(),
            buffer_size in 1_usize..20,
            cut: prop::sample::Index,
        ) {
            for (format, export) in [
                (ExportFormat::Etcd, json!({ "header": {}, "kvs": records, "count": 1 })),
                (ExportFormat::Consul, json!(records)),
                (ExportFormat::Dynamodb, json!({ "Count": 1, "Items": records, "Other": null })),
            ] {
                for text in [format!("{export}"), format!("{export:#}")] {
                    let text = text.as_bytes();
                    prop_assert_eq!(&split(text, format, buffer_size).unwrap(), &records);
                    let truncated = &text[..1 + cut.index(text.len() - 1)];
                    prop_assert!(split(truncated, format, buffer_size).is_err());
                }
            }
            let lines: String =
                records.iter().map(|item| format!("{}\n{item}\n", json!({ "Item": item }))).collect();
            let twice: Vec<Value> = records.iter().flat_map(|item| [item, item]).cloned().collect();
            let found = split(lines.as_bytes(), ExportFormat::Dynamodb, buffer_size).unwrap();
            prop_assert_eq!(found, twice);
        }

        #[test]
        fn arbitrary_input_never_panics_or_hangs(text in "(\"kvs\":|[{}\\[\\]\"\\\\,:a\n]){0,30}") {
            let _ = split(text.as_bytes(), ExportFormat::Etcd, 3);
        }
    }
}
