//! The network task (the "feed"), which supplies the dashboard with cluster data.
//!
//! The task connects to a responsive node, streams that node's view of the cluster, and fails over
//! to another node when the stream ends. The task runs concurrently with the UI event loop and
//! sends its results to that loop as events.

mod change;
mod details;
mod events;
mod history;
mod replay;

pub use replay::{ReplayClock, start_replay};

use crate::args::ConnectOptions;
use crate::change::AdminRequest;
use crate::event::{Event, FeedEvent};
use crate::state::{DetailQuery, HISTORY_SPAN, HistoryQuery, Millis, PageQuery};
use proto::bearer::TokenSource;
use proto::build::PROTOCOL_LEVEL_MIN;
use proto::client::{Client, race_connections};
use proto::dial::Dial;
use proto::format::hex;
use proto::v1::{ClusterView, GetClusterRequest, NodeState, WatchClusterRequest};
use proto_base::backoff::{Backoff, jitter};
use std::sync::OnceLock;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tonic::{Code, Status};

/// Capacity of the channel that carries events to the UI event loop. The network task blocks while
/// the channel is full.
const EVENTS_MAX: usize = 16;

/// Timeout for connecting to a node and, separately, for receiving its response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

const RECONNECT: Backoff = Backoff::from_millis(250, 5_000);

/// Minimum idle timeout of the sample stream. The effective timeout is this value or three sampling
/// intervals, whichever is longer.
const IDLE_TIMEOUT_MIN: Duration = Duration::from_secs(2);

/// Minimum idle timeout in a sparse cluster, where the connected node may have to dial the nodes of
/// a page before it can send a sample.
const SPARSE_IDLE_TIMEOUT_MIN: Duration = Duration::from_secs(10);

/// Maximum number of failover addresses that are remembered for a sparse cluster.
const SPARSE_ADDRESSES_MAX: usize = 256;

/// The maximum number of nodes for which kvtop fetches complete event logs. In larger clusters, it
/// fetches only the last 30 minutes of events.
const ALL_EVENTS_NODES_MAX: usize = 50;

/// A handle for controlling the network task from the UI event loop. Dropping the handle stops the
/// task.
#[derive(Debug)]
pub struct FeedHandle {
    pub events: mpsc::Receiver<Event>,
    interval: watch::Sender<Millis>,
    details: watch::Sender<DetailQuery>,
    page: watch::Sender<PageQuery>,
    history: watch::Sender<HistoryQuery>,
    /// A client for the connected node, if there is one.
    node: watch::Receiver<Option<Client>>,
    /// The channel on which admin responses are sent to the UI. The sender is weak so that it does
    /// not keep the channel open after the network task exits.
    responses: mpsc::WeakSender<Event>,
}

impl FeedHandle {
    /// Sends an admin request to the currently connected node. If no node is connected, the request
    /// fails instead of being queued.
    pub fn send_request(&self, request_id: u64, request: AdminRequest) {
        let Some(responses) = self.responses.upgrade() else { return };
        let client = self.node.borrow().clone();
        tokio::spawn(async move {
            let response = change::send_request(client, request).await;
            // Sending fails only if the input loop has exited.
            let _ = responses.send(Event::AdminResponse(request_id, response)).await;
        });
    }

    /// Sets the sampling interval.
    pub fn set_interval(&self, interval: Millis) {
        self.interval.send_replace(interval);
    }

    /// Selects the nodes to sample, and the additional data that the network task polls.
    pub fn set_details(&self, mut requested: DetailQuery) {
        let history = std::mem::take(&mut requested.history);
        if *self.history.borrow() != history {
            self.history.send_replace(history);
        }
        if *self.page.borrow() != requested.page {
            self.page.send_replace(requested.page.clone());
        }
        self.details.send_if_modified(|now| {
            let changes = *now != requested;
            *now = requested;
            changes
        });
    }
}

