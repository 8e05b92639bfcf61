//! Runs a non-interactive Bash script that builds a cluster from uninitialized nodes, dumps its
//! data and verifies the dump.

use std::process::{Command, Stdio};
use tests::process::{Node, binary_path};

#[test(slow)]
fn non_interactive_job_builds_a_cluster_and_verifies_its_dump() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes: Vec<Node> =
        ["n1", "n2", "n3", "n4", "n5"].map(|name| Node::new(dir.path(), name)).into();
    nodes.iter_mut().for_each(Node::start);
    let programs = binary_path("kvctl").parent().unwrap().display().to_string();
    let mut job = Command::new("bash");
    job.args(["-ec", include_str!("ci_job.sh")]).current_dir(dir.path()).stdin(Stdio::null());
    job.env_clear().env("HOME", dir.path()).env("PATH", format!("{programs}:/usr/bin:/bin"));
    job.envs(nodes.iter().map(|node| (&node.name, &node.address)));
    let output = job.output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{}:\n{stderr}", output.status);
    assert!(output.stdout.ends_with(b"done\n"));
    assert!(!stderr.contains('\x1b'), "output must not be coloured without a terminal: {stderr}");
}
