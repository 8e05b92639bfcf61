//! `get`: reads keys. A single value is printed unmodified. If a key has siblings, kvctl never
//! picks one implicitly.

use super::participants::{Quorum, explain_table};
use crate::args::format::Format;
use crate::args::{Get, SiblingChoice};
use crate::config::Settings;
use crate::connection::{Connection, RetryPolicy, server_ms};
use crate::error::Failure;
use crate::exit::Exit;
use crate::output;
use crate::replica::Replica;
use crate::time::{rfc3339, time_of_day};
use crate::{context, key, value};
use bytes::Bytes;
use proto::v1::{GetReply, GetRequest, Sibling};
use schemars::JsonSchema;
use serde::Serialize;
use std::io::{self, IsTerminal, Write};
use std::path::Path;

/// The JSON output of `get`.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct GetOutput {
    schema: &'static str,
    key: String,
    key_b64: String,
    keyspace: String,
    coordinator: String,
    context: String,
    siblings: Vec<SiblingJson>,
    quorum: Quorum,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    replicas: Vec<Replica>,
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
    /// Present and true if the value is a counter's total in a siblings keyspace.
    #[serde(skip_serializing_if = "Option::is_none")]
    is_counter: Option<bool>,
    context: String,
}

/// The unique ID of a write (a dot). Both fields are strings because their values can exceed the
/// precision of JSON numbers.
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

pub(crate) async fn run(
    settings: &Settings,
    connection: &Connection,
    args: Get,
) -> Result<Exit, Failure> {
    let keys = key::parse_many(args.keys.clone())?;
    validate_args(settings, &args, keys.len())?;
    if let Some(folder) = &args.out_dir {
        std::fs::create_dir_all(folder).map_err(|error| Failure::file(folder, &error))?;
    }
    if let [key] = keys.as_slice() {
        return get_key(settings, connection, &args, key).await;
    }
    let (mut done, mut failed) = (0, Vec::new());
    for key in &keys {
        match get_key(settings, connection, &args, key).await {
            Ok(_) => done += 1,
            Err(failure) if failure.exit == Exit::BrokenPipe => return Err(failure),
            Err(failure) => failed.push(failure.report(settings.error_format())),
        }
    }
    Ok(Exit::from_outcomes(done, &failed))
}

/// Reads a key and verifies its values' checksums. `r` overrides the keyspace's read quorum.
pub(crate) async fn fetch(
    settings: &Settings,
    connection: &Connection,
    key: &Bytes,
    r: Option<u32>,
    explain: bool,
) -> Result<GetReply, Failure> {
    let request = GetRequest { key: key.clone(), r, explain, ..GetRequest::default() };
    let reply = send_get(settings, connection, request).await?;
    reply.siblings.iter().try_for_each(|sibling| value::verify(key, sibling))?;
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
    let action = format!("get {}", key::show(&request.key));
    connection
        .call(&action, RetryPolicy::Read, |budget| {
            let (keyspace, timeout_ms) = (settings.keyspace.clone(), server_ms(budget));
            GetRequest { keyspace, timeout_ms, ..request.clone() }
        })
        .await
}

/// Builds the error reported for a key that has siblings. The error lists each sibling.
pub(crate) fn siblings_error(key: &[u8], siblings: &[Sibling], advice: &str) -> Failure {
    let shown = key::show(key);
    let sizes: Vec<String> =
        siblings.iter().map(|s| proto::format::size(s.value.len() as u64)).collect();
    let width = sizes.iter().map(String::len).max().unwrap_or(0);
    let line = |(number, (sibling, size)): (usize, (&Sibling, &String))| {
        format!(
            "{number}  {size:>width$}  sha256:{}  writer clock {}  {}",
            &value::sha256(&sibling.value)[..12],
            time_of_day(sibling.written_at_ms),
            value::preview(&sibling.value)
        )
    };
    let lines = siblings.iter().zip(&sizes).enumerate().map(line).collect();
    let described = siblings.iter().map(|sibling| {
        serde_json::json!({
            "size": sibling.value.len(),
            "sha256": value::sha256(&sibling.value),
            "written_at": rfc3339(sibling.written_at_ms),
        })
    });
    Failure::new(
        Exit::Conflict,
        "SIBLINGS",
        format!("{shown} has {} concurrent values", siblings.len()),
    )
    .lines(lines)
    .advice(advice)
    .field("key_b64", value::base64(key).into())
    .field("siblings", described.collect::<Vec<_>>().into())
}

/// Returns the error for a key that has no value.
pub(crate) fn not_found(settings: &Settings, key: &[u8]) -> Failure {
    let what = format!("{} has no value in keyspace {}", key::show(key), settings.keyspace);
    Failure::new(Exit::NotFound, "NOT_FOUND", what).field("key_b64", value::base64(key).into())
}

/// Writes the context to a file, if a path is given.
pub(crate) fn write_context(path: Option<&Path>, context: &[u8]) -> Result<(), Failure> {
    path.map_or(Ok(()), |path| {
        value::write_file(path, format!("{}\n", context::to_text(context)).as_bytes())
    })
}

