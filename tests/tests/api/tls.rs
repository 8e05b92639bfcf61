//! Tests for TLS on real clusters: handshake failures and their diagnostics on the client and the
//! node, certificate rotation under load, and access control.

use proto::client::Client;
use proto::dial::Dial;
use proto::tls::{ClientFiles, ClientTls, certificates, key_for};
use proto::v1::replica_client::ReplicaClient;
use proto::v1::{ErrorCode, IdentifyRequest, WatchClusterRequest};
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rustix::process::Signal;
use rustls::ServerConfig;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tests::eventually;
use tests::load::{Load, LoadOptions, Summary};
use tests::pki::{Ca, CertSpec, write_atomically};
use tests::process::{
    Cluster, Kvctl, Node, binary_path, client_tls_files, make_certs, run, run_ok, to_string_lossy,
};

/// Asserts that kvctl exits with `code` and that its standard error contains every expected string.
fn assert_kvctl_fails(kvctl: Kvctl, code: i32, expected_text: &[&str]) {
    let Output { status, stderr, stdout } = run(kvctl);
    let stderr = to_string_lossy(&stderr);
    assert_eq!(status.code(), Some(code), "{stderr}");
    assert!(stdout.is_empty());
    for part in expected_text {
        assert!(stderr.contains(part), "expected {part:?} in standard error: {stderr}");
    }
}

fn wait_for_log(node: &Node, expected_text: &str) {
    eventually(&format!("{} to log {expected_text:?}", node.name), || {
        node.log().contains(expected_text).then_some(())
    });
}

fn certs_dir(cluster: &Cluster) -> PathBuf {
    cluster.dir().join("certs")
}

/// Issues a client certificate and returns the client's TLS files.
fn issue_client_files(
    ca: &Ca,
    ca_path: &Path,
    dir: &Path,
    file: &str,
    leaf: &CertSpec,
) -> ClientFiles {
    let (cert, key) = ca.issue_certificate(dir, file, leaf);
    ClientFiles { ca: Some(ca_path.to_owned()), cert: Some(cert), key: Some(key) }
}

#[test]
fn tls_cluster_serves_requests_and_lists_its_certificates() {
    let cluster = Cluster::start_tls_with(3, |_| {});
    for via in 0..3 {
        cluster.wait_until_up(via, &["n1", "n2", "n3"]);
    }
    run_ok(cluster.kvctl(&["put", "k", "v"]));
    assert_eq!(run_ok(cluster.kvctl_via(2, &["get", "k"])), b"v");
    let list = run_ok(cluster.kvctl(&["certs", "list", "-o", "json"]));
    let list: serde_json::Value = serde_json::from_slice(&list).unwrap();
    for (position, name) in ["n1", "n2", "n3"].iter().enumerate() {
        let shown = &list["data"][position];
        assert_eq!((&shown["node"], &shown["subject"]), (&(*name).into(), &(*name).into()));
        assert!(shown["issuer"].as_str().unwrap().starts_with("kvd development CA"));
        assert!(shown["not_after"].as_str().unwrap() > shown["not_before"].as_str().unwrap());
    }
    let files = &cluster.files;
    let path = |file: &Option<PathBuf>| file.clone().unwrap();
    let top = Command::new(binary_path("kvtop"))
        .args(["--once", "--for", "300ms", "--endpoint", &cluster.nodes[1].address])
        .args(["--tls-ca".into(), path(&files.ca)])
        .args(["--tls-cert".into(), path(&files.cert), "--tls-key".into(), path(&files.key)])
        .output()
        .unwrap();
    assert!(
        to_string_lossy(&top.stdout).contains("3 nodes"),
        "{}{}",
        to_string_lossy(&top.stdout),
        to_string_lossy(&top.stderr)
    );
    // Connect through a profile, whose paths are relative to the configuration file.
    let address = &cluster.nodes[0].address;
    let config = cluster.dir().join("config.toml");
    let tls =
        "{ ca = \"certs/ca.pem\", cert = \"certs/admin.pem\", key = \"certs/admin-key.pem\" }";
    let profile = format!("[profiles.here]\nendpoints = [\"{address}\"]\ntls = {tls}\n");
    fs::write(&config, profile).unwrap();
    let by_profile = Command::new(binary_path("kvctl"))
        .args(["get", "k", "--profile", "here"])
        .env_clear()
        .env("KVCTL_CONFIG", &config)
        .output()
        .unwrap();
    assert_eq!(by_profile.stdout, b"v", "{}", to_string_lossy(&by_profile.stderr));
}

