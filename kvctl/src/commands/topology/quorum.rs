//! The subcommands of `quorum`, which inspect and change a keyspace's replication factor (N), read
//! quorum (R) and write quorum (W).

use super::explain::{Sentence, build_explanation};
use super::propose::{self, CHANGE_SCHEMAS};
use crate::args::{ProposeOptions, QuorumOverrides, RegionOptions, ReplicationOptions};
use crate::command::{CHANGE, Properties, READ_KEYSPACE, Run};
use crate::commands::cluster::safety::{self, QuorumGuarantees, fetch_with_view};
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::keyspace::mode_name;
use crate::output::table::{Cell, Table, Tone};
use crate::output::{CommandResult, Envelope, Names, Schema};
use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Args};
use proto::plan::describe_staleness;
use proto::v1::change::Change as ChangeKind;
use proto::v1::{ClusterView, QuorumMeaning, SetKeyspace};
use schemars::JsonSchema;
use serde::Serialize;

const SHOW_SCHEMA: Schema = Schema::enveloped::<QuorumShowOutput>("kvctl.quorum.show/v1");
const EXPLAIN_SCHEMA: Schema = Schema::enveloped::<QuorumExplanation>("kvctl.quorum.explain/v1");
const WHAT_IF_SCHEMA: Schema = Schema::enveloped::<QuorumWhatIfOutput>("kvctl.quorum.what_if/v1");

#[derive(Debug, JsonSchema, Serialize)]
struct QuorumShowOutput {
    keyspace: String,
    now: QuorumGuarantees,
}

#[derive(Debug, JsonSchema, Serialize)]
struct QuorumWhatIfOutput {
    keyspace: String,
    now: QuorumGuarantees,
    then: QuorumGuarantees,
}

/// The JSON output of `quorum explain`.
#[derive(Debug, JsonSchema, Serialize)]
struct QuorumExplanation {
    keyspace: String,
    sentences: Vec<Sentence>,
    meaning: QuorumGuarantees,
}

#[derive(Debug, Args)]
struct KeyspaceArg {
    /// Name of the keyspace [default: the value of --keyspace]
    #[arg(value_name = "KEYSPACE", value_parser = NonEmptyStringValueParser::new())]
    name: Option<String>,
}

impl KeyspaceArg {
    fn resolve(self, settings: &Settings) -> Result<String, Failure> {
        match self.name {
            Some(name) if settings.has_keyspace_flag && name != settings.keyspace => {
                let message = format!(
                    "conflicting keyspace arguments: {name} and --keyspace {}",
                    settings.keyspace
                );
                Err(Failure::usage(message).state("nothing was run").advice("omit --keyspace"))
            }
            name => Ok(name.unwrap_or_else(|| settings.keyspace.clone())),
        }
    }
}

/// Show the availability and consistency that a keyspace's quorum settings currently provide
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kvctl quorum show\n  kvctl quorum show billing -o json")]
pub(crate) struct ShowQuorumArgs {
    #[command(flatten)]
    keyspace: KeyspaceArg,
}

impl Run for ShowQuorumArgs {
    const PROPERTIES: Properties = READ_KEYSPACE;
    const SCHEMAS: &[Schema] = &[SHOW_SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let keyspace = self.keyspace.resolve(settings)?;
        let report = QuorumReport::fetch(connection, &keyspace, QuorumOverrides::default()).await?;
        let table = report.build_table(&[(&keyspace, &report.now)]);
        let data = QuorumShowOutput { keyspace, now: report.to_json(&report.now) };
        report.print(settings, SHOW_SCHEMA, data, table)
    }
}

/// Change a keyspace's N, R, W, consistency mode or regions. If N changes, an omitted R or W
/// is adjusted to keep R + W > N if that held before
#[derive(Debug, Args)]
#[command(
    group = ArgGroup::new("settings").required(true).multiple(true).args(ReplicationOptions::ARG_IDS),
    after_help = "\
With --dry-run, explains what the new settings mean for reads and writes.

Examples:
  kvctl quorum set billing --w 2
  kvctl quorum set billing --n 5 --r 3 --w 3 --dry-run"
)]
pub(crate) struct SetQuorumArgs {
    #[command(flatten)]
    keyspace: KeyspaceArg,
    #[command(flatten)]
    replication: ReplicationOptions,
    #[command(flatten)]
    propose: ProposeOptions,
}

impl Run for SetQuorumArgs {
    const PROPERTIES: Properties = Properties { uses_keyspace: true, ..CHANGE.waiting() };
    const SCHEMAS: &[Schema] = CHANGE_SCHEMAS;

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let change = build_replication_change(&self.keyspace.resolve(settings)?, self.replication);
        propose::propose(settings, connection, Vec::from_iter(change), self.propose).await
    }
}

/// Returns the change that `options` request, or `None` if no option is set.
pub(super) fn build_replication_change(
    keyspace: &str,
    options: ReplicationOptions,
) -> Option<ChangeKind> {
    let QuorumOverrides { n, r, w, mode } = options.quorum;
    let RegionOptions { regions, scope } = options.placement;
    let mode = mode.map(|mode| safety::mode_to_proto(mode).into());
    let scope = scope.unwrap_or_default().into();
    let unchanged = SetKeyspace { name: keyspace.to_owned(), ..SetKeyspace::default() };
    let change = SetKeyspace { n, r, w, mode, regions, scope, ..unchanged.clone() };
    (change != unchanged).then_some(ChangeKind::SetKeyspace(change))
}

