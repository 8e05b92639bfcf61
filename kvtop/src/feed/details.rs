//! Polls the details that the open view needs in addition to cluster samples.

use super::events::{Events, Since};
use crate::event::{Event, Feed};
use crate::state::{Meanings, Wanted, alternatives};
use proto::client::Client;
use proto::rpc::Rpc;
use proto::v1::{
    GetLayoutRequest, GetPartitionsRequest, GetSafetyRequest, OpsAction, OpsRequest, RepairRequest,
};
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};

/// Delay between the end of one polling round and the start of the next.
const EVERY: Duration = Duration::from_secs(2);

/// Timeout for one request. The connected node queries all peers and may wait for a frozen one.
const ANSWER_MAX: Duration = Duration::from_secs(5);

/// Polls one node until the dashboard stops listening. If a request fails, the previous response
/// remains until it expires.
pub(super) async fn run(
    client: Client,
    mut wanted: watch::Receiver<Wanted>,
    since: Since,
    events: mpsc::Sender<Event>,
) {
    let mut of_all = Events::new(since);
    loop {
        let now = wanted.borrow_and_update().clone();
        let mut told = Vec::new();
        if now.layout {
            let asked = answered(&client, GetLayoutRequest {}).await;
            told.extend(asked.map(|view| Feed::Layout(Box::new(view))));
        }
        if now.safety {
            let asked = answered(&client, GetSafetyRequest::default()).await;
            told.extend(asked.map(|reply| Feed::Safety(Box::new(reply))));
        }
        if let Some(keyspace) = &now.keyspace {
            told.extend(meanings(&client, keyspace).await.map(Feed::Meanings));
        }
        if now.ops {
            let request = OpsRequest { action: OpsAction::List.into(), ..Default::default() };
            let asked = answered(&client, request).await;
            told.extend(asked.map(|reply| Feed::Ops(Box::new(reply))));
        }
        if now.events {
            told.extend(of_all.ask(&client).await.map(|reply| Feed::Events(Box::new(reply))));
        }
        if now.partitions {
            let asked = answered(&client, GetPartitionsRequest::default()).await;
            told.extend(asked.map(|reply| Feed::Partitions(Box::new(reply))));
        }
        if now.repair {
            let request = RepairRequest { start: false, node: String::new() };
            let asked = answered(&client, request).await;
            told.extend(asked.map(|reply| Feed::Repair(Box::new(reply))));
        }
        for feed in told {
            if events.send(Event::Feed(feed)).await.is_err() {
                return;
            }
        }
        tokio::select! {
            changed = wanted.changed() => if changed.is_err() { return },
            () = sleep(EVERY), if now.some() => {}
        }
    }
}

/// Fetches the effects of a keyspace's current quorum settings and of the alternatives.
async fn meanings(client: &Client, keyspace: &str) -> Option<Meanings> {
    let keyspace = keyspace.to_owned();
    let request = GetSafetyRequest { keyspace: keyspace.clone(), ..Default::default() };
    let now = answered(client, request.clone()).await?.now?;
    let mut all = vec![now];
    for (r, w, mode) in alternatives(&now) {
        let (r, w, mode) = (Some(r), Some(w), Some(mode.into()));
        let other = GetSafetyRequest { r, w, mode, ..request.clone() };
        all.extend(answered(client, other).await.and_then(|reply| reply.then));
    }
    Some(Meanings { keyspace, all })
}

async fn answered<R: Rpc>(client: &Client, request: R) -> Option<R::Reply> {
    timeout(ANSWER_MAX, client.call(request, None)).await.ok()?.ok()
}
