//! Tests for backups in S3, against a real server.

use super::proxy::{Action, Proxy};
use super::{
    assert_contains, assert_stored_values, dump_sorted_lines, generate_rows, now_ms,
    read_stored_values, run_kvctl_ok, run_load,
};
use std::collections::BTreeSet;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use tests::process::{Cluster, binary_path, reserve_address, run_ok, to_string_lossy};
use tests::s3::{ACCESS_KEY, S3Server, SECRET_KEY};
use tests::topology::assert_exit_code;
use tests::{eventually, random_bytes};

/// Builds a shell command that can reach only the cluster and the S3 server at `s3_address`.
pub(super) fn build_shell(cluster: &Cluster, s3_address: &str, script: &str) -> Command {
    let programs = binary_path("kvctl").parent().unwrap().display().to_string();
    let mut shell = Command::new("bash");
    shell
        .args(["-ec", script])
        .current_dir(cluster.dir())
        .stdin(Stdio::null())
        .env_clear()
        .env("AWS_EC2_METADATA_DISABLED", "true");
    shell.env("PATH", format!("{programs}:/usr/bin:/bin")).env("HOME", cluster.dir());
    shell.env("KVCTL_ENDPOINTS", &cluster.nodes[0].address);
    shell.env("AWS_ENDPOINT_URL", format!("http://{s3_address}"));
    shell.env("AWS_ACCESS_KEY_ID", ACCESS_KEY).env("AWS_SECRET_ACCESS_KEY", SECRET_KEY);
    // Some tests inject permanent faults, which would otherwise be retried for minutes.
    shell.env("AWS_MAX_ATTEMPTS", "4");
    shell
}

/// Returns the method and path of a request.
fn parse_target(head: &str) -> &str {
    head.split_once(" HTTP/").unwrap().0.split('?').next().unwrap()
}

const URL: &str = "s3://example/prod";

/// A cluster whose backups pass through a proxy to an S3 server.
struct Fixture {
    cluster: Cluster,
    server: S3Server,
    proxy: Proxy,
}

impl Fixture {
    fn start() -> Self {
        let (server, cluster) = (S3Server::start(), Cluster::start(1));
        assert_exit_code(&run_load(&cluster, "-k default", &generate_rows(0..20, "v")), 0);
        Self { cluster, proxy: Proxy::start(server.address()), server }
    }

    /// Builds a `kvctl backup` command. The first word of `arguments` is the subcommand.
    fn command(&self, arguments: &str) -> Command {
        let script = format!("exec kvctl --timeout 60s backup {arguments}");
        build_shell(&self.cluster, &self.proxy.address, &script)
    }

    #[track_caller]
    fn run(&self, arguments: &str, exit: i32) -> Output {
        let output = self.command(arguments).output().unwrap();
        assert_exit_code(&output, exit);
        output
    }

    fn create(&self) -> String {
        to_string_lossy(&self.run(&format!("create {URL} -o name"), 0).stdout).trim().to_owned()
    }

    fn list(&self) -> Vec<String> {
        let output = self.run(&format!("list {URL} -o name"), 0);
        to_string_lossy(&output.stdout).lines().map(str::to_owned).collect()
    }

    fn list_data_files(&self, backup: &str) -> Vec<String> {
        let mut files = self.server.list(&format!("prod/{backup}"));
        files.retain(|name| name.ends_with(".zst"));
        files
    }

    /// Makes all objects appear to be years old.
    fn backdate(&self) {
        self.proxy.set_rule(|it| {
            if it.contains("list-type=") { Action::Backdate } else { Action::Forward }
        });
    }

    /// Stores enough incompressible data in one partition to need a multipart upload.
    fn put_large_group(&self) {
        run_kvctl_ok(&self.cluster, "keyspaces create large --n 1 --group-by /");
        for key in ["g/1", "g/2", "g/3"] {
            let put = self.cluster.kvctl(&["-k", "large", "put", key, "--timeout", "60s"]);
            run_ok(put.stdin(&random_bytes(3 << 20)));
        }
    }

