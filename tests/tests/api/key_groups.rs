//! Tests for key groups, which store related keys together and support ordered scans.

use proto::token::Token;
use rustix::process::Signal;
use tests::eventually;
use tests::http::{HttpResponse, send_request};
use tests::process::{Cluster, run, run_ok, to_string_lossy};
use tests::topology::parse_json_output;

const CREATE_KEYSPACE_ARGS: [&str; 7] =
    ["keyspaces", "create", "events", "--group-by", "/", "--mode", "strict"];

/// Writes `value` to each of `keys` with `kvctl load`.
fn load_keys(cluster: &Cluster, via: usize, keys: impl Iterator<Item = String>, value: &str) {
    let rows: String = keys.map(|key| format!("{key},{value}\n")).collect();
    let table = format!("key,value\n{rows}");
    let args = ["load", "-", "-k", "events", "--key", "key", "--value", "value"];
    run_ok(cluster.kvctl_via(via, &args).stdin(table.as_bytes()));
}

fn list_keys(cluster: &Cluster, via: usize, args: &[&str]) -> Vec<String> {
    let args = [&["ls", "-k", "events", "-o", "name", "--limit", "10000"], args].concat();
    to_string_lossy(&run_ok(cluster.kvctl_via(via, &args))).lines().map(str::to_owned).collect()
}

fn make_key_names(keys: impl IntoIterator<Item = u32>) -> Vec<String> {
    keys.into_iter().map(|number| format!("ann/{number:05}")).collect()
}

fn list_over_http(cluster: &Cluster, query: &str) -> HttpResponse {
    send_request(&cluster.nodes[1].address, "GET", &format!("/v1/kv/events?{query}"), &[], b"")
}

#[test(quick)]
fn any_range_of_a_key_group_is_listed_in_order() {
    let cluster = Cluster::start(3);
    run_ok(cluster.kvctl(&CREATE_KEYSPACE_ARGS));
    load_keys(&cluster, 0, make_key_names((0..3000).rev()).into_iter(), "v");
    load_keys(
        &cluster,
        0,
        ["bob/1", "bob/2", "an/1", "ann//", "anna/1"].map(String::from).into_iter(),
        "v",
    );
    assert_eq!(list_keys(&cluster, 1, &["ann/0"]), make_key_names(0..3000));
    assert_eq!(list_keys(&cluster, 2, &["ann/0", "--reverse"]), make_key_names((0..3000).rev()));
    assert_eq!(
        list_keys(&cluster, 0, &["ann/", "--from", "00010", "--to", "00013"]),
        make_key_names(10..13)
    );
    assert_eq!(
        list_keys(&cluster, 0, &["ann/000", "--reverse", "--from", "98"]),
        make_key_names([99, 98])
    );
    assert_eq!(list_keys(&cluster, 0, &["bob/"]), ["bob/1", "bob/2"]);
    assert_eq!(list_keys(&cluster, 0, &["nobody/"]), [""; 0]);
    assert_eq!(list_keys(&cluster, 0, &[]).len(), 3005, "all groups");
    assert_eq!(list_keys(&cluster, 0, &["ann"]).len(), 3002, "several groups");

    // List the group over HTTP, page by page in reverse order.
    let (mut found, mut after) = (Vec::new(), String::new());
    loop {
        let query = format!("prefix=ann/0&reverse=true&keys_only=true&limit=700&after={after}");
        let page = list_over_http(&cluster, &query);
        assert_eq!(page.status, 200);
        let line =
            |line: &str| parse_json_output(line.as_bytes())["key"].as_str().unwrap().to_owned();
        found.extend(to_string_lossy(&page.body).lines().map(line));
        after = page.header("kvd-next").to_owned();
        if after.is_empty() {
            break;
        }
    }
    assert_eq!(found, make_key_names((0..3000).rev()));

    // A deleted key is not listed by any node.
    run_ok(cluster.kvctl(&["delete", "-k", "events", "ann/00011"]));
    (0..3).for_each(|via| {
        assert_eq!(
            list_keys(&cluster, via, &["ann/", "--from", "00010", "--to", "00013"]),
            make_key_names([10, 12])
        );
    });
    let located = parse_json_output(&run_ok(cluster.kvctl(&[
        "locate",
        "-k",
        "events",
        "ann/00011",
        "-o",
        "json",
    ])));
    assert_eq!(located["data"]["token"], Token::of(b"ann/").to_string(), "md5sum of the group");
}

