//! `backup restore`: restores keys into the original cluster or another one.
//!
//! A restore verifies the backup, compares it with the cluster, asks for confirmation and then
//! writes the backed-up values. An exact restore deletes the other keys only after every write has
//! succeeded.

mod changes;
mod compare;
mod delete;
mod differences;
mod limits;
mod mappings;
mod selection;
mod source;
mod spool;

use super::catalog::StoredBackup;
use super::dating::is_future;
use super::manifest::{Coverage, KeyspaceBackup};
use super::records::BackupItems;
use crate::args::{BackupSelector, IntegerOptions, OnConflict, WriteQuorum};
use crate::command::{Properties, Run, TEXT_OR_JSON};
use crate::commands::bulk::load::{
    self, FAILED_KEY_SCHEMA, Items, LoadCounts, LoadOptions, REPORT_SCHEMA, ReportFile, Source,
    TargetKeyspace,
};
use crate::commands::cluster::ring::fetch_layout;
use crate::commands::topology::keyspaces;
use crate::config::Settings;
use crate::confirm::{ConfirmationPrompt, confirm};
use crate::connection::Connection;
use crate::connection::views::count_nodes;
use crate::error::Failure;
use crate::exit::Exit;
use crate::keyspace::mode_name;
use crate::output::{CommandResult, Envelope, Names, Schema, print_note};
use crate::time::now_ms;
use crate::time::parse_past_time;
use crate::{advice, key};
use changes::Change;
use clap::{Args, ValueEnum};
use compare::{Comparer, Comparison};
use mappings::MappingPlan;
use proto::duration;
use proto::format::{counted, hex};
use proto::region::format_counts;
use proto::shell::quoted;
use proto::v1::{ClusterView, Keyspace, RedisDatabase};
use selection::KeySelection;
use source::{Origin, SelectedBackup};
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use changes::RestorePreview;

const SCHEMA: Schema = Schema::enveloped::<Vec<RestorePreview>>("kvctl.backup.restore.dry_run/v1");

/// A validated restore of one backup.
struct Restore<'a> {
    settings: &'a Settings,
    connection: &'a Connection,
    stored: StoredBackup,
    /// The arguments that select the backup in a suggested command.
    selector: String,
    origin: Origin,
    force: Vec<RestoreCheck>,
    options: LoadOptions,
    selection: KeySelection,
    is_exact: bool,
}

/// A keyspace to be restored.
struct RestoreTarget {
    backup: KeyspaceBackup,
    destination: TargetKeyspace,
    /// Whether the destination exists. If it does not, the restore creates it.
    exists: bool,
    comparison: Option<Comparison>,
    mappings: MappingPlan,
    /// Warnings about the settings in which the destination differs from the backup.
    differences: Vec<String>,
}

impl RestoreTarget {
    fn name(&self) -> &str {
        &self.destination.keyspace.name
    }

    fn list_warnings(&self) -> Vec<String> {
        let is_linearizable = self.destination.is_linearizable();
        let comparison = self.comparison.iter().filter(|_| self.exists);
        let warnings =
            comparison.flat_map(|it| it.changes.list_warnings(self.name(), is_linearizable));
        warnings.chain(self.mappings.warnings.iter().cloned()).collect()
    }
}

/// Restore a backup into the original cluster or a different one
#[derive(Debug, Args)]
#[command(after_help = "\
Keys in the backup are restored to their backed-up values, including keys that were deleted later.
Keys created after the backup are kept unless --exact is given. A missing keyspace is created with
its original settings. If the restore is interrupted, run it again.

By default, the newest backup of the connected cluster is restored. If DIR holds only the backups of
one other cluster, the newest of them is restored, provided that the connected cluster has no
other data in those keyspaces. Otherwise, select a backup with --backup or --cluster-id.

Examples:
  kvctl backup restore backups --yes
  kvctl backup restore backups --exact --dry-run
  kvctl backup restore backups --keyspace default --prefix user: --exact --yes
  kvctl backup restore backups --keyspace default --on-conflict skip --yes
  kvctl backup restore backups --keyspace default --into default-before --yes")]
