//! The state machine that takes a node from a data loss back to normal service.
//!
//! A node has lost data if its disk may lack writes that it has acknowledged. It may then also store
//! values that have since been deleted. [`DataLoss::handle`] maps each [`Event`] to a list of
//! [`Effect`]s. The driver performs them in order, and reports [`Event::WriteFailed`] instead of
//! continuing if a write fails. Each list is ordered so that a crash after any effect is safe.
//!
//! | Phase | Serves and replicates its records | Counts toward read quorums |
//! |---|---|---|
//! | Checking in | After a delay | Yes |
//! | Intact | Yes | Yes |
//! | Unrecorded | No | No |
//! | Screening | No | In the partitions that it has already recovered |
//! | Recovering | Yes | In the partitions that it has recovered |
//!
//! The phase is not persisted. A restarted node derives it from the data-loss flag in its identity
//! file and from the [`Marker`] files, and repeats any screening and synchronization.

#[cfg(test)]
mod tests;

use super::read_eligibility::Recovery;
use std::sync::Arc;

/// A file in the store directory whose existence records a fact about a loss.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Marker {
    /// The time of the latest loss may not be durable yet, so the next start records it again.
    NewLoss,
    /// The node can list every key that the loss has affected. Without this marker, any key may be
    /// missing, so losing the marker cannot hide a loss.
    KnownKeys,
    /// Keys were unreadable, and it has not been established that they have other replicas.
    Unconfirmed,
    /// A write may be missing from every replica, and no operator has acknowledged the loss.
    Unrecovered,
}

/// A durable change to the data directory. Every write is idempotent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Write {
    /// Creates a marker.
    Set(Marker),
    /// Removes a marker.
    Clear(Marker),
    /// Sets the data-loss flag.
    SetFlag,
    /// Clears the data-loss flag.
    ClearFlag,
    /// Begins a new incarnation with this start count.
    StartCount(u64),
    /// Deletes the retained originals of damaged files.
    DeleteDamagedFiles,
}

/// A loss that the store detects while it is opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Damage {
    /// Files are missing, or come from different times.
    ReplacedFiles,
    /// Records are unreadable, and their keys are unknown.
    UnreadableKeys,
    /// Values are unreadable, and their records are marked as corrupt.
    UnreadableValues,
}

impl Damage {
    /// Returns the writes that must be durable before the store replaces the damaged files.
    pub fn writes(self, is_flag_set: bool) -> Vec<Write> {
        let scope = match self {
            Self::ReplacedFiles | Self::UnreadableKeys => Some(Write::Clear(Marker::KnownKeys)),
            // An earlier loss that has not been recovered yet keeps its scope.
            Self::UnreadableValues => (!is_flag_set).then_some(Write::Set(Marker::KnownKeys)),
        };
        let unconfirmed = (self == Self::UnreadableKeys).then_some(Write::Set(Marker::Unconfirmed));
        let writes = [Some(Write::Set(Marker::NewLoss)), scope, Some(Write::SetFlag), unconfirmed];
        writes.into_iter().flatten().collect()
    }
}

/// The state of the data directory when the node starts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Startup {
    /// The number of times that the node has started.
    pub count: u64,
    /// Whether the data-loss flag is set.
    pub is_flag_set: bool,
    /// Whether the time of any loss is stored. Older releases did not store it.
    pub has_loss_time: bool,
    /// The node's cluster membership.
    pub membership: Membership,
}

/// What a starting node knows about the other replicas of its keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Membership {
    /// The node has no cluster metadata. If it has lost that metadata, a peer sends it again.
    Unknown {
        /// Whether the store contains records or hints.
        has_data: bool,
    },
    /// The node belongs to a cluster.
    Member {
        /// Whether the cluster has other members.
        has_peers: bool,
        /// Whether the node is the only replica of any partition.
        is_sole_replica: bool,
    },
}

/// A peer's evidence that this node has lost data, from the weakest to the strongest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Evidence {
    /// The peer has recorded a higher WAL position than the node recovered at startup.
    LaterWalPosition,
    /// The peer has already recorded this start count for another start.
    LaterStart(u64),
}

