//! Tests for batch puts and gets on real clusters.

use bytes::Bytes;
use proto::v1::{
    ErrorCode, GetManyReply, GetManyRequest, GetReply, GetRequest, Outcome, PutManyRequest,
    PutOutcome, PutRequest, WriteReply, get_outcome, put_outcome,
};
use rustix::process::Signal;
use tests::check;
use tests::eventually;
use tests::faults::{Delays, Shim};
use tests::load::{Load, LoadOptions, Summary};
use tests::process::{Cluster, run, run_ok, to_string_lossy};
use tests::rng::choose_test_seed;
use tests::scenario::wait_until_no_hints;
use tests::topology::{assert_exit_code, get};

/// The request timeout. It is generous because test machines are busy and the nodes are built
/// without optimisation.
const REQUEST_TIMEOUT_MS: u32 = 30_000;

fn make_put_request(key: &str, value: impl Into<Bytes>) -> PutRequest {
    PutRequest { key: key.to_owned().into(), value: value.into(), ..PutRequest::default() }
}

fn send_put_batch(
    cluster: &Cluster,
    via: usize,
    puts: Vec<PutRequest>,
) -> Vec<Result<WriteReply, ErrorCode>> {
    let request = PutManyRequest { puts, timeout_ms: REQUEST_TIMEOUT_MS };
    let client = cluster.client(via);
    let reply = cluster.block_on(async { client.kv().put_many(request).await }).unwrap();
    let outcome = |one: proto::v1::PutOutcome| match one.outcome.unwrap() {
        put_outcome::Outcome::Stored(reply) => Ok(reply),
        put_outcome::Outcome::Failed(detail) => Err(detail.code()),
    };
    reply.into_inner().outcomes.into_iter().map(outcome).collect()
}

fn send_get_batch(cluster: &Cluster, via: usize, keys: &[String]) -> GetManyReply {
    let keys = keys.iter().map(|key| Bytes::from(key.clone())).collect();
    let request =
        GetManyRequest { keys, timeout_ms: REQUEST_TIMEOUT_MS, ..GetManyRequest::default() };
    let client = cluster.client(via);
    cluster.block_on(async { client.kv().get_many(request).await }).unwrap().into_inner()
}

fn unpack_get_results(reply: GetManyReply) -> Vec<Result<GetReply, ErrorCode>> {
    let outcome = |one: proto::v1::GetOutcome| match one.outcome.unwrap() {
        get_outcome::Outcome::Found(reply) => Ok(reply),
        get_outcome::Outcome::Failed(detail) => Err(detail.code()),
    };
    reply.outcomes.into_iter().map(outcome).collect()
}

fn extract_values(reply: GetReply) -> Vec<String> {
    reply.siblings.iter().map(|sibling| to_string_lossy(&sibling.value)).collect()
}

#[test(quick)]
fn each_key_in_a_batch_has_its_own_outcome() {
    let cluster = Cluster::start(3);
    run_ok(cluster.kvctl(&["put", "old", "v0"]));
    let seen =
        unpack_get_results(send_get_batch(&cluster, 0, &["old".into()])).remove(0).unwrap().context;
    let puts = vec![
        make_put_request("a", "1"),
        PutRequest { context: seen, ..make_put_request("old", "v1") },
        make_put_request("", "no key"),
        PutRequest { w: Some(9), ..make_put_request("w", "too many") },
        PutRequest { replace: true, ..make_put_request("a", "2") },
        make_put_request("large", vec![b'x'; 300_000]),
        PutRequest { keyspace: "none".into(), ..make_put_request("b", "no keyspace") },
    ];
    let outcomes = send_put_batch(&cluster, 1, puts);
    let codes: Vec<_> = outcomes.iter().map(|outcome| outcome.as_ref().err().copied()).collect();
    let rejected = [ErrorCode::KeyInvalid, ErrorCode::QuorumInvalid, ErrorCode::KeyspaceUnknown];
    let [key, quorum, keyspace] = rejected.map(Some);
    assert_eq!(codes, [None, None, key, quorum, None, None, keyspace]);
    // The context that a write returns can be used for the next write.
    let context = outcomes[1].as_ref().unwrap().context.clone();
    send_put_batch(&cluster, 2, vec![PutRequest { context, ..make_put_request("old", "v2") }])[0]
        .as_ref()
        .unwrap();

    // Puts of the same key are applied in order.
    let a = unpack_get_results(send_get_batch(&cluster, 1, &["a".into()])).remove(0).unwrap();
    assert_eq!(extract_values(a), ["2"]);

    let keys = ["old", "none", "large"].map(String::from);
    let mut read =
        unpack_get_results(send_get_batch(&cluster, 2, &keys)).into_iter().map(Result::unwrap);
    assert_eq!(extract_values(read.next().unwrap()), ["v2"]);
    assert_eq!(read.next().unwrap(), GetReply::default());
    assert_eq!(read.next().unwrap().siblings[0].value.len(), 300_000);
}

