//! Test prerequisites other than Rust, a C compiler and a shell.
//!
//! A test declares its requirements with `#[test(needs(...))]`. The runner probes the requirements
//! on every run, and reports the test as ignored if any is not met. The exception is a missing tool
//! that `.ci/run` installs: if `CI` is set, the test fails instead. If the kernel or a sandbox
//! denies a required permission, the test is always ignored rather than failed.

use crate::faults::{Mount, SyscallFault};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::ToSocketAddrs;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::OnceLock;

/// A prerequisite that the machine or the environment must meet for a test to run.
#[derive(Clone, Copy)]
pub struct Requirement {
    /// A noun phrase that describes the requirement, such as "a tmpfs mount".
    pub name: &'static str,
    /// The function that checks whether the requirement is met.
    pub probe: fn() -> Result<(), UnmetRequirement>,
}

/// The reason why a requirement is not met.
#[derive(Clone, Debug)]
pub struct UnmetRequirement {
    reason: String,
    /// The name of the environment variable that waives this requirement in CI. `.ci/run` sets the
    /// variable if it cannot install the required tool. `None` if the requirement is optional in
    /// CI.
    ci_waiver: Option<&'static str>,
}

impl UnmetRequirement {
    /// Creates an `UnmetRequirement` that causes the test to be skipped, even in CI. Use it when a
    /// permission is denied or an optional input is missing.
    pub fn new(reason: impl Into<String>) -> Self {
        Self { reason: reason.into(), ci_waiver: None }
    }
}

/// Requires a private network namespace for injecting network faults. See [`crate::net`].
pub const NETWORK: Requirement =
    Requirement { name: "a network namespace", probe: crate::net::probe_network_namespace };

/// Requires permission to mount a tmpfs. See [`Mount::tmpfs`].
pub const TMPFS: Requirement =
    Requirement { name: "a tmpfs mount", probe: || Mount::try_tmpfs(1).map(drop) };

/// Requires permission to mount a loop device. See [`Mount::disk`].
pub const LOOP_DEVICE: Requirement =
    Requirement { name: "a loop device", probe: || Mount::try_disk(16).map(drop) };

/// Requires `mkfs.btrfs` and a kernel that can mount btrfs. See [`Mount::btrfs`].
pub const BTRFS: Requirement =
    Requirement { name: "a btrfs mount", probe: || Mount::try_btrfs(128).map(drop) };

/// Requires strace, for injecting system call faults. See [`SyscallFault`].
pub const STRACE: Requirement =
    Requirement { name: "system call injection", probe: SyscallFault::probe };

/// Requires support for `LD_PRELOAD`. See [`crate::faults::Shim`].
pub const PRELOAD: Requirement = Requirement {
    name: "a preloaded library",
    probe: || require_linux().and_then(|()| require_tools(&["cc"])),
};

/// Requires process statistics in `/proc`.
pub const PROCFS: Requirement = Requirement { name: "/proc", probe: require_linux };

/// Requires that `localhost` resolves. A minimal Debian root has no `/etc/hosts`.
pub const LOCALHOST: Requirement = Requirement {
    name: "the host name localhost",
    probe: || {
        ("localhost", 0).to_socket_addrs().map(drop).map_err(|error| UnmetRequirement {
            reason: error.to_string(),
            ci_waiver: Some("KVD_CI_NO_REAL_FAULTS"),
        })
    },
};

/// Requires the `curl` program.
pub const CURL: Requirement =
    Requirement { name: "an HTTP client", probe: || require_tools(&["curl"]) };

/// Requires the `promtool` program. See [`crate::promtool`].
pub const PROMTOOL: Requirement =
    Requirement { name: "an evaluator of alerting rules", probe: || require_tools(&["promtool"]) };

/// Requires the `script` program.
pub const SCRIPT: Requirement =
    Requirement { name: "a pseudo-terminal", probe: || require_tools(&["script"]) };

/// Requires the `tmux` program.
pub const TMUX: Requirement =
    Requirement { name: "a terminal emulator", probe: || require_tools(&["tmux"]) };

