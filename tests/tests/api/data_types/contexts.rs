//! Tests that causal contexts and stored vector clocks stay small, and that pruning them is safe.

use super::fixture::{
    CheckedResponse, EMPTY_CONTEXT_HEADER, KeyHandle, configure_node, create_keyspace,
    kill_replicas, now_ms, start_cluster, wait_until_ready,
};
use tests::eventually;
use tests::process::{Cluster, Node, run_ok, start_all};
use tests::samples::{decompress_dir, sample_path};
use tests::select_size;
use tests::topology::{wait_until_all_up, wait_until_healed};

/// The threshold for pruning a key's vector clock. If the clock has more entries than this, entries
/// for old actors may be removed.
const CLOCK_ENTRIES_MAX: usize = 12;

fn wait_for_actor_retirement(cluster: &Cluster, key: &KeyHandle) {
    eventually(&format!("the stored clock of {} to shrink", key.name), || {
        (key.max_clock_entries(cluster) <= CLOCK_ENTRIES_MAX).then_some(())
    });
}

fn crash_and_restart_all_nodes(cluster: &mut Cluster) {
    cluster.nodes.iter_mut().for_each(Node::kill);
    start_all(&mut cluster.nodes);
    wait_until_all_up(cluster);
}

#[test]
fn chained_puts_keep_a_small_context() {
    let cluster = start_cluster(4);
    let key = KeyHandle::new(&cluster, "default", "chain");
    let puts = select_size(400, 100_000);
    let mut last = key.put(0, "0", &[EMPTY_CONTEXT_HEADER]);
    for put in 1..=puts {
        // The first half of the puts goes through one node, and the second half rotates through all
        // nodes.
        let via = if put < puts / 2 { 0 } else { put % 4 };
        last = key.put(via, &put.to_string(), &[last.context()]).expect_small_context();
    }
    assert_eq!(key.get_from_all_replicas(1).expect_small_context().values(), [puts.to_string()]);
    assert!(key.max_clock_entries(&cluster) <= CLOCK_ENTRIES_MAX);
    key.delete(2, &[last.context()]).expect_small_context();
    key.get_from_all_replicas(3).expect_status(404);
}

#[test]
fn chained_puts_never_overwrite_a_concurrent_value() {
    let cluster = start_cluster(3);
    for other in [0, 1] {
        let key = KeyHandle::new(&cluster, "default", &format!("chain-{other}"));
        let mut last = key.put(0, "first", &[EMPTY_CONTEXT_HEADER]);
        key.put_to_all_replicas(other, "unseen", &[EMPTY_CONTEXT_HEADER]);
        for put in 1..=200 {
            last = key.put(0, &put.to_string(), &[last.context()]).expect_small_headers();
        }
        assert_eq!(key.get_from_all_replicas(2).values(), ["200", "unseen"]);
        key.delete(2, &[last.context()]);
        assert_eq!(key.get_from_all_replicas(2).values(), ["unseen"]);
    }
}

#[test]
fn headers_and_clocks_stay_small_after_writes_to_fallbacks() {
    let mut cluster = start_cluster(5);
    // The same name has the same replicas in both keyspaces.
    create_keyspace(&cluster, "other", "");
    let [chained, replaced] = ["default", "other"].map(|it| KeyHandle::new(&cluster, it, "k"));
    let first = chained.put_to_all_replicas(0, "0", &[]);
    let (replicas, fallbacks) = kill_replicas(&mut cluster, &chained);
    let (puts, mut last) = (select_size(300, 10_000), None::<CheckedResponse>);
    for put in 1..=puts {
        let (via, value) = (fallbacks[put % 2], put.to_string());
        let context = last.as_ref().unwrap_or(&first).context();
        last = Some(chained.put(via, &value, &[context]).expect_small_headers());
        replaced.put(via, &value, &[]).expect_small_headers();
    }
    replicas.iter().for_each(|at| cluster.nodes[*at].start());
    wait_until_healed(&cluster);
    for key in [&chained, &replaced] {
        assert_eq!(
            key.get_from_all_replicas(0).expect_small_context().values(),
            [puts.to_string()]
        );
        wait_for_actor_retirement(&cluster, key);
    }
    chained.delete(0, &[first.context()]);
    assert_eq!(chained.get_from_all_replicas(1).values(), [puts.to_string()]);
    chained.delete(0, &[last.unwrap().context()]);
    chained.get_from_all_replicas(1).expect_status(404);
}

