//! `plan create|show|diff|export|apply|discard`: manages plan files, which group several cluster changes
//! so that they can be applied together.

use super::plan_view;
use super::propose::{self, CHANGE_SCHEMAS};
use crate::advice;
use crate::args::ApplyOptions;
use crate::change::Change;
use crate::command::{CHANGE, Properties, READ, Run, TEXT_ONLY, TEXT_OR_JSON};
use crate::commands::cluster::ring;
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::table::Table;
use crate::output::{self, ClusterName, CommandResult, Detail, Envelope, Schema, print_note};
use crate::plan_file::{self, Plan, SCHEMA, SavedPlan};
use crate::topology::{self, Difference, Topology};
use clap::Args;
use proto::shell::quoted;
use proto::v1::change::Change as ChangeKind;
use proto::v1::{self, ClusterView};
use schemars::JsonSchema;
use serde::Serialize;
use std::path::PathBuf;

const DIFF_SCHEMA: Schema = Schema::enveloped::<Vec<DifferenceJson>>("kvctl.plan.diff/v1");
const DISCARD_SCHEMA: Schema = Schema::enveloped::<DiscardResult>("kvctl.plan.discard/v1");

/// One difference between the cluster and the topology file.
#[derive(Debug, JsonSchema, Serialize)]
struct DifferenceJson {
    words: String,
    change: Option<Change>,
}

/// The JSON output of `plan discard`.
#[derive(Debug, JsonSchema, Serialize)]
struct DiscardResult {
    file: String,
    /// The name of the discarded plan, or null if the file did not exist.
    plan: Option<String>,
}

/// Create and show a plan without applying it
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  kvctl plan create -f topology.toml --out p.json\n  kvctl plan create \
             --undo op-7f3a1b2c --out p.json\n  kvctl nodes add n4=10.0.1.4 --dry-run -o json > \
             p.json    # any dry run prints a plan"
)]
pub(crate) struct CreatePlanArgs {
    #[command(flatten)]
    source: PlanSource,
    /// Save the plan to this file
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
}

/// The input from which a plan is created.
#[derive(Clone, Debug, Args)]
#[group(required = true, multiple = false)]
pub(crate) struct PlanSource {
    /// TOML file that describes the desired topology. It can contain `[[nodes]]` entries (name,
    /// address, zone, weight), `[[keyspaces]]` entries (name, n, r, w, mode) and the settings
    /// `spread`, `fallbacks_max`, `full_mesh_max` and `out_after`. If a section is omitted,
    /// that part of the cluster is left unchanged
    #[arg(short, long, value_name = "FILE")]
    pub file: Option<PathBuf>,
    /// Create a plan that reverts the given operation
    #[arg(long, value_name = "OP")]
    pub undo: Option<String>,
}

impl Run for CreatePlanArgs {
    const PROPERTIES: Properties = READ.waiting();
    const SCHEMAS: &[Schema] = &[SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let Self { source, out } = self;
        let declared = source.file.as_deref().map(Topology::read).transpose()?;
        let view = connection.fetch_overview().await?;
        let mut changes: Vec<v1::Change> = source
            .undo
            .map(|op| v1::Change { change: Some(ChangeKind::Undo(op)) })
            .into_iter()
            .collect();
        if let Some(declared) = &declared {
            let found = diff_topology(connection, declared).await?;
            changes.extend(found.into_iter().map(|difference| difference.change));
        }
        let plan = build_plan(connection, &view, changes).await?;
        let document = plan_view::wrap_in_envelope(&view, &plan);
        if let Some(out) = &out {
            plan_file::write(out, &document)?;
        }
        plan_view::print(settings, &document, &view.name)?;
        match out {
            Some(out) => {
                let file = quoted(&out.display().to_string());
                print_note(settings, &format!("saved; to apply it: kvctl plan apply {file}"))
            }
            None if plan.lines.is_empty() => {}
            None => print_note(
                settings,
                &format!("not saved; to save it: {}", advice::format_rerun_command("--out FILE")),
            ),
        }
        Ok(Exit::Ok)
    }
}

/// Print the cluster's nodes, keyspaces and settings as a topology file
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kvctl plan export > current.toml")]
pub(crate) struct ExportPlanArgs;

impl Run for ExportPlanArgs {
    const PROPERTIES: Properties = READ.waiting().printing(TEXT_ONLY);
    const SCHEMAS: &[Schema] = &[];

    async fn run(self, _: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        output::write(topology::export(&ring::fetch_layout(connection).await?).as_bytes())?;
        Ok(Exit::Ok)
    }
}

/// Returns the changes that make the cluster match a topology file.
pub(super) async fn diff_topology(
    connection: &Connection,
    declared: &Topology,
) -> Result<Vec<Difference>, Failure> {
    let layout = ring::fetch_layout(connection).await?;
    declared.check_fixed_settings(&layout)?;
    Ok(declared.diff(&layout))
}

/// Creates a plan for `changes`. If the list is empty, returns an empty plan without contacting the
/// cluster.
async fn build_plan(
    connection: &Connection,
    view: &ClusterView,
    changes: Vec<v1::Change>,
) -> Result<Plan, Failure> {
    if changes.is_empty() {
        return Ok(Plan::empty(view));
    }
    propose::create_plan(connection, changes).await
}

/// Show a saved plan
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kvctl plan show p.json")]
pub(crate) struct ShowPlanArgs {
    /// Saved plan file
    #[arg(value_name = "PLAN")]
    file: PathBuf,
}

