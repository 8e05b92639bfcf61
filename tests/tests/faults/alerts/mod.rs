//! Causes the failure behind each supplied alert, while a real Prometheus server evaluates the
//! unmodified rules. Every test first checks that a healthy cluster raises no alert.
//! `faults::conditions` tests the alert of each condition.

mod prometheus;

use futures_util::future::join_all;
use prometheus::{PROMETHEUS, Prometheus, RULES};
use proto::v1::PutRequest;
use rustix::process::Signal;
use std::fs;
use std::time::Duration;
use tests::faults::Shim;
use tests::http::send_request;
use tests::pki::{Ca, CertSpec};
use tests::process::{Cluster, Node, reserve_address, run_ok};
use tests::sources::read_workspace_file;

#[test]
fn every_alert_has_a_test() {
    let rules = read_workspace_file(RULES);
    let alerts = Vec::from_iter(rules.lines().filter_map(|it| it.trim().strip_prefix("- alert: ")));
    assert!(!alerts.is_empty());
    for alert in alerts {
        assert!(include_str!("mod.rs").contains(&format!("(\"{alert}\", ")), "{alert} has no test");
    }
}

#[test(needs(PROMETHEUS))]
fn node_with_an_empty_volume_raises_alerts_until_it_is_replaced() {
    let mut cluster = Cluster::start(3);
    let prometheus = Prometheus::watch(&cluster);
    cluster.nodes[2].kill();
    fs::remove_dir_all(&cluster.nodes[2].data_dir).unwrap();
    cluster.nodes[2].start();
    let n3 = &cluster.nodes[2].address;
    prometheus.expect(&[
        ("KvdConditionCritical", &format!("NODE_EMPTY is active on {n3}")),
        ("KvdNodeNotReady", n3),
    ]);
    (0..2).for_each(|via| cluster.wait_until_up(via, &["n1", "n2"]));
    let with = format!("n3={n3}");
    let replace =
        ["nodes", "replace", "n3", "--dead", "--with", &with, "--force=data-loss", "--yes"];
    run_ok(cluster.kvctl(&replace));
    prometheus.wait_until_quiet();
}

#[test(needs(PROMETHEUS, PRELOAD))]
fn wrong_clock_raises_an_alert_until_it_is_corrected() {
    let dir = tempfile::tempdir().unwrap();
    let shim = Shim::build(dir.path());
    let mut env = Some(shim.adjustable_clock_env());
    let cluster = Cluster::start_with(3, |node| node.env.extend(env.take().unwrap_or_default()));
    let prometheus = Prometheus::watch(&cluster);
    shim.set_clock_offset(-3600);
    let summary = format!("CLOCK_SKEW is active on {}", cluster.nodes[0].address);
    prometheus.expect(&[("KvdConditionWarning", &summary)]);
    shim.set_clock_offset(0);
    prometheus.wait_until_quiet();
}

#[test(needs(PROMETHEUS))]
fn lost_quorum_raises_alerts() {
    let mut cluster = Cluster::start(2);
    let prometheus = Prometheus::watch(&cluster);
    cluster.nodes[1].kill();
    let expected = [
        ("KvdNodeDown", cluster.nodes[1].address.as_str()),
        ("KvdNodeUnreachable", "n2 is down"),
        ("KvdConditionCritical", "QUORUM_UNAVAILABLE"),
        ("KvdRequestsFail", "100% of client requests"),
    ];
    prometheus.expect_during(&expected, || {
        let put = send_request(&cluster.nodes[0].address, "PUT", "/v1/kv/default/k", &[], b"v");
        assert!(put.status >= 500, "{put:?}");
    });
}

#[test(needs(PROMETHEUS))]
fn stalling_replica_under_load_raises_alerts() {
    let cluster = Cluster::start(2);
    let prometheus = Prometheus::watch(&cluster);
    let clients: Vec<_> = (0..8).map(|_| cluster.client(0)).collect();
    let expected = [("KvdSlow", "put requests"), ("KvdOverloaded", &cluster.nodes[0].address)];
    prometheus.expect_during(&expected, || {
        let puts = (0..2000).map(|number| {
            let (key, value) = (format!("k{number}").into(), "v".into());
            let request = PutRequest { key, value, replace: true, ..Default::default() };
            clients[number % clients.len()].call(request, Some(Duration::from_secs(10)))
        });
        // Every put needs n2, so requests accumulate on n1 for the duration of the stall.
        cluster.nodes[1].signal(Signal::STOP);
        cluster.block_on(async {
            let stall = async {
                tokio::time::sleep(Duration::from_secs(1)).await;
                cluster.nodes[1].signal(Signal::CONT);
            };
            tokio::join!(join_all(puts), stall)
        });
    });
}

