//! Tests with injected faults: full disks, failing system calls, torn writes, power loss and clock
//! skew.

use proto::error::detail;
use proto::v1::{ErrorCode, GetRequest, Outcome, PutRequest};
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use std::collections::BTreeSet;
use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::sync::atomic::Ordering;
use tests::eventually;
use tests::faults::{DiskFiller, Mount, Shim, SyscallFault};
use tests::ledger::Ledger;
use tests::process::{Cluster, run, run_ok, to_string_lossy};
use tonic::{Code, Status};

/// Asserts that reads through the node at index `position` return every acknowledged write, and
/// never return a value that was not written.
fn assert_nothing_lost(cluster: &Cluster, position: usize, r: Option<u32>, ledger: &Ledger) {
    let client = cluster.client(position);
    let lost = cluster.block_on(ledger.find_lost_writes(&client, r));
    assert!(lost.is_empty(), "lost: {lost:#?}");
}

/// Asserts that each failed write reports an unknown outcome and names the disk error that caused
/// it.
fn assert_unknown_outcome(failed: &[Status], cause: &str) {
    for status in failed {
        // An error without a detail means that the connection closed when the node exited.
        let Some(error) = detail(status) else { continue };
        let of_storage = matches!(error.code(), ErrorCode::StorageFailed | ErrorCode::QuorumUnmet);
        let in_doubt = of_storage && error.outcome() == Outcome::Unknown;
        assert!(in_doubt && error.why.contains(cause), "{error:?}");
    }
}

#[test(needs(TMPFS))]
fn externally_filled_disk_gives_clear_errors_and_loses_no_acknowledged_write() {
    // Either the WAL or a checkpoint runs out of space first.
    for (write_buffer_mib, value_bytes) in [("32", 16 * 1024), ("1", 256 * 1024)] {
        let disk = Mount::tmpfs(256);
        let mut cluster = Cluster::start_with(1, |node| {
            node.data_dir = disk.path().join("data");
            node.env = vec![("KVD_WRITE_BUFFER_MIB", write_buffer_mib.into())];
        });
        let mut ledger = Ledger::new(4, value_bytes);
        let client = cluster.client(0);
        // The filler takes all free space, including the reserve as soon as the node releases it.
        let neighbour = DiskFiller::fill(disk.path());
        let failed = cluster.block_on(ledger.write(&client, None, usize::MAX));
        let of_disk = |status: &Status| {
            detail(status).is_none_or(|error| error.code() != ErrorCode::DiskFull)
        };
        let failed: Vec<Status> = failed.into_iter().filter(of_disk).collect();
        assert_unknown_outcome(&failed, "No space left on device");
        let node = &mut cluster.nodes[0];
        if failed.is_empty() {
            node.kill(); // the node rejected puts in time and is still running
        } else {
            let status = node.wait_for_exit();
            assert_eq!(status.code(), Some(1), "{}", node.log());
        }

        // The node may fail to start on a full disk. Its advice must then not involve discarding
        // its data.
        let log_offset = node.log().len();
        if node.try_start() {
            node.kill();
        } else {
            let cause = node.log().split_off(log_offset);
            assert!(cause.contains("No space left on device"), "{cause}");
            assert!(!cause.contains("backup") && !cause.contains("remove"), "{cause}");
        }
        drop(neighbour);
        node.start();
        assert_nothing_lost(&cluster, 0, None, &ledger);
    }
}

