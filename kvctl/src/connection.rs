//! Manages kvctl's connection to the cluster.
//!
//! The connection is established lazily, and every RPC has a deadline. If the connection is lost,
//! the RPC is retried once on another node. Nodes that reject all requests, such as draining nodes,
//! are skipped.

use crate::config::Settings;
use crate::error::Failure;
use crate::exit::Exit;
use crate::seeds::Seeds;
use crate::time::now_ms;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use proto::client::{Client, Unreachable};
use proto::dial::{Dial, DialError};
use proto::format::hex;
use proto::natural;
use proto::rpc::Rpc;
use proto::shell;
use proto::v1::{ClusterView, ErrorCode, ErrorDetail, GetClusterRequest, Outcome};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::Mutex;
use tonic::Status;

/// Timeout for fetching the member list when it is needed only to refresh the seed cache.
const SEED_REFRESH_TIMEOUT: Duration = Duration::from_millis(500);

type Reply<T> = BoxFuture<'static, Result<T, Status>>;

/// A callback that starts one attempt of an RPC. Its arguments are the client to use and the time
/// left until the deadline.
type Attempt<'a, T> = &'a (dyn Fn(&Client, Duration) -> Reply<T> + Sync);

/// A lazily established connection to a cluster, with failover between nodes.
pub(crate) struct Connection {
    settings: Settings,
    /// The cached member addresses, either loaded from disk or fetched by the current command.
    cached_seeds: std::sync::Mutex<Option<Seeds>>,
    /// Whether the current command has already fetched the member list.
    seen: AtomicBool,
    current: Mutex<ConnectionState>,
}

/// The current state of the connection.
#[derive(Default)]
struct ConnectionState {
    link: Option<Link>,
    /// The time and cause of the most recent connection attempt in which no node could be reached.
    failed: Option<(Instant, ConnectFailure)>,
}

/// Details of a connection attempt that failed on every endpoint.
#[derive(Clone, Debug, Default)]
struct ConnectFailure {
    nodes: Unreachable,
    /// The reason why a reachable node failed the cluster ID check. If several nodes failed the
    /// check, this is the most severe reason.
    rejection: Option<NodeRejection>,
}

/// The reason why kvctl refused to use a node that it could reach.
#[derive(Clone, Debug)]
enum NodeRejection {
    /// The node does not belong to a cluster.
    Blank,
    /// The node did not report its cluster ID.
    NoClusterId(Status),
    /// The node belongs to a different cluster. Contains the expected cluster ID.
    WrongCluster(String),
}

/// A connected client and a generation number that is incremented on each reconnection.
#[derive(Clone)]
struct Link {
    client: Client,
    number: u64,
}

/// The retry policy for a call whose outcome is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetryPolicy {
    /// The call is idempotent and can be retried.
    Read,
    /// The call can be retried safely, because the cluster deduplicates it by request ID.
    Write,
    /// The call increments a counter. It is retried like a write, except in a regional keyspace,
    /// where another region would not recognize the request ID and would count it again.
    Increment,
    /// The call must not be sent twice.
    Once,
}

impl Connection {
    /// Creates a handle that connects lazily, when the first call is made.
    pub(crate) fn new(settings: &Settings) -> Self {
        let kept =
            settings.seeds.as_ref().and_then(|folder| Seeds::read(folder, &settings.endpoints));
        Self {
            settings: settings.clone(),
            cached_seeds: std::sync::Mutex::new(kept),
            seen: AtomicBool::new(false),
            current: Mutex::default(),
        }
    }

    /// Creates a connection that uses only the configured endpoints and ignores the seed cache,
    /// which may hold the addresses of a different cluster.
    pub(crate) fn without_seed_cache(settings: &Settings) -> Self {
        Self {
            settings: Settings { cluster_id: None, ..settings.clone() },
            cached_seeds: std::sync::Mutex::default(),
            seen: AtomicBool::new(false),
            current: Mutex::default(),
        }
    }

