//! Tests for admission control, connection limits and the handling of abusive clients.

use proto::client::Client;
use proto::v1::{
    ErrorCode, GetClusterRequest, GetRequest, PutRequest, ScanRequest, WatchClusterRequest,
};
use rustix::process::Signal;
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};
use tests::eventually;
use tests::http::Connection;
use tests::load::transport::{Request, Transport};
use tests::load::{Load, LoadOptions, Summary};
use tests::process::{
    Cluster, Node, assign_own_address, read_memory_usage_kib, run_ok, to_string_lossy,
};
use tests::rng::choose_test_seed;
use tests::siege::{ATTACKS, Siege, record_traffic, replay_requests};

fn count_open_files(node: &Node) -> usize {
    fs::read_dir(format!("/proc/{}/fd", node.pid())).unwrap().count()
}

#[test(long, needs(PROCFS))]
#[ignore = "slow; .ci/release runs this test"]
fn abusive_traffic_does_not_fail_normal_requests_or_leak_resources() {
    let cluster = Cluster::start(3);
    for via in 0..3 {
        cluster.wait_until_up(via, &["n1", "n2", "n3"]);
    }
    let (recorded, large) = record_traffic(&cluster);
    let addresses: Vec<String> = cluster.nodes.iter().map(|node| node.address.clone()).collect();
    let all = LoadOptions::default();
    let options = LoadOptions { per_second: Some(200), http_sessions: all.sessions / 2, ..all };
    let before = {
        let load = Load::start(&cluster.nodes, options.clone());
        eventually("the load to make progress", || (load.invoked_count() > 1000).then_some(()));
        Summary::from_history(&load.stop())
    };
    let files_before: Vec<usize> = cluster.nodes.iter().map(count_open_files).collect();

    let load = Load::start(&cluster.nodes, options);
    let siege = Siege::start(&ATTACKS, addresses, recorded, large, choose_test_seed());
    // The attack must last long enough for each slow client to hold its connection for its full
    // duration.
    let (began, duration) = (Instant::now(), Duration::from_secs(tests::select_size(13, 60)));
    let mut memory = vec![0; 3];
    let has_enough_samples = || siege.connections() > 500 && load.has_successes_of_each_kind(20);
    while began.elapsed() < duration
        || (!has_enough_samples() && began.elapsed() < tests::WAIT_TIMEOUT)
    {
        for (most, node) in memory.iter_mut().zip(&cluster.nodes) {
            *most = read_memory_usage_kib(node.pid()).0.max(*most);
        }
        std::thread::sleep(Duration::from_millis(200));
    }
    let connections = siege.connections();
    drop(siege);
    let during = Summary::from_history(&load.stop());
    // Latencies are printed but not asserted, because they are unreliable on a shared machine.
    println!("{connections} attacker connections; peak memory {memory:?} KiB");
    println!("before:\n{before}\nunder siege:\n{during}");

    assert!(connections > 500, "too few attacker connections: {connections}");
    for kind in ["get", "put", "delete"] {
        let counts = during.stats_for(kind);
        assert!(counts.ok > 20, "too few successful operations\n{during}");
        assert_eq!(counts.failed + counts.indeterminate, 0, "{kind}s failed\n{during}");
    }
    for (position, node) in cluster.nodes.iter().enumerate() {
        assert!(!node.log().contains("panicked"), "{}", node.log());
        eventually("connections to be closed", || {
            (count_open_files(node) <= files_before[position] + 8).then_some(())
        });
        // The limit covers the 16 MiB page cache, four memtables and the client memory budget.
        assert!(memory[position] < 700 * 1024, "{memory:?} KiB");
        cluster.wait_until_up(position, &["n1", "n2", "n3"]);
    }
    let status = to_string_lossy(&run_ok(cluster.kvctl(&["status"])));
    assert!(status.contains("agreed by 3 of 3"), "{status}");
}

/// The expected difference in nice value between a node's client-serving threads and its
/// peer-serving threads. The client-serving threads have the higher value, and thus the lower
/// priority.
const CLIENT_NICE_INCREMENT: i32 = 5;

/// Splits a `/proc/PID/stat` line into two parts: the text up to and including the command name,
/// and the remaining fields.
fn split_proc_stat(stat: &str) -> (&str, Vec<&str>) {
    let (name, rest) = stat.rsplit_once(')').unwrap();
    (name, rest.split_whitespace().collect())
}

