//! Tests for bearer tokens on real clusters: rights, revocation, transport security and secrecy.

use proto::bearer::BearerToken;
use proto::client::Client;
use proto::dial::Dial;
use proto::tls::{ClientFiles, ClientTls, client_config, roots};
use proto::v1::replica_client::ReplicaClient;
use proto::v1::{ErrorCode, GetRequest, IdentifyRequest, WatchClusterRequest, WatchRequest};
use rustls::pki_types::ServerName;
use serde_json::Value;
use std::fs;
use std::io::ErrorKind;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;
use tests::eventually;
use tests::http::{HttpResponse, connect, send_request, send_request_on};
use tests::net::with_private_network;
use tests::process::{Cluster, Kvctl, Node, binary_path, run, run_ok, to_string_lossy};
use tests::topology::{assert_exit_code, extract_error_code};

const TIMEOUT: Duration = Duration::from_secs(30);

/// An access file, and the files of its tokens. It also lists the certificate `admin`.
pub(super) struct Tokens {
    dir: TempDir,
    /// The name and the access file entry of each token.
    entries: Vec<(&'static str, String)>,
}

impl Tokens {
    /// Creates the tokens `ops`, an admin, and `app`, which can write to the default keyspace. The
    /// read-only token `cron` is not in the access file at first.
    pub(super) fn create() -> Self {
        let mut tokens = Self { dir: tempfile::tempdir().unwrap(), entries: Vec::new() };
        for (name, grant) in [("ops", "*=admin"), ("app", "default=write"), ("cron", "*=read")] {
            let created = create_token(name, &["--grant", grant], &tokens.path(name));
            assert_exit_code(&created, 0);
            tokens.entries.push((name, to_string_lossy(&created.stdout)));
        }
        tokens.write_access_file(&["ops", "app"]);
        tokens
    }