    pub(crate) fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Performs an RPC, retrying as `policy` allows until the timeout expires. `request` builds the
    /// message for each attempt, given the remaining time.
    pub(crate) async fn call<R: Rpc>(
        &self,
        action: &str,
        policy: RetryPolicy,
        request: impl Fn(Duration) -> R + Send + Sync,
    ) -> Result<R::Reply, Failure> {
        let request = |budget| self.settings.locality.apply(request(budget));
        let attempt =
            |client: &Client, budget| client.send(Box::new(request(budget)), Some(budget));
        // Boxed, so that the retry loop is not inlined into every caller.
        let reply = self.retry(action, policy, &attempt).boxed().await?;
        R::decode_reply(reply).map_err(|status| decode_error_to_failure(&status, action, policy))
    }

    /// Calls `request` until it succeeds or fails with an error that cannot be retried, failing
    /// over to other nodes as needed.
    async fn retry<T>(
        &self,
        action: &str,
        policy: RetryPolicy,
        request: Attempt<'_, T>,
    ) -> Result<T, Failure> {
        let deadline = Instant::now() + self.settings.timeout;
        let first = self.ensure_connected(None, &|| self.candidate_endpoints(&[])).await;
        let mut link = first.map_err(|unreached| unreached.to_failure())?;
        // Nodes that reject requests, with their reasons.
        let mut closed: Vec<(String, String)> = Vec::new();
        let mut best_status: Option<Status> = None;
        let (mut has_retried, mut in_doubt) = (false, false);
        let failure = loop {
            let status = match run_attempt(&link, deadline, request).await {
                Ok(answer) => return Ok(answer),
                Err(status) => status,
            };
            in_doubt |= policy != RetryPolicy::Read && self::may_have_taken_effect(&status);
            let at = link.client.endpoint().to_owned();
            let why_closed =
                rejection_reason(&status).filter(|_| policy != RetryPolicy::Once || !in_doubt);
            let is_lost =
                is_connection_lost(&status) && policy != RetryPolicy::Once && !has_retried;
            if !(why_closed.is_some() || is_lost) || Instant::now() >= deadline {
                break Failure::from_status(&status, action);
            }
            let mut others = self.candidate_endpoints(&[&at]);
            match why_closed {
                Some(reason) => {
                    closed.retain(|(closed, _)| *closed != at);
                    closed.push((at.clone(), reason.to_owned()));
                    if best_status
                        .as_ref()
                        .is_none_or(|it| rejection_priority(it) < rejection_priority(&status))
                    {
                        best_status = Some(status.clone());
                    }
                    others.retain(|other| closed.iter().all(|(closed, _)| closed != other));
                }
                None => {
                    has_retried = true;
                    others.push(at.clone());
                }
            }
            let unreached = match self.ensure_connected(Some(&link), &|| others.clone()).await {
                Ok(next) => {
                    if in_doubt
                        && policy == RetryPolicy::Increment
                        && self.may_be_regional(&next).await
                    {
                        break Failure::from_status(&status, action);
                    }
                    link = next;
                    continue;
                }
                Err(unreached) => unreached,
            };
            if why_closed.is_none() {
                break unreached.to_failure();
            }
            // A different node may be serving the same address by now.
            if !has_retried
                && let Ok(next) = self.ensure_connected(Some(&link), &|| vec![at.clone()]).await
            {
                (link, has_retried) = (next, true);
                continue;
            }
            closed.extend(unreached.nodes.tried);
            let failure = Failure::from_status(best_status.as_ref().unwrap_or(&status), action);
            break if closed.len() > 1 { failure.why(join_reasons(&closed)) } else { failure };
        };
        Err(if in_doubt { failure.with_unknown_outcome() } else { failure })
    }

    /// Returns `false` only if the node confirms that the selected keyspace is not regional.
    async fn may_be_regional(&self, link: &Link) -> bool {
        let budget = self.connect_timeout();
        let view =
            tokio::time::timeout(budget, send_view_request(&link.client, budget, false)).await;
        let Ok(Ok(view)) = view else { return true };
        crate::region::find_regional(&view, &self.settings.keyspace).is_some()
    }

    /// Fetches the connected node's view of the cluster, without events.
    pub(crate) async fn fetch_view(&self) -> Result<ClusterView, Failure> {
        self.request_view(false).boxed().await
    }

    /// Fetches the cluster view, asking the connected node to probe every other node first. Older
    /// nodes ignore the probe request.
    pub(crate) async fn fetch_probed_view(&self) -> Result<ClusterView, Failure> {
        self.request_view(true).boxed().await
    }

