//! Tests that a partition transfer resumes after its source or target node is killed midway. Data
//! is transferred in pages, and the node is killed between two pages.

use proto::client::Client;
use proto::token::Token;
use proto::v1::{LayoutView, PutRequest};
use tests::process::{Cluster, run_ok};
use tests::topology::{
    apply_changes, fetch_layout_view, fetch_op_status, make_quorum_change, set_transfer_rate_limit,
    wait_until_op_done,
};
use tests::{eventually, random_bytes};

/// The size, in bytes, of one page of a partition transfer. A page is complete once the total size
/// of its values reaches this limit.
const PAGE_BYTES: u64 = 2 * 1024 * 1024;

/// The number of test keys. All of them belong to one partition, and together they fill six
/// transfer pages.
const KEY_COUNT: usize = 60;
const VALUE_BYTES: usize = 200_000;

/// A throttled transfer rate, in bytes per second, at which one page takes about 4 seconds.
/// Transfer progress is persisted every 2 seconds, so a crash loses at most the most recent page of
/// progress.
const SLOW_TRANSFER_RATE: u64 = PAGE_BYTES / 4;

/// Returns `KEY_COUNT` keys that belong to `partition`.
fn generate_keys_in_partition(partition: u32, bits: u32) -> Vec<String> {
    let all = (0..).map(|i| format!("key-{i}"));
    let there = all.filter(|key| Token::of(key.as_bytes()).partition(bits) == partition);
    there.take(KEY_COUNT).collect()
}

/// Returns the index of the node that is a partition's only replica.
fn find_sole_replica(layout: &LayoutView, partition: u32) -> usize {
    let table = layout.tables.iter().find(|table| table.n == 1).unwrap();
    let name = &layout.members[table.slots[partition as usize] as usize].name;
    usize::from(name == "n2")
}

/// Returns the number of bytes of `partition` that the new replica has fetched so far, or `None` if
/// the partition is not being transferred.
fn query_transferred_bytes(
    cluster: &Cluster,
    client: &Client,
    id: &str,
    partition: u32,
) -> Option<u64> {
    let op = fetch_op_status(cluster, client, id)?;
    let mut moving = op.pairs.iter().flat_map(|pair| &pair.moving);
    moving
        .find(|it| (it.keyspace.as_str(), it.partition) == ("big", partition))
        .map(|it| it.bytes_done)
}

#[test]
fn transfer_resumes_at_the_last_page_after_either_side_is_killed() {
    // Anti-entropy is off, so only the transfer can copy data.
    let off = || vec![("KVD_REPAIR_EVERY", "off".to_owned())];
    let mut cluster = Cluster::start_with(2, |node| node.env = off());
    run_ok(cluster.kvctl(&["keyspaces", "create", "big", "--n", "1", "--r", "1", "--w", "1"]));
    let client = cluster.client(0);
    let before = fetch_layout_view(&cluster, &client).unwrap();
    let (partition, bits) = (77, before.partition_bits);
    let source = find_sole_replica(&before, partition);
    let receiver = 1 - source;
    let keys = generate_keys_in_partition(partition, bits);
    for key in &keys {
        let put = PutRequest {
            keyspace: "big".into(),
            key: key.clone().into(),
            value: random_bytes(VALUE_BYTES).into(),
            timeout_ms: 60_000,
            ..Default::default()
        };
        cluster.block_on(async { client.kv().put(put).await }).unwrap();
    }
    set_transfer_rate_limit(&cluster, &client, SLOW_TRANSFER_RATE);
    let op = apply_changes(&cluster, &client, vec![make_quorum_change("big", 2, 1, 2)]);
    let wait_for_pages = |cluster: &Cluster, pages: u64| {
        let client = cluster.client(receiver);
        eventually(&format!("{pages} pages"), || {
            let bytes = query_transferred_bytes(cluster, &client, &op.id, partition)?;
            (bytes >= pages * PAGE_BYTES).then_some(bytes)
        })
    };
    let now = |cluster: &Cluster| {
        let client = cluster.client(receiver);
        eventually("the transfer to resume", || {
            query_transferred_bytes(cluster, &client, &op.id, partition)
        })
    };

    // Kill the receiver. After its restart it reports at least two pages, before it could have
    // fetched them again.
    let before = wait_for_pages(&cluster, 3);
    cluster.nodes[receiver].kill();
    cluster.nodes[receiver].start();
    let after = now(&cluster);
    eprintln!("the receiver was killed at {before} bytes and resumed at {after}");
    assert!(after >= 2 * PAGE_BYTES, "only {after} of {before} bytes of progress were persisted");

    // Kill the source. The receiver keeps its progress.
    let before = wait_for_pages(&cluster, 4);
    cluster.nodes[source].kill();
    let meanwhile = now(&cluster);
    cluster.nodes[source].start();
    let after = now(&cluster);
    eprintln!("the source was killed at {before} bytes and the transfer resumed at {after}");
    assert!(before <= meanwhile && meanwhile <= after, "{before} {meanwhile} {after}");

    let client = cluster.client(receiver);
    let (mut last, all) = (after, (KEY_COUNT * VALUE_BYTES) as u64);
    set_transfer_rate_limit(&cluster, &client, 0);
    eventually("the transfer to complete", || {
        let Some(bytes) = query_transferred_bytes(&cluster, &client, &op.id, partition) else {
            return Some(());
        };
        assert!(bytes >= last, "the transfer restarted: {bytes} after {last}");
        assert!(bytes < all + PAGE_BYTES / 2, "a page was transferred twice: {bytes} of {all}");
        last = bytes;
        None
    });
    wait_until_op_done(&cluster, &client, &op.id);
    for key in &keys {
        let [one, other] =
            ["n1", "n2"].map(|on| cluster.read_copy_in("big", receiver, on, key.as_bytes()));
        assert!(one.present && one.digest == other.digest, "{key}");
    }
}
