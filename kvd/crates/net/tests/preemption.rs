//! Tests that the thread scheduling policy changes with load. The test runs in its own process
//! because the load state is process-wide.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use kvd_net::listener::admission::AdmissionControl;
use kvd_net::listener::flows::Flow;
use kvd_runtime::preemption;
use rustix::process::{getpriority_process, setpriority_process};
use std::sync::Arc;
use std::time::Duration;
use thread_priority::NormalThreadSchedulePolicy::{Batch, Other};
use thread_priority::{ThreadSchedulePolicy::Normal, thread_schedule_policy};

#[tokio::test]
async fn batch_scheduling_applies_only_under_load_and_preserves_niceness() {
    let niceness = (getpriority_process(None).unwrap() + 5).min(19);
    setpriority_process(None, niceness).unwrap();
    let policy = || {
        preemption::apply_policy();
        assert_eq!(getpriority_process(None), Ok(niceness));
        thread_schedule_policy().unwrap()
    };
    let (admission, usual) = (Arc::new(AdmissionControl::default()), policy());
    let send_requests = || (0..1000).for_each(|_| drop(admission.admit(Flow::new("", 0)).unwrap()));
    send_requests();
    assert_eq!(policy(), usual, "sequential requests must not count as load");

    let _in_flight: Vec<_> = (0..8).map(|_| admission.admit(Flow::new("", 0)).unwrap()).collect();
    assert_eq!(policy(), usual, "a few stalled requests must not count as load");
    send_requests();
    assert_eq!(policy(), if usual == Normal(Other) { Normal(Batch) } else { usual });

    tokio::spawn(Arc::clone(&admission).run_limit_adjustment(Default::default));
    let is_over = async {
        while policy() != usual {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), is_over).await.unwrap();
}
