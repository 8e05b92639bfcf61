//! Input sources of `load`: JSON, a table, a directory tree or another store's export.

use super::expiry::Expiry;
use super::export::{self, reject_if_export};
use super::input::{decode_input, empty_input_error, open_input};
use super::item::{
    Columns, ItemValues, Items, LoadItem, LoadValue, SourcePosition, TEXT_BYTES_MAX,
};
use super::json::{ObjectReader, ObjectText};
use super::rows::{parse_declared_separator, parse_header_columns};
use super::table::TableReader;
use super::{LoadArgs, LoadCheck};
use crate::commands::bulk::tree::{self, TreeFile};
use crate::encoding::from_base64;
use crate::error::Failure;
use crate::exit::Exit;
use crate::{context, key};
use bytes::Bytes;
use proto::format::counted;
use proto::shell::quoted;
use proto::ttl;
use proto::value_type::ValueType;
use serde::Deserialize;
use serde_json::value::RawValue;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io::{self, BufRead, Cursor, Read};
use std::path::{Path, PathBuf};

/// Maximum number of siblings grouped into one item. This limit and `SIBLINGS_BYTES_MAX` are both
/// higher than what any keyspace accepts.
const SIBLINGS_MAX: usize = 1024;
const SIBLINGS_BYTES_MAX: u64 = TEXT_BYTES_MAX as u64;

/// Maximum number of bytes inspected to detect the input format.
const HEAD_BYTES_MAX: u64 = 64 * 1024;

/// An opened input source, consisting of the items to load and the source's size.
pub(crate) struct Source {
    pub items: Items,
    /// The size of the source in bytes, if known.
    pub total: Option<u64>,
}

/// Opens the input source selected by the arguments. This may block on a pipe, because it reads the
/// first bytes to detect the format.
pub(super) fn open_source(args: &LoadArgs) -> Result<Source, Failure> {
    if let Some(format) = args.from {
        return Ok(Source { items: export::open_items(args, format)?, total: None });
    }
    if let Some(folder) = &args.tree {
        let prefix = key::parse_prefix(args.prefix.clone());
        let (files, others) = tree::list_files(folder)?;
        if !others.is_empty() && !args.force.contains(&LoadCheck::Unsupported) {
            return Err(special_files_error(folder, &others));
        }
        let total = files.iter().map(|file| file.length).sum();
        let items = files.into_iter().map(move |file| Ok(make_tree_item(&prefix, file)));
        return Ok(Source { items: Box::new(items), total: Some(total) });
    }
    let path = args.file.as_deref().unwrap_or(Path::new("-"));
    let columns = args.key.clone().map(|key| Columns::new(key, args.value.clone())).transpose()?;
    let (header, dialect) = (args.columns.clone(), args.dialect);
    let columns = columns.map(|columns| Columns { header, dialect, ..columns });
    let input = open_input(path)?;
    let (items, is_as_long) = parse_items(&input.name, input.reader, columns, args.literal)?;
    Ok(Source { items, total: input.length.filter(|_| is_as_long) })
}

/// Invalidates an item that has unknown fields, because one of them may be a misspelled TTL.
pub(super) fn reject_unknown_fields(item: LoadItem) -> LoadItem {
    let (Some(name), ItemValues::InMemory(_)) = (item.unknown_fields.first(), &item.values) else {
        return item;
    };
    let failure = Failure::usage(format!("unknown field {name:?}"))
        .state("the key was not changed")
        .advice("rename the field, or add --force=unknown-fields to ignore it");
    LoadItem { values: ItemValues::Invalid(failure), ..item }
}

fn special_files_error(folder: &Path, paths: &[PathBuf]) -> Failure {
    const EXAMPLES_MAX: usize = 5;
    let examples = paths.iter().take(EXAMPLES_MAX).map(|path| path.display().to_string());
    let count = counted(paths.len() as u64, "path");
    Failure::new(
        Exit::Refused,
        "INCOMPLETE",
        format!("cannot load {count} in {}", folder.display()),
    )
    .why(format!(
        "symbolic links and special files are not supported: {}",
        Vec::from_iter(examples).join(", ")
    ))
    .state("nothing was loaded")
    .advice("load a copy made with `cp -RL`, or add --force=unsupported to skip them")
}

