//! The arguments that select a backup.

use crate::time::{format_rfc3339, now_ms, parse_rfc3339};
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

/// Parses a timestamp or an age into Unix milliseconds.
pub(crate) fn parse_past_time(text: &str) -> Result<u64, String> {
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
