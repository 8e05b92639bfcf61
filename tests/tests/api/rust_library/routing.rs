//! Tests that requests are sent directly to replicas, and that they succeed when that is impossible.

use super::{connect, create_keyspaces};
use futures_util::future::join_all;
use futures_util::{FutureExt, TryStreamExt};
use kvd_client::cluster::Route;
use kvd_client::{Client, ClientBuilder, ErrorKind, Write};
use proto::dial::{Stream, simulate_network};
use proto::v1::LocateRequest;
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;
use tests::http::send_request;
use tests::process::{Cluster, run_ok, to_string_lossy};
use tests::topology::{apply_changes, make_add_change, wait_until_settled};
use tests::tunnel::Tunnel;
use tests::{WAIT_TIMEOUT, eventually};
use tokio::net::TcpStream;

/// Returns the number of client requests that each node has received for a keyspace.
pub(super) fn count_requests(cluster: &Cluster, keyspace: &str) -> Vec<u64> {
    count_labelled_requests(cluster, &format!("keyspace=\"{keyspace}\""))
}

fn count_labelled_requests(cluster: &Cluster, label: &str) -> Vec<u64> {
    let count = |node: &tests::process::Node| {
        let text = to_string_lossy(&send_request(&node.address, "GET", "/metrics", &[], b"").body);
        let lines =
            text.lines().filter(|it| it.starts_with("kvd_requests_total") && it.contains(label));
        lines.map(|line| line.rsplit_once(' ').unwrap().1.parse::<u64>().unwrap()).sum()
    };
    cluster.nodes.iter().map(count).collect()
}

/// Returns the indexes of a key's replicas in `region`, in the cluster's order of preference.
fn locate(
    cluster: &Cluster,
    admin: &proto::client::Client,
    keyspace: &str,
    key: &str,
    region: &str,
) -> Vec<usize> {
    let request = LocateRequest { keyspace: keyspace.into(), key: key.to_owned().into() };
    let nodes = cluster.block_on(admin.call(request, None)).unwrap().preference.into_iter();
    let replicas = nodes.filter(|it| !it.fallback && it.region == region);
    replicas.map(|it| cluster.nodes.iter().position(|node| node.name == it.node).unwrap()).collect()
}

#[test(slow)]
fn requests_are_sent_to_a_replica_in_the_region_of_the_seed() {
    let cluster =
        Cluster::start_in_regions(&["eu", "eu", "eu", "us", "us", "us", "us", "us"], |_| {});
    let keyspaces = [
        "both --regions eu=3,us=3",
        "groups --regions eu=2,us=2 --group-by /",
        "locks --regions us=3 --mode linearizable",
        "remote --regions eu=2",
    ];
    create_keyspaces(&cluster, &keyspaces);
    let (client, admin) = (connect(&cluster, 7), cluster.client(0));
    for node in client.cluster().ring().unwrap().placement("remote").unwrap().nodes() {
        assert!(cluster.block_on(client.cluster().warm_up(node)));
    }
    let mut hedges = 0;
    for (name, region) in [("both", "us"), ("groups", "us"), ("locks", "us"), ("remote", "eu")] {
        let (keyspace, mut expected) = (client.keyspace(name), vec![0; cluster.nodes.len()]);
        for key in (0..40).map(|number| format!("{}/{number}", number % 20)) {
            let replicas = locate(&cluster, &admin, name, &key, region);
            expected[replicas[0]] += 1;
            cluster.block_on(keyspace.put(&key, "v")).unwrap();
            assert_eq!(cluster.block_on(keyspace.get(&key)).unwrap().values(), ["v"]);
            let node = cluster
                .block_on(async { client.cluster().batch_destination(name, key.as_bytes()) });
            let address = node.unwrap().address;
            assert!(replicas.iter().any(|it| cluster.nodes[*it].address == *address));
        }
        let [puts, gets] = ["put", "get"].map(|kind| {
            count_labelled_requests(&cluster, &format!("keyspace=\"{name}\",kind=\"{kind}\""))
        });
        assert_eq!(puts, expected, "{name}");
        hedges += gets.iter().zip(&puts).map(|(gets, puts)| gets.abs_diff(*puts)).sum::<u64>();
        assert!(hedges <= 8, "more than 5% of the gets were hedged in {name}: {gets:?}");
    }

    let in_region = |region| Client::builder([&cluster.nodes[7].address]).region(region).connect();
    let in_eu = cluster.block_on(in_region("eu")).unwrap();
    assert_eq!(in_eu.cluster().ring().unwrap().local_nodes().count(), 3);
    // Requests that are not routed must also stay in the region, even after the seed has failed.
    for _ in 0..2 {
        let seed = in_eu.cluster().seed().unwrap();
        assert!(cluster.nodes[..3].iter().any(|node| node.address == seed.endpoint()), "{seed:?}");
        cluster.block_on(in_eu.cluster().switch_seed());
    }
    assert_eq!(cluster.block_on(in_region("ap")).unwrap_err().kind(), ErrorKind::InvalidArgument);

    let rows: String =
        (0..500).map(|it| format!("{{\"key\":\"{it}\",\"value\":\"v\"}}\n")).collect();
    let bench = "bench get --keys 100 --clients 4 --warm-up none --for 300ms";
    let us = [3, 4, 5, 6, 7];
    for (command, expected) in [
        ("load -", &us[..]),
        (bench, &us),
        (&format!("{bench} --http"), &us),
        (&format!("{bench} --no-routing"), &[7]),
        ("get 1", &[7]),
        ("delete --prefix 1 --yes", &us),
    ] {
        let before = count_requests(&cluster, "both");
        let args = Vec::from_iter(command.split(' ').chain(["-k", "both"]));
        let input = if command == "load -" { rows.as_bytes() } else { b"" };
        run_ok(cluster.kvctl_via(7, &args).stdin(input));
        let after = count_requests(&cluster, "both");
        let used = Vec::from_iter((0..after.len()).filter(|node| after[*node] > before[*node]));
        assert_eq!(used, expected, "{command}");
    }
}