impl Run for ShowPlanArgs {
    const PROPERTIES: Properties = READ.waiting();
    const SCHEMAS: &[Schema] = &[SCHEMA];

    async fn run(self, settings: &Settings, _: &Connection) -> Result<Exit, Failure> {
        let file = self.file.as_path();
        let saved = SavedPlan::read(file)?;
        let cluster = ClusterName { name: saved.cluster.clone(), id: saved.cluster_id.clone() };
        let document = Envelope {
            cluster: Some(cluster),
            ring: Some(saved.plan.base.ring.clone()),
            ..Envelope::without_cluster(SCHEMA.name, &saved.plan)
        };
        plan_view::print(settings, &document, &saved.cluster)?;
        Ok(Exit::Ok)
    }
}

/// Show the differences between a topology file and the cluster
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  kvctl plan diff -f topology.toml --exit-code    # exit 0 if identical, \
             11 if different"
)]
pub(crate) struct DiffPlanArgs {
    /// Topology file (TOML)
    #[arg(short, long, value_name = "FILE")]
    file: PathBuf,
    /// Exit with code 11 if the topology file differs from the cluster
    #[arg(long)]
    exit_code: bool,
}

impl Run for DiffPlanArgs {
    const PROPERTIES: Properties = READ.waiting();
    const SCHEMAS: &[Schema] = &[DIFF_SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let (file, exit_code) = (self.file.as_path(), self.exit_code);
        let declared = Topology::read(file)?;
        let view = connection.fetch_overview().await?;
        let found = diff_topology(connection, &declared).await?;
        match build_plan(connection, &view, found.iter().map(|it| it.change.clone()).collect())
            .await
        {
            // The file may list a node that has not been started yet.
            Err(failure) if failure.code() == "NODE_UNREACHABLE" => print_note(
                settings,
                &format!("warning: the changes cannot be planned yet: {}", failure.summary()),
            ),
            plan => _ = plan?,
        }
        let json = |difference: &Difference| DifferenceJson {
            words: difference.description.clone(),
            change: Change::from_wire(&difference.change),
        };
        let mut table = Table::new(&["DIFFERENCE"]);
        for difference in &found {
            table.add_row(vec![difference.description.as_str().into()]);
        }
        let data: Vec<DifferenceJson> = found.iter().map(json).collect();
        let answer = CommandResult {
            envelope: &Envelope::from_view(DIFF_SCHEMA.name, &view, data),
            heading: String::new(),
            table,
            names: found.iter().map(|difference| difference.description.clone()).collect(),
        };
        if found.is_empty() && Detail::of(settings) != Detail::Exact {
            print_note(settings, &format!("cluster {} matches the topology file", view.name));
        } else {
            answer.print(settings)?;
        }
        Ok(if exit_code && !found.is_empty() { Exit::NegativeResult } else { Exit::Ok })
    }
}

/// Apply a saved plan. Exits with code 4 if the cluster has changed since the plan was created
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  kvctl plan apply p.json\n  kvctl plan apply p.json --yes --op-id deploy-812"
)]
pub(crate) struct ApplyPlanArgs {
    /// Saved plan file
    #[arg(value_name = "PLAN")]
    file: PathBuf,
    #[command(flatten)]
    apply: ApplyOptions,
}

impl Run for ApplyPlanArgs {
    const PROPERTIES: Properties = CHANGE.waiting();
    const SCHEMAS: &[Schema] = CHANGE_SCHEMAS;

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let (file, apply) = (self.file.as_path(), self.apply);
        let saved = SavedPlan::read(file)?;
        let view = connection.fetch_overview().await?;
        saved.check_cluster(&view)?;
        let changes = saved.plan.changes_to_wire()?;
        if let Some(done) =
            propose::attach_to_existing_op(settings, connection, &view, &changes, &apply).await?
        {
            return Ok(done);
        }
        propose::review_and_apply(
            settings,
            connection,
            &view,
            &saved.plan,
            propose::PlanOrigin::File,
            &apply,
        )
        .await
    }
}

/// Delete a saved plan file
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kvctl plan discard p.json")]
pub(crate) struct DiscardPlanArgs {
    /// Saved plan file
    #[arg(value_name = "PLAN")]
    file: PathBuf,
    /// Succeed if the file does not exist
    #[arg(long)]
    if_exists: bool,
}

impl Run for DiscardPlanArgs {
    const PROPERTIES: Properties = CHANGE.waiting().printing(TEXT_OR_JSON);
    const SCHEMAS: &[Schema] = &[DISCARD_SCHEMA];

    /// Deletes a plan file. The file is parsed first, to avoid accidentally deleting a file that is not
    /// a plan.
    async fn run(self, settings: &Settings, _: &Connection) -> Result<Exit, Failure> {
        let (file, if_exists) = (self.file.as_path(), self.if_exists);
        let plan = match SavedPlan::read(file) {
            Err(failure) if if_exists && failure.code() == "PLAN_UNKNOWN" => {
                print_note(settings, &failure.to_string());
                None
            }
            saved => {
                let name = saved?.plan.short_name().to_owned();
                std::fs::remove_file(file).map_err(|error| Failure::file(file, &error))?;
                print_note(settings, &format!("discarded plan {name}"));
                Some(name)
            }
        };
        let result = DiscardResult { file: file.display().to_string(), plan };
        output::print_reply(settings, &Envelope::without_cluster(DISCARD_SCHEMA.name, result), "")?;
        Ok(Exit::Ok)
    }
}
