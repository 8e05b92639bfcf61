//! Tests that the failure of DNS, of a disk block, or of a node's connection slots stops neither the
//! node nor the cluster, and that renewed certificates are loaded.

use super::sick_nodes::wait_for_status;
use proto::dial::Dial;
use rustix::process::Signal;
use std::io::Read;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};
use tests::faults::{Delays, Environment, Shim, SyscallFault};
use tests::http::{connect, send_request};
use tests::pki::{Ca, CertSpec};
use tests::process::{Cluster, Node, assign_own_address, run, run_ok, to_string_lossy};
use tests::redis::{RedisClient, enable_redis, redis_address};
use tests::topology::assert_exit_code;
use tests::{WAIT_TIMEOUT, eventually};

/// Returns a storage file of `node` whose name starts with `prefix`, and that contains `text`.
fn find_file(node: &Node, prefix: &str, text: &str) -> Option<PathBuf> {
    let files = std::fs::read_dir(node.data_dir.join("store")).unwrap();
    files.map(|entry| entry.unwrap().path()).find(|path| {
        path.file_name().unwrap().to_str().unwrap().starts_with(prefix)
            && std::fs::read(path)
                .is_ok_and(|bytes| memchr::memmem::find(&bytes, text.as_bytes()).is_some())
    })
}

fn to_name(address: &str) -> String {
    address.replace("127.0.0.1", "localhost")
}

/// Starts three nodes that address each other by host name.
fn start_cluster_with_host_names(env: &Environment) -> Cluster {
    let cluster = Cluster::start_blank_with(3, |node| {
        node.env = env.clone();
        node.env.push(("KVD_ADVERTISE", to_name(&node.address)));
    });
    let members = cluster.nodes.iter().map(|it| format!("{}={}", it.name, to_name(&it.address)));
    run_ok(
        cluster
            .kvctl(&["cluster", "init", "--name", "test", "--yes"])
            .with_args(&Vec::from_iter(members)),
    );
    cluster
}

#[test(long, needs(PRELOAD, LOCALHOST))]
fn node_counts_as_stopped_only_if_all_of_its_addresses_refuse_connections() {
    let dir = tempfile::tempdir().unwrap();
    let env = Shim::build(dir.path()).extra_ip_env("127.0.0.2");
    let mut cluster = start_cluster_with_host_names(&env);
    let check =
        |cluster: &Cluster| run(cluster.kvctl_via(0, &["check", "--require", "safe-to-stop:n2"]));
    cluster.wait_until_up(0, &["n1", "n2", "n3"]);
    cluster.nodes[1..].iter().for_each(|node| node.signal(Signal::STOP));
    cluster.wait_until_up(0, &["n1"]);
    assert_exit_code(&check(&cluster), 11);
    cluster.nodes[1..].iter_mut().for_each(|node| node.kill());
    assert_exit_code(&check(&cluster), 0);
}

#[test(long, needs(PRELOAD, LOCALHOST))]
fn nodes_reconnect_while_dns_is_slow_or_failing() {
    let dir = tempfile::tempdir().unwrap();
    let shim = Shim::build(dir.path());
    let mut cluster = start_cluster_with_host_names(&shim.adjustable_delays_env());
    for lookup_ms in [1500, -1] {
        shim.set_delays(Delays { lookup_ms, ..Delays::default() });
        assert!(cluster.nodes[1].stop().success());
        cluster.nodes[1].start();
        (0..3).for_each(|via| cluster.wait_until_up(via, &["n1", "n2", "n3"]));
        eventually("a write to reach every node", || {
            run(cluster.kvctl_via(1, &["put", "k", "v", "--w", "3"])).status.success().then_some(())
        });
        for address in [0, 2].map(|peer| &cluster.nodes[peer].address) {
            let entry = format!("{} {address}", to_name(address));
            eventually("n2 to persist the address", || {
                ["log-", "shard-"].iter().find_map(|it| find_file(&cluster.nodes[1], it, &entry))
            });
        }
    }
    wait_for_status(&cluster, 0, "n1 cannot resolve localhost:");
}

#[test(long, needs(PRELOAD, LOCALHOST))]
fn unrelated_blank_node_at_a_last_known_address_does_not_make_the_member_look_lost() {
    let dir = tempfile::tempdir().unwrap();
    let shim = Shim::build(dir.path());
    let mut cluster = start_cluster_with_host_names(&shim.adjustable_delays_env());
    cluster.wait_until_up(0, &["n1", "n2", "n3"]);
    cluster.nodes[2].kill();

    // In the first case, DNS has no record of n3. In the second, it still has the outdated one.
    let address = cluster.nodes[2].address.clone();
    for (lookup_ms, advertised) in [(-1, address.as_str()), (0, "other.invalid:7400")] {
        shim.set_delays(Delays { lookup_ms, ..Delays::default() });
        let wait_for_reason = |reason: &str| {
            eventually(&format!("n1 to report {reason:?}"), || {
                let shown = run(cluster.kvctl_via(0, &["nodes", "show", "n3", "-o", "json"]));
                let shown = to_string_lossy(&shown.stdout);
                assert!(!shown.contains("--dead --with n3=localhost"), "{shown}");
                shown.contains(reason).then_some(())
            });
        };
        wait_for_reason("refused");

        let mut stranger = Node::new(dir.path(), &format!("stranger{lookup_ms}"));
        stranger.address = address.clone();
        stranger.env.push(("KVD_ADVERTISE", advertised.into()));
        stranger.start();
        wait_for_reason("belongs to an unrelated node");
        assert!(!stranger.log().contains("replace n3"), "{}", stranger.log());
    }

    cluster.nodes[2].start();
    cluster.wait_until_up(0, &["n1", "n2", "n3"]);
}

