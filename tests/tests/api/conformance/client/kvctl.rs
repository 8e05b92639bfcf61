//! Sends conformance requests through kvctl.

use super::{
    build_error_response, encode_base64, format_ttl, parse_json_bytes, parse_json_context,
    parse_json_key, parse_json_lines, parse_json_number,
};
use crate::api::conformance::request::{Action, Condition, Request, Response, Value};
use crate::api::conformance::step::Op;
use bytes::Bytes;
use proto::context::{from_text, to_text};
use serde_json::{Value as Json, json};
use std::path::Path;
use std::process::Output;
use tests::process::{Kvctl, run, to_string_lossy};

/// The exit code of a bulk command that failed for some keys but not all.
const PARTIAL_FAILURE: i32 = 12;

/// Runs the kvctl command for `request`. Returns the parsed responses and the raw standard output.
pub(super) fn send(
    dir: &Path,
    address: &str,
    request: &Request,
) -> Result<(Vec<Response>, Bytes), String> {
    let common = ["-k", &request.keyspace, "-o", "json", "--timeout", "60s", "--yes"];
    let command = Kvctl::new(dir, address, &common).with_args(&build_arguments(dir, request));
    let output = run(command.with_args(&build_flags(request)).stdin(&build_stdin(request)));
    let responses = match output.status.code() {
        Some(3) if matches!(request.op, Op::Get | Op::Head) => {
            let saved = std::fs::read_to_string(dir.join("context")).unwrap_or_default();
            let context = from_text(&saved).filter(|_| request.op == Op::Get);
            vec![Response { context, ..Response::default() }]
        }
        Some(0) => parse_success_output(request, &output)?,
        _ => vec![response_from_error(&output)?; request.items.len()],
    };
    Ok((responses, output.stdout.into()))
}

fn build_arguments(dir: &Path, request: &Request) -> Vec<String> {
    let (key, group) = (request.key(0), &request.group);
    let (member, prefix) = (&key[group.len() + 1..], format!("{group}/"));
    let (context, backups) = (dir.join("context"), dir.join(group));
    let (context, backups) = (context.to_str().unwrap(), backups.to_str().unwrap());
    let argument = match &request.items[0].action {
        Action::Put(value) => format!("--value-b64={}", encode_base64(value)),
        Action::Add(by) => format!("--by={by}"),
        _ => format!("--page={}", request.page_size),
    };
    let words: &[&str] = match request.op {
        Op::Get => &["get", &key, "--context-out", context],
        Op::Head => &["exists", &key],
        Op::Put => &["put", &key, &argument],
        Op::Delete => &["delete", &key],
        Op::PrefixDelete => &["delete", "--prefix", &prefix],
        Op::Touch => &["touch", &key],
        Op::Add => &["incr", &key, &argument],
        Op::List => &["ls", &prefix],
        Op::Sadd => &["sadd", group, member],
        Op::Srem => &["srem", group, member],
        Op::Smembers => &["smembers", group],
        Op::Dump => &["dump", "--prefix", &prefix, &argument],
        // The input is empty if it is the dump of a group without keys.
        Op::Load => &["load", "-", "--force=empty"],
        Op::Backup => &["backup", "create", backups],
        Op::Restore if request.items.iter().any(|it| matches!(it.action, Action::DeleteListed)) => {
            // The backup may be local, but every write has reached all regions.
            &["backup", "restore", backups, "--exact", "--force=local", "--prefix", &prefix]
        }
        Op::Restore => &["backup", "restore", backups],
        Op::Batch | Op::BatchDelete | Op::Resend | Op::Collect | Op::Truncate | Op::Reconfigure => {
            unreachable!("kvctl has no such command")
        }
    };
    words.iter().map(|word| (*word).to_owned()).collect()
}

fn build_flags(request: &Request) -> Vec<String> {
    let is_write = matches!(request.op, Op::Put | Op::Delete);
    let context = match &request.context {
        Some(context) if context.bytes.is_empty() => Some("--blind".into()),
        Some(context) => Some(format!("--context={}", to_text(&context.bytes))),
        None => (is_write && request.condition.is_none()).then(|| "--resolve".into()),
    };
    let condition = request.condition.as_ref().map(|condition| match condition {
        Condition::Unchanged(seen) => format!("--if-context={}", to_text(&seen[0].bytes)),
        _ => "--if-absent".into(),
    });
    let ttl_ms = request.ttl_ms.filter(|_| request.op != Op::Load);
    let flags = [
        context,
        condition,
        ttl_ms.map(|ttl_ms| format!("--ttl={}", format_ttl(ttl_ms))),
        request.id.map(|id| format!("--request-id={id:032x}")),
        request.r.map(|r| format!("--r={r}")),
        request.w.map(|w| format!("--w={w}")),
        request.strict.map(|strict| if strict { "--strict" } else { "--sloppy" }.into()),
        request.consistency_name().map(|name| format!("--consistency={name}")),
    ];
    flags.into_iter().flatten().collect()
}