/// Each put waits for at least one sync of 20 ms, so at most 51 of them can start within the timeout.
#[test(needs(PRELOAD))]
fn puts_of_one_key_do_not_start_after_the_deadline() {
    let dir = tempfile::tempdir().unwrap();
    let shim = Shim::build(dir.path());
    let cluster = Cluster::start_with(1, |node| node.env = shim.adjustable_delays_env());
    run_ok(cluster.kvctl(&["keyspaces", "create", "newest", "--conflicts", "newest"]));
    shim.set_delays(Delays { sync_ms: 20, ..Delays::default() });

    for keyspace in ["default", "newest"] {
        let make_put = |index: usize| PutRequest {
            keyspace: keyspace.into(),
            replace: true,
            ..make_put_request("k", index.to_string())
        };
        let request = PutManyRequest { puts: (0..1000).map(make_put).collect(), timeout_ms: 1000 };
        let reply = cluster.block_on(cluster.client(0).kv().put_many(request)).unwrap();
        let is_started = |put: &&PutOutcome| {
            !matches!(&put.outcome, Some(put_outcome::Outcome::Failed(failure))
                if failure.outcome() == Outcome::NotApplied && failure.code() == ErrorCode::Overloaded)
        };
        let started = reply.get_ref().outcomes.iter().filter(is_started).count();
        assert!(started <= 51, "{started} puts were started in {keyspace}");

        let values = get(&cluster, &cluster.client(0), keyspace, "k", None).unwrap();
        let is_expected =
            |value: &Vec<u8>| to_string_lossy(value).parse::<usize>().unwrap() < started;
        assert!(values.iter().all(is_expected), "{values:?} after {started} puts");
    }
}

#[test]
fn oversized_batch_get_returns_a_prefix_of_the_keys() {
    let cluster = Cluster::start(3);
    let keys: Vec<String> = (0..10).map(|i| format!("k{i}")).collect();
    let puts = keys.iter().map(|key| make_put_request(key, vec![b'x'; 1 << 20])).collect();
    assert!(send_put_batch(&cluster, 0, puts).iter().all(Result::is_ok));
    let (mut rest, mut replies) = (&keys[..], 0);
    while !rest.is_empty() {
        let read = unpack_get_results(send_get_batch(&cluster, 1, rest));
        assert!(!read.is_empty() && read.len() < 4, "{}", read.len());
        assert!(read.iter().all(|it| it.as_ref().unwrap().siblings[0].value.len() == 1 << 20));
        rest = &rest[read.len()..];
        replies += 1;
    }
    assert!(replies > 2);
    let many = vec![make_put_request("k", "v"); 1025];
    let client = cluster.client(0);
    let request = PutManyRequest { puts: many, timeout_ms: 0 };
    let rejected = cluster.block_on(async { client.kv().put_many(request).await }).unwrap_err();
    assert_eq!(proto::error::detail(&rejected).unwrap().code(), ErrorCode::ArgumentInvalid);
}

#[test]
fn batch_writes_reach_a_replica_after_it_restarts() {
    let mut cluster = Cluster::start(3);
    let keys: Vec<String> = (0..600).map(|i| format!("k{i}")).collect();
    let puts =
        |value: &str| keys.iter().map(|key| make_put_request(key, value.to_owned())).collect();
    cluster.nodes[2].kill();
    assert!(send_put_batch(&cluster, 0, puts("v")).iter().all(Result::is_ok));
    cluster.nodes[2].start();
    cluster.wait_until_up(0, &["n1", "n2", "n3"]);
    for key in [&keys[0], &keys[599]] {
        let copy = || cluster.read_copy(0, "n3", key.as_bytes());
        eventually("the write to reach the restarted node", || copy().present.then_some(()));
    }
    let read = unpack_get_results(send_get_batch(&cluster, 2, &keys));
    assert!(read.into_iter().all(|it| extract_values(it.unwrap()) == ["v"]));
}

