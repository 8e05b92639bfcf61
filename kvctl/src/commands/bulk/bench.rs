//! `bench`: generates load and reports throughput and latency.

mod clean;
mod clients;
mod ledger;
mod live;
mod records;
mod report;
mod router;
mod schedule;
mod servers;
mod stats;
mod targets;
mod transport;
mod workload;

use crate::args::format::Format;
use crate::args::units::{parse_duration, parse_size};
use crate::command::{CHANGE_KEYS, Properties, Run};
use crate::config::Settings;
use crate::confirm::confirm_if_protected;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::http;
use crate::output::{Schema, print_note};
use clap::{Args, ValueEnum};
use clients::{BenchRun, Client, KeyTask, run_concurrently};
use ledger::{ADDED_MAX, Ledger};
use live::LiveProgress;
use parking_lot::Mutex;
use proto::VALUE_BYTES_MAX;
use proto::dial::Dial;
use proto::format::{counted, size};
use proto::v1::{ClusterView, Keyspace, NodeState};
use records::{NUMBER_BYTES, PREFIX, RecordGenerator};
use report::{BenchResults, VerificationResult};
use schedule::Schedule;
use servers::CpuSample;
use stats::{RequestStats, ShardedStats};
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};
use targets::Targets;
use transport::RequestOptions;
use workload::Workload;

/// Maximum total size, in bytes, of the values in in-flight requests, across all benchmark clients.
const IN_FLIGHT_BYTES_MAX: u64 = 1 << 30;

/// Fraction of each node's free disk space that a benchmark must leave unused.
const DISK_RESERVE_RATIO: f64 = 0.5;

/// Interval between progress updates.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Time allowed for missing values to propagate during the final verification.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(10);

/// Run a benchmark and report throughput and latency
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

impl Run for BenchArgs {
    const PROPERTIES: Properties = CHANGE_KEYS.printing(&[
        Format::Table,
        Format::Wide,
        Format::Json,
        Format::Jsonl,
        Format::Tsv,
    ]);
    const SCHEMAS: &[Schema] = &[report::SCHEMA, clean::SCHEMA];

    fn properties(&self) -> Properties {
        if self.clean { CHANGE_KEYS } else { Self::PROPERTIES }
    }

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        if self.clean {
            return clean::run(settings, connection).await;
        }
        let view = connection.fetch_view().await?;
        let keyspace = find_keyspace(&view, &settings.keyspace)?;
        check_limits(&self, &view, &keyspace)?;
        let targets = Targets::select(settings, &self, &view).await?;
        confirm_if_protected(settings, "running a benchmark").await?;
        warn_about_development_nodes(settings, &view);
        let run = Arc::new(prepare_run(settings, &self, targets)?);
        let prefix = run.options.records.prefix();
        print_note(
            settings,
            &format!(
                "writing {} of {} under {prefix} in keyspace {}{}",
                counted(self.keys.into(), "key"),
                format_size_range(self.size),
                settings.keyspace,
                if self.keep { "" } else { "; they are deleted at the end" },
            ),
        );
        let clean = format!("keys under {PREFIX} remain; to delete them: kvctl bench --clean");
        settings.interrupt_notice.set(clean.clone());
        let clients = run.connect(self.clients.into()).await?;
        let outcome = run_benchmark(settings, &self, &run, &view, clients).await;
        if self.keep {
            print_note(settings, &clean);
        } else if let Err(failure) = delete_all_keys(settings, &run, self.clients.into()).await {
            // A failed cleanup does not invalidate the measurements.
            print_note(settings, &format!("warning: {failure}"));
            print_note(settings, &clean);
        }
        let measured = outcome?;
        measured.print(settings, &self, &run, &view, &keyspace)?;
        Ok(measured.exit_code(&keyspace, &run.options))
    }
}

/// Prints a warning if the nodes' build or configuration makes the results unrepresentative.
fn warn_about_development_nodes(settings: &Settings, view: &ClusterView) {
    let stats = || view.nodes.iter().filter_map(|node| node.stats.as_ref());
    let warn = |nodes: usize, cause: &str, remedy: &str| {
        if nodes > 0 {
            let nodes = counted(nodes as u64, "node");
            let text = format!("warning: {cause} on {nodes}; for representative results, {remedy}");
            print_note(settings, &text);
        }
    };
    warn(
        stats().filter(|stats| stats.unoptimized).count(),
        "kvd is not optimized",
        "build kvd with cargo build --release",
    );
    warn(
        stats().filter(|stats| stats.developer_mode).count(),
        "developer mode is enabled",
        "create a new cluster with KVD_DEVELOPER_MODE=false",
    );
}

