//! Tests of the Rust client library on real clusters. The conformance tests check its results.

mod auto_traits;
mod contention;
mod delays;
mod locks;
mod routing;
mod updates;

use super::tokens::Tokens;
use futures_util::{StreamExt, TryStreamExt};
use kvd_client::{
    BearerToken, Client, ClientFiles, ClientTls, ErrorKind, Keyspace, ListOptions, Outcome, Watch,
    WatchEvent, Write,
};
use rustix::process::Signal;
use std::process::Command;
use std::time::Duration;
use tests::WAIT_TIMEOUT;
use tests::process::{Cluster, binary_path, run_ok, to_string_lossy};

fn create_keyspaces(cluster: &Cluster, keyspaces: &[&str]) {
    for args in keyspaces {
        let args = Vec::from_iter(["keyspaces", "create"].into_iter().chain(args.split(' ')));
        run_ok(cluster.kvctl(&args));
    }
    run_ok(cluster.kvctl(&["check", "--require", "no-ops", "--wait"]));
    tests::topology::wait_until_protocol_level_active(cluster);
}

/// Connects through one seed, and opens the connections to all nodes in its region.
fn connect(cluster: &Cluster, seed: usize) -> Client {
    cluster.block_on(async {
        let builder = Client::builder([&cluster.nodes[seed].address]).timeout(WAIT_TIMEOUT);
        let client = builder.connect_timeout(WAIT_TIMEOUT).connect().await.unwrap();
        for node in client.cluster().ring().unwrap().local_nodes() {
            assert!(client.cluster().warm_up(node).await, "{node:?}");
        }
        client
    })
}

/// Returns the index of the node to which `client` first sends the requests for a key.
fn find_first_replica(cluster: &Cluster, client: &Client, keyspace: &str, key: &str) -> usize {
    let ring = client.cluster().ring().unwrap();
    let first = ring.placement(keyspace).unwrap().replicas(key.as_bytes())[0];
    cluster.nodes.iter().position(|node| node.address == *first.address).unwrap()
}

async fn next_event(watch: &mut Watch) -> WatchEvent {
    tokio::time::timeout(WAIT_TIMEOUT, watch.next()).await.unwrap().unwrap().unwrap()
}

