//! Tests for backup, restore, dump and load on real clusters.

mod coverage;
mod inputs;
mod proxy;
mod prune;
mod redis;
mod restore;
mod runbook;
mod s3;

use proto::v1::GetRequest;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::{SystemTime, UNIX_EPOCH};
use tests::process::{Cluster, binary_path, run, run_ok, to_string_lossy};
use tests::topology::{assert_exit_code, parse_json_output};

/// Generates input rows for `kvctl load`.
fn generate_rows(range: std::ops::Range<u32>, value: &str) -> String {
    range.map(|i| format!("{{\"key\":\"k{i}\",\"value\":\"{value} {i}\"}}\n")).collect()
}

/// Dumps a keyspace and sorts the lines, so that dumps from different clusters can be compared.
fn dump_sorted_lines(cluster: &Cluster, keyspace: &str) -> Vec<String> {
    let dump = to_string_lossy(&run_ok(cluster.kvctl(&["dump", "--hash", "-k", keyspace])));
    let mut lines: Vec<String> = dump.lines().map(str::to_owned).collect();
    lines.sort();
    lines
}

fn create_backup(cluster: &Cluster, dir: &Path, extra_args: &[&str]) -> PathBuf {
    let create = ["backup", "create", dir.to_str().unwrap(), "-o", "name"];
    let id = to_string_lossy(&run_ok(cluster.kvctl(&[&create[..], extra_args].concat())));
    dir.join(id.trim())
}

fn list_data_files(backup: &Path) -> Vec<PathBuf> {
    let mut files: Vec<PathBuf> =
        fs::read_dir(backup).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.retain(|path| path.extension().is_some_and(|it| it == "zst"));
    files.sort();
    files
}

const HOUR_MS: u64 = 3_600_000;

/// The tolerance, in milliseconds, for comparing expiry times. `kvctl restore` and `kvctl load` can
/// shift a value's expiry later by the latency of one request.
const EXPIRY_TOLERANCE_MS: u64 = 30_000;

fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64
}

/// Runs kvctl with the space-separated arguments in `line`.
fn run_kvctl(cluster: &Cluster, line: &str) -> Output {
    run(cluster.kvctl(&line.split(' ').collect::<Vec<_>>()))
}

/// Runs a kvctl command, asserts that it succeeds, and returns its standard output.
#[track_caller]
fn run_kvctl_ok(cluster: &Cluster, line: &str) -> String {
    let output = run_kvctl(cluster, line);
    assert_exit_code(&output, 0);
    to_string_lossy(&output.stdout)
}

fn run_load(cluster: &Cluster, options: &str, rows: &str) -> Output {
    let args: Vec<&str> = ["load", "-"].into_iter().chain(options.split(' ')).collect();
    run(cluster.kvctl(&args).stdin(rows.as_bytes()))
}

#[track_caller]
fn assert_contains(output: &[u8], expected: &str) {
    assert!(
        to_string_lossy(output).contains(expected),
        "{expected:?} is not in {}",
        to_string_lossy(output)
    );
}

/// Returns the values of a key in sorted order, each with its expiry time. An expiry time of 0
/// means that the value never expires.
fn read_stored_values(cluster: &Cluster, keyspace: &str, key: &str) -> Vec<(String, u64)> {
    let (keyspace, key) = (keyspace.to_owned(), key.to_owned().into());
    let get = GetRequest { keyspace, key, timeout_ms: 30_000, ..GetRequest::default() };
    let client = cluster.client(0);
    let reply = cluster.block_on(async { client.kv().get(get).await }).unwrap().into_inner();
    let mut values: Vec<_> =
        reply.siblings.iter().map(|it| (to_string_lossy(&it.value), it.expires_at_ms)).collect();
    values.sort();
    values
}

#[track_caller]
fn assert_stored_values(
    cluster: &Cluster,
    keyspace: &str,
    key: &str,
    expected: &[(impl AsRef<str>, u64)],
) {
    let found = read_stored_values(cluster, keyspace, key);
    let expected: Vec<_> = expected.iter().map(|(value, at_ms)| (value.as_ref(), *at_ms)).collect();
    let same = |(found, expected): (&(String, u64), &(&str, u64))| {
        found.0 == expected.0 && found.1.abs_diff(expected.1) < EXPIRY_TOLERANCE_MS
    };
    assert!(
        found.len() == expected.len() && found.iter().zip(&expected).all(same),
        "{key} in {keyspace}: found {found:?}, expected {expected:?}"
    );
}

