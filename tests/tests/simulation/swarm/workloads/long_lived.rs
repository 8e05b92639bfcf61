//! Replaces one value and increments one counter for the whole run, through each node in turn. Every
//! crash gives a node a new actor, so the old actors of both keys are eventually retired.
//!
//! The keyspace must have overlapping quorums.

use super::session::{Clients, Failure, Session, value_names};
use crate::simulation::swarm::report;
use kvd_client::Entry;
use std::collections::BTreeSet;

const VALUE: &str = "value/";
const COUNTER: &str = "counter/";

/// The outcomes of the writes so far.
#[derive(Default)]
struct Model {
    /// The value of the latest acknowledged put.
    latest_value: Option<u64>,
    /// The values of the puts whose outcome was unknown, which can take effect at any time.
    unknown_values: BTreeSet<u64>,
    acknowledged_increments: i64,
    unknown_increments: i64,
}

pub(super) async fn run(mut clients: Clients<'_>) {
    let mut sessions = Vec::new();
    for node in 0..clients.world.plan.cluster.members {
        sessions.push(clients.connect_to(node, node as u32).await);
    }
    let mut model = Model::default();
    for (number, index) in (0..).zip((0..sessions.len()).cycle()) {
        if !sessions[index].proceed().await {
            break;
        }
        model.update(&sessions[index], number).await;
    }

    let auditor = clients.wait_until_healed().await;
    model.check_value(&auditor.audit(VALUE).await);
    let parts = value_names(&auditor.audit(COUNTER).await);
    model.check_sum(parts.iter().map(|part| part.parse::<i64>().unwrap()).sum());
}

impl Model {
    async fn update(&mut self, session: &Session<'_>, number: u64) {
        let Ok(entry) = session.get(VALUE).await else { return };
        self.check_value(&entry);

        let put = session.keyspace.put(VALUE, number.to_string()).await;
        match session.classify(format_args!("put {VALUE} {number}"), put) {
            Ok(_) => self.latest_value = Some(number),
            Err(Failure::Unknown) => _ = self.unknown_values.insert(number),
            Err(_) => {}
        }

        let increment = session.keyspace.incr(COUNTER, 1).await;
        match session.classify(format_args!("increment {COUNTER}"), increment) {
            Ok(sum) => {
                self.acknowledged_increments += 1;
                self.check_sum(sum);
            }
            Err(Failure::Unknown) => self.unknown_increments += 1,
            Err(_) => {}
        }
    }

    fn check_value(&self, entry: &Entry) {
        let Some(latest) = self.latest_value else { return };
        let found = Vec::from_iter(value_names(entry).iter().map(|name| name.parse().unwrap()));
        let is_allowed = |value: &u64| *value == latest || self.unknown_values.contains(value);
        if found.is_empty() || !found.iter().all(is_allowed) {
            report::fail("durability", format!("{VALUE} is {found:?} after a put of {latest}"));
        }
    }

    fn check_sum(&self, sum: i64) {
        let least = self.acknowledged_increments;
        let allowed = least..=least + self.unknown_increments;
        if !allowed.contains(&sum) {
            report::fail("counters", format!("{COUNTER} is {sum}, which is outside {allowed:?}"));
        }
    }
}