/// Returns this process's nice value, which the nodes inherit.
fn read_own_nice_value() -> i32 {
    split_proc_stat(&fs::read_to_string("/proc/self/stat").unwrap()).1[16].parse().unwrap()
}

/// Returns the nice value and the CPU time (in clock ticks) of every thread that serves clients on
/// `node`.
fn read_client_thread_stats(node: &Node) -> Vec<(i32, u64)> {
    let tasks = fs::read_dir(format!("/proc/{}/task", node.pid())).unwrap();
    let stat = |task: std::io::Result<fs::DirEntry>| {
        let stat = fs::read_to_string(task.ok()?.path().join("stat")).ok()?; // the thread may have exited
        let (name, fields) = split_proc_stat(&stat);
        let number = |at: usize| fields[at].parse::<i64>().unwrap();
        let used = (number(11) + number(12)) as u64;
        name.ends_with("(kvd-clients").then_some((number(16) as i32, used))
    };
    tasks.filter_map(stat).collect()
}

#[test(needs(PROCFS))]
#[ignore = "slow; .ci/release runs this test"]
fn client_threads_have_lower_priority_than_peer_threads() {
    let tls_cluster = Cluster::start_tls_with(2, |_| {});
    // Without TLS, peers are recognized by their addresses.
    let plaintext_cluster = Cluster::start_with(2, assign_own_address);
    for cluster in [tls_cluster, plaintext_cluster] {
        let used =
            |node: &Node| read_client_thread_stats(node).iter().map(|(_, used)| used).sum::<u64>();
        let (coordinator, other) = (&cluster.nodes[0], &cluster.nodes[1]);
        let threads = read_client_thread_stats(coordinator);
        let expected_nice = CLIENT_NICE_INCREMENT + read_own_nice_value();
        assert!(
            !threads.is_empty() && threads.iter().all(|it| it.0 == expected_nice),
            "{threads:?}"
        );
        let client = cluster.client(0);
        let before = (used(coordinator), used(other));
        eventually("requests to consume CPU time on the client threads", || {
            let get = |number: u32| {
                let key = format!("k{number}").into_bytes().into();
                let mut kv = client.kv();
                async move { kv.get(GetRequest { key, ..Default::default() }).await }
            };
            let gets = cluster.block_on(futures_util::future::join_all((0..100).map(get)));
            assert!(gets.iter().all(Result::is_ok), "{gets:?}");
            (used(coordinator) >= before.0 + 100).then_some(())
        });
        // The other node served replica reads for half of the keys, but had no clients.
        let others = used(other).saturating_sub(before.1); // a thread may have exited
        assert!(others <= 3, "{others} ticks: peer connections are served by client threads");
    }
}

#[test(needs(PROCFS, LOCALHOST))]
fn members_with_hostnames_are_recognized_by_resolved_address() {
    let named = |address: &str| address.replace("127.0.0.1:", "localhost:");
    let mut cluster = Cluster::start_blank_with(2, |node| {
        node.env.push(("KVD_ADVERTISE", named(&node.address)));
    });
    cluster.nodes.iter_mut().for_each(|node| node.address = named(&node.address));
    let cluster = cluster.init();
    let coordinator = &cluster.nodes[0];
    let used = || read_client_thread_stats(coordinator).iter().map(|(_, used)| used).sum::<u64>();
    // Clients connect from the same address, so they are treated as peers.
    eventually("requests to be served by peer threads", || {
        let (client, before) = (cluster.client(0), used());
        let get = |number: u32| {
            let key = format!("k{number}").into_bytes().into();
            let mut kv = client.kv();
            async move { kv.get(GetRequest { key, ..Default::default() }).await }
        };
        for _ in 0..5 {
            let gets = cluster.block_on(futures_util::future::join_all((0..100).map(get)));
            assert!(gets.iter().all(Result::is_ok), "{gets:?}");
        }
        (used() <= before + 1).then_some(())
    });
}

/// Sends `message` to `address` on a new connection, and returns all bytes received before the node
/// closes the connection.
fn send_and_read_until_closed(address: &str, message: &[u8]) -> Vec<u8> {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(tests::WAIT_TIMEOUT)).unwrap();
    stream.write_all(message).unwrap();
    let mut received = Vec::new();
    stream.read_to_end(&mut received).unwrap();
    received
}

