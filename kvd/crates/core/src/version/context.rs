//! The causal context that a client passes from a get to its next put. The context records which
//! writes the client has seen. A forged context could erase data by claiming to supersede values
//! that the client never saw. Each context is therefore authenticated (sealed) with a secret that
//! is generated when the cluster is created and is never exposed.
//!
//! The encoding is big-endian: version u8 = 1 to 3 · cluster id u128 · key hash u128 · clock ·
//! writes · counter · seal u128. Only version 3 has writes: n u32 · n × write, as in a receipt.
//! Version 2 always has a counter, and version 3 may have one: stage u32 · sum u64 · n u8 · n ×
//! (actor u64, position) · version u64 and hash u64 of the older parts, if there are any. The seal is
//! the SipHash-2-4-128 (Aumasson and Bernstein, 2012) of all preceding bytes.

use crate::id::ClusterId;
use crate::key::Key;
use crate::version::hlc::Counter;
use crate::version::object::encoding::{decode_clock, encode_clock};
use crate::version::object::metadata::{decode_position, encode_position};
use crate::version::object::{
    CausalContext, CounterContext, DecodeError, KnownWrite, OlderPartsFingerprint,
};
use crate::version::vector::{Actor, Clock};
use bytes::{Buf, BufMut, Bytes};
use siphasher::sip128::{Hasher128, SipHasher24};
use std::hash::Hasher;

const VERSION_PLAIN: u8 = 1;
const VERSION_COUNTER: u8 = 2;
const VERSION: u8 = 3;
const HEAD_BYTES: usize = 1 + 16 + 16;
const SEAL_BYTES: usize = 16;

/// The maximum accepted size of a causal context, in bytes. Only older releases issue contexts as
/// large as several KiB.
pub const CONTEXT_BYTES_MAX: usize = 64 * 1024;

/// Creates and verifies the causal contexts of one cluster.
#[derive(Clone)]
pub struct ContextSealer {
    cluster: ClusterId,
    secret: [u8; 16],
}

/// The reason a causal context is rejected.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ContextError {
    /// The context is truncated, is too long, or has been modified.
    #[error("the causal context is corrupt or was not issued by this cluster")]
    Invalid,
    /// The context belongs to a different cluster, keyspace or key.
    #[error("the context belongs to another {0}")]
    Mismatch(&'static str),
    /// The context was issued by a newer release of kvd.
    #[error(
        "unsupported causal context version {0}: this build supports versions {VERSION_PLAIN} to \
         {VERSION}"
    )]
    UnknownVersion(u8),
}

impl ContextSealer {
    /// Creates a sealer for `cluster` with the cluster's secret.
    pub fn new(cluster: ClusterId, secret: [u8; 16]) -> Self {
        Self { cluster, secret }
    }

    /// Encodes and signs a causal context for `key`. The context covers the writes in `clock`.
    pub fn seal(&self, key: &Key, clock: &Clock) -> Vec<u8> {
        self.seal_parts(key, clock, &[], None)
    }

    /// Encodes and signs the causal context `seen` for `key`. Returns an empty byte string if the
    /// context covers no writes.
    pub fn seal_context(&self, key: &Key, seen: &CausalContext) -> Bytes {
        match seen.is_empty() {
            true => Bytes::new(),
            false => self.seal_parts(key, &seen.clock, &seen.writes, seen.counter.as_ref()).into(),
        }
    }

    fn seal_parts(
        &self,
        key: &Key,
        clock: &Clock,
        writes: &[KnownWrite],
        counter: Option<&CounterContext>,
    ) -> Vec<u8> {
        let entry_bytes = 16 * clock.upto().len() + size_of_val(writes);
        let mut out = Vec::with_capacity(HEAD_BYTES + 8 + entry_bytes + SEAL_BYTES);
        out.put_u8(match (writes, counter) {
            ([], None) => VERSION_PLAIN,
            ([], Some(_)) => VERSION_COUNTER,
            _ => VERSION,
        });
        out.put_u128(self.cluster.0);
        out.put_u128(hash_key(key));
        encode_clock(&mut out, clock);
        if !writes.is_empty() {
            out.put_u32(writes.len() as u32);
            writes.iter().for_each(|write| write.encode(&mut out));
        }
        counter.into_iter().for_each(|counter| encode_counter_context(&mut out, counter));
        let seal = self.compute_mac(&out);
        out.put_u128(seal);
        out
    }

