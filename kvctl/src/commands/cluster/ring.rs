//! `ring show`: lists the replicas of each partition, with their liveness and replication lag.

use super::node_json::state_name;
use super::owners::{NodeShare, ZoneShare};
use super::status::format_cluster_header;
use crate::command::{Properties, READ_KEYSPACE, Run};
use crate::commands::cluster::{lag, owners};
use crate::config::Settings;
use crate::connection::{Connection, RetryPolicy};
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::table::{Cell, Table, Tone};
use crate::output::{CommandResult, Envelope, Schema};
use clap::{Args, ValueEnum};
use proto::format::hex;
use proto::lag::Lag;
use proto::natural;
use proto::v1::{
    self, ClusterView, GetLayoutRequest, GetPartitionsRequest, Keyspace, LayoutView, NodeState,
    PartitionView, PartitionsReply, ReplicaView,
};
use schemars::JsonSchema;
use serde::Serialize;

const SCHEMA: Schema = Schema::enveloped::<Ring>("kvctl.ring.show/v1");

/// Maximum width, in characters, of the bar that visualizes partition availability. Each character
/// represents the same number of partitions.
const STRIP_CELLS: usize = 128;
const STRIP_ROW: usize = 64;

#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct Ring {
    layout: String,
    parents: Vec<String>,
    partition_bits: u32,
    arc_bits: u32,
    keyspace: String,
    n: u32,
    /// Nodes that did not report which hints they store.
    unheard: Vec<String>,
    nodes: Vec<NodeShare>,
    zones: Vec<ZoneShare>,
    partitions: Vec<PartitionJson>,
}

#[derive(Debug, JsonSchema, Serialize)]
struct PartitionJson {
    partition: u32,
    range_start: String,
    range_end: String,
    /// Names of the partition's replica nodes, in preference list order.
    nodes: Vec<String>,
    live: u32,
    replicas: Vec<ReplicaJson>,
}

/// The JSON output for one replica of a partition, including its replication lag. A field is null
/// if its value is unknown.
#[derive(Debug, JsonSchema, Serialize)]
struct ReplicaJson {
    node: String,
    state: &'static str,
    /// Replication lag in milliseconds. Null if `lag_known` is false and no missing write has been
    /// identified.
    lag_ms: Option<u64>,
    lag_known: bool,
    keys: String,
    bytes: String,
    checked_ms: Option<u64>,
    differing: String,
}

/// A filter that selects partitions.
pub(crate) struct PartitionFilter {
    /// Selects only partitions that have a replica on this node.
    pub(crate) node: Option<String>,
    /// Selects only partitions with a replica that is or may be missing writes.
    pub(crate) lagging: bool,
}

/// Show each partition's replicas, availability and replication lag
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  kvctl ring show --lagging         # only partitions that may be \
             missing writes\n  kvctl ring show --node n2\n  kvctl ring show --by node         # \
             ownership per node (or --by zone)\n  kvctl ring show -o json | jq \
             '.data.partitions[65]'"
)]
pub(crate) struct ShowRingArgs {
    /// Show only partitions that have a replica on this node
    #[arg(long)]
    node: Option<String>,
    /// Show only partitions in which a replica is lagging or has unknown lag
    #[arg(long)]
    lagging: bool,
    /// Show one row per partition, node or zone
    #[arg(long, value_name = "UNIT", default_value = "partition")]
    by: RingRowUnit,
}

/// The values of `ring show --by`, which selects whether a row describes a partition, a node or a
/// zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum RingRowUnit {
    Partition,
    Node,
    Zone,
}