#[test]
fn incomplete_handshake_times_out() {
    let plaintext_cluster = Cluster::start(1);
    send_and_read_until_closed(&plaintext_cluster.nodes[0].address, b"PRI * HTTP/2");
    let tls_cluster = Cluster::start_tls_with(1, |_| {});
    let node = &tls_cluster.nodes[0];
    send_and_read_until_closed(&node.address, b"\x16\x03\x01");
    eventually("the timeout to be logged", || {
        node.log().contains("TLS handshake timed out after 5 s").then_some(())
    });
    // A plaintext HTTP/1.1 client gets an error in its own protocol.
    let received = send_and_read_until_closed(&node.address, b"GET / HTTP/1.1\r\nhost: x\r\n\r\n");
    let received = to_string_lossy(&received);
    assert!(received.starts_with("HTTP/1.1 400") && received.contains("speaks TLS"), "{received}");
}

#[test]
fn rejected_large_request_does_not_break_the_connection() {
    let cluster = Cluster::start(3);
    let client = cluster.client(0);
    run_ok(cluster.kvctl_via(1, &["nodes", "drain", "n1", "--yes"]));
    let value = bytes::Bytes::from(vec![3; 1024 * 1024]);
    let put = |number: u32| {
        let (mut kv, value) = (client.kv(), value.clone());
        let key = format!("k{number}").into_bytes().into();
        async move { kv.put(PutRequest { key, value, ..Default::default() }).await }
    };
    // Rejecting requests before their bodies are read must not cause a connection error.
    let outcomes = cluster.block_on(futures_util::future::join_all((0..200).map(put)));
    for outcome in outcomes {
        let rejected = outcome.unwrap_err();
        let detail = proto::error::detail(&rejected).unwrap_or_else(|| panic!("{rejected:?}"));
        assert_eq!(detail.code(), ErrorCode::Draining, "{rejected:?}");
    }
}

#[test(long, needs(PROCFS))]
fn slow_reader_is_disconnected() {
    let cluster = Cluster::start(1);
    let (_, large) = record_traffic(&cluster);
    let node = &cluster.nodes[0];
    let files = count_open_files(node);
    let mut stream = TcpStream::connect(&node.address).unwrap();
    replay_requests(&mut stream, &large).unwrap();
    eventually("the slow reader to be logged", || {
        node.log().contains("the client is transferring data too slowly").then_some(())
    });
    eventually("the socket to be closed", || (count_open_files(node) <= files).then_some(()));
    drop(stream); // keep the client side open until now
}

#[test]
fn stalled_handshakes_do_not_lock_out_other_clients() {
    let cluster = Cluster::start_tls_with(1, |_| {});
    let node = &cluster.nodes[0];
    let silent = |_| TcpStream::connect(&node.address).unwrap();
    let silent: Vec<TcpStream> = (0..40).map(silent).collect();
    eventually("the rejection to be logged", || {
        node.log().contains("too many concurrent TLS handshakes from this address").then_some(())
    });
    // All connections come from one address, so a new one is accepted once these are closed.
    drop(silent);
    eventually("a free handshake slot", || {
        let dial = cluster.dial();
        let address = [node.address.clone()];
        cluster.block_on(Client::connect_by(&dial, &address, Duration::from_secs(5))).ok()
    });
}

#[test]
fn burst_of_plaintext_connections_is_served() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    node.signal(Signal::STOP); // so that all connections are pending when it resumes
    let connect_and_send = |_| {
        let mut stream = TcpStream::connect(&node.address).unwrap();
        stream.set_read_timeout(Some(tests::WAIT_TIMEOUT)).unwrap();
        stream.write_all(b"GET /healthz HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").unwrap();
        stream
    };
    let streams: Vec<TcpStream> = (0..120).map(connect_and_send).collect();
    node.signal(Signal::CONT);
    for mut stream in streams {
        let mut received = Vec::new();
        let ended = stream.read_to_end(&mut received);
        assert!(
            to_string_lossy(&received).starts_with("HTTP/1.1 200"),
            "{ended:?} {}",
            to_string_lossy(&received)
        );
    }
}

#[test]
fn number_of_watch_streams_is_limited() {
    let cluster = Cluster::start(1);
    // One connection allows at most 128 streams.
    let clients = [0, 0, 0].map(|node| cluster.client(node));
    let request = WatchClusterRequest { interval_ms: 60_000, ..Default::default() };
    let mut watches = Vec::new();
    let rejected = (0..300).find_map(|number| {
        let mut admin = clients[number % clients.len()].admin();
        match cluster.block_on(admin.watch_cluster(request)) {
            Ok(watch) => watches.push(watch),
            Err(rejected) => return Some(rejected),
        }
        None
    });
    let rejected =
        rejected.unwrap_or_else(|| panic!("all {} watches were accepted", watches.len()));
    assert_eq!(proto::error::detail(&rejected).unwrap().code(), ErrorCode::Overloaded);
    assert_eq!(watches.len(), 256);
    // Closing a watch frees its slot.
    watches.pop();
    eventually("a free watch slot", || {
        let mut admin = clients[0].admin();
        cluster.block_on(admin.watch_cluster(request)).ok()
    });
}