#[test(quick)]
fn backup_can_be_restored_into_a_smaller_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let at = dir.path().to_str().unwrap();
    let (before, keyspaces) = {
        let cluster = Cluster::start(3);
        run_ok(cluster.kvctl(&["keyspaces", "create", "events", "--group-by", "/", "--w", "3"]));
        run_ok(cluster.kvctl(&["load", "-"]).stdin(generate_rows(0..500, "value").as_bytes()));
        run_ok(cluster.kvctl(&["put", "bytes"]).stdin(b"\x00\xff\n"));
        run_ok(cluster.kvctl(&["put", "brief", "v", "--ttl", "1h"]));
        for value in ["one", "other"] {
            run_ok(cluster.kvctl(&["put", "conflict", value, "--blind"]));
        }
        // The counter has a shard on each node, but is dumped as one value.
        for via in 0..3 {
            run_ok(cluster.kvctl_via(via, &["incr", "visits", "--by", "5"]));
        }
        run_ok(cluster.kvctl(&["put", "-k", "events", "ann/2026", "came"]));
        let backup = create_backup(&cluster, dir.path(), &[]);
        assert!(!list_data_files(&backup).is_empty());
        let keyspaces = ["default", "events"];
        (keyspaces.map(|keyspace| dump_sorted_lines(&cluster, keyspace)), keyspaces)
    };
    assert_eq!(before[0].len(), 500 + 2 + 2 + 1);

    let cluster = Cluster::start(1);
    let restore = |flag| cluster.kvctl(&["backup", "restore", at, "--force=low-replication", flag]);
    assert_exit_code(&run(restore("--no-input")), 9);
    assert!(
        dump_sorted_lines(&cluster, "default").is_empty(),
        "restore must not write without confirmation"
    );
    for _ in 0..2 {
        run_ok(restore("--yes"));
        assert_eq!(keyspaces.map(|keyspace| dump_sorted_lines(&cluster, keyspace)), before);
    }
    assert_eq!(to_string_lossy(&run_ok(cluster.kvctl(&["incr", "visits"]))).trim(), "16");
    let brief = parse_json_output(&run_ok(cluster.kvctl(&["get", "brief", "-o", "json"])));
    assert!(brief.to_string().contains("expires"), "{brief}");
    let events =
        parse_json_output(&run_ok(cluster.kvctl(&["keyspaces", "show", "events", "-o", "json"])));
    assert_eq!((&events["data"]["n"], &events["data"]["group_by"]), (&1.into(), &"/".into()));
}

#[test]
fn incremental_backup_reads_only_changes_and_is_self_contained() {
    let dir = tempfile::tempdir().unwrap();
    let at = dir.path().to_str().unwrap();
    let cluster = Cluster::start(3);
    run_ok(cluster.kvctl(&["load", "-"]).stdin(generate_rows(0..2000, "old").as_bytes()));
    let first = create_backup(&cluster, dir.path(), &[]);
    let then = dump_sorted_lines(&cluster, "default");
    run_ok(cluster.kvctl(&["delete", "k7"]));
    run_ok(cluster.kvctl(&["load", "-"]).stdin(generate_rows(1998..2003, "new").as_bytes()));
    let now = dump_sorted_lines(&cluster, "default");
    let create = run(cluster.kvctl(&["backup", "create", at]));
    assert_exit_code(&create, 0);
    // Five values of 8 bytes.
    assert!(
        to_string_lossy(&create.stderr).contains("(40 B read from the cluster)"),
        "{}",
        to_string_lossy(&create.stderr)
    );
    let list = parse_json_output(&run_ok(cluster.kvctl(&["backup", "list", at, "-o", "json"])));
    let ids = list["data"].as_array().unwrap();
    assert_eq!((ids.len(), &ids[1]["keyspaces"][0]["keys"]), (2, &"2002".into()));
    let second = dir.path().join(ids[1]["backup"].as_str().unwrap());
    let shared =
        list_data_files(&second).iter().filter(|it| it.metadata().unwrap().nlink() == 2).count();
    assert_eq!(shared, list_data_files(&first).len(), "unchanged files are shared by hard link");

    let into = |backup: &Path, name: &str| {
        let restore = ["backup", "restore", backup.to_str().unwrap(), "-k", "default", "--yes"];
        run_ok(cluster.kvctl(&[&restore[..], &["--into", name]].concat()));
        dump_sorted_lines(&cluster, name)
    };
    assert_eq!(into(&first, "then"), then);
    fs::remove_dir_all(&first).unwrap();
    assert_eq!(into(&second, "now"), now);
    // An in-place restore brings back deleted values and keeps values written since the backup.
    run_ok(cluster.kvctl(&["delete", "k1", "k2002"]));
    run_ok(cluster.kvctl(&["put", "later", "v"]));
    run_ok(cluster.kvctl(&["backup", "restore", at, "-k", "default", "--yes"]));
    assert_eq!(dump_sorted_lines(&cluster, "default").len(), now.len() + 1);
}

#[test]
fn corrupt_backup_is_reported_and_not_restored() {
    let dir = tempfile::tempdir().unwrap();
    let at = dir.path().to_str().unwrap();
    let cluster = Cluster::start(1);
    assert_exit_code(&run(cluster.kvctl(&["backup", "verify", at])), 3);
    run_ok(cluster.kvctl(&["load", "-"]).stdin(generate_rows(0..50, "value").as_bytes()));
    let backup = create_backup(&cluster, dir.path(), &["-k", "default"]);
    run_ok(cluster.kvctl(&["backup", "verify", at]));
    let file = list_data_files(&backup).pop().unwrap();
    let mut bytes = fs::read(&file).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(&file, bytes).unwrap();
    run_ok(cluster.kvctl(&["put", "k1", "newer"]));
    let verify = run(cluster.kvctl(&["backup", "verify", at]));
    assert_exit_code(&verify, 11);
    assert!(to_string_lossy(&verify.stdout).contains(file.file_name().unwrap().to_str().unwrap()));
    assert_exit_code(&run(cluster.kvctl(&["backup", "restore", at, "--yes"])), 11);
    assert_eq!(to_string_lossy(&run_ok(cluster.kvctl(&["get", "k1"]))), "newer");
    // The corrupt backup is not used as the base of the next one.
    let next = create_backup(&cluster, dir.path(), &[]);
    run_ok(cluster.kvctl(&["backup", "verify", next.to_str().unwrap()]));
}