fn make_tree_item(prefix: &Bytes, file: TreeFile) -> LoadItem {
    let name = [prefix.as_ref(), &file.relative_path].concat();
    let place = SourcePosition::File(file.path.clone());
    let source_bytes = file.length;
    let (key, values) = match key::validate(name.clone()) {
        Ok(key) => (key, ItemValues::File(file)),
        Err(failure) => (name.into(), ItemValues::Invalid(failure)),
    };
    LoadItem {
        key,
        values,
        is_complete: true,
        context: None,
        position: place,
        source_bytes,
        unknown_fields: Vec::new(),
    }
}

/// Parses text input into items to load. Also returns whether the decoded text has the same length
/// in bytes as the input, which is false for UTF-16 or compressed input.
fn parse_items(
    name: &str,
    source: impl Read + Send + 'static,
    columns: Option<Columns>,
    is_literal: bool,
) -> Result<(Items, bool), Failure> {
    let unusable = |error: io::Error| Failure::usage(format!("{name}: {error}"));
    let mut text = decode_input(name, source)?;
    let mut head = Vec::new();
    let first = read_non_blank_line(&mut text.reader, &mut head).map_err(unusable)?;
    if first.is_empty() {
        return Err(empty_input_error(name));
    }
    if first.starts_with(ZSTD_MAGIC) {
        return Err(Failure::usage(format!("{name} is compressed"))
            .advice(format!("zstd -dc {} | kvctl load -", quoted(name))));
    }
    if first.starts_with(WORKBOOK_MAGIC) {
        return Err(Failure::usage(format!("{name} is a spreadsheet workbook or an archive"))
            .why("export the sheet as CSV to load it"));
    }
    let is_table = |columns: &Columns| columns.header.is_some() || columns.dialect.is_some();
    let is_json = looks_like_json(&first) && !columns.as_ref().is_some_and(is_table);
    if !is_json && columns.is_none() {
        // Stray output before the first object invalidates only its own line.
        let second = read_non_blank_line(&mut text.reader, &mut head).map_err(unusable)?;
        let names = parse_header_columns(if parse_declared_separator(&first).is_some() {
            &second
        } else {
            &first
        });
        if names.len() > 1 && !looks_like_json(&second) {
            return Err(missing_key_column_error(name, &names));
        }
    }
    let whole = Cursor::new(head).chain(text.reader);
    let items: Items = match columns {
        Some(columns) if !is_json => Box::new(TableReader::new(whole, &columns)?),
        columns if is_literal => Box::new(JsonItems::new(whole, columns)),
        columns => Box::new(JsonItems::new(whole, columns).reject_export(name)?),
    };
    Ok((items, text.has_source_length))
}

const ZSTD_MAGIC: &[u8] = b"\x28\xb5\x2f\xfd";

/// The magic bytes of Excel workbooks.
const WORKBOOK_MAGIC: &[u8] = b"PK\x03\x04";

/// Returns the next non-blank line. Every line read, including skipped blank lines, is also
/// appended to `head`.
fn read_non_blank_line(from: &mut impl BufRead, head: &mut Vec<u8>) -> io::Result<Vec<u8>> {
    loop {
        let start = head.len();
        from.by_ref().take(HEAD_BYTES_MAX).read_until(b'\n', head)?;
        let line = &head[start..];
        if line.is_empty() || !line.trim_ascii().is_empty() || start as u64 > HEAD_BYTES_MAX {
            return Ok(line.to_vec());
        }
    }
}

/// Returns whether a line starts a JSON object or an array of objects. A leading `[` alone is not
/// sufficient, because a table column may have a name such as `[id]`.
fn looks_like_json(line: &[u8]) -> bool {
    match line.trim_ascii_start() {
        [b'{', ..] => true,
        [b'[', rest @ ..] => matches!(rest.trim_ascii_start(), [] | [b'{' | b']', ..]),
        _ => false,
    }
}

/// Suggests no command, because it would drop the first row if that row is not a header.
fn missing_key_column_error(name: &str, names: &[String]) -> Failure {
    Failure::usage(format!("{name} is a table; use --key to select the key column"))
        .why(format!("its first line has these fields: {}", names.join(", ")))
        .state("nothing was loaded")
        .advice(
            "if that line is a header, pass one of its fields to --key\n\
             if it is data, first name the columns with --columns, such as --columns id,name --key id",
        )
}

/// An iterator over the keys of a JSON source.
struct JsonItems<R> {
    objects: ObjectReader<R>,
    columns: Option<Columns>,
    /// One item of lookahead, read while searching for the end of the previous key's siblings.
    ahead: Option<Result<LoadItem, Failure>>,
    /// The key of the previous line, if that line was invalid.
    invalid_key: Option<Bytes>,
}

