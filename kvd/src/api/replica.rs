//! The replica gRPC service, through which other nodes identify this node and invite it to a cluster.

use super::daemon::Daemon;
use super::reply::respond;
use kvd_cluster::membership::{claims, forming};
use kvd_cluster::node::wire::kvd_version;
use proto::v1::replica_server::Replica;
use proto::v1::{AdoptReply, AdoptRequest, IdentifyReply, IdentifyRequest};
use std::sync::Arc;
use tonic::{Request, Response, Status};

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
}
