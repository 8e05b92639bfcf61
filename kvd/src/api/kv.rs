//! The key-value gRPC service, which applications call.

mod meter;
pub(super) mod traced;

use super::daemon::Daemon;
use super::reply::{respond, respond_to_read};
use proto::v1::kv_server::Kv;
use proto::v1::{
    AddReply, AddRequest, DeleteRequest, GetManyReply, GetManyRequest, GetReply, GetRequest,
    PutManyReply, PutManyRequest, PutRequest, ScanReply, ScanRequest, TouchRequest, WriteManyReply,
    WriteManyRequest, WriteReply,
};
use std::sync::Arc;
use tonic::{Request, Response, Status};

/// Implementation of the `kvd.v1.Kv` gRPC service.
pub struct KvService {
    /// The node that handles the requests.
    pub daemon: Arc<Daemon>,
}

#[tonic::async_trait]
impl Kv for KvService {
    async fn get(&self, request: Request<GetRequest>) -> Result<Response<GetReply>, Status> {
        let (_, extensions, request) = request.into_parts();
        respond_to_read(traced::handle_get(&self.daemon, &extensions, request).await)
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<WriteReply>, Status> {
        let (_, extensions, request) = request.into_parts();
        respond(traced::handle_put(&self.daemon, extensions, request).await)
    }

    async fn delete(
        &self,
        request: Request<DeleteRequest>,
    ) -> Result<Response<WriteReply>, Status> {
        let (_, extensions, request) = request.into_parts();
        respond(traced::handle_delete(&self.daemon, extensions, request).await)
    }

    async fn add(&self, request: Request<AddRequest>) -> Result<Response<AddReply>, Status> {
        let (_, extensions, request) = request.into_parts();
        respond(traced::handle_add(&self.daemon, extensions, request).await)
    }

    async fn touch(&self, request: Request<TouchRequest>) -> Result<Response<WriteReply>, Status> {
        let (_, extensions, request) = request.into_parts();
        respond(traced::handle_touch(&self.daemon, extensions, request).await)
    }

    async fn get_many(
        &self,
        request: Request<GetManyRequest>,
    ) -> Result<Response<GetManyReply>, Status> {
        let (_, extensions, request) = request.into_parts();
        respond_to_read(traced::handle_get_many(&self.daemon, &extensions, request).await)
    }

    async fn put_many(
        &self,
        request: Request<PutManyRequest>,
    ) -> Result<Response<PutManyReply>, Status> {
        let (_, extensions, request) = request.into_parts();
        respond(traced::handle_put_many(&self.daemon, extensions, request).await)
    }

    async fn write_many(
        &self,
        request: Request<WriteManyRequest>,
    ) -> Result<Response<WriteManyReply>, Status> {
        let (_, extensions, request) = request.into_parts();
        respond(traced::handle_write_many(&self.daemon, extensions, request).await)
    }

    async fn scan(&self, request: Request<ScanRequest>) -> Result<Response<ScanReply>, Status> {
        let (_, extensions, request) = request.into_parts();
        respond_to_read(traced::handle_scan(&self.daemon, &extensions, request).await)
    }
}
