//! `keyspaces list|show|create|set|truncate|delete`: manages keyspaces.

use super::existing;
use super::propose::{self, CHANGE_SCHEMAS};
use super::quorum::build_replication_change;
use super::unchanged::Unchanged;
use crate::args::format::Format;
use crate::args::tunables::Tunables;
use crate::args::{
    ApplyOptions, CompressionArg, KeyspaceOptions, ProposeOptions, ReplicationOptions, parse_ttl,
};
use crate::command::{CHANGE, Properties, READ, Run};
use crate::commands::cluster::ring::fetch_layout;
use crate::config::Settings;
use crate::confirm::confirm_if_protected;
use crate::connection::views::count_nodes;
use crate::connection::{Connection, RetryPolicy};
use crate::error::Failure;
use crate::exit::Exit;
use crate::keyspace::{
    DEFAULT_N, KeyspaceJson, compression_from_arg, compression_name, conflicts_name,
    keyspace_from_options, max_value_bytes, mode_name,
};
use crate::output::table::{Cell, Table, Tone};
use crate::output::{CommandResult, Envelope, Names, Schema, print_note};
use clap::{ArgGroup, Args};
use proto::duration;
use proto::format::{last_backup, limits, rate, size};
use proto::v1::change::Change as ChangeKind;
use proto::v1::{
    ConfigureKeyspace, CreateKeyspaceRequest, GetKeyspaceUsageRequest, Keyspace, KeyspaceUsage,
    KeyspaceView, Mode, NOrigin,
};
use std::collections::BTreeMap;
use std::time::Duration;

const LIST_SCHEMA: Schema = Schema::enveloped::<Vec<KeyspaceJson>>("kvctl.keyspaces.list/v1");
const SHOW_SCHEMA: Schema = Schema::enveloped::<KeyspaceJson>("kvctl.keyspaces.show/v1");
const CREATE_SCHEMA: Schema = Schema::enveloped::<KeyspaceJson>("kvctl.keyspaces.create/v1");

/// List the keyspaces
#[derive(Debug, Args)]
#[command(
    after_help = "With -o wide, the list includes live keys, bytes and request rates. Estimates start with ~.\n\nExamples:\n  kvctl keyspaces list\n  kvctl keyspaces list -o wide\n  kvctl keyspaces list -o name"
)]
pub(crate) struct ListKeyspacesArgs;

impl Run for ListKeyspacesArgs {
    const PROPERTIES: Properties = READ;
    const SCHEMAS: &[Schema] = &[LIST_SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let view = connection.fetch_overview().await?;
        let usage = fetch_usage(settings, connection).await;
        let to_json = |view| KeyspaceJson::from_view(view, usage.get(keyspace_name(view)));
        let data: Vec<KeyspaceJson> = view.keyspaces.iter().map(to_json).collect();
        let answer = CommandResult {
            names: data.iter().map(|keyspace| keyspace.name.clone()).collect(),
            envelope: &Envelope::from_view(LIST_SCHEMA.name, &view, data),
            heading: String::new(),
            table: build_keyspace_table(&view.keyspaces, &usage, view.observed_at_ms),
        };
        answer.print(settings)?;
        Ok(Exit::Ok)
    }
}

/// Show a keyspace's settings
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kvctl keyspaces show default")]
pub(crate) struct ShowKeyspaceArgs {
    /// Name of the keyspace
    #[arg(value_name = "NAME")]
    name: String,
}

impl Run for ShowKeyspaceArgs {
    const PROPERTIES: Properties = READ;
    const SCHEMAS: &[Schema] = &[SHOW_SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let name = self.name.as_str();
        let view = connection.fetch_overview().await?;
        let named = |found: &&KeyspaceView| keyspace_name(found) == name;
        let Some(found) = view.keyspaces.iter().find(named) else {
            let known: Vec<&str> = view.keyspaces.iter().map(keyspace_name).collect();
            let message = format!("keyspace {name} does not exist");
            return Err(Failure::new(Exit::NotFound, "KEYSPACE_UNKNOWN", message).why(format!(
                "cluster {} has these keyspaces: {}",
                view.name,
                known.join(", ")
            )));
        };
        let usage = fetch_usage(settings, connection).await;
        let answer = CommandResult {
            envelope: &Envelope::from_view(
                SHOW_SCHEMA.name,
                &view,
                KeyspaceJson::from_view(found, usage.get(name)),
            ),
            heading: String::new(),
            table: build_keyspace_table(std::slice::from_ref(found), &usage, view.observed_at_ms),
            names: Names::one(name.to_owned()),
        };
        answer.print(settings)?;
        Ok(Exit::Ok)
    }
}