/// Spawns the network task, which starts by connecting to the endpoints in `options`.
pub fn start(options: ConnectOptions, interval: Millis) -> FeedHandle {
    let (sender, events) = mpsc::channel(EVENTS_MAX);
    let (pace, paced) = watch::channel(interval);
    let (want, requested) = watch::channel(DetailQuery::default());
    let (page, requested_page) = watch::channel(PageQuery::default());
    let (history, requested_history) = watch::channel(HistoryQuery::default());
    let (connected, node) = watch::channel(None);
    let responses = sender.downgrade();
    let follower = ClusterWatcher {
        configured: options.endpoints,
        dial: options.dial,
        token: options.token,
        discovered: Vec::new(),
        required_id: options.cluster_id.to_lowercase(),
        cluster: None,
        interval: paced,
        details: requested,
        page: requested_page,
        history: requested_history,
        connected,
        events: sender,
    };
    tokio::spawn(follower.run());
    FeedHandle { events, interval: pace, details: want, page, history, node, responses }
}

struct ClusterWatcher {
    configured: Vec<String>,
    dial: Dial,
    token: Option<TokenSource>,
    /// The addresses of the known members. Nodes that are up are listed first.
    discovered: Vec<String>,
    /// The configured prefix of the cluster ID, which may be empty.
    required_id: String,
    /// ID of the monitored cluster.
    cluster: Option<Vec<u8>>,
    interval: watch::Receiver<Millis>,
    details: watch::Receiver<DetailQuery>,
    page: watch::Receiver<PageQuery>,
    history: watch::Receiver<HistoryQuery>,
    /// Publishes the client for the connected node, for use by admin requests.
    connected: watch::Sender<Option<Client>>,
    events: mpsc::Sender<Event>,
}

/// A connection to a node, together with the first cluster sample received from that node.
struct NodeConnection {
    endpoint: String,
    client: Client,
    view: ClusterView,
}

impl ClusterWatcher {
    async fn run(mut self) {
        let mut retries = 0;
        let mut lost = None;
        while !self.events.is_closed() {
            let found = tokio::select! {
                found = self.connect_to_any(lost.as_deref()) => found,
                () = self.events.closed() => return,
            };
            let lasted = match found {
                Some(found) => {
                    let endpoint = found.endpoint.clone();
                    self.connected.send_replace(Some(found.client.clone()));
                    let (samples, why) = self.stream_samples(found).await;
                    self.connected.send_replace(None);
                    self.emit_event(FeedEvent::Lost { endpoint: endpoint.clone(), reason: why })
                        .await;
                    lost = Some(endpoint);
                    samples > 1
                }
                None => {
                    self.emit_event(FeedEvent::Exhausted).await;
                    false
                }
            };
            if lasted {
                retries = 0;
                continue;
            }
            sleep(jitter(RECONNECT.delay(retries), getrandom::u32().unwrap_or_default())).await;
            retries = retries.saturating_add(1);
        }
    }

    /// Connects to the first member of the monitored cluster that responds. If no member responds,
    /// falls back to a configured endpoint that leads to a different cluster or to a blank node.
    async fn connect_to_any(&self, lost: Option<&str>) -> Option<NodeConnection> {
        let endpoints = self.ordered_endpoints(lost);
        let total = endpoints.len();
        let page = &self.page.borrow().clone();
        let foreign_node = OnceLock::new();
        let connect = |index: usize| {
            let endpoint = endpoints[index].clone();
            let foreign_node = &foreign_node;
            async move {
                let trying =
                    FeedEvent::Trying { endpoint: endpoint.clone(), position: index + 1, total };
                self.emit_event(trying).await;
                match connect_to_node(endpoint, &self.dial, self.token.as_ref(), page).await {
                    Ok(found) if !self.is_acceptable(&found.endpoint, &found.view) => {
                        let reason = match hex(&found.view.id) {
                            id if id.is_empty() => "does not belong to a cluster".to_owned(),
                            id => format!("belongs to another cluster, {} ({id})", found.view.name),
                        };
                        self.emit_event(FeedEvent::Failed { endpoint: found.endpoint, reason })
                            .await;
                    }
                    Ok(found) if self.is_monitored_cluster(&found.view) => return Ok(found),
                    Ok(found) => drop(foreign_node.set(found)),
                    Err(failure) => self.emit_event(failure).await,
                }
                Err(())
            }
        };
        let member = race_connections(total, connect).await;
        member.ok().or(foreign_node.into_inner())
    }

