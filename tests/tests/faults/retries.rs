//! Tests that a client library's abandoned attempt cannot undo a later write.

use crate::api::python_library::python_command;
use futures_util::future::join_all;
use kvd_client::{Client, Write};
use std::io::Read;
use std::process::Stdio;
use std::time::Duration;
use tests::WAIT_TIMEOUT;
use tests::faults::Shim;
use tests::net::{Net, with_private_network};
use tests::process::{Cluster, run_ok};
use tests::topology::{wait_until_all_up, wait_until_healed, wait_until_protocol_level_active};

const KEYSPACES: [&str; 2] = ["siblings", "newest"];

/// A key whose first replica is n1, and its keyspace.
type Target = (&'static str, String);

/// Runs `put_and_delete`, which must isolate n1, and checks that its keys stay deleted after healing.
/// The clock of n1 is ahead, so its attempts have the highest last-write-wins ranks.
fn check_keys_stay_deleted(put_and_delete: fn(&Net, &Cluster, &Client, &[Target])) {
    with_private_network(|net| {
        let mut cluster = net.start_cluster(3);
        let shim = Shim::build(cluster.dir());
        for name in KEYSPACES {
            run_ok(cluster.kvctl(&[
                "keyspaces",
                "create",
                name,
                "--mode",
                "strict",
                "--conflicts",
                name,
            ]));
        }
        run_ok(cluster.kvctl(&["check", "--require", "no-ops", "--wait"]));
        wait_until_protocol_level_active(&cluster);
        assert!(cluster.nodes[0].stop().success());
        cluster.nodes[0].env.extend(shim.clock_offset_seconds_env(20));
        cluster.nodes[0].start();
        wait_until_all_up(&cluster);
        let builder = Client::builder([&cluster.nodes[1].address]).timeout(Duration::from_secs(20));
        let client = cluster.block_on(builder.connect_timeout(WAIT_TIMEOUT).connect()).unwrap();
        let ring = client.cluster().ring().unwrap();
        for node in ring.local_nodes() {
            assert!(cluster.block_on(client.cluster().warm_up(node)));
        }
        let mut targets = Vec::new();
        for name in KEYSPACES {
            let keys = (0..).map(|number| format!("k{number}")).filter(|key| {
                let first = ring.placement(name).unwrap().replicas(key.as_bytes())[0];
                *first.address == cluster.nodes[0].address
            });
            targets.extend(keys.take(6).map(|key| (name, key)));
        }
        put_and_delete(net, &cluster, &client, &targets);
        for name in KEYSPACES {
            let mut keys = targets.iter().filter(|it| it.0 == name).map(|it| it.1.as_bytes());
            let has_attempt = |key| {
                cluster.read_copy_in(name, 0, "n1", key).copies.iter().any(|it| it.value == "old")
            };
            assert!(keys.any(has_attempt), "n1 applied no attempt in {name}");
        }
        net.heal();
        wait_until_all_up(&cluster);
        wait_until_healed(&cluster);
        targets.retain(|(name, key)| {
            cluster.block_on(client.keyspace(*name).with_r(3).get(key)).unwrap().exists()
        });
        assert_eq!(targets, [], "deleted values have reappeared");
    });
}

#[test(needs(NETWORK, PRELOAD))]
fn put_that_the_rust_library_retried_stays_deleted() {
    check_keys_stay_deleted(|net, cluster, client, targets| {
        net.split(&[0], &[1, 2]);
        cluster.block_on(join_all(targets.iter().enumerate().map(async |(index, (name, key))| {
            let keyspace = client.keyspace(*name);
            let put = Write::put(key, "old").context(Default::default());
            match index % 2 {
                0 => keyspace.write(put).await.unwrap(),
                _ => keyspace.write_many([put]).await.remove(0).unwrap(),
            };
            keyspace.delete(key).await.unwrap();
        })));
    });
}

/// Connects, waits for the end of its input, and then puts and deletes each `KEYSPACE/KEY`.
const PYTHON_CLIENT: &str = r#"
import sys, kvd
from concurrent.futures import ThreadPoolExecutor
client = kvd.Client(sys.argv[1], timeout=20)
while len(client.discover()) < 3:
    pass
print(flush=True)
sys.stdin.read()
def put_and_delete(index):
    name, key = sys.argv[index].split("/")
    keyspace = client.keyspace(name)
    if index % 2:
        keyspace.put(key, "old", context="kvc1.")
    else:
        assert isinstance(keyspace.batch([kvd.Put(key, "old", context="kvc1.")])[0], kvd.Written)
    keyspace.delete(key)
list(ThreadPoolExecutor(len(sys.argv)).map(put_and_delete, range(2, len(sys.argv))))
"#;

#[test(needs(NETWORK, PRELOAD, PYTHON))]
fn put_that_the_python_library_retried_stays_deleted() {
    check_keys_stay_deleted(|net, cluster, _, targets| {
        let mut command = python_command();
        command.args(["-c", PYTHON_CLIENT, &cluster.nodes[1].address]);
        command.args(targets.iter().map(|(name, key)| format!("{name}/{key}")));
        let mut python = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        python.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        net.split(&[0], &[1, 2]);
        assert!(python.wait().unwrap().success());
    });
}