/// Create a keyspace
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  kvctl keyspaces create billing --n 3 --r 2 --w 3 --mode strict\n  kvctl keyspaces create logs --compression zstd\n  kvctl keyspaces create sessions --conflicts newest\n  kvctl keyspaces create events --group-by /\n  kvctl keyspaces create locks --mode linearizable"
)]
pub(crate) struct CreateKeyspaceArgs {
    /// Name of the keyspace
    #[arg(value_name = "NAME")]
    name: String,
    #[command(flatten)]
    policy: KeyspaceOptions,
    /// Maximum value size in bytes [default: 8 MiB]
    #[arg(long, value_name = "BYTES")]
    value_bytes_max: Option<u32>,
    #[command(flatten)]
    tunables: Tunables,
    /// Succeed if the keyspace already exists with the same settings
    #[arg(long)]
    if_not_exists: bool,
}

impl Run for CreateKeyspaceArgs {
    const PROPERTIES: Properties = CHANGE;
    const SCHEMAS: &[Schema] = &[CREATE_SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let keyspace = self.tunables.apply_to(Keyspace {
            value_bytes_max: self.value_bytes_max.unwrap_or(0),
            ..keyspace_from_options(&self.name, &self.policy, DEFAULT_N)
        });
        let keyspace = fit_default_n(connection, &self.policy, keyspace).await?;
        if self.if_not_exists {
            create_unless_present(settings, connection, keyspace).await
        } else {
            create(settings, connection, keyspace).await
        }
    }
}

/// Lowers N to the size of a small cluster, unless the user has chosen N or a quorum. The cluster
/// raises such an N again when it grows.
pub(crate) async fn fit_default_n(
    connection: &Connection,
    options: &KeyspaceOptions,
    keyspace: Keyspace,
) -> Result<Keyspace, Failure> {
    if options.n.or(options.r).or(options.w).is_some() || !options.placement.regions.is_empty() {
        return Ok(keyspace);
    }
    Ok(match count_nodes(&connection.fetch_overview().await?) as u32 {
        n @ 1..DEFAULT_N => {
            let (r, w, n_origin) = (n / 2 + 1, n / 2 + 1, NOrigin::Automatic.into());
            Keyspace { n, r, w, n_origin, ..keyspace }
        }
        _ => keyspace,
    })
}

pub(crate) async fn create(
    settings: &Settings,
    connection: &Connection,
    keyspace: Keyspace,
) -> Result<Exit, Failure> {
    let action = format!("creating keyspace {}", keyspace.name);
    confirm_if_protected(settings, &action).await?;
    print_created(settings, &create_keyspace(connection, &keyspace).await?)
}

/// Creates a keyspace, or checks the settings of an existing one with the same name.
pub(crate) async fn create_unless_present(
    settings: &Settings,
    connection: &Connection,
    keyspace: Keyspace,
) -> Result<Exit, Failure> {
    let find = || async {
        let keyspaces = fetch_layout(connection).await?.keyspaces;
        Ok::<_, Failure>(keyspaces.into_iter().find(|other| other.name == keyspace.name))
    };
    let found = &match find().await? {
        Some(found) => found,
        None => match create(settings, connection, keyspace.clone()).await {
            // Another client has created it in the meantime.
            Err(failure) if failure.code() == "KEYSPACE_EXISTS" => find().await?.ok_or(failure)?,
            outcome => return outcome,
        },
    };
    existing::check_keyspace(&keyspace, found)?;
    print_note(settings, &format!("keyspace {} already exists", found.name));
    print_created(settings, found)
}

fn print_created(settings: &Settings, created: &Keyspace) -> Result<Exit, Failure> {
    let answer = CommandResult {
        envelope: &Envelope::without_cluster(
            CREATE_SCHEMA.name,
            KeyspaceJson::from_settings(created),
        ),
        heading: String::new(),
        table: build_policy_table(created),
        names: Names::one(created.name.clone()),
    };
    answer.print(settings)?;
    Ok(Exit::Ok)
}

