//! Tests that corruption is reported without the keys, which an administrator lists with a command.

use super::data_directory::{corrupt_value, make_marker_value};
use serde_json::{Value, json};
use std::fs;
use tests::eventually;
use tests::process::{Cluster, run, run_ok, start_all, to_string_lossy};
use tests::topology::{wait_until_all_up, wait_until_protocol_level_active};

/// Each key, the number of its copies that are corrupted, and the resulting state.
const KEYS: [(&str, usize, &str); 3] =
    [("hunter-a", 3, "lost"), ("hunter-b", 2, "outdated"), ("hunter-c", 1, "repaired")];

/// Returns the `data` of a command's JSON output.
fn query(cluster: &Cluster, arguments: &[&str]) -> Value {
    let output = run(cluster.kvctl(&[arguments, &["-o", "json"]].concat()));
    serde_json::from_slice::<Value>(&output.stdout).unwrap_or_default()["data"].take()
}

fn list_states(cluster: &Cluster, arguments: &[&str]) -> Value {
    let listing = query(cluster, arguments);
    let keys = listing["keys"].as_array().into_iter().flatten();
    keys.map(|listed| json!([listed["key"], listed["state"]])).collect()
}

#[test(long)]
fn damaged_keys_are_logged_by_hash_and_listed_on_request() {
    let mut cluster = Cluster::start(3);
    wait_until_protocol_level_active(&cluster);
    run_ok(cluster.kvctl(&["keyspaces", "create", "strict", "--mode", "strict"]));
    let make_value = |number| make_marker_value(number) + &"x".repeat(2000);
    for ((key, ..), value) in KEYS.into_iter().zip([make_value(0), "earlier".into(), make_value(2)])
    {
        run_ok(cluster.kvctl(&["put", "-k", "strict", key, &value, "--w", "3"]));
    }
    // The only intact copy of the second key will lack its latest write.
    assert!(cluster.nodes[2].stop().success());
    run_ok(cluster.kvctl(&["put", "-k", "strict", KEYS[1].0, &make_value(1)]));
    cluster.nodes[..2].iter_mut().for_each(|node| assert!(node.stop().success()));
    for (number, (_, copies, _)) in KEYS.into_iter().enumerate() {
        for node in &cluster.nodes[..copies] {
            assert!(corrupt_value(&node.data_dir.join("store"), number) > 0);
        }
    }
    start_all(&mut cluster.nodes);
    wait_until_all_up(&cluster);

    let messages = ["no other node has this key", "may be lost", "repaired corrupt record"];
    let logs = eventually("the damage to be logged", || {
        for (key, ..) in KEYS {
            run(cluster.kvctl(&["get", "-k", "strict", key, "--r", "3"]));
        }
        let logs = String::from_iter(cluster.nodes.iter().map(|node| node.log()));
        messages.iter().all(|message| logs.contains(message)).then_some(logs)
    });
    let markers = cluster.nodes.iter().map(|node| node.data_dir.join("store/damaged-unrecovered"));
    let markers = Vec::from_iter(markers.filter(|marker| marker.exists()));
    let bundle = to_string_lossy(&run_ok(cluster.kvctl(&["debug", "bundle"])));
    for text in [&logs, &bundle, &fs::read_to_string(&markers[0]).unwrap()] {
        assert!(!text.contains("hunter"), "{text}");
    }

    let expected = KEYS.map(|(key, _, state)| json!([key, state]));
    let damaged = ["lost-keys", "--damaged"];
    eventually("the damaged keys to be listed", || {
        (list_states(&cluster, &damaged) == json!(expected)).then_some(())
    });
    assert_eq!(list_states(&cluster, &["lost-keys"]), json!(expected[..1]));
    for listed in query(&cluster, &damaged)["keys"].as_array().unwrap() {
        let located = query(&cluster, &["locate", "-k", "strict", listed["key"].as_str().unwrap()]);
        assert_eq!(listed["key_hash"], located["key_hash"]);
        let field = format!("key_hash={}", located["key_hash"]);
        assert!(cluster.nodes.iter().any(|node| node.log().contains(&field)), "{field}");
    }

    // An outdated key stays listed across a restart, until the operator acknowledges the loss.
    cluster.nodes.iter_mut().for_each(|node| assert!(node.stop().success()));
    start_all(&mut cluster.nodes);
    wait_until_all_up(&cluster);
    let is_listed = || list_states(&cluster, &damaged).as_array().unwrap().contains(&expected[1]);
    eventually("the outdated key to be listed", || is_listed().then_some(()));
    run_ok(cluster.kvctl(&["nodes", "acknowledge-loss", "n1", "n2", "n3", "--yes"]));
    eventually("the outdated key to be forgotten", || {
        let listed = list_states(&cluster, &damaged);
        (listed[0] == expected[0] && !listed.as_array()?.contains(&expected[1])).then_some(())
    });
}