pub(crate) struct RestoreArgs {
    #[command(flatten)]
    pub which: BackupSelector,
    /// Restore the backup even if it fails the named checks
    #[arg(long, value_enum, value_name = "CHECK", value_delimiter = ',')]
    pub force: Vec<RestoreCheck>,
    /// Use the last complete backup that finished by TIME. Specify a timestamp such as
    /// 2026-11-23T14:00Z, or an age such as 90m
    #[arg(long, value_name = "TIME", conflicts_with = "backup", value_parser = parse_past_time)]
    pub at: Option<u64>,
    /// Restore only this key; may be repeated. Requires --keyspace
    #[arg(long, value_name = "KEY", conflicts_with = "prefix")]
    pub key: Vec<OsString>,
    /// Restore only keys with this prefix. Requires --keyspace
    #[arg(long, value_name = "TEXT")]
    pub prefix: Option<OsString>,
    /// Also delete the selected keys that are not in the backup. Stop all writers first
    #[arg(long)]
    pub exact: bool,
    /// Show what the restore would change, without writing anything
    #[arg(long)]
    pub dry_run: bool,
    /// Write the result to this file as JSON
    #[arg(long, value_name = "FILE", conflicts_with = "dry_run")]
    pub report: Option<PathBuf>,
    /// Name of the keyspace to restore into. Use --keyspace to select the source keyspace in the
    /// backup
    #[arg(long, value_name = "NAME")]
    pub into: Option<String>,
    /// Action to take if a key already has a value
    #[arg(long, value_enum, value_name = "ACTION", default_value_t = OnConflict::Replace)]
    pub on_conflict: OnConflict,
    /// Reduce any TTL that exceeds the keyspace's --ttl-max to that maximum. By default, such keys
    /// are rejected
    #[arg(long)]
    pub cap_ttl: bool,
    #[command(flatten)]
    pub integers: IntegerOptions,
    #[command(flatten)]
    pub quorum: WriteQuorum,
}

/// A check of `backup restore` that `--force` can override.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum RestoreCheck {
    /// Accept a backup that is marked as incomplete because some data could not be read
    Incomplete,
    /// Let --exact delete keys although the backup may lack the writes of other regions
    Local,
    /// Restore all keyspaces although KVCTL_KEYSPACE or the config file selects one
    AllKeyspaces,
    /// Accept a backup that lacks some keyspaces, which keep their current contents
    MissingKeyspaces,
    /// Create a keyspace with fewer replicas than the backed-up one, if adding nodes would not restore
    /// its settings
    LowReplication,
    /// Restore into a keyspace of another kind, or from a strict keyspace into a sloppy one
    Kind,
}

impl Run for RestoreArgs {
    const PROPERTIES: Properties = super::TRANSFER.printing(TEXT_OR_JSON);
    const SCHEMAS: &[Schema] = &[FAILED_KEY_SCHEMA, REPORT_SCHEMA, SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let report = ReportFile::create(self.report.clone(), None)?;
        let mut counts = LoadCounts::default();
        let result = restore_backup(settings, connection, self, &mut counts).await;
        report.finish(counts, result)
    }
}

async fn restore_backup(
    settings: &Settings,
    connection: &Connection,
    args: RestoreArgs,
    counts: &mut LoadCounts,
) -> Result<Exit, Failure> {
    validate_args(settings, &args)?;
    let selection = KeySelection::new(args.key.clone(), args.prefix.clone())?;
    let SelectedBackup { stored, selector, origin } =
        source::select_backup(settings, connection, &args).await?;
    let RestoreArgs { into, on_conflict, cap_ttl, integers, quorum, exact, dry_run, force, .. } =
        args;
    let options = LoadOptions {
        parallel: None,
        on_conflict,
        cap_ttl,
        integers,
        quorum,
        warns_about_padded_keys: false,
    };
    let restore = Restore {
        settings,
        connection,
        stored,
        selector,
        origin,
        force,
        options,
        selection,
        is_exact: exact,
    };
    let databases = fetch_layout(connection).await?.redis_databases;
    let requested_ms = now_ms();
    let view = connection.fetch_overview().await?;
    let mut targets = restore.plan_targets(&view, requested_ms, &databases, into.as_deref())?;
    // Printed even with --yes and --quiet: a directory can hold backups of several clusters, and
    // the log of an unattended restore must show which one was used.
    let unmuted = Settings { quiet: false, ..settings.clone() };
    print_note(&unmuted, &describe_source(&restore.stored, &view));
    if exact && !dry_run && !restore.force.contains(&RestoreCheck::Local) {
        restore.require_all_regions(&targets)?;
    }
    if exact
        && !settings.has_keyspace_flag
        && !restore.force.contains(&RestoreCheck::MissingKeyspaces)
    {
        restore.require_current_keyspaces(&view)?;
    }
    restore.stored.warn_about_omitted_regions(&unmuted);
    for warning in targets.iter().flat_map(|target| &target.differences) {
        print_note(&unmuted, &format!("warning: {warning}"));
    }
    let notes = if settings.yes || dry_run { settings } else { &unmuted };
    for target in &mut targets {
        // An ordinary restore of a whole keyspace needs the comparison only for its warnings.
        let must_be_unused = origin == Origin::Presumed && target.exists;
        let is_required =
            exact || dry_run || must_be_unused || restore.selection != KeySelection::All;
        if is_required || target.exists && !notes.quiet {
            let compared = restore.compare(target).await;
            target.comparison = Some(compared.map_err(|it| it.state("nothing was changed"))?);
        }
        if must_be_unused {
            restore.require_unused(target)?;
        }
    }
    if !dry_run {
        restore.describe_changes(&targets).iter().for_each(|line| print_note(notes, line));
    }
    for warning in targets.iter().flat_map(RestoreTarget::list_warnings) {
        print_note(notes, &format!("warning: {warning}"));
    }
    if dry_run {
        return restore.print_preview(&view, &targets);
    }
    if exact && let Some(failure) = targets.iter().find_map(find_obstacle) {
        return Err(failure);
    }
    let question = ConfirmationPrompt {
        action: format!("restoring backup {}", restore.stored.id),
        details: Vec::new(),
        prompt: "Restore this backup?".to_owned(),
    };
    confirm(settings, question).await?;
    let (values, configuration) = restore.write_values(&targets, counts).await?;
    let exit = match values {
        Exit::Ok if exact => restore.delete_surplus(targets, counts).await?,
        exit if exact => {
            print_note(&unmuted, "no keys were deleted, because some keys could not be restored");
            exit
        }
        exit => exit,
    };
    Ok(if exit == Exit::Ok { configuration } else { exit })
}