pub(crate) async fn create_keyspace(
    connection: &Connection,
    keyspace: &Keyspace,
) -> Result<Keyspace, Failure> {
    let action = format!("creating keyspace {}", keyspace.name);
    let request = |_| CreateKeyspaceRequest { keyspace: Some(keyspace.clone()) };
    connection.call(&action, RetryPolicy::Once, request).await
}

/// Change a keyspace's quorums, default TTL, compression or limits
#[derive(Debug, Args)]
#[command(
    after_help = "A new TTL, compression or maximum value size does not affect existing values.\n\nExamples:\n  kvctl keyspaces set default --ttl 7d --dry-run\n  kvctl keyspaces set default --compression zstd --yes\n  kvctl keyspaces set default --rate-max 50000 --size-max 10GiB --dry-run"
)]
pub(crate) struct SetKeyspaceArgs {
    /// Name of the keyspace
    #[arg(value_name = "NAME")]
    name: String,
    #[command(flatten)]
    values: ValueOptions,
    #[command(flatten)]
    replication: ReplicationOptions,
    #[command(flatten)]
    propose: ProposeOptions,
}

/// The settings that `keyspaces set` changes.
#[derive(Clone, Debug, Args)]
#[command(group = require_one_setting())]
pub(crate) struct ValueOptions {
    /// Default time to live for new values, such as 30m or 7d. With 0, values get the maximum TTL if
    /// there is one, and otherwise do not expire
    #[arg(long, value_name = "TIME", value_parser = parse_ttl)]
    pub ttl: Option<u64>,
    /// Compression algorithm for new values
    #[arg(long, value_enum, value_name = "CODEC")]
    pub compression: Option<CompressionArg>,
    /// Maximum size of new values, in bytes
    #[arg(long, value_name = "BYTES")]
    pub value_bytes_max: Option<u32>,
    #[command(flatten)]
    pub tunables: Tunables,
}

/// Requires at least one setting. clap cannot derive a group with flattened members.
fn require_one_setting() -> ArgGroup {
    let group = ArgGroup::new("settings").required(true).multiple(true);
    group
        .args(["ttl", "compression", "value_bytes_max"])
        .args(Tunables::arg_ids())
        .args(ReplicationOptions::ARG_IDS)
}

impl Run for SetKeyspaceArgs {
    const PROPERTIES: Properties = CHANGE.waiting();
    const SCHEMAS: &[Schema] = CHANGE_SCHEMAS;

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let Self { name, values, replication, propose } = self;
        let configure = ConfigureKeyspace {
            ttl_ms: values.ttl,
            compression: values.compression.map(|codec| compression_from_arg(codec).into()),
            value_bytes_max: values.value_bytes_max,
            ..values.tunables.to_change(name.clone())
        };
        let mut changes = Vec::from_iter(build_replication_change(&name, replication));
        if configure != (ConfigureKeyspace { name, ..ConfigureKeyspace::default() }) {
            changes.push(ChangeKind::ConfigureKeyspace(configure));
        }
        propose::propose(settings, connection, changes, propose).await
    }
}

/// Delete all data in a keyspace but keep its settings
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  kvctl keyspaces truncate logs --dry-run\n  kvctl keyspaces truncate logs --yes --force=data-loss"
)]
pub(crate) struct TruncateKeyspaceArgs {
    /// Name of the keyspace
    #[arg(value_name = "NAME")]
    name: String,
    /// Succeed if the keyspace does not exist
    #[arg(long)]
    if_exists: bool,
    #[command(flatten)]
    apply: ApplyOptions,
}

impl Run for TruncateKeyspaceArgs {
    const PROPERTIES: Properties = CHANGE.waiting();
    const SCHEMAS: &[Schema] = CHANGE_SCHEMAS;

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let Self { name, if_exists, apply } = self;
        if if_exists && !exists(connection, &name).await? {
            let reason = &format!("keyspace {name} does not exist");
            let unchanged = Unchanged { settings, connection, reason, is_own_change: &|_| false };
            return unchanged.finish(&apply).await;
        }
        let changes = vec![ChangeKind::TruncateKeyspace(name)];
        propose::plan_and_apply(settings, connection, changes, None, apply).await
    }
}

