//! Runs Debian's nginx as a load balancer in front of a cluster. All proxy settings keep their
//! defaults.

use std::fs;
use std::net::TcpStream;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use tempfile::TempDir;
use tests::eventually;
use tests::process::{Cluster, reserve_address};
use tests::requirements::{Requirement, require_tools};

const PROGRAM: &str = "/usr/sbin/nginx";

pub(crate) const NGINX: Requirement =
    Requirement { name: "a load balancer", probe: || require_tools(&[PROGRAM]) };

/// The user and group ID of `nobody`.
const NOBODY: u32 = 65534;

/// The response header in which nginx reports how many bytes it sent upstream in each attempt. The
/// byte count is final only for failed attempts.
pub(crate) const ATTEMPTS_HEADER: &str = "x-upstream-bytes-sent";

pub(crate) struct Nginx {
    pub(crate) address: String,
    child: Child,
    prefix: TempDir,
}

impl Nginx {
    /// Starts an HTTP/1.1 load balancer.
    pub(crate) fn start(cluster: &Cluster) -> Self {
        let nodes = Vec::from_iter(cluster.nodes.iter().map(|node| node.address.as_str()));
        Self::spawn(&nodes, "", "location / { proxy_pass http://kvd; }")
    }

    /// Starts a gRPC proxy for one upstream address. `locations` can override some paths.
    pub(crate) fn start_grpc(upstream: &str, locations: &str) -> Self {
        Self::spawn(
            &[upstream],
            "http2",
            &format!("{locations} location / {{ grpc_pass grpc://kvd; }}"),
        )
    }

    fn spawn(upstreams: &[&str], protocol: &str, locations: &str) -> Self {
        NGINX.assert_declared();
        let (prefix, address) = (TempDir::new().unwrap(), reserve_address());
        let servers =
            String::from_iter(upstreams.iter().map(|address| format!("server {address}; ")));
        let paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
            .map(|module| format!("{module}_temp_path {module}; "))
            .concat();
        // A single process, so that killing it leaves no workers behind.
        let config = format!(
            "daemon off; master_process off; pid nginx.pid; error_log error.log;
            events {{}}
            http {{
                access_log off; gzip on; {paths}
                upstream kvd {{ {servers} }}
                server {{
                    listen {address} {protocol};
                    add_header {ATTEMPTS_HEADER} $upstream_bytes_sent always;
                    {locations}
                }}
            }}"
        );
        fs::write(prefix.path().join("nginx.conf"), config).unwrap();
        let mut command = Command::new(PROGRAM);
        command.arg("-p").arg(prefix.path()).args(["-c", "nginx.conf"]).stdin(Stdio::null());
        if rustix::process::geteuid().is_root() {
            for path in [prefix.path().to_owned(), prefix.path().join("nginx.conf")] {
                std::os::unix::fs::chown(path, Some(NOBODY), Some(NOBODY)).unwrap();
            }
            command.uid(NOBODY).gid(NOBODY);
        }
        let mut nginx = Self { address, child: command.spawn().unwrap(), prefix };
        eventually("nginx to listen", || {
            assert!(nginx.child.try_wait().unwrap().is_none(), "nginx exited: {}", nginx.log());
            TcpStream::connect(&nginx.address).ok()
        });
        nginx
    }

    pub(crate) fn log(&self) -> String {
        fs::read_to_string(self.prefix.path().join("error.log")).unwrap_or_default()
    }
}

impl Drop for Nginx {
    fn drop(&mut self) {
        let _ = self.child.kill(); // the process may already have exited
        let _ = self.child.wait();
    }
}
