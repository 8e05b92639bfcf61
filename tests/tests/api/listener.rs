//! End-to-end tests of the TCP listener and of the request handling that all endpoints share.

use prost::Message;
use proto::v1::PutRequest;
use std::fs::{self, Permissions};
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tests::eventually;
use tests::http::{HttpResponse, connect, send_raw, send_request};
use tests::process::{Cluster, reserve_address};
use tests::siege::encode_http2_frame;

const KEY_PATH: &str = "/v1/kv/default/k";

fn send_get(address: &str, path: &str) -> HttpResponse {
    send_request(address, "GET", path, &[], b"")
}

#[track_caller]
fn assert_error_response(answer: &HttpResponse, status: u16, outcome: &str) {
    assert_eq!((answer.status, answer.header("grpc-status")), (status, ""), "{answer:?}");
    assert_eq!(answer.json()["outcome"].as_str().unwrap_or_default(), outcome, "{answer:?}");
}

/// Sends the headers and the first byte of a request body, then stalls. Returns the node's
/// response.
fn send_stalled_upload(address: &str, method: &str, path: &str, headers: &str) -> HttpResponse {
    let request = format!(
        "{method} {path} HTTP/1.1\r\nhost: kvd\r\nconnection: close\r\ncontent-length: 100\r\n{headers}\r\n\0"
    );
    let mut stream = connect(address);
    stream.set_read_timeout(Some(tests::WAIT_TIMEOUT)).unwrap();
    send_raw(&mut stream, request.as_bytes(), false)
}

#[test]
fn timed_out_upload_gets_an_http_error_with_the_correct_outcome() {
    let cluster = Cluster::start(1);
    let address = &cluster.nodes[0].address;
    let timeout = "grpc-timeout: 1S\r\n";
    for (method, path) in [("PUT", KEY_PATH), ("POST", "/v1/kv/default")] {
        assert_error_response(
            &send_stalled_upload(address, method, path, timeout),
            408,
            "not_applied",
        );
    }
    assert_eq!(send_get(address, KEY_PATH).status, 404);

    // An add is rejected for having a body, and is not applied while the body is outstanding.
    let added =
        send_stalled_upload(address, "POST", &format!("{KEY_PATH}?add=7"), "grpc-timeout: 5S\r\n");
    assert_error_response(&added, 400, "not_applied");
    assert_eq!(send_get(address, KEY_PATH).status, 404);

    let grpc = format!("{timeout}content-type: application/grpc\r\n");
    let cancelled = send_stalled_upload(address, "POST", "/kvd.v1.Kv/Put", &grpc);
    assert_eq!(cancelled.header("grpc-status"), "1", "{cancelled:?}");
}

#[test]
fn put_with_an_expired_grpc_timeout_gets_an_accurate_http_response() {
    let cluster = Cluster::start(1);
    let address = &cluster.nodes[0].address;
    for number in 0..20 {
        let path = format!("{KEY_PATH}{number}");
        let put = send_request(address, "PUT", &path, &[("grpc-timeout", "1u")], &[7; 256 * 1024]);
        assert_eq!(put.header("grpc-status"), "", "{put:?}");
        match put.status {
            204 => assert_eq!(send_get(address, &path).status, 200),
            504 => assert_error_response(&put, 504, "unknown"),
            status => {
                assert_error_response(&put, status, "not_applied");
                assert_eq!(send_get(address, &path).status, 404);
            }
        }
    }
}