#[test]
fn client_and_node_both_report_why_a_handshake_failed() {
    let cluster = Cluster::start_tls_with(1, |_| {});
    let (dir, node) = (cluster.dir(), &cluster.nodes[0]);
    let ca = cluster.files.ca.clone().unwrap();
    let status = |files: &ClientFiles| Kvctl::new(dir, &node.address, &["status"]).with_tls(files);

    // A plaintext client on a TLS port.
    assert_kvctl_fails(
        status(&ClientFiles::default()),
        10,
        &["error[TLS]", "speaks TLS", "try    kvctl --tls-ca FILE status"],
    );
    wait_for_log(node, "the client does not use TLS, which this port requires");

    // A CA that did not sign the node's certificate.
    let stranger = Ca::new("somebody else");
    let strange_ca = dir.join("strange-ca.pem");
    write_atomically(&strange_ca, stranger.pem());
    let trusts_another = ClientFiles { ca: Some(strange_ca.clone()), ..Default::default() };
    assert_kvctl_fails(
        status(&trusts_another),
        10,
        &["not signed by a trusted CA", "the CA that signed the node certificates"],
    );
    wait_for_log(node, "rejected our certificate: it is not signed by a CA that the peer trusts");

    // A client certificate signed by an untrusted CA.
    let forged = issue_client_files(&stranger, &ca, dir, "forged", &CertSpec::client("admin"));
    assert_kvctl_fails(
        status(&forged),
        10,
        &["rejected our certificate", "signed by a CA that the nodes trust"],
    );
    wait_for_log(node, "presented a certificate that is not signed by a trusted CA");

    // A client without a certificate is accepted, because access control is not configured.
    run_ok(status(&ClientFiles { ca: Some(ca), ..Default::default() }));
    // Missing or invalid files are reported before anything is sent.
    let absent = ClientFiles { ca: Some("/nonexistent/ca.pem".into()), ..Default::default() };
    assert_kvctl_fails(status(&absent), 2, &["cannot read /nonexistent/ca.pem"]);
}

#[test]
fn invalid_certificates_are_rejected_with_a_reason() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let ca = Ca::new("the CA");
    let ca_file = dir.join("ca.pem");
    write_atomically(&ca_file, ca.pem());
    let now = SystemTime::now();
    let [ago, ahead] = [now - Duration::from_secs(7200), now + Duration::from_secs(7200)];
    let expired = |leaf: CertSpec| CertSpec {
        not_before: ago,
        not_after: now - Duration::from_secs(3600),
        ..leaf
    };
    let early = |leaf: CertSpec| CertSpec {
        not_before: now + Duration::from_secs(3600),
        not_after: ahead,
        ..leaf
    };
    let elsewhere = CertSpec { names: vec!["db1.example.net".into()], ..CertSpec::client("db1") };

    // Invalid server certificates. kvd refuses to start with these, so a mock server presents them.
    for (file, leaf, expected_text) in [
        ("expired", expired(CertSpec::node("n1")), "expired 60 min ago"),
        ("early", early(CertSpec::node("n1")), "is not valid yet"),
        ("elsewhere", elsewhere, "presented a certificate for db1.example.net, not for 127.0.0.1"),
    ] {
        let (cert, key) = ca.issue_certificate(dir, file, &leaf);
        let address = start_mock_tls_server(&cert, &key);
        let files = ClientFiles { ca: Some(ca_file.clone()), ..Default::default() };
        assert_kvctl_fails(
            Kvctl::new(dir, &address, &["status"]).with_tls(&files),
            10,
            &[expected_text],
        );
    }

    // Invalid client certificates.
    let server = CertSpec { purposes: vec![ServerAuth], ..CertSpec::client("admin") };
    let mut node = Node::new(dir, "n1");
    make_certs(&dir.join("certs"), 1, &[]);
    ca.issue_certificate(dir, "n1", &CertSpec::node("n1"));
    node.enable_tls(dir);
    node.start();
    for (file, leaf, log) in [
        ("late", expired(CertSpec::client("admin")), "client presented a certificate that expired"),
        (
            "soon",
            early(CertSpec::client("admin")),
            "client presented a certificate that is not valid yet",
        ),
        (
            "server",
            server,
            "client presented a certificate whose extendedKeyUsage does not allow this use",
        ),
    ] {
        let files = issue_client_files(&ca, &ca_file, dir, file, &leaf);
        let status = Kvctl::new(dir, &node.address, &["status"]).with_tls(&files);
        assert_kvctl_fails(status, 10, &["rejected our certificate"]);
        wait_for_log(&node, log);
    }
}