async fn wait_for_value(watch: &mut Watch, key: &str, values: &[&'static str]) {
    let is_expected = |entry: &kvd_client::Entry| entry.key == key && entry.values() == values;
    while !next_event(watch).await.entries.iter().any(is_expected) {}
}

#[test]
fn example_in_the_guide_runs() {
    let example = include_str!("../../../proto/client/examples/tour.rs");
    assert!(tests::sources::read_workspace_file("docs/guides/rust.md").contains(example));
    let cluster = Cluster::start(3);
    create_keyspaces(&cluster, &["locks --mode linearizable"]);
    let mut tour = Command::new(binary_path("examples/tour"));
    let output = tour.arg(&cluster.nodes[0].address).output().unwrap();
    assert!(output.status.success(), "{}", to_string_lossy(&output.stderr));
    assert_eq!(run_ok(cluster.kvctl(&["get", "visits"])), b"1");
    assert_eq!(run_ok(cluster.kvctl(&["get", "price:4999"])), b"9.99");

    // An update creates a key even if the kind of its keyspace is unknown.
    cluster.block_on(async {
        let builder = Client::builder([&cluster.nodes[0].address]).without_discovery();
        let client = builder.connect().await.unwrap();
        for keyspace in ["default", "locks"].map(|name| client.keyspace(name)) {
            keyspace.update("created", |_| Some("v")).await.unwrap();
            assert_eq!(keyspace.get("created").await.unwrap().values(), ["v"]);
        }
    });
}

#[test]
fn operations_continue_while_nodes_freeze_and_die() {
    let mut cluster = Cluster::start(5);
    create_keyspaces(&cluster, &["groups --group-by / --mode strict"]);
    let client = connect(&cluster, 0);
    let (default, groups) = (client.keyspace("default"), client.keyspace("groups"));
    cluster.block_on(check_batches(&groups));
    cluster.block_on(check_sibling_merge(&default));

    // More watches than a connection has streams must not block each other or requests.
    let mut watches = Vec::from_iter((0..140).map(|_| groups.watch_group("w/")));
    for watch in &mut watches {
        let first = cluster.block_on(next_event(watch));
        assert!(first.is_reset && first.entries.is_empty(), "{first:?}");
    }
    let mut watch = watches.pop().unwrap();
    cluster.block_on(groups.put("w/a", "1")).unwrap();
    cluster.block_on(wait_for_value(&mut watch, "w/a", &["1"]));
    drop(watches);

    // The frozen node serves the watch, and is the first choice for the keys.
    let victim = find_first_replica(&cluster, &client, "groups", "w/");
    let mut keys = (0..).map(|number| format!("key{number}"));
    let counter = keys.find(|key| find_first_replica(&cluster, &client, "default", key) == victim);
    let (counter, other) = (counter.unwrap(), connect(&cluster, victim));
    let deleted = keys.find(|key| find_first_replica(&cluster, &client, "default", key) == victim);
    let batched = cluster.block_on(async {
        keys.find(|key| {
            let node = other.cluster().batch_destination("default", key.as_bytes());
            node.is_some_and(|node| cluster.nodes[victim].address == *node.address)
        })
    });
    let (deleted, batched) = (deleted.unwrap(), batched.unwrap());
    cluster.nodes[victim].signal(Signal::STOP);
    cluster.block_on(async {
        let brief = other.keyspace("default").with_timeout(Duration::from_secs(2));
        let patient = other.keyspace("default");
        let (put, added, removed, batch) = tokio::join!(
            groups.put("w/a", "2"),
            brief.incr(&counter, 1),
            brief.delete(&deleted),
            patient.write_many([Write::put(&batched, "1"), Write::put(&batched, "2")]),
        );
        put.unwrap();
        // A delete without a context is not repeated on another node.
        assert_eq!(removed.unwrap_err().outcome(), Outcome::Unknown);
        // The frozen node could apply the first put after the second one.
        assert!(
            matches!(&batch[..], [Ok(_), Err(it)] if it.outcome() == Outcome::NotApplied),
            "{batch:?}"
        );
        let error = added.unwrap_err();
        assert_eq!((error.kind(), error.outcome()), (ErrorKind::TimedOut, Outcome::Unknown));
        // The increment was not repeated elsewhere, and the next one avoids the node.
        assert_eq!(other.keyspace("default").incr(&counter, 1).await.unwrap(), 1);
        wait_for_value(&mut watch, "w/a", &["2"]).await;
    });

    cluster.nodes[victim].kill();
    cluster.block_on(async {
        groups.delete("w/a").await.unwrap();
        wait_for_value(&mut watch, "w/a", &[]).await;
        check_batches(&groups).await;
    });

    cluster.nodes.iter_mut().for_each(|node| node.kill());
    let brief = default.with_timeout(Duration::from_millis(500));
    // The first request finds out that the connections are closed.
    cluster.block_on(brief.get("k")).unwrap_err();
    let error = cluster.block_on(brief.put("k", "v")).unwrap_err();
    assert!(error.is_transient() && error.outcome() == Outcome::NotApplied, "{error:?}");
    cluster.nodes.iter_mut().for_each(|node| node.start());
    cluster.block_on(async {
        groups.put("w/b", "3").await.unwrap();
        wait_for_value(&mut watch, "w/b", &["3"]).await;
    });
}

/// Checks a batch that exceeds the limits on keys per request and on bytes per reply.
async fn check_batches(keyspace: &Keyspace) {
    let key = |number: usize| format!("b{}/{number:04}", number.saturating_sub(1_100) % 50);
    let value = |number: usize| format!("{number:04}").repeat(if number < 8 { 150_000 } else { 1 });
    let mut writes = vec![Write::put(key(9), "old"), Write::delete(key(9)), Write::put("", "")];
    writes.extend((0..1_300).map(|number| Write::put(key(number), value(number))));
    writes.push(Write::delete(key(10)));
    for (index, result) in keyspace.write_many(writes).await.into_iter().enumerate() {
        let expected = (index == 2).then_some(ErrorKind::InvalidArgument);
        assert_eq!(result.as_ref().err().map(|it| it.kind()), expected, "{index}: {result:?}");
    }
    let entries = keyspace.get_many((0..1_300).map(key)).await;
    assert_eq!(entries.len(), 1_300);
    for (number, entry) in entries.into_iter().enumerate() {
        let expected = Vec::from_iter((number != 10).then(|| value(number)));
        assert!(entry.unwrap().values() == expected, "key {number} has the wrong value");
    }
    let listing = keyspace.list_with(ListOptions::prefix("b").without_values().page_size(500));
    assert_eq!(listing.try_collect::<Vec<_>>().await.unwrap().len(), 1_299);
    let range = keyspace.list_with(ListOptions::prefix("b0/").from("0009").to("0012"));
    let keys: Vec<_> = range.map_ok(|entry| entry.key).try_collect().await.unwrap();
    assert_eq!(keys, [key(9), key(11)]);
}

async fn check_sibling_merge(keyspace: &Keyspace) {
    for value in ["a", "b"] {
        keyspace.write(Write::put("cart", value).context(Default::default())).await.unwrap();
    }
    let blind = keyspace.write(Write::delete("cart").context(Default::default())).await;
    assert_eq!(blind.unwrap_err().kind(), ErrorKind::InvalidArgument);
    let entry = keyspace.get("cart").await.unwrap();
    assert_eq!(entry.value().unwrap_err().kind(), ErrorKind::Conflict);
    let expiring = keyspace.with_ttl(Duration::from_secs(3600));
    expiring.update("cart", |values| Some(values.len().to_string())).await.unwrap();
    let entry = keyspace.get("cart").await.unwrap();
    assert!(entry.values() == ["2"] && entry.siblings[0].expires_at_ms > 0, "{entry:?}");
    keyspace.update("cart", |_| None::<String>).await.unwrap();
    assert!(!keyspace.head("cart").await.unwrap().exists());
    let error = keyspace.with_w(1).incr("cart", 1).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidArgument);
}

