//! Command-line arguments for `kvctl backup`.

use super::{IntegerOptions, OnConflict, WriteQuorum};
use clap::{Args, Subcommand, ValueEnum};
use std::path::PathBuf;

#[derive(Debug, Subcommand)]
pub(crate) enum BackupCommand {
    /// Back up the cluster to a directory. Exits with code 12 if some data could not be read
    #[command(after_help = "\
Backs up all keyspaces unless --keyspace is given. If DIR contains an earlier backup of the cluster,
only the changes since that backup are read, and unchanged files are shared through hard links. Each
backup is self-contained. To delete a backup, remove its directory.

Examples:
  kvctl backup create backups
  kvctl backup create backups --keyspace default --full")]
    Create {
        /// Directory in which to store the backup. The directory is created if it does not exist
        #[arg(value_name = "DIR")]
        dir: PathBuf,
        /// Create a full backup instead of an incremental one
        #[arg(long)]
        full: bool,
    },
    /// List the backups in a directory
    #[command(after_help = "Examples:\n  kvctl backup list backups")]
    List {
        /// Directory that holds the backups
        #[arg(value_name = "DIR")]
        dir: PathBuf,
    },
    /// Verify a backup's checksums. Exits with code 11 if the backup is corrupt or incomplete
    #[command(after_help = "Examples:\n  kvctl backup verify backups")]
    Verify(BackupSelector),
    /// Restore a backup into the original cluster or a different one
    #[command(after_help = "\
Keys in the backup are restored to their backed-up values, including keys that were deleted later.
Keys created after the backup are kept. A missing keyspace is created with its original settings. If
the restore is interrupted, run it again.

Examples:
  kvctl backup restore backups --yes
  kvctl backup restore backups --keyspace default --on-conflict skip --yes
  kvctl backup restore backups --keyspace default --into default-before --yes")]
    Restore {
        #[command(flatten)]
        which: BackupSelector,
        /// Name of the keyspace to restore into. Use --keyspace to select the source keyspace in
        /// the backup
        #[arg(long, value_name = "NAME")]
        into: Option<String>,
        /// Action to take if a key already has a value
        #[arg(long, value_enum, value_name = "ACTION", default_value_t = OnConflict::Replace)]
        on_conflict: OnConflict,
        /// Reduce any TTL that exceeds the keyspace's --ttl-max to that maximum. By default, such
        /// keys are rejected
        #[arg(long)]
        cap_ttl: bool,
        #[command(flatten)]
        integers: IntegerOptions,
        #[command(flatten)]
        quorum: WriteQuorum,
    },
}

/// Arguments that select one backup.
#[derive(Debug, Args)]
pub(crate) struct BackupSelector {
    /// Directory that holds the backups, or the directory of a single backup
    #[arg(value_name = "DIR")]
    pub dir: PathBuf,
    /// Name of the backup to use, as shown by `kvctl backup list` [default: the newest]
    #[arg(long, value_name = "BACKUP")]
    pub backup: Option<String>,
    /// Use the backup even if it fails the named validity check
    #[arg(long, value_enum, value_name = "CHECK")]
    pub force: Option<BackupCheck>,
}

/// A backup validity check that `--force` can override.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum BackupCheck {
    /// Accept a backup that is marked as incomplete because some data could not be read
    Incomplete,
}
