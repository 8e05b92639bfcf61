//! The representation of a cluster change plan that kvctl displays, prints as JSON and saves to
//! plan files.
//!
//! Servers do not store plans. To apply a plan, kvctl sends the plan's changes together with a
//! digest of their expected effects.

use crate::change::Change;
use crate::encoding::from_hex;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::Schema;
use crate::value::write_file;
use proto::format::hex;
use proto::natural;
use proto::v1::{self, ClusterView};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::io::ErrorKind;
use std::path::Path;

/// The schema name of plan files and of printed plans.
pub(crate) const SCHEMA: Schema = Schema::enveloped::<Plan>("kvctl.plan/v1");

/// A plan for changing the cluster. Plan files use the same JSON format as the `-o json` output.
#[derive(Clone, Debug, Default, PartialEq, JsonSchema, Serialize, Deserialize)]
pub(crate) struct Plan {
    /// The operation ID. Always null, because an operation is created only when the plan is
    /// applied.
    pub op: Option<String>,
    /// Whether the command changed the cluster. Always false, because the plan was not applied.
    #[serde(default)]
    pub changed: bool,
    pub digest: String,
    pub base: BaseLayout,
    pub changes: Vec<Change>,
    /// Descriptions of the changes. Empty if the plan changes nothing.
    pub lines: Vec<String>,
    pub partition_bits_before: u32,
    pub partition_bits_after: u32,
    pub nodes: Vec<Node>,
    /// The keyspaces that change their quorum settings or lose live replicas. Omitted if there are
    /// none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub keyspaces: Vec<KeyspaceEffect>,
    #[serde(with = "text")]
    #[schemars(with = "String")]
    pub copies_moved: u64,
    #[serde(with = "text")]
    #[schemars(with = "String")]
    pub copies_total: u64,
    /// Like `copies_moved`, but counted once for each keyspace, as operations do.
    #[serde(default)]
    pub keyspace_copies_moved: u64,
    #[serde(default)]
    pub keyspace_copies_total: u64,
    #[serde(with = "text")]
    #[schemars(with = "String")]
    pub bytes_moved: u64,
    pub duration_s: u64,
    #[serde(with = "text")]
    #[schemars(with = "String")]
    pub bytes_per_second: u64,
    pub min_live_copies: u32,
    pub min_live_copies_now: u32,
    pub disk_peak_ratio: f64,
    /// Whether the replicas of every partition span the required number of zones afterwards.
    pub zones_distinct: bool,
    pub spread: u32,
    pub fullest_ratio: f64,
    pub fullest_ratio_next: f64,
    pub warnings: Vec<String>,
    pub losses: Vec<Loss>,
    /// Names of the failed safety checks. Each must be overridden with --force before the plan can
    /// be applied.
    pub forces: Vec<String>,
    #[serde(with = "text")]
    #[schemars(with = "String")]
    pub transitions: u64,
    /// Data that is copied between regions. Omitted if there is none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub region_transfers: Vec<RegionTransfer>,
}

/// The data that a plan copies from one region to another.
#[derive(Clone, Debug, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub(crate) struct RegionTransfer {
    /// Name of the source region.
    pub from: String,
    /// Name of the destination region.
    pub to: String,
    /// Estimated number of bytes.
    #[serde(with = "text")]
    #[schemars(with = "String")]
    pub bytes: u64,
}

/// The cluster layout against which a plan was computed.
#[derive(Clone, Debug, Default, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub(crate) struct BaseLayout {
    pub id: String,
    pub ring: String,
}

/// A plan's effect on one node.
#[derive(Clone, Debug, Default, PartialEq, JsonSchema, Serialize, Deserialize)]
pub(crate) struct Node {
    pub name: String,
    pub address: String,
    /// Region of the node. Omitted if the cluster has never named a region.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub region: String,
    pub zone: String,
    pub zone_after: String,
    pub weight: u32,
    pub weight_after: u32,
    pub share_ratio: f64,
    pub share_ratio_after: f64,
    pub fair_ratio_after: f64,
    pub copies: u32,
    pub copies_after: u32,
    pub copies_in: u32,
    #[serde(with = "text")]
    #[schemars(with = "String")]
    pub bytes_after: u64,
    /// The fraction of the node's disk in use, or null if unknown.
    pub disk_ratio: Option<f64>,
    pub disk_ratio_after: Option<f64>,
}

