//! `nodes drain|undrain`: stops a node from accepting client requests, and reverses that.

use crate::command::{CHANGE, Properties, Run};
use crate::commands::cluster::{nodes, safety};
use crate::config::Settings;
use crate::confirm::{ConfirmationPrompt, confirm};
use crate::connection::{Connection, RetryPolicy};
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::table::Table;
use crate::output::{CommandResult, Envelope, Names, Schema};
use crate::poller::Poller;
use clap::Args;
use proto::format::counted;
use proto::shell::quoted;
use proto::v1::{ClusterView, DrainReply, DrainRequest};
use schemars::JsonSchema;
use serde::Serialize;

const DRAIN_SCHEMA: Schema = Schema::enveloped::<DrainStatus>("kvctl.nodes.drain/v1");
const UNDRAIN_SCHEMA: Schema = Schema::enveloped::<DrainStatus>("kvctl.nodes.undrain/v1");

/// The JSON output for a node's drain state and the number of requests that it is still serving.
#[derive(Debug, JsonSchema, Serialize)]
struct DrainStatus {
    node: String,
    draining: bool,
    requests: u32,
}

/// Stop a node from accepting client requests, for example before a restart
#[derive(Debug, Args)]
#[command(after_help = "\
A drained node continues to serve as a replica, but tells clients to use another node. Prompts for
confirmation.

Examples:
  kvctl nodes drain n4 --wait && ssh n4 systemctl restart kvd")]
pub(crate) struct DrainArgs {
    /// Name of the node
    #[arg(value_name = "NODE")]
    pub node: String,
    /// Wait until the node has finished its in-flight requests or --timeout expires
    #[arg(long)]
    pub wait: bool,
}

impl Run for DrainArgs {
    const PROPERTIES: Properties = CHANGE.waiting();
    const SCHEMAS: &[Schema] = &[DRAIN_SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let view = connection.fetch_node_view(&self.node).await?;
        nodes::find_node(&view, &self.node)?;
        let safe =
            safety::fetch_verified_safety(connection, &view, |name| name == self.node).await.ok();
        let safe = safe.and_then(|nodes| nodes.into_iter().find(|node| node.node == self.node));
        let details =
            safe.map(|safe| format!("  safe to stop  {}", safety::describe_stop_safety(&safe)));
        let question = ConfirmationPrompt {
            action: format!("draining {}", self.node),
            details: details.into_iter().collect(),
            prompt: format!("Drain {} in cluster {}?", self.node, view.name),
        };
        confirm(settings, question).await?;
        let mut requests = set_draining(connection, &self.node, true).await?.requests;
        let mut poller = Poller::new(settings.wait_timeout);
        while self.wait && requests > 0 {
            if !poller.sleep_until_next_poll().await {
                let count = counted(u64::from(requests), "request");
                let message = format!("{} still has {count} in flight", self.node);
                return Err(Failure::new(Exit::TimedOut, "WAIT_TIMED_OUT", message)
                    .state("the node rejects new requests and is finishing the remaining ones")
                    .advice(format!("kvctl nodes drain {} --wait --yes", quoted(&self.node))));
            }
            let reply = set_draining(connection, &self.node, true).await;
            if let Some(reply) = poller.handle_poll_result(connection, reply).await? {
                requests = reply.requests;
            }
        }
        print_drain_status(settings, &view, DRAIN_SCHEMA.name, self.node, true, requests)
    }
}

/// Allow a drained node to accept client requests again
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kvctl nodes undrain n4")]
pub(crate) struct UndrainArgs {
    /// Name of the node
    #[arg(value_name = "NODE")]
    node: String,
}

impl Run for UndrainArgs {
    const PROPERTIES: Properties = CHANGE.waiting();
    const SCHEMAS: &[Schema] = &[UNDRAIN_SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let node = self.node;
        let view = connection.fetch_node_view(&node).await?;
        nodes::find_node(&view, &node)?;
        let question = ConfirmationPrompt {
            action: format!("undraining {node}"),
            details: Vec::new(),
            prompt: format!(
                "Allow {node} in cluster {} to accept client requests again?",
                view.name
            ),
        };
        confirm(settings, question).await?;
        let requests = set_draining(connection, &node, false).await?.requests;
        print_drain_status(settings, &view, UNDRAIN_SCHEMA.name, node, false, requests)
    }
}

pub(super) async fn set_draining(
    connection: &Connection,
    node: &str,
    on: bool,
) -> Result<DrainReply, Failure> {
    let action = if on { "draining" } else { "undraining" };
    // Draining is idempotent, so it is retried like a read.
    connection
        .call(&format!("{action} {node}"), RetryPolicy::Read, |_| DrainRequest {
            node: node.to_owned(),
            on,
        })
        .await
}

fn print_drain_status(
    settings: &Settings,
    view: &ClusterView,
    schema: &'static str,
    node: String,
    draining: bool,
    requests: u32,
) -> Result<Exit, Failure> {
    let mut table = Table::new(&["NODE", "DRAINING", "REQUESTS"]);
    let word = if draining { "yes" } else { "no" };
    table.add_row(vec![node.as_str().into(), word.into(), requests.to_string().into()]);
    let names = Names::one(node.clone());
    let data = DrainStatus { node, draining, requests };
    let envelope = &Envelope::from_view(schema, view, data);
    CommandResult { envelope, heading: String::new(), table, names }.print(settings)?;
    Ok(Exit::Ok)
}
