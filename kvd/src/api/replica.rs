//! The replica gRPC service, through which other nodes identify this node and open links to it.

use super::caller::get_session;
use super::daemon::Daemon;
use super::reply::respond;
use futures_util::Stream;
use kvd_cluster::link::inbound;
use kvd_cluster::link::messages::{LinkReceiver, LinkSender};
use kvd_cluster::membership::{claims, forming};
use kvd_cluster::node::wire::kvd_version;
use proto::v1::replica_server::Replica;
use proto::v1::{AdoptReply, AdoptRequest, IdentifyReply, IdentifyRequest, LinkReply, LinkRequest};
use std::pin::Pin;
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

/// Implementation of the `kvd.v1.Replica` gRPC service.
pub struct ReplicaService {
    /// The local node, which handles the RPCs.
    pub daemon: Arc<Daemon>,
}

#[tonic::async_trait]
impl Replica for ReplicaService {
    async fn identify(
        &self,
        _: Request<IdentifyRequest>,
    ) -> Result<Response<IdentifyReply>, Status> {
        let node = &self.daemon.node;
        let cluster = node.cluster().ok();
        let cluster_id = cluster.map(|c| c.id.to_bytes().to_vec().into()).unwrap_or_default();
        let uid = node.uid.to_bytes().to_vec().into();
        let disk = node.store.disk_space();
        respond(Ok(IdentifyReply {
            uid,
            cluster_id,
            version: kvd_version(),
            disk_total_bytes: disk.usable_bytes(),
            disk_free_bytes: disk.free_bytes,
            disk_warn_percent: node.status.collect().disk_warn_percent,
            protocol_level: node.features.supported.0,
            process_id: node.process.id,
            is_copy: claims::build_claim(node).is_copy,
            address: node.address.clone(),
        }))
    }

    async fn adopt(&self, request: Request<AdoptRequest>) -> Result<Response<AdoptReply>, Status> {
        respond(
            forming::accept_invitation(&self.daemon.node, request.into_inner())
                .await
                .map(|()| AdoptReply {}),
        )
    }

    type LinkStream = Pin<Box<dyn Stream<Item = Result<LinkReply, Status>> + Send>>;

    async fn link(
        &self,
        calls: Request<Streaming<LinkRequest>>,
    ) -> Result<Response<Self::LinkStream>, Status> {
        let node = Arc::clone(&self.daemon.node);
        node.cluster().map_err(|blank| proto::error::status(&blank))?;
        if let Some(session) = get_session(calls.extensions()) {
            session.mark_as_link();
        }
        let (replies, stream) = mpsc::channel(4);
        let (this, daemon) = (Arc::clone(&node), Arc::clone(&self.daemon));
        let (calls, replies) =
            (LinkReceiver::Grpc(Box::new(calls.into_inner())), LinkSender::Grpc(replies));
        node.spawn(inbound::serve(this, daemon, calls, replies));
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }
}
