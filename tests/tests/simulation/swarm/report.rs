//! The output of one run, which [`super::campaign`] parses.

use crate::simulation::harness::trace;
use kvd::simulation::Process;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::fmt::{self, Arguments, Display};
use std::sync::OnceLock;
use tokio::time::Instant;
use tracing_subscriber::fmt::format::Writer;

pub(super) const VIOLATION_PREFIX: &str = "violation of ";
pub(super) const REACHED_PREFIX: &str = "reached ";

const LOG_VARIABLE: &str = "KVD_LOG";

/// The start of the schedule.
static START: OnceLock<Instant> = OnceLock::new();

/// A situation that a campaign must reach, because the checkers would otherwise pass vacuously.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Milestone {
    UnknownOutcome,
    Hint,
    TombstoneCollected,
    DataLossDetected,
    FaultDuringChange,
    Cancellation,
    Truncation,
    Expiry,
    LockLost,
    ProbeDuringFault,
    Rereplication,
    ProvisionalChange,
    Throttled,
    KeyspaceFull,
    ForcedRecovery,
    AnnouncedLoss,
    AbandonedBranch,
    RunsMerged,
    MultiKeyScript,
    RecoveryVerified,
    OperationVerified,
    LagVerified,
    BitFlipped,
    CrashAtStep,
    KeyspaceRecreated,
    RejectionVerified,
    LockVerified,
    ListingVerified,
    WatchVerified,
    ActorsRetired,
}

impl Milestone {
    pub(super) const ALL: [Self; 30] = [
        Self::UnknownOutcome,
        Self::Hint,
        Self::TombstoneCollected,
        Self::DataLossDetected,
        Self::FaultDuringChange,
        Self::Cancellation,
        Self::Truncation,
        Self::Expiry,
        Self::LockLost,
        Self::ProbeDuringFault,
        Self::Rereplication,
        Self::ProvisionalChange,
        Self::Throttled,
        Self::KeyspaceFull,
        Self::ForcedRecovery,
        Self::AnnouncedLoss,
        Self::AbandonedBranch,
        Self::RunsMerged,
        Self::MultiKeyScript,
        Self::RecoveryVerified,
        Self::OperationVerified,
        Self::LagVerified,
        Self::BitFlipped,
        Self::CrashAtStep,
        Self::KeyspaceRecreated,
        Self::RejectionVerified,
        Self::LockVerified,
        Self::ListingVerified,
        Self::WatchVerified,
        Self::ActorsRetired,
    ];

    pub(super) fn reach(self) {
        static REACHED: Mutex<BTreeSet<Milestone>> = Mutex::new(BTreeSet::new());
        if REACHED.lock().insert(self) {
            eprintln!("{REACHED_PREFIX}{self:?}");
        }
    }
}

/// Makes a panic in any task fail the run, and enables the nodes' logs if `KVD_LOG` is set.
pub(super) fn install() {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        print(panic);
        fail("panic freedom", panic.to_string().replace('\n', " "));
    }));
    if let Ok(filter) = std::env::var(LOG_VARIABLE) {
        let prefix: fn(&mut Writer<'_>) -> fmt::Result = |out| {
            write!(
                out,
                "{:6} {}",
                now_ms(),
                Process::current().map(|it| it.name()).unwrap_or_default()
            )
        };
        let logs = tracing_subscriber::fmt().with_writer(std::io::stderr).with_ansi(false);
        logs.with_env_filter(filter).with_timer(prefix).with_target(false).init();
    }
}

pub(super) fn start_clock() {
    START.get_or_init(Instant::now);
}

/// Returns the virtual time since the start of the schedule.
pub(super) fn now_ms() -> u64 {
    START.get().map_or(0, |start| start.elapsed().as_millis() as u64)
}

/// Records a fault or the result of a request.
pub(super) fn log(event: Arguments<'_>) {
    trace::record(event, &[]);
    if std::env::var_os(LOG_VARIABLE).is_some() {
        eprintln!("{:6} {event}", now_ms());
    }
}

/// Ends the run because `guarantee` was violated.
pub(super) fn fail(guarantee: &str, details: impl Display) -> ! {
    eprintln!("{VIOLATION_PREFIX}{guarantee}: at {} ms, {details}", now_ms());
    trace::flush();
    std::process::exit(1);
}
