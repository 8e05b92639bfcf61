//! Tests for the reports of expiring CAs, and of nodes that have loaded different security files.

use super::tokens::Tokens;
use std::fs;
use std::process::Command;
use std::time::{Duration, SystemTime};
use tests::eventually;
use tests::pki::{Ca, CertSpec};
use tests::process::{Cluster, binary_path, run, run_ok, to_string_lossy};
use tests::topology::{assert_exit_code, parse_json_output};

fn valid_for_days(days: u64, name: &str) -> CertSpec {
    let not_after = SystemTime::now() + Duration::from_secs(days * 86_400 + 3600);
    CertSpec { not_after, ..CertSpec::node(name) }
}

#[test]
fn expiry_is_the_earliest_in_the_chain() {
    let cluster = Cluster::start_tls_with(1, |_| {});
    let certs = cluster.dir().join("certs");
    let mut bundle = fs::read_to_string(certs.join("ca.pem")).unwrap();
    // The earlier roots stay in the bundle, but are no longer part of the chain.
    for (root_days, intermediate_days, expected) in
        [(2, 500, ("2 days", "root")), (500, 5, ("5 days", "middle")), (500, 500, ("364 days", ""))]
    {
        let root = Ca::create_root(&valid_for_days(root_days, "root"));
        let issuer = root.create_intermediate(&valid_for_days(intermediate_days, "middle"));
        issuer.issue_certificate(&certs, "n1", &valid_for_days(364, "n1"));
        bundle += root.pem();
        fs::write(certs.join("ca.pem"), &bundle).unwrap();
        let table = to_string_lossy(&run_ok(cluster.kvctl(&["certs", "reload", "-o", "tsv"])));
        let row = Vec::from_iter(table.lines().nth(1).unwrap().split('\t'));
        assert_eq!((row[2], row[row.len() - 1]), expected);
    }
}

#[test]
fn node_with_a_revoked_token_or_an_old_ca_is_reported() {
    let tokens = Tokens::create();
    let (stale_access, stale_ca) = (tokens.path("n3.toml"), tokens.path("n3.pem"));
    fs::copy(tokens.path("access.toml"), &stale_access).unwrap();
    fs::write(&stale_ca, Ca::new("retired").pem()).unwrap();
    tokens.write_access_file(&["ops"]);
    let cluster = Cluster::start_tls_with(3, |node| match node.name.as_str() {
        "n3" => node.env.extend([
            ("KVD_ACCESS", stale_access.display().to_string()),
            ("KVD_TLS_CLIENT_CA", stale_ca.display().to_string()),
        ]),
        _ => tokens.configure(node),
    });
    let status = || to_string_lossy(&run(cluster.kvctl(&["status", "-o", "json"])).stdout);
    let warning = "trusted CAs differ on n3; access rules differ on n3";
    let reload = run(cluster.kvctl(&["certs", "reload"]));
    assert_exit_code(&reload, 12);
    eventually("status to report the differences", || status().contains(warning).then_some(()));
    let table = to_string_lossy(&run_ok(cluster.kvctl(&["certs", "list"])));
    let marks = Vec::from_iter(table.lines().map(|row| row.matches("differs").count()));
    assert_eq!(marks, [0, 0, 0, 2], "{table}");

    let listed = parse_json_output(&run_ok(cluster.kvctl(&["certs", "list", "-o", "json"])));
    assert_eq!(listed["data"][2]["trust"]["tokens"], 2);
    assert_eq!(listed["data"][2]["trust"]["cas"][1], "retired");
    let entries = fs::read_to_string(&stale_access).unwrap();
    let hashes = entries.split("sha256 = \"").skip(1).map(|hash| &hash[..12]);
    for secret in hashes.chain(["kvdt_"]) {
        assert!(!format!("{listed}{reload:?}").contains(secret));
    }

    let ca = cluster.files.ca.as_ref().unwrap();
    let mut kvtop = Command::new(binary_path("kvtop"));
    kvtop.args(["--once", "--for=1s", "--size=160x40", "--endpoint", &cluster.nodes[0].address]);
    kvtop.env_clear().env("KVCTL_TLS_CA", ca).env("KVCTL_TOKEN", tokens.secret("ops"));
    let screen = kvtop.output().unwrap();
    assert!(to_string_lossy(&screen.stdout).contains(warning), "{screen:?}");

    // Comments and duplicate CAs are not differences.
    let current = fs::read_to_string(tokens.path("access.toml")).unwrap();
    fs::write(&stale_access, format!("# n3\n{current}")).unwrap();
    fs::copy(ca, &stale_ca).unwrap();
    run_ok(cluster.kvctl(&["certs", "reload"]));
    eventually("the warning to clear", || (!status().contains("differ on")).then_some(()));
}
