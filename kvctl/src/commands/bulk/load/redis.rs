//! The `redis://` source of `load`, which reads the keys of one Redis database.

mod client;
mod url;

use super::expiry::Expiry;
use super::item::{ItemValues, LoadItem, LoadValue, SourcePosition};
use super::source::Source;
use super::target::{COLLECTION_REQUIREMENTS, TargetKeyspace};
use super::{LoadArgs, LoadCheck};
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::{key, output};
use bytes::Bytes;
use client::{Client, Reply};
use parking_lot::{Mutex, MutexGuard};
use proto::collection::{COLLECTION_BYTES_MAX, Collection, ELEMENTS_MAX, Edits};
use proto::format::counted;
use proto::value_type::ValueType;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use url::RedisUrl;

/// The number of keys to request in each `SCAN`. Redis buffers the values of a whole page.
const PAGE_KEYS: &[u8] = b"256";

/// The data that a load from Redis left out, shared between the reader thread and the command.
#[derive(Clone, Default)]
pub(super) struct Omissions(Arc<Mutex<OmittedData>>);

#[derive(Default)]
struct OmittedData {
    /// The number of unsupported keys of each type.
    keys_by_type: BTreeMap<String, usize>,
    is_redis_source: bool,
    /// The size limit for collections, or `None` if the keyspace cannot store them.
    collection_bytes_max: Option<usize>,
}

struct RedisItems {
    client: Client,
    /// The cursor of the next page, or `None` after the last page.
    cursor: Option<Vec<u8>>,
    /// The keys whose values and TTLs have been requested but not yet received.
    requested: VecDeque<(Vec<u8>, ValueType)>,
    /// The unsupported keys that have not yet been passed to the loader, which counts them.
    skipped: Vec<LoadItem>,
    /// Whether an unsupported key is skipped. Otherwise it fails.
    skips_unsupported: bool,
    omissions: Omissions,
}

/// Connects to the source if the arguments name a Redis URL, and returns `None` otherwise.
pub(super) fn open_source(
    args: &LoadArgs,
    omissions: Omissions,
) -> Option<Result<Source, Failure>> {
    let url = RedisUrl::parse(args.file.as_ref()?.to_str()?)?;
    Some(url.and_then(|url| {
        if args.key.is_some() {
            return Err(Failure::usage("--key and --value do not apply to a Redis source"));
        }
        if args.from.is_some() || args.literal {
            return Err(Failure::usage("--from and --literal do not apply to a Redis source"));
        }
        let mut client = Client::connect(&url)?;
        omissions.lock().is_redis_source = true;
        require_whole_source(&mut client, &url, args)?;
        let (cursor, requested) = (Some(b"0".to_vec()), VecDeque::new());
        let skips_unsupported = args.force.contains(&LoadCheck::Unsupported);
        let items = RedisItems {
            client,
            cursor,
            requested,
            skipped: Vec::new(),
            skips_unsupported,
            omissions,
        };
        Ok(Source { items: Box::new(items), total: None })
    }))
}

/// Fails if the URL covers only part of the source's keys, unless the user has selected that part.
fn require_whole_source(
    client: &mut Client,
    url: &RedisUrl,
    args: &LoadArgs,
) -> Result<(), Failure> {
    let refusal = |message: &str| {
        Failure::new(Exit::Refused, "INCOMPLETE", message).state("nothing was loaded")
    };
    if !args.force.contains(&LoadCheck::RedisCluster)
        && read_info(client, b"cluster")?.contains("cluster_enabled:1")
    {
        return Err(refusal("the source is one node of a Redis Cluster")
            .why("the keys of the other masters would not be loaded")
            .advice("load every master separately, with --force=redis-cluster"));
    }

    let others = list_other_databases(&read_info(client, b"keyspace")?);
    if url.database.is_none() && !others.is_empty() {
        return Err(refusal("the URL does not select a Redis database")
            .why(format!("these databases would not be loaded: {}", others.join(", ")))
            .advice("load each database separately, and end the URL with its number, such as /0"));
    }
    Ok(())
}

/// Returns a section of `INFO`. It is empty if the user lacks the permission for that command,
/// which the load does not need.
fn read_info(client: &mut Client, section: &[u8]) -> Result<String, Failure> {
    client.send(&[&[b"INFO", section]])?;
    Ok(match client.receive()? {
        Reply::Text(info) => String::from_utf8_lossy(&info).into_owned(),
        _ => String::new(),
    })
}

