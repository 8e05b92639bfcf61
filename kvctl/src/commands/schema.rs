//! `schema`: prints the JSON Schema of `-o json` output, generated from the output types.

use super::bulk::{backup, bench, dump, load};
use super::cluster::{
    check, debug, events, export, history, hot, locate, nodes, op_view, ring, status, views,
};
use super::data::{delete, exists, get, incr, ls, put, sets, siblings};
use super::maintenance::{certs, compact, gc, hints, repair, scrub};
use super::topology::{explain, members, plan, quorum};
use super::version;
use crate::config::Settings;
use crate::error::{ErrorDocument, Failure};
use crate::exit::Exit;
use crate::keyspace::KeyspaceJson;
use crate::output::table::Table;
use crate::output::{self, CommandResult, Envelope};
use crate::plan_file::Plan;
use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::Serialize;
use serde_json::json;

/// Commands that change the cluster. They print either the plan or the resulting operation.
const CHANGE_COMMANDS: [&str; 9] = [
    "nodes add",
    "nodes remove",
    "nodes replace",
    "nodes set",
    "rebalance",
    "quorum set",
    "keyspaces delete",
    "ops cancel",
    "plan apply",
];

/// Commands that print one operation.
const OP_COMMANDS: [&str; 5] = ["ops show", "ops wait", "ops pause", "ops resume", "ops throttle"];

const HINT_COMMANDS: [&str; 5] =
    ["hints list", "hints pause", "hints resume", "hints replay", "hints drop"];

/// One JSON document type and the commands that print it.
struct Document {
    name: &'static str,
    commands: Vec<&'static str>,
    describe: fn(&mut SchemaGenerator) -> Schema,
}

/// An entry in the list of schemas.
#[derive(Debug, JsonSchema, Serialize)]
struct SchemaEntry {
    schema: &'static str,
    /// The commands that print documents with this schema.
    commands: Vec<&'static str>,
}

/// Prints the JSON Schema selected by `name`, which is either a command name or the `schema` field
/// of a JSON document. Lists all schemas if `name` is empty.
pub(crate) fn run(settings: &Settings, name: &[String]) -> Result<Exit, Failure> {
    if name.is_empty() {
        return list(settings);
    }
    let requested = normalize_name(&name.join(" "));
    let mut found = documents();
    found.retain(|it| {
        normalize_name(it.name) == requested
            || it.commands.iter().any(|c| normalize_name(c) == requested)
    });
    if found.is_empty() {
        let what = format!("no schema found for {}", name.join(" "));
        return Err(Failure::new(Exit::NotFound, "SCHEMA_UNKNOWN", what)
            .why("the name is neither a command that prints JSON nor a schema name")
            .advice("kvctl schema"));
    }
    output::print_json(settings, &combined_schema(&found))?;
    Ok(Exit::Ok)
}

/// Normalizes a name so that `quorum what-if` and `kvctl.quorum.what_if/v1` compare equal.
fn normalize_name(name: &str) -> String {
    let name = name.strip_prefix("kvctl.").unwrap_or(name);
    name.strip_suffix("/v1").unwrap_or(name).replace(['.', '_', '-'], " ")
}

/// Builds a single schema that matches any of `documents`. Subschemas are inlined so that each
/// alternative is self-contained.
fn combined_schema(documents: &[Document]) -> Schema {
    let settings = SchemaSettings::draft2020_12().for_serialize();
    let mut generator = settings.with(|it| it.inline_subschemas = true).into_generator();
    let mut described = documents.iter().map(|document| {
        let mut schema = (document.describe)(&mut generator);
        if let Some(name) = schema.pointer_mut("/properties/schema") {
            *name = json!({ "const": document.name });
        }
        schema
    });
    let mut whole = match documents.len() {
        1 => described.next().unwrap_or_default(),
        _ => json_schema!({ "anyOf": described.collect::<Vec<_>>() }),
    };
    whole.insert("$schema".to_owned(), json!("https://json-schema.org/draft/2020-12/schema"));
    whole
}

