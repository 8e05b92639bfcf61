//! Build identification: version, protocol level and commit.

use std::sync::LazyLock;

pub use proto_base::PROTOCOL_LEVEL;

/// The version of all programs in the workspace.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The git commit that this binary was built from, or an empty string if it is unknown.
pub const COMMIT: &str = env!("KVD_BUILD_COMMIT");

/// Returns the text that `--version` prints after the program name.
pub fn description() -> &'static str {
    static TEXT: LazyLock<String> = LazyLock::new(|| match COMMIT {
        "" => format!("{VERSION} (protocol level {PROTOCOL_LEVEL})"),
        commit => format!("{VERSION} (protocol level {PROTOCOL_LEVEL}, commit {commit})"),
    });
    &TEXT
}