impl Run for ShowRingArgs {
    const PROPERTIES: Properties = READ_KEYSPACE;
    const SCHEMAS: &[Schema] = &[SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let (by, filter) = (self.by, PartitionFilter { node: self.node, lagging: self.lagging });
        let view = connection.fetch_view().await?;
        let layout = fetch_layout(connection).await?;
        let keyspace = &find_keyspace(&layout, &settings.keyspace)?.name;
        let reply = fetch_partitions(connection, keyspace, filter.node.as_deref()).await?;
        let behind = |replica: &ReplicaView| replica.since_ms > 0 || !replica.known;
        let listed = |p: &&PartitionView| !filter.lagging || p.replicas.iter().any(behind);
        let listed: Vec<PartitionView> = reply.partitions.iter().filter(listed).cloned().collect();
        let reply = PartitionsReply { partitions: listed, ..reply };
        let ring = build_ring_report(&view, &layout, &reply)?;
        let answer = CommandResult {
            heading: format_heading(settings, &view, &ring),
            table: match by {
                RingRowUnit::Partition => build_partition_table(settings, &reply),
                RingRowUnit::Node => owners::build_node_table(settings, &view, &ring.nodes),
                RingRowUnit::Zone => owners::build_zone_table(settings, &ring.zones),
            },
            names: match by {
                RingRowUnit::Partition => {
                    ring.partitions.iter().map(|p| p.partition.to_string()).collect()
                }
                RingRowUnit::Node => ring.nodes.iter().map(|owner| owner.node.clone()).collect(),
                RingRowUnit::Zone => ring.zones.iter().map(|zone| zone.zone.clone()).collect(),
            },
            envelope: &Envelope::from_view(SCHEMA.name, &view, ring),
        };
        answer.print(settings)?;
        Ok(Exit::Ok)
    }
}

/// Fetches the cluster layout, including the members and all partition assignments.
pub(crate) async fn fetch_layout(connection: &Connection) -> Result<LayoutView, Failure> {
    connection.call("reading the layout", RetryPolicy::Read, |_| GetLayoutRequest {}).await
}

/// Fetches all partitions of a keyspace, or only those with a replica on `node`.
pub(crate) async fn fetch_partitions(
    connection: &Connection,
    keyspace: &str,
    node: Option<&str>,
) -> Result<PartitionsReply, Failure> {
    let (keyspace, node) = (keyspace.to_owned(), node.unwrap_or_default().to_owned());
    let request = GetPartitionsRequest { keyspace, node };
    let mut reply = connection
        .call("fetching partition assignments", RetryPolicy::Read, |_| request.clone())
        .await?;
    natural::sort(&mut reply.unheard);
    Ok(reply)
}

/// Finds and validates the partition assignment table for keyspaces with `n` replicas in `regions`.
pub(crate) fn find_assignment_table<'a>(
    layout: &'a LayoutView,
    n: u32,
    regions: &[v1::RegionReplicas],
) -> Result<&'a v1::Table, Failure> {
    let bits = layout.partition_bits;
    let rows = 1_usize.checked_shl(bits).filter(|_| (1..=20).contains(&bits));
    let is_valid = |table: &&v1::Table| {
        n > 0
            && rows.is_some_and(|rows| table.slots.len() == rows * n as usize)
            && table.slots.iter().all(|slot| (*slot as usize) < layout.members.len())
    };
    let found = layout
        .tables
        .iter()
        .find(|table| table.n == n && table.regions == regions)
        .filter(is_valid);
    found.ok_or_else(|| Failure::internal("the node returned an inconsistent layout"))
}

fn build_ring_report(
    view: &ClusterView,
    layout: &LayoutView,
    reply: &PartitionsReply,
) -> Result<Ring, Failure> {
    let keyspace = find_keyspace(layout, &reply.keyspace)?;
    let owners = owners::compute_node_shares(
        view,
        layout,
        find_assignment_table(layout, keyspace.n, &keyspace.regions)?,
        keyspace,
    );
    let partition = |seen: &PartitionView| PartitionJson {
        partition: seen.partition,
        range_start: hex(&seen.range_start),
        range_end: hex(&seen.range_end),
        nodes: seen.replicas.iter().map(|replica| replica.node.clone()).collect(),
        live: seen.live,
        replicas: seen
            .replicas
            .iter()
            .map(|it| ReplicaJson::from_view(it, reply.observed_at_ms))
            .collect(),
    };
    Ok(Ring {
        layout: layout.layout.as_ref().map(|layout| hex(&layout.id)).unwrap_or_default(),
        parents: layout.parents.iter().map(|parent| hex(parent)).collect(),
        partition_bits: layout.partition_bits,
        arc_bits: reply.arc_bits,
        keyspace: keyspace.name.clone(),
        n: keyspace.n,
        unheard: reply.unheard.clone(),
        zones: owners::compute_zone_shares(&owners),
        nodes: owners,
        partitions: reply.partitions.iter().map(partition).collect(),
    })
}

