//! Tests of the history that the nodes recorded: charts, marks and past states.

use crate::fixture::{START, Scene, app_with_samples};
use crate::input::{render_frame, type_keys};
use kvtop::app::App;
use kvtop::event::{Event, FeedEvent, HistoryUpdate};
use kvtop::state::{Millis, Slices};
use proto::v1::{
    ClusterSnapshot, EventsReply, GetHistoryRequest, HistoryReply, Incident, Level, NodeEvents,
    NodeHistory, Sample,
};

const HOUR: Millis = 3_600_000;
const OUTAGE_AT: Millis = START - 30 * HOUR;

fn respond(app: &mut App, request: GetHistoryRequest, reply: HistoryReply, events: EventsReply) {
    let update = HistoryUpdate {
        request: Some(request),
        reply: Some(reply),
        events: Some(events),
        ..Default::default()
    };
    app.update(Event::Feed(FeedEvent::History(Box::new(update))), app.now);
}

/// Returns the history of a node that has always served 50 gets per second.
fn make_reply(request: &GetHistoryRequest) -> HistoryReply {
    let (step_ms, until_ms) =
        (request.step_ms, if request.until_ms == 0 { START } else { request.until_ms });
    let samples = (request.since_ms..until_ms).step_by(step_ms as usize).map(|from_ms| Sample {
        from_ms,
        to_ms: from_ms + step_ms,
        gets: step_ms / 20,
        ..Default::default()
    });
    let node = NodeHistory { node: "n1".into(), samples: samples.collect(), ..Default::default() };
    HistoryReply { nodes: vec![node], step_ms, ..Default::default() }
}

fn respond_with_window(app: &mut App) {
    let request = app.required_details().history.window.expect("the charts are requested");
    respond(app, request.clone(), make_reply(&request), EventsReply::default());
}

fn respond_with_moment(app: &mut App, scene: Option<Scene>) {
    let request = app.required_details().history.moment.expect("a past state is requested");
    let snapshot = scene.map(|scene| ClusterSnapshot { view: Some(scene.view(0)), layout: None });
    respond(
        app,
        request.clone(),
        HistoryReply { snapshot, ..make_reply(&request) },
        EventsReply::default(),
    );
    respond_with_window(app);
}

/// Returns a dashboard that has just started, in a cluster that had an outage and a later operation.
fn start_app() -> App {
    let mut app = app_with_samples(&Scene::new(3, &[]), 2);
    respond_with_window(&mut app);
    let incident = Incident {
        from_ms: OUTAGE_AT,
        to_ms: OUTAGE_AT + 20_000,
        level: Level::Degraded.into(),
        worst_at_ms: OUTAGE_AT,
        conditions: vec!["NODE_DOWN".into()],
        ..Default::default()
    };
    let nodes = vec![NodeHistory { incidents: vec![incident], ..Default::default() }];
    let change = |at_ms| NodeEvents {
        events: vec![proto::v1::Event {
            at_ms,
            text: "switched to layout 2".into(),
            ..Default::default()
        }],
        ..Default::default()
    };
    let changes = EventsReply {
        nodes: vec![change(START - 20 * HOUR), change(START - 20 * HOUR + 40)],
        nodes_omitted: 0,
    };
    let request = GetHistoryRequest { incidents: true, ..Default::default() };
    respond(&mut app, request, HistoryReply { nodes, ..Default::default() }, changes);
    app
}

#[test]
fn charts_are_full_at_every_span_up_to_a_week() {
    let mut app = start_app();
    let mut spans = Vec::new();
    for _ in 0..7 {
        let slices = Slices { end: START, span: app.chart_span(), columns: 100 };
        let gets = app.cluster().unwrap().history.rates_per_slice(slices, |rates| rates.gets);
        assert!(
            gets.iter().all(|rate| rate.is_some_and(|rate| (rate - 50.0).abs() < 0.01)),
            "{gets:?}"
        );
        spans.push(app.chart_span() / 60_000);
        type_keys(&mut app, "z");
        respond_with_window(&mut app);
    }
    assert_eq!(spans, [2, 10, 30, 120, 720, 2_880, 10_080]);

    type_keys(&mut app, "Zzzzzzzz");
    assert_eq!(app.chart_span(), 120_000, "zooming in stops at the shortest span");
    type_keys(&mut app, "zzzzzz");
    respond_with_window(&mut app);
    let frame = render_frame(&app);
    assert!(
        frame.lines().any(|line| line.contains("-7d") && line.contains('━') && line.contains('◆')),
        "{frame}"
    );
}

#[test]
fn keys_jump_between_operations_and_incidents() {
    let mut app = start_app();
    type_keys(&mut app, "{");
    assert!(render_frame(&app).contains("LOADING"));
    respond_with_moment(&mut app, Some(Scene::new(3, &[])));
    assert_eq!(app.notice(), Some("switched to layout 2"));

    type_keys(&mut app, "{");
    respond_with_moment(&mut app, Some(Scene::new(3, &[2])));
    assert_eq!(app.paused_since(), Some(OUTAGE_AT + 3_000));
    let frame = render_frame(&app);
    for expected in [
        "PAST 2023-11-13T16:13:23Z",
        "rates over 2s",
        "n2 down",
        "incident (20s): NODE_DOWN",
        "━━━",
    ] {
        assert!(frame.contains(expected), "{expected:?} is not in\n{frame}");
    }
    assert_eq!(app.cluster().unwrap().total_rates().0.unwrap().gets, 50.0);

    type_keys(&mut app, "{");
    assert_eq!(app.notice(), Some("no earlier incident or operation is recorded"));
    type_keys(&mut app, "}}");
    assert!(app.paused_since().is_none() && render_frame(&app).contains("LIVE"));
}

#[test]
fn state_that_no_node_recorded_is_unknown() {
    let mut app = start_app();
    type_keys(&mut app, "[");
    respond_with_moment(&mut app, None);
    for view in ["1", "2", "3", "4", "5", "6", "7", "t"] {
        type_keys(&mut app, view);
        let frame = render_frame(&app);
        assert!(frame.contains("UNKNOWN") && frame.contains("has a snapshot"), "{frame}");
        assert!(["n1", " up", "nodes", "%"].iter().all(|claim| !frame.contains(claim)), "{frame}");
    }
}