/// Writes the initial keys, runs the benchmark workload and, if requested, verifies the value of
/// every key.
async fn run_benchmark(
    settings: &Settings,
    args: &BenchArgs,
    run: &Arc<BenchRun>,
    view: &ClusterView,
    mut clients: Vec<Client>,
) -> Result<BenchResults, Failure> {
    if run.workload.has_reads() {
        clients = run_on_all_keys(settings, clients, KeyTask::Load, args.keys.into()).await?;
    }
    let schedule = Arc::new(Schedule::start(args.rate, args.warm_up, args.length));
    let counted_from = schedule.measurement_start();
    let dial = http::HttpDialer::new(settings).map_err(Failure::usage)?;
    // Include nodes that receive no client requests, because they still work as replicas.
    let up = view.nodes.iter().filter(|node| node.state() == NodeState::Up);
    let (names, addresses): (Vec<String>, Vec<String>) =
        up.map(|node| (node.name.clone(), node.address.clone())).unzip();
    // Sample CPU time at the start and the end of the measurement.
    let used = async {
        tokio::time::sleep_until(counted_from.into()).await;
        let before = CpuSample::collect(&dial, &addresses).await;
        tokio::time::sleep_until((counted_from + args.length).into()).await;
        CpuSample::collect(&dial, &addresses).await.usage_since(&before)
    };
    let requests = run_concurrently(clients, |client| {
        client.run_workload(Arc::clone(&schedule), counted_from)
    });
    let mut counts = RequestStats::new();
    let both = async { tokio::join!(requests, used) };
    let shown = await_with_progress(settings, "measuring", both, |live, since| {
        let recent = run.stats.drain(&mut counts);
        // The result is `None` during the warm-up.
        match Instant::now().checked_duration_since(counted_from) {
            None => live.show("warming up", 0, ""),
            Some(counted) => {
                let percent = (counted.as_secs_f64() / args.length.as_secs_f64() * 100.0) as u64;
                let summary = live::format_interval_summary(&recent, since.min(counted));
                live.show("measuring", percent.min(100), &summary);
            }
        }
    });
    let (clients, (by_nodes, here)) = shown.await;
    run.stats.drain(&mut counts);
    let verified = match run.verify {
        true => Some(verify_all_keys(settings, run, clients).await?),
        false => None,
    };
    let servers = names.into_iter().zip(by_nodes).collect();
    Ok(BenchResults {
        counts,
        unsent: schedule.unsent_requests(),
        servers,
        client_cpu: here,
        verified,
    })
}

/// Reads every key after the benchmark and checks its value. A key with an unexpected value is read
/// again, because a write may still be propagating to its replicas.
async fn verify_all_keys(
    settings: &Settings,
    run: &Arc<BenchRun>,
    clients: Vec<Client>,
) -> Result<VerificationResult, Failure> {
    let keys = run.ledger.allocated_keys();
    let doubtful = || std::mem::take(&mut *run.suspect_keys.lock());
    let mut clients = run_on_all_keys(settings, clients, KeyTask::Check, keys).await?;
    let until = Instant::now() + PROPAGATION_TIMEOUT;
    let mut mismatches = doubtful();
    while !mismatches.is_empty() && Instant::now() < until {
        tokio::time::sleep(Duration::from_millis(200)).await;
        let Some(mut client) = clients.pop() else { break };
        for (key, _) in &mismatches {
            client.recheck(*key).await?;
        }
        clients.push(client);
        mismatches = doubtful();
    }
    Ok(VerificationResult::new(keys, &mismatches))
}

async fn delete_all_keys(
    settings: &Settings,
    run: &Arc<BenchRun>,
    clients: usize,
) -> Result<(), Failure> {
    let clients = run.connect(clients).await?;
    run_on_all_keys(settings, clients, KeyTask::Delete, run.ledger.allocated_keys()).await.map(drop)
}

/// Runs `task` on every key, dividing the keys among the clients.
async fn run_on_all_keys(
    settings: &Settings,
    clients: Vec<Client>,
    task: KeyTask,
    keys: u64,
) -> Result<Vec<Client>, Failure> {
    let phase = match task {
        KeyTask::Load => "loading",
        KeyTask::Check => "checking",
        KeyTask::Delete => "deleting",
    };
    let next = Arc::new(AtomicU64::new(0));
    let working =
        run_concurrently(clients, |client| client.process_keys(task, Arc::clone(&next), keys));
    let done = await_with_progress(settings, phase, working, |live, _| {
        let done = next.load(Relaxed).min(keys);
        live.show(phase, done * 100 / keys.max(1), &counted(done, "key"));
    });
    let (clients, outcomes): (Vec<Client>, Vec<Result<(), Failure>>) =
        done.await.into_iter().unzip();
    let failed = outcomes.into_iter().find_map(Result::err);
    failed.map_or(Ok(clients), |failure| {
        Err(failure.state(format!("the benchmark stopped while {phase} the keys")))
    })
}