impl<R: BufRead> JsonItems<R> {
    fn new(source: R, columns: Option<Columns>) -> Self {
        Self { objects: ObjectReader::new(source), columns, ahead: None, invalid_key: None }
    }

    /// Reads the first object ahead, and fails if it belongs to another store's export.
    fn reject_export(mut self, name: &str) -> Result<Self, Failure> {
        // A large export is a single object that exceeds the size limit.
        let first = self.objects.next().map_err(|error| {
            Failure::usage(format!("line {}: {error}", self.objects.line))
                .state("nothing was loaded")
                .advice("if the input is an export, add --from etcd or --from dynamodb")
        })?;
        if let Some(first) = first {
            reject_if_export(name, &first.text)?;
            self.ahead = Some(Ok(parse_item(&first, self.columns.as_ref())));
        }
        Ok(self)
    }

    fn read_item(&mut self) -> Option<Result<LoadItem, Failure>> {
        if self.ahead.is_some() {
            return self.ahead.take();
        }
        let object = self.objects.next().map_err(|error| {
            let message = format!("line {}: {error}", self.objects.line);
            Failure::usage(message).state("all earlier lines were loaded")
        });
        object
            .transpose()
            .map(|object| object.map(|object| parse_item(&object, self.columns.as_ref())))
    }
}

impl<R: BufRead> Iterator for JsonItems<R> {
    type Item = Result<LoadItem, Failure>;

    fn next(&mut self) -> Option<Self::Item> {
        let mut item = match self.read_item()? {
            Ok(item) => item,
            failed => return Some(failed),
        };
        let before = std::mem::replace(&mut self.invalid_key, key_of_unmatched_line(&item));
        // Only dumps contain siblings, and all siblings of a key have the same context.
        if item.context.is_none() {
            return Some(Ok(item));
        }
        item.is_complete = !before.is_some_and(|invalid_key| may_be_sibling(&item, &invalid_key));
        while let Some(next) = self.read_item() {
            match next {
                Ok(next) if is_sibling(&item, &next) => add_sibling(&mut item, next),
                other => {
                    // At a read error, the key of the following line is unknown.
                    let invalid_key = other.as_ref().map_or(Some(NO_KEY), key_of_unmatched_line);
                    item.is_complete &=
                        !invalid_key.is_some_and(|invalid_key| may_be_sibling(&item, &invalid_key));
                    self.ahead = Some(other);
                    break;
                }
            }
        }
        Some(Ok(item))
    }
}

/// Placeholder key for an input line whose key could not be parsed.
const NO_KEY: Bytes = Bytes::new();

/// Returns the item's key if the item came from an invalid input line that has no causal context.
/// Siblings are identified by having the same key and context, so the loader cannot tell whether
/// such a line is a sibling of the adjacent lines.
fn key_of_unmatched_line(item: &LoadItem) -> Option<Bytes> {
    (matches!(item.values, ItemValues::Invalid(_)) && item.context.is_none())
        .then(|| item.key.clone())
}

fn may_be_sibling(item: &LoadItem, invalid_key: &Bytes) -> bool {
    *invalid_key == NO_KEY || *invalid_key == item.key
}

fn is_sibling(item: &LoadItem, next: &LoadItem) -> bool {
    item.key == next.key && item.context == next.context
}

/// Adds the values in `next` to `item` as siblings. If any sibling is invalid, the whole item
/// becomes invalid. Otherwise, the valid siblings would replace all of the key's stored values,
/// including the value that the invalid line was meant to preserve.
fn add_sibling(item: &mut LoadItem, next: LoadItem) {
    item.source_bytes += next.source_bytes;
    item.unknown_fields.extend(next.unknown_fields);
    match (&mut item.values, next.values) {
        (ItemValues::InMemory(values), ItemValues::InMemory(more)) => {
            values.extend(more);
            if values.len() > SIBLINGS_MAX || item.source_bytes > SIBLINGS_BYTES_MAX {
                let message = "the key's siblings exceed the maximum count or total size";
                item.values = ItemValues::Invalid(Failure::usage(message));
            }
        }
        (ItemValues::InMemory(_), bad) => {
            item.values = bad;
            item.position = next.position;
        }
        _ => {}
    }
}

