//! Watches of a key or a key group.

use crate::cluster::Subscription;
use crate::entry::Entry;
use crate::error::Error;
use crate::keyspace::Keyspace;
use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt};
use proto::v1::{WatchReply, WatchRequest};

/// The events of a watch. Dropping the stream cancels the watch.
///
/// If no node accepts the watch within the keyspace's timeout, the stream yields an error. After a
/// [transient](Error::is_transient) error, polling the stream again resumes the watch without losing
/// changes. After any other error, the stream ends.
pub type Watch = BoxStream<'static, Result<WatchEvent, Error>>;

/// The new state of some watched keys. Intermediate values may be skipped, but the final state of
/// every key is delivered.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct WatchEvent {
    /// Whether this event starts a snapshot, which replaces everything known about the key or
    /// group. A snapshot has no entry for an absent key.
    pub is_reset: bool,
    /// Whether more entries follow immediately. A snapshot ends with the first event without them.
    pub has_more: bool,
    /// The keys that may have changed. An entry without values was deleted or has expired.
    pub entries: Vec<Entry>,
    /// The position after this event, for [`WatchOptions::cursor`].
    pub cursor: Bytes,
}

/// The selection of keys for [`Keyspace::watch_with`].
#[derive(Clone, Debug)]
#[must_use]
pub struct WatchOptions(WatchRequest);

impl WatchOptions {
    /// Watches one key.
    pub fn key(key: impl AsRef<[u8]>) -> Self {
        Self(WatchRequest { key: Bytes::copy_from_slice(key.as_ref()), ..Default::default() })
    }

    /// Watches a key group. `prefix` includes the separator.
    pub fn group(prefix: impl AsRef<[u8]>) -> Self {
        Self(WatchRequest { prefix: Bytes::copy_from_slice(prefix.as_ref()), ..Default::default() })
    }

    /// Continues after an event of an earlier watch.
    pub fn cursor(self, cursor: Bytes) -> Self {
        Self(WatchRequest { cursor, ..self.0 })
    }

    /// Returns only the metadata of each value.
    pub fn without_values(self) -> Self {
        Self(WatchRequest { without_values: true, ..self.0 })
    }
}

impl Keyspace {
    /// Streams the current state of a key, and then its changes. If its node fails, the watch
    /// resumes on another node.
    pub fn watch(&self, key: impl AsRef<[u8]>) -> Watch {
        self.watch_with(WatchOptions::key(key))
    }

    /// Streams the current keys of a key group, and then their changes. `prefix` includes the
    /// separator.
    pub fn watch_group(&self, prefix: impl AsRef<[u8]>) -> Watch {
        self.watch_with(WatchOptions::group(prefix))
    }

    /// Watches a key or a key group with further options.
    pub fn watch_with(&self, WatchOptions(request): WatchOptions) -> Watch {
        if let Err(error) = self.reject_read_quorum("a watch") {
            return stream::iter([Err(error)]).boxed();
        }
        let has_values = !request.without_values;
        let request = WatchRequest {
            keyspace: self.name.clone(),
            consistency: self.consistency.into(),
            region: self.region.clone(),
            ..request
        };
        let subscription = Subscription::new(self.cluster.clone(), request, self.timeout);
        let events = stream::unfold(Some((subscription, false)), move |state| async move {
            let (mut subscription, expects_more) = state?;
            let event = loop {
                match subscription.next().await {
                    // A watch that resumes without having missed anything sends an empty reply.
                    Ok(it) if it.items.is_empty() && !it.reset && !expects_more => {}
                    Ok(reply) => break build_event(reply, has_values),
                    Err(error) => break Err(Error::from(error)),
                }
            };
            let expects_more = event.as_ref().map_or(expects_more, |event| event.has_more);
            let continues = event.as_ref().err().is_none_or(Error::is_transient);
            Some((event, continues.then_some((subscription, expects_more))))
        });
        events.fuse().boxed()
    }
}

fn build_event(reply: WatchReply, has_values: bool) -> Result<WatchEvent, Error> {
    let entries = reply.items.into_iter().map(|item| Entry::from_item(item, has_values));
    let entries = entries.collect::<Result<_, _>>()?;
    Ok(WatchEvent { is_reset: reply.reset, has_more: reply.more, entries, cursor: reply.cursor })
}
