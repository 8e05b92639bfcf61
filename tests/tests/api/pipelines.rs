//! Tests that a script can repeat kvctl commands, and can rely on their output.

use crate::docs::help::{list_commands, read_help};
use proto::v1::{LayoutView, OpsAction};
use serde_json::{Value, json};
use std::fs;
use std::process::{Command, Output};
use tests::http::send_request;
use tests::process::{Cluster, Node, binary_path, run, to_string_lossy};
use tests::topology::{
    assert_all_present, assert_exit_code, control_transfers, fetch_layout_view, get, has_member,
    parse_json_output, put, put_all,
};

/// Runs a command line and checks its exit code. `$DIR` stands for the cluster's directory.
#[track_caller]
fn expect_exit(cluster: &Cluster, code: i32, line: &str) -> Output {
    let dir = cluster.dir().display().to_string();
    let words = Vec::from_iter(line.split(' ').map(|word| word.replace("$DIR", &dir)));
    let output = run(cluster.kvctl(&[]).with_args(&words));
    println!("kvctl {line}");
    assert_exit_code(&output, code);
    output
}

#[track_caller]
fn run_json(cluster: &Cluster, line: &str) -> Value {
    parse_json_output(&expect_exit(cluster, 0, &format!("{line} -o json")).stdout)
}

fn fetch_layout(cluster: &Cluster) -> LayoutView {
    fetch_layout_view(cluster, &cluster.client(0)).unwrap()
}

fn has_keyspace(cluster: &Cluster, name: &str) -> bool {
    fetch_layout(cluster).keyspaces.iter().any(|keyspace| keyspace.name == name)
}

fn write_file(cluster: &Cluster, name: &str, text: &str) {
    fs::write(cluster.dir().join(name), text).unwrap();
}

fn read_report(cluster: &Cluster) -> Value {
    parse_json_output(&fs::read(cluster.dir().join("report.json")).unwrap())["data"].take()
}

#[test]
fn apply_converges_and_keeps_the_safety_checks() {
    let cluster = Cluster::start(1);
    write_file(&cluster, "t.toml", "[[keyspaces]]\nname = 'logs'\nn = 1\n");
    expect_exit(&cluster, 9, "apply -f $DIR/t.toml");
    assert_eq!(run_json(&cluster, "apply -f $DIR/t.toml --dry-run")["data"]["changed"], false);
    assert!(!has_keyspace(&cluster, "logs"));

    let first = run_json(&cluster, "apply -f $DIR/t.toml --yes --op-id deploy");
    put(&cluster, &cluster.client(0), "logs", "k", b"v".to_vec(), None).unwrap();
    let applied = fetch_layout(&cluster).layout;
    let again = run_json(&cluster, "apply -f $DIR/t.toml --yes --op-id deploy");
    assert_eq!(again["data"]["op"].as_str().unwrap(), first["data"]["op"]);
    let unchanged = run_json(&cluster, "apply -f $DIR/t.toml");
    assert_eq!(unchanged["data"]["lines"], json!([]));
    let changed = [first, again, unchanged].map(|result| result["data"]["changed"].as_bool());
    assert_eq!(changed, [Some(true), Some(false), Some(false)]);
    assert_eq!(fetch_layout(&cluster).layout, applied);

    write_file(&cluster, "t.toml", "[[keyspaces]]\nname = 'default'\n");
    expect_exit(&cluster, 8, "apply -f $DIR/t.toml --yes");
    expect_exit(&cluster, 8, "apply -f $DIR/t.toml --yes --force=data-loss --op-id deploy");
    assert!(has_keyspace(&cluster, "logs"));
    expect_exit(&cluster, 0, "apply -f $DIR/t.toml --yes --force=data-loss");
    assert!(!has_keyspace(&cluster, "logs"));
}

