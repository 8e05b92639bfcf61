//! Tests of the kvctl command prompt and its output pane.

use crate::fixture::{Scene, app_with_samples, draw, text};
use crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use kvtop::app::{App, Effect, Permissions};
use kvtop::event::Event;
use kvtop::view::theme::Theme;

fn type_keys(app: &mut App, keys: &str) -> Effect {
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
        let event = Event::from_key(KeyEvent::new(code, KeyModifiers::NONE), app.is_typing());
        event.map_or(Effect::None, |event| app.update(event, app.now))
    })
}

fn render_frame(app: &App) -> String {
    text(&draw(app, &Theme::MONO, 80, 24))
}

fn to_strings(words: &[&str]) -> Vec<String> {
    words.iter().map(|word| (*word).to_owned()).collect()
}

#[test]
fn typed_command_runs_and_shows_its_output() {
    let mut app = app_with_samples(&Scene::new(3, &[]), 5);
    type_keys(&mut app, ":nodes list -q");
    assert!(render_frame(&app).contains(" :nodes list -q_"), "{}", render_frame(&app));
    assert_eq!(
        type_keys(&mut app, "\n"),
        Effect::Run(1, to_strings(&["--from-kvtop=read-only", "nodes", "list", "-q"]))
    );
    assert!(render_frame(&app).contains("kvctl nodes list -q  running"), "{}", render_frame(&app));
    let lines = (0..100).map(|line| format!("line {line} {}end", "x".repeat(90))).collect();
    app.update(Event::CommandOutput(1, lines), app.now);
    app.update(Event::CommandOutput(9, vec!["of another".into()]), app.now);
    app.update(Event::CommandExited(1, "exit 0".into()), app.now);
    let top = render_frame(&app);
    assert!(top.contains("line 0 x") && !top.contains("line 30 ") && top.contains("exit 0"));
    assert!(!top.contains("of another") && !top.contains("end│"));
    type_keys(&mut app, "G→→");
    assert!(render_frame(&app).contains("xend") && !render_frame(&app).contains("line 99"));
    assert_eq!(type_keys(&mut app, "\u{1b}"), Effect::Stop);
    assert!(render_frame(&app).contains("Nodes, problems first"));
}

#[test]
fn streaming_command_shows_its_last_lines() {
    let mut app = app_with_samples(&Scene::new(3, &[]), 5);
    type_keys(&mut app, ":events --follow\n");
    for part in 0..200 {
        let lines = (0..100).map(|line| format!("line {}", part * 100 + line)).collect();
        app.update(Event::CommandOutput(1, lines), app.now);
    }
    assert!(render_frame(&app).contains("line 19999"), "{}", render_frame(&app));
    let kept = app.shell.output.as_ref().map(|output| output.lines.len());
    assert_eq!(kept, Some(5_000), "the output must be bounded");
}

#[test]
fn kvctl_receives_the_permissions_before_the_command() {
    let mut app = app_with_samples(&Scene::new(3, &[]), 5);
    let read_only = to_strings(&["--from-kvtop=read-only", "put", "k", "v"]);
    assert_eq!(type_keys(&mut app, ":kvctl put k v\n"), Effect::Run(1, read_only));
    type_keys(&mut app, "\u{1b}");
    app.permissions = Permissions::Admin { cluster_id: String::new(), protected: None };
    let admin = to_strings(&["--from-kvtop=admin", "put", "k", "v"]);
    assert_eq!(type_keys(&mut app, ":put k v\n"), Effect::Run(2, admin));
    type_keys(&mut app, "\u{1b}");
    app.permissions = Permissions::None;
    assert_eq!(type_keys(&mut app, ":status\n"), Effect::Stop);
    assert!(render_frame(&app).contains("while replaying a recording"), "{}", render_frame(&app));
}

#[test]
fn history_recalls_earlier_commands() {
    let mut app = app_with_samples(&Scene::new(3, &[]), 5);
    type_keys(&mut app, ":status\n\u{1b}:nodes list\n\u{1b}:nodes list\n\u{1b}");
    type_keys(&mut app, ":↑↑↑");
    assert_eq!(app.shell.line.as_deref(), Some("status"));
    type_keys(&mut app, "↓");
    assert_eq!(
        app.shell.line.as_deref(),
        Some("nodes list"),
        "consecutive duplicates are stored once"
    );
    type_keys(&mut app, "↓↓\u{1b}");
    assert_eq!(app.shell.line, None);
}

#[test]
fn tab_completes_the_common_prefix() {
    let mut app = app_with_samples(&Scene::new(3, &[]), 5);
    assert_eq!(type_keys(&mut app, ":nodes r\t"), Effect::Complete(to_strings(&["nodes", "r"])));
    let complete = |app: &mut App, typed: &[&str], candidates: &[&str]| {
        app.update(Event::Completions(to_strings(typed), to_strings(candidates)), app.now);
        app.shell.line.clone().expect("the prompt is still open")
    };
    assert_eq!(complete(&mut app, &["nodes", "r"], &["remove", "replace"]), "nodes re");
    assert!(render_frame(&app).contains("nodes re_   remove  replace"), "{}", render_frame(&app));
    type_keys(&mut app, "m");
    assert_eq!(
        complete(&mut app, &["nodes", "re"], &["x"]),
        "nodes rem",
        "late completions are ignored"
    );
    assert_eq!(complete(&mut app, &["nodes", "rem"], &["remove"]), "nodes remove ");
    assert_eq!(type_keys(&mut app, "\t"), Effect::Complete(to_strings(&["nodes", "remove", ""])));
    assert_eq!(complete(&mut app, &["nodes", "remove", ""], &["a b"]), "nodes remove 'a b' ");
}
