//! The `--from` source of `load`, which reads exports from etcd, Consul and DynamoDB.

mod dynamodb;
mod manifest;
mod records;

use super::input::{EMPTY, decode_input, empty_input_error, open_input};
use super::item::{ItemValues, Items, LoadItem, SourcePosition};
use super::json::ObjectText;
use super::{ExportFormat, LoadArgs, LoadCheck};
use crate::encoding::from_base64;
use crate::error::Failure;
use crate::key;
use bytes::Bytes;
use dynamodb::KeySchema;
use proto::format::counted;
use records::RecordReader;
use serde::Deserialize;
use serde_json::value::RawValue;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The number of leading records without a value after which an etcd export is rejected.
const KEYS_WITHOUT_VALUE_MAX: usize = 10_000;

/// The fields of a JSON object, with their values unparsed.
type Fields<'a> = BTreeMap<String, &'a RawValue>;

/// Counts the decoded records, so that an export without values can be detected.
#[derive(Default)]
struct RecordCounts {
    decoded: AtomicU64,
    with_value: AtomicU64,
}

impl RecordCounts {
    fn record(&self, entry: &Entry) {
        self.decoded.fetch_add(1, Ordering::Relaxed);
        self.with_value.fetch_add(u64::from(entry.has_value), Ordering::Relaxed);
    }

    fn has_only_keys(&self) -> bool {
        self.decoded.load(Ordering::Relaxed) > 0 && self.with_value.load(Ordering::Relaxed) == 0
    }
}

/// The state that the files of one export share.
struct Export {
    format: ExportFormat,
    decoder: Decoder,
    force: Vec<LoadCheck>,
    counts: RecordCounts,
}

/// Converts the records of one export format to keys and values.
enum Decoder {
    Etcd,
    Consul,
    Dynamodb(KeySchema),
}

struct Entry {
    key: Vec<u8>,
    value: Result<Vec<u8>, Failure>,
    /// Whether the record has a value field. etcd omits it for an empty value, and with `--keys-only`.
    has_value: bool,
    /// Whether an etcd lease or a Consul session controls the lifetime of the key.
    has_lease: bool,
    has_flags: bool,
}

/// An element of `kvs` in the output of `etcdctl get -w json`, which omits empty fields.
#[derive(Deserialize)]
struct EtcdRecord {
    key: String,
    value: Option<String>,
    #[serde(default)]
    lease: i64,
    /// Required, so that the plain-text keys of another format are never decoded as Base64.
    #[serde(rename = "mod_revision")]
    _mod_revision: i64,
}

/// An element of the output of `consul kv export`, or of Consul's HTTP API, which capitalizes the
/// field names.
#[derive(Deserialize)]
struct ConsulRecord {
    #[serde(alias = "Key")]
    key: String,
    #[serde(alias = "Flags")]
    flags: u64,
    /// The session that holds the key's lock. Only the HTTP API returns it.
    #[serde(alias = "Session")]
    session: Option<String>,
    /// The HTTP API returns null for an empty value. `deserialize_with` keeps the field required.
    #[serde(alias = "Value", deserialize_with = "Option::deserialize")]
    value: Option<String>,
}

impl ConsulRecord {
    fn decode_value(&self) -> Result<Vec<u8>, Failure> {
        from_base64(self.value.as_deref().unwrap_or_default())
    }
}

pub(super) fn open_items(args: &LoadArgs, format: ExportFormat) -> Result<Items, Failure> {
    let (decoder, force) = (Decoder::new(args, format)?, args.force.clone());
    let export = Arc::new(Export { format, decoder, force, counts: RecordCounts::default() });
    let path = args.file.as_deref().unwrap_or(Path::new("-"));
    if format == ExportFormat::Etcd {
        return reject_if_keys_only(read_file(path, Arc::clone(&export))?, &export.counts);
    }
    if format != ExportFormat::Dynamodb || !path.is_dir() {
        return read_file(path, export);
    }

    let items = manifest::list_verified_files(path)?.into_iter().flat_map(move |path| {
        // DynamoDB writes an empty file for an empty partition, which the manifest has confirmed.
        let items = read_file(&path, Arc::clone(&export)).unwrap_or_else(|failure| {
            Box::new((failure.code() != EMPTY).then_some(Err(failure)).into_iter())
        });
        items
            .map(move |item| Ok(LoadItem { position: SourcePosition::File(path.clone()), ..item? }))
    });
    Ok(Box::new(items))
}

