//! Tests for retrying increments and conditional writes over HTTP on real clusters.

use rustix::process::Signal;
use std::io::Write;
use std::time::SystemTime;
use tests::eventually;
use tests::http::{self, HttpResponse, send_request};
use tests::process::{Cluster, Node, run, run_ok, to_string_lossy};

fn start_with_locks_keyspace() -> Cluster {
    let cluster = Cluster::start(3);
    run_ok(cluster.kvctl(&["keyspaces", "create", "locks", "--mode", "linearizable"]));
    cluster
}

/// Derives a deterministic request ID from `number`. The IDs are scrambled so that they resemble
/// random UUIDs.
fn make_request_id(number: u128) -> String {
    format!("{:032x}", number.wrapping_mul(0x2360_ed05_1fc6_5da4_4385_df64_9fcc_f645))
}

fn send_post(cluster: &Cluster, via: usize, path: &str, headers: &[(&str, &str)]) -> HttpResponse {
    send_request(&cluster.nodes[via].address, "POST", &format!("/v1/kv/{path}"), headers, b"")
}

/// Sends a request for a key in the `locks` keyspace.
fn send_lock_request(
    node: &Node,
    method: &str,
    key: &str,
    headers: &[(&str, &str)],
    body: &str,
) -> HttpResponse {
    let separator = if key.contains('?') { '&' } else { '?' };
    let path = format!("/v1/kv/locks/{key}{separator}timeout=30s");
    send_request(&node.address, method, &path, headers, body.as_bytes())
}

fn now_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64
}

fn parse_sum(answer: &HttpResponse) -> u128 {
    assert_eq!(answer.status, 200, "{}", to_string_lossy(&answer.body));
    to_string_lossy(&answer.body).parse().unwrap()
}

#[test]
fn linearizable_key_deduplicates_recent_requests_and_never_reapplies_older_ones() {
    let cluster = start_with_locks_keyspace();
    let add = |number, retry| {
        let headers = [("kvd-request-id", &make_request_id(number)[..]), ("kvd-retry", retry)];
        send_post(&cluster, number as usize % 3, "locks/n?add=1&timeout=30s", &headers)
    };
    (1..=200).for_each(|number| assert_eq!(parse_sum(&add(number, "false")), number));
    (137..=200).for_each(|number| assert_eq!(parse_sum(&add(number, "true")), number));
    let forgotten = add(136, "true");
    assert_eq!(
        (forgotten.status, forgotten.header("kvd-request-id")),
        (504, &make_request_id(136)[..])
    );
    assert_eq!(add(201, "yes").status, 400);
    assert_eq!(send_post(&cluster, 0, "locks/n?add=1", &[("kvd-retry", "true")]).status, 400);
    assert_eq!(parse_sum(&add(201, "false")), 201);
}

#[test]
fn write_forwarded_to_a_paused_replica_is_not_reported_as_not_applied() {
    let cluster = start_with_locks_keyspace();
    let others = |signal| cluster.nodes[1..].iter().for_each(|node| node.signal(signal));
    let node = &cluster.nodes[0].address;
    others(Signal::STOP);
    let answers: Vec<HttpResponse> = std::thread::scope(|scope| {
        let put =
            |key| send_request(node, "PUT", &format!("/v1/kv/locks/{key}?timeout=1s"), &[], b"v");
        let all: Vec<_> = (0..12).map(|key| scope.spawn(move || put(key))).collect();
        all.into_iter().map(|it| it.join().unwrap()).collect()
    });
    others(Signal::CONT);
    (0..3).for_each(|via| cluster.wait_until_up(via, &["n1", "n2", "n3"]));
    for (key, answer) in answers.iter().enumerate() {
        let found = eventually("a majority to respond", || {
            let got = send_request(node, "GET", &format!("/v1/kv/locks/{key}"), &[], b"");
            Some(got.status).filter(|status| *status < 500)
        });
        match answer.status {
            504 => assert_eq!(answer.header("kvd-request-id").len(), 32),
            status => assert_eq!((status, found), (503, 404), "{}", to_string_lossy(&answer.body)),
        }
    }
}

