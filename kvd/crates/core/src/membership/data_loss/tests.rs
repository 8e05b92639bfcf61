//! Enumerates every short sequence of events, with a crash or a failed write after each effect.

use super::*;
use crate::id::Uid;
use std::collections::BTreeSet;
use test_support::tier::by_tier;

const MEMBER: Membership = Membership::Member { has_peers: true, is_sole_replica: false };

/// The state that survives a crash.
#[derive(Clone, Default, Debug)]
struct Disk {
    is_flag_set: bool,
    markers: BTreeSet<Marker>,
    start_count: u64,
    /// Whether the stored time belongs to the latest loss, or `None` if no time is stored.
    is_loss_time_current: Option<bool>,
    has_damaged_files: bool,
}

/// The facts that the state machine must respect. They are derived from the inputs alone.
#[derive(Clone, Default, Debug)]
struct Truth {
    /// The node lacks writes, and neither the store nor a peer would report that again.
    is_incomplete: bool,
    /// The keys of that loss are unknown.
    has_unknown_keys: bool,
    /// This process has received a report or met a neighbor, and has not screened its store since.
    needs_screening: bool,
    /// A recovery from too few replicas has been published, and has not been acknowledged.
    has_gaps: bool,
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum Fault {
    None,
    CrashAfter(usize),
    /// The effect at this index fails, either before or after it has reached the disk.
    Fail(usize, bool),
}

#[derive(Clone, Default, Debug)]
struct Model {
    disk: Disk,
    truth: Truth,
    /// `None` while the node is stopped.
    state: Option<DataLoss>,
    is_loss_time_queued: bool,
    /// Whether this process has stored a time. It applies to all the losses that the process detects.
    is_loss_time_stored: bool,
}

fn report(evidence: Evidence) -> Event {
    Event::Reported(Report { evidence, peer_name: String::new() })
}

fn progress(is_complete: bool, may_lack_writes: bool) -> Recovery {
    let awaited = BTreeSet::from_iter((!is_complete).then_some(Uid(1)));
    Recovery { awaited, may_lack_writes, ..Recovery::default() }
}

impl Model {
    fn list_events(&self) -> Vec<Event> {
        let Some(state) = &self.state else {
            return vec![Event::Started(Startup {
                count: self.disk.start_count,
                is_flag_set: self.disk.is_flag_set,
                has_loss_time: self.disk.is_loss_time_current.is_some(),
                membership: MEMBER,
            })];
        };
        let mut events = vec![
            Event::CheckedIn,
            report(Evidence::LaterWalPosition),
            report(Evidence::LaterStart(state.start_count)),
            Event::NeighborReturned,
            Event::KeysMayBeMissing,
            Event::Acknowledged,
        ];
        events.extend(self.is_loss_time_queued.then_some(Event::LossTimeStored));
        // Tasks that began before the latest transition still deliver their results.
        for age in 0..2 {
            let screening = state.screening.0.checked_sub(age).map(ScreeningId);
            events.extend(screening.map(Event::Screened));
            for id in state.recovery.0.checked_sub(age).map(RecoveryId).into_iter() {
                let results = [(false, true), (true, false), (true, true)];
                events.extend(
                    results.map(|(all, gaps)| Event::Synchronized(id, progress(all, gaps))),
                );
            }
        }
        events.extend(
            (state.access() != Access::Open && state.recovery().is_some())
                .then_some(Event::StaleRecordsFound),
        );
        events
    }

    fn list_effects(&self, event: &Event) -> Vec<Effect> {
        let state = self.state.clone().unwrap_or_default();
        state.handle(event, |marker| self.disk.markers.contains(&marker))
    }

    fn write(&mut self, write: Write) {
        let disk = &mut self.disk;
        match write {
            Write::Set(marker) => _ = disk.markers.insert(marker),
            Write::Clear(marker) => _ = disk.markers.remove(&marker),
            Write::SetFlag => disk.is_flag_set = true,
            Write::ClearFlag => disk.is_flag_set = false,
            Write::StartCount(count) => {
                disk.start_count = count;
                self.forget_evidence(true); // peers accept the higher count
            }
            Write::DeleteDamagedFiles => disk.has_damaged_files = false,
        }
    }

