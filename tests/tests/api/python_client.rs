//! Tests the gRPC API with a Python client that depends only on grpcio and `proto/*.proto`.

use std::path::Path;
use std::process::Command;
use tests::process::{Cluster, text};
use tests::requirements::python;

#[test(needs(PYTHON_GRPC))]
fn a_python_client_puts_gets_sees_siblings_and_deletes_over_tls() {
    let python = python();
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
    let printed = text(&ran.stdout) + &text(&ran.stderr);
    assert!(ran.status.success() && printed.contains("delete errors: ok"), "{printed}");
    assert!(
        printed.contains("speaks TLS: connect over https"),
        "a plaintext client must get a hint to use TLS"
    );
}