#[test]
fn client_fails_over_to_a_region_without_seeds_and_returns() {
    // The first candidate, ap, has no replicas and cannot serve the keyspace without eu.
    let mut cluster = Cluster::start_in_regions(&["eu", "ap", "us"], |_| {});
    create_keyspaces(&cluster, &["both --regions eu=1,us=1"]);
    let keyspace = connect(&cluster, 0).keyspace("both");
    cluster.nodes[0].kill();
    cluster.block_on(keyspace.put("single", "v")).unwrap();
    cluster.block_on(keyspace.write_many([Write::put("batch", "v")])).remove(0).unwrap();
    for key in ["single", "batch"] {
        assert_eq!(cluster.block_on(keyspace.get(key)).unwrap().values(), ["v"]);
    }
    cluster.nodes[0].start();
    eventually("the client to return to its region", || {
        cluster.block_on(keyspace.get("single")).unwrap();
        (count_requests(&cluster, "both")[0] > 0).then_some(())
    });
}

#[test]
fn strict_keyspace_leaves_its_region_only_if_that_is_allowed() {
    let mut cluster = Cluster::start_in_regions(&["eu", "us"], |_| {});
    create_keyspaces(&cluster, &["strict --mode strict --regions eu=1,us=1"]);
    run_ok(cluster.kvctl(&["-k", "strict", "put", "k", "v", "--consistency", "each"]));
    let [eu, us] = [0, 1].map(|index| cluster.nodes[index].address.clone());
    let closed_proxy = Tunnel::open(&eu).address.clone();
    let builder = |first: &String| Client::builder([first, &us]).timeout(Duration::from_secs(2));
    let builders =
        [&eu, &closed_proxy].map(|first| [builder(first), builder(first).without_discovery()]);
    let open = |cluster: &Cluster, builder: ClientBuilder| {
        cluster.block_on(builder.connect()).unwrap().keyspace("strict")
    };
    let mut keyspaces =
        Vec::from_iter(builders.iter().flatten().map(|it| open(&cluster, it.clone())));
    for keyspace in &keyspaces {
        let entry = cluster.block_on(keyspace.with_timeout(WAIT_TIMEOUT).get("k"));
        assert_eq!(entry.unwrap().values(), ["v"]);
    }

    cluster.nodes[0].kill();
    keyspaces.extend(builders.iter().flatten().map(|builder| open(&cluster, builder.clone())));
    cluster.block_on(join_all(keyspaces.iter().enumerate().map(async |(index, keyspace)| {
        assert!(keyspace.get("k").await.is_err(), "client {index}");
        assert!(keyspace.list("k").try_collect::<Vec<_>>().await.is_err(), "client {index}");
        assert!(
            keyspace.write_many([Write::put("batch", "v")]).await[0].is_err(),
            "client {index}"
        );
    })));
    for builder in builders.into_iter().flatten() {
        let keyspace = open(&cluster, builder.allow_region_failover().timeout(WAIT_TIMEOUT));
        assert_eq!(cluster.block_on(keyspace.get("k")).unwrap().values(), ["v"]);
    }
}

