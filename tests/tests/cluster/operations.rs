//! Tests for operator workflows: safety checks, forced removals and rolling restarts.

use proto::token::Token;
use proto::v1::{EventsRequest, GetLayoutRequest, LayoutView, NodeEvents};
use serde_json::Value;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use tests::eventually;
use tests::load::{Load, LoadOptions, Summary};
use tests::process::{Cluster, Node, binary_path, run, run_ok, to_string_lossy};
use tests::scenario::configure_fast_repair;
use tests::topology::wait_until_settled;

const KEY_COUNT: usize = 40;

/// Disables anti-entropy on a node, so that missed writes are not repaired in the background.
fn disable_repair(node: &mut Node) {
    node.env.push(("KVD_REPAIR_EVERY", "off".into()));
}

fn parse_json(bytes: &[u8]) -> Value {
    serde_json::from_slice(bytes)
        .unwrap_or_else(|_| panic!("invalid JSON: {}", to_string_lossy(bytes)))
}

#[test]
fn events_rpc_queries_every_node_and_reports_unreachable_ones() {
    let mut cluster = Cluster::start(3);
    let events = |cluster: &Cluster, since_ms| -> Vec<NodeEvents> {
        let (client, ask) = (cluster.client(0), EventsRequest { since_ms, ..Default::default() });
        let reply = cluster.block_on(async { client.admin().events(ask).await });
        reply.unwrap().into_inner().nodes
    };
    let has =
        |node: &NodeEvents, text: &str| node.events.iter().any(|event| event.text.contains(text));
    assert!(events(&cluster, 0).iter().all(|node| has(node, "cluster test")));
    cluster.nodes[2].kill();
    let after = eventually("both other nodes to report n3 as down", || {
        let all = events(&cluster, 0);
        all[..2].iter().all(|node| has(node, "n3 down")).then_some(all)
    });
    assert!(after[2].events.is_empty() && !after[2].error.is_empty(), "{:?}", after[2]);
    let down = after[0].events.iter().find(|event| event.text.starts_with("n3 down")).unwrap();
    let later = events(&cluster, down.at_ms + 1);
    assert!(later[0].events.iter().all(|event| event.seq > down.seq), "{later:?}");
}

/// Asserts that a command exited with `code`.
fn assert_exit_code(output: &Output, code: i32) {
    let printed =
        || format!("{}\n{}", to_string_lossy(&output.stdout), to_string_lossy(&output.stderr));
    assert_eq!(output.status.code(), Some(code), "{}", printed());
}

fn format_key(i: usize) -> String {
    format!("key-{i}")
}

fn put_all_keys(cluster: &Cluster, via: usize, keyspace: &str, value: &str) {
    let line = |i| format!("{{\"key\":\"{}\",\"value\":\"{value}\"}}\n", format_key(i));
    let lines: String = (0..KEY_COUNT).map(line).collect();
    run_ok(cluster.kvctl_via(via, &["load", "-", "-k", keyspace]).stdin(lines.as_bytes()));
}

fn fetch_layout(cluster: &Cluster, via: usize) -> LayoutView {
    let client = cluster.client(via);
    let view = cluster.block_on(async { client.admin().get_layout(GetLayoutRequest {}).await });
    view.unwrap().into_inner()
}

/// Returns the names of each partition's replicas for replication factor `n`.
fn list_partition_replicas(layout: &LayoutView, n: u32) -> Vec<Vec<&str>> {
    let table = layout.tables.iter().find(|table| table.n == n).unwrap();
    let name = |slot: &u32| layout.members[*slot as usize].name.as_str();
    table.slots.chunks(n as usize).map(|row| row.iter().map(name).collect()).collect()
}

fn find_node_weight(layout: &LayoutView, node: &str) -> u32 {
    layout.members.iter().find(|member| member.name == node).map_or(0, |member| member.weight)
}

// === suggested commands ===

