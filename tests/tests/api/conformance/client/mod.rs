//! Sends conformance requests over HTTP, gRPC, Redis or kvctl, and checks the transport-specific
//! parts of each response.

mod grpc;
mod http;
mod kvctl;
mod library;
pub(crate) mod python;
pub(crate) mod redis;

use super::request::{Request, Response, Status, format_key_name};
use super::step::{KEYS, Keyspace, KeyspaceKind, Transport, TtlPolicy};
use bytes::Bytes;
use proto::client::Client;
use proto::v1::change::Change;
use proto::v1::replica_answer::Verdict;
use proto::v1::{
    self, ApplyPlanRequest, DeleteRequest, GcRequest, GetRequest, LocateRequest, MakePlanRequest,
    OpState, OpsRequest, PutRequest, ReadCopyRequest, RepairRequest,
};
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;
use tests::http::Connection;
use tests::{WAIT_TIMEOUT, eventually, time};
use tokio::runtime::Runtime;
use tonic::Code;

/// How long to wait for a tombstone that only some replicas have removed before starting a repair.
const PARTIAL_COLLECTION_TIMEOUT: Duration = Duration::from_secs(15);

/// The request timeout. It is long enough that requests to a healthy cluster do not time out on a
/// busy machine.
const TIMEOUT_MS: u32 = 30_000;

/// The expected HTTP status, gRPC code and kvctl exit code for each error code. An HTTP status of 0
/// marks an error that kvctl generates itself.
const ERRORS: [(&str, u16, Code, i32); 9] = [
    ("ARGUMENT_INVALID", 400, Code::InvalidArgument, 2),
    ("QUORUM_INVALID", 400, Code::InvalidArgument, 2),
    ("CONTEXT_MISMATCH", 400, Code::InvalidArgument, 4),
    ("KEY_UNKNOWN", 404, Code::NotFound, 3),
    ("TOO_MANY_SIBLINGS", 409, Code::FailedPrecondition, 4),
    ("NOT_A_NUMBER", 409, Code::FailedPrecondition, 4),
    ("CONDITION_FAILED", 412, Code::FailedPrecondition, 4),
    ("USAGE", 0, Code::Ok, 2),
    ("VALUE_EXISTS", 0, Code::Ok, 4),
];

/// One worker's gRPC and HTTP connections to all nodes.
pub(crate) struct Clients {
    /// If set, the Python library sends the HTTP requests that it can express.
    pub(crate) python: Option<python::PythonDriver>,
    /// The connections for requests whose transport is Redis.
    pub(crate) redis: Option<redis::RedisDriver>,
    addresses: Vec<String>,
    grpc: Vec<Client>,
    http: Vec<Connection>,
    runtime: Arc<Runtime>,
    /// A temporary directory that serves as kvctl's home directory and stores backups.
    dir: TempDir,
    last_output: Bytes,
    foreign_context: Bytes,
    /// If set, the Rust library sends the gRPC requests that it can express.
    library: Option<kvd_client::Client>,
}

impl Clients {
    pub(crate) fn connect(addresses: &[String]) -> Self {
        // The runtime's worker thread answers HTTP/2 pings while this thread waits for kvctl.
        let runtime = time::runtime();
        let (mut grpc, mut http, mut foreign_context) = (Vec::new(), Vec::new(), Bytes::new());
        // A node closes a connection that does not send its first request promptly.
        for address in addresses {
            let client = Client::connect(std::slice::from_ref(address), WAIT_TIMEOUT);
            let client = runtime.block_on(client).unwrap();
            let (key, timeout_ms) = ("foreign".into(), TIMEOUT_MS);
            let put = PutRequest { key, replace: true, timeout_ms, ..PutRequest::default() };
            foreign_context = runtime.block_on(client.kv().put(put)).unwrap().into_inner().context;
            grpc.push(client);
            let mut connection = runtime.block_on(Connection::open(address)).unwrap();
            runtime.block_on(connection.send("GET", "/healthz", &[], b"")).unwrap();
            http.push(connection);
        }
        let (addresses, dir) = (addresses.to_vec(), TempDir::new().unwrap());
        Self {
            python: None,
            redis: None,
            addresses,
            grpc,
            http,
            runtime,
            dir,
            last_output: Bytes::new(),
            foreign_context,
            library: None,
        }
    }

    pub(crate) fn reconnect_grpc(&mut self) {
        for (client, address) in self.grpc.iter_mut().zip(&self.addresses) {
            let connect = Client::connect(std::slice::from_ref(address), WAIT_TIMEOUT);
            *client = self.runtime.block_on(connect).unwrap();
        }
    }

    pub(crate) fn use_library(&mut self, seed: &str) {
        let builder = kvd_client::Client::builder([seed]).timeout(WAIT_TIMEOUT);
        self.library = Some(self.runtime.block_on(builder.connect()).unwrap());
    }

