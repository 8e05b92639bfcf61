//! Converts a stored object into the siblings and causal contexts of a client response.

use super::dot_to_wire;
use bytes::Bytes;
use kvd_cluster::node::Node;
use kvd_core::key::Key;
use kvd_core::value::Value;
use kvd_core::version::context::ContextSealer;
use kvd_core::version::object::{ContextScope, Object, VisibleValue};
use kvd_storage::record::compute_value_checksum;
use proto::v1::Sibling;

/// The reason for reading a key. It determines which versions the returned causal context covers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ReadPurpose {
    /// The values are returned to a client.
    ReturnValues,
    /// The read obtains the causal context for a write that overwrites all values of the key.
    Replace,
}

impl ReadPurpose {
    /// Returns the scope of the causal context for a read with this purpose.
    pub(super) fn context_scope(self, now_ms: u64) -> ContextScope {
        match self {
            Self::ReturnValues => ContextScope::VisibleAt(now_ms),
            Self::Replace => ContextScope::Everything,
        }
    }
}

/// Returns the values that are visible to clients at time `now_ms`.
pub(super) fn collect_visible_values(key: &Key, object: &Object, now_ms: u64) -> Vec<VisibleValue> {
    object.visible_values(now_ms, |sum| compute_value_checksum(key.bytes(), Some(sum)))
}

/// Builds one `Sibling` message for a response. `value` holds the decompressed bytes, or is empty
/// if the client did not request values.
pub(super) fn build_sibling(
    node: &Node,
    sealer: &ContextSealer,
    key: &Key,
    visible: &VisibleValue,
    value: Bytes,
) -> Sibling {
    let VisibleValue { dot, record, is_counter, context } = visible;
    Sibling {
        value,
        dot: Some(dot_to_wire(*dot)),
        written_at_ms: dot.counter.ms(),
        checksum: record.checksum,
        context: sealer.seal_context(key, context),
        expires_at_ms: record.expires_at_ms.unwrap_or(0),
        size: record.value.as_ref().map_or(0, Value::length) as u64,
        revision: 0,
        is_counter: *is_counter,
        value_type: record.value_type as i32,
        is_from_put: !is_counter && dot.counter.ms() >= node.features.typed_counters_since_ms(),
    }
}