/// A plan's effect on one existing keyspace.
#[derive(Clone, Debug, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub(crate) struct KeyspaceEffect {
    pub name: String,
    /// The lowest number of live replicas of any partition before the plan is applied.
    pub min_live_copies_now: u32,
    /// The lowest number of live replicas of any partition at any step of the plan.
    pub min_live_copies: u32,
    /// Number of partitions that have fewer live replicas at some step than they have now.
    pub partitions_losing_copies: u32,
    /// The current guarantees, or null if the quorum settings do not change.
    pub quorum: Option<PlannedQuorum>,
    /// The resulting guarantees, or null if the quorum settings do not change.
    pub quorum_after: Option<PlannedQuorum>,
}

/// The guarantees of a keyspace's quorum settings, assuming that all nodes are up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub(crate) struct PlannedQuorum {
    pub n: u32,
    pub r: u32,
    pub w: u32,
    /// Number of nodes that can fail, in the worst case, while reads still succeed.
    pub gets_survive: u32,
    /// Number of nodes that can fail, in the worst case, while writes still succeed.
    pub puts_survive: u32,
    /// Whether a read always sees the last acknowledged write.
    pub overlaps: bool,
    /// Whether the guarantees apply to each region separately.
    pub per_region: bool,
}

/// The data loss that results from removing a dead node.
#[derive(Clone, Debug, Default, PartialEq, Eq, JsonSchema, Serialize, Deserialize)]
pub(crate) struct Loss {
    pub node: String,
    pub keyspace: String,
    /// Number of partitions with no live replica left.
    pub partitions: u32,
    /// Number of partitions with fewer live replicas left than the write quorum.
    pub thin: u32,
}

/// The subset of a plan file's top-level fields that is needed to load the plan.
#[derive(Debug, Deserialize)]
struct PlanFile {
    schema: String,
    cluster: Option<ClusterIdentity>,
    data: Plan,
}

#[derive(Debug, Deserialize)]
struct ClusterIdentity {
    name: String,
    id: String,
}

/// A plan loaded from a file, together with the identity of the cluster for which it was created.
#[derive(Debug)]
pub(crate) struct SavedPlan {
    pub plan: Plan,
    pub cluster: String,
    pub cluster_id: String,
}

impl Plan {
    /// Converts a plan from its protobuf representation.
    pub(crate) fn from_wire(plan: &v1::Plan) -> Result<Self, Failure> {
        let changes: Option<Vec<Change>> = plan.changes.iter().map(Change::from_wire).collect();
        let Some(changes) = changes else {
            return Err(Failure::internal(
                "the plan contains a change that this kvctl version does not support",
            )
            .advice("upgrade this kvctl binary to the cluster's version\nkvctl version"));
        };
        let mut nodes: Vec<Node> = plan.nodes.iter().map(Node::from_wire).collect();
        natural::sort_by_name(&mut nodes, |node| &node.name);
        Ok(Self {
            op: None,
            changed: false,
            digest: hex(&plan.digest),
            base: plan.base.as_ref().map(BaseLayout::from_wire).unwrap_or_default(),
            changes,
            lines: plan.lines.clone(),
            partition_bits_before: plan.partition_bits_before,
            partition_bits_after: plan.partition_bits_after,
            nodes,
            keyspaces: plan.keyspaces.iter().map(KeyspaceEffect::from_wire).collect(),
            copies_moved: plan.copies_moved,
            copies_total: plan.copies_total,
            keyspace_copies_moved: plan.keyspace_copies_moved,
            keyspace_copies_total: plan.keyspace_copies_total,
            bytes_moved: plan.bytes_moved,
            duration_s: plan.seconds,
            bytes_per_second: plan.bytes_per_second,
            min_live_copies: plan.min_live_copies,
            min_live_copies_now: plan.min_live_copies_now,
            disk_peak_ratio: plan.disk_peak_ratio,
            zones_distinct: plan.zones_distinct,
            spread: plan.spread,
            fullest_ratio: plan.fullest_ratio,
            fullest_ratio_next: plan.fullest_ratio_next,
            warnings: plan.warnings.clone(),
            losses: plan.losses.iter().map(Loss::from_wire).collect(),
            forces: plan.forces.clone(),
            transitions: plan.transitions,
            region_transfers: Vec::from_iter(
                plan.region_transfers.iter().cloned().map(
                    |v1::RegionTransfer { from, to, bytes }| RegionTransfer { from, to, bytes },
                ),
            ),
        })
    }

