//! The recovery steps that precede the opening of a damaged store.

use crate::damage::{DamageLog, REBUILDS_MAX};
use crate::disk::Disk;
use crate::identity::{BASE_LEVEL, DataDirectory, DirectoryError, RUN_FILES_LEVEL, STORE_DIR};
use crate::shards::rebuild::{self, Loss};
use crate::shards::{SHARDS, ShardError, ShardFiles, shard_file_name};
use kvd_core::id::Uid;
use kvd_core::membership::data_loss::Damage;
use kvd_core::membership::feature::Level;
use std::io;
use std::sync::Arc;

/// The reason why a damaged shard was not rebuilt.
pub(super) enum RebuildError {
    /// An operator must decide. Contains the damage, the obstacle and the procedure.
    Refused(String),
    Shard(ShardError),
    Directory(DirectoryError),
}

impl From<io::Error> for RebuildError {
    fn from(error: io::Error) -> Self {
        Self::Shard(error.into())
    }
}

impl From<DirectoryError> for RebuildError {
    fn from(error: DirectoryError) -> Self {
        Self::Directory(error)
    }
}

/// Rebuilds every shard that has been reported as damaged.
pub(super) fn rebuild_damaged_shards(
    directory: &mut DataDirectory,
    files: &ShardFiles,
    damage: &DamageLog,
) -> Result<(), RebuildError> {
    while let Some((index, reason)) = damage.next_pending() {
        if index < SHARDS && !directory.is_new() {
            rebuild_shard(directory, files, damage, index, &reason)?;
        }
        damage.finish_rebuild(index)?;
    }
    Ok(())
}

fn rebuild_shard(
    directory: &mut DataDirectory,
    files: &ShardFiles,
    damage: &DamageLog,
    index: usize,
    reason: &str,
) -> Result<(), RebuildError> {
    let (name, path) = (shard_file_name(index), directory.path().display().to_string());
    let reason = if reason.is_empty() { format!("{name} is damaged") } else { reason.to_owned() };
    let refuse = |obstacle: String| {
        RebuildError::Refused(format!(
            "cannot rebuild {path}/{STORE_DIR}/{name} ({reason}): {obstacle}"
        ))
    };
    if !damage.may_rebuild(index, &name)? {
        return Err(refuse(format!(
            "it has already been rebuilt {REBUILDS_MAX} times, so the disk or the memory may be \
             failing; no data was discarded; replace the node; to retry instead, move any \
             {STORE_DIR}/damaged-*-* files elsewhere and run: kvd salvage --data-dir {path}"
        )));
    }

    tracing::warn!(file = name, why = reason, "rebuilding a damaged database file");
    let loss = rebuild::build(files, index).map_err(|error| match error {
        ShardError::DiskFull(error) => refuse(format!(
            "{error}; no data was discarded; free enough disk space for a copy of the file and its \
             sorted runs, and start the node again"
        )),
        error => RebuildError::Shard(error),
    })?;

    // The rebuilt file looks intact, so the loss must be durable before that file is in place.
    if loss != Loss::Nothing {
        directory.discard_stop_mark();
    }
    match loss {
        Loss::Nothing => {}
        Loss::Contents => directory.record_damage(damage, Damage::UnreadableValues, &reason)?,
        Loss::Keys => directory.record_damage(damage, Damage::UnreadableKeys, &reason)?,
    }
    rebuild::install(files, index, loss)?;
    tracing::warn!(file = name, lost = ?loss, "rebuilt a damaged database file");
    Ok(())
}

/// Returns the node that owns the store on `disk`, and the lowest protocol level at which the store can
/// have been written. Returns `None` unless all readable shards name the same node.
pub fn read_owner(disk: Arc<dyn Disk>) -> Option<(Uid, Level)> {
    let damage = DamageLog::open(Arc::clone(&disk)).ok()?;
    let owners =
        (0..SHARDS).filter_map(|index| rebuild::read_owner(&*disk, &damage, index).ok()?);
    let (uids, manifests): (Vec<Uid>, Vec<bool>) = owners.unzip();
    let level = if manifests.contains(&true) { RUN_FILES_LEVEL } else { BASE_LEVEL };
    uids.first().filter(|first| uids.iter().all(|uid| uid == *first)).map(|uid| (*uid, level))
}
