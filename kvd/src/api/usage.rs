//! The gRPC service that reports the size and load of the cluster, now and in the past.

use super::caller::{check_keyspace_right, check_status_access};
use super::daemon::Daemon;
use super::reply::respond_to_read;
use kvd_maintenance::admin::traffic;
use kvd_net::access::{ANY_KEYSPACE, Permission};
use kvd_recorder::polls;
use proto::v1::usage_server::Usage;
use proto::v1::{
    GetHistoryRequest, GetKeyspaceUsageRequest, GetTrafficRequest, HistoryReply,
    KeyspaceUsageReply, TrafficReply,
};
use std::sync::Arc;
use tonic::{Request, Response, Status};

/// Implementation of the `kvd.v1.Usage` gRPC service.
pub struct UsageService {
    /// The node that serves the requests.
    pub daemon: Arc<Daemon>,
}

#[tonic::async_trait]
impl Usage for UsageService {
    async fn get_keyspace_usage(
        &self,
        request: Request<GetKeyspaceUsageRequest>,
    ) -> Result<Response<KeyspaceUsageReply>, Status> {
        check_status_access(&self.daemon.node, &request)?;
        respond_to_read(self.daemon.usage.collect().await)
    }

    async fn get_traffic(
        &self,
        request: Request<GetTrafficRequest>,
    ) -> Result<Response<TrafficReply>, Status> {
        let node = &self.daemon.node;
        check_status_access(node, &request)?;
        let may_read = |keyspace: &str| {
            let keyspace = if keyspace.is_empty() { ANY_KEYSPACE } else { keyspace };
            check_keyspace_right(node, &request, Permission::Read, keyspace).is_ok()
        };
        respond_to_read(traffic::collect(node, request.get_ref(), may_read).await)
    }

    async fn get_history(
        &self,
        request: Request<GetHistoryRequest>,
    ) -> Result<Response<HistoryReply>, Status> {
        check_status_access(&self.daemon.node, &request)?;
        respond_to_read(polls::collect_history(&self.daemon.recorder, request.into_inner()).await)
    }
}