impl ReplicaJson {
    fn from_view(view: &ReplicaView, now_ms: u64) -> Self {
        let age = |at: u64| (at > 0).then(|| now_ms.saturating_sub(at));
        Self {
            node: view.node.clone(),
            state: state_name(view.state()),
            lag_ms: lag::to_json_ms(Lag::from_replica(view), now_ms),
            lag_known: view.known,
            keys: view.keys.to_string(),
            bytes: view.bytes.to_string(),
            checked_ms: age(view.checked_at_ms),
            differing: view.differing.to_string(),
        }
    }
}

pub(crate) fn find_keyspace<'a>(
    layout: &'a LayoutView,
    name: &str,
) -> Result<&'a Keyspace, Failure> {
    let found = layout.keyspaces.iter().find(|keyspace| keyspace.name == name);
    found.ok_or_else(|| {
        let known: Vec<&str> = layout.keyspaces.iter().map(|k| k.name.as_str()).collect();
        let message = format!("keyspace {name} does not exist");
        Failure::new(Exit::NotFound, "KEYSPACE_UNKNOWN", message)
            .why(format!("existing keyspaces: {}", known.join(", ")))
    })
}

fn format_heading(settings: &Settings, view: &ClusterView, ring: &Ring) -> String {
    let mut text = format_cluster_header(view);
    text += &format!(
        "layout {}  {} partitions  keyspace {} N={}\n",
        ring.layout.get(..8).unwrap_or(&ring.layout),
        ring.partitions.len(),
        ring.keyspace,
        ring.n,
    );
    let bits = ring.partition_bits;
    if bits > ring.arc_bits {
        text += &format!(
            "lag is tracked in {} arcs of {} partitions each\n",
            1_u64 << ring.arc_bits.min(63),
            1_u64 << (bits - ring.arc_bits).min(63)
        );
    }
    if !ring.unheard.is_empty() {
        let names = ring.unheard.join(", ");
        text += &format!("no response from {names}; LAG does not include their hints\n");
    }
    if ring.partitions.len() < 1 << bits.min(20) {
        return text; // the strip is only drawn for the whole ring
    }
    let live: Vec<u8> =
        ring.partitions.iter().map(|p| u8::try_from(p.live).unwrap_or(u8::MAX)).collect();
    let cells = build_availability_strip(&live, ring.n, availability_symbols(settings.ascii));
    let per_cell = live.len().div_ceil(STRIP_CELLS);
    for (row, cells) in cells.chunks(STRIP_ROW).enumerate() {
        let first = row * STRIP_ROW * per_cell;
        text += &format!("  #{first:<6} {}\n", cells.iter().collect::<String>());
    }
    let [all, one, more, none] = availability_symbols(settings.ascii);
    text += &format!(
        "  {all} {n}/{n} live  {one} one missing  {more} more missing  {none} none live",
        n = ring.n
    );
    if per_cell > 1 {
        text += &format!("\n  a cell shows the worst of {per_cell} partitions");
    }
    text + "\n"
}

fn availability_symbols(ascii: bool) -> [char; 4] {
    if ascii { ['.', 'o', '!', 'X'] } else { ['·', 'o', '!', '✖'] }
}

/// Builds a one-line bar that visualizes partition availability. Each character covers a range of
/// partitions and shows the worst state in that range: all replicas up, one down, several down, or
/// all down.
fn build_availability_strip(live: &[u8], n: u32, glyphs: [char; 4]) -> Vec<char> {
    let per_cell = live.len().div_ceil(STRIP_CELLS).max(1);
    let worst = |cell: &[u8]| cell.iter().copied().min().unwrap_or_default();
    let sign = |live: u8| match (n.saturating_sub(u32::from(live)), live) {
        (0, _) => glyphs[0],
        (_, 0) => glyphs[3],
        (1, _) => glyphs[1],
        _ => glyphs[2],
    };
    live.chunks(per_cell).map(|cell| sign(worst(cell))).collect()
}

