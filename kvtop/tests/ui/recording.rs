//! Tests of recording and replay.

use crate::fixture::{START, Scene, draw, text};
use kvtop::app::{App, Permissions};
use kvtop::event::{Event, FeedEvent, ReplayEnd};
use kvtop::feed;
use kvtop::keymap::Action;
use kvtop::record::{Recorder, RecordingReader};
use kvtop::view::theme::Theme;

/// Generates the feed events of a session that lasts `seconds` seconds. One node fails during the
/// last second.
fn make_feed_events(seconds: u64) -> Vec<(u64, FeedEvent)> {
    let sample = |second: u64| {
        let down: &[usize] = if second + 1 == seconds { &[7] } else { &[] };
        let view = Box::new(Scene::new(12, down).view(second));
        (START + second * 1_000, FeedEvent::Sample(view))
    };
    let mut events: Vec<(u64, FeedEvent)> = (0..seconds).map(sample).collect();
    let last = START + seconds * 1_000;
    events.push((last, FeedEvent::Layout(Box::new(Scene::new(12, &[]).layout()))));
    events.push((last, FeedEvent::Safety(Box::new(Scene::new(12, &[7]).safety()))));
    let lost = FeedEvent::Lost { endpoint: "10.0.1.12:7400".into(), reason: "it ended".into() };
    events.push((last + 2_000, lost));
    events
}

fn render_frames(app: &mut App) -> Vec<String> {
    let views = [Action::Overview, Action::Ring, Action::Log, Action::Back, Action::Requests];
    let frame = |action: Action| {
        app.update(Event::Key(action), app.now);
        text(&draw(app, &Theme::MONO, 120, 40))
    };
    views.map(frame).into()
}

#[test]
fn replay_draws_same_frames_as_live_session() {
    let (mut file, events) = (Vec::new(), make_feed_events(30));
    let mut live = App::new(&["n1:7400".to_owned()], 1_000, START);
    let mut recorder = Recorder::new(&mut file).expect("writing to memory cannot fail");
    for (at, feed) in events {
        recorder.append(&feed, at).expect("writing to memory cannot fail");
        live.update(Event::Feed(feed), at);
    }
    let mut again = App::new(&["n1:7400".to_owned()], 1_000, START);
    let mut recording = RecordingReader::new(&file[..]).expect("the header is valid");
    while let Some((at, feed)) = recording.read_record().expect("the recording is intact") {
        again.update(Event::Replayed(feed, at), at + 3);
    }
    assert_eq!(render_frames(&mut live), render_frames(&mut again));
}

#[test]
fn replay_is_labelled_and_stops_its_clock_at_the_end() {
    let mut app = App::new(&["n1:7400".to_owned()], 1_000, START);
    app.permissions = Permissions::None;
    for (at, feed) in make_feed_events(30).into_iter().take(30) {
        app.update(Event::Replayed(feed, at), at);
    }
    let render = |app: &App| text(&draw(app, &Theme::MONO, 120, 40));
    assert!(render(&app).contains("REPLAY") && !render(&app).contains("LIVE"));

    app.update(Event::ReplayEnded(ReplayEnd::Complete), app.now);
    let last_frame = render(&app);
    app.update(Event::Tick, app.now + 600_000);
    assert!(last_frame.contains("REPLAY ended"), "{last_frame}");
    assert_eq!(render(&app), last_frame);
}

#[tokio::test]
async fn replay_delivers_events_in_order_and_keeps_channel_open() {
    let directory = tempfile::tempdir().expect("failed to create a temporary directory");
    let path = directory.path().join("night.kvtop");
    let mut recorder =
        Recorder::new(std::fs::File::create(&path).expect("failed to create the file"))
            .expect("failed to write the header");
    let events = make_feed_events(60);
    for (at, feed) in &events {
        recorder.append(feed, *at).expect("failed to write a record");
    }
    let (mut handle, clock) =
        feed::start_replay(&path, 1_000.0).expect("failed to open the recording");
    assert!(clock.now(std::time::Instant::now()) >= START);
    for (at, _) in &events {
        match handle.events.recv().await {
            Some(Event::Replayed(_, then)) => assert_eq!(then, *at),
            other => panic!("{other:?}"),
        }
    }
    assert!(matches!(handle.events.recv().await, Some(Event::ReplayEnded(ReplayEnd::Complete))));
    assert!(handle.events.try_recv().is_err() && !handle.events.is_closed());
    std::fs::write(&path, "something else").expect("failed to overwrite the file");
    assert!(
        feed::start_replay(&path, 1.0).is_err()
            && feed::start_replay(directory.path(), 1.0).is_err()
    );
}

#[tokio::test]
async fn replay_reports_a_corrupt_record() {
    let mut bytes = Vec::new();
    let mut recorder = Recorder::new(&mut bytes).expect("writing to memory cannot fail");
    let (at, first) = &make_feed_events(2)[0];
    recorder.append(first, *at).expect("writing to memory cannot fail");
    bytes.extend([0xff; 64]);
    let file = tempfile::NamedTempFile::new().expect("failed to create a temporary file");
    std::fs::write(&file, bytes).expect("failed to write the recording");

    let (mut handle, _) = feed::start_replay(file.path(), 1.0).expect("the header is valid");
    let mut app = App::new(&["n1:7400".to_owned()], 1_000, START);
    while app.replay_end.is_none() {
        app.update(handle.events.recv().await.expect("the channel stays open"), START);
    }
    let frame = text(&draw(&app, &Theme::MONO, 120, 40));
    assert!(frame.contains("REPLAY stopped: unreadable record"), "{frame}");
}
