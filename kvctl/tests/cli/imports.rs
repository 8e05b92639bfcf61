//! Tests for loading the exports of other stores, and for the count of repeated keys.

use crate::stub::*;
use flate2::{Compression, write::GzEncoder};
use std::io::Write;
use std::process::Output;

const ETCD: &str = concat!(
    r#"{"header":{"cluster_id":3,"member_id":15887847318388426271,"revision":5,"raft_term":2},"#,
    r#""kvs":[{"key":"L2EvYg==","create_revision":2,"mod_revision":2,"version":1,"value":"/wA="},"#,
    r#"{"key":"ZW1wdHk=","create_revision":3,"mod_revision":3,"version":1,"lease":505}],"count":2}"#,
);

const CONSUL: &str =
    "[\n\t{\n\t\t\"key\": \"app/port\",\n\t\t\"flags\": 7,\n\t\t\"value\": \"ODA4MA==\"\n\t}\n]\n";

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
    assert_reports(&load(&node, &["--from", "etcd", "-q"], ETCD), 0, "1 key had a lease");
    assert_reports(&load(&node, &["--from", "consul", "-q"], CONSUL), 0, "1 key had Consul flags");
    assert_eq!(get(&node, "/a/b"), b"\xff\0");
    assert_eq!(get(&node, "empty"), b"");
    assert_eq!(get(&node, "app/port"), b"8080");
}

#[test]
fn dynamodb_scans_and_exports_become_plain_json() {
    let export = tempfile::tempdir().unwrap();
    let data = export.path().join("data");
    std::fs::create_dir(&data).unwrap();
    std::fs::write(export.path().join("manifest-summary.json"), "{}").unwrap();
    std::fs::write(data.join("a.json.gz"), export_file(ITEMS[0])).unwrap();
    std::fs::write(data.join("b.json.gz"), export_file(ITEMS[1])).unwrap();
    std::fs::write(data.join("empty.json.gz"), "").unwrap();

    let nodes = [1, 2, 3].map(StubNode::start);
    assert_exit(&load(&nodes[0], &DYNAMODB_FLAGS, scan_output()), 0);
    assert_exit(&load(&nodes[1], &DYNAMODB_FLAGS, ITEMS.map(export_file).concat()), 0);
    let load_folder = [&["load", export.path().to_str().unwrap()], &DYNAMODB_FLAGS[..]].concat();
    assert_exit(&run_kvctl(&nodes[2].address, &load_folder), 0);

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
        (ETCD.into(), &[], "--from etcd"),
        (etcd_records.into(), &[], "--from etcd"),
        (scan_output().into(), &[], "--from dynamodb"),
        (export_file(ITEMS[0]), &[], "--from dynamodb"),
        (ITEMS[0].into(), &["--key", "pk"], "--from dynamodb"),
    ] {
        assert_reports(&load(&node, flags, input), 2, advice);
    }
    assert!(run_kvctl(&node.address, &["dump"]).stdout.is_empty());

    assert_exit(&load(&node, &["--literal"], CONSUL), 0);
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
    let flags = ["--key", "id", "--value", "n", "--report", report.path().to_str().unwrap()];
    let output = load(&node, &flags, "id,n\na,1\nb,2\na,3\na,4\n");
    assert_reports(&output, 0, "2 rows repeated the key of an earlier row, such as a");
    assert_eq!(parse_json(&std::fs::read(&report).unwrap())["data"]["repeated"], 2);
    assert_eq!(get(&node, "a"), b"4");
}
