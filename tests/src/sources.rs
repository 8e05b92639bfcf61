//! Reads the workspace's files, for the tests that enforce repository conventions.

use std::fs;
use std::path::{Path, PathBuf};

/// The crates of the workspace.
pub const MEMBERS: [&str; 5] = ["kvctl", "kvd", "kvtop", "proto", "tests"];

/// Returns the workspace root.
pub fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Reads a file relative to the workspace root.
///
/// # Panics
/// If the file cannot be read. All functions in this module fail the test in that case.
pub fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Returns the path and contents of every Rust file in the workspace.
pub fn sources() -> Vec<(String, String)> {
    MEMBERS.into_iter().flat_map(sources_under).collect()
}

/// Returns the path and contents of every Rust file under `folder`.
pub fn sources_under(folder: &str) -> Vec<(String, String)> {
    let paths = files(folder, "rs").into_iter();
    paths.map(|path| (path.clone(), read(&path))).collect()
}

/// Returns the paths, relative to the workspace root, of the files under `folder` with the
/// extension `ending`. Skips hidden files and build output.
pub fn files(folder: &str, ending: &str) -> Vec<String> {
    let mut found = Vec::new();
    let mut folders = vec![folder.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(root().join(&folder)).expect("failed to read the directory") {
            let entry = entry.expect("failed to read a directory entry");
            let name = entry.file_name().into_string().expect("file names are UTF-8");
            let path = match folder.as_str() {
                "" => name.clone(),
                folder => format!("{folder}/{name}"),
            };
            if name.starts_with('.') || name == "target" {
                continue;
            }
            if entry.file_type().expect("failed to read the file type").is_dir() {
                folders.push(path);
            } else if Path::new(&name).extension().is_some_and(|e| e == ending) {
                found.push(path);
            }
        }
    }
    found.sort();
    found
}

/// Returns the numbered lines of a source file, without comments and `#[cfg(test)]` items. Relies
/// on rustfmt ending such an item with an unindented `}` or `;` line.
pub fn production_lines(text: &str) -> Vec<(usize, &str)> {
    let mut lines = text.lines().enumerate();
    let mut kept = Vec::new();
    while let Some((at, line)) = lines.next() {
        if line == "#[cfg(test)]" {
            lines.find(|(_, line)| {
                line.starts_with('}') || line.ends_with(';') && !line.starts_with(' ')
            });
        } else if !line.trim_start().starts_with("//") {
            kept.push((at + 1, line));
        }
    }
    kept
}