/// In a five-node cluster, no node is a replica of every key, so the coordinator must forward part
/// of each batch.
#[test]
fn batches_behave_the_same_through_every_node() {
    let cluster = Cluster::start(5);
    let keys: Vec<String> = (0..300).map(|i| format!("k{i}")).collect();
    let mut contexts = vec![Bytes::new(); keys.len()];
    for via in 0..5 {
        let value = format!("by {via}");
        let puts = keys.iter().zip(&contexts).map(|(key, context)| PutRequest {
            context: context.clone(),
            ..make_put_request(key, value.clone())
        });
        let outcomes = send_put_batch(&cluster, via, puts.collect());
        contexts = outcomes.into_iter().map(|outcome| outcome.unwrap().context).collect();
        let read = unpack_get_results(send_get_batch(&cluster, (via + 2) % 5, &keys));
        assert!(read.len() == keys.len());
        assert!(read.into_iter().all(|it| extract_values(it.unwrap()) == [value.as_str()]));
    }
    // An error from the forwarding target is relayed to the client for that key only.
    let full = vec![make_put_request("full", "v"); 128];
    assert!(send_put_batch(&cluster, 0, full).iter().all(Result::is_ok));
    for via in 0..5 {
        let outcomes = send_put_batch(
            &cluster,
            via,
            vec![make_put_request("full", "v"), make_put_request("other", "v")],
        );
        let codes = outcomes.iter().map(|outcome| outcome.as_ref().err().copied());
        assert_eq!(codes.collect::<Vec<_>>(), [Some(ErrorCode::TooManySiblings), None]);
    }
}

