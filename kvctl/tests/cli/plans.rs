//! Tests for the commands that change the cluster. They check that nothing changes without
//! confirmation, that the plan applied is the plan that was displayed, and that each outcome of
//! waiting for an operation has its own exit code.

use crate::stub::*;
use proto::v1::change::Change as ChangeKind;
use proto::v1::*;
use std::os::unix::process::ExitStatusExt;
use std::process::Output;
use std::time::{Duration, Instant};

/// The arguments of every kvctl command that creates a plan.
const PLANNING_COMMANDS: [&[&str]; 9] = [
    &["nodes", "add", "n2=h:1", "--zone", "b"],
    &["nodes", "remove", "n1"],
    &["nodes", "remove", "n1", "--dead", "--force=data-loss"],
    &["nodes", "replace", "n1", "--with", "n2=h:1"],
    &["nodes", "set", "n1", "--weight", "2"],
    &["rebalance"],
    &["keyspaces", "delete", "logs"],
    &["quorum", "set", "-k", "billing", "--w", "2"],
    &["ops", "cancel", "op-00000001"],
];

fn concat_args<'a>(args: &[&'a str], more: &[&'a str]) -> Vec<&'a str> {
    [args, more].concat()
}

fn last_requested_changes(node: &StubNode) -> Vec<ChangeKind> {
    let plans = node.plans.lock().unwrap();
    let made = plans.plan_requests.last().unwrap();
    made.changes.iter().filter_map(|change| change.change.clone()).collect()
}

fn stderr_text(output: &Output) -> &str {
    as_utf8(&output.stderr)
}

#[test]
fn non_interactive_change_is_refused_and_suggests_yes_flag() {
    let node = StubNode::start(1);
    for args in PLANNING_COMMANDS {
        let output = run_kvctl(&node.address, args);
        assert_failure(&output, 9);
        let command = format!("  try    kvctl {} --yes\n", args.join(" "));
        assert!(stderr_text(&output).ends_with(&command), "{}", stderr_text(&output));
        assert!(
            stderr_text(&output)
                .starts_with("plan 01010101 for fake on layout 1 (nothing changed yet)\n")
        );
        assert!(node.plans.lock().unwrap().applied.is_empty(), "{args:?}");
    }
    for args in [&["nodes", "drain", "n1"], &["nodes", "undrain", "n1"]] {
        assert_failure(&run_kvctl(&node.address, args), 9);
        assert!(node.plans.lock().unwrap().drained.is_empty(), "{args:?}");
    }
    let json = run_kvctl(&node.address, &["nodes", "remove", "n1", "-o", "json"]);
    assert_failure(&json, 9);
    let error = &self::parse_json(&json.stderr)["error"];
    assert_eq!(error["code"], "CONFIRMATION_NEEDED");
    assert_eq!(error["command"], "kvctl nodes remove n1 -o json --yes");
    assert_eq!(error["plan"]["copies_moved"], "2");
}

#[test]
fn yes_flag_applies_displayed_plan_and_waits_for_completion() {
    // Each command mostly waits between polls, so they run concurrently.
    let runs = PLANNING_COMMANDS.map(|args| {
        let (node, home) = (StubNode::start(1), tempfile::tempdir().unwrap());
        let command = RunningCommand::start(build_kvctl_command(
            home.path(),
            &node.address,
            &concat_args(args, &["--yes"]),
        ));
        (args, node, home, command)
    });
    for (args, node, _home, command) in runs {
        let output = command.wait();
        assert_exit(&output, 0);
        assert!(as_utf8(&output.stdout).starts_with("op-00000001  done in "), "{args:?}");
        let plans = node.plans.lock().unwrap();
        assert_eq!(plans.applied.len(), 1, "{args:?}");
        let applied = plans.applied.last().unwrap();
        assert_eq!(applied.digest, vec![1; 16], "{args:?}");
        assert_eq!(applied.changes, plans.plan_requests.last().unwrap().changes, "{args:?}");
        assert!(applied.by.contains('@') && applied.op_id.starts_with("kvctl-"));
    }
}

#[test]
fn each_command_requests_the_expected_change() {
    let node = StubNode::start(1);
    let asked = |args: &[&str]| {
        assert_exit(&run_kvctl(&node.address, &concat_args(args, &["--dry-run"])), 0);
        last_requested_changes(&node)
    };
    let member = |name: &str, zone: &str, weight| NewMember {
        name: name.into(),
        address: "h:7400".into(),
        zone: zone.into(),
        weight,
        ..Default::default()
    };
    assert_eq!(
        asked(&["nodes", "add", "n2=h", "n3=h", "--zone", "a,b", "--weight", "2"]),
        [ChangeKind::Add(member("n2", "a", 2)), ChangeKind::Add(member("n3", "b", 2))]
    );
    assert_eq!(
        asked(&["nodes", "remove", "n1", "n2", "--dead"]),
        ["n1", "n2"].map(|node| ChangeKind::Remove(RemoveNode { node: node.into(), dead: true }))
    );
    let with = Some(member("n2", "", 0));
    assert_eq!(
        asked(&["nodes", "replace", "n1", "--with", "n2=h", "--dead"]),
        [ChangeKind::Replace(ReplaceNode { node: "n1".into(), with, dead: true })]
    );
    let address = Some("h:7400".to_owned());
    let set = SetNode { node: "n1".into(), weight: Some(3), zone: None, address };
    assert_eq!(
        asked(&["nodes", "set", "n1", "--weight", "3", "--address", "h"]),
        [ChangeKind::Set(set)]
    );
    assert_eq!(asked(&["rebalance"]), [ChangeKind::Rebalance(Rebalance {})]);
    assert_eq!(asked(&["keyspaces", "delete", "logs"]), [ChangeKind::DropKeyspace("logs".into())]);
    let (n, r, w) = (None, Some(1), Some(3));
    let mode = Some(Mode::Strict as i32);
    assert_eq!(
        asked(&["quorum", "set", "-k", "logs", "--r", "1", "--w", "3", "--mode", "strict"]),
        [ChangeKind::SetKeyspace(SetKeyspace {
            name: "logs".into(),
            n,
            r,
            w,
            mode,
            ..Default::default()
        })]
    );
    assert_eq!(asked(&["ops", "cancel", "op-1"]), [ChangeKind::Cancel("op-1".into())]);
}

#[test]
fn dry_run_prints_the_plan_and_empty_plan_is_not_applied() {
    let node = StubNode::start(1);
    let args = ["nodes", "add", "n2=h:1", "--dry-run"];
    let printed = run_kvctl(&node.address, &args);
    assert_exit(&printed, 0);
    let expected = "\
plan 01010101 for fake on layout 1 (nothing changed yet)
  ~ a change
  moves    2 of 4 copies, 2.0 GiB
  safety   no partition loses a live replica
  time     about 40s at 60.0 MiB/s
NODE  SHARE           COPIES  DATA AFTER  DISK AFTER
n1    100.0% → 50.0%  4 → 3   1.0 GiB     ?
";
    assert_eq!(as_utf8(&printed.stdout), expected);
    let plan = parse_json(&run_kvctl(&node.address, &concat_args(&args, &["-o", "json"])).stdout);
    assert_eq!((&plan["schema"], &plan["ring"]), (&"kvctl.plan/v1".into(), &"1".into()));
    assert_eq!(plan["cluster"]["id"], "01".repeat(16));
    assert_eq!(plan["data"]["digest"], "01".repeat(16));
    assert_eq!(plan["data"]["bytes_moved"], (2_u64 << 30).to_string());
    assert_eq!(plan["data"]["changes"][0]["add"]["name"], "n2");
    assert!(plan["data"]["op"].is_null() && plan["data"]["nodes"][0]["disk_ratio_after"].is_null());

    node.plans.lock().unwrap().has_empty_plans = true;
    let nothing = run_kvctl(&node.address, &["rebalance"]);
    assert_exit(&nothing, 0);
    assert_eq!(
        as_utf8(&nothing.stdout),
        "nothing to change: cluster fake on layout 1 is already in the requested state\n"
    );
    assert!(node.plans.lock().unwrap().applied.is_empty());
}

#[test]
fn stale_plan_fails_with_exit_code_4_and_lists_differences() {
    let node = StubNode::start(1);
    node.plans.lock().unwrap().changes_ring_after_plan = true;
    let stale = run_kvctl(&node.address, &["nodes", "remove", "n1", "--yes", "-q"]);
    assert_failure(&stale, 4);
    let expected = "\
error[PLAN_STALE]: the ring has changed since the plan was made
  layout: was 1; now 2
  n1: was 50.0% share, 3 copies; now 50.0% share, 4 copies
  state  nothing was changed
  help   review the differences and create a new plan
";
    assert_eq!(stderr_text(&stale), expected);
    assert!(node.plans.lock().unwrap().applied.is_empty());

    let node = StubNode::start(1);
    node.plans.lock().unwrap().changes_ring_after_plan = true;
    let stale = run_kvctl(&node.address, &["rebalance", "--yes", "-o", "json"]);
    assert_failure(&stale, 4);
    assert_eq!(parse_json(&stale.stderr)["error"]["differences"][0], "layout: was 1; now 2");
    assert!(node.plans.lock().unwrap().applied.is_empty());
}

#[test]
fn invalid_change_is_rejected_and_data_loss_requires_force() {
    let node = StubNode::start(1);
    let refused = run_kvctl(&node.address, &["nodes", "remove", "toofew", "--yes"]);
    assert_failure(&refused, 8);
    assert!(stderr_text(&refused).starts_with("error[PLAN_REFUSED]: fewer nodes than N"));
    assert_failure(&run_kvctl(&node.address, &["nodes", "remove", "n9", "--yes"]), 3);

    let dead = ["nodes", "remove", "n1", "--dead", "--yes"];
    let refused = run_kvctl(&node.address, &dead);
    assert_failure(&refused, 8);
    let forced = "  try    kvctl nodes remove n1 --dead --yes --force=data-loss\n";
    assert!(stderr_text(&refused).contains(forced), "{}", stderr_text(&refused));
    assert_failure(&run_kvctl(&node.address, &concat_args(&dead, &["--force=disk"])), 8);
    assert!(node.plans.lock().unwrap().applied.is_empty());
    assert_exit(&run_kvctl(&node.address, &concat_args(&dead, &["--force=data-loss"])), 0);
    assert_eq!(node.plans.lock().unwrap().applied[0].force, ["data-loss"]);
}

#[test]
fn repeated_op_id_attaches_to_the_same_operation() {
    let node = StubNode::start(1);
    let args = ["nodes", "add", "n2=h:1", "--yes", "--op-id", "deploy-812", "-o", "json"];
    let first = run_kvctl(&node.address, &args);
    assert_exit(&first, 0);
    let op = parse_json(&first.stdout);
    assert_eq!(op["schema"], "kvctl.ops.show/v1");
    assert_eq!(
        (&op["data"]["op"], &op["data"]["op_id"]),
        (&"op-00000001".into(), &"deploy-812".into())
    );
    assert_eq!((&op["data"]["state"], &op["data"]["copies_done"]), (&"done".into(), &"3".into()));
    let made = node.plans.lock().unwrap().plan_requests.len();
    let again = run_kvctl(&node.address, &args);
    assert_exit(&again, 0);
    assert_eq!(parse_json(&again.stdout)["data"]["op"], "op-00000001");
    assert_eq!(node.plans.lock().unwrap().plan_requests.len(), made, "no new plan may be created");
    assert_eq!(node.plans.lock().unwrap().applied.len(), 1);
    assert_failure(&run_kvctl(&node.address, &["rebalance", "--op-id", "a b"]), 2);
}

#[test]
fn no_wait_flag_prints_operation_id() {
    let node = StubNode::start(1);
    let started =
        run_kvctl(&node.address, &["rebalance", "--yes", "--no-wait", "--throttle", "60MiB/s"]);
    assert_exit(&started, 0);
    assert_eq!(as_utf8(&started.stdout), "op-00000001\n");
    let steered = node.plans.lock().unwrap().control_requests[0].clone();
    assert_eq!((steered.op.as_str(), steered.bytes_per_second), ("op-00000001", Some(60 << 20)));
    let waited = run_kvctl(&node.address, &["ops", "wait", "op-00000001"]);
    assert_exit(&waited, 0);
    assert!(
        as_utf8(&waited.stdout).contains("\n  100%  3/3 copies  3.0/3.0 MiB\n"),
        "{}",
        as_utf8(&waited.stdout)
    );
    assert!(as_utf8(&waited.stdout).ends_with("\nn1    n2  3/3     0/0 B  -     -    done\n"));
    assert_failure(&run_kvctl(&node.address, &["ops", "wait", "op-9"]), 3);
}

#[test]
fn wait_reports_timeout_or_stall_with_exit_code_7() {
    let node = StubNode::start(1);
    node.plans.lock().unwrap().stuck = true;
    // The timeout also covers planning and starting the operation, so allow time for both.
    let late = run_kvctl(&node.address, &["rebalance", "--yes", "--timeout", "3s"]);
    assert_failure(&late, 7);
    let messages = stderr_text(&late);
    assert!(
        messages.contains("error[WAIT_TIMED_OUT]: op-00000001 did not finish within 3s\n"),
        "{messages}"
    );
    assert!(messages.contains("  state  the operation continues in the cluster\n"), "{messages}");
    let next = "  try    kvctl ops wait op-00000001\n  try    kvctl ops show op-00000001\n";
    assert!(messages.contains(next), "{messages}");

    let args = ["ops", "wait", "op-00000001", "--stall-timeout", "300ms"];
    let stalled = run_kvctl(&node.address, &args);
    assert_failure(&stalled, 7);
    let messages = stderr_text(&stalled);
    assert!(
        messages.contains("error[WAIT_STALLED]: op-00000001 has made no progress for 300ms\n"),
        "{messages}"
    );
    assert!(messages.contains("\n  default #2 n1→n2 sync: disk queue full\n"), "{messages}");
    let stalled = run_kvctl(&node.address, &concat_args(&args, &["-o", "json", "-q"]));
    assert_failure(&stalled, 7);
    let error = &parse_json(&stalled.stderr)["error"];
    assert_eq!((&error["op"], &error["exit"]), (&"op-00000001".into(), &7.into()));
    assert_eq!(error["stuck"][0]["why"], "disk queue full");
    node.plans.lock().unwrap().stuck = false;
    assert_exit(&run_kvctl(&node.address, &["ops", "wait", "op-00000001"]), 0);
}

#[test]
fn non_interactive_progress_is_printed_as_timestamped_lines() {
    let node = StubNode::start(1);
    node.plans.lock().unwrap().stuck = true;
    assert_exit(&run_kvctl(&node.address, &["rebalance", "--yes", "--no-wait"]), 0);
    let home = tempfile::tempdir().unwrap();
    let args = ["ops", "wait", "op-00000001"];
    let mut running = RunningCommand::start(build_kvctl_command(home.path(), &node.address, &args));
    running.wait_for_stderr_line(" stuck=1");
    node.plans.lock().unwrap().stuck = false;
    let waited = running.wait();
    assert_exit(&waited, 0);
    let messages = stderr_text(&waited);
    assert!(messages.starts_with(
        "op-00000001 is in progress; to wait for it from another terminal: kvctl ops wait op-00000001\n"
    ));
    let line = messages.lines().nth(1).unwrap();
    assert!(line.contains("Z op-00000001 ") && line.ends_with(" stuck=1"), "{messages}");
    assert!(!messages.contains('\x1b') && !messages.contains('\r'));
}

#[test]
fn id_of_a_started_operation_has_the_terminator_of_its_format() {
    for (format, expected) in [("name", "op-00000001\n"), ("name0", "op-00000001\0")] {
        let node = StubNode::start(1);
        let output = run_kvctl(&node.address, &["rebalance", "--yes", "--no-wait", "-o", format]);
        assert_exit(&output, 0);
        assert_eq!(as_utf8(&output.stdout), expected);
    }
}

#[test]
fn interrupted_wait_prints_command_to_resume_waiting() {
    let node = StubNode::start(1);
    node.plans.lock().unwrap().stuck = true;
    let home = tempfile::tempdir().unwrap();
    let mut running = RunningCommand::start(build_kvctl_command(
        home.path(),
        &node.address,
        &["rebalance", "--yes"],
    ));
    running.wait_for_stderr_line("op-00000001 is in progress");
    running.send_signal(rustix::process::Signal::INT);
    let output = running.wait();
    assert_eq!((output.status.signal(), output.stdout.len()), (Some(2), 0));
    let expected =
        "op-00000001 is still running; to wait for it again: kvctl ops wait op-00000001\n";
    assert!(stderr_text(&output).ends_with(expected), "{}", stderr_text(&output));
}

#[test]
fn wait_fails_over_when_connection_is_lost() {
    let (bad, node) = (start_disconnecting_server(), StubNode::start(1));
    node.plans.lock().unwrap().stuck = true;
    assert_exit(&run_kvctl(&node.address, &["rebalance", "--yes", "--no-wait"]), 0);
    node.plans.lock().unwrap().stuck = false;
    let both = format!("{bad},{}", node.address);
    assert_exit(&run_kvctl(&both, &["ops", "wait", "op-00000001"]), 0);

    let (alone, home) = (StubNode::start(1), tempfile::tempdir().unwrap());
    alone.plans.lock().unwrap().stuck = true;
    assert_exit(&run_kvctl(&alone.address, &["rebalance", "--yes", "--no-wait"]), 0);
    let args = ["ops", "wait", "op-00000001", "--connect-timeout", "2s"];
    let mut running =
        RunningCommand::start(build_kvctl_command(home.path(), &alone.address, &args));
    running.wait_for_stderr_line("op-00000001 is in progress");
    drop(alone);
    let lost = running.wait();
    assert_failure(&lost, 6);
    assert!(stderr_text(&lost).contains("  state  the operation continues in the cluster\n"));
}

#[test]
fn wait_fails_over_when_its_node_is_removed() {
    let (leaving, stays) = (StubNode::start(1), StubNode::start(1));
    for node in [&leaving, &stays] {
        node.plans.lock().unwrap().stuck = true;
        assert_exit(&run_kvctl(&node.address, &["nodes", "remove", "n1", "--yes", "--no-wait"]), 0);
    }
    let both = format!("{},{}", leaving.address, stays.address);
    let home = tempfile::tempdir().unwrap();
    let args = ["ops", "wait", "op-00000001"];
    let mut running = RunningCommand::start(build_kvctl_command(home.path(), &both, &args));
    running.wait_for_stderr_line("op-00000001 is in progress");
    leaving.plans.lock().unwrap().removed = true;
    stays.plans.lock().unwrap().stuck = false;
    assert_exit(&running.wait(), 0);
}

#[test]
fn ops_commands_list_show_pause_and_throttle_operations() {
    let node = StubNode::start(1);
    node.plans.lock().unwrap().stuck = true;
    let empty = run_kvctl(&node.address, &["ops", "list"]);
    assert_exit(&empty, 0);
    assert_eq!(as_utf8(&empty.stdout).lines().count(), 1);
    assert_exit(
        &run_kvctl(&node.address, &["rebalance", "--yes", "--no-wait", "--op-id", "me"]),
        0,
    );
    let list = parse_json(&run_kvctl(&node.address, &["ops", "list", "-o", "json"]).stdout);
    assert_eq!(list["schema"], "kvctl.ops.list/v1");
    assert_eq!(
        (&list["data"][0]["op"], &list["data"][0]["state"]),
        (&"op-00000001".into(), &"running".into())
    );
    assert_eq!(run_kvctl(&node.address, &["ops", "list", "-o", "name"]).stdout, b"op-00000001\n");

    let show = run_kvctl(&node.address, &["ops", "show", "me", "--ascii"]);
    assert_exit(&show, 0);
    let printed = as_utf8(&show.stdout);
    assert!(printed.contains("  ! stuck  default #2 n1->n2 sync: disk queue full\n"), "{printed}");
    assert!(printed.contains("\nFROM  TO  COPIES"), "{printed}");
    assert_failure(&run_kvctl(&node.address, &["ops", "show", "op-9"]), 3);

    let paused =
        parse_json(&run_kvctl(&node.address, &["ops", "pause", "me", "-o", "json"]).stdout);
    assert_eq!(paused["data"]["state"], "paused");
    assert_exit(&run_kvctl(&node.address, &["ops", "resume", "me"]), 0);
    let bounded = run_kvctl(&node.address, &["ops", "throttle", "me", "30MiB/s", "-o", "json"]);
    assert_eq!(
        parse_json(&bounded.stdout)["data"]["throttle_bytes_per_second"],
        (30 << 20).to_string()
    );
    assert_exit(&run_kvctl(&node.address, &["ops", "throttle", "me", "none"]), 0);
    assert_failure(&run_kvctl(&node.address, &["ops", "throttle", "me", "fast"]), 2);
    let rates: Vec<_> = node
        .plans
        .lock()
        .unwrap()
        .control_requests
        .iter()
        .map(|asked| asked.bytes_per_second)
        .collect();
    assert_eq!(rates, [None, None, Some(30 << 20), Some(0)]);

    let status = run_kvctl(&node.address, &["status"]);
    assert!(as_utf8(&status.stdout).contains("\n» op-00000001 ~ a change  0%  0/3 copies\n"));
}

#[test]
fn plan_file_can_be_shown_applied_and_discarded() {
    let (node, folder) = (StubNode::start(1), tempfile::tempdir().unwrap());
    let file = |name: &str| folder.path().join(name).to_str().unwrap().to_owned();
    let (topology, plan) = (file("t.toml"), file("p.json"));
    let listed = format!(
        "[[nodes]]\nname = \"n1\"\naddress = \"{}\"\n[[nodes]]\nname = \"n2\"\naddress = \"h:1\"\n",
        node.address
    );
    std::fs::write(&topology, listed).unwrap();
    let created = run_kvctl(&node.address, &["plan", "create", "-f", &topology, "--out", &plan]);
    assert_exit(&created, 0);
    assert!(as_utf8(&created.stdout).starts_with("plan 01010101 for fake"));
    assert!(stderr_text(&created).contains(&format!("kvctl plan apply {plan}")));
    assert!(
        matches!(&last_requested_changes(&node)[..], [ChangeKind::Add(member)] if member.name == "n2")
    );
    assert!(node.plans.lock().unwrap().applied.is_empty());

    let printed = run_kvctl(closed_address(), &["plan", "show", &plan]);
    assert_exit(&printed, 0);
    assert_eq!(printed.stdout, created.stdout);
    assert_failure(&run_kvctl(&node.address, &["plan", "apply", &plan]), 9);
    assert_failure(&run_kvctl(&StubNode::start(2).address, &["plan", "apply", &plan, "--yes"]), 8);
    assert_exit(&run_kvctl(&node.address, &["plan", "apply", &plan, "--yes"]), 0);
    let applied = node.plans.lock().unwrap().applied[0].clone();
    assert_eq!((applied.digest, applied.changes.len()), (vec![1; 16].into(), 1));

    // Combine another change with the saved plan. The cluster has changed since the file was
    // created.
    let both = ["quorum", "set", "--w", "1", "--from", &plan, "--dry-run"];
    assert_exit(&run_kvctl(&node.address, &both), 0);
    assert!(matches!(
        &last_requested_changes(&node)[..],
        [ChangeKind::Add(_), ChangeKind::SetKeyspace(_)]
    ));
    node.plans.lock().unwrap().ring = 2;
    let stale = run_kvctl(&node.address, &["plan", "apply", &plan, "--yes"]);
    assert_failure(&stale, 4);
    assert!(stderr_text(&stale).contains("  layout: was 1; now 2\n"), "{}", stderr_text(&stale));

    assert_exit(&run_kvctl(closed_address(), &["plan", "discard", &plan]), 0);
    for verb in ["show", "apply", "discard"] {
        assert_failure(&run_kvctl(&node.address, &["plan", verb, &plan]), 3);
    }
    assert_failure(&run_kvctl(closed_address(), &["plan", "discard", &topology]), 2);
    assert!(std::fs::exists(&topology).unwrap(), "only plan files may be deleted");

    let undo = run_kvctl(&node.address, &["plan", "create", "--undo", "op-00000001", "-o", "json"]);
    assert_exit(&undo, 0);
    assert_eq!(parse_json(&undo.stdout)["data"]["changes"][0]["undo"]["op"], "op-00000001");
}

#[test]
fn plan_diff_reports_topology_differences() {
    let (node, folder) = (StubNode::start(1), tempfile::tempdir().unwrap());
    let path = folder.path().join("t.toml");
    let file = path.to_str().unwrap();
    std::fs::write(&path, "spread = 0\n[[keyspaces]]\nname = \"default\"\nw = 1\n").unwrap();
    let same = run_kvctl(&node.address, &["plan", "diff", "-f", file, "--exit-code"]);
    assert_exit(&same, 0);
    assert!(same.stdout.is_empty());
    assert_eq!(stderr_text(&same), "cluster fake matches the topology file\n");
    let nothing = run_kvctl(&node.address, &["plan", "create", "-f", file]);
    assert_exit(&nothing, 0);
    assert!(as_utf8(&nothing.stdout).starts_with("nothing to change"));
    let nameless = run_kvctl(&node.address, &["plan", "create", "-f", file, "-o", "name"]);
    assert_exit(&nameless, 0);
    assert!(nameless.stdout.is_empty(), "an empty plan has no name");

    std::fs::write(&path, "[[keyspaces]]\nname = \"default\"\nw = 2\n").unwrap();
    let other = run_kvctl(&node.address, &["plan", "diff", "-f", file, "--exit-code"]);
    assert_exit(&other, 11);
    assert_eq!(as_utf8(&other.stdout), "DIFFERENCE\n~ keyspace default W 1 -> 2\n");
    let other = run_kvctl(&node.address, &["plan", "diff", "-f", file, "-o", "json"]);
    assert_exit(&other, 0);
    assert_eq!(parse_json(&other.stdout)["data"][0]["change"]["set_keyspace"]["w"], 2);
    std::fs::write(&path, "[[nodes]]\nname = 1\n").unwrap();
    assert_failure(&run_kvctl(&node.address, &["plan", "diff", "-f", file]), 2);
}

#[test]
fn drain_and_wait_commands_poll_until_node_reaches_state() {
    let node = StubNode::start(1);
    node.plans.lock().unwrap().requests = 3;
    let drained =
        run_kvctl(&node.address, &["nodes", "drain", "n1", "--wait", "--yes", "-o", "json"]);
    assert_exit(&drained, 0);
    let response = parse_json(&drained.stdout);
    assert_eq!(
        (&response["schema"], &response["data"]["requests"]),
        (&"kvctl.nodes.drain/v1".into(), &0.into())
    );
    assert_eq!(
        node.plans.lock().unwrap().drained.len(),
        3,
        "the drain must poll until no requests are in flight"
    );
    node.plans.lock().unwrap().requests = 1_000_000;
    let args = ["nodes", "drain", "n1", "--wait", "--yes", "--timeout", "300ms"];
    assert_failure(&run_kvctl(&node.address, &args), 7);
    assert_exit(&run_kvctl(&node.address, &["nodes", "undrain", "n1", "--yes"]), 0);
    assert!(!node.plans.lock().unwrap().drained.last().unwrap().on);
    assert_failure(&run_kvctl(&node.address, &["nodes", "drain", "n9", "--yes"]), 3);

    assert_exit(&run_kvctl(&node.address, &["nodes", "wait", "n1", "--for", "up"]), 0);
    assert_exit(&run_kvctl(&node.address, &["nodes", "wait", "n9", "--for", "left"]), 0);
    assert_failure(&run_kvctl(&node.address, &["nodes", "wait", "n9", "--for", "up"]), 3);
    let args = ["nodes", "wait", "n1", "--for", "in-sync", "--timeout", "300ms"];
    let late = run_kvctl(&node.address, &args);
    assert_failure(&late, 7);
    assert!(
        stderr_text(&late).contains("  why    n1 may be missing writes\n"),
        "{}",
        stderr_text(&late)
    );
    let member = Membership::Joining as i32;
    node.plans.lock().unwrap().node = NodeView {
        membership: member,
        draining: true,
        lag: Some(Lag::default()),
        ..Default::default()
    };
    let list = run_kvctl(&node.address, &["nodes", "list"]);
    assert!(as_utf8(&list.stdout).contains("up, joining, draining"), "{}", as_utf8(&list.stdout));
    assert!(stderr_text(&run_kvctl(&node.address, &args)).contains("  why    n1 is joining\n"));
    node.plans.lock().unwrap().node.membership = Membership::Member as i32;
    assert_exit(&run_kvctl(&node.address, &args), 0);
}

#[test]
fn check_reports_each_rule_and_exits_with_code_11_on_failure() {
    let node = StubNode::start(1);
    let check = |require: &str| run_kvctl(&node.address, &["check", "--require", require]);
    assert_exit(&run_kvctl(&node.address, &["check"]), 0);
    assert_exit(&check("healthy, ring-agreed,no-ops,safe-to-stop:n1"), 0);
    let margin = check("no-ops,margin>=0,lag<10s");
    assert_exit(&margin, 11);
    let expected = "\
RULE       OK   REASON
no-ops     yes  no operation is in progress
margin>=0  no   default #3 has 1 too few live replicas for R and W
lag<10s    no   n1 may be missing writes
";
    assert_eq!(as_utf8(&margin.stdout), expected);
    node.plans.lock().unwrap().margin = 1;
    assert_exit(&check("margin>=1"), 0);
    let two = check("margin>=2");
    assert_exit(&two, 11);
    assert!(
        as_utf8(&two.stdout).contains("default #3 has a margin of 1"),
        "{}",
        as_utf8(&two.stdout)
    );
    // The exit code reports the result even if the reasons cannot be written.
    for (require, code) in [("healthy", 0), ("margin>=2", 11)] {
        let home = tempfile::tempdir().unwrap();
        let full = std::fs::File::options().write(true).open("/dev/full").unwrap();
        let mut check =
            build_kvctl_command(home.path(), &node.address, &["check", "--require", require]);
        assert_exit(&check.stdout(full).output().unwrap(), code);
    }
    node.plans.lock().unwrap().safe = false;
    let unsafe_ =
        run_kvctl(&node.address, &["check", "--require", "safe-to-stop:n1", "-o", "json"]);
    assert_exit(&unsafe_, 11);
    let report = parse_json(&unsafe_.stdout);
    assert_eq!(
        (&report["schema"], &report["data"]["ok"]),
        (&"kvctl.check/v1".into(), &false.into())
    );
    assert_eq!(
        report["data"]["rules"][0]["reason"],
        "7 partitions would be below R or W in default"
    );
    assert_failure(&check("safe-to-stop:n9"), 3);
    let unknown = check("healthy,frobnicate");
    assert_failure(&unknown, 2);
    assert!(
        stderr_text(&unknown).contains("healthy, ring-agreed, margin>=N, lag<TIME"),
        "{}",
        stderr_text(&unknown)
    );
}

#[test]
fn check_wait_polls_until_rules_pass_or_timeout_expires() {
    let node = StubNode::start(1);
    node.plans.lock().unwrap().safe = false;
    let args = ["check", "--require", "safe-to-stop:n1", "--wait", "--timeout", "400ms"];
    let start = Instant::now();
    assert_exit(&run_kvctl(&node.address, &args), 11);
    assert!(start.elapsed() >= Duration::from_millis(400));
    let home = tempfile::tempdir().unwrap();
    let args = ["check", "--require", "safe-to-stop:n1", "--wait", "--timeout", "20s"];
    let asked = || node.plans.lock().unwrap().safety_requests;
    let before = asked();
    let running = RunningCommand::start(build_kvctl_command(home.path(), &node.address, &args));
    let deadline = Instant::now() + Duration::from_secs(20);
    while asked() == before {
        assert!(Instant::now() < deadline, "timed out waiting for the safety request");
        std::thread::sleep(Duration::from_millis(10)); // polling interval
    }
    node.plans.lock().unwrap().safe = true;
    assert_exit(&running.wait(), 0);
}

#[test]
fn quorum_show_and_what_if_report_guarantees() {
    let node = StubNode::start(1);
    let show = run_kvctl(&node.address, &["quorum", "show", "-k", "billing"]);
    assert_exit(&show, 0);
    let expected = "\
KEYSPACE  N  R  W  MODE    GETS FAIL  PUTS FAIL  GETS TOLERATE  PUTS TOLERATE  READS
billing   3  2  3  strict  0/4        1/4        0              0              see the last write
";
    assert_eq!(as_utf8(&show.stdout), expected);
    let tried = run_kvctl(&node.address, &["quorum", "what-if", "-k", "billing", "--w", "2"]);
    assert_exit(&tried, 0);
    let rows = as_utf8(&tried.stdout).lines().skip(1);
    let rows = rows.map(|row| Vec::from_iter(row.split_whitespace().take(7)).join(" "));
    assert_eq!(Vec::from_iter(rows), ["now 3 2 3 strict 0/4 1/4", "then 3 2 2 strict 0/4 0/4"]);
    let tried = run_kvctl(&node.address, &["quorum", "what-if", "--w", "2", "-o", "json"]);
    let response = parse_json(&tried.stdout);
    assert_eq!(
        (&response["data"]["now"]["w"], &response["data"]["then"]["w"]),
        (&3.into(), &2.into())
    );
    assert_failure(&run_kvctl(&node.address, &["quorum", "show", "-k", "nope"]), 3);
    assert_failure(&run_kvctl(&node.address, &["quorum", "what-if"]), 2);
}

#[test]
fn status_shows_which_nodes_are_safe_to_stop() {
    let node = StubNode::start(1);
    node.plans.lock().unwrap().safe = false;
    let status = run_kvctl(&node.address, &["status"]);
    let printed = as_utf8(&status.stdout);
    assert!(printed.contains("SAFE TO STOP (R1/W1)"), "{printed}");
    assert!(printed.contains("no: 7 partitions below R or W"), "{printed}");
    let status = parse_json(&run_kvctl(&node.address, &["status", "-o", "json"]).stdout);
    let safe = &status["data"]["nodes"][0]["safe_to_stop"];
    assert_eq!((&safe["ok"], &safe["blocked_partitions"]), (&false.into(), &7.into()));
    assert_eq!(status["data"]["nodes"][0]["membership"], "member");
}

#[test]
fn rebalance_runs_only_if_imbalance_exceeds_threshold() {
    let node = StubNode::start(1);
    let ownership = Some(proto::v1::Ownership { deviation_max: 0.04, ..Default::default() });
    let near = NodeView { ownership, ..Default::default() };
    node.plans.lock().unwrap().node = near;
    let done = run_kvctl(&node.address, &["rebalance", "--threshold", "5%"]);
    assert_exit(&done, 0);
    assert!(
        stderr_text(&done).contains("n1 has the largest deviation from its fair share: 4.0%"),
        "{}",
        stderr_text(&done)
    );
    assert!(node.plans.lock().unwrap().plan_requests.is_empty());
    assert_failure(&run_kvctl(&node.address, &["rebalance", "--threshold", "1%"]), 9);
}