    #[track_caller]
    fn assert_restorable(&self, url: &str, keyspace: &str) {
        self.run(&format!("restore {url} -k {keyspace} --into copy --exact --yes"), 0);
        assert_eq!(
            dump_sorted_lines(&self.cluster, "copy"),
            dump_sorted_lines(&self.cluster, keyspace)
        );
    }
}

#[test(slow, needs(SEAWEEDFS))]
fn incremental_backup_survives_pruning_its_base_across_paged_listings() {
    let s3 = Fixture::start();
    let first = s3.create();
    let first_files = s3.list_data_files(&first).len();
    // A page has 1,000 entries, and these names sort before the backups and their files.
    for number in 0..1_010 {
        s3.server.put_object(&format!("prod/0-{number}"), b"");
        s3.server.put_object(&format!("prod/{first}/0-{number}"), b"");
    }
    run_kvctl_ok(&s3.cluster, "put added new");
    s3.proxy.set_rule(|_| Action::Forward);
    assert_contains(&s3.run(&format!("create {URL}"), 0).stderr, "(3 B read from the cluster)");
    assert_eq!(s3.proxy.count(|head, _| head.contains("x-amz-copy-source: ")), first_files);
    assert!(s3.proxy.count(|head, _| head.contains("continuation-token=")) > 0);
    let [listed, second] = &s3.list()[..] else { panic!("{:?}", s3.list()) };
    assert_eq!(*listed, first);

    s3.run(&format!("prune {URL} --keep-last 1 --yes"), 0);
    assert_eq!(s3.list(), [second.as_str()]);
    assert_eq!(s3.server.list(&format!("prod/{first}")), [""; 0]);
    assert_eq!(s3.server.list("prod").len(), 1_010 + 1, "other objects must be kept");
    s3.assert_restorable(&format!("{URL}/{second}"), "default");

    let files = s3.list_data_files(second);
    s3.server.put_object(&format!("prod/{second}/{}", files[0]), b"corrupt");
    s3.server.delete_object(&format!("prod/{second}/{}", files[1]));
    let verify = s3.run(&format!("verify {URL}"), 11);
    assert_contains(&verify.stdout, "size is 7 bytes");
    assert_contains(&verify.stdout, "no such object");
    s3.run(&format!("restore {URL} --yes"), 11);
    s3.create();
    s3.run(&format!("verify {URL}"), 0);
}

#[test(slow, needs(SEAWEEDFS))]
fn interrupted_transfers_are_retried() {
    let s3 = Fixture::start();
    s3.put_large_group();
    // Each distinct request fails once, and the two parts of an upload are distinct requests.
    let mut seen = BTreeSet::new();
    s3.proxy.set_rule(move |head| {
        let target = parse_target(head);
        let range = head.lines().find(|line| line.starts_with("range: ")).map(str::to_owned);
        let part = head.split("partNumber=").nth(1).and_then(|rest| rest.chars().next());
        match &target[..3] {
            _ if !seen.insert((target.to_owned(), range, part)) => Action::Forward,
            // S3 can report a failed copy in a response with status 200.
            "PUT" if head.contains("x-amz-copy-source: ") => Action::Reject(200, "InternalError"),
            "PUT" => Action::CutRequest,
            "GET" => Action::CutResponse,
            _ => Action::Reject(503, "SlowDown"),
        }
    });
    // The prefix needs percent-encoding in paths, queries and the source of a copy.
    let url = "'s3://example/a b+ü&/x'";
    for _ in 0..2 {
        s3.run(&format!("create {url}"), 0);
    }
    s3.run(&format!("verify {url}"), 0);
    s3.assert_restorable(url, "large");
    assert_eq!(s3.server.list("a%20b%2B%C3%BC%26"), ["x"], "keys must be stored verbatim");
    let is_cut_part =
        |head: &str, action| action == Action::CutRequest && head.contains("partNumber=");
    assert_eq!(s3.proxy.count(is_cut_part), 2);
    assert!(s3.proxy.count(|_, action| action == Action::Reject(200, "InternalError")) > 0);
}

