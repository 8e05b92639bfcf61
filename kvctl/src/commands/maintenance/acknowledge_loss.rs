//! `nodes acknowledge-loss`: clears the warning that keys may be missing.

use crate::command::{CHANGE, Properties, Run};
use crate::config::Settings;
use crate::confirm::{ConfirmationPrompt, confirm};
use crate::connection::{Connection, RetryPolicy};
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::table::Table;
use crate::output::{CommandResult, Envelope, Schema};
use clap::Args;
use proto::v1::{AcknowledgeLossRequest, LossView};
use schemars::JsonSchema;
use serde::Serialize;

const SCHEMA: Schema = Schema::enveloped::<Vec<LossJson>>("kvctl.nodes.acknowledge-loss/v1");

/// The JSON output for one node.
#[derive(Debug, JsonSchema, Serialize)]
struct LossJson {
    node: String,
    /// `acknowledged`, `unacknowledged` in a dry run, `none` if the node had no warning, or `failed`.
    state: &'static str,
    /// The first event that caused the warning.
    reason: Option<String>,
    /// The files in the node's `store` directory that an acknowledgement deletes.
    damaged_files: Vec<String>,
    /// The reason why the state is `failed`.
    error: Option<String>,
}

/// Clear the warning that keys may be missing, and delete the nodes' damaged files
#[derive(Debug, Args)]
#[command(
    after_help = "Restore the missing keys from a backup first. After this command, new backups are marked as\ncomplete even if keys are still missing.\n\nExamples:\n  kvctl nodes acknowledge-loss n2 n3 --dry-run\n  kvctl nodes acknowledge-loss n2 n3"
)]
pub(crate) struct AcknowledgeLossArgs {
    /// Names of the nodes
    #[arg(value_name = "NODE", required = true)]
    nodes: Vec<String>,
    /// Show each node's loss and damaged files without changing anything
    #[arg(long)]
    dry_run: bool,
}

impl Run for AcknowledgeLossArgs {
    const PROPERTIES: Properties = CHANGE;
    const SCHEMAS: &[Schema] = &[SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let request = AcknowledgeLossRequest { nodes: self.nodes, dry_run: self.dry_run };
        let preview = AcknowledgeLossRequest { dry_run: true, ..request.clone() };
        let listing =
            connection.call("listing data losses", RetryPolicy::Read, |_| preview.clone());
        let mut losses = listing.await?.nodes;
        if !request.dry_run {
            check_ready(&losses)?;
        }
        if !request.dry_run && losses.iter().any(|loss| loss.has_loss) {
            confirm(settings, build_prompt(&losses)).await?;
            let acknowledging =
                connection.call("acknowledging the loss", RetryPolicy::Once, |_| request.clone());
            losses = acknowledging.await?.nodes;
        }

        print_losses(
            settings,
            &losses,
            if request.dry_run { "unacknowledged" } else { "acknowledged" },
        )?;
        Ok(if losses.iter().all(|loss| loss.error.is_empty()) { Exit::Ok } else { Exit::Partial })
    }
}

/// Fails unless the operator can review the losses of all the named nodes.
fn check_ready(losses: &[LossView]) -> Result<(), Failure> {
    let Some(LossView { node, error, .. }) = losses.iter().find(|loss| !loss.error.is_empty())
    else {
        return Ok(());
    };
    Err(Failure::new(
        Exit::Refused,
        "NODE_NOT_READY",
        format!("cannot acknowledge the loss on {node}"),
    )
    .why(format!("{node}: {error}"))
    .state("nothing was changed")
    .advice("run the command again when the node is up and has recovered\nkvctl status"))
}

fn build_prompt(losses: &[LossView]) -> ConfirmationPrompt {
    let mut details = Vec::new();
    for LossView { node, reason, files, .. } in losses.iter().filter(|loss| loss.has_loss) {
        details.push(format!("Keys may be missing on {node}: {reason}"));
        details.extend(files.iter().map(|file| format!("  store/{file} will be deleted")));
    }
    ConfirmationPrompt {
        action: "acknowledging a data loss".to_owned(),
        details,
        prompt: "Accept that some keys may be permanently lost?".to_owned(),
    }
}

fn print_losses(
    settings: &Settings,
    losses: &[LossView],
    state_of_loss: &'static str,
) -> Result<(), Failure> {
    let non_empty = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
    let to_json = |loss: &LossView| LossJson {
        node: loss.node.clone(),
        state: match loss.has_loss {
            _ if !loss.error.is_empty() => "failed",
            true => state_of_loss,
            false => "none",
        },
        reason: non_empty(&loss.reason),
        damaged_files: loss.files.clone(),
        error: non_empty(&loss.error),
    };
    let data = Vec::from_iter(losses.iter().map(to_json));

    let mut table = Table::new(&["NODE", "LOSS", "DAMAGED FILES", "REASON"]);
    for loss in &data {
        let reason = loss.error.as_deref().or(loss.reason.as_deref()).unwrap_or("-");
        let files =
            if loss.damaged_files.is_empty() { "-".into() } else { loss.damaged_files.join(",") };
        let cells = [&loss.node, loss.state, &files, reason];
        table.add_row(cells.map(Into::into).into());
    }
    let names = losses.iter().filter(|loss| loss.has_loss).map(|loss| loss.node.clone()).collect();
    let envelope = &Envelope::without_cluster(SCHEMA.name, data);
    CommandResult { names, envelope, heading: String::new(), table }.print(settings)
}