/// Rejects invalid flag combinations.
fn validate_args(settings: &Settings, args: &Get, keys: usize) -> Result<(), Failure> {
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
    args: &Get,
    key: &Bytes,
) -> Result<Exit, Failure> {
    let reply = fetch(settings, connection, key, args.r, args.explain).await?;
    let to_files = args.out.is_some() || args.out_dir.is_some();
    let print_answer = settings.format.is_json();
    if args.explain && !print_answer {
        let table = explain_table(&reply.replicas).render(false, settings.stderr);
        let _ = io::stderr().write_all(table.as_bytes());
    }
    if reply.siblings.is_empty() {
        write_context(args.context_out.as_deref(), &reply.context)?;
        return Err(not_found(settings, key));
    }
    let chosen = choose(key, &reply.siblings, args.sibling, print_answer && !to_files)?;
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
    write_context(args.context_out.as_deref(), seen)?;
    if print_answer {
        let answer = GetOutput {
            schema: "kvctl.get/v1",
            key: key::show(key),
            key_b64: value::base64(key),
            keyspace: settings.keyspace.clone(),
            context: context::to_text(seen),
            siblings: chosen.iter().map(sibling_json).collect(),
            coordinator: reply.coordinator,
            quorum: Quorum::from_get(reply.quorum.unwrap_or_default()),
            replicas: reply.replicas.iter().map(Replica::from_answer).collect(),
        };
        output::print_json(settings, &answer)?;
    }
    Ok(Exit::Ok)
}

/// Returns the siblings selected by `--sibling`. Without that flag, multiple siblings are an error
/// unless `can_show_all` indicates that the output format can represent all of them.
fn choose<'a>(
    key: &[u8],
    siblings: &'a [Sibling],
    choice: Option<SiblingChoice>,
    complete: bool,
) -> Result<&'a [Sibling], Failure> {
    let pick = |at: usize| {
        siblings.get(at..=at).ok_or_else(|| {
            let what = format!("{} has no sibling {at}", key::show(key));
            Failure::new(Exit::NotFound, "SIBLING_UNKNOWN", what)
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
        None if siblings.len() == 1 || complete => Ok(siblings),
        None => {
            let typed = key::shell_argument(key);
            let mut advice = format!(
                "kvctl get {typed} --sibling 0\nkvctl get {typed} -o json\nkvctl put {typed} VALUE --resolve"
            );
            if siblings.iter().all(crate::counter::may_be_part) {
                advice.insert_str(0, &format!("if this is a counter: kvctl incr {typed} --by 0\n"));
            }
            Err(siblings_error(key, siblings, &advice).state("nothing was written to stdout"))
        }
    }
}

fn sibling_json(sibling: &Sibling) -> SiblingJson {
    SiblingJson {
        value_b64: value::base64(&sibling.value),
        size: sibling.value.len(),
        sha256: value::sha256(&sibling.value),
        dot: sibling.dot.map(Dot::from_proto),
        written_at: rfc3339(sibling.written_at_ms),
        expires_at: Some(sibling.expires_at_ms).filter(|at_ms| *at_ms > 0).map(rfc3339),
        is_counter: sibling.is_counter.then_some(true),
        context: context::to_text(&sibling.context),
    }
}

fn write_files(args: &Get, key: &[u8], chosen: &[Sibling]) -> Result<(), Failure> {
    if let Some(path) = &args.out {
        return value::write_file(path, &chosen[0].value);
    }
    let Some(folder) = &args.out_dir else {
        return Ok(());
    };
    let name = key::file_name(key);
    if args.sibling != Some(SiblingChoice::All) {
        return value::write_file(&folder.join(name), &chosen[0].value);
    }
    for (number, sibling) in chosen.iter().enumerate() {
        value::write_file(&folder.join(format!("{name}~{number}")), &sibling.value)?;
    }
    Ok(())
}

fn print_value(settings: &Settings, key: &[u8], bytes: &[u8]) -> Result<(), Failure> {
    if !io::stdout().is_terminal() || settings.format == Format::Raw {
        return output::write(bytes);
    }
    if !value::is_text(bytes) {
        let what = format!(
            "the value of {} is binary: {}, sha256 {}",
            key::show(key),
            proto::format::size(bytes.len() as u64),
            value::sha256(bytes)
        );
        let typed = key::shell_argument(key);
        return Err(Failure::new(Exit::Refused, "BINARY_TO_TERMINAL", what)
            .advice(format!("kvctl get {typed} --out FILE\nkvctl get {typed} -o raw")));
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

    fn siblings() -> Vec<Sibling> {
        let sibling = |value: &'static str, written_at_ms| Sibling {
            value: Bytes::from_static(value.as_bytes()),
            written_at_ms,
            ..Default::default()
        };
        vec![sibling("a", 2), sibling("b", 3), sibling("c", 1)]
    }

    fn chosen(choice: Option<SiblingChoice>, complete: bool) -> Result<Vec<Bytes>, Exit> {
        choose(b"k", &siblings(), choice, complete)
            .map(|chosen| chosen.iter().map(|sibling| sibling.value.clone()).collect())
            .map_err(|failure| failure.exit)
    }

    #[test]
    fn sibling_is_never_chosen_implicitly() {
        assert_eq!(chosen(None, false), Err(Exit::Conflict));
        assert_eq!(chosen(None, true).unwrap().len(), 3);
        assert_eq!(chosen(Some(SiblingChoice::All), false).unwrap().len(), 3);
        assert_eq!(chosen(Some(SiblingChoice::Newest), false).unwrap(), ["b"]);
        assert_eq!(chosen(Some(SiblingChoice::Number(2)), false).unwrap(), ["c"]);
        assert_eq!(chosen(Some(SiblingChoice::Number(3)), false), Err(Exit::NotFound));
        let one = &siblings()[..1];
        assert_eq!(choose(b"k", one, None, false).unwrap().len(), 1);
    }
}
