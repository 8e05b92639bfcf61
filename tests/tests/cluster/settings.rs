//! Tests `kvctl cluster set` and `kvctl cluster settings`.

use serde_json::json;
use tests::eventually;
use tests::process::{Cluster, run, run_ok, to_string_lossy};
use tests::topology::parse_json_output;

#[test]
fn cluster_settings_are_planned_applied_and_undone() {
    let cluster = Cluster::start_with(2, |_| {});
    let kvctl = |command: &str| cluster.kvctl(&Vec::from_iter(command.split(' ')));
    let show = || parse_json_output(&run_ok(kvctl("cluster settings -o json")))["data"].clone();
    // A plan is rejected until the protocol level is active and both nodes report the same layout.
    let run_when_ready = |command: &str| {
        eventually("the plan to be accepted", || {
            let output = run(kvctl(command));
            assert!(matches!(output.status.code(), Some(0 | 8)), "{output:?}");
            output.status.success().then(|| to_string_lossy(&output.stdout))
        })
    };
    let initial = json!({ "fallbacks_max": 0, "full_mesh_max": 128, "out_after_ms": 1_800_000 });

    let plan = run_when_ready("cluster set --fallbacks-max 4 --dry-run");
    assert!(
        plan.contains("fallbacks_max any") && plan.contains("sloppy write will fail"),
        "{plan}"
    );
    let invalid = run(kvctl("cluster set --full-mesh-max 8 --yes"));
    assert!(to_string_lossy(&invalid.stderr).contains("between 9 and 1024"), "{invalid:?}");
    assert_eq!(show(), initial);

    run_when_ready(
        "cluster set --fallbacks-max 4 --full-mesh-max 64 --out-after 45m --yes --op-id limit",
    );
    assert_eq!(
        show(),
        json!({ "fallbacks_max": 4, "full_mesh_max": 64, "out_after_ms": 2_700_000 })
    );

    let undo = cluster.dir().join("undo.json").display().to_string();
    run_ok(kvctl(&format!("plan create --undo limit --out {undo}")));
    run_when_ready(&format!("plan apply {undo} --yes"));
    assert_eq!(show(), initial);
}
