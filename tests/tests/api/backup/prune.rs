//! Tests for `backup prune` in a local directory.

use super::{assert_contains, assert_stored_values, create_backup, list_data_files};
use super::{run_kvctl, run_kvctl_ok};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;
use tests::faults::Shim;
use tests::process::{Cluster, run_ok, to_string_lossy};
use tests::topology::{assert_exit_code, parse_json_output};

fn list_existing(backups: &[PathBuf]) -> Vec<usize> {
    (0..backups.len()).filter(|index| backups[*index].exists()).collect()
}

/// Edits both copies of a backup's manifest.
pub(super) fn edit_manifest(backup: &Path, field: &str, value: serde_json::Value) {
    let mut manifest = parse_json_output(&fs::read(backup.join("manifest.json")).unwrap());
    manifest[field] = value;
    for name in ["manifest.json", "manifest.copy.json"] {
        fs::write(backup.join(name), manifest.to_string()).unwrap();
    }
}

#[test]
fn prune_keeps_the_selected_backups_restorable() {
    let (cluster, dir) = (Cluster::start(1), tempfile::tempdir().unwrap());
    run_kvctl_ok(&cluster, "put first v");
    let backups = [0, 1, 24, 25, 48, 49].map(|hour: u64| {
        run_kvctl_ok(&cluster, &format!("put k {hour}"));
        let backup = create_backup(&cluster, dir.path(), &[]);
        edit_manifest(&backup, "made_at_ms", (hour * super::HOUR_MS).into());
        backup
    });
    let prune = format!("backup prune {} --keep-last 2 --keep-daily 2", dir.path().display());
    let names = run_kvctl_ok(&cluster, &format!("{prune} --dry-run -o name"));
    assert_eq!(Vec::from_iter(names.lines().map(|name| dir.path().join(name))), backups[..3]);
    assert_exit_code(&run_kvctl(&cluster, &format!("{prune} --no-input")), 9);
    for invalid in ["", " --keep-last 0", " --keep-last 1 -k default"] {
        let command = format!("backup prune {} --yes{invalid}", dir.path().display());
        assert_exit_code(&run_kvctl(&cluster, &command), 2);
    }
    assert_eq!(list_existing(&backups).len(), 6);

    run_kvctl_ok(&cluster, &format!("{prune} --yes"));
    assert_eq!(list_existing(&backups), [3, 4, 5]);
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 4, "only the lock file may remain as well");
    run_kvctl_ok(&cluster, "delete first");
    run_kvctl_ok(&cluster, &format!("backup restore {} --yes", backups[3].display()));
    assert_stored_values(&cluster, "default", "first", &[("v", 0)]);
    assert_stored_values(&cluster, "default", "k", &[("25", 0)]);
}

#[test]
fn prune_protects_backups_that_it_cannot_safely_delete() {
    let (cluster, dir) = (Cluster::start(1), tempfile::tempdir().unwrap());
    run_kvctl_ok(&cluster, "put k v");
    let mut backups = [(); 6].map(|()| create_backup(&cluster, dir.path(), &["--full"]));
    for foreign in &backups[..2] {
        edit_manifest(foreign, "cluster_id", "other".into());
    }
    fs::rename(&backups[2], dir.path().join("pinned")).unwrap();
    backups[2] = dir.path().join("pinned");
    for name in ["manifest.json", "manifest.copy.json"] {
        fs::write(backups[3].join(name), "{").unwrap();
    }
    let manifest = parse_json_output(&fs::read(backups[5].join("manifest.json")).unwrap());
    let own = format!(" --cluster-id {}", &manifest["cluster_id"].as_str().unwrap()[..8]);
    let assert_prune = |options: &str, exit, message: &str, kept: &[usize]| {
        let prune = format!("backup prune {} --keep-last 1 --yes{options}", dir.path().display());
        let output = run_kvctl(&cluster, &prune);
        assert_exit_code(&output, exit);
        assert_contains(&output.stderr, message);
        assert_eq!(list_existing(&backups), kept);
    };
    let all = [0, 1, 2, 3, 4, 5];
    assert_prune("", 8, "several clusters", &all);
    assert_prune(" --cluster-id unknown", 3, "no backups of cluster unknown", &all);

    let lock = File::open(dir.path().join(".lock")).unwrap();
    lock.lock().unwrap();
    assert_prune(&own, 8, "is in use", &all);
    lock.unlock().unwrap();

    let newest_file = list_data_files(&backups[5]).pop().unwrap();
    let intact = fs::read(&newest_file).unwrap();
    fs::write(&newest_file, "corrupt").unwrap();
    assert_prune(&own, 11, "is corrupt", &all);
    fs::write(&newest_file, intact).unwrap();
    assert_prune(&own, 12, "the backup was kept", &[0, 1, 2, 3, 5]);
}

