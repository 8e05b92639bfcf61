//! Tests the operator's view of a cluster with regions. The protocols are tested in
//! `simulation::requests::regions`.

use serde_json::{Value, json};
use tests::dev::RegionCluster;
use tests::eventually;
use tests::process::{Cluster, run, run_ok, to_string_lossy};
use tests::topology::{assert_exit_code, parse_json_output};

fn words(command: &str) -> Vec<&str> {
    command.split(' ').collect()
}

#[test(long)]
fn a_cut_off_region_is_reported_and_catches_up() {
    let cluster = RegionCluster::start(&["--region-delay", "40ms"]);
    let kvctl = |region: &str, command: &str| cluster.kvctl(region, &words(command));
    let rows = |command: &str| {
        parse_json_output(&run_ok(kvctl("eu", command)))["data"].as_array().unwrap().clone()
    };
    let link_to_ap = || {
        let links = rows("regions links -o json");
        links.into_iter().find(|link| link["from"] == "eu" && link["to"] == "ap").unwrap()
    };
    run_ok(kvctl("eu", "keyspaces create private --regions eu=3"));
    run_ok(kvctl("eu", "keyspaces create latest --conflicts newest"));
    run_ok(kvctl("eu", "check --require no-ops,safe-to-lose:ap --wait"));
    let needed = run(kvctl("eu", "check --require safe-to-lose:eu"));
    assert!(
        !needed.status.success() && to_string_lossy(&needed.stdout).contains("private"),
        "{needed:?}"
    );
    let round_trip_us = eventually("a round trip", || link_to_ap()["round_trip_us"].as_u64());
    assert!(round_trip_us >= 40_000, "{round_trip_us}");

    cluster.cut_off(&["ap"]);
    eventually("ap to be reported down", || {
        rows("regions list -o json")
            .iter()
            .any(|it| it["name"] == "ap" && it["nodes_up"] == 0)
            .then_some(())
    });
    run_ok(kvctl("eu", "put west 1"));
    run_ok(kvctl("ap", "-k latest put deleted-later 1"));
    run_ok(kvctl("ap", "put east 2"));
    run_ok(kvctl("eu", "-k latest delete deleted-later"));
    assert_exit_code(&run(kvctl("eu", "put all 3 --consistency each")), 5);
    assert!(!run(kvctl("ap", "-k private get west")).status.success());
    eventually("the backlog to be reported", || (link_to_ap()["hint_keys"] != "0").then_some(()));
    assert!(to_string_lossy(&run(kvctl("eu", "status")).stdout).contains("ap"));

    cluster.cut_off(&[]);
    eventually("the backlog to drain", || (link_to_ap()["hint_keys"] == "0").then_some(()));
    assert_eq!(run_ok(kvctl("ap", "get west")), b"1");
    assert_exit_code(&run(kvctl("ap", "-k latest get deleted-later --consistency each")), 3);
    eventually("the write to reach us", || {
        (run(kvctl("us", "get east")).stdout == b"2").then_some(())
    });
}

#[test(long)]
fn topology_files_and_backups_keep_regions_over_tls() {
    let cluster = Cluster::start_blank_tls_with(4, |_| {}).init_with(&["--region", "eu,eu,us,us"]);
    let kvctl = |command: &str| cluster.kvctl(&words(command));
    let regions_of = |name: &str| -> Value {
        let listed = parse_json_output(&run_ok(kvctl("keyspaces list -o json")));
        listed["data"].as_array().unwrap().iter().find(|it| it["name"] == name).unwrap()["regions"]
            .clone()
    };
    run_ok(kvctl("keyspaces create carts --regions us=2"));
    run_ok(kvctl("-k carts put cart apples"));
    let (file, backups) = (cluster.dir().join("topology.toml"), cluster.dir().join("backups"));
    let (file, backups) = (file.to_str().unwrap(), backups.to_str().unwrap());
    let topology = "[[keyspaces]]\nname = \"carts\"\nregions = [\"us=2\", \"eu=1\"]\n";
    std::fs::write(file, topology).unwrap();
    let plan = cluster.dir().join("plan.json").display().to_string();
    run_ok(kvctl(&format!("plan create --file {file} --out {plan}")));
    run_ok(kvctl(&format!("plan apply {plan} --yes")));
    run_ok(kvctl(&format!("plan diff --file {file} --exit-code")));
    let both = json!([{ "region": "us", "n": 2 }, { "region": "eu", "n": 1 }]);
    assert_eq!(regions_of("carts"), both);
    assert_eq!(run_ok(kvctl("-k carts get cart --local-region eu")), b"apples");

    run_ok(kvctl(&format!("-k carts backup create {backups}")));
    run_ok(kvctl("keyspaces delete carts --yes --force=data-loss"));
    run_ok(kvctl(&format!("-k carts backup restore {backups} --yes")));
    assert_eq!(regions_of("carts"), both);
    assert_eq!(run_ok(kvctl("-k carts get cart --consistency each")), b"apples");
    run_ok(kvctl("-k carts put cart pears --consistency each --local-region eu"));
    assert_eq!(run_ok(kvctl("-k carts get cart --local-region us")), b"pears");
}

#[test]
fn impossible_region_options_are_rejected() {
    let cluster = Cluster::start_in_regions(&["eu", "eu", "us"], |_| {});
    run_ok(cluster.kvctl(&words("keyspaces create locks --mode linearizable --regions eu=2,us=1")));
    for (command, reason) in [
        ("keyspaces create a --regions eu=3", "needs 3 nodes in region eu"),
        ("keyspaces create a --regions eu=1,mars=1", "mars"),
        ("keyspaces create a --regions eu=1,eu=1", "listed twice"),
        ("keyspaces create a --regions eu=1 --scope global", "several regions"),
        (
            "keyspaces create a --regions eu=1,us=1 --mode linearizable --scope regional",
            "global scope",
        ),
        ("-k locks put key value --consistency local", "linearizable across regions"),
        ("get key --local-region mars", "mars"),
        ("status --consistency each", "--consistency"),
        ("regions remove mars --yes", "region mars does not exist"),
        ("regions rename eu west --yes", "cannot be renamed"),
    ] {
        let output = run(cluster.kvctl(&words(command)));
        let message = to_string_lossy(&output.stderr);
        assert!(!output.status.success() && message.contains(reason), "{command}: {message}");
    }
}
