//! Feature gates. Tracks the protocol level that each member supports and the level that the
//! cluster may use.
//!
//! Every member announces the highest level it supports. Once all members support a level, any node may
//! activate it. Activation is permanent, and every message between nodes carries the active level.
//!
//! Safety does not depend on the announcements being current. When a message carries a higher
//! active level, the receiver persists that level before processing the message. Nodes also reject
//! peers that do not support the active level. A stale announcement can therefore lock out a member
//! that was just downgraded, but it cannot make that member misread data.

use crate::id::Uid;
use sha2::{Digest, Sha256};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;

/// A protocol level. Each level includes the features of all lower levels.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Level(pub u32);

impl Level {
    /// The lowest protocol level at which this build runs, which is that of the previous release. The
    /// data of a cluster at a lower level must be [migrated](super::migration) first.
    pub const OLDEST: Self = Self(proto_base::PROTOCOL_LEVEL_MIN);

    /// The highest protocol level that this build supports.
    pub const NEWEST: Self = Self(proto_base::PROTOCOL_LEVEL);

    /// Returns whether a node that supports level `supported` may participate in a cluster whose
    /// active level is `self`.
    pub fn admits(self, supported: Self) -> bool {
        self <= supported
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A feature that can be used only if every member supports it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Feature {
    /// The marking of a counter's initial value in object metadata.
    InitialValues,
    /// The marking of a lease whose start time a majority of the clocks confirmed.
    ConfirmedLeases,
    /// The origin of a low replication factor, which uses a layout encoding that older nodes cannot
    /// decode.
    NOrigins,
    /// Dropping only the hints whose writes are stored on enough replicas.
    SafeHintDrops,
    /// Listing the keys that had a corrupt copy, and persisting those that may be outdated.
    DamagedKeys,
    /// Acknowledging that keys may be missing with an admin request.
    LossAcknowledgement,
    /// A collection horizon that is derived from the collected versions.
    ExactHorizons,
}

impl Feature {
    /// Returns the lowest protocol level that supports the feature.
    pub const fn level(self) -> Level {
        match self {
            Self::InitialValues
            | Self::ConfirmedLeases
            | Self::NOrigins
            | Self::SafeHintDrops
            | Self::DamagedKeys
            | Self::LossAcknowledgement
            | Self::ExactHorizons => Level(13),
        }
    }

    /// Returns the feature's name for use in error messages.
    pub const fn description(self) -> &'static str {
        match self {
            Self::InitialValues => "detecting concurrent initial values of a counter",
            Self::ConfirmedLeases => "expiring linearizable values by the wall clock",
            Self::NOrigins => "recording the origin of a replication factor",
            Self::SafeHintDrops => "dropping hints without --force=data-loss",
            Self::DamagedKeys => "listing damaged keys",
            Self::LossAcknowledgement => "acknowledging a data loss",
            Self::ExactHorizons => "recording the times of collected versions",
        }
    }
}

/// The protocol level and build information that a member announced.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Announcement {
    /// The member's start count (number of process starts) at the time of the announcement.
    /// Announcements are ordered by this count rather than by protocol level, because a restart may
    /// be either an upgrade or a downgrade.
    pub start: u64,
    /// The highest protocol level that the member supports.
    pub level: Level,
    /// The member's software version; empty if unknown.
    pub version: String,
    /// The commit that the member was built from; empty if unknown.
    pub commit: String,
}

impl Announcement {
    /// Returns a sort key that totally orders announcements, so that all nodes choose the same one.
    /// If two announcements have the same start count, the lower protocol level wins, because that
    /// choice can only delay activation.
    fn precedence(&self) -> impl Ord {
        (self.start, Reverse(self.level), &self.version, &self.commit)
    }
}

/// The latest protocol level announcement from each member.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Announcements(BTreeMap<Uid, Announcement>);

impl Announcements {
    /// Records a member's announcement unless a newer one is already recorded. Returns whether the
    /// recorded announcement changed.
    pub fn merge(&mut self, member: Uid, announcement: Announcement) -> bool {
        let known = self.0.get(&member);
        let is_newer = known.is_none_or(|known| known.precedence() < announcement.precedence());
        if is_newer {
            self.0.insert(member, announcement);
        }
        is_newer
    }

    /// Returns a member's protocol level announcement. Returns `None` if there is none, or if it
    /// was made before the member's most recent startup (`last_start`), because the member may now
    /// be running a different build.
    pub fn current(&self, member: Uid, last_start: u64) -> Option<&Announcement> {
        self.0.get(&member).filter(|announcement| announcement.start >= last_start)
    }

    /// Removes the announcements of nodes that are no longer members, and returns the IDs of the
    /// removed nodes.
    pub fn retain(&mut self, is_member: impl Fn(Uid) -> bool) -> Vec<Uid> {
        self.0.extract_if(.., |uid, _| !is_member(*uid)).map(|(uid, _)| uid).collect()
    }

