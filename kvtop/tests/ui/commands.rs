//! Tests of the kvctl command prompt and its output pane.

use crate::fixture::{Scene, draw, followed, text};
use crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use kvtop::app::{App, Effect, Rights};
use kvtop::event::Event;
use kvtop::view::theme::Theme;

fn types(app: &mut App, keys: &str) -> Effect {
    let codes = keys.chars().map(|c| match c {
        '\n' => KeyCode::Enter,
        '\t' => KeyCode::Tab,
        '\u{1b}' => KeyCode::Esc,
        '↑' => KeyCode::Up,
        '↓' => KeyCode::Down,
        '→' => KeyCode::Right,
        c => KeyCode::Char(c),
    });
    codes.fold(Effect::None, |_, code| {
        let event = Event::of_key(KeyEvent::new(code, KeyModifiers::NONE), app.typing());
        event.map_or(Effect::None, |event| app.update(event, app.now))
    })
}

fn frame(app: &App) -> String {
    text(&draw(app, &Theme::MONO, 80, 24))
}

fn words(words: &[&str]) -> Vec<String> {
    words.iter().map(|word| (*word).to_owned()).collect()
}

#[test]
fn a_command_is_typed_run_and_read() {
    let mut app = followed(&Scene::new(3, &[]), 5);
    types(&mut app, ":nodes list -q");
    assert!(frame(&app).contains(" :nodes list -q_"), "{}", frame(&app));
    assert_eq!(types(&mut app, "\n"), Effect::Run(1, words(&["nodes", "list", "-q"])));
    assert!(frame(&app).contains("kvctl nodes list -q  running"), "{}", frame(&app));
    let lines = (0..100).map(|line| format!("line {line} {}end", "x".repeat(90))).collect();
    app.update(Event::Printed(1, lines), app.now);
    app.update(Event::Printed(9, vec!["of another".into()]), app.now);
    app.update(Event::Ended(1, "exit 0".into()), app.now);
    let top = frame(&app);
    assert!(top.contains("line 0 x") && !top.contains("line 30 ") && top.contains("exit 0"));
    assert!(!top.contains("of another") && !top.contains("end│"));
    types(&mut app, "G→→");
    assert!(frame(&app).contains("xend") && !frame(&app).contains("line 99"));
    assert_eq!(types(&mut app, "\u{1b}"), Effect::Stop);
    assert!(frame(&app).contains("[1Overview]"));
}

#[test]
fn what_follows_the_cluster_shows_its_last_lines() {
    let mut app = followed(&Scene::new(3, &[]), 5);
    types(&mut app, ":events --follow\n");
    for part in 0..200 {
        let lines = (0..100).map(|line| format!("line {}", part * 100 + line)).collect();
        app.update(Event::Printed(1, lines), app.now);
    }
    assert!(frame(&app).contains("line 19999"), "{}", frame(&app));
    let kept = app.shell.output.as_ref().map(|output| output.lines.len());
    assert_eq!(kept, Some(5_000), "the output must be bounded");
}

#[test]
fn without_admin_only_commands_that_read_are_run() {
    let mut app = followed(&Scene::new(3, &[]), 5);
    for changes in ["nodes remove n1 --yes", "put k v", "kvctl delete k", "unheard-of", "edit k"] {
        let effect = types(&mut app, &format!(":{changes}\n"));
        assert_eq!(effect, Effect::Stop, "{changes}");
        let shown = frame(&app);
        assert!(shown.contains("state  nothing was run"), "{changes}: {shown}");
        types(&mut app, "\u{1b}");
    }
    app.rights = Rights::Admin { cluster_id: String::new(), protected: None };
    assert!(matches!(types(&mut app, ":put k v\n"), Effect::Run(_, _)));
    types(&mut app, "\u{1b}");
    app.rights = Rights::None;
    assert_eq!(types(&mut app, ":status\n"), Effect::Stop);
    assert!(frame(&app).contains("while replaying a recording"), "{}", frame(&app));
}

#[test]
fn earlier_commands_come_back() {
    let mut app = followed(&Scene::new(3, &[]), 5);
    types(&mut app, ":status\n\u{1b}:nodes list\n\u{1b}:nodes list\n\u{1b}");
    types(&mut app, ":↑↑↑");
    assert_eq!(app.shell.line.as_deref(), Some("status"));
    types(&mut app, "↓");
    assert_eq!(app.shell.line.as_deref(), Some("nodes list"), "consecutive duplicates are stored once");
    types(&mut app, "↓↓\u{1b}");
    assert_eq!(app.shell.line, None);
}

#[test]
fn a_word_is_completed_as_far_as_it_is_certain() {
    let mut app = followed(&Scene::new(3, &[]), 5);
    assert_eq!(types(&mut app, ":nodes r\t"), Effect::Complete(words(&["nodes", "r"])));
    let told = |app: &mut App, typed: &[&str], candidates: &[&str]| {
        app.update(Event::Completed(words(typed), words(candidates)), app.now);
        app.shell.line.clone().expect("the prompt is still open")
    };
    assert_eq!(told(&mut app, &["nodes", "r"], &["remove", "replace"]), "nodes re");
    assert!(frame(&app).contains("nodes re_   remove  replace"), "{}", frame(&app));
    types(&mut app, "m");
    assert_eq!(told(&mut app, &["nodes", "re"], &["x"]), "nodes rem", "late completions are ignored");
    assert_eq!(told(&mut app, &["nodes", "rem"], &["remove"]), "nodes remove ");
    assert_eq!(types(&mut app, "\t"), Effect::Complete(words(&["nodes", "remove", ""])));
    assert_eq!(told(&mut app, &["nodes", "remove", ""], &["a b"]), "nodes remove 'a b' ");
}
