//! The connection to the cluster. It connects on first use, gives every call a deadline, fails over
//! once if the connection is lost, and skips every node that rejects requests.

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
const REMEMBER: Duration = Duration::from_millis(500);

type Reply<T> = BoxFuture<'static, Result<T, Status>>;

/// A function that starts one attempt of a call, given the client and the remaining time.
type Attempt<'a, T> = &'a (dyn Fn(&Client, Duration) -> Reply<T> + Sync);

/// The connection to one cluster.
pub(crate) struct Connection {
    settings: Settings,
    /// The cached member addresses, from an earlier command or from this one.
    kept: std::sync::Mutex<Option<Seeds>>,
    /// Whether this command has already seen the member list.
    seen: AtomicBool,
    current: Mutex<Current>,
}

/// The current state of the connection.
#[derive(Default)]
struct Current {
    link: Option<Link>,
    /// The time and cause of the last failure to reach any node.
    failed: Option<(Instant, Unreached)>,
}

/// The reasons why no connection could be established.
#[derive(Clone, Debug, Default)]
struct Unreached {
    nodes: Unreachable,
    /// The most serious result of checking the responding nodes' cluster IDs.
    found: Option<Found>,
}

/// The reason why a responding node was rejected.
#[derive(Clone, Debug)]
enum Found {
    /// The node does not belong to a cluster.
    Blank,
    /// The node did not report its cluster ID.
    Silent(Status),
    /// The node belongs to a different cluster. Contains the expected cluster ID.
    Stranger(String),
}

/// A connected client. `number` increases with each reconnection.
#[derive(Clone)]
struct Link {
    client: Client,
    number: u64,
}

/// The retry policy for a call whose outcome is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// The call is idempotent and can be retried.
    Read,
    /// The call carries a request ID that the cluster deduplicates, so it can be retried.
    Write,
    /// The call must not be sent twice.
    Once,
}

impl Connection {
    /// Creates a connection that connects on first use.
    pub(crate) fn new(settings: &Settings) -> Self {
        let kept =
            settings.seeds.as_ref().and_then(|folder| Seeds::read(folder, &settings.endpoints));
        Self {
            settings: settings.clone(),
            kept: std::sync::Mutex::new(kept),
            seen: AtomicBool::new(false),
            current: Mutex::default(),
        }
    }

    /// Creates a connection that uses only the given endpoints, so that cached addresses of another
    /// cluster are never tried.
    pub(crate) fn unacquainted(settings: &Settings) -> Self {
        Self {
            settings: Settings { cluster_id: None, ..settings.clone() },
            kept: std::sync::Mutex::default(),
            seen: AtomicBool::new(false),
            current: Mutex::default(),
        }
    }

    /// Returns the settings that the connection uses.
    pub(crate) fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Makes a call within the timeout. `request` builds the message for each attempt from the time
    /// that remains.
    pub(crate) async fn call<R: Rpc>(
        &self,
        doing: &str,
        kind: Kind,
        request: impl Fn(Duration) -> R + Send + Sync,
    ) -> Result<R::Reply, Failure> {
        let attempt =
            |client: &Client, budget| client.send(Box::new(request(budget)), Some(budget));
        // Boxed, so that the retry loop is not inlined into every caller.
        let reply = self.retry(doing, kind, &attempt).boxed().await?;
        R::decode_reply(reply).map_err(|status| undecodable(&status, doing, kind))
    }