/// Runs a shell command in a clean environment, with no endpoints configured.
fn run_shell(dir: &Path, command: &str) -> Output {
    let path = binary_path("kvctl").parent().unwrap().display().to_string();
    let mut bash = Command::new("bash");
    bash.args(["-c", command]).current_dir(dir).env_clear().env("HOME", dir);
    bash.env("PATH", format!("{path}:/usr/bin:/bin")).stdin(Stdio::null()).output().unwrap()
}

/// Extracts the commands that kvctl suggested on standard error. kvctl prints a suggested command
/// either on a line labelled `try` or after a colon in a message.
fn extract_suggested_commands(output: &Output) -> Vec<String> {
    let command = |line: &str| {
        let tried = line.strip_prefix("  try    ").map(str::to_owned);
        tried.or_else(|| line.split_once(": kvctl ").map(|(_, rest)| format!("kvctl {rest}")))
    };
    to_string_lossy(&output.stderr).lines().filter_map(command).collect()
}

#[test]
fn suggested_commands_run_without_modification() {
    let cluster = Cluster::start_blank(1);
    let (dir, at) = (cluster.dir(), cluster.nodes[0].address.clone());
    // Fill in the placeholders for values that only the user can know.
    let filled_in = |command: &str| {
        let known = [("NAME", "try"), ("NODE", "n1"), ("HOST:PORT", &at)];
        let known = known.iter().chain(&[("KEY", "k"), ("VALUE", "v"), ("FILE", "file")]);
        known.fold(command.to_owned(), |command, (name, value)| command.replace(name, value))
    };
    // A command that needs confirmation suggests how to confirm it.
    let follow = |command: &str| {
        let command = filled_in(command);
        let mut done = run_shell(dir, &command);
        if done.status.code() == Some(9) {
            done = run_shell(dir, extract_suggested_commands(&done).last().unwrap());
        }
        assert!(done.status.success(), "$ {command}\n{}", to_string_lossy(&done.stderr));
        done
    };
    let refused = |command: &str, exit: i32, tries: usize| {
        let refused = run_shell(dir, &format!("kvctl --endpoint {at} {command}"));
        assert_exit_code(&refused, exit);
        let reported = extract_suggested_commands(&refused);
        assert_eq!(reported.len(), tries, "$ {command}\n{}", to_string_lossy(&refused.stderr));
        reported.iter().for_each(|command| drop(follow(command)));
    };
    let done = |command: &str| follow(&format!("kvctl --endpoint {at} {command}"));

    // A blank node suggests two alternatives. `cluster::empty_volume` tests the replacement.
    let blank = run_shell(dir, &format!("kvctl --endpoint {at} get k"));
    assert_exit_code(&blank, 8);
    let [init, replace] = extract_suggested_commands(&blank).try_into().unwrap();
    assert!(replace.contains("nodes replace"), "{replace}");
    follow(&init);
    refused("put k v -k logs", 3, 1);
    refused("put k v -k 'no name'", 3, 1);
    refused("keyspaces create strict --n 3 --mode strict --compression lz4", 2, 1);
    assert!(to_string_lossy(&done("keyspaces show strict").stdout).contains(" 1  1  1  strict "));
    refused("keyspaces create strict --n 1", 4, 1);

    for key in [&b"plain"[..], b"it's; a $key", b"-\n"] {
        let hex = proto::format::hex(key);
        let key = format!("-k logs --key-hex {hex}");
        let siblings = || ["a", "b"].map(|value| done(&format!("put {key} {value} --blind")));
        siblings();
        refused(&format!("get {key}"), 4, 3);
        assert_eq!(
            done(&format!("get {key}")).stdout,
            b"v",
            "the suggested command must resolve the conflict"
        );
        siblings();
        refused(&format!("put {key} c"), 4, 2);
        siblings();
        refused(&format!("delete {key}"), 4, 2);
    }
    done("put k v");
    refused("put k v --context nonsense", 4, 2);

    done("nodes drain n1");
    refused("get k", 6, 1);
    done("get k");
    refused("ops show nonsense", 3, 1);
    refused("help nonsense", 2, 3);
    refused("hints drop --for n1", 9, 1);

    // Following the suggested commands undoes a change.
    let changed = done("nodes set n1 --weight 3 --op-id heavier");
    assert_eq!(find_node_weight(&fetch_layout(&cluster, 0), "n1"), 3);
    let shown = done("plan create --undo heavier");
    follow(extract_suggested_commands(&shown).last().unwrap());
    let kept = follow(extract_suggested_commands(&changed).last().unwrap());
    follow(extract_suggested_commands(&kept).last().unwrap());
    assert_eq!(find_node_weight(&fetch_layout(&cluster, 0), "n1"), 1);
    refused("ops cancel heavier", 8, 1);
}

