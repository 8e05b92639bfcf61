//! Tests for boot IDs, incarnations, the data-loss flag and the format of the identity file.

use super::*;
use crate::disk::RealDisk;
use kvd_core::membership::data_loss::Marker;
use std::sync::Arc;

fn open_damage_log(path: &Path) -> Arc<DamageLog> {
    DamageLog::open(Arc::new(RealDisk::new(&path.join(STORE_DIR)).unwrap())).unwrap()
}

/// Simulates a node startup in which the database contains the clean-shutdown marker `mark`.
fn simulate_start(path: &Path, mark: Option<u128>) -> DataDirectory {
    let mut directory = DataDirectory::open(path).unwrap();
    let boot_ids = directory.identity.lives.clone();
    let boot_ids = boot_ids.iter().map(|boot_id| u128::from_str_radix(boot_id, 16).ok());
    let boot_ids = Vec::from_iter(boot_ids);
    let boot_id = directory.begin_boot(&open_damage_log(path), mark, &boot_ids).unwrap();
    directory.finish_boot(boot_id).unwrap();
    directory
}

#[test]
fn older_boot_id_in_the_database_is_detected_as_data_loss() {
    let dir = tempfile::tempdir().unwrap();
    let open = || DataDirectory::open(dir.path()).unwrap();
    drop(open());
    let damage = open_damage_log(dir.path());
    let killed = open().begin_boot(&damage, None, &[None, None]).unwrap();
    let mut first = open();
    let boot_id = first.begin_boot(&damage, None, &[Some(killed), None]).unwrap();
    assert!(!first.has_lost_data(), "a crash during the first boot is not data loss");
    first.finish_boot(boot_id).unwrap();
    drop(first);
    let first = boot_id;
    // A crash while the second boot ID is being written to the shards is not data loss.
    let second = open().begin_boot(&damage, None, &[Some(first), Some(first)]).unwrap();
    let mut third = open();
    let boot_id = third.begin_boot(&damage, None, &[Some(second), Some(first)]).unwrap();
    assert!(!third.has_lost_data());
    third.finish_boot(boot_id).unwrap();
    drop(third);
    for older in [Some(second), None] {
        let mut directory = open();
        let next = directory.begin_boot(&damage, None, &[Some(boot_id), older]).unwrap();
        assert!(directory.has_lost_data(), "a shard has boot ID {older:?}");
        directory.finish_boot(next).unwrap();
        drop(directory);
        assert!(open().has_lost_data(), "the flag must persist until it is cleared");
        open().apply(&damage, Write::ClearFlag, "").unwrap();
        open().finish_boot(boot_id).unwrap();
    }
}

#[test]
fn wiped_node_keeps_its_uid_and_starts_a_new_incarnation() {
    let dir = tempfile::tempdir().unwrap();
    let first = simulate_start(dir.path(), None);
    let (uid, incarnation) = (first.uid(), first.incarnation());
    drop(first);
    let mut wiped = DataDirectory::open(dir.path()).unwrap();
    let damage = open_damage_log(dir.path());
    wiped.mark_wiped(&damage).unwrap();
    assert!(wiped.is_new(), "the state must survive a crash at this point");
    let begun = wiped.incarnation();
    wiped.begin_boot(&damage, None, &[None]).unwrap();
    assert_eq!((wiped.uid(), wiped.start().count), (uid, 2));
    assert!(wiped.incarnation() == begun && begun != incarnation && wiped.has_lost_data());
    assert_eq!(wiped.resume_incarnation(), None);
}

#[test]
fn incarnation_is_resumed_only_after_a_clean_shutdown() {
    let dir = tempfile::tempdir().unwrap();
    let mut first = simulate_start(dir.path(), None);
    let (uid, incarnation) = (first.uid(), first.incarnation());
    first.record_clean_shutdown(7).unwrap();
    drop(first);
    let mut second = simulate_start(dir.path(), Some(7));
    assert_ne!(second.incarnation(), incarnation, "peers have not confirmed the incarnation yet");
    assert_eq!(second.resume_incarnation(), Some(incarnation));
    assert_eq!((second.uid(), second.incarnation()), (uid, incarnation));
    drop(second); // simulates kill -9
    let mut third = simulate_start(dir.path(), None);
    assert_eq!(third.uid(), uid);
    assert_eq!(third.resume_incarnation(), None);
    assert_ne!(third.incarnation(), incarnation);
    assert_eq!(third.start().count, 3);
}

