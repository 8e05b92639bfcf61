//! Tests the rate limit and the size limit of a keyspace through every transport and tool.

use proto::v1::OpState;
use serde_json::{Value, json};
use std::process::Command;
use std::time::Duration;
use tests::http::send_request;
use tests::process::{Cluster, Kvctl, Node, binary_path, run, run_ok, to_string_lossy};
use tests::redis::{RedisClient, create_database, enable_redis};
use tests::topology::{
    assert_exit_code, fetch_op_status, make_add_change, make_quorum_change, parse_json_output,
    request_plan, try_apply_plan, wait_until_protocol_level_active,
};
use tests::{assert_throughout, eventually};

fn kvctl(cluster: &Cluster, command: &str) -> Kvctl {
    cluster.kvctl(&Vec::from_iter(command.split(' ')))
}

fn show(cluster: &Cluster, name: &str) -> Value {
    parse_json_output(&run_ok(kvctl(cluster, &format!("keyspaces show {name} -o json"))))["data"]
        .clone()
}

fn limits(cluster: &Cluster, name: &str) -> Value {
    let shown = show(cluster, name);
    json!([shown["rate_max"], shown["size_max_bytes"]])
}

fn metrics(address: &str) -> String {
    to_string_lossy(&send_request(address, "GET", "/metrics", &[], b"").body)
}

#[test]
fn full_keyspace_rejects_only_new_data_and_can_be_restored() {
    let cluster = Cluster::start_with(4, enable_redis);
    create_database(&cluster, 0, "--mode linearizable", "--scripts");
    create_database(&cluster, 1, "--conflicts newest", "");
    wait_until_protocol_level_active(&cluster);
    for name in ["default", "db0", "db1"] {
        run_ok(kvctl(&cluster, &format!("-k {name} put large {}", "x".repeat(9000))));
        run_ok(kvctl(&cluster, &format!("keyspaces set {name} --size-max 1KiB --yes")));
        for node in &cluster.nodes {
            let line = format!("kvd_keyspace_full{{keyspace=\"{name}\"}} 1");
            eventually("the keyspace to be full", || {
                metrics(&node.address).contains(&line).then_some(())
            });
            let response =
                send_request(&node.address, "PUT", &format!("/v1/kv/{name}/k"), &[], b"v");
            assert_eq!(
                (response.status, &response.json()["outcome"]),
                (507, &json!("not_applied"))
            );
        }
        assert_exit_code(&run(kvctl(&cluster, &format!("-k {name} put k v"))), 8);
        let batch = ["{'key':'k','value':'v'}", "{'key':'j','delete':true}", "{'key':'large'}"]
            .join("\n")
            .replace('\'', "\"");
        let response = send_request(
            &cluster.nodes[0].address,
            "POST",
            &format!("/v1/kv/{name}"),
            &[],
            batch.as_bytes(),
        );
        let codes = Vec::from_iter(
            to_string_lossy(&response.body)
                .lines()
                .map(|it| parse_json_output(it.as_bytes())["error"]["code"].clone()),
        );
        assert_eq!(json!(codes), json!(["KEYSPACE_FULL", null, null]));
    }
    let rows = cluster.dir().join("rows.csv");
    std::fs::write(&rows, String::from_iter((0..50_000).map(|it| format!("k{it},v\n")))).unwrap();
    let output = run(kvctl(&cluster, &format!("load {} --key k0 --parallel 8", rows.display())));
    assert!(!output.status.success() && to_string_lossy(&output.stdout).lines().count() <= 8);
    assert_exit_code(&run(kvctl(&cluster, "incr n")), 8);
    for (database, commands) in
        [(0, &["SET k v", "INCR n", "APPEND large x"][..]), (1, &["SET k v"])]
    {
        let mut redis = RedisClient::select(&cluster.nodes[3], database);
        commands.iter().for_each(|command| redis.check_error(command, "OOM keyspace"));
        redis.check("EXPIRE large 3600", "1");
        redis.check("STRLEN large", "9000");
    }
    let mut kvtop = Command::new(binary_path("kvtop"));
    kvtop.env("HOME", cluster.dir()).args(["--endpoint", &cluster.nodes[0].address]);
    let frame = to_string_lossy(
        &kvtop.args(["--once", "--view", "keyspaces", "--size", "120x30"]).output().unwrap().stdout,
    );
    assert!(frame.contains("1KiB (full)"), "{frame}");

    let backups = cluster.dir().join("backups").display().to_string();
    run_ok(kvctl(&cluster, &format!("-k default backup create {backups}")));
    run_ok(kvctl(&cluster, &format!("-k default backup restore {backups} --into copy --yes")));
    assert_eq!(run_ok(kvctl(&cluster, "-k copy get large")).len(), 9000);
    assert_eq!(limits(&cluster, "copy"), json!([null, "1024"]));

    let mut redis = RedisClient::select(&cluster.nodes[3], 0);
    redis.check("DEL large", "1");
    eventually("a delete to free space", || (redis.run("SET k v") == "OK").then_some(()));
    run_ok(kvctl(&cluster, "keyspaces truncate default --yes --force=data-loss"));
    run_ok(kvctl(&cluster, "put k v"));
    assert_eq!(limits(&cluster, "default"), json!([null, "1024"]));
}

