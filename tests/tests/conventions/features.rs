//! Checks the Cargo features that are enabled for dependencies.

use std::collections::BTreeSet;
use std::process::Command;
use tests::sources::root;

/// Returns every dependency of the selected packages, with its enabled features.
fn dependencies(selection: &str) -> BTreeSet<String> {
    let mut tree = Command::new(env!("CARGO"));
    tree.args(["tree", selection, "--locked", "--prefix=none", "--format={p} [{f}]"]);
    let output = tree.current_dir(root()).output().expect("failed to run cargo");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let lines = String::from_utf8_lossy(&output.stdout).replace(" (*)", "");
    lines.lines().map(str::to_owned).collect()
}

/// Building `--package=kvd` and building `--workspace` must enable the same dependency features.
/// Otherwise, switching between the two would recompile dozens of crates.
#[test]
fn the_daemon_enables_the_same_features_as_the_workspace() {
    let (daemon, workspace) = (dependencies("--package=kvd"), dependencies("--workspace"));
    let different: Vec<_> = daemon.difference(&workspace).collect();
    assert!(daemon.len() > 100, "cargo tree listed only {daemon:?}");
    assert!(different.is_empty(), "the workspace and the daemon enable different features for these dependencies: \
         {different:#?}");
}
