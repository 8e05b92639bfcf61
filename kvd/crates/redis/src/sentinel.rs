//! The Sentinel discovery commands, with which clients fail over to another node.
//!
//! Each mapped keyspace is a Sentinel service. A node names itself as the master if it can serve the
//! keyspace, and otherwise makes the client try its next sentinel. The nodes need not agree, because
//! any number of them can accept writes.

use crate::argument::is_word;
use crate::backend::{Backend, Database};
use crate::error::{Error, quote};
use crate::introspection::unknown_subcommand_error;
use crate::reply::Reply;
use bytes::Bytes;
use kvd_runtime::clock;
use kvd_runtime::sync::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// The service name that most clients use by default. It refers to the first database.
const DEFAULT_SERVICE: &str = "mymaster";

/// The time for which a readiness check is reused. Its cost grows with the number of partitions.
const READINESS_AGE_MAX: Duration = Duration::from_millis(500);

/// A node's role as a sentinel.
#[derive(Default)]
pub(crate) struct Sentinel {
    /// Whether a client has discovered this node.
    has_clients: AtomicBool,
    /// The time and the result of the last readiness check for each database.
    readiness: Mutex<BTreeMap<u8, (Instant, bool)>>,
}

impl Sentinel {
    /// Returns whether the connections to a database must be closed, so that their clients discover
    /// another node. Without Sentinel clients, an error reply is more useful.
    pub(crate) fn must_fail_over(&self, backend: &impl Backend, number: u8) -> bool {
        self.has_clients.load(Ordering::Relaxed)
            && matches!(backend.database(number), Ok(Some(it)) if !self.is_ready(backend, &it))
    }

    /// Executes `SENTINEL`.
    pub(crate) fn run(&self, backend: &impl Backend, arguments: &[Bytes]) -> Result<Reply, Error> {
        let addresses = backend.list_addresses();
        let (Some((own, peers)), Ok(services)) = (addresses.split_first(), list_services(backend))
        else {
            return Ok(unavailable_reply());
        };
        let describe_master = |name: &str, database: &Database| {
            let flags =
                if self.offer(backend, database) { "master" } else { "master,s_down,o_down" };
            describe_node(name, own, flags, peers.len())
        };
        let is = |word: &str| is_word(&arguments[0], word);
        let is_lookup = is("get-master-addr-by-name");
        let service = match &arguments[1..] {
            [] if is("masters") => {
                return Ok(Reply::Array(
                    services
                        .iter()
                        .map(|(name, database)| describe_master(name, database))
                        .collect(),
                ));
            }
            [service]
                if is_lookup
                    || ["master", "sentinels", "replicas", "slaves"].into_iter().any(is) =>
            {
                service
            }
            _ => {
                let supported = "GET-MASTER-ADDR-BY-NAME, MASTER, MASTERS, REPLICAS and SENTINELS";
                return Err(unknown_subcommand_error(&arguments[0], supported));
            }
        };
        let Some((name, database)) = services.iter().find(|(name, _)| name.as_bytes() == service)
        else {
            let error = Error::unsupported(format!(
                "No such master with that name: '{}'; use the name of a mapped keyspace, or {DEFAULT_SERVICE}",
                quote(service)
            ));
            if !is_lookup {
                return Err(error);
            }
            backend.report(0, &error);
            return Ok(Reply::NullArray);
        };
        Ok(if is_lookup && self.offer(backend, database) {
            Reply::Array(split_address(own).into())
        } else if is_lookup {
            unavailable_reply()
        } else if is("master") {
            describe_master(name, database)
        } else {
            // Clients expect replicas to be read-only, so only the other sentinels are listed.
            let peers = if is("sentinels") { peers } else { &[] };
            Reply::Array(peers.iter().map(|it| describe_node(it, it, "sentinel", 0)).collect())
        })
    }

    /// Returns whether this node can act as the master of `database`.
    fn offer(&self, backend: &impl Backend, database: &Database) -> bool {
        self.has_clients.store(true, Ordering::Relaxed);
        self.is_ready(backend, database)
    }

    fn is_ready(&self, backend: &impl Backend, database: &Database) -> bool {
        let last = self.readiness.lock().get(&database.number).copied();
        if let Some((_, is_ready)) = last.filter(|(at, _)| at.elapsed() < READINESS_AGE_MAX) {
            return is_ready;
        }
        let is_ready = backend.is_ready(database);
        self.readiness.lock().insert(database.number, (clock::now(), is_ready));
        is_ready
    }
}

/// Returns the services that the client may read, each with one of its databases.
fn list_services(backend: &impl Backend) -> Result<BTreeMap<String, Database>, Error> {
    let mut services = BTreeMap::new();
    for number in 0..=u8::MAX {
        let database = backend.database(number)?;
        if let Some(database) = database.filter(|it| backend.check_permission(it, false).is_ok()) {
            services.entry(DEFAULT_SERVICE.into()).or_insert_with(|| database.clone());
            services.insert(database.keyspace.clone(), database);
        }
    }
    Ok(services)
}

/// Describes a master or a sentinel. Some clients find the first five fields by their position.
fn describe_node(name: &str, address: &str, flags: &str, other_sentinels: usize) -> Reply {
    let [host, port] = split_address(address);
    Reply::map([
        ("name", Reply::text(name)),
        ("ip", host),
        ("port", port),
        ("runid", Reply::text("")),
        ("flags", Reply::text(flags)),
        ("role-reported", Reply::text("master")),
        ("num-slaves", Reply::text("0")),
        ("num-other-sentinels", Reply::text(other_sentinels.to_string())),
        ("quorum", Reply::text("1")),
    ])
}

fn split_address(address: &str) -> [Reply; 2] {
    let (host, port) = address.rsplit_once(':').unwrap_or_default();
    [host.trim_matches(['[', ']']), port].map(Reply::text)
}

/// Returns the error after which clients try their next sentinel.
fn unavailable_reply() -> Reply {
    Reply::Error("IDONTKNOW this node cannot serve the keyspace now; try another node".into())
}
