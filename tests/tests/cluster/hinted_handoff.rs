//! Hinted handoff delivers the writes that a node missed, without the help of read repair.
//!
//! Each test is a scenario of faults, requests and expected results. The steps are defined at the
//! end of the file. Copies are read from each replica's storage, because a get would repair them.

use futures_util::future::join_all;
use proto::client::Client;
use proto::v1::{GetClusterRequest, LocateRequest, PutRequest, WriteReply};
use rustix::process::Signal;
use serde_json::{Value, json};
use std::ops::Range;
use std::time::Duration;
use tests::eventually;
use tests::process::{Cluster, run, run_ok, to_string_lossy};
use tests::topology::wait_until_all_up;

/// The positions of the nodes in [`Cluster::nodes`].
const N1: usize = 0;
const N2: usize = 1;
const N3: usize = 2;
const N4: usize = 3;
const N5: usize = 4;

/// kvctl's exit code for a request that did not reach its quorum.
const EXIT_QUORUM_UNMET: i32 = 5;

#[test]
fn restarted_node_receives_missed_writes_without_reads() {
    let mut cluster = Cluster::start(3);
    let keys = numbered_keys(0..40);

    // n3 misses 40 puts and a delete. The coordinator of each key stores one hint for it.
    kill(&mut cluster, &[N3], &[N1]);
    for (key, via) in keys.iter().zip([N1, N2].into_iter().cycle()) {
        run_ok(cluster.kvctl_via(via, &["put", key, &format!("value of {key}")]));
    }
    run_ok(cluster.kvctl_via(N1, &["delete", "k0"]));
    wait_until("a hint for every key", || count_hints_for_n3(&cluster, &[N1, N2]) == 40);

    // The hints are reported as n3's lag, both in total and by partition.
    wait_until("n3's lag to be reported", || {
        let lag = fetch_n3_lag(&cluster);
        lag["keys"] == "40" && lag["since"].is_string()
    });
    assert_eq!(sum_n3_partition_lag(&cluster), Some(40));

    // While handoff is paused, n3 receives nothing after it has returned.
    run_ok(cluster.kvctl_via(N1, &["hints", "pause", "--node", "n1"]));
    run_ok(cluster.kvctl_via(N1, &["hints", "pause", "--node", "n2"]));
    cluster.nodes[N3].start();
    cluster.wait_until_up(N1, &["n1", "n2", "n3"]);
    assert_eq!(count_hints_for_n3(&cluster, &[N1, N2]), 40);

    // n1's hints survive its crash, and its restart ends the pause.
    cluster.nodes[N1].kill();
    cluster.nodes[N1].start();
    cluster.wait_until_up(N2, &["n1", "n2", "n3"]);
    wait_until("n1 to deliver its hints", || count_hints_for_n3(&cluster, &[N1]) == 0);
    assert!(count_hints_for_n3(&cluster, &[N2]) > 0, "handoff on n2 is still paused");

    // Once n2 resumes, the lag disappears.
    run_ok(cluster.kvctl_via(N1, &["hints", "resume"]));
    wait_until("all hints to be delivered", || list_hints(&cluster, N1).is_empty());
    wait_until("n3 to be reported as in sync", || {
        let lag = fetch_n3_lag(&cluster);
        lag["since"].is_null() && lag["unheard"] == json!([])
    });
    wait_until("no partition to lag", || sum_n3_partition_lag(&cluster) == Some(0));

    // The report is true: n3 stores the same copies as n1, including the tombstone.
    for key in &keys {
        let [on_n1, on_n3] = ["n1", "n3"].map(|node| cluster.read_copy(N1, node, key.as_bytes()));
        assert!(on_n3.present, "{key}");
        assert_eq!(on_n1.digest, on_n3.digest, "{key}");
    }
}

#[test]
fn fallbacks_serve_requests_and_deliver_hints_after_two_primaries_fail() {
    let mut cluster = Cluster::start(5);
    let key = find_key_with_primaries(&cluster, ["n1", "n2", "n3"]);
    run_ok(cluster.kvctl_via(N1, &["put", &key, "before"]));

    // With one primary left, W = 2 is met by that primary and a fallback, or by both fallbacks if
    // they respond before the primary has synced the write.
    kill(&mut cluster, &[N2, N3], &[N1, N4, N5]);
    let put = run_json(&cluster, N4, &["put", &key, "after"]);
    let replied = put["quorum"]["replied"].as_array().unwrap();
    let hinted = put["quorum"]["hinted"].as_array().unwrap();
    assert!(replied.iter().all(|node| node == "n1"), "{put}");
    assert!(!hinted.is_empty() && hinted.iter().all(|node| node == "n4" || node == "n5"), "{put}");
    assert!(replied.len() + hinted.len() >= 2, "{put}");

    // Every live node serves the new value.
    for via in [N1, N4, N5] {
        assert_eq!(run_ok(cluster.kvctl_via(via, &["get", &key])), b"after");
    }

    // The primaries receive it when they return.
    start(&mut cluster, &[N2, N3]);
    wait_until("all hints to be delivered", || list_hints(&cluster, N1).is_empty());
    let digests = ["n1", "n2", "n3"].map(|node| cluster.read_copy(N1, node, key.as_bytes()).digest);
    assert!(digests.iter().all(|digest| *digest == digests[0] && !digest.is_empty()));
}