// === no-op plans and undo ===

#[test]
fn rebalance_is_a_no_op_when_balanced_and_changes_can_be_undone() {
    let cluster = Cluster::start_with(4, configure_fast_repair);
    put_all_keys(&cluster, 0, "default", "v");
    let before = fetch_layout(&cluster, 0);
    let balanced = || {
        let plan = parse_json(&run_ok(cluster.kvctl(&["rebalance", "--dry-run", "-o", "json"])));
        assert_eq!(plan["data"]["copies_moved"], "0", "{plan:#}");
        let done = run(cluster.kvctl(&["rebalance", "--yes"]));
        assert_exit_code(&done, 0);
        assert!(
            to_string_lossy(&done.stdout).starts_with("nothing to change"),
            "{}",
            to_string_lossy(&done.stdout)
        );
    };
    balanced();
    assert_eq!(fetch_layout(&cluster, 0).layout, before.layout, "no new layout must be created");

    let set = ["nodes", "set", "n1", "--weight", "3", "--op-id", "heavier", "--yes"];
    assert_exit_code(&run(cluster.kvctl(&[&set[..], &["--timeout", "60s"]].concat())), 0);
    wait_until_settled(&cluster, "n1 at weight 3", |layout| find_node_weight(layout, "n1") == 3);
    balanced();

    // The operation has finished, so these commands must not pause or throttle later ones.
    for steer in [&["ops", "pause", "heavier"][..], &["ops", "throttle", "heavier", "1KiB/s"]] {
        let steered = run(cluster.kvctl(steer));
        assert_exit_code(&steered, 0);
        let printed = to_string_lossy(&steered.stderr);
        assert!(printed.contains("has already finished; nothing was changed"), "{printed}");
    }

    let file = cluster.dir().join("undo.json").display().to_string();
    let undo = ["plan", "create", "--undo", "heavier", "--out", &file, "-o", "json"];
    let undo = parse_json(&run_ok(cluster.kvctl(&undo)));
    assert_ne!(undo["data"]["copies_moved"], "0", "{undo:#}");
    assert_eq!(
        find_node_weight(&fetch_layout(&cluster, 0), "n1"),
        3,
        "creating a plan must not change the layout"
    );
    let apply = ["plan", "apply", &file, "--yes", "--timeout", "60s"];
    assert_exit_code(&run(cluster.kvctl_via(2, &apply)), 0);
    let after = wait_until_settled(&cluster, "n1 at its original weight", |layout| {
        find_node_weight(layout, "n1") == 1
    });
    let copies = |layout: &LayoutView, node: &str| {
        list_partition_replicas(layout, 3).iter().filter(|row| row.contains(&node)).count()
    };
    for node in ["n1", "n2", "n3", "n4"] {
        let (was, is) = (copies(&before, node), copies(&after, node));
        assert!(was.abs_diff(is) <= 2, "{node} had {was} copies and has {is}");
    }
    balanced();
    assert_exit_code(&run(cluster.kvctl(&["plan", "create", "--undo", "op-00000000"])), 3);
    for i in 0..KEY_COUNT {
        assert_eq!(
            run_ok(cluster.kvctl_via(i % 4, &["get", &format_key(i), "--r", "3"])),
            b"v",
            "{}",
            format_key(i)
        );
    }
}

