//! A type-erased implementation of unary gRPC calls, which reduces compile time.
//!
//! The generated clients instantiate tonic's generic call path for every method, in every crate
//! that uses them. This module instead shares one call path among all methods. Only encoding and
//! decoding depend on the message type, and they are compiled once, in this crate. The entry point
//! is [`Client::call`](crate::client::Client::call).

use crate::channel::Channel;
use crate::health::AVOID_HEADER;
use crate::window::{LEVEL_HEADER, NodeClock};
use crate::{MESSAGE_BYTES_MAX, v1};
use bytes::{Buf, Bytes};
use futures_util::future::BoxFuture;
use prost::Message;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU32, Ordering};
use std::time::Duration;
use tokio::time::Instant;
use tonic::Status;
use tonic::client::Grpc;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::metadata::MetadataMap;

/// The request message of a unary method, with its type erased.
pub trait Request: Send + Sync + 'static {
    /// Returns the gRPC path of the method.
    fn path(&self) -> &'static str;

    /// Appends the encoded message to `buffer`.
    fn encode_into(&self, buffer: &mut EncodeBuf<'_>) -> Result<(), Status>;

    /// Adds the parts of the request that are sent as call metadata.
    fn add_metadata(&self, _metadata: &mut MetadataMap) {}
}

/// A unary gRPC request with a statically known reply type.
pub trait Rpc: Request {
    /// The reply message.
    type Reply;

    /// Decodes a reply. The reply's `bytes` fields reference `encoded` without copying it.
    fn decode_reply(encoded: Bytes) -> Result<Self::Reply, Status>;
}

macro_rules! methods {
    ($($path:literal: $request:ident => $reply:ident,)*) => {
        $(
            impl Request for v1::$request {
                fn path(&self) -> &'static str {
                    concat!("/kvd.v1.", $path)
                }

                fn encode_into(&self, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
                    self.encode(buffer).map_err(|error| Status::internal(error.to_string()))
                }
            }

            impl Rpc for v1::$request {
                type Reply = v1::$reply;

                fn decode_reply(encoded: Bytes) -> Result<Self::Reply, Status> {
                    v1::$reply::decode(encoded).map_err(|error| Status::internal(error.to_string()))
                }
            }
        )*

        #[cfg(test)]
        const METHODS: &[[&str; 3]] = &[$([$path, stringify!($request), stringify!($reply)]),*];
    };
}

methods! {
    "Kv/Get": GetRequest => GetReply,
    "Kv/Put": PutRequest => WriteReply,
    "Kv/Delete": DeleteRequest => WriteReply,
    "Kv/Touch": TouchRequest => WriteReply,
    "Kv/Add": AddRequest => AddReply,
    "Kv/Scan": ScanRequest => ScanReply,
    "Kv/GetMany": GetManyRequest => GetManyReply,
    "Kv/PutMany": PutManyRequest => PutManyReply,
    "Kv/WriteMany": WriteManyRequest => WriteManyReply,
    "Admin/InitCluster": InitClusterRequest => ClusterView,
    "Admin/GetCluster": GetClusterRequest => ClusterView,
    "Admin/GetLayout": GetLayoutRequest => LayoutView,
    "Admin/Locate": LocateRequest => LocateReply,
    "Admin/CreateKeyspace": CreateKeyspaceRequest => Keyspace,
    "Admin/ReadCopy": ReadCopyRequest => ReadCopyReply,
    "Admin/Scrub": ScrubRequest => ScrubReply,
    "Admin/ListLostKeys": ListLostKeysRequest => ListLostKeysReply,
    "Admin/AcknowledgeLoss": AcknowledgeLossRequest => AcknowledgeLossReply,
    "Admin/Compact": CompactRequest => CompactReply,
    "Admin/Certs": CertsRequest => CertsReply,
    "Admin/Events": EventsRequest => EventsReply,
    "Admin/Hints": HintsRequest => HintsReply,
    "Admin/Repair": RepairRequest => RepairReply,
    "Admin/Gc": GcRequest => GcReply,
    "Admin/GetPartitions": GetPartitionsRequest => PartitionsReply,
    "Admin/MakePlan": MakePlanRequest => Plan,
    "Admin/ApplyPlan": ApplyPlanRequest => Op,
    "Admin/Ops": OpsRequest => OpsReply,
    "Admin/Drain": DrainRequest => DrainReply,
    "Admin/GetSafety": GetSafetyRequest => SafetyReply,
    "Admin/ReserveRestart": ReserveRestartRequest => ReserveRestartReply,
    "Admin/RecordBackup": RecordBackupRequest => RecordBackupReply,
    "Usage/GetKeyspaceUsage": GetKeyspaceUsageRequest => KeyspaceUsageReply,
    "Usage/GetTraffic": GetTrafficRequest => TrafficReply,
    "Usage/GetHistory": GetHistoryRequest => HistoryReply,
}

