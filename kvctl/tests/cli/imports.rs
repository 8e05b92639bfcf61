//! Tests for loading exports from other stores, and for the count of repeated keys.

use crate::stub::*;
use flate2::{Compression, write::GzEncoder};
use std::io::Write;
use std::path::Path;
use std::process::Output;
use tempfile::TempDir;

const ETCD: &str = concat!(
    r#"{"header":{"cluster_id":3,"member_id":15887847318388426271,"revision":5,"raft_term":2},"#,
    r#""kvs":[{"key":"L2EvYg==","create_revision":2,"mod_revision":2,"version":1,"value":"/wA="},"#,
    r#"{"key":"ZW1wdHk=","create_revision":3,"mod_revision":3,"version":1,"lease":505}],"count":2}"#,
);

const CONSUL: &str =
    "[\n\t{\n\t\t\"key\": \"app/port\",\n\t\t\"flags\": 7,\n\t\t\"value\": \"ODA4MA==\"\n\t}\n]\n";

const CONSUL_API: &str = concat!(
    r#"[{"LockIndex":0,"Key":"a/","Flags":0,"Value":null,"CreateIndex":7,"ModifyIndex":7},"#,
    r#"{"LockIndex":0,"Key":"a/c","Flags":0,"Value":"aGk=","CreateIndex":8,"ModifyIndex":8}]"#,
);

const ITEMS: [&str; 2] = [
    r#"{"pk":{"S":"user#1"},"sk":{"N":"1"},"photo":{"B":"/wA="}}"#,
    concat!(
        r#"{"pk":{"S":"user#1"},"sk":{"N":"2"},"tags":{"SS":["a"]},"m":{"M":{"l":{"L":["#,
        r#"{"NULL":true},{"BOOL":false},{"NS":["12345678901234567890123456789.012345678"]}]}}}}"#,
    ),
];

const DYNAMODB_FLAGS: [&str; 6] = ["--from", "dynamodb", "--key", "pk", "--sort-key", "sk"];

fn scan_output() -> String {
    format!("{{\n  \"Items\": [{}],\n  \"Count\": 2,\n  \"ScannedCount\": 2\n}}\n", ITEMS.join(","))
}

fn export_file(item: &str) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    writeln!(encoder, "{{\"Item\":{item}}}").unwrap();
    encoder.finish().unwrap()
}

fn summary_manifest(format: &str, export_type: &str) -> String {
    format!(r#"{{"itemCount":2,"outputFormat":"{format}","exportType":"{export_type}"}}"#)
}

fn manifest_line(name: &str, items: u64) -> String {
    let key = format!("prefix/AWSDynamoDB/01693685827463-2d8752fd/data/{name}.json.gz");
    format!("{{\"itemCount\":{items},\"etag\":\"0-1\",\"dataFileS3Key\":\"{key}\"}}\n")
}

/// Creates a downloaded DynamoDB export of `ITEMS`.
fn export_folder() -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    std::fs::create_dir(folder.path().join("data")).unwrap();
    let files = [manifest_line("a", 1), manifest_line("empty", 0), manifest_line("b", 1)];
    for (name, contents) in [
        ("manifest-summary.json", summary_manifest("DYNAMODB_JSON", "FULL_EXPORT").into()),
        ("manifest-files.json", files.concat().into()),
        ("data/a.json.gz", export_file(ITEMS[0])),
        ("data/b.json.gz", export_file(ITEMS[1])),
        ("data/empty.json.gz", Vec::new()),
    ] {
        std::fs::write(folder.path().join(name), contents).unwrap();
    }
    folder
}

fn load_folder(node: &StubNode, folder: &Path) -> Output {
    run_kvctl(&node.address, &[&["load", folder.to_str().unwrap()], &DYNAMODB_FLAGS[..]].concat())
}

fn load(node: &StubNode, flags: &[&str], input: impl AsRef<[u8]>) -> Output {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, input).unwrap();
    run_kvctl(&node.address, &[&["load", file.path().to_str().unwrap()], flags].concat())
}

fn get(node: &StubNode, key: &str) -> Vec<u8> {
    let output = run_kvctl(&node.address, &["get", key]);
    assert_exit(&output, 0);
    output.stdout
}

