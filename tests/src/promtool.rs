//! Evaluates the supplied alerting rules with promtool, on simulated time.

use crate::process::to_string_lossy;
use crate::requirements::PROMTOOL;
use crate::sources::workspace_root;
use serde_json::{Value, json};
use std::process::Command;

/// Runs one unit test of the rules, which are evaluated every `interval`. Returns promtool's output if
/// the test fails.
pub fn run_rule_test(interval: &str, test: &Value) -> Result<(), String> {
    PROMTOOL.assert_declared();
    // JSON is a subset of YAML.
    let tests = json!({
        "rule_files": [workspace_root().join("kvd/packaging/monitoring/alerts.yml")],
        "evaluation_interval": interval,
        "tests": [test],
    });
    let file = tempfile::NamedTempFile::new().expect("failed to create a temporary file");
    std::fs::write(&file, tests.to_string()).expect("failed to write the test");
    let output = Command::new("promtool").args(["test", "rules"]).arg(file.path()).output();
    let output = output.expect("failed to run promtool");
    if output.status.success() {
        return Ok(());
    }
    Err(to_string_lossy(&[output.stdout, output.stderr].concat()))
}