/// What a node has reported in the headers of its responses.
#[derive(Debug, Default)]
pub(crate) struct NodeReports {
    pub(crate) clock: NodeClock,
    pub(crate) avoid_percent: AtomicU8,
    pub(crate) protocol_level: AtomicU32,
}

/// Sends a unary request and returns the reply without decoding it. `timeout` is passed to the
/// server as the call's deadline.
pub(crate) fn send(
    channel: Channel,
    reports: Arc<NodeReports>,
    mut metadata: MetadataMap,
    message: Box<dyn Request>,
    timeout: Option<Duration>,
) -> BoxFuture<'static, Result<Bytes, Status>> {
    let path = PathAndQuery::from_static(message.path());
    message.add_metadata(&mut metadata);
    let mut request = tonic::Request::new(ErasedRequest(message));
    *request.metadata_mut() = metadata;
    if let Some(timeout) = timeout {
        request.set_timeout(timeout);
    }
    let mut grpc = Grpc::new(channel)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    Box::pin(async move {
        // The generated clients return the same status.
        let not_ready = |error| Status::unknown(format!("Service was not ready: {error}"));
        grpc.ready().await.map_err(not_ready)?;
        let sent_at = Instant::now();
        let result = grpc.unary(request, path, ErasedCodec).await;
        let headers = result.as_ref().map_or_else(Status::metadata, tonic::Response::metadata);
        reports.clock.record(headers, sent_at);
        if let Some(level) = headers.get(LEVEL_HEADER).and_then(|it| it.to_str().ok()?.parse().ok())
        {
            reports.protocol_level.store(level, Ordering::Relaxed);
        }
        let percent = headers.get(AVOID_HEADER).and_then(|it| it.to_str().ok()?.parse().ok());
        // An error may not come from the node.
        if let Some(percent) = percent.or(result.is_ok().then_some(0)) {
            reports.avoid_percent.store(percent, Ordering::Relaxed);
        }
        Ok(result?.into_inner())
    })
}

/// A type-erased request. This wrapper is needed because the compiler cannot prove that a future is
/// `Send` if it holds the boxed trait object directly.
struct ErasedRequest(Box<dyn Request>);

struct ErasedCodec;

impl Codec for ErasedCodec {
    type Encode = ErasedRequest;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for ErasedCodec {
    type Item = ErasedRequest;
    type Error = Status;

    fn encode(&mut self, message: ErasedRequest, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        message.0.encode_into(buffer)
    }
}

impl Decoder for ErasedCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn method_table_matches_the_proto_files() {
        let mut declared = Vec::new();
        let mut service = "";
        let sources = [include_str!("../kv.proto"), include_str!("../admin.proto")];
        for line in sources.into_iter().flat_map(str::lines).map(str::trim) {
            if let Some(name) = line.strip_prefix("service ") {
                service = name.trim_end_matches(" {");
            } else if let Some(rpc) =
                line.strip_prefix("rpc ").filter(|it| !it.contains("(stream "))
            {
                let parts: Vec<&str> = rpc.split(['(', ')']).collect();
                declared.push([
                    format!("{service}/{}", parts[0]),
                    parts[1].into(),
                    parts[3].into(),
                ]);
            }
        }
        assert_eq!(declared, METHODS);
    }
}