/// A peer's report that this node has lost data.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Report {
    /// The reason for the report.
    pub evidence: Evidence,
    /// The name of the peer.
    pub peer_name: String,
}

/// Identifies one screening of the store. The result of an earlier screening is ignored.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct ScreeningId(u64);

/// Identifies one attempt to recover. Anti-entropy rounds from an earlier attempt prove nothing.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct RecoveryId(u64);

/// An input of the state machine.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Event {
    /// The store is open, and the node has yet to contact a peer.
    Started(Startup),
    /// The neighbors have had a chance to report a rollback.
    CheckedIn,
    /// A peer has reported a loss, or the node retries a report that it could not record.
    Reported(Report),
    /// The time that [`Effect::RecordLossTime`] has queued is durable. It applies to every loss that this
    /// process detects, because a disk is not replaced under a running process.
    LossTimeStored,
    /// Screening is about to remove versions from the node's records.
    StaleRecordsFound,
    /// A screening has checked every record and hint.
    Screened(ScreeningId),
    /// A neighbor that was down since this process started has made contact.
    NeighborReturned,
    /// Anti-entropy has made the given progress.
    Synchronized(RecoveryId, Recovery),
    /// A repair or a transfer may have missed a write that no replica has any longer.
    KeysMayBeMissing,
    /// An operator accepts that keys may be missing.
    Acknowledged,
    /// A write for the given event has failed. It may nevertheless have reached the disk.
    WriteFailed(Box<Event>),
}

/// A step that the driver performs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Effect {
    /// Changes the data directory.
    Write(Write),
    /// Prevents the node from resuming the incarnation from before its restart.
    AbandonIncarnation,
    /// Queues the time of the loss, which becomes durable before any write that is acknowledged later.
    RecordLossTime {
        /// The start count by which to offset the reported WAL position, if the loss has lowered it.
        offset_count: Option<u64>,
    },
    /// Makes this the current state, from which the fence, read eligibility and the status are derived.
    /// The driver raises the fence before it announces the state, because peers then accept the
    /// node's messages again.
    Publish(DataLoss),
    /// Informs the operator.
    Notify(Notice),
}

/// A transition that the operator must know about.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Notice {
    /// The node must not start, because unreadable keys have no other replica and would appear absent.
    SoleReplica,
    /// The node must not start, because it cannot tell whether unreadable keys have other replicas.
    UnknownReplicas,
    /// The node has recorded a reported loss during the start with the given count.
    LossRecorded(Report, u64),
    /// The node cannot record a reported loss.
    LossUnrecorded(Report),
    /// The node counts toward all read quorums again.
    Recovered,
    /// The damaged files must not be deleted yet, because the recovery has not ended.
    StillRecovering,
}

/// The access that clients and peers have to the node's records.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum Access {
    /// The node serves and replicates its records.
    #[default]
    Open,
    /// Requests wait until the neighbors have had a chance to report a rollback.
    CheckingIn,
    /// Requests fail until this screening has ended.
    Screening(ScreeningId),
}

#[derive(Clone, PartialEq, Eq, Default, Debug)]
enum Phase {
    CheckingIn,
    #[default]
    Intact,
    /// The peer may be gone before it can repeat its report, so the node keeps the report itself.
    Unrecorded(Report),
    Screening,
    Recovering,
}

/// A node's state with respect to data loss.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct DataLoss {
    phase: Phase,
    start_count: u64,
    /// Whether this process has recorded a loss of unknown keys. A loss from before the restart does not
    /// count, because a snapshot that was taken during its recovery may have been restored since.
    knows_loss: bool,
    screening: ScreeningId,
    recovery: RecoveryId,
    progress: Arc<Recovery>,
}

impl DataLoss {
    /// Returns the access that clients and peers have to the node's records.
    pub fn access(&self) -> Access {
        match self.phase {
            Phase::CheckingIn => Access::CheckingIn,
            Phase::Intact | Phase::Recovering => Access::Open,
            Phase::Unrecorded(_) | Phase::Screening => Access::Screening(self.screening),
        }
    }

