//! Output formatting. Results are printed to stdout as a table, JSON, JSON Lines, TSV or a list of
//! names, and informational messages are printed to stderr.

pub(crate) mod names;
mod pages;
pub(crate) mod progress;
mod schema;
pub(crate) mod screen;
pub(crate) mod table;

use crate::advice;
use crate::args::format::Format;
use crate::config::Settings;
use crate::error::Failure;
use crate::exit::Exit;
use crate::printable::escape_control_chars;
use crate::time::format_rfc3339;
use proto::format::hex;
use proto::v1::ClusterView;
use schemars::JsonSchema;
use serde::Serialize;
use std::io::{self, ErrorKind, Write};
use table::{Table, wrap_text};

pub(crate) use names::Names;
pub(crate) use pages::PagePrinter;
pub(crate) use schema::Schema;

/// The top-level JSON object that wraps a command's result with its schema name and cluster
/// metadata.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct Envelope<T> {
    pub schema: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<ClusterName>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub viewpoint: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ring: Option<String>,
    pub observed_at: String,
    /// Whether a limit truncated the listing. Present only for listings that have a limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub truncated: Option<bool>,
    pub data: T,
}

/// The name and ID of a cluster.
#[derive(Clone, Debug, JsonSchema, Serialize)]
pub(crate) struct ClusterName {
    pub name: String,
    pub id: String,
}

impl<T> Envelope<T> {
    /// Creates an envelope with the metadata of a cluster view.
    pub(crate) fn from_view(schema: &'static str, view: &ClusterView, data: T) -> Self {
        Self {
            schema,
            cluster: Some(ClusterName { name: view.name.clone(), id: hex(&view.id) }),
            viewpoint: Some(view.viewpoint.clone()),
            ring: view.layout.as_ref().map(|layout| layout.depth.to_string()),
            observed_at: format_rfc3339(view.observed_at_ms),
            truncated: None,
            data,
        }
    }

    /// Creates an envelope without cluster metadata.
    pub(crate) fn without_cluster(schema: &'static str, data: T) -> Self {
        Self {
            schema,
            cluster: None,
            viewpoint: None,
            ring: None,
            observed_at: format_rfc3339(crate::time::now_ms()),
            truncated: None,
            data,
        }
    }

    /// Records whether a limit truncated the listing. The command must also report a truncated
    /// listing with [`warn_incomplete`], because most formats do not print the envelope.
    pub(crate) fn with_truncation(self, is_truncated: bool) -> Self {
        Self { truncated: Some(is_truncated), ..self }
    }
}

/// How much of a result the selected format shows. A command need not fetch more than that.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Detail {
    /// Text for people, which may omit entries.
    Summary,
    /// Text for people, with every entry and column.
    Wide,
    /// Exact output for programs.
    Exact,
}

impl Detail {
    pub(crate) fn of(settings: &Settings) -> Self {
        match settings.format {
            Format::Table | Format::Raw | Format::Svg => Self::Summary,
            Format::Wide => Self::Wide,
            Format::Json | Format::Jsonl | Format::Tsv | Format::Name | Format::Name0 => {
                Self::Exact
            }
        }
    }
}

/// The result of a command, with the data needed to render it in any output format.
pub(crate) struct CommandResult<'a, T> {
    pub envelope: &'a Envelope<T>,
    /// Text printed above the table in human-readable output.
    pub heading: String,
    pub table: Table,
    /// The names that `-o name` and `-o name0` print.
    pub names: Names,
}

impl<T: Serialize> CommandResult<'_, T> {
    /// Prints the result in the selected format.
    pub(crate) fn print(&self, settings: &Settings) -> Result<(), Failure> {
        write(&self.render(settings)?)
    }

    /// Prints the result, with `text` in place of the heading and the table in the formats for people.
    pub(crate) fn print_as(&self, settings: &Settings, text: &str) -> Result<(), Failure> {
        if Detail::of(settings) == Detail::Exact {
            return self.print(settings);
        }
        write(text.as_bytes())
    }

    /// Prints the result, followed by `footer` in the formats for people.
    pub(crate) fn print_with_footer(
        &self,
        settings: &Settings,
        footer: &str,
    ) -> Result<(), Failure> {
        self.print_as(settings, &(render_text(settings, &self.heading, &self.table) + footer))
    }

    /// Renders the result in the selected format.
    pub(crate) fn render(&self, settings: &Settings) -> Result<Vec<u8>, Failure> {
        render(settings, &self.envelope.erased(), &self.heading, &self.table, &self.names)
    }
}