/// Reads ahead to the first value of an etcd export. An export without values would overwrite existing
/// keys with empty values.
fn reject_if_keys_only(mut items: Items, counts: &RecordCounts) -> Result<Items, Failure> {
    let mut leading = Vec::new();
    for item in items.by_ref().take(KEYS_WITHOUT_VALUE_MAX) {
        leading.push(item);
        if !counts.has_only_keys() || leading.last().is_some_and(Result::is_err) {
            break;
        }
    }
    if counts.has_only_keys() {
        return Err(Failure::usage("the etcd export appears to contain only keys")
            .why(format!("no value was found after reading {}", counted(leading.len() as u64, "record")))
            .state("nothing was loaded")
            .advice(
                "export again without --keys-only\n\
                 if the values are really empty, make them explicit with jq '.kvs[].value //= \"\"'",
            ));
    }
    Ok(Box::new(leading.into_iter().chain(items)))
}

fn read_file(path: &Path, export: Arc<Export>) -> Result<Items, Failure> {
    let input = open_input(path)?;
    let text = decode_input(&input.name, input.reader)?;
    let mut records = RecordReader::new(text.reader, export.format);
    if records.is_at_end().map_err(|error| Failure::usage(format!("{}: {error}", input.name)))? {
        return Err(empty_input_error(&input.name));
    }
    Ok(Box::new(std::iter::from_fn(move || {
        let record = records.next().map_err(|error| {
            Failure::usage(format!("{}: line {}: {error}", input.name, records.line()))
                .state("only the records before this point were loaded")
                .advice(format!("load {}", describe_complete_input(export.format)))
        });
        record.map(|record| Some(export.make_item(&record?))).transpose()
    })))
}

impl Export {
    fn make_item(&self, record: &ObjectText) -> LoadItem {
        let (key, value) = match self.decoder.decode(&record.text) {
            Ok(entry) => {
                self.counts.record(&entry);
                let checked = self.check_metadata(&entry);
                let key = Bytes::from(entry.key.clone());
                (key, key::validate(entry.key).and(checked).and(entry.value))
            }
            Err(failure) => (Bytes::new(), Err(failure)),
        };
        LoadItem {
            key,
            values: value.map_or_else(ItemValues::Invalid, |value| {
                ItemValues::InMemory(vec![Bytes::from(value).into()])
            }),
            is_complete: true,
            context: None,
            position: SourcePosition::Line(record.line),
            source_bytes: record.text.len() as u64,
            unknown_fields: Vec::new(),
        }
    }

    /// Fails if the entry has metadata that kvd cannot store, unless the user accepts its loss.
    fn check_metadata(&self, entry: &Entry) -> Result<(), Failure> {
        let failure = if entry.has_lease && !self.force.contains(&LoadCheck::Leases) {
            let holder = if self.format == ExportFormat::Etcd { "a lease" } else { "a session" };
            Failure::usage(format!("the key has {holder}, which kvd cannot import"))
                .why("the export does not contain its TTL, so a lock or registration would outlive its holder")
                .advice("add --force=leases to store such keys with the keyspace's default TTL, if any")
        } else if entry.has_flags && !self.force.contains(&LoadCheck::Flags) {
            Failure::usage("the key has Consul flags, which kvd does not store")
                .advice("add --force=flags to store such keys without their flags")
        } else {
            return Ok(());
        };
        Err(failure.state("the key was not changed"))
    }
}

impl Decoder {
    fn new(args: &LoadArgs, format: ExportFormat) -> Result<Self, Failure> {
        match format {
            ExportFormat::Dynamodb => KeySchema::new(args).map(Self::Dynamodb),
            _ if args.key.is_some() => {
                Err(Failure::usage("--key, --sort-key and --value do not apply to etcd or Consul")
                    .why("their exports already consist of keys and values")
                    .state("nothing was loaded"))
            }
            ExportFormat::Etcd => Ok(Self::Etcd),
            ExportFormat::Consul => Ok(Self::Consul),
        }
    }

