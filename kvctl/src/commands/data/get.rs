//! `get`: reads one or more keys. A single value is printed as is. If a key has siblings, kvctl
//! does not choose between them automatically.

use super::participants::{QuorumJson, build_explain_table};
use crate::args::KeyArgs;
use crate::args::format::Format;
use crate::command::{Properties, READ_KEYS, Run};
use crate::config::Settings;
use crate::connection::{Connection, RetryPolicy, Route, server_timeout_ms};
use crate::error::Failure;
use crate::exit::Exit;
use crate::name_guard::NameGuard;
use crate::output::{self, Schema};
use crate::replica::ReplicaResponse;
use crate::time::{format_rfc3339, format_time_of_day};
use crate::{context, key, value};
use bytes::Bytes;
use clap::Args;
use proto::v1::{GetReply, GetRequest, Sibling};
use schemars::JsonSchema;
use serde::Serialize;
use std::io::{self, IsTerminal, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

const SCHEMA: Schema = Schema::bare::<GetOutput>("kvctl.get/v1");

/// The JSON output of `get`.
#[derive(Debug, JsonSchema, Serialize)]
struct GetOutput {
    schema: &'static str,
    /// The key as text, or null if it is not UTF-8.
    key: Option<String>,
    key_b64: String,
    keyspace: String,
    coordinator: String,
    context: String,
    siblings: Vec<SiblingJson>,
    quorum: QuorumJson,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    replicas: Vec<ReplicaResponse>,
}

#[derive(Debug, JsonSchema, Serialize)]
struct SiblingJson {
    value_b64: String,
    size: usize,
    sha256: String,
    dot: Option<Dot>,
    written_at: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at: Option<String>,
    /// True if the value is the total of a counter in a siblings keyspace. Omitted otherwise.
    #[serde(skip_serializing_if = "Option::is_none")]
    is_counter: Option<bool>,
    /// `hash`, `set` or `zset` for a Redis collection. Omitted for other values.
    #[serde(skip_serializing_if = "Option::is_none")]
    value_type: Option<&'static str>,
    context: String,
}

/// A dot, which uniquely identifies a write. Both fields are encoded as strings because they can
/// exceed the precision of JSON numbers.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct Dot {
    actor: String,
    counter: String,
}

impl Dot {
    pub(crate) fn from_proto(dot: proto::v1::Dot) -> Self {
        Self { actor: format!("{:016x}", dot.actor), counter: dot.counter.to_string() }
    }
}

/// Print the value of a key
#[derive(Debug, Args)]
#[command(after_help = "\
A single value is written to stdout unmodified. If the key has siblings (concurrent values), they
are listed on stderr and the exit code is 4. Select one with --sibling, or get all of them with -o
json.

Examples:
  kvctl get user:42 > value
  kvctl get user:42 --context-out c > v;  edit v;  kvctl put user:42 --context @c < v
  kvctl get user:42 --sibling all --out-dir siblings
  kvctl get user:42 --explain")]
pub(crate) struct GetArgs {
    #[command(flatten)]
    pub keys: KeyArgs,
    /// Number of replicas that must respond to the read. Overrides the keyspace's read quorum (R)
    #[arg(long, value_name = "N")]
    pub r: Option<u32>,
    /// Select the sibling to return if the key has several values. Specify an index, `newest` for
    /// the latest write timestamp, or `all`
    #[arg(long, value_name = "N|newest|all", value_parser = parse_sibling_choice)]
    pub sibling: Option<SiblingChoice>,
    /// Write the value to this file. If the get fails, the file is left unchanged
    #[arg(long, value_name = "FILE", conflicts_with = "out_dir")]
    pub out: Option<PathBuf>,
    /// Write each value to its own file in DIR. The file name is the percent-encoded key. With
    /// `--sibling all`, each sibling's file name ends in `~0`, `~1` and so on
    #[arg(long, value_name = "DIR")]
    pub out_dir: Option<PathBuf>,
    /// Write the causal context to this file. If --sibling selects one sibling, the context covers
    /// only that sibling
    #[arg(long, value_name = "FILE")]
    pub context_out: Option<PathBuf>,
    /// Show each replica's response
    #[arg(long)]
    pub explain: bool,
}

/// The sibling selected by `--sibling`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SiblingChoice {
    Number(usize),
    Newest,
    All,
}

