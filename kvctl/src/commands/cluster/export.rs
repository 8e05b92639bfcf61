//! `ring export`: exports the layout as JSON or SVG.

use super::{ring, ring_svg};
use crate::args::format::Format;
use crate::command::{Properties, READ_KEYSPACE, Run};
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::keyspace::KeyspaceJson;
use crate::output::{self, Envelope, Schema, print_json};
use clap::Args;
use proto::format::hex;
use proto::natural;
use proto::v1::{LayoutView, Member};
use schemars::JsonSchema;
use serde::Serialize;

const SCHEMA: Schema = Schema::enveloped::<Layout>("kvctl.ring.export/v1");

/// A cluster layout: the members and their partition assignments.
#[derive(Debug, JsonSchema, Serialize)]
struct Layout {
    layout: String,
    parents: Vec<String>,
    /// Base-2 logarithm of the partition count. The first `partition_bits` bits of a key's MD5 hash
    /// determine its partition.
    partition_bits: u32,
    /// Number of distinct zones across which each partition's replicas must be placed.
    spread: u32,
    settings: SettingsJson,
    nodes: Vec<MemberJson>,
    keyspaces: Vec<KeyspaceJson>,
    /// The partition assignment tables, one for each replication factor in use.
    tables: Vec<AssignmentTableJson>,
}

/// The cluster-wide settings.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct SettingsJson {
    /// Number of fallbacks per region that may store hints for a partition, or 0 for any node.
    pub fallbacks_max: u32,
    /// Largest number of nodes for which every node stays connected to every other node, or 0 if
    /// the connected node's release always uses a full mesh.
    pub full_mesh_max: u32,
    /// Downtime after which a node is marked out, or 0 if automatic re-replication is off.
    pub out_after_ms: u64,
}

impl SettingsJson {
    pub(crate) fn from_layout(layout: &LayoutView) -> Self {
        let settings = layout.settings.unwrap_or_default();
        Self {
            fallbacks_max: settings.fallbacks_max(),
            full_mesh_max: settings.full_mesh_max(),
            out_after_ms: settings.out_after_ms(),
        }
    }
}

#[derive(Debug, JsonSchema, Serialize)]
struct MemberJson {
    node: String,
    uid: String,
    address: String,
    zone: String,
    /// Region of the node. Omitted if the cluster has never named a region.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    region: String,
    weight: u32,
}

/// The partition assignments shared by all keyspaces that have the same replication factor N.
#[derive(Debug, JsonSchema, Serialize)]
struct AssignmentTableJson {
    n: u32,
    /// Regions of the keyspaces that use the table. Omitted if the cluster has never named a
    /// region.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    regions: Vec<crate::region::RegionReplicas>,
    /// The preference list of each partition, with the partitions in ring order.
    partitions: Vec<Vec<String>>,
}

/// Export the layout (members, keyspaces and partition assignments) as JSON or SVG
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kvctl ring export > ring.json\n  kvctl ring export | jq -c \
             '.data.tables[0].partitions[65]'    # replicas of partition 65\n  kvctl ring export \
             -o svg -k default > ring.svg")]
pub(crate) struct ExportRingArgs;

impl Run for ExportRingArgs {
    const PROPERTIES: Properties =
        READ_KEYSPACE.printing(&[Format::Json, Format::Jsonl, Format::Svg]);
    const SCHEMAS: &[Schema] = &[SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let view = connection.fetch_view().await?;
        let layout = ring::fetch_layout(connection).await?;
        if settings.format == Format::Svg {
            let keyspace = ring::find_keyspace(&layout, &settings.keyspace)?;
            let drawn = ring_svg::render(
                &layout,
                keyspace,
                ring::find_assignment_table(&layout, keyspace.n, &keyspace.regions)?,
            )?;
            return output::write(drawn.as_bytes()).map(|()| Exit::Ok);
        }
        let mut envelope = Envelope::from_view(SCHEMA.name, &view, build_layout_json(&layout)?);
        // The ring may have changed between the two requests.
        envelope.ring = layout.layout.as_ref().map(|layout| layout.depth.to_string());
        print_json(settings, &envelope)?;
        Ok(Exit::Ok)
    }
}

fn build_layout_json(layout: &LayoutView) -> Result<Layout, Failure> {
    let node = |member: &Member| MemberJson {
        node: member.name.clone(),
        uid: hex(&member.uid),
        address: member.address.clone(),
        zone: member.zone.clone(),
        region: member.region.clone(),
        weight: member.weight,
    };
    let mut nodes: Vec<MemberJson> = layout.members.iter().map(node).collect();
    natural::sort_by_name(&mut nodes, |node| &node.node);
    let name = |slot: &u32| layout.members[*slot as usize].name.clone();
    let table = |&proto::v1::Table { n, ref regions, .. }| {
        let slots = &ring::find_assignment_table(layout, n, regions)?.slots;
        let partitions = slots.chunks(n as usize).map(|row| row.iter().map(name).collect());
        Ok(AssignmentTableJson {
            n,
            regions: crate::region::regions_from_wire(regions),
            partitions: partitions.collect(),
        })
    };
    Ok(Layout {
        layout: layout.layout.as_ref().map(|layout| hex(&layout.id)).unwrap_or_default(),
        parents: layout.parents.iter().map(|parent| hex(parent)).collect(),
        partition_bits: layout.partition_bits,
        spread: layout.spread,
        settings: SettingsJson::from_layout(layout),
        nodes,
        keyspaces: layout.keyspaces.iter().map(KeyspaceJson::from_settings).collect(),
        tables: layout.tables.iter().map(table).collect::<Result<_, Failure>>()?,
    })
}
