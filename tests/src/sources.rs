//! Reads the workspace's files, for the tests that enforce repository conventions.

use std::fs;
use std::path::{Path, PathBuf};

/// The crates of the workspace.
pub const MEMBERS: [&str; 5] = ["kvctl", "kvd", "kvtop", "proto", "tests"];

/// Returns the workspace root.
pub fn workspace_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Reads the file at `path`, which is relative to the workspace root.
///
/// # Panics
///
/// Panics if the file cannot be read.
pub fn read_workspace_file(path: &str) -> String {
    fs::read_to_string(workspace_root().join(path))
        .unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Returns the path and contents of every Rust file in the workspace.
pub fn read_all_sources() -> Vec<(String, String)> {
    MEMBERS.into_iter().flat_map(read_sources_under).collect()
}

/// Returns the path and contents of every Rust file under `folder`.
pub fn read_sources_under(folder: &str) -> Vec<(String, String)> {
    let paths = list_workspace_files(folder, "rs").into_iter();
    paths.map(|path| (path.clone(), read_workspace_file(&path))).collect()
}

/// Lists the files under `folder` that have the given extension, as paths relative to the workspace
/// root. Skips hidden files and build output.
pub fn list_workspace_files(folder: &str, extension: &str) -> Vec<String> {
    let mut found = Vec::new();
    let mut folders = vec![folder.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in
            fs::read_dir(workspace_root().join(&folder)).expect("failed to read the directory")
        {
            let entry = entry.expect("failed to read a directory entry");
            let name = entry.file_name().into_string().expect("the file name is not valid UTF-8");
            let path = match folder.as_str() {
                "" => name.clone(),
                folder => format!("{folder}/{name}"),
            };
            if name.starts_with('.') || name == "target" {
                continue;
            }
            if entry.file_type().expect("failed to read the file type").is_dir() {
                folders.push(path);
            } else if Path::new(&name).extension().is_some_and(|e| e == extension) {
                found.push(path);
            }
        }
    }
    found.sort();
    found
}

/// Returns the numbered lines of a source file, excluding comments and `#[cfg(test)]` items. The
/// file must be formatted with rustfmt. A `#[cfg(test)]` item is assumed to end at the first
/// unindented line that starts with `}` or ends with `;`.
pub fn extract_production_lines(text: &str) -> Vec<(usize, &str)> {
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