    async fn request_view(&self, probe: bool) -> Result<ClusterView, Failure> {
        let fetch_cluster_view = |client: &Client, budget| {
            let (at, view) =
                (client.endpoint().to_owned(), send_view_request(client, budget, probe));
            view.map(move |view| match view {
                Ok(view) if view.id.is_empty() => Err(blank_node_status(&at, &view)),
                other => other,
            })
            .boxed()
        };
        let mut view = self
            .retry("fetching the cluster state", RetryPolicy::Read, &fetch_cluster_view)
            .await?;
        sort_view_by_name(&mut view);
        self.cache_seeds(&view);
        Ok(view)
    }

    /// Updates the on-disk cache of member addresses that later kvctl invocations use as seeds.
    /// Fetches the member list if the cached list is stale.
    pub(crate) async fn refresh_seed_cache(&self) {
        let fresh = |kept: &Seeds| kept.is_fresh(now_ms());
        let seen = self.seen.load(Ordering::Relaxed);
        if seen || self.settings.seeds.is_none() || self.cached_seeds().as_ref().is_some_and(fresh)
        {
            return;
        }
        let link = self.current.lock().await.link.clone();
        if let Some(link) = link
            && let Ok(Ok(view)) = tokio::time::timeout(
                SEED_REFRESH_TIMEOUT,
                send_view_request(&link.client, SEED_REFRESH_TIMEOUT, false),
            )
            .await
        {
            self.cache_seeds(&view);
        }
    }

    fn cache_seeds(&self, view: &ClusterView) {
        self.seen.store(true, Ordering::Relaxed);
        let Some(seeds) = Seeds::from_view(view, self.cached_seeds().as_ref()) else {
            return;
        };
        let same = |kept: &Seeds| {
            kept.cluster_id == seeds.cluster_id
                && kept.addresses == seeds.addresses
                && kept.is_fresh(seeds.at_ms)
        };
        if self.cached_seeds().as_ref().is_some_and(same) {
            return;
        }
        if let Some(folder) = &self.settings.seeds {
            seeds.write(folder, &self.settings.endpoints);
        }
        // A long-running command needs the addresses itself if it loses its node.
        if let Ok(mut kept) = self.cached_seeds.lock() {
            *kept = Some(seeds);
        }
    }

    fn cached_seeds(&self) -> Option<Seeds> {
        self.cached_seeds.lock().map_or(None, |kept| kept.clone())
    }

    /// Returns the client of a responsive node. The member list is fetched first, for failover.
    pub(crate) async fn current_client(&self) -> Result<Client, Failure> {
        self.fetch_view().await?;
        let link = self.ensure_connected(None, &|| self.candidate_endpoints(&[])).await;
        link.map(|link| link.client).map_err(|unreached| unreached.to_failure())
    }

    /// Switches to another node for later calls, if one is reachable.
    pub(crate) async fn switch_node(&self) {
        let link = self.current.lock().await.link.clone();
        if let Some(link) = link {
            let at = link.client.endpoint().to_owned();
            let others = || [self.candidate_endpoints(&[&at]), vec![at.clone()]].concat();
            let _ = self.ensure_connected(Some(&link), &others).await;
        }
    }

    /// Returns the current connection, establishing a new one to one of `candidates` if necessary.
    ///
    /// `lost` identifies a connection that the caller has seen fail. If another caller has already
    /// replaced that connection, the replacement is returned, so concurrent callers share a single
    /// reconnection attempt.
    async fn ensure_connected(
        &self,
        lost: Option<&Link>,
        candidates: &(dyn Fn() -> Vec<String> + Sync),
    ) -> Result<Link, ConnectFailure> {
        let asked = Instant::now();
        let mut current = self.current.lock().await;
        if let Some(link) = &current.link
            && lost.is_none_or(|lost| lost.number < link.number)
        {
            return Ok(link.clone());
        }
        let candidates = candidates();
        if candidates.is_empty() {
            return Err(ConnectFailure::default());
        }
        if let Some((when, reason)) = &current.failed
            && *when >= asked
        {
            return Err(reason.clone());
        }
        match self.connect_to_any(&candidates).boxed().await {
            Ok(client) => {
                let link = Link { client, number: lost.map_or(0, |lost| lost.number + 1) };
                current.link = Some(link.clone());
                Ok(link)
            }
            Err(unreached) => {
                current.failed = Some((Instant::now(), unreached.clone()));
                Err(unreached)
            }
        }
    }