// === safety checks ===

/// Verifies the reported safe-to-stop status and quorum availability. The reports are compared both
/// with values computed from the partition table and with the results of real requests.
#[test]
fn safe_to_stop_and_quorum_predictions_match_actual_behavior() {
    let mut cluster = Cluster::start(5);
    run_ok(cluster.kvctl(&["keyspaces", "create", "strict", "--mode", "strict"]));
    put_all_keys(&cluster, 0, "strict", "v");
    let layout = fetch_layout(&cluster, 0);
    let rows = list_partition_replicas(&layout, 3);
    let may_stop = |cluster: &Cluster, node: &str| {
        let rule = format!("safe-to-stop:{node}");
        run(cluster.kvctl_via(0, &["check", "--require", &rule]))
    };
    for node in ["n1", "n2", "n3", "n4", "n5"] {
        assert_exit_code(&may_stop(&cluster, node), 0);
    }

    // Check immediately, before the failure detector marks the node as down.
    cluster.nodes[4].kill();
    assert_exit_code(&run(cluster.kvctl_via(0, &["check"])), 11);
    assert_exit_code(&may_stop(&cluster, "n1"), 11);
    for target in ["up", "in-sync"] {
        let wait = ["nodes", "wait", "n5", "--for", target, "--timeout", "300ms"];
        assert_exit_code(&run(cluster.kvctl_via(0, &wait)), 7);
    }
    cluster.wait_until_up(0, &["n1", "n2", "n3", "n4"]);
    let status = parse_json(&run_ok(cluster.kvctl_via(0, &["status", "-o", "json"])));
    for node in ["n1", "n2", "n3", "n4"] {
        let shared = rows.iter().filter(|row| row.contains(&"n5") && row.contains(&node)).count();
        let reported = status["data"]["nodes"].as_array().unwrap().iter();
        let reported = &reported.clone().find(|it| it["name"] == node).unwrap()["safe_to_stop"];
        assert_eq!(
            (&reported["ok"], &reported["blocked_partitions"]),
            (&(shared == 0).into(), &shared.into()),
            "{node}: {reported}"
        );
        assert_exit_code(&may_stop(&cluster, node), if shared == 0 { 0 } else { 11 });
    }

    // Evaluate other values of W without applying them.
    let without_n5 = rows.iter().filter(|row| row.contains(&"n5")).count();
    let what_if = |cluster: &Cluster, w: &str| {
        let tried = ["quorum", "what-if", "-k", "strict", "--w", w, "-o", "json"];
        parse_json(&run_ok(cluster.kvctl_via(0, &tried)))["data"].clone()
    };
    let three = what_if(&cluster, "3");
    assert_eq!((&three["now"]["puts_fail"], &three["now"]["puts_survive"]), (&0.into(), &0.into()));
    assert_eq!(three["then"]["puts_fail"], without_n5, "{three:#}");
    let one = what_if(&cluster, "1");
    assert_eq!((&one["then"]["puts_fail"], &one["then"]["puts_survive"]), (&0.into(), &1.into()));
    assert_eq!((&one["now"]["overlaps"], &one["then"]["overlaps"]), (&true.into(), &false.into()));
    let shown = parse_json(&run_ok(
        cluster.kvctl_via(0, &["quorum", "show", "-k", "strict", "-o", "json"]),
    ));
    assert_eq!(
        (&shown["data"]["now"]["w"], &shown["data"]["now"]["puts_fail"]),
        (&2.into(), &0.into())
    );

    // Verify the prediction: a put with W = 3 fails exactly where n5 is a replica, and one with W =
    // 2 never fails.
    for i in 0..KEY_COUNT {
        let located = parse_json(&run_ok(
            cluster.kvctl_via(0, &["locate", &format_key(i), "-k", "strict", "-o", "json"]),
        ));
        let partition = located["data"]["partition"].as_u64().unwrap() as usize;
        let put = |w: &str| {
            let put = ["put", "-k", "strict", &format_key(i), "v", "--blind", "--w", w];
            run(cluster.kvctl_via(0, &put)).status.code()
        };
        assert_eq!(put("2"), Some(0), "{}", format_key(i));
        let is_short = rows[partition].contains(&"n5");
        assert_eq!(put("3"), Some(if is_short { 5 } else { 0 }), "{}", format_key(i));
    }

    // With two nodes down, a partition may have one live replica. Fallbacks replace the others in a
    // sloppy keyspace.
    cluster.nodes[3].kill();
    cluster.wait_until_up(0, &["n1", "n2", "n3"]);
    let is_short = |row: &Vec<&str>| row.contains(&"n4") && row.contains(&"n5");
    let short = rows.iter().filter(|row| is_short(row)).count();
    let listed = parse_json(&run_ok(cluster.kvctl_via(0, &["keyspaces", "list", "-o", "json"])));
    let reported = |keyspace: &str| {
        let reported = listed["data"].as_array().unwrap().iter().find(|it| it["name"] == keyspace);
        ["gets_fail", "puts_fail", "by_fallbacks"].map(|count| reported.unwrap()[count].clone())
    };
    assert_eq!(reported("default"), [0, 0, short].map(Value::from));
    assert_eq!(reported("strict"), [short, short, 0].map(Value::from));
    put_all_keys(&cluster, 0, "default", "w");
    let partition = |i: usize| Token::of(format_key(i).as_bytes()).partition(layout.partition_bits);
    let (short, others): (Vec<usize>, Vec<usize>) =
        (0..KEY_COUNT).partition(|i| is_short(&rows[partition(*i) as usize]));
    for i in &short {
        run_ok(cluster.kvctl_via(0, &["exists", &format_key(*i)]));
    }
    for (i, fails) in [(short[0], true), (others[0], false)] {
        for args in [&["exists", &format_key(i)][..], &["put", &format_key(i), "w", "--blind"]] {
            let tried = run(cluster.kvctl_via(0, &[args, &["-k", "strict"]].concat()));
            assert_exit_code(&tried, if fails { 5 } else { 0 });
        }
    }
}