#[test]
fn http_paths_ignore_the_grpc_content_type() {
    let cluster = Cluster::start(1);
    let address = &cluster.nodes[0].address;
    let grpc = [("content-type", "application/grpc")];
    assert_eq!(send_request(address, "PUT", KEY_PATH, &grpc, b"v").status, 204);
    assert_eq!(send_request(address, "GET", KEY_PATH, &grpc, b"").body, b"v");
    let batch = send_request(address, "POST", "/v1/kv/default", &grpc, br#"{"key":"k"}"#);
    assert_eq!(batch.json()["values"][0]["value"], "v");
    assert_error_response(
        &send_request(address, "POST", "/healthz", &grpc, b""),
        405,
        "not_applied",
    );
    assert_error_response(
        &send_request(address, "POST", "/nowhere", &grpc, b""),
        404,
        "not_applied",
    );
}

#[test]
fn grpc_paths_require_the_grpc_content_type() {
    let cluster = Cluster::start(1);
    let address = &cluster.nodes[0].address;
    let put = PutRequest { key: "k".into(), value: "v".into(), ..Default::default() };
    let put = put.encode_to_vec();
    let message = [&[0, 0, 0, 0, put.len() as u8], &put[..]].concat();
    let post = |path, content_type: Option<&str>| {
        let headers = Vec::from_iter(content_type.map(|it| ("content-type", it)));
        send_request(address, "POST", path, &headers, &message)
    };
    for path in [
        "/kvd.v1.Kv/Put",
        "/kvd.v1.Admin/CreateKeyspace",
        "/kvd.v1.Replica/Adopt",
        "/grpc.health.v1.Health/Check",
    ] {
        for content_type in [None, Some("text/plain"), Some("application/grpc-web")] {
            assert_error_response(&post(path, content_type), 415, "not_applied");
        }
        assert_error_response(&send_get(address, path), 405, "not_applied");
    }
    assert_eq!(send_get(address, KEY_PATH).status, 404);

    post("/kvd.v1.Kv/Put", Some("application/grpc+proto"));
    assert_eq!(send_get(address, KEY_PATH).body, b"v");
    let unimplemented = post("/other.Service/Method", Some("application/grpc"));
    assert_eq!(unimplemented.header("grpc-status"), "12");
}

/// Sends one HTTP/2 request and returns whether the response has no body. A response has no body if
/// its HEADERS frame has the END_STREAM flag.
fn has_bodiless_http2_response(address: &str, method: &str, path: &str) -> bool {
    const HEADERS: u8 = 1;
    const SETTINGS: u8 = 4;
    const END_STREAM: u8 = 1;
    const END_HEADERS: u8 = 4;
    let fields = [(":method", method), (":scheme", "http"), (":authority", "kvd"), (":path", path)];
    // HPACK literals without indexing or Huffman coding.
    let literal = |(name, value): (&str, &str)| {
        [&[0, name.len() as u8], name.as_bytes(), &[value.len() as u8], value.as_bytes()].concat()
    };
    let headers =
        encode_http2_frame(HEADERS, END_STREAM | END_HEADERS, 1, &fields.map(literal).concat());
    let mut stream = connect(address);
    stream
        .write_all(
            &[proto::dial::PREFACE, &encode_http2_frame(SETTINGS, 0, 0, &[]), &headers].concat(),
        )
        .unwrap();
    loop {
        let mut header = [0; 9];
        stream.read_exact(&mut header).unwrap();
        if header[3] == HEADERS {
            return header[4] & END_STREAM != 0;
        }
        let length = u32::from_be_bytes([0, header[0], header[1], header[2]]);
        stream.read_exact(&mut vec![0; length as usize]).unwrap();
    }
}

#[test]
fn head_response_has_no_body_on_any_path() {
    let metrics = reserve_address();
    let cluster =
        Cluster::start_with(1, |node| node.env.push(("KVD_METRICS_LISTEN", metrics.clone())));
    let address = &cluster.nodes[0].address;
    assert_eq!(send_request(address, "PUT", KEY_PATH, &[], b"v").status, 204);
    let paths = [
        "/healthz",
        "/readyz",
        "/openapi.json",
        "/nowhere",
        "/kvd.v1.Kv/Get",
        KEY_PATH,
        "/v1/kv/default",
        "/v1/kv/default/absent",
        "/v1/kv/default/k?r=x",
        "/v1/kv/unknown/k",
    ];
    for address in [address, &metrics] {
        assert!(has_bodiless_http2_response(address, "HEAD", "/metrics"));
        for path in paths {
            assert!(!has_bodiless_http2_response(address, "GET", path), "{path}");
            assert!(has_bodiless_http2_response(address, "HEAD", path), "{path}");
            let (head, get) =
                (send_request(address, "HEAD", path, &[], b""), send_get(address, path));
            assert_eq!((head.status, head.body.len()), (get.status, 0), "{path}");
            assert_eq!(head.header("content-length"), get.body.len().to_string(), "{path}");
        }
    }
}

fn send_health_check(stream: &mut TcpStream) {
    send_health_check_in("HTTP/1.1", stream);
}

/// Sends a `/healthz` request on a keep-alive connection and returns the whole response.
fn send_health_check_in(version: &str, stream: &mut TcpStream) -> String {
    let request = format!("GET /healthz {version}\r\nhost: kvd\r\nconnection: keep-alive\r\n\r\n");
    stream.write_all(request.as_bytes()).unwrap();
    let mut response = Vec::new();
    while !response.ends_with(b"\r\n\r\nok\n") {
        let mut byte = [0];
        stream.read_exact(&mut byte).expect("the connection should still be open");
        response.extend(byte);
    }
    String::from_utf8(response).unwrap()
}

#[test]
fn connection_in_use_is_not_closed_for_its_age_without_notice() {
    let cluster =
        Cluster::start_with(1, |node| node.env.push(("KVD_CONNECTION_AGE", "10s".into())));
    let address = &cluster.nodes[0].address;
    std::thread::scope(|scope| {
        for version in ["HTTP/1.1", "HTTP/1.0"] {
            scope.spawn(move || {
                let mut stream = connect(address);
                assert!(!send_health_check_in(version, &mut stream).contains("close"));
                wait_for_close_announcement(version, &mut stream);
                assert_eq!(stream.read(&mut [0]).unwrap(), 0);
            });
        }
    });
}

fn wait_for_close_announcement(version: &str, stream: &mut TcpStream) {
    eventually("a response to announce that the connection will close", || {
        send_health_check_in(version, stream).contains("\r\nconnection: close\r\n").then_some(())
    });
}

#[test]
fn pipelined_request_does_not_truncate_the_last_response() {
    let cluster =
        Cluster::start_with(1, |node| node.env.push(("KVD_CONNECTION_AGE", "16s".into())));
    let address = &cluster.nodes[0].address;
    let value = vec![b'v'; 1024 * 1024];
    assert!(send_request(address, "PUT", KEY_PATH, &[], &value).status < 300);
    let mut stream = connect(address);
    send_health_check(&mut stream);
    // Once a newer connection is past half of the maximum age, so is this one.
    wait_for_close_announcement("HTTP/1.1", &mut connect(address));

    stream.write_all(format!("GET {KEY_PATH} HTTP/1.1\r\nhost: kvd\r\n\r\n").as_bytes()).unwrap();
    stream.peek(&mut [0]).unwrap();
    // The request is larger than the server's first read, so part of it remains in the socket.
    let body = "x".repeat(32 * 1024);
    let head = format!("PUT {KEY_PATH} HTTP/1.1\r\nhost: kvd\r\ncontent-length: {}", body.len());
    stream.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).unwrap();

    let mut received = Vec::new();
    stream.read_to_end(&mut received).expect("the connection should not be reset");
    assert!(received.ends_with(&value), "the response was truncated");
    assert!(send_get(address, KEY_PATH).body == value, "the unanswered put was applied");
}