#[test(needs(TMPFS))]
fn puts_are_rejected_above_the_disk_threshold_and_resume_below_it() {
    let disk = Mount::tmpfs(256);
    let cluster = Cluster::start_with(1, |node| {
        node.data_dir = disk.path().join("data");
        node.disk_full_percent = 95; // the default
    });
    run_ok(cluster.kvctl(&["put", "before", "v"]));
    run_ok(cluster.kvctl(&["put", "doomed", "v"]));
    // Another program fills the disk to 250 of 256 MiB.
    let ballast = fs::File::create(disk.path().join("ballast")).unwrap();
    let used = statvfs(disk.path()).unwrap();
    let used = (used.f_blocks - used.f_bfree) * used.f_frsize;
    fallocate(&ballast, FallocateFlags::empty(), 0, (250 << 20) - used).unwrap();
    let refused = eventually("puts to be rejected", || {
        let put = run(cluster.kvctl(&["put", "k", "v", "--blind"]));
        (!put.status.success()).then_some(put)
    });
    let error = to_string_lossy(&refused.stderr);
    assert_eq!(refused.status.code(), Some(5), "{error}");
    assert!(error.contains("DISK_FULL") && error.contains("no data was written"), "{error}");
    let client = cluster.client(0);
    let put = PutRequest { key: "k".into(), value: "v".into(), ..Default::default() };
    let status = cluster.block_on(async { client.kv().put(put).await }).unwrap_err();
    assert_eq!(status.code(), Code::ResourceExhausted, "{status}");

    // Gets and deletes still work.
    assert_eq!(run_ok(cluster.kvctl(&["get", "before"])), b"v");
    run_ok(cluster.kvctl(&["delete", "doomed"]));
    assert_eq!(run(cluster.kvctl(&["get", "doomed"])).status.code(), Some(3));

    disk.resize(512);
    eventually("puts to be accepted", || {
        run(cluster.kvctl(&["put", "after", "v"])).status.success().then_some(())
    });
    assert_eq!(run_ok(cluster.kvctl(&["get", "before"])), b"v");
}

#[test(slow, needs(STRACE))]
fn node_stops_on_write_or_sync_error_and_cluster_stays_available() {
    // Either the WAL or a checkpoint fails first.
    for (call, part) in
        [("fdatasync", None), ("pwrite64", None), ("pwrite64", Some("shard-2.redb"))]
    {
        let mut cluster = Cluster::start_with(3, |node| {
            node.env = vec![("KVD_WRITE_BUFFER_MIB", "1".into())];
        });
        let mut ledger = Ledger::new(4, 8 * 1024);
        let (n1, n2) = (cluster.client(0), cluster.client(1));
        let failed = cluster.block_on(ledger.write(&n1, None, 50));
        assert!(failed.is_empty(), "{failed:?}");
        let store = cluster.nodes[1].data_dir.join("store");
        let file = part.map(|part| store.join(part));
        let file = file.as_deref();
        let failing = SyscallFault::fail_calls(cluster.nodes[1].pid(), call, "EIO", file);
        // A write that waits for the failing disk gets an unknown outcome.
        if part.is_none() {
            let put = PutRequest {
                key: "all three".into(),
                value: "v".into(),
                w: Some(3),
                ..Default::default()
            };
            let status = cluster.block_on(async { n2.kv().put(put).await }).unwrap_err();
            assert_unknown_outcome(&[status], "Input/output error");
        }
        // Clients of another node are not affected.
        let failed = cluster.block_on(ledger.write(&n1, None, 300));
        assert!(failed.is_empty(), "{call} {part:?}: {failed:?}");
        let status = cluster.nodes[1].wait_for_exit();
        let log = cluster.nodes[1].log();
        assert_eq!(status.code(), Some(1), "{log}");
        assert!(log.contains("storage stopped") && log.contains("Input/output error"), "{log}");
        let failed = cluster.block_on(ledger.write(&n1, None, 50));
        assert!(failed.is_empty(), "{call} {part:?}: {failed:?}");
        drop(failing);

        cluster.nodes[1].start();
        cluster.wait_until_up(1, &["n1", "n2", "n3"]);
        assert_nothing_lost(&cluster, 1, None, &ledger);
        assert_nothing_lost(&cluster, 0, Some(3), &ledger);
    }
}

