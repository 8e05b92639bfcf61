//! Tests for the HTTP API on real clusters, covering typical use and invalid requests.

use proto::tls::{certificates, client_config, key_for, roots};
use rustix::process::Signal;
use rustls::pki_types::ServerName;
use serde_json::{Value, json};
use std::io::Write;
use std::sync::Arc;
use tests::eventually;
use tests::http::{HttpResponse, connect, send_raw, send_request, send_request_on};
use tests::process::{Cluster, Node, client_tls_files, run_ok};

/// Sends a request, and checks that the response conforms to the OpenAPI specification.
fn send_checked_request(
    node: &Node,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &[u8],
) -> HttpResponse {
    let answer = send_request(&node.address, method, path, headers, body);
    let contract: Value =
        serde_json::from_str(include_str!("../../../kvd/src/api/http/openapi.json")).unwrap();
    let path = path.split('?').next().unwrap();
    let template = match path.strip_prefix("/v1/kv/") {
        Some(rest) if rest.contains('/') => "/v1/kv/{keyspace}/{key}",
        Some(_) => "/v1/kv/{keyspace}",
        None => path,
    };
    let method = if method == "HEAD" { "get" } else { &method.to_lowercase() };
    let responses = &contract["paths"][template][method]["responses"];
    let described = &responses[answer.status.to_string()];
    assert!(
        described.is_object(),
        "{method} {template}: status {} is missing from the OpenAPI specification",
        answer.status
    );
    let kind = answer.header("content-type");
    assert!(kind.is_empty() || described["content"][kind].is_object(), "{template}: {kind}");
    for name in answer.headers.keys().filter(|name| name.starts_with("kvd-")) {
        let headers = described["headers"].as_object();
        let known = headers.into_iter().flatten().any(|(known, _)| known.to_lowercase() == *name);
        assert!(
            known || answer.status == 404,
            "{method} {template}: header {name} is missing from the OpenAPI specification"
        );
    }
    answer
}

fn send_get(node: &Node, path: &str) -> HttpResponse {
    send_checked_request(node, "GET", path, &[], b"")
}

fn send_put(node: &Node, path: &str, headers: &[(&str, &str)], value: &[u8]) -> HttpResponse {
    let answer = send_checked_request(node, "PUT", path, headers, value);
    assert_eq!(answer.status, 204, "{answer:?}");
    answer
}

#[test(quick)]
fn put_get_conflict_resolution_and_delete_work_over_http() {
    let cluster = Cluster::start(3);
    let [a, b, c] = &cluster.nodes[..] else { panic!("expected three nodes") };
    let path = "/v1/kv/default/user%2F1";
    let absent = send_get(a, path);
    assert_eq!((absent.status, &absent.json()["code"]), (404, &json!("NOT_FOUND")));
    let value: Vec<u8> = (0..=255).cycle().take(100_000).collect();
    send_put(a, path, &[], &value);
    let found = send_get(b, path);
    assert_eq!((found.status, found.body == value), (200, true));
    assert_eq!(run_ok(cluster.kvctl(&["get", "user/1"])), value, "gRPC returns the same value");
    let head = send_checked_request(c, "HEAD", path, &[], b"");
    assert_eq!((head.status, head.body.len()), (200, 0));
    assert_eq!(head.header("content-length"), "100000");

    // A put without a context replaces the current value, whichever node receives it.
    for (number, node) in [a, b, c, a].into_iter().enumerate() {
        send_put(node, path, &[], format!("v{number}").as_bytes());
    }
    assert_eq!(send_get(b, path).body, b"v3");

    // A put with a context replaces only the values that the context covers.
    let seen = send_get(a, path).header("kvd-context").to_owned();
    send_put(b, path, &[("Kvd-Context", &seen)], b"one");
    let beside = send_put(c, path, &[("kvd-context", &seen)], b"other");
    assert_eq!(beside.header("kvd-values"), "2");
    let several = send_get(a, path);
    assert_eq!((several.status, &several.json()["code"]), (409, &json!("SEVERAL_VALUES")));
    assert_eq!(several.json()["values"].as_array().unwrap().len(), 2);
    send_put(a, path, &[("kvd-context", several.header("kvd-context"))], b"both");
    assert_eq!(send_get(c, path).body, b"both");

    assert_eq!(send_checked_request(b, "DELETE", path, &[], b"").status, 204);
    assert_eq!(send_get(a, path).status, 404);
    assert_eq!(send_checked_request(b, "DELETE", "/v1/kv/default/never", &[], b"").status, 204);
}