#[test(quick)]
fn only_sloppy_quorums_accept_writes_when_all_primaries_are_down() {
    let mut cluster = Cluster::start(5);
    run_ok(cluster.kvctl(&["keyspaces", "create", "exact", "--mode", "strict"]));
    let key = find_key_with_primaries(&cluster, ["n1", "n2", "n3"]);
    kill(&mut cluster, &[N1, N2, N3], &[N4, N5]);

    // In a sloppy keyspace, the fallbacks accept puts and serve what they have stored.
    run_ok(cluster.kvctl_via(N4, &["put", &key, "sloppy", "--blind", "--w", "1"]));
    run_ok(cluster.kvctl_via(N5, &["put", &key, "both", "--blind", "--w", "2"]));
    let read = run(cluster.kvctl_via(N5, &["get", &key, "--sibling", "all", "-o", "json"]));
    assert!(to_string_lossy(&read.stdout).contains("value"), "{}", to_string_lossy(&read.stderr));
    let missing = run(cluster.kvctl_via(N4, &["get", "never-written", "--r", "1"]));
    assert!(!missing.status.success());

    // A strict keyspace rejects a put, even with W = 1.
    let strict =
        run(cluster.kvctl_via(N4, &["put", &key, "v", "--blind", "--w", "1", "-k", "exact"]));
    assert_eq!(
        strict.status.code(),
        Some(EXIT_QUORUM_UNMET),
        "{}",
        to_string_lossy(&strict.stderr)
    );

    // After handoff, every primary has both blind puts as siblings.
    start(&mut cluster, &[N1, N2, N3]);
    wait_until("all hints to be delivered", || list_hints(&cluster, N4).is_empty());
    let replicas = ["n1", "n2", "n3"].map(|node| cluster.read_copy(N4, node, key.as_bytes()));
    for replica in &replicas {
        assert_eq!(replica.copies.len(), 2);
        assert_eq!(replica.digest, replicas[0].digest);
    }
}

#[test]
fn sloppy_put_uses_fallbacks_if_its_replicas_hang_after_it_starts() {
    let cluster = Cluster::start(5);
    let key = find_key_with_primaries(&cluster, ["n1", "n2", "n3"]);

    // First a replica coordinates, and then another node forwards to replicas that all hang.
    for (via, hung) in [(N1, &[N2, N3][..]), (N4, &[N1, N2, N3][..])] {
        wait_until_all_up(&cluster);
        let mut kv = cluster.client(via).kv();
        let put = PutRequest { key: key.clone().into(), timeout_ms: 20_000, ..Default::default() };

        signal(&cluster, hung, Signal::STOP);
        let reply = cluster.block_on(kv.put(put));
        signal(&cluster, hung, Signal::CONT);

        assert!(!reply.unwrap().into_inner().quorum.unwrap().hinted.is_empty());
    }
}

#[test]
fn writes_succeed_when_hint_store_is_full_and_are_repaired_later() {
    let mut cluster = Cluster::start_with(3, |node| {
        node.env = vec![("KVD_HINT_MIB", "1".into()), ("KVD_REPAIR_EVERY", "off".into())];
    });
    let keys = numbered_keys(0..60);

    // n3 misses 6 MB of writes. Each of the other nodes has space for 1 MiB of hints.
    kill(&mut cluster, &[N3], &[N1, N2]);
    let value = "v".repeat(100_000);
    for (key, via) in keys.iter().zip([N1, N2].into_iter().cycle()) {
        run_ok(cluster.kvctl_via(via, &["put", key, &value]));
    }
    wait_until("both hint stores to be full", || {
        list_hints(&cluster, N1).iter().filter(|hints| hints["overflowed"] == true).count() == 2
    });
    assert!(count_hints_for_n3(&cluster, &[N1]) < 30, "some hints must have been dropped");
    assert_eq!(fetch_n3_lag(&cluster)["more"], true);

    // After handoff, n3 still lacks keys, and its lag is still reported as incomplete.
    cluster.nodes[N3].start();
    wait_until("the stored hints to be delivered", || count_hints_for_n3(&cluster, &[N1, N2]) == 0);
    assert_eq!(fetch_n3_lag(&cluster)["more"], true);
    assert!(keys.iter().any(|key| !has_copy(&cluster, "n3", key)));

    // Anti-entropy repairs the rest.
    run_ok(cluster.kvctl_via(N1, &["repair", "start"]));
    wait_until("the remaining keys to be repaired", || {
        list_hints(&cluster, N1).is_empty() && fetch_n3_lag(&cluster)["more"] == false
    });
    assert!(keys.iter().all(|key| has_copy(&cluster, "n3", key)));
}

