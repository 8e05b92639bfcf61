//! Resolves the host names of members, and remembers their last known addresses, so that the cluster
//! does not depend on DNS. A stale address is harmless, because every message on a link identifies
//! its sender and its recipient.

use kvd_runtime::sync::Mutex;
use kvd_runtime::{clock, task};
use proto::client::root_cause;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

/// The time after which a lookup is reported as failed. A later result is still used.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a connection attempt waits for a lookup if the name has a last known address.
const REFRESH_WAIT: Duration = Duration::from_millis(200);

/// The maximum number of concurrent lookups. Each one blocks a thread.
const LOOKUPS_MAX: usize = 32;

/// The results of the lookups of one `host:port`.
#[derive(Clone, Default)]
pub struct Host {
    /// The result of the last successful lookup.
    pub addresses: Vec<SocketAddr>,
    /// The start of the last lookup.
    pub looked_up_at: Option<Instant>,
    /// The error, if the last lookup failed.
    pub error: Option<String>,
    /// Held while a lookup is in flight.
    lookup: Arc<tokio::sync::Mutex<()>>,
}

/// A cache of DNS lookups whose entries do not expire.
pub struct Resolver {
    hosts: Mutex<BTreeMap<String, Host>>,
    lookups: Semaphore,
}

impl Default for Resolver {
    fn default() -> Self {
        Self { hosts: Mutex::default(), lookups: Semaphore::new(LOOKUPS_MAX) }
    }
}

impl Resolver {
    /// Returns the addresses of a `host:port`. Fails only if the name has never been resolved.
    pub async fn resolve(self: &Arc<Self>, name: &str) -> Result<Vec<SocketAddr>, String> {
        if let Ok(literal) = name.parse() {
            return Ok(vec![literal]);
        }
        let known = self.hosts.lock().entry(name.into()).or_default().clone();
        if let Ok(in_flight) = Arc::clone(&known.lookup).try_lock_owned() {
            let (this, name) = (Arc::clone(self), name.to_owned());
            task::spawn(async move {
                this.look_up(&name).await;
                drop(in_flight);
            });
        }
        let wait = if known.addresses.is_empty() { LOOKUP_TIMEOUT } else { REFRESH_WAIT };
        drop(timeout(wait, known.lookup.lock()).await);
        let Host { addresses, error, .. } = self.get(name);
        if addresses.is_empty() {
            return Err(format!(
                "has no address in DNS: {}",
                error.unwrap_or_else(describe_timeout)
            ));
        }
        Ok(addresses)
    }

    /// Returns the last known address if lookups of `name` are failing, and otherwise `name`.
    pub fn substitute_if_failing(&self, name: &str) -> String {
        let Host { addresses, error, .. } = self.get(name);
        error.and(addresses.first()).map_or_else(|| name.into(), ToString::to_string)
    }

    async fn look_up(&self, name: &str) {
        self.update(name, |host| host.looked_up_at = Some(clock::now()));
        let mut lookup = pin!(async {
            let _permit = self.lookups.acquire().await;
            tokio::net::lookup_host(name).await.map(Vec::from_iter)
        });
        let result = match timeout(LOOKUP_TIMEOUT, &mut lookup).await {
            Ok(result) => result,
            Err(_) => {
                self.update(name, |host| host.error = Some(describe_timeout()));
                lookup.await
            }
        };
        self.update(name, |host| match result {
            Ok(addresses) => (host.addresses, host.error) = (addresses, None),
            Err(error) => {
                let prefix = "failed to lookup address information: ";
                host.error = Some(root_cause(&error).trim_start_matches(prefix).into());
            }
        });
    }

    fn update(&self, name: &str, change: impl FnOnce(&mut Host)) {
        self.hosts.lock().get_mut(name).map(change);
    }

    pub fn get(&self, name: &str) -> Host {
        self.hosts.lock().get(name).cloned().unwrap_or_default()
    }

    /// Adds the addresses that an earlier process found.
    pub(crate) fn restore(&self, name: &str, addresses: Vec<SocketAddr>) {
        self.hosts.lock().insert(name.into(), Host { addresses, ..Host::default() });
    }

    pub(crate) fn retain(&self, is_needed: impl Fn(&str) -> bool) {
        self.hosts.lock().retain(|name, _| is_needed(name));
    }
}

fn describe_timeout() -> String {
    format!("the lookup timed out after {} s", LOOKUP_TIMEOUT.as_secs())
}
