//! Lists the backups in a storage location, and selects the one that a command uses.

use super::dating::{Clusters, History};
use super::files::BackupFiles;
use super::manifest::{self, CorruptFile, Coverage, Manifest};
use super::storage::{
    ARCHIVED, Storage, StoredFile, UNFINISHED_PREFIX, describe_damage, format_backup_id,
    is_archived, is_backup_id, parse_backup_id,
};
use crate::advice;
use crate::args::BackupSelector;
use crate::config::Settings;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::print_note;
use crate::time::format_rfc3339;
use proto::shell::quoted;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A backup in storage, with its parsed manifest.
pub(super) struct StoredBackup {
    pub id: String,
    pub files: BackupFiles,
    pub manifest: Manifest,
    /// Details of the corrupt file, if only one of the backup's two manifest copies could be read.
    pub corrupt_manifest: Option<CorruptFile>,
    /// The newer, unfinished backups that were skipped to select this one.
    pub skipped: Vec<String>,
}

/// The contents of a backup's directory.
pub(super) enum Entry {
    Committed(Box<StoredBackup>),
    /// The files of a backup whose creation, replication or deletion has not finished.
    Unfinished(Vec<StoredFile>),
    /// A backup whose manifest is lost or corrupt.
    Unreadable(Failure),
    /// A backup whose manifest is in archive storage.
    Archived(Failure),
}

pub(super) fn warn_about_unfinished(settings: &Settings, id: &str) {
    let cause = "it is still being written or copied, or a command was interrupted";
    print_note(settings, &format!("warning: ignoring unfinished backup {id}: {cause}"));
}

/// Warns, even with `--quiet`, about backups that are dated in the future.
pub(super) fn warn_about_future(settings: &Settings, ids: &[String]) {
    let unmuted = Settings { quiet: false, ..settings.clone() };
    for id in ids {
        let effect = "--at cannot select it; check the clock of the machine that created it";
        print_note(&unmuted, &format!("warning: backup {id} is dated in the future, so {effect}"));
    }
}

impl StoredBackup {
    fn read(id: String, files: BackupFiles) -> Result<Self, Failure> {
        let (manifest, corrupt_manifest) = files.read_manifest()?;
        Ok(Self { id, files, manifest, corrupt_manifest, skipped: Vec::new() })
    }

    pub(super) fn print_warnings(&self, settings: &Settings) {
        self.skipped.iter().for_each(|id| warn_about_unfinished(settings, id));
        if let Some(CorruptFile { file, problem }) = &self.corrupt_manifest {
            let path = self.files.path_of(file);
            print_note(
                settings,
                &format!("warning: ignoring corrupt {}: {problem}", path.display()),
            );
        }
    }

    pub(super) fn warn_about_omitted_regions(&self, settings: &Settings) {
        let keyspaces = self.manifest.keyspaces.iter();
        for warning in keyspaces.filter_map(|it| self.manifest.describe_omitted_regions(it)) {
            print_note(settings, &format!("warning: {warning}"));
        }
    }

    /// Restricts the backup to one keyspace, or returns it unchanged if `keyspace` is `None`.
    /// Returns `None` if the backup does not contain the keyspace.
    pub(super) fn filter_by_keyspace(mut self, keyspace: Option<&str>) -> Option<Self> {
        let Some(keyspace) = keyspace else { return Some(self) };
        self.manifest.keyspaces.retain(|kept| kept.policy.name == keyspace);
        if self.manifest.keyspaces.first()?.complete == Some(true) {
            self.manifest.complete = true;
            self.manifest.missing.clear();
        }
        Some(self)
    }

    /// Returns whether this is a complete backup of the keyspaces that `other` covers.
    fn can_replace(&self, other: &Self) -> bool {
        let (own, other) = (&self.manifest, &other.manifest);
        own.coverage() != Coverage::Incomplete
            && other.keyspaces.iter().all(|keyspace| own.has_keyspace(&keyspace.policy.name))
    }

