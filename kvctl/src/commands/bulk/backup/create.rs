//! `backup create`: reads each keyspace partition by partition, with limited concurrency. A
//! partition that exists in an earlier backup is backed up incrementally.

use super::ListedBackup;
use super::catalog::{StoredBackup, warn_about_future};
use super::dating::SKEW_MAX_MS;
use super::diff::{FileKeys, PartitionDiff};
use super::files::BackupFiles;
use super::manifest::{
    Coverage, KeyspaceBackup, KeyspaceSettings, Manifest, PartitionBackup, RedisMapping,
};
use super::records::{self, DataFileWriter};
use super::storage::{ARCHIVED, Draft, format_backup_id, run_blocking};
use super::throttle::Throttle;
use crate::command::{Properties, Run};
use crate::commands::cluster::ring::fetch_layout;
use crate::commands::data::gaps::describe_gaps;
use crate::commands::data::scan::{FullScan, ScanFilter};
use crate::commands::data::sources::{self, Generations, Source};
use crate::config::Settings;
use crate::connection::{Connection, RetryPolicy, Route, server_timeout_ms};
use crate::error::Failure;
use crate::exit::Exit;
use crate::key;
use crate::output::progress::{Progress, ProgressTotals};
use crate::output::{Schema, print_note};
use crate::time::{format_rfc3339, now_ms};
use crate::value::verify_checksum;
use bytes::Bytes;
use clap::Args;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use proto::format::{hex, size};
use proto::natural;
use proto::v1::{
    ClusterView, GetManyRequest, GetOutcome, GetReply, KeyspaceView, ScanItem, ScanReply,
    get_outcome,
};
use std::collections::{BTreeSet, HashSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

const SCHEMA: Schema = Schema::enveloped::<Vec<super::BackupJson>>("kvctl.backup.create/v1");

/// Number of keys per scan page.
const PAGE_KEYS: u32 = 1024;

/// Maximum number of keys per batch get.
const GET_KEYS: usize = 256;

/// Maximum number of data files per partition. A partition that has reached the limit is backed up
/// in full instead of incrementally.
const FILES_MAX: usize = 8;

/// Back up the cluster to a directory or to S3. Exits with code 12 if some data could not be
/// read
#[derive(Debug, Args)]
#[command(after_help = "\
Backs up all keyspaces unless --keyspace is given. If DIR contains an earlier backup of the cluster,
only the changes since that backup are read from the cluster. Each backup is self-contained.
Every region is read unless --consistency local or --local-region is given.

If DIR is s3://BUCKET/PREFIX, set AWS_REGION for Amazon S3, or AWS_ENDPOINT_URL for another service.
Credentials come from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or from an IAM role.

Examples:
  kvctl backup create backups
  kvctl backup create default-backups --keyspace default --full")]
pub(crate) struct CreateBackupArgs {
    /// Directory or s3://BUCKET/PREFIX in which to store the backup. A missing directory is
    /// created
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// Create a full backup instead of an incremental one
    #[arg(long)]
    full: bool,
}

impl Run for CreateBackupArgs {
    const PROPERTIES: Properties = super::TRANSFER;
    const SCHEMAS: &[Schema] = &[SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let (dir, is_full) = (self.dir.as_path(), self.full);
        let catalog = super::open_catalog(settings, dir)?;
        let view = connection.fetch_overview().await?;
        let (local_ms, cluster_ms) = (now_ms(), view.observed_at_ms);
        warn_about_clock_skew(settings, local_ms, cluster_ms);
        let keyspaces = select_keyspaces(settings, &view)?;
        let layout = fetch_layout(connection).await?;
        let sources = sources::plan(settings, connection, &view, &layout, keyspaces).await?;
        let (storage, cluster_id) = (Arc::clone(&catalog.storage), hex(&view.id));
        let begin = run_blocking(move || {
            let writer = catalog.storage.open_writer()?;
            let history = catalog.read_history()?;
            let previous =
                if is_full { None } else { catalog.find_newest(&history, &cluster_id)? };
            let now_ms = now_ms();
            let date =
                history.date_new_backup(now_ms, cluster_ms + now_ms.saturating_sub(local_ms));
            let new = writer.begin_backup(date.made_at_ms)?;
            Ok((writer, previous, new, date))
        });
        // The writer holds the directory's lock until the backup is finished.
        let (_writer, previous, new, date) = begin.await.map_err(mark_not_created)?;
        let mut manifest = Manifest::new(view.name.clone(), hex(&view.id), new.made_at_ms());
        warn_about_future(settings, &date.misdated);
        manifest.misdated_backups = date.misdated;
        let (pages, throttle) = (FullScan::new(connection), Throttle::new(&view));
        let (mut progress, mut tally) =
            (Progress::new(settings, "backup", None), ProgressTotals::default());
        let mut generations = Generations::default();
        let mut failures = Vec::new();
        let mut missing = BTreeSet::new();
        for Source { keyspace, partitions, locality, local_region, gaps } in sources {
            let policy = KeyspaceSettings::from_keyspace(&keyspace);
            connection.set_locality(locality);
            let generation =
                generations.fetch(connection, &policy.name).await.map_err(mark_not_created)?;
            let copy = KeyspaceCopier {
                settings: &Settings { keyspace: policy.name.clone(), ..settings.clone() },
                connection,
                pages: &pages,
                throttle: &throttle,
                new: &new,
                before: previous
                    .as_ref()
                    .and_then(|previous| find_previous_keyspace_backup(previous, &policy)),
                group_separator: policy.group_by.bytes().next(),
                is_complete: AtomicBool::new(true),
            };
            let mut partitions = tokio::select! {
                partitions = copy.copy_partitions(partitions, &mut progress, &mut tally) => partitions,
                never = throttle.run_control_loop(connection) => never,
            };
            let mut problem = (!gaps.is_empty()).then(|| describe_gaps(&gaps));
            match generations.fetch(connection, &policy.name).await {
                Ok(current) if current == generation => {}
                Ok(_) => {
                    partitions = Ok(Vec::new());
                    problem = Some("it was truncated or deleted during the backup".to_owned());
                }
                Err(failure) => partitions = partitions.and(Err(failure)),
            }
            if partitions.is_err() {
                progress.finish();
            }
            let is_covered = copy.is_complete.into_inner() && problem.is_none();
            let coverage = if is_covered {
                local_region.map_or(Coverage::Complete, Coverage::Local)
            } else {
                Coverage::Incomplete
            };
            failures.extend(problem.map(|why| incomplete_keyspace_error(&policy.name, why)));
            missing.extend(gaps);
            let partitions = partitions.map_err(mark_not_created)?;
            let mapped =
                layout.redis_databases.iter().filter(|database| database.keyspace == policy.name);
            let redis_databases = mapped.map(RedisMapping::from_wire).collect();
            manifest.keyspaces.push(KeyspaceBackup {
                policy,
                complete: Some(coverage == Coverage::Complete),
                coverage: Some(coverage),
                partitions,
                redis_databases,
            });
        }
        let seconds = progress.finish().as_secs_f64();
        // The backup's own reads can reveal a loss.
        let latest = connection.fetch_overview().await;
        if view.keys_may_be_missing || latest.is_ok_and(|latest| latest.keys_may_be_missing) {
            for keyspace in &mut manifest.keyspaces {
                (keyspace.complete, keyspace.coverage) = (Some(false), Some(Coverage::Incomplete));
            }
            failures.push(damaged_cluster_error());
        }
        missing.extend(pages.unavailable_nodes().unwrap_or_default());
        let existing = view.keyspaces.iter().filter_map(|view| Some(&view.keyspace.as_ref()?.name));
        let omitted = existing.filter(|name| !manifest.has_keyspace(name)).cloned().collect();
        manifest.omitted_keyspaces = Some(omitted);
        manifest.update_format();
        manifest.missing = missing.into_iter().collect();
        manifest.complete = manifest.coverage() == Coverage::Complete;
        manifest.finished_at_ms = Some((now_ms() + date.clock_lag_ms).max(manifest.made_at_ms));
        let manifest = run_blocking(move || new.commit(&manifest).map(|()| manifest)).await?;
        record_backup(settings, connection, &manifest).await;
        let id = format_backup_id(manifest.made_at_ms);
        let files = BackupFiles::new(&storage, &id);
        let found =
            StoredBackup { id, files, manifest, corrupt_manifest: None, skipped: Vec::new() };
        super::print_backups(
            settings,
            SCHEMA.name,
            &[ListedBackup { stored: found, absent_files: 0 }],
        )?;
        print_note(
            settings,
            &format!(
                "backed up {}, {} in {seconds:.1} s ({} read from the cluster)",
                proto::format::counted(tally.keys, "key"),
                size(tally.bytes),
                size(tally.source_bytes)
            ),
        );
        failures.extend(pages.incomplete_error("backup"));
        Ok(failures.iter().map(|it| it.report(settings.error_format())).max().unwrap_or(Exit::Ok))
    }
}

fn warn_about_clock_skew(settings: &Settings, local_ms: u64, cluster_ms: u64) {
    if local_ms.abs_diff(cluster_ms) <= SKEW_MAX_MS {
        return;
    }
    let [local, cluster] = [local_ms, cluster_ms].map(format_rfc3339);
    let warning = format!(
        "warning: the time is {local} on this machine, but {cluster} in the cluster; correct the \
         wrong clock, because retention and --at depend on the backup's date"
    );
    print_note(&Settings { quiet: false, ..settings.clone() }, &warning);
}

/// Reports the completely covered keyspaces to the cluster. The backup is valid even if this fails.
async fn record_backup(settings: &Settings, connection: &Connection, manifest: &Manifest) {
    let complete = manifest.keyspaces.iter().filter(|it| it.coverage == Some(Coverage::Complete));
    let request = proto::v1::RecordBackupRequest {
        keyspaces: complete.map(|it| it.policy.name.clone()).collect(),
        duration_ms: now_ms().max(manifest.end_ms()).saturating_sub(manifest.made_at_ms),
    };
    if !request.keyspaces.is_empty()
        && let Err(failure) =
            connection.call("recording the backup", RetryPolicy::Read, |_| request.clone()).await
    {
        print_note(
            settings,
            &format!(
                "warning: the backup was created, but the cluster did not record it: {}",
                failure.summary()
            ),
        );
    }
}

fn incomplete_keyspace_error(keyspace: &str, why: String) -> Failure {
    Failure::new(
        Exit::Partial,
        "INCOMPLETE",
        format!("the backup of keyspace {keyspace} may be missing keys or values"),
    )
    .why(why)
    .state("the backup was kept, and is marked as incomplete")
    .advice("run the command again when the cluster is healthy\nkvctl status")
}

fn damaged_cluster_error() -> Failure {
    Failure::new(Exit::Partial, "INCOMPLETE", "the backup may be missing keys or values")
        .why("the cluster reports that keys may be missing after a data loss")
        .state("the backup was kept, and is marked as incomplete")
        .advice(
            "restore the missing keys from an earlier backup, and clear the warning\nkvctl status",
        )
}

fn mark_not_created(failure: Failure) -> Failure {
    failure.state("the backup was not created; earlier backups are unaffected")
}

/// Returns the keyspaces to back up: the one given with `--keyspace`, or all of them.
fn select_keyspaces(settings: &Settings, view: &ClusterView) -> Result<Vec<KeyspaceView>, Failure> {
    let name = |view: &KeyspaceView| view.keyspace.clone().unwrap_or_default().name;
    let mut keyspaces = view.keyspaces.clone();
    if settings.has_keyspace_flag {
        keyspaces.retain(|keyspace| name(keyspace) == settings.keyspace);
    }
    if keyspaces.is_empty() {
        let message = format!("keyspace {} does not exist", settings.keyspace);
        return Err(Failure::new(Exit::NotFound, "KEYSPACE_UNKNOWN", message)
            .advice("kvctl keyspaces list"));
    }
    natural::sort_by_name(&mut keyspaces, |view| {
        view.keyspace.as_ref().map_or("", |keyspace| &keyspace.name)
    });
    Ok(keyspaces)
}

/// Returns an earlier backup and its manifest entry for a keyspace.
fn find_previous_keyspace_backup<'a>(
    previous: &'a StoredBackup,
    policy: &KeyspaceSettings,
) -> Option<(&'a StoredBackup, &'a KeyspaceBackup)> {
    let mut kept = previous.manifest.keyspaces.iter();
    Some((previous, kept.find(|kept| kept.policy.name == policy.name)?))
}