fn list(settings: &Settings) -> Result<Exit, Failure> {
    let mut listed: Vec<SchemaEntry> = Vec::new();
    for Document { name, commands, .. } in documents() {
        // A schema with two document types has two consecutive entries.
        if listed.last().is_none_or(|last| last.schema != name) {
            listed.push(SchemaEntry { schema: name, commands });
        }
    }
    let mut table = Table::new(&["SCHEMA", "COMMANDS"]);
    for SchemaEntry { schema, commands } in &listed {
        table.row(vec![(*schema).into(), commands.join(", ").into()]);
    }
    let answer = CommandResult {
        names: listed.iter().map(|it| it.schema.to_owned()).collect(),
        envelope: &Envelope::without_cluster("kvctl.schema/v1", listed),
        heading: String::new(),
        table,
    };
    answer.print(settings)?;
    Ok(Exit::Ok)
}

fn document<T: JsonSchema>(name: &'static str, commands: &[&'static str]) -> Document {
    Document { name, commands: commands.to_vec(), describe: T::json_schema }
}

/// Describes a document that is wrapped in the standard cluster envelope.
fn enveloped<T: JsonSchema>(name: &'static str, commands: &[&'static str]) -> Document {
    document::<Envelope<T>>(name, commands)
}

fn documents() -> Vec<Document> {
    vec![
        document::<get::GetOutput>("kvctl.get/v1", &["get"]),
        document::<put::WriteOutput>("kvctl.put/v1", &["put"]),
        document::<put::WriteOutput>("kvctl.delete/v1", &["delete"]),
        document::<delete::KeyAbsent>("kvctl.delete/v1", &["delete"]),
        document::<put::WriteOutput>("kvctl.edit/v1", &["edit"]),
        document::<put::WriteOutput>("kvctl.touch/v1", &["touch"]),
        document::<put::WriteOutput>("kvctl.resolve/v1", &["resolve"]),
        document::<incr::IncrOutput>("kvctl.incr/v1", &["incr"]),
        document::<exists::ExistsOutput>("kvctl.exists/v1", &["exists"]),
        enveloped::<Vec<ls::ListedKey>>("kvctl.ls/v1", &["ls"]),
        document::<sets::SetChangeOutput>("kvctl.sadd/v1", &["sadd"]),
        document::<sets::SetChangeOutput>("kvctl.srem/v1", &["srem"]),
        enveloped::<Vec<sets::Member>>("kvctl.smembers/v1", &["smembers"]),
        enveloped::<Vec<siblings::Conflict>>("kvctl.siblings.list/v1", &["siblings list"]),
        enveloped::<locate::KeyLocation>("kvctl.locate/v1", &["locate"]),
        document::<load::FailedKey>("kvctl.load/v1", &["load", "backup restore"]),
        document::<dump::Line>("kvctl.dump/v1", &["dump"]),
        enveloped::<Vec<backup::BackupJson>>("kvctl.backup.create/v1", &["backup create"]),
        enveloped::<Vec<backup::BackupJson>>("kvctl.backup.list/v1", &["backup list"]),
        enveloped::<backup::VerifyReport>("kvctl.backup.verify/v1", &["backup verify"]),
        enveloped::<bench::BenchReport>("kvctl.bench/v1", &["bench"]),
        enveloped::<status::Status>("kvctl.status/v1", &["status"]),
        enveloped::<Vec<events::ObservedEvent>>("kvctl.events/v1", &["events"]),
        enveloped::<Vec<hot::HotEntry>>("kvctl.hot/v1", &["hot"]),
        enveloped::<check::Report>("kvctl.check/v1", &["check"]),
        enveloped::<Vec<nodes::Node>>("kvctl.nodes.list/v1", &["nodes list"]),
        enveloped::<nodes::Node>("kvctl.nodes.show/v1", &["nodes show"]),
        enveloped::<members::DrainStatus>("kvctl.nodes.drain/v1", &["nodes drain"]),
        enveloped::<members::DrainStatus>("kvctl.nodes.undrain/v1", &["nodes undrain"]),
        enveloped::<members::WaitResult>("kvctl.nodes.wait/v1", &["nodes wait"]),
        enveloped::<ring::Ring>("kvctl.ring.show/v1", &["ring show"]),
        enveloped::<Vec<history::RingVersion>>("kvctl.ring.history/v1", &["ring history"]),
        enveloped::<export::Layout>("kvctl.ring.export/v1", &["ring export"]),
        enveloped::<Vec<views::PeerStates>>("kvctl.ring.views/v1", &["ring views"]),
        enveloped::<Vec<KeyspaceJson>>("kvctl.keyspaces.list/v1", &["keyspaces list"]),
        enveloped::<KeyspaceJson>("kvctl.keyspaces.show/v1", &["keyspaces show"]),
        enveloped::<KeyspaceJson>("kvctl.keyspaces.create/v1", &["keyspaces create"]),
        enveloped::<quorum::QuorumShowOutput>("kvctl.quorum.show/v1", &["quorum show"]),
        enveloped::<explain::QuorumExplanation>("kvctl.quorum.explain/v1", &["quorum explain"]),
        enveloped::<quorum::QuorumWhatIfOutput>("kvctl.quorum.what_if/v1", &["quorum what-if"]),
        Document {
            commands: [&["plan create", "plan show"], &CHANGE_COMMANDS[..]].concat(),
            ..enveloped::<Plan>("kvctl.plan/v1", &[])
        },
        enveloped::<Vec<plan::DifferenceJson>>("kvctl.plan.diff/v1", &["plan diff"]),
        enveloped::<Vec<op_view::OpJson>>("kvctl.ops.list/v1", &["ops list"]),
        Document {
            commands: [&OP_COMMANDS[..], &CHANGE_COMMANDS].concat(),
            ..enveloped::<op_view::OpJson>("kvctl.ops.show/v1", &[])
        },
        enveloped::<Vec<scrub::ScrubJson>>("kvctl.scrub.start/v1", &["scrub start"]),
        enveloped::<Vec<scrub::ScrubJson>>("kvctl.scrub.status/v1", &["scrub status"]),
        enveloped::<Vec<hints::HintJson>>("kvctl.hints/v1", &HINT_COMMANDS),
        enveloped::<Vec<compact::CompactJson>>("kvctl.compact.start/v1", &["compact start"]),
        enveloped::<Vec<compact::CompactJson>>("kvctl.compact.status/v1", &["compact status"]),
        enveloped::<Vec<certs::CertJson>>("kvctl.certs.list/v1", &["certs list"]),
        enveloped::<Vec<certs::CertJson>>("kvctl.certs.reload/v1", &["certs reload"]),
        enveloped::<Vec<repair::RepairJson>>("kvctl.repair.start/v1", &["repair start"]),
        enveloped::<Vec<repair::RepairJson>>("kvctl.repair.status/v1", &["repair status"]),
        enveloped::<Vec<gc::GcJson>>("kvctl.gc.run/v1", &["gc run"]),
        enveloped::<Vec<gc::GcJson>>("kvctl.gc.status/v1", &["gc status"]),
        enveloped::<Vec<nodes::Node>>("kvctl.cluster.init/v1", &["cluster init"]),
        enveloped::<Vec<SchemaEntry>>("kvctl.schema/v1", &["schema"]),
        enveloped::<debug::Bundle>("kvctl.debug.bundle/v1", &["debug bundle"]),
        enveloped::<version::Version>("kvctl.version/v1", &["version"]),
        document::<ErrorDocument>("kvctl.error/v1", &[]),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::Cli;
    use clap::CommandFactory;

    #[test]
    fn every_command_that_prints_json_has_a_schema() {
        fn leaves(command: &clap::Command, path: &str, all: &mut Vec<String>) {
            for command in command.get_subcommands() {
                let path = format!("{path} {}", command.get_name()).trim().to_owned();
                match command.has_subcommands() {
                    true => leaves(command, &path, all),
                    false => all.push(path),
                }
            }
        }
        let mut all = Vec::new();
        leaves(&Cli::command(), "", &mut all);
        let described: Vec<&str> = documents().into_iter().flat_map(|it| it.commands).collect();
        all.retain(|command| !described.contains(&command.as_str()));
        assert_eq!(all, ["plan discard", "completions", "man", "help"]);
    }

    #[test]
    fn command_and_schema_names_normalize_equally() {
        assert_eq!(normalize_name("kvctl.quorum.what_if/v1"), normalize_name("quorum what-if"));
        assert_ne!(normalize_name("nodes list"), normalize_name("nodes show"));
    }
}
