//! Tests nodes whose disk is filled by another program.

use proto::v1::DeleteRequest;
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use tests::eventually;
use tests::faults::Mount;
use tests::process::{Cluster, run, run_ok, to_string_lossy};
use tests::topology::{format_test_key, get, put, set_transfer_rate_limit};

/// With N=2, each of the three nodes stores 200 MiB, and receives 100 MiB more when one is lost.
const KEYS: usize = 1200;
const VALUE_BYTES: usize = 256 * 1024;

fn make_value(index: usize) -> Vec<u8> {
    vec![index as u8; VALUE_BYTES]
}

/// Fills the file system at `path` until it is `percent` full.
fn fill(path: &Path, percent: u64) {
    let (ballast, _) = tempfile::NamedTempFile::new_in(path).unwrap().keep().unwrap();
    // A running node can take some of the space first.
    eventually("the disk to be filled", || {
        let space = statvfs(path).unwrap();
        match space.f_bavail.saturating_sub(space.f_blocks * (100 - percent) / 100) {
            0 => Some(()),
            blocks => fallocate(&ballast, FallocateFlags::empty(), 0, blocks * space.f_frsize).ok(),
        }
    });
}

#[test(long, needs(TMPFS))]
#[ignore = "slow; .ci/release runs this test"]
fn rereplication_pauses_on_a_full_disk_and_resumes_after_deletes() {
    let (small, large) = (Mount::tmpfs(512), Mount::tmpfs(4096));
    let mut cluster = Cluster::start_with(3, |node| {
        let disk = if node.name == "n1" { &small } else { &large };
        node.data_dir = disk.path().join(&node.name);
        node.disk_full_percent = 95; // the default
    });
    let kvctl = |cluster: &Cluster, line: &str| {
        to_string_lossy(&run_ok(cluster.kvctl_via(1, &Vec::from_iter(line.split(' ')))))
    };
    kvctl(&cluster, "quorum set --n 2 --r 1 --w 1 --yes");
    kvctl(&cluster, "check --require no-ops --wait");
    let n2 = cluster.client(1);
    for index in 0..KEYS {
        put(&cluster, &n2, "default", &format_test_key(index), make_value(index), Some(2)).unwrap();
    }
    kvctl(&cluster, "cluster set --out-after 10s --yes");
    set_transfer_rate_limit(&cluster, &n2, 1024);
    cluster.nodes[2].kill();
    eventually("n3 to be out", || kvctl(&cluster, "ops list").contains("n3 out").then_some(()));
    fill(small.path(), 96);
    set_transfer_rate_limit(&cluster, &cluster.client(1), 0);
    eventually("the transfer to pause", || {
        fill(small.path(), 96); // in case the node has released its reserve or recycled a segment
        assert_eq!(cluster.nodes[0].exit_status(), None, "{}", cluster.nodes[0].log());
        kvctl(&cluster, "ops list -o json").contains("n1 has paused incoming copies").then_some(())
    });

    // The first start releases the reserve, and another program then takes that space too.
    for _ in 0..2 {
        cluster.nodes[0].kill();
        fill(small.path(), 100);
        cluster.nodes[0].start();
    }
    (0..2).for_each(|via| cluster.wait_until_up(via, &["n1", "n2"]));
    // Recycling the oldest WAL segments frees too little, so the others must be rewritten too.
    let (kept, deleted): (Vec<_>, Vec<_>) =
        (0..KEYS).partition(|index| *index >= KEYS / 8 && index % 4 == 0);
    let assert_readable = || {
        let n1 = cluster.client(0);
        for index in &kept {
            let values = get(&cluster, &n1, "default", &format_test_key(*index), None).unwrap();
            assert!(values == [make_value(*index)], "key {index}");
        }
    };
    assert_readable();
    let n1 = cluster.client(0);
    for index in deleted {
        let delete = DeleteRequest { key: format_test_key(index).into(), ..Default::default() };
        cluster.block_on(async { n1.kv().delete(delete).await }).unwrap();
    }
    kvctl(&cluster, "check --require no-ops --wait --timeout 2m");
    assert_readable();
}

/// Allocates space until the file system refuses, because btrfs reports its free space with a delay.
fn exhaust(path: &Path) {
    let (ballast, _) = tempfile::NamedTempFile::new_in(path).unwrap().keep().unwrap();
    let mut taken = 0;
    for bytes in [16 << 20, 1 << 20, 4096] {
        while fallocate(&ballast, FallocateFlags::empty(), taken, bytes).is_ok() {
            taken += bytes;
        }
    }
    assert!(Command::new("sync").arg("--file-system").arg(path).status().unwrap().success());
}

#[test(long, needs(BTRFS))]
fn reserve_frees_space_on_btrfs() {
    for is_single_file in [false, true] {
        let disk = Mount::btrfs(512);
        let mut cluster = Cluster::start_with(1, |node| node.data_dir = disk.path().join("data"));
        let mut keys = (0..10).map(format_test_key);
        keys.clone().for_each(|key| drop(run_ok(cluster.kvctl(&["put", &key, "v"]))));
        if is_single_file {
            // Earlier releases allocate the whole reserve as one file.
            assert!(cluster.nodes[0].stop().success());
            let store = cluster.nodes[0].data_dir.join("store");
            let _ = fs::remove_file(store.join("reserve-start"));
            let reserve = File::create(store.join("reserve")).unwrap();
            fallocate(&reserve, FallocateFlags::empty(), 0, 32 << 20).unwrap();
            exhaust(disk.path());
            cluster.nodes[0].start();
        } else {
            exhaust(disk.path());
        }
        let mut delete_next = |cluster: &Cluster| {
            let key = keys.next().unwrap();
            run_ok(cluster.kvctl(&["delete", &key]));
            assert_eq!(run(cluster.kvctl(&["get", &key])).status.code(), Some(3));
        };
        delete_next(&cluster);
        assert!(cluster.nodes[0].stop().success(), "{}", cluster.nodes[0].log());

        // The other program takes the released space too, which leaves only the part for the start.
        exhaust(disk.path());
        cluster.nodes[0].start();
        delete_next(&cluster);
        keys.for_each(|key| assert_eq!(run_ok(cluster.kvctl(&["get", &key])), b"v"));
        assert!(cluster.nodes[0].stop().success(), "{}", cluster.nodes[0].log());
    }
}
