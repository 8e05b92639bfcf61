//! Finds nodes that trust different CAs or have different access rules. Each node loads its own
//! files, so a revoked credential keeps working on a node whose files were not updated.

use kvd_cluster::node::Node;
use proto::v1::{Level, NodeState, NodeView, Trust, Verdict};
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of nodes that the health summary names for one kind of difference.
const NAMED_NODES_MAX: usize = 3;

/// The names of the nodes that differ from the majority. Without a majority, all nodes differ.
pub struct Differences {
    /// The nodes that trust other CAs.
    pub cas: BTreeSet<String>,
    /// The nodes that have other tokens, certificate names or permissions.
    pub access: BTreeSet<String>,
}

impl Differences {
    /// Compares the nodes that are up and have reported their digests.
    pub fn in_view(nodes: &[NodeView]) -> Self {
        let up = nodes.iter().filter(|node| node.state() == NodeState::Up);
        Self::find(up.filter_map(|node| Some((node.name.as_str(), node.stats.as_ref()?.trust?))))
    }

    pub(super) fn find<'a>(nodes: impl Iterator<Item = (&'a str, Trust)>) -> Self {
        let nodes = Vec::from_iter(nodes);
        let find_minority = |digest: fn(&Trust) -> u64| {
            let mut groups = BTreeMap::<u64, Vec<&str>>::new();
            for (name, trust) in &nodes {
                groups.entry(digest(trust)).or_default().push(name);
            }
            let minorities = groups.into_values().filter(|group| 2 * group.len() <= nodes.len());
            minorities.flatten().map(str::to_owned).collect()
        };
        Self { cas: find_minority(|it| it.ca_digest), access: find_minority(|it| it.access_digest) }
    }

    /// Adds the differences to a health summary, and downgrades a healthy cluster to degraded.
    pub(super) fn add_warning(&self, mut verdict: Verdict) -> Verdict {
        for (subject, nodes) in [("trusted CAs", &self.cas), ("access rules", &self.access)] {
            let names = match nodes.len() {
                0 => continue,
                1..=NAMED_NODES_MAX => Vec::from_iter(nodes.iter().cloned()).join(", "),
                count => format!("{count} nodes"),
            };
            verdict.headline += &format!("; {subject} differ on {names}");
            if verdict.level() == Level::Ok {
                verdict.set_level(Level::Degraded);
            }
            if verdict.next.is_empty() {
                verdict.next = "kvctl certs list".into();
            }
        }
        verdict
    }
}

/// Returns the digests of the files that this node has loaded.
pub(super) fn report_local(node: &Node) -> Trust {
    Trust {
        ca_digest: node.security.tls.as_ref().map_or(0, |tls| tls.current().ca_digest),
        access_digest: node.security.access.load().digest(),
    }
}