/// Starts a mock TLS server that presents `cert`, and returns the server's address.
fn start_mock_tls_server(cert: &Path, key: &Path) -> String {
    let provider = proto::tls::provider();
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(certificates(cert).unwrap(), key_for(key, cert).unwrap())
        .unwrap();
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        let config = Arc::new(config);
        for stream in listener.incoming().take(8) {
            let Ok(mut stream) = stream else { return };
            let Ok(mut tls) = rustls::ServerConnection::new(Arc::clone(&config)) else { return };
            let _ = tls.complete_io(&mut stream); // the client aborts the handshake
        }
    });
    address
}

#[test]
fn tls_client_on_a_plaintext_port_gets_a_clear_error() {
    let mut cluster = Cluster::start(1);
    let certs = cluster.dir().join("certs");
    make_certs(&certs, 1, &["admin"]);
    cluster.files = client_tls_files(&certs, "admin");
    assert_kvctl_fails(cluster.kvctl(&["status"]), 10, &["does not use TLS", "remove --tls-ca"]);
    wait_for_log(&cluster.nodes[0], "the client uses TLS, but this port does not");
}

#[test]
fn node_with_an_invalid_certificate_fails_to_start_with_a_reason() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let (ca, other) = (Ca::new("the CA"), Ca::new("another CA"));
    write_atomically(&dir.join("ca.pem"), ca.pem());
    let now = SystemTime::now();
    let hour = Duration::from_secs(3600);
    ca.issue_certificate(dir, "good", &CertSpec::node("n1"));
    ca.issue_certificate(
        dir,
        "expired",
        &CertSpec { not_before: now - 2 * hour, not_after: now - hour, ..CertSpec::node("n1") },
    );
    ca.issue_certificate(
        dir,
        "early",
        &CertSpec { not_before: now + hour, not_after: now + 2 * hour, ..CertSpec::node("n1") },
    );
    ca.issue_certificate(
        dir,
        "client",
        &CertSpec { names: vec!["app".into()], ..CertSpec::client("app") },
    );
    other.issue_certificate(dir, "foreign", &CertSpec::node("n1"));
    // These certificates are valid for only one side of a peer connection.
    ca.issue_certificate(
        dir,
        "server",
        &CertSpec { purposes: vec![ServerAuth], ..CertSpec::node("n1") },
    );
    ca.issue_certificate(
        dir,
        "caller",
        &CertSpec { purposes: vec![ClientAuth], ..CertSpec::node("n1") },
    );
    ca.issue_certificate(dir, "signer", &CertSpec { is_ca: true, ..CertSpec::node("n1") });
    let pattern = CertSpec { names: vec!["*.kvd.internal".into()], ..CertSpec::node("n1") };
    ca.issue_certificate(dir, "pattern", &pattern);
    let past = CertSpec {
        not_before: now - 2 * hour,
        not_after: now - hour,
        ..CertSpec::client("middle CA")
    };
    ca.create_intermediate(&past).issue_certificate(dir, "below-past", &CertSpec::node("n1"));
    let servers = CertSpec { purposes: vec![ServerAuth], ..CertSpec::client("middle CA") };
    ca.create_intermediate(&servers).issue_certificate(dir, "below-servers", &CertSpec::node("n1"));
    fs::copy(dir.join("good.pem"), dir.join("swapped.pem")).unwrap();
    fs::copy(dir.join("client-key.pem"), dir.join("swapped-key.pem")).unwrap();
    fs::write(dir.join("empty.pem"), "").unwrap();
    fs::copy(dir.join("good-key.pem"), dir.join("empty-key.pem")).unwrap();
    let unreadable = format!("cannot read {}", dir.join("absent.pem").display());
    for (file, expected_text) in [
        ("expired", "expired 60 min ago"),
        ("early", "is not valid yet: according to this machine's clock, it becomes valid in"),
        ("client", "is not a node certificate: its names (app) do not include node.kvd.internal"),
        ("foreign", "was signed by \"another CA\", which is not in"),
        (
            "server",
            "lacks clientAuth in its extendedKeyUsage: nodes act as both servers and clients",
        ),
        ("caller", "lacks serverAuth in its extendedKeyUsage"),
        ("signer", "is a CA certificate"),
        ("pattern", "its names (*.kvd.internal) do not include node.kvd.internal"),
        ("below-past", "intermediate certificate \"middle CA\", which expired 60"),
        ("below-servers", "intermediate certificate \"middle CA\", which lacks clientAuth"),
        ("swapped", "does not match the private key"),
        ("empty", "contains no PEM certificate"),
        ("absent", unreadable.as_str()),
    ] {
        let files = client_tls_files(dir, file);
        let refused = Command::new(binary_path("kvd"))
            .env_clear()
            .args(["--listen", "127.0.0.1:0"])
            .args(["--data-dir".into(), dir.join("data")])
            .args(["--tls-ca".into(), files.ca.unwrap()])
            .args(["--tls-cert".into(), files.cert.unwrap()])
            .args(["--tls-key".into(), files.key.unwrap()])
            .output()
            .unwrap();
        let message = to_string_lossy(&refused.stderr);
        assert_eq!(refused.status.code(), Some(2), "{message}");
        assert!(
            message.contains(expected_text) && message.contains(&format!("{file}.pem")),
            "{file}: {message}"
        );
        assert!(!dir.join("data").exists(), "the data directory must not be created");
    }
}

