//! Tests of the admin dialog: the menu, the plan and the confirmation.

use crate::fixture::{Scene, app_with_details, draw, plan, text};
use crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use kvtop::app::{App, DialogStep, Effect, Permissions};
use kvtop::change::{AdminAction, AdminRequest, AdminResponse};
use kvtop::event::{ClickTarget, Event};
use kvtop::view::theme::Theme;
use proto::v1::change::Change as ChangeKind;

fn make_admin_app(scene: &Scene, protected: Option<&str>) -> App {
    let mut app = app_with_details(scene, 5);
    let protected = protected.map(str::to_owned);
    app.permissions = Permissions::Admin { cluster_id: String::new(), protected };
    app
}

/// Types each character of `keys` as a key press, and returns the effect of the last one.
fn type_keys(app: &mut App, keys: &str) -> Effect {
    let mut effect = Effect::None;
    for c in keys.chars() {
        let code = match c {
            '\n' => KeyCode::Enter,
            '\t' => KeyCode::Tab,
            '\u{1b}' => KeyCode::Esc,
            c => KeyCode::Char(c),
        };
        let event = Event::from_key(KeyEvent::new(code, KeyModifiers::NONE), app.is_typing());
        effect = event.map_or(Effect::None, |event| app.update(event, app.now));
    }
    effect
}

fn render_frame(app: &App) -> String {
    text(&draw(app, &Theme::MONO, 120, 40))
}

/// Selects node n7, chooses the admin action whose label contains `label`, and returns the
/// resulting request with its ID.
fn choose_action(app: &mut App, label: &str) -> (u64, AdminRequest) {
    type_keys(app, "4/n7\nga");
    focus_choice(app, label);
    match type_keys(app, "\n") {
        Effect::Send(request_id, request) => (request_id, request),
        other => panic!("{label}: {other:?}"),
    }
}

fn focus_choice(app: &mut App, label: &str) {
    let Some(DialogStep::Choose { choices, .. }) =
        app.dialog.as_ref().map(|dialog| dialog.step.clone())
    else {
        panic!("the action menu is not open: {}", render_frame(app));
    };
    let index = choices.iter().position(|it| it.label.contains(label)).expect(label);
    type_keys(app, &"j".repeat(index));
}

fn deliver_plan(app: &mut App, request_id: u64, request: AdminRequest, depth: u64) {
    let AdminRequest::Plan(change) = request else { panic!("{request:?}") };
    app.update(
        Event::AdminResponse(request_id, AdminResponse::Planned(Box::new(plan(change, depth)))),
        app.now,
    );
}

#[test]
fn admin_menu_is_disabled_without_admin_flag() {
    let mut app = app_with_details(&Scene::new(12, &[7]), 5);
    assert_eq!(type_keys(&mut app, "4ja"), Effect::None);
    assert!(app.dialog.is_none());
    let frame = render_frame(&app);
    assert!(frame.contains("restart it with --admin") && frame.contains(" read-only "), "{frame}");
}

#[test]
fn change_is_applied_only_after_its_plan_is_confirmed() {
    let mut app = make_admin_app(&Scene::new(12, &[]), None);
    assert!(render_frame(&app).contains(" ADMIN "));
    let (request_id, request) = choose_action(&mut app, "remove after");
    deliver_plan(&mut app, request_id, request.clone(), 118);
    let screen_text = render_frame(&app);
    for label in [
        "kvctl nodes remove n7",
        "moves   32 of 384 copies, 40.0 GiB",
        "safety  no partition loses a live replica; peak disk 63%",
        "time    about 11m23s at 60.0 MiB/s",
        "▲ n2 stays 12% above its share",
        "n7    8.3% → 0     32 → 0   0 B",
        ">Cancel",
    ] {
        assert!(screen_text.contains(label), "{label}: {screen_text}");
    }
    // Enter without moving the focus activates Cancel.
    assert_eq!(type_keys(&mut app, "\n"), Effect::None);
    assert!(app.dialog.is_none());

    let (request_id, request) = choose_action(&mut app, "remove after");
    deliver_plan(&mut app, request_id, request, 118);
    let Effect::Send(request_id, AdminRequest::Apply(accepted)) = type_keys(&mut app, "\t\n")
    else {
        panic!("{}", render_frame(&app));
    };
    assert_eq!(accepted.base.as_ref().map(|base| base.depth), Some(118));
    // If another change was applied first, confirmation is required again and Cancel has the focus.
    let change = accepted.changes[0].change.clone().expect("the plan contains a change");
    app.update(
        Event::AdminResponse(request_id, AdminResponse::Stale(Box::new(plan(change, 119)))),
        app.now,
    );
    let screen_text = render_frame(&app);
    assert!(
        screen_text.contains("review the updated plan") && screen_text.contains(">Cancel"),
        "{screen_text}"
    );
    let Effect::Send(request_id, AdminRequest::Apply(_)) = type_keys(&mut app, "\t\n") else {
        panic!("{}", render_frame(&app));
    };
    app.update(
        Event::AdminResponse(request_id, AdminResponse::Done("op-1 started".into())),
        app.now,
    );
    assert!(render_frame(&app).contains("op-1 started"));
    type_keys(&mut app, "\n");
    assert!(app.dialog.is_none());
}

