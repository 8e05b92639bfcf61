//! Tests that an empty argument, as from an unset shell variable, never selects another target.

use tests::process::{Cluster, run, run_ok, to_string_lossy};
use tests::topology::assert_exit_code;

#[test]
fn empty_endpoint_keyspace_or_node_is_rejected() {
    let cluster = Cluster::start(1);
    run_ok(cluster.kvctl(&["put", "cfg", "old"]));
    for args in [&["-k", "", "put", "cfg", "new"][..], &["hints", "pause", "--node", ""]] {
        let rejected = run(cluster.kvctl(args));
        assert_exit_code(&rejected, 2);
        assert!(to_string_lossy(&rejected.stderr).contains("must not be empty"), "{rejected:?}");
    }
    let mut kvctl = std::process::Command::new(tests::process::binary_path("kvctl"));
    kvctl.env_clear().env("KVCTL_ENDPOINTS", &cluster.nodes[0].address);
    assert_exit_code(&kvctl.args(["--endpoint", "", "put", "cfg", "new"]).output().unwrap(), 2);
    assert_eq!(run_ok(cluster.kvctl(&["get", "cfg"])), b"old");
}