#[test(long)]
fn repeated_command_waits_for_the_operation_of_the_first_run() {
    let cluster = Cluster::start(3);
    let client = cluster.client(0);
    put_all(&cluster, &client, "default", 50, "v");
    let mut new = Node::new(cluster.dir(), "n4");
    new.start();
    let describe =
        |node: &Node| format!("[[nodes]]\nname = '{}'\naddress = '{}'\n", node.name, node.address);
    write_file(
        &cluster,
        "t.toml",
        &String::from_iter(cluster.nodes.iter().chain([&new]).map(describe)),
    );

    for (line, is_member) in
        [("apply -f $DIR/t.toml", true), ("nodes remove n4 n9 --if-exists", false)]
    {
        control_transfers(&cluster, &client, OpsAction::Pause);
        let started = run_json(&cluster, &format!("{line} --yes --no-wait"));
        let waited = expect_exit(&cluster, 7, &format!("{line} --yes --timeout 1s"));
        let op = started["data"]["op"].as_str().unwrap();
        assert!(to_string_lossy(&waited.stderr).contains(op));

        assert_eq!(started["data"]["changed"], true);
        assert_eq!(run_json(&cluster, &format!("{line} --no-wait"))["data"]["changed"], false);

        control_transfers(&cluster, &client, OpsAction::Resume);
        expect_exit(&cluster, 0, &format!("{line} --yes"));
        assert_eq!(run_json(&cluster, &format!("ops show {op}"))["data"]["state"], "done");
        assert_eq!(has_member(&fetch_layout(&cluster), "n4"), is_member);
    }
    assert_all_present(&cluster, "default", 50, "v", 3);
}

#[test]
fn if_exists_turns_only_absence_into_success() {
    let cluster = Cluster::start(1);
    let before = fetch_layout(&cluster).layout;
    for (code, line) in [
        (3, "nodes remove n9"),
        (3, "nodes remove n9 --dead"),
        (3, "regions remove ap"),
        (3, "keyspaces delete logs"),
        (3, "keyspaces truncate logs"),
        (3, "hints drop --for n9"),
        (3, "plan discard $DIR/p.json"),
        (1, "backup prune $DIR/backups --keep-last 1"),
        (0, "delete k"),
        (0, "delete --prefix k"),
        (0, "bench --clean"),
    ] {
        expect_exit(&cluster, code, &format!("{line} --yes"));
        let result = run_json(&cluster, &format!("{line} --yes --if-exists"));
        assert!(result["schema"].is_string(), "{line}: {result}");
    }
    assert_eq!(fetch_layout(&cluster).layout, before);

    expect_exit(&cluster, 0, "keyspaces create sets --n 1 --group-by /");
    expect_exit(&cluster, 0, "srem -k sets tags red --if-exists");
    expect_exit(&cluster, 2, "delete k --if-exists --must-exist");
    expect_exit(&cluster, 2, "bench --if-exists");
    expect_exit(&cluster, 8, "keyspaces delete sets --if-exists --yes");
    for _ in 0..2 {
        expect_exit(&cluster, 0, "keyspaces delete sets --if-exists --yes --force=data-loss");
        assert!(!has_keyspace(&cluster, "sets"));
    }

    write_file(&cluster, "t.toml", "[[keyspaces]]\nname = 'logs'\nn = 1\n");
    expect_exit(&cluster, 2, "plan discard $DIR/t.toml --if-exists");
    expect_exit(&cluster, 0, "plan create -f $DIR/t.toml --out $DIR/p.json");
    expect_exit(&cluster, 0, "nodes remove n9 --if-exists --from $DIR/p.json --yes");
    assert!(has_keyspace(&cluster, "logs"), "the saved plan must still be applied");
    assert!(run_json(&cluster, "plan discard $DIR/p.json --if-exists")["data"]["plan"].is_string());
    assert!(!cluster.dir().join("p.json").exists());
}

