//! Tests that a partial backup, dump or listing is not reported as complete.

use super::prune::edit_manifest;
use super::{assert_contains, create_backup, generate_rows, run_kvctl, run_kvctl_ok, run_load};
use proto::v1::ScanRequest;
use std::process::Output;
use tests::eventually;
use tests::process::{Cluster, run_ok};
use tests::topology::{assert_exit_code, parse_json_output};

#[track_caller]
fn expect(cluster: &Cluster, exit: i32, line: &str) -> Output {
    let output = run_kvctl(cluster, line);
    assert_exit_code(&output, exit);
    output
}

#[test]
fn backup_is_complete_only_if_it_covers_every_region() {
    let mut cluster = Cluster::start_in_regions(&["eu", "eu", "us"], |_| {});
    let dir = cluster.dir().join("backups");
    let at = dir.display();
    for keyspace in ["locks --mode linearizable", "weak --scope global --r 1 --w 1"] {
        run_kvctl_ok(&cluster, &format!("keyspaces create {keyspace} --regions eu=2,us=1"));
    }
    run_kvctl_ok(&cluster, "keyspaces create carts --regions eu=2,us=1 --group-by /");
    run_kvctl_ok(&cluster, "-k locks put lock v");
    run_kvctl_ok(&cluster, "-k carts put a/old v --consistency each");
    let complete = create_backup(&cluster, &dir, &["--consistency", "each"]);

    // Each region acknowledges a write while the other is down.
    cluster.nodes[..2].iter_mut().for_each(|node| assert!(node.stop().success()));
    run_ok(cluster.kvctl_via(2, &["-k", "carts", "put", "a/us", "v"]));
    cluster.nodes[2].stop();
    tests::process::start_all(&mut cluster.nodes[..2]);
    (0..2).for_each(|via| cluster.wait_until_up(via, &["n1", "n2"]));
    run_kvctl_ok(&cluster, "-k carts put a/eu v");

    let partial = expect(&cluster, 12, &format!("backup create {at} --timeout 2s -o json"));
    let keyspaces = &parse_json_output(&partial.stdout)["data"][0]["keyspaces"];
    let coverage = [0, 1, 2, 3].map(|index| keyspaces[index]["coverage"].as_str().unwrap());
    assert_eq!(coverage, ["incomplete", "incomplete", "complete", "incomplete"], "{keyspaces}");
    assert_eq!(keyspaces[0]["keys"], "2", "the reachable changes must be backed up");
    expect(&cluster, 12, "-k carts dump --timeout 2s");
    expect(&cluster, 0, "-k carts dump --consistency local");
    assert_contains(&expect(&cluster, 12, "-k carts ls").stderr, "region us is unreachable");
    expect(&cluster, 0, "-k carts ls --consistency local");
    let restore_complete = format!("backup restore {} --exact --yes", complete.display());
    expect(&cluster, 5, &format!("{restore_complete} --timeout 2s"));

    let local = create_backup(&cluster, &dir, &["-k", "carts", "--consistency", "local"]);
    cluster.nodes[2].start();
    (0..3).for_each(|via| cluster.wait_until_up(via, &["n1", "n2", "n3"]));
    let list_keys = || run_kvctl_ok(&cluster, "-k carts ls a/ --consistency each -o name");
    let assert_is_guarded = |state: &str| {
        assert_contains(&expect(&cluster, 0, &format!("backup list {at}")).stdout, state);
        let restore = format!("backup restore {at} -k carts --yes --quiet");
        assert_contains(&expect(&cluster, 0, &restore).stderr, "local to");
        assert_contains(
            &expect(&cluster, 8, &format!("{restore} --exact")).stderr,
            "--force=local",
        );
        assert_eq!(list_keys(), "a/eu\na/old\na/us\n");
    };
    assert_is_guarded("local (eu)");
    // Earlier releases recorded the same backup as complete.
    let mut manifest = parse_json_output(&std::fs::read(local.join("manifest.json")).unwrap());
    manifest["keyspaces"][0].as_object_mut().unwrap().remove("coverage");
    manifest["keyspaces"][0]["complete"] = true.into();
    edit_manifest(&local, "keyspaces", manifest["keyspaces"].take());
    edit_manifest(&local, "complete", true.into());
    assert_is_guarded("unknown-regions");

    expect(&cluster, 0, &format!("backup restore {at} -k carts --yes --exact --force=local"));
    assert_eq!(list_keys(), "a/eu\na/old\n");
    expect(&cluster, 0, &format!("{restore_complete} --consistency each"));
    assert_eq!(list_keys(), "a/old\n");
}

#[test]
fn backup_is_incomplete_while_only_a_fallback_has_a_write() {
    let mut cluster = Cluster::start(2);
    run_kvctl_ok(&cluster, "keyspaces create single --n 1");
    run_kvctl_ok(&cluster, "hints pause");
    cluster.nodes[1].stop();
    cluster.wait_until_up(0, &["n1"]);
    let loaded = run_load(&cluster, "-k single", &generate_rows(0..40, "v"));
    assert_exit_code(&loaded, 12);
    assert_contains(&loaded.stderr, "the new values are stored");
    cluster.nodes[1].start();
    (0..2).for_each(|via| cluster.wait_until_up(via, &["n1", "n2"]));
    let create = format!("-k single backup create {}/backups", cluster.dir().display());
    assert_contains(&expect(&cluster, 12, &format!("{create} --timeout 2s")).stderr, "hints: n1");
    assert_contains(&expect(&cluster, 12, "-k single dump --timeout 2s").stderr, "hints: n1");
    run_kvctl_ok(&cluster, "hints resume");
    assert_contains(
        &expect(&cluster, 0, &format!("{create} --timeout 60s")).stderr,
        "backed up 40 keys",
    );
}

#[test]
fn listing_cannot_continue_after_a_truncation() {
    let cluster = Cluster::start(1);
    // This also waits for the protocol level that cursors need.
    let truncate = || {
        eventually("a truncation", || {
            run_kvctl(&cluster, "keyspaces truncate default --yes --force=data-loss")
                .status
                .success()
                .then_some(())
        })
    };
    truncate();
    assert_exit_code(&run_load(&cluster, "-k default", &generate_rows(0..3, "v")), 0);
    let client = cluster.client(0);
    let mut scan = ScanRequest { limit: 1, ..ScanRequest::default() };
    for _ in 0..2 {
        scan.cursor = cluster.block_on(client.kv().scan(scan.clone())).unwrap().into_inner().next;
    }
    truncate();
    let status = cluster.block_on(client.kv().scan(scan)).unwrap_err();
    assert!(status.message().contains("truncated"), "{status}");
}