    /// Converts the plan's effects to protobuf, for formatting with [`proto::plan`]. The result
    /// omits the changes, so it cannot be applied.
    pub(crate) fn to_proto_summary(&self) -> v1::Plan {
        v1::Plan {
            partition_bits_before: self.partition_bits_before,
            partition_bits_after: self.partition_bits_after,
            copies_moved: self.copies_moved,
            copies_total: self.copies_total,
            keyspace_copies_moved: self.keyspace_copies_moved,
            keyspace_copies_total: self.keyspace_copies_total,
            bytes_moved: self.bytes_moved,
            bytes_per_second: self.bytes_per_second,
            min_live_copies: self.min_live_copies,
            min_live_copies_now: self.min_live_copies_now,
            disk_peak_ratio: self.disk_peak_ratio,
            zones_distinct: self.zones_distinct,
            spread: self.spread,
            fullest_ratio: self.fullest_ratio,
            fullest_ratio_next: self.fullest_ratio_next,
            transitions: self.transitions,
            region_transfers: Vec::from_iter(
                self.region_transfers.iter().cloned().map(|RegionTransfer { from, to, bytes }| {
                    v1::RegionTransfer { from, to, bytes }
                }),
            ),
            forces: self.forces.clone(),
            seconds: self.duration_s,
            nodes: self.nodes.iter().map(Node::to_wire).collect(),
            keyspaces: self.keyspaces.iter().map(KeyspaceEffect::to_wire).collect(),
            losses: self.losses.iter().map(Loss::to_wire).collect(),
            ..Default::default()
        }
    }

    /// Returns a plan with no changes.
    pub(crate) fn empty(view: &ClusterView) -> Self {
        Self {
            base: view.layout.as_ref().map(BaseLayout::from_wire).unwrap_or_default(),
            partition_bits_before: view.partition_bits,
            partition_bits_after: view.partition_bits,
            zones_distinct: true,
            ..Self::default()
        }
    }

    /// Converts the plan's changes to protobuf.
    pub(crate) fn changes_to_wire(&self) -> Result<Vec<v1::Change>, Failure> {
        self.changes.iter().map(Change::to_wire).collect()
    }

    /// Returns the plan's digest as bytes.
    pub(crate) fn digest_bytes(&self) -> Result<Vec<u8>, Failure> {
        from_hex(&self.digest)
    }

    /// Returns the plan's display name, which is the first eight hex digits of its digest.
    pub(crate) fn short_name(&self) -> &str {
        self.digest.get(..8).unwrap_or(&self.digest)
    }
}

impl SavedPlan {
    /// Reads a plan file.
    pub(crate) fn read(path: &Path) -> Result<Self, Failure> {
        let shown = path.display();
        let text = crate::text::read(path).map_err(|error| match error.kind() {
            ErrorKind::NotFound => {
                let message = format!("plan file {shown} does not exist");
                Failure::new(Exit::NotFound, "PLAN_UNKNOWN", message)
            }
            _ => Failure::usage(format!("failed to read plan {shown}: {error}")),
        })?;
        let no_plan =
            |reason: String| Failure::usage(format!("invalid plan file {shown}")).why(reason);
        let file: PlanFile =
            serde_json::from_str(&text).map_err(|error| no_plan(error.to_string()))?;
        if file.schema != SCHEMA.name {
            return Err(no_plan(format!("expected schema {}, found {}", SCHEMA.name, file.schema)));
        }
        let (cluster, cluster_id) =
            file.cluster.map(|cluster| (cluster.name, cluster.id)).unwrap_or_default();
        Ok(Self { plan: file.data, cluster, cluster_id })
    }

