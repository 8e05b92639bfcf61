//! Evaluates the rules that a cluster should meet in production.

use super::{Finding, placement};
use crate::args::rule::ProductionRule;
use crate::commands::cluster::conditions;
use crate::commands::cluster::ring::fetch_layout;
use crate::connection::{Connection, RetryPolicy};
use crate::error::Failure;
use kvd_conditions::Kind;
use proto::build;
use proto::duration::format_seconds;
use proto::format::counted;
use proto::v1::{CertsRequest, CertsView, ClusterView, GcRequest, GcView, NodeState, NodeView};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A major and a minor version number.
type Release = (u32, u32);

/// Fetches the data for `rule`, and returns its finding, if any.
pub(super) async fn review(
    connection: &Connection,
    view: &ClusterView,
    rule: ProductionRule,
) -> Result<Option<Finding>, Failure> {
    let certs = || {
        connection.call("listing the certificates", RetryPolicy::Read, |_| CertsRequest::default())
    };
    let gc = || {
        connection
            .call("fetching the collection status", RetryPolicy::Read, |_| GcRequest::default())
    };
    Ok(match rule {
        ProductionRule::FaultTolerant => placement::review_quorums(view),
        ProductionRule::ZoneSpread => placement::review_zones(&fetch_layout(connection).await?),
        ProductionRule::NConfirmed => placement::review_low_n(&fetch_layout(connection).await?),
        ProductionRule::DiskHeadroom => {
            placement::review_disks(view, &fetch_layout(connection).await?)
        }
        ProductionRule::ClocksAgreed => review_clocks(view),
        ProductionRule::Certs(limit) => {
            let certs = certs().await?.nodes;
            review_expiry(view, &certs, limit).or_else(|| {
                let finding = review_files(&certs).or_else(|| review_security(&certs))?;
                // These are only warnings, because such a cluster passed the rule in earlier releases.
                Some(Finding { is_warning: true, ..finding })
            })
        }
        ProductionRule::TrustAgreed => review_trust(&certs().await?.nodes),
        ProductionRule::SameVersion => review_versions(view),
        ProductionRule::GcUnblocked => review_collection(view, &gc().await?.nodes),
        ProductionRule::Resources => review_resources(view),
        ProductionRule::Backup(limit) => review_backups(view, limit),
    })
}

pub(super) fn describe_success(rule: ProductionRule, view: &ClusterView) -> String {
    let text = match rule {
        ProductionRule::FaultTolerant => "every keyspace tolerates the loss of a replica",
        ProductionRule::ZoneSpread => "no fault-tolerant keyspace depends on one zone",
        ProductionRule::NConfirmed => "no keyspace has an unconfirmed low N",
        ProductionRule::DiskHeadroom => "the disks have enough space after the loss of a node",
        ProductionRule::ClocksAgreed => "no live node reports clock skew",
        ProductionRule::Certs(_) => "no live node has an expiring certificate",
        ProductionRule::TrustAgreed => "the live nodes have the same CAs and access rules",
        ProductionRule::SameVersion => "the live nodes run the same build",
        ProductionRule::GcUnblocked => "nothing blocks tombstone collection",
        ProductionRule::Resources => "no live node has recently run out of a resource",
        ProductionRule::Backup(_) => return describe_backups(view),
    };
    text.into()
}

/// Names the clients that reported the backups, because any client with read permission can do so.
fn describe_backups(view: &ClusterView) -> String {
    let clients = view.keyspaces.iter().map(|keyspace| match keyspace.backup_by.as_str() {
        "" => "an unknown client",
        name => name,
    });
    let clients = Vec::from_iter(BTreeSet::from_iter(clients)).join(", ");
    let suffix = if clients.is_empty() { "" } else { ", reported by " };
    format!("every keyspace has a recent complete backup{suffix}{clients}")
}

fn live_nodes(view: &ClusterView) -> impl Iterator<Item = &NodeView> {
    view.nodes.iter().filter(|it| it.state() == NodeState::Up)
}

fn review_clocks(view: &ClusterView) -> Option<Finding> {
    let skew = conditions::list(view).iter().find(|it| it.code == Kind::ClockSkew.code())?;
    let remedy = skew.remedy.as_ref().map_or("", |remedy| &remedy.text);
    Finding::from_problems([skew.summary.clone()], remedy)
}