fn validate_args(settings: &Settings, args: &RestoreArgs) -> Result<(), Failure> {
    let needing_keyspace = [
        ("--into", args.into.is_some()),
        ("--key", !args.key.is_empty()),
        ("--prefix", args.prefix.is_some()),
    ];
    let failure = match needing_keyspace.iter().find(|(_, is_given)| *is_given) {
        Some((flag, _)) if !settings.has_keyspace_flag => {
            Failure::usage(format!("{flag} requires --keyspace"))
                .why("--keyspace selects which keyspace of the backup to restore")
        }
        _ if settings.has_configured_keyspace
            && !settings.has_keyspace_flag
            && !args.force.contains(&RestoreCheck::AllKeyspaces) =>
        {
            let name = &settings.keyspace;
            let [one, all] = [&format!("--keyspace {}", quoted(name)), "--force=all-keyspaces"]
                .map(advice::format_rerun_command);
            Failure::usage("a restore requires --keyspace if a default keyspace is configured")
                .why(format!("without the flag, the restore covers all keyspaces, not only {name}"))
                .advice(format!("{one}\n{all}"))
        }
        _ if args.exact && args.force.contains(&RestoreCheck::Incomplete) => {
            Failure::usage("--exact cannot be combined with --force=incomplete")
                .why("keys that are missing from an incomplete backup would be deleted")
        }
        _ if args.exact && args.on_conflict != OnConflict::Replace => {
            Failure::usage("--exact requires --on-conflict replace")
                .why("skip and sibling keep values that are not in the backup")
        }
        _ => return Ok(()),
    };
    Err(failure.state("nothing was changed"))
}

/// Returns an error if the comparison shows that a keyspace cannot be restored exactly.
fn find_obstacle(target: &RestoreTarget) -> Option<Failure> {
    let changes = &target.comparison.as_ref()?.changes;
    let (cause, failed) = (changes.first_failure.as_ref()?, [Change::Reject, Change::Unknown]);
    let keys = counted(failed.iter().map(|change| changes.count(*change)).sum(), "key");
    let (name, examples) = (target.name(), changes.format_examples(&failed));
    let message = format!("{keys} of keyspace {name} cannot be restored exactly ({examples})");
    let failure = Failure::new(cause.exit, cause.code(), message).why(cause.summary());
    let advice = match changes.count(Change::Reject) {
        0 => "repeat the command after the unavailable nodes recover\nkvctl status",
        _ => "restore into a keyspace that has the original settings",
    };
    Some(failure.state("nothing was changed").advice(advice))
}

