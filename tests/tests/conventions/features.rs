//! Checks the Cargo features that are enabled for dependencies.

use std::collections::BTreeSet;
use std::process::Command;
use tests::sources::workspace_root;

/// Returns every dependency of the selected packages, with its enabled features.
fn list_dependencies(selection: &str) -> BTreeSet<String> {
    let mut tree = Command::new(env!("CARGO"));
    tree.args(["tree", selection, "--locked", "--prefix=none", "--format={p} [{f}]"]);
    let output = tree.current_dir(workspace_root()).output().expect("failed to run cargo");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let lines = String::from_utf8_lossy(&output.stdout).replace(" (*)", "");
    lines.lines().map(str::to_owned).collect()
}

#[test]
fn daemon_and_workspace_enable_the_same_dependency_features() {
    assert_same_features_as_workspace("--package=kvd");
}

/// If this test fails, enable the missing features in `tests/features`.
#[test]
fn plain_build_and_tests_enable_the_same_dependency_features() {
    assert_same_features_as_workspace("--edges=no-dev");
}

/// With different features, switching between two Cargo commands would recompile dozens of crates.
fn assert_same_features_as_workspace(selection: &str) {
    let selected = list_dependencies(selection);
    let workspace = list_dependencies("--workspace");
    let different: Vec<_> = selected.difference(&workspace).collect();
    assert!(selected.len() > 100, "cargo tree listed only {selected:?}");
    assert!(
        different.is_empty(),
        "--workspace and {selection} enable different features for these dependencies: \
         {different:#?}"
    );
}
