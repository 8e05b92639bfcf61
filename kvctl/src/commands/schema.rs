//! `schema`: prints the JSON Schema of `-o json` output, generated from the output types.

use super::bulk::{backup, bench, dump, load};
use super::cluster::{
    check, clients, debug, events, export, history, hot, locate, node_json, op_view, regions, ring,
    status, views,
};
use super::data::{delete, exists, get, incr, ls, sets, siblings, watch, write};
use super::maintenance::{acknowledge_loss, certs, compact, gc, hints, lost_keys, repair, scrub};
use super::topology::{explain, members, plan, quorum, redis};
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

/// Commands that change the cluster. Their JSON output is either a change plan or the admin
/// operation that applies the plan.
const CHANGE_COMMANDS: [&str; 19] = [
    "apply",
    "cluster set",
    "nodes add",
    "nodes remove",
    "regions rename",
    "regions remove",
    "nodes replace",
    "nodes set",
    "nodes hold",
    "rebalance",
    "quorum set",
    "keyspaces set",
    "keyspaces truncate",
    "keyspaces delete",
    "redis create",
    "redis map",
    "redis unmap",
    "ops cancel",
    "plan apply",
];

/// Commands whose JSON output is a single admin operation.
const OP_COMMANDS: [&str; 5] = ["ops show", "ops wait", "ops pause", "ops resume", "ops throttle"];

const HINT_COMMANDS: [&str; 5] =
    ["hints list", "hints pause", "hints resume", "hints replay", "hints drop"];

/// A type of JSON document that kvctl prints, together with the commands that print it.
struct DocumentType {
    name: &'static str,
    commands: Vec<&'static str>,
    describe: fn(&mut SchemaGenerator) -> Schema,
}

/// One entry in the list of schemas printed by `kvctl schema`.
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
        return list_schemas(settings);
    }
    let requested = normalize_name(&name.join(" "));
    let mut found = all_document_types();
    found.retain(|it| {
        normalize_name(it.name) == requested
            || it.commands.iter().any(|c| normalize_name(c) == requested)
    });
    if found.is_empty() {
        let message = format!("no schema found for {}", name.join(" "));
        return Err(Failure::new(Exit::NotFound, "SCHEMA_UNKNOWN", message)
            .why("expected a schema name or the name of a command that prints JSON")
            .advice("kvctl schema"));
    }
    output::print_json(settings, &build_combined_schema(&found))?;
    Ok(Exit::Ok)
}

/// Normalizes a name so that `quorum what-if` and `kvctl.quorum.what_if/v1` compare equal.
fn normalize_name(name: &str) -> String {
    let name = name.strip_prefix("kvctl.").unwrap_or(name);
    name.strip_suffix("/v1").unwrap_or(name).replace(['.', '_', '-'], " ")
}

