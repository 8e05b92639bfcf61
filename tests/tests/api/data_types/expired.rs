//! Tests that expired values never block a write.

use tests::eventually;
use tests::http::send_request;
use tests::process::{Cluster, run_ok};
use tests::topology::{wait_until_all_up, wait_until_healed, wait_until_protocol_level_active};

#[test]
fn key_stays_writable_while_its_expired_values_cannot_be_checked() {
    let mut cluster = Cluster::start_in_regions(&["eu", "us"], |_| {});
    run_ok(cluster.kvctl(&["keyspaces", "create", "both", "--regions", "eu=1,us=1"]));
    run_ok(cluster.kvctl(&["check", "--require", "no-ops", "--wait"]));
    wait_until_protocol_level_active(&cluster);
    cluster.nodes[1].kill();
    cluster.wait_until_up(0, &["n1"]);
    let (address, path) = (cluster.nodes[0].address.clone(), "/v1/kv/both/k?timeout=30s");
    let put = |ttl, value: &[u8]| {
        let headers = [("kvd-context", "kvc1."), ("kvd-ttl", ttl)];
        let response = send_request(&address, "PUT", path, &headers, value);
        assert_eq!(response.status, 204, "{}", response.json());
    };
    (0..1100).for_each(|_| put("1ms", b"v"));
    (0..40).for_each(|_| put("1ms", &vec![0; 1 << 20]));
    put("1h", b"last");
    cluster.nodes[1].start();
    wait_until_all_up(&cluster);
    wait_until_healed(&cluster);
    eventually("the other region to have the last value", || {
        let response = send_request(&cluster.nodes[1].address, "GET", path, &[], b"");
        (response.body == b"last").then_some(())
    });
}