    fn connect_timeout(&self) -> Duration {
        self.settings.connect_timeout.min(self.settings.timeout)
    }

    /// Returns the endpoints to try: the configured endpoints followed by the cached addresses,
    /// excluding any in `without`.
    fn candidate_endpoints(&self, without: &[&str]) -> Vec<String> {
        let kept = self.cached_seeds().map(|kept| kept.addresses).unwrap_or_default();
        let mut candidates: Vec<String> = Vec::new();
        for endpoint in self.settings.endpoints.iter().chain(&kept) {
            if !candidates.contains(endpoint) && !without.contains(&endpoint.as_str()) {
                candidates.push(endpoint.clone());
            }
        }
        candidates
    }

    /// Connects to the first candidate that responds and belongs to the expected cluster.
    async fn connect_to_any(&self, candidates: &[String]) -> Result<Client, ConnectFailure> {
        let dial = Dial { tls: self.settings.tls.clone(), from: None };
        let found = std::sync::Mutex::new(None::<NodeRejection>);
        let worst = &found;
        let accept = |client: Client| async move {
            let Err((reason, it)) = self.check_cluster(&client).await else {
                return Ok(());
            };
            if let Ok(mut found) = worst.lock()
                && found.as_ref().is_none_or(|found| found.severity() < it.severity())
            {
                *found = Some(it);
            }
            Err(DialError::from(reason))
        };
        let (token, timeout) = (self.settings.token.as_ref(), self.connect_timeout());
        let reached = Client::connect_with_token(&dial, token, candidates, timeout, accept).await;
        reached
            .map_err(|nodes| ConnectFailure { nodes, rejection: found.into_inner().ok().flatten() })
    }

    /// Verifies a node's cluster ID before any data is read or written. The check is needed because
    /// a cached address may have been reassigned to a node of another cluster, or because the
    /// profile may require a specific cluster ID.
    ///
    /// On failure, returns a short message to display after the node's address, together with the
    /// reason for the rejection.
    async fn check_cluster(&self, client: &Client) -> Result<(), (String, NodeRejection)> {
        let given = self.settings.endpoints.iter().any(|e| e == client.endpoint());
        let kept = self.cached_seeds().filter(|_| !given);
        let Some(expected) = self
            .settings
            .cluster_id
            .clone()
            .or_else(|| kept.as_ref().map(|kept| kept.cluster_id.clone()))
        else {
            return Ok(());
        };
        let asked = send_view_request(client, self.connect_timeout(), false);
        let view = tokio::time::timeout(self.connect_timeout(), asked)
            .await
            .unwrap_or_else(|_| Err(Status::deadline_exceeded("no response")))
            .map_err(|status| {
                (
                    format!("did not report its cluster ID: {}", status.message()),
                    NodeRejection::NoClusterId(status),
                )
            })?;
        let found = hex(&view.id);
        match found.as_str() {
            "" => Err((NO_CLUSTER.to_owned(), NodeRejection::Blank)),
            found if !expected.is_empty() && found.starts_with(expected.as_str()) => {
                if let Some(warning) = kept.and_then(|kept| kept.describe_region_change(&view)) {
                    crate::output::print_note(&self.settings, &warning);
                }
                Ok(())
            }
            found => {
                Err((format!("belongs to cluster {found}"), NodeRejection::WrongCluster(expected)))
            }
        }
    }
}

impl NodeRejection {
    fn severity(&self) -> u8 {
        match self {
            Self::Blank => 0,
            Self::NoClusterId(_) => 1,
            Self::WrongCluster(_) => 2,
        }
    }
}