#[test]
fn incomplete_backup_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let at = dir.path().to_str().unwrap();
    let mut cluster = Cluster::start(3);
    run_ok(cluster.kvctl(&["keyspaces", "create", "all", "--r", "3", "--mode", "strict"]));
    run_ok(cluster.kvctl(&["put", "-k", "all", "k", "v"]));
    cluster.nodes[2].kill();
    let create = run(cluster.kvctl(&["backup", "create", at, "--timeout", "1s"]));
    assert_exit_code(&create, 12);
    assert!(
        to_string_lossy(&create.stderr).contains("unavailable nodes: n3"),
        "{}",
        to_string_lossy(&create.stderr)
    );
    let list = parse_json_output(&run_ok(cluster.kvctl(&["backup", "list", at, "-o", "json"])));
    let backup = &list["data"][0];
    assert_eq!((&backup["complete"], &backup["missing"][0]), (&false.into(), &"n3".into()));
    cluster.nodes[2].start();
    cluster.wait_until_up(0, &["n1", "n2", "n3"]);

    run_ok(cluster.kvctl(&["put", "-k", "all", "k", "newer"]));
    let verify = run_kvctl(&cluster, &format!("backup verify {at} -o json"));
    assert_exit_code(&verify, 11);
    assert_eq!(parse_json_output(&verify.stdout)["data"]["complete"], false);
    for selection in ["", " -k all"] {
        let restore = run_kvctl(&cluster, &format!("backup restore {at} --yes{selection}"));
        assert_exit_code(&restore, 8);
        assert_contains(&restore.stderr, "--force=incomplete");
    }
    // Two replicas were enough to read all of this keyspace.
    run_kvctl_ok(&cluster, &format!("backup restore {at} --yes -k default"));
    assert_stored_values(&cluster, "all", "k", &[("newer", 0)]);
    run_kvctl_ok(&cluster, &format!("backup verify {at} --force=incomplete"));
    run_kvctl_ok(&cluster, &format!("backup restore {at} --yes --force=incomplete"));
    assert_stored_values(&cluster, "all", "k", &[("v", 0)]);

    run_ok(cluster.kvctl(&["backup", "create", at]));
    run_kvctl_ok(&cluster, &format!("backup verify {at}"));
}

#[test]
fn restore_and_load_preserve_the_expiry_of_each_value() {
    let (cluster, dir) = (Cluster::start(1), tempfile::tempdir().unwrap());
    let at = dir.path().display();
    for keyspace in ["source", "loaded"] {
        run_kvctl_ok(&cluster, &format!("keyspaces create {keyspace} --n 1 --ttl 1h"));
    }
    for put in ["permanent v --ttl 0", "default v", "mixed a --ttl 0", "mixed b --ttl 2h"] {
        run_kvctl_ok(&cluster, &format!("-k source put {put} --blind"));
    }
    let keys = ["permanent", "default", "mixed"];
    let before = keys.map(|key| read_stored_values(&cluster, "source", key));
    let assert_preserved = |keyspace: &str| {
        for (key, values) in keys.iter().zip(&before) {
            assert_stored_values(&cluster, keyspace, key, values);
        }
    };
    let dump = run_kvctl_ok(&cluster, "-k source dump");
    assert_exit_code(&run_load(&cluster, "-k loaded", &dump), 0);
    assert_preserved("loaded");
    create_backup(&cluster, dir.path(), &["-k", "source"]);
    run_kvctl_ok(&cluster, &format!("backup restore {at} -k source --into restored --yes"));
    assert_preserved("restored");

    // Only the expiry differs from the backup.
    run_kvctl_ok(&cluster, "-k source touch permanent --ttl 5m");
    run_kvctl_ok(&cluster, "-k source touch default --ttl 0");
    run_kvctl_ok(&cluster, &format!("backup restore {at} -k source --yes"));
    assert_preserved("source");
}

