//! Sends a request to a node over gRPC or HTTP, and converts the response to a
//! transport-independent type.

use crate::http::{Connection, HttpResponse};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use proto::client::Client;
use proto::context;
use proto::dial::Dial;
use proto::error::status;
use proto::v1::{
    BatchWrite, DeleteRequest, ErrorCode, ErrorDetail, GetManyRequest, GetReply, GetRequest,
    Outcome, PutManyRequest, PutOutcome, PutRequest, Sibling, WriteManyRequest, WriteReply,
    batch_write, get_outcome, put_outcome,
};
use serde_json::Value;
use std::time::Duration;
use tonic::Status;

/// A client request that can be sent over any transport.
#[derive(Clone)]
pub enum Request {
    /// Reads a key.
    Get(GetRequest),
    /// Writes a value.
    Put(PutRequest),
    /// Deletes a key by writing a tombstone.
    Delete(DeleteRequest),
}

/// The response to a successful request.
pub enum Reply {
    /// The response to a get.
    Get(GetReply),
    /// The response to a put or a delete.
    Write(WriteReply),
}

impl Reply {
    /// Returns the causal context in the response.
    pub fn into_context(self) -> Bytes {
        match self {
            Self::Get(reply) => reply.context,
            Self::Write(reply) => reply.context,
        }
    }
}

/// A session's connection to one node.
pub enum Transport {
    /// gRPC with single-key calls.
    Grpc(Client),
    /// gRPC, with each get and put sent as a batch of one.
    Batches(Client),
    /// Plaintext HTTP/1.1.
    Http(Connection),
}

impl Request {
    /// Returns whether the request is a put or a delete.
    pub fn is_write(&self) -> bool {
        !matches!(self, Self::Get(_))
    }

    /// Sets the server-side timeout.
    pub fn set_timeout(&mut self, time: Duration) {
        let timeout_ms = match self {
            Self::Get(get) => &mut get.timeout_ms,
            Self::Put(put) => &mut put.timeout_ms,
            Self::Delete(delete) => &mut delete.timeout_ms,
        };
        *timeout_ms = time.as_millis().max(1) as u32;
    }
}

impl Transport {
    /// Connects to a node over HTTP or gRPC.
    pub async fn open(
        address: &str,
        use_http: bool,
        dial: &Dial,
        connect_timeout: Duration,
    ) -> Result<Self, String> {
        if !use_http {
            let client = Client::connect_by(dial, &[address.to_owned()], connect_timeout).await;
            return client.map(Self::Grpc).map_err(|error| error.to_string());
        }
        match tokio::time::timeout(connect_timeout, Connection::open(address)).await {
            Ok(connection) => connection.map(Self::Http).map_err(|error| error.to_string()),
            Err(_) => Err(format!("failed to connect within {} ms", connect_timeout.as_millis())),
        }
    }

    /// Switches a gRPC connection to batch calls. Other transports are unchanged.
    pub fn into_batched(self) -> Self {
        match self {
            Self::Grpc(client) => Self::Batches(client),
            other => other,
        }
    }

    /// Sends a request and returns the response. An error returned by the node includes kvd's error
    /// detail in the `Status`. A transport error has no error detail.
    pub async fn send(&mut self, request: &Request) -> Result<Reply, Status> {
        match self {
            Self::Grpc(client) => send_grpc(client, request).await,
            Self::Batches(client) => send_as_batch(client, request).await,
            Self::Http(connection) => send_http(connection, request).await,
        }
    }
}

async fn send_grpc(client: &Client, request: &Request) -> Result<Reply, Status> {
    let mut kv = client.kv();
    match request {
        Request::Get(get) => Ok(Reply::Get(kv.get(get.clone()).await?.into_inner())),
        Request::Put(put) => Ok(Reply::Write(kv.put(put.clone()).await?.into_inner())),
        Request::Delete(delete) => Ok(Reply::Write(kv.delete(delete.clone()).await?.into_inner())),
    }
}

