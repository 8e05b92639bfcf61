//! Tests of the threads that a node runs.

use futures_util::future::join_all;
use proto::v1::{GetRequest, PutRequest};
use rustix::fs::{Advice, fadvise};
use std::cell::Cell;
use std::fs::{self, File};
use tests::faults::{Delays, Shim};
use tests::process::{Cluster, run_ok, start_all};
use tests::topology::{format_test_key, put_all, wait_until_healed};

const KEYS: usize = 16;
const READERS: usize = 128;
const VERSIONS: u32 = 60;

fn count_threads(pid: u32, name: &str) -> usize {
    let tasks = fs::read_dir(format!("/proc/{pid}/task")).unwrap().flatten();
    let names = tasks.filter_map(|task| fs::read_to_string(task.path().join("comm")).ok());
    names.filter(|found| found.trim() == name).count()
}

/// The readers send enough concurrent requests for the replicas to share them among their workers.
#[test]
fn reads_on_many_threads_see_every_acknowledged_write() {
    let cluster = Cluster::start_with(3, |node| {
        node.env = vec![("KVD_THREADS", "16".into()), ("KVD_WRITE_BUFFER_MIB", "1".into())];
    });
    run_ok(cluster.kvctl(&["keyspaces", "create", "data", "--mode", "strict"]));
    assert!(count_threads(cluster.nodes[0].pid(), "kvd-clients") >= 16);

    let clients = &[0, 1, 2].map(|position| cluster.client(position));
    let acknowledged = &[const { Cell::new(0) }; KEYS];
    let write = |key: usize| async move {
        for version in 1..=VERSIONS {
            let request = PutRequest {
                keyspace: "data".into(),
                key: key.to_string().into(),
                value: version.to_be_bytes().repeat(2048).into(),
                replace: true,
                timeout_ms: 30_000,
                ..Default::default()
            };
            clients[version as usize % 3].kv().put(request).await.unwrap();
            acknowledged[key].set(version);
        }
    };
    let read = |reader: usize| async move {
        let (key, mut expected) = (reader % KEYS, 0);
        while expected < VERSIONS {
            expected = acknowledged[key].get();
            let request = GetRequest {
                keyspace: "data".into(),
                key: key.to_string().into(),
                timeout_ms: 30_000,
                ..Default::default()
            };
            let siblings = clients[0].kv().get(request).await.unwrap().into_inner().siblings;
            let values = siblings.iter().filter_map(|sibling| sibling.value.first_chunk());
            let found = values.map(|bytes| u32::from_be_bytes(*bytes)).max().unwrap_or(0);
            assert!(found >= expected, "read version {found} of key {key} after {expected}");
        }
    };
    cluster.block_on(async {
        tokio::join!(join_all((0..KEYS).map(write)), join_all((0..READERS).map(read)))
    });
}

#[test(needs(PRELOAD))]
fn cold_reads_block_a_bounded_number_of_threads() {
    const GETS: usize = 240;
    let mut cluster = Cluster::start(3);
    put_all(&cluster, &cluster.client(0), "default", GETS, &"v".repeat(8192));
    wait_until_healed(&cluster);
    let shim = Shim::build(cluster.dir());
    for node in &mut cluster.nodes {
        assert!(node.stop().success());
        node.env = shim.adjustable_delays_env();
    }
    start_all(&mut cluster.nodes);
    wait_until_healed(&cluster);
    for node in &cluster.nodes {
        let files = fs::read_dir(node.data_dir.join("store")).unwrap().flatten();
        for file in files.filter_map(|file| File::open(file.path()).ok()) {
            fadvise(file, 0, None, Advice::DontNeed).unwrap();
        }
    }
    shim.set_delays(Delays { read_ms: 200, ..Delays::default() });

    let client = cluster.client(0);
    let get = async |index| {
        let key = format_test_key(index).into();
        let request = GetRequest { key, r: Some(3), timeout_ms: 60_000, ..Default::default() };
        assert_eq!(client.kv().get(request).await.unwrap().get_ref().siblings.len(), 1);
    };
    cluster.block_on(join_all((0..GETS).map(get)));

    // Idle threads linger for several seconds.
    let count = |pid| fs::read_dir(format!("/proc/{pid}/task")).unwrap().count();
    let threads = Vec::from_iter(cluster.nodes.iter().map(|node| count(node.pid())));
    assert!(threads.iter().all(|count| (32..120).contains(count)), "{threads:?}");
}
