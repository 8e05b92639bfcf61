//! Formats the benchmark report as a table or as JSON.

use super::clients::BenchRun;
use super::ledger::ReadViolation;
use super::live::{format_latency, latency_at_quantile};
use super::servers::CpuUsage;
use super::stats::RequestStats;
use super::transport::RequestOptions;
use super::workload::Operation;
use super::{BenchArgs, format_size_range};
use crate::config::Settings;
use crate::error::Failure;
use crate::exit::Exit;
use crate::keyspace::mode_name;
use crate::output::table::{Cell, Table, Tone};
use crate::output::{CommandResult, Envelope, Names, Schema};
use crate::printable::escape_control_chars;
use clap::ValueEnum;
use hdrhistogram::Histogram;
use proto::duration;
use proto::format::counted;
use proto::v1::{ClusterView, Keyspace, Mode};
use schemars::JsonSchema;
use serde::Serialize;

pub(crate) const SCHEMA: Schema = Schema::enveloped::<BenchReport>("kvctl.bench/v1");

/// The results of a benchmark run.
pub(super) struct BenchResults {
    pub counts: RequestStats,
    /// Number of scheduled requests that were never sent because no client was free.
    pub unsent: u64,
    /// CPU usage of each node, if the node reports it.
    pub servers: Vec<(String, Option<CpuUsage>)>,
    pub client_cpu: Option<CpuUsage>,
    pub verified: Option<VerificationResult>,
}

/// The result of reading and checking every key at the end of a benchmark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct VerificationResult {
    keys: u64,
    lost: u64,
    damaged: u64,
}

impl VerificationResult {
    pub(super) fn new(keys: u64, mismatches: &[(u64, ReadViolation)]) -> Self {
        let of = |fault| mismatches.iter().filter(|(_, it)| *it == fault).count() as u64;
        Self { keys, lost: of(ReadViolation::Stale), damaged: of(ReadViolation::Corrupt) }
    }
}

/// The JSON output of `kvctl bench`.
#[derive(Debug, JsonSchema, Serialize)]
struct BenchReport {
    mix: String,
    distribution: String,
    keyspace: String,
    n: u32,
    r: u32,
    w: u32,
    mode: &'static str,
    protocol: &'static str,
    nodes: Vec<String>,
    clients: u16,
    /// The target request rate, or null if it was unlimited.
    wanted_per_second: Option<u32>,
    keys: String,
    value_bytes_min: u32,
    value_bytes_max: u32,
    warm_up_ms: u64,
    measured_ms: u64,
    operations: Vec<OperationJson>,
    errors: Vec<ErrorJson>,
    unsent: String,
    several_values: String,
    processors: CpuUsageJson,
    verified: Option<VerifiedJson>,
}

#[derive(Debug, JsonSchema, Serialize)]
struct OperationJson {
    operation: &'static str,
    answered: String,
    failed: String,
    per_second: f64,
    /// Mean latency in microseconds, or null if no request succeeded.
    mean_us: Option<f64>,
    p50_us: Option<u64>,
    p90_us: Option<u64>,
    p99_us: Option<u64>,
    p999_us: Option<u64>,
    max_us: Option<u64>,
}

#[derive(Debug, JsonSchema, Serialize)]
struct ErrorJson {
    operation: &'static str,
    code: &'static str,
    count: String,
}

/// CPU usage during the benchmark. A field is null if its measurement is unavailable.
#[derive(Debug, JsonSchema, Serialize)]
struct CpuUsageJson {
    /// Total CPU time of all nodes per successful request, in microseconds.
    us_per_request: Option<f64>,
    nodes: Vec<NodeCpuJson>,
    /// CPU usage of the kvctl process, where 1.0 is one fully used core.
    kvctl: Option<f64>,
}

#[derive(Debug, JsonSchema, Serialize)]
struct NodeCpuJson {
    node: String,
    processors: Option<f64>,
}

#[derive(Debug, JsonSchema, Serialize)]
struct VerifiedJson {
    keys: String,
    lost: String,
    damaged: String,
    old_reads: String,
    damaged_reads: String,
}