#[test(slow, needs(SEAWEEDFS))]
fn unfinished_backups_are_hidden_and_removed_only_when_abandoned() {
    let s3 = Fixture::start();
    let first = s3.create();
    s3.put_large_group();
    let fail_second_part = |action| {
        s3.proxy
            .set_rule(move |it| if it.contains("partNumber=2") { action } else { Action::Forward });
    };
    fail_second_part(Action::CutRequest);
    assert_contains(&s3.run(&format!("create {URL}"), 6).stderr, "the backup was not created");
    let is_abort = |head: &str, _| head.starts_with("DELETE") && head.contains("uploadId=");
    assert_eq!(s3.proxy.count(is_abort), 1);

    fail_second_part(Action::Stall);
    let mut create = s3.command(&format!("create {URL} -q"));
    let mut running = create.stdout(Stdio::null()).spawn().unwrap();
    eventually("the upload to stall", || {
        (s3.proxy.count(|_, it| it == Action::Stall) > 0).then_some(())
    });
    let entries = s3.server.list("prod");
    assert_eq!(entries.len(), 3, "expected three directories: {entries:?}");
    s3.run(&format!("prune {URL} --keep-last 1 --yes"), 0);
    assert_eq!(s3.server.list("prod"), entries);
    running.kill().unwrap();
    running.wait().unwrap();
    assert_eq!(s3.list(), [first.as_str()]);
    s3.assert_restorable(URL, "default");

    // An interrupted prune hides the backup that it was deleting.
    s3.proxy.set_rule(|head| match head.starts_with("DELETE") && head.contains(".zst") {
        true => Action::Reject(403, "AccessDenied"),
        false => Action::Forward,
    });
    let second = s3.create();
    let denied = s3.run(&format!("prune {URL} --keep-last 1 --yes"), 10);
    assert_contains(&denied.stderr, &format!("{first} may be partly deleted"));
    assert_eq!(s3.list(), [second.as_str()]);

    s3.backdate();
    let pruned = s3.run(&format!("prune {URL} --keep-last 1 --yes"), 0);
    assert_eq!(to_string_lossy(&pruned.stdout).matches("abandoned").count(), 3);
    assert_eq!(s3.server.list("prod"), [second]);
    s3.run(&format!("verify {URL}"), 0);
}

/// A replica receives objects late and in any order, and receives no deletions.
#[test(slow, needs(SEAWEEDFS))]
fn backups_in_a_replicated_bucket_are_listed_and_kept() {
    let s3 = Fixture::start();
    let mut ids = vec![s3.create(), s3.create(), s3.create()];
    let delete = |id: &str, name: &str| s3.server.delete_object(&format!("prod/{id}/{name}"));
    // Convert the backups to the layout of earlier releases, with the markers that those deleted.
    for id in &ids {
        let files = s3.server.list(&format!("prod/{id}"));
        files.iter().filter(|name| name.starts_with('.')).for_each(|name| delete(id, name));
        s3.server.put_object(&format!("prod/.unfinished-{id}_00ff"), b"");
    }
    s3.server.put_object(&format!("prod/.deleting-{}", ids[0]), b"");
    s3.backdate();
    ids.push(s3.create());
    let prune = |last: u32, exit| s3.run(&format!("prune {URL} --keep-last {last} --yes"), exit);
    prune(5, 0);
    assert_eq!(s3.list(), ids);
    s3.assert_restorable(&format!("{URL} --backup {}", ids[0]), "default");

    // A manifest has arrived before a data file.
    delete(&ids[2], &s3.list_data_files(&ids[2])[0]);
    assert_contains(&s3.run(&format!("list {URL}"), 0).stdout, "files missing");
    assert_contains(&prune(2, 11).stderr, &format!("retained backup {}", ids[2]));

    // The data files have arrived, but the manifests are delayed.
    let manifests = ["manifest.json", "manifest.copy.json"];
    manifests.iter().for_each(|name| delete(&ids[2], name));
    assert_contains(&prune(3, 0).stdout, "unfinished");
    assert_eq!(s3.proxy.count(|head, _| head.starts_with("DELETE")), 0);

    assert_contains(&prune(1, 0).stderr, "deleted 3 of 4 backups");
    assert_eq!(s3.server.list("prod"), ids[3..]);

    // A backup that has lost its manifests must not be mistaken for an unfinished one.
    let newest = s3.create();
    manifests.iter().for_each(|name| delete(&newest, name));
    s3.run(&format!("restore {URL} --yes"), 11);
}