#[test]
fn load_does_not_silently_store_a_padded_key_from_a_table() {
    let cluster = Cluster::start(1);
    assert_exit_code(&run_load(&cluster, "--key id", "name, ID\nAnn, u1\n"), 0);
    assert_eq!(run_kvctl_ok(&cluster, "dump -o name"), "u1\n");
    assert_stored_values(&cluster, "default", "u1", &[(r#"{"name":"Ann","ID":"u1"}"#, 0)]);

    let loaded = run_load(&cluster, "--key id --value name", "name,id\nBo, u2\nCy,u3 \n");
    assert_exit_code(&loaded, 0);
    assert_contains(&loaded.stderr, "line 2: the key \" u2\" begins or ends with whitespace");
    assert_eq!(to_string_lossy(&loaded.stderr).matches("warning").count(), 1);
    assert_stored_values(&cluster, "default", " u2", &[("Bo", 0)]);
}

#[test]
fn load_skips_an_expired_sibling_of_a_live_value() {
    let cluster = Cluster::start(1);
    let rows = r#"{"key":"k","value":"expired","context":"kvc1.AA","expires_at_ms":1000}
                  {"key":"k","value":"live","context":"kvc1.AA"}
                  {"key":"gone","value":"expired","expires_at_ms":1000}"#;
    let loaded = run_load(&cluster, "-k default", rows);
    assert_exit_code(&loaded, 0);
    assert_stored_values(&cluster, "default", "k", &[("live", 0)]);
    assert_eq!(read_stored_values(&cluster, "default", "gone"), []);
    assert_contains(&loaded.stderr, "1 skipped (1 expired)");
}

#[test]
fn ttl_above_the_maximum_is_rejected_unless_cap_ttl_is_set() {
    let (cluster, dir) = (Cluster::start(1), tempfile::tempdir().unwrap());
    for put in ["permanent v", "long v --ttl 9h", "short v --ttl 10m"] {
        run_kvctl_ok(&cluster, &format!("put {put}"));
    }
    let dump = run_kvctl_ok(&cluster, "dump");
    create_backup(&cluster, dir.path(), &[]);
    let restore =
        format!("backup restore {} -k default --into restored --yes", dir.path().display());
    for keyspace in ["loaded", "restored"] {
        run_kvctl_ok(&cluster, &format!("keyspaces create {keyspace} --n 1 --ttl-max 1h"));
        let copy = |flag: &str| match keyspace {
            "loaded" => run_load(&cluster, &format!("-k loaded{flag}"), &dump),
            _ => run_kvctl(&cluster, &format!("{restore}{flag}")),
        };
        let rejected = copy("");
        assert_exit_code(&rejected, 12);
        assert_contains(&rejected.stdout, "the value never expires, and the maximum TTL is 1h");
        assert_eq!(dump_sorted_lines(&cluster, keyspace).len(), 1);
        let capped = copy(" --cap-ttl");
        assert_exit_code(&capped, 0);
        assert_contains(&capped.stderr, "2 capped to the maximum TTL");
        for key in ["permanent", "long"] {
            assert_stored_values(&cluster, keyspace, key, &[("v", now_ms() + HOUR_MS)]);
        }
        assert_stored_values(
            &cluster,
            keyspace,
            "short",
            &read_stored_values(&cluster, "default", "short"),
        );
    }
}

#[test]
fn load_applies_valid_row_ttls_and_rejects_invalid_ones() {
    let cluster = Cluster::start(1);
    run_kvctl_ok(&cluster, "keyspaces create cache --n 1 --ttl 1h");
    run_kvctl_ok(&cluster, "-k cache put refreshed v --ttl 5m");
    let rows = r#"{"key":"long","value":"v","ttl":"2h"}
                  {"key":"permanent","value":"v","ttl":"0"}
                  {"key":"zero","value":"v","expires_at_ms":0}
                  {"key":"default","value":"v"}
                  {"key":"refreshed","value":"v"}"#;
    assert_exit_code(&run_load(&cluster, "-k cache", rows), 0);
    assert_stored_values(&cluster, "cache", "long", &[("v", now_ms() + 2 * HOUR_MS)]);
    for key in ["permanent", "zero"] {
        assert_stored_values(&cluster, "cache", key, &[("v", 0)]);
    }
    for key in ["default", "refreshed"] {
        assert_stored_values(&cluster, "cache", key, &[("v", now_ms() + HOUR_MS)]);
    }
    for (fields, error) in [
        (r#""ttl":"soon""#, "invalid ttl"),
        (r#""ttl":30"#, "invalid ttl 30"),
        (r#""ttl":"1h","expires_at_ms":1"#, "ttl and expires_at_ms cannot be combined"),
    ] {
        let rejected =
            run_load(&cluster, "-k cache", &format!(r#"{{"key":"bad","value":"v",{fields}}}"#));
        assert_exit_code(&rejected, 2);
        assert_contains(&rejected.stdout, &format!("line 1: {error}"));
    }
    assert_eq!(read_stored_values(&cluster, "cache", "bad"), []);
}

#[test]
fn restored_counter_keeps_its_sum_and_expiry_and_accepts_increments() {
    let (cluster, dir) = (Cluster::start(3), tempfile::tempdir().unwrap());
    let add_everywhere = || {
        for via in 0..3 {
            run_ok(cluster.kvctl_via(via, &["incr", "hits", "--by", "5", "--ttl", "1h"]));
        }
    };
    let expiry = now_ms() + HOUR_MS;
    add_everywhere();
    create_backup(&cluster, dir.path(), &[]);
    // The incremental backup must detect these increments, although they change neither the expiry
    // nor the set of siblings.
    add_everywhere();
    let saved = create_backup(&cluster, dir.path(), &[]);
    let restore = format!("backup restore {} -k default --yes", saved.display());
    let dump = run_kvctl_ok(&cluster, "dump");
    assert_eq!(run_kvctl_ok(&cluster, "incr hits"), "31\n");
    let output = parse_json_output(run_kvctl_ok(&cluster, "get hits -o json").as_bytes());
    assert_eq!(output["siblings"][0]["is_counter"], true);

    let rejected = run_kvctl(&cluster, &format!("{restore} --on-conflict sibling"));
    assert_exit_code(&rejected, 4);
    assert_contains(&rejected.stdout, "may be a counter");
    assert_exit_code(&run_load(&cluster, "--on-conflict sibling", &dump), 4);
    run_kvctl_ok(&cluster, &format!("{restore} --on-conflict skip"));
    run_kvctl_ok(&cluster, "resolve hits --pick newest");
    assert_stored_values(&cluster, "default", "hits", &[("31", expiry)]);

    run_kvctl_ok(&cluster, "keyspaces create locks --mode linearizable");
    for keyspace in ["default", "copy", "locks"] {
        let add = format!("incr hits -k {keyspace} --ttl 9h");
        run_kvctl_ok(&cluster, &format!("{restore} --into {keyspace} --force=kind"));
        assert_eq!([(); 2].map(|()| run_kvctl_ok(&cluster, &add)), ["31\n", "32\n"], "{keyspace}");
        assert_exit_code(&run_load(&cluster, &format!("-k {keyspace}"), &dump), 0);
        assert_eq!(run_kvctl_ok(&cluster, &add), "31\n", "{keyspace}");
        assert_stored_values(&cluster, keyspace, "hits", &[("31", expiry)]);
    }
    run_kvctl_ok(&cluster, "keyspaces create lww --conflicts newest");
    run_kvctl_ok(&cluster, &format!("{restore} --into lww --force=kind"));
    assert_stored_values(&cluster, "lww", "hits", &[("30", expiry)]);
}

/// A delete with an old causal context removes only the increments that the context covers. This
/// changes the counter's sum but not its causal context or expiry time. An incremental backup must
/// still detect the change.
#[test]
fn incremental_backup_detects_a_partial_counter_reset() {
    let (cluster, dir) = (Cluster::start(1), tempfile::tempdir().unwrap());
    let added = parse_json_output(run_kvctl_ok(&cluster, "incr n --by 1000 -o json").as_bytes());
    run_kvctl_ok(&cluster, "incr n");
    create_backup(&cluster, dir.path(), &[]);
    run_kvctl_ok(&cluster, &format!("delete n --context {}", added["context"].as_str().unwrap()));
    assert_stored_values(&cluster, "default", "n", &[("1", 0)]);
    let saved = create_backup(&cluster, dir.path(), &[]);
    run_kvctl_ok(
        &cluster,
        &format!("backup restore {} -k default --into copy --yes", saved.display()),
    );
    assert_stored_values(&cluster, "copy", "n", &[("1", 0)]);
}

#[test]
fn legacy_counter_shards_are_summed_or_rejected() {
    let cluster = Cluster::start(1);
    let expiry = now_ms() + HOUR_MS;
    let dump = |parts: &[&str]| -> String {
        let fields = format!(r#""key":"n","context":"kvc1.AA","expires_at_ms":{expiry}"#);
        parts.iter().map(|part| format!(r#"{{{fields},"value":"{part}"}}"#)).collect()
    };
    let parts = dump(&["3\\n", "3\\n"]);
    for (keyspace, policy) in [("lww", "--conflicts newest"), ("locks", "--mode linearizable")] {
        run_kvctl_ok(&cluster, &format!("keyspaces create {keyspace} --n 1 {policy}"));
        let rejected = run_load(&cluster, &format!("-k {keyspace}"), &parts);
        assert_exit_code(&rejected, 4);
        assert_contains(&rejected.stdout, "--sum-integers");
        let sum = format!("-k {keyspace} --sum-integers");
        assert_exit_code(&run_load(&cluster, &sum, &parts), 0);
        assert_exit_code(&run_load(&cluster, &sum, &dump(&["1", &i64::MAX.to_string()])), 2);
        assert_stored_values(&cluster, keyspace, "n", &[("6", expiry)]);
    }

    assert_exit_code(&run_load(&cluster, "-k default", &dump(&["3", "3"])), 0);
    assert_exit_code(&run_kvctl(&cluster, "incr n --by 0"), 4);
    run_kvctl_ok(&cluster, "resolve n --sum-integers");
    assert_eq!(run_kvctl_ok(&cluster, "incr n --by 0"), "6\n");
    assert_exit_code(&run_load(&cluster, "--on-conflict sibling", &dump(&["3", "4"])), 4);
    assert_exit_code(&run_load(&cluster, "--on-conflict skip", &dump(&["6", "4"])), 0);
    assert_stored_values(&cluster, "default", "n", &[("6", expiry)]);
    assert_exit_code(
        &run_load(&cluster, "--on-conflict sibling --plain-integers", &dump(&["4"])),
        0,
    );
    assert_exit_code(&run_kvctl(&cluster, "resolve n --pick newest"), 4);
    assert_exit_code(&run_kvctl(&cluster, "incr n --by 0"), 4);
    run_kvctl_ok(&cluster, "resolve n --sum-integers");
    assert_eq!(run_kvctl_ok(&cluster, "incr n --by 0"), "10\n");
}

#[test]
fn integer_siblings_written_by_put_are_an_ordinary_conflict() {
    let cluster = Cluster::start(1);
    for value in ["1", "2"] {
        let line = format!(r#"{{"key":"n","value":"{value}"}}"#);
        assert_exit_code(&run_load(&cluster, "--on-conflict sibling", &line), 0);
    }
    assert_exit_code(&run_kvctl(&cluster, "get n"), 4);
    run_kvctl_ok(&cluster, "resolve n --pick newest");
    assert_stored_values(&cluster, "default", "n", &[("2", 0)]);
}

#[test]
fn siblings_are_rejected_by_a_keyspace_that_holds_one_value_per_key() {
    let cluster = Cluster::start(1);
    let row = |(key, value)| format!(r#"{{"key":"{key}","value":"{value}","context":"kvc1.AA"}}"#);
    let rows = [("siblings", "a"), ("siblings", "b"), ("counter", "5"), ("counter", "5")];
    let dump = rows.map(row).concat() + &row(("member", "")).repeat(2) + &row(("single", "v"));
    for (keyspace, policy) in [("lww", "--conflicts newest"), ("locks", "--mode linearizable")] {
        run_kvctl_ok(&cluster, &format!("keyspaces create {keyspace} --n 1 {policy}"));
        let loaded = run_load(&cluster, &format!("-k {keyspace}"), &dump);
        assert_exit_code(&loaded, 12);
        assert_eq!(to_string_lossy(&loaded.stdout).matches("holds one per key").count(), 2);
        for key in ["siblings", "counter"] {
            assert_eq!(read_stored_values(&cluster, keyspace, key), []);
        }
        assert_stored_values(&cluster, keyspace, "member", &[("", 0)]);

        let keep = format!("-k {keyspace} --on-conflict sibling");
        assert_exit_code(&run_load(&cluster, &keep, r#"{"key":"single","value":"other"}"#), 4);
        assert_stored_values(&cluster, keyspace, "single", &[("v", 0)]);
        assert_exit_code(
            &run_load(&cluster, &keep, r#"{"key":"single","value":"v"} {"key":"new","value":"v"}"#),
            0,
        );
        assert_stored_values(&cluster, keyspace, "new", &[("v", 0)]);
    }
}

#[test]
fn a_repeated_load_does_not_rewrite_linearizable_values() {
    let cluster = Cluster::start(1);
    run_kvctl_ok(&cluster, "keyspaces create locks --n 1 --mode linearizable");
    assert_exit_code(&run_load(&cluster, "-k locks", &generate_rows(0..3, "v")), 0);
    // A rewrite would change the contexts, and fail the next conditional write of every client.
    let before = run_kvctl_ok(&cluster, "-k locks dump");
    for policy in ["replace", "sibling", "skip"] {
        assert_exit_code(
            &run_load(
                &cluster,
                &format!("-k locks --on-conflict {policy}"),
                &generate_rows(0..3, "v"),
            ),
            0,
        );
        assert_eq!(run_kvctl_ok(&cluster, "-k locks dump"), before, "{policy}");
    }
}

#[test]
fn invalid_quorum_options_are_rejected_before_anything_is_written() {
    let (cluster, dir) = (Cluster::start(3), tempfile::tempdir().unwrap());
    run_kvctl_ok(&cluster, "keyspaces create locks --mode linearizable");
    run_kvctl_ok(&cluster, "put k old");
    create_backup(&cluster, dir.path(), &[]);
    run_kvctl_ok(&cluster, "put k new");
    for option in ["--sloppy", "--w 4", "--w 0"] {
        assert_exit_code(
            &run_load(&cluster, &format!("-k locks {option}"), &generate_rows(0..1, "v")),
            2,
        );
        let restore = format!("backup restore {} --yes {option}", dir.path().display());
        assert_exit_code(&run_kvctl(&cluster, &restore), 2);
    }
    assert_eq!(read_stored_values(&cluster, "locks", "k0"), []);
    assert_stored_values(&cluster, "default", "k", &[("new", 0)]);
}

#[test]
fn backups_are_accessible_only_to_their_owner() {
    let (cluster, dir) = (Cluster::start(1), tempfile::tempdir().unwrap());
    let backups = dir.path().join("backups");
    run_kvctl_ok(&cluster, "put k v");
    // A restrictive umask in the test environment would hide the wrong mode.
    let mut create = Command::new("sh");
    create.args(["-c", r#"umask 0 && exec "$0" backup create "$1""#]);
    create.arg(binary_path("kvctl")).arg(&backups).env_clear();
    create.env("HOME", cluster.dir()).env("KVCTL_ENDPOINTS", &cluster.nodes[0].address);
    assert_exit_code(&create.output().unwrap(), 0);
    let (mut paths, mut checked) = (vec![backups], 0);
    while let Some(path) = paths.pop() {
        let expected = if path.is_dir() { 0o700 } else { 0o600 };
        assert_eq!(path.metadata().unwrap().mode() & 0o777, expected, "{}", path.display());
        paths.extend(fs::read_dir(&path).into_iter().flatten().map(|entry| entry.unwrap().path()));
        checked += 1;
    }
    assert!(
        checked >= 5,
        "expected at least two directories, the lock file, the manifest and a data file"
    );
}

#[test]
fn restore_always_prints_the_backup_id_and_source_cluster() {
    let (cluster, dir) = (Cluster::start(1), tempfile::tempdir().unwrap());
    let at = dir.path().display();
    create_backup(&cluster, dir.path(), &[]);
    let list =
        parse_json_output(run_kvctl_ok(&cluster, &format!("backup list {at} -o json")).as_bytes());
    let backup = &list["data"][0];
    let [id, cluster_id] =
        [&backup["backup"], &backup["cluster"]["id"]].map(|it| it.as_str().unwrap());
    for flags in ["--yes", "--yes --quiet"] {
        let restore = run_kvctl(&cluster, &format!("backup restore {at} {flags}"));
        assert_exit_code(&restore, 0);
        assert_contains(&restore.stderr, &format!("backup {id} of cluster test ({cluster_id})"));
    }
}

#[test]
fn corrupt_keyspace_does_not_block_restoring_an_intact_one() {
    let (cluster, dir) = (Cluster::start(1), tempfile::tempdir().unwrap());
    let at = dir.path().display();
    run_kvctl_ok(&cluster, "keyspaces create other --n 1");
    let put_both = |value: &str| {
        for keyspace in ["default", "other"] {
            run_kvctl_ok(&cluster, &format!("-k {keyspace} put k {value}"));
        }
    };
    put_both("old");
    let file_of_other = list_data_files(&create_backup(&cluster, dir.path(), &[])).pop().unwrap();
    fs::write(file_of_other, "damaged").unwrap();
    put_both("new");
    for selection in ["", " -k other"] {
        assert_exit_code(&run_kvctl(&cluster, &format!("backup verify {at}{selection}")), 11);
        assert_exit_code(
            &run_kvctl(&cluster, &format!("backup restore {at} --yes{selection}")),
            11,
        );
    }
    assert_stored_values(&cluster, "default", "k", &[("new", 0)]);
    run_kvctl_ok(&cluster, &format!("backup verify {at} -k default"));
    run_kvctl_ok(&cluster, &format!("backup restore {at} -k default --yes"));
    assert_stored_values(&cluster, "default", "k", &[("old", 0)]);
    assert_stored_values(&cluster, "other", "k", &[("new", 0)]);
    assert_eq!(run_kvctl_ok(&cluster, &format!("backup list {at} -k absent -o name")), "");
}

#[test]
fn corrupt_manifest_does_not_prevent_listing_or_restoring_other_backups() {
    let (cluster, dir) = (Cluster::start(1), tempfile::tempdir().unwrap());
    let at = dir.path().display();
    run_kvctl_ok(&cluster, "put k first");
    let first = create_backup(&cluster, dir.path(), &[]);
    let first = first.file_name().unwrap().to_str().unwrap();
    run_kvctl_ok(&cluster, "put k second");
    let second = create_backup(&cluster, dir.path(), &[]);
    run_kvctl_ok(&cluster, "delete k");

    fs::write(second.join("manifest.json"), "{").unwrap();
    assert_eq!(run_kvctl_ok(&cluster, &format!("backup list {at} -o name")).lines().count(), 2);
    let verify = run_kvctl(&cluster, &format!("backup verify {at}"));
    assert_exit_code(&verify, 11);
    assert_contains(&verify.stdout, "manifest.json");
    run_kvctl_ok(&cluster, &format!("backup restore {at} -k default --yes"));
    assert_stored_values(&cluster, "default", "k", &[("second", 0)]);

    for name in ["manifest.copy.json", "manifest.json"] {
        fs::remove_file(second.join(name)).unwrap();
        let list = run_kvctl(&cluster, &format!("backup list {at} -o name"));
        assert_exit_code(&list, 12);
        assert_eq!(to_string_lossy(&list.stdout).trim(), first);
        assert_contains(&list.stderr, second.to_str().unwrap());
        assert_exit_code(&run_kvctl(&cluster, &format!("backup restore {at} --yes")), 11);
    }
    run_kvctl_ok(&cluster, &format!("backup restore {at} --backup {first} --yes"));
    assert_stored_values(&cluster, "default", "k", &[("first", 0)]);
}

#[test(slow)]
fn load_backup_and_restore_work_for_every_keyspace_kind() {
    const KEYS: usize = 40;
    let (mut cluster, dir) = (Cluster::start(5), tempfile::tempdir().unwrap());
    (0..5).for_each(|via| cluster.wait_until_up(via, &["n1", "n2", "n3", "n4", "n5"]));
    let kinds = [
        ("siblings", "--mode sloppy"),
        ("strict", "--mode strict"),
        ("newest", "--conflicts newest"),
        ("strict-newest", "--mode strict --conflicts newest"),
        ("linearizable", "--mode linearizable"),
    ];
    let features = [
        ("plain", ""),
        ("ttl", " --ttl 1h --compression lz4"),
        ("max", " --ttl-max 3h --group-by / --compression zstd"),
    ];
    let keyspaces = kinds.iter().flat_map(|(kind, mode)| {
        features.map(|(name, flags)| (format!("{kind}-{name}"), format!("{mode}{flags}")))
    });
    let keyspaces: Vec<(String, String)> = keyspaces.collect();
    // Returns the sorted keys and values, and the expiry time of each.
    let contents = |keyspace: &str| {
        let dump = run_kvctl_ok(&cluster, &format!("-k {keyspace} dump --timeout 60s"));
        let entry = |line: &str| {
            let row = parse_json_output(line.as_bytes());
            let at_ms = row["expires_at_ms"].as_u64().unwrap_or(0);
            (format!("{} {}", row["key_b64"], row["value_b64"]), at_ms)
        };
        let mut entries: Vec<_> = dump.lines().map(entry).collect();
        entries.sort();
        entries.into_iter().unzip::<_, _, Vec<String>, Vec<u64>>()
    };
    let policy = |keyspace: &str| {
        let list = run_kvctl_ok(&cluster, "keyspaces list -o tsv");
        let row = list.lines().find_map(|row| row.strip_prefix(&format!("{keyspace}\t")));
        // The last column describes the last backup, which a restored copy does not have.
        row.unwrap().rsplit_once('\t').unwrap().0.to_owned()
    };

    let mut originals = Vec::new();
    for (name, flags) in &keyspaces {
        run_kvctl_ok(&cluster, &format!("keyspaces create {name} {flags}"));
        let has_max = flags.contains("--ttl-max");
        let ttls = ["null", r#""2h""#, if has_max { r#""3h""# } else { r#""0""# }];
        let row = |i: usize| {
            let (group, value, ttl) = (i % 7, format!("value {i} ").repeat(20), ttls[i % 3]);
            format!(r#"{{"key":"g{group}/k{i}","value":"{value}","ttl":{ttl}}}"#)
        };
        let rows: String = (0..KEYS).map(row).collect();
        assert_exit_code(&run_load(&cluster, &format!("-k {name} --timeout 60s"), &rows), 0);
        assert_stored_values(
            &cluster,
            name,
            "g1/k1",
            &[("value 1 ".repeat(20), now_ms() + 2 * HOUR_MS)],
        );
        if has_max {
            run_kvctl_ok(&cluster, &format!("-k {name} sadd set a b c"));
            run_kvctl_ok(&cluster, &format!("-k {name} srem set b"));
        }
        let original = contents(name);
        assert_eq!(original.0.len(), KEYS + if has_max { 2 } else { 0 }, "{name}");
        originals.push(original);
    }
    let backup = create_backup(&cluster, dir.path(), &["--timeout", "60s"]);
    run_kvctl_ok(&cluster, &format!("backup verify {}", backup.display()));
    let restore = format!("backup restore {} --yes --timeout 60s", backup.display());
    for (name, _) in &keyspaces {
        run_kvctl_ok(&cluster, &format!("{restore} -k {name} --into {name}-copy"));
        assert_eq!(policy(&format!("{name}-copy")), policy(name));
        run_kvctl_ok(&cluster, &format!("-k {name} delete g0/k0"));
        run_kvctl_ok(&cluster, &format!("-k {name} put g1/k1 changed"));
    }
    run_kvctl_ok(&cluster, &restore);

    for ((name, flags), (values, expiries)) in keyspaces.iter().zip(&originals) {
        for keyspace in [name.clone(), format!("{name}-copy")] {
            let restored = contents(&keyspace);
            assert_eq!(&restored.0, values, "{keyspace}");
            let drift_ms = restored.1.iter().zip(expiries).map(|(a, b)| a.abs_diff(*b)).max();
            assert!(
                drift_ms < Some(EXPIRY_TOLERANCE_MS),
                "{keyspace}: expiry moved by {drift_ms:?} ms"
            );
            if flags.contains("--group-by") {
                assert_eq!(
                    run_kvctl_ok(&cluster, &format!("-k {keyspace} smembers set")),
                    "a\nc\n"
                );
            }
        }
    }
    for node in &mut cluster.nodes {
        assert_eq!(node.exit_status(), None, "{}", node.name);
    }
}

/// Restores fixture files that the previous release wrote from a keyspace with `--ttl 1h`. The
/// backup fixture is incremental: after its base backup was taken, the key `s/deleted` was removed
/// and the key `s/added` was created.
#[test]
fn dumps_and_backups_from_the_previous_release_can_be_restored() {
    let samples = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/api/backup/format-1");
    let (cluster, backup) = (Cluster::start(1), samples.join("backup"));
    run_ok(cluster.kvctl(&["backup", "verify", backup.to_str().unwrap()]));
    run_ok(cluster.kvctl(&["backup", "restore", backup.to_str().unwrap(), "--yes"]));
    run_kvctl_ok(&cluster, "keyspaces create loaded --n 1 --ttl 1h");
    assert_exit_code(
        &run_load(&cluster, "-k loaded", &fs::read_to_string(samples.join("dump.jsonl")).unwrap()),
        0,
    );
    for keyspace in ["sessions", "loaded"] {
        assert_stored_values(&cluster, keyspace, "s/permanent", &[("v", 0)]);
        assert_stored_values(&cluster, keyspace, "s/added", &[("v", 0)]);
        assert_stored_values(&cluster, keyspace, "s/expiring", &[("v", 4_908_623_114_181)]);
        assert_stored_values(&cluster, keyspace, "s/mixed", &[("a", 0), ("b", 4_908_623_114_218)]);
        assert_eq!(read_stored_values(&cluster, keyspace, "s/deleted"), []);
    }
}
