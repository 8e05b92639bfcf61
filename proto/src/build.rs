//! Build identification: version, protocol level and commit.

use std::sync::{LazyLock, OnceLock};

pub use proto_base::{PROTOCOL_LEVEL, PROTOCOL_LEVEL_MIN};

/// The version of all programs in the workspace.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The value of `KVD_COMMIT` when this library was built, or an empty string if it was not set.
pub const COMMIT: &str = match option_env!("KVD_COMMIT") {
    Some(commit) => commit,
    None => "",
};

/// Whether this is an optimized release build.
pub const IS_OPTIMIZED: bool = option_env!("KVD_BUILD_OPTIMIZED").is_some();

static PROGRAM_COMMIT: OnceLock<&str> = OnceLock::new();

/// Records the Git commit that the program was built from. Call this once, at the start of `main`.
pub fn set_commit(commit: &'static str) {
    PROGRAM_COMMIT.get_or_init(|| commit);
}

/// Returns the Git commit that the program was built from, or an empty string if it is unknown.
pub fn commit() -> &'static str {
    PROGRAM_COMMIT.get().unwrap_or(&COMMIT)
}

/// Returns the text that `--version` prints after the program name.
pub fn description() -> &'static str {
    static TEXT: LazyLock<String> = LazyLock::new(|| match commit() {
        "" => format!("{VERSION} (protocol level {PROTOCOL_LEVEL})"),
        commit => format!("{VERSION} (protocol level {PROTOCOL_LEVEL}, commit {commit})"),
    });
    &TEXT
}