    /// Fails if the backup is incomplete. `can_force` is true if the error should suggest
    /// `--force=incomplete`. `alternative` is a complete backup that the error should suggest.
    pub(super) fn check_complete(
        &self,
        exit: Exit,
        can_force: bool,
        alternative: Option<&StoredBackup>,
    ) -> Result<(), Failure> {
        let Manifest { missing, cluster, .. } = &self.manifest;
        if self.manifest.coverage() != Coverage::Incomplete {
            return Ok(());
        }
        let mut reason =
            "part of the data could not be read when the backup was created".to_owned();
        if !missing.is_empty() {
            reason += &format!("; damaged or unavailable nodes: {}", missing.join(", "));
        }
        let mut advice = match alternative {
            Some(complete) => {
                format!(
                    "choose the previous complete backup with --backup {}",
                    quoted(&complete.id)
                )
            }
            None => "choose a complete backup with --backup".to_owned(),
        };
        if can_force {
            advice += ", or accept that keys may be missing or stale\n";
            advice += &advice::format_rerun_command("--force=incomplete");
        }
        let message = format!("backup {} of cluster {cluster} is incomplete", self.id);
        Err(Failure::new(exit, "BACKUP_INCOMPLETE", message)
            .why(reason)
            .state("nothing was changed")
            .advice(advice)
            .field("missing", missing.clone().into()))
    }
}

/// The conditions that a backup must meet. The newest backup that meets all of them is selected.
#[derive(Clone, Default)]
pub(super) struct BackupQuery {
    pub name: Option<String>,
    /// A keyspace that the backup must contain. The result is restricted to this keyspace.
    pub keyspace: Option<String>,
    /// The time by which the backup must have finished, in Unix milliseconds.
    pub finished_by_ms: Option<u64>,
    pub skips_incomplete: bool,
    /// A prefix of the ID of the cluster that the backup must belong to.
    pub cluster_id: Option<String>,
}

impl BackupQuery {
    /// Creates a query for the `--backup`, `--cluster-id` and `--keyspace` options.
    pub(super) fn new(settings: &Settings, selector: &BackupSelector) -> Self {
        let keyspace = settings.has_keyspace_flag.then(|| settings.keyspace.clone());
        let (name, cluster_id) = (selector.backup.clone(), selector.cluster_id.clone());
        Self { name, keyspace, cluster_id, ..Self::default() }
    }

    fn apply(&self, stored: StoredBackup) -> Option<StoredBackup> {
        let stored = stored.filter_by_keyspace(self.keyspace.as_deref())?;
        let is_early_enough = self.finished_by_ms.is_none_or(|by| stored.manifest.end_ms() <= by);
        let is_skipped =
            self.skips_incomplete && stored.manifest.coverage() == Coverage::Incomplete;
        let prefix = self.cluster_id.as_deref().unwrap_or_default();
        (is_early_enough && !is_skipped && stored.manifest.cluster_id.starts_with(prefix))
            .then_some(stored)
    }

    /// Returns whether the name alone shows that a backup started too late.
    fn is_too_new(&self, id: &str) -> bool {
        self.finished_by_ms.is_some_and(|by| is_backup_id(id) && *id > *format_backup_id(by))
    }
}

/// Returns the ID of the one cluster whose ID starts with `prefix`, or `None` if there are no
/// readable backups.
pub(super) fn select_cluster(
    clusters: &Clusters,
    prefix: Option<&str>,
) -> Result<Option<String>, Failure> {
    let ids = clusters.iter().map(|(id, _)| id);
    let mut matching = BTreeSet::from_iter(ids.filter(|id| id.starts_with(prefix.unwrap_or(""))));
    let failure = match (matching.len(), prefix) {
        (0, Some(prefix)) if !clusters.is_empty() => {
            let message = format!("there are no backups of cluster {prefix}");
            Failure::new(Exit::NotFound, "BACKUP_UNKNOWN", message)
        }
        (0 | 1, _) => return Ok(matching.pop_first().cloned()),
        _ => Failure::new(
            Exit::Refused,
            "BACKUP_AMBIGUOUS",
            "the backups belong to several clusters",
        ),
    };
    let found = Vec::from_iter(clusters.iter().map(|(id, name)| format!("{name} ({id})")));
    Err(failure
        .why(format!("found backups of {}", found.join(", ")))
        .state("nothing was changed")
        .advice("select one cluster with --cluster-id"))
}

/// The backups in one storage location. All methods block.
#[derive(Clone)]
pub(super) struct Catalog {
    pub storage: Arc<dyn Storage>,
}

impl Catalog {
    /// Reads every manifest to determine the order in which the backups were created.
    pub(super) fn read_history(&self) -> Result<History, Failure> {
        let ids = self.list_ids()?;
        let (mut dates, mut predecessors) = (BTreeMap::new(), BTreeMap::new());
        let mut clusters = Clusters::new();
        for id in &ids {
            match self.inspect(id)? {
                Entry::Committed(stored) => {
                    dates.insert(id.clone(), stored.manifest.made_at_ms);
                    predecessors.insert(id.clone(), stored.manifest.misdated_backups);
                    clusters.insert((stored.manifest.cluster_id, stored.manifest.cluster));
                }
                Entry::Archived(_) => {
                    dates.extend(parse_backup_id(id).map(|date| (id.clone(), date)));
                }
                Entry::Unfinished(_) | Entry::Unreadable(_) => {}
            }
        }
        Ok(History::new(&ids, dates, &predecessors, clusters))
    }