#[test]
fn invalid_key_group_requests_are_rejected_with_a_hint() {
    let cluster = Cluster::start(1);
    run_ok(cluster.kvctl(&["keyspaces", "create", "events", "--group-by", "/", "--n", "1"]));
    let refused = |args: &[&str]| {
        let output = run(cluster.kvctl(args));
        assert!(!output.status.success(), "{args:?}");
        to_string_lossy(&output.stderr)
    };
    let error = refused(&["put", "-k", "events", "ann", "v", "--blind"]);
    assert!(error.contains("uses key groups") && error.contains("GROUP/KEY"), "{error}");
    let error = refused(&["ls", "-k", "events", "ann", "--reverse"]);
    assert!(error.contains("the prefix must include a group"), "{error}");
    let error = refused(&["ls", "k/", "--from", "a"]);
    assert!(error.contains("--group-by /"), "{error}");
    for mark in ["a", "ä", " "] {
        let error = refused(&["keyspaces", "create", "other", "--n", "1", "--group-by", mark]);
        assert!(error.contains("punctuation"), "{error}");
    }
    assert_eq!(list_status_over_http(&cluster, "prefix=ann&reverse=true"), 400);
    assert_eq!(list_status_over_http(&cluster, "prefix=ann/&reverse=true"), 200);
}

fn list_status_over_http(cluster: &Cluster, query: &str) -> u16 {
    send_request(&cluster.nodes[0].address, "GET", &format!("/v1/kv/events?{query}"), &[], b"")
        .status
}

#[test]
fn listing_includes_writes_acknowledged_while_a_replica_was_down() {
    let mut cluster = Cluster::start_with(3, |node| {
        node.env.push(("KVD_REPAIR_EVERY", "1h".to_owned())); // so that only reads can reconcile the replicas
    });
    run_ok(cluster.kvctl(&CREATE_KEYSPACE_ARGS));
    load_keys(&cluster, 0, make_key_names(0..50).into_iter(), "old");
    cluster.nodes[2].kill();
    load_keys(&cluster, 0, make_key_names(40..60).into_iter(), "new");
    run_ok(cluster.kvctl(&["delete", "-k", "events", "ann/00000"]));
    // Stop one up-to-date replica, so that the quorum consists of the other one and the stale one.
    cluster.nodes[2].start();
    cluster.wait_until_up(2, &["n1", "n2", "n3"]);
    cluster.nodes[0].kill();
    let expected: Vec<(String, String)> = make_key_names(1..60)
        .into_iter()
        .enumerate()
        .map(|(at, key)| (key, if at < 39 { "old" } else { "new" }.to_owned()))
        .collect();
    for via in [1, 2] {
        cluster.wait_until_up(via, &["n2", "n3"]);
        let listed = parse_json_output(&run_ok(
            cluster.kvctl_via(via, &["ls", "-k", "events", "ann/", "-o", "json"]),
        ));
        let value = |it: &serde_json::Value| {
            let value = it["values"][0]["value_b64"].as_str().unwrap();
            (
                it["key"].as_str().unwrap().to_owned(),
                if value == "b2xk" { "old" } else { "new" }.to_owned(),
            )
        };
        let listed: Vec<_> = listed["data"].as_array().unwrap().iter().map(value).collect();
        assert_eq!(listed, expected);
    }
    cluster.nodes[1].kill();
    let alone = run(cluster.kvctl_via(2, &["ls", "-k", "events", "ann/", "--timeout", "2s"]));
    assert_eq!(alone.status.code(), Some(5), "{}", to_string_lossy(&alone.stderr));
}

