//! `clients`: shows the clients and keys that cause the load.

use crate::command::{Properties, READ, Run};
use crate::config::Settings;
use crate::connection::{Connection, RetryPolicy};
use crate::default_limit::default_limit;
use crate::error::Failure;
use crate::exit::Exit;
use crate::key;
use crate::output::table::{Cell, Table};
use crate::output::{CommandResult, Envelope, Schema, warn_incomplete, warn_truncated};
use clap::Args;
use proto::traffic::{self, Section};
use proto::v1::{GetTrafficRequest, TrafficReply};
use schemars::JsonSchema;
use serde::Serialize;

const SCHEMA: Schema = Schema::enveloped::<TrafficJson>("kvctl.clients/v1");

/// The default number of rows in each table on a terminal.
const TABLE_ROWS: u32 = 10;

#[derive(Debug, JsonSchema, Serialize)]
struct TrafficJson {
    nodes: u32,
    /// The number of nodes that the figures cover.
    nodes_reporting: u32,
    clients: Vec<ClientJson>,
    hot_keys: Vec<HotKeyJson>,
    large_keys: Vec<LargeKeyJson>,
    slow_requests: Vec<SlowRequestJson>,
    redis_rejections: Vec<RejectionJson>,
}

#[derive(Debug, JsonSchema, Serialize)]
struct ClientJson {
    /// `token:NAME`, `cert:NAME` or an IP address.
    client: String,
    /// One of the client's IP addresses.
    address: String,
    keyspace: String,
    requests_per_second: f64,
    bytes_in_per_second: f64,
    bytes_out_per_second: f64,
    errors_per_second: f64,
    throttled_per_second: f64,
}

#[derive(Debug, JsonSchema, Serialize)]
struct KeyJson {
    keyspace: String,
    /// The key as text, or null if it is not UTF-8.
    key: Option<String>,
    key_b64: String,
}

#[derive(Debug, JsonSchema, Serialize)]
struct HotKeyJson {
    #[serde(flatten)]
    key: KeyJson,
    is_group: bool,
    node: String,
    share_ratio: f64,
    requests_per_second: f64,
}

#[derive(Debug, JsonSchema, Serialize)]
struct LargeKeyJson {
    #[serde(flatten)]
    key: KeyJson,
    bytes: u64,
}

#[derive(Debug, JsonSchema, Serialize)]
struct SlowRequestJson {
    #[serde(flatten)]
    key: KeyJson,
    operation: String,
    client: String,
    node: String,
    ago_ms: u64,
    duration_us: u64,
    error: Option<String>,
}

#[derive(Debug, JsonSchema, Serialize)]
struct RejectionJson {
    database: u32,
    keyspace: String,
    message: String,
    count: u64,
    client: String,
    ago_ms: u64,
}

/// Show the clients and keys that cause the load
#[derive(Debug, Args)]
#[command(after_help = "\
Rates cover the last 5 to 10 seconds. The output also lists rejected Redis commands,
hot keys, slow requests and the largest values that were recently read or written.

Examples:
  kvctl clients
  kvctl clients --node n2 -k default
  kvctl clients -o json | jq '.data.clients[0]'")]
pub(crate) struct ClientsArgs {
    /// Show only the requests that this node received
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,
    /// Maximum number of rows in each list, up to 100 [default: all, or 10 in a table on a terminal]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100))]
    pub limit: Option<u32>,
}

