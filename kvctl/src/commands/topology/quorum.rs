//! `quorum show|set|what-if`: inspects and changes a keyspace's replication factor (N), read quorum
//! (R) and write quorum (W).

use super::propose::{self, CHANGE_SCHEMAS};
use crate::args::format::Format;
use crate::args::{ProposeOptions, QuorumFlags, QuorumOverrides, RegionOptions};
use crate::command::{CHANGE, Properties, READ_KEYSPACE, Run};
use crate::commands::cluster::safety::{self, QuorumGuarantees, fetch_with_view};
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::keyspace::mode_name;
use crate::output::table::{Cell, Table, Tone};
use crate::output::{self, CommandResult, Envelope, Names, Schema};
use crate::printable::escape_control_chars;
use clap::Args;
use proto::format::counted;
use proto::v1::change::Change as ChangeKind;
use proto::v1::{Mode, QuorumMeaning, SetKeyspace};
use schemars::JsonSchema;
use serde::Serialize;
use unicode_width::UnicodeWidthStr;

const SHOW_SCHEMA: Schema = Schema::enveloped::<QuorumShowOutput>("kvctl.quorum.show/v1");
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

/// Show the availability and consistency that a keyspace's quorum settings currently provide
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kvctl quorum show\n  kvctl quorum show -k billing -o json")]
pub(crate) struct ShowQuorumArgs;

impl Run for ShowQuorumArgs {
    const PROPERTIES: Properties = READ_KEYSPACE;
    const SCHEMAS: &[Schema] = &[SHOW_SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let keyspace = &settings.keyspace;
        let (view, reply) = fetch_with_view(connection, keyspace, QuorumFlags::default()).await?;
        let now = reply.now.unwrap_or_default();
        let data = QuorumShowOutput {
            keyspace: keyspace.clone(),
            now: QuorumGuarantees::from_proto(&now, reply.partitions),
        };
        let mut table = new_quorum_table();
        table.add_row(build_quorum_row(keyspace, &now, reply.partitions));
        let answer = CommandResult {
            envelope: &Envelope::from_view(SHOW_SCHEMA.name, &view, data),
            heading: String::new(),
            table,
            names: Names::one(keyspace.clone()),
        };
        answer.print(settings)?;
        Ok(Exit::Ok)
    }
}

/// Preview the effect of different quorum settings without changing anything
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  kvctl quorum what-if -k billing --w 2\n  kvctl quorum what-if --r 1 --w 3 -o json"
)]
pub(crate) struct WhatIfArgs {
    #[command(flatten)]
    what: QuorumFlags,
}

impl Run for WhatIfArgs {
    const PROPERTIES: Properties = READ_KEYSPACE;
    const SCHEMAS: &[Schema] = &[WHAT_IF_SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let flags = self.what;
        let keyspace = &settings.keyspace;
        let (view, reply) = fetch_with_view(connection, keyspace, flags).await?;
        let partitions = reply.partitions;
        let (now, then) = (reply.now.unwrap_or_default(), reply.then.unwrap_or_default());
        if matches!(settings.format, Format::Table | Format::Wide | Format::Raw) {
            let line = escape_control_chars(&format_comparison(settings, &now, &then, partitions));
            let fits = settings.stdout.columns.is_none_or(|columns| line.width() <= columns);
            let line = if fits { line } else { line.replace(PART_SEPARATOR, "\n  ") };
            return output::write(format!("{line}\n").as_bytes()).map(|()| Exit::Ok);
        }
        let data = QuorumWhatIfOutput {
            keyspace: keyspace.clone(),
            now: QuorumGuarantees::from_proto(&now, partitions),
            then: QuorumGuarantees::from_proto(&then, partitions),
        };
        let mut table = new_quorum_table();
        table.add_row(build_quorum_row("now", &now, partitions));
        table.add_row(build_quorum_row("then", &then, partitions));
        let answer = CommandResult {
            envelope: &Envelope::from_view(WHAT_IF_SCHEMA.name, &view, data),
            heading: String::new(),
            table,
            names: Names::one(keyspace.clone()),
        };
        answer.print(settings)?;
        Ok(Exit::Ok)
    }
}

/// Change a keyspace's N, R, W, consistency mode or regions. If N changes, an omitted R or W
/// is adjusted to keep R + W > N where that held
#[derive(Debug, Args)]
#[command(
        group = clap::ArgGroup::new("settings").required(true).multiple(true).args(["n", "r", "w", "mode", "regions"]),
        after_help = "Examples:\n  kvctl quorum set -k billing --w 2\n  kvctl quorum set -k billing --n 5 --r 3 --w 3 --dry-run"
    )]
pub(crate) struct SetQuorumArgs {
    #[command(flatten)]
    what: QuorumOverrides,
    #[command(flatten)]
    placement: RegionOptions,
    #[command(flatten)]
    propose: ProposeOptions,
}