async fn send_as_batch(client: &Client, request: &Request) -> Result<Reply, Status> {
    match request.clone() {
        Request::Get(get) => {
            let GetRequest { keyspace, key, r, timeout_ms, .. } = get;
            let keys = vec![key];
            let batch = GetManyRequest { keyspace, keys, r, timeout_ms, ..Default::default() };
            let outcomes = client.kv().get_many(batch).await?.into_inner().outcomes;
            match outcomes.into_iter().next().and_then(|one| one.outcome) {
                Some(get_outcome::Outcome::Found(reply)) => Ok(Reply::Get(reply)),
                Some(get_outcome::Outcome::Failed(detail)) => Err(status(&detail)),
                None => Err(Status::unknown("the batch response contains no outcome")),
            }
        }
        Request::Put(put) => {
            let timeout_ms = put.timeout_ms;
            let batch = PutManyRequest { puts: vec![put], timeout_ms };
            unpack_write_outcome(client.kv().put_many(batch).await?.into_inner().outcomes)
        }
        Request::Delete(delete) => {
            let timeout_ms = delete.timeout_ms;
            let writes = vec![BatchWrite { write: Some(batch_write::Write::Delete(delete)) }];
            let batch = WriteManyRequest { writes, timeout_ms };
            unpack_write_outcome(client.kv().write_many(batch).await?.into_inner().outcomes)
        }
    }
}

fn unpack_write_outcome(outcomes: Vec<PutOutcome>) -> Result<Reply, Status> {
    match outcomes.into_iter().next().and_then(|one| one.outcome) {
        Some(put_outcome::Outcome::Stored(reply)) => Ok(Reply::Write(reply)),
        Some(put_outcome::Outcome::Failed(detail)) => Err(status(&detail)),
        None => Err(Status::unknown("the batch response contains no outcome")),
    }
}

/// Sends a request over HTTP. The request must name its keyspace, and the keyspace and key must not
/// require percent-encoding.
async fn send_http(connection: &mut Connection, request: &Request) -> Result<Reply, Status> {
    let (method, (keyspace, key), timeout_ms) = match request {
        Request::Get(get) => ("GET", (&get.keyspace, &get.key), get.timeout_ms),
        Request::Put(put) => ("PUT", (&put.keyspace, &put.key), put.timeout_ms),
        Request::Delete(it) => ("DELETE", (&it.keyspace, &it.key), it.timeout_ms),
    };
    let (r, written, value) = match request {
        Request::Get(get) => (get.r, None, &[][..]),
        Request::Put(put) => (None, Some((&put.context, &put.request_id)), &put.value[..]),
        Request::Delete(it) => (None, Some((&it.context, &it.request_id)), &[][..]),
    };
    let mut path = format!("/v1/kv/{keyspace}/{}?", String::from_utf8_lossy(key));
    if timeout_ms > 0 {
        path += &format!("timeout={timeout_ms}ms&");
    }
    r.into_iter().for_each(|r| path += &format!("r={r}"));
    let (context, id) = written.map_or_else(Default::default, |(context, id)| {
        let id = proto::format::hex(id);
        (context::to_text(context), id)
    });
    let headers = [("kvd-context", &context[..]), ("kvd-request-id", &id[..])];
    let headers: Vec<_> = headers.into_iter().filter(|(_, text)| !text.is_empty()).collect();
    let response = connection.send(method, &path, &headers, value).await;
    let response = response.map_err(|error| Status::unavailable(error.to_string()))?;
    let context = context::from_text(response.header("kvd-context")).unwrap_or_default();
    let values = match (request, response.status) {
        (Request::Get(_), 404) if response.json()["code"] == "NOT_FOUND" => Vec::new(),
        (Request::Get(_), 200) => vec![response.body],
        (Request::Get(_), 409) => decode_siblings(&response),
        (_, 204) => return Ok(Reply::Write(WriteReply { context, ..Default::default() })),
        _ => return Err(status_from_http_error(&response)),
    };
    let siblings =
        values.into_iter().map(|value| Sibling { value: value.into(), ..Default::default() });
    Ok(Reply::Get(GetReply { siblings: siblings.collect(), context, ..Default::default() }))
}

/// Decodes the values in a response that has siblings.
fn decode_siblings(response: &HttpResponse) -> Vec<Vec<u8>> {
    let found = response.json();
    let values = found["values"].as_array().into_iter().flatten();
    let decode = |value: &Value| STANDARD.decode(value["value_b64"].as_str()?).ok();
    values.filter_map(decode).collect()
}

fn status_from_http_error(response: &HttpResponse) -> Status {
    let error_body = response.json();
    let text = |name: &str| error_body[name].as_str().unwrap_or_default().to_owned();
    let outcome = match &text("outcome")[..] {
        "not_applied" => Outcome::NotApplied,
        "unknown" => Outcome::Unknown,
        _ => Outcome::Unspecified,
    };
    let code = ErrorCode::from_str_name(&format!("ERROR_CODE_{}", text("code")));
    let (code, outcome) = (code.unwrap_or_default().into(), outcome.into());
    let (what, why) = (format!("{} {}", response.status, text("what")), text("why"));
    status(&ErrorDetail { code, what, why, outcome, ..Default::default() })
}
