//! Metrics on the Redis port. Its reads and writes are also counted in the request metrics.

use super::{EncodeResult, MetricWriter};
use kvd_redis::Server;

pub(super) fn encode(writer: &mut MetricWriter<'_>, server: &Server) -> EncodeResult {
    let help = "Open connections on the Redis port";
    writer.write_gauge("kvd_redis_connections", help, server.connections() as f64)?;
    let help = "Redis commands that received a reply";
    writer.write_counter("kvd_redis_commands", help, server.commands.get())?;
    let help = "Redis commands whose reply was an error";
    writer.write_counter("kvd_redis_errors", help, server.errors.get())
}