/// Runs `batch` while one node is paused. Asserts that the batch completes before the coordinator's
/// connection to the paused node times out, which happens after 3 seconds without traffic.
fn assert_batch_does_not_wait_for_paused_node(
    nodes: usize,
    batch: impl Fn(&Cluster, usize, &[String]),
) {
    let cluster = Cluster::start(nodes);
    let names: Vec<String> = (1..=nodes).map(|number| format!("n{number}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let keys: Vec<String> = (0..200).map(|i| format!("k{i}")).collect();
    let puts = keys.iter().map(|key| make_put_request(key, "v")).collect();
    assert!(send_put_batch(&cluster, 0, puts).iter().all(Result::is_ok));
    for via in 0..nodes - 1 {
        (0..nodes).for_each(|via| cluster.wait_until_up(via, &names));
        let disconnect_message = format!("lost peer connection to n{nodes}");
        let count_disconnects = || cluster.nodes[via].log().matches(&disconnect_message).count();
        let before = count_disconnects();
        cluster.nodes[nodes - 1].signal(Signal::STOP);
        batch(&cluster, via, &keys);
        let after = count_disconnects();
        cluster.nodes[nodes - 1].signal(Signal::CONT);
        assert_eq!(after, before, "the batch through n{} waited for the paused node", via + 1);
    }
}

#[test]
fn batch_get_does_not_wait_for_a_paused_node() {
    for nodes in [3, 5] {
        assert_batch_does_not_wait_for_paused_node(nodes, |cluster, via, keys| {
            let read = unpack_get_results(send_get_batch(cluster, via, keys));
            assert!(read.len() == keys.len());
            assert!(read.into_iter().all(|it| extract_values(it.unwrap()) == ["v"]));
        });
    }
}

#[test]
fn batch_put_with_replace_does_not_wait_for_a_paused_node() {
    for nodes in [3, 5] {
        assert_batch_does_not_wait_for_paused_node(nodes, |cluster, via, keys| {
            let puts =
                keys.iter().map(|key| PutRequest { replace: true, ..make_put_request(key, "v") });
            assert!(send_put_batch(cluster, via, puts.collect()).iter().all(Result::is_ok));
        });
    }
}

/// If a put is forwarded to a paused node, the coordinator retries it on another replica. The
/// paused node also applies the put when it resumes. The two attempts must result in a single
/// write.
#[test(long)]
#[ignore = "slow; .ci/release runs this test"]
fn batch_forwarded_to_a_paused_or_killed_node_is_written_once() {
    let mut cluster = Cluster::start(5);
    let mut load = Load::start(
        &cluster.nodes,
        LoadOptions { seed: choose_test_seed(), in_batches: true, ..LoadOptions::default() },
    );
    let wait_for_requests = |more| {
        let enough = load.invoked_count() + more;
        eventually("the load to make progress", || (load.invoked_count() >= enough).then_some(()));
    };
    for victim in 0..3 {
        wait_for_requests(300);
        cluster.nodes[victim].signal(Signal::STOP);
        wait_for_requests(300);
        cluster.nodes[victim].signal(Signal::CONT);
        wait_for_requests(300);
        cluster.nodes[victim + 1].kill();
        wait_for_requests(300);
        cluster.nodes[victim + 1].start();
        (0..5).for_each(|via| cluster.wait_until_up(via, &["n1", "n2", "n3", "n4", "n5"]));
    }
    load.drain();
    wait_until_no_hints(&cluster);
    let history = load.stop_and_read_all(3);
    check::assert_consistent(&history, cluster.dir());
    let summary = Summary::from_history(&history);
    assert!(["get", "put"].iter().all(|kind| summary.stats_for(kind).ok > 100), "{summary}");
}

/// Kills and restarts each node in sequence while clients send batches.
#[test]
fn acknowledged_batch_writes_survive_node_crashes() {
    let mut cluster = Cluster::start(3);
    run_ok(cluster.kvctl(&["keyspaces", "create", "strict", "--mode", "strict"]));
    let load = Load::start(
        &cluster.nodes,
        LoadOptions {
            seed: choose_test_seed(),
            keyspace: "strict".into(),
            strict: true,
            in_batches: true,
            ..LoadOptions::default()
        },
    );
    let wait_for_requests = |more| {
        let enough = load.invoked_count() + more;
        eventually("the load to make progress", || (load.invoked_count() >= enough).then_some(()));
    };
    for victim in 0..3 {
        wait_for_requests(300);
        cluster.nodes[victim].kill();
        wait_for_requests(300);
        cluster.nodes[victim].start();
        (0..3).for_each(|via| cluster.wait_until_up(via, &["n1", "n2", "n3"]));
    }
    wait_for_requests(300);
    let history = load.stop_and_read_all(3);
    check::assert_consistent(&history, cluster.dir());
    let summary = Summary::from_history(&history);
    assert!(["get", "put"].iter().all(|kind| summary.stats_for(kind).ok > 100), "{summary}");
}

#[test]
fn linearizable_batch_get_reports_that_a_majority_holds_the_value() {
    let cluster = Cluster::start(3);
    run_ok(cluster.kvctl(&["keyspaces", "create", "locks", "--mode", "linearizable"]));
    run_ok(cluster.kvctl(&["-k", "locks", "put", "k", "v"]));
    let (keyspace, keys) = ("locks".into(), vec!["k".into()]);
    let request = GetManyRequest {
        keyspace,
        keys,
        r: None,
        timeout_ms: REQUEST_TIMEOUT_MS,
        ..Default::default()
    };
    let client = cluster.client(0);
    let reply = cluster.block_on(async { client.kv().get_many(request).await }).unwrap();
    assert_eq!(reply.into_inner().outcomes[0].held_by, 2);
}

#[test]
fn batches_and_loads_are_as_available_as_single_requests() {
    let mut cluster = Cluster::start(6);
    // Stop all replicas of one key, so that only fallbacks are left for it.
    (0..6).for_each(|via| cluster.wait_until_up(via, &["n1", "n2", "n3", "n4", "n5", "n6"]));
    let get = GetRequest { key: "k0".into(), r: Some(3), ..GetRequest::default() };
    let client = cluster.client(0);
    let replicas = cluster.block_on(async { client.kv().get(get).await }).unwrap();
    let replicas = replicas.into_inner().quorum.unwrap().replied;
    let (down, up): (Vec<usize>, Vec<usize>) =
        (0..6).partition(|at| replicas.contains(&cluster.nodes[*at].name));
    down.iter().for_each(|at| cluster.nodes[*at].kill());
    let names: Vec<&str> = up.iter().map(|at| cluster.nodes[*at].name.as_str()).collect();
    up.iter().for_each(|via| cluster.wait_until_up(*via, &names));
    let (via, keys) = (up[0], (0..300).map(|i| format!("k{i}")).collect::<Vec<_>>());

    let client = cluster.client(via);
    let single_get = |key: &String| {
        let (key, timeout_ms) = (key.clone().into(), REQUEST_TIMEOUT_MS);
        let get = GetRequest { key, timeout_ms, ..GetRequest::default() };
        cluster.block_on(async { client.kv().get(get).await }).is_ok()
    };
    let readable: Vec<bool> = keys.iter().map(single_get).collect();
    assert!(!readable[0], "a fallback cannot prove that a key is absent");
    let batch = unpack_get_results(send_get_batch(&cluster, via, &keys));
    assert_eq!(batch.iter().map(Result::is_ok).collect::<Vec<_>>(), readable);

    let load = |keys: &[String], options: &[&str]| {
        let row = |key: &String| format!(r#"{{"key":"{key}","value":"loaded"}}"#);
        let rows: String = keys.iter().map(row).collect();
        let args = [&["load", "-", "--timeout", "60s"], options].concat();
        run(cluster.kvctl_via(via, &args).stdin(rows.as_bytes()))
    };
    assert_exit_code(&load(&keys[..1], &["--on-conflict", "skip"]), 5);
    assert_exit_code(&load(&keys[..1], &["--strict"]), 5);
    let loaded = load(&keys, &[]);
    assert_exit_code(&loaded, 12);
    assert!(to_string_lossy(&loaded.stderr).contains("none of their replicas could be read"));
    let batch = unpack_get_results(send_get_batch(&cluster, via, &keys));
    assert!(
        batch.len() == keys.len()
            && batch.into_iter().all(|it| extract_values(it.unwrap()) == ["loaded"])
    );

    let puts =
        (0..300).map(|i| PutRequest { replace: true, ..make_put_request(&format!("new{i}"), "v") });
    assert!(send_put_batch(&cluster, via, puts.collect()).iter().all(Result::is_ok));
}

#[test]
fn batch_preserves_put_order_across_default_keyspace_aliases() {
    let cluster = Cluster::start(1);
    let puts = [("", "first"), ("default", "second")].map(|(keyspace, value)| PutRequest {
        keyspace: keyspace.into(),
        replace: true,
        ..make_put_request("k", value)
    });
    assert!(send_put_batch(&cluster, 0, puts.into()).iter().all(Result::is_ok));
    assert_eq!(
        extract_values(
            unpack_get_results(send_get_batch(&cluster, 0, &["k".into()])).remove(0).unwrap()
        ),
        ["second"]
    );
}

/// Uses N=1, so that the coordinator, acting as a fallback, can satisfy the write quorum on its
/// own.
#[test]
fn batch_put_accepted_by_a_fallback_is_handed_off_to_the_replica() {
    let mut cluster = Cluster::start(2);
    run_ok(cluster.kvctl(&["keyspaces", "create", "single", "--n", "1"]));
    cluster.nodes[1].kill();
    cluster.wait_until_up(0, &["n1"]);
    let keys: Vec<String> = (0..40).map(|i| format!("k{i}")).collect();
    let puts = keys
        .iter()
        .map(|key| PutRequest { keyspace: "single".into(), ..make_put_request(key, "v") });
    assert!(send_put_batch(&cluster, 0, puts.collect()).iter().all(Result::is_ok));
    cluster.nodes[1].start();
    (0..2).for_each(|via| cluster.wait_until_up(via, &["n1", "n2"]));
    wait_until_no_hints(&cluster);
    let keys = keys.into_iter().map(Bytes::from).collect();
    let request = GetManyRequest {
        keyspace: "single".into(),
        keys,
        r: None,
        timeout_ms: REQUEST_TIMEOUT_MS,
        ..Default::default()
    };
    let client = cluster.client(1);
    let reply = cluster.block_on(async { client.kv().get_many(request).await }).unwrap();
    let read: Vec<_> = unpack_get_results(reply.into_inner())
        .into_iter()
        .map(|it| extract_values(it.unwrap()))
        .collect();
    assert_eq!(read, vec![["v"]; 40]);
}
