//! Calls to the cluster: connects when first needed, gives every call a deadline, goes to another node
//! once if the connection is lost, and past every node that takes no requests.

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

/// Longest wait for the member list that is only fetched to be kept.
const REMEMBER: Duration = Duration::from_millis(500);

type Reply<T> = BoxFuture<'static, Result<T, Status>>;

/// Starts one attempt of a call, given the client and the time that remains.
type Attempt<'a, T> = &'a (dyn Fn(&Client, Duration) -> Reply<T> + Sync);

/// The connection to one cluster.
pub(crate) struct Connection {
    settings: Settings,
    /// The members, as of an earlier command or of what this one has seen.
    kept: std::sync::Mutex<Option<Seeds>>,
    /// Whether this command has already seen the member list.
    seen: AtomicBool,
    current: Mutex<Current>,
}

/// Where the connection stands.
#[derive(Default)]
struct Current {
    link: Option<Link>,
    /// When no node could be reached last, and why.
    failed: Option<(Instant, Unreached)>,
}

/// Why there is no connection.
#[derive(Clone, Debug, Default)]
struct Unreached {
    nodes: Unreachable,
    /// What came of asking nodes for their cluster, the worst first.
    found: Option<Found>,
}

/// Why a node that answers is not taken.
#[derive(Clone, Debug)]
enum Found {
    /// It has no cluster.
    Blank,
    /// It does not say which cluster it is of.
    Silent(Status),
    /// It is of another cluster than this one.
    Stranger(String),
}

/// A connected client; `number` tells it from those before and after it.
#[derive(Clone)]
struct Link {
    client: Client,
    number: u64,
}

/// What may be done when nobody knows whether a call arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Changes nothing: say it again.
    Read,
    /// Carries a request id, by which the cluster knows it again: say it again.
    Write,
    /// Must not be said twice.
    Once,
}

impl Connection {
    /// A way that is not walked yet.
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

    /// A way to the given endpoints alone: what was kept of another cluster must not lead there.
    pub(crate) fn unacquainted(settings: &Settings) -> Self {
        Self {
            settings: Settings { cluster_id: None, ..settings.clone() },
            kept: std::sync::Mutex::default(),
            seen: AtomicBool::new(false),
            current: Mutex::default(),
        }
    }

    /// What it goes by.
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
        // Nodes that take no requests, and why.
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
            // Another node may be behind the same address by now.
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

    /// The cluster as the node at the other end sees it, without its events.
    pub(crate) async fn view(&self) -> Result<ClusterView, Failure> {
        self.view_of(false).boxed().await
    }

    /// The same with every node asked first, if the node at the other end can do that.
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
        let mut view = self.retry("reading the cluster", Kind::Read, &of_a_cluster).await?;
        sort_names(&mut view);
        self.keep(&view);
        Ok(view)
    }

    /// Keeps the member list for next time, fetching it if what is kept is old.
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
        // A command that goes on for long needs them itself, should its node be lost.
        if let Ok(mut kept) = self.kept.lock() {
            *kept = Some(seeds);
        }
    }

    fn kept(&self) -> Option<Seeds> {
        self.kept.lock().map_or(None, |kept| kept.clone())
    }

    /// Goes to another node for what comes next, if one can be reached.
    pub(crate) async fn leave_node(&self) {
        let link = self.current.lock().await.link.clone();
        if let Some(link) = link {
            let at = link.client.endpoint().to_owned();
            let others = || [self.candidates(&[&at]), vec![at.clone()]].concat();
            let _ = self.connected(Some(&link), &others).await;
        }
    }

    /// A connected client other than `lost`, to one of `candidates`. Calls that lose one together wait
    /// for one successor, or hear together that there is none.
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

    /// The given endpoints, then those kept, without these.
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

    /// Connects to the first of `candidates` that answers and is of the cluster that is meant.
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

    /// A kept address may have passed to another cluster since, and a profile may name the only
    /// cluster it is for: either way, ask before anything is read or written. Says why not, in words
    /// that can follow the address.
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
            .unwrap_or_else(|_| Err(Status::deadline_exceeded("no answer")))
            .map_err(|status| {
                (
                    format!("does not say which cluster it is in: {}", status.message()),
                    Found::Silent(status),
                )
            })?;
        let found = hex(&view.id);
        match found.as_str() {
            "" => Err((NO_CLUSTER.to_owned(), Found::Blank)),
            found if !wanted.is_empty() && found.starts_with(wanted.as_str()) => Ok(()),
            found => Err((format!("is of cluster {found}"), Found::Stranger(wanted))),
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
    /// What is said of it: why each node is not connected to, and what to do.
    fn failure(&self) -> Failure {
        let why = each(&self.nodes.tried);
        let elsewhere = "kvctl --endpoint HOST:PORT status";
        match &self.found {
            Some(Found::Stranger(wanted)) => {
                let what = format!("no node of cluster {wanted} reachable");
                Failure::new(Exit::Refused, "CLUSTER_MISMATCH", what)
                    .state("nothing was read or written")
                    .advice(elsewhere)
            }
            Some(Found::Silent(status)) => {
                Failure::of_status(status, "asking for the cluster's id")
            }
            Some(Found::Blank) => {
                Failure::new(Exit::Refused, "BLANK", "no node reachable has a cluster yet")
                    .advice(shell::INIT)
            }
            None if self.nodes.is_tls => {
                Failure::new(Exit::NotPermitted, "TLS", "no secured connection to any node")
                    .advice(advice_for_tls(&why))
            }
            None => Failure::new(Exit::Unreachable, "UNREACHABLE", "no node reachable")
                .advice(elsewhere),
        }
        .why(why)
    }
}

