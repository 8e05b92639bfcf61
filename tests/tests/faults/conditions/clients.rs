//! Conditions that clients cause.

use super::observer::observe;
use super::{ALL_THREE, kvctl};
use kvd_conditions::Kind;
use proto::v1::{ErrorCode, GetManyRequest, PutRequest};
use serde_json::Value;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use tests::eventually;
use tests::http::send_request;
use tests::process::Cluster;
use tests::redis::{RedisClient, create_database, enable_redis};
use tests::topology::extract_error_code;

/// Calls `request` repeatedly on another thread while `check` runs.
fn under_load(request: impl Fn() + Sync, check: impl FnOnce()) {
    let is_done = AtomicBool::new(false);
    let outcome = std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                request();
            }
        });
        let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(check));
        is_done.store(true, Ordering::Relaxed);
        outcome
    });
    outcome.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
}

/// Sends puts to n1 at a moderate rate while `check` runs.
fn while_putting(cluster: &Cluster, keyspace: &str, check: impl FnOnce()) {
    let (address, path) = (cluster.nodes[0].address.clone(), format!("/v1/kv/{keyspace}/k"));
    let put = || {
        send_request(&address, "PUT", &path, &[], b"v");
        std::thread::sleep(std::time::Duration::from_millis(20)); // limits the rate
    };
    under_load(put, check);
}

fn wait_for_failures_in_kvtop(cluster: &Cluster, keyspace: &str) {
    while_putting(cluster, keyspace, || {
        eventually("kvtop to show failed requests", || {
            let frame: Value =
                serde_json::from_str(&observe(cluster, 0).run_kvtop(&["-o", "json"])).ok()?;
            (frame["requests"]["failures_per_s"].as_f64()? > 0.0).then_some(())
        });
    });
}

#[test(needs(PROMTOOL))]
fn keyspace_reaches_its_size_limit() {
    let cluster = Cluster::start(3);
    kvctl(&cluster, 0, "keyspaces create small");
    kvctl(&cluster, 0, &format!("put -k small big {}", "v".repeat(8192)));
    kvctl(&cluster, 0, "keyspaces set small --size-max 1KiB --yes");
    observe(&cluster, 0).expect(Kind::KeyspaceFull, "small", "critical", ALL_THREE);
    assert!(kvctl(&cluster, 0, "status").contains("reads ok, some writes fail"));
    wait_for_failures_in_kvtop(&cluster, "small");
}

#[test]
fn every_rejected_request_counts_as_a_failure_once() {
    let cluster = Cluster::start(1);
    let count = || {
        let nodes = observe(&cluster, 0).json(&["nodes", "list"]).unwrap();
        nodes[0]["stats"]["failures"].as_str().unwrap().parse::<u64>().unwrap()
    };
    let put = |keyspace: &str| {
        let request =
            PutRequest { keyspace: keyspace.into(), key: "k".into(), ..Default::default() };
        extract_error_code(&cluster.block_on(cluster.client(0).kv().put(request)).unwrap_err())
    };
    let missing =
        send_request(&cluster.nodes[0].address, "GET", "/v1/kv/default/missing", &[], b"");
    assert_eq!((missing.status, count()), (404, 0));
    assert_eq!((put("missing"), count()), (ErrorCode::KeyspaceUnknown, 1));
    kvctl(&cluster, 0, "nodes drain n1 --yes");
    assert_eq!((put("default"), count()), (ErrorCode::Draining, 2));
    let rejected = send_request(&cluster.nodes[0].address, "PUT", "/v1/kv/default/k", &[], b"v");
    assert_eq!((rejected.status, count()), (503, 3));
    wait_for_failures_in_kvtop(&cluster, "default");
}

#[test(needs(PROMTOOL))]
fn clients_exceed_limits() {
    let cluster = Cluster::start_with(3, enable_redis);
    create_database(&cluster, 0, "--conflicts newest", "");
    RedisClient::select(&cluster.nodes[0], 0).check_error("EVAL return 0", "--scripts");
    observe(&cluster, 1).expect(Kind::RedisCommandsRejected, "n1", "ok", ALL_THREE);

    kvctl(&cluster, 0, "keyspaces set default --rate-max 1 --yes");
    while_putting(&cluster, "default", || {
        observe(&cluster, 1).expect(Kind::ClientsThrottled, "n1", "ok", ALL_THREE);
    });
}

#[test(needs(PROMTOOL, TASKSET))]
#[ignore = "needs an idle CPU; .ci/release runs this test"]
fn one_key_saturates_a_node() {
    let cluster = Cluster::start(1);
    // Pin the node to one CPU, so that a single client saturates it.
    let pid = cluster.nodes[0].pid().to_string();
    assert!(Command::new("taskset").args(["-acp", "0", &pid]).output().unwrap().status.success());
    kvctl(&cluster, 0, "put hot v");
    let (dial, address) = (cluster.dial(), [cluster.nodes[0].address.clone()]);
    let read = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let client =
                proto::client::Client::connect_by(&dial, &address, tests::WAIT_TIMEOUT).await;
            let client = client.ok().unwrap();
            let read = async |_| {
                for _ in 0..50 {
                    let request =
                        GetManyRequest { keys: vec!["hot".into(); 200], ..Default::default() };
                    client.kv().get_many(request).await.unwrap();
                }
            };
            futures_util::future::join_all((0..4).map(read)).await;
        });
    };
    under_load(read, || drop(observe(&cluster, 0).expect(Kind::HotKey, "n1", "degraded", &[])));
}