#[test]
fn in_flight_write_reaches_every_replica_despite_a_timeout() {
    let mut cluster =
        Cluster::start_with(4, |node| node.env = vec![("KVD_REPAIR_EVERY", "off".into())]);
    run_ok(cluster.kvctl(&["keyspaces", "create", "everywhere", "--n", "4", "--w", "1"]));
    let mut writer = Writer::connect(&cluster, [N1, N2, N4]);

    // Some puts time out before they reach the disk. Each key must end up on all nodes or on none.
    let hasty = PutRequest { keyspace: "everywhere".into(), timeout_ms: 1, ..Default::default() };
    wait_until("a put to time out before it reaches the disk", || {
        let puts = Vec::from_iter((0..200).map(|_| writer.put(hasty.clone(), None)));
        cluster.block_on(join_all(puts)).iter().any(|put| put.result.is_err())
    });
    wait_until("all nodes to have the same number of keys", || {
        let counts = fetch_key_counts(&cluster);
        counts.len() == 4 && counts[0] > 0 && counts.iter().all(|count| *count == counts[0])
    });

    // On a busy machine, a short timeout can also expire before the write has begun. The following
    // round is therefore repeated until a timeout expires during a write.
    wait_until("a client to time out during its write", || {
        (N1..=N4).for_each(|via| cluster.wait_until_up(via, &["n1", "n2", "n3", "n4"]));

        // n3 hangs. Impatient clients give up, and patient ones wait until it is detected as down.
        // A sloppy put usually reaches a fallback before it times out, so half of them are strict.
        signal(&cluster, &[N3], Signal::STOP);
        let put_w3 = |strict| PutRequest { w: Some(3), strict, ..Default::default() };
        let (short, long) = (Some(Duration::from_millis(300)), Some(Duration::from_secs(30)));
        let impatient =
            Vec::from_iter((0..30).map(|i| writer.put(put_w3(Some(i % 2 == 0)), short)));
        let patient = Vec::from_iter((0..6).map(|_| writer.put(put_w3(None), long)));
        let (impatient, patient) =
            cluster.block_on(async { tokio::join!(join_all(impatient), join_all(patient)) });
        for error in patient.iter().filter_map(|put| put.result.as_ref().err()) {
            let has_timed_out = error.message().contains("did not respond within");
            assert!(!has_timed_out, "the put must not reach its deadline: {error}");
        }

        // Killing n3 discards the writes that are queued for it, so only hints can deliver them.
        cluster.nodes[N3].kill();
        cluster.nodes[N3].start();

        // Every write that has begun reaches all its replicas.
        let mut was_interrupted = false;
        for put in &impatient {
            let replicas = locate_primaries(&cluster, &put.key);
            let has_timed_out = put.result.is_err();
            if has_timed_out && !replicas.iter().any(|node| has_copy(&cluster, node, &put.key)) {
                continue; // the write never began
            }
            was_interrupted |= has_timed_out && replicas.iter().any(|node| node == "n3");
            wait_for_all_copies(&cluster, &put.key);
        }
        patient.iter().for_each(|put| wait_for_all_copies(&cluster, &put.key));
        was_interrupted
    });
}

/// Sends puts of new keys through several nodes in turn.
struct Writer {
    clients: [Client; 3],
    sent: usize,
}

struct FinishedPut {
    key: String,
    result: Result<WriteReply, tonic::Status>,
}

impl Writer {
    fn connect(cluster: &Cluster, nodes: [usize; 3]) -> Self {
        Self { clients: nodes.map(|via| cluster.client(via)), sent: 0 }
    }

    /// Returns a future that writes the next key. The client gives up after `timeout`.
    fn put(
        &mut self,
        options: PutRequest,
        timeout: Option<Duration>,
    ) -> impl Future<Output = FinishedPut> + use<> {
        let key = format!("k{}", self.sent);
        let mut kv = self.clients[self.sent % self.clients.len()].kv();
        self.sent += 1;

        let put = PutRequest { key: key.clone().into(), value: "v".into(), ..options };
        let mut request = tonic::Request::new(put);
        if let Some(timeout) = timeout {
            request.set_timeout(timeout);
        }
        async move {
            FinishedPut { key, result: kv.put(request).await.map(tonic::Response::into_inner) }
        }
    }
}

fn numbered_keys(numbers: Range<usize>) -> Vec<String> {
    numbers.map(|number| format!("k{number}")).collect()
}

fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    eventually(description, || condition().then_some(()));
}

