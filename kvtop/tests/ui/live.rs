//! Tests of the network feed against fake nodes that start and stop.

use crate::fixture::server::cluster;
use kvtop::app::{App, ConnectionState, Effect};
use kvtop::args::ConnectOptions;
use kvtop::change::{AdminAction, AdminRequest, AdminResponse};
use kvtop::event::{Event, FeedEvent};
use kvtop::feed;
use kvtop::keymap::Action;
use kvtop::state::{DetailQuery, Millis, PageQuery};
use proto::v1::change::Change as ChangeKind;
use proto::v1::{Plan, Rebalance};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

fn unix_time_millis() -> Millis {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("the clock is after 1970").as_millis()
        as Millis
}

/// A test harness that connects a dashboard to its network feed, without a terminal.
struct HeadlessDashboard {
    app: App,
    feed: feed::FeedHandle,
}

impl HeadlessDashboard {
    fn start(endpoint: &str, interval: Millis) -> Self {
        let endpoints = vec![endpoint.to_owned()];
        Self {
            app: App::new(&endpoints, interval, unix_time_millis()),
            feed: feed::start(ConnectOptions::plaintext(endpoints), interval),
        }
    }

    /// Processes events until `done` returns true. Panics after ten seconds.
    async fn run_until(&mut self, description: &str, done: impl Fn(&App) -> bool) {
        let waited = tokio::time::timeout(Duration::from_secs(10), async {
            while !done(&self.app) {
                let event = self.feed.events.recv().await.expect("the feed is still running");
                self.app.update(event, unix_time_millis());
            }
        });
        waited.await.unwrap_or_else(|_| {
            panic!("timed out after 10 s waiting for {description}; {:?}", self.app.connection)
        });
    }
}

fn connected_node(app: &App) -> &str {
    app.cluster().map_or("", |cluster| &cluster.view.viewpoint)
}

#[tokio::test]
async fn feed_fails_over_and_survives_loss_of_all_nodes() {
    let (mut fakes, scene) = cluster(&[]);
    let mut session = HeadlessDashboard::start(&fakes[0].address, 250);
    session
        .run_until("rates", |app| app.cluster().is_some_and(|c| c.total_rates().0.is_some()))
        .await;
    assert_eq!(connected_node(&session.app), "n1");

    drop(fakes.remove(0));
    scene.send_modify(|scene| Arc::make_mut(scene).down = vec![1]);
    session
        .run_until("failover to another node", |app| {
            connected_node(app) == "n2" || connected_node(app) == "n3"
        })
        .await;
    let cluster = session.app.cluster().expect("a sample has arrived");
    assert!(cluster.log.newest_first().any(|entry| entry.text.contains("switched from n1")));

    drop(fakes);
    session
        .run_until("the connection to be lost", |app| {
            matches!(app.connection, ConnectionState::Lost { .. })
        })
        .await;
    assert!(session.app.cluster().is_some(), "the last sample must remain visible");
    session
        .run_until("an attempt on the last endpoint", |app| {
            app.attempt.as_ref().is_some_and(|attempt| attempt.position == 3)
        })
        .await;
}

#[tokio::test]
async fn sampling_interval_can_change_at_runtime() {
    let (fakes, _scene) = cluster(&[]);
    let mut session = HeadlessDashboard::start(&fakes[1].address, 60_000);
    session
        .run_until("the first sample, before the first interval ends", |app| app.samples == 1)
        .await;
    while session.app.interval > 250 {
        match session.app.update(Event::Key(Action::Faster), unix_time_millis()) {
            Effect::Interval(interval) => session.feed.set_interval(interval),
            other => panic!("{other:?}"),
        }
    }
    session.run_until("samples at the new interval", |app| app.samples >= 4).await;
}

#[tokio::test]
async fn unresponsive_node_is_skipped() {
    let frozen =
        std::net::TcpListener::bind("127.0.0.1:0").expect("failed to bind a loopback port");
    let (fakes, _scene) = cluster(&[]);
    let endpoints = vec![
        frozen.local_addr().expect("the listener is bound").to_string(),
        fakes[2].address.clone(),
    ];
    let app = App::new(&endpoints, 1_000, unix_time_millis());
    let mut session =
        HeadlessDashboard { app, feed: feed::start(ConnectOptions::plaintext(endpoints), 1_000) };
    session.run_until("a sample", |app| app.samples > 0).await;
    assert_eq!(connected_node(&session.app), "n3");
}

