//! `resolve`: replaces a key's siblings with a single value. The user either picks one sibling or
//! supplies an external command that merges them.

use super::get::{fetch_key, fetch_metadata, not_found_error, siblings_error};
use super::write::{PutParams, WriteOutput, print_write_result, send_put};
use crate::args::format::Format;
use crate::args::{KeyArg, WriteQuorum};
use crate::command::{CHANGE_KEYS, Properties, Run};
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::{self, Schema, print_note};
use crate::value::{SENDABLE_BYTES_MAX, check_size, sha256_hex};
use crate::{counter, key};
use bytes::Bytes;
use clap::Args;
use proto::v1::Sibling;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use tokio::io::AsyncReadExt;
use tokio::process::Command;

const SCHEMA: Schema = Schema::bare::<WriteOutput>("kvctl.resolve/v1");

/// Maximum number of merge attempts when other clients write the key concurrently.
const ATTEMPTS_MAX: usize = 4;

/// Replace a key's siblings with a single value
#[derive(Debug, Args)]
#[command(after_help = "\
Replaces all current values of the key with a single value. With --exec, a command run by sh merges
the siblings. It receives them on standard input, each starting on a new line, and as the files
\"$1\", \"$2\" and so on. Its unmodified output becomes the new value. If the command fails, nothing
is written. If the key is modified concurrently, the command runs again with the new siblings.

Without --plain-integers, --pick refuses several integers if one of them is a counter or was written
before the cluster was upgraded from kvd 0.1.0. To sum them, use --sum-integers.

Examples:
  kvctl resolve cart:7 --pick newest
  kvctl resolve cart:7 --pick sha256:9b1f
  kvctl resolve cart:7 --exec 'jq -cjs add'
  kvctl resolve list:7 --exec 'sort -u' --dry-run")]
pub(crate) struct ResolveArgs {
    #[command(flatten)]
    pub key: KeyArg,
    /// Select the sibling to keep. Specify an index, `newest` for the latest write timestamp, or a
    /// prefix of the value's SHA-256 digest
    #[arg(long, value_name = "N|newest|sha256:HEX", value_parser = parse_sibling_selector, required_unless_present_any = ["exec", "sum_integers"])]
    pub pick: Option<SiblingSelector>,
    /// Shell command that merges the siblings into one value
    #[arg(long, value_name = "COMMAND", conflicts_with = "pick")]
    pub exec: Option<OsString>,
    /// Replace integer siblings with their sum, which converts a counter from kvd 0.1.0. Reads every
    /// replica. Do not use this for values from concurrent puts
    #[arg(long, conflicts_with_all = ["pick", "exec", "plain_integers"])]
    pub sum_integers: bool,
    /// Allow --pick to discard integer siblings. Do not use this for counters, because the
    /// discarded increments would be lost
    #[arg(long, conflicts_with = "exec")]
    pub plain_integers: bool,
    /// Print the resolved value without writing it
    #[arg(long)]
    pub dry_run: bool,
    #[command(flatten)]
    pub quorum: WriteQuorum,
}

/// The sibling that `resolve --pick` keeps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SiblingSelector {
    Number(usize),
    Newest,
    /// Selects the sibling whose SHA-256 digest starts with this hex prefix.
    Sha256(String),
}

fn parse_sibling_selector(text: &str) -> Result<SiblingSelector, String> {
    if text == "newest" {
        return Ok(SiblingSelector::Newest);
    }
    if let Some(digits) = text.strip_prefix("sha256:") {
        let is_hex = !digits.is_empty() && digits.chars().all(|digit| digit.is_ascii_hexdigit());
        return is_hex
            .then(|| SiblingSelector::Sha256(digits.to_lowercase()))
            .ok_or_else(|| "expected hex digits after sha256:".to_owned());
    }
    text.parse().map(SiblingSelector::Number).map_err(|_| {
        "expected a sibling index, `newest`, or `sha256:` followed by hex digits".to_owned()
    })
}

impl Run for ResolveArgs {
    const PROPERTIES: Properties = CHANGE_KEYS;
    const SCHEMAS: &[Schema] = &[SCHEMA];

