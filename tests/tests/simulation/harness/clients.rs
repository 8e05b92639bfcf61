//! Background clients for the scripted scenarios.

use crate::simulation::{Simulation, make_keyspace};
use proto::v1::{Conflicts, Keyspace, Mode};
use std::time::Duration;
use tests::load::{Load, LoadOptions};
use tests::register_client::{RegisterLoad, RegisterOptions};

/// Creates a strict keyspace and a last-write-wins keyspace, and starts a recorded load on each of
/// them and on the default keyspace.
pub(in crate::simulation) fn start_loads(
    simulation: &Simulation,
    seed: u64,
    per_second: u32,
) -> Vec<Load> {
    simulation.create_keyspace(0, make_keyspace("strict", Mode::Strict));
    let conflicts = Conflicts::Newest.into();
    simulation.create_keyspace(0, Keyspace { conflicts, ..make_keyspace("newest", Mode::Strict) });
    let start = |(offset, keyspace): (u64, &str)| {
        let options = LoadOptions {
            seed: seed.wrapping_add(offset),
            keyspace: keyspace.into(),
            strict: keyspace != "default",
            last_write_wins: keyspace == "newest",
            sessions: 4,
            per_second: Some(per_second),
            in_batches: true,
            // A retry in an LWW keyspace is a second write, which the checker does not model.
            tries: if keyspace == "newest" { 1 } else { 2 },
            ..LoadOptions::default()
        };
        Load::start_on(simulation.names_and_addresses(), options)
    };
    (0..).zip(["default", "strict", "newest"]).map(start).collect()
}

/// Starts clients on the linearizable keyspace `registers`.
pub(in crate::simulation) fn start_registers(
    simulation: &Simulation,
    clients: u64,
) -> RegisterLoad {
    let pause = Duration::from_millis(100);
    let options = RegisterOptions { keyspace: "registers", clients, keys: 4, pause, timeout_ms: 0 };
    RegisterLoad::start(simulation, options)
}
