//! Tests of the admin dialog: the menu, the plan and the confirmation.

use crate::fixture::{Scene, draw, followed_closely, plan, text};
use crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use kvtop::app::{App, Effect, Rights, Step};
use kvtop::change::{AdminAction, Answer, Request};
use kvtop::event::{Event, Target};
use kvtop::view::theme::Theme;
use proto::v1::change::Change as ChangeKind;

fn administered(scene: &Scene, protected: Option<&str>) -> App {
    let mut app = followed_closely(scene, 5);
    let protected = protected.map(str::to_owned);
    app.rights = Rights::Admin { cluster_id: String::new(), protected };
    app
}

/// Types keys and returns the effect of the last one.
fn types(app: &mut App, keys: &str) -> Effect {
    let mut effect = Effect::None;
    for c in keys.chars() {
        let code = match c {
            '\n' => KeyCode::Enter,
            '\t' => KeyCode::Tab,
            '\u{1b}' => KeyCode::Esc,
            c => KeyCode::Char(c),
        };
        let event = Event::of_key(KeyEvent::new(code, KeyModifiers::NONE), app.typing());
        effect = event.map_or(Effect::None, |event| app.update(event, app.now));
    }
    effect
}

fn frame(app: &App) -> String {
    text(&draw(app, &Theme::MONO, 120, 40))
}

/// Selects n7, chooses the action whose label contains `label`, and returns the resulting request.
fn choose(app: &mut App, words: &str) -> (u64, Request) {
    types(app, "4/n7\nga");
    go_to(app, words);
    match types(app, "\n") {
        Effect::Ask(number, request) => (number, request),
        other => panic!("{words}: {other:?}"),
    }
}

fn go_to(app: &mut App, words: &str) {
    let Some(Step::Choose { choices, .. }) = app.dialog.as_ref().map(|dialog| dialog.step.clone())
    else {
        panic!("the action menu is not open: {}", frame(app));
    };
    let place = choices.iter().position(|it| it.words.contains(words)).expect(words);
    types(app, &"j".repeat(place));
}

fn planned(app: &mut App, number: u64, request: Request, depth: u64) {
    let Request::Plan(wanted) = request else { panic!("{request:?}") };
    app.update(Event::Answer(number, Answer::Planned(Box::new(plan(wanted, depth)))), app.now);
}

#[test]
fn without_admin_no_key_changes_anything() {
    let mut app = followed_closely(&Scene::new(12, &[7]), 5);
    assert_eq!(types(&mut app, "4ja"), Effect::None);
    assert!(app.dialog.is_none());
    let frame = frame(&app);
    assert!(frame.contains("restart it with --admin") && frame.contains(" RO "), "{frame}");
}

#[test]
fn a_change_is_planned_shown_and_made_only_when_it_is_confirmed() {
    let mut app = administered(&Scene::new(12, &[]), None);
    assert!(frame(&app).contains(" ADMIN "));
    let (number, request) = choose(&mut app, "remove after");
    planned(&mut app, number, request.clone(), 118);
    let shown = frame(&app);
    for words in [
        "kvctl nodes remove n7",
        "moves   32 of 384 copies, 40.0 GiB",
        "safety  live copies never drop; zones stay distinct; peak disk 63%",
        "time    about 11m23s at 60.0 MiB/s",
        "▲ n2 stays 12% above its share",
        "n7    8.3% → 0     32 → 0   0 B",
        ">Cancel",
    ] {
        assert!(shown.contains(words), "{words}: {shown}");
    }
    // Enter without moving the focus activates Cancel.
    assert_eq!(types(&mut app, "\n"), Effect::None);
    assert!(app.dialog.is_none());

    let (number, request) = choose(&mut app, "remove after");
    planned(&mut app, number, request, 118);
    let Effect::Ask(number, Request::Apply(accepted)) = types(&mut app, "\t\n") else {
        panic!("{}", frame(&app));
    };
    assert_eq!(accepted.base.as_ref().map(|base| base.depth), Some(118));
    // If another change was applied first, confirmation is required again and Cancel has the focus.
    let wanted = accepted.changes[0].change.clone().expect("the plan contains a change");
    app.update(Event::Answer(number, Answer::Stale(Box::new(plan(wanted, 119)))), app.now);
    let shown = frame(&app);
    assert!(shown.contains("review the updated plan") && shown.contains(">Cancel"), "{shown}");
    let Effect::Ask(number, Request::Apply(_)) = types(&mut app, "\t\n") else {
        panic!("{}", frame(&app));
    };
    app.update(Event::Answer(number, Answer::Done("op-1 started".into())), app.now);
    assert!(frame(&app).contains("op-1 started"));
    types(&mut app, "\n");
    assert!(app.dialog.is_none());
}

