//! `backup prune`: deletes the backups that the retention rules do not keep.

mod retention;

use super::catalog::{Catalog, Entry, select_cluster};
use super::storage::{StorageWriter, is_backup_id, list_absent_files, run_blocking};
use super::verify;
use crate::command::{CHANGE, Properties, Run};
use crate::config::Settings;
use crate::confirm::{ConfirmationPrompt, confirm};
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::table::Table;
use crate::output::{ClusterName, CommandResult, Envelope, Schema, print_note};
use crate::time::now_ms;
use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Args, value_parser};
use proto::format::counted;
use retention::{Candidate, KeepReason, Retention};
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

const SCHEMA: Schema = Schema::enveloped::<Vec<PruneDecision>>("kvctl.backup.prune/v1");

/// The JSON output of `backup prune` for one backup.
#[derive(Debug, JsonSchema, Serialize)]
struct PruneDecision {
    backup: String,
    /// The backup's cluster, if its manifest is readable.
    #[serde(skip_serializing_if = "Option::is_none")]
    cluster: Option<ClusterName>,
    /// Whether the backup was deleted, or would be deleted without `--dry-run`.
    delete: bool,
    /// `newest`, `keep-last`, `keep-daily`, `not-superseded`, `other-cluster`, `renamed`,
    /// `unreadable`, `archived` or `unfinished` for a backup that is kept, and `superseded` or
    /// `abandoned` for one that is deleted.
    reason: &'static str,
}

const NEWEST: &str = "newest";

const DAMAGE_ADVICE: &str = "if the backup is still being copied or replicated, repeat the command \
                             later; otherwise, remove the backup and create a new one";

/// The decision for every backup, oldest first, and the errors of the unreadable backups.
#[derive(Default)]
struct Plan {
    decisions: Vec<PruneDecision>,
    unreadable: Vec<Failure>,
    /// The backups that the retention rules keep.
    retained: Vec<String>,
}

impl Plan {
    fn list_deleted(&self) -> Vec<String> {
        self.decisions.iter().filter(|it| it.delete).map(|it| it.backup.clone()).collect()
    }
}

/// Delete old backups
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("retention").required(true).multiple(true))]
#[command(after_help = "\
A backup is kept if any rule selects it for any of its keyspaces. The newest complete backup and
backups in progress are never deleted.

Examples:
  kvctl backup prune backups --keep-last 3 --keep-daily 14 --dry-run
  kvctl backup prune backups --keep-last 1 --yes")]
pub(crate) struct PruneArgs {
    /// Directory or s3://BUCKET/PREFIX that holds the backups
    #[arg(value_name = "DIR")]
    pub dir: PathBuf,
    /// Keep the N newest complete backups
    #[arg(long, value_name = "N", group = "retention", value_parser = value_parser!(u32).range(1..))]
    pub keep_last: Option<u32>,
    /// Keep the newest complete backup of each of the last N days (UTC) that have one
    #[arg(long, value_name = "N", group = "retention", value_parser = value_parser!(u32).range(1..))]
    pub keep_daily: Option<u32>,
    /// Prune only the backups of the cluster whose ID starts with ID. Required if DIR holds backups
    /// of several clusters [default: the profile's cluster_id]
    #[arg(long, value_name = "ID", value_parser = NonEmptyStringValueParser::new())]
    pub cluster_id: Option<String>,
    /// Succeed if DIR does not exist or has no backups of the cluster
    #[arg(long)]
    pub if_exists: bool,
    /// Show which backups would be deleted, without deleting them
    #[arg(long)]
    pub dry_run: bool,
}

impl Run for PruneArgs {
    const PROPERTIES: Properties = CHANGE;
    const SCHEMAS: &[Schema] = &[SCHEMA];

    async fn run(self, settings: &Settings, _: &Connection) -> Result<Exit, Failure> {
        if settings.has_keyspace_flag {
            return Err(Failure::usage("backup prune does not support --keyspace")
                .why("it deletes whole backups, and applies the retention rules to every keyspace")
                .state("nothing was changed"));
        }
        let is_absent = |failure: &Failure| match failure.code() {
            "BACKUP_UNKNOWN" => true,
            "FILE" => self.dir.try_exists().is_ok_and(|exists| !exists),
            _ => false,
        };
        match prune(settings, &self).await {
            Err(failure) if self.if_exists && is_absent(&failure) => {
                print_note(settings, &format!("no backups were deleted: {failure}"));
                print_plan(settings, &Plan::default()).map(|()| Exit::Ok)
            }
            result => result,
        }
    }
}

