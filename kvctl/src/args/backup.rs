//! Command-line arguments for `kvctl backup`.

use super::{IntegerOptions, OnConflict, WriteQuorum};
use crate::time::{format_rfc3339, now_ms, parse_rfc3339};
use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Args, Subcommand, ValueEnum, value_parser};
use std::ffi::OsString;
use std::path::PathBuf;

#[derive(Debug, Subcommand)]
pub(crate) enum BackupCommand {
    /// Back up the cluster to a directory or to S3. Exits with code 12 if some data could not be
    /// read
    #[command(after_help = "\
Backs up all keyspaces unless --keyspace is given. If DIR contains an earlier backup of the cluster,
only the changes since that backup are read from the cluster. Each backup is self-contained.
Every region is read unless --consistency local or --local-region is given.

If DIR is s3://BUCKET/PREFIX, set AWS_REGION for Amazon S3, or AWS_ENDPOINT_URL for another service.
Credentials come from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or from an IAM role.

Examples:
  kvctl backup create backups
  kvctl backup create default-backups --keyspace default --full")]
    Create {
        /// Directory or s3://BUCKET/PREFIX in which to store the backup. A missing directory is
        /// created
        #[arg(value_name = "DIR")]
        dir: PathBuf,
        /// Create a full backup instead of an incremental one
        #[arg(long)]
        full: bool,
    },
    /// List the backups in a directory
    #[command(after_help = "Examples:\n  kvctl backup list backups")]
    List {
        /// Directory or s3://BUCKET/PREFIX that holds the backups
        #[arg(value_name = "DIR")]
        dir: PathBuf,
    },
    /// Verify a backup's checksums. Exits with code 11 if the backup is corrupt or incomplete
    #[command(after_help = "Examples:\n  kvctl backup verify backups")]
    Verify(VerifyArgs),
    /// Restore a backup into the original cluster or a different one
    #[command(after_help = "\
Keys in the backup are restored to their backed-up values, including keys that were deleted later.
Keys created after the backup are kept unless --exact is given. A missing keyspace is created with
its original settings. If the restore is interrupted, run it again.

By default, the newest backup of the connected cluster is restored. If DIR holds only the backups of
one other cluster, the newest of them is restored, provided that the connected cluster has no
other data in those keyspaces. Otherwise, select a backup with --backup or --cluster-id.

Examples:
  kvctl backup restore backups --yes
  kvctl backup restore backups --exact --dry-run
  kvctl backup restore backups --keyspace default --prefix user: --exact --yes
  kvctl backup restore backups --keyspace default --on-conflict skip --yes
  kvctl backup restore backups --keyspace default --into default-before --yes")]
    Restore(RestoreArgs),
    /// Delete old backups
    #[command(after_help = "\
A backup is kept if any rule selects it for any of its keyspaces. The newest complete backup and
backups in progress are never deleted.

Examples:
  kvctl backup prune backups --keep-last 3 --keep-daily 14 --dry-run
  kvctl backup prune backups --keep-last 1 --yes")]
    Prune(PruneArgs),
}

#[derive(Debug, Args)]
pub(crate) struct VerifyArgs {
    #[command(flatten)]
    pub which: BackupSelector,
    /// Accept the backup even if it fails the named check
    #[arg(long, value_enum, value_name = "CHECK")]
    pub force: Option<VerifyCheck>,
}

#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    #[command(flatten)]
    pub which: BackupSelector,
    /// Restore the backup even if it fails the named checks
    #[arg(long, value_enum, value_name = "CHECK", value_delimiter = ',')]
    pub force: Vec<RestoreCheck>,
    /// Use the last complete backup that finished by TIME. Specify a timestamp such as
    /// 2026-11-23T14:00Z, or an age such as 90m
    #[arg(long, value_name = "TIME", conflicts_with = "backup", value_parser = parse_past_time)]
    pub at: Option<u64>,
    /// Restore only this key; may be repeated. Requires --keyspace
    #[arg(long, value_name = "KEY", conflicts_with = "prefix")]
    pub key: Vec<OsString>,
    /// Restore only keys with this prefix. Requires --keyspace
    #[arg(long, value_name = "TEXT")]
    pub prefix: Option<OsString>,
    /// Also delete the selected keys that are not in the backup. Stop all writers first
    #[arg(long)]
    pub exact: bool,
    /// Show what the restore would change, without writing anything
    #[arg(long)]
    pub dry_run: bool,
    /// Write the result to this file as JSON
    #[arg(long, value_name = "FILE", conflicts_with = "dry_run")]
    pub report: Option<PathBuf>,
    /// Name of the keyspace to restore into. Use --keyspace to select the source keyspace in the
    /// backup
    #[arg(long, value_name = "NAME")]
    pub into: Option<String>,
    /// Action to take if a key already has a value
    #[arg(long, value_enum, value_name = "ACTION", default_value_t = OnConflict::Replace)]
    pub on_conflict: OnConflict,
    /// Reduce any TTL that exceeds the keyspace's --ttl-max to that maximum. By default, such keys
    /// are rejected
    #[arg(long)]
    pub cap_ttl: bool,
    #[command(flatten)]
    pub integers: IntegerOptions,
    #[command(flatten)]
    pub quorum: WriteQuorum,
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("retention").required(true).multiple(true))]
pub(crate) struct PruneArgs {
    /// Directory or s3://BUCKET/PREFIX that holds the backups
    #[arg(value_name = "DIR")]
    pub dir: PathBuf,
    /// Keep the N newest complete backups
    #[arg(long, value_name = "N", group = "retention", value_parser = value_parser!(u32).range(1..))]
    pub keep_last: Option<u32>,
    /// Keep the newest complete backup of each of the last N days (UTC) that have one
    #[arg(long, value_name = "N", group = "retention", value_parser = value_parser!(u32).range(1..))]
    pub keep_daily: Option<u32>,
    /// Prune only the backups of the cluster whose ID starts with ID. Required if DIR holds backups
    /// of several clusters [default: the profile's cluster_id]
    #[arg(long, value_name = "ID", value_parser = NonEmptyStringValueParser::new())]
    pub cluster_id: Option<String>,
    /// Succeed if DIR does not exist or has no backups of the cluster
    #[arg(long)]
    pub if_exists: bool,
    /// Show which backups would be deleted, without deleting them
    #[arg(long)]
    pub dry_run: bool,
}