#[test]
fn size_limit_counts_the_bytes_of_rare_large_values() {
    let mut cluster = Cluster::start(1);
    wait_until_protocol_level_active(&cluster);
    run_ok(kvctl(&cluster, "keyspaces set default --size-max 1GiB --yes"));
    let rows = cluster.dir().join("rows.csv");
    std::fs::write(&rows, String::from_iter((0..=20_000).map(|key| format!("k{key},v\n"))))
        .unwrap();
    run_ok(kvctl(&cluster, &format!("load {} --key k0", rows.display())));

    const LARGE: usize = 900_000;
    let put = |cluster: &Cluster, key: &str, ttl: &str| {
        run_ok(
            kvctl(cluster, &format!("put {key} --value-file - --ttl {ttl}"))
                .stdin(&vec![b'x'; LARGE]),
        );
    };
    let live_bytes = |cluster: &Cluster| {
        show(cluster, "default")["usage"]["live_bytes"].as_str()?.parse::<usize>().ok()
    };
    let expect_bytes = |cluster: &Cluster, expected: usize| {
        eventually(&format!("the keyspace to have about {expected} bytes"), || {
            (live_bytes(cluster)?.abs_diff(expected) < LARGE / 10).then_some(())
        });
    };
    let small = eventually("the small values to be counted", || {
        let keys =
            show(&cluster, "default")["usage"]["live_keys"].as_str()?.parse::<u32>().unwrap();
        live_bytes(&cluster).filter(|_| keys.abs_diff(20_000) < 2000)
    });
    assert!((20_000 * 30..20_000 * 200).contains(&small), "{small}");

    ["a", "b", "c"].iter().for_each(|key| put(&cluster, key, "0"));
    put(&cluster, "d", "1h");
    expect_bytes(&cluster, small + 4 * LARGE);

    cluster.nodes[0].kill();
    cluster.nodes[0].start();
    expect_bytes(&cluster, small + 4 * LARGE);

    run_ok(kvctl(&cluster, "delete a"));
    put(&cluster, "b", "1s");
    expect_bytes(&cluster, small + 2 * LARGE);
}

#[test(slow)]
fn copies_that_rebalancing_adds_or_drops_do_not_count_toward_the_size() {
    let mut cluster = Cluster::start(3);
    wait_until_protocol_level_active(&cluster);
    run_ok(kvctl(&cluster, "keyspaces create sampled"));
    run_ok(kvctl(&cluster, "keyspaces set default --size-max 1GiB --yes"));
    let rows = cluster.dir().join("rows.csv");
    std::fs::write(&rows, String::from_iter((0..=3000).map(|key| format!("k{key},v\n")))).unwrap();
    let figure = |cluster: &Cluster, name: &str, field: &str| {
        show(cluster, name)["usage"][field].as_str()?.parse::<u64>().ok()
    };
    for name in ["default", "sampled"] {
        run_ok(kvctl(&cluster, &format!("load -k {name} {} --key k0", rows.display())));
        eventually("all keys to be counted", || {
            (figure(&cluster, name, "live_keys") == Some(3000)).then_some(())
        });
    }
    let limit = figure(&cluster, "default", "live_bytes").unwrap() * 4 / 3;
    run_ok(kvctl(&cluster, &format!("keyspaces set default --size-max {limit}B --yes")));

    for name in ["n4", "n5", "n6"] {
        cluster.nodes.push(Node::new(cluster.dir(), name));
        cluster.nodes.last_mut().unwrap().start();
    }
    let client = cluster.client(0);
    let additions = cluster.nodes[3..].iter().map(|node| make_add_change(node, "", 0)).collect();
    for changes in [additions, vec![make_quorum_change("default", 2, 2, 2)]] {
        let plan = request_plan(&cluster, &client, changes);
        let op = try_apply_plan(&cluster, &client, &plan, &["data-loss"]).unwrap();
        let assert_size_is_right = || {
            run_ok(kvctl(&cluster, "put k1 v"));
            for name in ["default", "sampled"] {
                let keys = figure(&cluster, name, "live_keys");
                assert!(keys.is_none_or(|keys| keys < 3450), "{name} has {keys:?} keys");
            }
        };
        eventually("the operation to finish", || {
            assert_size_is_right();
            fetch_op_status(&cluster, &client, &op.id).filter(|op| op.state() == OpState::Done)
        });
        // The limit reacts to the nodes' reports within three seconds.
        assert_throughout(Duration::from_secs(4), assert_size_is_right);
    }
    eventually("the count to be exact", || {
        (figure(&cluster, "default", "live_keys") == Some(3000)).then_some(())
    });
}

