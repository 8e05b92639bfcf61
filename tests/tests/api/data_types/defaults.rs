//! Tests that kvctl and the API neither remove a TTL nor lose a concurrent write by default.

use super::fixture::{
    EMPTY_CONTEXT_HEADER, HOUR_MS, KeyHandle, create_keyspace, now_ms, start_cluster, ttl_header,
};
use proto::v1::TouchRequest;
use std::process::{Command, Output, Stdio};
use tests::faults::{Environment, Shim};
use tests::process::{Cluster, binary_path, run, run_ok, to_string_lossy};

/// Runs kvctl in a terminal, with an editor that is the shell command `editor`.
fn run_in_terminal(cluster: &Cluster, args: &str, editor: &str, env: &Environment) -> Output {
    let command = format!("{} {args}", binary_path("kvctl").display());
    let mut terminal = Command::new("script");
    terminal.args(["-qec", &command, "/dev/null"]).envs(env.iter().cloned());
    terminal.env("VISUAL", editor).env("TMPDIR", cluster.dir()).env("HOME", cluster.dir());
    terminal.env("KVCTL_ENDPOINTS", &cluster.nodes[0].address);
    terminal.env_remove("CI"); // kvctl is never interactive in CI
    terminal.stdin(Stdio::null()).output().unwrap()
}

#[track_caller]
fn assert_exit(output: &Output, code: i32) {
    assert_eq!(output.status.code(), Some(code), "{output:?}");
}

#[test(needs(PRELOAD, SCRIPT))]
fn kvctl_keeps_the_expiry_time_with_a_wrong_clock() {
    let cluster = start_cluster(1);
    create_keyspace(&cluster, "newest", "--n 1 --conflicts newest");
    create_keyspace(&cluster, "locks", "--n 1 --mode linearizable");
    let shim = Shim::build(cluster.dir());
    for offset_s in [-86_400, 86_400] {
        let env = shim.clock_offset_seconds_env(offset_s);
        let check = |key: &KeyHandle, command: &str, value: &str, expiry_ms: u64| {
            let args = format!("-k {} {command}", key.keyspace);
            assert_exit(&run_in_terminal(&cluster, &args, "printf edited >", &env), 0);
            let stored = key.get(0);
            assert_eq!((&*stored.value(), stored.expiry_ms()), (value, Some(expiry_ms)), "{args}");
        };
        for keyspace in ["default", "newest", "locks"] {
            let key = KeyHandle::new(&cluster, keyspace, "k");
            key.put(0, "old", &[ttl_header("1h")]);
            let expiry_ms = key.get(0).expiry_ms().unwrap();
            check(&key, "put k new --keep-ttl", "new", expiry_ms);
            check(&key, "edit k --force=lost-updates", "edited", expiry_ms);
        }
        let key = KeyHandle::new(&cluster, "default", "k");
        let expiry_ms = key.get(0).expiry_ms().unwrap();
        key.put(0, "brief", &[EMPTY_CONTEXT_HEADER, ttl_header("10m")]);
        check(&key, "resolve k --exec 'printf merged'", "merged", expiry_ms);
    }
}

#[test]
fn put_sets_an_exact_expiry_time_within_the_maximum_ttl() {
    // With one replica, one of the two nodes forwards the put.
    let cluster = start_cluster(2);
    create_keyspace(&cluster, "capped", "--n 1 --ttl-max 2h");
    create_keyspace(&cluster, "locks", "--n 1 --mode linearizable");
    let key = KeyHandle::new(&cluster, "capped", "k");
    let expiry_ms = now_ms() + HOUR_MS;
    let (exact, distant) = (expiry_ms.to_string(), u64::MAX.to_string());
    for via in 0..2 {
        key.put(via, "v", &[("kvd-expiry", &exact)]);
        assert_eq!(key.get(via).expiry_ms(), Some(expiry_ms));
        key.put(via, "v", &[("kvd-expiry", &distant)]);
        assert!((expiry_ms..now_ms() + 3 * HOUR_MS).contains(&key.get(via).expiry_ms().unwrap()));
        key.put(via, "v", &[("kvd-expiry", "1")]);
        tests::eventually("the value to expire", || (key.get(via).status() == 404).then_some(()));
    }

    let header = ("kvd-expiry", &*exact);
    key.send(0, "PUT", "", &[header, ttl_header("1h")], b"v").expect_status(400);
    key.send(0, "PUT", "", &[("kvd-expiry", "0")], b"v").expect_status(400);
    key.send(0, "DELETE", "", &[header], b"").expect_status(400);
    KeyHandle::new(&cluster, "locks", "k").send(0, "PUT", "", &[header], b"v").expect_status(400);
}

