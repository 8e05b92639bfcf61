//! Rejects a cluster whose protocol level is too low, because its nodes would silently ignore
//! request options.

use proto::build::PROTOCOL_LEVEL_MIN;
use proto::channel::is_gateway_failure;
use proto::client::Client;
use proto::dial::DialError;
use proto::v1::{ErrorCode, ErrorDetail, LocateRequest, Outcome};
use std::sync::Arc;
use std::time::Duration;
use tonic::Status;

/// Returns whether the node has already reported a supported level, as it does in every admin call.
pub(super) fn is_level_confirmed(client: &Client) -> bool {
    client.protocol_level() >= PROTOCOL_LEVEL_MIN
}

/// Fails if the node belongs to a cluster below [`PROTOCOL_LEVEL_MIN`], or if a proxy cannot reach
/// it. The probe that this may send also reports the node's clock, which a write needs for its window.
pub(crate) async fn check_level(client: &Client, timeout: Duration) -> Result<(), Status> {
    if is_level_confirmed(client) {
        return Ok(());
    }
    // Only a cluster member validates the empty key. The level of a blank node is meaningless, and
    // the caller's request reports any other failure itself.
    let probe = tokio::time::timeout(timeout, client.call(LocateRequest::default(), None)).await;
    let Ok(Err(mut status)) = probe else { return Ok(()) };
    if is_gateway_failure(&status) {
        // The caller's request is not sent, so even an increment can be tried on another endpoint.
        status.set_source(Arc::new(DialError::from(status.message().to_owned())));
        return Err(status);
    }
    let rejection = proto::error::detail(&status);
    let is_member = rejection
        .is_some_and(|it| matches!(it.code(), ErrorCode::KeyInvalid | ErrorCode::KeyspaceUnknown));
    if !is_member || is_level_confirmed(client) {
        return Ok(());
    }
    let found = match client.protocol_level() {
        0 => "runs a release that does not report its protocol level".to_owned(),
        level => format!("uses protocol level {level}"),
    };
    let advice = "upgrade the nodes and remove any lower --protocol-level-max, or use a client \
                  from the cluster's release\nkvctl version";
    Err(proto::error::status(&ErrorDetail {
        code: ErrorCode::UpgradeRequired.into(),
        outcome: Outcome::NotApplied.into(),
        what: "the cluster is too old for this client".into(),
        why: format!(
            "{} {found}, but level {PROTOCOL_LEVEL_MIN} (kvd 0.11.0) or later is required",
            client.endpoint()
        ),
        state: "nothing was changed".into(),
        advice: advice.into(),
        ..ErrorDetail::default()
    }))
}
