//! Tests that `load` and `dump` never report success after dropping part of their input.

use super::{assert_contains, assert_stored_values, run_kvctl, run_kvctl_ok, run_load};
use std::fs;
use std::os::unix::fs::{MetadataExt, symlink};
use std::process::Command;
use tests::process::{Cluster, binary_path, to_string_lossy};
use tests::topology::{assert_exit_code, parse_json_output};

#[test]
fn row_that_repeats_a_key_with_another_value_fails() {
    let cluster = Cluster::start(1);
    let columns = "--key id --value n";
    assert_exit_code(&run_load(&cluster, columns, "id,n\na,1\nb,2\na,1\n"), 0);

    let rows = "id,n\na,1\nb,2\na,3\n";
    for policy in ["replace", "skip"] {
        let output = run_load(&cluster, &format!("{columns} --yes --on-conflict {policy}"), rows);
        assert_exit_code(&output, 12);
        let failed = parse_json_output(&output.stdout);
        assert_eq!((&failed["key"], &failed["line"]), (&"a".into(), &4.into()));
        assert_stored_values(&cluster, "default", "a", &[("1", 0)]);
    }
    assert_exit_code(&run_load(&cluster, &format!("{columns} --force=repeats"), rows), 0);
    assert_stored_values(&cluster, "default", "a", &[("3", 0)]);

    let versions = "id,n\nc,x\nc,y\n";
    assert_exit_code(&run_load(&cluster, &format!("{columns} --on-conflict sibling"), versions), 0);
    assert_stored_values(&cluster, "default", "c", &[("x", 0), ("y", 0)]);
}

#[test]
fn tree_with_a_symbolic_link_is_refused_before_anything_is_written() {
    let (cluster, dir) = (Cluster::start(1), tempfile::tempdir().unwrap());
    fs::write(dir.path().join("file"), "v").unwrap();
    symlink("file", dir.path().join("link")).unwrap();
    let load = format!("load --tree {} --yes", dir.path().display());

    let refused = run_kvctl(&cluster, &load);
    assert_exit_code(&refused, 8);
    assert_contains(&refused.stderr, dir.path().join("link").to_str().unwrap());
    assert_eq!(run_kvctl_ok(&cluster, "dump -o name"), "");

    run_kvctl_ok(&cluster, &format!("{load} --force=unsupported"));
    assert_eq!(run_kvctl_ok(&cluster, "dump -o name"), "file\n");
}

#[test]
fn key_whose_metadata_would_be_lost_fails_unless_that_is_forced() {
    let cluster = Cluster::start(1);
    let etcd = r#"{"key":"b2s=","mod_revision":1,"value":"dg=="}
                  {"key":"aw==","mod_revision":2,"value":"dg==","lease":505}"#;
    let consul = |fields: &str| {
        format!(
            r#"[{{"Key":"ok","Flags":0,"Value":"dg=="}},{{"Key":"k","Value":"dg==",{fields}}}]"#
        )
    };
    let misspelled = r#"{"key":"ok","value":"v"} {"key":"k","value":"v","ttl_ms":5}"#;
    for (options, input, check) in [
        ("--from etcd", etcd.to_owned(), "leases"),
        ("--from consul", consul(r#""Flags":0,"Session":"adf4238a""#), "leases"),
        ("--from consul", consul(r#""Flags":7"#), "flags"),
        ("--yes", misspelled.to_owned(), "unknown-fields"),
    ] {
        let partial = run_load(&cluster, options, &input);
        assert_exit_code(&partial, 12);
        assert_contains(&partial.stdout, &format!("--force={check}"));
        assert_eq!(run_kvctl_ok(&cluster, "dump -o name"), "ok\n");

        assert_exit_code(&run_load(&cluster, &format!("{options} --force={check}"), &input), 0);
        assert_stored_values(&cluster, "default", "k", &[("v", 0)]);
        run_kvctl_ok(&cluster, "delete k");
    }
}

#[test]
fn empty_output_of_a_failed_producer_is_rejected() {
    let cluster = Cluster::start(1);
    let dynamodb = "--from dynamodb --key customer --sort-key order";
    for options in [dynamodb, "--from etcd", "--from consul", "--key id", "--yes"] {
        for input in ["", "\n"] {
            let refused = run_load(&cluster, options, input);
            assert_exit_code(&refused, 2);
            assert_contains(&refused.stderr, "standard input is empty");
            assert_exit_code(&run_load(&cluster, &format!("{options} --force=empty"), input), 0);
        }
    }
    let empty_table = r#"{"Items":[],"Count":0,"ScannedCount":0}"#;
    assert_exit_code(&run_load(&cluster, dynamodb, empty_table), 0);
}

#[test]
fn password_in_an_unusable_url_is_not_printed() {
    let cluster = Cluster::start(1);
    let address = tests::process::reserve_address();
    for url in [
        format!("redis://:hunter2@{address}/x"),
        format!("redis://:hunter2@{address}"),
        format!("REDIS://:hunter2@{address}"),
        format!("valkey://:hunter2@{address}"),
    ] {
        let output = run_kvctl(&cluster, &format!("load {url}"));
        assert!(!output.status.success(), "{url}");
        assert!(!to_string_lossy(&output.stderr).contains("hunter2"), "{output:?}");
    }
}

#[test]
fn dump_to_a_tree_does_not_make_an_expiring_value_permanent() {
    let (cluster, dir) = (Cluster::start(1), tempfile::tempdir().unwrap());
    run_kvctl_ok(&cluster, "put session v --ttl 1h");
    run_kvctl_ok(&cluster, "put plain v");
    let dump = format!("dump --tree {}", dir.path().display());
    let exists = || ["plain", "session"].map(|name| dir.path().join(name).exists());

    let partial = run_kvctl(&cluster, &dump);
    assert_exit_code(&partial, 12);
    assert_contains(&partial.stderr, "cannot record the expiry of session");
    assert_eq!(exists(), [true, false]);

    run_kvctl_ok(&cluster, &format!("{dump} --force=expiry"));
    assert_eq!(exists(), [true, true]);
    assert_exit_code(&run_kvctl(&cluster, "dump --force=expiry"), 2);
}

#[test]
fn trees_and_reports_are_accessible_only_to_their_owner() {
    let (cluster, dir) = (Cluster::start(1), tempfile::tempdir().unwrap());
    run_kvctl_ok(&cluster, "put a/b v");
    // A restrictive umask in the test environment would hide the wrong mode.
    let script =
        r#"umask 0 && "$0" dump --tree new/tree && "$0" load --tree new/tree --report report"#;
    let mut shell = Command::new("sh");
    shell.args(["-c", script]).arg(binary_path("kvctl")).current_dir(&dir).env_clear();
    shell.env("HOME", cluster.dir()).env("KVCTL_ENDPOINTS", &cluster.nodes[0].address);
    assert_exit_code(&shell.output().unwrap(), 0);

    let modes = ["new", "new/tree", "new/tree/a", "new/tree/a/b", "report"]
        .map(|name| dir.path().join(name).metadata().unwrap().mode() & 0o777);
    assert_eq!(modes, [0o700, 0o700, 0o700, 0o600, 0o600]);
}