/// Requires the `taskset` program.
pub const TASKSET: Requirement =
    Requirement { name: "CPU pinning", probe: || require_tools(&["taskset"]) };

/// Requires the SeaweedFS program `weed`. See [`crate::s3`].
pub const SEAWEEDFS: Requirement = Requirement {
    name: "an S3 server",
    probe: || {
        require_optional_tool("weed")
            .map_err(|it| UnmetRequirement { ci_waiver: Some("KVD_CI_NO_S3"), ..it })
    },
};

/// Requires a Python interpreter. See [`python_interpreter`].
pub const PYTHON: Requirement =
    Requirement { name: "Python", probe: || require_python_modules("json") };

/// Requires [`PYTHON`] with the packages `grpcio`, `grpcio-status` and `grpcio-tools`.
pub const PYTHON_GRPC: Requirement = Requirement {
    name: "Python with gRPC",
    probe: || require_python_modules("grpc, grpc_status, grpc_tools"),
};

/// Requires [`PYTHON`] with the packages `gunicorn` and `pyuwsgi`.
pub const PYTHON_WSGI: Requirement = Requirement {
    name: "Python with WSGI servers",
    probe: || require_python_modules("gunicorn, pyuwsgi"),
};

/// Requires [`PYTHON`] with the packages `fastapi` and `uvicorn`.
pub const PYTHON_ASGI: Requirement = Requirement {
    name: "Python with FastAPI",
    probe: || require_python_modules("fastapi, uvicorn"),
};

/// Requires the Redis server and its tools. See [`crate::redis`].
pub const REDIS: Requirement = Requirement {
    name: "Redis",
    probe: || require_tools(&["redis-server", "redis-cli", "redis-benchmark"]),
};

/// Requires [`PYTHON`] with the packages `redis`, `django` and `limits`.
pub const PYTHON_REDIS: Requirement = Requirement {
    name: "Python with Redis clients",
    probe: || {
        require_python_modules("redis, django, limits")
            .map_err(|it| UnmetRequirement { ci_waiver: Some("KVD_CI_NO_REDIS_CLIENTS"), ..it })
    },
};

/// Requires Node.js with the packages `redis`, `ioredis` and `connect-redis` in `NODE_PATH`.
pub const NODE_REDIS: Requirement = Requirement {
    name: "Node.js with Redis clients",
    probe: || {
        let mut node = Command::new("node");
        let load = "name => require(`${process.env.NODE_PATH}/${name}`)";
        node.args(["-e", &format!("['redis', 'ioredis', 'connect-redis'].forEach({load})")]);
        let is_found = node.stderr(Stdio::null()).status().is_ok_and(|status| status.success());
        let reason = "node cannot load redis, ioredis and connect-redis; set NODE_PATH".into();
        let ci_waiver = Some("KVD_CI_NO_REDIS_CLIENTS");
        is_found.then_some(()).ok_or(UnmetRequirement { reason, ci_waiver })
    },
};

/// Requires the `kvd` binary of an earlier release. See [`old_release_path`].
pub const OLD_RELEASE: Requirement = Requirement {
    name: "an earlier release",
    probe: || {
        read_nonempty_env_var("KVD_OLD")
            .map(drop)
            .ok_or_else(|| UnmetRequirement::new("KVD_OLD is not set"))
    },
};

/// The requirements of the test that runs in this process.
static DECLARED: OnceLock<&[Requirement]> = OnceLock::new();

impl Requirement {
    /// Asserts that the running test has declared this requirement. The assertion exposes a missing
    /// declaration on every machine, not only on machines that lack the required tool.
    ///
    /// # Panics
    ///
    /// Panics if the requirement has not been declared.
    #[track_caller]
    pub fn assert_declared(&self) {
        let declared = DECLARED.get().copied().unwrap_or_default();
        let is_declared = declared.iter().any(|it| it.name == self.name);
        assert!(is_declared, "the test uses {} without #[test(needs(...))]", self.name);
    }
}