#[test]
fn mismatched_stop_mark_starts_a_new_incarnation() {
    let dir = tempfile::tempdir().unwrap();
    for (left, found) in [(7, Some(6)), (8, None)] {
        let mut before = simulate_start(dir.path(), None);
        let incarnation = before.incarnation();
        before.record_clean_shutdown(left).unwrap();
        drop(before);
        assert_eq!(
            simulate_start(dir.path(), found).resume_incarnation(),
            None,
            "incarnation {incarnation} was resumed"
        );
    }
    // The reverse case: the database has a stop mark, but the restored identity file does not.
    drop(simulate_start(dir.path(), None));
    assert_eq!(simulate_start(dir.path(), Some(9)).resume_incarnation(), None);
}

#[test]
fn later_start_seen_by_peers_forces_a_new_incarnation() {
    let dir = tempfile::tempdir().unwrap();
    let mut before = simulate_start(dir.path(), None);
    before.record_clean_shutdown(7).unwrap();
    drop(before);
    let mut older = simulate_start(dir.path(), Some(7));
    let announced = older.start();
    older.abandon_previous_incarnation();
    older.apply(&open_damage_log(dir.path()), Write::StartCount(10), "").unwrap();
    let begun = older.incarnation();
    assert_eq!((older.start().count, older.start().incarnation), (10, begun));
    assert_ne!(begun, announced.incarnation);
    assert_eq!(older.resume_incarnation(), None);
    older.record_clean_shutdown(8).unwrap();
    drop(older);
    assert_eq!(
        simulate_start(dir.path(), Some(8)).start().count,
        11,
        "the start count must be persisted"
    );
}

#[test]
fn loss_is_known_only_if_all_its_causes_are() {
    let (known, unknown) = (Damage::UnreadableValues, Damage::ReplacedFiles);
    for causes in [[known, known], [known, unknown], [unknown, known], [unknown, unknown]] {
        let dir = tempfile::tempdir().unwrap();
        for cause in causes {
            let mut directory = simulate_start(dir.path(), None);
            directory.record_damage(&open_damage_log(dir.path()), cause, "test").unwrap();
        }
        let is_known = open_damage_log(dir.path()).is_set(Marker::KnownKeys);
        assert_eq!(is_known, !causes.contains(&unknown), "{causes:?}");
    }
}

#[test]
fn flag_is_unchanged_after_a_failed_write() {
    let dir = tempfile::tempdir().unwrap();
    let mut directory = simulate_start(dir.path(), None);
    let damage = open_damage_log(dir.path());
    let obstacle = dir.path().join("identity.toml.new");
    for (write, is_set) in [(Write::SetFlag, true), (Write::ClearFlag, false)] {
        fs::create_dir(&obstacle).unwrap();
        assert!(directory.apply(&damage, write, "").is_err());
        assert_ne!(directory.has_lost_data(), is_set);

        fs::remove_dir(&obstacle).unwrap();
        directory.apply(&damage, write, "").unwrap();
        drop(directory);
        directory = DataDirectory::open(dir.path()).unwrap();
        assert_eq!(directory.has_lost_data(), is_set);
    }
}

#[test]
fn replaced_incarnation_is_the_one_that_is_resumed() {
    let dir = tempfile::tempdir().unwrap();
    simulate_start(dir.path(), None).record_clean_shutdown(7).unwrap();
    let mut directory = simulate_start(dir.path(), Some(7));
    let (announced, replaced) = (directory.start(), directory.replace_incarnation());
    assert_eq!((directory.start(), directory.resume_incarnation()), (announced, None));
    directory.record_clean_shutdown(8).unwrap();
    drop(directory);
    assert_eq!(simulate_start(dir.path(), Some(8)).resume_incarnation(), Some(replaced));
}

