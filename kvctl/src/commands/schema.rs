//! `schema`: prints the JSON Schema of `-o json` output, generated from the output types.

use super::{Cli, Command, Dispatch};
use crate::command::{JSON_ONLY, Properties, READ, Run};
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::{ErrorDocument, Failure};
use crate::exit::Exit;
use crate::output::table::Table;
use crate::output::{self, CommandResult, Envelope, Schema};
use clap::{Args, CommandFactory};
use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, json_schema};
use serde::Serialize;
use serde_json::json;

const SCHEMA: Schema = Schema::enveloped::<Vec<SchemaEntry>>("kvctl.schema/v1");

/// One entry in the list of schemas printed by `kvctl schema`.
#[derive(Debug, JsonSchema, Serialize)]
struct SchemaEntry {
    schema: &'static str,
    /// The commands that print documents with this schema.
    commands: Vec<String>,
}

/// A type of JSON document, and the commands that print it.
struct DocumentType {
    schema: Schema,
    commands: Vec<String>,
}

/// Print the JSON Schema of a command's JSON output
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kvctl schema\n  kvctl schema nodes list\n  kvctl schema \
             kvctl.status/v1 | jq .properties.data.properties.verdict\n  kvctl schema \
             error            # schema of errors printed to stderr")]
pub(crate) struct SchemaArgs {
    /// Schema to print. Specify a command such as `nodes list`, or the value of the `schema`
    /// field in a command's JSON output. Omit it to list all schemas
    #[arg(value_name = "NAME")]
    name: Vec<String>,
}

impl Run for SchemaArgs {
    const PROPERTIES: Properties = READ;
    const SCHEMAS: &[Schema] = &[SCHEMA];

    fn properties(&self) -> Properties {
        if self.name.is_empty() { Self::PROPERTIES } else { READ.printing(JSON_ONLY) }
    }

    async fn run(self, settings: &Settings, _: &Connection) -> Result<Exit, Failure> {
        let name = self.name.as_slice();
        if name.is_empty() {
            return list_schemas(settings);
        }
        let requested = normalize_name(&name.join(" "));
        let mut found = all_document_types();
        found.retain(|it| {
            normalize_name(it.schema.name) == requested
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
}

/// Returns the document types in the order of the commands that first print them.
fn all_document_types() -> Vec<DocumentType> {
    let mut printed = Vec::new();
    Command::collect_schemas(&Cli::command(), "", &mut printed);
    let mut documents: Vec<DocumentType> = Vec::new();
    for (command, schema) in printed {
        let identity = |schema: Schema| (schema.name, schema.type_id);
        match documents.iter_mut().find(|known| identity(known.schema) == identity(schema)) {
            Some(known) => known.commands.push(command),
            None => documents.push(DocumentType { schema, commands: vec![command] }),
        }
    }
    let error = Schema::bare::<ErrorDocument>("kvctl.error/v1");
    documents.push(DocumentType { schema: error, commands: Vec::new() });
    documents
}

/// Normalizes a name so that `quorum what-if` and `kvctl.quorum.what_if/v1` compare equal.
fn normalize_name(name: &str) -> String {
    let name = name.strip_prefix("kvctl.").unwrap_or(name);
    name.strip_suffix("/v1").unwrap_or(name).replace(['.', '_', '-'], " ")
}

/// Builds a single schema that matches any of `documents`. Subschemas are inlined so that each
/// alternative is self-contained.
fn build_combined_schema(documents: &[DocumentType]) -> schemars::Schema {
    let settings = SchemaSettings::draft2020_12().for_serialize();
    let mut generator = settings.with(|it| it.inline_subschemas = true).into_generator();
    let mut described = documents.iter().map(|document| {
        let mut schema = (document.schema.describe)(&mut generator);
        if let Some(name) = schema.pointer_mut("/properties/schema") {
            *name = json!({ "const": document.schema.name });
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
    for DocumentType { schema: Schema { name, .. }, commands } in all_document_types() {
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
        envelope: &Envelope::without_cluster(SCHEMA.name, listed),
        heading: String::new(),
        table,
    };
    answer.print(settings)?;
    Ok(Exit::Ok)
}

#[cfg(test)]
mod tests {
    use super::*;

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
        let described: Vec<String> =
            all_document_types().into_iter().flat_map(|it| it.commands).collect();
        all.retain(|command| !described.contains(command));
        assert_eq!(all, ["plan export", "completions", "man", "help"]);
    }

    #[test]
    fn command_name_and_schema_name_normalize_to_the_same_string() {
        assert_eq!(normalize_name("kvctl.quorum.what_if/v1"), normalize_name("quorum what-if"));
        assert_ne!(normalize_name("nodes list"), normalize_name("nodes show"));
    }
}