async fn prune(settings: &Settings, args: &PruneArgs) -> Result<Exit, Failure> {
    let catalog = super::open_catalog(settings, &args.dir)?;
    let [last, daily] = [args.keep_last, args.keep_daily].map(|it| it.unwrap_or(0) as usize);
    let cluster = args.cluster_id.clone().or_else(|| settings.cluster_id.clone());
    let compute_plan = || {
        let (catalog, cluster) = (catalog.clone(), cluster.clone());
        run_blocking(move || build_plan(&catalog, Retention { last, daily }, cluster.as_deref()))
    };
    let plan = compute_plan().await?;
    let deleted = plan.list_deleted();
    if !deleted.is_empty() {
        verify_newest(&catalog, &plan).await?;
        require_retained(&catalog, &plan).await?;
    }
    if !args.dry_run {
        if !deleted.is_empty() {
            confirm(settings, build_prompt(&plan)).await?;
        }
        // The lock is taken only now, so that an unanswered prompt cannot block scheduled backups.
        let storage = Arc::clone(&catalog.storage);
        let writer = run_blocking(move || storage.open_writer()).await?;
        let still_deletable = BTreeSet::from_iter(compute_plan().await?.list_deleted());
        if !deleted.iter().all(|id| still_deletable.contains(id)) {
            return Err(Failure::new(Exit::Conflict, "PLAN_STALE", "the backups have changed")
                .why("another process changed the backups after this command had listed them")
                .state("nothing was changed")
                .advice("repeat the command"));
        }
        if !deleted.is_empty() {
            // The prompt may have been open for a long time.
            require_retained(&catalog, &plan).await?;
        }
        let ids = deleted.clone();
        run_blocking(move || delete_backups(&*writer, &ids)).await?;
    }
    print_plan(settings, &plan)?;
    let verb = if args.dry_run { "dry run: would delete" } else { "deleted" };
    let total = counted(plan.decisions.len() as u64, "backup");
    print_note(settings, &format!("{verb} {} of {total}", deleted.len()));
    let exits = Vec::from_iter(plan.unreadable.iter().map(|it| it.report(settings.error_format())));
    Ok(Exit::from_outcomes((plan.decisions.len() - exits.len()) as u64, &exits))
}

fn print_plan(settings: &Settings, plan: &Plan) -> Result<(), Failure> {
    let answer = CommandResult {
        envelope: &Envelope::without_cluster(SCHEMA.name, &plan.decisions),
        heading: String::new(),
        table: build_table(plan),
        names: plan.list_deleted().into_iter().collect(),
    };
    answer.print(settings)
}

fn delete_backups(writer: &dyn StorageWriter, ids: &[String]) -> Result<(), Failure> {
    for (index, id) in ids.iter().enumerate() {
        writer.delete_backup(id).map_err(|failure| {
            let deleted =
                String::from_iter(ids[..index].iter().map(|id| format!("deleted {id}; ")));
            let state =
                format!("{deleted}{id} may be partly deleted; the other backups are unaffected");
            failure.state(state).field("deleted", ids[..index].into())
        })?;
    }
    Ok(())
}