impl Restore<'_> {
    /// Determines the destination of each keyspace. `view` was requested at `requested_ms`.
    fn plan_targets(
        &self,
        view: &ClusterView,
        requested_ms: u64,
        databases: &[RedisDatabase],
        into: Option<&str>,
    ) -> Result<Vec<RestoreTarget>, Failure> {
        let nodes = u32::try_from(count_nodes(view)).unwrap_or(u32::MAX);
        let mut targets = Vec::new();
        for backup in &self.stored.manifest.keyspaces {
            let name = into.unwrap_or(&backup.policy.name);
            let mut keyspaces = view.keyspaces.iter().filter_map(|view| view.keyspace.as_ref());
            let existing = keyspaces.find(|keyspace| keyspace.name == name);
            let keyspace = match existing {
                Some(keyspace) => keyspace.clone(),
                None => backup.policy.to_keyspace(name, nodes)?,
            };
            if existing.is_none() {
                check_regions(&keyspace, view)?;
                if !self.force.contains(&RestoreCheck::LowReplication) {
                    differences::require_recoverable_n(&backup.policy, &keyspace)?;
                }
            } else if !self.force.contains(&RestoreCheck::Kind) {
                differences::require_same_kind(&backup.policy, &keyspace, &self.selector)?;
            }
            self.options.validate_quorum(&keyspace)?;
            if self.settings.has_keyspace_flag {
                self.settings.locality.check_keyspace(&keyspace)?;
            }
            let differences = match existing {
                Some(existing) => {
                    differences::list_warnings(&backup.policy, existing, view, &self.selector)
                }
                None => Vec::from_iter(differences::describe_reduction(&backup.policy, &keyspace)),
            };
            targets.push(RestoreTarget {
                differences,
                backup: backup.clone(),
                destination: TargetKeyspace::new(keyspace, view.observed_at_ms, requested_ms),
                exists: existing.is_some(),
                comparison: None,
                mappings: MappingPlan::new(
                    backup,
                    name,
                    existing.is_some(),
                    self.origin,
                    databases,
                ),
            });
        }
        Ok(targets)
    }

    /// Checks that an exact restore rolls back every keyspace, including any created since the backup.
    fn require_current_keyspaces(&self, view: &ClusterView) -> Result<(), Failure> {
        let names =
            view.keyspaces.iter().filter_map(|view| Some(view.keyspace.as_ref()?.name.as_str()));
        let missing = Vec::from_iter(names.filter(|name| !self.stored.manifest.has_keyspace(name)));
        if missing.is_empty() {
            return Ok(());
        }
        Err(source::missing_keyspaces_error(&self.stored, &missing, None))
    }

    /// Checks that `target` is empty, except for the keys that an earlier run has restored.
    fn require_unused(&self, target: &RestoreTarget) -> Result<(), Failure> {
        let Some(Comparison { changes, .. }) = &target.comparison else { return Ok(()) };
        let in_use = [Change::Overwrite, Change::Delete, Change::Skip, Change::Unknown];
        if in_use.iter().all(|change| changes.count(*change) == 0) {
            return Ok(());
        }
        Err(source::foreign_backup_error(&self.stored, target.name()))
    }

    /// Checks that a key's absence from the backup proves that the key did not exist.
    fn require_all_regions(&self, targets: &[RestoreTarget]) -> Result<(), Failure> {
        let StoredBackup { id, manifest, .. } = &self.stored;
        let mut existing = targets.iter().filter(|it| it.exists);
        let Some(reason) = existing.find_map(|it| manifest.describe_omitted_regions(&it.backup))
        else {
            return Ok(());
        };
        let message = format!("--exact could delete keys that backup {id} omitted");
        let rerun = advice::format_rerun_command("--force=local");
        Err(Failure::new(Exit::Refused, "BACKUP_INCOMPLETE", message)
            .why(reason)
            .state("nothing was changed")
            .advice(format!(
                "choose a complete backup with --backup, omit --exact, or accept the loss\n{rerun}"
            )))
    }

    /// Applies the consistency level of `target` to later requests, and returns their settings.
    fn switch_to(&self, target: &RestoreTarget) -> Settings {
        // A key that only another region has would survive a local exact restore.
        let requested = &self.settings.locality;
        let locality = if self.is_exact { &requested.or_each() } else { requested };
        self.connection.set_locality(locality.for_keyspace(&target.destination.keyspace));
        Settings { keyspace: target.name().to_owned(), ..self.settings.clone() }
    }

    fn read_selected_items(&self, target: &RestoreTarget) -> Items {
        let items = BackupItems::new(self.stored.files.clone(), target.backup.partitions.clone());
        let selection = self.selection.clone();
        Box::new(items.filter(move |item| match item {
            Ok(item) => selection.contains(&item.key),
            Err(_) => true,
        }))
    }

    async fn compare(&self, target: &RestoreTarget) -> Result<Comparison, Failure> {
        let comparer = Comparer {
            settings: &self.switch_to(target),
            connection: self.connection,
            options: &self.options,
            target: &target.destination,
            exists: target.exists,
            selection: &self.selection,
            // Only an exact comparison finds the keys that are not in the backup.
            is_exact: self.is_exact || self.origin == Origin::Presumed,
        };
        let found =
            comparer.compare(self.read_selected_items(target), target.backup.key_count()).await?;
        let absent = match (&self.selection, found.missing_keys.first()) {
            // For an exact restore, a key's absence from the backup is the state to restore.
            _ if self.is_exact => return Ok(found),
            (_, Some(key)) => format!("key {}", key::to_display_string(key)),
            (KeySelection::Prefix(prefix), _) if found.changes.total() == 0 => {
                format!("keys with prefix {}", key::to_display_string(prefix))
            }
            _ => return Ok(found),
        };
        let (id, keyspace) = (&self.stored.id, &target.backup.policy.name);
        let message = format!("backup {id} of keyspace {keyspace} does not contain {absent}");
        Err(Failure::new(Exit::NotFound, "KEY_UNKNOWN", message)
            .advice("choose another backup with --at or --backup"))
    }

    fn print_preview(
        &self,
        view: &ClusterView,
        targets: &[RestoreTarget],
    ) -> Result<Exit, Failure> {
        let compared = targets.iter().filter_map(|it| Some((it, &it.comparison.as_ref()?.changes)));
        let previews = Vec::from_iter(compared.clone().map(|(target, changes)| {
            changes.to_preview(
                &self.stored.id,
                target.name(),
                !target.exists,
                [target.differences.clone(), target.list_warnings()].concat(),
            )
        }));
        let answer = CommandResult {
            envelope: &Envelope::from_view(SCHEMA.name, view, previews),
            heading: String::new(),
            table: changes::build_table(compared.clone().map(|(it, changes)| (it.name(), changes))),
            names: Names::default(),
        };
        answer.print(self.settings)?;
        for target in targets.iter().filter(|target| !target.exists) {
            let definition = describe_definition(&target.destination.keyspace);
            let note = format!("keyspace {} would be created: {definition}", target.name());
            print_note(self.settings, &note);
            for RedisDatabase { number, keyspace, .. } in &target.mappings.additions {
                let note = format!("Redis database {number} would be mapped to {keyspace}");
                print_note(self.settings, &note);
            }
        }
        print_note(self.settings, "dry run: nothing was changed");
        let is_partial = targets.iter().any(|target| target.mappings.is_partial);
        let mut exit = if is_partial { Exit::Partial } else { Exit::Ok };
        for failure in compared.filter_map(|(_, changes)| changes.first_failure.as_ref()) {
            failure.report(self.settings.error_format());
            exit = Exit::Partial;
        }
        Ok(exit)
    }

    /// Formats a summary, for the user, of the changes that the restore will make to the cluster.
    fn describe_changes(&self, targets: &[RestoreTarget]) -> Vec<String> {
        let mut details = Vec::new();
        if self.stored.manifest.coverage() == Coverage::Incomplete {
            details.push("  the backup is incomplete: keys may be missing or stale".to_owned());
        }
        for target in targets {
            let keys = match self.selection {
                KeySelection::All => counted(target.backup.key_count(), "key"),
                _ => "the selected keys".to_owned(),
            };
            let mut line = format!("  {keys} into keyspace {}", target.name());
            if !target.exists {
                let definition = describe_definition(&target.destination.keyspace);
                line += &format!(", which will be created: {definition}");
            }
            line.extend(
                target.comparison.iter().map(|it| format!(" ({})", it.changes.summarize())),
            );
            details.push(line);
            for RedisDatabase { number, keyspace, .. } in &target.mappings.additions {
                details.push(format!("  Redis database {number} will be mapped to {keyspace}"));
            }
        }
        if targets.iter().any(|target| target.exists) {
            let written = match self.options.on_conflict {
                OnConflict::Replace => "revert to their backed-up values",
                OnConflict::Sibling => "get their backed-up values as siblings",
                OnConflict::Skip => "keep their current values",
            };
            let created = if self.is_exact { "deleted" } else { "kept" };
            details.push(format!("  keys written since the backup {written}"));
            details.push(format!("  keys created since the backup are {created}"));
        }
        details
    }

    /// Returns the outcome for the values, and the outcome for the limits and Redis mappings.
    async fn write_values(
        &self,
        targets: &[RestoreTarget],
        counts: &mut LoadCounts,
    ) -> Result<(Exit, Exit), Failure> {
        let (mut exits, mut configuration) = (Vec::new(), Exit::Ok);
        for target in targets {
            if !target.exists {
                keyspaces::create_keyspace(self.connection, &target.destination.keyspace).await?;
            }
            print_note(self.settings, &format!("keyspace {}", target.name()));
            let total = (self.selection == KeySelection::All).then(|| target.backup.value_bytes());
            let source = Source { items: self.read_selected_items(target), total };
            let settings = self.switch_to(target);
            let exit = load::load_source(&settings, self.connection, &self.options, source, counts)
                .await?;
            exits.push(exit);
            if !target.exists {
                let limited =
                    limits::restore(&settings, self.connection, &target.backup.policy).await;
                configuration = configuration.max(limited);
            }
            // Mapping the databases last prevents Redis clients from using the keyspace during the load.
            let mapped =
                target.mappings.apply(self.settings, self.connection, exit == Exit::Ok).await;
            configuration = configuration.max(mapped);
        }
        let done = exits.iter().filter(|exit| **exit == Exit::Ok).count() as u64;
        exits.retain(|exit| *exit != Exit::Ok);
        Ok((Exit::from_outcomes(done, &exits), configuration))
    }

    async fn delete_surplus(
        &self,
        targets: Vec<RestoreTarget>,
        counts: &mut LoadCounts,
    ) -> Result<Exit, Failure> {
        let mut exit = Exit::Ok;
        for target in targets.into_iter().filter(|target| target.exists) {
            let (settings, now_ms) = (self.switch_to(&target), target.destination.now_ms());
            let Some(Comparison { deletions, .. }) = target.comparison else { continue };
            let quorum = &self.options.quorum;
            let deleted =
                delete::delete_keys(&settings, self.connection, quorum, deletions, now_ms, counts);
            let state = "the backed-up values were restored, but some newer keys were not deleted";
            exit = exit.max(deleted.await.map_err(|failure| failure.state(state))?);
        }
        Ok(exit)
    }
}

