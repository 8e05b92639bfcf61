//! Clients that contend for a lock. It must have at most one holder, with increasing fencing tokens.

use super::session::{Clients, Session};
use crate::simulation::swarm::report::{self, Milestone};
use crate::simulation::swarm::world::sleep_ms;
use futures_util::future::join_all;
use kvd_client::Lock;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;

const KEY: &str = "lock/";

#[derive(Default)]
struct Holders {
    by_session: BTreeMap<u32, Lock>,
    last_token: u64,
}

impl Holders {
    fn add(&mut self, session: u32, lock: Lock) {
        if lock.is_held() {
            if let Some((other, _)) = self.by_session.iter().find(|(_, lock)| lock.is_held()) {
                report::fail("locks", format!("clients {session} and {other} both hold the lock"));
            }
            if lock.fencing_token() <= self.last_token {
                report::fail(
                    "locks",
                    format!("token {} follows {}", lock.fencing_token(), self.last_token),
                );
            }
            self.last_token = lock.fencing_token();
        }
        self.by_session.insert(session, lock);
    }
}

pub(super) async fn run(mut clients: Clients<'_>) {
    let holders = Mutex::default();
    join_all(clients.connect(3).await.into_iter().map(|it| run_session(it, &holders))).await;
    let keyspace = clients.wait_until_healed().await.0.with_timeout(Duration::from_secs(20));
    match keyspace.lock(KEY, Duration::from_secs(2)).await {
        Ok(lock) => holders.lock().add(0, lock),
        Err(error) => {
            report::fail("locks", format!("the lock is not available after healing: {error}"))
        }
    }
}

async fn run_session(mut session: Session<'_>, holders: &Mutex<Holders>) {
    while session.proceed().await {
        let ttl_ms = session.rng.pick(&[1000, 3000]);
        let result = session.keyspace.try_lock(KEY, Duration::from_millis(ttl_ms)).await;
        let Ok(Some(lock)) = session.classify("try to lock", result) else { continue };
        session.log("locked", lock.fencing_token());
        holders.lock().add(session.id, lock);
        sleep_ms(session.rng.pick(&[10, ttl_ms / 2, 2 * ttl_ms])).await;
        let lock = holders.lock().by_session.remove(&session.id).unwrap();
        if !lock.is_held() {
            Milestone::LockLost.reach();
        }
        session.log("unlock", lock.release().await.map_err(|error| error.kind()));
    }
}
