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
use tokio::time::{sleep, timeout};

/// Delay between the end of one polling round and the start of the next.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Timeout for a single request. The timeout must be long enough for the connected node to query
/// all of its peers, even if one is unresponsive.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Polls the connected node for the additional data that the current view needs. Runs until the
/// dashboard closes the channel. If a request fails, the dashboard keeps showing the previously
/// fetched data until that data expires.
pub(super) async fn poll_details(
    client: Client,
    mut details: watch::Receiver<DetailQuery>,
    since: StartTime,
    events: mpsc::Sender<Event>,
) {
    let mut event_poller = EventPoller::new(since);
    loop {
        let now = details.borrow_and_update().clone();
        let mut updates = Vec::new();
        if now.layout {
            let response = call_with_timeout(&client, GetLayoutRequest {}).await;
            updates.extend(response.map(|view| FeedEvent::Layout(Box::new(view))));
        }
        if now.safety {
            let response = call_with_timeout(&client, GetSafetyRequest::default()).await;
            updates.extend(response.map(|reply| FeedEvent::Safety(Box::new(reply))));
        }
        // This precedes the quorum options, because `--once` draws its frame when those arrive.
        if now.usage {
            let response = call_with_timeout(&client, GetKeyspaceUsageRequest {}).await;
            updates.extend(response.map(|reply| FeedEvent::Usage(Box::new(reply))));
        }
        if let Some(keyspace) = &now.keyspace {
            updates.extend(
                fetch_quorum_options(&client, keyspace).await.map(FeedEvent::QuorumOptions),
            );
        }
        if now.ops {
            let request = OpsRequest { action: OpsAction::List.into(), ..Default::default() };
            let response = call_with_timeout(&client, request).await;
            updates.extend(response.map(|reply| FeedEvent::Ops(Box::new(reply))));
        }
        if now.events {
            updates.extend(
                event_poller.poll(&client).await.map(|reply| FeedEvent::Events(Box::new(reply))),
            );
        }
        if now.partitions {
            let response = call_with_timeout(&client, GetPartitionsRequest::default()).await;
            updates.extend(response.map(|reply| FeedEvent::Partitions(Box::new(reply))));
        }
        if now.repair {
            let request = RepairRequest { start: false, node: String::new() };
            let response = call_with_timeout(&client, request).await;
            updates.extend(response.map(|reply| FeedEvent::Repair(Box::new(reply))));
        }
        for feed in updates {
            if events.send(Event::Feed(feed)).await.is_err() {
                return;
            }
        }
        tokio::select! {
            changed = details.changed() => if changed.is_err() { return },
            () = sleep(POLL_INTERVAL), if now.is_any_requested() => {}
        }
    }
}

/// Fetches the availability of a keyspace under its current quorum settings and under each
/// alternative setting.
async fn fetch_quorum_options(client: &Client, keyspace: &str) -> Option<QuorumOptions> {
    let keyspace = keyspace.to_owned();
    let request = GetSafetyRequest { keyspace: keyspace.clone(), ..Default::default() };
    let now = call_with_timeout(client, request.clone()).await?.now?;
    let mut all = vec![now];
    for (r, w, mode) in alternative_quorum_settings(&now) {
        let (r, w, mode) = (Some(r), Some(w), Some(mode.into()));
        let other = GetSafetyRequest { r, w, mode, ..request.clone() };
        all.extend(call_with_timeout(client, other).await.and_then(|reply| reply.then));
    }
    Some(QuorumOptions { keyspace, all })
}

async fn call_with_timeout<R: Rpc>(client: &Client, request: R) -> Option<R::Reply> {
    timeout(RESPONSE_TIMEOUT, client.call(request, None)).await.ok()?.ok()
}
