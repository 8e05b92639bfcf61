//! Tests of the library's lock: exclusion, fencing, renewal and loss.

use super::{connect, create_keyspaces};
use futures_util::future::join_all;
use kvd_client::{ErrorKind, Keyspace};
use rustix::process::Signal;
use std::cell::RefCell;
use std::time::Duration;
use tests::WAIT_TIMEOUT;
use tests::http::send_request;
use tests::process::{Cluster, run_ok};
use tokio::time::timeout;

const HOUR: Duration = Duration::from_secs(3600);
const TTL: Duration = Duration::from_secs(3);

#[test]
fn lock_is_exclusive_renewed_and_reports_its_loss() {
    let cluster = Cluster::start(3);
    create_keyspaces(&cluster, &["locks --mode linearizable"]);
    let client = connect(&cluster, 0);
    let locks = client.keyspace("locks");
    cluster.block_on(async {
        timeout(WAIT_TIMEOUT, check_exclusion(&locks)).await.expect("a waiter missed a release");
        for (keyspace, ttl) in [(client.keyspace("default"), TTL), (locks.clone(), Duration::ZERO)]
        {
            assert_eq!(
                keyspace.lock("k", ttl).await.unwrap_err().kind(),
                ErrorKind::InvalidArgument
            );
        }
    });

    // A lock that is taken as the guide describes excludes the library until it expires.
    let acquire_over_http = || {
        let headers = [("if-none-match", "*"), ("kvd-ttl", "1s")];
        send_request(&cluster.nodes[1].address, "PUT", "/v1/kv/locks/job", &headers, b"other")
    };
    let revision: u64 = acquire_over_http().header("kvd-revision").parse().unwrap();
    let lock = cluster.block_on(locks.lock("job", TTL)).unwrap();
    assert!(lock.fencing_token() > revision);
    assert_eq!(acquire_over_http().status, 412);

    cluster.block_on(async {
        // The lock must outlive a later value with the same TTL.
        locks.with_ttl(TTL).put("timer", "").await.unwrap();
        locks.lock("timer", HOUR).await.unwrap().release().await.unwrap();
        assert!(lock.is_held() && locks.try_lock("job", TTL).await.unwrap().is_none());

        // A holder whose key was replaced must neither renew nor delete it.
        locks.put("job", "successor").await.unwrap();
        timeout(WAIT_TIMEOUT, lock.lost()).await.unwrap();
        assert_eq!(lock.release().await.unwrap_err().kind(), ErrorKind::LockLost);
        assert_eq!(locks.get("job").await.unwrap().values(), ["successor"]);

        // A release also reports a loss that no renewal has noticed yet.
        let replaced = locks.lock("replaced", HOUR).await.unwrap();
        locks.put("replaced", "successor").await.unwrap();
        assert_eq!(replaced.release().await.unwrap_err().kind(), ErrorKind::LockLost);
        assert_eq!(locks.get("replaced").await.unwrap().values(), ["successor"]);
        let deleted = locks.lock("deleted", HOUR).await.unwrap();
        locks.delete("deleted").await.unwrap();
        assert_eq!(deleted.release().await.unwrap_err().kind(), ErrorKind::LockLost);
    });

    let truncated = cluster.block_on(locks.lock("truncated", HOUR)).unwrap();
    run_ok(cluster.kvctl(&["keyspaces", "truncate", "locks", "--yes", "--force=data-loss"]));
    assert_eq!(cluster.block_on(truncated.release()).unwrap_err().kind(), ErrorKind::LockLost);

    // A holder that cannot reach any node is notified, and does not regain the lock.
    let lock = cluster.block_on(locks.lock("cut-off", TTL)).unwrap();
    cluster.nodes.iter().for_each(|node| node.signal(Signal::STOP));
    cluster.block_on(async { timeout(WAIT_TIMEOUT, lock.lost()).await }).unwrap();
    cluster.nodes.iter().for_each(|node| node.signal(Signal::CONT));
    let next = cluster.block_on(locks.lock("cut-off", HOUR)).unwrap();
    assert!(!lock.is_held() && next.fencing_token() > lock.fencing_token());
    assert_eq!(cluster.block_on(lock.release()).unwrap_err().kind(), ErrorKind::LockLost);
    assert!(cluster.block_on(locks.try_lock("cut-off", TTL)).unwrap().is_none());
}

/// Increments a value without a condition while holding a lock. The TTL is an hour, so the waiters
/// depend on their watches.
async fn check_exclusion(locks: &Keyspace) {
    let tokens = RefCell::new(Vec::new());
    let work = async |worker: usize| {
        for _ in 0..5 {
            let lock = locks.lock("mutex", HOUR).await.unwrap();
            tokens.borrow_mut().push(lock.fencing_token());
            let before = locks.get("tally").await.unwrap().values().concat();
            locks.put("tally", [&before[..], b"x"].concat()).await.unwrap();
            // The other workers drop the lock, which must release it too.
            if worker == 0 {
                lock.release().await.unwrap();
            }
        }
    };
    join_all((0..4).map(&work)).await;
    assert_eq!(locks.get("tally").await.unwrap().values(), ["x".repeat(20)]);
    assert!(tokens.borrow().is_sorted_by(|a, b| a < b), "{tokens:?}");
}