#[test(long)]
fn region_removal_can_be_repeated_with_the_same_op_id() {
    let cluster = Cluster::start_in_regions(&["eu", "us"], |_| {});
    expect_exit(&cluster, 0, "cluster set --fallbacks-max 4 --yes --op-id other");
    let line = "regions remove us --yes --op-id retire";
    let first = run_json(&cluster, &format!("{line} --no-wait"));
    for _ in 0..2 {
        let again = run_json(&cluster, line);
        assert_eq!(again["data"]["op"], first["data"]["op"]);
        assert_eq!(again["data"]["state"], "done");
    }
    assert!(!has_member(&fetch_layout(&cluster), "n2"));

    expect_exit(&cluster, 3, "regions remove us --yes --op-id other");
    expect_exit(&cluster, 8, "regions remove eu --yes --op-id retire");
}

#[test]
fn load_and_restore_write_a_report() {
    let cluster = Cluster::start(1);
    let input = "{\"key\":\"a\",\"value\":\"xyz\"}\n{\"key\":\"b\"}\n";
    write_file(&cluster, "in.jsonl", input);
    let read = |key| get(&cluster, &cluster.client(0), "default", key, None).unwrap();
    expect_exit(&cluster, 1, "load $DIR/in.jsonl --report $DIR/absent/report.json");
    expect_exit(&cluster, 2, "load $DIR/in.jsonl --report $DIR/in.jsonl");
    assert_eq!(fs::read_to_string(cluster.dir().join("in.jsonl")).unwrap(), input);
    assert!(read("a").is_empty());

    let reported = expect_exit(&cluster, 12, "load $DIR/in.jsonl --report $DIR/report.json");
    let report = read_report(&cluster);
    let fields = ["exit", "loaded", "unchanged", "failed", "bytes"];
    assert_eq!(fields.map(|name| report[name].as_u64().unwrap()), [12, 1, 0, 1, 3]);
    assert_eq!(reported.stdout, expect_exit(&cluster, 12, "load $DIR/in.jsonl").stdout);

    expect_exit(&cluster, 3, "load $DIR/in.jsonl -k absent --report $DIR/report.json");
    assert_eq!(read_report(&cluster)["error"], "KEYSPACE_UNKNOWN");

    expect_exit(&cluster, 0, "backup create $DIR/backups");
    expect_exit(&cluster, 0, "put newer v");
    expect_exit(&cluster, 0, "backup restore $DIR/backups --exact --yes --report $DIR/report.json");
    let report = read_report(&cluster);
    let fields = ["exit", "loaded", "unchanged", "deleted"];
    assert_eq!(fields.map(|name| report[name].as_u64().unwrap()), [0, 1, 1, 1]);
    assert!(read("newer").is_empty());

    let schema = run_json(&cluster, "schema kvctl.load.report/v1");
    let document = parse_json_output(&fs::read(cluster.dir().join("report.json")).unwrap());
    assert_eq!(tests::json_schema::find_violations(&schema, &document), None);
}

#[test(slow)]
fn truncated_listing_is_marked_in_json_and_on_stderr() {
    let cluster = Cluster::start(2);
    expect_exit(&cluster, 0, "keyspaces create sets --n 1 --group-by /");
    expect_exit(&cluster, 0, "sadd -k sets tags red green");
    for line in ["put a 1", "put a 2 --blind", "put b 1", "put b 2 --blind"] {
        expect_exit(&cluster, 0, line);
    }
    let long_listings = ["ls", "siblings list", "smembers -k sets tags", "nodes list"];
    for listing in long_listings {
        for (limit, is_truncated) in [(1, true), (2, false)] {
            let output = expect_exit(&cluster, 0, &format!("{listing} --limit {limit} -q -o json"));
            let document = parse_json_output(&output.stdout);
            assert_eq!(document["data"].as_array().unwrap().len(), limit);
            assert_eq!(document["truncated"], is_truncated);
            let names = expect_exit(&cluster, 0, &format!("{listing} --limit {limit} -q -o name"));
            for stderr in [output.stderr, names.stderr] {
                assert_eq!(!stderr.is_empty(), is_truncated, "{}", to_string_lossy(&stderr));
            }
        }
    }
    // Any other command with a limit, including a future one, must have the field too.
    let has_limit = |command: &String| read_help(command).contains("  --limit <");
    for command in list_commands("kvctl").iter().filter(|command| has_limit(command)) {
        let listing = command.trim_start_matches("kvctl ");
        if !long_listings.iter().any(|tested| tested.starts_with(listing)) {
            assert_eq!(
                run_json(&cluster, &format!("{listing} --limit 100"))["truncated"],
                false,
                "{command}"
            );
        }
    }
    assert_eq!(run_json(&cluster, "events")["truncated"], false);
}

