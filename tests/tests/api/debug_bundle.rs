//! Tests for `kvctl debug bundle`.

use serde_json::Value;
use std::fs;
use tests::process::{Cluster, run_ok};

#[test]
fn bundle_uses_the_profile_given_on_the_command_line() {
    let cluster = Cluster::start(3);
    let folder = cluster.dir().join(".config/kvctl");
    fs::create_dir_all(&folder).unwrap();
    let profiles =
        "profile = 'other'\n[profiles.other]\ncluster_id = 'ffffffff'\n[profiles.this]\n";
    fs::write(folder.join("config.toml"), profiles).unwrap();
    let bundle = run_ok(cluster.kvctl(&["--profile", "this", "debug", "bundle"]));
    let bundle: Value = serde_json::from_slice(&bundle).unwrap();
    let answers = bundle["data"]["answers"].as_array().unwrap();
    assert!(answers.len() > 16, "{bundle}");
    for answer in answers {
        assert_eq!(answer["exit"], 0, "{answer}");
    }
}
