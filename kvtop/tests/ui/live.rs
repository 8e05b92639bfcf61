//! Tests of the network feed against fake nodes that start and stop.

use crate::fixture::server::cluster;
use kvtop::app::{App, Effect, Link};
use kvtop::args::ConnectOptions;
use kvtop::change::{AdminAction, Answer, Request};
use kvtop::event::{Event, Feed};
use kvtop::feed;
use kvtop::keymap::Action;
use kvtop::state::Millis;
use proto::v1::change::Change as ChangeKind;
use proto::v1::{Plan, Rebalance};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

fn now() -> Millis {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("the clock is after 1970").as_millis() as Millis
}

/// A dashboard and its feed, without a terminal.
struct Session {
    app: App,
    feed: feed::Handle,
}

impl Session {
    fn start(endpoint: &str, interval: Millis) -> Self {
        let endpoints = vec![endpoint.to_owned()];
        Self {
            app: App::new(&endpoints, interval, now()),
            feed: feed::start(ConnectOptions::clear(endpoints), interval),
        }
    }

    /// Processes events until `done` returns true. Panics after ten seconds.
    async fn until(&mut self, what: &str, done: impl Fn(&App) -> bool) {
        let waited = tokio::time::timeout(Duration::from_secs(10), async {
            while !done(&self.app) {
                let event = self.feed.events.recv().await.expect("the feed is still running");
                self.app.update(event, now());
            }
        });
        waited.await.unwrap_or_else(|_| panic!("timed out after 10 s waiting for {what}; {:?}", self.app.link));
    }
}

fn viewpoint(app: &App) -> &str {
    app.cluster().map_or("", |cluster| &cluster.view.viewpoint)
}

#[tokio::test]
async fn it_goes_on_through_another_node_when_its_own_dies_and_survives_the_last() {
    let (mut fakes, scene) = cluster(&[]);
    let mut session = Session::start(&fakes[0].address, 250);
    session.until("rates", |app| app.cluster().is_some_and(|c| c.totals().0.is_some())).await;
    assert_eq!(viewpoint(&session.app), "n1");

    drop(fakes.remove(0));
    scene.send_modify(|scene| Arc::make_mut(scene).down = vec![1]);
    session
        .until("failover to another node", |app| viewpoint(app) == "n2" || viewpoint(app) == "n3")
        .await;
    let cluster = session.app.cluster().expect("a sample has arrived");
    assert!(cluster.log.newest().any(|entry| entry.text.contains("switched from n1")));

    drop(fakes);
    session.until("the connection to be lost", |app| matches!(app.link, Link::Lost { .. })).await;
    assert!(session.app.cluster().is_some(), "the last sample must remain visible");
    session
        .until("an attempt on the last endpoint", |app| {
            app.attempt.as_ref().is_some_and(|attempt| attempt.position == 3)
        })
        .await;
}

#[tokio::test]
async fn the_interval_can_change_while_it_runs() {
    let (fakes, _scene) = cluster(&[]);
    let mut session = Session::start(&fakes[1].address, 60_000);
    session.until("the first sample, before the first interval ends", |app| app.samples == 1).await;
    while session.app.interval > 250 {
        match session.app.update(Event::Key(Action::Faster), now()) {
            Effect::Interval(interval) => session.feed.pace(interval),
            other => panic!("{other:?}"),
        }
    }
    session.until("samples at the new interval", |app| app.samples >= 4).await;
}

#[tokio::test]
async fn a_node_that_takes_connections_but_never_answers_is_passed_over() {
    let frozen = std::net::TcpListener::bind("127.0.0.1:0").expect("failed to bind a loopback port");
    let (fakes, _scene) = cluster(&[]);
    let endpoints = vec![frozen.local_addr().expect("the listener is bound").to_string(), fakes[2].address.clone()];
    let app = App::new(&endpoints, 1_000, now());
    let mut session = Session { app, feed: feed::start(ConnectOptions::clear(endpoints), 1_000) };
    session.until("a sample", |app| app.samples > 0).await;
    assert_eq!(viewpoint(&session.app), "n3");
}

