//! A simulated node that stores one key and coordinates writes to it.

use bytes::Bytes;
use kvd_core::id::{ClusterId, Incarnation, KeyspaceId, RequestId};
use kvd_core::key::Key;
use kvd_core::value::Value;
use kvd_core::version::context::ContextSealer;
use kvd_core::version::hlc::{Counter, HybridClock};
use kvd_core::version::object::{
    AppliedWrite, CausalContext, DotSource, Object, ReadCoverage, RecentIncrements, Record,
    ReplicaRead, WriteAction, WriteIntent, WriteRejection,
};
use kvd_core::version::vector::Actor;
use std::sync::atomic::{AtomicU64, Ordering};

pub(crate) struct Node {
    pub(crate) copy: Object,
    id: u64,
    write_count: u64,
    incarnation: u128,
    clock: HybridClock,
    increments: RecentIncrements,
}

impl Node {
    pub(crate) fn new(id: usize) -> Self {
        Self {
            copy: Object::default(),
            id: id as u64 + 1,
            write_count: 0,
            incarnation: 1,
            clock: HybridClock::resume(Counter::default()),
            increments: RecentIncrements::default(),
        }
    }

    pub(crate) fn crash(&mut self) {
        self.incarnation += 1;
        self.increments = RecentIncrements::default();
    }

    /// Applies a write as its coordinator and returns the result without storing it.
    pub(crate) fn prepare(
        &mut self,
        intent: &WriteIntent,
        now_ms: u64,
    ) -> Result<AppliedWrite, WriteRejection> {
        self.write_count += 1;
        // Scramble the ID, so that the order of actors is unrelated to their age.
        let fresh_actor =
            Actor((self.id << 32 | self.write_count).wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let incarnation = Incarnation(self.incarnation);
        let dot_source = DotSource { incarnation, clock: &mut self.clock, now_ms, fresh_actor };
        let local = Some(self.copy.clone());
        match intent.action {
            WriteAction::Add(by) => self.increments.coordinate(local, intent, by, dot_source),
            _ => Object::coordinate(local, intent, dot_source),
        }
    }

    /// Coordinates a write and stores the result. Returns the causal context for the client.
    pub(crate) fn try_apply(
        &mut self,
        intent: &WriteIntent,
        now_ms: u64,
    ) -> Result<CausalContext, WriteRejection> {
        let done = self.prepare(intent, now_ms)?;
        let context = done.context(intent, now_ms);
        self.copy = done.object;
        Ok(context)
    }

    pub(crate) fn apply(&mut self, intent: &WriteIntent, now_ms: u64) -> CausalContext {
        self.try_apply(intent, now_ms).unwrap()
    }

    /// Merges an object that arrived over the network.
    pub(crate) fn receive(&mut self, object: &Object) {
        let object = Object::decode(object.encode().into()).unwrap();
        self.increments.record_increments_from(&object);
        self.copy.merge(&object);
    }
}

fn make_intent(
    action: WriteAction,
    context: Option<CausalContext>,
    value: Option<&str>,
    expires_at_ms: Option<u64>,
) -> WriteIntent {
    static REQUESTS: AtomicU64 = AtomicU64::new(1);
    let request = RequestId(REQUESTS.fetch_add(1, Ordering::Relaxed).into());
    let value = value.map(|text| Value::Plain(Bytes::copy_from_slice(text.as_bytes())));
    let record = Record {
        value,
        request,
        checksum: 0,
        rank: None,
        expires_at_ms,
        attempt_tag: None,
        value_type: Default::default(),
    };
    // The coordinator tried to read the other replicas and reached none.
    let read = ReplicaRead { merged: Object::default(), coverage: ReadCoverage::Partial };
    WriteIntent {
        action,
        context,
        record,
        skew_repair: None,
        read: Some(Box::new(read)),
        can_read_quorum: false,
        is_retry: false,
        is_duplicate: false,
        marks_initial_value: true,
    }
}

pub(crate) fn make_put(
    context: &CausalContext,
    value: &str,
    expires_at_ms: Option<u64>,
) -> WriteIntent {
    make_intent(WriteAction::Write, Some(context.clone()), Some(value), expires_at_ms)
}

pub(crate) fn make_delete(context: &CausalContext) -> WriteIntent {
    make_intent(WriteAction::Write, Some(context.clone()), None, None)
}

pub(crate) fn make_increment(by: i64, expires_at_ms: Option<u64>) -> WriteIntent {
    make_intent(WriteAction::Add(by), Some(CausalContext::default()), Some(""), expires_at_ms)
}

pub(crate) fn make_touch(expires_at_ms: u64) -> WriteIntent {
    make_intent(WriteAction::Touch, Some(CausalContext::default()), Some(""), Some(expires_at_ms))
}

/// Returns the visible values as text, each with its expiry time.
pub(crate) fn collect_visible_values(object: &Object, now_ms: u64) -> Vec<(String, Option<u64>)> {
    let text =
        |record: &Record| String::from_utf8(record.value.as_ref().unwrap().stored_bytes().to_vec());
    let visible = object.visible_values(now_ms, |_| 0).into_iter();
    visible.map(|it| (text(&it.record).unwrap(), it.record.expires_at_ms)).collect()
}

/// Returns the length of a causal context in its HTTP text encoding. Also asserts that the context
/// is unchanged by an encode and decode round trip.
pub(crate) fn measure_context_text_length(seen: &CausalContext) -> usize {
    let key = Key::new(KeyspaceId::from_name("default"), Bytes::from_static(b"k")).unwrap();
    let sealer = ContextSealer::new(ClusterId(1), [7; 16]);
    let sealed = sealer.seal_context(&key, seen);
    assert_eq!(sealer.open_context(&key, &sealed).as_ref(), Ok(seen));
    proto_base::context::to_text(&sealed).len()
}
