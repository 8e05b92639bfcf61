//! `edit`: reads a value, opens it in a text editor and writes the result back, using the causal
//! context from the read.

use super::get::fetch_key;
use super::keyspace::fetch_keyspace;
use super::write::{PutParams, WriteOutput, print_write_result, send_put};
use crate::args::{KeyArg, WriteQuorum};
use crate::command::{CHANGE_KEYS, Properties, Run};
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::{Schema, print_note};
use crate::time::format_time_of_day;
use crate::value::{check_size, is_text};
use crate::{counter, key};
use bytes::Bytes;
use clap::{Args, ValueEnum};
use proto::env::filled;
use proto::v1::{Conflicts, Mode, Sibling};
use std::path::Path;
use tokio::process::Command;

const SCHEMA: Schema = Schema::bare::<WriteOutput>("kvctl.edit/v1");

/// Prefix of the marker lines that separate siblings.
const SIBLING_MARKER: &str = "<<<<<<< kvctl: value ";

/// Edit a value in a text editor
#[derive(Debug, Args)]
#[command(after_help = "\
Opens the value in $VISUAL, $EDITOR or vi, and replaces it with the saved file. A value written
concurrently by another client is kept as a sibling. If the key has siblings, all of them are shown
so that you can merge them. The value keeps its expiry time.

Examples:
  kvctl edit config/app.json
  EDITOR=nano kvctl edit motd")]
pub(crate) struct EditArgs {
    #[command(flatten)]
    pub key: KeyArg,
    #[command(flatten)]
    pub quorum: WriteQuorum,
    /// Edit the value even if the named safety check fails
    #[arg(long, value_enum, value_name = "CHECK")]
    pub force: Option<EditCheck>,
}

/// A safety check of `edit` that `--force` can override.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum EditCheck {
    /// Edit in a last-write-wins keyspace, where saving overwrites any concurrent write
    LostUpdates,
}

impl Run for EditArgs {
    const PROPERTIES: Properties = Properties { needs_terminal: true, ..CHANGE_KEYS };
    const SCHEMAS: &[Schema] = &[SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let key = key::parse_one(self.key)?;
        let key_arg = key::to_shell_argument(&key);
        if settings.unattended {
            let message = "editing requires an interactive terminal";
            return Err(Failure::new(Exit::Unconfirmed, "NO_TERMINAL", message).advice(format!(
            "kvctl get {key_arg} --context-out FILE\nkvctl put {key_arg} VALUE --context @FILE --keep-type --keep-ttl"
        )));
        }
        if self.force != Some(EditCheck::LostUpdates) {
            check_conflicts_are_detected(settings, connection, &key_arg).await?;
        }
        let found = fetch_key(settings, connection, &key, None, false).await?;
        if !found.siblings.iter().all(|sibling| is_text(&sibling.value)) {
            let message = format!("the value of {} is binary", key::to_display_string(&key));
            return Err(Failure::new(Exit::Refused, "BINARY_TO_EDITOR", message)
                .advice(format!("kvctl get {key_arg} --out FILE")));
        }
        let before = build_editable_text(&found.siblings);
        let folder = crate::scratch::create_private_dir("kvctl-edit-");
        let folder = folder.map_err(|error| Failure::file(&std::env::temp_dir(), &error))?;
        // Name the file after the key, so that the editor can detect its type.
        let path = folder.path().join(key::to_file_name(&key));
        std::fs::write(&path, &before).map_err(|error| Failure::file(&path, &error))?;
        run_editor(settings, &path).await?;
        let after = std::fs::read(&path).map_err(|error| Failure::file(&path, &error))?;
        let Some(value) = extract_edited_value(&before, after) else {
            print_note(settings, "the value is unchanged; nothing was written");
            return Ok(Exit::Ok);
        };
        let stored = async {
            check_no_markers(&value)?;
            check_size(value.len())?;
            let mut write = PutParams::new(&key, value, found.context, None)?;
            write.keep_expiry(connection, &found.siblings).await?;
            if write.kept_expiry.is_some_and(|expiry| expiry.has_passed()) {
                let message = format!("{} expired during the edit", key::to_display_string(&key));
                return Err(Failure::new(Exit::NotFound, "KEY_UNKNOWN", message)
                    .state("nothing was written")
                    .advice(format!("kvctl put {key_arg} --value-file FILE --ttl 1h")));
            }
            let value_type = found.siblings.first().map(Sibling::stored_type).unwrap_or_default();
            send_put(settings, connection, PutParams { value_type, ..write }, &self.quorum).await
        };
        match stored.await {
            Ok(reply) => print_write_result(settings, SCHEMA.name, &key, reply).map(|()| Exit::Ok),
            // Keep the user's edits if the write fails.
            Err(failure) => {
                let _ = folder.keep();
                print_note(settings, &format!("your edits are saved in {}", path.display()));
                Err(failure)
            }
        }
    }
}

/// Refuses a last-write-wins keyspace, which ignores the context that protects a concurrent write.
async fn check_conflicts_are_detected(
    settings: &Settings,
    connection: &Connection,
    key_arg: &str,
) -> Result<(), Failure> {
    let keyspace = fetch_keyspace(settings, connection).await?;
    if keyspace.mode() == Mode::Linearizable || keyspace.conflicts() != Conflicts::Newest {
        return Ok(());
    }
    let message = format!("cannot edit safely in last-write-wins keyspace {}", keyspace.name);
    Err(Failure::new(Exit::Refused, "LOST_UPDATES", message)
        .why("saving would overwrite any value that another client writes during the edit")
        .state("nothing was written")
        .advice(format!("kvctl edit {key_arg} --force=lost-updates")))
}

