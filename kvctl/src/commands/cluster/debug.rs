//! `debug bundle`: collects cluster diagnostics in one document for a bug report.

use crate::command::{JSON_ONLY, Properties, READ, Run};
use crate::config::Settings;
use crate::connection::views::Freshness;
use crate::connection::{Connection, verify_address};
use crate::error::Failure;
use crate::exit::Exit;
use crate::http::HttpDialer;
use crate::output::{self, Envelope, Schema};
use bytes::Bytes;
use clap::Args;
use hyper::Method;
use proto::bearer::{TOKEN_FILE_VARIABLE, TOKEN_VARIABLE};
use proto::format::hex;
use proto::profile::RESOLVED_VARIABLE;
use proto::v1::{ClusterView, NodePage};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;
use std::process::Stdio;
use std::time::Duration;
use tokio::process::Command;

const SCHEMA: Schema = Schema::enveloped::<Bundle>("kvctl.debug.bundle/v1");

/// The kvctl commands that report cluster-wide state. The debug bundle runs each of them once,
/// against a single node.
const CLUSTER_COMMANDS: [&str; 17] = [
    "version",
    "nodes list",
    "ring views",
    "ring show",
    "ring history",
    "ring export",
    "keyspaces list",
    "quorum show",
    "ops list",
    "hints list",
    "repair status",
    "gc status",
    "scrub status",
    "compact status",
    "certs list",
    "check",
    "incidents",
];

/// The kvctl commands that the debug bundle runs against every node, because their output may
/// differ between nodes.
const PER_NODE_COMMANDS: [&str; 2] = ["status", "events"];

/// Number of nodes that are queried individually in a sparse cluster, where each per-node command
/// contacts the whole cluster.
const SPARSE_NODES_MAX: u32 = 10;

/// Timeout for each command or metrics request.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);

/// The JSON document produced by `debug bundle`.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct Bundle {
    answers: Vec<CommandOutput>,
    metrics: Vec<Metrics>,
}

/// The output of one kvctl command.
#[derive(Debug, JsonSchema, Serialize)]
struct CommandOutput {
    command: &'static str,
    /// The node that the command was run against, for per-node commands.
    node: Option<String>,
    /// The exit code, or null if the command did not finish in time.
    exit: Option<i32>,
    answer: Value,
    error: String,
}

/// A node's metrics in Prometheus text format.
#[derive(Debug, JsonSchema, Serialize)]
struct Metrics {
    node: String,
    text: String,
    error: String,
}

/// Print all available cluster diagnostics as one JSON document
#[derive(Debug, Args)]
#[command(after_help = "\
The bundle contains names, addresses, settings, and each node's events and metrics. It contains no
user keys or values. Unreachable nodes are listed with the reason.

Examples:
  kvctl debug bundle > bundle.json")]
pub(crate) struct BundleArgs;

impl Run for BundleArgs {
    const PROPERTIES: Properties = READ.printing(JSON_ONLY);
    const SCHEMAS: &[Schema] = &[SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let page = NodePage { limit: SPARSE_NODES_MAX, ..Default::default() };
        let view = connection.fetch_page_or_mesh(Freshness::Recent, &page).await?;
        let (mut answers, mut metrics) = (Vec::new(), Vec::new());
        for command in CLUSTER_COMMANDS {
            answers.push(run_command(settings, &view, command, None).await);
        }
        for node in &view.nodes {
            for command in PER_NODE_COMMANDS {
                answers.push(
                    run_command(settings, &view, command, Some((&node.name, &node.address))).await,
                );
            }
            let (text, error) = match fetch_metrics(settings, &view, &node.address).await {
                Ok(text) => (text, String::new()),
                Err(error) => (String::new(), error),
            };
            metrics.push(Metrics { node: node.name.clone(), text, error });
        }
        let bundle = Bundle { answers, metrics };
        let envelope = Envelope::from_view(SCHEMA.name, &view, bundle);
        output::write(output::to_pretty_json(&envelope)?.as_bytes())?;
        Ok(Exit::Ok)
    }
}

/// Runs a kvctl command as a subprocess and captures its output. If the command fails, the failure
/// is recorded in the result, so that collection can continue.
async fn run_command(
    settings: &Settings,
    view: &ClusterView,
    command: &'static str,
    node: Option<(&String, &String)>,
) -> CommandOutput {
    let mut captured = CommandOutput {
        command,
        node: node.map(|(name, _)| name.clone()),
        exit: None,
        answer: Value::Null,
        error: String::new(),
    };
    let endpoints = node.map_or(settings.endpoints.join(","), |(_, address)| address.clone());
    let run = std::env::current_exe().map(|kvctl| {
        let mut kvctl = Command::new(kvctl);
        pass_settings(&mut kvctl, settings, view);
        kvctl.args(command.split(' ')).args(["-o", "json", "--no-input", "--endpoint", &endpoints]);
        kvctl.stdin(Stdio::null()).kill_on_drop(true).output()
    });
    let output = match run {
        Ok(run) => tokio::time::timeout(COMMAND_TIMEOUT, run).await,
        Err(error) => Ok(Err(error)),
    };
    match output {
        Ok(Ok(output)) => {
            let text = || Value::String(String::from_utf8_lossy(&output.stdout).into_owned());
            captured.answer = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| text());
            captured.exit = output.status.code();
            captured.error = String::from_utf8_lossy(&output.stderr).into_owned();
        }
        Ok(Err(error)) => captured.error = error.to_string(),
        Err(_) => captured.error = format!("timed out after {} s", COMMAND_TIMEOUT.as_secs()),
    }
    captured
}

/// Makes a kvctl subprocess use the profile, keyspace and credentials of `settings`, and only the
/// cluster of `view`. An empty variable counts as unset.
fn pass_settings(kvctl: &mut Command, settings: &Settings, view: &ClusterView) {
    kvctl.env(RESOLVED_VARIABLE, "1").env("KVCTL_CLUSTER_ID", hex(&view.id));
    kvctl.env("KVCTL_PROFILE", settings.profile.as_deref().unwrap_or_default());
    kvctl.env("KVCTL_KEYSPACE", &settings.keyspace);
    let files = &settings.tls_files;
    for (name, file) in [("CA", &files.ca), ("CERT", &files.cert), ("KEY", &files.key)] {
        kvctl.env(format!("KVCTL_TLS_{name}"), file.clone().unwrap_or_default());
    }
    kvctl.env_remove(TOKEN_VARIABLE).env_remove(TOKEN_FILE_VARIABLE);
    if let Some(token) = &settings.token {
        token.pass_to(kvctl.as_std_mut());
    }
}

async fn fetch_metrics(
    settings: &Settings,
    view: &ClusterView,
    address: &str,
) -> Result<String, String> {
    verify_address(settings, view, address).await.map_err(|failure| failure.summary())?;
    let dial = HttpDialer::new(settings)?;
    let ask = async {
        let mut node = dial.connect(address).await?;
        node.send(Method::GET, "/metrics", &[], Bytes::new()).await
    };
    let answer = tokio::time::timeout(COMMAND_TIMEOUT, ask).await;
    let answer = answer.map_err(|_| "request timed out".to_owned())??;
    let text = String::from_utf8_lossy(&answer.body).into_owned();
    if answer.status.is_success() { Ok(text) } else { Err(format!("{}: {text}", answer.status)) }
}