    /// Fails if the plan was created for a different cluster.
    pub(crate) fn check_cluster(&self, view: &ClusterView) -> Result<(), Failure> {
        let id = hex(&view.id);
        if id == self.cluster_id {
            return Ok(());
        }
        let message = format!(
            "the plan is for cluster {}, but the connected cluster is {}",
            self.cluster, view.name
        );
        Err(Failure::new(Exit::Refused, "CLUSTER_MISMATCH", message)
            .why(format!(
                "cluster ID mismatch: the plan has ID {}, but the connected cluster has ID {id}",
                self.cluster_id
            ))
            .state("nothing was changed")
            .advice("connect to the plan's cluster with --endpoint or --profile"))
    }
}

/// Writes a plan document to a file atomically.
pub(crate) fn write(path: &Path, document: &dyn erased_serde::Serialize) -> Result<(), Failure> {
    write_file(path, crate::output::to_pretty_json(document)?.as_bytes())
}

impl BaseLayout {
    fn from_wire(layout: &v1::LayoutRef) -> Self {
        Self { id: hex(&layout.id), ring: layout.depth.to_string() }
    }
}

impl Node {
    fn to_wire(&self) -> v1::PlanNode {
        v1::PlanNode {
            node: self.name.clone(),
            address: self.address.clone(),
            region: self.region.clone(),
            zone: self.zone.clone(),
            zone_after: self.zone_after.clone(),
            weight: self.weight,
            weight_after: self.weight_after,
            share_ratio: self.share_ratio,
            share_ratio_after: self.share_ratio_after,
            fair_ratio_after: self.fair_ratio_after,
            copies: self.copies,
            copies_after: self.copies_after,
            copies_in: self.copies_in,
            bytes_after: self.bytes_after,
            disk_ratio: self.disk_ratio.unwrap_or(0.0),
            disk_ratio_after: self.disk_ratio_after.unwrap_or(0.0),
        }
    }

    fn from_wire(node: &v1::PlanNode) -> Self {
        let known = |ratio: f64| (ratio > 0.0).then_some(ratio);
        Self {
            name: node.node.clone(),
            address: node.address.clone(),
            region: node.region.clone(),
            zone: node.zone.clone(),
            zone_after: node.zone_after.clone(),
            weight: node.weight,
            weight_after: node.weight_after,
            share_ratio: node.share_ratio,
            share_ratio_after: node.share_ratio_after,
            fair_ratio_after: node.fair_ratio_after,
            copies: node.copies,
            copies_after: node.copies_after,
            copies_in: node.copies_in,
            bytes_after: node.bytes_after,
            disk_ratio: known(node.disk_ratio),
            disk_ratio_after: known(node.disk_ratio_after),
        }
    }
}

impl KeyspaceEffect {
    fn to_wire(&self) -> v1::PlanKeyspace {
        v1::PlanKeyspace {
            name: self.name.clone(),
            min_live_copies_now: self.min_live_copies_now,
            min_live_copies: self.min_live_copies,
            partitions_losing_copies: self.partitions_losing_copies,
            quorum: self.quorum.map(PlannedQuorum::to_wire),
            quorum_after: self.quorum_after.map(PlannedQuorum::to_wire),
        }
    }

    fn from_wire(keyspace: &v1::PlanKeyspace) -> Self {
        Self {
            name: keyspace.name.clone(),
            min_live_copies_now: keyspace.min_live_copies_now,
            min_live_copies: keyspace.min_live_copies,
            partitions_losing_copies: keyspace.partitions_losing_copies,
            quorum: keyspace.quorum.map(PlannedQuorum::from_wire),
            quorum_after: keyspace.quorum_after.map(PlannedQuorum::from_wire),
        }
    }
}

impl PlannedQuorum {
    fn to_wire(self) -> v1::QuorumMeaning {
        let Self { n, r, w, gets_survive, puts_survive, overlaps, per_region } = self;
        v1::QuorumMeaning {
            n,
            r,
            w,
            gets_survive,
            puts_survive,
            overlaps,
            per_region,
            ..Default::default()
        }
    }

    fn from_wire(quorum: v1::QuorumMeaning) -> Self {
        let v1::QuorumMeaning { n, r, w, gets_survive, puts_survive, overlaps, per_region, .. } =
            quorum;
        Self { n, r, w, gets_survive, puts_survive, overlaps, per_region }
    }
}

