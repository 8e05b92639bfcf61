//! Tests for endpoint selection and failover. A failing or unresponsive endpoint must not prevent
//! kvctl from using a working one.

use crate::stub::*;
use proto::v1::ErrorCode;
use std::time::{Duration, Instant};

#[test]
fn cached_address_is_used_only_for_the_expected_cluster() {
    let (node, home) = (StubNode::start(1), tempfile::tempdir().unwrap());
    let both = format!("{},{}", closed_address(), node.address);
    // The cache is keyed by the set of endpoints, so one entry covers both.
    assert_exit(&build_kvctl_command(home.path(), &both, &["exists", "k"]).output().unwrap(), 3);
    let seeds = home.path().join(".local/state/kvctl/seeds");
    let kept: Vec<_> = std::fs::read_dir(&seeds).unwrap().map(Result::unwrap).collect();
    assert_eq!(kept.len(), 1);
    let text = std::fs::read_to_string(kept[0].path()).unwrap();
    assert!(text.contains(&node.address), "{text}");

    // A cached address that now belongs to another cluster is rejected.
    let (dead, other) = (node.address.clone(), StubNode::start(2));
    assert_exit(&build_kvctl_command(home.path(), &dead, &["exists", "k"]).output().unwrap(), 3);
    for entry in std::fs::read_dir(&seeds).unwrap().map(Result::unwrap) {
        let text = std::fs::read_to_string(entry.path()).unwrap();
        std::fs::write(entry.path(), text.replace(&dead, &other.address)).unwrap();
    }
    drop(node);
    let refused = build_kvctl_command(home.path(), &dead, &["put", "k", "v"]).output().unwrap();
    assert_failure(&refused, 8);
    assert!(self::as_utf8(&refused.stderr).starts_with("error[CLUSTER_MISMATCH]"));

    // The cached cluster has no member at the endpoint, so the user must identify it by its ID.
    let successor = StubNode::start(1);
    for entry in std::fs::read_dir(&seeds).unwrap().map(Result::unwrap) {
        let text = std::fs::read_to_string(entry.path()).unwrap();
        std::fs::write(entry.path(), text.replace(&other.address, &successor.address)).unwrap();
    }
    let mut put = build_kvctl_command(home.path(), &dead, &["put", "k", "v"]);
    assert_failure(&put.output().unwrap(), 8);
    let accepted = put.env("KVCTL_CLUSTER_ID", "0101").output().unwrap();
    assert_exit(&accepted, 0);
    let note = format!(
        "note: using {}, another node of the cluster, instead of {dead}\n",
        successor.address
    );
    assert_eq!(as_utf8(&accepted.stderr), note);
    assert_eq!(run_kvctl(&successor.address, &["get", "k"]).stdout, b"v");
}

