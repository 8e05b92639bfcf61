//! The Sentinel discovery commands, with which clients fail over to another node.
//!
//! Each mapped keyspace is a Sentinel service. A node names itself as the master if it can serve the
//! keyspace. The nodes need not agree, because any number of them can accept writes.
//!
//! Otherwise, the node closes the connection, because there is no single reply that makes every client
//! try its next sentinel. redis-rb raises an exception on any error reply, Predis throws on a null
//! reply, and node-redis stops at `s_down`.
//!
//! `SUBSCRIBE` must remain unsupported, because Jedis repeats its discovery only when that fails.

use crate::argument::is_word;
use crate::backend::{Backend, Database};
use crate::error::{Error, ErrorKind, quote, unknown_subcommand_error};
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
    /// Whether a client has used this node as a sentinel.
    has_clients: AtomicBool,
    /// The time and the result of the last readiness check for each database.
    readiness: Mutex<BTreeMap<u8, (Instant, bool)>>,
}

impl Sentinel {
    /// Returns whether the connections to a database must be closed, so that their clients discover
    /// another node. Without Sentinel clients, an error reply is more useful.
    pub(crate) fn must_fail_over(&self, backend: &impl Backend, number: u8) -> bool {
        if !self.has_clients.load(Ordering::Relaxed) {
            return false;
        }
        match backend.database(number) {
            Ok(Some(database)) => !self.is_ready(backend, &database),
            Ok(None) => false,
            Err(_) => true, // the node does not belong to a cluster
        }
    }

    /// Executes `SENTINEL`. Fails with [`ErrorKind::FailOver`] if the client must try another node.
    pub(crate) fn run(&self, backend: &impl Backend, arguments: &[Bytes]) -> Result<Reply, Error> {
        self.has_clients.store(true, Ordering::Relaxed);
        let addresses = backend.list_addresses();
        let (Some((own, peers)), Ok(services)) = (addresses.split_first(), list_services(backend))
        else {
            return Err(report_failover(backend, 0));
        };
        let is = |word: &str| is_word(&arguments[0], word);
        let is_lookup = is("get-master-addr-by-name");
        let service = match &arguments[1..] {
            // This reply covers every keyspace, so closing the connection would hide the ready ones.
            [] if is("masters") => {
                let masters = services.iter().map(|(name, database)| {
                    let is_ready = self.is_ready(backend, database);
                    let flags = if is_ready { "master" } else { "master,s_down,o_down" };
                    describe_node(name, own, flags, peers.len())
                });
                return Ok(Reply::Array(masters.collect()));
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
        if (is_lookup || is("master")) && !self.is_ready(backend, database) {
            return Err(report_failover(backend, database.number));
        }
        Ok(if is_lookup {
            Reply::Array(split_address(own).into())
        } else if is("master") {
            describe_node(name, own, "master", peers.len())
        } else {
            // Clients expect replicas to be read-only, so only the other sentinels are listed.
            let peers = if is("sentinels") { peers } else { &[] };
            Reply::Array(peers.iter().map(|it| describe_node(it, it, "sentinel", 0)).collect())
        })
    }

    /// Returns whether this node can act as the master of `database`.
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

/// Records why a connection is closed, because its client receives no reply. Returns the error.
pub(crate) fn report_failover(backend: &impl Backend, database: u8) -> Error {
    let message = "the connection was closed, because the node cannot serve the keyspace";
    let error = Error::new(ErrorKind::FailOver, message);
    backend.report(database, &error);
    error
}
