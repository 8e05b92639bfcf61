//! Sends conformance requests through the Python client library, which runs in a driver process.
//!
//! The driver, `python_driver.py`, reads one JSON command per line and prints one JSON array with a
//! result for each item.

use super::{
    TIMEOUT_MS, build_error_response, encode_base64, parse_json_bytes, parse_json_context,
    parse_json_key,
};
use crate::api::conformance::request::{Action, Condition, Request, Response, Value};
use crate::api::conformance::step::{Op, RequestOption, Transport};
use crate::api::python_library::python_command;
use proto::context::to_text;
use serde_json::{Value as Json, json};
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout, Stdio};

/// A running driver process.
pub(crate) struct PythonDriver {
    process: Child,
    output: BufReader<ChildStdout>,
    /// The number of requests that [`Self::send`] has sent, by operation.
    pub(crate) sent: BTreeMap<Op, usize>,
}

impl PythonDriver {
    /// Starts a driver for `client`, which is `blocking` or `asyncio`.
    pub(crate) fn start(client: &str, addresses: &[String]) -> Self {
        let mut command = python_command();
        let directory = env!("CARGO_MANIFEST_DIR");
        command.arg(format!("{directory}/tests/api/conformance/client/python_driver.py"));
        command.arg(client).args(addresses).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = command.spawn().unwrap();
        let output = BufReader::new(process.stdout.take().unwrap());
        Self { process, output, sent: BTreeMap::new() }
    }

    /// Runs one command and returns its results.
    pub(crate) fn call(&mut self, command: &Json) -> Vec<Json> {
        let input = self.process.stdin.as_mut().unwrap();
        input.write_all(format!("{command}\n").as_bytes()).unwrap();
        let mut line = String::new();
        self.output.read_line(&mut line).unwrap();
        serde_json::from_str(&line).unwrap_or_else(|_| panic!("the driver failed on {command}"))
    }

    /// Sends an HTTP request with the library. Returns `None` if the library's API cannot express
    /// the request.
    pub(super) fn send(&mut self, request: &Request) -> Option<Result<Vec<Response>, String>> {
        let results = self.call(&build_command(request)?);
        *self.sent.entry(request.op).or_default() += 1;
        let responses: Result<Vec<Response>, String> = results.iter().map(parse_result).collect();
        Some(responses.and_then(|responses| match results.first() {
            Some(first) if request.op == Op::List && first["code"].is_string() => {
                Ok(vec![responses[0].clone(); request.items.len()])
            }
            _ if request.op == Op::List => {
                request.split_listing_by_key(
                    results.iter().map(parse_json_key).zip(responses).collect(),
                )
            }
            _ => Ok(responses),
        }))
    }
}

impl Drop for PythonDriver {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn build_command(request: &Request) -> Option<Json> {
    use RequestOption::{Condition as If, Consistency, Context, R, Strict, Ttl, W};
    let options: &[RequestOption] = match request.op {
        Op::Get => &[R, Consistency],
        Op::Put => &[Context, If, Ttl, W, Strict, Consistency],
        Op::Delete => &[Context, If, W, Strict, Consistency],
        Op::Touch | Op::Add => &[Ttl, Consistency],
        // The library sends the gets separately, so an invalid R does not reject the writes.
        Op::Batch | Op::BatchDelete if request.r <= Some(3) => {
            &[Context, Ttl, R, W, Strict, Consistency]
        }
        Op::List => &[Consistency],
        _ => return None,
    };
    let is_supported = request.options.iter().all(|option| options.contains(option));
    if !is_supported || request.transport != Transport::Http || request.header.is_some() {
        return None;
    }
    let item = |(index, action): (usize, &Action)| {
        let mut item = json!({ "key": request.key(index) });
        match action {
            Action::Put(value) => item["value"] = json!(encode_base64(value)),
            Action::Delete => item["delete"] = json!(true),
            Action::Add(by) => item["by"] = json!(by),
            _ => {}
        }
        item
    };
    let items = request.items.iter().map(|it| &it.action).enumerate().map(item);
    let mut command = json!({
        "op": request.op.name(),
        "seed": request.node,
        "timeout_ms": TIMEOUT_MS,
        "keyspace": request.keyspace,
        "consistency": request.consistency_name(),
        "items": Vec::from_iter(items),
        "prefix": format!("{}/", request.group),
        "page_size": request.page_size,
        "context": request.context.as_ref().map(|context| to_text(&context.bytes)),
        "ttl_ms": request.ttl_ms,
        "r": request.r,
        "w": request.w,
        "strict": request.strict,
    });
    match &request.condition {
        None => {}
        Some(_) if request.context.is_some() => return None,
        Some(Condition::Absent) if request.op == Op::Put => command["if_absent"] = json!(true),
        Some(Condition::Present) => command["if_present"] = json!(true),
        Some(Condition::Unchanged(contexts)) if contexts.len() == 1 => {
            command["if_match"] = json!(to_text(&contexts[0].bytes));
        }
        Some(_) => return None,
    }
    Some(command)
}

fn parse_result(result: &Json) -> Result<Response, String> {
    if let Some(code) = result["code"].as_str() {
        let outcome = result["outcome"].as_str().unwrap_or_default();
        return build_error_response(code, outcome, result.to_string(), |_| true);
    }
    let value = |value: &Json| Value {
        bytes: parse_json_bytes(value, "value"),
        expires_at_ms: value["expires_at_ms"].as_u64(),
        revision: value["revision"].as_u64(),
        ..Value::default()
    };
    Ok(Response {
        values: result["values"].as_array().into_iter().flatten().map(value).collect(),
        sum: result["sum"].as_i64(),
        revision: result["revision"].as_u64(),
        siblings: result["siblings"].as_u64(),
        context: parse_json_context(result),
        ..Response::default()
    })
}