impl ConnectFailure {
    /// Converts the connection failure into a user-facing error that lists why each endpoint failed
    /// and suggests a fix.
    fn to_failure(&self) -> Failure {
        let reason = join_reasons(&self.nodes.tried);
        let elsewhere = "kvctl --endpoint HOST:PORT status";
        match &self.rejection {
            Some(NodeRejection::WrongCluster(expected)) => {
                let what = format!("no node of cluster {expected} is reachable");
                Failure::new(Exit::Refused, "CLUSTER_MISMATCH", what)
                    .state("nothing was read or written")
                    .advice(elsewhere)
            }
            Some(NodeRejection::NoClusterId(status)) => {
                Failure::from_status(status, "fetching the cluster ID")
            }
            Some(NodeRejection::Blank) => Failure::new(
                Exit::Refused,
                "BLANK",
                "none of the reachable nodes belongs to a cluster yet",
            )
            .advice(shell::advise_blank_node()),
            None if self.nodes.is_tls => Failure::new(
                Exit::NotPermitted,
                "TLS",
                "could not establish a TLS connection to any node",
            )
            .advice(suggest_tls_fix(&reason)),
            None => Failure::new(Exit::Unreachable, "UNREACHABLE", "no node reachable")
                .advice(elsewhere),
        }
        .why(reason)
    }
}

/// Sorts the nodes and keyspaces of a cluster view by name, in natural order.
pub(crate) fn sort_view_by_name(view: &mut ClusterView) {
    natural::sort_by_name(&mut view.nodes, |node| &node.name);
    natural::sort_by_name(&mut view.keyspaces, |it| {
        it.keyspace.as_ref().map_or("", |keyspace| &keyspace.name)
    });
    for node in &mut view.nodes {
        natural::sort_by_name(&mut node.seen_by, |report| &report.node);
        if let Some(lag) = &mut node.lag {
            natural::sort(&mut lag.unheard);
        }
    }
}

/// Joins the endpoints and their failure reasons into one line.
fn join_reasons(tried: &[(String, String)]) -> String {
    tried.iter().map(|(at, reason)| format!("{at} {reason}")).collect::<Vec<_>>().join("; ")
}

/// Returns the timeout to send to the server, in milliseconds. It is slightly shorter than the
/// client's timeout, so that the server's error arrives before the client times out.
pub(crate) fn server_timeout_ms(budget: Duration) -> u32 {
    let ms = u32::try_from(budget.as_millis()).unwrap_or(u32::MAX);
    (ms - (ms / 20).clamp(1.min(ms), 250)).max(1)
}

const NO_CLUSTER: &str = "does not belong to a cluster yet";

/// Returns the error for a node that does not belong to a cluster.
fn blank_node_status(at: &str, view: &ClusterView) -> Status {
    // A node that has lost its data directory suggests the command that replaces it.
    let emptied = view.verdict.clone().filter(|verdict| verdict.next.contains(" nodes replace "));
    let (why, advice) = emptied
        .map_or_else(|| (String::new(), shell::advise_blank_node()), |it| (it.headline, it.next));
    proto::error::status(&ErrorDetail {
        code: ErrorCode::Blank.into(),
        what: format!("the node at {at} {NO_CLUSTER}"),
        why,
        advice,
        ..Default::default()
    })
}

async fn run_attempt<T>(
    link: &Link,
    deadline: Instant,
    request: Attempt<'_, T>,
) -> Result<T, Status> {
    let budget = deadline.saturating_duration_since(Instant::now());
    let reply = tokio::time::timeout(budget, request(&link.client, budget)).await;
    reply.unwrap_or_else(|_| Err(Status::deadline_exceeded("request timed out")))
}

fn send_view_request(client: &Client, budget: Duration, probe: bool) -> Reply<ClusterView> {
    client.call(GetClusterRequest { events_since: u64::MAX, ask: probe }, Some(budget)).boxed()
}

/// Builds the error for a reply that could not be decoded. If the request was a write, the node may
/// have applied it.
fn decode_error_to_failure(status: &Status, action: &str, policy: RetryPolicy) -> Failure {
    let failure = Failure::from_status(status, action);
    if policy == RetryPolicy::Read { failure } else { failure.with_unknown_outcome() }
}

/// If `status` indicates that the node rejects all requests because it is uninitialized, draining
/// or removed, returns a description of that state.
fn rejection_reason(status: &Status) -> Option<&'static str> {
    match proto::error::detail(status)?.code() {
        ErrorCode::Blank => Some(NO_CLUSTER),
        ErrorCode::Draining => Some("is not accepting requests"),
        // A removed node no longer has current information about the cluster.
        ErrorCode::Removed => Some("was removed from its cluster"),
        _ => None,
    }
}

