//! `FLUSHDB`, which truncates a keyspace through the admin service. It therefore requires the same
//! rights as `kvctl keyspaces truncate`, and leaves the same entry in the audit log.

use super::failures::{describe, outcome_unknown_error, to_error};
use crate::api::admin::AdminService;
use crate::api::daemon::Daemon;
use kvd_maintenance::change::{ops, plans};
use kvd_redis::Error;
use kvd_runtime::clock;
use proto::v1::admin_server::Admin;
use proto::v1::{ApplyPlanRequest, Change, ErrorCode, MakePlanRequest, Op, OpState, change};
use std::sync::Arc;
use std::time::Duration;
use tonic::{Extensions, Request};

/// The number of attempts. A plan is rejected while another layout change is propagating.
const ATTEMPTS_MAX: u32 = 8;

/// The maximum time to wait until no quorum can return the old data.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(30);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(super) async fn truncate_keyspace(
    daemon: &Arc<Daemon>,
    extensions: &Extensions,
    keyspace: &str,
) -> Result<(), Error> {
    let mut op = start_truncation(daemon, extensions, keyspace).await?;
    let deadline = clock::now() + COMPLETION_TIMEOUT;
    while op.state() != OpState::Done {
        if clock::now() > deadline {
            let reason =
                format!("the truncation is still in progress; see kvctl ops show {}", op.id);
            return Err(outcome_unknown_error(&reason));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        op = ops::find_operation(&daemon.planner.rebalancer, &op.id)
            .await
            .ok()
            .flatten()
            .unwrap_or(op);
    }
    Ok(())
}

async fn start_truncation(
    daemon: &Arc<Daemon>,
    extensions: &Extensions,
    keyspace: &str,
) -> Result<Op, Error> {
    let changes = vec![Change { change: Some(change::Change::TruncateKeyspace(keyspace.into())) }];
    let mut attempts = 0;
    loop {
        let plan = plans::create_plan(
            &daemon.planner,
            MakePlanRequest { changes: changes.clone(), bytes_per_second: None },
        );
        let mut request = Request::new(ApplyPlanRequest {
            digest: plan.await.map_err(|failure| to_error(&failure))?.digest,
            changes: changes.clone(),
            op_id: String::new(),
            by: "FLUSHDB".into(),
            force: vec!["data-loss".into()],
            bytes_per_second: None,
        });
        *request.extensions_mut() = extensions.clone();
        let status = match AdminService::new(Arc::clone(daemon)).apply_plan(request).await {
            Ok(op) => return Ok(op.into_inner()),
            Err(status) => status,
        };
        let failure =
            proto::error::detail(&status).ok_or_else(|| outcome_unknown_error(status.message()))?;
        attempts += 1;
        match failure.code() {
            ErrorCode::PlanStale | ErrorCode::PlanRefused if attempts < ATTEMPTS_MAX => {
                tokio::time::sleep(POLL_INTERVAL * attempts).await;
            }
            ErrorCode::PlanStale
            | ErrorCode::PlanRefused
            | ErrorCode::NotPermitted
            | ErrorCode::TokenInvalid
            | ErrorCode::CertificateWanted => return Err(to_error(&failure)),
            _ => return Err(outcome_unknown_error(&describe(&failure))),
        }
    }
}
