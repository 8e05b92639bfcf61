//! Tests the clients behind a gRPC proxy that responds with its own error pages.

use super::nginx::{NGINX, Nginx};
use tests::process::{Cluster, Kvctl, reserve_address, run, run_ok, to_string_lossy};
use tests::topology::{assert_exit_code, parse_json_output};

#[test(needs(NGINX))]
fn every_failed_proxy_is_skipped() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0].address;
    let without_upstream = Nginx::start_grpc(&reserve_address(), "");
    let [unavailable, timed_out] = [503, 504]
        .map(|code| Nginx::start_grpc(node, &format!("location /kvd {{ return {code}; }}")));
    let endpoints = [&without_upstream.address, &unavailable.address, &timed_out.address, node];
    let list = endpoints.map(String::as_str).join(",");
    let kvctl = |args: &[&str]| to_string_lossy(&run_ok(Kvctl::new(cluster.dir(), &list, args)));

    kvctl(&["put", "k", "v"]);
    assert_eq!(kvctl(&["get", "k"]), "v");
    assert_eq!(kvctl(&["incr", "n"]), "1\n");
    assert_eq!(kvctl(&["nodes", "list", "-o", "name"]), "n1\n");
    assert!(kvctl(&["watch", "k", "--count", "0"]).contains("put     k  v"));
    cluster.block_on(async {
        let keyspace = kvd_client::Client::connect(endpoints).await.unwrap().keyspace("default");
        assert!(keyspace.get("k").await.unwrap().exists());
    });
}

#[test(needs(NGINX))]
fn write_that_a_proxy_fails_has_an_unknown_outcome() {
    let cluster = Cluster::start(1);
    let failing = "location /kvd.v1.Kv/Put { return 502; } location /kvd.v1.Kv/Add { return 503; }";
    let proxy = Nginx::start_grpc(&cluster.nodes[0].address, failing);
    for args in [&["-o", "json", "put", "k", "v"][..], &["-o", "json", "incr", "n"]] {
        let output = run(Kvctl::new(cluster.dir(), &proxy.address, args));
        assert_exit_code(&output, 6);
        let error = &parse_json_output(&output.stderr)["error"];
        assert_eq!(error["outcome"], "unknown", "{error}");
        assert!(error["why"].as_str().unwrap().contains("proxy"), "{error}");
    }
}

#[test(needs(NGINX))]
fn proxy_that_denies_access_is_not_an_internal_error() {
    let home = tempfile::tempdir().unwrap();
    let proxy = Nginx::start_grpc(&reserve_address(), "location /kvd { return 403; }");
    assert_exit_code(&run(Kvctl::new(home.path(), &proxy.address, &["get", "k"])), 10);
}
