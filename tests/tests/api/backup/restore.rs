//! Tests for selecting a backup and its keys, and for dry runs and exact restores.

use super::prune::edit_manifest;
use super::{
    assert_contains, assert_stored_values, create_backup, dump_sorted_lines, generate_rows, now_ms,
    read_stored_values, run_kvctl, run_kvctl_ok, run_load,
};
use serde_json::Value;
use std::fs;
use std::path::Path;
use tests::eventually;
use tests::process::{Cluster, run, to_string_lossy};
use tests::topology::{assert_exit_code, parse_json_output};

fn run_all(cluster: &Cluster, commands: &str) {
    commands.split("; ").for_each(|command| drop(run_kvctl_ok(cluster, command)));
}

/// Returns the keys and values of a keyspace as sorted `key=value` words.
fn describe_keyspace(cluster: &Cluster, keyspace: &str) -> String {
    let keys = run_kvctl_ok(cluster, &format!("-k {keyspace} dump -o name"));
    let mut entries = Vec::from_iter(keys.lines().flat_map(|key| {
        let values = read_stored_values(cluster, keyspace, key).into_iter();
        values.map(move |(value, _)| format!("{key}={value}"))
    }));
    entries.sort();
    entries.join(" ")
}

/// Runs a restore of one keyspace with `--dry-run`, and formats the nonzero counts and examples.
fn preview(cluster: &Cluster, restore: &str) -> String {
    let output = run_kvctl_ok(cluster, &format!("{restore} --dry-run -o json"));
    let output = parse_json_output(output.as_bytes());
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let changes = output["data"][0]["changes"].as_array().unwrap().iter();
    let changes = changes.filter(|it| it["keys"] != "0").map(|it| {
        let examples = it["examples"].as_array().unwrap().iter().map(|it| text(&it["key"]));
        format!(
            "{} {} {}",
            text(&it["change"]),
            text(&it["keys"]),
            Vec::from_iter(examples).join(",")
        )
    });
    Vec::from_iter(changes).join("; ")
}

fn mark_incomplete(backup: &Path) {
    for name in ["manifest.json", "manifest.copy.json"] {
        let text = fs::read_to_string(backup.join(name)).unwrap();
        fs::write(backup.join(name), text.replace("\"complete\": true", "\"complete\": false"))
            .unwrap();
    }
}

#[test]
fn exact_restore_ignores_backup_names_and_needs_an_explicit_keyspace() {
    let (cluster, dir) = (Cluster::start(1), tempfile::tempdir().unwrap());
    run_kvctl_ok(&cluster, "put k old");
    fs::rename(create_backup(&cluster, dir.path(), &[]), dir.path().join("pinned")).unwrap();
    run_kvctl_ok(&cluster, "put k new");
    create_backup(&cluster, dir.path(), &[]);
    run_kvctl_ok(&cluster, "put surplus 1");
    let restore = ["backup", "restore", dir.path().to_str().unwrap(), "--exact", "--yes"];
    assert_exit_code(&run(cluster.kvctl(&restore).with_env("KVCTL_KEYSPACE", "other")), 2);
    assert_eq!(describe_keyspace(&cluster, "default"), "k=new surplus=1");
    assert_exit_code(&run(cluster.kvctl(&restore)), 0);
    assert_eq!(describe_keyspace(&cluster, "default"), "k=new");
}

