//! The cursor with which a client resumes a watch on any node. Nodes keep no state for it.
//!
//! A cursor is a version byte, the progress of the watch and a seal. The seal also covers the target
//! and its keyspace ID, so a cursor is invalid for another target and after a truncation.

use super::group::{FollowedList, GroupWatch, Phase, Purpose};
use super::list::Position;
use super::view::ClientView;
use super::{StateHash, Target};
use crate::id::Uid;
use crate::version::context::ContextSealer;
use bytes::{Buf, BufMut, Bytes};

const VERSION: u8 = 1;

/// The part of a [`ClientView`] that a cursor carries. A cursor must fit into a URL.
const CURSOR_RECENT_KEYS_MAX: usize = 16;
const CURSOR_EXPIRY_BYTES_MAX: usize = 1024;

/// The progress of a watch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Progress {
    /// The state of the key that the client last received, or `None` before the snapshot.
    Key(Option<StateHash>),
    /// The progress of a group watch.
    Group(Box<GroupWatch>),
}

impl Progress {
    /// Decodes a cursor. Returns the progress of a new watch if the cursor is empty or was not issued
    /// for `target` in a format that this build supports.
    pub fn open(sealer: &ContextSealer, target: &Target, cursor: &[u8]) -> Self {
        let body = cursor.split_last_chunk().and_then(|(body, seal)| {
            let is_genuine = compute_seal(sealer, target, body) == u128::from_be_bytes(*seal);
            body.strip_prefix(&[VERSION]).filter(|_| is_genuine)
        });
        match target.is_group {
            true => Self::Group(Box::new(body.and_then(decode_group).unwrap_or_default())),
            false => Self::Key(body.and_then(|mut body| body.try_get_u64().ok()).map(StateHash)),
        }
    }

    /// Encodes the progress as a cursor.
    pub fn seal(&self, sealer: &ContextSealer, target: &Target) -> Bytes {
        let mut out = vec![VERSION];
        match self {
            Self::Key(hash) => hash.iter().for_each(|hash| out.put_u64(hash.0)),
            Self::Group(watch) => encode_group(&mut out, watch),
        }
        let seal = compute_seal(sealer, target, &out);
        out.put_u128(seal);
        out.into()
    }
}

fn compute_seal(sealer: &ContextSealer, target: &Target, body: &[u8]) -> u128 {
    // The prefix keeps a cursor's seal from being valid for a causal context.
    let mut bytes = b"watch".to_vec();
    bytes.put_u64(target.key.keyspace().0);
    bytes.put_u8(target.is_group.into());
    put_key(&mut bytes, target.key.bytes());
    bytes.put_slice(body);
    sealer.compute_mac(&bytes)
}

fn encode_group(out: &mut Vec<u8>, watch: &GroupWatch) {
    put_all(out, &watch.lists, |out, list| {
        out.put_u128(list.replica.0);
        put_position(out, &list.position);
        out.put_u8(list.is_anchored.into());
    });
    match &watch.phase {
        Phase::Following => out.put_u8(0),
        Phase::Paging { after, through } => {
            out.put_u8(1);
            put_key(out, after);
            put_all(out, through, put_position);
        }
        Phase::Listing { after, purpose } => {
            let (tag, argument) = match *purpose {
                Purpose::Snapshot => (2, 0),
                Purpose::Verify(digest) => (3, digest),
                Purpose::Sweep(since_ms) => (4, since_ms),
            };
            out.put_u8(tag);
            put_key(out, after);
            out.put_u64(argument);
        }
    }
    let mut view = watch.view.clone();
    view.limit_recent(CURSOR_RECENT_KEYS_MAX);
    view.limit_expiries(CURSOR_EXPIRY_BYTES_MAX);
    put_all(out, &view.recent, |out, (key, hash)| {
        out.put_u64(*key);
        out.put_u64(hash.0);
    });
    out.put_u8(view.is_complete.into());
    put_all(out, view.digest.as_slice(), |out, digest| out.put_u64(*digest));
    put_all(out, &view.expiries, |out, (at_ms, key)| {
        out.put_u64(*at_ms);
        put_key(out, key);
    });
    out.put_u64(view.horizon_ms);
    out.put_u64(watch.swept_at_ms);
    out.put_u8(watch.owes_reply.into());
}

pub(super) fn decode_group(mut body: &[u8]) -> Option<GroupWatch> {
    let body = &mut body;
    let lists = get_all(body, |body| {
        let replica = Uid(body.try_get_u128().ok()?);
        Some(FollowedList { replica, position: get_position(body)?, is_anchored: get_flag(body)? })
    })?;
    let phase = match body.try_get_u8().ok()? {
        0 => Phase::Following,
        1 => Phase::Paging { after: get_key(body)?, through: get_all(body, get_position)? },
        tag => {
            let (after, argument) = (get_key(body)?, get_u64(body)?);
            let purpose = match tag {
                2 => Purpose::Snapshot,
                3 => Purpose::Verify(argument),
                4 => Purpose::Sweep(argument),
                _ => return None,
            };
            Phase::Listing { after, purpose }
        }
    };
    let view = ClientView {
        recent: get_all(body, |body| Some((get_u64(body)?, StateHash(get_u64(body)?))))?,
        is_complete: get_flag(body)?,
        digest: get_all(body, get_u64)?.pop(),
        expiries: get_all(body, |body| Some((get_u64(body)?, get_key(body)?)))?,
        horizon_ms: get_u64(body)?,
    };
    let (swept_at_ms, owes_reply) = (get_u64(body)?, get_flag(body)?);
    body.is_empty().then_some(GroupWatch { lists, phase, view, swept_at_ms, owes_reply })
}

fn put_all<T>(out: &mut Vec<u8>, items: &[T], put: impl Fn(&mut Vec<u8>, &T)) {
    out.put_u8(items.len() as u8); // every list in a cursor has a much lower limit
    items.iter().for_each(|item| put(out, item));
}

fn get_all<T>(body: &mut &[u8], get: impl Fn(&mut &[u8]) -> Option<T>) -> Option<Vec<T>> {
    (0..body.try_get_u8().ok()?).map(|_| get(body)).collect()
}

fn put_position(out: &mut Vec<u8>, position: &Position) {
    out.put_u64(position.list);
    out.put_u64(position.sequence);
}

fn get_position(body: &mut &[u8]) -> Option<Position> {
    Some(Position { list: get_u64(body)?, sequence: get_u64(body)? })
}

fn put_key(out: &mut Vec<u8>, key: &[u8]) {
    out.put_u16(key.len() as u16);
    out.put_slice(key);
}

fn get_key(body: &mut &[u8]) -> Option<Bytes> {
    let length = body.try_get_u16().ok()?.into();
    (length <= body.len()).then(|| body.copy_to_bytes(length))
}

fn get_u64(body: &mut &[u8]) -> Option<u64> {
    body.try_get_u64().ok()
}

fn get_flag(body: &mut &[u8]) -> Option<bool> {
    Some(body.try_get_u8().ok()? != 0)
}
