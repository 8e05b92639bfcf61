//! Tests `kvctl clients` and the Traffic view.

use super::tokens::Tokens;
use std::process::Command;
use tests::eventually;
use tests::http::send_request;
use tests::process::{Cluster, binary_path, run, run_ok, to_string_lossy};
use tests::redis::{RedisClient, create_database, enable_redis};
use tests::topology::{assert_exit_code, parse_json_output, wait_until_protocol_level_active};

fn kvtop(cluster: &Cluster) -> Command {
    let mut kvtop = Command::new(binary_path("kvtop"));
    kvtop.env_clear().args([
        "--once",
        "--view",
        "traffic",
        "--size",
        "160x45",
        "--endpoint",
        &cluster.nodes[0].address,
    ]);
    kvtop
}

#[test]
fn every_transport_is_reported_through_another_node_and_keys_are_escaped() {
    let mut cluster = Cluster::start_with(3, enable_redis);
    create_database(&cluster, 0, "--mode linearizable", "");
    wait_until_protocol_level_active(&cluster);
    run_ok(cluster.kvctl(&["keyspaces", "create", "limited", "--rate-max", "1"]));
    cluster.nodes[2].kill();
    let mut redis = RedisClient::select(&cluster.nodes[1], 0);
    redis.check_error("EVAL return 0", "--scripts");
    redis.call(&["SET", "big\x1b[2J", &"x".repeat(9000)]);
    let batch = "{\"key\":\"k\"}\n".repeat(100);
    eventually("the load to be reported", || {
        for path in ["/v1/kv/default", "/v1/kv/limited", "/v1/kv/limited"] {
            send_request(&cluster.nodes[1].address, "POST", path, &[], batch.as_bytes());
        }
        run(cluster.kvctl_via(1, &["-k", "absent", "get", "k"]));
        let output = run(cluster.kvctl_via(0, &["clients", "-o", "json"]));
        assert_exit_code(&output, 12); // n3 is down
        let report = parse_json_output(&output.stdout)["data"].clone();
        assert_eq!([&report["nodes_reporting"], &report["large_keys"][0]["bytes"]], [2, 9000]);
        let has = |keyspace: &str, rate: &str| {
            report["clients"]
                .as_array()
                .unwrap()
                .iter()
                .any(|it| it["keyspace"] == keyspace && it[rate].as_f64() > Some(0.0))
        };
        (has("default", "requests_per_second")
            && has("limited", "throttled_per_second")
            && has("", "errors_per_second")
            && report["hot_keys"][0]["key"] == "k")
            .then_some(())
    });
    for output in
        [run(cluster.kvctl(&["clients"])).stdout, kvtop(&cluster).output().unwrap().stdout]
    {
        let text = to_string_lossy(&output);
        assert!(
            text.contains("kvctl redis map 0 db0 --scripts")
                && text.contains(r"big\x1b[2J")
                && !text.contains('\x1b'),
            "{text}"
        );
    }
    redis.check_error("EVAL return 0", "--scripts");
    assert!(
        to_string_lossy(&run_ok(cluster.kvctl_via(1, &["status"])))
            .contains("Redis commands are being rejected")
    );
}

#[test]
fn report_follows_access_control_and_names_tokens() {
    let tokens = Tokens::create();
    let cluster = Cluster::start_tls_with(1, |node| {
        tokens.configure(node);
        node.env.push(("KVD_LOG_SLOW_MS", "1".into()));
    });
    run_ok(cluster.kvctl(&["keyspaces", "create", "secret", "--n", "1"]));
    eventually("a slow request", || {
        run_ok(
            tokens
                .kvctl(&cluster, "ops", &["-k", "secret", "put", "secret-key"])
                .stdin(&vec![1; 4 << 20]),
        );
        let report = parse_json_output(&run_ok(cluster.kvctl(&["clients", "-o", "json"])));
        let slow = &report["data"]["slow_requests"][0];
        (slow["key"] == "secret-key" && slow["client"] == "token:ops").then_some(())
    });
    run_ok(tokens.kvctl(&cluster, "app", &["put", "open-key", "v"]));
    let text = to_string_lossy(&run_ok(tokens.kvctl(&cluster, "app", &["clients", "-o", "json"])));
    assert!(text.contains("open-key") && !text.contains("secret"), "{text}");

    tokens.write_access_file(&["ops"]);
    run_ok(cluster.kvctl(&["certs", "reload"]));
    let output = kvtop(&cluster)
        .arg("--token-file")
        .arg(tokens.path("app"))
        .arg("--tls-ca")
        .arg(cluster.files.ca.as_ref().unwrap())
        .output()
        .unwrap();
    assert_exit_code(&output, 10);
    assert!(to_string_lossy(&output.stderr).contains("access denied"));
}
