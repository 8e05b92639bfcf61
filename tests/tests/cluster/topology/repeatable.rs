//! Tests for `plan export` and `--if-not-exists`.

use std::process::Output;
use tests::process::{Cluster, run, to_string_lossy};
use tests::topology::{assert_exit_code, wait_until_protocol_level_active};

#[track_caller]
fn expect(cluster: &Cluster, line: &str, exit: i32, message: &str) -> Output {
    let output = run(cluster.kvctl(&Vec::from_iter(line.split_whitespace())));
    assert_exit_code(&output, exit);
    let stderr = to_string_lossy(&output.stderr);
    assert!(stderr.contains(message), "{line}: {stderr}");
    output
}

#[test(slow)]
fn commands_can_be_repeated_and_the_export_recreates_the_keyspaces() {
    for (regions, placement) in [("", "--n 3"), ("--region eu,eu,eu,us", "--regions eu=3,us=1")] {
        let mut cluster = Cluster::start_blank(5);
        let nodes = cluster.nodes.iter().map(|node| format!("{}={}", node.name, node.address));
        let nodes = Vec::from_iter(nodes);
        let init = format!("cluster init --yes --if-not-exists {} {regions}", nodes[..4].join(" "));
        expect(&cluster, &format!("{init} --name test"), 0, "");
        let blank = cluster.nodes.pop();
        wait_until_protocol_level_active(&cluster);
        cluster.nodes.extend(blank);

        let region = if regions.is_empty() { "" } else { "--region us" };
        let add = format!("nodes add {} --yes --if-not-exists {region}", nodes[4]);
        expect(&cluster, &format!("{add} --weight 2 --no-wait"), 0, "");
        expect(&cluster, &format!("{add} --weight 2"), 0, "already");
        expect(&cluster, "check --require no-ops --wait --timeout 1m", 0, "");
        expect(&cluster, &format!("{add} --weight 2"), 0, "already members");
        expect(&cluster, &add, 4, "weight is 2, not 1");

        expect(&cluster, &format!("{init} --name test"), 0, "already exists");
        expect(&cluster, &format!("{init} --name other"), 4, "its name is test");
        expect(&cluster, &format!("{init} --name test --zone a"), 4, "zone is");
        expect(&cluster, &format!("{init} --name test --ttl 1h"), 4, "ttl is");

        let keyspaces = [
            ("locks", "--mode linearizable --ttl-max 1h"),
            ("logs", "--conflicts newest --group-by # --compression zstd --ttl 90s"),
            ("small", "--value-bytes-max 9 --rate-max 5 --size-max 1500B"),
        ];
        let create = format!("keyspaces create --if-not-exists {placement}");
        for (name, flags) in keyspaces {
            expect(&cluster, &format!("{create} {name} {flags}"), 0, "");
            expect(&cluster, &format!("{create} {name} {flags}"), 0, "already exists");
            expect(&cluster, &format!("{create} {name}"), 4, "SETTINGS_DIFFER");
        }

        expect(&cluster, &format!("{create} plain"), 0, "");
        let exit = if regions.is_empty() { 0 } else { 4 }; // `us` has only one replica
        expect(&cluster, "keyspaces create plain --if-not-exists --n 3", exit, "already exists");
        for _ in 0..2 {
            expect(&cluster, "keyspaces create everywhere --if-not-exists --n 2", 0, "");
        }
        for name in ["everywhere", "plain"] {
            expect(&cluster, &format!("keyspaces delete {name} --yes --force=data-loss"), 0, "");
        }

        let file = cluster.dir().join("topology.toml");
        let exported = expect(&cluster, "plan export", 0, "").stdout;
        std::fs::write(&file, &exported).unwrap();
        let (file, plan) = (file.display(), cluster.dir().join("plan.json"));
        expect(&cluster, &format!("plan diff -f {file} --exit-code"), 0, "matches");
        for (name, _) in keyspaces {
            expect(&cluster, &format!("keyspaces delete {name} --yes --force=data-loss"), 0, "");
        }
        expect(&cluster, &format!("plan create -f {file} --out {}", plan.display()), 0, "");
        expect(&cluster, &format!("plan apply {} --yes", plan.display()), 0, "");
        let recreated = expect(&cluster, "plan export", 0, "").stdout;
        assert_eq!(to_string_lossy(&recreated), to_string_lossy(&exported));
    }
}
