//! Compares the history that real nodes record with what the test did to them.

use proto::error::code_name;
use proto::v1::{GetHistoryRequest, PutManyRequest, PutRequest};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs;
use std::process::Command;
use tests::eventually;
use tests::process::{Cluster, binary_path, run, run_ok, start_all, to_string_lossy};
use tests::time::now_ms;
use tests::topology::{
    assert_exit_code, extract_error_code, get, parse_json_output, put, wait_until_healed,
};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

fn kvctl(cluster: &Cluster, line: &str) -> Value {
    let args = Vec::from_iter(line.split(' ').chain(["-o", "json"]));
    parse_json_output(&run_ok(cluster.kvctl_via(0, &args)))["data"].take()
}

fn list_texts(events: &Value) -> Vec<&str> {
    events.as_array().unwrap().iter().map(|event| event["text"].as_str().unwrap()).collect()
}

/// Waits until n1 has recorded an event that starts with `text`.
fn wait_for_event(cluster: &Cluster, text: &str) {
    eventually(&format!("the event {text:?}"), || {
        list_texts(&kvctl(cluster, "events --node n1"))
            .iter()
            .any(|found| found.starts_with(text))
            .then_some(())
    });
}

fn parse_ms(timestamp: &Value) -> u64 {
    (OffsetDateTime::parse(timestamp.as_str().unwrap(), &Rfc3339).unwrap().unix_timestamp_nanos()
        / 1_000_000) as u64
}

fn format_ms(unix_ms: u64) -> String {
    let day = OffsetDateTime::from_unix_timestamp((unix_ms / 1_000) as i64).unwrap().date();
    format!("{day}T{}.{:03}Z", proto::format::clock(unix_ms), unix_ms % 1_000)
}

/// Returns kvtop's frame for a past time, as seen through n2.
fn kvtop_at(cluster: &Cluster, at_ms: u64) -> Value {
    // kvtop shows no state from the last two seconds, because the nodes may not have recorded it yet.
    eventually("the time to be recorded", || (now_ms() > at_ms + 2_000).then_some(()));
    let args = [
        "--once",
        "--for",
        "0s",
        "-o",
        "json",
        "--at",
        &format_ms(at_ms),
        "--endpoint",
        &cluster.nodes[1].address,
    ];
    let output = Command::new(binary_path("kvtop")).env_clear().args(args).output().unwrap();
    assert!(output.stderr.is_empty(), "{}", to_string_lossy(&output.stderr));
    parse_json_output(&output.stdout)
}

fn list_states(frame: &Value) -> BTreeMap<&str, &str> {
    let nodes = frame["nodes"].as_array().unwrap().iter();
    nodes.map(|node| (node["name"].as_str().unwrap(), node["state"].as_str().unwrap())).collect()
}