impl Run for SetQuorumArgs {
    const PROPERTIES: Properties = Properties { uses_keyspace: true, ..CHANGE.waiting() };
    const SCHEMAS: &[Schema] = CHANGE_SCHEMAS;

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let Self {
            what: QuorumOverrides { n, r, w, mode },
            placement: RegionOptions { regions, scope },
            propose,
        } = self;
        let mode = mode.map(|mode| safety::mode_to_proto(mode).into());
        let scope = scope.unwrap_or_default().into();
        let name = settings.keyspace.clone();
        let set = SetKeyspace { name, n, r, w, mode, regions, scope, ..SetKeyspace::default() };
        propose::propose(settings, connection, vec![ChangeKind::SetKeyspace(set)], propose).await
    }
}

/// Separator between the fields of the one-line comparison of current and proposed quorum settings.
const PART_SEPARATOR: &str = "   ";

/// Formats a one-line comparison of the guarantees under the current and the proposed quorum
/// settings.
fn format_comparison(
    settings: &Settings,
    now: &QuorumMeaning,
    then: &QuorumMeaning,
    partitions: u32,
) -> String {
    let arrow = if settings.ascii { "->" } else { "→" };
    let share = |failing: u32| format!("{failing}/{partitions}");
    let nodes = |count: u32| format!("{} down", counted(count.into(), "node"));
    let reads = match (describe_read_guarantee(now), describe_read_guarantee(then)) {
        (was, is) if was == is => format!("reads {is}"),
        (was, is) => format!("reads {was} {arrow} {is}"),
    };
    let parts = [
        format!("{} {arrow} {}", format_quorum(now, then), format_quorum(then, now)),
        format!("gets failing now {} {arrow} {}", share(now.gets_fail), share(then.gets_fail)),
        format!("puts failing now {} {arrow} {}", share(now.puts_fail), share(then.puts_fail)),
        format!("gets tolerate {} {arrow} {}", now.gets_survive, nodes(then.gets_survive)),
        format!("puts tolerate {} {arrow} {}", now.puts_survive, nodes(then.puts_survive)),
        reads,
    ];
    parts.join(PART_SEPARATOR)
}

/// Describes whether a get is guaranteed to see the last acknowledged put.
fn describe_read_guarantee(guarantees: &QuorumMeaning) -> &'static str {
    match guarantees.mode() {
        _ if guarantees.overlaps && guarantees.per_region => "see the last write in their region",
        _ if guarantees.overlaps => "see the last write",
        Mode::Strict => "may miss the last write (R+W is at most N)",
        Mode::Linearizable => "see the last write",
        Mode::Sloppy | Mode::Unspecified => "may miss the last write (sloppy)",
    }
}

/// Formats the quorum settings in `this` that differ from those in `other`, such as `W3 strict`. If
/// N, R and W are all unchanged, formats all three.
fn format_quorum(this: &QuorumMeaning, other: &QuorumMeaning) -> String {
    let numbers = [('N', this.n, other.n), ('R', this.r, other.r), ('W', this.w, other.w)];
    let same = numbers.iter().all(|(_, this, other)| this == other);
    let shown = numbers.iter().filter(|(_, this, other)| same || this != other);
    let mut words: Vec<String> = shown.map(|(name, this, _)| format!("{name}{this}")).collect();
    words.push(mode_name(this.mode()).to_owned());
    words.join(" ")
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
        describe_read_guarantee(guarantees).into(),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::GlobalArgs;

    #[test]
    fn comparison_names_changed_settings_and_covers_all_effects() {
        let flags = GlobalArgs { ascii: true, ..GlobalArgs::default() };
        let settings = Settings::resolve(&flags, &|_| None).unwrap();
        let mode = Mode::Strict as i32;
        let (n, r) = (3, 2);
        let now =
            QuorumMeaning { n, r, w: 3, mode, puts_fail: 32, overlaps: true, ..Default::default() };
        let then = QuorumMeaning { w: 2, puts_fail: 0, puts_survive: 1, ..now };
        assert_eq!(
            format_comparison(&settings, &now, &then, 128),
            "W3 strict -> W2 strict   gets failing now 0/128 -> 0/128   puts failing now 32/128 -> 0/128   \
             gets tolerate 0 -> 0 nodes down   puts tolerate 0 -> 1 node down   reads see the last write"
        );
        let sloppy = QuorumMeaning { mode: Mode::Sloppy as i32, overlaps: false, ..then };
        assert!(
            format_comparison(&settings, &now, &sloppy, 128)
                .ends_with("reads see the last write -> may miss the last write (sloppy)")
        );
        assert_eq!(format_quorum(&now, &now), "N3 R2 W3 strict");
    }

    #[test]
    fn linearizable_reads_see_the_last_write() {
        let guarantees = QuorumMeaning { mode: Mode::Linearizable as i32, ..Default::default() };
        assert_eq!(describe_read_guarantee(&guarantees), "see the last write");
    }
}