/// Nodes and keyspaces as people look them up.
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

/// Endpoints, each with what is the matter there.
fn each(tried: &[(String, String)]) -> String {
    tried.iter().map(|(at, why)| format!("{at} {why}")).collect::<Vec<_>>().join("; ")
}

/// The deadline a message carries for the server: a little earlier than the caller's own, so that
/// the server's words arrive before the caller gives up.
pub(crate) fn server_ms(budget: Duration) -> u32 {
    let ms = u32::try_from(budget.as_millis()).unwrap_or(u32::MAX);
    (ms - (ms / 20).clamp(1.min(ms), 250)).max(1)
}

const NO_CLUSTER: &str = "has no cluster yet";

/// A node that has no cluster.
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
    reply.unwrap_or_else(|_| Err(Status::deadline_exceeded("no answer in time")))
}

fn fetch_view(client: &Client, budget: Duration, ask: bool) -> Reply<ClusterView> {
    client.call(GetClusterRequest { events_since: u64::MAX, ask }, Some(budget)).boxed()
}

/// The failure for a reply that cannot be decoded. The node may have applied a write.
fn undecodable(status: &Status, doing: &str, kind: Kind) -> Failure {
    let failure = Failure::of_status(status, doing);
    if kind == Kind::Read { failure } else { failure.outcome_unknown() }
}

/// Why a node takes no requests, whoever asks and whatever for, if that is what it says.
fn why_closed(status: &Status) -> Option<&'static str> {
    match proto::error::detail(status)?.code() {
        ErrorCode::Blank => Some(NO_CLUSTER),
        ErrorCode::Draining => Some("takes no requests now"),
        // It knows no more of the cluster it was asked about.
        ErrorCode::Removed => Some("was removed from its cluster"),
        _ => None,
    }
}

/// Of several nodes that take no requests, the one that may soon take them again says what is the
/// matter, and one without a cluster only if there is no other. Whoever is asked last is a matter of luck.
fn weight(closed: &Status) -> u8 {
    match proto::error::detail(closed).map(|detail| detail.code()) {
        Some(ErrorCode::Draining) => 2,
        Some(ErrorCode::Removed) => 1,
        _ => 0,
    }
}

/// Whether the connection was lost.
fn is_lost(status: &Status) -> bool {
    proto::error::detail(status).is_none() && Exit::of_status(status) == Exit::Unreachable
}

/// Whether the call may have been carried out although nobody said so.
fn in_doubt(status: &Status) -> bool {
    match proto::error::detail(status) {
        Some(detail) => detail.outcome() == Outcome::Unknown,
        None => matches!(Exit::of_status(status), Exit::Unreachable | Exit::TimedOut),
    }
}

/// What to do about it, by which side does not trust which.
fn advice_for_tls(why: &str) -> &'static str {
    if why.contains("speaks no TLS") {
        "without --tls-ca (KVCTL_TLS_CA, tls.ca of the profile); or start the nodes with --tls-cert"
    } else if why.contains("speaks TLS") {
        "kvctl --tls-ca FILE status"
    } else if why.contains("this side's certificate") || why.contains("client certificate") {
        "a certificate that a CA of the nodes has signed, and that is good today\n\
         kvctl --tls-cert FILE --tls-key FILE status"
    } else if why.contains("no CA trusted here") {
        "the CA that signed the nodes' certificates\nkvctl --tls-ca FILE status"
    } else if why.contains("expired") || why.contains("not valid yet") {
        "new certificates on the nodes, which read them at SIGHUP; or set this machine's clock"
    } else if why.contains("shows a certificate for") {
        "new certificates with this name on the nodes, or a name that theirs are for\n\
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
}
