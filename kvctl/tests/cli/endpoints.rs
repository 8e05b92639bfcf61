//! Tests for endpoint selection and failover. Bad or unresponsive endpoints must not hide a working
//! one.

use crate::stub::*;
use proto::v1::ErrorCode;
use std::time::{Duration, Instant};

#[test]
fn a_member_seen_once_stands_in_for_a_dead_seed() {
    let (node, home) = (Node::start(1), tempfile::tempdir().unwrap());
    let both = format!("{},{}", nowhere(), node.address);
    // The cache is keyed by the set of endpoints, so one entry covers both.
    exits(&kvctl(home.path(), &both, &["exists", "k"]).output().unwrap(), 3);
    let seeds = home.path().join(".local/state/kvctl/seeds");
    let kept: Vec<_> = std::fs::read_dir(&seeds).unwrap().map(Result::unwrap).collect();
    assert_eq!(kept.len(), 1);
    let text = std::fs::read_to_string(kept[0].path()).unwrap();
    assert!(text.contains(&node.address), "{text}");

    // A cached address that now belongs to another cluster is rejected.
    let (dead, other) = (node.address.clone(), Node::start(2));
    exits(&kvctl(home.path(), &dead, &["exists", "k"]).output().unwrap(), 3);
    for entry in std::fs::read_dir(&seeds).unwrap().map(Result::unwrap) {
        let text = std::fs::read_to_string(entry.path()).unwrap();
        std::fs::write(entry.path(), text.replace(&dead, &other.address)).unwrap();
    }
    drop(node);
    let refused = kvctl(home.path(), &dead, &["put", "k", "v"]).output().unwrap();
    fails(&refused, 8);
    assert!(self::text(&refused.stderr).starts_with("error[CLUSTER_MISMATCH]"));

    // A cached address of the same cluster is accepted.
    let successor = Node::start(1);
    for entry in std::fs::read_dir(&seeds).unwrap().map(Result::unwrap) {
        let text = std::fs::read_to_string(entry.path()).unwrap();
        std::fs::write(entry.path(), text.replace(&other.address, &successor.address)).unwrap();
    }
    exits(&kvctl(home.path(), &dead, &["put", "k", "v"]).output().unwrap(), 0);
    assert_eq!(run(&successor.address, &["get", "k"]).stdout, b"v");
}