/// Returns endpoints that each fail in a different way, paired with the error text that kvctl is
/// expected to print.
fn make_failing_endpoints(blank: &StubNode, draining: &StubNode) -> [(String, &'static str); 6] {
    [
        (closed_address().to_owned(), "Connection refused"),
        (blank.address.clone(), "does not belong to a cluster yet"),
        (draining.address.clone(), "is not accepting requests"),
        (start_fixed_reply_server(b""), "did not respond within "),
        (start_fixed_reply_server(b"\x15\x03\x03\0\x02\x02\x46"), "requires TLS"),
        (start_fixed_reply_server(b"HTTP/1.1 400 Bad Request\r\n\r\n"), "is not a kvd node"),
    ]
}

#[test]
fn failing_endpoint_does_not_block_a_working_one() {
    let (good, other) = (StubNode::start(1), StubNode::start(2));
    assert_exit(&run_kvctl(&good.address, &["put", "k", "v"]), 0);
    let (blank, draining) = (
        StubNode::start_rejecting(ErrorCode::Blank),
        StubNode::start_rejecting(ErrorCode::Draining),
    );
    let bad = make_failing_endpoints(&blank, &draining).map(|(address, _)| address);
    let all = bad.join(",");
    for bad in bad.iter().chain([&all]) {
        let both = format!("{bad},{}", good.address);
        // Waiting for a bad endpoint would take this long on any machine.
        let timeout = Duration::from_secs(300);
        let run_with_long_timeout = |args: &[&str]| {
            let start = Instant::now();
            let wait = ["--connect-timeout", "300s", "--timeout", "300s"];
            let output = run_kvctl(&both, &[args, &wait].concat());
            assert!(start.elapsed() < timeout, "{both}: {args:?} waited for a bad endpoint");
            assert_exit(&output, 0);
            output.stdout
        };
        assert_eq!(run_with_long_timeout(&["get", "k"]), b"v", "{both}");
        run_with_long_timeout(&["status"]);
        run_with_long_timeout(&["put", "other", "v", "--blind"]);
    }

    // If the profile specifies a cluster ID, a node of another cluster does not hide a good one
    // either.
    let home = tempfile::tempdir().unwrap();
    let folder = home.path().join(".config/kvctl");
    std::fs::create_dir_all(&folder).unwrap();
    std::fs::write(folder.join("config.toml"), "cluster_id = \"0101\"").unwrap();
    let both = format!("{},{},{}", other.address, blank.address, good.address);
    assert_eq!(
        build_kvctl_command(home.path(), &both, &["get", "k"]).output().unwrap().stdout,
        b"v"
    );
    let neither = format!("{},{}", other.address, closed_address());
    let refused = build_kvctl_command(home.path(), &neither, &["get", "k"]).output().unwrap();
    assert_failure(&refused, 8);
    let stderr = as_utf8(&refused.stderr);
    assert!(stderr.starts_with("error[CLUSTER_MISMATCH]"), "{stderr}");
    let reason = format!("{} belongs to cluster 0202", other.address);
    assert!(stderr.contains(&reason) && stderr.contains("Connection refused"), "{stderr}");
}

#[test]
fn error_lists_each_failed_endpoint_with_its_reason() {
    let (blank, draining) = (
        StubNode::start_rejecting(ErrorCode::Blank),
        StubNode::start_rejecting(ErrorCode::Draining),
    );
    let bad = make_failing_endpoints(&blank, &draining);
    let named = |output: &std::process::Output, bad: &[(String, &str)]| {
        let stderr = as_utf8(&output.stderr);
        for (address, reason) in bad {
            assert!(
                stderr.contains(&format!("{address} {reason}")),
                "{address} {reason}: {stderr}"
            );
        }
    };
    let mut addresses: Vec<&str> = bad.iter().map(|(address, _)| address.as_str()).collect();
    // In either order, the draining node's error is reported, because that node will be available
    // again.
    let one_order = addresses.join(",");
    addresses.swap(1, 2);
    // Each command waits for the silent endpoint, so they run concurrently.
    let home = tempfile::tempdir().unwrap();
    let start = |endpoints: &str, args: &[&str]| {
        RunningCommand::start(build_kvctl_command(home.path(), endpoints, args))
    };
    let gets = [one_order, addresses.join(",")].map(|endpoints| start(&endpoints, &["get", "k"]));
    let status = [&addresses[..1], &addresses[3..]].concat().join(",");
    let status = start(&status, &["status", "--connect-timeout", "500ms"]).wait();
    assert_failure(&status, 6);
    named(&status, &[&bad[..1], &bad[3..]].concat());
    for get in gets.map(RunningCommand::wait) {
        assert_failure(&get, 6);
        assert!(as_utf8(&get.stderr).starts_with("error[DRAINING]"), "{}", as_utf8(&get.stderr));
        named(&get, &bad);
    }
}

#[test]
fn wait_commands_retry_until_cluster_is_available() {
    for wait in [&["check", "--wait"] as &[&str], &["nodes", "wait", "n1", "--for", "up"]] {
        let (port, address) = reserve_port();
        let home = tempfile::tempdir().unwrap();
        let args = [wait, &["--timeout", "60s"]].concat();
        let mut running = RunningCommand::start(build_kvctl_command(home.path(), &address, &args));
        running.wait_for_stderr_line("Connection refused");
        let node = StubNode::start_at(port, 1, Some(ErrorCode::Blank));
        running.wait_for_stderr_line("does not belong to a cluster yet");
        node.plans.lock().unwrap().closed = None;
        assert_exit(&running.wait(), 0);
    }
    let late = run_kvctl(closed_address(), &["check", "--wait", "--timeout", "100ms"]);
    assert_failure(&late, 7);
    assert!(as_utf8(&late.stderr).contains("Connection refused"), "{}", as_utf8(&late.stderr));
}

#[test]
fn put_is_retried_with_the_same_request_id() {
    let node = StubNode::start(1);
    assert_exit(&run_kvctl(&node.address, &["put", "draining", "v", "--blind"]), 0);
    assert_eq!(run_kvctl(&node.address, &["get", "draining"]).stdout, b"v");
}

#[test]
fn lost_connection_fails_over_to_another_node() {
    let (bad, good) = (start_disconnecting_server(), StubNode::start(1));
    let both = format!("{bad},{}", good.address);
    assert_exit(&run_kvctl(&both, &["put", "k", "v", "--blind"]), 0);
    assert_eq!(run_kvctl(&both, &["get", "k"]).stdout, b"v");
    assert_eq!(run_kvctl(&good.address, &["get", "k"]).stdout, b"v");
}

#[test]
fn put_on_a_lost_connection_has_an_unknown_outcome() {
    let bad = start_disconnecting_server();
    let put = run_kvctl(&bad, &["put", "k", "v", "--blind", "-o", "json"]);
    assert_failure(&put, 6);
    assert_eq!(parse_json(&put.stderr)["error"]["outcome"], "unknown");
    let get = run_kvctl(&bad, &["get", "k", "-o", "json"]);
    assert_failure(&get, 6);
    assert!(parse_json(&get.stderr)["error"]["outcome"].is_null());
}

#[test]
fn unresponsive_node_causes_exit_code_7() {
    let address = start_unresponsive_server();
    let start = Instant::now();
    let put =
        run_kvctl(&address, &["put", "k", "v", "--blind", "--timeout", "300ms", "-o", "json"]);
    assert!(start.elapsed() < Duration::from_secs(3));
    assert_failure(&put, 7);
    assert_eq!(parse_json(&put.stderr)["error"]["outcome"], "unknown");
}

#[test]
fn write_is_not_sent_if_handshake_times_out() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let put =
        run_kvctl(&address, &["put", "k", "v", "--blind", "--timeout", "300ms", "-o", "json"]);
    assert_failure(&put, 6);
    let error = &parse_json(&put.stderr)["error"];
    assert!(error["outcome"].is_null(), "{error}");
    assert!(error["why"].as_str().unwrap().contains("did not respond"), "{error}");
}