fn review_resources(view: &ClusterView) -> Option<Finding> {
    let mut problems = Vec::new();
    let mut fix = "repair DNS if lookups fail; otherwise close connections or raise the limit";
    for NodeView { name, stats, .. } in live_nodes(view) {
        let Some(stats) = stats else { continue };
        problems.extend(stats.shortages.iter().map(|shortage| format!("{name} {shortage}")));
        if !stats.overload.is_empty() {
            problems.push(format!("{name} has rejected requests: {}", stats.overload));
            fix = "add capacity, or find the clients that cause the load: kvctl clients";
        }
    }
    Finding::from_problems(problems, fix).or_else(|| review_caches(view))
}

fn review_caches(view: &ClusterView) -> Option<Finding> {
    let problems = live_nodes(view).filter_map(|node| {
        let stats = node.stats.as_ref()?;
        let mib =
            stats.storage.map(|storage| storage.recommended_cache_mib).filter(|mib| *mib > 0)?;
        let records = proto::format::counted(stats.keys, "record");
        Some(format!(
            "{} stores {records}, for which a page cache of {mib} MiB is recommended",
            node.name
        ))
    });
    Finding::from_problems(
        problems,
        "if the host has enough memory, raise --cache-mib and restart the node",
    )
}

fn review_expiry(view: &ClusterView, certs: &[CertsView], limit: Duration) -> Option<Finding> {
    let problems = certs.iter().filter(|it| it.tls).filter_map(|it| {
        let left = (it.not_after.max(0) as u64).saturating_sub(view.observed_at_ms / 1000);
        let subject = if it.expiring_ca.is_empty() {
            "the certificate".into()
        } else {
            format!("the CA {}", it.expiring_ca)
        };
        let state = if left == 0 {
            "has expired".into()
        } else {
            format!("expires in {}", format_seconds(left))
        };
        (left <= limit.as_secs()).then(|| format!("{subject} of {} {state}", it.node))
    });
    Finding::from_problems(problems, "install new certificates, and load them: kvctl certs reload")
}

fn review_files(certs: &[CertsView]) -> Option<Finding> {
    let invalid = certs.iter().filter(|node| !node.files_error.is_empty());
    Finding::from_problems(
        invalid.map(|node| format!("{} could not restart: {}", node.node, node.files_error)),
        "correct the files or their permissions, and load them: kvctl certs reload",
    )
}

fn review_security(certs: &[CertsView]) -> Option<Finding> {
    let problems = certs.iter().filter(|node| node.error.is_empty()).filter_map(|node| {
        let problem = match (node.tls, node.access) {
            (true, true) => return None,
            (true, false) => "does not use access control",
            (false, true) => "does not use TLS",
            (false, false) => "uses neither TLS nor access control",
        };
        Some(format!("{} {problem}", node.node))
    });
    let fix = "make sure that every node sets tls_ca, tls_cert, tls_key and access";
    Finding::from_problems(problems, fix)
}

fn review_trust(certs: &[CertsView]) -> Option<Finding> {
    let cas = certs
        .iter()
        .filter(|it| it.cas_differ)
        .map(|it| format!("{} trusts different CAs", it.node));
    let access = certs
        .iter()
        .filter(|it| it.access_differs)
        .map(|it| format!("{} has different access rules", it.node));
    Finding::from_problems(
        cas.chain(access),
        "copy the same files to every node, and load them: kvctl certs reload",
    )
}

fn review_versions(view: &ClusterView) -> Option<Finding> {
    let mut builds = BTreeMap::<_, u64>::new();
    for node in live_nodes(view).filter(|it| !it.version.is_empty()) {
        *builds.entry((&node.version, &node.commit)).or_default() += 1;
    }
    if builds.len() > 1 {
        let problems = builds.iter().map(|((version, commit), nodes)| {
            format!("{version} {commit} on {}", counted(*nodes, "node"))
        });
        return Finding::from_problems(
            problems,
            "upgrade the older nodes, which this command shows: kvctl nodes list -o wide",
        );
    }
    let capped = live_nodes(view).filter_map(describe_protocol_cap);
    let fix = "unless you may still roll back, unset KVD_PROTOCOL_LEVEL_MAX or --protocol-level-max \
               and restart the nodes one at a time: kvctl nodes list -o wide";
    if let Some(finding) = Finding::from_problems(capped, fix) {
        return Some(finding);
    }

    let supported =
        live_nodes(view).map(|it| it.protocol_level).max().filter(|it| *it > view.protocol_level);
    let problem = supported.map(|level| {
        format!(
            "the cluster uses protocol level {}, but some nodes support {level}",
            view.protocol_level
        )
    });
    Finding::from_problems(
        problem,
        "start the nodes that are down, and unset --protocol-level-max: kvctl nodes list -o wide",
    )
}