#[track_caller]
fn assert_reports(output: &Output, exit: i32, expected: &str) {
    assert_exit(output, exit);
    let text = [as_utf8(&output.stdout), as_utf8(&output.stderr)].concat();
    assert!(text.contains(expected), "{text}");
}

#[test]
fn etcd_and_consul_exports_are_decoded() {
    let node = StubNode::start(1);
    assert_exit(&load(&node, &["--from", "etcd", "--force=leases"], ETCD), 0);
    assert_exit(&load(&node, &["--from", "consul", "--force=flags"], CONSUL), 0);
    assert_eq!(get(&node, "/a/b"), b"\xff\0");
    assert_eq!(get(&node, "empty"), b"");
    assert_eq!(get(&node, "app/port"), b"8080");

    assert_exit(&load(&node, &["--from", "consul"], CONSUL_API), 0);
    assert_eq!(get(&node, "a/"), b"");
    assert_eq!(get(&node, "a/c"), b"hi");
}

#[test]
fn etcd_export_without_values_is_rejected_before_it_overwrites_any() {
    let (node, flags) = (StubNode::start(1), ["--from", "etcd", "-q"]);
    let export = |value: &str| {
        format!(
            r#"{{"header":{{"raft_term":2}},"kvs":[{{"key":"aw==","mod_revision":1{value}}}]}}"#
        )
    };
    assert_exit(&load(&node, &flags, export(r#","value":"dg==""#)), 0);
    assert_reports(&load(&node, &flags, export("")), 2, "--keys-only");
    assert_eq!(as_utf8(&get(&node, "k")), "v");
    assert_exit(&load(&node, &flags, export(r#","value":"""#)), 0);
    assert_eq!(as_utf8(&get(&node, "k")), "");

    for export in [ETCD, r#"{"header":{"raft_term":2}}"#] {
        assert!(!as_utf8(&load(&node, &flags, export).stderr).contains("--keys-only"));
    }
}

#[test]
fn dynamodb_scans_and_exports_become_plain_json() {
    let nodes = [1, 2, 3].map(StubNode::start);
    assert_exit(&load(&nodes[0], &DYNAMODB_FLAGS, scan_output()), 0);
    assert_exit(&load(&nodes[1], &DYNAMODB_FLAGS, ITEMS.map(export_file).concat()), 0);
    assert_exit(&load_folder(&nodes[2], export_folder().path()), 0);

    for node in &nodes {
        assert_eq!(as_utf8(&get(node, "user#1/1")), r#"{"photo":"/wA=","pk":"user#1","sk":1}"#);
        assert_eq!(
            as_utf8(&get(node, "user#1/2")),
            concat!(
                r#"{"m":{"l":[null,false,[12345678901234567890123456789.012345678]]},"#,
                r#""pk":"user#1","sk":2,"tags":["a"]}"#
            )
        );
    }
}

#[test]
fn dynamodb_export_that_differs_from_its_manifests_loads_nothing() {
    let node = StubNode::start(1);
    let gzip = export_file(ITEMS[1]);
    let ion = summary_manifest("ION", "FULL_EXPORT");
    let incremental = summary_manifest("DYNAMODB_JSON", "INCREMENTAL_EXPORT");
    for (name, contents, expected) in [
        ("data/b.json.gz", None, "b.json.gz"),
        ("data/b.json.gz", Some(Vec::new()), "b.json.gz has 0 items"),
        ("data/b.json.gz", Some(gzip[..gzip.len() - 4].to_vec()), "b.json.gz"),
        ("data/b.json.gz", Some(gzip.repeat(2)), "b.json.gz has 2 items"),
        ("manifest-files.json", None, "manifest-files.json"),
        ("manifest-files.json", Some(manifest_line("a", 1).into()), "lists 1 item"),
        ("manifest-summary.json", None, "manifest-summary.json"),
        ("manifest-summary.json", Some(ion.into()), "ION"),
        ("manifest-summary.json", Some(incremental.into()), "incremental"),
    ] {
        let export = export_folder();
        let path = export.path().join(name);
        match contents {
            Some(contents) => std::fs::write(path, contents).unwrap(),
            None => std::fs::remove_file(path).unwrap(),
        }
        assert_reports(&load_folder(&node, export.path()), 2, expected);
        assert!(run_kvctl(&node.address, &["dump"]).stdout.is_empty(), "{expected}");
    }
}

#[test]
fn data_files_of_another_dynamodb_export_are_not_loaded() {
    let (node, export) = (StubNode::start(1), export_folder());
    let stale = export_file(r#"{"pk":{"S":"deleted"},"sk":{"N":"1"}}"#);
    std::fs::write(export.path().join("data/stale.json.gz"), stale).unwrap();
    assert_reports(&load_folder(&node, export.path()), 0, "loaded 2 keys");
}

#[test]
fn one_key_is_reported_in_the_singular() {
    let node = StubNode::start(1);
    assert_reports(
        &load(&node, &["--from", "consul", "--force=flags"], CONSUL),
        0,
        "loaded 1 key, ",
    );
    assert_reports(&run_kvctl(&node.address, &["dump"]), 0, "dumped 1 key, ");
}

#[test]
fn dynamodb_items_never_overwrite_each_other() {
    let node = StubNode::start(1);
    let no_sort_key = ["--from", "dynamodb", "--key", "pk"];
    assert_reports(&load(&node, &no_sort_key, scan_output()), 12, "--sort-key");
    let ambiguous = [&DYNAMODB_FLAGS[..], &["--separator", "#"]].concat();
    assert_reports(&load(&node, &ambiguous, scan_output()), 2, "another --separator");

    let photos = [&DYNAMODB_FLAGS[..], &["--separator", "::", "--value", "photo"]].concat();
    assert_exit(&load(&node, &photos, export_file(ITEMS[0])), 0);
    assert_eq!(get(&node, "user#1::1"), b"\xff\0");
}

#[test]
fn exports_require_from_or_literal() {
    let node = StubNode::start(1);
    let etcd_records = parse_json(ETCD.as_bytes())["kvs"].to_string();
    for (input, flags, advice) in [
        (Vec::from(CONSUL), &[][..], "--from consul"),
        (CONSUL_API.into(), &[], "--from consul"),
        (ETCD.into(), &[], "--from etcd"),
        (ETCD.into(), &["--from", "consul"], "--from etcd"),
        (scan_output().into(), &[], "looks like a DynamoDB export or the output of `aws"),
        (etcd_records.into(), &[], "--from etcd"),
        (scan_output().into(), &[], "--from dynamodb"),
        (export_file(ITEMS[0]), &[], "--from dynamodb"),
        (ITEMS[0].into(), &["--key", "pk"], "--from dynamodb"),
    ] {
        assert_reports(&load(&node, flags, input), 2, advice);
    }
    assert!(run_kvctl(&node.address, &["dump"]).stdout.is_empty());

    assert_exit(&load(&node, &["--literal", "--force=unknown-fields"], CONSUL), 0);
    assert_eq!(get(&node, "app/port"), b"ODA4MA==");
}

#[test]
fn incomplete_or_mismatched_exports_fail() {
    let node = StubNode::start(1);
    let etcd = ["--from", "etcd"];
    let first_page = ETCD.replace(r#""count""#, r#""more":true,"count""#);
    assert_reports(&load(&node, &etcd, first_page), 12, "only one page");
    assert_reports(&load(&node, &etcd, &ETCD[..ETCD.len() - 1]), 12, "truncated");
    assert_reports(&load(&node, &etcd, ""), 2, "empty");
    assert_reports(&load(&node, &etcd, CONSUL), 2, "not from `etcdctl");
    assert_reports(&load(&node, &["--from", "etcd", "--key", "k"], ETCD), 2, "do not apply");

    let gzip = export_file(ITEMS[0]);
    assert_exit(&load(&node, &DYNAMODB_FLAGS, &gzip[..gzip.len() - 4]), 12);
}

#[test]
fn rows_that_repeat_a_key_are_counted() {
    let (node, report) = (StubNode::start(1), tempfile::NamedTempFile::new().unwrap());
    let flags = ["-q", "--key", "id", "--value", "n", "--report", report.path().to_str().unwrap()];
    let output =
        load(&node, &[&flags[..], &["--force=repeats"]].concat(), "id,n\na,1\nb,2\na,3\na,4\n");
    assert_exit(&output, 0);
    assert_eq!(parse_json(&std::fs::read(&report).unwrap())["data"]["repeated"], 2);
    assert_eq!(get(&node, "a"), b"4");
}