#[test(long)]
fn incident_matches_the_outage_after_every_node_has_restarted() {
    let mut cluster = Cluster::start(3);
    kvctl(&cluster, "keyspaces create orders --mode strict");
    kvctl(&cluster, "keyspaces create locks --mode linearizable");
    let client = cluster.client(0);
    let put_to = |cluster: &Cluster, keyspace, i: u64| {
        put(cluster, &client, keyspace, &format!("k{i}"), vec![1], None)
    };
    let mut puts = (0..40).map(|i| put_to(&cluster, "orders", i).unwrap()).count() as u64;
    kvctl(&cluster, "quorum set orders --w 3 --yes");
    // A mistake of the client is not an incident.
    put_to(&cluster, "misspelled", 0).unwrap_err();

    let killed_at = now_ms();
    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    let mut failed: BTreeMap<(String, String), u64> = BTreeMap::new();
    let mut count = |keyspace: &str, code| {
        *failed.entry((code_name(code).into(), keyspace.into())).or_default() += 1
    };
    count("orders", extract_error_code(&put_to(&cluster, "orders", 0).unwrap_err()));
    let first_failed_by = now_ms();
    wait_for_event(&cluster, "QUORUM_UNAVAILABLE began");
    for i in 1..25 {
        count("orders", extract_error_code(&put_to(&cluster, "orders", i).unwrap_err()));
        puts += 1;
    }
    count("locks", extract_error_code(&get(&cluster, &client, "locks", "k", None).unwrap_err()));
    let last_sent_at = now_ms();
    let batch = ["default", "orders", "orders"].into_iter().zip(["a", "b", "c"]);
    let batch = Vec::from_iter(batch.map(|(keyspace, key)| PutRequest {
        keyspace: keyspace.into(),
        key: key.into(),
        ..Default::default()
    }));
    let reply = cluster
        .block_on(client.call(PutManyRequest { puts: batch.clone(), ..Default::default() }, None))
        .unwrap();
    for (put, outcome) in batch.iter().zip(reply.outcomes) {
        let Some(proto::v1::put_outcome::Outcome::Failed(failure)) = outcome.outcome else {
            panic!("{put:?} succeeded")
        };
        count(&put.keyspace, failure.code());
    }
    let last_failed_by = now_ms();

    // The history is available during the outage, and names the nodes that it lacks.
    let output = run(cluster.kvctl_via(0, &["incidents"]));
    assert_exit_code(&output, 12);
    assert!(to_string_lossy(&output.stdout).contains("(ongoing)"), "{output:?}");
    assert!(
        ["n2 ", "n3 "].iter().all(|node| to_string_lossy(&output.stderr).contains(node)),
        "{output:?}"
    );
    wait_for_event(&cluster, "NODE_DOWN began: n2");
    wait_for_event(&cluster, "NODE_DOWN began: n3");
    let outage_at = now_ms();

    start_all(&mut cluster.nodes[1..]);
    wait_until_healed(&cluster);
    wait_for_event(&cluster, "QUORUM_UNAVAILABLE ended");
    for node in &mut cluster.nodes {
        assert!(node.stop().success());
    }
    let stopped_at = now_ms();
    start_all(&mut cluster.nodes);
    wait_until_healed(&cluster);

    let incident = eventually("the incident to end", || {
        let listed = kvctl(&cluster, "incidents");
        let [incident] = &listed.as_array().unwrap()[..] else { panic!("{listed:#}") };
        // The gap is known once a node has a sample after it.
        let is_complete =
            !incident["ended_at"].is_null() && parse_ms(&incident["ended_at"]) > stopped_at;
        is_complete.then(|| {
            kvctl(&cluster, &format!("incidents show {}", incident["id"].as_str().unwrap()))
        })
    });
    let failures = incident["failures"].as_array().unwrap();
    let recorded = failures.iter().map(|failures| {
        let [code, keyspace] =
            ["code", "keyspace"].map(|field| failures[field].as_str().unwrap().to_owned());
        ((code, keyspace), failures["requests"].as_u64().unwrap())
    });
    assert_eq!(BTreeMap::from_iter(recorded), failed, "{incident:#}");
    assert_eq!(
        (&incident["failed_requests"], &incident["level"]),
        (&29.into(), &"critical".into())
    );
    assert!(
        (killed_at..=first_failed_by).contains(&parse_ms(&incident["began_at"])),
        "{incident:#}"
    );
    let last_failure =
        failures.iter().map(|failures| parse_ms(&failures["last_at"])).max().unwrap();
    assert!((last_sent_at..=last_failed_by).contains(&last_failure), "{incident:#}");

    assert!(incident["unrecorded_ms"].as_u64().unwrap() > 0, "{incident:#}");

    let texts = list_texts(&incident["timeline"]);
    let mut rest = texts.iter();
    for expected in [
        "switched to layout 4: ",
        "first failed request: QUORUM_UNMET",
        "QUORUM_UNAVAILABLE began",
        "last failed request",
        "n2 started kvd 0.12.0 after an unclean shutdown",
        "QUORUM_UNAVAILABLE ended",
        "n1 is stopping",
        "no node was recording",
    ] {
        assert!(
            rest.any(|text| text.contains(expected)),
            "{expected:?} is missing or misplaced in {texts:#?}"
        );
    }
    let logged = kvctl(&cluster, "events --code REQUESTS_FAILED --level degraded");
    assert_eq!(list_texts(&logged), ["29 requests failed with QUORUM_UNMET"]);
    assert!(parse_ms(&logged[0]["at"]) < outage_at, "the first failures are reported at once");
    assert_eq!(
        kvctl(&cluster, &format!("incidents --until {}", format_ms(killed_at - 1))),
        Value::Array(Vec::new())
    );
    let earlier =
        kvctl(&cluster, &format!("events --code NODE_DOWN --until {}", format_ms(killed_at)));
    assert_eq!(list_texts(&earlier), [""; 0]);

    let request =
        GetHistoryRequest { step_ms: 60_000, nodes: vec!["n1".into()], ..Default::default() };
    let history = cluster.block_on(cluster.client(1).call(request, None)).unwrap();
    let recorded_puts: u64 = history.nodes[0].samples.iter().map(|sample| sample.puts).sum();
    assert_eq!(
        recorded_puts,
        puts + 5,
        "the first failure, the batch and the misspelled keyspace count too"
    );

    // n2 was down then, so it needs the snapshot of n1.
    let frame = kvtop_at(&cluster, outage_at);
    assert_eq!(
        list_states(&frame),
        [("n1", "up"), ("n2", "down"), ("n3", "down")].into(),
        "{frame:#}"
    );
    assert_eq!(frame["verdict"]["level"], "CRITICAL");
    let frame = kvtop_at(&cluster, stopped_at + 1);
    assert!(list_states(&frame).is_empty() && frame["verdict"]["level"] == "UNKNOWN", "{frame:#}");
}