#[test]
fn who_loses_data_or_changes_a_protected_profile_types_its_name() {
    for (protected, name) in [(None, "n7"), (Some("prod"), "prod n7")] {
        let mut app = administered(&Scene::new(12, &[7]), protected);
        let (number, request) = choose(&mut app, "remove (permanently dead)");
        planned(&mut app, number, request, 118);
        let shown = frame(&app);
        assert!(shown.contains("✖ data lost with n7 in logs: 2 partitions with no live copy"));
        assert!(shown.contains(&format!("type {name} to apply: _")), "{shown}");
        assert_eq!(types(&mut app, "y\t\n"), Effect::None, "these keys must not confirm the plan");
        assert!(app.dialog.is_none());
        let (number, request) = choose(&mut app, "remove (permanently dead)");
        planned(&mut app, number, request, 118);
        let effect = types(&mut app, &format!("{name}\n"));
        let Effect::Ask(_, Request::Apply(plan)) = effect else { panic!("{effect:?}") };
        assert_eq!(plan.forces, ["data-loss"]);
    }
}

#[test]
fn what_needs_no_plan_is_asked_about_too() {
    let mut app = administered(&Scene::new(12, &[]), None);
    types(&mut app, "4/n7\nga");
    go_to(&mut app, "drain: stop accepting");
    assert_eq!(types(&mut app, "\n"), Effect::None);
    let shown = frame(&app);
    assert!(shown.contains("kvctl nodes drain n7") && shown.contains("it remains a replica"));
    let effect = types(&mut app, "\t\n");
    let drain = AdminAction::Serving { node: "n7".into(), on: false };
    assert!(
        matches!(&effect, Effect::Ask(_, Request::Do(action)) if *action == drain),
        "{effect:?}"
    );
    // The outcome is reported even if the user closes the dialog before it arrives.
    types(&mut app, "\u{1b}");
    let Effect::Ask(number, _) = effect else { panic!("{effect:?}") };
    app.update(Event::Answer(number, Answer::Failed(vec!["n7 is gone".into()])), app.now);
    assert!(frame(&app).contains("n7 is gone"));
}

#[test]
fn a_new_node_is_typed_and_checked() {
    let mut app = administered(&Scene::new(12, &[7]), None);
    types(&mut app, "4/n7\nga");
    go_to(&mut app, "replace with");
    types(&mut app, "\nn16\n");
    assert!(frame(&app).contains("expected NAME=HOST:PORT"), "{}", frame(&app));
    let effect = types(&mut app, "=10.0.1.16:7400\n");
    let Effect::Ask(_, Request::Plan(ChangeKind::Replace(replace))) = effect else {
        panic!("{effect:?}")
    };
    assert_eq!((replace.node.as_str(), replace.dead), ("n7", true));
    assert!(frame(&app).contains("kvctl nodes replace n7 --with n16=10.0.1.16:7400 --dead"));
}

#[test]
fn each_view_changes_what_it_is_about() {
    let mut app = administered(&Scene::growing(), None);
    for (keys, words) in [
        ("1a", "add a node"),
        ("5a", "R 1, W 3, sloppy"),
        ("7a", "pause op-7f3a1b2c"),
        ("7a", "cancel op-7f3a1b2c"),
    ] {
        types(&mut app, keys);
        assert!(frame(&app).contains(words), "{words}: {}", frame(&app));
        types(&mut app, "\u{1b}");
    }
}

#[test]
fn the_profile_of_another_cluster_changes_nothing() {
    let mut app = administered(&Scene::new(3, &[]), None);
    app.rights = Rights::Admin { cluster_id: "5d0c91e3".into(), protected: None };
    types(&mut app, "a");
    assert!(
        app.dialog.is_none() && frame(&app).contains("the cluster ID does not match the profile")
    );
}

#[test]
fn a_click_takes_what_has_the_focus_and_nothing_behind_the_dialog() {
    let mut app = administered(&Scene::new(12, &[]), None);
    let (number, request) = choose(&mut app, "remove after");
    planned(&mut app, number, request, 118);
    let apply = || Event::Click(Target::Place(1));
    assert_eq!(app.update(apply(), app.now), Effect::None);
    assert!(frame(&app).contains(">Apply to prod-eu"));
    assert!(matches!(app.update(apply(), app.now), Effect::Ask(_, Request::Apply(_))));
}

#[test]
fn it_can_be_read_on_small_screens() {
    let mut app = administered(&Scene::new(12, &[7]), None);
    let (number, request) = choose(&mut app, "remove (permanently dead)");
    planned(&mut app, number, request, 118);
    for (width, height) in [(80, 24), (40, 10), (20, 5)] {
        let frame = text(&draw(&app, &Theme::MONO, width, height));
        insta::assert_snapshot!(format!("change-{width}x{height}"), frame);
    }
}
