//! A burst of short-lived values on one key during the longest fault. No limit may reject them,
//! because only a few are live at a time.

use super::session::Clients;
use crate::simulation::swarm::report::now_ms;
use crate::simulation::swarm::world::sleep_ms;
use bytes::Bytes;
use futures_util::future::join_all;
use kvd_client::Write;
use std::time::Duration;

const KEY: &str = "churn/";
const CONCURRENT_WRITES: usize = 8;
const ROUNDS: usize = 180;

pub(super) async fn run(mut clients: Clients<'_>) {
    let session = clients.connect(1).await.remove(0);
    let longest = clients.world.plan.faults().max_by_key(|(_, fault)| fault.duration_ms);
    sleep_ms(longest.map_or(0, |(at_ms, _)| at_ms.saturating_sub(now_ms()))).await;
    for round in 0..ROUNDS {
        let write =
            Write::put(KEY, round.to_string()).context(Bytes::new()).ttl(Duration::from_millis(5));
        for result in
            join_all((0..CONCURRENT_WRITES).map(|_| session.keyspace.write(write.clone()))).await
        {
            let _ = session.classify(format_args!("put {KEY}"), result); // fails the run on a rejection
        }
        sleep_ms(10).await;
        if !session.world.is_running() {
            break;
        }
    }
    clients.wait_until_healed().await.audit(KEY).await;
}
