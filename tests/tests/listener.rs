//! Behavior that the listener guarantees on every path, tested on real processes.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use tests::http::{Answer, ask, connect, say};
use tests::process::Cluster;

const KEY: &str = "/v1/kv/default/k";

fn get(address: &str, path: &str) -> Answer {
    ask(address, ("GET", path), &[], b"")
}

#[track_caller]
fn assert_fails(answer: &Answer, status: u16, outcome: &str) {
    assert_eq!((answer.status, answer.header("grpc-status")), (status, ""), "{answer:?}");
    assert_eq!(answer.json()["outcome"].as_str().unwrap_or_default(), outcome, "{answer:?}");
}

/// Sends the start of a request body and never the rest.
fn stalled_upload(address: &str, (method, path): (&str, &str), headers: &str) -> Answer {
    let request = format!(
        "{method} {path} HTTP/1.1\r\nhost: kvd\r\nconnection: close\r\ncontent-length: 100\r\n{headers}\r\n\0"
    );
    let mut stream = connect(address);
    stream.set_read_timeout(Some(tests::PATIENCE)).unwrap();
    say(&mut stream, request.as_bytes(), false)
}

#[test]
fn an_upload_that_times_out_is_reported_in_http_with_its_true_outcome() {
    let cluster = Cluster::start(1);
    let address = &cluster.nodes[0].address;
    let timeout = "grpc-timeout: 1S\r\n";
    for target in [("PUT", KEY), ("POST", "/v1/kv/default")] {
        assert_fails(&stalled_upload(address, target, timeout), 408, "not_applied");
    }
    assert_eq!(get(address, KEY).status, 404);

    // An add does not read its body, so it is applied although the body never arrives.
    let added = stalled_upload(address, ("POST", &format!("{KEY}?add=7")), "grpc-timeout: 5S\r\n");
    assert_eq!((added.status, &added.body[..]), (200, &b"7"[..]), "{added:?}");

    let grpc = format!("{timeout}content-type: application/grpc\r\n");
    let cancelled = stalled_upload(address, ("POST", "/kvd.v1.Kv/Put"), &grpc);
    assert_eq!(cancelled.header("grpc-status"), "1", "{cancelled:?}");
}

#[test]
fn a_put_with_an_expired_grpc_timeout_gets_a_true_http_response() {
    let cluster = Cluster::start(1);
    let address = &cluster.nodes[0].address;
    for number in 0..20 {
        let path = format!("{KEY}{number}");
        let put = ask(address, ("PUT", &path), &[("grpc-timeout", "1u")], &[7; 256 * 1024]);
        assert_eq!(put.header("grpc-status"), "", "{put:?}");
        match put.status {
            204 => assert_eq!(get(address, &path).status, 200),
            504 => assert_fails(&put, 504, "unknown"),
            status => {
                assert_fails(&put, status, "not_applied");
                assert_eq!(get(address, &path).status, 404);
            }
        }
    }
}
