//! The stub node's simulation of plans and operations.

use super::{error_status, make_default_keyspace};
use proto::v1::*;
use tonic::Status;

/// The stub node's configurable behavior and request history.
///
/// Changing `ring` makes existing plans stale. Each query for an operation's status advances the
/// operation by one replica transfer, unless `stuck` is set.
pub(crate) struct StubState {
    pub(crate) ring: u64,
    /// Whether the stub increments the ring version after creating each plan, which makes the plan
    /// stale.
    pub(crate) changes_ring_after_plan: bool,
    /// Whether the stub returns plans that contain no changes.
    pub(crate) has_empty_plans: bool,
    pub(crate) stuck: bool,
    /// If set, the node rejects all requests with this error code.
    pub(crate) closed: Option<ErrorCode>,
    /// Whether the node has been removed from the cluster.
    pub(crate) removed: bool,
    pub(crate) safe: bool,
    /// Number of `GetSafety` RPCs that the stub has received.
    pub(crate) safety_requests: u32,
    pub(crate) requests: u32,
    /// The quorum margin that the stub reports for the `default` keyspace.
    pub(crate) margin: i32,
    /// The protocol level that the stub reports. `None` simulates a release that reports none.
    pub(crate) protocol_level: Option<u32>,
    pub(crate) keyspace: Keyspace,
    pub(crate) replicas_up: u32,
    /// Every delete request that the stub has executed or lost, and whether it was in a batch.
    pub(crate) deletes: Vec<(DeleteRequest, bool)>,
    /// Deletes of keys that start with this prefix fail with this error code.
    pub(crate) failing_deletes: Option<(&'static str, ErrorCode)>,
    /// Whether batched writes fail with a simulated connection loss.
    pub(crate) loses_batches: bool,
    /// Every put request that the stub has received, whether sent individually or in a batch.
    pub(crate) puts: Vec<PutRequest>,
    /// A value that the stub stores just before it handles the next put or delete, to simulate a
    /// concurrent write by another client.
    pub(crate) racing_value: Option<bytes::Bytes>,
    pub(crate) verdict: Verdict,
    pub(crate) node: NodeView,
    pub(crate) events: Vec<NodeEvents>,
    /// The other nodes to include in the stub's cluster view.
    pub(crate) others: Vec<NodeView>,
    pub(crate) plan_requests: Vec<MakePlanRequest>,
    pub(crate) applied: Vec<ApplyPlanRequest>,
    pub(crate) control_requests: Vec<OpsRequest>,
    pub(crate) drained: Vec<DrainRequest>,
    pub(crate) running: Vec<Op>,
}

impl Default for StubState {
    fn default() -> Self {
        Self {
            ring: 1,
            changes_ring_after_plan: false,
            has_empty_plans: false,
            stuck: false,
            closed: None,
            removed: false,
            safe: true,
            safety_requests: 0,
            requests: 0,
            margin: -1,
            protocol_level: Some(proto::build::PROTOCOL_LEVEL_MIN),
            keyspace: make_default_keyspace(),
            replicas_up: 1,
            deletes: Vec::new(),
            failing_deletes: None,
            loses_batches: false,
            puts: Vec::new(),
            racing_value: None,
            verdict: Verdict {
                level: Level::Ok as i32,
                headline: "all 1 nodes up".into(),
                ..Default::default()
            },
            node: NodeView::default(),
            events: Vec::new(),
            others: Vec::new(),
            plan_requests: Vec::new(),
            applied: Vec::new(),
            control_requests: Vec::new(),
            drained: Vec::new(),
            running: Vec::new(),
        }
    }
}

/// Returns whether a change removes a dead node, which the stub treats as causing data loss.
fn causes_data_loss(change: &Change) -> bool {
    matches!(&change.change, Some(change::Change::Remove(remove)) if remove.dead)
}

impl StubState {
    pub(super) fn digest(&self) -> bytes::Bytes {
        vec![self.ring as u8; 16].into()
    }

