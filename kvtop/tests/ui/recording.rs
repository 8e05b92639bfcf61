//! Tests of recording and replay.

use crate::fixture::{START, Scene, draw, text};
use kvtop::app::App;
use kvtop::event::{Event, Feed};
use kvtop::feed;
use kvtop::keymap::Action;
use kvtop::record::{Recorder, Recording};
use kvtop::view::theme::Theme;

/// Returns `seconds` seconds of feed events. A node fails in the last second.
fn told(seconds: u64) -> Vec<(u64, Feed)> {
    let sample = |second: u64| {
        let down: &[usize] = if second + 1 == seconds { &[7] } else { &[] };
        let view = Box::new(Scene::new(12, down).view(second));
        (START + second * 1_000, Feed::Sample(view))
    };
    let mut told: Vec<(u64, Feed)> = (0..seconds).map(sample).collect();
    let last = START + seconds * 1_000;
    told.push((last, Feed::Layout(Box::new(Scene::new(12, &[]).layout()))));
    told.push((last, Feed::Safety(Box::new(Scene::new(12, &[7]).safety()))));
    let lost = Feed::Lost { endpoint: "10.0.1.12:7400".into(), why: "it ended".into() };
    told.push((last + 2_000, lost));
    told
}

fn frames(app: &mut App) -> Vec<String> {
    let views = [Action::Overview, Action::Ring, Action::Log, Action::Back, Action::Requests];
    let frame = |action: Action| {
        app.update(Event::Key(action), app.now);
        text(&draw(app, &Theme::MONO, 120, 40))
    };
    views.map(frame).into()
}

#[test]
fn a_recording_draws_the_same_frames() {
    let (mut file, told) = (Vec::new(), told(30));
    let mut live = App::new(&["n1:7400".to_owned()], 1_000, START);
    let mut recorder = Recorder::new(&mut file).expect("writing to memory cannot fail");
    for (at, feed) in told {
        recorder.keep(&feed, at).expect("writing to memory cannot fail");
        live.update(Event::Feed(feed), at);
    }
    let mut again = App::new(&["n1:7400".to_owned()], 1_000, START);
    let mut recording = Recording::new(&file[..]).expect("the header is valid");
    while let Some((at, feed)) = recording.read().expect("the recording is intact") {
        again.update(Event::Replayed(feed, at), at + 3);
    }
    assert_eq!(frames(&mut live), frames(&mut again));
}

#[tokio::test]
async fn a_file_is_played_in_order_and_its_last_picture_stays() {
    let home = tempfile::tempdir().expect("failed to create a temporary directory");
    let path = home.path().join("night.kvtop");
    let mut recorder =
        Recorder::new(std::fs::File::create(&path).expect("failed to create the file")).expect("failed to write the header");
    let told = told(60);
    for (at, feed) in &told {
        recorder.keep(feed, *at).expect("failed to write a record");
    }
    let (mut handle, clock) = feed::replay(&path, 1_000.0).expect("failed to open the recording");
    assert!(clock.now(std::time::Instant::now()) >= START);
    for (at, _) in &told {
        match handle.events.recv().await {
            Some(Event::Replayed(_, then)) => assert_eq!(then, *at),
            other => panic!("{other:?}"),
        }
    }
    assert!(handle.events.try_recv().is_err() && !handle.events.is_closed());
    std::fs::write(&path, "something else").expect("failed to overwrite the file");
    assert!(feed::replay(&path, 1.0).is_err() && feed::replay(home.path(), 1.0).is_err());
}
