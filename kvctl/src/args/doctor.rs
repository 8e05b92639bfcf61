//! Command-line arguments for `kvctl doctor`.

use super::units::parse_duration;
use clap::Args;
use std::time::Duration;

#[derive(Debug, Args)]
#[command(after_help = "\
Exits 11 if a rule fails, and 0 otherwise. Warnings do not affect the exit code.
The rules are those of `kvctl check`.

Examples:
  kvctl doctor
  kvctl doctor --skip zone-spread --backup-age 8d
  kvctl doctor -o json | jq '.data.rules[] | select(.ok | not)'")]
pub(crate) struct DoctorArgs {
    /// Comma-separated names of the rules to omit, such as backup
    #[arg(long, value_name = "RULE,…", value_delimiter = ',')]
    pub skip: Vec<String>,
    /// Maximum age of each keyspace's last complete backup
    #[arg(long, value_name = "TIME", default_value = "36h", value_parser = parse_duration)]
    pub backup_age: Duration,
}
