//! Reviews how the quorum settings, the zones and the disks would cope with a failure.

use super::Finding;
use crate::keyspace::DEFAULT_N;
use proto::v1::{ClusterView, Keyspace, LayoutView, Member, Mode, NOrigin, NodeView, Scope};
use std::collections::{BTreeMap, BTreeSet};

/// Returns the number of replicas in `region` that can fail while R and W are still met.
fn count_spare_replicas(keyspace: &Keyspace, region: &str) -> u32 {
    let local = keyspace
        .regions
        .iter()
        .find(|it| it.region == region && keyspace.scope() == Scope::Regional);
    local.map_or(keyspace.n, |it| it.n).saturating_sub(keyspace.r.max(keyspace.w))
}

pub(super) fn review_quorums(view: &ClusterView) -> Option<Finding> {
    let is_fragile = |keyspace: &&Keyspace| {
        let mut regions = keyspace.regions.iter().map(|it| it.region.as_str()).chain([""]);
        regions.any(|region| count_spare_replicas(keyspace, region) == 0)
    };
    let fragile = view.keyspaces.iter().flat_map(|it| &it.keyspace).filter(is_fragile);
    let first = fragile.clone().next()?;
    let name = &first.name;
    let fix = match first.mode() {
        _ if first.regions.len() > 1 => format!(
            "use at least three replicas in each region, with R and W below that number: kvctl quorum show -k {name}"
        ),
        Mode::Linearizable => {
            format!("with at least three nodes, run: kvctl quorum set -k {name} --n 3")
        }
        _ => {
            let n = first.n.max(3);
            format!(
                "with at least {n} nodes, run: kvctl quorum set -k {name} --n {n} --r {0} --w {0}",
                n / 2 + 1
            )
        }
    };
    Finding::from_problems(
        fragile.map(|it| format!("{} (R={}, W={}) has no spare replica", it.name, it.r, it.w)),
        &fix,
    )
}

/// Finds the keyspaces that have fewer replicas than their regions support, unless the operator has
/// chosen that number.
pub(super) fn review_low_n(layout: &LayoutView) -> Option<Finding> {
    let raise = |region: &str, n: u32| {
        let size = layout.members.iter().filter(|member| member.region == region).count();
        if size >= DEFAULT_N as usize { n.max(DEFAULT_N) } else { n }
    };
    let format_command = |keyspace: &Keyspace, adjust: &dyn Fn(&str, u32) -> u32| {
        let (name, counts) = (&keyspace.name, keyspace.regions.iter());
        let counts =
            counts.map(|count| format!("{}={}", count.region, adjust(&count.region, count.n)));
        let (flag, value) = match Vec::from_iter(counts).join(",") {
            counts if counts.is_empty() => ("--n", adjust("", keyspace.n).to_string()),
            counts => ("--regions", counts),
        };
        ["kvctl", "quorum set -k", name, flag, &value].join(" ")
    };
    let unconfirmed = Vec::from_iter(layout.keyspaces.iter().filter_map(|keyspace| {
        let current = format_command(keyspace, &|_, n| n);
        let raised = format_command(keyspace, &raise);
        (keyspace.n_origin() != NOrigin::Unspecified && current != raised).then_some((
            &keyspace.name,
            current,
            raised,
        ))
    }));
    let (_, current, raised) = unconfirmed.first()?;
    Finding::from_problems(
        unconfirmed.iter().map(|(name, ..)| {
            format!("{name} has fewer than {DEFAULT_N} replicas although there are enough nodes")
        }),
        &format!(
            "to keep N, which requires protocol level 13, run `{current}`; to raise it: {raised}"
        ),
    )
}

pub(super) fn review_zones(layout: &LayoutView) -> Option<Finding> {
    let problems = layout.keyspaces.iter().filter_map(|keyspace| {
        let member = find_critical_zone(layout, keyspace)?;
        Some(format!(
            "keyspace {} would lose quorum if zone {} failed",
            keyspace.name,
            proto::region::format_zone(&member.region, &member.zone)
        ))
    });
    Finding::from_problems(
        problems,
        "use at least three zones per region (and, if the finding remains, `spread = 3` in a topology file): kvctl nodes set NODE --zone ZONE",
    )
}

