//! Finishes a command that finds the cluster already in the requested state, typically because a
//! pipeline runs it a second time.

use super::propose::{self, PlanOrigin, attach_to_existing_op};
use super::wait::wait_for_op;
use crate::args::{ApplyOptions, ProposeOptions};
use crate::commands::cluster::op_calls;
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::print_note;
use crate::plan_file::Plan;
use proto::v1::{ClusterView, Op};

/// A command that has no change left to request.
pub(super) struct Unchanged<'a> {
    pub settings: &'a Settings,
    pub connection: &'a Connection,
    /// Why nothing needs to change, such as "keyspace logs does not exist".
    pub reason: &'a str,
    /// Returns whether a line of an operation describes a change that the command would have made.
    pub is_own_change: &'a (dyn Fn(&str) -> bool + Sync),
}

impl Unchanged<'_> {
    /// Like [`Self::finish`], but still applies the saved plan that `--from` names.
    pub(super) async fn finish_proposal(&self, options: ProposeOptions) -> Result<Exit, Failure> {
        if options.from.is_none() {
            return self.finish(&options.apply).await;
        }
        if let Some(exit) = self.attach_to_named_op(&options.apply).await? {
            return Ok(exit);
        }
        print_note(self.settings, self.reason);
        propose::propose(self.settings, self.connection, Vec::new(), options).await
    }

    /// Waits for an earlier run's operation, so that success means the same on every run. If there
    /// is no such operation, prints an empty plan.
    pub(super) async fn finish(&self, apply: &ApplyOptions) -> Result<Exit, Failure> {
        if let Some(exit) = self.attach_to_named_op(apply).await? {
            return Ok(exit);
        }
        let view = self.connection.fetch_overview().await?;
        if let Some(exit) = self.attach_to_running_ops(&view, apply).await? {
            return Ok(exit);
        }
        print_empty_plan(self.settings, self.connection, &view, apply, self.reason).await
    }

    /// Waits for the operation that `--op-id` names, if an earlier run of the command started it.
    pub(super) async fn attach_to_named_op(
        &self,
        apply: &ApplyOptions,
    ) -> Result<Option<Exit>, Failure> {
        let Some(name) = &apply.op_id else { return Ok(None) };
        if !op_calls::find_op(self.connection, name).await?.is_some_and(|op| self.is_own_op(&op)) {
            return Ok(None);
        }
        let view = self.connection.fetch_overview().await?;
        attach_to_existing_op(self.settings, self.connection, &view, &[], apply).await
    }

    async fn attach_to_running_ops(
        &self,
        view: &ClusterView,
        apply: &ApplyOptions,
    ) -> Result<Option<Exit>, Failure> {
        let Self { settings, connection, .. } = *self;
        let mut running = Vec::new();
        for summary in &view.ops {
            running.push(op_calls::fetch_op(connection, &summary.id).await?);
        }
        running.retain(|op| self.is_own_op(op));
        running.sort_by_key(|op| op.at_ms);

        // A command prints one result, which is that of the newest operation.
        let Some(newest) = running.pop() else { return Ok(None) };
        if !apply.dry_run && !apply.no_wait {
            for op in running {
                wait_for_op(settings, connection, op, apply.stall_timeout).await?;
            }
        }
        let apply = ApplyOptions { op_id: Some(newest.id), ..apply.clone() };
        attach_to_existing_op(settings, connection, view, &[], &apply).await
    }

    fn is_own_op(&self, op: &Op) -> bool {
        op.lines.iter().any(|line| (self.is_own_change)(line))
    }
}

/// Prints an empty plan and explains why the cluster does not need to change.
pub(super) async fn print_empty_plan(
    settings: &Settings,
    connection: &Connection,
    view: &ClusterView,
    apply: &ApplyOptions,
    reason: &str,
) -> Result<Exit, Failure> {
    print_note(settings, reason);
    let plan = Plan::empty(view);
    propose::review_and_apply(settings, connection, view, &plan, PlanOrigin::Command, apply).await
}

/// Returns the name of the node that a line of an operation removes.
pub(super) fn parse_removed_node(line: &str) -> Option<&str> {
    let subject = line.strip_prefix("- ")?;
    if subject.starts_with("Redis database ") || subject.ends_with(" and all its data") {
        return None;
    }
    subject.split([' ', ',', ':']).next()
}