/// Checks compatibility against the sample files in `kvd/tests/formats`, which must never
/// change.
#[test]
fn older_identity_formats_are_read_and_upgraded() {
    let identity = IdentityFile {
        format: BASE_FORMAT,
        uid: "82f5894678cbc30cc23f7bb21190e9be".into(),
        incarnation: "36ad8ed443a323ce5aed81514b54f986".into(),
        starts: 2,
        stop_mark: Some("5b0e3a1d7c42f986e2f1a90b8d37c614".into()),
        born: true,
        lives: Vec::new(),
        lost_data: false,
    };
    let boot_ids = vec!["07f2c1b4e95d4a60b1c88e3f5a9d2604".into()];
    let newer = IdentityFile { lives: boot_ids, lost_data: true, ..identity.clone() };
    let v1 = include_str!("../../../../tests/formats/identity-v1.toml");
    let v2 = include_str!("../../../../tests/formats/identity-v2.toml");
    let v3 = include_str!("../../../../tests/formats/identity-v3.toml");
    let v4 = include_str!("../../../../tests/formats/identity-v4.toml");
    for (sample, identity) in [(v1, &identity), (v2, &newer), (v3, &newer), (v4, &newer)] {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join(IDENTITY_FILE);
        fs::write(&file, sample).unwrap();
        assert_eq!(read_identity(dir.path()).unwrap().as_ref(), Some(identity));
        DataDirectory::open(dir.path()).unwrap().write_identity().unwrap();
        let written = fs::read_to_string(&file).unwrap();
        let (_, rest) = sample.split_once('\n').unwrap();
        assert_eq!(written, format!("format = 4\n{rest}"));
    }
}

#[test]
fn an_active_protocol_level_changes_only_the_format_version() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join(IDENTITY_FILE);
    fs::write(&file, include_str!("../../../../tests/formats/identity-v4.toml")).unwrap();
    let mut directory = DataDirectory::open(dir.path()).unwrap();
    assert_eq!(directory.protocol_level(), BASE_LEVEL);
    directory.set_protocol_level(Level(3)).unwrap();
    drop(directory);
    let v5 = include_str!("../../../../tests/formats/identity-v5.toml");
    assert_eq!(fs::read_to_string(&file).unwrap(), v5);
    let mut directory = DataDirectory::open(dir.path()).unwrap();
    assert_eq!(directory.protocol_level(), Level(3));
    directory.set_protocol_level(Level(4)).unwrap();
    drop(directory);
    let v6 = include_str!("../../../../tests/formats/identity-v6.toml");
    assert_eq!(fs::read_to_string(&file).unwrap(), v6);
    assert_eq!(simulate_start(dir.path(), None).protocol_level(), Level(4));
}

#[test]
fn inherited_descriptor_does_not_keep_the_directory_locked() {
    let dir = tempfile::tempdir().unwrap();
    let _inherited = simulate_start(dir.path(), None).lock.try_clone().unwrap();
    assert!(DataDirectory::open(dir.path()).is_ok());
}

#[test]
fn locked_directory_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let _held = simulate_start(dir.path(), None);
    assert!(matches!(DataDirectory::open(dir.path()), Err(DirectoryError::Locked(_))));
}

#[test]
fn directory_with_unrelated_files_is_rejected_and_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("thesis.tex"), "years of work").unwrap();
    assert!(matches!(DataDirectory::open(dir.path()), Err(DirectoryError::NotDataDirectory(..))));
    assert_eq!(fs::read_to_string(dir.path().join("thesis.tex")).unwrap(), "years of work");
}

#[test]
fn directory_with_only_lost_and_found_is_accepted() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("lost+found")).unwrap();
    drop(simulate_start(dir.path(), None));
    DataDirectory::open(dir.path()).unwrap();
}

#[test]
fn corrupt_or_newer_identity_file_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    drop(simulate_start(dir.path(), None));
    let file = dir.path().join(IDENTITY_FILE);
    let newer = fs::read_to_string(&file).unwrap().replace("format = 4", "format = 99");
    fs::write(&file, newer).unwrap();
    assert!(matches!(
        DataDirectory::open(dir.path()),
        Err(DirectoryError::Format { found: 99, .. })
    ));
    fs::write(&file, "nonsense").unwrap();
    assert!(matches!(DataDirectory::open(dir.path()), Err(DirectoryError::Corrupt(..))));
}