fn parse_sibling_choice(text: &str) -> Result<SiblingChoice, String> {
    match text {
        "newest" => Ok(SiblingChoice::Newest),
        "all" => Ok(SiblingChoice::All),
        number => number
            .parse()
            .map(SiblingChoice::Number)
            .map_err(|_| "expected a sibling index, `newest` or `all`".to_owned()),
    }
}

impl Run for GetArgs {
    const PROPERTIES: Properties =
        READ_KEYS.printing(&[Format::Table, Format::Json, Format::Jsonl, Format::Raw]);
    const SCHEMAS: &[Schema] = &[SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let keys = key::parse_many(self.keys.clone())?;
        validate_args(settings, &self, keys.len())?;
        if let Some(folder) = &self.out_dir {
            // The file names are keys, so other users must not list them.
            let created = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(folder);
            created.map_err(|error| Failure::file(folder, &error))?;
        }
        if let [key] = keys.as_slice() {
            return get_key(settings, connection, &self, key).await;
        }
        let (mut done, mut failed) = (0, Vec::new());
        for key in &keys {
            match get_key(settings, connection, &self, key).await {
                Ok(_) => done += 1,
                Err(failure) if failure.exit == Exit::BrokenPipe => return Err(failure),
                Err(failure) => failed.push(failure.report(settings.error_format())),
            }
        }
        Ok(Exit::from_outcomes(done, &failed))
    }
}

/// Reads a key and verifies its values' checksums. `r` overrides the keyspace's read quorum.
pub(crate) async fn fetch_key(
    settings: &Settings,
    connection: &Connection,
    key: &Bytes,
    r: Option<u32>,
    explain: bool,
) -> Result<GetReply, Failure> {
    let request = GetRequest { key: key.clone(), r, explain, ..GetRequest::default() };
    let reply = send_get(settings, connection, request).await?;
    reply.siblings.iter().try_for_each(|sibling| value::verify_checksum(key, sibling))?;
    Ok(reply)
}

/// Reads a key's metadata without its values.
pub(crate) async fn fetch_metadata(
    settings: &Settings,
    connection: &Connection,
    key: &Bytes,
    r: Option<u32>,
) -> Result<GetReply, Failure> {
    let (key, without_values) = (key.clone(), true);
    send_get(settings, connection, GetRequest { key, r, without_values, ..GetRequest::default() })
        .await
}

async fn send_get(
    settings: &Settings,
    connection: &Connection,
    request: GetRequest,
) -> Result<GetReply, Failure> {
    let action = format!("get {}", key::to_display_string(&request.key));
    let route = Route::Key { keyspace: &settings.keyspace, key: &request.key };
    connection
        .call_routed(&action, RetryPolicy::Read, route, |budget| {
            let (keyspace, timeout_ms) = (settings.keyspace.clone(), server_timeout_ms(budget));
            GetRequest { keyspace, timeout_ms, ..request.clone() }
        })
        .await
}

/// Builds the error reported for a key that has siblings. The error lists each sibling.
pub(crate) fn siblings_error(key: &[u8], siblings: &[Sibling], advice: &str) -> Failure {
    let shown = key::to_display_string(key);
    let sizes: Vec<String> =
        siblings.iter().map(|s| proto::format::size(s.value.len() as u64)).collect();
    let width = sizes.iter().map(String::len).max().unwrap_or(0);
    let line = |(number, (sibling, size)): (usize, (&Sibling, &String))| {
        format!(
            "{number}  {size:>width$}  sha256:{}  writer clock {}  {}",
            &value::sha256_hex(&sibling.value)[..12],
            format_time_of_day(sibling.written_at_ms),
            value::format_preview(&sibling.value)
        )
    };
    let lines = siblings.iter().zip(&sizes).enumerate().map(line).collect();
    let described = siblings.iter().map(|sibling| {
        serde_json::json!({
            "size": sibling.value.len(),
            "sha256": value::sha256_hex(&sibling.value),
            "written_at": format_rfc3339(sibling.written_at_ms),
        })
    });
    Failure::new(
        Exit::Conflict,
        "SIBLINGS",
        format!("{shown} has {} concurrent values", siblings.len()),
    )
    .lines(lines)
    .advice(advice)
    .field("key_b64", crate::encoding::to_base64(key).into())
    .field("siblings", described.collect::<Vec<_>>().into())
}

/// Returns the error for a key that has no value.
pub(crate) fn not_found_error(settings: &Settings, key: &[u8]) -> Failure {
    let message =
        format!("{} has no value in keyspace {}", key::to_display_string(key), settings.keyspace);
    Failure::new(Exit::NotFound, "NOT_FOUND", message)
        .field("key_b64", crate::encoding::to_base64(key).into())
}