    /// Runs `request` until it succeeds or must not be retried, changing nodes as needed.
    async fn retry<T>(
        &self,
        doing: &str,
        kind: Kind,
        request: Attempt<'_, T>,
    ) -> Result<T, Failure> {
        let deadline = Instant::now() + self.settings.timeout;
        let first = self.connected(None, &|| self.candidates(&[])).await;
        let mut link = first.map_err(|unreached| unreached.failure())?;
        // Nodes that reject requests, with their reasons.
        let mut closed: Vec<(String, String)> = Vec::new();
        let mut foremost: Option<Status> = None;
        let (mut said_again, mut in_doubt) = (false, false);
        let failure = loop {
            let status = match attempt(&link, deadline, request).await {
                Ok(answer) => return Ok(answer),
                Err(status) => status,
            };
            in_doubt |= kind != Kind::Read && self::in_doubt(&status);
            let at = link.client.endpoint().to_owned();
            let why_closed = why_closed(&status).filter(|_| kind != Kind::Once || !in_doubt);
            let is_lost = is_lost(&status) && kind != Kind::Once && !said_again;
            if !(why_closed.is_some() || is_lost) || Instant::now() >= deadline {
                break Failure::of_status(&status, doing);
            }
            let mut others = self.candidates(&[&at]);
            match why_closed {
                Some(why) => {
                    closed.retain(|(closed, _)| *closed != at);
                    closed.push((at.clone(), why.to_owned()));
                    if foremost.as_ref().is_none_or(|it| weight(it) < weight(&status)) {
                        foremost = Some(status.clone());
                    }
                    others.retain(|other| closed.iter().all(|(closed, _)| closed != other));
                }
                None => {
                    said_again = true;
                    others.push(at.clone());
                }
            }
            let unreached = match self.connected(Some(&link), &|| others.clone()).await {
                Ok(next) => {
                    link = next;
                    continue;
                }
                Err(unreached) => unreached,
            };
            if why_closed.is_none() {
                break unreached.failure();
            }
            // A different node may be serving the same address by now.
            if !said_again && let Ok(next) = self.connected(Some(&link), &|| vec![at.clone()]).await
            {
                (link, said_again) = (next, true);
                continue;
            }
            closed.extend(unreached.nodes.tried);
            let failure = Failure::of_status(foremost.as_ref().unwrap_or(&status), doing);
            break if closed.len() > 1 { failure.why(each(&closed)) } else { failure };
        };
        Err(if in_doubt { failure.outcome_unknown() } else { failure })
    }

    /// Fetches the connected node's view of the cluster, without events.
    pub(crate) async fn view(&self) -> Result<ClusterView, Failure> {
        self.view_of(false).boxed().await
    }

    /// Fetches the cluster view after the connected node has probed every node, if it supports
    /// that.
    pub(crate) async fn view_now(&self) -> Result<ClusterView, Failure> {
        self.view_of(true).boxed().await
    }

    async fn view_of(&self, ask: bool) -> Result<ClusterView, Failure> {
        let of_a_cluster = |client: &Client, budget| {
            let (at, view) = (client.endpoint().to_owned(), fetch_view(client, budget, ask));
            view.map(move |view| match view {
                Ok(view) if view.id.is_empty() => Err(blank(&at)),
                other => other,
            })
            .boxed()
        };
        let mut view = self.retry("fetching the cluster state", Kind::Read, &of_a_cluster).await?;
        sort_names(&mut view);
        self.keep(&view);
        Ok(view)
    }

    /// Caches the member list for later commands, fetching it if the cached list is stale.
    pub(crate) async fn remember(&self) {
        let fresh = |kept: &Seeds| kept.fresh(now_ms());
        let seen = self.seen.load(Ordering::Relaxed);
        if seen || self.settings.seeds.is_none() || self.kept().as_ref().is_some_and(fresh) {
            return;
        }
        let link = self.current.lock().await.link.clone();
        if let Some(link) = link
            && let Ok(Ok(view)) =
                tokio::time::timeout(REMEMBER, fetch_view(&link.client, REMEMBER, false)).await
        {
            self.keep(&view);
        }
    }

    fn keep(&self, view: &ClusterView) {
        self.seen.store(true, Ordering::Relaxed);
        let Some(seeds) = Seeds::of_view(view) else {
            return;
        };
        let same = |kept: &Seeds| {
            kept.cluster_id == seeds.cluster_id
                && kept.addresses == seeds.addresses
                && kept.fresh(seeds.at_ms)
        };
        if self.kept().as_ref().is_some_and(same) {
            return;
        }
        if let Some(folder) = &self.settings.seeds {
            seeds.write(folder, &self.settings.endpoints);
        }
        // A long-running command needs the addresses itself if it loses its node.
        if let Ok(mut kept) = self.kept.lock() {
            *kept = Some(seeds);
        }
    }