/// Returns addresses that fail in different ways, each with its expected error text.
fn bad_endpoints(blank: &Node, draining: &Node) -> [(String, &'static str); 6] {
    [
        (nowhere().to_owned(), "Connection refused"),
        (blank.address.clone(), "has no cluster yet"),
        (draining.address.clone(), "is not accepting requests"),
        (says(b""), "did not respond within "),
        (says(b"\x15\x03\x03\0\x02\x02\x46"), "requires TLS"),
        (says(b"HTTP/1.1 400 Bad Request\r\n\r\n"), "is not a kvd node"),
    ]
}

#[test]
fn a_bad_endpoint_hides_no_good_one_and_costs_little() {
    let (good, other) = (Node::start(1), Node::start(2));
    exits(&run(&good.address, &["put", "k", "v"]), 0);
    let (blank, draining) = (Node::closed(ErrorCode::Blank), Node::closed(ErrorCode::Draining));
    let bad = bad_endpoints(&blank, &draining).map(|(address, _)| address);
    let all = bad.join(",");
    for bad in bad.iter().chain([&all]) {
        let both = format!("{bad},{}", good.address);
        // Waiting for a bad endpoint would take this long on any machine.
        let patience = Duration::from_secs(300);
        let patient = |args: &[&str]| {
            let start = Instant::now();
            let wait = ["--connect-timeout", "300s", "--timeout", "300s"];
            let output = run(&both, &[args, &wait].concat());
            assert!(start.elapsed() < patience, "{both}: {args:?} waited for a bad endpoint");
            exits(&output, 0);
            output.stdout
        };
        assert_eq!(patient(&["get", "k"]), b"v", "{both}");
        patient(&["status"]);
        patient(&["put", "other", "v", "--blind"]);
    }

    // If the profile specifies a cluster ID, a node of another cluster does not hide a good one
    // either.
    let home = tempfile::tempdir().unwrap();
    let folder = home.path().join(".config/kvctl");
    std::fs::create_dir_all(&folder).unwrap();
    std::fs::write(folder.join("config.toml"), "cluster_id = \"0101\"").unwrap();
    let both = format!("{},{},{}", other.address, blank.address, good.address);
    assert_eq!(kvctl(home.path(), &both, &["get", "k"]).output().unwrap().stdout, b"v");
    let neither = format!("{},{}", other.address, nowhere());
    let refused = kvctl(home.path(), &neither, &["get", "k"]).output().unwrap();
    fails(&refused, 8);
    let said = text(&refused.stderr);
    assert!(said.starts_with("error[CLUSTER_MISMATCH]"), "{said}");
    let why = format!("{} belongs to cluster 0202", other.address);
    assert!(said.contains(&why) && said.contains("Connection refused"), "{said}");
}

#[test]
fn when_no_endpoint_serves_each_is_named_with_its_reason() {
    let (blank, draining) = (Node::closed(ErrorCode::Blank), Node::closed(ErrorCode::Draining));
    let bad = bad_endpoints(&blank, &draining);
    let named = |output: &std::process::Output, bad: &[(String, &str)]| {
        let said = text(&output.stderr);
        for (address, why) in bad {
            assert!(said.contains(&format!("{address} {why}")), "{address} {why}: {said}");
        }
    };
    let mut addresses: Vec<&str> = bad.iter().map(|(address, _)| address.as_str()).collect();
    // In either order, the draining node's error is reported, because that node will be available
    // again.
    let one_order = addresses.join(",");
    addresses.swap(1, 2);
    // Each command waits for the silent endpoint, so they run concurrently.
    let home = tempfile::tempdir().unwrap();
    let start = |endpoints: &str, args: &[&str]| Going::start(kvctl(home.path(), endpoints, args));
    let gets = [one_order, addresses.join(",")].map(|endpoints| start(&endpoints, &["get", "k"]));
    let status = [&addresses[..1], &addresses[3..]].concat().join(",");
    let status = start(&status, &["status", "--connect-timeout", "500ms"]).ended();
    fails(&status, 6);
    named(&status, &[&bad[..1], &bad[3..]].concat());
    for get in gets.map(Going::ended) {
        fails(&get, 6);
        assert!(text(&get.stderr).starts_with("error[DRAINING]"), "{}", text(&get.stderr));
        named(&get, &bad);
    }
}

#[test]
fn who_waits_waits_for_a_cluster_that_is_not_there_yet() {
    for wait in [&["check", "--wait"] as &[&str], &["nodes", "wait", "n1", "--for", "up"]] {
        let (port, address) = held_port();
        let home = tempfile::tempdir().unwrap();
        let args = [wait, &["--timeout", "60s"]].concat();
        let mut going = Going::start(kvctl(home.path(), &address, &args));
        going.says("Connection refused");
        let node = Node::start_at(port, 1, Some(ErrorCode::Blank));
        going.says("has no cluster yet");
        node.plans.lock().unwrap().closed = None;
        exits(&going.ended(), 0);
    }
    let late = run(nowhere(), &["check", "--wait", "--timeout", "100ms"]);
    fails(&late, 7);
    assert!(text(&late.stderr).contains("Connection refused"), "{}", text(&late.stderr));
}

#[test]
fn a_put_is_said_again_under_the_same_id() {
    let node = Node::start(1);
    exits(&run(&node.address, &["put", "draining", "v", "--blind"]), 0);
    assert_eq!(run(&node.address, &["get", "draining"]).stdout, b"v");
}

#[test]
fn a_lost_connection_is_made_good_by_another_node() {
    let (bad, good) = (hangs_up(), Node::start(1));
    let both = format!("{bad},{}", good.address);
    exits(&run(&both, &["put", "k", "v", "--blind"]), 0);
    assert_eq!(run(&both, &["get", "k"]).stdout, b"v");
    assert_eq!(run(&good.address, &["get", "k"]).stdout, b"v");
}

#[test]
fn a_put_that_was_lost_on_the_way_has_an_unknown_outcome() {
    let bad = hangs_up();
    let put = run(&bad, &["put", "k", "v", "--blind", "-o", "json"]);
    fails(&put, 6);
    assert_eq!(json(&put.stderr)["error"]["outcome"], "unknown");
    let get = run(&bad, &["get", "k", "-o", "json"]);
    fails(&get, 6);
    assert!(json(&get.stderr)["error"]["outcome"].is_null());
}

#[test]
fn a_node_that_never_answers_exits_7() {
    let address = says_nothing();
    let start = Instant::now();
    let put = run(&address, &["put", "k", "v", "--blind", "--timeout", "300ms", "-o", "json"]);
    assert!(start.elapsed() < Duration::from_secs(3));
    fails(&put, 7);
    assert_eq!(json(&put.stderr)["error"]["outcome"], "unknown");
}

#[test]
fn a_port_where_nothing_is_said_is_no_node_and_nothing_is_sent() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let put = run(&address, &["put", "k", "v", "--blind", "--timeout", "300ms", "-o", "json"]);
    fails(&put, 6);
    let error = &json(&put.stderr)["error"];
    assert!(error["outcome"].is_null(), "{error}");
    assert!(error["why"].as_str().unwrap().contains("did not respond"), "{error}");
}

#[test]
fn a_change_of_a_protected_profile_has_to_name_it() {
    let (node, home) = (Node::start(1), tempfile::tempdir().unwrap());
    let config = home.path().join("config.toml");
    let profiles = "profile = \"live\"\n[profiles.live]\nprotected = true\n[profiles.test]\n";
    std::fs::write(&config, profiles).unwrap();
    let run = |args: &[&str]| {
        let mut command = kvctl(home.path(), &node.address, args);
        command.env("KVCTL_CONFIG", &config).output().unwrap()
    };
    let set = ["quorum", "set", "--w", "1"];
    let refused = run(&[&set[..], &["--yes"]].concat());
    fails(&refused, 9);
    let command = "kvctl quorum set --w 1 --yes --confirm live\n";
    assert!(text(&refused.stderr).contains(command), "{}", text(&refused.stderr));
    fails(&run(&[&set[..], &["--confirm", "test"]].concat()), 2);
    assert!(node.plans.lock().unwrap().applied.is_empty());
    exits(&run(&[&set[..], &["--confirm", "live"]].concat()), 0);
    exits(&run(&[&set[..], &["--yes", "--profile", "test"]].concat()), 0);
    // Commands that load the cluster or change it immediately need confirmation only in a protected
    // profile.
    for args in [&["keyspaces", "create", "b"][..], &["load", "-"], &["bench"]] {
        fails(&run(args), 9);
    }
    exits(&run(&["keyspaces", "create", "b", "--profile", "test"]), 0);
    exits(&run(&["put", "k", "v"]), 0);
}
