//! Tests for the detection and reporting of hot keys and hot key groups.

use bytes::Bytes;
use proto::client::Client;
use proto::v1::{GetManyRequest, PutManyRequest, PutRequest};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tests::eventually;
use tests::process::{Cluster, run, run_ok, to_string_lossy};
use tests::topology::parse_json_output;

/// Returns the keys that the hot key tests read. Most of them belong to a single key group.
fn sample_keys() -> Vec<Bytes> {
    let key = |i| if i % 4 == 0 { format!("user{i}/x") } else { format!("ann/{i}") };
    (0..200).map(|i| key(i).into()).collect()
}

fn create_keyspace_with_sample_keys(cluster: &Cluster) {
    let n = cluster.nodes.len().to_string();
    run_ok(cluster.kvctl(&["keyspaces", "create", "events", "--group-by", "/", "--n", &n]));
    let put = |key| PutRequest { keyspace: "events".into(), key, ..PutRequest::default() };
    let request =
        PutManyRequest { puts: sample_keys().into_iter().map(put).collect(), timeout_ms: 0 };
    let client = cluster.client(0);
    cluster.block_on(async { client.kv().put_many(request).await }).unwrap();
}

async fn read_until_stopped(client: &Client, is_stopped: &AtomicBool) {
    let request = GetManyRequest {
        keyspace: "events".into(),
        keys: sample_keys(),
        ..GetManyRequest::default()
    };
    while !is_stopped.load(Ordering::Relaxed) {
        client.kv().get_many(request.clone()).await.unwrap();
    }
}

/// Runs `check` while background clients continuously read the test keys.
fn run_under_read_load(cluster: &Cluster, check: impl FnOnce()) {
    let (is_stopped, dial, address) =
        (AtomicBool::new(false), cluster.dial(), [cluster.nodes[0].address.clone()]);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.unwrap().block_on(async {
                let client = Client::connect_by(&dial, &address, Duration::from_secs(5)).await;
                let client = client.ok().unwrap();
                let clients = (0..4).map(|_| read_until_stopped(&client, &is_stopped));
                futures_util::future::join_all(clients).await;
            });
        });
        let _stops = StopOnDrop(&is_stopped);
        check();
    });
}

/// A guard that stops the clients when it is dropped, even if the test panics.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn busiest_key_group_is_listed_first() {
    let cluster = Cluster::start(3);
    let nothing = eventually("every node to report its hot keys", || {
        let hot = run(cluster.kvctl(&["hot", "-o", "json"]));
        hot.status.success().then(|| parse_json_output(&hot.stdout))
    });
    assert_eq!(nothing["data"], serde_json::json!([]));
    create_keyspace_with_sample_keys(&cluster);
    run_under_read_load(&cluster, || {
        eventually("ann/ to be the hottest", || {
            let hot =
                parse_json_output(&run_ok(cluster.kvctl(&["hot", "--node", "n1", "-o", "json"])));
            let first = hot["data"][0].clone();
            let share = first["share_ratio"].as_f64()?;
            let is_it = first["group"] == "ann/" && first["keyspace"] == "events";
            (is_it && (0.6..0.9).contains(&share)).then_some(())
        });
    });
    let table = to_string_lossy(&run_ok(cluster.kvctl(&["hot"])));
    assert!(table.lines().any(|line| line.contains("events") && line.contains("ann/")), "{table}");
}

#[test(needs(TASKSET))]
#[ignore = "slow; .ci/release runs this test"]
fn status_warns_about_a_node_saturated_by_one_key_group() {
    let cluster = Cluster::start(1);
    // Pin the node to one CPU, so that a single client saturates it.
    let pid = cluster.nodes[0].pid().to_string();
    let pinned = Command::new("taskset").args(["-acp", "0", &pid]).output().unwrap();
    assert!(pinned.status.success(), "{}", to_string_lossy(&pinned.stderr));
    create_keyspace_with_sample_keys(&cluster);
    let verdict = || {
        parse_json_output(&run_ok(cluster.kvctl(&["status", "-o", "json"])))["data"]["verdict"]
            .clone()
    };
    let has_warning = || verdict().to_string().contains("n1 has a hot group in events");
    assert!(!has_warning());
    run_under_read_load(&cluster, || {
        eventually("a warning", || has_warning().then_some(()));
        assert_eq!(verdict()["next"], "kvctl clients --node n1");
    });
    eventually("the warning to clear", || (!has_warning()).then_some(()));
}
