//! Tests that default settings expose no secrets: to anonymous clients, in logs, in files or in
//! suggested commands.

use rustix::process::Signal;
use serde_json::Value;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use tests::eventually;
use tests::http::send_request;
use tests::process::{Cluster, binary_path, make_certs, run, run_ok, to_string_lossy};
use tests::redis::{RedisClient, enable_redis, redis_address};

const TOKEN: &str = "kvdt_0123456789abcdef0123456789abcdef";

/// Runs kvd with TLS in a new network namespace, where nothing can reach a wildcard address. A node
/// that starts stops immediately, because its standard input is closed.
fn run_isolated_kvd(dir: &Path, arguments: &str, env: &[(&str, &str)]) -> Output {
    let common = "--tls-ca ca.pem --tls-cert n1.pem --tls-key n1-key.pem --advertise localhost:7400 \
                  --developer-mode --stop-with-stdin";
    let mut command = Command::new("unshare");
    command.args(["--net", "sh", "-c", r#"ip link set lo up && exec "$0" "$@""#]);
    command.arg(binary_path("kvd")).args(arguments.split_whitespace()).args(common.split(' '));
    command.envs(env.iter().copied()).current_dir(dir).stdin(Stdio::null()).output().unwrap()
}

#[test(needs(NETWORK))]
fn public_node_with_tls_starts_only_with_an_access_file_or_explicit_anonymous_access() {
    let dir = tempfile::tempdir().unwrap();
    make_certs(dir.path(), 1, &[]);
    fs::write(dir.path().join("access.toml"), r#"ops = { "*" = "admin" }"#).unwrap();
    let (refused, conflict) = (Some("without access control"), Some("conflicts with --access"));
    for (flags, variable, error) in [
        ("--listen 0.0.0.0:0", None, refused),
        ("--listen 127.0.0.1:0 --redis-listen 0.0.0.0:0", None, refused),
        ("--listen 0.0.0.0:0 --tls-client-ca ca.pem", None, refused),
        ("--listen 0.0.0.0:0 --insecure", None, refused),
        ("--listen 0.0.0.0:0", Some("false"), refused),
        ("--listen 0.0.0.0:0 --access access.toml", Some("true"), conflict),
        ("--listen 0.0.0.0:0", Some("true"), None),
        ("--listen 0.0.0.0:0 --redis-listen 0.0.0.0:0 --allow-anonymous", None, None),
        ("--listen 0.0.0.0:0 --access access.toml", None, None),
        ("--listen 127.0.0.1:0 --redis-listen 127.0.0.1:0", None, None),
    ] {
        let env = variable.map(|value| ("KVD_ALLOW_ANONYMOUS", value));
        for command in ["", "config check"] {
            let arguments = format!("{command} {flags}");
            let output = run_isolated_kvd(dir.path(), &arguments, env.as_slice());
            let stderr = to_string_lossy(&output.stderr);
            let code = if error.is_some() { 2 } else { 0 };
            assert_eq!(output.status.code(), Some(code), "{arguments} {env:?}: {stderr}");
            assert!(error.is_none_or(|error| stderr.contains(error)), "{arguments}: {stderr}");
        }
    }
}

#[test]
fn redis_port_without_an_access_file_rejects_passwords_but_accepts_tokens() {
    let cluster = Cluster::start_with(1, enable_redis);
    let mut client = RedisClient::connect(redis_address(&cluster.nodes[0]));
    for command in ["AUTH hunter2", "AUTH app hunter2", "HELLO 3 AUTH default hunter2"] {
        client.check_error(command, "without any password configured");
    }
    client.check(&format!("AUTH {TOKEN}"), "OK");
}

#[test]
fn slow_requests_are_logged_with_the_key_hash_that_locate_prints() {
    let cluster = Cluster::start_with(3, |node| {
        node.env.extend([("KVD_LOG_SLOW_MS", "100".into()), ("KVD_LOG", "info,kvd=debug".into())]);
    });
    run_ok(cluster.kvctl(&["keyspaces", "create", "sessions", "--group-by", ":"]));
    let keys = ["ann:hunter2", "ann:hunter3"];
    let locate =
        |key, format| run_ok(cluster.kvctl(&["locate", "-k", "sessions", key, "-o", format]));
    let located = keys.map(|key| serde_json::from_slice::<Value>(&locate(key, "json")).unwrap());
    let table = to_string_lossy(&locate(keys[0], "table"));

    let node = &cluster.nodes[0];
    cluster.nodes[2].signal(Signal::STOP);
    for key in keys {
        let path = format!("/v1/kv/sessions/{key}?w=3&timeout=400ms");
        assert!(send_request(&node.address, "PUT", &path, &[], b"v").status >= 500);
    }
    cluster.nodes[2].signal(Signal::CONT);
    eventually("the first put to be logged", || node.log().contains("slow put").then_some(()));
    for node in &cluster.nodes {
        assert!(!node.log().contains("hunter"), "{}", node.log());
    }

    let hashes = located.each_ref().map(|located| located["data"]["key_hash"].as_str().unwrap());
    assert!(node.log().contains(&format!("key_hash=\"{}\"", hashes[0])), "{}", node.log());
    assert!(table.contains(hashes[0]), "{table}");
    assert_ne!(hashes[0], hashes[1], "the keys of a group need different hashes");
}

#[test(needs(SCRIPT))]
fn files_that_kvctl_creates_are_private() {
    let cluster = Cluster::start(1);
    run_ok(cluster.kvctl(&["put", "session", "hunter2"]));
    // A restrictive umask in the test environment would hide a wrong mode.
    let script = r#"
        umask 0
        "$0" get session --out value --context-out context
        "$0" get session --out-dir siblings
        echo 'fallbacks_max = 3' > topology.toml
        "$0" plan create -f topology.toml --out plan
        echo 'ls -ld "${1%/*}" > editor' > editor.sh
        EDITOR='sh editor.sh' script -qec "$0 edit session" /dev/null
    "#;
    let mut shell = Command::new("sh");
    shell.args(["-ec", script]).arg(binary_path("kvctl"));
    shell.env_clear().env("PATH", std::env::var_os("PATH").unwrap());
    shell.env("HOME", cluster.dir()).env("KVCTL_ENDPOINTS", &cluster.nodes[0].address);
    let output = shell.current_dir(cluster.dir()).output().unwrap();
    assert!(output.status.success(), "{}", to_string_lossy(&output.stderr));

    for name in ["value", "context", "siblings/session", "plan"] {
        let mode = cluster.dir().join(name).metadata().unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600, "{name}");
    }
    let edited_in = fs::read_to_string(cluster.dir().join("editor")).unwrap();
    assert!(edited_in.starts_with("drwx------"), "{edited_in}");
}

#[test]
fn passwords_and_tokens_are_masked_in_suggested_commands_and_usage_errors() {
    let cluster = Cluster::start(1);
    let url = "redis://app:hunter 2/x@127.0.0.1";
    for key in [url, TOKEN] {
        run_ok(cluster.kvctl(&["put", key, "v"]));
    }
    for (arguments, expected) in [
        (&["delete", "--prefix", url][..], "'redis://app:***@127.0.0.1'"),
        (&["delete", "--prefix", TOKEN], "kvdt_****"),
        (&["status", "--endpoint", "redis://:hunter2@127.0.0.1"], "redis://:***@127.0.0.1"),
        (&["status", "redis://hunter2@127.0.0.1"], "redis://***@127.0.0.1"),
    ] {
        let stderr = to_string_lossy(&run(cluster.kvctl(arguments)).stderr);
        // Other messages may name the keys that the user asked for.
        let is_checked = |line: &&str| line.contains("kvctl ") || arguments[0] == "status";
        let checked = String::from_iter(stderr.lines().filter(is_checked));
        assert!(checked.contains(expected), "{stderr}");
        assert!(!checked.contains("hunter") && !checked.contains(TOKEN), "{stderr}");
    }
}