#[test]
fn connections_per_address_are_limited() {
    let cluster = Cluster::start_tls_with(1, |node| {
        node.env.push(("KVD_CONNECTIONS_PER_ADDRESS_MAX", "8".into()));
    });
    let (dial, address) = (cluster.dial(), [cluster.nodes[0].address.clone()]);
    let connect = || cluster.block_on(Client::connect_by(&dial, &address, Duration::from_secs(5)));
    let connect = || {
        let (client, get) =
            (connect().unwrap(), GetRequest { key: "k".into(), ..Default::default() });
        cluster.block_on(client.call(get, None)).map(|_| client)
    };
    // The connection of the kvctl that formed the cluster may not be closed yet.
    let mut held: Vec<Client> =
        (0..8).map(|_| eventually("a free connection slot", || connect().ok())).collect();
    assert_eq!(
        proto::error::detail(&connect().unwrap_err()).unwrap().code(),
        ErrorCode::Overloaded
    );
    let message = "the limit of 8 connections per address has been reached";
    eventually("the rejection to be logged", || {
        cluster.nodes[0].log().contains(message).then_some(())
    });
    // Closing a connection frees its slot.
    held.pop();
    held.push(eventually("a free connection slot", || connect().ok()));
}

#[test]
fn rapid_reconnects_are_throttled_but_served() {
    const BURST: u32 = 8;
    const PER_SECOND: u32 = 20;
    const CONNECT_COUNT: u32 = 60;
    let cluster = Cluster::start_with(1, |node| {
        assign_own_address(node); // member addresses are exempt from the rate limit
        node.env.push(("KVD_CONNECTIONS_PER_ADDRESS_MAX", BURST.to_string()));
        node.env.push(("KVD_CONNECTS_PER_SECOND_MAX", PER_SECOND.to_string()));
    });
    let node = &cluster.nodes[0];
    let begun = Instant::now();
    for _ in 0..CONNECT_COUNT {
        let mut stream = TcpStream::connect(&node.address).unwrap();
        stream.set_read_timeout(Some(tests::WAIT_TIMEOUT)).unwrap();
        stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").unwrap();
        stream.read_exact(&mut [0; 9]).expect("failed to read the SETTINGS frame");
    }
    let at_least = Duration::from_secs(1) * (CONNECT_COUNT - BURST - 1) / PER_SECOND;
    assert!(begun.elapsed() >= at_least, "{:?}", begun.elapsed());
    let message = format!("delayed: more than {PER_SECOND} new connections per second");
    assert!(node.log().contains(&message), "{}", node.log());
    // The number of waiting connections is also limited.
    let connect = |_| TcpStream::connect(&node.address).unwrap();
    let streams: Vec<TcpStream> = (0..3 * BURST + 64).map(connect).collect();
    let message = format!("rejected: more than {PER_SECOND} new connections per second");
    eventually("the rejection to be logged", || node.log().contains(&message).then_some(()));
    drop(streams);
}

