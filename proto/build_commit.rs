//! The build script of `kvd`, `kvctl` and `kvtop`, which embeds the commit hash. It is separate from
//! the build script of `proto`, so that a commit does not rebuild the libraries.

use std::{env, path::Path, process::Command};

fn main() {
    println!("cargo:rustc-env=KVD_BUILD_COMMIT={}", find_commit_hash().unwrap_or_default());
}

/// Returns the commit hash that `--version` prints. The hash comes from `KVD_COMMIT` if that
/// variable is set. Otherwise, release builds query git and other builds get no hash. Embedding the
/// hash in those builds would make Cargo rebuild the programs after every commit.
fn find_commit_hash() -> Option<String> {
    println!("cargo:rerun-if-env-changed=KVD_COMMIT");
    if let Some(commit) = env::var("KVD_COMMIT").ok().filter(|commit| !commit.is_empty()) {
        return Some(commit);
    }
    // A source archive may be unpacked inside an unrelated repository.
    if env::var("PROFILE").ok()? != "release" || !Path::new("../.git").exists() {
        return None;
    }
    let branch = run_git(&["symbolic-ref", "--quiet", "HEAD"]);
    for name in ["HEAD", "logs/HEAD"].into_iter().chain(branch.as_deref()) {
        let path = run_git(&["rev-parse", "--git-path", name])?;
        // Cargo would treat a missing file as changed at every build.
        if Path::new(&path).exists() {
            println!("cargo:rerun-if-changed={path}");
        }
    }
    run_git(&["rev-parse", "--short=7", "HEAD"])
}

fn run_git(args: &[&str]) -> Option<String> {
    let output = Command::new("git").args(args).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
