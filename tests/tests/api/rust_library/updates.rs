//! Tests that the library's defaults neither lose a concurrent write nor remove a TTL.

use super::{connect, create_keyspaces};
use kvd_client::{Bytes, Client, ErrorKind, Keyspace, Outcome, Write};
use std::time::Duration;
use tests::WAIT_TIMEOUT;
use tests::process::Cluster;

const HOUR: Duration = Duration::from_secs(3600);

/// Starts a cluster, and returns a client that has discovered its keyspaces and one that has not.
fn start() -> (Cluster, [Client; 2]) {
    let cluster = Cluster::start(1);
    create_keyspaces(
        &cluster,
        &[
            "newest --n 1 --conflicts newest",
            "locks --n 1 --mode linearizable",
            "brief --n 1 --ttl 10m",
        ],
    );
    let builder = Client::builder([&cluster.nodes[0].address]).timeout(WAIT_TIMEOUT);
    let undiscovered = cluster.block_on(builder.without_discovery().connect()).unwrap();
    let clients = [connect(&cluster, 0), undiscovered];
    (cluster, clients)
}

async fn read_expiry(keyspace: &Keyspace) -> u64 {
    keyspace.get("k").await.unwrap().siblings[0].expires_at_ms
}

#[test]
fn last_write_wins_update_requires_accepting_lost_updates() {
    let (cluster, clients) = start();
    cluster.block_on(async {
        for keyspace in clients.map(|client| client.keyspace("newest")) {
            keyspace.put("k", "old").await.unwrap();
            let error = keyspace.update("k", |_| Some("new")).await.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidArgument);
            assert_eq!(error.outcome(), Outcome::NotApplied);
            assert_eq!(keyspace.get("k").await.unwrap().values(), ["old"]);
            keyspace.allow_lost_updates().update("k", |_| Some("new")).await.unwrap();
            assert_eq!(keyspace.get("k").await.unwrap().values(), ["new"]);
        }
    });
}

#[test]
fn empty_context_never_replaces_a_linearizable_value() {
    let (cluster, clients) = start();
    cluster.block_on(async {
        for keyspace in clients.map(|client| client.keyspace("locks")) {
            keyspace.put("k", "theirs").await.unwrap();
            let put = || Write::put("k", "mine");
            for write in [put().context(Bytes::new()), put().if_unchanged(Bytes::new())] {
                let batched = keyspace.write_many([write.clone()]).await.remove(0);
                for result in [batched, keyspace.write(write).await] {
                    assert_eq!(result.unwrap_err().kind(), ErrorKind::ConditionFailed);
                }
            }
            let delete = || Write::delete("k");
            for write in [delete().context(Bytes::new()), delete().if_unchanged(Bytes::new())] {
                assert_eq!(keyspace.write(write).await.unwrap_err().outcome(), Outcome::NotApplied);
            }
            assert_eq!(keyspace.get("k").await.unwrap().values(), ["theirs"]);
            keyspace.delete("k").await.unwrap();
            keyspace.write(put().context(Bytes::new())).await.unwrap();
        }
    });
}

#[test]
fn update_removes_the_ttl_only_on_request() {
    let (cluster, clients) = start();
    cluster.block_on(async {
        for name in ["default", "newest", "locks", "brief"] {
            for keyspace in clients.iter().map(|client| client.keyspace(name).allow_lost_updates())
            {
                let update = async |keyspace: &Keyspace| {
                    keyspace.update("k", |_| Some("v")).await.unwrap();
                    read_expiry(keyspace).await
                };
                let first = update(&keyspace.with_ttl(HOUR)).await;
                assert!(first > 0);
                assert_eq!(update(&keyspace).await, first, "{name}");
                assert_eq!(update(&keyspace.without_expiry()).await, 0, "{name}");
                assert_eq!(update(&keyspace).await, 0, "{name}");
            }
        }
    });
}

#[test]
fn ttl_of_zero_is_rejected() {
    let (cluster, [client, _]) = start();
    cluster.block_on(async {
        let keyspace = client.keyspace("default");
        keyspace.with_ttl(HOUR).put("k", "1").await.unwrap();
        let (expiry, zero) = (read_expiry(&keyspace).await, keyspace.with_ttl(Duration::ZERO));
        for result in [
            zero.put("k", "2").await.map(drop),
            zero.update("k", |_| Some("2")).await.map(drop),
            zero.incr("counter", 1).await.map(drop),
            zero.write_many([Write::put("k", "2")]).await.remove(0).map(drop),
            keyspace.write(Write::put("k", "2").ttl(Duration::ZERO)).await.map(drop),
            keyspace.touch("k", Duration::ZERO).await.map(drop),
        ] {
            assert_eq!(result.unwrap_err().kind(), ErrorKind::InvalidArgument);
        }
        assert_eq!(read_expiry(&keyspace).await, expiry);
        keyspace.persist("k").await.unwrap();
        assert_eq!(read_expiry(&keyspace).await, 0);
    });
}