    /// Iterates over all announcements, ordered by member.
    pub fn iter(&self) -> impl Iterator<Item = (Uid, &Announcement)> {
        self.0.iter().map(|(uid, announcement)| (*uid, announcement))
    }

    /// Returns a nonzero hash of the announcements. Two nodes compare their hashes to decide
    /// whether to exchange announcements. Start counts are not hashed, so an ordinary restart does
    /// not trigger an exchange.
    pub fn digest(&self) -> u64 {
        let mut hash = Sha256::new();
        for (uid, announcement) in &self.0 {
            hash.update(uid.to_bytes());
            hash.update(announcement.level.0.to_be_bytes());
            for text in [&announcement.version, &announcement.commit] {
                hash.update((text.len() as u64).to_be_bytes());
                hash.update(text);
            }
        }
        let hash: [u8; 32] = hash.finalize().into();
        u64::from_be_bytes(
            *hash.first_chunk().expect("a SHA-256 digest should have at least 8 bytes"),
        )
        .max(1)
    }
}

/// The cluster state that a node uses to decide whether to activate a protocol level.
#[derive(Clone, Copy, Debug)]
pub struct ActivationReadiness {
    /// The lowest protocol level among all members, including those that are down, joining or
    /// leaving.
    pub lowest: Level,
    /// The number of members.
    pub members: usize,
    /// The number of members that are up, including this node.
    pub up: usize,
    /// Whether every connected peer reports the same announcements and layout as this node.
    pub peers_agree: bool,
}

impl ActivationReadiness {
    /// Returns the protocol level to activate, if any.
    ///
    /// A level is activated only if a majority of the members is up and every connected peer has
    /// the same announcements and layout as this node. Otherwise, this node might be unaware that a
    /// member was downgraded or that a node running an older release has joined.
    pub fn level_to_activate(self, active: Level) -> Option<Level> {
        let is_informed = self.peers_agree && 2 * self.up > self.members;
        (is_informed && self.lowest > active).then_some(self.lowest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn make_announcement(start: u64, level: u32) -> Announcement {
        Announcement { start, level: Level(level), version: String::new(), commit: String::new() }
    }

    #[test]
    fn this_build_supports_its_newest_feature() {
        assert_eq!(Feature::NOrigins.level(), Level::NEWEST);
    }

    #[test]
    fn a_rollback_replaces_the_earlier_announcement() {
        let mut known = Announcements::default();
        assert!(known.merge(Uid(1), make_announcement(5, 3)));
        assert_eq!(
            known.current(Uid(1), 6),
            None,
            "the member has restarted since its announcement"
        );
        assert!(known.merge(Uid(1), make_announcement(6, 2)));
        assert!(!known.merge(Uid(1), make_announcement(5, 3)));
        assert_eq!(known.current(Uid(1), 6), Some(&make_announcement(6, 2)));
    }

    #[test]
    fn the_digest_changes_with_the_level_but_not_with_a_restart() {
        let mut known = Announcements::default();
        known.merge(Uid(1), make_announcement(1, 2));
        let before = known.digest();
        known.merge(Uid(1), make_announcement(2, 2));
        assert_eq!(known.digest(), before);
        known.merge(Uid(1), make_announcement(3, 3));
        assert_ne!(known.digest(), before);
        assert_eq!(known.retain(|_| false), [Uid(1)]);
    }

    #[test]
    fn activation_requires_agreeing_majority_and_never_lowers_level() {
        let ready = ActivationReadiness { lowest: Level(3), members: 4, up: 3, peers_agree: true };
        assert_eq!(ready.level_to_activate(Level(2)), Some(Level(3)));
        assert_eq!(ready.level_to_activate(Level(3)), None);
        assert_eq!(ready.level_to_activate(Level(4)), None);
        assert_eq!(ActivationReadiness { up: 2, ..ready }.level_to_activate(Level(2)), None);
        assert_eq!(
            ActivationReadiness { peers_agree: false, ..ready }.level_to_activate(Level(2)),
            None
        );
    }

    proptest! {
        #[test]
        fn the_order_of_announcements_does_not_matter(
            received in prop::collection::vec((0..3_u128, 0..3_u64, 1..4_u32), 0..12)
        ) {
            let (mut forward, mut backward) = (Announcements::default(), Announcements::default());
            for (uid, start, level) in &received {
                forward.merge(Uid(*uid), make_announcement(*start, *level));
            }
            for (uid, start, level) in received.iter().rev() {
                backward.merge(Uid(*uid), make_announcement(*start, *level));
            }
            prop_assert_eq!(forward, backward);
        }
    }
}