    /// Returns the current recovery and its progress, or `None` if the node counts toward all quorums.
    pub fn recovery(&self) -> Option<(RecoveryId, &Arc<Recovery>)> {
        let is_intact = matches!(self.phase, Phase::CheckingIn | Phase::Intact);
        (!is_intact).then_some((self.recovery, &self.progress))
    }

    /// Returns whether the node announces that it knows of its loss, so that peers stop reporting it.
    pub fn knows_loss(&self) -> bool {
        self.knows_loss
    }

    /// Returns the report that the node has yet to record.
    pub fn unrecorded_report(&self) -> Option<&Report> {
        let Phase::Unrecorded(report) = &self.phase else { return None };
        Some(report)
    }

    /// Returns the effects of an event. `is_set` returns whether a marker exists.
    pub fn handle(&self, event: &Event, is_set: impl Fn(Marker) -> bool) -> Vec<Effect> {
        match event {
            Event::Started(startup) => Self::start(*startup, is_set),
            Event::CheckedIn if self.phase == Phase::CheckingIn => {
                vec![Effect::Publish(self.enter(Phase::Intact))]
            }
            Event::Reported(report) => self.record(self.choose_strongest(report)),
            Event::LossTimeStored => vec![Effect::Write(Write::Clear(Marker::NewLoss))],
            // The node may have synchronized with the only other replica that stores a removed version.
            // The flag is set again because a failed attempt to clear it may have reached the disk.
            Event::StaleRecordsFound => {
                vec![
                    Effect::Write(Write::SetFlag),
                    Effect::Publish(self.clone().restart_recovery()),
                ]
            }
            Event::Screened(id) if self.phase == Phase::Screening && *id == self.screening => {
                vec![Effect::Publish(self.enter(Phase::Recovering))]
            }
            // The node may have copied deleted values from a replica whose rollback only that neighbor
            // can detect.
            Event::NeighborReturned if self.phase == Phase::Recovering => {
                vec![Effect::Publish(self.enter(Phase::Screening))]
            }
            Event::Synchronized(id, progress)
                if self.phase == Phase::Recovering && *id == self.recovery =>
            {
                self.advance(progress, is_set)
            }
            Event::KeysMayBeMissing if !is_set(Marker::Unrecovered) => {
                vec![Effect::Write(Write::Set(Marker::Unrecovered))]
            }
            Event::Acknowledged if self.recovery().is_some() => {
                vec![Effect::Notify(Notice::StillRecovering)]
            }
            Event::Acknowledged if is_set(Marker::Unrecovered) => {
                [Write::DeleteDamagedFiles, Write::Clear(Marker::Unrecovered)]
                    .map(Effect::Write)
                    .into()
            }
            Event::WriteFailed(event) => self.handle_failure(event),
            _ => Vec::new(),
        }
    }

    fn start(startup: Startup, is_set: impl Fn(Marker) -> bool) -> Vec<Effect> {
        let Startup { count, is_flag_set, has_loss_time, membership } = startup;
        let mut effects = Vec::new();
        if is_set(Marker::Unconfirmed) {
            match membership {
                Membership::Unknown { .. } => return vec![Effect::Notify(Notice::UnknownReplicas)],
                Membership::Member { is_sole_replica: true, .. } => {
                    return vec![Effect::Notify(Notice::SoleReplica)];
                }
                Membership::Member { .. } => {
                    effects.push(Effect::Write(Write::Clear(Marker::Unconfirmed)));
                }
            }
        }

        // A loss of known keys does not lower the WAL position, so peers must still check that position.
        let is_new = is_flag_set && (is_set(Marker::NewLoss) || !has_loss_time);
        let knows_loss = is_new && !is_set(Marker::KnownKeys);
        if is_new {
            effects.push(Effect::RecordLossTime { offset_count: knows_loss.then_some(count) });
        }

        // One neighbor's confirmation does not end the check-in, because it may have been restored too.
        let phase = match (is_flag_set, membership) {
            (false, Membership::Member { has_peers: true, .. }) => Phase::CheckingIn,
            (false, _) => Phase::Intact,
            (true, Membership::Member { has_peers: true, .. }) => Phase::Screening,
            (true, Membership::Unknown { has_data: true }) => Phase::Screening,
            (true, _) => Phase::Recovering,
        };
        let state = Self { phase, start_count: count, knows_loss, ..Self::default() };
        effects.push(Effect::Publish(state));
        effects
    }

