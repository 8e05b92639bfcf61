//! Tests kvctl's monitoring commands on a cluster that is too large for a full mesh.

use serde_json::Value;
use tests::eventually;
use tests::process::{Cluster, run, run_ok, to_string_lossy};
use tests::topology::{wait_until_all_up, wait_until_protocol_level_active};

fn run_kvctl(cluster: &Cluster, command: &str) -> String {
    to_string_lossy(&run_ok(cluster.kvctl(&Vec::from_iter(command.split(' ')))))
}

fn list_names(cluster: &Cluster, flags: &str) -> String {
    run_kvctl(cluster, &format!("nodes list -o name {flags}")).trim().replace('\n', " ")
}

fn has_row(table: &str, cells: &[&str]) -> bool {
    table.lines().any(|line| Vec::from_iter(line.split_whitespace()).starts_with(cells))
}

#[test(long)]
fn sparse_cluster_is_summarized_and_paged_and_reports_a_failed_node() {
    let placement = ["--region", "eu,eu,eu,us,us,us,ap,ap,ap,ap", "--zone", "a,b,c,a,b,c,a,b,c,c"];
    let mut cluster = Cluster::start_blank(10).init_with(&placement);
    wait_until_all_up(&cluster);
    wait_until_protocol_level_active(&cluster);
    assert!(run_kvctl(&cluster, "status").contains("SAFE TO STOP"));
    assert_eq!(list_names(&cluster, "--after n8 --limit 1"), "n9");

    run_kvctl(&cluster, "cluster set --full-mesh-max 9 --yes");
    run_kvctl(&cluster, "check --require no-ops,ring-agreed,lag<1m --wait --timeout 60s");
    let status = run_kvctl(&cluster, "status");
    assert!(has_row(&status, &["ap", "c", "2/2"]), "{status}");
    assert!(status.contains("all nodes: kvctl") && !has_row(&status, &["n1"]), "{status}");
    let json: Value = serde_json::from_str(&run_kvctl(&cluster, "status -o json")).unwrap();
    let count = |field: &str| json["data"][field].as_array().unwrap().len();
    assert_eq!((count("nodes"), count("zones")), (10, 9));

    let page = run(cluster.kvctl(&["nodes", "list", "--limit", "2", "-o", "name"]));
    assert_eq!(to_string_lossy(&page.stdout), "n1\nn2\n");
    assert!(to_string_lossy(&page.stderr).contains("--limit 2 --after n2"));
    assert_eq!(list_names(&cluster, "--after n8"), "n9 n10");
    assert_eq!(list_names(&cluster, "--region us --zone b"), "n5");

    // The check must notice a dead co-replica before the failure detector does.
    cluster.nodes[4].kill();
    let check = run(cluster.kvctl(&["check", "--require", "safe-to-stop:n4"]));
    assert_eq!(check.status.code(), Some(11), "{}", to_string_lossy(&check.stdout));
    eventually("n5 to be unhealthy", || {
        (list_names(&cluster, "--unhealthy") == "n5").then_some(())
    });
    let status = run_kvctl(&cluster, "status");
    assert!(has_row(&status, &["us", "b", "0/1"]) && has_row(&status, &["n5"]), "{status}");

    cluster.nodes[4].start();
    run_kvctl(&cluster, "nodes wait n5 --for in-sync --timeout 60s");
    run_kvctl(&cluster, "check --require no-ops,safe-to-stop:n4 --wait --timeout 60s");
    eventually("n5 to recover", || list_names(&cluster, "--unhealthy").is_empty().then_some(()));
}