fn build_filter(partition: u32) -> ScanFilter {
    ScanFilter { partition: Some(partition), limit: PAGE_KEYS, ..ScanFilter::default() }
}

/// Copies one keyspace from the cluster into a new backup.
struct KeyspaceCopier<'a> {
    settings: &'a Settings,
    connection: &'a Connection,
    pages: &'a FullScan<'a>,
    throttle: &'a Throttle,
    new: &'a Arc<dyn Draft>,
    before: Option<(&'a StoredBackup, &'a KeyspaceBackup)>,
    group_separator: Option<u8>,
    is_complete: AtomicBool,
}

impl KeyspaceCopier<'_> {
    async fn copy_partitions(
        &self,
        count: u32,
        progress: &mut Progress,
        tally: &mut ProgressTotals,
    ) -> Result<Vec<PartitionBackup>, Failure> {
        let (mut waiting, mut copying) = (0..count, FuturesUnordered::new());
        let mut parts = Vec::new();
        loop {
            let free_slots = self.throttle.concurrency().saturating_sub(copying.len());
            copying.extend(
                waiting.by_ref().take(free_slots).map(|number| self.copy_partition(number)),
            );
            let Some(copied) = copying.next().await else { break };
            let (part, read) = copied?;
            tally.keys += part.keys;
            tally.bytes += part.value_bytes;
            tally.source_bytes += read;
            progress.show(tally);
            if !part.files.is_empty() {
                parts.push(part);
            }
        }
        proto::sort::by_key(&mut parts, |part| part.partition);
        Ok(parts)
    }

    /// Backs up one partition. Returns its manifest entry and the number of value bytes read.
    async fn copy_partition(&self, number: u32) -> Result<(PartitionBackup, u64), Failure> {
        let earlier = self.before.and_then(|(backup, kept)| {
            let part = kept.partitions.iter().find(|part| part.partition == number)?;
            Some((backup, part))
        });
        if let Some((backup, part)) = earlier
            && let Some(copied) = self.copy_incrementally(backup, part).await?
        {
            return Ok(copied);
        }
        let mut part = PartitionBackup { partition: number, ..PartitionBackup::default() };
        let mut file = None;
        self.for_each_page(number, |items| {
            for item in items {
                self.write_key(&mut file, &mut part, &item.key, &item.siblings, &item.context)?;
            }
            Ok(())
        })
        .await?;
        self.finish_file(file, &mut part).await?;
        let read = part.value_bytes;
        Ok((part, read))
    }

    /// Scans a partition and calls `on_page` for each page of keys.
    async fn for_each_page(
        &self,
        partition: u32,
        mut on_page: impl FnMut(Vec<ScanItem>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let (filter, mut cursor) = (build_filter(partition), Bytes::new());
        loop {
            let page = self.fetch_page(&filter, &cursor).await?;
            on_page(page.items)?;
            if page.next.is_empty() {
                return Ok(());
            }
            cursor = page.next;
        }
    }

    async fn fetch_page(&self, filter: &ScanFilter, cursor: &Bytes) -> Result<ScanReply, Failure> {
        let asked = Instant::now();
        let mut page = self.pages.fetch_page(self.settings, filter, cursor).await?;
        let pause = self.throttle.pause_after(asked.elapsed());
        if !pause.is_zero() {
            tokio::time::sleep(pause).await;
        }
        page.items.retain(|item| !item.siblings.is_empty());
        self.is_complete.fetch_and(page.complete, Ordering::Relaxed);
        Ok(page)
    }

    /// Compares a partition with its earlier backup. Also returns whether enough replicas responded
    /// for every page.
    async fn compare_partition(
        &self,
        backup: &StoredBackup,
        earlier: &PartitionBackup,
    ) -> Result<(PartitionDiff, bool), Failure> {
        let (source, files, separator) =
            (backup.files.clone(), earlier.files.clone(), self.group_separator);
        let mut diff = run_blocking(move || {
            let open = |file| Ok(Box::new(records::read_fingerprints(&source, file)?) as FileKeys);
            PartitionDiff::new(files.iter().map(open), separator)
        })
        .await?;
        let filter = ScanFilter { keys_only: true, ..build_filter(earlier.partition) };
        let (mut next, mut is_complete) = (Some(Bytes::new()), true);
        while let Some(cursor) = next.filter(|_| diff.is_usable()) {
            let page = self.fetch_page(&filter, &cursor).await?;
            is_complete &= page.complete;
            next = Some(page.next).filter(|next| !next.is_empty());
            let is_last = next.is_none();
            diff = run_blocking(move || {
                diff.compare(page.items)?;
                if is_last {
                    diff.finish()?;
                }
                Ok(diff)
            })
            .await?;
        }
        Ok((diff, is_complete))
    }

    /// Writes a key's values to the partition's data file, creating the file on first use.
    fn write_key(
        &self,
        file: &mut Option<DataFileWriter>,
        part: &mut PartitionBackup,
        key: &[u8],
        siblings: &[proto::v1::Sibling],
        context: &[u8],
    ) -> Result<(), Failure> {
        // Report a corrupt value and continue, because a partial backup is better than none.
        if let Some(failure) = siblings.iter().find_map(|it| verify_checksum(key, it).err()) {
            failure.report(self.settings.error_format());
            self.mark_incomplete();
            return Ok(());
        }
        self.get_or_create_writer(file, part)?.write_key(key, siblings, context)?;
        part.keys += 1;
        part.value_bytes += siblings.iter().map(|it| it.value.len() as u64).sum::<u64>();
        Ok(())
    }

    /// Marks the backup as incomplete because a key could not be backed up.
    fn mark_incomplete(&self) {
        self.is_complete.store(false, Ordering::Relaxed);
        self.pages.record_missing([]);
    }

    fn get_or_create_writer<'f>(
        &self,
        file: &'f mut Option<DataFileWriter>,
        part: &PartitionBackup,
    ) -> Result<&'f mut DataFileWriter, Failure> {
        let writer = match file.take() {
            Some(writer) => writer,
            None => {
                let (keyspace, at) = (&self.settings.keyspace, part.files.len());
                let name = format!("{keyspace}.{:05}.{at}.jsonl.zst", part.partition);
                DataFileWriter::new(&**self.new, name)?
            }
        };
        Ok(file.insert(writer))
    }

    /// Stores the partition's new data file, if there is one, and adds it to the manifest entry.
    async fn finish_file(
        &self,
        file: Option<DataFileWriter>,
        part: &mut PartitionBackup,
    ) -> Result<(), Failure> {
        let Some(file) = file else { return Ok(()) };
        let new = Arc::clone(self.new);
        part.files.push(run_blocking(move || file.finish(&*new)).await?);
        Ok(())
    }

    /// Backs up a partition incrementally. Reuses the partition's data files from an earlier backup
    /// and writes the changes made since that backup to a new file. Returns `None` if the partition
    /// needs a full backup instead.
    async fn copy_incrementally(
        &self,
        backup: &StoredBackup,
        earlier: &PartitionBackup,
    ) -> Result<Option<(PartitionBackup, u64)>, Failure> {
        if earlier.files.len() >= FILES_MAX {
            return Ok(None);
        }
        let (diff, is_complete) = match self.compare_partition(backup, earlier).await {
            // A corrupt or archived file cannot be reused, so back up the partition in full.
            Err(failure) if matches!(failure.code(), "BACKUP_DAMAGED" | ARCHIVED) => {
                return Ok(None);
            }
            compared => compared?,
        };
        if !diff.is_usable() {
            return Ok(None);
        }
        let PartitionDiff { gone, changed, unchanged: mut same, .. } = diff;
        // If most keys have changed, a full copy costs little more, and releases the obsolete
        // values.
        let deleted = if is_complete { gone.len() } else { 0 };
        if (changed.len() + deleted) as u64 > same.keys {
            return Ok(None);
        }
        same.partition = earlier.partition;
        same.files.clone_from(&earlier.files);
        let (new, id, files) = (Arc::clone(self.new), backup.id.clone(), earlier.files.clone());
        run_blocking(move || files.iter().try_for_each(|file| new.reuse_file(&id, file))).await?;
        let (mut part, mut file, mut read) = (same, None, 0);
        if !is_complete {
            // Keys absent from an incomplete page may still exist, so keep them.
            part.keys += gone.len() as u64;
            // A get would fail without a quorum, whereas a scan returns the available copies.
            let changed: HashSet<Bytes> = changed.into_iter().collect();
            self.for_each_page(earlier.partition, |items| {
                read += items.iter().flat_map(|it| &it.siblings).map(|it| it.size).sum::<u64>();
                items.iter().filter(|it| changed.contains(&it.key)).try_for_each(|it| {
                    self.write_key(&mut file, &mut part, &it.key, &it.siblings, &it.context)
                })
            })
            .await?;
            self.finish_file(file, &mut part).await?;
            return Ok(Some((part, read)));
        }
        for key in &gone {
            self.get_or_create_writer(&mut file, &part)?.write_deletion(key)?;
        }
        for keys in changed.chunks(GET_KEYS) {
            let mut keys = keys.to_vec();
            while !keys.is_empty() {
                let outcomes = self.get_many(&keys).await?;
                let asked = keys.drain(..outcomes.len().clamp(1, keys.len()));
                for (key, outcome) in asked.zip(outcomes) {
                    let Some(reply) = self.extract_reply(&key, outcome) else { continue };
                    read += reply.siblings.iter().map(|it| it.value.len() as u64).sum::<u64>();
                    if reply.siblings.is_empty() {
                        self.get_or_create_writer(&mut file, &part)?.write_deletion(&key)?;
                    } else {
                        self.write_key(
                            &mut file,
                            &mut part,
                            &key,
                            &reply.siblings,
                            &reply.context,
                        )?;
                    }
                }
            }
        }
        self.finish_file(file, &mut part).await?;
        Ok(Some((part, read)))
    }

    async fn get_many(&self, keys: &[Bytes]) -> Result<Vec<GetOutcome>, Failure> {
        // The keys belong to one partition.
        let key = keys.first().map_or(&[][..], |key| key);
        let route = Route::Key { keyspace: &self.settings.keyspace, key };
        let reply =
            self.connection.call_routed("get many keys", RetryPolicy::Read, route, |budget| {
                GetManyRequest {
                    keyspace: self.settings.keyspace.clone(),
                    keys: keys.to_vec(),
                    r: None,
                    timeout_ms: server_timeout_ms(budget),
                    ..Default::default()
                }
            });
        reply.await.map(|reply| reply.outcomes)
    }

    /// Extracts the reply from the outcome of a get. If the get failed, prints the error, marks the
    /// backup as incomplete and returns `None`.
    fn extract_reply(&self, key: &Bytes, outcome: GetOutcome) -> Option<GetReply> {
        let detail = match outcome.outcome {
            Some(get_outcome::Outcome::Found(reply)) => return Some(reply),
            Some(get_outcome::Outcome::Failed(detail)) => detail,
            None => proto::v1::ErrorDetail::default(),
        };
        let status = proto::error::status(&detail);
        Failure::from_status(&status, &format!("get {}", key::to_display_string(key)))
            .report(self.settings.error_format());
        self.mark_incomplete();
        None
    }
}