    /// Records that the loss will not be detected again, so the node must remember it.
    fn forget_evidence(&mut self, has_unknown_keys: bool) {
        self.truth.is_incomplete = true;
        self.truth.has_unknown_keys |= has_unknown_keys;
        self.disk.is_loss_time_current =
            self.disk.is_loss_time_current.map(|_| self.is_loss_time_stored);
    }

    fn crash(&mut self) {
        (self.state, self.is_loss_time_queued, self.truth.needs_screening) = (None, false, false);
        self.is_loss_time_stored = false;
    }

    /// Opens a damaged store, which crashes after `count` writes or else replaces the damaged files.
    fn open_damaged(&mut self, damage: Damage, count: usize) {
        let writes = damage.writes(self.disk.is_flag_set);
        writes.iter().take(count).for_each(|write| self.write(*write));
        if count >= writes.len() {
            self.forget_evidence(damage != Damage::UnreadableValues);
            self.disk.has_damaged_files = true;
        }
    }

    fn deliver(&mut self, event: &Event, fault: Fault) {
        let before = self.state.clone().unwrap_or_default();
        let is_current_result = match event {
            Event::Screened(id) => before.access() == Access::Screening(*id),
            Event::Synchronized(id, _) => *id == before.recovery && !self.truth.needs_screening,
            _ => false,
        };
        match event {
            Event::Reported(Report { evidence, .. }) => {
                self.truth.needs_screening |=
                    *evidence != Evidence::LaterWalPosition || !before.knows_loss;
            }
            Event::NeighborReturned => self.truth.needs_screening |= before.recovery().is_some(),
            Event::LossTimeStored => {
                (self.is_loss_time_stored, self.disk.is_loss_time_current) = (true, Some(true));
            }
            Event::Screened(_) if is_current_result && before.unrecorded_report().is_none() => {
                self.truth.needs_screening = false;
            }
            Event::Synchronized(_, progress) if is_current_result => {
                self.truth.is_incomplete &= !progress.awaited.is_empty();
            }
            Event::Acknowledged if before.recovery().is_none() => self.truth.has_gaps = false,
            _ => {}
        }

        for (index, effect) in self.list_effects(event).into_iter().enumerate() {
            if let Fault::Fail(at, is_written) = fault
                && at == index
            {
                if is_written {
                    self.perform(event, effect);
                }
                return self.deliver(&Event::WriteFailed(Box::new(event.clone())), Fault::None);
            }
            self.perform(event, effect);
            if fault == Fault::CrashAfter(index) {
                return self.crash();
            }
        }

        // The caller now removes records, which other replicas may have to restore.
        if *event == Event::StaleRecordsFound {
            assert_ne!(self.state.as_ref().unwrap().recovery, before.recovery);
            self.truth.is_incomplete = true;
        }
    }

    fn perform(&mut self, event: &Event, effect: Effect) {
        // Either effect lets the node count toward quorums, at the latest after a restart.
        if let Event::Synchronized(_, progress) = event
            && matches!(effect, Effect::Publish(_) | Effect::Write(Write::ClearFlag))
        {
            self.truth.has_gaps |= progress.may_lack_writes && self.truth.has_unknown_keys;
            self.truth.has_unknown_keys &= !progress.awaited.is_empty();
        }
        match effect {
            Effect::Write(write) => {
                if write == Write::DeleteDamagedFiles {
                    assert!(!self.truth.is_incomplete && !self.truth.has_gaps, "{self:?}");
                }
                self.write(write);
            }
            Effect::RecordLossTime { .. } => self.is_loss_time_queued = true,
            Effect::Publish(state) => {
                let knew_loss = self.state.as_ref().is_some_and(DataLoss::knows_loss);
                if state.knows_loss && !knew_loss {
                    self.forget_evidence(true); // peers stop checking the WAL position
                }
                self.state = Some(state);
            }
            Effect::AbandonIncarnation | Effect::Notify(_) => {}
        }
    }

    fn check(&self, path: &str) {
        let Self { disk, truth, .. } = self;
        let check = |holds: bool, rule: &str| assert!(holds, "{rule}: {self:?} after {path}");
        check(disk.is_flag_set || !truth.is_incomplete, "a loss is durable");
        check(disk.markers.contains(&Marker::Unrecovered) || !truth.has_gaps, "gaps are reported");
        let Some(state) = &self.state else { return };
        check(
            state.recovery().is_some() || !truth.is_incomplete,
            "an incomplete node does not count",
        );
        let is_fenced = matches!(state.access(), Access::Screening(_));
        check(is_fenced || !truth.needs_screening, "an unscreened node is fenced");
        let has_time = self.is_loss_time_queued || disk.is_loss_time_current == Some(true);
        check(state.phase != Phase::Screening || has_time, "screening uses the latest loss");
    }

