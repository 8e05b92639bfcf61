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

/// Building `--package=kvd` and building `--workspace` must enable the same dependency features.
/// Otherwise, switching between the two would recompile dozens of crates.
#[test]
fn daemon_and_workspace_enable_the_same_dependency_features() {
    let (daemon, workspace) =
        (list_dependencies("--package=kvd"), list_dependencies("--workspace"));
    let different: Vec<_> = daemon.difference(&workspace).collect();
    assert!(daemon.len() > 100, "cargo tree listed only {daemon:?}");
    assert!(
        different.is_empty(),
        "the workspace and the daemon enable different features for these dependencies: \
         {different:#?}"
    );
}