/// Writes the causal context to the file at `path`. Does nothing if `path` is `None`.
pub(crate) fn write_context_file(path: Option<&Path>, context: &[u8]) -> Result<(), Failure> {
    path.map_or(Ok(()), |path| {
        value::write_file(path, format!("{}\n", context::to_text(context)).as_bytes())
    })
}

/// Rejects invalid flag combinations.
fn validate_args(settings: &Settings, args: &GetArgs, keys: usize) -> Result<(), Failure> {
    let json = settings.format.is_json();
    if keys > 1 && args.out_dir.is_none() && (!json || args.out.is_some()) {
        return Err(Failure::usage("reading several keys requires --out-dir DIR or -o json"));
    }
    if keys > 1 && args.context_out.is_some() {
        return Err(Failure::usage("--context-out can only be used with a single key"));
    }
    let all = args.sibling == Some(SiblingChoice::All);
    if all && args.out_dir.is_none() && (!json || args.out.is_some()) {
        return Err(Failure::usage("--sibling all requires --out-dir DIR or -o json"));
    }
    Ok(())
}

async fn get_key(
    settings: &Settings,
    connection: &Connection,
    args: &GetArgs,
    key: &Bytes,
) -> Result<Exit, Failure> {
    let reply = fetch_key(settings, connection, key, args.r, args.explain).await?;
    let to_files = args.out.is_some() || args.out_dir.is_some();
    let print_answer = settings.format.is_json();
    if args.explain && !print_answer {
        let table = build_explain_table(&reply.replicas).render(false, settings.stderr);
        let _ = io::stderr().write_all(table.as_bytes());
    }
    if reply.siblings.is_empty() {
        write_context_file(args.context_out.as_deref(), &reply.context)?;
        return Err(not_found_error(settings, key));
    }
    let chosen = select_siblings(key, &reply.siblings, args.sibling, print_answer && !to_files)?;
    let seen = match chosen {
        // Use the chosen sibling's context, so that a later write replaces only the value that was
        // shown.
        [only] if reply.siblings.len() > 1 => &only.context,
        _ => &reply.context,
    };
    if to_files {
        write_files(args, key, chosen)?;
    } else if !print_answer {
        print_value(settings, key, &chosen[0].value)?;
    }
    write_context_file(args.context_out.as_deref(), seen)?;
    if print_answer {
        let answer = GetOutput {
            schema: SCHEMA.name,
            key: key::to_json_text(key),
            key_b64: crate::encoding::to_base64(key),
            keyspace: settings.keyspace.clone(),
            context: context::to_text(seen),
            siblings: chosen.iter().map(sibling_to_json).collect(),
            coordinator: reply.coordinator,
            quorum: QuorumJson::from_get(reply.quorum.unwrap_or_default()),
            replicas: reply.replicas.iter().map(ReplicaResponse::from_answer).collect(),
        };
        output::print_json(settings, &answer)?;
    }
    Ok(Exit::Ok)
}

/// Returns the siblings selected by `--sibling`. If the flag is absent and the key has several
/// siblings, returns an error unless `can_show_all` is true, meaning that the output format can
/// represent all of them.
fn select_siblings<'a>(
    key: &[u8],
    siblings: &'a [Sibling],
    choice: Option<SiblingChoice>,
    can_show_all: bool,
) -> Result<&'a [Sibling], Failure> {
    let pick = |at: usize| {
        siblings.get(at..=at).ok_or_else(|| {
            let message = format!("{} has no sibling {at}", key::to_display_string(key));
            Failure::new(Exit::NotFound, "SIBLING_UNKNOWN", message)
                .why(format!("the key has {} siblings, numbered from 0", siblings.len()))
        })
    };
    match choice {
        Some(SiblingChoice::All) => Ok(siblings),
        Some(SiblingChoice::Number(at)) => pick(at),
        Some(SiblingChoice::Newest) => {
            let newest = siblings.iter().enumerate().max_by_key(|(_, s)| s.written_at_ms);
            pick(newest.map_or(0, |(at, _)| at))
        }
        None if siblings.len() == 1 || can_show_all => Ok(siblings),
        None => {
            let key_arg = key::to_shell_argument(key);
            let mut advice = format!(
                "kvctl get {key_arg} --sibling 0\nkvctl get {key_arg} -o json\nkvctl put {key_arg} VALUE --resolve"
            );
            if siblings.iter().any(|it| !it.is_from_put && !it.is_counter)
                && siblings.iter().all(|it| crate::counter::parse_integer(&it.value).is_some())
            {
                let convert = format!("kvctl resolve {key_arg} --sum-integers");
                advice.insert_str(0, &format!("if this is a counter from kvd 0.1.0: {convert}\n"));
            }
            Err(siblings_error(key, siblings, &advice).state("nothing was written to stdout"))
        }
    }
}