    /// Verifies an encoded causal context and returns only its version vector. See
    /// [`ContextSealer::open_context`].
    pub fn open(&self, key: &Key, context: &Bytes) -> Result<Clock, ContextError> {
        self.open_context(key, context).map(|seen| seen.clock)
    }

    /// Verifies and decodes a causal context for `key`. An empty byte string is a valid context
    /// that covers no writes.
    ///
    /// The timestamps in the context are not checked against the local clock. They are known to be
    /// genuine, because only this cluster can seal a context, and a node whose clock is behind must
    /// not reject timestamps that other nodes generated.
    pub fn open_context(&self, key: &Key, context: &Bytes) -> Result<CausalContext, ContextError> {
        if context.is_empty() {
            return Ok(CausalContext::default());
        }
        if context.len() < HEAD_BYTES + SEAL_BYTES || context.len() > CONTEXT_BYTES_MAX {
            return Err(ContextError::Invalid);
        }
        if !(VERSION_PLAIN..=VERSION).contains(&context[0]) {
            return Err(ContextError::UnknownVersion(context[0]));
        }
        let mut body = context.slice(1..context.len() - SEAL_BYTES);
        let mut seal = context.slice(context.len() - SEAL_BYTES..);
        // Another cluster's seal cannot be verified here, so report the mismatch instead of
        // corruption.
        if body.get_u128() != self.cluster.0 {
            return Err(ContextError::Mismatch("cluster"));
        }
        if self.compute_mac(&context[..context.len() - SEAL_BYTES]) != seal.get_u128() {
            return Err(ContextError::Invalid);
        }
        if body.get_u128() != hash_key(key) {
            return Err(ContextError::Mismatch("key or keyspace, or predates a truncation"));
        }
        let clock = decode_clock(&mut body).map_err(|_| ContextError::Invalid)?;
        let writes = (context[0] == VERSION).then(|| decode_writes(&mut body)).transpose();
        let writes = writes.map_err(|_| ContextError::Invalid)?.unwrap_or_default();
        let has_counter =
            context[0] == VERSION_COUNTER || (context[0] == VERSION && !body.is_empty());
        let counter = has_counter.then(|| decode_counter_context(&mut body)).transpose();
        let counter = counter.map_err(|_| ContextError::Invalid)?;
        if !body.is_empty() {
            return Err(ContextError::Invalid);
        }
        Ok(CausalContext { clock, counter, writes })
    }

    pub(crate) fn compute_mac(&self, bytes: &[u8]) -> u128 {
        let mut hasher = SipHasher24::new_with_key(&self.secret);
        hasher.write(bytes);
        hasher.finish128().as_u128()
    }
}

fn decode_writes(body: &mut Bytes) -> Result<Vec<KnownWrite>, DecodeError> {
    (0..body.try_get_u32()?).map(|_| KnownWrite::decode(body)).collect()
}

fn encode_counter_context(out: &mut Vec<u8>, counter: &CounterContext) {
    out.put_u32(counter.stage);
    out.put_u64(counter.sum);
    out.put_u8(counter.positions.len() as u8);
    for (actor, position) in &counter.positions {
        out.put_u64(actor.0);
        encode_position(out, *position);
    }
    if let Some(older) = counter.older {
        out.put_u64(older.through.0);
        out.put_u64(older.hash);
    }
}

