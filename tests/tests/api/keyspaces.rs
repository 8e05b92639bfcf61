//! Tests the routine management of keyspaces: usage figures, settings, truncation and topology
//! files.

use serde_json::{Value, json};
use std::process::Command;
use tests::eventually;
use tests::process::{Cluster, Kvctl, binary_path, run, run_ok, to_string_lossy};
use tests::topology::{assert_exit_code, parse_json_output, wait_until_protocol_level_active};

fn kvctl(cluster: &Cluster, command: &str) -> Kvctl {
    cluster.kvctl(&Vec::from_iter(command.split(' ')))
}

fn show(cluster: &Cluster, name: &str) -> Value {
    let output = run_ok(kvctl(cluster, &format!("keyspaces show {name} -o json")));
    parse_json_output(&output)["data"].clone()
}

fn load(cluster: &Cluster, keyspace: &str, keys: impl Iterator<Item = String>) {
    let path = cluster.dir().join("rows.csv");
    let rows: String = keys.map(|key| format!("{key},x\n")).collect();
    std::fs::write(&path, format!("id,value\n{rows}")).unwrap();
    run_ok(kvctl(cluster, &format!("-k {keyspace} load {} --key id", path.display())));
}

/// Waits until the keyspace's live keys are within `tolerance` of `keys`, and returns its usage.
fn wait_for_keys(cluster: &Cluster, name: &str, keys: u64, tolerance: u64) -> Value {
    eventually(&format!("{name} to report {keys} live keys"), || {
        let usage = show(cluster, name)["usage"].clone();
        let reported: u64 = usage["live_keys"].as_str()?.parse().unwrap();
        let is_exact = usage["estimated"] == false;
        (reported.abs_diff(keys) <= tolerance && (is_exact || tolerance > 0)).then_some(usage)
    })
}

#[test(slow)]
fn usage_counts_live_keys_and_marks_estimates() {
    let mut cluster = Cluster::start(4);
    for keyspace in ["large", "groups --group-by /", "locks --mode linearizable"] {
        run_ok(kvctl(&cluster, &format!("keyspaces create {keyspace}")));
    }
    load(&cluster, "large", (0..20_000).map(|number| format!("key{number}")));
    load(&cluster, "groups", (0..10_000).map(|number| format!("group/{number}")));
    for keyspace in ["default", "locks"] {
        load(&cluster, keyspace, (0..10).map(|number| format!("key{number}")));
        run_ok(kvctl(&cluster, &format!("-k {keyspace} delete key0")));
        run_ok(kvctl(&cluster, &format!("-k {keyspace} put key1 brief --ttl 1s")));
        wait_for_keys(&cluster, keyspace, 8, 0);
    }
    assert_eq!(wait_for_keys(&cluster, "large", 20_000, 2_000)["estimated"], true);
    run_ok(kvctl(&cluster, "repair start"));
    assert_eq!(wait_for_keys(&cluster, "groups", 10_000, 1_000)["estimated"], true);

    run_ok(kvctl(&cluster, "get key2"));
    let usage = &show(&cluster, "default")["usage"];
    assert!(usage["reads_per_second"].as_f64().unwrap() > 0.0, "{usage}");
    assert!(usage["live_bytes"].as_str().unwrap().parse::<u64>().unwrap() > 8 * 24, "{usage}");
    let table = to_string_lossy(&run_ok(kvctl(&cluster, "keyspaces list -o wide")));
    let is_marked = |name| table.lines().any(|line| line.starts_with(name) && line.contains('~'));
    assert!(table.contains("LIVE KEYS") && is_marked("large") && !is_marked("default"), "{table}");
    let mut kvtop = Command::new(binary_path("kvtop"));
    kvtop.env("HOME", cluster.dir()).args(["--endpoint", &cluster.nodes[0].address]);
    let frame = kvtop.args(["--once", "--view", "keyspaces", "--size", "120x30"]).output().unwrap();
    let frame = to_string_lossy(&frame.stdout);
    assert!(frame.contains('~') && frame.contains("reads see latest write"), "{frame}");

    cluster.nodes[3].kill();
    assert_eq!(wait_for_keys(&cluster, "large", 20_000, 2_000)["estimated"], true);
    assert_eq!(show(&cluster, "default")["usage"]["estimated"], true);
}

#[test]
fn settings_apply_to_new_values_and_can_be_undone() {
    let cluster = Cluster::start(3);
    let expires = |key: &str| {
        let output = to_string_lossy(&run_ok(kvctl(&cluster, &format!("dump --prefix {key}"))));
        output.contains("expires")
    };
    run_ok(kvctl(&cluster, "put old 0123456789"));
    let set =
        "keyspaces set default --ttl 1h --compression zstd --value-bytes-max 5 --yes --op-id set";
    run_ok(kvctl(&cluster, set));
    run_ok(kvctl(&cluster, "put new 01234"));
    assert!(!run(kvctl(&cluster, "put large 012345")).status.success());
    assert_eq!(run_ok(kvctl(&cluster, "get old")), b"0123456789");
    assert_eq!([expires("old"), expires("new")], [false, true]);
    let settings = || {
        ["ttl_ms", "compression", "value_bytes_max"].map(|it| show(&cluster, "default")[it].clone())
    };
    assert_eq!(settings(), [json!("3600000"), json!("zstd"), json!("5")]);

    let plan = cluster.dir().join("undo.json").display().to_string();
    run_ok(kvctl(&cluster, &format!("plan create --undo set --out {plan}")));
    run_ok(kvctl(&cluster, &format!("plan apply {plan} --yes")));
    assert_eq!(settings(), [json!("0"), json!("off"), json!("8388608")]);
    assert_eq!(run_ok(kvctl(&cluster, "get new")), b"01234");

    run_ok(kvctl(&cluster, "keyspaces create brief --ttl-max 1h"));
    for (flags, reason) in [
        ("brief --ttl 2h", "maximum"),
        ("default --value-bytes-max 0", "value"),
        ("missing --ttl 1h", "missing"),
        ("default", "--ttl"),
    ] {
        let output = run(kvctl(&cluster, &format!("keyspaces set {flags} --yes")));
        let message = to_string_lossy(&output.stderr);
        assert!(!output.status.success() && message.contains(reason), "{flags}: {message}");
    }
}