/// Awaits `work`, calling `show` periodically to update the progress display.
async fn await_with_progress<T>(
    settings: &Settings,
    phase: &'static str,
    work: impl Future<Output = T>,
    mut show: impl FnMut(&mut LiveProgress, Duration),
) -> T {
    let mut live = LiveProgress::new(settings, phase);
    let mut work = pin!(work);
    let mut shown = Instant::now();
    loop {
        tokio::select! {
            done = &mut work => return done,
            () = tokio::time::sleep(PROGRESS_INTERVAL) => {}
        }
        show(&mut live, shown.elapsed());
        shown = Instant::now();
    }
}

fn prepare_run(
    settings: &Settings,
    args: &BenchArgs,
    Targets { nodes, addresses, routers }: Targets,
) -> Result<BenchRun, Failure> {
    let mut id = [0; 4];
    getrandom::fill(&mut id).map_err(|error| Failure::internal(error.to_string()))?;
    let workload = Workload::new(args.mix, args.distribution);
    let added = if workload.has_inserts() { ADDED_MAX } else { 0 };
    let http = args.http.then(|| http::HttpDialer::new(settings)).transpose();
    let usual = RequestOptions {
        keyspace: settings.keyspace.clone(),
        r: None,
        w: None,
        timeout: settings.timeout,
        records: RecordGenerator { run: u32::from_be_bytes(id), sizes: args.size },
        locality: settings.locality.clone(),
    };
    Ok(BenchRun {
        options: RequestOptions { r: args.r, w: args.w, ..usual.clone() },
        default_options: usual,
        workload,
        ledger: Ledger::new(args.keys.into(), added),
        stats: ShardedStats::new(),
        verify: args.verify,
        suspect_keys: Mutex::default(),
        nodes,
        addresses,
        routers,
        dial: Dial { tls: settings.tls.clone(), from: None },
        token: settings.token.clone(),
        connect_timeout: settings.connect_timeout,
        http: http.map_err(Failure::usage)?,
    })
}

fn find_keyspace(view: &ClusterView, name: &str) -> Result<Keyspace, Failure> {
    let mut all = view.keyspaces.iter().filter_map(|view| view.keyspace.as_ref());
    all.find(|keyspace| keyspace.name == name).cloned().ok_or_else(|| {
        Failure::new(Exit::NotFound, "KEYSPACE_UNKNOWN", format!("keyspace {name} does not exist"))
            .advice("kvctl keyspaces list")
    })
}

/// Returns an error if the benchmark options exceed the limits of the cluster or of the local
/// machine.
fn check_limits(args: &BenchArgs, view: &ClusterView, keyspace: &Keyspace) -> Result<(), Failure> {
    let SizeRange { min: least, max: most } = args.size;
    let limit = match keyspace.value_bytes_max {
        0 => VALUE_BYTES_MAX,
        limit => limit,
    };
    if most > limit {
        let message =
            format!("keyspace {} does not accept values of {}", keyspace.name, size(most.into()));
        return Err(Failure::usage(message)
            .why(format!("the maximum value size is {}", size(limit.into()))));
    }
    if args.verify && least < NUMBER_BYTES {
        return Err(Failure::usage(format!(
            "--verify requires values of at least {NUMBER_BYTES}B"
        )));
    }
    if args.verify && args.keys < args.clients.into() {
        return Err(Failure::usage("--verify requires at least as many keys as clients"));
    }
    if u64::from(args.clients) * u64::from(most) > IN_FLIGHT_BYTES_MAX {
        let bound = size(IN_FLIGHT_BYTES_MAX);
        let message =
            format!("--clients and --size together would need more than {bound} of memory");
        return Err(Failure::usage(message).advice("reduce --clients or --size"));
    }
    let average = f64::from(least).midpoint(f64::from(most));
    let written = f64::from(args.keys) * average * f64::from(keyspace.n);
    let share = written / view.nodes.len().max(1) as f64;
    let stats = view.nodes.iter().filter_map(|node| Some((node, node.stats.as_ref()?)));
    let full = stats
        .filter(|(_, stats)| stats.disk_total_bytes > 0)
        .find(|(_, stats)| share > stats.disk_free_bytes as f64 * DISK_RESERVE_RATIO);
    full.map_or(Ok(()), |(node, stats)| {
        let message = format!(
            "the benchmark keys would use more than half of the free disk space on {}",
            node.name
        );
        let (share, free) = (size(share as u64), size(stats.disk_free_bytes));
        Err(Failure::new(Exit::Refused, "DISK_FULL", message)
            .why(format!(
                "the benchmark needs about {share} per node, but the node has only {free} free"
            ))
            .state("nothing was written")
            .advice("reduce --keys or --size"))
    })
}

/// Formats a size range, such as `1.0 KiB` or `100 B to 4.0 KiB`.
fn format_size_range(SizeRange { min: least, max: most }: SizeRange) -> String {
    match least == most {
        true => size(most.into()),
        false => format!("{} to {}", size(least.into()), size(most.into())),
    }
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