/// Kills `victims`, and waits until each of the `observers` reports them as down.
fn kill(cluster: &mut Cluster, victims: &[usize], observers: &[usize]) {
    for &victim in victims {
        cluster.nodes[victim].kill();
    }
    for &via in observers {
        wait_until("the failed nodes to be detected", || {
            let down =
                run(cluster.kvctl_via(via, &["nodes", "list", "--state", "down", "-o", "name"]));
            to_string_lossy(&down.stdout).split_whitespace().count() == victims.len()
        });
    }
}

fn start(cluster: &mut Cluster, nodes: &[usize]) {
    nodes.iter().for_each(|&node| cluster.nodes[node].start());
}

fn signal(cluster: &Cluster, nodes: &[usize], signal: Signal) {
    nodes.iter().for_each(|&node| cluster.nodes[node].signal(signal));
}

/// Runs a kvctl command that must succeed, and returns its JSON output.
fn run_json(cluster: &Cluster, via: usize, args: &[&str]) -> Value {
    let output = run_ok(cluster.kvctl_via(via, &[args, &["-o", "json"]].concat()));
    serde_json::from_slice(&output).unwrap()
}

/// Parses the `keys` field of an entry. JSON output has 64-bit numbers as strings.
fn parse_key_count(entry: &Value) -> u64 {
    entry["keys"].as_str().unwrap().parse().unwrap()
}

/// Returns one entry for each pair of hint holder and target.
fn list_hints(cluster: &Cluster, via: usize) -> Vec<Value> {
    // The command exits with 12 if a node is down, and lists that node as unreachable.
    let listed = run(cluster.kvctl_via(via, &["hints", "list", "-o", "json"]));
    let listed: Value = serde_json::from_slice(&listed.stdout).unwrap();
    listed["data"].as_array().unwrap().clone()
}

/// Returns the number of hints that `holders` store for n3. Each holder reports its own.
fn count_hints_for_n3(cluster: &Cluster, holders: &[usize]) -> u64 {
    let mut count = 0;
    for &holder in holders {
        let name = format!("n{}", holder + 1);
        let entries = list_hints(cluster, holder);
        let for_n3 =
            entries.iter().filter(|entry| entry["node"] == name && entry["target"] == "n3");
        count += for_n3.map(parse_key_count).sum::<u64>();
    }
    count
}

fn fetch_n3_lag(cluster: &Cluster) -> Value {
    run_json(cluster, N1, &["nodes", "show", "n3"])["data"]["lag"].clone()
}

/// Returns the number of keys that n3 lacks according to `kvctl ring show`, or `None` if the lag of
/// a partition is unknown.
fn sum_n3_partition_lag(cluster: &Cluster) -> Option<u64> {
    let ring = run_json(cluster, N1, &["ring", "show"]);
    let partitions = ring["data"]["partitions"].as_array().unwrap();
    assert_eq!(partitions.len(), 256);

    let replicas =
        partitions.iter().flat_map(|partition| partition["replicas"].as_array().unwrap());
    let on_n3 = replicas.filter(|replica| replica["node"] == "n3");
    on_n3.map(|replica| (replica["lag_known"] == true).then(|| parse_key_count(replica))).sum()
}

/// Returns the number of keys on each node, as reported by n1.
fn fetch_key_counts(cluster: &Cluster) -> Vec<u64> {
    let client = cluster.client(N1);
    let request = GetClusterRequest::default();
    let view = cluster.block_on(async { client.admin().get_cluster(request).await }).unwrap();
    let nodes = view.into_inner().nodes;
    nodes.iter().map(|node| node.stats.as_ref().map_or(0, |stats| stats.keys)).collect()
}

/// Returns the names of a key's primary replicas, sorted.
fn locate_primaries(cluster: &Cluster, key: &str) -> Vec<String> {
    let client = cluster.client(N1);
    let request = LocateRequest { key: key.to_owned().into(), ..Default::default() };
    let located = cluster.block_on(async { client.admin().locate(request).await }).unwrap();

    let primaries = located.into_inner().preference.into_iter().filter(|entry| !entry.fallback);
    let mut names = Vec::from_iter(primaries.map(|entry| entry.node));
    names.sort();
    names
}

fn find_key_with_primaries(cluster: &Cluster, primaries: [&str; 3]) -> String {
    let mut keys = (0..).map(|number| format!("key-{number}"));
    keys.find(|key| locate_primaries(cluster, key) == primaries).unwrap()
}

fn has_copy(cluster: &Cluster, node: &str, key: &str) -> bool {
    cluster.read_copy(N1, node, key.as_bytes()).present
}

fn wait_for_all_copies(cluster: &Cluster, key: &str) {
    for node in locate_primaries(cluster, key) {
        wait_until(&format!("{node} to have {key}"), || has_copy(cluster, &node, key));
    }
}
