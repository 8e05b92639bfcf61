//! Tests the conditions that the tools derive for nodes of 0.11.0, which report none.

use super::kvctl;
use super::observer::{Observer, observe};
use kvd_conditions::Kind;
use serde_json::Value;
use std::fs;
use tests::eventually;
use tests::process::{Cluster, run};
use tests::requirements::old_release_path;
use tests::topology::{assert_exit_code, wait_until_all_up};

impl Observer<'_> {
    /// Waits until kvctl and kvtop derive the condition, and kvctl shows these nodes as safe to stop.
    fn expect_derived(&self, kind: Kind, safe: &[&str]) {
        let has_code = |report: &Value| {
            assert_eq!(report["conditions_partial"], true);
            report["conditions"].as_array().unwrap().iter().any(|it| it["code"] == kind.code())
        };
        eventually(kind.code(), || {
            let status = self.json(&["status"]).ok().filter(has_code)?;
            let nodes = status["nodes"].as_array()?.iter();
            let shown = nodes.filter(|node| node["safe_to_stop"]["ok"] == true);
            let frame = serde_json::from_str(&self.run_kvtop(&["-o", "json"])).ok()?;
            (Vec::from_iter(shown.map(|node| &node["name"])) == safe && has_code(&frame))
                .then_some(())
        });
    }
}

fn start_cluster() -> Cluster {
    let cluster = Cluster::start_with(3, |node| node.program = Some(old_release_path()));
    wait_until_all_up(&cluster);
    cluster
}

fn assert_exits(cluster: &Cluster, command: &str, code: i32) {
    assert_exit_code(&run(cluster.kvctl_via(0, &Vec::from_iter(command.split(' ')))), code);
}

#[test(needs(OLD_RELEASE))]
fn deleted_file_and_crash_loop_prevent_a_stop() {
    let mut cluster = start_cluster();
    assert_exits(&cluster, "check --require healthy,safe-to-stop:n3 --wait", 0);
    fs::remove_file(cluster.nodes[2].data_dir.join("store/shard-3.redb")).unwrap();
    kvctl(&cluster, 0, "scrub start");
    observe(&cluster, 0).expect_derived(Kind::DataFileDeleted, &["n1", "n2"]);
    assert_exits(&cluster, "check --require safe-to-stop:n3", 11);
    assert_exits(&cluster, "nodes restart n3 --dry-run", 11);
    assert_exits(&cluster, "nodes restart n1 --dry-run", 0);
    assert_eq!(kvctl(&cluster, 0, "nodes list --unhealthy -o name"), "n3\n");

    for _ in 0..3 {
        cluster.nodes[1].kill();
        cluster.nodes[1].start();
    }
    observe(&cluster, 0).expect_derived(Kind::CrashLoop, &["n2"]);
}

#[test(needs(OLD_RELEASE))]
fn problem_without_a_field_is_never_healthy() {
    let cluster = start_cluster();
    kvctl(&cluster, 0, &format!("put big {}", "v".repeat(8192)));
    kvctl(&cluster, 0, "keyspaces set default --size-max 1KiB --yes");
    observe(&cluster, 0).expect_derived(Kind::Unclassified, super::ALL_THREE);
    assert_exits(&cluster, "check", 11);

    // The drained node now explains the level, but the full keyspace must not be overlooked.
    kvctl(&cluster, 0, "nodes drain n2 --yes");
    observe(&cluster, 0).expect_derived(Kind::NodeDrained, &["n2"]);
    assert!(kvctl(&cluster, 0, "status").contains("size limit reached in default"));
    assert_exits(&cluster, "check --ignore NODE_DRAINED", 11);
}
