//! Tests that the repair of a corrupt record races safely with writes to the same key.

use crate::simulation::{Simulation, ip_of, make_keyspace};
use proto::v1::{GetRequest, Keyspace, Mode, PutRequest, ScrubRequest};
use std::time::Duration;
use tests::rng::choose_test_seed;
use tests::{eventually, time};
use tokio::task::JoinHandle;

const DAMAGED: usize = 2;
const DELAY: Duration = Duration::from_millis(300);
const STEP: Duration = Duration::from_millis(60);

/// A cluster with one key, whose gets read a single replica.
struct Race {
    simulation: Simulation,
    puts: Vec<(&'static str, JoinHandle<()>)>,
}

impl Race {
    fn start() -> Self {
        let simulation = Simulation::start(3, choose_test_seed(), &["--repair-every", "off"]);
        simulation.create_keyspaces([Keyspace {
            r: 1,
            w: 3,
            ..make_keyspace("all", Mode::Strict)
        }]);
        let mut race = Self { simulation, puts: Vec::new() };
        race.start_put("first");

        // The first repair opens the background connections, whose handshakes would delay a later one.
        race.set_unreadable(true);
        race.start_repair();
        race.wait_for_repair();
        race.set_unreadable(false);
        race
    }

    /// Adds a sibling that is large enough to stay in the value log.
    fn start_put(&mut self, name: &'static str) {
        let put = PutRequest {
            keyspace: "all".into(),
            key: "key".into(),
            value: format!("{name:1000}").into(),
            ..Default::default()
        };
        let mut kv = self.simulation.client(DAMAGED).kv();
        self.puts.push((name, tokio::spawn(async move { drop(kv.put(put).await.unwrap()) })));
        time::sleep(STEP);
    }

    /// Starts or polls the scrub, and returns whether it is running.
    fn call_scrub(&self, start: bool) -> bool {
        let request = ScrubRequest { start, node: "n3".into() };
        let reply =
            self.simulation.block_on(self.simulation.client(DAMAGED).admin().scrub(request));
        reply.unwrap().get_ref().nodes[0].running
    }

    fn start_repair(&self) {
        self.call_scrub(true);
        time::sleep(STEP);
    }

    fn wait_for_repair(&self) {
        eventually("the repair to end", || (!self.call_scrub(false)).then_some(()));
    }

    fn set_unreadable(&self, is_unreadable: bool) {
        self.simulation.machines[DAMAGED].storage.disk.set_values_unreadable(is_unreadable);
    }

    fn delay_responses(&self) {
        (0..DAMAGED)
            .for_each(|peer| self.simulation.network.delay(ip_of(peer), ip_of(DAMAGED), DELAY));
    }

    fn delay_requests(&self, delay: Duration) {
        (0..DAMAGED)
            .for_each(|peer| self.simulation.network.delay(ip_of(DAMAGED), ip_of(peer), delay));
    }

    fn assert_every_put_is_read(mut self) {
        self.wait_for_repair();
        self.set_unreadable(false);
        let mut acknowledged = Vec::new();
        for (name, put) in self.puts.drain(..) {
            self.simulation.block_on(put).unwrap();
            acknowledged.push(name);
        }

        let get = GetRequest { keyspace: "all".into(), key: "key".into(), ..Default::default() };
        let reply = self.simulation.block_on(self.simulation.client(DAMAGED).kv().get(get));
        let siblings = reply.unwrap().into_inner().siblings;
        let mut read = Vec::from_iter(
            siblings.iter().map(|value| str::from_utf8(&value.value).unwrap().trim()),
        );
        read.sort_unstable();
        assert_eq!(read, acknowledged);
    }
}

#[test]
fn write_that_becomes_unreadable_during_a_repair_is_not_lost() {
    let mut race = Race::start();
    race.set_unreadable(true);
    race.delay_responses();
    race.start_repair();
    race.start_put("second");
    race.assert_every_put_is_read();
}

#[test]
fn unreadable_write_that_is_overwritten_during_a_repair_is_not_lost() {
    let mut race = Race::start();
    race.set_unreadable(true);
    race.delay_responses();
    race.start_repair();
    race.start_put("second");
    race.start_put("third");
    race.set_unreadable(false);
    race.assert_every_put_is_read();
}

#[test]
fn repair_waits_for_an_unreadable_write_that_is_still_being_replicated() {
    let mut race = Race::start();
    race.delay_requests(DELAY);
    race.start_put("second");
    // The repair uses another connection, so its requests overtake the write.
    race.delay_requests(Duration::ZERO);
    race.set_unreadable(true);
    race.start_repair();
    race.assert_every_put_is_read();
}