impl Loss {
    fn to_wire(&self) -> v1::PlanLoss {
        v1::PlanLoss {
            node: self.node.clone(),
            keyspace: self.keyspace.clone(),
            partitions: self.partitions,
            thin: self.thin,
        }
    }

    fn from_wire(loss: &v1::PlanLoss) -> Self {
        Self {
            node: loss.node.clone(),
            keyspace: loss.keyspace.clone(),
            partitions: loss.partitions,
            thin: loss.thin,
        }
    }
}

/// Serde helpers that encode 64-bit totals as JSON strings, because some JSON parsers cannot
/// represent integers above 2^53.
mod text {
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};

    #[expect(clippy::trivially_copy_pass_by_ref, reason = "the signature serde calls")]
    pub(super) fn serialize<S: Serializer>(value: &u64, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(value)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
        String::deserialize(from)?.parse().map_err(D::Error::custom)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::output::Envelope;
    use proto::v1::change::Change as ChangeKind;
    use proto::v1::{LayoutRef, PlanLoss, PlanNode};

    /// Returns a plan that adds one node and removes a dead one.
    pub(crate) fn sample_plan() -> Plan {
        let node = |name: &str, copies: (u32, u32), shares: (f64, f64)| PlanNode {
            node: name.into(),
            zone: "a".into(),
            zone_after: "a".into(),
            weight: u32::from(copies.0 > 0),
            weight_after: u32::from(copies.1 > 0),
            share_ratio: shares.0,
            share_ratio_after: shares.1,
            copies: copies.0,
            copies_after: copies.1,
            bytes_after: u64::from(copies.1) << 30,
            disk_ratio_after: f64::from(copies.1) / 100.0,
            ..Default::default()
        };
        let plan = v1::Plan {
            digest: vec![0x9f; 16].into(),
            base: Some(LayoutRef { depth: 118, id: vec![1; 16].into() }),
            changes: vec![v1::Change { change: Some(ChangeKind::DropKeyspace("logs".into())) }],
            lines: vec!["+ n13 zone a".into(), "- n7 (dead)".into()],
            partition_bits_before: 7,
            partition_bits_after: 7,
            nodes: vec![
                node("n1", (32, 32), (0.0833, 0.0833)),
                node("n10", (36, 26), (0.094, 0.068)),
                node("n13", (0, 25), (0.0, 0.065)),
                node("n7", (32, 0), (0.0833, 0.0)),
            ],
            copies_moved: 77,
            copies_total: 384,
            bytes_moved: 98_354_753_536,
            seconds: 1563,
            bytes_per_second: 60 << 20,
            min_live_copies: 2,
            min_live_copies_now: 2,
            disk_peak_ratio: 0.63,
            zones_distinct: true,
            spread: 3,
            warnings: vec!["n10 stays 12% above its share".into()],
            losses: vec![PlanLoss {
                keyspace: "logs".into(),
                partitions: 2,
                thin: 5,
                node: "n7".into(),
            }],
            forces: vec!["data-loss".into()],
            ..Default::default()
        };
        Plan::from_wire(&plan).unwrap()
    }

    #[test]
    fn plan_round_trips_through_its_file() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("p.json");
        let view =
            ClusterView { name: "prod".into(), id: vec![7; 16].into(), ..Default::default() };
        write(&path, &Envelope::from_view(SCHEMA.name, &view, sample_plan())).unwrap();
        let saved = SavedPlan::read(&path).unwrap();
        assert_eq!(saved.plan, sample_plan());
        assert_eq!(saved.plan.digest_bytes().unwrap(), [0x9f; 16]);
        assert_eq!(saved.plan.short_name(), "9f9f9f9f");
        saved.check_cluster(&view).unwrap();
        let other = ClusterView { id: vec![8; 16].into(), ..view };
        assert_eq!(saved.check_cluster(&other).unwrap_err().exit, Exit::Refused);
    }

    #[test]
    fn invalid_plan_file_is_distinguished_from_missing_file() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("p.json");
        assert_eq!(SavedPlan::read(&path).unwrap_err().exit, Exit::NotFound);
        for text in ["", "{}", r#"{"schema":"kvctl.get/v1","data":{}}"#] {
            std::fs::write(&path, text).unwrap();
            assert_eq!(SavedPlan::read(&path).unwrap_err().exit, Exit::Usage, "{text}");
        }
    }
}
