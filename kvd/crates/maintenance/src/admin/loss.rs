//! Handles an operator's acknowledgement that keys may be missing after a data loss.

use kvd_cluster::node::events::EventCode;
use kvd_cluster::node::{Node, data_loss, survey};
use kvd_core::membership::data_loss::{Event, Marker, Notice};
use kvd_core::membership::feature::Feature;
use kvd_net::errors::{self, Failure};
use kvd_runtime::blocking;
use kvd_runtime::task::boxed;
use proto::v1::{AcknowledgeLossReply, AcknowledgeLossRequest, Level, LossView, answer, call};
use std::collections::BTreeSet;
use std::sync::Arc;

const STILL_RECOVERING: &str = "the node is still recovering and may need its damaged files";

/// Acknowledges the losses of the named nodes, or only reports them in a dry run.
#[boxed]
pub async fn handle_request(
    node: &Arc<Node>,
    request: AcknowledgeLossRequest,
) -> Result<AcknowledgeLossReply, Failure> {
    node.require_feature(Feature::LossAcknowledgement)?;
    if request.nodes.is_empty() {
        return Err(errors::invalid_argument("no nodes were specified", "name at least one node"));
    }
    let cluster = node.cluster()?;
    let find = |name: &String| {
        let member = cluster.layout.member_named(name);
        member.map(|member| member.uid).ok_or_else(|| errors::node_not_found(name))
    };
    let uids: BTreeSet<_> = request.nodes.iter().map(find).collect::<Result<_, _>>()?;

    let call = AcknowledgeLossRequest { nodes: Vec::new(), dry_run: request.dry_run };
    let body = call::Body::AcknowledgeLoss(call.clone());
    let decode = |answer| match answer {
        answer::Body::AcknowledgeLoss(view) => Some(view),
        _ => None,
    };
    let local = || handle_local_call(node, &call);
    let answers = survey::call_selected(node, &cluster, &uids, body, local, decode).await;
    let to_view = |(node, outcome): (String, Result<LossView, String>)| {
        outcome.unwrap_or_else(|error| LossView { node, error, ..LossView::default() })
    };
    Ok(AcknowledgeLossReply { nodes: answers.into_iter().map(to_view).collect() })
}

/// Acknowledges this node's loss, or only reports it in a dry run.
pub fn handle_local_call(node: &Node, call: &AcknowledgeLossRequest) -> LossView {
    let mut view = LossView { node: node.name(), ..LossView::default() };
    view.error =
        blocking::run_in_place(|| acknowledge(node, call, &mut view)).err().unwrap_or_default();
    view
}

fn acknowledge(
    node: &Node,
    call: &AcknowledgeLossRequest,
    view: &mut LossView,
) -> Result<(), String> {
    let damage = node.store.damage();
    if let Some(reason) = damage.reason_for(Marker::Unrecovered) {
        (view.has_loss, view.reason) = (true, reason);
        let files = damage.list_damaged_files();
        view.files = files.map_err(|error| format!("cannot list the damaged files: {error}"))?;
    }
    if call.dry_run {
        return node.read_eligibility.is_eligible().ok_or_else(|| STILL_RECOVERING.into());
    }

    let handled = data_loss::handle(node, &Event::Acknowledged, "");
    if handled.map_err(|error| data_loss::describe_error(&error))? == Some(Notice::StillRecovering)
    {
        return Err(STILL_RECOVERING.into());
    }
    if view.has_loss {
        node.events.add(
            EventCode::DataLoss,
            Level::Ok,
            "an operator acknowledged that keys may be missing".into(),
        );
        node.admission.changed.notify_one();
    }
    Ok(())
}
