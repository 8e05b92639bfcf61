//! Conditions of the nodes' disks, clocks, networks and certificates.

use super::observer::observe;
use super::{ALL_THREE, kvctl};
use kvd_conditions::Kind;
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use rustix::process::Signal;
use std::fs;
use std::net::TcpStream;
use std::time::Duration;
use tests::faults::{Delays, Mount, Shim};
use tests::net::with_private_network;
use tests::pki::{Ca, CertSpec};
use tests::process::{Cluster, reserve_address, run};
use tests::topology::wait_until_all_up;

#[test(needs(PROMTOOL, TMPFS))]
fn disk_fills_up() {
    let disk = Mount::tmpfs(1024);
    let cluster = Cluster::start_with(3, |node| {
        if node.name == "n3" {
            (node.data_dir, node.disk_full_percent) = (disk.path().join("data"), 95);
        }
    });
    let ballast = fs::File::create(disk.path().join("ballast")).unwrap();
    let leave_mib = |mib: u64| {
        let space = statvfs(disk.path()).unwrap();
        let bytes = space.f_bfree * space.f_frsize - (mib << 20);
        fallocate(&ballast, FallocateFlags::empty(), ballast.metadata().unwrap().len(), bytes)
            .unwrap();
    };
    leave_mib(120);
    observe(&cluster, 0).expect(Kind::DiskFilling, "n3", "ok", ALL_THREE);
    leave_mib(20);
    observe(&cluster, 0).expect(Kind::DiskFull, "n3", "degraded", &["n3"]);
    ballast.set_len(0).unwrap();
    observe(&cluster, 0).expect_cleared(Kind::DiskFull);
}

#[test(needs(PROMTOOL, PRELOAD))]
fn clock_is_wrong() {
    let dir = tempfile::tempdir().unwrap();
    let shim = Shim::build(dir.path());
    let mut env = Some(shim.adjustable_clock_env());
    let cluster = Cluster::start_with(3, |node| node.env.extend(env.take().unwrap_or_default()));
    wait_until_all_up(&cluster);
    shim.set_clock_offset(-3600);
    observe(&cluster, 1).expect(Kind::ClockSkew, "n1", "degraded", ALL_THREE);
    shim.set_clock_offset(0);
    observe(&cluster, 1).expect_cleared(Kind::ClockSkew);
}

#[test(needs(PROMTOOL, PRELOAD))]
fn disk_is_slow() {
    let dir = tempfile::tempdir().unwrap();
    let shim = Shim::build(dir.path());
    let mut env = Some(shim.adjustable_delays_env());
    let cluster = Cluster::start_with(3, |node| node.env.extend(env.take().unwrap_or_default()));
    wait_until_all_up(&cluster);
    shim.set_delays(Delays { sync_ms: 2000, ..Delays::default() });
    observe(&cluster, 1).expect(Kind::NodeSick, "n1", "degraded", &["n1"]);
}

#[test(long, needs(PROMTOOL, NETWORK))]
fn link_is_cut() {
    with_private_network(|net| {
        let cluster = net.start_cluster(3);
        wait_until_all_up(&cluster);
        net.cut(0, 2);
        observe(&cluster, 1).expect(Kind::LinkFault, "n3", "degraded", &["n1", "n3"]);
    });
}

#[test(needs(PROMTOOL))]
fn connection_limit_is_reached() {
    let cluster =
        Cluster::start_with(1, |node| node.env.push(("KVD_CONNECTIONS_MAX", "16".into())));
    let connect = |_| TcpStream::connect(&cluster.nodes[0].address).unwrap();
    let connections = Vec::from_iter((0..32).map(connect));
    tests::eventually("a rejection", || {
        cluster.nodes[0].log().contains("the limit of").then_some(())
    });
    drop(connections);
    observe(&cluster, 0).expect(Kind::ResourceShortage, "n1", "ok", &[]);
}

#[test(needs(PROMTOOL))]
fn one_node_loads_a_new_ca_and_an_expiring_certificate() {
    let mut cluster =
        Cluster::start_tls_with(3, |node| node.env.push(("KVD_METRICS_LISTEN", reserve_address())));
    let (ca, certs) = (Ca::new("new"), cluster.dir().join("certs"));
    let bundle = fs::read_to_string(certs.join("ca.pem")).unwrap() + ca.pem();
    // Each node would reload a shared file by itself.
    let own_bundle = certs.join("n1-ca.pem");
    fs::write(&own_bundle, &bundle).unwrap();
    assert!(cluster.nodes[0].stop().success());
    cluster.nodes[0].env.push(("KVD_TLS_CA", own_bundle.display().to_string()));
    cluster.nodes[0].start();
    observe(&cluster, 1).expect(Kind::TrustDiffers, "n1", "degraded", ALL_THREE);

    fs::write(certs.join("ca.pem"), bundle).unwrap();
    run(cluster.kvctl(&["certs", "reload"]));
    let mut spec = CertSpec::node("n1");
    spec.not_before -= Duration::from_secs(86_400);
    ca.issue_certificate(&certs, "n1", &spec);
    cluster.nodes[0].signal(Signal::HUP);
    observe(&cluster, 0).expect(Kind::CertificateExpiring, "n1", "ok", ALL_THREE);
}

/// n1 waits for replicas that do not respond, and is then paused until after the deadline. The request
/// is a get, because on a busy disk, a put could still be waiting for its local write.
#[test]
fn stalled_coordinator_does_not_blame_its_replicas() {
    let cluster = Cluster::start(3);
    kvctl(&cluster, 0, "put k v --w 3");
    let message = tests::try_three_times("a get during a stall", || {
        wait_until_all_up(&cluster);
        let client = cluster.client(0);
        let request =
            proto::v1::GetRequest { key: "k".into(), timeout_ms: 400, ..Default::default() };
        cluster.nodes[1..].iter().for_each(|node| node.signal(Signal::STOP));
        let stall = async {
            tokio::time::sleep(Duration::from_millis(200)).await;
            cluster.nodes[0].signal(Signal::STOP);
            tokio::time::sleep(Duration::from_millis(1000)).await; // the length of the fault
            cluster.nodes[0].signal(Signal::CONT);
        };
        let (get, ()) = cluster
            .block_on(async { tokio::join!(async { client.kv().get(request).await }, stall) });
        cluster.nodes[1..].iter().for_each(|node| node.signal(Signal::CONT));
        let message = get.unwrap_err().message().to_owned();
        if message.contains("this node stalled") { Ok(message) } else { Err(message) }
    });
    assert!(!message.contains("did not respond within"), "{message}");
}
