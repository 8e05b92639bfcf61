//! Tests `kvctl doctor` and the record of the last backup.

use tests::eventually;
use tests::http::send_request;
use tests::process::{Cluster, run, run_ok, to_string_lossy};
use tests::topology::{
    assert_exit_code, parse_json_output, wait_until_all_up, wait_until_protocol_level_active,
};

fn wait_for_findings(cluster: &Cluster, via: usize, expected: &[&str]) {
    eventually(&format!("the findings {expected:?}"), || {
        let output = run(cluster.kvctl_via(via, &["doctor", "--skip", "checked", "-o", "json"]));
        let report = parse_json_output(&output.stdout);
        let findings =
            report["data"]["rules"].as_array().unwrap().iter().filter(|it| it["fix"].is_string());
        let names = Vec::from_iter(findings.flat_map(|it| it["rule"].as_str()?.split('<').next()));
        assert_exit_code(&output, if names.is_empty() { 0 } else { 11 });
        // The free space of the test machine is unknown.
        names.iter().filter(|it| **it != "disk-headroom").eq(expected).then_some(())
    });
}

#[test]
fn findings_clear_when_they_are_fixed_and_only_complete_backups_count() {
    let mut cluster = Cluster::start(3);
    wait_until_protocol_level_active(&cluster);
    let kvctl =
        |cluster: &Cluster, line: &str| run(cluster.kvctl(&Vec::from_iter(line.split(' '))));
    let backup = format!("backup create {}/backups", cluster.dir().display());
    assert_exit_code(&kvctl(&cluster, "keyspaces create all --w 3"), 0);
    wait_for_findings(&cluster, 0, &["fault-tolerant", "zone-spread", "backup"]);
    for line in [
        "quorum set -k all --w 2 --yes",
        "nodes set n1 --zone a --yes",
        "nodes set n2 --zone b --yes",
        &backup,
        "keyspaces truncate all --yes --force=data-loss",
    ] {
        assert_exit_code(&kvctl(&cluster, line), 0);
    }
    wait_for_findings(&cluster, 2, &[]);
    let report = to_string_lossy(&kvctl(&cluster, "doctor").stdout);
    assert!(
        report.contains("WARN  certs\n  why  n1 uses neither TLS nor access control"),
        "{report}"
    );
    assert_exit_code(&kvctl(&cluster, "check --require certs>14d"), 0);
    assert_exit_code(&kvctl(&cluster, "check --require backup<1ms"), 11);

    run_ok(cluster.kvctl(&["keyspaces", "create", "new"]));
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    cluster.nodes[0].start();
    assert!(!kvctl(&cluster, &backup).status.success());
    wait_for_findings(&cluster, 0, &["healthy", "gc-unblocked", "backup"]);
    let metrics =
        to_string_lossy(&send_request(&cluster.nodes[0].address, "GET", "/metrics", &[], b"").body);
    assert_eq!(metrics.matches("kvd_keyspace_backup_timestamp_seconds{").count(), 2);
    assert!(metrics.contains("kvd_keyspace_backup_missing{keyspace=\"new\"} 1"), "{metrics}");
    assert!(metrics.contains("kvd_keyspace_backup_missing{keyspace=\"all\"} 0"), "{metrics}");
}

#[test]
fn protocol_cap_on_every_node_is_reported_until_it_is_removed() {
    let mut cluster =
        Cluster::start_with(2, |node| node.env.push(("KVD_PROTOCOL_LEVEL_MAX", "12".into())));
    let check = ["check", "--require", "same-version"];
    for index in 0..2 {
        wait_until_all_up(&cluster);
        let output = run(cluster.kvctl_via(index, &check));
        assert_exit_code(&output, 11);
        let report = to_string_lossy(&output.stdout);
        let expected = format!("n{} is capped at protocol level 12", index + 1);
        assert!(report.contains(&expected), "{report}");

        let node = &mut cluster.nodes[index];
        node.kill();
        node.env.retain(|(name, _)| *name != "KVD_PROTOCOL_LEVEL_MAX");
        node.start();
    }
    run_ok(cluster.kvctl(&[&check[..], &["--wait"]].concat()));
}

#[test]
fn key_that_would_prevent_a_restart_is_reported() {
    let cluster = Cluster::start_tls_with(3, |_| {});
    cluster.wait_until_up(0, &["n1", "n2", "n3"]);
    let (_, key) = cluster.nodes[1].env.iter().find(|(name, _)| *name == "KVD_TLS_KEY").unwrap();
    std::fs::write(key, "truncated").unwrap();
    let report = to_string_lossy(&run(cluster.kvctl(&["doctor"])).stdout);
    assert!(report.contains("WARN  certs\n  why  n2 could not restart: "), "{report}");
    let list = to_string_lossy(&run_ok(cluster.kvctl(&["certs", "list", "-o", "tsv"])));
    assert_eq!(list.lines().filter(|line| line.contains(key.as_str())).count(), 1, "{list}");
}
