//! The `kvd salvage` command, which lets a damaged data directory start when that is not provably safe.

use crate::config::{Config, Flags, SalvageFlags};
use crate::server;
use anyhow::{Context, ensure};
use kvd_core::membership::data_loss::{self, Marker};
use kvd_storage::damage::DamageLog;
use kvd_storage::disk::{Disk, Preallocation, RealDisk};
use kvd_storage::identity::{DataDirectory, DirectoryError, STORE_DIR};
use kvd_storage::wal::SEGMENT_BYTES;
use kvd_storage::{OpenError, Store};
use std::collections::BTreeSet;
use std::io::{self, Write};
use std::sync::Arc;

/// Runs the command. It opens no network connections.
pub(crate) fn run(SalvageFlags { data_dir }: SalvageFlags) -> anyhow::Result<()> {
    let (path, store_dir) = (data_dir.display().to_string(), data_dir.join(STORE_DIR));
    ensure!(store_dir.is_dir(), "cannot salvage {path}: it is not a kvd data directory");
    let disk: Arc<dyn Disk> =
        Arc::new(RealDisk::new(&store_dir)?.with_preallocation(Preallocation::Minimal));
    let mut out = io::stdout();

    let damage = DamageLog::open(Arc::clone(&disk))?;
    let read_owner = || kvd_storage::read_owner(Arc::clone(&disk));
    if DataDirectory::recreate_identity(&data_dir, &damage, read_owner)? {
        writeln!(out, "recreated {path}/identity.toml")?;
    }
    damage.forget_rebuilds()?;

    let config = Config::resolve(Flags { data_dir: Some(data_dir), ..Flags::default() })?;
    let (mut directory, store) = open_without_missing_files(&config, &disk)?;
    if let Some(reason) = store.damage().reason_for(Marker::Unconfirmed) {
        directory.apply(store.damage(), data_loss::Write::Clear(Marker::Unconfirmed), "")?;
        writeln!(out, "accepted the loss of unreadable records: {reason}")?;
    }
    store.close().context("failed to close the store; check the disk and run the command again")?;

    let next = if directory.has_lost_data() {
        "start the node, which recovers its data from any other replicas, and then check for \
         missing keys: kvctl status"
    } else {
        "no data loss was found; start the node"
    };
    Ok(writeln!(out, "{next}")?)
}

/// Opens the store. A missing file is replaced with an unreadable one, so that its shard is rebuilt.
fn open_without_missing_files(
    config: &Config,
    disk: &Arc<dyn Disk>,
) -> anyhow::Result<(DataDirectory, Store)> {
    let mut replaced = BTreeSet::new();
    loop {
        let error = match server::open_store(config, || Ok(Arc::clone(disk)), SEGMENT_BYTES) {
            Ok(opened) => return Ok(opened),
            Err(error) => error,
        };
        let Some(OpenError::Directory(DirectoryError::DatabaseMissing(_, name))) =
            error.downcast_ref()
        else {
            return Err(error);
        };
        if !replaced.insert(name.clone()) {
            return Err(error);
        }
        let file = disk.open(name)?;
        file.write_at(0, b"missing")?;
        file.sync()?;
        disk.sync_directory()?;
        writeln!(io::stdout(), "continuing without {STORE_DIR}/{name}")?;
    }
}