fn build_partition_table(settings: &Settings, reply: &PartitionsReply) -> Table {
    let mut table = Table::new(&["PART", "TOKENS", "REPLICAS", "LIVE", "LAG", "CHECKED"])
        .with_optional_columns(&["TOKENS", "CHECKED"]);
    for view in &reply.partitions {
        let expected = reply.n.max(view.live);
        let live = format!("{}/{expected}", view.live);
        let tone = match expected - view.live {
            0 => Tone::Plain,
            1 => Tone::Warning,
            _ => Tone::Alarm,
        };
        let down = view.live < expected;
        table.add_row(vec![
            format!("#{}", view.partition).into(),
            format_token_range(settings, view, reply.partition_bits),
            Cell::with_tone(
                format_replica_names(settings, view),
                if down { tone } else { Tone::Plain },
            ),
            Cell::with_tone(live, tone),
            format_worst_lag_cell(view, reply.observed_at_ms),
            lag::format_age_cell(oldest_verification_ms(view), reply.observed_at_ms),
        ]);
    }
    table
}

/// Formats a partition's token range, such as `2900…–29ff…`. Each token shows two more hex digits
/// than are needed to distinguish partitions.
fn format_token_range(settings: &Settings, view: &PartitionView, bits: u32) -> Cell {
    let digits = bits.div_ceil(4) as usize + 2;
    let head = |token: &[u8]| hex(token).chars().take(digits).collect::<String>();
    let (first, last) = (head(&view.range_start), head(&view.range_end));
    let short = if settings.ascii {
        format!("{first}..-{last}..")
    } else {
        format!("{first}…–{last}…")
    };
    Cell::abbreviated(&format!("{}-{}", hex(&view.range_start), hex(&view.range_end)), short)
}

/// Formats the names of a partition's replicas in preference list order. Each node that is not up
/// is followed by a status symbol.
fn format_replica_names(settings: &Settings, view: &PartitionView) -> String {
    let [down, suspect] = if settings.ascii { ["X", "!"] } else { ["✖", "▲"] };
    let names = view.replicas.iter().map(|replica| match replica.state() {
        NodeState::Up => replica.node.clone(),
        NodeState::Down => format!("{}{down}", replica.node),
        NodeState::Suspect => format!("{}{suspect}", replica.node),
        NodeState::Unknown | NodeState::Unspecified => format!("{}?", replica.node),
    });
    names.collect::<Vec<_>>().join(" ")
}

/// Formats the name and lag of the replica that is furthest behind, such as `n2 3m12s`. A replica
/// with unknown lag ranks as further behind than a replica with no lag.
fn format_worst_lag_cell(view: &PartitionView, now_ms: u64) -> Cell {
    let lags = view.replicas.iter().map(|replica| (Lag::from_replica(replica), &replica.node));
    let Some((worst, node)) = lags.max_by_key(|(lag, _)| (lag.rank(now_ms), *lag == Lag::Unknown))
    else {
        return "?".into();
    };
    let cell = lag::format_lag_cell(worst, now_ms);
    match worst {
        Lag::InSync => cell,
        Lag::NoneReported => cell.with_tsv_text(&format!("{node} ?")),
        Lag::Unknown | Lag::Since { .. } => cell.prefixed_with(node),
    }
}

