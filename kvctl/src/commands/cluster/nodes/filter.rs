//! Selects the nodes that `nodes list` prints. A sparse cluster is filtered and paged by the server.
//! A full mesh is filtered here, because kvctl fetches all of its nodes anyway.

use super::ListNodesArgs;
use crate::commands::cluster::node_json::state_name;
use crate::config::Settings;
use crate::connection::Connection;
use crate::connection::views::{Freshness, PAGE_NODES_MAX, append_page};
use crate::default_limit::default_limit;
use crate::error::Failure;
use clap::ValueEnum;
use proto::natural;
use proto::shell::quoted;
use proto::v1::{ClusterView, Level, NodePage, NodeState};

/// Default number of rows in the node table of a sparse cluster.
const TABLE_ROWS: u32 = 100;

/// Fetches a view of the selected nodes, in name order. `next_page` is set if more may follow.
pub(super) async fn fetch_selected(
    settings: &Settings,
    connection: &Connection,
    args: &ListNodesArgs,
) -> Result<ClusterView, Failure> {
    let sparse_limit = choose_sparse_limit(settings, args);
    let mut page = NodePage {
        limit: sparse_limit.unwrap_or(PAGE_NODES_MAX).min(PAGE_NODES_MAX),
        after: args.after.clone().unwrap_or_default(),
        region: args.region.clone().unwrap_or_default(),
        zone: args.zone.clone().unwrap_or_default(),
        unhealthy: args.unhealthy || args.state.is_some_and(|it| it != NodeStateFilter::Up),
        ..Default::default()
    };
    let mut view = connection.fetch_page_or_mesh(Freshness::Recent, &page).await?;
    let limit = if view.sparse { sparse_limit } else { args.limit };
    let limit = limit.map_or(usize::MAX, |limit| limit as usize);
    loop {
        retain_selected(&mut view, args, limit);
        if view.nodes.len() == limit || view.next_page.is_empty() {
            return Ok(view);
        }
        page.after.clone_from(&view.next_page);
        view = append_page(view, connection.fetch_page(Freshness::Recent, &page).await?);
    }
}

/// Only the name order has a default limit, because the other sort orders need every node.
fn choose_sparse_limit(settings: &Settings, args: &ListNodesArgs) -> Option<u32> {
    args.limit.or(default_limit(settings, TABLE_ROWS).filter(|_| args.sort == NodeOrder::Name))
}

fn retain_selected(view: &mut ClusterView, args: &ListNodesArgs, limit: usize) {
    // The server of a sparse cluster knows a node's health even if it has no statistics for it.
    let filters_health = args.unhealthy && !view.sparse;
    view.nodes.retain(|node| {
        let region = if node.region.is_empty() { "default" } else { node.region.as_str() };
        args.state
            .is_none_or(|state| filter_to_node_state(state) == proto::health::displayed_state(node))
            && args.zone.as_ref().is_none_or(|zone| *zone == node.zone)
            && args.region.as_deref().is_none_or(|it| it == region)
            && args.after.as_ref().is_none_or(|after| natural::order(&node.name, after).is_gt())
            && (!filters_health || node.level() != Level::Ok)
    });
    if view.nodes.len() > limit {
        view.nodes.truncate(limit);
        view.next_page = view.nodes.last().map(|node| node.name.clone()).unwrap_or_default();
    }
}

fn filter_to_node_state(filter: NodeStateFilter) -> NodeState {
    match filter {
        NodeStateFilter::Up => NodeState::Up,
        NodeStateFilter::Down => NodeState::Down,
        NodeStateFilter::Unknown => NodeState::Unknown,
    }
}

/// Returns the command that continues the list after the node named `after`.
pub(super) fn format_next_command(args: &ListNodesArgs, after: &str) -> String {
    let words = [
        Some("kvctl nodes list".to_owned()),
        args.state.map(|state| format!("--state {}", state_name(filter_to_node_state(state)))),
        args.region.as_ref().map(|region| format!("--region {}", quoted(region))),
        args.zone.as_ref().map(|zone| format!("--zone {}", quoted(zone))),
        args.unhealthy.then(|| "--unhealthy".to_owned()),
        args.limit.map(|limit| format!("--limit {limit}")),
        Some(format!("--after {}", quoted(after))),
    ];
    words.into_iter().flatten().collect::<Vec<_>>().join(" ")
}

/// A node state accepted by `nodes list --state`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum NodeStateFilter {
    Up,
    Down,
    Unknown,
}

/// The sort order of `nodes list`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum NodeOrder {
    Name,
    Zone,
    State,
    /// Sort by share of the data, largest first
    Share,
    /// Sort by deviation from the node's fair share of the data, largest first
    Dev,
    /// Sort by replication lag, highest first
    Lag,
    /// Sort by number of keys, highest first
    Keys,
    /// Sort by disk usage, highest first
    Disk,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::format::Format;
    use clap::Parser;
    use proto::v1::NodeView;

    #[derive(Parser)]
    struct List {
        #[command(flatten)]
        args: ListNodesArgs,
    }

    fn parse(flags: &str) -> ListNodesArgs {
        List::try_parse_from(["list"].into_iter().chain(flags.split_whitespace())).unwrap().args
    }

    #[test]
    fn complete_view_is_filtered_and_paged_locally() {
        let node = |number: u32| NodeView {
            name: format!("n{number}"),
            region: if number < 10 { "eu" } else { "us" }.into(),
            state: if number == 2 { NodeState::Down } else { NodeState::Up }.into(),
            draining: number == 11,
            ..Default::default()
        };
        for (flags, expected, next) in [
            ("--after n8", ["n9", "n10"], "n10"),
            ("--region us", ["n10", "n11"], ""),
            ("--unhealthy", ["n2", "n11"], ""),
            ("--state up", ["n1", "n3"], "n3"),
        ] {
            let nodes = (1..=11).map(node).collect();
            let mut view = ClusterView { nodes, ..Default::default() };
            kvd_conditions::complete(&mut view);
            retain_selected(&mut view, &parse(flags), 2);
            assert_eq!(Vec::from_iter(view.nodes.iter().map(|it| it.name.as_str())), expected);
            assert_eq!(view.next_page, next, "{flags}");
        }
    }

    #[test]
    fn only_tables_on_a_terminal_in_name_order_have_a_default_limit() {
        let settings = Settings::resolve(&Default::default(), &|_| None).unwrap();
        let choose = |flags, format, is_on_screen| {
            choose_sparse_limit(
                &Settings { format, is_on_screen, ..settings.clone() },
                &parse(flags),
            )
        };
        assert_eq!(choose("", Format::Table, true), Some(TABLE_ROWS));
        assert_eq!(choose("", Format::Table, false), None);
        assert_eq!(choose("--sort disk", Format::Table, true), None);
        for format in [Format::Json, Format::Jsonl, Format::Tsv, Format::Name] {
            assert_eq!(choose("", format, true), None);
            assert_eq!(choose("--limit 5", format, true), Some(5));
        }
    }

    #[test]
    fn next_command_keeps_the_filters() {
        assert_eq!(
            format_next_command(&parse("--after n1 --limit 2 --unhealthy --zone a"), "n7"),
            "kvctl nodes list --zone a --unhealthy --limit 2 --after n7"
        );
    }
}