/// Describes the databases in lines such as `db1:keys=5,expires=0`, except for the default one.
fn list_other_databases(info: &str) -> Vec<String> {
    let describe = |line: &str| {
        let (database, statistics) = line.strip_prefix("db")?.split_once(":keys=")?;
        let keys: u64 = statistics.split(',').next()?.parse().ok()?;
        (keys > 0 && database != "0").then(|| format!("db{database} ({})", counted(keys, "key")))
    };
    info.lines().filter_map(describe).collect()
}

/// Formats a count such as `2 lists` or `2 hashes above the size limits`.
fn count_type(count: usize, description: &str) -> String {
    let (name, rest) = description.split_at(description.find(' ').unwrap_or(description.len()));
    let plural = match name {
        _ if count == 1 => "",
        "hash" => "es",
        _ => "s",
    };
    format!("{count} {name}{plural}{rest}")
}

impl Omissions {
    pub(super) fn is_redis_source(&self) -> bool {
        self.lock().is_redis_source
    }

    /// Determines which collections the keyspace can store. This must precede the first read from the source.
    pub(super) async fn adapt_to_target(
        &self,
        connection: &Connection,
        keyspace: &str,
    ) -> Result<(), Failure> {
        if self.is_redis_source() {
            let target = TargetKeyspace::fetch(connection, keyspace).await?;
            self.lock().collection_bytes_max =
                target.is_linearizable().then_some(target.keyspace.value_bytes_max as usize);
        }
        Ok(())
    }

    /// Prints the number of unsupported keys of each type.
    pub(super) fn print(&self, settings: &Settings) {
        let omitted = self.lock();
        let types = omitted.keys_by_type.iter();
        let types = Vec::from_iter(types.map(|(name, count)| count_type(*count, name)));
        if !types.is_empty() {
            let note =
                format!("not loaded, because the keyspace cannot store them: {}", types.join(", "));
            output::print_note(settings, &note);
        }
        if omitted.keys_by_type.keys().any(|name| name.parse::<ValueType>().is_ok()) {
            output::print_note(settings, &format!("note: {COLLECTION_REQUIREMENTS}"));
        }
    }

    fn lock(&self) -> MutexGuard<'_, OmittedData> {
        self.0.lock()
    }
}

impl Iterator for RedisItems {
    type Item = Result<LoadItem, Failure>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some(item) = self.skipped.pop() {
                return Some(Ok(item));
            }
            let item = match self.requested.pop_front() {
                Some((key, value_type)) => self.receive_item(key, value_type),
                None => {
                    self.cursor.take().map(|cursor| self.request_page(&cursor).map(|()| None))?
                }
            };
            if let Some(item) = item.transpose() {
                return Some(item.map_err(|it| it.state("the rest of the source was not loaded")));
            }
        }
    }
}

impl RedisItems {
    fn skip(&mut self, key: &[u8], description: String) {
        let values = if self.skips_unsupported {
            ItemValues::Unsupported
        } else {
            let failure =
                Failure::usage(format!("the keyspace cannot store a Redis {description}"))
                    .state("the key was not changed")
                    .advice("add --force=unsupported to skip such keys");
            ItemValues::Invalid(failure)
        };
        self.skipped.push(make_item(Bytes::copy_from_slice(key), values, 0));
        *self.omissions.lock().keys_by_type.entry(description).or_default() += 1;
    }

    fn skip_oversized(&mut self, key: &[u8], value_type: ValueType) {
        self.skip(key, format!("{} above the size limits", value_type.name()));
    }

    /// Lists one page of keys, and requests the values and TTLs of those that kvd can store.
    fn request_page(&mut self, cursor: &[u8]) -> Result<(), Failure> {
        self.client.send(&[&[b"SCAN", cursor, b"COUNT", PAGE_KEYS]])?;
        self.client.receive_array()?;
        self.cursor = Some(self.client.receive_text()?).filter(|cursor| cursor != b"0");
        let count = self.client.receive_array()?;
        let keys = (0..count).map(|_| self.client.receive_text()).collect::<Result<Vec<_>, _>>()?;
        let types: Vec<[&[u8]; 2]> = keys.iter().map(|key| [&b"TYPE"[..], key]).collect();
        self.client.send(&Vec::from_iter(types.iter().map(|it| &it[..])))?;
        let (mut collections, stores_collections) =
            (Vec::new(), self.omissions.lock().collection_bytes_max.is_some());
        for key in keys {
            let name = String::from_utf8_lossy(&self.client.receive_text()?).into_owned();
            match name.parse() {
                Ok(ValueType::String) => self.requested.push_back((key, ValueType::String)),
                Ok(value_type) if stores_collections => collections.push((key, value_type)),
                _ if name == "none" => {} // deleted since it was listed
                _ => self.skip(&key, name),
            }
        }
        // Reading a huge collection would block the source.
        let sizes = Vec::from_iter(collections.iter().map(|(key, it)| [size_command(*it), key]));
        self.client.send(&Vec::from_iter(sizes.iter().map(|it| &it[..])))?;
        for (key, value_type) in collections {
            match self.client.receive()? {
                Reply::Integer(size) if size > ELEMENTS_MAX as i64 => {
                    self.skip_oversized(&key, value_type)
                }
                _ => self.requested.push_back((key, value_type)),
            }
        }
        let reads = Vec::from_iter(
            self.requested
                .iter()
                .flat_map(|(key, it)| [read_command(key, *it), vec![b"PTTL", key]]),
        );
        self.client.send(&Vec::from_iter(reads.iter().map(|it| &it[..])))
    }