/// Ranks a node's reason for rejecting requests. When several nodes reject a request, the
/// highest-ranked error is reported, regardless of the order in which the nodes were tried.
///
/// A draining node ranks highest because it may recover soon. An uninitialized node ranks lowest.
fn rejection_priority(closed: &Status) -> u8 {
    match proto::error::detail(closed).map(|detail| detail.code()) {
        Some(ErrorCode::Draining) => 2,
        Some(ErrorCode::Removed) => 1,
        _ => 0,
    }
}

/// Returns whether `status` indicates a lost connection.
fn is_connection_lost(status: &Status) -> bool {
    proto::error::detail(status).is_none() && Exit::from_status(status) == Exit::Unreachable
}

/// Returns whether the call may have taken effect despite the error.
fn may_have_taken_effect(status: &Status) -> bool {
    match proto::error::detail(status) {
        Some(detail) => detail.outcome() == Outcome::Unknown,
        None => matches!(Exit::from_status(status), Exit::Unreachable | Exit::TimedOut),
    }
}

/// Suggests a fix for a failed TLS handshake, depending on whether kvctl rejected the server's
/// certificate or the server rejected kvctl's.
fn suggest_tls_fix(reason: &str) -> &'static str {
    if reason.contains("does not use TLS") {
        "remove --tls-ca (or KVCTL_TLS_CA, or tls.ca in the profile), or start the nodes with \
         --tls-cert"
    } else if reason.contains("requires TLS") || reason.contains("speaks TLS") {
        // The first phrase comes from the client library, and the second from a node's listener.
        "kvctl --tls-ca FILE status"
    } else if reason.contains("our certificate") || reason.contains("client certificate") {
        "use a client certificate that is currently valid and signed by a CA that the nodes trust\n\
         kvctl --tls-cert FILE --tls-key FILE status"
    } else if reason.contains("not signed by a trusted CA") {
        "specify the CA that signed the node certificates\nkvctl --tls-ca FILE status"
    } else if reason.contains("expired") || reason.contains("not valid yet") {
        "install new certificates on the nodes and send SIGHUP to reload them, or correct this \
         machine's clock"
    } else if reason.contains("presented a certificate for") {
        "issue node certificates for this host name, or connect using a name in the current certificates\n\
         kvctl --endpoint HOST:PORT status"
    } else {
        "kvctl --tls-ca FILE --tls-cert FILE --tls-key FILE status"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_timeout_is_shorter_than_the_client_timeout() {
        for (ms, expected) in [(10_000, 9_750), (1_000, 950), (10, 9), (1, 1)] {
            assert_eq!(server_timeout_ms(Duration::from_millis(ms)), expected);
        }
    }

    #[test]
    fn failover_happens_only_for_lost_connections_and_rejecting_nodes() {
        let detail = |code: ErrorCode| {
            proto::error::status(&proto::v1::ErrorDetail {
                code: code as i32,
                ..Default::default()
            })
        };
        assert!(
            is_connection_lost(&Status::unavailable("x"))
                && !is_connection_lost(&Status::deadline_exceeded("x"))
        );
        for code in [ErrorCode::Draining, ErrorCode::Removed, ErrorCode::Blank] {
            assert!(
                rejection_reason(&detail(code)).is_some() && !is_connection_lost(&detail(code))
            );
        }
        assert!(rejection_reason(&detail(ErrorCode::QuorumUnmet)).is_none());
        assert!(may_have_taken_effect(&Status::deadline_exceeded("x")));
        assert!(!may_have_taken_effect(&detail(ErrorCode::QuorumUnmet)));
    }

    #[test]
    fn tls_advice_matches_the_reason() {
        for reason in ["requires TLS: specify the CA", "speaks TLS: connect over https"] {
            assert_eq!(suggest_tls_fix(reason), "kvctl --tls-ca FILE status", "{reason}");
        }
        for (reason, advice) in [
            ("does not use TLS", "remove --tls-ca"),
            ("requires a client certificate", "use a client certificate"),
            ("rejected our certificate: it has expired or is not valid yet", "use a client"),
            ("presented a certificate that is not signed by a trusted CA", "specify the CA"),
            ("presented a certificate that expired", "install new certificates"),
            ("presented a certificate that is not valid yet", "install new certificates"),
            ("presented a certificate for a different name", "issue node certificates"),
        ] {
            assert!(suggest_tls_fix(reason).starts_with(advice), "{reason}");
        }
    }
}