#[test]
fn rejected_lock_request_is_not_applied_when_a_paused_replica_resumes() {
    let cluster = start_with_locks_keyspace();
    let node = &cluster.nodes[0].address;
    let all = |method, headers: &[(&str, &str)], timeout| -> Vec<u16> {
        let one = |key| {
            let path = format!("/v1/kv/locks/{key}?timeout={timeout}");
            send_request(node, method, &path, headers, b"").status
        };
        std::thread::scope(|scope| {
            let all: Vec<_> = (0..12).map(|key| scope.spawn(move || one(key))).collect();
            all.into_iter().map(|it| it.join().unwrap()).collect()
        })
    };
    assert_eq!(all("PUT", &[], "30s"), [204; 12]);
    cluster.nodes[1].signal(Signal::STOP);
    let refused = all("PUT", &[("if-none-match", "*")], "2s");
    eventually("the locks to be freed", || (all("DELETE", &[], "5s") == [204; 12]).then_some(()));
    cluster.nodes[1].signal(Signal::CONT);
    (0..3).for_each(|via| cluster.wait_until_up(via, &["n1", "n2", "n3"]));
    for (refused, found) in refused.into_iter().zip(all("GET", &[], "30s")) {
        assert!(
            refused == 504 || found == 404,
            "the put returned {refused}, but a later get returned {found}"
        );
    }
}

#[test]
fn identified_attempts_do_not_replace_later_writes() {
    let cluster = Cluster::start(3);
    run_ok(cluster.kvctl(&["keyspaces", "create", "newest", "--conflicts", "newest"]));
    run_ok(cluster.kvctl(&["check", "--require", "no-ops", "--wait"]));
    tests::topology::wait_until_protocol_level_active(&cluster);
    let send = |method, keyspace: &str, headers: &[(&str, &str)], body: &str| {
        let path = format!("/v1/kv/{keyspace}/k?timeout=30s");
        send_request(&cluster.nodes[0].address, method, &path, headers, body.as_bytes())
    };
    let id = make_request_id(1);
    let put = |keyspace, attempt: &str, retry| {
        let headers = [("kvd-request-id", &id[..]), ("kvd-attempt", attempt), ("kvd-retry", retry)];
        send("PUT", keyspace, &headers, "old")
    };
    // The store applies most writes without loading a value of this size.
    let new = "n".repeat(5000);
    assert_eq!(put("default", "0", "false").status, 204);
    assert_eq!(send("PUT", "default", &[], &new).status, 204);
    assert_eq!([put("default", "0", "false").status, put("default", "1", "true").status], [204; 2]);
    assert_eq!(send("GET", "default", &[], "").body, new.as_bytes());

    let max = (now_ms() + 3_600_000) << 16;
    assert_eq!(put("newest", &format!("1; min-rank={}", max + 1), "true").status, 204);
    assert_eq!(send("PUT", "newest", &[], "new").status, 204);
    let late = put("newest", &format!("0; max-rank={max}"), "false").json();
    assert!(late["min_rank"].as_str().unwrap().parse::<u64>().unwrap() > max + 2, "{late}");
    for invalid in ["", "-1", "0; rank=1", "0; max-rank", "0; min-rank=18446744073709551615"] {
        assert_eq!(put("newest", invalid, "false").status, 400, "{invalid}");
    }
    assert_eq!(send("PUT", "newest", &[("kvd-attempt", "0")], "").status, 400);
    assert_eq!(send("GET", "newest", &[], "").body, b"new");
}

#[test]
fn increment_retried_on_any_replica_is_applied_once() {
    let cluster = Cluster::start(3);
    run_ok(cluster.kvctl(&["keyspaces", "create", "all", "--w", "3"]));
    let add = |via, number| {
        parse_sum(&send_post(
            &cluster,
            via,
            "all/n?add=1&timeout=30s",
            &[("kvd-request-id", &make_request_id(number))],
        ))
    };
    (1..=9).for_each(|number| assert_eq!(add(0, number), number));
    (1..=9).for_each(|number| assert_eq!(add(number as usize % 3, number), 9));
}

#[test]
fn retrying_an_increment_across_a_partition_does_not_lose_other_increments() {
    let mut cluster = Cluster::start(2);
    run_ok(cluster.kvctl(&["keyspaces", "create", "one", "--n", "2", "--r", "1", "--w", "1"]));
    tests::topology::wait_until_protocol_level_active(&cluster);
    let add = |cluster: &Cluster, via, by: u32, number| {
        let path = format!("one/n?add={by}&timeout=30s");
        parse_sum(&send_post(cluster, via, &path, &[("kvd-request-id", &make_request_id(number))]))
    };
    cluster.nodes[1].kill();
    assert_eq!((add(&cluster, 0, 100, 1), add(&cluster, 0, 1, 3)), (100, 101));
    cluster.nodes[0].kill();
    cluster.nodes[1].start();
    assert_eq!((add(&cluster, 1, 100, 2), add(&cluster, 1, 1, 3)), (100, 101));
    cluster.nodes[0].start();
    cluster.wait_until_up(0, &["n1", "n2"]);
    let both = send_request(&cluster.nodes[0].address, "GET", "/v1/kv/one/n?r=2", &[], b"");
    assert_eq!(parse_sum(&both), 202);
    eventually("the counter to include both shards", || {
        (add(&cluster, 0, 0, 4) == 202).then_some(())
    });
}