#[test]
fn only_node_certificates_are_accepted_for_peer_calls() {
    let cluster = Cluster::start_tls_with(1, |_| {});
    // A client certificate cannot be used for peer calls, even if it is trusted.
    let dial = cluster.dial();
    let address = cluster.nodes[0].address.clone();
    let refused = cluster.block_on(async {
        let channel = dial.channel(&address, Duration::from_secs(10), |it| it).await.unwrap();
        ReplicaClient::new(channel).identify(IdentifyRequest {}).await.unwrap_err()
    });
    let detail = proto::error::detail(&refused).unwrap();
    assert_eq!(detail.code(), ErrorCode::Stranger);
    assert!(detail.why.contains("did not present a node certificate"), "{detail:?}");

    // The client CA cannot issue node certificates, whatever names they contain.
    let clients = Ca::new("CA of clients");
    let client_ca = cluster.dir().join("client-ca.pem");
    write_atomically(&client_ca, clients.pem());
    let certs = certs_dir(&cluster);
    let mut node = Node::new(cluster.dir(), "n9");
    make_certs(&certs, 9, &[]);
    node.enable_tls(&certs);
    node.env.push(("KVD_TLS_CLIENT_CA", client_ca.display().to_string()));
    node.start();
    let ca = certs.join("ca.pem");
    let files = issue_client_files(&clients, &ca, cluster.dir(), "posing", &CertSpec::node("n1"));
    let posing = Dial { tls: ClientTls::load(&files).unwrap(), from: None };
    let refused = cluster.block_on(async {
        let at = &node.address;
        let channel = posing.channel(at, Duration::from_secs(10), |it| it).await.unwrap();
        ReplicaClient::new(channel).identify(IdentifyRequest {}).await.unwrap_err()
    });
    assert_eq!(proto::error::detail(&refused).unwrap().code(), ErrorCode::Stranger);

    // Neither a node with a different CA nor a plaintext node can be added.
    let dir = tempfile::tempdir().unwrap();
    let other = dir.path().join("certs");
    make_certs(&other, 1, &[]);
    let mut foreign = Node::new(dir.path(), "n1");
    foreign.enable_tls(&other);
    foreign.start();
    let mut clear = Node::new(dir.path(), "clear");
    clear.start();
    for (node, reason) in [(&foreign, "not signed by a trusted CA"), (&clear, "does not use TLS")] {
        let add = format!("x={}", node.address);
        assert_kvctl_fails(
            cluster.kvctl(&["nodes", "add", &add, "--yes"]),
            6,
            &[&node.address, reason],
        );
    }
    wait_for_log(&foreign, "rejected our certificate");
}

