//! Tests the gRPC API with a Python client that depends only on grpcio and `proto/*.proto`.

use std::path::Path;
use std::process::Command;
use tests::process::{Cluster, to_string_lossy};
use tests::requirements::python_interpreter;

#[test(needs(PYTHON_GRPC))]
fn python_client_can_read_write_and_delete_over_tls() {
    let python = python_interpreter();
    let cluster = Cluster::start_tls_with(3, |_| {});
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let files = &cluster.files;
    let ran = Command::new(python)
        .arg(root.join("tests/api/python_client.py"))
        .arg(root.join("../proto"))
        .arg(&cluster.nodes[0].address)
        .args([&files.ca, &files.cert, &files.key].map(|file| file.clone().unwrap()))
        .output()
        .unwrap();
    let printed = to_string_lossy(&ran.stdout) + &to_string_lossy(&ran.stderr);
    assert!(ran.status.success() && printed.contains("delete errors: ok"), "{printed}");
    assert!(
        printed.contains("speaks TLS: connect over https"),
        "a plaintext client must get a hint to use TLS"
    );
}
