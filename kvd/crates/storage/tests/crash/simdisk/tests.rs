//! Tests of the simulated disk.

use crate::simdisk::{EIO, ENOSPC, SimDisk};
use kvd_storage::disk::Disk;
use std::collections::BTreeSet;
use test_support::rng::Rng;

/// Writes `data` at the start of a file.
fn write_file(disk: &SimDisk, name: &str, data: &[u8]) {
    disk.open(name).unwrap().write_at(0, data).unwrap();
}

fn sync_file(disk: &SimDisk, name: &str) {
    disk.open(name).unwrap().sync().unwrap();
    disk.sync_directory().unwrap();
}

/// Simulates many power losses and returns every distinct outcome for the contents of the file
/// `name`. An outcome of `None` means that the file was lost.
fn collect_contents_after_power_loss(
    name: &str,
    prepare: impl Fn(&SimDisk),
) -> BTreeSet<Option<Vec<u8>>> {
    let lose = |seed| {
        let disk = SimDisk::new(seed);
        prepare(&disk);
        let left = disk.simulate_power_loss(&mut Rng::new(seed));
        assert!(disk.list().is_err(), "the old handle must fail after a power loss");
        let there = left.list().unwrap().contains(&name.to_owned());
        there.then(|| left.file_contents(name))
    };
    (0..300).map(lose).collect()
}

#[test]
fn synced_data_survives_and_unsynced_sectors_may_be_lost() {
    let (old, new) = (vec![1; 1024], vec![2; 1024]);
    let left = collect_contents_after_power_loss("f", |disk| {
        write_file(disk, "f", &old);
        sync_file(disk, "f");
        write_file(disk, "f", &new);
    });
    let sectors = |first: u8, second: u8| Some([[first; 512], [second; 512]].concat());
    let all = [sectors(1, 1), sectors(1, 2), sectors(2, 1), sectors(2, 2)];
    assert_eq!(left, BTreeSet::from(all), "each sector must be entirely old or entirely new");
    let left = collect_contents_after_power_loss("f", |disk| {
        write_file(disk, "f", &new);
        sync_file(disk, "f");
    });
    assert_eq!(left, BTreeSet::from([Some(new)]));
}

#[test]
fn unsynced_append_may_be_lost_or_read_as_zeros() {
    let left = collect_contents_after_power_loss("f", |disk| {
        write_file(disk, "f", &[1; 512]);
        sync_file(disk, "f");
        disk.open("f").unwrap().write_at(512, &[2; 512]).unwrap();
    });
    let short = Some(vec![1; 512]);
    let grown = |second: u8| Some([[1; 512], [second; 512]].concat());
    assert_eq!(left, BTreeSet::from([short, grown(0), grown(2)]));
}

#[test]
fn unsynced_rename_may_be_lost() {
    let left = |synced: bool| {
        collect_contents_after_power_loss("new", |disk| {
            write_file(disk, "old", b"x");
            sync_file(disk, "old");
            disk.rename("old", "new").unwrap();
            if synced {
                disk.sync_directory().unwrap();
            }
        })
    };
    let there = Some(b"x".to_vec());
    assert_eq!(left(true), BTreeSet::from([there.clone()]));
    assert_eq!(left(false), BTreeSet::from([None, there]));
}

#[test]
fn ignored_or_failed_sync_loses_data_but_a_process_kill_does_not() {
    let lost = |prepare: fn(&SimDisk)| {
        let left = collect_contents_after_power_loss("f", |disk| {
            write_file(disk, "f", &[0; 512]);
            sync_file(disk, "f");
            prepare(disk);
        });
        left.contains(&Some(vec![0; 512]))
    };
    assert!(lost(|disk| {
        disk.set_ignore_syncs(true);
        write_file(disk, "f", &[1; 512]);
        sync_file(disk, "f");
    }));
    // A later successful sync does not recover the data that a failed sync dropped.
    assert!(lost(|disk| {
        write_file(disk, "f", &[1; 512]);
        disk.fail_syncs("f", 0, EIO);
        let error = disk.open("f").unwrap().sync().unwrap_err();
        assert_eq!(error.raw_os_error(), Some(EIO));
        disk.clear_faults();
        sync_file(disk, "f");
    }));
    let disk = SimDisk::new(1);
    write_file(&disk, "f", b"cached");
    let disk = disk.restart();
    assert_eq!(disk.file_contents("f"), b"cached");
}

#[test]
fn power_loss_tears_a_write_at_a_sector_boundary() {
    let left = collect_contents_after_power_loss("f", |disk| {
        write_file(disk, "f", &[1; 1536]);
        sync_file(disk, "f");
        disk.crash_after(0);
        assert!(disk.open("f").unwrap().write_at(0, &[2; 1536]).is_err());
    });
    let first_written = left.iter().flatten().filter(|bytes| bytes[0] == 2).count();
    assert!(left.len() >= 4 && first_written > 0, "{}", left.len());
    assert!(left.iter().flatten().all(|bytes| bytes.len() == 1536));
}

#[test]
fn full_disk_accepts_only_the_part_of_a_write_that_fits() {
    let disk = SimDisk::new(1);
    write_file(&disk, "f", &[1; 8192]);
    disk.set_capacity(12 * 1024);
    let file = disk.open("f").unwrap();
    file.write_at(0, &[2; 8192]).unwrap(); // overwriting needs no additional space
    let error = file.write_at(8192, &[3; 8192]).unwrap_err();
    assert_eq!(error.raw_os_error(), Some(ENOSPC));
    assert_eq!(disk.used_bytes(), 12 * 1024);
}
