//! Test prerequisites beyond Rust, a C compiler and a shell.
//!
//! A test declares its requirements with `#[test(needs(...))]`. The runner probes them in every run
//! and reports the test as ignored if one is not met. If `CI` is set, a missing tool that `.ci/run`
//! installs fails the test instead. An operation denied by the kernel or a sandbox is never a
//! failure.

use crate::faults::{Mount, SyscallFault};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::{Mutex, OnceLock, PoisonError};

/// A condition on the machine or the environment.
#[derive(Clone, Copy)]
pub struct Requirement {
    /// Completes the sentence "the test needs ...".
    pub name: &'static str,
    /// Checks the condition.
    pub probe: fn() -> Result<(), UnmetRequirement>,
}

/// The reason why a requirement is not met.
#[derive(Clone, Debug)]
pub struct UnmetRequirement {
    reason: String,
    /// The variable by which `.ci/run` reports that it could not install the tool. `None` if CI
    /// does not have to meet the requirement.
    ci_waiver: Option<&'static str>,
}

impl UnmetRequirement {
    /// Creates a reason that skips the test even in CI, such as a denied operation or a missing
    /// optional input.
    pub fn new(reason: impl Into<String>) -> Self {
        Self { reason: reason.into(), ci_waiver: None }
    }
}

/// A private network in which links can be cut: see [`crate::net`].
pub const NETWORK: Requirement =
    Requirement { name: "a network namespace", probe: crate::net::probe };

/// Permission to mount a tmpfs: see [`Mount::tmpfs`].
pub const TMPFS: Requirement =
    Requirement { name: "a tmpfs mount", probe: || Mount::try_tmpfs(1).map(drop) };

/// Permission to mount a loop device: see [`Mount::disk`].
pub const LOOP_DEVICE: Requirement =
    Requirement { name: "a loop device", probe: || Mount::try_disk(16).map(drop) };

/// System call fault injection with strace: see [`SyscallFault`].
pub const STRACE: Requirement =
    Requirement { name: "system call injection", probe: SyscallFault::probe };

/// Support for `LD_PRELOAD`: see [`crate::faults::Shim`].
pub const PRELOAD: Requirement = Requirement {
    name: "a preloaded library",
    probe: || require_linux().and_then(|()| require_tools(&["cc"])),
};

/// Process statistics in `/proc`.
pub const PROCFS: Requirement = Requirement { name: "/proc", probe: require_linux };

/// The `curl` program.
pub const CURL: Requirement =
    Requirement { name: "an HTTP client", probe: || require_tools(&["curl"]) };

/// The `script` program.
pub const SCRIPT: Requirement =
    Requirement { name: "a pseudo-terminal", probe: || require_tools(&["script"]) };

/// The `tmux` program.
pub const TMUX: Requirement =
    Requirement { name: "a terminal emulator", probe: || require_tools(&["tmux"]) };

/// The `taskset` program.
pub const TASKSET: Requirement =
    Requirement { name: "CPU pinning", probe: || require_tools(&["taskset"]) };

/// The interpreter that [`python`] returns.
pub const PYTHON: Requirement =
    Requirement { name: "Python", probe: || require_python_modules("json") };

/// [`PYTHON`] with the packages `grpcio` and `grpcio-tools`.
pub const PYTHON_GRPC: Requirement =
    Requirement { name: "Python with gRPC", probe: || require_python_modules("grpc, grpc_tools") };

/// The `kvd` of an earlier release: see [`old_release`].
pub const OLD_RELEASE: Requirement = Requirement {
    name: "an earlier release",
    probe: || {
        env_var("KVD_OLD").map(drop).ok_or_else(|| UnmetRequirement::new("KVD_OLD is not set"))
    },
};

/// The requirements of the test that runs in this process.
static DECLARED: OnceLock<&[Requirement]> = OnceLock::new();