/// Writes the CA bundle `ca.pem`. Nodes and clients pick it up the next time they reload their
/// certificates.
fn write_ca_bundle(dir: &Path, cas: &[&Ca]) {
    let all: Vec<&str> = cas.iter().map(|ca| ca.pem()).collect();
    write_atomically(&dir.join("ca.pem"), &all.concat());
}

#[test(slow)]
fn certificate_rotation_under_load_does_not_fail_requests() {
    let dir = tempfile::tempdir().unwrap();
    let certs = dir.path().join("certs");
    fs::create_dir(&certs).unwrap();
    let (old, new) = (Ca::new("the old CA"), Ca::new("the new CA"));
    write_ca_bundle(&certs, &[&old]);
    let names = ["n1", "n2", "n3", "admin"];
    names.iter().for_each(|name| drop(old.issue_certificate(&certs, name, &CertSpec::node(name))));
    let files = client_tls_files(&certs, "admin");
    let mut cluster = Cluster::start_blank_with(3, |node| {
        node.enable_tls(&certs);
        // Connections also reach their maximum age during the test.
        node.env.push(("KVD_CONNECTION_AGE", "3s".into()));
    });
    cluster.files = files.clone();
    let cluster = cluster.init();
    for via in 0..3 {
        cluster.wait_until_up(via, &names[..3]);
    }
    // Clients trust both CAs from the start, as they must before nodes present new certificates.
    let both = dir.path().join("both.pem");
    write_atomically(&both, &[old.pem(), new.pem()].concat());
    let both = ClientFiles { ca: Some(both), ..files };
    // The load's clients present no certificate, because it would have to be rotated mid-run.
    let nameless = ClientFiles { ca: both.ca.clone(), ..Default::default() };
    let dial = Dial { tls: ClientTls::load(&nameless).unwrap(), from: None };
    let load = Load::start(
        &cluster.nodes,
        LoadOptions { dial, per_second: Some(300), ..LoadOptions::default() },
    );
    let wait_for_requests = |more: usize| {
        let enough = load.invoked_count() + more;
        eventually("the load to make progress", || (load.invoked_count() >= enough).then_some(()));
    };
    let reload = |step: &str| {
        let reloaded = run_ok(cluster.kvctl(&["certs", "reload"]).with_tls(&both));
        assert_eq!(
            to_string_lossy(&reloaded).lines().count(),
            4,
            "{step}: {}",
            to_string_lossy(&reloaded)
        );
        wait_for_requests(600);
    };
    wait_for_requests(300);
    write_ca_bundle(&certs, &[&old, &new]);
    reload("trust both CAs");
    names.iter().for_each(|name| drop(new.issue_certificate(&certs, name, &CertSpec::node(name))));
    reload("present the new certificates");
    write_ca_bundle(&certs, &[&new]);
    // This time, reload with SIGHUP.
    cluster.nodes.iter().for_each(|node| node.signal(Signal::HUP));
    cluster.nodes.iter().for_each(|node| {
        eventually("the certificates to be reloaded", || {
            (node.log().matches("reloaded certificate for").count() == 3).then_some(())
        });
    });
    wait_for_requests(600);
    let shown = run_ok(cluster.kvctl(&["certs", "list", "-o", "tsv"]).with_tls(&both));
    assert_eq!(
        to_string_lossy(&shown).matches("the new CA").count(),
        3,
        "{}",
        to_string_lossy(&shown)
    );
    // An invalid certificate is rejected, and the current one stays in use.
    new.issue_certificate(
        &certs,
        "n2",
        &CertSpec { purposes: vec![ServerAuth], ..CertSpec::node("n2") },
    );
    let partly = run(cluster.kvctl(&["certs", "reload"]).with_tls(&both));
    assert_eq!(partly.status.code(), Some(12), "{}", to_string_lossy(&partly.stderr));
    assert!(
        to_string_lossy(&partly.stdout).contains("n2.pem lacks clientAuth"),
        "{}",
        to_string_lossy(&partly.stdout)
    );
    wait_for_requests(300);
    let summary = Summary::from_history(&load.stop());
    for kind in ["get", "put", "delete"] {
        let counts = summary.stats_for(kind);
        assert!(counts.ok > 20, "too few successful operations\n{summary}");
        assert_eq!(counts.failed + counts.indeterminate, 0, "{kind}s failed\n{summary}");
    }
    let down = |node: &Node| node.log().contains(" down: ");
    assert!(!cluster.nodes.iter().any(down), "a node was reported down during the rotation");
}