// === rolling restart ===

/// Returns the rolling restart script from docs/operations/rolling-restart.md.
fn read_documented_restart_script() -> String {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let text = std::fs::read_to_string(root.join("docs/operations/rolling-restart.md")).unwrap();
    let mut blocks = text.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next());
    blocks.find(|block| block.starts_with("for node in")).unwrap().to_owned()
}

/// A mock `ssh` executable that signals the test to restart the node named in its arguments. The
/// script fails if any node is already down.
const FAKE_SSH: &str = r#"#!/bin/bash
for at in ${KVCTL_ENDPOINTS//,/ }; do (exec 3<>"/dev/tcp/${at/://}") || exit 1; done
echo "$1" > asked && read -r _ < answered
"#;

#[test]
fn documented_rolling_restart_does_not_fail_requests() {
    let mut cluster = Cluster::start(3);
    let dir = cluster.dir().to_owned();
    let options = LoadOptions { per_second: Some(200), keys: 100, ..LoadOptions::default() };
    let load = Load::start(&cluster.nodes, options);
    std::fs::write(dir.join("ssh"), FAKE_SSH).unwrap();
    let prepare = ["-c", "chmod +x ssh && mkfifo asked answered"];
    assert!(Command::new("sh").current_dir(&dir).args(prepare).status().unwrap().success());
    let script = format!("({}\n); echo \"exit $?\" > asked", read_documented_restart_script());
    let beside = binary_path("kvctl").parent().unwrap().display().to_string();
    let endpoints: Vec<&str> = cluster.nodes.iter().map(|node| node.address.as_str()).collect();
    let mut restarting = Command::new("sh")
        .args(["-c", &script])
        .current_dir(&dir)
        .env_clear()
        .env("PATH", format!("{}:{beside}:/usr/bin:/bin", dir.display()))
        .env("HOME", &dir)
        .env("KVCTL_ENDPOINTS", endpoints.join(","))
        .spawn()
        .unwrap();
    let (mut restarted, mut waited, mut stopped_cleanly) = (Vec::new(), Vec::new(), true);
    let ended = loop {
        let asked = std::fs::read_to_string(dir.join("asked")).unwrap();
        let asked = asked.trim();
        let Some(at) = cluster.nodes.iter().position(|node| node.name == asked) else {
            break asked.to_owned();
        };
        // The restart command returns before the node is up again.
        stopped_cleanly &= cluster.nodes[at].stop().success();
        std::fs::write(dir.join("answered"), "done\n").unwrap();
        let wait = ["nodes", "wait", asked, "--for", "up", "--timeout", "200ms"];
        waited.push(run(cluster.kvctl_via((at + 1) % 3, &wait)).status.code());
        cluster.nodes[at].start();
        restarted.push(asked.to_owned());
    };
    restarting.wait().unwrap();
    assert!(stopped_cleanly);
    assert_eq!(waited, [Some(7); 3], "waiting for a stopped node must time out");
    assert_eq!(
        (ended.as_str(), &restarted[..]),
        ("exit 0", &["n1", "n2", "n3"].map(String::from)[..])
    );
    let summary = Summary::from_history(&load.stop());
    for kind in ["get", "put"] {
        let counts = summary.stats_for(kind);
        assert!(counts.ok > 20, "too few successful operations\n{summary}");
        assert_eq!(counts.failed + counts.indeterminate, 0, "{kind}s failed\n{summary}");
    }
}

// === removing dead nodes ===

/// Returns a key in `keyspace` whose replicas are exactly the two given nodes.
fn find_key_with_replicas(
    cluster: &Cluster,
    via: usize,
    keyspace: &str,
    nodes: [&str; 2],
) -> String {
    let layout = fetch_layout(cluster, via);
    let rows = list_partition_replicas(&layout, 2);
    let place = |key: &String| {
        let located = ["locate", key, "-k", keyspace, "-o", "json"];
        let located = parse_json(&run_ok(cluster.kvctl_via(via, &located)));
        located["data"]["partition"].as_u64().unwrap() as usize
    };
    let mut keys = (0..).map(|i| format!("lone-{i}"));
    keys.find(|key| nodes.iter().all(|node| rows[place(key)].contains(node))).unwrap()
}

#[test(slow)]
fn removing_a_dead_node_with_data_loss_requires_force() {
    let mut cluster = Cluster::start_with(4, configure_fast_repair);
    let create = ["keyspaces", "create", "thin", "--mode", "strict"];
    run_ok(cluster.kvctl(&[&create[..], &["--n", "2", "--r", "2", "--w", "1"]].concat()));
    for keyspace in ["default", "thin"] {
        put_all_keys(&cluster, 0, keyspace, "v");
    }
    for (i, on) in (0..KEY_COUNT).flat_map(|i| ["n1", "n2", "n3"].map(|on| (i, on))) {
        let located = ["locate", &format_key(i), "-k", "thin", "-o", "json"];
        let located = parse_json(&run_ok(cluster.kvctl(&located)));
        let preference = located["data"]["preference"].as_array().unwrap().iter();
        if preference.clone().any(|home| home["node"] == on && home["fallback"] == false) {
            eventually("the key to reach each replica", || {
                cluster.read_copy_in("thin", 0, on, format_key(i).as_bytes()).present.then_some(())
            });
        }
    }
    // A write that only n4 acknowledged is lost with it.
    cluster.nodes[2].kill();
    cluster.wait_until_up(3, &["n1", "n2", "n4"]);
    let lost = find_key_with_replicas(&cluster, 3, "thin", ["n3", "n4"]);
    run_ok(cluster.kvctl_via(3, &["put", &lost, "v", "-k", "thin", "--blind"]));
    cluster.nodes[3].kill();
    drop(cluster.take_node("n4"));
    cluster.nodes[2].start();
    cluster.wait_until_up(0, &["n1", "n2", "n3"]);

    let before = fetch_layout(&cluster, 0);
    let with_n4 =
        list_partition_replicas(&before, 2).iter().filter(|row| row.contains(&"n4")).count();
    let remove = ["nodes", "remove", "n4", "--dead"];
    let dry = [&remove[..], &["--dry-run", "-o", "json"]].concat();
    let dry = parse_json(&run_ok(cluster.kvctl(&dry)));
    let losses = dry["data"]["losses"].as_array().unwrap();
    assert_eq!(losses.len(), 1, "other nodes have all data of the default keyspace: {losses:#?}");
    assert_eq!(
        (&losses[0]["keyspace"], &losses[0]["thin"], &losses[0]["node"]),
        (&"thin".into(), &with_n4.into(), &"n4".into()),
        "{losses:#?}"
    );
    let remove = [&remove[..], &["--yes", "--timeout", "60s"]].concat();
    for force in [&[][..], &["--force=disk"]] {
        let refused = run(cluster.kvctl(&[&remove[..], force].concat()));
        assert_exit_code(&refused, 8);
        let printed = to_string_lossy(&refused.stderr);
        assert!(printed.contains("--force=data-loss") && printed.contains("thin"), "{printed}");
        assert_eq!(
            fetch_layout(&cluster, 0).layout,
            before.layout,
            "a rejected removal must not change the layout"
        );
    }
    assert_exit_code(&run(cluster.kvctl(&[&remove[..], &["--force=data-loss"]].concat())), 0);
    wait_until_settled(&cluster, "three nodes", |layout| layout.members.len() == 3);
    let gone = run(cluster.kvctl(&["get", &lost, "-k", "thin"]));
    assert_eq!(
        gone.status.code(),
        Some(3),
        "the key must be lost, as the plan predicted: {}",
        to_string_lossy(&gone.stderr)
    );
    for i in 0..KEY_COUNT {
        for (keyspace, r) in [("default", "3"), ("thin", "2")] {
            let get = ["get", &format_key(i), "-k", keyspace, "--r", r];
            assert_eq!(
                run_ok(cluster.kvctl_via(i % 3, &get)),
                b"v",
                "{keyspace}/{}",
                format_key(i)
            );
        }
    }
}

#[test]
fn removal_completes_when_some_partitions_have_no_live_replica() {
    let mut cluster = Cluster::start_with(4, configure_fast_repair);
    let one = ["--mode", "strict", "--n", "1", "--r", "1", "--w", "1"];
    run_ok(cluster.kvctl(&[&["keyspaces", "create", "single"], &one[..]].concat()));
    put_all_keys(&cluster, 0, "single", "v");
    cluster.nodes[3].kill();
    drop(cluster.take_node("n4"));
    cluster.wait_until_up(0, &["n1", "n2", "n3"]);
    let remove = ["nodes", "remove", "n4", "--dead", "--yes"];
    assert_exit_code(&run(cluster.kvctl(&remove)), 8);
    assert_exit_code(&run(cluster.kvctl(&[&remove[..], &["--force=data-loss"]].concat())), 0);
    wait_until_settled(&cluster, "three nodes", |layout| layout.members.len() == 3);
    let found = (0..KEY_COUNT).filter(|i| {
        let got = run(cluster.kvctl(&["get", &format_key(*i), "-k", "single"]));
        assert!(
            matches!(got.status.code(), Some(0 | 3)),
            "the key must be either found or absent: {}",
            to_string_lossy(&got.stderr)
        );
        got.status.success()
    });
    let found = found.count();
    assert!(found > KEY_COUNT / 2 && found < KEY_COUNT, "{found} of {KEY_COUNT} keys survived");
    run_ok(cluster.kvctl(&["put", &format_key(0), "new", "-k", "single", "--blind"]));
}

// === removing a node while another is down ===

/// Returns the number of hints that `node` stores for `target`.
fn count_pending_hints(cluster: &Cluster, node: &str, target: &str) -> Option<u64> {
    let listed = run(cluster.kvctl_via(1, &["hints", "list", "--node", node, "-o", "json"]));
    let listed: Value = serde_json::from_slice(&listed.stdout).ok()?;
    let hints = listed["data"].as_array()?.iter().filter(|hint| hint["target"] == target);
    hints.map(|hint| hint["keys"].as_str()?.parse::<u64>().ok()).sum()
}

#[test]
fn leaving_node_transfers_its_hints_for_a_down_node() {
    // The stopped node is a replica of every partition before and after the change, so no transfer
    // waits for it.
    let mut cluster = Cluster::start_blank_with(5, disable_repair);
    let members = cluster.nodes.iter().map(|node| format!("{}={}", node.name, node.address));
    let members: Vec<String> = members.collect();
    let init = ["cluster", "init", "--name", "test", "--yes", "--weight", "8,1,1,1,1"];
    run_ok(cluster.kvctl(&init).with_args(&members));
    put_all_keys(&cluster, 0, "default", "old");
    cluster.nodes[0].kill();
    for via in 1..5 {
        cluster.wait_until_up(via, &["n2", "n3", "n4", "n5"]);
    }
    put_all_keys(&cluster, 4, "default", "new");
    let before = fetch_layout(&cluster, 4);
    assert!(list_partition_replicas(&before, 3).iter().all(|row| row.contains(&"n1")));
    let by_n5 = eventually("n5 to store hints for n1", || {
        let all = ["n2", "n3", "n4", "n5"].map(|node| count_pending_hints(&cluster, node, "n1"));
        let total_hints: u64 = all.iter().copied().sum::<Option<u64>>()?;
        all[3].filter(|keys| *keys > 0 && total_hints == KEY_COUNT as u64)
    });
    let leave = ["nodes", "remove", "n5", "--op-id", "leave", "--yes", "--no-wait"];
    assert_exit_code(&run(cluster.kvctl_via(1, &leave)), 0);
    // n5 is no longer a member and is not listed, so the other nodes' hint counts must grow by its
    // share.
    eventually("the other nodes to store all hints for n1", || {
        let others = ["n2", "n3", "n4"].map(|node| count_pending_hints(&cluster, node, "n1"));
        let now: u64 = others.into_iter().sum::<Option<u64>>()?;
        (now == KEY_COUNT as u64).then_some(())
    });
    eprintln!("n5 transferred {by_n5} hints for n1");

    cluster.nodes[0].start();
    let wait = ["ops", "wait", "leave", "--timeout", "100s"];
    assert_exit_code(&run(cluster.kvctl_via(1, &wait)), 0);
    let mut left = cluster.take_node("n5");
    assert_eq!(left.wait_for_exit().code(), Some(0), "{}", left.log());
    let after = wait_until_settled(&cluster, "four nodes", |layout| layout.members.len() == 4);
    let (before, after) = (list_partition_replicas(&before, 3), list_partition_replicas(&after, 3));
    let mut unmoved = 0;
    for i in 0..KEY_COUNT {
        let located = parse_json(&run_ok(cluster.kvctl(&["locate", &format_key(i), "-o", "json"])));
        let partition = located["data"]["partition"].as_u64().unwrap() as usize;
        // In a partition that did not move, only a hint can deliver the value.
        unmoved += u32::from(before[partition] == after[partition]);
        eventually(&format!("n1 to have the newest {}", format_key(i)), || {
            let copy = cluster.read_copy(0, "n1", format_key(i).as_bytes());
            let newest = copy.copies.len() == 1 && copy.copies[0].value[..] == b"new"[..];
            newest.then_some(())
        });
    }
    eprintln!("{unmoved} of {KEY_COUNT} keys did not move");
    assert!(unmoved > 0, "some of the 40 keys must not have moved");
}