    /// Returns the names of all backups, including unfinished ones, sorted by recorded date.
    fn list_ids(&self) -> Result<Vec<String>, Failure> {
        let mut ids = Vec::new();
        for name in self.storage.list_directories()? {
            // Checking the name ensures that a backup is still recognized after losing its
            // manifest. Otherwise, a restore would skip it and silently use an older backup.
            if is_backup_id(&name) || name.starts_with(UNFINISHED_PREFIX) {
                ids.push((name.clone(), name));
            } else if self.has_manifest(&name)? {
                // The name of a renamed backup says nothing about its age.
                let created = match self.inspect(&name)? {
                    Entry::Committed(stored) => format_backup_id(stored.manifest.made_at_ms),
                    _ => name.clone(),
                };
                ids.push((created, name));
            }
        }
        ids.sort();
        Ok(ids.into_iter().map(|(_, name)| name).collect())
    }

    pub(super) fn read(&self, id: &str) -> Result<StoredBackup, Failure> {
        StoredBackup::read(id.to_owned(), BackupFiles::new(&self.storage, id))
    }

    /// Determines what a directory contains. Fails only if the storage is unavailable.
    pub(super) fn inspect(&self, id: &str) -> Result<Entry, Failure> {
        let read = || match self.read(id) {
            Err(failure) if failure.code() == "BACKUP_DAMAGED" => Ok(Entry::Unreadable(failure)),
            Err(failure) if failure.code() == ARCHIVED => Ok(Entry::Archived(failure)),
            read => read.map(|stored| Entry::Committed(Box::new(stored))),
        };
        if !id.starts_with(UNFINISHED_PREFIX)
            && let entry @ (Entry::Committed(_) | Entry::Archived(_)) = read()?
        {
            return Ok(entry);
        }
        match self.storage.list_files(id) {
            Ok(files) if self.storage.is_unfinished(id, &files)? => Ok(Entry::Unfinished(files)),
            // The manifest may have been written since the first attempt.
            Ok(_) => read(),
            Err(failure) if failure.code() == "FILE" => Ok(Entry::Unreadable(failure)),
            Err(failure) => Err(failure),
        }
    }

    /// Returns the newest backup of a cluster, skipping unreadable and archived backups.
    pub(super) fn find_newest(
        &self,
        history: &History,
        cluster_id: &str,
    ) -> Result<Option<StoredBackup>, Failure> {
        for id in history.ids.iter().rev() {
            if let Entry::Committed(found) = self.inspect(id)?
                && found.manifest.cluster_id == cluster_id
            {
                return Ok(Some(*found));
            }
        }
        Ok(None)
    }

    /// Returns the newest backup with any keys that matches `query`, for each cluster other than
    /// `cluster_id`. The newest backup is first.
    pub(super) fn find_alternatives(
        &self,
        history: &History,
        query: &BackupQuery,
        cluster_id: &str,
    ) -> Result<Vec<StoredBackup>, Failure> {
        let mut found: Vec<StoredBackup> = Vec::new();
        for id in history.ids.iter().rev() {
            let Entry::Committed(stored) = self.inspect(id)? else { continue };
            let Some(stored) = query.apply(*stored) else { continue };
            let cluster = &stored.manifest.cluster_id;
            let is_new = found.iter().all(|other| other.manifest.cluster_id != *cluster);
            if is_new && cluster != cluster_id && stored.manifest.key_count() > 0 {
                found.push(stored);
            }
        }
        Ok(found)
    }

    /// If `stored` is incomplete, returns the last complete backup before it that has the same
    /// cluster and keyspaces. The result is only a suggestion, so storage errors are ignored.
    pub(super) fn find_complete_alternative(
        &self,
        stored: &StoredBackup,
        keyspace: Option<&str>,
    ) -> Option<StoredBackup> {
        if stored.manifest.coverage() != Coverage::Incomplete {
            return None;
        }

        let history = self.read_history().ok()?;
        self.list_earlier(&history, stored)
            .filter_map(|earlier| earlier.filter_by_keyspace(keyspace))
            .find(|earlier| earlier.can_replace(stored))
    }