#[test(needs(SEAWEEDFS))]
fn storage_errors_are_not_reported_as_corruption_and_hide_secrets() {
    let s3 = Fixture::start();
    s3.create();
    let verify = |variables: &[(&str, &str)], exit, message: &str| {
        let mut command = s3.command(&format!("verify {URL} --verbose"));
        let output = command.envs(variables.iter().copied()).output().unwrap();
        assert_exit_code(&output, exit);
        assert_contains(&output.stderr, message);
        let printed = to_string_lossy(&[output.stdout, output.stderr].concat());
        for secret in [SECRET_KEY, "hunter2", "Signature="] {
            assert!(!printed.contains(secret), "{printed}");
        }
    };
    verify(&[("AWS_SECRET_ACCESS_KEY", "hunter2")], 10, "SignatureDoesNotMatch");
    verify(&[("AWS_ENDPOINT_URL", &format!("http://{}", reserve_address()))], 6, "refused");
    let (tls, ca) = s3.server.tls_endpoint();
    let tls = ("AWS_ENDPOINT_URL", tls.as_str());
    verify(&[tls, ("AWS_CA_BUNDLE", ca.to_str().unwrap())], 0, "all intact");
    let other_ca = s3.cluster.dir().join("other-ca.pem");
    std::fs::write(&other_ca, tests::pki::Ca::new("other").pem()).unwrap();
    verify(
        &[tls, ("AWS_CA_BUNDLE", other_ca.to_str().unwrap())],
        6,
        "certificate was not issued by a trusted CA",
    );
    assert_contains(&s3.run("list s3://absent/x", 3).stderr, "NoSuchBucket");

    s3.proxy.set_rule(|_| Action::Reject(403, "ExpiredToken"));
    verify(&[("AWS_SESSION_TOKEN", "hunter2")], 10, "ExpiredToken");
    assert_eq!(s3.proxy.count(|head, _| head.contains("x-amz-security-token: hunter2")), 1);
    s3.proxy.set_rule(|it| {
        if it.contains(".zst") { Action::Reject(500, "Down") } else { Action::Forward }
    });
    verify(&[], 6, "failed to download");
}

#[test(needs(SEAWEEDFS))]
fn redirected_requests_are_signed_for_the_new_host() {
    let s3 = Fixture::start();
    s3.proxy.set_rule(|_| Action::Redirect);
    s3.create();
    let is_unchecked = |head: &str, _| head.starts_with("PUT") && !head.contains("content-md5: ");
    assert_eq!(s3.proxy.count(is_unchecked), 0);
    let second = s3.create();
    s3.run(&format!("prune {URL} --keep-last 1 --yes"), 0);
    assert_eq!(s3.server.list("prod"), [second]);
    s3.assert_restorable(URL, "default");
}

#[test(needs(SEAWEEDFS))]
fn archived_backup_is_kept_and_does_not_block_other_backups() {
    let s3 = Fixture::start();
    let archive = |prefix: String| {
        s3.proxy.set_rule(move |head| {
            match head.starts_with(&format!("GET /example/prod/{prefix}")) {
                true => Action::Reject(403, "InvalidObjectState"),
                false => Action::Forward,
            }
        });
    };
    let (oldest, archived) = (s3.create(), s3.create());
    for name in ["manifest.json", "manifest.copy.json"] {
        archive(format!("{archived}/{name}"));
        s3.run(&format!("verify {URL}"), 0);
    }

    archive(format!("{archived}/"));
    assert_eq!(s3.list(), [oldest]);
    assert_contains(
        &s3.run(&format!("list {URL}"), 0).stderr,
        &format!("archived backup {archived}"),
    );
    // A restore must not silently fall back to older data.
    assert_contains(&s3.run(&format!("restore {URL} --yes"), 10).stderr, "is archived");
    let newest = s3.create();
    assert_contains(&s3.run(&format!("prune {URL} --keep-last 1 --yes"), 0).stdout, "archived");
    assert_eq!(s3.server.list("prod"), [archived, newest.clone()]);

    // A lifecycle rule with a minimum object size archives only data files.
    archive(format!("{newest}/default."));
    s3.run(&format!("prune {URL} --keep-last 1 --yes"), 10);
    s3.create();
    assert_eq!(
        s3.proxy.count(|head, _| head.starts_with("DELETE") || head.contains("copy-source")),
        0
    );
    s3.assert_restorable(URL, "default");
}

