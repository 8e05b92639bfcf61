//! Fetches the parts of the nodes' history that the dashboard needs.

use crate::event::{Event, FeedEvent, HistoryUpdate};
use crate::state::{HistoryQuery, Millis};
use proto::client::Client;
use proto::event::EventCode;
use proto::rpc::Rpc;
use proto::v1::{EventsRequest, GetHistoryRequest};
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until, timeout};
use tonic::Code;

/// Timeout for a request, which allows for nodes that do not respond to the connected one.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The interval between requests for new incidents and operations.
const POLL_INTERVAL: Duration = Duration::from_secs(15);

/// The time by which a request for incidents overlaps the previous one. It allows for clock skew.
const MARKS_OVERLAP: Millis = 2 * 60_000;

/// The time before a past state for which its log has events.
const LOG_SPAN: Millis = 24 * 60 * 60_000;

/// Runs until the dashboard closes the channel, or the node turns out not to have a history.
pub(super) async fn poll_history(
    client: Client,
    mut queries: watch::Receiver<HistoryQuery>,
    events: mpsc::Sender<Event>,
) {
    let (mut fetched, mut marks_since, mut poll_at) = (HistoryQuery::default(), 0, Instant::now());
    loop {
        let wanted = queries.borrow_and_update().clone();
        // The user is waiting for the first two, so the marks come last.
        let request = if wanted.moment != fetched.moment {
            fetched.moment.clone_from(&wanted.moment);
            wanted.moment
        } else if wanted.window != fetched.window {
            fetched.window.clone_from(&wanted.window);
            wanted.window
        } else {
            tokio::select! {
                biased;
                changed = queries.changed() => if changed.is_err() { return } else { continue },
                () = sleep_until(poll_at), if wanted.window.is_some() => {}
            }
            poll_at = Instant::now() + POLL_INTERVAL;
            Some(GetHistoryRequest {
                since_ms: marks_since,
                incidents: true,
                ..GetHistoryRequest::default()
            })
        };
        let Some(request) = request else { continue };

        let update = fetch(&client, request).await;
        let is_unsupported = update.is_unsupported;
        if let Some(reply) = update
            .reply
            .as_ref()
            .filter(|_| update.request.as_ref().is_some_and(|request| request.incidents))
        {
            marks_since = reply.observed_at_ms.saturating_sub(MARKS_OVERLAP);
        }
        if events.send(Event::Feed(FeedEvent::History(Box::new(update)))).await.is_err()
            || is_unsupported
        {
            return;
        }
    }
}

async fn fetch(client: &Client, request: GetHistoryRequest) -> HistoryUpdate {
    let events = if request.snapshot {
        Some(EventsRequest {
            since_ms: request.until_ms.saturating_sub(LOG_SPAN),
            until_ms: request.until_ms,
            ..EventsRequest::default()
        })
    } else {
        let codes = vec![EventCode::LayoutChanged.name().to_owned()];
        request.incidents.then(|| EventsRequest {
            since_ms: request.since_ms,
            codes,
            ..EventsRequest::default()
        })
    };
    let events = async { call(client, events?).await.ok() };
    let (reply, events) = tokio::join!(call(client, request.clone()), events);
    let request = Some(request);
    match reply {
        Ok(reply) => {
            HistoryUpdate { request, reply: Some(reply), events, ..HistoryUpdate::default() }
        }
        Err(status) => HistoryUpdate {
            request,
            error: status.message().to_owned(),
            is_unsupported: status.code() == Code::Unimplemented,
            ..HistoryUpdate::default()
        },
    }
}

async fn call<R: Rpc>(client: &Client, request: R) -> Result<R::Reply, tonic::Status> {
    let timed_out = || tonic::Status::deadline_exceeded("the node did not respond in time");
    timeout(RESPONSE_TIMEOUT, client.call(request, None)).await.map_err(|_| timed_out())?
}