/// A replica writes under a new actor ID after every crash. Without pruning, each key's vector
/// clock would therefore grow with the number of crashes.
#[test(slow)]
fn contexts_clocks_and_counters_stay_small_after_crashes() {
    let mut cluster = wait_until_ready(Cluster::start_with(3, |node| {
        configure_node(node);
        node.env.push(("KVD_GC_AFTER", "off".into()));
    }));
    create_keyspace(&cluster, "strict", "--mode strict");
    let [value, idle, counter] =
        ["value", "idle", "n"].map(|it| KeyHandle::new(&cluster, "strict", it));
    let crashes = select_size(8, 500);
    let mut last = value.put(0, "first", &[]);
    let mut sum = 0;
    let mut write_at_every_node = |last: &mut CheckedResponse| {
        for via in 0..3 {
            sum += 1;
            assert_eq!(counter.add(via, 1, &[]).expect_small_headers().sum(), sum);
            *last = value.put(via, &sum.to_string(), &[last.context()]).expect_small_headers();
            idle.put(via, "idle", &[]).expect_small_headers();
        }
        assert_eq!(value.get(0).expect_small_headers().sum(), sum);
        assert_eq!(counter.get(0).expect_small_headers().sum(), sum);
    };
    for _ in 1..crashes {
        crash_and_restart_all_nodes(&mut cluster);
        write_at_every_node(&mut last);
    }
    for key in [&value, &idle, &counter] {
        assert!(
            key.max_clock_entries(&cluster) > CLOCK_ENTRIES_MAX,
            "{} has too few actors",
            key.name
        );
    }
    let (old_value, old_counter) =
        (value.get_from_all_replicas(0), counter.get_from_all_replicas(0));

    cluster.nodes.iter_mut().for_each(configure_node); // turns garbage collection on
    crash_and_restart_all_nodes(&mut cluster);
    write_at_every_node(&mut last);
    let total = 3 * crashes;
    let old_idle = idle.get_from_all_replicas(0);
    for key in [&value, &idle, &counter] {
        wait_for_actor_retirement(&cluster, key);
        key.get_from_all_replicas(1).expect_small_context();
    }
    assert_eq!(
        [value.get_from_all_replicas(2).sum(), counter.get_from_all_replicas(2).sum()],
        [total, total]
    );

    // Contexts from before the retirement still cover what they saw, and nothing else.
    value.delete(1, &[old_value.context()]).expect_small_context();
    assert_eq!(value.get_from_all_replicas(2).sum(), total);
    idle.delete(1, &[old_idle.context()]).expect_small_context();
    idle.get_from_all_replicas(2).expect_status(404);
    wait_for_actor_retirement(&cluster, &value);

    let reset = counter.send(1, "DELETE", "", &[old_counter.context()], b"");
    match reset.status() {
        204 => assert_eq!(counter.get_from_all_replicas(2).sum(), 3),
        _ => {
            assert_eq!(reset.expect_status(412).0.json()["outcome"], "not_applied");
            assert_eq!(counter.get_from_all_replicas(2).sum(), total);
        }
    }
    let current = counter.get_from_all_replicas(0);
    counter.add(1, 7, &[]).expect_status(200).expect_small_context();
    counter.delete(2, &[current.context()]);
    assert_eq!(counter.get_from_all_replicas(0).sum(), 7);
}

#[test]
fn no_actor_is_retired_while_a_stale_replica_is_down() {
    let mut cluster = start_cluster(3);
    let [replaced, deleted] =
        ["replaced", "deleted"].map(|it| KeyHandle::new(&cluster, "default", it));
    let keys = [&replaced, &deleted];
    keys.iter().for_each(|key| _ = key.put_to_all_replicas(2, "old", &[]));
    cluster.nodes[2].kill();
    for _ in 0..7 {
        cluster.nodes[..2].iter_mut().for_each(Node::kill);
        cluster.nodes[..2].iter_mut().for_each(Node::start);
        for via in 0..2 {
            cluster.wait_until_up(via, &["n1", "n2"]);
            keys.iter().for_each(|key| _ = key.put(via, "new", &[]));
        }
    }
    deleted.delete(0, &[]);
    // Without the hints, only the clocks of n1 and n2 show that the copies on n3 are obsolete.
    for holder in ["n1", "n2"] {
        run_ok(cluster.kvctl(&["hints", "drop", "--for", "n3", "--node", holder, "--yes"]));
    }
    let until_ms = now_ms() + 4000; // four times --gc-after
    eventually("tombstone collection to have had time to run", || {
        let clock = cluster.read_copy(0, "n1", b"replaced").clock;
        assert!(clock.split_whitespace().count() > CLOCK_ENTRIES_MAX, "{clock}");
        (now_ms() > until_ms).then_some(())
    });

    cluster.nodes[2].start();
    wait_until_healed(&cluster);
    run_ok(cluster.kvctl(&["repair", "start"]));
    wait_for_actor_retirement(&cluster, &replaced);
    assert_eq!(replaced.get_from_all_replicas(2).values(), ["new"]);
    deleted.get_from_all_replicas(2).expect_status(404);
}

/// Commit `6581be9` wrote the sample. A fallback coordinated puts until it rejected them, which left the
/// keys with a context of 87 kB and unwritable. It also acknowledged 140 increments.
#[test]
fn keys_whose_clocks_grew_in_an_old_release_are_writable() {
    let cluster = wait_until_ready(Cluster::start_blank_with(1, |node| {
        configure_node(node);
        node.name = "n2".into();
        decompress_dir(&sample_path("large-clocks"), &node.data_dir);
    }));
    let keys =
        ["put", "deleted", "counter"].map(|keyspace| KeyHandle::new(&cluster, keyspace, "k"));
    let [put, deleted, counter] = &keys;
    assert_eq!(put.get(0).expect_small_context().values(), ["old"]);
    put.put(0, "new", &[]).expect_small_context();
    assert_eq!(put.get(0).values(), ["new"]);
    deleted.delete(0, &[]).expect_small_context();
    deleted.get(0).expect_status(404);
    run_ok(cluster.kvctl(&["resolve", "-k", "counter", "k", "--sum-integers"]));
    assert_eq!(counter.add(0, 1, &[]).expect_small_context().sum(), 141);
    for key in [put, counter] {
        wait_for_actor_retirement(&cluster, key);
    }
}