    fn decode(&self, text: &[u8]) -> Result<Entry, Failure> {
        match self {
            Self::Etcd => {
                let EtcdRecord { key, value, lease, .. } = parse_record(text, ExportFormat::Etcd)?;
                let (key, has_value) = (from_base64(&key)?, value.is_some());
                let value = from_base64(&value.unwrap_or_default());
                Ok(Entry { key, value, has_value, has_lease: lease != 0, has_flags: false })
            }
            Self::Consul => {
                let record: ConsulRecord = parse_record(text, ExportFormat::Consul)?;
                let value = record.decode_value();
                Ok(Entry {
                    key: record.key.into(),
                    value,
                    has_value: true,
                    has_lease: record.session.is_some_and(|session| !session.is_empty()),
                    has_flags: record.flags != 0,
                })
            }
            Self::Dynamodb(schema) => {
                let item = parse_record(text, ExportFormat::Dynamodb)?;
                let (key, value) = (schema.build_key(&item)?, schema.build_value(&item));
                Ok(Entry { key, value, has_value: true, has_lease: false, has_flags: false })
            }
        }
    }
}

fn parse_record<'a, T: Deserialize<'a>>(
    text: &'a [u8],
    format: ExportFormat,
) -> Result<T, Failure> {
    serde_json::from_slice(text).map_err(|error| {
        let failure = Failure::usage(format!("the record is not from {}", describe_origin(format)))
            .why(error.to_string());
        match detect_format(text).filter(|detected| *detected != format) {
            Some(detected) => failure.advice(format!("decode it with {}", format_flags(detected))),
            None => failure,
        }
    })
}

fn describe_origin(format: ExportFormat) -> &'static str {
    match format {
        ExportFormat::Etcd => "`etcdctl get -w json`",
        ExportFormat::Consul => "`consul kv export`",
        ExportFormat::Dynamodb => "a DynamoDB export or `aws dynamodb scan`",
    }
}

fn describe_input(format: ExportFormat) -> &'static str {
    match format {
        ExportFormat::Etcd => "the output of `etcdctl get -w json`",
        ExportFormat::Consul => "the output of `consul kv export` or Consul's HTTP API",
        ExportFormat::Dynamodb => "a DynamoDB export or the output of `aws dynamodb scan`",
    }
}

fn describe_complete_input(format: ExportFormat) -> String {
    if format == ExportFormat::Dynamodb {
        return "a complete DynamoDB export or the complete output of `aws dynamodb scan`".into();
    }
    format!("the complete output of {}", describe_origin(format))
}

fn format_flags(format: ExportFormat) -> &'static str {
    match format {
        ExportFormat::Etcd => "--from etcd",
        ExportFormat::Consul => "--from consul",
        ExportFormat::Dynamodb => "--from dynamodb --key PARTITION_KEY",
    }
}

/// Fails if the first object of a JSON input belongs to another store's export.
pub(super) fn reject_if_export(name: &str, first_object: &[u8]) -> Result<(), Failure> {
    let Some(format) = detect_format(first_object) else { return Ok(()) };
    let flags = format_flags(format);
    Err(Failure::usage(format!("{name} looks like {}", describe_input(format)))
        .why("its data would be stored without being decoded")
        .state("nothing was loaded")
        .advice(format!("decode it with {flags}\nto load it as ordinary JSON, add --literal")))
}

/// Recognizes a whole export, or a record that a tool such as jq extracted from one.
fn detect_format(object: &[u8]) -> Option<ExportFormat> {
    let fields: Fields = serde_json::from_slice(object).ok()?;
    let nested = |name: &str| serde_json::from_str::<Fields>(fields.get(name)?.get()).ok();

    let has_etcd_header = nested("header").is_some_and(|header| header.contains_key("raft_term"));
    if has_etcd_header || serde_json::from_slice::<EtcdRecord>(object).is_ok() {
        return Some(ExportFormat::Etcd);
    }

    let consul_record = serde_json::from_slice::<ConsulRecord>(object);
    if consul_record.is_ok_and(|record| record.decode_value().is_ok()) {
        return Some(ExportFormat::Consul);
    }

    let is_scan = fields.contains_key("Items") && fields.contains_key("ScannedCount");
    // The records of an incremental export have `Keys` instead of `Item`.
    let item = nested("Item").or_else(|| nested("Keys"));
    (is_scan || dynamodb::is_item(item.as_ref().unwrap_or(&fields)))
        .then_some(ExportFormat::Dynamodb)
}
