//! `rebalance`: moves replicas until each node has its fair share of the data.

use super::ops;
use super::propose::{self, CHANGE_SCHEMAS};
use super::unchanged::print_empty_plan;
use crate::args::ApplyOptions;
use crate::args::units::parse_ratio;
use crate::command::{CHANGE, Properties, Run};
use crate::commands::group::{CommandFuture, Dispatch, SchemaCollector, subcommands};
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::Schema;
use clap::Args;
use proto::v1::change::Change as ChangeKind;
use proto::v1::{self, ClusterView, NodeView};

/// Balance the data across the nodes, or control the running data transfers
#[derive(Debug, Args)]
#[command(after_help = "\
Without a subcommand, moves replicas until each node has its fair share of the data. The
subcommands apply to the transfers of every operation, such as adding or removing a node.

Examples:
  kvctl rebalance --dry-run
  kvctl rebalance --threshold 5% --throttle 60MiB/s --yes")]
pub(crate) struct RebalanceCommand {
    #[command(subcommand)]
    control: Option<TransferCommand>,
    #[command(flatten)]
    start: RebalanceArgs,
}

subcommands! {
    TransferCommand {
        Status(ops::RunningOpsArgs),
        Pause(ops::PauseArgs),
        Resume(ops::ResumeArgs),
        Throttle(ops::ThrottleArgs),
    }
}

impl Dispatch for RebalanceCommand {
    fn properties(&self) -> Properties {
        self.control.as_ref().map_or(RebalanceArgs::PROPERTIES, Dispatch::properties)
    }

    fn validate(&self) -> Result<(), Failure> {
        if self.control.is_some() && self.start != RebalanceArgs::default() {
            return Err(Failure::usage(
                "the options of `kvctl rebalance` do not apply to its subcommands",
            )
            .state("nothing was run")
            .advice("omit the options or the subcommand"));
        }
        Ok(())
    }

    fn start<'a>(self, settings: &'a Settings, connection: &'a Connection) -> CommandFuture<'a> {
        match self.control {
            Some(command) => command.start(settings, connection),
            None => self.start.start(settings, connection),
        }
    }

    fn collect_schemas(definition: &clap::Command, path: &str, found: &mut Vec<(String, Schema)>) {
        RebalanceArgs::collect_schemas(definition, path, found);
        TransferCommand::collect_schemas(definition, path, found);
    }
}

#[derive(Debug, Default, PartialEq, Args)]
struct RebalanceArgs {
    /// Skip rebalancing if no node deviates from its fair share of the data by more than this
    /// percentage, such as 5%
    #[arg(long, value_name = "SHARE", value_parser = parse_ratio)]
    threshold: Option<f64>,
    #[command(flatten)]
    apply: ApplyOptions,
}

impl Run for RebalanceArgs {
    const PROPERTIES: Properties = CHANGE.waiting();
    const SCHEMAS: &[Schema] = CHANGE_SCHEMAS;

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        if let Some(threshold) = self.threshold {
            let view = connection.fetch_view().await?;
            if let Some(report) = describe_if_balanced(&view, threshold) {
                return print_empty_plan(settings, connection, &view, &self.apply, &report).await;
            }
        }
        let changes = vec![ChangeKind::Rebalance(v1::Rebalance {})];
        propose::plan_and_apply(settings, connection, changes, None, self.apply).await
    }
}

/// Returns a message stating that the cluster is balanced, or `None` if any node deviates from its
/// fair share by more than `threshold`.
fn describe_if_balanced(view: &ClusterView, threshold: f64) -> Option<String> {
    let far = |node: &NodeView| node.ownership.map_or(0.0, |it| it.deviation_max);
    let worst = view.nodes.iter().max_by(|a, b| far(a).total_cmp(&far(b)))?;
    let off = far(worst);
    (off <= threshold).then(|| {
        format!(
            "the cluster is balanced; {} has the largest deviation from its fair share: {:.1}%",
            worst.name,
            off * 100.0
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn balance_depends_on_the_largest_deviation() {
        let node = |deviation_max| NodeView {
            ownership: Some(v1::Ownership { deviation_max, ..Default::default() }),
            ..Default::default()
        };
        let view = ClusterView { nodes: vec![node(0.0), node(0.08)], ..Default::default() };
        assert!(describe_if_balanced(&view, 0.05).is_none());
        assert!(describe_if_balanced(&view, 0.09).unwrap().contains("8.0%"));
    }
}