#[tokio::test]
async fn details_are_polled_only_while_their_view_is_open() {
    let (fakes, _scene) = cluster(&[]);
    let mut session = HeadlessDashboard::start(&fakes[0].address, 250);
    session.run_until("a sample", |app| app.samples > 0).await;
    session.app.update(Event::Key(Action::Lag), unix_time_millis());
    session.feed.set_details(session.app.required_details());
    let has_details = |app: &App| {
        let cluster = app.cluster().expect("a sample has arrived");
        cluster.partitions(app.now).is_some() && cluster.repair_status(app.now).is_some()
    };
    session.run_until("partitions and repair", has_details).await;
    session.app.update(Event::Key(Action::Ring), unix_time_millis());
    session.feed.set_details(session.app.required_details());
    let has_details = |app: &App| {
        let cluster = app.cluster().expect("a sample has arrived");
        cluster.ring().is_some() && cluster.operations(app.now).is_some()
    };
    session.run_until("layout and operations", has_details).await;

    session.app.update(Event::Key(Action::Overview), unix_time_millis());
    session.feed.set_details(session.app.required_details());
    let mut after = 0;
    let ended = tokio::time::sleep(Duration::from_secs(4));
    tokio::pin!(ended);
    loop {
        tokio::select! {
            event = session.feed.events.recv() => {
                let event = event.expect("the feed is still running");
                let is_detail_event = matches!(event, Event::Feed(FeedEvent::Layout(_) | FeedEvent::Ops(_)));
                after += usize::from(is_detail_event);
            }
            () = &mut ended => break,
        }
    }
    assert!(after <= 2, "at most one polling round may have been in flight: {after}");
}

#[tokio::test]
async fn log_shows_events_of_all_nodes() {
    let (fakes, _scene) = cluster(&[]);
    let mut session = HeadlessDashboard::start(&fakes[0].address, 250);
    session.run_until("a sample", |app| app.samples > 0).await;
    session.app.update(Event::Key(Action::Log), unix_time_millis());
    session.feed.set_details(session.app.required_details());
    let log = |app: &App| app.cluster().expect("a sample has arrived").log.clone();
    session.run_until("the events of all nodes", |app| log(app).coverage().is_some()).await;

    let log = log(&session.app);
    assert_eq!(log.coverage().map(|coverage| coverage.responded), Some(3));
    assert!(log.newest_first().any(|entry| entry.text == "disk of n3 is filling up"));
    assert!(log.newest_first().any(|entry| entry.seen_by == ["n1", "n2", "n3"]));
}

#[tokio::test]
async fn change_is_planned_applied_and_replanned_when_stale() {
    let (fakes, _scene) = cluster(&[]);
    let endpoint = fakes[0].address.clone();
    let mut feed = feed::start(ConnectOptions::plaintext(vec![endpoint]), 250);
    let rebalance = || AdminRequest::Plan(ChangeKind::Rebalance(Rebalance {}));
    feed.send_request(1, rebalance());
    let early = wait_for_response(&mut feed, 1).await;
    assert!(
        matches!(&early, AdminResponse::Failed(message) if message[1] == "state  nothing was changed")
    );
    while !matches!(feed.events.recv().await, Some(Event::Feed(FeedEvent::Sample(_)))) {}

    feed.send_request(2, rebalance());
    let AdminResponse::Planned(plan) = wait_for_response(&mut feed, 2).await else {
        panic!("expected a plan")
    };
    feed.send_request(3, AdminRequest::Apply(plan.clone()));
    let done = wait_for_response(&mut feed, 3).await;
    assert!(
        matches!(&done, AdminResponse::Done(message) if message.contains("op-1 started: asked by"))
    );
    let older = Plan { digest: vec![1; 16].into(), ..*plan };
    feed.send_request(4, AdminRequest::Apply(Box::new(older)));
    assert!(matches!(wait_for_response(&mut feed, 4).await, AdminResponse::Stale(_)));

    let drain = |node: &str| {
        AdminRequest::Perform(AdminAction::SetServing { node: node.into(), on: false })
    };
    feed.send_request(5, drain("n2"));
    let done = wait_for_response(&mut feed, 5).await;
    assert_eq!(
        done,
        AdminResponse::Done("n2 rejects new client requests; 3 still in flight".into())
    );
    feed.send_request(6, drain("n9"));
    assert_eq!(
        wait_for_response(&mut feed, 6).await,
        AdminResponse::Failed(vec!["there is no such node".into()])
    );
}

/// Waits for the response to the admin request with ID `request_id`.
async fn wait_for_response(feed: &mut feed::FeedHandle, request_id: u64) -> AdminResponse {
    let answered = tokio::time::timeout(Duration::from_secs(10), async {
        loop {
            match feed.events.recv().await.expect("the feed is still running") {
                Event::AdminResponse(of, response) if of == request_id => return response,
                _ => {}
            }
        }
    });
    answered.await.expect("timed out waiting for the response")
}

#[tokio::test]
async fn feed_connects_even_if_its_page_is_rejected() {
    let (fakes, _scene) = cluster(&[]);
    let mut session = HeadlessDashboard::start(&fakes[0].address, 250);
    let page = PageQuery { region: "removed".into(), ..Default::default() };
    session.feed.set_details(DetailQuery { page, ..Default::default() });
    session.run_until("a sample", |app| app.samples > 0).await;
}