#[test]
fn plaintext_connections_are_recycled_without_failing_requests() {
    let cluster = Cluster::start_with(3, |node| {
        node.env.push(("KVD_CONNECTION_AGE", "1s".into()));
    });
    for via in 0..3 {
        cluster.wait_until_up(via, &["n1", "n2", "n3"]);
    }
    let broken = |node: &Node| node.log().matches("lost peer connection to").count();
    let before: Vec<usize> = cluster.nodes.iter().map(broken).collect();
    let load = Load::start(
        &cluster.nodes,
        LoadOptions { per_second: Some(200), ..LoadOptions::default() },
    );
    eventually("the load to make progress", || (load.invoked_count() > 1200).then_some(()));
    let summary = Summary::from_history(&load.stop());
    for kind in ["get", "put", "delete"] {
        let counts = summary.stats_for(kind);
        assert_eq!(counts.failed + counts.indeterminate, 0, "{kind}s failed\n{summary}");
    }
    for (node, before) in cluster.nodes.iter().zip(before) {
        assert_eq!(broken(node), before, "a peer connection was lost: {}", node.log());
    }
}

const ACCESS_FILE: &str = r#"
admin = { "*" = "admin" }
orders = { orders = "write", default = "read" }
"#;

#[test]
fn only_an_admin_can_acknowledge_a_loss() {
    let dir = tempfile::tempdir().unwrap();
    let access = dir.path().join("access.toml");
    fs::write(&access, ACCESS_FILE).unwrap();
    let path = access.display().to_string();
    let mut cluster =
        Cluster::start_tls_with(1, |node| node.env.push(("KVD_ACCESS", path.clone())));
    let marker = cluster.nodes[0].data_dir.join("store/damaged-unrecovered");
    assert!(cluster.nodes[0].stop().success());
    fs::write(&marker, "a shard was damaged").unwrap();
    cluster.nodes[0].start();

    let certs = certs_dir(&cluster);
    make_certs(&certs, 0, &["orders"]);
    let acknowledge = |who: &str| {
        let kvctl = cluster.kvctl(&["nodes", "acknowledge-loss", "n1", "--yes"]);
        kvctl.with_tls(&client_tls_files(&certs, who))
    };
    assert_kvctl_fails(acknowledge("orders"), 10, &["orders does not have admin permission"]);
    assert!(marker.exists());
    run_ok(acknowledge("admin"));
    assert!(!marker.exists());
}

