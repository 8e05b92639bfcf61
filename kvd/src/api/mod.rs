//! The gRPC, HTTP and Redis APIs. A handler only decodes the request, calls the implementation and
//! encodes the response. It contains no routing or retry logic.

mod admin;
mod admission;
mod caller;
mod client;
mod daemon;
mod http;
mod interpreter;
mod kv;
mod peer_calls;
mod peer_dispatch;
mod peer_reads;
mod redis;
mod reflection;
mod replica;
mod reply;
mod usage;
mod watch;

pub use admin::AdminService;
pub use daemon::Daemon;
pub use http::{EndpointSet, HttpLayer};
pub use kv::KvService;
pub use redis::RedisService;
pub use reflection::ReflectionService;
pub use replica::ReplicaService;
pub use usage::UsageService;
pub use watch::WatchService;