/// The proxy holds the backup at its first data file.
#[test(needs(SEAWEEDFS))]
fn backup_that_spans_a_truncation_is_incomplete() {
    let s3 = Fixture::start();
    let mut truncate =
        Some(s3.cluster.kvctl(&["keyspaces", "truncate", "default", "--yes", "--force=data-loss"]));
    s3.proxy.set_rule(move |head| {
        if let Some(truncate) = truncate.take_if(|_| head.contains(".zst")) {
            run_ok(truncate);
        }
        Action::Forward
    });
    assert_contains(&s3.run(&format!("create {URL}"), 12).stderr, "truncated");
    s3.run(&format!("restore {URL} --yes"), 8);
}

/// The proxy holds the restore between its comparison and its writes.
#[test(needs(SEAWEEDFS))]
fn exact_restore_handles_writes_and_expiry_after_the_comparison() {
    let s3 = Fixture::start();
    for (name, flags) in [("siblings", ""), ("locks", " --mode linearizable")] {
        run_kvctl_ok(&s3.cluster, &format!("keyspaces create {name} --n 1{flags}"));
        run_kvctl_ok(&s3.cluster, &format!("-k {name} put permanent old"));
        run_kvctl_ok(&s3.cluster, &format!("-k {name} put brief old --ttl 4s"));
        let expired_at_ms = now_ms() + 4_000;
        s3.run(&format!("create {URL} -k {name}"), 0);
        for key in ["brief", "added", "rewritten"] {
            run_kvctl_ok(&s3.cluster, &format!("-k {name} put {key} bad"));
        }
        let (mut write, mut downloads) =
            (Some(s3.cluster.kvctl(&["-k", name, "put", "rewritten", "late"])), Vec::new());
        s3.proxy.set_rule(move |head| {
            let path = parse_target(head).to_owned();
            // A data file is downloaded to verify it, to compare it and then to write it.
            let is_writing =
                path.ends_with(".zst") && downloads.iter().filter(|it| **it == path).count() == 2;
            downloads.push(path);
            if let Some(write) = write.take_if(|_| is_writing) {
                run_ok(write);
                eventually("the value to expire", || (now_ms() > expired_at_ms).then_some(()));
            }
            Action::Forward
        });
        s3.run(&format!("restore {URL} -k {name} --exact --yes"), 12);
        assert_stored_values(&s3.cluster, name, "rewritten", &[("late", 0)]);
        for key in ["brief", "added"] {
            assert_eq!(read_stored_values(&s3.cluster, name, key), [], "{key} in {name}");
        }
    }
}

#[test]
fn unusable_urls_are_refused_without_writing_anything() {
    let cluster = Cluster::start(1);
    let proxy = Proxy::start(reserve_address());
    let count_files = |dir: &Path| std::fs::read_dir(dir).unwrap().count();
    let dir = tempfile::tempdir().unwrap();
    for (variables, url, message) in [
        ("AWS_SECRET_ACCESS_KEY=", "s3://bucket/x", "S3 credentials are not set"),
        ("", "s3:/bucket/x", "invalid S3 URL"),
        ("", "s3://key:hunter2@bucket/x", "cannot contain credentials"),
        ("", "gs://bucket/x", "unsupported storage scheme gs://"),
        ("", "sftp://key:hunter2@host/x", "unsupported storage scheme sftp://"),
    ] {
        for command in ["create", "list", "verify", "restore --yes", "prune --keep-last 1 --yes"] {
            let script = format!("{variables} kvctl backup {command} {url}");
            let mut shell = build_shell(&cluster, &proxy.address, &script);
            let output = shell.current_dir(&dir).output().unwrap();
            assert_exit_code(&output, 2);
            assert_contains(&output.stderr, message);
            assert!(!to_string_lossy(&output.stderr).contains("hunter2"), "{script}");
        }
    }
    assert_eq!((count_files(dir.path()), proxy.count(|_, _| true)), (0, 0));
}