/// Arguments that select one backup.
#[derive(Debug, Args)]
pub(crate) struct BackupSelector {
    /// Directory or s3://BUCKET/PREFIX that holds the backups, or the directory of a single backup
    #[arg(value_name = "DIR")]
    pub dir: PathBuf,
    /// Name of the backup to use, as shown by `kvctl backup list` [default: the newest that
    /// contains the selected keyspace]
    #[arg(long, value_name = "BACKUP")]
    pub backup: Option<String>,
    /// Use the backups of the cluster whose ID starts with ID, as shown by
    /// `kvctl backup list -o json`
    #[arg(long, value_name = "ID", conflicts_with = "backup", value_parser = NonEmptyStringValueParser::new())]
    pub cluster_id: Option<String>,
}

/// A check of `backup verify` that `--force` can override.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum VerifyCheck {
    /// Accept a backup that is marked as incomplete because some data could not be read
    Incomplete,
}

/// A check of `backup restore` that `--force` can override.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum RestoreCheck {
    /// Accept a backup that is marked as incomplete because some data could not be read
    Incomplete,
    /// Let --exact delete keys although the backup may lack the writes of other regions
    Local,
    /// Restore all keyspaces although KVCTL_KEYSPACE or the config file selects one
    AllKeyspaces,
    /// Accept a backup that lacks some keyspaces, which keep their current contents
    MissingKeyspaces,
    /// Create a keyspace with fewer replicas than the backed-up one, if adding nodes would not restore
    /// its settings
    LowReplication,
    /// Restore into a keyspace of another kind, or from a strict keyspace into a sloppy one
    Kind,
}

/// Parses a timestamp or an age into Unix milliseconds.
fn parse_past_time(text: &str) -> Result<u64, String> {
    resolve_past_time(text, now_ms())
}

fn resolve_past_time(text: &str, now_ms: u64) -> Result<u64, String> {
    /// Allowance for a timestamp that was read from another machine's clock.
    const SKEW_MS: u64 = 60_000;
    if let Some(age_ms) = proto::duration::parse_ms(text) {
        return Ok(now_ms.saturating_sub(age_ms));
    }
    let without_seconds = || {
        let (minutes, zone) = text.split_at_checked("2026-11-23T14:00".len())?;
        parse_rfc3339(&format!("{minutes}:00{zone}"))
    };
    match parse_rfc3339(text).or_else(without_seconds) {
        // A wrong time zone would otherwise select the newest backup, which may contain the
        // mistake.
        Some(at_ms) if at_ms > now_ms + SKEW_MS => {
            Err(format!("the time is in the future; it is now {}", format_rfc3339(now_ms)))
        }
        Some(at_ms) => Ok(at_ms),
        None => Err("expected a timestamp with a time zone, such as 2026-11-23T14:00Z or \
                     2026-11-23T15:00:00+01:00, or an age such as 90m"
            .to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_past_time_is_a_timestamp_with_a_zone_or_an_age() {
        const AT_MS: u64 = 1_795_442_400_000;
        let resolve = |text| resolve_past_time(text, AT_MS + 5_400_000);
        for text in
            ["2026-11-23T14:00Z", "2026-11-23T15:00:00.000+01:00", "2026-11-23 14:00Z", "90m"]
        {
            assert_eq!(resolve(text), Ok(AT_MS), "{text}");
        }
        for text in
            ["", "5", "2026-11-23", "2026-11-23T14:00", "2026-02-30T14:00Z", "2026-11-23T16:00Z"]
        {
            assert!(resolve(text).is_err(), "{text}");
        }
    }
}
