//! Tests for `kvctl bench`.

use tests::process::{Cluster, ok};
use tests::topology::json;

#[test]
fn a_secured_cluster_is_measured_over_either_protocol() {
    let cluster = Cluster::secured_with(3, |_| {});
    cluster.wait_until_up(0, &["n1", "n2", "n3"]);
    for protocol in ["grpc", "http"] {
        let mut args = "bench f --keys 20 --clients 3 --for 300ms --warm-up none --verify -o json"
            .split(' ')
            .collect::<Vec<_>>();
        args.extend((protocol == "http").then_some("--http"));
        let found = json(&ok(cluster.kvctl(&args)));
        let data = &found["data"];
        assert_eq!((data["protocol"].as_str(), &data["errors"]), (Some(protocol), &json(b"[]")));
        assert_eq!(data["nodes"].as_array().unwrap().len(), 3);
        let all = data["operations"].as_array().unwrap().last().unwrap();
        assert_ne!(all["answered"], "0", "{found:#}");
    }
}
