//! `debug bundle`: collects cluster diagnostics in one document for a bug report.

use crate::args::Cli;
use crate::config::Settings;
use crate::connection::Connection;
use crate::connection::views::Freshness;
use crate::error::Failure;
use crate::exit::Exit;
use crate::http::HttpDialer;
use crate::output::{self, Envelope};
use bytes::Bytes;
use clap::Parser;
use hyper::Method;
use proto::bearer::TokenSource;
use proto::v1::NodePage;
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;
use std::ffi::OsString;
use std::process::Stdio;
use std::time::Duration;
use tokio::process::Command;

/// The kvctl commands that report cluster-wide state. The debug bundle runs each of them once,
/// against a single node.
const CLUSTER_COMMANDS: [&str; 16] = [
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

pub(crate) async fn collect_bundle(
    settings: &Settings,
    connection: &Connection,
) -> Result<Exit, Failure> {
    let page = NodePage { limit: SPARSE_NODES_MAX, ..Default::default() };
    let view = connection.fetch_page_or_mesh(Freshness::Recent, &page).await?;
    let (mut answers, mut metrics) = (Vec::new(), Vec::new());
    for command in CLUSTER_COMMANDS {
        answers.push(run_command(settings, command, None).await);
    }
    for node in &view.nodes {
        for command in PER_NODE_COMMANDS {
            answers.push(run_command(settings, command, Some((&node.name, &node.address))).await);
        }
        let (text, error) = match fetch_metrics(settings, &node.address).await {
            Ok(text) => (text, String::new()),
            Err(error) => (String::new(), error),
        };
        metrics.push(Metrics { node: node.name.clone(), text, error });
    }
    let bundle = Bundle { answers, metrics };
    let envelope = Envelope::from_view("kvctl.debug.bundle/v1", &view, bundle);
    output::write(output::to_pretty_json(&envelope)?.as_bytes())?;
    Ok(Exit::Ok)
}

/// Runs a kvctl command as a subprocess and captures its output. If the command fails, the failure
/// is recorded in the result, so that collection can continue.
async fn run_command(
    settings: &Settings,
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
    let mut args: Vec<OsString> = command.split(' ').map(OsString::from).collect();
    args.extend(["-o", "json", "--no-input", "--endpoint"].map(OsString::from));
    args.push(endpoints.into());
    // `Settings` has the profile's values but not its name, so parse the arguments again. A profile
    // set in the environment is inherited.
    if let Some(profile) = Cli::try_parse().ok().and_then(|typed| typed.global.profile) {
        args.extend(["--profile".into(), profile.into()]);
    }
    let files = &settings.tls_files;
    for (flag, file) in [("ca", &files.ca), ("cert", &files.cert), ("key", &files.key)] {
        if let Some(file) = file {
            args.extend([format!("--tls-{flag}").into(), file.clone().into()]);
        }
    }
    let run = std::env::current_exe().map(|kvctl| {
        let mut kvctl = Command::new(kvctl);
        if let Some(token) = &settings.token {
            TokenSource::Value(token.clone()).pass_to(kvctl.as_std_mut());
        }
        kvctl.args(args).stdin(Stdio::null()).kill_on_drop(true).output()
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

async fn fetch_metrics(settings: &Settings, address: &str) -> Result<String, String> {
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
