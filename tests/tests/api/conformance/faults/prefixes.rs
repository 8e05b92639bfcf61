//! A workload that fills a prefix with keys and removes them with `kvctl delete --prefix`. It checks
//! that exit code 0 means that the keys are gone, and that no other key is deleted.

use super::{Client, NODES, response_status};
use std::path::Path;
use std::sync::atomic::Ordering;
use tests::process::{Cluster, Kvctl, run, run_ok, to_string_lossy};

/// The keyspaces under test. Only the first uses sloppy quorums.
const KEYSPACES: [&str; 4] = ["default", "strict", "newest", "registers"];

const KEYS_PER_ROUND: usize = 4;

/// The exit codes that a fault can cause.
const FAULT_EXIT_CODES: [i32; 5] = [4, 5, 6, 7, 12];

/// One prefix, with the puts and the delete command that were sent for it.
pub(super) struct Round {
    keyspace: &'static str,
    prefix: String,
    /// The keys with the prefix whose put was acknowledged with no attempt in doubt.
    keys: Vec<String>,
    /// An acknowledged key that has all of the prefix except its last character.
    neighbor: Option<String>,
    has_succeeded: bool,
}

pub(super) fn run_rounds(mut client: Client, home: &Path) -> Vec<Round> {
    let mut rounds = Vec::new();
    while !client.shared.is_stopped.load(Ordering::Relaxed) {
        let (keyspace, name) =
            (KEYSPACES[rounds.len() % KEYSPACES.len()], format!("round-{}", rounds.len()));
        let prefix = format!("{name}:");
        let mut put = |key: String| {
            let put = client.send_with_retries("PUT", &format!("{keyspace}/{key}?"), None, "v");
            (response_status(&put) == Some(204) && !put.may_have_been_applied()).then_some(key)
        };
        let keys = (0..KEYS_PER_ROUND).filter_map(|key| put(format!("{prefix}{key}"))).collect();
        let neighbor = put(name);
        let address = &client.shared.addresses[client.rng.below(NODES.len())];
        let args = ["-k", keyspace, "delete", "--prefix", &prefix, "--yes", "--timeout", "1s"];
        let output = run(Kvctl::new(home, address, &args));
        let exit = output.status.code().unwrap();
        assert!(
            exit == 0 || FAULT_EXIT_CODES.contains(&exit),
            "{exit}: {}",
            to_string_lossy(&output.stderr)
        );
        rounds.push(Round { keyspace, prefix, keys, neighbor, has_succeeded: exit == 0 });
    }
    rounds
}

/// Repeats the deletes that failed, and then checks every key. The cluster must have recovered.
pub(super) fn check_rounds(rounds: &[Round], cluster: &Cluster, observer: &mut Client) {
    let successes = rounds.iter().filter(|it| it.has_succeeded && !it.keys.is_empty()).count();
    eprintln!("{} prefix deletes, of which {successes} succeeded", rounds.len());
    assert!(successes > 0, "no prefix delete succeeded");
    for Round { keyspace, prefix, keys, neighbor, has_succeeded } in rounds {
        // With sloppy quorums, a listing does not see a write that only fallbacks have stored.
        if !has_succeeded || *keyspace == KEYSPACES[0] {
            run_ok(cluster.kvctl(&["-k", keyspace, "delete", "--prefix", prefix, "--yes"]));
        }
        let expected =
            keys.iter().map(|key| (key, false)).chain(neighbor.iter().map(|key| (key, true)));
        for (key, should_exist) in expected {
            let get = observer.get_with_retries(&format!("{keyspace}/{key}?r=3&"));
            let exists = response_status(&get) != Some(404);
            assert_eq!(exists, should_exist, "{keyspace}/{key}: {:?}", get.response);
        }
    }
}