fn oldest_verification_ms(view: &PartitionView) -> u64 {
    // An unknown time is 0, so any unknown replica makes the result unknown.
    view.replicas.iter().map(|replica| replica.checked_at_ms).min().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::GlobalArgs;
    use proto::token::Token;
    use proto::v1::{LayoutRef, Member};

    #[test]
    fn strip_cell_shows_the_worst_state_of_its_partitions() {
        let glyphs = availability_symbols(true);
        assert_eq!(build_availability_strip(&[3, 2, 1, 0], 3, glyphs), ['.', 'o', '!', 'X']);
        assert_eq!(build_availability_strip(&[1, 0], 1, glyphs), ['.', 'X']);
        let mut live = vec![3; 256];
        live[3] = 1;
        let cells = build_availability_strip(&live, 3, glyphs);
        assert_eq!((cells.len(), cells[0], cells[1]), (128, '.', '!'));
    }

    fn sample_layout() -> LayoutView {
        let member = |name: &str| Member { name: name.into(), ..Default::default() };
        LayoutView {
            layout: Some(LayoutRef::default()),
            partition_bits: 1,
            members: vec![member("n1"), member("n2"), member("n3")],
            keyspaces: vec![Keyspace { name: "default".into(), n: 2, ..Default::default() }],
            tables: vec![v1::Table { n: 2, slots: vec![0, 1, 2, 0], ..Default::default() }],
            ..Default::default()
        }
    }

    fn make_reply(partitions: Vec<PartitionView>) -> PartitionsReply {
        PartitionsReply {
            keyspace: "default".into(),
            n: 2,
            partition_bits: 1,
            arc_bits: 10,
            observed_at_ms: 200_000,
            partitions,
            ..Default::default()
        }
    }

    fn make_partition(partition: u32, replicas: [ReplicaView; 2]) -> PartitionView {
        let (first, last) = Token::range(partition, 1);
        let up = replicas.iter().filter(|replica| replica.state() == NodeState::Up);
        PartitionView {
            partition,
            range_start: first.to_bytes().to_vec().into(),
            range_end: last.to_bytes().to_vec().into(),
            live: up.count() as u32,
            replicas: replicas.into(),
        }
    }

    fn make_replica(node: &str, state: NodeState, since_ms: u64, known: bool) -> ReplicaView {
        let (node, state) = (node.into(), state.into());
        ReplicaView { node, state, since_ms, known, checked_at_ms: 140_000, ..Default::default() }
    }

    #[test]
    fn replicas_are_counted_and_listed_per_partition() {
        let up = |node| make_replica(node, NodeState::Up, 0, true);
        let reply = make_reply(vec![
            make_partition(0, [up("n1"), up("n2")]),
            make_partition(1, [up("n3"), up("n1")]),
        ]);
        let ring = build_ring_report(&ClusterView::default(), &sample_layout(), &reply).unwrap();
        let counted: Vec<_> = ring.nodes.iter().map(|o| (o.copies, o.first)).collect();
        assert_eq!(counted, [(2, 1), (1, 0), (1, 1)]);
        assert_eq!(ring.partitions[1].nodes, ["n3", "n1"]);
        assert_eq!(ring.partitions[1].range_start, format!("8{}", "0".repeat(31)));
    }

    #[test]
    fn most_lagging_replica_is_shown_and_unknown_lag_is_not_shown_as_zero() {
        let settings = Settings::resolve(&GlobalArgs::default(), &|_| None).unwrap();
        let (up, down) = (NodeState::Up, NodeState::Down);
        let mut rows = vec![
            make_partition(
                0,
                [make_replica("n1", up, 0, true), make_replica("n2", down, 8_000, true)],
            ),
            make_partition(
                0,
                [make_replica("n1", up, 0, false), make_replica("n2", down, 8_000, false)],
            ),
            make_partition(1, [make_replica("n1", up, 0, true), make_replica("n3", up, 0, false)]),
            make_partition(1, [make_replica("n1", up, 0, true), make_replica("n3", up, 0, true)]),
        ];
        rows[3].replicas[0].checked_at_ms = 0;
        let table = build_partition_table(&settings, &make_reply(rows)).render_tsv();
        let lines: Vec<&str> = table.lines().skip(1).collect();
        let (zeros, ones) = ("0".repeat(31), "f".repeat(31));
        let (low, high) = (format!("0{zeros}-7{ones}"), format!("8{zeros}-f{ones}"));
        assert_eq!(lines[0], format!("#0\t{low}\tn1 n2✖\t1/2\tn2 3m12s\t1m00s"));
        assert!(lines[1].contains("\tn2 3m12s or more\t"), "{}", lines[1]);
        assert_eq!(lines[2], format!("#1\t{high}\tn1 n3\t2/2\tn3 ?\t1m00s"));
        assert_eq!(lines[3], format!("#1\t{high}\tn1 n3\t2/2\t0\t?"));
    }

    #[test]
    fn inconsistent_layout_is_rejected() {
        let mut layout = sample_layout();
        layout.tables[0].slots[3] = 9;
        let failure = build_ring_report(&ClusterView::default(), &layout, &make_reply(Vec::new()))
            .unwrap_err();
        assert_eq!(failure.exit, Exit::Internal);
    }
}