    /// Sends a request and returns one response per item. Returns an error message if a response is
    /// malformed.
    pub(crate) fn send(&mut self, request: &Request) -> Result<Vec<Response>, String> {
        if let Some(responses) = self.python.as_mut().and_then(|python| python.send(request)) {
            return responses;
        }
        let node = request.node;
        if let Some(client) = self.library.as_ref().filter(|_| request.transport == Transport::Grpc)
            && let Some(responses) = self.runtime.block_on(library::send(client, request))
        {
            return responses;
        }
        match request.transport {
            Transport::Http => self.runtime.block_on(http::send(&mut self.http[node], request)),
            Transport::Grpc => self.runtime.block_on(grpc::send(&self.grpc[node], request)),
            Transport::Redis => self.redis.as_mut().unwrap().send(request),
            Transport::Kvctl => {
                let (responses, stdout) =
                    kvctl::send(self.dir.path(), &self.addresses[node], request)?;
                self.last_output = stdout;
                Ok(responses)
            }
        }
    }

    /// Returns the standard output of the last kvctl command.
    pub(crate) fn last_output(&self) -> Bytes {
        self.last_output.clone()
    }

    /// Returns a well-formed causal context that belongs to a different key than the keys under
    /// test.
    pub(crate) fn foreign_context(&self) -> Bytes {
        self.foreign_context.clone()
    }

    /// Reads a key from all of its replicas, and retries until the replicas agree.
    pub(crate) fn read_from_all_replicas(
        &self,
        keyspace: &Keyspace,
        key: &str,
    ) -> Result<Response, String> {
        let get = GetRequest {
            keyspace: keyspace.name.clone(),
            key: key.to_owned().into(),
            r: Some(3),
            consistency: keyspace.placement.widest_consistency().into(),
            explain: true,
            timeout_ms: TIMEOUT_MS,
            ..GetRequest::default()
        };
        let until = time::now() + Duration::from_millis(TIMEOUT_MS.into());
        loop {
            let reply = self.runtime.block_on(self.grpc[0].kv().get(get.clone()));
            let reply =
                reply.map_err(|status| format!("failed to read {key}: {status}"))?.into_inner();
            let all_are = |verdict| reply.replicas.iter().all(|it| it.verdict() == verdict);
            if keyspace.kind == KeyspaceKind::Linearizable
                || all_are(Verdict::Match)
                || all_are(Verdict::Absent)
            {
                return Ok(grpc::build_read_response(reply.siblings, reply.context, true));
            }
            if time::now() > until {
                return Err(format!(
                    "timed out waiting for the replicas of {key} to converge: {reply:?}"
                ));
            }
        }
    }

    /// Returns the indexes of the key's replicas, and the indexes of all other nodes.
    pub(crate) fn partition_nodes(
        &self,
        keyspace: &Keyspace,
        key: &str,
    ) -> (Vec<usize>, Vec<usize>) {
        let locate = LocateRequest { keyspace: keyspace.name.clone(), key: key.to_owned().into() };
        let reply =
            self.runtime.block_on(self.grpc[0].admin().locate(locate)).unwrap().into_inner();
        let replicas = &reply.preference[..keyspace.placement.replicas()];
        (0..self.grpc.len())
            .partition(|at| replicas.iter().any(|it| it.node == format!("n{}", at + 1)))
    }

    pub(crate) fn wait_for_tombstone_collection(
        &self,
        keyspace: &Keyspace,
        key: &str,
        replicas: &[usize],
    ) {
        // Otherwise the collector sees the tombstone only after the next periodic checkpoint.
        let collect = GcRequest { run: true, ..GcRequest::default() };
        let _ = self.runtime.block_on(self.grpc[0].admin().gc(collect));
        // Under --ttl-max an expired value stays until the maximum TTL has passed as well.
        let keeps_expired = keyspace.ttl == TtlPolicy::Max;
        let (keyspace, key) = (keyspace.name.clone(), key.to_owned().into());
        let read = ReadCopyRequest { keyspace, key, ..ReadCopyRequest::default() };
        let is_gone = |node: &usize| {
            let copy = self.runtime.block_on(self.grpc[*node].admin().read_copy(read.clone()));
            let copies = copy.unwrap().into_inner().copies;
            copies.is_empty() || (keeps_expired && copies.iter().any(|it| !it.tombstone))
        };
        let mut repair_at = time::now() + PARTIAL_COLLECTION_TIMEOUT;
        eventually(
            &format!("the tombstone of {:?} in {} to be collected", read.key, read.keyspace),
            || {
                let gone = replicas.iter().filter(|node| is_gone(node)).count();
                // Another worker's layout change can interrupt the removal. The remaining copies then wait
                // for anti-entropy, which by default runs only every ten minutes.
                if (1..replicas.len()).contains(&gone) && time::now() >= repair_at {
                    let repair = RepairRequest { start: true, ..RepairRequest::default() };
                    self.runtime.block_on(self.grpc[0].admin().repair(repair)).unwrap();
                    repair_at = time::now() + PARTIAL_COLLECTION_TIMEOUT;
                }
                (gone == replicas.len()).then_some(())
            },
        );
    }