#[test]
fn protected_profile_requires_confirming_changes_by_name() {
    let (node, home) = (StubNode::start(1), tempfile::tempdir().unwrap());
    let config = home.path().join("config.toml");
    let profiles = "profile = \"live\"\n[profiles.live]\nprotected = true\n[profiles.test]\n";
    std::fs::write(&config, profiles).unwrap();
    let run = |args: &[&str]| {
        let mut command = build_kvctl_command(home.path(), &node.address, args);
        command.env("KVCTL_CONFIG", &config).output().unwrap()
    };
    let set = ["quorum", "set", "--w", "1"];
    let refused = run(&[&set[..], &["--yes"]].concat());
    assert_failure(&refused, 9);
    let command = "kvctl quorum set --w 1 --yes --confirm live\n";
    assert!(as_utf8(&refused.stderr).contains(command), "{}", as_utf8(&refused.stderr));
    assert_failure(&run(&[&set[..], &["--confirm", "test"]].concat()), 2);
    assert!(node.plans.lock().unwrap().applied.is_empty());
    assert_exit(&run(&[&set[..], &["--confirm", "live"]].concat()), 0);
    assert_exit(&run(&[&set[..], &["--yes", "--profile", "test"]].concat()), 0);
    // Commands that load the cluster or change it immediately need confirmation only in a protected
    // profile.
    for args in [&["keyspaces", "create", "b"][..], &["load", "-"], &["bench"]] {
        assert_failure(&run(args), 9);
    }
    assert_exit(&run(&["keyspaces", "create", "b", "--profile", "test"]), 0);
    assert_exit(&run(&["put", "k", "v"]), 0);
    std::fs::write(&config, "protected = true").unwrap();
    let misplaced = run(&["status"]);
    assert_failure(&misplaced, 2);
    assert!(as_utf8(&misplaced.stderr).contains("`protected` has no effect"));
}

#[test]
fn cluster_below_level_12_is_rejected_before_any_write() {
    for (level, reason) in [(Some(11), "uses protocol level 11"), (None, "does not report")] {
        let node = StubNode::start(1);
        node.plans.lock().unwrap().protocol_level = level;
        for command in [
            "get k",
            "put k v",
            "delete k",
            "incr k --ttl 1m",
            "watch k",
            "status",
            "nodes undrain n1",
        ] {
            let output = run_kvctl(&node.address, &Vec::from_iter(command.split(' ')));
            assert_failure(&output, 8);
            let error = as_utf8(&output.stderr);
            assert!(error.contains("UPGRADE_REQUIRED") && error.contains(reason), "{error}");
        }
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let library = runtime.block_on(kvd_client::Client::connect([&node.address]));
        assert_eq!(library.unwrap_err().kind(), kvd_client::ErrorKind::Unsupported);
        let version = run_kvctl(&node.address, &["version", "-o", "json"]);
        assert_eq!(parse_json(&version.stdout)["data"]["kvd"], "0.0.0-fake");
        let state = node.plans.lock().unwrap();
        assert!(state.puts.is_empty() && state.deletes.is_empty() && state.drained.is_empty());
    }
}

#[test]
fn level_of_a_blank_node_is_checked_only_after_it_creates_a_cluster() {
    let node = StubNode::start_rejecting(ErrorCode::Blank);
    node.plans.lock().unwrap().protocol_level = Some(2);
    let put = run_kvctl(&node.address, &["put", "k", "v"]);
    assert!(as_utf8(&put.stderr).starts_with("error[BLANK]"), "{put:?}");
    let member = format!("n1={}", node.address);
    let init = run_kvctl(&node.address, &["cluster", "init", "--name", "old", &member, "--yes"]);
    assert_failure(&init, 12);
    assert!(as_utf8(&init.stderr).contains("was created, but is too old"), "{init:?}");
}