    /// Returns the readable backups of the same cluster that precede `stored`, newest first.
    pub(super) fn list_earlier(
        &self,
        history: &History,
        stored: &StoredBackup,
    ) -> impl Iterator<Item = StoredBackup> {
        let ids = history.ids.iter().rev().skip_while(|id| **id != stored.id).skip(1);
        ids.filter_map(|id| self.read(id).ok())
            .filter(|earlier| earlier.manifest.cluster_id == stored.manifest.cluster_id)
    }

    /// Returns whether the location is the directory of one backup rather than a directory of
    /// backups.
    pub(super) fn is_single_backup(&self) -> Result<bool, Failure> {
        Ok(self.has_manifest("")?
            || is_backup_id(&self.location_name()) && self.storage.list_directories().is_ok())
    }

    /// Selects a backup. An unreadable manifest ends the search with an error, because skipping it
    /// could silently select older data than the user expects.
    pub(super) fn find(&self, query: &BackupQuery) -> Result<StoredBackup, Failure> {
        if let Some(name) = &query.name {
            let mut ids = self.list_ids()?;
            ids.retain(|id| id == name);
            return self.find_among(ids, query);
        }
        if self.is_single_backup()? {
            let id = self.location_name();
            let stored = StoredBackup::read(id.clone(), BackupFiles::new(&self.storage, ""))?;
            let Manifest { cluster_id, cluster, .. } = &stored.manifest;
            let clusters = Clusters::from([(cluster_id.clone(), cluster.clone())]);
            select_cluster(&clusters, query.cluster_id.as_deref())?;
            return query.apply(stored).ok_or_else(|| self.no_match_error(query, &[id]));
        }
        self.find_in(&self.read_history()?, query)
    }

    /// Selects one of the backups in `history`, as [`Self::find`] does. Fails unless the query
    /// identifies one cluster.
    pub(super) fn find_in(
        &self,
        history: &History,
        query: &BackupQuery,
    ) -> Result<StoredBackup, Failure> {
        select_cluster(&history.clusters, query.cluster_id.as_deref())?;
        self.find_among(history.ids.clone(), query)
    }

    fn find_among(
        &self,
        mut ids: Vec<String>,
        query: &BackupQuery,
    ) -> Result<StoredBackup, Failure> {
        let mut skipped = Vec::new();
        for id in ids.iter().rev().filter(|id| !query.is_too_new(id)) {
            let stored = match self.inspect(id)? {
                Entry::Committed(stored) => StoredBackup { skipped: skipped.clone(), ..*stored },
                Entry::Unreadable(failure) | Entry::Archived(failure) => return Err(failure),
                Entry::Unfinished(_) => {
                    skipped.push(id.clone());
                    continue;
                }
            };
            if let Some(stored) = query.apply(stored) {
                return Ok(stored);
            }
        }
        ids.retain(|id| !skipped.contains(id));
        Err(self.no_match_error(query, &ids))
    }

    fn has_manifest(&self, directory: &str) -> Result<bool, Failure> {
        for name in [manifest::NAME, manifest::COPY_NAME] {
            match self.storage.open(directory, name) {
                Ok(_) => return Ok(true),
                Err(error) if is_archived(&error) => return Ok(true),
                Err(error) => drop(describe_damage(error)?),
            }
        }
        Ok(false)
    }

    fn location_name(&self) -> String {
        let location = self.storage.location();
        location.file_name().unwrap_or(location.as_os_str()).to_string_lossy().into_owned()
    }

    fn no_match_error(&self, query: &BackupQuery, candidates: &[String]) -> Failure {
        let location = self.storage.location().to_string_lossy();
        let (code, message) = match (candidates, query) {
            ([], BackupQuery { name: Some(name), .. }) => {
                ("BACKUP_UNKNOWN", format!("{location} does not contain backup {name}"))
            }
            ([_, ..], BackupQuery { finished_by_ms: Some(by), keyspace, .. }) => {
                let kind = if query.skips_incomplete { "complete backup" } else { "backup" };
                let of = String::from_iter(keyspace.iter().map(|it| format!(" of keyspace {it}")));
                let by = format_rfc3339(*by);
                ("BACKUP_UNKNOWN", format!("{location} has no {kind}{of} that finished by {by}"))
            }
            ([id], BackupQuery { keyspace: Some(keyspace), .. }) => {
                ("KEYSPACE_UNKNOWN", format!("backup {id} does not contain keyspace {keyspace}"))
            }
            ([_, ..], BackupQuery { keyspace: Some(keyspace), .. }) => {
                ("KEYSPACE_UNKNOWN", format!("{location} has no backup of keyspace {keyspace}"))
            }
            _ => ("BACKUP_UNKNOWN", format!("{location} contains no backups")),
        };
        let list = format!("kvctl backup list {}", quoted(&location));
        Failure::new(Exit::NotFound, code, message).state("nothing was changed").advice(list)
    }
}