    pub(super) fn configure(&self, node: &mut Node) {
        node.env.push(("KVD_ACCESS", self.path("access.toml").display().to_string()));
        node.env.push(("KVD_INSECURE", "true".into()));
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(super) fn secret(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap().trim().to_owned()
    }

    pub(super) fn write_access_file(&self, names: &[&str]) {
        let listed = self.entries.iter().filter(|(name, _)| names.contains(name));
        let entries: String = listed.map(|(_, entry)| entry.as_str()).collect();
        let text = format!("admin = {{ \"*\" = \"admin\" }}{entries}");
        fs::write(self.path("access.toml"), text).unwrap();
    }

    /// Builds a kvctl command that connects to n1 with a token and without a certificate.
    pub(super) fn kvctl(&self, cluster: &Cluster, name: &str, args: &[&str]) -> Kvctl {
        let flag = format!("--token-file={}", self.path(name).display());
        cluster.kvctl_via(0, args).with_tls(&without_certificate(cluster)).with_args(&[flag])
    }

    fn connect(&self, cluster: &Cluster, name: &str) -> Client {
        let (dial, token) = (dial_without_certificate(cluster), self.secret(name));
        let (token, address) =
            (BearerToken::parse(&token).map(Into::into), [cluster.nodes[0].address.clone()]);
        let any = |_| std::future::ready(Ok(()));
        let connected = Client::connect_with_token(&dial, token.as_ref(), &address, TIMEOUT, any);
        cluster.block_on(connected).unwrap()
    }
}

fn create_token(name: &str, flags: &[&str], file: &Path) -> Output {
    let mut kvd = Command::new(binary_path("kvd"));
    kvd.args(["token", "create", name]).args(flags).arg("--out").arg(file).output().unwrap()
}

fn without_certificate(cluster: &Cluster) -> ClientFiles {
    ClientFiles { ca: cluster.files.ca.clone(), ..Default::default() }
}

fn dial_without_certificate(cluster: &Cluster) -> Dial {
    Dial { tls: ClientTls::load(&without_certificate(cluster)).unwrap(), from: None }
}

fn send_https(cluster: &Cluster, token: &str, method: &str, path: &str) -> HttpResponse {
    let mut config =
        client_config(roots(cluster.files.ca.as_ref().unwrap()).unwrap(), None).unwrap();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    let name = ServerName::try_from("localhost").unwrap();
    let session = rustls::ClientConnection::new(Arc::new(config), name).unwrap();
    let mut stream = rustls::StreamOwned::new(session, connect(&cluster.nodes[0].address));
    let bearer = format!("Bearer {token}");
    let header = (!token.is_empty()).then_some(("authorization", bearer.as_str()));
    send_request_on(&mut stream, method, path, header.as_slice(), b"")
}

/// Runs `program` with an environment that contains only `variables`.
fn run_with_env(program: &str, args: &[&str], variables: &[(&str, &str)]) -> Output {
    let mut command = Command::new(binary_path(program));
    command.args(args).env_clear().envs(variables.iter().copied()).output().unwrap()
}

fn assert_denied(kvctl: Kvctl, expected_text: &str) {
    let output = run(kvctl);
    assert_exit_code(&output, 10);
    let message = to_string_lossy(&output.stderr);
    assert!(message.contains(expected_text), "{message}");
}

fn read_audit_log(node: &Node) -> Vec<Value> {
    let text = fs::read_to_string(node.data_dir.join("audit.jsonl")).unwrap();
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[test]
fn token_create_keeps_the_token_private_and_rejects_invalid_grants() {
    let tokens = Tokens::create();
    let secret = tokens.secret("app");
    assert_ne!(secret, tokens.secret("ops"));
    assert!(!fs::read_to_string(tokens.path("access.toml")).unwrap().contains(&secret[5..]));
    assert_eq!(fs::metadata(tokens.path("app")).unwrap().permissions().mode() & 0o777, 0o600);
    assert_exit_code(&create_token("app", &["--grant=*=read"], &tokens.path("app")), 1);
    assert_eq!(tokens.secret("app"), secret);
    for flags in [&[][..], &["--grant=a=admin"], &["--grant=a=rw"], &["--grant=a=read"; 2]] {
        assert_exit_code(&create_token("new", flags, &tokens.path("new")), 2);
        assert!(!tokens.path("new").exists());
    }
}

#[test(quick)]
fn token_rights_are_enforced_and_audited_over_grpc_and_http() {
    let tokens = Tokens::create();
    let cluster = Cluster::start_tls_with(3, |node| tokens.configure(node));
    let kvctl = |name, args: &[&str]| tokens.kvctl(&cluster, name, args);
    // With N = 1, n1 must forward most requests to a node that never sees the token.
    run_ok(kvctl("ops", &["keyspaces", "create", "single", "--n", "1", "--r", "1", "--w", "1"]));
    for key in ["a", "b", "c", "d", "e", "f", "g", "h"] {
        eventually("the keyspace to reach every node", || {
            run(kvctl("ops", &["put", "-k", "single", key, "v"])).status.success().then_some(())
        });
        assert_eq!(run_ok(kvctl("ops", &["get", "-k", "single", key])), b"v");
    }
    let started = to_string_lossy(&run_ok(kvctl("ops", &["scrub", "start"])));
    assert!(["n1", "n2", "n3"].iter().all(|node| started.contains(node)), "{started}");
    run_ok(kvctl("app", &["put", "k", "v"]));
    run_ok(kvctl("app", &["status"]));
    assert_denied(kvctl("app", &["get", "-k", "single", "a"]), "token app does not have read");
    assert_denied(kvctl("app", &["scrub", "start"]), "token app does not have admin");
    let anonymous = cluster.kvctl(&["get", "k"]).with_tls(&without_certificate(&cluster));
    assert_denied(anonymous, "--token-file");
    // A token overrides the certificate that it is sent with.
    assert_denied(kvctl("app", &["scrub", "start"]).with_tls(&cluster.files), "token app");

    let status = |method, path| send_https(&cluster, &tokens.secret("app"), method, path).status;
    assert_eq!(status("GET", "/v1/kv/default/k"), 200);
    assert_eq!(status("DELETE", "/v1/kv/default/k"), 204);
    assert_eq!(status("GET", "/metrics"), 200);
    assert_eq!(status("PUT", "/v1/kv/single/k"), 403);
    let unknown = send_https(&cluster, &(tokens.secret("app") + "0"), "GET", "/metrics");
    assert_eq!((unknown.status, &unknown.json()["code"]), (401, &"TOKEN_INVALID".into()));
    assert!(unknown.header("www-authenticate").starts_with("Bearer "));
    let missing = send_https(&cluster, "", "GET", "/v1/kv/default/k");
    assert_eq!(missing.status, 403);
    assert_eq!(missing.header("www-authenticate"), "Bearer realm=\"kvd\"");

    let entries = read_audit_log(&cluster.nodes[0]);
    for expected in [
        ["admin", "certificate", "init cluster", "done"],
        ["ops", "token", "scrub", "done"],
        ["app", "token", "scrub", "NOT_PERMITTED"],
    ] {
        let fields = ["who", "auth", "what", "outcome"];
        let matches = |entry: &Value| fields.iter().zip(expected).all(|(key, it)| entry[key] == it);
        assert!(entries.iter().any(matches), "{expected:?} is not in {entries:#?}");
    }
}

#[test]
fn changes_record_the_token_and_only_admins_read_audit_events() {
    let tokens = Tokens::create();
    let cluster = Cluster::start_tls_with(2, |node| tokens.configure(node));
    let read = |name, args: &[&str]| {
        let output = run_ok(
            tokens
                .kvctl(&cluster, name, args)
                .with_env("USER", "mallory")
                .with_env("KVCTL_OUTPUT", "json"),
        );
        serde_json::from_slice::<Value>(&output).unwrap()["data"].take()
    };
    read("ops", &["keyspaces", "create", "logs"]);
    read("ops", &["quorum", "set", "logs", "--w", "1", "--yes"]);
    let ops = read("app", &["ops", "list"]);
    assert_eq!(
        Vec::from_iter(ops.as_array().unwrap().iter().map(|op| &op["by"])),
        ["ops", "ops"],
        "{ops:#}"
    );
    assert_denied(tokens.kvctl(&cluster, "app", &["scrub", "start"]), "token app");

    let audited = read("ops", &["events", "--code", "audit"]);
    let callers = Vec::from_iter(audited.as_array().unwrap().iter().map(|event| &event["caller"]));
    assert_eq!(callers, ["admin", "ops", "ops", "app"], "{audited:#}");
    assert_denied(tokens.kvctl(&cluster, "app", &["events", "--code", "AUDIT"]), "token app");
    let visible = read("app", &["events"]).to_string();
    assert!(visible.contains("(by ops)") && !visible.contains("AUDIT"), "{visible}");
    let client = tokens.connect(&cluster, "app");
    let view =
        cluster.block_on(client.call(proto::v1::GetClusterRequest::default(), None)).unwrap();
    assert!(!view.events.is_empty() && view.events.iter().all(|event| event.caller.is_empty()));
    let anonymous = cluster.kvctl(&["incidents"]).with_tls(&without_certificate(&cluster));
    assert_denied(anonymous, "--token-file");
}

#[test]
fn admin_token_does_not_grant_the_node_to_node_api() {
    let tokens = Tokens::create();
    let cluster = Cluster::start_tls_with(1, |node| tokens.configure(node));
    let request = tokens.connect(&cluster, "ops").request(IdentifyRequest {});
    let refused = cluster.block_on(async {
        let dial = dial_without_certificate(&cluster);
        let channel = dial.channel(&cluster.nodes[0].address, TIMEOUT, |it| it).await.unwrap();
        ReplicaClient::new(channel).identify(request).await.unwrap_err()
    });
    assert_eq!(extract_error_code(&refused), ErrorCode::Stranger);
}

#[test]
fn revoked_token_stops_working_on_open_connections_and_streams() {
    let tokens = Tokens::create();
    let cluster = Cluster::start_tls_with(1, |node| tokens.configure(node));
    let client = tokens.connect(&cluster, "app");
    let request = GetRequest { key: "k".into(), ..Default::default() };
    let get = || cluster.block_on(client.call(request.clone(), None));
    let watch = client.request(WatchClusterRequest { interval_ms: 250, ..Default::default() });
    let mut views = cluster.block_on(client.admin().watch_cluster(watch)).unwrap().into_inner();
    get().unwrap();
    assert!(cluster.block_on(views.message()).unwrap().is_some());
    let watch_key = |keyspace: &str| {
        let (keyspace, key) = (keyspace.into(), "k".into());
        let request = client.request(WatchRequest { keyspace, key, ..Default::default() });
        cluster.block_on(async {
            let (dial, address) = (dial_without_certificate(&cluster), &cluster.nodes[0].address);
            tests::mirror::connect(&dial, address).await.unwrap().watch(request).await
        })
    };
    assert_eq!(extract_error_code(&watch_key("other").unwrap_err()), ErrorCode::NotPermitted);
    let mut changes = watch_key("").unwrap().into_inner();
    assert!(cluster.block_on(changes.message()).unwrap().unwrap().reset);

    // The reload also revokes the token that requests it.
    tokens.write_access_file(&[]);
    run_ok(tokens.kvctl(&cluster, "ops", &["certs", "reload"]));
    assert_eq!(extract_error_code(&get().unwrap_err()), ErrorCode::TokenInvalid);
    let ended = eventually("the watch to end", || cluster.block_on(views.message()).err());
    assert_eq!(extract_error_code(&ended), ErrorCode::TokenInvalid);
    let ended = cluster.block_on(changes.message()).unwrap_err();
    assert_eq!(extract_error_code(&ended), ErrorCode::TokenInvalid);
    let with_certificate = tokens.kvctl(&cluster, "ops", &["status"]).with_tls(&cluster.files);
    assert_denied(with_certificate, "TOKEN_INVALID");
    assert_eq!(read_audit_log(&cluster.nodes[0]).last().unwrap()["who"], "ops");

    tokens.write_access_file(&["app"]);
    run_ok(cluster.kvctl(&["certs", "reload"]));
    get().unwrap();
}

#[test]
fn tokens_work_without_tls_on_loopback_from_every_source() {
    let tokens = Tokens::create();
    let cluster = Cluster::start_blank_with(1, |node| tokens.configure(node));
    let address = &cluster.nodes[0].address;
    let member = format!("n1={address}");
    run_ok(tokens.kvctl(&cluster, "ops", &["cluster", "init", "--name", "t", "--yes", &member]));
    assert_denied(cluster.kvctl(&["status"]), "CERTIFICATE_WANTED");
    let (secret, header) = (tokens.secret("app"), format!("Bearer {}", tokens.secret("app")));
    let put = send_request(address, "PUT", "/v1/kv/default/k", &[("authorization", &header)], b"v");
    assert_eq!(put.status, 204);

    let config = tokens.path("config.toml");
    fs::write(&config, "profile = 'p'\ntoken_file = 'none'\n[profiles.p]\ntoken_file = 'app'")
        .unwrap();
    let (config, file) = (config.display().to_string(), tokens.path("app").display().to_string());
    let sources =
        [("KVCTL_TOKEN", &secret), ("KVCTL_TOKEN_FILE", &file), ("KVCTL_CONFIG", &config)];
    for (name, value) in sources {
        let variables = [(name, value.as_str()), ("KVCTL_ENDPOINTS", address)];
        assert_eq!(run_with_env("kvctl", &["get", "k"], &variables).stdout, b"v", "{name}");
        assert_exit_code(&run_with_env("kvtop", &["--once", "--for", "0s"], &variables), 0);
    }
    let piped = cluster.kvctl(&["get", "k", "--token-file", "/dev/stdin"]).stdin(secret.as_bytes());
    assert_eq!(run_ok(piped), b"v");
    for transport in [&[][..], &["--http"]] {
        let bench =
            ["bench", "--keys", "10", "--clients", "1", "--for=200ms", "--warm-up=none", "--yes"];
        run_ok(tokens.kvctl(&cluster, "ops", &[&bench, transport].concat()));
    }
}

#[test(needs(NETWORK))]
fn token_is_not_sent_or_accepted_in_plaintext_outside_loopback() {
    with_private_network(|_| {
        let mut ip = Command::new("ip");
        assert!(
            ip.args(["address", "add", "192.0.2.1/32", "dev", "lo"]).status().unwrap().success()
        );
        let listener = TcpListener::bind("192.0.2.1:0").unwrap();
        let (tokens, address) = (Tokens::create(), listener.local_addr().unwrap().to_string());
        let secret = tokens.secret("ops");
        let variables = [("KVCTL_TOKEN", secret.as_str()), ("KVCTL_ENDPOINTS", &address)];
        let access = tokens.path("access.toml").display().to_string();
        let data = tokens.path("data").display().to_string();
        let node =
            ["--listen", "192.0.2.1:0", "--insecure", "--access", &access, "--data-dir", &data];
        for (program, args, code, expected) in [
            ("kvctl", &["status"][..], 10, "requires TLS"),
            ("kvtop", &["--once"], 6, "requires TLS"),
            ("kvd", &node, 2, "--access requires --tls-cert"),
        ] {
            let output = run_with_env(program, args, &variables);
            assert_exit_code(&output, code);
            let message = to_string_lossy(&[output.stdout, output.stderr].concat());
            assert!(message.contains(expected), "{program}: {message}");
        }
        listener.set_nonblocking(true).unwrap();
        assert_eq!(listener.accept().unwrap_err().kind(), ErrorKind::WouldBlock);
    });
}

#[test]
fn token_appears_in_no_log_error_or_debug_bundle() {
    let tokens = Tokens::create();
    // The harness passes the log filter as the third and fourth arguments.
    let (kvd, wrapper) = (binary_path("kvd"), tokens.path("kvd-trace"));
    let script = format!("#!/bin/bash\nexec {kvd:?} \"$1\" \"$2\" --log trace \"${{@:5}}\"\n");
    fs::write(&wrapper, script).unwrap();
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755)).unwrap();
    let cluster = Cluster::start_tls_with(1, |node| {
        tokens.configure(node);
        node.program = Some(wrapper.clone());
        node.env.push(("KVD_LOG_SLOW_MS", "1".into()));
    });
    let (secret, node) = (tokens.secret("ops"), &cluster.nodes[0]);
    let mut outputs = Vec::new();
    for token in [secret.clone(), secret.clone() + "0", secret.clone() + "!"] {
        outputs.push(format!("{:?}", send_https(&cluster, &token, "PUT", "/v1/kv/default/k")));
        let ca = cluster.files.ca.as_ref().unwrap().to_str().unwrap();
        let variables = [
            ("KVCTL_TOKEN", token.as_str()),
            ("KVCTL_TLS_CA", ca),
            ("KVCTL_ENDPOINTS", &node.address),
        ];
        for (program, args) in [
            ("kvctl", &["put", "k", "v", "--verbose", "--explain"][..]),
            ("kvctl", &["--help"]),
            ("kvctl", &["status", "--token-file", &token]),
            ("kvtop", &["--help"]),
        ] {
            outputs.push(format!("{:?}", run_with_env(program, args, &variables)));
        }
    }
    // An operator pastes the token itself into the access file.
    fs::write(tokens.path("access.toml"), format!("[[token]]\nsha256 = \"{secret}\"")).unwrap();
    let reload = run(tokens.kvctl(&cluster, "ops", &["certs", "reload"]));
    assert_exit_code(&reload, 8);
    outputs.push(format!("{reload:?}"));

