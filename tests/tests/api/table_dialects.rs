//! Tests that `kvctl load` reads a table exactly or rejects it, whichever program wrote it.

use super::exact_output::{AWKWARD, put_texts};
use std::process::Output;
use tests::process::{Cluster, run, run_ok, to_string_lossy};
use tests::topology::assert_exit_code;

fn load(cluster: &Cluster, table: &str, flags: &[&str]) -> Output {
    let args = [&["load", "-", "--key", "id", "--value", "v"], flags].concat();
    run(cluster.kvctl(&args).stdin(table.as_bytes()))
}

#[test]
fn tsv_listing_loads_back_exactly() {
    let cluster = Cluster::start(1);
    put_texts(&cluster, &AWKWARD);
    run_ok(cluster.kvctl(&["keyspaces", "create", "copy"]));
    let tsv = run_ok(cluster.kvctl(&["ls", "-o", "tsv"]));
    run_ok(
        cluster.kvctl(&["-k", "copy", "load", "-", "--key", "key", "--value", "value"]).stdin(&tsv),
    );
    for text in AWKWARD {
        let key = proto::format::hex(text);
        assert_eq!(run_ok(cluster.kvctl(&["-k", "copy", "get", "--key-hex", &key])), text);
    }
}

#[test]
fn ambiguous_table_is_rejected_until_its_dialect_is_named() {
    let cluster = Cluster::start(1);
    for (table, dialect, expected) in [
        ("id\tv\n1\t\"open\n2\tb\n3\t12\" pipe\n", "plain", &["\"open", "b", "12\" pipe"][..]),
        ("id\tv\n1\t\"open\n2\tclose\"\n", "plain", &["\"open", "close\""]),
        ("id|v\n1|\"quoted\"\n", "plain", &["\"quoted\""]),
        ("id\tv\n1\t\"a, \"\"b\"\"\"\n", "csv", &["a, \"b\""]),
        ("id\tv\n1\ta\\tb\\\\\n", "escaped", &["a\tb\\"]),
        ("id,v\n1,say \\\"hi\\\"\n2,\"a,\\\"\"\n", "cqlsh", &["say \"hi\"", "a,\""]),
        ("id,v\n1,\"a\\\",b\"\n", "cqlsh", &["a\",b"]),
        ("\"id\",\"v\"\n\"1\",\"C:\\\\new\"\n", "cqlsh", &[r"C:\new"]),
        ("id,v\n1,C:\\new\n", "csv", &[r"C:\new"]),
    ] {
        let rejected = load(&cluster, table, &[]);
        assert_exit_code(&rejected, 2);
        let advice = format!("--dialect {dialect}");
        assert!(to_string_lossy(&rejected.stderr).contains(&advice), "{table}");
        assert_eq!(run_ok(cluster.kvctl(&["dump"])), b"", "{table}");

        assert_exit_code(&load(&cluster, table, &["--dialect", dialect]), 0);
        for (key, value) in ["1", "2", "3"].into_iter().zip(expected) {
            assert_eq!(to_string_lossy(&run_ok(cluster.kvctl(&["get", key]))), *value);
            run_ok(cluster.kvctl(&["delete", key]));
        }
    }
}

#[test]
fn table_without_a_header_keeps_its_first_row() {
    let cluster = Cluster::start(1);
    let table = "1\ta,b\n2\tc\n";
    for rejected in
        [run(cluster.kvctl(&["load", "-"]).stdin(table.as_bytes())), load(&cluster, table, &[])]
    {
        assert_exit_code(&rejected, 2);
        let message = to_string_lossy(&rejected.stderr);
        assert!(message.contains("--columns") && !message.contains("kvctl load"), "{message}");
    }
    assert_exit_code(&load(&cluster, table, &["--columns", r"id\tv"]), 0);
    assert_eq!(run_ok(cluster.kvctl(&["get", "1"])), b"a,b");
    assert_eq!(run_ok(cluster.kvctl(&["get", "2"])), b"c");
}

#[test]
fn header_and_truncated_value_are_not_loaded_as_data() {
    let cluster = Cluster::start(1);
    assert_exit_code(&load(&cluster, "id,v\n1,a\n", &["--columns", "id,v"]), 2);
    for flags in [&[][..], &["--dialect", "plain"]] {
        assert_exit_code(&load(&cluster, "id\tv\tnote\n1\tx\ty\t\n", flags), 2);
    }
    assert_eq!(run_ok(cluster.kvctl(&["dump"])), b"");
}
