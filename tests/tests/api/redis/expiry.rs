//! Tests for TTLs in linearizable databases.

use super::{LINEARIZABLE, start_cluster};
use proto::v1::{ErrorCode, PutRequest};
use tests::eventually;
use tests::process::Cluster;
use tests::redis::{RedisClient, Reply, create_database, enable_redis};

#[test]
fn updates_keep_the_exact_expiry_time() {
    let cluster = start_cluster(&[(LINEARIZABLE, "--scripts")]);
    let mut clients = Vec::from_iter(cluster.nodes.iter().map(|it| RedisClient::select(it, 0)));
    clients[0].check("SET k 1 EX 1000", "OK");
    let expiry = clients[0].run("PEXPIRETIME k");
    let script = "EVAL return(redis.call('incr',KEYS[1])) 1 k";
    for round in 0..30 {
        let client = &mut clients[round % 3];
        for command in ["SET k 1 KEEPTTL", "APPEND k 0", "INCRBYFLOAT k 1", script] {
            client.run(command);
        }
        client.pipeline(&[vec!["MULTI"], vec!["INCR", "k"], vec!["EXEC"]]);
        client.check("GET k", "13");
        client.check("PEXPIRETIME k", &expiry);
    }
    clients[0].pipeline(&[vec!["MULTI"], vec!["DEL", "k"], vec!["INCR", "k"], vec!["EXEC"]]);
    clients[0].check("TTL k", "-1");

    let put = PutRequest { key: "k".into(), keep_ttl: true, ..PutRequest::default() };
    let status = cluster.block_on(cluster.client(0).kv().put(put)).unwrap_err();
    assert_eq!(proto::error::detail(&status).unwrap().code(), ErrorCode::ArgumentInvalid);
}

/// The long keys and the small write buffer leave memory for only about 150 deadlines.
#[test(slow)]
fn keys_expire_when_their_deadlines_do_not_fit_in_memory() {
    let cluster = Cluster::start_with(3, |node| {
        enable_redis(node);
        node.env.push(("KVD_WRITE_BUFFER_MIB", "1".into()));
    });
    create_database(&cluster, 0, LINEARIZABLE, "");
    let mut client = RedisClient::select(&cluster.nodes[0], 0);
    for (numbers, seconds) in [(0..300, "100000"), (300..700, "4")] {
        for key in numbers.map(|number| format!("{number:03000}")) {
            eventually("the key to be set", || {
                let reply = client.call(&["SET", &key, "v", "EX", seconds]);
                (!matches!(reply, Reply::Error(_))).then_some(())
            });
        }
    }
    eventually("the short TTLs to elapse", || (client.run("DBSIZE") == "300").then_some(()));
}