/// A type-erased serializable value. Type erasure lets the JSON serializers be compiled once
/// instead of once for each command's result type.
type ErasedValue<'a> = &'a dyn erased_serde::Serialize;

impl<T: Serialize> Envelope<T> {
    fn erased(&self) -> Envelope<ErasedValue<'_>> {
        Envelope {
            schema: self.schema,
            cluster: self.cluster.clone(),
            viewpoint: self.viewpoint.clone(),
            ring: self.ring.clone(),
            observed_at: self.observed_at.clone(),
            truncated: self.truncated,
            data: &self.data,
        }
    }
}

fn render(
    settings: &Settings,
    envelope: &Envelope<ErasedValue<'_>>,
    heading: &str,
    table: &Table,
    names: &Names,
) -> Result<Vec<u8>, Failure> {
    let text = match settings.format {
        Format::Json => to_pretty_json(envelope)?,
        Format::Jsonl => to_json_lines(envelope)?,
        Format::Tsv => table.render_tsv(),
        Format::Name | Format::Name0 => return names.render(settings),
        Format::Table | Format::Wide | Format::Raw | Format::Svg => {
            render_text(settings, heading, table)
        }
    };
    Ok(text.into_bytes())
}

/// Renders a heading and a table for people.
pub(crate) fn render_text(settings: &Settings, heading: &str, table: &Table) -> String {
    let heading = match settings.stdout.columns {
        Some(columns) => wrap_heading(heading, columns),
        None => heading.to_owned(),
    };
    heading + &table.render(settings.format == Format::Wide, settings.stdout)
}

/// Word-wraps `text` to a width of `columns`. Indented lines are not wrapped, because they contain
/// diagrams or commands that the user may copy.
fn wrap_heading(text: &str, columns: usize) -> String {
    let stays = |line: &str| line.starts_with(' ') || console::measure_text_width(line) <= columns;
    let line = |line: &str| match stays(line) {
        true => format!("{line}\n"),
        false => wrap_text(line, columns.saturating_sub(2)).join("\n  ") + "\n",
    };
    text.lines().map(line).collect()
}

/// Serializes a value as an indented JSON document with a trailing newline.
pub(crate) fn to_pretty_json(value: ErasedValue<'_>) -> Result<String, Failure> {
    let text = serde_json::to_string_pretty(value);
    text.map(|text| text + "\n").map_err(|error| Failure::internal(error.to_string()))
}

/// Serializes a value as one line of JSON. This function is generic rather than type-erased because
/// `dump` calls it for every record.
pub(crate) fn to_json_line(value: &impl Serialize) -> Result<String, Failure> {
    let text = serde_json::to_string(value);
    text.map(|text| text + "\n").map_err(|error| Failure::internal(error.to_string()))
}

/// Prints a value as JSON or JSONL, depending on the selected format.
pub(crate) fn print_json(settings: &Settings, value: ErasedValue<'_>) -> Result<(), Failure> {
    let text = match settings.format {
        Format::Jsonl => to_json_line(&value)?,
        _ => to_pretty_json(value)?,
    };
    write(text.as_bytes())
}

/// Prints a result that has no table: `document` in a JSON format, and otherwise `text`.
pub(crate) fn print_reply(
    settings: &Settings,
    document: ErasedValue<'_>,
    text: &str,
) -> Result<(), Failure> {
    if settings.format.is_json() { print_json(settings, document) } else { write(text.as_bytes()) }
}

/// Writes bytes to stdout. All output must use this function, so that a broken pipe terminates the
/// command without an error message.
pub(crate) fn write(bytes: &[u8]) -> Result<(), Failure> {
    let mut stdout = io::stdout().lock();
    stdout.write_all(bytes).and_then(|()| stdout.flush()).map_err(|error| match error.kind() {
        ErrorKind::BrokenPipe => Failure::broken_pipe(),
        _ => Failure::new(Exit::Internal, "STDOUT", format!("failed to write to stdout: {error}")),
    })
}