#[test]
fn anti_entropy_repairs_part_of_a_large_key_group() {
    let mut cluster =
        Cluster::start_with(3, |node| node.env.push(("KVD_REPAIR_EVERY", "1s".to_owned())));
    run_ok(cluster.kvctl(&CREATE_KEYSPACE_ARGS));
    load_keys(&cluster, 0, make_key_names(0..3000).into_iter(), "old");
    // Pause hinted handoff, so that only anti-entropy can deliver the writes that n3 misses.
    for node in ["n1", "n2"] {
        run_ok(cluster.kvctl(&["hints", "pause", "--node", node]));
    }
    cluster.nodes[2].kill();
    load_keys(&cluster, 0, make_key_names(1500..1510).into_iter(), "new");
    cluster.nodes[2].start();
    cluster.wait_until_up(2, &["n1", "n2", "n3"]);
    eventually("the copies to be equal", || {
        let copies = make_key_names([1500, 1509]).into_iter().map(|key| {
            let copy = cluster.read_copy_in("events", 0, "n3", key.as_bytes());
            copy.copies.first().map(|it| it.value.to_vec())
        });
        copies.into_iter().all(|value| value.as_deref() == Some(b"new")).then_some(())
    });
}

#[test(slow)]
fn listing_with_small_pages_finds_live_keys_among_expired_ones() {
    let cluster = Cluster::start(3);
    run_ok(cluster.kvctl(&[&CREATE_KEYSPACE_ARGS[..], &["--ttl", "1s"]].concat()));
    load_keys(&cluster, 0, make_key_names(0..30_000).into_iter(), "v");
    let live = make_key_names([15_000, 15_001, 15_007]);
    for key in &live {
        run_ok(cluster.kvctl(&["put", "-k", "events", key, "v", "--ttl", "0"]));
    }
    eventually("the other keys to expire", || {
        (list_keys(&cluster, 0, &["ann/"]) == live).then_some(())
    });

    // A prefix without the separator walks the ring instead of one group.
    for (query, is_reverse) in
        [("prefix=ann/", false), ("prefix=ann/&reverse=true", true), ("prefix=ann", false)]
    {
        let (mut found, mut after) = (Vec::new(), String::new());
        loop {
            let page =
                list_over_http(&cluster, &format!("{query}&limit=1&timeout=10s&after={after}"));
            assert_eq!(page.status, 200, "{}", to_string_lossy(&page.body));
            let key =
                |line: &str| parse_json_output(line.as_bytes())["key"].as_str().unwrap().to_owned();
            let keys: Vec<String> = to_string_lossy(&page.body).lines().map(key).collect();
            after = page.header("kvd-next").to_owned();
            assert!(keys.len() == 1 || (keys.is_empty() && after.is_empty()), "{query}: {keys:?}");
            found.extend(keys);
            if after.is_empty() {
                break;
            }
        }
        if is_reverse {
            found.reverse();
        }
        assert_eq!(found, live, "{query}");
    }
}

/// The coordinator must fail over as soon as its request to the paused replica times out, without
/// waiting for the failure detector to suspect the replica.
#[test]
fn group_listing_fails_over_from_a_paused_replica() {
    let cluster = Cluster::start(3);
    run_ok(cluster.kvctl(&CREATE_KEYSPACE_ARGS));
    load_keys(&cluster, 0, (0..8).map(|group| format!("{group}/k")), "v");
    let address = &cluster.nodes[0].address;
    let list = |group| {
        send_request(address, "GET", &format!("/v1/kv/events?prefix={group}/&timeout=4s"), &[], b"")
    };
    // The coordinator may prefer either of the other replicas.
    for frozen in &cluster.nodes[1..] {
        (0..3).for_each(|via| cluster.wait_until_up(via, &["n1", "n2", "n3"]));
        frozen.signal(Signal::STOP);
        let responses: Vec<HttpResponse> = std::thread::scope(|scope| {
            let lists: Vec<_> = (0..8).map(|group| scope.spawn(move || list(group))).collect();
            lists.into_iter().map(|list| list.join().unwrap()).collect()
        });
        frozen.signal(Signal::CONT);
        for (group, response) in responses.iter().enumerate() {
            let body = to_string_lossy(&response.body);
            assert!(response.status == 200 && body.contains(&format!("{group}/k")), "{body}");
        }
    }
}