    /// Applies a change to a keyspace through `node`, and waits until the operation is complete.
    pub(crate) fn apply_change(&self, node: usize, change: &Change) {
        self.apply_changes(node, std::slice::from_ref(change));
    }

    /// Applies several changes as one operation, and waits until the operation is complete.
    pub(crate) fn apply_changes(&self, node: usize, changes: &[Change]) {
        let mut admin = self.grpc[node].admin();
        let changes =
            Vec::from_iter(changes.iter().map(|it| v1::Change { change: Some(it.clone()) }));
        // Another worker's change can make the plan stale.
        let op = eventually("the plan to be applied", || {
            let request = MakePlanRequest { changes: changes.clone(), bytes_per_second: None };
            let plan = self.runtime.block_on(admin.make_plan(request)).ok()?.into_inner();
            if plan.lines.is_empty() {
                return Some(None);
            }
            let (changes, digest, force) = (plan.changes, plan.digest, plan.forces);
            let request = ApplyPlanRequest { changes, digest, force, ..Default::default() };
            Some(Some(self.runtime.block_on(admin.apply_plan(request)).ok()?.into_inner().id))
        });
        let Some(op) = op else { return };
        let request = OpsRequest { op, ..Default::default() };
        eventually("the operation to complete", || {
            let ops = self.runtime.block_on(admin.ops(request.clone())).unwrap().into_inner().ops;
            (ops[0].state() == OpState::Done).then_some(())
        });
    }

    /// Deletes the keys and backups that a test sequence created. Cleanup errors are ignored so
    /// that they cannot mask a failure of the sequence. A persistent error will surface in the next
    /// sequence.
    pub(crate) fn clean_up(&self, keyspace: &Keyspace, group: &str) {
        for key in 0..KEYS {
            let delete = DeleteRequest {
                keyspace: keyspace.name.clone(),
                consistency: keyspace.placement.widest_consistency().into(),
                key: format_key_name(group, key).into(),
                replace: true,
                w: Some(3),
                timeout_ms: TIMEOUT_MS,
                ..DeleteRequest::default()
            };
            let _ = self.runtime.block_on(self.grpc[0].kv().delete(delete));
        }
        let _ = std::fs::remove_dir_all(self.dir.path().join(group));
    }
}

/// Converts an error code and write outcome into a `Response`. The callback `has_status` must
/// verify that the actual HTTP status, gRPC code or exit code matches the expected value from
/// [`ERRORS`].
fn build_error_response(
    code: &str,
    outcome: &str,
    message: String,
    has_status: impl Fn((u16, Code, i32)) -> bool,
) -> Result<Response, String> {
    let status = match ERRORS.iter().find(|error| error.0 == code) {
        _ if outcome == "unknown" && has_status((504, Code::Unavailable, 5)) => Status::Unknown,
        Some(&(code, http, grpc, exit))
            if matches!(outcome, "" | "not_applied") && has_status((http, grpc, exit)) =>
        {
            Status::Rejected(vec![code])
        }
        _ => return Err(format!("unexpected error, status or outcome: {message}")),
    };
    Ok(Response { status, message, ..Response::default() })
}

/// Decodes a byte string from a JSON object. The bytes are either plain text in `<field>` or base64
/// in `<field>_b64`.
fn parse_json_bytes(document: &serde_json::Value, field: &str) -> Option<Bytes> {
    use base64::Engine;
    match document[format!("{field}_b64")].as_str() {
        Some(encoded) => {
            base64::engine::general_purpose::STANDARD.decode(encoded).ok().map(Into::into)
        }
        None => document[field].as_str().map(|text| text.to_owned().into()),
    }
}

fn parse_json_key(document: &serde_json::Value) -> String {
    tests::process::to_string_lossy(&parse_json_bytes(document, "key").unwrap_or_default())
}

fn parse_json_context(document: &serde_json::Value) -> Option<Bytes> {
    document["context"].as_str().and_then(proto::context::from_text)
}

/// Parses a JSON number that may be encoded as a string.
fn parse_json_number(field: &serde_json::Value) -> Option<u64> {
    field.as_u64().or_else(|| field.as_str()?.parse().ok())
}

fn parse_json_lines(text: &[u8]) -> Result<Vec<serde_json::Value>, String> {
    let documents = serde_json::Deserializer::from_slice(text).into_iter();
    let invalid = |error| format!("{error} in {}", tests::process::to_string_lossy(text));
    documents.collect::<Result<_, _>>().map_err(invalid)
}

fn encode_base64(bytes: &[u8]) -> String {
    base64::Engine::encode(&base64::engine::general_purpose::STANDARD, bytes)
}

fn format_ttl(ttl_ms: u64) -> String {
    if ttl_ms == 0 { "0".into() } else { format!("{ttl_ms}ms") }
}