impl Requirement {
    /// Guards code that depends on this requirement, so that a missing declaration fails on every
    /// machine and not only on those that lack the tool.
    ///
    /// # Panics
    /// If the running test has not declared it.
    #[track_caller]
    pub fn assert_declared(&self) {
        let declared = DECLARED.get().copied().unwrap_or_default();
        let is_declared = declared.iter().any(|it| it.name == self.name);
        assert!(is_declared, "the test uses {} without #[test(needs(...))]", self.name);
    }
}

pub(crate) fn declare(needs: &'static [Requirement]) {
    assert!(DECLARED.set(needs).is_ok(), "a process runs one test");
}

/// Describes the first unmet requirement. Returns it as an error if CI has to meet it.
pub(crate) fn reason_to_skip(needs: &[Requirement]) -> Result<Option<String>, String> {
    static PROBED: Mutex<BTreeMap<&str, Result<(), UnmetRequirement>>> =
        Mutex::new(BTreeMap::new());
    for need in needs {
        let mut probed = PROBED.lock().unwrap_or_else(PoisonError::into_inner);
        let Err(unmet) = probed.entry(need.name).or_insert_with(need.probe) else { continue };
        let reason = format!("needs {}: {}", need.name, unmet.reason.lines().next().unwrap_or(""));
        let is_required = unmet.ci_waiver.is_some_and(|waiver| env_var(waiver).is_none());
        return match is_required && env_var("CI").is_some() {
            true => Err(format!("{reason}. CI must provide it: see the tools step of .ci/run")),
            false => Ok(Some(reason)),
        };
    }
    Ok(None)
}

/// Checks for programs that `.ci/run` installs.
///
/// # Errors
/// If one is missing.
pub fn require_tools(names: &[&str]) -> Result<(), UnmetRequirement> {
    let ci_waiver = Some("KVD_CI_NO_REAL_FAULTS");
    names
        .iter()
        .try_for_each(|name| optional_tool(name))
        .map_err(|it| UnmetRequirement { ci_waiver, ..it })
}

/// Checks for a program that CI does not have to provide.
///
/// # Errors
/// If it is missing.
pub fn optional_tool(name: &str) -> Result<(), UnmetRequirement> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let is_found = std::env::split_paths(&path).any(|dir| dir.join(name).is_file());
    is_found.then_some(()).ok_or_else(|| UnmetRequirement::new(format!("{name} is not installed")))
}

/// Checks for root privileges. Call it before looking for tools that are only in root's `PATH`.
///
/// # Errors
/// If the process runs as another user.
pub fn require_root() -> Result<(), UnmetRequirement> {
    let is_root = rustix::process::geteuid().is_root();
    is_root.then_some(()).ok_or_else(|| UnmetRequirement::new("not running as root"))
}

/// Returns the Python interpreter: `KVD_PYTHON` if set, otherwise `python3`.
pub fn python() -> String {
    env_var("KVD_PYTHON").unwrap_or_else(|| "python3".to_owned())
}

/// Returns the path of an earlier release's `kvd`, from `KVD_OLD`.
///
/// # Panics
/// If the test has not declared [`OLD_RELEASE`].
pub fn old_release() -> PathBuf {
    OLD_RELEASE.assert_declared();
    env_var("KVD_OLD").expect("the runner has checked that KVD_OLD is set").into()
}

pub(crate) fn require_linux() -> Result<(), UnmetRequirement> {
    cfg!(target_os = "linux")
        .then_some(())
        .ok_or_else(|| UnmetRequirement::new("this is not Linux"))
}

fn require_python_modules(modules: &str) -> Result<(), UnmetRequirement> {
    let mut command = Command::new(python());
    command.args(["-c", &format!("import {modules}")]).stderr(Stdio::null());
    let reason = match command.status() {
        Ok(status) if status.success() => return Ok(()),
        Ok(_) => format!("{} cannot import {modules}", python()),
        Err(_) => format!("{} is not installed", python()),
    };
    Err(UnmetRequirement { reason, ci_waiver: Some("KVD_CI_NO_PYTHON") })
}

fn env_var(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}
