//! The arguments that select a backup.

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use std::path::PathBuf;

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
