//! The interface that every command implements.

use crate::args::format::Format::{self, Json, Jsonl, Name, Name0, Table, Tsv, Wide};
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::Schema;

/// A command without subcommands. It is implemented by the command's arguments, whose doc comments
/// are its help.
pub(crate) trait Run: clap::Args {
    const PROPERTIES: Properties;

    /// The types of the JSON documents that the command prints.
    const SCHEMAS: &[Schema];

    /// Returns the properties, which an argument such as `--follow` can change.
    fn properties(&self) -> Properties {
        Self::PROPERTIES
    }

    /// Rejects arguments that are valid but probably a mistake. This precedes reading the settings.
    fn validate(&self) -> Result<(), Failure> {
        Ok(())
    }

    fn run(
        self,
        settings: &Settings,
        connection: &Connection,
    ) -> impl Future<Output = Result<Exit, Failure>> + Send;
}

const ALL_TABULAR: &[Format] = &[Table, Wide, Json, Jsonl, Tsv, Name, Name0];
pub(crate) const TEXT_OR_JSON: &[Format] = &[Table, Json, Jsonl];
pub(crate) const JSON_ONLY: &[Format] = &[Json, Jsonl];
pub(crate) const TEXT_ONLY: &[Format] = &[Table];

/// What kvctl must know about a command before it runs it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Properties {
    /// Whether the command leaves the cluster, its data and its backups unchanged.
    pub is_read_only: bool,
    /// The supported output formats. `table` also stands for plain text, and for no output.
    pub formats: &'static [Format],
    /// Whether `--keyspace` selects what the command operates on.
    pub uses_keyspace: bool,
    /// Whether `--consistency` and `--local-region` apply.
    pub sends_key_requests: bool,
    /// Whether `--timeout` limits the total wait for a condition rather than one request.
    pub waits: bool,
    /// Whether the command prints events until it is stopped.
    pub streams: bool,
    /// Whether the command starts an editor.
    pub needs_terminal: bool,
}

pub(crate) const READ: Properties = Properties {
    is_read_only: true,
    formats: ALL_TABULAR,
    uses_keyspace: false,
    sends_key_requests: false,
    waits: false,
    streams: false,
    needs_terminal: false,
};
pub(crate) const CHANGE: Properties = Properties { is_read_only: false, ..READ };

pub(crate) const READ_KEYSPACE: Properties = Properties { uses_keyspace: true, ..READ };
pub(crate) const READ_KEYS: Properties = Properties { sends_key_requests: true, ..READ_KEYSPACE };
pub(crate) const CHANGE_KEYS: Properties =
    Properties { is_read_only: false, formats: TEXT_OR_JSON, ..READ_KEYS };

impl Properties {
    pub(crate) const fn printing(self, formats: &'static [Format]) -> Self {
        Self { formats, ..self }
    }

    pub(crate) const fn waiting(self) -> Self {
        Self { waits: true, ..self }
    }

    pub(crate) const fn streaming(self) -> Self {
        Self { streams: true, ..self }
    }
}