#[test(needs(SCRIPT))]
fn only_a_table_on_a_screen_has_a_default_limit() {
    let cluster = Cluster::start(1);
    // The keys fill three pages, and each has two siblings.
    let keys = Vec::from_iter((0..2100).map(|number| format!("k{number:04}")));
    for value in ["v", "w"] {
        for batch in keys.chunks(700) {
            let put = |key| json!({ "key": key, "value": value, "context": "kvc1." });
            let body = Value::from_iter(batch.iter().map(put)).to_string();
            let (address, path) = (&cluster.nodes[0].address, "/v1/kv/default?timeout=60s");
            assert_eq!(send_request(address, "POST", path, &[], body.as_bytes()).status, 200);
        }
    }
    let print = |line: &str| to_string_lossy(&expect_exit(&cluster, 0, line).stdout);

    for listing in ["ls", "siblings list"] {
        let names = print(&format!("{listing} -o name"));
        let mut sorted = Vec::from_iter(names.lines());
        sorted.sort_unstable();
        assert!(sorted == keys, "{listing} printed {} keys", sorted.len());
    }
    // A listing that is printed page by page equals one that is printed at once.
    for format in ["table", "tsv", "jsonl", "json"] {
        let [paged, whole] = ["", " --limit 5000"].map(|limit| {
            let text = print(&format!("ls -o {format}{limit}"));
            String::from_iter(
                text.split_inclusive('\n').filter(|line| !line.contains("observed_at")),
            )
        });
        assert!(paged == whole, "{format}");
    }
    assert_eq!(run_json(&cluster, "ls absent")["data"], json!([]));

    let print_on_terminal = |line: &str| {
        let mut script = Command::new("script");
        script.args(["-qec", &format!("{} {line}", binary_path("kvctl").display()), "/dev/null"]);
        script.env("KVCTL_ENDPOINTS", &cluster.nodes[0].address).env("HOME", cluster.dir());
        to_string_lossy(&script.output().unwrap().stdout)
    };
    let count_keys = |text: String| text.lines().filter(|line| line.starts_with('k')).count();
    assert_eq!(count_keys(print_on_terminal("ls")), 2 * 100);
    assert_eq!(count_keys(print("--from-kvtop=read-only ls")), 2 * 100);
    assert_eq!(count_keys(print_on_terminal("siblings list")), 1000);
    assert_eq!(count_keys(print_on_terminal("ls -o name")), keys.len());
}

#[test]
fn only_tables_for_people_abbreviate() {
    let cluster = Cluster::start(1);
    let long = "0123456789".repeat(20);
    for (key, value) in [("text", long.as_bytes()), ("binary", b"\x00\xff")] {
        put(&cluster, &cluster.client(0), "default", key, value.to_vec(), None).unwrap();
    }
    for name in ["k1", "k2", "k3", "k4"] {
        expect_exit(&cluster, 0, &format!("keyspaces create {name} --n 1"));
    }
    let layout = proto::format::hex(&fetch_layout(&cluster).layout.unwrap().id);
    for (line, whole) in [
        ("ls", long.as_str()),
        ("ls", "\\x00\\xff"),
        ("ring history", &layout),
        ("ring show --by partition", &"f".repeat(30)),
        ("regions list", "default, k1, k2, k3, k4"),
    ] {
        let print = |format| {
            to_string_lossy(&expect_exit(&cluster, 0, &format!("{line} -o {format}")).stdout)
        };
        let tsv = print("tsv");
        assert!(tsv.contains(whole) && !tsv.contains('…'), "{tsv}");
        assert!(!print("table").contains(whole));
    }
}