#[test(needs(PROMETHEUS, PRELOAD))]
fn region_outage_and_its_backlog_raise_alerts() {
    let dir = tempfile::tempdir().unwrap();
    let past = Shim::build(dir.path()).clock_offset_seconds_env(-20 * 60);
    let mut cluster = Cluster::start_in_regions(&["eu", "us"], |node| {
        node.env = past.clone();
        node.env.push(("KVD_REPAIR_EVERY", "off".into()));
    });
    let prometheus = Prometheus::watch(&cluster);
    cluster.nodes[1].kill();
    cluster.wait_until_up(0, &["n1"]);
    run_ok(cluster.kvctl_via(0, &["put", "k", "v"]));
    tests::eventually("n1 to store a hint", || {
        let metrics = send_request(&cluster.nodes[0].address, "GET", "/metrics", &[], b"");
        String::from_utf8_lossy(&metrics.body)
            .contains("kvd_hint_keys{peer=\"n2\"} 1")
            .then_some(())
    });
    // Restarting with the real clock makes the outage 20 minutes old.
    assert!(cluster.nodes[0].stop().success());
    cluster.nodes.iter_mut().for_each(|node| node.env.retain(|it| !past.contains(it)));
    cluster.nodes[0].start();
    prometheus.expect(&[
        ("KvdConditionCritical", "REGION_UNREACHABLE"),
        ("KvdRegionBehind", "Region us"),
    ]);

    run_ok(cluster.kvctl_via(0, &["hints", "pause", "--node", "n1"]));
    cluster.nodes[1].start();
    prometheus.expect(&[("KvdBehind", &cluster.nodes[1].address)]);
    run_ok(cluster.kvctl_via(0, &["hints", "resume"]));
    prometheus.wait_until_quiet();
}

#[test(needs(PROMETHEUS))]
fn wiped_database_that_cannot_recover_raises_an_alert() {
    let mut cluster = Cluster::start(3);
    let prometheus = Prometheus::watch(&cluster);
    // Recovery needs every other replica.
    cluster.nodes[1..].iter_mut().for_each(Node::kill);
    fs::remove_dir_all(cluster.nodes[1].data_dir.join("store")).unwrap();
    cluster.nodes[1].start();
    prometheus.expect(&[("KvdLostData", &cluster.nodes[1].address)]);
    cluster.nodes[2].start();
    prometheus.wait_until_quiet();
}

#[test(needs(PROMETHEUS))]
fn expiring_certificate_raises_an_alert() {
    let metrics = reserve_address();
    let cluster =
        Cluster::start_tls_with(1, |node| node.env.push(("KVD_METRICS_LISTEN", metrics.clone())));
    let prometheus = Prometheus::watch_targets(std::slice::from_ref(&metrics));
    let (ca, certs) = (Ca::new("short-lived"), cluster.dir().join("certs"));
    fs::write(certs.join("ca.pem"), ca.pem()).unwrap();
    let mut spec = CertSpec::node("n1");
    spec.not_before -= Duration::from_secs(86_400);
    ca.issue_certificate(&certs, "n1", &spec);
    cluster.nodes[0].signal(Signal::HUP);
    prometheus.expect(&[("KvdCertificateEnds", &metrics)]);
}

#[test(needs(PROMETHEUS))]
fn expiring_ca_that_only_one_node_has_loaded_raises_alerts() {
    let mut metrics = Vec::new();
    let cluster = Cluster::start_tls_with(2, |node| {
        let address = reserve_address();
        node.env.push(("KVD_METRICS_LISTEN", address.clone()));
        metrics.push(address);
    });
    let prometheus = Prometheus::watch_targets(&metrics);
    let (ca, certs) =
        (Ca::create_root(&CertSpec::client("short-lived")), cluster.dir().join("certs"));
    let bundle = fs::read_to_string(certs.join("ca.pem")).unwrap() + ca.pem();
    fs::write(certs.join("ca.pem"), bundle).unwrap();
    run_ok(cluster.kvctl(&["certs", "reload", "--node", "n2"]));
    prometheus.expect(&[("KvdConditionLasting", "TRUST_DIFFERS")]);
    let mut spec = CertSpec::node("n1");
    spec.not_after += Duration::from_secs(365 * 86_400);
    ca.issue_certificate(&certs, "n1", &spec);
    cluster.nodes[0].signal(Signal::HUP);
    prometheus.expect(&[("KvdCertificateEnds", &metrics[0])]);
}

#[test(needs(PROMETHEUS))]
fn old_backup_raises_an_alert_until_the_next_one() {
    let (cluster, dir) = (Cluster::start(2), tempfile::tempdir().unwrap());
    let prometheus = Prometheus::watch(&cluster);
    let old = proto::v1::RecordBackupRequest {
        keyspaces: vec!["default".into()],
        duration_ms: 48 * 3_600_000,
    };
    cluster.block_on(cluster.client(0).call(old, None)).unwrap();
    prometheus.expect(&[("KvdBackupOverdue", "last complete backup of keyspace default")]);
    run_ok(cluster.kvctl(&["backup", "create", dir.path().to_str().unwrap()]));
    prometheus.wait_until_quiet();
}
