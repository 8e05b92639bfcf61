//! Decides when a member that is down is marked out, and when it gets its partitions back.
//!
//! A member that is out remains a member, so a wrong decision costs only data transfers. The guards
//! prevent transfers that could not complete or that would overload the remaining nodes.

use crate::id::Uid;
use crate::placement::history::History;
use crate::placement::layout::{Keyspace, Layout, Member};
use proto_base::prose::format_duration;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;

/// The valid values of the `out_after` setting, apart from 0.
pub const OUT_AFTER_MS: RangeInclusive<u64> = 10_000..=30 * 86_400_000;
/// The `out_after` setting of a new cluster. It is long enough for a reboot.
pub const OUT_AFTER_DEFAULT_MS: u64 = 30 * 60_000;
/// The maximum duration of a maintenance hold.
pub const HOLD_MS_MAX: u64 = 30 * 86_400_000;
/// The largest share of a region that may be down or out, unless it is a single node.
const UNAVAILABLE_PERCENT_MAX: usize = 10;
/// The minimum time for which a member must be up before partitions are moved to it automatically.
const RETURN_DELAY_MIN_MS: u64 = 10_000;

/// A condition that prevents an automatic change.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Guard {
    #[error("it is on a maintenance hold for another {}", format_duration(*left_ms))]
    Hold { left_ms: u64 },
    #[error("rebalancing is paused")]
    Paused,
    #[error(
        "{unavailable} of {members} nodes in its region are down or out, and the limit is {allowed}"
    )]
    TooManyDown { unavailable: usize, members: usize, allowed: usize },
    #[error("all of zone {0} is down")]
    ZoneDown(String),
    #[error("too few nodes would remain for the replicas of keyspace {0}")]
    TooFewNodes(String),
    #[error("too few zones would remain for the replicas of keyspace {0}")]
    TooFewZones(String),
    #[error("the quorums of keyspace {0} require every replica")]
    Quorum(String),
    #[error("another automatic operation is running in its region")]
    Busy,
}

/// Checks the guards that apply to every automatic change for member `uid`.
pub fn check_movable(history: &History, uid: Uid, now_ms: u64) -> Result<(), Guard> {
    match history.head().outage(uid).held_until_ms.saturating_sub(now_ms) {
        0 if history.control().paused => Err(Guard::Paused),
        0 => Ok(()),
        left_ms => Err(Guard::Hold { left_ms }),
    }
}

/// The availability of one region, from which the guards of all its members are evaluated.
pub struct RegionOutage<'a> {
    history: &'a History,
    available: Vec<&'a Member>,
    unavailable: Vec<&'a Member>,
    available_zones: BTreeSet<&'a String>,
}

impl<'a> RegionOutage<'a> {
    /// Examines the region of `member`. `down` contains the members that are not known to be up.
    pub fn new(history: &'a History, member: &Member, down: &BTreeSet<Uid>) -> Self {
        let head = history.head();
        let members = head.members().iter().filter(|it| it.region == member.region);
        let (unavailable, available): (_, Vec<_>) =
            members.partition(|it| down.contains(&it.uid) || head.outage(it.uid).is_out);
        let available_zones = available.iter().map(|it| &it.zone).collect();
        Self { history, available, unavailable, available_zones }
    }

    /// Checks that `member`, which is down, may be marked out.
    pub fn check_out(&self, member: &Member, now_ms: u64) -> Result<(), Guard> {
        let (history, head) = (self.history, self.history.head());
        check_movable(history, member.uid, now_ms)?;
        let (unavailable, members) =
            (self.unavailable.len(), self.unavailable.len() + self.available.len());
        let allowed = (members * UNAVAILABLE_PERCENT_MAX / 100).max(1);
        if unavailable > allowed {
            return Err(Guard::TooManyDown { unavailable, members, allowed });
        }
        let loses_zone = !self.available_zones.contains(&member.zone);
        if loses_zone
            && self.unavailable.iter().any(|it| it.zone == member.zone && it.uid != member.uid)
        {
            return Err(Guard::ZoneDown(member.zone.clone()));
        }
        for keyspace in head.keyspaces().values() {
            let Some((_, n)) = keyspace.region_counts().find(|(it, _)| **it == member.region)
            else {
                continue;
            };
            let guard = match () {
                () if self.available.len() < n.into() => Guard::TooFewNodes,
                () if loses_zone && self.available_zones.len() < n.min(head.spread()).into() => {
                    Guard::TooFewZones
                }
                () if !can_move_without_one(keyspace, n) => Guard::Quorum,
                () => continue,
            };
            return Err(guard(keyspace.name.clone()));
        }
        let oldest = &history.layouts()[0];
        let is_moving = |uid: Uid| {
            oldest.outage(uid).is_out != head.outage(uid).is_out
                && history.region_of(uid) == Some(&member.region)
        };
        // An operation that is waiting for this member can complete only once the member is out.
        let is_awaited =
            || history.settlement().find_wait_reason(member.uid, &[member.uid].into()).is_some();
        match oldest.awaited_members().chain(head.awaited_members()).any(is_moving) && !is_awaited()
        {
            true => Err(Guard::Busy),
            false => Ok(()),
        }
    }
}

/// Returns whether a partition can move while one of its `regional_n` replicas in a region is down.
fn can_move_without_one(keyspace: &Keyspace, regional_n: u8) -> bool {
    let n = if keyspace.is_global { keyspace.n } else { regional_n };
    keyspace.w < n && (keyspace.w > 1 || keyspace.r < n)
}

/// Returns how long a member must stay up before it gets its share of the partitions.
pub fn return_delay_ms(layout: &Layout, uid: Uid) -> u64 {
    let outage = layout.outage(uid);
    let interval = layout.out_after_ms().filter(|_| outage.is_out).unwrap_or(0);
    interval.saturating_mul(2_u64.saturating_pow(outage.relapses.into())).max(RETURN_DELAY_MIN_MS)
}

/// How long a neighbor has observed a member in its current state, on the neighbor's monotonic clock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Observation {
    Up { for_ms: u64 },
    Down { for_ms: u64 },
}

/// Returns whether a majority of `neighbors` have observed at least `claim`. A member that any
/// neighbor can reach is not down.
pub fn is_confirmed(claim: Observation, observations: &[Observation], neighbors: usize) -> bool {
    let mut confirmations = 0;
    for observation in observations {
        match (claim, *observation) {
            (Observation::Down { .. }, Observation::Up { .. }) => return false,
            (Observation::Up { .. }, Observation::Down { .. }) => {}
            (Observation::Up { for_ms: needed }, Observation::Up { for_ms })
            | (Observation::Down { for_ms: needed }, Observation::Down { for_ms }) => {
                confirmations += usize::from(for_ms >= needed);
            }
        }
    }
    2 * confirmations > neighbors
}