#[test(needs(STRACE))]
fn read_error_stops_the_node_and_is_never_reported_as_not_found() {
    let mut cluster = Cluster::start(3);
    let mut ledger = Ledger::new(1, 300 * 1024);
    let n1 = cluster.client(0);
    let failed = cluster.block_on(ledger.write(&n1, Some(3), 50));
    assert!(failed.is_empty(), "{failed:?}");
    // After a restart, the node's data is only on disk and not in memory.
    assert!(cluster.nodes[1].stop().success());
    cluster.nodes[1].start();
    cluster.wait_until_up(1, &["n1", "n2", "n3"]);
    cluster.wait_until_up(0, &["n1", "n2", "n3"]);
    let n2 = cluster.client(1);
    let failing = SyscallFault::fail_calls(cluster.nodes[1].pid(), "pread64,preadv2", "EIO", None);
    let mut answered = 0;
    for i in 0..50 {
        let get = |r| GetRequest { key: format!("w0-k{i}").into(), r, ..Default::default() };
        for (client, r) in [(&n2, None), (&n2, Some(1)), (&n1, Some(3)), (&n1, None)] {
            match cluster.block_on(async { client.kv().get(get(r)).await }) {
                Ok(reply) => assert_eq!(reply.into_inner().siblings.len(), 1, "key {i}"),
                Err(_) => continue, // an error is acceptable, but "not found" is not
            }
            answered += 1;
        }
    }
    assert!(answered > 0);
    let status = cluster.nodes[1].wait_for_exit();
    let log = cluster.nodes[1].log();
    // A restart for a rebuild fails too, because the dynamic loader cannot read anything either.
    let expected = if log.contains("restarting to rebuild") { 127 } else { 1 };
    assert_eq!(status.code(), Some(expected), "{log}");
    assert!(log.contains("storage stopped") && log.contains("Input/output error"), "{log}");
    drop(failing);
    assert_nothing_lost(&cluster, 2, None, &ledger);

    cluster.nodes[1].start();
    assert!(!cluster.nodes[1].log().contains("possible loss"), "the error was only temporary");
    cluster.wait_until_up(0, &["n1", "n2", "n3"]);
    assert_nothing_lost(&cluster, 0, Some(3), &ledger);
}

#[test(long, needs(PRELOAD))]
#[ignore = "slow; .ci/release runs this test"]
fn acknowledged_writes_survive_a_torn_write_at_any_point() {
    // Preallocating a WAL segment takes 4096 writes, followed by its header and its commit groups.
    // A shard is written when it is opened, and then by checkpoints.
    let cuts = [
        ("identity", 1),
        ("log-", 1),
        ("log-", 2000),
        ("log-", 4096),
        ("log-", 4096 + 1),
        ("log-", 4096 + 2),
        ("log-", 4096 + 3),
        ("log-", 4096 + 100),
        ("shard-0", 1),
        ("shard-1", 6),
        ("shard-2", 20),
        ("shard-3", 60),
    ];
    let mut cluster = Cluster::start_with(1, |node| {
        node.env = vec![("KVD_WRITE_BUFFER_MIB", "1".into())];
    });
    let shim = Shim::build(cluster.dir());
    let mut ledger = Ledger::new(4, 8 * 1024);
    let failed = cluster.block_on(ledger.write(&cluster.client(0), None, 200));
    assert!(failed.is_empty(), "{failed:?}");
    let normal_env = cluster.nodes[0].env.clone();
    for (part, nth) in cuts {
        cluster.nodes[0].kill();
        remove_spare_wal_segments(&cluster.nodes[0].data_dir.join("store"));
        cluster.nodes[0].env.extend(shim.torn_write_env(part, nth));
        if cluster.nodes[0].try_start() {
            // The node may exit before the client connects.
            if let Some(client) = cluster.try_client(0) {
                cluster.block_on(ledger.write(&client, None, usize::MAX));
            }
        }
        let status = cluster.nodes[0].wait_for_exit();
        assert_eq!(status.signal(), Some(9), "{part} {nth}: {status}: {}", cluster.nodes[0].log());
        cluster.nodes[0].env = normal_env.clone();
        cluster.nodes[0].start();
        assert_nothing_lost(&cluster, 0, None, &ledger);
    }
}

/// Deletes the spare WAL segments kept for reuse, which forces the node to create a new file for
/// its next segment.
fn remove_spare_wal_segments(store: &Path) {
    for entry in fs::read_dir(store).unwrap() {
        let path = entry.unwrap().path();
        if path.file_name().unwrap().to_str().unwrap().starts_with("spare-") {
            fs::remove_file(path).unwrap();
        }
    }
}

/// Starts a single-node cluster on a disk that supports simulated power loss.
fn start_cluster_on_disk(disk: &Mount) -> Cluster {
    Cluster::start_with(1, |node| {
        disk.path().clone_into(&mut node.data_dir); // the directory already contains lost+found
        node.env = vec![("KVD_WRITE_BUFFER_MIB", "1".into())];
    })
}