impl Run for ClientsArgs {
    const PROPERTIES: Properties = READ;
    const SCHEMAS: &[Schema] = &[SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let view = connection.fetch_metadata().await?;
        let keyspace =
            if settings.has_keyspace_flag { settings.keyspace.clone() } else { String::new() };
        let mut report =
            fetch(connection, GetTrafficRequest { node: self.node.unwrap_or_default(), keyspace })
                .await?;
        let rows = self.limit.or(default_limit(settings, TABLE_ROWS)).unwrap_or(u32::MAX);
        let limit = rows as usize;
        let lengths = [
            report.clients.len(),
            report.hot_keys.len(),
            report.large_keys.len(),
            report.slow_requests.len(),
            report.redis_rejections.len(),
        ];
        let is_truncated = lengths.into_iter().any(|length| length > limit);
        report.clients.truncate(limit);
        report.hot_keys.truncate(limit);
        report.large_keys.truncate(limit);
        report.slow_requests.truncate(limit);
        report.redis_rejections.truncate(limit);
        let sections = traffic::sections(&report);
        let coverage = traffic::describe_coverage(&report);
        let names = std::collections::BTreeSet::from_iter(
            report.clients.iter().map(|it| it.client.clone()),
        );
        let envelope =
            &Envelope::from_view(SCHEMA.name, &view, to_json(report)).with_truncation(is_truncated);
        let footer = String::from_iter(sections[1..].iter().map(|section| {
            format!("\n{}:\n{}", section.title, build_table(section).render_aligned(true, false))
        }));
        CommandResult {
            envelope,
            heading: String::new(),
            table: build_table(&sections[0]),
            names: names.into_iter().collect(),
        }
        .print_with_footer(settings, &footer)?;
        if is_truncated {
            warn_truncated(rows);
        }
        let Some(coverage) = coverage else { return Ok(Exit::Ok) };
        // A sparse cluster reports a sample of its nodes even if all of them are up.
        if view.sparse {
            warn_incomplete(&coverage);
            return Ok(Exit::Ok);
        }
        Err(Failure::new(Exit::Partial, "INCOMPLETE", "some nodes did not report their clients")
            .why(coverage)
            .advice("kvctl status"))
    }
}

async fn fetch(
    connection: &Connection,
    request: GetTrafficRequest,
) -> Result<TrafficReply, Failure> {
    connection.call("fetching the traffic", RetryPolicy::Read, |_| request.clone()).await
}

fn build_table(section: &Section) -> Table {
    let mut table = Table::new(section.columns);
    for row in &section.rows {
        table.add_row(row.iter().map(|text| Cell::from(text.as_str())).collect());
    }
    table
}

fn to_json(report: TrafficReply) -> TrafficJson {
    let key = |keyspace, bytes: &[u8]| KeyJson {
        keyspace,
        key: key::to_json_text(bytes),
        key_b64: crate::encoding::to_base64(bytes),
    };
    let clients = report.clients.into_iter().map(|it| ClientJson {
        client: it.client,
        address: it.address,
        keyspace: it.keyspace,
        requests_per_second: it.requests_per_second,
        bytes_in_per_second: it.bytes_in_per_second,
        bytes_out_per_second: it.bytes_out_per_second,
        errors_per_second: it.errors_per_second,
        throttled_per_second: it.throttled_per_second,
    });
    let hot = report.hot_keys.into_iter().map(|it| HotKeyJson {
        key: key(it.keyspace, &it.key),
        is_group: it.is_group,
        node: it.node,
        share_ratio: it.share_ratio,
        requests_per_second: it.requests_per_second,
    });
    let large = report
        .large_keys
        .into_iter()
        .map(|it| LargeKeyJson { key: key(it.keyspace, &it.key), bytes: it.bytes });
    let slow = report.slow_requests.into_iter().map(|it| SlowRequestJson {
        key: key(it.keyspace, &it.key),
        operation: it.operation,
        client: it.client,
        node: it.node,
        ago_ms: it.ago_ms,
        duration_us: it.duration_us,
        error: Some(it.error).filter(|it| !it.is_empty()),
    });
    let rejections = report.redis_rejections.into_iter().map(|it| RejectionJson {
        database: it.database,
        keyspace: it.keyspace,
        message: it.message,
        count: it.count,
        client: it.client,
        ago_ms: it.ago_ms,
    });
    TrafficJson {
        nodes: report.nodes,
        nodes_reporting: report.nodes_reporting,
        clients: clients.collect(),
        hot_keys: hot.collect(),
        large_keys: large.collect(),
        slow_requests: slow.collect(),
        redis_rejections: rejections.collect(),
    }
}