#[test(quick)]
fn damaged_or_unwritable_history_costs_only_history() {
    let mut cluster = Cluster::start(1);
    kvctl(&cluster, "put k v");
    cluster.nodes[0].stop();
    let dir = cluster.nodes[0].data_dir.join("history");
    let restart = |cluster: &mut Cluster| {
        cluster.nodes[0].start();
        assert_eq!(run_ok(cluster.kvctl(&["get", "k"])), b"v");
    };
    restart(&mut cluster);
    wait_for_event(&cluster, "created cluster test");

    cluster.nodes[0].stop();
    for file in fs::read_dir(&dir).unwrap() {
        fs::write(file.unwrap().path(), [0xff; 100]).unwrap();
    }
    restart(&mut cluster);
    wait_for_event(&cluster, "skipped");

    cluster.nodes[0].stop();
    fs::remove_dir_all(&dir).unwrap();
    fs::write(&dir, "not a directory").unwrap();
    restart(&mut cluster);
    wait_for_event(&cluster, "cannot write the history");
    kvctl(&cluster, "put k w");
    assert!(cluster.nodes[0].stop().success());
}

#[test]
fn node_with_a_full_disk_keeps_its_history_in_memory() {
    let mut cluster = Cluster::start(1);
    cluster.nodes[0].stop();
    let dir = cluster.nodes[0].data_dir.join("history");
    let count_bytes = || {
        fs::read_dir(&dir).unwrap().map(|file| file.unwrap().metadata().unwrap().len()).sum::<u64>()
    };
    let before = count_bytes();

    cluster.nodes[0].disk_full_percent = 1;
    cluster.nodes[0].start();
    wait_for_event(&cluster, "DISK_FULL");
    put(&cluster, &cluster.client(0), "default", "k", vec![1], None).unwrap_err();
    eventually("the failed put to be recorded", || {
        (kvctl(&cluster, "incidents show")["failed_requests"] == 1).then_some(())
    });
    cluster.nodes[0].stop();
    assert_eq!(count_bytes(), before);
}