/// A node reports only its capped level, so the cap is inferred from its version. A version that is
/// at least kvctl's own supports kvctl's level, and 0.11.0 cannot be capped in a usable cluster.
fn describe_protocol_cap(node: &NodeView) -> Option<String> {
    let is_current = parse_release(&node.version)? >= parse_release(build::VERSION)?;
    (is_current && (1..build::PROTOCOL_LEVEL).contains(&node.protocol_level)).then(|| {
        format!(
            "{} is capped at protocol level {}, but version {} supports {}",
            node.name,
            node.protocol_level,
            node.version,
            build::PROTOCOL_LEVEL
        )
    })
}

fn parse_release(version: &str) -> Option<Release> {
    let mut numbers = version.split('.').map(|number| number.parse().ok());
    Some((numbers.next()??, numbers.next()??))
}

fn review_collection(view: &ClusterView, passes: &[GcView]) -> Option<Finding> {
    let down = view.nodes.iter().filter(|it| it.state() != NodeState::Up);
    let problems = down.map(|it| format!("{} is down and blocks collection", it.name));
    Finding::from_problems(problems, "start or reconnect the nodes, and remove only those that are permanently lost: kvctl nodes list --unhealthy")
        .or_else(|| {
            let problems = passes.iter().filter_map(|it| {
                let reason = it.stays.first().unwrap_or(&it.error);
                (!reason.is_empty()).then(|| format!("in the last pass on {}, {reason}", it.node))
            });
            Finding::from_problems(
                problems,
                "repair the replicas, and collect again: kvctl repair start; kvctl gc run",
            )
        })
}

fn review_backups(view: &ClusterView, limit: Duration) -> Option<Finding> {
    let problems = view.keyspaces.iter().filter_map(|it| {
        let name = &it.keyspace.as_ref()?.name;
        let age = Duration::from_millis(view.observed_at_ms.saturating_sub(it.backup_at_ms));
        match it.backup_at_ms {
            0 => Some(format!("{name} has no recorded backup")),
            _ => (age >= limit).then(|| {
                format!("{name} was last backed up {} ago", format_seconds(age.as_secs()))
            }),
        }
    });
    Finding::from_problems(
        problems,
        "schedule this command, for example with kvd-backup.timer: kvctl backup create DIR",
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::{NodeStats, StorageStats};

    #[test]
    fn cap_is_inferred_from_the_version() {
        let is_capped = |version: &str, protocol_level| {
            let node = NodeView { version: version.into(), protocol_level, ..Default::default() };
            describe_protocol_cap(&node).is_some()
        };
        assert!(!is_capped("0.11.0", 12) && is_capped(build::VERSION, 12));
        assert!(!is_capped(build::VERSION, build::PROTOCOL_LEVEL) && !is_capped(build::VERSION, 0));
        assert!(is_capped("99.0.0", build::PROTOCOL_LEVEL - 1));
    }

    #[test]
    fn findings_name_the_node_and_the_amount() {
        let node = |name: &str, version: &str, clock_offset_ms| NodeView {
            name: name.into(),
            version: version.into(),
            commit: "c".into(),
            state: NodeState::Up.into(),
            stats: Some(NodeStats { clock_offset_ms, ..Default::default() }),
            ..Default::default()
        };
        let mut view = ClusterView {
            nodes: vec![node("n1", "1", 0), node("n2", "2", -45_000)],
            ..Default::default()
        };
        kvd_conditions::complete(&mut view);
        assert_eq!(review_clocks(&view).unwrap().problem, "the clock of n2 is 45s behind");
        assert_eq!(review_versions(&view).unwrap().problem, "1 c on 1 node; 2 c on 1 node");
        let certs = [CertsView {
            node: "n1".into(),
            tls: true,
            not_after: 30,
            access_differs: true,
            ..Default::default()
        }];
        assert!(review_expiry(&view, &certs, Duration::from_secs(29)).is_none());
        assert_eq!(
            review_expiry(&view, &certs, Duration::from_secs(31)).unwrap().problem,
            "the certificate of n1 expires in 30s"
        );
        assert_eq!(review_trust(&certs).unwrap().problem, "n1 has different access rules");
        assert!(review_caches(&view).is_none());
        let (mut view, storage) =
            (view, StorageStats { recommended_cache_mib: 16, ..Default::default() });
        view.nodes[1].stats =
            Some(NodeStats { keys: 9, storage: Some(storage), ..Default::default() });
        assert_eq!(
            review_caches(&view).unwrap().problem,
            "n2 stores 9 records, for which a page cache of 16 MiB is recommended"
        );
    }
}