#[tokio::test]
async fn what_a_view_shows_besides_is_asked_for_only_while_it_is_open() {
    let (fakes, _scene) = cluster(&[]);
    let mut session = Session::start(&fakes[0].address, 250);
    session.until("a sample", |app| app.samples > 0).await;
    session.app.update(Event::Key(Action::Lag), now());
    session.feed.want(session.app.wants());
    let told = |app: &App| {
        let cluster = app.cluster().expect("a sample has arrived");
        cluster.partitions(app.now).is_some() && cluster.repair(app.now).is_some()
    };
    session.until("partitions and repair", told).await;
    session.app.update(Event::Key(Action::Ring), now());
    session.feed.want(session.app.wants());
    let told = |app: &App| {
        let cluster = app.cluster().expect("a sample has arrived");
        cluster.ring().is_some() && cluster.moves(app.now).is_some()
    };
    session.until("layout and operations", told).await;

    session.app.update(Event::Key(Action::Overview), now());
    session.feed.want(session.app.wants());
    let mut after = 0;
    let ended = tokio::time::sleep(Duration::from_secs(4));
    tokio::pin!(ended);
    loop {
        tokio::select! {
            event = session.feed.events.recv() => {
                let event = event.expect("the feed is still running");
                let asked = matches!(event, Event::Feed(Feed::Layout(_) | Feed::Ops(_)));
                after += usize::from(asked);
            }
            () = &mut ended => break,
        }
    }
    assert!(after <= 2, "at most one polling round may have been in flight: {after}");
}

#[tokio::test]
async fn the_log_has_what_every_node_saw_and_does_without_where_nobody_tells() {
    for is_old in [false, true] {
        let (fakes, scene) = cluster(&[]);
        scene.send_modify(|scene| Arc::make_mut(scene).is_old = is_old);
        let mut session = Session::start(&fakes[0].address, 250);
        session.until("a sample", |app| app.samples > 0).await;
        session.app.update(Event::Key(Action::Log), now());
        session.feed.want(session.app.wants());
        let log = |app: &App| app.cluster().expect("a sample has arrived").log.clone();
        session.until("the events of all nodes", |app| log(app).told().is_some()).await;
        let heard = log(&session.app).told().map(|told| told.heard);
        assert_eq!(heard, Some(if is_old { 0 } else { 3 }));
        let all = log(&session.app);
        let of_others = all.newest().any(|entry| entry.text == "disk of n3 is filling up");
        assert_eq!(of_others, !is_old);
        let seen_by_all = all.newest().any(|entry| entry.seen_by == ["n1", "n2", "n3"]);
        assert_eq!(seen_by_all, !is_old);
    }
}

#[tokio::test]
async fn a_change_is_planned_made_and_planned_anew_when_another_came_first() {
    let (fakes, _scene) = cluster(&[]);
    let endpoint = fakes[0].address.clone();
    let mut feed = feed::start(ConnectOptions::clear(vec![endpoint]), 250);
    let rebalance = || Request::Plan(ChangeKind::Rebalance(Rebalance {}));
    feed.ask(1, rebalance());
    let early = answer(&mut feed, 1).await;
    assert!(matches!(&early, Answer::Failed(said) if said[1] == "state  nothing was changed"));
    while !matches!(feed.events.recv().await, Some(Event::Feed(Feed::Sample(_)))) {}

    feed.ask(2, rebalance());
    let Answer::Planned(plan) = answer(&mut feed, 2).await else { panic!("expected a plan") };
    feed.ask(3, Request::Apply(plan.clone()));
    let done = answer(&mut feed, 3).await;
    assert!(matches!(&done, Answer::Done(said) if said.contains("op-1 started: asked by")));
    let older = Plan { digest: vec![1; 16].into(), ..*plan };
    feed.ask(4, Request::Apply(Box::new(older)));
    assert!(matches!(answer(&mut feed, 4).await, Answer::Stale(_)));

    let drain = |node: &str| Request::Do(AdminAction::Serving { node: node.into(), on: false });
    feed.ask(5, drain("n2"));
    let done = answer(&mut feed, 5).await;
    assert_eq!(done, Answer::Done("n2 rejects new client requests; 3 still in flight".into()));
    feed.ask(6, drain("n9"));
    assert_eq!(answer(&mut feed, 6).await, Answer::Failed(vec!["there is no such node".into()]));
}

/// Waits for the response to the admin request with ID `number`.
async fn answer(feed: &mut feed::Handle, number: u64) -> Answer {
    let answered = tokio::time::timeout(Duration::from_secs(10), async {
        loop {
            match feed.events.recv().await.expect("the feed is still running") {
                Event::Answer(of, answer) if of == number => return answer,
                _ => {}
            }
        }
    });
    answered.await.expect("timed out waiting for the response")
}