/// Explain a keyspace's current or proposed quorum settings in plain language
#[derive(Debug, Args)]
#[command(hide = true, after_help = "Examples:\n  kvctl quorum explain billing --r 1 --w 1")]
pub(crate) struct ExplainQuorumArgs {
    #[command(flatten)]
    keyspace: KeyspaceArg,
    #[command(flatten)]
    proposed: QuorumOverrides,
}

impl Run for ExplainQuorumArgs {
    const PROPERTIES: Properties = READ_KEYSPACE;
    const SCHEMAS: &[Schema] = &[EXPLAIN_SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let keyspace = self.keyspace.resolve(settings)?;
        let report = QuorumReport::fetch(connection, &keyspace, self.proposed).await?;
        let sentences = build_explanation(&report.then, report.partitions);
        let mut table = Table::new(&["ABOUT", "MEANING"]);
        for Sentence { about, text } in &sentences {
            table.add_row(vec![(*about).into(), text.as_str().into()]);
        }
        let data = QuorumExplanation { keyspace, sentences, meaning: report.to_json(&report.then) };
        report.print(settings, EXPLAIN_SCHEMA, data, table)
    }
}

/// Compare a keyspace's quorum settings with others, given the nodes that are down now
#[derive(Debug, Args)]
#[command(
    hide = true,
    group = ArgGroup::new("settings").required(true).multiple(true).args(QuorumOverrides::ARG_IDS),
    after_help = "Examples:\n  kvctl quorum what-if billing --w 2"
)]
pub(crate) struct WhatIfArgs {
    #[command(flatten)]
    keyspace: KeyspaceArg,
    #[command(flatten)]
    proposed: QuorumOverrides,
}

impl Run for WhatIfArgs {
    const PROPERTIES: Properties = READ_KEYSPACE;
    const SCHEMAS: &[Schema] = &[WHAT_IF_SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let keyspace = self.keyspace.resolve(settings)?;
        let report = QuorumReport::fetch(connection, &keyspace, self.proposed).await?;
        let table = report.build_table(&[("now", &report.now), ("then", &report.then)]);
        let [now, then] = [&report.now, &report.then].map(|quorum| report.to_json(quorum));
        report.print(settings, WHAT_IF_SCHEMA, QuorumWhatIfOutput { keyspace, now, then }, table)
    }
}

/// The guarantees of a keyspace under its current settings and under proposed ones.
struct QuorumReport {
    view: ClusterView,
    keyspace: String,
    partitions: u32,
    now: QuorumMeaning,
    then: QuorumMeaning,
}

impl QuorumReport {
    async fn fetch(
        connection: &Connection,
        keyspace: &str,
        proposed: QuorumOverrides,
    ) -> Result<Self, Failure> {
        let (view, reply) = fetch_with_view(connection, keyspace, proposed).await?;
        let now = reply.now.unwrap_or_default();
        let (keyspace, then) = (keyspace.to_owned(), reply.then.unwrap_or(now));
        Ok(Self { view, keyspace, partitions: reply.partitions, now, then })
    }

    fn to_json(&self, quorum: &QuorumMeaning) -> QuorumGuarantees {
        QuorumGuarantees::from_proto(quorum, self.partitions)
    }

    fn build_table(&self, rows: &[(&str, &QuorumMeaning)]) -> Table {
        let mut table = new_quorum_table();
        for (name, quorum) in rows {
            table.add_row(build_quorum_row(name, quorum, self.partitions));
        }
        table
    }

    fn print(
        &self,
        settings: &Settings,
        schema: Schema,
        data: impl Serialize,
        table: Table,
    ) -> Result<Exit, Failure> {
        let result = CommandResult {
            envelope: &Envelope::from_view(schema.name, &self.view, data),
            heading: String::new(),
            table,
            names: Names::one(self.keyspace.clone()),
        };
        result.print(settings).map(|()| Exit::Ok)
    }
}

fn new_quorum_table() -> Table {
    Table::new(&[
        "KEYSPACE",
        "N",
        "R",
        "W",
        "MODE",
        "GETS FAIL",
        "PUTS FAIL",
        "GETS TOLERATE",
        "PUTS TOLERATE",
        "READS",
    ])
    .with_tsv_name("GETS TOLERATE", "gets_survive")
    .with_tsv_name("PUTS TOLERATE", "puts_survive")
    .with_optional_columns(&["READS", "MODE"])
}

fn build_quorum_row(name: &str, guarantees: &QuorumMeaning, partitions: u32) -> Vec<Cell> {
    let failing = |count: u32| match count {
        0 => Cell::from(format!("0/{partitions}")),
        count => Cell::with_tone(format!("{count}/{partitions}"), Tone::Alarm),
    };
    vec![
        name.into(),
        guarantees.n.to_string().into(),
        guarantees.r.to_string().into(),
        guarantees.w.to_string().into(),
        mode_name(guarantees.mode()).into(),
        failing(guarantees.gets_fail),
        failing(guarantees.puts_fail),
        guarantees.gets_survive.to_string().into(),
        guarantees.puts_survive.to_string().into(),
        describe_staleness(guarantees, "").into(),
    ]
}
