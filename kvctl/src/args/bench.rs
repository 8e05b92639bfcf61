//! Arguments of `bench`.

use super::units::parse_duration;
use crate::args::units::parse_size;
use clap::{Args, ValueEnum};
use std::time::Duration;

#[derive(Debug, Args)]
#[command(after_help = "\
Writes only keys of its own, which begin with kvctl-bench/, and deletes them at the end. If it is
interrupted they stay; --clean deletes what earlier runs have left. It asks for as much as the
cluster gives: with --rate it asks for no more than that.

Without --rate each client sends a request when the last one is answered, and latencies are what a
client waits for an answer. With --rate requests are due at fixed times, and latencies count from
then: a cluster that stalls makes all requests late that were due meanwhile, as users would find it.

Exit 12 if requests failed, 11 if --verify finds a value that is lost, older than it may be, or
damaged.

Examples:
  kvctl bench                                    # half gets, half puts, as fast as 32 clients can
  kvctl bench b --rate 2000 --for 1m             # 2000 requests a second, 95 % of them gets
  kvctl bench put --size 100B-10KiB --clients 8 --verify
  kvctl bench get --http -o json | jq .data.operations[0].p99_us")]
pub(crate) struct Bench {
    /// What is asked for
    #[arg(value_enum, value_name = "MIX", default_value_t = Mix::A)]
    pub mix: Mix,
    /// Keys that are there, or are written
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    pub keys: u32,
    /// Length of a value, such as 100B or 4KiB, or the least and the greatest: 100B-4KiB
    #[arg(long, value_name = "SIZE", default_value = "1KiB", value_parser = parse_sizes)]
    pub size: Sizes,
    /// Which keys are asked for [default: as the mix has it]
    #[arg(long, value_enum, value_name = "WHICH")]
    pub distribution: Option<Distribution>,
    /// Clients, each with one request at a time
    #[arg(long, value_name = "N", default_value_t = 32, value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub clients: u16,
    /// Requests a second, of all clients together [default: as many as are answered]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub rate: Option<u32>,
    /// How long to measure
    #[arg(long = "for", value_name = "TIME", default_value = "10s", value_parser = parse_duration)]
    pub length: Duration,
    /// How long to ask before that, uncounted; `none` is possible
    #[arg(long, value_name = "TIME", default_value = "2s", value_parser = parse_warm_up)]
    pub warm_up: Duration,
    /// Ask over HTTP/1.1 instead of gRPC
    #[arg(long)]
    pub http: bool,
    /// Ask these nodes alone [default: all that are up]
    #[arg(long, value_name = "NODE,…", value_delimiter = ',')]
    pub via: Vec<String>,
    /// Replicas that must answer a get, instead of the keyspace's R
    #[arg(long, value_name = "N")]
    pub r: Option<u32>,
    /// Replicas that must have a put on disk, instead of the keyspace's W
    #[arg(long, value_name = "N")]
    pub w: Option<u32>,
    /// Check every value that is read, and at the end that no acknowledged put is lost
    #[arg(long)]
    pub verify: bool,
    /// Leave the keys there
    #[arg(long)]
    pub keep: bool,
    /// Only delete what earlier runs have left in the keyspace
    #[arg(long, conflicts_with_all = ["verify", "keep", "rate", "via", "http"])]
    pub clean: bool,
}

/// What is asked for. The letters are those of YCSB.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Mix {
    /// Half gets, half puts
    A,
    /// 95 % gets, 5 % puts
    B,
    /// Gets of few keys most of the time
    C,
    /// 95 % gets of the latest keys, 5 % puts of new ones
    D,
    /// Half gets, half gets followed by a put of the same key
    F,
    /// Gets of any key
    Get,
    /// Puts of any key
    Put,
}

/// Which keys are asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Distribution {
    /// Each as often
    Uniform,
    /// A few much more often than the others
    Zipfian,
    /// The newer, the more often
    Latest,
}

/// Lengths of values, bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Sizes {
    pub least: u32,
    pub most: u32,
}

fn parse_sizes(text: &str) -> Result<Sizes, String> {
    let (least, most) = text.split_once('-').unwrap_or((text, text));
    let parse = |size: &str| {
        let bytes = parse_size(size)?;
        u32::try_from(bytes).map_err(|_| "is longer than any value may be".to_owned())
    };
    match (parse(least)?, parse(most)?) {
        (least, most) if least <= most => Ok(Sizes { least, most }),
        _ => Err("has the greater size first".to_owned()),
    }
}

fn parse_warm_up(text: &str) -> Result<Duration, String> {
    if text == "none" || proto::duration::parse(text) == Some(Duration::ZERO) {
        return Ok(Duration::ZERO);
    }
    parse_duration(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_size_is_one_or_a_range() {
        assert_eq!(parse_sizes("100B"), Ok(Sizes { least: 100, most: 100 }));
        assert_eq!(parse_sizes("1KiB-8MiB"), Ok(Sizes { least: 1024, most: 8 << 20 }));
        for bad in ["", "100", "-", "1KiB-", "-1KiB", "2KiB-1KiB", "100GiB"] {
            assert!(parse_sizes(bad).is_err(), "{bad}");
        }
        assert_eq!(parse_warm_up("none"), Ok(Duration::ZERO));
        assert_eq!(parse_warm_up("5s"), Ok(Duration::from_secs(5)));
        assert!(parse_warm_up("soon").is_err());
    }
}