#[test]
fn only_one_put_with_context_from_a_404_succeeds() {
    let cluster = start_with_locks_keyspace();
    let [n1, n2, n3] = &cluster.nodes[..] else { unreachable!() };
    let missing = send_lock_request(n1, "GET", "k", &[], "");
    assert_eq!(missing.status, 404);
    for (key, context) in [("k", missing.header("kvd-context")), ("other", "kvc1.")] {
        let put = |node, value| {
            send_lock_request(node, "PUT", key, &[("kvd-context", context)], value).status
        };
        assert_eq!((put(n2, "first"), put(n3, "second")), (204, 412), "{context}");
        assert_eq!(send_lock_request(n1, "GET", key, &[], "").body, b"first");
    }
}

#[test]
fn request_with_an_out_of_order_id_is_never_silently_dropped() {
    let cluster = start_with_locks_keyspace();
    let add = |key: &str, id: String| {
        send_lock_request(
            &cluster.nodes[0],
            "POST",
            &format!("{key}?add=1"),
            &[("kvd-request-id", &id)],
            "",
        )
    };
    for count in 1..=20 {
        let uuid_v7 = format!("0190a5c3-1f00-7abc-8000-{:012x}", 100 - count);
        assert_eq!(parse_sum(&add("uuids", uuid_v7)), count);
    }
    let sequence = |number: u8| add("sequence", format!("00000000000000aa{number:016x}"));
    assert_eq!((parse_sum(&sequence(5)), sequence(4).status, parse_sum(&sequence(6))), (1, 504, 2));
}

#[test]
fn delayed_attempt_has_no_effect_after_its_retry_completed() {
    let cluster = start_with_locks_keyspace();
    let [n1, n2, _] = &cluster.nodes[..] else { unreachable!() };
    let (delete, acquire) = (make_request_id(1), make_request_id(2));
    // Each first attempt stays in flight, because the node has received all but its last line.
    let begin = |method: &str, key: &str, id: &str| {
        let mut stream = http::connect(&n1.address);
        let condition = if method == "PUT" { "if-none-match: *\r\n" } else { "" };
        let head = format!(
            "{method} /v1/kv/locks/{key}?timeout=30s HTTP/1.1\r\nhost: kvd\r\nconnection: close\r\n\
             content-length: 0\r\nkvd-request-id: {id}\r\n{condition}"
        );
        stream.write_all(head.as_bytes()).unwrap();
        move || http::send_raw(&mut stream, b"\r\n", false).status
    };
    let mut delayed = begin("DELETE", "k", &delete);
    assert_eq!(
        send_lock_request(n2, "DELETE", "k", &[("kvd-request-id", &delete)], "").status,
        204
    );
    assert_eq!(send_lock_request(n2, "PUT", "k", &[], "later").status, 204);
    assert_eq!(delayed(), 204);
    assert_eq!(send_lock_request(n2, "GET", "k", &[], "").body, b"later");

    let mut delayed = begin("PUT", "k", &acquire);
    let retry = [("if-none-match", "*"), ("kvd-request-id", &acquire), ("kvd-retry", "true")];
    assert_eq!(send_lock_request(n2, "PUT", "k", &retry, "").status, 412);
    (0..80)
        .for_each(|_| assert_eq!(send_lock_request(n2, "PUT", "k", &retry[..1], "x").status, 412));
    assert_eq!(send_lock_request(n2, "DELETE", "k", &[], "").status, 204);
    assert_eq!((delayed(), send_lock_request(n2, "GET", "k", &[], "").status), (412, 404));
}

#[test]
fn a_retry_after_tombstone_collection_is_not_applied_again() {
    let cluster = Cluster::start_with(3, |node| node.env.push(("KVD_GC_AFTER", "1s".into())));
    run_ok(cluster.kvctl(&["keyspaces", "create", "locks", "--mode", "linearizable"]));
    let node = &cluster.nodes[0];
    let retry = [("kvd-request-id", &make_request_id(1)[..]), ("kvd-retry", "true")];
    assert_eq!(send_lock_request(node, "PUT", "k", &retry[..1], "v").status, 204);
    assert_eq!(send_lock_request(node, "DELETE", "k", &[], "").status, 204);
    let is_collected =
        |on: &Node| cluster.read_copy_in("locks", 0, &on.name, b"k").copies.is_empty();
    eventually("the tombstone to be collected", || {
        cluster.nodes.iter().all(is_collected).then_some(())
    });
    let unknown = send_lock_request(node, "PUT", "k", &retry, "v");
    assert_eq!((unknown.status, send_lock_request(node, "GET", "k", &[], "").status), (504, 404));
    // The context of a 504 keeps an unconditional write unconditional.
    assert_eq!(send_lock_request(node, "PUT", "k", &[], "other").status, 204);
    let context = [("kvd-context", unknown.header("kvd-context"))];
    assert_eq!(send_lock_request(node, "PUT", "k", &context, "v").status, 204);
}