#[test]
fn access_file_is_enforced_and_admin_actions_are_audited() {
    let dir = tempfile::tempdir().unwrap();
    let access = dir.path().join("access.toml");
    fs::write(&access, ACCESS_FILE).unwrap();
    let path = access.display().to_string();
    let cluster = Cluster::start_tls_with(3, |node| node.env.push(("KVD_ACCESS", path.clone())));
    let certs = certs_dir(&cluster);
    make_certs(&certs, 0, &["orders", "nobody"]);
    let by =
        |who: &str, args: &[&str]| cluster.kvctl(args).with_tls(&client_tls_files(&certs, who));
    run_ok(by("admin", &["keyspaces", "create", "orders"]));
    run_ok(by("admin", &["put", "k", "v"]));

    assert_eq!(run_ok(by("orders", &["get", "k"])), b"v");
    assert_kvctl_fails(
        by("orders", &["put", "k", "w"]),
        10,
        &["orders does not have write permission in keyspace default"],
    );
    assert_kvctl_fails(by("orders", &["delete", "k"]), 10, &["does not have write permission"]);
    run_ok(by("orders", &["put", "-k", "orders", "o", "1"]));
    assert_eq!(run_ok(by("orders", &["get", "-k", "orders", "o"])), b"1");
    run_ok(by("orders", &["status"]));
    for args in [
        &["quorum", "set", "--r", "1", "--yes"][..],
        &["keyspaces", "create", "mine"],
        &["nodes", "drain", "n2", "--yes"],
        &["scrub", "start"],
        &["hints", "pause"],
        &["certs", "reload"],
    ] {
        assert_kvctl_fails(
            by("orders", args),
            10,
            &["error[NOT_PERMITTED]", "orders does not have admin permission"],
        );
    }
    assert_kvctl_fails(by("nobody", &["get", "k"]), 10, &["NOT_PERMITTED"]);
    assert_kvctl_fails(
        by("nobody", &["status"]),
        10,
        &["nobody is not listed in this node's access file"],
    );
    let unknown = ClientFiles { ca: cluster.files.ca.clone(), ..Default::default() };
    let nameless = cluster.kvctl(&["get", "k"]).with_tls(&unknown);
    assert_kvctl_fails(nameless, 10, &["CERTIFICATE_WANTED", "--tls-cert"]);

    // Permissions can be reloaded at run time, and an invalid file changes nothing.
    fs::write(&access, ACCESS_FILE.replace("default = \"read\"", "default = \"write\"")).unwrap();
    run_ok(by("admin", &["certs", "reload"]));
    run_ok(by("orders", &["put", "k", "w"]));
    fs::write(&access, "orders = { default = \"write\" }").unwrap();
    let refused = run(by("admin", &["certs", "reload"]));
    assert_eq!(refused.status.code(), Some(8));
    assert!(
        to_string_lossy(&refused.stdout).contains("defines no admin"),
        "{}",
        to_string_lossy(&refused.stdout)
    );
    run_ok(by("admin", &["scrub", "start", "--node", "n1"]));

    let audit = |line: &str| -> serde_json::Value { serde_json::from_str(line).unwrap() };
    let lines: Vec<serde_json::Value> = cluster
        .nodes
        .iter()
        .flat_map(|node| {
            let text = fs::read_to_string(node.data_dir.join("audit.jsonl")).unwrap_or_default();
            text.lines().map(audit).collect::<Vec<_>>()
        })
        .collect();
    let has_audit_entry = |who: &str, what: &str, outcome: &str| {
        lines
            .iter()
            .any(|line| line["who"] == who && line["what"] == what && line["outcome"] == outcome)
    };
    assert!(has_audit_entry("admin", "create keyspace", "done"), "{lines:#?}");
    assert!(has_audit_entry("orders", "create keyspace", "NOT_PERMITTED"), "{lines:#?}");
    assert!(
        has_audit_entry("orders", "drain", "NOT_PERMITTED")
            && has_audit_entry("admin", "scrub", "done")
    );
    assert!(
        !lines.iter().any(|line| line["what"] == "get"),
        "data requests must not be in the audit log"
    );
}