    fn properties(&self) -> Properties {
        if self.dry_run {
            CHANGE_KEYS.printing(&[Format::Table, Format::Raw])
        } else {
            Self::PROPERTIES
        }
    }

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let key = key::parse_one(self.key.clone())?;
        // A part that the read missed would reappear beside the sum, which may include its earlier total.
        let r = if self.sum_integers {
            Some(count_replicas(settings, connection, &key).await?)
        } else {
            None
        };
        for round in 1.. {
            let found = fetch_key(settings, connection, &key, r, false).await?;
            match found.siblings.as_slice() {
                [] => return Err(not_found_error(settings, &key)),
                // A dry run never writes, so this is still the first round.
                [only] if self.dry_run => return output::write(&only.value).map(|()| Exit::Ok),
                [_] => {
                    if round == 1 {
                        print_note(
                            settings,
                            &format!(
                                "{} has only one value; nothing was written",
                                key::to_display_string(&key)
                            ),
                        );
                    }
                    return Ok(Exit::Ok);
                }
                _ => {}
            }
            let parts = found.siblings.iter().map(|sibling| &sibling.value[..]);
            let may_lose_parts = self.pick.is_some()
                && !self.plain_integers
                && found.siblings.iter().any(counter::may_be_counter_part);
            match counter::sum_counter_parts(parts).filter(|_| may_lose_parts) {
                Some(sum) if round == 1 => {
                    return Err(possible_counter_error(&key, &found.siblings, sum));
                }
                Some(_) => break,
                None => {}
            }
            let value = match (&self.pick, &self.exec) {
                (Some(pick), _) => pick_value(&key, &found.siblings, pick)?,
                (None, Some(command)) => run_merge_command(&key, &found.siblings, command).await?,
                (None, None) => sum_values(&key, &found.siblings)?,
            };
            if self.dry_run {
                return output::write(&value).map(|()| Exit::Ok);
            }
            check_size(value.len())?;
            let mut write = PutParams::new(&key, value, found.context, None)?;
            write.keep_expiry(connection, &found.siblings).await?;
            let reply = send_put(settings, connection, write, &self.quorum).await?;
            if reply.siblings <= 1 {
                print_write_result(settings, SCHEMA.name, &key, reply)?;
                return Ok(Exit::Ok);
            }
            // An index or hash refers to the siblings that the user saw, so it cannot be reused after
            // they change. A concurrent value may be another client's sum of the same siblings.
            if round == ATTEMPTS_MAX
                || self.sum_integers
                || matches!(
                    self.pick,
                    Some(SiblingSelector::Number(_) | SiblingSelector::Sha256(_))
                )
            {
                break;
            }
        }
        let now = fetch_key(settings, connection, &key, None, false).await?;
        let advice = format!("kvctl get {} -o json", key::to_shell_argument(&key));
        Err(siblings_error(&key, &now.siblings, &advice)
            .state("another client wrote a value concurrently; both values were kept"))
    }
}

fn possible_counter_error(key: &[u8], siblings: &[Sibling], sum: i128) -> Failure {
    let advice = format!(
        "to merge the siblings by summing them: kvctl resolve {} --sum-integers\n\
         to treat them as ordinary values: rerun this command with --plain-integers",
        key::to_shell_argument(key)
    );
    siblings_error(key, siblings, &advice)
        .why(format!("the key's integer siblings may be shards of a counter whose sum is {sum}"))
        .state("nothing was written")
}

async fn count_replicas(
    settings: &Settings,
    connection: &Connection,
    key: &Bytes,
) -> Result<u32, Failure> {
    let found = fetch_metadata(settings, connection, key, None).await?;
    Ok(found.quorum.map_or(1, |quorum| quorum.n))
}

/// Returns the value selected by `--sum-integers`.
fn sum_values(key: &[u8], siblings: &[Sibling]) -> Result<Bytes, Failure> {
    let integers = siblings.iter().map(|sibling| counter::parse_integer(&sibling.value));
    let sum: Option<i128> = integers.map(|integer| integer.map(i128::from)).sum();
    let sum = sum.and_then(|sum| i64::try_from(sum).ok()).ok_or_else(|| {
        let advice = format!("kvctl get {} -o json", key::to_shell_argument(key));
        siblings_error(key, siblings, &advice)
            .why("a sibling or the sum is not a 64-bit integer")
            .state("nothing was written")
    })?;
    Ok(sum.to_string().into())
}

/// Returns the value selected by `--pick`.
fn pick_value(key: &[u8], siblings: &[Sibling], pick: &SiblingSelector) -> Result<Bytes, Failure> {
    let found: Vec<&Sibling> = match pick {
        SiblingSelector::Number(at) => siblings.get(*at).into_iter().collect(),
        SiblingSelector::Newest => {
            siblings.iter().max_by_key(|sibling| sibling.written_at_ms).into_iter().collect()
        }
        SiblingSelector::Sha256(start) => siblings
            .iter()
            .filter(|sibling| sha256_hex(&sibling.value).starts_with(start))
            .collect(),
    };
    match found.as_slice() {
        // Identical values are not ambiguous.
        [first, rest @ ..] if rest.iter().all(|other| other.value == first.value) => {
            Ok(first.value.clone())
        }
        [] => {
            let key_arg = key::to_shell_argument(key);
            let advice = format!("kvctl resolve {key_arg} --pick 0\nkvctl get {key_arg} -o json");
            Err(Failure::new(
                Exit::NotFound,
                "SIBLING_UNKNOWN",
                format!("{} has no sibling that matches --pick", key::to_display_string(key)),
            )
            .why(format!("the key has {} siblings, numbered from 0", siblings.len()))
            .state("nothing was written")
            .advice(advice))
        }
        _ => Err(Failure::usage(
            "the SHA-256 prefix matches several siblings; specify a longer prefix",
        )),
    }
}

