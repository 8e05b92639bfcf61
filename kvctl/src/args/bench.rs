//! Command-line arguments for `kvctl bench`.

use super::units::parse_duration;
use crate::args::units::parse_size;
use clap::{Args, ValueEnum};
use std::time::Duration;

#[derive(Debug, Args)]
#[command(after_help = "\
The benchmark writes only keys that start with kvctl-bench/ and deletes them when it finishes. An
interrupted run leaves its keys behind; use --clean to delete them. The benchmark saturates the
cluster unless --rate limits it.

Without --rate, each client sends its next request as soon as the previous one completes, and
latency is the response time. With --rate, requests follow a fixed schedule and latency is measured
from the scheduled time. A stall then counts against every request that was due during it, as it
would for real users.

Exits 12 if any request failed, and 11 if --verify finds a lost, stale or corrupt value.

Examples:
  kvctl bench                                    # 50% gets, 50% puts, 32 clients, no rate limit
  kvctl bench b --rate 2000 --for 1m             # 2000 requests per second, 95% gets
  kvctl bench put --size 100B-10KiB --clients 8 --verify
  kvctl bench get --http -o json | jq .data.operations[0].p99_us")]
pub(crate) struct BenchArgs {
    /// Workload to run
    #[arg(value_enum, value_name = "MIX", default_value_t = WorkloadMix::A)]
    pub mix: WorkloadMix,
    /// Number of keys in the data set
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    pub keys: u32,
    /// Size of each value. Specify a fixed size such as 4KiB, or a range such as 100B-4KiB
    #[arg(long, value_name = "SIZE", default_value = "1KiB", value_parser = parse_size_range)]
    pub size: SizeRange,
    /// Key access distribution [default: depends on the workload]
    #[arg(long, value_enum, value_name = "DISTRIBUTION")]
    pub distribution: Option<Distribution>,
    /// Number of concurrent clients, each with one request in flight
    #[arg(long, value_name = "N", default_value_t = 32, value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub clients: u16,
    /// Target request rate across all clients, in requests per second [default: unlimited]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub rate: Option<u32>,
    /// How long to run the benchmark, excluding the warm-up
    #[arg(long = "for", value_name = "TIME", default_value = "10s", value_parser = parse_duration)]
    pub length: Duration,
    /// How long to run the workload before measurement starts. Use `none` to skip the warm-up
    #[arg(long, value_name = "TIME", default_value = "2s", value_parser = parse_warm_up)]
    pub warm_up: Duration,
    /// Use HTTP/1.1 instead of gRPC
    #[arg(long)]
    pub http: bool,
    /// Send requests only to these nodes [default: a replica of each key]
    #[arg(long, value_name = "NODE,…", value_delimiter = ',')]
    pub via: Vec<String>,
    /// Send requests only to the addresses given with --endpoint
    #[arg(long, conflicts_with = "via")]
    pub no_routing: bool,
    /// Read quorum for gets, overriding the keyspace's R
    #[arg(long, value_name = "N")]
    pub r: Option<u32>,
    /// Write quorum for puts, overriding the keyspace's W
    #[arg(long, value_name = "N")]
    pub w: Option<u32>,
    /// Verify every value that is read. After the run, also check that no acknowledged put was lost
    #[arg(long)]
    pub verify: bool,
    /// Keep the benchmark keys instead of deleting them after the run
    #[arg(long)]
    pub keep: bool,
    /// Delete the keys left by earlier benchmark runs, without running a benchmark
    #[arg(long, conflicts_with_all = BENCHMARK_ONLY_ARGS)]
    pub clean: bool,
    /// With --clean, succeed if there are no such keys, which is the default
    // clap waives `requires` if the required argument conflicts with one that is present.
    #[arg(id = "if_exists", long = "if-exists", requires = "clean", conflicts_with_all = BENCHMARK_ONLY_ARGS)]
    _if_exists: bool,
}

/// The arguments that cannot be combined with `--clean`.
const BENCHMARK_ONLY_ARGS: [&str; 6] = ["verify", "keep", "rate", "via", "no_routing", "http"];

/// A benchmark workload. The single-letter variants correspond to the YCSB core workloads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum WorkloadMix {
    /// 50% gets, 50% puts
    A,
    /// 95% gets, 5% puts
    B,
    /// 100% gets, skewed toward a few hot keys
    C,
    /// 95% gets of recent keys, 5% puts of new keys
    D,
    /// 50% gets, 50% read-modify-writes
    F,
    /// 100% gets of uniformly random keys
    Get,
    /// 100% puts of uniformly random keys
    Put,
}

/// The distribution from which keys are chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Distribution {
    /// Choose all keys with equal probability
    Uniform,
    /// Choose a few hot keys much more often than the rest
    Zipfian,
    /// Choose recently inserted keys more often than older ones
    Latest,
}

/// An inclusive range of value sizes in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SizeRange {
    pub min: u32,
    pub max: u32,
}

fn parse_size_range(text: &str) -> Result<SizeRange, String> {
    let (min, max) = text.split_once('-').unwrap_or((text, text));
    let parse = |size: &str| {
        let bytes = parse_size(size)?;
        u32::try_from(bytes)
            .map_err(|_| "value size is too large: must be less than 4 GiB".to_owned())
    };
    match (parse(min)?, parse(max)?) {
        (min, max) if min <= max => Ok(SizeRange { min, max }),
        _ => Err("the minimum size must not exceed the maximum size".to_owned()),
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
    fn size_is_a_single_value_or_a_range() {
        assert_eq!(parse_size_range("100B"), Ok(SizeRange { min: 100, max: 100 }));
        assert_eq!(parse_size_range("1KiB-8MiB"), Ok(SizeRange { min: 1024, max: 8 << 20 }));
        for bad in ["", "100", "-", "1KiB-", "-1KiB", "2KiB-1KiB", "100GiB"] {
            assert!(parse_size_range(bad).is_err(), "{bad}");
        }
        assert_eq!(parse_warm_up("none"), Ok(Duration::ZERO));
        assert_eq!(parse_warm_up("5s"), Ok(Duration::from_secs(5)));
        assert!(parse_warm_up("soon").is_err());
    }
}
