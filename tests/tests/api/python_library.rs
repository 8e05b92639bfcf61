//! Runs the tests of the Python client library, which are in `proto/python/tests`.

use super::tokens::Tokens;
use std::process::Command;
use tests::process::{Cluster, binary_path, make_certs, run_ok, to_string_lossy};
use tests::requirements::{PYTHON, python_interpreter};
use tests::sources::workspace_root;
use tests::topology::{wait_until_all_up, wait_until_protocol_level_active};

/// Returns a Python command that imports the library and its test adapter from the source tree.
pub(crate) fn python_command() -> Command {
    PYTHON.assert_declared();
    let mut command = Command::new(python_interpreter());
    let paths = ["src", "tests/unit"].map(|it| workspace_root().join("proto/python").join(it));
    command.env("PYTHONPATH", std::env::join_paths(paths).unwrap());
    command.env("PYTHONDONTWRITEBYTECODE", "1");
    command
}

/// Returns a command that runs the test files in `folder` whose names match `pattern`.
fn unittest_command(folder: &str, pattern: &str) -> Command {
    let mut command = python_command();
    command.args(["-m", "unittest", "discover", "-v", "-s", folder, "-p", pattern]);
    command.current_dir(workspace_root().join("proto/python/tests"));
    command
}

/// Returns a command that runs the system tests that match `pattern` against `cluster`.
fn system_test_command(cluster: &Cluster, pattern: &str) -> Command {
    let mut command = unittest_command("system", pattern);
    let nodes = Vec::from_iter(cluster.nodes.iter().map(|node| node.address.clone()));
    let pids = Vec::from_iter(cluster.nodes.iter().map(|node| node.pid().to_string()));
    command.env("TEST_NODES", nodes.join(",")).env("TEST_PIDS", pids.join(","));
    command.env("TEST_KVCTL", binary_path("kvctl")).env("HOME", cluster.dir());
    command
}

fn assert_tests_pass(command: &mut Command) {
    let output = command.output().unwrap();
    let report = to_string_lossy(&output.stderr);
    eprintln!("{report}");
    // A run with skipped tests ends with "OK (skipped=1)".
    assert!(output.status.success() && report.contains("\nOK\n"), "the Python tests failed");
    assert!(!report.contains("Ran 0 tests"), "no Python tests were found");
}

#[test(needs(PYTHON))]
fn python_unit_tests_pass() {
    assert_tests_pass(&mut unittest_command("unit", "test_*.py"));
}

#[test(slow, needs(PYTHON, PROCFS))]
fn python_library_works_in_a_cluster_with_regions() {
    run_in_regions("test_*.py");
}

#[test(slow, needs(PYTHON, PROCFS))]
fn python_asyncio_client_works_in_a_cluster_with_regions() {
    run_in_regions("asyncio_test.py");
}

fn run_in_regions(pattern: &str) {
    let cluster = Cluster::start_in_regions(&["eu", "eu", "eu", "eu", "us", "us"], |_| {});
    wait_until_protocol_level_active(&cluster);
    for args in [
        &["plain", "--regions", "eu=3,us=1"][..],
        &["groups", "--regions", "eu=2,us=1", "--group-by", "/"],
        &["remote", "--regions", "us=1", "--r", "1", "--w", "1"],
        &["newest", "--regions", "eu=3", "--conflicts", "newest", "--compression", "lz4"],
        &["locks", "--regions", "eu=3", "--mode", "linearizable"],
        &["capped", "--regions", "eu=3", "--ttl", "10m", "--ttl-max", "90m"],
        &["slow", "--regions", "eu=3", "--rate-max", "40"],
        &["small", "--regions", "eu=3", "--size-max", "1B"],
    ] {
        run_ok(cluster.kvctl(&[&["keyspaces", "create"], args].concat()));
    }
    run_ok(cluster.kvctl(&["check", "--require", "no-ops", "--wait"]));
    wait_until_all_up(&cluster);
    assert_tests_pass(&mut system_test_command(&cluster, pattern));
}

#[test(needs(PYTHON))]
fn python_library_authenticates_with_certificates_and_tokens() {
    let tokens = Tokens::create();
    let cluster = Cluster::start_tls_with(3, |node| tokens.configure(node));
    wait_until_all_up(&cluster);
    let mut command = system_test_command(&cluster, "tls_test.py");
    let other_certs = cluster.dir().join("other");
    make_certs(&other_certs, 1, &["admin"]);
    command.env("TEST_OTHER_CERTS", other_certs);
    command.env("TEST_CERTS", cluster.dir().join("certs")).env("TEST_TOKEN", tokens.path("app"));
    assert_tests_pass(&mut command);
}

#[test(needs(PYTHON, PYTHON_WSGI))]
fn python_client_can_be_shared_by_forked_wsgi_workers() {
    run_web_server_test("wsgi_test.py");
}

#[test(needs(PYTHON, PYTHON_ASGI))]
fn python_asyncio_client_survives_a_killed_node_under_fastapi() {
    let mut cluster = run_web_server_test("asgi_test.py");
    assert_eq!(cluster.nodes[0].wait_for_exit().code(), None, "the seed was not killed");
}

fn run_web_server_test(pattern: &str) -> Cluster {
    let cluster = Cluster::start(3);
    run_ok(cluster.kvctl(&["keyspaces", "create", "locks", "--mode", "linearizable"]));
    run_ok(cluster.kvctl(&["check", "--require", "no-ops", "--wait"]));
    wait_until_all_up(&cluster);
    wait_until_protocol_level_active(&cluster);
    assert_tests_pass(&mut system_test_command(&cluster, pattern));
    cluster
}

#[test(needs(PYTHON, PROCFS))]
fn python_client_fails_over_to_a_region_without_seeds() {
    let cluster = Cluster::start_in_regions(&["eu", "ap", "us"], |_| {});
    run_ok(cluster.kvctl(&["keyspaces", "create", "plain", "--regions", "eu=1,us=1"]));
    let strict = ["keyspaces", "create", "strict", "--mode", "strict", "--regions", "eu=1,us=1"];
    run_ok(cluster.kvctl(&strict));
    run_ok(cluster.kvctl(&["check", "--require", "no-ops", "--wait"]));
    wait_until_all_up(&cluster);
    wait_until_protocol_level_active(&cluster);
    assert_tests_pass(&mut system_test_command(&cluster, "region_test.py"));
}