/// Delete a keyspace and all its data
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  kvctl keyspaces delete logs --dry-run\n  kvctl keyspaces delete logs --yes --force=data-loss"
)]
pub(crate) struct DeleteKeyspaceArgs {
    /// Name of the keyspace
    #[arg(value_name = "NAME")]
    name: String,
    /// Succeed if the keyspace does not exist
    #[arg(long)]
    if_exists: bool,
    #[command(flatten)]
    propose: ProposeOptions,
}

impl Run for DeleteKeyspaceArgs {
    const PROPERTIES: Properties = CHANGE.waiting();
    const SCHEMAS: &[Schema] = CHANGE_SCHEMAS;

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let Self { name, if_exists, propose } = self;
        if if_exists && !exists(connection, &name).await? {
            let drops_keyspace = |line: &str| line.starts_with(&format!("- keyspace {name} "));
            let reason = &format!("keyspace {name} does not exist");
            let unchanged =
                Unchanged { settings, connection, reason, is_own_change: &drops_keyspace };
            return unchanged.finish_proposal(propose).await;
        }
        propose::propose(settings, connection, vec![ChangeKind::DropKeyspace(name)], propose).await
    }
}

async fn exists(connection: &Connection, name: &str) -> Result<bool, Failure> {
    Ok(fetch_layout(connection).await?.keyspaces.iter().any(|keyspace| keyspace.name == name))
}

/// Fetches the usage of each keyspace if the output format includes it. A failure is only a warning.
async fn fetch_usage(
    settings: &Settings,
    connection: &Connection,
) -> BTreeMap<String, KeyspaceUsage> {
    if settings.format != Format::Wide && !settings.format.is_json() {
        return BTreeMap::new();
    }
    let action = "fetching keyspace usage";
    match connection.call(action, RetryPolicy::Once, |_| GetKeyspaceUsageRequest {}).await {
        Ok(reply) => reply.keyspaces.into_iter().map(|usage| (usage.name.clone(), usage)).collect(),
        Err(failure) => {
            if !settings.format.is_json() {
                print_note(settings, &format!("warning: keyspace usage is unavailable: {failure}"));
            }
            BTreeMap::new()
        }
    }
}

fn keyspace_name(view: &KeyspaceView) -> &str {
    view.keyspace.as_ref().map_or("", |keyspace| &keyspace.name)
}

fn build_policy_cells(keyspace: &Keyspace) -> Vec<Cell> {
    vec![
        keyspace.name.clone().into(),
        keyspace.n.to_string().into(),
        keyspace.r.to_string().into(),
        keyspace.w.to_string().into(),
        mode_name(keyspace.mode()).into(),
        size(u64::from(max_value_bytes(keyspace))).into(),
        compression_name(keyspace.compression()).into(),
    ]
}

/// Returns the table cells for a keyspace's conflict resolution, TTL and key group settings. These
/// columns come last so that the other columns keep the positions they had in earlier releases.
fn build_value_setting_cells(keyspace: &Keyspace) -> [Cell; 3] {
    // Show a setting exactly, even if that requires a smaller unit.
    let time = |ttl_ms| {
        let short = duration::format(Duration::from_millis(ttl_ms));
        if duration::parse_ms(&short) == Some(ttl_ms) { short } else { proto::ttl::text(ttl_ms) }
    };
    let ttl = match (keyspace.ttl_ms, keyspace.ttl_max_ms) {
        (0, 0) => "-".into(),
        (ttl_ms, 0) => time(ttl_ms).into(),
        (0, most) => format!("{0}, at most {0}", time(most)).into(),
        (ttl_ms, most) => format!("{}, at most {}", time(ttl_ms), time(most)).into(),
    };
    let group_by = if keyspace.group_by.is_empty() { "-" } else { &keyspace.group_by };
    let conflicts = match keyspace.mode() {
        Mode::Linearizable => "-", // linearizable keyspaces have no conflicts
        _ => conflicts_name(keyspace.conflicts()),
    };
    [conflicts.into(), ttl, group_by.into()]
}