#[test]
fn expiry_is_measured_from_the_latest_write() {
    let cluster = start_with_locks_keyspace();
    let node = &cluster.nodes[0];
    for _ in 0..3 {
        let previous_ms = now_ms();
        let sent_ms =
            eventually("the clock to advance", || Some(now_ms()).filter(|it| *it > previous_ms));
        assert_eq!(send_lock_request(node, "PUT", "k", &[("kvd-ttl", "1h")], "v").status, 204);
        let get = send_lock_request(node, "GET", "k", &[], "");
        let written_ms = get.header("kvd-expires-at-ms").parse::<u64>().unwrap() - 3_600_000;
        assert!((sent_ms..=now_ms()).contains(&written_ms), "sent {sent_ms}, written {written_ms}");
    }
}

#[test]
fn a_linearizable_keyspace_honours_its_ttl_and_quorum_options() {
    let mut cluster = Cluster::start(3);
    run_ok(cluster.kvctl(&[
        "keyspaces",
        "create",
        "locks",
        "--mode",
        "linearizable",
        "--ttl",
        "1h",
    ]));
    assert_eq!(parse_sum(&send_lock_request(&cluster.nodes[0], "POST", "n?add=1", &[], "")), 1);
    assert_ne!(
        send_lock_request(&cluster.nodes[0], "GET", "n", &[], "").header("kvd-expires-at-ms"),
        ""
    );
    cluster.nodes[2].kill();
    cluster.wait_until_up(0, &["n1", "n2"]);
    let status = |method, key| send_lock_request(&cluster.nodes[0], method, key, &[], "").status;
    assert_eq!(
        [status("PUT", "k?w=3"), status("GET", "k?r=3"), status("GET", "k")],
        [503, 503, 404]
    );
    assert_eq!([status("PUT", "k?w=4"), status("PUT", "k?strict=false")], [400, 400]);
    assert_eq!([status("PUT", "k?w=1"), status("GET", "k?r=1")], [204, 200]);
}

#[test]
fn kvctl_put_succeeds_when_all_replicas_are_down() {
    let mut cluster = Cluster::start(2);
    run_ok(cluster.kvctl(&["keyspaces", "create", "one", "--n", "1"]));
    cluster.nodes[1].kill();
    cluster.wait_until_up(0, &["n1"]);
    let kvctl = |args: &[&str]| run(cluster.kvctl_via(0, &[&["-k", "one"], args].concat()));
    let is_unreadable = |key: &String| kvctl(&["get", key]).status.code() == Some(5);
    let key = (0..).map(|number| format!("k{number}")).find(is_unreadable).unwrap();
    assert_eq!(kvctl(&["put", &key, "v", "--strict"]).status.code(), Some(5));
    assert_eq!(kvctl(&["put", &key, "v"]).status.code(), Some(0));
    assert_eq!(kvctl(&["get", &key]).stdout, b"v");
}

/// If a key's replicas disagree, a list request must run consensus on the key. Returning the newest
/// replica's value instead could expose a proposal that was never committed.
#[test]
fn list_runs_consensus_on_a_key_whose_replicas_disagree() {
    let mut cluster = start_with_locks_keyspace();
    assert_eq!(send_lock_request(&cluster.nodes[0], "PUT", "k?w=3", &[], "old").status, 204);
    cluster.nodes.iter_mut().for_each(|node| node.env.push(("KVD_REPAIR_EVERY", "off".into())));
    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster.nodes[..2].iter_mut().for_each(Node::start);
    eventually("a put without n3", || {
        (send_lock_request(&cluster.nodes[0], "PUT", "k", &[], "new").status == 204).then_some(())
    });
    cluster.nodes[1].kill();
    cluster.nodes[2].start();
    let list = eventually("a complete list", || {
        let list =
            send_request(&cluster.nodes[0].address, "GET", "/v1/kv/locks?complete=true", &[], b"");
        Some(list).filter(|list| list.status == 200)
    });
    assert_eq!(list.json()["values"][0]["value"], "new");
    assert_eq!(cluster.read_copy_in("locks", 2, "n3", b"k").copies[0].value, "new");
}
