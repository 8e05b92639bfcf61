//! Polls the extra data that the current view needs in addition to the periodic cluster samples.

use super::events::{EventPoller, StartTime};
use crate::event::{Event, FeedEvent};
use crate::state::{DetailQuery, QuorumOptions, alternative_quorum_settings};
use proto::client::Client;
use proto::rpc::Rpc;
use proto::v1::{
    GetKeyspaceUsageRequest, GetLayoutRequest, GetPartitionsRequest, GetSafetyRequest, OpsAction,
    OpsRequest, RepairRequest,
};
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until, timeout};

/// Delay between the end of one polling round and the start of the next.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Timeout for a single request. The timeout must be long enough for the connected node to query
/// all of its peers, even if one is unresponsive.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The polling interval and the request timeout for a sparse cluster, where one request can involve
/// thousands of nodes.
const SPARSE_POLL_INTERVAL: Duration = Duration::from_secs(30);
const SPARSE_RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// Polls the connected node for the additional data that the current view needs. Runs until the
/// dashboard closes the channel. If a request fails, the dashboard keeps showing the previously
/// fetched data until that data expires.
pub(super) async fn poll_details(
    client: Client,
    mut details: watch::Receiver<DetailQuery>,
    since: StartTime,
    is_sparse: bool,
    events: mpsc::Sender<Event>,
) {
    let mut event_poller = EventPoller::new(since);
    if is_sparse {
        // The query assumes a full mesh until the dashboard has processed the first sample.
        let _ = timeout(SPARSE_POLL_INTERVAL, details.wait_for(|query| query.sparse)).await;
    }
    let (mut fetched, mut next_round) = (DetailQuery::default(), Instant::now());
    loop {
        let mut now = details.borrow_and_update().clone();
        let is_polling = now.is_any_requested();
        let (interval, limit) = match now.is_paced {
            true => (SPARSE_POLL_INTERVAL, SPARSE_RESPONSE_TIMEOUT),
            false => (POLL_INTERVAL, RESPONSE_TIMEOUT),
        };
        // In a sparse cluster, switching views or pages must not repeat this round's requests.
        let is_new_round = !now.is_paced || Instant::now() >= next_round;
        if is_new_round {
            fetched = DetailQuery::default();
        }
        now.skip_fetched(&mut fetched);
        let mut updates = Vec::new();
        if now.layout {
            let response = call_with_timeout(&client, limit, GetLayoutRequest {}).await;
            updates.extend(response.map(|view| FeedEvent::Layout(Box::new(view))));
        }
        if now.safety {
            let response = call_with_timeout(&client, limit, GetSafetyRequest::default()).await;
            updates.extend(response.map(|reply| FeedEvent::Safety(Box::new(reply))));
        }
        // This precedes the quorum options, because `--once` draws its frame when those arrive.
        if now.usage {
            let response = call_with_timeout(&client, limit, GetKeyspaceUsageRequest {}).await;
            updates.extend(response.map(|reply| FeedEvent::Usage(Box::new(reply))));
        }
        if let Some(keyspace) = &now.keyspace {
            updates.extend(
                fetch_quorum_options(&client, limit, keyspace).await.map(FeedEvent::QuorumOptions),
            );
        }
        if now.traffic {
            let response =
                call_with_timeout(&client, limit, proto::v1::GetTrafficRequest::default()).await;
            updates.extend(response.map(|reply| FeedEvent::Traffic(Box::new(reply))));
        }
        if now.ops {
            let request = OpsRequest { action: OpsAction::List.into(), ..Default::default() };
            let response = call_with_timeout(&client, limit, request).await;
            updates.extend(response.map(|reply| FeedEvent::Ops(Box::new(reply))));
        }
        if now.events {
            updates.extend(
                event_poller.poll(&client).await.map(|reply| FeedEvent::Events(Box::new(reply))),
            );
        }
        if now.partitions {
            let node = now.page.node.clone().unwrap_or_default();
            let request = GetPartitionsRequest { node, ..Default::default() };
            let response = call_with_timeout(&client, limit, request).await;
            updates.extend(response.map(|reply| FeedEvent::Partitions(Box::new(reply))));
        }
        if now.repair {
            let request = RepairRequest { start: false, node: String::new() };
            let response = call_with_timeout(&client, limit, request).await;
            updates.extend(response.map(|reply| FeedEvent::Repair(Box::new(reply))));
        }
        for feed in updates {
            if events.send(Event::Feed(feed)).await.is_err() {
                return;
            }
        }
        if is_new_round {
            next_round = Instant::now() + interval;
        }
        tokio::select! {
            changed = details.changed() => if changed.is_err() { return },
            () = sleep_until(next_round), if is_polling => {}
        }
    }
}

/// Fetches the availability of a keyspace under its current quorum settings and under each
/// alternative setting.
async fn fetch_quorum_options(
    client: &Client,
    limit: Duration,
    keyspace: &str,
) -> Option<QuorumOptions> {
    let keyspace = keyspace.to_owned();
    let request = GetSafetyRequest { keyspace: keyspace.clone(), ..Default::default() };
    let now = call_with_timeout(client, limit, request.clone()).await?.now?;
    let mut all = vec![now];
    for (r, w, mode) in alternative_quorum_settings(&now) {
        let (r, w, mode) = (Some(r), Some(w), Some(mode.into()));
        let other = GetSafetyRequest { r, w, mode, ..request.clone() };
        all.extend(call_with_timeout(client, limit, other).await.and_then(|reply| reply.then));
    }
    Some(QuorumOptions { keyspace, all })
}

async fn call_with_timeout<R: Rpc>(
    client: &Client,
    limit: Duration,
    request: R,
) -> Option<R::Reply> {
    timeout(limit, client.call(request, None)).await.ok()?.ok()
}