#[test]
fn data_loss_and_protected_profiles_require_typing_the_name() {
    for (protected, name) in [(None, "n7"), (Some("prod"), "prod n7")] {
        let mut app = make_admin_app(&Scene::new(12, &[7]), protected);
        let (request_id, request) = choose_action(&mut app, "remove (permanently dead)");
        deliver_plan(&mut app, request_id, request, 118);
        let screen_text = render_frame(&app);
        assert!(
            screen_text.contains("✖ removing n7 loses data in logs: 2 partitions with no live")
        );
        assert!(screen_text.contains(&format!("type {name} to apply: _")), "{screen_text}");
        assert_eq!(
            type_keys(&mut app, "y\t\n"),
            Effect::None,
            "these keys must not confirm the plan"
        );
        assert!(app.dialog.is_none());
        let (request_id, request) = choose_action(&mut app, "remove (permanently dead)");
        deliver_plan(&mut app, request_id, request, 118);
        let effect = type_keys(&mut app, &format!("{name}\n"));
        let Effect::Send(_, AdminRequest::Apply(plan)) = effect else { panic!("{effect:?}") };
        assert_eq!(plan.forces, ["data-loss"]);
    }
}

#[test]
fn action_without_a_plan_requires_confirmation() {
    let mut app = make_admin_app(&Scene::new(12, &[]), None);
    type_keys(&mut app, "4/n7\nga");
    focus_choice(&mut app, "drain: stop accepting");
    assert_eq!(type_keys(&mut app, "\n"), Effect::None);
    let screen_text = render_frame(&app);
    assert!(
        screen_text.contains("kvctl nodes drain n7")
            && screen_text.contains("it remains a replica")
    );
    let effect = type_keys(&mut app, "\t\n");
    let drain = AdminAction::SetServing { node: "n7".into(), on: false };
    assert!(
        matches!(&effect, Effect::Send(_, AdminRequest::Perform(action)) if *action == drain),
        "{effect:?}"
    );
    // The outcome is reported even if the user closes the dialog before it arrives.
    type_keys(&mut app, "\u{1b}");
    let Effect::Send(request_id, _) = effect else { panic!("{effect:?}") };
    app.update(
        Event::AdminResponse(request_id, AdminResponse::Failed(vec!["n7 is gone".into()])),
        app.now,
    );
    assert!(render_frame(&app).contains("n7 is gone"));
}

#[test]
fn new_node_input_is_validated() {
    let mut app = make_admin_app(&Scene::new(12, &[7]), None);
    type_keys(&mut app, "4/n7\nga");
    focus_choice(&mut app, "replace with");
    type_keys(&mut app, "\nn16\n");
    assert!(render_frame(&app).contains("expected NAME=HOST:PORT"), "{}", render_frame(&app));
    let effect = type_keys(&mut app, "=10.0.1.16:7400\n");
    let Effect::Send(_, AdminRequest::Plan(ChangeKind::Replace(replace))) = effect else {
        panic!("{effect:?}")
    };
    assert_eq!((replace.node.as_str(), replace.dead), ("n7", true));
    assert!(render_frame(&app).contains("kvctl nodes replace n7 --with n16=10.0.1.16:7400 --dead"));
}

#[test]
fn each_view_offers_its_own_actions() {
    let mut app = make_admin_app(&Scene::growing(), None);
    for (keys, label) in [
        ("1a", "add a node"),
        ("5a", "R 1, W 3, sloppy"),
        ("7a", "pause op-7f3a1b2c"),
        ("7a", "cancel op-7f3a1b2c"),
    ] {
        type_keys(&mut app, keys);
        assert!(render_frame(&app).contains(label), "{label}: {}", render_frame(&app));
        type_keys(&mut app, "\u{1b}");
    }
}

#[test]
fn profile_for_another_cluster_disables_changes() {
    let mut app = make_admin_app(&Scene::new(3, &[]), None);
    app.permissions = Permissions::Admin { cluster_id: "5d0c91e3".into(), protected: None };
    type_keys(&mut app, "a");
    assert!(
        app.dialog.is_none()
            && render_frame(&app).contains("the cluster ID does not match the profile")
    );
}

#[test]
fn first_click_focuses_a_button_and_second_activates_it() {
    let mut app = make_admin_app(&Scene::new(12, &[]), None);
    let (request_id, request) = choose_action(&mut app, "remove after");
    deliver_plan(&mut app, request_id, request, 118);
    let apply = || Event::Click(ClickTarget::DialogItem(1));
    assert_eq!(app.update(apply(), app.now), Effect::None);
    assert!(render_frame(&app).contains(">Apply to prod-eu"));
    assert!(matches!(app.update(apply(), app.now), Effect::Send(_, AdminRequest::Apply(_))));
}

#[test]
fn dialog_is_readable_on_small_screens() {
    let mut app = make_admin_app(&Scene::new(12, &[7]), None);
    let (request_id, request) = choose_action(&mut app, "remove (permanently dead)");
    deliver_plan(&mut app, request_id, request, 118);
    for (width, height) in [(80, 24), (40, 10), (20, 5)] {
        let frame = text(&draw(&app, &Theme::MONO, width, height));
        insta::assert_snapshot!(format!("change-{width}x{height}"), frame);
    }
}