#[test]
fn reassigned_address_is_verified_before_its_next_use() {
    let (mut cluster, stranger) = (Cluster::start(1), Cluster::start(1));
    let client = connect(&cluster, 0);
    let keyspace = client.keyspace("default").with_timeout(Duration::from_secs(2));
    let route = Route::Key { keyspace: "default", key: b"k" };
    let links =
        [route, Route::Any].map(|it| cluster.block_on(client.cluster().select(it)).unwrap());
    cluster.nodes[0].kill();
    let _reassigned = Tunnel::open_at(cluster.nodes[0].address.clone(), &stranger.nodes[0].address);
    eventually("the connections to close", || {
        cluster.block_on(tokio::task::yield_now());
        links.iter().all(|link| link.client().disconnects() > 0).then_some(())
    });
    assert!(cluster.block_on(keyspace.put("k", "v")).is_err());
    assert_eq!(run_ok(stranger.kvctl(&["dump", "-q"])), b"", "another cluster received the write");
}

#[test]
fn unusable_addresses_and_a_stale_ring_do_not_fail_requests() {
    let (mut cluster, stranger) = (Cluster::start(3), Cluster::start(3));
    let seed = cluster.nodes[0].address.clone();
    check_behind_proxy(&seed, None);
    check_behind_proxy(&seed, Some(&stranger.nodes[0].address));
    assert_eq!(run_ok(stranger.kvctl(&["dump", "-q"])), b"", "another cluster received writes");

    let client = connect(&cluster, 0);
    let stale = client.cluster().ring().unwrap();
    let added = cluster.start_spare_node();
    apply_changes(
        &cluster,
        &cluster.client(0),
        vec![make_add_change(&cluster.nodes[added], "", 0)],
    );
    let keyspace = client.keyspace("default");
    let check_keys = |value: &'static str| {
        for key in (0..30).map(|number| format!("stale{number}")) {
            cluster.block_on(keyspace.put(&key, value)).unwrap();
            assert_eq!(cluster.block_on(keyspace.get(&key)).unwrap().values(), [value]);
        }
    };
    assert_eq!(client.cluster().ring().unwrap().local_nodes().count(), 3);
    check_keys("moving");
    wait_until_settled(&cluster, "four nodes", |layout| layout.members.len() == 4);
    check_keys("moved");

    // A request for a keyspace that the ring does not contain triggers a refresh.
    create_keyspaces(&cluster, &["later"]);
    assert!(stale.placement("later").is_none());
    eventually("the new node to receive requests", || {
        cluster.block_on(client.keyspace("later").put(tests::random_bytes(8), "v")).unwrap();
        (count_requests(&cluster, "later")[added] > 0).then_some(())
    });
}

/// Runs a client that can reach the cluster only through a proxy. The advertised addresses lead to
/// `advertised`, or never respond.
fn check_behind_proxy(seed: &str, advertised: Option<&str>) {
    let run = || {
        let (seed, advertised) = (seed.to_owned(), advertised.map(str::to_owned));
        let attempts = Rc::new(Cell::new(0));
        let counter = Rc::clone(&attempts);
        simulate_network(Box::new(move |_, address| {
            counter.set(counter.get() + 1);
            let target = if address == "proxy:1" { Some(seed.clone()) } else { advertised.clone() };
            async move {
                let Some(target) = target else { return std::future::pending().await };
                let stream = TcpStream::connect(target).await?;
                stream.set_nodelay(true)?;
                Ok(Box::new(stream) as Box<dyn Stream>)
            }
            .boxed()
        }));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            // A request that waited for a connection attempt would time out.
            let builder = Client::builder(["proxy:1"]).connect_timeout(Duration::from_secs(3600));
            let client = builder.connect().await.unwrap();
            assert!(client.cluster().ring().is_some());
            let (keyspace, keys) =
                (client.keyspace("default"), (0..50).map(|it| format!("nat{it}")));
            for key in keys.clone() {
                keyspace.put(key, "single").await.unwrap();
            }
            let written = keyspace.write_many(keys.map(|key| Write::put(key, "batch"))).await;
            assert!(written.iter().all(Result::is_ok), "{written:?}");
            let listed: Vec<_> = keyspace.list("nat").try_collect().await.unwrap();
            assert_eq!(listed.iter().filter(|entry| entry.values() == ["batch"]).count(), 50);
        });
        assert!(attempts.get() < 50, "{} connection attempts", attempts.get());
    };
    // The simulated network belongs to its thread.
    std::thread::scope(|scope| scope.spawn(run).join().unwrap());
}