/// Restarts n2, and fails its reads of the log segment that contains `value`. Also returns the name of
/// the segment.
fn make_unreadable(cluster: &mut Cluster, value: &str) -> (SyscallFault, String) {
    assert!(cluster.nodes[1].stop().success());
    cluster.nodes[1].start();
    (0..3).for_each(|via| cluster.wait_until_up(via, &["n1", "n2", "n3"]));
    let segment = find_file(&cluster.nodes[1], "log-", value).unwrap();
    let pid = cluster.nodes[1].pid();
    let fault = SyscallFault::fail_calls(pid, "pread64,preadv2", "EIO", Some(&segment));
    (fault, segment.file_name().unwrap().to_str().unwrap().into())
}

#[test(needs(STRACE))]
fn unreadable_value_is_repaired_from_other_replicas() {
    let mut cluster = Cluster::start(3);
    let value = "v".repeat(4000);
    run_ok(cluster.kvctl(&["put", "k", &value, "--w", "3"]));
    let (_fault, segment) = make_unreadable(&mut cluster, &value);
    let get = || run_ok(cluster.kvctl_via(1, &["get", "k"]));
    eventually("the value to be repaired", || {
        assert_eq!(get().trim_ascii(), value.as_bytes());
        cluster.nodes[1].log().contains("repaired corrupt record").then_some(())
    });
    assert!(cluster.nodes[1].log().contains(&format!("cannot read {segment} at offset")));
    assert_eq!(get().trim_ascii(), value.as_bytes());
}

#[test(long, needs(STRACE))]
fn unreadable_register_is_repaired_by_a_write_that_needs_its_vote() {
    let mut cluster = Cluster::start(3);
    run_ok(cluster.kvctl(&["keyspaces", "create", "locks", "--mode", "linearizable"]));
    run_ok(cluster.kvctl(&["check", "--require", "healthy,no-ops", "--wait"]));
    let value = "v".repeat(4000);
    let put = ["put", "k", &value, "--keyspace", "locks", "--blind", "--w", "3"];
    run_ok(cluster.kvctl(&put));
    let _fault = make_unreadable(&mut cluster, &value);
    run_ok(cluster.kvctl(&put));
    eventually("the register to be repaired", || {
        cluster.nodes[1].log().contains("repaired corrupt record").then_some(())
    });
}

#[test]
fn kvctl_connects_while_many_addresses_stall_their_handshakes() {
    let cluster = Cluster::start_tls_with(1, |_| {});
    let stall = |number: u16| {
        let dial = Dial { tls: None, from: Some([127, 0, 1, 1 + (number / 32) as u8].into()) };
        cluster.block_on(dial.stream(&cluster.nodes[0].address, WAIT_TIMEOUT)).unwrap()
    };
    let _stalled = Vec::from_iter((0..20 * 32).map(stall));
    let doctor = run(cluster.kvctl(&["doctor"]));
    assert!(
        to_string_lossy(&doctor.stdout)
            .contains("n1 has reached its limit of concurrent TLS handshakes")
    );
}

#[test]
fn probes_and_kvctl_work_at_the_connection_limit() {
    let cluster = Cluster::start_with(1, |node| {
        assign_own_address(node); // clients at a member's address count as peers
        enable_redis(node);
        node.env.push(("KVD_CONNECTIONS_MAX", "16".into()));
    });
    let (address, redis) = (&cluster.nodes[0].address, redis_address(&cluster.nodes[0]));
    let mut held = Vec::new();
    eventually("clients to use all connections", || {
        let mut client = RedisClient::connect(redis);
        match client.run("PING").as_str() {
            "PONG" => held.push(client),
            error => assert_eq!(error, "ERR max number of clients reached"),
        }
        (held.len() == 16).then_some(())
    });
    let mut rejection = String::new();
    connect(redis).read_to_string(&mut rejection).unwrap();
    assert_eq!(rejection, "-ERR max number of clients reached\r\n");

    // Connections that send nothing cannot use up the overflow slots.
    let _silent = [(); 200].map(|()| connect(address));
    eventually("kvctl to report the limit", || {
        let report = to_string_lossy(&run(cluster.kvctl(&["doctor"])).stdout);
        report.contains("n1 has reached its limit of 16 client connections").then_some(())
    });
    let get = |path| send_request(address, "GET", path, &[], b"").status;
    assert_eq!(["/healthz", "/readyz", "/v1/kv/default/k"].map(get), [200, 200, 429]);
    held.clear();
    eventually("a slot to be free", || (get("/v1/kv/default/k") == 404).then_some(()));
}

#[test(long)]
fn renewed_certificate_is_loaded_and_an_overdue_one_is_reported() {
    let cluster = Cluster::start_tls_with(1, |_| {});
    let (ca, certs) = (Ca::new("second"), cluster.dir().join("certs"));
    let bundle = std::fs::read_to_string(certs.join("ca.pem")).unwrap() + ca.pem();
    std::fs::write(certs.join("ca.pem"), bundle).unwrap();
    let not_before = SystemTime::now() - Duration::from_secs(86_400);
    ca.issue_certificate(&certs, "n1", &CertSpec { not_before, ..CertSpec::node("n1") });
    wait_for_status(&cluster, 0, "the certificate of n1 expires in");
    run_ok(cluster.kvctl(&["check", "--require", "healthy"]));

    std::fs::write(certs.join("n1-key.pem"), "not a key").unwrap();
    eventually("the invalid key to be reported", || {
        cluster.nodes[0].log().contains("keeping the current certificates").then_some(())
    });
    ca.issue_certificate(&certs, "n1", &CertSpec::node("n1"));
    eventually("the warning to clear", || {
        (!to_string_lossy(&run_ok(cluster.kvctl(&["status"]))).contains("expires")).then_some(())
    });
}
