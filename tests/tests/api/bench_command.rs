//! Tests for `kvctl bench`.

use tests::process::{Cluster, run_ok};
use tests::topology::parse_json_output;

#[test(quick)]
fn bench_works_on_a_tls_cluster_over_grpc_and_http() {
    let cluster = Cluster::start_tls_with(3, |_| {});
    cluster.wait_until_up(0, &["n1", "n2", "n3"]);
    for protocol in ["grpc", "http"] {
        let mut args = "bench f --keys 20 --clients 3 --for 300ms --warm-up none --verify -o json"
            .split(' ')
            .collect::<Vec<_>>();
        args.extend((protocol == "http").then_some("--http"));
        let found = parse_json_output(&run_ok(cluster.kvctl(&args)));
        let data = &found["data"];
        assert_eq!(
            (data["protocol"].as_str(), &data["errors"]),
            (Some(protocol), &parse_json_output(b"[]"))
        );
        assert_eq!(data["nodes"].as_array().unwrap().len(), 3);
        let all = data["operations"].as_array().unwrap().last().unwrap();
        assert_ne!(all["answered"], "0", "{found:#}");
    }
}

#[test]
fn concurrent_puts_to_one_linearizable_key_all_succeed() {
    let cluster = Cluster::start(3);
    run_ok(cluster.kvctl(&["keyspaces", "create", "locks", "--mode", "linearizable"]));
    let bench = "bench put -k locks --keys 1 --clients 16 --for 1s --warm-up none -o json";
    let report = parse_json_output(&run_ok(cluster.kvctl(&Vec::from_iter(bench.split(' ')))));
    assert_eq!(report["data"]["errors"], parse_json_output(b"[]"));
}