fn decode_counter_context(body: &mut Bytes) -> Result<CounterContext, DecodeError> {
    let (stage, sum) = (body.try_get_u32()?, body.try_get_u64()?);
    let positions =
        (0..body.try_get_u8()?).map(|_| Ok((Actor(body.try_get_u64()?), decode_position(body)?)));
    let positions = positions.collect::<Result<_, DecodeError>>()?;
    let older = match body.is_empty() {
        true => None,
        false => Some(OlderPartsFingerprint {
            through: Counter(body.try_get_u64()?),
            hash: body.try_get_u64()?,
        }),
    };
    Ok(CounterContext { stage, sum, positions, older })
}

/// Hashes a key so that a causal context can be bound to that key. The hash needs no secret,
/// because it only has to distinguish one key from another.
fn hash_key(key: &Key) -> u128 {
    let mut hasher = SipHasher24::new();
    hasher.write(&key.keyspace().0.to_be_bytes());
    hasher.write(key.bytes());
    hasher.finish128().as_u128()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::KeyspaceId;
    use crate::version::hlc::Counter;
    use crate::version::vector::{Actor, Dot};
    use proptest::prelude::*;

    fn make_key(name: &str) -> Key {
        Key::new(KeyspaceId::from_name("default"), Bytes::copy_from_slice(name.as_bytes())).unwrap()
    }

    fn make_sealer() -> ContextSealer {
        ContextSealer::new(ClusterId(1), [7; 16])
    }

    fn sample_clock() -> Clock {
        let mut clock = Clock::from_dots([Dot { actor: Actor(3), counter: Counter::at_ms(50) }]);
        clock.advance(Dot { actor: Actor(4), counter: Counter::at_ms(60) });
        clock
    }

    #[test]
    fn sealed_context_round_trips() {
        let context = make_sealer().seal(&make_key("k"), &sample_clock()).into();
        assert_eq!(make_sealer().open(&make_key("k"), &context), Ok(sample_clock()));
        assert_eq!(make_sealer().open(&make_key("k"), &Bytes::new()), Ok(Clock::new()));
    }

    #[test]
    fn a_context_is_bound_to_key_keyspace_cluster_and_secret() {
        let context: Bytes = make_sealer().seal(&make_key("k"), &sample_clock()).into();
        let open = |sealer: &ContextSealer, key: &Key| sealer.open(key, &context).unwrap_err();
        let elsewhere = Key::new(KeyspaceId::from_name("other"), Bytes::from_static(b"k")).unwrap();
        let wrong_key = ContextError::Mismatch("key or keyspace, or predates a truncation");
        assert_eq!(open(&make_sealer(), &make_key("other")), wrong_key);
        assert_eq!(open(&make_sealer(), &elsewhere), wrong_key);
        let other = ContextSealer::new(ClusterId(2), [7; 16]);
        assert_eq!(open(&other, &make_key("k")), ContextError::Mismatch("cluster"));
        let forger = ContextSealer::new(ClusterId(1), [8; 16]);
        assert_eq!(open(&forger, &make_key("k")), ContextError::Invalid);
    }

    #[test]
    fn context_with_future_timestamp_is_accepted() {
        let ahead = Clock::from_dots([Dot { actor: Actor(1), counter: Counter::at_ms(1 << 45) }]);
        let context = make_sealer().seal(&make_key("k"), &ahead).into();
        assert_eq!(make_sealer().open(&make_key("k"), &context), Ok(ahead));
    }

    proptest! {
        #[test]
        fn any_bit_flip_in_a_context_is_detected(at in any::<prop::sample::Index>(), bit in 0u8..8) {
            let mut context = make_sealer().seal(&make_key("k"), &sample_clock());
            let at = at.index(context.len());
            context[at] ^= 1 << bit;
            prop_assert!(make_sealer().open(&make_key("k"), &context.into()).is_err());
        }

        #[test]
        fn random_bytes_are_rejected_without_panicking(bytes in prop::collection::vec(any::<u8>(), 1..300)) {
            prop_assert!(make_sealer().open(&make_key("k"), &bytes.into()).is_err());
        }
    }
}
