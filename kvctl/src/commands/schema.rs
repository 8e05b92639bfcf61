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
use crate::error::{Failure, Reported};
use crate::exit::Exit;
use crate::keyspace::KeyspaceJson;
use crate::output::table::Table;
use crate::output::{self, Answer, Envelope};
use crate::plan_file::Plan;
use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::Serialize;
use serde_json::json;

/// Commands that change the cluster. They print either the plan or the resulting operation.
const CHANGES: [&str; 9] = [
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
const STEERING: [&str; 5] = ["ops show", "ops wait", "ops pause", "ops resume", "ops throttle"];

const HINTS: [&str; 5] =
    ["hints list", "hints pause", "hints resume", "hints replay", "hints drop"];

/// One JSON document type and the commands that print it.
struct Document {
    name: &'static str,
    commands: Vec<&'static str>,
    describe: fn(&mut SchemaGenerator) -> Schema,
}

/// An entry in the list of schemas.
#[derive(Debug, JsonSchema, Serialize)]
struct Listed {
    schema: &'static str,
    /// The commands that print documents with this schema.
    commands: Vec<&'static str>,
}

/// Prints the schema for a command or for a document's `schema` name. Lists all schemas if no name
/// is given.
pub(crate) fn run(settings: &Settings, name: &[String]) -> Result<Exit, Failure> {
    if name.is_empty() {
        return list(settings);
    }
    let wanted = plain(&name.join(" "));
    let mut found = documents();
    found.retain(|it| plain(it.name) == wanted || it.commands.iter().any(|c| plain(c) == wanted));
    if found.is_empty() {
        let what = format!("no schema found for {}", name.join(" "));
        return Err(Failure::new(Exit::NotFound, "SCHEMA_UNKNOWN", what)
            .why("the name is neither a command that prints JSON nor a schema name")
            .advice("kvctl schema"));
    }
    output::print_json(settings, &described(&found))?;
    Ok(Exit::Ok)
}

/// Normalizes a name so that `quorum what-if` and `kvctl.quorum.what_if/v1` compare equal.
fn plain(name: &str) -> String {
    let name = name.strip_prefix("kvctl.").unwrap_or(name);
    name.strip_suffix("/v1").unwrap_or(name).replace(['.', '_', '-'], " ")
}

/// Builds one schema that matches any of these documents. Subschemas are inlined, so that each part
/// can be read on its own.
fn described(documents: &[Document]) -> Schema {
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
    let mut listed: Vec<Listed> = Vec::new();
    for Document { name, commands, .. } in documents() {
        // A schema with two document types has two consecutive entries.
        if listed.last().is_none_or(|last| last.schema != name) {
            listed.push(Listed { schema: name, commands });
        }
    }
    let mut table = Table::new(&["SCHEMA", "COMMANDS"]);
    for Listed { schema, commands } in &listed {
        table.row(vec![(*schema).into(), commands.join(", ").into()]);
    }
    let answer = Answer {
        names: listed.iter().map(|it| it.schema.to_owned()).collect(),
        envelope: &Envelope::bare("kvctl.schema/v1", listed),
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
fn answer<T: JsonSchema>(name: &'static str, commands: &[&'static str]) -> Document {
    document::<Envelope<T>>(name, commands)
}

fn documents() -> Vec<Document> {
    vec![
        document::<get::Answer>("kvctl.get/v1", &["get"]),
        document::<put::Answer>("kvctl.put/v1", &["put"]),
        document::<put::Answer>("kvctl.delete/v1", &["delete"]),
        document::<delete::Nothing>("kvctl.delete/v1", &["delete"]),
        document::<put::Answer>("kvctl.edit/v1", &["edit"]),
        document::<put::Answer>("kvctl.touch/v1", &["touch"]),
        document::<put::Answer>("kvctl.resolve/v1", &["resolve"]),
        document::<incr::Answer>("kvctl.incr/v1", &["incr"]),
        document::<exists::Answer>("kvctl.exists/v1", &["exists"]),
        answer::<Vec<ls::Listed>>("kvctl.ls/v1", &["ls"]),
        document::<sets::Changed>("kvctl.sadd/v1", &["sadd"]),
        document::<sets::Changed>("kvctl.srem/v1", &["srem"]),
        answer::<Vec<sets::Member>>("kvctl.smembers/v1", &["smembers"]),
        answer::<Vec<siblings::Conflict>>("kvctl.siblings.list/v1", &["siblings list"]),
        answer::<locate::Located>("kvctl.locate/v1", &["locate"]),
        document::<load::Unloaded>("kvctl.load/v1", &["load", "backup restore"]),
        document::<dump::Line>("kvctl.dump/v1", &["dump"]),
        answer::<Vec<backup::BackupJson>>("kvctl.backup.create/v1", &["backup create"]),
        answer::<Vec<backup::BackupJson>>("kvctl.backup.list/v1", &["backup list"]),
        answer::<backup::Verified>("kvctl.backup.verify/v1", &["backup verify"]),
        answer::<bench::Json>("kvctl.bench/v1", &["bench"]),
        answer::<status::Status>("kvctl.status/v1", &["status"]),
        answer::<Vec<events::Seen>>("kvctl.events/v1", &["events"]),
        answer::<Vec<hot::Hottest>>("kvctl.hot/v1", &["hot"]),
        answer::<check::Report>("kvctl.check/v1", &["check"]),
        answer::<Vec<nodes::Node>>("kvctl.nodes.list/v1", &["nodes list"]),
        answer::<nodes::Node>("kvctl.nodes.show/v1", &["nodes show"]),
        answer::<members::Drained>("kvctl.nodes.drain/v1", &["nodes drain"]),
        answer::<members::Drained>("kvctl.nodes.undrain/v1", &["nodes undrain"]),
        answer::<members::Waited>("kvctl.nodes.wait/v1", &["nodes wait"]),
        answer::<ring::Ring>("kvctl.ring.show/v1", &["ring show"]),
        answer::<Vec<history::Past>>("kvctl.ring.history/v1", &["ring history"]),
        answer::<export::Layout>("kvctl.ring.export/v1", &["ring export"]),
        answer::<Vec<views::Opinion>>("kvctl.ring.views/v1", &["ring views"]),
        answer::<Vec<KeyspaceJson>>("kvctl.keyspaces.list/v1", &["keyspaces list"]),
        answer::<KeyspaceJson>("kvctl.keyspaces.show/v1", &["keyspaces show"]),
        answer::<KeyspaceJson>("kvctl.keyspaces.create/v1", &["keyspaces create"]),
        answer::<quorum::Show>("kvctl.quorum.show/v1", &["quorum show"]),
        answer::<explain::Explained>("kvctl.quorum.explain/v1", &["quorum explain"]),
        answer::<quorum::WhatIf>("kvctl.quorum.what_if/v1", &["quorum what-if"]),
        Document {
            commands: [&["plan create", "plan show"], &CHANGES[..]].concat(),
            ..answer::<Plan>("kvctl.plan/v1", &[])
        },
        answer::<Vec<plan::DifferenceJson>>("kvctl.plan.diff/v1", &["plan diff"]),
        answer::<Vec<op_view::OpJson>>("kvctl.ops.list/v1", &["ops list"]),
        Document {
            commands: [&STEERING[..], &CHANGES].concat(),
            ..answer::<op_view::OpJson>("kvctl.ops.show/v1", &[])
        },
        answer::<Vec<scrub::ScrubJson>>("kvctl.scrub.start/v1", &["scrub start"]),
        answer::<Vec<scrub::ScrubJson>>("kvctl.scrub.status/v1", &["scrub status"]),
        answer::<Vec<hints::HintJson>>("kvctl.hints/v1", &HINTS),
        answer::<Vec<compact::CompactJson>>("kvctl.compact.start/v1", &["compact start"]),
        answer::<Vec<compact::CompactJson>>("kvctl.compact.status/v1", &["compact status"]),
        answer::<Vec<certs::CertJson>>("kvctl.certs.list/v1", &["certs list"]),
        answer::<Vec<certs::CertJson>>("kvctl.certs.reload/v1", &["certs reload"]),
        answer::<Vec<repair::RepairJson>>("kvctl.repair.start/v1", &["repair start"]),
        answer::<Vec<repair::RepairJson>>("kvctl.repair.status/v1", &["repair status"]),
        answer::<Vec<gc::GcJson>>("kvctl.gc.run/v1", &["gc run"]),
        answer::<Vec<gc::GcJson>>("kvctl.gc.status/v1", &["gc status"]),
        answer::<Vec<nodes::Node>>("kvctl.cluster.init/v1", &["cluster init"]),
        answer::<Vec<Listed>>("kvctl.schema/v1", &["schema"]),
        answer::<debug::Bundle>("kvctl.debug.bundle/v1", &["debug bundle"]),
        answer::<version::Version>("kvctl.version/v1", &["version"]),
        document::<Reported>("kvctl.error/v1", &[]),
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
    fn a_command_and_its_document_are_both_names() {
        assert_eq!(plain("kvctl.quorum.what_if/v1"), plain("quorum what-if"));
        assert_ne!(plain("nodes list"), plain("nodes show"));
    }
}