/// One JSON input record. The record either uses the `kvctl dump` format or has a plain-text key
/// and value.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct DumpLine<'a> {
    #[serde(borrow)]
    key: Option<&'a RawValue>,
    key_b64: Option<&'a RawValue>,
    value: Option<&'a RawValue>,
    value_b64: Option<&'a RawValue>,
    value_type: Option<&'a RawValue>,
    context: Option<&'a RawValue>,
    expires_at_ms: Option<&'a RawValue>,
    ttl: Option<&'a RawValue>,
}

impl<'a> DumpLine<'a> {
    /// Parses a JSON record and appends the names of any unknown fields to `unknown_fields`. The
    /// first attempt rejects unknown fields. If that attempt fails, the record is parsed again as a
    /// generic map to find their names.
    fn parse(object: &'a ObjectText, unknown_fields: &mut Vec<String>) -> Result<Self, Failure> {
        deserialize_object(object).or_else(|failure| {
            let mut fields: BTreeMap<Cow<str>, Option<&RawValue>> = deserialize_object(object)?;
            let mut take = |name: &str| fields.remove(name).flatten();
            let line = Self {
                key: take("key"),
                key_b64: take("key_b64"),
                value: take("value"),
                value_b64: take("value_b64"),
                value_type: take("value_type"),
                context: take("context"),
                expires_at_ms: take("expires_at_ms"),
                ttl: take("ttl"),
            };
            if fields.is_empty() {
                return Err(failure);
            }
            unknown_fields.extend(fields.into_keys().map(Cow::into_owned));
            Ok(line)
        })
    }

    fn parse_type(&self) -> Result<ValueType, Failure> {
        let Some(name) = self.value_type else { return Ok(ValueType::String) };
        extract_json_text(name)?
            .parse()
            .map_err(|reason| Failure::usage(format!("invalid value_type {name}: {reason}")))
    }

    fn parse_expiry(&self, has_context: bool) -> Result<Expiry, Failure> {
        match (self.expires_at_ms, self.ttl) {
            (Some(_), Some(_)) => Err(Failure::usage("ttl and expires_at_ms cannot be combined")),
            (Some(at_ms), None) => at_ms.get().parse().map(Expiry::from_timestamp).map_err(|_| {
                Failure::usage(format!(
                    "invalid expires_at_ms {at_ms}: expected a Unix timestamp in milliseconds"
                ))
            }),
            (None, Some(text)) => {
                ttl::parse(&extract_json_text(text)?).map(Expiry::from_ttl).ok_or_else(|| {
                    Failure::usage(format!("invalid ttl {text}: expected {}", ttl::WANTED))
                })
            }
            // A line with a context comes from a dump, which omits the expiry of a permanent value.
            (None, None) if has_context => Ok(Expiry::Never),
            (None, None) => Ok(Expiry::Default),
        }
    }
}

/// The key, causal context and value parsed from one input line. The third element is an error if
/// the value is invalid.
type ParsedLine = (Bytes, Option<Bytes>, Result<LoadValue, Failure>);

fn parse_item(object: &ObjectText, columns: Option<&Columns>) -> LoadItem {
    let mut unknown_fields = Vec::new();
    let parsed = match columns {
        None => parse_dump_line(object, &mut unknown_fields),
        Some(columns) => parse_custom_object(object, columns),
    };
    let (key, context, value) = parsed.unwrap_or_else(|bad| (NO_KEY, None, Err(bad)));
    LoadItem {
        key,
        values: value.map_or_else(ItemValues::Invalid, |value| ItemValues::InMemory(vec![value])),
        is_complete: true,
        context,
        position: SourcePosition::Line(object.line),
        source_bytes: object.text.len() as u64,
        unknown_fields,
    }
}

fn parse_dump_line(
    object: &ObjectText,
    unknown_fields: &mut Vec<String>,
) -> Result<ParsedLine, Failure> {
    let line = DumpLine::parse(object, unknown_fields)?;
    let of = |plain: Option<&RawValue>, b64: Option<&RawValue>, name: &str| match (plain, b64) {
        (Some(plain), None) => Ok(extract_json_text(plain)?.into_owned().into_bytes()),
        (None, Some(b64)) => from_base64(&extract_json_text(b64)?),
        _ => Err(Failure::usage(format!("exactly one of {name} and {name}_b64 is required"))),
    };
    let within = |failure: Failure| Failure::usage(format!("line {}: {failure}", object.line));
    let key = of(line.key, line.key_b64, "key").and_then(key::validate).map_err(within)?;
    let value = of(line.value, line.value_b64, "value").map(Bytes::from).map_err(within);
    let context = line.context.map(extract_json_text).transpose()?.filter(|text| !text.is_empty());
    match context.map(|text| context::from_text(&text)).transpose() {
        Ok(context) => {
            let context = context.filter(|context| !context.is_empty());
            let expiry = line.parse_expiry(context.is_some()).map_err(within);
            let value_type = line.parse_type().map_err(within);
            Ok((
                key,
                context,
                value.and_then(|bytes| {
                    Ok(LoadValue { bytes, value_type: value_type?, expiry: expiry? })
                }),
            ))
        }
        Err(failure) => Ok((key, None, Err(failure))),
    }
}