#[test]
fn backup_is_selected_by_time_and_by_keyspace() {
    let (cluster, dir) = (Cluster::start(1), tempfile::tempdir().unwrap());
    let at = dir.path().display();
    run_all(&cluster, "keyspaces create other --n 1; -k other put k kept");
    for (value, flags) in [("first", &[][..]), ("second", &[]), ("third", &["-k", "default"])] {
        run_kvctl_ok(&cluster, &format!("put k {value}"));
        let backup = create_backup(&cluster, dir.path(), flags);
        if value == "second" {
            mark_incomplete(&backup);
        }
    }
    let list = run_kvctl_ok(&cluster, &format!("backup list {at} -o json"));
    let list = parse_json_output(list.as_bytes());
    let time = |index: usize, field: &str| list["data"][index][field].as_str().unwrap();
    for (options, expected) in [
        (time(0, "finished_at").to_owned(), "first"),
        (time(2, "finished_at").to_owned(), "third"),
        // The third backup was still running, and the second is incomplete.
        (time(2, "made_at").to_owned(), "first"),
        (format!("{} --force=incomplete", time(2, "made_at")), "second"),
    ] {
        run_kvctl_ok(
            &cluster,
            &format!("backup restore {at} --yes --force=missing-keyspaces --at {options}"),
        );
        assert_stored_values(&cluster, "default", "k", &[(expected, 0)]);
    }
    let partial = run_kvctl(&cluster, &format!("backup restore {at} --exact --dry-run"));
    assert_exit_code(&partial, 8);
    assert_contains(&partial.stderr, "would not be restored: other\n");
    let too_early = run_kvctl(&cluster, &format!("backup restore {at} --yes --at 1d"));
    assert_exit_code(&too_early, 3);
    assert_contains(&too_early.stderr, "has no complete backup that finished by");

    run_kvctl_ok(&cluster, "-k other delete k");
    run_kvctl_ok(&cluster, &format!("backup restore {at} --yes -k other --force=incomplete"));
    assert_stored_values(&cluster, "other", "k", &[("kept", 0)]);
    assert_exit_code(&run_kvctl(&cluster, &format!("backup restore {at} --yes -k absent")), 3);
}

#[test]
fn restore_of_an_incomplete_backup_suggests_the_previous_complete_one() {
    let (cluster, dir) = (Cluster::start(1), tempfile::tempdir().unwrap());
    let other_cluster = Cluster::start(1);
    let back_up = |cluster: &Cluster, value: &str, flags: &[&str]| {
        run_kvctl_ok(cluster, &format!("put k {value}"));
        create_backup(cluster, dir.path(), flags)
    };
    let assert_advice_restores = |selection: &str, expected: &str| {
        let restore = format!("backup restore {} --yes", dir.path().display());
        let refused = run_kvctl(&cluster, &format!("{restore}{selection}"));
        assert_exit_code(&refused, 8);
        let error = to_string_lossy(&refused.stderr);
        let (_, advice) = error.split_once("previous complete backup with ").expect(&error);
        let (suggested_flag, _) = advice.split_once(',').expect(&error);

        run_kvctl_ok(&cluster, &format!("{restore} {suggested_flag}"));
        assert_stored_values(&cluster, "default", "k", &[(expected, 0)]);
    };
    for cluster in [&cluster, &other_cluster] {
        run_kvctl_ok(cluster, "keyspaces create other --n 1");
    }
    back_up(&cluster, "oldest", &[]);
    back_up(&cluster, "complete", &[]);
    back_up(&cluster, "one-keyspace", &["-k", "default"]);
    back_up(&other_cluster, "foreign", &[]);
    let incomplete = back_up(&cluster, "incomplete", &[]);
    mark_incomplete(&incomplete);
    assert_advice_restores("", "complete");

    back_up(&cluster, "later", &[]);
    let name = incomplete.file_name().unwrap().display();
    assert_advice_restores(&format!(" --backup {name}"), "complete");
}

