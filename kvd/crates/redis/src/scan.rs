//! `SCAN`, `KEYS` and `DBSIZE`.
//!
//! A cursor is a position on the token ring, so it needs no state and works on every node. Keys at
//! the same position, such as the keys of one key group, are always returned by the same call.

use crate::argument::{is_word, to_integer};
use crate::backend::{Backend, ScannedKey};
use crate::error::{Error, ErrorKind};
use crate::executor::Executor;
use crate::glob::Glob;
use crate::reply::{Reply, check_reply_size};
use bytes::Bytes;
use kvd_runtime::clock;
use std::ops::RangeInclusive;
use std::time::Duration;

/// The number of token bits in a cursor. JavaScript numbers represent such cursors exactly.
const CURSOR_BITS: u32 = 52;

/// The range to which `COUNT` is clamped. Every page costs a quorum read, so tiny pages are wasteful.
const PAGE_KEYS: RangeInclusive<u32> = 100..=1024;

/// The maximum number of keys that one `KEYS` or `SCAN` call examines.
const EXAMINED_KEYS_MAX: usize = 100_000;

/// The time after which a command stops requesting pages. A page can be empty after the replicas have
/// skipped many deleted keys, or keys with another prefix.
const LISTING_TIME_MAX: Duration = Duration::from_secs(10);

/// The number of keys up to which `DBSIZE` is exact.
const COUNTED_KEYS_MAX: u64 = 10_000;

/// The number of byte comparisons after which pattern matching lets other connections run.
const COMPARISONS_PER_YIELD: usize = 1 << 20;

impl<B: Backend> Executor<'_, B> {
    pub(crate) async fn scan(&self, arguments: &[Bytes]) -> Result<Reply, Error> {
        let cursor = str::from_utf8(&arguments[0]).ok().and_then(|text| text.parse::<u64>().ok());
        let cursor = cursor.filter(|it| it >> CURSOR_BITS == 0);
        let cursor = cursor.ok_or_else(|| Error::invalid("invalid cursor"))?;
        let (mut pattern, mut count, mut type_name) = (&b"*"[..], 0, None);
        for option in arguments[1..].chunks(2) {
            match option {
                [name, value] if is_word(name, "match") => pattern = value,
                [name, value] if is_word(name, "type") => type_name = Some(value),
                [name, value] if is_word(name, "count") && to_integer(value)? > 0 => {
                    count = u32::try_from(to_integer(value)?).unwrap_or(u32::MAX);
                }
                _ => return Err(Error::syntax()),
            }
        }
        let count = count.clamp(*PAGE_KEYS.start(), *PAGE_KEYS.end());
        let (next, keys) =
            self.memory.run(|| self.list_keys(pattern, type_name, cursor, Some(count))).await?;
        Ok(Reply::Array(vec![Reply::text(next.to_string()), Reply::Array(keys)]))
    }

    pub(crate) async fn keys(&self, pattern: &[u8]) -> Result<Reply, Error> {
        Ok(Reply::Array(self.memory.run(|| self.list_keys(pattern, None, 0, None)).await?.1))
    }

    /// Counts the keys of a small database, and estimates the size of a large one.
    pub(crate) async fn count_keys(&self) -> Result<Reply, Error> {
        let (mut position, mut count, prefix) = (Some((0, Bytes::new())), 0, Bytes::new());
        let deadline = clock::now() + LISTING_TIME_MAX;
        while let Some(after) = position {
            if count > COUNTED_KEYS_MAX || clock::now() > deadline {
                let estimate = self
                    .backend
                    .estimate_keys()
                    .await?
                    .into_iter()
                    .find(|it| it.keyspace == self.database.keyspace);
                let unknown = || {
                    Error::new(ErrorKind::TryAgain, "no replica reported the size of the keyspace")
                };
                count = count.max(estimate.ok_or_else(unknown)?.keys);
                break;
            }
            let page = self.backend.scan(&self.database, &prefix, after, *PAGE_KEYS.end()).await?;
            (position, count) = (page.next, count + page.keys.len() as u64);
        }
        Ok(Reply::Integer(count as i64))
    }

    /// Returns the next cursor and the matching keys from `cursor` on. Without a `count`, the
    /// listing continues to the end of the keyspace.
    async fn list_keys(
        &self,
        pattern: &[u8],
        type_name: Option<&Bytes>,
        cursor: u64,
        count: Option<u32>,
    ) -> Result<(u64, Vec<Reply>), Error> {
        let glob = Glob::parse(pattern)?;
        let (prefix, limit) =
            (Bytes::from(glob.literal_prefix()), count.unwrap_or(*PAGE_KEYS.end()));
        let to_cursor = |token: u128| (token >> (128 - CURSOR_BITS)) as u64;
        let mut after = (u128::from(cursor) << (128 - CURSOR_BITS), Bytes::new());
        let (mut found, mut first) = (Vec::new(), None);
        let (mut examined, mut bytes, mut comparisons) = (0, 0, 0);
        let deadline = clock::now() + LISTING_TIME_MAX;
        let next = loop {
            let page = self.backend.scan(&self.database, &prefix, after, limit).await?;
            examined += page.keys.len();
            for ScannedKey { token, key, value_type } in page.keys {
                first.get_or_insert(to_cursor(token));
                comparisons += key.len() * pattern.len();
                if comparisons > COMPARISONS_PER_YIELD {
                    comparisons = 0;
                    tokio::task::yield_now().await;
                }
                if type_name.is_none_or(|it| is_word(it, value_type.name())) && glob.matches(&key) {
                    let key = Reply::Bulk(key);
                    bytes += key.size();
                    check_reply_size(bytes)?;
                    self.memory.reserve(key.size())?;
                    found.push((to_cursor(token), key));
                }
            }
            let Some(position) = page.next else { break 0 };
            let next = to_cursor(position.0);
            if count.is_some() && next > first.unwrap_or(cursor) {
                // The next call returns all keys at its starting position.
                found.retain(|(position, _)| *position < next);
                break next;
            }
            if examined > EXAMINED_KEYS_MAX || clock::now() > deadline {
                return Err(too_many_keys_error(count.is_some()));
            }
            after = position;
        };
        Ok((next, found.into_iter().map(|(_, key)| key).collect()))
    }
}

fn too_many_keys_error(is_scan: bool) -> Error {
    let limit = format!("the limit of {EXAMINED_KEYS_MAX} keys or {LISTING_TIME_MAX:?}");
    Error::unsupported(match is_scan {
        true => format!("SCAN cannot split a key group, and one exceeds {limit}; use kvctl ls"),
        false => format!("KEYS exceeded {limit}; use SCAN instead"),
    })
}