/// Writes until `writes` additional writes are acknowledged, and then simulates a power loss.
/// Returns after the node has exited and the disk has been remounted.
fn cut_power_after(writes: usize, cluster: &mut Cluster, disk: &Mount, ledger: &mut Ledger) {
    let client = cluster.client(0);
    let acknowledged = ledger.acknowledged();
    let until = acknowledged.load(Ordering::Relaxed) + writes;
    let cut = || {
        eventually("enough writes", || {
            (acknowledged.load(Ordering::Relaxed) >= until).then_some(())
        });
        disk.cut_power();
    };
    std::thread::scope(|scope| {
        scope.spawn(cut);
        cluster.block_on(ledger.write(&client, None, usize::MAX));
    });
    let node = &mut cluster.nodes[0];
    assert_eq!(node.wait_for_exit().code(), Some(1), "{}", node.log());
    disk.power_on();
}

#[test(needs(LOOP_DEVICE))]
fn acknowledged_writes_survive_a_power_loss() {
    let disk = Mount::disk(256);
    let mut cluster = start_cluster_on_disk(&disk);
    let mut ledger = Ledger::new(4, 8 * 1024);
    for writes in [20, 150, 700] {
        cut_power_after(writes, &mut cluster, &disk, &mut ledger);
        cluster.nodes[0].start();
        assert_nothing_lost(&cluster, 0, None, &ledger);
    }
}

/// A negative control for the power loss test: on a disk that ignores syncs, the test must detect
/// lost writes.
#[test(needs(LOOP_DEVICE, PRELOAD))]
fn power_loss_with_ignored_syncs_is_detected_as_data_loss() {
    let disk = Mount::disk(256);
    let mut cluster = start_cluster_on_disk(&disk);
    let shim = Shim::build(cluster.dir());
    assert!(cluster.nodes[0].stop().success());
    let normal_env = cluster.nodes[0].env.clone();
    cluster.nodes[0].env.extend(shim.ignored_sync_env());
    cluster.nodes[0].start();
    let mut ledger = Ledger::new(4, 8 * 1024);
    cut_power_after(200, &mut cluster, &disk, &mut ledger);
    cluster.nodes[0].env = normal_env;
    cluster.nodes[0].start();
    let lost = cluster.block_on(ledger.find_lost_writes(&cluster.client(0), None));
    assert!(!lost.is_empty(), "200 unsynced writes were acknowledged, but none was lost");
}

#[test(slow, needs(PRELOAD))]
fn puts_supersede_observed_values_despite_clock_skew() {
    let mut cluster = Cluster::start(3);
    let shim = Shim::build(cluster.dir());
    let context = cluster.dir().join("context");
    let (context, seen) = (context.to_str().unwrap(), format!("@{}", context.display()));
    run_ok(cluster.kvctl(&["put", "k", "0", "--context-out", context]));
    let (mut count, mut dots) = (0, BTreeSet::new());
    // n1's clock is set back, forward and correct again.
    for days_ahead in [[-10, 0, 10], [10, -10, 0], [0, 10, -10], [0, 0, 0]] {
        shim.restart_with_clock_offsets(&mut cluster.nodes, &days_ahead);
        for position in 0..3 {
            cluster.wait_until_up(position, &["n1", "n2", "n3"]);
        }
        // Read and write through every pair of nodes.
        for (read, write) in (0..3).flat_map(|read| (0..3).map(move |write| (read, write))) {
            count += 1;
            let value = count.to_string();
            run_ok(cluster.kvctl_via(read, &["get", "k", "--r", "3", "--context-out", context]));
            run_ok(cluster.kvctl_via(write, &["put", "k", &value, "--context", &seen]));
            let shown = run_ok(cluster.kvctl_via(read, &["get", "k", "--r", "3", "-o", "json"]));
            let shown: serde_json::Value = serde_json::from_slice(&shown).unwrap();
            let siblings = shown["siblings"].as_array().unwrap();
            let case = format!("n{} to n{}, days ahead {days_ahead:?}", read + 1, write + 1);
            assert_eq!(siblings.len(), 1, "{case}: {shown}");
            assert_eq!(run_ok(cluster.kvctl_via(read, &["get", "k"])), value.as_bytes(), "{case}");
            let dot = siblings[0]["dot"].to_string();
            assert!(dots.insert(dot.clone()), "{case}: dot {dot} was reused");
        }
    }
}