/// Prints an informational message on stderr, ignoring write errors.
pub(crate) fn print_note(settings: &Settings, text: &str) {
    if !settings.quiet {
        write_stderr_line(text);
    }
}

/// Reports on stderr that a listing is incomplete. `--quiet` does not suppress the message, because
/// a script would otherwise mistake a part for the whole.
pub(crate) fn warn_incomplete(text: &str) {
    write_stderr_line(text);
}

/// Reports that `--limit` truncated a listing.
pub(crate) fn warn_truncated(limit: u32) {
    warn_incomplete(&format!("output truncated to {limit} entries; use --limit to show more"));
}

fn write_stderr_line(text: &str) {
    let _ = writeln!(io::stderr(), "{}", escape_control_chars(&advice::add_current_flags(text)));
}

/// Returns whether JSON output was requested, by scanning the raw arguments and environment. This
/// determines the format of errors that occur before argument parsing succeeds.
pub(crate) fn is_json_requested() -> bool {
    let args: Vec<String> = crate::args::translate::process_args()
        .iter()
        .map(|arg| arg.to_string_lossy().into_owned())
        .collect();
    args_request_json(&args, std::env::var("KVCTL_OUTPUT").ok().as_deref())
}

fn args_request_json(args: &[String], env: Option<&str>) -> bool {
    let json = |format: &str| format == "json" || format == "jsonl";
    let flag = args.iter().enumerate().find_map(|(at, arg)| match arg.as_str() {
        "-o" | "--output" => args.get(at + 1).map(String::as_str),
        arg => arg
            .strip_prefix("--output=")
            .or_else(|| arg.strip_prefix("-o").filter(|_| !arg.starts_with("--"))),
    });
    flag.or(env).is_some_and(json)
}

/// Serializes a result as JSON Lines. A list produces one line per element, and any other result
/// produces a single line containing the whole envelope.
fn to_json_lines(envelope: &Envelope<ErasedValue<'_>>) -> Result<String, Failure> {
    let data = serde_json::to_value(envelope.data)
        .map_err(|error| Failure::internal(error.to_string()))?;
    match data {
        serde_json::Value::Array(elements) => elements.iter().map(to_json_line).collect(),
        _ => to_json_line(envelope),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::LayoutRef;

    #[test]
    fn envelope_contains_cluster_connected_node_and_ring() {
        let view = ClusterView {
            name: "prod".into(),
            id: vec![0x5d; 16].into(),
            viewpoint: "n3".into(),
            observed_at_ms: 1_795_442_527_000,
            layout: Some(LayoutRef { depth: 118, ..Default::default() }),
            ..Default::default()
        };
        let envelope = Envelope::from_view("kvctl.test/v1", &view, [1, 2]);
        assert_eq!(
            serde_json::to_value(&envelope).unwrap(),
            serde_json::json!({
                "schema": "kvctl.test/v1",
                "cluster": {"name": "prod", "id": "5d".repeat(16)},
                "viewpoint": "n3",
                "ring": "118",
                "observed_at": "2026-11-23T14:02:07.000Z",
                "data": [1, 2],
            })
        );
        assert_eq!(to_json_lines(&envelope.erased()).unwrap(), "1\n2\n");
        let bare = serde_json::to_value(Envelope::without_cluster("kvctl.test/v1", "x")).unwrap();
        assert!(bare.get("cluster").is_none() && bare.get("ring").is_none());
    }

    #[test]
    fn prose_is_wrapped_but_commands_are_not() {
        let text = "\x1b[33mDEGRADED\x1b[0m  n3 down: reads ok\n  next  kvctl nodes show n3\n";
        assert_eq!(
            wrap_heading(text, 20),
            "\x1b[33mDEGRADED\x1b[0m  n3 down:\n  reads ok\n  next  kvctl nodes show n3\n"
        );
        assert_eq!(wrap_heading(text, 80), text);
    }

    #[test]
    fn json_format_is_detected_before_argument_parsing() {
        let asks = |line: &str, env| {
            let args: Vec<String> = line.split(' ').map(str::to_owned).collect();
            args_request_json(&args, env)
        };
        assert!(asks("kvctl -o json", None) && asks("kvctl -ojsonl", None));
        assert!(asks("kvctl --output=json", None) && asks("kvctl", Some("json")));
        assert!(!asks("kvctl -o table", Some("json")) && !asks("kvctl --out json", None));
    }
}
