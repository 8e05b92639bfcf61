//! Arguments of `backup`.

use super::{Integers, OnConflict, WriteQuorum};
use clap::{Args, Subcommand, ValueEnum};
use std::path::PathBuf;

#[derive(Debug, Subcommand)]
pub(crate) enum Backup {
    /// Write what the cluster holds to a directory; exit 12 if a part could not be read
    #[command(after_help = "\
Every keyspace, unless one is named with --keyspace. Where DIR has an earlier backup of the cluster, only
what has changed since is read, and files that stay the same are shared by hard links. Each backup is whole
by itself: to give one up, remove its directory.

Examples:
  kvctl backup create backups
  kvctl backup create backups --keyspace default --full")]
    Create {
        /// Where backups are kept; made if it is not there
        #[arg(value_name = "DIR")]
        dir: PathBuf,
        /// Read everything, whatever earlier backups there are
        #[arg(long)]
        full: bool,
    },
    /// List the backups in a directory
    #[command(after_help = "Examples:\n  kvctl backup list backups")]
    List {
        /// Where backups are kept
        #[arg(value_name = "DIR")]
        dir: PathBuf,
    },
    /// Read a backup and compare its checksums; exit 11 if it is damaged or incomplete
    #[command(after_help = "Examples:\n  kvctl backup verify backups")]
    Verify(Which),
    /// Store what a backup holds, in the cluster it is of or in another
    #[command(after_help = "\
Its keys get the values they had, and those deleted since come back; what was made since stays. A keyspace
that is not there is made as it was. If the command is interrupted, repeat it.

Examples:
  kvctl backup restore backups --yes
  kvctl backup restore backups --keyspace default --on-conflict skip --yes
  kvctl backup restore backups --keyspace default --into default-before --yes")]
    Restore {
        #[command(flatten)]
        which: Which,
        /// Another keyspace for what is in the one that --keyspace names
        #[arg(long, value_name = "NAME")]
        into: Option<String>,
        /// What to do where the key has values already
        #[arg(long, value_enum, value_name = "WHAT", default_value_t = OnConflict::Replace)]
        on_conflict: OnConflict,
        /// Shorten an expiry that exceeds the keyspace's --ttl-max instead of rejecting the key
        #[arg(long)]
        cap_ttl: bool,
        #[command(flatten)]
        integers: Integers,
        #[command(flatten)]
        quorum: WriteQuorum,
    },
}

/// One backup.
#[derive(Debug, Args)]
pub(crate) struct Which {
    /// Where backups are kept, or the directory of one
    #[arg(value_name = "DIR")]
    pub dir: PathBuf,
    /// As `backup list` names it [default: the newest]
    #[arg(long, value_name = "BACKUP")]
    pub backup: Option<String>,
    /// Accept the backup even if this check fails
    #[arg(long, value_enum, value_name = "CHECK")]
    pub force: Option<BackupCheck>,
}

/// A check that `--force` can override.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum BackupCheck {
    /// Part of the data could not be read when the backup was created
    Incomplete,
}
