//! One node's copy of the key, and the requests that it coordinates.

use bytes::Bytes;
use kvd_core::id::{ClusterId, Incarnation, KeyspaceId, RequestId};
use kvd_core::key::Key;
use kvd_core::value::Value;
use kvd_core::version::context::Sealer;
use kvd_core::version::hlc::{Counter, HybridClock};
use kvd_core::version::object::{
    Action, Additions, Coordinated, Intent, Minter, Object, ReadCoverage, Record, ReplicaRead,
    Seen, WriteRefused,
};
use kvd_core::version::vector::Actor;
use std::sync::atomic::{AtomicU64, Ordering};

pub(crate) struct Node {
    pub(crate) copy: Object,
    id: u64,
    minted: u64,
    incarnation: u128,
    clock: HybridClock,
    additions: Additions,
}

impl Node {
    pub(crate) fn new(id: usize) -> Self {
        Self {
            copy: Object::default(),
            id: id as u64 + 1,
            minted: 0,
            incarnation: 1,
            clock: HybridClock::resume(Counter::default()),
            additions: Additions::default(),
        }
    }

    pub(crate) fn crash(&mut self) {
        self.incarnation += 1;
        self.additions = Additions::default();
    }

    /// Coordinates a write without storing the result.
    pub(crate) fn prepare(
        &mut self,
        intent: &Intent,
        now_ms: u64,
    ) -> Result<Coordinated, WriteRefused> {
        self.minted += 1;
        // Scramble the ID, so that the order of actors is unrelated to their age.
        let fresh_actor = Actor((self.id << 32 | self.minted).wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let incarnation = Incarnation(self.incarnation);
        let minter = Minter { incarnation, clock: &mut self.clock, now_ms, fresh_actor };
        let local = Some(self.copy.clone());
        match intent.action {
            Action::Add(by) => self.additions.coordinate(local, (intent, by), |_| 0, minter),
            _ => Object::coordinate(local, intent, minter),
        }
    }

    /// Coordinates and stores a write, and returns the context of the reply.
    pub(crate) fn try_apply(&mut self, intent: &Intent, now_ms: u64) -> Result<Seen, WriteRefused> {
        let done = self.prepare(intent, now_ms)?;
        let context = done.context(intent, now_ms);
        self.copy = done.object;
        Ok(context)
    }

    pub(crate) fn apply(&mut self, intent: &Intent, now_ms: u64) -> Seen {
        self.try_apply(intent, now_ms).unwrap()
    }

    /// Merges an object that arrived over the network.
    pub(crate) fn receive(&mut self, object: &Object) {
        let object = Object::decode(object.encode().into()).unwrap();
        self.additions.note(&object);
        self.copy.merge(&object);
    }
}

fn intent(
    action: Action,
    context: Option<Seen>,
    value: Option<&str>,
    ends_ms: Option<u64>,
) -> Intent {
    static REQUESTS: AtomicU64 = AtomicU64::new(1);
    let request = RequestId(REQUESTS.fetch_add(1, Ordering::Relaxed).into());
    let value = value.map(|text| Value::Plain(Bytes::copy_from_slice(text.as_bytes())));
    let record = Record { value, request, checksum: 0, rank: None, ends_ms };
    // The coordinator tried to read the other replicas and reached none.
    let read = ReplicaRead { merged: Object::default(), coverage: ReadCoverage::Partial };
    Intent { action, context, record, uses_metadata: true, read: Some(Box::new(read)) }
}

pub(crate) fn put(context: &Seen, value: &str, ends_ms: Option<u64>) -> Intent {
    intent(Action::Write, Some(context.clone()), Some(value), ends_ms)
}

pub(crate) fn delete(context: &Seen) -> Intent {
    intent(Action::Write, Some(context.clone()), None, None)
}

pub(crate) fn add(by: i64, ends_ms: Option<u64>) -> Intent {
    intent(Action::Add(by), Some(Seen::default()), Some(""), ends_ms)
}

pub(crate) fn touch(ends_ms: u64) -> Intent {
    intent(Action::Touch, Some(Seen::default()), Some(""), Some(ends_ms))
}

/// Returns the visible values as text, each with its expiry time.
pub(crate) fn values(object: &Object, now_ms: u64) -> Vec<(String, Option<u64>)> {
    let text =
        |record: &Record| String::from_utf8(record.value.as_ref().unwrap().stored().to_vec());
    let visible = object.visible(now_ms, |_| 0).into_iter();
    visible.map(|it| (text(&it.record).unwrap(), it.record.ends_ms)).collect()
}

/// Returns the length of a context in its HTTP text form. Also asserts that the context round-trips
/// through sealing.
pub(crate) fn text_length(seen: &Seen) -> usize {
    let key = Key::new(KeyspaceId::of("default"), Bytes::from_static(b"k")).unwrap();
    let sealer = Sealer::new(ClusterId(1), [7; 16]);
    let sealed = sealer.seal_seen(&key, seen);
    assert_eq!(sealer.open_seen(&key, &sealed).as_ref(), Ok(seen));
    proto_base::context::to_text(&sealed).len()
}
