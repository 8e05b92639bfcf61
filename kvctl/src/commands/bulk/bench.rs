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

pub(crate) use clean::CleanResult;
use proto::format::{counted, size};
pub(crate) use report::BenchReport;

use crate::args::{self, SizeRange};
use crate::config::Settings;
use crate::confirm::confirm_if_protected;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::http;
use crate::output::print_note;
use clients::{BenchRun, Client, KeyTask, run_concurrently};
use ledger::{ADDED_MAX, Ledger};
use live::LiveProgress;
use parking_lot::Mutex;
use proto::VALUE_BYTES_MAX;
use proto::dial::Dial;
use proto::v1::{ClusterView, Keyspace, NodeState};
use records::{NUMBER_BYTES, PREFIX, RecordGenerator};
use report::{BenchResults, VerificationResult};
use schedule::Schedule;
use servers::CpuSample;
use stats::{RequestStats, ShardedStats};
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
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

pub(crate) async fn run(
    settings: &Settings,
    connection: &Connection,
    args: args::BenchArgs,
) -> Result<Exit, Failure> {
    if args.clean {
        return clean::run(settings, connection).await;
    }
    let view = connection.fetch_view().await?;
    let keyspace = find_keyspace(&view, &settings.keyspace)?;
    check_limits(&args, &view, &keyspace)?;
    let targets = Targets::select(settings, &args, &view).await?;
    confirm_if_protected(settings, "running a benchmark").await?;
    warn_about_development_nodes(settings, &view);
    let run = Arc::new(prepare_run(settings, &args, targets)?);
    let prefix = run.options.records.prefix();
    print_note(
        settings,
        &format!(
            "writing {} of {} under {prefix} in keyspace {}{}",
            counted(args.keys.into(), "key"),
            format_size_range(args.size),
            settings.keyspace,
            if args.keep { "" } else { "; they are deleted at the end" },
        ),
    );
    let clean = format!("keys under {PREFIX} remain; to delete them: kvctl bench --clean");
    settings.interrupt_notice.set(clean.clone());
    let clients = run.connect(args.clients.into()).await?;
    let outcome = run_benchmark(settings, &args, &run, &view, clients).await;
    if args.keep {
        print_note(settings, &clean);
    } else if let Err(failure) = delete_all_keys(settings, &run, args.clients.into()).await {
        // A failed cleanup does not invalidate the measurements.
        print_note(settings, &format!("warning: {failure}"));
        print_note(settings, &clean);
    }
    let measured = outcome?;
    measured.print(settings, &args, &run, &view, &keyspace)?;
    Ok(measured.exit_code(&keyspace, &run.options))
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
    args: &args::BenchArgs,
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
    args: &args::BenchArgs,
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
fn check_limits(
    args: &args::BenchArgs,
    view: &ClusterView,
    keyspace: &Keyspace,
) -> Result<(), Failure> {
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