fn build_stdin(request: &Request) -> Vec<u8> {
    let Action::Load(value) = &request.items[0].action else {
        return request.dump.clone().unwrap_or_default().into();
    };
    let mut row = json!({ "key": request.key(0), "value_b64": encode_base64(value) });
    if let Some(ttl_ms) = request.ttl_ms {
        row["ttl"] = json!(format_ttl(ttl_ms));
    }
    format!("{row}\n").into_bytes()
}

fn parse_success_output(request: &Request, output: &Output) -> Result<Vec<Response>, String> {
    let documents = parse_json_lines(&output.stdout)?;
    let first = documents.first().cloned().unwrap_or_default();
    let rows = first["data"].as_array().into_iter().flatten();
    let response = match request.op {
        Op::Get => parse_read_response(&first, "siblings"),
        Op::Head => {
            let count = parse_json_number(&first["siblings"]).unwrap_or(0) as usize;
            Response { values: vec![Value::default(); count], ..Response::default() }
        }
        Op::List => {
            return request.split_listing_by_key(
                rows.map(|row| (parse_json_key(row), parse_read_response(row, "values"))).collect(),
            );
        }
        Op::Smembers => {
            let key = |row: &Json| format!("{}/{}", request.group, row["member"].as_str().unwrap());
            return request.split_listing_by_key(
                rows.map(|row| (key(row), Response::with_min_value_count(1))).collect(),
            );
        }
        Op::Dump => {
            let keys = documents.chunk_by(|a, b| parse_json_key(a) == parse_json_key(b));
            return request.split_listing_by_key(
                keys.map(|lines| (parse_json_key(&lines[0]), parse_dump_response(lines))).collect(),
            );
        }
        Op::Put | Op::Delete | Op::Touch => Response {
            revision: Some(parse_json_number(&first["revision"]).unwrap_or(0)),
            siblings: parse_json_number(&first["siblings"]),
            context: parse_json_context(&first),
            ..Response::default()
        },
        Op::Add => Response {
            revision: Some(parse_json_number(&first["revision"]).unwrap_or(0)),
            sum: first["number"].as_str().and_then(|number| number.parse().ok()),
            context: parse_json_context(&first),
            ..Response::default()
        },
        _ => Response::default(),
    };
    Ok(vec![response; request.items.len()])
}

fn parse_read_response(document: &Json, field: &str) -> Response {
    let value = |value: &Json| Value {
        bytes: parse_json_bytes(value, "value"),
        size: parse_json_number(&value["size"]),
        expires_at_ms: Some(value["expires_at"].as_str().map_or(0, rfc3339_to_unix_ms)),
        ..Value::default()
    };
    let values = document[field].as_array().into_iter().flatten().map(value).collect();
    Response { values, context: parse_json_context(document), ..Response::default() }
}

fn parse_dump_response(lines: &[Json]) -> Response {
    let value = |line: &Json| Value {
        bytes: parse_json_bytes(line, "value"),
        expires_at_ms: Some(parse_json_number(&line["expires_at_ms"]).unwrap_or(0)),
        ..Value::default()
    };
    let values = lines.iter().map(value).collect();
    Response { values, context: parse_json_context(&lines[0]), ..Response::default() }
}

fn rfc3339_to_unix_ms(rfc3339: &str) -> u64 {
    use time::format_description::well_known::Rfc3339;
    let time = time::OffsetDateTime::parse(rfc3339, &Rfc3339).unwrap();
    (time.unix_timestamp_nanos() / 1_000_000) as u64
}

/// Parses the error from a failed command. Bulk commands report failed keys on standard output, and
/// other commands report errors on standard error.
fn response_from_error(output: &Output) -> Result<Response, String> {
    let printed =
        format!("{}\n{}", to_string_lossy(&output.stdout), to_string_lossy(&output.stderr));
    let documents =
        [to_string_lossy(&output.stdout), to_string_lossy(&output.stderr)].map(|stream| {
            let start = stream.find('{')?;
            serde_json::Deserializer::from_str(&stream[start..]).into_iter::<Json>().next()?.ok()
        });
    let error = documents.iter().flatten().find_map(|document| match &document["error"] {
        Json::String(code) => Some((code.as_str(), document)),
        error => Some((error["code"].as_str()?, error)),
    });
    let (code, error) = error.ok_or_else(|| format!("{}: {printed}", output.status))?;
    let outcome = error["outcome"].as_str().unwrap_or_default();
    let has_status =
        |(_, _, exit)| [Some(exit), Some(PARTIAL_FAILURE)].contains(&output.status.code());
    build_error_response(code, outcome, format!("{}: {printed}", output.status), has_status)
}