fn sibling_to_json(sibling: &Sibling) -> SiblingJson {
    SiblingJson {
        value_b64: crate::encoding::to_base64(&sibling.value),
        size: sibling.value.len(),
        sha256: value::sha256_hex(&sibling.value),
        dot: sibling.dot.map(Dot::from_proto),
        written_at: format_rfc3339(sibling.written_at_ms),
        expires_at: Some(sibling.expires_at_ms).filter(|at_ms| *at_ms > 0).map(format_rfc3339),
        is_counter: sibling.is_counter.then_some(true),
        value_type: sibling.stored_type().collection_name(),
        context: context::to_text(&sibling.context),
    }
}

fn write_files(args: &GetArgs, key: &[u8], chosen: &[Sibling]) -> Result<(), Failure> {
    if let Some(path) = &args.out {
        return value::write_file(path, &chosen[0].value);
    }
    let Some(folder) = &args.out_dir else {
        return Ok(());
    };
    let name = key::to_file_name(key);
    let write = |name: &str, sibling: &Sibling| {
        let path = folder.join(name);
        if path.symlink_metadata().is_ok() {
            NameGuard::default().check(&path)?;
        }
        value::write_file(&path, &sibling.value)
    };
    if args.sibling != Some(SiblingChoice::All) {
        return write(&name, &chosen[0]);
    }
    for (number, sibling) in chosen.iter().enumerate() {
        write(&format!("{name}~{number}"), sibling)?;
    }
    Ok(())
}

fn print_value(settings: &Settings, key: &[u8], bytes: &[u8]) -> Result<(), Failure> {
    if !io::stdout().is_terminal() || settings.format == Format::Raw {
        return output::write(bytes);
    }
    if !value::is_text(bytes) {
        let message = format!(
            "the value of {} is binary: {}, sha256 {}",
            key::to_display_string(key),
            proto::format::size(bytes.len() as u64),
            value::sha256_hex(bytes)
        );
        let key_arg = key::to_shell_argument(key);
        return Err(Failure::new(Exit::Refused, "BINARY_TO_TERMINAL", message)
            .advice(format!("kvctl get {key_arg} --out FILE\nkvctl get {key_arg} -o raw")));
    }
    output::write(bytes)?;
    if bytes.ends_with(b"\n") {
        return Ok(());
    }
    output::write(b"\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_siblings() -> Vec<Sibling> {
        let sibling = |value: &'static str, written_at_ms| Sibling {
            value: Bytes::from_static(value.as_bytes()),
            written_at_ms,
            ..Default::default()
        };
        vec![sibling("a", 2), sibling("b", 3), sibling("c", 1)]
    }

    fn select_sample_values(
        choice: Option<SiblingChoice>,
        can_show_all: bool,
    ) -> Result<Vec<Bytes>, Exit> {
        select_siblings(b"k", &sample_siblings(), choice, can_show_all)
            .map(|chosen| chosen.iter().map(|sibling| sibling.value.clone()).collect())
            .map_err(|failure| failure.exit)
    }

    #[test]
    fn sibling_is_never_chosen_implicitly() {
        assert_eq!(select_sample_values(None, false), Err(Exit::Conflict));
        assert_eq!(select_sample_values(None, true).unwrap().len(), 3);
        assert_eq!(select_sample_values(Some(SiblingChoice::All), false).unwrap().len(), 3);
        assert_eq!(select_sample_values(Some(SiblingChoice::Newest), false).unwrap(), ["b"]);
        assert_eq!(select_sample_values(Some(SiblingChoice::Number(2)), false).unwrap(), ["c"]);
        assert_eq!(
            select_sample_values(Some(SiblingChoice::Number(3)), false),
            Err(Exit::NotFound)
        );
        let one = &sample_siblings()[..1];
        assert_eq!(select_siblings(b"k", one, None, false).unwrap().len(), 1);
    }
}