#[test]
fn watch_stream_ends_when_the_client_loses_permission() {
    let dir = tempfile::tempdir().unwrap();
    let access = dir.path().join("access.toml");
    fs::write(&access, ACCESS_FILE).unwrap();
    let path = access.display().to_string();
    let cluster = Cluster::start_tls_with(1, |node| node.env.push(("KVD_ACCESS", path.clone())));
    let certs = certs_dir(&cluster);
    make_certs(&certs, 0, &["orders"]);
    let dial =
        Dial { tls: ClientTls::load(&client_tls_files(&certs, "orders")).unwrap(), from: None };
    let address = [cluster.nodes[0].address.clone()];
    let client = cluster.block_on(Client::connect_by(&dial, &address, Duration::from_secs(10)));
    let ask = WatchClusterRequest { interval_ms: 250, ..Default::default() };
    let mut admin = client.unwrap().admin();
    let mut views = cluster.block_on(admin.watch_cluster(ask)).unwrap().into_inner();
    assert!(cluster.block_on(views.message()).unwrap().is_some());
    fs::write(&access, "admin = { \"*\" = \"admin\" }").unwrap();
    run_ok(cluster.kvctl(&["certs", "reload"]));
    let refused = eventually("the watch to end", || cluster.block_on(views.message()).err());
    let detail = proto::error::detail(&refused).unwrap();
    assert_eq!(detail.code(), ErrorCode::NotPermitted, "{refused:?}");
}

#[test]
fn connection_is_closed_when_its_ca_is_no_longer_trusted() {
    let dir = tempfile::tempdir().unwrap();
    let certs = dir.path().join("certs");
    fs::create_dir(&certs).unwrap();
    let (nodes, clients) = (Ca::new("CA of nodes"), Ca::new("CA of clients"));
    write_ca_bundle(&certs, &[&nodes]);
    nodes.issue_certificate(&certs, "n1", &CertSpec::node("n1"));
    nodes.issue_certificate(&certs, "admin", &CertSpec::node("admin"));
    let client_ca = certs.join("client-ca.pem");
    write_atomically(&client_ca, clients.pem());
    let mut cluster = Cluster::start_blank_with(1, |node| {
        node.enable_tls(&certs);
        node.env.push(("KVD_TLS_CLIENT_CA", client_ca.display().to_string()));
    });
    cluster.files = client_tls_files(&certs, "admin");
    let cluster = cluster.init();
    let files = issue_client_files(
        &clients,
        &certs.join("ca.pem"),
        dir.path(),
        "app",
        &CertSpec::client("app"),
    );
    let dial = Dial { tls: ClientTls::load(&files).unwrap(), from: None };
    let address = [cluster.nodes[0].address.clone()];
    let client = cluster.block_on(Client::connect_by(&dial, &address, Duration::from_secs(10)));
    let client = client.unwrap();
    let get = || {
        let ask = proto::v1::GetRequest { key: b"k".as_slice().into(), ..Default::default() };
        cluster.block_on(async { client.kv().get(ask).await })
    };
    get().unwrap();
    write_atomically(&client_ca, Ca::new("another").pem());
    run_ok(cluster.kvctl(&["certs", "reload"]));
    eventually("the old connection to be closed", || get().is_err().then_some(()));
    let reason = get().unwrap_err();
    assert!(
        format!("{reason:?}").contains("rejected our certificate"),
        "reconnecting must fail: {reason:?}"
    );
}
