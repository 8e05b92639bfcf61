//! `plan create|show|diff|export|apply|discard`: manages plan files, which group several cluster changes
//! so that they can be applied together.

use super::{plan_view, propose};
use crate::advice;
use crate::args::format::Format;
use crate::args::{self, ApplyOptions, PlanSource};
use crate::change::Change;
use crate::commands::cluster::ring;
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::table::Table;
use crate::output::{self, ClusterName, CommandResult, Envelope, print_note};
use crate::plan_file::{self, Plan, SCHEMA, SavedPlan};
use crate::topology::{self, Difference, Topology};
use proto::shell::quoted;
use proto::v1::change::Change as ChangeKind;
use proto::v1::{self, ClusterView};
use schemars::JsonSchema;
use serde::Serialize;
use std::path::{Path, PathBuf};

/// One difference between the cluster and the topology file.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct DifferenceJson {
    words: String,
    change: Option<Change>,
}

/// The JSON output of `plan discard`.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct DiscardResult {
    file: String,
    /// The name of the discarded plan, or null if the file did not exist.
    plan: Option<String>,
}

pub(crate) async fn run(
    settings: &Settings,
    connection: &Connection,
    command: args::PlanCommand,
) -> Result<Exit, Failure> {
    match command {
        args::PlanCommand::Create { source, out } => {
            run_create(settings, connection, source, out).await
        }
        args::PlanCommand::Show { file } => run_show(settings, &file),
        args::PlanCommand::Diff { file, exit_code } => {
            run_diff(settings, connection, &file, exit_code).await
        }
        args::PlanCommand::Export => {
            output::write(topology::export(&ring::fetch_layout(connection).await?).as_bytes())?;
            Ok(Exit::Ok)
        }
        args::PlanCommand::Apply { file, apply } => {
            self::run_apply(settings, connection, &file, apply).await
        }
        args::PlanCommand::Discard { file, if_exists } => run_discard(settings, &file, if_exists),
    }
}

async fn run_create(
    settings: &Settings,
    connection: &Connection,
    source: PlanSource,
    out: Option<PathBuf>,
) -> Result<Exit, Failure> {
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

fn run_show(settings: &Settings, file: &Path) -> Result<Exit, Failure> {
    let saved = SavedPlan::read(file)?;
    let cluster = ClusterName { name: saved.cluster.clone(), id: saved.cluster_id.clone() };
    let document = Envelope {
        cluster: Some(cluster),
        ring: Some(saved.plan.base.ring.clone()),
        ..Envelope::without_cluster(SCHEMA, &saved.plan)
    };
    plan_view::print(settings, &document, &saved.cluster)?;
    Ok(Exit::Ok)
}

async fn run_diff(
    settings: &Settings,
    connection: &Connection,
    file: &Path,
    exit_code: bool,
) -> Result<Exit, Failure> {
    let declared = Topology::read(file)?;
    let view = connection.fetch_overview().await?;
    let found = diff_topology(connection, &declared).await?;
    match build_plan(connection, &view, found.iter().map(|it| it.change.clone()).collect()).await {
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
        envelope: &Envelope::from_view("kvctl.plan.diff/v1", &view, data),
        heading: String::new(),
        table,
        names: found.iter().map(|difference| difference.description.clone()).collect(),
    };
    let is_human_readable = matches!(settings.format, Format::Table | Format::Wide | Format::Raw);
    match found.is_empty() && is_human_readable {
        true => print_note(settings, &format!("cluster {} matches the topology file", view.name)),
        false => answer.print(settings)?,
    }
    Ok(if exit_code && !found.is_empty() { Exit::NegativeResult } else { Exit::Ok })
}

async fn run_apply(
    settings: &Settings,
    connection: &Connection,
    file: &Path,
    apply: ApplyOptions,
) -> Result<Exit, Failure> {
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
        None,
    )
    .await
}

/// Deletes a plan file. The file is parsed first, to avoid accidentally deleting a file that is not
/// a plan.
fn run_discard(settings: &Settings, file: &Path, if_exists: bool) -> Result<Exit, Failure> {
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
    if settings.format.is_json() {
        let result = DiscardResult { file: file.display().to_string(), plan };
        output::print_json(settings, &Envelope::without_cluster("kvctl.plan.discard/v1", result))?;
    }
    Ok(Exit::Ok)
}