#[test]
fn restore_changes_only_the_selected_keys() {
    let (cluster, dir) = (Cluster::start(1), tempfile::tempdir().unwrap());
    run_all(&cluster, "keyspaces create groups --n 1 --group-by /; keyspaces create other --n 1");
    for keyspace in ["default", "groups"] {
        let run_each = |commands: &str| {
            for command in commands.split("; ") {
                run_kvctl_ok(&cluster, &format!("-k {keyspace} {command}"));
            }
        };
        run_each("put a/1 old; put a/2 old; put a/3 old; put b/1 old; put b/2 old");
        let backup = create_backup(&cluster, dir.path(), &[]);
        run_each("put a/1 new; delete a/2; put a/4 new; put b/1 new; put b/2 new; put b/3 new");
        run_each("put b/4 new; put c/1 new");
        run_kvctl_ok(&cluster, &format!("-k other put a/{keyspace} new"));
        let restore = format!("backup restore {} -k {keyspace}", backup.display());
        let before = describe_keyspace(&cluster, keyspace);
        assert_eq!(
            preview(&cluster, &format!("{restore} --prefix a/ --exact")),
            "overwrite 1 a/1; recreate 1 a/2; delete 1 a/4; unchanged 1 a/3"
        );
        assert_eq!(
            preview(&cluster, &format!("{restore} --prefix a --on-conflict skip")),
            "recreate 1 a/2; skip 2 a/1,a/3"
        );
        for absent in ["--key a/1 --key a/4", "--prefix c/"] {
            assert_exit_code(&run_kvctl(&cluster, &format!("{restore} --yes {absent}")), 3);
        }
        assert_exit_code(&run_kvctl(&cluster, &format!("{restore} --exact --no-input")), 9);
        assert_eq!(describe_keyspace(&cluster, keyspace), before);

        for (options, expected) in [
            (
                "--key a/2",
                "a/1=new a/2=old a/3=old a/4=new b/1=new b/2=new b/3=new b/4=new c/1=new",
            ),
            (
                "--prefix a/",
                "a/1=old a/2=old a/3=old a/4=new b/1=new b/2=new b/3=new b/4=new c/1=new",
            ),
            (
                "--prefix a/ --exact",
                "a/1=old a/2=old a/3=old b/1=new b/2=new b/3=new b/4=new c/1=new",
            ),
            (
                "--key b/1 --key b/3 --exact",
                "a/1=old a/2=old a/3=old b/1=old b/2=new b/4=new c/1=new",
            ),
            ("--prefix b/4 --exact", "a/1=old a/2=old a/3=old b/1=old b/2=new c/1=new"),
            ("--exact", "a/1=old a/2=old a/3=old b/1=old b/2=old"),
        ] {
            run_kvctl_ok(&cluster, &format!("{restore} --yes {options}"));
            assert_eq!(describe_keyspace(&cluster, keyspace), expected, "{keyspace} {options}");
        }
    }
    assert_eq!(describe_keyspace(&cluster, "other"), "a/default=new a/groups=new");
}

