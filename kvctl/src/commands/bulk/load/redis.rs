//! The `redis://` source of `load`, which reads the string keys of one Redis database.

mod client;
mod url;

use super::expiry::Expiry;
use super::item::{ItemValues, LoadItem, LoadValue, SourcePosition};
use super::source::Source;
use crate::args::LoadArgs;
use crate::config::Settings;
use crate::error::Failure;
use crate::{key, output};
use client::{Client, Reply};
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use url::RedisUrl;

/// The number of keys to request in each `SCAN`. Redis buffers the values of a whole page.
const PAGE_KEYS: &[u8] = b"256";

/// The data that a load from Redis left out, shared between the reader thread and the command.
#[derive(Clone, Default)]
pub(super) struct Omissions(Arc<Mutex<OmittedData>>);

#[derive(Default)]
struct OmittedData {
    keys_by_type: BTreeMap<String, u64>,
    is_cluster: bool,
}

struct RedisItems {
    client: Client,
    /// The cursor of the next page, or `None` after the last page.
    cursor: Option<Vec<u8>>,
    /// The keys whose values and TTLs have been requested but not yet received.
    requested: VecDeque<Vec<u8>>,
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
        let mut client = Client::connect(&url)?;
        client.send(&[&[b"INFO", b"cluster"]])?;
        // The user may lack the permission for INFO, which the load does not need.
        omissions.lock().is_cluster = matches!(client.receive()?, Reply::Text(info)
            if String::from_utf8_lossy(&info).contains("cluster_enabled:1"));
        let (cursor, requested) = (Some(b"0".to_vec()), VecDeque::new());
        let items = RedisItems { client, cursor, requested, omissions };
        Ok(Source { items: Box::new(items), total: None })
    }))
}

impl Omissions {
    /// Prints a warning for each kind of data that was left out.
    pub(super) fn print(&self, settings: &Settings) {
        let omitted = self.lock();
        let types = omitted.keys_by_type.iter().map(|(name, count)| format!("{count} {name}"));
        let types = Vec::from_iter(types).join(", ");
        if !types.is_empty() {
            output::print_note(
                settings,
                &format!("warning: skipped keys that are not strings: {types}"),
            );
        }
        if omitted.is_cluster {
            let warning = "warning: the source is one node of a Redis Cluster; load every master";
            output::print_note(settings, warning);
        }
    }

    fn lock(&self) -> MutexGuard<'_, OmittedData> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Iterator for RedisItems {
    type Item = Result<LoadItem, Failure>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let item = match self.requested.pop_front() {
                Some(key) => self.receive_item(key),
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
    /// Lists one page of keys, and requests the values and TTLs of the strings among them.
    fn request_page(&mut self, cursor: &[u8]) -> Result<(), Failure> {
        self.client.send(&[&[b"SCAN", cursor, b"COUNT", PAGE_KEYS]])?;
        self.client.receive_array()?;
        self.cursor = Some(self.client.receive_text()?).filter(|cursor| cursor != b"0");
        let count = self.client.receive_array()?;
        let keys = (0..count).map(|_| self.client.receive_text()).collect::<Result<Vec<_>, _>>()?;
        let types: Vec<[&[u8]; 2]> = keys.iter().map(|key| [&b"TYPE"[..], key]).collect();
        self.client.send(&Vec::from_iter(types.iter().map(|it| &it[..])))?;
        for key in keys {
            match &String::from_utf8_lossy(&self.client.receive_text()?)[..] {
                "string" => self.requested.push_back(key),
                "none" => {} // deleted since it was listed
                other => *self.omissions.lock().keys_by_type.entry(other.into()).or_default() += 1,
            }
        }
        let reads = self.requested.iter().flat_map(|key| [[&b"GET"[..], key], [b"PTTL", key]]);
        let reads: Vec<[&[u8]; 2]> = reads.collect();
        self.client.send(&Vec::from_iter(reads.iter().map(|it| &it[..])))
    }

    /// Receives the value and the TTL of `key`. Returns `None` if the key no longer exists.
    fn receive_item(&mut self, key: Vec<u8>) -> Result<Option<LoadItem>, Failure> {
        let (value, ttl) = (self.client.receive()?, self.client.receive()?);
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
                Ok(LoadValue { bytes: bytes.into(), expiry })
            }
            (Reply::Text(_), other) | (other, _) => Err(self.client.reject(other)),
        };
        let values = match key::validate(key.clone()).and(value) {
            Ok(value) => ItemValues::InMemory(vec![value]),
            Err(failure) => ItemValues::Invalid(failure),
        };
        Ok(Some(LoadItem {
            key: key.into(),
            values,
            is_complete: true,
            context: None,
            position: SourcePosition::Server,
            source_bytes,
            unknown_fields: Vec::new(),
        }))
    }
}