/// Declares the requirements of this process. The test runner does so for every test.
pub fn declare_requirements(needs: &'static [Requirement]) {
    assert!(
        DECLARED.set(needs).is_ok(),
        "requirements were already declared: each process must run only one test"
    );
}

/// Checks the requirements in `needs`. Returns `Ok(None)` if all are met. Otherwise, reports the
/// first unmet requirement as `Ok(Some(reason))` if the test should be skipped, or as `Err(reason)`
/// if the test must fail because the requirement is mandatory in CI.
pub(crate) fn find_skip_reason(needs: &[Requirement]) -> Result<Option<String>, String> {
    static PROBED: Mutex<BTreeMap<&str, Result<(), UnmetRequirement>>> =
        Mutex::new(BTreeMap::new());
    for need in needs {
        let mut probed = PROBED.lock();
        let Err(unmet) = probed.entry(need.name).or_insert_with(need.probe) else { continue };
        let reason = format!("needs {}: {}", need.name, unmet.reason.lines().next().unwrap_or(""));
        let is_required =
            unmet.ci_waiver.is_some_and(|waiver| read_nonempty_env_var(waiver).is_none());
        return match is_required && read_nonempty_env_var("CI").is_some() {
            true => Err(format!("{reason}. CI must provide it: see the tools step of .ci/run")),
            false => Ok(Some(reason)),
        };
    }
    Ok(None)
}

/// Checks that all programs in `names` are installed. In CI, a missing program fails the test
/// instead of skipping it.
///
/// # Errors
///
/// Returns an error if a program is missing.
pub fn require_tools(names: &[&str]) -> Result<(), UnmetRequirement> {
    let ci_waiver = Some("KVD_CI_NO_REAL_FAULTS");
    names
        .iter()
        .try_for_each(|name| require_optional_tool(name))
        .map_err(|it| UnmetRequirement { ci_waiver, ..it })
}

/// Checks that the program `name` is installed. If it is missing, the test is skipped, even in CI.
///
/// # Errors
///
/// Returns an error if the program is missing.
pub fn require_optional_tool(name: &str) -> Result<(), UnmetRequirement> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let is_found = std::env::split_paths(&path).any(|dir| dir.join(name).is_file());
    is_found.then_some(()).ok_or_else(|| UnmetRequirement::new(format!("{name} is not installed")))
}

/// Checks that the process runs as root. Call this function before checking for tools that are only
/// in root's `PATH`.
///
/// # Errors
/// Returns an error if the process runs as another user.
pub fn require_root() -> Result<(), UnmetRequirement> {
    let is_root = rustix::process::geteuid().is_root();
    is_root.then_some(()).ok_or_else(|| UnmetRequirement::new("not running as root"))
}

/// Returns the Python interpreter: `KVD_PYTHON` if set, otherwise `python3`.
pub fn python_interpreter() -> String {
    read_nonempty_env_var("KVD_PYTHON").unwrap_or_else(|| "python3".to_owned())
}

/// Returns the path of the previous release's `kvd`, from `KVD_OLD`.
///
/// # Panics
/// If the test has not declared [`OLD_RELEASE`].
pub fn old_release_path() -> PathBuf {
    OLD_RELEASE.assert_declared();
    read_nonempty_env_var("KVD_OLD").expect("the runner has checked that KVD_OLD is set").into()
}

pub(crate) fn require_linux() -> Result<(), UnmetRequirement> {
    cfg!(target_os = "linux")
        .then_some(())
        .ok_or_else(|| UnmetRequirement::new("the operating system is not Linux"))
}

fn require_python_modules(modules: &str) -> Result<(), UnmetRequirement> {
    let mut command = Command::new(python_interpreter());
    command.args(["-c", &format!("import {modules}")]).stderr(Stdio::null());
    let reason = match command.status() {
        Ok(status) if status.success() => return Ok(()),
        Ok(_) => format!("{} cannot import {modules}", python_interpreter()),
        Err(_) => format!("{} is not installed", python_interpreter()),
    };
    Err(UnmetRequirement { reason, ci_waiver: Some("KVD_CI_NO_PYTHON") })
}

fn read_nonempty_env_var(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}
