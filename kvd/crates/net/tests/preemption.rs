//! Tests how the thread scheduling policy follows load. This runs in its own process because the
//! load state is process-wide.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use kvd_net::listener::admission::Intake;
use kvd_runtime::preemption;
use rustix::process::{getpriority_process, setpriority_process};
use std::sync::Arc;
use std::time::Duration;
use thread_priority::NormalThreadSchedulePolicy::{Batch, Other};
use thread_priority::{ThreadSchedulePolicy::Normal, thread_schedule_policy};

#[tokio::test]
async fn threads_wait_their_turn_only_among_many_requests_and_stay_as_nice() {
    let niceness = (getpriority_process(None).unwrap() + 5).min(19);
    setpriority_process(None, niceness).unwrap();
    let policy = || {
        preemption::follow();
        assert_eq!(getpriority_process(None), Ok(niceness));
        thread_schedule_policy().unwrap()
    };
    let (intake, usual) = (Arc::new(Intake::default()), policy());
    let ask_often = || (0..1000).for_each(|_| drop(intake.admit().unwrap()));
    ask_often();
    assert_eq!(policy(), usual, "sequential requests must not count as load");

    let _under_way: Vec<_> = (0..8).map(|_| intake.admit().unwrap()).collect();
    assert_eq!(policy(), usual, "a few stalled requests must not count as load");
    ask_often();
    assert_eq!(policy(), if usual == Normal(Other) { Normal(Batch) } else { usual });

    tokio::spawn(Arc::clone(&intake).adjust());
    let is_over = async {
        while policy() != usual {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), is_over).await.unwrap();
}