#[test]
fn exact_restore_works_across_batches_and_into_other_key_groups() {
    let rows = |range| generate_rows(range, "v").replace(r#":"k"#, r#":"g/"#);
    let (cluster, dir) = (Cluster::start(1), tempfile::tempdir().unwrap());
    assert_exit_code(&run_load(&cluster, "-k default", &rows(0..3000)), 0);
    create_backup(&cluster, dir.path(), &[]);
    let restore = format!("backup restore {} -k default --into copy --exact", dir.path().display());
    assert_eq!(preview(&cluster, &restore), "recreate 3000 g/0,g/1,g/10,g/100,g/1000");
    // This also shows that the dry run did not create the keyspace.
    run_kvctl_ok(&cluster, "keyspaces create copy --n 1 --group-by /");
    assert_exit_code(&run_load(&cluster, "-k copy", &rows(2000..4500)), 0);
    let restored = run_kvctl(&cluster, &format!("{restore} --yes"));
    assert_exit_code(&restored, 0);
    assert_contains(&restored.stderr, "(recreate 2000, delete 1500, unchanged 1000)");
    assert_eq!(dump_sorted_lines(&cluster, "copy"), dump_sorted_lines(&cluster, "default"));
}

#[test]
fn exact_restore_deletes_a_key_whose_backed_up_value_has_expired() {
    let (cluster, dir) = (Cluster::start(1), tempfile::tempdir().unwrap());
    let expiry = tests::try_three_times("backing up a value before it expires", || {
        run_kvctl_ok(&cluster, "put k brief --ttl 5s");
        create_backup(&cluster, dir.path(), &[]);
        read_stored_values(&cluster, "default", "k").pop().map(|it| it.1).ok_or("expired".into())
    });
    run_kvctl_ok(&cluster, "put k bad");
    eventually("the backed-up value to expire", || (now_ms() > expiry).then_some(()));
    let restore = format!("backup restore {}", dir.path().display());
    assert_eq!(preview(&cluster, &restore), "expired 1 k");
    assert_eq!(preview(&cluster, &format!("{restore} --exact")), "delete 1 k");
    run_kvctl_ok(&cluster, &format!("{restore} --exact --yes"));
    assert_eq!(describe_keyspace(&cluster, "default"), "");
}

#[test]
fn unsafe_exact_restores_are_refused_before_anything_changes() {
    let (cluster, dir) = (Cluster::start(1), tempfile::tempdir().unwrap());
    let restore = format!("backup restore {} --yes", dir.path().display());
    run_all(&cluster, "put k old; put pair a; put pair b --blind");
    let backup = create_backup(&cluster, dir.path(), &[]);
    run_all(&cluster, "keyspaces create lww --n 1 --conflicts newest; -k lww put added v");
    run_all(&cluster, "put k new; put added v");
    let assert_refused = |options: &str, exit, message: &str| {
        let output = run_kvctl(&cluster, &format!("{restore} {options}"));
        assert_exit_code(&output, exit);
        assert_contains(&output.stderr, message);
        assert_eq!(describe_keyspace(&cluster, "default"), "added=v k=new pair=a pair=b");
    };
    assert_refused("--exact --on-conflict skip", 2, "--exact requires --on-conflict replace");
    assert_refused("--exact --on-conflict sibling", 2, "--exact requires --on-conflict replace");
    assert_refused("--exact --force=incomplete", 2, "cannot be combined");
    assert_refused("--exact --prefix k", 2, "--prefix requires --keyspace");
    assert_refused("--exact -k default --prefix=", 2, "must not be empty");
    assert_refused("--exact -k default --prefix k --key k", 2, "cannot be used with");
    assert_refused("--at 1h --backup x", 2, "cannot be used with");
    assert_refused(
        "--exact -k default --into lww --force=kind",
        4,
        "cannot be restored exactly (pair)",
    );
    assert_refused("--exact -k default --into lww --force=kind --dry-run", 12, "holds one per key");
    assert_eq!(describe_keyspace(&cluster, "lww"), "added=v");

    let other = Cluster::start(1);
    run_kvctl_ok(&other, "put own v");
    let foreign = run_kvctl(&other, &format!("{restore} --exact"));
    assert_exit_code(&foreign, 8);
    assert_eq!(describe_keyspace(&other, "default"), "own=v");
    let id = backup.file_name().unwrap().display();
    run_kvctl_ok(&other, &format!("{restore} --exact --backup {id}"));
    assert_eq!(describe_keyspace(&other, "default"), "k=old pair=a pair=b");

    fs::write(super::list_data_files(&backup).pop().unwrap(), "").unwrap();
    assert_refused("--exact", 11, "is corrupt");
    mark_incomplete(&backup);
    assert_refused("--exact", 8, "is incomplete");
}

#[test]
fn exact_restore_deletes_nothing_unless_all_keys_are_read_and_written() {
    let (mut cluster, dir) = (Cluster::start(3), tempfile::tempdir().unwrap());
    let restore = format!("backup restore {} --yes --exact", dir.path().display());
    run_all(&cluster, "keyspaces create short --value-bytes-max 2; put k long");
    run_all(&cluster, "keyspaces create all --r 3 --mode strict; -k all put k old");
    create_backup(&cluster, dir.path(), &[]);
    run_all(&cluster, "-k short put added v; -k all put k new; -k all put added v");
    let failed = run_kvctl(&cluster, &format!("{restore} -k default --into short"));
    assert_exit_code(&failed, 2);
    assert_contains(&failed.stderr, "no keys were deleted");
    assert_eq!(describe_keyspace(&cluster, "short"), "added=v");

    cluster.nodes[2].kill();
    let unreadable = run_kvctl(&cluster, &format!("{restore} -k all --timeout 1s"));
    assert_exit_code(&unreadable, 5);
    assert_contains(&unreadable.stderr, "nothing was changed");
    cluster.nodes[2].start();
    (0..3).for_each(|via| cluster.wait_until_up(via, &["n1", "n2", "n3"]));
    assert_eq!(describe_keyspace(&cluster, "all"), "added=v k=new");
}

#[test]
fn restore_warns_about_locks_and_deleted_keys_before_asking() {
    let (cluster, dir) = (Cluster::start(1), tempfile::tempdir().unwrap());
    run_all(&cluster, "keyspaces create locks --n 1 --mode linearizable; put erased v; put k old");
    run_all(&cluster, "-k locks put leader ann; -k locks put steady bo");
    create_backup(&cluster, dir.path(), &[]);
    let restore = format!("backup restore {} --no-input", dir.path().display());
    let list_warnings = || {
        let output = run_kvctl(&cluster, &restore);
        assert_exit_code(&output, 9);
        let stderr = to_string_lossy(&output.stderr);
        Vec::from_iter(stderr.lines().filter(|it| it.starts_with("warning")).map(str::to_owned))
    };
    run_kvctl_ok(&cluster, "put k new");
    assert_eq!(list_warnings(), [""; 0]);
    run_all(&cluster, "delete erased; -k locks put leader cy");
    let [deleted, lock] = &list_warnings()[..] else { panic!("{:?}", list_warnings()) };
    assert_contains(deleted.as_bytes(), "recreates 1 key in keyspace default (erased)");
    assert_contains(lock.as_bytes(), "locks (leader); any lock among them returns to its previous");
    assert_stored_values(&cluster, "locks", "leader", &[("cy", 0)]);
}

#[test]
fn empty_backup_of_a_rebuilt_cluster_is_not_selected_implicitly() {
    let ([lost, rebuilt], dir) = ([1, 1].map(Cluster::start), tempfile::tempdir().unwrap());
    let restore = format!("backup restore {} --yes -q", dir.path().display());
    run_kvctl_ok(&lost, "put k v");
    let [full, empty] = [&lost, &rebuilt].map(|cluster| create_backup(cluster, dir.path(), &[]));
    let [full, empty] = [&full, &empty].map(|path| path.file_name().unwrap().display());
    for options in ["", " --exact", " --at 0s", " -k default", " --dry-run"] {
        let refused = run_kvctl(&rebuilt, &format!("{restore}{options}"));
        assert_exit_code(&refused, 8);
        assert_contains(&refused.stderr, &format!("--backup {full}"));
    }
    run_kvctl_ok(&rebuilt, &format!("{restore} --backup {empty}"));
    run_kvctl_ok(&rebuilt, &format!("{restore} --backup {full}"));
    assert_eq!(describe_keyspace(&rebuilt, "default"), "k=v");

    create_backup(&rebuilt, dir.path(), &[]);
    let restored = run_kvctl(&rebuilt, &restore);
    assert_exit_code(&restored, 0);
    assert_contains(&restored.stderr, "holds backups of several clusters");
    assert_contains(&restored.stderr, &format!("--backup {full}"));
}

#[test]
fn restore_warns_about_different_settings_with_commands_that_resolve_them() {
    let (cluster, dir) = (Cluster::start(3), tempfile::tempdir().unwrap());
    run_all(&cluster, "keyspaces create locks --mode linearizable --ttl-max 1d; -k locks put k v");
    run_kvctl_ok(
        &cluster,
        "keyspaces create tuned --n 2 --r 1 --w 2 --mode strict --ttl 90m --compression zstd \
         --value-bytes-max 999 --rate-max 5000 --size-max 1GiB",
    );
    create_backup(&cluster, dir.path(), &[]);
    let read_settings = |name: &str| {
        let shown = run_kvctl_ok(&cluster, &format!("keyspaces show {name} -o json"));
        let shown = parse_json_output(shown.as_bytes());
        let fields =
            "n r w mode ttl_ms ttl_max_ms compression value_bytes_max rate_max size_max_bytes";
        Vec::from_iter(fields.split(' ').map(|field| shown["data"][field].clone()))
    };
    let restore_into_default = |source: &str| {
        let at = dir.path().display();
        let output = run_kvctl(
            &cluster,
            &format!("backup restore {at} -k {source} --into default --yes -q --force=kind"),
        );
        assert_exit_code(&output, 0);
        to_string_lossy(&output.stderr)
    };
    let follow_advice = |warnings: &str| {
        for (_, command) in warnings.lines().filter_map(|line| line.split_once(": kvctl ")) {
            run_kvctl_ok(&cluster, &format!("{command} --yes"));
        }
    };

    let original = read_settings("default");
    let warnings = restore_into_default("locks");
    assert_contains(warnings.as_bytes(), "mode is sloppy, but linearizable in the backup");
    assert_contains(warnings.as_bytes(), "--mode linearizable --ttl-max 1d");
    follow_advice(&warnings);
    assert_eq!(read_settings("default-restored"), read_settings("locks"));

    let warnings = restore_into_default("tuned");
    assert_eq!(read_settings("default"), original);
    follow_advice(&warnings);
    assert_eq!(read_settings("default"), read_settings("tuned"));
    assert!(!restore_into_default("tuned").contains("warning"));

    let restore = format!("backup restore {} --yes", dir.path().display());
    let endpoint = cluster.nodes[0].address.to_string();
    let output = run_kvctl(
        &cluster,
        &format!("{restore} -k locks --into tuned --force=kind --endpoint {endpoint}"),
    );
    let warnings = to_string_lossy(&output.stderr);
    assert_contains(&output.stderr, "`kvctl --endpoint ");
    assert_eq!(warnings.matches("kvctl ").count(), warnings.matches("kvctl --endpoint ").count());
    assert_contains(&output.stderr, "1 key into keyspace tuned");
    let output = run_kvctl(&cluster, &format!("{restore} -k default --into tuned --dry-run"));
    assert_contains(&output.stderr, "ttl is 90m, but none in the backup");

    let output = run_kvctl(&Cluster::start(1), &format!("{restore} -k locks -q"));
    assert_exit_code(&output, 0);
    assert_contains(&output.stderr, "locks gets N1 R1 W1 instead of the backup's N3 R2 W2");
}

/// Runs the command that an error suggests with `flag`.
fn run_suggestion(cluster: &Cluster, error: &[u8], flag: &str) {
    let error = to_string_lossy(error);
    let mut commands = error.lines().filter_map(|line| line.strip_prefix("  try    kvctl "));
    run_kvctl_ok(cluster, commands.find(|command| command.contains(flag)).expect(&error));
}

#[test]
fn shared_location_never_supplies_the_backup_of_another_cluster() {
    let [production, staging, replacement] = [1, 1, 1].map(Cluster::start);
    let dir = tempfile::tempdir().unwrap();
    let restore = format!("backup restore {} --yes -q", dir.path().display());
    run_kvctl_ok(&production, "put k production");
    let own = create_backup(&production, dir.path(), &[]);
    run_all(&staging, "put k staging; put test staging");
    create_backup(&staging, dir.path(), &[]);

    run_kvctl_ok(&production, "put k damaged");
    run_kvctl_ok(&production, &restore);
    assert_eq!(describe_keyspace(&production, "default"), "k=production");

    let manifest = parse_json_output(&fs::read(own.join("manifest.json")).unwrap());
    let id = &manifest["cluster_id"].as_str().unwrap()[..8];
    let verify = format!("backup verify {}", dir.path().display());
    for command in [&restore, &verify] {
        let refused = run_kvctl(&replacement, command);
        assert_exit_code(&refused, 8);
        assert_contains(&refused.stderr, id);
    }
    assert_eq!(describe_keyspace(&replacement, "default"), "");
    let verified = run_kvctl(&replacement, &format!("{verify} --cluster-id {id}"));
    assert_exit_code(&verified, 0);
    assert_contains(&verified.stderr, own.file_name().unwrap().to_str().unwrap());
    run_kvctl_ok(&replacement, &format!("{restore} --cluster-id {id} --at 0s"));
    assert_eq!(describe_keyspace(&replacement, "default"), "k=production");
}

#[test]
fn only_an_unused_cluster_is_presumed_to_replace_the_backed_up_one() {
    let ([staging, target], dir) = ([1, 1].map(Cluster::start), tempfile::tempdir().unwrap());
    let restore = format!("backup restore {} --yes -q", dir.path().display());
    run_all(&staging, "put a staging; put b staging");
    create_backup(&staging, dir.path(), &[]);

    for key in ["a", "unrelated"] {
        run_kvctl_ok(&target, &format!("put {key} own"));
        assert_exit_code(&run_kvctl(&target, &restore), 8);
        assert_eq!(describe_keyspace(&target, "default"), format!("{key}=own"));
        run_kvctl_ok(&target, &format!("delete {key}"));
    }

    // The second run resembles the repetition of an interrupted restore.
    for _ in 0..2 {
        run_kvctl_ok(&target, &restore);
        assert_eq!(describe_keyspace(&target, "default"), "a=staging b=staging");
        run_kvctl_ok(&target, "delete b");
    }

    run_kvctl_ok(&target, "put a own");
    run_suggestion(&target, &run_kvctl(&target, &restore).stderr, "--cluster-id");
    assert_eq!(describe_keyspace(&target, "default"), "a=staging b=staging");
}

#[test]
fn configured_keyspace_does_not_let_a_restore_overwrite_the_others() {
    let (cluster, dir) = (Cluster::start(1), tempfile::tempdir().unwrap());
    run_all(&cluster, "keyspaces create orders --n 1; -k orders put k old; put k old");
    create_backup(&cluster, dir.path(), &[]);
    run_all(&cluster, "-k orders put k new; put k new");
    let restore = |keyspace: &str, flags: &[&str]| {
        let args = [&["backup", "restore", dir.path().to_str().unwrap(), "--yes"], flags].concat();
        run(cluster.kvctl(&args).with_env("KVCTL_KEYSPACE", keyspace))
    };
    let contents = || ["default", "orders"].map(|name| describe_keyspace(&cluster, name));

    for keyspace in ["orders", "default"] {
        assert_exit_code(&restore(keyspace, &[]), 2);
        assert_eq!(contents(), ["k=new", "k=new"]);
    }
    run_suggestion(&cluster, &restore("orders", &[]).stderr, "--keyspace");
    assert_eq!(contents(), ["k=new", "k=old"]);
    assert_exit_code(&restore("orders", &["--force=all-keyspaces"]), 0);
    assert_eq!(contents(), ["k=old", "k=old"]);
}

#[test]
fn restore_does_not_silently_skip_the_keyspaces_that_a_backup_lacks() {
    let ([lost, rebuilt], dir) = ([1, 1].map(Cluster::start), tempfile::tempdir().unwrap());
    let restore = format!("backup restore {} --yes -q", dir.path().display());
    run_all(&lost, "keyspaces create orders --n 1; -k orders put k v; put k v");
    let whole = create_backup(&lost, dir.path(), &[]);
    let suggestion = format!("--backup {}", whole.file_name().unwrap().display());
    let partial = create_backup(&lost, dir.path(), &["-k", "orders"]);
    let assert_refused = || {
        for cluster in [&lost, &rebuilt] {
            let refused = run_kvctl(cluster, &restore);
            assert_exit_code(&refused, 8);
            assert_contains(&refused.stderr, "would not be restored: default\n");
            assert_contains(&refused.stderr, &suggestion);
        }
        assert_exit_code(&run_kvctl(&rebuilt, "keyspaces show orders"), 3);
    };
    assert_refused();
    // Earlier releases did not record the omitted keyspaces.
    edit_manifest(&partial, "omitted_keyspaces", Value::Null);
    assert_refused();

    let contents = || ["default", "orders"].map(|name| describe_keyspace(&rebuilt, name));
    run_suggestion(&rebuilt, &run_kvctl(&rebuilt, &restore).stderr, "--force=missing-keyspaces");
    assert_eq!(contents(), ["", "k=v"]);
    run_kvctl_ok(&rebuilt, &format!("{restore} {suggestion}"));
    assert_eq!(contents(), ["k=v", "k=v"]);

    // A deleted keyspace is not missing, but an exact restore cannot roll back a new one.
    run_kvctl_ok(&lost, "keyspaces delete orders --yes --force=data-loss");
    create_backup(&lost, dir.path(), &[]);
    run_kvctl_ok(&lost, "keyspaces create later --n 1");
    run_kvctl_ok(&lost, &restore);
    assert_exit_code(&run_kvctl(&lost, &format!("{restore} --exact")), 8);
}

#[test]
fn restore_refuses_a_keyspace_with_other_guarantees() {
    let (cluster, dir) = (Cluster::start(1), tempfile::tempdir().unwrap());
    let kinds = [
        ("sloppy", "--mode sloppy"),
        ("strict", "--mode strict"),
        ("newest", "--conflicts newest"),
        ("locks", "--mode linearizable"),
    ];
    for (name, flags) in kinds {
        run_all(
            &cluster,
            &format!("keyspaces create {name} --n 1 {flags}; -k {name} put k {name}"),
        );
    }
    create_backup(&cluster, dir.path(), &[]);
    let restore = |source: &str, target: &str| {
        let at = dir.path().display();
        run_kvctl(&cluster, &format!("backup restore {at} -k {source} --into {target} --yes"))
    };

    for (source, target) in [
        ("locks", "sloppy"),
        ("locks", "strict"),
        ("strict", "sloppy"),
        ("sloppy", "newest"),
        ("newest", "sloppy"),
        ("sloppy", "locks"),
    ] {
        assert_exit_code(&restore(source, target), 8);
        assert_eq!(describe_keyspace(&cluster, target), format!("k={target}"));
    }
    assert_exit_code(&restore("sloppy", "strict"), 0);
    run_suggestion(&cluster, &restore("locks", "default").stderr, "--force=kind");
    assert_eq!(describe_keyspace(&cluster, "default"), "k=locks");
}

#[test]
fn restore_does_not_lower_a_chosen_n_unless_forced() {
    let (source, dir) = (Cluster::start(2), tempfile::tempdir().unwrap());
    run_all(&source, "keyspaces create orders --n 2 --r 1 --w 2; -k orders put k v");
    let saved = super::create_backup(&source, dir.path(), &[]);
    let target = Cluster::start(1);
    let restore = format!("backup restore {} -k orders --yes", saved.display());
    assert_exit_code(&super::run_kvctl(&target, &restore), 8);
    assert_exit_code(&super::run_kvctl(&target, "-k orders get k"), 3);
    run_all(&target, &format!("{restore} --force=low-replication; -k orders get k"));
}
