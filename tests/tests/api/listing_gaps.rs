//! Tests that a listing with unavailable replicas fails, unless the client accepts gaps.

use super::python_library::python_command;
use futures_util::TryStreamExt;
use kvd_client::{Client, ErrorKind, ListOptions};
use proto::error::detail;
use proto::v1::{ErrorCode, ScanRequest};
use tests::http::send_request;
use tests::process::{Cluster, run, run_ok, to_string_lossy};
use tests::redis::{RedisClient, create_database, enable_redis};
use tests::topology::{assert_exit_code, put_all};

const KEYS: usize = 60;

/// Starts a cluster whose keyspace `db0` has one copy of each key, and kills one of its nodes.
/// Returns the cluster and the number of keys on the other nodes.
fn start_with_gaps() -> (Cluster, usize) {
    let mut cluster = Cluster::start_with(3, enable_redis);
    create_database(&cluster, 0, "--n 1 --conflicts newest", "");
    put_all(&cluster, &cluster.client(0), "db0", KEYS, "v");
    let names = to_string_lossy(&run_ok(cluster.kvctl(&["-k", "db0", "ls", "-o", "name"])));
    assert_eq!(names.lines().count(), KEYS);

    cluster.nodes[2].kill();
    cluster.wait_until_up(0, &["n1", "n2"]);
    let address = &cluster.nodes[0].address;
    let is_readable = |key: &&str| {
        send_request(address, "GET", &format!("/v1/kv/db0/{key}"), &[], b"").status == 200
    };
    let readable = names.lines().filter(is_readable).count();
    assert!((1..KEYS).contains(&readable), "{readable}");
    (cluster, readable)
}

#[test]
fn http_listing_has_gaps_only_on_request() {
    let (cluster, readable) = start_with_gaps();
    let list = |query: &str| {
        let path = format!("/v1/kv/db0?timeout=30s{query}");
        send_request(&cluster.nodes[0].address, "GET", &path, &[], b"")
    };

    for query in ["", "&complete=true"] {
        let response = list(query);
        assert_eq!(response.status, 503, "{query}");
        assert_eq!(response.json()["code"], "QUORUM_UNMET");
    }
    let page = list("&complete=false");
    assert_eq!((page.status, page.header("kvd-missing")), (200, "n3"));
    assert_eq!(to_string_lossy(&page.body).lines().count(), readable);
}

#[test]
fn grpc_listing_has_gaps_only_on_request() {
    let (cluster, readable) = start_with_gaps();
    let client = cluster.client(0);
    let scan = |require_complete, allow_gaps| {
        let (keyspace, timeout_ms) = ("db0".into(), 30_000);
        let request = ScanRequest {
            keyspace,
            timeout_ms,
            require_complete,
            allow_gaps,
            ..Default::default()
        };
        let reply = cluster.block_on(async { client.kv().scan(request).await });
        reply.map(|page| page.into_inner()).map_err(|status| detail(&status).unwrap().code())
    };

    assert_eq!(scan(false, false).err(), Some(ErrorCode::QuorumUnmet));
    assert_eq!(scan(true, false).err(), Some(ErrorCode::QuorumUnmet));
    assert_eq!(scan(true, true).err(), Some(ErrorCode::ArgumentInvalid));
    let page = scan(false, true).unwrap();
    assert_eq!((page.complete, page.items.len()), (false, readable));
}

#[test(needs(PYTHON))]
fn no_client_reports_a_listing_with_gaps_as_complete() {
    let (cluster, readable) = start_with_gaps();
    let address = &cluster.nodes[0].address;

    let listed = run(cluster.kvctl(&["-k", "db0", "ls", "-o", "name"]));
    assert_exit_code(&listed, 12);
    assert_eq!(to_string_lossy(&listed.stdout).lines().count(), readable);

    let mut redis = RedisClient::select(&cluster.nodes[0], 0);
    for command in ["KEYS *", "SCAN 0 COUNT 1000"] {
        redis.check_error(command, "scan of partition");
    }

    cluster.block_on(async {
        let keyspace = Client::builder([address]).connect().await.unwrap().keyspace("db0");
        let error = keyspace.list("").try_collect::<Vec<_>>().await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable);
        let listing = keyspace.list_with(ListOptions::prefix("").allow_incomplete());
        assert_eq!(listing.try_collect::<Vec<_>>().await.unwrap().len(), readable);
    });

    let script = "
import kvd, sys
client, missing = kvd.Client(sys.argv[1], keyspace='db0'), set()
print(len(list(client.scan('', on_missing=missing.update))), *missing)
try:
    list(client.scan(''))
except kvd.Unavailable:
    print('unavailable')
";
    let output = python_command().args(["-c", script, address]).output().unwrap();
    let expected = format!("{readable} n3\nunavailable\n");
    assert_eq!(to_string_lossy(&output.stdout), expected, "{}", to_string_lossy(&output.stderr));
}