    /// Checks that a node recovers once there are no more faults.
    fn check_recovers(mut self, path: &str) {
        if self.state.is_none() {
            self.deliver(&self.list_events()[0], Fault::None);
        }
        let steps: [fn(&DataLoss) -> Option<Event>; 5] = [
            |_| Some(Event::CheckedIn),
            |state| state.unrecorded_report().cloned().map(Event::Reported),
            |state| Some(Event::Screened(state.screening)),
            |state| Some(Event::Synchronized(state.recovery, progress(true, false))),
            |_| Some(Event::Acknowledged),
        ];
        for step in steps {
            if let Some(event) = step(self.state.as_ref().unwrap()) {
                self.deliver(&event, Fault::None);
            }
        }
        let is_intact = self.state.as_ref().unwrap().phase == Phase::Intact;
        let has_warning = self.disk.markers.contains(&Marker::Unrecovered);
        assert!(is_intact && !has_warning, "{self:?} after {path}");
    }

    fn list_successors(&self) -> Vec<(String, Self)> {
        let mut successors = Vec::new();
        let mut add = |step: String, apply: &dyn Fn(&mut Self)| {
            let mut next = self.clone();
            apply(&mut next);
            successors.push((step, next));
        };
        add("Crash".into(), &Self::crash);
        let damages = [Damage::ReplacedFiles, Damage::UnreadableKeys, Damage::UnreadableValues];
        for damage in damages.into_iter().filter(|_| self.state.is_none()) {
            for count in 1..=4 {
                add(format!("{damage:?} {count}"), &|model| model.open_damaged(damage, count));
            }
        }
        for event in self.list_events() {
            let mut faults = vec![Fault::None];
            for (at, effect) in self.list_effects(&event).iter().enumerate() {
                faults.push(Fault::CrashAfter(at));
                if matches!(effect, Effect::Write(_)) {
                    faults.extend([Fault::Fail(at, false), Fault::Fail(at, true)]);
                }
            }
            for fault in faults {
                add(format!("{event:?} {fault:?}"), &|model| model.deliver(&event, fault));
            }
        }
        successors
    }
}

#[test]
fn every_sequence_of_events_and_faults_is_safe_and_recovers() {
    // An older release may have left the flag without the time of the loss.
    let mut older = Model::default();
    (older.disk.is_flag_set, older.truth.is_incomplete) = (true, true);
    let mut frontier = vec![(String::new(), Model::default()), ("an upgrade".into(), older)];
    let (mut seen, mut phases) = (BTreeSet::new(), BTreeSet::new());
    for _ in 0..by_tier(6, 9) {
        for (path, model) in std::mem::take(&mut frontier) {
            for (step, next) in model.list_successors() {
                if seen.insert(format!("{next:?}")) {
                    let path = format!("{path}; {step}");
                    next.check(&path);
                    next.clone().check_recovers(&path);
                    phases.extend(
                        next.state
                            .as_ref()
                            .map(|state| format!("{:.4}", format!("{:?}", state.phase))),
                    );
                    frontier.push((path, next));
                }
            }
        }
    }
    assert_eq!(phases.len(), 5, "{phases:?}");
}

#[test]
fn unreadable_keys_without_another_replica_prevent_the_start() {
    let start = |membership| {
        let startup = Startup { count: 2, is_flag_set: true, has_loss_time: false, membership };
        DataLoss::default().handle(&Event::Started(startup), |marker| marker == Marker::Unconfirmed)
    };
    let sole = Membership::Member { has_peers: true, is_sole_replica: true };
    assert_eq!(start(sole), [Effect::Notify(Notice::SoleReplica)]);
    let unknown = Membership::Unknown { has_data: false };
    assert_eq!(start(unknown), [Effect::Notify(Notice::UnknownReplicas)]);
    assert_eq!(start(MEMBER)[0], Effect::Write(Write::Clear(Marker::Unconfirmed)));
}