impl BenchResults {
    pub(super) fn print(
        &self,
        settings: &Settings,
        args: &BenchArgs,
        run: &BenchRun,
        view: &ClusterView,
        keyspace: &Keyspace,
    ) -> Result<(), Failure> {
        let seconds = args.length.as_secs_f64();
        let rows: Vec<(&'static str, Histogram<u64>, u64)> = self.build_rows();
        let operations = rows
            .iter()
            .map(|(name, latencies, failed)| OperationJson::new(name, latencies, *failed, seconds));
        let data = BenchReport {
            mix: format_enum_value(&run.workload.mix),
            distribution: format_enum_value(&run.workload.distribution),
            keyspace: keyspace.name.clone(),
            n: keyspace.n,
            r: run.options.r.unwrap_or(keyspace.r),
            w: run.options.w.unwrap_or(keyspace.w),
            mode: mode_name(keyspace.mode()),
            protocol: if args.http { "http" } else { "grpc" },
            nodes: run.nodes.clone(),
            clients: args.clients,
            wanted_per_second: args.rate,
            keys: args.keys.to_string(),
            value_bytes_min: args.size.min,
            value_bytes_max: args.size.max,
            warm_up_ms: args.warm_up.as_millis() as u64,
            measured_ms: args.length.as_millis() as u64,
            operations: operations.collect(),
            errors: self.build_error_list(),
            unsent: self.unsent.to_string(),
            several_values: self.counts.siblings.to_string(),
            processors: self.compute_cpu_usage(),
            verified: self.verified.map(|verified| self.build_verification_json(verified)),
        };
        let answer = CommandResult {
            heading: self.format_heading(settings, args, &data),
            table: build_latency_table(&rows, seconds),
            names: Names::default(),
            envelope: &Envelope::from_view(SCHEMA.name, view, data),
        };
        answer.print(settings)
    }

    /// Returns the exit code of the run: 11 if verification failed, 12 if some requests failed, and
    /// 0 if all succeeded.
    pub(super) fn exit_code(&self, keyspace: &Keyspace, options: &RequestOptions) -> Exit {
        let RequestStats { stale: old, corrupt: damaged, .. } = self.counts;
        let (r, w) = (options.r.unwrap_or(keyspace.r), options.w.unwrap_or(keyspace.w));
        let must_be_new = match keyspace.mode() {
            // A linearizable request waits for a majority even if `r` or `w` is lower.
            Mode::Linearizable => true,
            // A local get need not see a put from a client in another region.
            Mode::Strict
                if keyspace.scope() == proto::v1::Scope::Regional
                    && options.locality == Default::default() =>
            {
                false
            }
            Mode::Strict => r + w > proto::region::quorum_n(keyspace),
            Mode::Sloppy | Mode::Unspecified => false,
        };
        let is_wrong = self.verified.is_some_and(|it| it.lost + it.damaged > 0);
        if is_wrong || damaged > 0 || (old > 0 && must_be_new) {
            return Exit::NegativeResult;
        }
        let failed: Vec<Exit> = self.counts.failed.values().map(|(exit, _)| *exit).collect();
        Exit::from_outcomes(self.counts.total_histogram().len(), &failed)
    }

    /// Builds the rows of the results table, one per operation type that was issued. Adds a row of
    /// totals if more than one type was issued.
    fn build_rows(&self) -> Vec<(&'static str, Histogram<u64>, u64)> {
        let of = |operation: Operation| {
            let failed = self.counts.failure_count(Some(operation));
            (operation.name(), self.counts.histogram(operation).clone(), failed)
        };
        let rows = Operation::ALL.map(of).into_iter();
        let mut rows: Vec<_> = rows.filter(|(_, it, failed)| it.len() + failed > 0).collect();
        if rows.len() != 1 {
            rows.push(("all", self.counts.total_histogram(), self.counts.failure_count(None)));
        }
        rows
    }

    fn build_error_list(&self) -> Vec<ErrorJson> {
        let failed = self.counts.failed.iter();
        let error =
            |((operation, code), (_, count)): (&(Operation, &'static str), &(Exit, u64))| {
                ErrorJson { operation: operation.name(), code, count: count.to_string() }
            };
        failed.map(error).collect()
    }

    fn compute_cpu_usage(&self) -> CpuUsageJson {
        let all: Option<f64> =
            self.servers.iter().map(|(_, share)| share.map(|share| share.seconds)).sum();
        let answered = self.counts.total_histogram().len();
        let node = |(node, share): &(String, Option<CpuUsage>)| NodeCpuJson {
            node: node.clone(),
            processors: share.map(|share| share.processors),
        };
        CpuUsageJson {
            us_per_request: all.filter(|_| answered > 0).map(|all| all * 1e6 / answered as f64),
            nodes: self.servers.iter().map(node).collect(),
            kvctl: self.client_cpu.map(|share| share.processors),
        }
    }

    fn build_verification_json(&self, verified: VerificationResult) -> VerifiedJson {
        VerifiedJson {
            keys: verified.keys.to_string(),
            lost: verified.lost.to_string(),
            damaged: verified.damaged.to_string(),
            old_reads: self.counts.stale.to_string(),
            damaged_reads: self.counts.corrupt.to_string(),
        }
    }

    fn format_heading(&self, settings: &Settings, args: &BenchArgs, data: &BenchReport) -> String {
        let mut lines = vec![
            format!(
                "mix {} of {} with {}, {}  keyspace {} N={} R={} W={} {}",
                data.mix,
                counted(args.keys.into(), "key"),
                format_size_range(args.size),
                data.distribution,
                data.keyspace,
                data.n,
                data.r,
                data.w,
                data.mode
            ),
            format!(
                "{} over {} to {}, {} for {}",
                counted(args.clients.into(), "client"),
                if args.http { "HTTP" } else { "gRPC" },
                data.nodes.join(" "),
                match args.rate {
                    Some(rate) => format!("{rate} requests per second"),
                    None => "no rate limit".to_owned(),
                },
                duration::format(args.length)
            ),
        ];
        lines.extend(self.format_cpu_line(settings, &data.processors));
        let warning = if settings.ascii { "!" } else { "▲" };
        if self.unsent > 0 {
            let unsent = counted(self.unsent, "request");
            lines.push(format!(
                "{warning} {unsent} scheduled but never sent because no client was free; \
                 latencies are understated"
            ));
        }
        if self.counts.siblings > 0 {
            lines.push(format!("gets returned siblings {} times", self.counts.siblings));
        }
        if let Some(verified) = self.verified {
            lines.push(self.format_verification_line(verified, warning));
        }
        let errors = data.errors.iter();
        lines.extend(errors.map(|it| format!("failed  {} {} {}", it.count, it.operation, it.code)));
        lines.iter().map(|line| escape_control_chars(line) + "\n").collect()
    }

    fn format_cpu_line(&self, settings: &Settings, used: &CpuUsageJson) -> Option<String> {
        let micro = if settings.ascii { "us" } else { "µs" };
        let each = used.us_per_request?;
        let share = |it: &NodeCpuJson| Some(format!("{} {:.2}", it.node, it.processors?));
        let mut shares: Vec<String> = used.nodes.iter().filter_map(share).collect();
        shares.extend(used.kvctl.map(|kvctl| format!("this client {kvctl:.2}")));
        let shares = shares.join("  ");
        Some(format!(
            "CPU time {each:.0} {micro} per request across all nodes; cores in use: {shares}"
        ))
    }

    fn format_verification_line(&self, verified: VerificationResult, warning: &str) -> String {
        let RequestStats { stale: old, corrupt: damaged, .. } = self.counts;
        let keys = counted(verified.keys, "key");
        if verified.lost + verified.damaged + old + damaged == 0 {
            return format!(
                "verified  {keys}: all acknowledged puts are present, and all gets were correct"
            );
        }
        format!(
            "{warning} verified  {keys}: {} lost, {} corrupt; {old} gets were stale and \
             {damaged} returned a value that was never written",
            verified.lost, verified.damaged
        )
    }
}

impl OperationJson {
    fn new(operation: &'static str, latencies: &Histogram<u64>, failed: u64, seconds: f64) -> Self {
        let at = |q| latency_at_quantile(latencies, q);
        Self {
            operation,
            answered: latencies.len().to_string(),
            failed: failed.to_string(),
            per_second: latencies.len() as f64 / seconds,
            mean_us: (!latencies.is_empty()).then(|| latencies.mean()),
            p50_us: at(0.5),
            p90_us: at(0.9),
            p99_us: at(0.99),
            p999_us: at(0.999),
            max_us: at(1.0),
        }
    }
}

fn build_latency_table(rows: &[(&'static str, Histogram<u64>, u64)], seconds: f64) -> Table {
    let titles =
        ["OPERATION", "ANSWERED", "RATE", "P50", "P90", "P99", "P99.9", "MAX", "FAILED", "+MEAN"];
    let mut table = Table::new(&titles)
        .with_tsv_name("OPERATION", "what")
        .with_optional_columns(&["P90", "ANSWERED"]);
    for (name, latencies, failed) in rows {
        let latency_cell =
            |us: Option<u64>| Cell::from(us.map_or_else(|| "-".to_owned(), format_latency));
        let tone = if *failed > 0 { Tone::Alarm } else { Tone::Plain };
        let mean = (!latencies.is_empty()).then(|| latencies.mean() as u64);
        let mut row = vec![
            (*name).into(),
            latencies.len().to_string().into(),
            format!("{:.0}/s", latencies.len() as f64 / seconds).into(),
        ];
        row.extend(
            [0.5, 0.9, 0.99, 0.999, 1.0].map(|q| latency_cell(latency_at_quantile(latencies, q))),
        );
        row.extend([Cell::with_tone(failed.to_string(), tone), latency_cell(mean)]);
        table.add_row(row);
    }
    table
}

/// Returns the command-line spelling of an enum value.
fn format_enum_value(value: &impl ValueEnum) -> String {
    value.to_possible_value().map(|it| it.get_name().to_owned()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::super::SizeRange;
    use super::*;
    use std::time::Duration;

    fn make_results(verified: Option<VerificationResult>) -> BenchResults {
        let mut counts = RequestStats::new();
        counts.record_success(Operation::Get, Duration::from_millis(1));
        BenchResults { counts, unsent: 0, servers: Vec::new(), client_cpu: None, verified }
    }

    #[test]
    fn exit_code_reflects_the_worst_outcome() {
        let keyspace =
            Keyspace { n: 3, r: 2, w: 2, mode: Mode::Strict as i32, ..Default::default() };
        let sloppy = Keyspace { mode: Mode::Sloppy as i32, ..keyspace.clone() };
        let sizes = SizeRange { min: 1, max: 1 };
        let records = crate::commands::bulk::bench::records::RecordGenerator { run: 0, sizes };
        let options = |r| RequestOptions {
            keyspace: String::new(),
            r,
            w: None,
            timeout: Duration::ZERO,
            records,
            locality: Default::default(),
        };
        let good = VerificationResult::new(3, &[]);
        assert_eq!(make_results(Some(good)).exit_code(&keyspace, &options(None)), Exit::Ok);
        let lost = VerificationResult::new(3, &[(1, ReadViolation::Stale)]);
        assert_eq!(
            make_results(Some(lost)).exit_code(&sloppy, &options(None)),
            Exit::NegativeResult
        );
        let mut old = make_results(Some(good));
        old.counts.record_fault(ReadViolation::Stale);
        assert_eq!(old.exit_code(&keyspace, &options(None)), Exit::NegativeResult);
        assert_eq!(
            old.exit_code(&sloppy, &options(None)),
            Exit::Ok,
            "a sloppy keyspace allows stale reads"
        );
        assert_eq!(old.exit_code(&keyspace, &options(Some(1))), Exit::Ok, "R=1 allows stale reads");
        let linearizable = Keyspace { mode: Mode::Linearizable as i32, ..keyspace.clone() };
        for r in [None, Some(1)] {
            assert_eq!(
                old.exit_code(&linearizable, &options(r)),
                Exit::NegativeResult,
                "stale read with R={r:?}"
            );
        }
        let failure = Failure::new(Exit::QuorumUnmet, "QUORUM_UNMET", "x");
        old.counts.record_failure(Operation::Put, &failure);
        assert_eq!(old.exit_code(&sloppy, &options(None)), Exit::Partial);
        let mut none = BenchResults { counts: RequestStats::new(), ..make_results(None) };
        none.counts.record_failure(Operation::Put, &failure);
        assert_eq!(none.exit_code(&sloppy, &options(None)), Exit::QuorumUnmet);
    }

    #[test]
    fn tsv_header_is_stable() {
        let header = "what\tanswered\trate\tp50\tp90\tp99\tp99.9\tmax\tfailed\tmean\n";
        assert_eq!(build_latency_table(&[], 1.0).render_tsv(), header);
    }
}