#[cfg(test)]
mod tests {
    use super::super::manifest::{KeyspaceBackup, KeyspaceSettings};
    use super::super::storage;
    use super::*;
    use proto::v1::Keyspace;
    use std::path::Path;
    use std::time::Duration;

    fn open_catalog(path: &Path) -> Catalog {
        Catalog { storage: storage::open(path, Duration::ZERO).unwrap() }
    }

    /// Adds a backup of one empty keyspace that takes 5 ms.
    fn add_backup(catalog: &Catalog, at_ms: u64, cluster: &str, keyspace: &str, complete: bool) {
        let keyspace = Keyspace { name: keyspace.to_owned(), ..Keyspace::default() };
        let policy = KeyspaceSettings::from_keyspace(&keyspace);
        let manifest = Manifest {
            complete,
            finished_at_ms: Some(at_ms + 5),
            keyspaces: vec![KeyspaceBackup {
                policy,
                complete: None,
                coverage: None,
                partitions: Vec::new(),
                redis_databases: Vec::new(),
            }],
            ..Manifest::new("test".to_owned(), cluster.to_owned(), at_ms)
        };
        let writer = catalog.storage.open_writer().unwrap();
        writer.begin_backup(at_ms).unwrap().commit(&manifest).unwrap();
    }

    #[test]
    fn newest_matching_backup_is_selected() {
        let dir = tempfile::tempdir().unwrap();
        let catalog = open_catalog(dir.path());
        let find =
            |query| catalog.find(&query).map(|it| it.manifest.made_at_ms).map_err(|it| it.code());
        let any = BackupQuery::default;
        assert_eq!(find(any()), Err("BACKUP_UNKNOWN"));
        add_backup(&catalog, 10, "c2", "a", true);
        add_backup(&catalog, 20, "c1", "a", true);
        add_backup(&catalog, 30, "c1", "b", true);
        add_backup(&catalog, 40, "c1", "b", false);
        add_backup(&catalog, 50, "c2", "b", true);

        let of = |cluster: &str| BackupQuery { cluster_id: Some(cluster.to_owned()), ..any() };
        assert_eq!(find(any()), Err("BACKUP_AMBIGUOUS"));
        assert_eq!(find(of("c")), Err("BACKUP_AMBIGUOUS"));
        assert_eq!([find(of("c1")), find(of("c2"))], [Ok(40), Ok(50)]);
        assert_eq!(find(BackupQuery { name: Some(format_backup_id(20)), ..any() }), Ok(20));
        assert_eq!(find(BackupQuery { keyspace: Some("a".into()), ..of("c1") }), Ok(20));
        assert_eq!(
            find(BackupQuery { keyspace: Some("z".into()), ..of("c1") }),
            Err("KEYSPACE_UNKNOWN")
        );
        let at = |by, cluster: &str| BackupQuery {
            finished_by_ms: Some(by),
            skips_incomplete: true,
            ..of(cluster)
        };
        assert_eq!(find(at(34, "c1")), Ok(20), "a backup that was still running must be skipped");
        assert_eq!(find(at(35, "c1")), Ok(30));
        assert_eq!(find(at(99, "c1")), Ok(30));
        assert_eq!(find(BackupQuery { skips_incomplete: false, ..at(99, "c1") }), Ok(40));
        assert_eq!(find(at(19, "c1")), Err("BACKUP_UNKNOWN"), "c1 has backups of its own");
        assert_eq!(find(at(99, "new")), Err("BACKUP_UNKNOWN"));
        let history = catalog.read_history().unwrap();
        assert_eq!(catalog.find_newest(&history, "c1").unwrap().unwrap().manifest.made_at_ms, 40);
        assert!(catalog.find_newest(&history, "new").unwrap().is_none());
        let single = open_catalog(&dir.path().join(format_backup_id(30)));
        assert_eq!(single.find(&any()).unwrap().id, format_backup_id(30));

        std::fs::create_dir(dir.path().join(format_backup_id(36))).unwrap();
        assert_eq!(find(at(35, "c1")), Ok(30));
        assert_eq!(find(at(39, "c1")), Err("BACKUP_DAMAGED"));
    }
}