fn build_plan(
    catalog: &Catalog,
    retention: Retention,
    cluster: Option<&str>,
) -> Result<Plan, Failure> {
    if catalog.is_single_backup()? {
        let location = catalog.storage.location().display();
        return Err(Failure::usage(format!("{location} is a single backup"))
            .state("nothing was changed")
            .advice("specify the directory that contains the backups"));
    }
    let (mut decisions, mut unreadable, mut readable) = (Vec::new(), Vec::new(), Vec::new());
    let mut unfinished = Vec::new();
    let history = catalog.read_history()?;
    for backup in history.ids.iter().cloned() {
        let (cluster, reason) = match catalog.inspect(&backup)? {
            Entry::Committed(stored) => {
                let manifest = stored.manifest;
                let keyspaces = manifest.keyspaces.iter();
                let keyspaces =
                    keyspaces.map(|it| (it.policy.name.clone(), manifest.coverage_of(it)));
                let is_dated = !history.is_misdated(&backup, now_ms());
                let made_at_ms = is_dated.then_some(manifest.made_at_ms);
                let candidate = Candidate { made_at_ms, keyspaces: keyspaces.collect() };
                let is_renamed = !is_backup_id(&backup);
                readable.extend((!is_renamed).then_some((decisions.len(), candidate)));
                let cluster = ClusterName { name: manifest.cluster, id: manifest.cluster_id };
                (Some(cluster), if is_renamed { "renamed" } else { "other-cluster" })
            }
            Entry::Unfinished(files) => {
                unfinished.push((decisions.len(), files));
                (None, "unfinished")
            }
            Entry::Archived(_) => (None, "archived"),
            Entry::Unreadable(failure) => {
                unreadable.push(failure.state("the backup was kept").advice(""));
                (None, "unreadable")
            }
        };
        decisions.push(PruneDecision { backup, cluster, delete: false, reason });
    }
    let selected = select_cluster(&history.clusters, cluster)?;
    readable.retain(|(index, _)| {
        decisions[*index].cluster.as_ref().map(|it| &it.id) == selected.as_ref()
    });
    let (indexes, candidates): (Vec<usize>, Vec<Candidate>) = readable.into_iter().unzip();
    let mut retained = Vec::new();
    for (index, reason) in indexes.into_iter().zip(retention::apply(retention, &candidates)) {
        retained.extend(reason.map(|_| decisions[index].backup.clone()));
        decisions[index].delete = reason.is_none();
        decisions[index].reason = match reason {
            Some(KeepReason::Newest) => NEWEST,
            Some(KeepReason::Last) => "keep-last",
            Some(KeepReason::Daily) => "keep-daily",
            Some(KeepReason::NotSuperseded) => "not-superseded",
            None => "superseded",
        };
    }
    // Only the manifest identifies the cluster of a backup.
    let is_shared =
        decisions.iter().flat_map(|it| &it.cluster).any(|it| Some(&it.id) != selected.as_ref());
    for (index, files) in unfinished {
        let decision = &mut decisions[index];
        if !is_shared
            && retention::is_abandoned(retention, &candidates, &decision.backup, &files, now_ms())
        {
            decision.delete = true;
            decision.reason = "abandoned";
        }
    }
    Ok(Plan { decisions, unreadable, retained })
}

/// Verifies the newest backups, so that intact backups are not deleted in favor of corrupt ones.
async fn verify_newest(catalog: &Catalog, plan: &Plan) -> Result<(), Failure> {
    for decision in plan.decisions.iter().filter(|it| it.reason == NEWEST) {
        let (catalog, id) = (catalog.clone(), decision.backup.clone());
        let stored = run_blocking(move || catalog.read(&id)).await?;
        verify::require_intact(&stored, DAMAGE_ADVICE).await?;
    }
    Ok(())
}

/// Checks that every retained backup has all its files, including those reused from its base.
async fn require_retained(catalog: &Catalog, plan: &Plan) -> Result<(), Failure> {
    let catalog = catalog.clone();
    let ids = plan.retained.clone();
    let check = run_blocking(move || {
        for id in ids {
            let manifest = catalog.read(&id)?.manifest;
            if let Some(file) =
                list_absent_files(&manifest, &catalog.storage.list_files(&id)?).first()
            {
                let message = format!("retained backup {id} cannot be restored");
                return Err(Failure::new(Exit::NegativeResult, "BACKUP_DAMAGED", message)
                    .why(format!("{} is missing or has the wrong size", file.name))
                    .advice(DAMAGE_ADVICE));
            }
        }
        Ok(())
    });
    check.await.map_err(|failure| failure.state("nothing was changed"))
}

fn build_prompt(plan: &Plan) -> ConfirmationPrompt {
    let count = counted(plan.list_deleted().len() as u64, "backup");
    let deleted = plan.decisions.iter().filter(|decision| decision.delete);
    let cluster = deleted.filter_map(|decision| decision.cluster.as_ref()).next_back();
    let owner = cluster.map(|cluster| format!(" of cluster {} ({:.8})", cluster.name, cluster.id));
    let count = count + &owner.unwrap_or_default();
    let table = build_table(plan).render_aligned(false, false);
    ConfirmationPrompt {
        action: format!("deleting {count}"),
        details: table.lines().map(str::to_owned).collect(),
        prompt: format!("Delete {count}?"),
    }
}

fn build_table(plan: &Plan) -> Table {
    let mut table = Table::new(&["BACKUP", "CLUSTER", "ACTION", "REASON"]);
    for PruneDecision { backup, cluster, delete, reason } in &plan.decisions {
        table.add_row(vec![
            backup.clone().into(),
            cluster.as_ref().map_or("-", |cluster| &cluster.name).to_owned().into(),
            if *delete { "delete" } else { "keep" }.into(),
            (*reason).into(),
        ]);
    }
    table
}
