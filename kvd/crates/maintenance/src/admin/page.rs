//! Validates a requested page of nodes, and selects the nodes that a cluster view lists.

use super::facts;
use kvd_cluster::node::{Cluster, Node};
use kvd_core::health::holders::find_hint_holders;
use kvd_core::id::Uid;
use kvd_core::placement::history::History;
use kvd_core::placement::layout::{Member, NAME_BYTES_MAX};
use kvd_net::errors::{self, Failure};
use proto::natural;
use proto::v1::{Level, NodePage};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of nodes in a page, and of names in its filter.
const PAGE_NODES_MAX: usize = 1000;

/// The default page size in a sparse cluster.
const SPARSE_PAGE_NODES: usize = 100;

/// Maximum number of named nodes whose hint holders a sparse cluster polls.
const INSPECTED_NODES_MAX: usize = 4;

/// The nodes that a cluster view lists. The default lists all nodes.
#[derive(Default)]
pub(super) struct Selection {
    /// The nodes of the requested page, if there is one.
    pub(super) page: Option<BTreeSet<Uid>>,
    pub(super) next_page: String,
    /// The hint holders of each node that is inspected individually in a sparse cluster.
    pub(super) holders: BTreeMap<Uid, BTreeSet<Uid>>,
    /// The error of each node that was polled for this view and did not respond.
    pub(super) silent: BTreeMap<Uid, String>,
}

/// Checks that `page` is within the limits, and that its region and zone exist.
pub fn check_page(node: &Node, page: Option<&NodePage>) -> Result<(), Failure> {
    let Some(page) = page else { return Ok(()) };
    check_limits(page)?;
    node.cluster().map_or(Ok(()), |cluster| check_location(&cluster.history, page))
}

fn check_limits(page: &NodePage) -> Result<(), Failure> {
    let count = page.names.len().max(page.limit as usize);
    let names = page.names.iter().chain([&page.after, &page.region, &page.zone]);
    let longest = names.map(String::len).max().unwrap_or(0);
    let reason = match () {
        () if count > PAGE_NODES_MAX => format!(
            "{count} nodes were requested, but the limit is {PAGE_NODES_MAX}; request several pages"
        ),
        () if longest > NAME_BYTES_MAX => {
            format!("a name has {longest} bytes, but the limit is {NAME_BYTES_MAX}")
        }
        () => return Ok(()),
    };
    Err(errors::invalid_argument("invalid page of nodes", reason))
}

fn check_location(history: &History, page: &NodePage) -> Result<(), Failure> {
    let region = history.head().region_id(&page.region);
    let members = history.layouts().iter().flat_map(|layout| layout.members());
    let mut members = members.filter(|it| page.region.is_empty() || it.region == region).peekable();
    if members.peek().is_none() {
        return Err(errors::region_not_found(&page.region, history.head()));
    }
    if page.zone.is_empty() || members.any(|it| it.zone == page.zone) {
        return Ok(());
    }
    let reason = match page.region.as_str() {
        "" => "no node is in that zone".to_owned(),
        name => format!("no node in region {name} is in that zone"),
    };
    let mut unknown =
        errors::invalid_argument(&format!("zone {:?} does not exist", page.zone), reason);
    unknown.advice = "kvctl status".into();
    Err(unknown)
}

/// Selects the nodes of a page that has passed [`check_page`].
pub(super) fn select_nodes(node: &Node, cluster: &Cluster, page: &NodePage) -> Selection {
    let mut members = cluster.history.members();
    let region = cluster.layout.region_id(&page.region);
    members.retain(|it| page.region.is_empty() || it.region == region);
    if page.unhealthy {
        let kinds = facts::classify_members(node, cluster);
        members.retain(|member| kinds.get(&member.uid).is_none_or(|it| it.level() != Level::Ok));
    }
    let default_limit = if cluster.is_sparse { SPARSE_PAGE_NODES } else { usize::MAX };
    let next_page = cut_page(&mut members, page, default_limit);
    let uids: BTreeSet<Uid> = members.iter().map(|member| member.uid).collect();
    let is_inspected = cluster.is_sparse && (1..=INSPECTED_NODES_MAX).contains(&page.names.len());
    let inspected = uids.iter().filter(|_| is_inspected);
    let holders = inspected.map(|uid| (*uid, find_hint_holders(&cluster.history, *uid))).collect();
    Selection { page: Some(uids), next_page, holders, silent: BTreeMap::new() }
}

/// Applies the page's zone, names, cursor and limit to `members`. Returns the next cursor.
fn cut_page(members: &mut Vec<Member>, page: &NodePage, default_limit: usize) -> String {
    let names: BTreeSet<&String> = page.names.iter().collect();
    members.retain(|it| {
        (page.zone.is_empty() || it.zone == page.zone)
            && (names.is_empty() || names.contains(&it.name))
            && natural::order(&it.name, &page.after).is_gt()
    });
    natural::sort_by_name(members, |member| &member.name);
    let limit = if page.limit == 0 { default_limit } else { page.limit as usize };
    if members.len() <= limit {
        return String::new();
    }
    members.truncate(limit);
    members[limit - 1].name.clone()
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvd_core::placement::layout::samples::{sample_layout, sample_members};

    #[test]
    fn pages_follow_the_natural_order_and_apply_filters() {
        let cut = |page: NodePage| {
            let mut members = sample_members(&[1; 12], 2, 0);
            let next = cut_page(&mut members, &page, 3);
            format!("{}|{next}", Vec::from_iter(members.into_iter().map(|it| it.name)).join(" "))
        };
        let after = |name: &str| NodePage { after: name.into(), ..NodePage::default() };
        assert_eq!(cut(after("")), "n0 n1 n2|n2");
        assert_eq!(cut(after("n8")), "n9 n10 n11|");
        assert_eq!(cut(NodePage { zone: "z1".into(), limit: 2, ..after("n1") }), "n3 n5|n5");
        assert_eq!(cut(NodePage { names: vec!["n7".into(), "gone".into()], ..after("") }), "n7|");
    }

    #[test]
    fn invalid_pages_are_rejected() {
        let history = History::new(sample_layout(&[1; 3], 3));
        let is_valid = |it: NodePage| check_limits(&it).and(check_location(&history, &it)).is_ok();
        let any = NodePage::default;
        assert!(is_valid(NodePage { limit: 1000, zone: "z2".into(), ..any() }));
        assert!(!is_valid(NodePage { limit: 1001, ..any() }));
        assert!(!is_valid(NodePage { names: vec!["n1".into(); 1001], ..any() }));
        assert!(!is_valid(NodePage { after: "n".repeat(65), ..any() }));
        assert!(!is_valid(NodePage { region: "us".into(), ..any() }));
        assert!(!is_valid(NodePage { zone: "z3".into(), ..any() }));
    }
}