#[test]
fn ring_describes_the_placement_and_is_sent_only_after_a_change() {
    let cluster = Cluster::start_blank(4);
    assert_eq!(send_get(&cluster.nodes[0], "/v1/ring").json()["code"], "BLANK");
    let cluster = cluster.init();
    tests::topology::wait_until_protocol_level_active(&cluster);
    let node = &cluster.nodes[0];
    let first = send_get(node, "/v1/ring");
    let (ring, tag) = (first.json(), first.header("etag"));
    let layout = tests::topology::fetch_layout_view(&cluster, &cluster.client(0)).unwrap();
    assert_eq!(ring["cluster_id"], proto::format::hex(&layout.cluster_id));
    assert_eq!(ring["cluster_id"], first.header("kvd-cluster-id"));
    assert_eq!(ring["nodes"][3]["address"], layout.members[3].address);
    assert_eq!(ring["tables"][0]["slots"], json!(layout.tables[0].slots));
    let default = json!({ "name": "default", "kind": "siblings", "group_by": "", "table": 0 });
    assert_eq!(ring["keyspaces"], json!([default]));

    let tags = format!("\"other\", W/{tag}");
    let refresh = |node: &Node| {
        send_checked_request(node, "GET", "/v1/ring", &[("if-none-match", &tags)], b"")
    };
    let unchanged = refresh(&cluster.nodes[1]);
    assert_eq!((unchanged.status, unchanged.body.len()), (304, 0));
    assert_eq!(ring["cluster_id"], unchanged.header("kvd-cluster-id"));
    run_ok(cluster.kvctl(&["keyspaces", "create", "events", "--group-by", "/"]));
    let changed = refresh(node).json();
    assert!(changed["version"].as_u64() > ring["version"].as_u64(), "{}", changed["version"]);
    assert_eq!(send_get(node, "/v1/ring?keyspace=events").status, 400);
    assert_eq!(send_request(&node.address, "POST", "/v1/ring", &[], b"").status, 405);
}

