//! Transport-independent request and response types.

use super::step::{ForeignHeader, KEYS, Op, RequestOption, Transport};
use bytes::Bytes;
use proto::v1::Consistency;
use std::collections::BTreeSet;

/// The identifier of a write in the model.
pub(crate) type WriteId = usize;

/// A causal context from a response, together with the writes that it covers in the model.
#[derive(Clone, Default, PartialEq, Debug)]
pub(crate) struct Context {
    pub(crate) bytes: Bytes,
    pub(crate) key: usize,
    pub(crate) seen: ObservedWrites,
}

#[derive(Clone, Default, PartialEq, Debug)]
pub(crate) struct ObservedWrites {
    /// The IDs of the values and increments that the client observed.
    pub(crate) values: BTreeSet<WriteId>,
    /// For a linearizable keyspace, the ID of the last write that the client observed, or 0 if the
    /// key had never been written. `None` represents a context that matches no version of the key.
    pub(crate) version: Option<WriteId>,
}

#[derive(Clone, Debug)]
pub(crate) enum Condition {
    Absent,
    Present,
    Unchanged(Vec<Context>),
    Changed(Context),
}

/// The action that a request performs on one key.
#[derive(Clone, Debug)]
pub(crate) enum Action {
    Read,
    Put(Bytes),
    Delete,
    /// Deletes the key if a listing returns it.
    DeleteListed,
    Touch,
    Add(i64),
    AddMember,
    RemoveMember,
    /// Imports a value with `kvctl load`. The input row does not specify an expiry time.
    Load(Bytes),
    /// Restores values and their expiry times from a dump or a backup.
    Restore(Vec<(Bytes, u64)>),
}

#[derive(Clone, Debug)]
pub(crate) struct RequestItem {
    pub(crate) key: usize,
    pub(crate) action: Action,
}

#[derive(Clone, Debug)]
pub(crate) struct Request {
    pub(crate) op: Op,
    pub(crate) transport: Transport,
    pub(crate) node: usize,
    pub(crate) keyspace: String,
    /// The key group that contains all keys of the test sequence.
    pub(crate) group: String,
    pub(crate) items: Vec<RequestItem>,
    pub(crate) options: Vec<RequestOption>,
    /// The causal context to send. In a multi-item request, the context applies only to the first
    /// item.
    pub(crate) context: Option<Context>,
    pub(crate) condition: Option<Condition>,
    pub(crate) ttl_ms: Option<u64>,
    pub(crate) id: Option<u128>,
    pub(crate) is_retry: bool,
    pub(crate) r: Option<u32>,
    pub(crate) w: Option<u32>,
    pub(crate) strict: Option<bool>,
    pub(crate) consistency: Consistency,
    pub(crate) header: Option<ForeignHeader>,
    pub(crate) page_size: u32,
    /// Whether the results of a listing must be sorted by key.
    pub(crate) is_sorted: bool,
    /// The output of an earlier dump, used as the input of a load.
    pub(crate) dump: Option<Bytes>,
}

impl Request {
    /// Returns the key name of the item at index `item`.
    pub(crate) fn key(&self, item: usize) -> String {
        format_key_name(&self.group, self.items[item].key)
    }

    /// Returns the consistency level as HTTP and kvctl spell it, if the request sets one.
    pub(crate) fn consistency_name(&self) -> Option<&'static str> {
        [None, Some("local"), Some("each")][self.consistency as usize]
    }

    /// Returns the listing with which a prefix delete starts.
    pub(crate) fn to_listing(&self) -> Self {
        Self { op: Op::List, w: None, strict: None, ..self.clone() }
    }

    /// Converts the entries of a listing into one response per key.
    pub(crate) fn split_listing_by_key(
        &self,
        listed: Vec<(String, Response)>,
    ) -> Result<Vec<Response>, String> {
        let mut names: Vec<&String> = listed.iter().map(|(name, _)| name).collect();
        let is_in_order = names.is_sorted() || !self.is_sorted;
        let known: Vec<String> = (0..KEYS).map(|key| format_key_name(&self.group, key)).collect();
        names.sort();
        let is_unique = names.windows(2).all(|pair| pair[0] != pair[1]);
        if !is_in_order || !is_unique || !names.iter().all(|name| known.contains(name)) {
            return Err(format!(
                "listing returned unsorted, duplicate or unknown keys: {listed:?}"
            ));
        }
        let response = |name| listed.iter().find(|it| it.0 == name).map(|it| it.1.clone());
        Ok(known.into_iter().map(|name| response(name).unwrap_or_default()).collect())
    }
}

/// Returns the index and the context of each key that a listing returned.
pub(crate) fn find_listed_keys(listing: &[Response]) -> Vec<(usize, Bytes)> {
    let listed = listing.iter().enumerate().filter(|(_, response)| !response.values.is_empty());
    listed.map(|(index, response)| (index, response.context.clone().unwrap())).collect()
}

/// Returns the responses to a prefix delete, given its listing and the responses to its deletes.
pub(crate) fn merge_delete_responses(
    mut listing: Vec<Response>,
    deletes: Vec<Response>,
) -> Result<Vec<Response>, String> {
    let listed = find_listed_keys(&listing);
    if listed.len() != deletes.len() {
        return Err(format!("wrong number of responses for {listed:?}: {deletes:?}"));
    }
    listed.into_iter().zip(deletes).for_each(|((index, _), response)| listing[index] = response);
    Ok(listing)
}

pub(crate) fn format_key_name(group: &str, key: usize) -> String {
    format!("{group}/k{key}")
}

#[derive(Clone, Default, PartialEq, Debug)]
pub(crate) enum Status {
    #[default]
    Ok,
    NotModified,
    /// The request was rejected and had no effect. The list holds the error code. If the response
    /// carried only a status code, the list holds every error code that maps to that status.
    Rejected(Vec<&'static str>),
    Unknown,
}

/// A value in a response. A field is `None` if the transport does not report it.
#[derive(Clone, Default, Debug)]
pub(crate) struct Value {
    pub(crate) bytes: Option<Bytes>,
    pub(crate) size: Option<u64>,
    /// The expiry time, or 0 for no expiry.
    pub(crate) expires_at_ms: Option<u64>,
    pub(crate) revision: Option<u64>,
    pub(crate) dot: Option<(u64, u64)>,
    pub(crate) is_counter: Option<bool>,
}

/// The response to one request item. A field is `None` if the transport does not report it.
#[derive(Clone, Default, Debug)]
pub(crate) struct Response {
    pub(crate) status: Status,
    pub(crate) values: Vec<Value>,
    /// Whether the key may have more values than the response reports.
    pub(crate) is_lower_bound: bool,
    pub(crate) sum: Option<i64>,
    pub(crate) revision: Option<u64>,
    /// The number of siblings that the key has after a write. Over HTTP, the count is 1 even if the
    /// key has no values.
    pub(crate) siblings: Option<u64>,
    pub(crate) context: Option<Bytes>,
    #[expect(dead_code, reason = "the failure report prints it through Debug")]
    pub(crate) message: String,
}

impl Response {
    pub(crate) fn with_min_value_count(values: usize) -> Self {
        Self { values: vec![Value::default(); values], is_lower_bound: true, ..Self::default() }
    }
}