/// Parses a JSON object, taking the key and the value from the fields named in `columns`.
fn parse_custom_object(object: &ObjectText, columns: &Columns) -> Result<ParsedLine, Failure> {
    let fields: BTreeMap<Cow<str>, Option<&RawValue>> = deserialize_object(object)?;
    let of = |name: &str| match fields.get(name) {
        Some(Some(found)) => extract_json_text(found).map(|text| text.into_owned().into_bytes()),
        found => {
            let message = if found.is_some() { "has a null" } else { "has no" };
            let names: Vec<&str> = fields.keys().map(AsRef::as_ref).collect();
            Err(Failure::usage(format!("line {}: the object {message} field {name}", object.line))
                .why(format!("available fields: {}", names.join(", "))))
        }
    };
    let key = key::validate(of(&columns.key)?)?;
    let value = match &columns.value {
        Some(name) => of(name).map(Bytes::from),
        None => Ok(object.text.clone().into()),
    };
    Ok((key, None, value.map(LoadValue::from)))
}

fn deserialize_object<'a, T: Deserialize<'a>>(object: &'a ObjectText) -> Result<T, Failure> {
    serde_json::from_slice(&object.text).map_err(|error| {
        let line = object.line + error.line().saturating_sub(1) as u64;
        let message = error.to_string();
        let message = message.split(" at line ").next().unwrap_or_default();
        Failure::usage(format!("line {line}: {message}"))
    })
}