/// Runs the merge command on the siblings and returns its output.
async fn run_merge_command(
    key: &[u8],
    siblings: &[Sibling],
    command: &OsStr,
) -> Result<Bytes, Failure> {
    let failed = |reason: String| {
        Failure::new(
            Exit::Refused,
            "MERGE_FAILED",
            format!("failed to merge {}", key::to_display_string(key)),
        )
        .why(reason)
        .state("nothing was written")
    };
    let folder = crate::scratch::create_private_dir("kvctl-resolve-");
    let folder = folder.map_err(|error| failed(error.to_string()))?;
    let (files, all) = write_sibling_files(folder.path(), siblings)?;
    let stdin = std::fs::File::open(&all).map_err(|error| Failure::file(&all, &error))?;
    let mut child = Command::new("sh")
        .arg("-c")
        .arg(command)
        .arg("sh")
        .args(files)
        .stdin(stdin)
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(|error| failed(format!("sh: {error}")))?;
    let mut value = Vec::new();
    if let Some(stdout) = child.stdout.take() {
        let read = stdout.take(SENDABLE_BYTES_MAX as u64 + 1).read_to_end(&mut value).await;
        read.map_err(|error| failed(error.to_string()))?;
    }
    check_size(value.len())?;
    let ended = child.wait().await.map_err(|error| failed(error.to_string()))?;
    if !ended.success() {
        return Err(failed(format!("the command failed with {ended}")));
    }
    if value.is_empty() {
        let advice = format!("kvctl put {} '' --resolve", key::to_shell_argument(key));
        return Err(failed("the command produced no output".to_owned()).advice(advice));
    }
    Ok(value.into())
}

/// Writes each sibling to its own file, and writes a combined file in which each sibling starts on
/// a new line. Returns the paths of the individual files and of the combined file.
fn write_sibling_files(
    folder: &Path,
    siblings: &[Sibling],
) -> Result<(Vec<PathBuf>, PathBuf), Failure> {
    let write = |name: String, bytes: &[u8]| {
        let path = folder.join(name);
        std::fs::write(&path, bytes).map_err(|error| Failure::file(&path, &error))?;
        Ok::<_, Failure>(path)
    };
    let files = siblings.iter().enumerate();
    let files = files.map(|(at, sibling)| write(at.to_string(), &sibling.value));
    let files = files.collect::<Result<Vec<PathBuf>, Failure>>()?;
    Ok((files, write("all".to_owned(), &join_values(siblings))?))
}

fn join_values(siblings: &[Sibling]) -> Vec<u8> {
    let mut all = Vec::new();
    for sibling in siblings {
        if !all.is_empty() && !all.ends_with(b"\n") {
            all.push(b'\n');
        }
        all.extend_from_slice(&sibling.value);
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    fn make_siblings(values: &[&'static str]) -> Vec<Sibling> {
        let sibling = |(at, value): (usize, &&'static str)| Sibling {
            value: Bytes::from_static(value.as_bytes()),
            written_at_ms: at as u64 % 2,
            ..Default::default()
        };
        values.iter().enumerate().map(sibling).collect()
    }

    #[test]
    fn joined_values_each_start_on_a_new_line() {
        assert_eq!(join_values(&make_siblings(&["1", "2\n", "", "3"])), b"1\n2\n3");
        assert_eq!(join_values(&make_siblings(&["", "1"])), b"1");
    }

    #[test]
    fn pick_selects_exactly_one_value_or_fails() {
        let siblings = make_siblings(&["a", "b", "a"]);
        let picked = |pick| pick_value(b"k", &siblings, &pick).map_err(|failure| failure.exit);
        assert_eq!(picked(SiblingSelector::Number(1)).unwrap(), "b");
        assert_eq!(picked(SiblingSelector::Newest).unwrap(), "b");
        assert_eq!(picked(SiblingSelector::Number(3)), Err(Exit::NotFound));
        assert_eq!(
            picked(SiblingSelector::Sha256(sha256_hex(b"a")[..6].into())).unwrap(),
            "a",
            "identical values are not ambiguous"
        );
        assert_eq!(picked(SiblingSelector::Sha256("ffff".into())), Err(Exit::NotFound));
        assert_eq!(picked(SiblingSelector::Sha256(String::new())), Err(Exit::Usage));
    }

    #[test]
    fn sibling_is_picked_by_index_age_or_hash() {
        assert_eq!(parse_sibling_selector("0"), Ok(SiblingSelector::Number(0)));
        assert_eq!(parse_sibling_selector("newest"), Ok(SiblingSelector::Newest));
        assert_eq!(
            parse_sibling_selector("sha256:9B1f"),
            Ok(SiblingSelector::Sha256("9b1f".into()))
        );
        for bad in ["", "-1", "oldest", "sha256:", "sha256:xyz", "9b1f"] {
            assert!(parse_sibling_selector(bad).is_err(), "{bad}");
        }
    }
}