    /// Forwards the node's cluster samples to the UI event loop until the stream ends. Returns the
    /// number of samples forwarded and the reason why the stream ended.
    async fn stream_samples(&mut self, found: NodeConnection) -> (usize, String) {
        let mut admin = found.client.admin();
        // Dropping the set aborts the polling tasks when this connection ends.
        let mut pollers = JoinSet::new();
        let (client, requested) = (found.client.clone(), self.details.clone());
        pollers.spawn(details::poll_details(
            client,
            requested,
            choose_events_start_time(&found.view),
            found.view.sparse,
            self.events.clone(),
        ));
        pollers.spawn(history::poll_history(
            found.client.clone(),
            self.history.clone(),
            self.events.clone(),
        ));
        let idle_min = if found.view.sparse { SPARSE_IDLE_TIMEOUT_MIN } else { IDLE_TIMEOUT_MIN };
        let mut last_event = self.forward_sample(found.view).await;
        let mut samples = 1;
        loop {
            let interval = *self.interval.borrow_and_update();
            let page = self.page.borrow_and_update().to_proto();
            let request =
                WatchClusterRequest { interval_ms: interval as u32, events_since: last_event };
            let mut request = found.client.request(request);
            proto::page::attach(&page, request.metadata_mut());
            let mut stream = match timeout(RESPONSE_TIMEOUT, admin.watch_cluster(request)).await {
                Ok(Ok(reply)) => reply.into_inner(),
                Ok(Err(status)) => return (samples, status.message().to_owned()),
                Err(_) => return (samples, "did not respond".into()),
            };
            let silence = idle_min.max(Duration::from_millis(3 * interval));
            loop {
                let message = tokio::select! {
                    message = timeout(silence, stream.message()) => message,
                    Ok(()) = self.interval.changed() => break,
                    Ok(()) = self.page.changed() => break,
                    () = self.events.closed() => return (samples, String::new()),
                };
                match message {
                    Ok(Ok(Some(view))) => {
                        last_event = last_event.max(self.forward_sample(view).await);
                        samples += 1;
                    }
                    Ok(Ok(None)) => return (samples, "closed the stream".into()),
                    Ok(Err(status)) => return (samples, proto::client::root_cause(&status)),
                    Err(_) => return (samples, format!("no data for {} s", silence.as_secs())),
                }
            }
        }
    }

    /// Forwards a cluster sample to the UI event loop. Returns the highest sequence number among
    /// the sample's log events.
    async fn forward_sample(&mut self, view: ClusterView) -> u64 {
        self.discover_members(&view);
        let last_event = view.events.iter().map(|event| event.seq).max().unwrap_or(0);
        self.emit_event(FeedEvent::Sample(Box::new(view))).await;
        last_event
    }

    fn discover_members(&mut self, view: &ClusterView) {
        if !view.id.is_empty() {
            self.cluster = Some(view.id.to_vec());
        }
        let up = |requested: bool| {
            let nodes = view.nodes.iter();
            nodes
                .filter(move |node| (node.state() == NodeState::Up) == requested)
                .map(|node| node.address.clone())
        };
        // A page may list only failed nodes, so the addresses from earlier pages remain useful.
        let mut earlier = std::mem::take(&mut self.discovered);
        earlier.retain(|it| view.sparse && view.nodes.iter().all(|node| node.address != *it));
        let addresses = up(true).chain(earlier).chain(up(false));
        self.discovered = addresses.filter(|address| !address.is_empty()).collect();
        if view.sparse {
            self.discovered.truncate(SPARSE_ADDRESSES_MAX);
        }
    }