/// Returns the contents of a JSON string, or the source text of any other JSON value.
fn extract_json_text(value: &RawValue) -> Result<Cow<'_, str>, Failure> {
    let text = value.get();
    match text.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')) {
        Some(plain) if !plain.contains('\\') => Ok(plain.into()),
        Some(_) => serde_json::from_str::<String>(text)
            .map(Cow::from)
            .map_err(|error| Failure::usage(error.to_string())),
        None => Ok(text.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_items(text: impl AsRef<[u8]>, columns: Option<Columns>) -> Vec<LoadItem> {
        let source = Cursor::new(text.as_ref().to_vec());
        let (items, _) = parse_items("f", source, columns, false).unwrap();
        items.map(Result::unwrap).collect()
    }

    /// Formats each item as `key=value+value`, with a trailing `…` if the item may be incomplete.
    /// An invalid item is formatted as `bad`.
    fn summarize_items(items: &[LoadItem]) -> Vec<String> {
        let shown = |item: &LoadItem| match &item.values {
            ItemValues::InMemory(values) => {
                let values: Vec<String> =
                    values.iter().map(|value| key::to_display_string(&value.bytes)).collect();
                let more = if item.is_complete { "" } else { "…" };
                format!("{}={}{more}", key::to_display_string(&item.key), values.join("+"))
            }
            ItemValues::Invalid(_) => "bad".to_owned(),
            other => panic!("{other:?}"),
        };
        items.iter().map(shown).collect()
    }

    #[test]
    fn dump_lines_with_same_key_and_context_are_siblings() {
        let items = read_items(
            concat!(
                "{\"key\":\"a\",\"value\":\"1\",\"context\":\"kvc1.AA\"}\n",
                "{\"key_b64\":\"YQ==\",\"value_b64\":\"Mg==\",\"context\":\"kvc1.AA\"}\n",
                "\n",
                "{\"key\":\"a\",\"value\":\"3\",\"context\":\"kvc1.AQ\"}\n",
                "{\"key\":\"a\",\"value\":\"4\"}\n",
                "{\"key\":\"a\",\"value\":\"5\"}\n",
                "{\"key\":\"b\",\"value\":\"\"}",
            ),
            None,
        );
        assert_eq!(summarize_items(&items), ["a=1+2", "a=3", "a=4", "a=5", "b="]);
    }

    #[test]
    fn invalid_line_affects_only_itself_and_its_siblings() {
        let context = r#""context":"kvc1.AA""#;
        let items = read_items(
            format!(
                "nonsense\n{{\"key\":\"\",\"value\":\"x\"}}\n{{\"key\":\"a\"}}\n\
                 {{\"key\":\"a\",\"value\":\"1\"}}\n\
                 {{\"key\":\"b\",\"value\":\"1\",{context}}}\n\
                 {{\"key\":\"b\",\"value_b64\":\"*\",{context}}}\n\
                 {{\"key\":\"b\",\"value\":\"3\",{context}}}\n"
            ),
            None,
        );
        assert_eq!(summarize_items(&items), ["bad", "bad", "bad", "a=1", "bad"]);
        let lines = items.iter().map(|item| match item.position {
            SourcePosition::Line(line) => line,
            SourcePosition::File(_) => 0,
            SourcePosition::Server => unreachable!(),
        });
        assert_eq!(lines.collect::<Vec<_>>(), [1, 2, 3, 4, 6]);
    }

    #[test]
    fn unreadable_line_may_be_a_sibling_of_adjacent_lines() {
        let line = |key: &str, value: &str| {
            format!("{{\"key\":\"{key}\",\"value\":\"{value}\",\"context\":\"kvc1.AA\"}}\n")
        };
        let (a, b, c) = (line("a", "1"), line("b", "1"), line("c", "1"));
        let other_context = b.replace("kvc1.AA", "*");
        for (between, expected) in [
            ("{\"key\":\"b\",\"val\n", ["a=1", "b=1+1…", "bad", "b=1…", "c=1"]),
            (&other_context, ["a=1", "b=1+1…", "bad", "b=1…", "c=1"]),
            ("{\"key\":\"other\"}\n", ["a=1", "b=1+1", "bad", "b=1", "c=1"]),
        ] {
            let text = [&a, &b, &b, between, &b, &c].map(|line: &str| line).concat();
            assert_eq!(summarize_items(&read_items(text, None)), expected);
        }
    }

    #[test]
    fn json_is_read_in_any_layout_and_encoding() {
        let array = r#"[{"key":"a","value":"ü"},{"key":7,"value":{"n": 1.50}}]"#;
        let pretty =
            "{\n  \"key\": \"a\",\n  \"value\": \"ü\"\n}\r\n{\"key\":7,\"value\":{\"n\": 1.50}}";
        let utf16 =
            |text: &str| -> Vec<u8> { text.encode_utf16().flat_map(u16::to_le_bytes).collect() };
        for text in [
            array.as_bytes().to_vec(),
            pretty.as_bytes().to_vec(),
            format!("\u{feff}{array}").into_bytes(),
            utf16(&format!("\u{feff}{pretty}")),
        ] {
            assert_eq!(summarize_items(&read_items(text, None)), ["a=ü", "7={\"n\": 1.50}"]);
        }
    }

    #[test]
    fn custom_objects_are_loaded_by_field_name() {
        let columns = |value: Option<&str>| {
            Some(Columns {
                key: "id".to_owned(),
                value: value.map(str::to_owned),
                ..Columns::default()
            })
        };
        let text = r#"[{"id": 1, "name": "Ann"}, {"id": 2, "name": null}, {"name": "Bo"}]"#;
        assert_eq!(
            summarize_items(&read_items(text, columns(Some("name")))),
            ["1=Ann", "bad", "bad"]
        );
        let whole = summarize_items(&read_items(text, columns(None)));
        assert_eq!(whole[..2], [r#"1={"id": 1, "name": "Ann"}"#, r#"2={"id": 2, "name": null}"#]);
        let table = "id;name\n1;Ann\n";
        assert_eq!(summarize_items(&read_items(table, columns(Some("name")))), ["1=Ann"]);
    }

    #[test]
    fn unsupported_input_is_rejected_with_a_suggested_command() {
        let refused = |text: &[u8]| {
            let failure =
                parse_items("my file", Cursor::new(text.to_vec()), None, false).err().unwrap();
            let explained = serde_json::to_value(failure.details()).unwrap();
            explained["try"].as_str().unwrap().to_owned()
        };
        assert_eq!(refused(b"1,Ann\n2,Bo\n"), "", "the first row may not be a header");
        assert_eq!(refused(ZSTD_MAGIC), "zstd -dc 'my file' | kvctl load -");
        assert_eq!(refused(b"PK\x03\x04"), "");
    }
}