#[test]
fn batch_request_returns_an_outcome_per_key() {
    let cluster = Cluster::start(3);
    let [a, b, _] = &cluster.nodes[..] else { panic!("expected three nodes") };
    let post = |node, body: &str| {
        send_checked_request(node, "POST", "/v1/kv/default", &[], body.as_bytes())
    };
    let lines = |answer: HttpResponse| -> Vec<Value> {
        assert_eq!(answer.status, 200, "{answer:?}");
        let text = String::from_utf8(answer.body).unwrap();
        text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    };
    let body =
        "{\"key\":\"u/1\",\"value\":\"Ann\"}\r\n{\"key\":\"u/2\",\"value\":\"Bob\",\"ttl\":\"1h\"}
        {\"key\":\"\",\"value\":\"nobody\"}{\"key\":\"u/1\"}{\"key\":\"u/3\"}";
    let answer = post(a, body);
    assert_eq!(answer.header("kvd-failed"), "1");
    let results = lines(answer);
    assert!(results[0]["context"].as_str().unwrap().starts_with("kvc1."));
    assert_eq!(results[2]["error"]["code"], "KEY_INVALID");
    assert_eq!(results[3]["values"][0]["value"], "Ann", "a get sees the puts before it");
    assert_eq!(results[4]["values"], json!([]));
    // A put without a context replaces the values that a get would return.
    lines(post(b, "{\"key\":\"u/1\",\"value\":\"Anna\"}{\"key\":\"u/2\",\"value\":\"Bobby\"}"));
    for (key, value) in [("u/1", "Anna"), ("u/2", "Bobby")] {
        assert_eq!(send_get(a, &format!("/v1/kv/default/{key}")).body, value.as_bytes());
    }
    for wrong in ["", "[1]", "{\"kye\":\"k\"}", "{\"key\":\"k\",\"ttl\":\"1h\"}"] {
        let refused = post(a, wrong);
        assert_eq!((refused.status, &refused.json()["code"]), (400, &json!("ARGUMENT_INVALID")));
    }
}

#[test]
fn keyspace_listing_is_paginated() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    for number in 0..25 {
        send_put(node, &format!("/v1/kv/default/a+{number}"), &[], format!("v{number}").as_bytes());
    }
    send_put(node, "/v1/kv/default/%ff", &[], b"\xff");
    let (mut keys, mut next) = (Vec::new(), String::new());
    loop {
        let page = send_get(node, &format!("/v1/kv/default?prefix=a%2B&limit=10&after={next}"));
        assert_eq!(page.status, 200);
        for line in str::from_utf8(&page.body).unwrap().lines() {
            let line: Value = serde_json::from_str(line).unwrap();
            let key = line["key"].as_str().unwrap().to_owned();
            let number = key.strip_prefix("a+").unwrap();
            assert_eq!(line["values"][0]["value"], json!(format!("v{number}")));
            keys.push(key);
        }
        next = page.header("kvd-next").to_owned();
        if next.is_empty() {
            break;
        }
    }
    keys.sort();
    keys.dedup();
    assert_eq!(keys.len(), 25);
    let all = send_get(node, "/v1/kv/default?keys_only=true");
    let all = str::from_utf8(&all.body).unwrap();
    assert!(all.lines().count() == 26 && all.contains(r#"{"key_b64":"/w=="}"#), "{all}");
}

#[test]
fn put_without_a_context_replaces_values_on_reachable_replicas() {
    let mut cluster = Cluster::start(3);
    let path = "/v1/kv/default/k";
    send_put(&cluster.nodes[0], path, &[], b"old");
    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    for number in 0..3 {
        let answer = send_checked_request(
            &cluster.nodes[0],
            "PUT",
            &format!("{path}?w=1"),
            &[],
            &[b'0' + number],
        );
        assert_eq!(answer.status, 204, "{answer:?}");
    }
    let alone = send_get(&cluster.nodes[0], &format!("{path}?r=1"));
    assert_eq!((alone.status, alone.body), (200, b"2".to_vec()));
    let strict = format!("{path}?w=1&strict=true");
    let refused = send_checked_request(&cluster.nodes[0], "PUT", &strict, &[], b"x");
    assert_eq!((refused.status, &refused.json()["outcome"]), (503, &json!("not_applied")));
    cluster.nodes[1].start();
    cluster.nodes[2].start();
    eventually("all replicas to respond", || {
        let all = send_get(&cluster.nodes[1], &format!("{path}?r=3"));
        (all.status == 200 && all.body == b"2").then_some(())
    });
}

#[test]
fn response_with_unknown_outcome_includes_headers_for_a_safe_retry() {
    let cluster = Cluster::start(3);
    let path = "/v1/kv/default/k";
    send_put(&cluster.nodes[0], path, &[], b"old");
    for node in &cluster.nodes[1..] {
        node.signal(Signal::STOP);
    }
    // One replica accepts the write and two are paused. The context comes from a read of that one
    // replica.
    let seen = send_get(&cluster.nodes[0], &format!("{path}?r=1"));
    let headers = [("kvd-context", seen.header("kvd-context"))];
    let asked = format!("{path}?timeout=1s&w=3&strict=true");
    let doubtful = send_checked_request(&cluster.nodes[0], "PUT", &asked, &headers, b"new");
    for node in &cluster.nodes[1..] {
        node.signal(Signal::CONT);
    }
    assert_eq!((doubtful.status, &doubtful.json()["outcome"]), (504, &json!("unknown")));
    let headers = ["kvd-context", "kvd-request-id"].map(|name| (name, doubtful.header(name)));
    assert_eq!(headers[1].1.len(), 32);
    eventually("the retry to succeed", || {
        let answer = send_checked_request(&cluster.nodes[1], "PUT", path, &headers, b"new");
        (answer.status == 204).then_some(())
    });
    let found = send_get(&cluster.nodes[2], path);
    assert_eq!((found.status, found.body), (200, b"new".to_vec()));
}

#[test]
fn invalid_requests_are_rejected_with_a_reason_and_store_nothing() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let long_key = format!("/v1/kv/default/{}", "k".repeat(5000));
    let large = vec![0; 9 * 1024 * 1024];
    for (method, path, headers, body, status, expected_text) in [
        ("GET", "/v1/kv/default/%4", &[][..], &b""[..], 400, "percent"),
        ("GET", "/v1/kv/default/k?R=1", &[], b"", 400, "the supported parameters are r, timeout"),
        ("GET", "/v1/kv/default/k?r=9", &[], b"", 400, "QUORUM_INVALID"),
        ("PUT", "/v1/kv/default/k?w=0", &[], b"v", 400, "QUORUM_INVALID"),
        ("PUT", "/v1/kv/default/k?timeout=5", &[], b"v", 400, "500ms"),
        ("PUT", "/v1/kv/default/k", &[("kvd-context", "x")], b"v", 400, "Kvd-Context"),
        ("PUT", "/v1/kv/default/k", &[("kvd-context", "kvc1.AAAA")], b"v", 400, "CONTEXT_INVALID"),
        ("PUT", "/v1/kv/default/k", &[("kvd-request-id", "1")], b"v", 400, "UUID"),
        ("PUT", "/v1/kv/default/", &[], b"v", 400, "KEY_INVALID"),
        ("PUT", &long_key, &[], b"v", 400, "KEY_INVALID"),
        ("PUT", "/v1/kv/nowhere/k", &[], b"v", 404, "KEYSPACE_UNKNOWN"),
        ("PUT", "/v1/kv/default/k", &[], &large, 413, "VALUE_TOO_LARGE"),
        ("GET", "/v1/kv/default?after=%21", &[], b"", 400, "Kvd-Next"),
    ] {
        let answer = send_checked_request(node, method, path, headers, body);
        let text = String::from_utf8_lossy(&answer.body);
        assert_eq!(answer.status, status, "{method} {path}: {text}");
        assert!(text.contains(expected_text), "{method} {path}: {text}");
    }
    for (method, path, status) in
        [("TRACE", "/v1/kv/default/k", 405), ("PUT", "/healthz", 405), ("GET", "/nothing", 404)]
    {
        assert_eq!(send_request(&node.address, method, path, &[], b"").status, status, "{path}");
    }

    let raw = |bytes: &[u8]| send_raw(&mut connect(&node.address), bytes, false).status;
    let head = "PUT /v1/kv/default/k HTTP/1.1\r\nhost: kvd\r\nconnection: close\r\n";
    let two = format!("{head}content-length: 1\r\ncontent-length: 2\r\n\r\nvv");
    assert_eq!(raw(two.as_bytes()), 400);
    let huge = format!("{head}x: {}\r\n\r\n", "x".repeat(1024 * 1024));
    assert_eq!(raw(huge.as_bytes()), 431);
    assert_eq!(raw(b"what?\r\n\r\n"), 400);
    let mut cut_off = connect(&node.address);
    cut_off.write_all(format!("{head}content-length: 10\r\n\r\nhalf").as_bytes()).unwrap();
    cut_off.shutdown(std::net::Shutdown::Write).unwrap();
    drop(cut_off);
    // The node rejects an oversized body without sending 100 Continue.
    let waits = format!("{head}expect: 100-continue\r\ncontent-length: 999999999\r\n\r\n");
    assert_eq!(raw(waits.as_bytes()), 413);
    assert_eq!(send_get(node, "/v1/kv/default/k").status, 404, "nothing was stored");
}

#[test]
fn body_with_a_coding_that_is_not_decoded_is_rejected() {
    let cluster = Cluster::start(1);
    let (node, path) = (&cluster.nodes[0], "/v1/kv/default/k");
    send_put(node, path, &[("content-encoding", "Identity")], b"old");

    let batch = br#"{"key":"k","value":"new"}"#;
    for (method, path, body) in [("PUT", path, &b"new"[..]), ("POST", "/v1/kv/default", batch)] {
        for codings in [&["gzip"][..], &["identity, br"], &["identity", "zstd"]] {
            let headers = Vec::from_iter(codings.iter().map(|name| ("content-encoding", *name)));
            let response = send_checked_request(node, method, path, &headers, body);
            assert_eq!(response.status, 400, "{method} {codings:?}");
            assert!(String::from_utf8_lossy(&response.body).contains("Content-Encoding"));
        }
    }
    let put_chunked = |codings: &str| {
        let head = format!("PUT {path} HTTP/1.1\r\nhost: kvd\r\nconnection: close\r\n");
        let request = format!("{head}transfer-encoding: {codings}\r\n\r\n3\r\nnew\r\n0\r\n\r\n");
        send_raw(&mut connect(&node.address), request.as_bytes(), false).status
    };
    assert_eq!(put_chunked("gzip, chunked"), 400);
    assert_eq!(send_get(node, path).body, b"old");

    assert_eq!(put_chunked("chunked"), 204);
    assert_eq!(send_get(node, path).body, b"new");
}

#[test]
fn probes_report_liveness_and_readiness() {
    let blank = Cluster::start_blank(2);
    assert_eq!(send_get(&blank.nodes[0], "/healthz").status, 200);
    assert_eq!(send_get(&blank.nodes[0], "/readyz").json()["code"], "BLANK");
    let cluster = blank.init();
    let node = &cluster.nodes[0];
    assert_eq!(send_get(node, "/readyz").status, 200);
    run_ok(cluster.kvctl_via(1, &["nodes", "drain", "n1", "--yes"]));
    let ready = send_get(node, "/readyz");
    assert_eq!((ready.status, &ready.json()["code"]), (503, &json!("DRAINING")));
    assert_eq!(send_get(node, "/healthz").status, 200);
    assert_eq!(send_get(node, "/openapi.json").json()["openapi"], "3.0.3");
}

#[test]
fn https_requests_are_authorized_by_client_certificate() {
    let dir = tempfile::tempdir().unwrap();
    let access = dir.path().join("access.toml");
    std::fs::write(&access, "admin = { \"*\" = \"admin\" }").unwrap();
    let path = access.display().to_string();
    let cluster = Cluster::start_tls_with(1, |node| node.env.push(("KVD_ACCESS", path.clone())));
    let node = &cluster.nodes[0];
    let admin = client_tls_files(&cluster.dir().join("certs"), "admin");
    let ca = admin.ca.unwrap();
    let own = certificates(admin.cert.as_ref().unwrap()).unwrap();
    let key = || key_for(admin.key.as_ref().unwrap(), admin.cert.as_ref().unwrap()).unwrap();
    let ask_as = |is_admin: bool, method: &str, path: &str| {
        let shown = is_admin.then(|| (own.clone(), key()));
        let mut config = client_config(roots(&ca).unwrap(), shown).unwrap();
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        let name = ServerName::try_from("localhost").unwrap();
        let session = rustls::ClientConnection::new(Arc::new(config), name).unwrap();
        let mut stream = rustls::StreamOwned::new(session, connect(&node.address));
        send_request_on(&mut stream, method, path, &[], b"").status
    };
    assert_eq!(ask_as(true, "PUT", "/v1/kv/default/k"), 204);
    assert_eq!(ask_as(true, "GET", "/v1/kv/default/k"), 200);
    assert_eq!(ask_as(false, "GET", "/v1/kv/default/k"), 403);
    assert_eq!(
        ask_as(false, "PUT", "/v1/kv/unknown/k"),
        403,
        "expected 403, because a 404 response would list the keyspaces"
    );
    assert_eq!(ask_as(false, "GET", "/readyz"), 200, "probes need no client certificate");
}

/// Sends a request to the first node. `path` is relative to `/v1/kv/`.
fn send_kv_request(
    cluster: &Cluster,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &str,
) -> HttpResponse {
    send_checked_request(
        &cluster.nodes[0],
        method,
        &format!("/v1/kv/{path}"),
        headers,
        body.as_bytes(),
    )
}

#[test]
fn a_rejected_request_stores_nothing() {
    let cluster = Cluster::start(3);
    run_ok(cluster.kvctl(&["keyspaces", "create", "locks", "--mode", "linearizable"]));
    let etag = send_kv_request(&cluster, "PUT", "locks/k", &[], "1").header("etag").to_owned();
    let put = r#"{"key":"k","value":"2"}"#;
    let (with_get, too_many) = (format!(r#"{put}{{"key":"k"}}"#), r#"{"key":"k"}"#.repeat(1025));
    for (method, path, header, body, status) in [
        ("POST", "locks?r=x", None, &with_get[..], 400),
        ("POST", "locks?r=4", None, &with_get, 400),
        ("POST", "locks", None, &format!("{put}{too_many}"), 413),
        ("POST", "locks", None, &format!("{put}{}", " ".repeat(16 << 20)), 413),
        ("POST", "locks", Some(("if-none-match", "*")), put, 400),
        ("POST", "locks/k?add=1", Some(("if-match", &etag[..])), "", 400),
        ("POST", "locks/k?add=1", Some(("kvd-ttl", "soon")), "", 400),
        ("POST", "locks/k?add=1", None, "5", 400),
        ("PUT", "locks/k", Some(("content-range", "bytes 0-0/9")), "2", 400),
        ("PUT", "locks/k", Some(("kvd-tll", "1h")), "2", 400),
        ("DELETE", "locks/k", Some(("kvd-ttl", "1h")), "", 400),
    ] {
        let response = send_kv_request(&cluster, method, path, &Vec::from_iter(header), body);
        assert_eq!(response.status, status, "{method} {path} {header:?}");
        assert_eq!(response.json()["outcome"], "not_applied");
        assert_eq!(
            send_kv_request(&cluster, "GET", "locks/k", &[], "").body,
            b"1",
            "{method} {path} {header:?}"
        );
    }
}

#[test]
fn conditional_requests_accept_lists_wildcards_and_weak_tags() {
    let cluster = Cluster::start(3);
    run_ok(cluster.kvctl(&["keyspaces", "create", "locks", "--mode", "linearizable"]));
    let send = |method, name, tags: &str| {
        send_kv_request(&cluster, method, "locks/k", &[(name, tags)], "")
    };
    assert_eq!(send("PUT", "if-match", "*").status, 412);
    let first = send("PUT", "if-none-match", "*").header("etag").to_owned();
    let second = send("PUT", "if-match", "*").header("etag").to_owned();
    let cached = send("GET", "if-none-match", &format!("{first}, W/{second}"));
    assert_eq!((cached.status, cached.header("etag")), (304, &second[..]));
    assert_eq!(send("GET", "if-none-match", &first).status, 200);
    assert_eq!(send("GET", "if-match", &first).status, 412);
    assert_eq!(send("PUT", "if-match", &format!("\"other\", {first}")).status, 412);
    assert_eq!(send("PUT", "if-match", &format!("{first}, W/{second}")).status, 204);
    assert_eq!(send("DELETE", "if-match", &format!("W/{second}")).status, 412);
}

#[test]
fn delete_with_context_from_a_404_keeps_later_values() {
    let cluster = Cluster::start(3);
    let missing = send_kv_request(&cluster, "GET", "default/k", &[], "");
    assert_eq!(send_kv_request(&cluster, "PUT", "default/k?w=3", &[], "later").status, 204);
    let context = [("kvd-context", missing.header("kvd-context"))];
    assert_eq!(send_kv_request(&cluster, "DELETE", "default/k", &context, "").status, 204);
    assert_eq!(send_kv_request(&cluster, "GET", "default/k", &[], "").body, b"later");
}

#[test]
fn openapi_documents_key_length_limit_and_etag_headers() {
    let cluster = Cluster::start_blank(1);
    let contract = send_checked_request(&cluster.nodes[0], "GET", "/openapi.json", &[], b"").json();
    let key = &contract["paths"]["/v1/kv/{keyspace}/{key}"];
    assert_eq!(key["parameters"][1]["schema"]["maxLength"], proto::KEY_BYTES_MAX);
    for (method, status) in [("get", "200"), ("head", "200"), ("put", "204"), ("delete", "204")] {
        assert!(key[method]["responses"][status]["headers"]["ETag"].is_object(), "{method}");
    }
}