    /// Receives the `items` of an array, and returns the encoded collection. Returns null to skip the key.
    fn receive_collection(
        &mut self,
        key: &[u8],
        value_type: ValueType,
        items: usize,
    ) -> Result<Reply, Failure> {
        let (mut received, mut bytes) = (Vec::new(), 0);
        for _ in 0..items {
            match self.client.receive()? {
                Reply::Text(text) => {
                    bytes += text.len();
                    received.extend((bytes <= COLLECTION_BYTES_MAX).then(|| Bytes::from(text)));
                }
                Reply::TooLarge(_) => {}
                other => return Err(self.client.reject(other)),
            }
        }
        let elements = received.chunks(if value_type == ValueType::Set { 1 } else { 2 });
        let edits = Edits::from_iter(
            elements.map(|it| (it[0].clone(), Some(it.get(1).cloned().unwrap_or_default()))),
        );
        let (mut collection, bytes_max) =
            (Collection::new(value_type), self.omissions.lock().collection_bytes_max.unwrap_or(0));
        if received.len() < items || collection.apply(edits, bytes_max).is_err() {
            self.skip_oversized(key, value_type);
        }
        Ok(if collection.elements().is_empty() {
            Reply::Null
        } else {
            Reply::Text(collection.encode().into())
        })
    }

    /// Receives the value and the TTL of `key`. Returns `None` if the key is skipped or no longer exists.
    fn receive_item(
        &mut self,
        key: Vec<u8>,
        value_type: ValueType,
    ) -> Result<Option<LoadItem>, Failure> {
        let value = match self.client.receive()? {
            Reply::Array(items) => self.receive_collection(&key, value_type, items)?,
            other => other,
        };
        let ttl = self.client.receive()?;
        let source_bytes = match &value {
            Reply::Text(bytes) => (key.len() + bytes.len()) as u64,
            _ => 0,
        };
        let value = match (value, ttl) {
            (Reply::Null, _) | (_, Reply::Integer(-2)) => return Ok(None),
            (Reply::Text(bytes), Reply::Integer(ttl_ms)) => {
                // A duration is unaffected by a difference between the two servers' clocks.
                let expiry =
                    u64::try_from(ttl_ms).map_or(Expiry::Never, |ms| Expiry::After(ms.max(1)));
                Ok(LoadValue { bytes: bytes.into(), value_type, expiry })
            }
            (Reply::Text(_), other) | (other, _) => Err(self.client.reject(other)),
        };
        let values = match key::validate(key.clone()).and(value) {
            Ok(value) => ItemValues::InMemory(vec![value]),
            Err(failure) => ItemValues::Invalid(failure),
        };
        Ok(Some(make_item(key.into(), values, source_bytes)))
    }
}

fn make_item(key: Bytes, values: ItemValues, source_bytes: u64) -> LoadItem {
    LoadItem {
        key,
        values,
        is_complete: true,
        context: None,
        position: SourcePosition::Server,
        source_bytes,
        unknown_fields: Vec::new(),
    }
}

fn size_command(value_type: ValueType) -> &'static [u8] {
    match value_type {
        ValueType::String => b"STRLEN",
        ValueType::Hash => b"HLEN",
        ValueType::Set => b"SCARD",
        ValueType::SortedSet => b"ZCARD",
    }
}

fn read_command(key: &[u8], value_type: ValueType) -> Vec<&[u8]> {
    match value_type {
        ValueType::String => vec![b"GET", key],
        ValueType::Hash => vec![b"HGETALL", key],
        ValueType::Set => vec![b"SMEMBERS", key],
        ValueType::SortedSet => vec![b"ZRANGE", key, b"0", b"-1", b"WITHSCORES"],
    }
}
