//! What several messages carry, as it travels.

use bytes::Bytes;
use kvd_core::id::{Incarnation, KeyspaceId, LayoutId};
use kvd_core::key::Key;
use kvd_core::membership::start::Start;
use kvd_core::placement::layout::{Conflicts, Keyspace, Layout, LayoutError, Mode};
use kvd_core::value::Codec;
use kvd_net::errors::{self, Failure};
use proto::v1::{self, Compression, LayoutRef, NodeStart};

/// The version every node tells.
pub fn version() -> String {
    env!("CARGO_PKG_VERSION").to_owned()
}

/// A key of the keyspace a peer named by id. The peer may know a keyspace this node does not yet.
pub fn key_from_peer(keyspace: u64, key: Bytes) -> Result<Key, Failure> {
    Key::new(KeyspaceId(keyspace), key).map_err(|error| errors::key(&error))
}

/// The id of a layout that a message names; `None`: it names none.
pub fn layout_id(bytes: &[u8]) -> Option<LayoutId> {
    bytes.try_into().map(LayoutId::from_bytes).ok()
}

/// A layout's name.
pub fn layout_ref(layout: &Layout) -> LayoutRef {
    LayoutRef { id: layout.id().to_bytes().to_vec().into(), depth: layout.depth() }
}

/// A start of a node.
pub fn start_to_wire(start: Start) -> NodeStart {
    let Start { count, incarnation, recovered, knows_loss } = start;
    NodeStart { count, incarnation: incarnation.to_bytes().to_vec().into(), recovered, knows_loss }
}

/// The same, read; nothing if it is malformed.
pub fn start_from_wire(start: Option<&NodeStart>) -> Option<Start> {
    let NodeStart { count, incarnation, recovered, knows_loss } = start?;
    let incarnation = Incarnation::from_slice(incarnation)?;
    Some(Start { count: *count, incarnation, recovered: *recovered, knows_loss: *knows_loss })
}

/// Whether two messages of a node tell the same start of it.
pub fn is_same_start(start: Option<&NodeStart>, other: Option<&NodeStart>) -> bool {
    let name = |start: &NodeStart| (start.count, start.incarnation.clone());
    start.map(name) == other.map(name)
}

/// A keyspace.
pub fn keyspace_to_wire(keyspace: &Keyspace) -> v1::Keyspace {
    let compression = match keyspace.compression {
        None => Compression::Off,
        Some(Codec::Lz4) => Compression::Lz4,
        Some(Codec::Zstd) => Compression::Zstd,
    };
    let conflicts = match keyspace.conflicts {
        Conflicts::Siblings => v1::Conflicts::Siblings,
        Conflicts::Newest => v1::Conflicts::Newest,
        Conflicts::Never => v1::Conflicts::Unspecified,
    };
    let mode = match keyspace.is_linearizable() {
        true => v1::Mode::Linearizable,
        false => mode_to_wire(keyspace.mode),
    };
    v1::Keyspace {
        name: keyspace.name.clone(),
        n: keyspace.n.into(),
        r: keyspace.r.into(),
        w: keyspace.w.into(),
        mode: mode.into(),
        value_bytes_max: keyspace.value_bytes_max,
        compression: compression.into(),
        conflicts: conflicts.into(),
        ttl_ms: keyspace.ttl_ms,
        ttl_max_ms: keyspace.ttl_max_ms,
        group_by: keyspace.group_by.map(|byte| char::from(byte).to_string()).unwrap_or_default(),
    }
}

/// A keyspace as a client describes it; zeros stand for the usual.
pub fn keyspace_from_wire(asked: v1::Keyspace) -> Result<Keyspace, Failure> {
    let compression = match asked.compression() {
        Compression::Unspecified | Compression::Off => None,
        Compression::Lz4 => Some(Codec::Lz4),
        Compression::Zstd => Some(Codec::Zstd),
    };
    let is_linearizable = asked.mode == v1::Mode::Linearizable as i32;
    let conflicts = match v1::Conflicts::try_from(asked.conflicts) {
        Ok(v1::Conflicts::Unspecified | v1::Conflicts::Siblings) if is_linearizable => {
            Conflicts::Never
        }
        Ok(v1::Conflicts::Newest) if is_linearizable => {
            let why = "in a linearizable keyspace no two writes are of one time";
            return Err(errors::argument("the keyspace cannot be made", why));
        }
        Ok(v1::Conflicts::Unspecified | v1::Conflicts::Siblings) => Conflicts::Siblings,
        Ok(v1::Conflicts::Newest) => Conflicts::Newest,
        Err(_) => {
            return Err(errors::argument(
                "the keyspace cannot be made",
                "this kvd does not know its way with conflicts: upgrade the node",
            ));
        }
    };
    let usual = |asked: u32, usual: u32| {
        let asked = if asked == 0 { usual } else { asked };
        u8::try_from(asked).unwrap_or(u8::MAX) // refused below, as any number above N
    };
    let n = usual(asked.n, 3);
    let majority = u32::from(n) / 2 + 1;
    let keyspace = Keyspace {
        n,
        r: usual(asked.r, majority),
        w: usual(asked.w, majority),
        mode: match is_linearizable {
            true => Mode::Strict,
            false => mode_from_wire(Some(asked.mode), Mode::Sloppy),
        },
        compression,
        conflicts,
        ttl_ms: asked.ttl_ms,
        ttl_max_ms: asked.ttl_max_ms,
        group_by: match asked.group_by.as_bytes() {
            [] => None,
            [byte] => Some(*byte),
            _ => {
                return Err(errors::layout_refused(&LayoutError::GroupBy { keyspace: asked.name }));
            }
        },
        value_bytes_max: match asked.value_bytes_max {
            0 => proto::VALUE_BYTES_MAX,
            bytes => bytes,
        },
        name: asked.name,
        stamp: 1,
        generation: 0,
        made_as: None,
    };
    keyspace.check().map_err(|error| errors::layout_refused(&error))?;
    Ok(keyspace)
}

/// A keyspace's mode.
pub fn mode_to_wire(mode: Mode) -> v1::Mode {
    match mode {
        Mode::Sloppy => v1::Mode::Sloppy,
        Mode::Strict => v1::Mode::Strict,
    }
}

/// The mode that is asked for, or else the one there is `now`.
pub fn mode_from_wire(asked: Option<i32>, now: Mode) -> Mode {
    match asked.map(v1::Mode::try_from) {
        Some(Ok(v1::Mode::Sloppy)) => Mode::Sloppy,
        Some(Ok(v1::Mode::Strict)) => Mode::Strict,
        _ => now,
    }
}

/// N, R or W that is asked for, or else the one there is `now`. One that is too large is refused by
/// [`Keyspace::check`].
pub fn count_from_wire(asked: Option<u32>, now: u8) -> u8 {
    asked.map_or(now, |asked| u8::try_from(asked).unwrap_or(u8::MAX))
}