    let bundle = run_ok(tokens.kvctl(&cluster, "ops", &["debug", "bundle"]));
    let bundle: Value = serde_json::from_slice(&bundle).unwrap();
    for answer in bundle["data"]["answers"].as_array().unwrap() {
        assert_eq!(answer["exit"], 0, "{answer}");
    }
    assert_eq!(bundle["data"]["metrics"][0]["error"], "");
    assert!(bundle.to_string().contains("reload failed") && node.log().contains("TRACE"));
    outputs.extend([bundle.to_string(), node.log(), format!("{:?}", read_audit_log(node))]);
    for output in outputs {
        let leak = output.lines().find(|line| line.contains(&secret[5..25]));
        assert_eq!(leak, None);
    }
}

#[test(needs(LOCALHOST))]
fn backup_record_is_audited_and_cannot_be_backdated_or_reused() {
    let tokens = Tokens::create();
    tokens.write_access_file(&["ops", "app", "cron"]);
    let cluster = Cluster::start_tls_with(2, |node| tokens.configure(node));
    tests::topology::wait_until_protocol_level_active(&cluster);
    let kvctl = |name, line: &str| {
        to_string_lossy(&run_ok(tokens.kvctl(&cluster, name, &Vec::from_iter(line.split(' ')))))
    };
    let record = |name, keyspaces: &[&str], duration_ms| {
        let keyspaces = keyspaces.iter().map(ToString::to_string).collect();
        let (client, request) = (
            tokens.connect(&cluster, name),
            proto::v1::RecordBackupRequest { keyspaces, duration_ms },
        );
        cluster.block_on(client.call(request, None)).map(drop).map_err(|it| extract_error_code(&it))
    };
    // This reads the record from n2, which has not received the request.
    let show = |keyspace| {
        let output = run_ok(cluster.kvctl_via(1, &["keyspaces", "show", keyspace, "-o", "json"]));
        let data = &tests::topology::parse_json_output(&output)["data"];
        [data["backup_at_ms"].clone(), data["backup_by"].clone()]
    };
    kvctl("ops", "keyspaces create logs --n 2");
    kvctl("cron", &format!("backup create {}/backups", cluster.dir().display()));
    let recorded =
        eventually("n2 to have the record", || Some(show("default")).filter(|it| it[1] == "cron"));
    assert!(kvctl("ops", "check --require backup<1h").contains("reported by cron"));
    assert!(kvctl("ops", "keyspaces list").contains("ago by cron"));

    assert_eq!(record("app", &["default"], 48 * 3_600_000), Ok(()));
    assert_eq!(record("app", &["logs"], 0), Err(ErrorCode::NotPermitted));
    assert_eq!(show("default"), recorded);
    let entries = read_audit_log(&cluster.nodes[0]);
    let entries = entries.iter().filter(|entry| entry["what"] == "record backup");
    let entries =
        Vec::from_iter(entries.map(|it| ["who", "outcome"].map(|key| it[key].as_str().unwrap())));
    assert_eq!(entries, [["cron", "done"], ["app", "done"], ["app", "NOT_PERMITTED"]]);

    // A backup that started before the keyspace was recreated contains its predecessor.
    kvctl("ops", "keyspaces delete logs --yes --force=data-loss");
    kvctl("ops", "keyspaces create logs --n 2");
    assert_eq!(record("cron", &["logs"], 3_600_000), Err(ErrorCode::ArgumentInvalid));
    assert_eq!(show("logs"), [Value::Null, Value::Null]);
    assert_eq!(record("cron", &["logs"], 0), Ok(()));
    eventually("the new backup to count", || (show("logs")[1] == "cron").then_some(()));
}