#[test]
fn rate_limit_rejects_excess_requests_and_slows_down_bulk_commands() {
    let cluster = Cluster::start_with(3, enable_redis);
    wait_until_protocol_level_active(&cluster);
    create_database(&cluster, 0, "--conflicts newest --rate-max 1", "");
    let address = &cluster.nodes[0].address;
    // This batch uses up the node's share for many minutes.
    let batch = "{\"key\":\"k\"}\n".repeat(1000);
    assert_eq!(send_request(address, "POST", "/v1/kv/db0", &[], batch.as_bytes()).status, 200);
    let response = send_request(address, "PUT", "/v1/kv/db0/k", &[], b"v");
    assert_eq!((response.status, &response.json()["outcome"]), (429, &json!("not_applied")));
    assert!(response.header("retry-after").parse::<u32>().unwrap() > 500, "{response:?}");
    RedisClient::select(&cluster.nodes[0], 0)
        .check_error("GET k", "TRYAGAIN keyspace db0 has exceeded");
    let metrics = metrics(address);
    assert!(
        metrics.contains("kvd_keyspace_throttled_total{keyspace=\"db0\"} 2")
            && !metrics.contains("code=\"OVERLOADED\""),
        "{metrics}"
    );
    run_ok(kvctl(&cluster, "put k unaffected"));

    run_ok(kvctl(&cluster, "keyspaces set db0 --rate-max 100 --yes"));
    let rows = cluster.dir().join("rows.csv");
    std::fs::write(&rows, String::from_iter((0..=800).map(|it| format!("k{it},v\n")))).unwrap();
    run_ok(kvctl(&cluster, &format!("-k db0 load {} --key k0", rows.display())));
    assert_eq!(to_string_lossy(&run_ok(kvctl(&cluster, "-k db0 dump"))).lines().count(), 800);
}

#[test]
fn limits_can_be_declared_and_undone() {
    let cluster = Cluster::start(3);
    wait_until_protocol_level_active(&cluster);
    let [file, plan] =
        ["topology.toml", "plan.json"].map(|it| cluster.dir().join(it).display().to_string());
    let write = |settings: &str| {
        std::fs::write(&file, format!("[[keyspaces]]\nname = 'logs'\n{settings}")).unwrap()
    };
    let first = json!([500, "2000000000000"]);
    for (id, settings, expected) in [
        ("a", "rate_max = 500\nsize_max = '2TB'", &first),
        ("b", "rate_max = 'none'", &json!([null, "2000000000000"])),
    ] {
        write(settings);
        run_ok(kvctl(&cluster, &format!("plan create --file {file} --out {plan}")));
        run_ok(kvctl(&cluster, &format!("plan apply {plan} --yes --op-id {id}")));
        run_ok(kvctl(&cluster, &format!("plan diff --file {file} --exit-code")));
        assert_eq!(limits(&cluster, "logs"), *expected);
    }
    run_ok(kvctl(&cluster, &format!("plan create --undo b --out {plan}")));
    run_ok(kvctl(&cluster, &format!("plan apply {plan} --yes")));
    assert!(to_string_lossy(&run_ok(kvctl(&cluster, "keyspaces list"))).contains("500/s, 2TB"));
    for invalid in ["rate_max = -1", "rate_max = 1.5", "size_max = 100", "size_max = true"] {
        write(invalid);
        assert_exit_code(&run(kvctl(&cluster, &format!("plan diff --file {file}"))), 2);
    }
}
