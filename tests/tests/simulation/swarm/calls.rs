//! Delays and loses peer calls by type, and freezes a node at the step that a call represents.

use super::plan::{CallType, Fault, FaultKind};
use crate::simulation::index_of_name;
use kvd::simulation::{CallFault, PeerCall, Process};
use kvd_core::id::Uid;
use parking_lot::Mutex;
use proto::v1::call::Body;
use std::time::Duration;
use tests::rng::Rng;

/// The chance in percent that a matching call triggers a [`FaultKind::CrashAt`].
const CRASH_PERCENT: u8 = 30;

static STATE: Mutex<Option<State>> = Mutex::new(None);

struct State {
    rng: Rng,
    uids: Vec<Uid>,
    active: Vec<Fault>,
    /// The nodes that have reached their step, and wait for the injector to crash them.
    triggered: Vec<usize>,
}

pub(super) fn install(seed: u64, uids: Vec<Uid>) {
    let rng = Rng::new(!seed).fork();
    *STATE.lock() = Some(State { rng, uids, active: Vec::new(), triggered: Vec::new() });
}

pub(super) fn set_active(faults: Vec<Fault>) {
    STATE.lock().as_mut().unwrap().active = faults;
}

pub(super) fn take_triggered() -> Vec<usize> {
    std::mem::take(&mut STATE.lock().as_mut().unwrap().triggered)
}

pub(super) fn intercept(call: &mut PeerCall) {
    let Some(State { rng, uids, active, triggered }) = &mut *STATE.lock() else { return };
    let Some(call_type) = classify(&call.body) else { return };
    let process = Process::current().unwrap();
    let Some(sender) = index_of_name(&process.name()) else { return };
    let receiver = uids.iter().position(|uid| *uid == call.to).unwrap();

    for Fault { kind, nodes, .. } in active.iter() {
        let Some(&node) = nodes.iter().find(|node| [sender, receiver].contains(node)) else {
            continue;
        };
        match *kind {
            FaultKind::Calls { of, percent } if of == call_type && rng.percent_chance(percent) => {
                let delay = Duration::from_millis(rng.pick(&[20, 200, 1000, 3000]));
                call.fault = Some(rng.pick(&[
                    CallFault::DelayRequest(delay),
                    CallFault::DelayResponse(delay),
                    CallFault::LoseRequest,
                    CallFault::LoseResponse,
                ]));
            }
            FaultKind::BlockCalls(of) if of == call_type => {
                call.fault = Some(CallFault::LoseRequest);
            }
            FaultKind::CrashAt(of) if of == call_type && rng.percent_chance(CRASH_PERCENT) => {
                if node == sender {
                    process.pause();
                }
                triggered.push(node);
            }
            _ => {}
        }
    }
}

fn classify(body: &Body) -> Option<CallType> {
    Some(match body {
        Body::Coordinate(_) | Body::CoordinateMany(_) | Body::Script(_) => CallType::Forward,
        Body::Merge(merge) if merge.layout_id.is_empty() => CallType::Repair,
        Body::Merge(_) | Body::MergeMany(_) | Body::Relay(_) => CallType::Merge,
        Body::Hint(_) => CallType::Hint,
        Body::Read(_) | Body::ReadMany(_) => CallType::Read,
        Body::Decide(_) => CallType::Paxos,
        Body::Tree(_) | Body::Digests(_) => CallType::AntiEntropy,
        Body::Scan(_) => CallType::Transfer,
        Body::Prove(_) => CallType::Verify,
        Body::Reap(_) => CallType::Collect,
        Body::Vote(_) => CallType::Vote,
        Body::Layout(_) => CallType::Layout,
        _ => return None,
    })
}