    pub(super) fn make_plan(&mut self, request: MakePlanRequest) -> Result<Plan, Status> {
        let names = |change: &Change| match &change.change {
            Some(change::Change::Add(member)) => member.name.clone(),
            Some(change::Change::Remove(remove)) => remove.node.clone(),
            _ => String::new(),
        };
        let named: Vec<String> = request.changes.iter().map(names).collect();
        if named.iter().any(|name| name == "n9") {
            return Err(error_status(ErrorCode::NodeUnknown, "node n9 not found"));
        }
        if named.iter().any(|name| name == "toofew") {
            return Err(error_status(ErrorCode::PlanRefused, "fewer nodes than N would be left"));
        }
        let dead = request.changes.iter().any(causes_data_loss);
        let lines = request.changes.iter().map(|_| "~ a change".to_owned());
        let plan = Plan {
            digest: self.digest(),
            base: Some(LayoutRef { depth: self.ring, id: self.digest() }),
            cluster: "fake".into(),
            lines: if self.has_empty_plans { Vec::new() } else { lines.collect() },
            changes: request.changes.clone(),
            nodes: vec![PlanNode {
                node: "n1".into(),
                weight: 1,
                weight_after: 1,
                share_ratio: 1.0,
                share_ratio_after: 0.5,
                copies: 4,
                copies_after: 2 + self.ring as u32,
                bytes_after: 1 << 30,
                ..Default::default()
            }],
            copies_moved: 2,
            copies_total: 4,
            bytes_moved: 2 << 30,
            seconds: 40,
            bytes_per_second: 60 << 20,
            zones_distinct: true,
            forces: if dead { vec!["data-loss".into()] } else { Vec::new() },
            losses: Vec::new(),
            ..Default::default()
        };
        self.plan_requests.push(request);
        self.ring += u64::from(self.changes_ring_after_plan);
        Ok(plan)
    }

    pub(super) fn apply_plan(&mut self, request: ApplyPlanRequest) -> Result<Op, Status> {
        let known = self.running.iter().find(|op| op.op_id == request.op_id);
        if let Some(known) = known.filter(|_| !request.op_id.is_empty()) {
            return Ok(known.clone());
        }
        if request.digest != self.digest() {
            return Err(error_status(
                ErrorCode::PlanStale,
                "the ring has changed since the plan was made",
            ));
        }
        if request.changes.iter().any(causes_data_loss)
            && !request.force.contains(&"data-loss".to_owned())
        {
            return Err(error_status(ErrorCode::PlanRefused, "data would be lost"));
        }
        let moving = Moving {
            partition: 1,
            state: "copying".into(),
            progress_ratio: 0.5,
            ..Default::default()
        };
        let op = Op {
            id: format!("op-{:08x}", self.running.len() + 1),
            op_id: request.op_id.clone(),
            by: request.by.clone(),
            at_ms: 5,
            lines: vec!["~ a change".into()],
            state: OpState::Running as i32,
            copies_total: 3,
            bytes_total: 3 << 20,
            pairs: vec![MovePair {
                from: "n1".into(),
                to: "n2".into(),
                copies_total: 3,
                moving: vec![moving],
                ..Default::default()
            }],
            ..Default::default()
        };
        self.applied.push(request);
        self.running.push(op.clone());
        Ok(op)
    }

    pub(super) fn handle_ops_request(&mut self, request: OpsRequest) -> Result<Vec<Op>, Status> {
        let (stuck, action) = (self.stuck, request.action());
        if self.removed {
            return Err(error_status(ErrorCode::Removed, "n1 was removed"));
        }
        if action != OpsAction::List {
            self.control_requests.push(request.clone());
        }
        let is_selected =
            |op: &&mut Op| request.op.is_empty() || op.id == request.op || op.op_id == request.op;
        let found: Vec<Op> = self
            .running
            .iter_mut()
            .filter(is_selected)
            .map(|op| {
                match action {
                    OpsAction::Pause => op.state = OpState::Paused as i32,
                    OpsAction::Resume => op.state = OpState::Running as i32,
                    OpsAction::Throttle => op.throttle = request.bytes_per_second.unwrap(),
                    _ => advance_operation(op, stuck),
                }
                op.clone()
            })
            .collect();
        match found.is_empty() && !request.op.is_empty() {
            true => Err(error_status(ErrorCode::OpUnknown, "operation not found")),
            false => Ok(found),
        }
    }

    pub(super) fn running_op_summaries(&self) -> Vec<OpSummary> {
        let is_running = |op: &&Op| op.state() != OpState::Done;
        let summary = |op: &Op| OpSummary {
            id: op.id.clone(),
            line: op.lines.join(", "),
            copies_total: op.copies_total,
            copies_done: op.copies_done,
            ..Default::default()
        };
        self.running.iter().filter(is_running).map(summary).collect()
    }
}

/// Simulates the transfer of one more replica. If `stuck` is set, reports a stuck transfer instead.
fn advance_operation(op: &mut Op, stuck: bool) {
    if stuck {
        op.stuck = vec![Stuck {
            keyspace: "default".into(),
            partition: 2,
            node: "n2".into(),
            from: "n1".into(),
            step: "sync".into(),
            why: "disk queue full".into(),
            ..Default::default()
        }];
        return;
    }
    op.copies_done = (op.copies_done + 1).min(op.copies_total);
    op.bytes_done = op.copies_done << 20;
    if op.copies_done == op.copies_total {
        op.state = OpState::Done as i32;
        op.ended_at_ms = 10;
        op.pairs[0].copies_done = op.copies_total;
        op.pairs[0].moving.clear();
    }
}