#[test(slow, needs(PROCFS))]
fn client_requests_stay_within_the_memory_budget() {
    let mut cluster = Cluster::start_with(1, |node| node.env.push(("KVD_CLIENT_MIB", "64".into())));
    let client = cluster.client(0);
    let value = bytes::Bytes::from(vec![3; 8 * 1024 * 1024]);
    let puts =
        (0..24).map(|number| {
            let (mut kv, value) = (client.kv(), value.clone());
            let key = format!("k{number}").into_bytes().into();
            async move {
                kv.put(PutRequest { key, value, timeout_ms: 30_000, ..Default::default() }).await
            }
        });
    let outcomes = cluster.block_on(futures_util::future::join_all(puts));
    let rejected: Vec<&tonic::Status> =
        outcomes.iter().filter_map(|it| it.as_ref().err()).collect();
    assert!((1..24).contains(&rejected.len()), "some puts, but not all, must be rejected");
    for status in &rejected {
        let detail = proto::error::detail(status).unwrap_or_else(|| panic!("{status:?}"));
        assert_eq!(detail.code(), ErrorCode::Overloaded, "{status:?}");
    }
    println!("{} of 24 rejected", rejected.len());
    let request = GetClusterRequest::default();
    let view = cluster.block_on(async { client.admin().get_cluster(request).await }).unwrap();
    let stats = view.into_inner().nodes[0].stats.clone().unwrap();
    assert_eq!(stats.failures, rejected.len() as u64, "rejections count as failures");
    // The memory is available again.
    let mut kv = client.kv();
    let key = b"after".as_slice().into();
    let put = PutRequest { key, value, ..Default::default() };
    cluster.block_on(async { kv.put(put).await }).unwrap();
    assert!(read_memory_usage_kib(cluster.nodes[0].pid()).0 < 600 * 1024);

    // Many concurrent scans of this data stay within the limit too.
    cluster.nodes[0].stop();
    cluster.nodes[0].start();
    let client = cluster.client(0);
    let scans = (0..200).map(|_| {
        let mut kv = client.kv();
        async move {
            // Retry after a short delay, as the error advises.
            loop {
                match kv.scan(ScanRequest { timeout_ms: 60_000, ..Default::default() }).await {
                    Ok(page) => return page.into_inner(),
                    Err(status) => {
                        let detail = proto::error::detail(&status);
                        let code = detail.as_ref().map(|detail| detail.code());
                        assert_eq!(code, Some(ErrorCode::Overloaded), "{status:?}");
                        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
                    }
                }
            }
        }
    });
    let before = read_memory_usage_kib(cluster.nodes[0].pid()).1;
    let pages = cluster.block_on(futures_util::future::join_all(scans));
    assert!(
        pages.iter().all(|page| page.items.len() == 1),
        "each page must hold one value, because a single value exceeds the page size"
    );
    let grew_kib = read_memory_usage_kib(cluster.nodes[0].pid()).1 - before;
    assert!(grew_kib < 600 * 1024, "{grew_kib} KiB for 200 pages of 8 MiB");
}

#[test(slow, needs(PROCFS))]
fn overloaded_cluster_stays_within_its_memory_and_recovers() {
    const GRPC_CLIENTS: usize = 5400;
    const HTTP_CLIENTS: usize = 600;
    let cluster = Cluster::start_with(3, |node| {
        assign_own_address(node);
        node.env.push(("KVD_WRITE_BUFFER_MIB", "4".into()));
        node.env.push(("KVD_CLIENT_MIB", "64".into()));
    });
    tests::topology::wait_until_all_up(&cluster);
    let connections = Vec::from_iter((0..24).map(|number| cluster.client(number % 3)));
    let value = bytes::Bytes::from(tests::random_bytes(1024));
    let run_client = async |number: usize| {
        let mut transport = if number < HTTP_CLIENTS {
            Transport::Http(Connection::open(&cluster.nodes[number % 3].address).await.unwrap())
        } else {
            Transport::Grpc(connections[number % connections.len()].clone())
        };
        let mut errors = Vec::new();
        for step in 0..tests::select_size(5, 50) {
            let (keyspace, key) =
                ("default".to_owned(), bytes::Bytes::from(format!("{number}:{step}")));
            let get =
                GetRequest { keyspace: keyspace.clone(), key: key.clone(), ..Default::default() };
            let put = PutRequest { keyspace, key, value: value.clone(), ..Default::default() };
            for request in [Request::Put(put), Request::Get(get)] {
                let status = transport.send(&request).await.err();
                errors.extend(status.and_then(|it| proto::error::detail(&it)).map(|it| it.code()));
            }
        }
        errors
    };
    let clients = (0..HTTP_CLIENTS + GRPC_CLIENTS).map(run_client);
    let errors = cluster.block_on(futures_util::future::join_all(clients)).concat();
    assert!(errors.contains(&ErrorCode::Overloaded), "the load must exceed the capacity");

    let peak_kib: u64 = cluster.nodes.iter().map(|it| read_memory_usage_kib(it.pid()).1).sum();
    println!("{} requests failed; the nodes used up to {} MiB", errors.len(), peak_kib >> 10);
    assert!(peak_kib < 512 * 1024, "{peak_kib} KiB");
    let put = PutRequest { key: "after".into(), value, ..Default::default() };
    for client in &connections[..3] {
        eventually("a put to succeed", || cluster.block_on(client.kv().put(put.clone())).ok());
    }
}
