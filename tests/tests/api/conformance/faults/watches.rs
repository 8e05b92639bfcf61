//! A workload that changes one key group in each kind of keyspace. It checks that mirrors fed only by
//! watches equal a listing once the faults have ended.

use super::Client;
use proto::v1::{ScanRequest, WatchRequest};
use std::sync::atomic::Ordering;
use tests::eventually;
use tests::mirror::{Contents, Mirror, Transport, apply_items};
use tests::process::{Cluster, run_ok};

/// The name of each keyspace, and the option that selects its kind.
const KEYSPACES: [(&str, &str); 3] = [
    ("watched-siblings", "--mode=sloppy"),
    ("watched-newest", "--conflicts=newest"),
    ("watched-registers", "--mode=linearizable"),
];

const KEYS: usize = 20;

/// Creates the keyspaces, and watches their group and one of its keys over both transports.
pub(super) fn start_mirrors(cluster: &Cluster) -> Vec<Mirror> {
    let mut addresses: Vec<String> = cluster.nodes.iter().map(|it| it.address.clone()).collect();
    let mut mirrors = Vec::new();
    for (keyspace, kind) in KEYSPACES {
        run_ok(cluster.kvctl(&["keyspaces", "create", keyspace, kind, "--group-by=/"]));
        for transport in [Transport::Grpc, Transport::Http] {
            for (key, prefix) in [("g/0", ""), ("", "g/")] {
                let (keyspace, key, prefix) = (keyspace.into(), key.into(), prefix.into());
                let request = WatchRequest { keyspace, key, prefix, ..Default::default() };
                addresses.rotate_left(1);
                mirrors.push(Mirror::start(transport, addresses.clone(), request));
            }
        }
    }
    mirrors
}

pub(super) fn write_groups(mut client: Client) {
    while !client.shared.is_stopped.load(Ordering::Relaxed) {
        let (keyspace, _) = KEYSPACES[client.rng.below(KEYSPACES.len())];
        let path = format!("{keyspace}/g/{}?", client.rng.below(KEYS));
        let value = client.sequence.to_string();
        match client.rng.below(4) {
            0 => client.send_with_retries("DELETE", &path, None, ""),
            1 => client.send_with_retries("PUT", &path, Some(("kvd-ttl", "500ms")), &value),
            _ => client.send_with_retries("PUT", &path, None, &value),
        };
        std::thread::sleep(std::time::Duration::from_millis(20)); // limits the request rate
    }
}

pub(super) fn check_mirrors(mirrors: Vec<Mirror>, cluster: &Cluster) {
    let client = cluster.client(0);
    for mirror in mirrors {
        let (keyspace, prefix) = (mirror.request.keyspace.clone(), "g/".into());
        let scan = ScanRequest { keyspace, prefix, require_complete: true, ..Default::default() };
        let description = format!("the {:?} mirror of {:?}", mirror.transport, mirror.request);
        eventually(&description, || {
            let mut listing = Contents::new();
            apply_items(
                &mut listing,
                cluster.block_on(client.call(scan.clone(), None)).ok()?.items,
            );
            mirror.equals(&listing).then_some(())
        });
        let received = mirror.received();
        assert_eq!(received.regressions, 0, "{description} received an older revision");
        match mirror.request.key.is_empty() {
            true => assert!(received.changes > received.resets, "{description}: {received:?}"),
            false => assert_eq!(received.resets, 1, "{description}"),
        }
    }
}