/// Builds a single schema that matches any of `documents`. Subschemas are inlined so that each
/// alternative is self-contained.
fn build_combined_schema(documents: &[DocumentType]) -> Schema {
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

fn list_schemas(settings: &Settings) -> Result<Exit, Failure> {
    let mut listed: Vec<SchemaEntry> = Vec::new();
    for DocumentType { name, commands, .. } in all_document_types() {
        // A schema with two document types has two consecutive entries.
        if listed.last().is_none_or(|last| last.schema != name) {
            listed.push(SchemaEntry { schema: name, commands });
        }
    }
    let mut table = Table::new(&["SCHEMA", "COMMANDS"]);
    for SchemaEntry { schema, commands } in &listed {
        table.add_row(vec![(*schema).into(), commands.join(", ").into()]);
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

fn describe_document<T: JsonSchema>(name: &'static str, commands: &[&'static str]) -> DocumentType {
    DocumentType { name, commands: commands.to_vec(), describe: T::json_schema }
}

/// Creates the `DocumentType` for JSON output that consists of a `T` wrapped in the common envelope
/// of cluster metadata.
fn describe_enveloped_document<T: JsonSchema>(
    name: &'static str,
    commands: &[&'static str],
) -> DocumentType {
    describe_document::<Envelope<T>>(name, commands)
}

fn all_document_types() -> Vec<DocumentType> {
    vec![
        describe_document::<get::GetOutput>("kvctl.get/v1", &["get"]),
        describe_document::<write::WriteOutput>("kvctl.put/v1", &["put"]),
        describe_document::<write::WriteOutput>("kvctl.delete/v1", &["delete"]),
        describe_document::<delete::KeyAbsent>("kvctl.delete/v1", &["delete"]),
        describe_document::<delete::PrefixDeleteOutput>("kvctl.delete.prefix/v1", &["delete"]),
        describe_document::<write::WriteOutput>("kvctl.edit/v1", &["edit"]),
        describe_document::<write::WriteOutput>("kvctl.touch/v1", &["touch"]),
        describe_document::<write::WriteOutput>("kvctl.resolve/v1", &["resolve"]),
        describe_document::<incr::IncrOutput>("kvctl.incr/v1", &["incr"]),
        describe_document::<exists::ExistsOutput>("kvctl.exists/v1", &["exists"]),
        describe_enveloped_document::<Vec<ls::ListedKey>>("kvctl.ls/v1", &["ls"]),
        describe_document::<watch::WatchEvent>("kvctl.watch/v1", &["watch"]),
        describe_document::<sets::SetChangeOutput>("kvctl.sadd/v1", &["sadd"]),
        describe_document::<sets::SetChangeOutput>("kvctl.srem/v1", &["srem"]),
        describe_enveloped_document::<Vec<sets::Member>>("kvctl.smembers/v1", &["smembers"]),
        describe_enveloped_document::<Vec<siblings::Conflict>>(
            "kvctl.siblings.list/v1",
            &["siblings list"],
        ),
        describe_enveloped_document::<locate::KeyLocation>("kvctl.locate/v1", &["locate"]),
        describe_document::<load::FailedKey>("kvctl.load/v1", &["load", "backup restore"]),
        describe_enveloped_document::<load::LoadReport>(
            "kvctl.load.report/v1",
            &["load", "backup restore"],
        ),
        describe_document::<dump::Line>("kvctl.dump/v1", &["dump"]),
        describe_enveloped_document::<Vec<backup::BackupJson>>(
            "kvctl.backup.create/v1",
            &["backup create"],
        ),
        describe_enveloped_document::<Vec<backup::BackupJson>>(
            "kvctl.backup.list/v1",
            &["backup list"],
        ),
        describe_enveloped_document::<backup::VerifyReport>(
            "kvctl.backup.verify/v1",
            &["backup verify"],
        ),
        describe_enveloped_document::<Vec<backup::RestorePreview>>(
            "kvctl.backup.restore.dry_run/v1",
            &["backup restore"],
        ),
        describe_enveloped_document::<Vec<backup::PruneDecision>>(
            "kvctl.backup.prune/v1",
            &["backup prune"],
        ),
        describe_enveloped_document::<bench::BenchReport>("kvctl.bench/v1", &["bench"]),
        describe_enveloped_document::<bench::CleanResult>("kvctl.bench.clean/v1", &["bench"]),
        describe_enveloped_document::<status::Status>("kvctl.status/v1", &["status"]),
        describe_enveloped_document::<Vec<events::ObservedEvent>>("kvctl.events/v1", &["events"]),
        describe_enveloped_document::<Vec<regions::Region>>(
            "kvctl.regions.list/v1",
            &["regions list"],
        ),
        describe_enveloped_document::<Vec<regions::Link>>(
            "kvctl.regions.links/v1",
            &["regions links"],
        ),
        describe_enveloped_document::<Vec<redis::Database>>("kvctl.redis.list/v1", &["redis list"]),
        describe_enveloped_document::<Vec<hot::HotEntry>>("kvctl.hot/v1", &["hot"]),
        describe_enveloped_document::<check::Report>("kvctl.check/v1", &["check"]),
        describe_enveloped_document::<check::Report>("kvctl.doctor/v1", &["doctor"]),
        describe_enveloped_document::<clients::TrafficJson>("kvctl.clients/v1", &["clients"]),
        describe_enveloped_document::<Vec<super::topology::restart::RestartJson>>(
            "kvctl.nodes.restart/v1",
            &["nodes restart"],
        ),
        describe_enveloped_document::<Vec<node_json::Node>>("kvctl.nodes.list/v1", &["nodes list"]),
        describe_enveloped_document::<node_json::Node>("kvctl.nodes.show/v1", &["nodes show"]),
        describe_enveloped_document::<members::DrainStatus>(
            "kvctl.nodes.drain/v1",
            &["nodes drain"],
        ),
        describe_enveloped_document::<members::DrainStatus>(
            "kvctl.nodes.undrain/v1",
            &["nodes undrain"],
        ),
        describe_enveloped_document::<members::WaitResult>("kvctl.nodes.wait/v1", &["nodes wait"]),
        describe_enveloped_document::<ring::Ring>("kvctl.ring.show/v1", &["ring show"]),
        describe_enveloped_document::<Vec<history::RingVersion>>(
            "kvctl.ring.history/v1",
            &["ring history"],
        ),
        describe_enveloped_document::<export::Layout>("kvctl.ring.export/v1", &["ring export"]),
        describe_enveloped_document::<Vec<views::PeerStates>>(
            "kvctl.ring.views/v1",
            &["ring views"],
        ),
        describe_enveloped_document::<Vec<KeyspaceJson>>(
            "kvctl.keyspaces.list/v1",
            &["keyspaces list"],
        ),
        describe_enveloped_document::<KeyspaceJson>("kvctl.keyspaces.show/v1", &["keyspaces show"]),
        describe_enveloped_document::<KeyspaceJson>(
            "kvctl.keyspaces.create/v1",
            &["keyspaces create"],
        ),
        describe_enveloped_document::<quorum::QuorumShowOutput>(
            "kvctl.quorum.show/v1",
            &["quorum show"],
        ),
        describe_enveloped_document::<explain::QuorumExplanation>(
            "kvctl.quorum.explain/v1",
            &["quorum explain"],
        ),
        describe_enveloped_document::<quorum::QuorumWhatIfOutput>(
            "kvctl.quorum.what_if/v1",
            &["quorum what-if"],
        ),
        DocumentType {
            commands: [&["plan create", "plan show"], &CHANGE_COMMANDS[..]].concat(),
            ..describe_enveloped_document::<Plan>("kvctl.plan/v1", &[])
        },
        describe_enveloped_document::<Vec<plan::DifferenceJson>>(
            "kvctl.plan.diff/v1",
            &["plan diff"],
        ),
        describe_enveloped_document::<plan::DiscardResult>(
            "kvctl.plan.discard/v1",
            &["plan discard"],
        ),
        describe_enveloped_document::<Vec<op_view::OpJson>>("kvctl.ops.list/v1", &["ops list"]),
        DocumentType {
            commands: [&OP_COMMANDS[..], &CHANGE_COMMANDS].concat(),
            ..describe_enveloped_document::<op_view::OpJson>("kvctl.ops.show/v1", &[])
        },
        describe_enveloped_document::<Vec<scrub::ScrubJson>>(
            "kvctl.scrub.start/v1",
            &["scrub start"],
        ),
        describe_enveloped_document::<Vec<scrub::ScrubJson>>(
            "kvctl.scrub.status/v1",
            &["scrub status"],
        ),
        describe_enveloped_document::<Vec<acknowledge_loss::LossJson>>(
            "kvctl.nodes.acknowledge-loss/v1",
            &["nodes acknowledge-loss"],
        ),
        describe_enveloped_document::<lost_keys::LostKeysJson>(
            "kvctl.lost-keys/v1",
            &["lost-keys"],
        ),
        describe_enveloped_document::<Vec<hints::HintJson>>("kvctl.hints/v1", &HINT_COMMANDS),
        describe_enveloped_document::<Vec<compact::CompactJson>>(
            "kvctl.compact.start/v1",
            &["compact start"],
        ),
        describe_enveloped_document::<Vec<compact::CompactJson>>(
            "kvctl.compact.status/v1",
            &["compact status"],
        ),
        describe_enveloped_document::<Vec<certs::CertJson>>("kvctl.certs.list/v1", &["certs list"]),
        describe_enveloped_document::<Vec<certs::CertJson>>(
            "kvctl.certs.reload/v1",
            &["certs reload"],
        ),
        describe_enveloped_document::<Vec<repair::RepairJson>>(
            "kvctl.repair.start/v1",
            &["repair start"],
        ),
        describe_enveloped_document::<Vec<repair::RepairJson>>(
            "kvctl.repair.status/v1",
            &["repair status"],
        ),
        describe_enveloped_document::<Vec<gc::GcJson>>("kvctl.gc.run/v1", &["gc run"]),
        describe_enveloped_document::<Vec<gc::GcJson>>("kvctl.gc.status/v1", &["gc status"]),
        describe_enveloped_document::<Vec<node_json::Node>>(
            "kvctl.cluster.init/v1",
            &["cluster init"],
        ),
        describe_enveloped_document::<export::SettingsJson>(
            "kvctl.cluster.settings/v1",
            &["cluster settings"],
        ),
        describe_enveloped_document::<Vec<SchemaEntry>>("kvctl.schema/v1", &["schema"]),
        describe_enveloped_document::<debug::Bundle>("kvctl.debug.bundle/v1", &["debug bundle"]),
        describe_enveloped_document::<version::Version>("kvctl.version/v1", &["version"]),
        describe_document::<ErrorDocument>("kvctl.error/v1", &[]),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::Cli;
    use clap::CommandFactory;

    #[test]
    fn every_command_that_prints_json_has_a_schema() {
        fn collect_leaf_commands(command: &clap::Command, path: &str, all: &mut Vec<String>) {
            for command in command.get_subcommands() {
                let path = format!("{path} {}", command.get_name()).trim().to_owned();
                match command.has_subcommands() {
                    true => collect_leaf_commands(command, &path, all),
                    false => all.push(path),
                }
            }
        }
        let mut all = Vec::new();
        collect_leaf_commands(&Cli::command(), "", &mut all);
        let described: Vec<&str> =
            all_document_types().into_iter().flat_map(|it| it.commands).collect();
        all.retain(|command| !described.contains(&command.as_str()));
        assert_eq!(all, ["plan export", "completions", "man", "help"]);
    }

    #[test]
    fn command_name_and_schema_name_normalize_to_the_same_string() {
        assert_eq!(normalize_name("kvctl.quorum.what_if/v1"), normalize_name("quorum what-if"));
        assert_ne!(normalize_name("nodes list"), normalize_name("nodes show"));
    }
}
