//! Applies the faults that a simulation injects into peer calls.

use super::lane::CallError;
use crate::observed::{CallFault, PeerCall};
use kvd_core::id::Uid;
use kvd_runtime::task::boxed;
use kvd_runtime::{clock, simulation};
use proto::v1::call;
use tokio::time::{Instant, sleep_until};

/// Returns the fault that the simulation injects into a call. The daemon always gets `None`.
pub(super) fn choose(to: Uid, body: &call::Body) -> Option<CallFault> {
    simulation::observe(|| PeerCall { to, body: body.clone(), fault: None })?.fault
}

#[boxed]
pub(super) async fn affect_request(fault: CallFault, deadline: Instant) -> Result<(), CallError> {
    match fault {
        CallFault::DelayRequest(delay) => sleep_until(deadline.min(clock::now() + delay)).await,
        CallFault::LoseRequest => return Err(CallError::Lost("lost the request".into())),
        CallFault::DelayResponse(_) | CallFault::LoseResponse => {}
    }
    Ok(())
}

#[boxed]
pub(super) async fn affect_response(fault: CallFault, deadline: Instant) -> Result<(), CallError> {
    match fault {
        CallFault::DelayResponse(delay) => sleep_until(deadline.min(clock::now() + delay)).await,
        CallFault::LoseResponse => return Err(CallError::Lost("lost the response".into())),
        CallFault::DelayRequest(_) | CallFault::LoseRequest => {}
    }
    Ok(())
}