#[test]
fn truncation_empties_one_keyspace_and_a_backup_restores_it() {
    let mut cluster = Cluster::start(3);
    wait_until_protocol_level_active(&cluster);
    run_ok(kvctl(&cluster, "keyspaces create other"));
    run_ok(kvctl(&cluster, "-k other put key kept"));
    run_ok(kvctl(&cluster, "put key first"));
    let backups = cluster.dir().join("backups").display().to_string();
    let first =
        to_string_lossy(&run_ok(kvctl(&cluster, &format!("backup create {backups} -o name"))));
    assert!(!run(kvctl(&cluster, "keyspaces truncate default --yes")).status.success());
    assert_eq!(run_ok(kvctl(&cluster, "get key")), b"first");

    cluster.nodes[2].kill();
    cluster.wait_until_up(0, &["n1", "n2"]);
    let output = run(kvctl(&cluster, "keyspaces truncate default --yes --force=data-loss"));
    assert_exit_code(&output, 0);
    assert!(!to_string_lossy(&output.stderr).contains("n3 is down"), "{output:?}");
    assert_eq!(run_ok(kvctl(&cluster, "ls -o name")), b"");
    assert_eq!(run_ok(kvctl(&cluster, "-k other get key")), b"kept");

    // An incremental backup must not carry over the truncated keys.
    run_ok(kvctl(&cluster, "put later second"));
    run_ok(kvctl(&cluster, &format!("backup create {backups}")));
    run_ok(kvctl(&cluster, &format!("-k default backup restore {backups} --into other --yes")));
    assert_eq!(run_ok(kvctl(&cluster, "-k other get key")), b"kept");
    run_ok(kvctl(
        &cluster,
        &format!("-k default backup restore {backups} --backup {} --yes", first.trim()),
    ));
    assert_eq!(run_ok(kvctl(&cluster, "get key")), b"first");
}

#[test]
fn topology_file_creates_and_changes_every_setting() {
    let cluster = Cluster::start(3);
    let [file, plan] =
        ["topology.toml", "plan.json"].map(|it| cluster.dir().join(it).display().to_string());
    let declare = |settings: &str| {
        let fixed = "conflicts = 'newest'\ngroup_by = '/'\nttl_max = '7d'";
        std::fs::write(&file, format!("[[keyspaces]]\nname = 'logs'\n{fixed}\n{settings}"))
            .unwrap();
        run_ok(kvctl(&cluster, &format!("plan create --file {file} --out {plan}")));
        run_ok(kvctl(&cluster, &format!("plan apply {plan} --yes")));
        run_ok(kvctl(&cluster, &format!("plan diff --file {file} --exit-code")));
        let names = [
            "w",
            "ttl_ms",
            "compression",
            "value_bytes_max",
            "conflicts",
            "group_by",
            "ttl_max_ms",
        ];
        let shown = show(&cluster, "logs");
        Value::from_iter(names.map(|name| shown[name].clone()))
    };
    let created = declare("ttl = '1h'\ncompression = 'lz4'\nvalue_bytes_max = 100");
    assert_eq!(created, json!([2, "3600000", "lz4", "100", "newest", "/", "604800000"]));
    let changed = declare("w = 3\nttl = '2h'\ncompression = 'off'");
    assert_eq!(changed, json!([3, "7200000", "off", "100", "newest", "/", "604800000"]));
    for (text, reason) in [
        ("", "declares nothing"),
        ("[[keyspaces]]\nname = 'logs'\ngroup_by = ':'", "cannot change group_by"),
    ] {
        std::fs::write(&file, text).unwrap();
        let output = run(kvctl(&cluster, &format!("plan diff --file {file}")));
        assert_exit_code(&output, 2);
        assert!(to_string_lossy(&output.stderr).contains(reason), "{output:?}");
    }
}

#[test]
fn command_suggested_for_a_small_cluster_keeps_the_requested_settings() {
    let cluster = Cluster::start(1);
    for flags in
        ["--mode linearizable --group-by /", "--conflicts newest --ttl 1h30m --ttl-max 2h30m"]
    {
        let output = run(kvctl(&cluster, &format!("keyspaces create k --n 3 {flags}")));
        let message = to_string_lossy(&output.stderr);
        assert!(message.contains(&format!("kvctl keyspaces create k --n 1 {flags}")), "{message}");
    }
}
