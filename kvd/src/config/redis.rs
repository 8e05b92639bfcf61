//! The settings of the Redis port.

use clap::Args;
use std::net::SocketAddr;

/// The flags of `kvd dev` for the Redis protocol.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args)]
pub struct DevRedisFlags {
    /// Serve the Redis protocol. Database 0 is linearizable and allows scripts, and database 1 is
    /// last-write-wins.
    #[arg(id = "redis", long)]
    pub is_enabled: bool,
    /// Redis port of the first node. The other nodes use consecutive ports. Default: 6379 if the
    /// base port is 7400, free ports if it is 0, and otherwise the ports after the cluster's other ports.
    #[arg(id = "redis_port", long = "redis-port", value_name = "PORT", requires = "redis", value_parser = clap::value_parser!(u16).range(1..))]
    pub port: Option<u16>,
    /// Allow commands and transactions with several keys in database 0. They are not atomic.
    #[arg(long, requires = "redis")]
    pub non_atomic_multi: bool,
    /// Allow scripts with several keys in database 0. They are not atomic.
    #[arg(long, requires = "redis")]
    pub multi_key_scripts: bool,
}

/// Checks the address of the Redis port. `may_be_public` indicates that the node either uses TLS,
/// or is allowed to run without TLS and has no credentials to protect.
pub(super) fn check_address(
    address: Option<SocketAddr>,
    other_ports: &[Option<SocketAddr>],
    may_be_public: bool,
) -> Result<(), &'static str> {
    match address {
        Some(it) if it.port() != 0 && other_ports.contains(&address) => {
            Err("--redis-listen must differ from --listen and --metrics-listen")
        }
        Some(it) if !it.ip().is_loopback() && !may_be_public => {
            Err("refusing to serve the Redis protocol on a non-loopback address without TLS: set \
             --tls-cert, --tls-key and --tls-ca, or pass --insecure without --access")
        }
        _ => Ok(()),
    }
}