/// rsync copies one file at a time, and by default does not propagate renames or deletions.
#[test]
fn partly_copied_backups_do_not_displace_intact_ones() {
    let (cluster, dir) = (Cluster::start(1), tempfile::tempdir().unwrap());
    run_kvctl_ok(&cluster, "put k v");
    let leftovers = ["default", "other"].map(|keyspace| {
        let leftover = dir.path().join(format!(".unfinished-{keyspace}"));
        fs::create_dir(&leftover).unwrap();
        let file = File::create(leftover.join(format!("{keyspace}.00001.0.jsonl.zst"))).unwrap();
        file.set_modified(UNIX_EPOCH).unwrap();
        leftover
    });
    let backups = [(); 3].map(|()| create_backup(&cluster, dir.path(), &[]));
    let file = list_data_files(&backups[1]).pop().unwrap();
    let partial = backups[1].join(".partial");
    fs::rename(&file, &partial).unwrap();
    let prune = format!("backup prune {} --keep-last 2 --yes -o name", dir.path().display());
    assert_exit_code(&run_kvctl(&cluster, &prune), 11);
    assert_eq!(list_existing(&backups), [0, 1, 2]);
    assert_eq!(list_existing(&leftovers), [0, 1]);

    fs::rename(&partial, &file).unwrap();
    let names = run_kvctl_ok(&cluster, &prune);
    let deleted = Vec::from_iter(names.lines().map(|name| dir.path().join(name)));
    assert_eq!(deleted, [leftovers[0].clone(), backups[0].clone()]);
    assert_eq!(list_existing(&backups), [1, 2]);
    assert_eq!(list_existing(&leftovers), [1], "no backup supersedes the other keyspace");
}

#[test(needs(PRELOAD))]
fn backup_from_a_wrong_clock_does_not_affect_later_backups() {
    let (cluster, dir) = (Cluster::start(1), tempfile::tempdir().unwrap());
    let (shim, at) = (Shim::build(cluster.dir()), dir.path().display());
    let run_on_day = |day: i64, line: &str| {
        let mut command = cluster.kvctl(&Vec::from_iter(line.split(' ')));
        for (name, value) in shim.clock_offset_seconds_env(day * 86_400) {
            command = command.with_env(name, &value);
        }
        to_string_lossy(&run_ok(command))
    };
    let back_up = |day: i64| {
        run_kvctl_ok(&cluster, &format!("put k day{day}"));
        dir.path().join(run_on_day(day, &format!("backup create {at} -o name")).trim())
    };
    let assert_restores = |day: i64, options: &str, expected: &str| {
        run_on_day(day, &format!("backup restore {at} --yes{options}"));
        assert_stored_values(&cluster, "default", "k", &[(expected, 0)]);
    };
    let prune = |days: u32| run_on_day(4, &format!("backup prune {at} --keep-daily {days} --yes"));

    let mut backups = Vec::from([0, 365].map(back_up));
    assert_restores(0, "", "day365");
    let plan = run_kvctl(&cluster, &format!("backup restore {at} --dry-run"));
    assert_contains(&plan.stderr, ", dated in the future, into cluster");
    let by_time = run_kvctl(&cluster, &format!("backup restore {at} --yes -q --at 0s"));
    assert_stored_values(&cluster, "default", "k", &[("day0", 0)]);

    backups.extend([1, 2, 3].map(back_up));
    prune(4);
    assert_eq!(list_existing(&backups), [0, 1, 2, 3, 4]);
    assert_restores(4, " --at 36h", "day2");
    assert_restores(4, "", "day3");
    assert_restores(400, "", "day3");
    assert_contains(&by_time.stderr, "is dated in the future");
    prune(3);
    assert_eq!(list_existing(&backups), [2, 3, 4]);
}

#[test(needs(PRELOAD))]
fn backup_from_a_clock_that_is_behind_gets_the_date_of_the_cluster() {
    let (cluster, dir) = (Cluster::start(1), tempfile::tempdir().unwrap());
    create_backup(&cluster, dir.path(), &[]);
    let mut create =
        cluster.kvctl(&["backup", "create", dir.path().to_str().unwrap(), "-o", "name"]);
    for (name, value) in Shim::build(cluster.dir()).clock_offset_seconds_env(-365 * 86_400) {
        create = create.with_env(name, &value);
    }
    let started_ms = super::now_ms();
    let backup = dir.path().join(to_string_lossy(&run_ok(create)).trim());
    let manifest = parse_json_output(&fs::read(backup.join("manifest.json")).unwrap());
    let made_at_ms = manifest["made_at_ms"].as_u64().unwrap();
    assert!((started_ms..=super::now_ms()).contains(&made_at_ms), "{manifest}");
}