fn build_policy_table(keyspace: &Keyspace) -> Table {
    let mut table = Table::new(&[
        "KEYSPACE",
        "N",
        "R",
        "W",
        "MODE",
        "VALUE MAX",
        "COMPRESSION",
        "CONFLICTS",
        "TTL",
        "GROUP BY",
    ]);
    table.add_row(
        build_policy_cells(keyspace)
            .into_iter()
            .chain(build_value_setting_cells(keyspace))
            .collect(),
    );
    add_region_column(&mut table, [keyspace]);
    table.append_column_unless_empty("LIMITS", vec![limits(keyspace, None)]);
    table
}

/// Appends the `REGIONS` column, if the cluster has named a region.
fn add_region_column<'a>(table: &mut Table, keyspaces: impl IntoIterator<Item = &'a Keyspace>) {
    let format = |keyspace: &Keyspace| match proto::region::format_counts(&keyspace.regions) {
        counts if keyspace.scope() == proto::v1::Scope::Global => counts + " global",
        counts => counts,
    };
    table.append_column_unless_empty("REGIONS", keyspaces.into_iter().map(format).collect());
}

/// Appends the columns for live keys, bytes and request rates, if any of them are known.
fn add_usage_columns(table: &mut Table, usage: &[Option<&KeyspaceUsage>]) {
    if usage.iter().all(Option::is_none) {
        return;
    }
    let mut add = |title: &str, is_size: bool, format: fn(&KeyspaceUsage) -> Option<String>| {
        let cell = |usage: &Option<&KeyspaceUsage>| {
            let mark = if is_size && usage.is_some_and(|it| it.is_estimate) { "~" } else { "" };
            usage.and_then(format).map_or_else(|| "?".to_owned(), |text| format!("{mark}{text}"))
        };
        table.append_column_unless_empty(title, usage.iter().map(cell).collect());
    };
    add("LIVE KEYS", true, |usage| usage.live_keys.map(|keys| keys.to_string()));
    add("LIVE BYTES", true, |usage| usage.live_bytes.map(size));
    add("READS/S", false, |usage| usage.reads_per_second.map(rate));
    add("WRITES/S", false, |usage| usage.writes_per_second.map(rate));
}

fn build_keyspace_table(
    keyspaces: &[KeyspaceView],
    usage: &BTreeMap<String, KeyspaceUsage>,
    now_ms: u64,
) -> Table {
    let mut table = Table::new(&[
        "KEYSPACE",
        "N",
        "R",
        "W",
        "MODE",
        "VALUE MAX",
        "COMPRESSION",
        "PARTITIONS",
        "GETS FAIL",
        "PUTS FAIL",
        "NO MARGIN",
        "CONFLICTS",
        "TTL",
        "GROUP BY",
    ])
    .with_optional_columns(&[
        "GROUP BY",
        "TTL",
        "CONFLICTS",
        "COMPRESSION",
        "VALUE MAX",
        "PARTITIONS",
    ]);
    for view in keyspaces {
        let counted = |count: u32, tone: Tone| match count {
            0 => Cell::from("0"),
            count => Cell::with_tone(count.to_string(), tone),
        };
        let keyspace = view.keyspace.clone().unwrap_or_default();
        let mut row = build_policy_cells(&keyspace);
        row.push(view.partitions.to_string().into());
        row.push(counted(view.gets_fail, Tone::Alarm));
        row.push(counted(view.puts_fail, Tone::Alarm));
        row.push(counted(view.no_margin, Tone::Warning));
        row.extend(build_value_setting_cells(&keyspace));
        table.add_row(row);
    }
    add_region_column(&mut table, keyspaces.iter().filter_map(|view| view.keyspace.as_ref()));
    add_usage_columns(
        &mut table,
        &Vec::from_iter(keyspaces.iter().map(|it| usage.get(keyspace_name(it)))),
    );
    let format = |view: &KeyspaceView| {
        view.keyspace.as_ref().map(|it| limits(it, usage.get(&it.name))).unwrap_or_default()
    };
    table.append_column_unless_empty("LIMITS", keyspaces.iter().map(format).collect());
    let backups = keyspaces.iter().map(|view| last_backup(view, now_ms));
    table.append_column_unless_empty("LAST BACKUP", backups.collect());
    table
}