/// Returns a member of a zone that holds more replicas of some partition than the keyspace can spare.
fn find_critical_zone<'a>(layout: &'a LayoutView, keyspace: &Keyspace) -> Option<&'a Member> {
    let table =
        layout.tables.iter().find(|it| it.n == keyspace.n && it.regions == keyspace.regions)?;
    table.slots.chunks(table.n.max(1) as usize).find_map(|row| {
        let replicas = || row.iter().filter_map(|slot| layout.members.get(*slot as usize));
        replicas().find(|member| {
            let in_zone = replicas()
                .filter(|it| it.zone == member.zone && it.region == member.region)
                .count();
            (1..in_zone as u32).contains(&count_spare_replicas(keyspace, &member.region))
        })
    })
}

pub(super) fn review_disks(view: &ClusterView, layout: &LayoutView) -> Option<Finding> {
    let mut problems = Vec::new();
    for region in BTreeSet::from_iter(view.nodes.iter().map(|it| &it.region)) {
        let nodes = Vec::from_iter(view.nodes.iter().filter(|it| it.region == *region));
        let counts = layout.keyspaces.iter().filter_map(|keyspace| match &keyspace.regions[..] {
            [] => Some(keyspace.n),
            regions => regions.iter().find(|it| it.region == *region).map(|it| it.n),
        });
        let n = counts.max().unwrap_or(0) as usize;
        let mut zones = BTreeMap::<&str, Vec<&NodeView>>::new();
        nodes.iter().for_each(|node| zones.entry(&node.zone).or_default().push(node));
        // Data cannot move if every node is a replica, and it stays in its zone if every zone needs a replica.
        let groups = if nodes.len() <= n {
            nodes.iter().map(|node| vec![*node]).collect()
        } else if zones.len() <= n.min(layout.spread as usize) {
            let has_lone_node = zones.values().any(|zone| zone.len() == 1);
            zones.into_values().chain(has_lone_node.then_some(nodes)).collect()
        } else {
            vec![nodes]
        };
        problems.extend(groups.iter().filter_map(|group| find_full_disk(group)));
    }
    Finding::from_problems(
        problems,
        "free or add disk space, or add a node: kvctl nodes add NAME=HOST:7400",
    )
}

/// Describes a node whose disk would be too full if `group` shared the data of one of its nodes by weight.
fn find_full_disk(group: &[&NodeView]) -> Option<String> {
    let data_bytes = |node: &NodeView| node.stats.as_ref().map_or(0, |it| it.data_bytes);
    let weight: f64 = group.iter().map(|it| f64::from(it.weight)).sum();
    let mut largest = group.to_vec();
    proto::sort::by_key(&mut largest, |it| std::cmp::Reverse(data_bytes(it)));
    group.iter().find_map(|node| {
        let stats = node.stats.as_ref().filter(|it| it.disk_total_bytes > 0)?;
        let lost = largest.iter().find(|it| it.name != node.name);
        let added = lost.map_or(0.0, |it| {
            data_bytes(it) as f64 * f64::from(node.weight) / (weight - f64::from(it.weight))
        });
        let total = stats.disk_total_bytes as f64;
        let percent = ((total - stats.disk_free_bytes as f64 + added) * 100.0 / total).ceil();
        let threshold = proto::disk_threshold_percent(stats.disk_warn_percent);
        let name = &node.name;
        (percent > threshold.into()).then(|| match lost {
            Some(lost) => format!(
                "the disk of {name} would be {percent}% full without {} (threshold {threshold}%)",
                lost.name
            ),
            None => format!("the disk of {name} is {percent}% full (threshold {threshold}%)"),
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::NodeStats;

    #[test]
    fn headroom_depends_on_the_nodes_that_can_receive_the_data() {
        let review = |count: usize, zones: usize| {
            let stats = NodeStats {
                data_bytes: 60,
                disk_total_bytes: 100,
                disk_free_bytes: 40,
                ..Default::default()
            };
            let nodes = (0..count).map(|at| NodeView {
                name: format!("n{at}"),
                zone: (at % zones).to_string(),
                weight: 1,
                stats: Some(stats.clone()),
                ..Default::default()
            });
            let layout = LayoutView {
                keyspaces: vec![Keyspace { n: 3, ..Default::default() }],
                spread: 3,
                ..Default::default()
            };
            review_disks(&ClusterView { nodes: nodes.collect(), ..Default::default() }, &layout)
                .map(|it| it.problem)
        };
        assert_eq!([review(3, 1), review(6, 1), review(6, 6)], [None, None, None]);
        assert!(review(6, 3).unwrap().starts_with("the disk of n0 would be 120% full without n3"));
    }
}
