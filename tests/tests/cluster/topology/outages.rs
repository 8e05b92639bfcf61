//! Tests racing commands and automatic re-replication through kvctl.

use serde_json::Value;
use tests::eventually;
use tests::faults::Mount;
use tests::process::{Cluster, run_ok, to_string_lossy};
use tests::topology::{assert_all_present, parse_json_output, put_all};

fn kvctl(cluster: &Cluster, command: &str) -> Vec<u8> {
    run_ok(cluster.kvctl_via(0, &Vec::from_iter(command.split(' '))))
}

fn show(cluster: &Cluster, command: &str) -> Value {
    parse_json_output(&kvctl(cluster, &format!("{command} -o json")))["data"].take()
}

#[test]
fn independent_racing_commands_both_take_effect() {
    let cluster = Cluster::start(3);
    for round in 10..14 {
        let flags = [format!("--full-mesh-max={round}"), format!("--out-after={round}m")];
        std::thread::scope(|scope| {
            for (via, flag) in flags.iter().enumerate() {
                let command = cluster.kvctl_via(via, &["cluster", "set", flag, "--yes"]);
                scope.spawn(|| run_ok(command));
            }
        });
        let settings = show(&cluster, "cluster settings");
        assert!(
            settings["full_mesh_max"] == round && settings["out_after_ms"] == round * 60_000,
            "{settings}"
        );
    }
}

#[test(slow, needs(TMPFS))]
fn node_is_marked_out_after_its_hold_and_gets_its_share_back() {
    // Re-replication is refused if the disk is nearly full, which the host's disk may be.
    let disk = Mount::tmpfs(4096);
    let mut cluster = Cluster::start_with(4, |node| node.data_dir = disk.path().join(&node.name));
    put_all(&cluster, &cluster.client(0), "default", 30, "v");
    kvctl(&cluster, "cluster set --out-after 10s --yes");
    kvctl(&cluster, "nodes hold n4 --for 1h --yes");
    cluster.nodes[3].kill();
    eventually("status to name the guard", || {
        to_string_lossy(&kvctl(&cluster, "status"))
            .contains("n4 will not be marked out")
            .then_some(())
    });
    kvctl(&cluster, "nodes hold n4 --release --yes");
    eventually("n4 to be out", || {
        (show(&cluster, "nodes show n4")["outage"]["out"] == true).then_some(())
    });
    kvctl(&cluster, "check --require no-ops --wait");
    assert!(to_string_lossy(&kvctl(&cluster, "ops list")).contains("mark n4 out"));

    cluster.nodes[3].start();
    eventually("n4 to get its share", || {
        (show(&cluster, "nodes show n4")["copies"] != 0).then_some(())
    });
    kvctl(&cluster, "check --require no-ops --wait");
    assert_all_present(&cluster, "default", 30, "v", 3);
}