/// Runs the editor and waits for it to exit. While the editor runs, kvctl ignores Ctrl-C so that
/// the editor can handle it.
async fn run_editor(settings: &Settings, path: &Path) -> Result<(), Failure> {
    let env = filled(|name| std::env::var(name).ok());
    let editor = env("VISUAL").or_else(|| env("EDITOR")).unwrap_or_else(|| "vi".to_owned());
    let mut command = Command::new("sh");
    command.arg("-c").arg(format!("{editor} \"$1\"")).arg("sh").arg(path);
    settings.interrupt_notice.ignore_interrupts(true);
    let ended = command.status().await;
    settings.interrupt_notice.ignore_interrupts(false);
    let failed = |reason: String| {
        Failure::new(Exit::Refused, "EDITOR_FAILED", format!("editor {editor} failed"))
            .why(reason)
            .state("nothing was written")
            .advice("set VISUAL or EDITOR to a different editor")
    };
    match ended {
        Ok(ended) if ended.success() => Ok(()),
        Ok(ended) => Err(failed(ended.to_string())),
        Err(error) => Err(failed(error.to_string())),
    }
}

/// Builds the text to open in the editor. If the key has several siblings, the text contains all of
/// them, each preceded by a marker line.
fn build_editable_text(siblings: &[Sibling]) -> Vec<u8> {
    let [first, rest @ ..] = siblings else { return Vec::new() };
    if rest.is_empty() {
        return first.value.to_vec();
    }
    let hint = counter::sum_counter_parts(siblings.iter().map(|sibling| &sibling.value[..]))
        .map(|sum| format!(". If this is a counter, its sum is {sum}"))
        .unwrap_or_default();
    let mut text = Vec::new();
    for (number, sibling) in siblings.iter().enumerate() {
        let at = format_time_of_day(sibling.written_at_ms);
        let line = format!(
            "{SIBLING_MARKER}{number}, written at {at}. Merge the values and delete these marker \
             lines{hint}\n"
        );
        text.extend_from_slice(line.as_bytes());
        text.extend_from_slice(&sibling.value);
        if !text.ends_with(b"\n") {
            text.push(b'\n');
        }
    }
    text
}

/// Returns the edited value, or `None` if the user did not change it. Many editors append a newline
/// when saving, so one trailing newline is removed if the original value did not end with one.
fn extract_edited_value(before: &[u8], mut after: Vec<u8>) -> Option<Bytes> {
    if after == before {
        return None;
    }
    if !before.ends_with(b"\n") && after.ends_with(b"\n") {
        after.pop();
    }
    (after != before).then(|| after.into())
}

/// Rejects text that still contains sibling markers.
fn check_no_markers(value: &[u8]) -> Result<(), Failure> {
    let is_mark = |line: &[u8]| line.starts_with(SIBLING_MARKER.as_bytes());
    if !value.split(|byte| *byte == b'\n').any(is_mark) {
        return Ok(());
    }
    let message =
        format!("the text still contains a marker line starting with {:?}", SIBLING_MARKER.trim());
    Err(Failure::new(Exit::Conflict, "SIBLINGS", message).state("nothing was written"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn make_siblings(values: &[&'static str]) -> Vec<Sibling> {
        let sibling = |value: &&'static str| Sibling {
            value: Bytes::from_static(value.as_bytes()),
            ..Default::default()
        };
        values.iter().map(sibling).collect()
    }

    #[test]
    fn trailing_newline_added_by_the_editor_is_removed() {
        let changed =
            |before: &str, after: &str| extract_edited_value(before.as_bytes(), after.into());
        assert_eq!(changed("a", "a"), None);
        assert_eq!(changed("a", "a\n"), None);
        assert_eq!(changed("a", "b\n").unwrap(), "b");
        assert_eq!(changed("a\n", "b\n").unwrap(), "b\n");
        assert_eq!(changed("a\n", "a").unwrap(), "a");
        assert_eq!(changed("", "new\n").unwrap(), "new");
        assert_eq!(changed("a", "").unwrap(), "");
    }

    #[test]
    fn siblings_must_be_merged_before_saving() {
        assert_eq!(build_editable_text(&make_siblings(&["only"])), b"only");
        assert_eq!(build_editable_text(&[]), b"");
        let text = build_editable_text(&make_siblings(&["one", "two\n"]));
        let lines: Vec<&str> = std::str::from_utf8(&text).unwrap().lines().collect();
        assert!(lines[0].starts_with("<<<<<<< kvctl: value 0, written at 00:00:00Z"), "{lines:?}");
        assert_eq!((lines[1], lines[3], lines.len()), ("one", "two", 4));
        assert!(!lines[0].contains("counter"));
        let parts = String::from_utf8(build_editable_text(&make_siblings(&["10", "20"]))).unwrap();
        assert!(parts.contains("its sum is 30\n10\n"), "{parts}");
        assert_eq!(check_no_markers(&text).unwrap_err().exit, Exit::Conflict);
        assert!(check_no_markers(b"one\ntwo\n<<<<<<< another's").is_ok());
    }
}