    /// Returns whether the user may have meant the cluster at `endpoint`. A discovered address can
    /// lead to an unrelated cluster, for example behind a tunnel or after it was reassigned.
    fn is_acceptable(&self, endpoint: &String, view: &ClusterView) -> bool {
        let has_required_id = view.id.is_empty() || hex(&view.id).starts_with(&self.required_id);
        has_required_id && (self.configured.contains(endpoint) || self.is_monitored_cluster(view))
    }

    fn is_monitored_cluster(&self, view: &ClusterView) -> bool {
        !view.id.is_empty() && self.cluster.as_ref().is_none_or(|id| *id == view.id)
    }

    /// Returns the endpoints to try, without duplicates. Members that are up come first, followed
    /// by the other members and then the configured endpoints. `lost` is the endpoint whose
    /// connection just failed, and is tried last.
    fn ordered_endpoints(&self, lost: Option<&str>) -> Vec<String> {
        let mut endpoints: Vec<String> = Vec::new();
        for endpoint in self.discovered.iter().chain(&self.configured) {
            if !endpoints.contains(endpoint) {
                endpoints.push(endpoint.clone());
            }
        }
        endpoints.sort_by_key(|endpoint| lost == Some(endpoint.as_str()));
        endpoints
    }

    async fn emit_event(&self, feed: FeedEvent) {
        // Sending fails only if the input loop has exited, which `run` detects.
        let _ = self.events.send(Event::Feed(feed)).await;
    }
}

/// Returns the start time for fetching log events. In a large cluster, only recent events are
/// fetched, because the combined logs of all nodes would be too long to read.
fn choose_events_start_time(view: &ClusterView) -> events::StartTime {
    let all = !view.sparse && view.nodes.len() <= ALL_EVENTS_NODES_MAX;
    events::StartTime(if all { 0 } else { view.observed_at_ms.saturating_sub(HISTORY_SPAN) })
}

/// Connects to a node and fetches its view of the cluster. A hung process still accepts
/// connections, so the attempt succeeds only once the node has responded.
async fn connect_to_node(
    endpoint: String,
    dial: &Dial,
    token: Option<&TokenSource>,
    page: &PageQuery,
) -> Result<NodeConnection, FeedEvent> {
    let failed = |reason| FeedEvent::Failed { endpoint: endpoint.clone(), reason };
    let (at, any) = (std::slice::from_ref(&endpoint), |_| std::future::ready(Ok(())));
    let connected = Client::connect_with_token(dial, token, at, RESPONSE_TIMEOUT, any);
    let client = match connected.await {
        Ok(client) => client,
        Err(unreachable) => {
            let reason =
                unreachable.tried.into_iter().map(|(_, reason)| reason).next().unwrap_or_default();
            return Err(failed(reason));
        }
    };
    let response = timeout(RESPONSE_TIMEOUT, fetch_first_sample(&client, page)).await;
    match response {
        // An older cluster lacks RPCs and fields that the views need. A blank node has no meaningful level.
        Ok(Ok(view)) if !view.id.is_empty() && view.protocol_level < PROTOCOL_LEVEL_MIN => {
            Err(failed(format!(
                "belongs to a cluster below protocol level {PROTOCOL_LEVEL_MIN}, which this kvtop does not support; \
                 upgrade every node to kvd 0.11.0 or later and remove any lower --protocol-level-max, or use the kvtop of the cluster's release"
            )))
        }
        Ok(Ok(view)) => Ok(NodeConnection { endpoint, client, view }),
        Ok(Err(status))
            if matches!(status.code(), Code::PermissionDenied | Code::Unauthenticated) =>
        {
            Err(FeedEvent::Denied(format!("{endpoint}: {}", status.message())))
        }
        Ok(Err(status)) => Err(failed(status.message().to_owned())),
        Err(_) => Err(failed(format!("did not respond within {} s", RESPONSE_TIMEOUT.as_secs()))),
    }
}

