//! The gRPC service that reports the size and load of each keyspace.

use super::caller::check_status_access;
use super::daemon::Daemon;
use super::reply::respond_to_read;
use proto::v1::usage_server::Usage;
use proto::v1::{GetKeyspaceUsageRequest, KeyspaceUsageReply};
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
}
