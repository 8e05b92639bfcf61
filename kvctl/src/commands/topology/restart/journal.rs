//! Records the progress of a rolling restart in a file, so that it can be resumed.

use super::RestartNodesArgs;
use crate::advice::format_rerun_command;
use crate::config::Settings;
use crate::error::Failure;
use crate::exit::Exit;
use proto::format::hex;
use proto::v1::ClusterView;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

#[derive(Serialize, Deserialize)]
pub(super) struct Journal {
    #[serde(skip)]
    path: PathBuf,
    /// Excludes other runs that use the same state file.
    #[serde(skip)]
    _lock: Option<File>,
    cluster_id: String,
    /// Identifies this restart to the cluster, so that `--resume` can take over its reservation.
    #[serde(default)]
    pub(super) reservation_id: String,
    /// The selected nodes, by name.
    pub(super) entries: BTreeMap<String, Entry>,
}

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct Entry {
    pub(super) stage: Stage,
    /// The start time of the process to replace, or 0 if the node was down.
    pub(super) started_at_ms: u64,
    /// The end of the hold that this restart has placed, or 0.
    pub(super) held_until_ms: u64,
    /// Whether an operator had drained the node before the restart began.
    pub(super) was_drained: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Stage {
    #[default]
    Pending,
    /// The node may be held or drained, and the command has not succeeded yet.
    Started,
    /// The command has succeeded.
    Executed,
    Done,
}

impl Journal {
    /// Loads the journal for `--resume`, and otherwise creates an empty one in memory.
    pub(super) fn open(
        settings: &Settings,
        view: &ClusterView,
        args: &RestartNodesArgs,
    ) -> Result<Self, Failure> {
        let cluster_id = hex(&view.id);
        let directory = settings.seeds.as_deref().and_then(Path::parent).unwrap_or(Path::new("."));
        let path = args
            .state_file
            .clone()
            .unwrap_or_else(|| directory.join(format!("restart-{cluster_id}.json")));
        let _lock = if args.dry_run { None } else { Some(lock(&path)?) };
        let saved =
            match fs::read(&path) {
                Err(error) if error.kind() == ErrorKind::NotFound => None,
                Err(error) => return Err(Failure::file(&path, &error)),
                Ok(bytes) => {
                    let saved = serde_json::from_slice::<Self>(&bytes)
                        .ok()
                        .filter(|it| it.cluster_id == cluster_id);
                    let what =
                        format!("{} is not a state file for cluster {}", path.display(), view.name);
                    Some(saved.ok_or_else(|| {
                        Failure::usage(what).advice("choose another --state-file")
                    })?)
                }
            };
        let random = getrandom::u64().map_err(|error| Failure::internal(error.to_string()))?;
        let reservation_id = format!("{random:016x}");
        match saved {
            // An older release has written the file.
            Some(saved) if args.resume && saved.reservation_id.is_empty() => {
                Ok(Self { path, _lock, reservation_id, ..saved })
            }
            Some(saved) if args.resume => Ok(Self { path, _lock, ..saved }),
            None if args.resume => Err(Failure::usage("there is no rolling restart to resume")
                .why(format!("{} does not exist", path.display()))),
            Some(saved)
                if !args.dry_run && saved.entries.values().any(|it| it.stage != Stage::Pending) =>
            {
                Err(Failure::new(
                    Exit::Conflict,
                    "RESTART_UNFINISHED",
                    "an earlier rolling restart has not finished",
                )
                .state("nothing was changed")
                .advice(format!(
                    "resume it, or delete {} to start again\n{}",
                    path.display(),
                    format_rerun_command("--resume")
                )))
            }
            _ => Ok(Self { path, _lock, cluster_id, reservation_id, entries: BTreeMap::new() }),
        }
    }

    pub(super) fn entry(&mut self, node: &str) -> &mut Entry {
        self.entries.entry(node.to_owned()).or_default()
    }

    pub(super) fn save(&self) -> Result<(), Failure> {
        let write = || proto::file::write(&self.path, &serde_json::to_vec(self)?, 0o600);
        write().map_err(|error| Failure::file(&self.path, &error))
    }

    pub(super) fn remove(self) -> Result<(), Failure> {
        fs::remove_file(&self.path).map_err(|error| Failure::file(&self.path, &error))
    }
}

/// Locks a file next to the journal, because each save replaces the journal itself.
fn lock(journal: &Path) -> Result<File, Failure> {
    let mut path = journal.as_os_str().to_owned();
    path.push(".lock");
    let failed = |error| Failure::file(Path::new(&path), &error);
    journal.parent().map_or(Ok(()), fs::create_dir_all).map_err(failed)?;
    let file = File::options().create(true).append(true).open(&path).map_err(failed)?;
    match file.try_lock() {
        Err(TryLockError::WouldBlock) => Err(Failure::new(
            Exit::Conflict,
            "RESTART_UNFINISHED",
            "a rolling restart is in progress",
        )
        .why(format!("another process is using {}", journal.display()))
        .state("nothing was changed")
        .advice("wait for that process to finish")),
        Err(TryLockError::Error(error)) if error.kind() != ErrorKind::Unsupported => {
            Err(failed(error))
        }
        _ => Ok(file),
    }
}
