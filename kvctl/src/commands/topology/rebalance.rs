//! `rebalance`: moves replicas until each node has its fair share of the data.

use super::propose::{self, CHANGE_SCHEMAS};
use super::unchanged::print_empty_plan;
use crate::args::ApplyOptions;
use crate::args::units::{parse_rate, parse_ratio};
use crate::command::{CHANGE, Properties, Run};
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::Schema;
use clap::Args;
use proto::v1::change::Change as ChangeKind;
use proto::v1::{self, ClusterView, NodeView};

/// Move replicas to balance the data across the nodes
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  kvctl rebalance --dry-run
  kvctl rebalance --threshold 5% --throttle 60MiB/s --yes")]
pub(crate) struct RebalanceArgs {
    /// Skip rebalancing if no node deviates from its fair share of the data by more than this
    /// percentage, such as 5%
    #[arg(long, value_name = "SHARE", value_parser = parse_ratio)]
    pub threshold: Option<f64>,
    /// Maximum inbound transfer rate per node, such as 60MiB/s
    #[arg(long, value_name = "RATE", value_parser = parse_rate)]
    pub throttle: Option<u64>,
    #[command(flatten)]
    pub apply: ApplyOptions,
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
        propose::plan_and_apply(settings, connection, changes, None, self.apply, self.throttle)
            .await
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