#[test(long)]
fn slow_request_headers_time_out_but_idle_connections_stay_open() {
    let metrics = reserve_address();
    let cluster =
        Cluster::start_with(1, |node| node.env.push(("KVD_METRICS_LISTEN", metrics.clone())));
    let address = &cluster.nodes[0].address;
    let mut idle = [connect(address), connect(&metrics)];
    idle.iter_mut().for_each(send_health_check);

    // Slow headers in the first request of a connection, and in a later one.
    let mut slow = vec![connect(address), connect(address), connect(&metrics)];
    slow[1..].iter_mut().for_each(send_health_check);
    for stream in &mut slow {
        stream.write_all(b"GET /healthz HTTP/1.1\r\nhost: kvd\r\nx-slow: ").unwrap();
        stream.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
    }
    eventually("the slow connections to be closed although they keep sending", || {
        slow.retain_mut(|stream| {
            let read = stream.write_all(b"x").and_then(|()| stream.read(&mut [0]));
            read.is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
        });
        slow.is_empty().then_some(())
    });
    idle.iter_mut().for_each(send_health_check);
}

#[test]
fn a_stored_write_is_acknowledged_when_response_memory_is_exhausted() {
    const SMALL_BYTES: usize = 16 * 1024;
    const VALUE_BYTES: usize = 8 * 1024 * 1024;
    let cluster = Cluster::start_with(1, |node| node.env.push(("KVD_CLIENT_MIB", "64".into())));
    let address = &cluster.nodes[0].address;
    let counter = "/v1/kv/default/counter";
    assert_eq!(send_request(address, "PUT", KEY_PATH, &[], &[b'v'; 30]).status, 204);

    let upload = |sent: usize| {
        let mut stream = connect(address);
        let head = format!(
            "PUT {KEY_PATH} HTTP/1.1\r\nhost: kvd\r\ncontent-length: {VALUE_BYTES}\r\n\r\n"
        );
        stream.write_all(&[head.into_bytes(), vec![0; sent]].concat()).unwrap();
        stream
    };
    let wait_until_refused = |path| {
        eventually("a read to be rejected", || {
            (send_get(address, path).status == 429).then_some(())
        });
    };
    let large = "/v1/kv/default/large";
    assert_eq!(send_request(address, "PUT", large, &[], &[b'v'; SMALL_BYTES + 1]).status, 204);

    // Unfinished uploads hold all but 28 bytes of the 32 MiB that one address may use, and of the 2 MiB
    // that is reserved for small requests.
    let _large_uploads = [VALUE_BYTES - 1; 4].map(upload);
    wait_until_refused(large);
    let _small_uploads = [SMALL_BYTES; 124].map(upload);
    let mut uploads = [SMALL_BYTES - 6; 4].map(upload);
    wait_until_refused(KEY_PATH);

    // The request fits, and its response does not.
    let batch =
        send_request(address, "POST", "/v1/kv/default", &[], br#"{"key":"b","value":"12345"}"#);
    assert_eq!((batch.status, batch.header("kvd-failed")), (200, ""), "{batch:?}");

    uploads.iter_mut().for_each(|stream| stream.write_all(&[0; 6]).unwrap());
    wait_until_refused("/v1/kv/default/b");
    let add = send_request(address, "POST", &format!("{counter}?add=1000000"), &[], b"");
    assert_eq!((add.status, &add.body[..]), (200, &b"1000000"[..]), "{add:?}");
}

fn read_permission_bits(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o7777
}

/// Returns the path and permission bits of a directory and, recursively, of each entry in it.
fn list_permissions_recursively(path: &Path) -> Vec<(PathBuf, u32)> {
    // A running node may rename a file between the listing and this call.
    let Ok(metadata) = fs::metadata(path) else { return Vec::new() };
    let entries = fs::read_dir(path).into_iter().flatten();
    let below = entries.flat_map(|entry| list_permissions_recursively(&entry.unwrap().path()));
    below.chain([(path.to_owned(), metadata.permissions().mode() & 0o7777)]).collect()
}

fn find_paths_accessible_to_others(dir: &Path) -> Vec<PathBuf> {
    list_permissions_recursively(dir)
        .into_iter()
        .filter(|(_, mode)| mode & 0o077 != 0)
        .map(|(path, _)| path)
        .collect()
}

fn make_world_readable(dir: &Path) {
    for (path, _) in list_permissions_recursively(dir) {
        let mode = if path.is_dir() { 0o755 } else { 0o644 };
        fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    }
}

#[test]
fn only_the_owner_can_access_the_data_directory() {
    let mut cluster = Cluster::start(1);
    let node = &mut cluster.nodes[0];
    let dir = node.data_dir.clone();
    assert_eq!(send_request(&node.address, "PUT", KEY_PATH, &[], b"v").status, 204);
    assert!(node.stop().success());
    assert!(
        dir.join("audit.jsonl").exists()
            && list_permissions_recursively(&dir.join("store")).len() > 2
    );
    assert_eq!(find_paths_accessible_to_others(&dir), [] as [PathBuf; 0]);

    make_world_readable(&dir);
    node.start();
    assert_eq!(find_paths_accessible_to_others(&dir), [] as [PathBuf; 0]);
    assert_eq!(send_get(&node.address, KEY_PATH).body, b"v");

    // An operator's file keeps its mode and stays reachable, and so does the target of a link.
    assert!(node.stop().success());
    let (notes, target) = (dir.join("notes.txt"), dir.with_file_name("elsewhere"));
    fs::write(&notes, "").unwrap();
    fs::write(&target, "").unwrap();
    let link = dir.join("audit.1.jsonl");
    std::os::unix::fs::symlink(&target, &link).unwrap();
    make_world_readable(&dir);
    node.start();
    let mut open = find_paths_accessible_to_others(&dir);
    open.sort();
    assert_eq!(open, [dir.clone(), link, notes]);
    assert_eq!((read_permission_bits(&dir), read_permission_bits(&target)), (0o755, 0o644));
}

/// Sends a request with a custom `Host` header. PUT requests have the body `v`.
fn send_request_with_host(
    address: &str,
    host: &str,
    method: &str,
    headers: &[(&str, &str)],
) -> HttpResponse {
    let body = if method == "PUT" { "v" } else { "" };
    let headers: String =
        headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
    let request = format!(
        "{method} {KEY_PATH} HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\ncontent-length: {}\r\n{headers}\r\n{body}",
        body.len()
    );
    send_raw(&mut connect(address), request.as_bytes(), false)
}

#[test]
fn cross_origin_requests_are_rejected() {
    let cluster = Cluster::start(1);
    let address = &cluster.nodes[0].address;
    let batch = |headers: &[(&str, &str)]| {
        send_request(address, "POST", "/v1/kv/default", headers, br#"{"key":"k","value":"v"}"#)
    };
    for headers in [
        &[("origin", "http://other.example")][..],
        &[("origin", "null")],
        &[("origin", "http://kvd:3000")],
        &[("origin", "https://kvd"), ("sec-fetch-site", "cross-site")],
        &[("sec-fetch-site", "same-site")],
        &[("sec-fetch-site", "cross-site"), ("sec-fetch-dest", "document")],
    ] {
        assert_error_response(&batch(headers), 403, "not_applied");
    }
    let preflight = [("origin", "http://other.example"), ("access-control-request-method", "PUT")];
    let preflight = send_request(address, "OPTIONS", KEY_PATH, &preflight, b"");
    assert_eq!((preflight.status, preflight.header("access-control-allow-origin")), (403, ""));
    let read = |destination| {
        let headers = [("sec-fetch-site", "cross-site"), ("sec-fetch-dest", destination)];
        send_request(address, "GET", KEY_PATH, &headers, b"")
    };
    assert_error_response(&read("script"), 403, "");
    assert_eq!(read("document").status, 404, "a link can be followed, and nothing was stored");

    // Same-origin pages: direct, behind an HTTPS proxy, and behind a plain-HTTP proxy.
    for headers in [
        &[("origin", "http://kvd")][..],
        &[("origin", "https://app.example"), ("sec-fetch-site", "same-origin")],
        &[("origin", "http://app.example"), ("x-forwarded-host", "app.example")],
    ] {
        assert_eq!(batch(headers).status, 200, "{headers:?}");
    }
}

#[test]
fn allowed_origin_receives_cors_headers() {
    let origin = ("origin", "https://app.example");
    let cluster = Cluster::start_with(1, |node| {
        node.env.push(("KVD_ALLOWED_ORIGINS", format!("http://localhost:3000,{}", origin.1)));
    });
    let address = &cluster.nodes[0].address;
    let headers = [
        origin,
        ("access-control-request-method", "PUT"),
        ("access-control-request-headers", "kvd-context,kvd-ttl"),
    ];
    let preflight = send_request(address, "OPTIONS", KEY_PATH, &headers, b"");
    assert_eq!(preflight.status, 204);
    assert_eq!(preflight.header("access-control-allow-methods"), "PUT");
    assert_eq!(preflight.header("access-control-allow-headers"), "kvd-context,kvd-ttl");

    let headers = [origin, ("sec-fetch-site", "cross-site")];
    let put = send_request(address, "PUT", KEY_PATH, &headers, b"v");
    let exposed: Vec<&str> = put.header("access-control-expose-headers").split(", ").collect();
    assert!(
        put.status == 204 && exposed.contains(&"kvd-context") && exposed.contains(&"etag"),
        "{put:?}"
    );
    let error = send_request(address, "GET", "/v1/kv/unknown/k", &headers, b"");
    for answer in [preflight, put, error] {
        assert_eq!(answer.header("access-control-allow-origin"), origin.1, "{answer:?}");
    }
    let lookalike = [("origin", "https://app.example.other.example")];
    assert_error_response(
        &send_request(address, "PUT", KEY_PATH, &lookalike, b"v"),
        403,
        "not_applied",
    );
}

#[test]
fn dns_rebinding_is_rejected_but_non_browser_clients_may_use_any_host() {
    let metrics = reserve_address();
    let cluster = Cluster::start_with(1, |node| {
        node.env.push(("KVD_ALLOWED_HOSTS", "kv.example".into()));
        node.env.push(("KVD_METRICS_LISTEN", metrics.clone()));
    });
    let address = &cluster.nodes[0].address;
    let rebound = "rebound.example:7400";
    let browser = [("accept-language", "en"), ("accept-encoding", "gzip, deflate")];
    let write = [("origin", "http://rebound.example:7400"), ("x-forwarded-host", "localhost")];
    assert_error_response(
        &send_request_with_host(address, rebound, "PUT", &write),
        403,
        "not_applied",
    );
    assert_error_response(&send_request_with_host(address, rebound, "GET", &browser), 403, "");
    assert_error_response(&send_request_with_host(&metrics, rebound, "GET", &browser), 403, "");

    assert_eq!(send_request_with_host(address, rebound, "PUT", &[]).status, 204);
    let powershell = [("user-agent", "Mozilla/5.0 PowerShell/7.4"), browser[1]];
    let node_js = [("accept-language", "*"), browser[1], ("sec-fetch-mode", "cors")];
    let behind_https_proxy = [browser[0], browser[1], ("sec-fetch-site", "same-origin")];
    for headers in [&[][..], &powershell, &node_js, &behind_https_proxy] {
        assert_eq!(
            send_request_with_host(address, rebound, "GET", headers).body,
            b"v",
            "{headers:?}"
        );
    }
    for host in [address, "localhost:7400", "kvd_upstream", "kv.example:7400"] {
        let answer = send_request_with_host(address, host, "GET", &browser);
        assert_eq!(answer.body, b"v", "{host}");
        assert_eq!(answer.header("cross-origin-resource-policy"), "same-origin");
    }
}

/// Tests for panic handling. They rely on fault injection, which is available only in builds with
/// debug assertions.
#[cfg(debug_assertions)]
mod panics {
    use super::*;
    use proto::v1::{ErrorCode, GetRequest, Outcome};
    use std::os::unix::process::ExitStatusExt;
    use tests::process::{Node, run_ok, to_string_lossy};

    fn start_cluster_with_panic_injection(count: usize) -> Cluster {
        let cluster = Cluster::start_with(count, |node| {
            node.env.push(("KVD_INJECT_PANICS", "1".into()));
            node.may_fail = true;
        });
        let names: Vec<&str> = cluster.nodes.iter().map(|node| node.name.as_str()).collect();
        (0..count).for_each(|position| cluster.wait_until_up(position, &names));
        cluster
    }

    fn read_panic_count(node: &Node) -> usize {
        let page = to_string_lossy(&send_get(&node.address, "/metrics").body);
        let count = page.lines().find_map(|line| line.strip_prefix("kvd_request_panics_total "));
        count.unwrap().parse().unwrap()
    }

    fn send_put(node: &Node, path: &str) -> HttpResponse {
        send_request(&node.address, "PUT", &format!("/v1/kv/{path}"), &[], b"v")
    }

    /// Asserts that every node has logged all of its panics, still serves requests, and shuts down
    /// cleanly.
    fn assert_all_nodes_survived(mut cluster: Cluster) {
        for node in &cluster.nodes {
            eventually("each panic to be logged", || {
                let logged = node.log().matches("request handler panicked").count();
                (logged == read_panic_count(node)).then_some(())
            });
            assert_eq!(send_put(node, "default/other").status, 204);
        }
        assert!(cluster.nodes.iter_mut().all(|node| node.stop().success()));
    }

    #[test]
    fn panic_fails_only_the_request_that_caused_it() {
        let cluster = start_cluster_with_panic_injection(1);
        let node = &cluster.nodes[0];
        let (key, path) = ("panic-at-coordinator", "/v1/kv/default/panic-at-coordinator");
        for method in ["PUT", "DELETE"] {
            assert_error_response(
                &send_request(&node.address, method, path, &[], b""),
                504,
                "unknown",
            );
        }
        assert_error_response(&send_get(&node.address, path), 500, "");
        let batch = format!(r#"{{"key":"{key}","value":"v"}}"#);
        let batch = send_request(&node.address, "POST", "/v1/kv/default", &[], batch.as_bytes());
        assert_error_response(&batch, 504, "unknown");

        let mut kv = cluster.client(0).kv();
        let failure = |status| proto::error::detail(&status).map(|it| (it.code(), it.outcome()));
        let write = cluster.block_on(kv.put(PutRequest { key: key.into(), ..Default::default() }));
        assert_eq!(failure(write.unwrap_err()), Some((ErrorCode::Internal, Outcome::Unknown)));
        let mut read = |key: &'static str| {
            cluster.block_on(kv.get(GetRequest { key: key.into(), ..Default::default() }))
        };
        assert_eq!(
            failure(read(key).unwrap_err()),
            Some((ErrorCode::Internal, Outcome::Unspecified))
        );
        read("other").expect("the connection should survive the panic");

        assert_eq!(read_panic_count(node), 6);
        let page = to_string_lossy(&send_get(&node.address, "/metrics").body);
        assert!(page.contains("\nkvd_requests_under_way 0"), "a permit leaked:\n{page}");
        assert_all_nodes_survived(cluster);
    }

    #[test]
    fn panics_on_peers_or_after_the_response_do_not_stop_nodes() {
        let cluster = start_cluster_with_panic_injection(3);
        let total = || cluster.nodes.iter().map(read_panic_count).sum::<usize>();
        run_ok(cluster.kvctl(&["keyspaces", "create", "single", "--n", "1"]));

        // The key's only replica stores it, and the other two nodes forward it.
        let mut statuses: Vec<u16> = cluster
            .nodes
            .iter()
            .map(|node| send_put(node, "single/panic-at-forwarded").status)
            .collect();
        statuses.sort_unstable();
        assert_eq!((statuses, total()), (vec![204, 504, 504], 2));

        eventually("a write to continue after its response", || {
            assert_eq!(send_put(&cluster.nodes[0], "default/panic-at-background").status, 204);
            (total() > 2).then_some(())
        });

        let (node, peers) = (&cluster.nodes[0], &cluster.nodes[1..]);
        let counts = || peers.iter().map(read_panic_count).sum::<usize>();
        let before = counts();
        assert_error_response(&send_get(&node.address, "/v1/kv/default/panic-at-replica"), 503, "");
        assert!(counts() >= before + 2);
        let before = counts();
        let blind = PutRequest { key: "panic-at-replica".into(), ..Default::default() };
        let status = cluster.block_on(cluster.client(0).kv().put(blind)).unwrap_err();
        assert_eq!(proto::error::detail(&status).unwrap().outcome(), Outcome::Unknown);
        assert!(counts() >= before + 2);
        assert_all_nodes_survived(cluster);
    }

    #[test]
    fn a_panic_in_storage_aborts_the_node_even_inside_a_request() {
        let mut cluster = start_cluster_with_panic_injection(1);
        let write = PutRequest { key: "panic-at-storage".into(), ..Default::default() };
        cluster.block_on(cluster.client(0).kv().put(write)).unwrap_err();
        let node = &mut cluster.nodes[0];
        assert_eq!(node.wait_for_exit().signal(), Some(rustix::process::Signal::ABORT.as_raw()));
        assert!(node.log().contains("injected panic at storage"), "{}", node.log());
    }
}