    fn kept(&self) -> Option<Seeds> {
        self.kept.lock().map_or(None, |kept| kept.clone())
    }

    /// Switches to another node for later calls, if one is reachable.
    pub(crate) async fn leave_node(&self) {
        let link = self.current.lock().await.link.clone();
        if let Some(link) = link {
            let at = link.client.endpoint().to_owned();
            let others = || [self.candidates(&[&at]), vec![at.clone()]].concat();
            let _ = self.connected(Some(&link), &others).await;
        }
    }

    /// Returns a client other than `lost` that is connected to one of `candidates`. Concurrent
    /// calls that lose the same connection share one reconnection attempt and its result.
    async fn connected(
        &self,
        lost: Option<&Link>,
        candidates: &(dyn Fn() -> Vec<String> + Sync),
    ) -> Result<Link, Unreached> {
        let asked = Instant::now();
        let mut current = self.current.lock().await;
        if let Some(link) = &current.link
            && lost.is_none_or(|lost| lost.number < link.number)
        {
            return Ok(link.clone());
        }
        let candidates = candidates();
        if candidates.is_empty() {
            return Err(Unreached::default());
        }
        if let Some((when, why)) = &current.failed
            && *when >= asked
        {
            return Err(why.clone());
        }
        match self.reach(&candidates).boxed().await {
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

    /// Returns the configured endpoints followed by the cached ones, excluding those in `without`.
    fn candidates(&self, without: &[&str]) -> Vec<String> {
        let kept = self.kept().map(|kept| kept.addresses).unwrap_or_default();
        let mut candidates: Vec<String> = Vec::new();
        for endpoint in self.settings.endpoints.iter().chain(&kept) {
            if !candidates.contains(endpoint) && !without.contains(&endpoint.as_str()) {
                candidates.push(endpoint.clone());
            }
        }
        candidates
    }

    /// Connects to the first candidate that responds and belongs to the expected cluster.
    async fn reach(&self, candidates: &[String]) -> Result<Client, Unreached> {
        let dial = Dial { tls: self.settings.tls.clone(), from: None };
        let found = std::sync::Mutex::new(None::<Found>);
        let worst = &found;
        let accept = |client: Client| async move {
            let Err((why, it)) = self.check_cluster(&client).await else {
                return Ok(());
            };
            if let Ok(mut found) = worst.lock()
                && found.as_ref().is_none_or(|found| found.weight() < it.weight())
            {
                *found = Some(it);
            }
            Err(DialError::from(why))
        };
        let reached =
            Client::connect_where(&dial, candidates, self.connect_timeout(), accept).await;
        reached.map_err(|nodes| Unreached { nodes, found: found.into_inner().ok().flatten() })
    }

    /// Verifies a node's cluster ID before anything is read or written. A cached address may now
    /// belong to another cluster, and a profile may be restricted to one cluster. The error text is
    /// phrased to follow the address.
    async fn check_cluster(&self, client: &Client) -> Result<(), (String, Found)> {
        let given = self.settings.endpoints.iter().any(|e| e == client.endpoint());
        let kept = self.kept().filter(|_| !given);
        let Some(wanted) =
            self.settings.cluster_id.clone().or_else(|| kept.map(|kept| kept.cluster_id))
        else {
            return Ok(());
        };
        let asked = fetch_view(client, self.connect_timeout(), false);
        let view = tokio::time::timeout(self.connect_timeout(), asked)
            .await
            .unwrap_or_else(|_| Err(Status::deadline_exceeded("no response")))
            .map_err(|status| {
                (
                    format!("did not report its cluster ID: {}", status.message()),
                    Found::Silent(status),
                )
            })?;
        let found = hex(&view.id);
        match found.as_str() {
            "" => Err((NO_CLUSTER.to_owned(), Found::Blank)),
            found if !wanted.is_empty() && found.starts_with(wanted.as_str()) => Ok(()),
            found => Err((format!("belongs to cluster {found}"), Found::Stranger(wanted))),
        }
    }
}

impl Found {
    fn weight(&self) -> u8 {
        match self {
            Self::Blank => 0,
            Self::Silent(_) => 1,
            Self::Stranger(_) => 2,
        }
    }
}

impl Unreached {
    /// Builds the error, with the reason for each node and a suggested action.
    fn failure(&self) -> Failure {
        let why = each(&self.nodes.tried);
        let elsewhere = "kvctl --endpoint HOST:PORT status";
        match &self.found {
            Some(Found::Stranger(wanted)) => {
                let what = format!("no node of cluster {wanted} is reachable");
                Failure::new(Exit::Refused, "CLUSTER_MISMATCH", what)
                    .state("nothing was read or written")
                    .advice(elsewhere)
            }
            Some(Found::Silent(status)) => {
                Failure::of_status(status, "fetching the cluster ID")
            }
            Some(Found::Blank) => {
                Failure::new(Exit::Refused, "BLANK", "none of the reachable nodes belongs to a cluster yet")
                    .advice(shell::INIT)
            }
            None if self.nodes.is_tls => {
                Failure::new(Exit::NotPermitted, "TLS", "could not establish a TLS connection to any node")
                    .advice(advice_for_tls(&why))
            }
            None => Failure::new(Exit::Unreachable, "UNREACHABLE", "no node reachable")
                .advice(elsewhere),
        }
        .why(why)
    }
}

/// Sorts nodes and keyspaces in natural order.
pub(crate) fn sort_names(view: &mut ClusterView) {
    natural::sort_by_name(&mut view.nodes, |node| &node.name);
    natural::sort_by_name(&mut view.keyspaces, |it| {
        it.keyspace.as_ref().map_or("", |keyspace| &keyspace.name)
    });
    for node in &mut view.nodes {
        natural::sort_by_name(&mut node.seen_by, |said| &said.node);
        if let Some(lag) = &mut node.lag {
            natural::sort(&mut lag.unheard);
        }
    }
}

/// Joins the endpoints and their failure reasons into one line.
fn each(tried: &[(String, String)]) -> String {
    tried.iter().map(|(at, why)| format!("{at} {why}")).collect::<Vec<_>>().join("; ")
}

/// Returns the timeout to send to the server. It is slightly shorter than the caller's, so that the
/// server's error arrives before the caller times out.
pub(crate) fn server_ms(budget: Duration) -> u32 {
    let ms = u32::try_from(budget.as_millis()).unwrap_or(u32::MAX);
    (ms - (ms / 20).clamp(1.min(ms), 250)).max(1)
}

const NO_CLUSTER: &str = "has no cluster yet";

/// Returns the error for a node that does not belong to a cluster.
fn blank(at: &str) -> Status {
    proto::error::status(&ErrorDetail {
        code: ErrorCode::Blank.into(),
        what: format!("the node at {at} {NO_CLUSTER}"),
        advice: shell::INIT.to_owned(),
        ..Default::default()
    })
}

async fn attempt<T>(link: &Link, deadline: Instant, request: Attempt<'_, T>) -> Result<T, Status> {
    let budget = deadline.saturating_duration_since(Instant::now());
    let reply = tokio::time::timeout(budget, request(&link.client, budget)).await;
    reply.unwrap_or_else(|_| Err(Status::deadline_exceeded("request timed out")))
}

fn fetch_view(client: &Client, budget: Duration, ask: bool) -> Reply<ClusterView> {
    client.call(GetClusterRequest { events_since: u64::MAX, ask }, Some(budget)).boxed()
}

/// Returns the error for a reply that cannot be decoded. The node may have applied a write.
fn undecodable(status: &Status, doing: &str, kind: Kind) -> Failure {
    let failure = Failure::of_status(status, doing);
    if kind == Kind::Read { failure } else { failure.outcome_unknown() }
}

/// Returns the reason if the status means that the node rejects all requests.
fn why_closed(status: &Status) -> Option<&'static str> {
    match proto::error::detail(status)?.code() {
        ErrorCode::Blank => Some(NO_CLUSTER),
        ErrorCode::Draining => Some("is not accepting requests"),
        // A removed node no longer has current information about the cluster.
        ErrorCode::Removed => Some("was removed from its cluster"),
        _ => None,
    }
}

/// Ranks the errors of nodes that reject requests, so that the reported error does not depend on
/// which node was tried last. A draining node ranks highest because it may soon recover, and a
/// blank node ranks lowest.
fn weight(closed: &Status) -> u8 {
    match proto::error::detail(closed).map(|detail| detail.code()) {
        Some(ErrorCode::Draining) => 2,
        Some(ErrorCode::Removed) => 1,
        _ => 0,
    }
}

/// Returns whether the connection was lost.
fn is_lost(status: &Status) -> bool {
    proto::error::detail(status).is_none() && Exit::of_status(status) == Exit::Unreachable
}

/// Returns whether the call may have taken effect despite the error.
fn in_doubt(status: &Status) -> bool {
    match proto::error::detail(status) {
        Some(detail) => detail.outcome() == Outcome::Unknown,
        None => matches!(Exit::of_status(status), Exit::Unreachable | Exit::TimedOut),
    }
}

/// Suggests a fix for a TLS failure, based on which side rejected the other.
fn advice_for_tls(why: &str) -> &'static str {
    if why.contains("does not use TLS") {
        "remove --tls-ca (or KVCTL_TLS_CA, or tls.ca in the profile), or start the nodes with \
         --tls-cert"
    } else if why.contains("requires TLS") || why.contains("speaks TLS") {
        // The first phrase comes from the dialer, and the second from a node's listener.
        "kvctl --tls-ca FILE status"
    } else if why.contains("our certificate") || why.contains("client certificate") {
        "use a client certificate that is currently valid and signed by a CA that the nodes trust\n\
         kvctl --tls-cert FILE --tls-key FILE status"
    } else if why.contains("not signed by a trusted CA") {
        "specify the CA that signed the node certificates\nkvctl --tls-ca FILE status"
    } else if why.contains("expired") || why.contains("not valid yet") {
        "install new certificates on the nodes and send SIGHUP to reload them, or correct this \
         machine's clock"
    } else if why.contains("presented a certificate for") {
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
    fn the_server_gives_up_before_the_caller_does() {
        for (ms, expected) in [(10_000, 9_750), (1_000, 950), (10, 9), (1, 1)] {
            assert_eq!(server_ms(Duration::from_millis(ms)), expected);
        }
    }

    #[test]
    fn only_a_lost_connection_or_a_node_that_takes_no_requests_is_left_for_another() {
        let detail = |code: ErrorCode| {
            proto::error::status(&proto::v1::ErrorDetail {
                code: code as i32,
                ..Default::default()
            })
        };
        assert!(is_lost(&Status::unavailable("x")) && !is_lost(&Status::deadline_exceeded("x")));
        for code in [ErrorCode::Draining, ErrorCode::Removed, ErrorCode::Blank] {
            assert!(why_closed(&detail(code)).is_some() && !is_lost(&detail(code)));
        }
        assert!(why_closed(&detail(ErrorCode::QuorumUnmet)).is_none());
        assert!(in_doubt(&Status::deadline_exceeded("x")));
        assert!(!in_doubt(&detail(ErrorCode::QuorumUnmet)));
    }

    #[test]
    fn tls_advice_matches_the_reason() {
        for why in ["requires TLS: specify the CA", "speaks TLS: connect over https"] {
            assert_eq!(advice_for_tls(why), "kvctl --tls-ca FILE status", "{why}");
        }
        for (why, advice) in [
            ("does not use TLS", "remove --tls-ca"),
            ("requires a client certificate", "use a client certificate"),
            ("rejected our certificate: it has expired or is not valid yet", "use a client"),
            ("presented a certificate that is not signed by a trusted CA", "specify the CA"),
            ("presented a certificate that expired", "install new certificates"),
            ("presented a certificate that is not valid yet", "install new certificates"),
            ("presented a certificate for a different name", "issue node certificates"),
        ] {
            assert!(advice_for_tls(why).starts_with(advice), "{why}");
        }
    }
}