/// Checks that the regions of a new keyspace have enough nodes. Data must not move to other regions
/// unless the operator chooses them.
fn check_regions(keyspace: &Keyspace, view: &ClusterView) -> Result<(), Failure> {
    let size = |name: &str| match view.regions.iter().find(|region| region.name == name) {
        Some(region) if view.sparse => region.nodes as usize,
        _ => view.nodes.iter().filter(|node| node.region == name).count(),
    };
    let Some(missing) = keyspace.regions.iter().find(|it| size(&it.region) < it.n as usize) else {
        return Ok(());
    };
    let (region, replicas) = (&missing.region, counted(missing.n.into(), "replica"));
    let nodes = counted(size(region) as u64, "node");
    let message = format!("cannot create keyspace {}", keyspace.name);
    Err(Failure::new(Exit::Refused, "PLAN_REFUSED", message)
        .why(format!("the backup has {replicas} in region {region}, which now has {nodes}"))
        .state("nothing was changed")
        .advice(
            "create the keyspace in other regions, with the same --mode, --conflicts, --group-by \
             and TTL settings as the original, and repeat the restore\nkvctl regions list",
        ))
}

fn describe_definition(keyspace: &Keyspace) -> String {
    let Keyspace { n, r, w, regions, .. } = keyspace;
    let definition = format!("N{n} R{r} W{w} {}", mode_name(keyspace.mode()));
    match regions.is_empty() {
        true => definition,
        false => format!("{definition} in {}", format_counts(regions)),
    }
}

/// Formats a line of output that identifies the backup, the source cluster and the destination
/// cluster. Cluster IDs are included because cluster names may not be unique.
fn describe_source(StoredBackup { id, manifest, .. }: &StoredBackup, view: &ClusterView) -> String {
    let age = if is_future(manifest.made_at_ms, now_ms()) {
        "dated in the future".to_owned()
    } else {
        let age = Duration::from_millis(now_ms().saturating_sub(manifest.made_at_ms));
        format!("{} old", duration::format(age))
    };
    let from = format!("cluster {} ({})", manifest.cluster, manifest.cluster_id);
    format!("backup {id} of {from}, {age}, into cluster {} ({})", view.name, hex(&view.id))
}