#[test]
fn touch_without_a_ttl_never_makes_a_value_permanent() {
    let cluster = start_cluster(1);
    let key = KeyHandle::new(&cluster, "default", "k");
    key.put(0, "v", &[ttl_header("1h")]);
    let expiry_ms = key.get(0).expiry_ms();
    assert_exit(&run(cluster.kvctl(&["touch", "k"])), 2);
    let (client, touch) =
        (cluster.client(0), TouchRequest { key: "k".into(), ..Default::default() });
    let status = cluster.block_on(async { client.kv().touch(touch).await }).unwrap_err();
    assert_eq!(status.code(), tonic::Code::InvalidArgument);
    assert_eq!(key.get(0).expiry_ms(), expiry_ms);

    create_keyspace(&cluster, "sessions", "--n 1 --ttl 3h");
    let key = KeyHandle::new(&cluster, "sessions", "k");
    key.put(0, "v", &[ttl_header("1h")]);
    run_ok(cluster.kvctl(&["-k", "sessions", "touch", "k"]));
    assert!(key.get(0).expiry_ms().unwrap() > now_ms() + 2 * HOUR_MS);
}

#[test(needs(SCRIPT))]
fn edit_refuses_to_lose_a_write() {
    let cluster = start_cluster(1);
    create_keyspace(&cluster, "newest", "--n 1 --conflicts newest");
    let key = KeyHandle::new(&cluster, "newest", "k");
    key.put(0, "old", &[]);
    assert_exit(&run_in_terminal(&cluster, "-k newest edit k", "printf new >", &Vec::new()), 8);
    assert_eq!(key.get(0).value(), "old");
}

#[test(needs(SCRIPT))]
fn edit_of_a_value_that_expires_meanwhile_fails() {
    let cluster = start_cluster(1);
    let kvctl = binary_path("kvctl").display().to_string();
    let editor = format!("while {kvctl} exists k; do sleep 0.1; done; printf new >");
    KeyHandle::new(&cluster, "default", "k").put(0, "old", &[ttl_header("5s")]);
    let output = run_in_terminal(&cluster, "edit k", &editor, &Vec::new());
    assert_exit(&output, 3);
    assert!(to_string_lossy(&output.stdout).contains("your edits are saved in"), "{output:?}");
}

#[test]
fn put_cannot_keep_the_ttl_of_a_value_that_has_expired_since_it_was_read() {
    let cluster = start_cluster(1);
    let key = KeyHandle::new(&cluster, "default", "k");
    let written = key.put(0, "old", &[ttl_header("1ms")]);
    tests::eventually("the value to expire", || (key.get(0).status() == 404).then_some(()));
    let put = ["put", "k", "new", "--keep-ttl", "--context", written.context().1];
    assert_exit(&run(cluster.kvctl(&put)), 3);
    key.get(0).expect_status(404);
}

#[test]
fn empty_condition_never_means_no_condition() {
    let cluster = start_cluster(1);
    create_keyspace(&cluster, "locks", "--n 1 --mode linearizable");
    for keyspace in ["locks", "default"] {
        let key = KeyHandle::new(&cluster, keyspace, "k");
        key.put(0, "theirs", &[]);
        for flag in ["--if-context=", "--if-context=kvc1.", "--context=", "--context=kvc1."] {
            let mut commands = vec![vec!["delete", "k", flag]];
            // A put that covers no value adds a sibling if the keyspace allows that.
            if (keyspace, flag) != ("default", "--context=kvc1.") {
                commands.push(vec!["put", "k", "mine", flag]);
            }
            for command in commands {
                let output = run(cluster.kvctl(&[&["-k", keyspace], &command[..]].concat()));
                assert!(matches!(output.status.code(), Some(2 | 4)), "{command:?}: {output:?}");
            }
        }
        for name in ["if-match", "if-none-match", "kvd-context"] {
            key.send(0, "PUT", "", &[(name, "")], b"mine").expect_status(400);
            key.send(0, "DELETE", "", &[(name, "")], b"").expect_status(400);
        }
        assert_eq!(key.get(0).value(), "theirs");
    }
    run_ok(cluster.kvctl(&["-k", "locks", "put", "new", "v", "--context=kvc1."]));
}