    fn choose_strongest<'a>(&'a self, report: &'a Report) -> &'a Report {
        self.unrecorded_report().map_or(report, |unrecorded| unrecorded.max(report))
    }

    fn record(&self, report: &Report) -> Vec<Effect> {
        let start_count = match report.evidence {
            Evidence::LaterStart(later) if later >= self.start_count => later + 1,
            Evidence::LaterWalPosition if !self.knows_loss => self.start_count,
            _ => return Vec::new(), // from a link that was opened before the loss was announced
        };
        let mut effects = vec![Effect::AbandonIncarnation];
        effects.extend(Damage::ReplacedFiles.writes(true).into_iter().map(Effect::Write));
        // Peers stop reporting a rollback once the start count is raised, so this write is the last.
        if start_count != self.start_count {
            effects.push(Effect::Write(Write::StartCount(start_count)));
        }
        let screening = self.enter(Phase::Screening).restart_recovery();
        effects.extend([
            Effect::RecordLossTime { offset_count: Some(start_count) },
            Effect::Publish(Self { start_count, knows_loss: true, ..screening }),
            Effect::Notify(Notice::LossRecorded(report.clone(), self.start_count)),
        ]);
        effects
    }

    fn advance(&self, progress: &Recovery, is_set: impl Fn(Marker) -> bool) -> Vec<Effect> {
        // A recovered partition serves requests immediately, so the warning comes first. Known keys are
        // reported individually instead.
        let was_unrecovered = is_set(Marker::Unrecovered);
        let has_gaps = progress.may_lack_writes && !is_set(Marker::KnownKeys);
        let mut effects = Vec::new();
        if has_gaps && !was_unrecovered {
            effects.push(Effect::Write(Write::Set(Marker::Unrecovered)));
        }
        if !progress.awaited.is_empty() {
            let progress = Arc::new(progress.clone());
            effects.push(Effect::Publish(Self { progress, ..self.clone() }));
            return effects;
        }

        // The damaged files may contain the last copy of a missing key.
        if !has_gaps && !was_unrecovered {
            effects.push(Effect::Write(Write::DeleteDamagedFiles));
        }
        // The marker must outlast the flag, or a repeated recovery would warn about missing keys.
        effects.extend([
            Effect::Write(Write::ClearFlag),
            Effect::Publish(self.enter(Phase::Intact)),
            Effect::Notify(Notice::Recovered),
            Effect::Write(Write::Clear(Marker::KnownKeys)),
        ]);
        effects
    }

    /// Only a report needs handling here. The sender of any other event repeats it.
    fn handle_failure(&self, event: &Event) -> Vec<Effect> {
        let Event::Reported(report) = event else { return Vec::new() };
        let phase = Phase::Unrecorded(self.choose_strongest(report).clone());
        if self.unrecorded_report().is_some() {
            return vec![Effect::Publish(Self { phase, ..self.clone() })];
        }
        vec![
            Effect::Publish(self.enter(phase).restart_recovery()),
            Effect::Notify(Notice::LossUnrecorded(report.clone())),
        ]
    }

    fn enter(&self, phase: Phase) -> Self {
        let begins_screening = matches!(phase, Phase::Unrecorded(_) | Phase::Screening);
        let screening = ScreeningId(self.screening.0 + u64::from(begins_screening));
        Self { phase, screening, ..self.clone() }
    }

    fn restart_recovery(self) -> Self {
        Self { recovery: RecoveryId(self.recovery.0 + 1), progress: Arc::default(), ..self }
    }
}