#[test(quick)]
fn token_and_tls_apply_to_every_connection() {
    let tokens = Tokens::create();
    let cluster = Cluster::start_tls_with(3, |node| tokens.configure(node));
    create_keyspaces(&cluster, &["private"]);
    let files = ClientFiles { ca: cluster.files.ca.clone(), ..Default::default() };
    let plain = Client::builder([&cluster.nodes[0].address]);
    let secure = plain.clone().tls(ClientTls::load(&files).unwrap().unwrap());
    let token = BearerToken::parse(&tokens.secret("app")).unwrap();
    cluster.block_on(async {
        assert_eq!(plain.connect().await.unwrap_err().kind(), ErrorKind::PermissionDenied);
        // Discovery is denied, so the request goes to the seed.
        let anonymous = secure.clone().connect().await.unwrap();
        assert!(anonymous.cluster().ring().is_none());
        let error = anonymous.keyspace("default").put("k", "v").await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::PermissionDenied);

        let client = secure.token(token).connect().await.unwrap();
        for node in client.cluster().ring().unwrap().local_nodes() {
            assert!(client.cluster().warm_up(node).await, "{node:?}");
        }
        client.keyspace("default").put("k", "v").await.unwrap();
        wait_for_value(&mut client.keyspace("default").watch("k"), "k", &["v"]).await;
        let error = client.keyspace("private").put("k", "v").await.unwrap_err();
        assert_eq!(
            (error.kind(), error.outcome()),
            (ErrorKind::PermissionDenied, Outcome::NotApplied)
        );
        let mut watch = client.keyspace("private").watch("k");
        let denied: Vec<_> = watch.by_ref().collect().await;
        assert!(watch.next().await.is_none(), "a watch that has ended can be polled again");
        assert!(matches!(&denied[..], [Err(it)] if it.kind() == ErrorKind::PermissionDenied));
    });
}