/// Fetches `page`, or the default page if the node rejects it. The page's region or zone may have
/// been removed, which the dashboard can learn only from a sample.
async fn fetch_first_sample(client: &Client, page: &PageQuery) -> Result<ClusterView, Status> {
    let request = |page| proto::page::GetClusterPage(GetClusterRequest::default(), page);
    match client.call(request(page.to_proto()), None).await {
        Err(status) if status.code() == Code::InvalidArgument => {
            client.call(request(PageQuery::default().to_proto()), None).await
        }
        response => response,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::NodeView;

    fn make_watcher() -> ClusterWatcher {
        ClusterWatcher {
            configured: vec!["a:1".into(), "seed:9".into()],
            dial: Dial::default(),
            token: None,
            discovered: Vec::new(),
            required_id: String::new(),
            cluster: None,
            interval: watch::channel(1_000).1,
            details: watch::channel(DetailQuery::default()).1,
            page: watch::channel(PageQuery::default()).1,
            history: watch::channel(HistoryQuery::default()).1,
            connected: watch::channel(None).0,
            events: mpsc::channel(1).0,
        }
    }

    #[test]
    fn node_without_a_cluster_is_not_preferred() {
        let mut follower = make_watcher();
        let of = |id: &'static [u8]| ClusterView { id: id.into(), ..Default::default() };
        assert!(
            !follower.is_monitored_cluster(&of(b"")) && follower.is_monitored_cluster(&of(b"1"))
        );
        follower.discover_members(&of(b"2"));
        assert!(
            !follower.is_monitored_cluster(&of(b"")) && !follower.is_monitored_cluster(&of(b"1"))
        );
        assert!(follower.is_monitored_cluster(&of(b"2")));
    }

    #[test]
    fn only_a_configured_endpoint_may_lead_to_another_cluster() {
        let mut follower = make_watcher();
        let of = |id: &'static [u8]| ClusterView { id: id.into(), ..Default::default() };
        let (configured, discovered) = ("seed:9".to_owned(), "b:1".to_owned());
        follower.discover_members(&of(&[1]));
        assert!(follower.is_acceptable(&discovered, &of(&[1])));
        assert!(!follower.is_acceptable(&discovered, &of(&[2])));
        assert!(!follower.is_acceptable(&discovered, &of(&[])));
        assert!(follower.is_acceptable(&configured, &of(&[2])));
        follower.required_id = "01".into();
        assert!(!follower.is_acceptable(&configured, &of(&[2])));
    }

    #[test]
    fn pages_of_failed_nodes_do_not_displace_live_addresses() {
        let mut follower = make_watcher();
        for port in 0..=SPARSE_ADDRESSES_MAX {
            let state = i32::from(if port == 0 { NodeState::Up } else { NodeState::Down });
            let address = format!("n:{port}");
            let nodes = vec![NodeView { address, state, ..Default::default() }];
            follower.discover_members(&ClusterView { nodes, sparse: true, ..Default::default() });
        }
        assert_eq!(follower.discovered[0], "n:0");
        assert_eq!(follower.discovered.len(), SPARSE_ADDRESSES_MAX);
    }

    #[test]
    fn live_members_are_tried_first_and_lost_endpoint_last() {
        let node = |address: &str, state: NodeState| NodeView {
            address: address.into(),
            state: state as i32,
            ..Default::default()
        };
        let mut follower = make_watcher();
        assert_eq!(follower.ordered_endpoints(None), ["a:1", "seed:9"]);
        follower.discover_members(&ClusterView {
            nodes: vec![
                node("a:1", NodeState::Up),
                node("b:1", NodeState::Down),
                node("c:1", NodeState::Up),
            ],
            ..Default::default()
        });
        assert_eq!(follower.ordered_endpoints(Some("a:1")), ["c:1", "b:1", "seed:9", "a:1"]);
    }
}
